//! Metric queries whose series do not fit in memory together.

use super::*;
use crate::merge::{APPROXIMATE, MergeLimits, QueryResult};

const SMALL: MergeLimits = MergeLimits { bytes: 60_000, series: 500, may_truncate: false, may_partition: true };

/// Returns 3,000 records of 1,000 users and three routes, in two shards.
fn shards() -> Vec<ShardFixture> {
    let record = |n: usize| {
        let took = if n.is_multiple_of(7) { -1.5 } else { 1e6 / (n * 1_237 % 3_001 + 1) as f64 };
        let line = format!("user=u{} route=r{} took={took}", n * n % 1_999, n % 3);
        TestRecord { shard: n / 1_500, stream: 0, timestamp: n as i64 % 40, line, level: None, seal: n % 701 == 700 }
    };
    let batches: Vec<Vec<_>> = (0..30).map(|batch| (100 * batch..100 * (batch + 1)).map(record).collect()).collect();
    (0..2).map(|shard| world(shard, &batches[15 * shard as usize..][..15])).collect()
}

/// Returns an instant query and a range query.
fn queries(text: &str) -> [Query; 2] {
    let text = text.replace("COUNT", "count_over_time(LOGS [40ns])").replace("TOOK", "LOGS | unwrap took [40ns]");
    let text = text.replace("LOGS", "{app=~`.+`} | logfmt");
    let parameters = RangeParameters { start: 20, end: 60, step: Some(20), ..RangeParameters::default() };
    [Query::instant(&text, 39).unwrap(), Query::range(&text, parameters).unwrap()]
}

/// Returns the result and the number of passes.
fn run(shards: &[ShardFixture], query: &Query, limits: MergeLimits) -> (Result<QueryResult, QueryError>, usize) {
    finish(shards, ResultMerger::with_limits(query.clone(), Some("t"), limits))
}

fn finish(shards: &[ShardFixture], mut merger: ResultMerger) -> (Result<QueryResult, QueryError>, usize) {
    let mut passes = 1;
    loop {
        let outcome = merger.requests().iter().enumerate().try_for_each(|(number, request)| {
            shards.iter().try_for_each(|shard| {
                let mut scan = ShardScan::new(&ShardRequest::decode(&request.encode())?, &shard.view)?;
                while scan.step()? {}
                merger.add(number, PartialResult::decode(&scan.finish().encode()?)?).map(drop)
            })
        });
        match merger.end_pass(outcome) {
            Ok(true) => passes += 1,
            last => return (last.and_then(|_| merger.finish()), passes),
        }
    }
}

#[test]
fn a_small_result_is_the_same_in_several_passes() {
    let shards = shards();
    for text in [
        "topk(5, sum by (user) (COUNT))",
        "sort_desc(topk(5, sum by (user) (rate(TOOK))))",
        "bottomk(3, avg_over_time(TOOK) by (user))",
        "topk by (route) (2, sum by (route, user) (sum_over_time(TOOK)))",
        "count(sum by (user) (COUNT) > 2)",
        "stddev by (route) (max_over_time(TOOK))",
        "topk(1, count by (route) (sum by (route, user) (COUNT)))",
        "topk(3, count by (user) (sum by (route, user) (COUNT)))",
        "sum by (user) (sum_over_time(TOOK)) / sum by (user) (COUNT) > 20000",
        "topk(3, sum by (user) (COUNT) / on () group_left sum(COUNT))",
        "count(sum by (user) (COUNT) unless topk(9, max_over_time(TOOK) by (user))) or vector(0)",
        "max(sum by (first) (label_replace(sum by (user) (COUNT), `first`, `$1`, `user`, `(..).*`)))",
    ] {
        for query in queries(text) {
            let (found, passes) = run(&shards, &query, SMALL);
            assert_eq!(found.expect(text).data, run(&shards, &query, MergeLimits::default()).0.unwrap().data, "{text}");
            assert!(passes > 2, "{text}");
        }
    }
}

#[test]
fn rows_that_are_grouped_on_columns_give_the_results_of_single_records() {
    let shards = shards();
    for text in [
        "sum by (route) (count_over_time(LOGS STAGE [40ns]))",
        "avg_over_time(LOGS STAGE | unwrap took [40ns]) by (route)",
        "topk(9, sum by (user) (sum_over_time(LOGS STAGE | unwrap took [40ns])))",
    ] {
        let results =
            |stage| queries(&text.replace("STAGE", stage)).map(|query| run(&shards, &query, SMALL).0.unwrap().data);
        assert_eq!(results(""), results("| line_format `x`"), "{text}");
    }
}

#[test]
fn a_distinct_count_takes_fewer_passes_with_fingerprints() {
    let shards = shards();
    for stage in ["", "| line_format `x`"] {
        let [instant, range] = queries(&format!("count(sum by (user) (count_over_time(LOGS {stage} [40ns])))"));
        let passes = [(&instant, 60_000), (&instant, 9_000), (&range, 9_000)].map(|(query, bytes)| {
            let (found, passes) = run(&shards, query, MergeLimits { bytes, ..SMALL });
            assert_eq!(found.unwrap().data, run(&shards, query, MergeLimits::default()).0.unwrap().data);
            passes
        });
        assert!(passes[0] == 1 && passes[1] > 2 && passes[2] > 2 * passes[1], "{passes:?}");
    }
}

