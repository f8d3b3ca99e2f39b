//! The settings that say what to read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use millpond_base::label::is_label_name;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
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
    /// Whether `paths` are only names of files, and records get the default labels of `millpond send`.
    pub is_literal: bool,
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
}

impl TryFrom<FileTable> for FileSettings {
    type Error = String;

    fn try_from(table: FileTable) -> Result<Self, String> {
        let FileTable { paths, exclude, labels, format, multiline, timezone, date_order, time_format, encoding } =
            table;
        let multiline = multiline.map(|text| text.parse()).transpose().map_err(|why| format!("multiline: {why}"))?;
        let timezone = timezone.map(|text| text.parse()).transpose().map_err(|why| format!("timezone: {why}"))?;
        let time_format =
            time_format.map(|text| text.parse()).transpose().map_err(|why| format!("time_format: {why}"))?;
        let encoding = encoding.map(|text| text.parse()).transpose().map_err(|why| format!("encoding: {why}"))?;
        let parsing = ParseOptions { format, multiline, timezone, date_order, time_format, encoding };
        Ok(Self { paths, exclude, labels, parsing, is_literal: false })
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
