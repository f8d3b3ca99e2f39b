//! Whose turn it is: which query may work on the threads of a node, and which may take more of its memory.
//!
//! A query is known by the time it has had and by what it holds. Who has had little goes first, so that one of a few milliseconds
//! does not wait for those that run for a minute; every eighth turn goes to whoever waits longest, so that these come to an end as well.
//!
//! Memory has two parts. Of the common one a query may hold an eighth of what the others leave, so something is always left for
//! the next. The other is for one query at a time that needs more: it can end, whatever the others hold, and then makes
//! room for the next one. Who may hold no more gets no turn.
//!
//! How much a read brings is known when it is over, and several may be on their way. What then finds no room is forgotten, and read
//! again later: all together never hold more than there is.
//!
//! Of the queries that clients ask here so many run at once. One that has run for long gives way to one that has not, and
//! goes on later. This file does not know what a turn is spent on, nor what time it is.

use std::collections::{BTreeMap, VecDeque};

use crate::limits::QUERY_BYTES_MAX;

/// A query holds at most one part of so many of the common memory that is left.
const SHARE: u64 = 8;
/// So many quarters of the common memory are for what exceeds such a part while there is room; the rest is left for small ones.
const EXCESS_QUARTERS: u64 = 3;
/// One turn of so many goes to whoever waits longest.
const OLDEST_EVERY: u64 = 8;
/// The time that the first class ends with, in microseconds; each further class has twice as much.
const FIRST_CLASS_MICROS: u64 = 4_000;
/// Below this class, which is 16 ms, a query has a place of its own beside those at work.
const LIGHT: u32 = 3;
/// From this class on, which is 64 ms, a query that runs gives way to one of a quarter of its time.
const GIVES_WAY: u32 = 5;

/// What there is to share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Turns at work at once, beside one of a query that has had little.
    pub places: usize,
    /// Queries of clients that run at once.
    pub running: usize,
    /// Bytes that all of them hold together.
    pub bytes: u64,
}

impl Bounds {
    /// The most that one query may hold.
    pub fn most(&self) -> u64 {
        (QUERY_BYTES_MAX as u64).min(self.bytes / 4 * 3)
    }
}

/// Who asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A client of this node. So many of them run at once.
    Client,
    /// Another node, for a client of its own: it runs there.
    Peer,
    /// A tail. It has no end that could make room, so it never holds more than its part.
    Tail,
}

/// Tells a query from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Number(pub u64);

/// Tells one wish of a query from all others; the smaller, the older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// What a query waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wish {
    /// To go on elsewhere: it needs no place here, but must be one of those that run.
    Leave,
    /// A place for new work.
    Begin,
    /// A place for work that was interrupted, which goes before new work of its class: it holds what it had read.
    GoOn,
}

#[derive(Debug)]
struct Known {
    kind: Kind,
    /// Whether it is one of those that run; only those of clients are counted.
    runs: bool,
    /// Time at work so far, in microseconds.
    spent: u64,
    /// Turns at work.
    at_work: u64,
    held: u64,
    /// What it read last and had to forget, in bytes; zero once it may read again.
    lacks: u64,
    wishes: Wishes,
}

/// What a query waits for, of each kind the oldest first.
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

    /// The oldest of each kind.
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
    /// What it has had, in classes. A turn at work counts from its beginning: one query with many does not take all places while none
    /// of them is over.
    fn class(&self) -> u32 {
        u64::BITS - (self.spent / FIRST_CLASS_MICROS + self.at_work).leading_zeros()
    }
}

/// The queries of a node.
#[derive(Debug)]
pub struct Turns {
    bounds: Bounds,
    queries: BTreeMap<Number, Known>,
    /// Turns at work, and whose they are.
    at_work: BTreeMap<Ticket, Number>,
    /// The one that may hold more than its part.
    large: Option<Number>,
    /// What all queries hold.
    held: u64,
    /// Wishes of all queries.
    wishes: usize,
    numbered: u64,
    given: u64,
}

impl Turns {
    /// No queries yet.
    pub fn new(bounds: Bounds) -> Self {
        let (queries, at_work) = (BTreeMap::new(), BTreeMap::new());
        Self { bounds, queries, at_work, large: None, held: 0, wishes: 0, numbered: 0, given: 0 }
    }

    /// What there is to share.
    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn number(&mut self) -> u64 {
        self.numbered += 1;
        self.numbered
    }

    /// A query begins.
    pub fn open(&mut self, kind: Kind) -> Number {
        let number = Number(self.number());
        let runs = kind != Kind::Client;
        let known = Known { kind, runs, spent: 0, at_work: 0, held: 0, lacks: 0, wishes: Wishes::default() };
        self.queries.insert(number, known);
        number
    }

