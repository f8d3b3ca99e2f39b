//! Snapshot offers. Consensus deals only in snapshot positions. A leader offers one to a follower that needs trimmed entries, and the
//! follower reports it to its caller, which fetches the snapshot and recreates the replica.
//!
//! The receiving side never passes an offer to raft-rs, which would clear its log long before the snapshot arrives. It passes a substitute
//! message from the same leader and term, which has the same effect on terms, timeouts and responses. If the follower already has the
//! offered position, its response lets the leader resume sending entries.

use bytes::Bytes;
use raft::{ProgressState, SnapshotStatus};

use super::super::changes;
use super::super::message::{RaftMessage, RaftMessageKind};
use super::super::{ConsensusError, Effect, RaftRole};
use super::RaftReplica;
use crate::entry::{GroupMembership, HardState, RaftPosition};
use crate::id::{RaftIndex, ReplicaId, Term};
use crate::limits;

impl RaftReplica {
    /// Records a durable snapshot as the one to offer to lagging followers.
    pub(super) fn snapshot_written(&mut self, through: RaftIndex) {
        assert!(through <= self.applied(), "{}: snapshot index {through} is not applied", self.shard);
        if through <= self.raw.store().snapshot_position().index {
            return;
        }
        let members = self.members_at(through).expect("the membership is known after the previous snapshot").clone();
        let position = self.position(through).expect("entries after the previous snapshot are not trimmed");
        self.raw.mut_store().set_snapshot(position, changes::conf_state(&members));
        self.configurations = self.configurations.split_off(&through);
        self.configurations.insert(through, members);
    }

    pub(super) fn trim(&mut self, through: RaftIndex, effects: &mut Vec<Effect>) {
        let newest = self.raw.store().snapshot_position().index;
        assert!(through <= newest, "{}: cannot trim through {through}, which no snapshot covers", self.shard);
        if through > self.trimmed().index {
            self.raw.mut_store().trim(through);
            effects.push(Effect::Trimmed { position: self.trimmed() });
        }
    }

    /// Handles a leader's message that this replica should catch up from a snapshot. The message has been validated.
    pub(super) fn receive_offer(
        &mut self,
        offer: RaftMessage,
        effects: &mut Vec<Effect>,
    ) -> Result<(), ConsensusError> {
        if offer.term < self.term() {
            return Ok(());
        }
        let (from, term, position) =
            (offer.from, offer.term, RaftPosition { index: offer.index, term: offer.log_term });
        let members = GroupMembership::decode(&offer.context).expect("the offer's membership was validated");
        let needed = !self.has_position(position);
        let substitute = RaftMessage {
            log_term: Term(0),
            index: RaftIndex(0),
            commit: RaftIndex(0),
            context: Bytes::new(),
            ..offer
        };
        self.step_raft(if needed {
            RaftMessage { kind: RaftMessageKind::Heartbeat, ..substitute }
        } else if position.index <= self.committed() {
            // The offered snapshot is already committed here. Pass raft-rs an append below the commit index instead, so that it replies to
            // the leader with this replica's commit index.
            RaftMessage { kind: RaftMessageKind::Append, ..substitute }
        } else {
            let RaftPosition { index, term: log_term } = position;
            RaftMessage { kind: RaftMessageKind::Append, index, log_term, commit: index, ..substitute }
        })?;
        let follows = self.term() == term && self.leader() == Some(from);
        if needed && follows && self.offered.replace((from, position)) != Some((from, position)) {
            effects.push(Effect::SnapshotOffered { from, position, members });
        }
        Ok(())
    }

    /// Returns whether this replica has already committed `position` or has that entry in its Raft log, so that it needs no snapshot to
    /// reach it.
    fn has_position(&self, position: RaftPosition) -> bool {
        position.index <= self.committed() || self.raw.raft.raft_log.match_term(position.index.0, position.term.0)
    }

    /// Returns the hard state to persist with a snapshot that replaces all of this replica's state. It preserves the term and vote. The
    /// caller must then recreate the replica with the snapshot's membership and an empty log, and must not step it in between.
    ///
    /// Returns `None` if the replica has reached the position on its own. The snapshot must then not be installed, because the replica may
    /// have acknowledged entries beyond it.
    pub fn install_hard_state(&self, position: RaftPosition) -> Option<HardState> {
        if self.has_position(position) {
            return None;
        }
        let term = self.term().max(position.term);
        let vote = super::replica(self.raw.raft.vote).filter(|_| term == self.term());
        Some(HardState { term, vote, commit: position.index })
    }

    /// Resumes log replication to a peer whose commit index shows that it has reached the offered snapshot.
    pub(super) fn on_peer_commit(&mut self, peer: ReplicaId, commit: RaftIndex) {
        let offered = self.raw.raft.prs().get(peer.0).filter(|progress| progress.state == ProgressState::Snapshot);
        if self.role() == RaftRole::Leader && offered.is_some_and(|progress| commit.0 >= progress.pending_snapshot) {
            self.end_offer(peer, SnapshotStatus::Finish);
        }
    }

    fn end_offer(&mut self, peer: ReplicaId, status: SnapshotStatus) {
        self.offers.remove(&peer);
        self.raw.report_snapshot(peer.0, status);
    }

    /// Expires snapshot offers that got no response. raft-rs repeats them with the next heartbeat.
    pub(super) fn tick_offers(&mut self) {
        let mut waiting = Vec::new();
        if self.role() == RaftRole::Leader {
            let peers = self.raw.raft.prs().iter();
            waiting
                .extend(peers.filter(|(_, peer)| peer.state == ProgressState::Snapshot).map(|(id, _)| ReplicaId(*id)));
        }
        self.offers.retain(|peer, _| waiting.contains(peer));
        for peer in waiting {
            let ticks = self.offers.entry(peer).or_default();
            *ticks += 1;
            if *ticks >= limits::SNAPSHOT_OFFER_TICKS_MAX {
                self.end_offer(peer, SnapshotStatus::Failure);
            }
        }
    }
}
