//! Computes the bytes of a segment around its blocks, and its metadata.

use std::collections::BTreeMap;
use std::fmt;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Offset, ShardId};
use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::record::{RecordsSummary, Stream};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::index::{BlockIndexEntry, encode_index, index_sum};
use super::{FOOTER_BYTES, HEADER_BYTES, MAGIC, MAGIC_END, VERSION};

/// Builds a segment's index. The segment consists of [`header`], the blocks, and the result of [`SegmentEncoder::finish`].
pub struct SegmentEncoder {
    shard: ShardId,
    position: u64,
    hash: Box<Xxh3>,
    streams: BTreeMap<Stream, u32>,
    blocks: Vec<BlockIndexEntry>,
}

impl fmt::Debug for SegmentEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentEncoder").field("shard", &self.shard).field("position", &self.position).finish()
    }
}

/// Returns the first bytes of every segment of a shard.
pub fn header(shard: ShardId) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(MAGIC);
    header[4] = VERSION;
    header[8..12].copy_from_slice(&shard.0.to_le_bytes());
    let sum = crc32c::crc32c(&header[..12]);
    header[12..].copy_from_slice(&sum.to_le_bytes());
    header
}

impl SegmentEncoder {
    pub fn new(shard: ShardId) -> Self {
        let mut hash = Box::new(Xxh3::new());
        hash.update(&header(shard));
        Self { shard, position: HEADER_BYTES as u64, hash, streams: BTreeMap::new(), blocks: Vec::new() }
    }

    /// Adds a block with its summary and streams.
    ///
    /// # Panics
    /// Panics if the block exceeds the maximum block size.
    pub fn push(&mut self, block: &[u8], summary: RecordsSummary, streams: &[Stream]) {
        assert!(block.len() <= BLOCK_DECOMPRESSED_BYTES_MAX, "the block is too large: {} bytes", block.len());
        let mut ids: Vec<u32> = streams
            .iter()
            .map(|stream| match self.streams.get(stream) {
                Some(id) => *id,
                None => {
                    let id = u32::try_from(self.streams.len()).expect("bounded by the shard's streams");
                    self.streams.insert(stream.clone(), id);
                    id
                }
            })
            .collect();
        ids.sort_unstable();
        let (position, len) = (self.position, u32::try_from(block.len()).expect("asserted above"));
        self.blocks.push(BlockIndexEntry { summary, position, len, sum: xxh3_64(block), streams: ids.into() });
        self.hash.update(block);
        self.position += u64::from(len);
    }

    /// Returns the segment's metadata, and its index and footer. `digest` is the digest of all records in the blocks.
    ///
    /// # Panics
    /// Panics if no block was pushed.
    pub fn finish(&mut self, digest: u128) -> (SegmentMeta, Vec<u8>) {
        let mut tail = encode_index(&self.streams, &self.blocks);
        let mut footer = Vec::with_capacity(FOOTER_BYTES);
        footer.extend_from_slice(&self.position.to_le_bytes());
        footer.extend_from_slice(&(tail.len() as u64).to_le_bytes());
        footer.extend_from_slice(&digest.to_le_bytes());
        let sum = index_sum(&header(self.shard), &tail, &footer);
        footer.extend_from_slice(&sum.to_le_bytes());
        footer.extend_from_slice(&[0; 4]);
        footer.extend_from_slice(MAGIC_END);
        assert_eq!(footer.len(), FOOTER_BYTES, "a footer of another size could not be read back");
        tail.append(&mut footer);
        self.hash.update(&tail);
        let summaries = || self.blocks.iter().map(|block| block.summary);
        let meta = SegmentMeta {
            from: Offset(summaries().map(|summary| summary.first_offset).min().expect("a segment holds a block")),
            to: Offset(summaries().map(|summary| summary.last_offset).max().expect("a segment holds a block")),
            bytes: self.position + tail.len() as u64,
            hash: self.hash.digest128(),
            digest,
            min_timestamp: summaries().map(|summary| summary.min_timestamp).min().expect("a segment holds a block"),
            max_timestamp: summaries().map(|summary| summary.max_timestamp).max().expect("a segment holds a block"),
            raw_bytes: summaries().map(|summary| summary.raw_bytes).sum(),
        };
        (meta, tail)
    }
}
