//! `GET /api/v1/node`, `/api/v1/nodes` and `/api/v1/rebalance`: this node, its view of the cluster, and the proposed replica moves.
//!
//! `GET /livez` needs no credentials. With `?format=json`, a node that belongs to no cluster also reports its identity. `node add` and
//! `node replace` use this, because such a node knows no tokens yet.
//!
//! These routes are read-only, and work before the node has joined a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use millpond_api::moves::{MoveReport, MoveStage, ProposedMoveReport, TransferKind};
use millpond_api::nodes::{self as api, ClusterReport, MemberReport, NodeReport, UpgradeReport};
use millpond_core::cluster::{ClusterMember, ClusterState, UpgradeStatus};
use millpond_core::id::{NodeId, ReplicaId, ShardId};
use millpond_core::placement::{MemberState, ProposedMove, ReplicaMove};
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::http::common::response::json;
use crate::http::common::urls::node_url;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::metadata::placer;
use crate::metadata::{self, HandshakeState};
use crate::peers::links::{PeerLinkReport, PeerState};
use crate::status::remote::GetTransfers;

#[derive(Clone, Debug)]
struct NodeRoutesState {
    context: NodeContext,
    greeting: watch::Receiver<Arc<HandshakeState>>,
}

pub fn routes(context: NodeContext, greeting: watch::Receiver<Arc<HandshakeState>>) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, NodeRoutesState { context, greeting })
        .get("/livez", RequiredAccess::Public, liveness)
        .get("/api/v1/node", RequiredAccess::OPERATE, node)
        .get("/api/v1/nodes", RequiredAccess::OPERATE, nodes)
        .get("/api/v1/rebalance", RequiredAccess::OPERATE, rebalance)
        .build()
}

async fn liveness(state: NodeRoutesState, request: Request) -> Response {
    let query = request.uri().query();
    if query.is_some_and(|query| query.split('&').any(|pair| pair == "format=json")) {
        return json(StatusCode::OK, &node_report(&state).membership());
    }
    "ok\n".into_response()
}

async fn node(state: NodeRoutesState, _: Request) -> Response {
    json(StatusCode::OK, &node_report(&state))
}

fn node_report(NodeRoutesState { context, greeting }: &NodeRoutesState) -> NodeReport {
    let greeting = greeting.borrow().clone();
    let (id, config) = (context.env.node, &context.config());
    let member = config.cluster.node(id);
    let waits = greeting.wait_reason();
    let phase = match (greeting.cluster(), waits) {
        (Some(_), _) => "member",
        (None, Some(waits)) if waits.not_member => "outside",
        (None, _) => "forming",
    };
    let cluster = context.state.cluster().current();
    let known = cluster.members().get(&id).filter(|member| member.store == context.data_dir_id);
    NodeReport {
        node: id,
        name: config.node.name.to_string(),
        version: context.build.version.clone(),
        store: context.data_dir_id.to_string(),
        boot: context.env.boot,
        address: member.map_or_else(String::new, |member| member.peer.to_string()),
        http: metadata::http_address(context),
        zone: member.and_then(|member| member.zone.as_ref()).map_or_else(String::new, ToString::to_string),
        cluster: greeting.cluster().map(|cluster| cluster.to_string()),
        phase: phase.to_owned(),
        waits: waits.map(|waits| waits.why.clone()),
        state: known.map(|member| reported_state(member.state)),
    }
}

async fn rebalance(NodeRoutesState { context, .. }: NodeRoutesState, _: Request) -> Response {
    let Some(plan) = placer::plan(&context).await else {
        return RequestError::new(StatusCode::SERVICE_UNAVAILABLE, placer::NO_PLAN).into_response();
    };
    let report = |proposed: ProposedMove| ProposedMoveReport {
        shard: proposed.shard.to_string(),
        from: proposed.remove,
        to: proposed.add,
        why: proposed.why.to_string(),
    };
    json(StatusCode::OK, &plan.wishes.into_iter().map(report).collect::<Vec<_>>())
}

async fn nodes(NodeRoutesState { context, .. }: NodeRoutesState, _: Request) -> Response {
    json(StatusCode::OK, &cluster_report(&context).await)
}

