//! The query scheduler, which shares a node's worker threads and query memory among queries. It does no I/O and has no clock.
//!
//! Queries that have used the least CPU time go first, so a short query does not wait behind long ones. Every eighth time slice goes to the
//! longest-waiting query, so long queries do not starve.
//!
//! Query memory is a shared pool and a reserve. A query may take an eighth of what other queries leave of the pool. One large query at a
//! time may use the reserve, so it can always finish. A query at its memory limit is not scheduled.
//!
//! The size of a read is known only when it completes, and several reads may be in flight. A result that does not fit is discarded and read
//! again later, so total memory stays within the limit.
//!
//! The number of running client queries is limited. A long-running query is suspended in favor of a short one, and resumes later.

use std::collections::{BTreeMap, VecDeque};

use millpond_base::limits::QUERY_BYTES_MAX;

/// A query's share is the free part of the shared pool divided by this.
const SHARE: u64 = 8;
/// Queries may exceed their share until this many quarters of the shared pool are in use. The rest is kept for small queries.
const EXCESS_QUARTERS: u64 = 3;
/// One in this many time slices goes to the longest-waiting query.
const OLDEST_EVERY: u64 = 8;
/// The CPU time at which the first priority class ends, in microseconds. The threshold doubles with each class.
const FIRST_CLASS_MICROS: u64 = 4_000;
/// Queries below this class (16 ms) may use one extra worker slot.
const LIGHT: u32 = 3;
/// From this class (64 ms) on, a running query is suspended in favor of one that has used a quarter of its CPU time.
const GIVES_WAY: u32 = 5;

/// The resources that the scheduler shares among queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The number of worker slots, excluding the extra slot for short queries.
    pub places: usize,
    /// The maximum number of running client queries.
    pub running: usize,
    /// The total memory for all queries.
    pub bytes: u64,
}

impl Bounds {
    /// Returns the per-query memory limit.
    pub fn most(&self) -> u64 {
        (QUERY_BYTES_MAX as u64).min(self.bytes / 4 * 3)
    }
}

/// The origin of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A query from a client of this node. Only these count against the limit of running queries.
    Client,
    /// A read for another node, which has already admitted the query.
    Peer,
    /// A tail. It never finishes, so it may not use the memory reserve.
    Tail,
}

/// Identifies a query in the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Number(pub u64);

/// Identifies one scheduling request. Lower values are older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The reason why a query waits for the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wish {
    /// Needs to be admitted as a running query, but needs no worker slot.
    Leave,
    /// Needs a worker slot for new work.
    Begin,
    /// Needs a worker slot to resume paused work. This has priority over new work in the same class, because it already holds memory.
    GoOn,
}

#[derive(Debug)]
struct Known {
    kind: Kind,
    /// Whether the query is admitted. Always true except for client queries.
    runs: bool,
    /// The CPU time used so far, in microseconds.
    spent: u64,
    /// The number of active time slices.
    at_work: u64,
    held: u64,
    /// The size in bytes of the last result that had to be discarded. Reset to zero when the query may read again.
    lacks: u64,
    wishes: Wishes,
}

/// A query's pending requests by reason, oldest first.
#[derive(Debug, Default)]
struct Wishes {
    leave: VecDeque<Ticket>,
    go_on: VecDeque<Ticket>,
    begin: VecDeque<Ticket>,
}

impl Wishes {
    fn of(&mut self, wish: Wish) -> &mut VecDeque<Ticket> {
        match wish {
            Wish::Leave => &mut self.leave,
            Wish::GoOn => &mut self.go_on,
            Wish::Begin => &mut self.begin,
        }
    }

    /// Returns the oldest request for each reason.
    fn first(&self) -> impl Iterator<Item = (Ticket, Wish)> {
        let first = |wishes: &VecDeque<Ticket>, wish| wishes.front().map(|ticket| (*ticket, wish));
        let (leave, go_on) = (first(&self.leave, Wish::Leave), first(&self.go_on, Wish::GoOn));
        [leave, go_on, first(&self.begin, Wish::Begin)].into_iter().flatten()
    }

    fn len(&self) -> usize {
        self.leave.len() + self.go_on.len() + self.begin.len()
    }

