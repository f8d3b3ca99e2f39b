//! Reads a group's files in the background to find corruption. This module does not know when to scrub, and repairs nothing.
//!
//! A file is read in chunks, so that other work in the directory is never blocked for long. A long round saves its position in
//! `scrub-position`: the little-endian u64 offset of the next segment, then the xxh3-64 of those bytes. The file is not synced, because
//! losing it only repeats work.

use std::fmt;
use std::io;

use millpond_base::entry::{BundleMeta, SegmentMeta};
use millpond_base::id::{Offset, RaftIndex, ShardId};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::bundle::Bundle;
use super::disk::{Disk, OpenMode, remove_if_exists};
use super::segment::{Segment, SegmentError, failed, field, shard_dir};
use super::snapshot::{self, SnapshotError};
use super::snapshot_transfer::FileChecksum;

/// A description of a damaged file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDamage {
    /// The path, relative to the data directory.
    pub file: String,
    /// The offset at which the damage starts, if known.
    pub at: Option<u64>,
    pub why: String,
}

impl FileDamage {
    /// Describes the damage that `error` reports, or returns the error if it has another cause.
    pub(crate) fn from_error(error: SegmentError) -> Result<Self, SegmentError> {
        let (file, at) = match &error {
            _ if !error.is_damage() => return Err(error),
            SegmentError::DamagedBlock { file, position, .. } => (file, Some(*position)),
            SegmentError::Io { file, .. }
            | SegmentError::Lost { file, .. }
            | SegmentError::Damaged { file, .. }
            | SegmentError::Version { file, .. } => (file, None),
        };
        Ok(Self { file: file.clone(), at, why: error.to_string() })
    }
}

impl fmt::Display for FileDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

/// The files that one scrub round reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubTargets {
    /// A damaged snapshot that is newer than every intact one, if any.
    pub damaged: Option<(RaftIndex, FileDamage)>,
    /// The size of the newest intact snapshot, which has already been read.
    pub bytes: u64,
    /// The segments that the newest intact snapshot lists, in offset order.
    pub segments: Vec<SegmentMeta>,
    /// The bundles that it lists, in offset order.
    pub bundles: Vec<BundleMeta>,
}

/// Reads a group's snapshots and lists the files to scrub. The metadata group has no segments.
pub fn scrub_targets(disk: &dyn Disk, shard: ShardId) -> Result<ScrubTargets, SnapshotError> {
    let latest = snapshot::latest(disk, shard)?;
    let damaged = latest.damaged.into_iter().next().map(|(index, error)| {
        let file = snapshot::path(shard, index);
        (index, FileDamage { file, at: None, why: error.to_string() })
    });
    let Some(stored) = latest.newest else { return Ok(ScrubTargets { damaged, ..ScrubTargets::default() }) };
    let path = snapshot::path(shard, stored.snapshot.position.index);
    let bytes = disk.open(&path, OpenMode::Read).and_then(|file| file.len());
    let bytes = bytes.map_err(snapshot::failed("get the size of", &path))?;
    Ok(ScrubTargets { damaged, bytes, segments: stored.snapshot.segments, bundles: stored.snapshot.bundles })
}

#[derive(Debug)]
enum ScrubbedFile {
    Segment(Segment),
    Bundle(Bundle),
}

/// An incremental check of one file against its expected hash.
pub struct FileScrub {
    file: ScrubbedFile,
    expected: FileChecksum,
    hash: Box<Xxh3>,
    at: u64,
}

impl fmt::Debug for FileScrub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileScrub").field("expected", &self.expected).field("at", &self.at).finish()
    }
}

/// The state of a scrub after one step.
#[derive(Debug)]
pub enum ScrubProgress {
    More(Box<FileScrub>),
    /// The file has the expected length and hash.
    Intact,
    Damaged(FileDamage),
}

impl ScrubProgress {
    fn of(step: Result<Self, SegmentError>) -> Result<Self, SegmentError> {
        step.or_else(|error| FileDamage::from_error(error).map(Self::Damaged))
    }

