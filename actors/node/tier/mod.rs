//! A node's access to the tier: it opens the object store, reads ranges through the cache, and bounds and counts the requests.
//!
//! Nothing here runs before the first request, so a store that is down affects neither startup nor local data. `millpond_core::storage::tier`
//! defines the objects, and `crate::maintenance` decides what to upload and remove.

mod cache;
pub mod descriptions;
pub mod jobs;
mod location;
pub mod metrics;
mod reads;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::config::{BackupStoreUrl, TierSettings};
use millpond_core::entry::TierEntry;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::storage::tier::shard_prefix;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use self::cache::TierCache;
pub use self::location::{FormerTier, TierDirectory, TierLocation, copies_dir, directory_url};
use self::metrics::TierMetrics;
use self::reads::ReadHealth;
pub use self::reads::TierReader;
use crate::context::state::NodeState;
use crate::runtime::env::Env;
use crate::runtime::env::store::{ObjectStore, StoreError, StoreErrorKind, StoreFuture, unless_silent};
use crate::runtime::metrics::Metrics;

const LIST: &str = "list";

/// A listing of a few objects that takes this long is sent again.
const LIST_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// The tier, as one node uses it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tier(Arc<Shared>, Option<ClusterId>);

#[derive(Debug)]
struct Shared {
    configured_url: Option<BackupStoreUrl>,
    env: Env,
    state: NodeState,
    metrics: Arc<TierMetrics>,
    /// The open store and its URL.
    store: Mutex<Option<(String, Arc<dyn ObjectStore>)>>,
    cache: TierCache,
    reads: Semaphore,
    health: Mutex<ReadHealth>,
    /// The shards in which a read has met a lost object.
    suspects: Mutex<BTreeSet<ShardId>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unavailable(why: impl Into<String>) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, why)
}

impl Tier {
    pub fn new(settings: Option<&TierSettings>, env: &Env, state: &NodeState, metrics: &Arc<Metrics>) -> Self {
        let (metrics, capacity) =
            (metrics.of::<TierMetrics>(), settings.map_or(limits::TIER_CACHE_BYTES, |tier| tier.cache_bytes.0));
        let shared = Shared {
            configured_url: settings.map(|tier| tier.url.clone()),
            cache: TierCache::new(capacity, env.clone(), state.clone(), Arc::clone(&metrics)),
            env: env.clone(),
            state: state.clone(),
            metrics,
            store: Mutex::default(),
            reads: Semaphore::new(limits::TIER_READS_MAX),
            health: Mutex::default(),
            suspects: Mutex::default(),
        };
        Self(Arc::new(shared), None)
    }

    /// Returns a handle whose requests go to another cluster's directory.
    #[must_use]
    pub fn in_directory(&self, directory: ClusterId) -> Self {
        Self(Arc::clone(&self.0), Some(directory))
    }

    /// Returns the URL that the cluster has recorded, if it has tiered anything.
    pub fn recorded_url(&self) -> Option<String> {
        let location = self.0.state.cluster().current().catalogue().get::<TierLocation>(TierLocation::NAME);
        Some(location.ok()??.value.url)
    }

    /// Returns the URL in use: the recorded one, or else that of this node's cluster file.
    pub fn url(&self) -> Option<String> {
        self.recorded_url().or_else(|| self.configured_url())
    }

    pub fn configured_url(&self) -> Option<String> {
        self.0.configured_url.as_ref().map(BackupStoreUrl::to_string)
    }

    pub fn directory(&self) -> Option<TierDirectory> {
        TierDirectory::of(&self.0.state.cluster().current())
    }

    pub fn directory_url(&self) -> Option<String> {
        Some(directory_url(&self.url()?, self.directory()?.id))
    }

    /// Deletes all cached data. Downloads that have already begun are not cached.
    pub async fn clear_cache(&self) -> Result<(), String> {
        self.0.cache.clear().await
    }

    /// Returns true if a read has met a lost object of this shard since the last call.
    pub fn take_suspect(&self, shard: ShardId) -> bool {
        locked(&self.0.suspects).remove(&shard)
    }

    /// Deletes the cache of an earlier run, and shrinks the cache if the disk is filling.
    pub fn trim_cache(&self) {
        self.0.cache.trim();
    }

    /// Returns the store, and the full name of an object or directory of this cluster.
    async fn locate(&self, name: &str) -> Result<(Arc<dyn ObjectStore>, String), StoreError> {
        let cluster = self.1.or(self.directory().map(|directory| directory.id));
        let (url, cluster) =
            self.url().zip(cluster).ok_or_else(|| unavailable("this node does not know the tier's URL yet"))?;
        let open = locked(&self.0.store).clone().filter(|(open, _)| *open == url);
        let store = match open {
            Some((_, store)) => store,
            None => {
                let store = self.0.env.stores.open(url.clone(), self.recorded_url().is_none()).await?;
                *locked(&self.0.store) = Some((url, Arc::clone(&store)));
                store
            }
        };
        Ok((store, format!("{cluster}/{name}")))
    }

    /// Returns the whole store, beyond this cluster's directory.
    pub async fn store(&self) -> Result<Arc<dyn ObjectStore>, StoreError> {
        Ok(self.locate("").await?.0)
    }

