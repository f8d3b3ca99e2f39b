//! Nodes that half work: a disk that hangs or is slow, a broken link, and hosts with new addresses.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use millpond_api::health::ProblemCause;
use millpond_api::status::StatusReport;
use millpond_api::tree::STALLED;
use millpond_testbed::local::reserve_ports;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, wait_until};

fn load() -> Load {
    Load { producers: 6, pause: Duration::from_millis(200), ..Load::light() }
}

async fn start() -> TestCluster {
    let mut world = TestCluster::prepare_shards(3, 3, "fault_injection = true\n", "");
    world.start_all().await;
    wait_until_led_by(&world, [1, 2, 3]).await;
    world
}

/// Returns a detail of each of a node's replicas, including that of the metadata group.
async fn replica_details(world: &TestCluster, id: u64, name: &str) -> Vec<String> {
    let replicas = world.actors(id).await.into_iter().filter(|actor| actor.kind == "replica");
    replicas.filter_map(|mut actor| actor.details.remove(name)).collect()
}

/// Returns the nodes that lead any group.
async fn leaders(world: &TestCluster) -> BTreeSet<u64> {
    let mut leaders = BTreeSet::new();
    for id in 1..=3 {
        leaders.extend(replica_details(world, id, "role").await.iter().any(|role| role == "Leader").then_some(id));
    }
    leaders
}

async fn wait_until_led_by<const N: usize>(world: &TestCluster, nodes: [u64; N]) {
    wait_until("the expected nodes lead", 2 * WAIT_TIMEOUT, async || {
        let leaders = leaders(world).await;
        if leaders == nodes.into() { Ok(()) } else { Err(format!("{leaders:?}")) }
    })
    .await;
}

pub(crate) async fn wait_for_problem(world: &TestCluster, via: u64, node: u64, cause: ProblemCause) {
    wait_until("the status names the problem", WAIT_TIMEOUT, async || {
        let StatusReport { problems, .. } = world.get_decoded(via, "/api/v1/status").await;
        let is_named = problems.iter().any(|problem| (problem.node.0, problem.cause) == (node, cause));
        if is_named { Ok(()) } else { Err(format!("{problems:?}")) }
    })
    .await;
}

/// Writes through a node until every shard has taken a record, and finds them all through it.
async fn assert_serves(world: &TestCluster, id: u64) {
    let (mut shards, mut streams) = (BTreeSet::new(), 0);
    while shards.len() < 3 {
        streams += 1;
        shards.extend(world.store(id, &format!(r#"{{via="{id}",stream="{streams}"}}"#), &["paid".to_owned()]).await);
    }
    assert_eq!(world.query(id, &format!(r#"{{via="{id}"}}"#)).await.len(), streams);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_hangs_leads_nothing_until_it_has_recovered() {
    let mut world = start().await;
    let producers = Producers::start(&world.cluster, load());
    world.cluster.node(1).delay_syncs(Duration::from_secs(3_600)).unwrap();
    wait_for_problem(&world, 2, 1, ProblemCause::DiskStalled).await;
    wait_until_led_by(&world, [2, 3]).await;
    assert_serves(&world, 2).await;
    assert_eq!(world.get(1, "/ready").await.status, 503);
    wait_until("the tree marks the log writer", WAIT_TIMEOUT, async || {
        let writer = world.actors(1).await.into_iter().find(|actor| actor.name == "log-writer").unwrap();
        if writer.details.contains_key(STALLED) { Ok(()) } else { Err(format!("{writer:?}")) }
    })
    .await;
    let produced = producers.stop().await;
    world.cluster.node(1).delay_syncs(Duration::ZERO).unwrap();
    wait_for_problem(&world, 2, 1, ProblemCause::Recovering).await;
    assert!(!leaders(&world).await.contains(&1));
    world.verify(&produced).await;
    wait_until_led_by(&world, [1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_hangs_forwards_writes_but_bypasses_no_new_pipeline_or_delete() {
    let mut world = start().await;
    assert_serves(&world, 1).await;
    world.cluster.node(1).delay_syncs(Duration::from_secs(3_600)).unwrap();
    wait_for_problem(&world, 2, 1, ProblemCause::DiskStalled).await;
    wait_until_led_by(&world, [2, 3]).await;
    world.store(1, r#"{via="hung"}"#, &["forwarded".to_owned()]).await;
    assert_eq!(world.get(1, "/api/v1/shards/0/records?source=local").await.status, 503);

    let file = world.path_of("pipeline.toml");
    fs::write(&file, "[[stages]]\nkind = 'redact'\nbuiltin = ['email']\n").unwrap();
    let error = world.run_failing(&["pipeline", "apply", &file, "--node", &world.url(2)]).await;
    assert!(error.contains("node 1 has not confirmed"), "{error}");
    let response = world.post(1, "/api/v1/records", "text/plain", "ann@example.com").await;
    assert!(response.status == 503 && response.text().contains("pipeline"), "{}", response.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_peer_port_refuses_to_add_another() {
    let world = TestCluster::start(1, "").await;
    let body = r#"{"node":2,"store":"000000000000000000000000000000ff","address":"127.0.0.1:1"}"#;
    let response = world.post(1, "/api/v1/nodes", "application/json", body).await;
    assert!(response.status == 409 && response.text().contains("no peer port"), "{}", response.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_node_leads_nothing_but_still_makes_a_majority() {
    let mut world = start().await;
    world.cluster.node(1).delay_syncs(Duration::from_secs(2)).unwrap();
    wait_until_led_by(&world, [2, 3]).await;
    world.cluster.node(3).kill().unwrap();
    wait_for_problem(&world, 2, 3, ProblemCause::Unreachable).await;
    assert_serves(&world, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equally_slow_disks_change_no_leader() {
    let world = start().await;
    world.cluster.nodes.iter().for_each(|node| node.delay_syncs(Duration::from_secs(2)).unwrap());
    assert_serves(&world, 1).await;
    let terms = replica_details(&world, 1, "term").await;
    assert_serves(&world, 2).await;
    assert_eq!(replica_details(&world, 1, "term").await, terms);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_broken_link_the_node_that_reaches_both_ends_leads() {
    let mut world = start().await;
    let producers = Producers::start(&world.cluster, load());
    world.cluster.node(1).cut_link_to(2).unwrap();
    wait_for_problem(&world, 3, 1, ProblemCause::LinkBroken).await;
    wait_until_led_by(&world, [3]).await;
    for id in 1..=3 {
        assert_serves(&world, id).await;
    }
    world.verify(&producers.stop().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_addresses_in_the_cluster_file_take_effect_at_a_start_and_at_a_reload() {
    let mut world = start().await;
    assert_serves(&world, 1).await;
    let (ports, _reserved) = reserve_ports(4).unwrap();
    let file = world.dir.path().join("cluster.toml");
    let address = |at: usize| format!("127.0.0.1:{}", ports[at]);
    let replace =
        |old: &str, new: &str| fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
    for (at, member) in world.members(1).await.unwrap().nodes.iter().enumerate() {
        world.cluster.nodes[at].kill().unwrap();
        replace(&member.address, &address(at));
    }
    world.start_all().await;
    assert_serves(&world, 2).await;
    world.cluster.node(3).kill().unwrap();
    replace(&address(2), &address(3));
    for id in [1, 2] {
        world.run(&["config", "reload", "--node", &world.url(id)]).await;
    }
    world.start_node(3).await;
    assert_serves(&world, 3).await;
    assert_eq!(world.member(1, 3).await.unwrap().address, address(3));
}
