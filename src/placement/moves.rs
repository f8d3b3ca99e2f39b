//! Replica moves. A move adds a replica, removes one, or replaces one with another. A [`ProposedMove`] is a move that the planner proposes, and a
//! [`ReplicaMove`] is one that the cluster has committed and is executing. This module does not execute moves.

use std::collections::BTreeMap;
use std::fmt;

use millpond_base::id::{NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use super::ShardPlacement;

/// The id of a replica move. Ids are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveId(pub u64);

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A replica and the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaLocation {
    pub node: NodeId,
    pub replica: ReplicaId,
}

/// The membership state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberState {
    /// The node can hold replicas and receive new ones.
    Active,
    /// The node receives no new replicas, and its existing ones are moved away.
    Draining,
    /// The node was removed. Its id is never reused.
    Removed,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removed => "removed",
        })
    }
}

/// The reason for adding, removing or relocating a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MoveReason {
    /// The replica's node or data directory is lost.
    Rehome,
    /// The replica's node is draining.
    Drain,
    /// Replicas are unevenly spread over nodes or zones.
    Rebalance,
    /// An operator requested the move.
    Requested,
    /// The shard has too few or too many replicas.
    Replication,
    /// The replica has crashed too often and is no longer restarted.
    GivenUp,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rehome => "rehome",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
            Self::Requested => "requested",
            Self::Replication => "replication",
            Self::GivenUp => "given-up",
        })
    }
}

/// The addition, removal or relocation of a shard's replica, while it is in progress. The shard map does not change until the move ends, so
/// the new replica is recorded only here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMove {
    pub id: MoveId,
    pub shard: ShardId,
    /// The replica being added, or `None` if the move only removes one.
    pub add: Option<ReplicaLocation>,
    /// The replica being removed, or `None` if the move only adds one.
    pub remove: Option<ReplicaLocation>,
    pub why: MoveReason,
    /// Whether the joining replica has caught up, so the group may change its voters. Only an unconfirmed move can be cancelled.
    pub confirmed: bool,
    /// A dead replica that is removed as well, because the remaining voters would otherwise have no live majority. Set only on a confirmed
    /// move that adds no replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub also: Option<ReplicaLocation>,
}

impl ReplicaMove {
    /// Returns the replicas that this move removes.
    pub fn leaving(&self) -> impl Iterator<Item = ReplicaLocation> {
        self.remove.into_iter().chain(self.also)
    }

    /// Applies the move to `replicas`.
    pub fn apply_to(&self, replicas: &mut BTreeMap<NodeId, ReplicaId>) {
        // Remove first, because the joining replica may be on the same node as a leaving one.
        for gone in self.leaving() {
            replicas.remove(&gone.node);
        }
        if let Some(joining) = self.add {
            replicas.insert(joining.node, joining.replica);
        }
    }

    /// Returns whether the move adds or removes a replica on `node`.
    pub fn involves(&self, node: NodeId) -> bool {
        self.add.into_iter().chain(self.leaving()).any(|location| location.node == node)
    }

    /// Returns the shard's placement after the move.
    pub fn placement_after(&self, placement: &ShardPlacement) -> ShardPlacement {
        let mut after = placement.clone();
        self.apply_to(&mut after.replicas);
        after
    }
}

/// A replica addition, removal or relocation that the planner proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProposedMove {
    pub shard: ShardId,
    /// The node that gains a replica.
    pub add: Option<NodeId>,
    /// The node that loses a replica. May equal `add` if the node's data directory was lost.
    pub remove: Option<NodeId>,
    pub why: MoveReason,
}
