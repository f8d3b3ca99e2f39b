//! The settings that say what to read.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use millpond_base::label::is_label_name;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use millpond_base::units::{DURATION_SYNTAX, parse_duration};
use serde::Deserialize;

use crate::input::{DateOrderArg, InputFormatArg, ParseOptions};

/// Everything that an agent reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SourceSettings {
    /// A file belongs to the first of these that matches it.
    pub files: Vec<FileSettings>,
    pub journal: Option<JournalSettings>,
    /// Labels for every record. A source's own labels take precedence.
    pub labels: BTreeMap<String, String>,
    /// The label `host` of records that do not name one. The default is the host name.
    pub host: Option<String>,
}

/// A set of files that are parsed and labelled alike.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "FileTable")]
pub struct FileSettings {
    /// Files, directories and globs.
    pub paths: Vec<String>,
    /// Globs of files and directories to leave out. One without a slash applies to names in any directory.
    pub exclude: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub parsing: ParseOptions,
    pub start: StartOptions,
    /// Whether `paths` are only names of files, and records get the default labels of `millpond send`.
    pub is_literal: bool,
}

/// Where the files that exist at a source's first start are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StartAt {
    Beginning,
    End,
}

// A doc comment here would replace the description of the command that includes these flags.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct StartOptions {
    /// Where to start in the files that exist at the first start; later files are always read whole [default: beginning]
    #[arg(long, value_enum, value_name = "PLACE")]
    pub start_at: Option<StartAt>,
    /// Skip files last written more than this long ago, such as 7d, and before the first start; lines added to them are read
    #[arg(long, value_name = "DURATION", value_parser = age)]
    pub ignore_older: Option<Duration>,
}

impl StartOptions {
    /// Takes what is not set from `defaults`.
    pub fn or(self, defaults: Self) -> Self {
        Self {
            start_at: self.start_at.or(defaults.start_at),
            ignore_older: self.ignore_older.or(defaults.ignore_older),
        }
    }
}

fn age(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        // Other shippers take zero for "no limit", and here it would skip everything.
        Some(Duration::ZERO) => Err("must be more than zero; leave it out to read files of any age".to_owned()),
        age => age.ok_or_else(|| format!("expected {DURATION_SYNTAX}")),
    }
}

/// How [`FileSettings`] are written in a configuration file.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct FileTable {
    paths: Vec<String>,
    exclude: Vec<String>,
    labels: BTreeMap<String, String>,
    format: InputFormatArg,
    multiline: Option<String>,
    timezone: Option<String>,
    date_order: Option<DateOrderArg>,
    time_format: Option<String>,
    encoding: Option<String>,
    start_at: Option<StartAt>,
    ignore_older: Option<String>,
}

fn parsed<T, E: Display>(
    key: &str,
    text: Option<String>,
    parse: fn(&str) -> Result<T, E>,
) -> Result<Option<T>, String> {
    text.as_deref().map(parse).transpose().map_err(|why| format!("{key}: {why}"))
}

impl TryFrom<FileTable> for FileSettings {
    type Error = String;

    fn try_from(table: FileTable) -> Result<Self, String> {
        let parsing = ParseOptions {
            format: table.format,
            multiline: parsed("multiline", table.multiline, str::parse)?,
            timezone: parsed("timezone", table.timezone, str::parse)?,
            date_order: table.date_order,
            time_format: parsed("time_format", table.time_format, str::parse)?,
            encoding: parsed("encoding", table.encoding, str::parse)?,
        };
        let start =
            StartOptions { start_at: table.start_at, ignore_older: parsed("ignore_older", table.ignore_older, age)? };
        Ok(Self { paths: table.paths, exclude: table.exclude, labels: table.labels, parsing, start, is_literal: false })
    }
}

/// The systemd journal.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JournalSettings {
    /// The units to read, as for `journalctl --unit`. Empty means all.
    pub units: Vec<String>,
    /// A directory of journal files to read instead of the host's journal.
    pub directory: Option<PathBuf>,
    pub labels: BTreeMap<String, String>,
}

/// A mistake in [`SourceSettings`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(pub(super) String);

impl SourceSettings {
    /// Returns the labels of a source that has the labels `own`.
    pub(super) fn labels_with(&self, own: &BTreeMap<String, String>) -> Result<Vec<(String, String)>, SettingsError> {
        let labels: BTreeMap<_, _> = self.labels.iter().chain(own).collect();
        for (name, value) in &labels {
            if !is_label_name(name) || name.len() > LABEL_NAME_BYTES_MAX {
                return Err(SettingsError(format!(
                    "`{name}` is not a label name: use letters, digits and underscores"
                )));
            }
            if !(1..=LABEL_VALUE_BYTES_MAX).contains(&value.len()) {
                return Err(SettingsError(format!(
                    "the label `{name}` needs a value of 1 to {LABEL_VALUE_BYTES_MAX} bytes"
                )));
            }
        }
        let most = LABELS_MAX - 2;
        if labels.keys().filter(|name| !matches!(name.as_str(), "service_name" | "host")).count() > most {
            return Err(SettingsError(format!(
                "a source can have at most {most} labels besides service_name and host"
            )));
        }
        Ok(labels.into_iter().map(|(name, value)| (name.clone(), value.clone())).collect())
    }
}
