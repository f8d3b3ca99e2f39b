//! Kills one node after another with SIGKILL under load, ten times in total, and then all three at once.

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_nodes_under_load_neither_loses_nor_duplicates_records() {
    let mut world = TestCluster::start(3, "").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    for round in 0..10 {
        let victim = round % 3 + 1;
        world.cluster.node(victim).kill().unwrap();
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        world.start_node(victim).await;
    }
    world.kill_nodes(1..=3);
    world.start_all().await;
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
}
