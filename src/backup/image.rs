//! Verifies and decodes a segment that was downloaded from an object store into memory.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::{BackupError, BackupSegmentEntry};
use crate::block::l1::SealedBlockReader;
use crate::block::rows::{ColumnProjection, DecodedRows};
use crate::entry::SegmentMeta;
use crate::id::{Offset, ShardId};
use crate::query::deletion::{Deletion, deleted_rows};
use crate::storage::disk::{Disk, DiskFile, OpenMode};
use crate::storage::segment::Segment;

/// An in-memory segment whose length, hash, index and recorded digest match its manifest entry.
#[derive(Debug)]
pub struct DownloadedSegment {
    name: String,
    digest: u128,
    segment: Segment,
}

impl DownloadedSegment {
    /// Opens a downloaded segment. Blocks are verified when they are read.
    ///
    /// # Errors
    /// Fails if the bytes do not match `entry`.
    pub fn open(shard: ShardId, entry: &BackupSegmentEntry, bytes: Bytes) -> Result<Self, BackupError> {
        let name = format!("segments/{}", entry.object());
        let damaged = |what: String| BackupError::Damaged { name: name.clone(), what };
        if bytes.len() as u64 != entry.bytes {
            return Err(damaged(format!("it has {} bytes, expected {}", bytes.len(), entry.bytes)));
        }
        if xxh3_128(&bytes) != entry.hash {
            return Err(damaged("its hash does not match its name".to_owned()));
        }
        let segment = Segment::open(&SingleFileDisk(bytes), shard, &entry.meta())
            .map_err(|source| BackupError::Segment { name: name.clone(), source })?;
        Ok(Self { name, digest: entry.digest, segment })
    }

    /// Decodes the records of every block, in file order.
    ///
    /// # Errors
    /// Fails if a block cannot be decoded or the records do not match the segment's digest.
    pub fn rows(&self) -> Result<Vec<DecodedRows>, BackupError> {
        let mut rows = Vec::with_capacity(self.segment.blocks().len());
        let mut digest = 0_u128;
        for block in 0..self.segment.blocks().len() {
            let bytes = self.segment.read(block);
            let bytes = bytes.map_err(|source| BackupError::Segment { name: self.name.clone(), source })?;
            let decoded = SealedBlockReader::open(bytes).and_then(|block| block.rows(ColumnProjection::ALL));
            let decoded = decoded.map_err(|source| BackupError::Block { name: self.name.clone(), block, source })?;
            digest = digest.wrapping_add(decoded.digest());
            rows.push(decoded);
        }
        if digest == self.digest {
            return Ok(rows);
        }
        let what = "its records do not match the digest in the manifest".to_owned();
        Err(BackupError::Damaged { name: self.name.clone(), what })
    }

    /// Returns the offsets of the records that any of the deletions covers.
    ///
    /// # Errors
    /// Fails if a block cannot be decoded.
    pub fn deleted_offsets(&self, shard: ShardId, deletions: &[Arc<Deletion>]) -> Result<BTreeSet<u64>, BackupError> {
        let mut deleted = BTreeSet::new();
        for (block, entry) in self.segment.blocks().iter().enumerate() {
            if !deletions.iter().any(|deletion| deletion.overlaps(shard, &entry.summary)) {
                continue;
            }
            let bytes = self.segment.read(block);
            let bytes = bytes.map_err(|source| BackupError::Segment { name: self.name.clone(), source })?;
            let searched = SealedBlockReader::open(bytes).and_then(|reader| {
                let records = reader.records()?;
                let (rows, offsets) =
                    (deleted_rows(deletions, shard, &reader.summary(), &records)?, records.offsets()?);
                deleted.extend(rows.iter().map(|row| offsets[row]));
                Ok(())
            });
            searched.map_err(|source| BackupError::Block { name: self.name.clone(), block, source })?;
        }
        Ok(deleted)
    }
}

/// Derives the metadata of the segment file with which an object of the tier begins, or returns `None` if that is damaged. The file's
/// length is otherwise known only from the bundle's index.
#[must_use]
pub fn describe_tier_object(shard: ShardId, offsets: (Offset, Offset), object: &Bytes) -> Option<SegmentMeta> {
    const FOOTER_END: &[u8] = b"\0\0\0\0MPSF";
    let footers = object.windows(FOOTER_END.len()).enumerate().rev().filter(|(_, bytes)| *bytes == FOOTER_END);
    let mut files = footers.map(|(at, _)| SingleFileDisk(object.slice(..at + FOOTER_END.len())));
    files.find_map(|file| Segment::describe(&file, shard, offsets).ok()).map(|segment| *segment.meta())
}

/// A read-only disk that returns the same file for every path.
#[derive(Clone, Debug)]
struct SingleFileDisk(Bytes);

fn read_only() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}

impl Disk for SingleFileDisk {
    fn open(&self, _: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if mode == OpenMode::Read { Ok(Arc::new(self.clone())) } else { Err(read_only()) }
    }

    fn list(&self, _: &str) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn rename_dir(&self, _: &str, _: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        Err(read_only())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn total_bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }
}

impl DiskFile for SingleFileDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(offset).ok();
        let found = from.and_then(|from| self.0.get(from..from.checked_add(into.len())?));
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[&[u8]]) -> io::Result<()> {
        Err(read_only())
    }

    fn sync(&self) -> io::Result<()> {
        Err(read_only())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn reserve(&self, _: u64) -> io::Result<()> {
        Err(read_only())
    }
}
