//! The state machine of the metadata group.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::cluster::{self, ClusterState};
use millpond_core::entry::RaftPosition;
use millpond_core::id::RaftIndex;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::snapshot;

use super::restore::RestoredSnapshot;
use super::{ApplyResult, StateMachineError};

#[derive(Debug, Default)]
pub struct MetadataStateMachine {
    cluster: Arc<ClusterState>,
    pub(super) applied: RaftPosition,
    pub(super) sealed: RaftIndex,
    /// True if a snapshot newer than the restored one is corrupt.
    pub(super) newer_snapshot_corrupt: bool,
}

impl MetadataStateMachine {
    pub(super) fn restore(disk: &Arc<dyn Disk>) -> Result<(Self, Option<RestoredSnapshot>), StateMachineError> {
        let latest = snapshot::latest_metadata(&**disk)?;
        let newer_snapshot_corrupt = !latest.damaged.is_empty();
        for (index, error) in latest.damaged {
            tracing::warn!(name: "snapshot_corrupt", index = index.0, %error, "skipping a corrupt snapshot of the metadata group");
        }
        let Some(stored) = latest.newest else {
            return Ok((Self { newer_snapshot_corrupt, ..Self::default() }, None));
        };
        let origin = RestoredSnapshot::new(stored.position, &stored.conf)?;
        let (cluster, index) = (Arc::new(ClusterState::decode(&stored.state)?), stored.position.index);
        Ok((Self { cluster, applied: stored.position, sealed: index, newer_snapshot_corrupt }, Some(origin)))
    }

    /// Returns the cluster state as of the last applied entry.
    pub fn cluster(&self) -> &Arc<ClusterState> {
        &self.cluster
    }

    pub(super) fn apply(&mut self, position: RaftPosition, payload: &Bytes) -> Result<ApplyResult, StateMachineError> {
        let mut cluster = ClusterState::clone(&self.cluster);
        let outcome = cluster.apply(position.index, payload)?;
        self.applied = position;
        self.cluster = Arc::new(cluster);
        match &outcome {
            cluster::ClusterCommandOutcome::Refused { why } => tracing::info!(%why, "metadata command refused"),
            cluster::ClusterCommandOutcome::Formed { cluster } => {
                tracing::info!(name: "cluster_formed", %cluster, "cluster formed")
            }
            cluster::ClusterCommandOutcome::Placed { epoch } => {
                tracing::info!(epoch = epoch.0, "shards placed on nodes")
            }
            cluster::ClusterCommandOutcome::MoveStarted { begun } => {
                tracing::info!(name: "move_started", id = %begun.id, shard = %begun.shard, why = %begun.why, "replica move started")
            }
            cluster::ClusterCommandOutcome::MoveEnded { ended, .. } => {
                tracing::info!(name: "move_completed", id = %ended.id, shard = %ended.shard, "replica move completed")
            }
            cluster::ClusterCommandOutcome::Confirmed { confirmed } => {
                tracing::info!(id = %confirmed.id, shard = %confirmed.shard, "replica move confirmed");
            }
            cluster::ClusterCommandOutcome::RemovalExtended { widened } => {
                tracing::info!(id = %widened.id, shard = %widened.shard, "replica move extended to remove a dead replica");
            }
            cluster::ClusterCommandOutcome::Cancelled { cancelled } => {
                tracing::info!(name: "move_cancelled", id = %cancelled.id, shard = %cancelled.shard, "replica move cancelled");
            }
            cluster::ClusterCommandOutcome::NodeChanged { node, state } => {
                tracing::info!(name: "node_state_changed", %node, %state, "node state changed")
            }
            cluster::ClusterCommandOutcome::DataDirReplaced { node, lost } => {
                tracing::info!(%node, lost, "node data directory replaced")
            }
            cluster::ClusterCommandOutcome::ReplicationSet { replication_factor: copies } => {
                tracing::info!(copies, "replication factor set")
            }
            cluster::ClusterCommandOutcome::VersionRaised { cluster_version: level } => {
                tracing::info!(%level, "cluster version raised")
            }
            cluster::ClusterCommandOutcome::AccessChanged => tracing::info!("tokens or tenant limits changed"),
            cluster::ClusterCommandOutcome::ShardsAdded { total } => tracing::info!(total, "shards added"),
            cluster::ClusterCommandOutcome::ShardsOpened { total } => {
                tracing::info!(total, "added shards are writable")
            }
            cluster::ClusterCommandOutcome::CatalogueChanged | cluster::ClusterCommandOutcome::Nothing => {}
        }
        Ok(ApplyResult::Cluster { cluster: Arc::clone(&self.cluster), outcome })
    }
}
