//! Delete requests that only the old tier has, when that is mounted after the restore.

use super::*;

impl Source {
    /// Starts a cluster whose store `offsite` has a backup, and gets none of its requests.
    async fn with_offsite_copy(grace: &str) -> Self {
        let source = Self::start(1, grace).await;
        source.back_up(1, "backups").await;
        copy_dir(&source.path("backups"), &source.path("offsite"));
        source
    }

    /// Also returns the request, and the number of records that it has left.
    async fn restored_without_finished_request() -> (Self, String, usize) {
        let mut source = Self::with_offsite_copy("0s").await;
        let finished = source.delete_marked().await;
        source.wait_for_request("the request is done", is_done).await;
        let kept = records_of(&source.world, "api").await.len();
        source.lose_and_unmount_tier().await;
        source.restore_offsite().await;
        (source, finished, kept)
    }

    fn lose_queries(&self) {
        fs::remove_dir_all(self.path("backups/deletes")).unwrap();
    }

    /// Tiers the restored records into the mount point, as if the old tier were lost.
    async fn tier_anew(&mut self) {
        self.restart(|_, settings| settings.replace("after = \"1d\"", "after = '1s'")).await;
        self.change_store(&["adopt", &url(&self.path("tier"))]).await.unwrap();
        self.wait_until_attachable("80 records").await;
    }

    async fn lose_and_unmount_tier(&mut self) {
        self.restart(lose).await;
        fs::rename(self.path("tier"), self.path("share")).unwrap();
        fs::create_dir_all(self.path("tier")).unwrap();
        self.restart(|_, settings| settings.replace("grace = \"1h\"", "grace = '0s'")).await;
    }

    async fn restore_offsite(&self) {
        run_ok(&["restore", "--from", &url(&self.path("offsite")), "--to", &self.world.url(1), "--merge"], &[]).await;
    }

    async fn mount_tier_with(&self, requests: &[&String]) {
        fs::rename(self.path("share"), self.path("tier")).unwrap();
        for id in requests {
            self.wait_for_request("the request is held", |request| request.id == **id).await;
        }
    }