    fn is_empty(&self) -> bool {
        self.leave.is_empty() && !self.are_for_places()
    }

    fn are_for_places(&self) -> bool {
        !(self.go_on.is_empty() && self.begin.is_empty())
    }

    fn remove(&mut self, ticket: Ticket) -> bool {
        for wishes in [&mut self.leave, &mut self.go_on, &mut self.begin] {
            if let Ok(at) = wishes.binary_search(&ticket) {
                wishes.remove(at);
                return true;
            }
        }
        false
    }
}

impl Known {
    /// Returns the priority class, which grows logarithmically with CPU time. Active slices count from their start, so that one query
    /// cannot take all worker slots before any of its slices ends.
    fn class(&self) -> u32 {
        u64::BITS - (self.spent / FIRST_CLASS_MICROS + self.at_work).leading_zeros()
    }
}

/// The scheduling state of a node's queries.
#[derive(Debug)]
pub struct Turns {
    bounds: Bounds,
    queries: BTreeMap<Number, Known>,
    /// The active time slices and their queries.
    at_work: BTreeMap<Ticket, Number>,
    /// The query that may use the memory reserve.
    large: Option<Number>,
    /// The total memory held by all queries.
    held: u64,
    /// The total number of pending requests.
    wishes: usize,
    numbered: u64,
    given: u64,
}

impl Turns {
    pub fn new(bounds: Bounds) -> Self {
        let (queries, at_work) = (BTreeMap::new(), BTreeMap::new());
        Self { bounds, queries, at_work, large: None, held: 0, wishes: 0, numbered: 0, given: 0 }
    }

    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn number(&mut self) -> u64 {
        self.numbered += 1;
        self.numbered
    }

    /// Registers a query.
    pub fn open(&mut self, kind: Kind) -> Number {
        let number = Number(self.number());
        let runs = kind != Kind::Client;
        let known = Known { kind, runs, spent: 0, at_work: 0, held: 0, lacks: 0, wishes: Wishes::default() };
        self.queries.insert(number, known);
        number
    }

    /// Removes a query and releases its memory.
    pub fn close(&mut self, query: Number) {
        if let Some(known) = self.queries.remove(&query) {
            self.held -= known.held;
            self.wishes -= known.wishes.len();
        }
        self.large = self.large.filter(|large| *large != query);
    }

    /// Marks a client query as finished. It no longer counts as running, but holds the memory of its unsent response.
    pub fn answered(&mut self, query: Number) {
        if let Some(known) = self.queries.get_mut(&query) {
            (known.kind, known.runs) = (Kind::Tail, true);
            self.step_down();
        }
    }

    /// Returns the number of running and queued client queries.
    pub fn clients(&self) -> (usize, usize) {
        let clients = self.queries.values().filter(|query| query.kind == Kind::Client);
        clients.fold((0, 0), |(run, wait), query| if query.runs { (run + 1, wait) } else { (run, wait + 1) })
    }

    /// Queues a scheduling request for a query.
    pub fn ask(&mut self, query: Number, wish: Wish) -> Ticket {
        let ticket = Ticket(self.number());
        if let Some(known) = self.queries.get_mut(&query) {
            known.wishes.of(wish).push_back(ticket);
            self.wishes += 1;
        }
        ticket
    }

    /// Cancels a pending request.
    pub fn withdraw(&mut self, query: Number, ticket: Ticket) {
        let known = self.queries.get_mut(&query);
        self.wishes -= usize::from(known.is_some_and(|known| known.wishes.remove(ticket)));
    }

    /// Ends a time slice and charges its duration to the query.
    pub fn end(&mut self, ticket: Ticket, micros: u64) {
        let known = self.at_work.remove(&ticket).and_then(|query| self.queries.get_mut(&query));
        if let Some(known) = known {
            known.at_work -= 1;
            known.spent = known.spent.saturating_add(micros);
        }
    }

    /// Subtracts time spent waiting for new records from the query's CPU time.
    pub fn rested(&mut self, query: Number, micros: u64) {
        if let Some(known) = self.queries.get_mut(&query) {
            known.spent = known.spent.saturating_sub(micros);
        }
    }