    fn start(file: Result<ScrubbedFile, SegmentError>, expected: FileChecksum) -> Result<Self, SegmentError> {
        Self::of(file.map(|file| Self::More(Box::new(FileScrub { file, expected, hash: Box::default(), at: 0 }))))
    }
}

/// Starts scrubbing a segment.
pub fn start_scrub(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<ScrubProgress, SegmentError> {
    let expected = FileChecksum { bytes: meta.bytes, hash: meta.hash };
    ScrubProgress::start(Segment::open(disk, shard, meta).map(ScrubbedFile::Segment), expected)
}

/// Starts scrubbing a bundle's own file.
pub fn start_bundle_scrub(disk: &dyn Disk, shard: ShardId, meta: &BundleMeta) -> Result<ScrubProgress, SegmentError> {
    let expected = FileChecksum { bytes: meta.file_bytes, hash: meta.span.hash };
    ScrubProgress::start(Bundle::open(disk, shard, meta).map(ScrubbedFile::Bundle), expected)
}

impl FileScrub {
    /// Returns the size of the next chunk, at most `chunk_bytes`.
    pub fn next_chunk_len(&self, chunk_bytes: usize) -> usize {
        chunk_bytes.min(usize::try_from(self.expected.bytes - self.at).unwrap_or(chunk_bytes))
    }

    /// Reads and hashes the next chunk, of at most `chunk_bytes` bytes.
    pub fn step(mut self: Box<Self>, chunk_bytes: usize) -> Result<ScrubProgress, SegmentError> {
        let len = self.next_chunk_len(chunk_bytes);
        let chunk = match &self.file {
            ScrubbedFile::Segment(segment) => {
                let mut chunk = vec![0; len];
                segment.read_at(self.at, &mut chunk).map(|()| chunk)
            }
            ScrubbedFile::Bundle(bundle) => bundle.read(self.at, self.at + len as u64, "its length"),
        };
        match chunk {
            Ok(chunk) => self.hash.update(&chunk),
            Err(error) => {
                return Ok(ScrubProgress::Damaged(FileDamage { at: Some(self.at), ..FileDamage::from_error(error)? }));
            }
        }
        self.at += len as u64;
        if self.at < self.expected.bytes {
            return Ok(ScrubProgress::More(self));
        }
        ScrubProgress::of(match &self.file {
            _ if self.hash.digest128() == self.expected.hash => Ok(ScrubProgress::Intact),
            // A second read finds the damaged block, or shows that the error was transient.
            ScrubbedFile::Segment(segment) => segment.verify().map(|()| ScrubProgress::Intact),
            ScrubbedFile::Bundle(bundle) => Err(bundle.damaged("its hash does not match the snapshot")),
        })
    }
}

fn position_path(shard: ShardId) -> String {
    format!("{}/scrub-position", shard_dir(shard))
}

/// Returns the offset at which an interrupted round continues, or 0 if there is none or it cannot be read.
pub fn saved_position(disk: &dyn Disk, shard: ShardId) -> Offset {
    let mut stored = [0; 16];
    let read = disk.open(&position_path(shard), OpenMode::Read).and_then(|file| file.read_at(0, &mut stored));
    let is_intact = read.is_ok() && stored[8..] == xxh3_64(&stored[..8]).to_le_bytes();
    Offset(if is_intact { u64::from_le_bytes(field(&stored, 0)) } else { 0 })
}

/// Saves the offset at which the round continues after a restart. Pass `None` when it has ended.
pub fn save_position(disk: &dyn Disk, shard: ShardId, next: Option<Offset>) -> Result<(), SegmentError> {
    let path = position_path(shard);
    let write = || -> io::Result<()> {
        remove_if_exists(disk, &path)?;
        let Some(next) = next.map(|next| next.0.to_le_bytes()) else { return Ok(()) };
        disk.open(&path, OpenMode::CreateNew)?.write_at(0, &[&next, &xxh3_64(&next).to_le_bytes()])
    };
    write().map_err(failed("write", &path))
}
