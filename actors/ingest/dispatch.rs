//! What an ingester decides: which parts go to a shard next, when, and to whom; what goes again; when a request is answered.
//!
//! It is told what happened, the time and who leads. It answers with effects, in the order in which the actor is to carry them
//! out. It reaches no clock, no board and no other actor.
//!
//! What failed, or may have failed, goes again in its old order, to whoever leads by then. Apply knows each part by its key, so
//! nothing is stored twice.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millpond::block::l0::L0;
use millpond::id::{Key, NodeId, Offset, ShardId};
use millpond::label::Labels;
use millpond::limits;
use millpond::protocol::{Fate, ProtocolError, RefusalReason, Refusals};
use millpond::routing::RequestKey;
use millpond::shard::{self, Outcome, SubBatch};
use tokio::time::Instant;

use super::lane::{Carried, Hitch, Lane};
use super::prepare::{Items, Prepared};
use super::{Beyond, Landing, Verdict};
use crate::messages::append::AppendOutcome;
use crate::site::memory::Charge;

/// What happened to an ingester.
#[derive(Debug)]
pub enum Event {
    /// A request was decoded, routed and encoded, or is refused.
    Prepared {
        /// Its number.
        request: u64,
        /// Its parts, or why there are none.
        outcome: Result<Prepared, ProtocolError>,
    },
    /// What became of an entry.
    Landed {
        /// Its number.
        flight: u64,
        /// Its outcome.
        outcome: AppendOutcome,
    },
    /// Some time has passed.
    Tick,
}

/// What the actor is to do.
#[derive(Debug)]
pub(super) enum Effect {
    /// Send an entry to the node that leads its shard, and tell what became of it.
    Send {
        /// What the outcome is told under.
        flight: u64,
        /// The shard.
        shard: ShardId,
        /// The node.
        to: NodeId,
        /// The entry.
        payload: Bytes,
    },
    /// Tell the listener that waits for a request.
    Answer {
        /// Its number.
        request: u64,
        /// What became of it.
        landing: Landing,
    },
    /// Count a part that was stored before.
    Duplicate,
}

/// Why a node stores nothing before it is in a cluster.
pub const NOT_FORMED: &str =
    "the cluster has not formed yet, `millpond status` says for whom it waits; send the request again, whole";

/// What is known of the cluster at the time of an event.
pub(super) trait Surroundings {
    /// The node that leads a shard, if any is known to.
    fn leader(&self, shard: ShardId) -> Option<NodeId>;
    /// Whether every node understands an entry that may be stored in part.
    fn all_store_in_part(&self) -> bool;
    /// Whether the cluster has formed; before, it has no shards that could be led.
    fn is_formed(&self) -> bool;
    /// Whether a majority of the nodes is connected, this one included: a shard without a leader can then find one.
    fn hears_majority(&self) -> bool;
}

/// When something happens, and what is known then.
#[derive(Clone, Copy)]
struct Scene<'s> {
    now: Instant,
    around: &'s dyn Surroundings,
}

/// The requests of one ingester, and the entries that carry their parts.
pub(super) struct Dispatch {
    entry_bytes_max: usize,
    /// Entries without an outcome, of one shard.
    in_flight_max: usize,
    requests: BTreeMap<u64, Request>,
    lanes: BTreeMap<ShardId, Lane>,
    flights: BTreeMap<u64, Flight>,
    /// The last request, flight or place in a lane that was numbered.
    numbered: u64,
    effects: Vec<Effect>,
}

