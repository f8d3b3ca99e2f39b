//! A sealed segment: a file of immutable blocks and their index, written once. This module does not interpret blocks. The writer is given
//! each block's summary, and a reader gets either the bytes that were written or an error.
//!
//! `shards/<shard>/<from>-<to>.blocks`, all numbers little-endian:
//!
//! ```text
//! header  16 bytes: u32 magic "MPSG", u8 version 1, three zero bytes, u32 shard, u32 crc32c of the preceding 12 bytes
//! blocks  contiguous, without gaps
//! index   u32 stream count, then each stream as millpond_base::record::Stream encodes it; u32 block count, then for each block:
//!           u64 position in the file   u32 length                    u64 xxh3-64 of its bytes
//!           u64 lowest offset          u64 highest offset            u64 rows
//!           i64 earliest time          i64 latest time               u64 raw bytes
//!           u32 stream count, then each stream's u32 index in the list above, ascending
//! footer  56 bytes: u64 position of the index, u64 its length, u128 digest of the records,
//!         u128 xxh3-128 of the header, the index and the footer up to here, u32 zero, u32 magic "MPSF"
//! ```
//!
//! The file is written under a temporary name, synced and renamed, and then its directory is synced, so a file with the final name is
//! complete. Blocks are verified on every read, the index on open, and the whole file by [`Segment::verify`]. A segment that cannot be
//! opened is represented by a placeholder, [`Segment::lost`], so that only reads of its records fail, and with an explicit error.

mod encoder;
mod index;
pub(crate) mod meta;
mod writer;

use std::fmt;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

pub use self::encoder::{SegmentEncoder, header};
pub use self::index::BlockIndexEntry;
pub(crate) use self::index::field;
use self::index::{decode_index, index_sum};
pub use self::writer::SegmentWriter;
use super::disk::{Disk, DiskFile, OpenMode, is_full, is_unreadable, remove_if_exists};
use super::sparse::SparseFile;
use millpond_base::class::ErrorClass;
use millpond_base::entry::{SegmentMeta, segment_name};
use millpond_base::id::{Offset, ShardId};
use millpond_base::limits::SEGMENT_INDEX_BYTES_MAX;
use millpond_base::mutant;
use millpond_base::record::{RecordsSummary, Stream};

const HEADER_BYTES: usize = 16;
const FOOTER_BYTES: usize = 56;
/// The offset of the checksum within the footer.
const FOOTER_CHECKSUM_AT: usize = 32;
const MAGIC: &[u8; 4] = b"MPSG";
const MAGIC_END: &[u8; 4] = b"MPSF";
const VERSION: u8 = 1;
const READ_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// A disk operation failed.
    #[error("cannot {action} {file}: {source}")]
    Io {
        action: &'static str,
        /// The file or directory, relative to the data directory.
        file: String,
        source: io::Error,
    },
    /// A block is corrupt. Its records must be read from another replica.
    #[error("{file} is damaged in block {block} at byte {position}: {range} must be read from another replica")]
    DamagedBlock {
        /// The path, relative to the data directory.
        file: String,
        block: usize,
        /// The block's position in the file.
        position: u64,
        range: DamagedRecordRange,
    },
    /// The segment could not be opened.
    #[error("{file} could not be opened ({why}): {range} must be read from another replica")]
    Lost {
        /// The path, relative to the data directory.
        file: String,
        why: Arc<str>,
        range: DamagedRecordRange,
    },
    /// The file is corrupt outside its blocks, or does not match its manifest.
    #[error(
        "{file} is damaged: {part}. It must be copied from another replica, or in the tier, rebuilt by `millpond tier repair`"
    )]
    Damaged {
        /// The path, relative to the data directory.
        file: String,
        /// The damaged part or the failed check.
        part: &'static str,
    },
    /// The file was written by a newer version.
    #[error("{file} has format version {found}, but this build reads version {VERSION}: upgrade this node")]
    Version {
        /// The path, relative to the data directory.
        file: String,
        found: u8,
    },
}

