//! The status that a local replica publishes about itself.

use millpond_core::consensus::RaftRole;
use millpond_core::entry::GroupMembership;
use millpond_core::id::{NodeId, Offset, RaftIndex, ReplicaId, ShardId, Term};
use millpond_core::shard::HeadSize;
use serde::{Deserialize, Serialize};

/// The lifecycle phase of a replica's actor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalReplicaPhase {
    /// No replica of this shard runs on this node.
    #[default]
    Absent,
    /// The replica is loading its snapshot and Raft log.
    Recovering,
    /// The replica takes part in its Raft group.
    Serving,
    /// The actor has stopped and will be restarted, possibly after a delay. The supervision tree shows the reason.
    Down,
}

/// The leader's view of one follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerProgress {
    pub replica: ReplicaId,
    /// Whether the replica is a non-voting learner.
    pub learner: bool,
    /// Whether the follower is responsive and lacks at most `limits::CAUGHT_UP_ENTRIES` committed entries.
    pub caught_up: bool,
    pub node: NodeId,
    /// The highest index that the follower is known to have persisted.
    pub matched: RaftIndex,
    /// Whether the follower has responded recently.
    pub active: bool,
    /// Whether the follower needs entries that were trimmed from the leader's Raft log.
    pub needs_snapshot: bool,
}

/// The last published status of one local replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub shard: ShardId,
    /// The id of the local replica, if the shard has one on this node.
    pub replica: Option<ReplicaId>,
    pub phase: LocalReplicaPhase,
    pub role: RaftRole,
    pub term: Term,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// The last index that was removed from the Raft log.
    pub trimmed: RaftIndex,
    /// The last Raft index whose records are in durable segments.
    pub sealed: RaftIndex,
    pub applied: RaftIndex,
    pub committed: RaftIndex,
    /// The last index that is durable on this node's disk.
    pub persisted: RaftIndex,
    /// The index of the last entry in the Raft log.
    pub appended: RaftIndex,
    /// The lowest offset that retention has not deleted.
    pub first_offset: Offset,
    /// The offset of the next record to be appended.
    pub next_offset: Offset,
    /// Uncompressed bytes of applied records that are not yet in a durable segment.
    pub head_bytes: u64,
    /// Uncompressed bytes of in-memory records that are not being written to a segment yet.
    pub unsealed_bytes: u64,
    /// The memory used by applied records that are not yet in a durable segment.
    #[serde(default)]
    pub head_memory: u64,
    /// The memory used by records that are not being written to a segment yet.
    #[serde(default)]
    pub unsealed_memory: u64,
    /// The number of the replica's durable segments.
    pub segments: usize,
    /// The total size of the segment files.
    pub segment_bytes: u64,
    /// The number of the shard's segments in the tier.
    #[serde(default)]
    pub tiered_segments: usize,
    /// Their total size.
    #[serde(default)]
    pub tiered_bytes: u64,
    /// The members of the Raft group, as of the last applied entry.
    pub members: GroupMembership,
    /// The number of segments that retention has deleted since the replica started.
    pub dropped_segments: u64,
    /// The segments that retention has not dropped, which may be fewer than are on disk.
    #[serde(skip)]
    pub retained: millpond_core::retention::RetainedData,
    /// The total size of the deleted segment files.
    pub dropped_bytes: u64,
    /// The other replicas, if this one is the leader.
    pub followers: Vec<FollowerProgress>,
}

impl ReplicaReport {
    /// Returns the size of the whole head.
    pub fn head(&self) -> HeadSize {
        HeadSize { raw: self.head_bytes, memory: self.head_memory }
    }

    /// Returns the size of the part of the head that is not being sealed yet.
    pub fn unsealed(&self) -> HeadSize {
        HeadSize { raw: self.unsealed_bytes, memory: self.unsealed_memory }
    }

    /// Returns the status of a shard that has no local replica and no known leader.
    pub fn unknown(shard: ShardId) -> Self {
        Self {
            shard,
            replica: None,
            phase: LocalReplicaPhase::Absent,
            role: RaftRole::Follower,
            term: Term(0),
            leader: None,
            trimmed: RaftIndex(0),
            sealed: RaftIndex(0),
            applied: RaftIndex(0),
            committed: RaftIndex(0),
            persisted: RaftIndex(0),
            appended: RaftIndex(0),
            first_offset: Offset(0),
            next_offset: Offset(0),
            head_bytes: 0,
            unsealed_bytes: 0,
            head_memory: 0,
            unsealed_memory: 0,
            segments: 0,
            segment_bytes: 0,
            tiered_segments: 0,
            tiered_bytes: 0,
            members: GroupMembership::default(),
            dropped_segments: 0,
            retained: Default::default(),
            dropped_bytes: 0,
            followers: Vec::new(),
        }
    }
}