/// A request whose outcome is open.
struct Request {
    since: Instant,
    /// Parts without an outcome.
    waiting: usize,
    accepted: usize,
    raw_bytes: usize,
    refusals: Refusals,
    items: Items,
    /// Records of streams that are beyond the tenant's bound.
    beyond: Beyond,
    /// The streams of the parts that were refused whole, and the first such part of each key and shard.
    refused_streams: BTreeSet<Labels>,
    refused_parts: BTreeMap<(Key, ShardId), u32>,
    is_keyed_by_body: bool,
    /// Whether a shard knew a part that this request had not sent yet.
    was_known: bool,
    /// Whether good records are stored although others are refused.
    in_part: bool,
    shards: BTreeSet<ShardId>,
    failure: Option<Verdict>,
    /// What its parts take, held until the outcome is known.
    charge: Option<Charge>,
}

/// An entry whose outcome is open.
struct Flight {
    shard: ShardId,
    to: NodeId,
    carried: Vec<Carried>,
}

impl Dispatch {
    /// One with nothing to do. Entries have at most so many bytes, and a shard so many of them without an outcome.
    pub(super) fn new(entry_bytes_max: usize, in_flight_max: usize) -> Self {
        Self {
            entry_bytes_max,
            in_flight_max,
            requests: BTreeMap::new(),
            lanes: BTreeMap::new(),
            flights: BTreeMap::new(),
            numbered: 0,
            effects: Vec::new(),
        }
    }

    /// A request came in and is being prepared. Returns its number.
    pub(super) fn open(&mut self, now: Instant, in_part: bool) -> u64 {
        let request = self.number();
        let open = Request {
            since: now,
            waiting: 0,
            accepted: 0,
            raw_bytes: 0,
            refusals: Refusals::default(),
            items: Items::default(),
            beyond: Beyond::default(),
            refused_streams: BTreeSet::new(),
            refused_parts: BTreeMap::new(),
            is_keyed_by_body: false,
            was_known: false,
            in_part,
            shards: BTreeSet::new(),
            failure: None,
            charge: None,
        };
        self.requests.insert(request, open);
        request
    }

    /// Whether no request is open.
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// The shard that an entry is for, and the node that has it; `None` where its outcome is known.
    pub(super) fn whereabouts(&self, flight: u64) -> Option<(ShardId, NodeId)> {
        self.flights.get(&flight).map(|flight| (flight.shard, flight.to))
    }

    /// Takes in what happened, and says what to do.
    pub(super) fn handle(&mut self, now: Instant, around: &dyn Surroundings, event: Event) -> Vec<Effect> {
        let scene = Scene { now, around };
        match event {
            Event::Prepared { request, outcome } => self.prepared(scene, request, outcome),
            Event::Landed { flight, outcome } => self.landed(scene, flight, outcome),
            Event::Tick => self.tick(scene),
        }
        std::mem::take(&mut self.effects)
    }

    fn number(&mut self) -> u64 {
        self.numbered += 1;
        self.numbered
    }

    fn prepared(&mut self, scene: Scene<'_>, request: u64, outcome: Result<Prepared, ProtocolError>) {
        let Some(open) = self.requests.get_mut(&request) else { return };
        let prepared = match outcome {
            Ok(prepared) => prepared,
            Err(error) => {
                open.failure = Some(Verdict::Malformed(error));
                self.answer(request);
                return;
            }
        };
        open.waiting = prepared.parts.len();
        open.charge = Some(prepared.charge);
        open.accepted = prepared.accepted;
        open.raw_bytes = prepared.raw_bytes;
        open.refusals = prepared.refusals;
        open.items = prepared.items;
        open.is_keyed_by_body = prepared.is_keyed_by_body;
        open.shards = prepared.parts.iter().map(|(shard, _)| *shard).collect();
        let shards = open.shards.clone();
        for (shard, part) in prepared.parts {
            let place = self.number();
            // Only a command that may be stored in part carries the tenant's own limit. Limits exist only at a level that has it.
            let in_part = part.streams_max.is_some();
            self.lanes.entry(shard).or_default().put(Carried { place, request, part, in_part, is_resent: false });
        }
        if shards.is_empty() {
            self.answer(request);
        }
        for shard in shards {
            self.pump(scene, shard);
        }
    }

