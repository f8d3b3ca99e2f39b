//! Pushes requests of 1 MiB of lines to a cluster and measures throughput, node CPU time, latency and disk usage. The baselines are
//! decoding the same bodies and appending them to a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::runtime::host::system::now;
use millpond_agent::input::InputLogLine;
use millpond_client::http::{self, Client, PushStreamEncoder, RetryingPushClient};
use millpond_core::text::{pluralize, selector};
use millpond_core::units::bytes_argument;
use millpond_testbed::encoders::IngestWireFormat;
use millpond_testbed::local::LocalCluster;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cost::ZstdBaseline;
use super::settle::wait_until_settled;
use super::{
    ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, MEMORY_MAX_MB, ScratchDir, amplification, lines, quantile,
    start_secured,
};

/// Uncompressed bytes of lines per push.
pub(super) const PUSH_BYTES: usize = 1 << 20;
/// Bytes between syncs in the baseline that appends request bodies to a plain file.
const GROUP_BYTES: usize = 4 << 20;
/// How long a push is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Target p99 push latency at half the maximum rate, in milliseconds.
const P99_MILLIS_MAX: f64 = 30.0;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of nodes; with three or more, every record is stored on a majority
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=5))]
    pub(super) nodes: u64,
    /// Bytes of lines to send
    #[arg(long, default_value = "1GB", value_parser = bytes_argument)]
    pub(super) bytes: u64,
    /// Number of concurrent pushes
    #[arg(long, default_value_t = 8)]
    pub(super) writers: usize,
    /// Use TLS between nodes and for clients, and require a token
    #[arg(long)]
    secure: bool,
    /// Compare the CPU cost of these protocols with Loki's push API; without a name, compares all protocols
    #[arg(long, value_name = "NAME", num_args = 0.., value_delimiter = ',', conflicts_with = "secure")]
    protocol: Option<Vec<IngestWireFormat>>,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// An encoded push request.
#[derive(Clone, Debug)]
pub(super) struct EncodedPush {
    pub(super) body: Bytes,
    pub(super) line_bytes: usize,
}

/// The duration, bytes and latencies of sending a set of pushes.
pub(super) struct PushLoadResult {
    pub(super) took: Duration,
    pub(super) line_bytes: u64,
    pub(super) latencies: Vec<Duration>,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    if let Some(chosen) = &args.protocol {
        return super::protocols::run(args, chosen).await;
    }
    let (lines, what) = lines(&args.common)?;
    let pushes = prepare(&lines, args.bytes);
    let line_bytes: u64 = pushes.iter().map(|push| push.line_bytes as u64).sum();
    let sent_bytes: u64 = pushes.iter().map(|push| push.body.len() as u64).sum();
    let data = format!(
        "{what}, repeated to {line_bytes} bytes and sent in {} pushes totalling {sent_bytes} bytes",
        pushes.len()
    );
    let mut report = BenchReport::new(
        format!(
            "Ingest: {}, {} writers{}",
            pluralize(args.nodes, "nodes"),
            args.writers,
            if args.secure { ", TLS and tokens" } else { "" }
        ),
        data,
    );

    let zstd = ZstdBaseline::before(lines.iter().map(|line| &line.text))?;
    let scratch = ScratchDir::make(&args.common)?;
    let (cluster, client) = start_secured(&scratch, args.nodes, args.secure, ATTEMPT_TIMEOUT).await?;
    let cpu_before = cluster.cpu()?;
    let loaded = load(&cluster, &client, bar(line_bytes), pushes.iter().cloned(), args.writers).await?;
    let cpu_acknowledged = cluster.cpu()?.saturating_sub(cpu_before);
    let rested = wait_until_settled(&cluster, &client).await?;
    let cpu = cluster.cpu()?.saturating_sub(cpu_before);
    let disk: u64 = cluster.nodes.iter().map(|node| node.disk_bytes()).sum();
    let peaks = cluster.nodes.iter().map(|node| node.resident_bytes().map(|(_, peak)| peak));
    let peak = peaks.collect::<Result<Vec<u64>, _>>()?.into_iter().max().unwrap_or(0);
    amplification::report(&mut report, &cluster, &client).await?;
    drop(cluster);

