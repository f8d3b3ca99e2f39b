//! `storage/tierer`: for each shard that this node leads, moves old segments to the tier and removes the objects that nothing lists.
//!
//! It uploads one bundle per shard and round, so that all shards advance. A failure of the store delays all of them.

use std::collections::{BTreeMap, BTreeSet};

use millpond::entry::{SegmentMeta, TierEntry};
use millpond::id::{ClusterVersion, NodeId, Offset, RaftIndex, ShardId};
use millpond::limits;
use millpond::query::ShardView;
use millpond::shard::TierPolicy;
use millpond::storage::segment_list::ListEntry;
use millpond::storage::tier;
use tokio::time::Instant;

use super::job::{Backoff, Job, Setback, Worker};
use super::metrics::StorageMetrics;
use crate::shards::compaction_policy;

#[derive(Debug, Default)]
pub(super) struct Tierer {
    shards: BTreeMap<ShardId, LedShard>,
    store: Backoff,
    /// The nodes whose disks are filling, and when they were asked.
    filling: Option<(Instant, BTreeSet<NodeId>)>,
}

/// What is known about a shard since this node began to lead it.
#[derive(Debug)]
struct LedShard {
    backoff: Backoff,
    /// The last offset in a segment, and when it changed.
    newest: (Option<Offset>, Instant),
    sweep_at: Instant,
    /// The time until which a request of a former leader or of a failed upload may still store an object.
    unsettled_until: Instant,
    /// The tier as of the last sweep, with the bundles that were added since. If one of them is gone, its objects are orphans.
    swept: Vec<TierEntry>,
    /// Whether the last sweep found none of the listed objects, as in an empty mount point.
    is_store_empty: bool,
}

fn tier_of(view: &ShardView) -> Vec<TierEntry> {
    view.segments.iter().map_while(ListEntry::tiered).map(|tiered| tiered.entry).collect()
}