    /// Sends what waits for a shard while it may have more entries on their way and a leader is known.
    fn pump(&mut self, scene: Scene<'_>, shard: ShardId) {
        loop {
            let Some(lane) = self.lanes.get_mut(&shard) else { return };
            if lane.in_flight >= self.in_flight_max || !lane.is_ready(scene.now) {
                return;
            }
            let Some(to) = scene.around.leader(shard) else {
                lane.hold(scene.now, Hitch::NoLeader);
                return;
            };
            let (carried, payload) = lane.take_entry(self.entry_bytes_max);
            lane.in_flight += 1;
            let flight = self.number();
            self.flights.insert(flight, Flight { shard, to, carried });
            self.effects.push(Effect::Send { flight, shard, to, payload });
        }
    }

    fn landed(&mut self, scene: Scene<'_>, flight: u64, outcome: AppendOutcome) {
        let Some(Flight { shard, to, carried }) = self.flights.remove(&flight) else { return };
        let lane = self.lanes.get_mut(&shard).expect("a lane outlives its flights");
        lane.in_flight -= 1;
        let verdicts = match outcome {
            AppendOutcome::Applied(verdicts) if verdicts.len() == carried.len() => verdicts,
            AppendOutcome::NotLeader(_) => {
                self.turned_away(scene, shard, to, carried);
                return;
            }
            AppendOutcome::Applied(_) | AppendOutcome::Governed(_) | AppendOutcome::Unknown => {
                let carried = carried.into_iter().map(|carried| Carried { is_resent: true, ..carried }).collect();
                self.put_back(scene, shard, carried, Hitch::NoLeader);
                return;
            }
            AppendOutcome::Busy => {
                self.put_back(scene, shard, carried, Hitch::Busy);
                return;
            }
        };
        lane.trouble = None;
        let mut again = Vec::new();
        for (carried, verdict) in carried.into_iter().zip(verdicts) {
            again.extend(self.judged(scene, shard, carried, verdict.outcome));
        }
        if !again.is_empty() {
            self.put_back(scene, shard, again, Hitch::NoLeader);
        }
        self.pump(scene, shard);
    }

    /// A part has its outcome, or is returned to be sent again.
    fn judged(&mut self, scene: Scene<'_>, shard: ShardId, carried: Carried, outcome: Outcome) -> Option<Carried> {
        let request = carried.request;
        let failure = match outcome {
            Outcome::Stored { .. } => None,
            Outcome::Conflict if self.befalls_item(&carried, Fate::Known) => {
                self.effects.push(Effect::Duplicate);
                None
            }
            Outcome::TooManyStreams if self.befalls_item(&carried, Fate::Refused(RefusalReason::TooManyStreams)) => {
                None
            }
            Outcome::Known { .. } | Outcome::KnownInPart { .. } => {
                self.effects.push(Effect::Duplicate);
                let open = self.requests.get_mut(&request)?;
                open.was_known |= !carried.is_resent;
                open.beyond.before |= matches!(outcome, Outcome::KnownInPart { .. });
                open.failure_if_incomplete()
            }
            Outcome::Gap => {
                let (open, SubBatch { key, part, .. }) = (self.requests.get(&request)?, &carried.part);
                if open.refused_parts.get(&(*key, shard)).is_none_or(|refused| refused > part) {
                    return Some(carried);
                }
                // The part before it will never be stored.
                if open.in_part {
                    let part = SubBatch { key: RequestKey::of_detached_part(*key, *part), part: 0, ..carried.part };
                    return Some(Carried { part, ..carried });
                }
                Some(Verdict::TooManyStreams)
            }
            Outcome::TooManyStreams => {
                let (open, batch) = (self.requests.get_mut(&request)?, L0::open(carried.part.batch.clone()).ok());
                let has_others = batch.as_ref().is_none_or(|batch| batch.streams().len() > 1);
                if open.in_part && has_others && !carried.in_part && scene.around.all_store_in_part() {
                    return Some(Carried { in_part: true, ..carried });
                }
                open.refused_parts.entry((carried.part.key, shard)).or_insert(carried.part.part);
                // Unless each stream was judged by itself, some of them may be within the bound.
                match batch.filter(|_| open.in_part && (carried.in_part || !has_others)) {
                    Some(batch) => {
                        open.refuse_whole(&batch);
                        None
                    }
                    None => Some(Verdict::TooManyStreams),
                }
            }
            Outcome::StoredInPart { refused, .. } => {
                let (open, batch) = (self.requests.get_mut(&request)?, L0::open(carried.part.batch.clone()).ok());
                let streams = batch.as_ref().map(L0::streams).unwrap_or_default();
                let named = refused.named.iter().flatten().filter_map(|at| Some(&streams.get(*at as usize)?.labels));
                open.accepted = open.accepted.saturating_sub(refused.rows as usize);
                open.beyond.add(refused.rows as usize, refused.streams as usize, named);
                open.failure_if_incomplete()
            }
            Outcome::Conflict => Some(Verdict::Conflict),
            Outcome::Malformed => {
                let why = "an entry was damaged on its way; send the request again, whole";
                Some(Verdict::Unavailable(why))
            }
        };
        self.settle(request, failure);
        None
    }

