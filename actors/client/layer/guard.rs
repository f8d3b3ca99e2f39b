//! Flushes a layer on request, and when the program ends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::queue::{LayerStats, Queue};
use super::sender::ErrorHandler;

/// Sends a layer's pending events when it is dropped, and waits at most for the [`flush_timeout`](crate::LayerBuilder::flush_timeout).
///
/// Keep it in a variable of `main`, such as `_guard`. The pattern `_` drops it at once, and [`std::process::exit`] never does; the layer then
/// works, but the program's last events are lost.
#[must_use = "the last events are sent when the guard is dropped"]
pub struct FlushGuard {
    queue: Arc<Queue>,
    timeout: Duration,
    on_error: ErrorHandler,
}

impl FlushGuard {
    pub(super) fn new(queue: Arc<Queue>, timeout: Duration, on_error: ErrorHandler) -> Self {
        Self { queue, timeout, on_error }
    }

    /// Blocks until the events that were emitted before are stored or rejected, but at most for `timeout`. The result tells which.
    #[must_use = "events may be pending or dropped"]
    pub fn flush(&self, timeout: Duration) -> LayerStats {
        self.queue.flush(timeout);
        self.queue.stats()
    }

    /// Returns the layer's counters without waiting.
    pub fn stats(&self) -> LayerStats {
        self.queue.stats()
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let before = self.stats();
        let after = self.flush(self.timeout);
        let (reported, last_error) = {
            let progress = self.queue.progress();
            (progress.reported, progress.last_error.clone())
        };
        // Other threads may keep emitting events, which this flush does not cover.
        let unconfirmed =
            (before.stored + before.pending + before.dropped).saturating_sub(after.stored + after.dropped);
        let dropped = after.dropped.saturating_sub(reported);
        if unconfirmed > 0 || dropped > 0 {
            let cause = last_error.map(|error| format!("; last error: {error}")).unwrap_or_default();
            (self.on_error)(&format!("at exit, {unconfirmed} events were unconfirmed and {dropped} dropped{cause}"));
        }
    }
}

impl fmt::Debug for FlushGuard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("FlushGuard").field("stats", &self.stats()).finish_non_exhaustive()
    }
}
