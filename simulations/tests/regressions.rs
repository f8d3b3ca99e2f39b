//! Replays saved simulation cases (plans) that exposed bugs. Each test describes its bug and the fix.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn path_of(plan: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("plans").join(plan)
}

/// Replays a plan in a child process, and asserts its exit code.
#[track_caller]
fn assert_replay_exits_with(path: &Path, code: i32) {
    let output = Command::new(env!("CARGO_BIN_EXE_millpond-simulations")).arg("replay").arg(path).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(code), "{}: {stdout}", path.display());
}

#[track_caller]
fn assert_plan_passes(plan: &str) {
    assert_replay_exits_with(&path_of(plan), 0);
}

/// Asserts that the plan with a planted bug's name passes, and violates an invariant with that bug.
#[track_caller]
fn assert_plan_detects(mutant: &str) {
    let path = path_of(&format!("{mutant}.json"));
    assert_replay_exits_with(&path, 0);
    // Release builds have no planted bugs.
    if cfg!(debug_assertions) {
        let mut plan: serde_json::Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        plan["mutant"] = mutant.into();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, plan.to_string()).unwrap();
        assert_replay_exits_with(file.path(), 1);
    }
}

/// Bug (seed 7): a tail had not opened 30 seconds after the last fault. A shard's response spanned several frames, which were reordered.
/// The link dropped the message silently, so the call blocked until its deadline a minute later. Replacing a connection before the peer is
/// suspected loses frames in the same way.
///
/// Fix: both ends count lost frames and report them in the next heartbeat, and calls in flight fail immediately so they can be retried. The
/// plan is shrunk from seed 53 with the bug reinjected: one short partition on a link that stays up.
#[test]
fn a_lost_response_fails_the_call_before_its_deadline() {
    assert_plan_passes("lost-answer.json");
}

/// Bug (seed 682): a node answered no queries for a minute after a tail was opened. A tail reads its backlog from several shards
/// concurrently, and completed one shard's truncated result before polling the next shard's read. One of the unpolled reads held the only
/// query worker slot, which the truncated read was waiting for.
///
/// Fix: each shard is read by its own task.
#[test]
fn an_unpolled_read_does_not_hold_a_worker_slot() {
    assert_plan_passes("starved-turn.json");
}

/// Bug (seed 419): a tail never opened, because a lost request went undetected. Frames that had been counted as lost arrived late and were
/// subtracted from the cumulative loss count, so the next real loss only restored the earlier count.
///
/// Fix: each heartbeat interval is evaluated exactly once.
#[test]
fn late_frames_do_not_hide_a_later_loss() {
    assert_plan_passes("late-frame.json");
}

/// Bug (seed 7): a move was never confirmed although the new replica had caught up. A leader resets its set of active followers at each
/// quorum check, by default every tenth tick. The replica also reported that set every tenth tick, so it was always empty if the two
/// coincided.
///
/// Fix: the set is remembered at the quorum check. The same seed also found the bug of `leased-for-nobody.json`.
#[test]
fn active_followers_are_reported_right_after_a_quorum_check() {
    assert_plan_passes("nobody-active.json");
}

/// Bug (seed 3): two nodes transferred a shard's leadership back and forth every second, and its move never finished. The replica being
/// removed handed over leadership, but got it back because the shard map still preferred it.
///
/// Fix: a replica that is being removed is never the preferred leader.
#[test]
fn leadership_does_not_return_to_a_replica_being_removed() {
    assert_plan_passes("leader-that-goes.json");
}

/// Bug (seed 5): a node could not take a new replica of a shard for two minutes after dropping the previous one, because the old files were
/// still leased by a finished transfer.
///
/// Fix: only transfers that keep sending requests hold the files of a removed replica.
#[test]
fn a_finished_transfer_does_not_block_a_new_replica_of_the_same_shard() {
    assert_plan_passes("leased-for-nobody.json");
}

