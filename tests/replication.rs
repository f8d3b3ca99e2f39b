//! Creation of new replicas, after a node gives up on a crashing replica and when the replication factor changes at runtime.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{Load, MoveWatcher, Producers, TestCluster, WAIT_TIMEOUT, metric, wait_until};
use millpond_api::tree::ActorState;
use millpond_core::id::ShardId;
use tokio::time::{Instant, sleep};

/// Seals heads during the test, so that a new replica must fetch segments.
const SEAL_EARLY: &str = "fault_injection = true\n[limits]\nhead_age_max = \"2s\"\n";
/// Enough crashes to exhaust any restart budget.
const CRASHES_MAX: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_replica_is_recreated_elsewhere_and_the_replication_factor_can_change() {
    let mut world = TestCluster::prepare_shards(5, 8, SEAL_EARLY, "");
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::fixed_rate());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let (node, all) = (world.url(1), (1..=5).collect());

    // Crash one replica until its node gives up on it.
    let shards = world.wait_for_leaders().await;
    let held = |view: &&millpond_testbed::observe::ShardView| view.replicas.iter().any(|replica| replica.node == 2);
    let shard = shards.iter().find(held).unwrap().shard;
    let (replica, owner) = (format!("{}/replica", ShardId(shard)), ShardId(shard).to_string());
    let watch = MoveWatcher::start(vec![node.clone()]);
    let mut down = false;
    for _ in 0..CRASHES_MAX {
        // `millpond crash` fails while the actor is restarting. That is ignored, because the loop tries again.
        world.command(&["crash", &replica, "--node", &world.url(2)]).await;
        let actors = world.actors(2).await;
        let of_shard = |name: &str| name.split('/').next() == Some(owner.as_str());
        down = actors.iter().any(|actor| of_shard(&actor.name) && actor.state == ActorState::Down);
        if down {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert!(down, "{replica} must be shown as down once its restart budget is exhausted");
    wait_until("the replica is recreated on another node", WAIT_TIMEOUT, || async {
        let view =
            world.wait_for_leaders().await.into_iter().find(|view| view.shard == shard).ok_or("no such shard")?;
        let replica_nodes: BTreeSet<u64> = view.replicas.iter().map(|replica| replica.node).collect();
        let moves = world.members(1).await?.moves;
        let moved = replica_nodes.len() == 3 && !replica_nodes.contains(&2) && moves.is_empty();
        if moved { Ok(()) } else { Err(format!("on {replica_nodes:?}, moves {moves:?}")) }
    })
    .await;
    let shown = watch.stop().await;
    let line = shown.iter().find(|line| line.contains("(given-up)"));
    println!("{}", line.unwrap_or_else(|| panic!("the move must show its reason: {shown:#?}")));
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    for replication_factor in [1, 3, 5] {
        let began = Instant::now();
        println!("{}", world.run(&["replication", &replication_factor.to_string(), "--node", &node]).await);
        world.wait_for_placement(1, replication_factor, &all).await;
        println!("replication factor {replication_factor} reached after {:?}", began.elapsed());
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    assert_eq!(world.command(&["replication", "4", "--node", &node]).await.status.code(), Some(2));
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_adopt_the_segments_that_their_leader_encoded() {
    let world = TestCluster::start(3, SEAL_EARLY).await;
    let producers = Producers::start(&world.cluster, Load::fixed_rate());
    for node in 1..=3 {
        wait_until("a segment is adopted", WAIT_TIMEOUT, || async {
            (metric(&world, node, "millpond_adopted_bytes_total").await > 0)
                .then_some(())
                .ok_or(format!("node {node} has adopted nothing"))
        })
        .await;
    }
    world.verify(&producers.stop().await).await;
}
