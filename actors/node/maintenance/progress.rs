//! What the storage jobs of this node have achieved, for reports, the status and metrics. None of it survives a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use millpond_core::cluster::ReplicaErasure;
use millpond_core::id::{RaftIndex, ReplicaId, ShardId};

/// The state of the tier of a shard that this node leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TierStatus {
    /// The reason why the last upload or listing failed.
    pub error: Option<String>,
    /// The newest timestamp of the oldest local segment that is due, in nanoseconds since the Unix epoch.
    pub oldest_due: Option<i64>,
    /// The number of objects that the last listing lacked.
    pub missing_objects: u64,
    /// The number of objects that nothing lists, and that are kept because this node does not know where they came from.
    pub unaccounted_objects: u64,
}

/// The replica that finished erasing, and the number of imports that it had by then. The result holds only while both stay the same.
pub(crate) type ErasedFiles = (ReplicaId, u64);

#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) replicas: BTreeMap<ShardId, (Option<ErasedFiles>, ReplicaErasure)>,
    /// Counts the times that a replica finished erasing.
    pub(crate) erasures: u64,
    /// The version through which the WAL, the cache and the metadata group's files are purged.
    pub(crate) purged: RaftIndex,
    pub(crate) purge_waiting: Option<String>,
    pub(crate) tiers: BTreeMap<ShardId, TierStatus>,
    /// The directories of the uploads that this node has begun in each shard, until a sweep has no more need to know them. Each
    /// has the epoch of the tier's claim.
    pub(crate) uploads: BTreeMap<ShardId, Vec<(u64, String)>>,
    /// When this node first marked the tier since it started, by the epoch of the claim.
    pub(crate) first_claims: BTreeMap<u64, tokio::time::Instant>,
    /// When it first saw the adoption of a former tier, by the epoch of that claim.
    pub(crate) former_claims: BTreeMap<u64, tokio::time::Instant>,
    /// The reason why the last check of the tier's owner failed.
    pub(crate) ownership_error: Option<String>,
    /// The reason why this node, as the metadata leader, cannot advance delete requests.
    pub(crate) coordinator_error: Option<String>,
    /// The reason why it cannot pass inherited requests on to a backup store.
    pub(crate) sharing_error: Option<String>,
    /// The version of the delete requests that this node has published to the tier.
    pub(crate) described: RaftIndex,
    /// The purging requests whose queries it has removed from there.
    pub(crate) undescribed: BTreeSet<String>,
    /// The reasons why it cannot publish them, and why it cannot remove an adopted former tier.
    pub(crate) description_error: Option<String>,
    pub(crate) former_tier_error: Option<String>,
}

impl Progress {
    pub(crate) fn replica(&mut self, shard: ShardId) -> &mut ReplicaErasure {
        &mut self.replicas.entry(shard).or_default().1
    }
}

#[derive(Debug, Default)]
pub struct StorageProgress(Mutex<Progress>);

impl StorageProgress {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one reason why this node cannot change the tier.
    pub(super) fn tier_error(&self) -> Option<String> {
        let Progress { tiers, ownership_error, description_error, former_tier_error, .. } = &*self.lock();
        let of_shard = tiers.iter().find_map(|(shard, status)| {
            Some(format!("{shard}: {}", ownership_error.as_ref().or(status.error.as_ref())?))
        });
        of_shard.or_else(|| description_error.clone().or(former_tier_error.clone()))
    }

    /// Returns the state of the tier for each shard that this node leads.
    pub fn tiers(&self) -> BTreeMap<ShardId, TierStatus> {
        self.lock().tiers.clone()
    }
}
