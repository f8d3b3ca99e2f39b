//! `millpond recover`: which records it keeps, what it refuses, and what readers by offset see afterwards.

mod crashes;
mod stores;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::backup::{flip_a_bit, incompressible_lines};
use crate::harness::alerts::Receivers;
use crate::harness::kafka::{produce, values};
use crate::harness::{TestCluster, WAIT_TIMEOUT, files, metric, wait_until};

const API: &str = r#"{service_name="api"}"#;
const SEAL_SOON: &str = "[limits]\nhead_age_max = \"1s\"\n";

fn lines(prefix: &str) -> Vec<String> {
    (0..20).map(|number| format!("{prefix} {number}")).collect()
}

impl TestCluster {
    /// Recovers node 1, and returns the report.
    async fn recover(&self, flags: &[&str]) -> String {
        self.run(&[&["recover", "--config", &self.path_of("node-1.toml"), "--yes"], flags].concat()).await
    }

    async fn assert_recovery_refused(&self, flags: &[&str], reason: &str) {
        let stderr = self.run_failing(&[&["recover", "--config", &self.path_of("node-1.toml")], flags].concat()).await;
        assert!(stderr.contains(reason), "{stderr}");
    }

    /// Adds nodes 2 and 3 with empty directories, and waits until they have every shard.
    async fn regrow(&mut self) {
        for id in [2, 3] {
            let node = self.cluster.node(id);
            fs::remove_dir_all(&node.data).unwrap();
            node.start().unwrap();
            wait_until("the node responds", WAIT_TIMEOUT, || self.node_report(id)).await;
            self.run(&["node", "add", &self.url(id), "--to", &self.url(1)]).await;
        }
        self.wait_for_placement(1, 3, &[1, 2, 3].into()).await;
    }

