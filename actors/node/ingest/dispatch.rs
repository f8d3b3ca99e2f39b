//! The ingester's decision logic. A request is split into parts, each a batch of records for one shard. This module batches parts into Raft
//! entries, sends them to shard leaders, retries them, and responds.
//!
//! It does no I/O. It receives events, the current time and the known leaders, and returns effects that the actor must execute in order.
//!
//! Parts that failed, or may have failed, are retried in their original order on the current leader. The shard deduplicates parts by key
//! when it applies them, so nothing is stored twice.
//!
//! After shards were added, a request first sends its claims in the same way, and is encoded once all are answered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::block::l0::EncodedBatch;
use millpond_core::id::{IdempotencyKey, NodeId, Offset, ShardId};
use millpond_core::label::Labels;
use millpond_core::limits;
use millpond_core::protocol::{BulkOutcome, RecordRejections, RejectionReason};
use millpond_core::routing::RequestIdempotencyKey;
use millpond_core::shard::{self, SubBatch, SubBatchOutcome};
use tokio::time::Instant;

use super::prepare::{BulkItemOutcomes, EncodedIngestRequest, FamilySizes};
use super::shard_queue::{PartKind, QueuedShardBatch, RetryReason, ShardSendQueue};
use super::{IngestResult, IngestStatus, StreamLimitRejections};
use crate::context::memory::MemoryReservation;
use crate::context::messages::append::AppendOutcome;

/// An input to the ingester's logic for batching and retrying writes.
#[derive(Debug)]
pub enum Event {
    /// A request was decoded, and its initial shards must answer these claims before it can be encoded.
    ClaimsNeeded { request: u64, claims: Vec<(ShardId, SubBatch)> },
    /// A request was decoded, routed and encoded, or was rejected.
    Prepared { request: u64, outcome: Result<EncodedIngestRequest, IngestStatus> },
    /// A Raft entry that was sent to a shard's leader has an outcome.
    AppendCompleted {
        /// The id that the ingester assigned to the entry when it sent it.
        entry_id: u64,
        outcome: AppendOutcome,
    },
    /// The periodic timer fired.
    Tick,
}

/// An action for the actor to execute.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "effects are executed at once, and a box would cost an allocation per request"
)]
pub(super) enum Effect {
    /// Send an entry to its shard's leader, and report the outcome as [`Event::AppendCompleted`].
    Send {
        /// The id under which the entry's outcome must be reported.
        entry_id: u64,
        shard: ShardId,
        to: NodeId,
        payload: Bytes,
    },
    /// Encode a request whose claims are all answered, and report it as [`Event::Prepared`].
    Encode { request: u64, sizes: FamilySizes },
    /// Respond to the listener that is waiting for a request.
    Respond { request: u64, result: IngestResult },
    /// Count in the metrics that a shard skipped a batch it had already stored.
    Duplicate,
}

/// The error message for writes that arrive before the cluster has formed.
pub const NOT_FORMED: &str = "the cluster has not formed yet; run `millpond status` to see which nodes are missing, then retry the whole request";

/// The error message for writes to a shard that has no majority with disk space.
pub(super) const DISKS_FULL: &str = "the disk is nearly full on too many nodes; free space on those that `millpond status` names, or shorten the retention";

/// The error message for a retry on a node that has not learned of the shards that an earlier attempt used.
const SHARDS_ADDED: &str = "shards were added, and this node has not caught up with that yet; retry the whole request";

/// The error message for an entry that a shard could not decode.
const CORRUPTED: &str = "an entry was corrupted in transit; retry the whole request";

/// This node's view of the cluster at the time of an event.
pub(super) trait DispatchClusterView {
    /// Returns the shard's leader, if known.
    fn leader(&self, shard: ShardId) -> Option<NodeId>;
    /// Returns true if every node supports batches in which only the streams over the tenant's limit are rejected, and the rest is stored.
    fn supports_partial_batches(&self) -> bool;
    /// Returns true if the cluster has formed. Until then it has no shards.
    fn is_formed(&self) -> bool;
    /// Returns true if a majority of nodes, including this one, is connected, so that a leaderless shard can elect a leader.
    fn has_connected_majority(&self) -> bool;
}

