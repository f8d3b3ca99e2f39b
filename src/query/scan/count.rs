//! Counts records or line bytes per series in sliding windows.

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_base::label::Labels;
use millpond_base::limits::QUERY_BYTES_MAX;
use millpond_block::minutes::MINUTE;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use millpond_block::selection::RowSelection;
use millpond_block::{GroupByFields, GroupByLine, TemplateVariableSpan};

use super::chunk::OpenChunk;
use super::sample::{needs_lines, process, series_of, skip_rows};
use super::stream_filter::PerStreamCache;
use super::{ChunkProgress, ScanControlFn};
use crate::ast::LabelGrouping;
use crate::error::QueryError;
use crate::partial::{CountSeries, pairs};
use crate::pipeline::{LeadingLabelFilterOutcome, LogPipeline, PipelineInput, matches_any_name, visible_name};
use crate::plan::{CountQuery, EvalPoints};
use crate::range::{PointRange, points_covering, points_covering_with_span};

/// A conservative estimate of the memory used by a series, excluding its labels and counts.
const SERIES_BYTES: usize = 256;

/// Merges a record's stream labels and metadata into one label set. A field that collides with a label gets the suffix `_extracted`.
pub fn merged_labels<'a>(labels: &'a Labels, metadata: impl Iterator<Item = (&'a str, &'a str)>) -> Labels {
    let fields = metadata.map(|(name, value)| (visible_name(labels, name).into(), Box::from(value)));
    let labels = labels.iter().map(|(name, value)| (Box::from(name), Box::from(value)));
    Labels::new::<Box<str>, Box<str>>(labels.chain(fields))
}

/// Returns true if the grouping keeps this label.
pub(super) fn keeps(grouping: &LabelGrouping, name: &str) -> bool {
    match grouping {
        LabelGrouping::By(names) => names.iter().any(|wanted| wanted == name),
        LabelGrouping::Without(names) => names.iter().all(|unwanted| unwanted != name),
    }
}

/// Returns the labels of the group that a series belongs to.
pub fn group_labels(grouping: &LabelGrouping, labels: &Labels) -> Labels {
    Labels::new(labels.iter().filter(|(name, _)| keeps(grouping, name)))
}

/// A count for each evaluation step, stored as a difference array, so a record takes two updates however many windows contain it.
enum StepCounts {
    /// Unsorted pairs of an evaluation step and the change in the count at that step.
    Sparse(Vec<(u32, i64)>),
    /// The change in the count at every evaluation step.
    Dense(Vec<i64>),
}

impl StepCounts {
    /// Adds `amount` to the count of each evaluation step in `first..past`.
    fn add(&mut self, points: u32, first: u32, past: u32, amount: i64) {
        if let Self::Sparse(differences) = self
            && differences.len() * 2 > points as usize
        {
            let mut dense = vec![0; points as usize];
            differences.iter().for_each(|(point, difference)| dense[*point as usize] += difference);
            *self = Self::Dense(dense);
        }
        match self {
            Self::Sparse(differences) => {
                differences.push((first, amount));
                if past < points {
                    differences.push((past, -amount));
                }
            }
            Self::Dense(dense) => {
                dense[first as usize] += amount;
                if past < points {
                    dense[past as usize] -= amount;
                }
            }
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Sparse(differences) => differences.capacity() * size_of::<(u32, i64)>(),
            Self::Dense(dense) => dense.len() * size_of::<i64>(),
        }
    }

    /// Returns the count at each evaluation step.
    fn counts(self, points: u32) -> impl Iterator<Item = u64> {
        let dense = match self {
            Self::Dense(dense) => dense,
            Self::Sparse(differences) => {
                let mut dense = vec![0; points as usize];
                differences.iter().for_each(|(point, difference)| dense[*point as usize] += difference);
                dense
            }
        };
        dense.into_iter().scan(0_i64, |sum, difference| {
            *sum += difference;
            Some(u64::try_from(*sum).expect("prefix sums are never negative"))
        })
    }
}

/// The record and byte counts of one series at each evaluation step.
struct SeriesCounts {
    labels: Labels,
    records: StepCounts,
    /// The total line bytes at each evaluation step, if the query counts bytes.
    bytes: Option<StepCounts>,
}

