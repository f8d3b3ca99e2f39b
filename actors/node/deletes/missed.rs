//! `storage/missed-deletes`: repeats the search of a restore that could not read the old tier, and holds the delete requests that only
//! the tier has. They may have been cancelled, or be a copy's, so nothing is erased until the operator confirms them.

use millpond_core::backup::{RestoreProgress, SavedDelete};
use millpond_core::cluster::Versioned;
use millpond_core::id::ShardId;
use millpond_core::recovery::foreign_deletes;

use crate::backup::source_tier;
use crate::maintenance::job::{Backoff, Job, JobError, Worker};
use crate::metadata::catalogue::change_catalogue;
use crate::stores::ownership::Ownership;

#[derive(Debug, Default)]
pub(crate) struct MissedDeletes(Backoff);

impl Job for MissedDeletes {
    async fn run(&mut self, worker: &Worker) -> bool {
        if worker.leads(ShardId::METADATA) && worker.context().tier.url().is_some() && self.0.is_due() {
            let mut outcome = Ok(());
            for restore in worker.context().state.cluster().current().catalogue().all().unwrap_or_default() {
                outcome = search(worker, restore).await.and(outcome);
            }
            self.0.record("look for delete requests that a restore has missed", ShardId::METADATA, &outcome);
        }
        false
    }
}

async fn search(worker: &Worker, restore: Versioned<RestoreProgress>) -> Result<(), JobError> {
    let RestoreProgress { finished: true, origin: Some(origin), awaits_tier: Some(seen), updated, .. } = &restore.value
    else {
        return Ok(());
    };
    let (context, mut seen) = (worker.context(), seen.clone());
    // An empty directory may be a mount point until the cluster has claimed it.
    let is_unclaimed = Ownership::of_tier(context).is_unclaimed();
    let tier = source_tier::find(context, &origin.clone().clusters().collect::<Vec<_>>()).await;
    let is_new = |saved: &&SavedDelete| saved.request.created <= *updated && seen.insert(saved.id.clone());
    let new = tier.all_deletes().filter(is_new).cloned().collect();
    for missed in foreign_deletes(context.state.cluster().current().catalogue(), new).map_err(JobError::failed)? {
        let id = missed.id.clone();
        if missed.request.selection().is_some() {
            worker.storage.hold_delete(missed.at_any_offset()).await.map_err(JobError::failed)?;
            tracing::warn!(id, "holding a delete request that the restore has missed; confirm or cancel it");
        } else if missed.request.created > origin.began {
            tracing::warn!(id, "the restore has missed a delete request whose query is gone; repeat it");
        }
    }
    let awaits_tier = (tier.is_partial || is_unclaimed && tier.unused_share().is_some()).then_some(seen);
    if awaits_tier != restore.value.awaits_tier {
        let searched = restore.replace(&RestoreProgress { awaits_tier, ..restore.value.clone() });
        change_catalogue(context, searched).await.map_err(JobError::failed)?;
    }
    if tier.is_partial { Err(JobError::failed("a part of the tier cannot be read")) } else { Ok(()) }
}
