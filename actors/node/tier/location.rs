//! What the catalogue says about the tier: its URL, the cluster's directory in it, and the tiers that the cluster has left behind.

use millpond_core::cluster::{Catalogue, CatalogueValue, ClusterCommand, ClusterState, UndecodableObject, Versioned};
use millpond_core::id::ClusterId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// The URL of the cluster's tier. It is recorded before the first bundle is tiered, so that an edited file cannot strand the objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierLocation {
    pub url: String,
}

impl TierLocation {
    /// The name of the only object of this kind.
    pub const NAME: &str = "location";
}

impl CatalogueValue for TierLocation {
    const KIND: &'static str = "tier";
}

/// The cluster's directory in the tier. It has the cluster's id unless a tier was attached or detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierDirectory {
    pub id: ClusterId,
    pub is_read_only: bool,
}

impl CatalogueValue for TierDirectory {
    const KIND: &'static str = "tier-directory";
}

impl TierDirectory {
    const NAME: &str = "directory";

    /// Returns `None` before the cluster has formed.
    pub fn of(cluster: &ClusterState) -> Option<Self> {
        let stored = cluster.catalogue().get(Self::NAME).ok()?.map(|stored| stored.value);
        stored.or(cluster.id().map(|id| Self { id, is_read_only: false }))
    }

    /// Returns the command that replaces the catalogue's directory with this one.
    pub fn store(self, catalogue: &Catalogue) -> ClusterCommand {
        catalogue.put(Self::NAME, &self)
    }
}

/// Returns the URL of a cluster's directory in the tier at `url`.
pub fn directory_url(url: &str, directory: ClusterId) -> String {
    format!("{}/{directory}", url.trim_end_matches('/'))
}

/// Returns the directory in which a recovery names the successor that it copies a cluster's tier for. It may never finish.
pub fn copies_dir(directory: ClusterId) -> String {
    format!("copies/{directory}")
}

/// A directory that may have copies of the cluster's records: that of a predecessor, or its own before a move or its first upload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerTier {
    /// The result of [`directory_url`].
    pub url: String,
    /// For each shard, the offset below which the cluster got the records. Empty if that is not known.
    pub ends: Vec<u64>,
    /// The time of the recovery that could not read it. The delete requests from before then have yet to be inherited.
    pub unread_since: Option<i64>,
    /// When an admin allowed its removal, in nanoseconds since the Unix epoch.
    pub adopted_at: Option<i64>,
}

impl CatalogueValue for FormerTier {
    const KIND: &'static str = "former-tier";
}

impl FormerTier {
    pub fn at(url: String) -> Self {
        Self { url, ..Self::default() }
    }

    fn name(url: &str) -> String {
        format!("{:032x}", xxh3_128(url.trim_end_matches('/').as_bytes()))
    }

    pub fn get(catalogue: &Catalogue, url: &str) -> Result<Option<Versioned<Self>>, UndecodableObject> {
        catalogue.get(&Self::name(url))
    }

    pub fn urls(catalogue: &Catalogue) -> Result<Vec<String>, UndecodableObject> {
        Ok(catalogue.all::<Self>()?.into_iter().map(|former| former.value.url).collect())
    }

    /// Returns the command that records it, unless its URL is recorded.
    pub fn record(self, catalogue: &Catalogue) -> Option<ClusterCommand> {
        (catalogue.version_of::<Self>(&Self::name(&self.url)).0 == 0).then(|| self.store(catalogue))
    }

    pub fn store(&self, catalogue: &Catalogue) -> ClusterCommand {
        catalogue.put(&Self::name(&self.url), self)
    }

    /// Returns its directory, if that is in the tier at `url`.
    pub fn directory_in(&self, url: &str) -> Option<ClusterId> {
        let directory = ClusterId(u128::from_str_radix(self.url.rsplit('/').next()?, 16).ok()?);
        (directory_url(url, directory) == self.url).then_some(directory)
    }
}
