//! Computes membership changes and converts them for raft-rs. These are pure functions; the replica decides when a change is allowed.
//!
//! A `JointConfiguration` entry contains the complete new membership. A replica that knows no members therefore learns them from the first
//! such entry, and no data from a peer or from disk is parsed as protobuf. The exception is an entry with an empty payload, which raft-rs
//! creates to leave a joint configuration.

use std::collections::BTreeSet;

use raft::eraftpb;

use super::{MembershipChange, ProposalError};
use crate::entry::{GroupMembership, RaftEntry, RaftEntryKind};
use crate::id::{RaftIndex, ReplicaId};
use crate::limits;

/// Returns the membership after `change`. A change that affects more than one replica uses joint consensus.
pub(super) fn members_after_change(
    members: &GroupMembership,
    leader: ReplicaId,
    change: MembershipChange,
) -> Result<GroupMembership, ProposalError> {
    let mut next = members.clone();
    match change {
        MembershipChange::AddLearner(id) => {
            if id == ReplicaId(0) || !members.contains(id) && members.all().len() >= limits::MEMBERS_MAX {
                return Err(ProposalError::InvalidReplica { id });
            }
            if !members.contains(id) {
                next.learners.insert(id);
            }
        }
        MembershipChange::RemoveLearner(id) => {
            if members.is_voter(id) {
                return Err(ProposalError::InvalidReplica { id });
            }
            next.learners.remove(&id);
        }
        MembershipChange::Replace { add, remove } => replace(&mut next, leader, add, remove)?,
    }
    if next == *members {
        return Err(ProposalError::NoChange);
    }
    if step(members, &next).get_changes().len() > 1 {
        next.outgoing.clone_from(&members.voters);
        next.auto_leave = true;
    }
    Ok(next)
}

fn replace(
    next: &mut GroupMembership,
    leader: ReplicaId,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
) -> Result<(), ProposalError> {
    if let Some(id) = add.filter(|id| !next.contains(*id) || remove == Some(*id)) {
        return Err(ProposalError::InvalidReplica { id });
    }
    if remove == Some(leader) {
        return Err(ProposalError::RemovesLeader);
    }
    if let Some(id) = add {
        next.learners.remove(&id);
        next.voters.insert(id);
    }
    if let Some(id) = remove {
        next.learners.remove(&id);
        next.voters.remove(&id);
    }
    if next.voters.is_empty() { Err(ProposalError::NoVoters) } else { Ok(()) }
}

/// Checks that a Raft log entry is either a normal entry or a valid membership change of a supported type.
pub(super) fn check(entry: &RaftEntry) -> Result<(), &'static str> {
    match entry.kind {
        RaftEntryKind::Normal => Ok(()),
        RaftEntryKind::Configuration => Err("an entry has an unsupported configuration change type"),
        RaftEntryKind::JointConfiguration if entry.payload.is_empty() => Ok(()),
        RaftEntryKind::JointConfiguration => match GroupMembership::decode(&entry.payload) {
            Ok(members) if members.is_empty() => Err("an entry leaves the group without members"),
            Ok(_) => Ok(()),
            Err(_) => Err("an entry contains an invalid membership"),
        },
    }
}

/// Builds a raft-rs progress tracker for `members` from scratch, with no replication progress. raft-rs requires adding voters one at a
/// time, and can enter a joint configuration only from a complete one.
pub(super) fn tracker(members: &GroupMembership, inflight_max: usize, next: RaftIndex) -> raft::ProgressTracker {
    let mut tracker = raft::ProgressTracker::new(inflight_max);
    let first = if members.is_joint() { &members.outgoing } else { &members.voters };
    let voters = first.iter().map(|id| change(eraftpb::ConfChangeTransition::Auto, vec![voter(*id)]));
    let rest: Vec<_> = if members.is_joint() {
        vec![step(&GroupMembership::new(first.iter().copied(), []), members)]
    } else {
        let learners = members.learners.iter();
        learners.map(|id| change(eraftpb::ConfChangeTransition::Auto, vec![learner(*id)])).collect()
    };
    for step in voters.chain(rest) {
        let mut changer = raft::Changer::new(&tracker);
        let outcome = match step.enter_joint() {
            Some(auto_leave) => changer.enter_joint(auto_leave, step.get_changes()),
            None => changer.simple(step.get_changes()),
        };
        let (conf, changes) = outcome.expect("raft-rs accepts every validated membership");
        tracker.apply_conf(conf, changes, next.0);
    }
    tracker
}

fn single(kind: eraftpb::ConfChangeType, id: ReplicaId) -> eraftpb::ConfChangeSingle {
    let mut single = eraftpb::ConfChangeSingle { node_id: id.0, ..Default::default() };
    single.set_change_type(kind);
    single
}

fn voter(id: ReplicaId) -> eraftpb::ConfChangeSingle {
    single(eraftpb::ConfChangeType::AddNode, id)
}

fn learner(id: ReplicaId) -> eraftpb::ConfChangeSingle {
    single(eraftpb::ConfChangeType::AddLearnerNode, id)
}

fn change(transition: eraftpb::ConfChangeTransition, changes: Vec<eraftpb::ConfChangeSingle>) -> eraftpb::ConfChangeV2 {
    let mut change = eraftpb::ConfChangeV2::default();
    change.set_transition(transition);
    change.set_changes(changes.into());
    change
}

