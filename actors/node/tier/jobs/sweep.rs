//! The only place where a node removes records from its directory in the tier.
//!
//! The cluster must own the store. An object goes at once if this node uploaded it or saw its bundle leave the shard's list. Any other may
//! belong to a copy of the cluster, or to its state before a rollback, and is kept for `retention.free_after`. Only an erasure cannot wait.
//! The shard's description is published first, so it never lists an object that is gone.

use std::collections::BTreeSet;
use std::time::Duration;

use millpond_core::cluster::{ClusterCommand, Decoy, ErasureWaits, SweepFacts, UnaccountedObjects};
use millpond_core::entry::{RaftPosition, TierEntry};
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::recovery::description::ShardDescription;
use millpond_core::storage::segment_list::ListEntry;
use millpond_core::storage::tier::{self, TierAudit};
use tokio::time::Instant;

use super::decoy::{ShardDecoy, Verdict};
use super::describer::Destination;
use crate::backup::claims::check_name;
use crate::backup::rollback::{RollbackSign, check_new_key_ring};
use crate::maintenance::job::{JobError, Worker};
use crate::maintenance::metrics::StorageMetrics;
use crate::metadata::catalogue::change_catalogue;
use crate::store_ownership::check::{Ownership, TierUse, UpgradeStage, sweep_facts};

/// The sweeps of one shard, since this node began to lead it.
#[derive(Debug)]
pub(super) struct Sweeper {
    due_at: Instant,
    /// The time until which a request of a former leader or of a failed upload may still store an object.
    unsettled_until: Instant,
    /// The tier as of the last sweep, with the bundles that were added since. If one of them is gone, its objects are orphans.
    listed: Vec<TierEntry>,
    /// The directories that are kept for an original; see [`Sweeper::hold`].
    held: BTreeSet<String>,
    /// Whether they wait for the decoy. That takes a day, so an erasure does not repeat the sweep meanwhile.
    is_undecided: bool,
    /// The wait by which the last sweep kept objects, if it kept any.
    kept_for: Option<Duration>,
    /// Whether the last sweep saw signs of an original that writes no markers.
    pub(super) has_original: bool,
    /// How far the upgrade was at the last sweep, if that saw objects that an original may need.
    watched_in: Option<UpgradeStage>,
    /// The bundles that were last published.
    described: Option<(Destination, Vec<TierEntry>)>,
}

pub(super) fn tier_of(view: &ShardView) -> Vec<TierEntry> {
    view.segments.iter().map_while(ListEntry::tiered).map(|tiered| tiered.entry).collect()
}

impl Sweeper {
    pub(crate) fn new() -> Self {
        let (due_at, unsettled_until) = (Instant::now(), Instant::now() + limits::TIER_REQUEST_DEADLINE);
        let (listed, held) = Default::default();
        Self {
            due_at,
            unsettled_until,
            listed,
            held,
            is_undecided: false,
            kept_for: None,
            has_original: false,
            watched_in: None,
            described: None,
        }
    }

    pub(super) fn note_upload(&mut self, outcome: &Result<TierEntry, JobError>) {
        match outcome {
            Ok(entry) => self.listed.push(*entry),
            Err(_) => {
                (self.due_at, self.unsettled_until) = (Instant::now(), Instant::now() + limits::TIER_REQUEST_DEADLINE)
            }
        }
    }

