//! Tests of bundles in the state machine, and of queries over them.

use millpond_core::query::partial::PartialResult;
use millpond_core::query::plan::{Query, RangeParameters, StreamsQuery, StreamsResultKind};
use millpond_core::retention::HiddenRecordsFilter;
use millpond_core::storage::bundle::BundleWriter;
use millpond_core::storage::segment_list::SegmentHandle;
use millpond_core::storage::snapshot_edit;

use super::*;

const DAY: i64 = 86_400;
const SEGMENTS_PER_DAY: i64 = 4;

fn id(at: i64) -> String {
    format!("{:032x}", u128::from(at.cast_unsigned() + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

fn seal() -> Bytes {
    Command::stamp(Command::encode_seal(RaftIndex(0)), 0)
}

/// Returns a log with one record per segment. Each has the day's pod, and an ID in its line, in a field, in a label or in escaped JSON.
fn history(days: i64) -> Vec<Bytes> {
    let entries = (0..days * SEGMENTS_PER_DAY).flat_map(|at| {
        let (day, id) = (at / SEGMENTS_PER_DAY, id(at));
        let mut labels = vec![("app", "a".to_owned()), ("pod", format!("p{day}"))];
        let mut record = Record { timestamp: (day * DAY + at) * SECOND, line: "plain".into(), metadata: Vec::new() };
        match at % SEGMENTS_PER_DAY {
            0 => record.line = format!(r#"{{"trace":"{}"}}"#, id.to_uppercase()).into(),
            1 => record.metadata.push(("trace".into(), id.into())),
            2 => labels.push(("trace", id)),
            _ if day == 1 => record.line = format!(r#"{{"trace":"\u00{:x}{}"}}"#, id.as_bytes()[0], &id[1..]).into(),
            _ => {}
        }
        [batch_of(at.cast_unsigned().into(), "acme", Labels::new(labels), record), seal()]
    });
    entries.collect()
}

impl TestShardReplica {
    fn with_history(log: &[Bytes]) -> Self {
        let mut replica = Self::new(1);
        replica.catch_up(log);
        replica.carry_out_seals();
        replica
    }

    /// Writes the next bundle as the bundler does, without registering it.
    fn write_bundle(&self) -> Option<(millpond_core::entry::BundleMeta, Vec<Arc<SegmentHandle>>)> {
        let sizes = compaction::CompactionThresholds { first: 1, full: 1, ..Default::default() };
        let policy = compaction::CompactionPolicy::new(sizes, None, None);
        let segments = next_bundle(&self.state_machine.view().unwrap(), &policy, |_| true)?;
        let mut writer = BundleWriter::new(SHARD, segments.iter().map(|segment| *segment.meta()).collect());
        for (number, segment) in segments.iter().map(|segment| segment.open().unwrap()).enumerate() {
            let IndexedBlocks { streams, keys } = index_blocks(SHARD, &segment, 0..segment.blocks().len()).unwrap();
            writer.add(&*self.disk, number, &streams, &keys).unwrap();
        }
        Some((writer.finish(&*self.disk).unwrap(), segments))
    }

    fn bundled(log: &[Bytes]) -> Self {
        let mut replica = Self::with_history(log);
        while let Some((bundle, segments)) = replica.write_bundle() {
            assert!(replica.state_machine.add_bundle(bundle, &segments));
            snapshot_edit::add_bundles(&*replica.disk, SHARD, &[bundle]).unwrap();
        }
        replica.restart(log);
        replica
    }

    /// Runs a request, and returns its result and the number of indexes that it loaded.
    fn run(&self, request: &ShardRequest) -> (PartialResult, u64) {
        let before = self.opener.cache.loads();
        let mut scan = ShardScan::new(request, &self.state_machine.view().unwrap()).unwrap();
        while scan.step().unwrap() {}
        (scan.finish(), self.opener.cache.loads() - before)
    }
}

fn request(tenant: &str, query: &str, days: std::ops::Range<i64>, limit: u64) -> ShardRequest {
    let (start, end) = (days.start * DAY * SECOND, days.end * DAY * SECOND);
    let parameters = RangeParameters { start, end, limit: Some(limit), ..Default::default() };
    Query::range(query, parameters).unwrap().requests(tenant).remove(0)
}

fn record_count(result: &PartialResult) -> usize {
    let PartialData::Records(found) = &result.found else { panic!("expected records") };
    found.records.len()
}

#[test]
fn an_id_is_found_by_opening_only_the_segments_that_may_have_it() {
    let log = history(6);
    let (loose, bundled) = (TestShardReplica::with_history(&log), TestShardReplica::bundled(&log));
    assert_eq!((bundled.state_machine.view().unwrap().segments.len(), bundled.state_machine.segment_count()), (9, 24));
    let [in_line, in_field, in_label, escaped, absent] = [4, 5, 6, 7, 99].map(id);
    let upper = in_line.to_uppercase();
    for (pipeline, records, segments) in [
        (format!("|= `{upper}`"), 1, 1),
        (format!("|= `{in_line}`"), 0, 1),
        (format!("|~ `(?i)trace.*{in_line}`"), 1, 1),
        (format!("|> `<_>{upper}<_>`"), 1, 1),
        (format!("|= `{absent}` or `{upper}`"), 1, 1),
        (format!("|= `{absent}` or `plain`"), 14, 20),
        (format!("|~ `{absent}|plain`"), 14, 20),
        (format!("|~ `({absent})?plain`"), 14, 20),
        (format!("!= `{upper}`"), 19, 20),
        (format!("|= `{absent}`"), 0, 0),
        (format!("| trace=`{in_field}`"), 1, 1),
        (format!("| trace=~`(?i){}`", in_field.to_uppercase()), 1, 1),
        (format!("| trace!~`(?i){in_field}`"), 19, 20),
        (format!("| trace=`{in_field}` or trace=`{in_label}`"), 2, 2),
        (format!("| json | trace=`{upper}`"), 1, 2),
        (format!("| json | trace=`{escaped}`"), 1, 1),
        (format!("| search `{in_line} OR {in_field} OR {in_label}`"), 3, 3),
        (format!("| search `trace:{escaped}`"), 1, 1),
        (format!("| search `plain {absent}`"), 0, 0),
        (format!("| search `-{in_line}`"), 19, 20),
        (format!("| line_format `{absent}` |= `{absent}`"), 20, 20),
        (format!("| label_format trace=`{absent}` | trace=`{absent}`"), 20, 20),
    ] {
        let request = request("acme", &format!("{{app=`a`}} {pipeline}"), 0..5, 100);
        let (found, _) = bundled.run(&request);
        assert_eq!(found.found, loose.run(&request).0.found, "{pipeline}");
        assert_eq!((record_count(&found), found.weighed.blocks.all), (records, segments), "{pipeline}");
    }
    let of_all = ShardRequest { tenant: None, ..request("acme", &format!("{{app=`a`}} |= `{upper}`"), 0..5, 100) };
    let (found, _) = bundled.run(&of_all);
    assert_eq!((record_count(&found), found.weighed.blocks.all), (1, 1), "a search of all tenants uses the index too");
    let probe = request("other", &format!("{{app=`a`}} |= `{upper}`"), 0..5, 100);
    assert_eq!(bundled.run(&probe).0.weighed.segments.without_ids, 20, "another tenant learns nothing from the index");
}

#[test]
fn startup_and_recent_queries_load_the_same_indexes_however_long_the_history_is() {
    let loads = [3, 30].map(|days| {
        let replica = TestShardReplica::bundled(&history(days));
        let newest = replica.run(&request("acme", "{app=`a`}", 0..days, 1)).1;
        let one_day = replica.run(&request("acme", "{app=`a`}", 1..2, 100)).1;
        (replica.opener.cache.used(), newest, one_day)
    });
    assert_eq!((loads[0].1, loads[0].2), (2, 5));
    assert_eq!((loads[1].1, loads[1].2), (2, 5));
    assert!(loads[1].0 < loads[0].0 * 5 / 4, "{loads:?}");
}

#[test]
fn labels_are_listed_from_bundles_unless_records_are_hidden_or_out_of_range() {
    let log = history(4);
    let (loose, bundled) = (TestShardReplica::with_history(&log), TestShardReplica::bundled(&log));
    for (start, before, blocks) in [(0, 0, 4), (DAY + 7, 0, 5), (0, DAY + 7, 12)] {
        let (want, selectors) = (StreamsResultKind::Series, Vec::new());
        let want = ShardOperation::Streams(StreamsQuery { want, selectors, start: start * SECOND, end: i64::MAX });
        let hidden = vec![HiddenRecordsFilter { tenant: None, matchers: Vec::new(), before: before * SECOND }];
        let request = ShardRequest { hidden, want, ..request("acme", "{app=`a`}", 0..1, 1) };
        let (found, _) = bundled.run(&request);
        assert_eq!((found.found, found.weighed.blocks.all), (loose.run(&request).0.found, blocks));
    }
}

#[test]
fn a_bundle_is_refused_after_a_restart_a_repair_or_a_drop() {
    let mut log = history(2);
    let mut replica = TestShardReplica::with_history(&log);
    let (bundle, segments) = replica.write_bundle().unwrap();
    replica.restart(&log);
    assert!(!replica.state_machine.add_bundle(bundle, &segments));
    let (bundle, segments) = replica.write_bundle().unwrap();
    replica.state_machine.replace(&[*segments[1].meta()]);
    assert!(!replica.state_machine.add_bundle(bundle, &segments));
    let (bundle, segments) = replica.write_bundle().unwrap();
    log.push(Command::stamp(Command::encode_drop(Offset(1)), 0));
    replica.catch_up(&log);
    assert!(!replica.state_machine.add_bundle(bundle, &segments));
}

#[test]
fn retention_hides_part_of_a_bundle_and_deletes_it_whole() {
    let mut log = history(2);
    let mut replica = TestShardReplica::bundled(&log);
    for (below, files) in [(2, 8), (4, 4)] {
        log.extend([Command::stamp(Command::encode_drop(Offset(below)), 0), compacting_seal(2, 3)]);
        replica.catch_up(&log);
        replica.carry_out_seals();
        replica.restart(&log);
        assert_eq!((replica.query_offsets(), replica.segments().len()), ((below..8).collect(), files));
    }
}

#[test]
fn a_view_can_still_read_segments_that_were_compacted_and_deleted() {
    let log = compacting_log();
    let mut replica = TestShardReplica::with_history(&log[..log.len() - 1]);
    let view = replica.state_machine.view().unwrap();
    replica.catch_up(&log);
    replica.carry_out_seals();
    assert!(view.segments.iter().all(|entry| entry.as_segment().unwrap().open().unwrap().read(0).is_ok()));
}

#[test]
fn a_damaged_or_missing_bundle_file_fails_no_query() {
    let log = history(3);
    let mut replica = TestShardReplica::bundled(&log);
    let dir = segment::shard_dir(SHARD);
    let names = replica.disk.list(&dir).unwrap().into_iter().filter(|name| name.ends_with(".bundle"));
    let paths: Vec<String> = names.map(|name| format!("{dir}/{name}")).collect();
    replica.disk.remove(&paths[0]).unwrap();
    let file = replica.disk.open(&paths[1], millpond_core::storage::disk::OpenMode::ReadWrite).unwrap();
    file.write_at(330, &[b"in the streams"]).unwrap();
    replica.restart(&log);
    assert_eq!(replica.query_offsets(), (0..12).collect::<Vec<_>>());
    for at in [1, 5] {
        let by_id = request("acme", &format!("{{app=`a`}} | trace=`{}`", id(at)), 0..3, 100);
        assert_eq!(record_count(&replica.run(&by_id).0), 1);
    }
}
