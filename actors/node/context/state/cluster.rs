//! This node's view of the replicated state of the metadata group.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::{ClusterVersion, NodeId, ShardId};
use tokio::sync::watch;

/// One version of an object of the catalogue.
#[derive(Clone, Debug)]
pub struct ObjectKey {
    pub tenant: String,
    pub name: String,
    /// Differs whenever the object would compile to something else.
    pub version: u64,
}

/// The cluster state as last applied on this node. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ClusterView(watch::Sender<Arc<ClusterState>>);

impl ClusterView {
    /// Returns no guard, because a second read while one is held would deadlock with a waiting [`Self::publish`].
    pub fn current(&self) -> Arc<ClusterState> {
        Arc::clone(&self.0.borrow())
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.0.subscribe()
    }

    /// Publishes `cluster` if it is newer than the current state. A restarted replica replays older states, which are ignored.
    pub fn publish(&self, cluster: Arc<ClusterState>) {
        self.0.send_if_modified(|current| {
            let newer = cluster.applied() > current.applied();
            if newer {
                *current = cluster;
            }
            newer
        });
    }

    /// Replaces the state, even with an older one.
    #[cfg(test)]
    pub(crate) fn replace(&self, cluster: Arc<ClusterState>) {
        self.0.send_replace(cluster);
    }

    /// Returns true if the connected nodes are a majority of the members, or of the metadata group's voters: members without a vote may be
    /// gone for good while the cluster works. A node that has just started knows no members, and so has no majority.
    pub(super) fn has_majority(&self, is_connected: impl Fn(NodeId) -> bool) -> bool {
        let is_most = |nodes: &mut dyn Iterator<Item = NodeId>| {
            nodes.map(|node| if is_connected(node) { 1 } else { -1 }).sum::<i64>() > 0
        };
        let cluster = self.current();
        is_most(&mut cluster.current_nodes())
            || cluster.placement(ShardId::METADATA).is_some_and(|group| is_most(&mut group.replicas.keys().copied()))
    }

    /// Returns the cluster version known to this node. Formats of a later version must not be written or sent.
    pub fn version(&self) -> ClusterVersion {
        self.current().version()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::links::tests::formed_cluster;

    #[test]
    fn a_reader_does_not_block_the_next_state() {
        let view = ClusterView::default();
        let held = view.current();
        view.publish(Arc::new(formed_cluster(&[NodeId(1)])));
        assert!(held.applied() < view.current().applied());
    }
}
