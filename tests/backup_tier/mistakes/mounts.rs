//! Empty mount points in place of a store.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_waits_for_an_unmounted_backup_store_and_removes_a_killed_upload() {
    let source = Source::start(1, "0s").await;
    let (kept, (id, _)) = (unmarked(&records_of(&source.world, "api").await), source.back_up(1, "backups").await);
    let segment = files(&source.path("tier"), ".blocks").remove(0);
    let unfinished = segment.with_extension("blocks#1");
    fs::copy(&segment, &unfinished).unwrap();
    let (mount, share) = (source.path("backups"), source.path("share"));
    fs::rename(&mount, &share).unwrap();
    fs::create_dir(&mount).unwrap();
    assert!(source.refused_backup().await.contains("Mount the right one"));
    source.delete_marked().await;
    let waits = |request: &DeleteReport| matches!(&request.waiting[..], [why] if why.contains("Mount the right one"));
    let request = source.wait_for_request("only the store delays the request", waits).await;
    assert_eq!(request.backups, None, "an empty mount point must not pass for a store without backups");
    let doctor = source.world.command(&["doctor", "--node", &source.world.url(1)]).await;
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("the latest attempt failed"), "{doctor:?}");
    // This fails unless the mount point is still empty.
    fs::rename(&share, &mount).unwrap();
    source.wait_for_request("the request is done", is_done).await;
    assert_eq!(source.restore(&id).await.0, kept);
    assert!(!unfinished.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_and_its_cancellation_warn_of_a_store_that_lacks_them() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    world.store(1, "{app=`a`}", &["secret".to_owned()]).await;
    let (node, store) = (world.url(1), world.path_of("backups"));
    for has_store in [false, true] {
        if has_store {
            world.run(&["backup", "run", &store, "--node", &node]).await;
            fs::rename(&store, world.path_of("share")).unwrap();
        }
        let created = world.command(&["delete", "{app=`a`}", "--since", "1h", "-y", "--node", &node]).await;
        let id = String::from_utf8_lossy(&created.stdout).split(' ').nth(2).unwrap().to_owned();
        for output in [created, world.command(&["delete", "cancel", &id, "--node", &node]).await] {
            let warns = String::from_utf8_lossy(&output.stderr).contains("has not confirmed this change");
            assert!(output.status.success() && warns == has_store, "{output:?}");
        }
    }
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
