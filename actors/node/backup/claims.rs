//! Checks, makes and gives up the cluster's claims on its backup stores. A directory has one claim for each node that writes to it.

use futures_util::future::join_all;
use millpond_core::cluster::NotOwned;
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{ClusterVersion, NodeId};
use millpond_core::limits::{BACKUP_DELETES_DEADLINE, BACKUP_HOLDERS_DEADLINE};
use tokio::time::timeout;

use super::locations::{
    BackupLocation, OriginStore, all, is_scheduled, open_store, origin_command, origins, record, record_origin,
    recorded, recorded_urls, unless_silent,
};
use super::store::{BACKUPS, BackupStore};
use crate::context::NodeContext;
use crate::metadata::catalogue::{CatalogueError, change_catalogue};
use crate::store_ownership::check::{MARKERS_DIR, Ownership, OwnershipError};

impl BackupLocation {
    /// Fails unless this cluster owns the store. One that it used before cluster version 11 has no marker, but must have a backup.
    pub(crate) async fn check(&self, context: &NodeContext, store: &BackupStore) -> Result<(), OwnershipError> {
        check_name(context, |location| self.url.is(location.url.as_str())).await?;
        self.check_claims(context, store).await
    }

    /// Like [`Self::check`] for a backup that an operator has asked for, which confirms a new cluster name.
    pub(crate) async fn check_claims(&self, context: &NodeContext, store: &BackupStore) -> Result<(), OwnershipError> {
        let (ownership, config, cluster) =
            (self.ownership(context), context.config(), context.state.cluster().current());
        // All nodes must share the directory of the schedule.
        let is_scheduled = is_scheduled(context, &self.url);
        let origins = origins(&cluster, &self.url)?;
        let is_used = !origins.is_empty() || self.was_written(context);
        if let Some(origin) = origins.into_iter().find(|origin| origin.value.owner != config.cluster.name.as_str()) {
            return Err(ownership.refusal(NotOwned::OtherName(origin.value.owner)));
        }
        if !ownership.is_supported() && self.was_written(context) && store.is_blank().await? {
            return Err(OwnershipError::Unconfirmed { url: self.url.to_string() });
        }
        let has_marked = |node: &NodeId| !Self::new(&self.url, *node).ownership(context).lacks_marker();
        let is_marked_by_other = is_scheduled && ownership.lacks_marker() && cluster.members().keys().any(has_marked);
        if (ownership.is_unclaimed() && is_used || is_marked_by_other) && store.is_unused().await? {
            return Err(ownership.refusal(NotOwned::Unmarked));
        }
        ownership.check_key_ring(store.markers(), vec![BACKUPS.to_owned()]).await?;
        ownership.check_all_claims(store.markers()).await?;
        // Without markers, another tier is all that shows a copy with the same name.
        let is_claimed = ownership.is_supported() && (!ownership.is_unclaimed() || is_marked_by_other);
        if !is_claimed && context.tier.ignored_url().is_some() && self.was_written(context) {
            return Err(OwnershipError::OtherTier { url: self.url.to_string() });
        }
        Ok(())
    }
}

/// Fails while an edited `tier.url` is all that keeps the cluster from claiming a backup store, because leaving the tier would end that.
pub(crate) fn check_decided(context: &NodeContext) -> Result<(), OwnershipError> {
    let cluster = context.state.cluster().current();
    let is_open = |url: &BackupStoreUrl| {
        !BackupLocation::of_members(&cluster, url).iter().any(|it| it.ownership(context).has_claim())
    };
    // Backups at the tier's URL cannot be detached apart from it.
    let is_apart = |url: &BackupStoreUrl| context.tier.url().is_none_or(|tier| !url.is(&tier));
    let open = recorded_urls(&cluster)?
        .into_iter()
        .filter(is_apart)
        .find(is_open)
        .filter(|_| context.tier.ignored_url().is_some());
    open.map_or(Ok(()), |url| Err(OwnershipError::OtherTier { url: url.to_string() }))
}

/// Records that `writer` uses a store, and marks the store unless only that other node can.
pub(crate) async fn mark(
    context: &NodeContext,
    url: &BackupStoreUrl,
    writer: NodeId,
    store: &BackupStore,
) -> Result<(), OwnershipError> {
    let location = BackupLocation::new(url, writer);
    if location.other_writer(context).is_none() {
        location.ownership(context).claim(store.markers()).await?;
    }
    record(context, url, writer).await
}

