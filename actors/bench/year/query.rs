//! Runs one query on the history and checks its answer.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::Method;
use millpond_api::url::url_query;
use serde_json::Value;
use tokio::time::Instant;

use super::cluster::YearCluster;

/// Selects every pod.
pub(super) const ALL_PODS: &str = r#"{service_name=~"app-.+"}"#;

/// A query returned something other than what the history holds.
#[derive(Debug)]
pub(super) struct WrongAnswer(pub(super) String);

impl fmt::Display for WrongAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for WrongAnswer {}

/// A range query with a step of one hour. The times are in nanoseconds since the Unix epoch.
pub(super) struct HistoryQuery {
    pub(super) query: String,
    pub(super) start: i64,
    pub(super) end: i64,
    /// Whether the nodes may use their result caches.
    pub(super) cached: bool,
    /// The tenant to search, or `None` for all.
    pub(super) tenant: Option<&'static str>,
    pub(super) expected: Expected,
}

#[derive(Debug, PartialEq)]
pub(super) enum Expected {
    /// The sum of all points of all series.
    Total(u64),
    /// The timestamps and lines of all records.
    Records(Vec<(i64, String)>),
}

/// The outcome of a query with a correct answer.
pub(super) struct Answered {
    pub(super) took: Duration,
    /// The `explain` object, or null if it was not requested.
    pub(super) explain: Value,
}

impl HistoryQuery {
    pub(super) async fn run(&self, cluster: &YearCluster, explain: bool) -> Result<Answered> {
        let (start, end, explain) = (self.start.to_string(), self.end.to_string(), explain.to_string());
        let pairs = [("query", &*self.query), ("start", &start), ("end", &end), ("step", "1h"), ("explain", &explain)];
        let url = format!("{}/loki/api/v1/query_range{}", cluster.url(), url_query(&pairs));
        let no_cache = (!self.cached).then_some(("cache-control", "no-cache"));
        let headers: Vec<_> = self.tenant.map(|tenant| ("x-scope-orgid", tenant)).into_iter().chain(no_cache).collect();
        let began = Instant::now();
        let answer = cluster.client.request(Method::GET, &url, &headers, Bytes::new()).await?;
        let took = began.elapsed();
        ensure!(answer.status.is_success(), "{}: {}", answer.status, answer.text());
        let answer: Value = serde_json::from_slice(&answer.body)?;
        let found = self.expected.read_like(&answer["data"]["result"]).context("unexpected response")?;
        if found != self.expected {
            return Err(WrongAnswer(format!("expected {:?}, found {found:?}", self.expected)).into());
        }
        Ok(Answered { took, explain: answer["data"]["explain"].clone() })
    }
}

impl Expected {
    /// Reads the `result` of a response as the same kind of answer.
    fn read_like(&self, result: &Value) -> Option<Self> {
        let series: Vec<&Vec<Value>> =
            result.as_array()?.iter().map(|series| series["values"].as_array()).collect::<Option<_>>()?;
        let values = series.into_iter().flatten();
        let record = |value: &Value| Some((value[0].as_str()?.parse().ok()?, value[1].as_str()?.to_owned()));
        match self {
            Self::Total(_) => {
                values.map(|value| value[1].as_str()?.parse::<u64>().ok()).sum::<Option<_>>().map(Self::Total)
            }
            Self::Records(_) => values.map(record).collect::<Option<_>>().map(Self::Records),
        }
    }
}
