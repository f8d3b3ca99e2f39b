//! Client and server for fetching a segment that the leader has just sealed or compacted. See `millpond_core::transfer::wire` for the messages.
//!
//! Only one block is in flight at a time, so Raft entries are not delayed much. The segment is not leased: a follower that is too late
//! encodes its own.

use bytes::Bytes;
use millpond_core::id::{NodeId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::transfer::wire::{SegmentBlockRequest, SegmentBlockResponse, TransferRefusal};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};

use super::source;
use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::peers::links::{PeerRpcError, RpcFault, RpcMethod, RpcResponder};
use crate::runtime::supervision::{SelfRef, spawn_for_request};

/// The blocks of a segment that a follower fetched from the leader and has not verified yet.
#[derive(Debug)]
pub struct FetchedBlocks {
    /// The encoded blocks, in the order of the leader's file.
    pub blocks: Vec<Bytes>,
    /// Counts these blocks against the node's memory limit for fetched segments, `limits::FETCHED_BYTES_MAX`.
    pub memory_permit: OwnedSemaphorePermit,
}

/// Responds with one block of a segment that the local replica wrote.
pub fn serve(context: &NodeContext, body: &[u8], answer: RpcResponder) {
    // Dropping `answer` reports the call as unanswered.
    let Ok(SegmentBlockRequest { shard, offsets, block }) = SegmentBlockRequest::decode(body) else { return };
    let Some(replica) = context.state.shards().replica(shard) else { return };
    let (context, (reply, found)) = (context.clone(), oneshot::channel());
    drop(replica.cast(ReplicaMessage::Segment { offsets, reply: reply.into() }));
    spawn_for_request(async move {
        match found.await.unwrap_or(Err(TransferRefusal::Gone)) {
            Err(refusal) => answer.send(Err(RpcFault::application(refusal.encode()))),
            Ok(segment) => source::run(&context, answer, move || {
                let segment = segment.open().map_err(|error| TransferRefusal::Failed(error.to_string()))?;
                segment.blocks().get(block).ok_or(TransferRefusal::Gone)?;
                let bytes = segment.read(block).map_err(|error| TransferRefusal::Failed(error.to_string()))?;
                Ok(SegmentBlockResponse { blocks: segment.blocks().len(), file_bytes: segment.meta().bytes, bytes }
                    .encode())
            }),
        }
    });
}

/// Fetches the blocks of a newly written segment from the leader. Returns `None` if the leader is slow, unreachable or refuses.
pub async fn fetch(
    context: &NodeContext,
    leader: NodeId,
    shard: ShardId,
    offsets: (Offset, Offset),
    waiting: &SelfRef<ReplicaMessage>,
) -> Option<FetchedBlocks> {
    let request_block = |block| request_block(context, leader, SegmentBlockRequest { shard, offsets, block }, waiting);
    let all = async {
        let first = request_block(0).await?;
        let bytes =
            u32::try_from(first.file_bytes).ok().filter(|bytes| *bytes as usize <= limits::FETCHED_BYTES_MAX)?;
        let memory_permit = context.transfers.fetched().acquire_many_owned(bytes).await.ok()?;
        let (mut left, mut blocks) = (memory_permit.num_permits().checked_sub(first.bytes.len())?, vec![first.bytes]);
        while blocks.len() < first.blocks {
            let next = request_block(blocks.len()).await?.bytes;
            left = left.checked_sub(next.len())?;
            blocks.push(next);
        }
        Some(FetchedBlocks { blocks, memory_permit })
    };
    timeout(limits::FETCHED_WITHIN, all).await.ok()?
}

/// Requests one block, and polls while the leader is still writing the segment.
async fn request_block(
    context: &NodeContext,
    leader: NodeId,
    request: SegmentBlockRequest,
    waiting: &SelfRef<ReplicaMessage>,
) -> Option<SegmentBlockResponse> {
    while waiting.is_current() {
        let why = match context.links.call(leader, RpcMethod::Block, request.encode(), limits::FETCHED_WITHIN).await {
            Ok(answer) => match SegmentBlockResponse::decode(&answer) {
                Ok(block) => return Some(block),
                Err(error) => error.to_string(),
            },
            Err(PeerRpcError::Fault { fault, .. })
                if TransferRefusal::decode(&fault.detail) == TransferRefusal::Busy =>
            {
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
