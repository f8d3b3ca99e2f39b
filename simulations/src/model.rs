//! An in-memory reference model of the WAL's contents.

use std::collections::BTreeMap;
use std::fmt::{self, Write};

use millpond_core::entry::{HardState, RaftEntry, RaftPosition, RecoveredRaftLog};
use millpond_core::id::{RaftIndex, ReplicaId, ShardId};
use millpond_core::storage::wal::RaftLogOp;

/// Identifies one Raft log in the WAL.
pub type RaftLogId = (ShardId, ReplicaId);

/// An atomic change to a Raft log. A crash may preserve any prefix of the unflushed changes.
#[derive(Clone)]
pub enum RaftLogChange {
    HardState(HardState),
    /// Removes the entries at and after an index.
    Truncate(RaftIndex),
    /// Appends an entry.
    Entry(RaftEntry),
    /// Removes the entries up to and including a position.
    Trim(RaftPosition),
    /// Resets the Raft log to start after a snapshot.
    Install(RaftPosition, HardState),
    /// Deletes the Raft log.
    Forget,
}

impl fmt::Debug for RaftLogChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HardState(state) => write!(f, "{state:?}"),
            Self::Truncate(from) => write!(f, "truncate {from}"),
            Self::Entry(entry) => f.write_str(&describe_entry(entry)),
            Self::Trim(through) => write!(f, "trim {through:?}"),
            Self::Install(at, state) => write!(f, "install {at:?} {state:?}"),
            Self::Forget => f.write_str("forget"),
        }
    }
}

/// The Raft logs of all replicas on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalModel {
    raft_logs: BTreeMap<RaftLogId, RecoveredRaftLog>,
}

impl WalModel {
    pub fn step(&mut self, owner: RaftLogId, step: &RaftLogChange) {
        let log = self.raft_logs.entry(owner).or_default();
        match step {
            RaftLogChange::HardState(state) => log.hard_state = *state,
            RaftLogChange::Truncate(from) => log.entries.retain(|entry| entry.index < *from),
            RaftLogChange::Entry(entry) => log.entries.push(entry.clone()),
            RaftLogChange::Trim(through) => {
                log.entries.retain(|entry| entry.index > through.index);
                if through.index >= log.trimmed.index {
                    log.trimmed = *through;
                }
            }
            RaftLogChange::Install(at, state) => {
                log.entries.clear();
                (log.trimmed, log.hard_state) = (*at, *state);
            }
            RaftLogChange::Forget => drop(self.raft_logs.remove(&owner)),
        }
    }

    /// Returns the Raft log of one replica.
    pub fn raft_log(&self, owner: RaftLogId) -> RecoveredRaftLog {
        self.raft_logs.get(&owner).cloned().unwrap_or_default()
    }

    /// Returns the Raft logs as recovery should load them, with each commit index clamped to its log.
    pub fn as_loaded(&self) -> BTreeMap<RaftLogId, RecoveredRaftLog> {
        let mut logs = self.raft_logs.clone();
        for log in logs.values_mut() {
            log.hard_state.commit = log.hard_state.commit.clamp(log.trimmed.index, last_index(log));
        }
        logs
    }
}

/// Returns the last index of a Raft log.
pub fn last_index(log: &RecoveredRaftLog) -> RaftIndex {
    log.entries.last().map_or(log.trimmed.index, |entry| entry.index)
}

/// Splits an operation into atomic steps, for a Raft log whose last index is `end`.
pub fn steps(op: &RaftLogOp, end: RaftIndex) -> Vec<RaftLogChange> {
    match op {
        RaftLogOp::Append { truncate_from, entries, hard_state } => {
            let first = entries.first().map(|entry| entry.index);
            let cut = truncate_from.iter().copied().chain(first).min().filter(|from| *from <= end);
            let state = hard_state.map(RaftLogChange::HardState);
            let entries = entries.iter().cloned().map(RaftLogChange::Entry);
            state.into_iter().chain(cut.map(RaftLogChange::Truncate)).chain(entries).collect()
        }
        RaftLogOp::Trim { through } => vec![RaftLogChange::Trim(*through)],
        RaftLogOp::Install { at, hard_state } => vec![RaftLogChange::Install(*at, *hard_state)],
    }
}

/// Formats each Raft log on one line, for failure reports.
pub fn describe(logs: &BTreeMap<RaftLogId, RecoveredRaftLog>) -> String {
    let mut text = String::new();
    for ((shard, replica), log) in logs {
        let entries: Vec<String> = log.entries.iter().map(describe_entry).collect();
        let _ =
            write!(text, "\n{shard}/{replica} {:?} trimmed {:?}: {}", log.hard_state, log.trimmed, entries.join(" "));
    }
    text
}

/// Formats an entry as `index@term:bytes`.
pub fn describe_entry(entry: &RaftEntry) -> String {
    format!("{}@{}:{}", entry.index, entry.term, entry.payload.len())
}
