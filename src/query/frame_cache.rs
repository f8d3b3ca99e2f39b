//! A bounded cache of decompressed frames, which the queries of a node share. It has no lock; scans reach it through [`FrameStore`].
//!
//! While there is room, every frame is admitted. After that, admission is by reuse distance, as in LIRS. The cache remembers when it last
//! missed a frame. If another query misses that frame again, it may evict the least recently used frames, but only those that have not
//! been used since the earlier miss. As a result:
//!
//! - A scan that runs once evicts nothing.
//! - A repeated scan that exceeds the capacity keeps hitting the part that fits, where plain LRU would never hit.
//! - A new working set replaces an unused one on its second run. This also removes the frames of deleted segments.
//!
//! Time is a count of accesses, so the same calls always give the same results.

#[cfg(test)]
mod tests;

use std::fmt;

use bytes::Bytes;
use millpond_base::limits::{FRAME_CACHE_BYTES_PER_SLOT, FRAME_CACHE_SLOTS_MAX};
use millpond_storage::segment::Segment;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::scheduler::QueryId;

/// The number of misses that one set of the history remembers.
const WAYS: usize = 4;
/// The number of slots per set of the history. It remembers twice as many misses as the cache can hold frames.
const SLOTS_PER_SET: usize = WAYS / 2;
/// The memory that the tables need for each slot.
const SLOT_BYTES: usize = size_of::<Slot>() + size_of::<u32>() + size_of::<[Miss; WAYS]>() / SLOTS_PER_SET;
/// The memory for the reference count of a shared buffer.
const SHARED_BUFFER_BYTES: usize = 32;
/// The slot that holds no frame. It ends every chain, and joins both ends of the recency list.
const SENTINEL: u32 = 0;

/// One query's access to the node's [`FrameCache`]. An implementation holds its lock only during a call.
pub trait FrameStore: Send + Sync + fmt::Debug {
    /// See [`FrameCache::get`].
    fn get(&self, key: &FrameKey) -> Option<Bytes>;
    /// See [`FrameCache::offer`].
    fn offer(&self, key: &FrameKey, frame: &Bytes);
}

/// Identifies a frame by the content of its file. A path or an offset range would not do, because a repair can replace a segment with a
/// different encoding of the same records. A key does not keep the file open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameKey {
    /// Half of the file's hash, according to the snapshot.
    file: u64,
    /// The block's checksum. Unlike the file's hash, it is read from the file that is open.
    block: u64,
    at: u64,
}

impl FrameKey {
    /// Returns the key of the frame at byte `at` of a segment's block.
    pub fn new(segment: &Segment, block: usize, at: usize) -> Self {
        Self { file: segment.meta().hash as u64, block: segment.blocks()[block].checksum(), at: at as u64 }
    }

    fn hash(&self) -> u64 {
        xxh3_64_with_seed(&self.at.to_le_bytes(), self.file ^ self.block)
    }
}

/// A cached frame, with its links to other slots.
#[derive(Default)]
struct Slot {
    key: FrameKey,
    frame: Bytes,
    /// The time of the last use.
    used: u64,
    older: u32,
    newer: u32,
    /// The next slot in the same hash bucket, or in the free list.
    next: u32,
}

/// The latest miss of a frame that is not cached. A false match of the fingerprint only admits a frame too early.
#[derive(Clone, Copy, Default)]
struct Miss {
    fingerprint: u32,
    /// The low bits of the query's id.
    query: u32,
    /// Zero if the entry is unused.
    time: u64,
}

/// The cached frames and the history of misses. All tables have a fixed size, which counts towards the capacity.
pub struct FrameCache {
    slots: Vec<Slot>,
    /// The first slot of each hash chain. There is one bucket per slot.
    buckets: Box<[u32]>,
    /// The first slot of the free list.
    free: u32,
    history: Box<[[Miss; WAYS]]>,
    /// The capacity that the tables leave for frames.
    frame_bytes_max: usize,
    frame_bytes: usize,
    time: u64,
}

impl fmt::Debug for FrameCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameCache").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

/// Returns the memory that a frame occupies. The allocator has four size classes per doubling.
fn cost(frame: &Bytes) -> usize {
    frame.len().next_multiple_of((frame.len().next_power_of_two() / 8).max(16)) + SHARED_BUFFER_BYTES
}

/// Maps a hash to `0..len` by its high bits. Returns 0 if `len` is 0.
fn index_of(hash: u64, len: usize) -> usize {
    (((hash >> 32) * len as u64) >> 32) as usize
}

impl FrameCache {
    /// Creates a cache that uses at most `capacity` bytes. With a few kilobytes or less, it holds nothing.
    pub fn new(capacity: usize) -> Self {
        let sets = (capacity / FRAME_CACHE_BYTES_PER_SLOT).min(FRAME_CACHE_SLOTS_MAX) / SLOTS_PER_SET;
        let count = sets * SLOTS_PER_SET;
        let mut slots = Vec::with_capacity(count);
        slots.push(Slot::default());
        Self {
            slots,
            buckets: vec![SENTINEL; count].into(),
            free: SENTINEL,
            history: vec![[Miss::default(); WAYS]; sets].into(),
            frame_bytes_max: if count == 0 { 0 } else { capacity - count * SLOT_BYTES },
            frame_bytes: 0,
            time: 0,
        }
    }

