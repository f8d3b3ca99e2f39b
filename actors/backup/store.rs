//! The object store for backups: a local directory or an S3-compatible bucket, selected by URL. The `object_store` crate reads the S3
//! endpoint, region and credentials from the environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_ENDPOINT`, `AWS_REGION`,
//! `AWS_ALLOW_HTTP`, ...).
//!
//! This module handles object names and bytes. `millpond::backup` defines their meaning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use millpond::backup::{
    BackupAccess, BackupError, BackupListEntry, BackupManifest, BackupSegmentEntry, RestoreProgress, SegmentPage,
    StoredObject, manifest_id,
};
use millpond::class::ErrorClass;
use millpond::config::{BackupStoreLocation, BackupStoreUrl};
use millpond::id::{ClusterId, ClusterVersion};
use millpond::limits;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig, WriteMultipart};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::Xxh3;

const BACKUPS: &str = "backups";
const RETIRED: &str = "retired";
const SEGMENTS: &str = "segments";
const LISTS: &str = "lists";
const RESTORES: &str = "restores";

/// Advice appended to S3 errors if the environment has no credentials. The client then tries the host's instance role, which fails with an
/// obscure error.
const NO_CREDENTIALS: &str =
    "; the node has no credentials for S3: start it with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

fn has_credentials() -> bool {
    let sources = [
        "AWS_ACCESS_KEY_ID",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    ];
    sources.into_iter().any(|name| std::env::var_os(name).is_some())
}

/// An error from a backup store.
#[derive(Debug, thiserror::Error)]
pub enum BackupStoreError {
    /// The store rejected a request or is unreachable.
    #[error("cannot {action} {name} in {url}: {source}{advice}")]
    Request {
        action: &'static str,
        /// The path of the object or directory, relative to the backup store's URL.
        name: String,
        url: String,
        source: Box<object_store::Error>,
        /// Advice for cases in which `source` is unhelpful. May be empty.
        advice: &'static str,
    },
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
            Self::Request { .. } | Self::IncompleteUpload { .. } | Self::HashMismatch { .. } => ErrorClass::Retry,
            Self::Open { .. } | Self::Missing { .. } => ErrorClass::Refuse,
            Self::Content { source, .. } => source.class(),
        }
    }
}

