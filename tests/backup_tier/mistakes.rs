//! Operators' mistakes with stores: copies of a cluster, rollbacks, missing mounts, and the wrong backup.

mod adoption;
mod attachment;
mod keys;
mod missed_deletes;
mod mounts;
mod moves;
mod repairs;
mod restores;
mod rollbacks;

use std::time::Duration;

use super::*;
use crate::harness::kafka::{batch_of, consume};
use crate::harness::outage::ProxyMode;
use crate::harness::s3::TestBucket;

fn copy_dir(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-aT").arg(from).arg(to).status().unwrap().success());
}

fn roll_back(data: &Path, settings: String) -> String {
    fs::remove_dir_all(data).unwrap();
    fs::rename(data.with_extension("old"), data).unwrap();
    settings
}

fn keep_copy(data: &Path, settings: String) -> String {
    copy_dir(data, &data.with_extension("old"));
    settings
}

fn lose(data: &Path, settings: String) -> String {
    fs::remove_dir_all(data).unwrap();
    settings
}

fn is_done(request: &DeleteReport) -> bool {
    request.stage == DeleteStageReport::Done
}

async fn fail_to_adopt_tier(source: &Source) {
    let markers = files(&source.path("tier/owners"), "")[0].parent().unwrap().to_owned();
    // No marker can be written through a dangling link.
    fs::rename(&markers, source.path("markers")).unwrap();
    std::os::unix::fs::symlink(source.path("nowhere"), &markers).unwrap();
    source.assert_refused(&["adopt", &url(&source.path("tier"))], "cannot write").await;
    fs::remove_file(&markers).unwrap();
    fs::rename(source.path("markers"), markers).unwrap();
}

impl Source {
    /// Runs `millpond store`, and returns its error if it fails.
    async fn change_store(&self, arguments: &[&str]) -> Result<(), String> {
        let output = self.world.command(&[&["store"], arguments, &["--node", &self.world.url(1)]].concat()).await;
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    }

    async fn assert_refused(&self, arguments: &[&str], reason: &str) {
        let error = self.change_store(arguments).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }

    async fn wait_for_status(&self, text: &str) {
        wait_until(text, WAIT_TIMEOUT, async || {
            let status = self.world.run(&["status", "--node", &self.world.url(1)]).await;
            if status.contains(text) { Ok(()) } else { Err(status) }
        })
        .await;
    }

    /// Restarts node 1, and lets `change` work on its data directory and its cluster file meanwhile.
    async fn restart(&mut self, change: impl FnOnce(&Path, String) -> String) {
        let file = self.world.dir.path().join("cluster.toml");
        if self.world.running_urls().contains(&self.world.url(1)) {
            self.world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
        }
        fs::write(&file, change(&self.world.cluster.nodes[0].data, fs::read_to_string(&file).unwrap())).unwrap();
        self.world.start_node(1).await;
    }

    async fn lose_and_attach(&mut self) {
        self.world.cluster.node(1).kill().unwrap();
        fs::remove_dir_all(&self.world.cluster.node(1).data).unwrap();
        self.world.run(&["store", "attach", "--config", &self.world.path_of("node-1.toml")]).await;
        self.world.start_node(1).await;
    }

    async fn lose_and_attach_without_deletes(&mut self) {
        self.world.cluster.node(1).kill().unwrap();
        fs::remove_dir_all(&self.world.cluster.node(1).data).unwrap();
        let attach = ["store", "attach", "--config", &self.world.path_of("node-1.toml"), "--accept-missing-deletes"];
        let refusal = run_failing(&attach[..4], &[]).await;
        assert!(refusal.contains("would lack the delete requests"), "{refusal}");
        self.world.run(&attach).await;
        self.world.start_node(1).await;
    }

    async fn refused_backup(&self) -> String {
        run_failing(&["backup", "run", &url(&self.path("backups")), "--node", &self.world.url(1)], &[]).await
    }

