//! The async wrapper around the query scheduler in `millpond_core::query::scheduler`. Grants time slices on worker threads and tracks query
//! memory.
//!
//! Each query has a [`QueryHandle`], shared by everything that runs or holds memory for it. Dropping the last clone removes the query from
//! the scheduler. The lock is held only for scheduling decisions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::scan::ScanControl;
use millpond_core::query::scheduler::{self, QueryId, QueryOrigin, SchedulerLimits, SchedulerTicket, WaitReason};
use ractor::concurrency::oneshot;
use tokio::sync::oneshot::Sender;
use tokio::time::{Instant, timeout};

use super::reader::micros;
use crate::context::NodeContext;
use crate::context::memory::MemoryReservation;
use crate::query::metrics::QueryMetrics;
use crate::runtime::metrics::GaugeGuard;

/// The query scheduler of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct SharedQueryScheduler(Arc<SchedulerInner>);

#[derive(Debug)]
struct SchedulerInner {
    context: NodeContext,
    /// Whether any query is waiting for a worker thread. If so, running scans pause when their time slice expires.
    has_waiters: AtomicBool,
    state: Mutex<SchedulerState>,
}

#[derive(Debug)]
struct SchedulerState {
    core: scheduler::QueryScheduler,
    waiting: BTreeMap<SchedulerTicket, Sender<TimeSliceRequestState>>,
    active: BTreeMap<SchedulerTicket, Arc<AtomicBool>>,
    /// One guard per running query, each of which adds one to the gauge of running queries.
    running: Vec<GaugeGuard>,
    reservation: MemoryReservation,
}

/// The state of a request for a time slice.
#[derive(Debug)]
enum TimeSliceRequestState {
    Waiting,
    /// The query may continue. It asked only for permission and takes no worker thread.
    Admitted,
    Running {
        /// Set if the running query should yield its worker thread to another query.
        interrupted: Arc<AtomicBool>,
        /// How long the query may keep its worker thread if other queries are waiting.
        allowance: Duration,
    },
}

impl SchedulerState {
    /// Grants all requests for a time slice that can proceed. Returns each waiter with its new state.
    fn grant(&mut self) -> Vec<(Sender<TimeSliceRequestState>, TimeSliceRequestState)> {
        let mut given = Vec::new();
        while let Some((ticket, allowance)) = self.core.grant() {
            let Some(waiting) = self.waiting.remove(&ticket) else { continue };
            let stage = allowance.map_or(TimeSliceRequestState::Admitted, |micros| {
                let interrupted = Arc::new(AtomicBool::new(false));
                self.active.insert(ticket, Arc::clone(&interrupted));
                TimeSliceRequestState::Running { interrupted, allowance: Duration::from_micros(micros) }
            });
            given.push((waiting, stage));
        }
        given
    }

    /// Reports the memory held by queries to the node's memory pool.
    fn report_memory(&mut self) {
        self.reservation.force_resize(self.core.held());
    }
}

fn running_max(context: &NodeContext) -> usize {
    usize::try_from(context.config.borrow().node.limits.queries_running_max).unwrap_or(usize::MAX)
}

impl SharedQueryScheduler {
    /// Creates a scheduler that runs at most `worker_slots` queries on worker threads at once.
    pub(super) fn new(context: &NodeContext, worker_slots: usize) -> Self {
        let account = &context.memory.queries;
        let running = running_max(context);
        let core = scheduler::QueryScheduler::new(SchedulerLimits { worker_slots, running, bytes: account.planned() });
        let reservation = account.reserve(0).expect("an empty reservation always succeeds");
        let (waiting, active) = (BTreeMap::new(), BTreeMap::new());
        let state = Mutex::new(SchedulerState { core, waiting, active, running: Vec::new(), reservation });
        Self(Arc::new(SchedulerInner { context: context.clone(), has_waiters: AtomicBool::new(false), state }))
    }

