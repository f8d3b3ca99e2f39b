//! Log queries, which are read in pages, and metric queries.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::dispatch::{AttemptError, Traffic};
use crate::error::Error;
use crate::http;
use crate::limits::PAGE_RECORDS;
use crate::record::{Record, from_nanos, parse_time, to_nanos};

/// The records that match a query, from [`Client::query`]. They are fetched in pages as they are read, so there is no limit on their number.
#[derive(Debug)]
#[must_use = "a query is sent only when its records are read"]
pub struct LogQuery {
    client: Client,
    query: String,
    range: Range<SystemTime>,
    is_backward: bool,
    fetched: VecDeque<Record>,
    cursor: Option<String>,
    is_complete: bool,
}

/// The values of a metric query for one set of labels.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Series {
    /// The labels that the query grouped by.
    pub labels: BTreeMap<String, String>,
    /// The values, oldest first. A step without a value is left out.
    pub samples: Vec<Sample>,
    /// What the node says about the whole result, for example that its quantiles are approximate.
    pub warnings: Vec<String>,
}

/// The value of a metric query at one time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// The time at which the query was evaluated, rounded to milliseconds.
    pub time: SystemTime,
    /// The value, which may be infinite or NaN.
    pub value: f64,
}

impl Client {
    /// Returns the records in `range` that match a LogQL log query, such as `{service_name="shop"} |= "timeout"`, oldest first.
    pub fn query(&self, query: impl Into<String>, range: Range<SystemTime>) -> LogQuery {
        LogQuery {
            client: self.clone(),
            query: query.into(),
            range,
            is_backward: false,
            fetched: VecDeque::new(),
            cursor: None,
            is_complete: false,
        }
    }

    /// Evaluates a LogQL metric query, such as `sum by (host) (rate({service_name="shop"}[5m]))`, at one time. Each series has one sample.
    ///
    /// # Errors
    /// [`Error::Refused`] if the query is invalid or its result would exceed a limit of the node. A result is never cut.
    pub async fn query_instant(&self, query: &str, time: SystemTime) -> Result<Vec<Series>, Error> {
        let parameters = [("query", query), ("time", &time_text(time))];
        self.read::<MetricResponse>("/loki/api/v1/query", &parameters).await?.into_series()
    }

    /// Evaluates a LogQL metric query at every `step` of `range`.
    ///
    /// # Errors
    /// As for [`Client::query_instant`].
    pub async fn query_range(
        &self,
        query: &str,
        range: Range<SystemTime>,
        step: Duration,
    ) -> Result<Vec<Series>, Error> {
        let (start, end, step) = (time_text(range.start), time_text(range.end), step.as_secs_f64().to_string());
        let parameters = [("query", query), ("start", &start), ("end", &end), ("step", &step)];
        self.read::<MetricResponse>("/loki/api/v1/query_range", &parameters).await?.into_series()
    }

    /// Sends the parameters as a form, because proxies log URLs and limit their length.
    async fn read<T: DeserializeOwned>(&self, path: &str, parameters: &[(&str, &str)]) -> Result<T, Error> {
        let body = &Bytes::from(form(parameters));
        let attempt = |transport: http::Client, node: String| async move {
            let (transport, url) = (transport.with_deadline(self.query_timeout), node + path);
            let headers = [("content-type", "application/x-www-form-urlencoded")];
            AttemptError::check(transport.request(Method::POST, &url, &headers, body.clone()).await)
        };
        let response = self.dispatcher.run(Traffic::Read, &self.retry, attempt).await?.value;
        serde_json::from_slice(&response.body).map_err(|error| Error::Response(error.to_string()))
    }
}

impl LogQuery {
    /// Returns the newest records first. Call it before reading any.
    pub fn newest_first(mut self) -> Self {
        self.is_backward = true;
        self
    }

