//! Runs the pipeline of a metric query, and aggregates unwrapped values per series and sliding window.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use millpond_base::id::ShardId;
use millpond_base::label::Labels;
use millpond_base::limits::{QUERY_BYTES_MAX, QUERY_NUMBERS_MAX};
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary};
use millpond_block::selection::RowSelection;

use super::chunk::OpenChunk;
use super::count::{keeps, labels_bytes};
use super::{ChunkProgress, ScanControl, ScanControlFn};
use crate::ast::{LabelAssignmentValue, LabelGrouping, PipelineStage};
use crate::error::QueryError;
use crate::partial::{PartialAggregateSeries, pairs};
use crate::pipeline::{CompiledUnwrap, LogPipeline, PipelineErrorKind, PipelineInput, ProcessedRecord, RecordLabels};
use crate::plan::{EvalPoints, UnwrapQuery};
use crate::range::{
    PartialAggregate, PartialAggregateKind, PointRange, SeriesAggregates, UnwrappedSample, points_covering,
};

/// Returns true if any stage needs the line.
pub(super) fn needs_lines(stages: &[PipelineStage]) -> bool {
    stages.iter().any(|stage| match stage {
        PipelineStage::Filter(_)
        | PipelineStage::Json(_)
        | PipelineStage::Logfmt { .. }
        | PipelineStage::Pattern(_)
        | PipelineStage::Regexp(_)
        | PipelineStage::Unpack
        | PipelineStage::LineFormat(_) => true,
        PipelineStage::LabelFormat(formats) => {
            formats.iter().any(|format| matches!(format.source, LabelAssignmentValue::Template(_)))
        }
        PipelineStage::Labels(_) | PipelineStage::Drop(_) | PipelineStage::Keep(_) | PipelineStage::Decolorize => false,
    })
}