    /// Sweeps if the shard may have orphans or has lost objects. Returns false if there was no need.
    pub(super) async fn run_if_due(
        &mut self,
        worker: &Worker,
        view: &ShardView,
        is_purging: bool,
    ) -> Result<bool, JobError> {
        let (shard, tier) = (view.shard, tier_of(view));
        if worker.context().tier.directory().is_some_and(|directory| directory.is_read_only) {
            worker.storage.writable_directory()?;
        }
        let has_orphans = !tier.starts_with(&self.listed);
        if !has_orphans {
            self.listed = tier;
        }
        let is_known_lost =
            worker.storage.progress.lock().tiers.get(&shard).is_some_and(|status| status.missing_objects > 0);
        let is_shorter = self.kept_for.is_some_and(|delay| worker.context().removal_delay() < delay);
        let is_adopted =
            (self.has_original || self.watched_in.is_some()) && Ownership::of_tier(worker.context()).epoch() > 0;
        let is_upgraded = self.watched_in.is_some_and(|stage| stage != UpgradeStage::of(worker.context()));
        let is_changed = has_orphans || is_shorter || is_adopted || is_upgraded || self.is_unwatched(worker);
        let is_held = !self.held.is_empty() && Self::hold(worker, view, &self.held, true).is_some();
        let may_purge = is_purging && !is_held && (!self.is_undecided || is_urgent(worker)?);
        if is_changed || may_purge || worker.context().tier.take_suspect(shard) && !is_known_lost {
            self.due_at = Instant::now();
        }
        if Instant::now() < self.due_at {
            return if is_purging { self.check_purged(worker, &[]).map(|()| false) } else { Ok(false) };
        }
        self.sweep(worker, shard, is_purging).await.map(|()| true)
    }

    /// Returns true if the shard has got its first bundle during the upgrade, and so needs a decoy.
    fn is_unwatched(&self, worker: &Worker) -> bool {
        let context = worker.context();
        let facts = || sweep_facts(context, context.tier.directory()?.id).ok();
        self.watched_in.is_none()
            && !self.listed.is_empty()
            && UpgradeStage::of(context) != UpgradeStage::Finished
            && facts().is_some_and(|facts| facts.may_have_original)
    }

    /// Publishes a changed list of bundles. Returns false if there was no need.
    pub(super) async fn describe_if_changed(&mut self, worker: &Worker, view: &ShardView) -> Result<bool, JobError> {
        if worker.storage.destination().is_none_or(|to| self.described == Some((to, tier_of(view)))) {
            return Ok(false);
        }
        let (barrier, view) = worker.leader_view(view.shard).await?;
        self.describe(worker, barrier, &view).await.map(|()| true)
    }

    async fn describe(&mut self, worker: &Worker, barrier: RaftPosition, view: &ShardView) -> Result<(), JobError> {
        let Some(destination) = worker.storage.destination() else { return Ok(()) };
        let new = ShardDescription { term: barrier.term, first: view.first, reached: view.end, bundles: tier_of(view) };
        let build =
            |stored: Option<&ShardDescription>| stored.filter(|it| it.bundles == new.bundles).unwrap_or(&new).clone();
        self.described = None;
        worker.storage.publish_description(view.shard, barrier.index, false, build).await?;
        self.described = Some((destination, new.bundles));
        Ok(())
    }

    /// Returns until when the original of this cluster may not have noticed it, because any start may be that of a copy.
    fn notice(worker: &Worker) -> Option<Instant> {
        Self::after_first_claim(worker, Ownership::of_tier(worker.context()).notice())
    }

    /// Like [`Self::notice`], with time for an operator to act as far as `retention.free_after` allows.
    fn long_notice(worker: &Worker) -> Option<Instant> {
        Self::after_first_claim(worker, worker.context().removal_delay().min(limits::TIER_OWNER_NOTICE))
    }

    fn after_first_claim(worker: &Worker, wait: Duration) -> Option<Instant> {
        let ownership = Ownership::of_tier(worker.context());
        let (epoch, now) = (ownership.epoch(), Instant::now());
        let until = *worker.storage.progress.lock().first_claims.get(&epoch).unwrap_or(&now) + wait;
        (until > now && ownership.is_supported()).then_some(until)
    }

