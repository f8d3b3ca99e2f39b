//! What one node asks another about its state: the supervision tree, snapshot transfers and injected panics.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_api::moves::TransferReport;
use millpond_api::tree::{ActorReport, ActorTreeReport};
use millpond_core::cluster::ClusterState;
use millpond_core::id::{NodeId, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::context::NodeContext;
use crate::metadata::placer::report::NodeReport;
use crate::peers::call::PeerRequest;
use crate::runtime::supervision::CrashRequestError;

#[derive(Debug, Serialize, Deserialize)]
pub struct GetTree;

impl PeerRequest for GetTree {
    const METHOD: RpcMethod = RpcMethod::Tree;
    const DEADLINE: Duration = limits::TREE_DEADLINE;
    type Server = NodeContext;
    type Response = ActorTreeReport;

    async fn respond(self, context: &NodeContext) -> Result<Self::Response, String> {
        Ok(context.tree.report())
    }
}

/// Asks for the progress of a node's incoming snapshot transfers.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetTransfers;

impl PeerRequest for GetTransfers {
    const METHOD: RpcMethod = RpcMethod::Copies;
    const DEADLINE: Duration = limits::TRANSFER_PROGRESS_DEADLINE;
    type Server = NodeContext;
    type Response = Vec<TransferReport>;

    async fn respond(self, context: &NodeContext) -> Result<Self::Response, String> {
        Ok(context.transfers.progress().reports())
    }
}

/// Makes the actor of this name panic, if its node allows that.
#[derive(Debug, Serialize, Deserialize)]
pub struct CrashActor(pub String);

impl PeerRequest for CrashActor {
    const METHOD: RpcMethod = RpcMethod::Crash;
    const DEADLINE: Duration = limits::TREE_DEADLINE;
    type Server = NodeContext;
    type Response = Result<(), CrashRequestError>;

    async fn respond(self, context: &NodeContext) -> Result<Self::Response, String> {
        Ok(context.tree.crash(&self.0))
    }

    fn encode(&self) -> Bytes {
        self.0.clone().into()
    }

    fn decode(body: &[u8]) -> Option<Self> {
        Some(Self(String::from_utf8_lossy(body).into_owned()))
    }
}

/// Waits for the other members to apply everything that `cluster` has applied, and returns those that do not in time.
pub async fn lagging_nodes(context: &NodeContext, cluster: &ClusterState) -> Vec<NodeId> {
    let waits = cluster.current_nodes().filter(|node| *node != context.env.node).map(|node| async move {
        let caught_up = async {
            while applied(context, node).await < Some(cluster.applied()) {
                sleep(limits::ACCESS_APPLIED_POLL).await;
            }
        };
        timeout(limits::ACCESS_APPLIED_WITHIN, caught_up).await.is_err().then_some(node)
    });
    join_all(waits).await.into_iter().flatten().collect()
}

/// Returns the last entry of the metadata group that another node has applied.
async fn applied(context: &NodeContext, node: NodeId) -> Option<RaftIndex> {
    let report = context.links.call(node, RpcMethod::Report, Bytes::new(), limits::TREE_DEADLINE).await.ok()?;
    match NodeReport::decode(&report)?.state {
        Some(state) => Some(state.applied),
        None => applied_in_tree(&context.ask(node, context, GetTree).await.ok()?.actors),
    }
}

/// A node reports its index only in the tree if it is older than 0.2.0, or has never confirmed its cluster state.
fn applied_in_tree(actors: &[ActorReport]) -> Option<RaftIndex> {
    actors.iter().find_map(|actor| {
        if actor.name == format!("{}/replica", ShardId::METADATA) {
            actor.details.get("applied")?.parse().ok().map(RaftIndex)
        } else {
            applied_in_tree(&actor.children)
        }
    })
}
