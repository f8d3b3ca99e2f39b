//! Operator errors. If continuing would lose or hide records, a node refuses to start and reports the cause.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, now, wait_until};
use hyper::StatusCode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The exit code for a data directory that cannot be trusted, or whose node is already running on another host.
const EXIT_DATA_DIR: i32 = 76;
/// The exit code for an invalid configuration.
const EXIT_CONFIG: i32 = 78;

impl TestCluster {
    /// Waits until a node exits, and checks its exit code and that its log contains all of `words`.
    async fn assert_exits_with(&mut self, id: u64, code: i32, words: &[&str]) {
        let node = self.cluster.node(id);
        let status = node.exit(WAIT_TIMEOUT).await.unwrap();
        let log = node.log_tail();
        assert_eq!(status.code(), Some(code), "{log}");
        assert!(words.iter().all(|word| log.contains(word)), "{words:?} in\n{log}");
    }

    async fn assert_stored(&self, lines: &[String]) {
        let mut found = self.query(1, "{app=\"shop\"}").await;
        found.sort();
        assert_eq!(found, lines);
    }

    /// Waits until one line of a node's log contains all of `words`.
    async fn wait_for_log_line(&mut self, id: u64, words: &[&str]) {
        let log = self.cluster.node(id).log_file.clone();
        wait_until(&words.join(", "), WAIT_TIMEOUT, || async {
            let log_text = fs::read_to_string(&log).unwrap();
            let found = log_text.lines().any(|line| words.iter().all(|word| line.contains(word)));
            if found { Ok(()) } else { Err(log_text) }
        })
        .await;
    }
}

impl TestCluster {
    /// Configures an extra host that reuses the ID of an existing node. Returns the host's number in the test cluster.
    fn add_host_with_node_id(&mut self, id: u64) -> u64 {
        let another = self.prepare_extra_node();
        let names = |id| format!("id = {id}\nname = \"node-{id}\"");
        let cluster = self.dir.path().join(format!("cluster-{another}.toml"));
        let config = self.dir.path().join(format!("node-{another}.toml"));
        let text = fs::read_to_string(&cluster).unwrap();
        // Replace the entry of node `id` with one that has the new host's address.
        let others = text.split("\n[[nodes]]\n").filter(|block| {
            let is = |id| block.starts_with(&format!("{}\n", names(id)));
            block.starts_with("name") || is(another) || (1..=3).any(|other| other != id && is(other))
        });
        let text = others.collect::<Vec<_>>().join("\n[[nodes]]\n").replace(&names(another), &names(id));
        fs::write(&cluster, text).unwrap();
        let text = fs::read_to_string(&config).unwrap();
        fs::write(&config, text.replace(&format!("\nid = {another}\n"), &format!("\nid = {id}\n"))).unwrap();
        another
    }
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}

