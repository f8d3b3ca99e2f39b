//! The handle of an open store, with the operations that write, delete and list. Reads are in [`crate::read`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::backend::{Backend, ListedObject, blocking};
use crate::encryption::cipher::{MAGIC, encrypt, stored_size};
use crate::encryption::key::SecretKey;
use crate::encryption::key_file::MasterKeyName;
use crate::encryption::keys::Keys;
use crate::encryption::ring::{RING_DIR, Ring, Rotation};
use crate::error::{StoreError, StoreErrorKind};
use crate::header_cache::HeaderCache;
use crate::limits;
use crate::options::StoreOptions;

/// An open store. Clones share its connections, keys, header cache and request count.
///
/// Object names are relative to the store's URL, and may contain `/`. Names below `keyring/` are reserved.
#[derive(Clone)]
pub struct Store {
    pub(crate) backend: Arc<Backend>,
    pub(crate) keys: Arc<Keys>,
    headers: Arc<Mutex<HeaderCache>>,
}

impl Store {
    /// Opens `file:///DIRECTORY`, `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. Sends no request and does not read
    /// the key file, but blocks briefly to access the directory or load the system's certificates.
    pub fn open(url: &str, options: StoreOptions) -> Result<Self, StoreError> {
        Self::open_with_variables(url, options, &[])
    }

    /// Like [`Store::open`], with variables such as `AWS_ENDPOINT` that override those in the environment.
    pub fn open_with_variables(
        url: &str,
        options: StoreOptions,
        variables: &[(String, String)],
    ) -> Result<Self, StoreError> {
        let backend = Arc::new(Backend::open(url, &options, variables)?);
        let keys = Arc::new(Keys::new(Arc::clone(&backend), options));
        Ok(Self { backend, keys, headers: Arc::default() })
    }

    pub fn url(&self) -> &str {
        &self.backend.url
    }

    /// Returns the number of requests sent so far, including retries and those for headers, keys and credentials.
    pub fn requests(&self) -> u64 {
        self.backend.requests()
    }

    /// Returns true if a complete object with that much plaintext, encrypted or not, has this size in the store.
    pub fn is_stored_size_of(stored_bytes: u64, plaintext_bytes: u64) -> bool {
        stored_bytes == plaintext_bytes || stored_bytes == stored_size(plaintext_bytes)
    }

