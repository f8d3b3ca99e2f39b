//! Clusters that have attached the tier of another.

use millpond_core::cluster::Marker;

use super::*;

impl Source {
    /// Attaches the tier to another data directory while the cluster runs.
    async fn attach_standby(&mut self) {
        self.wait_until_attachable("40 records").await;
        let standby = self.world.cluster.node(1).data.with_extension("old");
        let attach = ["store", "attach", "--config", &self.world.path_of("node-1.toml"), "--data"];
        self.world.run(&[&attach[..], &[standby.to_str().unwrap()]].concat()).await;
    }

    async fn wait_for_held_request(&self) {
        let saved = self.path("backups/deletes");
        wait_until("the store's only request is held", WAIT_TIMEOUT, async || {
            let counts = [files(&saved, ".json").len(), objects_containing(&saved, &i64::MAX.to_string()).len()];
            if counts == [1, 1] { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .await;
    }

    pub(super) async fn wait_for_description(&self, request: &str, is_named: bool) {
        let holds = async || {
            // An unfinished file does not describe a request, but must not keep one either.
            let found = if is_named { objects_containing } else { containing }(&self.path("tier"), request);
            if found.is_empty() == is_named { Err(format!("{found:?}")) } else { Ok(()) }
        };
        wait_until("the tier describes the change", WAIT_TIMEOUT, holds).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_of_an_old_backup_asks_about_a_request_that_an_attached_cluster_has_cancelled() {
    let mut source = Source::start(1, "1h").await;
    let (original, (id, _)) = (records_of(&source.world, "api").await, source.back_up(1, "backups").await);
    let request = source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    source.wait_until_attachable(&request).await;
    source.wait_until_attachable("40 records").await;
    source.lose_and_attach().await;
    source.change_store(&["adopt", &url(&source.path("tier"))]).await.unwrap();
    source.world.run(&["delete", "cancel", &request, "--node", &source.world.url(1)]).await;
    source.wait_for_held_request().await;
    for (choice, expected) in [("apply", unmarked(&original)), ("ignore", original)] {
        let (other, backups) = (TestCluster::start(1, "").await, url(&source.path("backups")));
        let restore =
            ["restore", "--from", &backups, "--backup", &id, "--to", &other.url(1), "--later-deletes", choice];
        let refusal = run_failing(&restore[..7], &[]).await;
        assert!(refusal.contains(&request) && refusal.contains("only a drill cancelled"), "{refusal}");
        run_ok(&restore, &[]).await;
        assert_eq!(records_of(&other, "api").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tier_that_is_attached_on_a_host_whose_clock_is_ahead_keeps_its_records() {
    let mut source = Source::start(1, "1h").await;
    source.restart(|_, settings| settings + "\n[retention]\nage = '30d'\n").await;
    source.world.run(&["store", "expire", "-y", "--node", &source.world.url(1)]).await;
    source.wait_until_attachable("40 records").await;
    // A dry run gets this far only once the tier describes the new retention.
    source.wait_until_attachable("nothing was attached").await;
    source.world.shift_clock(1, 60 * 24 * 3_600);
    source.lose_and_attach().await;
    wait_until("retention waits", WAIT_TIMEOUT, async || {
        let doctor = source.world.command(&["doctor", "--node", &source.world.url(1)]).await;
        let text = String::from_utf8(doctor.stdout).unwrap();
        if text.contains("the cluster's time jumped") { Ok(()) } else { Err(text) }
    })
    .await;
    source.world.shift_clock(1, 0);
    source.restart(|_, settings| settings).await;
    assert_eq!(records_of(&source.world, "api").await.len(), 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_in_an_attached_cluster_reaches_the_backup_that_its_predecessor_restored() {
    let mut source = Source::start(1, "1h").await;
    let (first, _) = source.back_up(1, "backups").await;
    let [backups, tier, second] = ["backups", "tier", "second"].map(|name| url(&source.path(name)));
    source.restart(|data, settings| lose(data, settings).replace(&tier, &second).replace("\"1d\"", "\"1s\"")).await;
    let node = source.world.url(1);
    run_ok(&["restore", "--from", &backups, "--to", &node], &[]).await;
    source.wait_until_attachable("80 records").await;
    source.lose_and_attach().await;
    let (before, request) = (contents(&source.path("backups")), source.delete_marked().await);
    assert!(source.world.run(&["delete", "status", &request, "--node", &node]).await.contains(&first));
    assert!(contents(&source.path("backups")) == before);
    source.change_store(&["adopt", &second]).await.unwrap();
    source.wait_for_saved_requests(1).await;
    assert!(source.world.run(&["delete", "status", &request, "--node", &node]).await.contains(&first));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attached_cluster_does_not_silently_give_up_undescribed_records() {
    let mut source = Source::start(1, "1h").await;
    source.wait_until_attachable("40 records").await;
    source.lose_and_attach().await;
    let (tier, segment) = (url(&source.path("tier")), files(&source.path("tier"), ".blocks").remove(0));
    fs::copy(&segment, segment.with_file_name(format!("{:020}-{:020}.blocks", 40, 79))).unwrap();
    source.assert_refused(&["adopt", &tier], "up to 40 records").await;
    source.change_store(&["adopt", &tier, "--accept-data-loss"]).await.unwrap();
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
    let marker = stored_objects(&mount.join("owners")).remove(0);
    let ahead = Marker { sequence: (now() + 365 * DAY).cast_unsigned(), nonce: 1, interval: 0 };
    fs::copy(&marker, marker.with_file_name(ahead.to_string())).unwrap();
    fail_to_adopt_tier(&source).await;
    source.change_store(&["adopt", &url(&mount)]).await.unwrap();
    source.world.run(&["tier", "repair", &url(&mount), "--node", &source.world.url(1)]).await;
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
    source.wait_for_held_request().await;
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
        if is_mounted {
            source.lose_and_attach().await;
        } else {
            source.lose_and_attach_without_deletes().await;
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
        source.wait_for_held_request().await;
    }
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
    source.lose_and_attach_without_deletes().await;
    assert_eq!(records_of(&source.world, "api").await.len(), 2 * EACH);

    let request = source.delete_marked().await;
    source.back_up(1, "backups").await;
    source.wait_until_attachable(&request).await;
    source.lose_and_attach_without_deletes().await;
    source.assert_refused(&["adopt", &tier], &request).await;
    source.change_store(&["adopt", &tier, "--later-deletes", "apply"]).await.unwrap();
    assert_eq!(records_of(&source.world, "api").await.len(), EACH);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_remembers_the_requests_that_a_restore_has_applied() {
    let mut source = Source::start(1, "1h").await;
    source.back_up(1, "backups").await;
    source.delete_marked().await;
    source.wait_for_saved_requests(1).await;
    let ([backups, tier], node) = (["backups", "tier"].map(|name| url(&source.path(name))), source.world.url(1));
    source.restart(|data, settings| lose(data, settings).replace("\"1d\"", "\"1s\"")).await;
    let old = files(&source.path("tier"), ".blocks").remove(0);
    run_ok(&["restore", "--from", &backups, "--to", &node], &[]).await;
    fs::remove_dir_all(old.ancestors().nth(3).unwrap()).unwrap();
    source.wait_until_attachable("40 records").await;
    source.lose_and_attach().await;
    source.change_store(&["adopt", &tier]).await.unwrap();
    let (id, _) = source.back_up(1, "backups").await;
    assert_eq!(source.restore(&id).await.0.len(), 2 * EACH);
}
