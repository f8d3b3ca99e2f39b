//! Freezes a node with SIGSTOP for ten seconds. Writes must continue, its peers' memory must stay bounded, and it must catch up.

use std::time::Duration;

use tokio::time::sleep;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT};

const FREEZE_DURATION: Duration = Duration::from_secs(10);
/// The extra memory that a process may use, compared with the same load and no frozen node.
const GROWTH_MAX: u64 = 64 << 20;

/// Runs the load for the duration of the freeze. Returns the peak memory of the nodes that were not frozen.
async fn run(freeze: Option<u64>) -> u64 {
    let mut world = TestCluster::start(3, "").await;
    let producers = Producers::start(&world.cluster, Load::steady());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    if let Some(id) = freeze {
        world.cluster.node(id).freeze().unwrap();
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    sleep(FREEZE_DURATION).await;
    let others = world.cluster.nodes.iter().filter(|node| Some(node.id) != freeze);
    let peak = others.map(|node| node.resident_bytes().unwrap().1).max().unwrap();
    if let Some(id) = freeze {
        world.cluster.node(id).thaw().unwrap();
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    let produced = producers.stop().await;
    if freeze.is_some() {
        world.verify(&produced).await;
    }
    peak
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_catches_up_without_blocking_writes_or_growing_its_peers_memory() {
    let without = run(None).await;
    let with = run(Some(2)).await;
    let growth = with.saturating_sub(without);
    assert!(
        growth <= GROWTH_MAX,
        "{} MiB more than the {} MiB used without a frozen node",
        growth >> 20,
        without >> 20
    );
}
