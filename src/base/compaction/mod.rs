//! The compaction policy: chooses which adjacent segments of a shard to combine. Larger segments compress better, keep streams together,
//! and need fewer files.
//!
//! The leader evaluates this pure function, and the Raft log replicates its choice. There are two tiers: small segments are compacted once
//! they add up to the lower target size, and later again to the upper one. Each byte is therefore written at most three times, once by its
//! seal and twice by compaction. The large segments of a busy shard skip the first tier, which would gain little. A run of segments that
//! can no longer grow is compacted even if it is below the target.
//!
//! Retention drops whole segments, so segments are combined only if their newest records are in the same time window. The window is a day,
//! or less if the retention age is short. Likewise, the target sizes shrink if the retention size is small. Windows are aligned to fixed
//! times, because one that started at its oldest segment would move with every compaction. Late records do not matter, since only the
//! newest timestamp counts. Windows and targets are ignored only if a shard has far too many segments.
//!
//! Segments that need no more compaction are bundled. Retention drops whole bundles too, so the same windows and size limit apply. Each
//! replica decides this for itself, and replicas with the same segments form the same bundles.

use std::ops::Range;
use std::time::Duration;

use crate::entry::SegmentMeta;
use crate::id::Offset;
use crate::limits;

/// The thresholds for compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionThresholds {
    /// The uncompressed size, in bytes, to which small segments are first compacted.
    pub first: u64,
    /// The uncompressed size, in bytes, that the second and last compaction aims for. A segment of this size is not compacted further.
    pub full: u64,
    /// A shard with more segments than this is compacted even if the node is busy.
    pub segments: usize,
    /// The maximum number of segments in a bundle, at most `BUNDLE_SEGMENTS_MAX`.
    pub bundled: usize,
}

impl Default for CompactionThresholds {
    fn default() -> Self {
        let (first, full) = limits::COMPACTED_BYTES;
        Self { first, full, segments: limits::SEGMENTS_PER_SHARD, bundled: limits::BUNDLE_SEGMENTS_MAX }
    }
}

/// Decides which segments to compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionPolicy {
    sizes: CompactionThresholds,
    /// The length of a time window, in nanoseconds. Segments are compacted together only if their newest records are in the same window.
    window: i64,
    /// The maximum total file size of a bundle of several segments.
    bundle_bytes: u64,
}

impl CompactionPolicy {
    /// Creates a policy for the given retention age and retention size per shard. `None` means unlimited.
    #[must_use]
    pub fn new(sizes: CompactionThresholds, age: Option<Duration>, shard_bytes: Option<u64>) -> Self {
        let part = age.map_or(limits::COMPACTION_WINDOW, |age| age / limits::RETAINED_SEGMENTS_MIN);
        let window = part.min(limits::COMPACTION_WINDOW).as_nanos().max(1);
        let most = shard_bytes.map_or(u64::MAX, |bytes| bytes / u64::from(limits::RETAINED_SEGMENTS_MIN));
        let sizes = CompactionThresholds { first: sizes.first.min(most), full: sizes.full.min(most), ..sizes };
        Self { sizes, window: i64::try_from(window).expect("a window is at most a day"), bundle_bytes: most }
    }

    /// Returns the first and last offset of the segments to compact next. `segments` must be in offset order. If the node is `busy`,
    /// compaction waits unless there are too many segments.
    #[must_use]
    pub fn next(&self, segments: &[SegmentMeta], busy: bool) -> Option<(Offset, Offset)> {
        let many = segments.len() > self.sizes.segments;
        if busy && !many {
            return None;
        }
        let CompactionThresholds { first, full, .. } = self.sizes;
        let due = self
            .find_run(segments, full, full, true)
            .or_else(|| self.find_run(segments, first / limits::COMPACTION_GROWTH_MIN + 1, first, false));
        let run = due.or_else(|| if many { self.smallest_run(segments) } else { None })?;
        Some((run.first()?.from, run.last()?.to))
    }

