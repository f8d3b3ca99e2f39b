//! Decides which segments a backup uploads and which it reuses from the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Manifest, SegmentEntry};
use crate::entry::SegmentMeta;
use crate::id::{Offset, ShardId};
use crate::limits::BACKUP_REUSE_AGE;

/// The listing entry of an object in `segments/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub bytes: u64,
    /// The time since the object was written.
    pub age: Duration,
}

/// The contents of the store at the start of a backup.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The segments of the cluster's newest backup, by shard, offset range and record digest.
    records: BTreeMap<(ShardId, u64, u64, u128), SegmentEntry>,
    named: BTreeSet<String>,
    files: BTreeMap<String, Listed>,
}

/// The action for one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The store already has the segment's records, in this object.
    Reuse(SegmentEntry),
    Upload(SegmentEntry),
}

impl Known {
    /// Combines the cluster's newest manifest with the listing of `segments/`.
    #[must_use]
    pub fn new(newest: Option<&Manifest>, files: BTreeMap<String, Listed>) -> Self {
        let segments = || newest.into_iter().flat_map(Manifest::segments);
        let key = |shard, segment: &SegmentEntry| (shard, segment.from, segment.to, segment.digest);
        Self {
            records: segments().map(|(shard, segment)| (key(shard, segment), *segment)).collect(),
            named: segments().map(|(_, segment)| segment.object()).collect(),
            files,
        }
    }

    fn has(&self, segment: &SegmentEntry) -> bool {
        let object = segment.object();
        let safe = |file: &&Listed| self.named.contains(&object) || file.age < BACKUP_REUSE_AGE;
        self.files.get(&object).filter(safe).is_some_and(|file| file.bytes == segment.bytes)
    }
}

/// Drops the segments that end before offset `first`, which retention has expired. Their files remain until the next snapshot, and backing
/// them up would bring their records back on restore.
#[must_use]
pub fn left(mut segments: Vec<SegmentMeta>, first: Offset) -> Vec<SegmentMeta> {
    segments.retain(|segment| segment.to >= first);
    segments
}

/// Returns the action for each segment of a shard's snapshot, in order. A new leader may have encoded the same records differently, so
/// segments are matched by their records and not only by their bytes.
#[must_use]
pub fn plan(shard: ShardId, snapshot: &[SegmentMeta], known: &Known) -> Vec<Step> {
    let step = |meta: &SegmentMeta| {
        let own = SegmentEntry::from(meta);
        let earlier = known.records.get(&(shard, own.from, own.to, own.digest)).copied();
        let reused = earlier.into_iter().chain([own]).find(|segment| known.has(segment));
        reused.map_or(Step::Upload(own), Step::Reuse)
    };
    snapshot.iter().map(step).collect()
}
