//! Scenario tests that are shorter as code than as golden scripts, and property tests.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use proptest::prelude::*;

use super::message::tests::any_message;
use super::world::{SHARD, TestGroup, TestReplica, id, payload};
use super::*;
use crate::entry::RecoveredRaftLog;
use crate::id::{BootId, Incarnation};
use crate::limits;

#[test]
fn three_replicas_elect_one_leader_and_replicate() {
    let mut world = TestGroup::new(3, 1);
    world.tick(2 * limits::ELECTION_TICKS);
    let leader = world.leader();
    world.propose(leader, 1, "one");
    world.propose(leader, 2, "two");
    world.run();
    world.tick(limits::HEARTBEAT_TICKS + 1);
    for at in 1..=3 {
        let texts: Vec<_> = world.test_replica(at).applied.iter().map(|entry| entry.payload.clone()).collect();
        assert_eq!(texts, [Bytes::new(), payload("one"), payload("two")]);
    }
    assert_eq!(world.test_replica(leader).commit_index_of(1), Some(RaftIndex(2)));
    assert_eq!(world.test_replica(leader).commit_index_of(2), Some(RaftIndex(3)));
    let peers = world.replica(leader).peers();
    assert_eq!(peers.iter().map(|peer| peer.matched).collect::<Vec<_>>(), [RaftIndex(3), RaftIndex(3)]);
    assert!(peers.iter().all(|peer| peer.state == FollowerReplicationState::Replicating && peer.active));
}

#[test]
fn two_followers_that_suspect_the_leader_elect_one_of_them_without_a_tick() {
    for (order, together) in [([2, 3], true), ([3, 2], true), ([2, 3], false), ([3, 2], false)] {
        for (behind, winner) in [(None, 2), (Some(2), 3), (Some(3), 2)] {
            let mut world = TestGroup::with_leader();
            behind.into_iter().for_each(|at| world.isolate(at));
            world.propose(1, 1, "a");
            world.run();
            world.heal();
            world.isolate(1);
            for at in order {
                world.step(id(at), Event::Campaign);
                if !together {
                    world.run();
                }
            }
            world.run();
            assert_eq!(world.replica(winner).role(), RaftRole::Leader, "{order:?} {together} {behind:?}");
        }
    }
}

#[test]
fn a_candidate_that_is_asked_to_campaign_again_wins_with_votes_that_took_long_to_write() {
    let mut world = TestGroup::new(3, 1);
    for is_stuck in [true, true, false] {
        (2..=3).for_each(|at| world.test_replica(at).stuck = is_stuck);
        world.step(id(1), Event::Campaign);
        world.run();
    }
    assert_eq!((world.replica(1).role(), world.replica(1).term()), (RaftRole::Leader, Term(1)));
}

#[test]
fn a_preferred_pre_candidate_without_a_majority_does_not_block_the_other() {
    let mut world = TestGroup::new(5, 1);
    world.step(id(5), Event::Campaign);
    world.tick(limits::HEARTBEAT_TICKS);
    [4, 5].into_iter().for_each(|at| world.isolate(at));
    world.partition(&[id(1)], &[id(3)]);
    (1..=3).for_each(|at| world.step(id(at), Event::Campaign));
    world.tick(6 * limits::ELECTION_TICKS);
    assert_eq!(world.replica(2).role(), RaftRole::Leader);
}

#[test]
fn one_follower_cannot_depose_a_live_leader() {
    let mut world = TestGroup::with_leader();
    let term = world.replica(1).term();
    world.step(id(2), Event::Campaign);
    world.run();
    world.tick(limits::HEARTBEAT_TICKS);
    assert_eq!((world.replica(2).leader(), world.replica(2).term()), (Some(id(1)), term));
}

#[test]
fn a_responsive_peer_is_active_at_every_tick_and_a_silent_one_is_not() {
    let mut world = TestGroup::with_leader();
    world.tick(2 * limits::ELECTION_TICKS);
    let active = |world: &TestGroup| world.replica(1).peers().iter().filter(|peer| peer.active).count();
    for _ in 0..3 * limits::ELECTION_TICKS {
        world.tick(1);
        assert_eq!(active(&world), 2);
    }
    world.isolate(3);
    world.tick(2 * limits::ELECTION_TICKS);
    for _ in 0..2 * limits::ELECTION_TICKS {
        world.tick(1);
        assert_eq!(active(&world), 1);
    }
}