/// The current time and this node's view of the cluster, for handling one ingester event.
#[derive(Clone, Copy)]
struct IngestEventContext<'s> {
    now: Instant,
    cluster: &'s dyn DispatchClusterView,
}

/// Batches the pending requests of one ingester into Raft entries, sends them to shard leaders and retries them.
pub(super) struct IngestDispatcher {
    entry_bytes_max: usize,
    /// The maximum number of in-flight entries per shard.
    in_flight_max: usize,
    requests: BTreeMap<u64, PendingIngestRequest>,
    queues: BTreeMap<ShardId, ShardSendQueue>,
    in_flight: BTreeMap<u64, InFlightEntry>,
    /// The last id assigned. Requests, in-flight entries and queued parts share this counter.
    last_id: u64,
    effects: Vec<Effect>,
}

/// A request that has not been answered yet.
struct PendingIngestRequest {
    since: Instant,
    /// The number of the request's per-shard parts that have no outcome yet.
    waiting: usize,
    /// The answers to the request's claims so far.
    family_sizes: FamilySizes,
    accepted: usize,
    dropped: usize,
    raw_bytes: usize,
    refusals: RecordRejections,
    items: BulkItemOutcomes,
    over_stream_limit: StreamLimitRejections,
    /// The streams of the request's batches that were rejected entirely because of the tenant's stream limit. `refused_parts` holds the
    /// number of the first such batch for each idempotency key and shard.
    refused_streams: BTreeSet<Labels>,
    refused_parts: BTreeMap<(IdempotencyKey, ShardId), u32>,
    is_keyed_by_body: bool,
    /// Whether a shard had already stored a batch that this request sent for the first time, which makes the request a client's retry.
    was_duplicate: bool,
    /// Whether valid records are stored even when other records are rejected.
    allow_partial: bool,
    /// See [`EncodedIngestRequest::is_whole`].
    is_whole: bool,
    shards: BTreeSet<ShardId>,
    first_offset: Option<Offset>,
    failure: Option<IngestStatus>,
    /// Memory reserved for the request's encoded records until the outcome is known.
    reservation: Option<MemoryReservation>,
}

/// A Raft entry that was sent to a shard's leader and has no outcome yet.
struct InFlightEntry {
    shard: ShardId,
    to: NodeId,
    parts: Vec<QueuedShardBatch>,
}

impl IngestDispatcher {
    /// Creates an idle dispatcher. `in_flight_max` limits the in-flight entries per shard.
    pub(super) fn new(entry_bytes_max: usize, in_flight_max: usize) -> Self {
        Self {
            entry_bytes_max,
            in_flight_max,
            requests: BTreeMap::new(),
            queues: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            last_id: 0,
            effects: Vec::new(),
        }
    }

    /// Registers an ingest request that is still being decoded and returns its id.
    pub(super) fn open(&mut self, now: Instant, allow_partial: bool) -> u64 {
        let request = self.next_id();
        let open = PendingIngestRequest {
            since: now,
            waiting: 0,
            family_sizes: FamilySizes::new(),
            accepted: 0,
            dropped: 0,
            raw_bytes: 0,
            refusals: RecordRejections::default(),
            items: BulkItemOutcomes::default(),
            over_stream_limit: StreamLimitRejections::default(),
            refused_streams: BTreeSet::new(),
            refused_parts: BTreeMap::new(),
            is_keyed_by_body: false,
            was_duplicate: false,
            allow_partial,
            is_whole: false,
            shards: BTreeSet::new(),
            first_offset: None,
            failure: None,
            reservation: None,
        };
        self.requests.insert(request, open);
        request
    }

