//! State that the actors of one node share, split into parts by subject.
//!
//! | part | holds | written by |
//! |---|---|---|
//! | [`ClusterView`] | the replicated state of the metadata group | the metadata replica |
//! | [`ShardTable`] | the status and leader of each shard | replicas; peers' announcements |
//! | [`PeerTable`] | what each peer last announced | the peer handler |
//! | [`DiskState`] | free disk space | the log writer; the disk watch |
//! | [`ReplicaRecency`] | when each local replica was last current | replicas |
//! | [`HealthTable`] | the disks and links of all nodes | the disk watch; the log writer; the peer handler |
//! | [`ClusterTime`] | the clocks of the peers | the peer handler |
//! | [`TenantRateLimiters`] | the ingest rate of each limited tenant | ingesters; the peer handler |
//! | [`ClusterStateLease`] | when the cluster state was last confirmed | the metadata actor |
//!
//! Each part keeps only the latest values, and makes the decisions that follow from them: whether the disk accepts ingest, a tenant
//! is over its rate, or a token can be checked. [`NodeState`] makes the decisions that need several parts, such as readiness. No part
//! does I/O or sends messages, and a writer never waits for a reader to catch up.

mod announcement;
mod cluster;
mod deletes;
mod disk;
mod freshness;
pub mod heads;
mod health;
mod peers;
mod recency;
mod shards;
mod tenants;
mod time;

use std::sync::Arc;
use std::time::Duration;

use millpond_api::health::NodeProblem;
use millpond_api::replicas::ReplicaPhase;
use millpond_core::cluster::ClusterState;
use millpond_core::health::{ClusterHealth, DiskCondition, Fitness, RecordIntake};
use millpond_core::id::{NodeId, ShardId};
use millpond_core::shard::lifecycle::DiskRoom;
use prometheus_client::metrics::MetricType;
use tokio::time::Instant;

pub use self::announcement::NodeAnnouncement;
pub use self::cluster::{ClusterView, ObjectKey};
pub use self::deletes::{ActiveDeletes, DeleteTable, HidingRequest, StageTarget};
pub(crate) use self::disk::DropPause;
pub use self::disk::{DiskSpaceLevel, DiskState};
pub use self::freshness::{ClusterStateConfirmation, ClusterStateLease};
pub use self::health::HealthTable;
pub use self::peers::PeerTable;
pub use self::recency::ReplicaRecency;
pub use self::shards::{LEADER_POLL, ShardStatus, ShardTable};
pub use self::tenants::{TenantAdmittedBytes, TenantRateLimiters, UsageReport};
pub use self::time::{ClusterTime, TimeBounds};
use crate::runtime::clock::Clock;
use crate::runtime::metrics::Metrics;
use crate::runtime::supervision::SupervisionTreeHandle;

/// The shared state of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeState {
    pub node: NodeId,
    parts: Arc<NodeStateParts>,
}

#[derive(Debug)]
struct NodeStateParts {
    cluster: ClusterView,
    shards: ShardTable,
    peers: PeerTable,
    disk: DiskState,
    deletes: DeleteTable,
    recency: ReplicaRecency,
    time: ClusterTime,
    tenants: TenantRateLimiters,
    freshness: ClusterStateLease,
    health: HealthTable,
    started: Instant,
}

impl NodeState {
    /// Creates the state of a node in a cluster that was formed with `shards` shards.
    pub fn new(node: NodeId, shards: u32, tree: &SupervisionTreeHandle) -> Self {
        let cluster = ClusterView::default();
        let parts = NodeStateParts {
            shards: ShardTable::new(node, shards, tree),
            peers: PeerTable::default(),
            disk: DiskState::default(),
            deletes: DeleteTable::new(cluster.clone()),
            recency: ReplicaRecency::default(),
            time: ClusterTime::new(node, cluster.clone()),
            tenants: TenantRateLimiters::new(node, cluster.clone()),
            freshness: ClusterStateLease::new(cluster.clone()),
            health: HealthTable::new(node),
            started: Instant::now(),
            cluster,
        };
        Self { node, parts: Arc::new(parts) }
    }

    pub fn uptime(&self) -> Duration {
        self.parts.started.elapsed()
    }

    pub fn cluster(&self) -> &ClusterView {
        &self.parts.cluster
    }

