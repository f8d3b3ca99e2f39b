//! An open batch or block. Selects rows by stream and time, and applies the filters that do not need fully decoded records. Errors include
//! the chunk's location.

use std::ops::RangeInclusive;

use millpond_base::id::ShardId;
use millpond_block::minutes::MINUTE;
use millpond_block::picked::Picked;
use millpond_block::records::Records;
use millpond_block::rows::{Projection, Rows, Stream, Summary};
use millpond_block::{BlockError, Sorter};

use super::source::Source;
use crate::error::QueryError;
use crate::pipeline::{Pipeline, Verdict};

pub(super) struct Chunk<'a> {
    pub(super) shard: ShardId,
    pub(super) source: &'a Source,
    pub(super) span: Summary,
    pub(super) records: Records,
    /// For each stream, the earliest visible timestamp, or `None` if the stream is excluded.
    pub(super) shown: Vec<Option<i64>>,
}

impl Chunk<'_> {
    /// Adds the chunk's location to a block error.
    pub(super) fn read<T>(&self, outcome: Result<T, BlockError>) -> Result<T, QueryError> {
        outcome.map_err(|error| self.source.damaged(self.shard, &error))
    }

    /// Selects the visible rows within a time range.
    pub(super) fn pick(&self, time: &RangeInclusive<i64>) -> Result<Picked, QueryError> {
        if let Some(picked) = self.pick_minutes(time)? {
            return Ok(picked);
        }
        let mut picked = Picked::default();
        for (stream, run) in self.records.runs() {
            let Some(from) = self.shown[*stream as usize] else { continue };
            let (first, last) = (from.max(*time.start()), *time.end());
            if first <= self.span.min_timestamp && last >= self.span.max_timestamp {
                picked.push(run.clone());
                continue;
            }
            let times = self.read(self.records.timestamps())?;
            if self.records.ascend() {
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

    /// Like `pick`, but uses the per-minute row counts instead of timestamps. Returns `None` if the range is not aligned to minutes or the
    /// counts cannot be used.
    fn pick_minutes(&self, time: &RangeInclusive<i64>) -> Result<Option<Picked>, QueryError> {
        let (after, through) = (time.start().saturating_sub(1), *time.end());
        let is_whole = self.span.min_timestamp > after && self.span.max_timestamp <= through;
        if is_whole || after % MINUTE != 0 || through % MINUTE != 0 || !self.is_shown() {
            return Ok(None);
        }
        let (mut picked, mut next) = (Picked::default(), 0);
        let mut pick = |stream: u32, end: i64, rows: u32| {
            if self.shown[stream as usize].is_some() && end > after && end <= through {
                picked.push(next..next + rows);
            }
            next += rows;
        };
        Ok(self.read(self.records.minutes(&mut pick))?.then_some(picked))
    }

    /// Returns true if every stream in the chunk is either fully visible or fully excluded.
    pub(super) fn is_shown(&self) -> bool {
        self.shown.iter().flatten().all(|from| *from <= self.span.min_timestamp)
    }

    /// Removes the rows that fail the pipeline's leading line filters.
    pub(super) fn narrow(&self, pipeline: &Pipeline, rows: &mut Picked) -> Result<(), QueryError> {
        let filters = pipeline.leading();
        if rows.is_empty() || filters.is_empty() { Ok(()) } else { self.read(filters.narrow(&self.records, rows)) }
    }

    /// Removes the rows that fail the pipeline's filters on stored labels. Returns true if the remaining rows need no more processing:
    /// there are no other stages, and no row has an error.
    pub(super) fn judge(&self, pipeline: &Pipeline, rows: &mut Picked) -> Result<bool, QueryError> {
        if rows.is_empty() || !pipeline.has_conditions() {
            return Ok(pipeline.is_plain());
        }
        let (mut kept, mut clean) = (Picked::default(), true);
        let mut conditions = Conditions { pipeline, streams: self.records.streams() };
        let mut keep = |run, class| {
            kept.push(run);
            clean &= class != WITH_ERROR;
        };
        self.read(self.records.sort(rows, &mut conditions, &mut keep))?;
        *rows = kept;
        Ok(clean && pipeline.is_judged())
    }

    pub(super) fn rows(&self, rows: &Picked, projection: Projection) -> Result<Rows, QueryError> {
        self.read(self.records.read(rows, projection))
    }
}

/// The class of the rows that pass with an error.
const WITH_ERROR: u32 = 1;

/// Classifies rows by the pipeline's filters on stored labels.
struct Conditions<'a> {
    pipeline: &'a Pipeline,
    streams: &'a [Stream],
}

impl Sorter for Conditions<'_> {
    fn tells(&self, name: &str) -> bool {
        self.pipeline.tells(name)
    }

    fn wants(&self, stream: u32, fields: &[(&str, &str)]) -> bool {
        self.pipeline.verdict(&self.streams[stream as usize].labels, fields) != Verdict::Fails
    }

    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32> {
        match self.pipeline.verdict(&self.streams[stream as usize].labels, fields) {
            Verdict::Fails => None,
            Verdict::Passes => Some(0),
            Verdict::PassesWithError => Some(WITH_ERROR),
        }
    }
}
