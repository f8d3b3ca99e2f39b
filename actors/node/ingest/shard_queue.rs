//! The per-shard send queue. Decides which parts are batched into the next Raft entry and when it may be sent. It is independent of leaders
//! and clients.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use millpond_core::limits;
use millpond_core::shard::{Command, SubBatch};
use tokio::time::Instant;

use crate::context::state::LEADER_POLL;

/// A batch of one request's records for one shard, waiting to be sent or in flight.
#[derive(Clone, Debug)]
pub(super) struct QueuedShardBatch {
    /// A number that orders queued batches by arrival.
    pub(super) sequence: u64,
    pub(super) request: u64,
    pub(super) part: SubBatch,
    /// Whether the rest of this batch may be stored if some of its streams exceed the tenant's stream limit.
    pub(super) allow_partial: bool,
    /// Whether an earlier send of this batch, within the same request, may already have stored it.
    pub(super) is_resent: bool,
    pub(super) kind: PartKind,
}

/// The shard command that a part needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartKind {
    Records,
    Claim,
    Admission,
    Refusal,
}

/// The record batches (parts) waiting to be sent to one shard's leader, in arrival order.
#[derive(Default)]
pub(super) struct ShardSendQueue {
    waiting: BTreeMap<u64, QueuedShardBatch>,
    /// The total encoded size of the batches that are waiting to be sent.
    waiting_bytes: usize,
    /// The number of Raft entries sent to the shard's leader that have no outcome yet.
    pub(super) in_flight: usize,
    /// The retry delay, set after a Raft entry failed or no leader was known.
    pub(super) backoff: Option<QueueBackoff>,
}

/// The state of a shard's send queue while it delays retries after a failure.
#[derive(Clone, Copy)]
pub(super) struct QueueBackoff {
    /// The earliest time for the next attempt.
    not_before: Instant,
    /// When the current run of failures began.
    since: Instant,
    /// The reason for the latest failure.
    reason: RetryReason,
}

/// The reason why a Raft entry must be sent to the shard's leader again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryReason {
    /// No leader is known, or the leader did not respond.
    NoLeader,
    /// The leader is applying backpressure.
    Busy,
}

impl RetryReason {
    /// Returns the delay before the retry.
    fn delay(self) -> Duration {
        match self {
            Self::NoLeader => LEADER_POLL,
            Self::Busy => limits::BUSY_RETRY,
        }
    }

    /// Returns the error message for the client.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::NoLeader => "a shard has no leader with a quorum; retry the whole request",
            Self::Busy => {
                "a shard's leader is overloaded, or its disks are full; slow down and retry the whole request"
            }
        }
    }
}

impl ShardSendQueue {
    /// Queues a record batch at its position in arrival order.
    pub(super) fn put(&mut self, carried: QueuedShardBatch) {
        self.waiting_bytes += carried.part.bytes();
        self.waiting.insert(carried.sequence, carried);
    }

    /// Removes the queued batches of an ingest request that has already been answered.
    pub(super) fn remove_request(&mut self, request: u64) {
        self.waiting.retain(|_, carried| carried.request != request);
        self.waiting_bytes = self.waiting.values().map(|carried| carried.part.bytes()).sum();
    }

