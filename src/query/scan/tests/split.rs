//! Tests that split reads and the result cache change no result.

#![allow(clippy::disallowed_types, reason = "a scan shares the cache through a lock")]

use std::sync::Mutex;
use std::time::Duration;

use millpond_base::id::NodeId;
use millpond_base::memory::NodeMemoryLimits;

use super::*;
use crate::result_cache::{ResultCache, ResultKey};
use crate::split::SplitPolicy;

#[derive(Debug)]
struct TestCache(Mutex<ResultCache>);

impl TestCache {
    fn with_default_capacity() -> Arc<Self> {
        let capacity = NodeMemoryLimits::new(millpond_base::limits::MEMORY_BYTES).results;
        Arc::new(Self(Mutex::new(ResultCache::new(capacity as usize))))
    }
}

impl ResultStore for TestCache {
    fn get(&self, key: &ResultKey) -> Option<Arc<[u8]>> {
        self.0.lock().unwrap().get(key, Duration::ZERO)
    }

    fn offer(&self, key: ResultKey, value: &[u8]) -> bool {
        self.0.lock().unwrap().offer(key, value, Duration::ZERO)
    }
}

fn splitting(bytes_min: u64) -> ScanOptions {
    let policy = SplitPolicy { replicas: (0..3).map(NodeId).collect(), ranges: 6, bytes_min };
    ScanOptions { extent: ReadExtent::WholeOrSplit(policy), node: Some(NodeId(0)), ..ScanOptions::default() }
}

fn caching(cache: &Arc<TestCache>) -> ScanOptions {
    ScanOptions { results: Some(cache.clone()), ..ScanOptions::default() }
}

/// Scans the first of `replicas`, and then each range that this returns on its replica. Returns the result and all partial results.
fn run_on(
    mut merger: ResultMerger,
    replicas: &[&ShardView],
    options: &ScanOptions,
) -> (Result<ResultData, QueryError>, Vec<PartialResult>) {
    let mut parts = Vec::new();
    let mut reads = vec![(merger.requests().remove(0), 0, options.clone())];
    while let Some((request, replica, options)) = reads.pop() {
        let partial = match try_scan(&request, replicas[replica], options.clone()) {
            Ok(partial) => partial,
            Err(error) => return (Err(error), parts),
        };
        for range in &partial.outcome.ranges {
            let options = ScanOptions { extent: ReadExtent::Range(range.offsets), ..options.clone() };
            reads.push((request.clone(), range.replica.0 as usize, options));
        }
        parts.push(partial.clone());
        reads.extend(merger.add(0, partial).unwrap().map(|request| (request, replica, options)));
    }
    (merger.finish().map(|result| result.data), parts)
}

fn record(timestamp: i64, line: &str, seal: bool) -> TestRecord {
    TestRecord { shard: 0, stream: 0, timestamp, line: line.to_owned(), level: Some((timestamp % 3) as u8), seal }
}

fn batches() -> impl Strategy<Value = Vec<Vec<TestRecord>>> {
    // Timestamps mostly rise from batch to batch, and some records are late.
    let batch = (
        prop::collection::vec(sent("n=[0-9] x=[ab]|n=[0-9] id=4bf92f3577b34da6a3ce929d0e0e4736|"), 1..6),
        any::<bool>(),
    );
    prop::collection::vec(batch, 1..14).prop_map(|batches| {
        let in_order = |(at, (batch, seal)): (i64, (Vec<TestRecord>, bool))| {
            let time = |time: i64| if time % 8 == 0 { time / 2 } else { at * 3 + time % 4 };
            batch.into_iter().map(|sent| TestRecord { timestamp: time(sent.timestamp), seal, ..sent }).collect()
        };
        (0..).zip(batches).map(in_order).collect()
    })
}

