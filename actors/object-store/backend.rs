//! Requests to a bucket or directory, on objects as they are stored.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, lchown};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::future::select;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, GetOptions, GetResultPayload, MultipartUpload, ObjectMeta, ObjectStoreExt,
    PutMultipartOptions, PutOptions,
};

use crate::body::Body;
use crate::encryption::cipher::{Damage, MAGIC};
use crate::error::{StoreError, StoreErrorKind};
use crate::http::transfer_time;
use crate::location::Location;
use crate::mounts::check_mounted;
use crate::options::{Profile, StoreOptions};
use crate::{failure, limits};

/// The content type of encrypted objects in a bucket. Every response repeats it, so a node without a key recognizes ciphertext in a ranged
/// read without requesting the header.
const ENCRYPTED_CONTENT_TYPE: &str = "application/vnd.millpond.encrypted";

/// The mode of a directory that its group may write to, and whose group new files inherit.
const SHARED_WITH_GROUP: u32 = 0o2020;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The name relative to the listed directory.
    pub name: String,
    /// The size in the store, including the overhead of encryption.
    pub stored_bytes: u64,
    /// The time of the last write, by the store's clock.
    pub modified: SystemTime,
}

/// Tells whether two responses came from the same write of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectVersion {
    stored_bytes: u64,
    e_tag: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) body: Body,
    pub(crate) version: ObjectVersion,
    /// True if the object is known to be encrypted. A tool that copies a bucket may lose this mark.
    pub(crate) is_marked_encrypted: bool,
}

#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) url: String,
    pub(crate) location: Location,
    profile: Profile,
    /// Whether the store may have been unused when it was opened. Its first write can come days later.
    may_be_new: bool,
    requests: Arc<AtomicU64>,
    /// The device and inode of a backup store's directory at its first use. Such a store is opened for one task.
    root: OnceLock<(u64, u64)>,
}

impl Backend {
    pub(crate) fn open(url: &str, options: &StoreOptions, variables: &[(String, String)]) -> Result<Self, StoreError> {
        let requests = Arc::<AtomicU64>::default();
        let location = Location::open(url, options, variables, requests.clone()).map_err(|error| {
            StoreError::new(StoreErrorKind::Unavailable, format!("cannot open {url}: {}", failure::describe(&*error)))
        })?;
        Ok(Self {
            url: url.to_owned(),
            location,
            profile: options.profile,
            may_be_new: options.create_dir,
            requests,
            root: OnceLock::new(),
        })
    }

    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Reads an object or a range of it. A range that starts within the object is cut off at its end.
    pub(crate) async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Fetched, StoreError> {
        self.count_file_request();
        let (path, options) = (self.path(name), GetOptions::new().with_range(range));
        let found = match self.file_deadline(name, 0, self.location.objects().get_opts(&path, options)).await? {
            Ok(found) => found,
            Err(error) => return Err(self.read_error("read", name, &error).await),
        };
        let version = ObjectVersion { stored_bytes: found.meta.size, e_tag: found.meta.e_tag };
        match found.payload {
            GetResultPayload::File(file, _) => {
                let bytes = found.range.end - found.range.start;
                let read = self.file_deadline(name, bytes, blocking(move || read_file(&file, found.range))).await?;
                let (body, is_marked_encrypted) = read.map_err(|error| self.unavailable("read", name, &error))?;
                Ok(Fetched { body, version, is_marked_encrypted })
            }
            GetResultPayload::Stream(mut pieces) => {
                let mut body = Body::default();
                while let Some(piece) = pieces.try_next().await.map_err(|error| self.error("read", name, &error))? {
                    body.push(piece);
                }
                if body.len() as u64 != found.range.end - found.range.start {
                    return Err(self.unavailable("read", name, &"the response has the wrong length"));
                }
                let content_type = found.attributes.get(&Attribute::ContentType);
                let is_marked_encrypted = content_type.is_some_and(|value| value.as_ref() == ENCRYPTED_CONTENT_TYPE);
                Ok(Fetched { body, version, is_marked_encrypted })
            }
        }
    }

    pub(crate) async fn head(&self, name: &str) -> Result<ListedObject, StoreError> {
        self.count_file_request();
        match self.file_deadline(name, 0, self.location.objects().head(&self.path(name))).await? {
            Ok(meta) => Ok(listed(name.to_owned(), &meta)),
            Err(error) => Err(self.read_error("check", name, &error).await),
        }
    }

