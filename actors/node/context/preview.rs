//! The state of a local replica with the entries of its Raft log that are not applied yet, and may never be committed.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::ShardView;
use ractor::concurrency::oneshot;
use tokio::time::{sleep, timeout};

use crate::context::messages::{PreviewRefusal, ReplicaMessage, StatePreview};
use crate::context::state::{LEADER_POLL, NodeState};

/// Returns the cluster state as of the end of this node's Raft log.
pub async fn logged_cluster(state: &NodeState) -> Result<Arc<ClusterState>, PreviewRefusal> {
    match preview(state, ShardId::METADATA).await? {
        StatePreview::Metadata(cluster) => Ok(cluster),
        StatePreview::Shard(_) => Err(PreviewRefusal::NotServing),
    }
}

/// Returns a shard's records as of the end of this node's Raft log.
pub async fn logged_view(state: &NodeState, shard: ShardId) -> Result<ShardView, PreviewRefusal> {
    if !state.cluster().current().replica_locations(shard).values().any(|node| *node == state.node) {
        return Err(PreviewRefusal::Incomplete);
    }
    match preview(state, shard).await? {
        StatePreview::Shard(view) => Ok(view),
        StatePreview::Metadata(_) => Err(PreviewRefusal::NotServing),
    }
}

/// Asks a local replica, and waits briefly for one that is starting.
async fn preview(state: &NodeState, shard: ShardId) -> Result<StatePreview, PreviewRefusal> {
    let replica = state.shards().replica(shard).ok_or(PreviewRefusal::Incomplete)?;
    let attempts = async {
        loop {
            let (reply, preview) = oneshot();
            // If the replica is not running, this drops the reply port.
            drop(replica.cast(ReplicaMessage::Preview { reply: reply.into() }));
            match preview.await {
                Ok(Err(PreviewRefusal::NotServing)) | Err(_) => sleep(LEADER_POLL).await,
                Ok(outcome) => return outcome,
            }
        }
    };
    timeout(limits::UNAVAILABLE_AFTER, attempts).await.unwrap_or(Err(PreviewRefusal::NotServing))
}
