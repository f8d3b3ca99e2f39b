//! Membership changes within one replica. The leader proposes them, and every replica applies them in log order.
//!
//! raft-rs would parse a proposed change as protobuf. The change therefore bypasses its `propose` and is appended the same way raft-rs
//! appends the entry that leaves a joint configuration. The same checks apply, plus one: a new leader must first commit an entry in its
//! term. A configuration takes effect when its entry is emitted for applying, and the next change waits until the caller has applied it.

use raft::StateRole;
use raft::eraftpb;

use super::super::changes;
use super::super::{CommittedEntry, Effect, MembershipChange, ProposalError};
use super::RaftReplica;
use crate::entry::GroupMembership;
use crate::id::RaftIndex;
use crate::limits;

impl RaftReplica {
    pub(super) fn change(&mut self, ticket: u64, change: MembershipChange, effects: &mut Vec<Effect>) {
        match self.append_change(change) {
            Ok(()) => self.await_commit(ticket),
            Err(why) => effects.push(Effect::Refused { ticket, why }),
        }
    }

    fn append_change(&mut self, change: MembershipChange) -> Result<(), ProposalError> {
        if !self.accepts_proposals() {
            return Err(ProposalError::NotLeader { leader: self.other_leader() });
        }
        let raft = &self.raw.raft;
        let is_settled = raft.commit_to_current_term() && !raft.has_pending_conf() && !self.members.is_joint();
        if !is_settled || self.proposals.len() >= limits::PROPOSALS_WAITING_MAX {
            return Err(ProposalError::Busy);
        }
        let target = changes::members_after_change(&self.members, self.id(), change)?;
        let mut entry = eraftpb::Entry { data: target.encode(), ..Default::default() };
        entry.set_entry_type(eraftpb::EntryType::EntryConfChangeV2);
        let raft = &mut self.raw.raft;
        if !raft.append_entry(&mut [entry]) {
            return Err(ProposalError::Busy);
        }
        raft.pending_conf_index = raft.raft_log.last_index();
        raft.bcast_append();
        Ok(())
    }

    /// Records the applied index. If the entry that starts a joint configuration is now applied, raft-rs appends the entry that leaves it.
    /// This sends that entry immediately; raft-rs would wait for the next heartbeat.
    pub(super) fn applied_through(&mut self, through: RaftIndex) {
        assert!(
            through >= self.applied() && through <= self.emitted,
            "{}: applied index {through} is not in [{}, {}]",
            self.shard,
            self.applied(),
            self.emitted
        );
        let last = self.last_index();
        self.raw.advance_apply_to(through.0);
        if self.last_index() > last {
            self.raw.raft.bcast_append();
        }
    }

    /// Switches to the configuration in a committed entry.
    pub(super) fn enter_configuration(&mut self, entry: &CommittedEntry, effects: &mut Vec<Effect>) {
        if entry.payload.is_empty() {
            // An empty entry leaves the joint configuration. Ignore the error that raft-rs returns if there is none to leave, because no
            // correct leader proposes that.
            let _ = self.raw.apply_conf_change(&eraftpb::ConfChangeV2::default());
        } else {
            let target =
                GroupMembership::decode(&entry.payload).expect("entries are validated before they are appended");
            self.switch_to(&target);
        }
        let members = self.raft_members();
        if members == self.members {
            return;
        }
        self.members.clone_from(&members);
        self.configurations.insert(entry.index, members.clone());
        effects.push(Effect::Members { members, index: entry.index });
        if self.raw.raft.state == StateRole::Leader && !self.raw.raft.promotable() {
            self.resign();
        }
    }

    /// Changes raft-rs's membership to `target` by applying the difference from the previous membership, which always suffices on a leader.
    /// A replica that did not know the previous membership adopts `target` outright.
    fn switch_to(&mut self, target: &GroupMembership) {
        let step = changes::step(&self.members, target);
        let _ = self.raw.apply_conf_change(&step);
        if self.raft_members() != *target {
            let tracker = changes::tracker(target, self.knobs.inflight_appends_max, self.last_index());
            *self.raw.raft.mut_prs() = tracker;
            self.raw.raft.post_conf_change();
        }
    }

    fn raft_members(&self) -> GroupMembership {
        changes::members(&self.raw.raft.prs().conf().to_conf_state())
    }

    /// Steps down a leader that was removed by a change inherited from its predecessor; a leader rejects proposals to remove itself.
    /// raft-rs would keep leading without counting itself, and panic. The most up-to-date voter is told to campaign immediately.
    fn resign(&mut self) {
        let matched = |id: &u64| self.raw.raft.prs().get(*id).map(|progress| progress.matched);
        let successor = self.members.voters.iter().map(|id| id.0).max_by_key(matched);
        let raft = &mut self.raw.raft;
        // Tell the remaining replicas that the change is committed.
        raft.bcast_append();
        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
        }
        raft.become_follower(raft.term, raft::INVALID_ID);
    }
}