    fn state(&self) -> MutexGuard<'_, SchedulerState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the state, then wakes the queries that can proceed.
    fn update<T>(&self, change: impl FnOnce(&mut SchedulerState) -> T) -> T {
        let mut state = self.state();
        state.core.set_running_max(running_max(&self.0.context));
        state.core.set_bytes(self.0.context.memory.left_for_queries());
        let changed = change(&mut state);
        let given = state.grant();
        let least = if state.core.has_waiters() { state.core.lowest_waiting_class() } else { None };
        self.0.has_waiters.store(least.is_some(), Ordering::Relaxed);
        let in_the_way = least.and_then(|least| state.core.slice_to_preempt(least));
        if let Some(time_slice) = in_the_way.and_then(|ticket| state.active.get(&ticket)) {
            time_slice.store(true, Ordering::Relaxed);
        }
        let running = state.core.clients().0;
        state.running.truncate(running);
        while state.running.len() < running {
            state.running.push(self.0.context.metrics.of::<QueryMetrics>().track_query());
        }
        state.report_memory();
        drop(state);
        for (waiting, given) in given {
            // If the waiting query was cancelled, the time slice granted to it is released when its request is dropped.
            let _ = waiting.send(given);
        }
        changed
    }

    /// Registers a client query. Fails with `QueryError::Busy` if the queue is full.
    pub(super) fn open_client(&self) -> Result<QueryHandle, QueryError> {
        let opened = self.update(|SchedulerState { core, .. }| {
            let (running, queued) = core.clients();
            let max = core.limits().running.saturating_add(limits::QUERIES_QUEUED_MAX);
            let busy = QueryError::Busy { running, queued };
            if running + queued < max { Ok(core.open(QueryOrigin::Client)) } else { Err(busy) }
        });
        opened.map(|number| self.handle(number))
    }

    /// Registers a live tail, or a shard read for another node, with the query scheduler.
    pub(super) fn open(&self, kind: QueryOrigin) -> QueryHandle {
        self.handle(self.update(|state| state.core.open(kind)))
    }

    fn handle(&self, number: QueryId) -> QueryHandle {
        QueryHandle(Arc::new(QueryHandleInner { scheduler: self.clone(), number }))
    }

    /// Returns the number of running and queued client queries.
    #[cfg(test)]
    pub(super) fn clients(&self) -> (usize, usize) {
        self.state().core.clients()
    }

    /// Returns the memory for work that is optional: what queries leave of half the shared pool.
    pub(super) fn spare_bytes(&self) -> usize {
        let core = &self.state().core;
        let pool = core.limits().bytes - core.limits().query_bytes_max();
        usize::try_from((pool / 2).saturating_sub(core.held())).unwrap_or(usize::MAX)
    }
}

/// A query's handle to the scheduler, which tracks its CPU time and memory. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct QueryHandle(Arc<QueryHandleInner>);

#[derive(Debug)]
struct QueryHandleInner {
    scheduler: SharedQueryScheduler,
    number: QueryId,
}

impl Drop for QueryHandleInner {
    fn drop(&mut self) {
        self.scheduler.update(|state| state.core.close(self.number));
    }
}

/// A weak reference to a [`QueryHandle`].
#[derive(Debug)]
pub(super) struct WeakQueryHandle(Weak<QueryHandleInner>);

impl WeakQueryHandle {
    pub(super) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    pub(super) fn upgrade(&self) -> Option<QueryHandle> {
        self.0.upgrade().map(QueryHandle)
    }
}

impl QueryHandle {
    pub(super) fn downgrade(&self) -> WeakQueryHandle {
        WeakQueryHandle(Arc::downgrade(&self.0))
    }

    /// Returns the query id, which lets other nodes group the reads of one query.
    pub(super) fn id(&self) -> u64 {
        self.0.number.0
    }

    /// Waits until the query may continue, without taking a worker thread.
    ///
    /// # Errors
    /// `QueryError::NoRoom` if the query times out waiting for memory.
    pub(super) async fn wait_until_runnable(&self) -> Result<(), QueryError> {
        self.wait(WaitReason::Admission).await.map(drop)
    }

