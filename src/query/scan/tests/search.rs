//! Tests pages, patterns and field counts against the records that a plain filter selects.

use std::collections::BTreeMap;

use serde_json::Value;

use super::*;
use crate::overview::field_counts::FieldCountsQuery;
use crate::overview::trends::TrendParameters;
use crate::search::page::RecordId;

type Selects = fn(&ResultRecord) -> bool;

/// Log queries, and what they select. The second runs on columns, and the last record by record.
const QUERIES: [(&str, Selects); 3] = [
    ("{app=~`.+`} | search `X=A OR n:>5`", |record| {
        record.line.ends_with('a') || record.line.as_bytes().get(2).is_some_and(|digit| (b'6'..=b'9').contains(digit))
    }),
    ("{app=`a`} | logfmt | x=`b`", |record| record.labels.get("app") == Some("a") && record.line.ends_with('b')),
    ("{app=~`.+`} | regexp `x=(?P<y>a)` | y=`a`", |record| record.line.ends_with('a')),
];
const LINES: &str = "n=[0-9] x=[ab]|n=[0-9]|x=[ab]";

fn logs(text: &str) -> LogExpr {
    let LogQlExpr::Logs(logs) = crate::plan::parse(text).unwrap() else { panic!("{text} is not a log query") };
    logs
}

fn body(query: Query, worlds: &[ShardFixture]) -> Value {
    let ResultData::Overview(OverviewResult::Body(body)) = run_query(query, worlds, &[0, 1]) else {
        panic!("expected a body")
    };
    body
}

/// Reads all pages of a query. Returns their records, and their number.
fn pages(query: &LogQuery, worlds: &[ShardFixture]) -> (Vec<RecordId>, usize) {
    let (mut found, mut cursor) = (Vec::new(), None);
    for count in 1.. {
        let mut merger = ResultMerger::new(Query::Logs(query.clone()), "t").paged(cursor);
        let request = Arc::new(merger.requests().remove(0));
        for world in worlds {
            let mut next = Some(merger.for_shard(world.view.shard, &request));
            while let Some(request) = next {
                next = merger.add(0, run_scan(&request, &world.view)).unwrap().map(Arc::new);
            }
        }
        let page = merger.finish().unwrap();
        let ResultData::Records(records) = page.data else { panic!("expected records") };
        found.extend(records.iter().map(RecordId::of));
        cursor = page.next;
        if cursor.is_none() {
            return (found, count);
        }
    }
    unreachable!("the last page returns");
}

#[test]
fn pages_of_long_records_end_early_and_still_hold_every_record() {
    let record =
        |shard| TestRecord { shard, stream: 0, timestamp: 7, line: "x".repeat(200_000), level: None, seal: false };
    let worlds: Vec<_> = (0..2).map(|shard| world(shard as u32, &vec![vec![record(shard)]; 30])).collect();
    let direction = SortDirection::Forward;
    let (found, count) =
        pages(&LogQuery { logs: logs("{app=`a`}"), start: 0, end: 9, limit: 100, direction, after: None }, &worlds);
    assert_eq!((found, count), (all(&worlds).iter().map(RecordId::of).collect(), 2));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn pages_hold_every_record_once_in_order(
        worlds in arb_shards_with_lines(LINES), which in 0..QUERIES.len(), limit in 1_u32..6, forward in any::<bool>(),
    ) {
        let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
        let query = LogQuery { logs: logs(QUERIES[which].0), start: 0, end: 40, limit, direction, after: None };
        let mut expected: Vec<_> = all(&worlds).into_iter().filter(QUERIES[which].1).map(|record| RecordId::of(&record)).collect();
        expected.sort_by_key(|id| (id.timestamp, id.shard, id.offset));
        if !forward {
            expected.reverse();
        }
        let count = expected.len().div_ceil(limit as usize).max(1);
        prop_assert_eq!(pages(&query, &worlds), (expected, count));
    }

    #[test]
    fn patterns_count_the_matching_records_of_each_period(worlds in arb_shards_with_lines(LINES), which in 0..QUERIES.len()) {
        let parameters = TrendParameters { start: 20, end: 35, step: Some(4), compare: true, by_service: true };
        let found = body(Query::trends(logs(QUERIES[which].0), parameters).unwrap(), &worlds);
        let passing: Vec<_> = all(&worlds).into_iter().filter(QUERIES[which].1).collect();
        let within = |times: std::ops::Range<i64>| passing.iter().filter(|record| times.contains(&record.timestamp)).count() as u64;
        let sum = |path: &str| -> u64 {
            found["patterns"].as_array().unwrap().iter().map(|pattern| pattern.pointer(path).unwrap().as_u64().unwrap()).sum()
        };
        prop_assert_eq!((found["records"].as_u64(), sum("/count"), sum("/counts/3")), (Some(within(20..35)), within(20..35), within(32..35)));
        // A pattern that occurs only in the period before is not listed.
        prop_assert!(sum("/previous") <= within(5..20) && found["other"] == 0);
    }

    #[test]
    fn field_counts_cover_labels_fields_and_requested_keys(worlds in arb_shards_with_lines(LINES), which in 0..QUERIES.len()) {
        let (logs, keys) = (logs(QUERIES[which].0), vec!["x".to_owned()]);
        let query = FieldCountsQuery { logs, start: 0, end: 30, keys, only_keys: false, selection: Some((5, 9)) };
        let found = body(Query::field_counts(query, None).unwrap(), &worlds);
        let passing: Vec<_> = all(&worlds).into_iter().filter(QUERIES[which].1).filter(|record| record.timestamp < 30).collect();
        let (mut expected, mut counted) = (BTreeMap::new(), BTreeMap::new());
        for record in &passing {
            let fields = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let key = record.line.split_once("x=").map(|(_, value)| ("x", value));
            for pair in key.into_iter().chain(fields).chain(record.labels.iter()).collect::<BTreeMap<_, _>>() {
                *expected.entry(pair).or_insert(0) += 1;
            }
        }
        for field in found["fields"].as_array().unwrap() {
            for value in field["values"].as_array().unwrap() {
                counted.insert((field["name"].as_str().unwrap(), value["value"].as_str().unwrap()), value["count"].as_u64().unwrap());
            }
        }
        prop_assert_eq!(counted, expected);
        prop_assert_eq!(&found["selected"], passing.iter().filter(|record| (5..9).contains(&record.timestamp)).count());
    }
}