    /// Returns until when the orphans that this node has not uploaded are kept for an original.
    ///
    /// They stay for the notice, and for the long one if retention may have made any. A copy's own records make a size limit drop
    /// bundles without any change to the settings, so with one they stay for the whole wait, unless an erasure needs them gone.
    fn hold<'o>(
        worker: &Worker,
        view: &ShardView,
        orphans: impl IntoIterator<Item = &'o String>,
        is_purging: bool,
    ) -> Option<Instant> {
        let (context, config) = (worker.context(), worker.context().config());
        let is_dropped = |name: &String| TierEntry::last_offset_of(name).is_some_and(|to| to < view.first);
        let settings = &config.cluster.retention;
        let may_be_expired = settings.age.is_some() || settings.free || orphans.into_iter().any(is_dropped);
        let left = context.removal_delay().checked_sub(context.state.uptime());
        let waited = left.filter(|_| settings.bytes.is_some() && !is_purging).map(|left| Instant::now() + left);
        let long = Self::long_notice(worker).filter(|_| may_be_expired);
        Self::notice(worker).max(long).max(waited)
    }

    /// Lists the shard's objects, reports the missing ones, and removes the orphans that are due.
    async fn sweep(&mut self, worker: &Worker, shard: ShardId, is_purging: bool) -> Result<(), JobError> {
        let (context, is_settled) = (worker.context(), Instant::now() >= self.unsettled_until);
        let directory = context.tier.directory().ok_or_else(|| JobError::waiting("the cluster has not formed"))?.id;
        let (delay, read_facts) =
            (context.removal_delay(), || sweep_facts(context, directory).map_err(JobError::failed));
        let decoy = ShardDecoy::read(worker, directory, shard, &read_facts()?).await?;
        let Listing { barrier, view, audit, uploads, decoy_objects } = list(worker, shard).await?;
        let (tier, missing) = (tier_of(&view), report_missing(worker, shard, &audit.incomplete).await?);

        let mut facts = read_facts()?;
        let names = tier.iter().map(TierEntry::dir).chain(audit.orphans.iter().cloned());
        let shared = names.filter(|name| facts.may_be_shared(name)).count();
        let verdict =
            if shared > 0 { decoy.watch(barrier.term, &decoy_objects, &facts).await? } else { Verdict::default() };
        facts.has_original |= verdict.has_original;
        self.watched_in = (shared > 0).then_some(decoy.stage);
        // That check waits for the decoys of all shards, whose sweeps a failure here would put off.
        if !is_purging && tier.starts_with(&self.listed) && check_new_key_ring(context, None).await.is_err() {
            self.due_at = Instant::now() + limits::TIER_OWNER_INTERVAL;
            return Ok(());
        }

        let listed = self.listed.iter().map(TierEntry::dir);
        let own: BTreeSet<String> =
            listed.chain(self.held.iter().cloned()).chain(uploads.iter().map(|(_, dir)| dir.clone())).collect();
        let undecided_until = if is_purging && is_urgent(worker)? { None } else { verdict.held_until };
        let held_until = Self::hold(worker, &view, &audit.orphans, is_purging).max(undecided_until);
        let is_own = |name: &String| own.contains(dir_of(name));
        let (mut due, mut kept): (Vec<_>, Vec<_>) = audit.orphans.into_iter().partition(is_own);
        let (waits, record) = observe(worker, &view, facts.clone(), &kept, &own, &audit.incomplete)?;
        // A new leader does not know which orphans the last one has held.
        if is_purging {
            due.append(&mut kept);
        }
        // The owner before an adoption may list the uploads of an earlier epoch.
        let is_upload = |name: &String| uploads.iter().any(|(epoch, dir)| *epoch == facts.epoch && dir == dir_of(name));
        kept.extend(due.extract_if(.., |name| waits.has_original && !is_upload(name)));
        let held = due.extract_if(.., |name| held_until.is_some() && !is_upload(name));
        let held: BTreeSet<String> = held.map(|name| dir_of(&name).to_owned()).collect();
        let removal_time = context.removal_time();
        // The decoy's wait may have begun again after that of an object.
        let [decoy_left, notice_left] = [verdict.held_until, Self::notice(worker)]
            .map(|until| until.map_or(Duration::ZERO, |until| until - Instant::now()));
        let wait_left = |name: &String| Some(waits.time_left(name, delay, removal_time)?.max(decoy_left));
        // The notice begins with a claim, which a copy must not make only because it has found an object.
        let will_remove =
            !due.is_empty() || !held.is_empty() || kept.iter().any(|name| wait_left(name) == Some(Duration::ZERO));
        let time_left = |name: &String| wait_left(name).map(|left| if left.is_zero() { notice_left } else { left });
        due.extend(kept.extract_if(.., |name| time_left(name) == Some(Duration::ZERO)));
        report_unaccounted(worker, shard, &kept, delay.max(decoy_left));

        self.describe(worker, barrier, &view).await?;
        worker.own_tier(if will_remove { TierUse::Change } else { TierUse::Check }).await?;
        // No wait begins in a store that is not this cluster's.
        if let Some(record) = record {
            change_catalogue(context, record).await.map_err(JobError::waiting)?;
        }
        if !due.is_empty() {
            remove(worker, shard, &due, is_purging).await?;
        }
        if shared == 0 {
            decoy.retire(&decoy_objects).await?;
        }
        let may_retire = shared > 0 && shared == due.iter().filter(|name| facts.may_be_shared(name)).count();
        if is_settled && Self::notice(worker).max(Self::long_notice(worker)).is_none() {
            worker.storage.progress.lock().uploads.entry(shard).or_default().drain(..uploads.len());
        }
        let interval = if missing == 0 { limits::TIER_SWEEP_INTERVAL } else { limits::TIER_SWEEP_INTERVAL_DAMAGED };
        let sooner =
            kept.iter().map(|name| Instant::now() + time_left(name).unwrap_or(delay.max(limits::TIER_OWNER_INTERVAL)));
        let sooner = sooner.chain((!is_settled).then_some(self.unsettled_until));
        let sooner = sooner.chain(held_until.filter(|_| !held.is_empty()));
        let sooner = sooner.chain(verdict.is_missing.then(|| Instant::now() + limits::TIER_OWNER_INTERVAL));
        self.due_at = sooner.chain(may_retire.then(Instant::now)).fold(Instant::now() + interval, Instant::min);
        self.kept_for = (!kept.is_empty() || !held.is_empty()).then_some(delay);
        self.has_original = waits.has_original;
        self.is_undecided = undecided_until.is_some() && !held.is_empty();
        (self.listed, self.held) = (tier, held);
        if is_purging { self.check_purged(worker, &kept) } else { Ok(()) }
    }

    fn check_purged(&self, worker: &Worker, kept: &[String]) -> Result<(), JobError> {
        if !kept.is_empty() {
            return Err(JobError::failed(Ownership::of_tier(worker.context()).foreign_bundles()));
        }
        if self.held.is_empty() {
            Ok(())
        } else if self.is_undecided {
            Err(JobError::waiting(RollbackSign::Undecided { url: worker.context().tier.url().unwrap_or_default() }))
        } else {
            Err(JobError::waiting(
                "old bundles stay for up to ten minutes after a node first changes the tier, in case this cluster is a copy",
            ))
        }
    }
}

