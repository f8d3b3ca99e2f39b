//! The query scheduler, which shares a node's worker threads and query memory among queries. It does no I/O and has no clock.
//!
//! Queries that have used the least CPU time go first, so a short query does not wait behind long ones. Every eighth time slice goes to the
//! longest-waiting query, so long queries do not starve.
//!
//! Query memory is a shared pool and a reserve. A query may take an eighth of what other queries leave of the pool. One large query at a
//! time may use the reserve, so it can always finish. A query at its memory limit is not scheduled.
//!
//! Two queries that hold the reserves of two nodes would wait for each other's. So one aggregation of another node may borrow whatever
//! memory is free. It never waits for more: a read that does not fit fails, and its query takes smaller passes.
//!
//! The size of a read is known only when it completes, and several reads may be in flight. A result that does not fit is discarded and read
//! again later, so total memory stays within the limit.
//!
//! The number of running client queries is limited. A long-running query is suspended in favor of a short one, and resumes later.

use std::collections::{BTreeMap, VecDeque};

use millpond_base::limits::QUERY_BYTES_MAX;

/// Limits one query's memory: it may use 1/`SHARE_DIVISOR` of what the other queries leave free in the shared pool.
const SHARE_DIVISOR: u64 = 8;
/// A query may exceed its fair share of memory while less than this many quarters of the shared pool are in use. The rest of the pool is
/// kept for small queries.
const EXCESS_QUARTERS: u64 = 3;
/// A borrower leaves one in this many bytes of the shared pool to small queries.
const UNLENT_DIVISOR: u64 = 16;
/// One in this many time slices goes to the longest-waiting query.
const OLDEST_EVERY: u64 = 8;
/// The CPU time in microseconds that a query may use before it drops from the highest priority class. The threshold doubles with each
/// class.
const FIRST_CLASS_MICROS: u64 = 4_000;
/// Queries in a priority class below this one have used under 16 ms of CPU time. They count as short, and may run one scan beyond the
/// normal limit of concurrent scans.
const SHORT_QUERY_CLASS: u32 = 3;
/// From this priority class (64 ms of CPU time) on, a running query may be suspended in favor of one that has used a quarter as much.
const SUSPEND_CLASS: u32 = 5;

/// The resources that the scheduler shares among queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulerLimits {
    /// The number of scans that may run at once on worker threads, excluding the extra slot for short queries.
    pub worker_slots: usize,
    /// The maximum number of running client queries.
    pub running: usize,
    /// The total memory for all queries.
    pub bytes: u64,
}

impl SchedulerLimits {
    /// Returns the per-query memory limit.
    pub fn query_bytes_max(&self) -> u64 {
        (QUERY_BYTES_MAX as u64).min(self.bytes / 4 * 3).max(self.bytes / 2)
    }
}

/// The origin of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryOrigin {
    /// A query from a client of this node. Only these count against the limit of running queries.
    Client,
    /// A read for another node, which has already admitted the query.
    Peer,
    /// Like `Peer`, for a query that can take smaller passes.
    PeerAggregation,
    /// A live tail query. It never finishes, so it may not use the memory reserved for one large query at a time.
    Tail,
}

/// Identifies a query in the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// Identifies one scheduling request. Lower values are older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SchedulerTicket(u64);

/// The reason why a query waits for the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// Needs to be admitted as a running query, but needs no worker slot.
    Admission,
    /// Needs a worker slot for new work.
    Start,
    /// Needs a worker slot to resume paused work. This goes before new work of the same priority, because it already holds memory.
    Resume,
}

#[derive(Debug)]
struct ScheduledQueryState {
    kind: QueryOrigin,
    /// Whether the query is admitted. Always true except for client queries.
    is_running: bool,
    /// The CPU time used so far, in microseconds.
    cpu_micros: u64,
    /// The number of time slices that the query is currently running on worker threads.
    active: u64,
    held: u64,
    /// The size in bytes of the query's last read result, if it was discarded for lack of memory. Reset to zero when the query may read
    /// again.
    bytes_needed: u64,
    pending: PendingSchedulerRequests,
}