impl SeriesCounts {
    /// Adds a number of records and their line bytes to each evaluation step in a range.
    fn add(&mut self, points: u32, (first, past): PointRange, records: usize, bytes: usize) {
        self.records.add(points, first, past, i64::try_from(records).expect("a block's row count fits in an i64"));
        if let Some(tally) = &mut self.bytes {
            tally.add(points, first, past, i64::try_from(bytes).expect("a size in memory fits in an i64"));
        }
    }

    fn held_bytes(&self) -> usize {
        labels_bytes(&self.labels) + self.records.bytes() + self.bytes.as_ref().map_or(0, StepCounts::bytes)
    }

    /// Returns the record or byte count at each evaluation step whose window contains a record.
    fn points(self, points: u32) -> Vec<(u32, u64)> {
        let records = (0..points).zip(self.records.counts(points));
        match self.bytes {
            None => records.filter(|(_, count)| *count > 0).collect(),
            Some(bytes) => {
                let both = records.zip(bytes.counts(points));
                both.filter(|((_, count), _)| *count > 0).map(|((point, _), bytes)| (point, bytes)).collect()
            }
        }
    }
}

pub(super) struct WindowCounter {
    pipeline: LogPipeline,
    /// Whether the query needs the text of the lines, so that they must be decoded.
    lines: bool,
    bytes_of_lines: bool,
    window: i64,
    points: EvalPoints,
    grouping: Option<LabelGrouping>,
    series: Vec<SeriesCounts>,
    indexes: BTreeMap<Labels, u32>,
    /// Caches the index of the series that each stream's records count toward, if their metadata does not affect grouping.
    by_stream: PerStreamCache<u32>,
}

impl WindowCounter {
    pub(super) fn new(query: &CountQuery) -> Result<Self, QueryError> {
        Ok(Self {
            pipeline: LogPipeline::new(&query.logs.stages)?,
            lines: query.bytes || needs_lines(&query.logs.stages),
            bytes_of_lines: query.bytes,
            window: query.window,
            points: query.points,
            grouping: query.grouping.clone(),
            series: Vec::new(),
            indexes: BTreeMap::new(),
            by_stream: PerStreamCache::default(),
        })
    }

    pub(super) fn may_hold(&self, chunk: &RecordsSummary) -> bool {
        chunk.overlaps(&self.points.covered_range(self.window))
    }

