//! Backups of clusters with a tier and with delete requests, and the repair of a tier from a backup.

mod mistakes;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use millpond_api::deletes::{DeleteReport, DeleteStageReport, DeletesReport};
use millpond_client::http::{PushStreamEncoder, RetryingPushClient, encode};
use millpond_core::backup::BackupManifest;

use crate::backup::{ComparableRecord, flip_a_bit, records_of, run_failing, run_ok, uploaded_and_reused};
use crate::harness::remains::{containing, objects_containing};
use crate::harness::{TestCluster, WAIT_TIMEOUT, files, now, stored_objects, wait_until};

const DAY: i64 = 86_400_000_000_000;
const MARKER: &str = "zebrasecret";
/// The number of records with the marker, and of those without it, for each age.
const EACH: usize = 20;

/// A cluster of one shard, whose old records are in a tier and whose recent ones are local.
struct Source {
    world: TestCluster,
    dir: tempfile::TempDir,
}

fn url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files(dir, "").into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Leaves out the markers and descriptions, which a running node may replace at any time.
fn bundles(tier: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = files(tier, ".blocks").into_iter().chain(files(tier, "index-0"));
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

impl Source {
    async fn start(nodes: u64, grace: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = format!(
            "[tier]\nurl = {:?}\nafter = \"1d\"\n[deletes]\ngrace = {grace:?}\n",
            url(&dir.path().join("tier"))
        );
        let mut world = TestCluster::prepare_shards(nodes, 1, "\n[limits]\nhead_age_max = \"1s\"\n", &settings);
        world.start_all().await;
        let this = Self { world, dir };
        this.store(3).await;
        // The segment can move to the tier between two polls.
        this.wait_for_local_segments(|names| !names.is_empty() || !files(&this.path("tier"), ".blocks").is_empty())
            .await;
        this.store(0).await;
        this.wait_for_local_segments(|names| names.iter().all(|name| !name.starts_with(&"0".repeat(20)))).await;
        this
    }

    async fn store(&self, days_ago: i64) {
        let mut stream = PushStreamEncoder::new(r#"{service_name="api"}"#);
        for number in 0..EACH {
            stream.push(
                now() - days_ago * DAY,
                &format!("kept {number}"),
                [("trace_id", "0123456789abcdef0123456789abcdef")],
            );
            stream.push(now() - days_ago * DAY, &format!("login with {MARKER} {number}"), []);
        }
        let mut client = RetryingPushClient::new(self.world.client.clone(), self.world.running_urls(), 0, WAIT_TIMEOUT);
        client.push(&encode([&stream])).await.unwrap();
    }

    async fn wait_for_local_segments(&self, holds: impl Fn(&[String]) -> bool) {
        wait_until("the segments are sealed or tiered", WAIT_TIMEOUT, async || {
            let paths = self.world.cluster.nodes.iter().flat_map(|node| files(&node.data.join("shards"), ".blocks"));
            let names: Vec<_> = paths.map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect();
            if holds(&names) { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the backup's id and the command's output.
    async fn back_up(&self, node: u64, store: &str) -> (String, String) {
        let text = run_ok(&["backup", "run", &url(&self.path(store)), "--node", &self.world.url(node)], &[]).await;
        (text.split(' ').nth(1).unwrap().to_owned(), text)
    }

    /// Restores a backup into a new cluster, and returns its records and the command's output.
    async fn restore(&self, id: &str) -> (Vec<ComparableRecord>, String) {
        let mut target = TestCluster::prepare_single(2);
        target.start_all().await;
        let text =
            run_ok(&["restore", "--from", &url(&self.path("backups")), "--backup", id, "--to", &target.url(1)], &[])
                .await;
        (records_of(&target, "api").await, text)
    }

    async fn delete_marked(&self) -> String {
        let query = format!(r#"{{service_name="api"}} |= "{MARKER}""#);
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("query", &*query), ("start", "1000000000")])
            .finish();
        let response = self.world.post(1, "/loki/api/v1/delete", "application/x-www-form-urlencoded", body).await;
        assert_eq!(response.status, 204, "{}", response.text());
        response.headers["x-delete-request-id"].to_str().unwrap().to_owned()
    }

    async fn wait_for_request(&self, what: &str, holds: impl Fn(&DeleteReport) -> bool) -> DeleteReport {
        wait_until(what, WAIT_TIMEOUT, async || {
            let response = self.world.get(1, "/api/v1/deletes").await;
            let report: DeletesReport = serde_json::from_slice(&response.body).map_err(|_| response.text())?;
            report.requests.into_iter().find(&holds).ok_or_else(|| response.text())
        })
        .await
    }

    async fn wait_for_saved_requests(&self, count: usize) {
        wait_until("the store has the requests", WAIT_TIMEOUT, async || {
            let mut saved = files(&self.path("backups"), ".json");
            saved.retain(|path| path.parent().unwrap().ends_with("deletes"));
            if saved.len() == count { Ok(()) } else { Err(format!("{saved:?}")) }
        })
        .await;
    }
}

fn unmarked(records: &[ComparableRecord]) -> Vec<ComparableRecord> {
    records.iter().filter(|(.., line)| !line.contains(MARKER)).cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_tiered_records_and_repairs_the_tier_byte_for_byte() {
    let source = Source::start(1, "1h").await;
    let (original, tier) = (records_of(&source.world, "api").await, source.path("tier"));
    assert_eq!(original.len(), 4 * EACH);
    let (id, _) = source.back_up(1, "backups").await;
    let (objects, segment, index) =
        (bundles(&tier), files(&tier, ".blocks").remove(0), files(&tier, "index-0").remove(0));
    let (tier_url, backups, node) = (url(&tier), url(&source.path("backups")), source.world.url(1));
    let repair = ["tier", "repair", &tier_url, "--node", &node, "--from", &backups];
    assert!(run_ok(&repair, &[]).await.contains("the tier is intact"));

    flip_a_bit(&index);
    assert!(run_ok(&repair[..5], &[]).await.contains("rebuilt 1 object"), "an index needs no backup");
    flip_a_bit(&segment);
    let lost = run_failing(&repair[..5], &[]).await;
    assert!(lost.contains("cannot recover shard 0, offsets 0 to 39, 2"), "{lost}");
    let refused = run_failing(&[&repair[..5], &["--accept-data-loss"]].concat(), &[]).await;
    assert!(refused.contains("a backup may have these records"), "{refused}");
    assert!(run_ok(&repair, &[]).await.contains("rebuilt 1 object"));
    assert!(bundles(&tier) == objects);

    fs::remove_dir_all(segment.parent().unwrap()).unwrap();
    assert_eq!(uploaded_and_reused(&source.back_up(1, "backups").await.1), (0, 2), "the tier must not be read again");
    assert_eq!(source.restore(&id).await.0, original);
    let planned = run_failing(&[&repair[..], &["--dry-run"]].concat(), &[]).await;
    assert!(planned.contains("2 objects can be rebuilt") && !segment.exists(), "{planned}");
    run_ok(&[&repair[..], &["--missing-only"]].concat(), &[]).await;
    assert!(bundles(&tier) == objects);
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_leaves_out_the_records_of_a_request_in_its_grace_period_unless_it_is_cancelled() {
    let source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let (backups, node) = (url(&source.path("backups")), source.world.url(1));
    let mut early = TestCluster::prepare_single(2);
    early.start_all().await;
    let into_early = ["restore", "--from", &backups, "--to", &early.url(1)];
    run_ok(&into_early, &[]).await;
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;

    early.forget_restore_progress().await;
    let resumed = run_failing(&into_early, &[]).await;
    assert!(resumed.contains("made after the restore began") && resumed.contains(&request), "{resumed}");
    assert_eq!(records_of(&early, "api").await, original);

    let (restored, text) = source.restore(&id).await;
    assert!(restored == unmarked(&original) && text.contains("left out 40 records"), "{text}");
    assert!(run_ok(&["backup", "list", &backups, "--json"], &[]).await.contains(&request));
    run_ok(&["delete", "cancel", &request, "--node", &node], &[]).await;
    source.wait_for_saved_requests(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_records_are_in_no_new_backup_and_return_through_neither_a_restore_nor_a_repair() {
    let source = Source::start(3, "0s").await;
    let kept = unmarked(&records_of(&source.world, "api").await);
    let (old, _) = source.back_up(2, "backups").await;
    source.back_up(3, "gone").await;
    fs::remove_dir_all(source.path("gone")).unwrap();
    let (store, node) = (source.path("backups"), source.world.url(1));

    source.delete_marked().await;
    let is_blocked = |request: &DeleteReport| {
        request.stage == DeleteStageReport::Erasing
            && request.waiting.len() == 1
            && request.waiting[0].contains("backup forget")
    };
    source.wait_for_request("only the missing store delays the request", is_blocked).await;
    run_ok(&["backup", "forget", &url(&source.path("gone")), "--node", &node], &[]).await;
    source.wait_for_request("the request is done", |request| request.stage == DeleteStageReport::Done).await;
    assert_eq!(source.restore(&old).await.0, kept);

    let segment = files(&source.path("tier"), ".blocks").remove(0);
    let aside = source.path("aside");
    fs::rename(segment.parent().unwrap(), &aside).unwrap();
    run_failing(&["tier", "repair", &url(&source.path("tier")), "--from", &url(&store), "--node", &node], &[]).await;
    fs::rename(&aside, segment.parent().unwrap()).unwrap();

    let (new, _) = source.back_up(1, "backups").await;
    let request = source.wait_for_request("the backups are checked", |request| request.backups.is_some()).await;
    assert_eq!(request.backups.unwrap(), [format!("{}/{old}", url(&store))]);
    let manifest = BackupManifest::decode(&new, &fs::read(store.join(format!("backups/{new}.json"))).unwrap()).unwrap();
    let marked = containing(&store.join("segments"), MARKER);
    assert_eq!(marked.len(), 2, "the old backup has the records");
    for list in &manifest.shards[0].lists {
        let segments = list.decode(&fs::read(store.join("lists").join(list.object())).unwrap()).unwrap();
        assert!(segments.iter().all(|segment| marked.iter().all(|path| !path.ends_with(segment.object()))));
    }
    assert!(run_ok(&["backup", "verify", &url(&store)], &[]).await.contains("40 records and 40 erased"));

    marked.iter().chain([&store.join(format!("backups/{old}.json"))]).for_each(|path| fs::remove_file(path).unwrap());
    source.back_up(1, "backups").await;
    assert_eq!(
        containing(&store, MARKER),
        [""; 0].map(PathBuf::from),
        "the saved request must go with the last holder"
    );
    let (restored, text) = source.restore(&new).await;
    assert!(restored == kept && text.contains("left out 40 records"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_in_a_restored_cluster_reaches_the_backup_that_it_was_restored_from() {
    let mut source = Source::start(1, "1h").await;
    let (original, (old, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let backups = url(&source.path("backups"));
    source.world = TestCluster::prepare_single(3);
    source.world.start_all().await;
    run_ok(&["restore", "--from", &backups, "--to", &source.world.url(1)], &[]).await;
    source.back_up(1, "backups").await;
    let id = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    let request = source.wait_for_request("the backups are checked", |request| request.backups.is_some()).await;
    assert!(request.backups.unwrap().contains(&format!("{backups}/{old}")));

    for (choice, expected) in [("apply", unmarked(&original)), ("ignore", original)] {
        let mut target = TestCluster::prepare_single(2);
        target.start_all().await;
        let restore =
            ["restore", "--from", &backups, "--backup", &old, "--to", &target.url(1), "--later-deletes", choice];
        let refused = run_failing(&restore[..7], &[]).await;
        assert!(refused.contains("--later-deletes") && refused.contains(&id), "{refused}");
        run_ok(&restore, &[]).await;
        assert_eq!(records_of(&target, "api").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_uploaded_to_an_emptied_tier_and_backups_go_on_once_its_bundles_have_expired() {
    let mut source = Source::start(1, "1h").await;
    let (file, tier) = (source.world.dir.path().join("cluster.toml"), source.path("tier"));
    let settings = fs::read_to_string(&file).unwrap();
    source.world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
    fs::remove_dir_all(&tier).unwrap();
    fs::create_dir(&tier).unwrap();
    fs::write(&file, settings.replace("after = \"1d\"", "after = \"1s\"")).unwrap();
    source.world.start_node(1).await;
    wait_until("the status names the cause", WAIT_TIMEOUT, async || {
        let status = source.world.run(&["status", "--node", &source.world.url(1)]).await;
        if status.contains("may be the wrong one") { Ok(()) } else { Err(status) }
    })
    .await;
    assert_eq!(files(&tier, ""), [""; 0].map(PathBuf::from));

    source.world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
    fs::write(&file, settings + "\n[retention]\nage = \"2d\"\n").unwrap();
    source.world.start_node(1).await;
    source.world.end_waits(1).await;
    source.back_up(1, "backups").await;
    assert!(run_ok(&["backup", "verify", &url(&source.path("backups"))], &[]).await.contains("40 records"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_follows_the_uploads_and_the_retention_that_its_survivor_missed() {
    let report = recover_lagging_survivor(false).await;
    assert!(report.contains("below offset 40") && !report.contains("lacks their objects"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_that_skips_copying_the_tier_still_finds_the_uploads_that_its_survivor_missed() {
    recover_lagging_survivor(true).await;
}

/// Checks that all live records are found, and returns the report.
async fn recover_lagging_survivor(skips_tier: bool) -> String {
    let mut source = Source::start(3, "0s").await;
    let (expired, file) =
        (files(&source.path("tier"), ".blocks").remove(0), source.world.dir.path().join("cluster.toml"));
    source.world.kill_all();
    let settings = fs::read_to_string(&file).unwrap().replace("after = \"1d\"", "after = \"1s\"");
    fs::write(&file, settings + "\n[retention]\nage = '2d'\nfree_after = '0s'\n").unwrap();
    source.world.cluster.node(2).start().unwrap();
    source.world.start_node(3).await;
    source.world.end_waits(3).await;
    source.store(0).await;
    wait_until("the old bundle has expired, and the rest is tiered", WAIT_TIMEOUT, async || {
        let last = files(&source.path("tier"), &format!("{}.blocks", 6 * EACH - 1));
        let is_tiered = last.iter().any(|segment| segment.with_file_name("index-0").exists());
        if is_tiered && files(expired.parent().unwrap(), "").is_empty() { Ok(()) } else { Err(format!("{last:?}")) }
    })
    .await;
    source.world.kill_all();

    let (config, tier) = (file.with_file_name("node-1.toml"), url(&source.path("tier")));
    let recover = ["recover", "--yes", "--config", config.to_str().unwrap(), "--skip-store", &tier];
    let report = source.world.run(if skips_tier { &recover } else { &recover[..4] }).await;
    source.world.start_node(1).await;
    wait_until("the new cluster drops the expired bundle", WAIT_TIMEOUT, async || {
        let repair =
            source.world.command(&["tier", "repair", &url(&source.path("tier")), "--node", &source.world.url(1)]).await;
        if repair.status.success() { Ok(()) } else { Err(format!("{repair:?}")) }
    })
    .await;
    assert_eq!(source.world.query(1, r#"{service_name="api"}"#).await.len(), 4 * EACH);
    source.back_up(1, "backups").await;
    report
}
