//! Tests of sealing, compaction and retention in the state machine, on a simulated disk.

mod bundles;

use std::collections::VecDeque;
use std::time::Duration;

use millpond_core::block::BlockFormat;
use millpond_core::block::l0::BatchEncoder;
use millpond_core::compaction;
use millpond_core::entry::GroupMembership;
use millpond_core::id::{IdempotencyKey, ReplicaId};
use millpond_core::label::Labels;
use millpond_core::query::partial::PartialData;
use millpond_core::query::plan::{OffsetQuery, ShardOperation, ShardRequest};
use millpond_core::query::scan::ShardScan;
use millpond_core::record::{Record, StreamRecords};
use millpond_core::retention::RetentionPolicy;
use millpond_core::shard::SubBatch;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::index_cache::IndexCache;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::{cleanup, segment};

use super::*;

const SHARD: ShardId = ShardId(2);
const SECOND: i64 = 1_000_000_000;

/// A replica and its pending seals.
struct TestShardReplica {
    disk: Arc<dyn Disk>,
    opener: SegmentOpener,
    state_machine: StateMachine,
    seals: VecDeque<Arc<SealInput>>,
    /// An offset in the damaged segment that made a compaction fail.
    damaged_offset: Option<Offset>,
}

impl TestShardReplica {
    fn new(seed: u64) -> Self {
        Self::on(&LossyDisk::new(seed))
    }

    fn on(disk: &LossyDisk) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let opener = SegmentOpener { disk: Arc::clone(&disk), shard: SHARD, cache: IndexCache::new(1 << 20) };
        let (state_machine, _) = StateMachine::restore(opener.clone()).unwrap();
        Self { disk, opener, state_machine, seals: VecDeque::new(), damaged_offset: None }
    }

    /// Applies the entries that are not yet applied.
    fn catch_up(&mut self, log: &[Bytes]) {
        let applied = usize::try_from(self.state_machine.applied().0).unwrap();
        for (index, payload) in (1..).zip(log).skip(applied) {
            if let ApplyResult::Seal(job) = self.state_machine.apply(RaftIndex(index), Term(1), payload).unwrap() {
                self.seals.push_back(Arc::new(SealInput::Shard(job)));
            }
        }
    }

    fn carry_out_seals(&mut self) {
        while let Some(work) = self.seals.pop_front() {
            self.carry_out(&work).unwrap();
        }
    }

    /// Runs the stages of a seal as the actors do. A failed compaction is recorded and does not fail the seal.
    fn carry_out(&mut self, work: &SealInput) -> Result<(), StateMachineError> {
        let mut written = work.write_segment(&self.disk, BlockFormat::NEWEST)?;
        if let Some(segments) = self.state_machine.compaction_inputs(work) {
            let segments = segments.iter().map(|segment| segment.pin()).collect::<Result<Vec<_>, _>>()?;
            match compact(&self.disk, SHARD, BlockFormat::NEWEST, &segments) {
                Ok(merged) => written.set_compacted(merged),
                Err(error) => self.damaged_offset = error.damaged_offset(),
            }
        }
        let (manifest, replaced) = self.state_machine.manifest(Some(&written));
        let first = manifest.first_needed(work.first_offset());
        work.write_snapshot(&self.disk, manifest, &GroupMembership::new([ReplicaId(1)], []))?;
        self.state_machine.register(work, Some(written));
        assert_eq!(cleanup::remove_below(&*self.disk, SHARD, first)?, 0);
        assert_eq!(cleanup::remove_replaced(&*self.disk, SHARD, &replaced)?, 0);
        Ok(())
    }

    fn restart(&mut self, log: &[Bytes]) {
        self.state_machine = StateMachine::restore(self.opener.clone()).unwrap().0;
        self.seals.clear();
        self.catch_up(log);
    }

    /// Returns the command that deletes expired segments, as this replica would propose it as leader.
    fn drop_command(&self, policy: &RetentionPolicy, now: i64) -> Option<Bytes> {
        let below = self.state_machine.progress(true, Term(1)).expired_below(
            policy,
            &self.state_machine.segment_statuses(),
            now,
        )?;
        Some(self.state_machine.stamp(Command::encode_drop(below), now))
    }

    fn needs_seal_to_delete(&self) -> bool {
        self.state_machine.progress(true, Term(1)).needs_seal_to_delete(&self.state_machine.segment_statuses())
    }

    /// Returns the offsets that a query finds.
    fn query_offsets(&self) -> Vec<u64> {
        let want = ShardOperation::Offsets(OffsetQuery { logs: None, from: None, limit: 99, since: None });
        let request = ShardRequest { tenant: None, want, hidden: Vec::new(), tenant_label: false };
        let mut scan = ShardScan::new(&request, &self.state_machine.view().unwrap()).unwrap();
        while scan.step().unwrap() {}
        let PartialData::Records(found) = scan.finish().found else { panic!("records") };
        found.records.iter().map(|record| record.offset).collect()
    }

    fn segments(&self) -> Vec<String> {
        let names = self.disk.list(&segment::shard_dir(SHARD)).unwrap();
        names.into_iter().filter(|name| name.ends_with(".blocks")).collect()
    }
}

