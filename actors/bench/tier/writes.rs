//! Measures the latency of steady writes while the nodes tier the month, erase records from it, or do nothing else.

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
use tokio::time::{Instant, interval, sleep};

use super::bucket::BenchBucket;
use super::cluster::{POLL_INTERVAL, TierCluster};
use super::month::{ALL_STREAMS, FAILURE, Month};
use crate::{BenchReport, READY_TIMEOUT, quantile};

pub(super) const PUSHES_PER_SECOND: u32 = 100;
pub(super) const RECORDS_PER_PUSH: usize = 10;
/// Enough streams to reach every shard.
const STREAMS: usize = 64;
/// The target for the p99 of writes, as a multiple of that on idle nodes.
const SLOWDOWN_MAX: f64 = 2.0;
const DUE: &str = "millpond_tier_oldest_due_seconds";
const UPLOADED: &str = "millpond_tier_segments_uploaded_total";

/// The writes during one kind of background work.
pub(super) struct WritePhase {
    /// Sorted.
    latencies: Vec<Duration>,
    took: Duration,
}

fn stream(number: usize) -> PushStreamEncoder {
    let mut stream = PushStreamEncoder::new(format!(r#"{{service="live",pod="{}"}}"#, number % STREAMS));
    for record in 0..RECORDS_PER_PUSH {
        let message = if record == 0 { FAILURE } else { "request completed" };
        stream.push(now(), &format!("{message} order={number}-{record} route=/api/v1/orders region=eu-west-1"), []);
    }
    stream
}

/// Stores current records in every shard.
pub(super) async fn write_to_all_shards(cluster: &TierCluster) -> Result<()> {
    let streams: Vec<PushStreamEncoder> = (0..STREAMS).map(stream).collect();
    RetryingPushClient::new(cluster.client.clone(), cluster.urls(), 0, READY_TIMEOUT).push(&encode(&streams)).await?;
    Ok(())
}

impl WritePhase {
    /// Writes until `work` completes. No write waits for another, and its latency counts from the time at which it was due.
    async fn during(cluster: &TierCluster, work: impl Future<Output = Result<()>>) -> Result<Self> {
        let (began, mut ticks) = (Instant::now(), interval(Duration::from_secs(1) / PUSHES_PER_SECOND));
        let (mut work, mut pushes) = (std::pin::pin!(work), JoinSet::new());
        loop {
            let due = tokio::select! {
                outcome = &mut work => break outcome?,
                due = ticks.tick() => due,
            };
            let (at, body) = (pushes.len(), encode([&stream(pushes.len())]));
            let mut pusher = RetryingPushClient::new(cluster.client.clone(), cluster.urls(), at, READY_TIMEOUT);
            pushes.spawn(async move { pusher.push(&body).await.map(|_| due.elapsed()) });
        }
        let took = began.elapsed();
        let mut latencies = pushes.join_all().await.into_iter().collect::<Result<Vec<Duration>, _>>()?;
        latencies.sort_unstable();
        Ok(Self { latencies, took })
    }

    pub(super) async fn idle(cluster: &TierCluster, length: Duration) -> Result<Self> {
        let wait = async {
            let until = Instant::now() + length;
            while Instant::now() < until {
                // The other phases poll the nodes too.
                cluster.metric(DUE).await?;
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        Self::during(cluster, wait).await
    }

    /// Restarts the nodes with the tier. The proxy holds their requests until they are idle, so that the start is not measured.
    pub(super) async fn tiering(cluster: &mut TierCluster, bucket: &BenchBucket) -> Result<Self> {
        bucket.proxy.set_open(false);
        cluster.enable_tier(bucket)?;
        cluster.restart().await?;
        bucket.proxy.take_traffic();
        bucket.proxy.set_open(true);
        while bucket.proxy.take_traffic().requests == 0 {
            sleep(POLL_INTERVAL / 25).await;
        }
        let tiered = async {
            while cluster.metric(DUE).await? > 0.0 || cluster.metric(UPLOADED).await? == 0.0 {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        Self::during(cluster, tiered).await
    }

    /// Deletes the failures, both those in the month and those that the earlier phases wrote.
    pub(super) async fn erasing(cluster: &TierCluster, month: &mut Month) -> Result<Self> {
        let (query, start) = (format!(r#"{ALL_STREAMS} |= "{FAILURE}""#), (month.start / 1_000_000_000).to_string());
        let url = format!("{}/loki/api/v1/delete", cluster.url());
        let send = async |method, url: &str| {
            let answer = cluster.client.request(method, url, &[("x-scope-orgid", SINGLE_TENANT)], Bytes::new()).await?;
            ensure!(answer.status.is_success(), "{url}: {}: {}", answer.status, answer.text());
            Ok(answer.body)
        };
        let erased = async {
            send(Method::POST, &format!("{url}{}", url_query(&[("query", &query), ("start", &start)]))).await?;
            while serde_json::from_slice::<Value>(&send(Method::GET, &url).await?)?[0]["status"] != "processed" {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let phase = Self::during(cluster, erased).await?;
        month.failures = 0;
        month.scan(cluster).await.context("after the delete")?;
        Ok(phase)
    }

    fn milliseconds(&self, of: f64) -> f64 {
        quantile(&self.latencies, of).as_secs_f64() * 1e3
    }

    pub(super) fn report_as_baseline(&self, report: &mut BenchReport) {
        report.figure("baseline: writes to idle nodes, p50", self.milliseconds(0.5), "ms");
        report.figure("baseline: writes to idle nodes, p99", self.milliseconds(0.99), "ms");
    }

    pub(super) fn report(&self, report: &mut BenchReport, work: &str, idle: &Self) {
        report.figure_over(&format!("writes while {work}, p50"), self.milliseconds(0.5), "ms", idle.milliseconds(0.5));
        report
            .figure_over(&format!("writes while {work}, p99"), self.milliseconds(0.99), "ms", idle.milliseconds(0.99))
            .at_most(SLOWDOWN_MAX * idle.milliseconds(0.99));
        report.figure(&format!("duration of {work}"), self.took.as_secs_f64(), "s");
    }
}