    /// Returns the next record, or `None` after the last one. After an error or a cancellation, another call continues at the same record.
    ///
    /// # Errors
    /// [`Error::Refused`] if the query is invalid, and [`Error::Unavailable`] if any shard cannot be read.
    pub async fn next(&mut self) -> Result<Option<Record>, Error> {
        while self.fetched.is_empty() && !self.is_complete {
            self.fetch().await?;
        }
        Ok(self.fetched.pop_front())
    }

    /// Reads all remaining records into memory.
    ///
    /// # Errors
    /// As for [`LogQuery::next`].
    pub async fn all(mut self) -> Result<Vec<Record>, Error> {
        while !self.is_complete {
            self.fetch().await?;
        }
        Ok(self.fetched.into())
    }

    async fn fetch(&mut self) -> Result<(), Error> {
        let (start, end, limit) = (time_text(self.range.start), time_text(self.range.end), PAGE_RECORDS.to_string());
        let direction = if self.is_backward { "backward" } else { "forward" };
        let mut parameters = vec![
            ("query", &*self.query),
            ("start", &start),
            ("end", &end),
            ("limit", &limit),
            ("direction", direction),
        ];
        parameters.extend(self.cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page: Page = self.client.read("/api/v1/search", &parameters).await?;
        if page.next.is_some() && page.next == self.cursor {
            return Err(Error::Response("the same page was returned twice".to_owned()));
        }
        let records: Vec<Record> = page.records.into_iter().map(PageRecord::into_record).collect::<Result<_, _>>()?;
        self.fetched.extend(records);
        (self.is_complete, self.cursor) = (page.next.is_none(), page.next);
        Ok(())
    }
}

pub(crate) fn form(parameters: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

/// Formats a time as a parameter. Nodes infer the unit from the number of digits, so it is padded.
pub(crate) fn time_text(time: SystemTime) -> String {
    format!("{:019}", to_nanos(time))
}

#[derive(Deserialize)]
struct Page {
    records: Vec<PageRecord>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct PageRecord {
    timestamp: String,
    line: String,
    labels: BTreeMap<String, String>,
    #[serde(default)]
    fields: BTreeMap<String, String>,
}

impl PageRecord {
    fn into_record(self) -> Result<Record, Error> {
        Ok(Record { time: parse_time(&self.timestamp)?, line: self.line, labels: self.labels, fields: self.fields })
    }
}

#[derive(Deserialize)]
struct MetricResponse {
    data: MetricData,
    #[serde(default)]
    warnings: Vec<String>,
}

/// Seconds since the Unix epoch, and the value as text.
type WireSample = (f64, String);

#[derive(Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum MetricData {
    Matrix(Vec<WireSeries>),
    Vector(Vec<WireSeries>),
    Scalar(WireSample),
    Streams(serde::de::IgnoredAny),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireSeries {
    metric: BTreeMap<String, String>,
    value: Option<WireSample>,
    values: Vec<WireSample>,
}

impl MetricResponse {
    fn into_series(self) -> Result<Vec<Series>, Error> {
        let all = match self.data {
            MetricData::Matrix(series) | MetricData::Vector(series) => series,
            MetricData::Scalar(value) => vec![WireSeries { value: Some(value), ..WireSeries::default() }],
            MetricData::Streams(_) => {
                return Err(Error::Response("this is a log query: use `Client::query`".to_owned()));
            }
        };
        let convert = |series: WireSeries| {
            let samples = series.value.into_iter().chain(series.values).map(sample).collect::<Result<_, _>>()?;
            Ok(Series { labels: series.metric, samples, warnings: self.warnings.clone() })
        };
        all.into_iter().map(convert).collect()
    }
}

fn sample((seconds, value): WireSample) -> Result<Sample, Error> {
    let time = from_nanos(((seconds * 1e3).round() as i64).saturating_mul(1_000_000));
    let value = value.parse().map_err(|_| Error::Response(format!("{value:?} is not a number")))?;
    Ok(Sample { time, value })
}
