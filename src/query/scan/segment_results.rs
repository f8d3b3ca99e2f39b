//! Takes a segment's counts or partial aggregates from the result cache, or records them while the scan reads the segment.
//!
//! The evaluation times of a range query lie on a grid, given by the step and its phase. What a segment contributes at one such time does
//! not depend on the query's start and end, so the key omits them. The value lists the times that were computed, and serves any query for
//! which the segment affects no others. An instant query has no grid. It shares the totals of segments that lie wholly in its window.
//!
//! Retention cutoffs move with the clock, so the key omits them too. It says which filters hide their streams in the whole segment. A
//! segment that a cutoff falls into is not cached. The key has the version of the delete requests, because erasing changes no digest.

use std::cmp::Reverse;
use std::sync::Arc;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{RaftIndex, ShardId};
use millpond_base::limits::RESULT_CACHE_REFUSALS_MAX;
use millpond_base::mutant;
use millpond_base::retention::HiddenRecordsFilter;

use super::windows::{PointShift, SlidingWindows};
use crate::error::QueryError;
use crate::partial::ResultCacheCounts;
use crate::plan::{CountQuery, EvalPoints, ShardOperation, ShardRequest, UnwrapQuery, decode, encode};
use crate::result_cache::{ResultKey, ResultStore};

/// A scan operator whose results can be kept per segment.
pub(super) trait SegmentOperator {
    /// Sets the results so far aside, and continues with empty ones at `points`, which extend those of the query.
    fn begin_segment(&mut self, points: EvalPoints);

    /// Returns the results since [`SegmentOperator::begin_segment`], encoded, and restores the earlier ones.
    fn end_segment(&mut self) -> Vec<u8>;

    /// Adds the output of [`SegmentOperator::end_segment`] to the results.
    fn add_segment(&mut self, encoded: &[u8], shift: PointShift) -> Result<(), QueryError>;
}

/// The start and the number of the evaluation times of a cached value. They precede the operator's result in it.
type ComputedPoints = (i64, u32);

/// The segment whose results are being recorded.
struct Recording {
    key: ResultKey,
    points: EvalPoints,
    last_offset: u64,
}

/// One scan's use of the result cache.
pub(super) struct SegmentResults {
    store: Arc<dyn ResultStore>,
    query: Arc<[u8]>,
    windows: SlidingWindows,
    /// The cutoffs of the filters for hidden records, latest first. Those that apply to a segment are therefore a prefix.
    cutoffs: Vec<i64>,
    recording: Option<Recording>,
    /// The number of results in a row that the cache has refused.
    refusals: u32,
    counts: ResultCacheCounts,
}

impl SegmentResults {
    /// Returns `None` if the results of `request` are not cached. Those that keep every sample or need partitions are too large.
    pub(super) fn new(
        request: &ShardRequest,
        shard: ShardId,
        deleted: RaftIndex,
        store: Arc<dyn ResultStore>,
    ) -> Option<Self> {
        let mut want = request.want.partition().is_none().then(|| request.want.clone())?;
        let (points, window) = match &mut want {
            ShardOperation::Numbers(UnwrapQuery { keep, .. }) if keep.buffers_samples() => return None,
            ShardOperation::Counts(CountQuery { points, window, .. })
            | ShardOperation::Numbers(UnwrapQuery { points, window, .. }) => (points, window),
            ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => return None,
        };
        let windows = SlidingWindows { points: *points, window: *window };
        (*points, *window) = match points.count {
            1 => (EvalPoints { start: 0, step: 0, count: 0 }, 0),
            _ => (EvalPoints { start: points.start.rem_euclid(points.step), step: points.step, count: 0 }, *window),
        };
        let mut hidden: Vec<&HiddenRecordsFilter> = request.hidden.iter().collect();
        hidden.sort_by_key(|filter| Reverse(filter.before));
        let filters: Vec<_> = hidden.iter().map(|filter| (&filter.tenant, &filter.matchers)).collect();
        Some(Self {
            store,
            query: encode(&(shard, &request.tenant, request.tenant_label, filters, deleted, want)).into(),
            windows,
            cutoffs: hidden.iter().map(|filter| filter.before).collect(),
            recording: None,
            refusals: 0,
            counts: ResultCacheCounts::default(),
        })
    }

    pub(super) fn counts(&self) -> ResultCacheCounts {
        self.counts
    }