#[test]
fn a_learner_that_installs_a_snapshot_of_the_whole_log_counts_as_caught_up() {
    let mut world = TestGroup::with_leader();
    world.propose(1, 1, "a");
    world.run();
    world.join(4);
    world.change(1, 2, MembershipChange::AddLearner(id(4)));
    // The learner receives nothing until the whole log is trimmed.
    world.isolate(4);
    world.tick(limits::HEARTBEAT_TICKS);
    let last = world.replica(1).last_index();
    world.trim(1, last);
    world.heal();
    world.tick(2 * limits::HEARTBEAT_TICKS);
    assert!(world.install(4));
    world.tick(2 * limits::HEARTBEAT_TICKS);
    let peer = world.replica(1).peers().into_iter().find(|peer| peer.id == id(4)).unwrap();
    assert_eq!((peer.state, peer.matched, peer.active), (FollowerReplicationState::Replicating, last, true));
}

/// Restarts all remaining replicas from their durable state.
fn restart_all(world: &mut TestGroup) {
    for at in world.replica_ids() {
        world.kill(at.0);
        world.restart(at.0);
    }
    world.tick(4 * limits::ELECTION_TICKS);
}

#[test]
fn a_moved_single_voter_group_restarts_without_its_old_replica() {
    let mut world = TestGroup::new(1, 1);
    world.step(id(1), Event::Campaign);
    world.run();
    world.join(2);
    world.change(1, 1, MembershipChange::AddLearner(id(2)));
    world.tick(limits::HEARTBEAT_TICKS);
    world.change(1, 2, MembershipChange::Replace { add: Some(id(2)), remove: None });
    world.tick(limits::HEARTBEAT_TICKS);
    world.step(id(1), Event::Transfer { to: id(2) });
    world.tick(limits::HEARTBEAT_TICKS);
    world.change(2, 3, MembershipChange::Replace { add: None, remove: Some(id(1)) });
    world.tick(limits::HEARTBEAT_TICKS);
    assert_eq!(*world.replica(2).members(), GroupMembership::new([id(2)], []));
    world.replicas.remove(&id(1));
    restart_all(&mut world);
    assert_eq!(world.replica(2).role(), RaftRole::Leader);
}

#[test]
fn a_transfer_target_campaigns_once_it_has_applied_a_pending_membership_change() {
    let mut world = TestGroup::with_leader();
    world.test_replica(2).busy = true;
    world.join(4);
    world.change(1, 1, MembershipChange::AddLearner(id(4)));
    world.run();
    world.step(id(1), Event::Transfer { to: id(2) });
    world.run();
    assert_eq!(world.leader(), 1, "replica 2 has not applied the change yet");
    let through = world.test_replica(2).applied.last().unwrap().index;
    world.test_replica(2).busy = false;
    world.step(id(2), Event::Applied { through });
    world.run();
    assert_eq!(world.leader(), 2, "the transfer must complete without a tick");
}

/// Regression test for seed 11545230665833396380 of [`a_group_agrees_despite_membership_changes_and_faults`]. The `TimeoutNow` of a removed
/// leader must not be rejected as invalid, or the group waits for an election timeout.
#[test]
fn a_sole_voter_handles_timeout_now_once_its_log_is_durable() {
    let mut world = TestGroup::new(2, 11_545_230_665_833_396_380);
    world.step(id(2), Event::Campaign);
    world.run();
    // The leader proposes to remove the other replica, and crashes before it learns that the entry is committed.
    world.lost.insert(RaftMessageKind::AppendResponse);
    world.change(2, 1, MembershipChange::Replace { add: None, remove: Some(id(1)) });
    world.run();
    world.kill(2);
    world.restart(2);
    world.heal();
    world.step(id(1), Event::Campaign);
    world.run();
    assert_eq!(*world.replica(2).members(), GroupMembership::new([id(2)], []));
    assert_eq!(world.leader(), 2, "the transfer must complete without a tick");
}

