//! The head: batches that are applied and in no registered segment, as they were encoded.
//!
//! Batches are kept in shared pieces, so that a reader's view is a copy of pointers to pieces. A seal ends a piece:
//! what it cut and what came after never share one.
//!
//! Small batches are joined as they come, so that requests of one record cost no more than the same records in one. A view that was
//! taken before keeps the small ones. Only this replica's memory changes: offsets, order and what a seal cuts stay the same.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use crate::block::BlockError;
use crate::block::ids::{Filter, Ids};
use crate::block::l0::{self, L0};
use crate::block::records::Records;
use crate::block::rows::{Projection, Rows, Stream, Summary};
use crate::id::{Index, Offset};
use crate::limits::{BATCH_ROWS_MAX, BATCHES_PER_CHUNK, JOINED_BATCHES, JOINED_BYTES_MAX, JOINED_RAW_BYTES_MAX};

/// One batch with its place.
#[derive(Clone, Debug)]
pub struct HeadBatch {
    base: Offset,
    index: Index,
    time: u64,
    l0: L0,
    /// Made when an id is first looked for.
    ids: OnceLock<Filter>,
}

impl HeadBatch {
    pub(super) fn new(base: Offset, index: Index, time: u64, l0: L0) -> Self {
        Self { base, index, time, l0, ids: OnceLock::new() }
    }

    /// The offset of its first record.
    pub fn base(&self) -> Offset {
        self.base
    }

    /// Returns the offset after its last record.
    pub(super) fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.l0.len()))
    }

    /// The entry it came with; the last of them where it was joined.
    pub fn index(&self) -> Index {
        self.index
    }

    /// What it spans.
    pub fn summary(&self) -> Summary {
        self.l0.summary(self.base.0)
    }

    /// Its distinct streams.
    pub fn streams(&self) -> &[Stream] {
        self.l0.streams()
    }

    /// Whether its lines may hold all of these ids: `false` is certain. The first who asks has them all looked through.
    pub fn may_hold(&self, ids: &Ids) -> Result<bool, BlockError> {
        let filter = match self.ids.get() {
            Some(filter) => filter,
            None => {
                let filter = self.records()?.ids()?;
                self.ids.get_or_init(|| filter)
            }
        };
        ids.may_be_in(filter, filter.len())
    }

    /// Its records, of which each column is read when it is first needed.
    pub fn records(&self) -> Result<Records, BlockError> {
        self.l0.records(self.base.0)
    }

    /// What it takes in memory.
    pub fn memory(&self) -> u64 {
        size_of::<Self>() as u64 + self.l0.memory()
    }

    /// Whether it is worth to be joined with its neighbours: it takes no more than so many bytes, and as many of its kind make one
    /// that is read at once.
    fn is_small(&self, bytes_max: u64) -> bool {
        let (raw, rows) = (self.summary().raw_bytes, self.l0.len() as usize);
        self.memory() <= bytes_max && raw <= JOINED_RAW_BYTES_MAX && rows <= BATCH_ROWS_MAX / JOINED_BATCHES
    }

    /// Decodes its records, in the order of their offsets.
    pub fn rows(&self, projection: Projection) -> Result<Rows, BlockError> {
        self.l0.rows(self.base.0, projection)
    }
}

pub(super) type Chunk = Arc<Vec<Arc<HeadBatch>>>;

/// One batch of the records of several that follow on each other. `None` where one of them is damaged. Few records are soon joined
/// again, so they are not packed before.
fn join(batches: &[Arc<HeadBatch>]) -> Option<HeadBatch> {
    let (first, last) = (batches.first()?, batches.last()?);
    let parts: Vec<&L0> = batches.iter().map(|batch| &batch.l0).collect();
    Some(HeadBatch::new(first.base, last.index, first.time, l0::join(&parts, batches.len() < rows(batches)).ok()?))
}

fn rows(batches: &[Arc<HeadBatch>]) -> usize {
    batches.iter().map(|batch| batch.l0.len() as usize).sum()
}

/// What batches take: as users sent them, and in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// Raw bytes of lines and metadata.
    pub raw: u64,
    /// Bytes in memory.
    pub memory: u64,
}

impl Taken {
    fn of(batch: &HeadBatch) -> Self {
        Self { raw: batch.summary().raw_bytes, memory: batch.memory() }
    }