/// An open backup store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupStore {
    url: Arc<str>,
    prefix: Path,
    objects: Arc<dyn ObjectStore>,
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
    /// Opens the store at `url` for reading. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the directory does not exist or the environment lacks the settings for the bucket.
    pub fn open(url: &BackupStoreUrl) -> Result<Self, BackupStoreError> {
        let failed = |why: String| BackupStoreError::Open { url: url.to_string(), why };
        let refused = |error: object_store::Error| failed(error.to_string());
        let (objects, prefix): (Arc<dyn ObjectStore>, Path) = match url.location() {
            BackupStoreLocation::Directory(path) => {
                if !std::path::Path::new(path).is_dir() {
                    return Err(failed("no such directory".to_owned()));
                }
                let dir = LocalFileSystem::new_with_prefix(path).map_err(refused)?;
                (Arc::new(dir.with_fsync(true)), Path::default())
            }
            BackupStoreLocation::Bucket { name, prefix } => {
                // The crypto provider is process-wide and may already be installed.
                drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
                let bucket = AmazonS3Builder::from_env().with_bucket_name(name).with_retry(retry_config());
                let bucket = bucket.build().map_err(refused)?;
                (Arc::new(bucket), Path::parse(prefix).map_err(|error| failed(error.to_string()))?)
            }
        };
        Ok(Self { url: url.as_str().into(), prefix, objects })
    }

    /// Like [`BackupStore::open`], but for writing: creates the directory if it does not exist.
    pub fn create(url: &BackupStoreUrl) -> Result<Self, BackupStoreError> {
        if let BackupStoreLocation::Directory(path) = url.location() {
            let made = std::fs::create_dir_all(path);
            made.map_err(|error| BackupStoreError::Open { url: url.to_string(), why: error.to_string() })?;
        }
        Self::open(url)
    }

    fn path(&self, dir: &str, name: &str) -> Path {
        self.prefix.clone().join(dir).join(name)
    }

    fn request_error<'a>(
        &'a self,
        action: &'static str,
        name: &'a str,
    ) -> impl FnOnce(object_store::Error) -> BackupStoreError + 'a {
        move |source| {
            let (url, name) = (self.url.to_string(), name.to_owned());
            if matches!(source, object_store::Error::NotFound { .. }) {
                return BackupStoreError::Missing { url, name };
            }
            let advice = if url.starts_with("s3://") && !has_credentials() { NO_CREDENTIALS } else { "" };
            BackupStoreError::Request { action, name, url, source: Box::new(source), advice }
        }
    }

    fn content_error(&self, source: BackupError) -> BackupStoreError {
        BackupStoreError::Content { url: self.url.to_string(), source: Box::new(source) }
    }

    async fn get(&self, dir: &str, name: &str) -> Result<Bytes, BackupStoreError> {
        let shown = format!("{dir}/{name}");
        let found = self.objects.get(&self.path(dir, name)).await.map_err(self.request_error("read", &shown))?;
        found.bytes().await.map_err(self.request_error("read", &shown))
    }

    async fn put(&self, dir: &str, name: &str, bytes: Bytes) -> Result<(), BackupStoreError> {
        let shown = format!("{dir}/{name}");
        let put = self.objects.put(&self.path(dir, name), bytes.into()).await;
        put.map(drop).map_err(self.request_error("write", &shown))
    }

    /// Deletes an object. Succeeds if it does not exist.
    async fn remove(&self, dir: &str, name: &str) -> Result<(), BackupStoreError> {
        match self.objects.delete(&self.path(dir, name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.request_error("remove", &format!("{dir}/{name}"))(error)),
        }
    }

    fn list(&self, dir: &'static str, now: i64) -> ObjectListing<'_> {
        let named =
            move |meta: ObjectMeta| (meta.location.filename().unwrap_or_default().to_owned(), stored(&meta, now));
        let listing = self.objects.list(Some(&self.prefix.clone().join(dir)));
        listing.map(move |found| found.map(named).map_err(self.request_error("list", dir))).boxed()
    }

    /// Returns the ids and ages of the manifests in a directory.
    async fn ids(&self, dir: &'static str, now: i64) -> Result<BTreeMap<String, Duration>, BackupStoreError> {
        let (mut listing, mut ids) = (self.list(dir, now), BTreeMap::new());
        while let Some((name, object)) = listing.try_next().await? {
            ids.extend(manifest_id(&name).map(|id| (id.to_owned(), object.age)));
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
        let bytes = self.get(dir, &format!("{id}.json")).await?;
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
        match self.objects.head(&self.path(SEGMENTS, &entry.object())).await {
            Ok(meta) => Ok(Some(stored(&meta, now))),
            // S3 denies the request for a missing object if the credentials may list only a prefix. The upload reports a real denial.
            Err(object_store::Error::NotFound { .. } | object_store::Error::PermissionDenied { .. }) => Ok(None),
            Err(error) => Err(self.request_error("check", &format!("{SEGMENTS}/{}", entry.object()))(error)),
        }
    }

    /// Downloads a segment without verifying it.
    pub async fn segment(&self, entry: &BackupSegmentEntry) -> Result<Bytes, BackupStoreError> {
        self.get(SEGMENTS, &entry.object()).await
    }

    /// Starts uploading a segment.
    pub async fn upload(&self, entry: BackupSegmentEntry) -> Result<SegmentUpload, BackupStoreError> {
        let path = self.path(SEGMENTS, &entry.object());
        let large = entry.bytes > limits::BACKUP_PART_BYTES as u64;
        let name = format!("{SEGMENTS}/{}", entry.object());
        let parts = if large {
            let upload = self.objects.put_multipart(&path).await.map_err(self.request_error("write", &name))?;
            Some(AbortOnDropUpload::new(upload))
        } else {
            None
        };
        Ok(SegmentUpload {
            store: self.clone(),
            entry,
            name,
            parts,
            small: Vec::new(),
            hash: Box::new(Xxh3::new()),
            bytes: 0,
        })
    }

    /// Marks a backup for deletion by moving its manifest to `retired/`. Its segments are kept for a grace period.
    pub async fn retire(&self, id: &str) -> Result<(), BackupStoreError> {
        let name = format!("{id}.json");
        let bytes = self.get(BACKUPS, &name).await?;
        self.put(RETIRED, &name, bytes).await?;
        self.remove(BACKUPS, &name).await
    }

    /// Deletes the manifest of an expired backup from `retired/`.
    pub async fn delete_retired(&self, id: &str) -> Result<(), BackupStoreError> {
        self.remove(RETIRED, &format!("{id}.json")).await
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

    /// Saves the progress of a restore.
    pub async fn save_progress(&self, progress: &RestoreProgress) -> Result<(), BackupStoreError> {
        let name = RestoreProgress::object(&progress.backup, ClusterId(progress.cluster));
        self.put(RESTORES, &name, progress.encode()).await
    }
}

/// Returns the retry limits for store requests. They are low so that an unreachable store is reported quickly.
fn retry_config() -> RetryConfig {
    let (max_retries, retry_timeout) = (limits::BACKUP_STORE_RETRIES, limits::BACKUP_STORE_RETRY_TIMEOUT);
    RetryConfig { max_retries, retry_timeout, ..RetryConfig::default() }
}

fn stored(meta: &ObjectMeta, now: i64) -> StoredObject {
    let written = meta.last_modified.timestamp_nanos_opt().unwrap_or(0);
    StoredObject {
        bytes: meta.size,
        age: Duration::from_nanos(u64::try_from(now.saturating_sub(written)).unwrap_or(0)),
    }
}

/// A multipart upload that is aborted on drop, because the object store would otherwise keep, and bill for, the uploaded parts.
struct AbortOnDropUpload(Option<WriteMultipart>);

impl AbortOnDropUpload {
    fn new(upload: Box<dyn MultipartUpload>) -> Self {
        Self(Some(WriteMultipart::new_with_chunk_size(upload, limits::BACKUP_PART_BYTES)))
    }

    async fn push(&mut self, chunk: &[u8]) -> object_store::Result<()> {
        let Some(parts) = &mut self.0 else { return Ok(()) };
        parts.wait_for_capacity(limits::BACKUP_PARTS_IN_FLIGHT).await?;
        parts.write(chunk);
        Ok(())
    }

    async fn finish(mut self) -> object_store::Result<()> {
        let Some(parts) = self.0.take() else { return Ok(()) };
        parts.finish().await.map(drop)
    }
}

impl Drop for AbortOnDropUpload {
    /// Aborts an unfinished upload. If the abort fails, cleanup is left to the store's own lifecycle rules.
    fn drop(&mut self) {
        if let Some(parts) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move { drop(parts.abort().await) });
        }
    }
}

