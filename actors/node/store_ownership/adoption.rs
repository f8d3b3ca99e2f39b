//! Makes this cluster the owner of its tier, of a former tier or of a backup store, after checking what the store has and it lacks.

use std::collections::{BTreeMap, BTreeSet};

use millpond_api::backup::{AdoptRequest, LaterDeletes};
use millpond_core::backup::{SavedDelete, ancestors, inherited_ends};
use millpond_core::cluster::{ClusterState, NotOwned, Recovery, Versioned};
use millpond_core::config::BackupStoreUrl;
use millpond_core::deletion::DeleteRequest;
use millpond_core::entry::{BundleMeta, TierEntry, segment_offsets};
use millpond_core::id::{ClusterId, Offset, ShardId, Term};
use millpond_core::recovery::description::{ClusterDescription, ShardDescription};
use millpond_core::recovery::foreign_deletes;
use millpond_core::shard::first_local;
use millpond_core::storage::tier::{audit, shard_prefix};
use serde::Serialize;

use super::StoreChangeError::{Refused, Unavailable};
use super::{Outcome, hidden_deletes};
use crate::backup::deletes::horizons;
use crate::backup::locations::{self, BackupLocation};
use crate::backup::rollback::{self, DecoyWait};
use crate::backup::store::BackupStoreError;
use crate::backup::{claims, peer};
use crate::maintenance::StorageHandle;
use crate::runtime::env::store::{ObjectStore, StoreErrorKind};
use crate::store_ownership::check::{MARKERS_DIR, Ownership, OwnershipError, marked_tiers};
use crate::tier::descriptions::{Descriptions, described, unless_damaged};
use crate::tier::{FormerTier, TierDirectory};

/// Fails if an adoption would lead to the removal of records that the cluster lacks, unless that is accepted.
fn check_loss(records: u64, request: &AdoptRequest) -> Outcome {
    if records == 0 || request.accept_data_loss {
        return Ok(());
    }
    Err(Refused(format!(
        "{} has up to {records} records that this cluster lacks, and they would be removed. To keep them, make a new cluster with \
         `millpond store attach`. To give them up, pass --accept-data-loss",
        request.url
    )))
}

/// Fails for an empty store, unless that is accepted. Whatever else the cluster has refused it for, it may be a mount point.
fn check_mounted(is_empty: bool, request: &AdoptRequest) -> Outcome {
    if !is_empty || request.accept_data_loss {
        return Ok(());
    }
    Err(Refused(format!(
        "{} lacks all that was stored there, so it may be the wrong one. Mount the right one. If it was emptied for good, pass \
         --accept-data-loss",
        request.url
    )))
}

/// Fails for a damaged delete request, whose records would stay visible, unless that is accepted.
fn readable(saved: Vec<Result<SavedDelete, BackupStoreError>>, request: &AdoptRequest) -> Outcome<Vec<SavedDelete>> {
    if let Some(why) = saved.iter().find_map(|it| it.as_ref().err()).filter(|_| !request.accept_data_loss) {
        return Err(Refused(format!(
            "a delete request cannot be read: {why}. Replace that object from a copy of the store. Or remove it, and \
             repeat the request unless this cluster has it"
        )));
    }
    Ok(saved.into_iter().flatten().collect())
}

/// Fails for a damaged description, unless its loss is accepted.
async fn read_description(
    store: &dyn ObjectStore,
    directory: ClusterId,
    request: &AdoptRequest,
) -> Outcome<Option<ClusterDescription>> {
    let other = Descriptions { store, directory, group: ShardId::METADATA }.read().await;
    if !request.accept_data_loss && other.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Corrupt) {
        return Err(Refused(format!(
            "the description in {} is damaged, so its shards and delete requests are unknown. To go on, pass --accept-data-loss",
            request.url
        )));
    }
    Ok(unless_damaged(other)?)
}

