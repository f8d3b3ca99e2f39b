//! Tests of transfers between two nodes in one process, with an in-memory network and paused time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::config::Config;
use millpond_core::entry::{RaftPosition, SegmentMeta, ShardSnapshot};
use millpond_core::id::{BootId, DataDirId, NodeId, Offset, RaftIndex, ShardId, Term};
use millpond_core::label::Labels;
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use millpond_core::record::{RecordsSummary, Stream};
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::segment::{self, Segment, SegmentWriter};
use millpond_core::storage::snapshot;
use millpond_core::storage::snapshot_transfer::InstalledSnapshot;
use millpond_core::transfer::wire::{ManifestRequest, SnapshotManifest};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::source;
use crate::context::group_dir::{GroupDirQueue, GroupDirQueues};
use crate::context::memory::MemoryPools;
use crate::context::state::NodeState;
use crate::context::transfers::TransferCoordinator;
use crate::context::{NodeContext, NodeHandles};
use crate::peers::links::{PeerLinks, PeerState, PeerTrafficHandler, RpcResponder};
use crate::runtime::env::knobs::TuningParameters;
use crate::runtime::env::{Env, InlineBlocking, PeerFrame, PeerLink};
use crate::runtime::host::system::{ProcessExit, SystemClock, SystemRandom};
use crate::runtime::supervision::{
    ChildSpec, ROOT, RootActorHandle, SupervisionTreeHandle, SupervisorActor, TreeIdentity, spawn_root,
};
use crate::shards::snapshotter::{ObsoleteSegments, SnapshotterMessage};
use crate::shards::snapshotter_spec;
use crate::shards::transfer::fetcher::{
    SnapshotFetchReply, SnapshotFetchRequest, SnapshotFetcherMessage, fetcher_address, fetcher_spec,
};

pub(crate) const SHARD: ShardId = ShardId(2);
pub(crate) const SOURCE: NodeId = NodeId(1);
pub(crate) const TARGET: NodeId = NodeId(2);

/// Delivers frames directly to the other node's links.
#[derive(Debug, Default)]
struct MemoryNetwork(Mutex<BTreeMap<NodeId, PeerLinks>>);

impl PeerLink for MemoryNetwork {
    fn send(&self, to: NodeId, frame: PeerFrame) {
        let end = self.0.lock().unwrap().get(&to).cloned();
        if let Some(links) = end {
            links.receive_frame(frame);
        }
    }
}

/// A peer handler that serves only transfer requests.
#[derive(Default)]
struct TransferHandler(OnceLock<NodeContext>);

impl PeerTrafficHandler for TransferHandler {
    fn raft(&self, _: NodeId, _: Vec<(ShardId, Bytes)>) {}

    fn call(&self, from: NodeId, method: RpcMethod, body: Bytes, answer: RpcResponder) {
        let context = self.0.get().unwrap();
        match method {
            RpcMethod::Manifest => source::manifest(context, from, body, answer),
            RpcMethod::Chunk => source::chunk(context, from, body, answer),
            RpcMethod::Append
            | RpcMethod::Scan
            | RpcMethod::Records
            | RpcMethod::Govern
            | RpcMethod::Report
            | RpcMethod::Plan
            | RpcMethod::Transfer
            | RpcMethod::Seal
            | RpcMethod::Leave
            | RpcMethod::Tree
            | RpcMethod::Live
            | RpcMethod::Crash
            | RpcMethod::Storage
            | RpcMethod::Queries
            | RpcMethod::Alerts
            | RpcMethod::Groups
            | RpcMethod::Block
            | RpcMethod::Copies => drop(answer),
        }
    }

    fn validate_hello(&self, _: NodeId, _: Bytes) -> Result<(), String> {
        Ok(())
    }

    fn local_hello(&self) -> Bytes {
        Bytes::from_static(b"hello")
    }

    fn subscribe_hello_changes(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::channel(0).1
    }

    fn peer_state_changed(&self, _: NodeId, _: PeerState) {}

    fn peer_unresponsive(&self, _: NodeId) {}

    fn peer_restarted(&self, _: NodeId, _: BootId) {}
}

