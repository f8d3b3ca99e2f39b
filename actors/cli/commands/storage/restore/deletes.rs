//! The delete requests that a restore applies. The original cluster may add and cancel them while the restore runs or is interrupted.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use millpond_actors::backup::store::BackupStore;
use millpond_core::backup::{BackupManifest, RestoreHistory, RestoreProgress, SavedDelete, SourceTier};
use millpond_core::config::BackupStoreUrl;
use millpond_core::query::deletion::Deletion;
use millpond_core::time::to_rfc3339;
use serde::Serialize;

use super::RestoreTarget;
use super::choice::newest_of_relatives;
use crate::commands::storage::backup::saved_deletes;
use crate::output::escape::escaped;

/// What to do with the requests of another cluster that has the same records. Only the operator knows whether it replaced the original or
/// was a copy for a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LaterDeletes {
    /// Delete their records here too
    Apply,
    /// Keep their records
    Ignore,
}

/// The requests that may concern a backup's records, as of one moment.
pub(super) struct Requests<'a> {
    manifest: &'a BackupManifest,
    /// Those of the backup's cluster.
    source: Vec<SavedDelete>,
    /// Those of the other clusters that have its records, except the target. A copy saves its requests under the source's id.
    relatives: Vec<SavedDelete>,
    /// Those that the target has saved in the store. They keep their queries when they are done.
    saved_by_target: Vec<SavedDelete>,
    /// Those that the target lists.
    pub(super) target: Vec<SavedDelete>,
    /// The ids of those that a store has only without their queries.
    lost: BTreeSet<String>,
    tier: SourceTier,
}

impl<'a> Requests<'a> {
    pub(super) async fn read(
        store: &BackupStore,
        manifest: &'a BackupManifest,
        target: &RestoreTarget,
    ) -> Result<Self> {
        let RestoreHistory { deletes: listed, source_tier: tier, .. } =
            target.history_with(manifest).await?.unwrap_or_default();
        let lineage = store.lineage().await?;
        // Below cluster version 11, a backup does not say which requests of its ancestors were applied already.
        let ignored = if manifest.history.is_none() { lineage.ancestors(manifest.cluster()) } else { BTreeSet::new() };
        let inherited = manifest.history.as_ref().map_or(&[][..], |history| &history.inherited_ends);
        let saved_by = async |cluster, ends| -> Result<Vec<_>> {
            Ok(saved_deletes(store, cluster).await?.into_iter().map(|saved| saved.within(ends)).collect())
        };
        let mut relatives = Vec::new();
        for cluster in lineage.relatives(manifest.cluster()).difference(&ignored).filter(|it| **it != target.cluster) {
            relatives.extend(saved_by(*cluster, inherited).await?);
        }
        let saved_by_target = saved_by(target.cluster, &[]).await?;
        let mut source = saved_deletes(store, manifest.cluster()).await?;
        let is_lost = |saved: &mut SavedDelete| saved.request.has_lost_query();
        let lost = source.extract_if(.., is_lost).chain(relatives.extract_if(.., is_lost)).map(|it| it.id).collect();
        // Either the store has missed these or the tier their cancellation, so the operator is asked.
        for published in tier.all_deletes().filter(|it| it.request.known_selection().is_some()) {
            if source.iter().chain(&relatives).all(|saved| saved.id != published.id) {
                let is_own = published.cluster == manifest.cluster().0;
                relatives.push(if is_own {
                    published.clone().for_backup(manifest.ended)
                } else {
                    published.clone().within(inherited)
                });
            }
        }
        relatives.retain(|later| !manifest.history.iter().any(|history| history.inherited_deletes.contains(&later.id)));
        // Only this backup is asked, because any other may be a copy's.
        let (horizon, is_finished) =
            (manifest.horizon(), |id: &String| manifest.history.iter().any(|it| it.inherited_deletes.contains(id)));
        let disowned = source.extract_if(.., |saved| {
            (saved.request.is_held() || manifest.deletes.is_some() && horizon.disowns(saved)) && !is_finished(&saved.id)
        });
        relatives.extend(disowned.map(|saved| saved.for_backup(manifest.ended)));
        Ok(Self { manifest, source, relatives, saved_by_target, target: listed, lost, tier })
    }