/// A segment upload in progress. The object appears atomically when [`SegmentUpload::finish`] succeeds.
pub struct SegmentUpload {
    store: BackupStore,
    entry: BackupSegmentEntry,
    name: String,
    parts: Option<AbortOnDropUpload>,
    small: Vec<u8>,
    hash: Box<Xxh3>,
    bytes: u64,
}

impl SegmentUpload {
    /// Appends the next chunk of the segment. Waits while the multipart upload has the maximum number of parts in flight.
    pub async fn push(&mut self, chunk: &[u8]) -> Result<(), BackupStoreError> {
        self.hash.update(chunk);
        self.bytes += chunk.len() as u64;
        match &mut self.parts {
            Some(parts) => parts.push(chunk).await.map_err(self.store.request_error("write", &self.name))?,
            None => self.small.extend_from_slice(chunk),
        }
        Ok(())
    }

    /// Verifies the data's length and hash, completes the upload, and checks the size of the stored object.
    pub async fn finish(self) -> Result<(), BackupStoreError> {
        let Self { store, entry, name, parts, small, hash, bytes } = self;
        if (bytes, hash.digest128()) != (entry.bytes, entry.hash) {
            return Err(BackupStoreError::HashMismatch { name });
        }
        match parts {
            Some(parts) => parts.finish().await.map_err(store.request_error("write", &name))?,
            None => store.put(SEGMENTS, &entry.object(), small.into()).await?,
        }
        let path = store.path(SEGMENTS, &entry.object());
        let there = store.objects.head(&path).await.map_err(store.request_error("check", &name))?;
        let (url, found, bytes) = (store.url.to_string(), there.size, entry.bytes);
        if found == bytes { Ok(()) } else { Err(BackupStoreError::IncompleteUpload { url, name, found, bytes }) }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use object_store::{PutPayload, PutResult, Result, UploadPart};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;

    /// A fake upload that signals when it is aborted.
    #[derive(Debug)]
    struct FakeUpload(UnboundedSender<()>);

    type BoxedResult<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

    impl MultipartUpload for FakeUpload {
        fn put_part(&mut self, _data: PutPayload) -> UploadPart {
            Box::pin(async { Ok(()) })
        }

        fn complete<'s: 'a, 'a>(&'s mut self) -> BoxedResult<'a, PutResult>
        where
            Self: 'a,
        {
            Box::pin(async { Ok(PutResult { e_tag: None, version: None, extensions: Default::default() }) })
        }

        fn abort<'s: 'a, 'a>(&'s mut self) -> BoxedResult<'a, ()>
        where
            Self: 'a,
        {
            self.0.send(()).expect("the test holds the receiver");
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test]
    async fn dropping_an_unfinished_upload_aborts_it() {
        let (sender, mut aborted) = unbounded_channel();
        let mut parts = AbortOnDropUpload::new(Box::new(FakeUpload(sender.clone())));
        parts.push(b"some").await.unwrap();
        parts.finish().await.unwrap();
        let mut parts = AbortOnDropUpload::new(Box::new(FakeUpload(sender)));
        parts.push(b"some").await.unwrap();
        drop(parts);
        assert_eq!(aborted.recv().await, Some(()));
        assert_eq!(aborted.recv().await, None, "the finished upload must not be aborted");
    }
}
