//! Retires a cluster's old backups, and deletes the objects that no backup references. It holds one manifest, one segment list and one
//! [`ReferencePass`] at a time, so its memory does not depend on the size of the store.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;
use millpond_core::backup::{
    BackupError, BackupManifest, ReferencePass, SegmentPage, backups_to_retire, is_garbage, is_retired_manifest_held,
};
use millpond_core::id::ClusterId;
use millpond_core::limits;

use super::store::{BackupStore, BackupStoreError, ObjectKind};

/// Keeps the newest `keep` backups of a cluster. `now` is in nanoseconds since the Unix epoch, and must be read before the call, so that an
/// object that is written meanwhile counts as new.
pub(super) async fn expire_old_backups(
    store: &BackupStore,
    cluster: ClusterId,
    keep: u64,
    now: i64,
    objects_per_pass: usize,
) -> Result<(), BackupStoreError> {
    let mut live = Vec::new();
    for id in store.backups().await? {
        if let Some(manifest) = unless_missing(store.manifest(&id).await)?.filter(|it| !it.is_from_future(now)) {
            live.push((id, manifest.cluster()));
        }
    }
    for id in backups_to_retire(&live, cluster, usize::try_from(keep).unwrap_or(usize::MAX)) {
        tracing::info!(%id, "retiring an old backup");
        store.retire(&id).await?;
    }
    let mut next = Some(ReferencePass::first(objects_per_pass));
    while let Some(pass) = next {
        let pass = references(store, pass, now).await?;
        for kind in [ObjectKind::Segment, ObjectKind::List] {
            let mut objects = store.objects(kind, now);
            while let Some((name, object)) = objects.try_next().await? {
                if is_garbage(&pass, &name, object.age) {
                    store.delete(kind, &name).await?;
                }
            }
        }
        next = pass.following();
    }
    for (id, age) in store.retired(now).await? {
        if !is_retired_manifest_held(age) {
            store.delete_retired(&id).await?;
        }
    }
    store.delete_unfinished(now).await
}

/// Adds the references of all live and held manifests to a pass. The order matters: a manifest that moves from `backups/` to `retired/` is
/// seen in at least one of them.
async fn references(store: &BackupStore, pass: ReferencePass, now: i64) -> Result<ReferencePass, BackupStoreError> {
    let mut collector = ReferenceCollector { store, pass, lists_read: BTreeSet::new() };
    for id in store.backups().await? {
        if let Some(manifest) = unless_missing(store.manifest(&id).await)? {
            collector.add(&manifest).await?;
        }
    }
    for (id, age) in store.retired(now).await? {
        // A manifest that is no longer held is still read, because a newer build may have written it under other rules.
        match (unless_missing(store.retired_manifest(&id).await), is_retired_manifest_held(age)) {
            (Ok(Some(manifest)), true) => collector.add(&manifest).await?,
            (Ok(_), _) => {}
            (Err(BackupStoreError::Content { source, .. }), false)
                if matches!(*source, BackupError::Damaged { .. }) => {}
            (Err(error), _) => return Err(error),
        }
    }
    Ok(collector.pass)
}

struct ReferenceCollector<'a> {
    store: &'a BackupStore,
    pass: ReferencePass,
    /// The hashes of lists that need not be read again. Backups share most of their lists.
    lists_read: BTreeSet<u128>,
}

impl ReferenceCollector<'_> {
    async fn add(&mut self, manifest: &BackupManifest) -> Result<(), BackupStoreError> {
        for shard in &manifest.shards {
            for page in shard.pages() {
                if let SegmentPage::List(list) = page {
                    self.pass.reference(&list.object());
                    if self.lists_read.len() >= limits::BACKUP_OBJECTS_PER_PASS {
                        self.lists_read.clear();
                    }
                    if !self.lists_read.insert(list.hash) {
                        continue;
                    }
                }
                for segment in self.store.page(page).await? {
                    self.pass.reference(&segment.object());
                }
            }
        }
        Ok(())
    }
}

/// Ignores a manifest that another cleanup has moved or deleted since it was listed.
fn unless_missing(read: Result<BackupManifest, BackupStoreError>) -> Result<Option<BackupManifest>, BackupStoreError> {
    match read {
        Err(BackupStoreError::Missing { .. }) => Ok(None),
        read => read.map(Some),
    }
}
