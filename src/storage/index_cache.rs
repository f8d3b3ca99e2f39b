//! A node's cache of segment and bundle indexes. They are loaded on demand, so memory does not grow with the stored history.
//!
//! A cached value lives in a [`CacheSlot`] of the handle that it belongs to. Replacing the handle therefore invalidates the value, and no
//! key can go stale. The cache evicts the oldest value that was not used since it last looked (the CLOCK algorithm). A scan that is reading
//! a value keeps it alive beyond its eviction.
//!
//! Thousands of indexes list the same streams, so the labels of each stream are stored and counted once.

#![expect(clippy::disallowed_types, reason = "scans on several threads share the cache, which affects no result")]

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use millpond_base::record::Stream;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The memory counted for a cached value in addition to its contents: its slot, allocations and open file.
const VALUE_OVERHEAD_BYTES: usize = 768;
/// The memory counted for a stream in addition to its text: its allocations and its entry in the table of shared streams.
const STREAM_OVERHEAD_BYTES: usize = 192;
/// The memory counted for a label in addition to its text.
const LABEL_OVERHEAD_BYTES: usize = 16;

/// The cache of one node. Cheap to clone.
#[derive(Clone)]
pub struct IndexCache(Arc<CacheState>);

struct CacheState {
    capacity: u64,
    used: AtomicU64,
    loads: AtomicU64,
    queue: Mutex<EvictionQueue>,
    /// The streams of the cached values by hash, each with the number of its uses.
    streams: Mutex<BTreeMap<u64, (Stream, usize)>>,
}

#[derive(Default)]
struct EvictionQueue {
    slots: VecDeque<Weak<dyn Evictable>>,
    /// The length at which the entries of dropped slots are removed.
    purge_at: usize,
}

/// Holds a value while it is cached.
pub(crate) struct CacheSlot<T> {
    held: Mutex<Option<(Arc<T>, CacheCharge)>>,
    is_used: AtomicBool,
}

/// The memory counted for one cached value. Dropping it returns the memory to the cache.
pub(crate) struct CacheCharge {
    cache: IndexCache,
    bytes: u64,
    /// The hashes of the shared streams that the value uses.
    streams: Vec<u64>,
}

trait Evictable: Send + Sync {
    /// Drops the value unless it was used since the last call, and returns whether the slot is now empty.
    fn evict_if_idle(&self) -> bool;
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn stream_bytes(stream: &Stream) -> u64 {
    let labels = stream.labels.raw_bytes() + LABEL_OVERHEAD_BYTES * stream.labels.len();
    (stream.tenant.len() + labels + STREAM_OVERHEAD_BYTES) as u64
}

impl IndexCache {
    /// Creates a cache of `capacity` bytes.
    pub fn new(capacity: u64) -> Self {
        let (used, loads, queue, streams) = Default::default();
        Self(Arc::new(CacheState { capacity, used, loads, queue, streams }))
    }

    pub fn capacity(&self) -> u64 {
        self.0.capacity
    }

    /// Returns the bytes that the cached values take.
    pub fn used(&self) -> u64 {
        self.0.used.load(Ordering::Relaxed)
    }

    /// Returns the number of values that were loaded because they were not cached.
    pub fn loads(&self) -> u64 {
        self.0.loads.load(Ordering::Relaxed)
    }

    /// Returns the value in `slot`, after loading it if necessary. `load` counts the value's memory in the charge that it is given.
    pub(crate) fn get_or_load<T: Send + Sync + 'static, E>(
        &self,
        slot: &Arc<CacheSlot<T>>,
        load: impl FnOnce(&mut CacheCharge) -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        // The slot stays locked during the load, so that concurrent queries load a value once.
        let mut held = locked(&slot.held);
        if let Some((value, _)) = &*held {
            slot.is_used.store(true, Ordering::Relaxed);
            return Ok(Arc::clone(value));
        }
        let mut charge = CacheCharge { cache: self.clone(), bytes: 0, streams: Vec::new() };
        charge.add(VALUE_OVERHEAD_BYTES);
        let value = Arc::new(load(&mut charge)?);
        *held = Some((Arc::clone(&value), charge));
        drop(held);
        self.0.loads.fetch_add(1, Ordering::Relaxed);
        self.enqueue(Arc::downgrade(slot) as Weak<dyn Evictable>);
        self.evict();
        Ok(value)
    }

    fn enqueue(&self, slot: Weak<dyn Evictable>) {
        let mut queue = locked(&self.0.queue);
        if queue.slots.len() >= queue.purge_at {
            queue.slots.retain(|slot| slot.strong_count() > 0);
            queue.purge_at = 2 * queue.slots.len() + 1;
        }
        queue.slots.push_back(slot);
    }

