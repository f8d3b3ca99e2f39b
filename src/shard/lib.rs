//! The replicated state of one shard. Applying an entry assigns offsets, skips duplicate parts, enforces stream limits, keeps records in
//! the head until their segment is registered, and drops expired records.
//!
//! The state is a pure function of the entries: two replicas at the same applied index produce byte-identical snapshots. The only clock is
//! shard time, which the leader stamps into each entry and which never decreases. This module has no knowledge of Raft or disks.

mod claims;
mod command;
mod compact;
mod erase;
mod error;
mod fetched;
mod head;
mod keys;
pub mod lifecycle;
mod seal;
mod sequences;
mod streams;
mod tier;

use std::sync::Arc;

use bytes::Bytes;
use claims::CLAIM_FLAG;
use keys::{IdempotencyKeyEntry, IdempotencyKeys};
use millpond_base::entry::{RaftPosition, ShardSnapshot, TierEntry};
use millpond_base::id::{IdempotencyKey, Offset, RaftIndex, ShardId, Term};
use millpond_base::limits;
use millpond_base::mutant;
use millpond_block::l0::EncodedBatch;
use serde::{Deserialize, Serialize};
use streams::ActiveStreams;

pub use command::{Command, SubBatch};
pub use compact::compact;
pub use erase::{erase, salvage};
pub use error::ShardError;
pub use fetched::verify_fetched;
pub use head::{HeadBatch, HeadSize, HeadView};
pub use seal::{SealJob, SealedBlock, VerifiedSegmentSummary, block_format};
pub use sequences::SubBatchSequence;
pub use tier::{TierPolicy, first_local};

/// Limits on a shard's state. They must be equal on all replicas, or the replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// The maximum number of idempotency keys. A request that is split into several batches counts once per batch. The oldest are evicted
    /// first.
    pub keys: usize,
    /// How long an idempotency key is kept, in milliseconds, measured by the leader's timestamps on Raft entries.
    pub key_ttl: u64,
    /// The maximum number of active streams per tenant, unless a batch has its own.
    pub streams_per_tenant: usize,
    /// A stream that is idle for this many milliseconds is evicted if its tenant reaches the stream limit.
    pub stream_ttl: u64,
}

impl Default for ShardOptions {
    fn default() -> Self {
        let milliseconds =
            |ttl: std::time::Duration| u64::try_from(ttl.as_millis()).expect("the limits are a few hours");
        Self {
            keys: limits::KEYS_PER_SHARD_MAX,
            key_ttl: milliseconds(limits::KEY_TTL),
            streams_per_tenant: limits::STREAMS_PER_TENANT_MAX,
            stream_ttl: milliseconds(limits::STREAM_TTL),
        }
    }
}

/// The result of applying one entry to a shard.
#[derive(Clone, Debug)]
pub enum ShardApplyResult {
    /// A batch was applied. Has one result per sub-batch, in order.
    Batch(Vec<SubBatchResult>),
    /// A seal command was applied. The records up to this entry must be written to a segment, followed by a snapshot.
    Seal(Arc<SealJob>),
    /// A retention command was applied, whether or not it dropped any records.
    Dropped,
    /// A fence or a tier command was applied.
    Controlled(ControlOutcome),
    /// A leader's empty first entry, or an eviction of idempotency keys.
    Nothing,
    /// The payload is not a valid command. Every replica skips it in the same way.
    Malformed,
}

/// The result of a fence or a tier command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlOutcome {
    /// The command's Raft entry.
    pub position: RaftPosition,
    /// The offset of the next record at that entry.
    pub next_offset: Offset,
    /// False if the command had no effect, because the shard changed after it was planned.
    pub is_accepted: bool,
}

/// The result of applying one batch of an ingest request, with the idempotency key and batch number that identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubBatchResult {
    /// The request's idempotency key.
    pub key: IdempotencyKey,
    /// The number of this batch among the request's batches for this shard, from 0.
    pub part: u32,
    pub outcome: SubBatchOutcome,
}

