//! Aggregates the values that `unwrap` extracts from one shard's records, per series and sliding window.

use std::collections::btree_map::Entry;
use std::mem::replace;

use millpond_base::id::ShardId;
use millpond_base::limits::QUERY_NUMBERS_MAX;
use millpond_block::rows::{ColumnProjection, RecordsSummary};
use millpond_block::selection::RowSelection;

use super::chunk::OpenChunk;
use super::partition_index::{PartitionIndex, is_inside};
use super::segment_results::{SegmentOperator, decode_result};
use super::windows::{PointShift, SlidingWindows, needs_lines, series_key, skip_rows};
use super::{ChunkProgress, ScanControlFn};
use crate::ast::LabelGrouping;
use crate::error::QueryError;
use crate::partial::PartialAggregateSeries;
use crate::partition::{BucketBounds, SeriesPartition};
use crate::pipeline::{ColumnarPlan, CompiledUnwrap, LogPipeline, ProcessedRecord};
use crate::plan::{EvalPoints, UnwrapQuery, encode};
use crate::range::{PartialAggregate, PartialAggregateKind, PointRange, SeriesAggregates, UnwrappedSample};
use crate::series::{key_of, pairs_of};

/// From this many consecutive values of one series on, adding them at once is faster.
const VALUES_AT_ONCE_MIN: usize = 32;

/// The partial aggregates of one series. Consecutive samples mostly fall in the same windows, so the latest aggregate is kept at hand.
#[derive(Default)]
struct SeriesState {
    latest: Option<(PointRange, PartialAggregate)>,
    earlier: SeriesAggregates,
}

impl SeriesState {
    /// Makes the aggregate of `range` the latest. Returns true if it is new, in which case it starts with `sample`.
    fn switch_to(&mut self, range: PointRange, kind: PartialAggregateKind, sample: UnwrappedSample) -> bool {
        self.earlier.extend(self.latest.take());
        let (aggregate, is_new) = match self.earlier.entry(range) {
            Entry::Occupied(known) => (known.remove(), false),
            Entry::Vacant(_) => (PartialAggregate::new(kind, sample), true),
        };
        self.latest = Some((range, aggregate));
        is_new
    }
}

/// The partial aggregates of all series.
struct Aggregates {
    kind: PartialAggregateKind,
    index: PartitionIndex<SeriesState>,
    /// The memory that the aggregates use, in bytes.
    held: usize,
    samples: usize,
}

impl Aggregates {
    fn new(kind: PartialAggregateKind, partition: Option<&SeriesPartition>) -> Self {
        Self { kind, index: PartitionIndex::new(partition), held: 0, samples: 0 }
    }

    fn bytes(&self) -> usize {
        self.index.bytes() + self.held
    }

    /// Merges a partial aggregate into those of a series.
    fn merge(&mut self, series: u32, range: PointRange, aggregate: PartialAggregate) {
        let SeriesState { latest, earlier } = self.index.inside.value_mut(series);
        self.held += match latest {
            None => latest.insert((range, aggregate)).1.bytes(),
            Some((own, known)) if *own == range => known.merge_measured(&aggregate),
            Some(_) => match earlier.entry(range) {
                Entry::Occupied(mut known) => known.get_mut().merge_measured(&aggregate),
                Entry::Vacant(place) => place.insert(aggregate).bytes(),
            },
        };
    }

    fn finish(self) -> (Vec<PartialAggregateSeries>, BucketBounds) {
        let (keys, states) = self.index.inside.into_parts();
        let series = states.into_iter().enumerate().filter_map(|(series, SeriesState { latest, earlier })| {
            let (latest, mut folds) = (latest?, Vec::with_capacity(earlier.len() + 1));
            folds.extend(earlier);
            folds.insert(folds.partition_point(|(range, _)| *range < latest.0), latest);
            let mut labels = Vec::with_capacity(1);
            labels.extend(pairs_of(keys.get(series)).map(|(name, value)| (name.to_owned(), value.to_owned())));
            Some(PartialAggregateSeries { labels, folds })
        });
        (series.collect(), self.index.bounds)
    }

    #[inline]
    fn add(&mut self, series: u32, range: PointRange, sample: UnwrappedSample) {
        let Some(state) = self.index.value_or_bound(series, sample.value) else { return };
        let is_latest = state.latest.as_ref().is_some_and(|(latest, _)| *latest == range);
        let is_new = !is_latest && state.switch_to(range, self.kind, sample);
        let (_, aggregate) = state.latest.as_mut().expect("the series has an aggregate for the range");
        self.held += if is_new { aggregate.bytes() } else { aggregate.add(sample) };
        self.samples += 1;
    }

    /// Adds values whose positions the aggregates do not need to a series inside the partition.
    fn add_values(&mut self, series: u32, range: PointRange, values: &[f64]) {
        let (one_by_one, at_once) = values.split_at(if values.len() < VALUES_AT_ONCE_MIN { values.len() } else { 1 });
        for value in one_by_one {
            self.add(series, range, UnwrappedSample { timestamp: 0, shard: 0, offset: 0, value: *value });
        }
        if !at_once.is_empty() {
            let (_, aggregate) = self.index.inside.value_mut(series).latest.as_mut().expect("a value was just added");
            self.held += aggregate.add_values(at_once);
            self.samples += at_once.len();
        }
    }
}

pub(super) struct UnwrapAggregator {
    shard: ShardId,
    pipeline: LogPipeline,
    unwrap: CompiledUnwrap,
    plan: ColumnarPlan,
    lines: bool,
    windows: SlidingWindows,
    grouping: Option<LabelGrouping>,
    aggregates: Aggregates,
    /// While one segment is aggregated separately, the query's own evaluation times and aggregates.
    set_aside: Option<(EvalPoints, Aggregates)>,
}

