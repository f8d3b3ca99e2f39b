//! The messages of the replica actor, and the reasons for refusing a read.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::entry::{BundleMeta, RaftEntry, RaftPosition, RecoveredRaftLog, SegmentMeta};
use millpond_core::id::{Incarnation, NodeId, Offset, RaftIndex, ReplicaId};
use millpond_core::query::ShardView;
use millpond_core::shard::lifecycle::SealStage;
use millpond_core::storage::segment::Segment;
use millpond_core::storage::segment_list::SegmentHandle;
use millpond_core::storage::snapshot_transfer::InstalledSnapshot;
use millpond_core::transfer::wire::TransferRefusal;
use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};

use super::append::AppendReply;
use crate::runtime::supervision::ActorError;
use crate::shards::state_machine::{RestoredSnapshot, StateMachine, StateMachineError, StatePreview, WrittenSegments};

pub enum ReplicaMessage {
    /// Advances Raft's logical clock by `TICKS_AT_ONCE` ticks.
    Tick,
    /// The replica has finished loading its snapshot at startup, or found that there is none.
    Restored(Result<(Box<StateMachine>, Option<RestoredSnapshot>), ActorError>),
    /// The Raft log was loaded from the WAL. It includes all writes from earlier runs of this replica actor.
    Opened {
        /// Identifies which start of the replica actor opened the Raft log. It changes when the actor restarts.
        incarnation: Incarnation,
        recovered: RecoveredRaftLog,
    },
    /// The cluster state changed, so replicas may have moved.
    ClusterChanged,
    /// An encoded Raft message from a peer replica.
    Receive { from: NodeId, message: Bytes },
    /// A WAL write is durable.
    Persisted {
        /// Identifies which start of the replica actor requested the WAL write. It changes when the actor restarts.
        incarnation: Incarnation,
        /// The WAL write's sequence number, counted since the replica actor last started.
        number: u64,
    },
    /// Raft entries that were read from the WAL because they were no longer in memory.
    Fetched {
        /// The sequence number of the read request.
        number: u64,
        /// Empty if the entries have been trimmed.
        entries: Vec<RaftEntry>,
    },
    /// Proposes an encoded command. The reply is sent when this replica has applied it.
    Append { payload: Bytes, reply: AppendReply },
    /// A proposal that backpressure delayed, and that is now due.
    DelayedAppend { payload: Bytes, reply: AppendReply },
    /// Requests a read view of the shard: linearizable (leader only), or as far as this replica has applied.
    Read {
        /// If true, the view includes every write acknowledged before the request.
        linearizable: bool,
        reply: RpcReplyPort<Result<ShardView, ReadRefusal>>,
    },
    /// Requests the state as of the end of this replica's Raft log, committed or not, for a stale read.
    Preview { reply: RpcReplyPort<Result<StatePreview, PreviewRefusal>> },
    /// Proposes a seal, which writes the shard's in-memory records (the head) to a segment file. Ignored unless this replica is the leader
    /// and has something to seal.
    Seal {
        /// True if the WAL is full, so entries are trimmed even if a lagging replica still needs them.
        force_trim: bool,
    },
    /// The actor that performs one stage of flushing in-memory records to disk (a seal) started or restarted. If the oldest pending seal is
    /// at that stage, its job is sent again.
    WorkerStarted(SealStage),
    /// Retries the failed step (writing the segment or the snapshot) of the oldest pending flush of in-memory records to disk.
    RetrySeal,
    /// A background job of this replica actor panicked on a worker thread. Contains the job's name, for the supervision tree.
    WorkPanicked(&'static str),
    /// The sealer actor finished writing in-memory records to a segment file, for the oldest pending flush (seal).
    SegmentWritten {
        /// The index of the Raft entry that ordered this flush of in-memory records to a segment.
        through: RaftIndex,
        outcome: Result<WrittenSegments, StateMachineError>,
    },
    /// The sealer actor finished the segment compaction that belongs to the oldest pending flush (seal).
    CompactionEnded {
        /// The index of the Raft entry that ordered this compaction.
        through: RaftIndex,
        /// The compacted segment. If a damaged input caused a failure, the error has a record offset in that input. On error the inputs are
        /// kept.
        result: Result<Arc<Segment>, Option<Offset>>,
    },
    /// The snapshotter actor finished writing the Raft snapshot that completes the oldest pending flush (seal).
    SnapshotWritten {
        /// The last entry that the snapshot covers.
        through: RaftIndex,
        outcome: Result<(), StateMachineError>,
    },
    /// A snapshot transfer ended.
    SnapshotFetched(Result<InstalledSnapshot, ActorError>),
    /// Retries a snapshot transfer, if it is still needed.
    RetrySnapshotFetch {
        /// The leader that offered the snapshot.
        leader: ReplicaId,
        /// The snapshot must cover at least this entry.
        position: RaftPosition,
    },
    /// Transfers leadership to a node.
    TransferLeadership(NodeId),
    /// The failure detector suspects that the given node is down. If that node is the leader, this replica campaigns immediately.
    PeerSuspected(NodeId),
    /// A follower requests a segment that this replica wrote.
    Segment {
        /// The segment's first and last offset.
        offsets: (Offset, Offset),
        /// Receives the segment, or `Busy` while it is being written.
        reply: RpcReplyPort<Result<Arc<SegmentHandle>, TransferRefusal>>,
    },
    /// The scrubber, which checks files for corruption, verified or replaced the files of these segments.
    Repaired(Vec<SegmentMeta>),
    /// The bundler wrote a bundle of these segments. The reply is true if the replica now lists it instead of them.
    Bundled { bundle: BundleMeta, segments: Vec<Arc<SegmentHandle>>, reply: RpcReplyPort<bool> },
    /// The scrubber replaced a corrupt snapshot, or fetched a newer one.
    SnapshotRepaired,
    /// Trims the Raft log through this entry, and deletes all files that the replica does not read. The reply is its view at that moment,
    /// or `None` for the metadata group. The sender must hold the bundling permit, and repeat the request until it succeeds.
    Purge { through: RaftIndex, reply: RpcReplyPort<Result<Option<ShardView>, PurgeDelay>> },
    /// The files of a purge were deleted, or could not be.
    Purged {
        outcome: Result<Option<ShardView>, PurgeDelay>,
        reply: RpcReplyPort<Result<Option<ShardView>, PurgeDelay>>,
    },
}

/// The reason why a replica may still have files or Raft entries that it does not need.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PurgeDelay {
    #[error("its replica is not running, or is catching up")]
    NotServing,
    #[error("waiting for a seal")]
    Sealing,
    /// The newest snapshot is outdated, and no seal may be coming.
    #[error("waiting for a new snapshot")]
    NeedsSnapshot,
    #[error("a backup or another node is reading its files, or did in the last two minutes")]
    Leased,
    #[error("{0} is not in its snapshot; if this lasts, restart the node")]
    Unlisted(String),
    #[error("{0}")]
    Failed(String),
}

/// The reason why a stale read cannot use this node's replica of a group.
#[derive(Debug, thiserror::Error)]
pub enum PreviewRefusal {
    #[error("this node's replica is not running, or is still loading; retry, or ask another node")]
    NotServing,
    #[error(
        "this node has no complete replica of it; ask another node, or accept a partial result (--partial, partial=true)"
    )]
    Incomplete,
    #[error("this node cannot apply its Raft log: {0}")]
    Unreadable(#[from] StateMachineError),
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
    /// The replica belongs to the metadata group, which has no records to read.
    NoRecords,
}
