//! Scans for volume and pattern queries, which summarize records instead of returning them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use millpond_base::label::Labels;
use millpond_base::limits::QUERY_BYTES_MAX;
use millpond_block::records::RecordReader;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use millpond_block::selection::RowSelection;
use millpond_block::{BlockError, SimilarLines, SimilarLinesVisitor, ValueMapper};

use super::IsCancelledFn;
use super::chunk::OpenChunk;
use crate::error::QueryError;
use crate::overview::PartialOverview;
use crate::overview::patterns::{PatternMiner, PatternsQuery};
use crate::overview::volume::{VolumeAccumulator, VolumeAmount, VolumeGrouping, VolumeQuery};

/// The metadata field that holds a record's log level.
const LEVEL: &str = "detected_level";

pub(super) enum OverviewScanner {
    Volume { query: VolumeQuery, tenant_label: bool, volume: VolumeAccumulator },
    Patterns(PatternsQuery, Box<PatternMiner>),
}

impl OverviewScanner {
    pub(super) fn for_volume(query: &VolumeQuery, tenant_label: bool) -> Self {
        Self::Volume { query: query.clone(), tenant_label, volume: VolumeAccumulator::default() }
    }

    pub(super) fn for_patterns(query: &PatternsQuery) -> Self {
        Self::Patterns(query.clone(), Box::new(PatternMiner::new(query.buckets)))
    }

    /// Returns the inclusive start and exclusive end of the time range.
    fn time(&self) -> (i64, i64) {
        match self {
            Self::Volume { query: VolumeQuery { start, end, .. }, .. }
            | Self::Patterns(PatternsQuery { start, end, .. }, _) => (*start, *end),
        }
    }

    pub(super) fn may_hold(&self, span: &RecordsSummary) -> bool {
        let (start, end) = self.time();
        span.max_timestamp >= start && span.min_timestamp < end
    }

    /// Counts the volume of a batch or block from its summary without reading it, and returns true on success. This requires that all of
    /// its records match and fall in the same time bucket and series. `streams` gives each stream with the earliest timestamp that
    /// retention does not hide.
    pub(super) fn add_from_summary<'a>(
        &mut self,
        span: &RecordsSummary,
        streams: impl Iterator<Item = (Cow<'a, Stream>, Option<i64>)>,
    ) -> bool {
        let (start, end) = self.time();
        let Self::Volume { query, tenant_label, volume } = self else { return false };
        let inside = span.min_timestamp >= start && span.max_timestamp < end;
        if !inside || query.bucket(span.min_timestamp) != query.bucket(span.max_timestamp) {
            return false;
        }
        let mut held: Vec<Cow<'a, Stream>> = Vec::new();
        let mut same: Option<Vec<Labels>> = None;
        for (stream, shown) in streams {
            let series = query.series_of(&stream.labels, *tenant_label);
            let whole = shown.is_some_and(|from| span.min_timestamp >= from);
            if !whole || same.get_or_insert_with(|| series.clone()) != &series {
                return false;
            }
            held.push(stream);
        }
        let Some(series) = same else { return false };
        let amount = VolumeAmount { bytes: span.raw_bytes, entries: span.rows };
        series.iter().for_each(|series| volume.add(series, query.bucket(span.min_timestamp), amount));
        if !series.is_empty() {
            volume.count_chunk();
        }
        if query.by == VolumeGrouping::Whole {
            held.iter().for_each(|stream| volume.add_stream(&stream.labels));
        }
        true
    }

