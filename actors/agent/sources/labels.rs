//! Gives records their labels.

use std::path::Path;

use millpond_base::limits::{LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use millpond_base::record::SharedText;
use millpond_base::text::selector;
use millpond_decode::normalize::{RawRecord, RecordNormalizer, TextPairs};
use serde::Deserialize;

use super::identity::read_at;
use super::names;
use super::selection::FileSource;
use super::{Clock, Sink};
use crate::input;

/// The most that is read of a Docker container's configuration.
const DOCKER_CONFIG_BYTES_MAX: usize = 1 << 20;

/// Normalizes and labels the records of one file or of the journal, and adds them to the batch.
pub(super) struct Labeller {
    /// The name of the input in warnings.
    name: String,
    pub(super) normalizer: RecordNormalizer,
    /// Labels that override those of a record.
    given: Vec<(String, String)>,
    /// Labels for records that lack them.
    defaults: Vec<(String, String)>,
    fields: TextPairs,
    /// The labels of the last record, and its stream as a selector.
    last: Option<(TextPairs, String)>,
    /// The last warning about a timestamp, so that it is not formatted for every record.
    time_warning: &'static str,
}

impl Labeller {
    pub(super) fn new(
        name: &str,
        normalizer: RecordNormalizer,
        given: Vec<(String, String)>,
        service: &str,
        host: &str,
    ) -> Self {
        let defaults = [("service_name", service), ("host", host)].into_iter().filter(|(_, value)| !value.is_empty());
        let defaults = defaults.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { name: name.to_owned(), normalizer, given, defaults, fields: Vec::new(), last: None, time_warning: "" }
    }

    /// Returns the labeller for the followed name `origin`. The normalizer finds a pod's labels in that path.
    pub(super) fn of_file(origin: &str, source: &FileSource, host: &str, now: i64) -> Self {
        let (directory, name) = origin.rsplit_once('/').unwrap_or_default();
        // A date in the name would start a new stream every day.
        let root = if source.is_literal { name.to_owned() } else { names::stable(name) };
        let path = format!("{directory}/{root}");
        let general = names::without_ids(&path);
        let service = if source.is_literal { first_part(name).to_owned() } else { service_of(&general) };
        let normalizer = source.parsing.normalizer(Path::new(origin), now);
        let mut labeller = Self::new(origin, normalizer, source.labels.clone(), &service, host);
        if source.is_literal {
            return labeller;
        }
        if let Some(id) = root.strip_suffix("-json.log").filter(|id| id.len() == 64 && id.is_ascii()) {
            let container = docker_name(Path::new(directory));
            labeller.defaults[0].1 = container.clone().unwrap_or_else(|| "docker".to_owned());
            labeller.fields.push((SharedText::from_static("container_id"), id[..12].into()));
            labeller.add_label("container", container);
        } else if !["var/log/pods/", "var/log/containers/"].iter().any(|pods| origin.contains(pods)) {
            labeller.fields.extend((general != path).then(|| (SharedText::from_static("file_path"), origin.into())));
            labeller.add_label("filename", Some(general));
        }
        labeller
    }

    fn add_label(&mut self, name: &str, value: Option<String>) {
        let has_room =
            self.given.len() + self.defaults.len() < LABELS_MAX && self.given.iter().all(|(has, _)| has != name);
        let value = value.filter(|value| has_room && value.len() <= LABEL_VALUE_BYTES_MAX);
        self.given.extend(value.map(|value| (name.to_owned(), value)));
    }

    pub(super) fn push(&mut self, mut record: RawRecord, clock: Clock, sink: &mut Sink) {
        self.normalizer.time_context.now = clock.unix_nanos;
        if let Some(warning) = input::normalize(&self.normalizer, &mut record).filter(|new| *new != self.time_warning) {
            self.time_warning = warning;
            sink.report.warn(format!("{}: a line has {warning}", self.name));
        }
        sink.report.counters.untimed_records += u64::from(record.time.nanos().is_none());
        record.fields.extend_from_slice(&self.fields);
        if input::fit_record(&mut record, &self.given) {
            sink.report.counters.truncated_records += 1;
            let why = "a record is too long: it is stored truncated, with the field `truncated`";
            sink.report.warn_of_loss(format!("{}: {why}", self.name));
        }
        self.last.take_if(|(labels, _)| *labels != record.labels);
        let (_, selector) = self.last.get_or_insert_with(|| {
            // Copies, because the record's labels would keep its whole chunk in memory.
            let labels = record.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let copies = labels.clone().map(|(name, value)| (name.into(), value.into())).collect();
            (copies, selector(pairs(&self.given).chain(labels).chain(pairs(&self.defaults))))
        });
        sink.batch.push(selector, &record, clock.unix_nanos);
    }

    pub(super) fn skip(&self, why: &str, sink: &mut Sink) {
        sink.report.counters.unreadable_records += 1;
        sink.report.warn_of_loss(format!("{}: a record is skipped, because {why}", self.name));
    }
}

fn first_part(name: &str) -> &str {
    name.split('.').find(|part| !part.is_empty()).unwrap_or("file")
}

/// Returns the service of a path whose ids are `*`. If the file's name is only an id, a directory gives it.
fn service_of(path: &str) -> String {
    let of_level = |name: &str| match first_part(name) {
        // The first part of an address, as in `10.0.0.1.log`, says nothing.
        part if part.bytes().all(|byte| byte.is_ascii_digit()) => name.strip_suffix(".log").unwrap_or(name).to_owned(),
        part if part.contains('*') => part
            .split('*')
            .map(|text| text.trim_matches(['-', '_']))
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("-"),
        part => part.to_owned(),
    };
    path.rsplit('/').map(of_level).find(|service| !service.is_empty()).unwrap_or_else(|| "file".to_owned())
}

fn pairs(labels: &[(String, String)]) -> impl Iterator<Item = (&str, &str)> {
    labels.iter().map(|(name, value)| (name.as_str(), value.as_str()))
}

/// Reads a container's name from the configuration that Docker keeps beside its log.
fn docker_name(directory: &Path) -> Option<String> {
    #[derive(Deserialize)]
    struct Config {
        #[serde(rename = "Name")]
        name: String,
    }
    let file = std::fs::File::open(directory.join("config.v2.json")).ok()?;
    let config: Config = serde_json::from_slice(&read_at(&file, 0, DOCKER_CONFIG_BYTES_MAX).ok()?).ok()?;
    Some(config.name.trim_start_matches('/').to_owned())
        .filter(|name| (1..=LABEL_VALUE_BYTES_MAX).contains(&name.len()))
}
