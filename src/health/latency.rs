//! Measures the latency of a disk, including that of syncs which have not ended.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::limits;

/// The writers whose syncs are timed. Each has one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncSource {
    Wal,
    /// A small periodic write, which covers an idle node and a WAL on another disk.
    Probe,
}

/// All times are measured from one fixed instant.
#[derive(Clone, Debug, Default)]
pub struct DiskLatency {
    /// For each source with a sync in progress, the time from which it counts as latency.
    running: [Option<Duration>; 2],
    /// The highest recent latency, and when that sync ended.
    worst: (Duration, Duration),
    /// The number of other file operations in progress, by the time from which they count.
    operations: BTreeMap<Duration, usize>,
    /// The time until which a slow or failed read counts.
    bad_read_until: Duration,
}

impl DiskLatency {
    /// Returns the time that a healthy disk may need to write this many bytes.
    pub fn allowance(bytes: u64) -> Duration {
        Duration::from_millis(bytes.saturating_mul(1_000) / limits::DISK_BYTES_PER_SECOND_MIN)
    }

    /// Records the start of a sync, whose first `allowance` does not count.
    pub fn begin(&mut self, source: SyncSource, now: Duration, allowance: Duration) {
        self.running[source as usize].get_or_insert(now + allowance);
    }

    pub fn end(&mut self, source: SyncSource, now: Duration) {
        let Some(since) = self.running[source as usize].take() else { return };
        let (worst, ended) = self.worst;
        let latency = now.saturating_sub(since);
        if latency >= worst || now >= ended + limits::DISK_LATENCY_WINDOW {
            self.worst = (latency, now);
        }
    }

    /// Records the start of a file operation, and returns its ticket. It counts only while it hangs, since syncs may still work then.
    pub fn begin_operation(&mut self, now: Duration) -> Duration {
        let since = now + limits::FILE_OPERATION_ALLOWANCE;
        *self.operations.entry(since).or_default() += 1;
        since
    }

    pub fn end_operation(&mut self, ticket: Duration) {
        if let Some(count @ 2..) = self.operations.remove(&ticket) {
            self.operations.insert(ticket, count - 1);
        }
    }

    /// Records a read that failed or was slow. One of them is forgotten before the disk counts as slow, and none makes it stalled.
    pub fn note_bad_read(&mut self, now: Duration) {
        self.bad_read_until = now + limits::DISK_BAD_READ_WINDOW;
    }

    /// Returns the highest latency of the recent syncs and reads, and of all that is running.
    pub fn current(&self, now: Duration) -> Duration {
        let running = self.running.iter().flatten().chain(self.operations.keys().next());
        let read = (now < self.bad_read_until).then_some(limits::DISK_SLOW_READ);
        running.map(|since| now.saturating_sub(*since)).chain(read).fold(self.worst.0, Duration::max)
    }
}
