//! Runs the query benchmark on the `lines` data set: ten queries over a day of logs on one node.
//!
//! Each result is checked against a reference count, then timed warm (over the day and its last 15 minutes) and cold. The benchmark then
//! inspects the node's blocks and runs concurrent queries and pushes. The report includes grep-style baselines and the performance targets.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_actors::runtime::host::system::now;
use millpond_agent::input::InputLogLine;
use millpond_client::http::{self, PushStreamEncoder};
use millpond_core::text::selector;

use super::blocks::{CompressedSizes, ZstdSize};
use super::clients::{CheckedQuery, QueryAndPushLoad};
use super::clock::BenchClock;
use super::cost::ZstdBaseline;
use super::data_set::{self, DataSetRow, QueryBenchDataSet, SPAN};
use super::ingest::{EncodedPush, PUSH_BYTES};
use super::queries::{BenchQuery, LatencyTarget, bench_queries, full_scan_query};
use super::query_node::{QueryNode, QueryNodeSpec, ROWS_PER_DEADLINE_CHECK, last_whole_minute};
use super::query_runner::MINUTE;
use super::reference::{COMMON_WORD, GrepBaselineTimes, GrepBaselineTool, PlainTextDataSet, SUBSTRING};
use super::search_terms::{ExpectedSearches, SearchKind, SearchTerm};
use super::{BenchReport, CommonBenchArgs, ScratchDir, amplification, json_styles, lines, search};

/// Maximum number of input lines to use as templates.
pub(super) const TEMPLATES_MAX: usize = 24_000;
/// The shorter of the two time ranges that each query is run over, in nanoseconds.
const SHORT_RANGE: i64 = 15 * MINUTE;
/// Target latency of a query over the last 15 minutes, in milliseconds.
const SHORT_MILLIS_MAX: f64 = 10.0;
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

/// The generated data set, its copy in plain files, and the times to grep those files.
struct DayOfLogs {
    set: QueryBenchDataSet,
    plain: PlainTextDataSet,
    end: i64,
    searcher: GrepBaselineTool,
    searches: Vec<GrepBaselineTimes>,
    plain_searches: ExpectedSearches,
}

impl DayOfLogs {
    fn make(rows: u64, mut input: Vec<InputLogLine>, dir: &Path, clock: BenchClock) -> Result<Self> {
        input.truncate(TEMPLATES_MAX);
        let end = last_whole_minute();
        clock.phase("calibrating the compression ratio of the data set")?;
        let set = QueryBenchDataSet::new(&input, usize::try_from(rows)?, end)?;
        drop(input);
        let plain = write_reference(&set, end, dir, clock)?;
        data_set::check_ratio(plain.ratio())?;
        let plain_searches = count_matches(&set, &plain.needle, clock)?;
        clock.phase("running the baseline searches")?;
        let searcher = GrepBaselineTool::find();
        let searches = plain.searches(searcher)?;
        Ok(Self { set, plain, end, searcher, searches, plain_searches })
    }

    /// Returns every query with the name and length of its range.
    fn queries(&self) -> impl Iterator<Item = (&'static str, i64, BenchQuery)> {
        let ranges = [("24h", SPAN, &self.plain.day), ("15m", SHORT_RANGE, &self.plain.short)];
        ranges.into_iter().flat_map(|(range, span, counted)| {
            bench_queries(&self.plain, counted, range).into_iter().map(move |question| (range, span, question))
        })
    }

    /// Returns the time to search the uncompressed lines for what a query searches, in milliseconds, or zero if it has no such baseline.
    fn baseline_millis(&self, question: &BenchQuery) -> f64 {
        let search = self.searches.iter().find(|search| search.name == question.name);
        search.map_or(0.0, |search| search.raw.as_secs_f64() * 1e3)
    }

    fn size(&self) -> ZstdSize {
        ZstdSize { rows: self.set.rows() as u64, zstd_bytes: self.plain.zstd_bytes }
    }
}

pub(super) async fn run(
    common: &CommonBenchArgs,
    rows: u64,
    spec: QueryNodeSpec,
    scratch: &ScratchDir,
    clock: BenchClock,
) -> Result<BenchReport> {
    let (input, what) = lines(common)?;
    let mut packing = None;
    // The input is compressed by this build, so its size says nothing about another.
    if common.input.is_some() && !spec.is_other_build {
        clock.phase("compressing the input lines")?;
        packing = Some(CompressedSizes::of(&input)?);
    }
    let day = DayOfLogs::make(rows, input, &scratch.0, clock)?;
    let (bytes, ratio) = (day.plain.bytes, day.plain.ratio());
    let data = format!("{rows} records, {bytes} bytes, derived from {what}; zstd -3 compression ratio {ratio:.2}");
    let mut report = BenchReport::new("Queries: 1 node", data);

    let is_kept = spec.is_kept;
    let node = QueryNode::start(spec, day.end, clock, &mut report).await?;
    let queries: Vec<_> = day.queries().chain([("24h", SPAN, full_scan_query(&day.plain.day))]).collect();
    node.keep_urls(queries.iter().map(|(range, span, question)| (*range, *span, question)))?;
    let mut bench = QueryBench { clock, day: &day, node };
    bench.load(&mut report).await?;
    let warm = bench.measure_warm(&mut report).await?;
    bench.search_without_a_literal(&mut report).await?;
    report.figure("peak memory of the node after the warm queries", bench.node.peak_mb()?, "MB");
    amplification::report(&mut report, &bench.node.cluster, &bench.node.client).await?;
    search::measure(&mut report, &bench.node, &day.plain_searches, clock).await?;
    bench.measure_cold(&mut report, warm).await?;
    bench.node.stop_and_inspect_blocks(&mut report, day.size()).await?;
    // The remaining measurements add records, which a kept directory must not hold.
    if !is_kept {
        bench.node.resume().await?;
        clock.phase("querying JSON formatting variants")?;
        let (runner, failed) = (bench.node.runner(SPAN), day.plain.day.failed_json);
        json_styles::measure(&mut report, &bench.node.cluster, &runner, &day.set, failed).await?;
        bench.measure_with_ingest(&mut report).await?;
    }
    drop(bench);
    if let Some(packing) = packing {
        packing.report(&mut report);
    }
    report_searches(&mut report, &day);
    clock.phase("done")?;
    Ok(report)
}