const METRIC_QUERIES: [&str; 10] = [
    "count_over_time({app=~`.+`}[W])",
    "sum by (app) (count_over_time({app=~`a.*`}[W]))",
    "sum by (level) (rate({app=~`.+`}[W] offset 3ns))",
    "sum by (x) (bytes_over_time({app=~`.+`} | logfmt [W]))",
    "sum(count_over_time({app=~`.+`} |= `4bf92f3577b34da6a3ce929d0e0e4736` [W]))",
    "absent_over_time({app=`b`} |= `x` [W])",
    "sum by (app) (sum_over_time({app=~`.+`} | logfmt | unwrap n | __error__=`` [W]))",
    "last_over_time({app=~`.+`} | logfmt | unwrap n | __error__=`` [W]) by (x)",
    "stdvar_over_time({app=~`.+`} | logfmt | unwrap n | __error__=`` [W]) by (app)",
    "quantile_over_time(0.5, {app=~`.+`} | logfmt | unwrap n | __error__=`` [W]) by (app)",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_split_read_equals_a_whole_one_on_replicas_with_other_segments_and_later_records(
        batches in batches(),
        seals in any::<[u16; 2]>(),
        text in prop_oneof![
            prop::sample::select(&METRIC_QUERIES[..]),
            prop::sample::select(&["{app=~`.+`}", "{app=~`.+`} |= `x=a`"][..]),
        ],
        (start, length, step, window) in (-5_i64..20, 0_i64..50, 1_i64..7, 1_i64..15),
        (limit, forward) in (1_u64..20, any::<bool>()),
        // Whole minutes let blocks answer from their stored counts.
        unit in prop::sample::select(vec![1, MINUTE]),
    ) {
        let replica = |seals: Option<u16>| {
            let later = seals.map(|_| vec![record(9, "n=1 x=a", false)]);
            let cut = |(at, batch): (usize, Vec<TestRecord>)| {
                let seal = |sent: &TestRecord| seals.map_or(sent.seal, |seals| seals >> at & 1 == 1);
                let scaled = |sent: TestRecord| TestRecord { timestamp: sent.timestamp * unit, seal: seal(&sent), ..sent };
                batch.into_iter().map(scaled).collect()
            };
            world(0, &batches.iter().cloned().chain(later).enumerate().map(cut).collect::<Vec<_>>()).view
        };
        let replicas = [replica(None), replica(Some(seals[0])), replica(Some(seals[1]))];
        let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
        let (start, end, step) = (start * unit, (start + length) * unit, Some(step * unit));
        let parameters = RangeParameters { start, end, step, limit: Some(limit), direction };
        let query = Query::range(&text.replace('W', &format!("{}ns", window * unit)), parameters).unwrap();
        let run = |options: &ScanOptions| run_on(ResultMerger::new(query.clone(), "t"), &replicas.each_ref(), options).0;
        let expected = run(&ScanOptions::default());
        let cached = ScanOptions { results: Some(TestCache::with_default_capacity()), ..splitting(1) };
        for options in [&splitting(1), &cached, &cached] {
            prop_assert_eq!(&run(options), &expected);
        }
    }

    #[test]
    fn cached_results_equal_fresh_ones_as_records_arrive_and_time_ranges_and_cutoffs_move(
        batches in batches(),
        text in prop::sample::select(&METRIC_QUERIES[..]),
        (step, window) in (1_i64..7, 1_i64..25),
        refreshes in prop::collection::vec((-5_i64..35, 0_i64..40, 0_u8..8, -30_i64..45, 0_usize..4), 2..10),
    ) {
        let (cache, mut stored) = (TestCache::with_default_capacity(), batches.len() / 2);
        for (start, length, kind, cutoff, arrived) in refreshes {
            stored = batches.len().min(stored + arrived);
            let view = world(0, &batches[..stored]).view;
            let text = text.replace('W', &format!("{}ns", window + i64::from(kind == 0)));
            let parameters = RangeParameters { start, end: start + length, step: Some(step), ..Default::default() };
            let query = if kind < 2 { Query::instant(&text, start) } else { Query::range(&text, parameters) }.unwrap();
            let hide = |app: &str, before| {
                let matchers = vec![Matcher { name: "app".into(), op: LabelMatchOp::Equal, value: app.into() }];
                HiddenRecordsFilter { tenant: None, matchers, before }
            };
            let hidden = vec![hide("a", cutoff), hide("b", if kind == 2 { i64::MAX } else { cutoff - 9 })];
            let merger = || ResultMerger::new(query.clone(), if kind == 3 { "u" } else { "t" }).with_hidden(hidden.clone());
            let fresh = run_on(merger(), &[&view], &ScanOptions::default()).0;
            prop_assert_eq!(run_on(merger(), &[&view], &caching(&cache)).0, fresh);
        }
    }
}

#[test]
fn a_log_query_or_a_search_for_an_id_is_split_only_after_reading_much() {
    let line =
        |at: i64| if at == 3 { "trace 4bf92f3577b34da6a3ce929d0e0e4736".to_owned() } else { format!("line {at}") };
    let batches: Vec<_> = (0..40).map(|at| vec![record(at, &line(at), false), record(at, "x", true)]).collect();
    let view = world(0, &batches).view;
    let parts = |text: &str, bytes_min| {
        let query = Query::range(text, RangeParameters { end: 99, limit: Some(3), ..Default::default() }).unwrap();
        run_on(ResultMerger::new(query, "t"), &[&view; 3], &splitting(bytes_min)).1.len()
    };
    assert_eq!(parts("{app=`a`}", 100), 1);
    assert_eq!(parts("{app=`a`} |= `4bf92f3577b34da6a3ce929d0e0e4736`", 100), 1);
    assert_eq!(parts("count_over_time({app=`a`} |= `4bf92f3577b34da6a3ce929d0e0e4736` [1s])", 100), 1);
    assert!(parts("{app=`a`} |~ `\\d{5}`", 100) > 3);
    assert_eq!(parts("{app=`a`} |~ `\\d{5}`", 10_000), 1);
}

#[test]
fn a_refresh_of_seven_days_in_5000_segments_reads_only_the_new_ones() {
    const WEEK: i64 = 7 * 24 * 60 * MINUTE;
    const SPAN: i64 = WEEK / 5_000;
    let segment = |at: i64| (0..6).map(|row| record(at * SPAN + row * (SPAN / 18 * 3 + 1), "", true)).collect();
    let view = world(0, &(0..5_020).map(segment).collect::<Vec<_>>()).view;
    let cache = TestCache::with_default_capacity();
    for (window, step) in [("10m", 10 * MINUTE), ("1m", MINUTE), ("6h", 10 * MINUTE)] {
        let run = |start: i64, options: &ScanOptions| {
            let text = format!("sum by (level) (count_over_time({{app=`a`}}[{window}]))");
            let parameters = RangeParameters { start, end: start + WEEK, step: Some(step), ..Default::default() };
            let merger = ResultMerger::new(Query::range(&text, parameters).unwrap(), "t");
            let (data, mut parts) = run_on(merger, &[&view], options);
            (data.unwrap(), parts.remove(0))
        };
        let ((_, first), (data, refresh)) = (run(0, &caching(&cache)), run(20 * MINUTE, &caching(&cache)));
        assert!(first.seen.chunks >= 5_000 && refresh.seen.chunks <= 12, "{:?} {:?}", first.seen, refresh.seen);
        assert!(refresh.outcome.cache.hits >= 4_980, "{:?}", refresh.outcome);
        assert_eq!(refresh.weighed.blocks.all, refresh.seen.chunks, "a hit does not open the segment");
        assert_eq!(data, run(20 * MINUTE, &ScanOptions::default()).0);
    }
}
