//! The header timeout and the keep-alive timeout of a connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use millpond_core::limits;
use tokio::time::{Instant, sleep};

/// Tracks whether a connection is idle, sending request headers, or waiting for a response.
#[derive(Debug)]
pub(super) struct ConnectionTimer {
    connected: Instant,
    /// The number of requests whose responses have not started.
    pending: AtomicUsize,
    /// The start of the next request's headers, in milliseconds since connecting plus 1, or 0 if they have not started.
    headers: AtomicU64,
    /// The start of the last response, in milliseconds since connecting.
    last_response: AtomicU64,
    /// True for HTTP/2, where not all received bytes belong to a request.
    is_http2: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionTimeout {
    /// The request headers did not arrive in time.
    Headers,
    /// No request arrived within the keep-alive timeout.
    Idle,
}

impl ConnectionTimer {
    pub(super) fn new() -> Self {
        let (pending, headers, last_response) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let is_http2 = AtomicBool::new(false);
        Self { connected: Instant::now(), pending, headers, last_response, is_http2 }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.connected.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that bytes arrived. If no request is pending, they start the next request's headers.
    pub(super) fn on_read(&self) {
        if self.is_http2.load(Ordering::Relaxed) {
            return;
        }
        if self.pending.load(Ordering::Relaxed) == 0 && self.headers.load(Ordering::Relaxed) == 0 {
            self.headers.store(self.now() + 1, Ordering::Relaxed);
        }
    }

    /// Records the end of the handshake, after which the connection is idle.
    pub(super) fn on_handshake(&self, is_http2: bool) {
        self.is_http2.store(is_http2, Ordering::Relaxed);
        self.headers.store(0, Ordering::Relaxed);
        self.last_response.store(self.now(), Ordering::Relaxed);
    }

    /// Waits until the connection times out. Wakes up a few times per minute.
    pub(super) async fn timed_out(&self) -> ConnectionTimeout {
        loop {
            let since = |began: u64| Duration::from_millis(self.now().saturating_sub(began));
            let left = match self.headers.load(Ordering::Relaxed) {
                _ if self.pending.load(Ordering::Relaxed) > 0 => limits::HEADER_TIMEOUT,
                0 => match limits::KEEP_ALIVE.checked_sub(since(self.last_response.load(Ordering::Relaxed))) {
                    Some(left) => left.min(limits::HEADER_TIMEOUT),
                    None => return ConnectionTimeout::Idle,
                },
                began => match limits::HEADER_TIMEOUT.checked_sub(since(began - 1)) {
                    Some(left) => left,
                    None => return ConnectionTimeout::Headers,
                },
            };
            sleep(left + Duration::from_millis(1)).await;
        }
    }
}

/// Marks a request as pending until it is dropped, which happens when its response starts.
pub(super) struct PendingRequest(Arc<ConnectionTimer>);

impl PendingRequest {
    pub(super) fn start(progress: &Arc<ConnectionTimer>) -> Self {
        progress.pending.fetch_add(1, Ordering::Relaxed);
        progress.headers.store(0, Ordering::Relaxed);
        Self(Arc::clone(progress))
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        let progress = &self.0;
        progress.last_response.store(progress.now(), Ordering::Relaxed);
        progress.pending.fetch_sub(1, Ordering::Relaxed);
    }
}
