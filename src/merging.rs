//! Which sealed segments of a shard become one: larger ones compress better, hold whole streams together, and are fewer.
//!
//! The leader decides, as a pure function of what it is told, and a shard's log makes it what every replica does. Segments
//! below a size are merged with their neighbours as soon as they reach it together: first to the lesser of two sizes, later
//! to the greater. So every byte is written three times at most, once by its seal and by two merges, however the heads were
//! cut. The large heads of a busy shard skip the first merge, which would gain little. Where nothing can be added any more to what
//! lies between, it is merged as it is.
//!
//! Retention drops whole segments. So only those are neighbours whose newest records lie in the same window of time: a day,
//! or less where records are kept for a short time; and sizes are less where few bytes are kept. Windows lie fixed; one that
//! began with its oldest segment would move with every merge. Late records do not matter, since the newest decides. Only
//! where segments are too many by far do windows and sizes not count.

use std::time::Duration;

use crate::entry::SegmentMeta;
use crate::id::Offset;
use crate::limits;

/// Sizes that merges work towards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Raw bytes that a segment has after its first merge.
    pub first: u64,
    /// Raw bytes at which a segment is left as it is.
    pub full: u64,
    /// Segments of one shard past which they are merged whatever else there is to do.
    pub segments: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { first: limits::MERGED_BYTES.0, full: limits::MERGED_BYTES.1, segments: limits::SEGMENTS_PER_SHARD }
    }
}

/// When segments are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    sizes: Sizes,
    /// In nanoseconds.
    window: i64,
}

impl Policy {
    /// For records that are kept for a time and up to so many bytes of a shard, or for ever.
    #[must_use]
    pub fn new(sizes: Sizes, age: Option<Duration>, shard_bytes: Option<u64>) -> Self {
        let part = age.map_or(limits::MERGE_WINDOW, |age| age / limits::MERGES_KEPT);
        let window = part.min(limits::MERGE_WINDOW).as_nanos().max(1);
        let most = shard_bytes.map_or(u64::MAX, |bytes| bytes / u64::from(limits::MERGES_KEPT));
        let sizes = Sizes { first: sizes.first.min(most), full: sizes.full.min(most), ..sizes };
        Self { sizes, window: i64::try_from(window).expect("at most a day") }
    }

    /// The first and the last offset of the segments to merge next; `None` where there are none. `segments` are those of a
    /// shard, in the order of their offsets. While the node is `busy` they wait, unless they are too many.
    #[must_use]
    pub fn next(&self, segments: &[SegmentMeta], busy: bool) -> Option<(Offset, Offset)> {
        let many = segments.len() > self.sizes.segments;
        if busy && !many {
            return None;
        }
        let Sizes { first, full, .. } = self.sizes;
        let due = self
            .run(segments, full, full, true)
            .or_else(|| self.run(segments, first / limits::MERGE_GROWTH_LEAST + 1, first, false));
        let run = due.or_else(|| if many { self.least(segments) } else { None })?;
        Some((run.first()?.from, run.last()?.to))
    }