#[test]
fn bounds_spare_a_top_list_most_passes() {
    let passes = |op| run(&shards(), &queries(&format!("{op}(2, sum by (user) (sum_over_time(TOOK)))"))[0], SMALL).1;
    assert!(2 * passes("topk") < passes("bottomk"), "{} and {}", passes("topk"), passes("bottomk"));
}

#[test]
fn a_sample_saves_a_top_list_one_pass_and_a_misleading_one_changes_no_result() {
    let [query, _] = queries("topk(1, sum by (user) (COUNT))");
    // The sample is the timestamp 39.
    for (leader_at, others_at, expected_passes) in [(39, 39, 3), (5, 39, 4), (5, 5, 4)] {
        let record = |n: usize| {
            let (user, timestamp) = if n.is_multiple_of(10) { (0, leader_at) } else { (n, others_at) };
            TestRecord { shard: 0, stream: 0, timestamp, line: format!("user=u{user}"), level: None, seal: false }
        };
        let shards = [world(0, &[(0..1_000).map(record).collect()])];
        let (found, passes) = run(&shards, &query, SMALL);
        let exact = run(&shards, &query, MergeLimits::default()).0.unwrap();
        assert_eq!((found.unwrap().data, passes), (exact.data, expected_passes), "{leader_at} {others_at}");
    }
}

#[test]
fn a_top_list_goes_on_without_bounds_if_its_sample_runs_out_of_memory() {
    let (shards, [query, _]) = (shards(), queries("topk(5, sum by (user) (COUNT))"));
    let mut merger = ResultMerger::with_limits(query.clone(), Some("t"), SMALL);
    for _ in 0..2 {
        assert_eq!(merger.end_pass(Err(QueryError::Memory { max: SMALL.bytes })), Ok(true));
    }
    assert_eq!(finish(&shards, merger).0.unwrap().data, run(&shards, &query, MergeLimits::default()).0.unwrap().data);
}

#[test]
fn a_quantile_is_sketched_with_a_warning_only_if_its_values_do_not_fit() {
    let [query, _] = queries("quantile_over_time(0.95, TOOK) by ()");
    let [exact, sketched] =
        [60_000, 20_000].map(|bytes| run(&shards(), &query, MergeLimits { bytes, ..SMALL }).0.unwrap());
    assert!(exact.notices.is_empty() && sketched.notices == [APPROXIMATE]);
    let (ResultData::Vector(_, exact), ResultData::Vector(_, sketched)) = (exact.data, sketched.data) else {
        panic!("not vectors")
    };
    assert!((sketched[0].1 / exact[0].1 - 1.0).abs() < 0.004, "{sketched:?} and {exact:?}");
}

#[test]
fn a_series_that_is_too_large_is_evaluated_in_periods() {
    let (shards, parameters) =
        (shards(), RangeParameters { start: 0, end: 42, step: Some(1), ..RangeParameters::default() });
    let query = Query::range(
        "quantile_over_time(0.9, {app=~`.+`} | logfmt | unwrap took [3ns]) by () or vector(0)",
        parameters,
    )
    .unwrap();
    let series = |limits| {
        let (ResultData::Matrix(points, series), notices) =
            run(&shards, &query, limits).0.map(|it| (it.data, it.notices)).unwrap()
        else {
            panic!("not a matrix")
        };
        assert_eq!((points.count, series.len(), notices.is_empty()), (43, 1, limits == MergeLimits::default()));
        series[0].points.clone()
    };
    let (exact, joined) = (series(MergeLimits::default()), series(MergeLimits { bytes: 12_000, ..SMALL }));
    let is_close =
        |(one, other): (&(u32, f64), &(u32, f64))| one.0 == other.0 && (one.1 - other.1).abs() <= 0.004 * one.1;
    assert!(joined.len() == 43 && exact.iter().zip(&joined).all(is_close), "{exact:?} and {joined:?}");
    assert!(run(&shards, &query, MergeLimits { bytes: 500, ..SMALL }).0.unwrap_err().is_too_large());
}

#[test]
fn too_many_series_are_refused_or_cut_to_the_largest_with_a_warning() {
    let (shards, [all, _]) = (shards(), queries("sum by (user) (sum_over_time(TOOK))"));
    let top = run(&shards, &queries("topk(9, sum by (user) (sum_over_time(TOOK)))")[0], SMALL).0.unwrap();
    for limits in [SMALL, MergeLimits::default()].map(|limits| MergeLimits { series: 9, ..limits }) {
        assert_eq!(run(&shards, &all, limits).0, Err(QueryError::TooManySeries { max: 9 }));
        let cut = run(&shards, &all, MergeLimits { may_truncate: true, ..limits }).0.unwrap();
        assert!(cut.data == top.data && cut.notices[0].starts_with("maximum number of series (9)"), "{cut:?}");
    }
}

#[test]
fn a_query_is_refused_during_an_upgrade_or_if_one_series_is_too_large() {
    let (shards, refused) = (shards(), Err(QueryError::Memory { max: SMALL.bytes }));
    let limits = MergeLimits { may_partition: false, ..SMALL };
    assert_eq!(run(&shards, &queries("count(COUNT)")[0], limits), (refused.clone(), 1));
    let (found, passes) = run(&shards, &queries("rate_counter(LOGS | keep took | unwrap took [40ns])")[0], SMALL);
    assert!(found == refused && passes < 25, "{found:?} after {passes} passes");
}
