//! A chunk (a head batch or segment block) that is open for reading. Selects rows by stream and time, and applies the filters that do not
//! need fully decoded records. Errors include the chunk's location.

use std::ops::RangeInclusive;

use millpond_base::id::ShardId;
use millpond_base::label::Labels;
use millpond_block::BlockError;
use millpond_block::bloom::TenantSalt;
use millpond_block::ids::IdBloomKeys;
use millpond_block::minutes::MINUTE;
use millpond_block::records::RecordReader;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use millpond_block::selection::RowSelection;
use millpond_block::value_keys::ValueKey;

use super::IsCancelledFn;
use super::source::ChunkSource;
use super::stream_filter::StreamFilter;
use crate::error::QueryError;
use crate::pipeline::{ChunkFilters, ColumnarPlan, LogPipeline, PipelineInput};
use crate::split::OffsetRange;

/// If a query reads more tenants of one chunk, looking up each costs about as much as reading it.
const TENANTS_LOOKED_UP_MAX: usize = 32;

/// A chunk whose Bloom filters may yet rule it out. If a filter cannot be read, the chunk is read in full, which reports any damage that
/// affects the result.
pub(super) struct UnreadChunk<'a> {
    pub(super) source: &'a ChunkSource,
    pub(super) streams: &'a mut StreamFilter,
}

/// A lookup in one of a chunk's Bloom filters.
#[derive(Clone, Copy)]
enum FilterLookup<'a> {
    Ids(&'a IdBloomKeys),
    Value(ValueKey),
}

impl FilterLookup<'_> {
    fn may_be_in(self, source: &ChunkSource, tenant: TenantSalt) -> Result<bool, BlockError> {
        match (self, source) {
            (Self::Ids(ids), ChunkSource::Head(batch)) => batch.may_contain(ids, tenant),
            (Self::Ids(ids), ChunkSource::Sealed(block)) => ids.may_be_in(block, block.len(), tenant),
            (Self::Value(value), ChunkSource::Head(batch)) => batch.may_contain_value(value, tenant),
            (Self::Value(value), ChunkSource::Sealed(block)) => value.may_be_in(block, block.len(), tenant),
        }
    }

    /// Returns true if the lookup finds something for the tenant of any stream that `is_read` accepts.
    fn for_any_tenant<'s>(
        self,
        source: &ChunkSource,
        streams: impl Iterator<Item = &'s Stream>,
        mut is_read: impl FnMut(&Stream) -> bool,
    ) -> bool {
        let mut tenants: Vec<&str> = Vec::new();
        for stream in streams {
            if !tenants.contains(&&*stream.tenant) && is_read(stream) {
                tenants.push(&stream.tenant);
                if tenants.len() > TENANTS_LOOKED_UP_MAX
                    || self.may_be_in(source, TenantSalt::of(&stream.tenant)).unwrap_or(true)
                {
                    return true;
                }
            }
        }
        false
    }
}

impl UnreadChunk<'_> {
    fn may_contain(&mut self, lookup: FilterLookup<'_>) -> bool {
        lookup.for_any_tenant(self.source, self.source.streams(), |stream| self.streams.visible_from(stream).is_some())
    }
}

impl ChunkFilters for UnreadChunk<'_> {
    fn may_contain_ids(&mut self, ids: &IdBloomKeys) -> bool {
        self.may_contain(FilterLookup::Ids(ids))
    }

    fn may_contain_value(&mut self, value: ValueKey) -> bool {
        self.may_contain(FilterLookup::Value(value))
    }

    fn may_embed_hex_id(&mut self, digits: usize) -> bool {
        let ChunkSource::Sealed(block) = self.source else { return true };
        // The tier has an index of long IDs.
        block.segment.object().is_some() || !block.whole_hex_ids_from().is_ok_and(|from| digits >= from)
    }

    fn any_stream(&mut self, test: &dyn Fn(&Labels) -> bool) -> bool {
        let Self { source, streams } = self;
        source
            .streams()
            .any(|stream| test(&streams.as_queried(stream).labels) && streams.visible_from(stream).is_some())
    }
}

pub(super) struct OpenChunk<'a> {
    pub(super) shard: ShardId,
    pub(super) source: &'a ChunkSource,
    pub(super) span: RecordsSummary,
    pub(super) records: RecordReader,
    /// For each stream, the timestamp before which retention rules hide its records, or `None` if the query excludes the stream.
    pub(super) visible_from: Vec<Option<i64>>,
    /// The offsets that the scan reads, if the chunk also has others.
    pub(super) cut: Option<OffsetRange>,
    /// The rows that delete requests hide.
    pub(super) deleted: RowSelection,
}

impl ChunkFilters for &OpenChunk<'_> {
    fn may_contain_ids(&mut self, ids: &IdBloomKeys) -> bool {
        FilterLookup::Ids(ids).for_any_tenant(self.source, self.visible_streams(), |_| true)
    }

    fn may_contain_value(&mut self, value: ValueKey) -> bool {
        FilterLookup::Value(value).for_any_tenant(self.source, self.visible_streams(), |_| true)
    }

    fn any_stream(&mut self, test: &dyn Fn(&Labels) -> bool) -> bool {
        self.visible_streams().any(|stream| test(&stream.labels))
    }
}

