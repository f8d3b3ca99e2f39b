//! Mistakes with keys: one that is dropped too early, and one that would lock a cluster out of its stores.

use std::collections::BTreeSet;

use super::*;

/// Returns a cluster that has turned encryption on and made a backup, and its key file.
async fn encrypted() -> (Source, String) {
    let mut source = Source::start(1, "1h").await;
    let key = source.path("master.key").display().to_string();
    source.world.run(&["key", "generate", &key]).await;
    source
        .world
        .cluster
        .set_settings(&format!("[encryption]\nkey_file = {key:?}\n[limits]\nhead_age_max = '1s'\n"))
        .unwrap();
    source.restart(|_, settings| settings).await;
    // The tier's description names the new store, and that write encrypts it.
    source.back_up(1, "backups").await;
    let is_encrypted = async || source.path("tier/keyring").exists().then_some(()).ok_or_else(String::new);
    wait_until("the tier is encrypted", WAIT_TIMEOUT, is_encrypted).await;
    (source, key)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_key_that_the_tier_or_a_copy_of_a_store_still_needs_is_not_dropped_unnoticed() {
    let (source, key) = encrypted().await;
    copy_dir(&source.path("backups"), &source.path("copy"));
    fs::create_dir(source.path("mount")).unwrap();
    let [backups, copy, mount] = ["backups", "copy", "mount"].map(|name| url(&source.path(name)));
    let newer = source.path("newer.key").display().to_string();
    fs::copy(&key, &newer).unwrap();
    source.world.run(&["key", "add", &newer]).await;
    source.world.run(&["key", "rotate", "--key-file", &newer, "--store", &backups]).await;

    source.assert_refused(&["move", &backups, &copy], "lacks master key 2").await;
    fs::copy(&newer, &key).unwrap();
    source.assert_refused(&["move", &backups, &copy], "`keyring`").await;
    let status = source.world.run(&["key", "status", "--key-file", &key, "--store", &backups, "--store", &mount]).await;
    assert!(!status.contains("is not needed"), "{status}");
    let text = fs::read_to_string(&key).unwrap();
    fs::write(&key, text.lines().find(|line| line.starts_with("2 ")).unwrap()).unwrap();
    source.delete_marked().await;
    source.wait_for_status("lacks master key 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_with_the_wrong_key_file_stops_no_query_and_can_be_undone() {
    let (mut source, key) = encrypted().await;
    let ([backups, tier, copy], staging) = (
        ["backups", "tier", "copy"].map(|name| url(&source.path(name))),
        source.path("staging.key").display().to_string(),
    );
    source.restart(|_, settings| settings.replace("after = \"1d\"", "after = '1s'")).await;
    source.wait_for_local_segments(|names| names.is_empty()).await;
    fs::copy(&key, &staging).unwrap();
    source.world.run(&["key", "add", &staging]).await;
    source.world.run(&["key", "rotate", "--key-file", &staging, "--store", &backups, "--store", &tier]).await;
    let verify = ["backup", "verify", &backups, "--key-file", &key];
    assert!(source.world.run_failing(&verify).await.contains("lacks master key 2"));
    source.restart(|_, settings| settings).await;
    assert_eq!(records_of(&source.world, "api").await.len(), 4 * EACH);
    assert!(source.refused_backup().await.contains("millpond key undo"));

    let data = source.world.cluster.nodes[0].data.display().to_string();
    source
        .world
        .run(&["key", "undo", "--key-file", &key, "--data", &data, "--store", &backups, "--store", &tier])
        .await;
    source.world.run(&verify).await;
    let repair = ["tier", "repair", &tier, "--dry-run", "--key-file", &key, "--node", &source.world.url(1)];
    let output = source.world.command(&repair).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("has given up master key 2"), "{output:?}");
    source.back_up(1, "backups").await;
    source.world.run(&["key", "add", &key]).await;
    source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups]).await;

    copy_dir(&source.path("backups"), &source.path("copy"));
    let ring = || files(&source.path("backups/keyring"), "");
    fs::write(source.path("copy/keyring").join(ring().iter().min().unwrap().file_name().unwrap()), "").unwrap();
    for (key, store) in [(&key, &copy), (&staging, &backups)] {
        let status = run_failing(&["key", "status", "--key-file", key, "--store", store], &[]).await;
        assert!(!status.contains("is not needed"), "{status}");
    }
    copy_dir(&source.path("backups"), &source.path("partial"));
    fs::remove_file(files(&source.path("partial/keyring"), "").iter().min().unwrap()).unwrap();
    source.assert_refused(&["move", &backups, &url(&source.path("partial"))], "keyring").await;
    source.world.run(&verify).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_a_delete_request_under_different_data_keys_are_listed() {
    let (source, key) = encrypted().await;
    let backups = url(&source.path("backups"));
    for _ in 0..3 {
        source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups]).await;
        source.back_up(1, "backups").await;
    }
    source.delete_marked().await;
    let list = ["backup", "list", &backups, "--key-file", &key, "--json"];
    let listed = tokio::time::timeout(WAIT_TIMEOUT, source.world.run(&list)).await.unwrap();
    assert_eq!(listed.lines().count(), 4, "{listed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_the_spare_keys_of_an_idle_store_under_its_current_master_key() {
    let (source, key) = encrypted().await;
    let [backups, tier] = ["backups", "tier"].map(|name| url(&source.path(name)));
    source.world.run(&["key", "add", &key]).await;
    source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups, "--store", &tier]).await;
    let text = fs::read_to_string(&key).unwrap();
    fs::write(&key, text.lines().find(|line| line.starts_with("2 ")).unwrap()).unwrap();
    let ring = |dir: &Path| fs::read_dir(dir.join("keyring")).unwrap().map(|entry| entry.unwrap().file_name());
    let expected: BTreeSet<_> = ring(&source.path("backups")).chain(ring(&source.path("tier"))).collect();
    let is_current = async || {
        let spare: BTreeSet<_> = ring(&source.world.cluster.nodes[0].data).collect();
        (spare == expected).then_some(()).ok_or(format!("{spare:?}"))
    };
    wait_until("the spare keys are those of the stores", WAIT_TIMEOUT, is_current).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_or_damaged_older_data_key_is_reported_and_stops_neither_backups_nor_deletes() {
    for is_lost in [true, false] {
        let (source, key) = encrypted().await;
        let backups = url(&source.path("backups"));
        source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups]).await;
        source.back_up(1, "backups").await;
        let older = files(&source.path("backups/keyring"), "").into_iter().min().unwrap();
        if is_lost { fs::remove_file(older) } else { fs::write(older, "") }.unwrap();
        let report = run_failing(&["key", "status", "--key-file", &key, "--store", &backups], &[]).await;
        assert!(report.contains(if is_lost { "a data key 1-*" } else { "is damaged" }), "{report}");
        let target = TestCluster::start(1, "").await;
        source.back_up(1, "backups").await;
        source.delete_marked().await;
        source.wait_for_saved_requests(1).await;
        run_ok(&["restore", "--from", &backups, "--to", &target.url(1), "--key-file", &key], &[]).await;
        assert_eq!(records_of(&target, "api").await.len(), 2 * EACH);
        let oldest = files(&source.path("backups/backups"), ".json").into_iter().min().unwrap();
        let id = oldest.file_stem().unwrap().to_str().unwrap();
        let refusal =
            run_failing(&["backup", "delete", &backups, "--backup", id, "--key-file", &key, "--yes"], &[]).await;
        assert!(refusal.contains("data key") && oldest.exists(), "the deletion could not be undone: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_fails_while_a_saved_delete_request_needs_a_lost_data_key() {
    let (source, key) = encrypted().await;
    let backups = url(&source.path("backups"));
    source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups]).await;
    source.back_up(1, "backups").await;
    fs::remove_file(files(&source.path("backups/keyring"), "").iter().min().unwrap()).unwrap();
    assert!(run_failing(&["key", "status", "--store", &backups], &[]).await.contains("a data key 1-*"));
    let refusal = run_failing(&["backup", "run", &backups, "--node", &source.world.url(1)], &[]).await;
    assert!(refusal.contains("restore keyring/"), "no restore could read that backup's deletes: {refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_another_cluster_nor_a_repair_encrypts_the_stores_of_a_cluster_without_a_key() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let (key, [tier, backups]) =
        (source.path("key").display().to_string(), ["tier", "backups"].map(|name| url(&source.path(name))));
    source.world.run(&["key", "generate", &key]).await;
    let settings = format!("[encryption]\nkey_file = {key:?}\n[limits]\nhead_age_max = '1s'\n");
    let mut world = TestCluster::prepare_shards(1, 1, &settings, &format!("[tier]\nurl = {tier:?}\nafter = '1d'\n"));
    world.start_all().await;
    let staging = Source { world, dir: tempfile::tempdir().unwrap() };
    staging.store(3).await;
    staging.wait_for_status("without encryption").await;
    let back_up = ["backup", "run", &backups, "--node", &staging.world.url(1)];
    assert!(staging.world.run_failing(&back_up).await.contains("without encryption"));

    fs::remove_file(files(&source.path("tier"), ".blocks").remove(0)).unwrap();
    source
        .world
        .run(&["tier", "repair", &tier, "--from", &backups, "--key-file", &key, "--node", &source.world.url(1)])
        .await;
    assert!(!source.path("tier/keyring").exists() && !source.path("backups/keyring").exists());
    staging.change_store(&["adopt", &backups, "-y"]).await.unwrap();
    staging.world.run(&back_up).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_writes_nothing_to_a_tier_that_has_lost_its_key_ring() {
    let (mut source, key) = encrypted().await;
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    wait_until("a marker is encrypted", WAIT_TIMEOUT, async || {
        objects_containing(&source.path("tier/owners"), "MPENC").pop().ok_or_else(String::new)
    })
    .await;
    let ring = source.path("tier/keyring");
    source.restart(|_, settings| lose(&ring, settings)).await;
    let (lost, node) = (files(&source.path("tier"), ".blocks").remove(0), source.world.url(1));
    fs::remove_file(&lost).unwrap();
    let repair = ["tier", "repair", &tier, "--from", &backups, "--key-file", &key, "--node", &node];
    assert!(source.world.run_failing(&repair).await.contains("keyring/") && !lost.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_backup_can_be_brought_back_and_can_be_deleted_despite_a_damaged_manifest() {
    let (source, key) = encrypted().await;
    let ((id, _), backups) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    let manifest = source.path(&format!("backups/backups/{id}.json"));
    let retired = source.path(&format!("backups/retired/{id}.json"));
    let delete = ["backup", "delete", &backups, "--backup", &id, "-y", "--key-file", &key];
    source.world.run(&delete).await;
    // An object cannot be decrypted under another name.
    fs::copy(&retired, &manifest).unwrap();
    source.world.run(&delete).await;
    source.world.run(&[&delete[..], &["--undo"]].concat()).await;
    source.world.run(&["backup", "verify", &backups, "--backup", &id, "--key-file", &key]).await;
    fs::remove_file(retired).unwrap();
    flip_a_bit(&manifest);
    source.world.run(&delete).await;
    assert!(!manifest.exists());
    source.world.run(&["backup", "verify", &backups, "--key-file", &key]).await;
}
