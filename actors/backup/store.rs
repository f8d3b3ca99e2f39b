//! An object store with backups in it: a folder, or a bucket that speaks S3. Where it is the URL says; endpoint, region and
//! credentials of S3 come from the environment, as the crate `object_store` reads it (`AWS_ACCESS_KEY_ID`,
//! `AWS_SECRET_ACCESS_KEY`, `AWS_ENDPOINT`, `AWS_REGION`, `AWS_ALLOW_HTTP`, ...).
//!
//! It knows names and bytes; what they mean is said in `millpond::backup`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use millpond::backup::{
    AccessEntry, BackupError, Catalogue, Dated, Listed, Manifest, RestoreProgress, SegmentEntry, manifest_id,
};
use millpond::class::Class;
use millpond::config::{StorePlace, StoreUrl};
use millpond::id::ClusterId;
use millpond::limits;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig, WriteMultipart};
use tokio::runtime::Handle;
use xxhash_rust::xxh3::Xxh3;

const BACKUPS: &str = "backups";
const RETIRED: &str = "retired";
const SEGMENTS: &str = "segments";
const RESTORES: &str = "restores";

/// Where the environment has no credentials, the machine's own role is asked for some, which fails in strange words.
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

/// What can go wrong with a store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store refused, or is not there.
    #[error("cannot {action} {name} in {url}: {source}{advice}")]
    Store {
        /// What was tried.
        action: &'static str,
        /// On which object or folder, below the URL.
        name: String,
        /// The store.
        url: String,
        /// The store's own words.
        source: Box<object_store::Error>,
        /// What to do, where the store's own words do not tell; may be empty.
        advice: &'static str,
    },
    /// The store cannot be used at all.
    #[error("cannot open {url}: {why}")]
    Open {
        /// The store.
        url: String,
        /// Why not.
        why: String,
    },
    /// What is in it is not what was written.
    #[error("{url}: {source}")]
    Content {
        /// The store.
        url: String,
        /// What is wrong.
        source: Box<BackupError>,
    },
    /// What should be in it is not.
    #[error("{url} has no {name}")]
    Missing {
        /// The store.
        url: String,
        /// The object, below the URL.
        name: String,
    },
    /// The store has not taken all of an object.
    #[error("{url} has {found} of {bytes} bytes of {name} after it took it")]
    Cut {
        /// The store.
        url: String,
        /// The object, below the URL.
        name: String,
        /// Bytes that are there.
        found: u64,
        /// Bytes that were sent.
        bytes: u64,
    },
    /// What was read to be uploaded is not what the manifest of the snapshot says.
    #[error("{name} was not uploaded: what was read has another hash than its manifest")]
    Altered {
        /// The object, below the URL.
        name: String,
    },
}

impl StoreError {
    /// What the caller can do about it.
    pub fn class(&self) -> Class {
        match self {
            Self::Store { .. } | Self::Cut { .. } | Self::Altered { .. } => Class::Retry,
            Self::Open { .. } | Self::Missing { .. } => Class::Refuse,
            Self::Content { source, .. } => source.class(),
        }
    }
}

/// A store that is open. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    url: Arc<str>,
    prefix: Path,
    objects: Arc<dyn ObjectStore>,
}

/// An object of a folder: its length, and when it was written, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
struct Found {
    bytes: u64,
    written: i64,
}

impl Store {
    /// Opens the store that a URL names to read from it; blocking for a moment.
    ///
    /// # Errors
    /// There is no such folder, or the environment does not say how to reach the bucket.
    pub fn open(url: &StoreUrl) -> Result<Self, StoreError> {
        let failed = |why: String| StoreError::Open { url: url.to_string(), why };
        let refused = |error: object_store::Error| failed(error.to_string());
        let (objects, prefix): (Arc<dyn ObjectStore>, Path) = match url.place() {
            StorePlace::Folder(path) => {
                if !std::path::Path::new(path).is_dir() {
                    return Err(failed("there is no such folder".to_owned()));
                }
                let folder = LocalFileSystem::new_with_prefix(path).map_err(refused)?;
                (Arc::new(folder.with_fsync(true)), Path::default())
            }
            StorePlace::Bucket { name, prefix } => {
                // One provider for the process; another part of it may have been first.
                drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
                let bucket = AmazonS3Builder::from_env().with_bucket_name(name).with_retry(patience());
                let bucket = bucket.build().map_err(refused)?;
                (Arc::new(bucket), Path::parse(prefix).map_err(|error| failed(error.to_string()))?)
            }
        };
        Ok(Self { url: url.as_str().into(), prefix, objects })
    }

