//! Client and server for fetching a segment that the leader has just sealed or compacted. See `millpond::transfer::wire` for the messages.
//!
//! Only one block is in flight at a time, so Raft entries are not delayed much. The segment is not leased: a follower that is too late
//! encodes its own.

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

/// The unverified blocks of a segment.
#[derive(Debug)]
pub struct Fetched {
    /// In the order of the leader's file.
    pub blocks: Vec<Bytes>,
    /// The blocks' share of `limits::FETCHED_BYTES_MAX`.
    pub room: OwnedSemaphorePermit,
}

/// Responds with one block of a segment that the local replica wrote.
pub fn serve(site: &Site, body: &[u8], answer: Answer) {
    // Dropping `answer` reports the call as unanswered.
    let Ok(BlockRequest { shard, offsets, block }) = BlockRequest::decode(body) else { return };
    let Some(replica) = site.board.replica(shard) else { return };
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

/// Fetches a segment for one incarnation of a replica. Returns `None` if the leader is slow, unreachable or refuses.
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

/// Requests one block, and polls while the leader is still writing the segment.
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
        tracing::debug!(name: "leader_segment_unavailable", shard = %request.shard, why, "cannot fetch the leader's segment");
        break;
    }
    None
}