/// Bug (seed 61): a wiped node stayed empty after its new data directory was accepted. The metadata leader had joined later and was not in
/// the node's cluster file, so the node ignored its frames.
///
/// Fix: node addresses come from the cluster membership.
#[test]
fn a_joining_node_accepts_a_leader_missing_from_its_cluster_file() {
    assert_plan_passes("leader-not-configured.json");
}

/// Bug (seed 1659): a shard had two surplus replicas, and a live one was being removed. In the same second another of the three was lost
/// permanently, but still counted as active when the move was confirmed. The target configuration had no majority, so the move stalled.
/// Confirmed moves are never cancelled and a shard has one move at a time, so the lost replica was never replaced.
///
/// Fix: a stalled removal also removes the dead replica, and a move is not confirmed unless the remaining replicas respond.
#[test]
fn a_removal_stalled_by_a_dead_replica_removes_that_replica_too() {
    assert_plan_passes("removal-that-stands.json");
}

/// Bug (seed 88): a node whose clock was hours behind treated valid syslog timestamps as wrong and replaced them.
///
/// Fix: the clocks of the majority decide, as for every other protocol.
#[test]
fn one_wrong_clock_does_not_replace_syslog_timestamps() {
    assert_plan_passes("syslog-dated-by-one-clock.json");
}

/// Bug (seed 97): a non-member blocked a journald upload for a minute, so the sender never tried another node.
///
/// Fix: a non-member rejects the upload immediately.
#[test]
fn a_non_member_does_not_block_a_sender_that_can_retry() {
    assert_plan_passes("held-outside.json");
}

/// Bug (seed 1660): records were stored twice. The leader's clock was 47 hours ahead and both its peers died, so it timestamped an entry
/// with its own clock. When the peers returned, the entry was committed and expired all idempotency keys.
///
/// Fix: the last clock readings of unreachable peers still count.
#[test]
fn a_leader_that_loses_its_peers_does_not_trust_its_wrong_clock() {
    assert_plan_passes("leader-alone-with-its-clock.json");
}

/// Bug in the simulation (seed 1779): the last query failed on one shard, and the memory leak check ran while another node was still
/// executing its part.
///
/// Fix: the check waits for the cancellation to reach all nodes.
#[test]
fn the_memory_check_waits_until_a_failed_query_is_cancelled_everywhere() {
    assert_plan_passes("part-of-a-failed-query.json");
}

/// Bug in the simulation (seed 459): the run hung when a stale node refused a revoked token. The coverage counter for that was not listed,
/// and the resulting panic deadlocked the observer.
///
/// Fix: the counter is listed, and the observer is unlocked before it panics.
#[test]
fn a_stale_node_that_refuses_a_revoked_token_does_not_hang_the_simulation() {
    assert_plan_passes("revoked-token-on-a-stale-node.json");
}

/// Bug (seed 28): a search that waited for a new cluster to form was told to finish an upgrade. The cluster's version is set by the entry
/// after the one that forms it.
///
/// Fix: a node waits briefly for the version before it refuses a search.
#[test]
fn a_search_waits_for_the_version_of_a_new_cluster() {
    assert_plan_passes("search-before-the-version-is-raised.json");
}

/// Bug (seed 400): objects stayed in the tier for a day. A former leader went on with its upload after the new leader had swept the shard.
///
/// Fix: an upload stops when its node loses the leadership, and a new leader sweeps again once the last request must have ended.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn the_upload_of_a_former_leader_leaves_no_orphans() {
    assert_plan_passes("upload-of-a-former-leader.json");
}

/// Bug (seed 51): an installed snapshot had an outdated hash for a local segment, which the eraser had rewritten during the transfer.
///
/// Fix: the installation takes the entries of reused segments from the newest local snapshot, under the directory's lock.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_segment_that_is_erased_during_a_transfer_is_installed_with_its_new_hash() {
    assert_plan_passes("erased-during-a-transfer.json");
}

/// Bug in a check (seed 16570573): a full disk stopped an erasure between its two renames, and the check blamed the next transfer for the
/// outdated entry.
///
/// Fix: it compares with the previous snapshot.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_transfer_is_not_blamed_for_an_entry_that_an_interrupted_erasure_left_outdated() {
    assert_plan_passes("erasure-interrupted-before-a-transfer.json");
}

