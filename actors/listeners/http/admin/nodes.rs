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
use millpond::cluster::{Cluster, Member, Upgrade};
use millpond::id::{NodeId, ReplicaId, ShardId};
use millpond::placement::{MemberState, Move, Wish};
use millpond_api::moves::{CopyKind, MoveReport, Stage, WishReport};
use millpond_api::nodes::{ClusterReport, MemberReport, NodeReport, UpgradeReport};
use tokio::sync::watch;

use crate::links::{PeerReport, PeerState};
use crate::listeners::error::RequestError;
use crate::listeners::http::common::response::json;
use crate::listeners::http::common::urls::node_url;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes};
use crate::live::peers;
use crate::metadata::placer;
use crate::metadata::{self, Greeting};
use crate::site::Site;

#[derive(Clone, Debug)]
struct NodesState {
    site: Site,
    greeting: watch::Receiver<Arc<Greeting>>,
}

pub fn routes(site: Site, greeting: watch::Receiver<Arc<Greeting>>) -> Routes {
    Routes::builder(RouteClass::Admin, NodesState { site, greeting })
        .get("/livez", RequiredAccess::Public, alive)
        .get("/api/v1/node", RequiredAccess::OPERATE, node)
        .get("/api/v1/nodes", RequiredAccess::OPERATE, nodes)
        .get("/api/v1/rebalance", RequiredAccess::OPERATE, rebalance)
        .build()
}

async fn alive(state: NodesState, request: Request) -> Response {
    let query = request.uri().query();
    if query.is_some_and(|query| query.split('&').any(|pair| pair == "format=json")) {
        return json(StatusCode::OK, &node_report(&state).membership());
    }
    "ok\n".into_response()
}

async fn node(state: NodesState, _: Request) -> Response {
    json(StatusCode::OK, &node_report(&state))
}

fn node_report(NodesState { site, greeting }: &NodesState) -> NodeReport {
    let greeting = greeting.borrow().clone();
    let (id, config) = (site.env.node, &site.config);
    let member = config.cluster.node(id);
    let waits = greeting.waits();
    let phase = match (greeting.cluster(), waits) {
        (Some(_), _) => "member",
        (None, Some(waits)) if waits.outside => "outside",
        (None, _) => "forming",
    };
    let cluster = site.board.cluster().borrow().clone();
    let known = cluster.members().get(&id).filter(|member| member.store == site.store);
    NodeReport {
        node: id,
        name: config.node.name.to_string(),
        version: site.build.version.clone(),
        store: site.store.to_string(),
        boot: site.env.boot,
        address: member.map_or_else(String::new, |member| member.peer.to_string()),
        http: metadata::http(site),
        zone: member.and_then(|member| member.zone.as_ref()).map_or_else(String::new, ToString::to_string),
        cluster: greeting.cluster().map(|cluster| cluster.to_string()),
        phase: phase.to_owned(),
        waits: waits.map(|waits| waits.why.clone()),
        state: known.map(|member| member.state.to_string()),
    }
}

async fn rebalance(NodesState { site, .. }: NodesState, _: Request) -> Response {
    let Some(plan) = placer::plan(&site).await else {
        return RequestError::new(StatusCode::SERVICE_UNAVAILABLE, placer::NO_PLAN).into_response();
    };
    let report = |wish: Wish| WishReport {
        shard: wish.shard.to_string(),
        from: wish.remove,
        to: wish.add,
        why: wish.why.to_string(),
    };
    json(StatusCode::OK, &plan.wishes.into_iter().map(report).collect::<Vec<_>>())
}

async fn nodes(NodesState { site, .. }: NodesState, _: Request) -> Response {
    json(StatusCode::OK, &cluster_report(&site).await)
}