fn batch(key: u128, seconds: i64) -> Bytes {
    let record = Record { timestamp: seconds * SECOND, line: "line".into(), metadata: Vec::new() };
    batch_of(key, "acme", Labels::new([("app", "a")]), record)
}

fn batch_of(key: u128, tenant: &str, labels: Labels, record: Record) -> Bytes {
    let seconds = record.timestamp / SECOND;
    let batch = BatchEncoder::new().encode(tenant, &[StreamRecords { labels, records: vec![record] }]);
    let batch = Command::encode_batch(&[SubBatch {
        key: IdempotencyKey(key),
        body: 1,
        part: 0,
        restored: false,
        streams_max: None,
        batch,
        sequence: None,
    }]);
    Command::stamp(batch, u64::try_from(seconds * 1_000).unwrap())
}

#[test]
fn replicas_that_seal_at_different_times_drop_the_same_and_remove_the_same_files() {
    let retention = RetentionPolicy { age: Some(Duration::from_secs(10)), ..RetentionPolicy::default() };
    let seal = || Command::stamp(Command::encode_seal(RaftIndex(0)), 0);
    let (mut prompt, mut late, mut restarted) =
        (TestShardReplica::new(1), TestShardReplica::new(2), TestShardReplica::new(3));
    let mut log = vec![batch(1, 1), seal(), batch(2, 30), seal()];
    prompt.catch_up(&log);
    assert_eq!(prompt.drop_command(&retention, 60 * SECOND), None, "nothing is registered yet");
    prompt.carry_out_seals();
    let longer = RetentionPolicy { age: Some(Duration::from_secs(40)), ..RetentionPolicy::default() };
    assert_eq!(prompt.drop_command(&longer, 35 * SECOND), None);
    restarted.catch_up(&log);
    restarted.carry_out_seals();
    log.push(prompt.drop_command(&retention, 35 * SECOND).unwrap());
    prompt.catch_up(&log);
    assert!(prompt.needs_seal_to_delete() && prompt.segments().len() == 2);
    log.push(batch(3, 40));
    restarted.restart(&log);
    for replica in [&mut prompt, &mut late, &mut restarted] {
        replica.catch_up(&log);
        assert_eq!((replica.state_machine.first_offset(), replica.query_offsets()), (Offset(1), vec![1, 2]));
        assert!(!replica.needs_seal_to_delete(), "the new record will trigger a seal");
    }
    log.push(seal());
    for replica in [&mut prompt, &mut late, &mut restarted] {
        replica.catch_up(&log);
        replica.carry_out_seals();
        let left = [(1, 1), (2, 2)].map(|(from, to)| millpond_core::entry::segment_name(Offset(from), Offset(to)));
        assert_eq!(replica.segments(), left);
        assert_eq!(replica.state_machine.dropped().segments, 1);
        replica.restart(&log);
        assert_eq!((replica.state_machine.first_offset(), replica.query_offsets()), (Offset(1), vec![1, 2]));
    }
}

