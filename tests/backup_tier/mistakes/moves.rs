//! Stores that were moved or copied.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_move_only_to_complete_copies_and_deletes_follow_them() {
    let mut source = Source::start(1, "0s").await;
    let (original, _) = (records_of(&source.world, "api").await, source.back_up(1, "old-backups").await);
    let [tier, new, old_backups, backups] =
        ["tier", "new-tier", "old-backups", "backups"].map(|name| url(&source.path(name)));
    copy_dir(&source.path("old-backups"), &source.path("backups"));
    let (id, _) = source.back_up(1, "old-backups").await;
    source.assert_refused(&["move", &old_backups, &backups], "lacks the latest changes").await;
    copy_dir(&source.path("old-backups"), &source.path("backups"));
    std::os::unix::fs::symlink(source.path("old-backups"), source.path("alias")).unwrap();
    source.assert_refused(&["move", &old_backups, &url(&source.path("alias"))], "the same store").await;
    let mut link = std::process::Command::new("cp");
    assert!(link.arg("-rs").args([source.path("old-backups"), source.path("links")]).status().unwrap().success());
    source.assert_refused(&["move", &old_backups, &url(&source.path("links"))], "the same store").await;
    source.assert_refused(&["move", &old_backups, &format!("{old_backups}/new")], "inside the original").await;
    // A backup that was made to the copy does not count as an object that the original has removed.
    source.back_up(1, "backups").await;
    source.change_store(&["move", &old_backups, &backups]).await.unwrap();

    source.restart(|_, settings| settings.replace(&tier, &new)).await;
    std::os::unix::fs::symlink(source.path("tier"), source.path("new-tier")).unwrap();
    source.assert_refused(&["move", &tier, &new], "the same store").await;
    fs::remove_file(source.path("new-tier")).unwrap();
    let own = files(&source.path("tier"), ".blocks")[0].ancestors().nth(3).unwrap().to_owned();
    let link = source.path("new-tier").join(own.file_name().unwrap());
    fs::create_dir(source.path("new-tier")).unwrap();
    copy_dir(&source.path("tier/owners"), &source.path("new-tier/owners"));
    std::os::unix::fs::symlink(own, &link).unwrap();
    source.assert_refused(&["move", &tier, &new], "the same store").await;
    fs::remove_file(link).unwrap();
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    fs::remove_file(files(&source.path("new-tier"), ".blocks").remove(0)).unwrap();
    source.assert_refused(&["move", &tier, &new], "lacks 1 of the tier's objects").await;
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    fs::write(files(&source.path("new-tier"), ".blocks").remove(0), "cut short").unwrap();
    source.assert_refused(&["move", &tier, &new], "copy everything again").await;
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    let stale = files(&source.path("new-tier"), ".blocks")[0].parent().unwrap().with_file_name("erased");
    copy_dir(files(&source.path("tier"), ".blocks")[0].parent().unwrap(), &stale);
    source.assert_refused(&["move", &tier, &new], "the original no longer has").await;
    fs::remove_dir_all(stale).unwrap();
    source.change_store(&["move", &tier, &new]).await.unwrap();
    let before = contents(&source.path("tier"));

    let request = source.delete_marked().await;
    let status = source.world.run(&["delete", "status", &request, "--wait", "--node", &source.world.url(1)]).await;
    let former = status.split([' ', ';']).find(|word| word.starts_with(&tier)).unwrap();
    source.assert_refused(&["adopt", former], "remove it yourself").await;
    assert!(contents(&source.path("tier")) == before && containing(&source.path("new-tier"), MARKER).is_empty());
    fs::remove_dir_all(source.path("tier")).unwrap();
    assert_eq!(records_of(&source.world, "api").await, unmarked(&original));
    assert_eq!(source.restore(&id).await.0, unmarked(&original));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_names_the_former_tier_that_a_move_has_copied() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.restart(lose).await;
    let (old, node) = (files(&source.path("tier"), ".blocks").remove(0), source.world.url(1));
    let [tier, moved, backups] = ["tier", "moved", "backups"].map(|name| url(&source.path(name)));
    run_ok(&["restore", "--from", &backups, "--to", &node], &[]).await;
    let tiered = files(&source.path("tier"), ".blocks").len();
    source.restart(|_, settings| settings.replace("after = \"1d\"", "after = \"1s\"")).await;
    // A node that has not sealed its records yet has no local segments either.
    source.wait_for_local_segments(|_| files(&source.path("tier"), ".blocks").len() > tiered).await;
    source.wait_for_local_segments(<[String]>::is_empty).await;
    source.restart(|_, settings| settings.replace(&tier, &moved)).await;
    copy_dir(&source.path("tier"), &source.path("moved"));
    source.change_store(&["move", &tier, &moved]).await.unwrap();
    let status = source.world.run(&["delete", "status", &source.delete_marked().await, "--node", &node]).await;
    assert!(status.contains(&url(old.ancestors().nth(3).unwrap()).replace(&tier, &moved)), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_store_that_is_one_change_old_does_not_pass_for_it() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    copy_dir(&source.path("backups"), &source.path("older"));
    source.back_up(1, "backups").await;
    fs::rename(source.path("backups"), source.path("current")).unwrap();
    fs::rename(source.path("older"), source.path("backups")).unwrap();
    assert!(source.refused_backup().await.contains("it is an older copy"));
    source.change_store(&["adopt", &url(&source.path("backups"))]).await.unwrap();
    source.back_up(1, "backups").await;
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
    source.change_store(&["adopt", &former, "--accept-data-loss"]).await.unwrap();
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    source.restart(|_, settings| settings.replace(&old, &new)).await;
    copy_dir(&source.path("tier"), &source.path("new-tier"));
    source.change_store(&["move", &old, &new]).await.unwrap();
    let status = source.world.run(&["delete", "status", &source.delete_marked().await, "--node", &node]).await;
    assert!(status.contains(&former.replace(&old, &new)), "{status}");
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