/// Counts the records in a directory's objects from each shard's end on. A listing also finds what no description has.
async fn records_beyond(store: &dyn ObjectStore, directory: ClusterId, ends: &[u64]) -> Outcome<u64> {
    let lacking = |name: &String| {
        let [shard, _, file] = name.split('/').collect::<Vec<_>>()[..] else { return None };
        let ((from, to), end) = (segment_offsets(file)?, ends.get(shard.parse::<usize>().ok()?));
        to.0.saturating_add(1).checked_sub(from.0.max(end.copied().unwrap_or(0)))
    };
    Ok(store.list(directory.to_string()).await?.iter().filter_map(lacking).sum())
}

/// Fails if the old cluster has cancelled a request since its tier was attached, unless the erasure is accepted.
fn check_cancelled(
    cluster: &ClusterState,
    attached: &Recovery,
    described: &[SavedDelete],
    request: &AdoptRequest,
) -> Outcome {
    let mut cancelled: Vec<_> = hidden_deletes(cluster)?.into_iter().map(|own| own.name).collect();
    cancelled.retain(|id| attached.deletes.contains(id) && described.iter().all(|saved| saved.id != *id));
    if cancelled.is_empty() || request.accept_data_loss {
        return Ok(());
    }
    Err(Refused(format!(
        "the old cluster no longer has these delete requests, so it has probably cancelled them: {}. Run `millpond delete cancel` \
         for each. To erase their records, pass --accept-data-loss",
        cancelled.join(", ")
    )))
}

/// Which of another cluster's bundles the tier's descriptions may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Undescribed {
    None,
    /// A copy may have stopped before it published them.
    Newest,
    /// An older build describes nothing.
    Any,
}

/// What the admin has to know after an adoption.
#[derive(Debug, Default, Serialize)]
pub struct Adoption {
    /// Summaries of the requests that ever got a new grace period.
    renewed_deletes: Vec<String>,
    /// Summaries of the requests that were to be applied, but whose queries no store has.
    unapplied_deletes: Vec<String>,
    /// The backup stores whose delete requests could not be read.
    unread_stores: Vec<String>,
    /// The id of the cluster's newest backup in the store.
    newest_backup: Option<String>,
    /// Whether the store has records of an unrelated cluster, which are not adopted.
    has_foreign_data: bool,
}

impl StorageHandle {
    /// Makes this cluster the store's owner. After a rollback, which may have lost a cancellation, the open delete requests get a new grace
    /// period.
    pub async fn adopt_store(&self, url: &BackupStoreUrl, request: &AdoptRequest) -> Outcome<Adoption> {
        let cluster = self.current_cluster().await?;
        let hidden = hidden_deletes(&cluster)?;
        if !hidden.is_empty() && rollback::check(&self.context, true, DecoyWait::Skip).await.is_err() {
            self.renew_grace(&hidden).await?;
        }
        let mut adoption = Adoption::default();
        let is_own = self.context.tier.directory_url().is_some_and(|own| url.is(&own));
        match FormerTier::get(cluster.catalogue(), url.as_str())?.filter(|_| !is_own) {
            _ if self.is_tier(url) => {
                adoption = self.adopt_tier(&cluster, request).await?;
                // Backups may have been made to the same URL.
                let has_backups = locations::known_urls(&cluster)?.iter().any(|known| url.is(known.as_str()));
                if has_backups { self.adopt_backups(&cluster, url, request, &mut adoption).await } else { Ok(()) }
            }
            Some(former) => self.adopt_former(former, request).await,
            None => self.adopt_backups(&cluster, url, request, &mut adoption).await,
        }?;
        // A repeated request names them too, because the first response may have been lost.
        let renewed =
            hidden_deletes(&*self.current_cluster().await?)?.into_iter().filter(|own| own.value.renewed.is_some());
        let renewed_deletes = renewed.filter_map(|own| Some(SavedDelete::new(cluster.id()?, own).summary())).collect();
        Ok(Adoption { renewed_deletes, ..adoption })
    }

