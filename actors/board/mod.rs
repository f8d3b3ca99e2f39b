//! State that the actors of one node share, split into parts by subject.
//!
//! | part | holds | written by |
//! |---|---|---|
//! | [`ClusterView`] | the replicated state of the metadata group | the metadata replica |
//! | [`ShardTable`] | the status and leader of each shard | replicas; peers' announcements |
//! | [`PeerTable`] | what each peer last announced | the peer handler |
//! | [`DiskState`] | free disk space | the log writer; the disk watch |
//! | [`ClusterTime`] | the clocks of the peers | the peer handler |
//! | [`TenantRates`] | the ingest rate of each limited tenant | ingesters; the peer handler |
//! | [`Freshness`] | when the cluster state was last confirmed | the metadata actor |
//!
//! Each part keeps only the latest values, and makes the decisions that follow from them: whether the disk accepts ingest, a tenant
//! is over its rate, or a token can be checked. [`Board`] makes the decisions that need several parts, such as readiness. No part
//! does I/O or sends messages, and a writer never waits for a reader to catch up.

mod announcement;
mod cluster;
mod disk;
mod freshness;
pub mod heads;
mod peers;
mod shards;
mod standing;
mod tenants;
mod time;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use millpond::id::NodeId;

pub use self::announcement::Announcement;
pub use self::cluster::ClusterView;
pub use self::disk::{DiskState, Room};
pub use self::freshness::{Confirmation, Freshness};
pub use self::peers::PeerTable;
pub use self::shards::{LEADER_POLL, Seat, ShardTable};
pub use self::standing::{Follower, Phase, Standing};
pub use self::tenants::{TenantRates, Usage, Used};
pub use self::time::{ClusterTime, SharedTime};
use crate::clock::Clock;
use crate::metrics::Metrics;
use crate::supervision::TreeHandle;

/// The shared state of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Board {
    pub node: NodeId,
    parts: Arc<StateParts>,
}

#[derive(Debug)]
struct StateParts {
    cluster: ClusterView,
    shards: ShardTable,
    peers: PeerTable,
    disk: DiskState,
    time: ClusterTime,
    tenants: TenantRates,
    freshness: Freshness,
    shutting_down: AtomicBool,
}