/// A query's requests that the scheduler has not granted yet, in one queue per reason for waiting, oldest first.
#[derive(Debug, Default)]
struct PendingSchedulerRequests {
    admission: VecDeque<SchedulerTicket>,
    resume: VecDeque<SchedulerTicket>,
    start: VecDeque<SchedulerTicket>,
}

impl PendingSchedulerRequests {
    fn queue_for(&mut self, reason: WaitReason) -> &mut VecDeque<SchedulerTicket> {
        match reason {
            WaitReason::Admission => &mut self.admission,
            WaitReason::Resume => &mut self.resume,
            WaitReason::Start => &mut self.start,
        }
    }

    /// Returns the query's oldest waiting request of each kind: for admission, to resume work and to start new work.
    fn first(&self) -> impl Iterator<Item = (SchedulerTicket, WaitReason)> {
        let first = |pending: &VecDeque<SchedulerTicket>, reason| pending.front().map(|ticket| (*ticket, reason));
        let (admission, resume) =
            (first(&self.admission, WaitReason::Admission), first(&self.resume, WaitReason::Resume));
        [admission, resume, first(&self.start, WaitReason::Start)].into_iter().flatten()
    }

    fn len(&self) -> usize {
        self.admission.len() + self.resume.len() + self.start.len()
    }

    fn is_empty(&self) -> bool {
        self.admission.is_empty() && !self.needs_worker_slot()
    }

    fn needs_worker_slot(&self) -> bool {
        !(self.resume.is_empty() && self.start.is_empty())
    }

    fn remove(&mut self, ticket: SchedulerTicket) -> bool {
        for pending in [&mut self.admission, &mut self.resume, &mut self.start] {
            if let Ok(at) = pending.binary_search(&ticket) {
                pending.remove(at);
                return true;
            }
        }
        false
    }
}

impl ScheduledQueryState {
    /// Returns the query's priority class, which grows logarithmically with its CPU time. Lower classes run first. Time slices that are
    /// still running count too, so that one query cannot take all worker threads before any of its slices ends.
    fn class(&self) -> u32 {
        u64::BITS - (self.cpu_micros / FIRST_CLASS_MICROS + self.active).leading_zeros()
    }
}

/// The scheduling state of a node's queries.
#[derive(Debug)]
pub struct QueryScheduler {
    limits: SchedulerLimits,
    queries: BTreeMap<QueryId, ScheduledQueryState>,
    /// The active time slices and their queries.
    active: BTreeMap<SchedulerTicket, QueryId>,
    /// The one large query that may use the memory reserved outside the shared pool.
    reserve_holder: Option<QueryId>,
    /// The one aggregation of another node that may use free memory beside the holder. It gets the reserve next.
    borrower: Option<QueryId>,
    /// The total memory held by all queries.
    held: u64,
    /// The number of scheduling requests that wait to be granted, across all queries.
    pending: usize,
    last_id: u64,
    slices_granted: u64,
    reserve_slices: u64,
}

impl QueryScheduler {
    pub fn new(limits: SchedulerLimits) -> Self {
        let (queries, active) = (BTreeMap::new(), BTreeMap::new());
        Self {
            limits,
            queries,
            active,
            reserve_holder: None,
            borrower: None,
            held: 0,
            pending: 0,
            last_id: 0,
            slices_granted: 0,
            reserve_slices: 0,
        }
    }

    /// Changes the number of client queries that may run. Running queries are not interrupted.
    pub fn set_running_max(&mut self, running: usize) {
        self.limits.running = running;
    }

    /// Changes the memory for all queries. They keep what they hold.
    pub fn set_bytes(&mut self, bytes: u64) {
        self.limits.bytes = bytes;
    }

