//! Decides which old backups to retire (mark for later deletion), and which objects to delete from the backup store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::BackupManifest;
use crate::id::ClusterId;
use crate::limits::BACKUP_SAFETY;

#[derive(Clone, Debug)]
pub struct RetiredManifest {
    pub manifest: BackupManifest,
    /// The time since the manifest was written to `retired/`.
    pub age: Duration,
}

/// A listing of the manifests and segments in a backup store.
#[derive(Clone, Debug, Default)]
pub struct BackupCatalogue {
    /// The manifests of all clusters' backups that have not been retired (marked for deletion).
    pub live: Vec<BackupManifest>,
    pub retired: Vec<RetiredManifest>,
    /// The age of each object in `segments/`.
    pub files: BTreeMap<String, Duration>,
}

/// The backups to retire and the objects to delete in one cleanup of a backup store. The steps are applied in field order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupCleanupPlan {
    /// The ids of the backups whose manifests are moved to `retired/`, to be deleted later.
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
pub fn expire(catalogue: &BackupCatalogue, cluster: ClusterId, keep: usize) -> BackupCleanupPlan {
    let mut own: Vec<&str> = catalogue.live.iter().filter(|m| m.cluster() == cluster).map(|m| m.id.as_str()).collect();
    own.sort_unstable();
    let retire = own[..own.len().saturating_sub(keep)].iter().map(|id| (*id).to_owned()).collect();
    let (forgotten, held): (Vec<&RetiredManifest>, Vec<&RetiredManifest>) =
        catalogue.retired.iter().partition(|retired_manifest| retired_manifest.age > BACKUP_SAFETY);
    let manifests = catalogue.live.iter().chain(held.iter().map(|retired_manifest| &retired_manifest.manifest));
    let referenced: BTreeSet<String> =
        manifests.flat_map(|manifest| manifest.segments().map(|(_, segment)| segment.object())).collect();
    let unneeded = |(name, age): &(&String, &Duration)| **age > BACKUP_SAFETY && !referenced.contains(*name);
    let files = catalogue.files.iter().filter(unneeded).map(|(name, _)| name.clone()).collect();
    let forget = forgotten.into_iter().map(|retired_manifest| retired_manifest.manifest.id.clone()).collect();
    BackupCleanupPlan { retire, files, forget }
}
