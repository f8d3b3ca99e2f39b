//! Replica moves and transfers, as `/api/v1/nodes`, `/api/v1/rebalance` and `/api/v1/live` report them.

use millpond::id::NodeId;
use serde::{Deserialize, Serialize};

/// A move under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveReport {
    /// Its number.
    pub id: u64,
    /// The group, such as `shard-3` or `metadata`.
    pub shard: String,
    /// Whose replica goes.
    pub from: Option<NodeId>,
    /// Where a replica comes.
    pub to: Option<NodeId>,
    /// What for.
    pub why: String,
    /// How far it is, in words, as the node knows that leads the metadata group.
    pub stage: String,
    /// The same for programs; none where that node does not say.
    #[serde(default)]
    pub step: Option<Stage>,
    /// Bytes and rate, while a snapshot is copied.
    #[serde(default)]
    pub copy: Option<CopyReport>,
}

/// A move that should begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WishReport {
    /// The group, such as `shard-3` or `metadata`.
    pub shard: String,
    /// Whose replica would go.
    pub from: Option<NodeId>,
    /// Where a replica would come.
    pub to: Option<NodeId>,
    /// What for.
    pub why: String,
}

/// The progress of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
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
    /// The end of the move is being committed to the metadata group.
    Ending,
}

impl std::fmt::Display for Stage {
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

/// What is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyKind {
    /// A snapshot with its segments.
    Snapshot,
    /// A file in the place of a damaged one.
    Repair,
}

/// One copy under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The group, such as `shard-3` or `metadata`.
    pub shard: String,
    /// What is copied.
    pub kind: CopyKind,
    /// The node that is read; none while the copy waits for room or for an answer.
    pub source: Option<NodeId>,
    /// Bytes that are here.
    pub bytes: u64,
    /// Bytes in all; 0 until the source has said it.
    pub total_bytes: u64,
    /// The rate of the last seconds.
    pub bytes_per_second: u64,
    /// Seconds since the last byte came.
    pub idle_seconds: u64,
}