/// Returns the difference between two memberships as a raft-rs configuration change.
pub(super) fn step(from: &GroupMembership, to: &GroupMembership) -> eraftpb::ConfChangeV2 {
    let learners: BTreeSet<ReplicaId> = to.learners.union(&to.learners_next).copied().collect();
    let known: BTreeSet<ReplicaId> = from.voters.union(&from.learners).copied().collect();
    let kept: BTreeSet<ReplicaId> = to.voters.union(&learners).copied().collect();
    let add = to.voters.difference(&from.voters).map(|id| voter(*id));
    let learn = learners.difference(&from.learners).map(|id| learner(*id));
    let remove = known.difference(&kept).map(|id| single(eraftpb::ConfChangeType::RemoveNode, *id));
    let transition = match (to.is_joint(), to.auto_leave) {
        (false, _) => eraftpb::ConfChangeTransition::Auto,
        (true, true) => eraftpb::ConfChangeTransition::Implicit,
        (true, false) => eraftpb::ConfChangeTransition::Explicit,
    };
    change(transition, add.chain(learn).chain(remove).collect())
}

pub(super) fn conf_state(members: &GroupMembership) -> eraftpb::ConfState {
    let numbers = |ids: &BTreeSet<ReplicaId>| ids.iter().map(|id| id.0).collect::<Vec<_>>();
    let mut state = eraftpb::ConfState::default();
    state.set_voters(numbers(&members.voters));
    state.set_voters_outgoing(numbers(&members.outgoing));
    state.set_learners(numbers(&members.learners));
    state.set_learners_next(numbers(&members.learners_next));
    state.auto_leave = members.auto_leave;
    state
}

pub(super) fn members(state: &eraftpb::ConfState) -> GroupMembership {
    let ids = |numbers: &[u64]| numbers.iter().copied().map(ReplicaId).collect();
    GroupMembership {
        voters: ids(state.get_voters()),
        outgoing: ids(state.get_voters_outgoing()),
        learners: ids(state.get_learners()),
        learners_next: ids(state.get_learners_next()),
        auto_leave: state.auto_leave,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn three() -> GroupMembership {
        GroupMembership::new(ids(&[1, 2, 3]), ids(&[4]))
    }

    fn change(change: MembershipChange) -> Result<GroupMembership, ProposalError> {
        members_after_change(&three(), ReplicaId(1), change)
    }

    fn swap(add: Option<u64>, remove: Option<u64>) -> Result<GroupMembership, ProposalError> {
        change(MembershipChange::Replace { add: add.map(ReplicaId), remove: remove.map(ReplicaId) })
    }

    #[test]
    fn one_voter_changes_directly_and_two_use_joint_consensus() {
        assert_eq!(swap(Some(4), None), Ok(GroupMembership::new(ids(&[1, 2, 3, 4]), [])));
        assert_eq!(swap(None, Some(3)), Ok(GroupMembership::new(ids(&[1, 2]), ids(&[4]))));
        let joint = GroupMembership {
            outgoing: ids(&[1, 2, 3]),
            auto_leave: true,
            ..GroupMembership::new(ids(&[1, 2, 4]), [])
        };
        assert_eq!(swap(Some(4), Some(3)), Ok(joint));
    }

    #[test]
    fn learners_can_be_added_and_removed() {
        assert_eq!(
            change(MembershipChange::AddLearner(ReplicaId(5))),
            Ok(GroupMembership::new(ids(&[1, 2, 3]), ids(&[4, 5])))
        );
        assert_eq!(
            change(MembershipChange::RemoveLearner(ReplicaId(4))),
            Ok(GroupMembership::new(ids(&[1, 2, 3]), []))
        );
    }

    #[test]
    fn a_change_that_is_already_in_effect_is_rejected() {
        assert_eq!(change(MembershipChange::AddLearner(ReplicaId(2))), Err(ProposalError::NoChange));
        assert_eq!(change(MembershipChange::AddLearner(ReplicaId(4))), Err(ProposalError::NoChange));
        assert_eq!(change(MembershipChange::RemoveLearner(ReplicaId(9))), Err(ProposalError::NoChange));
        assert_eq!(swap(Some(3), Some(9)), Err(ProposalError::NoChange));
        assert_eq!(swap(None, None), Err(ProposalError::NoChange));
    }

    #[test]
    fn invalid_changes_are_rejected() {
        assert_eq!(
            change(MembershipChange::AddLearner(ReplicaId(0))),
            Err(ProposalError::InvalidReplica { id: ReplicaId(0) })
        );
        assert_eq!(
            change(MembershipChange::RemoveLearner(ReplicaId(2))),
            Err(ProposalError::InvalidReplica { id: ReplicaId(2) })
        );
        assert_eq!(swap(Some(9), Some(3)), Err(ProposalError::InvalidReplica { id: ReplicaId(9) }));
        assert_eq!(swap(Some(4), Some(4)), Err(ProposalError::InvalidReplica { id: ReplicaId(4) }));
        assert_eq!(swap(Some(4), Some(1)), Err(ProposalError::RemovesLeader));
        let single = GroupMembership::new(ids(&[2]), []);
        let last = MembershipChange::Replace { add: None, remove: Some(ReplicaId(2)) };
        assert_eq!(members_after_change(&single, ReplicaId(1), last), Err(ProposalError::NoVoters));
    }

    #[test]
    fn the_progress_tracker_matches_the_requested_membership() {
        let joint = GroupMembership {
            outgoing: ids(&[1, 2, 3]),
            learners_next: ids(&[3]),
            auto_leave: true,
            ..GroupMembership::new(ids(&[1, 4]), ids(&[5]))
        };
        let explicit = GroupMembership { auto_leave: false, ..joint.clone() };
        for to in [GroupMembership::default(), three(), joint, explicit] {
            let tracker = tracker(&to, 8, RaftIndex(1));
            assert_eq!(members(&tracker.conf().to_conf_state()), to);
            assert_eq!(tracker.iter().len(), to.all().len());
        }
    }
}
