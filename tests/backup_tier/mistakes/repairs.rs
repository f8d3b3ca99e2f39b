//! Lost and damaged objects.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_object_is_replaced_after_a_verification_or_by_a_full_backup() {
    let source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    let (backups, segment) = (url(&source.path("backups")), files(&source.path("backups/segments"), "").remove(0));
    let verify = ["backup", "verify", &backups];
    flip_a_bit(&segment);
    run_failing(&verify, &[]).await;
    assert_eq!(uploaded_and_reused(&source.back_up(1, "backups").await.1), (1, 1));
    run_ok(&verify, &[]).await;
    assert_eq!(uploaded_and_reused(&source.back_up(1, "backups").await.1), (0, 2));
    flip_a_bit(&segment);
    run_ok(&["backup", "run", &backups, "--full", "--node", &source.world.url(1)], &[]).await;
    run_ok(&verify, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_deletes_and_backups_work_again_once_a_lost_object_is_given_up() {
    let source = Source::start(3, "0s").await;
    let (tier, node) = (url(&source.path("tier")), source.world.url(2));
    fs::remove_file(files(&source.path("tier"), ".blocks").remove(0)).unwrap();
    let repair = ["tier", "repair", &tier, "--node", &node, "--accept-data-loss"];
    assert!(run_failing(&repair[..5], &[]).await.contains("--accept-data-loss"));
    let mount_point = tempfile::tempdir().unwrap();
    let from_nowhere = [&repair[..], &["--from", mount_point.path().to_str().unwrap()]].concat();
    assert!(run_failing(&from_nowhere, &[]).await.contains("check its mount"));
    assert!(run_ok(&repair, &[]).await.contains("gave up at most 40 records"));
    assert!(run_ok(&repair[..5], &[]).await.contains("the tier is intact"));
    let recent = records_of(&source.world, "api").await;
    assert_eq!(recent.len(), 2 * EACH);
    source.delete_marked().await;
    source.wait_for_request("the request is done", is_done).await;
    assert_eq!(source.restore(&source.back_up(1, "backups").await.0).await.0, unmarked(&recent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_takes_neither_a_copy_for_the_tier_nor_a_foreign_store_for_its_backups() {
    let (source, stranger) = (Source::start(1, "1h").await, Source::start(1, "1h").await);
    source.back_up(1, "backups").await;
    stranger.back_up(1, "backups").await;
    let (other, node) = (source.path("other"), source.world.url(1));
    copy_dir(&source.path("tier"), &other);
    fs::remove_file(files(&other, ".blocks").remove(0)).unwrap();
    let [tier, copy, backups] = ["tier", "other", "backups"].map(|name| url(&source.path(name)));
    let repair = ["tier", "repair", &copy, "--from", &backups, "--node", &node];
    assert!(source.world.run_failing(&repair).await.contains("Mount the tier here"));
    fs::rename(source.path("tier"), source.path("away")).unwrap();
    assert!(source.world.run_failing(&repair).await.contains("create or mount it"), "the node cannot read its tier");
    assert!(
        source.world.run_failing(&[&repair[..], &["--dry-run"]].concat()).await.contains("only the copy is checked")
    );
    assert!(files(&other, ".blocks").is_empty());

    fs::rename(source.path("away"), source.path("tier")).unwrap();
    fs::remove_file(files(&source.path("tier"), ".blocks").remove(0)).unwrap();
    let foreign = url(&stranger.path("backups"));
    let refusal = source
        .world
        .run_failing(&["tier", "repair", &tier, "--from", &foreign, "--accept-data-loss", "--node", &node])
        .await;
    assert!(refusal.contains("no backups of this cluster") && refusal.contains(&backups), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_given_up_until_every_backup_store_was_searched() {
    let source = Source::start(1, "1h").await;
    let original = records_of(&source.world, "api").await;
    source.back_up(1, "backups").await;
    source.back_up(1, "other").await;
    let lost = files(&source.path("tier"), ".blocks").into_iter().chain(files(&source.path("backups/segments"), ""));
    lost.for_each(|path| fs::remove_file(path).unwrap());
    let ([tier, backups, other], node) =
        (["tier", "backups", "other"].map(|name| url(&source.path(name))), source.world.url(1));
    let repair = ["tier", "repair", &tier, "--accept-data-loss", "--node", &node, "--from", &backups, "--from", &other];
    assert!(run_failing(&repair[..8], &[]).await.contains(&format!("add `--from {other}`")));
    assert!(run_ok(&repair, &[]).await.contains("rebuilt 1 object"));
    assert_eq!(records_of(&source.world, "api").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_that_is_given_up_keeps_what_an_older_backup_has_unless_records_were_erased_since() {
    for erases in [false, true] {
        let mut source = Source::start(1, "0s").await;
        source.back_up(1, "backups").await;
        source.store(0).await;
        source.wait_for_local_segments(|names| names.iter().any(|name| name.contains("0119."))).await;
        if erases {
            source.delete_marked().await;
            source.wait_for_request("the request is done", is_done).await;
        }
        let first = files(&source.path("tier"), "");
        source.restart(|_, settings| settings.replace("after = \"1d\"", "after = \"1s\"")).await;
        source.wait_for_local_segments(<[String]>::is_empty).await;
        let mut later = bundles(&source.path("tier")).into_keys().filter(|path| !first.contains(path));
        fs::remove_dir_all(later.next().unwrap().parent().unwrap()).unwrap();
        let ([tier, backups], node) = (["tier", "backups"].map(|name| url(&source.path(name))), source.world.url(1));
        let repair = ["tier", "repair", &tier, "--node", &node, "--from", &backups, "--accept-data-loss"];
        let (refusal, records) =
            if erases { ("from before the last erasure", EACH) } else { ("offsets 80 to 119", 2 * EACH) };
        let refused = run_failing(&repair[..7], &[]).await;
        assert!(refused.contains(refusal), "{refused}");
        // This request cannot finish before the repair, and then also erases what that has put back.
        let request = source.delete_marked().await;
        source.wait_for_request("it is erasing", |it| it.id == request && it.stage != DeleteStageReport::Hidden).await;
        run_ok(&repair, &[]).await;
        source.wait_for_request("it is done", |it| it.id == request && is_done(it)).await;
        let kept = records_of(&source.world, "api").await;
        assert!(kept.len() == records && kept == unmarked(&kept), "{kept:?}");
    }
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
