//! What an open store knows about its [key ring](crate::encryption::ring), and when it looks again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt as _;
use tokio::time::Instant;

use crate::backend::{Backend, blocking};
use crate::encryption::key::{KeyId, SecretKey};
use crate::encryption::key_file::{KeyFile, MasterKeyName};
use crate::encryption::ring::{Ring, Rotation};
use crate::error::{StoreError, StoreErrorKind};
use crate::limits;
use crate::options::StoreOptions;

#[derive(Debug)]
pub(crate) struct Keys {
    backend: Arc<Backend>,
    file: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    known: Mutex<KnownKeys>,
    /// Held while the ring is read, so that concurrent requests share the result.
    loading: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct KnownKeys {
    unwrapped: BTreeMap<KeyId, SecretKey>,
    /// Until when the last listing of the ring is relied on, and its current data key if it had one.
    checked: Option<(Instant, Option<SecretKey>)>,
    /// The number of loads that found the store unavailable, and the last such error.
    outages: (u64, Option<StoreError>),
}

impl KnownKeys {
    fn recent(&self) -> Option<Option<SecretKey>> {
        self.checked.clone().filter(|(until, _)| Instant::now() < *until).map(|(_, key)| key)
    }

    /// Relies on a listing that `began` then, and whose current data key is `key`.
    fn remember(&mut self, began: Instant, key: Option<SecretKey>) {
        let age = limits::KEY_RING_MAX_AGE.max(began.elapsed() * limits::KEY_RING_AGE_PER_LISTING);
        self.checked = Some((Instant::now() + age, key));
    }
}

impl Keys {
    pub(crate) fn new(backend: Arc<Backend>, StoreOptions { key_file: file, data_dir, .. }: StoreOptions) -> Self {
        Self { backend, file, data_dir, known: Mutex::default(), loading: tokio::sync::Mutex::default() }
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Fails if there is no key file and the store is encrypted. Success is remembered, because reads recognize later ciphertext.
    pub(crate) async fn allow_read(&self) -> Result<(), StoreError> {
        if self.has_file() {
            return Ok(());
        }
        let known = |keys: &KnownKeys| keys.checked.as_ref().map(|_| ());
        self.known_or_load(known, async { self.load_current(false).await.map(drop) }).await
    }

    /// Returns the current data key, or `None` if the store is not encrypted.
    pub(crate) async fn current(&self) -> Result<Option<SecretKey>, StoreError> {
        self.known_or_load(KnownKeys::recent, self.load_current(false)).await
    }

    /// Returns the key for a new object, or `None` if it is to be plaintext. Creates the ring if there is a key file.
    pub(crate) async fn for_write(&self) -> Result<Option<SecretKey>, StoreError> {
        let known = |keys: &KnownKeys| keys.recent().filter(|key| key.is_some() == self.has_file());
        self.known_or_load(known, self.load_current(self.has_file())).await
    }

    /// Returns the data key that an object's header names.
    pub(crate) async fn by_id(&self, id: KeyId) -> Result<SecretKey, StoreError> {
        let known = |keys: &KnownKeys| keys.unwrapped.get(&id).cloned();
        let load = with_relisting(|| async {
            self.unwrap(&self.backend.unless_down(Ring::list(&self.backend)).await?, id).boxed().await
        });
        self.known_or_load(known, load).await
    }

    pub(crate) async fn check(&self) -> Result<Vec<MasterKeyName>, StoreError> {
        let (began, ring) = (Instant::now(), Ring::list(&self.backend).await?);
        if ring.current().is_some() {
            let file = self.read_file().await?;
            self.save_spares(&ring, &file).await;
            if let Err(error) = ring.check_complete(&self.backend) {
                tracing::warn!(%error, "a store has lost a data key");
            }
            if let Some(id) = ring.locked_keys(&file).pop_first() {
                ring.unwrap(&self.backend, &file, id).await?;
            }
        }
        // The writes that follow a check need no listing of their own, unless the ring has changed.
        let mut keys = self.known();
        if let Some((_, key)) = keys.checked.clone()
            && key.as_ref().map(SecretKey::id) == ring.current()
        {
            keys.remember(began, key);
        }
        Ok(ring.master_keys().into_keys().collect())
    }

    pub(crate) async fn rotate(&self) -> Result<Rotation, StoreError> {
        let file = self.read_file().await?;
        let rotation =
            with_relisting(|| async { Ring::list(&self.backend).await?.rotate(&self.backend, &file).await }).await;
        self.known().checked = None;
        rotation
    }

    pub(crate) async fn verify(&self) -> Result<usize, StoreError> {
        let file = self.read_file().await?;
        with_relisting(|| async { Ring::list(&self.backend).await?.verify(&self.backend, &file).await }).await
    }

    pub(crate) async fn undo(&self, accepts_loss: bool) -> Result<usize, StoreError> {
        let (file, spare) = (self.read_file().await?, self.spare_keys().await?);
        Ring::list(&self.backend).await?.undo(&self.backend, &file, &spare, accepts_loss).await
    }

    async fn spare_keys(&self) -> Result<Backend, StoreError> {
        let dir = self.data_dir.clone().ok_or_else(|| StoreError::key("no data directory is set".to_owned()))?;
        blocking(move || {
            let unreadable =
                |error| StoreError::key(format!("cannot read the data directory {}: {error}", dir.display()));
            let url = format!("file://{}", dir.canonicalize().map_err(unreadable)?.display());
            Backend::open(&url, &StoreOptions::default(), &[])
        })
        .await
    }

    /// A failure stops nothing, because uploads are what frees a full disk.
    async fn save_spares(&self, ring: &Ring, file: &KeyFile) {
        let save = async {
            let spare = self.spare_keys().await?;
            if self.known().unwrapped.is_empty() {
                Ring::drop_damaged(&spare, file).await?;
            }
            ring.save(&self.backend, file, &spare).await
        };
        if self.data_dir.is_some()
            && let Err(error) = save.boxed().await
        {
            tracing::warn!(%error, url = self.backend.url, "cannot save the spare keys of a store; will retry");
        }
    }

    /// Records that the store has turned out to be encrypted, and returns the error for a process without a key file.
    pub(crate) fn no_key_file(&self) -> StoreError {
        self.known().checked = None;
        StoreError::key(format!(
            "{} is encrypted and no key file is set: set `key_file` in the node's [encryption] section, or pass --key-file",
            self.backend.url
        ))
    }

    async fn known_or_load<T>(
        &self,
        known: impl Fn(&KnownKeys) -> Option<T>,
        load: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let outages_before = {
            let keys = self.known();
            if let Some(value) = known(&keys) {
                return Ok(value);
            }
            keys.outages.0
        };
        let _loading = self.loading.lock().await;
        {
            let keys = self.known();
            if let Some(value) = known(&keys) {
                return Ok(value);
            }
            // Otherwise each waiting request would add its own timeout to the wait of those behind it.
            if let (outages, Some(error)) = &keys.outages
                && *outages != outages_before
            {
                return Err(error.clone());
            }
        }
        // Boxed, because this rare path would otherwise enlarge the future of every request.
        Box::pin(load).await.inspect_err(|error| {
            if error.kind() == StoreErrorKind::Unavailable {
                let mut keys = self.known();
                keys.outages = (keys.outages.0 + 1, Some(error.clone()));
            }
        })
    }

    async fn load_current(&self, create: bool) -> Result<Option<SecretKey>, StoreError> {
        let key = with_relisting(|| async {
            let mut ring = self.backend.unless_down(Ring::list(&self.backend)).await?;
            if ring.current().is_none() && !self.known().unwrapped.is_empty() {
                let url = &self.backend.url;
                return Err(StoreError::key(format!(
                    "{url} no longer has its key ring; mount the right store, or restore keyring/"
                )));
            }
            if create && ring.current().is_none() {
                Ring::create(&self.backend, &self.read_file().await?).await?;
                ring = Ring::list(&self.backend).await?;
            }
            match ring.current() {
                Some(id) => self.unwrap(&ring, id).boxed().await.map(Some),
                None if create => Err(self.backend.unavailable("list", "the key ring", &"the new key does not appear")),
                None => Ok(None),
            }
        });
        let (began, key) = (Instant::now(), key.await?);
        self.known().remember(began, key.clone());
        Ok(key)
    }

    /// Callers box this future, because its depth would take theirs beyond the compiler's limit for proving `Send`.
    async fn unwrap(&self, ring: &Ring, id: KeyId) -> Result<SecretKey, StoreError> {
        if let Some(key) = self.known().unwrapped.get(&id) {
            return Ok(key.clone());
        }
        let file = self.read_file().await?;
        self.save_spares(ring, &file).await;
        let key = match ring.unwrap(&self.backend, &file, id).await {
            // A spare key must not hide a lost or damaged ring, because then no restore could read what is written.
            Err(locked) if ring.locked_keys(&file).contains(&id) => {
                let Ok(spare) = self.spare_keys().await else { return Err(locked) };
                Ring::list(&spare).await?.unwrap(&spare, &file, id).await.map_err(|_| locked)?
            }
            read => read?,
        };
        let mut keys = self.known();
        if keys.unwrapped.len() >= limits::DATA_KEYS_MAX {
            keys.unwrapped.pop_first();
        }
        keys.unwrapped.insert(id, key.clone());
        Ok(key)
    }

    async fn read_file(&self) -> Result<KeyFile, StoreError> {
        let path = self.file.clone().ok_or_else(|| self.no_key_file())?;
        blocking(move || KeyFile::read(&path)).await
    }

    fn known(&self) -> MutexGuard<'_, KnownKeys> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Repeats an operation that lists the ring while a wrapped key is missing, because a concurrent rotation may have replaced it. A key that
/// stays missing is a key error: the caller's object is not lost.
async fn with_relisting<T, F>(attempt: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let mut why = String::new();
    for _ in 0..limits::CONSISTENT_READ_ATTEMPTS {
        match attempt().await {
            Err(error) if error.kind() == StoreErrorKind::Missing => why = error.to_string(),
            result => return result,
        }
    }
    Err(StoreError::key(why))
}