fn is_urgent(worker: &Worker) -> Result<bool, JobError> {
    ErasureWaits::is_any_urgent(worker.context().state.cluster().current().catalogue()).map_err(JobError::failed)
}

/// A shard's objects, compared with what its leader knew just before.
struct Listing {
    barrier: RaftPosition,
    view: ShardView,
    audit: TierAudit,
    /// The directories that this node has uploaded to, each with the epoch of the claim.
    uploads: Vec<(u64, String)>,
    decoy_objects: Vec<String>,
}

async fn list(worker: &Worker, shard: ShardId) -> Result<Listing, JobError> {
    // The permit keeps this node from uploading between the view and the listing.
    let _permit = worker.permit().await;
    let (barrier, view) = worker.leader_view(shard).await?;
    let objects = worker.context().tier.list(shard).await?;
    let uploads = worker.storage.progress.lock().uploads.get(&shard).cloned().unwrap_or_default();
    // If this node still leads after the listing, the uploads of later terms are from before a rollback or an attachment.
    let latest = objects.iter().filter_map(|name| TierEntry::term_of(name.split_once('/')?.0)).max();
    let term = match latest.filter(|latest| *latest > barrier.term) {
        Some(latest) if worker.leader_view(shard).await?.0.term == barrier.term => latest,
        Some(_) | None => barrier.term,
    };
    let (decoy_objects, objects) = Decoy::partition(objects);
    Ok(Listing { barrier, audit: tier::audit(&tier_of(&view), term, objects), view, uploads, decoy_objects })
}

