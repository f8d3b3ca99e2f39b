//! The idempotency keys: a record of which request parts are stored, oldest first.
//!
//! The keys are an append-only list, in immutable chunks that snapshots share, with a hash table as index. Each part of a request has its
//! own entry, and the limit counts parts. An entry has the same 44 little-endian bytes in memory and on disk: `u128 key, u64 body hash, u32
//! part, u64 first offset, u64 shard time in milliseconds`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::id::IdempotencyKey;
use millpond_base::limits::{KEYS_PER_CHUNK, SNAPSHOT_VALUE_BYTES_MAX};
use millpond_base::mutant;

use super::ShardError;
use super::command::field;

const ENTRY_BYTES: usize = 44;

/// Records that one batch of a request was stored under an idempotency key, so that a retry can be recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IdempotencyKeyEntry {
    pub(super) key: IdempotencyKey,
    pub(super) body: u64,
    pub(super) part: u32,
    pub(super) first: u64,
    pub(super) time: u64,
}

impl IdempotencyKeyEntry {
    fn read(stored: &[u8; ENTRY_BYTES]) -> Self {
        Self {
            key: IdempotencyKey(u128::from_le_bytes(field(stored, 0))),
            body: u64::from_le_bytes(field(stored, 16)),
            part: u32::from_le_bytes(field(stored, 24)),
            first: u64::from_le_bytes(field(stored, 28)),
            time: u64::from_le_bytes(field(stored, 36)),
        }
    }

    fn stored(&self) -> [u8; ENTRY_BYTES] {
        let mut stored = [0; ENTRY_BYTES];
        stored[..16].copy_from_slice(&self.key.0.to_le_bytes());
        stored[16..24].copy_from_slice(&self.body.to_le_bytes());
        stored[24..28].copy_from_slice(&self.part.to_le_bytes());
        stored[28..36].copy_from_slice(&self.first.to_le_bytes());
        stored[36..].copy_from_slice(&self.time.to_le_bytes());
        stored
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct IdempotencyKeys {
    list: IdempotencyKeyList,
    /// The number of idempotency keys evicted so far, which is also the sequence number of the oldest remaining one.
    evicted: u64,
    table: IdempotencyKeyIndex,
}

/// A shard's idempotency key entries, oldest first. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct IdempotencyKeyList {
    /// Full chunks of `KEYS_PER_CHUNK` entries.
    frozen: VecDeque<Arc<[[u8; ENTRY_BYTES]]>>,
    open: Vec<[u8; ENTRY_BYTES]>,
    /// The number of evicted entries at the start of the first chunk.
    skip: usize,
}

impl IdempotencyKeyList {
    fn len(&self) -> usize {
        self.frozen.len() * KEYS_PER_CHUNK + self.open.len() - self.skip
    }

    fn get(&self, at: usize) -> Option<IdempotencyKeyEntry> {
        let at = at + self.skip;
        let stored = match self.frozen.get(at / KEYS_PER_CHUNK) {
            Some(chunk) => chunk.get(at % KEYS_PER_CHUNK),
            None => self.open.get(at - self.frozen.len() * KEYS_PER_CHUNK),
        };
        stored.map(IdempotencyKeyEntry::read)
    }

    fn push(&mut self, entry: &IdempotencyKeyEntry) {
        self.open.push(entry.stored());
        if self.open.len() == KEYS_PER_CHUNK {
            self.frozen.push_back(self.open.as_slice().into());
            self.open.clear();
        }
    }

    fn drop_oldest(&mut self) {
        self.skip += 1;
        if self.frozen.is_empty() && self.skip == self.open.len() {
            self.open.clear();
            self.skip = 0;
        } else if self.skip == KEYS_PER_CHUNK {
            self.frozen.pop_front();
            self.skip = 0;
        }
    }

    /// Encodes the entries in pieces of at most `SNAPSHOT_VALUE_BYTES_MAX` bytes.
    pub(super) fn encode(&self) -> Vec<Bytes> {
        let per_piece = SNAPSHOT_VALUE_BYTES_MAX / ENTRY_BYTES;
        let mut pieces = Vec::with_capacity(self.len().div_ceil(per_piece));
        let mut piece = Vec::new();
        let all = self.frozen.iter().flat_map(|chunk| chunk.iter()).chain(&self.open).skip(self.skip);
        for stored in all {
            if piece.len() == per_piece * ENTRY_BYTES {
                pieces.push(Bytes::from(std::mem::take(&mut piece)));
            }
            piece.extend_from_slice(stored);
        }
        if !piece.is_empty() {
            pieces.push(piece.into());
        }
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        assert_eq!(bytes, self.len() * ENTRY_BYTES, "a snapshot must contain every idempotency key");
        pieces
    }
}

/// A hash table with linear probing that indexes the list of idempotency keys. A slot holds an entry's sequence number plus 1, or 0 if it
/// is empty. A map that stored the keys would use five times as much memory.
#[derive(Clone, Debug, Default)]
struct IdempotencyKeyIndex {
    /// The length is a power of two, and at most three quarters of the slots are used.
    slots: Vec<u32>,
    taken: usize,
}

/// The sequence numbers of idempotency keys wrap around at this value in the hash table. It is far above the key limit.
const SEQUENCE_MODULUS: u64 = 1 << 31;

fn number(sequence: u64) -> u32 {
    u32::try_from(sequence % SEQUENCE_MODULUS).expect("the value is below 2^31") + 1
}

/// Hashes a key to choose its first slot. Most keys are already hashes, but a restore request supplies its own key, which may be any
/// number.
fn hash(key: IdempotencyKey) -> usize {
    let folded = (key.0 ^ (key.0 >> 64)) as u64;
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
}

impl IdempotencyKeyIndex {
    fn next(&self, at: usize) -> usize {
        (at + 1) & (self.slots.len() - 1)
    }