pub(crate) struct Node {
    pub(crate) context: NodeContext,
    pub(crate) disk: LossyDisk,
    _root: RootActorHandle,
}

async fn node(
    node: NodeId,
    peer: NodeId,
    wire: &Arc<MemoryNetwork>,
    actors: fn(&NodeContext) -> Vec<ChildSpec>,
) -> Node {
    let identity = TreeIdentity { node, name: format!("node-{node}"), boot: BootId(1) };
    let tree = SupervisionTreeHandle::new(identity, Arc::new(SystemClock), true);
    let (disk, transfers) =
        (LossyDisk::new(node.0), TransferCoordinator::new(BootId(1), &Config::single().node.limits));
    let env = Env {
        stores: Arc::new(crate::runtime::host::stores::SystemStores::default()),
        receivers: Arc::new(crate::runtime::host::receivers::HttpReceivers::default()),
        node,
        boot: BootId(1),
        clock: Arc::new(SystemClock),
        random: Arc::new(SystemRandom),
        disk: transfers.protect_leased_files(Arc::new(disk.clone())),
        peers: Arc::clone(wire) as Arc<dyn PeerLink>,
        blocking: Arc::new(InlineBlocking),
        halt: Arc::new(ProcessExit),
        knobs: TuningParameters::default(),
    };
    let state = NodeState::new(node, 4, &tree);
    let context = NodeContext::new(NodeHandles {
        tier: crate::tier::Tier::new(None, &env, &state, &Arc::default()),
        build: Arc::default(),
        config: tokio::sync::watch::Sender::new(Arc::new(Config::single())),
        data_dir_id: DataDirId(u128::from(node.0)),
        group_dirs: GroupDirQueues::default(),
        state,
        log_writer: tree.register("log-writer", Some(ROOT)),
        links: PeerLinks::new(node, &tree, &[(peer, "nowhere:1".to_owned())]),
        memory: MemoryPools::default(),
        metrics: Arc::default(),
        compaction_permit: Arc::new(Semaphore::new(1)),
        bundling_permit: Arc::new(Semaphore::new(1)),
        env,
        tree,
        transfers,
    });
    crate::shards::metrics::register(&context.metrics, &context.state);
    wire.0.lock().unwrap().insert(node, context.links.clone());
    let handler = Arc::new(TransferHandler::default());
    assert!(handler.0.set(context.clone()).is_ok());
    let mut specs = context.links.specs(&context.env, &(handler as Arc<dyn PeerTrafficHandler>));
    specs.extend(actors(&context));
    let root = spawn_root::<SupervisorActor>(&context.tree.register(ROOT, None), specs).await.unwrap();
    Node { context, disk, _root: root }
}

/// Returns a connected source and target.
async fn pair() -> (Node, Node) {
    let actors = |context: &NodeContext| {
        let dir = GroupDirQueue::default();
        vec![fetcher_spec(context, SHARD, &dir), snapshotter_spec(context, SHARD, &dir)]
    };
    pair_of(actors).await
}

/// Returns two connected nodes that each run these actors.
pub(crate) async fn pair_of(actors: fn(&NodeContext) -> Vec<ChildSpec>) -> (Node, Node) {
    let wire = Arc::new(MemoryNetwork::default());
    let source = node(SOURCE, TARGET, &wire, actors).await;
    let target = node(TARGET, SOURCE, &wire, actors).await;
    for (end, peer) in [(&source, TARGET), (&target, SOURCE)] {
        let mut report = end.context.links.watch(peer).unwrap();
        report.wait_for(|report| report.state == PeerState::Connected).await.unwrap();
    }
    (source, target)
}

/// Writes a snapshot at `index` with segments of the given sizes in bytes.
pub(crate) fn write_snapshot(disk: &LossyDisk, index: u64, segments: &[usize]) -> Vec<SegmentMeta> {
    write_snapshot_with_digest(disk, index, segments, 1)
}

