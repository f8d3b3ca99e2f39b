//! The serving side of a backup. A shard's leader snapshots all acknowledged records and leases the files to the node that runs the backup.
//! The messages are defined in `millpond::backup::wire`.
//!
//! It confirms leadership with a linearizable read, seals the head until it contains no record visible to that read, and then loads the
//! newest snapshot, omitting segments that retention has since expired. No actor blocks on this: each request runs in its own task, and the
//! number of tasks is bounded.

use std::time::Duration;

use bytes::Bytes;
use millpond::backup::left;
use millpond::backup::wire::{LookRequest, Request, SealRequest, Sealed};
use millpond::id::{NodeId, Offset, ShardId};
use millpond::limits;
use millpond::query::View;
use millpond::transfer::Purpose;
use millpond::transfer::wire::{Manifest, Refusal};
use ractor::concurrency::oneshot;
use serde_bytes::ByteBuf;
use tokio::time::{Instant, timeout};

use crate::env::Lane;
use crate::links::{Answer, Fault, FaultCode};
use crate::messages::{ReadRefusal, ReplicaMessage};
use crate::shards::copies::source;
use crate::shards::scrubber::{ScrubberMessage, Suspect, scrubber_seat};
use crate::site::Site;

/// The timeout for reading a replica's view.
const READ_WAIT: Duration = Duration::from_secs(2);

/// Handles a peer's request. Responds to a seal request with the snapshot manifest once the shard is sealed, and to a scrub request
/// immediately.
pub fn serve(site: &Site, from: NodeId, body: &[u8], answer: Answer) {
    let Ok(place) = site.transfers.seals().try_acquire_owned() else {
        answer.send(Err(Fault::of(FaultCode::Overloaded)));
        return;
    };
    let request = Request::decode(body);
    let site = site.clone();
    tokio::spawn(async move {
        let outcome = match request {
            Ok(Request::Seal(SealRequest { shard })) => sealed(&site, from, shard).await.map(|sealed| sealed.encode()),
            Ok(Request::Look(LookRequest { shard, offset })) => {
                look(&site, shard, offset);
                Ok(Bytes::new())
            }
            Err(error) => Err(Refusal::Failed(error.to_string())),
        };
        answer.send(outcome.map_err(|refusal| Fault::application(refusal.encode())));
        drop(place);
    });
}

/// Asks the scrubber to check a local segment and repair it if it is damaged.
pub fn look(site: &Site, shard: ShardId, offset: Offset) {
    // If the scrubber is not running, it checks every file soon after it starts.
    let _ = scrubber_seat(site, shard).cast(ScrubberMessage::Look(Suspect::Segment(offset)));
}

/// Seals a shard that this node leads, and leases its newest snapshot to node `from`.
///
/// # Errors
/// Fails if this node does not lead the shard or cannot seal it at the moment.
pub async fn sealed(site: &Site, from: NodeId, shard: ShardId) -> Result<Sealed, Refusal> {
    let View { first, end, .. } = view(site, shard, true).await?;
    let deadline = Instant::now() + limits::BACKUP_SEAL_WAIT;
    while is_in_head(&view(site, shard, false).await?, end) {
        if Instant::now() >= deadline {
            return Err(Refusal::Busy);
        }
        seal(site, shard).await?;
    }
    if end == Offset(0) {
        return Ok(Sealed { end, manifest: None });
    }
    let (reply, manifest) = oneshot();
    let here = site.clone();
    // A panic drops the sender, which the receiver detects.
    let work = move || drop(reply.send(source::newest(&here, from, Purpose::Backup, shard)));
    site.env.blocking.run(Lane::Files, Box::new(work));
    let manifest = manifest.await.map_err(|_| Refusal::Failed("reading the newest snapshot panicked".to_owned()))??;
    let manifest = Manifest { segments: left(manifest.segments, first), ..manifest };
    Ok(Sealed { end, manifest: Some(ByteBuf::from(manifest.encode().to_vec())) })
}

fn is_in_head(view: &View, end: Offset) -> bool {
    view.head.iter().any(|batch| batch.base() < end)
}

/// Requests a seal and waits a bounded time for it to finish.
async fn seal(site: &Site, shard: ShardId) -> Result<(), Refusal> {
    let seat = site.board.shards().watch(shard).ok_or_else(|| absent(shard))?;
    let mut watch = seat.subscribe();
    let sealed = watch.borrow_and_update().standing.sealed;
    let replica = site.board.shards().replica(shard).ok_or_else(|| absent(shard))?;
    // The replica ignores this if a seal is in progress. The caller repeats the request until the records are sealed.
    replica.cast(ReplicaMessage::Seal { let_go: false }).map_err(|_| absent(shard))?;
    let node = Some(site.env.node);
    let ended = watch.wait_for(|seat| seat.standing.sealed != sealed || seat.standing.leader != node);
    if timeout(limits::BACKUP_SEAL_POLL, ended).await.is_ok_and(|seat| seat.is_ok_and(|s| s.standing.leader != node)) {
        return Err(Refusal::Failed(format!("the leader of {shard} moved to another node")));
    }
    Ok(())
}

async fn view(site: &Site, shard: ShardId, linearizable: bool) -> Result<View, Refusal> {
    let replica = site.board.shards().replica(shard).ok_or_else(|| absent(shard))?;
    let (reply, view) = oneshot();
    let read = ReplicaMessage::Read { linearizable, reply: reply.into() };
    replica.cast(read).map_err(|_| absent(shard))?;
    match timeout(READ_WAIT, view).await {
        Ok(Ok(Ok(view))) => Ok(view),
        Ok(Ok(Err(ReadRefusal::Recovering | ReadRefusal::Busy))) | Err(_) => Err(Refusal::Busy),
        Ok(Ok(Err(ReadRefusal::NotLeader(_)))) => Err(Refusal::Failed(format!("{shard} is led by another node"))),
        Ok(Ok(Err(ReadRefusal::NoRecords))) => Err(Refusal::Failed(format!("{shard} holds no records"))),
        Ok(Err(_)) => Err(absent(shard)),
    }
}

fn absent(shard: ShardId) -> Refusal {
    Refusal::Failed(format!("this node runs no replica of {shard}"))
}