/// Returns the cluster as this node sees it.
pub(crate) async fn cluster_report(context: &NodeContext) -> ClusterReport {
    let cluster = context.state.cluster().current();
    let links: BTreeMap<NodeId, PeerLinkReport> =
        context.links.peers().into_iter().map(|peer| (peer.node, peer)).collect();
    let leaders: Vec<NodeId> =
        (0..context.state.shards().count()).filter_map(|shard| context.state.shards().leader(ShardId(shard))).collect();
    let ahead = context.state.time().clock_offsets(context.env.clock.now());
    let report = |(&id, member): (&NodeId, &ClusterMember)| {
        let (link_state, reason) =
            if id == context.env.node { ("self", None) } else { links.get(&id).map_or(("none", None), link_state) };
        MemberReport {
            name: context.config().cluster.node_name(id),
            address: context.config().cluster.peer_address(id).unwrap_or_else(|| member.address.clone()),
            url: node_url(context, id),
            new_store: context
                .state
                .peers()
                .empty_data_dir(id)
                .filter(|data_dir| *data_dir != member.store)
                .map(|data_dir| data_dir.to_string()),
            link: link_state.to_owned(),
            reason,
            clock_ahead_ms: ahead.get(&id).copied().unwrap_or_default() / 1_000_000,
            leads: leaders.iter().filter(|leader| **leader == id).count(),
            ..member_report(&cluster, id, member)
        }
    };
    // A node that is not a member does not know the cluster version.
    let upgrade =
        cluster.id().map(|_| upgrade_report(&cluster.upgrade_status(&context.state.peers().supported_versions())));
    ClusterReport {
        seen_from: context.env.node,
        cluster: cluster.id().map(|cluster| cluster.to_string()),
        epoch: cluster.shards().epoch.0,
        copies: cluster.replication_factor(),
        nodes: cluster.members().iter().map(report).collect(),
        moves: move_reports(context, &cluster).await,
        upgrade: upgrade.unwrap_or_default(),
    }
}

pub(super) fn upgrade_report(upgrade: &UpgradeStatus) -> UpgradeReport {
    let waits = upgrade.blocking_nodes.iter().map(|(node, known)| match known {
        Some(_) => format!("node {node} runs an older build"),
        None => format!("node {node} is not connected"),
    });
    UpgradeReport { level: upgrade.version, newest: upgrade.newest, waits: waits.collect() }
}

