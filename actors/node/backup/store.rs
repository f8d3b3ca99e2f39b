//! The objects of backups in a [`Store`], which encrypts them if there is a key file.
//!
//! This module handles object names and bytes. `millpond_core::backup` defines their meaning.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use millpond_core::backup::{
    BackupAccess, BackupError, BackupListEntry, BackupManifest, BackupSegmentEntry, Lineage, RestoreProgress,
    SavedDelete, SegmentPage, StoredObject, Succession, is_retired_manifest_held, manifest_id,
};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::Recovery;
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{ClusterId, ClusterVersion};
use millpond_core::limits::BACKUP_MANIFESTS_AT_ONCE;
use millpond_store::{ListedObject, Store, StoreError, StoreErrorKind, StoreOptions, Upload};
use tokio::sync::OnceCell;
use xxhash_rust::xxh3::Xxh3;

use crate::store_ownership::check::MARKERS_DIR;

pub(super) const BACKUPS: &str = "backups";
const RETIRED: &str = "retired";
pub(crate) const SEGMENTS: &str = "segments";
const LISTS: &str = "lists";
const RESTORES: &str = "restores";
const RECOVERIES: &str = "recoveries";
const RUNNING: &str = "running";
const DELETES: &str = "deletes";
const ORIGINS: &str = "origins";
const DAMAGED: &str = "damaged";

/// The directories that a restore reads.
pub(crate) const RESTORED_DIRS: [&str; 4] = [BACKUPS, LISTS, SEGMENTS, DELETES];

/// The id and text of a plaintext manifest that precedes the first encrypted object. Builds without encryption delete nothing from a store
/// with a manifest of an unknown version. The id sorts last, so they take it for the newest backup and ask for an upgrade, instead of
/// reporting ciphertext as damage. No real manifest will ever have this version.
const NOTICE_ID: &str = "encrypted";
const NOTICE: &str = r#"{"millpond_backup":1000,"bytes":0,"xxh3_128":"00000000000000000000000000000000"}
This store is encrypted. Reading it needs the key file, and Millpond 0.2.0 or later.
"#;

/// An error from a backup store.
#[derive(Debug, thiserror::Error)]
pub enum BackupStoreError {
    /// The store cannot be opened, rejected a request or is unreachable.
    #[error(transparent)]
    Request(StoreError),
    /// The key is wrong or missing. The backups may well be intact.
    #[error(transparent)]
    Key(StoreError),
    #[error("cannot open {url}: {why}")]
    Open { url: String, why: String },
    /// An object in the backup store cannot be decoded or is invalid.
    #[error("cannot use the backup data in {url}: {source}")]
    Content { url: String, source: Box<BackupError> },
    #[error("{name} does not exist in {url}")]
    Missing {
        url: String,
        /// The path of the object, relative to the backup store's URL.
        name: String,
    },
    /// The stored object's size differs from the uploaded size.
    #[error("incomplete upload: {url} has {found} of the {bytes} bytes of {name}")]
    IncompleteUpload {
        url: String,
        /// The path of the object, relative to the backup store's URL.
        name: String,
        /// The number of bytes that the stored object has.
        found: u64,
        /// The number of bytes that were uploaded.
        bytes: u64,
    },
    /// The data to upload does not match the snapshot's manifest.
    #[error("{name} was not uploaded: its hash does not match the manifest")]
    HashMismatch {
        /// The path of the object, relative to the backup store's URL.
        name: String,
    },
}

impl BackupStoreError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Request(_) | Self::IncompleteUpload { .. } | Self::HashMismatch { .. } => ErrorClass::Retry,
            Self::Key(_) | Self::Open { .. } | Self::Missing { .. } => ErrorClass::Refuse,
            Self::Content { source, .. } => source.class(),
        }
    }
}

/// An open backup store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupStore {
    objects: Store,
    /// Set once the store has the [`NOTICE`], or needs none.
    notice: Arc<OnceCell<()>>,
}

