//! What is wrong with the nodes of a cluster. Part of `/api/v1/status` and of live updates.

use millpond_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// One fault of one node, as the responding node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProblem {
    pub node: NodeId,
    pub cause: ProblemCause,
    /// The fault for people, to follow the node's name: `its disk is stalled: an operation takes 4.2 s`.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemCause {
    /// Neither the responding node nor any node that it reaches is connected to the node.
    Unreachable,
    DiskStalled,
    DiskSlow,
    DiskFull,
    /// The node cannot reach a peer that others reach.
    LinkBroken,
    /// The fault has ended, and the node does not lead again yet.
    Recovering,
    /// A cause that a later build reports.
    #[serde(other)]
    Other,
}

impl ProblemCause {
    /// Returns the name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::DiskStalled => "disk-stalled",
            Self::DiskSlow => "disk-slow",
            Self::DiskFull => "disk-full",
            Self::LinkBroken => "link-broken",
            Self::Recovering => "recovering",
            Self::Other => "other",
        }
    }
}