fn lines() -> Vec<String> {
    (100..200).map(|number| format!("order {number}")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_missing_wal_does_not_start_until_the_wal_is_back() {
    let mut world = TestCluster::start(3, "").await;
    world.store(1, "{app=\"shop\"}", &lines()).await;
    let node = world.cluster.node(3);
    node.kill().unwrap();
    let (log, aside) = (node.data.join("wal"), node.data.join("wal-aside"));
    // Simulate an unmounted WAL file system: first the directory is missing, then it is empty.
    fs::rename(&log, &aside).unwrap();
    for _ in 0..2 {
        world.cluster.node(3).start().unwrap();
        world
            .assert_exits_with(
                3,
                EXIT_DATA_DIR,
                &["its log is gone", "mount that and start again", "millpond node replace"],
            )
            .await;
        fs::create_dir_all(&log).unwrap();
    }
    fs::remove_dir(&log).unwrap();
    fs::rename(&aside, &log).unwrap();
    world.start_node(3).await;
    world.assert_stored(&lines()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_stale_wal_does_not_start_until_the_current_one_is_back() {
    let mut world = TestCluster::start(3, "").await;
    let node = world.cluster.node(3);
    node.kill().unwrap();
    let [log, older, newer] = ["wal", "wal-older", "wal-newer"].map(|name| node.data.join(name));
    copy(&log, &older);
    world.start_node(3).await;
    world.store(1, "{app=\"shop\"}", &lines()).await;
    world.cluster.node(3).kill().unwrap();
    fs::rename(&log, &newer).unwrap();
    fs::rename(&older, &log).unwrap();
    world.cluster.node(3).start().unwrap();
    world.assert_exits_with(3, EXIT_DATA_DIR, &["`wal` is older than the rest"]).await;
    fs::remove_dir_all(&log).unwrap();
    fs::rename(&newer, &log).unwrap();
    world.start_node(3).await;
    world.assert_stored(&lines()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_shard_count_is_rejected_with_the_correct_value() {
    let mut world = TestCluster::prepare_shards(3, 8, "", "");
    world.start_all().await;
    world.store(1, "{app=\"shop\"}", &lines()).await;
    world.kill_nodes(1..=3);
    let file = world.dir.path().join("cluster.toml");
    let formed = fs::read_to_string(&file).unwrap();
    fs::write(&file, formed.replace("shards = 8\n", "shards = 16\n")).unwrap();
    for id in 1..=3 {
        world.cluster.node(id).start().unwrap();
    }
    for id in 1..=3 {
        world.assert_exits_with(id, EXIT_CONFIG, &["formed with 8 shards", "set `shards = 8` on every node"]).await;
    }
    fs::write(&file, formed).unwrap();
    world.start_all().await;
    world.assert_stored(&lines()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_copy_of_a_data_directory_is_quarantined_without_losing_records() {
    let mut world = TestCluster::prepare_shards(3, 4, "", "");
    world.start_all().await;
    let data_dir = world.node_report(2).await.unwrap().store;
    let known = ["recorded a peer restart", &data_dir.to_string()];
    for id in [1, 3] {
        world.wait_for_log_line(id, &known).await;
    }
    let node = world.cluster.node(2);
    let (data, older) = (node.data.clone(), node.data.with_extension("older"));
    node.kill().unwrap();
    copy(&data, &older);
    for id in [1, 3] {
        fs::write(&world.cluster.node(id).log_file, "").unwrap();
    }
    world.start_node(2).await;
    for id in [1, 3] {
        world.wait_for_log_line(id, &known).await;
    }
    world.cluster.node(3).kill().unwrap();
    // Only nodes 1 and 2 store these records.
    world.store(1, "{app=\"shop\"}", &lines()).await;
    world.kill_nodes([1, 2]);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&older, &data).unwrap();
    for id in [2, 3] {
        world.cluster.node(id).start().unwrap();
    }
    world.wait_for_log_line(2, &["is an older copy"]).await;
    world.wait_for_log_line(2, &["the contents of the data directory were quarantined"]).await;
    world.start_node(1).await;
    world.start_node(3).await;
    world.assert_stored(&lines()).await;
    let (replaced, to) = (world.url(2), world.url(1));
    wait_until("node 2 waits as a non-member", WAIT_TIMEOUT, || async {
        let who = world.node_report(2).await?;
        if who.phase == "outside" { Ok(()) } else { Err(format!("{who:?}")) }
    })
    .await;
    println!("{}", world.run(&["node", "replace", &replaced, "--to", &to]).await);
    world.start_node(2).await;
    world.wait_for_placement(1, 3, &[1, 2, 3].into()).await;
    world.assert_stored(&lines()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cloned_host_exits_with_the_address_of_the_original_and_does_not_disturb_it() {
    let mut world = TestCluster::start(3, "").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    // Cover both directions: node 1 dials its peers, and node 3 is dialed by them.
    for cloned in [1, 3] {
        let clone = world.add_host_with_node_id(cloned);
        let original = world.cluster.node(cloned);
        let data = original.data.clone();
        original.kill().unwrap();
        copy(&data, &world.cluster.node(clone).data.clone());
        world.start_node(cloned).await;
        world.cluster.node(clone).start().unwrap();
        world
            .assert_exits_with(
                clone,
                EXIT_DATA_DIR,
                &[&format!("node {cloned} is already running at 127.0.0.1"), "was this host cloned?"],
            )
            .await;
        let request = if cloned == 1 { 2 } else { 1 };
        assert_eq!(world.member(request, cloned).await.unwrap().link, "connected");
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_reuses_a_node_id_does_not_lock_out_the_real_node() {
    let mut world = TestCluster::start(3, "").await;
    let other = world.add_host_with_node_id(1);
    world.cluster.node(1).kill().unwrap();
    world.cluster.node(other).start().unwrap();
    wait_until("the other host is rejected as node 1", WAIT_TIMEOUT, || async {
        let link = world.member(2, 1).await?.link;
        if link == "refused" { Ok(()) } else { Err(link) }
    })
    .await;
    world.start_node(1).await;
    assert_eq!(world.member(2, 1).await.unwrap().link, "connected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_wrong_clock_accepts_valid_records_and_is_reported() {
    let rule = "[[retention.rules]]\nselector = '{app=\"brief\"}'\nage = '1m'\n";
    let mut world = TestCluster::prepare_with(3, "", rule);
    world.shift_clock(3, -11 * 60);
    world.start_all().await;
    let record = format!("{{\"timestamp\":{},\"line\":\"on time\",\"labels\":{{\"app\":\"shop\"}}}}\n", now());
    let answer = world.post(3, "/api/v1/records", "application/x-ndjson", record).await;
    assert!(answer.status.is_success() && answer.status != StatusCode::MULTI_STATUS, "{}", answer.text());
    world.assert_stored(&["on time".to_owned()]).await;
    let (asked, whoami) = (now(), world.get(3, "/api/v1/whoami").await);
    let date = jiff::fmt::rfc2822::parse(whoami.headers["date"].to_str().unwrap()).unwrap();
    assert!(date.timestamp().as_second() > asked / 1_000_000_000 - 600, "{date} must not be by the node's own clock");
    let list = world.run(&["node", "list", "--node", &world.url(1)]).await;
    assert!(list.lines().any(|line| line.starts_with("node 3: ") && line.contains("clock")), "{list}");

    let old = serde_json::json!({ "timestamp": now() - 300_000_000_000, "line": "old", "labels": { "app": "brief" } });
    assert_eq!(world.post(1, "/api/v1/records", "application/x-ndjson", old.to_string()).await.status, StatusCode::OK);
    assert_eq!(world.query(3, r#"{app=~".+"}"#).await, ["on time"], "a rule hides by the cluster's time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_server_at_the_address_of_a_dead_node_does_not_stop_the_others() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.start_all().await;
    let settings = fs::read_to_string(world.dir.path().join("cluster.toml")).unwrap();
    let address = settings.split("peer = \"").nth(1).unwrap().split('"').next().unwrap();
    world.cluster.node(1).kill().unwrap();
    let server = tokio::net::TcpListener::bind(address).await.unwrap();
    // Only a node that has survived a response tries again.
    for _ in 0..8 {
        let (mut stream, _) = tokio::time::timeout(WAIT_TIMEOUT, server.accept()).await.unwrap().unwrap();
        drop(stream.read(&mut [0; 64]).await);
        drop(
            stream
                .write_all(
                    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\nserver: other\r\n\r\n",
                )
                .await,
        );
    }
    world.store(2, r#"{app="shop"}"#, &["after".to_owned()]).await;
    assert_eq!(world.get(3, "/api/v1/search?format=text").await.text(), "after");
}
