//! Measures queries, ingest and memory on a node with many streams in many small segments.
//!
//! The node is filled with a very small head limit, so that it seals often. It has more shards than usual, because a shard with many
//! segments is compacted. All records belong to one past day, so that the end of a day does not trigger compaction. The node is then
//! restarted with default limits, and only that run is measured.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::runtime::host::system::now;
use millpond_client::http::{self, Client, PushStreamEncoder};
use millpond_testbed::local::{LocalCluster, LocalClusterSpec, wait_ready};
use tokio::time::timeout_at;

use super::clock::BenchClock;
use super::data_set::SPAN;
use super::ingest::{self, EncodedPush, PUSH_BYTES};
use super::queries::{BenchQuery, ExpectedResult};
use super::query_runner::QueryRunner;
use super::settle::{NodeDataSize, wait_until_idle};
use super::{BenchReport, CommonBenchArgs, MEMORY_MAX_MB, READY_TIMEOUT, ScratchDir, quantile};

/// More shards than the default, because a shard is compacted once it has 125 segments.
const SHARDS: u32 = 64;
/// Node settings with the smallest allowed limit on in-memory records, to produce many small segments. Each shard writes a segment at about
/// a thirtieth of the limit.
const SMALL_HEADS: &str = "\n[limits]\nhead_bytes_max = \"1 MiB\"\n";
/// The HTTP timeout for a query. Longer than the node's own query timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
const WRITERS: usize = 8;
/// Uncompressed bytes per push while filling the node with data. Must be below the node's `head_bytes_max` setting.
const FILL_PUSH_BYTES: usize = 128 << 10;
/// Number of pushes between checks of the segment count.
const PUSHES_PER_POLL: usize = 32;
/// Number of services that the streams belong to.
const SERVICES: u64 = 20;
/// Nanoseconds between the timestamps of consecutive records.
const TIMESTAMP_STEP: u64 = 20_000_000;

#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"The node is filled with a very small head limit, so that it seals many segments, and is then restarted with default limits.
The benchmark then measures five queries (each checked against the data sent), pushes to all streams, and the node's memory.

Examples:
  millpond bench streams
  millpond bench streams --streams 1000 --segments 100 --bytes 8MB    a quick run"#
)]
pub(super) struct Args {
    /// Number of streams; each has records in many segments
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(100..=200_000))]
    streams: u64,
    /// Number of segments to create before querying
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=6_000))]
    segments: u64,
    /// Bytes of lines to push at full speed in the last phase
    #[arg(long, default_value = "128MB", value_parser = millpond_core::units::bytes_argument)]
    bytes: u64,
    /// Time limit for the whole benchmark
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// Generates uniquely numbered records, round-robin across streams.
struct RecordGenerator {
    streams: u64,
    /// The start of the day that the records belong to.
    start: i64,
    sent: u64,
    line_bytes: u64,
}

impl RecordGenerator {
    /// Returns a push with the next `bytes` bytes of lines.
    fn push(&mut self, bytes: usize) -> EncodedPush {
        let (mut streams, mut line_bytes) = (BTreeMap::<u64, PushStreamEncoder>::new(), 0);
        while line_bytes < bytes {
            let (at, stream) = (self.sent, self.sent % self.streams);
            let line = format!("request req-{at:012} done in {} ms by worker {}", at * 7 % 900, at % 32);
            let body = streams.entry(stream).or_insert_with(|| PushStreamEncoder::new(labels(stream)));
            body.push(self.time(at), &line, []);
            line_bytes += line.len();
            self.sent += 1;
        }
        self.line_bytes += line_bytes as u64;
        EncodedPush { body: http::encode(streams.values()), line_bytes }
    }

    /// Returns a record's timestamp. It is strictly inside the day, because queries attribute midnight to the previous day.
    fn time(&self, at: u64) -> i64 {
        self.start + 1 + (at * TIMESTAMP_STEP % SPAN.unsigned_abs()).cast_signed()
    }

    /// Returns the number of records sent to a stream.
    fn of_stream(&self, stream: u64) -> u64 {
        self.sent / self.streams + u64::from(self.sent % self.streams > stream)
    }