#[test]
fn a_payload_that_would_stop_the_replicas_cannot_be_proposed() {
    // A shard command with the unknown type tag 200: its header and checksum, a zero timestamp and eight zero bytes.
    let unknown = Bytes::from([&[0xB1, 200, 0, 0, 0xF3, 0x29, 0xE8, 0xC0][..], &[0; 16]].concat());
    let mut state_machine = TestShardReplica::new(1).state_machine;
    assert_eq!(state_machine.check_proposal(&unknown), Err(ShardError::UnknownCommand { tag: 200 }));
    assert_eq!(state_machine.check_proposal(&batch(1, 1)), Ok(()));
    let stamped = state_machine.stamp(unknown, SECOND);
    assert_eq!(state_machine.apply(RaftIndex(1), Term(1), &stamped).unwrap_err().class(), ErrorClass::Fatal);
    assert_eq!(state_machine.applied(), RaftIndex(0));
}

fn name(from: u64, to: u64) -> String {
    millpond_core::entry::segment_name(Offset(from), Offset(to))
}

fn compacting_seal(from: u64, to: u64) -> Bytes {
    Command::stamp(Command::encode_compacting_seal(RaftIndex(0), Some((Offset(from), Offset(to)))), 0)
}

/// Returns a log that seals four records into one segment each. The last seal also compacts the first three.
fn compacting_log() -> Vec<Bytes> {
    let seal = || Command::stamp(Command::encode_seal(RaftIndex(0)), 0);
    let mut log: Vec<Bytes> = (0..3).flat_map(|key| [batch(key, 9 - i64::try_from(key).unwrap()), seal()]).collect();
    log.extend([batch(3, 1), compacting_seal(0, 2)]);
    log
}

#[test]
fn replicas_that_compact_at_different_times_end_with_the_same_files() {
    let log = compacting_log();
    let (mut prompt, mut late, mut restarted) =
        (TestShardReplica::new(1), TestShardReplica::new(2), TestShardReplica::new(3));
    for end in 1..=log.len() {
        prompt.catch_up(&log[..end]);
        prompt.carry_out_seals();
        restarted.restart(&log[..end]);
        restarted.carry_out_seals();
    }
    late.catch_up(&log);
    late.carry_out_seals();
    let manifest = prompt.state_machine.manifest(None).0;
    for replica in [&mut prompt, &mut late, &mut restarted] {
        assert_eq!(replica.segments(), [name(0, 2), name(3, 3)]);
        assert_eq!(
            (replica.query_offsets(), replica.state_machine.manifest(None).0),
            (vec![0, 1, 2, 3], manifest.clone())
        );
        replica.restart(&log);
        assert_eq!(
            (replica.query_offsets(), replica.state_machine.manifest(None).0),
            (vec![0, 1, 2, 3], manifest.clone())
        );
    }
}

#[test]
fn segments_of_one_stream_share_its_labels() {
    let log = compacting_log();
    let mut replica = TestShardReplica::new(1);
    let held = |replica: &TestShardReplica| {
        let segments = replica.state_machine.view().unwrap().segments;
        let labels = |entry: &ListEntry| {
            entry.as_segment().unwrap().open().unwrap().streams()[0].labels.get("app").map(std::ptr::from_ref).unwrap()
        };
        segments.iter().map(labels).collect::<Vec<*const str>>()
    };
    for restarts in [false, true] {
        replica.catch_up(&log);
        replica.carry_out_seals();
        if restarts {
            replica.restart(&log);
        }
        let held = held(&replica);
        assert!(held.len() == 2 && std::ptr::eq(held[0], held[1]), "restarted: {restarts}");
    }
}

#[test]
fn compaction_skips_a_range_that_is_one_segment_or_splits_a_segment() {
    let mut log = compacting_log();
    log.extend([compacting_seal(0, 2), compacting_seal(1, 3), compacting_seal(0, 3)]);
    let mut replica = TestShardReplica::new(1);
    replica.catch_up(&log[..log.len() - 1]);
    replica.carry_out_seals();
    assert_eq!(replica.segments(), [name(0, 2), name(3, 3)]);
    replica.catch_up(&log);
    replica.carry_out_seals();
    assert_eq!((replica.segments(), replica.query_offsets()), (vec![name(0, 3)], vec![0, 1, 2, 3]));
}

