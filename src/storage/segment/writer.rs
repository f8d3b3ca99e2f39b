//! Writes a segment: the blocks, then the index, and finally renames the file.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Offset, ShardId};
use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::mutant;
use millpond_base::record::{RecordsSummary, Stream};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::index::{BlockIndexEntry, encode_index, index_sum};
use super::{FOOTER_BYTES, HEADER_BYTES, MAGIC, MAGIC_END, SegmentError, VERSION, failed, shard_dir, unfinished};
use crate::disk::{Disk, DiskFile, OpenMode, is_sync_due, remove_if_exists};

/// A segment that is being written.
#[derive(Debug)]
pub struct SegmentWriter<'a> {
    disk: &'a dyn Disk,
    shard: ShardId,
    temporary: String,
    file: Arc<dyn DiskFile>,
    header: [u8; HEADER_BYTES],
    position: u64,
    hash: Box<DebuggableHasher>,
    streams: BTreeMap<Stream, u32>,
    blocks: Vec<BlockIndexEntry>,
}

/// Wraps the running hash of the file, which does not implement `Debug`.
#[derive(Default)]
struct DebuggableHasher(Xxh3);

impl fmt::Debug for DebuggableHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Xxh3")
    }
}

impl<'a> SegmentWriter<'a> {
    /// Starts a segment whose first record has offset `from`. Deletes any unfinished segment with the same start.
    pub fn create(disk: &'a dyn Disk, shard: ShardId, from: Offset) -> Result<Self, SegmentError> {
        let dir = shard_dir(shard);
        disk.create_dir(&dir).map_err(failed("create", &dir))?;
        let temporary = unfinished(shard, from);
        remove_if_exists(disk, &temporary).map_err(failed("remove", &temporary))?;
        let file = disk.open(&temporary, OpenMode::CreateNew).map_err(failed("create", &temporary))?;
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(MAGIC);
        header[4] = VERSION;
        header[8..12].copy_from_slice(&shard.0.to_le_bytes());
        let sum = crc32c::crc32c(&header[..12]);
        header[12..].copy_from_slice(&sum.to_le_bytes());
        let (hash, streams) = (Box::default(), BTreeMap::new());
        let mut writer = Self { disk, shard, temporary, file, header, position: 0, hash, streams, blocks: Vec::new() };
        writer.append(&header)?;
        Ok(writer)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SegmentError> {
        self.file.write_at(self.position, &[bytes]).map_err(failed("write", &self.temporary))?;
        if is_sync_due(self.position, bytes.len()) {
            self.sync()?;
        }
        self.hash.0.update(bytes);
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Appends a block with its summary and streams.
    ///
    /// # Panics
    /// Panics if the block exceeds the maximum block size.
    pub fn push(&mut self, block: &[u8], summary: RecordsSummary, streams: &[Stream]) -> Result<(), SegmentError> {
        assert!(block.len() <= BLOCK_DECOMPRESSED_BYTES_MAX, "the block is too large: {} bytes", block.len());
        let position = self.position;
        assert_eq!(position, self.blocks_end(), "the blocks of a segment must be contiguous");
        self.append(block)?;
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
        let len = u32::try_from(block.len()).expect("asserted above");
        self.blocks.push(BlockIndexEntry { summary, position, len, sum: xxh3_64(block), streams: ids.into() });
        Ok(())
    }

    /// Returns the end of the last block, or of the header if there is none.
    fn blocks_end(&self) -> u64 {
        self.blocks.last().map_or(HEADER_BYTES as u64, |block| block.position + u64::from(block.len))
    }

    fn sync(&self) -> Result<(), SegmentError> {
        if mutant!(SegmentUnsynced) {
            return Ok(());
        }
        self.file.sync().map_err(failed("sync", &self.temporary))
    }

    /// Writes the index and makes the file durable under its final name. `digest` is the digest of all records in the blocks.
    ///
    /// # Panics
    /// Panics if no block was pushed.
    pub fn finish(mut self, digest: u128) -> Result<SegmentMeta, SegmentError> {
        let summaries = || self.blocks.iter().map(|block| block.summary);
        let mut meta = SegmentMeta {
            from: Offset(summaries().map(|summary| summary.first_offset).min().expect("a segment holds a block")),
            to: Offset(summaries().map(|summary| summary.last_offset).max().expect("a segment holds a block")),
            bytes: 0,
            hash: 0,
            digest,
            min_timestamp: summaries().map(|summary| summary.min_timestamp).min().expect("a segment holds a block"),
            max_timestamp: summaries().map(|summary| summary.max_timestamp).max().expect("a segment holds a block"),
            raw_bytes: summaries().map(|summary| summary.raw_bytes).sum(),
        };
        assert_eq!(self.position, self.blocks_end(), "the index must directly follow the last block");
        let index = encode_index(&self.streams, &self.blocks);
        let mut footer = Vec::with_capacity(FOOTER_BYTES);
        footer.extend_from_slice(&self.position.to_le_bytes());
        footer.extend_from_slice(&(index.len() as u64).to_le_bytes());
        footer.extend_from_slice(&digest.to_le_bytes());
        let sum = index_sum(&self.header, &index, &footer);
        footer.extend_from_slice(&sum.to_le_bytes());
        footer.extend_from_slice(&[0; 4]);
        footer.extend_from_slice(MAGIC_END);
        assert_eq!(footer.len(), FOOTER_BYTES, "a footer of another size could not be read back");
        self.append(&index)?;
        self.append(&footer)?;
        (meta.bytes, meta.hash) = (self.position, self.hash.0.digest128());

        self.sync()?;
        let dir = shard_dir(self.shard);
        let path = format!("{dir}/{}", meta.name());
        self.disk.rename(&self.temporary, &path).map_err(failed("rename", &self.temporary))?;
        self.disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
        Ok(meta)
    }
}