/// Like `write_snapshot`, but gives every segment this digest.
pub(crate) fn write_snapshot_with_digest(
    disk: &LossyDisk,
    index: u64,
    segments: &[usize],
    digest: u128,
) -> Vec<SegmentMeta> {
    let seal = |(at, bytes): (u64, &usize)| {
        let mut writer = SegmentWriter::create(disk, SHARD, Offset(at)).unwrap();
        let summary = RecordsSummary {
            first_offset: at,
            last_offset: at,
            rows: 1,
            min_timestamp: 0,
            max_timestamp: 1,
            raw_bytes: 9,
        };
        let stream = Stream { tenant: "acme".into(), labels: Labels::new([("app", "a")]) };
        writer.push(&vec![7; *bytes], summary, &[stream]).unwrap();
        writer.finish(digest).unwrap()
    };
    let segments: Vec<SegmentMeta> = (0..).zip(segments).map(seal).collect();
    let snapshot = ShardSnapshot {
        tier: Vec::new(),
        fence: Default::default(),
        shard: SHARD,
        position: RaftPosition { index: RaftIndex(index), term: Term(1) },
        first_offset: Offset(0),
        next_offset: Offset(segments.len() as u64),
        time: 1,
        segments: segments.clone(),
        bundles: Vec::new(),
        keys: Vec::new(),
        streams: Vec::new(),
    };
    snapshot::write(disk, &snapshot, b"conf").unwrap();
    segments
}

pub(crate) fn verified_snapshot_index(disk: &LossyDisk) -> Option<RaftIndex> {
    let snapshot = snapshot::latest(disk, SHARD).unwrap().newest?.snapshot;
    for meta in &snapshot.segments {
        Segment::open(disk, SHARD, meta).and_then(|segment| segment.verify()).unwrap();
    }
    Some(snapshot.position.index)
}

fn fetch(node: &Node, at_least: u64, sources: &[NodeId]) -> oneshot::Receiver<Result<InstalledSnapshot, String>> {
    let (notify, told) = oneshot::channel();
    let reply = SnapshotFetchReply::new(move |outcome| drop(notify.send(outcome.map_err(|error| error.to_string()))));
    let request = SnapshotFetchRequest { at_least: RaftIndex(at_least), sources: sources.to_vec(), reply };
    fetcher_address(&node.context, SHARD).cast(SnapshotFetcherMessage::Fetch(request)).unwrap();
    told
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_transferred_within_the_rate_limit() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[100, 600_000, 8 << 20]);
    let began = Instant::now();
    let transfers = target.context.transfers.clone();
    let writer = tokio::spawn(async move {
        loop {
            transfers.record_ingest();
            tokio::time::sleep(limits::TRANSFER_UNTHROTTLED_AFTER / 2).await;
        }
    });
    let arrived = fetch(&target, 40, &[TARGET, NodeId(9), SOURCE]).await.unwrap().unwrap();
    writer.abort();
    assert_eq!((arrived.position.index, &arrived.conf[..]), (RaftIndex(40), &b"conf"[..]));
    target.disk.crash();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    let bytes = source.disk.used_bytes();
    let least = (bytes - limits::TRANSFER_BURST_BYTES) * 1_000 / limits::TRANSFER_BYTES_PER_SECOND;
    assert!(began.elapsed() >= Duration::from_millis(least), "{bytes} bytes in {:?}", began.elapsed());
    let (fetched, served) = (target.context.metrics.encode().unwrap(), source.context.metrics.encode().unwrap());
    assert!(fetched.contains(&format!("transfer_bytes_total{{direction=\"fetched\"}} {bytes}\n")), "{fetched}");
    assert!(served.contains(&format!("transfer_bytes_total{{direction=\"served\"}} {bytes}\n")), "{served}");
    assert!(fetched.contains("transfers_total{outcome=\"arrived\"} 1\n"));
}

