//! Load shedding for ingest, based on queueing delay. If admitted requests wait too long for a worker, new requests are rejected
//! immediately. Their clients can retry or use another node, and the latency of admitted requests stays low.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond::limits;
use tokio::time::Instant;

/// Tracks whether the ingest queue is overloaded. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Backlog {
    since: Instant,
    /// New requests are rejected until this time, in microseconds after `since`.
    closed_until: Arc<AtomicU64>,
}

/// A request's entry in the ingest queue, used to measure its queueing delay.
#[derive(Clone, Debug)]
pub struct Turn {
    came: Instant,
    backlog: Backlog,
}

impl Default for Backlog {
    fn default() -> Self {
        Self { since: Instant::now(), closed_until: Arc::default() }
    }
}

impl Backlog {
    /// Returns true if a new request would wait too long and should be rejected.
    pub fn is_long(&self) -> bool {
        self.micros() < self.closed_until.load(Ordering::Relaxed)
    }

    /// Records that a request has entered the queue.
    pub fn join(&self) -> Turn {
        Turn { came: Instant::now(), backlog: self.clone() }
    }

    fn micros(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

impl Turn {
    /// Records that work on the request has started. If it waited too long, so have the requests behind it, and admission pauses briefly.
    pub fn begins(&self) {
        if self.came.elapsed() > limits::BACKLOG_MAX {
            let pause = u64::try_from(limits::BACKLOG_PAUSE.as_micros()).unwrap_or(u64::MAX);
            self.backlog.closed_until.fetch_max(self.backlog.micros().saturating_add(pause), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn admission_pauses_after_a_request_waits_too_long() {
        let backlog = Backlog::default();
        let (first, second) = (backlog.join(), backlog.join());
        advance(limits::BACKLOG_MAX).await;
        first.begins();
        assert!(!backlog.is_long());
        advance(limits::BACKLOG_PAUSE).await;
        second.begins();
        assert!(backlog.is_long());
        let third = backlog.join();
        advance(limits::BACKLOG_PAUSE).await;
        assert!(!backlog.is_long());
        third.begins();
        assert!(!backlog.is_long(), "a short wait must not pause admission");
    }
}