    fn add(&mut self, other: Self) {
        self.raw += other.raw;
        self.memory += other.memory;
    }

    fn remove(&mut self, other: Self) {
        self.raw -= other.raw;
        self.memory -= other.memory;
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Head {
    chunks: VecDeque<Chunk>,
    /// How many chunks at the end no seal has cut.
    unsealed: usize,
    all: Taken,
    of_unsealed: Taken,
    /// The bytes of every entry through it may go: what was in them was joined, or never in the head.
    joined: Index,
}

impl Head {
    pub(super) fn push(&mut self, batch: HeadBatch) {
        if let Some(last) = self.chunks.back().and_then(|chunk| chunk.last()) {
            assert_eq!(last.end(), batch.base, "the offsets in the head must be contiguous");
            assert!(last.index <= batch.index, "a batch of entry {} follows one of entry {}", batch.index, last.index);
        }
        self.count(&batch);
        let batch = Arc::new(batch);
        match self.chunks.back_mut() {
            Some(chunk) if self.unsealed > 0 && chunk.len() < BATCHES_PER_CHUNK => Arc::make_mut(chunk).push(batch),
            Some(_) | None => {
                self.chunks.push_back(Arc::new(vec![batch]));
                self.unsealed += 1;
            }
        }
        JOINED_BYTES_MAX.into_iter().for_each(|bytes_max| self.join_tail(bytes_max));
    }

    fn count(&mut self, batch: &HeadBatch) {
        let taken = Taken::of(batch);
        self.all.add(taken);
        self.of_unsealed.add(taken);
    }

    /// Joins the last batches of the last piece, where that many take no more than so many bytes each.
    fn join_tail(&mut self, bytes_max: u64) {
        let Some(chunk) = self.chunks.back_mut() else { return };
        let tail = chunk.iter().rev().take(JOINED_BATCHES);
        if tail.take_while(|batch| batch.is_small(bytes_max)).count() < JOINED_BATCHES {
            return;
        }
        let from = chunk.len() - JOINED_BATCHES;
        let Some(joined) = join(&chunk[from..]) else { return };
        assert_eq!(joined.l0.len() as usize, rows(&chunk[from..]), "joining batches changed the number of records");
        let chunk = Arc::make_mut(chunk);
        for small in chunk.drain(from..) {
            let taken = Taken::of(&small);
            self.all.remove(taken);
            self.of_unsealed.remove(taken);
        }
        self.joined = joined.index;
        self.count(&joined);
        if let Some(chunk) = self.chunks.back_mut() {
            Arc::make_mut(chunk).push(Arc::new(joined));
        }
    }

    /// Everything through this entry was joined with others, or is larger than what is joined: the log need not keep it in memory.
    pub(super) fn joined(&self) -> Index {
        self.joined
    }

    /// Ends the piece: what was not cut before, in order.
    pub(super) fn cut(&mut self) -> HeadView {
        let from = if mutant!(SealCutElsewhere) { 0 } else { self.chunks.len() - self.unsealed };
        (self.unsealed, self.of_unsealed) = (0, Taken::default());
        HeadView { chunks: self.chunks.range(from..).cloned().collect() }
    }

    pub(super) fn sealed(&mut self, through: Index) {
        while self.chunks.len() > self.unsealed && self.chunks[0].last().is_some_and(|last| last.index <= through) {
            let chunk = self.chunks.pop_front().expect("there is one");
            chunk.iter().for_each(|batch| self.all.remove(Taken::of(batch)));
        }
        let oldest = self.chunks.front().and_then(|chunk| chunk.first());
        assert!(oldest.is_none_or(|batch| batch.index > through), "no seal cut the head at entry {through}");
    }

    pub(super) fn all(&self) -> Taken {
        self.all
    }

    pub(super) fn of_unsealed(&self) -> Taken {
        self.of_unsealed
    }

    pub(super) fn unsealed_since(&self) -> Option<u64> {
        self.chunks.get(self.chunks.len() - self.unsealed)?.first().map(|batch| batch.time)
    }

    pub(super) fn view(&self) -> HeadView {
        HeadView { chunks: self.chunks.iter().cloned().collect() }
    }
}

/// The head as it was at one moment; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct HeadView {
    chunks: Vec<Chunk>,
}

impl HeadView {
    /// The batches, in the order of their offsets.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<HeadBatch>> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// How many batches there are.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }
}