#[tokio::test(start_paused = true)]
async fn a_source_limits_the_transfer_rate_only_while_it_ingests() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[8 << 20]);
    let began = Instant::now();
    source.context.transfers.record_ingest();
    fetch(&target, 40, &[SOURCE]).await.unwrap().unwrap();
    let (held, bytes) = (began.elapsed(), source.disk.used_bytes());
    let least = (bytes - limits::TRANSFER_BURST_BYTES) * 1_000 / limits::TRANSFER_BYTES_PER_SECOND;
    assert!(held >= Duration::from_millis(least), "{bytes} bytes in {held:?}");
    tokio::time::sleep(limits::TRANSFER_UNTHROTTLED_AFTER).await;
    write_snapshot(&source.disk, 50, &[8 << 20, 8 << 20]);
    let began = Instant::now();
    fetch(&target, 50, &[SOURCE]).await.unwrap().unwrap();
    assert!(began.elapsed() < held, "the idle transfer took {:?}, the limited one {held:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_restarted_fetcher_fails_its_transfer_and_the_next_one_resumes_it() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[3 << 20, 3 << 20]);
    target.context.transfers.record_ingest();
    let interrupted = fetch(&target, 40, &[SOURCE]);
    while target.disk.used_bytes() < 4 << 20 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    target.context.tree.crash("shard-2/fetcher").unwrap();
    assert!(interrupted.await.unwrap().unwrap_err().contains("interrupted"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    fetch(&target, 40, &[SOURCE]).await.unwrap().unwrap();
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(40)));
    let (text, total) = (target.context.metrics.encode().unwrap(), source.disk.used_bytes());
    let fetched =
        text.lines().find_map(|line| line.strip_prefix("millpond_transfer_bytes_total{direction=\"fetched\"} "));
    let again = fetched.unwrap().parse::<u64>().unwrap() - total;
    assert!(again <= 2 * limits::TRANSFER_CHUNK_BYTES as u64, "{again} bytes were transferred twice");
}

