//! The `placer` actor: decides where replicas and leaders should be.
//!
//! On the leader of the metadata group, it places the shards of a new cluster, opens added shards, and plans and drives replica moves. On every
//! node, it transfers leadership until leaders are balanced. On a node that is sick or shutting down, the replicas hand over themselves.
//!
//! Parent: `node`. It receives its own ticks, reports requested from other nodes, and requests for the plan. It reads the shared node
//! state, proposes commands to the local metadata replica, and asks local replicas to transfer leadership. The decision logic is in
//! `placement` and `cluster`. After a restart or a leader change, it starts without reports and resets the timers of unreachable nodes.

mod family_bytes;
pub mod plan;
pub mod report;
pub mod service;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millpond_core::cluster::{ClusterCommand, ClusterCommandError, ClusterState};
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId, ShardMapEpoch};
use millpond_core::limits;
use millpond_core::link::RpcFault;
use millpond_core::placement::{MemberState, ReplicaLocation, ReplicaMove, plan_initial, plan_leaders};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::plan::{MovePlan, MovePlanner, live_nodes};
use self::report::NodeReport;
use super::propose::propose_and_forget;
use crate::context::NodeContext;
use crate::context::messages::ReplicaMessage;
use crate::peers::links::{PeerState, RpcMethod, RpcResponder};
use crate::runtime::supervision::{Actor, ActorError, ROOT, SelfRef};

#[derive(Debug)]
pub enum PlacerMessage {
    Tick,
    /// A node's response to a request for its disk space and the state of the Raft groups that it leads.
    Report(NodeId, NodeReport),
    /// A request for the running and proposed replica moves.
    GetPlan(MovePlanReply),
}

/// While no replica move is in progress, the placer actor acts only once per this many ticks.
const IDLE_TICK_INTERVAL: u32 = (limits::PLACER_TICK.as_millis() / limits::PLACER_TICK_MOVING.as_millis()) as u32;

/// The number of ticks between two requests for the sizes of shard families.
const FAMILY_BYTES_TICKS: u32 = (limits::FAMILY_BYTES_POLL.as_millis() / limits::PLACER_TICK_MOVING.as_millis()) as u32;

/// The reply channel of a request for the replica move plan. Dropping it signals that there is no plan.
#[derive(Debug)]
pub enum MovePlanReply {
    /// The requester is a task on this node.
    Local(oneshot::Sender<MovePlan>),
    Peer(RpcResponder),
}

impl MovePlanReply {
    fn send(self, plan: Option<MovePlan>) {
        match (self, plan) {
            // The requester may have timed out.
            (Self::Local(reply), Some(plan)) => drop(reply.send(plan)),
            (Self::Local(_), None) => {}
            (Self::Peer(answer), Some(plan)) => {
                answer.send(Ok(rmp_serde::to_vec(&plan).expect("serializing plain data cannot fail").into()));
            }
            (Self::Peer(answer), None) => {
                let why = b"this node is not the leader of the metadata group";
                answer.send(Err(RpcFault::application(Bytes::from_static(why))));
            }
        }
    }
}

/// The error message for when the plan of replica moves cannot be fetched.
pub const NO_PLAN: &str = "cannot get the move plan from the leader of the metadata group; try again";

/// Fetches the running and proposed replica moves from the leader of the metadata group. Returns `None` if the leader is unknown or does
/// not respond.
pub async fn plan(context: &NodeContext) -> Option<MovePlan> {
    let leader = context.state.shards().leader(ShardId::METADATA)?;
    if leader == context.env.node {
        let (reply, plan) = oneshot::channel();
        context.tree.register("placer", Some(ROOT)).cast(PlacerMessage::GetPlan(MovePlanReply::Local(reply))).ok()?;
        return plan.await.ok();
    }
    let request = context.links.call(leader, RpcMethod::Plan, Bytes::new(), limits::PLACER_TICK).await;
    rmp_serde::from_slice(&request.ok()?).ok()
}

/// The actor that assigns shard replicas to nodes, plans replica moves and balances leaders.
#[derive(Debug)]
pub struct ReplicaPlacer {
    myself: SelfRef<PlacerMessage>,
    context: NodeContext,
    /// The latest status report of each node and the time it arrived. Empty unless this node leads the metadata group.
    reports: BTreeMap<NodeId, (Instant, NodeReport)>,
    /// The time since which each node has been unreachable.
    unreachable_since: BTreeMap<NodeId, Instant>,
    ticks: u32,
}

