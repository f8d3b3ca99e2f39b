//! The state machine of the metadata group.

use std::sync::Arc;

use bytes::Bytes;
use millpond::cluster::{self, ClusterState};
use millpond::entry::Position;
use millpond::id::Index;
use millpond::storage::disk::Disk;
use millpond::storage::snapshot;

use super::restore::RestoredSnapshot;
use super::{ApplyResult, StateMachineError};

#[derive(Debug)]
pub struct MetadataStateMachine {
    cluster: Arc<ClusterState>,
    pub(super) applied: Position,
    pub(super) sealed: Index,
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
            return Ok((
                Self {
                    cluster: Arc::default(),
                    applied: Position::default(),
                    sealed: Index(0),
                    newer_snapshot_corrupt,
                },
                None,
            ));
        };
        let origin = RestoredSnapshot::new(stored.position, &stored.conf)?;
        let (cluster, index) = (Arc::new(ClusterState::decode(&stored.state)?), stored.position.index);
        Ok((Self { cluster, applied: stored.position, sealed: index, newer_snapshot_corrupt }, Some(origin)))
    }

    /// Returns the cluster state as of the last applied entry.
    pub fn cluster(&self) -> &Arc<ClusterState> {
        &self.cluster
    }

    pub(super) fn apply(&mut self, position: Position, payload: &Bytes) -> Result<ApplyResult, StateMachineError> {
        let mut cluster = ClusterState::clone(&self.cluster);
        let outcome = cluster.apply(position.index, payload)?;
        self.applied = position;
        self.cluster = Arc::new(cluster);
        match &outcome {
            cluster::CommandOutcome::Refused { why } => tracing::info!(%why, "metadata command refused"),
            cluster::CommandOutcome::Formed { cluster } => {
                tracing::info!(name: "cluster_formed", %cluster, "cluster formed")
            }
            cluster::CommandOutcome::Placed { epoch } => tracing::info!(epoch = epoch.0, "shards placed on nodes"),
            cluster::CommandOutcome::MoveStarted { begun } => {
                tracing::info!(name: "move_started", id = %begun.id, shard = %begun.shard, why = %begun.why, "replica move started")
            }
            cluster::CommandOutcome::MoveEnded { ended, .. } => {
                tracing::info!(name: "move_completed", id = %ended.id, shard = %ended.shard, "replica move completed")
            }
            cluster::CommandOutcome::Confirmed { confirmed } => {
                tracing::info!(id = %confirmed.id, shard = %confirmed.shard, "replica move confirmed");
            }
            cluster::CommandOutcome::RemovalExtended { widened } => {
                tracing::info!(id = %widened.id, shard = %widened.shard, "replica move extended to also remove a dead replica");
            }
            cluster::CommandOutcome::Cancelled { cancelled } => {
                tracing::info!(name: "move_cancelled", id = %cancelled.id, shard = %cancelled.shard, "replica move cancelled");
            }
            cluster::CommandOutcome::NodeChanged { node, state } => {
                tracing::info!(name: "node_state_changed", %node, %state, "node state changed")
            }
            cluster::CommandOutcome::DataDirReplaced { node, lost } => {
                tracing::info!(%node, lost, "node data directory replaced")
            }
            cluster::CommandOutcome::ReplicationSet { replication_factor: copies } => {
                tracing::info!(copies, "replication factor set")
            }
            cluster::CommandOutcome::VersionRaised { cluster_version: level } => {
                tracing::info!(%level, "cluster version raised")
            }
            cluster::CommandOutcome::AccessChanged => tracing::info!("tokens or tenant limits changed"),
            cluster::CommandOutcome::Nothing => {}
        }
        Ok(ApplyResult::Cluster { cluster: Arc::clone(&self.cluster), outcome })
    }
}
