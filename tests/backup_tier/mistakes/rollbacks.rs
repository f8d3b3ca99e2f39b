//! Data directories that were put back to an earlier state.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_rollback_a_delete_reaches_the_backups_of_the_lost_period() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.restart(keep_copy).await;
    source.store(0).await;
    let (node, kept) = (source.world.url(1), unmarked(&records_of(&source.world, "api").await));
    // These raise the version of the requests above any that the older directory reaches.
    for _ in 0..16 {
        source.world.run(&["delete", "cancel", &source.delete_marked().await, "--node", &node]).await;
    }
    let (lost, _) = source.back_up(1, "backups").await;
    source.restart(roll_back).await;
    source.change_store(&["adopt", &url(&source.path("backups"))]).await.unwrap();
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    assert!(source.world.run(&["delete", "status", &request, "--node", &node]).await.contains(&lost));
    assert_eq!(source.restore(&lost).await.0, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_does_not_run_a_request_that_was_cancelled_meanwhile() {
    let mut source = Source::start(1, "40s").await;
    let (original, node) = (records_of(&source.world, "api").await, source.world.url(1));
    source.back_up(1, "backups").await;
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.restart(|data, settings| keep_copy(data, settings).replace("\"40s\"", "\"1h\"")).await;
    let cancel = ["delete", "cancel", &request, "--node", &node];
    source.world.run(&cancel).await;
    source.wait_for_saved_requests(0).await;
    let (mount, share) = (source.dir.path().to_owned(), source.world.dir.path().join("share"));
    source
        .restart(|data, settings| {
            fs::rename(&mount, &share).unwrap();
            fs::write(&mount, "").unwrap();
            roll_back(data, settings)
        })
        .await;
    source.wait_for_request("the request waits for the stores", |request| !request.waiting.is_empty()).await;
    let status = run_ok(&["delete", "status", &request, "--node", &node], &[]).await;
    assert!(status.contains("cannot look for former tiers"), "{status}");
    fs::remove_file(&mount).unwrap();
    fs::rename(&share, &mount).unwrap();
    let is_held_back =
        |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("a copy of this cluster has used it"));
    assert_eq!(
        source.wait_for_request("a store shows the rollback", is_held_back).await.stage,
        DeleteStageReport::Hidden
    );
    for store in ["backups", "tier", "tier"] {
        let adopted = source.world.run(&["store", "adopt", &url(&source.path(store)), "--node", &node]).await;
        assert!(adopted.contains(&request), "{adopted}");
    }
    source.back_up(1, "backups").await;
    source.world.run(&cancel).await;
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_start_no_request_runs_until_the_writer_of_a_backup_directory_rules_out_a_rollback() {
    let mut source = Source::start(3, "20s").await;
    source.back_up(3, "backups").await;
    source.delete_marked().await;
    source.world.kill_all();
    let file = source.world.dir.path().join("cluster.toml");
    // The request waits however long the nodes have run.
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("\"20s\"", "\"1s\"")).unwrap();
    source.world.cluster.node(2).start().unwrap();
    source.world.start_node(1).await;
    let is_held_back =
        |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("node 3 does not confirm"));
    assert_eq!(source.wait_for_request("the request waits", is_held_back).await.stage, DeleteStageReport::Hidden);
    source.world.start_node(3).await;
    source.wait_for_request("the request runs", |request| request.stage != DeleteStageReport::Hidden).await;
}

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
    let mut descriptions = stored_objects(&source.path("tier"));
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
        async || (objects_containing(&source.path("tier"), &request).len() == 1).then_some(()).ok_or_else(String::new);
    wait_until("the tier has the request", WAIT_TIMEOUT, is_published).await;
    source.restart(roll_back).await;
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    source.assert_refused(&["adopt", &tier], &request).await;
    source.assert_refused(&["adopt", &backups], &request).await;
    let saved = files(&source.path("backups/deletes"), ".json").remove(0);
    let intact = fs::read(&saved).unwrap();
    fs::write(&saved, &intact[..intact.len() / 2]).unwrap();
    source.assert_refused(&["adopt", &backups, "--later-deletes", "apply"], "cannot be read").await;
    fs::write(&saved, intact).unwrap();

    source.change_store(&["adopt", &backups, "--later-deletes", "ignore"]).await.unwrap();
    assert_eq!(source.restore(&id).await.0, original);
    source.change_store(&["adopt", &tier, "--later-deletes", "apply"]).await.unwrap();
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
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
