//! Chooses the options of a query's reads from the cluster state at its start.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::{ClusterVersion, NodeId, ShardId};
use millpond_core::query::split::{ReadExtent, ReadOptions, ShardRead, SplitPolicy};

use crate::context::NodeContext;

pub(super) struct ReadPlanner {
    cluster: Arc<ClusterState>,
    shards: usize,
    /// The worker threads of all nodes, assuming that each has as many as this one.
    cores: usize,
    bytes_min: u64,
    cache: bool,
}

impl ReadPlanner {
    /// `cache` says whether the client allows cached results.
    pub(super) fn new(context: &NodeContext, workers: usize, cache: bool) -> Self {
        let cluster = context.state.cluster().current();
        let (shards, cores) = (context.state.shards().count() as usize, workers * cluster.members().len());
        Self { cluster, shards, cores, bytes_min: context.env.knobs.split.bytes_min, cache }
    }

    /// Returns the nodes that should hold a shard, in id order.
    pub(super) fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        let placement = self.cluster.shards().placement(shard);
        placement.map(|placement| placement.replicas.keys().copied().collect()).unwrap_or_default()
    }

    pub(super) fn options(&self, read: &ShardRead) -> ReadOptions {
        if self.cluster.version() < ClusterVersion::SCALING {
            return ReadOptions::default();
        }
        let extent = match read.range {
            Some(range) => ReadExtent::Range(range.offsets),
            None => SplitPolicy::new(self.replicas(read.shard), self.shards, self.cores, self.bytes_min)
                .map_or(ReadExtent::Whole, ReadExtent::WholeOrSplit),
        };
        ReadOptions { extent, cache: self.cache, ..ReadOptions::default() }
    }
}