#[test]
fn power_loss_at_any_point_of_a_compaction_loses_nothing() {
    let log = compacting_log();
    for (seed, after) in (0..).zip(0..60) {
        let disk = LossyDisk::new(seed);
        let mut replica = TestShardReplica::on(&disk);
        replica.catch_up(&log[..log.len() - 1]);
        replica.carry_out_seals();
        replica.catch_up(&log);
        let work = replica.seals.pop_front().unwrap();
        disk.power_off_after(after);
        let done = replica.carry_out(&work).is_ok();
        disk.crash();
        let mut replica = TestShardReplica::on(&disk);
        replica.catch_up(&log);
        assert_eq!(replica.query_offsets(), [0, 1, 2, 3], "after {after} operations");
        replica.carry_out_seals();
        assert_eq!(replica.segments(), [name(0, 2), name(3, 3)], "after {after} operations");
        assert!(done || after < 59, "the last run must finish before the power loss");
    }
}

#[test]
fn a_damaged_segment_skips_compaction_but_not_the_seal() {
    let (log, disk) = (compacting_log(), LossyDisk::new(1));
    let mut replica = TestShardReplica::on(&disk);
    replica.catch_up(&log[..log.len() - 1]);
    replica.carry_out_seals();
    assert!(disk.flip_bit(&format!("{}/{}", segment::shard_dir(SHARD), name(1, 1)), 40, 3));
    replica.catch_up(&log);
    replica.carry_out_seals();
    assert_eq!((replica.damaged_offset, replica.state_machine.head()), (Some(Offset(1)), HeadSize::default()));
    assert_eq!(replica.segments(), [name(0, 0), name(1, 1), name(2, 2), name(3, 3)]);

    let sizes = compaction::CompactionThresholds { first: 4, full: 8, segments: 99, bundled: 4 };
    let policy = compaction::CompactionPolicy::new(sizes, None, None);
    let next = |state_machine: &StateMachine| {
        state_machine.progress(true, Term(1)).next_compaction(&policy, &state_machine.segment_statuses(), false)
    };
    assert_eq!(next(&replica.state_machine), Some((Offset(0), Offset(1))));
    replica.state_machine.mark_unreadable(Offset(1));
    assert_eq!(next(&replica.state_machine), Some((Offset(2), Offset(3))), "the other segments are still compacted");
    let StateMachine::Shard(state_machine) = &replica.state_machine else { panic!("expected a shard") };
    let repaired = *state_machine.segments[1].meta();
    replica.state_machine.replace(&[repaired]);
    assert_eq!(next(&replica.state_machine), Some((Offset(0), Offset(1))));
}

#[test]
fn a_repair_replaces_the_segments_that_cover_the_same_offsets() {
    let (log, mut fine, mut coarse) = (compacting_log(), TestShardReplica::new(1), TestShardReplica::new(2));
    coarse.catch_up(&log);
    coarse.carry_out_seals();
    fine.catch_up(&log[..log.len() - 1]);
    fine.carry_out_seals();
    let segments = |replica: &TestShardReplica| {
        let StateMachine::Shard(state_machine) = &replica.state_machine else { panic!("expected a shard") };
        state_machine.segments.iter().map(|entry| *entry.meta()).collect::<Vec<_>>()
    };
    let (three, merged) = (segments(&fine), segments(&coarse)[..1].to_vec());
    let path = format!("{}/{}", segment::shard_dir(SHARD), merged[0].name());
    let bytes =
        millpond_core::storage::snapshot_transfer::read_chunk(&*coarse.disk, &path, 0, merged[0].bytes as usize);
    let copy = fine.disk.open(&path, millpond_core::storage::disk::OpenMode::CreateNew).unwrap();
    copy.write_at(0, &[&bytes.unwrap().unwrap()]).unwrap();
    fine.state_machine.replace(&merged);
    assert_eq!((fine.query_offsets(), segments(&fine).len()), (vec![0, 1, 2, 3], 1));
    assert_eq!(fine.state_machine.manifest(None).1, three.iter().map(|old| old.offsets()).collect());
    fine.state_machine.replace(&three[..2]);
    assert_eq!(segments(&fine).len(), 1, "part of a compacted segment cannot be replaced");
    fine.state_machine.replace(&three);
    assert_eq!((fine.query_offsets(), segments(&fine).len()), (vec![0, 1, 2, 3], 3));
}
