//! The in-memory index of every replica's live entries. Newly durable records and records read during recovery update it through the same
//! code. This module does no I/O.

use std::collections::BTreeMap;

use millpond_base::entry::{HardState, RaftPosition};
use millpond_base::id::RaftIndex;

use super::format::{RaftLogId, WalRecord};
use crate::error::StorageError;

/// The location of an entry's record in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    pub(super) generation: u64,
    pub(super) offset: u32,
    /// The length of the whole record.
    pub(super) length: u32,
    /// The seed of this record's checksum, normally the previous record's checksum.
    pub(super) chain: u32,
}

/// The index of one replica's Raft log.
///
/// Invariants:
/// - `entries` has no index at or below `trimmed`.
/// - `live_bytes` is the total size of the entries in each generation, and has no zero values.
/// - `hard_state_generation` and `trimmed_generation` are the generations of the records that set those fields, or 0 if there is none.
#[derive(Debug, Default)]
pub(super) struct RaftLogIndex {
    pub(super) hard_state: HardState,
    pub(super) hard_state_generation: u64,
    pub(super) trimmed: RaftPosition,
    pub(super) trimmed_generation: u64,
    pub(super) entries: BTreeMap<u64, EntryLocation>,
    pub(super) live_bytes: BTreeMap<u64, u64>,
}

impl RaftLogIndex {
    /// Returns the last index, or the trim index if there are no entries.
    pub(super) fn last(&self) -> RaftIndex {
        RaftIndex(self.entries.last_key_value().map_or(self.trimmed.index.0, |(index, _)| *index))
    }

    fn insert(&mut self, index: RaftIndex, location: EntryLocation) {
        if index <= self.trimmed.index {
            return;
        }
        *self.live_bytes.entry(location.generation).or_default() += u64::from(location.length);
        if let Some(old) = self.entries.insert(index.0, location) {
            release(&mut self.live_bytes, &old);
        }
    }

    fn truncate(&mut self, from: RaftIndex) {
        for location in self.entries.split_off(&from.0).values() {
            release(&mut self.live_bytes, location);
        }
    }

    fn trim(&mut self, through: RaftPosition, generation: u64) {
        if through.index >= self.trimmed.index {
            (self.trimmed, self.trimmed_generation) = (through, generation);
        }
        let kept = self.entries.split_off(&(self.trimmed.index.0.saturating_add(1)));
        for location in std::mem::replace(&mut self.entries, kept).values() {
            release(&mut self.live_bytes, location);
        }
    }

    fn install(&mut self, at: RaftPosition, generation: u64) {
        self.entries.clear();
        self.live_bytes.clear();
        (self.trimmed, self.trimmed_generation) = (at, generation);
    }

    fn set_hard_state(&mut self, hard_state: HardState, generation: u64) {
        (self.hard_state, self.hard_state_generation) = (hard_state, generation);
    }

    /// Returns whether the WAL file with this generation number contains live records of this Raft log.
    pub(super) fn needs(&self, generation: u64) -> bool {
        self.hard_state_generation == generation
            || self.trimmed_generation == generation
            || self.live_bytes.contains_key(&generation)
    }
}

fn release(live_bytes: &mut BTreeMap<u64, u64>, location: &EntryLocation) {
    let bytes = live_bytes.get_mut(&location.generation).expect("every entry is counted in its generation");
    assert!(*bytes >= u64::from(location.length), "the live bytes of a generation must cover each of its entries");
    *bytes -= u64::from(location.length);
    if *bytes == 0 {
        live_bytes.remove(&location.generation);
    }
}

/// The index of all replicas' Raft logs.
#[derive(Debug, Default)]
pub(super) struct WalIndex {
    raft_logs: BTreeMap<RaftLogId, RaftLogIndex>,
}

impl WalIndex {
    /// Applies a durable record.
    pub(super) fn apply(&mut self, owner: RaftLogId, item: &WalRecord, location: EntryLocation) {
        if matches!(item, WalRecord::Mark { .. }) {
            return;
        }
        let raft_log = self.raft_logs.entry(owner).or_default();
        match item {
            WalRecord::Mark { .. } => {}
            WalRecord::Entry { index, .. } => raft_log.insert(*index, location),
            WalRecord::HardState(state) => raft_log.set_hard_state(*state, location.generation),
            WalRecord::Truncate { from } => raft_log.truncate(*from),
            WalRecord::Trim(through) => raft_log.trim(*through, location.generation),
            WalRecord::Install { at, hard_state } => {
                raft_log.install(*at, location.generation);
                raft_log.set_hard_state(*hard_state, location.generation);
            }
            WalRecord::Forget => {
                self.raft_logs.remove(&owner);
            }
        }
    }

    pub(super) fn get(&self, owner: RaftLogId) -> Option<&RaftLogIndex> {
        self.raft_logs.get(&owner)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RaftLogId, &RaftLogIndex)> {
        self.raft_logs.iter().map(|(owner, raft_log)| (*owner, raft_log))
    }

    pub(super) fn needs(&self, generation: u64) -> bool {
        self.raft_logs.values().any(|raft_log| raft_log.needs(generation))
    }

    /// Returns each replica's bytes of live entries in the WAL file with this generation number, omitting replicas with none.
    pub(super) fn live_bytes(&self, generation: u64) -> impl Iterator<Item = (RaftLogId, u64)> {
        self.iter().filter_map(move |(owner, raft_log)| Some((owner, *raft_log.live_bytes.get(&generation)?)))
    }

    /// Checks that every Raft log is contiguous. Call this after replaying the whole WAL.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        for (owner, raft_log) in &self.raft_logs {
            for (index, expected) in raft_log.entries.keys().zip(raft_log.trimmed.index.0 + 1..) {
                if *index != expected {
                    return Err(StorageError::Hole { shard: owner.0, replica: owner.1, index: RaftIndex(expected) });
                }
            }
        }
        Ok(())
    }
}