impl Actor for ReplicaPlacer {
    type Message = PlacerMessage;
    type Arguments = NodeContext;

    async fn pre_start(myself: &SelfRef<PlacerMessage>, context: NodeContext) -> Result<Self, ActorError> {
        drop(myself.cast_every(limits::PLACER_TICK_MOVING, || PlacerMessage::Tick));
        Ok(Self {
            myself: myself.clone(),
            context,
            reports: BTreeMap::new(),
            unreachable_since: BTreeMap::new(),
            ticks: 0,
        })
    }

    async fn handle(&mut self, _: &SelfRef<PlacerMessage>, message: PlacerMessage) -> Result<(), ActorError> {
        match message {
            PlacerMessage::Tick => self.tick(),
            PlacerMessage::Report(node, report) => self.on_report(node, report),
            PlacerMessage::GetPlan(reply) => reply.send(self.plan()),
        }
        Ok(())
    }
}

impl ReplicaPlacer {
    fn tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        if self.ticks.is_multiple_of(FAMILY_BYTES_TICKS) {
            family_bytes::refresh(&self.myself, &self.context);
        }
        let cluster = self.context.state.cluster().current();
        if self.ticks.is_multiple_of(IDLE_TICK_INTERVAL) {
            balance_leaders(&self.context);
        } else if cluster.moves().is_empty() {
            return;
        }
        if !self.is_planner(&cluster) {
            self.reports.clear();
            self.unreachable_since.clear();
            return;
        }
        if !cluster.is_placed() {
            propose_and_forget(&self.context, initial_placement_command(&self.context, &cluster));
            return;
        }
        self.update_liveness(&cluster);
        let rebalance = self.context.config().cluster.rebalance;
        propose_and_forget(
            &self.context,
            self.with_planner(&cluster, |facts| [facts.advance_commands(), facts.begin_commands(rebalance)].concat()),
        );
        self.open_added_shards(&cluster);
        self.publish_moves(&cluster);
        self.request_reports();
    }

    /// Stores a node's status report and advances the running replica moves without waiting for the next tick.
    fn on_report(&mut self, node: NodeId, report: NodeReport) {
        let cluster = self.context.state.cluster().current();
        if self.is_planner(&cluster) {
            self.reports.insert(node, (Instant::now(), report));
            propose_and_forget(&self.context, self.with_planner(&cluster, |facts| facts.advance_commands()));
        }
    }

    fn open_added_shards(&self, cluster: &ClusterState) {
        let stored =
            self.reports.iter().filter_map(|(node, (_, report))| Some((*node, report.stored_shards?))).collect();
        let led = self.reports.values().flat_map(|(_, report)| &report.led).map(|led| led.shard).collect();
        propose_and_forget(&self.context, cluster.open_shards_command(&stored, &led));
    }

    /// Returns whether the cluster is formed and this node leads the metadata group.
    fn is_planner(&self, cluster: &ClusterState) -> bool {
        let metadata = self.context.state.shards().status(ShardId::METADATA);
        cluster.id().is_some() && metadata.is_some_and(|status| status.role == RaftRole::Leader)
    }

    /// Refreshes this node's status report, expires old reports of other nodes and tracks since when nodes have been unreachable.
    fn update_liveness(&mut self, cluster: &ClusterState) {
        let (now, node) = (Instant::now(), self.context.env.node);
        self.reports.insert(node, (now, NodeReport::of(&self.context)));
        self.reports.retain(|_, (received, _)| now.duration_since(*received) < limits::NODE_REPORT_TTL);
        let connected = self.context.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected);
        // A node whose disk stays stalled is replaced like a dead one.
        let works = |peer: &NodeId| !self.context.state.health().with(|health| health.is_stalled(*peer));
        let connected = connected.map(|peer| peer.node).filter(works).chain([node]);
        let here = live_nodes(connected, self.reports.values().map(|(_, report)| report));
        self.unreachable_since.retain(|node, _| !here.contains(node) && cluster.members().contains_key(node));
        let present = cluster.members().iter().filter(|(_, member)| member.state != MemberState::Removed);
        for (node, _) in present.filter(|(node, _)| !here.contains(*node)) {
            self.unreachable_since.entry(*node).or_insert(now);
        }
    }

    fn with_planner<T>(&self, cluster: &ClusterState, f: impl FnOnce(&MovePlanner<'_>) -> T) -> T {
        let now = Instant::now();
        let reports = self.reports.iter().map(|(node, (_, report))| (*node, report)).collect();
        let gone = self.unreachable_since.iter().map(|(node, since)| (*node, now.duration_since(*since))).collect();
        let grace = self.context.config().cluster.rehome_after.0;
        f(&MovePlanner { cluster, reports: &reports, unreachable_for: &gone, grace })
    }

    /// Requests a status report from every connected node.
    fn request_reports(&self) {
        for peer in self.context.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected) {
            let (node, myself) = (peer.node, self.myself.clone());
            let call = self.context.links.call(node, RpcMethod::Report, Bytes::new(), limits::PLACER_TICK);
            self.myself.spawn(async move {
                // If the node does not respond, the next tick retries.
                if let Some(report) = call.await.ok().and_then(|bytes| NodeReport::decode(&bytes)) {
                    let _ = myself.cast(PlacerMessage::Report(node, report));
                }
            });
        }
    }

    fn plan(&self) -> Option<MovePlan> {
        let cluster = self.context.state.cluster().current();
        let plans = self.is_planner(&cluster);
        let epoch = cluster.shards().epoch;
        let plan =
            |facts: &MovePlanner<'_>| MovePlan { stages: facts.stages(), wishes: facts.proposed_moves(true), epoch };
        plans.then(|| self.with_planner(&cluster, plan))
    }

    /// Shows the running replica moves in this actor's entry in the supervision tree.
    fn publish_moves(&self, cluster: &ClusterState) {
        let stages = self.with_planner(cluster, |facts| facts.stages());
        let nodes = |locations: &mut dyn Iterator<Item = ReplicaLocation>| {
            let nodes: Vec<String> = locations.map(|slot| slot.node.to_string()).collect();
            if nodes.is_empty() { "none".to_owned() } else { nodes.join(" and ") }
        };
        let descriptions = cluster.moves().values().map(|active_move| {
            let ReplicaMove { id, shard, add, why, .. } = active_move;
            let stage = stages.get(id).map_or_else(String::new, ToString::to_string);
            let (from, to) = (nodes(&mut active_move.leaving()), nodes(&mut add.iter().copied()));
            format!("{shard} from {from} to {to} ({why}): {stage}")
        });
        let descriptions: Vec<String> = descriptions.collect();
        self.myself.detail("moves", if descriptions.is_empty() { "none".to_owned() } else { descriptions.join("; ") });
    }
}