/// The kinds of content-addressed objects, which backups share.
#[derive(Clone, Copy, Debug)]
pub(super) enum ObjectKind {
    Segment,
    List,
}

impl ObjectKind {
    fn dir(self) -> &'static str {
        match self {
            Self::Segment => SEGMENTS,
            Self::List => LISTS,
        }
    }
}

/// The names of the objects in a directory, with their sizes and ages, in no particular order.
type ObjectListing<'a> = BoxStream<'a, Result<(String, StoredObject), BackupStoreError>>;

impl BackupStore {
    /// Opens an existing store. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the directory does not exist or the environment lacks the settings for the bucket.
    pub fn open(url: &BackupStoreUrl, key_file: Option<PathBuf>) -> Result<Self, BackupStoreError> {
        Self::with_options(url, StoreOptions { key_file, ..StoreOptions::default() })
    }

    pub(super) fn with_options(url: &BackupStoreUrl, options: StoreOptions) -> Result<Self, BackupStoreError> {
        let objects = Store::open(url.as_str(), options).map_err(BackupStoreError::Request)?;
        Ok(Self { objects, notice: Arc::default() })
    }

    pub fn url(&self) -> &str {
        self.objects.url()
    }

    /// Returns the store for the markers of its owner, which are encrypted like any object.
    pub(crate) fn markers(&self) -> &Store {
        &self.objects
    }

