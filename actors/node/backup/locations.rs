//! The stores that this cluster has backed up to. They are in the catalogue, so that delete requests reach every one of them.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_core::backup::SavedDelete;
use millpond_core::cluster::{CatalogueValue, ClusterCommand, ClusterState, UndecodableObject, Versioned};
use millpond_core::config::{BackupStoreUrl, Config};
use millpond_core::id::{ClusterId, NodeId, ShardId};
use millpond_core::limits::{ACCESS_APPLIED_WITHIN, BACKUP_DELETES_DEADLINE, MAINTENANCE_INTERVAL};
use millpond_core::recovery::description::ClusterDescription;
use millpond_store::StoreOptions;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};
use xxhash_rust::xxh3::xxh3_128;

use super::store::{BackupStore, BackupStoreError};
use crate::context::NodeContext;
use crate::metadata::catalogue::{CatalogueError, update_catalogue};
use crate::runtime::env::store;
use crate::store_ownership::check::{Ownership, OwnershipError};
use crate::tier::descriptions::described;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupLocation {
    pub(super) url: BackupStoreUrl,
    /// For a directory, the node that wrote to it. The same path may be another directory on other nodes.
    pub(super) node: Option<NodeId>,
}

impl CatalogueValue for BackupLocation {
    const KIND: &'static str = "backup-store";
}

/// A store with backups of a cluster whose records this one has. It is only visited to save delete requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OriginStore {
    pub(super) url: BackupStoreUrl,
    /// The name of the cluster that recorded it. The store may be read-only, so it has no claim that says this.
    pub(super) owner: String,
}

impl CatalogueValue for OriginStore {
    const KIND: &'static str = "origin-store";
}

/// Returns the command that records a store with backups of an ancestor, unless the cluster knows the store.
pub(crate) fn record_origin(
    context: &NodeContext,
    cluster: &ClusterState,
    url: BackupStoreUrl,
) -> Result<Option<ClusterCommand>, UndecodableObject> {
    Ok((!known_urls(cluster)?.contains(&url)).then(|| origin_command(url, context.config().cluster.name.as_str())))
}

pub(crate) fn origin_command(url: BackupStoreUrl, owner: &str) -> ClusterCommand {
    let name = format!("{:032x}", xxh3_128(url.as_str().as_bytes()));
    ClusterCommand::create_object(&name, &OriginStore { url, owner: owner.to_owned() })
}

/// Returns the recorded stores and those of the cluster's ancestors.
pub(crate) fn known_urls(cluster: &ClusterState) -> Result<Vec<BackupStoreUrl>, UndecodableObject> {
    let origins = cluster.catalogue().all::<OriginStore>()?.into_iter().map(|origin| origin.value.url);
    Ok(recorded_urls(cluster)?.into_iter().chain(origins).collect::<BTreeSet<_>>().into_iter().collect())
}

impl BackupLocation {
    pub(crate) fn new(url: &BackupStoreUrl, writer: NodeId) -> Self {
        Self { url: url.clone(), node: url.as_str().starts_with("file:").then_some(writer) }
    }

    /// Returns one location for each claim that a member may have on a store.
    pub(super) fn of_members(cluster: &ClusterState, url: &BackupStoreUrl) -> Vec<Self> {
        let mut locations: Vec<_> = cluster.members().keys().map(|node| Self::new(url, *node)).collect();
        locations.dedup();
        locations
    }

    pub(crate) fn ownership<'a>(&self, context: &'a NodeContext) -> Ownership<'a> {
        Ownership::of_backups(context, self.url.as_str(), self.node)
    }

    /// Returns the other node that must access the store. The directory of a removed node is looked for on this one.
    pub(super) fn other_writer(&self, context: &NodeContext) -> Option<NodeId> {
        let cluster = context.state.cluster().current();
        self.node.filter(|node| *node != context.env.node && cluster.current_nodes().any(|current| current == *node))
    }

    pub(super) fn is_recorded(&self, context: &NodeContext) -> bool {
        recorded(&context.state.cluster().current()).is_ok_and(|all| all.iter().any(|other| other.value == *self))
    }

    /// Like [`Self::is_recorded`] for any spelling of the URL, and for any node if they share the store.
    pub(super) fn was_written(&self, context: &NodeContext) -> bool {
        let is_shared = self.node.is_none() || is_scheduled(context, &self.url);
        let is_same = |other: &Self| self.url.is(other.url.as_str()) && (is_shared || other.node == self.node);
        recorded(&context.state.cluster().current()).is_ok_and(|all| all.iter().any(|other| is_same(&other.value)))
    }
}

/// Returns true for the store of the schedule, which all nodes share.
pub(crate) fn is_scheduled(context: &NodeContext, url: &BackupStoreUrl) -> bool {
    context.config().cluster.backup.as_ref().is_some_and(|schedule| url.is(schedule.url.as_str()))
}

/// Returns the command that records that a node backs up to `url`.
pub(crate) fn record_command(url: &BackupStoreUrl, writer: NodeId) -> ClusterCommand {
    let location = BackupLocation::new(url, writer);
    let name = format!("{:032x}-{}", xxh3_128(url.as_str().as_bytes()), location.node.map_or(0, |node| node.0));
    ClusterCommand::create_object(&name, &location)
}

pub(crate) fn recorded_urls(cluster: &ClusterState) -> Result<Vec<BackupStoreUrl>, UndecodableObject> {
    Ok(cluster.catalogue().all::<BackupLocation>()?.into_iter().map(|location| location.value.url).collect())
}

