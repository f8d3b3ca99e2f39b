//! What a cluster publishes to its tier, so that a new cluster can read the tier after every node is lost.
//!
//! ```text
//! <cluster>/descriptions/cluster/<epoch>-<index>-<sum>   a `ClusterDescription`, from the metadata leader
//! <cluster>/descriptions/<shard>/<epoch>-<index>-<sum>   a `ShardDescription`, from the shard's leader
//! ```
//!
//! An object is a version byte (1) and the value in MessagePack with field names. `sum` is its xxh3-64. Objects are never replaced: the
//! last name counts, and the others are removed. `epoch` is that of the cluster's claim on the store, and `index` a committed entry of the
//! writer's Raft group, so a late write by a deposed leader does not count.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::access::TenantLimits;
use crate::backup::{BackupRetention, RestoreProgress, SavedDelete};
use crate::cluster::Recovery;
use crate::consumer::SavedGroup;
use crate::deletion::DeleteStage;
use crate::entry::TierEntry;
use crate::id::{ClusterId, Offset, RaftIndex, ShardId, Term};
use crate::kafka::offset_base::OffsetBase;
use crate::limits::{RECOVERY_REFERENCE_MAX, SHARDS_MAX};
use crate::retention::{RetentionLimits, RuleWait};
use crate::versioned::{self, VersionedDecodeError};

const VERSION: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDescription {
    pub cluster: ClusterId,
    pub name: String,
    pub initial_shards: u32,
    pub shards: u32,
    pub retention: BackupRetention,
    /// The limits of `retention`, as numbers.
    pub retention_limits: RetentionLimits,
    /// The retention in the cluster file, if a limit of it is not in force yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_retention: Option<BackupRetention>,
    pub tenants: BTreeMap<String, TenantLimits>,
    /// All requests in the catalogue. The finished ones tell a rolled-back cluster what it has missed.
    pub deletes: Vec<SavedDelete>,
    /// The entry that last changed them.
    #[serde(default)]
    pub deletes_version: RaftIndex,
    /// The ids of the requests that its restores and recoveries have applied.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub inherited_deletes: BTreeSet<String>,
    pub recoveries: Vec<Recovery>,
    pub offset_base: OffsetBase,
    /// The directories of other tiers that may have the cluster's records, as URLs.
    pub former_tiers: Vec<String>,
    /// The URLs of the stores whose backups may have them.
    pub backup_stores: Vec<String>,
    /// The clusters whose records it has.
    #[serde(default)]
    pub ancestors: BTreeSet<ClusterId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<SavedGroup>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<RuleWait>,
    /// An attachment continues their search for missed delete requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsearched_restores: Vec<RestoreProgress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDescription {
    pub term: Term,
    /// The first offset that retention has kept.
    pub first: Offset,
    /// An offset that the shard has reached.
    pub reached: Offset,
    pub bundles: Vec<TierEntry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DescriptionError {
    #[error("it is damaged")]
    Damaged,
    #[error("it has format version {0}; use a newer build")]
    Version(u8),
}

/// Returns the directory of a Raft group's descriptions, within that of the cluster.
pub fn description_dir(group: ShardId) -> String {
    if group == ShardId::METADATA { "descriptions/cluster".to_owned() } else { format!("descriptions/{}", group.0) }
}

/// Returns the start of the names that are written in an epoch.
pub fn epoch_prefix(epoch: u64) -> String {
    format!("{epoch:020}-")
}

/// Returns the name that counts. A directory store keeps an unfinished write as `NAME#1`.
pub fn current_name(names: &[String]) -> Option<&String> {
    names.iter().filter(|name| sum_of(name).is_some()).max()
}

fn sum_of(name: &str) -> Option<u64> {
    let [_, _, sum] = name.split('-').collect::<Vec<_>>()[..] else { return None };
    u64::from_str_radix(sum, 16).ok()
}

pub trait Description: Serialize + DeserializeOwned + PartialEq {
    /// Returns true if a cluster can be built from it.
    fn is_valid(&self) -> bool;

    /// Returns the object's name and content.
    fn encode(&self, epoch: u64, index: RaftIndex) -> (String, Bytes) {
        let mut bytes = vec![VERSION];
        rmp_serde::encode::write_named(&mut bytes, self).expect("serializing plain data cannot fail");
        (format!("{}{:020}-{:016x}", epoch_prefix(epoch), index.0, xxh3_64(&bytes)), bytes.into())
    }

    fn decode(name: &str, bytes: &[u8]) -> Result<Self, DescriptionError> {
        if sum_of(name) != Some(xxh3_64(bytes)) {
            return Err(DescriptionError::Damaged);
        }
        match versioned::decode::<Self>(VERSION, bytes) {
            Err(VersionedDecodeError::Version { found: Some(found), .. }) => Err(DescriptionError::Version(found)),
            decoded => decoded.ok().filter(Self::is_valid).ok_or(DescriptionError::Damaged),
        }
    }
}

impl Description for ClusterDescription {
    fn is_valid(&self) -> bool {
        (1..=self.shards).contains(&self.initial_shards) && self.shards <= SHARDS_MAX
    }
}

impl Description for ShardDescription {
    fn is_valid(&self) -> bool {
        let ends = || self.bundles.iter().map(|entry| entry.bundle.span.to);
        self.first <= self.reached
            && self.reached.0 <= RECOVERY_REFERENCE_MAX
            && ends().is_sorted()
            && ends().all(|to| (self.first..self.reached).contains(&to))
    }
}

impl ClusterDescription {
    /// Adds the `saved` requests that its cluster made after it, as while the tier could not be changed. A copy has the same id, so they can be
    /// cancelled again. Returns the rest of those that it lacks: they are of other clusters, cancelled, or from after a rollback.
    pub fn add_later_deletes(&mut self, saved: &[SavedDelete]) -> Vec<SavedDelete> {
        let mut known: BTreeSet<String> = self.deletes.iter().map(|known| known.id.clone()).collect();
        let is_later = |it: &SavedDelete| it.cluster == self.cluster.0 && it.version > self.deletes_version;
        let (later, mut others): (Vec<_>, Vec<_>) = saved.iter().cloned().partition(is_later);
        for mut saved in later {
            if let Some(selection) = saved.request.selection().filter(|_| known.insert(saved.id.clone())) {
                saved.request.stage = DeleteStage::Hidden(selection.clone());
                self.deletes.push(saved);
            }
        }
        others.retain(|it| !self.inherited_deletes.contains(&it.id) && known.insert(it.id.clone()));
        others
    }

    /// Takes the queries that the catalogue has dropped from the `earlier` description. A shard's description may list the records until
    /// its leader has swept the tier, which it has for the `swept` requests.
    #[must_use]
    pub fn keeping_queries(mut self, earlier: Option<&Self>, swept: &BTreeSet<String>) -> Self {
        let is_purging = |saved: &SavedDelete| saved.request.selection().is_none() && !saved.request.is_done();
        for saved in self.deletes.iter_mut().filter(|saved| is_purging(saved) && !swept.contains(&saved.id)) {
            if let Some(earlier) = earlier.and_then(|earlier| earlier.deletes.iter().find(|it| it.id == saved.id)) {
                saved.clone_from(earlier);
            }
        }
        self
    }
}
