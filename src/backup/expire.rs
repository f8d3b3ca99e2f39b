//! Decides which scheduled backups to retire and which objects to delete.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Manifest;
use crate::id::ClusterId;
use crate::limits::BACKUP_SAFETY;

#[derive(Clone, Debug)]
pub struct Dated {
    pub manifest: Manifest,
    /// The time since the manifest was written to `retired/`.
    pub age: Duration,
}

/// A listing of the manifests and segments in a backup store.
#[derive(Clone, Debug, Default)]
pub struct Catalogue {
    /// The live backups of all clusters.
    pub live: Vec<Manifest>,
    pub retired: Vec<Dated>,
    /// The age of each object in `segments/`.
    pub files: BTreeMap<String, Duration>,
}

/// The cleanup steps, to be applied in field order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// The ids of the backups to retire.
    pub retire: Vec<String>,
    /// The objects to delete from `segments/`.
    pub files: Vec<String>,
    /// The retired manifests to delete. They are deleted last, so that they outlive the objects that they reference.
    pub forget: Vec<String>,
}

/// Plans the cleanup that keeps the newest `keep` backups of a cluster. Backups of other clusters are not affected.
///
/// The catalogue must include every manifest. If one is unreadable, its references are unknown and nothing may be deleted.
#[must_use]
pub fn expire(catalogue: &Catalogue, cluster: ClusterId, keep: usize) -> Expiry {
    let mut own: Vec<&str> = catalogue.live.iter().filter(|m| m.cluster() == cluster).map(|m| m.id.as_str()).collect();
    own.sort_unstable();
    let retire = own[..own.len().saturating_sub(keep)].iter().map(|id| (*id).to_owned()).collect();
    let (forgotten, held): (Vec<&Dated>, Vec<&Dated>) =
        catalogue.retired.iter().partition(|dated| dated.age > BACKUP_SAFETY);
    let manifests = catalogue.live.iter().chain(held.iter().map(|dated| &dated.manifest));
    let named: BTreeSet<String> =
        manifests.flat_map(|manifest| manifest.segments().map(|(_, segment)| segment.object())).collect();
    let unneeded = |(name, age): &(&String, &Duration)| **age > BACKUP_SAFETY && !named.contains(*name);
    let files = catalogue.files.iter().filter(unneeded).map(|(name, _)| name.clone()).collect();
    let forget = forgotten.into_iter().map(|dated| dated.manifest.id.clone()).collect();
    Expiry { retire, files, forget }
}
