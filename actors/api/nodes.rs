//! `/api/v1/node`, `/api/v1/nodes` and `/livez`: a node, and the cluster as that node sees it.

use std::fmt;
use std::time::Duration;

use millpond_base::id::{BootId, ClusterVersion, NodeId};
use millpond_base::limits;
use serde::{Deserialize, Serialize};

use crate::moves::MoveReport;

/// The response to `GET /api/v1/node`. Data directory ids and cluster ids are 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    pub name: String,
    pub version: String,
    /// The id of the node's data directory.
    pub store: String,
    /// Identifies this run of the process.
    pub boot: BootId,
    /// The address that other nodes connect to.
    pub address: String,
    /// The address that HTTP clients connect to.
    pub http: String,
    /// The node's availability zone, or empty if it has none.
    pub zone: String,
    /// The id of the node's cluster, if it belongs to one.
    pub cluster: Option<String>,
    /// The node's progress in joining a cluster: `forming` while it waits for its peers, `outside` if a cluster exists that does not list
    /// its data directory as a member, or `member`.
    pub phase: String,
    /// If the node is not a cluster member yet, explains what it is waiting for and what the operator should do.
    pub waits: Option<String>,
    /// Set once the node has learned that it is a member.
    pub state: Option<MemberState>,
}

/// The details that a cluster needs to add a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinCandidate {
    pub node: NodeId,
    /// The id of the node's data directory.
    pub store: String,
    /// The address that other nodes connect to.
    pub address: String,
    /// The node's availability zone, or empty if it has none.
    pub zone: String,
    /// Explains why the node has not joined a cluster yet.
    pub waits: Option<String>,
}

/// The response to `GET /livez?format=json`, which needs no authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "membership", rename_all = "kebab-case")]
pub enum MembershipStatus {
    /// The node belongs to no cluster.
    None(JoinCandidate),
    /// The node belongs to a cluster, but has not yet applied the entry that adds it.
    Joining,
    Member,
}

impl NodeReport {
    /// Returns the details that a cluster needs to add this node.
    pub fn join_candidate(self) -> JoinCandidate {
        let Self { node, store: data_dir, address, zone, waits, .. } = self;
        JoinCandidate { node, store: data_dir, address, zone, waits }
    }

    /// Returns the node's membership status, which may be shown without authentication.
    pub fn membership(self) -> MembershipStatus {
        match (&self.cluster, &self.state) {
            (None, _) => MembershipStatus::None(self.join_candidate()),
            (Some(_), None) => MembershipStatus::Joining,
            (Some(_), Some(_)) => MembershipStatus::Member,
        }
    }
}

/// The response to `GET /api/v1/nodes`: the cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReport {
    /// The node that responded.
    pub seen_from: NodeId,
    /// The cluster id, or `None` until the cluster has formed.
    pub cluster: Option<String>,
    /// The version of the shard map, which assigns replicas to nodes.
    pub epoch: u64,
    /// The replication factor.
    pub copies: u32,
    /// All nodes, including removed ones.
    pub nodes: Vec<MemberReport>,
    /// The moves in progress.
    pub moves: Vec<MoveReport>,
    #[serde(default)]
    pub upgrade: UpgradeReport,
}

impl ClusterReport {
    /// Returns the nodes that have not been removed.
    pub fn members(&self) -> impl Iterator<Item = &MemberReport> {
        self.nodes.iter().filter(|member| member.state != MemberState::Removed)
    }
}

/// The progress of a rolling upgrade. Older releases do not report it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeReport {
    /// The cluster version, which determines the formats that nodes may write and send.
    pub level: ClusterVersion,
    /// The newest cluster version that the responding node supports.
    pub newest: ClusterVersion,
    /// One message for each node that blocks finishing the upgrade.
    pub waits: Vec<String>,
}

impl UpgradeReport {
    /// Describes the next step of an unfinished upgrade, or returns `None` if there is none.
    pub fn unfinished(&self) -> Option<String> {
        let Self { level: cluster_version, newest, waits } = self;
        let next = if waits.is_empty() {
            "run `millpond upgrade finish`, after which no node can be downgraded".to_owned()
        } else {
            waits.join(", ")
        };
        (cluster_version < newest).then(|| format!("cluster version {cluster_version} of {newest}: {next}"))
    }
}

/// Whether a member takes replicas, gives them up, or has left for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    Active,
    Draining,
    Removed,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    pub node: NodeId,
    /// The node's name, if the responding node's configuration lists this node.
    pub name: Option<String>,
    pub state: MemberState,
    /// The node's availability zone, or empty if it has none.
    pub zone: String,
    /// The address that other nodes connect to.
    pub address: String,
    /// The URL that HTTP clients use for this node, if known.
    pub url: Option<String>,
    /// The id of the node's data directory.
    pub store: String,
    /// The number of shard replicas that the shard map assigns to this node, excluding lost ones.
    pub replicas: usize,
    /// The number of replicas that were lost with this node's data directory and have not been rebuilt yet.
    pub lost: usize,
    /// The number of shard replicas that are moving to this node.
    pub joining: usize,
    /// The number of shards that this node leads.
    pub leads: usize,
    /// True if this node is a voter of the metadata Raft group, or a replica move is making it one.
    pub votes: bool,
    /// The state of the responding node's connection to this node: `self`, `connected`, `connecting`, `suspected`, `refused` or `none`.
    pub link: String,
    /// The reason why the responding node is not connected to this node.
    pub reason: Option<String>,
    /// This node's clock skew relative to the other nodes, in milliseconds. Negative if its clock is behind.
    #[serde(default)]
    pub clock_ahead_ms: i64,
    /// Set if the node lost its data directory and restarted with an empty one: the new directory's id. The node waits until an operator
    /// runs `millpond node replace`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_store: Option<String>,
}

impl MemberReport {
    /// Returns a warning if the node's clock skew is too large.
    pub fn clock_skew_warning(&self) -> Option<String> {
        let off = Duration::from_millis(self.clock_ahead_ms.unsigned_abs());
        let side = if self.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        (off >= limits::CLOCK_SKEW_WARNING).then(|| {
            format!(
                "its clock is {} s {side} the other nodes; correct it and keep it synchronized with NTP",
                off.as_secs()
            )
        })
    }

    /// Returns true if removing the node would lose no replica.
    pub fn is_empty(&self) -> bool {
        self.replicas == 0 && self.lost == 0 && self.joining == 0 && !self.votes
    }
}
