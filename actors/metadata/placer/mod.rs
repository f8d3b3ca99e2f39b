//! The `placer` actor: decides where replicas and leaders should be.
//!
//! On the leader of the metadata group, it places the shards of a new cluster, plans replica moves and drives them to completion. On every
//! node, it transfers leadership until leaders are balanced. A node that has a full disk or is shutting down transfers all its leaderships.
//!
//! Parent: `node`. It receives its own ticks, reports requested from other nodes, and requests for the plan. It reads the shared node
//! state, proposes commands to the local metadata replica, and asks local replicas to transfer leadership. The decision logic is in
//! `placement` and `cluster`. After a restart or a leader change, it starts without reports and resets the timers of unreachable nodes.

pub mod plan;
pub mod report;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millpond::cluster::{Cluster, Command};
use millpond::consensus::Role;
use millpond::id::{Epoch, NodeId, ShardId};
use millpond::limits;
use millpond::link::Fault;
use millpond::placement::{MemberState, Move, Seat, plan_initial, plan_leaders};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::plan::{Facts, Plan, alive};
use self::report::NodeReport;
use crate::board::Follower;
use crate::links::{Answer, Method, PeerState};
use crate::messages::ReplicaMessage;
use crate::messages::append::AppendReply;
use crate::site::Site;
use crate::supervision::{Actor, ActorError, Own, ROOT};

#[derive(Debug)]
pub enum PlacerMessage {
    Tick,
    /// A node's response to a report request.
    Reported(NodeId, NodeReport),
    /// A request for the current plan.
    Asked(PlanReply),
}

/// While no move is in progress, the placer acts only once per this many ticks.
const TICKS_AT_REST: u32 = (limits::PLACER_TICK.as_millis() / limits::PLACER_TICK_MOVING.as_millis()) as u32;

/// The reply channel of a plan request. Dropping it signals that there is no plan.
#[derive(Debug)]
pub enum PlanReply {
    /// A task on this node.
    Here(oneshot::Sender<Plan>),
    Peer(Answer),
}

impl PlanReply {
    fn send(self, plan: Option<Plan>) {
        match (self, plan) {
            // The requester may have timed out.
            (Self::Here(reply), Some(plan)) => drop(reply.send(plan)),
            (Self::Here(_), None) => {}
            (Self::Peer(answer), Some(plan)) => {
                answer.send(Ok(rmp_serde::to_vec(&plan).expect("serializing plain data cannot fail").into()));
            }
            (Self::Peer(answer), None) => {
                let why = b"this node is not the leader of the metadata group";
                answer.send(Err(Fault::application(Bytes::from_static(why))));
            }
        }
    }
}

/// The error message for an unavailable plan.
pub const NO_PLAN: &str = "cannot get the move plan from the leader of the metadata group; try again";

/// Fetches the running and proposed moves from the leader of the metadata group. Returns `None` if the leader is unknown or does not
/// respond.
pub async fn plan(site: &Site) -> Option<Plan> {
    let leader = site.board.shards().leader(ShardId::METADATA)?;
    if leader == site.env.node {
        let (reply, plan) = oneshot::channel();
        site.tree.seat("placer", Some(ROOT)).cast(PlacerMessage::Asked(PlanReply::Here(reply))).ok()?;
        return plan.await.ok();
    }
    let asked = site.links.call(leader, Method::Plan, Bytes::new(), limits::PLACER_TICK).await;
    rmp_serde::from_slice(&asked.ok()?).ok()
}

/// Places shards, plans moves and balances leaders.
#[derive(Debug)]
pub struct Placer;

#[derive(Debug)]
pub struct PlacerState {
    myself: Own<PlacerMessage>,
    site: Site,
    /// The latest report of each node and the time it arrived. Empty unless this node is the planner.
    reports: BTreeMap<NodeId, (Instant, NodeReport)>,
    /// The time since which each node has been unreachable.
    gone: BTreeMap<NodeId, Instant>,
    ticks: u32,
}

impl Actor for Placer {
    type Message = PlacerMessage;
    type Arguments = Site;
    type State = PlacerState;

    async fn pre_start(&self, myself: &Own<PlacerMessage>, site: Site) -> Result<PlacerState, ActorError> {
        drop(myself.cast_every(limits::PLACER_TICK_MOVING, || PlacerMessage::Tick));
        Ok(PlacerState { myself: myself.clone(), site, reports: BTreeMap::new(), gone: BTreeMap::new(), ticks: 0 })
    }

