//! Interrupted snapshot transfers. A transfer resumes from another node if its source is killed or frozen.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, wait_until};
use millpond_api::replicas::ReplicaStatus;
use millpond_core::id::ShardId;
use tokio::time::{Instant, sleep};

/// Seals heads during the test, so that a new replica must fetch segments.
const SEAL_EARLY: &str = "fault_injection = true\n[limits]\nhead_age_max = \"2s\"\n";
/// The segment bytes per shard that make a transfer last long enough to interrupt it.
const SEGMENT_BYTES_MIN: u64 = 20 << 20;
/// Longer than the delays before a head is sealed and a compaction starts. On a busy host, each may also wait for a core.
const QUIET_PERIOD: Duration = Duration::from_secs(4 + 2 * millpond_core::limits::SEALING_LOW_PRIORITY_MAX.as_secs());
/// The timeout for storing the test data on a busy host.
const FILL_TIMEOUT: Duration = Duration::from_secs(180);

/// The progress of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedTransfer {
    bytes: u64,
    total: u64,
    source: u64,
}

/// Parses `1 of 3 files, 262144 of 9000000 bytes, node 2`.
fn transfer_progress(detail: &str) -> Option<ObservedTransfer> {
    let (_, rest) = detail.split_once(" files, ")?;
    let (bytes, rest) = rest.split_once(" of ")?;
    let (total, source) = rest.split_once(" bytes, node ")?;
    Some(ObservedTransfer { bytes: bytes.parse().ok()?, total: total.parse().ok()?, source: source.parse().ok()? })
}

impl TestCluster {
    /// Returns the transfer status that a node's fetcher shows for a shard.
    async fn transfer_detail(&self, id: u64, shard: u32) -> String {
        let name = format!("{}/fetcher", ShardId(shard));
        let fetcher = self.actors(id).await.into_iter().find(|actor| actor.name == name);
        fetcher.and_then(|fetcher| fetcher.details.get("copy").cloned()).unwrap_or_default()
    }

    /// Waits until each of the two shards has a replica with at least `least` bytes.
    async fn wait_for_shard_bytes(&self, what: &str, least: u64, bytes_of: impl Fn(&ReplicaStatus) -> u64) {
        let bytes_of = &bytes_of;
        wait_until(what, FILL_TIMEOUT, || async move {
            let mut most = [0_u64; 2];
            for node in 1..=4 {
                let body = self.get(node, "/api/v1/replicas").await.body;
                let statuses: Vec<ReplicaStatus> = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
                for status in statuses.iter().filter(|status| status.shard.0 < 2) {
                    let most = &mut most[status.shard.0 as usize];
                    *most = bytes_of(status).max(*most);
                }
            }
            if most.iter().all(|bytes| *bytes >= least) { Ok(()) } else { Err(format!("{most:?}")) }
        })
        .await;
    }

    /// Waits until the replicas of each shard have sealed their heads and had the same segments for [`QUIET_PERIOD`]. Segments that are
    /// compacted during a transfer would be fetched again.
    async fn wait_for_stable_segments(&self) {
        let seen = std::cell::RefCell::new((Instant::now(), Vec::new()));
        wait_until("sealing and compaction have stopped", FILL_TIMEOUT, || async {
            let mut held = Vec::new();
            for node in 1..=4 {
                let body = self.get(node, "/api/v1/replicas").await.body;
                let statuses: Vec<ReplicaStatus> = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
                if let Some(status) = statuses.iter().find(|status| status.shard.0 < 2 && status.head_bytes > 0) {
                    return Err(format!("node {node} has not sealed the head of {}", status.shard));
                }
                let of_shards = statuses.iter().filter(|status| status.shard.0 < 2 && status.segments > 0);
                held.extend(of_shards.map(|status| (status.shard, status.segments, status.segment_bytes)));
            }
            held.sort_unstable();
            let mut seen = seen.borrow_mut();
            if seen.1 != held {
                *seen = (Instant::now(), held.clone());
            }
            held.dedup();
            if held.len() == 2 && seen.0.elapsed() >= QUIET_PERIOD { Ok(()) } else { Err(format!("{held:?}")) }
        })
        .await;
    }