    /// Processes the matching records of a chunk and returns their number.
    pub(super) fn read(&mut self, chunk: &OpenChunk<'_>, stopped: IsCancelledFn<'_>) -> Result<u64, QueryError> {
        let (start, end) = self.time();
        let picked = chunk.select_rows(&(start..=end - 1))?;
        let (seen, held) = match self {
            Self::Volume { query, tenant_label, volume } => (
                add_volume(query, *tenant_label, volume, &chunk.decode_rows(&picked, ColumnProjection::ALL)?),
                volume.bytes(),
            ),
            Self::Patterns(_, miner) => {
                let is_done = chunk.with_location(mine_templates(miner, &chunk.records, &picked, stopped))?;
                // If the scan was cancelled, the pattern counts are incomplete.
                if stopped() {
                    return Err(QueryError::Cancelled);
                }
                if !is_done {
                    mine_lines(miner, &chunk.decode_rows(&picked, ColumnProjection::ALL)?, stopped)?;
                }
                (picked.len() as u64, miner.bytes())
            }
        };
        if held > QUERY_BYTES_MAX { Err(QueryError::Memory { max: QUERY_BYTES_MAX }) } else { Ok(seen) }
    }

    pub(super) fn finish(self) -> PartialOverview {
        match self {
            Self::Volume { volume, .. } => PartialOverview::Volume(volume.into_partial()),
            Self::Patterns(_, miner) => PartialOverview::Patterns(miner.into_partial()),
        }
    }
}

fn add_volume(query: &VolumeQuery, tenant_label: bool, volume: &mut VolumeAccumulator, rows: &DecodedRows) -> u64 {
    let series: Vec<Vec<Labels>> =
        rows.streams().iter().map(|stream| query.series_of(&stream.labels, tenant_label)).collect();
    let mut met = vec![false; series.len()];
    for row in 0..rows.len() {
        let stream = rows.stream_indexes()[row] as usize;
        let metadata: usize = rows.metadata(row).map(|(name, value)| name.len() + value.len()).sum();
        let amount = VolumeAmount { bytes: (rows.line(row).len() + metadata) as u64, entries: 1 };
        let bucket = query.bucket(rows.timestamp(row));
        series[stream].iter().for_each(|series| volume.add(series, bucket, amount));
        met[stream] = true;
    }
    let counted = |stream: usize| met[stream] && !series[stream].is_empty();
    if (0..met.len()).any(counted) {
        volume.count_chunk();
    }
    if query.by == VolumeGrouping::Whole {
        let streams = rows.streams().iter().zip(&met).filter(|(_, met)| **met);
        streams.for_each(|(stream, _)| volume.add_stream(&stream.labels));
    }
    rows.len() as u64
}

/// Mines patterns line by line.
fn mine_lines(miner: &mut PatternMiner, rows: &DecodedRows, stopped: IsCancelledFn<'_>) -> Result<(), QueryError> {
    for row in 0..rows.len() {
        if stopped() {
            return Err(QueryError::Cancelled);
        }
        let level = rows.metadata(row).filter(|(name, _)| *name == LEVEL).last().map_or("", |(_, level)| level);
        miner.count(level, rows.line(row), rows.timestamp(row));
    }
    Ok(())
}

/// Mines patterns once per line template (the text that similar lines of a block share) instead of once per line. Returns false without
/// counting for a head batch, which has no templates.
fn mine_templates(
    miner: &mut PatternMiner,
    records: &RecordReader,
    rows: &RowSelection,
    stopped: IsCancelledFn<'_>,
) -> Result<bool, BlockError> {
    if rows.is_empty() || !records.is_time_sorted() {
        return Ok(rows.is_empty());
    }
    let (mut levels, mut level_of) = (LogLevelNumbers(vec![String::new()]), vec![0; records.len()]);
    records.map_field(
        &RowSelection::all(records.len() as u32).to_vec(),
        &|name| name == LEVEL,
        &mut levels,
        &mut level_of,
    )?;
    let times = records.timestamps()?;
    records
        .group_lines(rows, &mut TemplatePatternFeeder { miner, levels: &levels.0, level_of: &level_of, times, stopped })
}

/// Numbers the distinct log levels. Number 0 is the empty level.
struct LogLevelNumbers(Vec<String>);

impl ValueMapper for LogLevelNumbers {
    type Output = u32;

    fn text(&mut self, level: &str) -> u32 {
        let at = self.0.iter().position(|known| known == level).unwrap_or_else(|| {
            self.0.push(level.to_owned());
            self.0.len() - 1
        });
        at as u32
    }
}