/// Returns the cluster as this node sees it.
pub(super) async fn cluster_report(site: &Site) -> ClusterReport {
    let cluster = site.board.cluster().borrow().clone();
    let links: BTreeMap<NodeId, PeerReport> = site.links.peers().into_iter().map(|peer| (peer.node, peer)).collect();
    let leaders: Vec<NodeId> = (0..site.board.shards()).filter_map(|shard| site.board.leader(ShardId(shard))).collect();
    let ahead = site.board.clocks_ahead(site.env.clock.now());
    let report = |(&id, member): (&NodeId, &Member)| {
        let (link, reason) =
            if id == site.env.node { ("self", None) } else { links.get(&id).map_or(("none", None), link) };
        MemberReport {
            name: site.config.cluster.node(id).map(|member| member.name.to_string()),
            url: node_url(site, id),
            new_store: site.board.blank(id).filter(|store| *store != member.store).map(|store| store.to_string()),
            link: link.to_owned(),
            reason,
            clock_ahead_ms: ahead.get(&id).copied().unwrap_or_default() / 1_000_000,
            leads: leaders.iter().filter(|leader| **leader == id).count(),
            ..member_report(&cluster, id, member)
        }
    };
    // A node that is not a member does not know the cluster version.
    let upgrade = cluster.identity().map(|_| upgrade_report(&cluster.upgrade(&site.board.levels())));
    ClusterReport {
        seen_from: site.env.node,
        cluster: cluster.identity().map(|cluster| cluster.to_string()),
        epoch: cluster.shards().epoch.0,
        copies: cluster.copies(),
        nodes: cluster.members().iter().map(report).collect(),
        moves: move_reports(site, &cluster).await,
        upgrade: upgrade.unwrap_or_default(),
    }
}

pub(super) fn upgrade_report(upgrade: &Upgrade) -> UpgradeReport {
    let waits = upgrade.waits.iter().map(|(node, known)| match known {
        Some(_) => format!("node {node} runs an older build"),
        None => format!("node {node} is not connected"),
    });
    UpgradeReport { level: upgrade.level, newest: upgrade.newest, waits: waits.collect() }
}

/// Returns the moves in progress. The metadata group's leader reports their stages, and each target node reports its transferred bytes.
async fn move_reports(site: &Site, cluster: &Cluster) -> Vec<MoveReport> {
    if cluster.moves().is_empty() {
        return Vec::new();
    }
    let plan = &placer::plan(site).await.unwrap_or_default();
    let report = |under_way: Move| async move {
        let (shard, step) = (under_way.shard.to_string(), plan.stages.get(&under_way.id).cloned());
        let to = under_way.add.map(|seat| seat.node);
        let copies = match to.filter(|_| step == Some(Stage::Copying)) {
            Some(to) => peers::copies(site, to).await,
            None => Vec::new(),
        };
        let unknown = || "unknown: the leader of the metadata group did not report it".to_owned();
        MoveReport {
            id: under_way.id.0,
            from: under_way.remove.map(|seat| seat.node),
            to,
            why: under_way.why.to_string(),
            stage: step.as_ref().map_or_else(unknown, ToString::to_string),
            step,
            copy: copies.into_iter().find(|copy| copy.shard == shard && copy.kind == CopyKind::Snapshot),
            shard,
        }
    };
    join_all(cluster.moves().values().copied().map(report)).await
}

/// Returns the part of a node's report that comes from the replicated cluster state.
fn member_report(cluster: &Cluster, node: NodeId, member: &Member) -> MemberReport {
    let placed = cluster.shards().shards.iter().filter_map(|placement| placement.replicas.get(&node));
    let (lost, held): (Vec<ReplicaId>, Vec<ReplicaId>) =
        placed.copied().partition(|replica| cluster.lost().contains(replica));
    let joins =
        |under_way: &&Move| under_way.shard != ShardId::METADATA && under_way.add.is_some_and(|seat| seat.node == node);
    let metadata = cluster.moves().get(&ShardId::METADATA).and_then(|under_way| under_way.add);
    MemberReport {
        node,
        name: None,
        state: member.state.to_string(),
        zone: member.zone.clone(),
        address: member.address.clone(),
        url: None,
        store: member.store.to_string(),
        replicas: held.len(),
        lost: lost.len(),
        joining: cluster.moves().values().filter(joins).count(),
        leads: 0,
        votes: member.state != MemberState::Removed
            && (cluster.metadata().replicas.contains_key(&node) || metadata.is_some_and(|seat| seat.node == node)),
        link: "none".to_owned(),
        reason: None,
        clock_ahead_ms: 0,
        new_store: None,
    }
}

