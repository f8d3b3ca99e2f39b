//! The delete requests that a restore applies. The original cluster may add and cancel them while the restore runs or is interrupted.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use millpond::backup::{BackupManifest, RestoreProgress, SavedDelete};
use millpond::query::deletion::Deletion;
use millpond_actors::backup::store::BackupStore;
use serde::Serialize;

use crate::commands::backup::saved_deletes;

/// What to do with the requests of another cluster that has the same records. Only the operator knows whether it replaced the original or
/// was a copy for a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LaterDeletes {
    /// Delete their records here too
    Apply,
    /// Keep their records
    Ignore,
}

/// Returns the ids of the saved requests that apply to the backup, and the records that they and those `of_target` delete.
pub(super) async fn load(
    store: &BackupStore,
    manifest: &BackupManifest,
    choice: Option<LaterDeletes>,
    of_target: &[SavedDelete],
) -> Result<(BTreeSet<String>, Vec<Arc<Deletion>>)> {
    let (mut saved, mut later) = (saved_deletes(store, manifest.cluster()).await?, Vec::new());
    if choice != Some(LaterDeletes::Ignore) {
        for cluster in store.lineage().await?.descendants(manifest.cluster()) {
            later.extend(saved_deletes(store, cluster).await?.into_iter().map(SavedDelete::at_any_offset));
        }
    }
    // A recovered cluster saves the requests that it has inherited once more.
    later.retain(|later| saved.iter().chain(of_target).all(|own| own.id != later.id));
    ensure!(
        later.is_empty() || choice.is_some(),
        "records were deleted in a cluster that was restored from this one's backups, or recovered from its nodes. If that \
         cluster replaced the original, pass `--later-deletes apply` to leave them out. If it was only a copy, pass \
         `--later-deletes ignore`:\n{}",
        later.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
    );
    saved.extend(later);
    let (open, finished): (Vec<_>, Vec<_>) =
        of_target.iter().cloned().partition(|own| own.request.selection().is_some());
    for own in finished.iter().filter(|own| saved.iter().all(|saved| saved.id != own.id)) {
        eprintln!("warning: the backup may have records of this cluster's delete request\n{}", own.summary());
    }
    let open: Vec<_> = open.into_iter().map(SavedDelete::at_any_offset).collect();
    let deletions = saved.iter().chain(&open).map(|saved| saved.deletion().map(Arc::new)).collect::<Result<_, _>>()?;
    Ok((saved.into_iter().map(|saved| saved.id).collect(), deletions))
}

/// Reports the requests that an earlier attempt applied and that are no longer among `ids`.
pub(super) fn warn_of_cancelled(progress: &mut RestoreProgress, ids: &BTreeSet<String>) {
    for id in progress.deletes.difference(ids).filter(|_| !progress.finished) {
        eprintln!(
            "warning: delete request {id} was cancelled after this restore began; the records that were already left out stay \
             missing, unless you restore into a new cluster"
        );
    }
    progress.deletes.retain(|id| ids.contains(id));
}

/// Fails if a request was saved after the first attempt began, because some of its records may have been stored by then.
pub(super) async fn check_none_missed(
    store: &BackupStore,
    manifest: &BackupManifest,
    progress: &RestoreProgress,
) -> Result<()> {
    let mut missed = saved_deletes(store, manifest.cluster()).await?;
    missed.retain(|saved| !progress.deletes.contains(&saved.id) && manifest.may_hold(&saved.id, saved.version));
    if missed.is_empty() {
        return Ok(());
    }
    bail!(
        "the records are restored, but these delete requests were made after the restore began, so some of their records may be among \
         them. Repeat each in this cluster with `millpond delete`, then run this command again:\n{}",
        missed.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
    )
}
