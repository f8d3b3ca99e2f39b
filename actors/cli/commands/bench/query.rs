//! Runs ten queries over a day of logs on one node.
//!
//! Each result is checked against a reference count, then timed warm (over the day and its last 15 minutes) and cold. The benchmark then
//! inspects the node's blocks and runs concurrent queries and pushes. The report includes grep-style baselines and the performance targets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args as ClapArgs;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::testbed::local::{LocalCluster, wait_ready};
use millpond_client::http::{self, Client, PushStreamEncoder};
use millpond_client::input::InputLogLine;
use serde_json::Value;
use tokio::time::timeout_at;

use super::super::{now, selector};
use super::blocks::{self, CompressedSizes, ZstdSize};
use super::clients::{CheckedQuery, QueryAndPushLoad};
use super::clock::BenchClock;
use super::cost::ZstdBaseline;
use super::data_set::{self, DataSetRow, QueryBenchDataSet, SPAN};
use super::ingest::{self, EncodedPush, PUSH_BYTES, PushLoadResult};
use super::queries::{BenchQuery, ExpectedResult, bench_queries, check, full_scan_query};
use super::query_runner::{MINUTE, QueryRunner};
use super::reference::{GrepBaselineTimes, GrepBaselineTool, PlainTextDataSet};
use super::settle::wait_until_settled;
use super::{
    BenchReport, CommonBenchArgs, MEMORY_MAX_MB, READY_TIMEOUT, ScratchDir, amplification, json_styles, lines, start,
};

/// The HTTP timeout for a query. Longer than the node's own query timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(65);
/// Number of concurrent pushes.
const WRITERS: usize = 8;
const SHARDS: u32 = 16;
/// Maximum number of input lines to use as templates.
const TEMPLATES_MAX: usize = 24_000;
/// The shorter of the two time ranges that each query is run over, in nanoseconds.
const SHORT_RANGE: i64 = 15 * MINUTE;
/// Target latency of a query over the last 15 minutes, in milliseconds.
const SHORT_MILLIS_MAX: f64 = 10.0;
/// Target latency of a search query over 24 hours, as a fraction of the time to grep the uncompressed lines.
const SEARCH_RATIO_MAX: f64 = 0.4;
/// Target query latency with cold caches: a multiple of the warm latency, plus a number of milliseconds.
const COLD_LATENCY_MAX: (f64, f64) = (3.0, 20.0);
/// Target regex scan rate on one core, in uncompressed MB/s.
const REGEX_RATE_MIN: f64 = 250.0;
/// The resolution of CPU time measurements.
const CPU_RESOLUTION: Duration = Duration::from_millis(10);
/// Target disk usage of segments and manifests, relative to `zstd -3` of the lines.
const DISK_RATIO_MAX: f64 = 0.65;
/// The number of pushes to encode in advance for measuring queries during ingest. They are sent repeatedly.
const PUSHES_READY: usize = 64;
/// The benchmark's time limit is checked after generating this many lines.
const ROWS_PER_DEADLINE_CHECK: u64 = 1 << 14;

#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"Every result is checked against a reference count of the same lines, and a mismatch is reported as WRONG.

The benchmark measures, in order:
  loading the data, including sealing and compaction
  ten queries over 24 hours and over 15 minutes, and a regex without a literal
  the same ten queries after a restart, with cold caches
  the column sizes of the node's blocks, and the time to open and decode them
  the JSON query on values that contain escaped quotes
  64 query clients, without and with concurrent ingest
  with --input: the size of its lines as sealed blocks

A measurement that has a target is marked PASS or MISS. For a quick run, use --rows 200000."#
)]
pub(super) struct Args {
    /// Number of records in the data set; 7,000,000 are about 1 GB
    #[arg(long, default_value_t = 7_000_000, value_parser = clap::value_parser!(u64).range(10_000..=100_000_000))]
    rows: u64,
    /// Exit with 1 if a performance target is missed; a wrong query result always exits with 1
    #[arg(long)]
    pub(super) strict: bool,
    /// Time limit for the whole benchmark
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// The generated data set, its copy in plain files, and the times to grep those files.
struct DayOfLogs {
    set: QueryBenchDataSet,
    plain: PlainTextDataSet,
    /// The end of the data set: the last whole minute before it was generated, as dashboards would request.
    end: i64,
    searcher: GrepBaselineTool,
    searches: Vec<GrepBaselineTimes>,
}

impl DayOfLogs {
    fn make(rows: u64, mut input: Vec<InputLogLine>, dir: &Path, clock: BenchClock) -> Result<Self> {
        input.truncate(TEMPLATES_MAX);
        let end = now() / MINUTE * MINUTE;
        clock.phase("calibrating the compression ratio of the data set")?;
        let set = QueryBenchDataSet::new(&input, usize::try_from(rows)?, end)?;
        drop(input);
        let plain = write_reference(&set, end, dir, clock)?;
        data_set::check_ratio(plain.ratio())?;
        clock.phase("running the baseline searches")?;
        let searcher = GrepBaselineTool::find();
        let searches = plain.searches(searcher)?;
        Ok(Self { set, plain, end, searcher, searches })
    }