    /// Nothing of a query is left.
    pub fn close(&mut self, query: Number) {
        if let Some(known) = self.queries.remove(&query) {
            self.held -= known.held;
            self.wishes -= known.wishes.len();
        }
        self.large = self.large.filter(|large| *large != query);
    }

    /// A query of a client has its answer: it runs no more, and holds what is not yet sent of it.
    pub fn answered(&mut self, query: Number) {
        if let Some(known) = self.queries.get_mut(&query) {
            (known.kind, known.runs) = (Kind::Tail, true);
            self.step_down();
        }
    }

    /// How many queries of clients run, and how many wait.
    pub fn clients(&self) -> (usize, usize) {
        let clients = self.queries.values().filter(|query| query.kind == Kind::Client);
        clients.fold((0, 0), |(run, wait), query| if query.runs { (run + 1, wait) } else { (run, wait + 1) })
    }

    /// A query wants to go on.
    pub fn ask(&mut self, query: Number, wish: Wish) -> Ticket {
        let ticket = Ticket(self.number());
        if let Some(known) = self.queries.get_mut(&query) {
            known.wishes.of(wish).push_back(ticket);
            self.wishes += 1;
        }
        ticket
    }

    /// A query does not wait any more.
    pub fn withdraw(&mut self, query: Number, ticket: Ticket) {
        let known = self.queries.get_mut(&query);
        self.wishes -= usize::from(known.is_some_and(|known| known.wishes.remove(ticket)));
    }

    /// A turn is over; it took so many microseconds.
    pub fn end(&mut self, ticket: Ticket, micros: u64) {
        let known = self.at_work.remove(&ticket).and_then(|query| self.queries.get_mut(&query));
        if let Some(known) = known {
            known.at_work -= 1;
            known.spent = known.spent.saturating_add(micros);
        }
    }

    /// A query waited so long for something to come: what it has had counts for less.
    pub fn rested(&mut self, query: Number, micros: u64) {
        if let Some(known) = self.queries.get_mut(&query) {
            known.spent = known.spent.saturating_sub(micros);
        }
    }

    /// A query has read so many bytes more. Where they find no room it must forget them, and may go on once they do.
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

    /// What a query holds has changed.
    pub fn hold(&mut self, query: Number, more: u64, less: u64) {
        if let Some(known) = self.queries.get_mut(&query) {
            let held = known.held.saturating_add(more).saturating_sub(less);
            self.held = self.held - known.held + held;
            known.held = held;
            self.step_down();
        }
    }

    /// The bytes that a query holds.
    pub fn held_by(&self, query: Number) -> u64 {
        self.queries.get(&query).map_or(0, |known| known.held)
    }

    /// The bytes that all queries hold.
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Whether any query waits, for whatever it is.
    pub fn are_wished_for(&self) -> bool {
        self.wishes > 0
    }

    /// Whether any other query waits.
    pub fn do_others_wish(&self, query: Number) -> bool {
        self.wishes > self.queries.get(&query).map_or(0, |known| known.wishes.len())
    }

    /// Whether a query must wait until others give back what they hold.
    pub fn lacks_room(&self, query: Number) -> bool {
        self.queries.get(&query).is_some_and(|known| !self.has_room(self.part(), query, known))
    }

    /// Whether a query may take more, where one may hold this part.
    fn has_room(&self, part: u64, query: Number, known: &Known) -> bool {
        let is_large = self.large == Some(query);
        if known.lacks == 0 {
            return is_large || known.held <= part;
        }
        (is_large || known.kind == Kind::Tail) && self.held + known.lacks <= self.bounds.bytes
    }

    /// Whether any query waits for others to give back what they hold.
    pub fn is_short(&self) -> bool {
        let part = self.part();
        self.queries.iter().any(|(number, known)| !known.wishes.is_empty() && !self.has_room(part, *number, known))
    }

    /// What a query may hold of the common memory, now.
    fn part(&self) -> u64 {
        self.common().saturating_sub(self.beside_large()) / SHARE
    }

    /// The memory that is not for the large one.
    fn common(&self) -> u64 {
        self.bounds.bytes - self.bounds.most()
    }

    /// What all others hold than the large one.
    fn beside_large(&self) -> u64 {
        self.held - self.large.map_or(0, |large| self.held_by(large))
    }

    /// The large one makes room for the next as soon as it will take no more, and what it holds has room beside the others.
    fn step_down(&mut self) {
        let Some(known) = self.large.and_then(|large| self.queries.get(&large)) else { return };
        if known.kind == Kind::Tail && known.held <= self.part().saturating_sub(known.held / SHARE) {
            self.large = None;
        }
    }

    /// The next that may go on, if any: call it until there is none. Where it has a place, it is told for how many microseconds it
    /// works on though others wait.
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

    /// Of the wishes that can be granted the one that is.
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