impl Board {
    /// Creates the state of a node in a cluster with `shards` shards.
    pub fn new(node: NodeId, shards: u32, tree: &TreeHandle) -> Self {
        let cluster = ClusterView::default();
        let parts = StateParts {
            shards: ShardTable::new(node, shards, tree),
            peers: PeerTable::default(),
            disk: DiskState::default(),
            time: ClusterTime::new(node, cluster.clone()),
            tenants: TenantRates::new(node, cluster.clone()),
            freshness: Freshness::new(cluster.clone()),
            shutting_down: AtomicBool::new(false),
            cluster,
        };
        Self { node, parts: Arc::new(parts) }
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

    pub fn time(&self) -> &ClusterTime {
        &self.parts.time
    }

    pub fn tenants(&self) -> &TenantRates {
        &self.parts.tenants
    }

    pub fn freshness(&self) -> &Freshness {
        &self.parts.freshness
    }

    /// Returns whether this node may lead shards: it has free disk space and is not shutting down.
    pub fn may_lead(&self) -> bool {
        !self.parts.shutting_down.load(Ordering::Relaxed) && self.disk().check_space().is_ok()
    }

    /// Marks this node as shutting down, so that it accepts no more leadership.
    pub fn begin_shutdown(&self) {
        self.parts.shutting_down.store(true, Ordering::Relaxed);
    }

    /// Returns this node's announcement, without its HTTP address and memory pressure. `now` is this node's clock.
    pub fn announcement(&self, now: i64) -> Announcement {
        Announcement::new(self.may_lead(), now, self.shards().led_here())
    }

    /// Records a peer's announcement in every part that it affects.
    pub fn record_announcement(&self, peer: NodeId, announcement: &Announcement) {
        self.peers().record(peer, announcement);
        self.time().record(peer, announcement.clock);
        self.shards().set_led_by(peer, |shard| announcement.has(shard));
    }

    /// Discards the announcement of a peer that has disconnected, except for its clock and HTTP address.
    pub fn peer_disconnected(&self, peer: NodeId) {
        self.peers().disconnect(peer);
        self.time().disconnect(peer);
        self.shards().set_led_by(peer, |_| false);
    }

    /// Checks that this node can store and query records: every shard has a known leader, the local replicas have recovered, tokens
    /// can be checked, and the disk has free space. The error describes the first unmet condition.
    pub fn ready(&self) -> Result<(), String> {
        if self.cluster().borrow().identity().is_none() {
            return Err("the cluster has not formed yet".to_owned());
        }
        let leaderless: Vec<String> = self
            .shards()
            .statuses()
            .into_iter()
            .filter(|status| status.leader.is_none() || status.phase == Phase::Recovering)
            .map(|status| status.shard.to_string())
            .collect();
        if !leaderless.is_empty() {
            return Err(format!("no leader is known yet for {}", leaderless.join(", ")));
        }
        if self.freshness().blocks_readiness() {
            return Err("this node cannot check tokens because it is not up to date with the metadata group".to_owned());
        }
        Ok(self.disk().check_space()?)
    }

    /// Registers the gauges for readiness and clock offset.
    pub fn register_metrics(&self, metrics: &Metrics, clock: Arc<dyn Clock>) {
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
mod tests {
    use millpond::consensus::Role;
    use millpond::id::ShardId;

    use super::*;
    use crate::board::heads::Pressure;
    use crate::host::system::MachineClock;
    use crate::links::tests::formed;
    use crate::metrics::tests::assert_scraped;
    use crate::supervision::TreeIdentity;
    use crate::supervision::tests::FixedClock;

    pub(super) fn board() -> Board {
        let identity = TreeIdentity { node: NodeId(1), name: "one".to_owned(), boot: millpond::id::Boot(1) };
        let board = Board::new(NodeId(1), 4, &TreeHandle::new(identity, Arc::new(MachineClock), false));
        board.cluster().publish(Arc::new(formed(NodeId(1))));
        board
    }

    #[tokio::test(start_paused = true)]
    async fn readiness_and_clock_offset_are_exported() {
        let (board, registry) = (board(), Metrics::default());
        board.register_metrics(&registry, Arc::new(FixedClock));
        assert_scraped(&registry, &["millpond_ready 0"]);
        for peer in [2, 3] {
            board.record_announcement(NodeId(peer), &Announcement::new(true, 8_000_000_000, (0..4).map(ShardId)));
        }
        assert_scraped(&registry, &["millpond_ready 1", "millpond_clock_offset_seconds 8"]);
    }

    #[test]
    fn a_peers_memory_pressure_counts_only_while_it_is_connected() {
        let board = board();
        for (peer, excess, asks) in [(2, 7, true), (3, 9, false)] {
            let pressure = Pressure { excess, asks };
            board.record_announcement(NodeId(peer), &Announcement { pressure, ..Announcement::new(true, 0, []) });
        }
        let of = |nodes: &[u64]| board.peers().max_pressure(nodes.iter().copied().map(NodeId));
        assert_eq!(of(&[1, 2, 3]), Pressure { excess: 9, asks: true });
        assert!(board.peers().any_requests_seal());
        assert_eq!((of(&[1, 2]).excess, of(&[1, 3]).asks, of(&[1])), (7, false, Pressure::default()));
        board.peer_disconnected(NodeId(2));
        assert_eq!(of(&[1, 2, 3]), Pressure { excess: 9, asks: false });
        assert!(!board.peers().any_requests_seal());
    }

    #[test]
    fn an_announced_leader_is_used_until_it_disconnects() {
        let board = board();
        board.record_announcement(NodeId(2), &Announcement::new(true, 0, [ShardId(3)]));
        assert_eq!((board.shards().leader(ShardId(3)), board.shards().leader(ShardId(2))), (Some(NodeId(2)), None));
        board.record_announcement(NodeId(3), &Announcement::new(false, 0, [ShardId(3)]));
        assert_eq!(board.shards().leader(ShardId(3)), Some(NodeId(3)));
        assert!(!board.peers().may_lead(NodeId(3)) && board.peers().may_lead(NodeId(2)));
        board.peer_disconnected(NodeId(3));
        assert_eq!(board.shards().leader(ShardId(3)), None);
    }

    #[test]
    fn announcements_are_used_if_the_local_replica_knows_no_leader() {
        let board = board();
        let shard = ShardId(3);
        let set_status =
            |phase, leader| board.shards().set_status(Standing { phase, leader, ..Standing::unknown(shard) });
        set_status(Phase::Serving, Some(NodeId(1)));
        board.record_announcement(NodeId(2), &Announcement::new(true, 0, [shard]));
        assert_eq!(board.shards().leader(shard), Some(NodeId(1)), "the local replica takes precedence");
        for phase in [Phase::Down, Phase::Absent, Phase::Recovering, Phase::Serving] {
            set_status(phase, None);
            assert_eq!(board.shards().leader(shard), Some(NodeId(2)), "{phase:?}");
        }
        board.peer_disconnected(NodeId(2));
        assert_eq!(board.shards().leader(shard), None);
        set_status(Phase::Absent, None);
        assert_eq!(board.shards().leader(shard), None);
    }

    #[test]
    fn a_redirect_sets_the_leader_unless_an_announcement_or_the_local_replica_disagrees() {
        let board = board();
        let (shard, deposed) = (ShardId(3), NodeId(2));
        board.record_announcement(deposed, &Announcement::new(true, 0, [shard]));
        board.shards().set_leader_hint(shard, deposed, NodeId(1));
        assert_eq!(board.shards().leader(shard), Some(deposed), "this node holds no replica");
        board.shards().set_leader_hint(shard, deposed, NodeId(3));
        assert_eq!(board.shards().leader(shard), Some(NodeId(3)));
        board.shards().set_leader_hint(shard, deposed, NodeId(4));
        assert_eq!(board.shards().leader(shard), Some(NodeId(3)), "the redirect is outdated");
        board.record_announcement(NodeId(4), &Announcement::new(true, 0, [shard]));
        board.record_announcement(NodeId(3), &Announcement::new(true, 0, []));
        assert_eq!(board.shards().leader(shard), Some(NodeId(4)));
        board.shards().set_status(Standing {
            phase: Phase::Serving,
            leader: Some(deposed),
            ..Standing::unknown(shard)
        });
        board.shards().set_leader_hint(shard, deposed, NodeId(3));
        assert_eq!(board.shards().leader(shard), Some(deposed), "the local replica takes precedence");
    }

    #[test]
    fn only_gaining_or_losing_leadership_notifies_subscribers() {
        let board = board();
        let set_status = |role| board.shards().set_status(Standing { role, ..Standing::unknown(ShardId(2)) });
        let changes = || *board.shards().leadership_changes().borrow();
        set_status(Role::Follower);
        set_status(Role::Candidate);
        assert_eq!(changes(), 0);
        set_status(Role::Leader);
        set_status(Role::Leader);
        assert_eq!((changes(), board.announcement(0).has(ShardId(2))), (1, true));
        set_status(Role::Follower);
        assert_eq!((changes(), board.announcement(0).has(ShardId(2))), (2, false));
    }
}