    /// The oldest neighbours `below` a size that reach `size` together, or to which nothing can be added any more.
    fn run<'s>(&self, segments: &'s [SegmentMeta], below: u64, size: u64, ends: bool) -> Option<&'s [SegmentMeta]> {
        let window = |segment: &SegmentMeta| segment.max_timestamp.div_euclid(self.window);
        let neighbours =
            |a: &SegmentMeta, b: &SegmentMeta| a.raw_bytes < below && b.raw_bytes < below && window(a) == window(b);
        let newest = segments.last()?.to;
        segments.chunk_by(neighbours).find_map(|run| {
            let mut bytes = 0;
            let reaches = run.iter().take(limits::MERGE_SEGMENTS_MAX).position(|segment| {
                bytes += segment.raw_bytes;
                bytes >= size
            });
            let ended = ends && run.last().is_some_and(|last| last.to < newest);
            let full = run.len() >= limits::MERGE_SEGMENTS_MAX;
            let count = match reaches {
                Some(last) => last + 1,
                None if ended || full => run.len().min(limits::MERGE_SEGMENTS_MAX),
                None => 0,
            };
            (count > 1).then(|| &run[..count])
        })
    }

    /// A few neighbours, those of the fewest bytes.
    fn least<'s>(&self, segments: &'s [SegmentMeta]) -> Option<&'s [SegmentMeta]> {
        let bytes = |run: &[SegmentMeta]| run.iter().map(|segment| segment.raw_bytes).sum::<u64>();
        let least = segments.windows(limits::MERGE_SEGMENTS_LEAST).min_by_key(|run| bytes(run))?;
        (bytes(least) <= 2 * self.sizes.full).then_some(least)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000_000_000;
    const SIZES: Sizes = Sizes { first: 32, full: 128, segments: 100 };

    fn policy() -> Policy {
        Policy::new(SIZES, None, None)
    }

    /// Segments of so many raw bytes, and with a newest record of that hour.
    fn segments(of: &[(u64, i64)]) -> Vec<SegmentMeta> {
        let meta = |(at, (raw_bytes, hour)): (u64, &(u64, i64))| SegmentMeta {
            from: Offset(at * 10),
            to: Offset(at * 10 + 9),
            bytes: *raw_bytes,
            hash: 0,
            digest: 0,
            min_timestamp: i64::MIN,
            max_timestamp: hour * HOUR,
            raw_bytes: *raw_bytes,
        };
        (0..).zip(of).map(meta).collect()
    }

    /// The segments that are merged, by their places.
    fn next(policy: &Policy, of: &[(u64, i64)], busy: bool) -> Option<(u64, u64)> {
        policy.next(&segments(of), busy).map(|(from, to)| (from.0 / 10, to.0 / 10))
    }

    #[test]
    fn neighbours_are_merged_once_they_reach_a_size_together() {
        let policy = policy();
        assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2)], false), None);
        assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2), (8, 3), (8, 3)], false), Some((0, 3)));
        assert_eq!(
            next(&policy, &[(40, 1), (40, 1), (16, 2), (16, 3)], false),
            None,
            "large heads wait for the greater size"
        );
        assert_eq!(next(&policy, &[(40, 1), (40, 1), (8, 2), (40, 3)], false), Some((0, 3)), "the greater size first");
        assert_eq!(next(&policy, &[(128, 1), (127, 1)], false), None);
        assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2), (8, 3), (8, 3)], true), None, "there is more to do");
    }

    #[test]
    fn what_nothing_can_be_added_to_is_merged_as_it_is() {
        let policy = policy();
        assert_eq!(next(&policy, &[(8, 1), (8, 23), (8, 24)], false), Some((0, 1)), "the day is over");
        assert_eq!(next(&policy, &[(200, 1), (8, 1), (8, 1), (200, 1)], false), Some((1, 2)));
        assert_eq!(next(&policy, &[(16, 23), (8, 24)], false), None);
    }

    #[test]
    fn where_records_are_kept_for_a_short_time_windows_are_shorter() {
        let kept = |hours: u64| Policy::new(SIZES, Some(Duration::from_secs(hours * 3_600)), None);
        let of = [(70, 1), (70, 2), (70, 9)];
        assert_eq!(next(&kept(999), &of, false), Some((0, 1)));
        assert_eq!(next(&kept(80), &of, false), Some((0, 1)));
        assert_eq!(next(&kept(8), &of, false), None);
        assert_eq!(next(&Policy::new(SIZES, Some(Duration::ZERO), None), &of, false), None);
    }

    #[test]
    fn where_few_bytes_are_kept_segments_stay_small() {
        let of = [(50, 1), (50, 1), (50, 1)];
        assert_eq!(next(&Policy::new(SIZES, None, Some(800)), &of, false), Some((0, 1)));
        assert_eq!(next(&Policy::new(SIZES, None, Some(80)), &of, false), None);
    }

    #[test]
    fn where_segments_are_too_many_the_smallest_neighbours_are_merged_at_any_time() {
        let policy = Policy::new(Sizes { segments: 11, ..SIZES }, None, None);
        let mut of: Vec<(u64, i64)> = (0..12).map(|day| (if day < 3 { 9 } else { 2 }, 24 * day)).collect();
        assert_eq!(next(&policy, &of, true), Some((3, 2 + limits::MERGE_SEGMENTS_LEAST as u64)));
        of.pop();
        assert_eq!(next(&policy, &of, false), None);
        let large: Vec<(u64, i64)> = (0..12).map(|day| (200, 24 * day)).collect();
        assert_eq!(next(&policy, &large, false), None, "they are as large as they get");
    }

    proptest! {
        /// Whatever heads are cut, with whatever late records.
        #[test]
        fn no_record_is_merged_more_than_twice_and_few_small_segments_stay(
            heads in prop::collection::vec((1_u64..60, 0_i64..4), 1..200),
        ) {
            let policy = policy();
            // Per segment its size, its newest hour, and how often the most travelled of its records was merged.
            let mut held: Vec<(u64, i64, u32)> = Vec::new();
            for (at, (bytes, late)) in (0..).zip(&heads) {
                held.push((*bytes, at / 4 - late, 0));
                let sizes = |held: &[(u64, i64, u32)]| held.iter().map(|s| (s.0, s.1)).collect::<Vec<_>>();
                while let Some((from, to)) = next(&policy, &sizes(&held), false) {
                    let run = usize::try_from(from).unwrap()..=usize::try_from(to).unwrap();
                    let of = &held[run.clone()];
                    let merged = (
                        of.iter().map(|s| s.0).sum(),
                        of.iter().map(|s| s.1).max().unwrap(),
                        of.iter().map(|s| s.2).max().unwrap() + 1,
                    );
                    prop_assert!(merged.2 <= 2 && merged.0 < 2 * SIZES.full);
                    held.splice(run, [merged]);
                }
            }
            let small = held.iter().rev().take_while(|segment| segment.0 < SIZES.full).count();
            prop_assert!(small <= 2 * 4 + 2 * 32, "{held:?}");
        }
    }
}
