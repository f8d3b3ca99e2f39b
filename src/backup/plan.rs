//! Decides which segments a backup uploads and which it reuses from the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{BackupManifest, BackupSegmentEntry};
use crate::entry::SegmentMeta;
use crate::id::ShardId;
use crate::limits::BACKUP_REUSE_AGE;

/// An object in the backup store's `segments/` directory, as reported by listing that directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedSegmentObject {
    pub bytes: u64,
    /// The time since the object was written.
    pub age: Duration,
}

/// The segments that a backup store already has when a backup starts.
#[derive(Clone, Debug, Default)]
pub struct BackupStoreContents {
    /// The segments of the cluster's newest backup, by shard, offset range and record digest.
    records: BTreeMap<(ShardId, u64, u64, u128), BackupSegmentEntry>,
    referenced: BTreeSet<String>,
    files: BTreeMap<String, ListedSegmentObject>,
}

/// Whether a backup uploads a segment or reuses an object that is already in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentBackupAction {
    /// The store already has the segment's records, in this object.
    Reuse(BackupSegmentEntry),
    Upload(BackupSegmentEntry),
}

impl BackupStoreContents {
    /// Combines the cluster's newest manifest with the listing of `segments/`.
    #[must_use]
    pub fn new(newest: Option<&BackupManifest>, files: BTreeMap<String, ListedSegmentObject>) -> Self {
        let segments = || newest.into_iter().flat_map(BackupManifest::segments);
        let key = |shard, segment: &BackupSegmentEntry| (shard, segment.from, segment.to, segment.digest);
        Self {
            records: segments().map(|(shard, segment)| (key(shard, segment), *segment)).collect(),
            referenced: segments().map(|(_, segment)| segment.object()).collect(),
            files,
        }
    }

    fn can_reuse(&self, segment: &BackupSegmentEntry) -> bool {
        let object = segment.object();
        let safe = |file: &&ListedSegmentObject| self.referenced.contains(&object) || file.age < BACKUP_REUSE_AGE;
        self.files.get(&object).filter(safe).is_some_and(|file| file.bytes == segment.bytes)
    }
}

/// Decides for each segment of a shard's snapshot, in order, whether to upload it or reuse a stored object. A new leader may have encoded
/// the same records differently, so segments are matched by their records and not only by their bytes.
#[must_use]
pub fn plan(shard: ShardId, snapshot: &[SegmentMeta], known: &BackupStoreContents) -> Vec<SegmentBackupAction> {
    let step = |meta: &SegmentMeta| {
        let own = BackupSegmentEntry::from(meta);
        let earlier = known.records.get(&(shard, own.from, own.to, own.digest)).copied();
        let reused = earlier.into_iter().chain([own]).find(|segment| known.can_reuse(segment));
        reused.map_or(SegmentBackupAction::Upload(own), SegmentBackupAction::Reuse)
    };
    snapshot.iter().map(step).collect()
}
