//! The serving side of a backup. A shard's leader snapshots all acknowledged records and leases the files to the node that runs the backup.
//! The messages are defined in `millpond_core::backup::wire`.
//!
//! It confirms leadership with a linearizable read, seals the head until it contains no record visible to that read, and then loads the
//! newest snapshot, omitting segments that retention has since expired. No actor blocks on this: each request runs in its own task, and the
//! number of tasks is bounded.

use std::time::Duration;

use bytes::Bytes;
use millpond_core::backup::wire::{BackupPeerRequest, ScrubRequest, SealRequest, SealResponse, ShardTier};
use millpond_core::entry::RaftPosition;
use millpond_core::id::{ClusterVersion, NodeId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::storage::snapshot;
use millpond_core::transfer::wire::{ManifestRequest, ManifestScope, TransferRefusal};
use ractor::concurrency::oneshot;
use serde_bytes::ByteBuf;
use tokio::time::{Instant, timeout};

use super::peer;
use crate::context::NodeContext;
use crate::context::messages::{ReadRefusal, ReplicaMessage};
use crate::peers::links::{RpcFault, RpcFaultCode, RpcResponder};
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::spawn_for_request;
use crate::shards::scrubber::{ScrubberMessage, SuspectFile, scrubber_address};
use crate::shards::transfer::source;

/// How long to wait for a replica to return a read view of its in-memory records and segments.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles a peer's request. Responds to a seal request with the snapshot manifest once the shard is sealed, and to a scrub request
/// immediately.
pub fn serve(context: &NodeContext, from: NodeId, body: &[u8], answer: RpcResponder) {
    let Ok(permit) = context.transfers.seals().try_acquire_owned() else {
        answer.send(Err(RpcFault::of(RpcFaultCode::Overloaded)));
        return;
    };
    let request = BackupPeerRequest::decode(body);
    let context = context.clone();
    spawn_for_request(async move {
        let outcome = match request {
            Ok(BackupPeerRequest::Seal(SealRequest { shard })) => {
                seal_and_lease(&context, from, shard).await.map(|seal_and_lease| seal_and_lease.encode())
            }
            Ok(BackupPeerRequest::Scrub(ScrubRequest { shard, offset })) => {
                scrub_segment(&context, shard, offset);
                Ok(Bytes::new())
            }
            Ok(BackupPeerRequest::Extended(request)) => peer::respond(&context, from, request).await,
            Err(error) => Err(TransferRefusal::Failed(error.to_string())),
        };
        answer.send(outcome.map_err(|refusal| RpcFault::application(refusal.encode())));
        drop(permit);
    });
}

/// Asks the scrubber to check a local segment and repair it if it is damaged.
pub fn scrub_segment(context: &NodeContext, shard: ShardId, offset: Offset) {
    // If the scrubber is not running, it checks every file soon after it starts.
    let _ = scrubber_address(context, shard).cast(ScrubberMessage::Check(SuspectFile::Segment(offset)));
}

/// Writes the in-memory records of a shard that this node leads to a segment. Returns the first page of the newest snapshot, whose
/// files are kept while node `from` reads them.
///
/// # Errors
///
/// Fails if this node does not lead the shard or cannot write the segment at the moment.
pub async fn seal_and_lease(
    context: &NodeContext,
    from: NodeId,
    shard: ShardId,
) -> Result<SealResponse, TransferRefusal> {
    let (first, end) = seal_head(context, shard).await?;
    if end == Offset(0) {
        return Ok(SealResponse { end, manifest: None, tier: None });
    }
    // The files of segments that end before `first` remain until the next snapshot, and a restore would bring their records back.
    let request =
        ManifestRequest { shard, keep: true, scope: ManifestScope { from: first, ..ManifestScope::for_backup() } };
    let manifest = source::load_manifest_page(context, from, request).await?;
    let mut tier = tier_at(context, shard, manifest.position).await?;
    // The snapshot may also list bundles that have expired since, and whose objects are gone.
    tier.bundles.retain(|entry| entry.bundle.span.to >= first);
    // A shard has tiered bundles only at cluster version 7, even if this node has not learned of that yet.
    let is_understood = context.state.cluster().version() >= ClusterVersion::TIERING || !tier.bundles.is_empty();
    let tier = is_understood.then(|| ShardTier { first: first.max(tier.first), ..tier });
    Ok(SealResponse { end, manifest: Some(ByteBuf::from(manifest.encode().to_vec())), tier })
}

/// Seals until every acknowledged record is in a segment. Returns the shard's first offset and the one after those records.
pub(super) async fn seal_head(context: &NodeContext, shard: ShardId) -> Result<(Offset, Offset), TransferRefusal> {
    let ShardView { first, end, .. } = view(context, shard, true).await?;
    let deadline = Instant::now() + limits::BACKUP_SEAL_WAIT;
    while is_in_head(&view(context, shard, false).await?, end) {
        if Instant::now() >= deadline {
            return Err(TransferRefusal::Busy);
        }
        seal(context, shard).await?;
    }
    Ok((first, end))
}

/// Reads the tier of the snapshot at `position`. That of another one would leave a gap before the local segments.
async fn tier_at(context: &NodeContext, shard: ShardId, position: RaftPosition) -> Result<ShardTier, TransferRefusal> {
    let disk = context.env.disk.clone();
    let read =
        context.env.compute(ThreadPoolKind::Files, move || snapshot::latest(&*disk, shard).map(|latest| latest.newest));
    let newest =
        read.await.ok_or_else(|| TransferRefusal::Failed("reading the newest snapshot panicked".to_owned()))?;
    let newest = newest.map_err(|error| TransferRefusal::Failed(error.to_string()))?.map(|stored| stored.snapshot);
    let snapshot = newest.filter(|snapshot| snapshot.position == position).ok_or(TransferRefusal::Busy)?;
    Ok(ShardTier { first: snapshot.first_offset, bundles: snapshot.tier })
}

fn is_in_head(view: &ShardView, end: Offset) -> bool {
    view.head.iter().any(|batch| batch.base() < end)
}

/// Asks the shard's replica to write its in-memory records to a segment, and waits a bounded time for that to finish.
async fn seal(context: &NodeContext, shard: ShardId) -> Result<(), TransferRefusal> {
    let status = context.state.shards().watch(shard).ok_or_else(|| no_replica(shard))?;
    let mut watch = status.subscribe();
    let seal_and_lease = watch.borrow_and_update().report.sealed;
    let replica = context.state.shards().replica(shard).ok_or_else(|| no_replica(shard))?;
    // The replica ignores this message if it is already writing a segment. The caller repeats it until all records to back up are in
    // segments.
    replica.cast(ReplicaMessage::Seal { force_trim: false }).map_err(|_| no_replica(shard))?;
    let node = Some(context.env.node);
    let ended = watch.wait_for(|status| status.report.sealed != seal_and_lease || status.report.leader != node);
    if timeout(limits::BACKUP_SEAL_POLL, ended).await.is_ok_and(|status| status.is_ok_and(|s| s.report.leader != node))
    {
        return Err(TransferRefusal::Failed(format!("the leader of {shard} moved to another node")));
    }
    Ok(())
}

pub(super) async fn view(
    context: &NodeContext,
    shard: ShardId,
    linearizable: bool,
) -> Result<ShardView, TransferRefusal> {
    let replica = context.state.shards().replica(shard).ok_or_else(|| no_replica(shard))?;
    let (reply, view) = oneshot();
    let read = ReplicaMessage::Read { linearizable, reply: reply.into() };
    replica.cast(read).map_err(|_| no_replica(shard))?;
    match timeout(READ_TIMEOUT, view).await {
        Ok(Ok(Ok(view))) => Ok(view),
        Ok(Ok(Err(ReadRefusal::Recovering | ReadRefusal::Busy))) | Err(_) => Err(TransferRefusal::Busy),
        Ok(Ok(Err(ReadRefusal::NotLeader(_)))) => {
            Err(TransferRefusal::Failed(format!("{shard} is led by another node")))
        }
        Ok(Ok(Err(ReadRefusal::NoRecords))) => Err(TransferRefusal::Failed(format!("{shard} holds no records"))),
        Ok(Err(_)) => Err(no_replica(shard)),
    }
}

fn no_replica(shard: ShardId) -> TransferRefusal {
    TransferRefusal::Failed(format!("this node runs no replica of {shard}"))
}