    pub fn limits(&self) -> SchedulerLimits {
        self.limits
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Registers a query.
    pub fn open(&mut self, kind: QueryOrigin) -> QueryId {
        let number = QueryId(self.next_id());
        let is_running = kind != QueryOrigin::Client;
        let state = ScheduledQueryState {
            kind,
            is_running,
            cpu_micros: 0,
            active: 0,
            held: 0,
            bytes_needed: 0,
            pending: PendingSchedulerRequests::default(),
        };
        self.queries.insert(number, state);
        number
    }

    /// Removes a query and releases its memory.
    pub fn close(&mut self, query: QueryId) {
        if let Some(state) = self.queries.remove(&query) {
            self.held -= state.held;
            self.pending -= state.pending.len();
        }
        self.borrower.take_if(|borrower| *borrower == query);
        self.reserve_holder = self.reserve_holder.filter(|large| *large != query).or_else(|| self.borrower.take());
    }

    /// Returns true if the query must fail a read that does not fit, instead of waiting.
    pub fn is_borrower(&self, query: QueryId) -> bool {
        self.borrower == Some(query)
    }

    /// Marks a client query as finished. It no longer counts as running, but holds the memory of its unsent response.
    pub fn mark_finished(&mut self, query: QueryId) {
        if let Some(state) = self.queries.get_mut(&query) {
            (state.kind, state.is_running) = (QueryOrigin::Tail, true);
            self.release_reserve();
        }
    }

    /// Returns the number of running and queued client queries.
    pub fn clients(&self) -> (usize, usize) {
        let clients = self.queries.values().filter(|query| query.kind == QueryOrigin::Client);
        clients.fold((0, 0), |(run, wait), query| if query.is_running { (run + 1, wait) } else { (run, wait + 1) })
    }

    /// Queues a scheduling request for a query.
    pub fn request(&mut self, query: QueryId, reason: WaitReason) -> SchedulerTicket {
        let ticket = SchedulerTicket(self.next_id());
        if let Some(state) = self.queries.get_mut(&query) {
            state.pending.queue_for(reason).push_back(ticket);
            self.pending += 1;
        }
        ticket
    }

    /// Cancels a pending request.
    pub fn withdraw(&mut self, query: QueryId, ticket: SchedulerTicket) {
        let state = self.queries.get_mut(&query);
        self.pending -= usize::from(state.is_some_and(|state| state.pending.remove(ticket)));
    }

    /// Ends a time slice and charges its duration to the query.
    pub fn end_slice(&mut self, ticket: SchedulerTicket, micros: u64) {
        let state = self.active.remove(&ticket).and_then(|query| self.queries.get_mut(&query));
        if let Some(state) = state {
            state.active -= 1;
            state.cpu_micros = state.cpu_micros.saturating_add(micros);
        }
    }

    /// Raises a query's priority after it has waited for new records, by subtracting the wait from the CPU time charged to it.
    pub fn credit_idle_time(&mut self, query: QueryId, micros: u64) {
        if let Some(state) = self.queries.get_mut(&query) {
            state.cpu_micros = state.cpu_micros.saturating_sub(micros);
        }
    }

    /// Tries to reserve `more` bytes for data that a query has read. If this returns false, the query must discard the data, and is not
    /// scheduled until the data fits.
    #[must_use]
    pub fn try_reserve(&mut self, query: QueryId, more: u64) -> bool {
        let (share, common) = (self.share(), self.pool_size());
        let beside = self.pool_used();
        let Some(state) = self.queries.get_mut(&query) else { return true };
        let is_small = state.held + more <= share || beside + more <= common / 4 * EXCESS_QUARTERS;
        if !is_small && self.reserve_holder.is_none() && state.kind != QueryOrigin::Tail {
            self.reserve_holder = Some(query);
        }
        let may = is_small || state.kind == QueryOrigin::Tail || self.reserve_holder == Some(query);
        let fits = if self.borrower == Some(query) {
            self.held + more <= self.limits.bytes - common / UNLENT_DIVISOR
        } else {
            may && self.held + more <= self.limits.bytes
        };
        if fits {
            self.adjust_memory(query, more, 0);
        } else {
            state.bytes_needed = more;
        }
        fits
    }

    /// Adjusts a query's memory without checking limits.
    pub fn adjust_memory(&mut self, query: QueryId, more: u64, less: u64) {
        if let Some(state) = self.queries.get_mut(&query) {
            let held = state.held.saturating_add(more).saturating_sub(less);
            self.held = self.held - state.held + held;
            state.held = held;
            self.release_reserve();
        }
    }

    /// Returns the bytes held by a query.
    pub fn held_by(&self, query: QueryId) -> u64 {
        self.queries.get(&query).map_or(0, |state| state.held)
    }

    /// Returns the bytes held by all queries.
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Returns true if any request is pending.
    pub fn has_waiters(&self) -> bool {
        self.pending > 0
    }

    /// Returns true if any other query has a pending request.
    pub fn are_others_waiting(&self, query: QueryId) -> bool {
        self.pending > self.queries.get(&query).map_or(0, |state| state.pending.len())
    }

    /// Returns true if the query must wait for others to release memory.
    pub fn is_blocked_on_memory(&self, query: QueryId) -> bool {
        self.queries.get(&query).is_some_and(|state| !self.has_memory(self.share(), query, state))
    }

    /// Returns the number of time slices that have run on the memory reserve. Waiting queries use it to tell progress from a deadlock.
    pub fn reserve_slices(&self) -> u64 {
        self.reserve_slices
    }

    /// Returns true if the query may take more memory. `share` is the number of bytes that one query may currently hold in the shared pool.
    fn has_memory(&self, share: u64, query: QueryId, state: &ScheduledQueryState) -> bool {
        if self.is_borrower(query) {
            return true;
        }
        let is_large = self.reserve_holder == Some(query);
        if state.bytes_needed == 0 {
            return is_large || state.held <= share;
        }
        let is_small = state.held + state.bytes_needed <= share;
        (is_large || is_small || state.kind == QueryOrigin::Tail) && self.held + state.bytes_needed <= self.limits.bytes
    }

    /// Returns true if any query is waiting for memory.
    pub fn has_memory_waiters(&self) -> bool {
        let share = self.share();
        self.queries.iter().any(|(number, state)| !state.pending.is_empty() && !self.has_memory(share, *number, state))
    }

    /// Returns the number of bytes that one query may currently hold in the shared memory pool.
    fn share(&self) -> u64 {
        self.pool_size().saturating_sub(self.pool_used()) / SHARE_DIVISOR
    }

    /// Returns the size of the memory pool that all queries share: the total, less the reserve for one large query.
    fn pool_size(&self) -> u64 {
        self.limits.bytes - self.limits.query_bytes_max()
    }

    /// Returns the memory held by all queries except the holder of the reserve and the borrower.
    fn pool_used(&self) -> u64 {
        self.held - self.reserve_holder.iter().chain(&self.borrower).map(|large| self.held_by(*large)).sum::<u64>()
    }

    /// Makes the memory reserve available again once the large query that uses it has finished and its remaining memory fits in the shared
    /// pool.
    fn release_reserve(&mut self) {
        let Some(state) = self.reserve_holder.and_then(|large| self.queries.get(&large)) else { return };
        if state.kind == QueryOrigin::Tail && state.held <= self.share().saturating_sub(state.held / SHARE_DIVISOR) {
            self.reserve_holder = self.borrower.take();
        }
    }

    /// Grants the next request, if any. Call this until it returns `None`. A grant of a worker slot includes the number of microseconds
    /// that the slice may run while others wait.
    pub fn grant(&mut self) -> Option<(SchedulerTicket, Option<u64>)> {
        if self.pending == 0 {
            return None;
        }
        self.admit_queries();
        self.assign_reserve();
        let (ticket, reason, number) = self.choose()?;
        let state = self.queries.get_mut(&number)?;
        self.pending -= usize::from(state.pending.remove(ticket));
        state.bytes_needed = 0;
        if reason == WaitReason::Admission {
            return Some((ticket, None));
        }
        self.slices_granted += 1;
        self.reserve_slices += u64::from([self.reserve_holder, self.borrower].contains(&Some(number)));
        state.active += 1;
        self.active.insert(ticket, number);
        Some((ticket, Some(state.cpu_micros.max(FIRST_CLASS_MICROS))))
    }

    /// Picks the highest-priority request that can be granted.
    fn choose(&self) -> Option<(SchedulerTicket, WaitReason, QueryId)> {
        let share = self.share();
        let may = |(number, state): &(&QueryId, &ScheduledQueryState)| {
            state.is_running && self.has_memory(share, **number, state)
        };
        let all = self.queries.iter().filter(may).flat_map(|(number, state)| {
            state.pending.first().map(move |(ticket, reason)| (state.class(), ticket, reason, *number))
        });
        let free = |class: u32| {
            let worker_slots = self.limits.worker_slots + usize::from(class < SHORT_QUERY_CLASS);
            self.active.len() < worker_slots
        };
        let granted = all.filter(|(class, _, reason, _)| *reason == WaitReason::Admission || free(*class));
        let oldest = self.slices_granted % OLDEST_EVERY == OLDEST_EVERY - 1;
        let key = |(class, ticket, reason, _): &(u32, SchedulerTicket, WaitReason, QueryId)| {
            let class = if oldest { 0 } else { *class };
            (*reason != WaitReason::Admission, class, *reason == WaitReason::Start && !oldest, *ticket)
        };
        granted.min_by_key(key).map(|(_, ticket, reason, number)| (ticket, reason, number))
    }

    /// Admits queued client queries, least CPU time first. At the limit of running queries, makes space by suspending one that is blocked
    /// on memory or has used far more CPU time.
    fn admit_queries(&mut self) {
        loop {
            let share = self.share();
            let has_memory = |number: &QueryId, state: &ScheduledQueryState| self.has_memory(share, *number, state);
            let clients = || self.queries.iter().filter(|(_, state)| state.kind == QueryOrigin::Client);
            if clients().all(|(_, state)| state.is_running || state.pending.is_empty()) {
                return;
            }
            let full = clients().filter(|(_, state)| state.is_running).count() >= self.limits.running;
            let waits = clients().filter(|(number, state)| {
                !state.is_running && !state.pending.is_empty() && (!full || has_memory(number, state))
            });
            let next = waits.map(|(number, state)| (state.class(), *number)).min();
            let Some((class, next)) = next else { return };
            if full {
                let can_suspend = |(number, state): &(&QueryId, &ScheduledQueryState)| {
                    state.is_running && (!has_memory(number, state) || state.class() >= SUSPEND_CLASS.max(class + 2))
                };
                let heaviest = clients().filter(can_suspend).map(|(number, state)| (state.class(), *number)).max();
                let Some((_, heaviest)) = heaviest else { return };
                self.set_running(heaviest, false);
            }
            self.set_running(next, true);
        }
    }

    fn set_running(&mut self, query: QueryId, runs: bool) {
        if let Some(state) = self.queries.get_mut(&query) {
            state.is_running = runs;
        }
    }

    /// Gives the reserve to the query that has waited longest for memory. If a client's query has it, which may wait for other nodes,
    /// chooses a borrower instead.
    fn assign_reserve(&mut self) {
        let holder = self.reserve_holder.and_then(|holder| self.queries.get(&holder));
        if self.borrower.is_some() || holder.is_some_and(|holder| holder.kind != QueryOrigin::Client) {
            return;
        }
        let (share, is_free) = (self.share(), holder.is_none());
        let lacks = self.queries.iter().filter(|(number, state)| {
            let may =
                if is_free { state.kind != QueryOrigin::Tail } else { state.kind == QueryOrigin::PeerAggregation };
            state.is_running && may && !self.has_memory(share, **number, state)
        });
        let waiting = lacks.filter_map(|(number, state)| Some((state.pending.first().min()?.0, *number)));
        let next = waiting.min().map(|(_, number)| number);
        if is_free {
            self.reserve_holder = next;
            if next.is_some() {
                self.assign_reserve();
            }
        } else {
            self.borrower = next;
        }
    }

    /// Returns the lowest priority class (least CPU time used) among the queries that are waiting only for a worker slot.
    pub fn lowest_waiting_class(&self) -> Option<u32> {
        let share = self.share();
        let may = |(number, state): &(&QueryId, &ScheduledQueryState)| {
            state.pending.needs_worker_slot() && state.is_running && self.has_memory(share, **number, state)
        };
        self.queries.iter().filter(may).map(|(_, state)| state.class()).min()
    }

    /// Returns a running time slice to preempt for a waiting query of priority class `class`: one whose query has used far more CPU time,
    /// if any.
    pub fn slice_to_preempt(&self, class: u32) -> Option<SchedulerTicket> {
        let heavier = self.active.iter().filter_map(|(ticket, number)| {
            let of = self.queries.get(number).map_or(0, ScheduledQueryState::class);
            (of >= class + 2).then_some((of, *ticket))
        });
        heavier.max().map(|(_, ticket)| ticket)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;
    const BOUNDS: SchedulerLimits = SchedulerLimits { worker_slots: 2, running: 4, bytes: 128 * MIB };

    /// Requests a worker slot and returns the ticket if it is granted.
    fn try_start(scheduler: &mut QueryScheduler, query: QueryId) -> Option<SchedulerTicket> {
        let ticket = scheduler.request(query, WaitReason::Start);
        let given = std::iter::from_fn(|| scheduler.grant()).any(|(given, _)| given == ticket);
        given.then_some(ticket)
    }

    /// Opens a query that has used `millis` of CPU time.
    fn query_with_cpu_time(scheduler: &mut QueryScheduler, millis: u64) -> QueryId {
        let query = scheduler.open(QueryOrigin::Client);
        let ticket = try_start(scheduler, query).unwrap();
        scheduler.end_slice(ticket, millis * 1_000);
        query
    }

    #[test]
    fn a_short_query_goes_first_and_gets_an_extra_worker_slot() {
        let mut scheduler = QueryScheduler::new(BOUNDS);
        let heavy: Vec<QueryId> = (0..4).map(|_| query_with_cpu_time(&mut scheduler, 500)).collect();
        let active = [try_start(&mut scheduler, heavy[0]).unwrap(), try_start(&mut scheduler, heavy[1]).unwrap()];
        assert_eq!(try_start(&mut scheduler, heavy[2]), None);
        let same = scheduler.lowest_waiting_class().unwrap();
        assert!(scheduler.slice_to_preempt(same).is_none());
        let light = scheduler.open(QueryOrigin::Client);
        let beside = try_start(&mut scheduler, light).unwrap();
        assert_eq!(scheduler.clients(), (4, 1), "one long query is suspended");
        let next = scheduler.request(light, WaitReason::Start);
        assert_eq!(scheduler.grant(), None);
        let least = scheduler.lowest_waiting_class().unwrap();
        assert!(scheduler.slice_to_preempt(least).is_some_and(|ticket| active.contains(&ticket)));
        scheduler.end_slice(active[0], 4_000);
        assert_eq!(scheduler.grant(), Some((next, Some(FIRST_CLASS_MICROS))));
        scheduler.end_slice(beside, 10);
        scheduler.end_slice(next, 10);
        scheduler.close(light);
        assert!(scheduler.grant().is_some(), "the query that waited for a worker slot continues");
        scheduler.request(heavy[3], WaitReason::Admission);
        assert!(scheduler.grant().is_some(), "the suspended query continues");
        assert_eq!(scheduler.clients(), (4, 0));
    }

    #[test]
    fn a_query_does_not_count_its_own_requests_as_other_waiters() {
        let mut scheduler = QueryScheduler::new(SchedulerLimits { worker_slots: 1, running: 4, bytes: 1 << 30 });
        let (one, other) = (scheduler.open(QueryOrigin::Client), scheduler.open(QueryOrigin::Peer));
        scheduler.request(one, WaitReason::Start);
        scheduler.request(one, WaitReason::Resume);
        assert!(!scheduler.are_others_waiting(one) && scheduler.are_others_waiting(other));
        let ticket = scheduler.request(other, WaitReason::Admission);
        assert!(scheduler.are_others_waiting(one));
        scheduler.withdraw(other, ticket);
        assert!(!scheduler.are_others_waiting(one));
    }

    #[test]
    fn the_longest_waiting_query_does_not_starve() {
        let mut scheduler = QueryScheduler::new(SchedulerLimits { worker_slots: 1, ..BOUNDS });
        let heavy = query_with_cpu_time(&mut scheduler, 5_000);
        let light = [query_with_cpu_time(&mut scheduler, 20), query_with_cpu_time(&mut scheduler, 20)];
        let mut active = try_start(&mut scheduler, light[0]).unwrap();
        let waits = scheduler.request(heavy, WaitReason::Start);
        let round = (0..20).position(|round| {
            scheduler.request(light[round % 2], WaitReason::Start);
            scheduler.end_slice(active, 0);
            active = scheduler.grant().unwrap().0;
            active == waits
        });
        assert!(round.is_some_and(|round| round < OLDEST_EVERY as usize), "{round:?}");
    }

    #[test]
    fn a_large_query_uses_the_reserve_and_leaves_memory_for_small_ones() {
        let mut scheduler = QueryScheduler::new(BOUNDS);
        assert_eq!(BOUNDS.query_bytes_max(), QUERY_BYTES_MAX as u64);
        let [large, other] = [(); 2].map(|()| scheduler.open(QueryOrigin::Client));
        scheduler.adjust_memory(large, 60 * MIB, 0);
        scheduler.adjust_memory(other, 20 * MIB, 0);
        let first = try_start(&mut scheduler, large).unwrap();
        assert_eq!(try_start(&mut scheduler, other), None);
        assert!(
            scheduler.is_blocked_on_memory(other)
                && scheduler.has_memory_waiters()
                && !scheduler.is_blocked_on_memory(large)
        );
        let small = scheduler.open(QueryOrigin::Client);
        scheduler.adjust_memory(small, MIB, 0);
        assert!(try_start(&mut scheduler, small).is_some());
        scheduler.end_slice(first, 1);
        scheduler.mark_finished(large);
        assert_eq!(scheduler.grant(), None, "the unsent response still holds the reserve");
        scheduler.adjust_memory(large, 0, 57 * MIB);
        assert!(scheduler.grant().is_some(), "the remainder fits in the shared pool");
        scheduler.close(large);
        scheduler.close(other);
        assert_eq!(scheduler.held(), MIB);
    }

    #[test]
    fn an_aggregation_of_another_node_does_not_wait_for_a_client_query() {
        let mut scheduler = QueryScheduler::new(BOUNDS);
        let [own, small] = [(); 2].map(|()| scheduler.open(QueryOrigin::Client));
        let [first, second] = [(); 2].map(|()| scheduler.open(QueryOrigin::PeerAggregation));
        assert!(scheduler.try_reserve(own, 60 * MIB));
        assert!(scheduler.try_reserve(first, 20 * MIB) && scheduler.try_reserve(second, 20 * MIB));
        assert!(try_start(&mut scheduler, first).is_some() && try_start(&mut scheduler, second).is_none());
        assert!(scheduler.try_reserve(first, 24 * MIB) && !scheduler.try_reserve(first, MIB));
        assert!(!scheduler.is_blocked_on_memory(first) && scheduler.try_reserve(small, MIB));
        assert!(!scheduler.try_reserve(small, 4 * MIB) && scheduler.is_blocked_on_memory(small));
        scheduler.close(first);
        assert!(scheduler.grant().is_some() && scheduler.is_borrower(second) && !scheduler.is_blocked_on_memory(small));
        scheduler.close(own);
        assert_eq!((scheduler.reserve_holder, scheduler.borrower), (Some(second), None));
    }

    #[test]
    fn a_tail_never_uses_the_reserve() {
        let mut scheduler = QueryScheduler::new(BOUNDS);
        let tail = scheduler.open(QueryOrigin::Tail);
        scheduler.adjust_memory(tail, 20 * MIB, 0);
        assert_eq!(try_start(&mut scheduler, tail), None);
        scheduler.adjust_memory(tail, 0, 20 * MIB);
        assert!(scheduler.grant().is_some());
    }

    #[test]
    fn a_read_that_does_not_fit_is_retried_once_the_reserve_is_free() {
        let mut scheduler = QueryScheduler::new(BOUNDS);
        let [first, second, third] = [(); 3].map(|()| scheduler.open(QueryOrigin::Client));
        assert!((0..13).all(|_| scheduler.try_reserve(first, 4 * MIB)), "the first query ends up using the reserve");
        assert!((0..12).all(|_| scheduler.try_reserve(second, 4 * MIB)));
        assert!(
            !scheduler.try_reserve(second, 4 * MIB) && scheduler.is_blocked_on_memory(second),
            "the rest of the pool is kept for small queries"
        );
        assert!(scheduler.try_reserve(third, MIB) && !scheduler.is_blocked_on_memory(third));
        let again = scheduler.request(second, WaitReason::Admission);
        assert_eq!(scheduler.grant(), None);
        scheduler.close(first);
        assert_eq!(scheduler.grant(), Some((again, None)));
        assert!(scheduler.try_reserve(second, 4 * MIB));
    }

    #[derive(Clone, Copy, Debug)]
    struct ReadWorkload {
        at_once: usize,
        slices: u64,
        /// The bytes that each read produces per time slice.
        bytes: u64,
        millis: u64,
    }

    fn arb_queries() -> impl Strategy<Value = Vec<ReadWorkload>> {
        let bytes = prop_oneof![0..MIB, 0..4 * MIB, Just(4 * MIB)];
        let reads = (1_usize..9, 0_u64..12, bytes, prop_oneof![Just(1_u64), 1_u64..200]);
        let reads = reads.prop_map(|(at_once, scheduler, bytes, millis)| ReadWorkload {
            at_once,
            slices: scheduler,
            bytes,
            millis,
        });
        prop::collection::vec(reads, 1..24)
    }

    proptest! {
        /// For any workload, every query finishes or hits the per-query memory limit, and total memory stays within the limit.
        #[test]
        fn all_queries_finish_within_the_memory_limit(queries in arb_queries(), running in 1_usize..6, scarce: bool) {
            let bytes = if scarce { 16 * MIB } else { BOUNDS.bytes };
            let mut scheduler = QueryScheduler::new(SchedulerLimits { running, bytes, ..BOUNDS });
            // For each pending read: its query, its workload and its remaining time slices.
            let mut waiting: BTreeMap<SchedulerTicket, (QueryId, ReadWorkload, u64)> = BTreeMap::new();
            for reads in queries {
                let query = scheduler.open(QueryOrigin::Client);
                let request = (0..reads.at_once).map(|_| (scheduler.request(query, WaitReason::Start), (query, reads, reads.slices)));
                waiting.extend(request);
            }
            let mut active = VecDeque::new();
            while !waiting.is_empty() {
                while let Some((ticket, _)) = scheduler.grant() {
                    active.push_back(ticket);
                }
                prop_assert!(scheduler.clients().0 <= running && active.len() <= BOUNDS.worker_slots + 1);
                let ticket = active.pop_front();
                prop_assert!(ticket.is_some(), "the scheduler is deadlocked: {scheduler:?}");
                let ticket = ticket.unwrap();
                let read = waiting.remove(&ticket);
                scheduler.end_slice(ticket, read.map_or(0, |(_, reads, _)| reads.millis * 1_000));
                let Some((query, reads, left)) = read else { continue };
                let is_refused = scheduler.held_by(query) + reads.bytes > scheduler.limits().query_bytes_max();
                if left > 0 && !is_refused {
                    let fits = scheduler.try_reserve(query, reads.bytes);
                    prop_assert!(scheduler.held() <= bytes);
                    waiting.insert(scheduler.request(query, WaitReason::Start), (query, reads, left - u64::from(fits)));
                } else if is_refused || waiting.values().all(|(of, ..)| *of != query) {
                    waiting.retain(|_, (of, ..)| *of != query);
                    scheduler.close(query);
                }
            }
            prop_assert_eq!(scheduler.held(), 0);
        }
    }
}
