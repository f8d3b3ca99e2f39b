//! Deletes the segments and bundles that a shard's newest snapshot does not need. Leased files are left for a later call.

use std::collections::BTreeSet;
use std::io;

use millpond_base::entry::{
    BundleMeta, SegmentMeta, ShardSnapshot, bundle_offsets, segment_name, segment_offsets, spans,
};
use millpond_base::id::{Offset, ShardId};

use super::bundle;
use super::disk::{Disk, remove_if_exists};
use super::error::FileError;
use super::segment::{SegmentError, failed, shard_dir};
use super::snapshot::{self, LatestSnapshot};
use super::snapshot_transfer::PART_SUFFIX;

type Offsets = (Offset, Offset);

/// Deletes unfinished files, and the segments and bundles that are not listed, such as the output of a seal that was never registered.
/// Returns the number of leased files.
pub fn remove_unregistered(
    disk: &dyn Disk,
    shard: ShardId,
    segments: &[SegmentMeta],
    bundles: &[BundleMeta],
) -> Result<usize, SegmentError> {
    let (mut unlisted, mut found) = (Vec::new(), Vec::new());
    let listed_bundles: BTreeSet<String> = bundles.iter().map(BundleMeta::name).collect();
    for name in list(disk, shard)? {
        let is_ours = [".blocks", ".blocks.tmp", ".bundle", ".bundle.tmp"].iter().any(|end| name.ends_with(end));
        match segment_offsets(&name) {
            Some(offsets) => found.push(offsets),
            None if is_ours && !listed_bundles.contains(&name) => unlisted.push(name),
            None => {}
        }
    }
    // A bundle's file is read only if its range has more segments than it lists, so that startup does not read every bundle.
    let mut rest = Vec::new();
    let mut found = found.as_slice();
    for bundle in bundles {
        let (before, from_start) = found.split_at(found.partition_point(|(from, _)| *from < bundle.span.from));
        let (within, after) = from_start.split_at(from_start.partition_point(|(from, _)| *from <= bundle.span.to));
        rest.extend(before.iter().chain(within.iter().filter(|_| within.len() > bundle.segments as usize)));
        found = after;
    }
    rest.extend(found);
    let unneeded = unreferenced(disk, shard, rest.into_iter(), segments, bundles)?;
    unlisted.extend(unneeded.into_iter().map(|(from, to)| segment_name(from, to)));
    remove_all(disk, shard, unlisted)
}

/// Deletes the segments and bundles that end before offset `first`. They must be expired or tiered, and the newest snapshot must not
/// reference them. Returns the number of leased files.
pub fn remove_below(disk: &dyn Disk, shard: ShardId, first: Offset) -> Result<usize, SegmentError> {
    let has_ended =
        |name: &String| segment_offsets(name).or_else(|| bundle_offsets(name)).is_some_and(|(_, to)| to < first);
    remove_all(disk, shard, list(disk, shard)?.into_iter().filter(has_ended))
}

/// Deletes the segments with these offset ranges, whose records the newest snapshot references in other segments.
///
/// Returns the number left for a later call: the leased ones, or all of them if a snapshot is damaged, since it may reference them.
pub fn remove_replaced(disk: &dyn Disk, shard: ShardId, replaced: &BTreeSet<Offsets>) -> Result<usize, FileError> {
    let LatestSnapshot { newest, damaged } = snapshot::latest(disk, shard)?;
    let Some(stored) = newest.filter(|_| damaged.is_empty()) else { return Ok(replaced.len()) };
    let (segments, bundles) = (&stored.snapshot.segments, &stored.snapshot.bundles);
    let unneeded = unreferenced(disk, shard, replaced.iter().copied(), segments, bundles)?;
    Ok(remove_all(disk, shard, unneeded.into_iter().map(|(from, to)| segment_name(from, to)))?)
}

/// Deletes a bundle's file that no snapshot lists.
pub fn remove_bundle(disk: &dyn Disk, shard: ShardId, bundle: &BundleMeta) -> Result<(), SegmentError> {
    remove_all(disk, shard, [bundle.name()]).map(drop)
}