    /// Returns the number of probe steps from one slot to another.
    fn distance(&self, from: usize, to: usize) -> usize {
        to.wrapping_sub(from) & (self.slots.len() - 1)
    }

    fn insert(&mut self, key: IdempotencyKey, sequence: u64) {
        let mut at = hash(key) & (self.slots.len() - 1);
        while self.slots[at] != 0 {
            at = self.next(at);
        }
        self.slots[at] = number(sequence);
        self.taken += 1;
    }
}

impl IdempotencyKeys {
    pub(super) fn decode(pieces: &[Bytes]) -> Result<Self, ShardError> {
        let malformed = ShardError::Snapshot { part: "idempotency keys" };
        let mut keys = Self::default();
        for piece in pieces {
            let (stored, []) = piece.as_chunks::<ENTRY_BYTES>() else { return Err(malformed) };
            for entry in stored.iter().map(IdempotencyKeyEntry::read) {
                if keys.get(entry.key, entry.part).is_some() {
                    return Err(malformed);
                }
                keys.append(&entry);
            }
        }
        Ok(keys)
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// Returns the time of the oldest key, if earlier ones may have been evicted for lack of room. A snapshot does not record evictions.
    pub(super) fn complete_since(&self) -> Option<u64> {
        let oldest = self.list.get(0).filter(|oldest| oldest.first > 0)?;
        (self.evicted > 0 || self.len() >= KEYS_PER_CHUNK / 8).then_some(oldest.time)
    }

    /// Returns the memory use in bytes, including chunks shared with a snapshot.
    pub(super) fn memory(&self) -> u64 {
        let held = self.list.frozen.len() * KEYS_PER_CHUNK + self.list.open.capacity();
        (held * ENTRY_BYTES + self.table.slots.len() * size_of::<u32>()) as u64
    }

    /// Returns the hash of the request body that an idempotency key was used with, or `None` if the key is unknown.
    pub(super) fn body(&self, key: IdempotencyKey) -> Option<u64> {
        self.any_part(key).map(|known| known.body)
    }

    pub(super) fn any_part(&self, key: IdempotencyKey) -> Option<IdempotencyKeyEntry> {
        self.find(|known| known.key == key, key).map(|(_, known)| known)
    }

    pub(super) fn get(&self, key: IdempotencyKey, part: u32) -> Option<IdempotencyKeyEntry> {
        self.find(|known| known.key == key && known.part == part, key).map(|(_, known)| known)
    }

    /// Searches the hash table from `key`'s first slot, and returns the first slot and idempotency key entry that `fits` accepts.
    fn find(
        &self,
        fits: impl Fn(&IdempotencyKeyEntry) -> bool,
        key: IdempotencyKey,
    ) -> Option<(usize, IdempotencyKeyEntry)> {
        let mut at = hash(key) & self.table.slots.len().checked_sub(1)?;
        while self.table.slots[at] != 0 {
            let known = self.entry(at);
            if fits(&known) {
                return Some((at, known));
            }
            at = self.table.next(at);
        }
        None
    }

    /// Returns the idempotency key entry that the occupied hash table slot `at` refers to.
    fn entry(&self, at: usize) -> IdempotencyKeyEntry {
        let behind = (u64::from(self.table.slots[at] - 1) + SEQUENCE_MODULUS - self.evicted % SEQUENCE_MODULUS)
            % SEQUENCE_MODULUS;
        let known = usize::try_from(behind).ok().and_then(|behind| self.list.get(behind));
        known.expect("every table slot refers to a list entry")
    }

    /// Adds the idempotency key entry of a newly stored batch, then evicts the oldest entries until at most `bound` remain.
    pub(super) fn insert(&mut self, entry: &IdempotencyKeyEntry, bound: usize) {
        let is_new = self.get(entry.key, entry.part).is_none() || mutant!(KeyWithoutPart);
        assert!(is_new, "part {} of a request was stored twice", entry.part);
        self.append(entry);
        self.keep(bound);
    }

    /// Evicts the oldest idempotency keys until at most `bound` remain.
    pub(super) fn keep(&mut self, bound: usize) {
        while self.len() > bound {
            self.evict_oldest();
        }
    }

    fn append(&mut self, entry: &IdempotencyKeyEntry) {
        let sequence = self.evicted + self.list.len() as u64;
        if (self.table.taken + 1) * 4 > self.table.slots.len() * 3 {
            self.rebuild_table();
        }
        self.list.push(entry);
        self.table.insert(entry.key, sequence);
        assert_eq!(self.table.taken, self.list.len(), "the key table and the key list differ after an insert");
    }

    /// Rebuilds the hash table of idempotency keys with at least twice as many slots as entries.
    fn rebuild_table(&mut self) {
        let slots = (self.len() * 2 + 8).next_power_of_two();
        self.table = IdempotencyKeyIndex { slots: vec![0; slots], taken: 0 };
        for at in 0..self.len() {
            let known = self.list.get(at).expect("the index is below the length");
            self.table.insert(known.key, self.evicted + at as u64);
        }
    }

    /// Evicts the idempotency keys stored before `time`, in milliseconds since the Unix epoch by the leader's clock.
    pub(super) fn evict_before(&mut self, time: u64) {
        while self.list.get(0).is_some_and(|oldest| oldest.time < time) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let Some(oldest) = self.list.get(0) else { return };
        let (at, _) = self.find(|known| *known == oldest, oldest.key).expect("every list entry is in the table");
        self.remove_slot(at);
        self.list.drop_oldest();
        self.evicted += 1;
        assert_eq!(self.table.taken, self.list.len(), "the key table and the key list differ after an eviction");
        if self.table.taken * 8 < self.table.slots.len() && self.table.slots.len() > KEYS_PER_CHUNK {
            self.rebuild_table();
        }
    }

    /// Empties a slot by backward-shift deletion, so that no probe sequence has a gap.
    fn remove_slot(&mut self, mut hole: usize) {
        let mut at = self.table.next(hole);
        while self.table.slots[at] != 0 {
            let home = hash(self.entry(at).key) & (self.table.slots.len() - 1);
            if self.table.distance(home, at) >= self.table.distance(hole, at) {
                self.table.slots[hole] = self.table.slots[at];
                hole = at;
            }
            at = self.table.next(at);
        }
        self.table.slots[hole] = 0;
        self.table.taken -= 1;
    }

    pub(super) fn capture(&self) -> IdempotencyKeyList {
        self.list.clone()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn part(key: u128, part: u32, time: u64) -> IdempotencyKeyEntry {
        IdempotencyKeyEntry {
            key: IdempotencyKey(key),
            body: u64::try_from(key % 97).unwrap(),
            part,
            first: time * 3,
            time,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Includes keys that hash to the same slot and are evicted in any order.
        #[test]
        fn the_table_agrees_with_a_plain_list(
            steps in proptest::collection::vec((0_u128..40, 0_u32..3, 0_u64..4), 1..300),
            bound in 1_usize..60,
            clash in any::<bool>(),
        ) {
            let (mut keys, mut list, mut time) = (IdempotencyKeys::default(), VecDeque::new(), 0);
            for (key, number, later) in steps {
                time += later;
                keys.evict_before(time.saturating_sub(50));
                list.retain(|known: &IdempotencyKeyEntry| known.time >= time.saturating_sub(50));
                let new = part(if clash { key << 64 | key } else { key }, number, time);
                if keys.get(new.key, number).is_none() {
                    keys.insert(&new, bound);
                    list.push_back(new);
                    list.drain(..list.len().saturating_sub(bound));
                }
                prop_assert_eq!(keys.len(), list.len());
                for known in &list {
                    prop_assert_eq!(keys.get(known.key, known.part), Some(*known));
                    prop_assert_eq!(keys.body(known.key), Some(known.body));
                }
            }
            let restored = IdempotencyKeys::decode(&keys.capture().encode()).unwrap();
            prop_assert_eq!(restored.capture().encode(), keys.capture().encode());
        }
    }

    #[test]
    fn keys_are_compact_and_eviction_frees_their_memory() {
        let mut keys = IdempotencyKeys::default();
        for key in 0..100_000_u64 {
            keys.insert(&part(u128::from(key) * 0x1_0000_0001_0001, 0, key), 100_000);
        }
        assert!(keys.memory() < 100_000 * 60, "{}", keys.memory());
        keys.evict_before(99_000);
        assert_eq!(keys.len(), 1_000);
        assert!(keys.memory() < 1_000_000, "{}", keys.memory());
    }

    #[test]
    fn a_snapshot_with_a_duplicate_or_truncated_entry_is_rejected() {
        let stored = part(1, 0, 1).stored();
        assert!(IdempotencyKeys::decode(&[Bytes::copy_from_slice(&stored)]).is_ok());
        assert!(IdempotencyKeys::decode(&[Bytes::from([stored, stored].concat())]).is_err());
        assert!(IdempotencyKeys::decode(&[Bytes::copy_from_slice(&stored[1..])]).is_err());
    }
}
