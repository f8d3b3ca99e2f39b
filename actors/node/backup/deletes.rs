//! Keeps the delete requests in the backup stores up to date, and finds the backups that hold deleted records.
//!
//! A request must be saved beside every backup that may hold its records before the cluster drops its query. A backup records its store and
//! announces itself there before it seals a shard. The coordinator looks at the stores after the records are erased. So either it sees the
//! backup, or the backup cannot have the records.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_core::backup::wire::ExtendedRequest;
use millpond_core::backup::{
    BackupHorizon, BackupManifest, SavedDelete, SavedDeleteChange, ancestors, inherited_delete_ids, reconcile,
};
use millpond_core::cluster::{ClusterState, Recovery, Versioned};
use millpond_core::config::BackupStoreUrl;
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{ClusterId, RaftIndex};
use millpond_core::limits;
use tokio::time::timeout;

use super::locations::{self, BackupLocation};
use super::peer;
use super::run::BackupRunError;
use super::store::{BackupStore, BackupStoreError};
use crate::context::NodeContext;
use crate::store_ownership::check::{Ownership, check_adopted};

/// Updates every store once. Returns false if any failed.
pub(crate) async fn save_everywhere(context: &NodeContext) -> bool {
    let Ok(known) = locations::all(context) else { return false };
    join_all(known.iter().map(|location| save_at(context, location))).await.iter().all(Result::is_ok)
}

pub(super) async fn save_at(context: &NodeContext, location: &BackupLocation) -> Result<(), String> {
    let url = &location.url;
    if !location.is_recorded(context) {
        check_adopted(context).map_err(|why| format!("the backups in {url} lack the delete requests while {why}"))?;
    }
    let saved = match location.other_writer(context) {
        None => save_here(context, location).await,
        Some(node) => {
            let request = ExtendedRequest::SaveDeletes { url: url.to_string() };
            let saved = peer::call(context, node, &request, limits::BACKUP_DELETES_DEADLINE).await;
            if saved.is_err() {
                // This succeeds for a shared directory. It proves nothing about another one, so the error stands.
                drop(save_here(context, location).await);
            }
            saved.map_err(|why| format!("on node {node} (start that node if it is down, or remove it), {why}"))
        }
    };
    saved.map_err(|why| {
        let first = if locations::is_scheduled(context, url) { "remove it from `[backup]` and " } else { "" };
        format!(
            "cannot save the delete requests in the backup store {url}: {why}; none can finish until it is writable, or, if it is \
             gone for good or this is a trial restore, until you {first}run `millpond backup forget {url}`"
        )
    })
}

