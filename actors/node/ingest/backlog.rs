//! Load shedding for ingest, based on each tenant's queue. If its admitted requests wait too long for a worker, its new requests are
//! rejected immediately. Their clients can retry or use another node, and the latency of admitted requests stays low.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use millpond_core::limits;
use tokio::time::Instant;

use crate::runtime::supervision::lock_unpoisoned;

/// Tracks whose ingest queue is overloaded. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct IngestBacklog(Arc<Mutex<BTreeMap<Arc<str>, TenantQueue>>>);

#[derive(Debug, Default)]
struct TenantQueue {
    /// The size of the bodies that wait for a worker.
    bytes: u64,
    /// New requests are rejected until this time.
    closed_until: Option<Instant>,
}

impl TenantQueue {
    fn is_closed(&self) -> bool {
        self.closed_until.is_some_and(|until| Instant::now() < until)
    }
}

/// A request's entry in the ingest queue. It is dropped when work on the request starts, or never will.
#[derive(Debug)]
pub struct IngestQueueTicket {
    tenant: Arc<str>,
    bytes: u64,
    enqueued_at: Instant,
    backlog: IngestBacklog,
}

impl IngestBacklog {
    /// Returns true if a tenant's new request would wait too long, or over `bytes_max` of its requests are waiting.
    pub fn is_overloaded(&self, tenant: &str, bytes_max: u64) -> bool {
        lock_unpoisoned(&self.0).get(tenant).is_some_and(|queue| queue.is_closed() || queue.bytes > bytes_max)
    }

    /// Records that a request has entered the queue.
    pub fn enqueue(&self, tenant: Arc<str>, bytes: usize) -> IngestQueueTicket {
        let mut queues = lock_unpoisoned(&self.0);
        if !queues.contains_key(&tenant) {
            queues.retain(|_, queue| queue.bytes > 0 || queue.is_closed());
        }
        queues.entry(Arc::clone(&tenant)).or_default().bytes += bytes as u64;
        IngestQueueTicket { tenant, bytes: bytes as u64, enqueued_at: Instant::now(), backlog: self.clone() }
    }
}

impl Drop for IngestQueueTicket {
    /// If the request has waited too long, so have those behind it, and admission pauses briefly.
    fn drop(&mut self) {
        let mut queues = lock_unpoisoned(&self.backlog.0);
        let queue = queues.entry(Arc::clone(&self.tenant)).or_default();
        queue.bytes -= self.bytes;
        if self.enqueued_at.elapsed() > limits::BACKLOG_MAX {
            queue.closed_until = Some(Instant::now() + limits::BACKLOG_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tenants_admission_pauses_after_its_request_waits_too_long() {
        let backlog = IngestBacklog::default();
        let (enqueue, is_overloaded) = (|| backlog.enqueue("acme".into(), 1), || backlog.is_overloaded("acme", 9));
        let (first, second) = (enqueue(), enqueue());
        advance(limits::BACKLOG_MAX).await;
        drop(first);
        assert!(!is_overloaded());
        advance(limits::BACKLOG_PAUSE).await;
        drop(second);
        assert!(is_overloaded() && !backlog.is_overloaded("other", 9));
        let third = enqueue();
        advance(limits::BACKLOG_PAUSE).await;
        assert!(!is_overloaded());
        drop(third);
        assert!(!is_overloaded(), "a short wait must not pause admission");
    }

    #[tokio::test]
    async fn a_tenant_is_refused_while_too_many_of_its_bytes_wait() {
        let backlog = IngestBacklog::default();
        let waiting = backlog.enqueue("acme".into(), 10);
        assert!(backlog.is_overloaded("acme", 9) && !backlog.is_overloaded("other", 9));
        drop(waiting);
        assert!(!backlog.is_overloaded("acme", 9));
    }
}
