//! Tests of the scrubbers of two nodes in one process, with an in-memory network and paused time.

use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::{ClusterCommand, ClusterMember, ClusterState, cluster_id};
use millpond_core::id::{DataDirId, ReplicaId};
use millpond_core::placement::plan_initial;
use millpond_core::storage::disk::OpenMode;
use millpond_core::storage::segment::{Segment, SegmentWriter};
use millpond_core::storage::snapshot;
use tokio::time::timeout;

use super::*;
use crate::runtime::supervision::RestartPolicy;
use crate::shards::transfer::fetcher::fetcher_spec;
use crate::shards::transfer::tests::{
    Node, SHARD, SOURCE, TARGET, pair_of, verified_snapshot_index, write_snapshot, write_snapshot_with_digest,
};

/// A stub replica that records the messages it receives.
struct StubReplica;

impl Actor for StubReplica {
    type Message = ReplicaMessage;
    type Arguments = ();

    async fn pre_start(_: &SelfRef<ReplicaMessage>, (): ()) -> Result<Self, ActorError> {
        Ok(Self)
    }

    async fn handle(&mut self, myself: &SelfRef<ReplicaMessage>, message: ReplicaMessage) -> Result<(), ActorError> {
        if let ReplicaMessage::Repaired(segments) = &message {
            myself.detail("serves", segments.iter().map(|segment| segment.bytes).sum::<u64>());
        } else if let ReplicaMessage::Seal { .. } = &message {
            myself.detail("serves", "sealed");
        } else if let ReplicaMessage::SnapshotRepaired = &message {
            myself.detail("serves", "from a repaired snapshot");
        }
        Ok(())
    }
}

fn actors(context: &NodeContext) -> Vec<ChildSpec> {
    let replica = context.state.shards().replica(SHARD).unwrap();
    let stub = ChildSpec::new::<StubReplica>(&replica, RestartPolicy::ISOLATED, || ());
    let dir = GroupDirQueue::default();
    vec![stub, scrubber_spec(context, SHARD, &dir), fetcher_spec(context, SHARD, &dir)]
}

/// Returns two nodes whose cluster state places every shard on both.
async fn pair() -> (Node, Node) {
    let (source, target) = pair_of(actors).await;
    let member = |node: NodeId| {
        (node, ClusterMember::new(DataDirId(u128::from(node.0) + 9), format!("host-{node}:1"), String::new()))
    };
    let members: BTreeMap<NodeId, ClusterMember> = [SOURCE, TARGET].map(member).into();
    let cluster = cluster_id(&members.iter().map(|(node, member)| (*node, member.store)).collect());
    let mut state = ClusterState::default();
    let form = ClusterCommand::Form { cluster, members, highest_replica: ReplicaId(2) };
    state.apply(RaftIndex(1), &form.encode()).unwrap();
    let map = plan_initial(&[SOURCE, TARGET].into(), 4, 2, &mut state.replica_ids());
    state.apply(RaftIndex(2), &ClusterCommand::PlaceShards { map }.encode()).unwrap();
    assert_eq!(state.replica_locations(SHARD).len(), 2);
    for node in [&source, &target] {
        node.context.state.cluster().replace(Arc::new(state.clone()));
    }
    (source, target)
}

fn path_of(meta: &SegmentMeta) -> String {
    format!("{}/{}", shard_dir(SHARD), meta.name())
}

fn metric(node: &Node, name: &str) -> u64 {
    let text = node.context.metrics.encode().unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("millpond_{name} ")));
    value.map_or(0, |value| value.parse().unwrap())
}

