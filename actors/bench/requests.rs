//! Sends single-record requests from many connections. Measures the rate, the CPU time per request, and whether memory stays flat. The
//! baseline runs the same clients against a no-op server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::system::now;
use millpond_client::http::Client;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::wire::{RawHttpClient, serve_no_op};
use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, quantile, start_with};

/// Target for stored requests per second.
const RATE_MIN: f64 = 30_000.0;
/// Target CPU time per request, in microseconds.
const CPU_MICROS_MAX: f64 = 45.0;
/// How long the clients send to a no-op server, as a baseline.
const BASELINE: Duration = Duration::from_secs(5);
/// Interval between memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of streams that the records are spread over.
const STREAMS: usize = 64;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of connections, each sending one request at a time
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Duration of the run
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Records per request
    #[arg(long, default_value_t = 1)]
    records: usize,
    /// The node's planned memory, in MiB
    #[arg(long, default_value_t = 512)]
    memory: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let data = format!(
        "JSON pushes of short lines to {STREAMS} streams, {} per request, for {} s",
        args.records, args.seconds
    );
    let mut report = BenchReport::new(format!("Small requests: 1 node, {} connections", args.connections), data);
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(ATTEMPT_TIMEOUT);
    let settings = format!("memory_bytes = \"{}MiB\"\n", args.memory);
    let mut cluster = start_with(&scratch, 1, 16, &settings, &client).await?;
    let url = cluster.urls().remove(0);
    let address: SocketAddr = url.trim_start_matches("http://").parse().context("parsing the node address")?;

    let before = cluster.cpu()?;
    let sending = tokio::spawn(send(address, args.connections, args.records, Duration::from_secs(args.seconds)));
    let mut resident = Vec::new();
    while !sending.is_finished() {
        sleep(SAMPLE_INTERVAL).await;
        resident.push(cluster.node(1).resident_bytes()?.0);
    }
    let sent = sending.await.context("sender task failed")??;
    let cost = cluster.cpu()?.saturating_sub(before);
    let peak = cluster.node(1).resident_bytes()?.1;
    drop(cluster);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let bare = listener.local_addr()?;
    let answering = tokio::spawn(serve_no_op(listener));
    let baseline = send(bare, args.connections, args.records, BASELINE).await?;
    answering.abort();

    let rate = report.figure_over("throughput", sent.rate(), "requests/s", baseline.rate());
    if args.records == 1 {
        rate.at_least(RATE_MIN);
    }
    report.figure("baseline: throughput of a server that discards requests", baseline.rate(), "requests/s");
    let each = report.figure("CPU time of the node per request", cost.as_secs_f64() * 1e6 / sent.count as f64, "us");
    if args.records == 1 {
        each.at_most(CPU_MICROS_MAX);
    }
    report.milliseconds("request latency, p50", quantile(&sent.latencies, 0.5));
    report.milliseconds("request latency, p99", quantile(&sent.latencies, 0.99));
    report.figure("rejected requests", sent.refused as f64, "");
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    report.figure("peak memory of the node", mib(peak), "MiB").at_most(args.memory as f64);
    for (name, part) in [("first", 0), ("second", 1), ("third", 2), ("last", 3)] {
        let quarter = resident.len() / 4;
        let most = resident.iter().skip(part * quarter).take(quarter.max(1)).max().copied().unwrap_or(0);
        report.figure(&format!("peak memory in the {name} quarter of the run"), mib(most), "MiB");
    }
    Ok(report)
}

/// The combined results of all senders.
pub(super) struct SenderTotals {
    pub(super) count: u64,
    pub(super) refused: u64,
    pub(super) took: Duration,
    /// The sorted latencies of a sample of the successful requests, one in sixteen.
    pub(super) latencies: Vec<Duration>,
}

impl SenderTotals {
    pub(super) fn rate(&self) -> f64 {
        self.count as f64 / self.took.as_secs_f64()
    }
}

/// Returns a JSON push body with `records` unique records.
pub(super) fn body(sender: usize, number: u64, records: usize) -> String {
    let (time, stream) = (now(), (sender + usize::try_from(number).unwrap_or(0)) % STREAMS);
    let value = |at: usize| {
        let time = time + i64::try_from(at).unwrap_or(0);
        format!("[\"{time}\",\"user {sender}-{number}-{at} logged in from 10.0.0.7\"]")
    };
    let values: Vec<String> = (0..records).map(value).collect();
    let values = values.join(",");
    format!(r#"{{"streams":[{{"stream":{{"app":"login","host":"h{stream}"}},"values":[{values}]}}]}}"#)
}

/// Sends from `connections` connections for `length`, one request at a time on each.
async fn send(to: SocketAddr, connections: usize, records: usize, length: Duration) -> Result<SenderTotals> {
    let (began, refused) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let mut senders: JoinSet<Result<(u64, Vec<Duration>)>> = JoinSet::new();
    for sender in 0..connections {
        let refused = Arc::clone(&refused);
        senders.spawn(async move {
            let mut wire = RawHttpClient::connect(to).await.context("connecting")?;
            let (mut count, mut latencies, mut number) = (0, Vec::new(), 0);
            while began.elapsed() < length {
                number += 1;
                let reply = wire.push(&body(sender, number, records)).await.context("sending a push")?;
                if reply.status != 204 {
                    refused.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                count += 1;
                if number % 16 == 0 {
                    latencies.push(reply.took);
                }
            }
            Ok((count, latencies))
        });
    }
    let (mut count, mut latencies) = (0, Vec::new());
    while let Some(sender) = senders.join_next().await {
        let (stored, took) = sender.context("sender task failed")??;
        count += stored;
        latencies.extend(took);
    }
    ensure!(count > 0, "no request was stored");
    latencies.sort_unstable();
    Ok(SenderTotals { count, refused: refused.load(Ordering::Relaxed), took: began.elapsed(), latencies })
}
