//! What waits for one shard: which parts share the next entry, and when it may go. It does not know who leads, nor who waits for a
//! part.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use millpond::limits;
use millpond::shard::{Command, SubBatch};
use tokio::time::Instant;

use crate::board::LEADER_POLL;

/// One part of a request on its way to a shard.
#[derive(Clone, Debug)]
pub(super) struct Carried {
    /// Its place in the order in which parts came.
    pub(super) place: u64,
    /// The request.
    pub(super) request: u64,
    /// The part.
    pub(super) part: SubBatch,
    /// Whether it may be stored without the streams that are beyond the tenant's bound.
    pub(super) in_part: bool,
    /// Whether an earlier attempt of this request may have stored it.
    pub(super) is_resent: bool,
}

impl Carried {
    /// What it adds to an entry.
    fn bytes(&self) -> usize {
        self.part.batch.len() + Command::SUB_BATCH_OVERHEAD
    }
}

/// What waits for one shard, by place in the order it came.
#[derive(Default)]
pub(super) struct Lane {
    waiting: BTreeMap<u64, Carried>,
    /// What the parts that wait add to an entry.
    waiting_bytes: usize,
    /// Entries that are on their way.
    pub(super) in_flight: usize,
    /// Set when an entry came back.
    pub(super) trouble: Option<Trouble>,
}

/// Why the next entry of a lane waits.
#[derive(Clone, Copy)]
pub(super) struct Trouble {
    /// It waits until then.
    not_before: Instant,
    /// Nothing landed since then.
    since: Instant,
    /// What the last entry that came back ran into.
    hitch: Hitch,
}

/// What an entry ran into that came back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hitch {
    /// Nobody leads, as far as is known, or whoever did was not heard from.
    NoLeader,
    /// The leader has no room for it.
    Busy,
}

impl Hitch {
    /// How long the next entry waits.
    fn wait(self) -> Duration {
        match self {
            Self::NoLeader => LEADER_POLL,
            Self::Busy => limits::BUSY_RETRY,
        }
    }

    /// The same for a client.
    pub(super) fn why(self) -> &'static str {
        match self {
            Self::NoLeader => "a shard has no leader that a majority follows; send the request again, whole",
            Self::Busy => "the leader of a shard has no room now; slow down, and send the request again, whole",
        }
    }
}

impl Lane {
    /// Puts a part into its place, to go with the next entry.
    pub(super) fn put(&mut self, carried: Carried) {
        self.waiting_bytes += carried.bytes();
        self.waiting.insert(carried.place, carried);
    }

    /// Nobody waits for a request any more.
    pub(super) fn forget(&mut self, request: u64) {
        self.waiting.retain(|_, carried| carried.request != request);
        self.waiting_bytes = self.waiting.values().map(Carried::bytes).sum();
    }

    /// Whether the next entry may go now. While one is on its way little waits for more, so that many small requests share the next.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let blocked = self.trouble.is_some_and(|trouble| now < trouble.not_before);
        let lingers = self.in_flight > 0 && self.waiting_bytes < limits::ENTRY_BYTES_LEAST;
        !self.waiting.is_empty() && !blocked && !lingers
    }

    /// Waits a little before the next entry, and remembers since when nothing landed.
    pub(super) fn hold(&mut self, now: Instant, hitch: Hitch) {
        let since = self.trouble.map_or(now, |trouble| trouble.since);
        self.trouble = Some(Trouble { not_before: now + hitch.wait(), since, hitch });
    }

    /// Waits no longer; since when nothing landed is still remembered.
    pub(super) fn go_on(&mut self) {
        self.trouble = self.trouble.map(|trouble| Trouble { not_before: trouble.since, ..trouble });
    }

    /// Why nothing landed for as long as a client is made to wait for a new leader, where that is so.
    pub(super) fn stuck(&self, now: Instant) -> Option<Hitch> {
        let trouble = self.trouble.filter(|trouble| now - trouble.since >= limits::UNAVAILABLE_AFTER / 2);
        trouble.map(|trouble| trouble.hitch)
    }

    /// The oldest parts that fit into one entry of so many bytes, at least one, and the entry. What may be stored in part goes in an
    /// entry of its own.
    ///
    /// # Panics
    /// Where nothing waits.
    pub(super) fn take_entry(&mut self, bytes_max: usize) -> (Vec<Carried>, Bytes) {
        let (mut carried, mut bytes) = (Vec::<Carried>::new(), Command::BATCH_OVERHEAD);
        while let Some(next) = self.waiting.first_entry() {
            let size = next.get().bytes();
            let full = bytes + size > bytes_max || carried.len() == limits::SUB_BATCHES_MAX;
            let differs = carried.first().is_some_and(|first| first.in_part != next.get().in_part);
            if (full || differs) && !carried.is_empty() {
                break;
            }
            bytes += size;
            self.waiting_bytes -= size;
            carried.push(next.remove());
        }
        let parts: Vec<SubBatch> = carried.iter().map(|carried| carried.part.clone()).collect();
        let encode = if carried[0].in_part { Command::encode_batch_in_part } else { Command::encode_batch };
        (carried, encode(&parts))
    }
}

#[cfg(test)]
mod tests {
    use millpond::id::Key;

    use super::*;

    fn part(place: u64, bytes: usize, in_part: bool) -> Carried {
        let part = SubBatch {
            key: Key(place.into()),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch: vec![0; bytes].into(),
        };
        Carried { place, request: place, part, in_part, is_resent: false }
    }

    #[test]
    fn a_lane_goes_on_at_once_where_another_leader_is_known_and_still_counts_from_its_first_trouble() {
        let mut lane = Lane::default();
        lane.go_on();
        assert!(lane.trouble.is_none());
        let began = Instant::now();
        lane.hold(began, Hitch::NoLeader);
        let waits = |lane: &Lane, now: Instant| lane.trouble.map(|trouble| (trouble.not_before > now, trouble.since));
        assert_eq!(waits(&lane, began), Some((true, began)));
        lane.go_on();
        assert_eq!(waits(&lane, began + LEADER_POLL / 2), Some((false, began)));
        let later = began + limits::UNAVAILABLE_AFTER;
        assert_eq!(lane.stuck(later), Some(Hitch::NoLeader));
        lane.hold(later, Hitch::NoLeader);
        assert_eq!(waits(&lane, later), Some((true, began)));
    }

    #[test]
    fn little_waits_for_more_while_an_entry_is_on_its_way() {
        let (mut lane, now) = (Lane::default(), Instant::now());
        assert!(!lane.is_ready(now));
        lane.put(part(1, 100, false));
        assert!(lane.is_ready(now));
        lane.in_flight = 1;
        assert!(!lane.is_ready(now));
        lane.put(part(2, limits::ENTRY_BYTES_LEAST, false));
        assert!(lane.is_ready(now));
        lane.forget(2);
        assert!(!lane.is_ready(now));
    }

    #[test]
    fn parts_go_in_order_and_those_that_may_be_stored_in_part_by_themselves() {
        let mut lane = Lane::default();
        [(3, true), (1, false), (2, false), (4, false)].into_iter().for_each(|(at, some)| lane.put(part(at, 9, some)));
        let mut next = || {
            let (carried, payload) = lane.take_entry(1 << 20);
            let Ok(Command::Batch { subs, in_part, .. }) = Command::decode(&payload) else { panic!("a batch") };
            assert_eq!(subs.len(), carried.len());
            (carried.iter().map(|carried| carried.place).collect::<Vec<_>>(), in_part)
        };
        assert_eq!([next(), next(), next()], [(vec![1, 2], false), (vec![3], true), (vec![4], false)]);
    }
}
