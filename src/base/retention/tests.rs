//! Tests of the retention policy.

use proptest::prelude::*;

use super::*;

const SECOND: i64 = 1_000_000_000;

fn segment(at: u64, newest: i64, bytes: u64) -> SegmentMeta {
    SegmentMeta {
        from: Offset(at * 10),
        to: Offset(at * 10 + 9),
        bytes,
        hash: 0,
        digest: 0,
        min_timestamp: i64::MIN,
        max_timestamp: newest,
        raw_bytes: 0,
    }
}

fn policy(age: Option<u64>, shard_bytes: Option<u64>) -> RetentionPolicy {
    RetentionPolicy { age: age.map(Duration::from_secs), shard_bytes, rules: Vec::new() }
}

#[test]
fn segments_are_dropped_oldest_first_by_age_or_size() {
    let segments =
        [segment(0, 10 * SECOND, 5), segment(1, 30 * SECOND, 5), segment(2, 20 * SECOND, 5), segment(3, 90, 5)];
    let first = |policy: RetentionPolicy, time| policy.first_to_keep(segments.iter(), time).map(|first| first.0);
    assert_eq!(first(policy(Some(20), None), 30_000), None, "exactly at the age limit");
    assert_eq!(first(policy(Some(20), None), 30_001), Some(10));
    assert_eq!(first(policy(Some(20), None), 50_001), Some(40));
    assert_eq!(first(policy(None, Some(20)), u64::MAX), None);
    assert_eq!(first(policy(None, Some(19)), 0), Some(10));
    assert_eq!(first(policy(None, Some(9)), 0), Some(30));
    assert_eq!(first(policy(None, Some(0)), 0), Some(30), "the size limit never drops the newest segment");
    assert_eq!(
        first(policy(Some(20), Some(14)), 30_001),
        Some(20),
        "expired segments count towards the size reduction"
    );
    assert_eq!(first(RetentionPolicy::default(), u64::MAX), None);
}

#[test]
fn shards_that_share_a_limit_drop_the_oldest_segments_of_all() {
    let day = |day: u64| SegmentMeta {
        from: Offset(day),
        to: Offset(day),
        bytes: 10,
        hash: 0,
        digest: 0,
        min_timestamp: day.cast_signed(),
        max_timestamp: day.cast_signed(),
        raw_bytes: 10,
    };
    for (days, budget, kept) in [
        ([vec![1, 2, 3, 4], vec![]], 40, vec![1, 2, 3, 4]),
        ([vec![1, 2, 3, 4], vec![5, 6, 7]], 50, vec![3, 4, 5, 6, 7]),
        ([vec![1, 3, 5, 7], vec![2, 4, 6, 8]], 30, vec![6, 7, 8]),
        ([vec![1, 2], vec![3, 4, 5, 6]], 30, vec![2, 5, 6]),
    ] {
        let mut shards: [Vec<SegmentMeta>; 2] = days.map(|days| days.into_iter().map(day).collect());
        let predicted = settled_sizes(budget, &shards);
        for _ in 0..8 {
            let reported = shards.each_ref().map(|segments| RetainedData::of(segments.iter()));
            for (at, segments) in shards.iter_mut().enumerate() {
                let shard_bytes = Some(shared_limit(budget, segments.iter(), &[reported[1 - at]]));
                let first = RetentionPolicy { shard_bytes, ..Default::default() }.first_to_keep(segments.iter(), 0);
                segments.retain(|segment| first.is_none_or(|first| segment.from >= first));
            }
        }
        let mut left: Vec<u64> = shards.concat().iter().map(|segment| segment.from.0).collect();
        left.sort_unstable();
        assert_eq!(left, kept);
        assert_eq!(predicted, shards.each_ref().map(|segments| RetainedData::of(segments.iter()).bytes));
    }
}

