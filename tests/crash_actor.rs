//! Injects panics into actors. The supervision tree shows the restart, no acknowledged record is lost, and other shards keep working.

use std::time::Duration;

use millpond_api::tree::{ActorReport, ActorState};

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, wait_until};

/// Enough crashes to exhaust any restart budget.
const CRASHES_MAX: usize = 100;

async fn crash(world: &TestCluster, id: u64, actor: &str) -> bool {
    world.command(&["crash", actor, "--node", &world.url(id)]).await.status.success()
}

async fn actor(world: &TestCluster, id: u64, name: &str) -> ActorReport {
    world.actors(id).await.into_iter().find(|actor| actor.name == name).unwrap_or_else(|| panic!("no actor {name}"))
}

/// Counts the restarts of node 1's replicas outside the shard of the actor `name`.
async fn restarts_of_other_replicas(world: &TestCluster, name: &str) -> u64 {
    let is_other =
        |actor: &ActorReport| actor.kind == "replica" && actor.name.split('/').next() != name.split('/').next();
    world.actors(1).await.into_iter().filter(is_other).map(|actor| actor.restarts).sum()
}

/// Returns the name of the first actor of a kind, ignoring the metadata group.
async fn first_actor_of_kind(world: &TestCluster, id: u64, kind: &str) -> String {
    let actors = world.actors(id).await;
    let actors = actors.into_iter().filter(|actor| actor.kind == kind && !actor.name.starts_with("metadata"));
    let mut names: Vec<String> = actors.map(|actor| actor.name).collect();
    names.sort();
    names.into_iter().next().unwrap_or_else(|| panic!("no actor of kind {kind}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_actor_is_restarted_and_loses_nothing() {
    let world = TestCluster::start(3, "fault_injection = true\n").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    for kind in ["replica", "sealer", "ingester", "peer-link"] {
        let name = first_actor_of_kind(&world, 1, kind).await;
        let before = actor(&world, 1, &name).await.restarts;
        let others = restarts_of_other_replicas(&world, &name).await;
        assert!(crash(&world, 1, &name).await, "crash {name}");
        wait_until("the tree shows the restart", WAIT_TIMEOUT, || async {
            let seen = actor(&world, 1, &name).await;
            let restarted = seen.restarts > before && seen.state == ActorState::Running && seen.last_reason.is_some();
            if restarted { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        assert_eq!(restarts_of_other_replicas(&world, &name).await, others, "{name}");
    }
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_exhausts_its_restart_budget_is_shown_as_down_and_others_keep_running() {
    let world = TestCluster::start(3, "fault_injection = true\n").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let name = first_actor_of_kind(&world, 1, "replica").await;
    let shard = name.split('/').next().unwrap().to_owned();
    let of_shard = |actor: &ActorReport| actor.name.split('/').next() == Some(shard.as_str());
    let mut down = false;
    for _ in 0..CRASHES_MAX {
        // `millpond crash` fails while the actor is restarting. That is ignored, because the loop tries again.
        crash(&world, 1, &name).await;
        let actors = world.actors(1).await;
        down = actors.iter().any(|actor| of_shard(actor) && actor.state == ActorState::Down);
        if down {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(down, "{shard} must be shown as down once its restart budget is exhausted");
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let others = world.actors(1).await;
    let others = others.iter().filter(|actor| actor.kind == "replica" && !of_shard(actor));
    assert!(others.clone().count() > 0 && others.clone().all(|actor| actor.state == ActorState::Running));
    wait_until("the replica is restarted", Duration::from_secs(90), || async {
        let seen = actor(&world, 1, &name).await;
        if seen.state == ActorState::Running { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
}
