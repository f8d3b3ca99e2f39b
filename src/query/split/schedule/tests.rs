use proptest::prelude::*;

use super::*;
use crate::partial::{PartialData, PartialRecord, PartialRecords, PartialResult, PartialStream};
use crate::plan::{Query, RangeParameters};
use crate::split::OffsetRange;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const SECOND: Duration = Duration::from_secs(1);
const COUNT: &str = "count_over_time({a=`b`}[1s])";

fn unavailable() -> QueryError {
    QueryError::Unavailable { shard: ShardId(0), why: "its replica is lagging".to_owned() }
}

/// Returns a query of one shard whose leader has returned `ranges` ranges of ten offsets. A record's timestamp is its offset.
fn split(text: &str, ranges: u64, ranges_per_node: usize) -> (ReadSchedule, ResultMerger) {
    let parameters = RangeParameters { end: 10_000, limit: Some(1), ..RangeParameters::default() };
    let merger = ResultMerger::new(Query::range(text, parameters).unwrap(), "t");
    let limits = ScheduleLimits { ranges_per_node, bytes: 64 << 20, slow_after: SECOND };
    let mut schedule = ReadSchedule::new(1, merger.requests(), limits);
    let first = schedule.advance(Duration::ZERO, &merger).remove(0);
    let read = schedule.succeeded(first.id, Duration::ZERO, 0).unwrap();
    let range = |at: u64| PlannedRange {
        offsets: OffsetRange { start: at * 10, end: at * 10 + 10 },
        replica: NODES[at as usize % 3],
        min_timestamp: at as i64 * 10,
        max_timestamp: at as i64 * 10 + 9,
    };
    schedule.add_ranges(&read, &(0..ranges).map(range).collect::<Vec<_>>(), &NODES);
    (schedule, merger)
}

fn start_of(read: &ShardRead) -> u64 {
    read.range.unwrap().offsets.start
}

#[test]
fn ranges_run_on_their_replicas_within_the_limits_of_cores_and_memory() {
    let (mut schedule, merger) = split(COUNT, 12, 2);
    let started = schedule.advance(Duration::ZERO, &merger);
    assert_eq!(started.iter().map(|read| read.replica.unwrap().0).collect::<Vec<_>>(), [1, 2, 3, 1, 2, 3]);

    let (mut schedule, merger) = split(COUNT, 600, 100);
    let started = schedule.advance(Duration::ZERO, &merger);
    assert_eq!(started.len(), SPLIT_FANOUT_MAX);
    started.iter().for_each(|read| drop(schedule.succeeded(read.id, Duration::ZERO, 2 << 20)));
    assert_eq!(schedule.advance(Duration::ZERO, &merger).len(), 16);
}

#[test]
fn a_failed_range_tries_every_replica_and_then_the_leader() {
    let (mut schedule, merger) = split(COUNT, 1, 1);
    let mut tried = BTreeSet::new();
    for attempt in 0..3 {
        let read = schedule.advance(Duration::ZERO, &merger).remove(0);
        assert_eq!(read.retry, (attempt > 0).then_some(RetryReason::Failed));
        assert!(tried.insert(read.replica.unwrap()));
        assert_eq!(schedule.failed(read.id, &unavailable()), FailureOutcome::Retried);
    }
    let last = schedule.advance(Duration::ZERO, &merger).remove(0);
    assert_eq!((last.replica, start_of(&last.read)), (None, 0));
    assert_eq!(schedule.failed(last.id, &unavailable()), FailureOutcome::ShardMissing(ShardId(0)));
    assert!(schedule.is_done());
}

#[test]
fn a_slow_range_is_repeated_elsewhere_and_its_node_gets_no_more() {
    let (mut schedule, merger) = split(COUNT, 6, 1);
    let started = schedule.advance(Duration::ZERO, &merger);
    assert_eq!(schedule.advance(9 * SECOND, &merger), [], "no range has shown how long a range takes");
    started[1..].iter().for_each(|read| drop(schedule.succeeded(read.id, 10 * SECOND, 0)));
    for read in schedule.advance(10 * SECOND, &merger) {
        assert_eq!(read.retry, None);
        schedule.succeeded(read.id, 20 * SECOND, 0);
    }
    assert_eq!(schedule.advance(39 * SECOND, &merger), []);
    let repeat = schedule.advance(40 * SECOND, &merger).remove(0);
    assert_eq!((start_of(&repeat.read), repeat.retry), (0, Some(RetryReason::Slow)));
    assert!(schedule.succeeded(repeat.id, 41 * SECOND, 0).is_some());
    assert_eq!(schedule.succeeded(started[0].id, 41 * SECOND, 0), None);
    let last = schedule.advance(41 * SECOND, &merger).remove(0);
    assert!(start_of(&last.read) == 30 && last.replica != Some(NODES[0]));
}