/// Whether a sub-batch was stored, and if not, why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubBatchOutcome {
    /// The records were stored in the shard.
    Stored {
        first: Offset,
        /// The number of records. Their offsets are contiguous.
        rows: u32,
    },
    /// The batch is a duplicate and was not stored again.
    Known {
        /// The offset at which the batch's first record was originally stored.
        first: Offset,
    },
    /// The idempotency key was already used with a different request body.
    Conflict,
    /// The shard has no record of the request's preceding batch, so the whole request must be resent.
    Gap,
    /// The batch would exceed the tenant's stream limit or the shard's limit on tenants, and was refused entirely.
    TooManyStreams,
    /// The bytes are not a valid batch.
    Malformed,
    /// The records were stored, except those of streams over the tenant's limit.
    StoredInPart {
        first: Offset,
        /// The number of records stored.
        rows: u32,
        refused: RefusedStreams,
    },
    /// The batch is a duplicate of one that was partially stored, and was not stored again.
    KnownInPart {
        /// The offset at which the batch's first record was originally stored.
        first: Offset,
    },
    /// The key's records are divided among this many shards of the family. For a batch, this means that it was not stored.
    Claimed { size: u32 },
    /// The shard has not stored the producer's preceding batch, so this one was refused.
    OutOfOrder,
}

/// The streams and records of a batch that were refused because of the tenant's stream limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedStreams {
    pub streams: u32,
    pub rows: u32,
    /// The indexes in the batch of the first few refused streams.
    pub named: [Option<u32>; limits::REFUSALS_LISTED_MAX],
}

impl RefusedStreams {
    /// Summarizes what the stream limit removed from `batch`, leaving `kept`. `keep` says for each stream whether it was accepted.
    fn of(batch: &EncodedBatch, kept: &EncodedBatch, keep: &[bool]) -> Self {
        let mut refused = (0_u32..).zip(keep).filter(|(_, kept)| !**kept).map(|(stream, _)| stream);
        let named = std::array::from_fn(|_| refused.next());
        let streams = keep.iter().fold(0, |streams, kept| streams + u32::from(!*kept));
        Self { streams, rows: batch.len() - kept.len(), named }
    }
}

/// A flag bit in the offset kept with an idempotency key. It marks a batch that was only partially stored because of the stream limit. Real
/// offsets never reach this bit.
const PARTIAL_FLAG: u64 = 1 << 63;

/// Asserts `first <= cut <= next`: retention has dropped only sealed records, and only existing records have been sealed.
fn assert_offsets_ordered(shard: ShardId, first: Offset, cut: Offset, next: Offset) {
    if mutant!(OffsetsReused) {
        return;
    }
    assert!(first <= cut, "{shard}: retention dropped up to offset {first}, but seals cut only up to {cut}");
    assert!(cut <= next, "{shard}: seals cut up to offset {cut}, but the next offset is {next}");
}

/// The state of one shard on one replica.
#[derive(Clone, Debug)]
pub struct Shard {
    id: ShardId,
    options: ShardOptions,
    applied: RaftPosition,
    /// Retention has dropped every record below this offset.
    first_offset: Offset,
    /// The first offset after the last seal. Records below it are in a segment or are being written to one.
    cut_offset: Offset,
    next_offset: Offset,
    /// The latest leader timestamp in the applied commands, in milliseconds since the Unix epoch. It is the same on all replicas.
    time: u64,
    keys: IdempotencyKeys,
    streams: ActiveStreams,
    head: head::ShardHead,
    /// The number of claims and empty parts applied since the last seal. They take room in the Raft log, but none in the head.
    unsealed_claims: u64,
    tier: Arc<Vec<TierEntry>>,
    fence: RaftIndex,
    /// The last entry since the shard was restored that changed the tier, or was a fence that needs a seal.
    controlled: RaftIndex,
    /// The last entry since the shard was restored that set the fence.
    fenced: RaftIndex,
}

