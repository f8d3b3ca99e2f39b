//! Limits the rate of a listener's warnings, because a failing client causes one with every retry.

use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::limits;
use tokio::time::Instant;

/// Clones share the limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct WarningLimiter(Arc<Mutex<Option<Instant>>>);

impl WarningLimiter {
    /// Returns true if a warning may be logged now.
    pub(crate) fn allows(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= limits::REFUSED_LOG_EVERY);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}
