//! Simulated operators. Each operation is retried on one node after another until it succeeds, is rejected or times out.
//!
//! The checks use the final cluster state instead of the responses, because an operation may be rejected, or succeed without the operator
//! getting a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use millpond::access::TenantLimits;
use millpond::class::Class;
use millpond::cluster::{Cluster, Command};
use millpond::consensus::Role;
use millpond::id::{Level, NodeId, ShardId};
use millpond::placement::{MemberState, MoveReason};
use millpond_actors::messages::ReplicaMessage;
use millpond_actors::messages::append::Governed;
use millpond_actors::metadata::govern::govern;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::access::Told;
use crate::case::{Case, Operation};
use crate::membership::{latest, state};
use crate::node::{Node, Up};
use crate::observe::Observed;
use crate::workload::CROWDED;

/// How long an operation is retried.
const PATIENCE: Duration = Duration::from_secs(20);
/// Delay between two attempts.
const AGAIN: Duration = Duration::from_millis(300);

/// Performs the operations of a case.
pub struct Operators {
    /// All nodes, with the spares last.
    pub nodes: Vec<Arc<Node>>,
    pub observed: Arc<Observed>,
    /// Whether an operator has asked to raise the cluster version.
    pub finishes: AtomicBool,
    pub told: Arc<Told>,
}

/// The result of one attempt at an operation.
enum Attempt {
    Done,
    /// Rejected permanently, with the reason.
    Refused(String),
    /// Failed temporarily, with the reason.
    Again(String),
}

/// Performs all operations of a case. Dropping the future abandons the unfinished ones.
pub async fn play(operators: Arc<Operators>, case: &Case) {
    let start = Instant::now();
    let mut under_way = JoinSet::new();
    for planned in case.operations.iter().copied() {
        let operators = Arc::clone(&operators);
        under_way.spawn(async move {
            sleep_until(start + Duration::from_millis(planned.at_ms)).await;
            operators.observed.trace.line(format_args!("operation: {:?}", planned.operation));
            operators.carry_out(planned.operation).await;
        });
    }
    while under_way.join_next().await.is_some() {}
}

impl Operators {
    async fn carry_out(&self, operation: Operation) {
        let deadline = Instant::now() + PATIENCE;
        for turn in 0.. {
            let (rare, told) = match self.attempt(operation, turn).await {
                Attempt::Done => ("operation done", String::new()),
                Attempt::Refused(why) => ("operation refused", why),
                Attempt::Again(_) if Instant::now() < deadline => {
                    sleep(AGAIN).await;
                    continue;
                }
                Attempt::Again(why) => ("operation given up", why),
            };
            self.observed.saw(rare);
            self.observed.trace.line(format_args!("{rare}: {operation:?} {told}"));
            if rare == "operation done" {
                self.saw(operation);
            }
            return;
        }
    }

    /// Increments the coverage counter for a successful operation, if it has one.
    fn saw(&self, operation: Operation) {
        if matches!(operation, Operation::ReplaceStore { .. }) {
            self.observed.saw("store replaced");
        } else if matches!(operation, Operation::Exchange { newer: false, .. }) {
            self.observed.saw("node went back to the build before");
        } else if matches!(operation, Operation::FinishUpgrade) {
            self.observed.saw("upgrade finished");
        }
    }

