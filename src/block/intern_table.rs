//! Assigns consecutive IDs to items in order of first appearance, independent of memory addresses.
//!
//! This is a reusable open-addressing hash table. It stores only hashes and IDs; the caller stores the items.

/// Maps items to consecutive IDs.
#[derive(Debug, Default)]
pub struct InternTable {
    /// Pairs of hash and ID + 1, where 0 marks a free slot. The length is a power of two, and at most half of the slots are used.
    slots: Vec<(u32, u32)>,
    len: u32,
}

impl InternTable {
    /// Clears the table and reserves space for `items` items.
    pub fn reset(&mut self, items: usize) {
        self.slots.clear();
        self.slots.resize((2 * items).next_power_of_two().max(8), (0, 0));
        self.len = 0;
    }

    /// Returns the ID of the item with this hash, and whether the ID is new. `is` tests whether an existing ID belongs to the item.
    #[inline]
    pub fn intern(&mut self, hash: u64, mut is: impl FnMut(u32) -> bool) -> (u32, bool) {
        if self.slots.len() <= 2 * self.len as usize {
            self.grow();
        }
        let (mask, tag) = (self.slots.len() - 1, (hash >> 32) as u32);
        let mut at = tag as usize & mask;
        loop {
            match self.slots[at] {
                (_, 0) => {
                    self.len += 1;
                    self.slots[at] = (tag, self.len);
                    return (self.len - 1, true);
                }
                (known, number) if known == tag && is(number - 1) => return (number - 1, false),
                _ => at = (at + 1) & mask,
            }
        }
    }

    /// Returns the ID in the first slot that a lookup of this hash probes, if any. Reading it ahead of many lookups lets their cache misses
    /// overlap.
    #[inline]
    pub fn first_candidate(&self, hash: u64) -> Option<u32> {
        self.slots.get((hash >> 32) as usize & self.slots.len().wrapping_sub(1))?.1.checked_sub(1)
    }

    fn grow(&mut self) {
        let slots = vec![(0, 0); (4 * self.slots.len()).max(8)];
        let mask = slots.len() - 1;
        for (tag, number) in std::mem::replace(&mut self.slots, slots).into_iter().filter(|(_, number)| *number > 0) {
            let mut at = tag as usize & mask;
            while self.slots[at].1 > 0 {
                at = (at + 1) & mask;
            }
            self.slots[at] = (tag, number);
        }
    }
}

/// Compares like `==`. For the short strings that are interned, calling `memcmp` would cost more than comparing.
#[inline(always)]
pub fn is_same(a: &[u8], b: &[u8]) -> bool {
    fn have_same_ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        (a.first_chunk::<N>() == b.first_chunk()) & (a.last_chunk::<N>() == b.last_chunk())
    }
    a.len() == b.len()
        && match a.len() {
            4..8 => have_same_ends::<4>(a, b),
            8..16 => have_same_ends::<8>(a, b),
            16..=32 => have_same_ends::<16>(a, b),
            _ => a == b,
        }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn strings_that_differ_in_any_byte_are_not_the_same() {
        for zeros in (0..40).map(|len| vec![0; len]) {
            assert!(is_same(&zeros, &zeros) && !is_same(&zeros, &vec![0; zeros.len() + 1]));
            for at in 0..zeros.len() {
                assert!(!is_same(&zeros, &[&zeros[..at], &[1], &zeros[at + 1..]].concat()));
            }
        }
    }

    proptest! {
        #[test]
        fn ids_follow_first_appearance_despite_hash_collisions(
            items in prop::collection::vec(0_u64..60, 0..200), capacity in 0_usize..300, bits in 0_u32..7,
        ) {
            let mut numbering = InternTable::default();
            numbering.reset(capacity);
            let mut known: Vec<u64> = Vec::new();
            for thing in items {
                let hash = (thing & ((1 << bits) - 1)) << 32;
                let (number, new) = numbering.intern(hash, |number| known[number as usize] == thing);
                prop_assert_eq!(new, !known.contains(&thing));
                if new {
                    known.push(thing);
                }
                prop_assert_eq!(known[number as usize], thing);
            }
        }
    }
}