impl Shard {
    /// Creates an empty shard.
    pub fn new(id: ShardId, options: ShardOptions) -> Self {
        Self {
            id,
            options,
            applied: RaftPosition::default(),
            first_offset: Offset(0),
            cut_offset: Offset(0),
            next_offset: Offset(0),
            time: 0,
            keys: IdempotencyKeys::default(),
            streams: ActiveStreams::default(),
            head: head::ShardHead::default(),
            unsealed_claims: 0,
            tier: Arc::default(),
            fence: RaftIndex(0),
            controlled: RaftIndex(0),
            fenced: RaftIndex(0),
        }
    }

    /// Restores a shard from a snapshot, with an empty head.
    pub fn restore(snapshot: &ShardSnapshot, options: ShardOptions) -> Result<Self, ShardError> {
        let ordered = snapshot.first_offset <= snapshot.next_offset || mutant!(OffsetsReused);
        if !ordered || snapshot.next_offset.0 >= CLAIM_FLAG / 2 {
            return Err(ShardError::Snapshot { part: "offsets" });
        }
        Ok(Self {
            id: snapshot.shard,
            options,
            applied: snapshot.position,
            first_offset: snapshot.first_offset,
            cut_offset: snapshot.next_offset,
            next_offset: match snapshot.segments.last() {
                Some(newest) if mutant!(OffsetsReused) => newest.to,
                Some(_) | None => snapshot.next_offset,
            },
            time: snapshot.time,
            keys: IdempotencyKeys::decode(&snapshot.keys)?,
            streams: ActiveStreams::decode(&snapshot.streams)?,
            head: head::ShardHead::default(),
            unsealed_claims: 0,
            tier: Arc::new(snapshot.tier.clone()),
            fence: snapshot.fence,
            controlled: RaftIndex(0),
            fenced: RaftIndex(0),
        })
    }

    /// Applies an entry. Indexes must increase, but may have gaps.
    ///
    /// # Errors
    /// Fails, without changing the state, if the entry is out of order or its command tag is unknown. The replica must then stop.
    pub fn apply(&mut self, index: RaftIndex, term: Term, payload: &Bytes) -> Result<ShardApplyResult, ShardError> {
        if index <= self.applied.index || term < self.applied.term {
            return Err(ShardError::OutOfOrder { shard: self.id, applied: self.applied, index, term });
        }
        Command::check_tag(payload)?;
        if mutant!(KeysForgottenByTerm) && term > self.applied.term {
            self.keys = IdempotencyKeys::default();
        }
        self.applied = RaftPosition { index, term };
        if payload.is_empty() {
            return Ok(ShardApplyResult::Nothing);
        }
        let Ok(command) = Command::decode(payload) else { return Ok(ShardApplyResult::Malformed) };
        let applied = self.apply_command(index, command);
        assert_offsets_ordered(self.id, self.first_offset, self.cut_offset, self.next_offset);
        Ok(applied)
    }