#[test]
fn a_rule_hides_records_older_than_its_age() {
    let rule = RetentionRule { tenant: None, matchers: Vec::new(), age: Duration::from_secs(5) };
    let policy = RetentionPolicy { rules: vec![rule], ..policy(Some(60), None) };
    assert_eq!(policy.hidden(7 * SECOND)[0].before, 2 * SECOND);
    assert_eq!(policy.hidden(7 * SECOND)[1].before, -53 * SECOND);
    assert_eq!(policy.hidden(i64::MIN)[0].before, i64::MIN);
}

proptest! {
    #[test]
    fn exactly_the_expired_or_excess_segments_are_dropped(
        held in prop::collection::vec((0_i64..40, 0_u64..9), 0..12),
        age in prop::option::of(0_u64..40), most in prop::option::of(0_u64..50), now in 0_u64..60,
    ) {
        let segments: Vec<SegmentMeta> =
            (0..).zip(&held).map(|(at, (newest, bytes))| segment(at, newest * SECOND, *bytes)).collect();
        let policy = policy(age, most);
        let first = policy.first_to_keep(segments.iter(), now * 1_000).unwrap_or(Offset(0));
        let (gone, left): (Vec<_>, Vec<_>) = segments.iter().partition(|segment| segment.to < first);
        let oldest = policy.oldest(i64::try_from(now).unwrap() * SECOND).unwrap_or(i64::MIN);
        let bytes = |segments: &[&SegmentMeta]| segments.iter().map(|segment| segment.bytes).sum::<u64>();
        let most = most.unwrap_or(u64::MAX);
        prop_assert!(bytes(&left) <= most || left.len() == 1);
        prop_assert!(left.first().is_none_or(|segment| segment.max_timestamp >= oldest));
        if let Some(last) = gone.last() {
            prop_assert!(last.max_timestamp < oldest || bytes(&left) + last.bytes > most);
        }
        let again = policy.first_to_keep(left.into_iter(), now * 1_000);
        prop_assert_eq!(again, None, "a second pass drops nothing");
    }
}

#[test]
fn a_limit_is_loosened_at_once_and_tightened_only_after_an_unbroken_wait() {
    let limits = |age, bytes| RetentionLimits { age: Some(Duration::from_secs(age)), bytes };
    let (old, typo, delay) = (limits(600, Some(9)), limits(6, None), Duration::from_nanos(100));
    let waiting = AcceptedRetention::at_once(old).advance(typo, 0, delay).advance(typo, 99, delay);
    assert_eq!((waiting.in_force, waiting.pending), (limits(600, None), Some((typo, 0))));
    let accepted = waiting.advance(typo, 100, delay);
    assert_eq!((accepted.in_force, accepted.pending), (typo, None));
    for between in [limits(600, None), limits(5, None)] {
        assert_eq!(waiting.advance(between, 100, delay).advance(typo, 101, delay).pending, Some((typo, 101)));
    }
}

#[test]
fn a_node_with_looser_limits_takes_the_stricter_ones_out_of_force_and_restarts_their_wait() {
    let limits = |age| RetentionLimits { age: Some(Duration::from_secs(age)), bytes: None };
    let held = AcceptedRetention::at_once(limits(6)).hold_back(limits(600), 50);
    assert_eq!((held.in_force, held.pending), (limits(600), Some((limits(6), 50))));
    assert_eq!(held.hold_back(limits(600), 70).pending, Some((limits(6), 70)));
    assert_eq!(held.hold_back(limits(6), 70), held);
}

const HOUR: i64 = 3_600 * SECOND;
const DAY: i64 = 24 * HOUR;

