//! Proposes fences and tier commands to shards.

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_core::id::{RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::shard::{Command, ControlOutcome};
use tokio::time::{Instant, sleep};

use crate::context::NodeContext;
use crate::context::messages::append::AppendOutcome;
use crate::context::state::LEADER_POLL;
use crate::metadata::propose;
use crate::peers::links::RpcMethod;

/// Proposes a command to the local replica, once. Returns `None` if that is not the leader or the outcome is unknown.
pub(crate) async fn propose_locally(context: &NodeContext, shard: ShardId, payload: Bytes) -> Option<ControlOutcome> {
    controlled(propose::propose_locally(context, shard, payload, Instant::now() + limits::UNAVAILABLE_AFTER).await)
}

fn controlled(outcome: AppendOutcome) -> Option<ControlOutcome> {
    if let AppendOutcome::Controlled(outcome) = outcome { Some(outcome) } else { None }
}

/// Like [`propose_locally`], through whichever node leads the shard.
pub(crate) async fn propose(context: &NodeContext, shard: ShardId, payload: Bytes) -> Option<ControlOutcome> {
    let leader = context.state.shards().leader(shard)?;
    if leader == context.env.node {
        return propose_locally(context, shard, payload).await;
    }
    let mut body = BytesMut::new();
    body.put_u32_le(shard.0);
    body.put_slice(&payload);
    let response = context.links.call(leader, RpcMethod::Append, body.freeze(), limits::UNAVAILABLE_AFTER).await;
    controlled(AppendOutcome::decode(&response.ok()?))
}

/// Sets a shard's fence through whichever node leads it. A fence is idempotent, so it is retried whatever happened.
pub(crate) async fn fence(
    context: &NodeContext,
    shard: ShardId,
    index: RaftIndex,
    forget_streams_of: &str,
) -> Result<ControlOutcome, String> {
    let (payload, began) = (Command::encode_fence(index, forget_streams_of), Instant::now());
    loop {
        match propose(context, shard, payload.clone()).await {
            Some(outcome) => return Ok(outcome),
            None if began.elapsed() >= limits::SHARD_COMMAND_DEADLINE => {
                return Err(format!("{shard} has no leader that responds"));
            }
            None => sleep(LEADER_POLL).await,
        }
    }
}

/// Sets the fence of every shard, and returns the outcomes in shard order.
pub(crate) async fn fence_all(
    context: &NodeContext,
    index: RaftIndex,
    forget_streams_of: &str,
) -> Result<Vec<ControlOutcome>, String> {
    if !context.knows_all_shards().await {
        return Err("this node has not caught up with the cluster".to_owned());
    }
    let shards = stream::iter(0..context.state.shards().count());
    shards
        .map(|shard| fence(context, ShardId(shard), index, forget_streams_of))
        .buffered(limits::SHARDS as usize)
        .try_collect()
        .await
}
