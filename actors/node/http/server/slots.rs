//! Limits the number of connections, and reserves some slots for operators.
//!
//! If the normal slots are full, a client gets a reserved slot that serves only admin routes. Health checks and CLI commands therefore work
//! however many agents are connected. If the reserved slots are full too, the oldest connection on them that has sent nothing is evicted. A
//! client that still finds no slot gets a 503.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use millpond_core::limits;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::socket::{ClientSocket, ConnectionPermit};

/// Enforces a node's connection limit, with one slot per connection and some slots reserved for operators. Clones share the slots.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    normal: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    reserved_max: usize,
    /// Counts accepted connections, including those that still wait for a slot in which to be served.
    accepted: Arc<Semaphore>,
    accepted_max: u32,
    /// The connections that hold or wait for one of the slots reserved for operators and have not been evicted, oldest first.
    claimants: VecDeque<Weak<ClientSocket>>,
}

impl ConnectionSlots {
    /// Allows `max_slots` connections in total, and lets up to `waiting` more wait for a free slot.
    pub fn new(max_slots: usize, waiting: usize) -> Self {
        let reserved = (max_slots / limits::OPERATORS_SHARE).min(limits::OPERATORS_MAX);
        let accepted = max_slots + waiting;
        Self {
            normal: Arc::new(Semaphore::new(max_slots - reserved)),
            reserved: Arc::new(Semaphore::new(reserved)),
            reserved_max: reserved,
            accepted: Arc::new(Semaphore::new(accepted)),
            accepted_max: u32::try_from(accepted).expect("the connection limit is at most a million"),
            claimants: VecDeque::new(),
        }
    }

    /// Waits until another connection may be accepted.
    pub async fn accept(&self) -> ConnectionPermit {
        Arc::clone(&self.accepted).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits until all connections have ended, or until the timeout.
    pub async fn wait_until_empty(&self, within: Duration) {
        if timeout(within, self.accepted.acquire_many(self.accepted_max)).await.is_err() {
            tracing::warn!(waited = ?within, "closing connections whose requests did not finish in time");
        }
    }

    /// Takes a connection slot that is not reserved for operators, if one is free.
    pub fn take(&self) -> Option<ConnectionPermit> {
        Arc::clone(&self.normal).try_acquire_owned().ok()
    }

    /// Takes a connection slot reserved for operators, evicting a connection that has sent nothing if necessary. Returns `None` if no slot
    /// becomes free in time.
    pub(super) fn take_reserved(
        &mut self,
        client: &Arc<ClientSocket>,
    ) -> impl Future<Output = Option<ConnectionPermit>> + Send + use<> {
        let reserved = Arc::clone(&self.reserved);
        let max_wait = if self.evict_if_full() { limits::SLOT_EVICTION_WAIT } else { limits::SLOT_WAIT };
        self.claimants.push_back(Arc::downgrade(client));
        // Try immediately, so that slots are assigned in arrival order.
        let free = Arc::clone(&reserved).try_acquire_owned().ok();
        async move {
            match free {
                Some(slot) => Some(slot),
                None => timeout(max_wait, reserved.acquire_owned()).await.ok()?.ok(),
            }
        }
    }

    /// Returns true if a connection slot reserved for operators is free or will be soon. If all are claimed, evicts the oldest connection
    /// that has sent nothing.
    ///
    /// This counts connections instead of free permits, because a waiting connection may be about to take a permit.
    fn evict_if_full(&mut self) -> bool {
        self.claimants.retain(|client| client.strong_count() > 0);
        if self.claimants.len() < self.reserved_max {
            return true;
        }
        let is_silent = |client: &Weak<ClientSocket>| client.upgrade().is_some_and(|client| client.is_silent());
        let silent = self.claimants.iter().position(is_silent).and_then(|at| self.claimants.remove(at)?.upgrade());
        silent.map(|silent| silent.evict()).is_some()
    }
}