    async fn handle(
        &self,
        _: &Own<PlacerMessage>,
        message: PlacerMessage,
        state: &mut PlacerState,
    ) -> Result<(), ActorError> {
        match message {
            PlacerMessage::Tick => state.tick(),
            PlacerMessage::Reported(node, report) => state.reported(node, report),
            PlacerMessage::Asked(reply) => reply.send(state.plan()),
        }
        Ok(())
    }
}

impl PlacerState {
    fn tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        let cluster = self.site.board.cluster().borrow().clone();
        if self.ticks.is_multiple_of(TICKS_AT_REST) {
            spread_leaders(&self.site);
        } else if cluster.moves().is_empty() {
            return;
        }
        if !self.plans(&cluster) {
            self.reports.clear();
            self.gone.clear();
            return;
        }
        if cluster.shards().shards.is_empty() {
            if let Some(command) = first_map(&self.site, &cluster) {
                self.propose(&command);
            }
            return;
        }
        self.look(&cluster);
        let rebalance = self.site.config.cluster.rebalance;
        self.propose_all(self.on_facts(&cluster, |facts| [facts.tend(), facts.begin(rebalance)].concat()));
        self.show(&cluster);
        self.ask();
    }

    /// Stores a report and advances the running moves without waiting for the next tick.
    fn reported(&mut self, node: NodeId, report: NodeReport) {
        let cluster = self.site.board.cluster().borrow().clone();
        if self.plans(&cluster) {
            self.reports.insert(node, (Instant::now(), report));
            self.propose_all(self.on_facts(&cluster, |facts| facts.tend()));
        }
    }

    fn propose_all(&self, commands: Vec<Command>) {
        for command in commands {
            self.propose(&command);
        }
    }

    /// Returns whether the cluster is formed and this node leads the metadata group.
    fn plans(&self, cluster: &Cluster) -> bool {
        let metadata = self.site.board.shards().status(ShardId::METADATA);
        cluster.identity().is_some() && metadata.is_some_and(|standing| standing.role == Role::Leader)
    }

    /// Refreshes the local report, expires old reports and tracks since when nodes have been unreachable.
    fn look(&mut self, cluster: &Cluster) {
        let (now, node) = (Instant::now(), self.site.env.node);
        self.reports.insert(node, (now, NodeReport::of(&self.site)));
        self.reports.retain(|_, (heard, _)| now.duration_since(*heard) < limits::NODE_REPORT_LIFE);
        let connected = self.site.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected);
        let connected = connected.map(|peer| peer.node).chain([node]);
        let here = alive(connected, self.reports.values().map(|(_, report)| report));
        self.gone.retain(|node, _| !here.contains(node) && cluster.members().contains_key(node));
        let present = cluster.members().iter().filter(|(_, member)| member.state != MemberState::Removed);
        for (node, _) in present.filter(|(node, _)| !here.contains(*node)) {
            self.gone.entry(*node).or_insert(now);
        }
    }

    fn on_facts<T>(&self, cluster: &Cluster, say: impl FnOnce(&Facts<'_>) -> T) -> T {
        let now = Instant::now();
        let reports = self.reports.iter().map(|(node, (_, report))| (*node, report)).collect();
        let gone = self.gone.iter().map(|(node, since)| (*node, now.duration_since(*since))).collect();
        let grace = self.site.config.cluster.rehome_after.0;
        say(&Facts { cluster, reports: &reports, gone: &gone, grace })
    }

    /// Requests a report from every connected node.
    fn ask(&self) {
        for peer in self.site.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected) {
            let (node, myself) = (peer.node, self.myself.clone());
            let call = self.site.links.call(node, Method::Report, Bytes::new(), limits::PLACER_TICK);
            tokio::spawn(async move {
                // If the node does not respond, the next tick retries.
                if let Some(report) = call.await.ok().and_then(|bytes| NodeReport::decode(&bytes)) {
                    let _ = myself.cast(PlacerMessage::Reported(node, report));
                }
            });
        }
    }

    fn plan(&self) -> Option<Plan> {
        let cluster = self.site.board.cluster().borrow().clone();
        let plans = self.plans(&cluster);
        let epoch = cluster.shards().epoch;
        let plan = |facts: &Facts<'_>| Plan { stages: facts.stages(), wishes: facts.wishes(true), epoch };
        plans.then(|| self.on_facts(&cluster, plan))
    }

    /// Publishes the running moves in the actor tree.
    fn show(&self, cluster: &Cluster) {
        let stages = self.on_facts(cluster, |facts| facts.stages());
        let nodes = |seats: &mut dyn Iterator<Item = Seat>| {
            let nodes: Vec<String> = seats.map(|seat| seat.node.to_string()).collect();
            if nodes.is_empty() { "none".to_owned() } else { nodes.join(" and ") }
        };
        let words = cluster.moves().values().map(|under_way| {
            let Move { id, shard, add, why, .. } = under_way;
            let stage = stages.get(id).map_or_else(String::new, ToString::to_string);
            let (from, to) = (nodes(&mut under_way.leaving()), nodes(&mut add.iter().copied()));
            format!("{shard} from {from} to {to} ({why}): {stage}")
        });
        let words: Vec<String> = words.collect();
        self.myself.detail("moves", if words.is_empty() { "none".to_owned() } else { words.join("; ") });
    }

    /// Proposes without waiting for the result. If the proposal is dropped, the next tick retries. Duplicates are safe, because each
    /// command is validated when it is applied.
    fn propose(&self, command: &Command) {
        if let Some(replica) = self.site.board.shards().replica(ShardId::METADATA) {
            let (payload, reply) = (command.encode().into(), AppendReply::nobody());
            let _ = replica.cast(ReplicaMessage::Append { payload, reply });
        }
    }
}