    /// Returns every query with the name and length of its range.
    fn queries(&self) -> impl Iterator<Item = (&'static str, i64, BenchQuery)> {
        let ranges = [("24h", SPAN, &self.plain.day), ("15m", SHORT_RANGE, &self.plain.short)];
        ranges.into_iter().flat_map(|(range, span, counted)| {
            bench_queries(&self.plain, counted, range).into_iter().map(move |question| (range, span, question))
        })
    }
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let clock = BenchClock::new(args.minutes);
    let (input, what) = lines(&args.common)?;
    let scratch = ScratchDir::make(&args.common)?;
    let mut packing = None;
    if args.common.input.is_some() {
        clock.phase("compressing the input lines")?;
        packing = Some(CompressedSizes::of(&input)?);
    }
    let day = DayOfLogs::make(args.rows, input, &scratch.0, clock)?;
    let (bytes, ratio) = (day.plain.bytes, day.plain.ratio());
    let data =
        format!("{} records, {bytes} bytes, derived from {what}; zstd -3 compression ratio {ratio:.2}", args.rows);
    let mut report = BenchReport::new("Queries: 1 node", data);

    let client = Client::new(QUERY_TIMEOUT);
    let cluster = start(&scratch, 1, SHARDS, &client).await?;
    let mut bench = QueryBench { clock, day: &day, client, cluster };
    bench.load(&mut report).await?;
    let warm = bench.measure_warm(&mut report).await?;
    bench.search_without_a_literal(&mut report).await?;
    report.figure("peak memory of the node after the warm queries", peak_mb(&bench.cluster)?, "MB");
    amplification::report(&mut report, &bench.cluster, &bench.client).await?;
    bench.measure_cold(&mut report, warm).await?;
    bench.inspect_blocks(&mut report).await?;
    clock.phase("querying JSON formatting variants")?;
    json_styles::measure(&mut report, &bench.cluster, &bench.runner(SPAN), &day.set, day.plain.day.failed_json).await?;
    bench.measure_with_ingest(&mut report).await?;
    drop(bench);
    if let Some(packing) = packing {
        packing.report(&mut report);
    }
    report_searches(&mut report, &day);
    clock.phase("done")?;
    Ok(report)
}

/// The state of the query benchmark: a single-node cluster and the data set loaded into it.
struct QueryBench<'a> {
    clock: BenchClock,
    day: &'a DayOfLogs,
    client: Client,
    cluster: LocalCluster,
}

