//! Limits the number of connections, and reserves some slots for operators.
//!
//! If the normal slots are full, a client gets a reserved slot that serves only admin routes. Health checks and CLI commands therefore work
//! however many agents are connected. If the reserved slots are full too, the oldest connection on them that has sent nothing is evicted. A
//! client that still finds no slot gets a 503.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use millpond::limits;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::socket::{ClientSocket, Slot};

/// The connection slots of a node. Clones share them.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    everybody: Arc<Semaphore>,
    operators: Arc<Semaphore>,
    operators_max: usize,
    /// Counts accepted connections, whether or not they have a slot yet.
    accepted: Arc<Semaphore>,
    accepted_max: u32,
    /// The connections that hold or wait for a reserved slot and have not been evicted, oldest first.
    came: VecDeque<Weak<ClientSocket>>,
}

impl ConnectionSlots {
    /// Creates `most` slots in total, and lets up to `waiting` more connections wait for one.
    pub fn new(most: usize, waiting: usize) -> Self {
        let operators = (most / limits::OPERATORS_SHARE).min(limits::OPERATORS_MAX);
        let accepted = most + waiting;
        Self {
            everybody: Arc::new(Semaphore::new(most - operators)),
            operators: Arc::new(Semaphore::new(operators)),
            operators_max: operators,
            accepted: Arc::new(Semaphore::new(accepted)),
            accepted_max: u32::try_from(accepted).expect("the connection limit is at most a million"),
            came: VecDeque::new(),
        }
    }

    /// Waits until another connection may be accepted.
    pub async fn accept(&self) -> Slot {
        Arc::clone(&self.accepted).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits until all connections have ended, or until the timeout.
    pub async fn all_left(&self, within: Duration) {
        if timeout(within, self.accepted.acquire_many(self.accepted_max)).await.is_err() {
            tracing::warn!(waited = ?within, "closing connections whose requests did not finish in time");
        }
    }

    /// Takes a normal slot if one is free.
    pub fn take(&self) -> Option<Slot> {
        Arc::clone(&self.everybody).try_acquire_owned().ok()
    }

    /// Takes a reserved slot, evicting a silent connection if necessary. Returns `None` if no slot becomes free in time.
    pub(super) fn take_reserved(
        &mut self,
        caller: &Arc<ClientSocket>,
    ) -> impl Future<Output = Option<Slot>> + Send + use<> {
        let operators = Arc::clone(&self.operators);
        let patience = if self.make_room() { limits::PLACE_GIVEN_WAIT } else { limits::PLACE_WAIT };
        self.came.push_back(Arc::downgrade(caller));
        // Try immediately, so that slots are assigned in arrival order.
        let free = Arc::clone(&operators).try_acquire_owned().ok();
        async move {
            match free {
                Some(place) => Some(place),
                None => timeout(patience, operators.acquire_owned()).await.ok()?.ok(),
            }
        }
    }

    /// Returns true if a reserved slot is free or will be soon. If there are as many claimants as slots, evicts the oldest silent one.
    ///
    /// This counts claimants instead of free permits, because a waiting connection may be about to take a permit.
    fn make_room(&mut self) -> bool {
        self.came.retain(|caller| caller.strong_count() > 0);
        if self.came.len() < self.operators_max {
            return true;
        }
        let is_silent = |caller: &Weak<ClientSocket>| caller.upgrade().is_some_and(|caller| caller.is_silent());
        let silent = self.came.iter().position(is_silent).and_then(|at| self.came.remove(at)?.upgrade());
        silent.map(|silent| silent.ask_to_leave()).is_some()
    }
}
