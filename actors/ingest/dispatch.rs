//! The ingester's decision logic: batching parts into Raft entries, sending them to shard leaders, retrying, and responding.
//!
//! This module does no I/O. It receives events, the current time and the known leaders, and returns effects that the actor must execute in
//! order.
//!
//! Parts that failed, or may have failed, are retried in their original order on the current leader. The shard deduplicates parts by key
//! when it applies them, so nothing is stored twice.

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

/// An input to [`Dispatch`].
#[derive(Debug)]
pub enum Event {
    /// A request was decoded, routed and encoded, or was rejected.
    Prepared { request: u64, outcome: Result<Prepared, ProtocolError> },
    /// An in-flight entry completed.
    Landed {
        /// The in-flight id of the entry.
        flight: u64,
        outcome: AppendOutcome,
    },
    /// The periodic timer fired.
    Tick,
}

/// An action for the actor to execute.
#[derive(Debug)]
pub(super) enum Effect {
    /// Send an entry to its shard's leader, and report the outcome as [`Event::Landed`].
    Send {
        /// The in-flight id to report the outcome under.
        flight: u64,
        shard: ShardId,
        to: NodeId,
        payload: Bytes,
    },
    /// Respond to the listener that is waiting for a request.
    Answer { request: u64, landing: Landing },
    /// Count a duplicate part in the metrics.
    Duplicate,
}

/// The error message for writes that arrive before the cluster has formed.
pub const NOT_FORMED: &str = "the cluster has not formed yet; run `millpond status` to see which nodes are missing, then retry the whole request";

/// This node's view of the cluster at the time of an event.
pub(super) trait Surroundings {
    /// Returns the shard's leader, if known.
    fn leader(&self, shard: ShardId) -> Option<NodeId>;
    /// Returns true if every node supports entries that may be stored partially.
    fn all_store_in_part(&self) -> bool;
    /// Returns true if the cluster has formed. Until then it has no shards.
    fn is_formed(&self) -> bool;
    /// Returns true if a majority of nodes, including this one, is connected, so that a leaderless shard can elect a leader.
    fn hears_majority(&self) -> bool;
}

/// The time and the cluster view while an event is handled.
#[derive(Clone, Copy)]
struct Scene<'s> {
    now: Instant,
    around: &'s dyn Surroundings,
}

/// The pending requests of one ingester, and the entries that carry their parts.
pub(super) struct Dispatch {
    entry_bytes_max: usize,
    /// The maximum number of in-flight entries per shard.
    in_flight_max: usize,
    requests: BTreeMap<u64, Request>,
    lanes: BTreeMap<ShardId, Lane>,
    flights: BTreeMap<u64, Flight>,
    /// The last id assigned. Requests, in-flight entries and queued parts share this counter.
    numbered: u64,
    effects: Vec<Effect>,
}

/// A request that has not been answered yet.
struct Request {
    since: Instant,
    /// The number of parts with no outcome yet.
    waiting: usize,
    accepted: usize,
    raw_bytes: usize,
    refusals: Refusals,
    items: Items,
    beyond: Beyond,
    /// The streams of parts that were rejected entirely. `refused_parts` holds the first such part for each key and shard.
    refused_streams: BTreeSet<Labels>,
    refused_parts: BTreeMap<(Key, ShardId), u32>,
    is_keyed_by_body: bool,
    /// Whether a shard already had a part that this request sent for the first time.
    was_known: bool,
    /// Whether valid records are stored even when other records are rejected.
    in_part: bool,
    shards: BTreeSet<ShardId>,
    failure: Option<Verdict>,
    /// Memory reserved for the parts until the outcome is known.
    charge: Option<Charge>,
}

/// An entry that was sent and has no outcome yet.
struct Flight {
    shard: ShardId,
    to: NodeId,
    carried: Vec<Carried>,
}

impl Dispatch {
    /// Creates an idle dispatcher. `in_flight_max` limits the in-flight entries per shard.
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

    /// Registers a request that is being prepared and returns its id.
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

    /// Returns true if no request is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the shard and node that an entry was sent to, or `None` if it is no longer in flight.
    pub(super) fn whereabouts(&self, flight: u64) -> Option<(ShardId, NodeId)> {
        self.flights.get(&flight).map(|entry| (entry.shard, entry.to))
    }

