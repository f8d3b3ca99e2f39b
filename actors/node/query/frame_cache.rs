//! Shares the node's cache of decompressed frames between the worker threads of all queries.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millpond_core::query::frame_cache::{FrameCache, FrameKey, FrameStore};
use millpond_core::query::scheduler::QueryId;
use prometheus_client::metrics::counter::Counter;

use super::metrics::QueryMetrics;
use crate::context::NodeContext;
use crate::context::memory::MemoryReservation;

/// The node's frame cache. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct SharedFrameCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The cache, and the reservation that reports its size.
    cache: Mutex<(FrameCache, MemoryReservation)>,
    hits: Counter,
    misses: Counter,
}

/// The frame cache as one query uses it.
#[derive(Debug)]
struct QueryFrames {
    shared: Arc<Shared>,
    query: QueryId,
}

impl SharedFrameCache {
    /// Creates a cache with the capacity of the node's memory pool for frames.
    pub(super) fn new(context: &NodeContext) -> Self {
        let (pool, metrics) = (&context.memory.frames, context.metrics.of::<QueryMetrics>());
        let cache = FrameCache::new(usize::try_from(pool.planned()).unwrap_or(usize::MAX));
        let mut reservation = pool.empty_reservation();
        reservation.force_resize(cache.bytes() as u64);
        let (hits, misses) = (metrics.frame_cache_hits.clone(), metrics.frame_cache_misses.clone());
        Self(Arc::new(Shared { cache: Mutex::new((cache, reservation)), hits, misses }))
    }

    pub(super) fn for_query(&self, query: QueryId) -> Arc<dyn FrameStore> {
        Arc::new(QueryFrames { shared: Arc::clone(&self.0), query })
    }
}

impl QueryFrames {
    fn lock(&self) -> MutexGuard<'_, (FrameCache, MemoryReservation)> {
        // A key and its frame are stored together, so even after a panic no key returns other bytes.
        self.shared.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FrameStore for QueryFrames {
    fn get(&self, key: &FrameKey) -> Option<Bytes> {
        let frame = self.lock().0.get(key);
        if frame.is_some() { &self.shared.hits } else { &self.shared.misses }.inc();
        frame
    }

    fn offer(&self, key: &FrameKey, frame: &Bytes) {
        let (cache, reservation) = &mut *self.lock();
        cache.offer(key, frame, self.query);
        reservation.force_resize(cache.bytes() as u64);
    }
}
