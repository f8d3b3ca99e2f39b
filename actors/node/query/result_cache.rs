//! Shares the node's cache of per-segment results between the worker threads of all queries.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_core::query::result_cache::{ResultCache, ResultKey, ResultStore};
use tokio::time::Instant;

use crate::context::memory::{MemoryPool, MemoryReservation};

/// The node's result cache.
#[derive(Debug)]
pub(super) struct SharedResultCache {
    /// The cache, and the reservation that reports its size.
    cache: Mutex<(ResultCache, MemoryReservation)>,
    created: Instant,
}

impl SharedResultCache {
    /// Creates a cache with the capacity of `pool`, or none if that is zero.
    pub(super) fn create(pool: &MemoryPool) -> Option<Arc<dyn ResultStore>> {
        let capacity = usize::try_from(pool.planned()).unwrap_or(usize::MAX);
        let cache = Mutex::new((ResultCache::new(capacity), pool.empty_reservation()));
        (capacity > 0).then(|| Arc::new(Self { cache, created: Instant::now() }) as _)
    }

    fn lock(&self) -> MutexGuard<'_, (ResultCache, MemoryReservation)> {
        // A key and its value are stored together, so even after a panic no key returns another's value.
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResultStore for SharedResultCache {
    fn get(&self, key: &ResultKey) -> Option<Arc<[u8]>> {
        self.lock().0.get(key, self.created.elapsed())
    }

    fn offer(&self, key: ResultKey, value: &[u8]) -> bool {
        let (cache, reservation) = &mut *self.lock();
        let is_stored = cache.offer(key, value, self.created.elapsed());
        reservation.force_resize(cache.bytes() as u64);
        is_stored
    }
}