    /// Handles an event and returns the effects to execute.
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
            // Only a command that allows partial storage carries the tenant's own limit. Tenant limits exist only at cluster versions that
            // support that command.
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

    /// Sends a shard's queued parts as long as its leader is known and it is below the in-flight limit.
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
        let lane = self.lanes.get_mut(&shard).expect("a shard queue outlives its in-flight entries");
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

    /// Handles the outcome of one part. Returns the part if it must be sent again.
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
                // The preceding part was rejected and will never be stored.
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
                // Unless the shard checked each stream individually, some of them may be within the limit.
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
                let why = "an entry was corrupted in transit; retry the whole request";
                Some(Verdict::Unavailable(why))
            }
        };
        self.settle(request, failure);
        None
    }

    /// If the part is a single item with its own key, records that only this item was not stored and returns true.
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

    /// Handles a not-leader response. If another leader is already known, retries there immediately. After a second failure in a row,
    /// retries after a delay.
    fn turned_away(&mut self, scene: Scene<'_>, shard: ShardId, asked: NodeId, carried: Vec<Carried>) {
        let elsewhere = scene.around.leader(shard).is_some_and(|leader| leader != asked);
        let first = self.lanes.get(&shard).is_some_and(|lane| lane.trouble.is_none());
        self.put_back(scene, shard, carried, Hitch::NoLeader);
        if elsewhere && first {
            self.lanes.entry(shard).or_default().go_on();
            self.pump(scene, shard);
        }
    }

    /// Requeues parts at their original positions, to be retried after a delay.
    fn put_back(&mut self, scene: Scene<'_>, shard: ShardId, carried: Vec<Carried>, hitch: Hitch) {
        let lane = self.lanes.get_mut(&shard).expect("a shard queue outlives its in-flight entries");
        for carried in carried {
            if self.requests.contains_key(&carried.request) {
                lane.put(carried);
            }
        }
        lane.hold(scene.now, hitch);
    }

    /// Records that one part has completed, and responds to the request if it was the last.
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

    /// Fails expired requests and retries shards whose leader may have changed.
    fn tick(&mut self, scene: Scene<'_>) {
        for (request, verdict) in self.late(scene) {
            self.requests.get_mut(&request).expect("an expired request is pending").failure = Some(verdict);
            self.answer(request);
            self.lanes.values_mut().for_each(|lane| lane.forget(request));
        }
        self.leave_deposed_leaders(scene);
        for shard in self.lanes.keys().copied().collect::<Vec<_>>() {
            self.pump(scene, shard);
        }
    }

    /// Returns the expired requests, each with the status to respond with.
    fn late(&self, Scene { now, around }: Scene<'_>) -> Vec<(u64, Verdict)> {
        let stuck: BTreeMap<ShardId, Hitch> =
            self.lanes.iter().filter_map(|(shard, lane)| Some((*shard, lane.stuck(now)?))).collect();
        // Many clients drop rejected data, so keep the request as long as a new leader can be elected.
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

    /// Resends entries that are in flight to a deposed leader, without waiting for its response. It may be dead, and if it did store the
    /// parts, the shard deduplicates them.
    fn leave_deposed_leaders(&mut self, scene: Scene<'_>) {
        let deposed = |entry: &Flight| scene.around.leader(entry.shard).is_some_and(|leader| leader != entry.to);
        let left = self.flights.iter().filter(|(_, entry)| deposed(entry));
        for (flight, outcome) in left.map(|(flight, left)| (*flight, left.outcome())).collect::<Vec<_>>() {
            self.landed(scene, flight, outcome);
        }
    }
}

impl Request {
    /// Fails an all-or-nothing request if any stream was rejected, although its other records may have been stored.
    fn failure_if_incomplete(&self) -> Option<Verdict> {
        (!self.in_part && !self.beyond.is_empty()).then_some(Verdict::TooManyStreams)
    }

    /// Records that all streams of a part exceed the tenant's stream limit. Other parts are unaffected.
    fn refuse_whole(&mut self, batch: &L0) {
        let labels = batch.streams().iter().map(|stream| &stream.labels);
        let new: Vec<&Labels> = labels.filter(|labels| self.refused_streams.insert((*labels).clone())).collect();
        self.accepted = self.accepted.saturating_sub(batch.len() as usize);
        self.beyond.add(batch.len() as usize, new.len(), new.into_iter());
    }
}

impl Flight {
    /// Returns the outcome to assume for an entry whose leader was deposed.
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