/// Stops saving delete requests in a store, until the next backup to it. Returns false if it is not recorded.
pub(crate) async fn forget(context: &NodeContext, url: &BackupStoreUrl) -> Result<bool, OwnershipError> {
    let cluster = context.current_cluster().await?;
    // The store may be all that shows this cluster to be a copy.
    check_name(context, |_| false).await?;
    let (mut locations, origins) = (recorded(&cluster)?, origins(&cluster, url)?);
    locations.retain(|location| url.is(location.value.url.as_str()));
    let is_known = !locations.is_empty() || !origins.is_empty();
    if is_scheduled(context, url) && Ownership::of_tier(context).is_supported() {
        // It only loses its writers, and stays known throughout, so that an empty mount point does not pass for it.
        if let Some(location) = locations.first().filter(|_| origins.is_empty()) {
            let command = origin_command(location.value.url.clone(), context.config().cluster.name.as_str());
            change_catalogue(context, command).await?;
        }
    } else if is_known {
        for writer in BackupLocation::of_members(&cluster, url) {
            if let Some(origin) = origins.first() {
                writer.ownership(context).reserve_for(&origin.value.owner).await?;
            }
            writer.ownership(context).release().await?;
        }
        for origin in &origins {
            change_catalogue(context, origin.remove()).await?;
        }
    }
    for location in &locations {
        change_catalogue(context, location.remove()).await?;
    }
    Ok(is_known)
}

/// Returns another node that has backed up to a directory at `url`, unless this node has too or all nodes share it.
pub(crate) fn foreign_writer(context: &NodeContext, url: &BackupStoreUrl) -> Result<Option<NodeId>, CatalogueError> {
    let mut locations = all(context)?;
    locations.retain(|location| url.is(location.url.as_str()));
    let is_writer = locations.iter().any(|location| location.node == Some(context.env.node));
    let other = locations.iter().find_map(|location| location.other_writer(context));
    Ok(other.filter(|_| !is_writer && !is_scheduled(context, url)))
}

/// Makes whatever is at `url` a backup store of this cluster. It is marked at once for each node that has used it, because until then
/// neither a copy of the cluster nor an empty mount point is refused. Other nodes accept it only if it is that of the schedule.
pub(crate) async fn adopt(
    context: &NodeContext,
    url: &BackupStoreUrl,
    store: Option<&BackupStore>,
    has_backups: bool,
) -> Result<(), OwnershipError> {
    let cluster = context.current_cluster().await?;
    let accepts =
        |it: &&BackupLocation| is_scheduled(context, url) || !has_backups && it.other_writer(context).is_none();
    for writer in BackupLocation::of_members(&cluster, url).iter().filter(accepts) {
        writer.ownership(context).adopt(context.now()).await?;
    }
    if let Some(store) = store {
        BackupLocation::new(url, context.env.node).ownership(context).adopt_all(store.markers()).await?;
    }
    for origin in origins(&cluster, url)? {
        let owner = context.config().cluster.name.as_str().to_owned();
        change_catalogue(context, origin.replace(&OriginStore { owner, ..origin.value.clone() })).await?;
    }
    // A store that was detached, moved, or first used after the state that a rollback returned to is unknown, and would get no deletes.
    let Some(store) = store.filter(|_| has_backups) else { return know(context, url).await };
    let is_covered =
        recorded_urls(&cluster)?.contains(url) && is_current_copy(context, url, store).await.unwrap_or(false);
    if is_covered { Ok(()) } else { mark(context, url, context.env.node, store).await }
}

/// Returns the cluster name in a store's newest backup, if that is another. A recorded store that is `needed` must not be unreadable or empty.
async fn original_name(
    context: &NodeContext,
    known: &[BackupLocation],
    needed: impl Fn(&BackupLocation) -> bool,
) -> Result<Option<String>, OwnershipError> {
    let (cluster, config) = (context.state.cluster().current().id(), context.config());
    let is_here = |it: &BackupLocation| it.other_writer(context).is_none() || is_scheduled(context, &it.url);
    let needed = |it: &BackupLocation| needed(it) && it.was_written(context) && is_here(it);
    let read = async |url| {
        let store = open_store(context, url, false).await.ok()?;
        let newest = store.newest(cluster?).await.ok()?.map(|manifest| manifest.name);
        (newest.is_some() || !store.is_blank().await.ok()?).then_some(newest)
    };
    let deadline = |it| if needed(it) { BACKUP_DELETES_DEADLINE } else { 2 * BACKUP_HOLDERS_DEADLINE };
    let reads: Vec<_> =
        known.iter().map(|it| unless_silent(&config, &it.url, deadline(it), read(it.url.clone()))).collect();
    let mut unread = None;
    for (location, found) in known.iter().zip(join_all(reads).await) {
        match found.flatten() {
            Some(Some(name)) if name != config.cluster.name.as_str() => return Ok(Some(name)),
            None if needed(location) => unread = Some(OwnershipError::Unconfirmed { url: location.url.to_string() }),
            Some(_) | None => {}
        }
    }
    unread.map_or(Ok(None), Err)
}

