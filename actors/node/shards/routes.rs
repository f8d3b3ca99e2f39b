//! `GET /api/v1/shards` and `/api/v1/replicas`: the placement of each shard, and the state of this node's replicas.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::replicas::{FollowerStatus, ReplicaPhase, ReplicaRole, ReplicaStatus};
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ReplicaId, ShardId};
use serde::Serialize;

use crate::context::NodeContext;
use crate::context::state::{FollowerProgress, LocalReplicaPhase, ReplicaReport};
use crate::http::common::response::json;
use crate::http::common::urls::node_url;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};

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

async fn shards(context: NodeContext, _: Request) -> Response {
    let shards: Vec<ShardReport> =
        context.state.shards().statuses().into_iter().map(|replica_report| report(&context, replica_report)).collect();
    json(StatusCode::OK, &shards)
}

fn report(context: &NodeContext, replica_report: ReplicaReport) -> ShardReport {
    let cluster = context.state.cluster().borrow().clone();
    let placed = cluster.shards().placement(replica_report.shard).map(|placement| placement.replicas.clone());
    let role = |node| if replica_report.leader == Some(node) { RaftRole::Leader } else { RaftRole::Follower };
    let replicas = placed.into_iter().flatten();
    let replicas = replicas
        .map(|(node, replica)| PlacedReplica { node, replica, role: role(node), url: node_url(context, node) })
        .collect();
    ShardReport {
        replicas,
        leader_url: replica_report.leader.and_then(|leader| node_url(context, leader)),
        writable: replica_report.shard.0 < context.state.writable_shards(),
        status: replica_status(replica_report),
    }
}

async fn replicas(context: NodeContext, _: Request) -> Response {
    let replicas =
        context.state.shards().statuses().into_iter().chain(context.state.shards().status(ShardId::METADATA));
    json(StatusCode::OK, &replicas.map(replica_status).collect::<Vec<_>>())
}

fn replica_status(report: ReplicaReport) -> ReplicaStatus {
    ReplicaStatus {
        shard: report.shard,
        replica: report.replica,
        phase: match report.phase {
            LocalReplicaPhase::Absent => ReplicaPhase::Absent,
            LocalReplicaPhase::Recovering => ReplicaPhase::Recovering,
            LocalReplicaPhase::Serving => ReplicaPhase::Serving,
            LocalReplicaPhase::Down => ReplicaPhase::Down,
        },
        role: match report.role {
            RaftRole::Learner => ReplicaRole::Learner,
            RaftRole::Follower => ReplicaRole::Follower,
            RaftRole::PreCandidate => ReplicaRole::PreCandidate,
            RaftRole::Candidate => ReplicaRole::Candidate,
            RaftRole::Leader => ReplicaRole::Leader,
        },
        term: report.term,
        leader: report.leader,
        trimmed: report.trimmed,
        sealed: report.sealed,
        applied: report.applied,
        committed: report.committed,
        persisted: report.persisted,
        appended: report.appended,
        first_offset: report.first_offset,
        next_offset: report.next_offset,
        head_bytes: report.head_bytes,
        unsealed_bytes: report.unsealed_bytes,
        head_memory: report.head_memory,
        unsealed_memory: report.unsealed_memory,
        segments: report.segments,
        segment_bytes: report.segment_bytes,
        tiered_segments: report.tiered_segments,
        tiered_bytes: report.tiered_bytes,
        members: report.members,
        dropped_segments: report.dropped_segments,
        dropped_bytes: report.dropped_bytes,
        followers: report.followers.into_iter().map(follower_status).collect(),
    }
}

fn follower_status(follower: FollowerProgress) -> FollowerStatus {
    let FollowerProgress { replica, learner, caught_up, node, matched, active, needs_snapshot } = follower;
    FollowerStatus { replica, learner, caught_up, node, matched, active, needs_snapshot }
}