    /// Says so if the target's tier may be an empty mount point, or if the store may be an older copy unnoticed.
    pub(super) fn warn_of_tier(&self, url: &BackupStoreUrl) {
        let history = self.manifest.history.as_ref();
        let used_tier = history.and_then(|history| history.used_tier.as_ref());
        if let Some(unused) = self.tier.unused_share() {
            let (is_held, unused) = (history.is_some_and(|history| history.used_share(unused)), escaped(unused));
            eprintln!(
                "warning: the tier {unused} has nothing of the backup's cluster; if it is a share, mount it and run this command again"
            );
            if is_held {
                eprintln!(
                    "note: unless it is done, the first upload waits for the share; if the old tier is lost, run `millpond store adopt {unused}`"
                );
            }
        }
        let is_copy = history.is_some_and(|history| !history.backup_stores.iter().any(|store| url.is(store)));
        if self.tier.is_partial {
            eprintln!(
                "warning: the cluster cannot read all of its tier, which may have delete requests that the store has missed. Once it can, \
                 it hides their records, and `millpond status` names them"
            );
        }
        let why = if is_copy {
            "the backup was made at another URL"
        } else if used_tier.is_some() && self.tier.deletes.is_none() {
            "the old tier was not read"
        } else {
            return;
        };
        eprintln!("note: {why}; if this is a copy of the backup store, repeat the deletes since it was copied");
    }

    /// Fails if the store lacks a request that the cluster's newest backup names as finished, or that the tier names,
    /// unless that is accepted.
    pub(super) async fn check_complete(&self, store: &BackupStore, is_accepted: bool) -> Result<()> {
        let (saved, manifest) = (self.ids(), self.manifest);
        let inherited = manifest.history.as_ref().map_or(&[][..], |history| &history.inherited_deletes);
        let is_missing = |id: &String| !saved.contains(id) && !inherited.contains(id);
        let newest = store.newest(manifest.cluster()).await?.and_then(|newest| newest.history).unwrap_or_default();
        let mut lost: BTreeSet<_> = newest.inherited_deletes.into_iter().filter(is_missing).collect();
        // A request that was open, or that a relative has applied, may have been cancelled. An older backup does not say which preceded it.
        let relatives = newest_of_relatives(store, manifest.cluster()).await?;
        let applied = relatives.into_iter().filter_map(|it| it.history).flat_map(|it| it.inherited_deletes);
        let open = manifest.deletes.iter().flat_map(|deletes| deletes.pending.clone());
        let mut doubtful: BTreeSet<_> = applied.chain(open).filter(|id| is_missing(id) && !lost.contains(id)).collect();
        if manifest.history.is_none() {
            doubtful.append(&mut lost);
        }
        // An older copy of the store has no sign of the requests since.
        let is_later = |it: &&SavedDelete| {
            if it.cluster == manifest.cluster().0 {
                manifest.may_hold(it)
            } else {
                it.request.created > manifest.began
                    || manifest.history.iter().any(|history| history.unsearched.includes(it))
            }
        };
        lost.extend(self.tier.all_deletes().filter(is_later).map(|it| it.id.clone()).filter(is_missing));
        lost.extend(self.lost.iter().filter(|id| is_missing(id)).cloned());
        let listed = |ids: &BTreeSet<String>| escaped(&Vec::from_iter(ids.iter().map(String::as_str)).join(", "));
        if !doubtful.is_empty() {
            eprintln!(
                "warning: the store lacks these delete requests; repeat any that was neither cancelled nor finished before this backup: {}",
                listed(&doubtful)
            );
        }
        let open: BTreeSet<_> =
            self.source.iter().filter(|saved| !saved.is_final).map(|saved| saved.id.clone()).collect();
        if !open.is_empty() && newest.backup_stores.len() > 1 {
            eprintln!(
                "warning: these delete requests could still be cancelled, and a backup store that was down may lack them. If their \
                 cluster is lost, repeat them in this one: {}",
                listed(&open)
            );
        }
        let is_unpublished =
            |id: &&String| self.tier.deletes.as_ref().is_some_and(|all| all.iter().all(|it| it.id != **id));
        for id in open.iter().filter(is_unpublished) {
            eprintln!(
                "warning: delete request {} is applied, but the old tier lacks it, so it may have been cancelled",
                escaped(id)
            );
        }
        if !lost.is_empty() {
            let why = format!(
                "the store lacks these delete requests, so this backup brings their records back: {}",
                listed(&lost)
            );
            ensure!(
                is_accepted,
                "{why}. Restore a newer backup, or replace `deletes/` from a copy of the store. If a trial restore made them, or \
                 to go on anyway, pass --accept-missing-deletes"
            );
            eprintln!("warning: {why}");
        }
        Ok(())
    }

