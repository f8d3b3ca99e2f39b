//! Interrupted snapshot transfers. A transfer resumes from another node if its source is killed or frozen.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{Load, Producers, SOON, World, wait_until};
use millpond::id::ShardId;
use millpond_api::replicas::ReplicaStatus;
use tokio::time::{Instant, sleep};

/// Seals heads during the test, so that a new replica must fetch segments.
const SEAL_EARLY: &str = "fault_injection = true\n[limits]\nhead_age_max = \"2s\"\n";
/// The segment bytes per shard that make a transfer last long enough to interrupt it.
const WORTH_A_COPY: u64 = 20 << 20;
/// Longer than the delays before a head is sealed and a compaction starts.
const AT_REST: Duration = Duration::from_secs(4);
/// The timeout for storing the test data on a busy host.
const FILLED_WITHIN: Duration = Duration::from_secs(180);

/// The progress of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Copying {
    bytes: u64,
    total: u64,
    source: u64,
}

/// Parses `1 of 3 files, 262144 of 9000000 bytes, node 2`.
fn copying(detail: &str) -> Option<Copying> {
    let (_, rest) = detail.split_once(" files, ")?;
    let (bytes, rest) = rest.split_once(" of ")?;
    let (total, source) = rest.split_once(" bytes, node ")?;
    Some(Copying { bytes: bytes.parse().ok()?, total: total.parse().ok()?, source: source.parse().ok()? })
}

impl World {
    /// Returns the transfer status that a node's fetcher shows for a shard.
    async fn copy_detail(&self, id: u64, shard: u32) -> String {
        let name = format!("{}/fetcher", ShardId(shard));
        let fetcher = self.actors(id).await.into_iter().find(|actor| actor.name == name);
        fetcher.and_then(|fetcher| fetcher.details.get("copy").cloned()).unwrap_or_default()
    }

    /// Waits until each of the two shards has a replica with at least `least` bytes.
    async fn shards_have(&self, what: &str, least: u64, bytes_of: impl Fn(&ReplicaStatus) -> u64) {
        let bytes_of = &bytes_of;
        wait_until(what, FILLED_WITHIN, || async move {
            let mut most = [0_u64; 2];
            for node in 1..=4 {
                let body = self.get(node, "/api/v1/replicas").await.body;
                let standings: Vec<ReplicaStatus> = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
                for standing in standings.iter().filter(|standing| standing.shard.0 < 2) {
                    let most = &mut most[standing.shard.0 as usize];
                    *most = bytes_of(standing).max(*most);
                }
            }
            if most.iter().all(|bytes| *bytes >= least) { Ok(()) } else { Err(format!("{most:?}")) }
        })
        .await;
    }

    /// Waits until the replicas of each shard have had the same segments for [`AT_REST`]. Segments that are compacted during a transfer
    /// would be fetched again.
    async fn at_rest(&self) {
        let seen = std::cell::RefCell::new((Instant::now(), Vec::new()));
        wait_until("sealing and compaction have stopped", FILLED_WITHIN, || async {
            let mut held = Vec::new();
            for node in 1..=4 {
                let body = self.get(node, "/api/v1/replicas").await.body;
                let standings: Vec<ReplicaStatus> = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
                let of_shards = standings.iter().filter(|standing| standing.shard.0 < 2 && standing.segments > 0);
                held.extend(of_shards.map(|standing| (standing.shard, standing.segments, standing.segment_bytes)));
            }
            held.sort_unstable();
            let mut seen = seen.borrow_mut();
            if seen.1 != held {
                *seen = (Instant::now(), held.clone());
            }
            held.dedup();
            if held.len() == 2 && seen.0.elapsed() >= AT_REST { Ok(()) } else { Err(format!("{held:?}")) }
        })
        .await;
    }

