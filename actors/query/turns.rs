//! Gives out turns on worker threads, and counts what queries hold. Who is next is decided in `millpond::query::turns`.
//!
//! Each query has a [`Cost`]; whatever works or holds memory for it has a handle to that, and the last one that is dropped ends it.
//! The lock is held for deciding only.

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
use crate::metrics::Running;
use crate::site::Site;
use crate::site::memory::Charge;

/// The queries of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Turns(Arc<Desk>);

#[derive(Debug)]
struct Desk {
    site: Site,
    /// Whether anybody waits for a place: who works then pauses after a while.
    waited_for: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    core: turns::Turns,
    waiting: BTreeMap<Ticket, Sender<Stage>>,
    at_work: BTreeMap<Ticket, Arc<AtomicBool>>,
    /// One for each query that runs.
    running: Vec<Running>,
    charge: Charge,
}

/// How far a turn has come.
#[derive(Debug)]
enum Stage {
    Waiting,
    /// The query goes on without a place here.
    Elsewhere,
    AtWork {
        /// Whether somebody else is to have its place now.
        interrupted: Arc<AtomicBool>,
        /// How long it goes on where others wait.
        allowance: Duration,
    },
}

impl State {
    /// Those that may go on now, and with what.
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

    /// Tells the account of the node what queries hold.
    fn count(&mut self) {
        self.charge.count(self.core.held());
    }
}

impl Turns {
    /// Turns on so many worker threads.
    pub(super) fn new(site: &Site, places: usize) -> Self {
        let account = &site.memory.queries;
        let running = usize::try_from(site.config.node.limits.queries_running_max).unwrap_or(usize::MAX);
        let core = turns::Turns::new(Bounds { places, running, bytes: account.planned() });
        let charge = account.charge(0).expect("nothing always fits");
        let (waiting, at_work) = (BTreeMap::new(), BTreeMap::new());
        let state = Mutex::new(State { core, waiting, at_work, running: Vec::new(), charge });
        Self(Arc::new(Desk { site: site.clone(), waited_for: AtomicBool::new(false), state }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes what is known, and lets those go on that may now.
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
            state.running.push(self.0.site.metrics.query_runs());
        }
        state.count();
        drop(state);
        for (waiting, given) in given {
            // Who left meanwhile ends the turn by dropping it.
            let _ = waiting.send(given);
        }
        changed
    }

    /// A new query; `QueryError::Busy` where too many clients wait.
    pub(super) fn client(&self) -> Result<Cost, QueryError> {
        let opened = self.change(|State { core, .. }| {
            let (running, queued) = core.clients();
            let max = core.bounds().running.saturating_add(limits::QUERIES_QUEUED_MAX);
            let busy = QueryError::Busy { running, queued };
            if running + queued < max { Ok(core.open(Kind::Client)) } else { Err(busy) }
        });
        opened.map(|number| self.cost(number))
    }

    /// What another node reads here, or a tail.
    pub(super) fn open(&self, kind: Kind) -> Cost {
        self.cost(self.change(|state| state.core.open(kind)))
    }

    fn cost(&self, number: Number) -> Cost {
        Cost(Arc::new(Open { turns: self.clone(), number }))
    }

    /// How many queries of clients run, and how many wait.
    #[cfg(test)]
    pub(super) fn clients(&self) -> (usize, usize) {
        self.state().core.clients()
    }

    /// Whether a query waits for others to give back what they hold.
    pub(super) fn are_short(&self) -> bool {
        self.state().core.is_short()
    }
}

/// What one query costs the node: the time that it had, and what it holds. Cheap to clone.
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

/// A cost that others may have ended.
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

    /// A number by which other nodes know that several reads are of one query.
    pub(super) fn number(&self) -> u64 {
        self.0.number.0
    }

    /// Waits until the query may go on, where it needs no worker thread for it.
    ///
    /// # Errors
    /// `QueryError::NoRoom` where it waits too long for others to give back what they hold.
    pub(super) async fn go_on(&self) -> Result<(), QueryError> {
        self.wait(Wish::Leave).await.map(drop)
    }