    /// Names the requests that a copy may have saved before the store had markers. They look like the source's own, so they apply.
    pub(super) fn name_unconfirmed(&self) {
        let manifest = self.manifest;
        let is_confirmed = |saved: &SavedDelete| {
            manifest.history.iter().any(|it| manifest.may_hold(saved) || it.inherited_deletes.contains(&saved.id))
        };
        for SavedDelete { id, request, .. } in self.source.iter().filter(|saved| !is_confirmed(saved)) {
            eprintln!(
                "note: applying the delete request of {} at {}; if a copy of the cluster made it, remove deletes/{} from the store, and \
                 restore a backup of the original into a new cluster",
                escaped(&request.requested_by),
                to_rfc3339(request.created),
                escaped(&SavedDelete::object(manifest.cluster(), id))
            );
        }
    }

    /// Fails if the target has a request that can still be cancelled, unless the operator has chosen to apply it.
    pub(super) fn check_final(&self, choice: Option<LaterDeletes>) -> Result<()> {
        let open: Vec<_> = self.target.iter().filter(|own| !own.is_final).map(SavedDelete::summary).collect();
        let why = "the restore leaves out the records of these delete requests, and cancelling one later does not bring them back";
        ensure!(
            open.is_empty() || choice == Some(LaterDeletes::Apply),
            "{why}. Cancel them now, wait until their grace period ends, or pass `--later-deletes apply`:\n{}",
            open.join("\n")
        );
        if !open.is_empty() {
            eprintln!("warning: {why}:\n{}", open.join("\n"));
        }
        Ok(())
    }

    /// Returns the ids of the requests that the restore obeys, and the records that they delete.
    pub(super) fn compile(
        &self,
        choice: Option<LaterDeletes>,
        accepts_loss: bool,
    ) -> Result<(BTreeSet<String>, Vec<Arc<Deletion>>)> {
        let source = self.source.iter().map(|saved| saved.clone().for_backup(self.manifest.ended));
        let mut saved: Vec<_> = source.chain(self.saved_by_target.clone()).collect();
        let mut later = self.relatives.clone();
        // A recovered cluster saves the requests that it has inherited once more.
        later.retain(|later| saved.iter().all(|own| own.id != later.id));
        ensure!(
            later.iter().all(|it| !it.request.is_held()) || choice.is_some(),
            "some of these delete requests are undecided: a cluster that attached the tier has cancelled them, or a restore has missed \
             them. If they still hold, as when only a drill cancelled them, pass `--later-deletes apply`. To get their records back, \
             pass `--later-deletes ignore`:\n{}",
            later.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
        );
        ensure!(
            later.is_empty() || choice.is_some(),
            "records were deleted in a cluster that was restored, recovered or copied from this one or from its source, or in that \
             source, or before a rollback, or while this store was out of reach. To leave them out, pass `--later-deletes apply`, which \
             can also leave out matching records that have arrived since. If that cluster was only a copy, or old \
             nodes that returned after a recovery, pass `--later-deletes ignore`:\n{}",
            later.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
        );
        if choice == Some(LaterDeletes::Ignore) {
            later.drain(..).for_each(|ignored| {
                eprintln!("note: keeping the records of this delete request:\n{}", ignored.summary())
            });
        }
        let mixed_until = self.manifest.history.as_ref().and_then(|history| history.mixed_until);
        let inexact: Vec<_> =
            later.iter().filter(|it| Some(it.request.created) <= mixed_until).map(SavedDelete::summary).collect();
        ensure!(
            accepts_loss || inexact.is_empty(),
            "an earlier restore has mixed the records of these requests with later ones, whose matches would be left out too. Pass \
             `--later-deletes ignore` and make narrower requests before you let clients in, or pass --accept-data-loss:\n{}",
            inexact.join("\n")
        );
        saved.extend(later);
        let ids = saved.iter().chain(&self.target).map(|saved| saved.id.clone()).collect();
        for own in &self.target {
            if own.request.selection().is_some() {
                saved.push(own.clone().at_any_offset());
            } else if saved.iter().all(|saved| saved.id != own.id) {
                eprintln!("warning: the backup may have records of this cluster's delete request\n{}", own.summary());
            }
        }
        Ok((ids, saved.iter().map(|saved| saved.deletion().map(Arc::new)).collect::<Result<_, _>>()?))
    }

