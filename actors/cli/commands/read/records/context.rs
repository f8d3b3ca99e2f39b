//! Prints matches with the records around them, like grep's `-A`, `-B` and `-C`.
//!
//! A match belongs to a *source*: the records of its tenant that come from the same stream, host or service. The context is read from that
//! source, with the match's ID as the cursor. Each source remembers how far it has been printed, so no record appears twice.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use anyhow::Result;
use clap::ValueEnum;
use millpond_core::label::SERVICE_LABEL;
use millpond_core::query::tenant_label::TENANT_LABEL;

use super::format::RecordFormatter;
use super::pages::{Direction, PAGE_RECORDS_MAX, PageRequest, Pages, RecordFilter};
use super::record::{Record, RecordId};
use crate::cluster::query::QueryClient;
use crate::commands::selector;

/// How far from a match its context is looked for, in nanoseconds. It bounds the scan at the start or end of a stream.
const WINDOW: i64 = 86_400 * 1_000_000_000;
/// How many matches are read ahead, so that they are recognized in the context of an earlier one.
const LOOKAHEAD: usize = PAGE_RECORDS_MAX as usize;
/// The most label names that are excluded from a stream's selector. It keeps the query below the limit on its length.
const EXCLUDED_LABELS_MAX: usize = 64;
/// Labels that split one program's output into a stream per level, in lower case.
const LEVEL_LABELS: [&str; 12] = [
    "level",
    "detected_level",
    "lvl",
    "log_level",
    "loglevel",
    "levelname",
    "level_name",
    "severity",
    "severity_text",
    "severitytext",
    "severity_number",
    "priority",
];
/// The labels or fields that name a record's host, in order of preference.
const HOST_NAMES: [&str; 4] = ["host", "hostname", "host_name", "node_name"];
/// The fields that tell apart the replicas that share a stream, in order of preference.
const REPLICA_NAMES: [&str; 6] =
    ["k8s_pod_name", "pod", "pod_name", "kubernetes_pod_name", "container_id", "service_instance_id"];
/// Every stream has a service.
const ALL_STREAMS: &str = r#"{service_name=~".+"}"#;

/// The records that count as context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ContextScope {
    /// The same labels and pod or host, at any level
    Stream,
    /// The same host, in any service
    Host,
    /// The same service, on any host
    Service,
}

/// The records from which a match's context is taken.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    tenant: String,
    records: SourceRecords,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SourceRecords {
    /// The streams with these labels and no others, except for the level, and the stage that keeps one replica's records.
    Stream(BTreeMap<String, String>, String),
    Query(String),
}

impl Source {
    /// Returns the source of a record. One that names no host or service keeps to its stream.
    fn of(record: &Record, scope: ContextScope) -> Self {
        let by_label = |name: &str| Some(selector([(name, record.labels.get(name)?.as_str())]));
        let stage = |name: &str| {
            let of_line =
                || record.keys.get(name).filter(|_| REPLICA_NAMES.contains(&name)).map(|key| (" | extract()", key));
            let (parser, value) = record.fields.get(name).map(|field| ("", field)).or_else(of_line)?;
            let matcher = selector([(name, value.as_str())]);
            Some(format!("{parser} | {}", &matcher[1..matcher.len() - 1]))
        };
        let by_field = |name: &str| Some(format!("{ALL_STREAMS}{}", stage(name)?));
        let replica = || {
            let names = REPLICA_NAMES.into_iter().chain(HOST_NAMES);
            names.take_while(|name| !record.labels.contains_key(*name)).find_map(stage).unwrap_or_default()
        };
        let wider = match scope {
            ContextScope::Stream => None,
            ContextScope::Host => HOST_NAMES.into_iter().find_map(|name| by_label(name).or_else(|| by_field(name))),
            ContextScope::Service => by_label(SERVICE_LABEL),
        };
        let stream = || stream_labels(record).map(|(name, value)| (name.clone(), value.clone())).collect();
        let records = wider.map_or_else(|| SourceRecords::Stream(stream(), replica()), SourceRecords::Query);
        Self { tenant: record.tenant.clone(), records }
    }

