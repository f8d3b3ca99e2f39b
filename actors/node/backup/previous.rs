//! Finds what a backup can reuse from the cluster's newest one. Segments are loaded for one shard at a time.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;
use millpond_core::backup::{
    BackupListEntry, BackupManifest, BackupSegmentEntry, BackupShardEntry, DeletesAtBackup, LostSegments,
    ReferencePass, ReuseRule, SegmentBackupAction, SegmentPage, plan,
};
use millpond_core::entry::BundleMeta;
use millpond_core::id::{ClusterId, ShardId};
use millpond_store::StoreErrorKind;

use super::store::{BackupStore, BackupStoreError, ObjectKind};

/// The cluster's newest backup, if it has one, and the segments of it that the store has lost.
pub(super) struct PreviousBackup {
    manifest: Option<BackupManifest>,
    lost: LostSegments,
    /// The objects in which `backup verify` has found damage.
    damaged: BTreeSet<String>,
    is_ignored: bool,
}

/// One shard of the previous backup, without the lists that are missing or damaged.
pub(super) struct PreviousShard<'a> {
    segments: Vec<BackupSegmentEntry>,
    /// The hashes of the intact lists.
    lists: BTreeSet<u128>,
    backup: &'a PreviousBackup,
    rule: ReuseRule,
}

impl PreviousBackup {
    /// For a full backup, which reuses nothing.
    pub(super) async fn ignored(store: &BackupStore) -> Result<Self, BackupStoreError> {
        Ok(Self { manifest: None, lost: LostSegments::default(), damaged: store.damaged().await?, is_ignored: true })
    }

    /// Reads the newest manifest, and checks its segments against a listing of the store. Nothing is reused while a data key is lost.
    pub(super) async fn load(
        store: &BackupStore,
        cluster: ClusterId,
        now: i64,
        objects_per_pass: usize,
    ) -> Result<Self, BackupStoreError> {
        match store.markers().check_ring_complete().await {
            Err(error) if error.kind() == StoreErrorKind::Key => return Self::ignored(store).await,
            checked => checked.map_err(BackupStoreError::Request)?,
        }
        let (mut lost, damaged) = (LostSegments::default(), store.damaged().await?);
        let Some(manifest) = store.newest(cluster).await? else {
            return Ok(Self { manifest: None, lost, damaged, is_ignored: false });
        };
        let mut next = Some(ReferencePass::first(objects_per_pass));
        while let Some(mut pass) = next {
            for shard in &manifest.shards {
                for page in shard.pages() {
                    for segment in intact_page(store, page).await?.unwrap_or_default() {
                        pass.reference(&segment.object());
                    }
                }
            }
            let mut objects = store.objects(ObjectKind::Segment, now);
            while let Some((name, object)) = objects.try_next().await? {
                if !damaged.contains(&name) {
                    LostSegments::note_listed(&mut pass, &name, object.bytes);
                }
            }
            lost.add(&pass);
            next = pass.following();
        }
        Ok(Self { manifest: Some(manifest), lost, damaged, is_ignored: false })
    }

    /// Loads one shard, for a backup that began with these `deletes`.
    pub(super) async fn shard(
        &self,
        store: &BackupStore,
        shard: ShardId,
        deletes: Option<&DeletesAtBackup>,
    ) -> Result<PreviousShard<'_>, BackupStoreError> {
        let entry =
            self.manifest.as_ref().and_then(|manifest| manifest.shards.iter().find(|entry| entry.shard == shard.0));
        // If no request has changed, the previous backup holds only such deleted records as this one may hold too.
        let version = |deletes: Option<&DeletesAtBackup>| deletes.map(|deletes| deletes.version).unwrap_or_default();
        let earlier = self.manifest.as_ref().and_then(|manifest| manifest.deletes.as_ref());
        let rule = if version(earlier) == version(deletes) { ReuseRule::SameRecords } else { ReuseRule::SameFile };
        let mut previous = PreviousShard { segments: Vec::new(), lists: BTreeSet::new(), backup: self, rule };
        for page in entry.map(BackupShardEntry::pages).unwrap_or_default() {
            let Some(segments) = intact_page(store, page).await? else { continue };
            previous.segments.extend(segments);
            if let SegmentPage::List(list) = page {
                previous.lists.insert(list.hash);
            }
        }
        Ok(previous)
    }
}

impl PreviousShard<'_> {
    pub(super) fn plan(&self, segments: &[BackupSegmentEntry]) -> Vec<SegmentBackupAction> {
        plan(segments, &self.segments, &self.backup.lost, self.rule)
    }

    pub(super) fn is_damaged(&self, segment: &BackupSegmentEntry) -> bool {
        self.backup.damaged.contains(&segment.object())
    }

    /// Returns false if the segment must be uploaded even if the store has its object.
    pub(super) fn may_reuse(&self, segment: &BackupSegmentEntry) -> bool {
        !self.backup.is_ignored && !self.is_damaged(segment)
    }

    /// Returns the segments of a tiered bundle, if the previous backup lists all of them.
    pub(super) fn bundle(&self, bundle: &BundleMeta) -> Option<Vec<BackupSegmentEntry>> {
        let from = self.segments.partition_point(|entry| entry.own_offsets().end <= bundle.span.from.0);
        let rest = self.segments[from..].iter().skip_while(|entry| entry.bundle != bundle.span.hash);
        let segments: Vec<_> = rest.take_while(|entry| entry.bundle == bundle.span.hash).copied().collect();
        (segments.len() == bundle.segments as usize).then_some(segments)
    }

    /// Moves a shard's segments into lists, and writes those that the previous backup lacks.
    pub(super) async fn write_lists(
        &self,
        store: &BackupStore,
        mut shard: BackupShardEntry,
    ) -> Result<BackupShardEntry, BackupStoreError> {
        let segments = std::mem::take(&mut shard.segments);
        for (list, bytes) in BackupListEntry::encode_all(&segments) {
            if !self.lists.contains(&list.hash) {
                store.put_list(&list, bytes).await?;
            }
            shard.lists.push(list);
        }
        Ok(shard)
    }
}

/// Returns `None` for a list that is missing or damaged. Its segments are then backed up as if they were new.
async fn intact_page(
    store: &BackupStore,
    page: SegmentPage<'_>,
) -> Result<Option<Vec<BackupSegmentEntry>>, BackupStoreError> {
    match store.page(page).await {
        Err(error @ (BackupStoreError::Missing { .. } | BackupStoreError::Content { .. })) => {
            tracing::warn!(%error, "skipping an unreadable segment list of the previous backup");
            Ok(None)
        }
        read => read.map(Some),
    }
}