/// Returns the command that places the shards of a new cluster. It is rejected if a shard map already exists.
fn first_map(site: &Site, cluster: &Cluster) -> Option<Command> {
    let settings = &site.config.cluster;
    // A node may have joined or started draining before the first placement.
    let active = cluster.members().iter().filter(|(_, member)| member.state == MemberState::Active);
    let nodes: BTreeSet<NodeId> = active.map(|(node, _)| *node).collect();
    if nodes.is_empty() {
        return None;
    }
    let copies = usize::try_from(settings.replication).expect("the replication factor fits in usize");
    let mut map = plan_initial(&nodes, settings.shards, copies, &mut cluster.replica_ids());
    map.epoch = Epoch(cluster.shards().epoch.0 + 1);
    Some(Command::PlaceShards { map })
}

/// Transfers the leaderships that exceed this node's share, or all of them if the node is not eligible to lead.
fn spread_leaders(site: &Site) {
    let node = site.env.node;
    if !site.board.may_lead() {
        leave_leadership(site);
        return;
    }
    let cluster = site.board.cluster().borrow().clone();
    let connected = site.links.peers().into_iter().filter(|peer| peer.state == PeerState::Connected);
    let peers = connected.map(|peer| peer.node).filter(|peer| site.board.peers().may_lead(*peer));
    let alive: BTreeSet<NodeId> = peers.chain([node]).collect();
    let standings = site.board.shards().statuses().into_iter();
    let observed = standings.filter_map(|standing| Some((standing.shard, standing.leader?))).collect();
    let transfers = plan_leaders(&cluster.staying(), &observed, &alive, &cluster.draining()).into_iter();
    for transfer in transfers.filter(|transfer| transfer.from == node) {
        if let Some(replica) = site.board.shards().replica(transfer.shard) {
            let _ = replica.cast(ReplicaMessage::Transfer(transfer.to));
        }
    }
}

/// Asks every local leader to transfer leadership to its most up-to-date eligible follower. Returns whether this node still leads any group
/// that has followers.
pub fn leave_leadership(site: &Site) -> bool {
    let standings = site.board.shards().statuses().into_iter().chain(site.board.shards().status(ShardId::METADATA));
    let led = standings.filter(|standing| standing.role == Role::Leader && !standing.followers.is_empty());
    led.fold(false, |_, standing| {
        let able = |follower: &&Follower| {
            follower.active
                && !follower.learner
                && !follower.needs_snapshot
                && site.board.peers().may_lead(follower.node)
        };
        let to = standing.followers.iter().filter(able).max_by_key(|follower| follower.matched);
        if let (Some(to), Some(replica)) = (to, site.board.shards().replica(standing.shard)) {
            let _ = replica.cast(ReplicaMessage::Transfer(to.node));
        }
        true
    })
}
