//! `storage/describer`: on the leader of the metadata group, publishes the cluster's description to the tier. Each shard's leader publishes
//! that of its shard in the same way, before it removes an object.

use std::collections::BTreeSet;

use millpond_core::backup::{SavedDelete, ancestors, inherited_delete_ids, unsearched_restores};
use millpond_core::cluster::{ClusterState, UndecodableObject};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::id::{ClusterId, ClusterVersion, RaftIndex, ShardId};
use millpond_core::kafka::groups::GroupOffsets;
use millpond_core::kafka::offset_base::OffsetBase;
use millpond_core::limits;
use millpond_core::recovery::description::{ClusterDescription, Description, current_name, epoch_prefix};
use tokio::time::Instant;

use crate::backup::{locations, retention_entry, waiting_retention};
use crate::maintenance::StorageHandle;
use crate::maintenance::job::{Backoff, Job, JobError, Worker};
use crate::store_ownership::check::{Ownership, TierUse};
use crate::tier::FormerTier;
use crate::tier::descriptions::{Descriptions, unless_damaged};

/// The URL of the cluster's directory, and the epoch of its claim. If either changes, everything is published again.
pub(super) type Destination = (String, u64);

#[derive(Debug, Default)]
pub(crate) struct Describer {
    backoff: Backoff,
    /// What was last found in the store or written to it.
    published: Option<(Publication, Instant)>,
}

#[derive(Clone, Debug, PartialEq)]
struct Publication {
    destination: Destination,
    description: ClusterDescription,
    /// The purging requests for which every shard has swept the tier.
    swept: BTreeSet<String>,
}

impl Job for Describer {
    async fn run(&mut self, worker: &Worker) -> bool {
        match worker.storage.destination().filter(|_| worker.leads(ShardId::METADATA)) {
            None => (*self, worker.storage.progress.lock().description_error) = (Self::default(), None),
            Some(destination) if self.backoff.is_due() => {
                let outcome = self.publish_if_due(worker, destination).await;
                self.backoff.record("describe the tier", ShardId::METADATA, &outcome);
                worker.storage.progress.lock().description_error = JobError::failure_of(&outcome);
            }
            Some(_) => {}
        }
        false
    }
}

impl Describer {
    async fn publish_if_due(&mut self, worker: &Worker, destination: Destination) -> Result<(), JobError> {
        let (storage, cluster) = (&worker.storage, worker.context().state.cluster().current());
        let id = cluster.id().ok_or_else(|| JobError::waiting("the cluster has not formed"))?;
        let description = storage.describe(id, &cluster).map_err(JobError::failed)?;
        let is_purging = |saved: &&SavedDelete| matches!(saved.request.stage, DeleteStage::Purging { .. });
        let mut purging: Vec<_> = description.deletes.iter().filter(is_purging).collect();
        if !purging.is_empty() {
            let reports = storage.reports().await;
            purging.retain(|saved| cluster.purging_progress(saved.version, &reports).is_complete());
        }
        let swept: BTreeSet<String> = purging.into_iter().map(|saved| saved.id.clone()).collect();
        let wanted = Publication { destination, description, swept };
        if self
            .published
            .as_ref()
            .is_none_or(|(last, at)| *last != wanted || at.elapsed() >= limits::TIER_SWEEP_INTERVAL)
        {
            let Publication { description, swept, .. } = &wanted;
            let build = |stored: Option<&_>| description.clone().keeping_queries(stored, swept);
            self.published = None;
            storage.publish_description(ShardId::METADATA, cluster.applied(), !swept.is_empty(), build).await?;
            self.published = Some((wanted.clone(), Instant::now()));
        }
        let mut progress = storage.progress.lock();
        (progress.described, progress.undescribed) = (cluster.catalogue().version::<DeleteRequest>(), wanted.swept);
        Ok(())
    }
}

impl StorageHandle {
    /// Returns `None` if the cluster publishes no descriptions, because it has tiered nothing or is not upgraded.
    pub(crate) fn destination(&self) -> Option<Destination> {
        let context = &self.context;
        context.tier.recorded_url().filter(|_| context.state.cluster().version() >= ClusterVersion::RECOVERY)?;
        Some((context.tier.directory_url()?, Ownership::of_tier(context).epoch()))
    }

    fn describe(&self, id: ClusterId, cluster: &ClusterState) -> Result<ClusterDescription, UndecodableObject> {
        let (catalogue, retention) = (cluster.catalogue(), self.context.settled_retention());
        Ok(ClusterDescription {
            cluster: id,
            name: self.context.config().cluster.name.as_str().to_owned(),
            initial_shards: cluster.initial_shards(),
            shards: cluster.total_shards(),
            retention: retention_entry(&retention),
            retention_limits: retention.limits(),
            waiting_retention: waiting_retention(&self.context),
            tenants: cluster.access().tenants().clone(),
            deletes: catalogue.all()?.into_iter().map(|request| SavedDelete::new(id, request)).collect(),
            deletes_version: catalogue.version::<DeleteRequest>(),
            inherited_deletes: inherited_delete_ids(catalogue)?,
            recoveries: catalogue.recoveries()?,
            offset_base: OffsetBase::of(catalogue)?,
            former_tiers: FormerTier::urls(catalogue)?,
            backup_stores: locations::known_urls(cluster)?.iter().map(ToString::to_string).collect(),
            ancestors: ancestors(catalogue)?,
            waits: self.context.settings().waits(),
            groups: GroupOffsets::saved(catalogue)?,
            unsearched_restores: unsearched_restores(catalogue)?,
        })
    }

    /// Makes the result of `build` a group's current description. `build` gets the stored one, and must use a state that was read before this
    /// call, as of the entry `index`. Old descriptions that cannot be removed matter only while a query that they quote `is_purging`.
    pub(super) async fn publish_description<T: Description>(
        &self,
        group: ShardId,
        index: RaftIndex,
        is_purging: bool,
        build: impl FnOnce(Option<&T>) -> T,
    ) -> Result<(), JobError> {
        let (tier, epoch) = (&self.context.tier, Ownership::of_tier(&self.context).epoch());
        let (store, directory) = (tier.in_time(tier.store()).await?, self.writable_directory()?);
        let descriptions = Descriptions { store: &*store, directory, group };
        let mut names = tier.list_small(|| descriptions.names()).await?;
        let stored = unless_damaged(tier.in_time(descriptions.read_among::<T>(&names)).await)?;
        let wanted = build(stored.as_ref());
        let intact = current_name(&names).filter(|name| name.starts_with(&epoch_prefix(epoch)));
        let intact = intact.filter(|_| stored.as_ref() == Some(&wanted)).cloned();
        if intact.is_some() && names.len() == 1 {
            return Ok(());
        }
        self.own_tier(TierUse::Change).await?;
        let (name, bytes) = wanted.encode(epoch, index);
        if intact.is_none() {
            tier.in_time(store.put(descriptions.object(&name), bytes)).await?;
            // If the share was unmounted meanwhile, the description is only in its mount point.
            self.own_tier(TierUse::Check).await?;
            names = tier.list_small(|| descriptions.names()).await?;
        }
        let current = current_name(&names);
        for old in names.iter().filter(|old| Some(*old) != current) {
            match tier.in_time(store.delete(descriptions.object(old))).await {
                Err(_) if !is_purging => break,
                removed => removed?,
            }
        }
        let is_own = current == Some(&intact.unwrap_or(name));
        if is_own { Ok(()) } else { Err(JobError::failed("a later leader has described the tier")) }
    }
}