impl UnwrapAggregator {
    pub(super) fn new(query: &UnwrapQuery, shard: ShardId) -> Result<Self, QueryError> {
        let unwrap = CompiledUnwrap::new(&query.unwrap)?;
        let pipeline = LogPipeline::of_metric(&query.logs.stages, Some(&unwrap), query.grouping.as_ref())?;
        Ok(Self {
            shard,
            plan: ColumnarPlan::for_metric(&pipeline, Some(&unwrap), query.grouping.as_ref()),
            pipeline,
            unwrap,
            lines: needs_lines(&query.logs.stages),
            windows: SlidingWindows { points: query.points, window: query.window },
            grouping: query.grouping.clone(),
            aggregates: Aggregates::new(query.keep, query.partition.as_ref()),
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
        self.aggregates.bytes() + self.set_aside.as_ref().map_or(0, |(_, all)| all.bytes()) + self.plan.bytes()
    }

    /// Aggregates the matching records of a chunk.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        control: ScanControlFn<'_>,
    ) -> Result<ChunkProgress, QueryError> {
        let mut rows = chunk.select_rows(&self.windows.covered())?;
        let matched = rows.len() as u64;
        chunk.apply_leading_filters(&self.pipeline, &mut self.plan, &mut rows)?;
        if !rows.is_empty() {
            rows = self.aggregate_on_columns(chunk, &rows)?;
        }
        Ok(ChunkProgress { matched, remaining: self.process_rows(chunk, rows, control)? })
    }

    /// Aggregates the rows that the pipeline can process on columns. Returns those that it must process one by one.
    fn aggregate_on_columns(&mut self, chunk: &OpenChunk<'_>, rows: &RowSelection) -> Result<RowSelection, QueryError> {
        let Self { pipeline, unwrap, plan, aggregates, .. } = self;
        let mut columns = chunk.with_location(plan.run(pipeline, &chunk.records, rows))?;
        if columns.rows().is_empty() {
            return Ok(columns.deferred());
        }
        let values = chunk.with_location(columns.unwrap(unwrap))?;
        let series =
            columns.series(self.grouping.as_ref(), Some(unwrap.label()), |keys| aggregates.index.numbers(keys));
        let (series, rows) = (chunk.with_location(series)?, columns.rows());
        if aggregates.kind.needs_positions() && !rows.is_empty() {
            let times = chunk.with_location(chunk.records.timestamps())?;
            let (offsets, shard) = (chunk.with_location(chunk.records.offsets())?, self.shard.0);
            self.windows.split_rows(chunk, rows, |positions, range| {
                for at in positions {
                    let (timestamp, offset) = (times[rows[at] as usize], offsets[rows[at] as usize]);
                    aggregates.add(
                        series.get(at),
                        range,
                        UnwrappedSample { timestamp, shard, offset, value: values[at] },
                    );
                }
            })?;
        } else {
            self.windows.split_rows(chunk, rows, |positions, range| {
                series.group(
                    positions,
                    &values,
                    #[inline(always)]
                    |series, values| {
                        if is_inside(series) {
                            aggregates.add_values(series, range, values);
                        } else {
                            values.iter().for_each(|value| aggregates.index.bounds.add(series, *value));
                        }
                    },
                );
            })?;
        }
        Ok(columns.deferred())
    }

    /// Runs the pipeline on rows that passed its leading filters, and aggregates them. Returns the rows that are still unprocessed.
    pub(super) fn process_rows(
        &mut self,
        chunk: &OpenChunk<'_>,
        rows: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        let mut done = 0;
        if !rows.is_empty() {
            let decoded = chunk.decode_rows(&rows, ColumnProjection { lines: self.lines, metadata: true })?;
            let Self { pipeline, unwrap, aggregates, grouping, .. } = self;
            done = self.windows.process(pipeline, &decoded, self.lines, control, |row, range, processed| {
                let ProcessedRecord { mut fields, .. } = processed;
                let Some(value) = unwrap.read(&mut fields, grouping.as_ref()) else { return Ok(()) };
                let series = aggregates.index.number(&series_key(&fields, grouping.as_ref())?);
                let (timestamp, offset) = (decoded.timestamp(row), decoded.offset(row));
                aggregates.add(series, range, UnwrappedSample { timestamp, shard: self.shard.0, offset, value });
                Ok(())
            })?;
        }
        if self.aggregates.kind.buffers_samples() && self.aggregates.samples > QUERY_NUMBERS_MAX {
            return Err(QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX });
        }
        Ok(skip_rows(rows, done))
    }

    pub(super) fn finish(self) -> (Vec<PartialAggregateSeries>, BucketBounds) {
        self.aggregates.finish()
    }
}

impl SegmentOperator for UnwrapAggregator {
    fn begin_segment(&mut self, points: EvalPoints) {
        let empty = Aggregates::new(self.aggregates.kind, None);
        self.set_aside = Some((replace(&mut self.windows.points, points), replace(&mut self.aggregates, empty)));
    }

    fn end_segment(&mut self) -> Vec<u8> {
        let (points, aggregates) = self.set_aside.take().expect("a segment was begun");
        self.windows.points = points;
        encode(&replace(&mut self.aggregates, aggregates).finish().0)
    }

    fn add_segment(&mut self, encoded: &[u8], shift: PointShift) -> Result<(), QueryError> {
        for PartialAggregateSeries { labels, folds } in decode_result::<Vec<_>>(encoded)? {
            let series = self.aggregates.index.number(&key_of(labels.iter().map(|(name, value)| (&**name, &**value))));
            for (range, aggregate) in folds {
                if let Some(range) = shift.apply(range) {
                    self.aggregates.merge(series, range, aggregate);
                }
            }
        }
        Ok(())
    }
}
