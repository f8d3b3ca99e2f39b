//! The async wrapper around the query scheduler in `millpond::query::turns`. Grants time slices on worker threads and tracks query memory.
//!
//! Each query has a [`Cost`] handle, shared by everything that runs or holds memory for it. Dropping the last clone removes the query from
//! the scheduler. The lock is held only for scheduling decisions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use millpond::limits;
use millpond::query::QueryError;
use millpond::query::scan::Pace;
use millpond::query::turns::{self, Bounds, Kind, Number, Ticket, Wish};
use ractor::concurrency::oneshot;
use tokio::sync::oneshot::Sender;
use tokio::time::{Instant, timeout};

use super::reader::micros;
use crate::metrics::GaugeGuard;
use crate::query::metrics::QueryMetrics;
use crate::site::Site;
use crate::site::memory::Charge;

/// The query scheduler of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Turns(Arc<Desk>);

#[derive(Debug)]
struct Desk {
    site: Site,
    /// Whether any query is waiting for a worker slot. If so, running scans pause when their time slice expires.
    waited_for: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    core: turns::Turns,
    waiting: BTreeMap<Ticket, Sender<Stage>>,
    at_work: BTreeMap<Ticket, Arc<AtomicBool>>,
    /// One metrics guard per running query.
    running: Vec<GaugeGuard>,
    charge: Charge,
}

/// The state of a request for a time slice.
#[derive(Debug)]
enum Stage {
    Waiting,
    /// The query may continue, and needs no worker slot.
    Elsewhere,
    AtWork {
        /// Set if the slice should yield its worker slot to another query.
        interrupted: Arc<AtomicBool>,
        /// How long the slice may run if other queries are waiting.
        allowance: Duration,
    },
}

impl State {
    /// Grants all requests that can proceed. Returns each waiter with its new state.
    fn give(&mut self) -> Vec<(Sender<Stage>, Stage)> {
        let mut given = Vec::new();
        while let Some((ticket, allowance)) = self.core.give() {
            let Some(waiting) = self.waiting.remove(&ticket) else { continue };
            let stage = allowance.map_or(Stage::Elsewhere, |micros| {
                let interrupted = Arc::new(AtomicBool::new(false));
                self.at_work.insert(ticket, Arc::clone(&interrupted));
                Stage::AtWork { interrupted, allowance: Duration::from_micros(micros) }
            });
            given.push((waiting, stage));
        }
        given
    }

    /// Reports the memory held by queries to the node's memory pool.
    fn count(&mut self) {
        self.charge.count(self.core.held());
    }
}

impl Turns {
    /// Creates a scheduler with `places` worker slots.
    pub(super) fn new(site: &Site, places: usize) -> Self {
        let account = &site.memory.queries;
        let running = usize::try_from(site.config.node.limits.queries_running_max).unwrap_or(usize::MAX);
        let core = turns::Turns::new(Bounds { places, running, bytes: account.planned() });
        let charge = account.charge(0).expect("an empty reservation always succeeds");
        let (waiting, at_work) = (BTreeMap::new(), BTreeMap::new());
        let state = Mutex::new(State { core, waiting, at_work, running: Vec::new(), charge });
        Self(Arc::new(Desk { site: site.clone(), waited_for: AtomicBool::new(false), state }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the state, then wakes the queries that can proceed.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let changed = change(&mut state);
        let given = state.give();
        let least = if state.core.are_wished_for() { state.core.least_waiting() } else { None };
        self.0.waited_for.store(least.is_some(), Ordering::Relaxed);
        let in_the_way = least.and_then(|least| state.core.in_the_way(least));
        if let Some(turn) = in_the_way.and_then(|ticket| state.at_work.get(&ticket)) {
            turn.store(true, Ordering::Relaxed);
        }
        let running = state.core.clients().0;
        state.running.truncate(running);
        while state.running.len() < running {
            state.running.push(self.0.site.metrics.of::<QueryMetrics>().track_query());
        }
        state.count();
        drop(state);
        for (waiting, given) in given {
            // A cancelled waiter releases its slice on drop.
            let _ = waiting.send(given);
        }
        changed
    }

    /// Registers a client query. Fails with `QueryError::Busy` if the queue is full.
    pub(super) fn client(&self) -> Result<Cost, QueryError> {
        let opened = self.change(|State { core, .. }| {
            let (running, queued) = core.clients();
            let max = core.bounds().running.saturating_add(limits::QUERIES_QUEUED_MAX);
            let busy = QueryError::Busy { running, queued };
            if running + queued < max { Ok(core.open(Kind::Client)) } else { Err(busy) }
        });
        opened.map(|number| self.cost(number))
    }

    /// Registers a tail or a read for another node.
    pub(super) fn open(&self, kind: Kind) -> Cost {
        self.cost(self.change(|state| state.core.open(kind)))
    }

    fn cost(&self, number: Number) -> Cost {
        Cost(Arc::new(Open { turns: self.clone(), number }))
    }

    /// Returns the number of running and queued client queries.
    #[cfg(test)]
    pub(super) fn clients(&self) -> (usize, usize) {
        self.state().core.clients()
    }

    /// Returns true if any query is waiting for memory.
    pub(super) fn are_short(&self) -> bool {
        self.state().core.is_short()
    }
}

/// A query's handle to the scheduler, which tracks its CPU time and memory. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Cost(Arc<Open>);

#[derive(Debug)]
struct Open {
    turns: Turns,
    number: Number,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.turns.change(|state| state.core.close(self.number));
    }
}

/// A weak reference to a [`Cost`].
#[derive(Debug)]
pub(super) struct WeakCost(Weak<Open>);

impl WeakCost {
    pub(super) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    pub(super) fn upgrade(&self) -> Option<Cost> {
        self.0.upgrade().map(Cost)
    }
}

impl Cost {
    pub(super) fn downgrade(&self) -> WeakCost {
        WeakCost(Arc::downgrade(&self.0))
    }

