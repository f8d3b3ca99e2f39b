//! Finds the newest backups: the one to restore if none is named, and those that know what happened after it.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use millpond_actors::backup::store::{BackupStore, BackupStoreError};
use millpond_core::backup::{BackupHistory, BackupManifest};
use millpond_core::id::ClusterId;

use crate::commands::{now, pluralize};
use crate::output::escape::escaped;

/// Returns the newest backup of the only cluster that can be meant, or `newest` if there is none. The target's own backups do not count,
/// nor do empty ones and those of a cluster that has made none since its recovered successor replaced it.
pub(crate) async fn unambiguous(
    store: &BackupStore,
    newest: BackupManifest,
    target: Option<ClusterId>,
) -> Result<BackupManifest> {
    let (mut candidates, mut unreadable) = (BTreeMap::<_, BackupManifest>::new(), None);
    for id in store.backups().await? {
        match store.manifest(&id).await {
            // Ids order backups only to the second.
            Ok(manifest) if candidates.get(&manifest.cluster()).is_some_and(|known| known.began > manifest.began) => {}
            Ok(manifest) => drop(candidates.insert(manifest.cluster(), manifest)),
            Err(BackupStoreError::Missing { .. }) => {}
            Err(error @ BackupStoreError::Content { .. }) => {
                eprintln!("warning: {error}");
                unreadable = Some(id);
            }
            Err(error) => return Err(error.into()),
        }
    }
    let mut successions = store.successions().await?;
    // If the predecessor went on, the recovery may have been a rehearsal.
    successions.retain(|succession| {
        candidates.contains_key(&succession.successor) && !candidates.values().any(|it| succession.supersedes(it))
    });
    let is_replaced = |cluster: &ClusterId| successions.iter().any(|succession| succession.predecessor == *cluster);
    candidates.retain(|cluster, manifest| Some(*cluster) != target && manifest.records() > 0 && !is_replaced(cluster));
    ensure!(
        !candidates.is_empty() || Some(newest.cluster()) != target,
        "no other cluster has a backup with records in this store; check --from, its mount and --to, or name a backup with --backup"
    );
    if candidates.len() <= 1 {
        let chosen = candidates.into_values().next().unwrap_or(newest);
        if let Some(id) = unreadable.filter(|id| *id > chosen.id || chosen.records() == 0) {
            bail!(
                "backup {id} cannot be read, and may be the latest with records; to use another, pass --backup {}",
                chosen.id
            );
        }
        ensure!(
            !chosen.is_from_future(now()) || store.backups().await?.len() == 1,
            "backup {} is dated in the future, so it may not be the newest; check this host's clock, or name a backup with --backup",
            chosen.id
        );
        return Ok(chosen);
    }
    let describe = |manifest: &BackupManifest| {
        let (name, records) = (escaped(&manifest.name), pluralize(manifest.records(), "records"));
        format!("  --backup {}   cluster {name} ({:08x}), {records}", manifest.id, manifest.cluster >> 96)
    };
    let mut lines: Vec<String> = candidates.values().map(describe).collect();
    lines.sort_unstable();
    bail!("the store has backups of several clusters; choose one. The newest of each:\n{}", lines.join("\n"))
}

/// Returns what the newest backups of a cluster and of its relatives say of their past.
pub(super) async fn newest_histories(store: &BackupStore, cluster: ClusterId) -> Result<Vec<BackupHistory>> {
    let mut histories = Vec::new();
    for cluster in store.lineage().await?.relatives(cluster).into_iter().chain([cluster]) {
        histories.extend(store.newest(cluster).await?.and_then(|newest| newest.history));
    }
    Ok(histories)
}