    pub(super) fn pipeline(&self) -> &LogPipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        self.series.iter().map(SeriesCounts::held_bytes).sum()
    }

    /// Counts the matching records of a chunk.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        control: ScanControlFn<'_>,
    ) -> Result<ChunkProgress, QueryError> {
        let taken = match self.count_by_minute(chunk)? {
            Some(matched) => ChunkProgress { matched, remaining: RowSelection::default() },
            None => self.read_rows(chunk, control)?,
        };
        if self.bytes() > QUERY_BYTES_MAX { Err(QueryError::Memory { max: QUERY_BYTES_MAX }) } else { Ok(taken) }
    }

    fn read_rows(&mut self, chunk: &OpenChunk<'_>, control: ScanControlFn<'_>) -> Result<ChunkProgress, QueryError> {
        let mut rows = chunk.select_rows(&self.points.covered_range(self.window))?;
        let matched = rows.len() as u64;
        chunk.apply_line_filters(&self.pipeline, &mut rows)?;
        if rows.is_empty() || self.pipeline.needs_only_stored_data() && self.count_by_stored_labels(chunk, &rows)? {
            return Ok(ChunkProgress { matched, remaining: RowSelection::default() });
        }
        chunk.apply_stored_filters(&self.pipeline, &mut rows)?;
        if rows.is_empty() || self.count_by_variables(chunk, &rows)? {
            return Ok(ChunkProgress { matched, remaining: RowSelection::default() });
        }
        Ok(ChunkProgress { matched, remaining: self.process_rows(chunk, rows, control)? })
    }

    /// Runs the rest of the pipeline on rows that passed its leading line and label filters, and counts them. Returns the rows that are
    /// still unprocessed.
    pub(super) fn process_rows(
        &mut self,
        chunk: &OpenChunk<'_>,
        rows: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        let done =
            self.process(&chunk.decode_rows(&rows, ColumnProjection { lines: self.lines, metadata: true })?, control)?;
        Ok(skip_rows(rows, done))
    }

    /// Counts a block's records from its stored per-minute row counts, without decoding them. This works if all sliding windows are aligned
    /// to minutes and the query depends only on stream labels. Returns the number of matching records, or `None` if it does not work for
    /// this block.
    fn count_by_minute(&mut self, chunk: &OpenChunk<'_>) -> Result<Option<u64>, QueryError> {
        let EvalPoints { start, step, count } = self.points;
        let are_minutes = [start, self.window, if count > 1 { step } else { 0 }].iter().all(|time| time % MINUTE == 0);
        let is_plain = self.pipeline.has_only_line_filters()
            && self.pipeline.leading_line_filters().is_empty()
            && !self.bytes_of_lines;
        if !(are_minutes && is_plain && chunk.has_no_partly_hidden_stream()) || self.common_point_range(chunk).is_some()
        {
            return Ok(None);
        }
        let Self { grouping, series, indexes, by_stream, window, .. } = self;
        if chunk.with_location(chunk.records.has_field(&|name| affects_grouping(grouping.as_ref(), name)))? {
            return Ok(None);
        }
        let mut class = |stream: &Stream| {
            by_stream
                .get_or_insert_with(stream, || index(series, indexes, labels_of(grouping.as_ref(), stream, &[]), false))
        };
        let streams = chunk.records.streams().iter().zip(&chunk.visible_from);
        let classes: Vec<Option<u32>> = streams.map(|(stream, shown)| shown.map(|_| class(stream))).collect();
        let reach = self.points.covered_range(*window);
        let mut seen = 0;
        let mut add = |stream: u32, end: i64, rows: u32| {
            let Some(class) = classes[stream as usize].filter(|_| reach.contains(&end)) else { return };
            seen += u64::from(rows);
            if let Some(run) = points_covering(self.points, *window, end) {
                series[class as usize].add(count, run, rows as usize, 0);
            }
        };
        Ok(chunk.with_location(chunk.records.minutes(&mut add))?.then_some(seen))
    }

    fn process(&mut self, rows: &DecodedRows, control: ScanControlFn<'_>) -> Result<usize, QueryError> {
        let Self { pipeline, series, indexes, grouping, points, .. } = self;
        let run = |timestamp| points_covering(*points, self.window, timestamp);
        process(pipeline, rows, self.lines, run, control, |_, run, processed| {
            let labels = series_of(&processed.fields, grouping.as_ref())?;
            let index = index(series, indexes, labels, self.bytes_of_lines);
            series[index as usize].add(points.count, run, 1, processed.line.len());
            Ok(())
        })
    }

    /// Counts rows without decoding them, for queries that need only timestamps, stream labels and metadata. Returns false without counting
    /// if a record has `__error__` set.
    fn count_by_stored_labels(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<bool, QueryError> {
        let windows = self.common_point_range(chunk);
        let Self { pipeline, grouping, series, indexes, by_stream, bytes_of_lines: bytes, points, .. } = self;
        let (grouping, streams, bytes) = (grouping.as_ref(), chunk.records.streams(), *bytes);
        let mut stored =
            StoredLabelSeriesAssigner { pipeline, grouping, streams, series, indexes, by_stream, bytes, failed: false };
        let Some(windows) = windows else {
            let mut classes = Vec::new();
            chunk.with_location(
                chunk.records.classify(rows, &mut stored, &mut |run, class| classes.push((run, class))),
            )?;
            return if stored.failed { Ok(false) } else { self.add_rows_to_series(chunk, classes).map(|()| true) };
        };
        let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
        let mut add = |class, rows| *counts.entry(class).or_default() += rows;
        chunk.with_location(chunk.records.count(rows, &mut stored, &mut add))?;
        if stored.failed {
            return Ok(false);
        }
        if let Some(run) = windows {
            counts.into_iter().for_each(|(class, rows)| series[class as usize].add(points.count, run, rows, 0));
        }
        Ok(true)
    }

    /// Counts rows for a query with `| json` without parsing every line. Blocks store lines as templates and variables, and only the
    /// variables that affect the filtered or grouped labels are read. Returns false without counting if those cannot be determined or a
    /// line produces an error.
    fn count_by_variables(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<bool, QueryError> {
        let (Some(mut names), Some(LabelGrouping::By(by)), false) =
            (self.pipeline.json_filter_labels(), &self.grouping, self.bytes_of_lines)
        else {
            return Ok(false);
        };
        names.extend(by.iter().cloned());
        if chunk.with_location(chunk.records.has_field(&|name| matches_any_name(&names, name)))? {
            return Ok(false);
        }
        let mut classes = Vec::new();
        let Self { pipeline, grouping, series, indexes, .. } = self;
        let streams = chunk.records.streams();
        let mut found = JsonSeriesAssigner {
            pipeline,
            names: &names,
            grouping: grouping.as_ref(),
            streams,
            series,
            indexes,
            failed: false,
        };
        let mut each = |run, class| classes.push((run, class));
        if !chunk.with_location(chunk.records.classify_lines(rows, &mut found, &mut each))? || found.failed {
            return Ok(false);
        }
        self.add_rows_to_series(chunk, classes)?;
        Ok(true)
    }

    /// If all queried records of a batch or block fall in the same sliding windows, returns the evaluation steps of those windows. Returns
    /// `None` if they differ, or if bytes are counted.
    fn common_point_range(&self, chunk: &OpenChunk<'_>) -> Option<Option<PointRange>> {
        let reach = self.points.covered_range(self.window);
        let (run, within) =
            points_covering_with_span(self.points, self.window, chunk.span.min_timestamp.max(*reach.start()));
        (!self.bytes_of_lines && within.contains(&chunk.span.max_timestamp.min(*reach.end()))).then_some(run)
    }

    /// Counts each range of rows toward the series whose index is paired with it.
    fn add_rows_to_series(&mut self, chunk: &OpenChunk<'_>, classes: Vec<(Range<u32>, u32)>) -> Result<(), QueryError> {
        if let Some(windows) = self.common_point_range(chunk) {
            if let Some(run) = windows {
                let points = self.points.count;
                classes.iter().for_each(|(rows, class)| self.series[*class as usize].add(points, run, rows.len(), 0));
            }
            return Ok(());
        }
        let lines = if self.bytes_of_lines {
            let rows: RowSelection = classes.iter().map(|(rows, _)| rows.clone()).collect();
            Some(chunk.decode_rows(&rows, ColumnProjection { lines: true, metadata: false })?)
        } else {
            None
        };
        let times = chunk.with_location(chunk.records.timestamps())?;
        let mut before = 0;
        for (run, class) in classes {
            let times = &times[run.start as usize..run.end as usize];
            let bytes = |from: usize, to: usize| {
                lines.as_ref().map_or(0, |rows| (before + from..before + to).map(|row| rows.line(row).len()).sum())
            };
            self.add(class, times, bytes);
            before += times.len();
        }
        Ok(())
    }

    /// Counts records toward the series with index `class`, batching consecutive records that fall in the same windows. `bytes(from, to)`
    /// returns the size of the lines in `from..to`.
    fn add(&mut self, class: u32, times: &[i64], bytes: impl Fn(usize, usize) -> usize) {
        let mut from = 0;
        while let Some(time) = times.get(from) {
            let (run, within) = points_covering_with_span(self.points, self.window, *time);
            let alike = times[from..].iter().take_while(|time| within.contains(time)).count();
            if let Some(run) = run {
                self.series[class as usize].add(self.points.count, run, alike, bytes(from, from + alike));
            }
            from += alike;
        }
    }

    pub(super) fn finish(self) -> Vec<CountSeries> {
        let count = self.points.count;
        let mut series: BTreeMap<Labels, Vec<(u32, u64)>> = BTreeMap::new();
        for counts in self.series {
            let labels = counts.labels.clone();
            let points = counts.points(count);
            if !points.is_empty() {
                series.insert(labels, points);
            }
        }
        series.into_iter().map(|(labels, points)| CountSeries { labels: pairs(&labels), points }).collect()
    }
}

/// Assigns records to series by their stream labels and metadata, dropping those that fail a filter on them.
struct StoredLabelSeriesAssigner<'a> {
    pipeline: &'a LogPipeline,
    grouping: Option<&'a LabelGrouping>,
    streams: &'a [Stream],
    series: &'a mut Vec<SeriesCounts>,
    indexes: &'a mut BTreeMap<Labels, u32>,
    by_stream: &'a mut PerStreamCache<u32>,
    bytes: bool,
    /// Set if a record passes the label filters but has `__error__` set. The records must then be counted by running the full pipeline
    /// instead.
    failed: bool,
}

