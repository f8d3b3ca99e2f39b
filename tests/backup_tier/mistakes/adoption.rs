//! What `store adopt` and `backup forget` accept, and what they keep refusing.

use millpond_core::cluster::Marker;
use xxhash_rust::xxh3::xxh3_128;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_cluster_changes_no_store_until_it_adopts_it_and_then_keeps_the_later_objects() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let copy = |data: &Path, settings: String| {
        copy_dir(data, &data.with_extension("old"));
        settings.replace("after = \"1d\"", "after = \"1s\"")
    };
    source.restart(copy).await;
    source.wait_for_local_segments(<[String]>::is_empty).await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("80 records").await;
    source.world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
    let (before, segments) = (contents(source.dir.path()), files(&source.path("tier"), ".blocks"));
    source.restart(roll_back).await;
    source.wait_for_status("a copy of this cluster has used it").await;
    assert!(source.refused_backup().await.contains("a copy of this cluster has used it"));
    assert_eq!(records_of(&source.world, "api").await.len(), 4 * EACH);
    assert!(contents(source.dir.path()) == before);

    let [tier, mistyped, backups] = ["tier", "teir", "backups"].map(|name| url(&source.path(name)));
    source.assert_refused(&["adopt", &mistyped], "check its spelling").await;
    source.assert_refused(&["adopt", &tier], "records that this cluster lacks").await;
    let mut descriptions = files(&source.path("tier"), "");
    descriptions.retain(|path| path.to_string_lossy().contains("/descriptions/"));
    descriptions.iter().for_each(|path| fs::write(path, "cut short").unwrap());
    source.assert_refused(&["adopt", &tier], "is damaged").await;
    descriptions.iter().for_each(|path| fs::remove_file(path).unwrap());
    source.assert_refused(&["adopt", &tier], "records that this cluster lacks").await;
    source.change_store(&["adopt", &tier, "--accept-data-loss"]).await.unwrap();
    source.change_store(&["adopt", &backups]).await.unwrap();
    source.wait_for_local_segments(<[String]>::is_empty).await;
    source.back_up(1, "backups").await;
    assert!(segments.iter().all(|segment| segment.exists()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_cluster_adopts_a_store_only_with_a_decision_on_the_deletes_that_it_missed() {
    let mut source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.restart(keep_copy).await;
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    let is_published =
        async || (containing(&source.path("tier"), &request).len() == 1).then_some(()).ok_or_else(String::new);
    wait_until("the tier has the request", WAIT_TIMEOUT, is_published).await;
    source.restart(roll_back).await;
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    source.assert_refused(&["adopt", &tier], &request).await;
    source.assert_refused(&["adopt", &backups], &request).await;

    source.change_store(&["adopt", &backups, "--later-deletes", "ignore"]).await.unwrap();
    assert_eq!(source.restore(&id).await.0, original);
    source.change_store(&["adopt", &tier, "--later-deletes", "apply"]).await.unwrap();
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopting_a_backup_store_locks_a_copy_out_at_once_and_names_the_latest_backup() {
    let swap = |data: &Path, settings: String| {
        let [other, between] = ["old", "between"].map(|extension| data.with_extension(extension));
        [(data, &*between), (&other, data), (&between, &other)]
            .iter()
            .for_each(|(from, to)| fs::rename(from, to).unwrap());
        settings
    };
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.restart(keep_copy).await;
    let (by_copy, _) = source.back_up(1, "backups").await;
    source.restart(swap).await;
    let adopt = ["store", "adopt", &url(&source.path("backups")), "-y", "--node", &source.world.url(1)];
    let adopted = source.world.run(&adopt).await;
    assert!(adopted.contains(&format!("the latest backup is {by_copy}")), "{adopted}");
    source.restart(swap).await;
    assert!(source.refused_backup().await.contains("a copy of this cluster has used it"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adoption_through_another_node_does_not_make_the_writer_accept_an_empty_mount_point() {
    let source = Source::start(3, "1h").await;
    source.back_up(1, "backups").await;
    let (mount, share) = (source.path("backups"), source.path("share"));
    let adopt = ["store", "adopt", &url(&mount), "-y", "--node", &source.world.url(2)];
    source.world.run(&adopt).await;
    fs::rename(&mount, &share).unwrap();
    fs::create_dir(&mount).unwrap();
    assert!(source.world.run_failing(&adopt).await.contains("node 1 backs up to"));
    assert!(source.refused_backup().await.contains("Mount the right one"));
    fs::rename(&share, &mount).unwrap();
    source.back_up(1, "backups").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgetting_the_store_of_the_schedule_does_not_let_an_empty_mount_point_pass_for_it() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let (mount, share) = (source.path("backups"), source.path("share"));
    source.restart(|_, settings| format!("{settings}[backup]\nurl = {:?}\n", url(&mount))).await;
    fs::rename(&mount, &share).unwrap();
    fs::create_dir(&mount).unwrap();
    source.world.run(&["backup", "forget", &url(&mount), "--node", &source.world.url(1)]).await;
    assert!(source.refused_backup().await.contains("Mount the right one"));
    fs::rename(&share, &mount).unwrap();
    source.back_up(1, "backups").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_taken_over_after_a_rollback_can_be_cancelled_for_the_backups_too() {
    let mut source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.restart(keep_copy).await;
    let node = source.world.url(1);
    for _ in 0..16 {
        source.world.run(&["delete", "cancel", &source.delete_marked().await, "--node", &node]).await;
    }
    source.wait_for_saved_requests(0).await;
    let request = source.delete_marked().await;
    let is_saved = async || files(&source.path("backups"), &format!("{request}.json")).pop().ok_or_else(String::new);
    wait_until("the store has the request", WAIT_TIMEOUT, is_saved).await;
    source.wait_for_saved_requests(1).await;
    source.restart(roll_back).await;
    source.change_store(&["adopt", &url(&source.path("backups")), "--later-deletes", "apply"]).await.unwrap();
    source.world.run(&["delete", "cancel", &request, "--node", &node]).await;
    source.wait_for_saved_requests(0).await;
    assert_eq!(source.restore(&id).await.0, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tier_of_a_restored_backup_is_named_by_deletes_and_erased_only_once_it_is_adopted() {
    let mut source = Source::start(1, "0s").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.restart(lose).await;
    let (old, node) = (files(&source.path("tier"), ".blocks").remove(0), source.world.url(1));
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &node], &[]).await;
    let (former, request) = (url(old.ancestors().nth(3).unwrap()), source.delete_marked().await);
    let status = source.world.run(&["delete", "status", &request, "--wait", "--node", &node]).await;
    assert!(status.contains(&former) && old.exists(), "{status}");

    source.change_store(&["adopt", &former]).await.unwrap();
    assert!(old.exists());
    let request = source.delete_marked().await;
    let status = source.world.run(&["delete", "status", &request, "--wait", "--node", &node]).await;
    assert!(!status.contains(&former) && !old.exists(), "{status}");
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tier_of_a_failed_restore_is_not_adopted_and_a_delete_between_the_attempts_is_applied() {
    let mut source = Source::start(1, "0s").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.restart(lose).await;
    let (old, backups, node) =
        (files(&source.path("tier"), ".blocks").remove(0), source.path("backups"), source.world.url(1));
    let (restore, away) = (["restore", "--from", &url(&backups), "--to", &node], source.path("away"));
    copy_dir(&backups.join("segments"), &away);
    files(&backups.join("segments"), "").iter().for_each(|segment| flip_a_bit(segment));
    run_failing(&restore, &[]).await;
    source.assert_refused(&["adopt", &url(old.ancestors().nth(3).unwrap())], "records that this cluster lacks").await;

    let request = source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    copy_dir(&away, &backups.join("segments"));
    assert!(run_failing(&restore, &[]).await.contains(&request), "it may have run beside the first attempt");
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staging_cluster_does_not_adopt_the_tier_of_the_cluster_whose_backup_it_restored() {
    let mut source = Source::start(1, "0s").await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("40 records").await;
    source.restart(|data, settings| lose(data, settings).replacen("name = \"", "name = \"staging-", 1)).await;
    let old = files(&source.path("tier"), ".blocks").remove(0);
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &source.world.url(1)], &[]).await;
    let refusal = source.change_store(&["adopt", &url(old.ancestors().nth(3).unwrap())]).await.unwrap_err();
    assert!(refusal.contains("is the tier of the cluster") && refusal.contains("up to 0 records"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_taken_over_after_a_rollback_spares_later_records() {
    let mut source = Source::start(1, "1h").await;
    source.restart(keep_copy).await;
    source.store(0).await;
    source.delete_marked().await;
    source.store(0).await;
    let (lost, _) = source.back_up(1, "backups").await;
    source.restart(roll_back).await;
    source.change_store(&["adopt", &url(&source.path("backups")), "--later-deletes", "apply"]).await.unwrap();
    source.store(0).await;
    let (kept, (new, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    assert_eq!(kept.len(), 4 * EACH);
    assert_eq!(source.restore(&new).await.0, kept);
    assert_eq!(source.restore(&lost).await.0.len(), 5 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_cluster_can_adopt_a_backup_store_that_was_moved() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "old").await;
    copy_dir(&source.path("old"), &source.path("backups"));
    let [old, backups] = ["old", "backups"].map(|name| url(&source.path(name)));
    let schedule = format!("[backup]\nurl = {old:?}\n");
    source.restart(|_, settings| settings + &schedule).await;
    source.assert_refused(&["move", &old, &backups], "first remove `[backup]`").await;
    source.restart(|_, settings| settings.replace(&schedule, "")).await;
    source.change_store(&["move", &format!("{old}/"), &backups]).await.unwrap();
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"renamed-", 1)).await;
    source.refused_backup().await;
    source.change_store(&["adopt", &backups]).await.unwrap();
    source.back_up(1, "backups").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_tier_is_repaired_only_once_it_is_adopted() {
    let mut source = Source::start(1, "1h").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let mount = source.path("tier");
    source.restart(|_, settings| lose(&mount, settings)).await;
    fs::create_dir_all(&mount).unwrap();
    let (tier, backups, node) = (url(&mount), url(&source.path("backups")), source.world.url(1));
    let repair = ["tier", "repair", &tier, "--from", &backups, "--node", &node];
    assert!(run_failing(&repair, &[]).await.contains("Mount the right one") && files(&mount, "").is_empty());
    source.assert_refused(&["adopt", &tier], "If it was emptied for good").await;
    source.change_store(&["adopt", &tier, "--accept-data-loss"]).await.unwrap();
    run_ok(&repair, &[]).await;
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_spelling_of_a_path_lets_an_empty_mount_point_pass_for_the_store() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    fs::rename(source.path("backups"), source.path("share")).unwrap();
    fs::create_dir(source.path("backups")).unwrap();
    for spelling in ["backups/", "/backups", "./backups"] {
        let store = format!("{}/{spelling}", url(source.dir.path()));
        let error = source.world.run_failing(&["backup", "run", &store, "--node", &source.world.url(1)]).await;
        assert!(error.contains("Mount the right one"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_emptied_store_of_the_schedule_is_adopted_for_all_nodes_also_while_its_writer_is_down() {
    let mut source = Source::start(3, "1h").await;
    source.back_up(3, "backups").await;
    let (mount, share) = (source.path("backups"), source.path("share"));
    source.world.cluster.node(3).kill().unwrap();
    source.restart(|_, settings| format!("{settings}[backup]\nurl = {:?}\n", url(&mount))).await;
    fs::remove_dir_all(&mount).unwrap();
    fs::create_dir(&mount).unwrap();
    source.change_store(&["adopt", &url(&mount), "--accept-data-loss"]).await.unwrap();
    source.world.start_node(3).await;
    let back_up = ["backup", "run", &url(&mount), "--node", &source.world.url(3)];
    // A scheduled backup may be running.
    wait_until("the writer uses the store", WAIT_TIMEOUT, async || {
        let output = source.world.command(&back_up).await;
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    fs::rename(&mount, &share).unwrap();
    fs::create_dir_all(&mount).unwrap();
    wait_until("node 1 refuses the mount point", WAIT_TIMEOUT, async || {
        let error = source.refused_backup().await;
        if error.contains("Mount the right one") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_detached_gets_deletes_again_once_it_is_adopted() {
    let source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    for command in ["detach", "adopt"] {
        source.change_store(&[command, &url(&source.path("backups")), "-y"]).await.unwrap();
    }
    source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    assert_eq!(source.restore(&id).await.0, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_and_its_copy_can_be_adopted_in_any_order() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    copy_dir(&source.path("backups"), &source.path("copy"));
    for adopted in ["copy", "backups"] {
        source.change_store(&["adopt", &url(&source.path(adopted)), "-y"]).await.unwrap();
        source.back_up(1, "backups").await;
        source.back_up(1, "copy").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopting_a_copy_of_a_store_gives_a_renamed_cluster_no_hold_on_the_original() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    copy_dir(&source.path("backups"), &source.path("copy"));
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"staging-", 1)).await;
    source.change_store(&["adopt", &url(&source.path("copy")), "-y"]).await.unwrap();
    source.back_up(1, "copy").await;
    source.change_store(&["detach", &url(&source.path("backups")), "-y"]).await.unwrap();
    assert!(source.refused_backup().await.contains("it belongs to the cluster"));

    // On its own host, the same path is an empty directory.
    fs::remove_dir_all(source.path("backups")).unwrap();
    assert!(source.refused_backup().await.contains("millpond store adopt"));
    source.assert_refused(&["adopt", &url(&source.path("backups"))], "Mount the right one").await;
    source.change_store(&["adopt", &url(&source.path("backups")), "--accept-data-loss"]).await.unwrap();
    source.back_up(1, "backups").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mount_point_does_not_pass_for_the_store_that_a_cluster_was_restored_from() {
    for (is_used_before, is_adopted_after) in [(false, false), (false, true), (true, false)] {
        let source = Source::start(1, "1h").await;
        let (id, _) = source.back_up(1, "backups").await;
        let [mount, share, beneath] = ["backups", "share", "beneath"].map(|name| source.path(name));
        let swap = |away: &Path, back: &Path| fs::rename(&mount, away).and_then(|()| fs::rename(back, &mount)).unwrap();
        fs::create_dir(&beneath).unwrap();
        let mut target = TestCluster::prepare_single(1);
        target.start_all().await;
        let (store, node) = (url(&mount), target.url(1));
        let (back_up, adopt) =
            (["backup", "run", &store, "--node", &node], ["store", "adopt", &store, "-y", "--node", &node]);
        if is_used_before {
            swap(&share, &beneath);
            target.run(&back_up).await;
            swap(&beneath, &share);
        }
        target.run(&["restore", "--from", &store, "--backup", &id, "--to", &node]).await;
        if is_adopted_after {
            target.run(&adopt).await;
        }
        swap(&share, &beneath);
        assert!(target.run_failing(&back_up).await.contains("Mount the right one"));
        swap(&beneath, &share);
        target.run(&adopt).await;
        target.run(&back_up).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_moves_to_a_url_that_was_used_before_is_told_from_an_empty_mount_point() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    for (from, to) in [("backups", "other"), ("other", "backups")] {
        fs::rename(source.path(from), source.path(to)).unwrap();
        source
            .change_store(&["move", &url(&source.path(from)), &url(&source.path(to)), "--accept-data-loss"])
            .await
            .unwrap();
    }
    fs::rename(source.path("backups"), source.path("share")).unwrap();
    assert!(source.refused_backup().await.contains("Mount the right one"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopting_the_emptied_directory_of_one_node_leaves_that_of_another_protected() {
    let source = Source::start(3, "1h").await;
    let (mount, node) = (source.path("backups"), source.world.url(2));
    source.back_up(1, "backups").await;
    source.back_up(2, "backups").await;
    fs::remove_dir_all(&mount).unwrap();
    fs::create_dir(&mount).unwrap();
    source.world.run(&["store", "adopt", &url(&mount), "--accept-data-loss", "--node", &node]).await;
    source.back_up(2, "backups").await;
    fs::remove_dir_all(&mount).unwrap();
    assert!(source.refused_backup().await.contains("Mount the right one"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_at_a_new_url_marks_a_moved_store_at_once_and_refuses_an_older_copy() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "original").await;
    copy_dir(&source.path("original"), &source.path("older"));
    source.back_up(1, "original").await;
    fs::rename(source.path("original"), source.path("backups")).unwrap();
    let [older, moved] = ["older", "backups"].map(|name| url(&source.path(name)));
    source.restart(|_, settings| format!("{settings}[backup]\nurl = {older:?}\n")).await;
    wait_until("the older copy is refused", WAIT_TIMEOUT, async || {
        let report = format!("{:?}", source.world.command(&["doctor", "--node", &source.world.url(1)]).await);
        if report.contains("an older copy") { Ok(()) } else { Err(report) }
    })
    .await;

    source.restart(|_, settings| settings.replace(&older, &moved)).await;
    wait_until("the schedule has made a backup", WAIT_TIMEOUT, async || {
        let list = source.world.run(&["backup", "list", &moved, "--json"]).await;
        if list.matches("\"id\"").count() == 3 { Ok(()) } else { Err(list) }
    })
    .await;
    fs::rename(source.path("backups"), source.path("share")).unwrap();
    wait_until("the mount point is refused", WAIT_TIMEOUT, async || {
        let error = source.refused_backup().await;
        if error.contains("Mount the right one") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_store_is_refused_also_after_the_original_is_forgotten() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "original").await;
    copy_dir(&source.path("original"), &source.path("backups"));
    source.back_up(1, "original").await;
    assert!(source.refused_backup().await.contains("it is an older copy of the store"));
    source.change_store(&["adopt", &url(&source.path("original")), "-y"]).await.unwrap();
    assert!(source.refused_backup().await.contains("millpond store adopt"));
    source.world.run(&["backup", "forget", &url(&source.path("original")), "--node", &source.world.url(1)]).await;
    assert!(source.refused_backup().await.contains("it is an older copy of the store"));
    source.change_store(&["adopt", &url(&source.path("backups")), "-y"]).await.unwrap();
    source.back_up(1, "backups").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_notices_that_the_store_of_its_backup_has_lost_its_deletes() {
    let mut source = Source::start(1, "0s").await;
    let ((id, _), store) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    source.world = TestCluster::prepare_shards(1, 1, "", "[deletes]\ngrace = \"0s\"\n");
    source.world.start_all().await;
    source.world.run(&["restore", "--from", &store, "--backup", &id, "--to", &source.world.url(1)]).await;
    copy_dir(&source.path("backups"), &source.path("snapshot"));
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    fs::rename(source.path("backups"), source.path("current")).unwrap();
    copy_dir(&source.path("snapshot"), &source.path("backups"));
    assert!(source.refused_backup().await.contains("Mount the right one"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attached_tier_is_not_adopted_while_it_is_unmounted_or_unwritable_but_despite_a_marker_from_the_future() {
    let mut source = Source::start(1, "1h").await;
    source.wait_until_attachable("40 records").await;
    source.lose_and_attach().await;
    let (mount, share) = (source.path("tier"), source.path("share"));
    fs::rename(&mount, &share).unwrap();
    fs::create_dir(&mount).unwrap();
    source.assert_refused(&["adopt", &url(&mount)], "Mount the right one").await;
    fs::rename(&share, &mount).unwrap();
    let marker = files(&mount.join("owners"), "").remove(0);
    let ahead = Marker { sequence: (now() + 365 * DAY).cast_unsigned(), nonce: 1 };
    fs::copy(&marker, marker.with_file_name(ahead.to_string())).unwrap();
    fail_to_adopt_tier(&source).await;
    source.change_store(&["adopt", &url(&mount)]).await.unwrap();
    source.world.run(&["tier", "repair", &url(&mount), "--node", &source.world.url(1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_erased_records_in_an_older_copy_of_the_tier_are_not_offered_as_missing_ones() {
    let source = Source::start(1, "0s").await;
    source.wait_until_attachable("40 records").await;
    copy_dir(&source.path("tier"), &source.path("snapshot"));
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    fs::rename(source.path("tier"), source.path("lost")).unwrap();
    fs::rename(source.path("snapshot"), source.path("tier")).unwrap();
    source.assert_refused(&["adopt", &url(&source.path("tier"))], "would bring those back").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_rollback_to_before_a_move_the_newer_tier_is_not_taken_for_an_incomplete_copy() {
    let mut source = Source::start(1, "0s").await;
    let [old, new] = ["tier", "new-tier"].map(|name| url(&source.path(name)));
    source.restart(|data, settings| keep_copy(data, settings.replace(&old, &new))).await;
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    source.change_store(&["move", &old, &new]).await.unwrap();
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.restart(roll_back).await;
    source.assert_refused(&["move", &old, &new], "do not overwrite it").await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tier_can_be_moved_after_its_adoption_has_failed() {
    for is_attached in [false, true] {
        let mut source = Source::start(1, "1h").await;
        source.wait_until_attachable("40 records").await;
        if is_attached {
            source.lose_and_attach().await;
        }
        let [old, new] = ["tier", "new-tier"].map(|name| url(&source.path(name)));
        source.restart(|_, settings| settings.replace(&old, &new)).await;
        fail_to_adopt_tier(&source).await;
        copy_dir(&source.path("tier"), &source.path("new-tier"));
        source.change_store(&["move", &old, &new]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopting_a_tier_also_adopts_the_backups_at_its_url() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "tier").await;
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"renamed-", 1)).await;
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.back_up(1, "tier").await;
}

impl Source {
    /// Attaches the tier to another data directory while the cluster runs.
    async fn attach_standby(&mut self) {
        self.wait_until_attachable("40 records").await;
        let standby = self.world.cluster.node(1).data.with_extension("old");
        let attach = ["store", "attach", "--config", &self.world.path_of("node-1.toml"), "--data"];
        self.world.run(&[&attach[..], &[standby.to_str().unwrap()]].concat()).await;
    }

    pub(super) async fn wait_for_description(&self, request: &str, is_named: bool) {
        let holds = async || {
            let found = containing(&self.path("tier"), request);
            if found.is_empty() == is_named { Err(format!("{found:?}")) } else { Ok(()) }
        };
        wait_until("the tier describes the change", WAIT_TIMEOUT, holds).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_does_not_silently_remove_what_it_has_expired_and_the_old_cluster_has_kept() {
    let mut source = Source::start(1, "1h").await;
    source.attach_standby().await;
    source.restart(|data, settings| roll_back(data, settings) + "[retention]\nage = '2d'\nfree_after = '0s'\n").await;
    source.world.end_waits(1).await;
    wait_until("the standby drops the bundle", WAIT_TIMEOUT, async || {
        let listed = source.world.get(1, "/api/v1/shards/0/tier").await.text();
        if listed.contains(r#""bundles":[]"#) { Ok(()) } else { Err(listed) }
    })
    .await;
    source.assert_refused(&["adopt", &url(&source.path("tier"))], "up to 40 records").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_takes_a_finished_delete_over_from_the_backups_or_asks_to_repeat_it() {
    for has_backups in [true, false] {
        let mut source = Source::start(1, "0s").await;
        let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
        if has_backups {
            source.back_up(1, "backups").await;
        }
        source.attach_standby().await;
        let (request, node) = (source.delete_marked().await, source.world.url(1));
        source.wait_for_request("the request is done", is_done).await;
        source.restart(roll_back).await;
        let adopt = ["store", "adopt", &tier, "--accept-data-loss", "--later-deletes", "apply", "--node", &node];
        let adopted = source.world.run(&adopt).await;
        assert!(adopted.contains(&request) && adopted.contains("was not applied") != has_backups, "{adopted}");
        if has_backups {
            source.world.run(&["tier", "repair", &tier, "--from", &backups, "--node", &node]).await;
            let records = records_of(&source.world, "api").await;
            assert!(records.len() == EACH && records == unmarked(&records), "{records:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_does_not_erase_the_records_of_a_request_that_the_old_cluster_has_cancelled() {
    let mut source = Source::start(1, "1h").await;
    let (request, node, tier) = (source.delete_marked().await, source.world.url(1), url(&source.path("tier")));
    source.wait_for_description(&request, true).await;
    source.attach_standby().await;
    let cancel = ["delete", "cancel", &request, "--node", &node];
    source.world.run(&cancel).await;
    source.wait_for_description(&request, false).await;
    source.restart(roll_back).await;
    source.assert_refused(&["adopt", &tier], &request).await;
    source.world.run(&cancel).await;
    source.change_store(&["adopt", &tier]).await.unwrap();
    assert_eq!(records_of(&source.world, "api").await.len(), 2 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_tier_that_only_the_copy_still_has_is_named_after_a_move() {
    let mut source = Source::start(1, "0s").await;
    source.back_up(1, "backups").await;
    source.restart(lose).await;
    let (segment, node) = (files(&source.path("tier"), ".blocks").remove(0), source.world.url(1));
    let (former, [old, new]) =
        (url(segment.ancestors().nth(3).unwrap()), ["tier", "new-tier"].map(|name| url(&source.path(name))));
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &node], &[]).await;
    wait_until("the restored records are tiered", WAIT_TIMEOUT, async || {
        let listed = source.world.get(1, "/api/v1/shards/0/tier").await.text();
        if listed.contains(r#""bundles":[]"#) { Err(listed) } else { Ok(()) }
    })
    .await;
    source.change_store(&["adopt", &former]).await.unwrap();
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.restart(|_, settings| settings.replace(&old, &new)).await;
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    source.change_store(&["move", &old, &new]).await.unwrap();
    let status = source.world.run(&["delete", "status", &source.delete_marked().await, "--node", &node]).await;
    assert!(status.contains(&former.replace(&old, &new)), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_limit_of_a_copy_removes_nothing_that_its_original_has() {
    let mut source = Source::start(1, "1h").await;
    let (original, objects) = (records_of(&source.world, "api").await, bundles(&source.path("tier")));
    let limit = "[retention]\nbytes = '1 MiB'\n";
    source.restart(|data, settings| keep_copy(data, settings + limit)).await;
    source.change_store(&["expire", "-y"]).await.unwrap();
    let mut numbers = 0_u64..;
    let mut line = || (0..30).map(|_| format!("{:032x}", xxh3_128(&numbers.next().unwrap().to_le_bytes()))).collect();
    source.world.store(1, r#"{app="load"}"#, &(0..4_000).map(|_| line()).collect::<Vec<String>>()).await;
    source.wait_until_attachable("0 records in 0 bundles").await;
    source.restart(|data, settings| roll_back(data, settings).replace(limit, "")).await;
    assert!(bundles(&source.path("tier")) == objects);
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backups_at_the_url_of_the_tier_move_with_it() {
    let mut source = Source::start(1, "0s").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "tier").await);
    let [old, new] = ["tier", "backups"].map(|name| url(&source.path(name)));
    source.restart(|_, settings| settings.replace(&old, &new)).await;
    copy_dir(&source.path("tier"), &source.path("backups"));
    source.change_store(&["move", &old, &new]).await.unwrap();
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    assert_eq!(source.restore(&id).await.0, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_cannot_be_compared_with_its_original_is_used_only_if_the_risk_is_accepted() {
    let mut source = Source::start(1, "1h").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let [tier, new_tier] = ["tier", "new-tier"].map(|name| url(&source.path(name)));
    source.restart(|_, settings| settings.replace(&tier, &new_tier)).await;
    for names in [["tier", "new-tier"], ["backups", "new-backups"]] {
        let [old, new] = names.map(|name| source.path(name));
        fs::rename(&old, &new).unwrap();
        let relocate = ["move", &url(&old), &url(&new), "--accept-data-loss"];
        source.assert_refused(&relocate[..3], "copied only in part").await;
        source.change_store(&relocate).await.unwrap();
    }
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_copy_replaces_the_tier_only_once_that_is_lost() {
    let mut source = Source::start(1, "1h").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let ([old, new, backups], node) =
        (["tier", "replica", "backups"].map(|name| url(&source.path(name))), source.world.url(1));
    source.restart(|_, settings| settings.replace(&old, &new)).await;
    copy_dir(&source.path("tier"), &source.path("replica"));
    fs::remove_file(files(&source.path("replica"), ".blocks").remove(0)).unwrap();
    let relocate = ["move", &old, &new, "--accept-data-loss"];
    source.assert_refused(&relocate, "copy everything again").await;
    fs::remove_dir_all(source.path("tier")).unwrap();
    source.assert_refused(&relocate[..3], "--accept-data-loss").await;
    source.change_store(&relocate).await.unwrap();
    source.change_store(&["adopt", &new, "--accept-data-loss"]).await.unwrap();
    run_ok(&["tier", "repair", &new, "--from", &backups, "--node", &node], &[]).await;
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_copy_expires_stays_until_its_original_can_notice_even_during_an_erasure() {
    let mut source = Source::start(1, "0s").await;
    let (original, objects) = (records_of(&source.world, "api").await, bundles(&source.path("tier")));
    source.restart(|data, settings| keep_copy(data, settings) + "[retention]\nage = '2d'\n").await;
    source.world.end_waits(1).await;
    source.wait_until_attachable("0 records in 0 bundles").await;
    source.restart(|_, settings| settings).await;
    source.delete_marked().await;
    let is_held = |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("this cluster is a copy"));
    source.wait_for_request("the request waits", is_held).await;
    source.restart(|data, settings| roll_back(data, settings).replace("age = '2d'", "")).await;
    assert!(bundles(&source.path("tier")) == objects);
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adoption_after_a_rollback_counts_the_uploads_that_were_never_described() {
    let mut source = Source::start(1, "1h").await;
    source.wait_until_attachable("40 records").await;
    let (tier, old) = (source.path("tier"), source.path("old"));
    source
        .restart(|data, settings| {
            copy_dir(&tier, &old);
            keep_copy(data, settings).replace("after = \"1d\"", "after = \"1s\"")
        })
        .await;
    source.wait_until_attachable("80 records").await;
    source
        .restart(|data, settings| {
            let descriptions =
                |root: &Path| files(root, "").into_iter().filter(|it| it.to_str().unwrap().contains("/descriptions/"));
            descriptions(&tier).for_each(|file| fs::remove_file(file).unwrap());
            descriptions(&old).for_each(|file| copy_dir(&file, &tier.join(file.strip_prefix(&old).unwrap())));
            roll_back(data, settings)
        })
        .await;
    source.assert_refused(&["adopt", &url(&tier)], "up to 40 records").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_that_a_copy_empties_behind_recent_records_stays_for_its_original() {
    let mut source = Source::start(1, "1h").await;
    source.restart(|_, settings| settings.replace("after = \"1d\"", "after = \"1s\"")).await;
    source.wait_until_attachable("80 records").await;
    source.store(20).await;
    source.wait_until_attachable("120 records").await;
    let (original, objects) = (records_of(&source.world, "api").await, bundles(&source.path("tier")));
    let descriptions =
        files(&source.path("tier"), "").into_iter().filter(|it| it.to_str().unwrap().contains("/descriptions/0/"));
    let descriptions: Vec<_> = descriptions.collect();
    source.restart(|data, settings| keep_copy(data, settings) + "[retention]\nage = '10d'\n").await;
    source.world.end_waits(1).await;
    wait_until("a sweep has described the emptied bundle", WAIT_TIMEOUT, async || {
        descriptions.iter().find(|old| old.exists()).map_or(Ok(()), |old| Err(old.display().to_string()))
    })
    .await;
    source.restart(|data, settings| roll_back(data, settings).replace("age = '10d'", "")).await;
    assert!(objects.keys().all(|object| object.exists()));
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_wait_does_not_apply_at_once_after_an_attachment() {
    let mut source = Source::start(1, "1h").await;
    source.attach_standby().await;
    let table = "[retention]\nage = '1s'\nfree_after = '0s'\n";
    source.restart(|data, settings| roll_back(data, settings) + table).await;
    wait_until("the limit is recorded as pending", WAIT_TIMEOUT, async || {
        let pending = crate::harness::metric(&source.world, 1, "millpond_retention_pending").await;
        if pending == 1 { Ok(()) } else { Err(pending.to_string()) }
    })
    .await;
    source.restart(|_, settings| settings.replace(table, "")).await;
    assert_eq!(records_of(&source.world, "api").await.len(), 2 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancellation_in_a_drill_does_not_reach_the_backups_of_the_cluster_that_it_has_attached() {
    let mut source = Source::start(1, "1h").await;
    let (kept, (id, _)) = (unmarked(&records_of(&source.world, "api").await), source.back_up(1, "backups").await);
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.attach_standby().await;
    source.restart(roll_back).await;
    source.world.run(&["delete", "cancel", &request, "--node", &source.world.url(1)]).await;
    source.back_up(1, "backups").await;
    assert_eq!(source.restore(&id).await.0, kept);
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.wait_for_saved_requests(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_only_a_backup_store_has_is_taken_over_by_an_attachment_or_an_adoption() {
    for is_mounted in [true, false] {
        let mut source = Source::start(1, "1h").await;
        source.back_up(1, "backups").await;
        source.wait_until_attachable("40 records").await;
        let [tier, other, backups] = ["tier", "other", "backups"].map(|name| url(&source.path(name)));
        // During a move, the tier is not changed.
        source.restart(|_, settings| settings.replace(&tier, &other)).await;
        let request = source.delete_marked().await;
        source.wait_for_saved_requests(1).await;
        source.world.cluster.node(1).kill().unwrap();
        let file = source.world.path_of("cluster.toml");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&other, &tier)).unwrap();
        let place = source.path(if is_mounted { "backups" } else { "away" });
        fs::rename(source.path("backups"), &place).unwrap();
        source.wait_until_attachable(if is_mounted { &request } else { "unreadable or empty" }).await;
        source.lose_and_attach().await;
        if !is_mounted {
            source.assert_refused(&["adopt", &tier, "--later-deletes", "apply"], "unreadable or empty").await;
            fs::rename(&place, source.path("backups")).unwrap();
            source.assert_refused(&["adopt", &tier], &request).await;
            source.assert_refused(&["adopt", &backups], &request).await;
            source.change_store(&["adopt", &backups, "--later-deletes", "apply"]).await.unwrap();
        }
        let records = records_of(&source.world, "api").await;
        assert!(records.len() == EACH && records == unmarked(&records), "{records:?}");
        source.change_store(&["adopt", &tier]).await.unwrap();
        source.world.run(&["delete", "cancel", &request, "--node", &source.world.url(1)]).await;
        source.wait_for_saved_requests(0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adoption_names_the_backup_store_that_it_passed_over() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("40 records").await;
    fs::rename(source.path("backups"), source.path("away")).unwrap();
    source.lose_and_attach().await;
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    let output =
        source.world.run(&["store", "adopt", &tier, "--accept-data-loss", "--node", &source.world.url(1)]).await;
    assert!(output.contains(&format!("the delete requests in {backups} could not be read")), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_revives_no_cancelled_request_and_asks_about_those_of_an_earlier_attachment() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let (cancelled, tier) = (source.delete_marked().await, url(&source.path("tier")));
    source.wait_for_saved_requests(1).await;
    source.wait_for_description(&cancelled, true).await;
    source.wait_until_attachable("40 records").await;
    copy_dir(&source.path("backups/deletes"), &source.path("missed"));
    source.world.run(&["delete", "cancel", &cancelled, "--node", &source.world.url(1)]).await;
    source.wait_for_description(&cancelled, false).await;
    source.world.cluster.node(1).kill().unwrap();
    copy_dir(&source.path("missed"), &source.path("backups/deletes"));
    source.lose_and_attach().await;
    assert_eq!(records_of(&source.world, "api").await.len(), 2 * EACH);

    let request = source.delete_marked().await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable(&request).await;
    source.lose_and_attach().await;
    source.assert_refused(&["adopt", &tier], &request).await;
    source.change_store(&["adopt", &tier, "--later-deletes", "apply"]).await.unwrap();
    assert_eq!(records_of(&source.world, "api").await.len(), EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_has_started_afresh_says_that_it_does_not_reach_the_records_of_its_predecessor() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("40 records").await;
    source.world.cluster.node(1).kill().unwrap();
    fs::remove_dir_all(&source.world.cluster.node(1).data).unwrap();
    source.world.start_node(1).await;
    let node = source.world.url(1);
    for store in ["tier", "backups"].map(|name| url(&source.path(name))) {
        let output = source.world.run(&["store", "adopt", &store, "--node", &node]).await;
        assert!(output.contains("neither reads nor deletes them"), "{output}");
    }
    let status = source.world.run(&["delete", "status", &source.delete_marked().await, "--node", &node]).await;
    assert!(status.contains("old tier") && status.contains("still in"), "{status}");
}
