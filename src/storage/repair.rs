//! Detects a group's files that do not match their manifest, and installs intact replacements. This module does not know where replacements
//! come from or when to scrub.
//!
//! A replacement is written next to the damaged file under [`replacement_name`], using `super::snapshot_transfer::append` and
//! `checksum_file`, and then renamed over it. A damaged bundle is not replaced but dissolved: the snapshot lists its segments again.
//!
//! Two replicas may encode the same records differently, and a replacement has the same name as the damaged segment. If its bytes differ
//! from those that the newest local snapshot describes, the snapshot is rewritten after the rename. A crash between the two steps leaves a
//! snapshot that does not match the file, and no ordering of two files avoids that. It is harmless because segments are self-verifying:
//! [`open`] and [`check_segment`] accept a segment if all its checksums are valid and its record digest matches the snapshot.
//! [`SegmentHealth::Reencoded`] then reports that only the snapshot needs rewriting. A file is never trusted by its name only.

use std::cmp::Reverse;

use millpond_base::entry::{BundleMeta, RaftPosition, SegmentMeta, ShardSnapshot, segment_offsets};
use millpond_base::id::{Offset, ShardId};
use millpond_base::limits::SCRUB_CHUNK_BYTES;

use super::bundle;
use super::cleanup;
use super::disk::{Disk, remove_if_exists};
use super::error::FileError;
use super::scrub::{FileDamage, ScrubProgress, scrub_targets, start_bundle_scrub};
use super::segment::{Segment, SegmentError, shard_dir};
use super::snapshot::{self, SnapshotError, failed};
use super::snapshot_edit::SegmentReplacement;
use super::snapshot_transfer::{self, FileChecksum, PART_SUFFIX};

pub(super) const REPAIR_SUFFIX: &str = ".mend";

