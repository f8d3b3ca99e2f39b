//! Decodes the responses of Loki's query routes.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use millpond_actors::runtime::timestamp;
use serde::Deserialize;

use crate::commands::read::explain::QueryExplanation;
use crate::commands::read::records::{Direction, Record, RecordId};
use crate::commands::selector;

#[derive(Deserialize)]
pub(super) struct QueryResponseBody {
    pub(super) data: QueryResponseData,
    #[serde(default)]
    pub(super) warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
pub(super) enum QueryResponseData {
    Streams(Vec<Stream>),
    Matrix(Vec<Series>),
    Vector(Vec<Sample>),
    Scalar((f64, String)),
}

impl QueryResponseData {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Streams(streams) => streams.is_empty(),
            Self::Matrix(series) => series.is_empty(),
            Self::Vector(samples) => samples.is_empty(),
            Self::Scalar(_) => false,
        }
    }

    pub(super) fn record_count(&self) -> u64 {
        match self {
            Self::Streams(streams) => streams.iter().map(|stream| stream.values.len() as u64).sum(),
            Self::Matrix(_) | Self::Vector(_) | Self::Scalar(_) => 0,
        }
    }
}

/// Decodes the `explain` section of a response. Fails if it is missing, as with older nodes.
pub(super) fn decode_explain(body: &[u8]) -> Result<QueryExplanation> {
    #[derive(Deserialize)]
    struct QueryResponseBody {
        data: QueryResponseData,
    }
    #[derive(Deserialize)]
    struct QueryResponseData {
        explain: Option<QueryExplanation>,
    }
    let envelope: QueryResponseBody = serde_json::from_slice(body).context("unexpected response from the node")?;
    envelope.data.explain.context("the node does not support --explain; upgrade it")
}

/// The records of one stream.
#[derive(Debug, Deserialize)]
pub(super) struct Stream {
    stream: BTreeMap<String, String>,
    values: Vec<ResponseLogEntry>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum ResponseLogEntry {
    Plain(String, String),
    Rich(String, String, CategorizedLabels),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CategorizedLabels {
    structured_metadata: BTreeMap<String, String>,
    parsed: BTreeMap<String, String>,
}

/// A timestamp in seconds since the Unix epoch, and a value.
pub(super) type TimestampedValue = (f64, String);

/// A time series.
#[derive(Debug, Deserialize)]
pub(super) struct Series {
    pub(super) metric: BTreeMap<String, String>,
    pub(super) values: Vec<TimestampedValue>,
}

#[derive(Deserialize)]
pub(super) struct Sample {
    metric: BTreeMap<String, String>,
    value: TimestampedValue,
}

impl Series {
    /// Returns the labels, formatted as a selector.
    pub(super) fn name(&self) -> String {
        selector(self.metric.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }
}

impl From<Sample> for Series {
    fn from(Sample { metric, value }: Sample) -> Self {
        Self { metric, values: vec![value] }
    }
}

/// Formats a timestamp given in seconds.
pub(super) fn time(seconds: f64) -> String {
    timestamp::format((seconds * 1e3) as i64 * 1_000_000)
}

/// Merges the records of several streams by timestamp.
pub(super) fn records(streams: Vec<Stream>, direction: Direction) -> Vec<Record> {
    let mut records = Vec::new();
    for Stream { stream, values } in streams {
        for value in values {
            let (timestamp, line, CategorizedLabels { structured_metadata: mut fields, parsed }) = match value {
                ResponseLogEntry::Plain(timestamp, line) => (timestamp, line, CategorizedLabels::default()),
                ResponseLogEntry::Rich(timestamp, line, labels) => (timestamp, line, labels),
            };
            fields.extend(parsed);
            let id = RecordId { timestamp: timestamp.parse().unwrap_or(0), ..RecordId::default() };
            records.push(Record { id, line, labels: stream.clone(), fields, ..Record::default() });
        }
    }
    match direction {
        Direction::Forward => records.sort_by_key(|record| record.id),
        Direction::Backward => records.sort_by_key(|record| std::cmp::Reverse(record.id)),
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(body: &str, direction: Direction) -> String {
        let envelope: QueryResponseBody = serde_json::from_str(body).unwrap();
        let QueryResponseData::Streams(streams) = envelope.data else { panic!("streams") };
        records(streams, direction).into_iter().map(|record| record.line + "\n").collect()
    }

    #[test]
    fn streams_are_merged_in_the_requested_direction() {
        let body = r#"{"status":"success","data":{"resultType":"streams","result":[
            {"stream":{"a":"1"},"values":[["3","c"],["1","a",{"structuredMetadata":{"detected_level":"error"}}]]},
            {"stream":{"a":"2"},"values":[["2","b"]]}]}}"#;
        assert_eq!(shown(body, Direction::Forward), "a\nb\nc\n");
        assert_eq!(shown(body, Direction::Backward), "c\nb\na\n");
    }
}
