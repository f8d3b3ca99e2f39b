//! The formats of cluster version 7, and that a mixed cluster does not use them.

use std::path::Path;

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, metric, now, repository, stored_objects, wait_until};
use crate::release::{Release, prepare_node, this_build};
use crate::{JSON, PUSH};

const STREAM: &str = "{app=`a`}";
/// With these settings, a delete request cannot wait for an original's sweep.
const URGENT: &str = "grace = '0s'\ndeadline = '1s'";

/// The fixture is a killed node with its tier and a backup. Of the three local and three tiered records, one each is erased and one is
/// hidden by a delete request. Both requests and one more record came after the backup. The stores' URLs begin with `/proc/self/cwd`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_tier_with_delete_requests_opens_and_its_backup_is_restored() {
    let mut world = prepare_node(&repository().join("tests/golden/version-7.tar.zst"));
    world.cluster.node(1).wrapper = vec!["env".into(), "-C".into(), world.dir.path().into()];
    world.start_node(1).await;
    assert_eq!(world.sorted_lines(STREAM).await, ["local kept", "tiered kept", "unsealed kept"]);

    let mut restored = TestCluster::prepare_single(2);
    restored.start_all().await;
    let from = format!("file://{}", world.dir.path().join("backup").display());
    let output = restored.command(&["restore", "--from", &from, "--to", &restored.url(1)]).await;
    let notes = String::from_utf8_lossy(&output.stderr).matches("applying the delete request").count();
    assert!(output.status.success() && notes == 2, "{output:?}");
    assert_eq!(restored.sorted_lines(STREAM).await, ["local kept", "tiered kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn the_records_of_a_release_are_tiered_and_deleted_only_after_the_upgrade() {
    let (old, tier) = (Release::by_commit("08dfb7d").binary(), tempfile::tempdir().unwrap());
    let mut world = TestCluster::start_with(&old, |plan| plan.shards = 1).await;
    let values = ["kept", "secret"].map(|line| [now().to_string(), line.to_owned()]);
    let push = serde_json::json!({"streams": [{"stream": {"app": "a"}, "values": values}]});
    assert_eq!(world.post_with(1, PUSH, &[JSON], push.to_string()).await.status, 204);
    let (backup, node) = (format!("file://{}", world.dir.path().join("backup").display()), world.url(1));
    world.run(&["backup", "run", &backup, "--node", &node]).await;

    let file = world.dir.path().join("cluster.toml");
    let settings =
        format!("\n[tier]\nurl = \"file://{}\"\nafter = \"1s\"\n[deletes]\ngrace = \"0s\"\n", tier.path().display());
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &settings).unwrap();
    let delete = ["delete", "{app=`a`} |= `secret`", "--since", "1h", "--yes", "--node", &node];
    for id in 1..=3 {
        world.switch_to(id, this_build()).await;
        let refused = world.run_failing(&delete).await;
        assert!(refused.contains("upgrade finish"), "{refused}");
    }
    assert!(files(tier.path(), "").is_empty(), "a rollback must still be possible");

    world.run(&["upgrade", "finish", "--node", &node]).await;
    wait_until("the segment is tiered", WAIT_TIMEOUT, async || {
        let local = files(world.dir.path(), ".blocks");
        if local.is_empty() { Ok(()) } else { Err(format!("{local:?}")) }
    })
    .await;
    assert_eq!(world.sorted_lines(STREAM).await, ["kept", "secret"]);
    let id = world.run(&delete).await.split(' ').nth(2).unwrap().to_owned();
    world.run(&["delete", "status", &id, "--wait", "--node", &node]).await;
    assert_eq!(world.sorted_lines(STREAM).await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_renamed_copy_from_before_the_first_upload_does_not_take_the_tier_over() {
    let (old, tier) = (Release::by_commit("9c04e4d").binary(), tempfile::tempdir().unwrap());
    let mut world = TestCluster::start_with(&old, |plan| plan.shards = 1).await;
    let (backup, node) = (format!("file://{}", world.dir.path().join("backup").display()), world.url(1));
    world.run(&["backup", "run", &backup, "--node", &node]).await;
    let file = world.dir.path().join("cluster.toml");
    let renamed = std::fs::read_to_string(&file).unwrap().replacen("name = \"", "name = \"staging-", 1);
    std::fs::write(&file, format!("{renamed}\n[tier]\nurl = \"file://{}\"\n", tier.path().display())).unwrap();
    for id in 1..=3 {
        world.cluster.node(id).kill().unwrap();
        this_build().clone_into(&mut world.cluster.node(id).executable);
    }
    world.start_all().await;
    wait_until("the upgrade is finished", WAIT_TIMEOUT, async || {
        let output = world.command(&["upgrade", "finish", "--node", &node]).await;
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    // A shard's new leader sweeps at once.
    for id in 1..=3 {
        world.cluster.node(id).kill().unwrap();
    }
    world.start_all().await;
    wait_until("the sweep is refused", WAIT_TIMEOUT, async || {
        let mut statuses = String::new();
        for id in 1..=3 {
            statuses += &world.get(id, "/api/v1/status").await.text();
        }
        if statuses.contains("it belongs to the cluster") { Ok(()) } else { Err(statuses) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn the_stores_of_a_release_get_no_new_key_ring_and_name_the_retention_that_waits_after_the_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let [key, tier, backups] = ["key", "tier", "backups"].map(|name| dir.path().join(name).display().to_string());
    let settings = format!("[encryption]\nkey_file = {key:?}\n[limits]\nhead_age_max = '1s'\n");
    let tables = format!("[tier]\nurl = 'file://{tier}'\nafter = '1s'\n[retention]\nage = '30d'\n");
    let mut world = TestCluster::prepare_shards(1, 4, &settings, &tables);
    world.run(&["key", "generate", &key]).await;
    world.cluster.node(1).executable = Release::by_commit("9c04e4d").binary();
    world.start_all().await;
    world.store(1, STREAM, &["old".to_owned()]).await;
    let (store, node) = (format!("file://{backups}"), world.url(1));
    let back_up = ["backup", "run", &store, "--node", &node];
    wait_until("the segment is tiered", WAIT_TIMEOUT, async || {
        let is_tiered = !files(tier.as_ref(), ".blocks").is_empty() && files(world.dir.path(), ".blocks").is_empty();
        is_tiered.then_some(()).ok_or_else(String::new)
    })
    .await;
    world.run(&back_up).await;
    world.cluster.node(1).kill().unwrap();
    let rings = [&tier, &backups].map(|store| (format!("{store}/keyring"), format!("{store}-keyring")));
    rings.iter().for_each(|(ring, away)| std::fs::rename(ring, away).unwrap());
    this_build().clone_into(&mut world.cluster.node(1).executable);
    world.start_all().await;
    world.run(&["upgrade", "finish", "--node", &node]).await;
    world.store(1, STREAM, &["new".to_owned()]).await;
    assert!(world.run_failing(&back_up).await.contains("keyring/"));
    wait_until("the tier is refused", WAIT_TIMEOUT, async || {
        let status = world.run(&["status", "--node", &node]).await;
        if status.contains("keyring/") { Ok(()) } else { Err(status) }
    })
    .await;
    for store in [&tier, &backups] {
        assert!(world.run_failing(&["store", "adopt", store, "-y", "--node", &node]).await.contains("keyring/"));
    }
    // This fails if there is a new ring.
    rings.iter().for_each(|(ring, away)| std::fs::rename(away, ring).unwrap());
    assert_eq!(world.sorted_lines(STREAM).await, ["new", "old"]);

    world.run(&back_up).await;
    let mut target = TestCluster::prepare_shards(1, 1, "", "[retention]\nage = '30d'\n");
    target.start_all().await;
    let refusal = target.run_failing(&["restore", "--from", &store, "--key-file", &key, "--to", &target.url(1)]).await;
    assert!(refusal.contains("the old cluster's file said \"kept for 30d\""), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn an_erasure_in_an_upgraded_copy_spares_the_bundles_of_an_original_that_runs_the_release() {
    let tier = tempfile::tempdir().unwrap();
    let url = format!("file://{}", tier.path().display());
    let mut world = prepare_with_tier(tier.path(), URGENT);
    world.cluster.node(1).executable = Release::by_commit("9c04e4d").binary();
    let (data, node) = (world.cluster.node(1).data.clone(), world.url(1));
    for bundles in 1..=2 {
        world.start_all().await;
        world.store(1, STREAM, &[format!("line {bundles}")]).await;
        wait_until("the segment is tiered", WAIT_TIMEOUT, async || {
            let is_tiered = files(tier.path(), "index-0").len() == bundles && files(&data, ".blocks").is_empty();
            is_tiered.then_some(()).ok_or_else(String::new)
        })
        .await;
        world.cluster.node(1).kill().unwrap();
        let copy = data.with_extension(bundles.to_string());
        assert!(std::process::Command::new("cp").arg("-a").arg(&data).arg(copy).status().unwrap().success());
    }
    let segments = files(tier.path(), ".blocks");
    // The original uploads its second bundle only after the copy's sweep.
    let (later, aside) = (segments.iter().max().unwrap().parent().unwrap(), tier.path().join("aside"));
    std::fs::rename(later, &aside).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(data.with_extension("1"), &data).unwrap();
    this_build().clone_into(&mut world.cluster.node(1).executable);
    world.start_all().await;
    world.run(&["upgrade", "finish", "--node", &node]).await;
    world.end_waits(1).await;
    wait_until("the tier is described", WAIT_TIMEOUT, async || {
        let is_described =
            stored_objects(tier.path()).iter().any(|path| path.parent().unwrap().ends_with("descriptions/0"));
        is_described.then_some(()).ok_or_else(String::new)
    })
    .await;
    std::fs::rename(&aside, later).unwrap();
    world.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
    await_deletes(&world, "a cluster that still runs").await;
    await_deletes(&world, r#""stage":"hidden""#).await;

    // Nor does the copy's own retention remove anything.
    let file = world.path_of("cluster.toml");
    let settings = std::fs::read_to_string(&file).unwrap() + "[retention]\nage = '1s'\nfree_after = '0s'\n";
    std::fs::write(&file, settings).unwrap();
    world.run(&["config", "reload", "--node", &node]).await;
    world.end_waits(1).await;
    wait_until("both bundles are kept", WAIT_TIMEOUT, async || {
        let kept = metric(&world, 1, "millpond_tier_objects_unaccounted").await;
        if kept == 4 { Ok(()) } else { Err(kept.to_string()) }
    })
    .await;
    assert!(segments.iter().all(|segment| segment.exists()));
    assert!(world.run_failing(&["store", "adopt", &url, "--node", &node]).await.contains("that this cluster lacks"));
    world.run(&["store", "adopt", &url, "--accept-data-loss", "--node", &node]).await;
    await_deletes(&world, r#""stage":"done""#).await;
    assert!(!segments.iter().any(|segment| segment.exists()));
}

async fn await_deletes(world: &TestCluster, text: &str) {
    wait_until(text, WAIT_TIMEOUT, async || {
        let listed = world.get(1, "/api/v1/deletes").await.text();
        if listed.contains(text) { Ok(()) } else { Err(listed) }
    })
    .await;
}

async fn await_files(dir: &Path, suffix: &str, count: usize) {
    wait_until(&format!("{count} files end in {suffix}"), WAIT_TIMEOUT, async || {
        let found = files(dir, suffix);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

async fn await_removal(file: &Path) {
    wait_until("the file is removed", WAIT_TIMEOUT, async || {
        (!file.exists()).then_some(()).ok_or_else(|| file.display().to_string())
    })
    .await;
}

fn prepare_with_tier(tier: &Path, deletes: &str) -> TestCluster {
    let tables = format!("[tier]\nurl = 'file://{}'\nafter = '1s'\n[deletes]\n{deletes}\n", tier.display());
    TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", &tables)
}

/// Returns a running node of 0.2.0 with one tiered record.
async fn idle_release(tier: &Path, deletes: &str) -> TestCluster {
    let mut world = prepare_with_tier(tier, deletes);
    world.cluster.node(1).executable = Release::by_commit("9c04e4d").binary();
    world.start_all().await;
    world.store(1, STREAM, &["kept".to_owned()]).await;
    await_files(tier, "index-0", 1).await;
    await_files(&world.cluster.node(1).data, ".blocks", 0).await;
    world
}

/// Returns that node, stopped, and a running copy of it that has left its decoy in the tier.
async fn idle_release_and_upgraded_copy(tier: &Path, deletes: &str) -> [TestCluster; 2] {
    let (mut original, mut copy) = (idle_release(tier, deletes).await, prepare_with_tier(tier, deletes));
    let [from, to] = [&mut original, &mut copy].map(|world| world.cluster.node(1).data.clone());
    original.cluster.node(1).kill().unwrap();
    assert!(std::process::Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
    copy.start_all().await;
    await_files(tier, "README", 1).await;
    [original, copy]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn an_upgraded_copy_notices_an_original_that_writes_neither_markers_nor_bundles() {
    for (is_finished, is_original_upgraded) in [(false, false), (true, false), (false, true)] {
        let tier = tempfile::tempdir().unwrap();
        let [mut original, copy] = idle_release_and_upgraded_copy(tier.path(), URGENT).await;
        let (node, url) = (copy.url(1), tier.path().display().to_string());
        let finish = ["upgrade", "finish", "--node", &node];
        if is_finished {
            let first = files(tier.path(), "index-decoy").remove(0);
            copy.run(&finish).await;
            await_removal(&first).await;
        }
        if is_original_upgraded {
            this_build().clone_into(&mut original.cluster.node(1).executable);
        }
        let decoy = files(tier.path(), "index-decoy").remove(0);
        // A start stands in for the daily sweep.
        original.start_all().await;
        await_removal(&decoy).await;
        copy.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
        await_deletes(&copy, "a cluster that still runs").await;
        assert_eq!(original.sorted_lines(STREAM).await, ["kept"]);

        original.cluster.node(1).kill().unwrap();
        copy.run(&finish).await;
        copy.run(&["store", "adopt", &url, "--node", &node]).await;
        await_deletes(&copy, r#""stage":"done""#).await;
        await_files(tier.path(), "README", 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_cluster_that_was_rolled_back_to_the_release_does_not_take_itself_for_a_copy() {
    let tier = tempfile::tempdir().unwrap();
    let (mut world, old) = (idle_release(tier.path(), URGENT).await, Release::by_commit("9c04e4d").binary());
    world.switch_to(1, this_build()).await;
    await_files(tier.path(), "README", 1).await;
    world.switch_to(1, &old).await;
    await_files(tier.path(), "index-decoy", 0).await;
    world.switch_to(1, this_build()).await;
    world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
    world.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &world.url(1)]).await;
    await_deletes(&world, r#""stage":"done""#).await;
    await_files(tier.path(), "README", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_request_that_is_due_stays_hidden_until_an_original_could_have_swept_unless_its_deadline_is_near() {
    for (deadline, expected) in [("7d", "in case this cluster is a copy"), ("1s", r#""stage":"done""#)] {
        let tier = tempfile::tempdir().unwrap();
        let [_, mut world] = idle_release_and_upgraded_copy(tier.path(), "grace = '0s'").await;
        let (file, node) = (world.path_of("cluster.toml"), world.url(1));
        let settings = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, settings.replace("grace = '0s'", &format!("grace = '0s'\ndeadline = '{deadline}'")))
            .unwrap();
        world.run(&["config", "reload", "--node", &node]).await;
        // The missing decoy blocks the request. After the restart, the node cannot tell who removed it.
        std::fs::remove_file(files(tier.path(), "index-decoy").remove(0)).unwrap();
        world.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
        world.cluster.node(1).kill().unwrap();
        std::fs::write(&file, settings.replace("grace = '0s'", "grace = '1h'")).unwrap();
        world.start_all().await;
        await_deletes(&world, expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_copy_at_its_originals_address_waits_for_a_sweep_despite_a_short_grace_period_and_a_restart() {
    let tier = tempfile::tempdir().unwrap();
    let mut world = idle_release(tier.path(), "grace = '0s'").await;
    world.cluster.node(1).kill().unwrap();
    let (data, node, segments) = (world.cluster.node(1).data.clone(), world.url(1), files(tier.path(), ".blocks"));
    let original = data.with_extension("original");
    std::fs::rename(&data, &original).unwrap();
    assert!(std::process::Command::new("cp").arg("-a").args([original, data]).status().unwrap().success());
    // After a run of the release, nothing on this machine shows that the files were copied.
    world.start_all().await;
    world.switch_to(1, this_build()).await;
    world.switch_to(1, this_build()).await;
    world.run(&["upgrade", "finish", "--node", &node]).await;
    world.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
    await_deletes(&world, "in case this cluster is a copy").await;
    assert_eq!(files(tier.path(), ".blocks"), segments);

    world.run(&["store", "adopt", tier.path().to_str().unwrap(), "--node", &node]).await;
    await_deletes(&world, r#""stage":"done""#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_copy_that_inherits_an_erasure_waits_for_a_sweep_unless_the_deadline_is_near() {
    for deletes in ["grace = '0s'", URGENT] {
        let tier = tempfile::tempdir().unwrap();
        let mut world = idle_release(tier.path(), deletes).await;
        let (node, segment, aside) = (world.url(1), files(tier.path(), ".blocks").remove(0), world.path_of("aside"));
        // Without its bundle, the release cannot finish the erasure.
        std::fs::rename(segment.parent().unwrap(), &aside).unwrap();
        let request = format!("/loki/api/v1/delete?query=%7Bapp%3D%60a%60%7D&start={}", now() / 1_000_000_000 - 3_600);
        assert_eq!(world.post_with(1, &request, &[JSON], "").await.status, 204);
        await_deletes(&world, r#""stage":"erasing""#).await;
        world.cluster.node(1).kill().unwrap();
        std::fs::rename(&aside, segment.parent().unwrap()).unwrap();
        this_build().clone_into(&mut world.cluster.node(1).executable);
        world.start_all().await;
        if deletes != URGENT {
            await_deletes(&world, "after an upgrade from 0.2.0").await;
            assert!(segment.exists());
            world.run(&["upgrade", "finish", "--node", &node]).await;
            world.run(&["store", "adopt", tier.path().to_str().unwrap(), "--node", &node]).await;
        }
        await_deletes(&world, r#""stage":"done""#).await;
        assert!(!segment.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_copy_from_during_the_upgrade_spares_the_bundles_that_this_build_has_uploaded() {
    let tier = tempfile::tempdir().unwrap();
    let mut world = prepare_with_tier(tier.path(), "grace = '0s'");
    world.cluster.node(1).executable = Release::by_commit("9c04e4d").binary();
    world.start_all().await;
    world.switch_to(1, this_build()).await;
    world.store(1, STREAM, &["kept".to_owned()]).await;
    await_files(tier.path(), "index-0", 1).await;
    await_files(&world.cluster.node(1).data, ".blocks", 0).await;
    let (node, segments) = (world.url(1), files(tier.path(), ".blocks"));
    await_files(tier.path(), "README", 1).await;
    // Any start may be that of a copy.
    world.switch_to(1, this_build()).await;
    world.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
    await_deletes(&world, "after an upgrade from 0.2.0").await;
    assert_eq!(files(tier.path(), ".blocks"), segments);

    world.run(&["upgrade", "finish", "--node", &node]).await;
    await_deletes(&world, r#""stage":"done""#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn an_upgraded_copy_with_a_key_begins_no_key_ring_before_an_original_could_have_swept() {
    let tier = tempfile::tempdir().unwrap();
    let [_, mut copy] = idle_release_and_upgraded_copy(tier.path(), "grace = '0s'").await;
    let (key, node) = (copy.path_of("key"), copy.url(1));
    copy.run(&["key", "generate", &key]).await;
    copy.run(&["backup", "run", &copy.path_of("backups"), "--node", &node]).await;
    copy.cluster.node(1).kill().unwrap();
    let [cluster_file, node_file] = ["cluster.toml", "node-1.toml"].map(|name| copy.path_of(name));
    let read = |file| std::fs::read_to_string(file).unwrap();
    std::fs::write(&node_file, format!("{}\n[encryption]\nkey_file = {key:?}\n", read(&node_file))).unwrap();
    copy.start_all().await;
    let decoy = files(tier.path(), "index-decoy").remove(0);
    copy.run(&["upgrade", "finish", "--node", &node]).await;
    await_removal(&decoy).await;
    wait_until("the tier waits", WAIT_TIMEOUT, async || {
        let status = copy.get(1, "/api/v1/status").await.text();
        if status.contains("in case this cluster is a copy") { Ok(()) } else { Err(status) }
    })
    .await;
    // Bundles that the copy has dropped are still the original's.
    std::fs::write(&cluster_file, read(&cluster_file) + "[retention]\nage = '1s'\n").unwrap();
    copy.run(&["config", "reload", "--node", &node]).await;
    copy.end_waits(1).await;
    wait_until("the bundle is dropped", WAIT_TIMEOUT, async || {
        let listed = copy.get(1, "/api/v1/shards/0/tier").await.text();
        if listed.contains(r#""bundles":[]"#) { Ok(()) } else { Err(listed) }
    })
    .await;
    for store in [tier.path().display().to_string(), copy.path_of("backups")] {
        let refusal = copy.run_failing(&["backup", "run", &store, "--node", &node]).await;
        assert!(refusal.contains("in case this cluster is a copy"), "{refusal}");
    }
    assert!(!tier.path().join("keyring").exists());
    copy.run(&["store", "adopt", &tier.path().display().to_string(), "--node", &node]).await;
    assert!(tier.path().join("keyring").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_delete_in_an_upgraded_copy_with_the_same_name_is_not_applied_unasked_to_restores_of_the_original() {
    let [tier, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut original, mut copy] = idle_release_and_upgraded_copy(tier.path(), "grace = '0s'").await;
    let (store, node, file) =
        (format!("file://{}", backups.path().display()), copy.url(1), copy.path_of("cluster.toml"));
    copy.run(&["backup", "run", &store, "--node", &node]).await;
    let settings = std::fs::read_to_string(&file).unwrap().replace("grace = '0s'", "grace = '1h'");
    let with_own_tier = settings.replace(tier.path().to_str().unwrap(), &copy.path_of("own-tier"));
    std::fs::write(&file, &with_own_tier).unwrap();
    copy.switch_to(1, this_build()).await;
    copy.run(&["delete", STREAM, "--since", "1d", "--yes", "--node", &node]).await;
    let (deleted, saved) = (std::time::Instant::now(), backups.path().join("deletes"));
    assert!(copy.run_failing(&["backup", "run", &store, "--node", &node]).await.contains("`tier.url` was edited"));
    assert!(!saved.exists());

    // With the same settings, nothing tells the copy that it is one.
    std::fs::write(&file, settings).unwrap();
    copy.switch_to(1, this_build()).await;
    copy.run(&["backup", "run", &store, "--node", &node]).await;
    await_files(&saved, ".json", 1).await;
    std::fs::write(&file, with_own_tier).unwrap();
    copy.switch_to(1, this_build()).await;
    copy.run(&["upgrade", "finish", "--node", &node]).await;
    let detach = ["store", "detach", tier.path().to_str().unwrap(), "--accept-data-loss", "--node", &node];
    assert!(copy.run_failing(&detach).await.contains(&format!("store detach {store}")));
    copy.cluster.node(1).kill().unwrap();
    original.start_all().await;
    let mut target = TestCluster::prepare_single(1);
    target.start_all().await;
    let is_earlier = async || (deleted.elapsed().as_secs() > 5).then_some(()).ok_or_else(String::new);
    wait_until("the request is clearly older than the next backup", WAIT_TIMEOUT, is_earlier).await;
    original.run(&["backup", "run", &store, "--node", &original.url(1)]).await;
    let restore = ["restore", "--from", &store, "--to", &target.url(1), "--later-deletes", "ignore"];
    assert!(target.run_failing(&restore[..5]).await.contains("--later-deletes ignore"));
    target.run(&restore).await;
    assert_eq!(target.sorted_lines(STREAM).await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn the_backup_of_a_copy_that_is_behind_its_original_does_not_pass_for_the_latest() {
    let [tier, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut original, copy] = idle_release_and_upgraded_copy(tier.path(), "grace = '0s'").await;
    let store = format!("file://{}", backups.path().display());
    original.start_all().await;
    original.store(1, STREAM, &["later".to_owned()]).await;
    for world in [&original, &copy] {
        world.run(&["backup", "run", &store, "--node", &world.url(1)]).await;
    }
    let mut target = TestCluster::prepare_single(1);
    target.start_all().await;
    let refusal = target.run_failing(&["restore", "--from", &store, "--to", &target.url(1)]).await;
    assert!(refusal.contains("has later records than the newest"), "{refusal}");

    original.run(&["backup", "run", &store, "--node", &original.url(1)]).await;
    let output = target.command(&["restore", "--from", &store, "--to", &target.url(1)]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("if a copy made backup"), "{output:?}");
    assert_eq!(target.sorted_lines(STREAM).await, ["kept", "later"]);
}
