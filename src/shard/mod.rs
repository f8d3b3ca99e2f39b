//! The replicated state of one shard: what every replica makes of the same entries. Offsets are assigned here, known
//! parts skipped, streams counted, the head kept until its segment is registered, and what retention ended forgotten.
//!
//! Everything is a pure function of the entries: two replicas that applied the same index hold the same state, byte
//! for byte in their snapshots. Time is shard time, which the leader stamps into each entry and which never goes
//! back. It does not know raft, disks or who asked.

mod command;
mod error;
mod fetched;
mod head;
mod keys;
pub mod lifecycle;
mod merge;
mod seal;
mod streams;

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::block::l0::L0;
use crate::block::rows::Stream;
use crate::entry::{Position, ShardSnapshot};
use crate::id::{Index, Key, Offset, ShardId, Term};
use crate::limits;

use keys::{Keys, Remembered};
use streams::Streams;

pub use command::{Command, SubBatch};
pub use error::ShardError;
pub use fetched::prove_fetched;
pub use head::{HeadBatch, HeadView, Taken};
pub use merge::merge;
pub use seal::{Proof, SealJob, SealedBlock};

/// The bounds of a shard's state. The same on every replica, or they part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// Idempotency keys remembered, each part of a request counted; oldest out first.
    pub keys: usize,
    /// How long a key is remembered, in milliseconds of shard time.
    pub key_life: u64,
    /// Active streams of one tenant.
    pub streams_per_tenant: usize,
    /// How long a stream without a record counts as active once its tenant is at its bound, in milliseconds.
    pub stream_life: u64,
}

impl Default for ShardOptions {
    fn default() -> Self {
        let milliseconds = |life: std::time::Duration| u64::try_from(life.as_millis()).expect("hours");
        Self {
            keys: limits::KEYS_PER_SHARD_MAX,
            key_life: milliseconds(limits::KEY_LIFE),
            streams_per_tenant: limits::STREAMS_PER_TENANT_MAX,
            stream_life: milliseconds(limits::STREAM_LIFE),
        }
    }
}

/// What became of one entry.
#[derive(Clone, Debug)]
pub enum Applied {
    /// A batch: one verdict per sub-batch, in their order.
    Batch(Vec<Verdict>),
    /// The head was cut: everything through this entry is to become a segment and a snapshot.
    Seal(Arc<SealJob>),
    /// Records below an offset are gone, or were before.
    Dropped,
    /// An empty entry, a leader's first.
    Nothing,
    /// Bytes that are no command; refused by every replica alike.
    Malformed,
}

/// What became of one sub-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The request's key.
    pub key: Key,
    /// Which part of the request in this shard.
    pub part: u32,
    /// What became of it.
    pub outcome: Outcome,
}

/// What can become of a sub-batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Its records are in the head.
    Stored {
        /// The offset of its first record.
        first: Offset,
        /// How many records it has; their offsets are contiguous.
        rows: u32,
    },
    /// The same part was stored before; nothing was stored again.
    Known {
        /// The offset its first record got then.
        first: Offset,
    },
    /// The key was used with another body.
    Conflict,
    /// The part before it is not known: the whole request must be sent again.
    Gap,
    /// The tenant would have more active streams than allowed; the part was refused whole.
    TooManyStreams,
    /// Its bytes are no batch.
    Malformed,
    /// Its records are in the head, but for those of streams that are beyond the tenant's bound.
    StoredInPart {
        /// The offset of its first record.
        first: Offset,
        /// How many records it has there.
        rows: u32,
        /// What is missing.
        refused: Refused,
    },
    /// The same part was stored before, without some of its streams; nothing was stored again.
    KnownInPart {
        /// The offset its first record got then.
        first: Offset,
    },
}

/// Records of a part that were refused for their streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// How many streams.
    pub streams: u32,
    /// How many records.
    pub rows: u32,
    /// The first of the streams, by their place in the batch.
    pub named: [Option<u32>; limits::REFUSALS_NAMED_MAX],
}

impl Refused {
    /// What is missing of a batch of which these streams were kept.
    fn of(batch: &L0, kept: &L0, keep: &[bool]) -> Self {
        let mut refused = (0_u32..).zip(keep).filter(|(_, kept)| !**kept).map(|(stream, _)| stream);
        let named = std::array::from_fn(|_| refused.next());
        let streams = keep.iter().fold(0, |streams, kept| streams + u32::from(!*kept));
        Self { streams, rows: batch.len() - kept.len(), named }
    }
}

/// Set in the offset that a key remembers where its part was stored without some of its streams. No shard has so many records.
const IN_PART: u64 = 1 << 63;