    /// Waits for a time slice on a worker thread. `interrupted` means that paused work is being resumed.
    ///
    /// # Errors
    /// Same as [`QueryHandle::wait_until_runnable`].
    pub(super) async fn acquire_slice(&self, interrupted: bool) -> Result<TimeSlice, QueryError> {
        self.wait(if interrupted { WaitReason::Resume } else { WaitReason::Start }).await
    }

    async fn wait(&self, reason: WaitReason) -> Result<TimeSlice, QueryError> {
        let (QueryHandleInner { scheduler, number }, (sender, mut given)) = (&*self.0, oneshot());
        let ticket = scheduler.update(|state| {
            let ticket = state.core.request(*number, reason);
            state.waiting.insert(ticket, sender);
            ticket
        });
        let request = Instant::now();
        let mut time_slice = TimeSlice {
            cost: self.clone(),
            ticket,
            state: TimeSliceRequestState::Waiting,
            requested_at: request,
            began: request,
        };
        loop {
            let before = scheduler.state().core.reserve_slices();
            let is_stuck = |core: &scheduler::QueryScheduler| {
                core.is_blocked_on_memory(*number) && core.reserve_slices() == before
            };
            match timeout(limits::QUERY_MEMORY_WAIT, &mut given).await {
                Ok(stage) => {
                    time_slice.state = stage.map_err(|_| QueryError::Cancelled)?;
                    return Ok(time_slice);
                }
                Err(_) if is_stuck(&scheduler.state().core) => {
                    return Err(QueryError::NoRoom { held: self.reserved_bytes() });
                }
                // The query is only queued behind others, so keep waiting.
                Err(_) => {}
            }
        }
    }

    fn reserved_bytes(&self) -> u64 {
        self.0.scheduler.state().core.held_by(self.0.number)
    }

    /// Subtracts time spent waiting for new records from the query's accumulated CPU time.
    pub(super) fn credit_idle_time(&self, waited: Duration) {
        self.0.scheduler.update(|state| state.core.credit_idle_time(self.0.number, micros(waited)));
    }

    /// Marks the query as finished. It still holds the memory of its unsent response.
    pub(super) fn mark_finished(&self) {
        self.0.scheduler.update(|state| state.core.mark_finished(self.0.number));
    }

    /// Returns true if any query is waiting for memory.
    pub(super) fn has_memory_waiters(&self) -> bool {
        self.0.scheduler.state().core.has_memory_waiters()
    }

    /// Reserves memory for the query without checking limits.
    pub(super) fn reserve(&self, bytes: usize) -> QueryMemory {
        let mut held = QueryMemory { handle: self.clone(), bytes: 0 };
        held.resize(bytes);
        held
    }

    /// Fails with `QueryError::Memory` if the query exceeds the per-query memory limit.
    pub(super) fn check_memory_limit(&self) -> Result<(), QueryError> {
        let (held, most) = (self.reserved_bytes(), self.memory_limit());
        if held <= most as u64 { Ok(()) } else { Err(QueryError::Memory { max: most }) }
    }

    /// Returns the per-query memory limit, in bytes.
    pub(super) fn memory_limit(&self) -> usize {
        usize::try_from(self.0.scheduler.state().core.limits().query_bytes_max()).unwrap_or(usize::MAX)
    }
}

/// A query's permission to use a worker thread for a while. Dropping it frees the thread for another query.
#[derive(Debug)]
pub(super) struct TimeSlice {
    cost: QueryHandle,
    ticket: SchedulerTicket,
    state: TimeSliceRequestState,
    requested_at: Instant,
    began: Instant,
}

impl TimeSlice {
    /// Returns when the slice was requested.
    pub(super) fn requested_at(&self) -> Instant {
        self.requested_at
    }

    /// Records and returns the time at which work starts.
    pub(super) fn begin(&mut self) -> Instant {
        self.began = Instant::now();
        self.began
    }

    /// Returns true if another query is waiting.
    pub(super) fn are_others_waiting(&self) -> bool {
        let QueryHandleInner { scheduler, number } = &*self.cost.0;
        scheduler.state().core.are_others_waiting(*number)
    }