/// Waits in paused time until a metric has a value.
async fn wait_for_metric(node: &Node, name: &str, value: u64) {
    let reached = async {
        while metric(node, name) < value {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(2 * limits::SCRUB_PAUSE, reached).await.unwrap_or_else(|_| panic!("{name} is {}", metric(node, name)));
    assert_eq!(metric(node, name), value, "{name}");
}

fn detail(node: &Node, actor: &str, name: &str) -> Option<String> {
    let mut waiting = node.context.tree.report().actors;
    while let Some(mut report) = waiting.pop() {
        if report.name == actor {
            return report.details.remove(name);
        }
        waiting.append(&mut report.children);
    }
    None
}

const REPAIRED: &str = "repairs_total{outcome=\"repaired\"}";
const FAILED: &str = "repairs_total{outcome=\"failed\"}";

fn truncate(node: &Node, path: &str, len: u64) {
    node.disk.open(path, OpenMode::ReadWrite).unwrap().set_len(len).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_round_repairs_a_flipped_bit_a_truncated_file_and_a_missing_file() {
    let (source, target) = pair().await;
    let sizes = [70_000, 600_000, 3 << 20, 5_000];
    write_snapshot(&source.disk, 40, &sizes);
    let own = write_snapshot(&target.disk, 40, &sizes);
    assert!(target.disk.flip_bit(&path_of(&own[0]), 900, 3));
    truncate(&target, &path_of(&own[1]), 40_000);
    target.disk.remove(&path_of(&own[3])).unwrap();
    wait_for_metric(&target, REPAIRED, 3).await;
    assert_eq!(metric(&target, "scrub_damaged_total"), 3);
    target.disk.crash();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    assert!(detail(&target, "shard-2/replica", "serves").is_some());
    assert!(detail(&target, "shard-2/scrubber", "repair").unwrap().contains("is repaired"));
    assert_eq!(target.disk.paths(snapshot_transfer::PART_SUFFIX), Vec::<String>::new());
    assert_eq!(metric(&source, "scrub_damaged_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_segment_is_replaced_by_a_peers_compacted_segment() {
    let (source, target) = pair().await;
    let parts = write_snapshot(&source.disk, 40, &[1_000, 90_000]);
    let own = write_snapshot(&target.disk, 40, &[1_000, 90_000, 2_000]);
    let mut writer = SegmentWriter::create(&source.disk, SHARD, Offset(0)).unwrap();
    for part in &parts {
        let segment = Segment::open(&source.disk, SHARD, part).unwrap();
        writer.push(&segment.read(0).unwrap(), segment.blocks()[0].summary, segment.streams()).unwrap();
    }
    let merged = writer.finish(SegmentMeta::joined(&parts).unwrap().digest).unwrap();
    let mut stored = snapshot::latest(&source.disk, SHARD).unwrap().newest.unwrap();
    stored.snapshot.segments = vec![merged];
    snapshot::write(&source.disk, &stored.snapshot, &stored.conf).unwrap();
    assert!(target.disk.flip_bit(&path_of(&own[1]), 900, 3));
    wait_for_metric(&target, REPAIRED, 1).await;
    target.disk.crash();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    let named = snapshot::latest(&target.disk, SHARD).unwrap().newest.unwrap().snapshot.segments;
    assert_eq!(named, [merged, own[2]]);
    assert_eq!(detail(&target, "shard-2/replica", "serves"), Some(merged.bytes.to_string()));
}

#[tokio::test(start_paused = true)]
async fn a_replacement_with_different_bytes_is_listed_in_the_snapshot_and_served() {
    let (source, target) = pair().await;
    let theirs = write_snapshot(&source.disk, 40, &[1_000, 90_000]);
    let own = write_snapshot(&target.disk, 40, &[1_000, 80_000]);
    assert!(target.disk.flip_bit(&path_of(&own[1]), 900, 3));
    wait_for_metric(&target, REPAIRED, 1).await;
    target.disk.crash();
    let named = snapshot::latest(&target.disk, SHARD).unwrap().newest.unwrap().snapshot.segments;
    assert_eq!((named[0], named[1]), (own[0], theirs[1]));
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    assert_eq!(detail(&target, "shard-2/replica", "serves"), Some(theirs[1].bytes.to_string()));
    assert_eq!(metric(&target, "divergence_total"), 0, "the records are the same");
}

#[tokio::test(start_paused = true)]
async fn damage_reported_by_reads_is_repaired_immediately_and_once() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[5_000]);
    let own = write_snapshot(&target.disk, 40, &[5_000]);
    wait_for_metric(&source, "scrub_bytes_total", metric(&source, "scrub_bytes_total")).await;
    sleep(limits::SCRUB_PAUSE / 2).await;
    assert!(target.disk.flip_bit(&path_of(&own[0]), 900, 3));
    let began = Instant::now();
    let scrubber = scrubber_address(&target.context, SHARD);
    for _ in 0..100 {
        scrubber.cast(ScrubberMessage::Check(SuspectFile::Segment(own[0].from))).unwrap();
    }
    wait_for_metric(&target, REPAIRED, 1).await;
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    assert_eq!(metric(&target, "scrub_damaged_total"), 1);
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
}

#[tokio::test(start_paused = true)]
async fn a_repair_is_retried_until_a_peer_has_an_intact_file() {
    let (source, target) = pair().await;
    let theirs = write_snapshot(&source.disk, 40, &[5_000]);
    let own = write_snapshot(&target.disk, 40, &[5_000]);
    for (node, meta) in [(&source, &theirs[0]), (&target, &own[0])] {
        assert!(node.disk.flip_bit(&path_of(meta), 900, 3));
    }
    wait_for_metric(&target, FAILED, 1).await;
    assert!(detail(&target, "shard-2/scrubber", "repair").unwrap().contains("does not match its manifest"));
    assert!(source.disk.flip_bit(&path_of(&theirs[0]), 900, 3));
    wait_for_metric(&target, REPAIRED, 1).await;
    assert_eq!(metric(&target, "scrub_damaged_total"), 1, "the same damage is counted once");
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
}

fn corrupt_snapshot(node: &Node, index: u64) {
    let file = node.disk.open(&snapshot::path(SHARD, RaftIndex(index)), OpenMode::ReadWrite).unwrap();
    file.write_at(0, &[&[0; 8_192]]).unwrap();
    file.sync().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_damaged_snapshot_is_replaced_by_the_same_one_of_a_peer() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[1_000, 9_000]);
    let own = write_snapshot(&target.disk, 40, &[1_000, 8_000]);
    corrupt_snapshot(&target, 40);
    wait_for_metric(&target, REPAIRED, 1).await;
    target.disk.crash();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    let named = snapshot::latest(&target.disk, SHARD).unwrap().newest.unwrap().snapshot.segments;
    assert_eq!(named, own, "local segments with different bytes are kept");
    assert_eq!(detail(&target, "shard-2/replica", "serves"), Some("from a repaired snapshot".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_leader_writes_a_new_snapshot_if_no_peer_has_the_damaged_one() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 30, &[1_000]);
    write_snapshot(&target.disk, 40, &[1_000, 8_000]);
    corrupt_snapshot(&target, 40);
    target.context.state.shards().watch(SHARD).unwrap().send_modify(|status| {
        (status.report.role, status.report.phase) = (RaftRole::Leader, ReplicaPhase::Serving);
        status.report.applied = RaftIndex(44);
    });
    wait_for_metric(&target, "repairs_total{outcome=\"renewed\"}", 1).await;
    assert_eq!(detail(&target, "shard-2/replica", "serves"), Some("sealed".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_cannot_start_fetches_a_newer_snapshot() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 50, &[1_000, 9_000, 70_000]);
    write_snapshot(&target.disk, 40, &[1_000, 9_000]);
    corrupt_snapshot(&target, 40);
    wait_for_metric(&target, REPAIRED, 1).await;
    target.disk.crash();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(50)));
    assert_eq!(detail(&target, "shard-2/replica", "serves"), Some("from a repaired snapshot".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn diverging_records_are_reported_once() {
    let (source, target) = pair().await;
    write_snapshot_with_digest(&source.disk, 40, &[1_000, 9_000], 7);
    write_snapshot(&target.disk, 40, &[1_000, 9_000, 500]);
    wait_for_metric(&target, "divergence_total", 2).await;
    sleep(3 * limits::SCRUB_PAUSE).await;
    assert_eq!(metric(&target, "divergence_total"), 2);
    assert!(detail(&target, "shard-2/scrubber", "diverges").unwrap().contains("from node 1"));
    assert_eq!(metric(&target, "scrub_damaged_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn rounds_repeat_and_respect_the_rate_limit() {
    let (_source, target) = pair().await;
    write_snapshot(&target.disk, 40, &[9 << 20, 9 << 20, 9 << 20]);
    let bytes = target.disk.used_bytes();
    let began = Instant::now();
    wait_for_metric(&target, "scrub_bytes_total", bytes).await;
    let least = Duration::from_millis((bytes - (2 << 20)) * 1_000 / limits::SCRUB_BYTES_PER_SECOND);
    assert!(began.elapsed() >= least, "{:?} for {bytes} bytes", began.elapsed());
    wait_for_metric(&target, "scrub_bytes_total", 2 * bytes).await;
    assert!(began.elapsed() >= limits::SCRUB_PAUSE);
}
