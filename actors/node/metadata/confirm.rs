//! Confirms that this node's cluster state is current, which the node needs in order to keep validating tokens (`state/freshness.rs`).
//!
//! The leader of the metadata group confirms its own state with a linearizable read. Any other node fetches the leader's report and waits
//! until it has applied the same index. Knowing the leader is not enough: a learner never notices that its leader is gone, and a heartbeat
//! does not tell a follower how far behind it is.

use bytes::Bytes;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::MetadataMessage;
use super::placer::report::NodeReport;
use crate::context::NodeContext;
use crate::context::messages::{ReadRefusal, ReplicaMessage};
use crate::context::state::ClusterStateConfirmation;
use crate::runtime::supervision::{AbortOnDrop, SelfRef};

/// Checks with the metadata group's leader that this node's cluster state is current, one attempt at a time. Dropping it aborts the
/// attempt.
#[derive(Debug, Default)]
pub(super) struct ClusterStateFreshnessCheck(Option<AbortOnDrop>);

impl ClusterStateFreshnessCheck {
    /// Starts checking that the local cluster state is current, if a check is due and none is running.
    pub(super) fn tick(&mut self, myself: &SelfRef<MetadataMessage>, context: &NodeContext) {
        if self.0.as_ref().is_some_and(|attempt| !attempt.0.is_finished()) {
            return;
        }
        let Some(leader) = context.state.shards().leader(ShardId::METADATA) else { return };
        if !context.state.freshness().take_confirmation_due() {
            return;
        }
        let context = context.clone();
        self.0 = Some(myself.spawn_task(async move {
            // If this check with the leader fails, nothing is recorded, so a later tick starts another.
            if let Ok(Some(confirmation)) = timeout(limits::STATE_CONFIRM_DEADLINE, confirm(&context, leader)).await {
                context.state.freshness().record_confirmation(confirmation);
            }
        }));
    }
}

async fn confirm(context: &NodeContext, leader: NodeId) -> Option<ClusterStateConfirmation> {
    let requested_at = Instant::now();
    if leader == context.env.node {
        let (reply, read) = oneshot::channel();
        let message = ReplicaMessage::Read { linearizable: true, reply: reply.into() };
        context.state.shards().replica(ShardId::METADATA)?.cast(message).ok()?;
        // The metadata group holds no records, but its replica returns `NoRecords` only after a majority has confirmed the read.
        let confirmed = matches!(read.await, Ok(Err(ReadRefusal::NoRecords)));
        return confirmed.then_some(ClusterStateConfirmation { requested_at, as_of: requested_at });
    }
    let response =
        context.links.call(leader, RpcMethod::Report, Bytes::new(), limits::STATE_CONFIRM_DEADLINE).await.ok()?;
    let state = NodeReport::decode(&response)?.leader_state()?;
    let is_behind = context.state.cluster().current().applied() < state.applied;
    if is_behind && context.state.is_stalled() {
        // What it cannot store may be a revocation, and unlike a partitioned node it can still read from its peers.
        context.state.freshness().mark_missed(state.applied);
    }
    context.state.cluster().subscribe().wait_for(|cluster| cluster.applied() >= state.applied).await.ok()?;
    Some(ClusterStateConfirmation { requested_at, as_of: requested_at.checked_sub(state.age)? })
}
