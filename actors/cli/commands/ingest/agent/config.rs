//! What the agent collects: its flags, and its configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args as ClapArgs;
use millpond_agent::input::ParseOptions;
use millpond_agent::sources::{FileSettings, JournalSettings, SourceSettings, StartOptions};
use serde::Deserialize;

use super::state;
use crate::commands::label_argument;
use crate::files::read_text;

#[derive(ClapArgs, Debug)]
pub(super) struct SourceArgs {
    /// Files, directories or globs to follow. Without any source, the usual logs of this host are collected
    #[arg(value_name = "GLOB")]
    paths: Vec<String>,
    /// Follow the systemd journal
    #[arg(long)]
    journal: bool,
    /// TOML file with further sources
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Skip the files that match this glob; can be repeated
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<String>,
    /// Add a label to every record; can be repeated, and overrides a label of the same name in the input
    #[arg(long = "label", short, value_name = "NAME=VALUE", value_parser = label_argument)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    start: StartOptions,
    #[command(flatten)]
    parsing: ParseOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ConfigFile {
    labels: BTreeMap<String, String>,
    host: Option<String>,
    files: Vec<FileSettings>,
    journal: Option<JournalSettings>,
}

impl ConfigFile {
    fn read(path: &Path) -> Result<Self> {
        let text = read_text(path)?;
        let config: Self = toml::from_str(&text).with_context(|| path.display().to_string())?;
        let has_paths = config.files.iter().all(|files| !files.paths.is_empty());
        ensure!(has_paths, r#"{}: each [[files]] needs paths, such as paths = ["/var/log/*.log"]"#, path.display());
        Ok(config)
    }
}

impl SourceArgs {
    /// Combines the flags with the configuration file. The agent's own files in `state_dir` are excluded.
    pub(super) fn settings(&self, state_dir: &Path) -> Result<SourceSettings> {
        if let Some(conflict) = self.parsing.conflict() {
            bail!(conflict);
        }
        ensure!(
            self.paths.iter().all(|path| path != "-"),
            "the agent does not read standard input: use `millpond send`"
        );
        let config = self.config.as_deref().map(ConfigFile::read).transpose()?.unwrap_or_default();
        let ConfigFile { mut labels, host, mut files, mut journal } = config;
        labels.extend(self.labels.iter().cloned());
        if !self.paths.is_empty() {
            files.push(FileSettings { paths: self.paths.clone(), parsing: self.parsing.clone(), ..Default::default() });
        }
        if self.journal {
            journal.get_or_insert_default();
        }
        if files.is_empty() && journal.is_none() {
            SourceSettings { files, journal, .. } = SourceSettings::of_host();
            files.iter_mut().for_each(|files| files.parsing = self.parsing.clone());
        }
        let excluded = [self.exclude.clone(), state::own_files(state_dir)].concat();
        for files in &mut files {
            files.exclude.extend(excluded.iter().cloned());
            files.start = files.start.or(self.start);
        }
        Ok(SourceSettings { files, journal, labels, host })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use millpond_agent::sources::StartAt;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        sources: SourceArgs,
    }

    fn settings(config: &str, flags: &[&str]) -> Result<SourceSettings> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, config).unwrap();
        let words = [&["agent", "--config", file.path().to_str().unwrap()], flags].concat();
        CommandLine::parse_from(words).sources.settings(Path::new("/state"))
    }

    #[test]
    fn flags_add_to_the_configuration_file_and_override_its_labels() {
        let config = "labels = { env = 'test', team = 'a' }\n[[files]]\npaths = ['/a/*.log']\nmultiline = 'off'";
        let found = settings(config, &["/b", "--label", "env=prod", "--exclude", "*.tmp"]).unwrap();
        assert_eq!(found.labels.values().collect::<Vec<_>>(), ["prod", "a"]);
        assert_eq!(found.files.iter().map(|files| &files.paths[0]).collect::<Vec<_>>(), ["/a/*.log", "/b"]);
        assert_eq!(found.files[0].exclude, ["*.tmp", "/state/lock", "/state/spool/*"]);
        assert!(found.journal.is_none());
    }

    #[test]
    fn start_flags_apply_to_every_source_without_its_own_setting() {
        let config = "[[files]]\npaths = ['/a']\nstart_at = 'beginning'";
        let found = settings(config, &["/b", "--start-at", "end", "--ignore-older", "7d"]).unwrap().files;
        assert_eq!([found[0].start.start_at, found[1].start.start_at], [StartAt::Beginning, StartAt::End].map(Some));
        assert!(found.iter().all(|files| files.start.ignore_older.is_some()));
    }

    #[test]
    fn the_usual_logs_are_collected_only_if_no_source_is_given() {
        assert!(!settings("labels = { env = 'test' }", &[]).unwrap().files.is_empty());
        assert!(settings("", &["--journal"]).unwrap().files.is_empty());
    }

    #[test]
    fn a_mistake_in_the_configuration_file_is_named() {
        for (config, named) in [("[[file]]", "`files`"), ("[[files]]\npath = 'a'", "path"), ("[[files]]", "paths")] {
            let error = format!("{:#}", settings(config, &[]).unwrap_err());
            assert!(error.contains(named), "{error}");
        }
    }
}