    /// Returns true if no request is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the shard and node that an entry was sent to, or `None` if it is no longer in flight.
    pub(super) fn destination(&self, entry_id: u64) -> Option<(ShardId, NodeId)> {
        self.in_flight.get(&entry_id).map(|entry| (entry.shard, entry.to))
    }

    /// Handles an event and returns the effects to execute.
    pub(super) fn handle(&mut self, now: Instant, cluster: &dyn DispatchClusterView, event: Event) -> Vec<Effect> {
        let context = IngestEventContext { now, cluster };
        match event {
            Event::ClaimsNeeded { request, claims } => self.enqueue(context, request, claims, PartKind::Claim),
            Event::Prepared { request, outcome } => self.on_prepared(context, request, outcome),
            Event::AppendCompleted { entry_id, outcome } => self.on_append_completed(context, entry_id, outcome),
            Event::Tick => self.tick(context),
        }
        std::mem::take(&mut self.effects)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn on_prepared(
        &mut self,
        context: IngestEventContext<'_>,
        request: u64,
        outcome: Result<EncodedIngestRequest, IngestStatus>,
    ) {
        let Some(open) = self.requests.get_mut(&request) else { return };
        let prepared = match outcome {
            Ok(prepared) => prepared,
            Err(failure) => {
                open.failure = Some(failure);
                self.respond(request);
                return;
            }
        };
        open.reservation = Some(prepared.reservation);
        open.accepted = prepared.accepted;
        open.dropped = prepared.piped.as_ref().map_or(0, |counts| counts.dropped as usize);
        open.raw_bytes = prepared.raw_bytes;
        open.refusals = prepared.refusals;
        open.items = prepared.items;
        open.is_keyed_by_body = prepared.is_keyed_by_body;
        open.is_whole = prepared.is_whole;
        self.enqueue(context, request, prepared.parts, PartKind::Records);
    }

    /// Queues and sends a request's parts or its claims.
    fn enqueue(
        &mut self,
        context: IngestEventContext<'_>,
        request: u64,
        parts: Vec<(ShardId, SubBatch)>,
        kind: PartKind,
    ) {
        let Some(open) = self.requests.get_mut(&request) else { return };
        open.waiting = parts.len();
        open.shards = parts.iter().map(|(shard, _)| *shard).collect();
        let (shards, is_whole) = (open.shards.clone(), open.is_whole);
        for (shard, part) in parts {
            let sequence = self.next_id();
            // If the batch has a stream limit, use the Raft command that can reject individual streams, because only it carries that
            // limit. Every cluster version with tenant limits supports that command.
            let allow_partial = part.streams_max.is_some();
            let kind = if is_whole && part.part == 0 { PartKind::Admission } else { kind };
            self.queues.entry(shard).or_default().put(QueuedShardBatch {
                sequence,
                request,
                part,
                allow_partial,
                is_resent: false,
                kind,
            });
        }
        if shards.is_empty() {
            self.respond(request);
        }
        for shard in shards {
            self.send_ready(context, shard);
        }
    }

    /// Sends a shard's queued record batches as long as its leader is known and it is below the limit on in-flight entries.
    fn send_ready(&mut self, context: IngestEventContext<'_>, shard: ShardId) {
        loop {
            let Some(queue) = self.queues.get_mut(&shard) else { return };
            if queue.in_flight >= self.in_flight_max || !queue.is_ready(context.now) {
                return;
            }
            let Some(to) = context.cluster.leader(shard) else {
                queue.back_off(context.now, RetryReason::NoLeader);
                return;
            };
            let (parts, payload) = queue.take_entry(self.entry_bytes_max);
            queue.in_flight += 1;
            let entry_id = self.next_id();
            self.in_flight.insert(entry_id, InFlightEntry { shard, to, parts });
            self.effects.push(Effect::Send { entry_id, shard, to, payload });
        }
    }

    fn on_append_completed(&mut self, context: IngestEventContext<'_>, entry_id: u64, outcome: AppendOutcome) {
        let Some(InFlightEntry { shard, to, parts }) = self.in_flight.remove(&entry_id) else { return };
        let queue = self.queues.get_mut(&shard).expect("a shard queue outlives its in-flight entries");
        queue.in_flight -= 1;
        let verdicts = match outcome {
            AppendOutcome::Applied(verdicts) if verdicts.len() == parts.len() => verdicts,
            AppendOutcome::NotLeader(_) => {
                self.on_not_leader(context, shard, to, parts);
                return;
            }
            AppendOutcome::Applied(_)
            | AppendOutcome::Metadata(_)
            | AppendOutcome::Controlled(_)
            | AppendOutcome::Unknown => {
                let carried =
                    parts.into_iter().map(|carried| QueuedShardBatch { is_resent: true, ..carried }).collect();
                self.requeue(context, shard, carried, RetryReason::NoLeader);
                return;
            }
            AppendOutcome::Busy => {
                self.requeue(context, shard, parts, RetryReason::Busy);
                return;
            }
        };
        queue.backoff = None;
        let mut again = Vec::new();
        for (carried, verdict) in parts.into_iter().zip(verdicts) {
            if carried.kind == PartKind::Claim {
                self.on_claim_outcome(shard, &carried, verdict.outcome);
            } else {
                again.extend(self.on_part_outcome(context, shard, carried, verdict.outcome));
            }
        }
        if !again.is_empty() {
            self.requeue(context, shard, again, RetryReason::NoLeader);
        }
        self.send_ready(context, shard);
    }

    /// Records the family size that an initial shard has decided on, and has the request encoded if that was the last one.
    fn on_claim_outcome(&mut self, shard: ShardId, claim: &QueuedShardBatch, outcome: SubBatchOutcome) {
        let request = claim.request;
        let Some(open) = self.requests.get_mut(&request) else { return };
        let size = if let SubBatchOutcome::Claimed { size: size @ 2..=limits::SHARDS_MAX } = outcome {
            size
        } else if let SubBatchOutcome::Known { .. } = outcome {
            // An earlier attempt has stored records in the initial shard alone.
            1
        } else {
            open.failure = Some(IngestStatus::Unavailable(CORRUPTED));
            return self.respond(request);
        };
        open.family_sizes.insert((shard, claim.part.key), size);
        open.waiting -= 1;
        if open.waiting == 0 {
            self.effects.push(Effect::Encode { request, sizes: std::mem::take(&mut open.family_sizes) });
        }
    }

    /// Handles a shard's result for one part (a batch of a request's records). Returns the part if it must be sent again.
    fn on_part_outcome(
        &mut self,
        context: IngestEventContext<'_>,
        shard: ShardId,
        carried: QueuedShardBatch,
        outcome: SubBatchOutcome,
    ) -> Option<QueuedShardBatch> {
        let request = carried.request;
        let failure = match outcome {
            // This attempt has counted the refused records already.
            SubBatchOutcome::KnownInPart { .. } if carried.kind == PartKind::Refusal => None,
            SubBatchOutcome::Stored { .. } => None,
            SubBatchOutcome::Conflict if self.record_item_outcome(&carried, BulkOutcome::Duplicate) => {
                self.effects.push(Effect::Duplicate);
                None
            }
            SubBatchOutcome::TooManyStreams
                if self.record_item_outcome(&carried, BulkOutcome::Refused(RejectionReason::TooManyStreams)) =>
            {
                None
            }
            SubBatchOutcome::Known { .. } | SubBatchOutcome::KnownInPart { .. } => {
                self.effects.push(Effect::Duplicate);
                let open = self.requests.get_mut(&request)?;
                open.was_duplicate |= !carried.is_resent;
                open.over_stream_limit.on_earlier_attempt |= matches!(outcome, SubBatchOutcome::KnownInPart { .. });
                open.failure_if_incomplete()
            }
            SubBatchOutcome::Gap => match self.requests.get(&request)?.resend_after_gap(shard, carried.clone()) {
                Some(again) => return Some(again),
                None => Some(IngestStatus::TooManyStreams),
            },
            SubBatchOutcome::TooManyStreams => {
                let (open, batch) =
                    (self.requests.get_mut(&request)?, EncodedBatch::open(carried.part.batch.clone()).ok());
                let has_others = batch.as_ref().is_none_or(|batch| batch.streams().len() > 1);
                if open.allow_partial
                    && has_others
                    && !carried.allow_partial
                    && context.cluster.supports_partial_batches()
                {
                    return Some(QueuedShardBatch { allow_partial: true, ..carried });
                }
                let is_followed = carried.part.sequence.is_some_and(|sequence| sequence.reaches.is_none());
                // Otherwise the later parts get other keys, and a producer's retry that the limit admits would store them again.
                if let Some(batch) = batch.as_ref().filter(|_| open.allow_partial && is_followed) {
                    open.refuse_whole(batch);
                    let part = SubBatch { batch: Bytes::new(), streams_max: None, sequence: None, ..carried.part };
                    return Some(QueuedShardBatch { part, kind: PartKind::Refusal, ..carried });
                }
                open.refused_parts.entry((carried.part.key, shard)).or_insert(carried.part.part);
                // Count the batch's streams as rejected only if each is known to be over the tenant's stream limit. Otherwise fail the
                // request.
                match batch.filter(|_| open.allow_partial && (carried.allow_partial || !has_others)) {
                    Some(batch) => {
                        open.refuse_whole(&batch);
                        open.refuse_sent_stream(carried.part.key);
                        None
                    }
                    None => Some(IngestStatus::TooManyStreams),
                }
            }
            SubBatchOutcome::StoredInPart { refused, .. } => {
                let (open, batch) =
                    (self.requests.get_mut(&request)?, EncodedBatch::open(carried.part.batch.clone()).ok());
                let streams = batch.as_ref().map(EncodedBatch::streams).unwrap_or_default();
                let named = refused.named.iter().flatten().filter_map(|at| Some(&streams.get(*at as usize)?.labels));
                open.accepted = open.accepted.saturating_sub(refused.rows as usize);
                open.over_stream_limit.add(refused.rows as usize, refused.streams as usize, named);
                open.refuse_sent_stream(carried.part.key);
                open.failure_if_incomplete()
            }
            SubBatchOutcome::Conflict => Some(IngestStatus::Conflict),
            SubBatchOutcome::OutOfOrder => Some(IngestStatus::OutOfOrder),
            SubBatchOutcome::Claimed { .. } => Some(IngestStatus::Unavailable(SHARDS_ADDED)),
            SubBatchOutcome::Malformed => Some(IngestStatus::Unavailable(CORRUPTED)),
        };
        if let SubBatchOutcome::Stored { first, .. }
        | SubBatchOutcome::StoredInPart { first, .. }
        | SubBatchOutcome::Known { first } = outcome
            && carried.part.part == 0
        {
            self.requests.get_mut(&request)?.first_offset = Some(first);
        }
        self.complete_part(request, failure);
        None
    }

    /// If the batch is a single item of a bulk request with its own idempotency key, records that only this item was not stored and returns
    /// true.
    fn record_item_outcome(&mut self, carried: &QueuedShardBatch, fate: BulkOutcome) -> bool {
        let Some(open) = self.requests.get_mut(&carried.request) else { return false };
        let Some(item) = open.items.keyed.get(&carried.part.body) else { return false };
        open.items.list[*item].outcome = fate;
        open.accepted = open.accepted.saturating_sub(1);
        if let BulkOutcome::Refused(reason) = fate {
            *open.refusals.counts.entry(reason).or_default() += 1;
        }
        true
    }

    /// Handles a not-leader response. If another leader is already known, retries there immediately. After a second failure in a row,
    /// retries after a delay.
    fn on_not_leader(
        &mut self,
        context: IngestEventContext<'_>,
        shard: ShardId,
        request: NodeId,
        carried: Vec<QueuedShardBatch>,
    ) {
        let elsewhere = context.cluster.leader(shard).is_some_and(|leader| leader != request);
        let first = self.queues.get(&shard).is_some_and(|queue| queue.backoff.is_none());
        self.requeue(context, shard, carried, RetryReason::NoLeader);
        if elsewhere && first {
            self.queues.entry(shard).or_default().cancel_backoff();
            self.send_ready(context, shard);
        }
    }

    /// Puts failed request parts back into the shard's send queue at their original positions, to be retried after a delay.
    fn requeue(
        &mut self,
        context: IngestEventContext<'_>,
        shard: ShardId,
        carried: Vec<QueuedShardBatch>,
        reason: RetryReason,
    ) {
        let queue = self.queues.get_mut(&shard).expect("a shard queue outlives its in-flight entries");
        for carried in carried {
            if self.requests.contains_key(&carried.request) {
                queue.put(carried);
            }
        }
        queue.back_off(context.now, reason);
    }

    /// Records that one per-shard part of a request has completed, and responds to the request if it was the last.
    fn complete_part(&mut self, request: u64, failure: Option<IngestStatus>) {
        let Some(open) = self.requests.get_mut(&request) else { return };
        // The shard would never accept the parts after one that is out of order.
        open.waiting = if matches!(failure, Some(IngestStatus::OutOfOrder)) { 0 } else { open.waiting - 1 };
        open.failure = open.failure.take().or(failure);
        if open.waiting == 0 {
            self.respond(request);
        }
    }

    fn respond(&mut self, request: u64) {
        let Some(mut open) = self.requests.remove(&request) else { return };
        for item in &mut open.items.list {
            if item.stream.take().is_some_and(|labels| open.refused_streams.contains(&labels)) {
                item.outcome = BulkOutcome::Refused(RejectionReason::TooManyStreams);
            }
        }
        let result = IngestResult {
            status: open.failure.unwrap_or(IngestStatus::Stored),
            accepted: open.accepted,
            dropped: open.dropped,
            raw_bytes: open.raw_bytes,
            refusals: open.refusals,
            items: open.items.list,
            over_stream_limit: open.over_stream_limit,
            shards: open.shards.into_iter().collect(),
            is_duplicate_body: open.is_keyed_by_body && open.was_duplicate,
            first_offset: open.first_offset,
        };
        self.effects.push(Effect::Respond { request, result });
    }

    /// Fails expired requests and retries shards whose leader may have changed.
    fn tick(&mut self, context: IngestEventContext<'_>) {
        for (request, verdict) in self.expired_requests(context) {
            self.requests.get_mut(&request).expect("an expired request is pending").failure = Some(verdict);
            self.respond(request);
            self.queues.values_mut().for_each(|queue| queue.remove_request(request));
        }
        self.resend_from_deposed_leaders(context);
        for shard in self.queues.keys().copied().collect::<Vec<_>>() {
            self.send_ready(context, shard);
        }
    }

    /// Returns the expired requests, each with the status to respond with.
    fn expired_requests(
        &self,
        IngestEventContext { now, cluster }: IngestEventContext<'_>,
    ) -> Vec<(u64, IngestStatus)> {
        let can_elect = cluster.is_formed() && cluster.has_connected_majority();
        // Noticing the loss of the majority has taken most of the time that a request may wait.
        let patience = if can_elect { limits::UNAVAILABLE_AFTER / 2 } else { Duration::ZERO };
        let stuck: BTreeMap<ShardId, RetryReason> = self
            .queues
            .iter()
            .filter_map(|(shard, queue)| Some((*shard, queue.stall_reason(now, patience)?)))
            .collect();
        // Many clients drop data that is rejected, so keep retrying the request as long as a new leader can be elected.
        let is_transient = |reason: &RetryReason| *reason == RetryReason::NoLeader && can_elect;
        let late = |(request, open): (&u64, &PendingIngestRequest)| {
            let age = now - open.since;
            let reason = open.shards.iter().find_map(|shard| stuck.get(shard));
            let timeout =
                if reason.is_some_and(is_transient) { limits::INGEST_DEADLINE } else { limits::UNAVAILABLE_AFTER };
            match reason.filter(|_| age >= timeout) {
                Some(_) if !cluster.is_formed() => Some((*request, IngestStatus::Unavailable(NOT_FORMED))),
                Some(reason) => Some((*request, IngestStatus::Unavailable(reason.message()))),
                None => (age >= limits::INGEST_DEADLINE).then_some((*request, IngestStatus::TimedOut)),
            }
        };
        self.requests.iter().filter_map(late).collect()
    }

    /// Resends entries that are in flight to a deposed leader, without waiting for its response. It may be dead, and if it did store the
    /// parts, the shard deduplicates them.
    fn resend_from_deposed_leaders(&mut self, context: IngestEventContext<'_>) {
        let deposed =
            |entry: &InFlightEntry| context.cluster.leader(entry.shard).is_some_and(|leader| leader != entry.to);
        let left = self.in_flight.iter().filter(|(_, entry)| deposed(entry));
        for (entry_id, outcome) in left.map(|(entry_id, left)| (*entry_id, left.outcome())).collect::<Vec<_>>() {
            self.on_append_completed(context, entry_id, outcome);
        }
    }
}

impl PendingIngestRequest {
    /// Returns what to send for a part whose predecessor the shard lacks, or `None` if the request has failed.
    fn resend_after_gap(&self, shard: ShardId, carried: QueuedShardBatch) -> Option<QueuedShardBatch> {
        let SubBatch { key, part, .. } = carried.part;
        if self.refused_parts.get(&(key, shard)).is_none_or(|refused| *refused > part) {
            return Some(carried);
        }
        // An earlier batch of this request was rejected and will never be stored, so the shard would never accept this one under
        // the same idempotency key.
        let part = SubBatch { key: RequestIdempotencyKey::for_part_after_refusal(key, part), part: 0, ..carried.part };
        self.allow_partial.then_some(QueuedShardBatch { part, ..carried })
    }