    /// Where a part is one item with a key of its own, that item alone is not stored. Whether it is one.
    fn befalls_item(&mut self, carried: &Carried, fate: Fate) -> bool {
        let Some(open) = self.requests.get_mut(&carried.request) else { return false };
        let Some(item) = open.items.keyed.get(&carried.part.body) else { return false };
        open.items.list[*item].fate = fate;
        open.accepted = open.accepted.saturating_sub(1);
        if let Fate::Refused(reason) = fate {
            *open.refusals.counts.entry(reason).or_default() += 1;
        }
        true
    }

    /// The node that was asked does not lead. Where another is known to by now it is asked at once, and where that one does
    /// not lead either a little later.
    fn turned_away(&mut self, scene: Scene<'_>, shard: ShardId, asked: NodeId, carried: Vec<Carried>) {
        let elsewhere = scene.around.leader(shard).is_some_and(|leader| leader != asked);
        let first = self.lanes.get(&shard).is_some_and(|lane| lane.trouble.is_none());
        self.put_back(scene, shard, carried, Hitch::NoLeader);
        if elsewhere && first {
            self.lanes.entry(shard).or_default().go_on();
            self.pump(scene, shard);
        }
    }

    /// Puts what came back into its old place, to be sent again a little later.
    fn put_back(&mut self, scene: Scene<'_>, shard: ShardId, carried: Vec<Carried>, hitch: Hitch) {
        let lane = self.lanes.get_mut(&shard).expect("a lane outlives its flights");
        for carried in carried {
            if self.requests.contains_key(&carried.request) {
                lane.put(carried);
            }
        }
        lane.hold(scene.now, hitch);
    }

    /// One part of a request has its outcome; the request is answered with its last.
    fn settle(&mut self, request: u64, failure: Option<Verdict>) {
        let Some(open) = self.requests.get_mut(&request) else { return };
        open.waiting -= 1;
        open.failure = open.failure.take().or(failure);
        if open.waiting == 0 {
            self.answer(request);
        }
    }

    fn answer(&mut self, request: u64) {
        let Some(mut open) = self.requests.remove(&request) else { return };
        for item in &mut open.items.list {
            if item.stream.take().is_some_and(|labels| open.refused_streams.contains(&labels)) {
                item.fate = Fate::Refused(RefusalReason::TooManyStreams);
            }
        }
        let landing = Landing {
            verdict: open.failure.unwrap_or(Verdict::Stored),
            accepted: open.accepted,
            raw_bytes: open.raw_bytes,
            refusals: open.refusals,
            items: open.items.list,
            beyond: open.beyond,
            shards: open.shards.into_iter().collect(),
            is_equal_body: open.is_keyed_by_body && open.was_known,
        };
        self.effects.push(Effect::Answer { request, landing });
    }

