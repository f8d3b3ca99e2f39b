//! The object store of the tier. Production uses a bucket or a directory, and the simulation one that delays and fails.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use millpond_store::MasterKeyName;
use millpond_store::Store;
pub use millpond_store::{StoreError, StoreErrorKind};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The result of a request. A request that fails or is dropped may still take effect, even much later.
pub type StoreFuture<T> = futures_util::future::BoxFuture<'static, Result<T, StoreError>>;

/// A store of immutable objects, whose names contain `/`. It encrypts them if the node has a key.
pub trait ObjectStore: Send + Sync + fmt::Debug {
    fn put(&self, name: String, bytes: Bytes) -> StoreFuture<()>;

    /// See [`Store::put_without_enabling_encryption`].
    fn put_without_enabling_encryption(&self, name: String, bytes: Bytes) -> StoreFuture<()> {
        self.put(name, bytes)
    }

    fn get(&self, name: String) -> StoreFuture<Bytes>;

    /// Returns exactly the requested bytes.
    fn get_range(&self, name: String, range: Range<u64>) -> StoreFuture<Bytes>;

    /// Succeeds if the object does not exist.
    fn delete(&self, name: String) -> StoreFuture<()>;

    /// Returns the names of all objects below a directory, relative to it, with their stored sizes. Includes unfinished writes.
    fn list_sizes(&self, dir: String) -> StoreFuture<Vec<(String, u64)>>;

    /// Like [`Self::list_sizes`], without the sizes.
    fn list(&self, dir: String) -> StoreFuture<Vec<String>> {
        let objects = self.list_sizes(dir);
        Box::pin(async { Ok(objects.await?.into_iter().map(|(name, _)| name).collect()) })
    }

    /// Returns true if there is an object below a directory, without listing all of them.
    fn has_any(&self, dir: String) -> StoreFuture<bool>;

    /// See [`Store::responds`].
    fn responds(&self) -> StoreFuture<bool> {
        Box::pin(async { Ok(false) })
    }

    /// See [`Store::check_keys`].
    fn check_keys(&self) -> StoreFuture<Vec<MasterKeyName>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// See [`Store::verify_keys`].
    fn verify_keys(&self) -> StoreFuture<usize> {
        Box::pin(async { Ok(0) })
    }
}

/// A store that is not encrypted stays so, because a marker must not lock old backups away from readers without a key.
impl ObjectStore for Store {
    fn get(&self, name: String) -> StoreFuture<Bytes> {
        let store = self.clone();
        Box::pin(async move { store.get(&name).await })
    }

    fn put(&self, name: String, bytes: Bytes) -> StoreFuture<()> {
        let store = self.clone();
        Box::pin(async move { store.put_without_enabling_encryption(&name, bytes).await })
    }

    fn get_range(&self, name: String, range: Range<u64>) -> StoreFuture<Bytes> {
        let store = self.clone();
        Box::pin(async move { store.get_range(&name, range).await })
    }

    fn delete(&self, name: String) -> StoreFuture<()> {
        let store = self.clone();
        Box::pin(async move { store.delete(&name).await })
    }

    fn list_sizes(&self, dir: String) -> StoreFuture<Vec<(String, u64)>> {
        let store = self.clone();
        Box::pin(async move {
            let objects = [store.list(&dir).await?, store.list_unfinished(&dir).await?];
            Ok(objects.into_iter().flatten().map(|object| (object.name, object.stored_bytes)).collect())
        })
    }

    fn has_any(&self, dir: String) -> StoreFuture<bool> {
        let store = self.clone();
        Box::pin(async move { Ok(store.list_stream(&dir).try_next().await?.is_some()) })
    }

    fn responds(&self) -> StoreFuture<bool> {
        let store = self.clone();
        Box::pin(async move { Ok(Store::responds(&store).await) })
    }

    fn check_keys(&self) -> StoreFuture<Vec<MasterKeyName>> {
        let store = self.clone();
        Box::pin(async move { Store::check_keys(&store).await })
    }

    fn verify_keys(&self) -> StoreFuture<usize> {
        let store = self.clone();
        Box::pin(async move { Store::verify_keys(&store).await })
    }
}

/// Opens object stores.
pub trait ObjectStores: Send + Sync + fmt::Debug {
    /// Opens the store at `url`. If `is_new`, the cluster has stored nothing there yet, so a missing directory is created.
    fn open(&self, url: String, is_new: bool) -> StoreFuture<Arc<dyn ObjectStore>>;
}

/// Waits for work on a store, and gives up after a period of `patience` in which the store has not responded. Listings may be long and
/// slow, so a deadline for the whole work would take a slow store for one that is down. Each request to a bucket has its own timeout.
pub(crate) async fn unless_silent<T, F: Future<Output = Result<bool, StoreError>>>(
    patience: Duration,
    responds: impl Fn() -> F,
    work: impl Future<Output = T>,
) -> Option<T> {
    let silence = async {
        loop {
            let deadline = Instant::now() + patience;
            sleep(patience / 2).await;
            if !matches!(timeout_at(deadline, responds()).await, Ok(Ok(true))) {
                return sleep_until(deadline).await;
            }
        }
    };
    tokio::select! {
        biased;
        outcome = work => Some(outcome),
        () = silence => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_work_goes_on_for_as_long_as_its_store_responds() {
        for (responds_for, expected) in [(0, (None, 4)), (21, (None, 24)), (200, (Some(()), 100))] {
            let began = Instant::now();
            let responds = || async move { Ok(began.elapsed().as_secs() < responds_for) };
            let outcome = unless_silent(Duration::from_secs(4), responds, sleep(Duration::from_secs(100))).await;
            assert_eq!((outcome, began.elapsed().as_secs()), expected);
        }
    }
}