/// The state of a group's directory after [`purge`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PurgeOutcome {
    /// It has only the newest snapshot and the files that it lists.
    Purged,
    /// The newest snapshot is damaged, or lists other files than the replica reads. Nothing was deleted.
    SnapshotDiffers,
    /// Files remain because a backup or another node is reading them.
    Leased,
    /// This segment is not listed, but may be the output of a compaction that has just begun. Nothing was deleted.
    Unlisted(String),
}

/// Durably deletes everything that the replica does not read: older snapshots, replaced segments and bundles, and unfinished files.
/// `listed` has its local segments and the spans of its bundles. No bundle may be in progress. A transfer in progress may fail.
pub fn purge(disk: &dyn Disk, shard: ShardId, listed: &[SegmentMeta]) -> Result<PurgeOutcome, FileError> {
    let LatestSnapshot { newest, damaged } = snapshot::latest(disk, shard)?;
    let Some(stored) = newest.filter(|_| damaged.is_empty()) else { return Ok(PurgeOutcome::SnapshotDiffers) };
    let ShardSnapshot { position, next_offset, segments, bundles, .. } = &stored.snapshot;
    if spans(segments, bundles) != listed {
        return Ok(PurgeOutcome::SnapshotDiffers);
    }
    let names = list(disk, shard)?;
    let sealed = names.iter().filter_map(|name| segment_offsets(name)).filter(|(from, _)| from < next_offset);
    let unneeded = unreferenced(disk, shard, sealed, segments, bundles)?;
    let spans_several = |offsets: &&Offsets| listed.iter().filter(|span| span.overlaps(**offsets)).nth(1).is_some();
    if let Some((from, to)) = unneeded.iter().find(spans_several) {
        return Ok(PurgeOutcome::Unlisted(segment_name(*from, *to)));
    }
    let listed_bundles: BTreeSet<String> = bundles.iter().map(BundleMeta::name).collect();
    let is_obsolete = |name: &String| match segment_offsets(name) {
        Some(offsets) => unneeded.contains(&offsets),
        None if name.ends_with(".bundle") => !listed_bundles.contains(name),
        None => {
            let is_unfinished = name.ends_with(".tmp") || name.ends_with(PART_SUFFIX);
            is_unfinished || snapshot::index_of(name).is_some_and(|index| index < position.index)
        }
    };
    let (leased, dir) = (remove_all(disk, shard, names.into_iter().filter(is_obsolete))?, shard_dir(shard));
    disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
    Ok(if leased == 0 { PurgeOutcome::Purged } else { PurgeOutcome::Leased })
}

/// Returns the candidates that are neither in `segments` nor in a bundle. Any segment within a damaged bundle may be in it.
fn unreferenced(
    disk: &dyn Disk,
    shard: ShardId,
    candidates: impl Iterator<Item = Offsets>,
    segments: &[SegmentMeta],
    bundles: &[BundleMeta],
) -> Result<BTreeSet<Offsets>, SegmentError> {
    let is_listed = |offsets: &Offsets| segments.binary_search_by_key(offsets, SegmentMeta::offsets).is_ok();
    let mut candidates: BTreeSet<Offsets> = candidates.filter(|offsets| !is_listed(offsets)).collect();
    for bundle in bundles {
        let (from, to) = bundle.span.offsets();
        if from > to || candidates.range((from, from)..=(to, to)).next().is_none() {
            continue;
        }
        match bundle::segments_of(disk, shard, bundle) {
            Ok(members) => {
                for member in members {
                    candidates.remove(&member.offsets());
                }
            }
            Err(error) if error.is_damage() => candidates.retain(|offsets| !bundle.span.overlaps(*offsets)),
            Err(error) => return Err(error),
        }
    }
    Ok(candidates)
}

pub(super) fn list(disk: &dyn Disk, shard: ShardId) -> Result<Vec<String>, SegmentError> {
    let dir = shard_dir(shard);
    disk.list(&dir).map_err(failed("list", &dir))
}

/// Deletes the named files, and returns the number that are leased.
fn remove_all(disk: &dyn Disk, shard: ShardId, names: impl IntoIterator<Item = String>) -> Result<usize, SegmentError> {
    let mut leased = 0;
    for name in names {
        let path = format!("{}/{name}", shard_dir(shard));
        match remove_if_exists(disk, &path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => leased += 1,
            outcome => outcome.map_err(failed("remove", &path))?,
        }
    }
    Ok(leased)
}
