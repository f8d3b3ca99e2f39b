//! Overloads a node from varying numbers of connections. Measures the rate that it still stores, how fast it rejects the rest, the stored
//! record count, and query latency during and after the overload. The baseline is a load that the node handles well.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_client::http::Client;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::requests::body;
use super::wire::{RawHttpClient, RawHttpReply};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, quantile, start};

/// The number of connections in the baseline run, which does not overload the node.
const BASELINE_SENDERS: usize = 64;
/// Target for the rate of stored requests under overload, as a fraction of the rate without overload.
const RATE_FRACTION_MIN: f64 = 0.8;
/// Target p99 latency of a rejected push, in milliseconds.
const REJECTION_MILLIS_MAX: f64 = 100.0;
/// Target p95 latency of a cheap query, in milliseconds.
const QUERY_MILLIS_MAX: f64 = 50.0;
/// A cheap query: the last lines of one stream.
const QUERY: &str = "/loki/api/v1/query_range?query=%7Bapp%3D%22login%22%2Chost%3D%22h7%22%7D&limit=10&since=60s";
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait after the overload ends before measuring query latency again.
const RECOVERED_WITHIN: Duration = Duration::from_secs(1);

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of connections, each sending as fast as it gets responses; several values are run in sequence
    #[arg(long, value_delimiter = ',', default_value = "300,4000")]
    connections: Vec<usize>,
    /// Duration of each run
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// Records per request
    #[arg(long, default_value_t = 1)]
    records: usize,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let data = format!(
        "JSON pushes of short lines, {} per request, for {} s per connection count",
        args.records, args.seconds
    );
    let mut report = BenchReport::new("Overload: 1 node".to_owned(), data);
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let mut cluster = start(&scratch, 1, 16, &client).await?;
    let url = cluster.urls().remove(0);
    let address: SocketAddr = url.trim_start_matches("http://").parse().context("parsing the node address")?;
    let length = Duration::from_secs(args.seconds);

    let best = run_overload(address, BASELINE_SENDERS, args.records, length).await?;
    let mut stored = best.stored;
    report.figure(
        &format!("baseline: throughput with {BASELINE_SENDERS} connections"),
        best.rate(length),
        "requests/s",
    );
    for connections in &args.connections {
        let quiet = query_latencies(address, 20).await?;
        let result = run_overload(address, *connections, args.records, length).await?;
        stored += result.stored;
        sleep(RECOVERED_WITHIN).await;
        let after = query_latencies(address, 20).await?;
        let of = |what: &str| format!("{connections} connections: {what}");
        report
            .figure_over(&of("throughput"), result.rate(length), "requests/s", best.rate(length))
            .at_least(RATE_FRACTION_MIN * best.rate(length));
        report.figure(&of("rejection rate"), result.refused.len() as f64 / length.as_secs_f64(), "requests/s");
        let most = quantile(&result.refused, 0.99);
        report.milliseconds(&of("latency of rejected pushes, p99"), most).at_most(REJECTION_MILLIS_MAX);
        report
            .figure(&of("rejections without a Retry-After header"), result.without_retry_after as f64, "")
            .at_most(0.0);
        report
            .milliseconds(&of("latency of a small query during overload, p95"), quantile(&result.queries, 0.95))
            .at_most(QUERY_MILLIS_MAX);
        let before = quantile(&quiet, 0.5);
        report
            .milliseconds(&of("median query latency 1 s after overload, compared with before"), quantile(&after, 0.5))
            .relative_to(before.as_secs_f64() * 1e3);
    }
    let held = count(&client, &url).await?;
    report.figure("records acknowledged", (stored * args.records as u64) as f64, "");
    report
        .figure("records found by a query afterwards", held as f64, "")
        .at_least((stored * args.records as u64) as f64);
    report.figure("peak memory of the node", cluster.node(1).resident_bytes()?.1 as f64 / f64::from(1 << 20), "MiB");
    Ok(report)
}

/// The results of the senders and the query client in one run.
#[derive(Default)]
struct OverloadResult {
    stored: u64,
    /// Sorted latencies of the rejected requests.
    refused: Vec<Duration>,
    /// Number of rejections without a `Retry-After` header.
    without_retry_after: u64,
    /// Sorted query latencies.
    queries: Vec<Duration>,
}

impl OverloadResult {
    fn rate(&self, length: Duration) -> f64 {
        self.stored as f64 / length.as_secs_f64()
    }

    fn count(&mut self, reply: RawHttpReply) -> Result<()> {
        match reply.status {
            204 => self.stored += 1,
            429 | 503 => {
                self.refused.push(reply.took);
                self.without_retry_after += u64::from(!reply.retry_after);
            }
            status => anyhow::bail!("a push failed with status {status}"),
        }
        Ok(())
    }
}

/// Sends from `connections` connections for `length`, while one client runs queries.
async fn run_overload(to: SocketAddr, connections: usize, records: usize, length: Duration) -> Result<OverloadResult> {
    let began = Instant::now();
    let mut senders: JoinSet<Result<OverloadResult>> = JoinSet::new();
    for sender in 0..connections {
        senders.spawn(async move {
            let (mut result, mut number) = (OverloadResult::default(), 0);
            let mut wire = RawHttpClient::connect(to).await.context("connecting")?;
            while began.elapsed() < length {
                number += 1;
                result.count(wire.push(&body(sender, number, records)).await.context("sending a push")?)?;
            }
            Ok(result)
        });
    }
    // Give the query client its own thread, like a user on another host, so that it does not queue behind thousands of senders.
    let query_client = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(query_until(to, began + length))
    });
    let mut all =
        OverloadResult { queries: query_client.await.context("query client failed")??, ..OverloadResult::default() };
    while let Some(sender) = senders.join_next().await {
        let result = sender.context("sender task failed")??;
        all.stored += result.stored;
        all.without_retry_after += result.without_retry_after;
        all.refused.extend(result.refused);
    }
    all.refused.sort_unstable();
    all.queries.sort_unstable();
    Ok(all)
}

/// Runs a small query repeatedly until `end` and returns the latencies.
async fn query_until(to: SocketAddr, end: Instant) -> Result<Vec<Duration>> {
    let (mut query_client, mut took) = (RawHttpClient::connect(to).await?, Vec::new());
    while Instant::now() < end {
        let reply = query_client.get(QUERY).await?;
        ensure!(reply.status == 200, "a query failed with status {}", reply.status);
        took.push(reply.took);
        sleep(QUERY_INTERVAL).await;
    }
    Ok(took)
}

/// Runs a small query `times` times in sequence and returns the sorted latencies.
async fn query_latencies(of: SocketAddr, times: usize) -> Result<Vec<Duration>> {
    let (mut wire, mut took) = (RawHttpClient::connect(of).await?, Vec::with_capacity(times));
    for _ in 0..times {
        took.push(wire.get(QUERY).await?.took);
    }
    took.sort_unstable();
    Ok(took)
}

/// Returns the number of records stored on the node.
async fn count(client: &Client, url: &str) -> Result<u64> {
    let query = "sum(count_over_time({app=\"login\"}[1h]))".replace('"', "%22").replace('{', "%7B").replace('}', "%7D");
    let answer = client.get(&format!("{url}/loki/api/v1/query?query={query}")).await?;
    let answer: Value = serde_json::from_slice(&answer.body).context("decoding the record count")?;
    let count = answer["data"]["result"][0]["value"][1].as_str().and_then(|count| count.parse().ok());
    count.with_context(|| format!("no count in {answer}"))
}
