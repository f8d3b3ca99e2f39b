//! Where a restore keeps its progress, and whether a new one may begin.

use std::collections::BTreeSet;
use std::pin::pin;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_actors::backup::store::BackupStore;
use millpond_api::restore::RESTORE_PROGRESS_PATH;
use millpond_core::access::AUDIT_TENANT;
use millpond_core::backup::{BackupManifest, Lineage, RestoreHistory, RestoreOrigin, RestoreProgress};
use millpond_core::id::ClusterId;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::choice::newest_of_relatives;
use super::{RestoreTarget, refusal};
use crate::cluster::{ClusterClient, Request};
use crate::commands::now;

/// Page size for checking that the cluster is empty. Small, because records can be large.
const PAGE_RECORDS: usize = 100;

/// Returns the ids of the clusters whose records a restore brings.
fn sources(restore: &RestoreProgress, lineage: &Lineage) -> BTreeSet<String> {
    let Some(origin) = &restore.origin else { return BTreeSet::new() };
    let earlier = origin.history.iter().flat_map(|history| history.ancestors.clone());
    with_ancestors(ClusterId(origin.cluster), lineage).chain(earlier).collect()
}

fn with_ancestors(cluster: ClusterId, lineage: &Lineage) -> impl Iterator<Item = String> {
    lineage.ancestors(cluster).into_iter().chain([cluster]).map(|id| id.to_string())
}

impl RestoreTarget {
    /// Returns the restores that the cluster has recorded, or `None` if it is older than cluster version 11.
    pub(super) async fn history(&self) -> Result<Option<RestoreHistory>> {
        Self::history_at(&self.client, RESTORE_PROGRESS_PATH).await
    }

    /// Like [`Self::history`], with what the cluster's tier store has about a backup's cluster and its relatives.
    pub(super) async fn history_with(&self, manifest: &BackupManifest) -> Result<Option<RestoreHistory>> {
        let ancestors = manifest.history.iter().flat_map(|history| &history.ancestors);
        let source = ancestors.fold(manifest.cluster().to_string(), |ids, id| format!("{ids},{id}"));
        let path = format!("{RESTORE_PROGRESS_PATH}?source={source}");
        let mut search = pin!(Self::history_at(&self.slow_client, &path));
        if let Ok(found) = tokio::time::timeout(super::ATTEMPT_TIMEOUT, &mut search).await {
            return found;
        }
        eprintln!("waiting for the cluster to search its tier for delete requests");
        search.await
    }

    async fn history_at(client: &ClusterClient, path: &str) -> Result<Option<RestoreHistory>> {
        let response = client.request(Method::GET, path, &[], Bytes::new()).await?;
        match response.status {
            StatusCode::OK => Ok(Some(serde_json::from_slice(&response.body).context("unexpected response")?)),
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => Ok(None),
            status => Err(refusal(RESTORE_PROGRESS_PATH, status, &response.text())),
        }
    }

    pub(super) async fn saved_progress(&self, store: &BackupStore) -> Result<Option<RestoreProgress>> {
        match self.history().await?.unwrap_or_default().restores.into_iter().find(|known| known.backup == self.backup) {
            Some(progress) => Ok(Some(progress)),
            None => Ok(store.progress(&self.backup, self.cluster).await?),
        }
    }

    pub(super) async fn save_progress(&self, store: &BackupStore, progress: &RestoreProgress) -> Result<()> {
        if progress.origin.is_none() {
            let advice = "a cluster keeps the progress of a restore itself only after `millpond upgrade finish`";
            return store.save_progress(progress).await.with_context(|| format!("cannot write to the store; {advice}"));
        }
        let headers = [("content-type", "application/json")];
        self.request_json::<IgnoredAny>(Method::POST, RESTORE_PROGRESS_PATH, &headers, progress.encode())
            .await
            .map(drop)
    }

    /// Saves the progress before anything is changed, so that no other restore takes this one's settings for the cluster's own. Of two
    /// that begin at once, at least one then sees the other.
    pub(super) async fn announce(&self, store: &BackupStore, progress: &RestoreProgress) -> Result<()> {
        if progress.finished {
            return Ok(());
        }
        self.save_progress(store, progress).await?;
        self.check_alone(store, progress, true).await
    }

