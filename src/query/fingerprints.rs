//! Counts series by the 128-bit hashes of their keys, which take a fraction of the memory of labels and points. The chance that any two
//! of a billion series share a hash is below 10^-20.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// This many slots are read before any is compared, so that their cache misses overlap.
const READ_AHEAD: usize = 64;

/// Little-endian and never `FREE`.
pub(crate) type Fingerprint = [u8; 16];
/// Not zero, because each untouched page of a new table would then fault twice: when it is read, and when it is written.
const FREE: Fingerprint = [0xff; 16];

#[inline]
pub(crate) fn fingerprint(key: &[u8]) -> Fingerprint {
    xxh3_128(key).min(u128::MAX - 1).to_le_bytes()
}

/// Returns the hash that places a fingerprint in a partition. Other bits choose its slot.
#[inline]
pub(crate) fn partition_hash(fingerprint: &Fingerprint) -> u32 {
    u128::from_le_bytes(*fingerprint) as u32
}

/// Fingerprints as they are sent between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FingerprintList(#[serde(with = "serde_bytes")] Vec<u8>);

impl FingerprintList {
    pub(crate) fn bytes(&self) -> usize {
        self.0.capacity()
    }

    /// Returns `None` if the list is malformed.
    pub(crate) fn as_slice(&self) -> Option<&[Fingerprint]> {
        let (all, rest) = self.0.as_chunks();
        rest.is_empty().then_some(all)
    }
}

/// A hash table with linear probing. Slots ascend with the fingerprints, so growing and merging access memory in order.
#[derive(Debug, Default)]
pub(crate) struct FingerprintSet {
    slots: Vec<Fingerprint>,
    len: usize,
}

impl FingerprintSet {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(self.slots.as_slice())
    }

    pub(crate) fn extend(&mut self, more: &[Fingerprint]) {
        // Room for all comes first. A sorted list would otherwise overfill the start of the table.
        let most = self.len + more.len();
        if 4 * most > 3 * self.slots.len() {
            let known = std::mem::take(self).into_vec();
            self.slots = vec![FREE; (most * 3 / 2 + 1).max(known.len() * 5 / 2)];
            known.iter().for_each(|known| self.insert(known));
        }
        for batch in more.chunks(READ_AHEAD) {
            std::hint::black_box(batch.iter().fold(0, |any, new| any | self.slots[self.home(new)][0]));
            batch.iter().for_each(|new| self.insert(new));
        }
    }

    #[inline]
    fn home(&self, fingerprint: &Fingerprint) -> usize {
        (((u128::from_le_bytes(*fingerprint) >> 64) * self.slots.len() as u128) >> 64) as usize
    }

    #[inline]
    fn insert(&mut self, new: &Fingerprint) {
        let mut at = self.home(new);
        while (self.slots[at] != FREE) & (self.slots[at] != *new) {
            at = if at + 1 < self.slots.len() { at + 1 } else { 0 };
        }
        self.len += usize::from(std::mem::replace(&mut self.slots[at], *new) == FREE);
    }

    fn into_vec(mut self) -> Vec<Fingerprint> {
        // Without a branch, because free slots are unpredictable.
        let mut kept = 0;
        for at in 0..self.slots.len() {
            self.slots[kept] = self.slots[at];
            kept += usize::from(self.slots[at] != FREE);
        }
        self.slots.truncate(kept);
        self.slots.shrink_to_fit();
        self.slots
    }

    pub(crate) fn into_list(self) -> FingerprintList {
        FingerprintList(self.into_vec().into_flattened())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_sets_count_each_key_once(shards in prop::collection::vec(prop::collection::vec(0_u16..500, 0..300), 0..5)) {
            let mut merged = FingerprintSet::default();
            for keys in &shards {
                let mut set = FingerprintSet::default();
                keys.iter().for_each(|key| set.extend(&[fingerprint(&key.to_le_bytes())]));
                merged.extend(set.into_list().as_slice().unwrap());
            }
            prop_assert_eq!(merged.len(), BTreeSet::from_iter(shards.concat()).len());
        }
    }
}
