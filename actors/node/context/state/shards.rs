//! The status of each shard on this node: the address and state of the local replica, and the current leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use millpond_api::replicas::ReplicaStatus;
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, Offset, ShardId};
use millpond_core::limits;
use millpond_core::retention::RetainedData;
use millpond_core::routing::ShardFamily;
use tokio::sync::watch;

use super::heads::{HeadLimits, HeadTotals};
use crate::context::messages::ReplicaMessage;
use crate::runtime::supervision::{ActorAddress, SupervisionTreeHandle};

/// How often a caller polls a shard whose leader is unknown.
pub const LEADER_POLL: Duration = Duration::from_millis(25);

/// The status of one shard on this node.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The address of the local replica. It stays valid when the replica restarts.
    pub replica: ActorAddress<ReplicaMessage>,
    pub report: ReplicaStatus,
    /// The leader according to the local replica.
    raft_leader: Option<NodeId>,
    /// The peer that announced itself as leader, or that a redirect named.
    leader_hint: Option<NodeId>,
}

impl ShardStatus {
    fn unknown(shard: ShardId, tree: &SupervisionTreeHandle) -> Self {
        let replica = tree.register(&format!("{shard}/replica"), Some(&shard.to_string()));
        Self { replica, report: ReplicaStatus::absent(shard), raft_leader: None, leader_hint: None }
    }

    /// Sets the reported leader: the one that the local replica knows, or else the one that peers have named.
    fn resolve_leader(&mut self) {
        self.report.leader = self.raft_leader.or(self.leader_hint);
    }
}

/// The status of all shards and of the metadata group. Lookups return `None` if the cluster has no such shard.
#[derive(Debug)]
pub struct ShardTable {
    node: NodeId,
    tree: SupervisionTreeHandle,
    /// One slot for each possible shard, so that lookups need no lock. Those below `count` are set.
    shards: Box<[OnceLock<watch::Sender<ShardStatus>>]>,
    initial_count: u32,
    count: watch::Sender<u32>,
    /// The number of shards in the node's registry, or 0 if none were added.
    stored_count: AtomicU32,
    /// What shards retain, according to their leaders.
    retained: watch::Sender<BTreeMap<ShardId, RetainedData>>,
    /// Where the consumer groups resume, once this node has looked.
    group_positions: watch::Sender<Option<BTreeSet<(ShardId, Offset)>>>,
    metadata: watch::Sender<ShardStatus>,
    announcements: watch::Sender<u64>,
}

impl ShardTable {
    pub(super) fn new(node: NodeId, initial_count: u32, tree: &SupervisionTreeHandle) -> Self {
        let table = Self {
            node,
            tree: tree.clone(),
            shards: (0..limits::SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            initial_count,
            count: watch::Sender::default(),
            stored_count: AtomicU32::new(0),
            retained: watch::Sender::default(),
            group_positions: watch::Sender::default(),
            metadata: watch::Sender::new(ShardStatus::unknown(ShardId::METADATA, tree)),
            announcements: watch::Sender::default(),
        };
        table.grow(initial_count);
        table
    }

    /// Adds shards until there are `count`.
    pub(super) fn grow(&self, count: u32) {
        let count = count.min(limits::SHARDS_MAX);
        for shard in self.count()..count {
            let status = || watch::Sender::new(ShardStatus::unknown(ShardId(shard), &self.tree));
            self.shards[shard as usize].get_or_init(status);
        }
        self.count.send_if_modified(|known| std::mem::replace(known, count.max(*known)) < count);
    }

    /// Returns the number of shards, not counting the metadata group. It includes added shards that are not writable yet.
    pub fn count(&self) -> u32 {
        *self.count.borrow()
    }

    /// Subscribes to [`Self::count`].
    pub fn count_changes(&self) -> watch::Receiver<u32> {
        self.count.subscribe()
    }

    /// Returns the number of shards that the cluster was formed with.
    pub fn initial_count(&self) -> u32 {
        self.initial_count
    }

    /// Returns the number of shards in the node's registry, or `None` if it knows of no added shards.
    pub fn stored_count(&self) -> Option<u32> {
        Some(self.stored_count.load(Ordering::Acquire)).filter(|count| *count > 0)
    }

    /// Records the number of shards that is durable in the node's registry.
    pub fn set_stored_count(&self, count: u32) {
        self.grow(count);
        self.stored_count.fetch_max(count, Ordering::AcqRel);
    }

    pub fn family(&self, shard: ShardId) -> ShardFamily {
        ShardFamily::of(shard, self.initial_count, self.count())
    }

    pub fn set_retained(&self, retained: BTreeMap<ShardId, RetainedData>) {
        self.retained.send_replace(retained);
    }

    /// Returns what the other shards of a shard's family retain, as far as their leaders have reported it.
    pub fn retained_by_family(&self, shard: ShardId) -> Vec<RetainedData> {
        let (others, reported) =
            (self.family(shard).members().filter(|member| *member != shard), self.retained.borrow());
        others.filter_map(|other| reported.get(&other).copied()).collect()
    }

    pub fn set_group_positions(&self, positions: Option<BTreeSet<(ShardId, Offset)>>) {
        self.group_positions.send_replace(positions);
    }

    /// Returns whether a consumer group resumes at one of these records, if that is known.
    pub fn has_group_among(&self, shard: ShardId, records: Range<Offset>) -> Option<bool> {
        let positions = self.group_positions.borrow();
        let next = positions.as_ref()?.range((shard, records.start)..).next();
        Some(next.is_some_and(|next| *next < (shard, records.end)))
    }

    fn cells(&self) -> impl Iterator<Item = &watch::Sender<ShardStatus>> {
        self.shards.iter().map_while(OnceLock::get)
    }

    /// Returns the ids of all Raft groups: the shards, then the metadata group.
    pub fn groups(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.count()).map(ShardId).chain([ShardId::METADATA])
    }