    /// The same, to write to it: a folder is made where it is not there.
    ///
    /// # Errors
    /// The folder cannot be made, or the environment does not say how to reach the bucket.
    pub fn create(url: &StoreUrl) -> Result<Self, StoreError> {
        if let StorePlace::Folder(path) = url.place() {
            let made = std::fs::create_dir_all(path);
            made.map_err(|error| StoreError::Open { url: url.to_string(), why: error.to_string() })?;
        }
        Self::open(url)
    }

    fn path(&self, folder: &str, name: &str) -> Path {
        self.prefix.clone().join(folder).join(name)
    }

    fn failed<'a>(
        &'a self,
        action: &'static str,
        name: &'a str,
    ) -> impl FnOnce(object_store::Error) -> StoreError + 'a {
        move |source| {
            let (url, name) = (self.url.to_string(), name.to_owned());
            if matches!(source, object_store::Error::NotFound { .. }) {
                return StoreError::Missing { url, name };
            }
            let advice = if url.starts_with("s3://") && !has_credentials() { NO_CREDENTIALS } else { "" };
            StoreError::Store { action, name, url, source: Box::new(source), advice }
        }
    }

    fn content(&self, source: BackupError) -> StoreError {
        StoreError::Content { url: self.url.to_string(), source: Box::new(source) }
    }

    async fn get(&self, folder: &str, name: &str) -> Result<Bytes, StoreError> {
        let shown = format!("{folder}/{name}");
        let found = self.objects.get(&self.path(folder, name)).await.map_err(self.failed("read", &shown))?;
        found.bytes().await.map_err(self.failed("read", &shown))
    }

    async fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        let shown = format!("{folder}/{name}");
        let put = self.objects.put(&self.path(folder, name), bytes.into()).await;
        put.map(drop).map_err(self.failed("write", &shown))
    }

    /// Removes an object; fine if there is none.
    async fn remove(&self, folder: &str, name: &str) -> Result<(), StoreError> {
        match self.objects.delete(&self.path(folder, name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("remove", &format!("{folder}/{name}"))(error)),
        }
    }

    async fn list(&self, folder: &str) -> Result<BTreeMap<String, Found>, StoreError> {
        let listing = self.objects.list(Some(&self.prefix.clone().join(folder)));
        let found = listing.try_fold(BTreeMap::new(), |mut found, meta| async move {
            if let Some(name) = meta.location.filename() {
                let written = meta.last_modified.timestamp_nanos_opt().unwrap_or(0);
                found.insert(name.to_owned(), Found { bytes: meta.size, written });
            }
            Ok(found)
        });
        found.await.map_err(self.failed("list", folder))
    }

    async fn ids(&self, folder: &str) -> Result<BTreeMap<String, Found>, StoreError> {
        let found = self.list(folder).await?.into_iter();
        Ok(found.filter_map(|(name, found)| Some((manifest_id(&name)?.to_owned(), found))).collect())
    }

    /// The ids of all backups, the oldest first.
    pub async fn backups(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.ids(BACKUPS).await?.into_keys().collect())
    }

    /// The manifest of a backup.
    pub async fn manifest(&self, id: &str) -> Result<Manifest, StoreError> {
        self.manifest_in(BACKUPS, id).await
    }

    /// The tokens and limits in a backup; `None` if the build that made it did not save them.
    pub async fn access(&self, id: &str) -> Result<Option<AccessEntry>, StoreError> {
        let bytes = self.get(BACKUPS, &format!("{id}.json")).await?;
        AccessEntry::decode(id, &bytes).map_err(|error| self.content(error))
    }

    async fn manifest_in(&self, folder: &str, id: &str) -> Result<Manifest, StoreError> {
        let bytes = self.get(folder, &format!("{id}.json")).await?;
        Manifest::decode(id, &bytes).map_err(|error| self.content(error))
    }

    /// The newest backup of a cluster that can be read.
    pub async fn newest(&self, cluster: ClusterId) -> Result<Option<Manifest>, StoreError> {
        for id in self.backups().await?.into_iter().rev() {
            match self.manifest(&id).await {
                Ok(manifest) if manifest.cluster() == cluster => return Ok(Some(manifest)),
                Ok(_) | Err(StoreError::Missing { .. }) => {}
                Err(error @ StoreError::Content { .. }) => tracing::warn!(%error, "a backup is left aside"),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Puts a manifest: from here on the backup exists.
    pub async fn publish(&self, manifest: &Manifest, access: &AccessEntry) -> Result<(), StoreError> {
        self.put(BACKUPS, &format!("{}.json", manifest.id), manifest.encode_with(Some(access))).await
    }

    /// The objects of all segments; `now` in nanoseconds since the Unix epoch.
    pub async fn segments(&self, now: i64) -> Result<BTreeMap<String, Listed>, StoreError> {
        let found = self.list(SEGMENTS).await?.into_iter();
        Ok(found.map(|(name, found)| (name, Listed { bytes: found.bytes, age: age(now, found.written) })).collect())
    }

    /// The bytes of a segment, as they are.
    pub async fn segment(&self, entry: &SegmentEntry) -> Result<Bytes, StoreError> {
        self.get(SEGMENTS, &entry.object()).await
    }

    /// Begins to write a segment.
    pub async fn upload(&self, entry: SegmentEntry) -> Result<Upload, StoreError> {
        let path = self.path(SEGMENTS, &entry.object());
        let large = entry.bytes > limits::BACKUP_PART_BYTES as u64;
        let name = format!("{SEGMENTS}/{}", entry.object());
        let parts = if large {
            let upload = self.objects.put_multipart(&path).await.map_err(self.failed("write", &name))?;
            Some(Parts::of(upload))
        } else {
            None
        };
        Ok(Upload { store: self.clone(), entry, name, parts, small: Vec::new(), hash: Box::new(Xxh3::new()), bytes: 0 })
    }

    /// Everything that decides what may be removed, read in this order: a manifest on its way from `backups/` to
    /// `retired/` is seen in one of them, and a file that is written meanwhile is young.
    pub async fn catalogue(&self, now: i64) -> Result<Catalogue, StoreError> {
        let (mut live, mut retired) = (Vec::new(), Vec::new());
        for id in self.backups().await? {
            match self.manifest(&id).await {
                Ok(manifest) => live.push(manifest),
                Err(StoreError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        for (id, found) in self.ids(RETIRED).await? {
            match self.manifest_in(RETIRED, &id).await {
                Ok(manifest) => retired.push(Dated { manifest, age: age(now, found.written) }),
                Err(StoreError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let files = self.segments(now).await?.into_iter().map(|(name, listed)| (name, listed.age)).collect();
        Ok(Catalogue { live, retired, files })
    }

    /// Gives a backup up; its files stay a while.
    pub async fn retire(&self, id: &str) -> Result<(), StoreError> {
        let name = format!("{id}.json");
        let bytes = self.get(BACKUPS, &name).await?;
        self.put(RETIRED, &name, bytes).await?;
        self.remove(BACKUPS, &name).await
    }

    /// Removes a retired manifest.
    pub async fn forget(&self, id: &str) -> Result<(), StoreError> {
        self.remove(RETIRED, &format!("{id}.json")).await
    }

    /// Removes a segment that nobody names.
    pub async fn drop_segment(&self, object: &str) -> Result<(), StoreError> {
        self.remove(SEGMENTS, object).await
    }

    /// How far the restore of a backup into a cluster has come; none where it never began.
    pub async fn progress(&self, backup: &str, cluster: ClusterId) -> Result<Option<RestoreProgress>, StoreError> {
        match self.get(RESTORES, &RestoreProgress::object(backup, cluster)).await {
            Ok(bytes) => {
                RestoreProgress::decode(backup, cluster, &bytes).map(Some).map_err(|error| self.content(error))
            }
            Err(StoreError::Missing { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Notes how far a restore has come.
    pub async fn note(&self, progress: &RestoreProgress) -> Result<(), StoreError> {
        let name = RestoreProgress::object(&progress.backup, ClusterId(progress.cluster));
        self.put(RESTORES, &name, progress.encode()).await
    }
}

/// How often a request is tried, and how long: who waits for a backup should hear soon that nothing answers.
fn patience() -> RetryConfig {
    let (max_retries, retry_timeout) = (limits::BACKUP_STORE_RETRIES, limits::BACKUP_STORE_PATIENCE);
    RetryConfig { max_retries, retry_timeout, ..RetryConfig::default() }
}

fn age(now: i64, written: i64) -> Duration {
    Duration::from_nanos(u64::try_from(now.saturating_sub(written)).unwrap_or(0))
}

/// The parts of a large object. A store keeps them, and asks for their price, until it is told that no more will come.
struct Parts(Option<WriteMultipart>);

impl Parts {
    fn of(upload: Box<dyn MultipartUpload>) -> Self {
        Self(Some(WriteMultipart::new_with_chunk_size(upload, limits::BACKUP_PART_BYTES)))
    }

    async fn push(&mut self, piece: &[u8]) -> object_store::Result<()> {
        let Some(parts) = &mut self.0 else { return Ok(()) };
        parts.wait_for_capacity(limits::BACKUP_PARTS_IN_FLIGHT).await?;
        parts.write(piece);
        Ok(())
    }

    async fn finish(mut self) -> object_store::Result<()> {
        let Some(parts) = self.0.take() else { return Ok(()) };
        parts.finish().await.map(drop)
    }
}

impl Drop for Parts {
    /// Tells the store that nothing more will come. What it does not hear it removes by its own rules.
    fn drop(&mut self) {
        if let Some(parts) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move { drop(parts.abort().await) });
        }
    }
}

/// A segment on its way into a store. It is there, whole, when [`Upload::finish`] returned; before, it is not.
pub struct Upload {
    store: Store,
    entry: SegmentEntry,
    name: String,
    parts: Option<Parts>,
    small: Vec<u8>,
    hash: Box<Xxh3>,
    bytes: u64,
}

impl Upload {
    /// Adds the next piece, and waits while the store has enough of them on their way.
    pub async fn push(&mut self, piece: &[u8]) -> Result<(), StoreError> {
        self.hash.update(piece);
        self.bytes += piece.len() as u64;
        match &mut self.parts {
            Some(parts) => parts.push(piece).await.map_err(self.store.failed("write", &self.name))?,
            None => self.small.extend_from_slice(piece),
        }
        Ok(())
    }

    /// Completes the object, where what was added has length and hash of the segment, and looks that it is there.
    pub async fn finish(self) -> Result<(), StoreError> {
        let Self { store, entry, name, parts, small, hash, bytes } = self;
        if (bytes, hash.digest128()) != (entry.bytes, entry.hash) {
            return Err(StoreError::Altered { name });
        }
        match parts {
            Some(parts) => parts.finish().await.map_err(store.failed("write", &name))?,
            None => store.put(SEGMENTS, &entry.object(), small.into()).await?,
        }
        let path = store.path(SEGMENTS, &entry.object());
        let there = store.objects.head(&path).await.map_err(store.failed("look at", &name))?;
        let (url, found, bytes) = (store.url.to_string(), there.size, entry.bytes);
        if found == bytes { Ok(()) } else { Err(StoreError::Cut { url, name, found, bytes }) }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use object_store::{PutPayload, PutResult, Result, UploadPart};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;

    /// Tells when it is given up.
    #[derive(Debug)]
    struct Billed(UnboundedSender<()>);

    type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

    impl MultipartUpload for Billed {
        fn put_part(&mut self, _data: PutPayload) -> UploadPart {
            Box::pin(async { Ok(()) })
        }

        fn complete<'s: 'a, 'a>(&'s mut self) -> Answer<'a, PutResult>
        where
            Self: 'a,
        {
            Box::pin(async { Ok(PutResult { e_tag: None, version: None, extensions: Default::default() }) })
        }

        fn abort<'s: 'a, 'a>(&'s mut self) -> Answer<'a, ()>
        where
            Self: 'a,
        {
            self.0.send(()).expect("the test listens");
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test]
    async fn a_store_hears_of_an_upload_that_nobody_ends() {
        let (sender, mut given_up) = unbounded_channel();
        let mut parts = Parts::of(Box::new(Billed(sender.clone())));
        parts.push(b"some").await.unwrap();
        parts.finish().await.unwrap();
        let mut parts = Parts::of(Box::new(Billed(sender)));
        parts.push(b"some").await.unwrap();
        drop(parts);
        assert_eq!(given_up.recv().await, Some(()));
        assert_eq!(given_up.recv().await, None, "the first one was whole");
    }
}