    /// Returns the query id, which lets other nodes group the reads of one query.
    pub(super) fn number(&self) -> u64 {
        self.0.number.0
    }

    /// Waits until the query may continue, without taking a worker slot.
    ///
    /// # Errors
    /// `QueryError::NoRoom` if the query times out waiting for memory.
    pub(super) async fn go_on(&self) -> Result<(), QueryError> {
        self.wait(Wish::Leave).await.map(drop)
    }

    /// Waits for a time slice on a worker thread. `interrupted` means that paused work is being resumed.
    ///
    /// # Errors
    /// Same as [`Cost::go_on`].
    pub(super) async fn turn(&self, interrupted: bool) -> Result<Turn, QueryError> {
        self.wait(if interrupted { Wish::GoOn } else { Wish::Begin }).await
    }

    async fn wait(&self, wish: Wish) -> Result<Turn, QueryError> {
        let (Open { turns, number }, (sender, mut given)) = (&*self.0, oneshot());
        let ticket = turns.change(|state| {
            let ticket = state.core.ask(*number, wish);
            state.waiting.insert(ticket, sender);
            ticket
        });
        let asked = Instant::now();
        let mut turn = Turn { cost: self.clone(), ticket, stage: Stage::Waiting, asked, began: asked };
        loop {
            match timeout(limits::QUERY_ROOM_WAIT, &mut given).await {
                Ok(stage) => {
                    turn.stage = stage.map_err(|_| QueryError::Cancelled)?;
                    return Ok(turn);
                }
                Err(_) if turns.state().core.lacks_room(*number) => {
                    return Err(QueryError::NoRoom { held: self.held() });
                }
                // The query is only queued behind others, so keep waiting.
                Err(_) => {}
            }
        }
    }

    fn held(&self) -> u64 {
        self.0.turns.state().core.held_by(self.0.number)
    }

    /// Subtracts time spent waiting for new records from the query's accumulated CPU time.
    pub(super) fn rested(&self, waited: Duration) {
        self.0.turns.change(|state| state.core.rested(self.0.number, micros(waited)));
    }

    /// Marks the query as finished. It still holds the memory of its unsent response.
    pub(super) fn answered(&self) {
        self.0.turns.change(|state| state.core.answered(self.0.number));
    }

    /// Returns true if any query is waiting for memory.
    pub(super) fn are_others_short(&self) -> bool {
        self.0.turns.are_short()
    }

    /// Reserves memory for the query without checking limits.
    pub(super) fn hold(&self, bytes: usize) -> Held {
        let mut held = Held { cost: self.clone(), bytes: 0 };
        held.set(bytes);
        held
    }

