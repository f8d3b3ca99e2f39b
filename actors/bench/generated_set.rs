//! Runs the query benchmark on a data set that generates its own records and expected results. Compares each query with a scan of the
//! same records as plain text.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use millpond_client::http::{self, PushStreamEncoder};

use super::blocks::ZstdSize;
use super::clock::BenchClock;
use super::cost::ZstdBaseline;
use super::data_set::{ByteCounter, LineCompressor, SPAN};
use super::ingest::{EncodedPush, PUSH_BYTES};
use super::queries::BenchQuery;
use super::query_node::{QueryNode, QueryNodeSpec, ROWS_PER_DEADLINE_CHECK, last_whole_minute};
use super::random::Random;
use super::reference::GrepBaselineTool;
use super::search_terms::{ExpectedSearches, SearchTerm};
use super::{BenchReport, ScratchDir, amplification, search};

/// A deterministic source of records. A clone generates the same records as the original.
pub(super) trait GeneratedSet: Clone {
    /// Describes one record, for the report.
    fn description(&self) -> &'static str;

    /// Returns the labels of each stream.
    fn selectors(&self) -> Vec<String>;

    /// Generates the next record. Timestamps must increase.
    fn generate(&mut self, timestamp: i64) -> GeneratedRecord<'_>;

    /// Returns the queries, with the results that are expected from the records generated so far.
    fn queries(&self) -> Vec<ScanComparedQuery>;

    /// Returns the terms for plain search, chosen from the records generated so far.
    fn search_terms(&self) -> Result<Vec<SearchTerm>>;
}

pub(super) struct GeneratedRecord<'a> {
    /// An index into [`GeneratedSet::selectors`].
    pub(super) stream: usize,
    pub(super) line: &'a str,
    pub(super) fields: &'a [(&'static str, String)],
    /// The whole record as one line of plain text. Baselines and sizes refer to this.
    pub(super) text: &'a str,
}

pub(super) struct ScanComparedQuery {
    pub(super) question: BenchQuery,
    /// The string that the query's baseline searches for.
    pub(super) scanned: String,
}

pub(super) async fn run(
    name: &str,
    set: impl GeneratedSet,
    rows: u64,
    spec: QueryNodeSpec,
    scratch: &ScratchDir,
    clock: BenchClock,
) -> Result<BenchReport> {
    let (end, path) = (last_whole_minute(), scratch.0.join("raw.log"));
    clock.phase("writing the records and computing the expected results")?;
    let mut written = set.clone();
    let (bytes, zstd_bytes) = write_text(&mut written, timestamps(rows, end), &path, clock)?;
    let (queries, size) = (written.queries(), ZstdSize { rows, zstd_bytes });
    let searches = count_matches(set.clone(), written.search_terms()?, timestamps(rows, end), clock)?;
    drop(written);
    let data = format!(
        "{rows} records in {} streams, each {}; {bytes} bytes, zstd -3 compression ratio {:.2}",
        set.selectors().len(),
        set.description(),
        bytes as f64 / zstd_bytes as f64
    );
    let mut report = BenchReport::new(format!("Queries on the `{name}` set: 1 node"), data);

    let mut node = QueryNode::start(spec, end, clock, &mut report).await?;
    node.keep_urls(queries.iter().map(|query| ("24h", SPAN, &query.question)))?;
    let mut sampled = set.clone();
    let zstd =
        ZstdBaseline::before(timestamps(rows, end).map(|timestamp| sampled.generate(timestamp).text.to_owned()))?;
    let cost = node.load(&mut report, pushes(set, timestamps(rows, end)), bytes).await?;
    zstd.report_without_target(&mut report, cost)?;
    node.report_storage(&mut report, size, None).await?;

    let scans = measure_scans(&mut report, &queries, &path, clock)?;
    for ScanComparedQuery { question, scanned } in &queries {
        let baseline = scans[scanned.as_str()].as_secs_f64() * 1e3;
        if let Some((_, cpu)) = node.measure_warm(&mut report, question, ("24h", SPAN), baseline).await? {
            report.milliseconds(&format!("CPU time of the `{}` query over 24h, warm", question.name), cpu);
        }
    }
    report.figure("peak memory of the node after the warm queries", node.peak_mb()?, "MB");
    amplification::report(&mut report, &node.cluster, &node.client).await?;
    search::measure(&mut report, &node, &searches, clock).await?;
    for query in &queries {
        node.measure_cold(&mut report, &query.question, None).await?;
    }
    node.stop_and_inspect_blocks(&mut report, size).await?;
    clock.phase("done")?;
    Ok(report)
}