    async fn attempt(&self, operation: Operation, turn: usize) -> Attempt {
        let cluster = latest(&self.nodes);
        let command = match operation {
            Operation::Start { node } => return self.start(node),
            Operation::TransferLeader { shard, pick } => return self.transfer(&cluster, ShardId(shard), pick),
            Operation::Add { node } => self.add(node),
            Operation::ReplaceStore { node } => self.replace(&cluster, node),
            Operation::Remove { node } => self.remove(node),
            Operation::Move { shard, pick } => requested(&cluster, ShardId(shard), pick),
            Operation::Drain { node } => Ok(Command::DrainNode { node: NodeId(node) }),
            Operation::Undrain { node } => Ok(Command::UndrainNode { node: NodeId(node) }),
            Operation::SetReplication { copies } => self.set_replication(&cluster, copies),
            Operation::Exchange { node, newer } => return self.exchange(node, newer),
            Operation::FinishUpgrade => self.finish_upgrade(turn),
            Operation::CreateToken { token } => Ok(Told::create(token)),
            Operation::RevokeToken { token } => {
                self.told.revoke(token).ok_or_else(|| Attempt::Again("the token has not been created yet".to_owned()))
            }
            Operation::LimitTenant { rate } => Ok(Told::limit(rate)),
            Operation::LimitStreams { streams } => {
                let limits = TenantLimits { streams: Some(streams), ..TenantLimits::default() };
                Ok(Command::SetTenant { tenant: CROWDED.to_owned(), limits: Some(limits) })
            }
        };
        match command {
            // The HTTP routes make the same check, because a node on the previous build would not understand the command.
            Ok(command) if command.needs() > cluster.level() && !matches!(command, Command::RaiseLevel { .. }) => {
                Attempt::Again("the upgrade is not finished".to_owned())
            }
            Ok(command) => {
                let attempt = self.govern(turn, command.clone()).await;
                // `Told` would mistake a stream limit for the rate limit that it checks.
                if matches!(attempt, Attempt::Done) && !matches!(operation, Operation::LimitStreams { .. }) {
                    self.told.done(&command);
                }
                attempt
            }
            Err(not) => not,
        }
    }

    fn node(&self, id: u64) -> Result<&Arc<Node>, Attempt> {
        let node = self.nodes.iter().find(|node| node.id == NodeId(id));
        node.ok_or_else(|| Attempt::Refused(format!("there is no node {id}")))
    }

    fn start(&self, node: u64) -> Attempt {
        match self.node(node) {
            Ok(node) if node.switch_on() => Attempt::Done,
            Ok(_) => Attempt::Refused("the node is already started".to_owned()),
            Err(not) => not,
        }
    }

    fn exchange(&self, id: u64, newer: bool) -> Attempt {
        if !newer && self.finishes.load(Ordering::Relaxed) {
            return Attempt::Refused("the upgrade is being finished".to_owned());
        }
        match self.node(id) {
            Ok(node) => {
                node.exchange(newer);
                Attempt::Done
            }
            Err(not) => not,
        }
    }

    /// Decides from the view of the selected node, as the HTTP route does. Waits until that node knows of every downgraded node.
    fn finish_upgrade(&self, turn: usize) -> Result<Command, Attempt> {
        let again = |why: &str| Attempt::Again(why.to_owned());
        let ups: Vec<Up> = self.nodes.iter().filter_map(|node| node.up()).filter(belongs).collect();
        let up = ups.get(turn % ups.len().max(1)).ok_or_else(|| again("no cluster member is up"))?;
        let board = &up.site.board;
        let levels = board.levels();
        let unheard = |node: &Arc<Node>| node.is_older() && levels.get(&node.id) > Some(&Level::FIRST);
        let upgrade = board.cluster().borrow().upgrade(&levels);
        if upgrade.waits.is_empty() && !self.nodes.iter().any(unheard) {
            self.finishes.store(true, Ordering::Relaxed);
            Ok(Command::RaiseLevel { level: upgrade.newest })
        } else {
            Err(again("some nodes are unreachable or run the older build"))
        }
    }

    /// Lowers the replication factor only while all members are up. Otherwise a node that is down could hold one of two remaining replicas,
    /// and the group would have no majority.
    fn set_replication(&self, cluster: &Cluster, copies: u32) -> Result<Command, Attempt> {
        let is_away = |node: &&Arc<Node>| state(cluster, node).is_some() && node.up().is_none();
        match self.nodes.iter().find(is_away) {
            Some(away) if copies < cluster.copies() => Err(Attempt::Again(format!("node {} is down", away.id))),
            Some(_) | None => Ok(Command::SetReplication { copies }),
        }
    }

    fn add(&self, id: u64) -> Result<Command, Attempt> {
        let node = self.node(id)?;
        node.switch_on();
        let store = node.store().ok_or_else(|| Attempt::Again("the node has no data directory yet".to_owned()))?;
        let settings = node.config.cluster.node(node.id).expect("a node is listed in its own cluster file");
        let zone = settings.zone.as_ref().map_or("", |zone| zone.as_str()).to_owned();
        self.observed.taken_in(node.id);
        Ok(Command::AddNode { node: node.id, store, address: settings.peer.as_str().to_owned(), zone })
    }