/// Updates a store from this node.
pub(super) async fn save_here(context: &NodeContext, location: &BackupLocation) -> Result<(), String> {
    let save = async {
        check_known(context, &location.url).await?;
        let is_recorded = location.is_recorded(context);
        let (store, ownership) = (locations::open(context, &location.url).await?, location.ownership(context));
        location.check(context, &store).await.map_err(|error| error.to_string())?;
        // Only the node that wrote to a directory knows that it is the same one.
        let may_mark = location.is_recorded(context) && location.other_writer(context).is_none();
        if may_mark && (ownership.lacks_marker() || has_open_requests(context, &store).await?) {
            ownership.claim(store.markers()).await.map_err(|error| error.to_string())?;
        }
        check_known(context, &location.url).await?;
        save_in(context, &store).await?;
        // An ancestor's store that has requests of this cluster is marked, so that an older copy of it does not pass for it.
        if !is_recorded && !saved_requests(context, &store).await?.is_empty() {
            let own = BackupLocation::new(&location.url, context.env.node).ownership(context);
            own.claim(store.markers()).await.map_err(|error| error.to_string())?;
            check_known(context, &location.url).await?;
            locations::record(context, &location.url, context.env.node).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    };
    in_time::<_, String>(context, location, save).await
}

/// Fails for a store that was detached, which may happen at any point of a visit.
async fn check_known(context: &NodeContext, url: &BackupStoreUrl) -> Result<(), String> {
    context.current_cluster().await.map_err(|error| error.to_string())?;
    let known = locations::all(context).map_err(|error| error.to_string())?;
    if known.iter().any(|location| location.url == *url) { Ok(()) } else { Err("it was detached".to_owned()) }
}

/// Also true for a request that was cancelled and is still in the store: a rollback to before the cancellation must show.
async fn has_open_requests(context: &NodeContext, store: &BackupStore) -> Result<bool, String> {
    Ok(context.state.deletes().active()?.open > 0
        || saved_requests(context, store).await?.iter().any(|it| !it.is_final))
}

async fn saved_requests(context: &NodeContext, store: &BackupStore) -> Result<Vec<SavedDelete>, String> {
    let Some(id) = context.state.cluster().current().id() else { return Ok(Vec::new()) };
    Ok(store.saved_deletes(id).await.map_err(|error| error.to_string())?.into_iter().flatten().collect())
}

/// Saves the requests whose records a store's backups may hold, and removes the others.
pub(super) async fn save_in(context: &NodeContext, store: &BackupStore) -> Result<(), String> {
    let cluster = context.current_cluster().await.map_err(|error| error.to_string())?;
    let recoveries = cluster.catalogue().recoveries().map_err(|error| error.to_string())?;
    store.record_recoveries(&recoveries).await.map_err(|error| error.to_string())?;
    let sources = ancestors(cluster.catalogue()).map_err(|error| error.to_string())?;
    if let Some(id) = cluster.id().filter(|_| !sources.is_empty()) {
        store.record_origins(sources, id).await.map_err(|error| error.to_string())?;
    }
    let (version, requests) = requests_of(&cluster)?;
    let Some(id) = cluster.id().filter(|_| version != RaftIndex(0)) else { return Ok(()) };
    // A cluster that never adopts the tier that it has attached is a drill, and the requests are those of a cluster that still runs.
    let attached = recoveries.iter().rfind(|recovery| recovery.is_attachment());
    if attached.is_none_or(|it| Ownership::of_former_tier(context, "", it.tier_directory()).epoch() > 0) {
        settle_inherited(store, &recoveries, &requests).await.map_err(|error| error.to_string())?;
    }
    let is_gone = |id: &str| matches!(context.state.cluster().current().catalogue().get::<DeleteRequest>(id), Ok(None));
    update(store, id, (version, &requests), &is_gone).await.map_err(|error| error.to_string())
}

/// Removes the predecessors' copies of the requests that this cluster has cancelled, and marks those that it no longer can.
/// After an attachment, it only marks the cancelled ones as held.
async fn settle_inherited(
    store: &BackupStore,
    recoveries: &[Recovery],
    requests: &[Versioned<DeleteRequest>],
) -> Result<(), BackupStoreError> {
    for (at, recovery) in recoveries.iter().enumerate().filter(|(_, recovery)| !recovery.deletes.is_empty()) {
        // The adopted tier may be a copy, even at the same URL.
        let may_be_drill = recoveries[at..].iter().any(Recovery::is_attachment);
        let saved = store.saved_deletes(recovery.predecessor).await?.into_iter().flatten();
        for saved in saved.filter(|saved| !saved.is_final && recovery.deletes.contains(&saved.id)) {
            match requests.iter().find(|request| request.name == saved.id).map(|request| &request.value.stage) {
                // A restore asks about a held request.
                None if may_be_drill && !saved.request.is_held() => {
                    store.save_delete(&SavedDelete { request: saved.request.hold(), ..saved }).await?;
                }
                _ if may_be_drill => {}
                None => store.remove_saved_delete(recovery.predecessor, &saved.id).await?,
                Some(DeleteStage::Hidden(_)) => {}
                Some(_) => store.save_delete(&SavedDelete { is_final: true, ..saved }).await?,
            }
        }
    }
    Ok(())
}

/// Returns a store's copies of the ancestors' requests that this cluster has applied.
async fn saved_inherited(context: &NodeContext, store: &BackupStore) -> Result<Vec<SavedDelete>, BackupRunError> {
    let catalogue = context.state.cluster().current().catalogue().clone();
    let (applied, mut found) = (inherited_delete_ids(&catalogue)?, Vec::new());
    for ancestor in ancestors(&catalogue)? {
        found.extend(
            store.saved_deletes(ancestor).await?.into_iter().flatten().filter(|saved| applied.contains(&saved.id)),
        );
    }
    Ok(found)
}

/// Splits requests into those that a restore from the store needs, and the others.
async fn partition_needed(
    store: &BackupStore,
    requests: Vec<SavedDelete>,
) -> Result<(Vec<SavedDelete>, Vec<SavedDelete>), BackupStoreError> {
    let mut backups = BTreeMap::new();
    for cluster in requests.iter().map(|saved| saved.cluster).collect::<BTreeSet<_>>() {
        backups.insert(cluster, horizons(store, ClusterId(cluster), BTreeSet::new(), None).await?);
    }
    Ok(requests.into_iter().partition(|SavedDelete { cluster, id, version, request, .. }| {
        backups[cluster].values().any(|it| it.may_hold(id, *version, request.created) && !it.inherited.contains(id))
    }))
}

/// Copies the ancestors' requests to the stores that were down when their cluster was lost. Only final ones are copied, because a store
/// that lacks another may have got its cancellation.
pub(super) async fn share_inherited(context: &NodeContext) -> Result<(), String> {
    let known = locations::all(context).map_err(|error| error.to_string())?;
    let has_inherited =
        inherited_delete_ids(context.state.cluster().current().catalogue()).is_ok_and(|ids| !ids.is_empty());
    if !has_inherited || known.len() < 2 || check_adopted(context).is_err() {
        return Ok(());
    }
    let read = |location: BackupLocation| async move {
        let store = locations::open_store(context, location.url.clone(), false).await?;
        location.check(context, &store).await?;
        saved_inherited(context, &store).await.map(|saved| (saved, store))
    };
    let reads: Vec<_> = known.iter().map(|location| in_time(context, location, read(location.clone()))).collect();
    let stores = join_all(reads).await;
    let finals = stores.iter().flatten().flat_map(|(saved, _)| saved).filter(|saved| saved.is_final);
    let finals: &BTreeMap<_, _> = &finals.map(|saved| (saved.id.clone(), saved.clone())).collect();
    let complete = |(read, location): (Result<(Vec<SavedDelete>, BackupStore), String>, BackupLocation)| async move {
        let (saved, store) = read?;
        let lacking = finals.values().filter(|other| saved.iter().all(|own| own.id != other.id)).cloned().collect();
        in_time(context, &location, async {
            for needed in partition_needed(&store, lacking).await?.0 {
                store.save_delete(&needed).await?;
            }
            Ok::<_, BackupStoreError>(())
        })
        .await
    };
    let outcomes = join_all(stores.into_iter().zip(known.clone()).filter(|_| !finals.is_empty()).map(complete)).await;
    // Another node's directory need not be shared.
    let mut outcomes = known.iter().zip(outcomes).filter(|(location, _)| location.other_writer(context).is_none());
    outcomes.try_for_each(|(BackupLocation { url, .. }, outcome)| {
        outcome.map_err(|why| {
            format!(
                "the backup store {url} may lack delete requests from before the restore or recovery: {why}. If it is gone for good or \
                 this is a trial restore, run `millpond store detach {url}`"
            )
        })
    })
}

async fn in_time<T, E: ToString>(
    context: &NodeContext,
    location: &BackupLocation,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    let outcome =
        locations::unless_silent(&context.config(), &location.url, limits::BACKUP_DELETES_DEADLINE, work).await;
    outcome.ok_or("it did not respond")?.map_err(|error| error.to_string())
}

/// Removes the ancestors' requests that this cluster has applied, once no backup needs them. Their own clusters may be gone.
pub(super) async fn forget_inherited(context: &NodeContext, store: &BackupStore) -> Result<(), BackupRunError> {
    let (_, unneeded) = partition_needed(store, saved_inherited(context, store).await?).await?;
    // This may be the only copy of a request that another store needs.
    if !unneeded.is_empty() && share_inherited(context).await.is_ok() {
        for saved in unneeded {
            store.remove_saved_delete(ClusterId(saved.cluster), &saved.id).await?;
        }
    }
    Ok(())
}

pub(super) fn requests_of(cluster: &ClusterState) -> Result<(RaftIndex, Vec<Versioned<DeleteRequest>>), String> {
    let requests = cluster.catalogue().all().map_err(|error| error.to_string())?;
    Ok((cluster.catalogue().version::<DeleteRequest>(), requests))
}

/// Tells whether the catalogue has lost the request with an id since it was read.
type IsGone<'a> = &'a (dyn Fn(&str) -> bool + Sync);

pub(super) async fn update(
    store: &BackupStore,
    cluster: ClusterId,
    (version, requests): (RaftIndex, &[Versioned<DeleteRequest>]),
    is_gone: IsGone<'_>,
) -> Result<(), BackupStoreError> {
    let listed = store.list_deletes(cluster).await?;
    if listed.is_empty() && requests.iter().all(|request| request.value.selection().is_none()) {
        return Ok(());
    }
    let backups = horizons(store, cluster, BTreeSet::new(), None).await?;
    let is_held = |id: &str, version, created| backups.values().any(|backup| backup.may_hold(id, version, created));
    // A client waits for its new request, which must not take longer with every earlier one.
    let (old, new): (Vec<_>, Vec<_>) = requests.iter().cloned().partition(|request| listed.contains_key(&request.name));
    apply(store, cluster, reconcile(cluster, (version, &new), &[], is_held), is_gone).await?;
    // An unreadable request is saved again if the catalogue still has its query. Otherwise it stays, so that a restore reports it.
    let saved: Vec<_> = store.read_deletes(cluster, listed).await?.into_iter().flatten().collect();
    apply(store, cluster, reconcile(cluster, (version, &old), &saved, is_held), is_gone).await
}

async fn apply(
    store: &BackupStore,
    cluster: ClusterId,
    changes: Vec<SavedDeleteChange>,
    is_gone: IsGone<'_>,
) -> Result<(), BackupStoreError> {
    // Another visit may have removed a cancelled request meanwhile, and none would follow to remove it again.
    let is_cancelled = |saved: &SavedDelete| !saved.is_final && is_gone(&saved.id);
    for change in changes {
        match change {
            SavedDeleteChange::Save(saved) if is_cancelled(&saved) => {}
            SavedDeleteChange::Save(saved) => {
                store.save_delete(&saved).await?;
                if is_cancelled(&saved) {
                    store.remove_saved_delete(cluster, &saved.id).await?;
                }
            }
            SavedDeleteChange::Remove(id) => store.remove_saved_delete(cluster, &id).await?,
        }
    }
    Ok(())
}

/// Returns what each announced, live and retired backup of a cluster, or of its relatives, knew of its delete requests. With a `name`,
/// all clusters of that name count as relatives: one that has started afresh has nothing else in common with its predecessor.
pub(crate) async fn horizons(
    store: &BackupStore,
    cluster: ClusterId,
    ancestors: BTreeSet<ClusterId>,
    name: Option<&str>,
) -> Result<BTreeMap<String, BackupHorizon>, BackupStoreError> {
    let mut lineage = store.lineage().await?;
    lineage.0.extend(ancestors.into_iter().map(|ancestor| (ancestor, cluster)));
    let clusters = (cluster, &lineage.relatives(cluster), name);
    // The order matters: a backup that moves from one directory to the next is seen in at least one of them.
    let announced = store.announced(0).await?.into_keys();
    let mut backups = read_all(clusters, announced, |id| async move { store.announcement(&id).await }).await?;
    backups.extend(read_all(clusters, store.backups().await?, |id| async move { store.manifest(&id).await }).await?);
    let retired = store.retired(0).await?.into_keys();
    backups.extend(read_all(clusters, retired, |id| async move { store.retired_manifest(&id).await }).await?);
    Ok(backups)
}

/// Reads manifests, and skips those of unrelated clusters. A relative's backup or an unreadable one may hold any record.
async fn read_all<F: Future<Output = Result<BackupManifest, BackupStoreError>>>(
    (cluster, relatives, name): (ClusterId, &BTreeSet<ClusterId>, Option<&str>),
    ids: impl IntoIterator<Item = String>,
    read: impl Fn(String) -> F,
) -> Result<BTreeMap<String, BackupHorizon>, BackupStoreError> {
    let reads = stream::iter(ids).map(|id| {
        let manifest = read(id.clone());
        async move {
            match manifest.await {
                Ok(manifest) if manifest.cluster() == cluster => Ok(Some((id, manifest.horizon()))),
                Ok(manifest) if relatives.contains(&manifest.cluster()) || name == Some(&manifest.name) => {
                    let inherited = manifest.history.unwrap_or_default().inherited_deletes;
                    Ok(Some((id, BackupHorizon { inherited, ..BackupHorizon::default() })))
                }
                Ok(_) | Err(BackupStoreError::Missing { .. }) => Ok(None),
                Err(BackupStoreError::Content { .. }) => Ok(Some((id, BackupHorizon::default()))),
                Err(error) => Err(error),
            }
        }
    });
    let found: Vec<_> = reads.buffered(limits::BACKUP_MANIFESTS_AT_ONCE).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Returns, for each of these requests that the catalogue has, the backups that may hold its records, as `URL/ID`.
///
/// # Errors
/// Fails if a store cannot be read within `STORE_CHECK_MAX`.
pub async fn backups_holding(context: &NodeContext, ids: &[String]) -> Result<BTreeMap<String, Vec<String>>, String> {
    let (_, requests) = requests_of(&context.state.cluster().current())?;
    let wanted = requests.into_iter().filter(|request| ids.contains(&request.name));
    let requests: Vec<_> = wanted.map(|request| (request.name, request.version)).collect();
    let stores =
        if requests.is_empty() { Vec::new() } else { locations::all(context).map_err(|error| error.to_string())? };
    let found = try_join_all(stores.iter().map(|location| holders_at(context, location, &requests))).await?;
    let of_request = |(at, (id, _)): (usize, &(String, RaftIndex))| {
        let mut backups = Vec::new();
        for (location, holders) in stores.iter().zip(&found) {
            let url = location.url.as_str().trim_end_matches('/');
            backups.extend(holders.get(at).into_iter().flatten().map(|backup| format!("{url}/{backup}")));
        }
        // Several nodes may share a directory.
        backups.sort_unstable();
        backups.dedup();
        (id.clone(), backups)
    };
    Ok(requests.iter().enumerate().map(of_request).collect())
}

async fn holders_at(
    context: &NodeContext,
    location: &BackupLocation,
    requests: &[(String, RaftIndex)],
) -> Result<Vec<Vec<String>>, String> {
    let url = &location.url;
    let holders = match location.other_writer(context) {
        None => holders_here(context, url, requests).await,
        Some(node) => {
            let request = ExtendedRequest::Holders { url: url.to_string(), requests: requests.to_vec() };
            peer::call(context, node, &request, limits::BACKUP_HOLDERS_DEADLINE).await
        }
    };
    holders.map_err(|why| format!("cannot read the backup store {url}: {why}"))
}

/// Returns the ids of a store's backups that may hold the records of each request.
pub(super) async fn holders_here(
    context: &NodeContext,
    url: &BackupStoreUrl,
    requests: &[(String, RaftIndex)],
) -> Result<Vec<Vec<String>>, String> {
    let state = context.state.cluster().current();
    let (cluster, (_, known)) = (state.id().ok_or("the cluster has not formed yet")?, requests_of(&state)?);
    // A store that is only readable does not know them.
    let ancestors = ancestors(state.catalogue()).map_err(|error| error.to_string())?;
    let config = context.config();
    let read = async {
        let store = locations::open(context, url).await?;
        let backups = horizons(&store, cluster, ancestors, Some(config.cluster.name.as_str()))
            .await
            .map_err(|error| error.to_string())?;
        if backups.is_empty() {
            // It may be an empty mount point.
            let location = BackupLocation::new(url, context.env.node);
            location.check(context, &store).await.map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(backups)
    };
    let read = locations::unless_silent(&config, url, limits::BACKUP_HOLDERS_DEADLINE, read);
    let backups = timeout(limits::STORE_CHECK_MAX, read).await.ok().flatten().ok_or("it did not respond in time")??;
    let holders = |(id, version): &(String, RaftIndex)| {
        let created = known.iter().find(|request| request.name == *id).map_or(0, |request| request.value.created);
        backups.iter().filter(|(_, backup)| backup.may_hold(id, *version, created)).map(|(id, _)| id.clone()).collect()
    };
    Ok(requests.iter().map(holders).collect())
}
