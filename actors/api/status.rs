//! `/api/v1/status`: a summary of one node.

use millpond_base::id::{BootId, NodeId};
use serde::{Deserialize, Serialize};

use crate::backup::BackupReport;
use crate::health::NodeProblem;
use crate::tree::{ActorReport, ActorState};

/// The response to `GET /api/v1/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusReport {
    pub node: NodeId,
    pub name: String,
    pub version: String,
    /// Identifies this run of the process.
    pub boot: BootId,
    /// The process start time, in RFC 3339 format.
    pub started: String,
    /// The process uptime.
    pub seconds: f64,
    /// The cluster's name.
    pub cluster: String,
    /// A hash of the cluster-wide settings, in hexadecimal.
    pub fingerprint: String,
    /// True if the node is serving its shards.
    pub ready: bool,
    /// The reason why the node is not ready.
    pub reason: Option<String>,
    /// What is wrong with any member of the cluster, as far as this node knows.
    #[serde(default)]
    pub problems: Vec<NodeProblem>,
    /// The number of actors in each state.
    pub actors: Vec<(ActorState, usize)>,
    /// Restarts of all actors since the node started.
    pub restarts: u64,
    #[serde(default)]
    pub space: DiskSpaceReport,
    /// `None` if the node runs a build without tiering.
    #[serde(default)]
    pub storage: Option<StorageSummary>,
    #[serde(default)]
    pub backup: BackupReport,
    /// The records that the node has rejected since it started.
    #[serde(default)]
    pub refused: Vec<RejectedRecordsReport>,
    /// The actors of all replicas and peer links, with their details.
    pub parts: Vec<ActorReport>,
}

/// A node's disk usage, and the data that retention has removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpaceReport {
    pub disk: DiskUsage,
    /// Segments that retention has removed since their replicas started.
    pub dropped_segments: u64,
    pub dropped_bytes: u64,
}

/// Where the segments of a node's shards are stored, and the cluster's unfinished delete requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageSummary {
    /// The size of the segments on the node's disk.
    pub local_bytes: u64,
    /// The size of the tiered segments of the node's shards. The replicas of a shard share them, so do not add up the nodes.
    pub tiered_bytes: u64,
    pub tiered_segments: u64,
    /// `None` if the cluster has no tier.
    pub tier: Option<TierReport>,
    pub deletes: PendingDeletesReport,
}

/// The state of the tier. Errors, missing objects and due segments are those of the shards that the node leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierReport {
    pub url: String,
    /// The URL in the node's cluster file, if it differs from the one that the cluster has recorded. The node then only reads the tier.
    pub ignored_url: Option<String>,
    /// The reason why the last upload or listing failed.
    pub error: Option<String>,
    /// The number of objects that the last listing lacked.
    pub missing_objects: u64,
    /// The newest timestamp in the oldest segment that is due for the tier but still local, in RFC 3339 format.
    pub oldest_due: Option<String>,
}

/// The delete requests that are not done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDeletesReport {
    pub pending: usize,
    /// The number of those whose deadline has passed.
    pub overdue: usize,
    /// The reason why the node cannot read the requests, or pass inherited ones on to a backup store, or what a restore has missed.
    pub error: Option<String>,
}

/// The highest disk usage threshold that has been reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskWatermark {
    #[default]
    None,
    /// The disk is filling up. An operator should free or add space.
    Warning,
    /// The disk is nearly full. The node stores no new records, to leave space for writing segments, retention and Raft.
    Refusing,
}

/// The disk usage at the last check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Free bytes plus used bytes.
    pub total_bytes: u64,
    pub mark: DiskWatermark,
}

impl DiskUsage {
    /// Returns the usage in percent, rounded down, or 0 before the first check.
    pub fn used_percent(&self) -> u64 {
        let used = u128::from(self.total_bytes.saturating_sub(self.free_bytes));
        u64::try_from(used * 100 / u128::from(self.total_bytes.max(1))).expect("at most 100")
    }
}

/// The records that a node has rejected for one reason since it started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRecordsReport {
    pub protocol: String,
    /// The reason for the rejection, as labelled in the metrics.
    pub reason: String,
    /// The number of rejected records. A record that is resent and rejected again counts twice.
    pub records: u64,
    /// Seconds since the last rejection.
    pub seconds_ago: u64,
}
