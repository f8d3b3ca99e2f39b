//! Simulated operators. Each operation is retried on one node after another until it succeeds, is rejected or times out.
//!
//! The checks use the final cluster state instead of the responses, because an operation may be rejected, or succeed without the operator
//! getting a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use millpond_actors::context::messages::ReplicaMessage;
use millpond_actors::context::messages::append::MetadataOutcome;
use millpond_actors::metadata::placer::add_shards_command;
use millpond_actors::metadata::propose::propose_command;
use millpond_core::access::TenantLimits;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{ClusterCommand, ClusterState};
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::placement::{MemberState, MoveReason};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::access::TokenAndRateLimitModel;
use crate::case::{OperatorAction, SimulationCase};
use crate::membership::{latest, state};
use crate::node::{RunningNode, SimNode};
use crate::observe::SimulationObserver;
use crate::picture::MarkKind;
use crate::workload::STREAM_LIMITED_TENANT;

/// How long an operation is retried.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Performs the operator actions of a simulation run, such as adding or draining nodes.
pub struct SimulatedOperators {
    /// All nodes, with the spares last.
    pub nodes: Vec<Arc<SimNode>>,
    pub observed: Arc<SimulationObserver>,
    /// Whether an operator has asked to raise the cluster version.
    pub is_finishing_upgrade: AtomicBool,
    pub access_model: Arc<TokenAndRateLimitModel>,
}

/// The result of one attempt at an operation.
enum OperatorAttemptResult {
    Done,
    /// Rejected permanently, with the reason.
    Refused(String),
    /// Failed temporarily, with the reason.
    Retry(String),
}

/// Performs all operator actions of a simulation run, each at its scheduled time. Dropping the future abandons the unfinished ones.
pub async fn run_operations(operators: Arc<SimulatedOperators>, case: &SimulationCase) {
    let start = Instant::now();
    let mut under_way = JoinSet::new();
    for planned in case.operations.iter().copied() {
        let operators = Arc::clone(&operators);
        under_way.spawn(async move {
            sleep_until(start + Duration::from_millis(planned.at_ms)).await;
            operators.observed.trace.line(format_args!("operation: {:?}", planned.operation));
            operators.observed.mark(
                MarkKind::Operation,
                Duration::ZERO,
                Vec::new(),
                format_args!("{:?}", planned.operation),
            );
            operators.perform(planned.operation).await;
        });
    }
    while under_way.join_next().await.is_some() {}
}

impl SimulatedOperators {
    pub(crate) async fn perform(&self, operation: OperatorAction) {
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        for attempt_number in 0.. {
            let (rare, message) = match self.attempt(operation, attempt_number).await {
                OperatorAttemptResult::Done => ("operation done", String::new()),
                OperatorAttemptResult::Refused(why) => ("operation refused", why),
                OperatorAttemptResult::Retry(_) if Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                OperatorAttemptResult::Retry(why) => ("operation given up", why),
            };
            self.observed.saw(rare);
            self.observed.trace.line(format_args!("{rare}: {operation:?} {message}"));
            if rare == "operation done" {
                self.count_coverage(operation);
            }
            return;
        }
    }

    /// Increments the coverage counter for a successful operation, if it has one.
    fn count_coverage(&self, operation: OperatorAction) {
        if matches!(operation, OperatorAction::ReplaceStore { .. }) {
            self.observed.saw("store replaced");
        } else if matches!(operation, OperatorAction::Exchange { newer: false, .. }) {
            self.observed.saw("node went back to the build before");
        } else if matches!(operation, OperatorAction::FinishUpgrade) {
            self.observed.saw("upgrade finished");
        }
    }