    /// Moves a replica of a shard to the only node without one, and waits until the transfer is in progress.
    async fn start_move(&self, shard: u32) -> (u64, ObservedTransfer) {
        let view = self.wait_for_leaders().await.into_iter().find(|view| view.shard == shard).unwrap();
        let replica_nodes: BTreeSet<u64> = view.replicas.iter().map(|replica| replica.node).collect();
        let to = (1..=4).find(|node| !replica_nodes.contains(node)).unwrap();
        // Do not move the leader's replica, because the leader is the first source that the transfer tries.
        let from = *replica_nodes.iter().find(|node| Some(**node) != view.leader).unwrap();
        let (number, from, to_word) = (shard.to_string(), from.to_string(), to.to_string());
        let node = self.running_urls().remove(0);
        let words: [&str; 10] =
            ["shard", "move", &number, "--from", &from, "--to", &to_word, "--no-wait", "--node", &node];
        self.run(&words).await;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let detail = self.transfer_detail(to, shard).await;
            if let Some(transfer_progress) =
                transfer_progress(&detail).filter(|transfer_progress| transfer_progress.bytes > 0)
            {
                assert!(
                    transfer_progress.bytes < transfer_progress.total,
                    "the transfer must still be in progress: {transfer_progress:?}"
                );
                return (to, transfer_progress);
            }
            assert!(
                Instant::now() < deadline && !detail.contains("fetched the snapshot"),
                "shard {shard} on node {to}: {detail}"
            );
        }
    }

    /// Waits until a transfer completes after using a source other than `without`. Returns the progress that was observed.
    async fn wait_for_resumed_transfer(&self, to: u64, shard: u32, without: u64) -> Vec<ObservedTransfer> {
        let (mut seen, deadline) = (Vec::new(), Instant::now() + WAIT_TIMEOUT);
        loop {
            let detail = self.transfer_detail(to, shard).await;
            if let Some(transfer_progress) =
                transfer_progress(&detail).filter(|transfer_progress| Some(transfer_progress) != seen.last())
            {
                seen.push(transfer_progress);
            }
            if detail.starts_with("fetched the snapshot")
                && seen.iter().any(|transfer_progress| transfer_progress.source != without)
            {
                return seen;
            }
            assert!(Instant::now() < deadline, "shard {shard} on node {to}: {detail}; seen: {seen:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the shard map places a replica of the shard on node `on`, and no move is in progress.
    async fn wait_for_move(&self, via: u64, shard: u32, on: u64) {
        wait_until("the replica has moved", WAIT_TIMEOUT, || async {
            let views = millpond_testbed::observe::shards(&self.client, &self.url(via)).await;
            let views = views.map_err(|error| error.to_string())?;
            let view = views.into_iter().find(|view| view.shard == shard).ok_or("no such shard")?;
            let moves = self.members(via).await?.moves;
            let there = view.replicas.iter().any(|replica| replica.node == on);
            if there && moves.is_empty() { Ok(()) } else { Err(format!("{view:?} {moves:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_from_another_node_if_its_source_is_killed_or_frozen() {
    let mut world = TestCluster::prepare_shards(4, 2, SEAL_EARLY, "rebalance = false\n");
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::bulk());
    // Store no more than necessary, because all of it is read back at the end.
    let stored = |status: &ReplicaStatus| status.segment_bytes + status.head_bytes;
    world.wait_for_shard_bytes("enough data is stored", 2 * SEGMENT_BYTES_MIN, stored).await;
    let produced = producers.stop().await;
    let sealed = |status: &ReplicaStatus| if status.trimmed.0 > 0 { status.segment_bytes } else { 0 };
    world.wait_for_shard_bytes("both shards have enough sealed data", SEGMENT_BYTES_MIN, sealed).await;

    world.wait_for_stable_segments().await;

    let (to, transfer_progress) = world.start_move(0).await;
    world.cluster.node(transfer_progress.source).kill().unwrap();
    println!("node {} was killed at {transfer_progress:?}", transfer_progress.source);
    let seen = world.wait_for_resumed_transfer(to, 0, transfer_progress.source).await;
    let other = seen.iter().find(|later| later.source != transfer_progress.source).unwrap();
    println!("the transfer resumed: {other:?}");
    assert!(
        other.bytes >= transfer_progress.bytes,
        "the transfer must keep its progress: {transfer_progress:?}, then {other:?}"
    );
    world.wait_for_move(to, 0, to).await;
    world.start_node(transfer_progress.source).await;

    let (to, transfer_progress) = world.start_move(1).await;
    world.cluster.node(transfer_progress.source).freeze().unwrap();
    println!("node {} was frozen at {transfer_progress:?}", transfer_progress.source);
    let seen = world.wait_for_resumed_transfer(to, 1, transfer_progress.source).await;
    println!("the transfer resumed: {:?}", seen.iter().find(|later| later.source != transfer_progress.source).unwrap());
    world.wait_for_move(to, 1, to).await;
    world.cluster.node(transfer_progress.source).thaw().unwrap();
    world.wait_for_placement(to, 3, &(1..=4).collect()).await;
    world.verify(&produced).await;
}
