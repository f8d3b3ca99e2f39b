//! `storage/watcher`: notices a copy of the cluster before that may remove anything, and marks the tier after an upgrade or an adoption.
//!
//! It is a job of its own, because an upload may take longer than a copy waits.

use millpond_core::limits;
use tokio::time::Instant;

use crate::maintenance::job::{Job, JobError, Worker};
use crate::store_ownership::check::{Ownership, TierUse};

#[derive(Debug, Default)]
pub(crate) struct Watcher {
    checked_at: Option<Instant>,
}

impl Job for Watcher {
    async fn run(&mut self, worker: &Worker) -> bool {
        let (context, progress) = (worker.context(), &worker.storage.progress);
        if context.tier.recorded_url().is_none() || !worker.serving_shards().into_iter().any(|it| worker.leads(it)) {
            (self.checked_at, progress.lock().ownership_error) = (None, None);
            return false;
        }
        let (ownership, earlier) = (Ownership::of_tier(context), progress.lock().ownership_error.clone());
        let is_settled = earlier.is_none() && !ownership.lacks_marker();
        let interval = if is_settled { ownership.check_interval() } else { limits::TIER_OWNER_RETRY };
        if self.checked_at.is_none_or(|at| at.elapsed() >= interval) {
            let error = JobError::failure_of(&worker.own_tier(TierUse::Check).await);
            if let Some(error) = error.as_ref().filter(|_| error != earlier) {
                tracing::warn!(%error, "cannot confirm that this cluster owns the tier; will retry");
            }
            (self.checked_at, progress.lock().ownership_error) = (Some(Instant::now()), error);
        }
        false
    }
}
