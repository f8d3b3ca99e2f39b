//! `storage/tierer`: for each shard that this node leads, moves old segments to the tier and removes the objects that nothing lists.
//!
//! It uploads one bundle per shard and round, so that all shards advance. A failure of the store delays all of them, but a failed
//! sweep delays only sweeps.

use std::collections::{BTreeMap, BTreeSet};

use millpond_core::entry::SegmentMeta;
use millpond_core::id::{ClusterVersion, NodeId, Offset, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::shard::TierPolicy;
use millpond_core::storage::segment_list::ListEntry;
use tokio::time::Instant;

use super::sweep::Sweeper;
use crate::maintenance::job::{Backoff, Job, JobError, Worker};
use crate::maintenance::metrics::StorageMetrics;
use crate::shards::compaction_policy;
use crate::store_ownership::check::Ownership;

#[derive(Debug, Default)]
pub(crate) struct Tierer {
    shards: BTreeMap<ShardId, LedShard>,
    store: Backoff,
    sweeps: Backoff,
    descriptions: Backoff,
    former_tiers: Backoff,
    former_tiers_checked: Option<Instant>,
    /// The nodes whose disks are filling, and when they were asked.
    filling: Option<(Instant, BTreeSet<NodeId>)>,
}

/// What is known about a shard since this node began to lead it.
#[derive(Debug)]
struct LedShard {
    backoff: Backoff,
    /// The last offset in a segment, and when it changed.
    newest: (Option<Offset>, Instant),
    sweeper: Sweeper,
    /// The reasons why the last sweep, description and upload failed.
    sweep_error: Option<String>,
    description_error: Option<String>,
    upload_error: Option<String>,
}

impl Job for Tierer {
    async fn run(&mut self, worker: &Worker) -> bool {
        let context = worker.context();
        let purging = context.state.deletes().active().map_or(RaftIndex(0), |deletes| deletes.purging.version);
        let has_tier = context.tier.url().is_some() && context.state.cluster().version() >= ClusterVersion::TIERING;
        if !has_tier {
            *self = Self::default();
            worker.storage.progress.lock().tiers.clear();
        }
        if !has_tier && purging == RaftIndex(0) {
            return false;
        }
        let led: Vec<ShardId> = worker.serving_shards().into_iter().filter(|shard| worker.leads(*shard)).collect();
        self.shards.retain(|shard, _| led.contains(shard));
        worker.storage.progress.lock().tiers.retain(|shard, _| led.contains(shard));
        if !has_tier {
            led.into_iter().for_each(|shard| worker.storage.progress.lock().replica(shard).swept = purging);
            return false;
        }
        context.tier.trim_cache();
        self.poll_disks(worker).await;
        let is_due = |at: Instant| purging > RaftIndex(0) || at.elapsed() >= limits::TIER_OWNER_RETRY;
        if self.former_tiers.is_due() && self.former_tiers_checked.is_none_or(is_due) {
            self.former_tiers_checked = Some(Instant::now());
            let outcome = worker.maintain_former_tiers(purging > RaftIndex(0)).await;
            self.former_tiers.record("maintain a former tier", ShardId::METADATA, &outcome);
            worker.storage.progress.lock().former_tier_error = JobError::failure_of(&outcome);
        }
        let mut has_more = false;
        for shard in led {
            has_more |= self.maintain(worker, shard, purging).await;
        }
        has_more
    }
}

impl Tierer {
    async fn poll_disks(&mut self, worker: &Worker) {
        // While a disk is filling, each upload may be the one that frees enough.
        let is_due = |(at, nodes): &(Instant, BTreeSet<NodeId>)| {
            !nodes.is_empty() || at.elapsed() >= limits::TIER_DISK_POLL_INTERVAL
        };
        if self.filling.as_ref().is_none_or(is_due) {
            let reports = worker.storage.reports().await.into_iter();
            self.filling = Some((
                Instant::now(),
                reports.filter(|(_, report)| report.is_disk_filling).map(|(node, _)| node).collect(),
            ));
        }
    }

    /// Sweeps the shard and tiers its next bundle, if they are due. Returns true if it tiered one.
    async fn maintain(&mut self, worker: &Worker, shard: ShardId, purging: RaftIndex) -> bool {
        let (now, context) = (Instant::now(), worker.context());
        let led = self.shards.entry(shard).or_insert_with(LedShard::new);
        let Ok(view) = worker.view(shard).await else { return false };
        let newest = view.segments.last().map(|entry| entry.meta().to);
        if led.newest.0 != newest {
            led.newest = (newest, now);
        }
        let nodes = context.state.cluster().current().replica_locations(shard);
        let policy = context.config().cluster.tier.as_ref().map(|settings| TierPolicy {
            after: settings.after.0,
            now: worker.storage.now(),
            unchanged_for: led.newest.1.elapsed(),
            is_disk_filling: self.filling.iter().any(|(_, filling)| nodes.values().any(|node| filling.contains(node))),
        });
        let oldest_due = local_entries(&view)
            .first()
            .map(ListEntry::meta)
            .filter(|oldest| policy.is_some_and(|policy| policy.is_due(oldest)));
        worker.storage.progress.lock().tiers.entry(shard).or_default().oldest_due =
            oldest_due.map(|oldest| oldest.max_timestamp);
        if self.sweeps.is_due() {
            let is_purging = worker.storage.progress.lock().replica(shard).swept < purging;
            let outcome = led.sweeper.run_if_due(worker, &view, is_purging).await;
            led.sweep_error = JobError::failure_of(&outcome);
            // A shard that had nothing to do says nothing about the store.
            if !matches!(outcome, Ok(false)) {
                self.sweeps.record("sweep the tier", shard, &outcome);
            }
            let mut progress = worker.storage.progress.lock();
            match outcome {
                Ok(true) => progress.replica(shard).swept = purging,
                Err(error) if is_purging => progress.replica(shard).waiting = Some(error.to_string()),
                Ok(false) | Err(_) => {}
            }
        }
        let mut has_tiered = false;
        if self.store.is_due() && led.backoff.is_due() {
            let outcome = led.upload_if_due(worker, &view, policy).await;
            match &outcome {
                Ok(false) => {}
                Ok(true) | Err(JobError::Store(_)) => self.store.record("use the tier", shard, &outcome),
                Err(JobError::Waiting(_) | JobError::Failed(_)) => led.backoff.record("tier segments", shard, &outcome),
            }
            (led.upload_error, has_tiered) = (JobError::failure_of(&outcome), outcome.unwrap_or(false));
        }
        if has_tiered {
            // The store works again, and no node keeps these records any longer.
            self.descriptions = Backoff::default();
        }
        // Uploads go on while sweeps fail, and an attachment finds only the described bundles. The next turn may be many uploads away.
        if self.descriptions.is_due()
            && let Ok(view) = if has_tiered { worker.view(shard).await } else { Ok(view) }
        {
            let outcome = led.sweeper.describe_if_changed(worker, &view).await;
            led.description_error = JobError::failure_of(&outcome);
            if !matches!(outcome, Ok(false)) {
                self.descriptions.record("describe the tier", shard, &outcome);
            }
        }
        let error = led.upload_error.as_ref().or(led.description_error.as_ref()).or(led.sweep_error.as_ref());
        let of_original = led.sweeper.has_original.then(|| Ownership::of_tier(context).foreign_bundles().to_string());
        worker.storage.progress.lock().tiers.entry(shard).or_default().error = error.cloned().or(of_original);
        has_tiered
    }
}

/// Returns the entries that are neither tiered nor expired.
fn local_entries(view: &ShardView) -> &[ListEntry] {
    &view.segments[view.segments.partition_point(|entry| entry.tiered().is_some() || entry.meta().to < view.first)..]
}

/// Returns the entries that form the next tiered bundle, which is none if they should wait.
fn next_entries<'v>(worker: &Worker, view: &'v ShardView, policy: &TierPolicy) -> &'v [ListEntry] {
    let local = local_entries(view);
    let segments: Vec<SegmentMeta> =
        local.iter().map_while(ListEntry::as_segment).map(|segment| *segment.meta()).collect();
    let count = match local.first() {
        Some(bundle) if segments.is_empty() => usize::from(policy.is_due(bundle.meta())),
        Some(_) | None => {
            policy.next_run(&compaction_policy(worker.context()), &segments, segments.len() < local.len())
        }
    };
    &local[..count]
}

