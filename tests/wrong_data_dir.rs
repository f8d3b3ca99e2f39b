//! Nodes with the wrong data directory, or from another cluster. They must not vote or be served, and must report the cause and the fix. A
//! node that lost its directory recovers all data once it is replaced.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, wait_until};
use hyper::StatusCode;
use millpond_api::replicas::ReplicaStatus;
use millpond_core::id::ReplicaId;
use millpond_testbed::local::reserve_ports;
use tokio::time::{Instant, sleep};

/// The exit code for a data directory other than the one that the cluster has on record.
const EXIT_WRONG_DATA_DIR: i32 = 76;
/// Seals heads during the test, so that the replaced node must fetch segments.
const SEAL_EARLY: &str = "[limits]\nhead_age_max = \"2s\"\n";

impl TestCluster {
    /// Waits until a node is in `phase`, and its reason for waiting contains all of `words`.
    async fn wait_for_phase(&self, id: u64, phase: &str, words: &[&str]) {
        wait_until("the node reports why it is waiting", WAIT_TIMEOUT, || async {
            let who = self.node_report(id).await?;
            let why = who.waits.clone().unwrap_or_default();
            let found = who.phase == phase && words.iter().all(|word| why.contains(word));
            if found { Ok(()) } else { Err(format!("{who:?}")) }
        })
        .await;
    }

    /// Returns the IDs of the replicas that a node runs.
    async fn replica_ids(&self, id: u64) -> BTreeSet<ReplicaId> {
        let statuses: Vec<ReplicaStatus> = self.get_decoded(id, "/api/v1/replicas").await;
        statuses.into_iter().filter_map(|status| status.replica).collect()
    }

    /// Replaces text in a configuration file.
    fn edit_config(&self, file: &str, from: &str, to: &str) {
        let path = self.dir.path().join(file);
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains(from), "{file} must contain {from}: {text}");
        fs::write(path, text.replace(from, to)).unwrap();
    }

    /// Gives a node a private copy of the cluster file, and returns its name.
    fn use_private_cluster_file(&self, id: u64) -> String {
        let (own, dir) = (format!("cluster-{id}.toml"), self.dir.path());
        fs::copy(dir.join("cluster.toml"), dir.join(&own)).unwrap();
        self.edit_config(&format!("node-{id}.toml"), "\"cluster.toml\"", &format!("{own:?}"));
        own
    }
}

