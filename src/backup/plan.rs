//! Decides which segments a backup uploads and which it reuses from the store.

use std::collections::BTreeSet;
use std::time::Duration;

use super::pass::key;
use super::{BackupSegmentEntry, ReferencePass};
use crate::entry::SegmentMeta;
use crate::limits::BACKUP_REUSE_AGE;

/// The size and age of an object in the backup store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredObject {
    pub bytes: u64,
    /// The time since the object was written.
    pub age: Duration,
}

impl StoredObject {
    /// Returns true if this object, which no manifest may reference, can stand for `segment`. An interrupted backup leaves such objects.
    #[must_use]
    pub fn is_reusable_as(&self, segment: &BackupSegmentEntry) -> bool {
        self.bytes == segment.bytes && self.age < BACKUP_REUSE_AGE
    }
}

/// The segments that the previous backup references, but that the store has lost or truncated. There are normally none.
#[derive(Clone, Debug, Default)]
pub struct LostSegments {
    keys: BTreeSet<u64>,
    /// True if more are lost than one pass can hold. Every segment then counts as lost.
    overflowed: bool,
}

impl LostSegments {
    /// Notes an object from the listing of `segments/`. Its name ends with the size that it should have.
    pub fn note_listed(pass: &mut ReferencePass, object: &str, bytes: u64) {
        if object.rsplit_once('-').is_some_and(|(_, length)| length.parse() == Ok(bytes)) {
            pass.found(object);
        }
    }

    /// Adds the segments that a pass referenced and its listing lacked.
    pub fn add(&mut self, pass: &ReferencePass) {
        self.overflowed |= self.keys.len() + pass.remaining().len() > pass.capacity();
        if !self.overflowed {
            self.keys.extend(pass.remaining());
        }
    }

    fn contains(&self, segment: &BackupSegmentEntry) -> bool {
        self.overflowed || !self.keys.is_empty() && self.keys.contains(&key(&segment.object()))
    }
}

/// Whether a backup uploads a segment or reuses an object of the previous backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentBackupAction {
    /// The store already has the segment's records, in this object.
    Reuse(BackupSegmentEntry),
    /// The segment is uploaded, unless the store has an object for which [`StoredObject::is_reusable_as`] holds.
    Upload(BackupSegmentEntry),
}

/// Decides for each segment of a shard's snapshot, in order, whether to upload it or reuse a stored object. `previous` has the shard's
/// segments in the cluster's newest backup, in offset order. A new leader may have encoded the same records differently, so segments are
/// matched by their records and not by their bytes.
#[must_use]
pub fn plan(
    snapshot: &[SegmentMeta],
    previous: &[BackupSegmentEntry],
    lost: &LostSegments,
) -> Vec<SegmentBackupAction> {
    let step = |meta: &SegmentMeta| {
        let own = BackupSegmentEntry::from(meta);
        let earlier = previous.binary_search_by_key(&own.from, |segment| segment.from).ok().map(|at| previous[at]);
        let reused =
            earlier.filter(|earlier| (earlier.to, earlier.digest) == (own.to, own.digest) && !lost.contains(earlier));
        reused.map_or(SegmentBackupAction::Upload(own), SegmentBackupAction::Reuse)
    };
    snapshot.iter().map(step).collect()
}