    async fn adopt_tier(&self, cluster: &ClusterState, request: &AdoptRequest) -> Outcome<Adoption> {
        let (store, directory) = (self.context.tier.store().await?, self.directory()?);
        let is_empty =
            !store.has_any(directory.id.to_string()).await? && !store.has_any(MARKERS_DIR.to_owned()).await?;
        let is_used = self.context.tier.recorded_url().is_some();
        check_mounted(is_used && (is_empty || self.has_lost_every_object().await?), request)?;
        let ownership = Ownership::of_tier(&self.context);
        ownership.check_key_ring(&*store, self.shard_dirs(directory.id)).await?;
        let checked = ownership.check(&*store).await;
        let mut other = read_description(&*store, directory.id, request).await?;
        let undescribed = match checked {
            _ if rollback::has_original(&self.context, true, DecoyWait::Skip)
                .await
                .map_err(|why| Unavailable(why.to_string()))? =>
            {
                Undescribed::Any
            }
            Err(OwnershipError::NotOwned { why: NotOwned::UsedByCopy | NotOwned::UsedAfterUpgrade, .. }) => {
                Undescribed::Newest
            }
            Ok(()) | Err(_) => Undescribed::None,
        };
        let unlisted = self.unlisted_records(&*store, directory, other.as_ref(), undescribed).await?;
        if unlisted > 0
            && !request.accept_data_loss
            && matches!(checked, Err(OwnershipError::NotOwned { why: NotOwned::Outdated, .. }))
        {
            return Err(Refused(format!(
                "{} is an older copy, with records that were erased since, and attaching it would bring those back. Mount the current one. \
                 If that is lost, pass --accept-data-loss, and repair the tier from a backup. Without a backup, attach it to a new \
                 cluster, and repeat the deletes there before you let clients in",
                request.url
            )));
        }
        check_loss(unlisted, request)?;
        let (doubtful, unread_stores) = if let Some(other) = &mut other {
            self.complete_deletes(cluster, other, request).await?
        } else {
            Default::default()
        };
        if let Some(attached) = cluster.catalogue().recoveries()?.pop().filter(|_| directory.is_read_only) {
            let undescribed = records_beyond(&*store, directory.id, &attached.ends).await?;
            if undescribed > 0 && !request.accept_data_loss {
                return Err(Refused(format!(
                    "{} has up to {undescribed} records that the old cluster uploaded but never described, and they would be \
                     removed. Restore a backup if it has them. To give them up, pass --accept-data-loss",
                    request.url
                )));
            }
            other.iter().try_for_each(|other| check_cancelled(cluster, &attached, &other.deletes, request))?;
        }
        let has_foreign_data = ancestors(cluster.catalogue())?.is_empty()
            && marked_tiers(&*store).await?.iter().any(|it| *it != directory.id);
        let mut unapplied = Vec::new();
        if let Some(other) = other {
            let saved = [other.deletes, doubtful].concat();
            unapplied = foreign_deletes(cluster.catalogue(), saved.clone())?;
            self.take_over(saved, request).await?;
            unapplied.retain(|saved| {
                request.later_deletes == Some(LaterDeletes::Apply) && saved.request.selection().is_none()
            });
            // A renamed copy that adopts a copy of the tier must not get the original's backup stores back.
            let is_own = directory.is_read_only || other.name == self.context.config().cluster.name.as_str();
            for url in other.backup_stores.into_iter().flat_map(BackupStoreUrl::try_from).filter(|_| is_own) {
                self.change(locations::record_origin(&self.context, cluster, url)?).await?;
            }
        }
        // A URL that is not recorded yet may still be corrected.
        if is_used {
            ownership.adopt_and_mark(&*store).await?
        } else {
            ownership.adopt(self.now()).await?
        }
        self.set_directory(TierDirectory { is_read_only: false, ..directory }).await?;
        let unapplied_deletes = unapplied.iter().map(SavedDelete::summary).collect();
        Ok(Adoption { unapplied_deletes, unread_stores, has_foreign_data, ..Adoption::default() })
    }

