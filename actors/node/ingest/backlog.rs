//! Load shedding for ingest, based on queueing delay. If admitted requests wait too long for a worker, new requests are rejected
//! immediately. Their clients can retry or use another node, and the latency of admitted requests stays low.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond_core::limits;
use tokio::time::Instant;

/// Tracks whether the ingest queue is overloaded. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngestBacklog {
    since: Instant,
    /// New requests are rejected until this time, in microseconds after `since`.
    closed_until: Arc<AtomicU64>,
}

/// A request's entry in the ingest queue, used to measure its queueing delay.
#[derive(Clone, Debug)]
pub struct IngestQueueTicket {
    enqueued_at: Instant,
    backlog: IngestBacklog,
}

impl Default for IngestBacklog {
    fn default() -> Self {
        Self { since: Instant::now(), closed_until: Arc::default() }
    }
}

impl IngestBacklog {
    /// Returns true if a new request would wait too long and should be rejected.
    pub fn is_overloaded(&self) -> bool {
        self.micros() < self.closed_until.load(Ordering::Relaxed)
    }

    /// Records that a request has entered the queue.
    pub fn enqueue(&self) -> IngestQueueTicket {
        IngestQueueTicket { enqueued_at: Instant::now(), backlog: self.clone() }
    }

    fn micros(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

impl IngestQueueTicket {
    /// Records that work on the request has started. If it waited too long, so have the requests behind it, and admission pauses briefly.
    pub fn start(&self) {
        if self.enqueued_at.elapsed() > limits::BACKLOG_MAX {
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
        let backlog = IngestBacklog::default();
        let (first, second) = (backlog.enqueue(), backlog.enqueue());
        advance(limits::BACKLOG_MAX).await;
        first.start();
        assert!(!backlog.is_overloaded());
        advance(limits::BACKLOG_PAUSE).await;
        second.start();
        assert!(backlog.is_overloaded());
        let third = backlog.enqueue();
        advance(limits::BACKLOG_PAUSE).await;
        assert!(!backlog.is_overloaded());
        third.start();
        assert!(!backlog.is_overloaded(), "a short wait must not pause admission");
    }
}
