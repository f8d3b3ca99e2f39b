//! Summarizes this node's local and tiered data and the cluster's delete requests, from local state.

use millpond_api::status::{PendingDeletesReport, StorageSummary, TierReport};
use millpond_core::backup::held_advice;
use millpond_core::deletion::DeleteRequest;

use super::StorageHandle;
use crate::runtime::timestamp;

impl StorageHandle {
    pub fn summary(&self) -> StorageSummary {
        let replicas = self.context.state.shards().statuses();
        StorageSummary {
            local_bytes: replicas.iter().map(|replica| replica.segment_bytes).sum(),
            tiered_bytes: replicas.iter().map(|replica| replica.tiered_bytes).sum(),
            tiered_segments: replicas.iter().map(|replica| replica.tiered_segments as u64).sum(),
            tier: self.tier_report(),
            deletes: self
                .pending_deletes()
                .unwrap_or_else(|error| PendingDeletesReport { error: Some(error), ..PendingDeletesReport::default() }),
        }
    }

    fn tier_report(&self) -> Option<TierReport> {
        let (url, shards) = (self.context.tier.url()?, self.progress.tiers());
        Some(TierReport {
            ignored_url: self.context.tier.ignored_url(),
            url,
            error: self.progress.tier_error(),
            missing_objects: shards.values().map(|status| status.missing_objects).sum(),
            oldest_due: shards.values().filter_map(|status| status.oldest_due).min().map(timestamp::format),
        })
    }

    fn pending_deletes(&self) -> Result<PendingDeletesReport, String> {
        let (active, now) = (self.context.state.deletes().active()?, self.now());
        let mut overdue = 0;
        // The web page asks several times a second, so the requests are decoded only if one is late.
        if active.deadline.is_some_and(|earliest| now > earliest) {
            let cluster = self.context.state.cluster().current();
            let requests = cluster.catalogue().all::<DeleteRequest>().map_err(|error| error.to_string())?;
            overdue = requests.iter().filter(|request| request.value.is_overdue(now)).count();
        }
        let held = active.held.iter().map(|(id, request)| held_advice(id, request));
        let sharing_error = self.progress.lock().sharing_error.clone();
        let errors: Vec<_> = held.chain(sharing_error).collect();
        Ok(PendingDeletesReport {
            pending: active.open,
            overdue,
            error: (!errors.is_empty()).then(|| errors.join("; ")),
        })
    }
}
