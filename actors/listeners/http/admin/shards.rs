//! `GET /api/v1/shards`: where each shard lives and how its replica on this node stands.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond::consensus::Role;
use millpond::id::{NodeId, ReplicaId};
use serde::Serialize;

use crate::board::Standing;
use crate::listeners::http::common::response::json;
use crate::listeners::http::common::urls::node_url;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes};
use crate::site::Site;

/// One shard, as this node sees it.
#[derive(Debug, Serialize)]
struct ShardReport {
    /// Its replicas, by node.
    replicas: Vec<ReplicaReport>,
    /// Where clients reach the node that leads it.
    leader_url: Option<String>,
    /// How the replica on this node stands.
    #[serde(flatten)]
    standing: Standing,
}

/// One replica of a shard.
#[derive(Debug, Serialize)]
struct ReplicaReport {
    /// The node that holds it.
    node: NodeId,
    /// The replica.
    replica: ReplicaId,
    /// Whether it leads or follows, as far as this node knows.
    role: Role,
    /// Where clients reach its node.
    url: Option<String>,
}

pub fn routes(site: Site) -> Routes {
    Routes::builder(RouteClass::Admin, site).get("/api/v1/shards", RequiredAccess::OPERATE, shards).build()
}

async fn shards(site: Site, _: Request) -> Response {
    let shards: Vec<ShardReport> = site.board.standings().into_iter().map(|standing| report(&site, standing)).collect();
    json(StatusCode::OK, &shards)
}

fn report(site: &Site, standing: Standing) -> ShardReport {
    let cluster = site.board.cluster().borrow().clone();
    let placed = cluster.shards().placement(standing.shard).map(|placement| placement.replicas.clone());
    let role = |node| if standing.leader == Some(node) { Role::Leader } else { Role::Follower };
    let replicas = placed.into_iter().flatten();
    let replicas = replicas
        .map(|(node, replica)| ReplicaReport { node, replica, role: role(node), url: node_url(site, node) })
        .collect();
    ShardReport { replicas, leader_url: standing.leader.and_then(|leader| node_url(site, leader)), standing }
}