/// Checks that retention has dropped only records that a seal has cut, and that seals have cut only existing records.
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
    applied: Position,
    /// Every record below it is gone.
    first_offset: Offset,
    /// Where the last seal cut: the first offset that is in no segment, nor in one that is being written.
    cut_offset: Offset,
    next_offset: Offset,
    /// Milliseconds since the Unix epoch.
    time: u64,
    keys: Keys,
    streams: Streams,
    head: head::Head,
}

impl Shard {
    /// A shard to which nothing was applied.
    pub fn new(id: ShardId, options: ShardOptions) -> Self {
        Self {
            id,
            options,
            applied: Position::default(),
            first_offset: Offset(0),
            cut_offset: Offset(0),
            next_offset: Offset(0),
            time: 0,
            keys: Keys::default(),
            streams: Streams::default(),
            head: head::Head::default(),
        }
    }

    /// The shard as it was at a snapshot, with an empty head.
    pub fn restore(snapshot: &ShardSnapshot, options: ShardOptions) -> Result<Self, ShardError> {
        let ordered = snapshot.first_offset <= snapshot.next_offset || mutant!(OffsetsReused);
        if !ordered || snapshot.next_offset.0 >= IN_PART / 2 {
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
            keys: Keys::decode(&snapshot.keys)?,
            streams: Streams::decode(&snapshot.streams)?,
            head: head::Head::default(),
        })
    }

    /// Applies the entry. Entries come in order; those that are not commands of the shard may be left out.
    ///
    /// Fails, without changing the state, if the entry is out of order or its command tag is unknown. The replica must then stop.
    pub fn apply(&mut self, index: Index, term: Term, payload: &Bytes) -> Result<Applied, ShardError> {
        if index <= self.applied.index || term < self.applied.term {
            return Err(ShardError::OutOfOrder { shard: self.id, applied: self.applied, index, term });
        }
        Command::check_tag(payload)?;
        if mutant!(KeysForgottenByTerm) && term > self.applied.term {
            self.keys = Keys::default();
        }
        self.applied = Position { index, term };
        if payload.is_empty() {
            return Ok(Applied::Nothing);
        }
        let Ok(command) = Command::decode(payload) else { return Ok(Applied::Malformed) };
        let applied = self.apply_command(index, command);
        assert_offsets_ordered(self.id, self.first_offset, self.cut_offset, self.next_offset);
        Ok(applied)
    }

    fn apply_command(&mut self, index: Index, command: Command) -> Applied {
        match command {
            Command::Batch { stamp, subs, in_part } => {
                self.advance_time(stamp);
                Applied::Batch(subs.iter().map(|sub| self.apply_sub_batch(index, sub, in_part)).collect())
            }
            Command::Forget { stamp, keep } => {
                self.advance_time(stamp);
                self.keys.keep(usize::try_from(keep).unwrap_or(usize::MAX));
                Applied::Nothing
            }
            Command::Seal { stamp, hold, merge } => {
                self.advance_time(stamp);
                Applied::Seal(Arc::new(self.cut(hold, merge)))
            }
            Command::Drop { stamp, below } => {
                self.advance_time(stamp);
                self.drop_below(below);
                Applied::Dropped
            }
        }
    }

    /// Only what a seal has cut can go, whether its segment is registered here or not yet: the rule is one of offsets
    /// alone, so that replicas that seal at different times agree. What came first stays first.
    fn drop_below(&mut self, below: Offset) {
        if below <= self.cut_offset {
            self.first_offset = self.first_offset.max(below);
        }
    }

    fn advance_time(&mut self, stamp: u64) {
        self.time = self.time.max(stamp);
        self.keys.forget_before(self.time.saturating_sub(self.options.key_life));
    }

    fn apply_sub_batch(&mut self, index: Index, sub: &SubBatch, in_part: bool) -> Verdict {
        let outcome = self.judge(index, sub, in_part);
        Verdict { key: sub.key, part: sub.part, outcome }
    }

    fn judge(&mut self, index: Index, sub: &SubBatch, in_part: bool) -> Outcome {
        if self.keys.body(sub.key).is_some_and(|body| body != sub.body) {
            return Outcome::Conflict;
        }
        let part = if mutant!(KeyWithoutPart) { 0 } else { sub.part };
        if let Some(known) = self.keys.get(sub.key, part) {
            let first = Offset(known.first & !IN_PART);
            return if known.first & IN_PART == 0 { Outcome::Known { first } } else { Outcome::KnownInPart { first } };
        }
        if sub.part > 0 && self.keys.get(sub.key, sub.part - 1).is_none() {
            return Outcome::Gap;
        }
        let Ok(l0) = L0::open(sub.batch.clone()) else { return Outcome::Malformed };
        let own = sub.streams_max.map_or(usize::MAX, |most| most as usize);
        let options = ShardOptions { streams_per_tenant: self.options.streams_per_tenant.min(own), ..self.options };
        if sub.restored || self.streams.admit(l0.streams(), self.time, &options) {
            let (first, rows) = self.store(index, sub, l0, 0);
            return Outcome::Stored { first, rows };
        }
        let keep = if in_part { self.streams.admit_each(l0.streams(), self.time, &options) } else { Vec::new() };
        if !keep.contains(&true) {
            return Outcome::TooManyStreams;
        }
        let Ok(kept) = l0.only(&keep) else { return Outcome::Malformed };
        let refused = Refused::of(&l0, &kept, &keep);
        let (first, rows) = self.store(index, sub, kept, IN_PART);
        Outcome::StoredInPart { first, rows, refused }
    }

    /// Puts the records of a part into the head, and remembers the part. Answers where they begin, and how many they are.
    fn store(&mut self, index: Index, sub: &SubBatch, l0: L0, mark: u64) -> (Offset, u32) {
        let (first, rows) = (self.next_offset, l0.len());
        self.next_offset = Offset(first.0 + u64::from(rows));
        assert!(self.next_offset.0 < IN_PART, "{}: offset {first} would overlap the partial-store flag", self.id);
        let SubBatch { key, body, part, .. } = *sub;
        let remembered = Remembered { key, body, part, first: first.0 | mark, time: self.time };
        self.keys.remember(&remembered, self.options.keys);
        let known = self.streams.known(l0.streams());
        self.head.push(HeadBatch::new(first, index, self.time, l0.share_streams(known)));
        (first, rows)
    }

    /// Segments of which retention ended some since the merge was proposed are not merged: they would come back with it.
    fn cut(&mut self, hold: Index, merge: Option<(Offset, Offset)>) -> SealJob {
        let merge = merge.filter(|(from, to)| *from >= self.first_offset && *to < self.cut_offset);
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
        SealJob {
            hold,
            merge,
            shard: self.id,
            position: self.applied,
            first_offset: self.first_offset,
            next_offset: self.next_offset,
            time: self.time,
            keys: self.keys.capture(),
            streams: self.streams.clone(),
            batches,
        }
    }

    /// The same streams, with labels as the shard holds them where it does: whoever holds them for long holds each once.
    pub fn known(&self, streams: &[Stream]) -> Vec<Stream> {
        self.streams.known(streams)
    }

    /// The shard.
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// The index of the last entry applied.
    pub fn applied(&self) -> Index {
        self.applied.index
    }

    /// Its term.
    pub fn applied_term(&self) -> Term {
        self.applied.term
    }

    /// The lowest offset that retention has left: every record below it is gone.
    pub fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// The offset that the next record gets.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Shard time, in milliseconds since the Unix epoch.
    pub fn shard_time(&self) -> u64 {
        self.time
    }

    /// What the head takes, batches that are being sealed included.
    pub fn head(&self) -> Taken {
        self.head.all()
    }

    /// What the batches of it take that no seal has cut yet.
    pub fn unsealed(&self) -> Taken {
        self.head.of_unsealed()
    }

    /// The bytes of every entry through this one are of no use to the head: the log need not keep them in memory.
    pub fn joined(&self) -> Index {
        self.head.joined()
    }

    /// When the oldest batch that no seal has cut yet was stamped, in milliseconds since the Unix epoch.
    pub fn unsealed_since(&self) -> Option<u64> {
        self.head.unsealed_since()
    }

    /// How long the oldest batch that no seal has cut yet waits, in milliseconds of shard time; 0 without one.
    pub fn head_age(&self) -> u64 {
        self.unsealed_since().map_or(0, |since| self.time.saturating_sub(since))
    }

    /// What the idempotency keys take in memory.
    pub fn keys_memory(&self) -> u64 {
        self.keys.memory()
    }

    /// The idempotency keys remembered, each part counted.
    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// The head as of now; later entries do not change it.
    pub fn view(&self) -> HeadView {
        self.head.view()
    }

    /// The segment through this entry is registered: its batches leave the head.
    pub fn sealed(&mut self, through: Index) {
        assert!(through <= self.applied.index, "{}: the seal at entry {through} was never applied", self.id);
        self.head.sealed(through);
    }
}

#[cfg(test)]
mod tests;