impl QueryBench<'_> {
    fn runner(&self, span: i64) -> QueryRunner<'_> {
        QueryRunner { client: &self.client, node: &self.cluster.nodes[0], end: self.day.end, span }
    }

    async fn load(&self, report: &mut BenchReport) -> Result<()> {
        let Self { clock, day, client, cluster } = self;
        clock.phase("loading")?;
        let zstd = ZstdBaseline::before(day.set.iter().map(|row| row.text))?;
        let before = cluster.cpu()?;
        let pushes = pushes(&day.set, day.set.iter());
        let loading = ingest::load(cluster, client, ingest::bar(day.plain.bytes), pushes, WRITERS);
        let loaded = timeout_at(clock.until, loading).await.context("loading timed out")??;
        clock.phase("waiting for the node to seal its heads and become idle")?;
        let rested = wait_until_settled(cluster, client).await?;
        report_load(report, &loaded, cluster.cpu()?.saturating_sub(before), rested, zstd)?;
        let merging = amplification::compaction_seconds(cluster, client).await?;
        report.figure("compaction CPU time, upper bound", merging / (loaded.line_bytes as f64 / 1e9), "s/GB");
        report.figure("peak memory of the node after ingest", peak_mb(cluster)?, "MB").at_most(MEMORY_MAX_MB);
        report_storage(report, &self.runner(SPAN), &day.plain).await
    }

    /// Returns the median latency of each query, or `None` for a wrong result.
    async fn measure_warm(&self, report: &mut BenchReport) -> Result<Vec<Option<Duration>>> {
        let mut warm = Vec::new();
        for (range, span, question) in self.day.queries() {
            self.clock.phase(&format!("{}, {range}", question.name))?;
            warm.push(measure_warm(report, &self.runner(span), &question, range, &self.day.searches).await);
        }
        Ok(warm)
    }

    /// Measures a regex query that contains no literal text to skip data by, so that it scans every line of the data set.
    async fn search_without_a_literal(&self, report: &mut BenchReport) -> Result<()> {
        let question = full_scan_query(&self.day.plain.day);
        self.clock.phase(question.name)?;
        let (median, cpu) = match self.runner(SPAN).median(&question).await {
            Ok(both) => both,
            Err(error) => {
                report.wrong(format!("{}: {}: {error:#}", question.name, question.query));
                return Ok(());
            }
        };
        let name = format!("latency of the `{}` query over 24h, warm", question.name);
        let search = self.day.searches.iter().find(|search| search.name == question.name);
        report.milliseconds(&name, median).relative_to(search.map_or(0.0, |search| search.raw.as_secs_f64() * 1e3));
        let rate = self.day.plain.bytes as f64 / 1e6 / cpu.max(CPU_RESOLUTION).as_secs_f64();
        report
            .figure(&format!("scan throughput of the `{}` query per core", question.name), rate, "MB/s uncompressed")
            .at_least(REGEX_RATE_MIN);
        Ok(())
    }

    async fn measure_cold(&mut self, report: &mut BenchReport, warm: Vec<Option<Duration>>) -> Result<()> {
        let of_day = self.day.queries().zip(warm).filter(|((_, span, _), _)| *span == SPAN);
        for ((_, span, question), warm) in of_day {
            self.clock.phase(&format!("{}, cold", question.name))?;
            restart_cold(&mut self.cluster, &self.client).await?;
            measure_cold(report, &self.runner(span), &question, warm).await;
        }
        Ok(())
    }

    /// Inspects the node's blocks. Stops the node meanwhile, because a running node owns its data directory.
    async fn inspect_blocks(&mut self, report: &mut BenchReport) -> Result<()> {
        self.clock.phase("inspecting the blocks")?;
        let PlainTextDataSet { zstd_bytes, .. } = self.day.plain;
        let node = &mut self.cluster.nodes[0];
        node.terminate(READY_TIMEOUT).await?;
        let lines = ZstdSize { rows: self.day.set.rows() as u64, zstd_bytes };
        if let Err(error) = blocks::report(report, &node.data, SHARDS, lines, self.clock) {
            report.wrong(format!("inspecting the node's blocks: {error:#}"));
        }
        node.start()?;
        Ok(wait_ready(node, &self.client, READY_TIMEOUT).await?)
    }

    async fn measure_with_ingest(&self, report: &mut BenchReport) -> Result<()> {
        let request = |(range, span, question): (&str, i64, BenchQuery)| CheckedQuery {
            name: format!("{}, {range}", question.name),
            url: self.runner(span).url(&question),
            expected: question.expected,
        };
        // Push the same lines again, with timestamps after the queried range.
        let (set, from) = (&self.day.set, now());
        let rows = (from..).zip(set.iter()).map(|(timestamp, row)| DataSetRow { timestamp, ..row });
        let crowd = QueryAndPushLoad {
            client: &self.client,
            cluster: &self.cluster,
            requests: self.day.queries().map(request).collect(),
            pushes: pushes(set, rows).take(PUSHES_READY).collect(),
        };
        if let Err(error) = crowd.measure(report, self.clock).await {
            report.wrong(format!("concurrent queries and ingest: {error:#}"));
        }
        Ok(())
    }
}

/// Returns the node's peak memory in MB.
fn peak_mb(cluster: &LocalCluster) -> Result<f64> {
    Ok(cluster.nodes[0].resident_bytes()?.1 as f64 / 1e6)
}