    pub async fn is_unused(&self) -> Result<bool, StoreError> {
        for dir in [MARKERS_DIR, BACKUPS, RECOVERIES] {
            if !self.objects.list(dir).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`Self::is_unused`], but false also for a store without a marker whose backups have all failed or been deleted.
    pub async fn is_blank(&self) -> Result<bool, StoreError> {
        Ok(self.is_unused().await?
            && self.objects.list(RETIRED).await?.is_empty()
            && self.objects.list(RUNNING).await?.is_empty())
    }

    fn store_error(&self, name: &str, error: StoreError) -> BackupStoreError {
        let name = name.to_owned();
        match error.kind() {
            StoreErrorKind::Missing => BackupStoreError::Missing { url: self.objects.url().to_owned(), name },
            StoreErrorKind::Corrupt => self.content_error(BackupError::Damaged {
                name,
                what: "it is truncated or fails authentication".to_owned(),
            }),
            StoreErrorKind::Key => BackupStoreError::Key(error),
            StoreErrorKind::Denied | StoreErrorKind::Unavailable => BackupStoreError::Request(error),
        }
    }

    fn content_error(&self, source: BackupError) -> BackupStoreError {
        BackupStoreError::Content { url: self.objects.url().to_owned(), source: Box::new(source) }
    }

    async fn get(&self, dir: &str, name: &str) -> Result<Bytes, BackupStoreError> {
        let name = format!("{dir}/{name}");
        self.objects.get(&name).await.map_err(|error| self.store_error(&name, error))
    }

    async fn put(&self, dir: &str, name: &str, bytes: Bytes) -> Result<(), BackupStoreError> {
        self.ensure_notice().await?;
        let name = format!("{dir}/{name}");
        self.objects.put(&name, bytes).await.map_err(|error| self.store_error(&name, error))
    }

    /// Never makes a store encrypted. Only a backup does, because the store may be that of another cluster, which has no key.
    async fn put_as_is(&self, dir: &str, name: &str, bytes: Bytes) -> Result<(), BackupStoreError> {
        let name = format!("{dir}/{name}");
        self.objects.put_without_enabling_encryption(&name, bytes).await.map_err(|error| self.store_error(&name, error))
    }

    async fn ensure_notice(&self) -> Result<(), BackupStoreError> {
        let name = format!("{BACKUPS}/{NOTICE_ID}.json");
        let written = self.notice.get_or_try_init(|| self.objects.put_encryption_notice(&name, NOTICE)).await;
        written.copied().map_err(|error| self.store_error(&name, error))
    }

    /// Deletes an object. Succeeds if it does not exist.
    async fn remove(&self, dir: &str, name: &str) -> Result<(), BackupStoreError> {
        let name = format!("{dir}/{name}");
        self.objects.delete(&name).await.map_err(|error| self.store_error(&name, error))
    }

    /// Leaves out subdirectories, which no backup creates.
    fn list(&self, dir: &'static str, now: i64) -> ObjectListing<'_> {
        let listing = self.objects.list_stream(dir).try_filter(|object| ready(!object.name.contains('/')));
        let named = listing.map_ok(move |object| (object.name.clone(), stored(&object, now)));
        named.map_err(move |error| self.store_error(dir, error)).boxed()
    }

    /// Returns the ids and ages of the manifests in a directory.
    async fn ids(&self, dir: &'static str, now: i64) -> Result<BTreeMap<String, Duration>, BackupStoreError> {
        let (mut listing, mut ids) = (self.list(dir, now), BTreeMap::new());
        while let Some((name, object)) = listing.try_next().await? {
            ids.extend(manifest_id(&name).filter(|id| *id != NOTICE_ID).map(|id| (id.to_owned(), object.age)));
        }
        Ok(ids)
    }

    /// Returns the ids of all backups, oldest first.
    pub async fn backups(&self) -> Result<Vec<String>, BackupStoreError> {
        Ok(self.ids(BACKUPS, 0).await?.into_keys().collect())
    }

    /// Returns the ids of the retired backups, and how long ago each was retired.
    pub(super) async fn retired(&self, now: i64) -> Result<BTreeMap<String, Duration>, BackupStoreError> {
        self.ids(RETIRED, now).await
    }

    pub(super) async fn retired_manifest(&self, id: &str) -> Result<BackupManifest, BackupStoreError> {
        self.manifest_in(RETIRED, id).await
    }

    pub async fn manifest(&self, id: &str) -> Result<BackupManifest, BackupStoreError> {
        self.manifest_in(BACKUPS, id).await
    }

    /// Returns a backup's tokens and limits, or `None` if the version that made the backup did not save them.
    pub async fn access(&self, id: &str) -> Result<Option<BackupAccess>, BackupStoreError> {
        let bytes = self.get(BACKUPS, &format!("{id}.json")).await?;
        BackupAccess::decode(id, &bytes).map_err(|error| self.content_error(error))
    }

    async fn manifest_in(&self, dir: &str, id: &str) -> Result<BackupManifest, BackupStoreError> {
        let bytes = match self.get(dir, &format!("{id}.json")).await {
            // One lost data key must not stop the work on the other backups.
            Err(BackupStoreError::Key(error)) if self.objects.is_unlocked().boxed().await => {
                let damage = BackupError::Damaged { name: format!("{dir}/{id}.json"), what: error.to_string() };
                return Err(self.content_error(damage));
            }
            read => read?,
        };
        BackupManifest::decode(id, &bytes).map_err(|error| self.content_error(error))
    }

    /// Returns the newest readable backup of a cluster.
    pub async fn newest(&self, cluster: ClusterId) -> Result<Option<BackupManifest>, BackupStoreError> {
        for id in self.backups().await?.into_iter().rev() {
            match self.manifest(&id).await {
                Ok(manifest) if manifest.cluster() == cluster => return Ok(Some(manifest)),
                Ok(_) | Err(BackupStoreError::Missing { .. }) => {}
                Err(error @ BackupStoreError::Content { .. }) => {
                    tracing::warn!(%error, "skipping an unreadable backup")
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Writes the manifest, which makes the backup visible.
    pub async fn publish(
        &self,
        manifest: &BackupManifest,
        access: &BackupAccess,
        cluster_version: ClusterVersion,
    ) -> Result<(), BackupStoreError> {
        let bytes = manifest.encode(Some(access), cluster_version).map_err(|error| self.content_error(error))?;
        self.put(BACKUPS, &format!("{}.json", manifest.id), bytes).await
    }

    /// Announces a running backup with its manifest, which has no shards yet.
    pub(super) async fn announce(&self, manifest: &BackupManifest) -> Result<(), BackupStoreError> {
        let bytes = manifest.encode(None, ClusterVersion::TIERING).map_err(|error| self.content_error(error))?;
        self.put(RUNNING, &format!("{}.json", manifest.id), bytes).await
    }

    /// Returns the ids of the announced backups, and how long ago each began.
    pub(super) async fn announced(&self, now: i64) -> Result<BTreeMap<String, Duration>, BackupStoreError> {
        self.ids(RUNNING, now).await
    }

    pub(super) async fn announcement(&self, id: &str) -> Result<BackupManifest, BackupStoreError> {
        self.manifest_in(RUNNING, id).await
    }

    /// Removes an announcement. If the backup has left segments but no manifest, it is retired, so that delete requests name it and a
    /// cleanup frees them.
    pub(super) async fn withdraw(&self, id: &str, has_orphans: bool) -> Result<(), BackupStoreError> {
        let name = format!("{id}.json");
        if has_orphans {
            self.put(RETIRED, &name, self.get(RUNNING, &name).await?).await?;
        }
        self.remove(RUNNING, &name).await
    }

    /// Returns the saved delete requests of a cluster, with an error in place of each that is damaged or has a newer format.
    pub async fn saved_deletes(
        &self,
        cluster: ClusterId,
    ) -> Result<Vec<Result<SavedDelete, BackupStoreError>>, BackupStoreError> {
        self.read_deletes(cluster, self.list_deletes(cluster).await?).await
    }

    /// Returns the names of the objects with a cluster's delete requests, by the requests' ids.
    pub(super) async fn list_deletes(&self, cluster: ClusterId) -> Result<BTreeMap<String, String>, BackupStoreError> {
        let with_id = |name: String| Some((SavedDelete::id_of(cluster, &name)?.to_owned(), name));
        self.list(DELETES, 0).try_filter_map(|(name, _)| ready(Ok(with_id(name)))).try_collect().await
    }

    /// Like [`Self::saved_deletes`], for the requests of a listing.
    pub(super) async fn read_deletes(
        &self,
        cluster: ClusterId,
        listed: BTreeMap<String, String>,
    ) -> Result<Vec<Result<SavedDelete, BackupStoreError>>, BackupStoreError> {
        let reads = stream::iter(listed).map(|(id, name)| async move {
            match self.get(DELETES, &name).await {
                Ok(bytes) => {
                    Ok(Some(SavedDelete::decode(cluster, &id, &bytes).map_err(|error| self.content_error(error))))
                }
                Err(BackupStoreError::Missing { .. }) => Ok(None),
                Err(error @ BackupStoreError::Content { .. }) => Ok(Some(Err(error))),
                Err(error) => Err(error),
            }
        });
        let found: Vec<_> = reads.buffered(BACKUP_MANIFESTS_AT_ONCE).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns a cluster's requests, and those of the others that have got its records, such as an earlier attachment of its tier.
    pub(crate) async fn deletes_concerning(
        &self,
        cluster: ClusterId,
    ) -> Result<Vec<Result<SavedDelete, BackupStoreError>>, BackupStoreError> {
        let lineage = self.lineage().await?;
        let mut saved = self.saved_deletes(cluster).await?;
        for relative in lineage.relatives(cluster).difference(&lineage.ancestors(cluster)) {
            saved.extend(self.saved_deletes(*relative).await?.into_iter().map(|it| it.map(SavedDelete::at_any_offset)));
        }
        Ok(saved)
    }

    pub async fn successions(&self) -> Result<Vec<Succession>, BackupStoreError> {
        self.list(RECOVERIES, 0)
            .try_filter_map(|(name, _)| ready(Ok(Succession::parse_object(&name))))
            .try_collect()
            .await
    }

    /// Records where a cluster came from, so that its delete requests also reach the backups of its predecessors.
    pub async fn record_recoveries(&self, recoveries: &[Recovery]) -> Result<(), BackupStoreError> {
        let known = if recoveries.is_empty() { Vec::new() } else { self.successions().await? };
        // A cluster that has attached a tier may be a copy, and supersedes nothing.
        let successions = recoveries.iter().filter(|recovery| !recovery.is_attachment()).map(Succession::from);
        for succession in successions.filter(|succession| !known.contains(succession)) {
            self.put_as_is(RECOVERIES, &succession.object(), Bytes::from_static(b"\n")).await?;
        }
        Ok(())
    }

    /// Records that a cluster has the records of another, which stays true after the restored backup is gone.
    pub async fn record_restore(&self, source: ClusterId, target: ClusterId) -> Result<(), BackupStoreError> {
        self.put_as_is(ORIGINS, &format!("{source}-{target}"), Bytes::from_static(b"\n")).await
    }

    /// Like [`Self::record_restore`], for each of the `sources` that the store does not know as an ancestor yet.
    pub(super) async fn record_origins(
        &self,
        sources: BTreeSet<ClusterId>,
        target: ClusterId,
    ) -> Result<(), BackupStoreError> {
        for source in sources.difference(&self.lineage().await?.ancestors(target)) {
            self.record_restore(*source, target).await?;
        }
        Ok(())
    }

    /// Returns the backup and the target of each restore.
    async fn restores(&self) -> Result<Vec<(String, ClusterId)>, BackupStoreError> {
        let parse =
            |name: &str| RestoreProgress::parse_object(name).map(|(backup, target)| (backup.to_owned(), target));
        self.list(RESTORES, 0).try_filter_map(|(name, _)| ready(Ok(parse(&name)))).try_collect().await
    }

    /// Returns which clusters were recovered or restored from which.
    pub async fn lineage(&self) -> Result<Lineage, BackupStoreError> {
        let cluster = |id: &str| u128::from_str_radix(id, 16).ok().map(ClusterId);
        let parse = |name: &str| name.split_once('-').and_then(|(source, target)| cluster(source).zip(cluster(target)));
        let mut lineage =
            Lineage(self.list(ORIGINS, 0).try_filter_map(|(name, _)| ready(Ok(parse(&name)))).try_collect().await?);
        lineage.0.extend(self.successions().await?.iter().map(|known| (known.predecessor, known.successor)));
        for (backup, target) in self.restores().await? {
            match self.manifest(&backup).await {
                Ok(manifest) => lineage.0.push((manifest.cluster(), target)),
                Err(BackupStoreError::Missing { .. } | BackupStoreError::Content { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(lineage)
    }

    pub async fn save_delete(&self, saved: &SavedDelete) -> Result<(), BackupStoreError> {
        self.put_as_is(DELETES, &SavedDelete::object(ClusterId(saved.cluster), &saved.id), saved.encode()).await
    }

    pub(crate) async fn remove_saved_delete(&self, cluster: ClusterId, id: &str) -> Result<(), BackupStoreError> {
        self.remove(DELETES, &SavedDelete::object(cluster, id)).await
    }

    /// Returns the segments of one page of a shard. A list is downloaded and verified.
    pub async fn page(&self, page: SegmentPage<'_>) -> Result<Vec<BackupSegmentEntry>, BackupStoreError> {
        match page {
            SegmentPage::Inline(segments) => Ok(segments.to_vec()),
            SegmentPage::List(list) => {
                list.decode(&self.get(LISTS, &list.object()).await?).map_err(|error| self.content_error(error))
            }
        }
    }

    pub(super) async fn put_list(&self, list: &BackupListEntry, bytes: Bytes) -> Result<(), BackupStoreError> {
        self.put(LISTS, &list.object(), bytes).await
    }

    /// Lists all objects of a kind. `now` is in nanoseconds since the Unix epoch.
    pub(super) fn objects(&self, kind: ObjectKind, now: i64) -> ObjectListing<'_> {
        self.list(kind.dir(), now)
    }

    /// Returns the size and age of a segment's object, or `None` if the store lacks it.
    pub(super) async fn segment_object(
        &self,
        entry: &BackupSegmentEntry,
        now: i64,
    ) -> Result<Option<StoredObject>, BackupStoreError> {
        let name = format!("{SEGMENTS}/{}", entry.object());
        let mut found = self.objects.head(&name).await;
        // A copy of the cluster may have encrypted it with a key that was given up since.
        if found.as_ref().is_ok_and(|object| object.stored_bytes > entry.bytes) {
            found = self.objects.get_range(&name, 0..1).await.and(found);
        }
        match found {
            Ok(object) => Ok(Some(stored(&object, now))),
            Err(error) if error.kind() == StoreErrorKind::Corrupt => Ok(None),
            // S3 denies the request for a missing object if the credentials may list only a prefix. The upload reports a real denial.
            Err(error) if matches!(error.kind(), StoreErrorKind::Missing | StoreErrorKind::Denied) => Ok(None),
            Err(error) => Err(self.store_error(&name, error)),
        }
    }

    /// Records that a segment's object is damaged, so that the next backup replaces it.
    pub async fn mark_damaged(&self, entry: &BackupSegmentEntry) -> Result<(), BackupStoreError> {
        self.put_as_is(DAMAGED, &entry.object(), Bytes::from_static(b"\n")).await
    }

    pub(super) async fn unmark_damaged(&self, entry: &BackupSegmentEntry) -> Result<(), BackupStoreError> {
        self.remove(DAMAGED, &entry.object()).await
    }

    pub(super) async fn damaged(&self) -> Result<BTreeSet<String>, BackupStoreError> {
        self.list(DAMAGED, 0).map_ok(|(name, _)| name).try_collect().await
    }

    /// Downloads a segment without verifying it.
    pub async fn segment(&self, entry: &BackupSegmentEntry) -> Result<Bytes, BackupStoreError> {
        self.get(SEGMENTS, &entry.object()).await
    }

    /// Starts uploading a segment.
    pub async fn upload(&self, entry: BackupSegmentEntry) -> Result<SegmentUpload, BackupStoreError> {
        self.ensure_notice().await?;
        let name = format!("{SEGMENTS}/{}", entry.object());
        let upload = self.objects.upload(&name, entry.bytes).await.map_err(|error| self.store_error(&name, error))?;
        Ok(SegmentUpload {
            store: self.clone(),
            entry,
            name,
            upload: Box::new(upload),
            hash: Box::new(Xxh3::new()),
            bytes: 0,
        })
    }

    /// Marks a backup for deletion by moving its manifest to `retired/`. Its segments are kept for a grace period.
    pub async fn retire(&self, id: &str) -> Result<(), BackupStoreError> {
        let name = format!("{id}.json");
        let bytes = match self.get(BACKUPS, &name).await {
            // It cannot be decrypted, perhaps because it was copied from `retired/` by hand. A damaged one there keeps all segments.
            Err(BackupStoreError::Content { .. }) => match self.get(RETIRED, &name).await {
                Err(BackupStoreError::Missing { .. } | BackupStoreError::Content { .. }) => {
                    Bytes::from_static(b"damaged\n")
                }
                intact => intact?,
            },
            read => read?,
        };
        // Only its manifest says which cluster an older build has restored from.
        let restored: Vec<_> = self.restores().await?.into_iter().filter(|(backup, _)| backup == id).collect();
        if let Ok(manifest) = BackupManifest::decode(id, &bytes) {
            for (_, target) in restored {
                self.record_restore(manifest.cluster(), target).await?;
            }
        }
        self.put_as_is(RETIRED, &name, bytes).await?;
        self.remove(BACKUPS, &name).await
    }

    /// Makes a retired backup live again. Returns false if it never finished, or if its segments may be gone.
    pub async fn revive(&self, id: &str, now: i64) -> Result<bool, BackupStoreError> {
        let is_held = self.retired(now).await?.remove(id).is_some_and(is_retired_manifest_held);
        if !is_held || self.retired_manifest(id).await?.shards.is_empty() {
            return Ok(false);
        }
        // The retired manifest stays, because a cleanup may have listed the live ones already.
        let name = format!("{id}.json");
        self.put_as_is(BACKUPS, &name, self.get(RETIRED, &name).await?).await.map(|()| true)
    }

    /// Deletes the manifest of an expired backup from `retired/`.
    pub async fn delete_retired(&self, id: &str) -> Result<(), BackupStoreError> {
        self.remove(RETIRED, &format!("{id}.json")).await
    }

    /// Deletes the files that killed uploads have left in a directory store. No running backup is as old as they are.
    pub(super) async fn delete_unfinished(&self, now: i64) -> Result<(), BackupStoreError> {
        for dir in RESTORED_DIRS {
            for file in self.objects.list_unfinished(dir).await.map_err(|error| self.store_error(dir, error))? {
                if stored(&file, now).age > millpond_core::limits::BACKUP_SAFETY {
                    self.remove(dir, &file.name).await?;
                }
            }
        }
        Ok(())
    }

    /// Deletes an object that no manifest references.
    pub(super) async fn delete(&self, kind: ObjectKind, object: &str) -> Result<(), BackupStoreError> {
        self.remove(kind.dir(), object).await
    }

    /// Returns the progress of restoring a backup into a cluster, or `None` if that restore never started.
    pub async fn progress(
        &self,
        backup: &str,
        cluster: ClusterId,
    ) -> Result<Option<RestoreProgress>, BackupStoreError> {
        match self.get(RESTORES, &RestoreProgress::object(backup, cluster)).await {
            Ok(bytes) => {
                RestoreProgress::decode(backup, cluster, &bytes).map(Some).map_err(|error| self.content_error(error))
            }
            Err(BackupStoreError::Missing { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub async fn save_progress(&self, progress: &RestoreProgress) -> Result<(), BackupStoreError> {
        self.put_as_is(
            RESTORES,
            &RestoreProgress::object(&progress.backup, ClusterId(progress.cluster)),
            progress.encode(),
        )
        .await
    }
}

/// A content-addressed object's name ends with the size of its plaintext, which a complete object reports even if it is encrypted.
fn stored(object: &ListedObject, now: i64) -> StoredObject {
    let named = object.name.rsplit_once('-').and_then(|(_, length)| length.parse().ok());
    let bytes = named.filter(|bytes| Store::is_stored_size_of(object.stored_bytes, *bytes));
    let now = UNIX_EPOCH + Duration::from_nanos(u64::try_from(now).unwrap_or(0));
    StoredObject {
        bytes: bytes.unwrap_or(object.stored_bytes),
        age: now.duration_since(object.modified).unwrap_or_default(),
    }
}

/// A segment upload in progress. The object appears atomically when [`SegmentUpload::finish`] succeeds.
pub struct SegmentUpload {
    store: BackupStore,
    entry: BackupSegmentEntry,
    name: String,
    upload: Box<Upload>,
    hash: Box<Xxh3>,
    bytes: u64,
}

impl SegmentUpload {
    /// Appends the next chunk of the segment. Waits while the multipart upload has the maximum number of parts in flight.
    pub async fn push(&mut self, chunk: &[u8]) -> Result<(), BackupStoreError> {
        self.hash.update(chunk);
        self.bytes += chunk.len() as u64;
        self.upload.push(chunk).await.map_err(|error| self.store.store_error(&self.name, error))
    }

    /// Verifies the data's length and hash, completes the upload, and checks the size of the stored object.
    pub async fn finish(self) -> Result<(), BackupStoreError> {
        let Self { store, entry, name, upload, hash, bytes } = self;
        if (bytes, hash.digest128()) != (entry.bytes, entry.hash) {
            return Err(BackupStoreError::HashMismatch { name });
        }
        upload.finish().await.map_err(|error| store.store_error(&name, error))?;
        let found = store.objects.head(&name).await.map_err(|error| store.store_error(&name, error))?.stored_bytes;
        if Store::is_stored_size_of(found, bytes) {
            return Ok(());
        }
        Err(BackupStoreError::IncompleteUpload { url: store.objects.url().to_owned(), name, found, bytes })
    }
}
