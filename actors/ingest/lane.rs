//! The per-shard send queue. Decides which parts are batched into the next Raft entry and when it may be sent. It is independent of leaders
//! and clients.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use millpond::limits;
use millpond::shard::{Command, SubBatch};
use tokio::time::Instant;

use crate::board::LEADER_POLL;

/// One part of a request, queued or in flight to a shard.
#[derive(Clone, Debug)]
pub(super) struct Carried {
    /// The position in arrival order.
    pub(super) place: u64,
    pub(super) request: u64,
    pub(super) part: SubBatch,
    /// Whether the part may be stored without the streams that exceed the tenant's stream limit.
    pub(super) in_part: bool,
    /// Whether an earlier attempt by this request may have stored the part.
    pub(super) is_resent: bool,
}

impl Carried {
    /// Returns the encoded size of the part within an entry.
    fn bytes(&self) -> usize {
        self.part.batch.len() + Command::SUB_BATCH_OVERHEAD
    }
}

/// The parts waiting to be sent to one shard, in arrival order.
#[derive(Default)]
pub(super) struct Lane {
    waiting: BTreeMap<u64, Carried>,
    /// The total encoded size of the waiting parts.
    waiting_bytes: usize,
    /// The number of entries in flight.
    pub(super) in_flight: usize,
    /// Set after an entry failed or no leader was known.
    pub(super) trouble: Option<Trouble>,
}

/// The backoff state of a queue.
#[derive(Clone, Copy)]
pub(super) struct Trouble {
    /// The earliest time for the next attempt.
    not_before: Instant,
    /// When the current run of failures began.
    since: Instant,
    /// The reason for the latest failure.
    hitch: Hitch,
}

/// The reason why an entry must be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hitch {
    /// No leader is known, or the leader did not respond.
    NoLeader,
    /// The leader is applying backpressure.
    Busy,
}

impl Hitch {
    /// Returns the delay before the retry.
    fn wait(self) -> Duration {
        match self {
            Self::NoLeader => LEADER_POLL,
            Self::Busy => limits::BUSY_RETRY,
        }
    }

    /// Returns the error message for the client.
    pub(super) fn why(self) -> &'static str {
        match self {
            Self::NoLeader => "a shard has no leader with a quorum; retry the whole request",
            Self::Busy => "a shard's leader is overloaded; slow down and retry the whole request",
        }
    }
}

impl Lane {
    /// Queues a part at its position in arrival order.
    pub(super) fn put(&mut self, carried: Carried) {
        self.waiting_bytes += carried.bytes();
        self.waiting.insert(carried.place, carried);
    }

    /// Removes the parts of a request that has already been answered.
    pub(super) fn forget(&mut self, request: u64) {
        self.waiting.retain(|_, carried| carried.request != request);
        self.waiting_bytes = self.waiting.values().map(Carried::bytes).sum();
    }

    /// Returns true if the next entry may be sent. While an entry is in flight, a small batch waits for more parts, so that many small
    /// requests share one entry.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let blocked = self.trouble.is_some_and(|trouble| now < trouble.not_before);
        let lingers = self.in_flight > 0 && self.waiting_bytes < limits::ENTRY_BYTES_LEAST;
        !self.waiting.is_empty() && !blocked && !lingers
    }

    /// Delays the next entry, keeping the time of the first failure.
    pub(super) fn hold(&mut self, now: Instant, hitch: Hitch) {
        let since = self.trouble.map_or(now, |trouble| trouble.since);
        self.trouble = Some(Trouble { not_before: now + hitch.wait(), since, hitch });
    }

    /// Cancels the delay, keeping the time of the first failure.
    pub(super) fn go_on(&mut self) {
        self.trouble = self.trouble.map(|trouble| Trouble { not_before: trouble.since, ..trouble });
    }

    /// Returns the retry reason if the queue has been failing for at least half of `UNAVAILABLE_AFTER`.
    pub(super) fn stuck(&self, now: Instant) -> Option<Hitch> {
        let trouble = self.trouble.filter(|trouble| now - trouble.since >= limits::UNAVAILABLE_AFTER / 2);
        trouble.map(|trouble| trouble.hitch)
    }

    /// Removes the oldest parts that fit in `bytes_max` (at least one) and returns them with the encoded entry. Parts that may be stored
    /// partially never share an entry with parts that may not.
    ///
    /// # Panics
    /// If the queue is empty.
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
    fn cancelling_the_backoff_keeps_the_time_of_the_first_failure() {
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
    fn a_small_batch_waits_while_an_entry_is_in_flight() {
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
    fn parts_are_batched_in_order_and_partial_parts_are_batched_separately() {
        let mut lane = Lane::default();
        [(3, true), (1, false), (2, false), (4, false)].into_iter().for_each(|(at, some)| lane.put(part(at, 9, some)));
        let mut next = || {
            let (carried, payload) = lane.take_entry(1 << 20);
            let Ok(Command::Batch { subs, in_part, .. }) = Command::decode(&payload) else {
                panic!("expected a batch command")
            };
            assert_eq!(subs.len(), carried.len());
            (carried.iter().map(|carried| carried.place).collect::<Vec<_>>(), in_part)
        };
        assert_eq!([next(), next(), next()], [(vec![1, 2], false), (vec![3], true), (vec![4], false)]);
    }
}