    /// Tries to reserve `more` bytes for data that a query has read. If this returns false, the query must discard the data, and is not
    /// scheduled until the data fits.
    #[must_use]
    pub fn take(&mut self, query: Number, more: u64) -> bool {
        let (part, common) = (self.part(), self.common());
        let beside = self.beside_large();
        let Some(known) = self.queries.get_mut(&query) else { return true };
        let is_small = known.held + more <= part || beside + more <= common / 4 * EXCESS_QUARTERS;
        if !is_small && self.large.is_none() && known.kind != Kind::Tail {
            self.large = Some(query);
        }
        let may = is_small || known.kind == Kind::Tail || self.large == Some(query);
        let fits = may && self.held + more <= self.bounds.bytes;
        if fits {
            self.hold(query, more, 0);
        } else {
            known.lacks = more;
        }
        fits
    }

    /// Adjusts a query's memory without checking limits.
    pub fn hold(&mut self, query: Number, more: u64, less: u64) {
        if let Some(known) = self.queries.get_mut(&query) {
            let held = known.held.saturating_add(more).saturating_sub(less);
            self.held = self.held - known.held + held;
            known.held = held;
            self.step_down();
        }
    }

    /// Returns the bytes held by a query.
    pub fn held_by(&self, query: Number) -> u64 {
        self.queries.get(&query).map_or(0, |known| known.held)
    }

    /// Returns the bytes held by all queries.
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Returns true if any request is pending.
    pub fn are_wished_for(&self) -> bool {
        self.wishes > 0
    }

    /// Returns true if any other query has a pending request.
    pub fn do_others_wish(&self, query: Number) -> bool {
        self.wishes > self.queries.get(&query).map_or(0, |known| known.wishes.len())
    }

    /// Returns true if the query must wait for others to release memory.
    pub fn lacks_room(&self, query: Number) -> bool {
        self.queries.get(&query).is_some_and(|known| !self.has_room(self.part(), query, known))
    }

    /// Returns true if the query may take more memory, given the current share `part`.
    fn has_room(&self, part: u64, query: Number, known: &Known) -> bool {
        let is_large = self.large == Some(query);
        if known.lacks == 0 {
            return is_large || known.held <= part;
        }
        (is_large || known.kind == Kind::Tail) && self.held + known.lacks <= self.bounds.bytes
    }

    /// Returns true if any query is waiting for memory.
    pub fn is_short(&self) -> bool {
        let part = self.part();
        self.queries.iter().any(|(number, known)| !known.wishes.is_empty() && !self.has_room(part, *number, known))
    }

    /// Returns the current per-query share of the shared pool.
    fn part(&self) -> u64 {
        self.common().saturating_sub(self.beside_large()) / SHARE
    }

    /// Returns the size of the shared pool.
    fn common(&self) -> u64 {
        self.bounds.bytes - self.bounds.most()
    }

    /// Returns the memory held by all queries except the one that uses the reserve.
    fn beside_large(&self) -> u64 {
        self.held - self.large.map_or(0, |large| self.held_by(large))
    }

    /// Frees the reserve once its query has finished and its remaining memory fits in the shared pool.
    fn step_down(&mut self) {
        let Some(known) = self.large.and_then(|large| self.queries.get(&large)) else { return };
        if known.kind == Kind::Tail && known.held <= self.part().saturating_sub(known.held / SHARE) {
            self.large = None;
        }
    }

    /// Grants the next request, if any. Call this until it returns `None`. A grant of a worker slot includes the number of microseconds
    /// that the slice may run while others wait.
    pub fn give(&mut self) -> Option<(Ticket, Option<u64>)> {
        if self.wishes == 0 {
            return None;
        }
        self.let_run();
        self.let_be_large();
        let (ticket, wish, number) = self.choose()?;
        let known = self.queries.get_mut(&number)?;
        self.wishes -= usize::from(known.wishes.remove(ticket));
        known.lacks = 0;
        if wish == Wish::Leave {
            return Some((ticket, None));
        }
        self.given += 1;
        known.at_work += 1;
        self.at_work.insert(ticket, number);
        Some((ticket, Some(known.spent.max(FIRST_CLASS_MICROS))))
    }