    /// Returns the URL in this node's cluster file, if the cluster's tier has another.
    pub fn ignored_url(&self) -> Option<String> {
        let (configured, recorded) = (self.0.configured_url.as_ref()?, self.recorded_url()?);
        (!configured.is(&recorded)).then(|| configured.to_string())
    }

    /// After a refusal, makes the next request read the keys and Google's credentials again.
    pub fn note_failure(&self, error: &StoreError) {
        if matches!(error.kind(), StoreErrorKind::Denied | StoreErrorKind::Key) {
            *locked(&self.0.store) = None;
        }
    }

    /// Sends one request for `name`, and counts it.
    async fn request<T>(
        &self,
        kind: &'static str,
        name: &str,
        send: impl FnOnce(&dyn ObjectStore, String) -> StoreFuture<T>,
    ) -> Result<T, StoreError> {
        let sent = async {
            let (store, name) = self.locate(name).await?;
            send(&*store, name).await
        };
        let outcome = if kind == LIST { self.listed_in_time(sent).await } else { self.in_time(sent).await };
        self.0.metrics.requested(kind, outcome.is_ok());
        outcome
    }

    /// Puts the deadline on one request to the store, and notes its failure.
    pub async fn in_time<T>(&self, sent: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        let outcome = timeout(limits::TIER_REQUEST_DEADLINE, sent).await;
        let outcome = outcome.unwrap_or_else(|_| Err(self.no_response(limits::TIER_REQUEST_DEADLINE)));
        outcome.inspect_err(|error| self.note_failure(error))
    }

    /// Lists a small directory. A listing has no deadline, so one that hangs while the store responds is also sent again, at growing
    /// intervals. The first goes on, in case the store is only slow.
    pub async fn list_small<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        let again = async {
            let mut patience = LIST_AGAIN_AFTER;
            sleep(patience).await;
            loop {
                patience = patience.saturating_mul(2);
                if let Ok(outcome) = timeout(patience, send()).await {
                    return outcome;
                }
            }
        };
        self.listed_in_time(async {
            tokio::select! {
                biased;
                outcome = send() => outcome,
                outcome = again => outcome,
            }
        })
        .await
    }

    /// Like [`Tier::in_time`], for a listing.
    pub async fn listed_in_time<T>(&self, sent: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        self.unless_silent(limits::TIER_REQUEST_DEADLINE, sent).await?.inspect_err(|error| self.note_failure(error))
    }

    /// See [`unless_silent`].
    pub async fn unless_silent<T>(&self, patience: Duration, work: impl Future<Output = T>) -> Result<T, StoreError> {
        let responds = || async { self.store().await?.responds().await };
        unless_silent(patience, responds, work).await.ok_or_else(|| self.no_response(patience))
    }

    pub fn no_response(&self, within: Duration) -> StoreError {
        unavailable(format!("{} did not respond within {} s", self.url().unwrap_or_default(), within.as_secs()))
    }

    pub async fn get(&self, object: &str) -> Result<Bytes, StoreError> {
        let bytes = self.request("get", object, |store, name| store.get(name)).await?;
        self.0.metrics.transferred("downloaded", bytes.len());
        Ok(bytes)
    }

    /// Reads a range of an object, bypassing the cache and the limits for queries.
    pub async fn get_range(&self, object: &str, range: std::ops::Range<u64>) -> Result<Bytes, StoreError> {
        let len = range.end - range.start;
        let bytes = self.request("get", object, |store, name| store.get_range(name, range)).await?;
        self.0.metrics.transferred("downloaded", bytes.len());
        if bytes.len() as u64 == len {
            return Ok(bytes);
        }
        Err(StoreError::new(
            StoreErrorKind::Corrupt,
            format!("{object} returned {} bytes instead of {len}", bytes.len()),
        ))
    }

    /// Stores an object and reads it back, because it is about to become the only copy.
    pub async fn put_verified(&self, object: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.request("put", object, |store, name| store.put(name, bytes.clone())).await?;
        self.0.metrics.transferred("uploaded", bytes.len());
        if self.get_range(object, 0..bytes.len() as u64).await? == bytes {
            return Ok(());
        }
        Err(StoreError::new(StoreErrorKind::Corrupt, format!("{object} differs from what was uploaded")))
    }

    /// Returns the names of a shard's objects, within its directory.
    pub async fn list(&self, shard: ShardId) -> Result<Vec<String>, StoreError> {
        self.request(LIST, &shard_prefix(shard), |store, dir| store.list(dir)).await
    }

    /// Like [`Tier::list`], but only for the objects of one upload.
    pub async fn list_upload(&self, shard: ShardId, entry: &TierEntry) -> Result<Vec<String>, StoreError> {
        let dir = entry.dir();
        let names = self.request(LIST, &format!("{}/{dir}", shard_prefix(shard)), |store, dir| store.list(dir)).await?;
        Ok(names.iter().map(|name| format!("{dir}/{name}")).collect())
    }

    /// Returns true if a directory of a shard has any object.
    pub async fn has_any(&self, shard: ShardId, dir: &str) -> Result<bool, StoreError> {
        self.request(LIST, &format!("{}/{dir}", shard_prefix(shard)), |store, dir| store.has_any(dir)).await
    }

    /// Deletes an object that [`Tier::list`] returned.
    pub async fn delete(&self, shard: ShardId, name: &str) -> Result<(), StoreError> {
        self.request("delete", &format!("{}/{name}", shard_prefix(shard)), |store, name| store.delete(name)).await
    }
}
