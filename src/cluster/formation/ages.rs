//! Detects a data directory that was restored from an older copy.
//!
//! Each data directory has a generation number. Its node increments it at every start and every few seconds, and announces it to peers only
//! once it is durable. Peers keep the highest value they have seen. If a node starts with a generation no higher than one its peers saw in
//! an earlier run, its data directory was rolled back. It then lacks votes and records that it has acknowledged.

use std::collections::BTreeMap;

use millpond_base::id::{Boot, StoreId};
use millpond_base::mutant;
use serde::{Deserialize, Serialize};

/// The last generation that one incarnation of a node announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lived {
    /// The life.
    pub boot: Boot,
    /// The age.
    pub age: u64,
}

/// The generation of this node's data directory and the last known generations of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ages {
    /// The current incarnation.
    boot: Boot,
    /// The generation at which this incarnation started.
    began: u64,
    /// The current generation.
    now: u64,
    /// The last announcement of every other data directory.
    heard: BTreeMap<StoreId, Lived>,
}

impl Ages {
    /// Starts a new incarnation and increments the generation.
    #[must_use]
    pub fn begin(self, boot: Boot) -> Self {
        let age = self.now + 1;
        Self { boot, began: age, now: age, heard: self.heard }
    }

    /// Returns the current generation.
    pub fn age(&self) -> u64 {
        self.now
    }

    /// Returns a copy with the next generation, which may be announced only once it is durable.
    #[must_use]
    pub fn raised(&self) -> Self {
        Self { now: self.now + 1, ..self.clone() }
    }

    /// Advances to the generation that was persisted.
    pub(super) fn raised_to(&mut self, stored: &Self) {
        self.now = self.now.max(stored.now);
    }

    /// Returns the data directories whose known incarnation differs from the one in `stored`.
    pub fn news_for(&self, stored: &Self) -> impl Iterator<Item = StoreId> {
        let known = |store| stored.of(store).map(|lived| lived.boot);
        self.heard.iter().filter(move |(store, lived)| known(**store) != Some(lived.boot)).map(|(store, _)| *store)
    }

    /// Forgets the data directories for which `counts` returns false.
    pub(super) fn keep(&mut self, counts: impl Fn(StoreId) -> bool) {
        self.heard.retain(|store, _| counts(*store));
    }

    /// Returns the number of known peer directories.
    pub(super) fn heard(&self) -> usize {
        self.heard.len()
    }

    /// Returns the last announcement of another data directory.
    pub fn of(&self, store: StoreId) -> Option<Lived> {
        self.heard.get(&store).copied()
    }

    /// Returns whether `told` proves that this incarnation started from a stale copy.
    pub(super) fn is_outlived_by(&self, told: Lived) -> bool {
        !mutant!(OlderFolderAccepted) && told.boot != self.boot && told.age >= self.began
    }

    /// Records the generation that a peer announced. Announcements may arrive out of order.
    pub(super) fn hear(&mut self, store: StoreId, peer: &Self) {
        let told = Lived { boot: peer.boot, age: peer.now };
        let known = self.heard.entry(store).or_insert(told);
        if known.boot != told.boot || known.age < told.age {
            *known = told;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: StoreId = StoreId(7);

    fn life(before: &Ages, boot: u64) -> Ages {
        before.clone().begin(Boot(boot))
    }

    #[test]
    fn an_incarnation_started_from_a_stale_copy_is_detected() {
        let mut peer = Ages::default();
        let first = life(&Ages::default(), 1);
        let copy = first.clone();
        peer.hear(STORE, &first.raised());
        assert!(!first.raised().is_outlived_by(peer.of(STORE).unwrap()), "the same incarnation is not stale");
        let second = life(&first.raised(), 2);
        assert!(!second.is_outlived_by(peer.of(STORE).unwrap()), "a normal restart is not stale");
        peer.hear(STORE, &second);
        assert!(life(&copy, 3).is_outlived_by(peer.of(STORE).unwrap()));
        assert!(
            life(&copy, 3).raised().raised().raised().is_outlived_by(peer.of(STORE).unwrap()),
            "a stale copy stays stale however long it runs"
        );
    }

    #[test]
    fn a_delayed_announcement_does_not_lower_the_generation() {
        let (mut peer, first) = (Ages::default(), life(&Ages::default(), 1));
        peer.hear(STORE, &first.raised());
        peer.hear(STORE, &first);
        assert_eq!(peer.of(STORE), Some(Lived { boot: Boot(1), age: 2 }));
    }

    #[test]
    fn rolling_back_an_unannounced_incarnation_is_not_reported_as_stale() {
        let first = life(&Ages::default(), 1);
        let mut peer = Ages::default();
        peer.hear(STORE, &first);
        let unheard = life(&first, 2);
        assert_eq!(unheard.now, 2);
        assert!(!life(&first, 3).is_outlived_by(peer.of(STORE).unwrap()));
    }
}
