//! The head: applied batches that are not yet in a registered segment, kept in their encoded form.
//!
//! Batches are stored in shared chunks, so a reader's view copies only chunk pointers. A seal closes the current chunk, so no chunk has
//! batches from both sides of a seal.
//!
//! Small batches are joined as they arrive, so that many one-record requests use no more memory than one large request. Existing views keep
//! the small batches. Joining affects only this replica's memory, not offsets, order or what a seal cuts.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use millpond_base::id::{Offset, RaftIndex};
use millpond_base::limits::{
    BATCH_ROWS_MAX, BATCHES_PER_CHUNK, JOINED_BATCHES, JOINED_BYTES_MAX, JOINED_RAW_BYTES_MAX,
};
use millpond_base::mutant;
use millpond_block::BlockError;
use millpond_block::bloom::{BloomFilters, TenantSalt};
use millpond_block::ids::IdBloomKeys;
use millpond_block::l0::{self, EncodedBatch};
use millpond_block::records::RecordReader;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use millpond_block::value_keys::ValueKey;

/// A batch of records that is held in memory until it is sealed, with its first offset and the index of its Raft entry.
#[derive(Clone, Debug)]
pub struct HeadBatch {
    base: Offset,
    index: RaftIndex,
    time: u64,
    l0: EncodedBatch,
    /// A Bloom filter of the IDs, such as trace IDs, in the batch's lines. Built on the first search for an ID.
    ids: OnceLock<BloomFilters>,
    /// A Bloom filter of the batch's field values. Built on the first search for a value.
    values: OnceLock<BloomFilters>,
}

impl HeadBatch {
    pub(super) fn new(base: Offset, index: RaftIndex, time: u64, l0: EncodedBatch) -> Self {
        Self { base, index, time, l0, ids: OnceLock::new(), values: OnceLock::new() }
    }

    /// Returns the offset of the batch's first record.
    pub fn base(&self) -> Offset {
        self.base
    }

    /// Returns the offset after the batch's last record.
    pub(super) fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.l0.len()))
    }

    /// Returns the index of the Raft entry that added the batch. If it was merged from several small batches, this is the last entry.
    pub fn index(&self) -> RaftIndex {
        self.index
    }

    pub fn summary(&self) -> RecordsSummary {
        self.l0.summary(self.base.0)
    }

    /// Returns the batch's distinct streams.
    pub fn streams(&self) -> &[Stream] {
        self.l0.streams()
    }

    /// Returns false if the tenant's lines certainly do not contain all of these IDs. The first call scans all lines to build a Bloom
    /// filter.
    pub fn may_contain(&self, ids: &IdBloomKeys, tenant: TenantSalt) -> Result<bool, BlockError> {
        let filter = self.filter(&self.ids, RecordReader::ids)?;
        ids.may_be_in(filter, filter.end(), tenant)
    }

    /// Returns false if no field of the tenant has the value. The first call scans all records to build a Bloom filter.
    pub fn may_contain_value(&self, value: ValueKey, tenant: TenantSalt) -> Result<bool, BlockError> {
        let filter = self.filter(&self.values, RecordReader::value_filter)?;
        value.may_be_in(filter, filter.end(), tenant)
    }

    /// Returns the filter in `cell`, building it on first use.
    fn filter<'a>(
        &self,
        cell: &'a OnceLock<BloomFilters>,
        build: fn(&RecordReader) -> Result<BloomFilters, BlockError>,
    ) -> Result<&'a BloomFilters, BlockError> {
        if let Some(filter) = cell.get() {
            return Ok(filter);
        }
        let filter = build(&self.records()?)?;
        Ok(cell.get_or_init(|| filter))
    }

    /// Returns the batch's records, with each column decoded lazily.
    pub fn records(&self) -> Result<RecordReader, BlockError> {
        self.l0.records(self.base.0)
    }

    /// Returns the batch's memory use in bytes.
    pub fn memory(&self) -> u64 {
        size_of::<Self>() as u64 + self.l0.memory()
    }

    /// Returns true if the batch is small enough to merge with its neighbours: it uses at most `bytes_max` bytes, and the merged batch
    /// stays within the size limits.
    fn is_small(&self, bytes_max: u64) -> bool {
        let (raw, rows) = (self.summary().raw_bytes, self.l0.len() as usize);
        self.memory() <= bytes_max && raw <= JOINED_RAW_BYTES_MAX && rows <= BATCH_ROWS_MAX / JOINED_BATCHES
    }

    /// Decodes the batch's records in offset order.
    pub fn rows(&self, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        self.l0.rows(self.base.0, projection)
    }
}