    /// If the target must search its tier again, returns the ids of the requests that the restore has seen and does not apply.
    pub(super) fn awaits_tier(&self, applied: &BTreeSet<String>) -> Option<BTreeSet<String>> {
        let seen = self
            .ids()
            .into_iter()
            .chain(self.lost.clone())
            .chain(self.tier.all_deletes().map(|saved| saved.id.clone()));
        let is_inherited = self.manifest.history.iter().any(|history| !history.unsearched.is_empty());
        (self.tier.is_partial || self.tier.deletes.is_none() || is_inherited)
            .then(|| seen.filter(|id| !applied.contains(id)).collect())
    }

    pub(super) fn ids(&self) -> BTreeSet<String> {
        let all = [&self.source, &self.relatives, &self.saved_by_target, &self.target];
        all.into_iter().flatten().map(|saved| saved.id.clone()).collect()
    }

    /// Describes the requests that the first attempt did not apply, if there are any. Some of their records may have been stored. The
    /// choice to ignore the relatives' requests covers those that were known at the `start` of this attempt.
    pub(super) fn missed(
        &self,
        progress: &RestoreProgress,
        start: &Self,
        choice: Option<LaterDeletes>,
    ) -> Option<String> {
        let ignored = if choice == Some(LaterDeletes::Ignore) { &start.relatives[..] } else { &[] };
        let own: Vec<_> =
            self.source.iter().filter(|saved| self.manifest.may_hold(saved)).chain(&self.target).collect();
        let is_other = |other: &&SavedDelete| own.iter().copied().chain(ignored).all(|known| known.id != other.id);
        let is_taken_over =
            |id: &String| self.target.iter().any(|own| own.id == *id && own.request.renewed > Some(progress.updated));
        let describe = |saved: &SavedDelete| {
            (!progress.deletes.contains(&saved.id) && !is_taken_over(&saved.id)).then(|| saved.summary())
        };
        let mut lines: Vec<_> = own.iter().copied().filter_map(describe).collect();
        let others: Vec<_> = self.relatives.iter().filter(is_other).filter_map(describe).collect();
        if !others.is_empty() {
            let advice = "Another cluster with the same records made the following. If it is only a copy, do NOT repeat them, and pass \
                          `--later-deletes ignore`:";
            lines.extend([advice.to_owned()].into_iter().chain(others));
        }
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

/// Reports the requests that the restore has applied and that are no longer among `ids`.
pub(super) fn warn_of_cancelled(progress: &RestoreProgress, ids: &BTreeSet<String>) {
    for id in progress.deletes.difference(ids) {
        eprintln!(
            "warning: delete request {id} was cancelled after this restore began; the records that were already left out stay \
             missing, unless you restore into a new cluster"
        );
    }
}
