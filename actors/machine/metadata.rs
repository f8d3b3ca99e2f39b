//! The state machine of the metadata group.

use std::sync::Arc;

use bytes::Bytes;
use millpond::cluster::{self, Cluster};
use millpond::entry::Position;
use millpond::id::Index;
use millpond::storage::disk::Disk;
use millpond::storage::snapshot;

use super::restoring::Origin;
use super::{Applied, MachineError};

#[derive(Debug)]
pub struct MetadataMachine {
    cluster: Arc<Cluster>,
    pub(super) applied: Position,
    pub(super) sealed: Index,
    /// True if a snapshot newer than the restored one is corrupt.
    pub(super) damaged: bool,
}

impl MetadataMachine {
    pub(super) fn restore(disk: &Arc<dyn Disk>) -> Result<(Self, Option<Origin>), MachineError> {
        let latest = snapshot::latest_metadata(&**disk)?;
        let damaged = !latest.damaged.is_empty();
        for (index, error) in latest.damaged {
            tracing::warn!(name: "snapshot_corrupt", index = index.0, %error, "skipping a corrupt snapshot of the metadata group");
        }
        let Some(stored) = latest.newest else {
            return Ok((
                Self { cluster: Arc::default(), applied: Position::default(), sealed: Index(0), damaged },
                None,
            ));
        };
        let origin = Origin::new(stored.position, &stored.conf)?;
        let (cluster, index) = (Arc::new(Cluster::decode(&stored.state)?), stored.position.index);
        Ok((Self { cluster, applied: stored.position, sealed: index, damaged }, Some(origin)))
    }

    /// Returns the cluster state as of the last applied entry.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(super) fn apply(&mut self, position: Position, payload: &Bytes) -> Result<Applied, MachineError> {
        let mut cluster = Cluster::clone(&self.cluster);
        let outcome = cluster.apply(position.index, payload)?;
        self.applied = position;
        self.cluster = Arc::new(cluster);
        match &outcome {
            cluster::Applied::Refused { why } => tracing::info!(%why, "metadata command refused"),
            cluster::Applied::Formed { cluster } => {
                tracing::info!(name: "cluster_formed", %cluster, "cluster formed")
            }
            cluster::Applied::Placed { epoch } => tracing::info!(epoch = epoch.0, "shards placed on nodes"),
            cluster::Applied::Began { begun } => {
                tracing::info!(name: "move_started", id = %begun.id, shard = %begun.shard, why = %begun.why, "replica move started")
            }
            cluster::Applied::Ended { ended, .. } => {
                tracing::info!(name: "move_completed", id = %ended.id, shard = %ended.shard, "replica move completed")
            }
            cluster::Applied::Confirmed { confirmed } => {
                tracing::info!(id = %confirmed.id, shard = %confirmed.shard, "replica move confirmed");
            }
            cluster::Applied::Widened { widened } => {
                tracing::info!(id = %widened.id, shard = %widened.shard, "replica move extended to also remove a dead replica");
            }
            cluster::Applied::Cancelled { cancelled } => {
                tracing::info!(name: "move_cancelled", id = %cancelled.id, shard = %cancelled.shard, "replica move cancelled");
            }
            cluster::Applied::NodeChanged { node, state } => {
                tracing::info!(name: "node_state_changed", %node, %state, "node state changed")
            }
            cluster::Applied::StoreReplaced { node, lost } => {
                tracing::info!(%node, lost, "node data directory replaced")
            }
            cluster::Applied::ReplicationSet { copies } => tracing::info!(copies, "replication factor set"),
            cluster::Applied::LevelRaised { level } => tracing::info!(%level, "cluster version raised"),
            cluster::Applied::AccessChanged => tracing::info!("tokens or tenant limits changed"),
            cluster::Applied::Nothing => {}
        }
        Ok(Applied::Cluster { cluster: Arc::clone(&self.cluster), outcome })
    }
}
