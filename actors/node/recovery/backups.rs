//! Reads what a backup store knows about the lost cluster: its saved delete requests, and how far its newest backup reaches.

use std::path::PathBuf;

use millpond_core::backup::SavedDelete;
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::ClusterId;

use super::ShardPlan;
use crate::backup::store::BackupStore;
use crate::runtime::supervision::ActorError;

#[derive(Debug)]
pub struct BackupFindings {
    pub url: BackupStoreUrl,
    /// The id of the newest backup, if it has records that the survivors lack.
    pub newer: Option<String>,
    pub(super) store: BackupStore,
    pub(super) deletes: Vec<SavedDelete>,
}

impl BackupFindings {
    pub(super) async fn read(
        (url, is_recorded): (BackupStoreUrl, bool),
        key_file: Option<PathBuf>,
        cluster: ClusterId,
        shards: &mut [ShardPlan],
    ) -> Result<Self, ActorError> {
        let store = BackupStore::open(&url, key_file)?;
        if is_recorded && store.backups().await?.is_empty() {
            return Err("it has no backups, although the cluster has used it".into());
        }
        let deletes: Vec<SavedDelete> = store.saved_deletes(cluster).await?.into_iter().collect::<Result<_, _>>()?;
        // A request that does not compile would fail every query of the new cluster.
        deletes.iter().try_for_each(|saved| saved.deletion().map(drop))?;
        let mut newer = None;
        if let Some(manifest) = store.newest(cluster).await? {
            for (saved, shard) in manifest.shards.iter().zip(shards) {
                if let Some(last) = saved.last_offset().filter(|last| *last >= shard.state.next_offset.0) {
                    shard.reached = shard.reached.max(last.saturating_add(1));
                    newer = Some(manifest.id.clone());
                }
            }
        }
        Ok(Self { url, newer, store, deletes })
    }
}