#[test]
fn leadership_is_not_transferred_during_a_membership_change() {
    let mut world = TestGroup::with_leader();
    world.join(4);
    world.change(1, 1, MembershipChange::AddLearner(id(4)));
    world.tick(limits::HEARTBEAT_TICKS);
    world.step(
        id(1),
        Event::MembershipChange {
            ticket: 2,
            change: MembershipChange::Replace { add: Some(id(4)), remove: Some(id(3)) },
        },
    );
    world.step(id(1), Event::Transfer { to: id(2) });
    world.run();
    assert_eq!((world.leader(), world.replica(1).term()), (1, Term(1)));
    assert_eq!(*world.replica(1).members(), GroupMembership::new([id(1), id(2), id(4)], []));
    world.step(id(1), Event::Transfer { to: id(2) });
    world.run();
    assert_eq!((world.leader(), world.replica(2).term()), (2, Term(2)));
}

#[test]
fn a_restarted_majority_does_not_need_a_replaced_replica() {
    let mut world = TestGroup::with_leader();
    world.join(4);
    world.change(1, 1, MembershipChange::AddLearner(id(4)));
    world.tick(limits::HEARTBEAT_TICKS);
    world.change(1, 2, MembershipChange::Replace { add: Some(id(4)), remove: Some(id(3)) });
    world.tick(2 * limits::HEARTBEAT_TICKS);
    for at in [1, 2, 4] {
        assert_eq!(*world.replica(at).members(), GroupMembership::new([id(1), id(2), id(4)], []), "{at}");
    }
    world.replicas.remove(&id(3));
    world.isolate(1);
    restart_all(&mut world);
    assert!([2, 4].contains(&world.leader()));
}

#[test]
fn a_single_replica_commits_once_its_own_write_is_durable() {
    let mut world = TestGroup::new(1, 1);
    world.test_replica(1).stuck = true;
    world.tick(2 * limits::ELECTION_TICKS);
    world.propose(1, 1, "one");
    world.run();
    assert_eq!(world.replica(1).role(), RaftRole::Leader);
    assert_eq!(world.replica(1).committed(), RaftIndex(0));
    world.test_replica(1).stuck = false;
    world.run();
    assert_eq!(world.test_replica(1).commit_index_of(1), Some(RaftIndex(2)));
    world.step(id(1), Event::Read { ticket: 9 });
    assert!(world.test_replica(1).notices.contains(&Effect::ReadReady { ticket: 9, index: RaftIndex(2) }));
}

#[test]
fn proposals_beyond_the_pending_limit_are_rejected() {
    let mut world = TestGroup::with_leader();
    world.isolate(1);
    let full = limits::PROPOSALS_WAITING_MAX as u64;
    for ticket in 0..=full {
        world.propose(1, ticket, "x");
    }
    let refused: Vec<_> =
        world.test_replica(1).notices.iter().filter(|notice| matches!(notice, Effect::Refused { .. })).collect();
    assert_eq!(refused, [&Effect::Refused { ticket: full, why: ProposalError::Busy }]);
    world.heal();
    world.run();
    assert_eq!(world.test_replica(1).applied.len() as u64, full + 1);
}

#[test]
fn a_leader_that_cannot_commit_serves_reads_only_if_no_write_is_in_doubt_and_a_majority_follows_it() {
    for (knows_commit, is_followed) in [(true, true), (false, true), (true, false)] {
        let mut world = TestGroup::with_leader();
        world.isolate(3);
        world.propose(1, 1, "acknowledged");
        world.tick(limits::HEARTBEAT_TICKS);
        if !knows_commit {
            world.kill(2);
            world.restart(2);
        }
        world.heal();
        world.isolate(1);
        let run_without_appends = |world: &mut TestGroup| {
            world.run_losing(|message| message.kind == RaftMessageKind::Append);
        };
        [3, 2].into_iter().for_each(|at| world.step(id(at), Event::Campaign));
        run_without_appends(&mut world);
        assert_eq!(world.replica(2).role(), RaftRole::Leader);
        // Its own proposal from an earlier term is not in doubt.
        world.propose(2, 2, "never stored by a majority");
        world.step(id(2), Event::StepDown);
        run_without_appends(&mut world);
        [3, 2].into_iter().for_each(|at| world.step(id(at), Event::Campaign));
        run_without_appends(&mut world);
        assert_eq!(world.replica(2).role(), RaftRole::Leader);
        if !is_followed {
            world.isolate(2);
        }
        world.step(id(2), Event::Read { ticket: 7 });
        for _ in 0..limits::READ_TICKS_MAX {
            world.step(id(2), Event::Tick);
            run_without_appends(&mut world);
        }
        let ready = world.test_replica(2).notices.iter().find(|notice| matches!(notice, Effect::ReadReady { .. }));
        let expected = Effect::ReadReady { ticket: 7, index: RaftIndex(2) };
        assert_eq!(ready, (knows_commit && is_followed).then_some(&expected), "{knows_commit} {is_followed}");
    }
}