/// The action of a read. An I/O error in any other says nothing about the content of the file.
pub(crate) const READ: &str = "read";

impl SegmentError {
    /// Returns the error class. Damage can be repaired from another replica and a full disk can clear. Other errors need an operator.
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::DamagedBlock { .. } | Self::Lost { .. } | Self::Damaged { .. } => ErrorClass::Retry,
            Self::Io { source, .. } if is_full(source) => ErrorClass::Retry,
            Self::Io { .. } | Self::Version { .. } => ErrorClass::Fatal,
        }
    }

    /// Returns whether the file is corrupt, unreadable, truncated or missing, which a transfer from another replica can repair.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::DamagedBlock { .. } | Self::Lost { .. } | Self::Damaged { .. } => true,
            Self::Io { action: READ, source, .. } if is_unreadable(source) => true,
            Self::Io { source, .. } => matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof),
            Self::Version { .. } => false,
        }
    }
}

/// The offsets and time range covered by a damaged part of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedRecordRange {
    pub first: Offset,
    pub last: Offset,
    /// The earliest timestamp of the affected records, in nanoseconds since the Unix epoch.
    pub earliest: i64,
    pub latest: i64,
}

impl DamagedRecordRange {
    pub fn from_summary(summary: &RecordsSummary) -> Self {
        Self {
            first: Offset(summary.first_offset),
            last: Offset(summary.last_offset),
            earliest: summary.min_timestamp,
            latest: summary.max_timestamp,
        }
    }
}

impl fmt::Display for DamagedRecordRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last, earliest, latest } = self;
        write!(f, "offsets {first} to {last}, times {earliest} to {latest}")
    }
}

/// Returns a shard's directory, relative to the data directory.
pub fn shard_dir(shard: ShardId) -> String {
    if shard == ShardId::METADATA { "metadata".to_owned() } else { format!("shards/{}", shard.0) }
}

pub(crate) fn failed<'a>(action: &'static str, file: &'a str) -> impl FnOnce(io::Error) -> SegmentError + 'a {
    move |source| SegmentError::Io { action, file: file.to_owned(), source }
}

/// Deletes the unfinished segment that starts at offset `from`.
pub fn remove_unfinished(disk: &dyn Disk, shard: ShardId, from: Offset) -> Result<(), SegmentError> {
    let path = unfinished(shard, from);
    remove_if_exists(disk, &path).map_err(failed("remove", &path))
}

fn unfinished(shard: ShardId, from: Offset) -> String {
    format!("{}/{:020}.blocks.tmp", shard_dir(shard), from.0)
}

#[derive(Clone, Debug)]
enum SegmentBody {
    Open(Arc<dyn DiskFile>),
    /// The name of the object in the tier. A reader must download the blocks.
    Tiered(Arc<str>),
    /// The reason that the file could not be opened.
    Lost(Arc<str>),
}

/// What a lookup needs of every block. Readers keep it with the index, because any large scan would evict it from the frame cache.
#[derive(Debug, Default)]
pub struct BlockMemo {
    /// The block's last eight bytes, or 0 until they are read.
    pub ending: AtomicU64,
    /// See `SealedBlockReader::whole_hex_ids_from`.
    pub whole_hex_ids_from: OnceLock<u32>,
}

/// A segment open for reading, or a placeholder for an unreadable one. Cheap to clone. Only the index is kept in memory.
#[derive(Clone, Debug)]
pub struct Segment {
    path: Arc<str>,
    body: SegmentBody,
    meta: SegmentMeta,
    streams: Arc<[Stream]>,
    blocks: Arc<[BlockIndexEntry]>,
    memos: Arc<[BlockMemo]>,
}

