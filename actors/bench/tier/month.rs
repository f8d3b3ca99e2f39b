//! Loads a month of wide records, and runs and checks queries on it.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::Method;
use millpond_actors::runtime::host::system::now;
use millpond_api::url::url_query;
use millpond_client::http::{PushStreamEncoder, RetryingPushClient, encode};
use millpond_core::access::SINGLE_TENANT;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::cluster::TierCluster;
use crate::READY_TIMEOUT;
use crate::wide_records::{WideRecordGenerator, selectors};

pub(super) const DAYS: i64 = 30;
const DAY: i64 = 86_400_000_000_000;
/// Selects every stream of the month and of the steady writes.
pub(super) const ALL_STREAMS: &str = r#"{service=~".+"}"#;
/// The message of one record in a hundred, so that every block has some.
pub(super) const FAILURE: &str = "request failed";
const RECORDS_PER_PUSH: usize = 2_000;
const PUSHES_AT_ONCE: usize = 4;

pub(super) struct Month {
    /// A midnight, in nanoseconds since the Unix epoch. The records come after it.
    pub(super) start: i64,
    /// The number of records whose message is [`FAILURE`].
    pub(super) failures: u64,
    /// Ids that exactly one record has, spread evenly over the month.
    pub(super) trace_ids: Vec<String>,
}

impl Month {
    /// Stores `rows` records that end at least two days ago, and keeps `ids` of their trace ids.
    pub(super) async fn load(cluster: &TierCluster, rows: usize, ids: usize) -> Result<Self> {
        let mut month = Self { start: (now() / DAY - DAYS - 2) * DAY, failures: 0, trace_ids: Vec::new() };
        let (mut generator, selectors, step) = (WideRecordGenerator::new(rows), selectors(), DAYS * DAY / rows as i64);
        let (mut pushes, mut trace, mut trace_records) = (JoinSet::new(), String::new(), 0);
        for first in (0..rows).step_by(RECORDS_PER_PUSH) {
            let mut streams: Vec<_> = selectors.iter().map(PushStreamEncoder::new).collect();
            for row in first..rows.min(first + RECORDS_PER_PUSH) {
                let record = generator.generate();
                if record.trace_id != trace {
                    if trace_records == 1 && month.trace_ids.len() * rows < row * ids {
                        month.trace_ids.push(trace.clone());
                    }
                    trace.clone_from(&record.trace_id);
                    trace_records = 0;
                }
                trace_records += 1;
                month.failures += u64::from(record.message == FAILURE);
                let fields = record.fields.iter().map(|(name, value)| (*name, value.as_str()));
                streams[record.stream].push(month.start + 1 + row as i64 * step, record.message, fields);
            }
            if pushes.len() == PUSHES_AT_ONCE {
                pushes.join_next().await.transpose()?.transpose()?;
            }
            let body = encode(streams.iter().filter(|stream| stream.records() > 0));
            let at = first / RECORDS_PER_PUSH;
            let mut pusher = RetryingPushClient::new(cluster.client.clone(), cluster.urls(), at, READY_TIMEOUT);
            pushes.spawn(async move { pusher.push(&body).await });
        }
        pushes.join_all().await.into_iter().try_for_each(|stored| stored.map(drop))?;
        Ok(month)
    }

    /// Searches the month for a trace id, and returns the latency.
    pub(super) async fn find(&self, cluster: &TierCluster, id: &str) -> Result<Duration> {
        let (took, values) = self.query(cluster, &format!(r#"{ALL_STREAMS} | trace_id="{id}""#), self.start).await?;
        ensure!(values.len() == 1, "wrong answer: {} records have the trace id {id}, instead of one", values.len());
        Ok(took)
    }

    /// Counts the failures with a query that needs every block, and returns the latency.
    pub(super) async fn scan(&self, cluster: &TierCluster) -> Result<Duration> {
        let query = format!(r#"sum(count_over_time({ALL_STREAMS} |~ "request fail(ed|ure)" [1d]))"#);
        let (took, values) = self.query(cluster, &query, self.start + DAY).await?;
        let count = values.iter().map(|value| value[1].as_str()?.parse::<u64>().ok()).sum::<Option<u64>>();
        let count = count.context("unexpected response")?;
        ensure!(count == self.failures, "wrong answer: {count} records are failures, instead of {}", self.failures);
        Ok(took)
    }

    /// Runs a range query without the result cache. Returns its latency, and its records or points.
    async fn query(&self, cluster: &TierCluster, query: &str, start: i64) -> Result<(Duration, Vec<Value>)> {
        let (start, end) = (start.to_string(), (self.start + DAYS * DAY).to_string());
        let pairs = [("query", query), ("start", &start), ("end", &end), ("step", "1d")];
        let url = format!("{}/loki/api/v1/query_range{}", cluster.url(), url_query(&pairs));
        let headers = [("x-scope-orgid", SINGLE_TENANT), ("cache-control", "no-cache")];
        let began = Instant::now();
        let answer = cluster.client.request(Method::GET, &url, &headers, Bytes::new()).await?;
        let took = began.elapsed();
        ensure!(answer.status.is_success(), "{query}: {}: {}", answer.status, answer.text());
        let answer: Value = serde_json::from_slice(&answer.body)?;
        let series = answer["data"]["result"].as_array().context("unexpected response")?;
        Ok((took, series.iter().filter_map(|series| series["values"].as_array()).flatten().cloned().collect()))
    }
}