#[test]
fn a_read_survives_lost_messages() {
    let mut world = TestGroup::with_leader();
    world.step(id(1), Event::Read { ticket: 10 });
    world.wire.clear();
    world.tick(limits::HEARTBEAT_TICKS);
    assert!(world.test_replica(1).notices.contains(&Effect::ReadReady { ticket: 10, index: RaftIndex(1) }));
}

#[test]
#[should_panic(expected = "write 1000 completed, but")]
fn out_of_order_write_completions_panic() {
    let mut world = TestGroup::with_leader();
    world.test_replica(1).stuck = true;
    world.propose(1, 1, "one");
    world.step(id(1), Event::Persisted { number: 1000 });
}

#[test]
fn a_failed_or_timed_out_fetch_is_retried() {
    let mut world = TestGroup::with_leader();
    world.isolate(3);
    for ticket in 1..=5 {
        world.propose(1, ticket, "entry");
        world.run();
    }
    world.step(id(1), Event::Evict { through: RaftIndex(4) });
    world.heal();
    world.test_replica(1).stuck = true;
    world.tick(limits::HEARTBEAT_TICKS);
    let Some(Effect::Fetch { number, .. }) = world.test_replica(1).fetches.pop_front() else {
        panic!("no fetch was requested")
    };
    world.tick(4 * limits::HEARTBEAT_TICKS);
    assert!(world.test_replica(1).fetches.is_empty(), "a pending fetch must not be duplicated");
    world.step(id(1), Event::Fetched { number, entries: Vec::new() });
    world.tick(limits::HEARTBEAT_TICKS);
    assert!(world.test_replica(1).fetches.pop_front().is_some(), "a failed fetch must be retried");
    world.tick(limits::FETCH_TICKS_MAX as usize + 2 * limits::HEARTBEAT_TICKS);
    assert!(!world.test_replica(1).fetches.is_empty(), "a timed-out fetch must be retried");
    world.test_replica(1).stuck = false;
    world.tick(3 * limits::HEARTBEAT_TICKS);
    assert_eq!(world.test_replica(3).applied.len(), 6);
}

#[test]
fn fetched_entries_that_do_not_match_the_log_are_a_fatal_error() {
    let mut world = TestGroup::with_leader();
    world.isolate(3);
    for ticket in 1..=5 {
        world.propose(1, ticket, "entry");
        world.run();
    }
    world.step(id(1), Event::Evict { through: RaftIndex(4) });
    world.heal();
    world.test_replica(1).stuck = true;
    world.tick(limits::HEARTBEAT_TICKS);
    let Some(Effect::Fetch { number, from, .. }) = world.test_replica(1).fetches.pop_front() else {
        panic!("no fetch")
    };
    let wrong = RaftEntry { index: from, term: Term(99), kind: RaftEntryKind::Normal, payload: payload("entry") };
    let event = Event::Fetched { number, entries: vec![wrong] };
    let error = world.test_replica(1).replica.as_mut().unwrap().step(event, &mut Vec::new()).unwrap_err();
    assert!(matches!(error, ConsensusError::FetchMismatch { .. }));
    assert_eq!(error.class(), ErrorClass::Fatal);
}

