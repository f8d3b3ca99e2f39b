//! How recently this node confirmed that its cluster state is current, and what that means for tokens.
//!
//! A node that has not caught up with the metadata group may lack a token, and one that is cut off may have missed a revocation. So
//! tokens are judged only by a state that was current within `limits::TOKEN_LEASE`. `metadata/confirm.rs` renews the confirmation.

use std::sync::atomic::{AtomicBool, Ordering};

use millpond::access::{AccessError, Identity, TokenHash};
use millpond::limits;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Board;

/// A successful check of the cluster state against the leader of the metadata group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// When this node asked. It has applied everything that the leader had applied by then.
    pub asked: Instant,
    /// When a majority last acknowledged that leader. Every command committed before this is applied here.
    pub as_of: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Freshness {
    last: watch::Sender<Option<Confirmation>>,
    /// Whether a request waits for the next confirmation.
    wanted: AtomicBool,
    /// Whether this node authenticates its clients.
    required: AtomicBool,
}

impl Board {
    /// Marks this node as one that authenticates its clients: it is not ready while it cannot judge tokens.
    pub fn require_fresh_state(&self) {
        self.seen.freshness.required.store(true, Ordering::Relaxed);
    }

    pub(super) fn lacks_required_state(&self) -> bool {
        self.seen.freshness.required.load(Ordering::Relaxed) && !self.is_fresh()
    }

    /// The latest confirmation.
    pub fn confirmation(&self) -> Option<Confirmation> {
        *self.seen.freshness.last.borrow()
    }

    /// Whether the cluster state is recent enough to judge tokens.
    pub fn is_fresh(&self) -> bool {
        self.confirmation().is_some_and(|last| last.as_of.elapsed() < limits::TOKEN_LEASE)
    }

    /// Whether to ask for a confirmation now. A cluster without authentication and tokens needs none.
    pub fn take_confirmation_due(&self) -> bool {
        let Freshness { wanted, required, .. } = &self.seen.freshness;
        let is_used = required.load(Ordering::Relaxed) || self.cluster().borrow().access().tokens().next().is_some();
        // A node that has begun goes on: if it leads, the others take over the age of its confirmation.
        let is_due = self.confirmation().map_or(is_used, |last| last.asked.elapsed() >= limits::STATE_CONFIRM_EVERY);
        wanted.swap(false, Ordering::Relaxed) || is_due
    }

    /// Publishes a confirmation.
    pub fn confirmed(&self, new: Confirmation) {
        self.seen.freshness.last.send_modify(|last| {
            // A new leader may vouch for an earlier time than the previous one did.
            let as_of = last.map_or(new.as_of, |last| last.as_of.max(new.as_of));
            *last = Some(Confirmation { as_of, ..new });
        });
    }

    /// Waits until this node has applied everything that the leader of the metadata group had applied at the time of the call.
    /// Never returns on a node that is cut off.
    pub async fn catch_up(&self) {
        let (since, mut last) = (Instant::now(), self.seen.freshness.last.subscribe());
        self.seen.freshness.wanted.store(true, Ordering::Relaxed);
        // The board holds the sender, so the channel stays open.
        drop(last.wait_for(|last| last.is_some_and(|last| last.asked >= since)).await);
    }

    /// The holder of a token of this cluster. `now` is in nanoseconds since the Unix epoch.
    ///
    /// # Errors
    /// `Stale` if the cluster state is too old to tell; otherwise why the token is not valid.
    pub fn identify(&self, hash: &TokenHash, now: i64) -> Result<Identity, AccessError> {
        // The confirmation is read first, so the state that is read next is at least as new.
        if !self.is_fresh() {
            return Err(AccessError::Stale);
        }
        self.cluster().borrow().access().identify(hash, now)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::poll;
    use tokio::time::advance;

    use super::*;
    use crate::board::tests::board;

    #[tokio::test(start_paused = true)]
    async fn tokens_are_judged_only_while_the_last_confirmation_is_within_the_lease() {
        let board = board();
        let judged = || board.identify(&TokenHash([1; 32]), 0).unwrap_err();
        assert_eq!(judged(), AccessError::Stale);
        let as_of = Instant::now();
        advance(limits::TOKEN_LEASE - Duration::from_millis(1)).await;
        board.confirmed(Confirmation { asked: Instant::now(), as_of });
        assert_eq!(judged(), AccessError::Unknown);
        advance(Duration::from_millis(1)).await;
        assert_eq!(judged(), AccessError::Stale);
    }

    #[tokio::test(start_paused = true)]
    async fn catching_up_asks_for_a_confirmation_and_ignores_one_that_was_asked_for_earlier() {
        let (board, earlier) = (board(), Instant::now());
        assert!(!board.take_confirmation_due(), "nothing uses tokens");
        advance(Duration::from_millis(1)).await;
        let mut catching_up = pin!(board.catch_up());
        assert!(poll!(&mut catching_up).is_pending());
        board.confirmed(Confirmation { asked: earlier, as_of: earlier });
        assert!(poll!(&mut catching_up).is_pending() && board.take_confirmation_due());
        board.confirmed(Confirmation { asked: Instant::now(), as_of: earlier });
        assert!(poll!(&mut catching_up).is_ready());
    }
}
