//! Decides from the nodes' reports when a delete request may advance.
//!
//! Each replica erases on its own, and a repair or transfer may give it a file from a replica that has not. Queries therefore hide the
//! records until all replicas were free of them at the same moment. From then on there is no source to copy them from. Two rounds of
//! reports prove such a moment, if every node is erased in both and none has changed in between.
//!
//! Progress is expressed in versions of the catalogue: a node that reports version `v` has finished every request that entered the stage
//! at or before `v`.

use std::collections::BTreeMap;

use millpond_base::id::{BootId, NodeId, RaftIndex, ShardId};
use serde::{Deserialize, Serialize};

use super::ClusterState;

/// How far one replica has got with delete requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaErasure {
    /// The version through which its local files and Raft log are erased.
    pub erased: RaftIndex,
    /// A hash of the shard's list of tiered bundles, as of the replica's snapshot.
    pub tier: u64,
    /// The version through which this replica found those bundles erased. Only a leader checks them.
    pub tier_erased: RaftIndex,
    /// The version through which this replica removed the shard's replaced objects. Only a leader does.
    pub swept: RaftIndex,
    /// What it is waiting for, if anything.
    pub waiting: Option<String>,
}

/// A node's report on its storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageReport {
    pub boot: BootId,
    /// Counts the times that one of its replicas finished erasing.
    pub erasures: u64,
    /// The last entry of the metadata group that it has applied.
    pub applied: RaftIndex,
    pub is_disk_filling: bool,
    /// Every shard that it has a replica or files of.
    pub replicas: BTreeMap<ShardId, ReplicaErasure>,
    /// The version through which its WAL, cache and metadata files are purged.
    pub purged: RaftIndex,
    /// What its purge is waiting for, if anything.
    pub waiting: Option<String>,
    /// If it leads the metadata group, the reason why it cannot advance delete requests.
    pub coordinator_error: Option<String>,
    /// The version of the delete requests that it has published to the tier. Only the metadata leader does.
    #[serde(default)]
    pub described: RaftIndex,
    /// The `tier.url` of its cluster file.
    #[serde(default)]
    pub configured_tier: Option<String>,
}

/// The reports of the nodes that responded.
pub type StorageReports = BTreeMap<NodeId, StorageReport>;

/// The progress of a stage of a delete request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureProgress {
    /// The number of finished steps, each for one node, replica or shard.
    pub done: usize,
    /// A description of each unfinished step.
    pub waiting: Vec<String>,
}

impl ErasureProgress {
    pub fn is_complete(&self) -> bool {
        self.waiting.is_empty()
    }

    fn step(&mut self, is_done: bool, describe: impl FnOnce() -> String) {
        if is_done {
            self.done += 1;
        } else {
            self.waiting.push(describe());
        }
    }
}

impl ClusterState {
    /// Returns the nodes that may have data.
    pub fn current_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.current_members().map(|(node, _)| *node)
    }

    /// Counts the nodes that have reported and know of `version`.
    fn reporting(&self, version: RaftIndex, reports: &StorageReports) -> ErasureProgress {
        let mut progress = ErasureProgress::default();
        for node in self.current_nodes() {
            progress.step(reports.get(&node).is_some_and(|report| report.applied >= version), || {
                format!("node {node} is down or behind, and may still have the records: start it, or remove it and wipe its disk")
            });
        }
        progress
    }

    /// Returns the progress of a request that began erasing at `version`.
    pub fn erasing_progress(&self, version: RaftIndex, reports: &StorageReports) -> ErasureProgress {
        let mut progress = self.reporting(version, reports);
        for (shard, replicas) in self.by_shard(reports) {
            for (node, replica) in &replicas {
                let why = replica.waiting.as_deref().unwrap_or("erasing");
                progress.step(replica.erased >= version, || format!("{shard} on node {node}: {why}"));
            }
            let checked = replicas.iter().find(|(_, replica)| replica.tier_erased >= version);
            let is_known = |tier| replicas.iter().all(|(_, replica)| replica.tier == tier);
            progress.step(checked.is_some_and(|(_, checked)| is_known(checked.tier)), || {
                // The reason of a replica that has not finished is listed above.
                let erased: Vec<_> =
                    replicas.iter().copied().filter(|(_, replica)| replica.erased >= version).collect();
                format!("{shard}: {}", reason(&erased, "its leader has yet to finish"))
            });
        }
        progress
    }

    /// Returns true if no replica has the records of a request that began erasing at `version`, and none can get them back. All `later`
    /// reports must have been requested after all `earlier` ones arrived.
    pub fn is_erased(&self, version: RaftIndex, earlier: &StorageReports, later: &StorageReports) -> bool {
        let changes = |reports: &StorageReports| -> Vec<_> {
            reports.iter().map(|(node, report)| (*node, report.boot, report.erasures)).collect()
        };
        changes(earlier) == changes(later)
            && [earlier, later].iter().all(|reports| self.erasing_progress(version, reports).is_complete())
    }

    /// Returns true if all nodes are at work on the requests through `version`. New ones then wait and begin together. Otherwise a steady
    /// flow of them would keep the replicas changing, and no request would ever be proven erased.
    pub fn is_erasing(&self, version: RaftIndex, earlier: &StorageReports, later: &StorageReports) -> bool {
        version > RaftIndex(0)
            && self.current_nodes().all(|node| later.contains_key(&node))
            && !self.is_erased(version, earlier, later)
    }

    /// Returns the progress of a request that began purging at `version`.
    pub fn purging_progress(&self, version: RaftIndex, reports: &StorageReports) -> ErasureProgress {
        let mut progress = self.reporting(version, reports);
        for (node, report) in reports {
            let why = report.waiting.as_deref().unwrap_or("purging its WAL and cache");
            progress.step(report.purged >= version, || format!("node {node}: {why}"));
        }
        for (shard, replicas) in self.by_shard(reports) {
            progress.step(replicas.iter().any(|(_, replica)| replica.swept >= version), || {
                format!("{shard}: {}", reason(&replicas, "its leader is removing replaced objects"))
            });
        }
        progress
    }

    fn by_shard<'r>(
        &self,
        reports: &'r StorageReports,
    ) -> impl Iterator<Item = (ShardId, Vec<(NodeId, &'r ReplicaErasure)>)> {
        (0..).map(ShardId).take_while(|shard| self.shards.placement(*shard).is_some()).map(move |shard| {
            (shard, reports.iter().filter_map(|(node, report)| Some((*node, report.replicas.get(&shard)?))).collect())
        })
    }
}

fn reason<'r>(replicas: &[(NodeId, &'r ReplicaErasure)], default: &'r str) -> &'r str {
    replicas.iter().find_map(|(_, replica)| replica.waiting.as_deref()).unwrap_or(default)
}