#[test]
fn a_group_restarts_from_its_disks_and_trimmed_logs() {
    let mut world = TestGroup::with_leader();
    for ticket in 1..=6 {
        world.propose(1, ticket, &format!("entry {ticket}"));
    }
    world.run();
    world.tick(limits::HEARTBEAT_TICKS);
    for at in 1..=3 {
        let through = RaftIndex(at + 2);
        world.trim(at, through);
        assert_eq!(world.replica(at).trimmed().index, RaftIndex(at + 2));
        assert_eq!(world.replica(at).position(through), Some(RaftPosition { index: through, term: Term(1) }));
        assert_eq!(world.replica(at).position(RaftIndex(at + 1)), None);
        world.kill(at);
    }
    world.wire.clear();
    for at in 1..=3 {
        world.restart(at);
        assert_eq!(world.replica(at).applied(), RaftIndex(at + 2));
    }
    world.tick(4 * limits::ELECTION_TICKS);
    let leader = world.leader();
    world.propose(leader, 77, "after");
    world.run();
    world.tick(limits::HEARTBEAT_TICKS);
    for at in 1..=3 {
        let texts: Vec<_> = world.test_replica(at).applied.iter().map(|entry| entry.payload.clone()).collect();
        assert_eq!(texts[1..7], (1..=6).map(|n| payload(&format!("entry {n}"))).collect::<Vec<_>>());
        assert_eq!(texts.last(), Some(&payload("after")));
    }
}

#[test]
fn a_torn_write_of_a_new_term_starts_in_that_term_without_a_vote() {
    let entry = |index, term| RaftEntry {
        index: RaftIndex(index),
        term: Term(term),
        kind: RaftEntryKind::Normal,
        payload: payload("entry"),
    };
    let disk = RecoveredRaftLog {
        hard_state: HardState { term: Term(1), vote: Some(id(3)), commit: RaftIndex(9) },
        trimmed: RaftPosition::default(),
        entries: vec![entry(1, 1), entry(2, 4)],
    };
    let mut world = TestGroup::new(3, 1);
    let kept = (RaftIndex(0), GroupMembership::new([1, 2, 3].map(id), []));
    world.start(id(2), disk, kept, Vec::new());
    assert_eq!(world.replica(2).term(), Term(4));
    assert_eq!(world.replica(2).committed(), RaftIndex(2));
    world.run();
}

#[test]
fn an_inconsistent_recovered_log_is_rejected() {
    let entry = |index, term| RaftEntry {
        index: RaftIndex(index),
        term: Term(term),
        kind: RaftEntryKind::Normal,
        payload: payload("e"),
    };
    let start = |trimmed: (u64, u64), entries: Vec<RaftEntry>, applied| {
        let recovered = RecoveredRaftLog {
            hard_state: HardState::default(),
            trimmed: RaftPosition { index: RaftIndex(trimmed.0), term: Term(trimmed.1) },
            entries,
        };
        RaftReplica::new(options(1), recovered, RaftIndex(applied)).map(|_| ()).map_err(|error| error.class())
    };
    assert_eq!(start((4, 2), vec![entry(5, 2), entry(6, 3)], 5), Ok(()));
    assert_eq!(start((4, 2), vec![entry(6, 2)], 4), Err(ErrorClass::Fatal));
    assert_eq!(start((4, 2), vec![entry(5, 1)], 4), Err(ErrorClass::Fatal));
    assert_eq!(start((4, 2), vec![entry(5, 2)], 3), Err(ErrorClass::Fatal));
    assert_eq!(start((4, 2), vec![entry(5, 2)], 6), Err(ErrorClass::Fatal));
    assert_eq!(start((4, 0), vec![], 4), Err(ErrorClass::Fatal));
    let twice = ReplicaOptions { members: GroupMembership::new([1, 2].map(id), [id(2)]), ..options(1) };
    assert!(matches!(
        RaftReplica::new(twice, RecoveredRaftLog::default(), RaftIndex(0)),
        Err(ConsensusError::InvalidMembership { shard: SHARD, .. })
    ));
}

#[test]
fn a_non_voter_never_campaigns() {
    for members in [
        GroupMembership::new([1, 2, 3].map(id), [id(4)]),
        GroupMembership::new([1, 2, 3].map(id), []),
        GroupMembership::default(),
    ] {
        let options = ReplicaOptions { members, ..options(4) };
        let mut learner = RaftReplica::new(options, RecoveredRaftLog::default(), RaftIndex(0)).unwrap();
        let mut effects = Vec::new();
        assert_eq!(learner.role(), RaftRole::Learner);
        learner.step(Event::Campaign, &mut effects).unwrap();
        for _ in 0..10 * limits::ELECTION_TICKS {
            learner.step(Event::Tick, &mut effects).unwrap();
        }
        assert_eq!(effects, []);
    }
}