    /// Waits until the number of files that end with `end` in a directory of the test satisfies `holds`.
    async fn wait_for_files(&self, dir: &str, end: &str, holds: impl Fn(usize) -> bool) {
        wait_until(&format!("{dir} has the expected {end}"), WAIT_TIMEOUT, async || {
            let found = files(&self.dir.path().join(dir), end);
            if holds(found.len()) { Ok(()) } else { Err(format!("{found:?}\n{}", self.cluster.nodes[0].log_tail())) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_needless_or_unconfirmed_recovery_is_refused_and_leaves_the_cluster_whole() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.assert_recovery_refused(&["--yes"], "has no data of a cluster").await;
    world.start_all().await;
    world.store(1, API, &lines("kept")).await;
    world.replicated(1, 0).await;
    world.assert_recovery_refused(&["--yes"], "stop the node first").await;
    world.kill_nodes([1, 2]);
    world.assert_recovery_refused(&["--yes"], "still running: node 3").await;
    world.kill_nodes([3]);
    world.assert_recovery_refused(&["--yes", "--from", &world.path_of("data-2")], "have a majority").await;
    world.assert_recovery_refused(&["--yes", "--data", &world.path_of("data-2")], "belongs to node 2").await;
    world.assert_recovery_refused(&[], "pass --yes").await;
    let report = world.recover(&["--dry-run"]).await;
    assert!(report.contains("nodes: 2, 3") && report.contains("Revoked tokens may be valid again"), "{report}");

    world.start_all().await;
    assert_eq!(world.query(1, API).await, lines("kept"));
    assert_eq!(metric(&world, 1, "millpond_recovered_timestamp_seconds").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_and_rules_miss_no_new_record_after_one_recovery_or_two() {
    let receivers = Receivers::start().await;
    let mut world = TestCluster::prepare_shards(3, 1, "", &receivers.table("hook", "webhook"));
    let (first, second) = (world.add_kafka_listener(1), world.add_kafka_listener(2));
    world.start_all().await;
    world.put_group(1, &json!({"name": "g", "interval": "1s", "rules": [{"alert": "A", "search": "panic"}]})).await;
    world.wait_for_rule(1, "A", |_| true).await;
    produce(&mut first.connect().await, "t", &["kept"]).await.unwrap();
    world.replicated(1, 0).await;
    world.kill_nodes([1]);
    world.store(2, API, &lines("lost")).await;
    let position = produce(&mut second.connect().await, "t", &["lost"]).await.unwrap() + 1;
    world.kill_nodes([2, 3]);

    world.recover(&[]).await;
    assert!(world.recover(&[]).await.contains("already recovered"));
    world.start_node(1).await;
    let mut connection = first.connect().await;
    let offset = produce(&mut connection, "t", &["panic one"]).await.unwrap();
    let page = connection.fetch("t", 0, position, Duration::from_secs(1)).await.unwrap().unwrap();
    assert_eq!(page.messages[0].offset, offset);
    receivers.wait_for_text("hook", "panic one").await;
    assert!(metric(&world, 1, "millpond_recovered_timestamp_seconds").await > 0);
    assert_eq!(metric(&world, 1, "millpond_under_replicated_shards").await, 1);

    world.regrow().await;
    world.kill_nodes(1..=3);
    world.recover(&[]).await;
    world.start_node(1).await;
    let mut connection = first.connect().await;
    produce(&mut connection, "t", &["panic two"]).await.unwrap();
    assert_eq!(values(&mut connection, "t").await, ["kept", "panic one", "panic two"]);
    receivers.wait_for_text("hook", "panic two").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_among_the_survivors_does_not_undo_a_finished_delete() {
    let mut world = TestCluster::prepare_shards(5, 1, SEAL_SOON, "rebalance = false\n[deletes]\ngrace = '0s'\n");
    world.start_all().await;
    let holders: Vec<u64> = world.wait_for_leaders().await[0].replicas.iter().map(|replica| replica.node).collect();
    let (holder, survivor) = (holders[0], (1..=5).find(|node| !holders.contains(node)).unwrap());
    let (node, copy, backups) =
        (world.url(survivor), world.path_of("copy"), format!("file://{}", world.path_of("backups")));
    world.store(survivor, API, &[lines("kept"), lines("secret")].concat()).await;
    world.run(&["backup", "run", &backups, "--node", &node]).await;
    world.replicated(holder, 0).await;
    world.kill_nodes([holder]);
    let data = world.path_of(&format!("data-{holder}"));
    assert!(std::process::Command::new("cp").args(["-a", &data, &copy]).status().unwrap().success());
    world.start_node(holder).await;
    let text = world.run(&["delete", &format!("{API} |= `secret`"), "--since", "1h", "--yes", "--node", &node]).await;
    let request = text.split(' ').nth(2).unwrap();
    world.run(&["delete", "status", request, "--wait", "--node", &node]).await;
    world.kill_nodes(1..=5);

    let file = world.path_of(&format!("node-{survivor}.toml"));
    let recover = ["recover", "--config", &file, "--from", &copy, "--yes", "--skip-store", &backups];
    assert!(world.run_failing(&recover).await.contains("erased records may return"));
    world.run(&recover[..6]).await;
    world.start_node(survivor).await;
    assert_eq!(world.query(survivor, API).await, lines("kept"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_from_before_a_recovery_is_not_taken_for_complete() {
    let (source, mut world) = (TestCluster::start(1, "").await, TestCluster::prepare_shards(3, 1, "", ""));
    world.start_all().await;
    let (backups, node) = (format!("file://{}", source.path_of("backups")), world.url(1));
    source.store(1, API, &lines("old")).await;
    source.run(&["backup", "run", &backups, "--node", &source.url(1)]).await;
    let restore = ["restore", "--from", &backups, "--to", &node];
    world.run(&restore).await;
    world.kill_nodes(1..=3);
    world.recover(&[]).await;
    world.start_node(1).await;
    assert!(world.run_failing(&restore).await.contains("before the cluster was recovered"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_survivors_of_five_give_each_shard_its_newest_replica_or_an_empty_one() {
    let mut world = TestCluster::prepare_shards(5, 5, SEAL_SOON, "rebalance = false\n");
    world.start_all().await;
    let shards = world.wait_for_leaders().await;
    let held = |node| -> BTreeSet<u32> {
        shards
            .iter()
            .filter(|view| view.replicas.iter().any(|replica| replica.node == node))
            .map(|view| view.shard)
            .collect()
    };
    let other = (2..=5).find(|node| held(1).union(&held(*node)).count() == 4).expect("two nodes that lack one shard");
    let fill = async |world: &TestCluster, node, round: &str| {
        let mut reached = BTreeSet::new();
        for pod in 0..40 {
            reached.extend(
                world.store(node, &format!(r#"{{service_name="api",pod="{pod}"}}"#), &[format!("{round} {pod}")]).await,
            );
        }
        assert_eq!(reached.len(), 5);
    };
    let mut expected = BTreeSet::new();
    for (node, round) in [(1, "early"), (other, "late")] {
        fill(&world, node, round).await;
        for shard in held(node) {
            expected.extend(world.replicated(node, shard).await);
        }
        world.wait_for_files(&format!("data-{node}/shards"), ".redb", |count| count >= 3).await;
        world.kill_nodes([node]);
    }
    world.kill_nodes(1..=5);

    let from = world.path_of(&format!("data-{other}"));
    world.assert_recovery_refused(&["--yes", "--from", &from], "--accept-data-loss").await;
    let flags = ["--from", &from, "--accept-data-loss"];
    assert_eq!(world.recover(&flags).await.matches("no replica survives").count(), 1);
    assert!(world.recover(&flags).await.contains("already recovered"));
    fs::remove_dir_all(&from).unwrap();
    world.start_node(1).await;
    assert_eq!(BTreeSet::from_iter(world.query(1, API).await), expected);
    world.run(&["backup", "run", &format!("file://{}", world.path_of("backups")), "--node", &world.url(1)]).await;
    fill(&world, 1, "new").await;
    assert_eq!(world.query(1, API).await.len(), expected.len() + 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_block_loses_only_its_records_and_the_cluster_still_grows() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.start_all().await;
    let written = incompressible_lines(1_500, 4_000);
    for part in written.chunks(250) {
        world.store(1, API, part).await;
    }
    // A backup seals the shard.
    world.run(&["backup", "run", &format!("file://{}", world.path_of("backups")), "--node", &world.url(1)]).await;
    world.wait_for_files("data-1/shards", ".redb", |count| count > 0).await;
    world.replicated(1, 0).await;
    world.kill_nodes(1..=3);
    let data = world.cluster.node(1).data.clone();
    let segment = files(&data, ".blocks").remove(0);
    flip_a_bit(&segment);
    let damaged = fs::read(segment).unwrap();

    world.assert_recovery_refused(&["--yes"], "--accept-data-loss").await;
    let report = world.recover(&["--accept-data-loss"]).await;
    assert!(files(&data, ".blocks").iter().any(|kept| fs::read(kept).unwrap() == damaged));
    world.start_node(1).await;
    world.regrow().await;
    let found = world.replicated(3, 0).await.iter().filter(|line| written.contains(line)).count();
    assert!(
        found > 0 && report.contains(&format!("- {} records of shard-0", written.len() - found)),
        "{found}\n{report}"
    );
}
