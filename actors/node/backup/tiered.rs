//! Copies tiered segments from the tier into a backup's own objects. The tier's objects are removed when their records expire or are
//! erased, so a backup never points to them.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use millpond_core::backup::BackupSegmentEntry;
use millpond_core::entry::TierEntry;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::storage::tier::{Fetched, TieredBundle};

use super::previous::PreviousShard;
use super::run::ShardBackupError;
use super::store::{BackupStore, BackupStoreError};
use crate::context::NodeContext;
use crate::runtime::env::store::{StoreError, StoreErrorKind};

/// The tiered bundles of a shard's snapshot.
pub(super) struct TierSource<'a> {
    context: &'a NodeContext,
    bundles: Vec<TieredBundle>,
}

impl<'a> TierSource<'a> {
    pub(super) fn new(context: &'a NodeContext, shard: ShardId, entries: &[TierEntry]) -> Self {
        Self { context, bundles: entries.iter().map(|entry| TieredBundle { shard, entry: *entry }).collect() }
    }

    /// Returns the segments of all bundles. Only the indexes of bundles that the previous backup lacks are read.
    pub(super) async fn segments(
        &self,
        previous: &PreviousShard<'_>,
    ) -> Result<Vec<BackupSegmentEntry>, ShardBackupError> {
        let mut segments = Vec::new();
        for bundle in &self.bundles {
            match previous.bundle(bundle.meta()) {
                Some(known) => segments.extend(known),
                None => segments.extend(self.read_index(bundle).await?),
            }
        }
        Ok(segments)
    }

    async fn read_index(&self, bundle: &TieredBundle) -> Result<Vec<BackupSegmentEntry>, ShardBackupError> {
        let (mut fetched, hash) = (Fetched::default(), bundle.meta().span.hash);
        loop {
            let error = match bundle.segments(&fetched) {
                Ok(segments) => {
                    let entries = segments.iter().map(|segment| BackupSegmentEntry::from(&segment.meta));
                    return Ok(entries.map(|entry| BackupSegmentEntry { bundle: hash, ..entry }).collect());
                }
                Err(error) => error,
            };
            for read in
                bundle.missing(&error, &fetched).filter(|reads| !reads.is_empty()).ok_or_else(|| lost(&error))?
            {
                fetched.insert(&read, self.read(&read.object, read.range.clone()).await?);
            }
        }
    }

    /// Uploads one of the segments that [`TierSource::segments`] returned.
    pub(super) async fn upload(&self, entry: BackupSegmentEntry, store: &BackupStore) -> Result<(), ShardBackupError> {
        let bundle = self.bundles.iter().find(|bundle| bundle.meta().span.hash == entry.bundle);
        let object = bundle.expect("the segment was listed from these bundles").segment_object(&entry.meta());
        let (mut upload, step) = (store.upload(entry).await?, limits::TIER_READ_AHEAD_BYTES);
        let ranges = (0..entry.bytes.div_ceil(step)).map(|at| at * step..entry.bytes.min((at + 1) * step));
        let mut pieces =
            stream::iter(ranges).map(|range| self.read(&object, range)).buffered(limits::TRANSFER_CHUNKS_IN_FLIGHT);
        while let Some(piece) = pieces.next().await {
            upload.push(&piece?).await?;
        }
        match upload.finish().await {
            Err(BackupStoreError::HashMismatch { .. }) => Err(lost(format!("the tier's object {object} is corrupt"))),
            finished => Ok(finished?),
        }
    }

    async fn read(&self, object: &str, range: std::ops::Range<u64>) -> Result<Bytes, ShardBackupError> {
        self.context.tier.get_range(object, range).await.map_err(|error: StoreError| match error.kind() {
            StoreErrorKind::Missing | StoreErrorKind::Corrupt => lost(error),
            StoreErrorKind::Denied | StoreErrorKind::Key | StoreErrorKind::Unavailable => {
                ShardBackupError::Damaged(format!("cannot read the tier: {error}"))
            }
        })
    }
}

/// The bundle may have been rewritten or have expired since the snapshot, and the next attempt then lists another.
fn lost(why: impl std::fmt::Display) -> ShardBackupError {
    ShardBackupError::Retry(format!(
        "{why}; restore it with `millpond tier repair`, or give it up with its --accept-data-loss"
    ))
}
