//! Writes a segment: the blocks, then the index, and finally renames the file.

use std::sync::Arc;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Offset, ShardId};
use millpond_base::mutant;
use millpond_base::record::{RecordsSummary, Stream};

use super::{SegmentEncoder, SegmentError, failed, header, shard_dir, unfinished};
use crate::disk::{Disk, DiskFile, OpenMode, is_sync_due, remove_if_exists};

/// A segment that is being written.
#[derive(Debug)]
pub struct SegmentWriter<'a> {
    disk: &'a dyn Disk,
    shard: ShardId,
    temporary: String,
    file: Arc<dyn DiskFile>,
    position: u64,
    encoder: SegmentEncoder,
}

impl<'a> SegmentWriter<'a> {
    /// Starts a segment whose first record has offset `from`. Deletes any unfinished segment with the same start.
    pub fn create(disk: &'a dyn Disk, shard: ShardId, from: Offset) -> Result<Self, SegmentError> {
        let dir = shard_dir(shard);
        disk.create_dir(&dir).map_err(failed("create", &dir))?;
        let temporary = unfinished(shard, from);
        remove_if_exists(disk, &temporary).map_err(failed("remove", &temporary))?;
        let file = disk.open(&temporary, OpenMode::CreateNew).map_err(failed("create", &temporary))?;
        let mut writer = Self { disk, shard, temporary, file, position: 0, encoder: SegmentEncoder::new(shard) };
        writer.append(&header(shard))?;
        Ok(writer)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SegmentError> {
        self.file.write_at(self.position, &[bytes]).map_err(failed("write", &self.temporary))?;
        if is_sync_due(self.position, bytes.len()) {
            self.sync()?;
        }
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Appends a block with its summary and streams.
    ///
    /// # Panics
    /// Panics if the block exceeds the maximum block size.
    pub fn push(&mut self, block: &[u8], summary: RecordsSummary, streams: &[Stream]) -> Result<(), SegmentError> {
        self.encoder.push(block, summary, streams);
        self.append(block)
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
        let (meta, tail) = self.encoder.finish(digest);
        self.append(&tail)?;
        assert_eq!(self.position, meta.bytes, "the file must hold exactly the encoded segment");
        self.sync()?;
        let dir = shard_dir(self.shard);
        let path = format!("{dir}/{}", meta.name());
        self.disk.rename(&self.temporary, &path).map_err(failed("rename", &self.temporary))?;
        self.disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
        Ok(meta)
    }
}
