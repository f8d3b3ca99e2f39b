//! Tests scans of heads and segments against a naive reference implementation.

mod columns;
mod deleted;
mod fixtures;
mod passes;
mod reference;
mod restricted;
mod search;
mod split;
mod tier;

use crate::partial::SkipCounts;
use fixtures::*;
use millpond_base::id::{IdempotencyKey as RequestIdempotencyKey, RaftIndex, Term};
use millpond_base::label::{Labels, Spelling};
use millpond_base::record::{Record, StreamRecords};
use millpond_base::retention::HiddenRecordsFilter;
use millpond_block::l0;
use millpond_block::minutes::MINUTE;
use millpond_shard::{Command, SealJob, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatch};
use millpond_storage::lossy::LossyDisk;
use millpond_storage::segment::Segment;
use millpond_storage::segment::SegmentWriter;
use millpond_storage::segment_list::ListEntry;
use proptest::prelude::*;
use reference::*;

use super::*;
use crate::ast::{
    DropKeepSelector, FilterOperand, LabelAssignmentValue, LabelFilter, LabelFormat, LabelMatchOp, LineFilter,
    LineFilterOp, LogExpr, LogQlExpr, Matcher, MetricExpr, PipelineStage,
};
use crate::merge::{ResultData, ResultMerger, ResultRecord, records};
use crate::overview::{FieldParameters, OverviewResult, VolumeParameters};
use crate::plan::{Query, RangeParameters, StreamsQuery, StreamsResultKind};

/// Returns the number of skipped chunks.
fn skipped(considered: SkipCounts) -> u64 {
    let SkipCounts { out_of_range, of_other_streams, hidden, beyond_limit, .. } = considered;
    out_of_range + of_other_streams + hidden + beyond_limit
}

