//! Compares the stored records with what the versions of the pipeline make of each record alone, without routing, parts or retries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use millpond_core::label::Labels;
use millpond_core::pipelines::Pipeline;
use millpond_core::protocol::{DecodeOptions, RequestBodyFormat, TimestampBounds, decode};
use millpond_core::record::{Record, StreamRecords};
use serde::Deserialize;

use super::versions::Version;
use crate::environment::EPOCH;
use crate::query_check::RANGE;

/// Accepts every timestamp of a run.
const BOUNDS: TimestampBounds = TimestampBounds { now: EPOCH, latest: EPOCH + RANGE, oldest: None };

/// A record as a read by offset returns it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct PipedRecord {
    timestamp: i64,
    labels: BTreeMap<String, String>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    line: String,
}

impl PipedRecord {
    fn new(labels: &Labels, record: &Record) -> Self {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        Self {
            timestamp: record.timestamp,
            labels: labels.iter().map(owned).collect(),
            metadata: record.metadata.iter().map(|(name, value)| owned((name.as_str(), value.as_str()))).collect(),
            line: record.line.as_str().to_owned(),
        }
    }

    /// Returns the first word of the line, which is unique and which no version changes.
    fn id(&self) -> &str {
        self.line.split(' ').next().unwrap_or_default()
    }
}

/// An acknowledged request.
pub(super) struct SentRequest {
    pub(super) body: Bytes,
    /// The versions that were in force during its attempts, up to the acknowledgement.
    pub(super) versions: RangeInclusive<usize>,
}

/// Returns what a pipeline stores for a record, or `None` if it drops the record.
fn outcome(pipeline: Option<&Pipeline>, labels: &Labels, record: &Record) -> Option<PipedRecord> {
    let Some(pipeline) = pipeline else { return Some(PipedRecord::new(labels, record)) };
    let alone = [StreamRecords { labels: labels.clone(), records: vec![record.clone()] }];
    let (streams, _) =
        pipeline.apply(&alone, &BOUNDS).expect("no version adds more than a few bytes to a copy of the line");
    streams.first().and_then(|stream| Some(PipedRecord::new(&stream.labels, stream.records.first()?)))
}

/// Returns the coverage counters that the records reach, or the first violation.
pub(super) fn compare(
    versions: &[Version],
    requests: &[SentRequest],
    stored: Vec<PipedRecord>,
) -> Result<BTreeSet<&'static str>, String> {
    let parse = |version: &Version| version.source.as_deref().map(Pipeline::parse).transpose();
    let pipelines: Vec<_> = versions.iter().map(parse).collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    let (mut by_id, mut covered) = (BTreeMap::new(), BTreeSet::new());
    for record in stored {
        if let Some(other) = by_id.insert(record.id().to_owned(), record) {
            return Err(format!("record {} is stored twice", other.id()));
        }
    }
    for SentRequest { body, versions: range } in requests {
        let is_in_force = |at: &usize| range.contains(at) || at < range.start() && versions[*at].may_return;
        let in_force: Vec<usize> = (0..versions.len()).filter(is_in_force).collect();
        let mut explain_all = in_force.clone();
        let request = decode(RequestBodyFormat::LokiJson, body, &BOUNDS, &DecodeOptions::default());
        for StreamRecords { labels, records } in request.map_err(|error| error.to_string())?.streams {
            for record in records {
                let sent = PipedRecord::new(&labels, &record);
                let found = by_id.remove(sent.id());
                let explains = |at: &usize| outcome(pipelines[*at].as_ref(), &labels, &record) == found;
                if !in_force.iter().any(explains) {
                    let state = found.map_or_else(|| "is lost".to_owned(), |found| format!("is stored as {found:?}"));
                    // The filler would hide the rest.
                    let state = state.replace("xxxx", "");
                    return Err(format!(
                        "record {} {state}, which none of the versions {in_force:?} explains",
                        sent.id()
                    ));
                }
                explain_all.retain(explains);
                covered.extend(match found {
                    None => Some("piped record dropped"),
                    Some(found) => (found != sent).then_some("piped record changed"),
                });
            }
        }
        covered.extend(explain_all.is_empty().then_some("request stored under two pipelines"));
    }
    by_id.into_keys().next().map_or(Ok(covered), |id| Err(format!("record {id} is stored, but was never sent")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_must_be_stored_at_most_once_and_as_a_version_in_force_leaves_it() {
        let sources = [None, Some("[[stages]]\nkind = 'drop'\nmatch = '{app=\"a\"}'")];
        let versions = sources.map(|source| Version { source: source.map(str::to_owned), may_return: false });
        let body = format!(r#"{{"streams":[{{"stream":{{"app":"a"}},"values":[["{EPOCH}","id=1 x"]]}}]}}"#);
        let body = Bytes::from(body);
        let sent = decode(RequestBodyFormat::LokiJson, &body, &BOUNDS, &DecodeOptions::default()).unwrap().streams;
        let record = PipedRecord::new(&sent[0].labels, &sent[0].records[0]);
        let check = |range, stored: &[&PipedRecord]| {
            let request = SentRequest { body: body.clone(), versions: range };
            compare(&versions, &[request], stored.iter().copied().cloned().collect()).err().unwrap_or_default()
        };
        assert_eq!([check(0..=0, &[&record]), check(0..=1, &[&record]), check(0..=1, &[])], ["", "", ""]);
        assert!(check(0..=0, &[]).contains("is lost"));
        assert!(check(1..=1, &[&record]).contains("is stored as"));
        assert!(check(0..=1, &[&record, &record]).contains("twice"));
        assert!(check(0..=1, &[&PipedRecord { timestamp: 1, ..record.clone() }]).contains("is stored as"));
        assert!(check(0..=1, &[&PipedRecord { line: "id=2".to_owned(), ..record }]).contains("never sent"));
    }
}