async fn remove(worker: &Worker, shard: ShardId, objects: &[String], is_purging: bool) -> Result<(), JobError> {
    let context = worker.context();
    check_name(context, |_| true).await.map_err(JobError::failed)?;
    for object in objects {
        context.tier.delete(shard, object).await?;
    }
    context.metrics.of::<StorageMetrics>().swept(objects.len());
    // Removals succeed in an empty mount point.
    if is_purging {
        worker.own_tier(TierUse::Check).await?;
        let left: BTreeSet<String> = context.tier.list(shard).await?.into_iter().collect();
        if objects.iter().any(|name| left.contains(name)) {
            return Err(JobError::waiting("the tier still has objects that were removed"));
        }
    }
    Ok(())
}

fn dir_of(object: &str) -> &str {
    object.split_once('/').map_or(object, |(dir, _)| dir)
}

/// Returns the waits of a shard's unaccounted objects, and the command that records them if they have changed.
fn observe(
    worker: &Worker,
    view: &ShardView,
    facts: SweepFacts,
    objects: &[String],
    own: &BTreeSet<String>,
    incomplete: &[(TierEntry, u64)],
) -> Result<(UnaccountedObjects, Option<ClusterCommand>), JobError> {
    let (context, directory) = (worker.context(), worker.storage.writable_directory()?);
    let incomplete = incomplete.iter().map(|(entry, _)| entry.bundle.span.to).collect();
    let facts = SweepFacts { first: view.first, end: Some(view.end), incomplete, ..facts };
    let cluster = context.state.cluster().current();
    let name = UnaccountedObjects::name(directory, view.shard);
    let recorded = UnaccountedObjects::of(cluster.catalogue(), directory, view.shard).map_err(JobError::failed)?;
    let waits =
        recorded.observe(objects, &tier_of(view).iter().map(TierEntry::dir).chain(own.clone()).collect(), &facts);
    let record = (waits != recorded).then(|| cluster.catalogue().put(&name, &waits));
    Ok((waits, record))
}

fn report_unaccounted(worker: &Worker, shard: ShardId, kept: &[String], wait: Duration) {
    let objects = kept.len() as u64;
    let earlier = std::mem::replace(
        &mut worker.storage.progress.lock().tiers.entry(shard).or_default().unaccounted_objects,
        objects,
    );
    if objects > earlier {
        let seconds = wait.as_secs();
        tracing::warn!(name: "tier_objects_unaccounted", %shard, first = kept[0], objects, seconds, "the tier has objects that nothing lists; keeping them for a while");
    }
}

/// Logs the bundles that lack objects, and returns the number of those objects.
async fn report_missing(worker: &Worker, shard: ShardId, incomplete: &[(TierEntry, u64)]) -> Result<u64, JobError> {
    // A later leader may have replaced a bundle and removed its objects meanwhile.
    let (listed, mut missing) = (tier_of(&worker.view(shard).await?), 0);
    for (entry, objects) in incomplete.iter().filter(|(entry, _)| listed.contains(entry) && worker.leads(shard)) {
        missing += objects;
        tracing::error!(name: "tier_objects_missing", %shard, bundle = entry.dir(), objects, "the tier lacks objects; restore them with `millpond tier repair`");
    }
    worker.storage.progress.lock().tiers.entry(shard).or_default().missing_objects = missing;
    Ok(missing)
}