    /// Picks the highest-priority request that can be granted.
    fn choose(&self) -> Option<(Ticket, Wish, Number)> {
        let part = self.part();
        let may = |(number, known): &(&Number, &Known)| known.runs && self.has_room(part, **number, known);
        let all = self.queries.iter().filter(may).flat_map(|(number, known)| {
            known.wishes.first().map(move |(ticket, wish)| (known.class(), ticket, wish, *number))
        });
        let free = |class: u32| {
            let places = self.bounds.places + usize::from(class < LIGHT);
            self.at_work.len() < places
        };
        let granted = all.filter(|(class, _, wish, _)| *wish == Wish::Leave || free(*class));
        let oldest = self.given % OLDEST_EVERY == OLDEST_EVERY - 1;
        let key = |(class, ticket, wish, _): &(u32, Ticket, Wish, Number)| {
            let class = if oldest { 0 } else { *class };
            (*wish != Wish::Leave, class, *wish == Wish::Begin && !oldest, *ticket)
        };
        granted.min_by_key(key).map(|(_, ticket, wish, number)| (ticket, wish, number))
    }

    /// Admits queued client queries, least CPU time first. At the limit of running queries, makes space by suspending one that is blocked
    /// on memory or has used far more CPU time.
    fn let_run(&mut self) {
        loop {
            let part = self.part();
            let has_room = |number: &Number, known: &Known| self.has_room(part, *number, known);
            let clients = || self.queries.iter().filter(|(_, known)| known.kind == Kind::Client);
            if clients().all(|(_, known)| known.runs || known.wishes.is_empty()) {
                return;
            }
            let full = clients().filter(|(_, known)| known.runs).count() >= self.bounds.running;
            let waits = clients().filter(|(number, known)| {
                !known.runs && !known.wishes.is_empty() && (!full || has_room(number, known))
            });
            let next = waits.map(|(number, known)| (known.class(), *number)).min();
            let Some((class, next)) = next else { return };
            if full {
                let gives_way = |(number, known): &(&Number, &Known)| {
                    known.runs && (!has_room(number, known) || known.class() >= GIVES_WAY.max(class + 2))
                };
                let heaviest = clients().filter(gives_way).map(|(number, known)| (known.class(), *number)).max();
                let Some((_, heaviest)) = heaviest else { return };
                self.set_running(heaviest, false);
            }
            self.set_running(next, true);
        }
    }

    fn set_running(&mut self, query: Number, runs: bool) {
        if let Some(known) = self.queries.get_mut(&query) {
            known.runs = runs;
        }
    }

    /// If the reserve is free, assigns it to the query that has waited longest for memory.
    fn let_be_large(&mut self) {
        if self.large.is_some() {
            return;
        }
        let part = self.part();
        let lacks = self
            .queries
            .iter()
            .filter(|(number, known)| known.runs && known.kind != Kind::Tail && !self.has_room(part, **number, known));
        let waiting = lacks.filter_map(|(number, known)| Some((known.wishes.first().min()?.0, *number)));
        self.large = waiting.min().map(|(_, number)| number);
    }

    /// Returns the lowest class among the queries that are waiting only for a worker slot.
    pub fn least_waiting(&self) -> Option<u32> {
        let part = self.part();
        let may = |(number, known): &(&Number, &Known)| {
            known.wishes.are_for_places() && known.runs && self.has_room(part, **number, known)
        };
        self.queries.iter().filter(may).map(|(_, known)| known.class()).min()
    }

