//! Names the former tiers that may still have deleted records, and removes those that an admin has adopted.
//!
//! The cluster has its own copy of what it needs from them, so they are removed whole. As with any object that it cannot account for, that
//! waits for `retention.free_after` or for an erasure, and always until its cluster could have noticed the adoption.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use millpond_core::backup::ancestors;
use millpond_core::cluster::{Catalogue, ClusterCommand, Recovery, UndecodableObject, Versioned};
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::limits;
use millpond_core::recovery::description::ClusterDescription;
use millpond_core::storage::tier::{TieredBundle, shard_prefix};
use millpond_core::time::nanos;
use tokio::time::{Instant, timeout};

use crate::maintenance::StorageHandle;
use crate::maintenance::job::{JobError, Worker};
use crate::maintenance::metrics::StorageMetrics;
use crate::metadata::catalogue::{CatalogueError, change_catalogue, update_catalogue};
use crate::store_ownership::check::{Ownership, OwnershipError, TierUse, marked_tiers};
use crate::tier::descriptions::described;
use crate::tier::{FormerTier, copies_dir, directory_url};

impl StorageHandle {
    /// Returns a former tier's directory if it lies beside the cluster's own. The old URL of a moved tier may be an alias of the new one.
    pub(crate) fn beside_own(&self, former: &FormerTier) -> Option<ClusterId> {
        let (url, own) = (self.context.tier.url()?, self.context.tier.directory()?.id);
        former.directory_in(&url).filter(|directory| *directory != own)
    }

    pub(crate) fn adopted_tiers(
        &self,
        catalogue: &Catalogue,
    ) -> Result<Vec<(Versioned<FormerTier>, ClusterId)>, UndecodableObject> {
        let adopted = catalogue.all::<FormerTier>()?.into_iter().filter(|former| former.value.adopted_at.is_some());
        Ok(adopted.filter_map(|former| self.beside_own(&former.value).map(|directory| (former, directory))).collect())
    }

    /// Returns the directories of the clusters that this one was recovered from.
    pub(crate) fn predecessor_directories(&self) -> Result<Vec<ClusterId>, UndecodableObject> {
        let recoveries = self.context.state.cluster().current().catalogue().recoveries()?;
        Ok(recoveries.iter().map(Recovery::tier_directory).collect())
    }

    /// Collects the URLs of the copies that recoveries have made, and of the directories in the tier whose clusters have records of the
    /// same origin, such as an abandoned restore. It goes on past a description that it cannot read, and fails at the end.
    async fn find_related(&self, catalogue: &Catalogue, related: &mut Vec<String>) -> Result<(), OwnershipError> {
        let (tier, mut outcome) = (&self.context.tier, Ok(()));
        let Some(url) = tier.url() else { return outcome };
        let (store, mut family) = (tier.store().await?, ancestors(catalogue)?);
        family.extend(self.context.state.cluster().current().id());
        // A cluster that has started afresh after losing its data directories has only the name of its predecessor.
        let name = self.context.config().cluster.name.to_string();
        let is_namesake = |other: &ClusterDescription| other.name == name && !family.contains(&other.cluster);
        for directory in marked_tiers(&*store).await? {
            match described::<ClusterDescription>(&*store, directory, ShardId::METADATA).await {
                Ok(Some(other)) if !other.ancestors.is_disjoint(&family) || is_namesake(&other) => {
                    related.push(directory_url(&url, directory))
                }
                Ok(_) => {}
                Err(error) => outcome = Err(error.into()),
            }
        }
        for directory in self.predecessor_directories()?.into_iter().chain(tier.directory().map(|own| own.id)) {
            let names = store.list(copies_dir(directory)).await?;
            related.extend(names.iter().map(|name| format!("{}/{name}", url.trim_end_matches('/'))));
        }
        outcome
    }

    /// Returns the URLs of the former tiers and of related directories, except those that are known to be empty. Also returns why the tier
    /// could not be searched for the latter.
    pub async fn former_tiers(
        &self,
        catalogue: &Catalogue,
    ) -> Result<(BTreeSet<String>, Option<String>), UndecodableObject> {
        let (mut urls, mut related, tier) = (BTreeSet::new(), Vec::new(), &self.context.tier);
        let search = async {
            tier.unless_silent(limits::STORAGE_REPORT_DEADLINE, self.find_related(catalogue, &mut related)).await?
        };
        let late = |_| Err(tier.no_response(limits::STORE_CHECK_MAX).into());
        let searched = timeout(limits::STORE_CHECK_MAX, search).await.unwrap_or_else(late);
        let mut candidates = FormerTier::urls(catalogue)?;
        candidates.extend(related);
        for former in candidates.into_iter().map(FormerTier::at) {
            let has_objects =
                async { tier.store().await.ok()?.has_any(self.beside_own(&former)?.to_string()).await.ok() };
            let is_empty = timeout(limits::STORAGE_REPORT_DEADLINE, has_objects).await == Ok(Some(false));
            if !is_empty && Some(&former.url) != tier.directory_url().as_ref() {
                urls.insert(former.url);
            }
        }
        Ok((urls, searched.err().map(|error| error.to_string())))
    }

