//! The storage behind a chunk: a head batch or a segment block. Only the required parts of a block are read from disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use millpond_base::id::ShardId;
use millpond_block::l1::SealedBlockReader;
use millpond_block::records::RecordReader;
use millpond_block::rows::{RecordsSummary, Stream};
use millpond_block::{BlockError, BlockReadAt};
use millpond_shard::HeadBatch;
use millpond_storage::segment::{DamagedRecordRange, Segment, SegmentError};
use millpond_storage::tier::TierRead;

use crate::error::QueryError;
use crate::frame_cache::{FrameKey, FrameStore};

pub(super) enum ChunkSource {
    Head(Arc<HeadBatch>),
    Sealed(SegmentBlockRef),
}

/// A block within a segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentBlockRef {
    pub(super) segment: Arc<Segment>,
    pub(super) block: usize,
    pub(super) frames: Option<Arc<dyn FrameStore>>,
    /// For a block in the tier, its downloaded end: the whole block, or only its Bloom filters.
    pub(super) fetched: Option<Bytes>,
}

impl SegmentBlockRef {
    /// Returns the block's size on disk.
    pub(super) fn len(&self) -> usize {
        self.segment.blocks()[self.block].bytes() as usize
    }

    /// A block read from the wrong position has valid checksums too, so this compares its summary with the one in the segment's index. No
    /// frame may be read before that, or it would be cached under the key of the right block.
    fn open(&self) -> Result<SealedBlockReader, BlockError> {
        let block =
            SealedBlockReader::open_at(Arc::new(self.clone()), self.len(), self.segment.shared_streams_of(self.block))?;
        let is_expected = block.summary() == self.segment.blocks()[self.block].summary;
        if is_expected { Ok(block) } else { Err(BlockError::Malformed { part: "summary" }) }
    }

    /// See [`SealedBlockReader::whole_hex_ids_from`]. Only the first call opens the block.
    pub(super) fn whole_hex_ids_from(&self) -> Result<usize, BlockError> {
        let known = &self.segment.memo_of(self.block).whole_hex_ids_from;
        if let Some(from) = known.get() {
            return Ok(*from as usize);
        }
        // These frames are not needed again.
        let from = Self { frames: None, ..self.clone() }.open()?.whole_hex_ids_from()?;
        Ok(*known.get_or_init(|| u32::try_from(from).unwrap_or(u32::MAX)) as usize)
    }

    /// Returns the read that downloads the block, if it is in the tier.
    pub(super) fn tier_read(&self) -> Option<TierRead> {
        let (object, range) = (Arc::clone(self.segment.object()?), self.segment.blocks()[self.block].range());
        Some(TierRead { object, range, is_index: false, region: None })
    }
}

impl BlockReadAt for SegmentBlockRef {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        if let Some(fetched) = &self.fetched {
            let start = (at + fetched.len()).checked_sub(self.len());
            let bytes = start.and_then(|start| fetched.get(start..start + into.len()));
            let truncated = BlockError::Truncated { have: self.len(), need: at + into.len() };
            return bytes.map(|bytes| into.copy_from_slice(bytes)).ok_or(truncated);
        }
        self.segment.read_part(self.block, at, into).map_err(|error| match error {
            error if error.is_damage() => BlockError::Truncated { have: self.len(), need: at + into.len() },
            error => BlockError::Storage { what: error.to_string() },
        })
    }

    /// Every lookup in every block needs these bytes. If they are damaged, the checksum of a filter's bucket fails.
    fn read_ending(&self, end: usize, into: &mut [u8; 8]) -> Result<(), BlockError> {
        let known = &self.segment.memo_of(self.block).ending;
        *into = known.load(Ordering::Relaxed).to_le_bytes();
        if *into == [0; 8] {
            self.read_at(end.saturating_sub(into.len()), into)?;
            known.store(u64::from_le_bytes(*into), Ordering::Relaxed);
        }
        Ok(())
    }

    /// A cached frame was verified when it was loaded, so a hit returns the right bytes even if the file has been damaged since.
    fn frame(&self, at: usize, load: &dyn Fn() -> Result<Bytes, BlockError>) -> Result<Bytes, BlockError> {
        let Some(frames) = &self.frames else { return load() };
        let key = FrameKey::new(&self.segment, self.block, at);
        frames.get(&key).map_or_else(|| load().inspect(|frame| frames.offer(&key, frame)), Ok)
    }
}

impl ChunkSource {
    pub(super) fn summary(&self) -> RecordsSummary {
        match self {
            Self::Head(batch) => batch.summary(),
            Self::Sealed(location) => location.segment.blocks()[location.block].summary,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        match self {
            Self::Head(_) => false,
            Self::Sealed(location) => location.segment.is_lost(),
        }
    }

    /// Returns the chunk's streams without reading it.
    pub(super) fn streams(&self) -> Box<dyn Iterator<Item = &Stream> + '_> {
        match self {
            Self::Head(batch) => Box::new(batch.streams().iter()),
            Self::Sealed(location) => Box::new(location.segment.streams_of(location.block)),
        }
    }

    /// Opens the chunk's records.
    pub(super) fn open(&self, shard: ShardId) -> Result<RecordReader, QueryError> {
        let records = match self {
            Self::Head(batch) => batch.records(),
            Self::Sealed(SegmentBlockRef { segment, .. }) if segment.is_lost() => {
                let error = segment.read(0).expect_err("reading a lost segment always fails");
                return Err(unreadable(shard, &self.summary(), &error));
            }
            Self::Sealed(location) => location.open().and_then(|block| block.records()),
        };
        records.map_err(|error| self.query_error(shard, &error))
    }

    /// Converts a block error into a query error that includes the chunk's location.
    pub(super) fn query_error(&self, shard: ShardId, error: &BlockError) -> QueryError {
        if let BlockError::Storage { what } = error {
            return QueryError::Storage { shard, what: what.clone() };
        }
        let (range, location) = match self {
            Self::Head(batch) => {
                (None, format!("the in-memory batch of Raft entry {} at offset {}", batch.index(), batch.base()))
            }
            Self::Sealed(SegmentBlockRef { segment, block, .. }) => {
                (Some(segment.range(*block)), format!("{} block {block}", segment.path()))
            }
        };
        QueryError::Damaged { shard, range, what: format!("{location}: {error}") }
    }
}

/// Converts the error of a segment or bundle with the records in `span` into a query error.
pub(super) fn unreadable(shard: ShardId, span: &RecordsSummary, error: &SegmentError) -> QueryError {
    let what = error.to_string();
    if error.is_damage() {
        return QueryError::Damaged { shard, range: Some(DamagedRecordRange::from_summary(span)), what };
    }
    QueryError::Storage { shard, what }
}