pub(super) type HeadBatchChunk = Arc<Vec<Arc<HeadBatch>>>;

/// Joins consecutive batches into one, or returns `None` if one of them is damaged. If each has only one record, the result is not
/// compressed, because it will soon be joined again.
fn join(batches: &[Arc<HeadBatch>]) -> Option<HeadBatch> {
    let (first, last) = (batches.first()?, batches.last()?);
    let parts: Vec<&EncodedBatch> = batches.iter().map(|batch| &batch.l0).collect();
    Some(HeadBatch::new(first.base, last.index, first.time, l0::join(&parts, batches.len() < rows(batches)).ok()?))
}

fn rows(batches: &[Arc<HeadBatch>]) -> usize {
    batches.iter().map(|batch| batch.l0.len() as usize).sum()
}

/// The uncompressed and in-memory size of records that are not in a segment yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadSize {
    /// Uncompressed bytes of lines and metadata.
    pub raw: u64,
    /// Bytes in memory.
    pub memory: u64,
}

impl HeadSize {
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
pub(super) struct ShardHead {
    chunks: VecDeque<HeadBatchChunk>,
    /// The number of chunks at the end whose records are not yet being written to a segment.
    unsealed: usize,
    all: HeadSize,
    unsealed_size: HeadSize,
    /// The last Raft entry whose batch was copied into a joined batch.
    joined: RaftIndex,
}

impl ShardHead {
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
        let size = HeadSize::of(batch);
        self.all.add(size);
        self.unsealed_size.add(size);
    }

    /// Merges the newest `JOINED_BATCHES` in-memory batches into one to save memory, if they are in one chunk and each uses at most
    /// `bytes_max` bytes.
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
            let size = HeadSize::of(&small);
            self.all.remove(size);
            self.unsealed_size.remove(size);
        }
        self.joined = joined.index;
        self.count(&joined);
        if let Some(chunk) = self.chunks.back_mut() {
            Arc::make_mut(chunk).push(Arc::new(joined));
        }
    }

    /// Returns the last entry whose batch was copied into a joined batch. The Raft log may evict entries up to it from memory, because the
    /// head keeps its own reference to any earlier batch that was not joined.
    pub(super) fn joined(&self) -> RaftIndex {
        self.joined
    }

    /// Returns the batches added since the previous seal, in order, for writing to a segment. Later batches start a new chunk.
    pub(super) fn cut(&mut self) -> HeadView {
        let from = if mutant!(SealCutElsewhere) { 0 } else { self.chunks.len() - self.unsealed };
        (self.unsealed, self.unsealed_size) = (0, HeadSize::default());
        HeadView { chunks: self.chunks.range(from..).cloned().collect() }
    }

    pub(super) fn release_sealed(&mut self, through: RaftIndex) {
        while self.chunks.len() > self.unsealed && self.chunks[0].last().is_some_and(|last| last.index <= through) {
            let chunk = self.chunks.pop_front().expect("the loop condition checked that a chunk exists");
            chunk.iter().for_each(|batch| self.all.remove(HeadSize::of(batch)));
        }
        let oldest = self.chunks.front().and_then(|chunk| chunk.first());
        assert!(oldest.is_none_or(|batch| batch.index > through), "no seal cut the head at entry {through}");
    }

    pub(super) fn all(&self) -> HeadSize {
        self.all
    }

    pub(super) fn unsealed_size(&self) -> HeadSize {
        self.unsealed_size
    }

    pub(super) fn unsealed_since(&self) -> Option<u64> {
        self.chunks.get(self.chunks.len() - self.unsealed)?.first().map(|batch| batch.time)
    }

    pub(super) fn view(&self) -> HeadView {
        HeadView { chunks: self.chunks.iter().cloned().collect() }
    }
}

/// An immutable view of a shard's records that are not in a segment yet. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct HeadView {
    chunks: Vec<HeadBatchChunk>,
}

impl HeadView {
    /// Returns the batches in offset order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<HeadBatch>> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns the number of batches.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }
}