impl Job for Tierer {
    async fn run(&mut self, worker: &Worker) -> bool {
        let context = worker.context();
        let purging = context.state.deletes().active().map_or(RaftIndex(0), |deletes| deletes.purging.version);
        let has_tier = context.tier.url().is_some() && context.state.cluster().version() >= ClusterVersion::TIERING;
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
        let new = || LedShard {
            backoff: Backoff::default(),
            newest: (None, now),
            sweep_at: now,
            unsettled_until: now + limits::TIER_REQUEST_DEADLINE,
            swept: Vec::new(),
            is_store_empty: false,
        };
        let led = self.shards.entry(shard).or_insert_with(new);
        let Ok(view) = worker.view(shard).await else { return false };
        let newest = view.segments.last().map(|entry| entry.meta().to);
        if led.newest.0 != newest {
            led.newest = (newest, now);
        }
        let nodes = context.state.cluster().borrow().replica_locations(shard);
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
        if !self.store.is_due() || !led.backoff.is_due() {
            return false;
        }
        let outcome = led.run(worker, &view, policy, purging).await;
        let mut progress = worker.storage.progress.lock();
        let error =
            outcome.as_ref().err().filter(|setback| !matches!(setback, Setback::Waiting(_))).map(Setback::to_string);
        if progress.replica(shard).swept < purging {
            progress.replica(shard).waiting.clone_from(&error);
        }
        progress.tiers.entry(shard).or_default().error = error;
        // A shard that had nothing to do says nothing about the store.
        match &outcome {
            Ok(false) => {}
            Ok(true) | Err(Setback::Store(_)) => self.store.record("use the tier", shard, &outcome),
            Err(Setback::Waiting(_) | Setback::Failed(_)) => led.backoff.record("tier segments", shard, &outcome),
        }
        outcome.unwrap_or(false)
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
    async fn run(
        &mut self,
        worker: &Worker,
        view: &ShardView,
        policy: Option<TierPolicy>,
        purging: RaftIndex,
    ) -> Result<bool, Setback> {
        let (shard, tier) = (view.shard, tier_of(view));
        let has_orphans =
            !tier.starts_with(&self.swept) || worker.storage.progress.lock().replica(shard).swept < purging;
        let is_known_lost =
            worker.storage.progress.lock().tiers.get(&shard).is_some_and(|status| status.missing_objects > 0);
        if has_orphans || Instant::now() >= self.sweep_at || worker.context().tier.take_suspect(shard) && !is_known_lost
        {
            self.sweep(worker, shard).await?;
            let mut progress = worker.storage.progress.lock();
            progress.replica(shard).swept = purging;
        } else {
            self.swept = tier;
        }
        let Some(policy) = policy.filter(|policy| !next_entries(worker, view, policy).is_empty()) else {
            return Ok(false);
        };
        if self.is_store_empty && !policy.is_disk_filling {
            return Err(Setback::failed(
                "the store has none of the shard's objects, so it may be the wrong one; mount the right one, or run `millpond tier repair`",
            ));
        }
        let _permit = worker.permit().await;
        let (term, view) = worker.leader_view(shard).await?;
        let (entries, began) = (next_entries(worker, &view, &policy), Instant::now());
        if entries.is_empty() {
            return Ok(false);
        }
        let uploaded = worker.tier_local(shard, term, entries).await;
        let entry = uploaded.inspect_err(|_| {
            (self.sweep_at, self.unsettled_until) = (Instant::now(), Instant::now() + limits::TIER_REQUEST_DEADLINE);
        })?;
        self.swept.push(entry);
        self.backoff = Backoff::default();
        let (segments, bytes, seconds) =
            (entry.bundle.segments, entry.bundle.span.bytes, began.elapsed().as_secs_f64());
        worker.context().metrics.of::<StorageMetrics>().tiered(segments);
        worker.myself.detail("tiered", format_args!("{shard} through offset {}", entry.bundle.span.to));
        tracing::info!(name: "segments_tiered", %shard, segments, bytes, seconds, early = policy.is_disk_filling, "segments moved to the tier");
        Ok(true)
    }

    /// Lists the shard's objects, removes the orphans, and reports the missing ones.
    async fn sweep(&mut self, worker: &Worker, shard: ShardId) -> Result<(), Setback> {
        let store = &worker.context().tier;
        // The permit keeps this node from uploading between the view and the listing.
        let permit = worker.permit().await;
        let (term, view) = worker.leader_view(shard).await?;
        let tier = tier_of(&view);
        let is_settled = Instant::now() >= self.unsettled_until;
        let objects = store.list(shard).await?;
        let is_empty = objects.is_empty();
        let audit = tier::audit(&tier, term, objects);
        drop(permit);
        for orphan in &audit.orphans {
            store.delete(shard, orphan).await?;
        }
        worker.context().metrics.of::<StorageMetrics>().swept(audit.orphans.len());
        // A later leader may have replaced a bundle and removed its objects meanwhile.
        let listed = tier_of(&worker.view(shard).await?);
        let mut missing = 0;
        for (entry, objects) in
            audit.incomplete.iter().filter(|(entry, _)| listed.contains(entry) && worker.leads(shard))
        {
            missing += objects;
            tracing::error!(name: "tier_objects_missing", %shard, bundle = entry.dir(), objects, "the tier lacks objects; restore them with `millpond tier repair`");
        }
        worker.storage.progress.lock().tiers.entry(shard).or_default().missing_objects = missing;
        self.is_store_empty = is_empty && missing > 0;
        let interval = if missing == 0 { limits::TIER_SWEEP_INTERVAL } else { limits::TIER_SWEEP_INTERVAL_DAMAGED };
        (self.swept, self.sweep_at) = (tier, Instant::now() + interval);
        if !is_settled {
            self.sweep_at = self.sweep_at.min(self.unsettled_until);
        }
        Ok(())
    }
}