    /// Inherits the delete requests in a predecessor's directory that its recovery could not read. Returns false while it still cannot.
    pub(crate) async fn inherit_unread_deletes(&self) -> Result<bool, JobError> {
        let (catalogue, tier) = (self.context.state.cluster().current().catalogue().clone(), &self.context.tier);
        for former in catalogue.all::<FormerTier>().map_err(JobError::failed)? {
            let (Some(since), Some(directory)) = (former.value.unread_since, self.beside_own(&former.value)) else {
                continue;
            };
            let (store, own) = (tier.store().await?, self.writable_directory()?);
            if !store.has_any(directory.to_string()).await? && !store.has_any(own.to_string()).await? {
                return Ok(false);
            }
            let found = described::<ClusterDescription>(&*store, directory, ShardId::METADATA).await?;
            let mut saved = found.map_or_else(Vec::new, |found| found.deletes);
            saved.retain(|saved| saved.request.created <= since);
            self.inherit_deletes(&saved).await.map_err(JobError::failed)?;
            let read = former.replace(&FormerTier { unread_since: None, ..former.value.clone() });
            change_catalogue(&self.context, read).await.map_err(JobError::waiting)?;
        }
        Ok(true)
    }
}

impl Worker {
    /// Until an upload is committed, the tier's URL may be changed, and deletes must name what a failed one has left there.
    pub(super) async fn record_attempt(&self) -> Result<(), JobError> {
        let context = self.context();
        let is_first = context.tier.recorded_url().is_none() && Ownership::of_tier(context).is_supported();
        let Some(url) = context.tier.directory_url().filter(|_| is_first) else { return Ok(()) };
        self.change_formers(|catalogue| Ok(FormerTier::at(url.clone()).record(catalogue))).await
    }

    /// Forgets the attempts in the directory that is now in use. Another URL leads there too if it has the `first` upload.
    pub(super) async fn forget_attempts(&self, first: Option<&TieredBundle>) -> Result<(), JobError> {
        let (context, own) = (self.context(), self.storage.writable_directory()?);
        for url in FormerTier::urls(context.state.cluster().current().catalogue()).map_err(JobError::failed)? {
            let has_upload = async {
                let dir = format!("{own}/{}/{}", shard_prefix(first?.shard), first?.entry.dir());
                let store = url.strip_suffix(&format!("/{own}"))?.to_owned();
                context.env.stores.open(store, false).await.ok()?.has_any(dir).await.ok()
            };
            if Some(&url) == context.tier.directory_url().as_ref()
                || timeout(limits::TIER_SILENCE_MAX, has_upload).await == Ok(Some(true))
            {
                self.change_formers(|catalogue| Ok(FormerTier::get(catalogue, &url)?.map(|it| it.remove()))).await?;
            }
        }
        Ok(())
    }

    async fn change_formers(
        &self,
        decide: impl Fn(&Catalogue) -> Result<Option<ClusterCommand>, CatalogueError>,
    ) -> Result<(), JobError> {
        let cluster = self.context().state.cluster().current();
        let changed = update_catalogue(self.context(), cluster, |cluster| ready(decide(cluster.catalogue()))).await;
        changed.map(drop).map_err(JobError::waiting)
    }

    pub(super) async fn maintain_former_tiers(&self, is_purging: bool) -> Result<(), JobError> {
        let (storage, context) = (&self.storage, self.context());
        if !self.leads(ShardId::METADATA) || !storage.inherit_unread_deletes().await? {
            return Ok(());
        }
        let catalogue = context.state.cluster().current().catalogue().clone();
        let due_before = context.removal_time().saturating_sub(nanos(context.removal_delay()));
        for (former, directory) in storage.adopted_tiers(&catalogue).map_err(JobError::failed)? {
            let (url, ownership) =
                (&former.value.url, Ownership::of_former_tier(context, &former.value.url, directory));
            let epoch = ownership.epoch();
            let claimed = *storage.progress.lock().former_claims.entry(epoch).or_insert_with(Instant::now);
            if claimed.elapsed() < ownership.notice() || !is_purging && former.value.adopted_at > Some(due_before) {
                continue;
            }
            storage.own_tier(TierUse::Check).await?;
            let store = context.tier.store().await?;
            ownership.claim(&*store).await.map_err(|error| {
                JobError::failed(format!(
                    "{error}. To leave this former tier to its cluster, run `millpond store detach {url}`"
                ))
            })?;
            let mut names = store.list(directory.to_string()).await?;
            // The descriptions sort after the shards, and go first.
            names.sort_unstable_by(|a, b| b.cmp(a));
            let (objects, remove) = (names.len(), |name: String| store.delete(format!("{directory}/{name}")));
            stream::iter(names).map(remove).buffered(limits::TIER_REMOVALS_AT_ONCE).try_collect::<()>().await?;
            context.metrics.of::<StorageMetrics>().swept(objects);
            // Removals succeed in an empty mount point.
            storage.own_tier(TierUse::Check).await?;
            if store.has_any(directory.to_string()).await? {
                return Err(JobError::failed(format!("{url} still has objects after their removal; check its mount")));
            }
            tracing::info!(name: "former_tier_removed", url, objects, "removed an adopted former tier");
            change_catalogue(context, former.remove()).await.map_err(JobError::waiting)?;
        }
        Ok(())
    }
}