/// Returns the moves in progress. The metadata group's leader reports their stages, and each target node reports its transferred bytes.
async fn move_reports(context: &NodeContext, cluster: &ClusterState) -> Vec<MoveReport> {
    if cluster.moves().is_empty() {
        return Vec::new();
    }
    let plan = &placer::plan(context).await.unwrap_or_default();
    let report = |active_move: ReplicaMove| async move {
        let (shard, step) = (active_move.shard.to_string(), plan.stages.get(&active_move.id).cloned());
        let to = active_move.add.map(|location| location.node);
        let transfers = match to.filter(|_| step == Some(MoveStage::Copying)) {
            Some(to) => context.ask(to, context, GetTransfers).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let unknown = || "unknown: the leader of the metadata group did not report it".to_owned();
        MoveReport {
            id: active_move.id.0,
            from: active_move.remove.map(|location| location.node),
            to,
            why: active_move.why.to_string(),
            stage: step.as_ref().map_or_else(unknown, ToString::to_string),
            step,
            copy: transfers
                .into_iter()
                .find(|transfer| transfer.shard == shard && transfer.kind == TransferKind::Snapshot),
            shard,
        }
    };
    join_all(cluster.moves().values().copied().map(report)).await
}

/// The API spells the states differently than the stored cluster state does.
fn reported_state(state: MemberState) -> api::MemberState {
    match state {
        MemberState::Active => api::MemberState::Active,
        MemberState::Draining => api::MemberState::Draining,
        MemberState::Removed => api::MemberState::Removed,
    }
}

/// Returns the part of a node's report that comes from the replicated cluster state.
fn member_report(cluster: &ClusterState, node: NodeId, member: &ClusterMember) -> MemberReport {
    let placed = cluster.shards().shards.iter().filter_map(|placement| placement.replicas.get(&node));
    let (lost, held): (Vec<ReplicaId>, Vec<ReplicaId>) =
        placed.copied().partition(|replica| cluster.lost().contains(replica));
    let joins = |active_move: &&ReplicaMove| {
        active_move.shard != ShardId::METADATA && active_move.add.is_some_and(|location| location.node == node)
    };
    let metadata = cluster.moves().get(&ShardId::METADATA).and_then(|active_move| active_move.add);
    MemberReport {
        node,
        name: None,
        state: reported_state(member.state),
        zone: member.zone.clone(),
        address: member.address.clone(),
        url: None,
        store: member.store.to_string(),
        replicas: held.len(),
        lost: lost.len(),
        joining: cluster.moves().values().filter(joins).count(),
        leads: 0,
        votes: member.state != MemberState::Removed
            && (cluster.metadata().replicas.contains_key(&node)
                || metadata.is_some_and(|location| location.node == node)),
        link: "none".to_owned(),
        reason: None,
        clock_ahead_ms: 0,
        new_store: None,
    }
}

fn link_state(report: &PeerLinkReport) -> (&'static str, Option<String>) {
    if let PeerState::Refused(why) = &report.state {
        ("refused", Some(why.clone()))
    } else if report.state == PeerState::Connected {
        ("connected", None)
    } else if report.state == PeerState::Suspected {
        ("suspected", report.connection.clone())
    } else {
        ("connecting", report.connection.clone())
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{ClusterCommand, cluster_id};
    use millpond_core::id::{ClusterVersion, DataDirId, RaftIndex, ReplicaId, ShardMapEpoch};
    use millpond_core::placement::{MoveReason, plan_initial};

    use super::*;

    /// Nodes 1 to 3 hold both shards, 4 is new, and shard 0 moves from 1 to 4.
    fn cluster() -> ClusterState {
        let data_dirs: BTreeMap<NodeId, DataDirId> = (1..=3).map(|n| (NodeId(n), DataDirId(u128::from(n)))).collect();
        let member = |(node, data_dir): (&NodeId, &DataDirId)| {
            (*node, ClusterMember::new(*data_dir, format!("node-{node}:1"), String::new()))
        };
        let form = ClusterCommand::Form {
            cluster: cluster_id(&data_dirs),
            members: data_dirs.iter().map(member).collect(),
            highest_replica: ReplicaId(3),
        };
        let mut cluster = ClusterState::default();
        let mut apply = |command: ClusterCommand| {
            let index = RaftIndex(cluster.applied().0 + 1);
            let applied = cluster.apply(index, &command.encode()).unwrap();
            assert!(!matches!(applied, millpond_core::cluster::ClusterCommandOutcome::Refused { .. }), "{applied:?}");
            cluster.clone()
        };
        let formed = apply(form);
        let map = plan_initial(&data_dirs.keys().copied().collect(), 2, 3, &mut formed.replica_ids());
        apply(ClusterCommand::PlaceShards { map });
        let (address, zone) = ("node-4:1".to_owned(), "b".to_owned());
        apply(ClusterCommand::AddNode { node: NodeId(4), store: DataDirId(4), address, zone });
        let (add, remove) = (Some(NodeId(4)), Some(NodeId(1)));
        let why = MoveReason::Requested;
        apply(ClusterCommand::BeginMove { shard: ShardId(0), add, remove, why, expects: ShardMapEpoch(1) })
    }

    fn report_of(cluster: &ClusterState, node: u64) -> MemberReport {
        member_report(cluster, NodeId(node), &cluster.members()[&NodeId(node)])
    }

    fn report(node: u64) -> MemberReport {
        report_of(&cluster(), node)
    }

    /// Returns the test cluster of `cluster()` after node 1 has lost its disk.
    fn lost_first() -> ClusterState {
        let mut cluster = cluster();
        let replace = ClusterCommand::ReplaceStore { node: NodeId(1), store: DataDirId(9) };
        cluster.apply(RaftIndex(cluster.applied().0 + 1), &replace.encode()).unwrap();
        cluster
    }

    #[test]
    fn an_upgrade_report_lists_blocking_nodes_and_then_the_finish_command() {
        let mut cluster = lost_first();
        let mut cluster_versions: BTreeMap<NodeId, ClusterVersion> =
            (1..=3).map(|node| (NodeId(node), ClusterVersion::NEWEST)).collect();
        cluster_versions.insert(NodeId(2), ClusterVersion::FIRST);
        let next_step = |cluster: &ClusterState, cluster_versions: &BTreeMap<NodeId, ClusterVersion>| {
            upgrade_report(&cluster.upgrade_status(cluster_versions)).unfinished()
        };
        let waits = "cluster version 1 of 11: node 2 runs an older build, node 4 is not connected";
        assert_eq!(next_step(&cluster, &cluster_versions).as_deref(), Some(waits));
        cluster_versions.extend([(NodeId(2), ClusterVersion::NEWEST), (NodeId(4), ClusterVersion::NEWEST)]);
        assert!(next_step(&cluster, &cluster_versions).unwrap().contains("`millpond upgrade finish`"));
        let raise = ClusterCommand::RaiseLevel { level: ClusterVersion::NEWEST };
        cluster.apply(RaftIndex(cluster.applied().0 + 1), &raise.encode()).unwrap();
        assert_eq!(next_step(&cluster, &cluster_versions), None);
    }

    #[test]
    fn a_member_report_counts_placed_joining_and_lost_replicas() {
        let (first, fourth) = (report(1), report(4));
        assert_eq!((first.replicas, first.joining, first.votes), (2, 0, true));
        assert_eq!((fourth.replicas, fourth.joining, fourth.votes), (0, 1, false));
        assert_eq!((fourth.state.to_string().as_str(), fourth.zone.as_str()), ("active", "b"));
        assert_eq!((first.lost, report_of(&lost_first(), 1).lost, report_of(&lost_first(), 1).replicas), (0, 2, 0));
        assert!(!first.is_empty() && !fourth.is_empty());
        assert!(MemberReport { joining: 0, ..fourth }.is_empty());
    }
}
