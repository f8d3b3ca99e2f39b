//! The counters and warnings of the sources.

use std::collections::HashSet;

use xxhash_rust::xxh3::xxh3_64;

use super::limits::{WARNINGS_QUEUED_MAX, WARNINGS_REMEMBERED_MAX};

/// What the sources hold now, and what they have done since they were created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceCounters {
    /// The files that are followed now, including rotated ones.
    pub files: u64,
    pub open_files: u64,
    /// The bytes in those files that have not been read yet.
    pub unread_bytes: u64,
    /// The files that match now, but are not text or cannot be read.
    pub skipped_files: u64,
    pub records: u64,
    pub read_bytes: u64,
    /// How often a followed name was taken from its file, by renaming, truncation or deletion.
    pub rotations: u64,
    /// The files that disappeared, or proved to be damaged, with unread data, and those that disappeared while the agent was down.
    pub lost_files: u64,
    /// The size of that data, as far as it is known.
    pub lost_bytes: u64,
    pub truncated_records: u64,
    /// The records that were skipped, because they are not in the required format.
    pub unreadable_records: u64,
    /// The records that got the time at which they were read.
    pub untimed_records: u64,
    pub journal_restarts: u64,
}

/// A message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceWarning {
    pub text: String,
    /// Whether input was lost or truncated.
    pub is_loss: bool,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) counters: SourceCounters,
    pub(super) warnings: Vec<SourceWarning>,
    /// The hashes of the warnings that were given.
    given: HashSet<u64>,
}

impl Report {
    /// Queues a warning, unless the same text was queued before.
    pub(super) fn warn(&mut self, text: String) {
        self.queue(SourceWarning { text, is_loss: false });
    }

    pub(super) fn warn_of_loss(&mut self, text: String) {
        self.queue(SourceWarning { text, is_loss: true });
    }

    /// Counts the end of a file as lost.
    pub(super) fn lose(&mut self, path: &str, bytes: u64, why: &str) {
        self.counters.lost_files += 1;
        self.counters.lost_bytes += bytes;
        self.warn_of_loss(format!("{path}: at least {bytes} bytes are lost, because {why}"));
    }

    fn queue(&mut self, warning: SourceWarning) {
        if self.given.len() >= WARNINGS_REMEMBERED_MAX {
            self.given.clear();
        }
        // Losses have room of their own, so that other warnings cannot hide them.
        let queued = self.warnings.iter().filter(|queued| queued.is_loss == warning.is_loss).count();
        if queued < WARNINGS_QUEUED_MAX && self.given.insert(xxh3_64(warning.text.as_bytes())) {
            self.warnings.push(warning);
        }
    }
}
