//! Detects work that has begun and does not end, without reading the clock for each message.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond_core::limits;
use tokio::time::Instant;

use super::record::lock_unpoisoned;

/// Counts the messages or the jobs of one incarnation.
#[derive(Debug, Default)]
pub(super) struct Progress {
    begun: AtomicU64,
    ended: AtomicU64,
    /// While work is unfinished: the count of ended work, and the first poll that saw it.
    unchanged: Mutex<Option<(u64, Instant)>>,
}

impl Progress {
    pub(super) fn begin(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// Returns true if, in the polls of the last `ACTOR_STALLED_AFTER`, work was unfinished and none has ended.
    pub(super) fn poll_stalled(&self, now: Instant) -> bool {
        let ended = self.ended.load(Ordering::Relaxed);
        let mut unchanged = lock_unpoisoned(&self.unchanged);
        let since = unchanged.filter(|(count, _)| *count == ended).map_or(now, |(_, since)| since);
        *unchanged = (self.begun() > ended).then_some((ended, since));
        now - since >= limits::ACTOR_STALLED_AFTER
    }
}
