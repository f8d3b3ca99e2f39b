//! `GET /api/v1/shards` and `/api/v1/replicas`: the placement of each shard, and the state of this node's replicas.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::replicas::ReplicaStatus;
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ReplicaId, ShardId};
use serde::Serialize;

use crate::context::NodeContext;
use crate::http::common::response::json;
use crate::http::common::urls::node_url;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::metadata::routes::catalogue::{formed_cluster, unavailable};

/// One item of the response to `GET /api/v1/shards`.
#[derive(Debug, Serialize)]
struct ShardReport {
    /// The shard's replicas, ordered by node id.
    replicas: Vec<PlacedReplica>,
    leader_url: Option<String>,
    /// False for an added shard until every node has stored that it exists.
    writable: bool,
    /// The state of the replica on this node.
    #[serde(flatten)]
    status: ReplicaStatus,
}

#[derive(Debug, Serialize)]
struct PlacedReplica {
    node: NodeId,
    replica: ReplicaId,
    /// `Leader` or `Follower`, as far as this node knows.
    role: RaftRole,
    url: Option<String>,
}

pub fn routes(context: NodeContext) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, context)
        .get("/api/v1/shards", RequiredAccess::OPERATE, shards)
        .get("/api/v1/replicas", RequiredAccess::OPERATE, replicas)
        .build()
}

async fn shards(context: NodeContext, _: Request) -> Result<Response, RequestError> {
    formed_cluster(&context)?;
    context.state.check_placed().map_err(unavailable)?;
    let shards: Vec<ShardReport> =
        context.state.shards().statuses().into_iter().map(|status| report(&context, status)).collect();
    Ok(json(StatusCode::OK, &shards))
}

fn report(context: &NodeContext, status: ReplicaStatus) -> ShardReport {
    let cluster = context.state.cluster().current();
    let placed = cluster.shards().placement(status.shard).map(|placement| placement.replicas.clone());
    let role = |node| if status.leader == Some(node) { RaftRole::Leader } else { RaftRole::Follower };
    let replicas = placed.into_iter().flatten();
    let replicas = replicas
        .map(|(node, replica)| PlacedReplica { node, replica, role: role(node), url: node_url(context, node) })
        .collect();
    ShardReport {
        replicas,
        leader_url: status.leader.and_then(|leader| node_url(context, leader)),
        writable: status.shard.0 < context.state.writable_shards(),
        status,
    }
}

async fn replicas(context: NodeContext, _: Request) -> Response {
    let replicas =
        context.state.shards().statuses().into_iter().chain(context.state.shards().status(ShardId::METADATA));
    json(StatusCode::OK, &replicas.collect::<Vec<_>>())
}
