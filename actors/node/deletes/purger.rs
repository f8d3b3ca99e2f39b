//! `storage/purger`: once no segment has the records of a delete request, removes them and its query from the rest of the data directory.

use std::sync::Arc;

use millpond_api::replicas::ReplicaPhase;
use millpond_core::id::{RaftIndex, ShardId};
use tokio::sync::oneshot;

use crate::context::messages::ReplicaMessage;
use crate::context::state::StageTarget;
use crate::maintenance::job::{Job, JobError, Worker};
use crate::shards::wal_writer::WalWriterMessage;

#[derive(Debug, Default)]
pub(crate) struct Purger {
    /// The version for which everything but the WAL is purged.
    prepared: RaftIndex,
}

impl Job for Purger {
    async fn run(&mut self, worker: &Worker) -> bool {
        let Ok(deletes) = worker.context().state.deletes().active() else { return false };
        let target = &deletes.purging;
        if worker.storage.progress.lock().purged < target.version {
            let outcome = self.purge(worker, target).await;
            let mut progress = worker.storage.progress.lock();
            progress.purge_waiting = outcome.as_ref().err().map(JobError::to_string);
            if outcome.is_ok() {
                progress.purged = target.version;
            }
        }
        if !target.is_empty() {
            seal_empty_heads(worker);
        }
        false
    }
}

/// Entries that added no record, such as retries, may pin an old WAL file on a follower. Only the leader can seal them, and an empty
/// head never reaches an age or a size.
fn seal_empty_heads(worker: &Worker) {
    let (shards, node) = (worker.context().state.shards(), worker.context().env.node);
    let statuses = (0..shards.count()).filter_map(|shard| shards.status(ShardId(shard)));
    let due = statuses.filter(|it| it.leader == Some(node) && it.head_bytes == 0 && it.applied > it.sealed);
    for replica in due.filter_map(|status| shards.replica(status.shard)) {
        // The next run asks again.
        let _ = replica.cast(ReplicaMessage::Seal { force_trim: false });
    }
}

impl Purger {
    async fn purge(&mut self, worker: &Worker, target: &StageTarget) -> Result<(), JobError> {
        let context = worker.context();
        if self.prepared < target.version {
            // The entries of the metadata group before this version have the query.
            let purged = worker.purge(ShardId::METADATA, target.version).await;
            purged.map_err(|delay| JobError::waiting(format!("the metadata group: {delay}")))?;
            for shard in worker.storage.held_shards().await.map_err(JobError::Failed)? {
                let status =
                    context.state.shards().status(shard).filter(|status| status.phase == ReplicaPhase::Serving);
                if status.is_none_or(|status| status.trimmed < target.through(shard)) {
                    let purged = worker.purge(shard, target.through(shard)).await;
                    purged.map_err(|delay| JobError::waiting(format!("{shard}: {delay}")))?;
                }
            }
            context.tier.clear_cache().await.map_err(JobError::Failed)?;
            self.prepared = target.version;
        }
        let (reply, purged) = oneshot::channel();
        // The WAL writer runs as long as the node does.
        let _ = context.log_writer.cast(WalWriterMessage::Purge { round: target.version, reply });
        if purged.await != Ok(true) {
            return Err(JobError::waiting("its old WAL files are needed until the next seal, or its disk is full"));
        }
        let disk = Arc::clone(&context.env.disk);
        let names = worker.compute(move || disk.list("")).await?.map_err(JobError::failed)?;
        match names.iter().find(|name| name.starts_with("aside-")) {
            Some(name) => Err(JobError::waiting(format!(
                "{name} in its data directory may have the records: remove that directory"
            ))),
            None => Ok(()),
        }
    }
}