/// Bug in a check (seed 16570572): a node was wiped while its duplicate was replaying its log, whose events passed for the wiped node's.
///
/// Fix: participation is not judged until the duplicate has been turned away.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_duplicate_of_a_wiped_node_is_turned_away() {
    assert_plan_passes("duplicate-of-a-wiped-node.json");
}

/// Bug (seed 48): an evaluation that was made up for saw the alerts of a later one, and stored a reminder with nothing to send.
///
/// Fix: only the last evaluation reminds.
#[test]
fn a_catch_up_stores_no_empty_reminder() {
    assert_plan_passes("reminder-during-a-catch-up.json");
}

/// Bug (seed 56): the evaluator took the time from a clock that had jumped back, so Alertmanager got an alert that had already ended.
///
/// Fix: the end follows the latest clock, and the start of the alert.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_clock_that_is_behind_does_not_end_an_alert() {
    assert_plan_passes("alert-ended-by-a-slow-clock.json");
}

/// Bug (seed 940030): a node that could not write its registry to a full disk reported a damaged data directory. Later in the
/// plan, with that node lost, one slow clock of two stopped all rules for hours.
///
/// Fix: the error keeps its cause, so the node exits with the code that asks for another start. The lost node's clock breaks the tie,
/// or after a restart the time that the shards have committed.
#[test]
fn a_start_on_a_full_disk_is_not_reported_as_damage() {
    assert_plan_passes("start-on-a-full-disk.json");
}

/// Bug (seed 940080): an evaluator that heard no majority's clocks added a duration to the largest timestamp.
///
/// Fix: the end of an alert follows the latest clock that is known, and the sum saturates.
#[test]
fn an_evaluator_in_a_minority_computes_the_end_of_an_alert() {
    assert_plan_passes("alert-from-a-minority.json");
}

/// Bug (seed 940113): the clone of a node that had not joined yet ignored that the original was running, and waited forever.
///
/// Fix: peers also report the original's data directory, by which the clone recognizes itself.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_clone_from_before_the_join_exits() {
    assert_plan_passes("clone-before-the-join.json");
}

/// Bug in the simulation (seed 9328461): a node recorded its quarantine although the sync failed, and so exited with another reason. It
/// restarted with an empty directory, which was still taken for the older copy and never replaced.
///
/// Fix: the simulation also looks for the quarantined directory at each start.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_node_whose_quarantine_outlives_a_failed_sync_is_replaced() {
    assert_plan_passes("quarantine-after-a-failed-sync.json");
}

/// Bug (seed 10750592): a peer died while its link actor was down after a panic. The node kept announcing that it reached that peer, so
/// all others took their own links for broken, and it kept its leaderships on a slow disk.
///
/// Fix: a link actor reports the loss of its peer however it ends.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_peer_that_dies_while_its_link_actor_is_down_is_forgotten() {
    assert_plan_passes("dead-behind-a-crashed-link.json");
}

/// Bug (seed 10750605): during a transfer, a segment that it reused was erased and then bundled. The snapshot listed its old hash.
///
/// Fix: the eraser waits for a download, and the current entries are also taken from the bundles that were written meanwhile.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_segment_that_is_erased_and_bundled_during_a_transfer_is_listed_as_it_is() {
    assert_plan_passes("bundled-during-a-transfer.json");
}

/// Bug (seed 10139145): a node's seals failed on a full disk while its WAL had room. It kept leading, and refused writes for lack of memory.
///
/// Fix: a seal that fails for lack of space marks the disk as full.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_node_that_has_no_space_to_seal_gives_up_its_leaderships() {
    assert_plan_passes("no-space-to-seal.json");
}

/// Bug (seed 17): a delete request stayed in `purging`. Entries of the metadata group pinned an old WAL file, and were too many to be
/// copied forward.
///
/// Fix: a purge also snapshots the groups that pin such a file.
#[test]
fn a_purge_finishes_although_the_metadata_group_pins_an_old_wal_file() {
    assert_plan_detects("purge-leaves-pinned-file");
}

