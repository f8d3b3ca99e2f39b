//! `storage/missed-deletes`: repeats the search of a restore that could not read the old tier, and holds the delete requests that only
//! the tier has. They may have been cancelled, or be a copy's, so nothing is erased until the operator confirms them.

use std::time::Duration;

use millpond_core::backup::{RestoreProgress, SavedDelete, inherited_ends};
use millpond_core::cluster::Versioned;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits::{TIER_OWNER_INTERVAL, TIER_OWNER_RETRY};
use millpond_core::recovery::foreign_deletes;
use tokio::time::Instant;

use crate::backup::{locations, source_tier};
use crate::maintenance::job::{Backoff, Job, JobError, Worker};
use crate::metadata::catalogue::change_catalogue;

#[derive(Debug, Default)]
pub(crate) struct MissedDeletes {
    backoff: Backoff,
    next_search: Option<Instant>,
}

impl Job for MissedDeletes {
    async fn run(&mut self, worker: &Worker) -> bool {
        let is_due = self.backoff.is_due() && self.next_search <= Some(Instant::now());
        if is_due && worker.leads(ShardId::METADATA) && worker.context().tier.url().is_some() {
            let mut pauses = Vec::new();
            for restore in worker.context().state.cluster().current().catalogue().all().unwrap_or_default() {
                pauses.extend(search(worker, restore).await.transpose());
            }
            let pauses: Result<Vec<_>, _> = pauses.into_iter().collect();
            self.backoff.record("look for delete requests that a restore has missed", ShardId::METADATA, &pauses);
            self.next_search = pauses.into_iter().flatten().min().map(|pause| Instant::now() + pause);
        }
        false
    }
}

/// Takes over one request and records that, so that a cancellation lasts. Returns the pause before the next search, if one is needed.
async fn search(worker: &Worker, restore: Versioned<RestoreProgress>) -> Result<Option<Duration>, JobError> {
    let (context, mut progress) = (worker.context(), restore.value.clone());
    let RestoreProgress { finished: true, origin: Some(origin), awaits_tier: Some(seen), updated, newest, .. } =
        &mut progress
    else {
        return Ok(None);
    };
    let tier = source_tier::find(context, &origin.clone().clusters().collect::<Vec<_>>()).await;
    let cluster = context.state.cluster().current();
    let new = tier.all_deletes().filter(|it| it.request.created <= *updated && !seen.contains(&it.id));
    let earlier = origin.history.clone().unwrap_or_default().unsearched;
    let new =
        new.filter(|it| it.request.selection().is_some() || it.request.created > origin.began || earlier.includes(it));
    match foreign_deletes(cluster.catalogue(), new.cloned().collect()).map_err(JobError::failed)?.pop() {
        Some(missed) => {
            let missed = with_query(worker, missed).await?;
            let (id, mut request) = (missed.id.clone(), missed.request.hold());
            if request.has_lost_query() {
                // Reads of what senders write now must go on.
                request.end = request.end.min(newest.unwrap_or(i64::MAX));
            }
            if request.start <= request.end {
                let inherited = inherited_ends(cluster.catalogue()).map_err(JobError::failed)?;
                let held = SavedDelete { request, ..missed }.within(&inherited);
                worker.storage.inherit_delete(held).await.map_err(JobError::failed)?;
                tracing::warn!(id, "a restore has missed a delete request; see `millpond status`");
            }
            seen.insert(id);
        }
        None if tier.is_partial => return Err(JobError::failed("a part of the tier cannot be read")),
        // The old tier may yet be mounted or copied here.
        None if tier.unused_share().is_some() => return Ok(Some(TIER_OWNER_RETRY)),
        None if tier.deletes.is_none() || !earlier.is_empty() => return Ok(Some(TIER_OWNER_INTERVAL)),
        None => progress.awaits_tier = None,
    }
    change_catalogue(context, restore.replace(&progress)).await.map_err(JobError::failed)?;
    Ok(Some(Duration::ZERO))
}

/// A backup store keeps the query of a finished request for as long as one of its backups has the records.
async fn with_query(worker: &Worker, missed: SavedDelete) -> Result<SavedDelete, JobError> {
    let has_query = |saved: &SavedDelete| saved.request.known_selection().is_some();
    if has_query(&missed) {
        return Ok(missed);
    }
    let stores = locations::known_urls(&worker.context().state.cluster().current()).map_err(JobError::failed)?;
    let stores: Vec<_> = stores.iter().map(ToString::to_string).collect();
    let (copies, _) = locations::deletes_of(&worker.context().config(), ClusterId(missed.cluster), &stores).await;
    Ok(copies.into_iter().find(|copy| copy.id == missed.id && has_query(copy)).unwrap_or(missed))
}