    pub(crate) async fn write(&self, name: &str, bytes: Bytes, is_encrypted: bool) -> Result<(), StoreError> {
        self.count_file_request();
        self.require_directory("write", name).await?;
        let options = PutOptions { attributes: self.attributes(is_encrypted), ..PutOptions::default() };
        let written = self.location.objects().put_opts(&self.path(name), bytes.into(), options).await;
        written.map_err(|error| self.error("write", name, &error))?;
        if let Some(root) = self.location.directory.clone() {
            let name = name.to_owned();
            // A file system that maps root to another user refuses this.
            drop(blocking(move || give_to_owner(&root, &name)).await);
        }
        Ok(())
    }

    pub(crate) async fn start_multipart(
        &self,
        name: &str,
        is_encrypted: bool,
    ) -> Result<Box<dyn MultipartUpload>, StoreError> {
        self.count_file_request();
        self.require_directory("write", name).await?;
        let options = PutMultipartOptions { attributes: self.attributes(is_encrypted), ..Default::default() };
        let started = self.location.objects().put_multipart_opts(&self.path(name), options).await;
        started.map_err(|error| self.error("write", name, &error))
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.count_file_request();
        if let Some(file) = self.location.directory.as_ref().filter(|_| is_unfinished(name)).map(|root| root.join(name))
        {
            let removed = blocking(move || unless_gone(std::fs::remove_file(file))).await;
            removed.map_err(|error| self.unavailable("remove", name, &error))?;
            return self.require_directory("remove", name).await;
        }
        match self.location.objects().delete(&self.path(name)).await {
            Ok(()) => Ok(()),
            Err(error) if failure::classify(&error) == StoreErrorKind::Missing => {
                self.require_directory("remove", name).await
            }
            Err(error) => Err(self.error("remove", name, &error)),
        }
    }

    /// Lists the objects below a directory at any depth, in no particular order.
    pub(crate) fn list<'a>(&'a self, dir: &'a str) -> BoxStream<'a, Result<ListedObject, StoreError>> {
        let listing = async move {
            self.count_file_request();
            let shown = if dir.is_empty() { "the objects" } else { dir };
            self.require_directory("list", shown).await?;
            let path = self.path(dir);
            Ok(self.location.objects().list(Some(&path)).map(move |found| {
                let meta = found.map_err(|error| self.error("list", shown, &error))?;
                let name: Path = meta.location.prefix_match(&path).into_iter().flatten().collect();
                Ok(listed(name.into(), &meta))
            }))
        };
        stream::once(listing).try_flatten().boxed()
    }

    pub(crate) async fn outage(&self) -> Option<StoreError> {
        self.head("probe").await.err().filter(|error| error.kind() == StoreErrorKind::Unavailable)
    }

    /// Waits for a listing only while the tier answers reads, so that a query soon learns of an outage although listings may be slow.
    pub(crate) async fn unless_down<T>(
        &self,
        listing: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let outage = async {
            tokio::time::sleep(limits::TIER_LIST_PROBE_AFTER).await;
            match self.outage().await {
                Some(error) => Err(error),
                None => std::future::pending().await,
            }
        };
        if self.profile == Profile::Tier {
            select(pin!(listing), pin!(outage)).await.factor_first().0
        } else {
            listing.await
        }
    }

    pub(crate) async fn list_unfinished(&self, dir: &str) -> Result<Vec<ListedObject>, StoreError> {
        let Some(root) = self.location.directory.as_ref().map(|root| root.join(dir)) else { return Ok(Vec::new()) };
        blocking(move || find_unfinished(&root)).await.map_err(|error| self.unavailable("list", dir, &error))
    }

    pub(crate) fn damaged(&self, name: &str, damage: Damage) -> StoreError {
        StoreError::new(StoreErrorKind::Corrupt, format!("{name} in {} is corrupt: {damage}", self.url))
    }

    /// Converts an error that says nothing about whether the object exists or is intact.
    pub(crate) fn error(&self, action: &str, name: &str, error: &object_store::Error) -> StoreError {
        let is_denied = failure::classify(error) == StoreErrorKind::Denied;
        let kind = if is_denied { StoreErrorKind::Denied } else { StoreErrorKind::Unavailable };
        let (url, why, advice) = (&self.url, failure::describe(error), self.location.advice);
        StoreError::new(kind, format!("cannot {action} {name} in {url}: {why}{advice}"))
    }

    pub(crate) fn unavailable(&self, action: &str, name: &str, why: &dyn std::fmt::Display) -> StoreError {
        StoreError::new(StoreErrorKind::Unavailable, format!("cannot {action} {name} in {}: {why}", self.url))
    }

    async fn read_error(&self, action: &str, name: &str, error: &object_store::Error) -> StoreError {
        match failure::classify(error) {
            StoreErrorKind::Missing => self.require_directory(action, name).await.err().unwrap_or_else(|| {
                StoreError::new(StoreErrorKind::Missing, format!("{name} does not exist in {}", self.url))
            }),
            StoreErrorKind::Corrupt => self.damaged(name, Damage::Truncated),
            StoreErrorKind::Key | StoreErrorKind::Denied | StoreErrorKind::Unavailable => {
                self.error(action, name, error)
            }
        }
    }

