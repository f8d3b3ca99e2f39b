//! The server side of snapshot transfers. Another node requests the manifest of a group's newest snapshot, then its files in chunks. See
//! `millpond_core::transfer::wire` for the messages.
//!
//! Reads run on worker threads, with a limit on concurrent requests. Further requests are refused as overloaded. Only the group's files are
//! needed, so its replica does not have to be running.

use bytes::Bytes;
use millpond_core::entry::SegmentMeta;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::storage::snapshot_transfer::{self, FileChecksum, SnapshotDescription};
use millpond_core::transfer::wire::{ManifestRequest, SnapshotChunkRequest, SnapshotManifest, TransferRefusal};
use millpond_core::transfer::{LeasePurpose, TransferError};

use crate::context::NodeContext;
use crate::peers::links::{RpcFault, RpcFaultCode, RpcResponder};
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::spawn_for_request;
use crate::shards::metrics::TransferMetrics;
use crate::shards::scrubber::{ScrubberMessage, SuspectFile, scrubber_address};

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
        spawn_for_request(async move {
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
    Ok(manifest_page(context, from, &ManifestRequest::decode(body).map_err(unreadable)?)?.encode())
}

/// Runs [`manifest_page`] on a worker thread.
pub async fn load_manifest_page(
    context: &NodeContext,
    from: NodeId,
    request: ManifestRequest,
) -> Result<SnapshotManifest, TransferRefusal> {
    let here = context.clone();
    let page = context.env.compute(ThreadPoolKind::Files, move || manifest_page(&here, from, &request)).await;
    page.ok_or_else(|| TransferRefusal::Failed("reading the newest snapshot panicked".to_owned()))?
}

/// Returns a page of the manifest of a group's newest snapshot, with a lease for node `from` if it asks for one. Blocking.
fn manifest_page(
    context: &NodeContext,
    from: NodeId,
    ManifestRequest { shard, keep, scope }: &ManifestRequest,
) -> Result<SnapshotManifest, TransferRefusal> {
    let purpose = if scope.for_backup { LeasePurpose::Backup } else { LeasePurpose::Replica };
    let (lease, newest) =
        if *keep { lease_newest(context, from, purpose, *shard)? } else { (0, describe_newest(context, *shard)?) };
    let is_held = |span: &SegmentMeta| scope.held.contains(&(span.from, span.to, span.digest));
    let page = newest.page(&*context.env.disk, *shard, scope.from, context.env.knobs.manifest_page_segments, is_held);
    let (segments, next) = page.map_err(|(offset, error)| {
        // If the scrubber is not running, it finds the damaged bundle after it starts.
        let _ = scrubber_address(context, *shard).cast(ScrubberMessage::Check(SuspectFile::Segment(offset)));
        failed(error)
    })?;
    let FileChecksum { bytes, hash } = newest.file;
    Ok(SnapshotManifest { lease, position: newest.position, bytes, hash, segments, next })
}

fn describe_newest(context: &NodeContext, shard: ShardId) -> Result<SnapshotDescription, TransferRefusal> {
    snapshot_transfer::describe_newest(&*context.env.disk, shard).map_err(failed)?.ok_or(TransferRefusal::NoSnapshot)
}

/// Grants a node a lease that keeps the files of a group's newest snapshot from being deleted. Returns the lease and the snapshot.
fn lease_newest(
    context: &NodeContext,
    from: NodeId,
    purpose: LeasePurpose,
    shard: ShardId,
) -> Result<(u64, SnapshotDescription), TransferRefusal> {
    for _ in 0..LEASE_ATTEMPTS_MAX {
        let (newest, now) = (describe_newest(context, shard)?, context.transfers.now());
        let lease =
            context.transfers.leases().grant(now, from, purpose, shard, &newest).ok_or(TransferRefusal::Busy)?;
        // Check that the snapshot's files still exist: one may have been deleted just before the lease began to protect it.
        if snapshot_transfer::all_files_exist(&*context.env.disk, shard, &newest).map_err(failed)? {
            tracing::info!(%shard, node = from.0, index = newest.position.index.0, "serving a snapshot to another node");
            return Ok((lease, newest));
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

fn failed(error: impl std::fmt::Display) -> TransferRefusal {
    tracing::warn!(%error, "cannot read a snapshot that another node requested");
    TransferRefusal::Failed(error.to_string())
}

fn unreadable(error: TransferError) -> TransferRefusal {
    TransferRefusal::Failed(error.to_string())
}
