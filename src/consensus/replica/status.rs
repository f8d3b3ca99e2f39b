//! Accessors for the status of a replica.

use raft::{ProgressState, StateRole};

use super::super::Role;
use super::{Replica, replica};
use crate::entry::{Members, Position};
use crate::id::{Index, ReplicaId, ShardId, Term};

/// A follower as seen by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub id: ReplicaId,
    pub learner: bool,
    /// The highest index that the peer is known to have persisted.
    pub matched: Index,
    /// The index of the next entry to send.
    pub next: Index,
    /// Whether the peer has responded within the last one or two election timeouts.
    pub active: bool,
    pub state: PeerState,
}

/// The leader's replication state for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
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
    pub role: Role,
    pub term: Term,
    pub leader: Option<ReplicaId>,
    /// The last entry that was deleted from the Raft log.
    pub trimmed: Index,
    /// The last entry that was dropped from memory.
    pub evicted: Index,
    /// The last entry that the state machine has applied.
    pub applied: Index,
    pub committed: Index,
    /// The last entry known to be durable locally.
    pub persisted: Index,
    pub last: Index,
    /// The total payload size of the Raft log entries held in memory.
    pub log_bytes: usize,
    pub proposals_waiting: usize,
    pub reads_waiting: usize,
    /// The membership as of the last entry emitted for applying.
    pub members: Members,
    /// The other replicas, ordered by id. Empty unless this replica is the leader.
    pub peers: Vec<PeerStatus>,
}

impl Replica {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn id(&self) -> ReplicaId {
        ReplicaId(self.raw.raft.id)
    }

    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Follower if self.raw.raft.promotable() => Role::Follower,
            StateRole::Follower => Role::Learner,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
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
    pub fn committed(&self) -> Index {
        Index(self.raw.raft.raft_log.committed)
    }

    /// Returns the last index that the state machine has reported as applied.
    pub fn applied(&self) -> Index {
        Index(self.raw.raft.raft_log.applied)
    }

    /// Returns the last index known to be durable locally.
    pub fn persisted(&self) -> Index {
        Index(self.raw.raft.raft_log.persisted)
    }

    pub fn first_index(&self) -> Index {
        Index(self.trimmed().index.0 + 1)
    }

    pub fn last_index(&self) -> Index {
        Index(self.raw.raft.raft_log.last_index())
    }

    /// Returns the last index that was dropped from memory.
    pub fn evicted(&self) -> Index {
        self.raw.store().evicted()
    }

    /// Returns the position of the last trimmed entry.
    pub fn trimmed(&self) -> Position {
        self.raw.store().trimmed()
    }

    /// Returns the position of an entry in the log, or of the last trimmed entry.
    pub fn position(&self, index: Index) -> Option<Position> {
        self.raw.store().term_at(index).map(|term| Position { index, term })
    }

    /// Returns the membership as of the last entry emitted for applying.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the membership as of an emitted entry, which a snapshot at that index must record. Returns `None` for an index before the
    /// newest snapshot.
    pub fn members_at(&self, index: Index) -> Option<&Members> {
        self.configurations.range(..=index).next_back().map(|(_, members)| members)
    }

    /// Returns the other replicas, ordered by id. Empty unless this replica is the leader.
    pub fn peers(&self) -> Vec<PeerStatus> {
        if self.role() != Role::Leader {
            return Vec::new();
        }
        let peer = |(id, progress): (&u64, &raft::Progress)| {
            let id = ReplicaId(*id);
            let state = match progress.state {
                ProgressState::Replicate => PeerState::Replicating,
                ProgressState::Probe => PeerState::Probing,
                ProgressState::Snapshot => PeerState::NeedsSnapshot,
            };
            PeerStatus {
                id,
                learner: self.members.learners.contains(&id),
                matched: Index(progress.matched),
                next: Index(progress.next_idx),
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
