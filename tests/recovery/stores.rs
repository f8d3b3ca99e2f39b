//! Recovery with an encrypted tier and a backup store, which the old nodes also use when they return.

use std::fs;
use std::path::PathBuf;
use std::process::Output;

use super::{API, SEAL_SOON, lines, metric};
use crate::harness::{TestCluster, WAIT_TIMEOUT, files, wait_until};

/// Three nodes that tier every record at once.
struct Tiered {
    world: TestCluster,
    tier: String,
    backups: String,
    key: String,
    /// The first cluster's directory of the tier, within that of the test.
    old: String,
}

impl Tiered {
    async fn start() -> Self {
        let this = Self::start_empty("1s").await;
        this.store(1, &[lines("kept"), lines("secret")].concat()).await;
        this
    }

    async fn start_empty(grace: &str) -> Self {
        let mut world =
            TestCluster::prepare_shards(3, 1, &format!("{SEAL_SOON}[encryption]\nkey_file = 'master.key'\n"), "");
        let [tier, backups] = ["tier", "backups"].map(|name| format!("file://{}", world.path_of(name)));
        let key = world.path_of("master.key");
        world.run(&["key", "generate", &key]).await;
        world
            .cluster
            .set_cluster_settings(&format!("[tier]\nurl = {tier:?}\nafter = '1s'\n[deletes]\ngrace = {grace:?}\n"))
            .unwrap();
        world.start_all().await;
        let old = format!("tier/{}", world.members(1).await.unwrap().cluster.unwrap());
        Self { world, tier, backups, key, old }
    }

    /// Stores lines, and waits until the node has them only in the tier.
    async fn store(&self, node: u64, lines: &[String]) {
        let before = files(&self.world.dir.path().join("tier"), "index-0").len();
        self.world.store(node, API, lines).await;
        self.world.wait_for_files("tier", "index-0", |count| count > before).await;
        self.world.wait_for_files(&format!("data-{node}/shards"), ".redb", |count| count > 0).await;
        self.world.wait_for_files(&format!("data-{node}/shards"), ".blocks", |count| count == 0).await;
    }

