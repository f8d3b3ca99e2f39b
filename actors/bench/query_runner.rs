//! Runs one query at a time against a node and measures its latency and CPU time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::Method;
use millpond_api::url::url_query;
use millpond_client::http::Client;
use millpond_core::text::human_bytes;
use millpond_testbed::local::LocalNode;
use serde_json::Value;
use tokio::time::Instant;

use super::median;
use super::queries::{BenchQuery, LIMIT, check};

/// Number of warm runs per query, after one warm-up. Slow queries run fewer times, but at least `RUNS_MIN`.
const RUNS: usize = 9;
const RUNS_MIN: usize = 3;
const RUNS_TIME_LIMIT: Duration = Duration::from_secs(6);
pub(super) const MINUTE: i64 = 60 * 1_000_000_000;

/// Runs benchmark queries against one node over a fixed time range.
pub(super) struct QueryRunner<'a> {
    pub(super) client: &'a Client,
    pub(super) node: &'a LocalNode,
    pub(super) end: i64,
    pub(super) span: i64,
}

impl QueryRunner<'_> {
    pub(super) fn url(&self, question: &BenchQuery) -> String {
        let (end, limit) = (self.end.to_string(), LIMIT.to_string());
        // A metric query has one point at the end of each minute, so that together the points cover the whole time range.
        let is_metric = question.expected.is_metric();
        let first = self.end - self.span + if is_metric { MINUTE } else { 1 };
        let last = if is_metric { self.end } else { self.end + 1 };
        let (first, last) = (first.to_string(), last.to_string());
        let query = ("query", question.query.as_str());
        if question.instant {
            format!("{}/loki/api/v1/query{}", self.node.url, url_query(&[query, ("time", &end)]))
        } else {
            let pairs = [query, ("start", &first), ("end", &last), ("step", "60s"), ("limit", &limit)];
            format!("{}/loki/api/v1/query_range{}", self.node.url, url_query(&pairs))
        }
    }

    pub(super) async fn get(&self, url: &str) -> Result<Bytes> {
        // Every query runs several times, and the result cache would answer all runs but the first.
        let answer = self.client.request(Method::GET, url, &[("cache-control", "no-cache")], Bytes::new()).await?;
        ensure!(answer.status.is_success(), "{}: {}", answer.status, answer.text());
        Ok(answer.body)
    }

    /// Runs the query once, verifies the result, and returns the latency.
    pub(super) async fn once(&self, question: &BenchQuery) -> Result<Duration> {
        let url = self.url(question);
        let began = Instant::now();
        let answer = self.get(&url).await?;
        let took = began.elapsed();
        check(&question.expected, &serde_json::from_slice(&answer)?)?;
        Ok(took)
    }

    /// Returns the median latency and the node's mean CPU time per query.
    pub(super) async fn median(&self, question: &BenchQuery) -> Result<(Duration, Duration)> {
        self.median_of(|| self.once(question)).await
    }

    /// Like [`Self::median`], for any requests. `run` sends and checks them, and returns their latency.
    pub(super) async fn median_of<F: Future<Output = Result<Duration>>>(
        &self,
        run: impl Fn() -> F,
    ) -> Result<(Duration, Duration)> {
        run().await?;
        let (mut times, began, before) = (Vec::new(), Instant::now(), self.node.cpu()?);
        while times.len() < RUNS && (times.len() < RUNS_MIN || began.elapsed() < RUNS_TIME_LIMIT) {
            times.push(run().await?);
        }
        let cpu =
            self.node.cpu()?.saturating_sub(before) / u32::try_from(times.len()).expect("the run count fits in u32");
        Ok((median(times), cpu))
    }

    /// Runs the query with `explain=true` and summarizes what it read and where the time went.
    pub(super) async fn explained(&self, question: &BenchQuery) -> Result<String> {
        let answer: Value = serde_json::from_slice(&self.get(&format!("{}&explain=true", self.url(question))).await?)?;
        explain(&answer).context("the response has no explain section")
    }
}

/// Summarizes the `explain` section of a query response in one line. Per-shard timings are summed, although shards run in parallel.
fn explain(answer: &Value) -> Option<String> {
    let explain = answer.pointer("/data/explain")?;
    let count = |path: &str| explain.pointer(path).and_then(Value::as_u64);
    let seconds = |value: &Value, name: &str| value.pointer(name).and_then(Value::as_f64);
    let shards = explain.get("shards")?.as_array()?;
    let of_shards = |name: &str| shards.iter().filter_map(|shard| seconds(shard, name)).sum::<f64>() * 1e3;
    Some(format!(
        "read {} of {} blocks and {} of {} batches: {} records, {} uncompressed, {} compressed; summed across shards: view {:.0}, \
         wait {:.0}, scan {:.0} ms; gather {:.0}, merge {:.1} ms",
        count("/total/read/blocks")?,
        count("/total/considered/blocks")?,
        count("/total/read/batches")?,
        count("/total/considered/batches")?,
        count("/total/read/records")?,
        human_bytes(count("/total/read/bytes")?),
        human_bytes(count("/total/read/compressedBytes")?),
        of_shards("/time/viewSeconds"),
        of_shards("/time/waitSeconds"),
        of_shards("/time/scanSeconds"),
        seconds(explain, "/time/gatherSeconds")? * 1e3,
        seconds(explain, "/time/mergeSeconds")? * 1e3,
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_explain_summary_sums_the_shards() {
        let total = json!({
            "read": {"blocks": 3, "batches": 2, "records": 9, "bytes": 2_000_000, "compressedBytes": 1_000},
            "considered": {"segments": 1, "blocks": 4, "batches": 2},
        });
        let time = json!({"gatherSeconds": 0.02, "mergeSeconds": 0.001});
        let shard = json!({"time": {"viewSeconds": 0.001, "waitSeconds": 0.25, "scanSeconds": 0.5}});
        let explained = json!({"total": total, "time": time, "shards": [shard, shard]});
        let text = explain(&json!({"data": {"explain": explained}})).unwrap();
        assert!(
            text.starts_with(
                "read 3 of 4 blocks and 2 of 2 batches: 9 records, 2.00 MB uncompressed, 1.00 kB compressed; "
            ),
            "{text}"
        );
        assert!(text.ends_with("wait 500, scan 1000 ms; gather 20, merge 1.0 ms"), "{text}");
        assert!(explain(&json!({"data": {}})).is_none());
    }
}
