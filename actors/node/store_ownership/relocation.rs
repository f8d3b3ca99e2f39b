//! Detaches a store, or moves to a copy of it. Neither changes the store that the cluster leaves.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures_util::future::try_join_all;
use millpond_core::backup::ancestors;
use millpond_core::cluster::{ClusterState, Marker, NotOwned, Versioned};
use millpond_core::config::BackupStoreUrl;
use millpond_core::entry::TierEntry;
use millpond_core::id::{ClusterId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::recovery::description::{ClusterDescription, ShardDescription};
use millpond_core::shard::{Command, first_local};
use millpond_core::storage::tier::shard_prefix;
use tokio::time::{sleep, timeout};

use super::Outcome;
use super::StoreChangeError::{Refused, Unavailable};
use crate::backup::claims;
use crate::backup::store::{RESTORED_DIRS, SEGMENTS};
use crate::backup::{locations, peer};
use crate::context::state::LEADER_POLL;
use crate::maintenance::StorageHandle;
use crate::maintenance::control::propose;
use crate::runtime::env::store::{ObjectStore, StoreErrorKind};
use crate::store_ownership::check::{MARKERS_DIR, Ownership, OwnershipError};
use crate::tier::descriptions::described;
use crate::tier::{FormerTier, TierDirectory, TierLocation, directory_url};

/// Returns true if a cluster has changed the copy since it was made, as before a rollback.
async fn was_used(original: &dyn ObjectStore, copy: &dyn ObjectStore) -> Outcome<bool> {
    let sequences = |names: Vec<String>| -> Vec<(String, u64)> {
        let parse = |(claim, marker): (&str, &str)| Some((claim.to_owned(), Marker::parse(marker)?.sequence));
        names.iter().filter_map(|name| parse(name.split_once('/')?)).collect()
    };
    let known = sequences(original.list(MARKERS_DIR.to_owned()).await?);
    let is_later = |(claim, sequence): &(String, u64)| known.iter().all(|old| old.0 != *claim || old.1 < *sequence);
    Ok(sequences(copy.list(MARKERS_DIR.to_owned()).await?).iter().any(is_later))
}

/// Returns true for a directory with a symbolic link in place of each file.
async fn has_links(store: &dyn ObjectStore, url: &BackupStoreUrl) -> Outcome<bool> {
    let marker = store.list(MARKERS_DIR.to_owned()).await?.pop();
    let Some((dir, marker)) = url.as_str().strip_prefix("file://").zip(marker) else { return Ok(false) };
    let path = Path::new(dir).join(MARKERS_DIR).join(marker);
    Ok(tokio::task::spawn_blocking(move || path.is_symlink()).await.unwrap_or(false))
}

/// Fails if a directory differs from its copy, whose surplus may be erased records, unless the copy was used.
///
/// In a tier, the `listed` bundles are needed, and may have been repaired in the copy. In a backup store, everything is.
async fn check_copied(
    original: &dyn ObjectStore,
    (copy, url): (&dyn ObjectStore, &BackupStoreUrl),
    dir: &str,
    listed: Option<&BTreeSet<String>>,
) -> Outcome {
    let complete = |objects: Vec<(String, u64)>| -> BTreeMap<_, _> {
        objects.into_iter().filter(|(name, _)| !name.contains('#') && !name.ends_with('/')).collect()
    };
    let objects = complete(original.list_sizes(dir.to_owned()).await?);
    let copied = complete(copy.list_sizes(dir.to_owned()).await?);
    let is_listed = |name: &str| listed.map(|dirs| name.split_once('/').is_some_and(|(dir, _)| dirs.contains(dir)));
    if let Some((name, _)) =
        objects.iter().find(|(name, bytes)| is_listed(name) != Some(false) && copied.get(*name) != Some(bytes))
    {
        return Err(Refused(format!("{url} lacks all or part of {dir}/{name}; copy everything again")));
    }
    match copied
        .keys()
        .find(|name| !objects.is_empty() && !objects.contains_key(*name) && is_listed(name) != Some(true))
    {
        Some(name) if !was_used(original, copy).await? => Err(Refused(format!(
            "{url} has {dir}/{name}, which the original no longer has; copy again, and remove such objects, as with `rsync --delete`"
        ))),
        Some(_) | None => Ok(()),
    }
}

fn check_compared(is_accepted: bool, from: &BackupStoreUrl, to: &BackupStoreUrl) -> Outcome {
    is_accepted.then_some(()).ok_or_else(|| {
        Refused(format!(
            "{from} is empty or does not respond, so an object that was copied only in part would go unnoticed. Restore access to it. \
             If it was renamed or is lost, pass --accept-data-loss, and then verify {to}"
        ))
    })
}

impl StorageHandle {
    /// Fails if the copy missed a rotation of the keys, or if an object that is written to its `dir` appears in the original, which the operator
    /// is about to remove. Returns false if the original does not respond, so that there is nothing to compare.
    async fn check_copy(
        &self,
        original: &dyn ObjectStore,
        (copy, url): (&dyn ObjectStore, &BackupStoreUrl),
        dir: &str,
    ) -> Outcome<bool> {
        let keys = match timeout(limits::TIER_REQUEST_DEADLINE, original.check_keys()).await {
            Ok(Ok(keys)) => keys,
            // A rotation that this node's key file missed.
            Ok(Err(error)) if error.kind() == StoreErrorKind::Key => return Err(error.into()),
            Ok(Err(_)) | Err(_) => return Ok(false),
        };
        if !keys.is_empty()
            && (copy.check_keys().await? != keys || copy.verify_keys().await? < original.verify_keys().await?)
        {
            return Err(Refused(format!(
                "the directory `keyring` of {url} differs from the original's; copy everything again, and remove what the original lacks"
            )));
        }
        let probe = format!("{dir}/probe-{:016x}", self.context.env.random.next_u64());
        // A cluster that has only attached its tier may be unable to write.
        if copy.put(probe.clone(), "\n".into()).await.is_err() {
            return Ok(true);
        }
        let found = timeout(limits::TIER_REQUEST_DEADLINE, original.get(probe.clone())).await;
        copy.delete(probe).await?;
        if matches!(found, Ok(Ok(_))) || has_links(copy, url).await? {
            return Err(Refused(format!(
                "{url} is not a copy, but the same store under another name. Keep the old URL, or first remove the link or mount there"
            )));
        }
        Ok(true)
    }

    /// Fails unless every node has applied this node's cluster state, and has a `tier.url` that `fits`.
    async fn check_nodes(&self, fits: impl Fn(Option<&str>) -> bool, advice: &str) -> Outcome {
        let cluster = self.current_cluster().await?;
        let mut behind = None;
        let confirm = async {
            loop {
                let reports = self.reports().await;
                if let Some((node, _)) = reports.iter().find(|(_, report)| !fits(report.configured_tier.as_deref())) {
                    return Err(Refused(format!("{advice} in the cluster file of node {node}, and restart it")));
                }
                behind = cluster
                    .current_nodes()
                    .find(|node| reports.get(node).is_none_or(|it| it.applied < cluster.applied()));
                if behind.is_none() {
                    return Ok(());
                }
                sleep(LEADER_POLL).await;
            }
        };
        let outcome = timeout(limits::ACCESS_APPLIED_WITHIN, confirm).await;
        let node = behind.map_or_else(|| "a node".to_owned(), |node| format!("node {node}"));
        outcome
            .unwrap_or_else(|_| Err(Refused(format!("{node} is down or behind; start it or remove it, and try again"))))
    }

    /// Stops using a store, and changes nothing in it. The records in a tier leave the cluster.
    pub async fn detach_store(&self, url: &BackupStoreUrl, accepts_loss: bool) -> Outcome {
        let (context, cluster) = (&self.context, self.current_cluster().await?);
        if let Some(former) = FormerTier::get(cluster.catalogue(), url.as_str())? {
            return self.change(former.remove()).await;
        }
        let location = cluster.catalogue().get::<TierLocation>(TierLocation::NAME)?;
        let directory = self.directory()?;
        match location.filter(|location| url.is(&location.value.url)) {
            Some(location) => self.leave_tier(url, location, accepts_loss).await?,
            None if locations::is_scheduled(&self.context, url) => {
                return Err(Refused(
                    "first change `backup.url` or remove `[backup]` in every cluster file, and restart".to_owned(),
                ));
            }
            None if claims::forget(context, url).await? => return Ok(()),
            // An earlier attempt ended here.
            None if directory.is_read_only && context.tier.recorded_url().is_none() => {}
            None => return Err(Refused(format!("the cluster has not used {url}; check its spelling"))),
        }
        // Whatever tier comes next, nothing in it is mistaken for this one's leftovers.
        let [high, low] = [(); 2].map(|()| u128::from(context.env.random.next_u64()));
        self.set_directory(TierDirectory { id: ClusterId(high << 64 | low), is_read_only: false }).await
    }

    /// Returns true if the tier's descriptions reach as far as this cluster's bundles.
    async fn is_attachable(&self, directory: ClusterId) -> Outcome<bool> {
        let store = &*self.context.tier.store().await?;
        let reaches = |shard| async move {
            let own = peer::shard_tier(&self.context, shard).await.map_err(Unavailable)?.bundles;
            let found = described::<ShardDescription>(store, directory, shard).await?.unwrap_or_default();
            Outcome::Ok(own.last().is_none_or(|last| last.bundle.span.to < first_local(&found.bundles, found.first)))
        };
        let shards = try_join_all((0..self.context.state.shards().count()).map(ShardId).map(reaches)).await?;
        Ok(!shards.contains(&false)
            && described::<ClusterDescription>(store, directory, ShardId::METADATA).await?.is_some())
    }

    async fn leave_tier(&self, url: &BackupStoreUrl, location: Versioned<TierLocation>, accepts_loss: bool) -> Outcome {
        let (context, directory) = (&self.context, self.directory()?);
        let has_left = |configured: Option<&str>| configured.is_none_or(|configured| !url.is(configured));
        claims::check_decided(&self.context).map_err(|why| Refused(why.to_string()))?;
        let advice = "first change `tier.url` or remove `[tier]`";
        self.check_nodes(has_left, advice).await?;
        if !accepts_loss
            && !context
                .tier
                .unless_silent(limits::TIER_SILENCE_MAX, self.is_attachable(directory.id))
                .await
                .is_ok_and(|it| it.is_ok_and(|it| it))
        {
            return Err(Refused(format!(
                "no cluster could attach the tiered records, because {url} is unreadable or does not describe them all. Set `tier.url` \
                 back until it does. In a copy of the cluster, or to give them up, pass --accept-data-loss, which changes nothing there"
            )));
        }
        // A leader would otherwise remove the objects of the bundles that are dropped.
        self.set_directory(TierDirectory { is_read_only: true, ..directory }).await?;
        self.check_nodes(has_left, advice).await?;
        let catalogue = self.current_cluster().await?.catalogue().clone();
        self.change(FormerTier::at(directory_url(url.as_str(), directory.id)).record(&catalogue)).await?;
        for shard in (0..context.state.shards().count()).map(ShardId) {
            let drop_bundles = async {
                while let Some(last) = peer::shard_tier(context, shard).await.map_err(Unavailable)?.bundles.pop() {
                    propose(context, shard, Command::encode_drop(Offset(last.bundle.span.to.0 + 1))).await;
                    sleep(LEADER_POLL).await;
                }
                Outcome::Ok(())
            };
            let late = |_| Unavailable(format!("{shard} has not dropped its bundles yet; try again"));
            timeout(limits::SHARD_COMMAND_DEADLINE, drop_bundles).await.map_err(late)??;
        }
        self.change(location.remove()).await
    }

    /// Uses a copy of the tier or of a backup store instead of the original, which is not changed. Returns false if there was no original to
    /// compare it with.
    pub async fn move_store(&self, from: &BackupStoreUrl, to: &BackupStoreUrl, accepts_loss: bool) -> Outcome<bool> {
        let cluster = self.current_cluster().await?;
        if from.is(to.as_str()) {
            return Err(Refused("the two URLs are the same".to_owned()));
        }
        if Path::new(to.as_str()).starts_with(from.as_str()) {
            return Err(Refused(format!(
                "{to} is inside the original, and would be removed with it; copy to another place"
            )));
        }
        let location = cluster.catalogue().get::<TierLocation>(TierLocation::NAME)?;
        let Some(location) = location.filter(|location| from.is(&location.value.url)) else {
            return self.move_backups(&cluster, from, to, accepts_loss).await;
        };
        // No node changes the tier while its file names another, so the copy stays complete.
        self.check_nodes(
            |configured| configured.is_some_and(|url| to.is(url)),
            &format!("first set `tier.url` to {to}"),
        )
        .await?;
        claims::check_decided(&self.context).map_err(|why| Refused(why.to_string()))?;
        let is_lost = accepts_loss && self.is_tier_lost().await?;
        let (is_compared, leftovers) =
            if is_lost { (false, Vec::new()) } else { self.check_tier_copy(&cluster, to).await? };
        check_compared(is_compared || accepts_loss, from, to)?;
        if locations::known_urls(&cluster)?.iter().any(|known| from.is(known.as_str())) {
            match self.move_backups(&cluster, from, to, accepts_loss).await {
                // The backups stay at the old URL, so deletes wait until the operator has detached it.
                Err(Refused(why)) if is_lost => tracing::warn!(%from, %why, "the backups do not move with the tier"),
                moved => drop(moved?),
            }
        }
        self.move_former_tiers(from, to, leftovers).await?;
        let [old, new] = [from, to].map(|url| self.directory().map(|it| directory_url(url.as_str(), it.id)));
        // A tier that moves back was a former one.
        self.change(FormerTier::get(cluster.catalogue(), &new?)?.map(|former| former.remove())).await?;
        self.change(FormerTier::at(old?).record(cluster.catalogue())).await?;
        self.change(location.replace(&TierLocation { url: to.to_string() })).await.map(|()| is_compared)
    }

    /// Returns true if the tier is empty or does not respond.
    async fn is_tier_lost(&self) -> Outcome<bool> {
        let (tier, directory) = (&self.context.tier, self.directory()?.id.to_string());
        let found = tier.listed_in_time(async { tier.store().await?.has_any(directory).await }).await;
        Ok(!found.unwrap_or(false))
    }

    /// Fails unless the store at `to` is a complete copy of the tier. Returns whether there was an original to compare it with, and the
    /// directories of the former tiers that only the copy has.
    async fn check_tier_copy(&self, cluster: &ClusterState, to: &BackupStoreUrl) -> Outcome<(bool, Vec<ClusterId>)> {
        let context = &self.context;
        let copy = context.env.stores.open(to.to_string(), false).await?;
        let checked = Ownership::of_tier(context).check(&*copy).await;
        // A cluster that has only attached the tier has written none of its markers.
        let is_newer = matches!(checked, Err(OwnershipError::NotOwned { why: NotOwned::UsedByCopy, .. }));
        let advice = if is_newer && !self.directory()?.is_read_only {
            "it is newer than these data directories, so do not overwrite it. Get the newer ones back, or make a new cluster with \
             `millpond store attach`"
        } else {
            "copy everything again, or pass --accept-data-loss if the original is lost"
        };
        self.check_complete(&*copy, to.as_str(), advice).await?;
        let (directory, mut is_compared) = (self.directory()?.id.to_string(), false);
        let mut leftovers = Vec::new();
        if let Ok(original) = context.tier.store().await
            && self.check_copy(&*original, (&*copy, to), &directory).await?
        {
            is_compared = original.has_any(directory.clone()).await?;
            // An earlier round of copying may have brought a former tier that was removed since.
            for former in ancestors(cluster.catalogue())?.into_iter().chain(self.predecessor_directories()?) {
                if is_compared
                    && !original.has_any(former.to_string()).await?
                    && copy.has_any(former.to_string()).await?
                {
                    leftovers.push(former);
                }
            }
            for shard in (0..context.state.shards().count()).map(ShardId) {
                let listed = peer::shard_tier(context, shard).await.map_err(Unavailable)?.bundles;
                let dirs: BTreeSet<String> = listed.iter().map(TierEntry::dir).collect();
                check_copied(&*original, (&*copy, to), &format!("{directory}/{}", shard_prefix(shard)), Some(&dirs))
                    .await?;
            }
        }
        match checked {
            Err(OwnershipError::NotOwned { why: NotOwned::Unmarked | NotOwned::Outdated, .. }) => {
                return Err(Refused(format!("{to} lacks objects in the directory `owners`; {advice}")));
            }
            // A copy of the cluster may move to a copy of the tier, and adopt that.
            Ok(()) | Err(OwnershipError::NotOwned { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        Ok((is_compared, leftovers))
    }

    /// Records the former tiers that were copied along with the tier, including the `leftovers` that only the copy still has.
    async fn move_former_tiers(
        &self,
        from: &BackupStoreUrl,
        to: &BackupStoreUrl,
        leftovers: Vec<ClusterId>,
    ) -> Outcome {
        let known = self.current_cluster().await?.catalogue().all::<FormerTier>()?;
        let copied =
            known.into_iter().filter_map(|former| Some((former.value.directory_in(from.as_str())?, former.value)));
        for (directory, former) in copied.chain(leftovers.into_iter().map(|it| (it, FormerTier::default()))) {
            let former = FormerTier { url: directory_url(to.as_str(), directory), ..former };
            self.change(former.record(self.current_cluster().await?.catalogue())).await?;
        }
        Ok(())
    }

    async fn move_backups(
        &self,
        cluster: &ClusterState,
        from: &BackupStoreUrl,
        to: &BackupStoreUrl,
        accepts_loss: bool,
    ) -> Outcome<bool> {
        let Some(from) = &locations::known_urls(cluster)?.into_iter().find(|known| from.is(known.as_str())) else {
            return Err(Refused(format!(
                "the cluster does not use {from}; check its spelling, or whether it has already moved"
            )));
        };
        // The schedule would use the original again, or make the copy differ from it.
        if locations::is_scheduled(&self.context, from) || locations::is_scheduled(&self.context, to) {
            return Err(Refused("first remove `[backup]` from every cluster file, and restart".to_owned()));
        }
        let copy = locations::open_store(&self.context, to.clone(), false).await?;
        if copy.is_unused().await? || !claims::is_current_copy(&self.context, from, &copy).await? {
            return Err(Refused(format!("{to} lacks the latest changes to {from}; copy everything again")));
        }
        let mut is_compared = false;
        if let Ok(original) = locations::open_store(&self.context, from.clone(), false).await
            && self.check_copy(original.markers(), (copy.markers(), to), SEGMENTS).await?
        {
            is_compared = !original.is_unused().await?;
            for dir in RESTORED_DIRS {
                check_copied(original.markers(), (copy.markers(), to), dir, None).await?;
            }
        }
        check_compared(is_compared || accepts_loss, from, to)?;
        claims::replace(&self.context, from, (&copy, to)).await?;
        Ok(is_compared)
    }
}
