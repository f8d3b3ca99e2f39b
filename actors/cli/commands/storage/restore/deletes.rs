//! The delete requests that a restore applies. The original cluster may add and cancel them while the restore runs or is interrupted.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use millpond_actors::backup::store::BackupStore;
use millpond_core::backup::{BackupManifest, RestoreProgress, SavedDelete};
use millpond_core::id::ClusterId;
use millpond_core::query::deletion::Deletion;
use serde::Serialize;

use crate::commands::storage::backup::saved_deletes;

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

/// Returns the requests of the other clusters that have the backup's records.
pub(super) async fn of_relatives(
    store: &BackupStore,
    manifest: &BackupManifest,
    target: ClusterId,
) -> Result<Vec<SavedDelete>> {
    let (lineage, mut later) = (store.lineage().await?, Vec::new());
    // Below cluster version 11, a backup does not say which requests of its ancestors were applied already.
    let ignored = if manifest.history.is_none() { lineage.ancestors(manifest.cluster()) } else { BTreeSet::new() };
    for cluster in &lineage.relatives(manifest.cluster()) - &ignored {
        if cluster != target {
            later.extend(saved_deletes(store, cluster).await?.into_iter().map(SavedDelete::at_any_offset));
        }
    }
    later.retain(|later| !manifest.history.iter().any(|history| history.inherited_deletes.contains(&later.id)));
    Ok(later)
}

/// Returns the ids of the requests that the store and the target have, and the records that they delete.
pub(super) async fn load(
    store: &BackupStore,
    manifest: &BackupManifest,
    (choice, relatives): (Option<LaterDeletes>, &[SavedDelete]),
    (target, of_target): (ClusterId, &[SavedDelete]),
) -> Result<(BTreeSet<String>, Vec<Arc<Deletion>>)> {
    let own = saved_deletes(store, manifest.cluster()).await?;
    let mut saved: Vec<_> = own.into_iter().map(|saved| saved.for_backup(manifest.ended)).collect();
    if store.lineage().await?.relatives(manifest.cluster()).contains(&target) {
        saved.extend(saved_deletes(store, target).await?.into_iter().map(SavedDelete::at_any_offset));
    }
    let mut later = if choice == Some(LaterDeletes::Ignore) { Vec::new() } else { relatives.to_vec() };
    // A recovered cluster saves the requests that it has inherited once more.
    later.retain(|later| saved.iter().all(|own| own.id != later.id));
    ensure!(
        later.is_empty() || choice.is_some(),
        "records were deleted in a cluster that was restored or recovered from this one or from its source, or in that source. To \
         leave them out, pass `--later-deletes apply`. If that cluster was only a copy, or old nodes that returned, pass \
         `--later-deletes ignore`:\n{}",
        later.iter().map(SavedDelete::summary).collect::<Vec<_>>().join("\n")
    );
    saved.extend(later);
    let ids = saved.iter().chain(of_target).map(|saved| saved.id.clone()).collect();
    for own in of_target {
        if own.request.selection().is_some() {
            saved.push(own.clone().at_any_offset());
        } else if saved.iter().all(|saved| saved.id != own.id) {
            eprintln!("warning: the backup may have records of this cluster's delete request\n{}", own.summary());
        }
    }
    Ok((ids, saved.iter().map(|saved| saved.deletion().map(Arc::new)).collect::<Result<_, _>>()?))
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

/// Describes the requests that were neither applied by the first attempt nor `ignored`, if there are any. Some of their records may have
/// been stored.
pub(super) async fn missed(
    store: &BackupStore,
    manifest: &BackupManifest,
    (progress, ignored): (&RestoreProgress, &[SavedDelete]),
    of_target: Vec<SavedDelete>,
) -> Result<Option<String>> {
    let mut own = saved_deletes(store, manifest.cluster()).await?;
    own.retain(|saved| manifest.may_hold(saved));
    own.extend(of_target);
    let mut others = of_relatives(store, manifest, ClusterId(progress.cluster)).await?;
    others.retain(|other| own.iter().chain(ignored).all(|known| known.id != other.id));
    let describe = |requests: &[SavedDelete]| -> Vec<String> {
        requests.iter().filter(|saved| !progress.deletes.contains(&saved.id)).map(SavedDelete::summary).collect()
    };
    let (mut lines, others) = (describe(&own), describe(&others));
    if !others.is_empty() {
        let advice = "Another cluster with the same records made the following. If it is only a copy, do NOT repeat them, and pass \
                      `--later-deletes ignore`:";
        lines.extend([advice.to_owned()].into_iter().chain(others));
    }
    Ok((!lines.is_empty()).then(|| lines.join("\n")))
}