    /// Fails if the root of a `file://` store is missing or replaced. Otherwise an unmounted share would look empty, and a write would recreate the
    /// root on the local disk.
    async fn require_directory(&self, action: &str, name: &str) -> Result<(), StoreError> {
        let Some(root) = self.location.directory.clone() else { return Ok(()) };
        let may_be_new = self.may_be_new;
        let look = move || if may_be_new { check_mounted(&root) } else { Ok(()) }.map(|()| std::fs::metadata(root));
        let found =
            self.file_deadline(name, 0, blocking(look)).await?.map_err(|why| self.unavailable(action, name, &why))?;
        let is_same = |found| self.profile == Profile::Tier || *self.root.get_or_init(|| found) == found;
        let why = match found {
            Ok(metadata) if !metadata.is_dir() => "it is not a directory".to_owned(),
            Ok(metadata) if is_same((metadata.dev(), metadata.ino())) => return Ok(()),
            Ok(_) => "the directory was replaced or unmounted meanwhile; check its mount, and try again".to_owned(),
            Err(error) => format!("the directory is not available: {error}; create or mount it"),
        };
        Err(self.unavailable(action, name, &why))
    }

    /// Bounds a read of the tier's directory, because a network file system blocks for as long as its server is down.
    async fn file_deadline<T>(&self, name: &str, bytes: u64, read: impl Future<Output = T>) -> Result<T, StoreError> {
        if self.location.directory.is_none() || self.profile != Profile::Tier {
            return Ok(read.await);
        }
        let limit = limits::TIER_READ_TIMEOUT + transfer_time(bytes);
        let late = |_| self.unavailable("access", name, &format!("the file system did not respond within {limit:?}"));
        tokio::time::timeout(limit, read).await.map_err(late)
    }

    /// The requests to a bucket are counted by its HTTP client.
    fn count_file_request(&self) {
        self.requests.fetch_add(u64::from(self.location.directory.is_some()), Ordering::Relaxed);
    }

    fn attributes(&self, is_encrypted: bool) -> Attributes {
        let is_marked = is_encrypted && self.location.directory.is_none();
        is_marked.then_some((Attribute::ContentType, ENCRYPTED_CONTENT_TYPE)).into_iter().collect()
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.location.prefix.clone(), Path::join)
    }
}

fn listed(name: String, meta: &ObjectMeta) -> ListedObject {
    ListedObject { name, stored_bytes: meta.size, modified: meta.last_modified.into() }
}

/// `object_store` writes a file as `NAME#1` and then renames it. It neither lists nor removes such names.
fn is_unfinished(name: &str) -> bool {
    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

fn find_unfinished(root: &std::path::Path) -> io::Result<Vec<ListedObject>> {
    let (mut found, mut dirs) = (Vec::new(), vec![String::new()]);
    while let Some(dir) = dirs.pop() {
        for entry in unless_gone(std::fs::read_dir(root.join(&dir)))?.into_iter().flatten() {
            let entry = entry?;
            let name = format!("{dir}{}", entry.file_name().to_string_lossy());
            if unless_gone(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
                dirs.push(name + "/");
            } else if is_unfinished(&name)
                && let Some(file) = unless_gone(entry.metadata())?
            {
                found.push(ListedObject { name, stored_bytes: file.len(), modified: file.modified()? });
            }
        }
    }
    Ok(found)
}

/// Gives an object that root has written, and its directories, to the store's owner and group. A node could not remove it otherwise.
fn give_to_owner(root: &std::path::Path, name: &str) -> io::Result<()> {
    let (owner, mut path) = (std::fs::metadata(root)?, root.to_owned());
    let is_shared = owner.mode() & SHARED_WITH_GROUP == SHARED_WITH_GROUP;
    for part in name.split('/').take_while(|_| owner.uid() != 0 || is_shared) {
        path.push(part);
        let found = path.symlink_metadata()?;
        if found.is_symlink() {
            break;
        }
        if found.uid() == 0 {
            if is_shared && found.is_dir() {
                std::fs::set_permissions(&path, owner.permissions())?;
            }
            lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns a range of a file, and whether the file starts like an encrypted object.
fn read_file(file: &File, range: Range<u64>) -> io::Result<(Body, bool)> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, range.start)?;
    let mut start = [0; MAGIC.len()];
    let has_magic = file.read_exact_at(&mut start, 0).is_ok() && start == *MAGIC;
    Ok((Bytes::from(bytes).into(), has_magic))
}

/// Runs a function on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Only a runtime that shuts down cancels the work, and it drops the caller too.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}
