//! Counts records or line bytes per series in sliding windows.
//!
//! A chunk is counted in the cheapest way that its contents allow: from the counts per minute or per field value that a block stores, else
//! on columns, and else by running the pipeline on each record.

use millpond_base::label::{Labels, split_number};
use millpond_block::minutes::MINUTE;
use millpond_block::rows::{ColumnProjection, RecordsSummary, Stream};
use millpond_block::selection::RowSelection;

use super::chunk::OpenChunk;
use super::partition_index::PartitionIndex;
use super::segment_results::{SegmentOperator, decode_result};
use super::step_counts::StepCounts;
use super::stream_filter::PerStreamCache;
use super::windows::{PointShift, SlidingWindows, needs_lines, series_key, skip_rows};
use super::{ChunkProgress, ScanControlFn};
use crate::ast::LabelGrouping;
use crate::error::QueryError;
use crate::fingerprints::{Fingerprint, FingerprintSet, fingerprint, partition_hash};
use crate::partial::{CountTable, NameValuePairs, PartialData};
use crate::partition::{BucketBounds, HASHES, SeriesPartition};
use crate::pipeline::{ColumnarPlan, ERROR, LogPipeline, PipelineInput, matches_any_name};
use crate::plan::{CountQuery, EvalPoints, encode};
use crate::range::PointRange;
use crate::series::{key_of, pairs_of};

/// Returns the labels of the group that a series belongs to.
pub fn group_labels(grouping: &LabelGrouping, labels: &Labels) -> Labels {
    Labels::new(labels.iter().filter(|(name, _)| grouping.keeps(name)))
}

/// The counts of all series.
#[derive(Default)]
struct SeriesCounts {
    index: PartitionIndex<StepCounts>,
    /// The memory that the counts own, in bytes.
    held: usize,
}

impl SeriesCounts {
    fn bytes(&self) -> usize {
        self.index.bytes() + self.held
    }

    /// Adds a number of records and their line bytes to a series.
    #[inline(always)]
    fn add(&mut self, points: EvalPoints, series: u32, range: PointRange, amounts: (usize, usize)) {
        if let Some(counts) = self.index.value_or_bound(series, amounts.0.max(amounts.1) as f64) {
            counts.add(points.count, range, amounts, &mut self.held);
        }
    }
}

/// The series of a partition that asks only for fingerprints.
struct DistinctSeries {
    partition: SeriesPartition,
    set: FingerprintSet,
}

impl DistinctSeries {
    fn add(&mut self, mut found: Vec<Fingerprint>) {
        if self.partition.hashes != (0..HASHES) {
            found.retain(|found| self.partition.contains(partition_hash(found)));
        }
        self.set.extend(&found);
    }
}

/// What the pipeline does with a record.
#[derive(Clone, Copy)]
enum RecordOutcome {
    Dropped,
    Series(u32),
    /// The record has `__error__` set.
    Error,
}

pub(super) struct WindowCounter {
    pipeline: LogPipeline,
    plan: ColumnarPlan,
    /// Whether the query needs the text of the lines, so that they must be decoded.
    lines: bool,
    bytes_of_lines: bool,
    windows: SlidingWindows,
    grouping: Option<LabelGrouping>,
    series: SeriesCounts,
    /// If set, `series` has only what stored counts have answered. Those serve only a pass that reads all series.
    distinct: Option<DistinctSeries>,
    /// Caches the outcome for each stream's records that have no field that the query reads.
    by_stream: PerStreamCache<RecordOutcome>,
    /// While one segment is counted separately, the query's own evaluation times and counts.
    set_aside: Option<(EvalPoints, SeriesCounts)>,
}

impl WindowCounter {
    pub(super) fn new(query: &CountQuery) -> Result<Self, QueryError> {
        let pipeline = LogPipeline::of_metric(&query.logs.stages, None, query.grouping.as_ref())?;
        let distinct = query.partition.clone().filter(|partition| partition.only_fingerprints);
        let index = PartitionIndex::new(query.partition.as_ref().filter(|_| distinct.is_none()));
        Ok(Self {
            distinct: distinct.map(|partition| DistinctSeries { partition, set: FingerprintSet::default() }),
            plan: ColumnarPlan::for_metric(&pipeline, None, query.grouping.as_ref()),
            pipeline,
            lines: query.bytes || needs_lines(&query.logs.stages),
            bytes_of_lines: query.bytes,
            windows: SlidingWindows { points: query.points, window: query.window },
            grouping: query.grouping.clone(),
            series: SeriesCounts { index, held: 0 },
            by_stream: PerStreamCache::default(),
            set_aside: None,
        })
    }

