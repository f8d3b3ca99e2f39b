//! Chooses the partitions of one stage. The number of series is not known in advance, so each pass is sized by the one before it, and a
//! pass that does not fit is repeated with fewer series.

use millpond_base::limits::{PARTITION_BUCKETS_MAX, PARTITIONS_MAX};

use crate::ast::LabelGrouping;
use crate::partition::{BucketUse, HASHES, SeriesPartition};

/// By this factor a partition shrinks if it does not fit.
const NARROWING: u64 = 4;
/// A pass that collects bounds reads one in this many series, which is enough for a cutoff.
const SAMPLE: u64 = 64;
/// The query's memory for each bucket, so that the bounds of eight concurrent reads take half of it.
const BYTES_PER_BUCKET: usize = 64;

#[derive(Debug)]
pub(super) struct PassPlanner {
    start: u64,
    width: u64,
    /// Keeps the width below the last one that failed, for a while. The size of a message or a scan may have been the cause.
    width_max: u64,
    buckets: BucketUse,
    /// The number of buckets that are read.
    candidates: u64,
}

impl PassPlanner {
    /// `is_large` says that all series together are known not to fit.
    pub(super) fn new(is_large: bool) -> Self {
        let width = if is_large { HASHES / NARROWING } else { HASHES };
        Self { start: 0, width, width_max: HASHES, buckets: BucketUse::None, candidates: 0 }
    }

    /// Begins with a pass that collects bounds, for a query with this much memory.
    pub(super) fn with_bounds(bytes: usize) -> Self {
        let buckets: usize = 1 << (bytes / BYTES_PER_BUCKET).clamp(8, PARTITION_BUCKETS_MAX).ilog2();
        Self {
            width: HASHES / SAMPLE,
            buckets: BucketUse::Bound(buckets),
            candidates: buckets as u64,
            ..Self::new(true)
        }
    }

    pub(super) fn partition(&self, labels: Option<LabelGrouping>) -> Option<SeriesPartition> {
        let hashes = self.start..self.start + self.width;
        (self.width < HASHES).then(|| SeriesPartition { labels, hashes, buckets: self.buckets.clone() })
    }

    /// Returns false if the partition is too small to be the cause of a failure.
    pub(super) fn narrow(&mut self) -> bool {
        (self.width, self.width_max) = (self.width / NARROWING, self.width / 2);
        self.width >= HASHES / PARTITIONS_MAX
    }

    /// Moves on from a pass that took `used` bytes to one that should take `wanted`. Returns false after the last one.
    /// `candidates` has a bit for each bucket, if there are bounds.
    pub(super) fn advance(&mut self, used: usize, wanted: usize, candidates: Vec<u8>) -> bool {
        self.start += self.width;
        let mut thinning = 1.0;
        if !candidates.is_empty() {
            let count: u64 = candidates.iter().map(|bits| u64::from(bits.count_ones())).sum();
            if count == 0 {
                return false;
            }
            thinning = self.candidates as f64 / count as f64;
            (self.candidates, self.buckets) = (count, BucketUse::Only(candidates));
        }
        let left = HASHES - self.start;
        self.width_max = ((self.width_max as f64 * thinning * 1.125) as u64).min(HASHES);
        let fitting = (self.width as f64 * thinning * wanted as f64 / used.max(1) as f64) as u64;
        let passes = left.div_ceil(fitting.min(self.width_max).max(HASHES / PARTITIONS_MAX));
        self.width = left.div_ceil(passes.max(1));
        left > 0
    }
}