    /// Lets queries run that wait for it, those first that have had little. Where all places are taken, one that stands still for
    /// want of room gives way to one that does not, and one that has had much to one that has had far less.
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

    /// Where nobody is the large one, it is the one that has waited longest for room.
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

    /// What the query has had, in classes, that has had least of those that wait for a place alone.
    pub fn least_waiting(&self) -> Option<u32> {
        let part = self.part();
        let may = |(number, known): &(&Number, &Known)| {
            known.wishes.are_for_places() && known.runs && self.has_room(part, **number, known)
        };
        self.queries.iter().filter(may).map(|(_, known)| known.class()).min()
    }

    /// The turn that should be interrupted for a query of this class, which has had far less and finds no place, if any.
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

    /// Asks for a place and says whether it was given.
    fn begins(turns: &mut Turns, query: Number) -> Option<Ticket> {
        let ticket = turns.ask(query, Wish::Begin);
        let given = std::iter::from_fn(|| turns.give()).any(|(given, _)| given == ticket);
        given.then_some(ticket)
    }

    /// A query that has had so many milliseconds.
    fn having_had(turns: &mut Turns, millis: u64) -> Number {
        let query = turns.open(Kind::Client);
        let ticket = begins(turns, query).unwrap();
        turns.end(ticket, millis * 1_000);
        query
    }

    #[test]
    fn who_has_had_little_goes_first_and_has_a_place_beside_all_others() {
        let mut turns = Turns::new(BOUNDS);
        let heavy: Vec<Number> = (0..4).map(|_| having_had(&mut turns, 500)).collect();
        let at_work = [begins(&mut turns, heavy[0]).unwrap(), begins(&mut turns, heavy[1]).unwrap()];
        assert_eq!(begins(&mut turns, heavy[2]), None);
        let same = turns.least_waiting().unwrap();
        assert!(turns.in_the_way(same).is_none());
        let light = turns.open(Kind::Client);
        let beside = begins(&mut turns, light).unwrap();
        assert_eq!(turns.clients(), (4, 1), "one of the heavy ones gave way");
        let next = turns.ask(light, Wish::Begin);
        assert_eq!(turns.give(), None);
        let least = turns.least_waiting().unwrap();
        assert!(turns.in_the_way(least).is_some_and(|ticket| at_work.contains(&ticket)));
        turns.end(at_work[0], 4_000);
        assert_eq!(turns.give(), Some((next, Some(FIRST_CLASS_MICROS))));
        turns.end(beside, 10);
        turns.end(next, 10);
        turns.close(light);
        assert!(turns.give().is_some(), "the one that waited for a place goes on");
        turns.ask(heavy[3], Wish::Leave);
        assert!(turns.give().is_some(), "so does the one that gave way");
        assert_eq!(turns.clients(), (4, 0));
    }

    #[test]
    fn a_query_that_only_waits_for_itself_holds_up_nobody() {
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
    fn whoever_waits_longest_has_a_turn_now_and_then() {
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
    fn one_query_may_take_all_that_one_may_and_leaves_room_for_others() {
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
        assert_eq!(turns.give(), None, "what is not sent yet is held");
        turns.hold(large, 0, 57 * MIB);
        assert!(turns.give().is_some(), "the rest has room beside the others");
        turns.close(large);
        turns.close(other);
        assert_eq!(turns.held(), MIB);
    }

    #[test]
    fn a_tail_never_has_what_is_kept_for_one_that_ends() {
        let mut turns = Turns::new(BOUNDS);
        let tail = turns.open(Kind::Tail);
        turns.hold(tail, 20 * MIB, 0);
        assert_eq!(begins(&mut turns, tail), None);
        turns.hold(tail, 0, 20 * MIB);
        assert!(turns.give().is_some());
    }

    #[test]
    fn what_is_read_and_finds_no_room_is_read_again_by_the_large_one() {
        let mut turns = Turns::new(BOUNDS);
        let [first, second, third] = [(); 3].map(|()| turns.open(Kind::Client));
        assert!((0..13).all(|_| turns.take(first, 4 * MIB)), "the first is the large one in the end");
        assert!((0..12).all(|_| turns.take(second, 4 * MIB)));
        assert!(!turns.take(second, 4 * MIB) && turns.lacks_room(second), "the rest is for small ones");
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
        /// What each turn of each read brings.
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
        /// Every query comes to an end or to the most that one may hold, however many there are and whatever they read, and together
        /// they never hold more than there is.
        #[test]
        fn all_come_to_an_end_within_the_memory(queries in arb_queries(), running in 1_usize..6, scarce: bool) {
            let bytes = if scarce { 16 * MIB } else { BOUNDS.bytes };
            let mut turns = Turns::new(Bounds { running, bytes, ..BOUNDS });
            // Whose read waits, and how many turns it has left.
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
                prop_assert!(ticket.is_some(), "nobody goes on: {turns:?}");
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
