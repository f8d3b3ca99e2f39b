//! The real object stores. Their requests run on threads of their own, so that encrypting and signing a segment delays no actor.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use millpond_store::{MasterKeyName, Profile, Store, StoreOptions};
use tokio::runtime::{Builder, Runtime};
use tokio::task::AbortHandle;

use crate::runtime::env::store::{ObjectStore, ObjectStores, StoreError, StoreErrorKind, StoreFuture};

/// The number of threads for requests. Each decrypts about 1 GB/s.
const THREADS: usize = 2;

/// Opens buckets and directories. The threads start with the first one.
#[derive(Debug, Default)]
pub struct SystemStores {
    options: StoreOptions,
    threads: Arc<StoreThreads>,
}

#[derive(Debug, Default)]
struct StoreThreads(OnceLock<Result<Runtime, StoreError>>);

impl Drop for StoreThreads {
    fn drop(&mut self) {
        // Dropping a runtime would wait for its threads, which a task may not do.
        self.0.take().into_iter().flatten().for_each(Runtime::shutdown_background);
    }
}

struct CancelOnDrop(AbortHandle);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn unavailable(why: impl std::fmt::Display) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, format!("cannot run a request to the object store: {why}"))
}

impl StoreThreads {
    fn run<T: Send + 'static>(
        self: &Arc<Self>,
        request: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> StoreFuture<T> {
        let threads = Arc::clone(self);
        Box::pin(async move {
            let start = || Builder::new_multi_thread().worker_threads(THREADS).thread_name("tier").enable_all().build();
            let task =
                threads.0.get_or_init(|| start().map_err(unavailable)).as_ref().map_err(Clone::clone)?.spawn(request);
            let _cancel = CancelOnDrop(task.abort_handle());
            task.await.map_err(unavailable)?
        })
    }
}

impl SystemStores {
    pub fn new(key_file: Option<PathBuf>, data_dir: PathBuf) -> Self {
        let options = StoreOptions { key_file, data_dir: Some(data_dir), ..StoreOptions::default() };
        Self { options, threads: Arc::default() }
    }
}

impl ObjectStores for SystemStores {
    fn open(&self, url: String, is_new: bool) -> StoreFuture<Arc<dyn ObjectStore>> {
        let options = StoreOptions { create_dir: is_new, profile: Profile::Tier, ..self.options.clone() };
        let threads = Arc::clone(&self.threads);
        self.threads.run(async move {
            // A network file system may block for long.
            let store =
                tokio::task::spawn_blocking(move || Store::open(&url, options)).await.map_err(unavailable)??;
            Ok(Arc::new(SystemStore { store, threads }) as _)
        })
    }
}

#[derive(Debug)]
struct SystemStore {
    store: Store,
    threads: Arc<StoreThreads>,
}

impl ObjectStore for SystemStore {
    fn get(&self, name: String) -> StoreFuture<Bytes> {
        self.threads.run(ObjectStore::get(&self.store, name))
    }

    fn put(&self, name: String, bytes: Bytes) -> StoreFuture<()> {
        // A node with a key makes its tier encrypted.
        let store = self.store.clone();
        self.threads.run(async move { store.put(&name, bytes).await })
    }

    fn put_without_enabling_encryption(&self, name: String, bytes: Bytes) -> StoreFuture<()> {
        let store = self.store.clone();
        self.threads.run(async move { store.put_without_enabling_encryption(&name, bytes).await })
    }

    fn get_range(&self, name: String, range: Range<u64>) -> StoreFuture<Bytes> {
        self.threads.run(ObjectStore::get_range(&self.store, name, range))
    }

    fn delete(&self, name: String) -> StoreFuture<()> {
        self.threads.run(ObjectStore::delete(&self.store, name))
    }

    fn list_sizes(&self, dir: String) -> StoreFuture<Vec<(String, u64)>> {
        self.threads.run(ObjectStore::list_sizes(&self.store, dir))
    }

    fn has_any(&self, dir: String) -> StoreFuture<bool> {
        self.threads.run(ObjectStore::has_any(&self.store, dir))
    }

    fn responds(&self) -> StoreFuture<bool> {
        self.threads.run(ObjectStore::responds(&self.store))
    }

    fn check_keys(&self) -> StoreFuture<Vec<MasterKeyName>> {
        self.threads.run(ObjectStore::check_keys(&self.store))
    }

    fn verify_keys(&self) -> StoreFuture<usize> {
        self.threads.run(ObjectStore::verify_keys(&self.store))
    }
}