#[test]
fn a_leader_reports_the_role_and_progress_of_its_peers() {
    let mut world = TestGroup::with_leader();
    world.join(4);
    world.change(1, 7, MembershipChange::AddLearner(id(4)));
    world.run();
    assert_eq!(world.test_replica(1).commit_index_of(7), Some(RaftIndex(2)));
    let members = GroupMembership::new([1, 2, 3].map(id), [id(4)]);
    assert_eq!(world.replica(1).members(), &members);
    assert_eq!(world.replica(1).members_at(RaftIndex(1)), Some(&GroupMembership::new([1, 2, 3].map(id), [])));
    assert_eq!(world.replica(1).members_at(RaftIndex(2)), Some(&members));
    let peers = world.replica(1).peers();
    assert_eq!(
        peers.iter().map(|peer| (peer.id.0, peer.learner)).collect::<Vec<_>>(),
        [(2, false), (3, false), (4, true)]
    );
    assert!(peers.iter().all(|peer| (peer.matched, peer.next) == (RaftIndex(2), RaftIndex(3))));
}

#[test]
fn a_membership_change_is_abandoned_when_leadership_is_lost() {
    let mut world = TestGroup::with_leader();
    world.isolate(1);
    world.change(1, 7, MembershipChange::AddLearner(id(4)));
    world.tick(3 * limits::ELECTION_TICKS);
    assert!(world.test_replica(1).notices.contains(&Effect::Abandoned { ticket: 7 }));
    world.heal();
    world.tick(3 * limits::ELECTION_TICKS);
    assert_eq!(world.replica(1).members(), &GroupMembership::new([1, 2, 3].map(id), []));
}

#[test]
fn a_snapshot_is_not_installed_if_the_log_has_caught_up_since_the_offer() {
    let mut world = TestGroup::with_leader();
    world.isolate(3);
    world.propose(1, 1, "one");
    world.propose(1, 2, "two");
    world.run();
    world.trim(1, RaftIndex(2));
    world.heal();
    world.tick(2 * limits::HEARTBEAT_TICKS);
    let position = RaftPosition { index: RaftIndex(2), term: Term(1) };
    let before = HardState { term: Term(1), vote: Some(id(1)), commit: RaftIndex(2) };
    assert_eq!(world.replica(3).install_hard_state(position), Some(before));
    let later = RaftPosition { index: RaftIndex(9), term: Term(4) };
    let after = HardState { term: Term(4), vote: None, commit: RaftIndex(9) };
    assert_eq!(world.replica(3).install_hard_state(later), Some(after));
    // Isolate the leader. Its successor has not trimmed its log, so replica 3 catches up without the snapshot.
    world.isolate(1);
    world.tick(4 * limits::ELECTION_TICKS);
    assert_eq!(world.replica(3).committed(), RaftIndex(4));
    assert_eq!(world.replica(3).install_hard_state(position), None);
}

#[test]
fn a_sole_voter_sends_to_learners_only_once_its_term_is_durable() {
    let options = ReplicaOptions { members: GroupMembership::new([id(1)], [id(2)]), ..options(1) };
    let mut replica = RaftReplica::new(options, RecoveredRaftLog::default(), RaftIndex(0)).unwrap();
    let mut effects = Vec::new();
    replica.step(Event::Campaign, &mut effects).unwrap();
    assert_eq!(replica.role(), RaftRole::Leader);
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Send { .. })));
    replica.step(Event::Persisted { number: 1 }, &mut effects).unwrap();
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Send { .. })));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let story = |seed| {
        let mut world = TestGroup::new(3, seed);
        world.tick(3 * limits::ELECTION_TICKS);
        let leader = world.leader();
        world.propose(leader, 1, "one");
        world.kill(leader);
        world.tick(5 * limits::ELECTION_TICKS);
        world.restart(leader);
        world.tick(2 * limits::ELECTION_TICKS);
        world.trace
    };
    assert_eq!(story(5), story(5));
    assert!((0..8).any(|seed| story(seed) != story(5)), "different seeds must give different traces");
}

#[test]
fn replicas_with_the_same_seed_do_not_split_the_vote_forever() {
    for seed in 0..50 {
        let mut world = TestGroup::new(3, seed);
        world.tick(4 * limits::ELECTION_TICKS);
        world.leader();
    }
}

