//! The object store of the tier. Production uses a bucket or a directory, and the simulation one that delays and fails.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
pub use millpond_store::{StoreError, StoreErrorKind};

/// The result of a request. A request that fails or is dropped may still take effect, even much later.
pub type StoreFuture<T> = futures_util::future::BoxFuture<'static, Result<T, StoreError>>;

/// A store of immutable objects, whose names contain `/`. It encrypts them if the node has a key.
pub trait ObjectStore: Send + Sync + fmt::Debug {
    fn put(&self, name: String, bytes: Bytes) -> StoreFuture<()>;

    /// Returns exactly the requested bytes.
    fn get_range(&self, name: String, range: Range<u64>) -> StoreFuture<Bytes>;

    /// Succeeds if the object does not exist.
    fn delete(&self, name: String) -> StoreFuture<()>;

    /// Returns the names of all objects below a directory, relative to it.
    fn list(&self, dir: String) -> StoreFuture<Vec<String>>;
}

/// Opens object stores.
pub trait ObjectStores: Send + Sync + fmt::Debug {
    /// Opens the store at `url`. If `is_new`, the cluster has stored nothing there yet, so a missing directory is created.
    fn open(&self, url: String, is_new: bool) -> StoreFuture<Arc<dyn ObjectStore>>;
}
