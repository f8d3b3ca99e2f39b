//! Finds the newest backups: the one to restore if none is named, and those that know what happened after it.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use millpond_actors::backup::store::{BackupStore, BackupStoreError};
use millpond_core::backup::{BackupManifest, BackupShardEntry};
use millpond_core::id::ClusterId;

use crate::commands::{now, pluralize};
use crate::output::escape::escaped;

#[derive(Debug, thiserror::Error)]
#[error(
    "the store has backups of several clusters, or a cluster's newest is empty; choose one. The newest of each with records:\n{0}"
)]
pub(crate) struct Ambiguous(String);

/// Returns the newest backup of the only cluster that can be meant, or `newest` if there is none. The target's own backups do not count,
/// nor do those of a cluster that has only empty ones, or has made none since its recovered successor replaced it.
pub(crate) async fn unambiguous(
    store: &BackupStore,
    newest: BackupManifest,
    target: Option<ClusterId>,
) -> Result<BackupManifest> {
    let (mut candidates, mut unreadable) = (BTreeMap::<_, BackupManifest>::new(), None);
    let (mut with_records, mut has_unmarked) = (BTreeMap::new(), false);
    for id in store.backups().await? {
        match store.manifest(&id).await {
            // Ids order backups only to the second.
            Ok(manifest) if candidates.get(&manifest.cluster()).is_some_and(|known| known.began > manifest.began) => {}
            Ok(manifest) => {
                has_unmarked |= manifest.history.is_none();
                let earlier = candidates.insert(manifest.cluster(), manifest).filter(|it| it.records() > 0);
                with_records.extend(earlier.map(|earlier| (earlier.cluster(), earlier)));
            }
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
    // A cluster that has lost its records, as by a wrong retention, is the one most likely to be restored.
    with_records.retain(|cluster, _| candidates.get(cluster).is_some_and(|newest| newest.records() == 0));
    let emptied: Vec<_> = with_records.keys().copied().collect();
    candidates.append(&mut with_records);
    candidates.retain(|cluster, manifest| Some(*cluster) != target && manifest.records() > 0 && !is_replaced(cluster));
    ensure!(
        !candidates.is_empty() || Some(newest.cluster()) != target,
        "no other cluster has a backup with records in this store; check --from, its mount and --to, or name a backup with --backup"
    );
    if candidates.len() <= 1 && !emptied.iter().any(|cluster| candidates.contains_key(cluster)) {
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
        if has_unmarked {
            check_one_history(store, &chosen).await?;
        }
        return Ok(chosen);
    }
    let describe = |manifest: &BackupManifest| {
        let (name, records) = (escaped(&manifest.name), pluralize(manifest.records(), "records"));
        format!("  --backup {}   cluster {name} ({:08x}), {records}", manifest.id, manifest.cluster >> 96)
    };
    let mut lines: Vec<String> = candidates.values().map(describe).collect();
    lines.sort_unstable();
    Err(Ambiguous(lines.join("\n")).into())
}

/// Fails if a backup from before the store had markers is ahead of the `newest`. A copy backs up under its original's id there.
/// A copy with more records looks like the original at a later time, so that case only prints a note.
async fn check_one_history(store: &BackupStore, newest: &BackupManifest) -> Result<()> {
    let last = |shard: &BackupShardEntry| shard.segments.last().map(|it| it.to).max(shard.lists.last().map(|it| it.to));
    let mut has_earlier = false;
    for id in store.backups().await?.into_iter().rev() {
        let earlier = match store.manifest(&id).await {
            Ok(it) if it.cluster == newest.cluster && it.history.is_none() && it.ended < newest.began => it,
            Ok(_) | Err(BackupStoreError::Missing { .. } | BackupStoreError::Content { .. }) => continue,
            Err(error) => return Err(error.into()),
        };
        // Retention may have emptied a shard.
        let has_more =
            earlier.shards.iter().zip(&newest.shards).any(|(old, new)| last(new).is_some() && last(old) > last(new));
        ensure!(
            !has_more,
            "backup {id} ({}) has later records than the newest, {} ({}), so a copy of the cluster made one of them, or it was rolled \
             back; choose either with --backup",
            pluralize(earlier.records(), "records"),
            newest.id,
            pluralize(newest.records(), "records")
        );
        has_earlier = true;
    }
    if has_earlier {
        eprintln!(
            "note: before the upgrade to 0.3.0, the store did not tell the cluster from its copies; if a copy made backup {}, name \
             another with --backup",
            newest.id
        );
    }
    Ok(())
}

/// Fails for a backup of a cluster that was still being restored, unless the operator has named it.
pub(super) fn check_whole(manifest: &BackupManifest, is_named: bool) -> Result<()> {
    let Some(original) = manifest.history.as_ref().and_then(|history| history.unfinished_restores.first()) else {
        return Ok(());
    };
    let (id, original) = (&manifest.id, escaped(original));
    let why = format!(
        "backup {id} was made during an unfinished restore of backup {original}, so it may lack records of that one"
    );
    ensure!(is_named, "{why}; choose either with --backup");
    eprintln!("warning: {why}");
    Ok(())
}

/// Returns the newest backups of a cluster and of its relatives.
pub(super) async fn newest_of_relatives(store: &BackupStore, cluster: ClusterId) -> Result<Vec<BackupManifest>> {
    let mut newest = Vec::new();
    for cluster in store.lineage().await?.relatives(cluster).into_iter().chain([cluster]) {
        newest.extend(store.newest(cluster).await?);
    }
    Ok(newest)
}
