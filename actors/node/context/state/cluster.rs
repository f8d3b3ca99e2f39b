//! This node's view of the replicated state of the metadata group.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::ClusterVersion;
use tokio::sync::watch;

/// The cluster state as last applied on this node. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ClusterView(watch::Sender<Arc<ClusterState>>);

impl ClusterView {
    /// Borrows the current state. Keep the borrow short, because it blocks [`Self::publish`].
    pub fn borrow(&self) -> watch::Ref<'_, Arc<ClusterState>> {
        self.0.borrow()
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

    /// Returns the cluster version known to this node. Formats of a later version must not be written or sent.
    pub fn version(&self) -> ClusterVersion {
        self.borrow().version()
    }
}