    fn apply_command(&mut self, index: RaftIndex, command: Command) -> ShardApplyResult {
        fn apply_each(subs: &[SubBatch], mut apply: impl FnMut(&SubBatch) -> SubBatchOutcome) -> ShardApplyResult {
            let result = |sub: &SubBatch| SubBatchResult { key: sub.key, part: sub.part, outcome: apply(sub) };
            ShardApplyResult::Batch(subs.iter().map(result).collect())
        }
        match command {
            Command::Batch { stamp, subs, allow_partial, allow_empty } => {
                self.advance_time(stamp);
                apply_each(&subs, |sub| self.check_and_store(index, sub, allow_partial, allow_empty))
            }
            Command::Admit { stamp, subs } => {
                self.advance_time(stamp);
                apply_each(&subs, |sub| self.admit(sub))
            }
            Command::Refuse { stamp, subs } => {
                self.advance_time(stamp);
                apply_each(&subs, |sub| self.store_key(sub, PARTIAL_FLAG))
            }
            Command::Claim { stamp, claims } => {
                self.advance_time(stamp);
                ShardApplyResult::Batch(claims.iter().map(|claim| self.apply_claim(claim)).collect())
            }
            Command::EvictKeys { stamp, keep } => {
                self.advance_time(stamp);
                self.keys.keep(usize::try_from(keep).unwrap_or(usize::MAX));
                ShardApplyResult::Nothing
            }
            Command::Seal { stamp, hold, compaction } => {
                self.advance_time(stamp);
                ShardApplyResult::Seal(Arc::new(self.cut(hold, compaction)))
            }
            Command::Drop { stamp, below } => {
                self.advance_time(stamp);
                self.drop_below(below);
                self.drop_expired_tier();
                ShardApplyResult::Dropped
            }
            Command::Fence { stamp, index, forget_streams_of } => {
                self.advance_time(stamp);
                self.fence = self.fence.max(index);
                self.streams.forget(&forget_streams_of);
                self.fenced = if index > RaftIndex(0) { self.applied.index } else { self.fenced };
                self.control_outcome(true, index == Command::SEALING_FENCE || !forget_streams_of.is_empty())
            }
            Command::Tier { stamp, entry } => {
                self.advance_time(stamp);
                let is_accepted = self.apply_tier(self.applied.term, entry);
                self.control_outcome(is_accepted, is_accepted)
            }
        }
    }

    fn control_outcome(&mut self, is_accepted: bool, is_change: bool) -> ShardApplyResult {
        if is_change {
            self.controlled = self.applied.index;
        }
        ShardApplyResult::Controlled(ControlOutcome {
            position: self.applied,
            next_offset: self.next_offset,
            is_accepted,
        })
    }

    /// Drops the records below an offset, if they are all covered by applied seal commands. This does not depend on whether their segment
    /// is written yet, so replicas that finish sealing at different times still agree. The first offset never decreases.
    fn drop_below(&mut self, below: Offset) {
        if below <= self.cut_offset {
            self.first_offset = self.first_offset.max(below);
        }
    }

    fn advance_time(&mut self, stamp: u64) {
        self.time = self.time.max(stamp);
        self.keys.evict_before(self.time.saturating_sub(self.options.key_ttl));
    }

    /// Returns the outcome of a sub-batch that is not the next of its request.
    fn check_order(&self, sub: &SubBatch) -> Option<SubBatchOutcome> {
        if let Some(size) = self.claimed_size(sub.key) {
            return Some(SubBatchOutcome::Claimed { size });
        }
        if self.keys.body(sub.key).is_some_and(|body| body != sub.body) {
            return Some(SubBatchOutcome::Conflict);
        }
        let part = if mutant!(KeyWithoutPart) { 0 } else { sub.part };
        if let Some(known) = self.keys.get(sub.key, part) {
            let first = Offset(known.first & !PARTIAL_FLAG);
            return Some(if known.first & PARTIAL_FLAG == 0 {
                SubBatchOutcome::Known { first }
            } else {
                SubBatchOutcome::KnownInPart { first }
            });
        }
        if sub.part > 0 && self.keys.get(sub.key, sub.part - 1).is_none() {
            return Some(SubBatchOutcome::Gap);
        }
        sub.sequence.filter(|sequence| self.is_out_of_order(sequence)).map(|_| SubBatchOutcome::OutOfOrder)
    }

    /// Stores only the key of a sub-batch, with `mark` beside its offset.
    fn store_key(&mut self, sub: &SubBatch, mark: u64) -> SubBatchOutcome {
        self.check_order(sub).unwrap_or_else(|| {
            self.unsealed_claims += 1;
            self.remember(sub, self.next_offset.0 | mark);
            SubBatchOutcome::Stored { first: self.next_offset, rows: 0 }
        })
    }