/// Fails if the cluster may be a renamed copy. Before the upgrade that brings claims, only a backup tells.
pub(crate) async fn check_name(
    context: &NodeContext,
    needed: impl Fn(&BackupLocation) -> bool,
) -> Result<(), OwnershipError> {
    if context.state.cluster().version() >= ClusterVersion::RECOVERY {
        return Ok(());
    }
    original_name(context, &all(context)?, needed).await?.map_or(Ok(()), |name| Err(OwnershipError::Renamed { name }))
}

/// Before that upgrade, gives the stores to the cluster that the newest backup names, if that is not this one. An unmarked store would
/// otherwise go to a renamed copy that is upgraded before its original.
pub(crate) async fn reserve_for_original(context: &NodeContext) -> Result<(), OwnershipError> {
    let (cluster, known) = (context.current_cluster().await?, all(context)?);
    // A directory that was used once may be long gone, and must not fail an upgrade.
    let Some(original) = original_name(context, &known, |_| false).await? else { return Ok(()) };
    tracing::warn!(
        name = original,
        "the newest backup has another cluster name, so each store must be adopted or detached"
    );
    for writer in known.iter().flat_map(|it| BackupLocation::of_members(&cluster, &it.url)) {
        writer.ownership(context).reserve_for(&original).await?;
    }
    if context.tier.url().is_some() {
        Ownership::of_tier(context).reserve_for(&original).await?;
    }
    Ok(())
}

/// Records a store unless the cluster knows it.
async fn know(context: &NodeContext, url: &BackupStoreUrl) -> Result<(), OwnershipError> {
    let Some(command) = record_origin(context, &*context.current_cluster().await?, url.clone())? else { return Ok(()) };
    Ok(change_catalogue(context, command).await?)
}

/// Revokes the claims on a directory of an ancestor, unless it has their markers and something of that ancestor: the backup that is being
/// restored, or, if that is elsewhere, an older one or another cluster's markers. Otherwise it is probably a mount point.
pub(crate) async fn expect_backup(
    context: &NodeContext,
    url: &BackupStoreUrl,
    backup: &str,
    is_source: bool,
) -> Result<(), OwnershipError> {
    let own = context.state.cluster().current().id().map(|id| id.to_string()).unwrap_or_default();
    let mut writers = BackupLocation::of_members(&*context.current_cluster().await?, url);
    writers.retain(|it| it.node.is_some_and(|node| node == context.env.node || is_scheduled(context, url)));
    for claim in writers.iter().map(|writer| writer.ownership(context)).filter(|claim| !claim.is_unclaimed()) {
        let is_right = async {
            let store = open_store(context, url.clone(), false).await.ok()?;
            claim.check(store.markers()).await.ok()?;
            let is_shared =
                store.markers().list(MARKERS_DIR).await.ok()?.iter().any(|marker| !marker.name.contains(&own));
            let is_expected = |id: &String| id == backup || !is_source && (is_shared || id.as_str() < backup);
            store.backups().await.ok()?.iter().any(is_expected).then_some(())
        };
        if timeout(BACKUP_HOLDERS_DEADLINE, is_right).await.ok().flatten().is_none() {
            claim.revoke().await?;
        }
    }
    Ok(())
}

/// Returns true if `copy` has the newest marker of every claim on the store at `url`.
pub(crate) async fn is_current_copy(
    context: &NodeContext,
    url: &BackupStoreUrl,
    copy: &BackupStore,
) -> Result<bool, OwnershipError> {
    let locations = recorded(&context.state.cluster().current())?;
    for location in locations.iter().filter(|location| location.value.url == *url) {
        if !location.value.ownership(context).is_current_in(copy.markers()).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Records `to` in place of `from`.
pub(crate) async fn replace(
    context: &NodeContext,
    from: &BackupStoreUrl,
    (copy, to): (&BackupStore, &BackupStoreUrl),
) -> Result<(), OwnershipError> {
    let locations = recorded(&*context.current_cluster().await?)?;
    for location in locations.iter().filter(|location| location.value.url == *from) {
        mark(context, to, location.value.node.unwrap_or(context.env.node), copy).await?;
    }
    know(context, to).await?;
    forget(context, from).await.map(drop)
}