    /// Called before the scan opens a segment, all of whose offsets it must want. Returns true if the segment's results came from the
    /// cache. Otherwise the scan must read all of the segment before any later offset.
    pub(super) fn enter(
        &mut self,
        segment: &SegmentMeta,
        operator: &mut dyn SegmentOperator,
    ) -> Result<bool, QueryError> {
        let Some(key) = self.key(segment) else {
            self.counts.misses += 1;
            return Ok(false);
        };
        if let Some(value) = self.store.get(&key) {
            let (computed, result) = split_value(&value)?;
            if let Some(shift) = self.shift(segment, computed) {
                self.counts.hits += 1;
                return operator.add_segment(result, shift).map(|()| true);
            }
        }
        self.counts.misses += 1;
        if self.refusals < RESULT_CACHE_REFUSALS_MAX {
            let points = self.points_to_compute(segment);
            operator.begin_segment(points);
            self.recording = Some(Recording { key, points, last_offset: segment.to.0 });
        }
        Ok(false)
    }

    /// Called when the scan has read all records before offset `next`. Caches the results of a segment that this completes.
    pub(super) fn advance_to(&mut self, next: u64, operator: &mut dyn SegmentOperator) -> Result<(), QueryError> {
        let Some(Recording { key, points, .. }) = self.recording.take_if(|open| open.last_offset < next) else {
            return Ok(());
        };
        let result = operator.end_segment();
        let is_stored = self.store.offer(key, &join_value((points.start, points.count), &result));
        self.refusals = if is_stored { 0 } else { self.refusals + 1 };
        operator.add_segment(&result, PointShift { by: 0, count: self.windows.points.count })
    }

    /// Returns `None` if the segment's results depend on the exact time of the query.
    fn key(&self, segment: &SegmentMeta) -> Option<ResultKey> {
        let covered = self.windows.covered();
        let is_inside = covered.contains(&segment.min_timestamp) && covered.contains(&segment.max_timestamp);
        let hiding = self.cutoffs.partition_point(|before| *before > segment.max_timestamp);
        let is_cut =
            self.cutoffs.get(hiding).is_some_and(|before| *before > segment.min_timestamp.max(*covered.start()));
        (!is_cut && (is_inside || self.windows.points.count > 1)).then(|| ResultKey {
            segment: [segment.from.0, segment.to.0, segment.digest as u64],
            hiding,
            query: Arc::clone(&self.query),
        })
    }

    /// Returns the query's evaluation times, and the later ones whose windows also contain records of the segment, which a refresh will
    /// need. It adds at most as many as the query has, and none if that would take records that the query does not read.
    fn points_to_compute(&self, segment: &SegmentMeta) -> EvalPoints {
        let SlidingWindows { points, window } = self.windows;
        if points.count == 1 || segment.max_timestamp > points.end() {
            return points;
        }
        let reach = segment.max_timestamp.saturating_add(window - 1).saturating_sub(points.end());
        let more = (reach / points.step).clamp(0, i64::from(points.count)) as u32;
        let extended = EvalPoints { count: points.count + more, ..points };
        let length = points.step.checked_mul(i64::from(extended.count));
        if length.and_then(|length| points.start.checked_add(length)).is_some() { extended } else { points }
    }

    /// Returns how cached evaluation times map to those of the query, or `None` if one is missing at which the segment has records.
    fn shift(&self, segment: &SegmentMeta, (start, count): ComputedPoints) -> Option<PointShift> {
        let SlidingWindows { points, window } = self.windows;
        if points.count == 1 {
            return Some(PointShift { by: 0, count: 1 });
        }
        let [start, step, window] = [start, points.step, window].map(i128::from);
        let (before, after) = (start - step, start + step * i128::from(count));
        let has_start = before < i128::from(points.start.max(segment.min_timestamp));
        let has_end = after > i128::from(points.end()) || after - window >= i128::from(segment.max_timestamp);
        let by = i64::try_from((start - i128::from(points.start)) / step).ok()?;
        (has_start && has_end || mutant!(CachedResultTakenForComplete))
            .then_some(PointShift { by, count: points.count })
    }
}

fn join_value((start, count): ComputedPoints, result: &[u8]) -> Vec<u8> {
    [&start.to_le_bytes()[..], &count.to_le_bytes(), result].concat()
}

fn split_value(value: &[u8]) -> Result<(ComputedPoints, &[u8]), QueryError> {
    let split = || {
        let (start, rest) = value.split_first_chunk()?;
        let (count, result) = rest.split_first_chunk()?;
        Some(((i64::from_le_bytes(*start), u32::from_le_bytes(*count)), result))
    };
    split().ok_or_else(|| QueryError::Codec {
        what: CACHED.to_owned(),
        version: None,
        why: "it is too short".to_owned(),
    })
}

const CACHED: &str = "cached result";

/// Decodes what an operator encoded in [`SegmentOperator::end_segment`].
pub(super) fn decode_result<T: serde::de::DeserializeOwned>(encoded: &[u8]) -> Result<T, QueryError> {
    decode(CACHED, encoded)
}