    /// Completes a description's requests from the backup stores, which keep a query for as long as a backup has the records.
    /// Returns the doubtful requests in them after an attachment, and the stores that cannot be read.
    async fn complete_deletes(
        &self,
        cluster: &ClusterState,
        other: &mut ClusterDescription,
        request: &AdoptRequest,
    ) -> Outcome<(Vec<SavedDelete>, Vec<String>)> {
        let is_attached = self.directory()?.is_read_only;
        let lacks_query = |saved: &SavedDelete| saved.request.selection().is_none();
        if !is_attached && !foreign_deletes(cluster.catalogue(), other.deletes.clone())?.iter().any(lacks_query) {
            return Ok(Default::default());
        }
        let (copies, unread) = locations::deletes_of(&self.context.config(), other.cluster, &other.backup_stores).await;
        let needs_all = is_attached && request.later_deletes != Some(LaterDeletes::Ignore) && !request.accept_data_loss;
        if let Some(url) = unread.first().filter(|_| needs_all) {
            return Err(Refused(format!(
                "the backup store {url} is unreadable or empty, and may have delete requests that the tier lacks. Restore access to it. \
                 If it is gone for good, pass `--later-deletes ignore`, or --accept-data-loss to apply the requests of other stores"
            )));
        }
        let doubtful = if is_attached { other.add_later_deletes(&copies) } else { Vec::new() };
        for copy in copies.into_iter().filter(|copy| copy.cluster == other.cluster.0) {
            if let Some(saved) = other.deletes.iter_mut().find(|it| it.id == copy.id && lacks_query(it)) {
                *saved = copy;
            }
        }
        Ok((doubtful, unread))
    }

    /// Counts the records in the bundles that this cluster neither lists nor has dropped. A listing stands in for a lost description,
    /// and finds the `undescribed` bundles.
    async fn unlisted_records(
        &self,
        store: &dyn ObjectStore,
        TierDirectory { id: directory, is_read_only }: TierDirectory,
        other: Option<&ClusterDescription>,
        undescribed: Undescribed,
    ) -> Outcome<u64> {
        let shards = other.map_or(self.context.state.shards().count(), |other| other.shards);
        let deletes = other
            .map(|other| foreign_deletes(self.context.state.cluster().current().catalogue(), other.deletes.clone()));
        let can_repeat =
            deletes.transpose()?.is_some_and(|all| all.iter().all(|saved| saved.request.selection().is_some()));
        let mut records = 0;
        for shard in (0..shards).map(ShardId) {
            let (mut first, mut own_bundles) = (Offset(0), Vec::new());
            if shard.0 < self.context.state.shards().count() {
                let own = peer::shard_tier(&self.context, shard).await.map_err(Unavailable)?;
                (first, own_bundles) = (own.first, own.bundles);
            }
            let listed: BTreeSet<_> = own_bundles.iter().map(TierEntry::dir).collect();
            let description: Option<ShardDescription> = described(store, directory, shard).await?;
            if description.is_none() || undescribed != Undescribed::None && !is_read_only {
                let described = description.as_ref().map_or(first, |it| first_local(&it.bundles, it.first).max(first));
                let names = store.list(format!("{directory}/{}", shard_prefix(shard))).await?;
                let is_whole = || audit(&own_bundles, Term(0), names.clone()).incomplete.is_empty();
                let start = match undescribed {
                    Undescribed::Any => Offset(0),
                    // Other objects at the offsets of whole bundles are what this cluster has replaced.
                    Undescribed::None if is_whole() => first_local(&own_bundles, first),
                    Undescribed::None | Undescribed::Newest => described,
                };
                let unlisted =
                    names.iter().filter_map(|name| name.split_once('/')).filter(|(dir, _)| !listed.contains(*dir));
                let spans = unlisted.filter_map(|(_, file)| segment_offsets(file)).filter(|(_, to)| *to >= start);
                records += spans.map(|(from, to)| to.0.saturating_sub(from.0).saturating_add(1)).sum::<u64>();
            }
            let Some(ShardDescription { bundles, .. }) = description else { continue };
            // The old cluster may have raised its retention since the attachment.
            if let Some(other) = other.filter(|_| is_read_only) {
                let (spans, millis) =
                    (bundles.iter().map(|entry| &entry.bundle.span), self.now().unsigned_abs() / 1_000_000);
                first = first.min(
                    other
                        .retention_limits
                        .policy(other.initial_shards)
                        .first_to_keep(spans, millis)
                        .unwrap_or_default(),
                );
            }
            let unlisted =
                bundles.iter().filter(|entry| entry.bundle.span.to >= first && !listed.contains(&entry.dir()));
            let mut unlisted: BTreeMap<_, _> =
                unlisted.map(|entry| (entry.bundle.span.offsets(), entry.bundle.span)).collect();
            // A copy may have erased records from a bundle that is still whole. They would return if its query is gone.
            own_bundles.retain(|TierEntry { bundle: BundleMeta { span: own, .. }, .. }| {
                unlisted
                    .get(&own.offsets())
                    .is_some_and(|other| other.digest == own.digest && other.raw_bytes <= own.raw_bytes)
            });
            if can_repeat && !own_bundles.is_empty() {
                let names = store.list(format!("{directory}/{}", shard_prefix(shard))).await?;
                let incomplete: BTreeSet<_> =
                    audit(&own_bundles, Term(0), names).incomplete.iter().map(|it| it.0.dir()).collect();
                for whole in own_bundles.iter().filter(|own| !incomplete.contains(&own.dir())) {
                    unlisted.remove(&whole.bundle.span.offsets());
                }
            }
            records += unlisted.values().map(|span| span.summary().rows).sum::<u64>();
        }
        Ok(records)
    }