    async fn attempt(&self, operation: OperatorAction, attempt_number: usize) -> OperatorAttemptResult {
        let cluster = latest(&self.nodes);
        let command = match operation {
            OperatorAction::Start { node } => return self.start(node),
            OperatorAction::TransferLeader { shard, pick } => return self.transfer(&cluster, ShardId(shard), pick),
            OperatorAction::Add { node } => self.add(node),
            OperatorAction::ReplaceStore { node } => self.replace(&cluster, node),
            OperatorAction::Remove { node } => self.remove(node),
            OperatorAction::Move { shard, pick } => move_command(&cluster, ShardId(shard), pick),
            OperatorAction::Drain { node } => Ok(ClusterCommand::DrainNode { node: NodeId(node) }),
            OperatorAction::Undrain { node } => Ok(ClusterCommand::UndrainNode { node: NodeId(node) }),
            OperatorAction::SetReplication { copies: replication_factor } => {
                Ok(ClusterCommand::SetReplication { copies: replication_factor })
            }
            OperatorAction::Exchange { node, newer } => return self.switch_build(node, newer),
            OperatorAction::FinishUpgrade => self.finish_upgrade(attempt_number).await,
            OperatorAction::AddShards { total } => self.add_shards(&cluster, total, attempt_number),
            OperatorAction::CreateToken { token } => Ok(TokenAndRateLimitModel::create(token)),
            OperatorAction::RevokeToken { token } => self
                .access_model
                .revoke(token)
                .ok_or_else(|| OperatorAttemptResult::Retry("the token has not been created yet".to_owned())),
            OperatorAction::LimitTenant { rate } => Ok(TokenAndRateLimitModel::limit(rate)),
            OperatorAction::LimitStreams { streams } => {
                let limits = TenantLimits { streams: Some(streams), ..TenantLimits::default() };
                Ok(ClusterCommand::SetTenant { tenant: STREAM_LIMITED_TENANT.to_owned(), limits: Some(limits) })
            }
        };
        match command {
            // Wait for the cluster version that the command needs, as the HTTP routes do, because a node on the previous build would not
            // understand it.
            Ok(command)
                if command.min_cluster_version() > cluster.version()
                    && !matches!(command, ClusterCommand::RaiseLevel { .. }) =>
            {
                OperatorAttemptResult::Retry("the upgrade is not finished".to_owned())
            }
            Ok(command) => {
                let attempt = self.propose(attempt_number, command.clone()).await;
                // Do not tell the access model about a limit on a tenant's streams, which it would mistake for the ingest rate limit that
                // it checks.
                if matches!(attempt, OperatorAttemptResult::Done)
                    && !matches!(operation, OperatorAction::LimitStreams { .. })
                {
                    self.access_model.record_acknowledged(&command);
                }
                attempt
            }
            Err(not) => not,
        }
    }

    fn node(&self, id: u64) -> Result<&Arc<SimNode>, OperatorAttemptResult> {
        let node = self.nodes.iter().find(|node| node.id == NodeId(id));
        node.ok_or_else(|| OperatorAttemptResult::Refused(format!("there is no node {id}")))
    }

    fn start(&self, node: u64) -> OperatorAttemptResult {
        match self.node(node) {
            Ok(node) if node.switch_on() => OperatorAttemptResult::Done,
            Ok(_) => OperatorAttemptResult::Refused("the node is already started".to_owned()),
            Err(not) => not,
        }
    }

    fn switch_build(&self, id: u64, newer: bool) -> OperatorAttemptResult {
        if !newer && self.is_finishing_upgrade.load(Ordering::Relaxed) {
            return OperatorAttemptResult::Refused("the upgrade is being finished".to_owned());
        }
        match self.node(id) {
            Ok(node) => {
                node.switch_build(newer);
                OperatorAttemptResult::Done
            }
            Err(not) => not,
        }
    }

