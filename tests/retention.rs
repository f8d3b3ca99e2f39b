//! Retention in real processes. Expired segments are deleted on every node, including one that was down, and rules hide records
//! immediately. A disk over its watermark rejects writes but still serves queries.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;

use crate::harness::kafka::{produce, values};
use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, files, metric, now, wait_until};
use millpond_client::http::{PushOutcome, PushStreamEncoder, encode};
use millpond_testbed::observe::{self, ReadSource};

const SEAL_SOON: &str = "\n[limits]\nhead_age_max = \"1s\"\n";
const OLD: &str = r#"{service_name="old"}"#;
const NEW: &str = r#"{service_name="new"}"#;
const DEBUG: &str = r#"{service_name="debug"}"#;

/// Prepares a cluster with `retention` appended to its cluster file, without starting it.
fn prepare(nodes: u64, settings: &str, retention: &str) -> TestCluster {
    let world = TestCluster::prepare(nodes, settings);
    let mut file = OpenOptions::new().append(true).open(world.dir.path().join("cluster.toml")).unwrap();
    write!(file, "\n{retention}").unwrap();
    world
}

fn lines(name: &str) -> Vec<String> {
    (0..500).map(|number| format!("{name} {number}")).collect()
}

/// Returns the segment files of a shard on one node.
fn segments(world: &TestCluster, id: u64, shard: u32) -> Vec<PathBuf> {
    let node = world.cluster.nodes.iter().find(|node| node.id == id).expect("a node of this cluster");
    files(&node.data.join(format!("shards/{shard}")), ".blocks")
}