    /// Kills node 1, and waits until the others can change the cluster state.
    async fn lose_node_1(&mut self) {
        self.world.kill_nodes([1]);
        wait_until("the metadata group has another leader", WAIT_TIMEOUT, async || {
            let response = self.world.get(2, "/api/v1/restore/progress").await;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }

    fn old_objects(&self) -> Vec<PathBuf> {
        files(&self.world.dir.path().join(&self.old).join("0"), "")
    }

    async fn back_up(&self, node: u64) -> String {
        let text = self.world.run(&["backup", "run", &self.backups, "--node", &self.world.url(node)]).await;
        text.split(' ').nth(1).unwrap().to_owned()
    }

    async fn delete(&self, node: u64, word: &str) {
        let query = format!("{API} |= `{word}`");
        self.world.run(&["delete", &query, "--since", "1h", "--yes", "--node", &self.world.url(node)]).await;
    }

    /// Has nodes 2 and 3 delete records of the first bundle, and waits until they have removed its objects.
    async fn erase_on_old_nodes(&self, word: &str) {
        let object = self.old_objects().remove(0);
        self.delete(2, word).await;
        self.world.wait_for_files(object.parent().unwrap().to_str().unwrap(), "", |count| count == 0).await;
    }

    async fn wait_until_done(&self, requests: usize) {
        wait_until("the delete requests are done", WAIT_TIMEOUT, async || {
            let text = self.world.get(1, "/api/v1/deletes").await.text();
            if text.matches(r#""stage":"done""#).count() == requests { Ok(()) } else { Err(text) }
        })
        .await;
    }

    /// Returns what a new cluster would attach, or why it could not.
    async fn attach_dry_run(&self) -> String {
        let [file, data] = ["node-1.toml", "dry-run"].map(|name| self.world.path_of(name));
        let output = self.world.command(&["store", "attach", "--config", &file, "--data", &data, "--dry-run"]).await;
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Waits until a new cluster would attach this many bundles, and this many requests.
    async fn wait_until_described(&self, bundles: &str, requests: usize) {
        wait_until("the tier is described", WAIT_TIMEOUT, async || {
            let report = self.attach_dry_run().await;
            let is_current = report.contains(bundles) && report.matches("Delete request").count() == requests;
            if is_current { Ok(()) } else { Err(report) }
        })
        .await;
    }

    /// Puts an empty directory in the tier's place, and checks that a recovery refuses it.
    async fn assert_empty_mount_refused(&self) {
        fs::rename(self.world.path_of("tier"), self.world.path_of("away")).unwrap();
        fs::create_dir(self.world.path_of("tier")).unwrap();
        self.world.assert_recovery_refused(&["--yes"], "none of the cluster's objects").await;
    }

    async fn restore(&self, flags: &[&str]) -> (TestCluster, Output) {
        let mut target = TestCluster::prepare_single(1);
        target.start_all().await;
        let restore = ["restore", "--from", &self.backups, "--key-file", &self.key, "--to", &target.url(1)];
        let output = target.command(&[&restore, flags].concat()).await;
        (target, output)
    }

    async fn restored(&self, flags: &[&str]) -> Vec<String> {
        let (target, output) = self.restore(flags).await;
        assert!(output.status.success(), "{output:?}");
        target.query(1, API).await
    }

    async fn refused_restore(&self, flags: &[&str]) -> String {
        let (_, output) = self.restore(flags).await;
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_missed_a_delete_and_uploads_applies_the_one_and_reads_the_others() {
    let mut it = Tiered::start().await;
    let early = it.back_up(1).await;
    it.world.store(1, API, &lines("local secret")).await;
    it.world.replicated(1, 0).await;
    it.lose_node_1().await;
    it.store(2, &lines("missed")).await;
    it.erase_on_old_nodes("secret").await;
    it.world.kill_nodes([2, 3]);
    let objects = it.old_objects();

    let report = it.world.recover(&[]).await;
    assert!(report.contains("only a store knew"), "{report}");
    it.world.start_node(1).await;
    assert_eq!(it.world.query(1, API).await, [lines("kept"), lines("missed")].concat());
    it.wait_until_done(1).await;
    it.store(1, &lines("new secret")).await;
    let expected = [lines("kept"), lines("missed"), lines("new secret")].concat();
    assert_eq!(it.world.query(1, API).await, expected);
    it.back_up(1).await;
    assert_eq!(it.restored(&[]).await, expected);

    it.delete(1, "kept 19").await;
    it.wait_until_done(2).await;
    assert_eq!(it.restored(&["--backup", &early, "--later-deletes", "apply"]).await, lines("kept")[..19]);
    assert_eq!(it.old_objects(), objects);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_nodes_with_a_majority_change_neither_the_new_cluster_nor_its_stores() {
    let mut it = Tiered::start().await;
    it.world.kill_nodes(1..=3);
    it.world.recover(&[]).await;
    it.world.start_node(1).await;
    let own = it.back_up(1).await;

    it.world.start_all().await;
    it.world.store(2, API, &lines("stray")).await;
    it.erase_on_old_nodes("kept").await;
    it.back_up(2).await;
    let refusal = it.world.run_failing(&["node", "add", &it.world.url(2), "--to", &it.world.url(1)]).await;
    assert!(refusal.contains("empty data directory"), "{refusal}");

    let expected = [lines("kept"), lines("secret")].concat();
    assert_eq!(it.world.query(1, API).await, expected);
    let refusal = it.refused_restore(&[]).await;
    assert!(refusal.contains("old nodes made the newest backup") && refusal.contains(&own), "{refusal}");

    // The store looks the same if the recovery was a rehearsal, and the old nodes are the real cluster.
    assert!(it.refused_restore(&["--backup", &own]).await.contains("--later-deletes"));
    assert_eq!(it.restored(&["--backup", &own, "--later-deletes", "ignore"]).await, expected);
    assert_eq!(it.restored(&["--backup", &own, "--later-deletes", "apply"]).await, lines("secret"));
    wait_until("the recovered cluster has the newest backup", WAIT_TIMEOUT, async || {
        it.back_up(1).await;
        let refusal = it.refused_restore(&["--later-deletes", "ignore"]).await;
        if refusal.contains("several clusters") { Ok(()) } else { Err(refusal) }
    })
    .await;

    let copy = format!("{}/{}", it.tier, it.world.members(1).await.unwrap().cluster.unwrap());
    let refusal = it.world.run_failing(&["store", "adopt", &copy, "--yes", "--node", &it.world.url(2)]).await;
    assert!(refusal.contains("an abandoned recovery"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_with_another_name_is_not_recovered_into_the_stores_of_its_original() {
    let mut it = Tiered::start().await;
    it.world.kill_all();
    let file = it.world.path_of("cluster.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replacen("name = \"", "name = \"staging-", 1)).unwrap();
    it.world.assert_recovery_refused(&["--yes"], "belong to the cluster").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_tier_stops_a_recovery_unless_it_is_left_to_a_repair() {
    let mut it = Tiered::start().await;
    it.world.kill_nodes(1..=3);
    let (tier, away) = (it.world.path_of("tier"), it.world.path_of("away"));
    fs::rename(&it.key, &away).unwrap();
    it.world.run(&["key", "generate", &it.key]).await;
    it.world.assert_recovery_refused(&["--yes"], "master key").await;
    fs::rename(&away, &it.key).unwrap();
    it.assert_empty_mount_refused().await;

    it.world.assert_recovery_refused(&["--yes", "--skip-store", &it.tier], "--accept-data-loss").await;
    assert!(it.world.recover(&["--skip-store", &it.tier, "--accept-data-loss"]).await.contains("millpond tier repair"));
    fs::rename(&away, &tier).unwrap();
    it.world.start_node(1).await;
    it.world.run_failing(&["query", API, "--node", &it.world.url(1)]).await;
    it.world.run(&["tier", "repair", &it.tier, "--key-file", &it.key, "--node", &it.world.url(1)]).await;
    assert_eq!(it.world.query(1, API).await, [lines("kept"), lines("secret")].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_that_missed_the_first_upload_refuses_an_empty_mount_and_applies_the_tiers_deletes() {
    let mut it = Tiered::start_empty("1h").await;
    it.lose_node_1().await;
    it.store(2, &[lines("kept"), lines("secret")].concat()).await;
    it.delete(2, "secret").await;
    it.wait_until_described("1 bundle ", 1).await;
    it.world.kill_nodes([2, 3]);
    it.assert_empty_mount_refused().await;

    fs::rename(it.world.path_of("away"), it.world.path_of("tier")).unwrap();
    it.world.recover(&[]).await;
    it.world.start_node(1).await;
    assert_eq!(it.world.query(1, API).await, lines("kept"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deletes_in_a_tier_that_a_recovery_could_not_read_apply_once_it_is_readable() {
    let mut it = Tiered::start_empty("1h").await;
    it.store(1, &[lines("kept"), lines("secret")].concat()).await;
    it.lose_node_1().await;
    it.delete(2, "secret").await;
    it.wait_until_described("1 bundle ", 1).await;
    it.world.kill_nodes([2, 3]);
    it.assert_empty_mount_refused().await;
    it.world.recover(&["--skip-store", &it.tier, "--accept-data-loss"]).await;

    fs::rename(it.world.path_of("away"), it.world.path_of("tier")).unwrap();
    it.world.start_node(1).await;
    it.world.run(&["tier", "repair", &it.tier, "--key-file", &it.key, "--node", &it.world.url(1)]).await;
    wait_until("the request hides its records", WAIT_TIMEOUT, async || {
        let found = it.world.query(1, API).await;
        if found == lines("kept") { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_finds_in_the_tier_the_shards_that_were_added_after_its_directory_was_copied() {
    let mut it = Tiered::start().await;
    let [data, copy] = ["data-1", "copy"].map(|name| it.world.path_of(name));
    it.lose_node_1().await;
    assert!(std::process::Command::new("cp").args(["-a", &data, &copy]).status().unwrap().success());
    it.world.start_node(1).await;
    wait_until("the shard is added", WAIT_TIMEOUT, async || {
        let output = it.world.command(&["shard", "add", "--total", "2", "--node", &it.world.url(2)]).await;
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    let added = r#"{service_name="added"}"#;
    for stream in 0..16 {
        it.world.store(2, &format!(r#"{{service_name="added", pod="{stream}"}}"#), &["missed".to_owned()]).await;
    }
    it.world.wait_for_files(&format!("{}/1", it.old), "index-0", |count| count > 0).await;
    wait_until("the tier describes every record", WAIT_TIMEOUT, async || {
        let report = it.attach_dry_run().await;
        if report.contains(" 56 records") { Ok(()) } else { Err(report) }
    })
    .await;
    it.world.kill_nodes(1..=3);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();

    it.world.recover(&["--accept-data-loss"]).await;
    it.world.start_node(1).await;
    assert_eq!(it.world.query(1, added).await, ["missed"; 16]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unexplained_gap_in_the_tier_is_reported_and_costs_the_survivor_nothing() {
    let mut it = Tiered::start().await;
    it.lose_node_1().await;
    it.store(2, &lines("gone")).await;
    it.store(2, &lines("later")).await;
    it.world.kill_nodes([2, 3]);
    fs::remove_dir_all(files(&it.world.dir.path().join(&it.old), "index-0")[1].parent().unwrap()).unwrap();
    fs::remove_dir_all(it.world.dir.path().join(&it.old).join("descriptions")).unwrap();

    let report = it.world.recover(&[]).await;
    assert!(report.contains("2 objects of the tier that no survivor lists"), "{report}");
    it.world.start_node(1).await;
    assert_eq!(it.world.query(1, API).await, [lines("kept"), lines("secret")].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_attaches_the_tier_of_a_lost_one_and_changes_it_only_after_adopting_it() {
    let mut it = Tiered::start_empty("1h").await;
    it.store(1, &[lines("kept"), lines("secret")].concat()).await;
    it.store(1, &lines("later")).await;
    it.world.run(&["tenant", "set", "acme", "--retention", "3d", "--node", &it.world.url(1)]).await;
    it.delete(1, "secret").await;
    it.wait_until_described("2 bundles", 1).await;
    it.world.kill_nodes(1..=3);
    let (file, tier) = (it.world.path_of("node-1.toml"), it.world.dir.path().join("tier"));
    let (attach, before) = (["store", "attach", "--config", &file], files(&tier, ""));
    assert!(it.world.run_failing(&attach).await.contains("already belongs to a cluster"));
    fs::remove_dir_all(it.world.path_of("data-1")).unwrap();
    let (shard, away) = (it.world.path_of(&format!("{}/descriptions/0", it.old)), it.world.path_of("away"));
    fs::rename(&shard, &away).unwrap();
    assert!(it.world.run_failing(&attach).await.contains("--accept-data-loss"));
    fs::rename(&away, &shard).unwrap();
    it.world.run(&attach).await;

    it.world.start_node(1).await;
    let node = it.world.url(1);
    assert_eq!(metric(&it.world, 1, r#"millpond_tier_bytes_total{how="downloaded"}"#).await, 0);
    assert!(it.world.run(&["tenant", "list", "--node", &node]).await.contains("acme"));
    it.world.store(1, API, &lines("new secret")).await;
    it.world.regrow().await;
    let expected = [lines("kept"), lines("later"), lines("new secret")].concat();
    assert_eq!(it.world.query(2, API).await, expected);
    assert!(it.world.run_failing(&["tier", "repair", &it.tier, "--node", &node]).await.contains("attached read-only"));
    assert_eq!(files(&tier, ""), before);

    it.world.run(&["store", "adopt", &it.tier, "--node", &node]).await;
    it.wait_until_described("3 bundles", 1).await;
    it.world.kill_nodes(1..=3);
    it.world.recover(&[]).await;
    it.world.start_node(1).await;
    assert_eq!(it.world.query(1, API).await, expected);
}