impl GroupByFields for StoredLabelSeriesAssigner<'_> {
    fn uses_field(&self, name: &str) -> bool {
        self.pipeline.reads_field(name) || affects_grouping(self.grouping, name)
    }

    fn may_match(&self, stream: u32, fields: &[(&str, &str)]) -> bool {
        self.pipeline.check_stored_labels(&self.streams[stream as usize].labels, fields)
            != LeadingLabelFilterOutcome::Fails
    }

    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32> {
        let stream = &self.streams[stream as usize];
        match self.pipeline.check_stored_labels(&stream.labels, fields) {
            LeadingLabelFilterOutcome::Fails => None,
            LeadingLabelFilterOutcome::Passes => {
                let Self { grouping, series, indexes, by_stream, bytes, .. } = self;
                let mut find = || index(series, indexes, labels_of(*grouping, stream, fields), *bytes);
                Some(if fields.is_empty() { by_stream.get_or_insert_with(stream, find) } else { find() })
            }
            LeadingLabelFilterOutcome::PassesWithError => {
                self.failed = true;
                None
            }
        }
    }
}

/// Returns the series labels of a record with this stream and metadata.
fn labels_of(grouping: Option<&LabelGrouping>, stream: &Stream, fields: &[(&str, &str)]) -> Labels {
    let whole = merged_labels(&stream.labels, fields.iter().copied());
    match grouping {
        Some(grouping) => group_labels(grouping, &whole),
        None => whole,
    }
}

