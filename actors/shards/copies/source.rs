//! The server side of snapshot transfers. Another node requests the manifest of a group's newest snapshot, then its files in chunks. See
//! `millpond::transfer::wire` for the messages.
//!
//! Reads run on worker threads, with a limit on concurrent requests. Further requests are refused as overloaded. Only the group's files are
//! needed, so its replica does not have to be running.

use bytes::Bytes;
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond::storage::copy;
use millpond::storage::snapshot::SnapshotError;
use millpond::transfer::wire::{ChunkRequest, Manifest, ManifestRequest, Refusal};
use millpond::transfer::{Purpose, TransferError};

use crate::env::Lane;
use crate::links::{Answer, Fault, FaultCode};
use crate::site::Site;

/// The number of attempts to lease the newest snapshot, which a newer one may replace at any time.
const LOOKS_MAX: u32 = 3;

/// Responds with the manifest of a group's newest snapshot, and leases its files to the caller if requested.
pub fn manifest(site: &Site, from: NodeId, body: Bytes, answer: Answer) {
    let here = site.clone();
    run(site, answer, move || read_manifest(&here, from, &body));
}

/// Responds with a chunk of a file that is leased to the caller, within the node's rate limit. A caller has only a few requests in flight,
/// so few wait here.
pub fn chunk(site: &Site, from: NodeId, body: Bytes, answer: Answer) {
    let length = ChunkRequest::decode(&body).ok().flatten().map_or(0, |request| u64::from(request.length));
    let (here, wait) = (site.clone(), site.transfers.reserve_serving(length));
    let serve = move || {
        let site = here.clone();
        run(&site, answer, move || read_chunk(&here, from, &body));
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

pub(super) fn run(site: &Site, answer: Answer, work: impl FnOnce() -> Result<Bytes, Refusal> + Send + 'static) {
    let Ok(place) = site.transfers.reads().try_acquire_owned() else {
        answer.send(Err(Fault::of(FaultCode::Overloaded)));
        return;
    };
    let job = move || {
        // If the job panics, dropping `answer` reports the call as unanswered.
        answer.send(work().map_err(|refusal| Fault::application(refusal.encode())));
        drop(place);
    };
    site.env.blocking.run(Lane::Files, Box::new(job));
}

fn read_manifest(site: &Site, from: NodeId, body: &[u8]) -> Result<Bytes, Refusal> {
    let ManifestRequest { shard, keep } = ManifestRequest::decode(body).map_err(unreadable)?;
    let manifest = if keep { newest(site, from, Purpose::Replica, shard)? } else { named(site, shard)? };
    Ok(manifest.encode())
}

/// Returns the manifest of a group's newest snapshot without a lease, so its files may be deleted at any time. Blocking.
fn named(site: &Site, shard: ShardId) -> Result<Manifest, Refusal> {
    let newest = copy::newest(&*site.env.disk, shard).map_err(failed)?.ok_or(Refusal::NoSnapshot)?;
    let (bytes, hash) = (newest.file.bytes, newest.file.hash);
    Ok(Manifest { lease: 0, position: newest.position, bytes, hash, segments: newest.segments })
}

/// Returns the manifest of a group's newest snapshot and leases its files to a node. Blocking.
pub fn newest(site: &Site, from: NodeId, purpose: Purpose, shard: ShardId) -> Result<Manifest, Refusal> {
    let (disk, transfers) = (&*site.env.disk, &site.transfers);
    for _ in 0..LOOKS_MAX {
        let newest = copy::newest(disk, shard).map_err(failed)?.ok_or(Refusal::NoSnapshot)?;
        let (position, segments) = (newest.position, newest.segments);
        if segments.len() > limits::TRANSFER_SEGMENTS_MAX {
            return Err(Refusal::Failed(format!(
                "the snapshot has too many segments to transfer ({})",
                segments.len()
            )));
        }
        let now = transfers.now();
        let lease = transfers.leases().give(now, from, purpose, shard, position.index, &segments);
        let lease = lease.ok_or(Refusal::Busy)?;
        // A file may have been deleted before the lease was granted.
        if copy::is_there(disk, shard, position.index, &segments).map_err(failed)? {
            tracing::info!(%shard, node = from.0, index = position.index.0, "serving a snapshot to another node");
            return Ok(Manifest { lease, position, bytes: newest.file.bytes, hash: newest.file.hash, segments });
        }
    }
    Err(Refusal::Failed("files of the newest snapshot are missing".to_owned()))
}

fn read_chunk(site: &Site, from: NodeId, body: &[u8]) -> Result<Bytes, Refusal> {
    let too_long = || Refusal::Failed("the requested chunk is too large".to_owned());
    let piece = piece(site, from, ChunkRequest::decode(body).map_err(unreadable)?.ok_or_else(too_long)?)?;
    site.metrics.transferred("served", piece.len() as u64);
    Ok(piece)
}

/// Reads a chunk of a file that is leased to a node. Blocking.
pub fn piece(site: &Site, from: NodeId, request: ChunkRequest) -> Result<Bytes, Refusal> {
    let now = site.transfers.now();
    let path = site.transfers.leases().used(now, from, request.lease, request.shard, request.file);
    let path = path.ok_or(Refusal::Gone)?;
    let piece = copy::read_piece(&*site.env.disk, &path, request.offset, request.length as usize);
    piece.map_err(failed)?.ok_or(Refusal::Gone)
}

fn failed(error: SnapshotError) -> Refusal {
    tracing::warn!(%error, "cannot read a snapshot that another node requested");
    Refusal::Failed(error.to_string())
}

fn unreadable(error: TransferError) -> Refusal {
    Refusal::Failed(error.to_string())
}