fn old_dir_path(data: &Path) -> PathBuf {
    data.with_extension("old")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_vote_and_recovers_all_data_when_replaced() {
    let mut world = TestCluster::prepare_shards(3, 8, SEAL_EARLY, "");
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let (to, wiped) = (world.url(1), world.url(3));
    let before = world.replica_ids(3).await;
    let node = world.cluster.node(3);
    node.kill().unwrap();
    fs::rename(&node.data, old_dir_path(&node.data)).unwrap();
    node.start().unwrap();
    let command = format!("millpond node replace {wiped} --node ");
    wait_until("the wiped node responds", WAIT_TIMEOUT, || world.node_report(3)).await;
    world.wait_for_phase(3, "outside", &["has data directory", &command]).await;
    let ready = world.get(3, "/ready").await;
    assert_eq!(ready.status, StatusCode::SERVICE_UNAVAILABLE, "{}", ready.text());
    assert!(world.cluster.node(3).log_tail().contains(&command), "the log must show the command to run");

    // If the wiped node voted, it would form a majority with node 1.
    world.cluster.node(2).kill().unwrap();
    let acknowledged = producers.acknowledged();
    for _ in 0..3 {
        let refused = world.post(1, "/api/v1/records", "text/plain", "for a majority").await;
        assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE, "{}", refused.text());
    }
    let after = producers.acknowledged();
    // Requests that were in flight when node 2 died may still be acknowledged.
    assert!(acknowledged.iter().zip(&after).all(|(before, after)| after - before <= 10), "{acknowledged:?} {after:?}");
    world.start_node(2).await;
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    println!("{}", world.run(&["node", "replace", &wiped, "--to", &to]).await);
    world.wait_for_placement(1, 3, &[1, 2, 3].into()).await;
    world.start_node(3).await;
    let now = world.replica_ids(3).await;
    assert!(before.is_disjoint(&now), "a replica ID must never be reused: {before:?} {now:?}");
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Restart the node with its old data directory.
    let node = world.cluster.node(3);
    let (data, old) = (node.data.clone(), old_dir_path(&node.data));
    node.kill().unwrap();
    fs::rename(&data, data.with_extension("new")).unwrap();
    fs::rename(&old, &data).unwrap();
    node.start().unwrap();
    let status = node.exit(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(EXIT_WRONG_DATA_DIR), "{}", node.log_tail());
    assert!(node.log_tail().contains("it was replaced by data directory"), "{}", node.log_tail());
    fs::remove_dir_all(&data).unwrap();
    fs::rename(data.with_extension("new"), &data).unwrap();
    world.start_node(3).await;
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_node_id_and_mismatched_settings_are_rejected_with_the_reason() {
    let mut world = TestCluster::start(3, "").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Start another host with the ID of node 3 while node 3 is running.
    let duplicate = world.prepare_extra_node();
    let (own, config) = (format!("cluster-{duplicate}.toml"), format!("node-{duplicate}.toml"));
    let text = fs::read_to_string(world.dir.path().join(&own)).unwrap();
    let blocks: Vec<&str> = text.split("\n[[nodes]]\n").filter(|block| !block.starts_with("id = 3\n")).collect();
    fs::write(world.dir.path().join(&own), blocks.join("\n[[nodes]]\n")).unwrap();
    world.edit_config(&own, &format!("id = {duplicate}\nname = \"node-{duplicate}\""), "id = 3\nname = \"node-3\"");
    world.edit_config(&config, &format!("\nid = {duplicate}\n"), "\nid = 3\n");
    world.cluster.node(duplicate).start().unwrap();
    wait_until("the duplicate responds", WAIT_TIMEOUT, || world.node_report(duplicate)).await;
    let refused = world.run_failing(&["node", "add", &world.url(duplicate), "--to", &world.url(1)]).await;
    println!("{refused}");
    assert!(refused.contains("node id 3 is already taken"), "{refused}");
    let until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < until {
        let real = world.member(1, 3).await.unwrap();
        assert_eq!(real.link, "connected", "the duplicate disconnected node 3: {real:?}");
        sleep(Duration::from_millis(50)).await;
    }
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let who = world.node_report(duplicate).await.unwrap();
    assert!(who.cluster.is_none() && who.waits.is_some(), "{who:?}");
    world.cluster.node(duplicate).kill().unwrap();

    // Restart a member with a different cluster setting.
    let own = world.use_private_cluster_file(3);
    let settings = [
        ("routing", "shards = 16\n", "shards = 16\nrouting = \"random\"\n"),
        ("cookie", "cookie = \"millpond-local\"\n", "cookie = \"another\"\n"),
        ("name", "name = \"local\"\n", "name = \"remote\"\n"),
    ];
    for (key, ours, theirs) in settings {
        world.cluster.node(3).kill().unwrap();
        world.edit_config(&own, ours, theirs);
        world.cluster.node(3).start().unwrap();
        wait_until("`node list` names the setting that differs", WAIT_TIMEOUT, || async {
            let list = world.run(&["node", "list", "--node", &world.url(1)]).await;
            let found = list.lines().find(|line| line.starts_with("node 3: ") && line.contains(key));
            found.map(|line| println!("{key}: {line}")).ok_or(list)
        })
        .await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        world.edit_config(&own, theirs, ours);
    }
    world.cluster.node(3).kill().unwrap();
    world.start_node(3).await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_rejected_with_both_cluster_ids() {
    let mut world = TestCluster::start(3, "").await;
    let other = world.prepare_extra_node();
    let (path, url) = (world.dir.path().join(format!("cluster-{other}.toml")), world.url(other));
    let joining = fs::read_to_string(&path).unwrap();
    let mut blocks = joining.split("\n[[nodes]]\n");
    let alone = [blocks.next().unwrap(), blocks.last().unwrap()].join("\n[[nodes]]\n");
    fs::write(&path, alone.replace("replication = 3", "replication = 1")).unwrap();
    world.start_node(other).await;
    world.cluster.node(other).kill().unwrap();
    fs::write(&path, joining).unwrap();
    world.cluster.node(other).start().unwrap();
    wait_until("the other cluster's node responds", WAIT_TIMEOUT, || world.node_report(other)).await;
    let (ours, theirs) = (
        world.node_report(1).await.unwrap().cluster.unwrap(),
        world.node_report(other).await.unwrap().cluster.unwrap(),
    );
    let refused = world.run_failing(&["node", "add", &url, "--to", &world.url(1)]).await;
    assert!(refused.contains(&ours) && refused.contains(&theirs), "{refused}");
    let known: Vec<u64> = world.members(1).await.unwrap().nodes.iter().map(|member| member.node.0).collect();
    assert_eq!(known, [1, 2, 3]);

    // With an empty data directory, the node can join.
    let node = world.cluster.node(other);
    node.kill().unwrap();
    fs::remove_dir_all(&node.data).unwrap();
    node.start().unwrap();
    wait_until("the node waits to be added", WAIT_TIMEOUT, || async {
        let who = world.node_report(other).await?;
        if who.cluster.is_none() && who.waits.is_some() { Ok(()) } else { Err(format!("{who:?}")) }
    })
    .await;
    world.wait_for_phase(other, "forming", &[&format!("millpond node add {url} --node ")]).await;
    println!("{}", world.run(&["node", "add", &url, "--to", &world.url(1)]).await);
    world.start_node(other).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_is_replaced_although_its_cluster_file_lists_no_member_and_they_have_moved() {
    let mut world = TestCluster::prepare_shards(3, 2, "", "");
    world.start_all().await;
    let (stream, lines) = (r#"{app="a"}"#, ["kept".to_owned()]);
    world.store(1, stream, &lines).await;
    let (ports, _reserved) = reserve_ports(3).unwrap();
    for (member, port) in world.members(1).await.unwrap().nodes.iter().zip(ports) {
        world.cluster.node(member.node.0).kill().unwrap();
        world.edit_config("cluster.toml", &member.address, &format!("127.0.0.1:{port}"));
    }
    world.start_all().await;
    // Node 1 normally opens all of its connections, and node 3 none.
    for wiped in [1, 3] {
        let own = world.use_private_cluster_file(wiped);
        for other in (1..=3).filter(|other| *other != wiped) {
            world.edit_config(&own, &format!("id = {other}\n"), &format!("id = 1{other}\n"));
        }
        let node = world.cluster.node(wiped);
        node.kill().unwrap();
        fs::remove_dir_all(&node.data).unwrap();
        node.start().unwrap();
        wait_until("the wiped node responds", WAIT_TIMEOUT, || world.node_report(wiped)).await;
        world.readmit(wiped, 2).await;
        world.wait_for_placement(2, 3, &[1, 2, 3].into()).await;
        world.wait_until_ready(wiped).await;
        world.cluster.node(wiped).kill().unwrap();
        world.start_node(wiped).await;
        assert_eq!(world.query(wiped, stream).await, lines);
        // Of any two nodes, one must know where the other is.
        fs::copy(world.path_of("cluster.toml"), world.path_of(&own)).unwrap();
        world.cluster.node(wiped).kill().unwrap();
        world.start_node(wiped).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_a_wiped_node_that_has_started_a_cluster_of_its_own() {
    let mut world = TestCluster::prepare_shards(3, 2, "", "");
    world.start_all().await;
    let file = world.path_of(&world.use_private_cluster_file(1));
    let mut settings: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
    settings["nodes"].as_array_mut().unwrap().truncate(1);
    settings.insert("replication".to_owned(), 1.into());
    fs::write(&file, toml::to_string(&settings).unwrap()).unwrap();
    let node = world.cluster.node(1);
    node.kill().unwrap();
    fs::remove_dir_all(&node.data).unwrap();
    world.start_node(1).await;
    let stray = world.node_report(1).await.unwrap().cluster.unwrap();
    world.cluster.node(3).kill().unwrap();
    wait_until("node 3 is down", WAIT_TIMEOUT, || async {
        let link = world.member(2, 3).await?.link;
        if link == "connected" { Err(link) } else { Ok(()) }
    })
    .await;
    for first in [2, 1] {
        let output = world.command(&["doctor", "--node", &world.url(first), "--node", &world.url(2)]).await;
        let findings = String::from_utf8_lossy(&output.stdout);
        assert!(findings.contains(&format!("it belongs to cluster {stray}")), "{findings}");
        assert!(findings.contains("no majority without"), "{findings}");
    }
}