    async fn wait_until_attachable(&self, records: &str) {
        let [file, data] = ["node-1.toml", "dry-run"].map(|name| self.world.path_of(name));
        wait_until("the tier describes its records", WAIT_TIMEOUT, async || {
            let output =
                self.world.command(&["store", "attach", "--config", &file, "--data", &data, "--dry-run"]).await;
            if String::from_utf8_lossy(&output.stdout).contains(records) { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_in_a_copy_with_another_name_reaches_neither_store_and_finishes_once_they_are_detached() {
    let mut source = Source::start(1, "0s").await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("40 records").await;
    source.world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
    let before = contents(source.dir.path());
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"staging-", 1)).await;
    let alias = source.world.dir.path().join("alias");
    std::os::unix::fs::symlink(source.path("backups"), &alias).unwrap();
    let refused = run_failing(&["backup", "run", &url(&alias), "--node", &source.world.url(1)], &[]).await;
    assert!(refused.contains("it belongs to the cluster"), "{refused}");
    source.delete_marked().await;
    let is_refused_twice = |request: &DeleteReport| {
        request.waiting.iter().filter(|why| why.contains("it belongs to the cluster")).count() >= 2
    };
    source.wait_for_request("both stores refuse the copy", is_refused_twice).await;
    let (tier, own) = (url(&source.path("tier")), source.world.dir.path().join("own-tier"));
    let refused = source.world.run_failing(&["tier", "repair", &tier, "--node", &source.world.url(1)]).await;
    assert!(refused.contains("it belongs to the cluster"), "{refused}");

    source.assert_refused(&["detach", &tier], "first change `tier.url`").await;
    source.restart(|_, settings| settings.replace(&tier, &url(&own)).replace("\"1d\"", "\"1s\"")).await;
    source.assert_refused(&["move", &tier, &url(source.world.dir.path())], "first set `tier.url`").await;
    source.change_store(&["detach", &tier]).await.unwrap();
    source.change_store(&["detach", &url(&source.path("backups"))]).await.unwrap();
    source.wait_for_request("the request is done", is_done).await;
    source.wait_for_local_segments(<[String]>::is_empty).await;
    assert_eq!(source.world.query(1, r#"{service_name="api"}"#).await.len(), EACH);
    assert!(contents(source.dir.path()) == before && !files(&own, ".blocks").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tier_names_a_backup_store_once_its_first_backup_has_ended() {
    let mut source = Source::start(1, "1h").await;
    source.wait_until_attachable("40 records").await;
    source.back_up(1, "backups").await;
    source.world.cluster.node(1).kill().unwrap();
    source.wait_until_attachable(&format!("these backup stores: {}", url(&source.path("backups")))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_knows_the_stores_and_the_ancestors_of_its_source() {
    let mut source = Source::start(1, "1h").await;
    let [backups, offsite, second] = ["backups", "offsite", "second"].map(|name| url(&source.path(name)));
    let (first, _) = source.back_up(1, "backups").await;
    source.back_up(1, "offsite").await;
    source.world = TestCluster::start(1, "").await;
    run_ok(&["restore", "--from", &offsite, "--to", &source.world.url(1)], &[]).await;
    source.back_up(1, "second").await;
    source.world = TestCluster::start(1, "").await;
    let node = source.world.url(1);
    run_ok(&["restore", "--from", &second, "--to", &node], &[]).await;
    let refused = run_failing(&["restore", "--from", &backups, "--to", &node, "--merge"], &[]).await;
    assert!(refused.contains("stored twice"), "{refused}");

    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    assert!(source.world.run(&["delete", "status", &request, "--node", &node]).await.contains(&first));
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"staging-", 1)).await;
    let refused = source.refused_backup().await;
    assert!(refused.contains("it belongs to the cluster"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grace_period_that_a_wrong_clock_has_renewed_ends_once_the_clock_is_corrected() {
    let mut source = Source::start(1, "1h").await;
    let node = source.world.url(1);
    let expire = ["store", "expire", "-y", "--node", &node];
    source.world.run(&expire).await;
    source.world.run(&["delete", r#"{service_name="api"}"#, "--since", "1h", "--yes", "--node", &node]).await;
    source.world.shift_clock(1, 60 * 24 * 3_600);
    source.restart(|_, settings| settings).await;
    source.world.run(&expire).await;
    source.world.shift_clock(1, 0);
    source.restart(|_, settings| settings.replace("grace = \"1h\"", "grace = \"1s\"")).await;
    source.wait_for_request("the request is done", is_done).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_obeys_an_open_delete_of_its_target_and_saves_it_in_the_store_that_it_came_from() {
    let mut source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.world = TestCluster::start(1, "").await;
    let (request, backups) = (source.delete_marked().await, url(&source.path("backups")));
    let restore = ["restore", "--from", &backups, "--to", &source.world.url(1), "--later-deletes", "apply"];
    let refused = run_failing(&restore[..5], &[]).await;
    assert!(refused.contains("does not bring them back") && refused.contains(&request), "{refused}");
    run_ok(&restore, &[]).await;
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));

    source.wait_for_saved_requests(1).await;
    let third = TestCluster::start(1, "").await;
    let refused = run_failing(&["restore", "--from", &backups, "--to", &third.url(1), "--backup", &id], &[]).await;
    assert!(refused.contains(&request), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_beside_senders_only_reads_its_store_keeps_partitions_and_skips_nothing_for_an_old_offset() {
    let (mut source, mut target) = (TestCluster::prepare_single(2), TestCluster::prepare_single(2));
    let (old, new) = (source.add_kafka_listener(1), target.add_kafka_listener(1));
    tokio::join!(source.start_all(), target.start_all());
    let (mut old, mut new, store) = (old.connect().await, new.connect().await, source.dir.path().join("backups"));
    for (partition, values) in [(0, ["a1", "a2"]), (1, ["b1", "b2"])] {
        old.produce("orders", partition, &batch_of(None, &values)).await.unwrap().unwrap();
    }
    source.run(&["backup", "run", &url(&store), "--node", &source.url(1)]).await;
    let position = old.produce("orders", 0, &batch_of(None, &["lost"])).await.unwrap().unwrap() + 1;
    source.cluster.node(1).kill().unwrap();
    target.store(1, r#"{service_name="api"}"#, &["live".to_owned()]).await;

    let (before, restore) = (contents(&store), ["restore", "--from", &url(&store), "--to", &target.url(1), "--merge"]);
    assert!(run_failing(&restore[..5], &[]).await.contains("--merge"));
    run_ok(&restore, &[]).await;
    assert!(contents(&store) == before);
    assert_eq!(target.query(1, r#"{service_name="api"}"#).await, ["live"]);
    let added = new.produce("orders", 0, &batch_of(None, &["a3"])).await.unwrap().unwrap();
    let resumed = new.fetch("orders", 0, position, Duration::ZERO).await.unwrap().unwrap().messages;
    assert!(resumed[0].offset > position && resumed.last().unwrap().offset == added, "{resumed:?}");
    let messages = resumed.into_iter().chain(consume(&mut new, "orders", 1).await.unwrap());
    assert_eq!(messages.map(|message| message.value.unwrap()).collect::<Vec<_>>(), ["a1", "a2", "a3", "b1", "b2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_skips_its_own_backup_refuses_to_guess_and_stays_known_after_its_backup_is_deleted() {
    let mut source = Source::start(1, "1h").await;
    let (original, backups) = (records_of(&source.world, "api").await, url(&source.path("backups")));
    let ids = [source.back_up(1, "backups").await.0, source.back_up(1, "backups").await.0];
    source.world = TestCluster::start(1, "").await;
    source.back_up(1, "unmounted").await;
    let own_only = ["restore", "--from", &url(&source.path("unmounted")), "--to", &source.world.url(1)];
    assert!(run_failing(&own_only, &[]).await.contains("no other cluster has a backup"));
    source.back_up(1, "backups").await;
    run_ok(&["restore", "--from", &backups, "--to", &source.world.url(1)], &[]).await;
    assert_eq!(records_of(&source.world, "api").await, original);

    run_ok(&["backup", "delete", &backups, "--backup", &ids[1]], &[]).await;
    source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.back_up(1, "backups").await;
    let third = TestCluster::start(1, "").await;
    let restore = ["restore", "--from", &backups, "--to", &third.url(1), "--backup", &ids[0]];
    let refused = run_failing(&restore[..5], &[]).await;
    assert!(refused.contains(&ids[0]) && refused.matches("--backup").count() == 2, "{refused}");
    assert!(run_failing(&restore, &[]).await.contains("--later-deletes"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_names_a_backup_that_failed_after_uploading_records() {
    let source = Source::start(1, "1h").await;
    // No list of segments can be written through a dangling link.
    fs::create_dir(source.path("backups")).unwrap();
    std::os::unix::fs::symlink(source.path("nowhere"), source.path("backups/lists")).unwrap();
    source.refused_backup().await;
    fs::remove_file(source.path("backups/lists")).unwrap();
    assert!(!files(&source.path("backups/segments"), "").is_empty());
    let failed = files(&source.path("backups/retired"), ".json").remove(0);
    let (request, node) = (source.delete_marked().await, source.world.url(1));
    let (status, id) = (["delete", "status", &request, "--node", &node], failed.file_stem().unwrap().to_str().unwrap());
    assert!(source.world.run(&status).await.contains(id));
    // A crash leaves the announcement where it was.
    fs::create_dir_all(source.path("backups/running")).unwrap();
    fs::rename(&failed, source.path(&format!("backups/running/{id}.json"))).unwrap();
    assert!(source.world.run(&status).await.contains(id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_reaches_the_backups_of_an_earlier_restore_of_the_same_source() {
    let mut source = Source::start(1, "1h").await;
    let (backups, (first, _)) = (url(&source.path("backups")), source.back_up(1, "backups").await);
    let node = source.world.url(1);
    let restore = |id| ["restore", "--from", &backups, "--backup", id, "--to", &node];
    source.restart(lose).await;
    run_ok(&restore(&first), &[]).await;
    let (sibling, _) = source.back_up(1, "backups").await;
    source.restart(lose).await;
    run_ok(&restore(&first), &[]).await;
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    assert!(source.world.run(&["delete", "status", &request, "--node", &node]).await.contains(&sibling));
    source.restart(lose).await;
    assert!(run_failing(&restore(&sibling), &[]).await.contains(&request));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_reaches_the_backups_of_a_cluster_that_was_restored_before_it() {
    let source = Source::start(1, "1h").await;
    let (backups, _) = (url(&source.path("backups")), source.back_up(1, "backups").await);
    let applied = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    let (drill, third) = (TestCluster::start(1, "").await, TestCluster::start(1, "").await);
    run_ok(&["restore", "--from", &backups, "--node", &drill.url(1)], &[]).await;
    let made = run_ok(&["backup", "run", &backups, "--node", &drill.url(1)], &[]).await;
    let (id, later) = (made.split(' ').nth(1).unwrap(), source.delete_marked().await);
    source.wait_for_saved_requests(2).await;
    assert!(source.world.run(&["delete", "status", &later, "--node", &source.world.url(1)]).await.contains(id));
    let refused = run_failing(&["restore", "--from", &backups, "--backup", id, "--node", &third.url(1)], &[]).await;
    assert!(refused.contains(&later) && !refused.contains(&applied), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_finished_before_a_backup_spares_the_records_that_are_restored_from_it() {
    let mut source = Source::start(1, "0s").await;
    source.back_up(1, "backups").await;
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.store(0).await;
    let (kept, _) = (records_of(&source.world, "api").await, source.back_up(1, "migration").await);
    source.restart(lose).await;
    run_ok(&["restore", "--from", &url(&source.path("migration")), "--node", &source.world.url(1)], &[]).await;
    let (id, _) = source.back_up(1, "backups").await;
    assert_eq!(source.restore(&id).await.0, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_backup_store_keeps_no_request_from_another() {
    let (mut source, mut bucket) = (Source::start(1, "1h").await, TestBucket::start().await);
    source.world.cluster.node(1).set_variables(bucket.variables());
    source.restart(|_, settings| settings).await;
    source.back_up(1, "backups").await;
    source.world.run(&["backup", "run", &bucket.url(), "--node", &source.world.url(1)]).await;
    bucket.set_mode(ProxyMode::Hang).await;
    fs::rename(source.path("backups"), source.path("away")).unwrap();
    source.delete_marked().await;
    fs::rename(source.path("away"), source.path("backups")).unwrap();
    source.wait_for_saved_requests(1).await;
    let log = source.world.cluster.nodes[0].log_tail();
    assert!(!log.contains("it did not respond"), "the request arrived only after the bucket was given up: {log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_detached_store_that_has_requests_gets_no_later_one() {
    let source = Source::start(1, "0s").await;
    source.back_up(1, "backups").await;
    for _ in 0..3 {
        let id = source.delete_marked().await;
        source.wait_for_request("the request is done", |request| request.id == id && is_done(request)).await;
        source.wait_for_saved_requests(1).await;
        source.change_store(&["adopt", &url(&source.path("backups"))]).await.unwrap();
        source.change_store(&["detach", &url(&source.path("backups"))]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stricter_age_warns_of_the_old_records_behind_recent_ones() {
    let mut source = Source {
        world: TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", ""),
        dir: tempfile::tempdir().unwrap(),
    };
    source.world.start_all().await;
    for (segments, days_ago) in [(1, 0), (2, 20)] {
        source.store(days_ago).await;
        source.wait_for_local_segments(|names| names.len() == segments).await;
    }
    source.world.cluster.set_cluster_settings("retention = { age = '5d' }\n").unwrap();
    // A segment's file appears before its seal is committed.
    wait_until("the reload warns", WAIT_TIMEOUT, async || {
        let reloaded =
            format!("{:?}", source.world.command(&["config", "reload", "--node", &source.world.url(1)]).await);
        if reloaded.contains("removes up to 40 of the 80") { Ok(()) } else { Err(reloaded) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retention_table_of_another_cluster_neither_shortens_its_own_wait_nor_refuses_late_records() {
    let mut source = Source::start(1, "1h").await;
    let (before, table) = (records_of(&source.world, "api").await, "[retention]\nage = '1s'\nfree_after = '0s'\n");
    source.restart(|_, settings| settings + table).await;
    wait_until("the limit is recorded as pending", WAIT_TIMEOUT, async || {
        let pending = crate::harness::metric(&source.world, 1, "millpond_retention_pending").await;
        if pending == 1 { Ok(()) } else { Err(pending.to_string()) }
    })
    .await;
    source.store(2).await;
    source.restart(|_, settings| settings.replace(table, "")).await;
    assert_eq!(records_of(&source.world, "api").await.len(), before.len() + 2 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistyped_limit_of_a_tenant_refuses_no_backlog_and_a_reload_counts_unsealed_records() {
    let mut world = TestCluster::start(1, "").await;
    let node = world.url(1);
    let push = async |age: i64| {
        let body =
            format!(r#"{{"streams":[{{"stream":{{"service_name":"api"}},"values":[["{}","late"]]}}]}}"#, now() - age);
        world.post(1, "/loki/api/v1/push", "application/json", body).await.status
    };
    world.end_waits(1).await;
    world.run(&["tenant", "set", "fake", "--retention", "6m", "--node", &node]).await;
    assert_eq!(push(DAY / 2).await, 204);
    let hidden = world.get(1, "/loki/api/v1/query_range?query=%7Bservice_name%3D%22api%22%7D&since=1d").await;
    assert!(hidden.status == 200 && !hidden.text().contains("\"late\""), "{}", hidden.text());
    world.run(&["tenant", "set", "fake", "--retention", "30d", "--node", &node]).await;
    world.end_waits(1).await;
    world.run(&["tenant", "set", "fake", "--retention", "1d", "--node", &node]).await;
    assert_eq!([push(3 * DAY).await, push(31 * DAY).await], [204, 400]);
    world.end_waits(1).await;
    assert_eq!(push(3 * DAY).await, 400);
    world.run(&["tenant", "clear", "fake", "--node", &node]).await;
    assert_eq!(records_of(&world, "api").await.len(), 2);

    world.cluster.set_cluster_settings("retention = { age = '1h' }\n").unwrap();
    let printed = format!("{:?}", world.command(&["config", "reload", "--node", &node]).await);
    assert!(printed.contains("removes up to 2 of the 2 records"), "{printed}");
}
