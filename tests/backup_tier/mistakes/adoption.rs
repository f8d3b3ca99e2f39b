//! What `store adopt` and `backup forget` accept, and what they keep refusing.

use xxhash_rust::xxh3::xxh3_128;

use super::*;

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
async fn the_tier_of_a_restored_backup_is_named_by_deletes_and_erased_only_once_it_is_adopted() {
    let mut source = Source::start(1, "0s").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    source.restart(lose).await;
    let (old, node) = (files(&source.path("tier"), ".blocks").remove(0), source.world.url(1));
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &node], &[]).await;
    let (former, request) = (url(old.ancestors().nth(3).unwrap()), source.delete_marked().await);
    let status = source.world.run(&["delete", "status", &request, "--wait", "--node", &node]).await;
    assert!(status.contains(&former) && old.exists(), "{status}");

    source.assert_refused(&["adopt", &former], "is not known to lack").await;
    source.change_store(&["adopt", &former, "--accept-data-loss"]).await.unwrap();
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
async fn a_restore_from_an_older_copy_of_the_store_learns_of_later_deletes_from_the_old_tier() {
    let mut source = Source::start(1, "0s").await;
    source.wait_until_attachable("40 records").await;
    source.lose_and_attach().await;
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.back_up(1, "backups").await;
    copy_dir(&source.path("backups"), &source.path("offsite"));
    let request = source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.restart(lose).await;
    let ([offsite, current], node) = (["offsite", "backups"].map(|name| url(&source.path(name))), source.world.url(1));
    let refusal = run_failing(&["restore", "--from", &offsite, "--to", &node], &[]).await;
    assert!(refusal.contains(&format!("brings their records back: {request}")), "{refusal}");
    let without_tier = TestCluster::start(1, "").await;
    for (store, node, is_noted) in [(&offsite, &without_tier.url(1), true), (&current, &node, false)] {
        let output = source.world.command(&["restore", "--from", store, "--to", node]).await;
        let has_note = String::from_utf8_lossy(&output.stderr).contains("if this is a copy");
        assert!(output.status.success() && has_note == is_noted, "{output:?}");
    }
    assert_eq!(records_of(&source.world, "api").await.len(), EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_waits_for_the_old_tier_to_be_mounted_and_passes_its_open_requests_on_there() {
    let mut source = Source::start(1, "1h").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    copy_dir(&source.path("backups"), &source.path("offsite"));
    source.restart(lose).await;
    let ([offsite, current], node) = (["offsite", "backups"].map(|name| url(&source.path(name))), source.world.url(1));
    fs::rename(source.path("tier"), source.path("share"))
        .and_then(|()| fs::create_dir_all(source.path("tier")))
        .unwrap();
    source.restart(|_, settings| settings.replace("after = \"1d\"", "after = '1s'")).await;
    run_ok(&["restore", "--from", &current, "--to", &node], &[]).await;
    source.wait_for_status("lacks what the backup's cluster stored there").await;
    assert!(files(&source.path("tier"), "").is_empty());
    fs::rename(source.path("share"), source.path("tier")).unwrap();
    let request = source.delete_marked().await;
    source.wait_for_description(&request, true).await;

    source.restart(lose).await;
    let restore = ["restore", "--from", &offsite, "--to", &node, "--later-deletes", "apply"];
    assert!(run_failing(&restore[..5], &[]).await.contains(&request));
    run_ok(&restore, &[]).await;
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_finds_the_request_of_an_ancestor_that_only_the_tier_has() {
    let (mut source, second) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    source.back_up(1, "backups").await;
    let ([first, later], node) = (["backups", "later"].map(|name| url(&source.path(name))), source.world.url(1));
    run_ok(&["restore", "--from", &first, "--to", &second.url(1)], &[]).await;
    run_ok(&["backup", "run", &later, "--node", &second.url(1)], &[]).await;
    let request = source.delete_marked().await;
    source.wait_for_description(&request, true).await;
    source.restart(lose).await;
    assert!(run_failing(&["restore", "--from", &later, "--to", &node], &[]).await.contains(&request));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_so_if_it_cannot_read_the_old_tier() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.restart(lose).await;
    // A key ring makes the tier unreadable for a node without a key file.
    fs::create_dir(source.path("tier/keyring")).unwrap();
    fs::write(source.path(&format!("tier/keyring/1-{0:016x}-1-{0:016x}", 1)), "").unwrap();
    source.restart(|_, settings| settings).await;
    let restore = ["restore", "--from", &url(&source.path("backups")), "--to", &source.world.url(1)];
    let output = source.world.command(&restore).await;
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stderr).contains("cannot read all of its tier"),
        "{output:?}"
    );
    assert_eq!(records_of(&source.world, "api").await.len(), 4 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_adoption_the_earlier_uploads_of_a_node_also_stay_for_the_last_owner() {
    let source = Source::start(1, "0s").await;
    source.wait_until_attachable("40 records").await;
    let (old, marker) =
        (files(&source.path("tier"), ".blocks").remove(0), stored_objects(&source.path("tier/owners")).remove(0));
    fs::write(marker.with_file_name(format!("{:020}-{:016x}-300", now(), 1)), "").unwrap();
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.delete_marked().await;
    let is_held = |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("for up to ten minutes"));
    source.wait_for_request("the request waits", is_held).await;
    assert!(old.exists());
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
async fn adopting_a_tier_also_adopts_the_backups_at_its_url() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "tier").await;
    source.restart(|_, settings| settings.replacen("name = \"", "name = \"renamed-", 1)).await;
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.back_up(1, "tier").await;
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
async fn a_copy_that_frees_at_once_still_gives_its_original_the_time_to_notice_also_after_a_restart() {
    let mut source = Source::start(1, "1h").await;
    let (original, objects) = (records_of(&source.world, "api").await, bundles(&source.path("tier")));
    let table = "[retention]\nage = '2d'\nfree_after = '0s'\n";
    source.restart(|data, settings| keep_copy(data, settings) + table).await;
    source.world.end_waits(1).await;
    source.wait_until_attachable("0 records in 0 bundles").await;
    source.restart(|_, settings| settings).await;
    wait_until("a sweep has kept the bundle", WAIT_TIMEOUT, async || {
        let kept = crate::harness::metric(&source.world, 1, "millpond_tier_objects_unaccounted").await;
        if kept > 0 { Ok(()) } else { Err(kept.to_string()) }
    })
    .await;
    source.restart(|data, settings| roll_back(data, settings).replace(table, "")).await;
    assert!(bundles(&source.path("tier")) == objects);
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_without_a_grace_period_that_adopts_the_tier_waits_as_long_as_its_last_owner_needs() {
    for is_restored in [false, true] {
        let mut source = Source::start(1, "1h").await;
        source.back_up(1, "backups").await;
        source.wait_until_attachable("40 records").await;
        let (old, mut adopted) = (files(&source.path("tier"), ".blocks").remove(0), source.path("tier"));
        source.restart(|_, settings| settings.replace("grace = \"1h\"", "grace = '0s'")).await;
        if is_restored {
            source.restart(lose).await;
            run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &source.world.url(1)], &[]).await;
            source.delete_marked().await;
            source.wait_for_request("the request is done", is_done).await;
            adopted = old.ancestors().nth(3).unwrap().to_owned();
        } else {
            source.lose_and_attach().await;
        }
        source.change_store(&["adopt", &url(&adopted), "--accept-data-loss"]).await.unwrap();
        let directory = old.ancestors().nth(3).unwrap().file_name().unwrap().to_str().unwrap();
        let newest = stored_objects(&source.path(&format!("tier/owners/{directory}-tier"))).into_iter().max().unwrap();
        assert!(newest.to_str().unwrap().ends_with("-300"), "{}", newest.display());
        source.delete_marked().await;
        let is_held = |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("for up to ten minutes"));
        source.wait_for_request("the request waits", is_held).await;
        assert!(old.exists());
    }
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
async fn a_copy_with_a_shorter_grace_period_removes_no_bundle_before_its_original_can_notice() {
    let mut source = Source::start(1, "1h").await;
    let (original, objects) = (records_of(&source.world, "api").await, bundles(&source.path("tier")));
    source.restart(|data, settings| keep_copy(data, settings).replace("grace = \"1h\"", "grace = \"0s\"")).await;
    source.delete_marked().await;
    let is_held = |request: &DeleteReport| request.waiting.iter().any(|why| why.contains("this cluster is a copy"));
    source.wait_for_request("the request waits", is_held).await;
    source.restart(roll_back).await;
    source.wait_for_status("a copy of this cluster has used it").await;
    let tier = url(&source.path("tier"));
    source.assert_refused(&["adopt", &tier], "--later-deletes").await;
    source.change_store(&["adopt", &tier, "--later-deletes", "ignore"]).await.unwrap();
    assert!(objects.keys().all(|object| object.exists()));
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_with_a_short_grace_period_keeps_looking_for_the_marker_of_a_copy() {
    let source = Source::start(1, "0s").await;
    source.wait_until_attachable("records").await;
    let own = stored_objects(&source.path("tier/owners")).into_iter().min().unwrap();
    fs::copy(&own, own.with_file_name("00000000000000001000-0000000000000001")).unwrap();
    source.wait_for_status("a copy of this cluster has used it").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_that_are_put_back_after_a_finished_delete_are_not_adopted_without_consent() {
    let mut source = Source::start(1, "0s").await;
    let objects: Vec<_> =
        bundles(&source.path("tier")).into_keys().map(|path| (fs::read(&path).unwrap(), path)).collect();
    source.restart(keep_copy).await;
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.restart(roll_back).await;
    for (bytes, path) in objects {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, bytes)).unwrap();
    }
    source
        .assert_refused(&["adopt", &url(&source.path("tier")), "--later-deletes", "apply"], "--accept-data-loss")
        .await;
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
        stored_objects(&source.path("tier")).into_iter().filter(|it| it.to_str().unwrap().contains("/descriptions/0/"));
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
async fn an_adoption_names_the_backup_store_that_it_passed_over() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable("40 records").await;
    fs::rename(source.path("backups"), source.path("away")).unwrap();
    source.lose_and_attach_without_deletes().await;
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    let output =
        source.world.run(&["store", "adopt", &tier, "--accept-data-loss", "--node", &source.world.url(1)]).await;
    assert!(output.contains(&format!("the delete requests in {backups} could not be read")), "{output}");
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