/// Assigns lines to series for a query with `| json` and label filters, looking only at the varying parts of each line that affect those
/// labels.
struct JsonSeriesAssigner<'a> {
    pipeline: &'a LogPipeline,
    names: &'a [String],
    grouping: Option<&'a LabelGrouping>,
    streams: &'a [Stream],
    series: &'a mut Vec<SeriesCounts>,
    indexes: &'a mut BTreeMap<Labels, u32>,
    /// Set if parsing or filtering a line set `__error__`. The lines must then be counted by running the full pipeline instead.
    failed: bool,
}

impl GroupByLine for JsonSeriesAssigner<'_> {
    fn relevant_variables(&mut self, line: &str, varying: &[TemplateVariableSpan]) -> Option<Vec<usize>> {
        self.pipeline.relevant_variables(self.names, line, varying)
    }

    fn class(&mut self, stream: u32, line: &str) -> Option<u32> {
        let labels = &self.streams[stream as usize].labels;
        let processed = self.pipeline.run(&PipelineInput { timestamp: 0, line, labels, metadata: &[] })?;
        match series_of(&processed.fields, self.grouping) {
            Ok(labels) => Some(index(self.series, self.indexes, labels, false)),
            Err(_) => {
                self.failed = true;
                None
            }
        }
    }
}

/// Returns true if a metadata field with this name affects grouping.
fn affects_grouping(grouping: Option<&LabelGrouping>, name: &str) -> bool {
    match grouping {
        None | Some(LabelGrouping::Without(_)) => true,
        Some(LabelGrouping::By(names)) => matches_any_name(names, name),
    }
}

/// Returns the index of a series, creating the series if needed.
fn index(series: &mut Vec<SeriesCounts>, indexes: &mut BTreeMap<Labels, u32>, labels: Labels, bytes: bool) -> u32 {
    *indexes.entry(labels).or_insert_with_key(|labels| {
        let tally = || StepCounts::Sparse(Vec::new());
        series.push(SeriesCounts { labels: labels.clone(), records: tally(), bytes: bytes.then(tally) });
        u32::try_from(series.len() - 1).expect("bounded by memory")
    })
}

pub(super) fn labels_bytes(labels: &Labels) -> usize {
    SERIES_BYTES + labels.iter().map(|(name, value)| name.len() + value.len() + 64).sum::<usize>()
}