/// Returns the command that grows the cluster to `total` shards, or why that is not possible now.
pub fn add_shards_command(context: &NodeContext, total: u32) -> Result<ClusterCommand, ClusterCommandError> {
    let connected = context.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected);
    let connected = connected.map(|peer| peer.node).chain([context.env.node]).collect();
    let cluster = context.state.cluster().current();
    cluster.add_shards_command(total, &connected)
}

/// Returns the command that places the shards of a new cluster. It is rejected if a shard map already exists.
fn initial_placement_command(context: &NodeContext, cluster: &ClusterState) -> Option<ClusterCommand> {
    let settings = &context.config().cluster;
    // A node may have joined or started draining before the first placement.
    let active = cluster.members().iter().filter(|(_, member)| member.state == MemberState::Active);
    let nodes: BTreeSet<NodeId> = active.map(|(node, _)| *node).collect();
    if nodes.is_empty() {
        return None;
    }
    let replication_factor = usize::try_from(settings.replication).expect("the replication factor fits in usize");
    let mut map = plan_initial(&nodes, settings.shards, replication_factor, &mut cluster.replica_ids());
    map.epoch = ShardMapEpoch(cluster.shards().epoch.0 + 1);
    Some(ClusterCommand::PlaceShards { map })
}

/// Transfers the leaderships that exceed this node's share to healthy nodes.
fn balance_leaders(context: &NodeContext) {
    let node = context.env.node;
    if !context.state.health().is_healthy(node) {
        return;
    }
    let cluster = context.state.cluster().current();
    let connected = context.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected);
    let peers = connected.map(|peer| peer.node).filter(|peer| context.state.health().is_healthy(*peer));
    let alive: BTreeSet<NodeId> = peers.chain([node]).collect();
    let statuses = context.state.shards().statuses().into_iter();
    let observed = statuses.filter_map(|status| Some((status.shard, status.leader?))).collect();
    let transfers = plan_leaders(&cluster.shards_without_leaving(), &observed, &alive, &cluster.draining()).into_iter();
    for transfer in transfers.filter(|transfer| transfer.from == node) {
        if let Some(replica) = context.state.shards().replica(transfer.shard) {
            let _ = replica.cast(ReplicaMessage::TransferLeadership(transfer.to));
        }
    }
}