    pub fn shards(&self) -> &ShardTable {
        &self.parts.shards
    }

    pub fn peers(&self) -> &PeerTable {
        &self.parts.peers
    }

    pub fn disk(&self) -> &DiskState {
        &self.parts.disk
    }

    pub fn health(&self) -> &HealthTable {
        &self.parts.health
    }

    pub fn deletes(&self) -> &DeleteTable {
        &self.parts.deletes
    }

    pub fn recency(&self) -> &ReplicaRecency {
        &self.parts.recency
    }

    pub fn time(&self) -> &ClusterTime {
        &self.parts.time
    }

    pub fn tenants(&self) -> &TenantRateLimiters {
        &self.parts.tenants
    }

    pub fn freshness(&self) -> &ClusterStateLease {
        &self.parts.freshness
    }

    /// Publishes a state of the metadata group. Added shards enter the shard table first, so that every shard in the state can be looked up.
    pub fn publish_cluster(&self, cluster: Arc<ClusterState>) {
        self.shards().grow(cluster.total_shards());
        self.cluster().publish(cluster);
    }

    /// Returns the number of shards that take records, as far as this node knows.
    pub fn writable_shards(&self) -> u32 {
        self.cluster().current().writable_shards().max(self.shards().initial_count())
    }

    /// Judges this node's health, and has any change announced.
    pub fn assess_health(&self) {
        if self.health().assess(self.disk().check_space().is_err().then(|| self.disk().usage().free_bytes)) {
            self.shards().announce();
        }
    }

    /// Returns true if this node's disk does not respond.
    pub fn is_stalled(&self) -> bool {
        self.health().with(|health| health.is_stalled(self.node))
    }

    /// Returns what is known to be wrong with each member.
    pub fn problems(&self) -> Vec<NodeProblem> {
        let cluster = self.cluster().current();
        cluster.current_nodes().flat_map(|node| self.health().problems(node)).collect()
    }

    /// Returns the nodes with a voting replica of a group.
    pub fn voters(&self, shard: ShardId) -> Vec<NodeId> {
        self.cluster()
            .current()
            .placement(shard)
            .map(|placement| placement.replicas.keys().copied().collect())
            .unwrap_or_default()
    }

    /// Returns false if full disks keep a shard from storing records on a majority.
    pub fn has_room(&self, shard: ShardId) -> bool {
        if !self.health().with(ClusterHealth::is_any_full) {
            return true;
        }
        let voters = self.voters(shard);
        self.health().with(|health| health.has_room(&voters))
    }

    /// Returns true if a majority of a group is connected and has working disks, so that waiting for it is worthwhile.
    pub fn can_commit(&self, shard: ShardId) -> bool {
        let voters = self.voters(shard);
        self.health()
            .with(|health| health.has_majority(&voters, |node| !node.is_full && node.disk != DiskCondition::Stalled))
    }

    /// See [`ClusterHealth::intake`].
    pub fn intake(&self, shard: ShardId, is_short_of_memory: bool) -> RecordIntake {
        let voters = self.voters(shard);
        self.health().with(|health| health.intake(&voters, is_short_of_memory))
    }

    /// Returns true if leaders should slow down and seal for this node's memory. One that cannot seal in time lags instead, if it may.
    pub fn paces_writes(&self) -> bool {
        let mut held = (0..self.shards().count()).map(ShardId).filter(|shard| self.voters(*shard).contains(&self.node));
        self.disk().check_space().is_ok()
            && (self.health().keeps_up(self.node) || held.any(|shard| self.intake(shard, true) == RecordIntake::All))
    }

    /// Returns true if this node and its connected peers are a majority.
    pub fn is_in_majority(&self) -> bool {
        let connected = self.peers().supported_versions();
        self.cluster().has_majority(|node| connected.contains_key(&node))
    }

    /// Marks this node as shutting down, so that it accepts no more leadership.
    pub fn begin_shutdown(&self) {
        self.health().lock().begin_shutdown();
        self.shards().announce();
    }

    /// Returns the status that this node sends to its peers, without its HTTP address and memory pressure. `now` is this node's clock.
    pub fn announcement(&self, now: i64) -> NodeAnnouncement {
        let health = self.health().with(|health| health.own().clone());
        let may_lead = health.fitness() == Fitness::Healthy;
        NodeAnnouncement { health: Some(health), ..NodeAnnouncement::new(may_lead, now, self.shards().led_here()) }
    }

