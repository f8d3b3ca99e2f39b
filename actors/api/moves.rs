//! Replica moves and transfers, as `/api/v1/nodes`, `/api/v1/rebalance` and `/api/v1/live` report them.

use millpond_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// A replica move in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveReport {
    pub id: u64,
    /// The Raft group, such as `shard-3` or `metadata`.
    pub shard: String,
    /// The node that loses a replica.
    pub from: Option<NodeId>,
    /// The node that gains a replica.
    pub to: Option<NodeId>,
    /// The reason for the move.
    pub why: String,
    /// The progress as text, as reported by the leader of the metadata group.
    pub stage: String,
    /// The move's progress in machine-readable form. `None` if the metadata group's leader did not report it.
    #[serde(default)]
    pub step: Option<MoveStage>,
    /// The progress of the snapshot transfer, if one is running.
    #[serde(default)]
    pub copy: Option<TransferReport>,
}

/// A replica move that the rebalancer has planned but not started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposedMoveReport {
    /// The Raft group, such as `shard-3` or `metadata`.
    pub shard: String,
    /// The node that would lose a replica.
    pub from: Option<NodeId>,
    /// The node that would gain a replica.
    pub to: Option<NodeId>,
    /// The reason for the move.
    pub why: String,
}

/// The stage that a replica move has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveStage {
    /// The group has no known leader.
    WaitsForLeader,
    /// The new replica is not yet a follower.
    Starting,
    /// The new replica is receiving a snapshot.
    Copying,
    /// The new replica is receiving Raft log entries.
    CatchingUp {
        /// The highest index that the new replica has persisted.
        matched: u64,
        /// The leader's commit index.
        committed: u64,
    },
    /// The Raft membership change is in progress.
    ChangingMembers,
    /// The metadata group is committing the entry that marks the replica move as ended.
    Ending,
}

impl std::fmt::Display for MoveStage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::WaitsForLeader => f.write_str("waiting for a leader"),
            Self::Starting => f.write_str("starting"),
            Self::Copying => f.write_str("copying a snapshot"),
            Self::CatchingUp { matched, committed } => write!(f, "catching up, entry {matched} of {committed}"),
            Self::ChangingMembers => f.write_str("changing members"),
            Self::Ending => f.write_str("ending"),
        }
    }
}

/// The kind of data that a replica is downloading from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferKind {
    /// A snapshot with its segments.
    Snapshot,
    /// A replacement for a corrupt file.
    Repair,
}

/// The progress of a download of a snapshot or a repair file from another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferReport {
    /// The Raft group, such as `shard-3` or `metadata`.
    pub shard: String,
    pub kind: TransferKind,
    /// The node that the data is downloaded from. `None` while the download is queued or waiting for a response.
    pub source: Option<NodeId>,
    /// Bytes received so far.
    pub bytes: u64,
    /// The total size of the transfer, or 0 until the source node has reported it.
    pub total_bytes: u64,
    /// The transfer rate over the last few seconds.
    pub bytes_per_second: u64,
    /// Seconds since the last byte arrived.
    pub idle_seconds: u64,
}
