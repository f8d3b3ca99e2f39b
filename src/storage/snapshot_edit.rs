//! Changes how a shard's newest snapshot lists its records, without changing which records it has. The caller needs exclusive access to the
//! shard's directory.

use std::ops::Range;

use millpond_base::entry::{BundleMeta, SegmentMeta, segments_within};
use millpond_base::id::{Offset, ShardId};

use super::bundle::{self, Bundle};
use super::disk::Disk;
use super::error::FileError;
use super::snapshot::{self, StoredShardSnapshot};

/// A pending replacement of some segments of the newest snapshot. It dissolves the bundles that they are in.
#[derive(Debug)]
pub(crate) struct SegmentReplacement {
    stored: StoredShardSnapshot,
    within: Range<usize>,
    /// The offsets of the segments and of the dissolved bundles.
    affected: (Offset, Offset),
    must_write: bool,
}

impl SegmentReplacement {
    /// Begins to replace the segments with these offsets. Returns `None` if they are not segment boundaries in the newest snapshot. A bundle
    /// whose list cannot be read counts as one segment.
    pub(crate) fn begin(disk: &dyn Disk, shard: ShardId, offsets: (Offset, Offset)) -> Result<Option<Self>, FileError> {
        let Some(mut stored) = snapshot::latest(disk, shard)?.newest else { return Ok(None) };
        let (mut affected, mut must_write) = (offsets, false);
        let (segments, bundles) = (&mut stored.snapshot.segments, &mut stored.snapshot.bundles);
        for bundle in bundles.extract_if(.., |bundle| bundle.span.overlaps(offsets)) {
            affected = (affected.0.min(bundle.span.from), affected.1.max(bundle.span.to));
            match bundle::segments_of(disk, shard, &bundle) {
                Ok(members) => segments.extend(members),
                Err(error) if error.is_damage() => {
                    segments.push(bundle.span);
                    must_write = true;
                }
                Err(error) => return Err(error.into()),
            }
        }
        segments.sort_by_key(|meta| meta.from);
        let within = segments_within(segments, offsets, |meta| meta);
        Ok(within.map(|within| Self { stored, within, affected, must_write }))
    }

    /// Returns the segments to be replaced.
    pub(crate) fn current(&self) -> &[SegmentMeta] {
        &self.stored.snapshot.segments[self.within.clone()]
    }

    /// Dissolves the bundles even if the segments stay the same.
    pub(crate) fn dissolving(self) -> Self {
        Self { must_write: true, ..self }
    }

    /// Rewrites the snapshot to list `by`, unless it already does. Returns them together with the other segments of dissolved bundles.
    pub(crate) fn commit(mut self, disk: &dyn Disk, by: Vec<SegmentMeta>) -> Result<Vec<SegmentMeta>, FileError> {
        let records = |segments| SegmentMeta::joined(segments).map(|all| (all.offsets(), all.digest));
        assert_eq!(records(&by[..]), records(self.current()), "a replacement must have the records that it replaces");
        if !self.must_write && self.current() == by {
            return Ok(by);
        }
        self.stored.snapshot.segments.splice(self.within, by);
        snapshot::write(disk, &self.stored.snapshot, &self.stored.conf)?;
        Ok(self.stored.snapshot.segments.into_iter().filter(|meta| meta.overlaps(self.affected)).collect())
    }
}

/// Rewrites the newest snapshot to list these bundles instead of their segments. Skips a bundle whose file is gone, or whose segments the
/// snapshot does not list exactly.
pub fn add_bundles(disk: &dyn Disk, shard: ShardId, bundles: &[BundleMeta]) -> Result<(), FileError> {
    let Some(mut stored) = snapshot::latest(disk, shard)?.newest else { return Ok(()) };
    let snapshot = &mut stored.snapshot;
    let before = snapshot.bundles.len();
    for bundle in bundles {
        let Some(within) = bundle.span.find_in(&snapshot.segments) else { continue };
        match Bundle::open(disk, shard, bundle).and_then(|file| file.segments()) {
            Ok(members) if members == snapshot.segments[within.clone()] => {
                snapshot.segments.drain(within);
                snapshot.bundles.push(*bundle);
            }
            Err(error) if !error.is_damage() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
    }
    if snapshot.bundles.len() > before {
        snapshot.bundles.sort_by_key(|bundle| bundle.span.from);
        snapshot::write(disk, snapshot, &stored.conf)?;
    }
    Ok(())
}
