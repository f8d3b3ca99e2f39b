//! Chooses the partitions of one stage. The number of series is not known in advance, so each pass is sized by the one before it, and a
//! pass that does not fit is repeated with fewer series.
//!
//! A top list guesses its buckets from the bounds of a sample. The next pass reads those buckets and collects the bounds of all others,
//! which mostly rule them out. The sample decides only the order in which buckets are read, so the result is exact.

use millpond_base::limits::{PARTITION_BUCKETS_MAX, PARTITIONS_MAX};

use crate::ast::LabelGrouping;
use crate::partition::{BucketBounds, BucketUse, HASHES, SeriesPartition};

/// By this factor a partition shrinks if it does not fit.
const NARROWING: u64 = 4;
/// A top list first reads one in this many buckets, those with the highest bounds.
const FIRST_BUCKETS: usize = 4_096;
/// The sample is the last of this many parts of the window.
const SAMPLE_PARTS: i64 = 64;
/// By this factor the number of buckets grows while others remain.
const WIDENING: usize = 16;
/// The query's memory for each bucket, so that the bounds of eight concurrent reads take half of it.
const BYTES_PER_BUCKET: usize = 64;

#[derive(Debug)]
pub(super) struct PassPlanner {
    start: u64,
    width: u64,
    /// Keeps the width below the last one that failed, for a while. The size of a message or a scan may have been the cause.
    width_max: u64,
    buckets: BucketUse,
    /// The number of buckets to read next.
    candidates: usize,
    is_sampling: bool,
    only_fingerprints: bool,
}

impl PassPlanner {
    /// `is_large` says that all series together are known not to fit.
    pub(super) fn new(is_large: bool) -> Self {
        let width = if is_large { HASHES / NARROWING } else { HASHES };
        Self {
            start: 0,
            width,
            width_max: HASHES,
            buckets: BucketUse::None,
            candidates: 0,
            is_sampling: false,
            only_fingerprints: false,
        }
    }

    /// For a stage that needs only the number of series.
    pub(super) fn with_fingerprints() -> Self {
        Self { only_fingerprints: true, ..Self::new(false) }
    }

    /// Begins with a pass that collects only the bounds of a sample, for a query with this much memory.
    pub(super) fn with_bounds(bytes: usize) -> Self {
        let buckets: usize = 1 << (bytes / BYTES_PER_BUCKET).clamp(8, PARTITION_BUCKETS_MAX).ilog2();
        let candidates = buckets.div_ceil(FIRST_BUCKETS);
        Self {
            start: HASHES,
            width: 0,
            width_max: 0,
            buckets: BucketUse::Bound(vec![0; buckets / 8]),
            candidates,
            is_sampling: true,
            only_fingerprints: false,
        }
    }

    /// Returns the part of a window that this pass reads.
    pub(super) fn window(&self, whole: i64) -> i64 {
        if self.is_sampling { (whole / SAMPLE_PARTS).max(1) } else { whole }
    }

    /// Takes the buckets that are being read out of the bounds of this pass. Their other partitions need no bounds.
    pub(super) fn accept_bounds(&mut self, bounds: &mut BucketBounds) {
        if !self.is_sampling
            && let BucketUse::Bound(bits) = &mut self.buckets
        {
            bounds.remove(bits);
            self.buckets = BucketUse::Only(std::mem::take(bits));
        }
    }

    pub(super) fn partition(&self, labels: Option<LabelGrouping>) -> Option<SeriesPartition> {
        let hashes = self.start..self.start + self.width;
        (self.width < HASHES || self.buckets != BucketUse::None || self.only_fingerprints).then(|| SeriesPartition {
            labels,
            hashes,
            buckets: self.buckets.clone(),
            only_fingerprints: self.only_fingerprints,
        })
    }

    /// Returns false if the partition is too small to be the cause of a failure.
    pub(super) fn narrow(&mut self) -> bool {
        // Bounds only save passes, so a query without room for them does without.
        if self.is_sampling {
            *self = Self::new(true);
            return true;
        }
        (self.width, self.width_max) = (self.width / NARROWING, self.width / 2);
        self.width >= HASHES / PARTITIONS_MAX
    }

    /// Moves on from a pass that took `used` bytes to one that should take `wanted`. Returns false after the last one.
    pub(super) fn advance(&mut self, used: usize, wanted: usize) -> bool {
        self.start += self.width;
        let left = HASHES - self.start;
        self.width_max = (self.width_max + self.width_max / 8).min(HASHES);
        let fitting = (self.width as f64 * wanted as f64 / used.max(1) as f64) as u64;
        let passes = left.div_ceil(fitting.min(self.width_max).max(HASHES / PARTITIONS_MAX));
        self.width = left.div_ceil(passes.max(1));
        left > 0
    }

    /// Starts over with the highest buckets that were not read yet. Returns false if no bound `suffices`.
    pub(super) fn next_buckets(&mut self, bounds: &mut BucketBounds, suffices: impl Fn(f64) -> bool) -> bool {
        let buckets = match (bounds.take_highest(self.candidates, suffices), self.is_sampling) {
            (bits, true) => bits.map_or_else(|| self.buckets.clone(), BucketUse::Bound),
            (Some(bits), false) => BucketUse::Only(bits),
            (None, false) => return false,
        };
        *self = Self { buckets, candidates: self.candidates * WIDENING, ..Self::new(false) };
        true
    }
}