/// Returns `rows` increasing timestamps in the day that ends at `end`.
fn timestamps(rows: u64, end: i64) -> impl Iterator<Item = i64> {
    let (gap, mut random) = (SPAN.cast_unsigned() / rows, Random::new(24));
    (0..rows).map(move |row| end - SPAN + (row * gap + 1 + random.bits() % gap).cast_signed())
}

/// Writes the records as plain text. Returns its size, uncompressed and under `zstd -3`.
fn write_text(
    set: &mut impl GeneratedSet,
    timestamps: impl Iterator<Item = i64>,
    path: &Path,
    clock: BenchClock,
) -> Result<(u64, u64)> {
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    let (mut compressor, mut bytes) = (LineCompressor::new(ByteCounter(0))?, 0);
    for (row, timestamp) in (0_u64..).zip(timestamps) {
        if row.is_multiple_of(ROWS_PER_DEADLINE_CHECK) {
            clock.check()?;
        }
        let text = set.generate(timestamp).text;
        file.write_all(text.as_bytes())?;
        file.write_all(b"\n")?;
        compressor.line(text)?;
        bytes += text.len() as u64 + 1;
    }
    file.flush()?;
    Ok((bytes, compressor.finish()?.0))
}

/// Generates the records again, now that the terms are known, and counts their matches.
fn count_matches(
    mut set: impl GeneratedSet,
    terms: Vec<SearchTerm>,
    timestamps: impl Iterator<Item = i64>,
    clock: BenchClock,
) -> Result<ExpectedSearches> {
    let (selectors, mut expected, mut values) = (set.selectors(), ExpectedSearches::new(terms), String::new());
    for timestamp in timestamps {
        if expected.rows.is_multiple_of(ROWS_PER_DEADLINE_CHECK) {
            clock.check()?;
        }
        let GeneratedRecord { stream, line, fields, .. } = set.generate(timestamp);
        values.clone_from(&selectors[stream]);
        fields.iter().for_each(|(_, value)| values.extend([" ", value]));
        expected.add(timestamp, line, &values);
    }
    Ok(expected)
}

/// Encodes the records as pushes that each correspond to about 1 MiB of plain text.
fn pushes(mut set: impl GeneratedSet, mut timestamps: impl Iterator<Item = i64>) -> impl Iterator<Item = EncodedPush> {
    let selectors = set.selectors();
    std::iter::from_fn(move || {
        let mut streams: Vec<PushStreamEncoder> = selectors.iter().map(PushStreamEncoder::new).collect();
        let mut line_bytes = 0;
        while line_bytes < PUSH_BYTES {
            let Some(timestamp) = timestamps.next() else { break };
            let GeneratedRecord { stream, line, fields, text } = set.generate(timestamp);
            streams[stream].push(timestamp, line, fields.iter().map(|(name, value)| (*name, value.as_str())));
            line_bytes += text.len();
        }
        let used = streams.iter().filter(|stream| stream.records() > 0);
        (line_bytes > 0).then(|| EncodedPush { body: http::encode(used), line_bytes })
    })
}

/// Times a scan of the plain text for each distinct string that the queries are compared with.
fn measure_scans<'a>(
    report: &mut BenchReport,
    queries: &'a [ScanComparedQuery],
    path: &Path,
    clock: BenchClock,
) -> Result<BTreeMap<&'a str, Duration>> {
    clock.phase("running the baseline searches")?;
    let (searcher, mut scans) = (GrepBaselineTool::find(), BTreeMap::new());
    for ScanComparedQuery { question, scanned } in queries {
        if !scans.contains_key(scanned.as_str()) {
            let took = searcher.time_search(path, &regex::escape(scanned))?;
            report.milliseconds(&format!("baseline: `{}` search with {}", question.name, searcher.names().0), took);
            scans.insert(scanned.as_str(), took);
        }
    }
    Ok(scans)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_distinct_and_within_the_day() {
        let all: Vec<i64> = timestamps(10_001, SPAN).collect();
        assert!(all.is_sorted_by(|earlier, later| earlier < later));
        assert!(all.len() == 10_001 && all[0] > 0 && all[10_000] <= SPAN);
    }
}