fn link(report: &PeerReport) -> (&'static str, Option<String>) {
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
    use millpond::cluster::{Command, cluster_id};
    use millpond::id::{Epoch, Index, Level, ReplicaId, StoreId};
    use millpond::placement::{MoveReason, plan_initial};

    use super::*;

    /// Nodes 1 to 3 hold both shards, 4 is new, and shard 0 moves from 1 to 4.
    fn cluster() -> Cluster {
        let stores: BTreeMap<NodeId, StoreId> = (1..=3).map(|n| (NodeId(n), StoreId(u128::from(n)))).collect();
        let member =
            |(node, store): (&NodeId, &StoreId)| (*node, Member::new(*store, format!("node-{node}:1"), String::new()));
        let form = Command::Form {
            cluster: cluster_id(&stores),
            members: stores.iter().map(member).collect(),
            highest_replica: ReplicaId(3),
        };
        let mut cluster = Cluster::default();
        let mut apply = |command: Command| {
            let index = Index(cluster.applied().0 + 1);
            let applied = cluster.apply(index, &command.encode()).unwrap();
            assert!(!matches!(applied, millpond::cluster::Applied::Refused { .. }), "{applied:?}");
            cluster.clone()
        };
        let formed = apply(form);
        let map = plan_initial(&stores.keys().copied().collect(), 2, 3, &mut formed.replica_ids());
        apply(Command::PlaceShards { map });
        let (address, zone) = ("node-4:1".to_owned(), "b".to_owned());
        apply(Command::AddNode { node: NodeId(4), store: StoreId(4), address, zone });
        let (add, remove) = (Some(NodeId(4)), Some(NodeId(1)));
        let why = MoveReason::Requested;
        apply(Command::BeginMove { shard: ShardId(0), add, remove, why, expects: Epoch(1) })
    }

    fn report_of(cluster: &Cluster, node: u64) -> MemberReport {
        member_report(cluster, NodeId(node), &cluster.members()[&NodeId(node)])
    }

    fn report(node: u64) -> MemberReport {
        report_of(&cluster(), node)
    }

    /// Returns the same cluster after node 1 has lost its disk.
    fn lost_first() -> Cluster {
        let mut cluster = cluster();
        let replace = Command::ReplaceStore { node: NodeId(1), store: StoreId(9) };
        cluster.apply(Index(cluster.applied().0 + 1), &replace.encode()).unwrap();
        cluster
    }

    #[test]
    fn an_upgrade_report_lists_blocking_nodes_and_then_the_finish_command() {
        let mut cluster = lost_first();
        let mut levels: BTreeMap<NodeId, Level> = (1..=3).map(|node| (NodeId(node), Level::NEWEST)).collect();
        levels.insert(NodeId(2), Level::FIRST);
        let said =
            |cluster: &Cluster, levels: &BTreeMap<NodeId, Level>| upgrade_report(&cluster.upgrade(levels)).unfinished();
        let waits = "cluster version 1 of 4: node 2 runs an older build, node 4 is not connected";
        assert_eq!(said(&cluster, &levels).as_deref(), Some(waits));
        levels.extend([(NodeId(2), Level::NEWEST), (NodeId(4), Level::NEWEST)]);
        assert!(said(&cluster, &levels).unwrap().contains("`millpond upgrade finish`"));
        let raise = Command::RaiseLevel { level: Level::NEWEST };
        cluster.apply(Index(cluster.applied().0 + 1), &raise.encode()).unwrap();
        assert_eq!(said(&cluster, &levels), None);
    }

    #[test]
    fn a_member_report_counts_placed_joining_and_lost_replicas() {
        let (first, fourth) = (report(1), report(4));
        assert_eq!((first.replicas, first.joining, first.votes), (2, 0, true));
        assert_eq!((fourth.replicas, fourth.joining, fourth.votes), (0, 1, false));
        assert_eq!((fourth.state.as_str(), fourth.zone.as_str()), ("active", "b"));
        assert_eq!((first.lost, report_of(&lost_first(), 1).lost, report_of(&lost_first(), 1).replicas), (0, 2, 0));
        assert!(!first.is_empty() && !fourth.is_empty());
        assert!(MemberReport { joining: 0, ..fourth }.is_empty());
    }
}