    /// Answers requests that have waited for too long, and looks again for leaders.
    fn tick(&mut self, scene: Scene<'_>) {
        for (request, verdict) in self.late(scene) {
            self.requests.get_mut(&request).expect("listed there").failure = Some(verdict);
            self.answer(request);
            self.lanes.values_mut().for_each(|lane| lane.forget(request));
        }
        self.leave_deposed_leaders(scene);
        for shard in self.lanes.keys().copied().collect::<Vec<_>>() {
            self.pump(scene, shard);
        }
    }

    /// The requests that are not waited for any longer, and what their clients hear.
    fn late(&self, Scene { now, around }: Scene<'_>) -> Vec<(u64, Verdict)> {
        let stuck: BTreeMap<ShardId, Hitch> =
            self.lanes.iter().filter_map(|(shard, lane)| Some((*shard, lane.stuck(now)?))).collect();
        // Many clients drop what is refused, so a request is held while a new leader may be found.
        let may_pass = |hitch: &Hitch| *hitch == Hitch::NoLeader && around.is_formed() && around.hears_majority();
        let late = |(request, open): (&u64, &Request)| {
            let age = now - open.since;
            let hitch = open.shards.iter().find_map(|shard| stuck.get(shard));
            let patience =
                if hitch.is_some_and(may_pass) { limits::INGEST_DEADLINE } else { limits::UNAVAILABLE_AFTER };
            match hitch.filter(|_| age >= patience) {
                Some(_) if !around.is_formed() => Some((*request, Verdict::Unavailable(NOT_FORMED))),
                Some(hitch) => Some((*request, Verdict::Unavailable(hitch.why()))),
                None => (age >= limits::INGEST_DEADLINE).then_some((*request, Verdict::TimedOut)),
            }
        };
        self.requests.iter().filter_map(late).collect()
    }

    /// An entry that is with a node which no longer leads is given to the one that does, without waiting for the first
    /// to answer: it may be dead, and apply knows the parts if it was not.
    fn leave_deposed_leaders(&mut self, scene: Scene<'_>) {
        let deposed = |flight: &Flight| scene.around.leader(flight.shard).is_some_and(|leader| leader != flight.to);
        let left = self.flights.iter().filter(|(_, flight)| deposed(flight));
        for (flight, outcome) in left.map(|(flight, left)| (*flight, left.outcome())).collect::<Vec<_>>() {
            self.landed(scene, flight, outcome);
        }
    }
}

impl Request {
    /// A request that asked for all or nothing fails if a stream is missing, although its other records may be stored.
    fn failure_if_incomplete(&self) -> Option<Verdict> {
        (!self.in_part && !self.beyond.is_empty()).then_some(Verdict::TooManyStreams)
    }

    /// Notes that all streams of a part are beyond the tenant's bound. The other parts stand.
    fn refuse_whole(&mut self, batch: &L0) {
        let labels = batch.streams().iter().map(|stream| &stream.labels);
        let new: Vec<&Labels> = labels.filter(|labels| self.refused_streams.insert((*labels).clone())).collect();
        self.accepted = self.accepted.saturating_sub(batch.len() as usize);
        self.beyond.add(batch.len() as usize, new.len(), new.into_iter());
    }
}

impl Flight {
    /// What is known of an entry whose leader was deposed.
    fn outcome(&self) -> AppendOutcome {
        if millpond::mutant!(DeposedLeaderTrusted) {
            let known = Outcome::Known { first: Offset(0) };
            let verdict =
                |Carried { part, .. }: &Carried| shard::Verdict { key: part.key, part: part.part, outcome: known };
            return AppendOutcome::Applied(self.carried.iter().map(verdict).collect());
        }
        AppendOutcome::Unknown
    }
}

#[cfg(test)]
mod tests;