/// Seeds 3997110 and 3997111 kept such files for good.
#[tokio::test(start_paused = true)]
async fn the_files_of_a_transfer_that_nothing_resumes_are_deleted() {
    for is_restarted in [false, true] {
        let (source, target) = pair().await;
        let segments = write_snapshot(&source.disk, 40, &[100, 200]);
        let path = format!("shards/{}/{}", SHARD.0, segments[1].name());
        assert!(source.disk.flip_bit(&path, 90, 1));
        fetch(&target, 40, &[SOURCE]).await.unwrap().unwrap_err();
        if is_restarted {
            target.context.tree.crash("shard-2/fetcher").unwrap();
        }
        for is_kept in [true, false] {
            tokio::time::sleep(limits::SNAPSHOT_TRANSFER_RESUME * 2 / 3).await;
            assert_eq!(!target.disk.paths(".part").is_empty(), is_kept);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_transfer_reports_its_cause() {
    let (source, target) = pair().await;
    let error = fetch(&target, 40, &[TARGET]).await.unwrap().unwrap_err();
    assert!(error.contains("no other node"), "{error}");
    let error = fetch(&target, 40, &[SOURCE]).await.unwrap().unwrap_err();
    assert!(error.contains("node 1 has no snapshot"), "{error}");
    let error = fetch(&target, 40, &[NodeId(9)]).await.unwrap().unwrap_err();
    assert!(error.contains("node 9 is not reachable"), "{error}");
    write_snapshot(&source.disk, 39, &[10]);
    let error = fetch(&target, 40, &[SOURCE]).await.unwrap().unwrap_err();
    assert!(error.contains("through 39"), "{error}");
    assert_eq!(target.context.transfers.slots().available_permits(), limits::TRANSFERS_RUNNING_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_newer_snapshot_runs_after_the_current_transfer() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[3 << 20]);
    target.context.transfers.record_ingest();
    let first = fetch(&target, 40, &[SOURCE]);
    while target.disk.used_bytes() < 1 << 20 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    write_snapshot(&source.disk, 50, &[3 << 20, 10]);
    let second = fetch(&target, 50, &[SOURCE]);
    assert_eq!(first.await.unwrap().unwrap().position.index, RaftIndex(40));
    assert_eq!(second.await.unwrap().unwrap().position.index, RaftIndex(50));
    assert_eq!(verified_snapshot_index(&target.disk), Some(RaftIndex(50)));
}

/// Returns whether the snapshot at entry 40 and these segments exist.
fn is_snapshot_40_whole(disk: &dyn millpond_core::storage::disk::Disk, segments: &[SegmentMeta]) -> bool {
    let names = disk.list(&segment::shard_dir(SHARD)).unwrap();
    segments.iter().map(SegmentMeta::name).chain([snapshot::name(RaftIndex(40))]).all(|name| names.contains(&name))
}

#[tokio::test(start_paused = true)]
async fn leased_files_are_kept_until_the_lease_ends() {
    let (source, target) = pair().await;
    let old = write_snapshot(&source.disk, 40, &[1_000, 2_000]);
    let body = ManifestRequest { shard: SHARD, keep: true, scope: Default::default() }.encode();
    let call = target.context.links.call(SOURCE, RpcMethod::Manifest, body, Duration::from_secs(1));
    let manifest = SnapshotManifest::decode(&call.await.unwrap()).unwrap();
    assert_eq!(manifest.segments, old);
    let new = write_snapshot(&source.disk, 50, &[]);
    let disk = &*source.context.env.disk;
    let body = ManifestRequest { shard: SHARD, keep: false, scope: Default::default() }.encode();
    let call = target.context.links.call(SOURCE, RpcMethod::Manifest, body, Duration::from_secs(1));
    let compared = SnapshotManifest::decode(&call.await.unwrap()).unwrap();
    assert_eq!(
        (compared.lease, compared.position.index),
        (0, RaftIndex(50)),
        "a manifest request for comparison takes no lease"
    );
    let clean = || {
        snapshot::remove_older(disk, SHARD, RaftIndex(50)).unwrap();
        millpond_core::storage::cleanup::remove_unregistered(disk, SHARD, &new, &[]).unwrap();
    };
    clean();
    assert!(is_snapshot_40_whole(disk, &old));
    let held = disk.remove(&snapshot::path(SHARD, RaftIndex(40))).unwrap_err();
    assert_eq!(held.kind(), io::ErrorKind::ResourceBusy);
    tokio::time::sleep(limits::TRANSFER_LEASE).await;
    clean();
    assert_eq!(disk.list(&segment::shard_dir(SHARD)).unwrap(), [snapshot::name(RaftIndex(50))]);
}

#[tokio::test(start_paused = true)]
async fn an_obsolete_segment_is_deleted_once_its_lease_ends() {
    let (source, target) = pair().await;
    let segments = write_snapshot(&source.disk, 40, &[1_000, 2_000, 3_000]);
    let body = ManifestRequest { shard: SHARD, keep: true, scope: Default::default() }.encode();
    target.context.links.call(SOURCE, RpcMethod::Manifest, body, Duration::from_secs(1)).await.unwrap();
    let mut stored = snapshot::latest(&source.disk, SHARD).unwrap().newest.unwrap();
    stored.snapshot.segments.pop();
    snapshot::write(&source.disk, &stored.snapshot, &stored.conf).unwrap();
    let snapshotter = source.context.tree.register::<SnapshotterMessage>("shard-2/snapshotter", Some("shard-2"));
    let remove = |obsolete| snapshotter.cast(SnapshotterMessage::Remove(obsolete)).unwrap();
    remove(ObsoleteSegments::new(segments[1].from, BTreeSet::new()));
    remove(ObsoleteSegments::new(Offset(0), segments[1..].iter().map(SegmentMeta::offsets).collect()));
    tokio::time::sleep(limits::TRANSFER_LEASE / 2).await;
    let disk = &*source.context.env.disk;
    assert!(is_snapshot_40_whole(disk, &segments));
    tokio::time::sleep(limits::TRANSFER_LEASE).await;
    let there = |at: usize| is_snapshot_40_whole(disk, &segments[at..=at]);
    assert_eq!([0, 1, 2].map(there), [false, true, false], "a segment that the snapshot lists is kept");
}

#[tokio::test(start_paused = true)]
async fn a_read_over_the_concurrency_limit_is_retried() {
    let (source, target) = pair().await;
    write_snapshot(&source.disk, 40, &[1_000]);
    let reads = source.context.transfers.reads();
    let all = u32::try_from(limits::TRANSFER_READS_MAX).unwrap();
    let taken = reads.acquire_many_owned(all).await.unwrap();
    let waiting = fetch(&target, 40, &[SOURCE]);
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    drop(taken);
    assert!(waiting.await.unwrap().is_ok());
}