    async fn adopt_former(&self, former: Versioned<FormerTier>, request: &AdoptRequest) -> Outcome {
        let FormerTier { url, ends, .. } = &former.value;
        let Some(directory) = self.beside_own(&former.value) else {
            return Err(Refused(format!(
                "{url} is outside this cluster's tier; remove it yourself, and then run `millpond store detach {url}`"
            )));
        };
        self.writable_directory().map_err(|why| Refused(why.to_string()))?;
        let store = self.context.tier.store().await?;
        self.check_complete(&*store, "the cluster's own directory", "run `millpond tier repair` first").await?;
        let other = described::<ClusterDescription>(&*store, directory, ShardId::METADATA).await?;
        let lacking = records_beyond(&*store, directory, ends).await?;
        let is_renamed = |other: &&ClusterDescription| other.name != self.context.config().cluster.name.as_str();
        if let Some(ClusterDescription { name, .. }) =
            other.as_ref().filter(is_renamed).filter(|_| !request.accept_data_loss)
        {
            return Err(Refused(format!(
                "{url} is the tier of the cluster `{name}`, and all of it would be removed, with up to {lacking} records that this \
                 cluster lacks. If that cluster is gone for good, pass --accept-data-loss"
            )));
        }
        check_loss(lacking, request)?;
        // Offsets prove neither that the records are the same, nor that nobody else reads them.
        if !request.accept_data_loss && store.has_any(directory.to_string()).await? {
            return Err(Refused(format!(
                "all of {url} would be removed. This cluster is not known to lack any of its records, but it may if it came from a copy \
                 or a rolled-back cluster, if it had a shorter retention, or if a delete request was cancelled after the restore. If none of \
                 that applies, and the old cluster is gone for good, pass --accept-data-loss"
            )));
        }
        let mut open = other.map_or_else(Vec::new, |other| other.deletes);
        open.retain(|saved| saved.request.selection().is_some());
        // A restore has given the records other offsets.
        let inherited = inherited_ends(self.current_cluster().await?.catalogue())?;
        self.take_over(open.into_iter().map(|saved| saved.within(&inherited)).collect(), request).await?;
        Ownership::of_former_tier(&self.context, url, directory).adopt_and_mark(&*store).await?;
        self.change(former.replace(&FormerTier { adopted_at: Some(self.now()), ..former.value.clone() })).await
    }