    /// Records the status that a peer has reported: the shards it leads, its clock, its HTTP address and its memory pressure.
    pub fn record_announcement(&self, peer: NodeId, announcement: &NodeAnnouncement) {
        self.peers().record(peer, announcement);
        self.time().record(peer, announcement.clock);
        self.shards().set_led_by(peer, |shard| announcement.leads_shard(shard));
    }

    /// Discards the reported status of a peer that has disconnected, except for its clock and HTTP address.
    pub fn peer_disconnected(&self, peer: NodeId) {
        self.peers().disconnect(peer);
        self.health().set_peer(peer, None);
        self.time().disconnect(peer);
        self.shards().set_led_by(peer, |_| false);
    }

    /// Checks that this node can store and query records. The error describes the first unmet condition.
    pub fn ready(&self) -> Result<(), String> {
        self.ready_to_read()?;
        Ok(self.disk().check_space()?)
    }

    /// Checks that every writable shard has a known leader, the local replicas have recovered, tokens can be checked, and the disk works.
    pub fn ready_to_read(&self) -> Result<(), String> {
        if self.cluster().current().id().is_none() {
            return Err("the cluster has not formed yet".to_owned());
        }
        if self.is_stalled() {
            return Err("the disk of this node is stalled; check it, and use another node".to_owned());
        }
        let leaderless: Vec<String> = self
            .shards()
            .statuses()
            .into_iter()
            .take(self.writable_shards() as usize)
            .filter(|status| status.leader.is_none() || status.phase == ReplicaPhase::Recovering)
            .map(|status| status.shard.to_string())
            .collect();
        if !leaderless.is_empty() {
            return Err(format!("no leader is known yet for {}", leaderless.join(", ")));
        }
        self.check_placed()?;
        if self.freshness().blocks_readiness() {
            return Err("this node cannot check tokens because it is not up to date with the metadata group".to_owned());
        }
        Ok(())
    }

    /// Returns true if full disks alone keep a shard from storing records on a majority.
    pub(crate) fn is_blocked_by_full_disks(&self, shard: ShardId) -> bool {
        let voters = self.voters(shard);
        self.health().with(|health| health.is_blocked_by_full_disks(&voters))
    }

    pub(crate) fn disk_room(&self, shard: ShardId) -> DiskRoom {
        let voters = self.voters(shard);
        self.health().with(|health| health.disk_room(&voters))
    }