    /// Stores a record that the requests match.
    async fn backfill(&self) {
        let stream =
            serde_json::json!({ "stream": { "service_name": "api" }, "values": [[(now() - DAY).to_string(), MARKER]] });
        let body = serde_json::json!({ "streams": [stream] }).to_string();
        assert_eq!(self.world.post(1, "/loki/api/v1/push", "application/json", body).await.status, 204);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_requests_hide_only_restored_records_until_they_are_decided() {
    let mut source = Source::with_offsite_copy("1h").await;
    let (cancelled, confirmed) = (source.delete_marked().await, source.delete_marked().await);
    let kept = records_of(&source.world, "api").await.len() + 1;
    source.wait_for_description(&confirmed, true).await;
    source.lose_and_unmount_tier().await;
    source.restore_offsite().await;
    source.backfill().await;

    source.mount_tier_with(&[&cancelled, &confirmed]).await;
    source.wait_for_status("now hidden but not erased").await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept);
    source.back_up(1, "later").await;
    let (other, node) = (TestCluster::start(1, "").await, source.world.url(1));
    let refusal = run_failing(&["restore", "--from", &url(&source.path("later")), "--to", &other.url(1)], &[]).await;
    assert!(refusal.contains("--later-deletes") && refusal.contains(&cancelled), "{refusal}");

    run_ok(&["delete", "confirm", &confirmed, "--node", &node], &[]).await;
    run_ok(&["delete", "status", &confirmed, "--wait", "--node", &node], &[]).await;
    // Without a grace period, this succeeds only if the request is still held.
    run_ok(&["delete", "cancel", &cancelled, "--node", &node], &[]).await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_request_is_not_confirmed_unasked_if_senders_wrote_before_the_restore_ended() {
    let mut source = Source::with_offsite_copy("1h").await;
    let request = source.delete_marked().await;
    source.wait_for_description(&request, true).await;
    source.lose_and_unmount_tier().await;
    source.backfill().await;
    source.restore_offsite().await;
    source.mount_tier_with(&[&request]).await;
    let confirm = ["delete", "confirm", &request, "--node", &source.world.url(1), "--accept-data-loss"];
    let refusal = run_failing(&confirm[..5], &[]).await;
    assert!(refusal.contains("would also erase"), "{refusal}");
    source.back_up(1, "later").await;
    let other = TestCluster::start(1, "").await;
    let restore = ["restore", "--from", &url(&source.path("later")), "--to", &other.url(1), "--later-deletes", "apply"];
    assert!(run_failing(&restore, &[]).await.contains("would be left out too"));
    run_ok(&confirm, &[]).await;
    source.wait_for_request("the request is done", is_done).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_restore_applies_a_missed_request_only_to_the_records_of_the_first() {
    let mut source = Source::with_offsite_copy("1h").await;
    let request = source.delete_marked().await;
    let kept = records_of(&source.world, "api").await.len() + 1;
    source.wait_for_description(&request, true).await;
    source.lose_and_unmount_tier().await;
    source.restore_offsite().await;
    source.backfill().await;
    source.back_up(1, "later").await;
    source.restart(lose).await;
    source.mount_tier_with(&[]).await;
    let (later, node) = (url(&source.path("later")), source.world.url(1));
    run_ok(&["restore", "--from", &later, "--to", &node, "--later-deletes", "apply"], &[]).await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_range_of_a_finished_request_is_neither_read_nor_restored_until_it_is_repeated() {
    let (source, finished, kept) = Source::restored_without_finished_request().await;
    source.lose_queries();
    source.mount_tier_with(&[&finished]).await;
    source.wait_for_status("whose query is gone").await;

    let (other, node) = (TestCluster::start(1, "").await, source.world.url(1));
    let refusal = run_failing(&["search", MARKER, "--since", "30d", "--node", &node], &[]).await;
    assert!(refusal.contains("has brought back deleted records"), "{refusal}");
    let path = "/loki/api/v1/labels";
    assert_eq!(source.world.get(1, &format!("{path}?since=30d")).await.status, 422);
    assert_eq!(source.world.get(1, &format!("{path}?start={}&end={}", now(), now() + DAY)).await.status, 200);
    let refusal = run_failing(&["delete", "confirm", &finished, "--accept-data-loss", "--node", &node], &[]).await;
    assert!(refusal.contains("is gone; repeat it"), "{refusal}");
    source.back_up(1, "later").await;
    let restore = ["restore", "--from", &url(&source.path("later")), "--to", &other.url(1), "--later-deletes", "apply"];
    let refusal = run_failing(&restore, &[]).await;
    assert!(refusal.contains(&format!("brings their records back: {finished}")), "{refusal}");

    source.backfill().await;
    let query = format!("{{service_name=`api`}} |= `{MARKER}`");
    let confirm = |query| ["delete", "confirm", &finished, "--query", query, "--node", &node];
    assert!(run_failing(&confirm("{"), &[]).await.contains("parse error"));
    run_ok(&confirm("{service_name=`api`}"), &[]).await;
    assert_eq!(records_of(&source.world, "api").await.len(), 1);
    run_ok(&confirm(&query), &[]).await;
    run_ok(&["delete", "confirm", &finished, "--node", &node], &[]).await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept + 1);
    assert!(run_failing(&confirm("{app=`other`}"), &[]).await.contains("cannot be changed"));
    source.wait_for_request("the repeated request is done", is_done).await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finished_request_gets_its_query_from_the_original_backup_store() {
    let (source, finished, kept) = Source::restored_without_finished_request().await;
    source.backfill().await;
    source.mount_tier_with(&[&finished]).await;
    assert_eq!(records_of(&source.world, "api").await.len(), kept + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_restore_continues_the_search_of_the_first() {
    let (mut source, finished, _) = Source::restored_without_finished_request().await;
    source.back_up(1, "later").await;
    source.restart(lose).await;
    let restore = ["restore", "--from", &url(&source.path("later")), "--to", &source.world.url(1)];
    run_ok(&restore, &[]).await;
    source.mount_tier_with(&[&finished]).await;
    source.restart(lose).await;
    assert!(run_failing(&restore, &[]).await.contains(&finished));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_continues_the_search_of_a_restore_and_its_backups_do_not_pass_for_complete() {
    let (mut source, finished, _) = Source::restored_without_finished_request().await;
    source.lose_queries();
    source.tier_anew().await;
    source.lose_and_attach().await;
    copy_dir(&source.path("share"), &source.path("tier"));
    source.restart(|_, settings| settings).await;
    source.wait_for_status("whose query is gone").await;
    source.back_up(1, "later").await;
    let other = TestCluster::start(1, "").await;
    let refusal = run_failing(&["restore", "--from", &url(&source.path("later")), "--to", &other.url(1)], &[]).await;
    assert!(refusal.contains(&format!("brings their records back: {finished}")), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tier_of_a_drill_does_not_pass_for_the_old_tier() {
    let (mut source, finished, _) = Source::restored_without_finished_request().await;
    source.tier_anew().await;
    source.restart(lose).await;
    source.restore_offsite().await;
    copy_dir(&source.path("share"), &source.path("tier"));
    source.restart(|_, settings| settings).await;
    source.wait_for_request("the request is held", |request| request.id == finished).await;
}