    let gb = line_bytes as f64 / 1e9;
    let decode = decode_only(&pushes)?;
    let append = append_only(&scratch.0.join("append"), &pushes)?;
    let append_rate = line_bytes as f64 / 1e6 / append.as_secs_f64();
    report.figure_over(
        "ingest throughput",
        line_bytes as f64 / 1e6 / loaded.took.as_secs_f64(),
        "MB/s uncompressed",
        append_rate,
    );
    report.figure(
        "baseline: throughput of appending the request bodies to a file, with fdatasync every 4 MiB",
        append_rate,
        "MB/s uncompressed",
    );
    let decode_cost = decode.as_secs_f64() / gb;
    report.figure_over(
        "ingest CPU time of all nodes, including sealing and compaction",
        cpu.as_secs_f64() / gb,
        "s/GB",
        decode_cost,
    );
    report.figure(
        "ingest CPU time of all nodes until the last acknowledgement",
        cpu_acknowledged.as_secs_f64() / gb,
        "s/GB",
    );
    report.figure("baseline: CPU time to decode the request bodies", decode_cost, "s/GB");
    zstd.report(&mut report, args.nodes, cpu.as_secs_f64() / gb)?;
    let mut sorted = loaded.latencies;
    sorted.sort_unstable();
    report.milliseconds("push latency at full throughput, p50", quantile(&sorted, 0.5));
    report.milliseconds("push latency at full throughput, p99", quantile(&sorted, 0.99));
    report.figure_over("disk usage of all nodes", disk as f64 / 1e6, "MB", sent_bytes as f64 / 1e6);
    report.figure("baseline: size of the request bodies", sent_bytes as f64 / 1e6, "MB");
    report.figure("peak memory of any node", peak as f64 / 1e6, "MB").at_most(MEMORY_MAX_MB);
    report.figure("nodes were idle when measured (1 = yes, 0 = no)", f64::from(u8::from(rested)), "");
    drop(scratch);
    at_half_rate(&mut report, args, pushes, 2 * loaded.took).await?;
    Ok(report)
}

/// Sends the pushes to a fresh cluster, evenly spaced across `over`. The load is open-loop: no push waits for another, and latency is
/// measured from the scheduled send time.
async fn at_half_rate(report: &mut BenchReport, args: &Args, pushes: Vec<EncodedPush>, over: Duration) -> Result<()> {
    let scratch = ScratchDir::make(&args.common)?;
    let (cluster, client) = start_secured(&scratch, args.nodes, args.secure, ATTEMPT_TIMEOUT).await?;
    let bar = bar(pushes.iter().map(|push| push.line_bytes as u64).sum());
    let (every, mut due, mut tasks) = (over / u32::try_from(pushes.len().max(1))?, Instant::now(), JoinSet::new());
    for (number, push) in pushes.into_iter().enumerate() {
        due += every;
        sleep_until(due).await;
        bar.inc(push.line_bytes as u64);
        let mut pusher = RetryingPushClient::new(client.clone(), cluster.urls(), number, RETRY_TIMEOUT);
        tasks.spawn(async move { pusher.push(&push.body).await.map(|_| due.elapsed()) });
    }
    let mut latencies = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    bar.finish_and_clear();
    latencies.sort_unstable();
    report.milliseconds("push latency at half throughput, p50", quantile(&latencies, 0.5));
    report.milliseconds("push latency at half throughput, p99", quantile(&latencies, 0.99)).at_most(P99_MILLIS_MAX);
    Ok(())
}

/// Encodes the lines, repeated to at least `bytes`, as pushes. Each record has a unique timestamp, so no push is deduplicated as a retry.
pub(super) fn prepare(lines: &[InputLogLine], bytes: u64) -> Vec<EncodedPush> {
    let selectors: Vec<String> = lines
        .iter()
        .map(|line| selector(line.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()))))
        .collect();
    let (mut pushes, mut total, mut timestamp) = (Vec::new(), 0, now());
    let mut rows = lines.iter().zip(&selectors).cycle();
    while total < bytes {
        let mut streams: BTreeMap<&str, PushStreamEncoder> = BTreeMap::new();
        let mut line_bytes = 0;
        while line_bytes < PUSH_BYTES {
            let (line, selector) = rows.next().expect("a cycle never ends");
            let stream = streams.entry(selector).or_insert_with(|| PushStreamEncoder::new(selector.as_str()));
            stream.push(timestamp, &line.text, line.metadata.iter().map(|(n, v)| (n.as_str(), v.as_str())));
            timestamp += 1;
            line_bytes += line.text.len();
        }
        pushes.push(EncodedPush { body: http::encode(streams.values()), line_bytes });
        total += line_bytes as u64;
    }
    pushes
}

/// Returns a progress bar for a load of `line_bytes`.
pub(super) fn bar(line_bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(line_bytes);
    bar.set_style(
        ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {bytes_per_sec}").expect("a valid template"),
    );
    bar
}