/// Opens a segment that a snapshot references, in any valid encoding of its records. Returns a placeholder if it is damaged or missing.
pub fn open(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<Segment, SegmentError> {
    let damage = match Segment::open(disk, shard, meta) {
        Ok(segment) => return Ok(segment),
        Err(error) => FileDamage::from_error(error)?,
    };
    Ok(open_if_equivalent(disk, shard, meta)?.unwrap_or_else(|| Segment::lost(shard, meta, &damage.why)))
}

/// Opens the segment if it is a valid encoding of the records in `meta`, even if its length and hash differ.
fn open_if_equivalent(disk: &dyn Disk, shard: ShardId, meta: &SegmentMeta) -> Result<Option<Segment>, SegmentError> {
    Ok(unless_damaged(Segment::describe(disk, shard, meta.offsets()))?
        .filter(|found| found.meta().digest == meta.digest))
}

fn unless_damaged<T>(outcome: Result<T, SegmentError>) -> Result<Option<T>, SegmentError> {
    outcome.map(Some).or_else(|error| FileDamage::from_error(error).map(|_| None))
}

/// The result of checking a segment, which determines the repair.
#[derive(Debug)]
pub enum SegmentHealth {
    /// The newest local snapshot does not reference the segment. No repair is needed.
    Unreferenced,
    /// The segment matches the newest snapshot. No repair is needed.
    Intact(SegmentMeta),
    /// The segment is intact and has the right records, but in a different encoding. [`update_snapshot_entry`] must rewrite the snapshot.
    Reencoded(SegmentMeta),
    /// The segment's bundle is damaged. [`dissolve_bundle`] must rewrite the snapshot to list these segments instead.
    BundleDamaged(Vec<SegmentMeta>, FileDamage),
    /// The segment is damaged or missing and must be fetched from another replica. So must a damaged bundle's whole span, if the files that
    /// are left do not show which segments it had.
    Damaged(SegmentMeta, FileDamage),
}

/// Fully checks the segment that contains `offset`, and its bundle. Reads the whole files.
pub fn check_segment(disk: &dyn Disk, shard: ShardId, offset: Offset) -> Result<SegmentHealth, FileError> {
    let listed = scrub_targets(disk, shard)?;
    let segments = match listed.bundles.iter().find(|bundle| bundle.span.overlaps((offset, offset))) {
        None => listed.segments,
        Some(bundle) => match bundle_damage(disk, shard, bundle)? {
            None => bundle::segments_of(disk, shard, bundle)?,
            Some(damage) => {
                return Ok(match recover_segments(disk, shard, bundle, Segment::describe)? {
                    Some(segments) => SegmentHealth::BundleDamaged(segments, damage),
                    None => SegmentHealth::Damaged(bundle.span, damage),
                });
            }
        },
    };
    let Some(meta) = segments.into_iter().find(|meta| meta.overlaps((offset, offset))) else {
        return Ok(SegmentHealth::Unreferenced);
    };
    let damage = match Segment::open(disk, shard, &meta).and_then(|segment| segment.verify()) {
        Ok(()) => return Ok(SegmentHealth::Intact(meta)),
        Err(error) => FileDamage::from_error(error)?,
    };
    Ok(match open_if_equivalent(disk, shard, &meta)? {
        Some(segment) => SegmentHealth::Reencoded(*segment.meta()),
        None => SegmentHealth::Damaged(meta, damage),
    })
}

fn bundle_damage(disk: &dyn Disk, shard: ShardId, bundle: &BundleMeta) -> Result<Option<FileDamage>, SegmentError> {
    let mut progress = start_bundle_scrub(disk, shard, bundle)?;
    loop {
        progress = match progress {
            ScrubProgress::More(scrub) => scrub.step(SCRUB_CHUNK_BYTES)?,
            ScrubProgress::Intact => return Ok(None),
            ScrubProgress::Damaged(damage) => return Ok(Some(damage)),
        };
    }
}

/// A way to open a segment without its metadata.
type DescribeFn = fn(&dyn Disk, ShardId, (Offset, Offset)) -> Result<Segment, SegmentError>;

/// Returns the segments of a damaged bundle: from its list if that part is intact, and otherwise from the files in its range.
pub(crate) fn recover_segments(
    disk: &dyn Disk,
    shard: ShardId,
    bundle: &BundleMeta,
    describe: DescribeFn,
) -> Result<Option<Vec<SegmentMeta>>, SegmentError> {
    if let Some(segments) = unless_damaged(bundle::segments_of(disk, shard, bundle))? {
        return Ok(Some(segments));
    }
    let names = cleanup::list(disk, shard)?;
    let mut found: Vec<_> = names.iter().filter_map(|name| segment_offsets(name)).collect();
    // Inputs of a compaction may not have been deleted yet, so prefer the widest segment.
    found.sort_by_key(|(from, to)| (*from, Reverse(*to)));
    let (mut segments, mut next) = (Vec::new(), bundle.span.from);
    for (from, to) in found {
        if from == next
            && to <= bundle.span.to
            && let Some(segment) = unless_damaged(describe(disk, shard, (from, to)))?
        {
            segments.push(*segment.meta());
            next = Offset(to.0.saturating_add(1));
        }
    }
    Ok(bundle.span.find_in(&segments).map(|_| segments))
}

/// Returns the name of the replacement for file `name`, without the `.part` suffix.
pub fn replacement_name(name: &str) -> String {
    format!("{name}{REPAIR_SUFFIX}")
}

/// Deletes partly fetched repair files left by an earlier run of the replica.
pub fn remove_replacements(disk: &dyn Disk, shard: ShardId) -> Result<(), SnapshotError> {
    let end = format!("{REPAIR_SUFFIX}{PART_SUFFIX}");
    for name in snapshot::file_names(disk, shard)?.iter().filter(|name| name.ends_with(&end)) {
        remove_part(disk, shard, name)?;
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
/// cleanup of unreferenced segments. Returns the segments that the replica must now list for the affected offsets.
pub fn install_segments(
    disk: &dyn Disk,
    shard: ShardId,
    replacements: &[SegmentMeta],
) -> Result<RepairOutcome<Vec<SegmentMeta>>, FileError> {
    let part = |copy: &SegmentMeta| format!("{}{PART_SUFFIX}", replacement_name(&copy.name()));
    let reject = |why: &str| {
        replacements.iter().try_for_each(|copy| remove_part(disk, shard, &part(copy)))?;
        let names: Vec<String> = replacements.iter().map(SegmentMeta::name).collect();
        Ok(RepairOutcome::Rejected(format!("{}: {why}", names.join(", "))))
    };
    let Some(all) = SegmentMeta::joined(replacements) else { return reject("there is no local segment to replace") };
    let Some(replacement) = SegmentReplacement::begin(disk, shard, all.offsets())? else {
        return reject("the newest local snapshot no longer references it");
    };
    if all.find_in(replacement.current()).is_none() {
        return reject("the replacement has different records");
    }
    for copy in replacements {
        if snapshot_transfer::checksum_file(disk, shard, &part(copy))?
            != Some(FileChecksum { bytes: copy.bytes, hash: copy.hash })
        {
            return reject("the replacement does not match its manifest");
        }
    }
    for copy in replacements {
        rename_part(disk, shard, &part(copy), &copy.name())?;
    }
    replacements.iter().try_for_each(|meta| Segment::open(disk, shard, meta).map(drop))?;
    Ok(RepairOutcome::Done(replacement.commit(disk, replacements.to_vec())?))
}

/// Rewrites the newest snapshot to describe the segment as `meta`, unless it already does. Returns the segments that the replica must now
/// list for the affected offsets.
pub fn update_snapshot_entry(
    disk: &dyn Disk,
    shard: ShardId,
    meta: &SegmentMeta,
) -> Result<Vec<SegmentMeta>, FileError> {
    let replacement = SegmentReplacement::begin(disk, shard, meta.offsets())?;
    let replacement =
        replacement.filter(|replacement| matches!(replacement.current(), [own] if own.digest == meta.digest));
    replacement.map_or(Ok(Vec::new()), |replacement| replacement.commit(disk, vec![*meta]))
}

/// Rewrites the newest snapshot to list the segments of a damaged bundle instead of the bundle. Returns them, unless retention has dropped
/// them meanwhile.
pub fn dissolve_bundle(
    disk: &dyn Disk,
    shard: ShardId,
    segments: Vec<SegmentMeta>,
) -> Result<Vec<SegmentMeta>, FileError> {
    let Some(all) = SegmentMeta::joined(&segments) else { return Ok(Vec::new()) };
    let replacement = SegmentReplacement::begin(disk, shard, all.offsets())?;
    let replacement = replacement.filter(|replacement| all.find_in(replacement.current()).is_some());
    replacement.map_or(Ok(Vec::new()), |replacement| replacement.dissolving().commit(disk, segments))
}

/// Replaces a damaged snapshot with a fully fetched one at the same position. `fits` gives its expected length and hash. Local segments
/// with a different encoding are kept, and the snapshot is rewritten to reference them. A bundle that only the other replica has is then
/// missing, and is repaired like a damaged one.
pub fn install_snapshot(
    disk: &dyn Disk,
    shard: ShardId,
    position: RaftPosition,
    fits: FileChecksum,
) -> Result<RepairOutcome<()>, FileError> {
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
        let segment = open(disk, snapshot.shard, meta)?;
        if !segment.is_lost() {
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

pub(super) fn remove_part(disk: &dyn Disk, shard: ShardId, part: &str) -> Result<(), SnapshotError> {
    let path = format!("{}/{part}", shard_dir(shard));
    remove_if_exists(disk, &path).map_err(failed("remove", &path))
}

#[cfg(test)]
mod tests;
