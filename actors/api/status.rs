//! `/api/v1/status`: a summary of one node.

use millpond::id::{Boot, NodeId};
use serde::{Deserialize, Serialize};

use crate::backup::BackupReport;
use crate::tree::{ActorReport, ActorState};

/// A node in a few lines, as `GET /api/v1/status` answers it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusReport {
    /// The node's number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The version of its binary.
    pub version: String,
    /// The life of its process.
    pub boot: Boot,
    /// When it started, RFC 3339.
    pub started: String,
    /// Seconds since then.
    pub seconds: f64,
    /// The cluster's name.
    pub cluster: String,
    /// The fingerprint of the cluster's settings, in hexadecimal.
    pub fingerprint: String,
    /// Whether it serves its shards.
    pub ready: bool,
    /// What is missing, where it does not.
    pub reason: Option<String>,
    /// Actors in each state.
    pub actors: Vec<(ActorState, usize)>,
    /// Restarts of all actors since the node started.
    pub restarts: u64,
    /// Its disk, and what retention removed from it.
    #[serde(default)]
    pub space: SpaceReport,
    /// What it knows of backups.
    #[serde(default)]
    pub backup: BackupReport,
    /// The records that it has refused since it started.
    #[serde(default)]
    pub refused: Vec<RefusedReport>,
    /// Every replica and every link to a peer, with the facts it shows in the tree.
    pub parts: Vec<ActorReport>,
}

/// A node's disk, and what retention removed from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// How full the disk is.
    pub disk: Fill,
    /// Segments that retention removed since their replicas were started.
    pub dropped_segments: u64,
    /// Bytes of their files.
    pub dropped_bytes: u64,
}

/// Which mark of the disk what is written has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mark {
    /// None.
    #[default]
    None,
    /// An operator should act.
    Warning,
    /// Ingest is refused, so that sealing, retention and consensus have room.
    Refusing,
}

/// How full the disk is, as it was last looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Those and what is written already.
    pub total_bytes: u64,
    /// The mark that is reached.
    pub mark: Mark,
}

impl Fill {
    /// What is used, in percent, rounded down; 0 where nobody has looked.
    pub fn used_percent(&self) -> u64 {
        let used = u128::from(self.total_bytes.saturating_sub(self.free_bytes));
        u64::try_from(used * 100 / u128::from(self.total_bytes.max(1))).expect("at most 100")
    }
}

/// The records that a node has refused for one reason since it started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedReport {
    /// The protocol that brought them.
    pub protocol: String,
    /// Why they were refused, as the metrics name it.
    pub reason: String,
    /// How many. A record that is sent again counts again.
    pub records: u64,
    /// Seconds since the last one.
    pub seconds_ago: u64,
}