    /// Returns the channel that holds a shard's status, for callers that wait for changes.
    pub fn watch(&self, shard: ShardId) -> Option<&watch::Sender<ShardStatus>> {
        if shard == ShardId::METADATA { Some(&self.metadata) } else { self.shards.get(shard.0 as usize)?.get() }
    }

    /// Returns the address of the shard's local replica, which may not be running.
    pub fn replica(&self, shard: ShardId) -> Option<ActorAddress<ReplicaMessage>> {
        Some(self.watch(shard)?.borrow().replica.clone())
    }

    pub fn status(&self, shard: ShardId) -> Option<ReplicaStatus> {
        Some(self.watch(shard)?.borrow().report.clone())
    }

    /// Returns the status of every shard in id order, without the metadata group.
    pub fn statuses(&self) -> Vec<ReplicaStatus> {
        self.cells().map(|cell| cell.borrow().report.clone()).collect()
    }

    /// Returns the shard's leader, if this node knows it.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.watch(shard)?.borrow().report.leader
    }

    /// Publishes the status of a local replica, or that there is none.
    pub fn set_status(&self, status: ReplicaStatus) {
        let Some(cell) = self.watch(status.shard) else { return };
        let (led, leads) = (cell.borrow().report.role == RaftRole::Leader, status.role == RaftRole::Leader);
        cell.send_modify(|shard| {
            shard.raft_leader = status.leader;
            shard.report = status;
            shard.resolve_leader();
        });
        if led != leads {
            self.announce();
        }
    }

    /// Has this node's handshake sent at once.
    pub fn announce(&self) {
        self.announcements.send_modify(|changes| *changes += 1);
    }

    /// Updates a replica's status in place after it has applied an entry.
    pub fn update_status(&self, shard: ShardId, update: impl FnOnce(&mut ReplicaStatus)) {
        if let Some(cell) = self.watch(shard) {
            cell.send_modify(|shard| update(&mut shard.report));
        }
    }

    /// Subscribes to the calls of [`Self::announce`]. Changes of leadership must be announced at
    /// once, because peers without a replica of the shard have no other way to learn of them.
    pub fn announcements(&self) -> watch::Receiver<u64> {
        self.announcements.subscribe()
    }

    /// Records that `redirected_by`, which was addressed as the leader, named `leader` instead. The local replica and a leader's own
    /// announcement both take precedence over this hint.
    pub fn set_leader_hint(&self, shard: ShardId, redirected_by: NodeId, leader: NodeId) {
        let Some(cell) = self.watch(shard).filter(|_| leader != redirected_by && leader != self.node) else { return };
        cell.send_if_modified(|shard| {
            let outdated = shard.leader_hint.is_some_and(|hint| hint != redirected_by);
            if !outdated {
                shard.leader_hint = Some(leader);
                shard.resolve_leader();
            }
            !outdated
        });
    }

    /// Returns the total size of the heads of all local replicas, weighted by [`HeadLimits::weighted_size`].
    pub fn heads(&self, limits: &HeadLimits) -> HeadTotals {
        self.cells().fold(HeadTotals::default(), |heads, cell| {
            let status = &cell.borrow().report;
            let replicas = heads.replicas + u64::from(status.replica.is_some());
            let (all, unsealed) = limits.weighted_sizes(status);
            HeadTotals { replicas, bytes: heads.bytes + all, unsealed: heads.unsealed + unsealed, ..heads }
        })
    }

    /// Returns the shards that this node leads.
    pub(super) fn led_here(&self) -> impl Iterator<Item = ShardId> {
        self.cells().filter_map(|cell| {
            let status = &cell.borrow().report;
            (status.role == RaftRole::Leader).then_some(status.shard)
        })
    }

    /// Records which shards a peer claims to lead.
    pub(super) fn set_led_by(&self, peer: NodeId, leads: impl Fn(ShardId) -> bool) {
        for cell in self.cells() {
            cell.send_if_modified(|shard| {
                let leads = leads(shard.report.shard);
                let changed = leads != (shard.leader_hint == Some(peer));
                if changed {
                    shard.leader_hint = leads.then_some(peer);
                    shard.resolve_leader();
                }
                changed
            });
        }
    }
}
