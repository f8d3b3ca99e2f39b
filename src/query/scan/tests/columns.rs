//! Tests that scans avoid work: they skip blocks by field value, and do not run the pipeline on each record.

use std::cell::Cell;

use millpond_block::BlockFormat;

use super::*;
use crate::partial::CountSeries;

type LineWithFields = (String, Vec<(&'static str, String)>);

/// Returns a shard with one chunk per item of `chunks`. Without a format, they stay in the head.
fn shard_of(format: Option<BlockFormat>, chunks: &[Vec<LineWithFields>]) -> ShardView {
    let (mut shard, disk) = (Shard::new(ShardId(0), ShardOptions::default()), LossyDisk::new(1));
    let (mut index, mut segments) = (0, Vec::new());
    for chunk in chunks {
        let record = |(line, fields): &LineWithFields| Record {
            timestamp: 5,
            line: line.as_str().into(),
            metadata: fields.iter().map(|(name, value)| ((*name).into(), value.as_str().into())).collect(),
        };
        let streams = [StreamRecords { labels: stream_labels(0), records: chunk.iter().map(record).collect() }];
        let (key, batch) = (RequestIdempotencyKey(index.into()), l0::BatchEncoder::new().encode("t", &streams));
        let sub = SubBatch { key, body: 0, part: 0, restored: false, streams_max: None, batch, sequence: None };
        apply(&mut shard, &mut index, Command::encode_batch(&[sub]));
        if let Some(format) = format {
            let ShardApplyResult::Seal(job) = apply(&mut shard, &mut index, Command::encode_seal(RaftIndex(0))) else {
                panic!("expected a seal job")
            };
            segments.push(sealed_as(format, &disk, &job));
            shard.release_sealed(job.position().index);
        }
    }
    ShardView {
        fence: Default::default(),
        shard: ShardId(0),
        first: shard.first_offset(),
        end: shard.next_offset(),
        head: shard.view(),
        segments: segments.into_iter().collect(),
    }
}

/// Runs an instant query. Returns the sum of its values, the number of chunks read, and the number of records processed one by one.
fn run(view: &ShardView, text: &str) -> (f64, u64, usize) {
    let (mut merger, one_by_one) = (ResultMerger::new(Query::instant(text, 10).unwrap(), "t"), Cell::new(0));
    let mut scan = ShardScan::new(&merger.requests()[0], view).unwrap();
    let control = || {
        one_by_one.set(one_by_one.get() + 1);
        ScanControl::Continue
    };
    while scan.step_with(&control).unwrap() {}
    merger.add(0, scan.finish()).unwrap();
    let result = merger.finish().unwrap();
    let ResultData::Vector(_, values) = result.data else { panic!("expected a vector") };
    (values.iter().map(|(_, value)| value).sum(), result.stats.chunks, one_by_one.get())
}

fn count(view: &ShardView, stages: &str) -> (f64, u64) {
    let (records, chunks, _) = run(view, &format!("sum(count_over_time({{app=`a`}} {stages} [10ns]))"));
    (records, chunks)
}

#[test]
fn equality_on_a_field_skips_the_chunks_without_the_value() {
    let chunk =
        |number: usize| vec![("x".to_owned(), vec![("n", number.to_string()), ("user.name", format!("Ünï{number}"))])];
    let chunks: Vec<_> = (0..10).map(chunk).collect();
    for view in [None, Some(BlockFormat::V4)].map(|format| shard_of(format, &chunks)) {
        for (stages, expected) in [
            ("| n=`3`", (1.0, 1)),
            ("| n=`11`", (0.0, 0)),
            ("| user_name=`Ünï3`", (1.0, 1)),
            ("| user_name=`üNÏ3`", (0.0, 1)),
            ("| n=~`3|4`", (2.0, 2)),
            ("| n=~`(3|4)`", (2.0, 2)),
            ("| n=`3` or user_name=`Ünï5`", (2.0, 2)),
            ("| n=`3` and user_name=`Ünï5`", (0.0, 0)),
            ("| n=`3` or n > 8", (2.0, 10)),
            ("| n!=`3`", (9.0, 10)),
            ("| other=``", (10.0, 10)),
            ("| app=`a`", (10.0, 10)),
        ] {
            assert_eq!(count(&view, stages), expected, "{stages}");
        }
    }
    assert_eq!(count(&shard_of(Some(BlockFormat::V3), &chunks), "| n=`3`"), (1.0, 10));
}

#[test]
fn an_id_after_a_parser_skips_chunks_unless_a_line_could_spell_it_with_escapes() {
    let ids = ["a123456789bc", "d987654321ef", r"\u0061123456789bc", r"x/ \u0026", r"Jos\u00e9", "7777777777"];
    let mut chunks: Vec<_> = ids.iter().map(|id| vec![(format!(r#"{{"id":"{id}"}}"#), Vec::new())]).collect();
    chunks.push(vec![("{}".to_owned(), vec![("id", ids[0].to_owned())])]);
    for view in [None, Some(BlockFormat::V4)].map(|format| shard_of(format, &chunks)) {
        assert_eq!(count(&view, "| json | id=`a123456789bc`"), (3.0, 3));
    }
}

#[test]
fn fields_and_parsed_labels_are_aggregated_without_running_the_pipeline_on_each_record() {
    let record = |form: &str, at: usize| {
        let (route, took) = (
            ["/a/b", "/c"][at % 2],
            if at % 50 == 7 { "N/A".to_owned() } else { format!("{at}.{}", ["5", "0625"][at / 2 % 2]) },
        );
        match form {
            "| json" if at % 50 == 7 => ("not JSON".to_owned(), Vec::new()),
            "| json" => (format!(r#"{{"k8s":{{"route":"{route}"}},"msg":"a \"b\"","took":{took}}}"#), Vec::new()),
            "| logfmt" => (format!(r#"k8s.route={route} msg="a \"b\"" took={took}"#), Vec::new()),
            _ => ("x".to_owned(), vec![("k8s.route", route.to_owned()), ("took", took)]),
        }
    };
    let expected: f64 = (10..100)
        .filter(|at| at % 2 == 1 && at % 50 != 7)
        .map(|at| f64::from(at) + [0.5, 0.0625][at as usize / 2 % 2])
        .sum();
    for form in ["", "| json", "| logfmt"] {
        let text = format!(
            "sum by (k8s_route) (sum_over_time({{app=`a`}} {form} | k8s_route=`/c` | took > 10 | unwrap took | __error__=`` [10ns]))"
        );
        for format in [None, Some(BlockFormat::V3), Some(BlockFormat::V4)] {
            let view = shard_of(format, &[(0..100).map(|at| record(form, at)).collect()]);
            assert_eq!(run(&view, &text), (expected, 1, 0), "{form} in {format:?}");
        }
    }
}

#[test]
fn counts_are_sent_as_the_list_of_series_that_earlier_releases_expect() {
    let series = |labels: &[(&str, &str)], points| CountSeries {
        labels: labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        points,
    };
    let list = vec![series(&[], vec![(0, 1)]), series(&[("a", "é"), ("b", "2")], vec![(1, 300), (7, 2)])];
    assert_eq!(crate::plan::encode(&CountTable::from_iter(list.clone())), crate::plan::encode(&list));
}
