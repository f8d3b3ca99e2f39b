//! `/api/v1/node`, `/api/v1/nodes` and `/livez`: a node, and the cluster as that node sees it.

use std::time::Duration;

use millpond::id::{Boot, Level, NodeId};
use millpond::limits;
use serde::{Deserialize, Serialize};

use crate::moves::MoveReport;

/// This node, as `GET /api/v1/node` answers it. Stores and clusters are 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The version of its binary.
    pub version: String,
    /// Its data folder.
    pub store: String,
    /// The life of its process.
    pub boot: Boot,
    /// Where its peers reach it.
    pub address: String,
    /// Where clients reach it.
    pub http: String,
    /// Its zone; empty: none.
    pub zone: String,
    /// The cluster it belongs to.
    pub cluster: Option<String>,
    /// `forming`: it waits for its peers; `outside`: a cluster is there that does not have its store on the roll;
    /// `member`: it belongs to a cluster.
    pub phase: String,
    /// What it waits for and what to do about it.
    pub waits: Option<String>,
    /// `active`, `draining` or `removed`, once it has itself learned that it is a member.
    pub state: Option<String>,
}

/// What a cluster must know of a node to let it join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// Its number.
    pub node: NodeId,
    /// Its data directory.
    pub store: String,
    /// Where its peers reach it.
    pub address: String,
    /// Its zone; empty: none.
    pub zone: String,
    /// What it waits for.
    pub waits: Option<String>,
}

/// How far a node has joined its cluster, as `GET /livez?format=json` tells everybody.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "membership", rename_all = "kebab-case")]
pub enum Membership {
    /// It belongs to no cluster.
    None(Applicant),
    /// It belongs to a cluster, and has not yet read the entry that says so.
    Joining,
    /// It follows its cluster.
    Member,
}

impl NodeReport {
    /// The part that a cluster needs to let the node join.
    pub fn applicant(self) -> Applicant {
        let Self { node, store, address, zone, waits, .. } = self;
        Applicant { node, store, address, zone, waits }
    }

    /// The part that everybody may know.
    pub fn membership(self) -> Membership {
        match (&self.cluster, &self.state) {
            (None, _) => Membership::None(self.applicant()),
            (Some(_), None) => Membership::Joining,
            (Some(_), Some(_)) => Membership::Member,
        }
    }
}

/// The cluster as one node sees it, as `GET /api/v1/nodes` answers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReport {
    /// Which node sees it so.
    pub seen_from: NodeId,
    /// The cluster; none before it is formed.
    pub cluster: Option<String>,
    /// The version of the shard map.
    pub epoch: u64,
    /// Copies that each shard shall have.
    pub copies: u32,
    /// Its nodes, those that were removed among them.
    pub nodes: Vec<MemberReport>,
    /// The moves under way.
    pub moves: Vec<MoveReport>,
    /// How far an upgrade is.
    #[serde(default)]
    pub upgrade: UpgradeReport,
}

/// How far the upgrade of a cluster is. Builds that have no levels leave it out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeReport {
    /// The level of the cluster: what its nodes may write and send.
    pub level: Level,
    /// The newest level that the node knows which was asked.
    pub newest: Level,
    /// What must happen before the upgrade can be finished, one node each.
    pub waits: Vec<String>,
}

impl UpgradeReport {
    /// What is to be done to finish it; `None` where there is nothing.
    pub fn unfinished(&self) -> Option<String> {
        let Self { level, newest, waits } = self;
        let next = if waits.is_empty() {
            "run `millpond upgrade finish`, after which no node can go back".to_owned()
        } else {
            waits.join(", ")
        };
        (level < newest).then(|| format!("level {level} of {newest}: {next}"))
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// Its number.
    pub node: NodeId,
    /// Its name, where the configuration of the node that was asked has it.
    pub name: Option<String>,
    /// `active`, `draining` or `removed`.
    pub state: String,
    /// Its zone; empty: none.
    pub zone: String,
    /// Where its peers reach it.
    pub address: String,
    /// Where clients reach it, if known.
    pub url: Option<String>,
    /// Its data folder.
    pub store: String,
    /// Shards of which it holds a replica that votes.
    pub replicas: usize,
    /// Shards of which it held one that was lost with its store and not moved yet.
    pub lost: usize,
    /// Shards of which a replica is on its way to it.
    pub joining: usize,
    /// Shards that it leads.
    pub leads: usize,
    /// Whether its replica of the metadata group votes; otherwise it follows.
    pub votes: bool,
    /// `self`, `connected`, `connecting`, `suspected`, `refused` or `none`.
    pub link: String,
    /// Why it is not connected.
    pub reason: Option<String>,
    /// Milliseconds by which its clock is ahead of those of the other nodes, less than 0 where it is behind.
    #[serde(default)]
    pub clock_ahead_ms: i64,
    /// The empty data folder that it has come back with. It waits until that is put in the place of `store`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_store: Option<String>,
}

impl MemberReport {
    /// What is wrong with its clock, in words; `None` where it is about right.
    pub fn clock_trouble(&self) -> Option<String> {
        let off = Duration::from_millis(self.clock_ahead_ms.unsigned_abs());
        let side = if self.clock_ahead_ms > 0 { "ahead of" } else { "behind" };
        (off >= limits::CLOCK_TROUBLE).then(|| {
            format!(
                "its clock is {} s {side} those of the other nodes; set it, and keep it right with NTP",
                off.as_secs()
            )
        })
    }

    /// Whether nothing is left on it that a removal would lose.
    pub fn is_empty(&self) -> bool {
        self.replicas == 0 && self.lost == 0 && self.joining == 0 && !self.votes
    }
}
