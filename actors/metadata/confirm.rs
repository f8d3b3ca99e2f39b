//! Confirms that this node's cluster state is current, which the node needs in order to keep validating tokens (`board/freshness.rs`).
//!
//! The leader of the metadata group confirms its own state with a linearizable read. Any other node fetches the leader's report and waits
//! until it has applied the same index. Knowing the leader is not enough: a learner never notices that its leader is gone, and a heartbeat
//! does not tell a follower how far behind it is.

use bytes::Bytes;
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::link::Method;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::placer::report::NodeReport;
use crate::board::Confirmation;
use crate::messages::{ReadRefusal, ReplicaMessage};
use crate::site::Site;

/// Runs one confirmation attempt at a time. Dropping it aborts the attempt.
#[derive(Debug, Default)]
pub(super) struct Confirmer(Option<JoinHandle<()>>);

impl Confirmer {
    /// Starts an attempt if one is due.
    pub(super) fn tick(&mut self, site: &Site) {
        if self.0.as_ref().is_some_and(|attempt| !attempt.is_finished()) {
            return;
        }
        let Some(leader) = site.board.shards().leader(ShardId::METADATA) else { return };
        if !site.board.freshness().take_confirmation_due() {
            return;
        }
        let site = site.clone();
        self.0 = Some(tokio::spawn(async move {
            // After a failure the confirmation is still due, so a later tick retries.
            if let Ok(Some(confirmation)) = timeout(limits::STATE_CONFIRM_DEADLINE, confirm(&site, leader)).await {
                site.board.freshness().record_confirmation(confirmation);
            }
        }));
    }
}

impl Drop for Confirmer {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

async fn confirm(site: &Site, leader: NodeId) -> Option<Confirmation> {
    let asked = Instant::now();
    if leader == site.env.node {
        let (reply, read) = oneshot::channel();
        let message = ReplicaMessage::Read { linearizable: true, reply: reply.into() };
        site.board.shards().replica(ShardId::METADATA)?.cast(message).ok()?;
        // The metadata group holds no records, but its replica returns `NoRecords` only after a majority has confirmed the read.
        let confirmed = matches!(read.await, Ok(Err(ReadRefusal::NoRecords)));
        return confirmed.then_some(Confirmation { asked, as_of: asked });
    }
    let response = site.links.call(leader, Method::Report, Bytes::new(), limits::STATE_CONFIRM_DEADLINE).await.ok()?;
    let state = NodeReport::decode(&response)?.leader_state()?;
    site.board.cluster().subscribe().wait_for(|cluster| cluster.applied() >= state.applied).await.ok()?;
    Some(Confirmation { asked, as_of: asked.checked_sub(state.age)? })
}