    async fn adopt_backups(
        &self,
        cluster: &ClusterState,
        url: &BackupStoreUrl,
        request: &AdoptRequest,
        adoption: &mut Adoption,
    ) -> Outcome {
        let mut is_known = locations::is_scheduled(&self.context, url)
            || locations::known_urls(cluster)?.iter().any(|known| url.is(known.as_str()));
        let store = locations::open_store(&self.context, url.clone(), false).await.ok();
        let (mut has_backups, mut newest) = (false, None);
        // A directory that is gone has no requests.
        if let (Some(store), Some(id)) = (&store, cluster.id()) {
            let backups = store.backups().await?;
            let related = horizons(store, id, ancestors(cluster.catalogue())?, None).await?;
            has_backups = !backups.is_empty();
            adoption.has_foreign_data |= backups.iter().any(|backup| !related.contains_key(backup));
            // Such a refusal advises an adoption.
            let checked = BackupLocation::new(url, self.context.env.node).check(&self.context, store).await;
            is_known |= matches!(checked, Err(OwnershipError::NotOwned { .. }));
            // The attachment may have been unable to read this store.
            if let Some(attached) = cluster.catalogue().recoveries()?.pop().filter(Recovery::is_attachment) {
                let saved = readable(store.deletes_concerning(attached.predecessor).await?, request)?;
                self.take_over(saved.into_iter().filter(|it| it.cluster != id.0).collect(), request).await?;
            }
            let saved = readable(store.saved_deletes(id).await?, request)?;
            for ignored in self.take_over(saved.clone(), request).await? {
                store.remove_saved_delete(id, &ignored.id).await?;
            }
            // A version from before a rollback would pass for a newer one, and outlast a cancellation.
            let open = self.current_cluster().await?.catalogue().all::<DeleteRequest>()?;
            for own in open.into_iter().filter(|own| own.value.selection().is_some()) {
                if saved.iter().any(|saved| saved.id == own.name) {
                    store.save_delete(&SavedDelete::new(id, own)).await?;
                }
            }
            newest = store.newest(id).await?.map(|manifest| manifest.id);
        }
        if !is_known && !has_backups {
            let tier = self.context.tier.url().map(|tier| format!(", whose tier is {tier}")).unwrap_or_default();
            return Err(Refused(
                if self.former_tiers(cluster.catalogue()).await?.0.iter().any(|former| url.is(former)) {
                    format!(
                        "{url} belongs to another cluster, or to an abandoned recovery or restore. If none uses it, remove it with the store's tools"
                    )
                } else {
                    format!("{url} has no backups, and is no store of this cluster{tier}; check its spelling")
                },
            ));
        }
        if let Some(node) = claims::foreign_writer(&self.context, url)?.filter(|_| newest.is_none()) {
            return Err(Refused(format!(
                "node {node} backs up to {url}, and this node sees no backup there; ask that node"
            )));
        }
        let is_empty = if let Some(store) = &store { store.is_unused().await? } else { true };
        check_mounted(is_empty, request)?;
        claims::adopt(&self.context, url, store.as_ref(), has_backups).await?;
        adoption.newest_backup = newest;
        Ok(())
    }

    /// Applies a store's delete requests that this cluster does not know, or returns them if they are to be ignored.
    async fn take_over(&self, saved: Vec<SavedDelete>, request: &AdoptRequest) -> Outcome<Vec<SavedDelete>> {
        let foreign = foreign_deletes(self.current_cluster().await?.catalogue(), saved.clone())?;
        match request.later_deletes {
            None if !foreign.is_empty() => Err(Refused(format!(
                "the store has delete requests that this cluster does not know. If they are meant for its records, as after a rollback, \
                 pass `--later-deletes apply`, which can also delete matching records that have arrived since. \
                 If a copy made them, pass `--later-deletes ignore`:\n{}",
                foreign.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
            ))),
            None | Some(LaterDeletes::Ignore) => Ok(foreign),
            Some(LaterDeletes::Apply) => Ok(self.inherit_deletes(&saved).await.map(|()| Vec::new())?),
        }
    }
}
