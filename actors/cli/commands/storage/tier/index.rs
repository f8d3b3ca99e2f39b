//! Verifies the index of a tiered bundle, and builds it again from the segments.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use millpond_actors::runtime::host::disk::DataDirDisk;
use millpond_actors::shards::state_machine::{IndexedBlocks, index_blocks};
use millpond_core::entry::{BundleMeta, SegmentMeta};
use millpond_core::id::ShardId;
use millpond_core::storage::bundle::{Bundle, BundleWriter};
use millpond_core::storage::disk::Disk as _;
use millpond_core::storage::segment::{Segment, shard_dir};
use millpond_core::storage::tier::{Fetched, TailLengths, TieredBundle, encode_lengths};
use xxhash_rust::xxh3::Xxh3;

/// Returns the segments that the objects of an index list, or `None` if any of its bytes is wrong.
pub(super) fn segments_of(bundle: &TieredBundle, parts: &[Bytes]) -> Option<Vec<SegmentMeta>> {
    let mut hash = Xxh3::new();
    for ((_, range), part) in bundle.index_parts().zip(parts) {
        if part.len() as u64 != range.end - range.start {
            return None;
        }
        hash.update(&part[..bundle.meta().file_bytes.min(range.end).saturating_sub(range.start) as usize]);
    }
    if hash.digest128() != bundle.meta().span.hash {
        return None;
    }
    let mut fetched = Fetched::default();
    loop {
        let error = match bundle.segments(&fetched) {
            Ok(segments) => return Some(segments.iter().map(|segment| segment.meta).collect()),
            Err(error) => error,
        };
        for read in bundle.missing(&error, &fetched).filter(|reads| !reads.is_empty())? {
            let part = &parts[bundle.index_parts().position(|(object, _)| object == read.object)?];
            fetched.insert(&read, part.slice(read.range.start as usize..read.range.end as usize));
        }
    }
}

/// A directory that only this user can read, because an index has the streams' labels in plaintext. Dropping it removes it.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("warning: cannot remove {}: {error}", self.0.display());
        }
    }
}

/// Builds an index as the shard's leader did. Its methods block.
pub(super) struct IndexBuilder {
    shard: ShardId,
    writer: BundleWriter,
    lengths: Vec<TailLengths>,
    disk: DataDirDisk,
    _dir: ScratchDir,
}

impl IndexBuilder {
    pub(super) fn new(shard: ShardId, segments: Vec<SegmentMeta>) -> Result<Self> {
        let path =
            std::env::temp_dir().join(format!("millpond-repair-{}-{}", std::process::id(), crate::commands::now()));
        DirBuilder::new().mode(0o700).create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let dir = ScratchDir(path);
        let disk = DataDirDisk::open(&dir.0)?;
        disk.create_dir(&shard_dir(shard))?;
        Ok(Self { shard, writer: BundleWriter::new(shard, segments), lengths: Vec::new(), disk, _dir: dir })
    }

    /// Adds the next segment.
    pub(super) fn add(&mut self, segment: &Segment, lengths: TailLengths) -> Result<()> {
        let blocks = segment.blocks().len();
        // The number of buckets depends on how many keys are repeated between these steps.
        for first in (0..blocks).step_by(millpond_core::limits::BUNDLE_BLOCKS_PER_JOB) {
            let step = first..blocks.min(first + millpond_core::limits::BUNDLE_BLOCKS_PER_JOB);
            let IndexedBlocks { streams, keys } = index_blocks(self.shard, segment, step)?;
            self.writer.add(&self.disk, self.lengths.len(), &streams, &keys)?;
        }
        self.lengths.push(lengths);
        Ok(())
    }

    /// Returns the index, or `None` if it is not that of `expected`.
    pub(super) fn finish(self, expected: &BundleMeta) -> Result<Option<Bytes>> {
        if self.writer.finish(&self.disk)? != *expected {
            return Ok(None);
        }
        let mut index = Bundle::open(&self.disk, self.shard, expected)?.read(0, expected.file_bytes, "its length")?;
        index.extend(encode_lengths(&self.lengths));
        Ok(Some(index.into()))
    }
}
