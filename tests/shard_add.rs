//! Adding shards to a running cluster.

use std::collections::BTreeSet;
use std::process::Stdio;

use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, metric, now, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_128;

const ALL: &str = r#"{service_name="grow"}"#;
/// Enough streams per request to reach every shard.
const STREAMS: usize = 60;

/// A request with one record in each stream, and its lines.
fn request(name: &str) -> (String, Vec<String>) {
    let lines: Vec<String> = (0..STREAMS).map(|stream| format!("{name} {stream}")).collect();
    let stream = |(stream, line): (usize, &String)| json!({ "stream": { "service_name": "grow", "pod": stream.to_string() }, "values": [[now().to_string(), line]] });
    (json!({ "streams": lines.iter().enumerate().map(stream).collect::<Vec<_>>() }).to_string(), lines)
}

/// Sends a request until it is acknowledged.
async fn push(world: &TestCluster, node: u64, body: &str) {
    wait_until("the request is acknowledged", WAIT_TIMEOUT, || async {
        let answer = world.post(node, "/loki/api/v1/push", "application/json", body.to_owned()).await;
        if answer.status.is_success() { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

async fn assert_each_once(world: &TestCluster, node: u64, sent: &BTreeSet<String>) {
    let mut found = world.query(node, ALL).await;
    found.sort();
    assert!(found.iter().eq(sent), "node {node} has {} of {} records: {found:?}", found.len(), sent.len());
}

/// Returns a number from each shard's status on node 1.
async fn per_shard(world: &TestCluster, field: &str) -> Vec<u64> {
    let shards: Vec<Value> = world.get_decoded(1, "/api/v1/shards").await;
    shards.iter().map(|shard| shard[field].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_tails_restarts_new_nodes_and_backups_see_each_record_once_after_shards_are_added() {
    let mut world = TestCluster::prepare_shards(3, 2, "", "");
    world.start_all().await;
    let url = world.url(1);
    let mut tail = tokio::process::Command::new(MILLPOND)
        .args(["tail", ALL, "--raw", "--since", "10m", "--node", &url])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut tailed = BufReader::new(tail.stdout.take().unwrap()).lines();
    let (mut bodies, mut sent) = (Vec::new(), BTreeSet::new());
    for total in [2, 3, 6] {
        let added = world.run(&["shard", "add", "--total", &total.to_string(), "--node", &url]).await;
        assert!(added.contains(&format!("has {total} shards")), "{added}");
        let (body, lines) = request(&format!("of-{total}"));
        bodies.push(body);
        for body in &bodies {
            for node in 1..=3 {
                push(&world, node, body).await;
            }
        }
        let mut followed = BTreeSet::new();
        for _ in 0..STREAMS {
            followed.extend(timeout(WAIT_TIMEOUT, tailed.next_line()).await.expect("a tailed line").unwrap());
        }
        assert_eq!(followed, lines.into_iter().collect());
        sent.append(&mut followed);
        assert_each_once(&world, 2, &sent).await;
    }
    let ends = per_shard(&world, "next_offset").await;
    assert!(ends.len() == 6 && ends.iter().all(|end| *end > 0), "{ends:?}");
    assert_eq!(metric(&world, 1, "millpond_writable_shards").await, 6);
    let fewer = world.run_failing(&["shard", "add", "--total", "4", "--node", &url]).await;
    assert!(fewer.contains("shards cannot be removed"), "{fewer}");

    // A backup seals every shard, so the claims must survive in snapshots. The cluster file still has `shards = 2`.
    let store = format!("file://{}", world.dir.path().join("store").display());
    world.run(&["backup", "run", &store, "--node", &url]).await;
    (1..=3).for_each(|node| world.cluster.node(node).kill().unwrap());
    world.start_all().await;
    let fourth = world.prepare_extra_node();
    world.cluster.node(fourth).start().unwrap();
    wait_until("the new node responds", WAIT_TIMEOUT, || world.node_report(fourth)).await;
    world.run(&["node", "add", &world.url(fourth), "--to", &url]).await;
    world.start_all().await;
    for body in &bodies {
        push(&world, fourth, body).await;
    }
    assert_each_once(&world, fourth, &sent).await;
    drop(tail);

    let mut target = TestCluster::prepare_single(1);
    target.start_all().await;
    target.run(&["shard", "add", "--total", "3", "--node", &target.url(1)]).await;
    target.run(&["restore", "--from", &store, "--to", &target.url(1)]).await;
    assert_each_once(&target, 1, &sent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_shard_gives_up_only_the_bytes_that_added_shards_use() {
    const BUDGET: u64 = 1 << 20;
    let mut world =
        TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = \"1s\"\n", "retention.bytes = \"1MiB\"\n");
    world.start_all().await;
    // Stores about a fifth of the budget in incompressible lines, and waits until they are a segment.
    let fill = async |labels: &str, round: u32| {
        let line = |line| format!("{:032x}", xxh3_128(format!("{labels} {round} {line}").as_bytes()));
        world.store(1, labels, &(0..12_000).map(line).collect::<Vec<_>>()).await;
        wait_until("the records are sealed", WAIT_TIMEOUT, || async {
            let heads = per_shard(&world, "head_bytes").await;
            if heads.iter().all(|bytes| *bytes == 0) { Ok(()) } else { Err(format!("{heads:?}")) }
        })
        .await;
    };
    let mut rounds = 0..20;
    while per_shard(&world, "segment_bytes").await[0] < BUDGET * 2 / 3 {
        fill(r#"{service_name="old"}"#, rounds.next().unwrap()).await;
    }
    world.run(&["shard", "add", "--total", "8", "--node", &world.url(1)]).await;
    while per_shard(&world, "segment_bytes").await.iter().sum::<u64>() <= BUDGET
        && per_shard(&world, "dropped_segments").await[0] == 0
    {
        let round = rounds.next().unwrap();
        fill(&format!(r#"{{service_name="new-{round}"}}"#), round).await;
    }
    let held = wait_until("the cluster is within its budget again", WAIT_TIMEOUT, || async {
        let held = per_shard(&world, "segment_bytes").await;
        if held.iter().sum::<u64>() <= BUDGET { Ok(held) } else { Err(format!("{held:?}")) }
    })
    .await;
    let dropped = per_shard(&world, "dropped_segments").await;
    assert!(dropped[0] > 0 && dropped[1..].iter().all(|newer| *newer == 0), "{dropped:?}");
    assert!(held.iter().sum::<u64>() > BUDGET * 2 / 3 && held[0] > BUDGET / 4, "{held:?}");
}