    fn check_and_store(
        &mut self,
        index: RaftIndex,
        sub: &SubBatch,
        in_part: bool,
        allow_empty: bool,
    ) -> SubBatchOutcome {
        if allow_empty && sub.batch.is_empty() {
            return self.store_key(sub, 0);
        }
        if let Some(outcome) = self.check_order(sub) {
            return outcome;
        }
        let Ok(l0) = EncodedBatch::open(sub.batch.clone()) else { return SubBatchOutcome::Malformed };
        let options = self.options_for(sub);
        if sub.restored || self.streams.admit(l0.streams(), self.time, &options) {
            let (first, rows) = self.store(index, sub, l0, 0);
            return SubBatchOutcome::Stored { first, rows };
        }
        let keep = if in_part { self.streams.admit_each(l0.streams(), self.time, &options) } else { Vec::new() };
        if !keep.contains(&true) {
            return SubBatchOutcome::TooManyStreams;
        }
        // Known streams go on although the limit was lowered.
        if !keep.contains(&false) {
            let (first, rows) = self.store(index, sub, l0, 0);
            return SubBatchOutcome::Stored { first, rows };
        }
        let Ok(kept) = l0.filter_streams(&keep) else { return SubBatchOutcome::Malformed };
        let refused = RefusedStreams::of(&l0, &kept, &keep);
        let (first, rows) = self.store(index, sub, kept, PARTIAL_FLAG);
        SubBatchOutcome::StoredInPart { first, rows, refused }
    }

    fn options_for(&self, sub: &SubBatch) -> ShardOptions {
        let streams_per_tenant = sub.streams_max.map_or(self.options.streams_per_tenant, |most| most as usize);
        ShardOptions { streams_per_tenant, ..self.options }
    }

    /// Applies a sub-batch of [`Command::Admit`].
    fn admit(&mut self, sub: &SubBatch) -> SubBatchOutcome {
        if !sub.batch.is_empty() && self.keys.get(sub.key, sub.part).is_none() {
            let Ok(l0) = EncodedBatch::open(sub.batch.clone()) else { return SubBatchOutcome::Malformed };
            // Known streams go on although the limit was lowered.
            if !self.streams.has_all(l0.streams())
                && !self.streams.admit(l0.streams(), self.time, &self.options_for(sub))
            {
                self.unsealed_claims += 1;
                return SubBatchOutcome::TooManyStreams;
            }
        }
        self.store_key(sub, 0)
    }

    /// Adds a batch's records to the in-memory head and remembers its idempotency key. Returns the first offset and the number of records.
    fn store(&mut self, index: RaftIndex, sub: &SubBatch, l0: EncodedBatch, mark: u64) -> (Offset, u32) {
        let (first, rows) = (self.next_offset, l0.len());
        self.next_offset = Offset(first.0 + u64::from(rows));
        assert!(self.next_offset.0 < CLAIM_FLAG, "{}: offset {first} would overlap the flags of a key", self.id);
        self.remember(sub, first.0 | mark);
        let known = self.streams.share_labels(l0.streams());
        self.head.push(HeadBatch::new(first, index, self.time, l0.share_streams(known)));
        (first, rows)
    }

    fn remember(&mut self, sub: &SubBatch, first: u64) {
        let SubBatch { key, body, part, .. } = *sub;
        self.keys.insert(&IdempotencyKeyEntry { key, body, part, first, time: self.time }, self.options.keys);
        if let Some(sequence) = &sub.sequence {
            self.remember_sequence(sequence);
        }
    }

