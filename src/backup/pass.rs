//! Compares the objects that backups reference with a listing of the store, in bounded memory.
//!
//! Objects are known by a 64-bit hash of their name. One pass keeps the lowest hashes that fit, and judges only the listed objects in that
//! range. The next pass continues above it. If two names have the same hash, an unreferenced object is kept.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

/// The referenced objects whose hashes are in one range.
#[derive(Clone, Debug)]
pub struct ReferencePass {
    capacity: usize,
    first: u64,
    /// The end of the range, inclusive. It falls as references are added.
    last: u64,
    referenced: BTreeSet<u64>,
}

pub(super) fn key(object: &str) -> u64 {
    xxh3_64(object.as_bytes())
}

impl ReferencePass {
    /// Starts the first pass. Each pass holds up to `capacity` references, and at least one.
    #[must_use]
    pub fn first(capacity: usize) -> Self {
        Self { capacity: capacity.max(1), first: 0, last: u64::MAX, referenced: BTreeSet::new() }
    }

    /// Starts the next pass, or returns `None` if this one was the last.
    #[must_use]
    pub fn following(&self) -> Option<Self> {
        Some(Self { first: self.last.checked_add(1)?, ..Self::first(self.capacity) })
    }

    /// Adds a reference. All references must be added, in every pass, before the first listed object is judged.
    pub fn reference(&mut self, object: &str) {
        let key = key(object);
        if !(self.first..=self.last).contains(&key) {
            return;
        }
        self.referenced.insert(key);
        if self.referenced.len() > self.capacity
            && let Some(highest) = self.referenced.pop_last()
        {
            self.last = highest - 1;
        }
    }

    /// Returns true if the object belongs to this pass and nothing references it.
    #[must_use]
    pub fn is_unreferenced(&self, object: &str) -> bool {
        let key = key(object);
        (self.first..=self.last).contains(&key) && !self.referenced.contains(&key)
    }

    /// Removes the reference to an object that the store has, so that only missing objects remain after the listing.
    pub(super) fn found(&mut self, object: &str) {
        self.referenced.remove(&key(object));
    }

    pub(super) fn remaining(&self) -> &BTreeSet<u64> {
        &self.referenced
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }
}
