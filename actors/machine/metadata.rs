//! The state of the metadata group, as a replica's log drives it.

use std::sync::Arc;

use bytes::Bytes;
use millpond::cluster::{self, Cluster};
use millpond::entry::Position;
use millpond::id::Index;
use millpond::storage::disk::Disk;
use millpond::storage::snapshot;

use super::restoring::Origin;
use super::{Applied, MachineError};

/// The metadata group's state.
#[derive(Debug)]
pub struct MetadataMachine {
    cluster: Arc<Cluster>,
    pub(super) applied: Position,
    pub(super) sealed: Index,
    /// A newer snapshot than the one that was read is damaged.
    pub(super) damaged: bool,
}

impl MetadataMachine {
    pub(super) fn restore(disk: &Arc<dyn Disk>) -> Result<(Self, Option<Origin>), MachineError> {
        let latest = snapshot::latest_metadata(&**disk)?;
        let damaged = !latest.damaged.is_empty();
        for (index, error) in latest.damaged {
            tracing::warn!(name: "snapshot_corrupt", index = index.0, %error, "a snapshot of the metadata group is damaged and left aside");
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

    /// The state as restored or last applied.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(super) fn apply(&mut self, position: Position, payload: &Bytes) -> Result<Applied, MachineError> {
        let mut cluster = Cluster::clone(&self.cluster);
        let outcome = cluster.apply(position.index, payload)?;
        self.applied = position;
        self.cluster = Arc::new(cluster);
        match &outcome {
            cluster::Applied::Refused { why } => tracing::info!(%why, "a command of the metadata group was refused"),
            cluster::Applied::Formed { cluster } => {
                tracing::info!(name: "cluster_formed", %cluster, "the cluster is formed")
            }
            cluster::Applied::Placed { epoch } => tracing::info!(epoch = epoch.0, "the shards are placed"),
            cluster::Applied::Began { begun } => {
                tracing::info!(name: "move_started", id = %begun.id, shard = %begun.shard, why = %begun.why, "a move began")
            }
            cluster::Applied::Ended { ended, .. } => {
                tracing::info!(name: "move_completed", id = %ended.id, shard = %ended.shard, "a move ended")
            }
            cluster::Applied::Confirmed { confirmed } => {
                tracing::info!(id = %confirmed.id, shard = %confirmed.shard, "a move is confirmed");
            }
            cluster::Applied::Widened { widened } => {
                tracing::info!(id = %widened.id, shard = %widened.shard, "a dead replica goes with a move");
            }
            cluster::Applied::Cancelled { cancelled } => {
                tracing::info!(name: "move_cancelled", id = %cancelled.id, shard = %cancelled.shard, "a move was given up");
            }
            cluster::Applied::NodeChanged { node, state } => {
                tracing::info!(name: "node_state_changed", %node, %state, "a node changed")
            }
            cluster::Applied::StoreReplaced { node, lost } => tracing::info!(%node, lost, "a node has another store"),
            cluster::Applied::ReplicationSet { copies } => tracing::info!(copies, "the number of copies was set"),
            cluster::Applied::LevelRaised { level } => tracing::info!(%level, "the level of the cluster was raised"),
            cluster::Applied::AccessChanged => tracing::info!("tokens or limits of tenants were changed"),
            cluster::Applied::Nothing => {}
        }
        Ok(Applied::Cluster { cluster: Arc::clone(&self.cluster), outcome })
    }
}
