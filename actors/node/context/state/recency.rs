//! How far behind this node's replicas may be, which a stale read reports.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};

use millpond_core::cluster::ClusterState;
use millpond_core::id::{DataDirId, NodeId, ShardId};

/// For each local replica, a time before which it has every acknowledged record on disk, in nanoseconds since the Unix epoch.
#[derive(Debug, Default)]
pub struct ReplicaRecency {
    shards: Mutex<BTreeMap<ShardId, i64>>,
    /// The time that an earlier run stored for all replicas, or 0.
    stored: AtomicI64,
}

impl ReplicaRecency {
    pub fn restore(&self, stored: Option<i64>) {
        self.stored.fetch_max(stored.unwrap_or(0), Ordering::Relaxed);
    }

    pub fn raise(&self, shard: ShardId, time: i64) {
        let mut shards = self.shards.lock().unwrap_or_else(PoisonError::into_inner);
        let known = shards.entry(shard).or_default();
        *known = time.max(*known);
    }

    /// Returns the time of the node's least recent replica, or `None` if one has never been seen to be current.
    pub fn as_of(&self, cluster: &ClusterState, node: NodeId, data_dir: DataDirId) -> Option<i64> {
        let assigned = cluster.assignments(node, data_dir).into_iter().filter(|(shard, _)| *shard != ShardId::METADATA);
        let shards = self.shards.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest = assigned.map(|(shard, _)| shards.get(&shard).copied().unwrap_or(0)).min().unwrap_or(0);
        Some(oldest.max(self.stored.load(Ordering::Relaxed))).filter(|time| *time > 0)
    }
}