    fn queries(&self) -> Vec<BenchQuery> {
        let (all, stream, number) = (r#"{service=~".+"}"#, self.streams / 2, self.sent / 2);
        let of = |name, query, instant, expected| BenchQuery { name, query, instant, expected, target: None };
        let count = |selector: &str| format!("sum(count_over_time({selector}[24h]))");
        let per_minute = format!("sum by (service)(count_over_time({all}[1m]))");
        let stream_count = ExpectedResult::Sum(self.of_stream(stream));
        vec![
            of("count all records", count(all), true, ExpectedResult::Sum(self.sent)),
            of("count one stream", count(&labels(stream)), true, stream_count),
            of("count one service", count(r#"{service="service-3"}"#), true, ExpectedResult::Sum(self.of_service(3))),
            of("count by service and minute", per_minute, false, ExpectedResult::Sum(self.sent)),
            of("find one ID", format!("{all} |= `req-{number:012}`"), false, ExpectedResult::Records(1)),
        ]
    }

    fn of_service(&self, service: u64) -> u64 {
        let streams = (0..self.streams).filter(|stream| stream % SERVICES == service);
        streams.map(|stream| self.of_stream(stream)).sum()
    }
}

fn labels(stream: u64) -> String {
    format!("{{service=\"service-{}\", pod=\"pod-{stream}\"}}", stream % SERVICES)
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    anyhow::ensure!(args.common.input.is_none(), "this benchmark generates its own lines: omit --input");
    let clock = BenchClock::new(args.minutes);
    let scratch = ScratchDir::make(&args.common)?;
    let client = Client::new(QUERY_TIMEOUT);
    let plan =
        LocalClusterSpec { nodes: 1, shards: SHARDS, settings: SMALL_HEADS.to_owned(), ..scratch.cluster_spec()? };
    let mut cluster = LocalCluster::start(&plan, &client, READY_TIMEOUT).await?;
    let end = now() / SPAN * SPAN;
    let mut records = RecordGenerator { streams: args.streams, start: end - SPAN, sent: 0, line_bytes: 0 };
    clock.phase("filling the node")?;
    fill(&mut records, args.segments, &cluster, &client, clock).await?;
    wait_until_idle(&cluster).await?;
    let filling = cluster.nodes[0].resident_bytes()?.1;

    clock.phase("restarting the node with default limits")?;
    cluster.set_settings("")?;
    let node = &mut cluster.nodes[0];
    node.terminate(READY_TIMEOUT).await?;
    node.start()?;
    wait_ready(node, &client, READY_TIMEOUT).await?;
    wait_until_idle(&cluster).await?;
    let NodeDataSize { segments, segment_bytes, .. } = NodeDataSize::fetch(&client, &cluster.nodes[0].url).await?;
    let RecordGenerator { sent, line_bytes, .. } = records;
    let data = format!("{sent} records in {} streams, {line_bytes} bytes uncompressed", args.streams);
    let mut report = BenchReport::new(format!("Many streams: 1 node, {SHARDS} shards"), data);
    report.figure("number of segments at query time", segments as f64, "").at_least(args.segments as f64);
    report.figure("total size of the segments", segment_bytes as f64 / 1e6, "MB");
    report.figure("peak memory of the node during the initial ingest", filling as f64 / 1e6, "MB");
    report.figure(
        "resident memory of the node after a restart",
        cluster.nodes[0].resident_bytes()?.0 as f64 / 1e6,
        "MB",
    );
    measure_queries(
        &mut report,
        &records,
        &QueryRunner { client: &client, node: &cluster.nodes[0], end, span: SPAN },
        clock,
    )
    .await?;
    push(&mut report, &mut records, args.bytes, &cluster, &client, clock).await?;
    report
        .figure(
            "peak memory of the node during queries and ingest after the restart",
            cluster.nodes[0].resident_bytes()?.1 as f64 / 1e6,
            "MB",
        )
        .at_most(MEMORY_MAX_MB);
    Ok(report)
}

/// Writes until every stream has records and the node has `wanted` segments.
async fn fill(
    records: &mut RecordGenerator,
    wanted: u64,
    cluster: &LocalCluster,
    client: &Client,
    clock: BenchClock,
) -> Result<()> {
    let bar = ProgressBar::new(wanted);
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} segments, {elapsed}").expect("a valid template");
    bar.set_style(style);
    while bar.position() < wanted || records.sent < records.streams {
        clock.check()?;
        let pushes: Vec<EncodedPush> = (0..PUSHES_PER_POLL).map(|_| records.push(FILL_PUSH_BYTES)).collect();
        let loading = ingest::load(cluster, client, ProgressBar::hidden(), pushes.into_iter(), WRITERS);
        timeout_at(clock.until, loading).await.context("filling timed out")??;
        bar.set_position(NodeDataSize::fetch(client, &cluster.nodes[0].url).await?.segments as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

async fn measure_queries(
    report: &mut BenchReport,
    records: &RecordGenerator,
    runner: &QueryRunner<'_>,
    clock: BenchClock,
) -> Result<()> {
    for question in records.queries() {
        clock.phase(question.name)?;
        match runner.median(&question).await {
            Ok((median, _)) => {
                report.milliseconds(&format!("query latency over 24h: {}", question.name), median);
            }
            Err(error) => report.wrong(format!("{}: {}: {error:#}", question.name, question.query)),
        }
    }
    Ok(())
}

/// Pushes to all streams at full speed.
async fn push(
    report: &mut BenchReport,
    records: &mut RecordGenerator,
    bytes: u64,
    cluster: &LocalCluster,
    client: &Client,
    clock: BenchClock,
) -> Result<()> {
    clock.phase("pushing at full speed")?;
    let until = records.line_bytes + bytes;
    let pushes = std::iter::from_fn(|| (records.line_bytes < until).then(|| records.push(PUSH_BYTES)));
    let loading = ingest::load(cluster, client, ingest::bar(bytes), pushes, WRITERS);
    let loaded = timeout_at(clock.until, loading).await.context("pushing timed out")??;
    let rate = loaded.line_bytes as f64 / 1e6 / loaded.took.as_secs_f64();
    report.figure("ingest throughput across all streams", rate, "MB/s uncompressed");
    let mut latencies = loaded.latencies;
    latencies.sort_unstable();
    report.milliseconds("push latency, p99", quantile(&latencies, 0.99));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_records_are_within_the_queried_day() {
        let records = RecordGenerator { streams: 9, start: 0, sent: 0, line_bytes: 0 };
        let day = SPAN.unsigned_abs() / TIMESTAMP_STEP;
        assert_eq!((records.time(0), records.time(day)), (1, 1));
        assert!(records.time(day - 1) < SPAN);
    }

    #[test]
    fn records_are_counted_by_stream_and_by_service() {
        let mut records = RecordGenerator { streams: 1_000, start: 0, sent: 0, line_bytes: 0 };
        let push = records.push(100_000);
        assert!(records.sent > 1_500 && records.line_bytes == push.line_bytes as u64);
        let of = |wanted: fn(u64) -> bool| (0..records.sent).filter(|at| wanted(at % 1_000)).count() as u64;
        assert_eq!(records.of_stream(500), of(|stream| stream == 500));
        assert_eq!(records.of_service(3), of(|stream| stream % SERVICES == 3));
    }
}