    pub(super) fn may_hold(&self, chunk: &RecordsSummary) -> bool {
        chunk.overlaps(&self.windows.covered())
    }

    pub(super) fn pipeline(&self) -> &LogPipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        let found = self.series.bytes() + self.distinct.as_ref().map_or(0, |distinct| distinct.set.bytes());
        found + self.set_aside.as_ref().map_or(0, |(_, series)| series.bytes()) + self.plan.bytes()
    }

    /// Counts the matching records of a chunk.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        control: ScanControlFn<'_>,
    ) -> Result<ChunkProgress, QueryError> {
        let remaining = RowSelection::default();
        if let Some(matched) = self.count_by_minute(chunk)? {
            return Ok(ChunkProgress { matched, remaining });
        }
        let mut rows = chunk.select_rows(&self.windows.covered())?;
        let matched = rows.len() as u64;
        chunk.apply_leading_filters(&self.pipeline, &mut self.plan, &mut rows)?;
        if rows.is_empty() || self.count_by_stream(chunk, &rows)? || self.count_by_value(chunk, &rows)? {
            return Ok(ChunkProgress { matched, remaining });
        }
        let deferred = self.count_on_columns(chunk, &rows)?;
        Ok(ChunkProgress { matched, remaining: self.process_rows(chunk, deferred, control)? })
    }

    /// Runs the pipeline on rows that passed its leading filters, and counts them. Returns the rows that are still unprocessed.
    pub(super) fn process_rows(
        &mut self,
        chunk: &OpenChunk<'_>,
        rows: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        let mut done = 0;
        if !rows.is_empty() {
            let decoded = chunk.decode_rows(&rows, ColumnProjection { lines: self.lines, metadata: true })?;
            let Self { pipeline, series, distinct, grouping, windows, .. } = self;
            done = windows.process(pipeline, &decoded, self.lines, control, |_, range, processed| {
                let key = series_key(&processed.fields, grouping.as_ref())?;
                if let Some(distinct) = distinct {
                    distinct.add(vec![fingerprint(&key)]);
                    return Ok(());
                }
                let number = series.index.number(&key);
                let bytes = if self.bytes_of_lines { processed.line.len() } else { 0 };
                series.add(windows.points, number, range, (1, bytes));
                Ok(())
            })?;
        }
        Ok(skip_rows(rows, done))
    }

    fn may_use_stored_counts(&self) -> bool {
        self.pipeline.needs_only_stored_data()
            && !self.bytes_of_lines
            && self.distinct.as_ref().is_none_or(|distinct| distinct.partition.hashes == (0..HASHES))
    }

    /// Returns true if the query's result can depend on a field with this name. The pipeline must need only stored data.
    fn reads_field(&self, name: &str) -> bool {
        let is_grouped = match &self.grouping {
            None | Some(LabelGrouping::Without(_)) => true,
            Some(LabelGrouping::By(names)) => matches_any_name(names, name),
        };
        is_grouped || self.pipeline.reads_field(name) || name == ERROR
    }

    /// Runs a pipeline that needs only stored data on a record with the given stream and at most one field.
    fn outcome(&mut self, stream: &Stream, field: Option<(&str, &str)>) -> RecordOutcome {
        let Self { pipeline, grouping, series, by_stream, .. } = self;
        let mut run = || {
            let record = PipelineInput { timestamp: 0, line: "", labels: &stream.labels, metadata: field.as_slice() };
            match pipeline.run(&record) {
                None => RecordOutcome::Dropped,
                Some(processed) if processed.fields.error().is_some() => RecordOutcome::Error,
                Some(processed) => {
                    RecordOutcome::Series(series.index.number(&processed.fields.group_key(grouping.as_ref())))
                }
            }
        };
        if field.is_some() { run() } else { by_stream.get_or_insert_with(stream, run) }
    }

    /// If the series of a chunk's records depends only on their stream, returns it for each stream that has matching records.
    fn series_by_stream(&mut self, chunk: &OpenChunk<'_>) -> Result<Option<Vec<Option<u32>>>, QueryError> {
        if !self.may_use_stored_counts()
            || chunk.with_location(chunk.records.has_field(&|name| self.reads_field(name)))?
        {
            return Ok(None);
        }
        let streams = chunk.records.streams().iter().zip(&chunk.visible_from);
        let series = streams.map(|(stream, visible)| match visible.map(|_| self.outcome(stream, None)) {
            None | Some(RecordOutcome::Dropped) => Some(None),
            Some(RecordOutcome::Series(series)) => Some(Some(series)),
            Some(RecordOutcome::Error) => None,
        });
        Ok(series.collect())
    }

    /// Counts a block's records from its stored per-minute row counts, without decoding them. This works if all sliding windows are aligned
    /// to minutes and the query depends only on stream labels. Returns the number of matching records, or `None` if it does not work for
    /// this block.
    fn count_by_minute(&mut self, chunk: &OpenChunk<'_>) -> Result<Option<u64>, QueryError> {
        let SlidingWindows { points: points @ EvalPoints { start, step, count }, window } = self.windows;
        let are_minutes = [start, window, if count > 1 { step } else { 0 }].iter().all(|time| time % MINUTE == 0);
        let is_unfiltered = !self.pipeline.has_leading_filters() && chunk.has_no_partly_hidden_stream();
        if !are_minutes || !is_unfiltered || chunk.cut.is_some() || self.windows.common_range(&chunk.span).is_some() {
            return Ok(None);
        }
        let Some(series) = self.series_by_stream(chunk)? else { return Ok(None) };
        let (covered, mut matched) = (self.windows.covered(), 0);
        let mut add = |stream: u32, end: i64, rows: u32| {
            if chunk.visible_from[stream as usize].is_some() && covered.contains(&end) {
                matched += u64::from(rows);
                if let Some((series, range)) = series[stream as usize].zip(self.windows.range_of(end)) {
                    self.series.add(points, series, range, (rows as usize, 0));
                }
            }
        };
        Ok(chunk.with_location(chunk.records.minutes(&mut add))?.then_some(matched))
    }

    /// Counts rows whose series depends only on their stream. Returns false without counting if it depends on more.
    fn count_by_stream(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<bool, QueryError> {
        let Some(series) = self.series_by_stream(chunk)? else { return Ok(false) };
        let (windows, common) = (self.windows, self.windows.common_range(&chunk.span));
        for (stream, run) in chunk.records.by_stream(rows) {
            let Some(series) = series[stream as usize] else { continue };
            let mut add = |rows: usize, range| self.series.add(windows.points, series, range, (rows, 0));
            match common {
                Some(range) => range.into_iter().for_each(|range| add(run.len(), range)),
                None => {
                    let times = &chunk.with_location(chunk.records.timestamps())?[run.start as usize..run.end as usize];
                    windows.split(times.len(), |at| times[at], |rows, range| add(rows.len(), range));
                }
            }
        }
        Ok(true)
    }

    /// Counts whole streams of a block from its row counts per field value. This works if the query reads one field with few values,
    /// and all rows fall in the same windows. Returns false without counting otherwise.
    fn count_by_value(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<bool, QueryError> {
        let (runs, streams) = (chunk.records.runs(), chunk.records.streams());
        let is_visible = |run: usize| chunk.visible_from[runs[run].0 as usize].is_some();
        let visible_rows: usize = (0..runs.len()).filter(|run| is_visible(*run)).map(|run| runs[run].1.len()).sum();
        let is_stored = self.may_use_stored_counts() && rows.len() == visible_rows;
        let Some(Some(range)) = self.windows.common_range(&chunk.span).filter(|_| is_stored) else { return Ok(false) };
        let names = chunk.with_location(chunk.records.field_names())?;
        let read: Vec<&str> = names.iter().map(|name| &**name).filter(|name| self.reads_field(name)).take(2).collect();
        let [read] = read[..] else { return Ok(false) };
        if split_number(read).is_some() {
            return Ok(false);
        }
        let (mut counts, mut has_error) = (Vec::new(), false);
        let mut add = |run: usize, field: Option<(&str, &str)>, rows: u32| match is_visible(run)
            .then(|| self.outcome(&streams[runs[run].0 as usize], field))
        {
            None | Some(RecordOutcome::Dropped) => {}
            Some(RecordOutcome::Series(series)) => counts.push((series, rows as usize)),
            Some(RecordOutcome::Error) => has_error = true,
        };
        if !chunk.with_location(chunk.records.value_counts(&|name| name == read, &mut add))? || has_error {
            return Ok(false);
        }
        counts.into_iter().for_each(|(series, rows)| self.series.add(self.windows.points, series, range, (rows, 0)));
        Ok(true)
    }

    /// Counts the rows that the pipeline can process on columns. Returns those that it must process one by one.
    fn count_on_columns(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<RowSelection, QueryError> {
        let mut columns = chunk.with_location(self.plan.run(&self.pipeline, &chunk.records, rows))?;
        columns.defer_errors();
        if let Some(distinct) = &mut self.distinct {
            let mut all = Vec::new();
            let series = chunk.with_location(columns.series(self.grouping.as_ref(), None, |keys| {
                all.extend(keys.iter().map(fingerprint));
                (0..keys.len() as u32).collect()
            }))?;
            let mut found = Vec::with_capacity(all.len());
            series.count(0..columns.rows().len(), |series, _| found.push(all[series as usize]));
            distinct.add(found);
            return Ok(columns.deferred());
        }
        let series = chunk
            .with_location(columns.series(self.grouping.as_ref(), None, |keys| self.series.index.numbers(keys)))?;
        let mut lengths = Vec::new();
        if self.bytes_of_lines && !columns.rows().is_empty() {
            let counted = RowSelection::of_rows(columns.rows());
            chunk.with_location(chunk.records.visit_lines(&counted, &mut |_, line| lengths.push(line.len())))?;
        }
        self.windows.split_rows(chunk, columns.rows(), |positions, range| {
            let mut add = |series, amounts| self.series.add(self.windows.points, series, range, amounts);
            if self.bytes_of_lines {
                positions.for_each(|at| add(series.get(at), (1, lengths[at])));
            } else {
                series.count(positions, |series, rows| add(series, (rows, 0)));
            }
        })?;
        Ok(columns.deferred())
    }

    pub(super) fn finish(self) -> (PartialData, BucketBounds) {
        let ((keys, counts), mut table) = (self.series.index.inside.into_parts(), CountTable::default());
        if let Some(mut distinct) = self.distinct {
            let counted = keys
                .iter()
                .zip(counts)
                .filter_map(|(key, counts)| (!counts.into_runs(1, false).is_empty()).then_some(key));
            distinct.add(counted.map(fingerprint).collect());
            return (PartialData::Fingerprints(distinct.set.into_list()), BucketBounds::default());
        }
        for (series, counts) in counts.into_iter().enumerate() {
            table.push(keys.get(series), |out| counts.append_to(self.windows.points.count, self.bytes_of_lines, out));
        }
        (PartialData::Counts(table), self.series.index.bounds)
    }
}

/// A segment's result lists the labels and the runs of each series. A run is three numbers: its distance from the previous run, its length
/// and its count. Most of them take one byte.
impl SegmentOperator for WindowCounter {
    fn begin_segment(&mut self, points: EvalPoints) {
        self.set_aside = Some((std::mem::replace(&mut self.windows.points, points), std::mem::take(&mut self.series)));
        self.by_stream = PerStreamCache::default();
    }

    fn end_segment(&mut self) -> Vec<u8> {
        let (points, series) = self.set_aside.take().expect("a segment was begun");
        let count = std::mem::replace(&mut self.windows.points, points).count;
        let (keys, counts) = std::mem::replace(&mut self.series, series).index.inside.into_parts();
        self.by_stream = PerStreamCache::default();
        let series = counts.into_iter().enumerate().filter_map(|(series, counts)| {
            let (mut numbers, mut end) = (Vec::new(), 0);
            for ((first, past), amount) in counts.into_runs(count, self.bytes_of_lines) {
                numbers.extend([u64::from(first - end), u64::from(past - first), amount]);
                end = past;
            }
            (!numbers.is_empty()).then(|| (pairs_of(keys.get(series)).collect::<Vec<_>>(), numbers))
        });
        encode(&series.collect::<Vec<_>>())
    }

    fn add_segment(&mut self, encoded: &[u8], shift: PointShift) -> Result<(), QueryError> {
        for (labels, numbers) in decode_result::<Vec<(NameValuePairs, Vec<u64>)>>(encoded)? {
            let series = self.series.index.number(&key_of(labels.iter().map(|(name, value)| (&**name, &**value))));
            let mut end = 0;
            for [gap, length, amount] in numbers.as_chunks().0 {
                let first = end + *gap as u32;
                end = first + *length as u32;
                let amounts = if self.bytes_of_lines { (1, *amount as usize) } else { (*amount as usize, 0) };
                if let Some(range) = shift.apply((first, end)) {
                    self.series.add(self.windows.points, series, range, amounts);
                }
            }
        }
        Ok(())
    }
}
