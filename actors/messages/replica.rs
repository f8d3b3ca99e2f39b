//! What a replica is told, and how it refuses a read.

use std::sync::Arc;

use bytes::Bytes;
use millpond::entry::{Entry, Position, Recovered};
use millpond::id::{Incarnation, Index, NodeId, Offset, ReplicaId};
use millpond::query::View;
use millpond::shard::lifecycle::SealStage;
use millpond::storage::copy::Arrived;
use millpond::storage::segment::Segment;
use millpond::transfer::wire::Refusal;
use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};

use super::append::AppendReply;
use crate::machine::{Machine, MachineError, Origin, Written};

/// What a replica does.
pub enum ReplicaMessage {
    /// Ticks of the logical clock, `TICKS_AT_ONCE` of them.
    Tick,
    /// The snapshot was read, or there is none.
    Restored(Result<(Box<Machine>, Option<Origin>), String>),
    /// The log was read, and everything an older life wrote is in it.
    Opened {
        /// The life that asked.
        incarnation: Incarnation,
        /// What the log holds.
        recovered: Recovered,
    },
    /// The cluster is another: replicas may have moved.
    ClusterChanged,
    /// An encoded message of a peer replica.
    Receive {
        /// The node that sent it.
        from: NodeId,
        /// It.
        message: Bytes,
    },
    /// A write is durable.
    Persisted {
        /// The life that asked.
        incarnation: Incarnation,
        /// What it called the write.
        number: u64,
    },
    /// Entries that were no longer in memory.
    Fetched {
        /// What the core called the read.
        number: u64,
        /// The entries; empty where the log no longer has them.
        entries: Vec<Entry>,
    },
    /// Propose an encoded command; the answer comes when it is applied here.
    Append {
        /// The command.
        payload: Bytes,
        /// Who asked.
        reply: AppendReply,
    },
    /// The same of one that was held back for a while.
    Held {
        /// The command.
        payload: Bytes,
        /// Who asked.
        reply: AppendReply,
    },
    /// What this shard holds, as of now (linearizable, leader only) or as far as this replica has applied.
    Read {
        /// Whether everything acknowledged before the question must be in the answer.
        linearizable: bool,
        /// Who asked.
        reply: RpcReplyPort<Result<View, ReadRefusal>>,
    },
    /// Seal the head, if this replica leads and there is something to seal.
    Seal {
        /// Whether an absent replica may lose its place in the log, because the log is full.
        let_go: bool,
    },
    /// A worker was started, again or for the first time: give it the oldest seal, if it is at its stage.
    WorkerStarted(SealStage),
    /// Try the oldest seal again.
    RetrySeal,
    /// Work for this life panicked on a worker thread; named, for the tree.
    WorkPanicked(&'static str),
    /// The sealer is done with the oldest seal.
    SegmentWritten {
        /// The index of its `Seal` entry.
        through: Index,
        /// What was written, or why not.
        outcome: Result<Written, MachineError>,
    },
    /// The sealer is done with the segments that the oldest seal has merged.
    Merged {
        /// The index of its `Seal` entry.
        through: Index,
        /// What they became. Otherwise they stay as they are, for the damage at an offset or for something else.
        merged: Result<Arc<Segment>, Option<Offset>>,
    },
    /// The snapshotter is done with the oldest seal.
    SnapshotWritten {
        /// The index the snapshot is of.
        through: Index,
        /// Nothing, or why not.
        outcome: Result<(), MachineError>,
    },
    /// The fetcher has copied a snapshot, or why not.
    Copied(Result<Arrived, String>),
    /// Ask for the copy of a snapshot again, if it is still needed.
    RetryCopy {
        /// Who offered it.
        leader: ReplicaId,
        /// What it must reach.
        position: Position,
    },
    /// Hand leadership to a node.
    Transfer(NodeId),
    /// This node seems dead or cut off. A replica that follows it stands for election at once.
    Doubted(NodeId),
    /// A follower wants a segment that was written here.
    Segment {
        /// Its first and last offset.
        offsets: (Offset, Offset),
        /// `Busy` while it is being written.
        reply: RpcReplyPort<Result<Arc<Segment>, Refusal>>,
    },
    /// The scrubber saw the file of a segment whole, or put whole ones in its place.
    Repaired(Vec<Arc<Segment>>),
    /// The scrubber put a whole snapshot in the place of a damaged one, or a newer one beside it.
    SnapshotRepaired,
}

/// Why a read was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadRefusal {
    /// This replica does not lead; the node that does, if known.
    NotLeader(Option<NodeId>),
    /// It is still reading its snapshot or its log.
    Recovering,
    /// Too many reads wait, or leadership could not be confirmed in time.
    Busy,
    /// The group holds no records.
    NoRecords,
}