fn open(entry: &ListEntry) -> Arc<Segment> {
    entry.as_segment().unwrap().open().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn unwrapped_aggregations_match_the_reference(
        worlds in arb_shards_with_lines("n=[0-9]{1,2} x=[ab]|n=[0-9]|x=[ab]|n=z x=a"),
        selector in 0..SELECTORS.len(),
        (start, length, step) in (-5_i64..40, 0_i64..40, 1_i64..7),
        (window, offset) in (1_i64..15, -9_i64..9),
        op in prop::sample::select(vec![
            "rate(", "sum_over_time(", "avg_over_time(", "min_over_time(", "max_over_time(", "first_over_time(",
            "last_over_time(", "stdvar_over_time(", "quantile_over_time(1, ",
        ]),
        grouped in any::<bool>(),
    ) {
        let grouped = grouped && !matches!(op, "rate(" | "sum_over_time(");
        let (logs, by) = (SELECTORS[selector].0, if grouped { "by (app, x)" } else { "" });
        let text = format!("{op}{logs} | logfmt | unwrap n | __error__=`` [{window}ns] offset {offset}ns) {by}");
        let parameters = RangeParameters { start, end: start + length, step: Some(step), ..Default::default() };
        let ask = |text: &str, order: &[usize]| run_query(Query::range(text, parameters).unwrap(), &worlds, order);
        let found = ask(&text, &[0, 1]);
        prop_assert_eq!(&found, &ask(&text, &[1, 0]));
        let name = |record: &ResultRecord| {
            let parsed = parsed(record);
            if grouped { Labels::new(["app", "x"].map(|name| (name, parsed.get(name).unwrap_or("").to_owned()))) } else { parsed }
        };
        let mut passing = passing(&all(&worlds), selector, 0);
        passing.sort_by_key(|record| (record.timestamp, record.shard, record.offset));
        let mut names: Vec<Labels> = passing.iter().map(name).collect();
        names.sort();
        names.dedup();
        let mut expected: Vec<(Labels, Vec<(u32, f64)>)> = Vec::new();
        for labels in names {
            let mut points = Vec::new();
            for (point, at) in points_of(start, length, step).into_iter().enumerate() {
                let at = at - offset;
                let inside = passing.iter().filter(|record| record.timestamp > at - window && record.timestamp <= at);
                let numbers: Vec<f64> = inside.filter(|record| name(record) == labels).filter_map(number_of).collect();
                if !numbers.is_empty() {
                    points.push((point as u32, reference_aggregate(op, window, &numbers)));
                }
            }
            if !points.is_empty() {
                expected.push((labels, points));
            }
        }
        let found = matrix(found);
        prop_assert_eq!(found.len(), expected.len());
        for ((labels, points), (expected_labels, expected)) in found.iter().zip(&expected) {
            prop_assert_eq!(labels, expected_labels);
            prop_assert_eq!(points.len(), expected.len());
            for ((point, value), (expected_point, expected)) in points.iter().zip(expected) {
                prop_assert_eq!(point, expected_point);
                prop_assert!((value - expected).abs() <= 1e-9 * expected.abs(), "{value} {expected}");
            }
        }
        let absent = format!("absent_over_time({logs} | logfmt | unwrap n | __error__=`` [{window}ns] offset {offset}ns)");
        let absent: usize = matrix(ask(&absent, &[0, 1])).iter().map(|(_, points)| points.len()).sum();
        let present: std::collections::BTreeSet<u32> =
            expected.iter().flat_map(|(_, points)| points).map(|(point, _)| *point).collect();
        prop_assert_eq!(absent + present.len(), points_of(start, length, step).len());
    }

    #[test]
    fn counts_after_a_parser_match_the_reference(
        worlds in arb_shards_with_lines("n=[0-9] x=[ab]|n=[0-9]|x=[ab]"),
        selector in 0..SELECTORS.len(),
        (start, length, step) in (-5_i64..40, 0_i64..40, 1_i64..7),
        window in 1_i64..15,
        bytes in any::<bool>(),
    ) {
        let op = if bytes { "bytes_over_time" } else { "count_over_time" };
        let range = format!("{op}({} | logfmt | x=`a` | drop n [{window}ns])", SELECTORS[selector].0);
        let parameters = RangeParameters { start, end: start + length, step: Some(step), ..Default::default() };
        let ask = |text: &str| matrix(run_query(Query::range(text, parameters).unwrap(), &worlds, &[0, 1]));
        let mut passing = passing(&all(&worlds), selector, 0);
        passing.retain(|record| record.line.contains("x=a"));
        let points = points_of(start, length, step);
        prop_assert_eq!(ask(&range), reference_counts(&passing, &points, window, bytes, parsed));
        let by = |record: &ResultRecord| Labels::new([("x", "a"), ("app", record.labels.get("app").unwrap_or(""))]);
        prop_assert_eq!(ask(&format!("sum by (x, app) ({range})")), reference_counts(&passing, &points, window, bytes, by));
    }

    #[test]
    fn log_queries_match_the_reference(
        worlds in worlds(),
        selector in 0..SELECTORS.len(),
        filter in 0..FILTERS.len(),
        (start, length) in (0_i64..40, 0_i64..40),
        limit in 1_u64..20,
        forward in any::<bool>(),
        swapped in any::<bool>(),
    ) {
        let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
        let end = start + length;
        let parameters = RangeParameters { start, end, limit: Some(limit), direction, step: None };
        let text = format!("{} {}", SELECTORS[selector].0, FILTERS[filter].0);
        let order = if swapped { [1, 0] } else { [0, 1] };
        let outcome = run_query(Query::range(&text, parameters).unwrap(), &worlds, &order);
        let mut expected = passing(&all(&worlds), selector, filter);
        expected.retain(|record| record.timestamp >= start && record.timestamp < end);
        expected.sort_by_key(|record| (record.timestamp, record.shard, record.offset));
        if !forward {
            expected.reverse();
        }
        expected.truncate(limit as usize);
        prop_assert_eq!(outcome, ResultData::Records(expected));
    }

    #[test]
    fn log_queries_return_the_output_of_the_pipeline(
        worlds in worlds(),
        stages in 0..PIPELINES.len(),
        (start, length) in (0_i64..40, 0_i64..40),
        limit in 1_u32..20,
        forward in any::<bool>(),
        swapped in any::<bool>(),
    ) {
        let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
        let (end, (stages, process)) = (start + length, PIPELINES[stages]);
        let logs = LogExpr { stages: stages(), ..everything() };
        let query = LogQuery { logs, start, end, limit, direction, after: None };
        let order = if swapped { [1, 0] } else { [0, 1] };
        let outcome = run_query(Query::Logs(query), &worlds, &order);
        let mut expected: Vec<ResultRecord> = all(&worlds).into_iter().filter_map(process).collect();
        expected.retain(|record| record.timestamp >= start && record.timestamp < end);
        expected.sort_by_key(|record| (record.timestamp, record.shard, record.offset));
        if !forward {
            expected.reverse();
        }
        expected.truncate(limit as usize);
        prop_assert_eq!(outcome, ResultData::Records(expected));
    }

    #[test]
    fn reads_by_offset_apply_the_pipeline_and_miss_no_record(
        worlds in worlds(), stages in 0..PIPELINES.len(), limit in 1_u32..9,
    ) {
        let world = &worlds[0];
        let (stages, process) = PIPELINES[stages];
        let logs = LogExpr { stages: stages(), ..everything() };
        let mut query = OffsetQuery { logs: Some(logs), from: Some(0), limit, since: None };
        let mut found = Vec::new();
        while query.from < Some(world.view.end.0) {
            let PartialData::Records(part) = run_scan(&offsets(query.clone()), &world.view).found else { panic!("expected records") };
            prop_assert!(part.records.len() <= limit as usize && Some(part.next) > query.from);
            query.from = Some(part.next);
            found.extend(records(ShardId(0), part, Spelling::Ascii));
        }
        let expected: Vec<ResultRecord> = world.all.iter().cloned().filter_map(process).collect();
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn reads_by_offset_within_ranges_miss_no_record_from_a_time_on(
        worlds in worlds(), limit in 1_u32..9, width in 1_u64..12, since in 0_i64..40,
    ) {
        let (world, mut start, mut found) = (&worlds[0], 0, Vec::new());
        while start < world.view.end.0 {
            let end = world.view.end.0.min(start + width);
            let request = offsets(OffsetQuery { logs: None, from: Some(start), limit, since: Some(since) });
            let options = ScanOptions { extent: ReadExtent::Range(OffsetRange { start, end }), ..ScanOptions::default() };
            let PartialData::Records(part) = try_scan(&request, &world.view, options)?.found else { panic!("expected records") };
            prop_assert!(part.next > start);
            start = part.next.min(end);
            found.extend(records(ShardId(0), part, Spelling::Ascii));
        }
        let expected: Vec<ResultRecord> = world.all.iter().filter(|record| record.timestamp >= since).cloned().collect();
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn every_chunk_is_read_or_skipped_for_exactly_one_reason(
        worlds in worlds(),
        selector in 0..SELECTORS.len(),
        (start, length) in (0_i64..40, 0_i64..40),
        limit in 1_u32..9,
        before in 0_i64..40,
    ) {
        let view = &worlds[0].view;
        let LogQlExpr::Logs(logs) = crate::parser::parse(SELECTORS[selector].0).unwrap() else { panic!("expected a log query") };
        let direction = SortDirection::Backward;
        let want = ShardOperation::Records(LogQuery { logs, start, end: start + length, limit, direction, after: None });
        let hidden = HiddenRecordsFilter { tenant: None, matchers: everything().matchers, before };
        let request = ShardRequest { tenant: Some("t".into()), want, hidden: vec![hidden], tenant_label: false };
        let PartialResult { weighed: PruningStats { segments, blocks, batches }, seen, .. } = run_scan(&request, view);
        prop_assert_eq!(segments.all, view.segments.len() as u64);
        prop_assert_eq!(batches.all, view.head.iter().count() as u64);
        prop_assert_eq!(blocks.all, skipped(blocks) + seen.chunks - seen.head_chunks);
        prop_assert_eq!(batches.all, skipped(batches) + seen.head_chunks);
        let outside = |span: RecordsSummary| span.max_timestamp < start || span.min_timestamp >= start + length;
        let inside = || view.segments.iter().filter(|entry| !outside(entry.meta().summary()));
        let spans = inside().flat_map(|entry| open(entry).blocks().to_vec()).map(|block| block.summary);
        if segments.beyond_limit == 0 {
            prop_assert_eq!(blocks.all, spans.clone().count() as u64);
            prop_assert_eq!(blocks.out_of_range, spans.filter(|span| outside(*span)).count() as u64);
        }
        prop_assert_eq!(batches.out_of_range, view.head.iter().filter(|batch| outside(batch.summary())).count() as u64);
        prop_assert!(skipped(segments) <= segments.all);
    }

    #[test]
    fn a_truncated_result_continues_where_it_ended(worlds in worlds(), limit in 1_u32..6, forward in any::<bool>()) {
        let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
        let world = &worlds[0];
        let mut query = LogQuery { logs: everything(), start: 0, end: 100, limit, direction, after: None };
        let mut found = Vec::new();
        loop {
            let want = ShardOperation::Records(query.clone());
            let request = ShardRequest { tenant: Some("t".into()), want, hidden: Vec::new(), tenant_label: false };
            let PartialData::Records(part) = run_scan(&request, &world.view).found else { panic!("expected records") };
            let complete = part.complete;
            found.extend(records(ShardId(0), part, Spelling::Ascii));
            if complete {
                break;
            }
            query.after = found.last().map(|last| (last.timestamp, last.offset));
        }
        let mut expected = world.all.clone();
        expected.sort_by_key(|record| (record.timestamp, record.offset));
        if !forward {
            expected.reverse();
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn reads_by_offset_are_contiguous(worlds in worlds(), from in 0_u64..30, limit in 1_u32..9) {
        let world = &worlds[1];
        let mut query = OffsetQuery { logs: None, from: Some(from), limit, since: None };
        let mut found = Vec::new();
        while query.from < Some(world.view.end.0) {
            let request = offsets(query.clone());
            let PartialData::Records(part) = run_scan(&request, &world.view).found else { panic!("expected records") };
            prop_assert!(part.records.len() <= limit as usize);
            query.from = Some(part.next);
            found.extend(records(ShardId(1), part, Spelling::Ascii));
        }
        let expected: Vec<ResultRecord> = world.all.iter().filter(|record| record.offset >= from).cloned().collect();
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn hidden_records_are_excluded_from_results(
        worlds in worlds(),
        rules in prop::collection::vec((0..SELECTORS.len(), 0_i64..40, prop::sample::select(vec![None, Some("t"), Some("u")])), 0..4),
        limit in 1_u64..9,
    ) {
        let hidden: Vec<HiddenRecordsFilter> = rules
            .iter()
            .map(|(selector, before, tenant)| HiddenRecordsFilter {
                tenant: tenant.map(str::to_owned),
                matchers: crate::parser::parse_selector(SELECTORS[*selector].0).unwrap(),
                before: *before,
            })
            .collect();
        let shown = |record: &ResultRecord| {
            let hides = |(selector, before, tenant): &(usize, i64, Option<&str>)| {
                *tenant != Some("u") && record.timestamp < *before && (SELECTORS[*selector].1)(&record.labels)
            };
            !rules.iter().any(hides)
        };
        let mut expected: Vec<ResultRecord> = all(&worlds).into_iter().filter(shown).collect();
        expected.sort_by_key(|record| (record.timestamp, record.shard, record.offset));
        let ask = |text: &str, parameters| {
            run_query_with_hidden(Query::range(text, parameters).unwrap(), &worlds, &[0, 1], hidden.clone())
        };
        let parameters = RangeParameters { start: 0, end: 100, limit: Some(limit), direction: SortDirection::Forward, step: Some(100) };
        let found = ask("{app=~`.+`}", parameters);
        let first: Vec<ResultRecord> = expected.iter().take(usize::try_from(limit).unwrap()).cloned().collect();
        prop_assert_eq!(found, ResultData::Records(first));
        let counted = matrix(ask("sum(count_over_time({app=~`.+`}[101ns]))", parameters));
        let sum: f64 = counted.iter().flat_map(|(_, points)| points).map(|(_, value)| value).sum();
        let (at_start, at_end) = (expected.iter().filter(|record| record.timestamp == 0).count(), expected.len());
        prop_assert_eq!(sum, (at_start + at_end) as f64);
        for world in &worlds {
            let request = ShardRequest { hidden: hidden.clone(), ..offsets(OffsetQuery { logs: None, from: None, limit: 99, since: None }) };
            let PartialData::Records(part) = run_scan(&request, &world.view).found else { panic!("expected records") };
            let found = records(world.view.shard, part, Spelling::Ascii);
            let kept: Vec<ResultRecord> = world.all.iter().filter(|record| shown(record)).cloned().collect();
            prop_assert_eq!(found, kept);
        }
    }

    #[test]
    fn records_removed_by_retention_are_not_returned_and_their_offsets_fail(
        worlds in worlds(), cut in 0_usize..6, registered in any::<bool>(),
    ) {
        let world = &worlds[0];
        let mut view = world.view.clone();
        let Some(last) = view.segments.get(cut).map(|segment| segment.meta().to.0) else { return Ok(()) };
        view.first = Offset(last + 1);
        if registered {
            view.segments.splice(0..cut + 1, []);
        }
        let left: Vec<ResultRecord> = world.all.iter().filter(|record| record.offset > last).cloned().collect();
        let found = |from| {
            let mut scan = ShardScan::new(&offsets(OffsetQuery { logs: None, from, limit: 99, since: None }), &view)?;
            while scan.step()? {}
            let PartialData::Records(part) = scan.finish().found else { panic!("expected records") };
            Ok(records(ShardId(0), part, Spelling::Ascii))
        };
        prop_assert_eq!(found(None), Ok(left.clone()));
        prop_assert_eq!(found(Some(last + 1)), Ok(left.clone()));
        let removed = QueryError::Removed { shard: ShardId(0), offset: last, first: last + 1 };
        prop_assert_eq!(found(Some(last)), Err(removed));
        let parameters = RangeParameters { start: 0, end: 100, limit: Some(99), ..Default::default() };
        let request = Query::range("{app=~`.+`}", parameters).unwrap().requests("t").remove(0);
        let PartialData::Records(part) = run_scan(&request, &view).found else { panic!("expected records") };
        prop_assert_eq!(part.records.len(), left.len());
    }

    #[test]
    fn counts_match_the_reference(
        worlds in worlds(),
        selector in 0..SELECTORS.len(),
        filter in 0..FILTERS.len(),
        (start, length, step) in (-5_i64..40, 0_i64..40, 1_i64..7),
        window in 1_i64..15,
        bytes in any::<bool>(),
        swapped in any::<bool>(),
    ) {
        let op = if bytes { "bytes_over_time" } else { "count_over_time" };
        let range = format!("{op}({} {} [{window}ns])", SELECTORS[selector].0, FILTERS[filter].0);
        let parameters = RangeParameters { start, end: start + length, step: Some(step), ..Default::default() };
        let order = if swapped { [1, 0] } else { [0, 1] };
        let ask = |text: &str| matrix(run_query(Query::range(text, parameters).unwrap(), &worlds, &order));
        let passing = passing(&all(&worlds), selector, filter);
        let points = points_of(start, length, step);
        let count = |name: fn(&ResultRecord) -> Labels| reference_counts(&passing, &points, window, bytes, name);
        prop_assert_eq!(ask(&range), count(all_labels));
        prop_assert_eq!(ask(&format!("sum({range})")), count(|_| Labels::new::<&str, &str>([])));
        let by_level = |record: &ResultRecord| {
            let whole = all_labels(record);
            Labels::new(["level", "level_extracted"].map(|name| (name, whole.get(name).unwrap_or("").to_owned())))
        };
        prop_assert_eq!(ask(&format!("sum by (level, level_extracted) ({range})")), count(by_level));
        let mut most = ask(&format!("max without (k, level, level_extracted) ({range})"));
        let mut sums = ask(&format!("sum without (k, level, level_extracted) ({range})"));
        let mut averages = ask(&format!("avg without (k, level, level_extracted) ({range})"));
        let counts = ask(&format!("count without (k, level, level_extracted) ({range})"));
        let whole_series = count(all_labels);
        for (labels, points) in &counts {
            let (most, sum, average) = (most.remove(0), sums.remove(0), averages.remove(0));
            prop_assert_eq!((&most.0, &sum.0, &average.0), (labels, labels, labels));
            for (at, (point, number)) in points.iter().enumerate() {
                let of = |(all, _): &&(Labels, Vec<(u32, f64)>)| all.get("app") == labels.get("app");
                let values = whole_series.iter().filter(of).flat_map(|(_, points)| points);
                let values: Vec<f64> = values.filter(|(at, _)| at == point).map(|(_, value)| *value).collect();
                prop_assert_eq!(*number, values.len() as f64);
                prop_assert_eq!(most.1[at].1, values.iter().copied().fold(0.0, f64::max));
                prop_assert_eq!(sum.1[at].1, values.iter().sum::<f64>());
                prop_assert_eq!(average.1[at].1, values.iter().sum::<f64>() / values.len() as f64);
            }
        }
    }

    #[test]
    fn minute_aligned_counts_match_the_reference(
        times in prop::collection::vec((0_usize..3, 0_i64..6, -1_i64..2), 1..300),
        (start, step, window) in (-2_i64..6, 1_i64..4, 1_i64..4),
        beside in 0_i64..2,
    ) {
        let sent = |(stream, minute, beside): &(usize, i64, i64)| TestRecord {
            shard: 0,
            stream: *stream,
            timestamp: minute * MINUTE + beside,
            line: "x".to_owned(),
            level: None,
            seal: true,
        };
        let world = world(0, &[times.iter().map(sent).collect()]);
        let (start, length, step) = (start * MINUTE, 3 * step * MINUTE, step * MINUTE);
        let parameters = RangeParameters { start, end: start + length, step: Some(step), ..Default::default() };
        let points: Vec<i64> = points_of(start, length, step).iter().map(|at| at - beside).collect();
        let text = format!("sum by (app) (count_over_time({{app=~`.+`}}[{window}m] offset {beside}ns))");
        let app = |record: &ResultRecord| Labels::new([("app", record.labels.get("app").unwrap_or(""))]);
        let expected = reference_counts(&world.all, &points, window * MINUTE, false, app);
        prop_assert_eq!(matrix(run_query(Query::range(&text, parameters).unwrap(), &[world], &[0])), expected);
    }

    #[test]
    fn counting_json_by_template_agrees_with_parsing_each_line(
        generated in prop::collection::vec((0_usize..3, 0_usize..20, 0_u8..7), 20..160),
        plain in 1_usize..4,
    ) {
        // JSON string values, of which the first three need no escaping. They test both ways of running `| json`: line by line for
        // in-memory batches, and on only the varying parts of the lines for segment blocks.
        let texts = ["a b", "c/d", "e f", r#"say \"no\" to"#, r"C:\\ x", "tab\t x", r"\u0041 b"];
        let sent = |seal: bool| -> Vec<TestRecord> {
            let line = |(stream, text, status): &(usize, usize, u8)| {
                let text = texts.get(*text).unwrap_or(&texts[text % plain]);
                format!(r#"{{"agent":"{text}","n":{stream}{status},"status":{status}}}"#)
            };
            let of = |generated: &(usize, usize, u8)| (generated.0, line(generated));
            let sent = |(stream, line)| TestRecord { shard: 0, stream, timestamp: 5, line, level: None, seal };
            generated.iter().map(of).map(sent).collect()
        };
        let worlds = [false, true].map(|seal| world(0, &[sent(seal)]));
        for text in [
            "sum(count_over_time({app=~`.+`} | json s=`status` | s >= 3 [9ns]))",
            "sum by (s, app) (count_over_time({app=~`.+`} | json s=`status`, a=`agent` | s != 2 [9ns]))",
            "sum by (a) (count_over_time({app=~`.+`} | json a=`agent` | a != `` [9ns]))",
        ] {
            let [whole, sealed] = worlds.each_ref().map(|world| {
                let mut gather = ResultMerger::new(Query::instant(text, 7).unwrap(), "t");
                for (number, request) in gather.requests().into_iter().enumerate() {
                    gather.add(number, run_scan(&request, &world.view)).unwrap();
                }
                gather.finish().unwrap().data
            });
            prop_assert_eq!(whole, sealed, "{}", text);
        }
    }

    #[test]
    fn metric_results_do_not_depend_on_shard_order(worlds in worlds()) {
        let text = "avg by (app) (rate({app=~`.+`}[5ns])) * 2 + sum by (app) (rate({app=~`.+`} |= `a` [5ns]))";
        let query = || Query::range(text, RangeParameters { end: 40, step: Some(3), ..Default::default() }).unwrap();
        prop_assert_eq!(run_query(query(), &worlds, &[0, 1]), run_query(query(), &worlds, &[1, 0]));
    }

    #[test]
    fn labels_values_and_series_are_listed(worlds in worlds()) {
        let ask = |want, selectors: &[&str]| {
            run_query(Query::streams(want, selectors, 0, 40).unwrap(), &worlds, &[0, 1])
        };
        let all = all(&worlds);
        let mut names: Vec<String> =
            all.iter().flat_map(|r| r.labels.iter().map(|(name, _)| name.to_owned()).collect::<Vec<_>>()).collect();
        names.retain(|name| name != "__own__");
        names.sort();
        names.dedup();
        prop_assert_eq!(ask(StreamsResultKind::Names, &[]), ResultData::Texts(names));
        let mut values: Vec<String> = all.iter().map(|r| r.labels.get("app").unwrap_or("").to_owned()).collect();
        values.retain(|value| value != "b");
        values.sort();
        values.dedup();
        prop_assert_eq!(ask(StreamsResultKind::Values("app".into()), &["{app!=`b`}"]), ResultData::Texts(values));
        let ResultData::Series(series) = ask(StreamsResultKind::Series, &["{app=`a`}", "{app=`b`}"]) else { panic!("expected series") };
        prop_assert!(series.iter().all(|labels| labels.get("app") != Some("ab") && labels.get("__own__").is_none()));
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let _ = ShardRequest::decode(&bytes);
        let _ = PartialResult::decode(&bytes);
        if let Some(first) = bytes.first_mut() {
            *first = 2;
        }
        let _ = ShardRequest::decode(&bytes);
        let _ = PartialResult::decode(&bytes);
    }
}

#[test]
fn another_tenant_sees_nothing() {
    let sent = TestRecord { shard: 0, stream: 0, timestamp: 1, line: "x".into(), level: None, seal: false };
    let world = world(0, &[vec![sent.clone()], vec![TestRecord { seal: true, ..sent }]]);
    let query = OffsetQuery { logs: None, from: None, limit: 10, since: None };
    let request = |tenant: &str| ShardRequest { tenant: Some(tenant.into()), ..offsets(query.clone()) };
    let found = |tenant| match run_scan(&request(tenant), &world.view).found {
        PartialData::Records(found) => found.records.len(),
        PartialData::Counts(_)
        | PartialData::Folds(_)
        | PartialData::Fingerprints(_)
        | PartialData::Texts(_)
        | PartialData::Series(_)
        | PartialData::Overview(_) => {
            panic!("expected records")
        }
    };
    assert_eq!((found("t"), found("other")), (2, 0));
}

#[test]
fn many_short_fields_truncate_a_partial_result_by_their_memory() {
    let line = (0..100).map(|field| format!("f{field}=1")).collect::<Vec<_>>().join(" ");
    let sent = |timestamp| TestRecord { shard: 0, stream: 0, timestamp, line: line.clone(), level: None, seal: false };
    let world = world(0, &[(0..2_000).map(sent).collect()]);
    let parameters = RangeParameters { end: 2_000, limit: Some(2_000), ..Default::default() };
    let query = Query::range("{app=`a`} | logfmt", parameters).unwrap();
    assert!(run_scan(&query.requests("t")[0], &world.view).bytes() < PARTIAL_BYTES + PARTIAL_BYTES / 8);
    assert!(matches!(run_query(query, &[world], &[0]), ResultData::Records(found) if found.len() == 2_000));
}

#[test]
fn long_lines_truncate_a_partial_result_below_the_message_limit() {
    let line = "x".repeat(millpond_base::limits::LINE_BYTES_MAX);
    let sent = |timestamp| TestRecord { shard: 0, stream: 0, timestamp, line: line.clone(), level: None, seal: false };
    let world = world(0, &(0..40).map(|timestamp| vec![sent(timestamp)]).collect::<Vec<_>>());
    let parameters = RangeParameters { end: 100, limit: Some(30), ..Default::default() };
    let query = Query::range("{app=`a`}", parameters).unwrap();
    let part = run_scan(&query.requests("t")[0], &world.view);
    assert!(matches!(part.found, PartialData::Records(found) if !found.complete && found.records.len() < 20));
    let ResultData::Records(found) = run_query(query, &[world], &[0]) else { panic!("expected records") };
    assert!(found.iter().map(|record| record.timestamp).eq((10..40).rev()));
}

#[test]
fn a_corrupt_block_fails_the_scan() {
    let sent = TestRecord { shard: 0, stream: 0, timestamp: 1, line: "x".into(), level: None, seal: true };
    let disk = LossyDisk::new(1);
    let ShardFixture { view, .. } = shard_fixture_on(&disk, 0, &[vec![sent]]);
    assert!(disk.flip_bit(open(&view.segments[0]).path(), 60, 3));
    let mut scan =
        ShardScan::new(&offsets(OffsetQuery { logs: None, from: None, limit: 10, since: None }), &view).unwrap();
    assert_eq!(scan.step(), Ok(true), "the index is intact");
    let error = scan.step().unwrap_err();
    assert!(
        matches!(&error, QueryError::Damaged { shard: ShardId(0), range: Some(range), .. } if range.last.0 == 0),
        "{error}"
    );
    assert!(error.to_string().contains("data_loss in shard-0, offsets 0 to 0, times 1 to 1"), "{error}");
}

#[test]
fn a_lost_segment_fails_only_the_queries_that_need_it() {
    let sent = |timestamp, seal| TestRecord { shard: 0, stream: 0, timestamp, line: "x".into(), level: None, seal };
    let ShardFixture { mut view, .. } = world(0, &[vec![sent(10, true)], vec![sent(20, false)]]);
    view.segments = [Arc::new(Segment::lost(ShardId(0), view.segments[0].meta(), "gone"))].into_iter().collect();
    let first = |start, end| {
        let parameters = RangeParameters { start, end, ..Default::default() };
        let query = Query::range("{app=`a`}", parameters).unwrap();
        let mut scan = ShardScan::new(&query.requests("t")[0], &view).unwrap();
        while scan.step()? {}
        Ok(scan.finish().seen.records)
    };
    assert_eq!(first(15, 100), Ok(1));
    let lost = first(5, 100).unwrap_err();
    assert!(matches!(&lost, QueryError::Damaged { range: Some(range), .. } if range.earliest == 10), "{lost}");
    let listed = ShardOperation::Streams(StreamsQuery {
        want: StreamsResultKind::Series,
        selectors: Vec::new(),
        start: 0,
        end: 100,
    });
    let mut scan =
        ShardScan::new(&ShardRequest { tenant: None, want: listed, hidden: Vec::new(), tenant_label: false }, &view)
            .unwrap();
    assert!(matches!(scan.step().and_then(|_| scan.step()), Err(QueryError::Damaged { .. })));
}

#[test]
fn a_cancelled_scan_stops_at_the_next_record() {
    let sent = |timestamp| TestRecord {
        shard: 0,
        stream: 0,
        timestamp,
        line: "n=1".into(),
        level: None,
        seal: timestamp == 29,
    };
    let ShardFixture { view, .. } = world(0, &[(0..30).map(sent).collect()]);
    let parameters = RangeParameters { end: 100, step: Some(10), ..Default::default() };
    for text in [
        "{app=`a`} | logfmt | n > 0",
        "count_over_time({app=`a`} | logfmt | n > 0 [9ns])",
        "sum_over_time({app=`a`} | logfmt | unwrap n [9ns])",
    ] {
        let query = Query::range(text, parameters).unwrap();
        let mut scan = ShardScan::new(&query.requests("t")[0], &view).unwrap();
        assert_eq!(scan.step(), Ok(true), "the first step reads the index");
        let request = std::cell::Cell::new(0);
        let control = || {
            request.set(request.get() + 1);
            if request.get() > 3 { ScanControl::Stop } else { ScanControl::Continue }
        };
        assert_eq!(scan.step_with(&control), Err(QueryError::Cancelled), "{text}");
        assert_eq!(request.get(), 4, "{text}: only three of thirty records are processed");
    }
}

#[test]
fn a_pipeline_error_fails_a_metric_query() {
    let sent = TestRecord { shard: 0, stream: 0, timestamp: 1, line: "n=z".into(), level: None, seal: false };
    let ShardFixture { view, .. } = world(0, &[vec![sent]]);
    let found = |text: &str| {
        let query = Query::instant(text, 5).unwrap();
        let mut scan = ShardScan::new(&query.requests("t")[0], &view)?;
        while scan.step()? {}
        Ok(scan.finish().found)
    };
    let error: QueryError = found("sum(sum_over_time({app=`a`} | logfmt | unwrap n [9ns]))").unwrap_err();
    assert!(matches!(&error, QueryError::Pipeline { error, .. } if error == "SampleExtractionErr"), "{error}");
    assert!(error.to_string().starts_with("pipeline error: 'SampleExtractionErr' for series: '{__error__=\"Sample"));
    let error: QueryError = found("count_over_time({app=`a`} | json [9ns])").unwrap_err();
    assert!(matches!(&error, QueryError::Pipeline { error, .. } if error == "JSONParserErr"), "{error}");
    // A JSON parse error does not fail the query if it groups only by a stream label, which the parser cannot affect.
    assert!(found("sum by (app) (count_over_time({app=`a`} | json [9ns]))").is_ok());
    let error: QueryError = found("sum by (n) (count_over_time({app=`a`} | json [9ns]))").unwrap_err();
    assert!(matches!(&error, QueryError::Pipeline { error, .. } if error == "JSONParserErr"), "{error}");
    let none = found("sum_over_time({app=`a`} | logfmt | unwrap n | __error__=`` [9ns])");
    assert_eq!(none, Ok(PartialData::Folds(Vec::new())));
}

#[test]
fn a_constant_query_sends_no_shard_requests() {
    let query = Query::instant("vector(1)+vector(1)", 5).unwrap();
    assert!(query.requests("t").is_empty());
    assert!(matches!(query, Query::Metric(ref query) if matches!(query.expr, MetricExpr::Binary { .. })));
    assert_eq!(run_query(query, &[], &[]), ResultData::Vector(5, vec![(Labels::new::<&str, &str>([]), 2.0)]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn volume_from_summaries_and_rows_matches_the_reference(
        worlds in worlds(),
        selector in 0..SELECTORS.len(),
        (start, length) in (0_i64..40, 1_i64..40),
        step in 1_i64..50,
        swapped in any::<bool>(),
    ) {
        let order = if swapped { [1, 0] } else { [0, 1] };
        let end = start + length;
        let mut expected = all(&worlds);
        expected.retain(|record| {
            record.timestamp >= start && record.timestamp < end && (SELECTORS[selector].1)(&record.labels)
        });
        let bytes = |record: &ResultRecord| {
            record.line.len() + record.metadata.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        };
        let stats = run_query(Query::stats(SELECTORS[selector].0, start, end).unwrap(), &worlds, &order);
        let ResultData::Overview(OverviewResult::Stats { streams, entries, bytes: sum, .. }) = stats else { panic!("expected stats") };
        prop_assert_eq!(entries, expected.len() as u64);
        prop_assert_eq!(sum, expected.iter().map(bytes).sum::<usize>() as u64);
        let mut labels: Vec<Labels> = expected.iter().map(|record| record.labels.clone()).collect();
        labels.sort();
        labels.dedup();
        // The stream count is exact, because a block's streams are counted without reading its records only if the whole block lies within
        // the time range.
        prop_assert_eq!(streams, labels.len());

        let parameters = VolumeParameters { start, end, step: Some(step), ranged: true, target: Some("app"), ..Default::default() };
        let mut found = matrix(run_query(Query::volume(SELECTORS[selector].0, parameters).unwrap(), &worlds, &order));
        found.sort_by(|a, b| a.0.cmp(&b.0));
        let mut sums: std::collections::BTreeMap<Labels, std::collections::BTreeMap<u32, f64>> = Default::default();
        for record in expected.iter().filter(|record| record.labels.get("app").is_some()) {
            let series = Labels::new([("app", record.labels.get("app").unwrap())]);
            let bucket = u32::try_from((record.timestamp - start) / step).unwrap();
            *sums.entry(series).or_default().entry(bucket).or_default() += bytes(record) as f64;
        }
        let sums: Vec<(Labels, Vec<(u32, f64)>)> =
            sums.into_iter().map(|(labels, points)| (labels, points.into_iter().collect())).collect();
        prop_assert_eq!(found, sums);
    }

    #[test]
    fn every_record_is_counted_under_one_pattern_of_its_level(worlds in worlds(), (start, length) in (0_i64..40, 0_i64..40)) {
        let end = start + length;
        let outcome = run_query(Query::patterns("{app=~`.+`}", start, end, None).unwrap(), &worlds, &[0, 1]);
        let ResultData::Overview(OverviewResult::Patterns(_, patterns)) = outcome else { panic!("expected patterns") };
        let mut expected: std::collections::BTreeMap<String, u64> = Default::default();
        for record in all(&worlds) {
            let in_range = record.timestamp >= start && record.timestamp < end;
            if in_range && record.labels.get("app").is_some() && !record.line.trim().is_empty() {
                let level = record.metadata.iter().find(|(name, _)| name == "detected_level");
                *expected.entry(level.map(|(_, level)| level.clone()).unwrap_or_default()).or_default() += 1;
            }
        }
        let mut found: std::collections::BTreeMap<String, u64> = Default::default();
        for pattern in patterns {
            *found.entry(pattern.level).or_default() += pattern.samples.iter().map(|(_, count)| count).sum::<u64>();
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn detected_fields_come_from_the_newest_records(worlds in worlds(), line_limit in 1_u64..9) {
        let parameters = FieldParameters { start: 0, end: 100, line_limit: Some(line_limit), limit: None };
        let query = Query::detected_fields("{app=~`.+`}", None, parameters).unwrap();
        let ResultData::Overview(OverviewResult::Fields(fields, 1_000)) = run_query(query, &worlds, &[1, 0]) else { panic!("expected fields") };
        let mut expected: std::collections::BTreeMap<String, std::collections::BTreeSet<String>> = Default::default();
        for world in &worlds {
            let mut newest: Vec<&ResultRecord> = world.all.iter().filter(|record| record.labels.get("app").is_some()).collect();
            newest.sort_by_key(|record| std::cmp::Reverse((record.timestamp, record.offset)));
            for record in newest.into_iter().take(usize::try_from(line_limit).unwrap()) {
                for (name, value) in &record.metadata {
                    let collides = record.labels.get(name).is_some();
                    let name = if collides { format!("{name}_extracted") } else { name.clone() };
                    expected.entry(name).or_default().insert(value.clone());
                }
            }
        }
        let found: Vec<(String, usize)> = fields.into_iter().map(|field| (field.label, field.cardinality)).collect();
        let expected: Vec<(String, usize)> = expected.into_iter().map(|(name, values)| (name, values.len())).collect();
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn a_read_by_offset_may_exceed_the_size_of_a_message_between_nodes() {
    let record = TestRecord { shard: 0, stream: 0, timestamp: 1, line: "x".repeat(1 << 17), level: None, seal: false };
    let (world, limit) = (world(0, &vec![vec![record]; 50]), 99);
    let request = offsets(OffsetQuery { logs: None, from: None, limit, since: None });
    let next = |result_bytes| {
        let options = ScanOptions { result_bytes, ..ScanOptions::default() };
        let mut scan = ShardScan::with_options(&request, &world.view, options).unwrap();
        while scan.step().unwrap() {}
        let PartialData::Records(found) = scan.finish().found else { panic!("expected records") };
        (found.records.len(), found.next)
    };
    assert_eq!([0, 5 << 20, 9 << 20].map(next), [(32, 32), (40, 40), (50, 50)]);
}