/// Bug (seed 12945395): a delete request stayed in `purging`. An idle shard's entries without records pinned a follower's WAL file.
///
/// Fix: leaders seal such entries while a request is purging.
#[test]
fn a_purge_finishes_although_entries_without_records_pin_a_followers_wal_file() {
    assert_plan_passes("follower-pinned-without-records.json");
}

/// Few seeds leave a follower's log ending at the trim point.
#[test]
fn a_wrong_term_at_the_trim_point_is_detected() {
    assert_plan_detects("term-at-trim");
}

/// Some seeds run for minutes with this bug, which makes a search too slow for CI.
#[test]
fn a_match_rule_that_stores_its_offsets_early_is_detected() {
    assert_plan_detects("match-offsets-stored-early");
}

/// Few seeds keep a shard unreadable for a whole evaluation while the metadata group has a leader.
/// The plan exhausts the restart budgets of one shard's replicas, so it does not depend on timing.
#[test]
fn a_rule_that_counts_an_unread_shard_as_zero_is_detected() {
    assert_plan_detects("unread-shard-counts-as-zero");
}

/// Bug (seed 35): the store was unmounted between a check and the marker that followed it. That marker then made the empty mount point pass
/// for the store.
///
/// Fix: the store must have the first marker, which is never written again.
#[test]
fn a_marker_that_lands_in_an_empty_mount_point_does_not_make_it_the_store() {
    assert_plan_detects("ownership-unchecked");
}

/// Bug (seed 9198756): a leader's clock was hours behind its shard's time, so its records never seemed old, and were not sealed or tiered.
///
/// Fix: they are at least as old as the shard has been idle.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_leader_with_a_slow_clock_seals_an_idle_shard() {
    assert_plan_passes("seal-under-a-slow-clock.json");
}

/// Bug (seed 9198805): a delete request stayed hidden, because the clock of the metadata group's leader was 20 hours behind.
///
/// Fix: the time of requests is never before the median clock.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_leader_with_a_slow_clock_ends_a_grace_period_on_time() {
    assert_plan_passes("grace-under-a-slow-clock.json");
}

/// Bug (seed 14175875): a node kept a segment that was in the tier. It had served a snapshot and installed a newer one five seconds
/// later. The restart skipped the leased file, and the idle shard wrote no further snapshot.
///
/// Fix: the snapshotter retries those files until their lease ends.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_file_that_was_leased_during_an_installation_is_deleted_later() {
    assert_plan_passes("leased-during-an-installation.json");
}

/// Bug (seed 12445466): a shard tiered nothing, because a node without a majority had accepted a record from the next year.
///
/// Fix: such a node asks the sender to retry.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_node_without_a_majority_stores_no_record_from_the_future() {
    assert_plan_passes("future-record-without-a-majority.json");
}

/// Seed 12445441: the node never learns of later tokens, so it must refuse all of them.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_node_that_was_removed_while_it_was_down_decides_on_no_token() {
    assert_plan_passes("removed-while-down.json");
}

/// Bug (seed 9323710): a drain removed one of three live voters, because a fourth had died only a second before. The metadata group
/// never had a majority again.
///
/// Fix: the leader first hears from a majority of the remaining voters.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_drain_does_not_rely_on_a_node_that_has_just_died() {
    assert_plan_passes("drain-just-after-a-death.json");
}

/// Bug (seed 16675182): two of four members were gone while every group had its majority, and a record from the future got 503 forever.
///
/// Fix: the clocks of a majority of the metadata group's voters suffice.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_working_cluster_with_half_of_its_members_decides_on_a_record_from_the_future() {
    assert_plan_passes("future-record-with-half-the-members.json");
}

/// Bug (seed 2541190): an older copy of a data directory restarted while its peers were down, so that its generation passed the one that
/// they had seen, and they accepted it.
///
/// Fix: a node remembers which run each recent generation belongs to.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn an_older_copy_is_detected_although_it_restarts_before_it_reaches_a_peer() {
    assert_plan_passes("older-copy-that-restarts.json");
}