    /// Returns the oldest run of `segments` that is ready to be bundled. They must be adjacent, and `later` segments of the shard follow
    /// them.
    ///
    /// A run is ready once it cannot grow and no compaction will change it. A replica that missed a compaction never gets another one, so
    /// it stops waiting when far too many segments follow. Small runs are left for compaction to combine across windows.
    #[must_use]
    pub fn next_bundle(&self, segments: &[SegmentMeta], later: usize) -> Option<Range<usize>> {
        let mut start = 0;
        while start < segments.len() {
            let end = start + self.bundle_len(&segments[start..]);
            let following = segments.len() - end + later;
            let compacts = |pair: &[SegmentMeta]| self.are_combined(&pair[0], &pair[1], self.sizes.full);
            let is_final = !segments[start..segments.len().min(end + 1)].windows(2).any(compacts);
            let raw_bytes: u64 = segments[start..end].iter().map(|segment| segment.raw_bytes).sum();
            if following > 0 && (is_final || following > self.sizes.segments) && raw_bytes >= self.sizes.first {
                return Some(start..end);
            }
            start = end;
        }
        None
    }

    /// Returns how many of the leading segments fit in one bundle, at least one.
    pub fn bundle_len(&self, segments: &[SegmentMeta]) -> usize {
        let mut bytes = 0;
        let fits = |segment: &&SegmentMeta| {
            bytes += segment.bytes;
            bytes <= self.bundle_bytes && self.window_of(segment) == self.window_of(&segments[0])
        };
        let most = &segments[..segments.len().min(self.sizes.bundled)];
        let adjacent = most.chunk_by(|a, b| b.follows(a)).next().unwrap_or_default();
        adjacent.iter().take_while(fits).count().max(1)
    }

    fn window_of(&self, segment: &SegmentMeta) -> i64 {
        segment.max_timestamp.div_euclid(self.window)
    }

    /// Returns whether two adjacent segments belong in one compaction of segments smaller than `below`.
    fn are_combined(&self, a: &SegmentMeta, b: &SegmentMeta, below: u64) -> bool {
        b.follows(a) && a.raw_bytes < below && b.raw_bytes < below && self.window_of(a) == self.window_of(b)
    }

    /// Returns the oldest run of adjacent segments that are each smaller than `below` and together reach `size` bytes or the maximum number
    /// of segments per compaction. With `ends`, a run that can no longer grow also qualifies.
    fn find_run<'s>(
        &self,
        segments: &'s [SegmentMeta],
        below: u64,
        size: u64,
        ends: bool,
    ) -> Option<&'s [SegmentMeta]> {
        let newest = segments.last()?.to;
        segments.chunk_by(|a, b| self.are_combined(a, b, below)).find_map(|run| {
            let mut bytes = 0;
            let reaches = run.iter().take(limits::COMPACTION_SEGMENTS_MAX).position(|segment| {
                bytes += segment.raw_bytes;
                bytes >= size
            });
            let ended = ends && run.last().is_some_and(|last| last.to < newest);
            let full = run.len() >= limits::COMPACTION_SEGMENTS_MAX;
            let count = match reaches {
                Some(last) => last + 1,
                None if ended || full => run.len().min(limits::COMPACTION_SEGMENTS_MAX),
                None => 0,
            };
            (count > 1).then(|| &run[..count])
        })
    }

    /// Returns the `COMPACTION_SEGMENTS_MIN` adjacent segments with the smallest total size, or `None` if even they exceed twice the
    /// largest target size.
    fn smallest_run<'s>(&self, segments: &'s [SegmentMeta]) -> Option<&'s [SegmentMeta]> {
        let bytes = |run: &[SegmentMeta]| run.iter().map(|segment| segment.raw_bytes).sum::<u64>();
        let adjacent = segments.chunk_by(|a, b| b.follows(a));
        let least =
            adjacent.flat_map(|run| run.windows(limits::COMPACTION_SEGMENTS_MIN)).min_by_key(|run| bytes(run))?;
        (bytes(least) <= 2 * self.sizes.full).then_some(least)
    }
}

#[cfg(test)]
mod tests;
