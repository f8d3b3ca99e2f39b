//! Shares the registry (the node's local key-value file) between actors. It is used by one worker thread at a time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_core::storage::registry::NodeMetadataFile;

/// A shared handle to the registry, the node's local key-value file. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SharedRegistry(Arc<Mutex<NodeMetadataFile>>);

impl SharedRegistry {
    pub fn new(registry: NodeMetadataFile) -> Self {
        Self(Arc::new(Mutex::new(registry)))
    }

    /// Blocks until the caller has exclusive access.
    pub fn lock(&self) -> MutexGuard<'_, NodeMetadataFile> {
        // Every change is its own transaction, so a panic in another holder leaves nothing half done.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