/// Bug in the simulated network (seed 12684179): a clone lost its place to the restarted original while all peers were down. It never
/// dialled again, so nothing told it to exit.
///
/// Fix: it keeps dialling, as the real connector does.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_clone_that_the_original_has_displaced_exits() {
    assert_plan_passes("displaced-clone.json");
}

/// Bug (seed 11084714): the first leader of a shard had a clock that was two days behind. Its idempotency keys expired with the next
/// leader's first entry, so a retry was stored again.
///
/// Fix: a leader stamps entries with the cluster's time if its own is far behind.
#[test]
fn a_retry_is_recognized_after_a_leader_whose_clock_was_days_behind() {
    assert_plan_passes("keys-dated-by-a-slow-clock.json");
}

/// Bug (seed 2689029): a wiped node was admitted again, but never joined. It accepted only the nodes of its cluster file, which had all
/// been replaced while it waited.
///
/// Fix: a node that waits also connects to the members that its peers have named.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_wiped_node_joins_after_its_configured_peers_are_lost() {
    assert_plan_passes("configured-peers-lost.json");
}

/// Bug (seed 9328707): the same, but the configured peers were gone before the node started, so none of them named a member.
///
/// Fix: a node without a cluster accepts connections from unknown nodes, and joins through one that has admitted it.
#[test]
#[ignore = "slow; `just check-all` runs it"]
fn a_wiped_node_joins_through_members_that_it_has_never_heard_of() {
    assert_plan_passes("only-unknown-members.json");
}

/// Bug (seed 9559385): a confirmed addition never ended. A voter was dead and the new replica's node was wiped, so the promotion would
/// have cost the majority. The move kept the dead voter from being replaced.
///
/// Fix: such a move ends without the promotion, and the planner does not count the lost replica as a voter.
#[test]
fn an_addition_ends_when_its_replica_is_lost_beside_a_dead_voter() {
    assert_plan_passes("added-replica-lost.json");
}

/// Bug (seed 15836196): a drain was confirmed while another voter was silent, just after the new replica's node had died. It could
/// neither finish nor be cancelled, and kept the silent voter from being replaced.
///
/// Fix: the move replaces the dead voter instead.
#[test]
fn a_drain_does_not_stall_beside_a_silent_voter() {
    assert_plan_passes("drain-beside-a-silent-voter.json");
}

/// Bug (seed 580377): deleted records returned after a rollback. A listing of the cluster's descriptions hung after the store had
/// recovered, so no delete request reached the tier until its deadline, two minutes later.
///
/// Fix: such a listing is sent again.
#[test]
fn a_listing_that_never_ends_does_not_keep_deletes_from_the_tier() {
    assert_plan_passes("endless-description-listing.json");
}

/// Bug (seed 14811464): the cluster's clock went back 25 seconds around two delete requests. Alerts that had begun earlier then looked newer
/// than the requests, and kept the erased users.
///
/// Fix: for rules, a request is never older than their newest alert.
#[test]
fn a_deleted_user_leaves_the_alerts_although_the_clock_has_gone_back() {
    assert_plan_passes("delete-after-the-clock-went-back.json");
}

/// Bug (seed 15674306): an upgrade was finished although a member ran the older build. The node that took the request had just come back,
/// and had not yet applied the entry that added that member.
///
/// Fix: the node catches up with the metadata group before it decides.
#[test]
fn a_node_that_is_behind_does_not_finish_an_upgrade_past_a_new_member() {
    assert_plan_passes("upgrade-finished-by-a-node-that-is-behind.json");
}

/// Bug (seed 2989677): the check for leaked memory failed on 65 bytes, which were the answer to the match rules' poll of a shard's end.
///
/// Fix: a pool must become empty, but not at one given moment.
#[test]
fn an_answer_in_flight_is_not_a_leak() {
    assert_plan_passes("poll-in-flight-at-the-end.json");
}