/// Sends every push once, `writers` at a time.
pub(super) async fn load(
    cluster: &LocalCluster,
    client: &Client,
    bar: ProgressBar,
    pushes: impl Iterator<Item = EncodedPush>,
    writers: usize,
) -> Result<PushLoadResult> {
    let (sender, receiver) = mpsc::channel::<EncodedPush>(writers);
    let receiver = std::sync::Arc::new(tokio::sync::Mutex::new(receiver));
    let mut tasks: JoinSet<Result<Vec<Duration>>> = JoinSet::new();
    for writer in 0..writers {
        let (receiver, bar) = (receiver.clone(), bar.clone());
        let mut pusher = RetryingPushClient::new(client.clone(), cluster.urls(), writer, RETRY_TIMEOUT);
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            loop {
                let Some(push) = receiver.lock().await.recv().await else { return Ok(latencies) };
                let began = Instant::now();
                pusher.push(&push.body).await?;
                latencies.push(began.elapsed());
                bar.inc(push.line_bytes as u64);
            }
        });
    }
    let began = Instant::now();
    let mut line_bytes = 0;
    for push in pushes {
        line_bytes += push.line_bytes as u64;
        if sender.send(push).await.is_err() {
            break;
        }
    }
    drop(sender);
    let mut latencies = Vec::new();
    while let Some(task) = tasks.join_next().await {
        latencies.extend(task.context("writer task failed")??);
    }
    let took = began.elapsed();
    bar.finish_and_clear();
    Ok(PushLoadResult { took, line_bytes, latencies })
}

/// Returns the single-core time to decompress and decode every push.
fn decode_only(pushes: &[EncodedPush]) -> Result<Duration> {
    let began = Instant::now();
    let mut bytes = 0;
    for push in pushes {
        bytes += decoded_line_bytes(&push.body)?;
    }
    let took = began.elapsed();
    anyhow::ensure!(
        bytes == pushes.iter().map(|push| push.line_bytes).sum::<usize>(),
        "the decoded pushes differ in size from the lines that were encoded"
    );
    Ok(took)
}

fn decoded_line_bytes(body: &[u8]) -> Result<usize> {
    use prost::Message as _;
    let raw = snap::raw::Decoder::new().decompress_vec(body).context("decompressing a generated push")?;
    let request = wire::PushRequest::decode(Bytes::from(raw)).context("decoding a generated push")?;
    let entries = request.streams.iter().flat_map(|stream| &stream.entries);
    Ok(entries.map(|entry| entry.line.len()).sum())
}

/// Loki's push message, decoded by prost as a baseline.
mod wire {
    use prost::Message;

    #[derive(Clone, PartialEq, Message)]
    pub(super) struct PushRequest {
        #[prost(message, repeated, tag = "1")]
        pub(super) streams: Vec<Stream>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(super) struct Stream {
        #[prost(string, tag = "1")]
        pub(super) labels: String,
        #[prost(message, repeated, tag = "2")]
        pub(super) entries: Vec<LokiBaselineEntry>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(super) struct LokiBaselineEntry {
        #[prost(message, optional, tag = "1")]
        pub(super) timestamp: Option<Timestamp>,
        #[prost(string, tag = "2")]
        pub(super) line: String,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    pub(super) struct Timestamp {
        #[prost(int64, tag = "1")]
        pub(super) seconds: i64,
        #[prost(int32, tag = "2")]
        pub(super) nanos: i32,
    }
}

/// Returns the time to append every body to a file, with an fdatasync every 4 MiB.
fn append_only(path: &Path, pushes: &[EncodedPush]) -> Result<Duration> {
    let mut file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    let began = Instant::now();
    let mut unsynced = 0;
    for push in pushes {
        file.write_all(&push.body)?;
        unsynced += push.body.len();
        if unsynced >= GROUP_BYTES {
            file.sync_data()?;
            unsynced = 0;
        }
    }
    file.sync_data()?;
    Ok(began.elapsed())
}

#[cfg(test)]
mod tests {
    use millpond_agent::input::LineGenerator;

    use super::*;

    #[test]
    fn pushes_have_the_requested_size_and_are_all_different() {
        let pushes = prepare(&LineGenerator::new(3).lines(1_000), 3_000_000);
        assert_eq!(pushes.len(), 3);
        assert!(pushes.iter().all(|push| (PUSH_BYTES..PUSH_BYTES + 1_024).contains(&push.line_bytes)));
        assert!(pushes[0].body != pushes[1].body && pushes[1].body != pushes[2].body);
        decode_only(&pushes).unwrap();
    }

    #[test]
    fn quantiles_index_into_the_sorted_values() {
        let values: Vec<Duration> = (1..=100).map(Duration::from_millis).collect();
        assert_eq!(quantile(&values, 0.5), Duration::from_millis(51));
        assert_eq!(quantile(&values, 0.99), Duration::from_millis(100));
        assert_eq!(quantile(&[], 0.5), Duration::ZERO);
    }
}
