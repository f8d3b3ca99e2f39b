//! Tests of the compaction policy.

use proptest::prelude::*;

use super::*;

const HOUR: i64 = 3_600_000_000_000;
const SIZES: CompactionThresholds = CompactionThresholds { first: 32, full: 128, segments: 100, bundled: 4 };

fn policy() -> CompactionPolicy {
    CompactionPolicy::new(SIZES, None, None)
}

/// Builds segments from pairs of raw size and hour of the newest record.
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

/// Returns the indexes of the first and last segment to compact.
fn next(policy: &CompactionPolicy, of: &[(u64, i64)], busy: bool) -> Option<(u64, u64)> {
    policy.next(&segments(of), busy).map(|(from, to)| (from.0 / 10, to.0 / 10))
}

#[test]
fn a_window_is_bundled_once_it_has_ended_and_is_compacted() {
    let next = |of: &[(u64, i64)], later| policy().next_bundle(&segments(of), later);
    assert_eq!(next(&[(128, 1), (128, 2)], 0), None, "the window can still grow");
    assert_eq!(next(&[(128, 1), (40, 2), (1, 25)], 0), Some(0..2));
    assert_eq!(next(&[(128, 1), (128, 2)], 1), Some(0..2));
    assert_eq!(next(&[(40, 1), (40, 2), (128, 25), (1, 49)], 0), Some(2..3), "the first window awaits compaction");
    assert_eq!(next(&[(40, 1), (40, 2)], 101), Some(0..2), "its compaction was missed");
    assert_eq!(next(&[(31, 1), (1, 25)], 101), None, "small segments are left for compaction");
}

#[test]
fn no_compaction_or_bundle_spans_skipped_offsets() {
    let mut gapped = segments(&[(8, 1); 6]);
    gapped.remove(2);
    assert_eq!(policy().next(&gapped, false), Some((Offset(0), Offset(19))));
    assert_eq!(policy().bundle_len(&gapped), 2);
    let scattered: Vec<_> = segments(&[(8, 1); 300]).into_iter().step_by(2).collect();
    assert_eq!(policy().next(&scattered, true), None);
}

#[test]
fn a_bundle_is_limited_by_its_segment_count_and_the_retention_size() {
    assert_eq!(policy().next_bundle(&segments(&[(128, 1); 5]), 0), Some(0..4));
    let retained = CompactionPolicy::new(SIZES, None, Some(8 * 300));
    assert_eq!(retained.next_bundle(&segments(&[(128, 1); 5]), 0), Some(0..2));
}

#[test]
fn adjacent_segments_are_compacted_once_they_reach_a_target_size() {
    let policy = policy();
    assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2)], false), None);
    assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2), (8, 3), (8, 3)], false), Some((0, 3)));
    assert_eq!(next(&policy, &[(40, 1), (40, 1), (16, 2), (16, 3)], false), None, "large segments skip the first tier");
    assert_eq!(
        next(&policy, &[(40, 1), (40, 1), (8, 2), (40, 3)], false),
        Some((0, 3)),
        "the second tier has priority"
    );
    assert_eq!(next(&policy, &[(128, 1), (127, 1)], false), None);
    assert_eq!(next(&policy, &[(8, 1), (8, 1), (8, 2), (8, 3), (8, 3)], true), None, "the node is busy");
}

#[test]
fn a_run_that_cannot_grow_is_compacted_below_the_target() {
    let policy = policy();
    assert_eq!(next(&policy, &[(8, 1), (8, 23), (8, 24)], false), Some((0, 1)), "the day is over");
    assert_eq!(next(&policy, &[(200, 1), (8, 1), (8, 1), (200, 1)], false), Some((1, 2)));
    assert_eq!(next(&policy, &[(16, 23), (8, 24)], false), None);
}

#[test]
fn a_short_retention_age_shortens_the_windows() {
    let kept = |hours: u64| CompactionPolicy::new(SIZES, Some(Duration::from_secs(hours * 3_600)), None);
    let of = [(70, 1), (70, 2), (70, 9)];
    assert_eq!(next(&kept(999), &of, false), Some((0, 1)));
    assert_eq!(next(&kept(80), &of, false), Some((0, 1)));
    assert_eq!(next(&kept(8), &of, false), None);
    assert_eq!(next(&CompactionPolicy::new(SIZES, Some(Duration::ZERO), None), &of, false), None);
}

#[test]
fn a_small_retention_size_keeps_segments_small() {
    let of = [(50, 1), (50, 1), (50, 1)];
    assert_eq!(next(&CompactionPolicy::new(SIZES, None, Some(800)), &of, false), Some((0, 1)));
    assert_eq!(next(&CompactionPolicy::new(SIZES, None, Some(80)), &of, false), None);
}

#[test]
fn with_too_many_segments_the_smallest_are_compacted_even_when_busy() {
    let policy = CompactionPolicy::new(CompactionThresholds { segments: 11, ..SIZES }, None, None);
    let mut of: Vec<(u64, i64)> = (0..12).map(|day| (if day < 3 { 9 } else { 2 }, 24 * day)).collect();
    assert_eq!(next(&policy, &of, true), Some((3, 2 + limits::COMPACTION_SEGMENTS_MIN as u64)));
    of.pop();
    assert_eq!(next(&policy, &of, false), None);
    let large: Vec<(u64, i64)> = (0..12).map(|day| (200, 24 * day)).collect();
    assert_eq!(next(&policy, &large, false), None, "the segments are already full size");
}

proptest! {
    /// Checks write amplification for any sequence of segment sizes and late records.
    #[test]
    fn no_record_is_compacted_more_than_twice_and_few_small_segments_remain(
        heads in prop::collection::vec((1_u64..60, 0_i64..4), 1..200),
    ) {
        let policy = policy();
        // For each segment: its size, its newest hour, and the most times that any of its records was compacted.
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