    /// Returns the time slice to preempt for a waiting query of `class`: one whose query has used far more CPU time, if any.
    pub fn in_the_way(&self, class: u32) -> Option<Ticket> {
        let heavier = self.at_work.iter().filter_map(|(ticket, number)| {
            let of = self.queries.get(number).map_or(0, Known::class);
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
    const BOUNDS: Bounds = Bounds { places: 2, running: 4, bytes: 128 * MIB };

    /// Requests a worker slot and returns the ticket if it is granted.
    fn begins(turns: &mut Turns, query: Number) -> Option<Ticket> {
        let ticket = turns.ask(query, Wish::Begin);
        let given = std::iter::from_fn(|| turns.give()).any(|(given, _)| given == ticket);
        given.then_some(ticket)
    }

    /// Opens a query that has used `millis` of CPU time.
    fn having_had(turns: &mut Turns, millis: u64) -> Number {
        let query = turns.open(Kind::Client);
        let ticket = begins(turns, query).unwrap();
        turns.end(ticket, millis * 1_000);
        query
    }

    #[test]
    fn a_short_query_goes_first_and_gets_an_extra_worker_slot() {
        let mut turns = Turns::new(BOUNDS);
        let heavy: Vec<Number> = (0..4).map(|_| having_had(&mut turns, 500)).collect();
        let at_work = [begins(&mut turns, heavy[0]).unwrap(), begins(&mut turns, heavy[1]).unwrap()];
        assert_eq!(begins(&mut turns, heavy[2]), None);
        let same = turns.least_waiting().unwrap();
        assert!(turns.in_the_way(same).is_none());
        let light = turns.open(Kind::Client);
        let beside = begins(&mut turns, light).unwrap();
        assert_eq!(turns.clients(), (4, 1), "one long query is suspended");
        let next = turns.ask(light, Wish::Begin);
        assert_eq!(turns.give(), None);
        let least = turns.least_waiting().unwrap();
        assert!(turns.in_the_way(least).is_some_and(|ticket| at_work.contains(&ticket)));
        turns.end(at_work[0], 4_000);
        assert_eq!(turns.give(), Some((next, Some(FIRST_CLASS_MICROS))));
        turns.end(beside, 10);
        turns.end(next, 10);
        turns.close(light);
        assert!(turns.give().is_some(), "the query that waited for a worker slot continues");
        turns.ask(heavy[3], Wish::Leave);
        assert!(turns.give().is_some(), "the suspended query continues");
        assert_eq!(turns.clients(), (4, 0));
    }

    #[test]
    fn a_query_does_not_count_its_own_requests_as_other_waiters() {
        let mut turns = Turns::new(Bounds { places: 1, running: 4, bytes: 1 << 30 });
        let (one, other) = (turns.open(Kind::Client), turns.open(Kind::Peer));
        turns.ask(one, Wish::Begin);
        turns.ask(one, Wish::GoOn);
        assert!(!turns.do_others_wish(one) && turns.do_others_wish(other));
        let ticket = turns.ask(other, Wish::Leave);
        assert!(turns.do_others_wish(one));
        turns.withdraw(other, ticket);
        assert!(!turns.do_others_wish(one));
    }

    #[test]
    fn the_longest_waiting_query_does_not_starve() {
        let mut turns = Turns::new(Bounds { places: 1, ..BOUNDS });
        let heavy = having_had(&mut turns, 5_000);
        let light = [having_had(&mut turns, 20), having_had(&mut turns, 20)];
        let mut at_work = begins(&mut turns, light[0]).unwrap();
        let waits = turns.ask(heavy, Wish::Begin);
        let turn = (0..20).position(|turn| {
            turns.ask(light[turn % 2], Wish::Begin);
            turns.end(at_work, 0);
            at_work = turns.give().unwrap().0;
            at_work == waits
        });
        assert!(turn.is_some_and(|turn| turn < OLDEST_EVERY as usize), "{turn:?}");
    }

    #[test]
    fn a_large_query_uses_the_reserve_and_leaves_memory_for_small_ones() {
        let mut turns = Turns::new(BOUNDS);
        assert_eq!(BOUNDS.most(), QUERY_BYTES_MAX as u64);
        let [large, other] = [(); 2].map(|()| turns.open(Kind::Client));
        turns.hold(large, 60 * MIB, 0);
        turns.hold(other, 20 * MIB, 0);
        let first = begins(&mut turns, large).unwrap();
        assert_eq!(begins(&mut turns, other), None);
        assert!(turns.lacks_room(other) && turns.is_short() && !turns.lacks_room(large));
        let small = turns.open(Kind::Client);
        turns.hold(small, MIB, 0);
        assert!(begins(&mut turns, small).is_some());
        turns.end(first, 1);
        turns.answered(large);
        assert_eq!(turns.give(), None, "the unsent response still holds the reserve");
        turns.hold(large, 0, 57 * MIB);
        assert!(turns.give().is_some(), "the remainder fits in the shared pool");
        turns.close(large);
        turns.close(other);
        assert_eq!(turns.held(), MIB);
    }

    #[test]
    fn a_tail_never_uses_the_reserve() {
        let mut turns = Turns::new(BOUNDS);
        let tail = turns.open(Kind::Tail);
        turns.hold(tail, 20 * MIB, 0);
        assert_eq!(begins(&mut turns, tail), None);
        turns.hold(tail, 0, 20 * MIB);
        assert!(turns.give().is_some());
    }

    #[test]
    fn a_read_that_does_not_fit_is_retried_once_the_reserve_is_free() {
        let mut turns = Turns::new(BOUNDS);
        let [first, second, third] = [(); 3].map(|()| turns.open(Kind::Client));
        assert!((0..13).all(|_| turns.take(first, 4 * MIB)), "the first query ends up using the reserve");
        assert!((0..12).all(|_| turns.take(second, 4 * MIB)));
        assert!(
            !turns.take(second, 4 * MIB) && turns.lacks_room(second),
            "the rest of the pool is kept for small queries"
        );
        assert!(turns.take(third, MIB) && !turns.lacks_room(third));
        let again = turns.ask(second, Wish::Leave);
        assert_eq!(turns.give(), None);
        turns.close(first);
        assert_eq!(turns.give(), Some((again, None)));
        assert!(turns.take(second, 4 * MIB));
    }

    #[derive(Clone, Copy, Debug)]
    struct Reads {
        at_once: usize,
        turns: u64,
        /// The bytes that each read produces per time slice.
        bytes: u64,
        millis: u64,
    }

    fn arb_queries() -> impl Strategy<Value = Vec<Reads>> {
        let bytes = prop_oneof![0..MIB, 0..4 * MIB, Just(4 * MIB)];
        let reads = (1_usize..9, 0_u64..12, bytes, prop_oneof![Just(1_u64), 1_u64..200]);
        let reads = reads.prop_map(|(at_once, turns, bytes, millis)| Reads { at_once, turns, bytes, millis });
        prop::collection::vec(reads, 1..24)
    }

    proptest! {
        /// For any workload, every query finishes or hits the per-query memory limit, and total memory stays within the limit.
        #[test]
        fn all_queries_finish_within_the_memory_limit(queries in arb_queries(), running in 1_usize..6, scarce: bool) {
            let bytes = if scarce { 16 * MIB } else { BOUNDS.bytes };
            let mut turns = Turns::new(Bounds { running, bytes, ..BOUNDS });
            // For each pending read: its query, its workload and its remaining time slices.
            let mut waiting: BTreeMap<Ticket, (Number, Reads, u64)> = BTreeMap::new();
            for reads in queries {
                let query = turns.open(Kind::Client);
                let asked = (0..reads.at_once).map(|_| (turns.ask(query, Wish::Begin), (query, reads, reads.turns)));
                waiting.extend(asked);
            }
            let mut at_work = VecDeque::new();
            while !waiting.is_empty() {
                while let Some((ticket, _)) = turns.give() {
                    at_work.push_back(ticket);
                }
                prop_assert!(turns.clients().0 <= running && at_work.len() <= BOUNDS.places + 1);
                let ticket = at_work.pop_front();
                prop_assert!(ticket.is_some(), "the scheduler is deadlocked: {turns:?}");
                let ticket = ticket.unwrap();
                let read = waiting.remove(&ticket);
                turns.end(ticket, read.map_or(0, |(_, reads, _)| reads.millis * 1_000));
                let Some((query, reads, left)) = read else { continue };
                let is_refused = turns.held_by(query) + reads.bytes > turns.bounds().most();
                if left > 0 && !is_refused {
                    let fits = turns.take(query, reads.bytes);
                    prop_assert!(turns.held() <= bytes);
                    waiting.insert(turns.ask(query, Wish::Begin), (query, reads, left - u64::from(fits)));
                } else if is_refused || waiting.values().all(|(of, ..)| *of != query) {
                    waiting.retain(|_, (of, ..)| *of != query);
                    turns.close(query);
                }
            }
            prop_assert_eq!(turns.held(), 0);
        }
    }
}
