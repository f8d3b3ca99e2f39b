//! The service that runs this node's replicas and serves their files to peers.

use bytes::{Buf, Bytes};
use millpond_core::id::ShardId;

use super::transfer::{blocks, source};
use super::{ShardsArguments, ShardsSupervisor, metrics};
use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::ReplicaMessage;
use crate::context::messages::append::AppendReply;
use crate::context::registry::SharedRegistry;
use crate::peers::call::PeerCall;
use crate::peers::links::{RpcFault, RpcMethod};
use crate::runtime::supervision::{ChildSpec, ROOT, RestartPolicy};
use crate::service::NodeService;

pub fn service(context: &NodeContext, registry: SharedRegistry) -> NodeService {
    metrics::register(&context.metrics, &context.state);
    let transfers = context.transfers.clone();
    let help = "Current rate limit of transfers in each direction, which applies while the node stores records";
    context.metrics.gauge("transfer_limit_bytes_per_second", help, move || Some(transfers.rate()));
    let arguments = ShardsArguments { context: context.clone(), registry, write_lock: GroupDirQueue::default() };
    let address = context.tree.register("shards", Some(ROOT));
    NodeService::new("shards")
        .child(ChildSpec::new::<ShardsSupervisor>(&address, RestartPolicy::VITAL, move || arguments.clone()))
        .routes(super::routes::routes(context.clone()))
        .peer_method(RpcMethod::Append, context, append)
        .peer_method(RpcMethod::Manifest, context, |context, call| {
            source::manifest(context, call.from, call.body, call.answer)
        })
        .peer_method(RpcMethod::Chunk, context, |context, call| {
            source::chunk(context, call.from, call.body, call.answer)
        })
        .peer_method(RpcMethod::Block, context, |context, call| blocks::serve(context, &call.body, call.answer))
}

/// Proposes an entry that a peer has forwarded. The body is the shard id as a little-endian `u32`, followed by the command.
fn append(context: &NodeContext, PeerCall { mut body, answer, .. }: PeerCall) {
    if body.len() < 4 {
        answer.send(Err(RpcFault::application(Bytes::from_static(b"the forwarded entry has no shard id"))));
        return;
    }
    let shard = ShardId(body.get_u32_le());
    if shard == ShardId::METADATA {
        answer.send(Err(RpcFault::application(Bytes::from_static(b"the metadata group does not store records"))));
        return;
    }
    // If the replica is not running, the reply is dropped, which tells the peer that the outcome is unknown.
    let reply = AppendReply::peer(answer);
    if let Some(replica) = context.state.shards().replica(shard) {
        let _ = replica.cast(ReplicaMessage::Append { payload: body, reply });
    }
}
