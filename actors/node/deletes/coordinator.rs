//! `storage/deletes`: on the leader of the metadata group, advances the delete requests. On every node, records the retention
//! settings.
//!
//! Every change names the version that it replaces, so a deposed leader or a concurrent cancellation cannot be overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_core::cluster::{ClusterState, Decoy, ErasureWaits, StorageReports, Versioned};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{ClusterVersion, RaftIndex, ShardId};
use millpond_core::query::deletion::Deletion;
use millpond_core::time::nanos;
use millpond_core::{limits, mutant};
use tokio::time::Instant;

use super::rules;
use crate::alerts;
use crate::backup::rollback::{self, DecoyWait, RollbackSign};
use crate::backup::saver::DeleteSaver;
use crate::context::retention_policy::settled::Recorder;
use crate::context::state::HidingRequest;
use crate::maintenance::control::fence_all;
use crate::maintenance::job::{Job, Worker};
use crate::maintenance::progress::Progress;
use crate::metadata::catalogue::{CatalogueError, change_catalogue, record_settings};

#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    /// The reports of the previous round.
    earlier: StorageReports,
    /// What the recorded rules were derived from, and for a follower, the time at which it restarted their waits.
    rules_checked: (rules::RuleInputs, Option<i64>),
    saver: DeleteSaver,
    /// When this node first saw each hidden request, by its version.
    hidden_since: BTreeMap<RaftIndex, Instant>,
    /// When this node first saw that each request's records were erased, by its version.
    erased_since: BTreeMap<RaftIndex, Instant>,
    /// When this node first saw each request that waits for its derived records, also on the clock of the rules, by its version.
    pending_since: BTreeMap<RaftIndex, (Instant, i64)>,
    /// The versions of the erasing requests that were applied to the alerts.
    erased_from_alerts: BTreeSet<RaftIndex>,
    /// The fences of this round, by tenant. Each makes every shard seal, so a tenant's requests share one.
    fences: BTreeMap<String, Vec<RaftIndex>>,
    /// The last sign of a rollback, and when it was seen.
    rollback: Option<(Instant, RollbackSign)>,
}

impl Job for Coordinator {
    async fn run(&mut self, worker: &Worker) -> bool {
        let cluster = worker.context().state.cluster().current();
        let is_active = worker.leads(ShardId::METADATA) && cluster.version() >= ClusterVersion::TIERING;
        let error = if is_active {
            let saved = self.saver.save(worker.context(), &worker.myself, None);
            let ended = self.end_derived(worker).await;
            let advanced = self.advance_all(worker, &cluster).await;
            let recorded = self.record_rules(worker, Recorder::Leader).await.map_err(|error| error.to_string());
            advanced.and(ended).and(recorded).and(saved).err()
        } else {
            self.saver = DeleteSaver::default();
            self.erased_since.clear();
            // A follower that cannot reach the leader has nothing to report: the next round tries again.
            drop(self.record_rules(worker, Recorder::Follower).await);
            None
        };
        worker.storage.progress.lock().sharing_error = self.saver.sharing_error();
        let earlier = std::mem::replace(&mut worker.storage.progress.lock().coordinator_error, error.clone());
        if let Some(error) = error.filter(|error| Some(error) != earlier.as_ref()) {
            tracing::warn!(%error, "cannot advance delete requests or retention rules; will retry");
        }
        false
    }
}

impl Coordinator {
    async fn record_rules(&mut self, worker: &Worker, recorder: Recorder) -> Result<(), CatalogueError> {
        let context = worker.context();
        record_settings(context, |settings| settings.limits_change(recorder)).await?;
        let restart = (recorder == Recorder::Follower).then(|| context.settings().restart_time());
        let inputs = (rules::RuleInputs::of(&context.config(), &context.state.cluster().current()), restart);
        if self.rules_checked != inputs {
            record_settings(context, |settings| settings.changes(recorder)).await?;
            self.rules_checked = inputs;
        }
        Ok(())
    }