/// Writes the data set to plain files, and counts the expected result of each query from them.
fn write_reference(set: &QueryBenchDataSet, end: i64, dir: &Path, clock: BenchClock) -> Result<PlainTextDataSet> {
    clock.phase("writing the lines")?;
    let bar = ProgressBar::new(set.rows() as u64);
    bar.set_style(ProgressStyle::with_template("{bar:40} {pos}/{len} {per_sec}").expect("a valid template"));
    let tick = || {
        bar.inc(1);
        if bar.position().is_multiple_of(ROWS_PER_DEADLINE_CHECK) { clock.check() } else { Ok(()) }
    };
    let mut plain = PlainTextDataSet::write(set, end - SHORT_RANGE, dir, tick)?;
    bar.finish_and_clear();
    clock.phase("computing the reference counts")?;
    plain.count_lines()?;
    Ok(plain)
}

fn report_load(
    report: &mut BenchReport,
    loaded: &PushLoadResult,
    cpu: Duration,
    rested: bool,
    zstd: ZstdBaseline,
) -> Result<()> {
    let (gb, took) = (loaded.line_bytes as f64 / 1e9, loaded.took.as_secs_f64());
    report.figure("ingest throughput", gb * 1e3 / took, "MB/s uncompressed");
    let cost = cpu.as_secs_f64() / gb;
    report.figure("ingest CPU time, including sealing and compaction", cost, "s/GB");
    report.figure("node was idle before the queries (1 = yes, 0 = no)", f64::from(u8::from(rested)), "");
    zstd.report(report, 1, cost)
}

/// Reports the disk usage of the segments, relative to the size of the same number of lines under `zstd -3`.
async fn report_storage(report: &mut BenchReport, runner: &QueryRunner<'_>, plain: &PlainTextDataSet) -> Result<()> {
    let all = BenchQuery {
        name: "all",
        query: r#"sum(count_over_time({service=~".+"}[24h]))"#.to_owned(),
        instant: true,
        expected: ExpectedResult::Sum(plain.day.by_service.values().sum()),
        at_most: None,
    };
    let answer: Value = serde_json::from_slice(&runner.get(&runner.url(&all)).await?)?;
    check(&all.expected, &answer).context("counting all records")?;
    let count =
        |path| answer.pointer(path).and_then(Value::as_f64).with_context(|| format!("the response has no {path}"));
    let (heads, records) =
        (count("/data/stats/ingester/totalLinesSent")?, count("/data/stats/summary/totalLinesProcessed")?);
    let sealed = 1.0 - heads / records;
    report.figure("share of records in sealed segments", sealed * 100.0, "%");
    if sealed <= 0.0 {
        report.note("Disk usage was not measured, because there were too few records to seal a segment.".to_owned());
        return Ok(());
    }
    let mut kinds = BTreeMap::new();
    allocated(&runner.node.data.join("shards"), &mut kinds);
    for (kind, bytes) in &kinds {
        report.figure(&format!("disk usage of `{kind}` files"), *bytes as f64 / 1e6, "MB");
    }
    let (all, zstd) = (kinds.values().sum::<u64>() as f64 / 1e6, plain.zstd_bytes as f64 * sealed / 1e6);
    report.figure_over("disk usage of segments and manifests", all, "MB", zstd).at_most(DISK_RATIO_MAX * zstd);
    report.figure("baseline: size of the sealed share of the lines after zstd -3", zstd, "MB");
    Ok(())
}

/// Sums the allocated bytes under a directory by file extension. Ignores missing files.
fn allocated(dir: &Path, kinds: &mut BTreeMap<String, u64>) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            allocated(&path, kinds);
        } else if let Ok(metadata) = fs::metadata(&path) {
            let kind = path.extension().and_then(|kind| kind.to_str()).unwrap_or("other").to_owned();
            *kinds.entry(kind).or_default() += metadata.blocks() * 512;
        }
    }
}

/// Returns a query's median latency if its result is correct. If it misses its target, adds an explain summary to the report.
async fn measure_warm(
    report: &mut BenchReport,
    runner: &QueryRunner<'_>,
    question: &BenchQuery,
    range: &str,
    searches: &[GrepBaselineTimes],
) -> Option<Duration> {
    let name = format!("latency of the `{}` query over {range}, warm", question.name);
    let (median, cpu) = match runner.median(question).await {
        Ok(both) => both,
        Err(error) => {
            report.wrong(format!("{name}: {}: {error:#}", question.query));
            return None;
        }
    };
    let is_day = runner.span == SPAN;
    let search = searches.iter().find(|search| is_day && search.name == question.name);
    let plain = search.map_or(0.0, |search| search.raw.as_secs_f64() * 1e3);
    let most = if is_day { question.at_most.unwrap_or(SEARCH_RATIO_MAX * plain) } else { SHORT_MILLIS_MAX };
    let figure = report.milliseconds(&name, median).at_most(most).relative_to(plain);
    if figure.misses() {
        match runner.explained(question).await {
            Ok(explained) => {
                let cpu = cpu.as_secs_f64() * 1e3;
                report.note(format!(
                    "The `{}` query over {range} missed its target: {cpu:.0} ms of CPU time; {explained}",
                    question.name
                ));
            }
            Err(error) => report.wrong(format!("{name}, with explain=true: {error:#}")),
        }
    }
    Some(median)
}