    /// Returns the progress of a new restore, unless the cluster's records or its other restores forbid one.
    pub(super) async fn begin(
        &self,
        store: &BackupStore,
        mut origin: RestoreOrigin,
        merge: bool,
        drops_by_size: bool,
    ) -> Result<RestoreProgress> {
        let shards = self.client.json::<Vec<IgnoredAny>>(&Request::get("/api/v1/shards")).await?.len();
        origin.note_later(&newest_of_relatives(store, ClusterId(origin.cluster)).await?);
        let origin = self.history().await?.map(|_| origin);
        if origin.is_none() {
            eprintln!(
                "warning: until `millpond upgrade finish`, Kafka's messages change their partition and their offset, and consumers skip some \
                 unless they seek to the beginning"
            );
        }
        let keeps_partitions = origin.as_ref().is_some_and(|origin| origin.ends.len() == shards);
        if let Some(ends) = origin.as_ref().map(|origin| origin.ends.len()).filter(|_| !keeps_partitions) {
            eprintln!(
                "warning: the number of shards is {ends} in the backup and {shards} here, so Kafka's messages change their partition"
            );
        }
        let new =
            RestoreProgress { origin, keeps_partitions, ..RestoreProgress::new(&self.backup, self.cluster, now()) };
        self.check_alone(store, &new, merge).await?;
        if self.has_records(u32::try_from(shards)?).await? {
            ensure!(
                merge,
                "the cluster already has records: restore into an empty cluster, or pass --merge if senders already write to it"
            );
            ensure!(
                !drops_by_size,
                "`retention.bytes` drops records in the order in which they were stored, so the cluster's own would go before the backup's \
                 older ones: restore into an empty cluster, or accept that with --other-retention"
            );
            self.check_unrelated(store, &new).await?;
            eprintln!("note: Kafka's consumers get this cluster's own messages before the older ones from the backup");
        }
        Ok(new)
    }

    /// Fails if the restore of a related backup has ever begun here: even one that has stored nothing may still be running. An unfinished
    /// restore of an unrelated one has left its limits and pipelines, and is accepted only in a `merge`.
    async fn check_alone(&self, store: &BackupStore, own: &RestoreProgress, merge: bool) -> Result<()> {
        let lineage = store.lineage().await?;
        for other in self.history().await?.unwrap_or_default().restores.iter().filter(|it| it.backup != own.backup) {
            let (backup, is_related) = (&other.backup, !sources(other, &lineage).is_disjoint(&sources(own, &lineage)));
            let advice = format!("resume it with `--backup {backup}`, or restore into a new cluster");
            match (is_related, other.finished) {
                (true, true) => bail!(
                    "the cluster already has records of the related backup {backup}, which would be stored twice: restore into a new cluster"
                ),
                (true, false) => {
                    bail!("the restore of a related backup is unfinished, so records would be stored twice: {advice}")
                }
                (false, false) if !merge => bail!("the restore of another cluster's backup is unfinished: {advice}"),
                (false, _) => {}
            }
        }
        Ok(())
    }

    /// Returns true if a shard's leader has records, other than the audit log that a secured cluster writes on its own.
    async fn has_records(&self, shards: u32) -> Result<bool> {
        #[derive(Deserialize)]
        struct RecordTenantsPage {
            next: u64,
            end: u64,
            records: Vec<RecordTenant>,
        }
        #[derive(Deserialize)]
        struct RecordTenant {
            tenant: String,
        }
        for shard in 0..shards {
            let mut from = 0;
            loop {
                let path = format!("/api/v1/shards/{shard}/records?from={from}&limit={PAGE_RECORDS}&source=leader");
                let headers = [("accept", "application/json")];
                let response = self.client.request(Method::GET, &path, &headers, Bytes::new()).await?;
                let page: RecordTenantsPage = match response.status {
                    StatusCode::OK => serde_json::from_slice(&response.body).context("unexpected response")?,
                    // Retention has dropped some.
                    StatusCode::GONE => return Ok(true),
                    status => return Err(refusal(&path, status, &response.text())),
                };
                if page.records.iter().any(|record| record.tenant != AUDIT_TENANT) {
                    return Ok(true);
                }
                if page.next >= page.end {
                    break;
                }
                ensure!(page.next > from, "{path}: paging did not advance past offset {from}");
                from = page.next;
            }
        }
        Ok(false)
    }

    /// Fails unless the backup can be added to the cluster's records without repeating any.
    async fn check_unrelated(&self, store: &BackupStore, new: &RestoreProgress) -> Result<()> {
        let history = self.history().await?.context("--merge needs a cluster after `millpond upgrade finish`")?;
        let lineage = store.lineage().await?;
        ensure!(
            sources(new, &lineage)
                .is_disjoint(&with_ancestors(self.cluster, &lineage).chain(history.ancestors).collect()),
            "the cluster already has records of the backup's cluster, which would be stored twice: restore into a new cluster"
        );
        Ok(())
    }
}