impl LedShard {
    fn new() -> Self {
        Self {
            backoff: Backoff::default(),
            newest: (None, Instant::now()),
            sweeper: Sweeper::new(),
            sweep_error: None,
            description_error: None,
            upload_error: None,
        }
    }

    async fn upload_if_due(
        &mut self,
        worker: &Worker,
        view: &ShardView,
        policy: Option<TierPolicy>,
    ) -> Result<bool, JobError> {
        let shard = view.shard;
        if worker.given_up(view).is_some() {
            let replaced = worker.replace_given_up(shard).await;
            self.sweeper.note_upload(&replaced);
            return replaced.map(|_| true);
        }
        let Some(policy) = policy.filter(|policy| !next_entries(worker, view, policy).is_empty()) else {
            return Ok(false);
        };
        let _permit = worker.permit().await;
        let (barrier, view) = worker.leader_view(shard).await?;
        let (entries, began) = (next_entries(worker, &view, &policy), Instant::now());
        if entries.is_empty() {
            return Ok(false);
        }
        let uploaded = worker.tier_local(shard, barrier.term, entries).await;
        self.sweeper.note_upload(&uploaded);
        let entry = uploaded?;
        self.backoff = Backoff::default();
        let (segments, bytes, seconds) =
            (entry.bundle.segments, entry.bundle.span.bytes, began.elapsed().as_secs_f64());
        worker.context().metrics.of::<StorageMetrics>().tiered(segments);
        worker.myself.detail("tiered", format_args!("{shard} through offset {}", entry.bundle.span.to));
        tracing::info!(name: "segments_tiered", %shard, segments, bytes, seconds, early = policy.is_disk_filling, "segments moved to the tier");
        Ok(true)
    }
}