/// The state of the query benchmark: a node and the data set loaded into it.
struct QueryBench<'a> {
    clock: BenchClock,
    day: &'a DayOfLogs,
    node: QueryNode,
}

impl QueryBench<'_> {
    async fn load(&self, report: &mut BenchReport) -> Result<()> {
        let Self { day, node, .. } = self;
        let zstd = ZstdBaseline::before(day.set.iter().map(|row| row.text))?;
        let cost = node.load(report, pushes(&day.set, day.set.iter()), day.plain.bytes).await?;
        zstd.report(report, 1, cost)?;
        node.report_storage(report, day.size(), Some(DISK_RATIO_MAX)).await
    }

    /// Returns the median latency of each query, or `None` for a wrong result.
    async fn measure_warm(&self, report: &mut BenchReport) -> Result<Vec<Option<Duration>>> {
        let mut warm = Vec::new();
        for (range, span, mut question) in self.day.queries() {
            let mut baseline = self.day.baseline_millis(&question);
            if span != SPAN {
                (question.target, baseline) = (Some(LatencyTarget::Millis(SHORT_MILLIS_MAX)), 0.0);
            }
            let measured = self.node.measure_warm(report, &question, (range, span), baseline).await?;
            warm.push(measured.map(|(median, _)| median));
        }
        Ok(warm)
    }

    /// Measures a regex query that contains no literal text to skip data by, so that it scans every line of the data set.
    async fn search_without_a_literal(&self, report: &mut BenchReport) -> Result<()> {
        let question = full_scan_query(&self.day.plain.day);
        let baseline = self.day.baseline_millis(&question);
        let Some((_, cpu)) = self.node.measure_warm(report, &question, ("24h", SPAN), baseline).await? else {
            return Ok(());
        };
        let rate = self.day.plain.bytes as f64 / 1e6 / cpu.max(CPU_RESOLUTION).as_secs_f64();
        report
            .figure(&format!("scan throughput of the `{}` query per core", question.name), rate, "MB/s uncompressed")
            .at_least(REGEX_RATE_MIN);
        Ok(())
    }

    async fn measure_cold(&mut self, report: &mut BenchReport, warm: Vec<Option<Duration>>) -> Result<()> {
        let of_day = self.day.queries().zip(warm).filter(|((_, span, _), _)| *span == SPAN);
        for ((_, _, question), warm) in of_day {
            let most = warm.map(|warm| COLD_LATENCY_MAX.0 * warm.as_secs_f64() * 1e3 + COLD_LATENCY_MAX.1);
            self.node.measure_cold(report, &question, most).await?;
        }
        Ok(())
    }

    async fn measure_with_ingest(&self, report: &mut BenchReport) -> Result<()> {
        let request = |(range, span, question): (&str, i64, BenchQuery)| CheckedQuery {
            name: format!("{}, {range}", question.name),
            url: self.node.runner(span).url(&question),
            expected: question.expected,
        };
        // Push the same lines again, with timestamps after the queried range.
        let (set, from) = (&self.day.set, now());
        let rows = (from..).zip(set.iter()).map(|(timestamp, row)| DataSetRow { timestamp, ..row });
        let crowd = QueryAndPushLoad {
            client: &self.node.client,
            cluster: &self.node.cluster,
            requests: self.day.queries().map(request).collect(),
            pushes: pushes(set, rows).take(PUSHES_READY).collect(),
        };
        if let Err(error) = crowd.measure(report, self.clock).await {
            report.wrong(format!("concurrent queries and ingest: {error:#}"));
        }
        Ok(())
    }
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

/// Counts the matches of the plain searches. `id` occurs in one line.
fn count_matches(set: &QueryBenchDataSet, id: &str, clock: BenchClock) -> Result<ExpectedSearches> {
    let mut terms = SearchTerm::words(SUBSTRING, COMMON_WORD)?;
    terms.push(SearchTerm::new("ID", id, SearchKind::Newest)?);
    let mut expected = ExpectedSearches::new(terms);
    for row in set.iter() {
        if expected.rows.is_multiple_of(ROWS_PER_DEADLINE_CHECK) {
            clock.check()?;
        }
        // The host's name includes the service's, and no term can match a level or a status.
        expected.add(row.timestamp, &row.text, &row.host);
    }
    Ok(expected)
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
pub(super) fn pushes(
    set: &QueryBenchDataSet,
    rows: impl Iterator<Item = DataSetRow>,
) -> impl Iterator<Item = EncodedPush> {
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
