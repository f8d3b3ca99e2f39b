//! Tests that a caller restricted to some streams gets the same results as from a cluster that has only those streams.

use super::*;
use crate::overview::field_counts::FieldCountsQuery;
use crate::overview::trends::TrendParameters;

/// Token selectors that restrict the visible streams.
const TOKEN_SELECTORS: [&str; 5] =
    [r#"{app="a"}"#, r#"{app!="a"}"#, r#"{app=~"a|ab", level="x"}"#, r#"{level=""}"#, r#"{app!~"a.*"}"#];

/// Clears the fields that may differ between two clusters with the same records: offsets and chunk counts.
pub(super) fn normalized(mut outcome: ResultData) -> ResultData {
    if let ResultData::Records(records) = &mut outcome {
        records.iter_mut().for_each(|record| record.offset = 0);
    } else if let ResultData::Overview(OverviewResult::Stats { chunks, .. }) = &mut outcome {
        *chunks = 0;
    }
    outcome
}

/// Returns queries of every kind.
pub(super) fn queries(limit: u64) -> Vec<Query> {
    let range = |text: &str| {
        let parameters =
            RangeParameters { start: 0, end: 100, limit: Some(limit), step: Some(7), ..Default::default() };
        Query::range(text, parameters).unwrap()
    };
    let volume = |ranged, by_labels| {
        let parameters =
            VolumeParameters { start: 0, end: 100, step: Some(10), ranged, by_labels, ..Default::default() };
        Query::volume("{app=~`.+`}", parameters).unwrap()
    };
    let fields = FieldParameters { start: 0, end: 100, ..Default::default() };
    let streams = |want, selectors: &[&str]| Query::streams(want, selectors, 0, 100).unwrap();
    let (logs, keys) = (LogExpr::default(), Vec::new());
    let counts = FieldCountsQuery { logs, start: 0, end: 100, keys, only_keys: false, selection: Some((0, 9)) };
    vec![
        range("{app=~`.+`}"),
        range("{app=~`.+`} |= `a` | level=~`l.*`"),
        range("sum by (app, level) (count_over_time({app=~`.+`}[9ns]))"),
        range("bytes_over_time({app=~`.+`} != `b` [30ns])"),
        range("absent_over_time({app=`b`}[9ns])"),
        range("topk(1, sum by (app) (rate({app=~`.+`}[40ns])))"),
        streams(StreamsResultKind::Names, &[]),
        streams(StreamsResultKind::Values("app".to_owned()), &[]),
        streams(StreamsResultKind::Series, &["{level=``}", "{app=`b`}"]),
        volume(false, false),
        volume(true, false),
        volume(false, true),
        Query::stats("{app=~`.+`}", 0, 100).unwrap(),
        Query::detected_labels(&[], 0, 100).unwrap(),
        Query::detected_fields("{app=~`.+`}", None, fields).unwrap(),
        Query::detected_fields("{app=~`.+`}", Some("k".to_owned()), fields).unwrap(),
        Query::patterns("{app=~`.+`}", 0, 100, Some(10)).unwrap(),
        range("{app=~`.+`} | search `B -level:x`"),
        Query::trends(LogExpr::default(), TrendParameters { start: 20, end: 40, compare: true, ..Default::default() })
            .unwrap(),
        Query::field_counts(counts, None).unwrap(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn restricted_results_equal_those_of_a_cluster_with_only_the_visible_streams(
        batches in prop::collection::vec(prop::collection::vec(sent("[ab ]{0,6}"), 1..8), 0..12),
        seen in 0..TOKEN_SELECTORS.len(),
        limit in 1_u64..20,
    ) {
        let matchers = crate::parser::parse_selector(TOKEN_SELECTORS[seen]).unwrap();
        let pattern = CompiledStreamSelector::new(&matchers).unwrap();
        let shards = |keeps: &dyn Fn(&TestRecord) -> bool| -> Vec<ShardFixture> {
            let of = |shard: usize| -> Vec<Vec<TestRecord>> {
                let kept = |batch: &Vec<TestRecord>| batch.iter().filter(|sent| sent.shard == shard && keeps(sent)).cloned().collect();
                batches.iter().map(kept).collect()
            };
            (0..2).map(|shard| world(shard as u32, &of(shard))).collect()
        };
        let (all, visible_only) = (shards(&|_| true), shards(&|sent| pattern.matches(&stream_labels(sent.stream))));
        for query in queries(limit) {
            let restricted = run_query_with_hidden(query.clone(), &all, &[0, 1], HiddenRecordsFilter::all_except(&matchers));
            let expected = run_query(query.clone(), &visible_only, &[0, 1]);
            prop_assert_eq!(normalized(restricted), normalized(expected), "{:?}", query);
        }
    }
}