    /// Extends requests over the history and the samples that rules have stored while they did not know those requests yet.
    async fn end_derived(&mut self, worker: &Worker) -> Result<(), String> {
        let (context, earlier) = (worker.context(), std::mem::take(&mut self.pending_since));
        let (active, mut due, mut times) = (context.active_deletes()?, Vec::new(), BTreeMap::new());
        for hiding in active.hiding.values().filter(|it| awaits_derived(&it.request)) {
            let tenant = &hiding.request.tenant;
            let (since, at) = match earlier.get(&hiding.version).or(times.get(tenant)) {
                Some(known) => *known,
                None => {
                    let now = (Instant::now(), alerts::time_of_rules(context, tenant).await);
                    *times.entry(tenant).or_insert(now)
                }
            };
            self.pending_since.insert(hiding.version, (since, at));
            due.extend((since.elapsed() >= limits::DERIVED_WRITES_END).then_some(hiding));
        }
        if due.is_empty() {
            return Ok(());
        }
        let ends: Vec<u64> = fence_all(context, RaftIndex(0), "").await?.iter().map(|end| end.next_offset.0).collect();
        for HidingRequest { key, version, request } in due.into_iter().map(Arc::as_ref) {
            let mut selection = request.selection().expect("it hides records").clone();
            let ends = if mutant!(DerivedRecordsOutlastDelete) { selection.ends.clone() } else { ends.clone() };
            let derived = selection.derived.as_mut().expect("it awaits them");
            (derived.ends, derived.known_at) = (Some(ends), derived.until.min(self.pending_since[version].1));
            let stage = DeleteStage::Hidden(selection);
            let old = Versioned { name: key.name.clone(), version: *version, value: request.clone() };
            let replaced = change_catalogue(context, old.replace(&DeleteRequest { stage, ..request.clone() })).await;
            replaced.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    async fn advance_all(&mut self, worker: &Worker, cluster: &ClusterState) -> Result<(), String> {
        let active = worker.context().state.deletes().active()?;
        if active.open == 0 {
            return Ok(());
        }
        let is_waiting = active.erasing.is_empty() && active.purging.is_empty();
        let later = if is_waiting { StorageReports::new() } else { worker.storage.reports().await };
        let earlier = std::mem::replace(&mut self.earlier, later);
        let (mut done, mut open): (Vec<_>, Vec<_>) = cluster
            .catalogue()
            .all::<DeleteRequest>()
            .map_err(|error| error.to_string())?
            .into_iter()
            .partition(|request| request.value.is_done());
        let now = worker.storage.now();
        self.retain_due(worker, &mut open, now);
        open.retain(|request| !awaits_derived(&request.value));
        // If the tier is down, the running erasure cannot end, and need not keep the others from the local files.
        let is_stuck = worker.storage.progress.lock().description_error.is_some();
        let is_pressing = |it: &Versioned<DeleteRequest>| is_hidden(it) && it.value.is_pressing(now);
        if cluster.is_erasing(active.erasing.version, &earlier, &self.earlier)
            && !is_stuck
            && !open.iter().any(is_pressing)
        {
            open.retain(|request| !is_hidden(request));
        }
        self.fences.clear();
        let oldest = open.iter().filter(|request| is_hidden(request)).map(|request| request.value.grace_start()).min();
        let mut outcome = if let Some(oldest) = oldest {
            self.check_rollback(worker, now.saturating_sub(oldest), &mut open).await
        } else {
            Ok(())
        };
        self.count_waits(worker, &open).await.map_err(|error| error.to_string())?;
        open.retain(|request| outcome.is_ok() || !is_hidden(request));
        self.erased_since.retain(|version, _| open.iter().any(|request| request.version == *version));
        self.erased_from_alerts.retain(|version| open.iter().any(|request| request.version == *version));
        for request in open {
            match self.next_stage(worker, cluster, &earlier, &request, now).await {
                Ok(Some(stage)) => advance(worker, &request, stage).await.map_err(|error| error.to_string())?,
                Ok(None) => {}
                // The other requests may not need what this one waits for.
                Err(why) => outcome = Err(why),
            }
        }
        done.sort_by_key(|request| request.version);
        for oldest in &done[..done.len().saturating_sub(limits::DELETES_FINISHED_KEPT)] {
            change_catalogue(worker.context(), oldest.remove()).await.map_err(|error| error.to_string())?;
        }
        outcome
    }

    /// Leaves out the requests whose grace period is running. If the clocks have jumped, it is measured on the monotonic clock.
    fn retain_due(&mut self, worker: &Worker, open: &mut Vec<Versioned<DeleteRequest>>, now: i64) {
        let (time, grace) = (worker.context().state.time(), worker.context().config().cluster.deletes.grace.0);
        let (watched, earlier) = (time.without_jumps(now), std::mem::take(&mut self.hidden_since));
        open.retain(|request| !request.value.is_held());
        open.retain(|request| {
            if !is_hidden(request) {
                return true;
            }
            let since = earlier.get(&request.version).copied().unwrap_or_else(Instant::now);
            self.hidden_since.insert(request.version, since);
            let (erase_at, began) = (request.value.erase_at, request.value.grace_start());
            watched >= erase_at || since.elapsed() >= grace && (now >= erase_at || time.is_from_wrong_clock(began, now))
        });
    }

    /// `age` is that of the oldest request that is due, in nanoseconds. Soon after a failure, this only repeats the error.
    /// If any of the `open` requests may wait no longer for the decoys, the other hidden ones are left out.
    async fn check_rollback(
        &mut self,
        worker: &Worker,
        age: i64,
        open: &mut Vec<Versioned<DeleteRequest>>,
    ) -> Result<(), String> {
        if self.rollback.as_ref().is_none_or(|(at, _)| at.elapsed() >= limits::BACKUP_DELETES_RETRY) {
            let context = worker.context();
            let (cluster, grace) = (context.state.cluster().current(), context.config().cluster.deletes.grace.0);
            let waits = ErasureWaits::of(cluster.catalogue()).map_err(|error| error.to_string())?;
            let is_over = |it: &Versioned<DeleteRequest>| is_hidden(it) && waits.is_over(&it.name, &it.value);
            let is_urgent = open.iter().any(is_over);
            open.retain(|it| !is_hidden(it) || is_over(it) == is_urgent);
            // A rollback begins with a start. For a later request, an outage of a store is no sign of one.
            let needs_proof = nanos(context.state.uptime()) < age.max(nanos(grace));
            let wait = if is_urgent { DecoyWait::Skip } else { DecoyWait::Require };
            self.rollback = rollback::check(context, needs_proof, wait).await.err().map(|sign| (Instant::now(), sign));
        }
        self.rollback.as_ref().map_or(Ok(()), |(_, sign)| Err(sign.to_string()))
    }

    /// Records for how long the `due` requests have waited for the decoys. After the first stage, the sweeps do that waiting.
    async fn count_waits(&self, worker: &Worker, due: &[Versioned<DeleteRequest>]) -> Result<(), CatalogueError> {
        let (context, cluster) = (worker.context(), worker.context().state.cluster().current());
        let (catalogue, waits) = (cluster.catalogue(), ErasureWaits::of(cluster.catalogue())?);
        let is_undecided = matches!(self.rollback, Some((_, RollbackSign::Undecided { .. })));
        let has_decoys = catalogue.list::<Decoy>("").next().is_some();
        let mut next = waits.clone();
        for request in due.iter().filter(|it| if is_hidden(it) { is_undecided } else { has_decoys }) {
            if !waits.is_over(&request.name, &request.value) {
                next.count(&request.name, &request.value, worker.storage.now(), context.state.uptime());
            }
        }
        next.retain(|id| matches!(catalogue.get::<DeleteRequest>(id), Ok(Some(it)) if !it.value.is_done()));
        if next == waits { Ok(()) } else { change_catalogue(context, catalogue.put(ErasureWaits::NAME, &next)).await }
    }

    /// Returns the stage that a request may enter now, after doing what that needs.
    async fn next_stage(
        &mut self,
        worker: &Worker,
        cluster: &ClusterState,
        earlier: &StorageReports,
        Versioned { name, version, value: request }: &Versioned<DeleteRequest>,
        now: i64,
    ) -> Result<Option<DeleteStage>, String> {
        Ok(match &request.stage {
            DeleteStage::Hidden(selection) => {
                // From the next stage on, it could not be cancelled any more.
                compiled(worker, name).await?;
                if !self.fences.contains_key(&request.tenant) {
                    let newest = cluster.catalogue().version::<DeleteRequest>();
                    let fences = fence_all(worker.context(), newest, &request.tenant).await?;
                    self.fences.insert(request.tenant.clone(), fences.iter().map(|it| it.position.index).collect());
                }
                let through = self.fences[&request.tenant].clone();
                Some(DeleteStage::Erasing { selection: selection.clone(), through })
            }
            DeleteStage::Erasing { through, .. } if cluster.is_erased(*version, earlier, &self.earlier) => {
                alerts::erase(worker.context(), &request.tenant, compiled(worker, name).await?, now).await?;
                // The next stage drops the query, without which a restore or an attachment would bring the records back.
                let erased = *self.erased_since.entry(*version).or_insert_with(Instant::now);
                let is_saved = self.saver.save(worker.context(), &worker.myself, Some(erased))?;
                (is_saved && is_described(worker, |progress| progress.described >= *version)?)
                    .then(|| DeleteStage::Purging { through: through.clone() })
            }
            // The segments may take hours, during which a receiver could still be sent a waiting notification.
            DeleteStage::Erasing { .. } if !self.erased_from_alerts.contains(version) => {
                alerts::erase(worker.context(), &request.tenant, compiled(worker, name).await?, now).await?;
                self.erased_from_alerts.insert(*version);
                None
            }
            DeleteStage::Purging { .. } if cluster.purging_progress(*version, &self.earlier).is_complete() => {
                if !worker.storage.adopted_tiers(cluster.catalogue()).map_err(|error| error.to_string())?.is_empty() {
                    let notice = || {
                        "an adopted former tier stays for up to ten minutes, in case its cluster still runs".to_owned()
                    };
                    return Err(worker.storage.progress.lock().former_tier_error.clone().unwrap_or_else(notice));
                }
                is_described(worker, |progress| progress.undescribed.contains(name))?
                    .then_some(DeleteStage::Done { at: now })
            }
            DeleteStage::Erasing { .. } | DeleteStage::Purging { .. } | DeleteStage::Done { .. } => None,
        })
    }
}

async fn compiled(worker: &Worker, id: &str) -> Result<Arc<Deletion>, String> {
    let active = worker.context().active_deletes()?;
    let request = active.hiding.get(id).ok_or_else(|| format!("the delete request {id} has just changed"))?;
    worker.context().deletion(request).await.map_err(|error| error.to_string())
}

/// Returns true if the tier needs no description, or this node has published one that `suffices`.
fn is_described(worker: &Worker, suffices: impl FnOnce(&Progress) -> bool) -> Result<bool, String> {
    let (is_needed, progress) = (worker.storage.destination().is_some(), worker.storage.progress.lock());
    if !is_needed || suffices(&progress) { Ok(true) } else { progress.description_error.clone().map_or(Ok(false), Err) }
}

async fn advance(
    worker: &Worker,
    request: &Versioned<DeleteRequest>,
    stage: DeleteStage,
) -> Result<(), CatalogueError> {
    let name = stage.name();
    change_catalogue(worker.context(), request.replace(&DeleteRequest { stage, ..request.value.clone() })).await?;
    tracing::info!(name: "delete_advanced", id = request.name, tenant = request.value.tenant, stage = name, "delete request advanced");
    Ok(())
}

fn is_hidden(request: &Versioned<DeleteRequest>) -> bool {
    matches!(request.value.stage, DeleteStage::Hidden(_))
}

fn awaits_derived(request: &DeleteRequest) -> bool {
    request.selection().and_then(|selection| selection.derived.as_ref()).is_some_and(|derived| derived.ends.is_none())
}