    /// Returns the memory used by the frames and the tables.
    pub fn bytes(&self) -> usize {
        self.frame_bytes + self.buckets.len() * SLOT_BYTES
    }

    /// Returns a cached frame, and marks it as the most recently used.
    pub fn get(&mut self, key: &FrameKey) -> Option<Bytes> {
        let at = self.find(key)?;
        self.unlink(at);
        self.link_as_newest(at);
        Some(self.slot(at).frame.clone())
    }

    /// Offers a frame that `query` has loaded and verified after a miss. `frame` must not be a slice of a larger buffer, because only its
    /// length is counted.
    pub fn offer(&mut self, key: &FrameKey, frame: &Bytes, query: QueryId) {
        let cost = cost(frame);
        // Another scan may have loaded the same frame in the meantime.
        if cost > self.frame_bytes_max || self.find(key).is_some() {
            return;
        }
        if !self.has_room(cost) {
            let missed = self.record_miss(key, query);
            while !self.has_room(cost) {
                let oldest = self.slot(SENTINEL).newer;
                if self.slot(oldest).used > missed {
                    return;
                }
                self.evict(oldest);
            }
        }
        self.insert(key, frame);
    }

    fn has_room(&self, cost: usize) -> bool {
        let has_slot = self.free != SENTINEL || self.slots.len() < self.buckets.len();
        has_slot && self.frame_bytes + cost <= self.frame_bytes_max
    }

    /// Records a miss. Returns the time of the frame's previous miss, or 0 if none is known. A miss of the same query does not count,
    /// because a scan that pauses reads its block again.
    fn record_miss(&mut self, key: &FrameKey, query: QueryId) -> u64 {
        self.time += 1;
        let hash = key.hash();
        let miss = Miss { fingerprint: hash as u32, query: query.0 as u32, time: self.time };
        let oldest_use = self.slot(self.slot(SENTINEL).newer).used;
        let set = &mut self.history[index_of(hash, self.history.len())];
        if let Some(known) = set.iter_mut().find(|known| known.fingerprint == miss.fingerprint) {
            let previous = std::mem::replace(known, miss);
            return if previous.query == miss.query { 0 } else { previous.time };
        }
        // A miss from before the oldest frame's last use can evict nothing. If there is none, an arbitrary one is forgotten: always taking
        // the oldest would forget every miss of a large repeated scan before it recurs.
        let arbitrary = || index_of(xxh3_64_with_seed(&miss.time.to_le_bytes(), hash), WAYS);
        set[set.iter().position(|known| known.time < oldest_use).unwrap_or_else(arbitrary)] = miss;
        0
    }

    fn find(&self, key: &FrameKey) -> Option<u32> {
        let mut at = *self.buckets.get(self.bucket_of(key))?;
        while at != SENTINEL {
            if self.slot(at).key == *key {
                return Some(at);
            }
            at = self.slot(at).next;
        }
        None
    }

    fn insert(&mut self, key: &FrameKey, frame: &Bytes) {
        if self.free == SENTINEL {
            self.free = u32::try_from(self.slots.len()).expect("the number of slots is limited");
            self.slots.push(Slot::default());
        }
        let (at, bucket) = (self.free, self.bucket_of(key));
        self.free = self.slot(at).next;
        let next = std::mem::replace(&mut self.buckets[bucket], at);
        *self.slot_mut(at) = Slot { key: *key, frame: frame.clone(), next, ..Slot::default() };
        self.link_as_newest(at);
        self.frame_bytes += cost(frame);
    }

    fn evict(&mut self, at: u32) {
        assert_ne!(at, SENTINEL, "an empty cache has room for any frame that fits its capacity");
        self.unlink(at);
        let freed = Slot { next: self.free, ..Slot::default() };
        let Slot { key, frame, next, .. } = std::mem::replace(self.slot_mut(at), freed);
        self.free = at;
        self.frame_bytes -= cost(&frame);
        let bucket = self.bucket_of(&key);
        let mut link = &mut self.buckets[bucket];
        while *link != at {
            let before = *link as usize;
            link = &mut self.slots[before].next;
        }
        *link = next;
    }

    fn unlink(&mut self, at: u32) {
        let Slot { older, newer, .. } = *self.slot(at);
        self.slot_mut(older).newer = newer;
        self.slot_mut(newer).older = older;
    }

    fn link_as_newest(&mut self, at: u32) {
        self.time += 1;
        let (newest, now) = (std::mem::replace(&mut self.slot_mut(SENTINEL).older, at), self.time);
        self.slot_mut(newest).newer = at;
        let slot = self.slot_mut(at);
        (slot.older, slot.newer, slot.used) = (newest, SENTINEL, now);
    }

    fn bucket_of(&self, key: &FrameKey) -> usize {
        index_of(key.hash(), self.buckets.len())
    }

    fn slot(&self, at: u32) -> &Slot {
        &self.slots[at as usize]
    }

    fn slot_mut(&mut self, at: u32) -> &mut Slot {
        &mut self.slots[at as usize]
    }
}