    /// Returns the LogQL for the source, without the streams that have one of the `excluded` labels.
    fn query(&self, excluded: &BTreeSet<String>) -> String {
        match &self.records {
            SourceRecords::Query(query) => query.clone(),
            SourceRecords::Stream(labels, replica) => {
                let labels = labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
                selector(labels.chain(excluded.iter().map(|name| (name.as_str(), "")))) + replica
            }
        }
    }

    /// Returns the names of the labels that put `record` in another stream, although the selector matched it.
    fn foreign_labels<'a>(&self, record: &'a Record) -> Vec<&'a String> {
        match &self.records {
            SourceRecords::Query(_) => Vec::new(),
            SourceRecords::Stream(labels, _) => {
                stream_labels(record).map(|(name, _)| name).filter(|name| !labels.contains_key(*name)).collect()
            }
        }
    }

    /// Returns up to `count` records on one side of `id`, the nearest first.
    async fn read(
        &self,
        client: &mut QueryClient,
        id: RecordId,
        direction: Direction,
        count: u64,
        partial: bool,
    ) -> Result<Vec<Record>> {
        let range = (id.timestamp.saturating_sub(WINDOW), id.timestamp.saturating_add(WINDOW));
        let mut excluded = BTreeSet::new();
        // A selector also matches streams with more labels, and LogQL can only exclude those by name.
        loop {
            let request = PageRequest::new(RecordFilter::LogQl(self.query(&excluded)), range, direction, count);
            let tenant = Some(self.tenant.clone());
            let mut pages = Pages::new(PageRequest { cursor: Some(id), tenant, partial, ..request });
            let mut records = Vec::new();
            while let Some(page) = pages.next(client).await? {
                records.extend(page.records);
            }
            let known = excluded.len();
            excluded.extend(records.iter().flat_map(|record| self.foreign_labels(record)).cloned());
            if excluded.len() == known || excluded.len() > EXCLUDED_LABELS_MAX {
                records.retain(|record| self.foreign_labels(record).is_empty());
                return Ok(records);
            }
        }
    }
}

/// Returns the labels that identify a record's stream, regardless of level. The tenant labels are not stored, so they select nothing.
fn stream_labels(record: &Record) -> impl Iterator<Item = (&String, &String)> {
    let is_level = |name: &str| LEVEL_LABELS.iter().any(|level| level.eq_ignore_ascii_case(name));
    record.labels.iter().filter(move |(name, _)| !is_level(name) && !name.ends_with(TENANT_LABEL))
}

/// How much context to print.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContextOptions {
    pub(super) older: u64,
    pub(super) newer: u64,
    pub(super) scope: ContextScope,
}

/// Prints the matches of one result with their context.
pub(super) struct ContextPrinter {
    scope: ContextScope,
    direction: Direction,
    partial: bool,
    /// The numbers of records to print above and below a match.
    above: u64,
    below: u64,
    /// Matches that were read but not printed yet.
    pending: BTreeMap<RecordId, Record>,
    /// The last record printed from each source. There are at most as many sources as streams or hosts.
    printed_to: BTreeMap<Source, RecordId>,
    last_source: Option<Source>,
}

impl ContextPrinter {
    pub(super) fn new(options: ContextOptions, request: &PageRequest) -> Self {
        let ContextOptions { older, newer, scope } = options;
        let (above, below) = match request.direction {
            Direction::Forward => (older, newer),
            Direction::Backward => (newer, older),
        };
        let (direction, partial) = (request.direction, request.partial);
        let (pending, printed_to) = (BTreeMap::new(), BTreeMap::new());
        Self { scope, direction, partial, above, below, pending, printed_to, last_source: None }
    }

