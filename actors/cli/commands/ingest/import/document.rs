//! Converts a search hit to the record that the Elasticsearch ingest endpoints would store for its document.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use millpond_actors::runtime::timestamp;
use millpond_core::normalize::{ORIGINAL_TIMESTAMP, RecordRepair, take_message_key};
use millpond_core::protocol::{DecodeOptions, RequestBodyFormat, TimestampBounds, decode};
use serde::Deserialize;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use super::source::{SourceRecord, excerpt};

pub(super) const MILLISECOND: i64 = 1_000_000;

#[derive(Deserialize)]
pub(super) struct Hit {
    #[serde(rename = "_index")]
    index: String,
    #[serde(rename = "_id")]
    id: String,
    #[serde(rename = "_source")]
    source: Option<Box<RawValue>>,
    pub(super) sort: Vec<i64>,
}

impl Hit {
    /// `unit` is the length in nanoseconds of one step of the first sort value.
    pub(super) fn into_record(self, unit: i64) -> Result<SourceRecord> {
        let problem = |what: &str| {
            let (id, index) = (excerpt(&self.id), excerpt(&self.index));
            format!("document `{id}` of `{index}` {what}; leave it out with --index or --query")
        };
        let position = self.sort.first().and_then(|time| time.checked_mul(unit));
        let position = position.with_context(|| problem("has no usable time"))?;
        let source = self.source.as_ref().with_context(|| problem("has no _source"))?;
        let defaults = vec![("index", data_stream(&self.index).unwrap_or(&self.index).into())];
        // The indexed time stands in for the arrival time, so it is used if the document's own is missing or unreadable.
        let bounds = TimestampBounds { now: position, latest: position, oldest: None };
        let (body, options) = (
            Bytes::from(source.get().to_owned()),
            DecodeOptions { defaults, keeps_message_keys: true, ..Default::default() },
        );
        let mut decoded = decode(RequestBodyFormat::Document, &body, &bounds, &options)
            .with_context(|| problem("cannot be decoded"))?;
        let stored = decoded.streams.pop().and_then(|mut stream| Some((stream.records.pop()?, stream.labels)));
        let (mut record, labels) = stored.with_context(|| problem(&format!("is invalid: {}", decoded.refusals)))?;
        let message_key = take_message_key(&mut record);
        // The document's own time may be more precise than the indexed one. Any other would move the record to another day.
        if record.timestamp.div_euclid(MILLISECOND) != position.div_euclid(MILLISECOND) {
            record.metadata.push((ORIGINAL_TIMESTAMP, timestamp::format(record.timestamp).into()));
            record.timestamp = position;
        }
        record.metadata.push(("_id".into(), self.id.as_str().into()));
        Ok(SourceRecord {
            position,
            identity: xxh3_64(format!("{}\n{}", self.index, self.id).as_bytes()),
            labels,
            record,
            message_key,
            is_truncated: decoded.refusals.repairs.contains_key(&RecordRepair::Truncated),
        })
    }
}

/// Returns the data stream of a backing index, which is named `.ds-STREAM-DATE-GENERATION`, or `.ds-STREAM-GENERATION` in OpenSearch.
fn data_stream(index: &str) -> Option<&str> {
    let (name, _generation) = index.strip_prefix(".ds-")?.rsplit_once('-')?;
    let is_date = |text: &str| text.len() == 10 && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    Some(name.rsplit_once('-').filter(|(_, date)| is_date(date)).map_or(name, |(name, _)| name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backing_index_is_named_after_its_data_stream() {
        assert_eq!(data_stream(".ds-logs-nginx-default-2026.03.07-000034"), Some("logs-nginx-default"));
        assert_eq!(data_stream(".ds-logs-nginx-000002"), Some("logs-nginx"));
        assert_eq!(data_stream("logs-2026.03.07"), None);
    }

    #[test]
    fn a_record_has_the_indexed_time_with_the_precision_of_its_document() {
        let time = |source: &str| {
            let hit = format!(r#"{{"_index":"logs","_id":"1","_source":{source},"sort":[1772841600123]}}"#);
            serde_json::from_str::<Hit>(&hit).unwrap().into_record(MILLISECOND).unwrap().record.timestamp
        };
        assert_eq!(time(r#"{"@timestamp":"2026-03-07T00:00:00.123456Z","message":"x"}"#), 1_772_841_600_123_456_000);
        assert_eq!(time(r#"{"@timestamp":"2026-01-01T00:00:00Z","message":"x"}"#), 1_772_841_600_123_000_000);
        assert_eq!(time(r#"{"message":"x"}"#), 1_772_841_600_123_000_000);
    }
}