    /// Returns the command that raises the cluster version, if the member chosen for this attempt sees no node that blocks the upgrade.
    /// Also waits until that member knows of every downgraded node.
    async fn finish_upgrade(&self, attempt_number: usize) -> Result<ClusterCommand, OperatorAttemptResult> {
        let again = |why: &str| OperatorAttemptResult::Retry(why.to_owned());
        let ups: Vec<RunningNode> = self.nodes.iter().filter_map(|node| node.up()).filter(is_member).collect();
        let up = ups.get(attempt_number % ups.len().max(1)).ok_or_else(|| again("no cluster member is up"))?;
        let upgrade = tokio::select! {
            biased;
            () = up.incarnation.ended() => return Err(again("the node stopped during the request")),
            upgrade = up.context.confirmed_upgrade_status() => upgrade.map_err(|why| again(&why.to_string()))?,
        };
        let cluster_versions = up.context.state.peers().supported_versions();
        let unheard =
            |node: &Arc<SimNode>| node.is_older() && cluster_versions.get(&node.id) > Some(&node.older_version);
        if upgrade.blocking_nodes.is_empty() && !self.nodes.iter().any(unheard) {
            self.is_finishing_upgrade.store(true, Ordering::Relaxed);
            Ok(ClusterCommand::RaiseLevel { level: upgrade.newest })
        } else {
            Err(again("some nodes are unreachable or run the older build"))
        }
    }

    /// Adds shards only while no member has lost data. A new shard could otherwise start with most of its replicas on such nodes.
    fn add_shards(
        &self,
        cluster: &ClusterState,
        total: u32,
        attempt_number: usize,
    ) -> Result<ClusterCommand, OperatorAttemptResult> {
        let again = |why: &str| OperatorAttemptResult::Retry(why.to_owned());
        let is_listed =
            |node: &SimNode| cluster.members().get(&node.id).is_some_and(|it| it.state != MemberState::Removed);
        if self.nodes.iter().any(|node| is_listed(node) && (node.is_damaged() || state(cluster, node).is_none())) {
            return Err(again("a member has lost data"));
        }
        let ups: Vec<RunningNode> = self.nodes.iter().filter_map(|node| node.up()).filter(is_member).collect();
        let up = ups.get(attempt_number % ups.len().max(1)).ok_or_else(|| again("no cluster member is up"))?;
        add_shards_command(&up.context, total).map_err(|why| again(&why.to_string()))
    }

    fn add(&self, id: u64) -> Result<ClusterCommand, OperatorAttemptResult> {
        let node = self.node(id)?;
        node.switch_on();
        let data_dir = node
            .data_dir_id()
            .ok_or_else(|| OperatorAttemptResult::Retry("the node has no data directory yet".to_owned()))?;
        let settings = node.config.cluster.node(node.id).expect("a node is listed in its own cluster file");
        let zone = settings.zone.as_ref().map_or("", |zone| zone.as_str()).to_owned();
        self.observed.node_admitted(node.id);
        Ok(ClusterCommand::AddNode { node: node.id, store: data_dir, address: settings.peer.as_str().to_owned(), zone })
    }

    /// Returns the command that accepts a node's new data directory, if it differs from the one that the cluster has recorded.
    fn replace(&self, cluster: &ClusterState, id: u64) -> Result<ClusterCommand, OperatorAttemptResult> {
        let node = self.node(id)?;
        let data_dir = node
            .data_dir_id()
            .ok_or_else(|| OperatorAttemptResult::Retry("the node has no data directory yet".to_owned()))?;
        let member = cluster.members().get(&node.id);
        if member.is_none_or(|member| member.store == data_dir) {
            return Err(OperatorAttemptResult::Retry("the node's data directory has not changed".to_owned()));
        }
        self.observed.node_admitted(node.id);
        Ok(ClusterCommand::ReplaceStore { node: node.id, store: data_dir })
    }

    fn remove(&self, id: u64) -> Result<ClusterCommand, OperatorAttemptResult> {
        let node = self.node(id)?;
        node.expect_removal();
        Ok(ClusterCommand::RemoveNode { node: node.id })
    }