impl Segment {
    /// Opens the segment that `meta` describes and verifies its index.
    pub fn open(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<Self, SegmentError> {
        let path = format!("{}/{}", shard_dir(shard), meta.name());
        let file = disk.open(&path, OpenMode::Read).map_err(failed("open", &path))?;
        Self::open_file(file, path, shard, meta)
    }

    /// Opens a segment that is in memory, and verifies its hash and index.
    pub fn from_bytes(shard: ShardId, meta: &SegmentMeta, bytes: Bytes) -> Result<Self, SegmentError> {
        let path = format!("{}/{}", shard_dir(shard), meta.name());
        if xxh3_128(&bytes) != meta.hash {
            return Err(SegmentError::Damaged { file: path, part: "its hash does not match the manifest" });
        }
        Self::open_file(Arc::new(SparseFile::new(bytes.len() as u64, vec![(0, bytes)])), path, shard, meta)
    }

    /// Opens a segment in the tier from its index and footer.
    pub(crate) fn tiered(
        shard: ShardId,
        meta: &SegmentMeta,
        object: &Arc<str>,
        tail: Bytes,
    ) -> Result<Self, SegmentError> {
        let pieces = vec![(0, Bytes::copy_from_slice(&header(shard))), (meta.bytes - tail.len() as u64, tail)];
        let path = format!("the tier's object {object}");
        let segment = Self::open_file(Arc::new(SparseFile::new(meta.bytes, pieces)), path, shard, meta)?;
        Ok(Self { body: SegmentBody::Tiered(Arc::clone(object)), ..segment })
    }

    fn open_file(
        file: Arc<dyn DiskFile>,
        path: String,
        shard: ShardId,
        meta: &SegmentMeta,
    ) -> Result<Self, SegmentError> {
        let damaged = |part| SegmentError::Damaged { file: path.clone(), part };
        let len = file.len().map_err(failed("get the size of", &path))?;
        if len != meta.bytes || len < (HEADER_BYTES + FOOTER_BYTES) as u64 {
            return Err(damaged("its length does not match the manifest"));
        }
        let (mut header, mut footer) = ([0; HEADER_BYTES], [0; FOOTER_BYTES]);
        file.read_at(0, &mut header).map_err(failed(READ, &path))?;
        file.read_at(len - FOOTER_BYTES as u64, &mut footer).map_err(failed(READ, &path))?;
        if &header[..4] != MAGIC || header[12..] != crc32c::crc32c(&header[..12]).to_le_bytes() {
            return Err(damaged("header"));
        }
        if header[4] != VERSION {
            return Err(SegmentError::Version { file: path, found: header[4] });
        }
        let (at, index_len) = (u64::from_le_bytes(field(&footer, 0)), u64::from_le_bytes(field(&footer, 8)));
        let fits = at >= HEADER_BYTES as u64 && at.checked_add(index_len) == Some(len - FOOTER_BYTES as u64);
        if !fits || index_len > SEGMENT_INDEX_BYTES_MAX as u64 || footer[48..52] != [0; 4] || &footer[52..] != MAGIC_END
        {
            return Err(damaged("footer"));
        }
        let mut index = vec![0; usize::try_from(index_len).map_err(|_| damaged("footer"))?];
        file.read_at(at, &mut index).map_err(failed(READ, &path))?;
        if footer[FOOTER_CHECKSUM_AT..FOOTER_CHECKSUM_AT + 16]
            != index_sum(&header, &index, &footer[..FOOTER_CHECKSUM_AT]).to_le_bytes()
        {
            return Err(damaged("index"));
        }
        if header[8..12] != shard.0.to_le_bytes() || footer[16..FOOTER_CHECKSUM_AT] != meta.digest.to_le_bytes() {
            return Err(damaged("its shard or digest does not match the manifest"));
        }
        let (streams, blocks) = decode_index(&index, at).ok_or_else(|| damaged("index"))?;
        let body = SegmentBody::Open(file);
        let memos = blocks.iter().map(|_| BlockMemo::default()).collect();
        Ok(Self { path: path.into(), body, meta: *meta, streams: streams.into(), blocks: blocks.into(), memos })
    }

    /// Opens the segment with these offsets without a manifest, verifies all its checksums, and derives its metadata from the file.
    pub fn describe(disk: &dyn Disk, shard: ShardId, offsets: (Offset, Offset)) -> Result<Self, SegmentError> {
        let mut segment = Self::describe_index(disk, shard, offsets)?;
        (0..segment.blocks.len()).try_for_each(|block| segment.read(block).map(drop))?;
        segment.meta.hash = segment.hash_file()?;
        Ok(segment)
    }

    /// Like [`Segment::describe`], but reads only the index. The digest stands in for the file's hash, so do not store the metadata.
    pub(crate) fn describe_index(
        disk: &dyn Disk,
        shard: ShardId,
        (from, to): (Offset, Offset),
    ) -> Result<Self, SegmentError> {
        let path = format!("{}/{}", shard_dir(shard), segment_name(from, to));
        let file = disk.open(&path, OpenMode::Read).map_err(failed("open", &path))?;
        let (bytes, mut footer) = (file.len().map_err(failed("get the size of", &path))?, [0; FOOTER_BYTES]);
        file.read_at(bytes.saturating_sub(FOOTER_BYTES as u64), &mut footer).map_err(failed(READ, &path))?;
        let digest = u128::from_le_bytes(field(&footer, 16));
        let (min_timestamp, max_timestamp) = (i64::MAX, i64::MIN);
        let meta = SegmentMeta { from, to, bytes, hash: digest, digest, min_timestamp, max_timestamp, raw_bytes: 0 };
        let mut segment = Self::open(disk, shard, &meta)?;
        if !segment.offsets_match_name() {
            return Err(SegmentError::Damaged { file: path, part: "its offsets do not match its name" });
        }
        for BlockIndexEntry { summary, .. } in &*segment.blocks {
            segment.meta.min_timestamp = segment.meta.min_timestamp.min(summary.min_timestamp);
            segment.meta.max_timestamp = segment.meta.max_timestamp.max(summary.max_timestamp);
            segment.meta.raw_bytes = segment.meta.raw_bytes.saturating_add(summary.raw_bytes);
        }
        Ok(segment)
    }

    /// Creates a placeholder for a segment that cannot be opened. It has one block that covers the manifest's whole range and has no known
    /// streams. Every read fails.
    pub fn lost(shard: ShardId, meta: &SegmentMeta, why: &str) -> Self {
        let block = BlockIndexEntry { summary: meta.summary(), position: 0, len: 0, sum: 0, streams: [].into() };
        let path = format!("{}/{}", shard_dir(shard), meta.name()).into();
        let (body, memos) = (SegmentBody::Lost(why.into()), [BlockMemo::default()].into());
        Self { path, body, meta: *meta, streams: [].into(), blocks: [block].into(), memos }
    }

    /// Returns whether this is a placeholder for an unreadable segment.
    pub fn is_lost(&self) -> bool {
        matches!(self.body, SegmentBody::Lost(_))
    }

    /// Returns the name of the segment's object, if it is in the tier.
    pub fn object(&self) -> Option<&Arc<str>> {
        if let SegmentBody::Tiered(object) = &self.body { Some(object) } else { None }
    }

    /// Reads the whole file and verifies that it has this hash.
    pub fn read_all(&self, hash: u128) -> Result<Vec<u8>, SegmentError> {
        let mut bytes = vec![0; self.meta.bytes as usize];
        self.read_at(0, &mut bytes)?;
        if xxh3_128(&bytes) == hash {
            return Ok(bytes);
        }
        Err(SegmentError::Damaged { file: self.path.to_string(), part: "its hash does not match the manifest" })
    }

    pub fn meta(&self) -> &SegmentMeta {
        &self.meta
    }

    /// Returns the path, relative to the data directory.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the index entries of the blocks, in file order.
    pub fn blocks(&self) -> &[BlockIndexEntry] {
        &self.blocks
    }

    pub fn memo_of(&self, block: usize) -> &BlockMemo {
        &self.memos[block]
    }

    /// Returns the distinct streams of all blocks.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Returns the distinct streams of one block.
    ///
    /// # Panics
    /// Panics if `block` is out of range.
    pub fn streams_of(&self, block: usize) -> impl ExactSizeIterator<Item = &Stream> {
        self.blocks[block].streams.iter().map(|id| &self.streams[*id as usize])
    }

    /// Like [`Segment::streams_of`], but returns a shared slice.
    ///
    /// # Panics
    /// Panics if `block` is out of range.
    pub fn shared_streams_of(&self, block: usize) -> Arc<[Stream]> {
        if self.blocks[block].streams.len() == self.streams.len() {
            return Arc::clone(&self.streams);
        }
        self.streams_of(block).cloned().collect()
    }

    /// Returns the segment with its streams replaced by equal ones, so that label sets held elsewhere are stored only once.
    ///
    /// # Panics
    /// Panics if `same` differs from the segment's streams.
    pub fn share_streams(&self, same: Vec<Stream>) -> Self {
        assert!(*self.streams == same, "the shared streams must equal the segment's streams");
        Self { streams: same.into(), ..self.clone() }
    }

    /// Returns a block's offsets and time range, for reporting damage.
    ///
    /// # Panics
    /// Panics if `block` is out of range.
    pub fn range(&self, block: usize) -> DamagedRecordRange {
        DamagedRecordRange::from_summary(&self.blocks[block].summary)
    }

    /// Reads a block and verifies its checksum.
    ///
    /// # Panics
    /// Panics if `block` is out of range.
    pub fn read(&self, block: usize) -> Result<Bytes, SegmentError> {
        let entry = &self.blocks[block];
        let (file, position, range) = (self.path.to_string(), entry.position, self.range(block));
        let mut bytes = vec![0; entry.len as usize];
        match self.read_at(position, &mut bytes) {
            Ok(()) if xxh3_64(&bytes) == entry.sum || mutant!(DamageServed) => Ok(bytes.into()),
            Err(error) if !error.is_damage() => Err(error),
            Err(error @ SegmentError::Lost { .. }) => Err(error),
            // A truncated block also counts as damaged.
            Ok(()) | Err(_) => Err(SegmentError::DamagedBlock { file, block, position, range }),
        }
    }

    /// Reads part of a block, starting at byte `at`. The caller must verify the bytes.
    ///
    /// # Panics
    /// Panics if `block` is out of range.
    pub fn read_part(&self, block: usize, at: usize, into: &mut [u8]) -> Result<(), SegmentError> {
        let BlockIndexEntry { position, len, .. } = &self.blocks[block];
        if at + into.len() > *len as usize {
            let (file, range) = (self.path.to_string(), self.range(block));
            return Err(SegmentError::DamagedBlock { file, block, position: *position, range });
        }
        self.read_at(position + at as u64, into)
    }

    /// Reads bytes of the file without verifying them.
    pub(crate) fn read_at(&self, at: u64, into: &mut [u8]) -> Result<(), SegmentError> {
        match &self.body {
            SegmentBody::Open(file) => file.read_at(at, into).map_err(failed(READ, &self.path)),
            SegmentBody::Tiered(_) => Err(failed(READ, &self.path)(io::ErrorKind::WouldBlock.into())),
            SegmentBody::Lost(why) => {
                Err(SegmentError::Lost { file: self.path.to_string(), why: Arc::clone(why), range: self.range(0) })
            }
        }
    }

    /// Verifies the whole file against its manifest, for scrubbing and repair. If a block is damaged, the error identifies it.
    pub fn verify(&self) -> Result<(), SegmentError> {
        for block in 0..self.blocks.len() {
            self.read(block)?;
        }
        if self.hash_file()? == self.meta.hash {
            Ok(())
        } else {
            Err(SegmentError::Damaged { file: self.path.to_string(), part: "its hash does not match the manifest" })
        }
    }
}

impl Segment {
    /// Returns the memory that the index takes, without the labels of its streams.
    pub(crate) fn index_bytes(&self) -> usize {
        let blocks: usize =
            self.blocks.iter().map(|block| size_of_val(block) + size_of_val(&*block.streams) + 16).sum();
        blocks + size_of_val(&*self.memos) + size_of_val(&*self.streams) + self.path.len()
    }