fn options(id_: u64) -> ReplicaOptions {
    ReplicaOptions {
        shard: SHARD,
        id: id(id_),
        members: GroupMembership::new([1, 2, 3].map(id), []),
        boot: BootId(1),
        incarnation: Incarnation(1),
        seed: 1,
        knobs: RaftTuning::default(),
    }
}

#[derive(Clone, Debug)]
enum FuzzInput {
    ArbitraryMessage(RaftMessage),
    Tick,
    Campaign,
    Propose,
    Read,
    Change(MembershipChange),
    Persist,
    Evict,
    Trim,
}

fn any_change() -> impl Strategy<Value = MembershipChange> {
    let someone = || (0..6_u64).prop_map(ReplicaId);
    let maybe = || proptest::option::of(someone());
    prop_oneof![
        2 => someone().prop_map(MembershipChange::AddLearner),
        3 => (maybe(), maybe()).prop_map(|(add, remove)| MembershipChange::Replace { add, remove }),
        1 => someone().prop_map(MembershipChange::RemoveLearner),
    ]
}

fn any_fuzz_input() -> impl Strategy<Value = FuzzInput> {
    prop_oneof![
        12 => any_message().prop_map(FuzzInput::ArbitraryMessage),
        2 => Just(FuzzInput::Tick),
        1 => Just(FuzzInput::Campaign),
        1 => Just(FuzzInput::Propose),
        1 => Just(FuzzInput::Read),
        1 => any_change().prop_map(FuzzInput::Change),
        4 => Just(FuzzInput::Persist),
        1 => Just(FuzzInput::Evict),
        1 => Just(FuzzInput::Trim),
    ]
}

/// Feeds one input, which may be an arbitrary message, to the replica and executes the effects as a correct caller would.
fn feed_input(replica: &mut RaftReplica, writes: &mut VecDeque<u64>, feed_input: FuzzInput) {
    let event = match feed_input {
        FuzzInput::ArbitraryMessage(mut message) => {
            message.to = replica.id();
            Event::Receive(message)
        }
        FuzzInput::Tick => Event::Tick,
        FuzzInput::Campaign => Event::Campaign,
        FuzzInput::Propose => Event::Propose { ticket: 1, payload: payload("own") },
        FuzzInput::Read => Event::Read { ticket: 1 },
        FuzzInput::Change(change) => Event::MembershipChange { ticket: 2, change },
        FuzzInput::Persist => match writes.pop_front() {
            Some(number) => Event::Persisted { number },
            None => return,
        },
        FuzzInput::Evict => Event::Evict { through: replica.applied() },
        FuzzInput::Trim => {
            replica.step(Event::SnapshotWritten { through: replica.applied() }, &mut Vec::new()).unwrap();
            Event::Trim { through: replica.applied() }
        }
    };
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        let mut effects = Vec::new();
        if let Err(error) = replica.step(event, &mut effects) {
            assert_eq!(error.class(), ErrorClass::Refuse, "{error}");
        }
        let mut through = None;
        for effect in effects {
            if let Effect::Persist { number, .. } = effect {
                writes.push_back(number);
            } else if let Effect::Apply { entries } = effect {
                through = entries.last().map(|entry| entry.index);
            }
        }
        events.extend(through.map(|through| Event::Applied { through }));
    }
}

