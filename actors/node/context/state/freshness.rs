//! Tracks when this node last confirmed that its cluster state is current, which decides whether it can check tokens.
//!
//! A node that has not caught up with the metadata group may lack a token, and a partitioned node may have missed a revocation. So
//! tokens are checked only against a state that was current within `limits::TOKEN_LEASE`. The metadata actor renews the confirmation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use millpond_core::access::{AccessError, Principal, TokenHash};
use millpond_core::id::RaftIndex;
use millpond_core::limits;
use tokio::sync::watch;
use tokio::time::Instant;

use super::cluster::ClusterView;

/// A successful check of the cluster state against the leader of the metadata group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterStateConfirmation {
    /// When this node asked the metadata group's leader for confirmation. It has applied everything that the leader had applied by then.
    pub requested_at: Instant,
    /// When a majority last acknowledged the metadata group's leader. Every command committed before this is applied on this node.
    pub as_of: Instant,
}

/// Tracks whether this node's copy of the cluster state is recent enough to check tokens against it.
#[derive(Debug)]
pub struct ClusterStateLease {
    cluster: ClusterView,
    last: watch::Sender<Option<ClusterStateConfirmation>>,
    /// Whether a request is waiting for the next check that the cluster state is up to date.
    wanted: AtomicBool,
    /// Whether this node authenticates its clients.
    required: AtomicBool,
    missed: AtomicU64,
}

impl ClusterStateLease {
    pub(super) fn new(cluster: ClusterView) -> Self {
        Self {
            cluster,
            last: watch::Sender::default(),
            wanted: AtomicBool::new(false),
            required: AtomicBool::new(false),
            missed: AtomicU64::new(0),
        }
    }

    /// Makes the node report not ready while its copy of the cluster state is too old to check tokens. Called if the node authenticates
    /// clients.
    pub fn require(&self) {
        self.required.store(true, Ordering::Relaxed);
    }

    pub(super) fn blocks_readiness(&self) -> bool {
        self.required.load(Ordering::Relaxed) && !self.is_fresh()
    }

    pub fn last_confirmation(&self) -> Option<ClusterStateConfirmation> {
        *self.last.borrow()
    }

    /// Returns whether the cluster state is recent enough to check tokens and to run ingest pipelines.
    pub fn is_fresh(&self) -> bool {
        self.last_confirmation().is_some_and(|last| last.as_of.elapsed() < limits::TOKEN_LEASE)
    }

    /// Returns whether to check the cluster state against the metadata group's leader now, and clears any pending request from
    /// [`Self::catch_up`]. A cluster without authentication and tokens needs no such checks.
    pub fn take_confirmation_due(&self) -> bool {
        let is_used =
            self.required.load(Ordering::Relaxed) || self.cluster.current().access().tokens().next().is_some();
        // Once a node has started to check that its cluster state is current, it continues: if it is the leader, its peers' state is only
        // as fresh as its own last check.
        let is_due =
            self.last_confirmation().map_or(is_used, |last| last.requested_at.elapsed() >= limits::STATE_CONFIRM_EVERY);
        self.wanted.swap(false, Ordering::Relaxed) || is_due
    }

    /// Refuses tokens until the next confirmation.
    pub fn mark_missed(&self, index: RaftIndex) {
        self.missed.store(index.0, Ordering::Relaxed);
    }

    /// Returns the last entry of the metadata group that this node could not store since the last confirmation, or 0.
    pub fn missed(&self) -> RaftIndex {
        RaftIndex(self.missed.load(Ordering::Relaxed))
    }

    pub fn record_confirmation(&self, new: ClusterStateConfirmation) {
        self.missed.store(0, Ordering::Relaxed);
        self.last.send_modify(|last| {
            // Never move the confirmation time backwards: a new metadata leader may report an earlier time than the previous one.
            let as_of = last.map_or(new.as_of, |last| last.as_of.max(new.as_of));
            *last = Some(ClusterStateConfirmation { as_of, ..new });
        });
    }

    /// Waits until this node has applied everything that the leader of the metadata group had applied at the time of the call.
    /// Does not return while the node is partitioned.
    pub async fn catch_up(&self) {
        let (since, mut last) = (Instant::now(), self.last.subscribe());
        self.wanted.store(true, Ordering::Relaxed);
        // `wait_for` cannot fail, because `self` owns the channel's sender.
        drop(last.wait_for(|last| last.is_some_and(|last| last.requested_at >= since)).await);
    }

    /// Returns the holder of a token of this cluster. `now` is in nanoseconds since the Unix epoch.
    ///
    /// # Errors
    /// `StaleClusterState` if the cluster state is too old to check the token; otherwise the reason why the token is invalid.
    pub fn identify(&self, hash: &TokenHash, now: i64) -> Result<Principal, AccessError> {
        // Check freshness first, so that the cluster state that is read next is at least as new.
        if !self.is_fresh() || self.missed() > RaftIndex(0) {
            return Err(AccessError::StaleClusterState);
        }
        self.cluster.current().access().authenticate(hash, now)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::poll;
    use tokio::time::advance;

    use super::*;
    use crate::context::state::tests::node_state;

    #[tokio::test(start_paused = true)]
    async fn tokens_are_checked_only_while_the_last_confirmation_is_within_the_lease() {
        let node_state = node_state();
        let error = || node_state.freshness().identify(&TokenHash([1; 32]), 0).unwrap_err();
        assert_eq!(error(), AccessError::StaleClusterState);
        let as_of = Instant::now();
        advance(limits::TOKEN_LEASE - Duration::from_millis(1)).await;
        node_state.freshness().record_confirmation(ClusterStateConfirmation { requested_at: Instant::now(), as_of });
        assert_eq!(error(), AccessError::UnknownToken);
        advance(Duration::from_millis(1)).await;
        assert_eq!(error(), AccessError::StaleClusterState);
    }

    #[tokio::test(start_paused = true)]
    async fn catching_up_requests_a_confirmation_and_ignores_one_requested_earlier() {
        let (node_state, earlier) = (node_state(), Instant::now());
        assert!(!node_state.freshness().take_confirmation_due(), "nothing uses tokens");
        advance(Duration::from_millis(1)).await;
        let mut catching_up = pin!(node_state.freshness().catch_up());
        assert!(poll!(&mut catching_up).is_pending());
        node_state.freshness().record_confirmation(ClusterStateConfirmation { requested_at: earlier, as_of: earlier });
        assert!(poll!(&mut catching_up).is_pending() && node_state.freshness().take_confirmation_due());
        node_state
            .freshness()
            .record_confirmation(ClusterStateConfirmation { requested_at: Instant::now(), as_of: earlier });
        assert!(poll!(&mut catching_up).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_cannot_store_a_change_refuses_tokens_until_it_has_caught_up() {
        let lease = ClusterStateLease::new(ClusterView::default());
        let confirmation = ClusterStateConfirmation { requested_at: Instant::now(), as_of: Instant::now() };
        lease.record_confirmation(confirmation);
        lease.mark_missed(RaftIndex(7));
        assert_eq!(lease.identify(&TokenHash([1; 32]), 0).unwrap_err(), AccessError::StaleClusterState);
        lease.record_confirmation(confirmation);
        assert_eq!(lease.identify(&TokenHash([1; 32]), 0).unwrap_err(), AccessError::UnknownToken);
    }
}
