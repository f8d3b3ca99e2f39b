//! How a replica stands on this node, as it last published it.

use millpond::consensus::Role;
use millpond::entry::Members;
use millpond::id::{Index, NodeId, Offset, ReplicaId, ShardId, Term};
use millpond::shard::Taken;
use serde::{Deserialize, Serialize};

/// How far a replica's actor is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// No replica of this shard runs here.
    #[default]
    Absent,
    /// It reads its snapshot and its log.
    Recovering,
    /// It takes part in its group.
    Serving,
    /// Its actor has ended and is started again, at once or later; the tree says why.
    Down,
}

/// One peer replica as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// The replica.
    pub replica: ReplicaId,
    /// Whether it only follows and does not vote.
    pub learner: bool,
    /// Whether it is as far as the leader, but for what is on its way.
    pub caught_up: bool,
    /// The node that holds it.
    pub node: NodeId,
    /// The highest index it is known to have persisted.
    pub matched: Index,
    /// Whether it has answered lately.
    pub active: bool,
    /// Whether it needs entries that the leader's log no longer holds.
    pub needs_snapshot: bool,
}

/// The state of one replica on this node, as it last published it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The shard.
    pub shard: ShardId,
    /// The replica, if one was placed here.
    pub replica: Option<ReplicaId>,
    /// How far its actor is.
    pub phase: Phase,
    /// Its role in its group.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The node whose replica leads, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Everything through it left the log.
    pub trimmed: Index,
    /// Everything through it is in registered segments.
    pub sealed: Index,
    /// Everything through it was applied.
    pub applied: Index,
    /// Everything through it is committed.
    pub committed: Index,
    /// Everything through it is on this node's disk.
    pub persisted: Index,
    /// The last entry.
    pub appended: Index,
    /// The lowest offset that retention has left.
    pub first_offset: Offset,
    /// The offset that the next record gets.
    pub next_offset: Offset,
    /// Raw bytes of applied records that are in no registered segment.
    pub head_bytes: u64,
    /// Of them those that no seal has cut yet.
    pub unsealed_bytes: u64,
    /// What all of these take in memory.
    #[serde(default)]
    pub head_memory: u64,
    /// What those take that no seal has cut yet.
    #[serde(default)]
    pub unsealed_memory: u64,
    /// Registered segments.
    pub segments: usize,
    /// Bytes of their files.
    pub segment_bytes: u64,
    /// The members of its group, as far as it has applied its log.
    pub members: Members,
    /// Segments that retention removed here since the replica was started.
    pub dropped_segments: u64,
    /// Bytes of their files.
    pub dropped_bytes: u64,
    /// The other replicas, where this one leads.
    pub followers: Vec<Follower>,
}

impl Standing {
    /// What its head takes.
    pub fn head(&self) -> Taken {
        Taken { raw: self.head_bytes, memory: self.head_memory }
    }

    /// What the part of it takes that no seal has cut yet.
    pub fn unsealed(&self) -> Taken {
        Taken { raw: self.unsealed_bytes, memory: self.unsealed_memory }
    }

    /// A shard of which nothing is known yet.
    pub fn unknown(shard: ShardId) -> Self {
        Self {
            shard,
            replica: None,
            phase: Phase::Absent,
            role: Role::Follower,
            term: Term(0),
            leader: None,
            trimmed: Index(0),
            sealed: Index(0),
            applied: Index(0),
            committed: Index(0),
            persisted: Index(0),
            appended: Index(0),
            first_offset: Offset(0),
            next_offset: Offset(0),
            head_bytes: 0,
            unsealed_bytes: 0,
            head_memory: 0,
            unsealed_memory: 0,
            segments: 0,
            segment_bytes: 0,
            members: Members::default(),
            dropped_segments: 0,
            dropped_bytes: 0,
            followers: Vec::new(),
        }
    }
}
