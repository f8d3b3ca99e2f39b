//! Reconciles a group's Raft membership with the cluster's desired state, one step at a time, on the leader.
//!
//! The `cluster` module derives the next step from the current membership. No progress is kept, so a new leader can continue where the
//! old one stopped.

use std::collections::BTreeSet;

use millpond_core::cluster::{MembershipStep, RaftGroupView, VoterChangeGuard};
use millpond_core::consensus::{Event, FollowerReplicationState, MembershipChange, RaftFollowerStatus, RaftRole};
use millpond_core::health::Fitness;
use millpond_core::id::{RaftIndex, ReplicaId};
use millpond_core::limits;

use super::ReplicaActor;
use crate::runtime::supervision::ActorError;

impl ReplicaActor {
    /// Proposes the next membership change, if this replica is the leader and one is needed.
    pub(super) fn reconcile_membership(&mut self) -> Result<(), ActorError> {
        let Some(core) = self.core.as_ref().filter(|core| core.role() == RaftRole::Leader) else {
            self.voter_change = VoterChangeGuard::default();
            return Ok(());
        };
        let cluster = self.arguments.node_state.cluster().current();
        let (leader, caught_up) = (core.id(), self.caught_up());
        let group =
            RaftGroupView { shard: self.arguments.group.shard, leader, members: core.members(), caught_up: &caught_up };
        let change = match self.voter_change.admit(group, cluster.next_step(group)) {
            MembershipStep::Idle => return Ok(()),
            // If need be, a full node leads until it has made the new replica a voter.
            MembershipStep::TransferLeadership => return self.hand_over(self.successors(Fitness::Stalled)),
            MembershipStep::AddLearner(id) => MembershipChange::AddLearner(id),
            MembershipStep::RemoveLearner(id) => MembershipChange::RemoveLearner(id),
            MembershipStep::Replace { add, remove } => MembershipChange::Replace { add, remove },
        };
        let ticket = self.next_ticket();
        tracing::debug!(shard = %self.arguments.group.shard, ?change, "proposing a membership change");
        self.advance(Event::MembershipChange { ticket, change })
    }

    /// Returns the followers that are caught up. A follower with all entries counts even in the probe state, because raft-rs leaves that
    /// state only on the next entry, which a quiet group may never get.
    pub(super) fn caught_up(&self) -> BTreeSet<ReplicaId> {
        let Some(core) = &self.core else { return BTreeSet::new() };
        let close = RaftIndex(core.committed().0.saturating_sub(limits::CAUGHT_UP_ENTRIES));
        let follows = |peer: &RaftFollowerStatus| match peer.state {
            FollowerReplicationState::Replicating if self.keeps_up(peer.id) => peer.active && peer.matched >= close,
            FollowerReplicationState::Replicating | FollowerReplicationState::Probing => {
                peer.active && peer.matched >= core.committed()
            }
            FollowerReplicationState::NeedsSnapshot => false,
        };
        self.followers().iter().filter(|peer| follows(peer)).map(|peer| peer.id).collect()
    }
}
