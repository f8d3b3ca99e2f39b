//! How far a client is with its requests, and whether it stays longer than it may.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use millpond::limits;
use tokio::time::{Instant, sleep};

/// What a client is at: between two requests, within the headers of one, or waiting for its answer.
#[derive(Debug)]
pub(super) struct Progress {
    connected: Instant,
    /// Requests whose answers have not begun.
    asking: AtomicUsize,
    /// When the headers of the next request began, in milliseconds since it connected, and 1 more; 0: they have not.
    headers: AtomicU64,
    /// When its last answer began, likewise.
    answered: AtomicU64,
    /// Whether it speaks HTTP/2, where not all that comes belongs to a request.
    has_streams: AtomicBool,
}

/// How a client stays longer than it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overstay {
    /// The headers of its request do not end.
    Slow,
    /// It asks for nothing.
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

    /// Something came. Where no answer is open it belongs to headers.
    pub(super) fn hears(&self) {
        if self.has_streams.load(Ordering::Relaxed) {
            return;
        }
        if self.asking.load(Ordering::Relaxed) == 0 && self.headers.load(Ordering::Relaxed) == 0 {
            self.headers.store(self.now() + 1, Ordering::Relaxed);
        }
    }

    /// What came so far was a handshake: it is between two requests.
    pub(super) fn greeted(&self, has_streams: bool) {
        self.has_streams.store(has_streams, Ordering::Relaxed);
        self.headers.store(0, Ordering::Relaxed);
        self.answered.store(self.now(), Ordering::Relaxed);
    }

    /// Ends when the client stays longer than it may. It looks a few times a minute.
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

/// A request whose answer has not begun.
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