impl OpenChunk<'_> {
    pub(super) fn visible_streams(&self) -> impl Iterator<Item = &Stream> {
        self.records
            .streams()
            .iter()
            .zip(&self.visible_from)
            .filter(|(_, from)| from.is_some())
            .map(|(stream, _)| stream)
    }

    /// Adds the chunk's location to a block error.
    pub(super) fn with_location<T>(&self, outcome: Result<T, BlockError>) -> Result<T, QueryError> {
        outcome.map_err(|error| self.source.query_error(self.shard, &error))
    }

    /// Selects the rows within a time range and the scan's offsets that belong to the queried streams and are neither expired nor deleted.
    pub(super) fn select_rows(&self, time: &RangeInclusive<i64>) -> Result<RowSelection, QueryError> {
        let mut rows = self.select_rows_by_time(time)?;
        if !self.deleted.is_empty() {
            rows = rows.without(&self.deleted);
        }
        if let Some(cut) = self.cut {
            let offsets = self.with_location(self.records.offsets())?;
            rows.retain(|row| cut.contains(offsets[row]));
        }
        Ok(rows)
    }

    fn select_rows_by_time(&self, time: &RangeInclusive<i64>) -> Result<RowSelection, QueryError> {
        if let Some(picked) = self.select_rows_by_minute(time)? {
            return Ok(picked);
        }
        let mut picked = RowSelection::default();
        for (stream, run) in self.records.runs() {
            let Some(from) = self.visible_from[*stream as usize] else { continue };
            let (first, last) = (from.max(*time.start()), *time.end());
            if first <= self.span.min_timestamp && last >= self.span.max_timestamp {
                picked.push(run.clone());
                continue;
            }
            let times = self.with_location(self.records.timestamps())?;
            if self.records.is_time_sorted() {
                let of_run = &times[run.start as usize..run.end as usize];
                let at = |point: usize| run.start + u32::try_from(point).expect("bounded by BLOCK_ROWS_MAX");
                let start = of_run.partition_point(|time| *time < first);
                let end = of_run.partition_point(|time| *time <= last);
                picked.push(at(start)..at(end.max(start)));
            } else {
                let fits = |row: &u32| (first..=last).contains(&times[*row as usize]);
                run.clone().filter(fits).for_each(|row| picked.push(row..row + 1));
            }
        }
        Ok(picked)
    }

    /// Like `select_rows_by_time`, but uses the block's per-minute row counts instead of decoding timestamps. Returns `None` if the range is not
    /// aligned to minutes or the counts cannot be used.
    fn select_rows_by_minute(&self, time: &RangeInclusive<i64>) -> Result<Option<RowSelection>, QueryError> {
        let (after, through) = (time.start().saturating_sub(1), *time.end());
        let is_whole = self.span.min_timestamp > after && self.span.max_timestamp <= through;
        if is_whole || after % MINUTE != 0 || through % MINUTE != 0 || !self.has_no_partly_hidden_stream() {
            return Ok(None);
        }
        let (mut picked, mut next) = (RowSelection::default(), 0);
        let mut pick = |stream: u32, end: i64, rows: u32| {
            if self.visible_from[stream as usize].is_some() && end > after && end <= through {
                picked.push(next..next + rows);
            }
            next += rows;
        };
        Ok(self.with_location(self.records.minutes(&mut pick))?.then_some(picked))
    }

    /// Returns true if, for every stream in this batch or block, the query sees either all of its records or none.
    pub(super) fn has_no_partly_hidden_stream(&self) -> bool {
        self.deleted.is_empty() && self.visible_from.iter().flatten().all(|from| *from <= self.span.min_timestamp)
    }

    /// Removes the rows that fail the pipeline's leading filters.
    pub(super) fn apply_leading_filters(
        &self,
        pipeline: &LogPipeline,
        plan: &mut ColumnarPlan,
        rows: &mut RowSelection,
    ) -> Result<(), QueryError> {
        self.with_location(plan.apply_leading_filters(pipeline, (&self.records, &mut &*self), rows))
    }

    /// Decodes the rows, and passes each to `visit`. Fails with `QueryError::Cancelled` once `stopped` returns true.
    pub(super) fn visit_records(
        &self,
        rows: &RowSelection,
        stopped: IsCancelledFn<'_>,
        mut visit: impl FnMut(&PipelineInput<'_>),
    ) -> Result<(), QueryError> {
        if rows.is_empty() {
            return Ok(());
        }
        let rows = self.decode_rows(rows, ColumnProjection::ALL)?;
        for row in 0..rows.len() {
            if stopped() {
                return Err(QueryError::Cancelled);
            }
            let (metadata, labels): (Vec<_>, _) = (rows.metadata(row).collect(), rows.stream(row));
            visit(&PipelineInput { timestamp: rows.timestamp(row), line: rows.line(row), labels, metadata: &metadata });
        }
        Ok(())
    }

    pub(super) fn decode_rows(
        &self,
        rows: &RowSelection,
        projection: ColumnProjection,
    ) -> Result<DecodedRows, QueryError> {
        self.with_location(self.records.read(rows, projection))
    }
}
