//! Restores into other shards, and restores and backups that fail.

use std::time::SystemTime;

use millpond_api::restore::RESTORE_PROGRESS_PATH;
use millpond_core::backup::RestoreHistory;
use xxhash_rust::xxh3::xxh3_128;

use super::*;

fn age_by_a_month(store: &Path) {
    for object in files(store, "") {
        fs::File::open(object).unwrap().set_modified(SystemTime::now() - Duration::from_hours(30 * 24)).unwrap();
    }
}

async fn has_dropped(world: &TestCluster) -> bool {
    let shards: Vec<serde_json::Value> = serde_json::from_slice(&world.get(1, "/api/v1/shards").await.body).unwrap();
    shards.iter().any(|shard| shard["first_offset"] != 0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_fewer_shards_stores_the_oldest_records_first() {
    let (mut source, mut target) = (TestCluster::prepare_single(4), TestCluster::prepare_single(1));
    tokio::join!(source.start_all(), target.start_all());
    let backups = url(&source.dir.path().join("backups"));
    for period in ["a", "b"] {
        for stream in 0..16 {
            source.store(1, &format!(r#"{{stream="{stream}"}}"#), &[period.to_owned()]).await;
        }
        source.run(&["backup", "run", &backups, "--node", &source.url(1)]).await;
    }
    run_ok(&["restore", "--from", &backups, "--to", &target.url(1)], &[]).await;
    assert_eq!(target.leader_lines(1, 0).await, [["a"; 16], ["b"; 16]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_size_limit_waits_after_a_restore_only_if_it_would_drop_records() {
    let start = async |shards| {
        let mut world =
            TestCluster::prepare_shards(1, shards, "[limits]\nhead_age_max = '1s'\n", "[retention]\nbytes = '2 MiB'\n");
        world.start_all().await;
        world
    };
    let (source, wide, same) = tokio::join!(start(1), start(8), start(1));
    let lines: Vec<_> = (0..20_000_u32).map(|line| format!("{:032x}", xxh3_128(&line.to_le_bytes()))).collect();
    source.store(1, r#"{app="one"}"#, &lines).await;
    let backups = url(&source.dir.path().join("backups"));
    source.run(&["backup", "run", &backups, "--node", &source.url(1)]).await;
    for (target, exceeds) in [(&wide, true), (&same, false)] {
        let output = target.command(&["restore", "--from", &backups, "--to", &target.url(1)]).await;
        let warns = String::from_utf8_lossy(&output.stderr).contains("more than its share");
        assert!(output.status.success() && warns == exceeds, "{output:?}");
        // The newest segment is never dropped, so there must be later ones.
        wait_until("the limit applies or waits", WAIT_TIMEOUT, async || {
            target.store(1, r#"{app="one"}"#, &lines).await;
            let doctor = format!("{:?}", target.command(&["doctor", "--node", &target.url(1)]).await);
            let has_dropped = has_dropped(target).await;
            assert!(!(exceeds && has_dropped));
            if has_dropped || exceeds && doctor.contains("raise the limit") { Ok(()) } else { Err(doctor) }
        })
        .await;
    }
    let later = url(&wide.dir.path().join("backups"));
    wide.run(&["backup", "run", &later, "--node", &wide.url(1)]).await;
    let file = files(&wide.dir.path().join("backups/backups"), ".json").remove(0);
    let manifest =
        BackupManifest::decode(file.file_stem().unwrap().to_str().unwrap(), &fs::read(&file).unwrap()).unwrap();
    assert_eq!(manifest.retention.unwrap().bytes, None, "a waiting limit is not handed on");
    assert_eq!(manifest.history.unwrap().waiting_retention.unwrap().bytes.unwrap(), "2 MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restores_only_one_of_two_related_backups() {
    let (source, failed, raced) =
        tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""), TestCluster::start(1, ""));
    let ((first, _), (second, _)) = (source.back_up(1, "backups").await, source.back_up(1, "backups").await);
    let (backups, nodes) = (source.path("backups"), [failed.url(1), raced.url(1)]);
    let store = url(&backups);
    let restore = |node: usize, id| ["restore", "--from", &store, "--merge", "--to", &nodes[node], "--backup", id];
    fs::rename(backups.join("segments"), source.path("away")).unwrap();
    run_failing(&restore(0, &first), &[]).await;
    fs::rename(source.path("away"), backups.join("segments")).unwrap();
    assert!(run_failing(&restore(0, &second), &[]).await.contains(&format!("--backup {first}")));
    let doctor = async || format!("{:?}", failed.command(&["doctor", "--node", &nodes[0]]).await);
    assert!(doctor().await.contains(&format!("backup {first} is unfinished")));
    run_ok(&restore(0, &first), &[]).await;
    assert!(!doctor().await.contains("is unfinished"));

    let (one, other) = (restore(1, &first), restore(1, &second));
    let (one, other) = tokio::join!(raced.command(&one), raced.command(&other));
    assert!(!(one.status.success() && other.status.success()), "{one:?} {other:?}");
    assert!(raced.query(1, r#"{service_name="api"}"#).await.len() <= 4 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_what_retention_has_dropped_and_what_it_will_drop_out_of_order() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let mut target =
        TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", "[retention]\nbytes = '2 MiB'\n");
    target.start_all().await;
    let lines: Vec<_> = (0..20_000_u32).map(|line| format!("{:032x}", xxh3_128(&line.to_le_bytes()))).collect();
    wait_until("the limit drops records", WAIT_TIMEOUT, async || {
        target.store(1, r#"{app="one"}"#, &lines).await;
        if has_dropped(&target).await { Ok(()) } else { Err(String::new()) }
    })
    .await;
    let (store, node) = (url(&source.path("backups")), target.url(1));
    let output = target.command(&["restore", "--from", &store, "--to", &node, "--merge", "--other-retention"]).await;
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(warnings.contains("has already dropped") && warnings.contains("other records"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_reports_what_a_relative_deleted_meanwhile_and_a_retention_that_the_backup_lacks() {
    let (mut source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    source.back_up(1, "backups").await;
    let (store, node) = (url(&source.path("backups")), target.url(1));
    source.restart(lose).await;
    run_ok(&["restore", "--from", &store, "--to", &source.world.url(1)], &[]).await;
    target.run(&["tenant", "set", "fake", "--retention", "365d", "--node", &node]).await;
    let restore = ["restore", "--from", &store, "--to", &node, "--later-deletes", "apply"];
    assert!(format!("{:?}", target.command(&restore).await).contains("has a retention only in this cluster"));
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    target.forget_restore_progress().await;
    let error = run_failing(&restore, &[]).await;
    assert!(error.split_once("do NOT repeat").is_some_and(|(_, listed)| listed.contains(&request)), "{error}");
    let again = target.command(&restore).await;
    assert!(again.status.success() && format!("{again:?}").contains(&request), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_fails_still_frees_the_deleted_ones() {
    let source = Source::start(1, "1h").await;
    let ((id, _), store) = (source.back_up(1, "backups").await, source.path("backups"));
    source.world.run(&["backup", "delete", &url(&store), "--backup", &id, "-y"]).await;
    let unfinished = store.join("deletes/killed.json#1");
    fs::create_dir_all(store.join("deletes")).unwrap();
    fs::write(&unfinished, MARKER).unwrap();
    age_by_a_month(&store);
    // No backup can announce itself through a dangling link.
    fs::remove_dir_all(store.join("running")).unwrap();
    std::os::unix::fs::symlink(source.path("nowhere"), store.join("running")).unwrap();
    assert!(!files(&store.join("segments"), "").is_empty());
    source.refused_backup().await;
    assert!(files(&store.join("segments"), "").is_empty() && !unfinished.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_gives_up_a_damaged_object_only_if_asked_to_and_the_next_backup_replaces_it() {
    let (source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    let ((id, _), store, node) = (source.back_up(1, "backups").await, url(&source.path("backups")), target.url(1));
    flip_a_bit(&files(&source.path("backups/segments"), "").remove(0));
    let restore = ["restore", "--from", &store, "--backup", &id, "--to", &node, "--accept-data-loss"];
    assert!(run_failing(&restore[..7], &[]).await.contains("--accept-data-loss to go on without its 40 records"));
    assert!(run_ok(&restore, &[]).await.contains("gave up 40 records"));
    assert_eq!(records_of(&target, "api").await.len(), 2 * EACH);
    assert_eq!(uploaded_and_reused(&source.back_up(1, "backups").await.1), (1, 1));

    let other = TestCluster::start(1, "").await;
    fs::remove_dir_all(source.path("backups/lists")).unwrap();
    let restored = run_ok(&["restore", "--from", &store, "--to", &other.url(1), "--accept-data-loss"], &[]).await;
    assert!(restored.contains("gave up 80 records"), "{restored}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_stopped_long_ago_resumes_only_if_duplicates_are_accepted() {
    let (source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    source.back_up(1, "backups").await;
    let (store, node) = (url(&source.path("backups")), target.url(1));
    let restore = ["restore", "--from", &store, "--to", &node, "--accept-duplicates"];
    fs::rename(source.path("backups/segments"), source.path("away")).unwrap();
    run_failing(&restore, &[]).await;
    fs::rename(source.path("away"), source.path("backups/segments")).unwrap();
    let mut progress = target.get_decoded::<RestoreHistory>(1, RESTORE_PROGRESS_PATH).await.restores.remove(0);
    progress.updated -= 2 * DAY;
    assert_eq!(target.post(1, RESTORE_PROGRESS_PATH, "application/json", progress.encode()).await.status, 200);
    assert!(run_failing(&restore[..5], &[]).await.contains("--accept-duplicates"));
    run_ok(&restore, &[]).await;
    assert_eq!(records_of(&target, "api").await.len(), 4 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_reaches_a_store_that_the_source_or_a_relative_began_to_use_after_the_restored_backup() {
    for is_relative in [false, true] {
        let mut source = Source::start(1, "1h").await;
        let ((id, _), store) = (source.back_up(1, "first").await, url(&source.path("first")));
        let restored = async || {
            let world = TestCluster::start(1, "").await;
            run_ok(&["restore", "--from", &store, "--backup", &id, "--to", &world.url(1)], &[]).await;
            world
        };
        if is_relative {
            source.world = restored().await;
        }
        source.back_up(1, "backups").await;
        source.back_up(1, "first").await;
        source.world = restored().await;
        source.delete_marked().await;
        source.wait_for_saved_requests(1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_obeys_a_finished_delete_of_its_target_whose_query_is_in_the_store() {
    let mut source = Source::start(1, "1h").await;
    let (kept, (id, _)) = (unmarked(&records_of(&source.world, "api").await), source.back_up(1, "backups").await);
    source.world = TestCluster::prepare_shards(1, 1, "", "[deletes]\ngrace = \"0s\"\n");
    source.world.start_all().await;
    source.world.store(1, r#"{app="live"}"#, &["line".to_owned()]).await;
    source.back_up(1, "backups").await;
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    let (store, node) = (url(&source.path("backups")), source.world.url(1));
    run_ok(&["restore", "--from", &store, "--backup", &id, "--to", &node, "--merge"], &[]).await;
    assert_eq!(records_of(&source.world, "api").await, kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_query_of_a_lost_cluster_leaves_the_store_with_the_last_backup_that_needs_it() {
    let mut source = Source::start(1, "1h").await;
    let (ids, store) =
        ([source.back_up(1, "backups").await.0, source.back_up(1, "backups").await.0], source.path("backups"));
    source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.world = TestCluster::start(1, "").await;
    run_ok(&["restore", "--from", &url(&store), "--to", &source.world.url(1)], &[]).await;
    for (id, queries) in ids.iter().zip([1, 0]) {
        run_ok(&["backup", "delete", &url(&store), "--backup", id, "-y"], &[]).await;
        age_by_a_month(&store);
        source.back_up(1, "backups").await;
        assert_eq!(containing(&store.join("deletes"), MARKER).len(), queries);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_names_a_backup_whose_last_attempt_uploaded_nothing() {
    let source = Source::start(1, "1h").await;
    fs::rename(source.path("tier"), source.path("away")).unwrap();
    source.refused_backup().await;
    // A write that was under way may have made the directory again. A share would be mounted over it.
    drop(fs::remove_dir_all(source.path("tier")));
    fs::rename(source.path("away"), source.path("tier")).unwrap();
    let failed = files(&source.path("backups/retired"), ".json").remove(0);
    let status = ["delete", "status", &source.delete_marked().await, "--node", &source.world.url(1)];
    assert!(source.world.run(&status).await.contains(failed.file_stem().unwrap().to_str().unwrap()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_warns_of_a_lost_delete_that_may_have_been_cancelled() {
    let mut source = Source::start(1, "1h").await;
    let ((before, _), request) = (source.back_up(1, "backups").await, source.delete_marked().await);
    let ((open, _), store) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    let restore = async |world: &TestCluster, id: &str| {
        world.command(&["restore", "--from", &store, "--to", &world.url(1), "--backup", id]).await
    };
    let (successor, target, other) =
        tokio::join!(TestCluster::start(1, ""), TestCluster::start(1, ""), TestCluster::start(1, ""));
    source.world = successor;
    assert!(restore(&source.world, &open).await.status.success());
    fs::remove_dir_all(source.path("backups/deletes")).unwrap();
    let warned = restore(&other, &open).await;
    assert!(
        warned.status.success() && format!("{warned:?}").contains(&format!("this backup: {request}")),
        "{warned:?}"
    );

    source.back_up(1, "backups").await;
    let warned = restore(&target, &before).await;
    assert!(
        warned.status.success() && format!("{warned:?}").contains(&format!("this backup: {request}")),
        "{warned:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_refuses_a_backup_whose_finished_delete_the_store_has_lost() {
    let (source, target) = tokio::join!(Source::start(1, "0s"), TestCluster::start(1, ""));
    let ((id, _), request) = (source.back_up(1, "backups").await, source.delete_marked().await);
    source.wait_for_request("the request is done", is_done).await;
    source.back_up(1, "backups").await;
    fs::remove_dir_all(source.path("backups/deletes")).unwrap();
    let (store, node) = (url(&source.path("backups")), target.url(1));
    let restore = ["restore", "--from", &store, "--to", &node, "--later-deletes", "apply", "--backup", &id];
    assert!(run_failing(&restore, &[]).await.contains(&format!("brings their records back: {request}")));
    run_ok(&restore[..5], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_restore_still_names_a_delete_that_its_target_made_meanwhile() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.world = TestCluster::start(1, "").await;
    let (store, node) = (url(&source.path("backups")), source.world.url(1));
    let restore = ["restore", "--from", &store, "--to", &node];
    run_ok(&restore, &[]).await;
    let request = source.delete_marked().await;
    assert!(!format!("{:?}", source.world.command(&restore).await).contains(&request));
    source.world.forget_restore_progress().await;
    let ignoring = run_failing(&[&restore[..], &["--later-deletes", "ignore"]].concat(), &[]).await;
    assert!(ignoring.contains("Cancel them now"), "{ignoring}");
    let resumed = run_failing(&[&restore[..], &["--later-deletes", "apply"]].concat(), &[]).await;
    assert!(resumed.contains("were made after the restore began") && resumed.contains(&request), "{resumed}");
    assert!(format!("{:?}", source.world.command(&restore).await).contains(&request));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_can_be_accepted_although_every_backup_has_failed() {
    let source = Source::start(1, "1h").await;
    fs::remove_file(files(&source.path("tier"), ".blocks").remove(0)).unwrap();
    source.refused_backup().await;
    let ([tier, store], node) = (["tier", "backups"].map(|name| url(&source.path(name))), source.world.url(1));
    let repaired =
        run_ok(&["tier", "repair", &tier, "--from", &store, "--node", &node, "--accept-data-loss"], &[]).await;
    assert!(repaired.contains("gave up at most 40 records"), "{repaired}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_passes_a_delete_on_to_a_store_that_was_down_unless_it_may_have_been_cancelled() {
    for (grace, is_final) in [("0s", true), ("1h", false)] {
        let mut source = Source::start(1, grace).await;
        let (all, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
        source.back_up(1, "other").await;
        fs::rename(source.path("backups"), source.path("away")).unwrap();
        let request = source.delete_marked().await;
        wait_until("the other store has the request", WAIT_TIMEOUT, async || {
            objects_containing(&source.path("other"), &format!("\"is_final\":{is_final}")).pop().ok_or_else(String::new)
        })
        .await;
        source.world = TestCluster::start(2, "").await;
        let output = source
            .world
            .command(&["restore", "--from", &url(&source.path("other")), "--to", &source.world.url(1)])
            .await;
        let warns = format!("{output:?}").contains(&format!("repeat them in this one: {request}"));
        assert!(output.status.success() && warns != is_final, "{output:?}");
        if is_final {
            wait_until("the leader's status names the store", WAIT_TIMEOUT, async || {
                let both = [source.world.get(1, "/api/v1/status").await, source.world.get(2, "/api/v1/status").await];
                both.iter()
                    .any(|it| it.text().contains("may lack delete requests"))
                    .then_some(())
                    .ok_or_else(String::new)
            })
            .await;
            // One of them is not the leader.
            source.back_up(1, "other").await;
            source.back_up(2, "other").await;
        }
        fs::rename(source.path("away"), source.path("backups")).unwrap();
        source.wait_for_saved_requests(is_final.into()).await;
        assert_eq!(source.restore(&id).await.0, if is_final { unmarked(&all) } else { all });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_does_not_put_the_records_of_two_days_in_one_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) =
        (Source { world: TestCluster::prepare_single(1), dir }, TestCluster::prepare_single(1));
    tokio::join!(source.world.start_all(), target.start_all());
    // The first segment also has a current record, as in a backfill beside a live sender.
    source.world.store(1, r#"{app="live"}"#, &["line".to_owned()]).await;
    for days_ago in [20, 10, 0] {
        source.store(days_ago).await;
        source.back_up(1, "backups").await;
    }
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &target.url(1)], &[]).await;
    let second_day = format!("{:020}-{:020}.blocks", 2 * EACH + 1, 4 * EACH);
    assert_eq!(files(&target.cluster.nodes[0].data.join("shards"), &second_day).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_backup_does_not_pass_for_the_latest_if_that_is_unreadable() {
    let mut source = Source::start(1, "1h").await;
    let ((first, _), store) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    // Ids order backups only to the second.
    let mut later = Vec::new();
    for _ in 0..2 {
        let floor = later.last().unwrap_or(&first).clone();
        let next = wait_until("a backup has a later id", WAIT_TIMEOUT, async || {
            Some(source.back_up(1, "backups").await.0).filter(|id| id[..16] > floor[..16]).ok_or_else(String::new)
        });
        later.push(next.await);
        source.world = TestCluster::start(1, "").await;
    }
    fs::write(source.path(&format!("backups/backups/{}.json", later[0])), "cut").unwrap();
    let refused = run_failing(&["restore", "--from", &store, "--to", &source.world.url(1)], &[]).await;
    assert!(refused.contains(&format!("backup {} cannot be read, and may be the latest", later[0])), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_names_and_marks_a_damaged_object_of_the_backups() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    fs::remove_file(files(&source.path("tier"), ".blocks").remove(0)).unwrap();
    files(&source.path("backups/segments"), "").iter().for_each(|segment| flip_a_bit(segment));
    let [tier, backups] = ["tier", "backups"].map(|name| url(&source.path(name)));
    let lost = run_failing(&["tier", "repair", &tier, "--node", &source.world.url(1), "--from", &backups], &[]).await;
    assert!(lost.contains("from a copy of that store"), "{lost}");
    assert_eq!(files(&source.path("backups/damaged"), "").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_backup_of_a_replacement_is_neither_verified_nor_restored_by_default() {
    let (mut source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    let ((id, _), store) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    source.restart(lose).await;
    source.back_up(1, "backups").await;
    assert!(run_ok(&["backup", "verify", &store], &[]).await.contains(&format!("{id} is intact")));
    fs::write(source.path(&format!("backups/backups/{id}.json")), "cut short").unwrap();
    run_failing(&["restore", "--from", &store, "--to", &target.url(1)], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_names_the_tier_of_an_abandoned_restore_of_the_same_backup() {
    for is_elsewhere in [false, true] {
        let mut source = Source::start(1, "1h").await;
        let ((id, _), node) = (source.back_up(1, "backups").await, source.world.url(1));
        let [store, tier, other] = ["backups", "tier", "other"].map(|name| url(&source.path(name)));
        let (restore, used) =
            (["restore", "--from", &store, "--backup", &id, "--to", &node], if is_elsewhere { &other } else { &tier });
        source.world.cluster.node(1).kill().unwrap();
        fs::remove_dir_all(source.path("tier")).unwrap();
        source.restart(|data, settings| lose(data, settings).replace(&tier, used).replace("\"1d\"", "\"1s\"")).await;
        run_ok(&restore, &[]).await;
        if !is_elsewhere {
            source.wait_for_status("lacks what the backup's cluster stored there").await;
            source.world.run(&["store", "adopt", &tier, "--node", &node]).await;
        }
        source.wait_until_attachable("80 records").await;
        let report: serde_json::Value =
            serde_json::from_slice(&source.world.get(1, "/api/v1/shards/0/tier").await.body).unwrap();
        if is_elsewhere {
            source.back_up(1, "backups").await;
        }
        source.restart(|data, settings| lose(data, settings).replace(used, &tier)).await;
        run_ok(&restore, &[]).await;
        let status = source.world.run(&["delete", "status", &source.delete_marked().await, "--node", &node]).await;
        assert!(status.contains(&format!("{used}/{}", report["cluster"].as_str().unwrap())), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_lists_the_last_backup_with_records_of_a_cluster_whose_newest_is_empty() {
    let (mut source, target) = tokio::join!(Source::start(1, "0s"), TestCluster::start(1, ""));
    let ((id, _), store) = (source.back_up(1, "backups").await, url(&source.path("backups")));
    source.restart(|_, settings| settings + "[retention]\nage = '1s'\nfree_after = '0s'\n").await;
    source.world.end_waits(1).await;
    source.wait_for_local_segments(|names| names.is_empty() && files(&source.path("tier"), ".blocks").is_empty()).await;
    source.back_up(1, "backups").await;
    let refusal = run_failing(&["restore", "--from", &store, "--to", &target.url(1), "--other-retention"], &[]).await;
    assert!(refusal.contains(&format!("--backup {id}")), "{refusal}");
    run_ok(&["backup", "verify", &store], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offset_of_the_old_cluster_stands_for_the_first_record_that_retention_has_kept() {
    let mut source = Source { world: TestCluster::prepare_single(1), dir: tempfile::tempdir().unwrap() };
    let mut target = TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", "");
    let (old, new) = (source.world.add_kafka_listener(1), target.add_kafka_listener(1));
    tokio::join!(source.world.start_all(), target.start_all());
    source.store(3).await;
    source.back_up(1, "backups").await;
    let position = old.connect().await.produce("orders", 0, &batch_of(None, &["a", "b"])).await.unwrap().unwrap() + 1;
    source.back_up(1, "backups").await;
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &target.url(1)], &[]).await;
    let overtaken = new.connect().await.list_offset("orders", 0, -2).await.unwrap().unwrap() + 1;
    source.world = target;
    source.restart(|_, settings| settings + "[retention]\nage = '2d'\nfree_after = '0s'\n").await;
    source.world.end_waits(1).await;
    source.wait_for_local_segments(|names| names.iter().all(|name| !name.starts_with(&"0".repeat(20)))).await;
    for position in [position, overtaken] {
        let resumed = new.connect().await.fetch("orders", 0, position, Duration::ZERO).await.unwrap().unwrap().messages;
        assert_eq!(resumed.into_iter().map(|message| message.value.unwrap()).collect::<Vec<_>>(), ["a", "b"]);
    }
    let foreign = new.connect().await.fetch("orders", 0, overtaken + (1 << 40), Duration::ZERO).await.unwrap();
    assert_eq!(foreign.err(), Some(44), "POLICY_VIOLATION, after which no client skips to the end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_record_does_not_make_a_restore_store_its_segment_before_older_ones() {
    let (mut source, mut target) = (TestCluster::prepare_single(4), TestCluster::prepare_single(1));
    tokio::join!(source.start_all(), target.start_all());
    let (store, node) = (url(&source.dir.path().join("backups")), source.url(1));
    for days_ago in [10, 5, 0] {
        let mut streams: Vec<_> = (0..16).map(|pod| PushStreamEncoder::new(format!("{{pod=\"{pod}\"}}"))).collect();
        streams.iter_mut().for_each(|stream| stream.push(now() - days_ago * DAY, &format!("age {days_ago}"), []));
        streams[0].push(now() - 25 * DAY, "late", []);
        let mut client = RetryingPushClient::new(source.client.clone(), source.running_urls(), 0, WAIT_TIMEOUT);
        client.push(&encode(&streams)).await.unwrap();
        source.run(&["backup", "run", &store, "--node", &node]).await;
    }
    run_ok(&["restore", "--from", &store, "--to", &target.url(1)], &[]).await;
    let stored = target.get(1, "/api/v1/shards/0/records?limit=100").await.text();
    let mut ages: Vec<_> = stored.split("\"age ").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    ages.dedup();
    assert_eq!(ages, ["10", "5", "0"], "{stored}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_not_resumed_once_other_requests_have_evicted_its_idempotency_keys() {
    let (source, mut target) =
        (Source::start(1, "1h").await, TestCluster::prepare_shards(1, 1, "memory_bytes = '256 MiB'\n", ""));
    target.start_all().await;
    source.back_up(1, "backups").await;
    let restore = ["restore", "--from", &url(&source.path("backups")), "--to", &target.url(1), "--accept-duplicates"];
    run_ok(&restore[..5], &[]).await;
    target.forget_restore_progress().await;
    let (path, mut ids) = ("/api/v1/restore/steps", 0..);
    let resume =
        serde_json::json!({"backup": source.back_up(1, "other").await.0, "step": {"resume": {"since": now()}}});
    while target.post(1, path, "application/json", resume.to_string()).await.status != 409 {
        let documents =
            ids.by_ref().take(5_000).map(|id| format!("{{\"create\":{{\"_id\":\"{id}\"}}}}\n{{\"message\":\"m\"}}\n"));
        target.post(1, "/logs/_bulk", "application/x-ndjson", documents.collect::<String>()).await;
        assert!(ids.start < 2_000_000, "no key was evicted");
    }
    assert!(run_failing(&restore[..5], &[]).await.contains("may no longer deduplicate"));
    run_ok(&restore, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_made_during_an_unfinished_restore_is_restored_only_by_its_name() {
    let (mut source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    let (original, _) = source.back_up(1, "backups").await;
    source.restart(lose).await;
    run_ok(&["restore", "--from", &url(&source.path("backups")), "--to", &source.world.url(1)], &[]).await;
    source.world.forget_restore_progress().await;
    let (partial, _) = source.back_up(1, "other").await;
    let restore = ["restore", "--from", &url(&source.path("other")), "--to", &target.url(1), "--backup", &partial];
    assert!(run_failing(&restore[..5], &[]).await.contains(&format!("unfinished restore of backup {original}")));
    run_ok(&restore, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_not_resumed_with_another_routing() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let mut target = TestCluster::prepare_single(2);
    target.start_all().await;
    let (segments, away) = (source.path("backups/segments"), source.path("away"));
    let restore = ["restore", "--from", &url(&source.path("backups")), "--to", &target.url(1)];
    fs::rename(&segments, &away).unwrap();
    run_failing(&restore, &[]).await;
    fs::rename(&away, &segments).unwrap();
    for (settings, is_refused) in [("routing = 'random'\n", true), ("", false)] {
        target.stop_node(1).await;
        target.cluster.set_cluster_settings(settings).unwrap();
        target.start_node(1).await;
        let output = target.command(&restore).await;
        assert!(output.status.success() != is_refused, "{output:?}");
        assert_eq!(format!("{output:?}").contains("Set it back"), is_refused, "{output:?}");
    }
    assert_eq!(records_of(&target, "api").await, records_of(&source.world, "api").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_group_starts_at_the_beginning_after_an_attachment() {
    let dir = tempfile::tempdir().unwrap();
    let tier = format!("[tier]\nurl = {:?}\nafter = '1s'\n", url(&dir.path().join("tier")));
    let mut source = Source { world: TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", &tier), dir };
    let listener = source.world.add_kafka_listener(1);
    source.world.start_all().await;
    let mut client = listener.connect().await;
    client.produce("orders", 0, &batch_of(None, &["a", "b"])).await.unwrap().unwrap();
    crate::feeds::commit(&mut client, "billing", "orders", 1).await;
    source.wait_until_attachable("2 records").await;
    source.wait_for_description("billing", true).await;
    source.lose_and_attach().await;
    let committed = wait_until("the coordinator answers", WAIT_TIMEOUT, async || {
        listener.connect().await.committed("billing", "orders", 0).await.unwrap().map_err(|code| code.to_string())
    })
    .await;
    let resumed =
        listener.connect().await.fetch("orders", 0, committed, Duration::ZERO).await.unwrap().unwrap().messages;
    assert_eq!(resumed.into_iter().map(|message| message.value.unwrap()).collect::<Vec<_>>(), ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_tenant_limit_waits_for_consumers_if_it_waited_in_the_backup_or_is_merged() {
    let (mut source, mut target) = (TestCluster::prepare_single(1), TestCluster::prepare_single(1));
    let (old, new) = (source.add_kafka_listener(1), target.add_kafka_listener(1));
    tokio::join!(source.start_all(), target.start_all());
    old.connect().await.produce("orders", 0, &batch_of(None, &["unread"])).await.unwrap().unwrap();
    // This records the settings, in case the node has not done so yet.
    source.end_waits(1).await;
    source.run(&["tenant", "set", "fake", "--retention", "1s", "--node", &source.url(1)]).await;
    wait_until("the limit hides the message", WAIT_TIMEOUT, async || {
        source.query(1, r#"{kafka_topic="orders"}"#).await.pop().map_or(Ok(()), Err)
    })
    .await;
    let store = url(&source.dir.path().join("backups"));
    source.run(&["backup", "run", &store, "--node", &source.url(1)]).await;
    run_ok(&["restore", "--from", &store, "--to", &target.url(1)], &[]).await;
    assert_eq!(consume(&mut new.connect().await, "orders", 0).await.unwrap().len(), 1);

    source.end_waits(1).await;
    let store = url(&source.dir.path().join("settled"));
    source.run(&["backup", "run", &store, "--node", &source.url(1)]).await;
    for (flags, messages) in [(&[][..], 0), (&["--merge"], 1)] {
        let mut target = TestCluster::prepare_single(1);
        let listener = target.add_kafka_listener(1);
        target.start_all().await;
        target.end_waits(1).await;
        target.run(&[&["restore", "--from", &store, "--to", &target.url(1)], flags].concat()).await;
        assert_eq!(consume(&mut listener.connect().await, "orders", 0).await.unwrap().len(), messages, "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_attachment_consumers_skip_what_an_old_limit_hid_but_not_what_a_new_one_does() {
    let dir = tempfile::tempdir().unwrap();
    let tier = format!("[tier]\nurl = {:?}\nafter = '1s'\n", url(&dir.path().join("tier")));
    let mut source = Source { world: TestCluster::prepare_shards(1, 1, "[limits]\nhead_age_max = '1s'\n", &tier), dir };
    let (listener, node) = (source.world.add_kafka_listener(1), source.world.url(1));
    source.world.start_all().await;
    source.world.run(&["feed", "create", "api", r#"{service_name="api"}"#, "--node", &node]).await;
    for days_ago in [20, 5] {
        source.store(days_ago).await;
    }
    source.world.run(&["tenant", "set", "fake", "--retention", "10d", "--node", &node]).await;
    source.world.end_waits(1).await;
    source.world.run(&["tenant", "set", "fake", "--retention", "1d", "--node", &node]).await;
    source.wait_until_attachable("80 records").await;
    crate::feeds::commit(&mut listener.connect().await, "marker", "api", 1).await;
    source.wait_for_description("marker", true).await;
    source.lose_and_attach().await;
    source.world.run(&["feed", "create", "api", r#"{service_name="api"}"#, "--node", &node]).await;
    assert_eq!(consume(&mut listener.connect().await, "api", 0).await.unwrap().len(), 2 * EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_stopped_among_its_settings_is_known_to_the_cluster() {
    let (mut wrong, target) = (TestCluster::prepare_single(1), TestCluster::start(1, "").await);
    let listener = wrong.add_kafka_listener(1);
    wrong.start_all().await;
    let mut client = listener.connect().await;
    for group in 0..100 {
        crate::feeds::commit(&mut client, &group.to_string(), "orders", 0).await;
    }
    let (store, node) = (url(&wrong.dir.path().join("backups")), target.url(1));
    wrong.run(&["backup", "run", &store, "--node", &wrong.url(1)]).await;
    let mut restore = std::process::Command::new(crate::harness::MILLPOND);
    let mut restore = restore
        .args(["restore", "--from", &store, "--to", &node])
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(restore.stderr.take().unwrap()));
    assert!(lines.any(|line| line.unwrap().contains("restoring 100 consumer groups")));
    restore.kill().unwrap();
    restore.wait().unwrap();
    let history: RestoreHistory = target.get_decoded(1, RESTORE_PROGRESS_PATH).await;
    assert_eq!(history.restores.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_when_the_age_of_its_target_discards_records() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    for (age, warns) in [("2d", true), ("4d", false)] {
        let mut target = TestCluster::prepare_shards(1, 1, "", &format!("[retention]\nage = '{age}'\n"));
        target.start_all().await;
        let (from, node) = (url(&source.path("backups")), target.url(1));
        let output = target.command(&["restore", "--from", &from, "--node", &node, "--other-retention"]).await;
        let has_warned = String::from_utf8_lossy(&output.stderr).contains("hides and drops");
        assert!(output.status.success() && has_warned == warns, "{output:?}");
    }
}
