//! Detects a group's files that do not match their manifest, and installs intact replacements. This module does not know where replacements
//! come from or when to scrub.
//!
//! A segment is scrubbed in chunks, so that other work in the directory is never blocked for long. A replacement is written next to the
//! damaged file under [`replacement_name`], using `super::snapshot_transfer::append` and `checksum_file`, and then renamed over it.
//!
//! Two replicas may encode the same records differently, and a replacement has the same name as the damaged segment. If its bytes differ
//! from those that the newest local snapshot describes, the snapshot is rewritten after the rename. A crash between the two steps leaves a
//! snapshot that does not match the file, and no ordering of two files avoids that. It is harmless because segments are self-verifying:
//! [`open`] and [`check_segment`] accept a segment if all its checksums are valid and its record digest matches the snapshot.
//! [`SegmentHealth::Reencoded`] then reports that only the snapshot needs rewriting. A file is never trusted by its name only.

use std::fmt;
use std::io;

use millpond_base::class::ErrorClass;
use millpond_base::entry::{RaftPosition, SegmentMeta, ShardSnapshot, segments_within};
use millpond_base::id::{Offset, RaftIndex, ShardId};
use xxhash_rust::xxh3::Xxh3;

use super::disk::{Disk, OpenMode, remove_if_exists};
use super::segment::{Segment, SegmentError, shard_dir};
use super::snapshot::{self, SnapshotError, failed};
use super::snapshot_transfer::{self, FileChecksum, PART_SUFFIX};

pub(super) const REPAIR_SUFFIX: &str = ".mend";

/// A failure to check or replace files. Finding damage is a normal result, not an error.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Segment(#[from] SegmentError),
}

impl RepairError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Snapshot(error) => error.class(),
            Self::Segment(error) => error.class(),
        }
    }
}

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
    fn from_error(shard: ShardId, meta: &SegmentMeta, error: &SegmentError) -> Self {
        let at = match error {
            SegmentError::DamagedBlock { position, .. } => Some(*position),
            SegmentError::Io { .. }
            | SegmentError::Lost { .. }
            | SegmentError::Damaged { .. }
            | SegmentError::Version { .. } => None,
        };
        Self { file: format!("{}/{}", shard_dir(shard), meta.name()), at, why: error.to_string() }
    }
}

impl fmt::Display for FileDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

/// The result of opening a segment at replica startup.
#[derive(Debug)]
pub enum SegmentOpenOutcome {
    /// The segment matches its manifest, or is a valid, different encoding of the same records.
    Readable(Segment),
    /// The segment is unreadable. Holds its placeholder and the reason.
    Lost(Segment, FileDamage),
}

/// Opens a segment that a snapshot references, or returns a placeholder if it is damaged or missing.
pub fn open(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<SegmentOpenOutcome, SegmentError> {
    let error = match Segment::open(disk, shard, meta) {
        Ok(segment) => return Ok(SegmentOpenOutcome::Readable(segment)),
        Err(error) if error.is_damage() => error,
        Err(error) => return Err(error),
    };
    Ok(match open_if_equivalent(disk, shard, meta)? {
        Some(segment) => SegmentOpenOutcome::Readable(segment),
        None => {
            let damage = FileDamage::from_error(shard, meta, &error);
            SegmentOpenOutcome::Lost(Segment::lost(shard, meta, &damage.why), damage)
        }
    })
}

/// Opens the segment if it is a valid encoding of the records in `meta`, even if its length and hash differ.
fn open_if_equivalent(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<Option<Segment>, SegmentError> {
    let path = format!("{}/{}", shard_dir(shard), meta.name());
    let io = |action: &'static str| {
        let file = path.clone();
        move |source| SegmentError::Io { action, file, source }
    };
    let bytes = match disk.open(&path, OpenMode::Read) {
        Ok(file) => file.len().map_err(io("get the size of"))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io("open")(error)),
    };
    let verified = Segment::open(disk, shard, &SegmentMeta { bytes, ..*meta }).and_then(|mut segment| {
        for block in 0..segment.blocks().len() {
            segment.read(block)?;
        }
        segment.rehash()?;
        Ok(segment)
    });
    match verified {
        Ok(segment) => Ok(segment.offsets_match_name().then_some(segment)),
        Err(error) if error.is_damage() => Ok(None),
        Err(error) => Err(error),
    }
}

