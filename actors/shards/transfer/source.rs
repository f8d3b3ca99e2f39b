//! The server side of snapshot transfers. Another node requests the manifest of a group's newest snapshot, then its files in chunks. See
//! `millpond::transfer::wire` for the messages.
//!
//! Reads run on worker threads, with a limit on concurrent requests. Further requests are refused as overloaded. Only the group's files are
//! needed, so its replica does not have to be running.

use bytes::Bytes;
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::storage::snapshot::SnapshotError;
use millpond::storage::snapshot_transfer;
use millpond::transfer::wire::{ManifestRequest, SnapshotChunkRequest, SnapshotManifest, TransferRefusal};
use millpond::transfer::{LeasePurpose, TransferError};

use crate::context::NodeContext;
use crate::env::ThreadPoolKind;
use crate::links::{RpcFault, RpcFaultCode, RpcResponder};
use crate::shards::metrics::TransferMetrics;

/// The number of attempts to protect the newest snapshot's files from deletion with a lease. A newer snapshot may replace it at any time.
const LEASE_ATTEMPTS_MAX: u32 = 3;

/// Responds with the manifest of a group's newest snapshot. If requested, grants the caller a lease that keeps its files from being
/// deleted.
pub fn manifest(context: &NodeContext, from: NodeId, body: Bytes, answer: RpcResponder) {
    let here = context.clone();
    run(context, answer, move || read_manifest(&here, from, &body));
}

/// Responds to a peer's request for a chunk of a snapshot or segment file that it has leased (protected from deletion). Waits for the
/// node's transfer rate limit; few requests wait, because each peer has only a few in flight.
pub fn chunk(context: &NodeContext, from: NodeId, body: Bytes, answer: RpcResponder) {
    let length = SnapshotChunkRequest::decode(&body).ok().flatten().map_or(0, |request| u64::from(request.length));
    let (here, wait) = (context.clone(), context.transfers.reserve_serving(length));
    let serve = move || {
        let context = here.clone();
        run(&context, answer, move || read_chunk(&here, from, &body));
    };
    if wait.is_zero() {
        serve();
    } else {
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            serve();
        });
    }
}

pub(super) fn run(
    context: &NodeContext,
    answer: RpcResponder,
    work: impl FnOnce() -> Result<Bytes, TransferRefusal> + Send + 'static,
) {
    let Ok(permit) = context.transfers.reads().try_acquire_owned() else {
        answer.send(Err(RpcFault::of(RpcFaultCode::Overloaded)));
        return;
    };
    let job = move || {
        // If the job panics, dropping `answer` reports the call as unanswered.
        answer.send(work().map_err(|refusal| RpcFault::application(refusal.encode())));
        drop(permit);
    };
    context.env.blocking.run(ThreadPoolKind::Files, Box::new(job));
}

fn read_manifest(context: &NodeContext, from: NodeId, body: &[u8]) -> Result<Bytes, TransferRefusal> {
    let ManifestRequest { shard, keep } = ManifestRequest::decode(body).map_err(unreadable)?;
    let manifest = if keep {
        lease_newest_snapshot(context, from, LeasePurpose::Replica, shard)?
    } else {
        unleased_manifest(context, shard)?
    };
    Ok(manifest.encode())
}

/// Returns the manifest of a group's newest snapshot without a lease, so its files may be deleted at any time. Blocking.
fn unleased_manifest(context: &NodeContext, shard: ShardId) -> Result<SnapshotManifest, TransferRefusal> {
    let lease_newest_snapshot = snapshot_transfer::describe_newest(&*context.env.disk, shard)
        .map_err(failed)?
        .ok_or(TransferRefusal::NoSnapshot)?;
    let (bytes, hash) = (lease_newest_snapshot.file.bytes, lease_newest_snapshot.file.hash);
    Ok(SnapshotManifest {
        lease: 0,
        position: lease_newest_snapshot.position,
        bytes,
        hash,
        segments: lease_newest_snapshot.segments,
    })
}

/// Returns the manifest of a group's newest snapshot, and grants a node a lease that keeps its files from being deleted. Blocking.
pub fn lease_newest_snapshot(
    context: &NodeContext,
    from: NodeId,
    purpose: LeasePurpose,
    shard: ShardId,
) -> Result<SnapshotManifest, TransferRefusal> {
    let (disk, transfers) = (&*context.env.disk, &context.transfers);
    for _ in 0..LEASE_ATTEMPTS_MAX {
        let lease_newest_snapshot =
            snapshot_transfer::describe_newest(disk, shard).map_err(failed)?.ok_or(TransferRefusal::NoSnapshot)?;
        let (position, segments) = (lease_newest_snapshot.position, lease_newest_snapshot.segments);
        if segments.len() > limits::TRANSFER_SEGMENTS_MAX {
            return Err(TransferRefusal::Failed(format!(
                "the snapshot has too many segments to transfer ({})",
                segments.len()
            )));
        }
        let now = transfers.now();
        let lease = transfers.leases().grant(now, from, purpose, shard, position.index, &segments);
        let lease = lease.ok_or(TransferRefusal::Busy)?;
        // Check that the snapshot's files still exist: one may have been deleted just before the lease began to protect it.
        if snapshot_transfer::all_files_exist(disk, shard, position.index, &segments).map_err(failed)? {
            tracing::info!(%shard, node = from.0, index = position.index.0, "serving a snapshot to another node");
            return Ok(SnapshotManifest {
                lease,
                position,
                bytes: lease_newest_snapshot.file.bytes,
                hash: lease_newest_snapshot.file.hash,
                segments,
            });
        }
    }
    Err(TransferRefusal::Failed("files of the newest snapshot are missing".to_owned()))
}

fn read_chunk(context: &NodeContext, from: NodeId, body: &[u8]) -> Result<Bytes, TransferRefusal> {
    let too_long = || TransferRefusal::Failed("the requested chunk is too large".to_owned());
    let read_leased_chunk = read_leased_chunk(
        context,
        from,
        SnapshotChunkRequest::decode(body).map_err(unreadable)?.ok_or_else(too_long)?,
    )?;
    context.metrics.of::<TransferMetrics>().transferred("served", read_leased_chunk.len() as u64);
    Ok(read_leased_chunk)
}

/// Reads a chunk of a snapshot or segment file that the requesting node has leased (protected from deletion). Blocking.
pub fn read_leased_chunk(
    context: &NodeContext,
    from: NodeId,
    request: SnapshotChunkRequest,
) -> Result<Bytes, TransferRefusal> {
    let now = context.transfers.now();
    let path = context.transfers.leases().renew(now, from, request.lease, request.shard, request.file);
    let path = path.ok_or(TransferRefusal::Gone)?;
    let read_leased_chunk =
        snapshot_transfer::read_chunk(&*context.env.disk, &path, request.offset, request.length as usize);
    read_leased_chunk.map_err(failed)?.ok_or(TransferRefusal::Gone)
}

fn failed(error: SnapshotError) -> TransferRefusal {
    tracing::warn!(%error, "cannot read a snapshot that another node requested");
    TransferRefusal::Failed(error.to_string())
}

fn unreadable(error: TransferError) -> TransferRefusal {
    TransferRefusal::Failed(error.to_string())
}
