//! Decides which old backups to retire (mark for later deletion), and which objects to delete from the backup store.
//!
//! A cleanup retires backups first, then deletes objects, and deletes retired manifests last. If a manifest or segment list is unreadable,
//! its references are unknown and nothing may be deleted.

use std::time::Duration;

use super::ReferencePass;
use crate::id::ClusterId;
use crate::limits::BACKUP_SAFETY;

/// Returns the ids of the backups to retire so that the newest `keep` of a cluster remain. `live` has the id and cluster of every backup.
/// Backups of other clusters are not affected.
#[must_use]
pub fn backups_to_retire(live: &[(String, ClusterId)], cluster: ClusterId, keep: usize) -> Vec<String> {
    let mut own: Vec<String> = live.iter().filter(|(_, of)| *of == cluster).map(|(id, _)| id.clone()).collect();
    own.sort_unstable();
    own.truncate(own.len().saturating_sub(keep));
    own
}

/// Returns true if a manifest that was retired `age` ago still protects its objects. Otherwise it is deleted.
#[must_use]
pub fn is_retired_manifest_held(age: Duration) -> bool {
    age <= BACKUP_SAFETY
}

/// Returns true if a segment or segment list that was written `age` ago is deleted in this pass. The pass must have the references of all
/// live and held manifests.
#[must_use]
pub fn is_garbage(pass: &ReferencePass, object: &str, age: Duration) -> bool {
    age > BACKUP_SAFETY && pass.is_unreferenced(object)
}