#[test]
fn a_shorter_wait_waits_itself_for_at_most_a_day_and_a_longer_one_can_be_undone() {
    let (day, end) = (limits::RETENTION_FREE_AFTER, nanos(limits::RETENTION_FREE_AFTER));
    let shortened =
        AcceptedDelay::at_once(day * 90).advance(Duration::ZERO, 0, 0).advance(Duration::ZERO, end - 1, end - 1);
    assert_eq!([shortened.in_force, shortened.advance(Duration::ZERO, end, end).in_force], [day, Duration::ZERO]);
    assert_eq!(shortened.advance(day, end - 1, end - 1).advance(Duration::ZERO, end, end).in_force, day);
    let after_outage = AcceptedDelay::default().advance(Duration::ZERO, 3 * end, 0);
    assert_eq!(after_outage.advance(Duration::ZERO, 3 * end + 1, 3 * end + 1).in_force, day);
    let none = AcceptedDelay::at_once(Duration::ZERO);
    assert_eq!(none.advance(day, 0, 0).advance(Duration::ZERO, 1, 1), none);
    assert_eq!(none.advance(day, 0, 0).advance(day, end, end).in_force, day);
}

/// Runs a cluster without limits, whose clock shows each of these spans in turn.
fn watch(spans: impl IntoIterator<Item = (i64, i64)>) -> AcceptedRetention {
    let (limits, delay) = (RetentionLimits::default(), limits::RETENTION_FREE_AFTER);
    let times = spans.into_iter().flat_map(|(from, to)| (from..=to).step_by(60 * SECOND as usize));
    times.fold(AcceptedRetention::at_once(limits), |accepted, now| accepted.advance(limits, now, delay))
}

#[test]
fn a_jump_of_the_clock_expires_nothing_until_it_has_been_watched_for_a_day() {
    let (steady, jumped) = ((0, 3 * DAY), 63 * DAY);
    assert_eq!(watch([steady]).removal_time(3 * DAY + 1), 3 * DAY + 1);
    assert_eq!(watch([steady]).removal_time(jumped), 3 * DAY, "before the jump is recorded");
    let waiting = watch([steady, (jumped, jumped + 23 * HOUR)]);
    assert_eq!(waiting.removal_time(jumped + 23 * HOUR), 3 * DAY + 23 * HOUR);
    assert_eq!(watch([steady, (jumped, jumped + DAY)]).removal_time(jumped + DAY), jumped + DAY);
    let twice = watch([steady, (jumped, jumped + HOUR), (70 * DAY, 70 * DAY)]);
    assert_eq!(twice.removal_time(70 * DAY), 3 * DAY + HOUR, "another jump does not end the wait");
    assert_eq!(waiting.advance(waiting.in_force, 70 * DAY, Duration::ZERO).removal_time(70 * DAY), 70 * DAY);
}

#[test]
fn a_corrected_clock_ends_the_wait_for_its_jump() {
    let corrected = watch([(0, DAY), (60 * DAY, 60 * DAY + HOUR), (DAY + HOUR, DAY + HOUR)]);
    assert_eq!((corrected.pending_jump(), corrected.removal_time(DAY + HOUR)), (None, DAY + HOUR));
}

#[test]
fn retention_keeps_up_on_a_machine_that_is_off_every_night() {
    for days in 1..30 {
        let evening = days * DAY + 8 * HOUR;
        let accepted = watch((0..=days).map(|day| (day * DAY, day * DAY + 8 * HOUR)));
        assert!(accepted.removal_time(evening) >= evening - 3 * DAY, "after {days} days");
    }
}

#[test]
fn a_jump_of_the_clock_neither_shortens_nor_prolongs_the_wait_for_a_stricter_limit() {
    let (typo, delay) = (RetentionLimits { age: None, bytes: Some(9) }, Duration::from_secs(60));
    let jumped = watch([(0, 0)]).advance(typo, 0, delay).advance(typo, 60 * DAY, delay);
    assert_eq!(jumped.in_force, RetentionLimits::default());
    let corrected = watch([(60 * DAY, 60 * DAY)]).advance(typo, 60 * DAY, delay).advance(typo, 0, delay);
    assert_eq!(corrected.advance(typo, 60 * SECOND, delay).in_force, typo);
}