/// An incremental check of one segment file against its expected hash.
pub struct SegmentScrub {
    shard: ShardId,
    segment: Segment,
    hash: Box<Xxh3>,
    at: u64,
}

impl fmt::Debug for SegmentScrub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reading").field("segment", &self.segment.path()).field("at", &self.at).finish()
    }
}

/// The state of a scrub after one step.
#[derive(Debug)]
pub enum ScrubProgress {
    More(SegmentScrub),
    /// The segment file has the expected length and hash.
    Intact,
    Damaged(FileDamage),
}

/// Starts scrubbing a segment.
pub fn start_scrub(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<ScrubProgress, SegmentError> {
    match Segment::open(disk, shard, meta) {
        Ok(segment) => Ok(ScrubProgress::More(SegmentScrub { shard, segment, hash: Box::default(), at: 0 })),
        Err(error) if error.is_damage() => Ok(ScrubProgress::Damaged(FileDamage::from_error(shard, meta, &error))),
        Err(error) => Err(error),
    }
}

impl SegmentScrub {
    /// Returns the size of the next chunk, at most `chunk_bytes`.
    pub fn next_chunk_len(&self, chunk_bytes: usize) -> usize {
        chunk_bytes.min(usize::try_from(self.segment.meta().bytes - self.at).unwrap_or(chunk_bytes))
    }

    /// Reads and hashes the next chunk, of at most `chunk_bytes` bytes.
    pub fn step(mut self, chunk_bytes: usize) -> Result<ScrubProgress, SegmentError> {
        let meta = *self.segment.meta();
        let mut bytes = vec![0; self.next_chunk_len(chunk_bytes)];
        match self.segment.read_at(self.at, &mut bytes) {
            Ok(()) => {}
            Err(error) if error.is_damage() => {
                let at = Some(self.at);
                return Ok(ScrubProgress::Damaged(FileDamage {
                    at,
                    ..FileDamage::from_error(self.shard, &meta, &error)
                }));
            }
            Err(error) => return Err(error),
        }
        self.hash.update(&bytes);
        self.at += bytes.len() as u64;
        if self.at < meta.bytes {
            return Ok(ScrubProgress::More(self));
        }
        if self.hash.digest128() == meta.hash {
            return Ok(ScrubProgress::Intact);
        }
        match self.segment.verify() {
            // The read error was transient: a second read returned the right bytes.
            Ok(()) => Ok(ScrubProgress::Intact),
            Err(error) if error.is_damage() => {
                Ok(ScrubProgress::Damaged(FileDamage::from_error(self.shard, &meta, &error)))
            }
            Err(error) => Err(error),
        }
    }
}

/// The result of checking a segment, which determines the repair.
#[derive(Debug)]
pub enum SegmentHealth {
    /// The newest local snapshot does not reference the segment. No repair is needed.
    Unreferenced,
    /// The segment matches the newest snapshot. No repair is needed.
    Intact(Segment),
    /// The segment is intact and has the right records, but in a different encoding. [`update_snapshot_entry`] must rewrite the snapshot.
    Reencoded(Segment),
    /// The segment is damaged or missing and must be fetched from another replica.
    Damaged(SegmentMeta, FileDamage),
}

/// Fully checks the segment with these offsets. Reads the whole file.
pub fn check_segment(disk: &dyn Disk, shard: ShardId, offsets: (Offset, Offset)) -> Result<SegmentHealth, RepairError> {
    let Some((_, meta)) = find_in_newest_snapshot(disk, shard, offsets)? else {
        return Ok(SegmentHealth::Unreferenced);
    };
    let error = match Segment::open(disk, shard, &meta).and_then(|segment| segment.verify().map(|()| segment)) {
        Ok(segment) => return Ok(SegmentHealth::Intact(segment)),
        Err(error) if error.is_damage() => error,
        Err(error) => return Err(error.into()),
    };
    Ok(match open_if_equivalent(disk, shard, &meta)? {
        Some(segment) => SegmentHealth::Reencoded(segment),
        None => SegmentHealth::Damaged(meta, FileDamage::from_error(shard, &meta, &error)),
    })
}

/// Returns the newest intact snapshot and its entry for the segment with these offsets.
fn find_in_newest_snapshot(
    disk: &dyn Disk,
    shard: ShardId,
    offsets: (Offset, Offset),
) -> Result<Option<(snapshot::StoredShardSnapshot, SegmentMeta)>, SnapshotError> {
    let Some(stored) = snapshot::latest(disk, shard)?.newest else { return Ok(None) };
    let meta = stored.snapshot.segments.iter().find(|meta| (meta.from, meta.to) == offsets).copied();
    Ok(meta.map(|meta| (stored, meta)))
}

/// Returns the name of the replacement for file `name`, without the `.part` suffix.
pub fn replacement_name(name: &str) -> String {
    format!("{name}{REPAIR_SUFFIX}")
}

/// Deletes partly fetched repair files left by an earlier run of the replica.
pub fn remove_replacements(disk: &dyn Disk, shard: ShardId) -> Result<(), SnapshotError> {
    let (dir, end) = (shard_dir(shard), format!("{REPAIR_SUFFIX}{PART_SUFFIX}"));
    for name in disk.list(&dir).map_err(failed("list", &dir))?.iter().filter(|name| name.ends_with(&end)) {
        let path = format!("{dir}/{name}");
        remove_if_exists(disk, &path).map_err(failed("remove", &path))?;
    }
    Ok(())
}

/// The result of replacing a damaged file with one fetched from another replica.
#[derive(Debug)]
pub enum RepairOutcome<T> {
    /// The replacement is installed and durable.
    Done(T),
    /// The fetched file failed verification or is no longer needed. It was deleted and nothing else changed.
    Rejected(String),
}

/// Replaces local segments, usually one damaged segment, with fully fetched segments that hold the same records. `replacements` gives their
/// expected lengths and hashes.
///
/// If the two replicas compacted differently, the snapshot is rewritten to reference the new segments. The old files are left for the
/// cleanup of unreferenced segments.
pub fn install_segments(
    disk: &dyn Disk,
    shard: ShardId,
    replacements: &[SegmentMeta],
) -> Result<RepairOutcome<Vec<Segment>>, RepairError> {
    let part = |copy: &SegmentMeta| format!("{}{PART_SUFFIX}", replacement_name(&copy.name()));
    let reject = |why: &str| {
        replacements.iter().try_for_each(|copy| remove_part(disk, shard, &part(copy)))?;
        let names: Vec<String> = replacements.iter().map(SegmentMeta::name).collect();
        Ok(RepairOutcome::Rejected(format!("{}: {why}", names.join(", "))))
    };
    let latest = snapshot::latest(disk, shard)?.newest;
    let (Some(mut stored), Some(all)) = (latest, SegmentMeta::joined(replacements)) else {
        return reject("there is no local segment to replace");
    };
    let listed = &mut stored.snapshot.segments;
    let Some(within) = segments_within(listed, all.offsets(), |meta| meta) else {
        return reject("the newest local snapshot no longer references it");
    };
    let own = &listed[within.clone()];
    if SegmentMeta::joined(own).is_none_or(|own| own.digest != all.digest) {
        return reject("the replacement has different records");
    }
    for copy in replacements {
        if snapshot_transfer::checksum_file(disk, shard, &part(copy))?
            != Some(FileChecksum { bytes: copy.bytes, hash: copy.hash })
        {
            return reject("the replacement does not match its manifest");
        }
    }
    let metas = match (own, replacements) {
        // The replacement holds the same records, so only its length and hash can differ from the local segment's metadata.
        ([own], [copy]) => vec![SegmentMeta { bytes: copy.bytes, hash: copy.hash, ..*own }],
        _ => replacements.to_vec(),
    };
    let replaced = SegmentMeta::joined(&metas).map(|meta| meta.offsets());
    assert_eq!(replaced, Some(all.offsets()), "the replacements must cover exactly the offsets that they replace");
    for copy in replacements {
        rename_part(disk, shard, &part(copy), &copy.name())?;
    }
    let open = |meta| Segment::open(disk, shard, meta);
    let segments = metas.iter().map(open).collect::<Result<_, _>>()?;
    if listed[within.clone()] != metas[..] {
        listed.splice(within, metas);
        snapshot::write(disk, &stored.snapshot, &stored.conf)?;
    }
    Ok(RepairOutcome::Done(segments))
}

/// Rewrites the newest snapshot to describe the segment as `meta`, unless it already does.
pub fn update_snapshot_entry(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<(), RepairError> {
    let Some((mut stored, own)) = find_in_newest_snapshot(disk, shard, (meta.from, meta.to))? else { return Ok(()) };
    if own != *meta {
        for listed in stored.snapshot.segments.iter_mut().filter(|listed| listed.name() == meta.name()) {
            *listed = *meta;
        }
        snapshot::write(disk, &stored.snapshot, &stored.conf)?;
    }
    Ok(())
}

/// The files that one background corruption check of a replica reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubTargets {
    /// A damaged snapshot that is newer than every intact one, if any.
    pub damaged: Option<(RaftIndex, FileDamage)>,
    /// The size of the newest intact snapshot, which has already been read.
    pub bytes: u64,
    /// The segments that the newest intact snapshot references, in offset order.
    pub segments: Vec<SegmentMeta>,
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
    let bytes =
        disk.open(&path, OpenMode::Read).and_then(|file| file.len()).map_err(failed("get the size of", &path))?;
    Ok(ScrubTargets { damaged, bytes, segments: stored.snapshot.segments })
}

/// Replaces a damaged snapshot with a fully fetched one at the same position. `fits` gives its expected length and hash. Local segments
/// with a different encoding are kept, and the snapshot is rewritten to reference them.
pub fn install_snapshot(
    disk: &dyn Disk,
    shard: ShardId,
    position: RaftPosition,
    fits: FileChecksum,
) -> Result<RepairOutcome<()>, RepairError> {
    let name = snapshot::name(position.index);
    let part = format!("{}{PART_SUFFIX}", replacement_name(&name));
    let reject = |why: String| {
        remove_part(disk, shard, &part)?;
        Ok(RepairOutcome::Rejected(why))
    };
    if scrub_targets(disk, shard)?.damaged.is_none_or(|(damaged, _)| damaged != position.index) {
        return reject(format!("{name} no longer needs repair"));
    }
    if snapshot_transfer::checksum_file(disk, shard, &part)? != Some(fits) {
        return reject(format!("the replacement for {name} does not match its manifest"));
    }
    let mut stored = match snapshot::read_from(disk, format!("{}/{part}", shard_dir(shard)), shard, position.index) {
        Ok(stored) => stored,
        Err(error @ SnapshotError::Damaged { .. }) => return reject(error.to_string()),
        Err(error) => return Err(error.into()),
    };
    if stored.snapshot.position != position {
        return reject(format!("the replacement for {name} has a different term"));
    }
    if adopt_local_segments(disk, &mut stored.snapshot)? {
        snapshot::write(disk, &stored.snapshot, &stored.conf)?;
        remove_part(disk, shard, &part)?;
    } else {
        rename_part(disk, shard, &part, &name)?;
    }
    Ok(RepairOutcome::Done(()))
}

/// Updates the snapshot's entries to match the local segment files. Returns whether any entry changed.
fn adopt_local_segments(disk: &dyn Disk, snapshot: &mut ShardSnapshot) -> Result<bool, SegmentError> {
    let mut others = false;
    for meta in &mut snapshot.segments {
        if let SegmentOpenOutcome::Readable(segment) = open(disk, snapshot.shard, meta)? {
            others |= *meta != *segment.meta();
            *meta = *segment.meta();
        }
    }
    Ok(others)
}

fn rename_part(disk: &dyn Disk, shard: ShardId, part: &str, name: &str) -> Result<(), SnapshotError> {
    let dir = shard_dir(shard);
    let from = format!("{dir}/{part}");
    disk.rename(&from, &format!("{dir}/{name}")).map_err(failed("rename", &from))?;
    disk.sync_dir(&dir).map_err(failed("sync", &dir))
}

fn remove_part(disk: &dyn Disk, shard: ShardId, part: &str) -> Result<(), SnapshotError> {
    let path = format!("{}/{part}", shard_dir(shard));
    remove_if_exists(disk, &path).map_err(failed("remove", &path))
}

#[cfg(test)]
mod tests;