    /// Prints all of `pages`, and adds the number of matches to `printed`.
    pub(super) async fn print(
        &mut self,
        client: &mut QueryClient,
        pages: &mut Pages,
        formatter: &mut RecordFormatter,
        out: &mut impl Write,
        printed: &mut u64,
    ) -> Result<()> {
        // A match that was reached through the context of the previous one. It goes next, so that their group is not torn apart.
        let mut adjacent = None;
        loop {
            while self.pending.len() < LOOKAHEAD
                && let Some(page) = pages.next(client).await?
            {
                formatter.highlight(&page.highlight);
                formatter.observe_tenants(&page.records);
                self.pending.extend(page.records.into_iter().map(|record| (record.id, record)));
            }
            let is_adjacent = adjacent.is_some();
            let Some(found) = adjacent.take().or_else(|| self.next_pending()) else { return Ok(()) };
            let source = Source::of(&found, self.scope);
            if !is_adjacent {
                self.print_above(client, &source, found.id, formatter, out).await?;
            }
            self.print_once(&source, &found, true, formatter, out)?;
            *printed += 1;
            for record in source.read(client, found.id, self.direction, self.below, self.partial).await? {
                adjacent = self.pending.remove(&record.id);
                if adjacent.is_some() {
                    break;
                }
                self.print_once(&source, &record, false, formatter, out)?;
            }
            out.flush()?;
        }
    }

    fn next_pending(&mut self) -> Option<Record> {
        let entry = match self.direction {
            Direction::Forward => self.pending.pop_first(),
            Direction::Backward => self.pending.pop_last(),
        };
        entry.map(|(_, record)| record)
    }

    /// Prints the context above a match, after a separator unless it continues the previous group.
    async fn print_above(
        &mut self,
        client: &mut QueryClient,
        source: &Source,
        id: RecordId,
        formatter: &RecordFormatter,
        out: &mut impl Write,
    ) -> Result<()> {
        if self.is_printed(source, id) {
            return Ok(());
        }
        let is_same_source = self.last_source.as_ref() == Some(source);
        // One more record tells whether this group touches the previous one.
        let count = self.above + u64::from(is_same_source);
        let mut records = source.read(client, id, self.direction.reversed(), count, self.partial).await?;
        let continues = is_same_source && records.iter().any(|record| self.is_printed(source, record.id));
        if self.last_source.is_some() && !continues {
            formatter.write_separator(out)?;
        }
        records.truncate(self.above as usize);
        records.iter().rev().try_for_each(|record| self.print_once(source, record, false, formatter, out))
    }

    fn is_printed(&self, source: &Source, id: RecordId) -> bool {
        self.printed_to.get(source).is_some_and(|last| !self.direction.precedes(*last, id))
    }

    fn print_once(
        &mut self,
        source: &Source,
        record: &Record,
        is_match: bool,
        formatter: &RecordFormatter,
        out: &mut impl Write,
    ) -> Result<()> {
        if !self.is_printed(source, record.id) {
            formatter.write_marked_line(out, record, is_match)?;
            self.printed_to.insert(source.clone(), record.id);
            self.last_source = Some(source.clone());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_of_a_record_ignores_its_level_and_can_be_widened() {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        let labels = map(&[("service_name", "api"), ("env", "a\"b"), ("Severity", "3"), ("__tenant_id__", "t")]);
        let record = Record { labels, fields: map(&[("host_name", "pod-1")]), ..Record::default() };
        let query = |record, scope| Source::of(record, scope).query(&["pod".to_owned()].into());
        assert_eq!(
            query(&record, ContextScope::Stream),
            r#"{env="a\"b",service_name="api",pod=""} | host_name="pod-1""#
        );
        assert_eq!(query(&record, ContextScope::Service), r#"{service_name="api"}"#);
        assert_eq!(query(&record, ContextScope::Host), r#"{service_name=~".+"} | host_name="pod-1""#);
        let hostless = Record { fields: BTreeMap::new(), ..record.clone() };
        assert_eq!(query(&hostless, ContextScope::Host), query(&hostless, ContextScope::Stream));
        let of_pod = Record { fields: map(&[("host_name", "node-1"), ("k8s_pod_name", "api-x")]), ..record.clone() };
        assert!(query(&of_pod, ContextScope::Stream).ends_with(r#"} | k8s_pod_name="api-x""#));
    }
}