async fn wait_for_deletion(world: &TestCluster, id: u64, gone: &[PathBuf], shard: u32) {
    wait_until("the expired segment files are deleted", WAIT_TIMEOUT, || async {
        let left: Vec<_> = segments(world, id, shard).into_iter().filter(|file| gone.contains(file)).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("node {id}: {left:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_segments_are_deleted_on_every_node_and_their_offsets_return_410() {
    let mut world = prepare(3, SEAL_SOON, "[retention]\nage = \"20s\"\n");
    world.start_all().await;
    let shard = world.store(1, OLD, &lines("old")).await[0];
    let mut sealed = Vec::new();
    for id in 1..=3 {
        let found = wait_until("the old records are sealed", WAIT_TIMEOUT, || async {
            let found = segments(&world, id, shard);
            if found.is_empty() { Err(format!("node {id} has none")) } else { Ok(found) }
        });
        sealed.push(found.await);
    }
    world.cluster.node(3).kill().unwrap();
    for id in [1, 2] {
        wait_for_deletion(&world, id, &sealed[usize::try_from(id).unwrap() - 1], shard).await;
    }
    world.start_node(3).await;
    wait_for_deletion(&world, 3, &sealed[2], shard).await;

    for id in 1..=3 {
        assert_eq!(world.query(id, OLD).await, Vec::<String>::new(), "node {id}");
        let first = wait_until("the node knows the first remaining offset", WAIT_TIMEOUT, || async {
            let shards: serde_json::Value = world.get_decoded(id, "/api/v1/shards").await;
            let first = shards[usize::try_from(shard).unwrap()]["first_offset"].as_u64().unwrap();
            if first == 500 { Ok(first) } else { Err(format!("node {id}: {first}")) }
        })
        .await;
        for source in ["leader", "local"] {
            let path = format!("/api/v1/shards/{shard}/records?source={source}");
            let answer = world.get(id, &format!("{path}&from={}", first - 1)).await;
            assert_eq!(answer.status.as_u16(), 410, "{}", answer.text());
            assert!(answer.text().contains("offset 499 of shard-"), "{}", answer.text());
            assert!(answer.text().contains("removed by retention"), "{}", answer.text());
            assert!(
                world.get(id, &path).await.status.is_success(),
                "a read without an offset must start at the first remaining record"
            );
        }
    }
    assert!(metric(&world, 1, "millpond_retention_dropped_segments_total").await > 0);

    assert_eq!(world.store(2, OLD, &lines("again")).await, [shard]);
    let mut stream = PushStreamEncoder::new(NEW);
    stream.push(now() - 60_000_000_000, "too old", []);
    let refused = world.client.push(&world.url(2), encode([&stream])).await;
    assert!(matches!(&refused, PushOutcome::Refused { .. }), "{refused:?}");
    assert_eq!(world.query(3, OLD).await, lines("again"));
    let mut offsets = Vec::new();
    observe::read_shard(&world.client, &world.url(1), shard, 500, ReadSource::Leader, |record| {
        offsets.push(record.offset)
    })
    .await
    .unwrap();
    assert!(offsets.into_iter().eq(500..1_000), "offsets must continue after the deleted records");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_over_their_size_limit_drop_their_oldest_segments() {
    let mut world = prepare(1, SEAL_SOON, "[retention]\nbytes = \"1 MiB\"\n");
    world.start_all().await;
    // The 16 shards share the size limit. Random lines keep blocks from compressing well.
    let noise = |round: u64| -> Vec<String> {
        let mut state = round.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut next_random = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        };
        (0..400).map(|_| (0..8).map(|_| format!("{:016x}", next_random())).collect::<String>()).collect()
    };
    let shard = world.store(1, OLD, &noise(1)).await[0];
    wait_until("the oldest segment was dropped", WAIT_TIMEOUT, || async {
        let shards: serde_json::Value = world.get_decoded(1, "/api/v1/shards").await;
        let shown = &shards[usize::try_from(shard).unwrap()];
        if shown["dropped_segments"].as_u64().unwrap() > 0 {
            return Ok(());
        }
        world.store(1, OLD, &noise(now().unsigned_abs())).await;
        Err(format!("{shown}"))
    })
    .await;
    wait_until("the shard is within its size limit", WAIT_TIMEOUT, || async {
        let left = segments(&world, 1, shard);
        let bytes: u64 = left.iter().map(|file| file.metadata().map_or(0, |file| file.len())).sum();
        if bytes <= 64 << 10 || left.len() == 1 { Ok(()) } else { Err(format!("{bytes} bytes are left")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_hides_records_that_are_still_stored() {
    let rule = format!("[retention]\nrules = [{{ selector = '{DEBUG}', age = \"2s\" }}]\n");
    let mut world = prepare(1, SEAL_SOON, &rule);
    world.start_all().await;
    world.store(1, NEW, &lines("kept")).await;
    let shard = world.store(1, DEBUG, &lines("hidden")).await[0];
    wait_until("the rule hides the matching records", WAIT_TIMEOUT, || async {
        let found = world.query(1, DEBUG).await;
        if found.is_empty() { Ok(()) } else { Err(format!("{} lines", found.len())) }
    })
    .await;
    assert_eq!(world.query(1, NEW).await, lines("kept"));
    let query = r#"sum(count_over_time({service_name=~"new|debug"}[1h]))"#;
    let output = world.command(&["query", query, "--node", &world.url(1), "--json"]).await;
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let counted = answer["data"]["result"][0]["values"].as_array().unwrap().last().unwrap()[1].clone();
    assert_eq!(counted, "500", "{answer}");
    let stored = world.leader_lines(1, shard).await;
    assert_eq!(stored.iter().filter(|line| line.starts_with("hidden")).count(), 500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_over_its_watermark_rejects_writes_and_reports_it() {
    let settings = "\n[limits]\ndisk_warn_percent = 1\ndisk_refuse_percent = 1\ndisk_refuse_free = \"1048576 GiB\"\n";
    let mut world = TestCluster::prepare(1, settings);
    world.cluster.node(1).start().unwrap();
    let mut stream = PushStreamEncoder::new(NEW);
    stream.push(now(), "no room for this", []);
    let body = encode([&stream]);
    wait_until("writes are rejected", WAIT_TIMEOUT, || async {
        match world.client.push(&world.url(1), body.clone()).await {
            PushOutcome::Retry { reason, .. } if reason.contains("503") && reason.contains("nearly full") => Ok(()),
            other @ (PushOutcome::Stored { .. } | PushOutcome::Retry { .. } | PushOutcome::Refused { .. }) => {
                Err(format!("{other:?}"))
            }
        }
    })
    .await;
    let output =
        tokio::process::Command::new(MILLPOND).args(["status", "--node", &world.url(1)]).output().await.unwrap();
    let shown = String::from_utf8(output.stdout).unwrap();
    assert!(shown.contains("writes are rejected"), "{shown}");
    let ready = world.get(1, "/ready").await;
    assert_eq!(ready.status.as_u16(), 503, "a load balancer must see the node as not ready: {}", ready.text());
    assert!(ready.text().contains("nearly full"), "{}", ready.text());
    let metrics = world.get(1, "/metrics").await.text();
    for line in ["millpond_disk_full 1", "millpond_disk_warning 1"] {
        assert!(metrics.lines().any(|shown| shown == line), "{line} is missing");
    }
    assert!(world.query(1, NEW).await.len() <= 1, "queries must still work");
}

/// Restarts the only node with its clock `seconds` ahead.
async fn restart_ahead(world: &mut TestCluster, seconds: i64) {
    world.stop_node(1).await;
    world.shift_clock(1, seconds);
    world.start_node(1).await;
}

/// Stores a record that the node's clock dates, and returns the segment files once it is sealed.
async fn seal_record(world: &TestCluster, line: &str) -> Vec<PathBuf> {
    let (before, record) = (segments(world, 1, 0), format!(r#"{{"line":"{line}","labels":{{"service_name":"old"}}}}"#));
    assert!(world.post(1, "/api/v1/records", "application/x-ndjson", record).await.status.is_success());
    wait_until("the record is sealed", WAIT_TIMEOUT, || async {
        let found = segments(world, 1, 0);
        if found.iter().all(|file| before.contains(file)) { Err(format!("{found:?}")) } else { Ok(found) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_jumps_past_the_retention_removes_nothing_until_the_operator_agrees() {
    const SIXTY_DAYS: i64 = 60 * 24 * 3_600;
    let retention = format!("[retention]\nage = '30d'\nfree = true\nrules = [{{ selector = '{OLD}', age = '7d' }}]\n");
    let mut world = TestCluster::prepare_shards(1, 1, SEAL_SOON, &retention);
    let listener = world.add_kafka_listener(1);
    world.start_all().await;
    produce(&mut listener.connect().await, "orders", &["backlog"]).await.unwrap();
    let node = world.url(1);
    let expire = ["store", "expire", "-y", "--node", &node];
    // This records the time, in case the node has not done so yet.
    world.run(&expire).await;
    let sealed = seal_record(&world, "history").await;
    let request = world.run(&["delete", NEW, "--since", "1h", "--yes", "--node", &node]).await;

    restart_ahead(&mut world, SIXTY_DAYS).await;
    wait_until("the jump is recorded", WAIT_TIMEOUT, || async {
        if metric(&world, 1, "millpond_retention_pending").await == 1 { Ok(()) } else { Err("0".to_owned()) }
    })
    .await;
    let doctor = world.command(&["doctor", "--node", &node]).await;
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("the cluster's time jumped"), "{doctor:?}");
    world.store(1, OLD, &["dated by its sender".to_owned()]).await;
    assert_eq!(values(&mut listener.connect().await, "orders").await, ["backlog"]);
    // Retention has several turns meanwhile.
    for line in ["later 1", "later 2", "later 3"] {
        seal_record(&world, line).await;
    }
    restart_ahead(&mut world, 0).await;
    assert_eq!(world.query(1, OLD).await, ["history", "dated by its sender"]);
    assert!(world.run(&["delete", "list", "--node", &node]).await.contains("hidden"), "{request}");

    restart_ahead(&mut world, SIXTY_DAYS).await;
    world.run(&expire).await;
    // A compaction may have replaced the files already, so their absence does not show that the records are gone.
    wait_until("only the expired records are removed", WAIT_TIMEOUT, || async {
        let remaining = world.get(1, "/api/v1/shards/0/records").await.text();
        if remaining.contains("later 3") && !remaining.contains("history") { Ok(()) } else { Err(remaining) }
    })
    .await;
    wait_for_deletion(&world, 1, &sealed, 0).await;
    let id = request.split_whitespace().nth(2).unwrap();
    world.run(&["delete", "cancel", id, "--node", &node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_expire_behind_one_that_a_wrong_clock_has_dated() {
    let mut world = TestCluster::prepare_shards(1, 1, SEAL_SOON, "[retention]\nage = '5s'\n");
    world.shift_clock(1, 2 * 3_600);
    world.start_all().await;
    let future =
        serde_json::json!({ "timestamp": now() + 7_500_000_000_000, "line": "future", "labels": { "a": "b" } });
    assert!(world.post(1, "/api/v1/records", "application/x-ndjson", future.to_string()).await.status.is_success());
    seal_record(&world, "also in the future").await;
    restart_ahead(&mut world, 0).await;
    seal_record(&world, "expires").await;
    wait_until("the expired record is erased", WAIT_TIMEOUT, || async {
        let stored = world.leader_lines(1, 0).await;
        if stored == ["future", "also in the future"] { Ok(()) } else { Err(format!("{stored:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_that_a_wrong_clock_has_dated_is_erased_after_its_grace_period() {
    let mut world = TestCluster::prepare_shards(1, 1, "", "[deletes]\ngrace = '1h'\n");
    world.shift_clock(1, 60 * 24 * 3_600);
    world.start_all().await;
    let refused = world.run_failing(&["delete", OLD, "--since", "1h", "--yes", "--node", &world.url(1)]).await;
    assert!(refused.contains("this machine's clock says"), "{refused}");
    let form = format!("query={OLD}&start=1700000000");
    assert_eq!(world.post(1, "/loki/api/v1/delete", "application/x-www-form-urlencoded", form).await.status, 204);
    world.cluster.set_cluster_settings("[deletes]\ngrace = '1s'\n").unwrap();
    restart_ahead(&mut world, 0).await;
    wait_until("the request is done", WAIT_TIMEOUT, || async {
        let pending = metric(&world, 1, "millpond_deletes_pending").await;
        let list = world.run(&["delete", "list", "--node", &world.url(1)]).await;
        if pending == 0 && list.contains("done") { Ok(()) } else { Err(list) }
    })
    .await;
}