    /// Fails an all-or-nothing request if any stream was rejected, although its other records may have been stored.
    fn failure_if_incomplete(&self) -> Option<IngestStatus> {
        (!self.allow_partial && !self.over_stream_limit.is_empty()).then_some(IngestStatus::TooManyStreams)
    }

    /// Marks the items of a stream that a pipeline has relabelled. If only some of its new streams were refused, it is unknown which items
    /// those are, so none is reported as stored.
    fn refuse_sent_stream(&mut self, key: IdempotencyKey) {
        self.refused_streams.extend(self.items.sent_streams.get(&key).cloned());
    }

    /// Records that all streams of one batch exceed the tenant's stream limit. The request's other batches are unaffected.
    fn refuse_whole(&mut self, batch: &EncodedBatch) {
        let labels = batch.streams().iter().map(|stream| &stream.labels);
        let new: Vec<&Labels> = labels.filter(|labels| self.refused_streams.insert((*labels).clone())).collect();
        self.accepted = self.accepted.saturating_sub(batch.len() as usize);
        self.over_stream_limit.add(batch.len() as usize, new.len(), new.into_iter());
    }
}

impl InFlightEntry {
    /// Returns the outcome to assume for an entry whose leader was deposed.
    fn outcome(&self) -> AppendOutcome {
        if millpond_core::mutant!(DeposedLeaderTrusted) {
            let known = SubBatchOutcome::Known { first: Offset(0) };
            let verdict = |QueuedShardBatch { part, .. }: &QueuedShardBatch| shard::SubBatchResult {
                key: part.key,
                part: part.part,
                outcome: known,
            };
            return AppendOutcome::Applied(self.parts.iter().map(verdict).collect());
        }
        AppendOutcome::Unknown
    }
}

#[cfg(test)]
mod tests;