/// Runs the pipeline on each row that is in one of the query's sliding windows, and calls `each` for those that pass. Returns the number of
/// rows handled.
///
/// The rows must have passed the pipeline's leading line and label filters, and include all metadata. If `lines` is false, every line is
/// treated as empty.
pub(super) fn process(
    pipeline: &LogPipeline,
    rows: &DecodedRows,
    lines: bool,
    run: impl Fn(i64) -> Option<PointRange>,
    control: ScanControlFn<'_>,
    mut each: impl FnMut(usize, PointRange, ProcessedRecord<'_>) -> Result<(), QueryError>,
) -> Result<usize, QueryError> {
    let mut metadata: Vec<(&str, &str)> = Vec::new();
    for row in 0..rows.len() {
        let Some(run) = run(rows.timestamp(row)) else { continue };
        match control() {
            ScanControl::Continue => {}
            ScanControl::Pause => return Ok(row),
            ScanControl::Stop => return Err(QueryError::Cancelled),
        }
        metadata.clear();
        metadata.extend(rows.metadata(row));
        let line = if lines { rows.line(row) } else { "" };
        let record =
            PipelineInput { timestamp: rows.timestamp(row), line, labels: rows.stream(row), metadata: &metadata };
        if let Some(processed) = pipeline.run(&record) {
            each(row, run, processed)?;
        }
    }
    Ok(rows.len())
}

/// Removes the first `done` rows.
pub(super) fn skip_rows(mut rows: RowSelection, done: usize) -> RowSelection {
    let mut at = 0;
    rows.retain(|_| {
        at += 1;
        at > done
    });
    rows
}

/// Returns the labels of the series that a record belongs to.
///
/// # Errors
/// `QueryError::Pipeline` if the record has `__error__` set. The error is ignored if it cannot affect the result: the query groups with
/// `by`, the record has all of those labels, and the error did not come from `unwrap`.
pub(super) fn series_of(fields: &RecordLabels<'_>, grouping: Option<&LabelGrouping>) -> Result<Labels, QueryError> {
    let has_all = |names: &[String]| names.iter().all(|name| fields.get(name).is_some());
    let has_group_labels = matches!(grouping, Some(LabelGrouping::By(names)) if has_all(names));
    if let Some(error) =
        fields.error().filter(|error| !has_group_labels || *error == PipelineErrorKind::Sample.as_str())
    {
        return Err(QueryError::Pipeline { error: error.to_owned(), series: fields.to_labels().to_string() });
    }
    let kept = fields.iter().filter(|(name, ..)| grouping.is_none_or(|grouping| keeps(grouping, name)));
    Ok(Labels::new(kept.map(|(name, value, _)| (name, value))))
}

/// Aggregates the values that `unwrap` extracts from one shard's records, per series and sliding window.
pub(super) struct UnwrapAggregator {
    shard: ShardId,
    pipeline: LogPipeline,
    unwrap: CompiledUnwrap,
    lines: bool,
    fold_kind: PartialAggregateKind,
    window: i64,
    points: EvalPoints,
    grouping: Option<LabelGrouping>,
    series: BTreeMap<Labels, SeriesAggregates>,
    bytes: usize,
    numbers: usize,
}

impl UnwrapAggregator {
    pub(super) fn new(query: &UnwrapQuery, shard: ShardId) -> Result<Self, QueryError> {
        Ok(Self {
            shard,
            pipeline: LogPipeline::new(&query.logs.stages)?,
            unwrap: CompiledUnwrap::new(&query.unwrap)?,
            lines: needs_lines(&query.logs.stages),
            fold_kind: query.keep,
            window: query.window,
            points: query.points,
            grouping: query.grouping.clone(),
            series: BTreeMap::new(),
            bytes: 0,
            numbers: 0,
        })
    }

    pub(super) fn may_hold(&self, chunk: &RecordsSummary) -> bool {
        chunk.overlaps(&self.points.covered_range(self.window))
    }

    pub(super) fn pipeline(&self) -> &LogPipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Aggregates the matching records of a chunk.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        control: ScanControlFn<'_>,
    ) -> Result<ChunkProgress, QueryError> {
        let mut rows = chunk.select_rows(&self.points.covered_range(self.window))?;
        let matched = rows.len() as u64;
        chunk.apply_line_filters(&self.pipeline, &mut rows)?;
        chunk.apply_stored_filters(&self.pipeline, &mut rows)?;
        Ok(ChunkProgress { matched, remaining: self.process_rows(chunk, rows, control)? })
    }

    /// Aggregates rows that passed the pipeline's leading line and label filters. Returns the rows that are still unprocessed.
    pub(super) fn process_rows(
        &mut self,
        chunk: &OpenChunk<'_>,
        rows: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        if rows.is_empty() {
            return Ok(rows);
        }
        let done =
            self.fold(&chunk.decode_rows(&rows, ColumnProjection { lines: self.lines, metadata: true })?, control)?;
        Ok(skip_rows(rows, done))
    }

    /// Runs the remaining stages and aggregates the rows that pass. Returns the number of rows handled. `rows` must include all metadata.
    fn fold(&mut self, rows: &DecodedRows, control: ScanControlFn<'_>) -> Result<usize, QueryError> {
        let Self { pipeline, unwrap, series, bytes, numbers, .. } = self;
        let run = |timestamp| points_covering(self.points, self.window, timestamp);
        let done =
            process(pipeline, rows, self.lines, run, control, |row, run, ProcessedRecord { mut fields, .. }| {
                let Some(value) = unwrap.read(&mut fields, self.grouping.as_ref()) else { return Ok(()) };
                let labels = series_of(&fields, self.grouping.as_ref())?;
                let (timestamp, offset) = (rows.timestamp(row), rows.offset(row));
                let sample = UnwrappedSample { timestamp, shard: self.shard.0, offset, value };
                let folds = series.entry(labels).or_insert_with_key(|labels| {
                    *bytes += labels_bytes(labels);
                    SeriesAggregates::new()
                });
                match folds.entry(run) {
                    Entry::Occupied(mut held) => {
                        let (before, counted) = (held.get().bytes(), held.get().buffered_samples());
                        held.get_mut().add(sample);
                        *bytes += held.get().bytes().saturating_sub(before);
                        *numbers += held.get().buffered_samples() - counted;
                    }
                    Entry::Vacant(entry) => {
                        let fold = entry.insert(PartialAggregate::new(self.fold_kind, sample));
                        *bytes += fold.bytes();
                        *numbers += fold.buffered_samples();
                    }
                }
                Ok(())
            })?;
        if self.numbers > QUERY_NUMBERS_MAX {
            return Err(QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX });
        }
        if self.bytes > QUERY_BYTES_MAX { Err(QueryError::Memory { max: QUERY_BYTES_MAX }) } else { Ok(done) }
    }

    pub(super) fn finish(self) -> Vec<PartialAggregateSeries> {
        let series = |(labels, folds): (Labels, SeriesAggregates)| PartialAggregateSeries {
            labels: pairs(&labels),
            folds: folds.into_iter().collect(),
        };
        self.series.into_iter().map(series).collect()
    }
}