    /// Fails until this node has the shard map. After a restart, peers may name the leaders before it has replayed the metadata log.
    pub(crate) fn check_placed(&self) -> Result<(), &'static str> {
        let is_placed = self.cluster().current().is_placed();
        is_placed.then_some(()).ok_or("this node does not know the placement of the shards yet")
    }

    /// Registers the gauges for problems, readiness and clock offset.
    pub fn register_metrics(&self, metrics: &Metrics, clock: Arc<dyn Clock>) {
        let state = self.clone();
        metrics.sampled("node_problem", "1 while a member has a problem", MetricType::Gauge, move || {
            let sample = |NodeProblem { node, cause, .. }| {
                ([("member", node.to_string()), ("cause", cause.name().to_owned())], 1)
            };
            state.problems().into_iter().map(sample).collect()
        });
        let state = self.clone();
        metrics.gauge("ready", "1 if the node is ready to store and query records", move || {
            Some(state.ready().is_ok().into())
        });
        let state = self.clone();
        metrics.gauge(
            "clock_offset_seconds",
            "Difference between this node's clock and the cluster's median",
            move || {
                let offset = state.time().clock_offsets(clock.now()).get(&state.node).copied().unwrap_or_default();
                Some(offset.unsigned_abs() / 1_000_000_000)
            },
        );
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use millpond_api::replicas::ReplicaStatus;
    use millpond_core::cluster::ClusterCommand;
    use millpond_core::consensus::RaftRole;
    use millpond_core::id::{RaftIndex, ShardId};
    use millpond_core::placement::plan_initial;

    use super::*;
    use crate::context::state::heads::MemoryPressure;
    use crate::peers::links::tests::{add_node_command, apply_and_publish, formed_cluster, single_node_cluster};
    use crate::runtime::host::system::SystemClock;
    use crate::runtime::metrics::tests::assert_scraped;
    use crate::runtime::supervision::TreeIdentity;
    use crate::runtime::supervision::tests::FixedClock;

    pub(crate) fn node_state() -> NodeState {
        let identity = TreeIdentity { node: NodeId(1), name: "one".to_owned(), boot: millpond_core::id::BootId(1) };
        let node_state =
            NodeState::new(NodeId(1), 4, &SupervisionTreeHandle::new(identity, Arc::new(SystemClock), false));
        node_state.cluster().publish(Arc::new(single_node_cluster(NodeId(1))));
        node_state
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_and_clock_offset_are_exported() {
        let (node_state, registry) = (node_state(), Metrics::default());
        node_state.register_metrics(&registry, Arc::new(FixedClock));
        assert_scraped(&registry, &["millpond_ready 0"]);
        for peer in [2, 3] {
            node_state
                .record_announcement(NodeId(peer), &NodeAnnouncement::new(true, 8_000_000_000, (0..4).map(ShardId)));
        }
        assert_scraped(&registry, &["millpond_ready 0"]);
        let mut cluster = single_node_cluster(NodeId(1));
        let map = plan_initial(&[NodeId(1)].into(), 4, 1, &mut cluster.replica_ids());
        cluster.apply(RaftIndex(2), &ClusterCommand::PlaceShards { map }.encode()).unwrap();
        node_state.cluster().publish(Arc::new(cluster));
        assert_scraped(&registry, &["millpond_ready 1", "millpond_clock_offset_seconds 8"]);
    }

    /// Returns node 1's state in a cluster that three nodes have formed.
    pub(crate) fn one_of_three() -> NodeState {
        let node_state = node_state();
        node_state.cluster().replace(Arc::new(formed_cluster(&[1, 2, 3].map(NodeId))));
        node_state
    }

    /// Returns whether the `connected` nodes are a majority after each change, on which writes and the cluster's time must agree.
    fn majorities<const N: usize>(connected: &[u64], changes: [ClusterCommand; N]) -> [bool; N] {
        let node_state = one_of_three();
        for node in connected.iter().copied().map(NodeId) {
            node_state.peers().set_supported_version(node, node_state.cluster().version());
            node_state.time().record(node, 0);
        }
        let cluster = tokio::sync::watch::Sender::new(node_state.cluster().current());
        changes.map(|change| {
            apply_and_publish(&cluster, &change);
            node_state.cluster().publish(Arc::clone(&cluster.borrow()));
            assert_eq!(node_state.time().bounds(0).is_majority, node_state.is_in_majority());
            node_state.is_in_majority()
        })
    }

    fn add(node: u64) -> ClusterCommand {
        add_node_command(NodeId(node), &format!("added:{node}"))
    }

    #[test]
    fn a_removed_member_does_not_count_towards_a_majority() {
        let remove = |node| ClusterCommand::RemoveNode { node: NodeId(node) };
        let changes = [add(4), add(5), add(6), remove(6), remove(5)];
        assert_eq!(majorities(&[1, 4, 5], changes), [false, true, false, true, false]);
    }

    #[test]
    fn a_majority_of_the_metadata_voters_suffices() {
        assert_eq!(majorities(&[1, 2], [add(4), add(5)]), [true, true]);
    }

    #[test]
    fn a_peers_memory_pressure_counts_only_while_it_is_connected() {
        let node_state = node_state();
        for (peer, excess, asks) in [(2, 7, true), (3, 9, false)] {
            let pressure = MemoryPressure { excess, asks };
            node_state.record_announcement(
                NodeId(peer),
                &NodeAnnouncement { pressure, ..NodeAnnouncement::new(true, 0, []) },
            );
        }
        let of = |nodes: &[u64]| node_state.peers().max_pressure(nodes.iter().copied().map(NodeId));
        assert_eq!(of(&[1, 2, 3]), MemoryPressure { excess: 9, asks: true });
        assert!(node_state.peers().any_requests_seal());
        assert_eq!((of(&[1, 2]).excess, of(&[1, 3]).asks, of(&[1])), (7, false, MemoryPressure::default()));
        node_state.peer_disconnected(NodeId(2));
        assert_eq!(of(&[1, 2, 3]), MemoryPressure { excess: 9, asks: false });
        assert!(!node_state.peers().any_requests_seal());
    }

    #[test]
    fn an_announced_leader_is_used_until_it_disconnects() {
        let node_state = node_state();
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 0, [ShardId(3)]));
        assert_eq!(
            (node_state.shards().leader(ShardId(3)), node_state.shards().leader(ShardId(2))),
            (Some(NodeId(2)), None)
        );
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(false, 0, [ShardId(3)]));
        assert_eq!(node_state.shards().leader(ShardId(3)), Some(NodeId(3)));
        node_state.peer_disconnected(NodeId(3));
        assert_eq!(node_state.shards().leader(ShardId(3)), None);
    }

    #[test]
    fn announcements_are_used_if_the_local_replica_knows_no_leader() {
        let node_state = node_state();
        let shard = ShardId(3);
        let set_status = |phase, leader| {
            node_state.shards().set_status(ReplicaStatus { phase, leader, ..ReplicaStatus::absent(shard) })
        };
        set_status(ReplicaPhase::Serving, Some(NodeId(1)));
        node_state.record_announcement(NodeId(2), &NodeAnnouncement::new(true, 0, [shard]));
        assert_eq!(node_state.shards().leader(shard), Some(NodeId(1)), "the local replica takes precedence");
        for phase in [ReplicaPhase::Down, ReplicaPhase::Absent, ReplicaPhase::Recovering, ReplicaPhase::Serving] {
            set_status(phase, None);
            assert_eq!(node_state.shards().leader(shard), Some(NodeId(2)), "{phase:?}");
        }
        node_state.peer_disconnected(NodeId(2));
        assert_eq!(node_state.shards().leader(shard), None);
        set_status(ReplicaPhase::Absent, None);
        assert_eq!(node_state.shards().leader(shard), None);
    }

    #[test]
    fn a_redirect_sets_the_leader_unless_an_announcement_or_the_local_replica_disagrees() {
        let node_state = node_state();
        let (shard, deposed) = (ShardId(3), NodeId(2));
        node_state.record_announcement(deposed, &NodeAnnouncement::new(true, 0, [shard]));
        node_state.shards().set_leader_hint(shard, deposed, NodeId(1));
        assert_eq!(node_state.shards().leader(shard), Some(deposed), "this node holds no replica");
        node_state.shards().set_leader_hint(shard, deposed, NodeId(3));
        assert_eq!(node_state.shards().leader(shard), Some(NodeId(3)));
        node_state.shards().set_leader_hint(shard, deposed, NodeId(4));
        assert_eq!(node_state.shards().leader(shard), Some(NodeId(3)), "the redirect is outdated");
        node_state.record_announcement(NodeId(4), &NodeAnnouncement::new(true, 0, [shard]));
        node_state.record_announcement(NodeId(3), &NodeAnnouncement::new(true, 0, []));
        assert_eq!(node_state.shards().leader(shard), Some(NodeId(4)));
        node_state.shards().set_status(ReplicaStatus {
            phase: ReplicaPhase::Serving,
            leader: Some(deposed),
            ..ReplicaStatus::absent(shard)
        });
        node_state.shards().set_leader_hint(shard, deposed, NodeId(3));
        assert_eq!(node_state.shards().leader(shard), Some(deposed), "the local replica takes precedence");
    }

    #[test]
    fn only_gaining_or_losing_leadership_notifies_subscribers() {
        let node_state = node_state();
        let set_status =
            |role| node_state.shards().set_status(ReplicaStatus { role, ..ReplicaStatus::absent(ShardId(2)) });
        let changes = || *node_state.shards().announcements().borrow();
        set_status(RaftRole::Follower);
        set_status(RaftRole::Candidate);
        assert_eq!(changes(), 0);
        set_status(RaftRole::Leader);
        set_status(RaftRole::Leader);
        assert_eq!((changes(), node_state.announcement(0).leads_shard(ShardId(2))), (1, true));
        set_status(RaftRole::Follower);
        assert_eq!((changes(), node_state.announcement(0).leads_shard(ShardId(2))), (2, false));
    }
}