    /// Fails with `QueryError::Memory` if the query exceeds the per-query memory limit.
    pub(super) fn check(&self) -> Result<(), QueryError> {
        let (held, most) = (self.held(), self.most());
        if held <= most as u64 { Ok(()) } else { Err(QueryError::Memory { max: most }) }
    }

    /// Returns the per-query memory limit, in bytes.
    pub(super) fn most(&self) -> usize {
        usize::try_from(self.0.turns.state().core.bounds().most()).unwrap_or(usize::MAX)
    }
}

/// A query's time slice. Dropping it frees the worker slot.
#[derive(Debug)]
pub(super) struct Turn {
    cost: Cost,
    ticket: Ticket,
    stage: Stage,
    asked: Instant,
    began: Instant,
}

impl Turn {
    /// Returns when the slice was requested.
    pub(super) fn asked(&self) -> Instant {
        self.asked
    }

    /// Records and returns the time at which work starts.
    pub(super) fn begin(&mut self) -> Instant {
        self.began = Instant::now();
        self.began
    }

    /// Returns true if another query is waiting.
    pub(super) fn holds_up_others(&self) -> bool {
        let Open { turns, number } = &*self.cost.0;
        turns.state().core.do_others_wish(*number)
    }

    /// Decides whether the scan should continue or pause. It runs for a minimum time after `since`, and indefinitely if no query is waiting
    /// for a worker slot.
    pub(super) fn pace(&self, since: Instant) -> Pace {
        let Stage::AtWork { interrupted, allowance } = &self.stage else { return Pace::GoOn };
        if !self.cost.0.turns.0.waited_for.load(Ordering::Relaxed) {
            return Pace::GoOn;
        }
        let worked = since.elapsed();
        let over = worked >= *allowance || interrupted.load(Ordering::Relaxed) && worked >= limits::SCAN_PAUSE_AFTER;
        if over { Pace::Pause } else { Pace::GoOn }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let worked = match self.stage {
            Stage::Elsewhere => return,
            Stage::Waiting => 0,
            Stage::AtWork { .. } => micros(self.began.elapsed()),
        };
        let Open { turns, number } = &*self.cost.0;
        turns.change(|State { core, waiting, at_work, .. }| {
            waiting.remove(&self.ticket);
            at_work.remove(&self.ticket);
            core.withdraw(*number, self.ticket);
            core.end(self.ticket, worked);
        });
    }
}

/// A query's memory reservation, released on drop.
#[derive(Debug)]
pub(super) struct Held {
    cost: Cost,
    bytes: usize,
}

impl Held {
    /// Resizes the reservation without checking limits.
    pub(super) fn set(&mut self, bytes: usize) {
        let (before, Open { turns, number }) = (std::mem::replace(&mut self.bytes, bytes), &*self.cost.0);
        if bytes < before {
            turns.change(|state| state.core.hold(*number, 0, (before - bytes) as u64));
        } else if bytes > before {
            // Growing a reservation cannot unblock another query, so skip rescheduling.
            let mut state = turns.state();
            state.core.hold(*number, (bytes - before) as u64, 0);
            state.count();
        }
    }

    /// Resizes the reservation if there is enough free memory. If this returns false, the caller must discard the data, and may read it
    /// again once the query can continue.
    ///
    /// # Errors
    /// `QueryError::Memory` if the query would exceed the per-query memory limit.
    pub(super) fn fits(&mut self, bytes: usize) -> Result<bool, QueryError> {
        let Some(more) = bytes.checked_sub(self.bytes).filter(|more| *more > 0) else {
            self.set(bytes);
            return Ok(true);
        };
        let (Open { turns, number }, most) = (&*self.cost.0, self.cost.most());
        let mut state = turns.state();
        if state.core.held_by(*number) + more as u64 > most as u64 {
            return Err(QueryError::Memory { max: most });
        }
        let fits = state.core.take(*number, more as u64);
        state.count();
        drop(state);
        if fits {
            self.bytes = bytes;
        }
        Ok(fits)
    }

    pub(super) fn cost(&self) -> &Cost {
        &self.cost
    }

    /// Merges another reservation into this one.
    pub(super) fn join(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A buffer with its memory reservation.
struct Counted {
    bytes: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps a buffer so that it counts as the query's memory until it has been sent and dropped.
pub(super) fn counted(bytes: Vec<u8>, cost: &Cost) -> Bytes {
    let held = cost.hold(bytes.capacity());
    Bytes::from_owner(Counted { bytes, _held: held })
}
