//! The messages of the replica actor, and the reasons for refusing a read.

use std::sync::Arc;

use bytes::Bytes;
use millpond::entry::{Entry, Position, RecoveredRaftLog};
use millpond::id::{Incarnation, Index, NodeId, Offset, ReplicaId};
use millpond::query::ShardView;
use millpond::shard::lifecycle::SealStage;
use millpond::storage::segment::Segment;
use millpond::storage::snapshot_transfer::InstalledSnapshot;
use millpond::transfer::wire::TransferRefusal;
use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};

use super::append::AppendReply;
use crate::state_machine::{RestoredSnapshot, StateMachine, StateMachineError, WrittenSegments};

pub enum ReplicaMessage {
    /// Advances the logical clock by `TICKS_AT_ONCE` ticks.
    Tick,
    /// The snapshot was loaded, or there is none.
    Restored(Result<(Box<StateMachine>, Option<RestoredSnapshot>), String>),
    /// The Raft log was loaded. It includes all writes of earlier incarnations.
    Opened {
        /// The incarnation that opened the log.
        incarnation: Incarnation,
        recovered: RecoveredRaftLog,
    },
    /// The cluster state changed, so replicas may have moved.
    ClusterChanged,
    /// An encoded Raft message from a peer replica.
    Receive { from: NodeId, message: Bytes },
    /// A WAL write is durable.
    Persisted {
        /// The incarnation that requested the write.
        incarnation: Incarnation,
        /// The write's sequence number in that incarnation.
        number: u64,
    },
    /// Entries that were read from the WAL because they were no longer in memory.
    Fetched {
        /// The sequence number of the read request.
        number: u64,
        /// Empty if the entries have been trimmed.
        entries: Vec<Entry>,
    },
    /// Proposes an encoded command. The reply is sent when this replica has applied it.
    Append { payload: Bytes, reply: AppendReply },
    /// An `Append` that backpressure delayed.
    DelayedAppend { payload: Bytes, reply: AppendReply },
    /// Requests a read view of the shard: linearizable (leader only), or as far as this replica has applied.
    Read {
        /// If true, the view includes every write acknowledged before the request.
        linearizable: bool,
        reply: RpcReplyPort<Result<ShardView, ReadRefusal>>,
    },
    /// Seals the head, if this replica is the leader and has something to seal.
    Seal {
        /// True if the WAL is full, so entries are trimmed even if a lagging replica still needs them.
        force_trim: bool,
    },
    /// The worker for this stage started or restarted. If the oldest seal is at that stage, it is sent again.
    WorkerStarted(SealStage),
    /// Retries the current stage of the oldest seal.
    RetrySeal,
    /// A job of this incarnation panicked on a worker thread. Contains the job's name, for the supervision tree.
    WorkPanicked(&'static str),
    /// The sealer finished writing the segment of the oldest seal.
    SegmentWritten {
        /// The index of the seal entry.
        through: Index,
        outcome: Result<WrittenSegments, StateMachineError>,
    },
    /// The sealer finished the compaction of the oldest seal.
    CompactionEnded {
        /// The index of the seal entry.
        through: Index,
        /// The output segment. The error has an offset in the damaged input, if damage was the cause. On error the inputs are kept.
        result: Result<Arc<Segment>, Option<Offset>>,
    },
    /// The snapshotter finished the snapshot of the oldest seal.
    SnapshotWritten {
        /// The last entry that the snapshot covers.
        through: Index,
        outcome: Result<(), StateMachineError>,
    },
    /// A snapshot transfer ended.
    SnapshotFetched(Result<InstalledSnapshot, String>),
    /// Retries a snapshot transfer, if it is still needed.
    RetrySnapshotFetch {
        /// The leader that offered the snapshot.
        leader: ReplicaId,
        /// The snapshot must cover at least this entry.
        position: Position,
    },
    /// Transfers leadership to a node.
    TransferLeadership(NodeId),
    /// The failure detector suspects this node. If it is the leader, this replica campaigns immediately.
    PeerSuspected(NodeId),
    /// A follower requests a segment that this replica wrote.
    Segment {
        /// The segment's first and last offset.
        offsets: (Offset, Offset),
        /// Receives `Busy` while the segment is being written.
        reply: RpcReplyPort<Result<Arc<Segment>, TransferRefusal>>,
    },
    /// The scrubber verified or replaced the files of these segments.
    Repaired(Vec<Arc<Segment>>),
    /// The scrubber replaced a corrupt snapshot, or fetched a newer one.
    SnapshotRepaired,
}

/// The reason why a read was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadRefusal {
    /// This replica is not the leader. Contains the leader's node, if known.
    NotLeader(Option<NodeId>),
    /// The replica is still loading its snapshot or its Raft log.
    Recovering,
    /// Too many reads are waiting, or leadership was not confirmed in time.
    Busy,
    /// The metadata group has no records to read.
    NoRecords,
}
