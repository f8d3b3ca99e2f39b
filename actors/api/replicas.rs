//! `/api/v1/replicas`: the state of the replicas on a node.

use millpond_base::entry::{GroupMembership, RaftRole};
use millpond_base::id::{NodeId, Offset, RaftIndex, ReplicaId, ShardId, Term};
use millpond_base::retention::RetainedData;
use serde::{Deserialize, Serialize};

/// The state of one replica on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub shard: ShardId,
    /// `None` if no replica of the shard is placed on this node.
    pub replica: Option<ReplicaId>,
    pub phase: ReplicaPhase,
    pub role: RaftRole,
    pub term: Term,
    /// The leader's node, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The last index that was removed from the Raft log.
    pub trimmed: RaftIndex,
    /// The last Raft log index whose records have been written to the shard's segments.
    pub sealed: RaftIndex,
    pub applied: RaftIndex,
    pub committed: RaftIndex,
    /// The last index that is durable on this node.
    pub persisted: RaftIndex,
    /// The last index of the Raft log.
    pub appended: RaftIndex,
    /// The lowest record offset that retention has not removed.
    pub first_offset: Offset,
    /// The offset that the next record will get.
    pub next_offset: Offset,
    /// The uncompressed size of the head: the applied records that are not in a segment yet.
    pub head_bytes: u64,
    /// The uncompressed size of the in-memory records that are neither in a segment nor being written to one.
    pub unsealed_bytes: u64,
    /// Memory used by the head: the records that are not in a segment yet.
    #[serde(default)]
    pub head_memory: u64,
    /// Memory used by the records that are neither in a segment nor being written to one.
    #[serde(default)]
    pub unsealed_memory: u64,
    /// The number of segments in the shard.
    pub segments: usize,
    pub segment_bytes: u64,
    /// The number of the shard's segments in the tier. `segments` counts only local ones.
    #[serde(default)]
    pub tiered_segments: usize,
    #[serde(default)]
    pub tiered_bytes: u64,
    /// The Raft membership as of the applied index.
    pub members: GroupMembership,
    /// Segments that retention has removed since the replica started.
    pub dropped_segments: u64,
    pub dropped_bytes: u64,
    /// The segments that retention has not dropped, which may be fewer than are on disk. Only the node itself knows them.
    #[serde(skip)]
    pub retained: RetainedData,
    /// The time in milliseconds before which idempotency keys may have been evicted early. Only the node itself knows it.
    #[serde(skip)]
    pub keys_complete_since: Option<u64>,
    /// The other replicas, if this one is the leader.
    pub followers: Vec<FollowerStatus>,
}

impl ReplicaStatus {
    /// Returns the status of a shard that has no replica on the node.
    pub fn absent(shard: ShardId) -> Self {
        Self {
            shard,
            replica: None,
            phase: ReplicaPhase::Absent,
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
            dropped_bytes: 0,
            retained: RetainedData::default(),
            keys_complete_since: None,
            followers: Vec::new(),
        }
    }
}

/// The lifecycle phase of a replica's actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaPhase {
    /// No replica of the shard runs on this node.
    Absent,
    /// The replica is loading its snapshot and its Raft log.
    Recovering,
    Serving,
    /// The actor has exited and will be restarted. `/api/v1/tree` shows the reason.
    Down,
}

/// The replication progress of a follower, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    pub replica: ReplicaId,
    pub learner: bool,
    /// True if the follower has responded recently and is at most `CAUGHT_UP_ENTRIES` behind the leader's commit index. While the leader is
    /// still probing it, it must not be behind at all.
    pub caught_up: bool,
    pub node: NodeId,
    /// The highest Raft log index that the follower is known to have persisted.
    pub matched: RaftIndex,
    /// True if the follower has responded to the leader recently.
    pub active: bool,
    /// True if the follower needs entries that the leader's Raft log no longer holds.
    pub needs_snapshot: bool,
}