    /// Moves a replica of a shard to the only node without one, and waits until the transfer is in progress.
    async fn half_way(&self, shard: u32) -> (u64, Copying) {
        let view = self.led_shards().await.into_iter().find(|view| view.shard == shard).unwrap();
        let homes: BTreeSet<u64> = view.replicas.iter().map(|replica| replica.node).collect();
        let to = (1..=4).find(|node| !homes.contains(node)).unwrap();
        // Do not move the leader's replica, because the leader is the first source that the transfer tries.
        let from = *homes.iter().find(|node| Some(**node) != view.leader).unwrap();
        let (number, from, to_word) = (shard.to_string(), from.to_string(), to.to_string());
        let node = self.running().remove(0);
        let words: [&str; 10] =
            ["shard", "move", &number, "--from", &from, "--to", &to_word, "--no-wait", "--node", &node];
        self.run(&words).await;
        let deadline = Instant::now() + SOON;
        loop {
            let detail = self.copy_detail(to, shard).await;
            if let Some(copying) = copying(&detail).filter(|copying| copying.bytes > 0) {
                assert!(copying.bytes < copying.total, "the transfer must still be in progress: {copying:?}");
                return (to, copying);
            }
            assert!(
                Instant::now() < deadline && !detail.contains("fetched the snapshot"),
                "shard {shard} on node {to}: {detail}"
            );
        }
    }

    /// Waits until a transfer completes after using a source other than `without`. Returns the progress that was observed.
    async fn goes_on(&self, to: u64, shard: u32, without: u64) -> Vec<Copying> {
        let (mut seen, deadline) = (Vec::new(), Instant::now() + SOON);
        loop {
            let detail = self.copy_detail(to, shard).await;
            if let Some(copying) = copying(&detail).filter(|copying| Some(copying) != seen.last()) {
                seen.push(copying);
            }
            if detail.starts_with("fetched the snapshot") && seen.iter().any(|copying| copying.source != without) {
                return seen;
            }
            assert!(Instant::now() < deadline, "shard {shard} on node {to}: {detail}; seen: {seen:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the replica of a shard on node `on` is a voter.
    async fn at_home(&self, ask: u64, shard: u32, on: u64) {
        wait_until("the replica has moved", SOON, || async {
            let views = millpond_actors::testbed::observe::shards(&self.client, &self.url(ask)).await;
            let views = views.map_err(|error| error.to_string())?;
            let view = views.into_iter().find(|view| view.shard == shard).ok_or("no such shard")?;
            let moves = self.members(ask).await?.moves;
            let there = view.replicas.iter().any(|replica| replica.node == on);
            if there && moves.is_empty() { Ok(()) } else { Err(format!("{view:?} {moves:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_from_another_node_if_its_source_is_killed_or_frozen() {
    let mut world = World::prepare_shards(4, 2, SEAL_EARLY, "rebalance = false\n");
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::bulk());
    // Store no more than necessary, because all of it is read back at the end.
    let stored = |standing: &ReplicaStatus| standing.segment_bytes + standing.head_bytes;
    world.shards_have("enough data is stored", 2 * WORTH_A_COPY, stored).await;
    let produced = producers.stop().await;
    let sealed = |standing: &ReplicaStatus| if standing.trimmed.0 > 0 { standing.segment_bytes } else { 0 };
    world.shards_have("both shards have enough sealed data", WORTH_A_COPY, sealed).await;

    world.at_rest().await;

    let (to, copying) = world.half_way(0).await;
    world.cluster.node(copying.source).kill().unwrap();
    println!("node {} was killed at {copying:?}", copying.source);
    let seen = world.goes_on(to, 0, copying.source).await;
    let other = seen.iter().find(|later| later.source != copying.source).unwrap();
    println!("the transfer resumed: {other:?}");
    assert!(other.bytes >= copying.bytes, "the transfer must keep its progress: {copying:?}, then {other:?}");
    world.at_home(to, 0, to).await;
    world.start_node(copying.source).await;

    let (to, copying) = world.half_way(1).await;
    world.cluster.node(copying.source).freeze().unwrap();
    println!("node {} was frozen at {copying:?}", copying.source);
    let seen = world.goes_on(to, 1, copying.source).await;
    println!("the transfer resumed: {:?}", seen.iter().find(|later| later.source != copying.source).unwrap());
    world.at_home(to, 1, to).await;
    world.cluster.node(copying.source).thaw().unwrap();
    world.all_homed(to, 3, &(1..=4).collect()).await;
    world.verify(&produced).await;
}
