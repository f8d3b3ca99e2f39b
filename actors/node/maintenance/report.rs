//! Serves and collects the nodes' reports on their storage, and checks that another node can read an uploaded object.

use std::time::Duration;

use futures_util::future::join_all;
use millpond_core::cluster::{ReplicaErasure, StorageReport, StorageReports};
use millpond_core::id::{NodeId, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::storage::segment::shard_dir;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::StorageHandle;
use super::progress::ErasedFiles;
use crate::peers::call::{PeerRequest, PeerRequestError};
use crate::peers::links::RpcMethod;
use crate::runtime::env::ThreadPoolKind;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GetStorageReport {
    Report,
}

impl PeerRequest for GetStorageReport {
    const METHOD: RpcMethod = RpcMethod::Storage;
    const DEADLINE: Duration = limits::STORAGE_REPORT_DEADLINE;
    type Server = StorageHandle;
    type Response = StorageReport;

    async fn respond(self, storage: &StorageHandle) -> Result<Self::Response, String> {
        storage.report().await
    }
}

/// Asks a node to read a range of an object from its own tier. It fails unless the bytes have this xxh3-64.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ProbeTier {
    Probe { object: String, range: (u64, u64), checksum: u64 },
}

impl PeerRequest for ProbeTier {
    const METHOD: RpcMethod = RpcMethod::Storage;
    const DEADLINE: Duration = limits::SHARD_COMMAND_DEADLINE;
    type Server = StorageHandle;
    type Response = ();

    async fn respond(self, storage: &StorageHandle) -> Result<Self::Response, String> {
        let Self::Probe { object, range: (start, end), checksum } = self;
        let bytes = storage.context.tier.get_range(&object, start..end.max(start)).await;
        let is_same = xxh3_64(&bytes.map_err(|error| error.to_string())?) == checksum;
        if is_same { Ok(()) } else { Err(format!("{object} has other bytes there")) }
    }
}

impl StorageHandle {
    /// Returns true if another node read the same bytes, and false if it is unreachable. Fails with its reason if it cannot read them.
    pub(crate) async fn probe_node(&self, node: NodeId, probe: ProbeTier) -> Result<bool, String> {
        match self.context.ask(node, self, probe).await {
            Err(PeerRequestError::Failed(why)) => Err(why),
            outcome => Ok(outcome.is_ok()),
        }
    }

    /// Returns the identity of a local replica's files, or `None` while they may be changing.
    pub(crate) fn files_of(&self, shard: ShardId) -> Option<ErasedFiles> {
        let imports = if millpond_core::mutant!(ErasedRestoredByRepair) {
            0
        } else {
            self.context.transfers.finished_imports(shard)?
        };
        Some((self.context.state.shards().status(shard)?.replica?, imports))
    }

    /// Returns the shards that this node has a replica or files of.
    pub(crate) async fn held_shards(&self) -> Result<Vec<ShardId>, String> {
        let context = self.context.clone();
        let list = move || -> std::io::Result<Vec<ShardId>> {
            let assigned = context.state.cluster().current().assignments(context.env.node, context.data_dir_id);
            let mut held = Vec::new();
            for shard in (0..context.state.shards().count()).map(ShardId) {
                let runs = context.state.shards().status(shard).is_some_and(|status| status.replica.is_some());
                if runs || assigned.contains_key(&shard) || !context.env.disk.list(&shard_dir(shard))?.is_empty() {
                    held.push(shard);
                }
            }
            Ok(held)
        };
        let held = self.context.env.compute(ThreadPoolKind::Files, list).await;
        held.ok_or("listing the shards panicked")?.map_err(|error| error.to_string())
    }

    async fn report(&self) -> Result<StorageReport, String> {
        let state = &self.context.state;
        let (applied, deletes) = (state.cluster().current().applied(), state.deletes().active()?);
        let is_idle = deletes.erasing.is_empty() && deletes.purging.is_empty();
        let shards = if is_idle { Vec::new() } else { self.held_shards().await? };
        let progress = self.progress.lock();
        let replica = |shard: ShardId| {
            let (files, mut erasure) = progress.replicas.get(&shard).cloned().unwrap_or_default();
            if files.is_none() || files != self.files_of(shard) {
                erasure = ReplicaErasure { erased: RaftIndex(0), tier_erased: RaftIndex(0), ..erasure };
            }
            (shard, erasure)
        };
        Ok(StorageReport {
            boot: self.context.env.boot,
            erasures: progress.erasures,
            applied,
            is_disk_filling: state.disk().is_filling(),
            replicas: shards.into_iter().map(replica).collect(),
            purged: progress.purged,
            waiting: progress.purge_waiting.clone(),
            coordinator_error: progress.coordinator_error.clone(),
            described: progress.described,
            configured_tier: self.context.tier.configured_url(),
        })
    }

    /// Returns the reports of all nodes that respond in time.
    pub async fn reports(&self) -> StorageReports {
        let nodes: Vec<NodeId> = self.context.state.cluster().current().current_nodes().collect();
        let report = |node: NodeId| async move {
            Some((node, self.context.ask(node, self, GetStorageReport::Report).await.ok()?))
        };
        join_all(nodes.into_iter().map(report)).await.into_iter().flatten().collect()
    }
}