    /// Waits for a turn on a worker thread: for new work, or for work that was interrupted.
    ///
    /// # Errors
    /// As [`Cost::go_on`].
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
                // It waits for those before it, which is no reason to give up.
                Err(_) => {}
            }
        }
    }

    fn held(&self) -> u64 {
        self.0.turns.state().core.held_by(self.0.number)
    }

    /// The query has waited so long for something to come.
    pub(super) fn rested(&self, waited: Duration) {
        self.0.turns.change(|state| state.core.rested(self.0.number, micros(waited)));
    }

    /// The query runs no more; what is held of its answer has yet to be sent.
    pub(super) fn answered(&self) {
        self.0.turns.change(|state| state.core.answered(self.0.number));
    }

    /// Whether other queries wait for memory.
    pub(super) fn are_others_short(&self) -> bool {
        self.0.turns.are_short()
    }

    /// Counts what the query holds at one place.
    pub(super) fn hold(&self, bytes: usize) -> Held {
        let mut held = Held { cost: self.clone(), bytes: 0 };
        held.set(bytes);
        held
    }

    /// Whether the query holds no more than one may.
    ///
    /// # Errors
    /// `QueryError::Memory` where it does.
    pub(super) fn check(&self) -> Result<(), QueryError> {
        let (held, most) = (self.held(), self.most());
        if held <= most as u64 { Ok(()) } else { Err(QueryError::Memory { max: most }) }
    }

    /// The most that one query may hold.
    pub(super) fn most(&self) -> usize {
        usize::try_from(self.0.turns.state().core.bounds().most()).unwrap_or(usize::MAX)
    }
}

/// A turn of a query. Dropping it lets the next one go on.
#[derive(Debug)]
pub(super) struct Turn {
    cost: Cost,
    ticket: Ticket,
    stage: Stage,
    asked: Instant,
    began: Instant,
}

impl Turn {
    /// When the query began to wait for it.
    pub(super) fn asked(&self) -> Instant {
        self.asked
    }

    /// The work begins.
    pub(super) fn begin(&mut self) -> Instant {
        self.began = Instant::now();
        self.began
    }

    /// Whether another query waits.
    pub(super) fn holds_up_others(&self) -> bool {
        let Open { turns, number } = &*self.cost.0;
        turns.state().core.do_others_wish(*number)
    }

    /// Whether it goes on: it does at least for a while after `since`, and longer where nobody waits for its place.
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

/// Bytes that a query holds at one place, until this is dropped.
#[derive(Debug)]
pub(super) struct Held {
    cost: Cost,
    bytes: usize,
}

impl Held {
    /// It is so many from now on.
    pub(super) fn set(&mut self, bytes: usize) {
        let (before, Open { turns, number }) = (std::mem::replace(&mut self.bytes, bytes), &*self.cost.0);
        if bytes < before {
            turns.change(|state| state.core.hold(*number, 0, (before - bytes) as u64));
        } else if bytes > before {
            // Nobody may go on because of that.
            let mut state = turns.state();
            state.core.hold(*number, (bytes - before) as u64, 0);
            state.count();
        }
    }

    /// It is so many from now on, if that finds room. Where it does not, what they are for must be forgotten, and may be read again
    /// once the query goes on.
    ///
    /// # Errors
    /// `QueryError::Memory` where the query would hold more than one may.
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

    /// Whose they are.
    pub(super) fn cost(&self) -> &Cost {
        &self.cost
    }

    /// Takes over what was held elsewhere.
    pub(super) fn join(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Bytes on their way out, which are counted until they are gone.
struct Counted {
    bytes: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Bytes that a query holds until whoever sends them has done so.
pub(super) fn counted(bytes: Vec<u8>, cost: &Cost) -> Bytes {
    let held = cost.hold(bytes.capacity());
    Bytes::from_owner(Counted { bytes, _held: held })
}
