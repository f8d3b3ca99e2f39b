//! Replicas that are made where there was none: elsewhere once a node has given up on one, and as many as are asked for while the
//! cluster runs.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{Load, Producers, SOON, Watch, World, metric, wait_until};
use millpond::id::ShardId;
use millpond_api::tree::ActorState;
use tokio::time::{Instant, sleep};

/// Heads are sealed while the test runs, so that what comes must copy segments.
const SEAL_EARLY: &str = "fault_injection = true\n[limits]\nhead_age_max = \"2s\"\n";
/// Crashes that spend any restart budget.
const CRASHES_MAX: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_given_up_replica_is_made_elsewhere_and_copies_come_and_go_as_asked() {
    let mut world = World::prepare_shards(5, 8, SEAL_EARLY, "");
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::even());
    producers.all_progress(SOON).await;
    let (node, all) = (world.url(1), (1..=5).collect());

    // A node gives up on one replica.
    let shards = world.led_shards().await;
    let held =
        |view: &&millpond_actors::testbed::observe::ShardView| view.replicas.iter().any(|replica| replica.node == 2);
    let shard = shards.iter().find(held).unwrap().shard;
    let (replica, owner) = (format!("{}/replica", ShardId(shard)), ShardId(shard).to_string());
    let watch = Watch::start(vec![node.clone()]);
    let mut down = false;
    for _ in 0..CRASHES_MAX {
        // Between two lives it takes no message; the next turn finds it again.
        world.command(&["crash", &replica, "--node", &world.url(2)]).await;
        let actors = world.actors(2).await;
        let of_shard = |name: &str| name.split('/').next() == Some(owner.as_str());
        down = actors.iter().any(|actor| of_shard(&actor.name) && actor.state == ActorState::Down);
        if down {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert!(down, "{replica} is shown down once its budget is spent");
    wait_until("the replica is made elsewhere", SOON, || async {
        let view = world.led_shards().await.into_iter().find(|view| view.shard == shard).ok_or("no such shard")?;
        let homes: BTreeSet<u64> = view.replicas.iter().map(|replica| replica.node).collect();
        let moves = world.members(1).await?.moves;
        let moved = homes.len() == 3 && !homes.contains(&2) && moves.is_empty();
        if moved { Ok(()) } else { Err(format!("on {homes:?}, moves {moves:?}")) }
    })
    .await;
    let shown = watch.stop().await;
    let line = shown.iter().find(|line| line.contains("(given-up)"));
    println!("{}", line.unwrap_or_else(|| panic!("the move says what it is for: {shown:#?}")));
    producers.all_progress(SOON).await;

    for copies in [1, 3, 5] {
        let began = Instant::now();
        println!("{}", world.run(&["replication", &copies.to_string(), "--node", &node]).await);
        world.all_homed(1, copies, &all).await;
        println!("{copies} copies after {:?}", began.elapsed());
        producers.all_progress(SOON).await;
    }
    assert_eq!(world.command(&["replication", "4", "--node", &node]).await.status.code(), Some(2));
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_take_the_segments_that_their_leaders_encoded() {
    let world = World::start(3, SEAL_EARLY).await;
    let producers = Producers::start(&world.cluster, Load::even());
    for node in 1..=3 {
        wait_until("a segment is adopted", SOON, || async {
            (metric(&world, node, "millpond_adopted_bytes_total").await > 0)
                .then_some(())
                .ok_or(format!("not by node {node}"))
        })
        .await;
    }
    world.verify(&producers.stop().await).await;
}
