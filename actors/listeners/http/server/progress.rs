//! The header timeout and the keep-alive timeout of a connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use millpond::limits;
use tokio::time::{Instant, sleep};

/// Tracks whether a connection is idle, sending request headers, or waiting for a response.
#[derive(Debug)]
pub(super) struct Progress {
    connected: Instant,
    /// The number of requests whose responses have not started.
    asking: AtomicUsize,
    /// The start of the next request's headers, in milliseconds since connecting plus 1, or 0 if they have not started.
    headers: AtomicU64,
    /// The start of the last response, in milliseconds since connecting.
    answered: AtomicU64,
    /// True for HTTP/2, where not all received bytes belong to a request.
    has_streams: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overstay {
    /// The request headers did not arrive in time.
    Slow,
    /// No request arrived within the keep-alive timeout.
    Idle,
}

impl Progress {
    pub(super) fn new() -> Self {
        let (asking, headers, answered) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let has_streams = AtomicBool::new(false);
        Self { connected: Instant::now(), asking, headers, answered, has_streams }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.connected.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that bytes arrived. If no request is pending, they start the next request's headers.
    pub(super) fn hears(&self) {
        if self.has_streams.load(Ordering::Relaxed) {
            return;
        }
        if self.asking.load(Ordering::Relaxed) == 0 && self.headers.load(Ordering::Relaxed) == 0 {
            self.headers.store(self.now() + 1, Ordering::Relaxed);
        }
    }

    /// Records the end of the handshake, after which the connection is idle.
    pub(super) fn greeted(&self, has_streams: bool) {
        self.has_streams.store(has_streams, Ordering::Relaxed);
        self.headers.store(0, Ordering::Relaxed);
        self.answered.store(self.now(), Ordering::Relaxed);
    }

    /// Waits until the connection times out. Wakes up a few times per minute.
    pub(super) async fn overstays(&self) -> Overstay {
        loop {
            let since = |began: u64| Duration::from_millis(self.now().saturating_sub(began));
            let left = match self.headers.load(Ordering::Relaxed) {
                _ if self.asking.load(Ordering::Relaxed) > 0 => limits::HEADER_TIMEOUT,
                0 => match limits::KEEP_ALIVE.checked_sub(since(self.answered.load(Ordering::Relaxed))) {
                    Some(left) => left.min(limits::HEADER_TIMEOUT),
                    None => return Overstay::Idle,
                },
                began => match limits::HEADER_TIMEOUT.checked_sub(since(began - 1)) {
                    Some(left) => left,
                    None => return Overstay::Slow,
                },
            };
            sleep(left + Duration::from_millis(1)).await;
        }
    }
}

/// Marks a request as pending until it is dropped, which happens when its response starts.
pub(super) struct Asking(Arc<Progress>);

impl Asking {
    pub(super) fn of(progress: &Arc<Progress>) -> Self {
        progress.asking.fetch_add(1, Ordering::Relaxed);
        progress.headers.store(0, Ordering::Relaxed);
        Self(Arc::clone(progress))
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        let progress = &self.0;
        progress.answered.store(progress.now(), Ordering::Relaxed);
        progress.asking.fetch_sub(1, Ordering::Relaxed);
    }
}