    /// Applies a seal command: returns a job that writes the unsealed records to a segment. The requested compaction is skipped if
    /// part of its range was dropped or tiered since it was proposed, because its output would bring those records back.
    fn cut(&mut self, hold: RaftIndex, merge: Option<(Offset, Offset)>) -> SealJob {
        let compaction = merge.filter(|(from, to)| *from >= self.first_local() && *to < self.cut_offset);
        let batches = self.head.cut();
        let start = batches.iter().next().map_or(self.next_offset, |batch| batch.base());
        let end = batches.iter().last().map_or(self.next_offset, |batch| batch.end());
        let follows = start == self.cut_offset || mutant!(SealCutElsewhere) || mutant!(OffsetsReused);
        assert!(
            follows,
            "{}: a seal starts at offset {start}, but the previous one ended at {}",
            self.id, self.cut_offset
        );
        assert_eq!(end, self.next_offset, "{}: a seal does not reach the end of the head", self.id);
        self.cut_offset = self.next_offset;
        self.unsealed_claims = 0;
        SealJob {
            hold,
            compaction,
            shard: self.id,
            position: self.applied,
            first_offset: self.first_offset,
            next_offset: self.next_offset,
            time: self.time,
            keys: self.keys.capture(),
            streams: self.streams.clone(),
            tier: Arc::clone(&self.tier),
            fence: self.fence,
            batches,
        }
    }

    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> RaftIndex {
        self.applied.index
    }

    /// Returns the term of the last applied entry.
    pub fn applied_term(&self) -> Term {
        self.applied.term
    }

    /// Returns the lowest offset that retention has not dropped.
    pub fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// Returns the entry of the metadata group that a node must have applied to read the shard, because it hides or restores records.
    pub fn fence(&self) -> RaftIndex {
        self.fence
    }

    /// Returns true if an entry after `sealed` changed the tier or began an erasure. A fence that only hides records needs no seal,
    /// which would let one tenant's requests cut the segments of all.
    pub fn has_control_after(&self, sealed: RaftIndex) -> bool {
        self.controlled > sealed
    }

    /// Returns true if an entry after `sealed` set the fence.
    pub fn has_fence_after(&self, sealed: RaftIndex) -> bool {
        self.fenced > sealed
    }

    /// Returns the offset of the next record to be stored.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Returns the latest leader timestamp in the applied commands, in milliseconds since the Unix epoch.
    pub fn shard_time(&self) -> u64 {
        self.time
    }

    /// Returns the size of the records held in memory, including those that are being written to a segment.
    pub fn head(&self) -> HeadSize {
        self.head.all()
    }

    /// Returns the size of the in-memory records that are not yet being written to a segment.
    pub fn unsealed(&self) -> HeadSize {
        self.head.unsealed_size()
    }

    /// Returns the last Raft entry whose batch was copied into a joined batch. The Raft log may evict entries up to it from memory.
    pub fn evictable_through(&self) -> RaftIndex {
        self.head.joined()
    }

    /// Returns the leader's timestamp on the oldest unsealed batch, in milliseconds since the Unix epoch.
    pub fn unsealed_since(&self) -> Option<u64> {
        self.head.unsealed_since()
    }

    /// Returns the memory use of the idempotency keys, in bytes.
    pub fn keys_memory(&self) -> u64 {
        self.keys.memory()
    }

    /// Returns the number of idempotency keys. A request that was split into several batches counts once per batch.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Returns the time in milliseconds before which idempotency keys may have been evicted early, if any may.
    pub fn keys_complete_since(&self) -> Option<u64> {
        self.keys.complete_since()
    }

    /// Returns an immutable view of the records that are not in a segment yet.
    pub fn view(&self) -> HeadView {
        self.head.view()
    }

    /// Frees the in-memory records covered by the seal at Raft index `through`. Call it once queries are served from their segment.
    pub fn release_sealed(&mut self, through: RaftIndex) {
        assert!(through <= self.applied.index, "{}: the seal at entry {through} was never applied", self.id);
        self.head.release_sealed(through);
    }
}

#[cfg(test)]
mod tests;
