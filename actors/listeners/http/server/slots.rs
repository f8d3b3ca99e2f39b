//! Who is served when more clients connect than there are places.
//!
//! Most places are for everybody. Some are kept for operators: a client that finds the others taken gets one of these, and is
//! served the routes of operators alone. So a health check and a command get through beside any number of agents. Where these
//! are taken as well, the client gives way that has waited longest without a word; who finds none even so is refused in
//! words.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use millpond::limits;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::socket::{ClientSocket, Slot};

/// The places of a listener. Clones share them.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    everybody: Arc<Semaphore>,
    operators: Arc<Semaphore>,
    operators_max: usize,
    /// Connections that were accepted, whether or not they have a place yet.
    accepted: Arc<Semaphore>,
    accepted_max: u32,
    /// Who came to the operators' places and was not asked to leave, the longest waiting first.
    came: VecDeque<Weak<ClientSocket>>,
}

impl ConnectionSlots {
    /// So many places in all, and so many connections that wait for one.
    pub fn new(most: usize, waiting: usize) -> Self {
        let operators = (most / limits::OPERATORS_SHARE).min(limits::OPERATORS_MAX);
        let accepted = most + waiting;
        Self {
            everybody: Arc::new(Semaphore::new(most - operators)),
            operators: Arc::new(Semaphore::new(operators)),
            operators_max: operators,
            accepted: Arc::new(Semaphore::new(accepted)),
            accepted_max: u32::try_from(accepted).expect("a million at most"),
            came: VecDeque::new(),
        }
    }

    /// Waits until one more connection may be accepted.
    pub async fn accept(&self) -> Slot {
        Arc::clone(&self.accepted).acquire_owned().await.expect("never closed")
    }

    /// Waits until every connection has ended, but not longer than this.
    pub async fn all_left(&self, within: Duration) {
        if timeout(within, self.accepted.acquire_many(self.accepted_max)).await.is_err() {
            tracing::warn!(waited = ?within, "clients that have not finished are cut off");
        }
    }

    /// A place for everybody, if one is free.
    pub fn take(&self) -> Option<Slot> {
        Arc::clone(&self.everybody).try_acquire_owned().ok()
    }

    /// A place of the operators. It comes at once, or soon after another client has left for it, or not at all.
    pub(super) fn take_reserved(
        &mut self,
        caller: &Arc<ClientSocket>,
    ) -> impl Future<Output = Option<Slot>> + Send + use<> {
        let operators = Arc::clone(&self.operators);
        let patience = if self.make_room() { limits::PLACE_GIVEN_WAIT } else { limits::PLACE_WAIT };
        self.came.push_back(Arc::downgrade(caller));
        // Taken now where it is free, so that who comes first is served first.
        let free = Arc::clone(&operators).try_acquire_owned().ok();
        async move {
            match free {
                Some(place) => Some(place),
                None => timeout(patience, operators.acquire_owned()).await.ok()?.ok(),
            }
        }
    }

    /// Whether one more finds a place, now or soon. Where as many came as there are places, the first who is silent is asked to leave.
    /// Free places do not count here: somebody may be on the way to one.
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