    /// Returns whether the blocks cover exactly the offset range in the file's name.
    fn offsets_match_name(&self) -> bool {
        let summaries = || self.blocks.iter().map(|block| &block.summary);
        summaries().map(|summary| summary.first_offset).min() == Some(self.meta.from.0)
            && summaries().map(|summary| summary.last_offset).max() == Some(self.meta.to.0)
    }

    fn hash_file(&self) -> Result<u128, SegmentError> {
        hash_in_chunks(self.meta.bytes, |at, into| self.read_at(at, into))
    }
}

/// Returns the xxh3-128 of a file of `bytes` bytes. `read` fills a buffer from an offset.
pub(crate) fn hash_in_chunks<E>(bytes: u64, read: impl Fn(u64, &mut [u8]) -> Result<(), E>) -> Result<u128, E> {
    let mut hash = Xxh3::new();
    let mut chunk = vec![0; bytes.min(READ_BYTES as u64) as usize];
    for at in (0..bytes).step_by(READ_BYTES) {
        let len = (bytes - at).min(READ_BYTES as u64) as usize;
        read(at, &mut chunk[..len])?;
        hash.update(&chunk[..len]);
    }
    Ok(hash.digest128())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::lossy::LossyDisk;
    use millpond_base::label::Labels;

    const SHARD: ShardId = ShardId(4);

    fn stream(name: &str) -> Stream {
        Stream { tenant: "acme".into(), labels: Labels::new([("app", name)]) }
    }

    fn summary(first: u64, last: u64) -> RecordsSummary {
        RecordsSummary {
            first_offset: first,
            last_offset: last,
            rows: last - first + 1,
            min_timestamp: -5,
            max_timestamp: i64::try_from(last).unwrap(),
            raw_bytes: 100,
        }
    }

    fn write(disk: &LossyDisk) -> Result<SegmentMeta, SegmentError> {
        let mut writer = SegmentWriter::create(disk, SHARD, Offset(10))?;
        writer.push(b"the first block", summary(10, 14), &[stream("a"), stream("b")])?;
        writer.push(b"and the second", summary(12, 19), &[stream("b"), stream("c")])?;
        writer.finish(77)
    }

    #[test]
    fn a_segment_round_trips_its_blocks_and_summaries() {
        let disk = LossyDisk::new(1);
        let meta = write(&disk).unwrap();
        disk.crash();
        assert_eq!((meta.from, meta.to, meta.raw_bytes, meta.digest), (Offset(10), Offset(19), 200, 77));
        let segment = Segment::open(&disk, SHARD, &meta).unwrap();
        assert_eq!(segment.read(0).unwrap(), "the first block");
        assert_eq!(segment.read(1).unwrap(), "and the second");
        assert_eq!(segment.blocks()[1].summary, summary(12, 19));
        assert_eq!(segment.streams_of(1).collect::<Vec<_>>(), [&stream("b"), &stream("c")]);
        let shared = segment.share_streams(vec![stream("a"), stream("b"), stream("c")]);
        assert_eq!(*shared.shared_streams_of(1), [stream("b"), stream("c")]);
        segment.verify().unwrap();
    }

    #[test]
    fn every_bit_flip_is_detected_and_a_damaged_block_is_never_returned() {
        let disk = LossyDisk::new(2);
        let meta = write(&disk).unwrap();
        let path = format!("{}/{}", shard_dir(SHARD), meta.name());
        for offset in 0..meta.bytes {
            let bit = u8::try_from(offset % 8).unwrap();
            assert!(disk.flip_bit(&path, offset, bit));
            let found = Segment::open(&disk, SHARD, &meta).and_then(|segment| segment.verify());
            assert!(found.is_err(), "byte {offset}");
            if (HEADER_BYTES as u64..HEADER_BYTES as u64 + 15).contains(&offset) {
                let error = Segment::open(&disk, SHARD, &meta).unwrap().read(0).unwrap_err();
                assert!(matches!(&error, SegmentError::DamagedBlock { block: 0, .. }), "{error}");
                assert_eq!(error.class(), ErrorClass::Retry);
            }
            disk.flip_bit(&path, offset, bit);
        }
        Segment::open(&disk, SHARD, &meta).unwrap().verify().unwrap();
    }

    #[test]
    fn reading_a_block_that_was_truncated_after_open_fails() {
        let disk = LossyDisk::new(2);
        let meta = write(&disk).unwrap();
        let segment = Segment::open(&disk, SHARD, &meta).unwrap();
        let file = disk.open(segment.path(), OpenMode::ReadWrite).unwrap();
        file.set_len(HEADER_BYTES as u64 + 20).unwrap();
        assert_eq!(segment.read(0).unwrap(), "the first block");
        let error = segment.read(1).unwrap_err();
        assert!(matches!(&error, SegmentError::DamagedBlock { block: 1, .. }) && error.is_damage(), "{error}");
        assert!(error.to_string().contains("offsets 12 to 19, times -5 to 19"), "{error}");
        assert!(segment.verify().unwrap_err().is_damage());
    }

    #[test]
    fn a_placeholder_covers_the_lost_range_and_fails_every_read() {
        let disk = LossyDisk::new(2);
        let meta = write(&disk).unwrap();
        let lost = Segment::lost(SHARD, &meta, "gone");
        assert!(lost.is_lost() && !Segment::open(&disk, SHARD, &meta).unwrap().is_lost());
        assert_eq!((lost.meta(), lost.blocks().len()), (&meta, 1));
        assert_eq!(lost.blocks()[0].summary.last_offset, 19);
        let error = lost.read(0).unwrap_err();
        assert!(matches!(&error, SegmentError::Lost { range, .. } if range.first == Offset(10)), "{error}");
        assert!(lost.verify().is_err() && error.is_damage());
    }

    #[test]
    fn unregistered_and_unfinished_segments_are_removed() {
        let disk = LossyDisk::new(3);
        let meta = write(&disk).unwrap();
        let mut unfinished = SegmentWriter::create(&disk, SHARD, Offset(20)).unwrap();
        unfinished.push(b"x", summary(20, 20), &[]).unwrap();
        drop(unfinished);
        crate::cleanup::remove_unregistered(&disk, SHARD, &[meta], &[]).unwrap();
        assert_eq!(disk.list(&shard_dir(SHARD)).unwrap(), [meta.name()]);
        crate::cleanup::remove_unregistered(&disk, SHARD, &[], &[]).unwrap();
        assert!(disk.list(&shard_dir(SHARD)).unwrap().is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn a_crash_while_writing_leaves_a_complete_segment_or_none(seed in any::<u64>(), after in 0_u64..16) {
            let expected = write(&LossyDisk::new(0)).unwrap();
            let disk = LossyDisk::new(seed);
            disk.power_off_after(after);
            let done = write(&disk).is_ok();
            disk.crash();
            let there = disk.list(&shard_dir(SHARD)).unwrap().contains(&expected.name());
            prop_assert!(there || !done);
            if there {
                Segment::open(&disk, SHARD, &expected).unwrap().verify().unwrap();
            }
            prop_assert_eq!(write(&disk).unwrap(), expected);
        }

        #[test]
        fn an_arbitrary_index_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_index(&bytes, 16);
        }
    }

    #[test]
    fn a_bad_sector_is_damage_but_a_failed_sync_or_a_denied_read_is_not() {
        let is_damage = |(action, code)| failed(action, "a")(io::Error::from_raw_os_error(code)).is_damage();
        assert_eq!([(READ, 5), ("sync", 5), (READ, 13)].map(is_damage), [true, false, false]);
    }
}