    /// Returns the command only if the node's data directory differs from the one that the cluster has recorded.
    fn replace(&self, cluster: &Cluster, id: u64) -> Result<Command, Attempt> {
        let node = self.node(id)?;
        let store = node.store().ok_or_else(|| Attempt::Again("the node has no data directory yet".to_owned()))?;
        let member = cluster.members().get(&node.id);
        if member.is_none_or(|member| member.store == store) {
            return Err(Attempt::Again("the node's data directory has not changed".to_owned()));
        }
        self.observed.taken_in(node.id);
        Ok(Command::ReplaceStore { node: node.id, store })
    }

    fn remove(&self, id: u64) -> Result<Command, Attempt> {
        let node = self.node(id)?;
        node.expect_removal();
        Ok(Command::RemoveNode { node: node.id })
    }

    /// Proposes a command through a running member, chosen round-robin.
    async fn govern(&self, turn: usize, command: Command) -> Attempt {
        let ups: Vec<Up> = self.nodes.iter().filter_map(|node| node.up()).filter(belongs).collect();
        if ups.is_empty() {
            return Attempt::Again("no cluster member is up".to_owned());
        }
        let up = &ups[turn % ups.len()];
        let carried = tokio::select! {
            biased;
            () = up.life.ended() => return Attempt::Again("the node stopped during the request".to_owned()),
            carried = govern(&up.site, command) => carried,
        };
        match carried {
            Ok(Governed::Done) => Attempt::Done,
            Ok(Governed::Refused { class: Class::Retry, why }) => Attempt::Again(why),
            Ok(Governed::Refused { why, .. }) => Attempt::Refused(why),
            Err(why) => Attempt::Again(why.to_string()),
        }
    }

    fn transfer(&self, cluster: &Cluster, shard: ShardId, pick: u64) -> Attempt {
        let Some(placement) = cluster.placement(shard) else {
            return Attempt::Again("the shard has not been placed yet".to_owned());
        };
        let leads = |up: &Up| up.site.board.standing(shard).is_some_and(|standing| standing.role == Role::Leader);
        let Some(leader) = self.nodes.iter().filter_map(|node| node.up()).find(leads) else {
            return Attempt::Again("the shard has no leader".to_owned());
        };
        let others: Vec<NodeId> =
            placement.replicas.keys().copied().filter(|node| *node != leader.site.env.node).collect();
        let Some(to) = counted(&others, pick) else {
            return Attempt::Refused("the shard has no other replica".to_owned());
        };
        let replica = leader.site.board.replica(shard);
        if replica.is_some_and(|replica| replica.cast(ReplicaMessage::Transfer(to)).is_ok()) {
            Attempt::Done
        } else {
            Attempt::Again("the leader's replica is not running".to_owned())
        }
    }
}

fn belongs(up: &Up) -> bool {
    up.site.board.cluster().borrow().identity().is_some()
}

/// Returns the node at index `pick`, modulo the number of nodes.
fn counted(nodes: &[NodeId], pick: u64) -> Option<NodeId> {
    let count = u64::try_from(nodes.len()).expect("the node count is small");
    let at = usize::try_from(pick.checked_rem(count)?).expect("the node count is small");
    Some(nodes[at])
}

/// Returns the command that moves a replica of a shard to a node that has none.
fn requested(cluster: &Cluster, shard: ShardId, pick: u64) -> Result<Command, Attempt> {
    let placement =
        cluster.placement(shard).ok_or_else(|| Attempt::Again("the shard has not been placed yet".to_owned()))?;
    let from: Vec<NodeId> = placement.replicas.keys().copied().collect();
    let able = cluster.members().iter().filter(|(_, member)| member.state == MemberState::Active);
    let to: Vec<NodeId> = able.map(|(node, _)| *node).filter(|node| !placement.replicas.contains_key(node)).collect();
    match (counted(&from, pick), counted(&to, pick / 3)) {
        (Some(from), Some(to)) => Ok(Command::BeginMove {
            shard,
            add: Some(to),
            remove: Some(from),
            why: MoveReason::Requested,
            expects: cluster.shards().epoch,
        }),
        (Some(_) | None, Some(_) | None) => Err(Attempt::Again("no node can take the replica".to_owned())),
    }
}
