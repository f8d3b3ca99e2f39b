//! Operator requests that this node forwards to any node: live updates, the actor tree, snapshot transfers and injected panics. Contains
//! both the client and the server side of each call.
//!
//! A node that runs an older build responds with an unknown-method error and is otherwise unaffected.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_api::moves::TransferReport;
use millpond_api::tree::{ActorReport, ActorTreeReport};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterState;
use millpond_core::id::{NodeId, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::link::{RpcFault, RpcFaultCode, RpcMethod};
use millpond_core::placement::MemberState;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::{LiveCursor, LiveRequest, LiveUpdate, LiveUpdates};
use crate::context::NodeContext;
use crate::peers::links::{PeerRpcError, RpcResponder};
use crate::runtime::supervision::{CrashRequestError, spawn_for_request};

/// The error of a request to another node.
#[derive(Debug, thiserror::Error)]
pub enum PeerRequestError {
    /// The node's build does not support the method.
    #[error("the node runs an older build; send the request to it directly")]
    OlderBuild,
    #[error(transparent)]
    Call(PeerRpcError),
    #[error("cannot decode the node's response: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
}

impl PeerRequestError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::OlderBuild | Self::Decode(_) => ErrorClass::Refuse,
            Self::Call(error) => error.class(),
        }
    }
}

/// Encodes with field names, so that later builds can add fields.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec_named(value).expect("serializing plain data cannot fail").into()
}

pub(crate) async fn call<T: DeserializeOwned>(
    context: &NodeContext,
    node: NodeId,
    (method, body): (RpcMethod, Bytes),
    deadline: Duration,
) -> Result<T, PeerRequestError> {
    let answer = context.links.call(node, method, body, deadline).await.map_err(|error| {
        let is_older = matches!(&error, PeerRpcError::Fault { fault, .. } if fault.code == RpcFaultCode::UnknownMethod);
        if is_older { PeerRequestError::OlderBuild } else { PeerRequestError::Call(error) }
    })?;
    Ok(rmp_serde::from_slice(&answer)?)
}

impl LiveUpdates {
    /// Returns the next update of `node` and the cursor for the following request.
    pub async fn next(&self, node: NodeId, ask: LiveRequest) -> Result<(LiveCursor, LiveUpdate), PeerRequestError> {
        if node == self.context.env.node {
            return Ok(self.next_local(ask).await);
        }
        call(&self.context, node, (RpcMethod::Live, encode(&ask)), limits::LIVE_DEADLINE).await
    }

    /// Handles another node's request for this node's next live status update ([`LiveUpdates::next`]).
    pub fn serve(&self, body: &[u8], answer: RpcResponder) {
        let Ok(ask) = rmp_serde::from_slice(body) else {
            return answer.send(Err(RpcFault::application(Bytes::from_static(b"cannot decode the request"))));
        };
        let live = self.clone();
        spawn_for_request(async move { answer.send(Ok(encode(&live.next_local(ask).await))) });
    }
}

/// Fetches the actor tree of another node.
pub async fn tree(context: &NodeContext, node: NodeId) -> Result<ActorTreeReport, PeerRequestError> {
    call(context, node, (RpcMethod::Tree, Bytes::new()), limits::TREE_DEADLINE).await
}

/// Waits for the other members to apply everything that `cluster` has applied, and returns those that do not in time.
pub async fn lagging_nodes(context: &NodeContext, cluster: &ClusterState) -> Vec<NodeId> {
    let replica = &format!("{}/replica", ShardId::METADATA);
    let members = cluster.members().iter().filter(|(_, member)| member.state != MemberState::Removed);
    let waits = members.map(|(node, _)| *node).filter(|node| *node != context.env.node).map(|node| async move {
        let caught_up = async {
            while !tree(context, node).await.is_ok_and(|tree| applied(&tree.actors, replica) >= Some(cluster.applied()))
            {
                sleep(limits::ACCESS_APPLIED_POLL).await;
            }
        };
        timeout(limits::ACCESS_APPLIED_WITHIN, caught_up).await.is_err().then_some(node)
    });
    join_all(waits).await.into_iter().flatten().collect()
}

fn applied(actors: &[ActorReport], replica: &str) -> Option<RaftIndex> {
    actors.iter().find_map(|actor| {
        if actor.name == replica {
            actor.details.get("applied")?.parse().ok().map(RaftIndex)
        } else {
            applied(&actor.children, replica)
        }
    })
}

/// Responds to another node with this node's actor tree.
pub fn serve_tree(context: &NodeContext, answer: RpcResponder) {
    answer.send(Ok(encode(&context.tree.report())));
}

/// Returns the incoming snapshot transfers of `node`, or an empty list if the request fails.
pub async fn transfers(context: &NodeContext, node: NodeId) -> Vec<TransferReport> {
    if node == context.env.node {
        return context.transfers.progress().reports();
    }
    call(context, node, (RpcMethod::Copies, Bytes::new()), limits::TRANSFER_PROGRESS_DEADLINE).await.unwrap_or_default()
}

/// Responds to another node with the progress of this node's incoming transfers.
pub fn serve_transfers(context: &NodeContext, answer: RpcResponder) {
    answer.send(Ok(encode(&context.transfers.progress().reports())));
}

/// Makes an actor on `node` panic, if that node allows it. The outer error means that the request itself failed.
pub async fn crash(
    context: &NodeContext,
    node: NodeId,
    actor: &str,
) -> Result<Result<(), CrashRequestError>, PeerRequestError> {
    if node == context.env.node {
        return Ok(context.tree.crash(actor));
    }
    call(context, node, (RpcMethod::Crash, Bytes::copy_from_slice(actor.as_bytes())), limits::TREE_DEADLINE).await
}

/// Handles another node's request to make a local actor panic, for fault injection.
pub fn serve_crash(context: &NodeContext, actor: &[u8], answer: RpcResponder) {
    answer.send(Ok(encode(&context.tree.crash(&String::from_utf8_lossy(actor)))));
}