#[test]
fn reads_that_exceed_the_memory_limit_together_run_one_at_a_time() {
    let (mut schedule, merger) = split(COUNT, 3, 1);
    let too_large = QueryError::Memory { max: 1 };
    for read in schedule.advance(Duration::ZERO, &merger) {
        assert_eq!(schedule.failed(read.id, &too_large), FailureOutcome::Retried);
    }
    let alone = schedule.advance(Duration::ZERO, &merger);
    assert_eq!((alone.len(), alone[0].replica), (1, Some(NODES[0])));
    assert_eq!(schedule.failed(alone[0].id, &too_large), FailureOutcome::QueryFailed);
}

#[test]
fn whole_shards_that_exceed_the_memory_limit_together_run_one_at_a_time() {
    let (other, merger) = split(COUNT, 0, 1);
    let mut schedule = ReadSchedule::new(3, merger.requests(), other.limits);
    for read in schedule.advance(Duration::ZERO, &merger) {
        assert_eq!(schedule.failed(read.id, &QueryError::Memory { max: 1 }), FailureOutcome::Retried);
    }
    assert_eq!(schedule.advance(Duration::ZERO, &merger).len(), 1);
}

#[test]
fn a_log_query_reads_the_newest_ranges_first_and_drops_those_beyond_its_limit() {
    let (mut schedule, mut merger) = split("{a=`b`}", 30, 1);
    let started = schedule.advance(Duration::ZERO, &merger);
    assert_eq!(started.iter().map(|started| start_of(&started.read)).collect::<Vec<_>>(), [290, 280, 270]);
    let (line, metadata, parsed) = Default::default();
    let found = PartialRecords {
        streams: vec![PartialStream { tenant: "t".to_owned(), labels: Vec::new() }],
        records: vec![PartialRecord { stream: 0, offset: 285, timestamp: 285, line, metadata, parsed }],
        complete: true,
        next: 0,
    };
    schedule.succeeded(started[1].id, Duration::ZERO, 0);
    merger.add(0, PartialResult::new(ShardId(0), 300, PartialData::Records(found))).unwrap();
    assert_eq!(schedule.advance(Duration::ZERO, &merger), []);
    assert!(schedule.is_running(started[0].id) && !schedule.is_running(started[2].id));

    schedule.failed(started[0].id, &unavailable());
    let retry = schedule.advance(Duration::ZERO, &merger).remove(0);
    assert!(matches!(&retry.read.request.want, ShardOperation::Records(query) if query.start == 285));
    schedule.succeeded(retry.id, Duration::ZERO, 0);
    assert!(schedule.is_done());
}

proptest! {
    #[test]
    fn every_range_yields_exactly_one_result(
        events in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..8, 0_u32..9), 0..200),
        ranges_per_node in 1_usize..4,
    ) {
        let (mut schedule, merger) = split(COUNT, 20, ranges_per_node);
        let (mut now, mut unanswered, mut results) = (Duration::ZERO, Vec::new(), Vec::new());
        let mut events = events.into_iter();
        while !schedule.is_done() {
            unanswered.extend(schedule.advance(now, &merger));
            let event = events.next().map(|(which, what, seconds)| (which.index(unanswered.len()), what, seconds));
            let (which, what, seconds) = event.unwrap_or((0, 7, 0));
            now += SECOND * seconds;
            let read: StartedRead = unanswered.remove(which);
            let error = match what {
                0..3 if read.replica.is_some() => unavailable(),
                3 if seconds == 0 && !schedule.is_serial => QueryError::Memory { max: 1 },
                _ => {
                    results.extend(schedule.succeeded(read.id, now, 0).as_ref().map(start_of));
                    continue;
                }
            };
            prop_assert_eq!(schedule.failed(read.id, &error), FailureOutcome::Retried);
        }
        results.sort_unstable();
        prop_assert_eq!(results, (0..20).map(|at| at * 10).collect::<Vec<u64>>());
    }
}