    /// Returns true if the next Raft entry may be sent to the leader. While an entry is in flight, a small amount of queued data waits for
    /// more, so that many small requests share one entry.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let blocked = self.backoff.is_some_and(|trouble| now < trouble.not_before);
        let lingers = self.in_flight > 0 && self.waiting_bytes < limits::ENTRY_BYTES_MIN;
        !self.waiting.is_empty() && !blocked && !lingers
    }

    /// Delays sending the next Raft entry after a failure, keeping the time of the first failure.
    pub(super) fn back_off(&mut self, now: Instant, reason: RetryReason) {
        let since = self.backoff.map_or(now, |trouble| trouble.since);
        self.backoff = Some(QueueBackoff { not_before: now + reason.delay(), since, reason });
    }

    /// Allows an immediate retry, keeping the time of the first failure.
    pub(super) fn cancel_backoff(&mut self) {
        self.backoff = self.backoff.map(|trouble| QueueBackoff { not_before: trouble.since, ..trouble });
    }

    /// Returns the retry reason if the queue has been failing for at least `patience`.
    pub(super) fn stall_reason(&self, now: Instant, patience: Duration) -> Option<RetryReason> {
        self.backoff.filter(|trouble| now - trouble.since >= patience).map(|trouble| trouble.reason)
    }

    /// Removes the oldest parts that fit in `bytes_max` (at least one) and returns them with the encoded entry. Parts that may be stored
    /// partially never share an entry with parts that may not, and each kind and the parts with a sequence have their own.
    ///
    /// # Panics
    /// If the queue is empty.
    pub(super) fn take_entry(&mut self, bytes_max: usize) -> (Vec<QueuedShardBatch>, Bytes) {
        let (mut carried, mut bytes) = (Vec::<QueuedShardBatch>::new(), Command::BATCH_OVERHEAD);
        while let Some(next) = self.waiting.first_entry() {
            let size = next.get().part.bytes();
            let full = bytes + size > bytes_max || carried.len() == limits::SUB_BATCHES_MAX;
            let kind = |batch: &QueuedShardBatch| (batch.kind, batch.allow_partial, batch.part.sequence.is_some());
            let differs = carried.first().is_some_and(|first| kind(first) != kind(next.get()));
            if (full || differs) && !carried.is_empty() {
                break;
            }
            bytes += size;
            self.waiting_bytes -= size;
            carried.push(next.remove());
        }
        let parts: Vec<SubBatch> = carried.iter().map(|carried| carried.part.clone()).collect();
        let encode = match &carried[0] {
            QueuedShardBatch { kind: PartKind::Claim, .. } => Command::encode_claims,
            QueuedShardBatch { kind: PartKind::Admission, .. } => Command::encode_admissions,
            QueuedShardBatch { kind: PartKind::Refusal, .. } => Command::encode_refusals,
            QueuedShardBatch { part: SubBatch { sequence: Some(_), .. }, .. } => Command::encode_sequenced_batch,
            QueuedShardBatch { allow_partial: true, .. } => Command::encode_partial_batch,
            QueuedShardBatch { .. } => Command::encode_batch,
        };
        (carried, encode(&parts))
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::id::IdempotencyKey;

    use super::*;

    fn part(sequence: u64, bytes: usize, allow_partial: bool) -> QueuedShardBatch {
        let part = SubBatch {
            key: IdempotencyKey(sequence.into()),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch: vec![0; bytes].into(),
            sequence: None,
        };
        QueuedShardBatch { sequence, request: sequence, part, allow_partial, is_resent: false, kind: PartKind::Records }
    }

    #[test]
    fn cancelling_the_backoff_keeps_the_time_of_the_first_failure() {
        let mut queue = ShardSendQueue::default();
        queue.cancel_backoff();
        assert!(queue.backoff.is_none());
        let began = Instant::now();
        queue.back_off(began, RetryReason::NoLeader);
        let waits = |queue: &ShardSendQueue, now: Instant| {
            queue.backoff.map(|trouble| (trouble.not_before > now, trouble.since))
        };
        assert_eq!(waits(&queue, began), Some((true, began)));
        queue.cancel_backoff();
        assert_eq!(waits(&queue, began + LEADER_POLL / 2), Some((false, began)));
        let later = began + limits::UNAVAILABLE_AFTER;
        assert_eq!(queue.stall_reason(later, limits::UNAVAILABLE_AFTER / 2), Some(RetryReason::NoLeader));
        queue.back_off(later, RetryReason::NoLeader);
        assert_eq!(waits(&queue, later), Some((true, began)));
    }

    #[test]
    fn a_small_batch_waits_while_an_entry_is_in_flight() {
        let (mut queue, now) = (ShardSendQueue::default(), Instant::now());
        assert!(!queue.is_ready(now));
        queue.put(part(1, 100, false));
        assert!(queue.is_ready(now));
        queue.in_flight = 1;
        assert!(!queue.is_ready(now));
        queue.put(part(2, limits::ENTRY_BYTES_MIN, false));
        assert!(queue.is_ready(now));
        queue.remove_request(2);
        assert!(!queue.is_ready(now));
    }

    #[test]
    fn parts_are_batched_in_order_and_partial_parts_are_batched_separately() {
        let mut queue = ShardSendQueue::default();
        [(3, true), (1, false), (2, false), (4, false)].into_iter().for_each(|(at, some)| queue.put(part(at, 9, some)));
        let mut next = || {
            let (carried, payload) = queue.take_entry(1 << 20);
            let Ok(Command::Batch { subs, allow_partial, .. }) = Command::decode(&payload) else {
                panic!("expected a batch command")
            };
            assert_eq!(subs.len(), carried.len());
            (carried.iter().map(|carried| carried.sequence).collect::<Vec<_>>(), allow_partial)
        };
        assert_eq!([next(), next(), next()], [(vec![1, 2], false), (vec![3], true), (vec![4], false)]);
    }
}
