//! Accessors for the status of a replica.

use raft::{ProgressState, StateRole};

use super::super::RaftRole;
use super::{RaftReplica, replica};
use crate::entry::{GroupMembership, RaftEntry, RaftPosition};
use crate::id::{RaftIndex, ReplicaId, ShardId, Term};

/// A follower as seen by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftFollowerStatus {
    pub id: ReplicaId,
    pub learner: bool,
    /// The highest index that the peer is known to have persisted.
    pub matched: RaftIndex,
    /// The index of the next entry to send.
    pub next: RaftIndex,
    /// Whether the peer has responded within the last one or two election timeouts.
    pub active: bool,
    pub state: FollowerReplicationState,
}

/// The leader's replication state for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerReplicationState {
    /// The leader is searching for the last entry that both logs share.
    Probing,
    /// The leader is streaming new entries.
    Replicating,
    /// The follower needs trimmed entries, so the leader has offered a snapshot and is waiting.
    NeedsSnapshot,
}

/// A summary of a replica's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub shard: ShardId,
    pub id: ReplicaId,
    pub role: RaftRole,
    pub term: Term,
    pub leader: Option<ReplicaId>,
    /// The last entry that was deleted from the Raft log.
    pub trimmed: RaftIndex,
    /// The last entry that was dropped from memory.
    pub evicted: RaftIndex,
    /// The last entry that the state machine has applied.
    pub applied: RaftIndex,
    pub committed: RaftIndex,
    /// The last entry known to be durable locally.
    pub persisted: RaftIndex,
    pub last: RaftIndex,
    /// The total payload size of the Raft log entries held in memory.
    pub log_bytes: usize,
    pub proposals_waiting: usize,
    pub reads_waiting: usize,
    /// The membership as of the last entry emitted for applying.
    pub members: GroupMembership,
    /// The other replicas, ordered by id. Empty unless this replica is the leader.
    pub peers: Vec<RaftFollowerStatus>,
}

impl RaftReplica {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn id(&self) -> ReplicaId {
        ReplicaId(self.raw.raft.id)
    }

    pub fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            StateRole::Follower if self.raw.raft.promotable() => RaftRole::Follower,
            StateRole::Follower => RaftRole::Learner,
            StateRole::PreCandidate => RaftRole::PreCandidate,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::Leader => RaftRole::Leader,
        }
    }

    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    pub fn leader(&self) -> Option<ReplicaId> {
        replica(self.raw.raft.leader_id)
    }

    /// Returns the leader to redirect a request to, unless it is unknown or this replica.
    pub(super) fn other_leader(&self) -> Option<ReplicaId> {
        self.leader().filter(|leader| *leader != self.id())
    }

    /// Returns the commit index.
    pub fn committed(&self) -> RaftIndex {
        RaftIndex(self.raw.raft.raft_log.committed)
    }

    /// Returns the last index that the state machine has reported as applied.
    pub fn applied(&self) -> RaftIndex {
        RaftIndex(self.raw.raft.raft_log.applied)
    }

    /// Returns the entries that are not applied yet. A later leader may replace those that are not committed.
    pub fn unapplied(&self) -> impl Iterator<Item = RaftEntry> {
        self.raw.store().entries_after(self.applied())
    }

    /// Returns the last index known to be durable locally.
    pub fn persisted(&self) -> RaftIndex {
        RaftIndex(self.raw.raft.raft_log.persisted)
    }

    /// Returns the number of writes and messages that wait for the WAL.
    pub fn pending_steps(&self) -> usize {
        self.pending.iter().map(|pending| pending.messages.len().max(1)).sum()
    }

    pub fn last_index(&self) -> RaftIndex {
        RaftIndex(self.raw.raft.raft_log.last_index())
    }

    /// Returns the last index that was dropped from memory.
    pub fn evicted(&self) -> RaftIndex {
        self.raw.store().evicted()
    }

    /// Returns the position of the last trimmed entry.
    pub fn trimmed(&self) -> RaftPosition {
        self.raw.store().trimmed()
    }

    /// Returns the position of an entry in the log, or of the last trimmed entry.
    pub fn position(&self, index: RaftIndex) -> Option<RaftPosition> {
        self.raw.store().term_at(index).map(|term| RaftPosition { index, term })
    }

    /// Returns the membership as of the last entry emitted for applying.
    pub fn members(&self) -> &GroupMembership {
        &self.members
    }

    /// Returns the membership as of an emitted entry, which a snapshot at that index must record. Returns `None` for an index before the
    /// newest snapshot.
    pub fn members_at(&self, index: RaftIndex) -> Option<&GroupMembership> {
        self.configurations.range(..=index).next_back().map(|(_, members)| members)
    }

    /// Returns the other replicas, ordered by id. Empty unless this replica is the leader.
    pub fn peers(&self) -> Vec<RaftFollowerStatus> {
        if self.role() != RaftRole::Leader {
            return Vec::new();
        }
        let peer = |(id, progress): (&u64, &raft::Progress)| {
            let id = ReplicaId(*id);
            let state = match progress.state {
                ProgressState::Replicate => FollowerReplicationState::Replicating,
                ProgressState::Probe => FollowerReplicationState::Probing,
                ProgressState::Snapshot => FollowerReplicationState::NeedsSnapshot,
            };
            RaftFollowerStatus {
                id,
                learner: self.members.learners.contains(&id),
                matched: RaftIndex(progress.matched),
                next: RaftIndex(progress.next_idx),
                active: progress.recent_active
                    || self.recently_active.0 == self.term() && self.recently_active.1.contains(&id),
                state,
            }
        };
        let mut peers: Vec<_> = self.raw.raft.prs().iter().map(peer).filter(|peer| peer.id != self.id()).collect();
        peers.sort_by_key(|peer| peer.id);
        peers
    }

    /// Saves the set of active peers before a tick that runs the leader's quorum check, which resets raft-rs's activity flags. Otherwise a
    /// caller that polls with the same period would never see an active peer.
    pub(super) fn save_active_peers(&mut self) {
        let raft = &self.raw.raft;
        if raft.state == StateRole::Leader && raft.election_elapsed + 1 >= raft.election_timeout() {
            let active = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
            self.recently_active = (self.term(), active.map(|(id, _)| ReplicaId(*id)).collect());
        }
    }

    pub fn status(&self) -> ReplicaStatus {
        ReplicaStatus {
            shard: self.shard,
            id: self.id(),
            role: self.role(),
            term: self.term(),
            leader: self.leader(),
            trimmed: self.trimmed().index,
            evicted: self.raw.store().evicted(),
            applied: self.applied(),
            committed: self.committed(),
            persisted: self.persisted(),
            last: self.last_index(),
            log_bytes: self.raw.store().bytes(),
            proposals_waiting: self.proposals.len(),
            reads_waiting: self.reads.waiting(),
            members: self.members.clone(),
            peers: self.peers(),
        }
    }
}
