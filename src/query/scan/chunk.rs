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
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary};
use millpond_block::selection::RowSelection;
use millpond_block::value_keys::ValueKey;

use super::source::ChunkSource;
use super::stream_filter::StreamFilter;
use crate::error::QueryError;
use crate::pipeline::{ChunkFilters, LogPipeline};
use crate::split::OffsetRange;

/// If a query reads more tenants of one chunk, looking up each costs about as much as reading it.
const TENANTS_LOOKED_UP_MAX: usize = 32;

/// A chunk whose Bloom filters may yet rule it out. If a filter cannot be read, the chunk is read in full, which reports any damage that
/// affects the result.
pub(super) struct UnreadChunk<'a> {
    pub(super) source: &'a ChunkSource,
    pub(super) streams: &'a mut StreamFilter,
}

impl UnreadChunk<'_> {
    /// Returns true if `look_up` finds something for any tenant whose streams the query reads.
    fn any_tenant(&mut self, look_up: impl Fn(TenantSalt) -> Result<bool, BlockError>) -> bool {
        let mut tenants: Vec<&str> = Vec::new();
        for stream in self.source.streams() {
            if !tenants.contains(&&*stream.tenant) && self.streams.visible_from(stream).is_some() {
                tenants.push(&stream.tenant);
                if tenants.len() > TENANTS_LOOKED_UP_MAX || look_up(TenantSalt::of(&stream.tenant)).unwrap_or(true) {
                    return true;
                }
            }
        }
        false
    }
}

impl ChunkFilters for UnreadChunk<'_> {
    fn may_contain_ids(&mut self, ids: &IdBloomKeys) -> bool {
        let source = self.source;
        self.any_tenant(|tenant| match source {
            ChunkSource::Head(batch) => batch.may_contain(ids, tenant),
            ChunkSource::Sealed(block) => ids.may_be_in(block, block.len(), tenant),
        })
    }

    fn may_contain_value(&mut self, value: ValueKey) -> bool {
        let source = self.source;
        self.any_tenant(|tenant| match source {
            ChunkSource::Head(batch) => batch.may_contain_value(value, tenant),
            ChunkSource::Sealed(block) => value.may_be_in(block, block.len(), tenant),
        })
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
}

impl OpenChunk<'_> {
    /// Adds the chunk's location to a block error.
    pub(super) fn with_location<T>(&self, outcome: Result<T, BlockError>) -> Result<T, QueryError> {
        outcome.map_err(|error| self.source.query_error(self.shard, &error))
    }

    /// Selects the rows within a time range and the scan's offsets that belong to the queried streams and are not hidden by retention.
    pub(super) fn select_rows(&self, time: &RangeInclusive<i64>) -> Result<RowSelection, QueryError> {
        let mut rows = self.select_rows_by_time(time)?;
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
        self.visible_from.iter().flatten().all(|from| *from <= self.span.min_timestamp)
    }

    /// Removes the rows that fail the pipeline's leading line filters.
    pub(super) fn apply_line_filters(&self, pipeline: &LogPipeline, rows: &mut RowSelection) -> Result<(), QueryError> {
        let filters = pipeline.leading_line_filters();
        if rows.is_empty() || filters.is_empty() {
            Ok(())
        } else {
            self.with_location(filters.filter_rows(&self.records, rows))
        }
    }

    pub(super) fn decode_rows(
        &self,
        rows: &RowSelection,
        projection: ColumnProjection,
    ) -> Result<DecodedRows, QueryError> {
        self.with_location(self.records.read(rows, projection))
    }
}
