//! Decodes query responses and formats their records as lines.

use std::collections::BTreeMap;
use std::io::{self, Write};

use anyhow::{Context as _, Result};
use millpond_actors::timestamp;
use serde::Deserialize;

use super::Direction;
use super::explain::QueryExplanation;
use crate::commands::{TextStyle, selector};

#[derive(Deserialize)]
pub(super) struct QueryResponseBody {
    pub(super) data: QueryResponseData,
    #[serde(default)]
    pub(super) partial: bool,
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

/// The records of one stream in a query response or tail frame.
#[derive(Debug, Deserialize)]
pub(crate) struct Stream {
    stream: BTreeMap<String, String>,
    values: Vec<ResponseLogEntry>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum ResponseLogEntry {
    Plain(String, String),
    Rich(String, String, serde_json::Value),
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

/// A record in a response.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    stream: &'a Stream,
    value: &'a ResponseLogEntry,
}

/// Merges the records of several streams by timestamp.
pub(super) fn records(streams: &[Stream], direction: Direction) -> Vec<Record<'_>> {
    let mut records: Vec<Record<'_>> =
        streams.iter().flat_map(|stream| stream.values.iter().map(move |value| Record { stream, value })).collect();
    match direction {
        Direction::Forward => records.sort_by_key(|record| record.value.timestamp()),
        Direction::Backward => records.sort_by_key(|record| std::cmp::Reverse(record.value.timestamp())),
    }
    records
}

impl Record<'_> {
    pub(super) fn time(&self) -> String {
        timestamp::format(self.value.timestamp())
    }

    /// Returns the stream labels, except `detected_level`, which is shown as a colour.
    pub(super) fn labels(&self) -> String {
        let labels = self.stream.stream.iter().filter(|(name, _)| name.as_str() != "detected_level");
        selector(labels.map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// Returns the log level, or an empty string if there is none.
    pub(super) fn level(&self) -> &str {
        let of_stream = || self.stream.stream.get("detected_level").map(String::as_str);
        self.value.metadata("detected_level").or_else(of_stream).unwrap_or("")
    }

    pub(super) fn line(&self) -> &str {
        self.value.line()
    }

    /// Writes the record as one line. With `raw`, omits the timestamp and labels.
    pub(super) fn write(&self, out: &mut impl Write, paint: TextStyle, raw: bool) -> io::Result<()> {
        let line = self.line();
        if raw {
            return writeln!(out, "{}", paint.sanitize(line));
        }
        let line = paint.level(self.level(), line);
        writeln!(out, "{} {} {line}", paint.dim(&self.time()), paint.dim(&self.labels()))
    }
}

impl Stream {
    /// Writes the records in the order received.
    pub(crate) fn write(&self, out: &mut impl Write, paint: TextStyle, raw: bool) -> io::Result<()> {
        self.values.iter().try_for_each(|value| Record { stream: self, value }.write(out, paint, raw))
    }
}

impl ResponseLogEntry {
    fn timestamp(&self) -> i64 {
        let (Self::Plain(timestamp, _) | Self::Rich(timestamp, _, _)) = self;
        timestamp.parse().unwrap_or(0)
    }

    fn line(&self) -> &str {
        let (Self::Plain(_, line) | Self::Rich(_, line, _)) = self;
        line
    }

    fn metadata(&self, name: &str) -> Option<&str> {
        match self {
            Self::Plain(..) => None,
            Self::Rich(_, _, extra) => extra.get("structuredMetadata")?.get(name)?.as_str(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(body: &str, direction: Direction) -> String {
        let envelope: QueryResponseBody = serde_json::from_str(body).unwrap();
        let QueryResponseData::Streams(streams) = envelope.data else { panic!("streams") };
        let mut out = Vec::new();
        for record in records(&streams, direction) {
            record.write(&mut out, TextStyle::plain(), true).unwrap();
        }
        String::from_utf8(out).unwrap()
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
