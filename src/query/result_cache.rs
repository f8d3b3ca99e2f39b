//! A bounded cache of what single segments contribute to metric queries. It has no lock; scans reach it through [`ResultStore`].
//!
//! A key names the records of a segment and everything else that the result depends on, so no entry is ever invalidated. Late records
//! arrive in new segments, and compaction gives a segment new offsets. `scan::segment_results` builds the keys and the values.
//!
//! The least recently used entries are evicted, but none that was used within `RESULT_CACHE_PROTECTED`. A single large query therefore
//! cannot evict a dashboard's entries, and a dashboard that exceeds the capacity keeps hitting the part that fits.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use millpond_base::limits::{RESULT_CACHE_ENTRY_BYTES_MAX, RESULT_CACHE_PROTECTED};

/// The memory of an entry besides its value: its share of two maps whose nodes are two thirds full, and the value's reference counts.
const ENTRY_BYTES: usize = (2 * size_of::<ResultKey>() + size_of::<Entry>() + size_of::<u64>()) * 3 / 2 + 24;
/// The memory of a query besides its encoding.
const QUERY_BYTES: usize = 64;

/// A scan's access to the node's [`ResultCache`]. An implementation holds its lock only during a call.
pub trait ResultStore: Send + Sync + fmt::Debug {
    /// See [`ResultCache::get`].
    fn get(&self, key: &ResultKey) -> Option<Arc<[u8]>>;
    /// See [`ResultCache::offer`].
    fn offer(&self, key: ResultKey, value: &[u8]) -> bool;
}

/// Identifies the result of one query on one segment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResultKey {
    /// The segment's first and last offset, and half of the digest of its records.
    pub(crate) segment: [u64; 3],
    /// How many of the query's filters for hidden records apply to the segment.
    pub(crate) hiding: usize,
    /// The encoded shard, tenants, filters and query. It is not hashed, so that nobody can craft a query that collides with another's.
    pub(crate) query: Arc<[u8]>,
}

struct Entry {
    value: Arc<[u8]>,
    /// The entry's key in `by_use`.
    order: u64,
    used: Duration,
}

/// The cached results. Times count from any fixed moment.
pub struct ResultCache {
    entries: BTreeMap<ResultKey, Entry>,
    /// The keys, least recently used first.
    by_use: BTreeMap<u64, ResultKey>,
    /// The number of entries of each query. They share one copy of it.
    queries: BTreeMap<Arc<[u8]>, usize>,
    uses: u64,
    bytes: usize,
    capacity: usize,
}

impl fmt::Debug for ResultCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResultCache").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl ResultCache {
    /// Creates a cache that uses at most `capacity` bytes.
    pub fn new(capacity: usize) -> Self {
        let (entries, by_use, queries) = Default::default();
        Self { entries, by_use, queries, uses: 0, bytes: 0, capacity }
    }

    /// Returns an estimate of the memory used.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns a cached value, and marks it as the most recently used.
    pub fn get(&mut self, key: &ResultKey, now: Duration) -> Option<Arc<[u8]>> {
        let entry = self.entries.get_mut(key)?;
        self.uses += 1;
        let stored_key = self.by_use.remove(&entry.order)?;
        self.by_use.insert(self.uses, stored_key);
        (entry.order, entry.used) = (self.uses, now);
        Some(Arc::clone(&entry.value))
    }

    /// Stores a value in place of any other for the key. Returns false if it is too large or the cache cannot free enough memory.
    pub fn offer(&mut self, mut key: ResultKey, value: &[u8], now: Duration) -> bool {
        let (entry_bytes, query_bytes) = (ENTRY_BYTES + value.len(), QUERY_BYTES + key.query.len());
        if value.len() > RESULT_CACHE_ENTRY_BYTES_MAX || entry_bytes + query_bytes > self.capacity {
            return false;
        }
        self.remove(&key);
        while self.bytes + entry_bytes + query_bytes > self.capacity {
            let is_idle = |key: &&ResultKey| now.saturating_sub(self.entries[*key].used) >= RESULT_CACHE_PROTECTED;
            let Some(oldest) = self.by_use.values().next().filter(is_idle).cloned() else { return false };
            self.remove(&oldest);
        }
        match self.queries.get_key_value(&key.query) {
            Some((shared, _)) => key.query = Arc::clone(shared),
            None => self.bytes += query_bytes,
        }
        *self.queries.entry(Arc::clone(&key.query)).or_default() += 1;
        self.uses += 1;
        self.bytes += entry_bytes;
        self.by_use.insert(self.uses, key.clone());
        self.entries.insert(key, Entry { value: value.into(), order: self.uses, used: now });
        true
    }

    fn remove(&mut self, key: &ResultKey) {
        let Some(entry) = self.entries.remove(key) else { return };
        self.by_use.remove(&entry.order);
        self.bytes -= ENTRY_BYTES + entry.value.len();
        let count = self.queries.get_mut(&key.query).expect("every entry is counted under its query");
        *count -= 1;
        if *count == 0 {
            self.queries.remove(&key.query);
            self.bytes -= QUERY_BYTES + key.query.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(query: u8, segment: u64) -> ResultKey {
        ResultKey { segment: [segment; 3], hiding: 0, query: [query; 40].into() }
    }

    /// Looks up 100 segments as a scan does, and returns the number of hits.
    fn scan(cache: &mut ResultCache, query: u8, now: Duration) -> usize {
        let is_hit = |segment: &u64| {
            let is_hit = cache.get(&key(query, *segment), now).is_some();
            if !is_hit {
                cache.offer(key(query, *segment), &[0; 100], now);
            }
            is_hit
        };
        (0..100).filter(is_hit).count()
    }

    #[test]
    fn entries_in_use_stay_and_idle_ones_make_room() {
        let mut cache = ResultCache::new(60 * (ENTRY_BYTES + 100) + QUERY_BYTES * 4);
        let half = RESULT_CACHE_PROTECTED / 2;
        assert_eq!([0, 1].map(|at| scan(&mut cache, 1, half * at)), [0, 60]);
        assert_eq!([2, 1].map(|query| scan(&mut cache, query, half * 2)), [0, 60]);
        assert_eq!([4, 5].map(|at| scan(&mut cache, 2, half * at)), [0, 60]);
    }

    proptest! {
        #[test]
        fn the_cache_returns_the_latest_value_and_stays_within_its_capacity(
            offers in prop::collection::vec((0_u8..3, 0_u64..9, 0_usize..900, 0_u64..90), 0..80),
            capacity in 0_usize..6_000,
        ) {
            let (mut cache, mut latest, mut now) = (ResultCache::new(capacity), BTreeMap::new(), Duration::ZERO);
            for (query, segment, len, seconds) in offers {
                now += Duration::from_secs(seconds);
                let key = key(query, segment);
                if let Some(value) = cache.get(&key, now) {
                    prop_assert_eq!(value.len(), latest[&key]);
                }
                if cache.offer(key.clone(), &vec![0; len], now) {
                    latest.insert(key, len);
                }
                prop_assert!(cache.bytes() <= capacity);
            }
            latest.keys().for_each(|key| cache.remove(key));
            prop_assert_eq!((cache.bytes(), cache.by_use.len(), cache.queries.len()), (0, 0, 0));
        }
    }
}