    /// Proposes a command through a running member, chosen round-robin.
    async fn propose(&self, attempt_number: usize, command: ClusterCommand) -> OperatorAttemptResult {
        let ups: Vec<RunningNode> = self.nodes.iter().filter_map(|node| node.up()).filter(is_member).collect();
        if ups.is_empty() {
            return OperatorAttemptResult::Retry("no cluster member is up".to_owned());
        }
        let up = &ups[attempt_number % ups.len()];
        let carried = tokio::select! {
            biased;
            () = up.incarnation.ended() => return OperatorAttemptResult::Retry("the node stopped during the request".to_owned()),
            carried = propose_command(&up.context, command) => carried,
        };
        match carried {
            Ok(MetadataOutcome::Done) => OperatorAttemptResult::Done,
            Ok(MetadataOutcome::Refused { class: ErrorClass::Retry, why }) => OperatorAttemptResult::Retry(why),
            Ok(MetadataOutcome::Refused { why, .. }) => OperatorAttemptResult::Refused(why),
            Err(why) => OperatorAttemptResult::Retry(why.to_string()),
        }
    }

    fn transfer(&self, cluster: &ClusterState, shard: ShardId, pick: u64) -> OperatorAttemptResult {
        let Some(placement) = cluster.placement(shard) else {
            return OperatorAttemptResult::Retry("the shard has not been placed yet".to_owned());
        };
        let leads = |up: &RunningNode| {
            up.context.state.shards().status(shard).is_some_and(|status| status.role == RaftRole::Leader)
        };
        let Some(leader) = self.nodes.iter().filter_map(|node| node.up()).find(leads) else {
            return OperatorAttemptResult::Retry("the shard has no leader".to_owned());
        };
        let others: Vec<NodeId> =
            placement.replicas.keys().copied().filter(|node| *node != leader.context.env.node).collect();
        let Some(to) = pick_node(&others, pick) else {
            return OperatorAttemptResult::Refused("the shard has no other replica".to_owned());
        };
        let replica = leader.context.state.shards().replica(shard);
        if replica.is_some_and(|replica| replica.cast(ReplicaMessage::TransferLeadership(to)).is_ok()) {
            OperatorAttemptResult::Done
        } else {
            OperatorAttemptResult::Retry("the leader's replica is not running".to_owned())
        }
    }
}

fn is_member(up: &RunningNode) -> bool {
    up.context.state.cluster().current().id().is_some()
}

/// Returns the node at index `pick`, modulo the number of nodes.
fn pick_node(nodes: &[NodeId], pick: u64) -> Option<NodeId> {
    let count = u64::try_from(nodes.len()).expect("the node count is small");
    let at = usize::try_from(pick.checked_rem(count)?).expect("the node count is small");
    Some(nodes[at])
}

/// Returns the command that moves a replica of a shard to a node that has none.
fn move_command(cluster: &ClusterState, shard: ShardId, pick: u64) -> Result<ClusterCommand, OperatorAttemptResult> {
    let placement = cluster
        .placement(shard)
        .ok_or_else(|| OperatorAttemptResult::Retry("the shard has not been placed yet".to_owned()))?;
    let from: Vec<NodeId> = placement.replicas.keys().copied().collect();
    let able = cluster.members().iter().filter(|(_, member)| member.state == MemberState::Active);
    let to: Vec<NodeId> = able.map(|(node, _)| *node).filter(|node| !placement.replicas.contains_key(node)).collect();
    match (pick_node(&from, pick), pick_node(&to, pick / 3)) {
        (Some(from), Some(to)) => Ok(ClusterCommand::BeginMove {
            shard,
            add: Some(to),
            remove: Some(from),
            why: MoveReason::Requested,
            expects: cluster.shards().epoch,
        }),
        (Some(_) | None, Some(_) | None) => {
            Err(OperatorAttemptResult::Retry("no node can take the replica".to_owned()))
        }
    }
}
