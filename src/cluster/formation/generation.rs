//! Detects a data directory that was restored from an older copy.
//!
//! Each data directory has a generation number. Its node increments it at every start and every few seconds, and announces it to peers only
//! once it is durable. Peers keep the highest value they have seen. Each generation belongs to one run of the node. If a peer saw it in
//! another run than the node remembers, the data directory was rolled back. It then lacks votes and records that it has acknowledged.

use std::collections::BTreeMap;

use millpond_base::id::{BootId, DataDirId};
use millpond_base::mutant;
use serde::{Deserialize, Serialize};

/// How many earlier runs a node remembers. An older copy is still detected if it restarts this often before it reaches a peer.
const EARLIER_RUNS_MAX: usize = 32;

/// The last value of a data directory's generation counter that its node announced to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedGeneration {
    /// The run of the node's process that made the announcement.
    pub boot: BootId,
    /// The announced value of the generation counter.
    pub age: u64,
}

/// Counters that detect a data directory restored from an older copy: this node's ever-increasing generation, and the last known
/// generations of its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleDataDirDetector {
    /// Identifies the current run of this node's process.
    boot: BootId,
    /// The data directory's generation counter when this process started.
    began: u64,
    /// The current value of the data directory's generation counter.
    now: u64,
    /// The last generation that each peer announced, by its data directory.
    heard: BTreeMap<DataDirId, AnnouncedGeneration>,
    /// The first generation of each recent run before this one, oldest first. It is stored and sent apart, where older builds ignore it.
    #[serde(skip)]
    pub earlier: Vec<AnnouncedGeneration>,
}

impl StaleDataDirDetector {
    /// Records a new start of the node's process and increments the generation counter.
    #[must_use]
    pub fn start_incarnation(mut self, boot: BootId) -> Self {
        self.earlier.push(AnnouncedGeneration { boot: self.boot, age: self.began });
        self.earlier.drain(..self.earlier.len().saturating_sub(EARLIER_RUNS_MAX));
        Self { boot, began: self.now + 1, now: self.now + 1, ..self }
    }

    /// Returns the current value of the data directory's generation counter.
    pub fn current(&self) -> u64 {
        self.now
    }

    /// Returns a copy with the generation counter incremented. The new value may be announced to peers only once it is durable.
    #[must_use]
    pub fn incremented(&self) -> Self {
        Self { now: self.now + 1, ..self.clone() }
    }

    /// Raises the generation counter to the value that was persisted.
    pub(super) fn advance_to(&mut self, stored: &Self) {
        self.now = self.now.max(stored.now);
    }

    /// Returns the data directory ids of the peers that have restarted since `stored`, an earlier copy of these counters, was saved.
    pub fn restarted_peers(&self, stored: &Self) -> impl Iterator<Item = DataDirId> {
        let known = |data_dir| stored.last_seen(data_dir).map(|lived| lived.boot);
        self.heard
            .iter()
            .filter(move |(data_dir, lived)| known(**data_dir) != Some(lived.boot))
            .map(|(data_dir, _)| *data_dir)
    }

    /// Forgets the data directories for which `keep` returns false.
    pub(super) fn retain_peers(&mut self, keep: impl Fn(DataDirId) -> bool) {
        self.heard.retain(|data_dir, _| keep(*data_dir));
    }

    /// Returns the number of known peer directories.
    pub(super) fn peer_count(&self) -> usize {
        self.heard.len()
    }

    /// Returns the last generation that the peer with this data directory announced.
    pub fn last_seen(&self, data_dir: DataDirId) -> Option<AnnouncedGeneration> {
        self.heard.get(&data_dir).copied()
    }

    /// Returns whether `announced`, a peer's record of this node's generation, proves that this process started from an older copy of its
    /// data directory.
    pub(super) fn is_stale(&self, announced: AnnouncedGeneration) -> bool {
        let runs = self.earlier.iter().copied().chain([AnnouncedGeneration { boot: self.boot, age: self.began }]);
        let run = runs.rev().find(|run| run.age <= announced.age);
        !mutant!(OlderFolderAccepted) && run.is_some_and(|run| run.boot != announced.boot)
    }

    /// Records the generation that a peer announced. Announcements may arrive out of order.
    pub(super) fn observe(&mut self, data_dir: DataDirId, peer: &Self) {
        let announced = AnnouncedGeneration { boot: peer.boot, age: peer.now };
        let known = self.heard.entry(data_dir).or_insert(announced);
        if known.boot != announced.boot || known.age < announced.age {
            *known = announced;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: DataDirId = DataDirId(7);

    fn restart(before: &StaleDataDirDetector, boot: u64) -> StaleDataDirDetector {
        before.clone().start_incarnation(BootId(boot))
    }

    #[test]
    fn an_incarnation_started_from_a_stale_copy_is_detected() {
        let mut peer = StaleDataDirDetector::default();
        let first = restart(&StaleDataDirDetector::default(), 1);
        let copy = first.clone();
        peer.observe(STORE, &first.incremented());
        assert!(!first.incremented().is_stale(peer.last_seen(STORE).unwrap()), "the same incarnation is not stale");
        let second = restart(&first.incremented(), 2);
        assert!(!second.is_stale(peer.last_seen(STORE).unwrap()), "a normal restart is not stale");
        peer.observe(STORE, &second);
        assert!(restart(&copy, 3).is_stale(peer.last_seen(STORE).unwrap()));
        assert!(
            restart(&copy, 3).incremented().incremented().incremented().is_stale(peer.last_seen(STORE).unwrap()),
            "a stale copy stays stale however long it runs"
        );
    }

    #[test]
    fn a_stale_copy_is_detected_although_it_has_restarted_since() {
        let (mut peer, first) = (StaleDataDirDetector::default(), restart(&StaleDataDirDetector::default(), 1));
        let second = restart(&first, 2);
        peer.observe(STORE, &second);
        let seen = peer.last_seen(STORE).unwrap();
        let restarted = |start| (3..20).fold(start, |detector, boot| restart(&detector, boot).incremented());
        assert!(restarted(first).is_stale(seen));
        assert!(!restarted(second).is_stale(seen));
    }

    #[test]
    fn a_delayed_announcement_does_not_lower_the_generation() {
        let (mut peer, first) = (StaleDataDirDetector::default(), restart(&StaleDataDirDetector::default(), 1));
        peer.observe(STORE, &first.incremented());
        peer.observe(STORE, &first);
        assert_eq!(peer.last_seen(STORE), Some(AnnouncedGeneration { boot: BootId(1), age: 2 }));
    }

    #[test]
    fn rolling_back_an_unannounced_incarnation_is_not_reported_as_stale() {
        let first = restart(&StaleDataDirDetector::default(), 1);
        let mut peer = StaleDataDirDetector::default();
        peer.observe(STORE, &first);
        let unheard = restart(&first, 2);
        assert_eq!(unheard.now, 2);
        assert!(!restart(&first, 3).is_stale(peer.last_seen(STORE).unwrap()));
    }
}