async fn measure_cold(
    report: &mut BenchReport,
    runner: &QueryRunner<'_>,
    question: &BenchQuery,
    warm: Option<Duration>,
) {
    let name = format!("latency of the `{}` query over 24h, cold", question.name);
    match runner.once(question).await {
        Ok(took) => {
            let figure = report.milliseconds(&name, took);
            if let Some(warm) = warm {
                figure.at_most(COLD_LATENCY_MAX.0 * warm.as_secs_f64() * 1e3 + COLD_LATENCY_MAX.1);
            }
        }
        Err(error) => report.wrong(format!("{name}: {}: {error:#}", question.query)),
    }
}

fn report_searches(report: &mut BenchReport, day: &DayOfLogs) {
    let DayOfLogs { plain, searcher, searches, .. } = day;
    let (raw, packed) = searcher.names();
    for GrepBaselineTimes { name, raw: took, .. } in searches {
        report.milliseconds(&format!("baseline: `{name}` search with {raw}"), *took);
    }
    for GrepBaselineTimes { name, decompressed: took, .. } in searches {
        report.milliseconds(&format!("baseline: `{name}` search with {packed}"), *took);
    }
    report.figure("baseline: size of all lines after zstd -3", plain.zstd_bytes as f64 / 1e6, "MB");
}

/// Encodes rows as pushes of about 1 MiB of lines.
fn pushes(set: &QueryBenchDataSet, rows: impl Iterator<Item = DataSetRow>) -> impl Iterator<Item = EncodedPush> {
    let mut rows = rows.peekable();
    std::iter::from_fn(move || {
        rows.peek()?;
        let mut streams: BTreeMap<String, PushStreamEncoder> = BTreeMap::new();
        let mut line_bytes = 0;
        while line_bytes < PUSH_BYTES {
            let Some(row) = rows.next() else { break };
            let labels = selector([("service", set.service(&row)), ("host", row.host.as_str())]);
            let stream = streams.entry(labels).or_insert_with_key(|labels| PushStreamEncoder::new(labels.as_str()));
            let status = row.status.map(|status| status.to_string());
            let level = std::iter::once(("level", row.level.as_str()));
            let metadata = level.chain(status.as_deref().map(|status| ("status", status)));
            stream.push(row.timestamp, &row.text, metadata);
            line_bytes += row.text.len();
        }
        Some(EncodedPush { body: http::encode(streams.values()), line_bytes })
    })
}

/// Restarts the node and evicts its data from the page cache.
async fn restart_cold(cluster: &mut LocalCluster, client: &Client) -> Result<()> {
    let node = &mut cluster.nodes[0];
    node.terminate(READY_TIMEOUT).await?;
    node.start()?;
    wait_ready(node, client, READY_TIMEOUT).await?;
    // Evict after the start, because starting reads files back into the cache.
    evict_from_page_cache(&node.data)
}

fn evict_from_page_cache(dir: &Path) -> Result<()> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            evict_from_page_cache(&path)?;
        } else {
            let file = File::open(&path)?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_bytes_are_grouped_by_file_extension() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("3")).unwrap();
        for (name, bytes) in [("3/1-2.blocks", 5_000), ("3/3-4.blocks", 1), ("3/snapshot-9.redb", 4_097)] {
            fs::write(dir.path().join(name), vec![7; bytes]).unwrap();
        }
        let mut kinds = BTreeMap::new();
        allocated(dir.path(), &mut kinds);
        allocated(&dir.path().join("nowhere"), &mut kinds);
        assert_eq!(kinds.keys().collect::<Vec<_>>(), ["blocks", "redb"]);
        assert!(kinds["blocks"] >= 5_001 && kinds["redb"] >= 4_097);
    }
}