/// Feeds a sealed block's lines to the pattern miner in groups that share a template (their constant text).
struct TemplatePatternFeeder<'a> {
    miner: &'a mut PatternMiner,
    levels: &'a [String],
    /// The index into `levels` for each row.
    level_of: &'a [u32],
    times: &'a [i64],
    stopped: IsCancelledFn<'a>,
}

impl SimilarLinesVisitor for TemplatePatternFeeder<'_> {
    fn visit(&mut self, alike: &SimilarLines<'_, '_>) -> Result<(), BlockError> {
        if (self.stopped)() {
            return Ok(());
        }
        let level = |row: &u32| self.level_of[*row as usize];
        let first = level(&alike.rows()[0]);
        if alike.rows().iter().all(|row| level(row) == first) {
            return self.count(alike, first, alike.rows());
        }
        let mut by_level: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        alike.rows().iter().for_each(|row| by_level.entry(level(row)).or_default().push(*row));
        by_level.into_iter().try_for_each(|(level, rows)| self.count(alike, level, &rows))
    }
}

impl TemplatePatternFeeder<'_> {
    /// Counts rows that share a line template and a log level under their pattern, per time bucket.
    fn count(&mut self, alike: &SimilarLines<'_, '_>, level: u32, rows: &[u32]) -> Result<(), BlockError> {
        let mut samples: Vec<(u32, u64)> = Vec::new();
        for row in rows {
            let bucket = self.miner.bucket(self.times[*row as usize]);
            match samples.last_mut() {
                Some((last, count)) if *last == bucket => *count += 1,
                Some(_) | None => samples.push((bucket, 1)),
            }
        }
        let same = |range| alike.common_text(range, rows);
        self.miner.count_template(&self.levels[level as usize], alike.pattern()?, &samples, same)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::EvalPoints;
    use millpond_block::l1;

    /// Generates lines from a few templates, some with quoted strings that have templates of their own.
    fn line() -> impl Strategy<Value = String> {
        let number = || prop::sample::select(vec!["1", "7", "7a", "12345678", "n1"]);
        let text =
            prop::sample::select(vec!["GET /a/1 x", "GET /a/2 x", "GET /b x", "a \\\"b 1\\\" c", "/", "1 /", "2 /"]);
        (0..5, number(), number(), text).prop_map(|(kind, one, other, text)| match kind {
            0 => format!("port {one}:{other} is open"),
            1 => format!("{one} \"{text}\" took={other}"),
            2 => format!("\"{text}\" \"{text}\""),
            3 => format!("a<{one} ms{other}"),
            _ => text.to_owned(),
        })
    }

    proptest! {
        #[test]
        fn mining_by_template_agrees_with_mining_line_by_line(
            mut records in prop::collection::vec((0_i64..40, line(), 0_usize..3), 1..120),
        ) {
            let (mut encoder, buckets) = (l1::BlockEncoder::new(millpond_block::BlockFormat::NEWEST), EvalPoints { start: 0, step: 10, count: 4 });
            let stream = Stream { tenant: "t".into(), labels: Labels::new([("a", "b")]) };
            records.sort_by_key(|(time, ..)| *time);
            let mut one_by_one = PatternMiner::new(buckets);
            for (offset, (time, line, level)) in (0..).zip(&records) {
                let level = ["", "info", "error"][*level];
                let field = (LEVEL.as_bytes(), level.as_bytes());
                encoder.push(&stream, offset, *time, line.as_bytes(), std::iter::once(field).filter(|_| !level.is_empty()));
                one_by_one.count(level, line, *time);
            }
            let block = l1::SealedBlockReader::open(encoder.finish()).unwrap().records().unwrap();
            let (mut alike, all) = (PatternMiner::new(buckets), RowSelection::all(records.len() as u32));
            prop_assert!(mine_templates(&mut alike, &block, &all, &|| false).unwrap());
            prop_assert_eq!(alike.patterns(), one_by_one.patterns());
        }
    }
}