    /// Creates or replaces an object atomically, with one PUT.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.put_with(self.key_for_write(name).await?, name, bytes).await
    }

    /// Like [`Store::put`], but a store that is not encrypted stays so, even if there is a key file.
    pub async fn put_without_enabling_encryption(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.before_change(name)?;
        self.put_with(self.keys.current().await?, name, bytes).await
    }

    /// If new objects are encrypted, writes a fixed text in plaintext, for readers that know nothing of encryption.
    pub async fn put_encryption_notice(&self, name: &str, text: &'static str) -> Result<(), StoreError> {
        if self.key_for_write(name).await?.is_some() { self.put_with(None, name, text.into()).await } else { Ok(()) }
    }

    async fn put_with(&self, key: Option<SecretKey>, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        match key {
            Some(key) => {
                let context = name.to_owned();
                let stored = run_cipher(bytes.len(), move || encrypt(&key, &context, &bytes)).await;
                self.backend.write(name, stored, true).await
            }
            None if bytes.starts_with(MAGIC) => Err(self.refusal(name, "it would be mistaken for an encrypted object")),
            None => self.backend.write(name, bytes, false).await,
        }
    }

    /// Deletes an object. Succeeds if it does not exist. In an encrypted store this needs the key, like a write.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.before_change(name)?;
        self.keys.current().await?;
        self.backend.delete(name).await
    }

    /// Returns the size and time of one object.
    pub async fn head(&self, name: &str) -> Result<ListedObject, StoreError> {
        self.keys.allow_read().await?;
        self.backend.head(name).await
    }

    /// Returns true if this is a bucket that answers a read. A hung file system may answer from its cache, so a directory never counts.
    pub async fn responds(&self) -> bool {
        self.backend.location.directory.is_none() && self.backend.outage().await.is_none()
    }

    /// Lists the objects below a directory at any depth, sorted by name. The key ring is left out.
    pub async fn list(&self, dir: &str) -> Result<Vec<ListedObject>, StoreError> {
        let mut objects: Vec<ListedObject> = self.list_stream(dir).try_collect().await?;
        objects.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Lists the files that running or killed writes have left in a directory store. [`Store::delete`] removes them.
    pub async fn list_unfinished(&self, dir: &str) -> Result<Vec<ListedObject>, StoreError> {
        self.backend.list_unfinished(dir).await
    }

    /// Like [`Store::list`], but in no particular order and with bounded memory.
    pub fn list_stream<'a>(&'a self, dir: &'a str) -> BoxStream<'a, Result<ListedObject, StoreError>> {
        let listing = async move {
            self.keys.allow_read().await?;
            let is_visible = move |object: &ListedObject| ready(!is_reserved(&format!("{dir}/{}", object.name)));
            Ok(self.backend.list(dir).try_filter(is_visible))
        };
        stream::once(listing).try_flatten().boxed()
    }

    /// Returns the master keys that the store uses, each with the number of data keys that it wraps. This needs no key file. The result is
    /// empty if the store is not encrypted.
    pub async fn master_keys(&self) -> Result<BTreeMap<MasterKeyName, usize>, StoreError> {
        Ok(Ring::list(&self.backend).await?.master_keys())
    }

    /// Returns the master keys that the store uses, and fails if the key file lacks one. Remembered keys would hide that until a restart.
    pub async fn check_keys(&self) -> Result<Vec<MasterKeyName>, StoreError> {
        self.keys.check().await
    }

    /// Wraps all data keys with the newest master key, and adds a data key for new objects. No data is rewritten. It is safe to repeat
    /// this after a failure, and to run it while nodes use the store.
    pub async fn rotate(&self) -> Result<Rotation, StoreError> {
        self.keys.rotate().await
    }

    /// Fails unless the key file unwraps every data key, and returns their number.
    pub async fn verify_keys(&self) -> Result<usize, StoreError> {
        self.keys.verify().await
    }

    /// Puts back the spare copies of the data keys that the key file no longer unwraps, and returns their number. The data key that the
    /// rotation added is given up, so its objects count as corrupt. Giving up more than one needs `accepts_loss`.
    pub async fn undo_rotation(&self, accepts_loss: bool) -> Result<usize, StoreError> {
        self.keys.undo(accepts_loss).await
    }

    /// Fails with a key error if the ring has lost an older data key. Noticing a damaged one needs the key file.
    pub async fn check_ring_complete(&self) -> Result<(), StoreError> {
        Ring::list(&self.backend).await?.check_complete(&self.backend)?;
        if self.keys.has_file() { self.verify_keys().await.map(drop) } else { Ok(()) }
    }

    /// Returns true if the store is encrypted, and the key file unwraps its current data key.
    pub async fn is_unlocked(&self) -> bool {
        matches!(self.keys.current().await, Ok(Some(_)))
    }

    /// Returns the master keys that [`Self::undo_rotation`] has given up.
    pub async fn undone_keys(&self) -> Result<BTreeSet<MasterKeyName>, StoreError> {
        Ok(Ring::list(&self.backend).await?.undone_keys())
    }

    pub(crate) async fn key_for_write(&self, name: &str) -> Result<Option<SecretKey>, StoreError> {
        self.before_change(name)?;
        self.keys.for_write().await
    }

    fn before_change(&self, name: &str) -> Result<(), StoreError> {
        if is_reserved(name) {
            return Err(self.refusal(name, "the name is reserved"));
        }
        self.headers().remove(name);
        Ok(())
    }

    fn refusal(&self, name: &str, why: &str) -> StoreError {
        StoreError::new(StoreErrorKind::Denied, format!("cannot change {name} in {}: {why}", self.url()))
    }

    pub(crate) fn headers(&self) -> MutexGuard<'_, HeaderCache> {
        self.headers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Shows only the URL, because a client's own output can include credentials.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&self.url()).finish()
    }
}

fn is_reserved(name: &str) -> bool {
    name.split('/').find(|part| !part.is_empty()).is_none_or(|first| first == RING_DIR)
}

/// Encrypts or decrypts, on a blocking thread if that many bytes would delay other tasks.
pub(crate) async fn run_cipher<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes as u64 <= limits::INLINE_CIPHER_BYTES_MAX { work() } else { blocking(work).await }
}
