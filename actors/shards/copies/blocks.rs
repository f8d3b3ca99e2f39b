//! Both sides of fetching a segment that a leader has just sealed or merged. `millpond::transfer::wire` describes what travels.
//!
//! One block is on its way at a time, so entries wait behind little. Nothing is leased: a follower that comes too late encodes for itself.

use bytes::Bytes;
use millpond::id::{NodeId, Offset, ShardId};
use millpond::limits;
use millpond::transfer::wire::{Block, BlockRequest, Refusal};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};

use super::source;
use crate::links::{Answer, CallError, Fault, Method};
use crate::messages::ReplicaMessage;
use crate::site::Site;
use crate::supervision::Own;

/// All blocks of a segment, not proven yet.
#[derive(Debug)]
pub struct Fetched {
    /// In the order of the leader's file.
    pub blocks: Vec<Bytes>,
    /// Their part of `limits::FETCHED_BYTES_MAX`.
    pub room: OwnedSemaphorePermit,
}

/// Answers with a block of a segment that the replica here has written.
pub fn serve(site: &Site, body: &[u8], answer: Answer) {
    // Dropped, the answer says that nobody answered.
    let Ok(BlockRequest { shard, offsets, block }) = BlockRequest::decode(body) else { return };
    let Some(replica) = site.board.shards().replica(shard) else { return };
    let (site, (reply, found)) = (site.clone(), oneshot::channel());
    drop(replica.cast(ReplicaMessage::Segment { offsets, reply: reply.into() }));
    tokio::spawn(async move {
        match found.await.unwrap_or(Err(Refusal::Gone)) {
            Err(refusal) => answer.send(Err(Fault::application(refusal.encode()))),
            Ok(segment) => source::run(&site, answer, move || {
                segment.blocks().get(block).ok_or(Refusal::Gone)?;
                let bytes = segment.read(block).map_err(|error| Refusal::Failed(error.to_string()))?;
                Ok(Block { blocks: segment.blocks().len(), file_bytes: segment.meta().bytes, bytes }.encode())
            }),
        }
    });
}

/// Fetches a segment for a life of a replica. `None` where the leader is slow, gone, or does not give it.
pub async fn fetch(
    site: &Site,
    leader: NodeId,
    shard: ShardId,
    offsets: (Offset, Offset),
    waiting: &Own<ReplicaMessage>,
) -> Option<Fetched> {
    let ask = |block| ask(site, leader, BlockRequest { shard, offsets, block }, waiting);
    let all = async {
        let first = ask(0).await?;
        let bytes =
            u32::try_from(first.file_bytes).ok().filter(|bytes| *bytes as usize <= limits::FETCHED_BYTES_MAX)?;
        let room = site.transfers.fetched().acquire_many_owned(bytes).await.ok()?;
        let (mut left, mut blocks) = (room.num_permits().checked_sub(first.bytes.len())?, vec![first.bytes]);
        while blocks.len() < first.blocks {
            let next = ask(blocks.len()).await?.bytes;
            left = left.checked_sub(next.len())?;
            blocks.push(next);
        }
        Some(Fetched { blocks, room })
    };
    timeout(limits::FETCHED_WITHIN, all).await.ok()?
}

/// Asks until the leader has written the segment.
async fn ask(site: &Site, leader: NodeId, request: BlockRequest, waiting: &Own<ReplicaMessage>) -> Option<Block> {
    while waiting.is_current() {
        let why = match site.links.call(leader, Method::Block, request.encode(), limits::FETCHED_WITHIN).await {
            Ok(answer) => match Block::decode(&answer) {
                Ok(block) => return Some(block),
                Err(error) => error.to_string(),
            },
            Err(CallError::Fault { fault, .. }) if Refusal::decode(&fault.detail) == Refusal::Busy => {
                sleep(limits::FETCHED_POLL).await;
                continue;
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(name: "leader_segment_unavailable", shard = %request.shard, why, "the leader's segment does not come");
        break;
    }
    None
}