/// Applies one random fault or operation to a group of up to seven replicas.
fn random_operation(world: &mut TestGroup, ticket: u64, (what, one, other, records): (u8, u64, u64, usize)) {
    let leads = |seat: &TestReplica| seat.replica.as_ref().is_some_and(|replica| replica.role() == RaftRole::Leader);
    let leader = world.replicas.iter().find(|(_, seat)| leads(seat)).map(|(at, _)| at.0);
    let at = world.replica_ids()[one as usize % world.replicas.len()].0;
    match what {
        0..5 => world.tick(3),
        5 => world.isolate(at),
        6 => world.heal(),
        7 => {
            world.kill(at);
            world.restart(at);
        }
        8 => world.test_replica(at).stuck ^= true,
        9 => drop(world.wire.pop_front()),
        10 if !world.test_replica(at).writes.is_empty() => {
            world.crash_during_write(at, records);
            world.restart(at);
        }
        11 | 12 => {
            let through = RaftIndex(world.replica(at).applied().0.saturating_sub(records as u64));
            let kept = world.replicas[&id(at)].snapshot.0;
            world.trim(at, through.max(kept));
        }
        13 => {
            world.install(at);
        }
        14 if !world.replicas.contains_key(&id(one)) => world.join(one),
        15 | 16 => world.change(leader.unwrap_or(at), ticket, MembershipChange::AddLearner(id(one))),
        17..20 => {
            let maybe = |number: u64| (number > 0).then_some(id(number));
            let learners = world.replica(leader.unwrap_or(at)).members().learners.clone();
            let learner = learners.into_iter().nth(records);
            let change = MembershipChange::Replace { add: learner.or(maybe(one)), remove: maybe(other) };
            world.change(leader.unwrap_or(at), ticket, change);
        }
        20 => world.change(leader.unwrap_or(at), ticket, MembershipChange::RemoveLearner(id(one))),
        _ => world.propose(leader.unwrap_or(at), ticket, &format!("entry {ticket}")),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_message_makes_a_replica_panic(pokes in proptest::collection::vec(any_fuzz_input(), 1..120), single: bool) {
        let mut options = options(1);
        if single {
            options.members = GroupMembership::new([id(1)], [id(2)]);
        }
        let mut replica = RaftReplica::new(options, RecoveredRaftLog::default(), RaftIndex(0)).unwrap();
        let mut writes = VecDeque::new();
        for next in pokes {
            feed_input(&mut replica, &mut writes, next);
        }
    }

    #[test]
    fn a_group_agrees_despite_crashes_and_message_loss(
        steps in proptest::collection::vec((0..12u8, 1..4u64, 0..4_usize), 1..80),
        seed: u64,
    ) {
        let mut world = TestGroup::new(3, seed);
        for (ticket, (what, at, records)) in steps.into_iter().enumerate() {
            match what {
                0..3 => world.tick(3),
                3 => { world.isolate(at); }
                4 => world.heal(),
                5 => { world.kill(at); world.restart(at); }
                6 => world.test_replica(at).stuck ^= true,
                7 => { world.wire.pop_front(); }
                8..10 if !world.test_replica(at).writes.is_empty() => { world.crash_during_write(at, records); world.restart(at); }
                _ => world.propose(at, ticket as u64, &format!("entry {ticket}")),
            }
        }
        world.heal();
        for replica in world.replicas.values_mut() {
            replica.stuck = false;
        }
        world.tick(6 * limits::ELECTION_TICKS);
        let leader = world.leader();
        world.propose(leader, u64::MAX, "last");
        world.run();
        world.tick(limits::HEARTBEAT_TICKS);
        let all: BTreeSet<usize> = world.replicas.values().map(|replica| replica.applied.len()).collect();
        prop_assert_eq!(all.len(), 1);
        prop_assert!(world.test_replica(leader).commit_index_of(u64::MAX).is_some());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_group_agrees_despite_membership_changes_and_faults(
        steps in proptest::collection::vec((0..24_u8, 1..8_u64, 0..8_u64, 0..4_usize), 1..160),
        seed: u64,
    ) {
        let mut world = TestGroup::new(3, seed);
        world.tick(2 * limits::ELECTION_TICKS);
        world.join(4);
        for (ticket, (what, one, other, records)) in steps.into_iter().enumerate() {
            random_operation(&mut world, ticket as u64, (what, one, other, records));
        }
        world.heal();
        for late in (1..8).filter(|at| !world.replicas.contains_key(&id(*at))).collect::<Vec<_>>() {
            world.join(late);
        }
        for replica in world.replicas.values_mut() {
            replica.stuck = false;
        }
        for _ in 0..12 {
            world.tick(2 * limits::ELECTION_TICKS);
            for at in world.replica_ids() {
                world.install(at.0);
            }
        }
        let leader = world.leader();
        world.propose(leader, u64::MAX, "last");
        world.run();
        world.tick(limits::HEARTBEAT_TICKS);
        prop_assert!(world.test_replica(leader).commit_index_of(u64::MAX).is_some());
        let members = world.replica(leader).members().clone();
        prop_assert!(!members.is_joint());
        prop_assert_eq!(Some(&members), world.configurations.values().next_back());
        let applied: BTreeSet<usize> = members.all().iter().map(|at| world.replicas[at].applied.len()).collect();
        prop_assert_eq!(applied.len(), 1);
    }
}