    /// Decides whether the scan should continue or pause. It runs for a minimum time after `since`, and indefinitely if no query is waiting
    /// for a worker thread.
    pub(super) fn scan_control(&self, since: Instant) -> ScanControl {
        let TimeSliceRequestState::Running { interrupted, allowance } = &self.state else {
            return ScanControl::Continue;
        };
        if !self.cost.0.scheduler.0.has_waiters.load(Ordering::Relaxed) {
            return ScanControl::Continue;
        }
        let worked = since.elapsed();
        let over = worked >= *allowance || interrupted.load(Ordering::Relaxed) && worked >= limits::SCAN_PAUSE_AFTER;
        if over { ScanControl::Pause } else { ScanControl::Continue }
    }
}

impl Drop for TimeSlice {
    fn drop(&mut self) {
        let worked = match self.state {
            TimeSliceRequestState::Admitted => return,
            TimeSliceRequestState::Waiting => 0,
            TimeSliceRequestState::Running { .. } => micros(self.began.elapsed()),
        };
        let QueryHandleInner { scheduler, number } = &*self.cost.0;
        scheduler.update(|SchedulerState { core, waiting, active, .. }| {
            waiting.remove(&self.ticket);
            active.remove(&self.ticket);
            core.withdraw(*number, self.ticket);
            core.end_slice(self.ticket, worked);
        });
    }
}

/// A query's memory reservation, released on drop.
#[derive(Debug)]
pub(super) struct QueryMemory {
    handle: QueryHandle,
    bytes: usize,
}

impl QueryMemory {
    /// Resizes the reservation without checking limits.
    pub(super) fn resize(&mut self, bytes: usize) {
        let (before, QueryHandleInner { scheduler, number }) =
            (std::mem::replace(&mut self.bytes, bytes), &*self.handle.0);
        if bytes < before {
            scheduler.update(|state| state.core.adjust_memory(*number, 0, (before - bytes) as u64));
        } else if bytes > before {
            // Growing a reservation cannot unblock another query, so skip rescheduling.
            let mut state = scheduler.state();
            state.core.adjust_memory(*number, (bytes - before) as u64, 0);
            state.report_memory();
        }
    }

    /// Resizes the reservation if there is enough free memory. If this returns false, the caller must discard the data, and may read it
    /// again once the query can continue.
    ///
    /// # Errors
    /// `QueryError::Memory` if the query would exceed the per-query memory limit, or what it can borrow.
    pub(super) fn try_resize(&mut self, bytes: usize) -> Result<bool, QueryError> {
        let Some(more) = bytes.checked_sub(self.bytes).filter(|more| *more > 0) else {
            self.resize(bytes);
            return Ok(true);
        };
        let (QueryHandleInner { scheduler, number }, most) = (&*self.handle.0, self.handle.memory_limit());
        let mut state = scheduler.state();
        if state.core.held_by(*number) + more as u64 > most as u64 {
            return Err(QueryError::Memory { max: most });
        }
        let fits = state.core.try_reserve(*number, more as u64);
        if !fits && state.core.is_borrower(*number) {
            return Err(QueryError::Memory { max: most });
        }
        state.report_memory();
        drop(state);
        if fits {
            self.bytes = bytes;
        }
        Ok(fits)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn handle(&self) -> &QueryHandle {
        &self.handle
    }

    /// Waits until the query has no other reservation, for at most `QUERY_MEMORY_WAIT`.
    pub(super) async fn wait_until_alone(&self) {
        let deadline = Instant::now() + limits::QUERY_MEMORY_WAIT;
        while self.handle.reserved_bytes() > self.bytes as u64 && Instant::now() < deadline {
            tokio::time::sleep(limits::SCAN_PAUSE_AFTER).await;
        }
    }

    /// Merges another reservation into this one.
    pub(super) fn merge(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for QueryMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A buffer with its memory reservation.
struct TrackedBuffer {
    bytes: Vec<u8>,
    _held: QueryMemory,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps a buffer so that it counts as the query's memory until it has been sent and dropped.
pub(super) fn track_buffer(bytes: Vec<u8>, cost: &QueryHandle) -> Bytes {
    let held = cost.reserve(bytes.capacity());
    Bytes::from_owner(TrackedBuffer { bytes, _held: held })
}