    /// Evicts values until the rest fit. Two passes suffice unless other threads keep using them.
    fn evict(&self) {
        let visits = 2 * locked(&self.0.queue).slots.len();
        for _ in (0..visits).take_while(|_| self.used() > self.capacity()) {
            let Some(oldest) = locked(&self.0.queue).slots.pop_front() else { return };
            if oldest.upgrade().is_some_and(|slot| !slot.evict_if_idle()) {
                self.enqueue(oldest);
            }
        }
    }
}

impl fmt::Debug for IndexCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexCache").field("capacity", &self.capacity()).field("used", &self.used()).finish()
    }
}

impl<T> CacheSlot<T> {
    pub(crate) fn is_loaded(&self) -> bool {
        locked(&self.held).is_some()
    }
}

impl<T> Default for CacheSlot<T> {
    fn default() -> Self {
        Self { held: Mutex::new(None), is_used: AtomicBool::new(false) }
    }
}

impl<T> fmt::Debug for CacheSlot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CacheSlot")
    }
}

impl<T: Send + Sync> Evictable for CacheSlot<T> {
    fn evict_if_idle(&self) -> bool {
        let is_idle = !self.is_used.swap(false, Ordering::Relaxed);
        if is_idle {
            let evicted = locked(&self.held).take();
            drop(evicted);
        }
        is_idle
    }
}

impl CacheCharge {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.cache.0.used.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Replaces streams with the equal ones that the cache already holds, and counts the others.
    pub(crate) fn share<'s>(&mut self, streams: impl ExactSizeIterator<Item = &'s mut Stream>) {
        self.add(streams.len() * size_of::<u64>());
        self.streams.reserve_exact(streams.len());
        let state = &self.cache.0;
        let mut shared = locked(&state.streams);
        for stream in streams {
            let hash = xxh3_64_with_seed(stream.tenant.as_bytes(), stream.labels.hash());
            let (known, uses) = shared.entry(hash).or_insert_with(|| {
                state.used.fetch_add(stream_bytes(stream), Ordering::Relaxed);
                (stream.clone(), 0)
            });
            if known == stream {
                *uses += 1;
                stream.clone_from(known);
                self.streams.push(hash);
            } else {
                self.bytes += stream_bytes(stream);
                state.used.fetch_add(stream_bytes(stream), Ordering::Relaxed);
            }
        }
    }
}

impl Drop for CacheCharge {
    fn drop(&mut self) {
        let (mut shared, mut freed) = (locked(&self.cache.0.streams), self.bytes);
        for hash in &self.streams {
            let Some((stream, uses)) = shared.get_mut(hash) else { continue };
            *uses -= 1;
            if *uses == 0 {
                freed += stream_bytes(stream);
                shared.remove(hash);
            }
        }
        self.cache.0.used.fetch_sub(freed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use millpond_base::label::Labels;

    use super::*;

    type Slot = Arc<CacheSlot<Stream>>;

    fn get(cache: &IndexCache, slot: &Slot, pod: usize) -> Arc<Stream> {
        let load = |charge: &mut CacheCharge| {
            let mut stream = Stream { tenant: "t".into(), labels: Labels::new([("pod", pod.to_string())]) };
            charge.share([&mut stream].into_iter());
            Ok::<_, ()>(stream)
        };
        cache.get_or_load(slot, load).unwrap()
    }

    #[test]
    fn the_cache_stays_within_its_capacity_and_keeps_what_is_used() {
        let (cache, hot) = (IndexCache::new(10_000), Slot::default());
        let cold: Vec<Slot> = (0..100).map(|_| Slot::default()).collect();
        for (pod, slot) in cold.iter().enumerate() {
            get(&cache, &hot, 1_000);
            get(&cache, slot, pod);
            assert!(cache.used() <= 10_000);
        }
        assert_eq!(cache.loads(), 101);
        get(&cache, &cold[0], 0);
        assert_eq!(cache.loads(), 102);
    }

    #[test]
    fn equal_streams_are_stored_once_and_freed_with_their_last_user() {
        let (cache, one, other) = (IndexCache::new(u64::MAX), Slot::default(), Slot::default());
        let first = get(&cache, &one, 7);
        let alone = cache.used();
        assert_eq!(get(&cache, &other, 7).address(), first.address());
        assert_eq!(cache.used(), 2 * alone - stream_bytes(&first));
        drop(one);
        assert_eq!(cache.used(), alone);
        drop(other);
        assert_eq!(cache.used(), 0);
    }

    #[test]
    fn dropped_slots_do_not_accumulate() {
        let cache = IndexCache::new(u64::MAX);
        (0..1_000).for_each(|pod| drop(get(&cache, &Slot::default(), pod)));
        assert!(locked(&cache.0.queue).slots.len() < 4);
    }
}