pub(super) fn recorded(cluster: &ClusterState) -> Result<Vec<Versioned<BackupLocation>>, CatalogueError> {
    Ok(cluster.catalogue().all()?)
}

pub(super) fn origins(
    cluster: &ClusterState,
    url: &BackupStoreUrl,
) -> Result<Vec<Versioned<OriginStore>>, UndecodableObject> {
    Ok(cluster.catalogue().all::<OriginStore>()?.into_iter().filter(|it| url.is(it.value.url.as_str())).collect())
}

/// Returns the known stores and that of the schedule, which may have backups from before cluster version 7.
pub(super) fn all(context: &NodeContext) -> Result<Vec<BackupLocation>, CatalogueError> {
    let cluster = context.state.cluster().current();
    let mut all: Vec<BackupLocation> = recorded(&cluster)?.into_iter().map(|location| location.value).collect();
    let scheduled = context.config().cluster.backup.as_ref().map(|schedule| schedule.url.clone());
    for url in known_urls(&cluster)?.into_iter().chain(scheduled) {
        if all.iter().all(|location| location.url != url) {
            all.push(BackupLocation { url, node: None });
        }
    }
    Ok(all)
}

/// Opens one of [`all`] stores. The directory of a recorded one must exist: an empty replacement would hide its backups.
pub(super) async fn open(context: &NodeContext, url: &BackupStoreUrl) -> Result<BackupStore, String> {
    let is_recorded =
        recorded_urls(&context.state.cluster().current()).map_err(|error| error.to_string())?.contains(url);
    open_store(context, url.clone(), is_scheduled(context, url) && !is_recorded)
        .await
        .map_err(|error| error.to_string())
}

/// Opens a store on a blocking thread, because that accesses the disk or loads the system's certificates.
pub(crate) async fn open_store(
    context: &NodeContext,
    url: BackupStoreUrl,
    may_create: bool,
) -> Result<BackupStore, BackupStoreError> {
    let config = context.config();
    let data_dir = Some(config.node.data.clone().into());
    open_with(&config, url, StoreOptions { data_dir, create_dir: may_create, ..StoreOptions::default() }).await
}

async fn open_with(
    config: &Config,
    url: BackupStoreUrl,
    options: StoreOptions,
) -> Result<BackupStore, BackupStoreError> {
    let failed = BackupStoreError::Open { url: url.to_string(), why: "opening it panicked".to_owned() };
    let options = StoreOptions { key_file: config.node.encryption.key_file.as_ref().map(Into::into), ..options };
    tokio::task::spawn_blocking(move || BackupStore::with_options(&url, options)).await.unwrap_or(Err(failed))
}

/// See [`store::unless_silent`].
pub(super) async fn unless_silent<T>(
    config: &Config,
    url: &BackupStoreUrl,
    patience: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let responds = || async {
        let Ok(store) = open_with(config, url.clone(), StoreOptions::default()).await else { return Ok(false) };
        Ok(store.markers().responds().await)
    };
    store::unless_silent(patience, responds, work).await
}

/// Returns the delete requests that concern a cluster in these backup stores, and the URLs of those that cannot be read.
pub(crate) async fn deletes_of(
    config: &Config,
    cluster: ClusterId,
    stores: &[String],
) -> (Vec<SavedDelete>, Vec<String>) {
    let read = |url: String| async move {
        let url = BackupStoreUrl::try_from(url).ok()?;
        let read = async {
            let store = open_with(config, url.clone(), StoreOptions::default()).await.ok()?;
            let saved = store.deletes_concerning(cluster).await.ok()?;
            (!store.is_unused().await.ok()?).then_some(saved)
        };
        unless_silent(config, &url, BACKUP_DELETES_DEADLINE, read).await?
    };
    let reads: Vec<_> = stores.iter().cloned().map(read).collect();
    let (mut saved, mut unread) = (Vec::new(), Vec::new());
    for (url, found) in stores.iter().zip(join_all(reads).await) {
        if found.as_ref().is_none_or(|found| found.iter().any(Result::is_err)) {
            unread.push(url.clone());
        }
        saved.extend(found.into_iter().flatten().flatten());
    }
    (saved, unread)
}

pub(super) async fn record(context: &NodeContext, url: &BackupStoreUrl, writer: NodeId) -> Result<(), OwnershipError> {
    let location = BackupLocation::new(url, writer);
    let decide = |cluster: Arc<ClusterState>| {
        let is_new = recorded(&cluster).map(|all| all.iter().all(|other| other.value != location));
        ready(is_new.map(|is_new| is_new.then(|| record_command(url, writer))))
    };
    let cluster = context.state.cluster().current();
    Ok(update_catalogue(context, cluster, decide).await.map(drop)?)
}

/// Waits until the tier names a store, because a cluster that attaches the tier saves its delete requests only in those. A tier that
/// cannot be changed must not stop backups, so the report of an attachment lists the stores.
pub(super) async fn await_description(context: &NodeContext, url: &BackupStoreUrl) {
    let is_described = context.tier.recorded_url().is_some() && Ownership::of_tier(context).is_supported();
    let Some(directory) = context.tier.directory().filter(|it| is_described && !it.is_read_only) else { return };
    let names_store = || async {
        let store = context.tier.store().await.ok()?;
        let description = described::<ClusterDescription>(&*store, directory.id, ShardId::METADATA).await.ok()??;
        description.backup_stores.contains(&url.to_string()).then_some(())
    };
    let deadline = Instant::now() + ACCESS_APPLIED_WITHIN;
    while timeout_at(deadline, names_store()).await == Ok(None) && Instant::now() < deadline {
        sleep(MAINTENANCE_INTERVAL / 4).await;
    }
}
