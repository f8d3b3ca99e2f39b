//! The `shards` actor: supervises one `shard-N` subtree for each replica that the cluster assigns to this node.
//!
//! Parent: `node`. When the cluster state changes, it reconciles the local replicas with the assignments:
//! - A new replica is recorded durably in the [`PersistedReplicaList`] before it starts.
//! - A removed replica gets a tombstone there and is stopped. Then its Raft log and files are deleted.
//!
//! It also sends ticks to every replica, and requests seals of the largest heads if the node exceeds its head memory limit. After a restart
//! it starts its shards again and resumes pending deletions. No data is lost.

pub mod bundler;
pub mod local_replicas;
pub mod metrics;
pub mod replica;
pub mod routes;
pub mod scrubber;
pub mod sealer;
pub mod service;
mod settings;
pub mod snapshotter;
pub mod state_machine;
pub mod transfer;
pub mod wal_writer;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_api::replicas::ReplicaStatus;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterState;
use millpond_core::compaction;
use millpond_core::entry::GroupMembership;
use millpond_core::id::{NodeId, ReplicaId, ShardId};
use millpond_core::limits;
use millpond_core::storage::snapshot_transfer;
use tokio::time::Instant;

use self::settings::ReplicaSettings;
use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::ReplicaMessage;
use crate::context::registry::SharedRegistry;
use crate::context::state::heads::{HeadLimits, HeadUsage};
use crate::runtime::env::ExitReason;
use crate::runtime::supervision::{
    Actor, ActorAddress, ActorError, ChildSpec, SelfRef, SupervisedChildren, SupervisorActor, SupervisorMessage,
};
use crate::shards::local_replicas::{LocalReplicaState, PersistedReplicaList};
use crate::shards::replica::{ReplicaActor, ReplicaArguments};
use crate::shards::scrubber::{GroupFiles, scrubber_spec};
use crate::shards::sealer::Sealer;
use crate::shards::snapshotter::Snapshotter;
use crate::shards::transfer::fetcher::fetcher_spec;
use crate::shards::wal_writer::WalWriterMessage;

#[derive(Debug)]
pub enum ShardsMessage {
    /// The metadata group applied an entry, so the replicas assigned to this node may have changed.
    ClusterChanged,
    Tick,
    /// Writing the list of this node's replicas to disk has succeeded or failed.
    Saved(Result<PersistedReplicaList, (ErrorClass, String)>),
    /// Retries writing the local replica list.
    RetrySave,
    /// The deletion of a removed replica's files ended. `Ok(false)` means that some remain because a peer is still fetching them.
    FilesDeleted(ShardId, Result<bool, ActorError>),
}

#[derive(Clone, Debug)]
pub struct ShardsArguments {
    pub context: NodeContext,
    /// The node's local key-value file, which stores the list of its replicas.
    pub registry: SharedRegistry,
    /// Serializes writes of the local replica list, also across restarts of this actor.
    pub write_lock: GroupDirQueue,
}

/// The actor that starts, stops and supervises the shard replicas of a node.
#[derive(Debug)]
pub struct ShardsSupervisor {
    myself: SelfRef<ShardsMessage>,
    context: NodeContext,
    registry: SharedRegistry,
    write_lock: GroupDirQueue,
    children: SupervisedChildren,
    /// The durable replica list. A replica is started or deleted only after this list records it.
    local_replicas: PersistedReplicaList,
    /// True while a newer list of local replicas is being written to disk.
    saving: bool,
    replicas: BTreeMap<ShardId, RunningReplica>,
    ticks: u64,
}

/// A replica on this node that is running or being removed.
#[derive(Debug)]
struct RunningReplica {
    replica: ReplicaId,
    phase: ReplicaRunPhase,
    /// True once the deletion of the removed replica's Raft log was requested.
    raft_log_deleted: bool,
    /// The earliest time for the next attempt to delete the removed replica's files.
    not_before: Instant,
}

impl RunningReplica {
    fn new(replica: ReplicaId, phase: ReplicaRunPhase) -> Self {
        Self { replica, phase, raft_log_deleted: false, not_before: Instant::now() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaRunPhase {
    Running,
    /// The replica was removed and its actors are stopping.
    Stopping,
    /// The replica's files are being deleted.
    Deleting,
}

/// The number of ticks between checks of the memory used by unflushed records and of pending replica deletions.
const CHECK_INTERVAL_TICKS: u64 = 2;

impl Actor for ShardsSupervisor {
    type Message = ShardsMessage;
    type Arguments = ShardsArguments;

    async fn pre_start(myself: &SelfRef<ShardsMessage>, arguments: ShardsArguments) -> Result<Self, ActorError> {
        let ShardsArguments { context, registry, write_lock } = arguments;
        let local_replicas = PersistedReplicaList::read(&mut registry.lock())?;
        // The previous incarnation may have stopped before it learned that its last write succeeded.
        context.state.shards().set_stored_count(local_replicas.shard_count());
        drop(myself.cast_every(limits::TICK * limits::TICKS_AT_ONCE, || ShardsMessage::Tick));
        myself.cast_on_change(context.state.cluster().subscribe(), || ShardsMessage::ClusterChanged);
        myself.cast(ShardsMessage::ClusterChanged)?;
        // Resume the replica deletions that were not finished before this actor restarted.
        let replicas = local_replicas
            .removed()
            .map(|(shard, replica)| (shard, RunningReplica::new(replica, ReplicaRunPhase::Stopping)))
            .collect();
        let (children, myself) = (SupervisedChildren::new(myself), myself.clone());
        Ok(Self { myself, context, registry, write_lock, children, local_replicas, saving: false, replicas, ticks: 0 })
    }

    async fn handle(&mut self, _: &SelfRef<ShardsMessage>, message: ShardsMessage) -> Result<(), ActorError> {
        match message {
            ShardsMessage::ClusterChanged => {
                self.notify_replicas();
                self.reconcile()
            }
            ShardsMessage::Tick => self.tick(),
            ShardsMessage::Saved(outcome) => {
                self.saved(outcome);
                self.reconcile()
            }
            ShardsMessage::RetrySave => {
                self.saving = false;
                self.reconcile()
            }
            ShardsMessage::FilesDeleted(shard, outcome) => {
                self.files_deleted(shard, outcome);
                self.reconcile()
            }
        }
    }

    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        Some(&mut self.children)
    }
}

impl ShardsSupervisor {
    /// Notifies the replicas that their peers may have moved.
    fn notify_replicas(&self) {
        for shard in self.replicas.keys().copied().chain([ShardId::METADATA]) {
            if let Some(replica) = self.context.state.shards().replica(shard) {
                // A replica that is not running reads the cluster state when it starts.
                let _ = replica.cast(ReplicaMessage::ClusterChanged);
            }
        }
    }

    /// Takes the next step towards running exactly the assigned replicas.
    fn reconcile(&mut self) -> Result<(), ActorError> {
        let cluster = self.context.state.cluster().current();
        let assigned_replicas = assigned_replicas(&cluster, &self.context);
        if !self.saving {
            let next = self.next_local_replicas(&cluster, &assigned_replicas)?;
            if next != self.local_replicas {
                self.save(next);
            }
        }
        // The preferred leaders are computed only if a replica starts, which is much rarer than a cluster change.
        let preferred = LazyCell::new(|| cluster.shards().preferred_leaders(&cluster.draining()));
        for (shard, replica) in self.local_replicas.live().collect::<Vec<_>>() {
            if self.replicas.contains_key(&shard) || assigned_replicas.get(&shard) != Some(&replica) {
                continue;
            }
            let LocalReplicaState::Started(initial_members) = self.local_replicas.state(shard, replica)? else {
                continue;
            };
            let leads_first = preferred.get(&shard) == Some(&self.context.env.node) && !initial_members.is_empty();
            let group =
                ReplicaStartConfig { shard, id: replica, initial_members, locations: BTreeMap::new(), leads_first };
            self.children.add(shard_spec(&self.context, group));
            self.replicas.insert(shard, RunningReplica::new(replica, ReplicaRunPhase::Running));
        }
        self.delete_removed()
    }

    /// Returns the replica list with new replicas added and removed ones marked. A replica counts as removed only if the cluster has
    /// allocated its id and no longer assigns it here. A higher id means that this node's cluster state is behind.
    fn next_local_replicas(
        &self,
        cluster: &ClusterState,
        assigned_replicas: &BTreeMap<ShardId, ReplicaId>,
    ) -> Result<PersistedReplicaList, ActorError> {
        let mut next = self.local_replicas.clone();
        if cluster.total_shards() > cluster.initial_shards() {
            next.raise_shard_count(cluster.total_shards());
        }
        let highest = cluster.replica_ids().highest();
        for (shard, replica) in self.local_replicas.live() {
            if replica <= highest && assigned_replicas.get(&shard) != Some(&replica) {
                next.mark_removed(shard, replica);
            }
        }
        for (&shard, &replica) in assigned_replicas {
            // The shard's previous replica must be deleted before a new one starts.
            let free = self.local_replicas.live().all(|(held, _)| held != shard) && !self.replicas.contains_key(&shard);
            if free && next.state(shard, replica)? == LocalReplicaState::New {
                // A replica that joins later learns the membership from the Raft log.
                let founders = cluster.initial_voters(shard).filter(|founders| founders.contains(&replica));
                let initial_members = founders.map_or_else(GroupMembership::default, |founders| {
                    GroupMembership::new(founders.iter().copied(), [])
                });
                next.add(shard, replica, &initial_members);
            }
        }
        Ok(next)
    }

    fn save(&mut self, next: PersistedReplicaList) {
        self.saving = true;
        let registry = self.registry.clone();
        let panicked = ShardsMessage::Saved(Err((ErrorClass::Fatal, "the write panicked".to_owned())));
        // The write is skipped if this actor has restarted meanwhile, because the restarted actor has already read the stored list.
        self.write_lock.run_for(&self.context.env, &self.myself, panicked, move || {
            let written = next.write(&mut registry.lock()).map(|()| next);
            ShardsMessage::Saved(written.map_err(|error| (error.class(), error.to_string())))
        });
    }

    /// Handles the result of writing the replica list. A full disk is retried, which is safe because nothing acts on an unwritten list. Any
    /// other failure halts the node, because the stored list is then unknown.
    fn saved(&mut self, outcome: Result<PersistedReplicaList, (ErrorClass, String)>) {
        let next = match outcome {
            Ok(next) => next,
            Err((ErrorClass::Fatal | ErrorClass::Refuse, error)) => {
                self.context
                    .env
                    .halt
                    .halt(ExitReason::Wal, &format!("cannot write the list of local replicas: {error}"));
                return;
            }
            Err((ErrorClass::Retry, error)) => {
                tracing::warn!(%error, "cannot write the list of local replicas; will retry");
                drop(self.myself.cast_after(limits::LOCAL_REPLICAS_RETRY, ShardsMessage::RetrySave));
                return;
            }
        };
        for (shard, replica) in next.removed() {
            // A removed replica may have files even if it has not run since this actor started.
            self.replicas.entry(shard).or_insert_with(|| RunningReplica::new(replica, ReplicaRunPhase::Stopping));
        }
        self.context.state.shards().set_stored_count(next.shard_count());
        (self.local_replicas, self.saving) = (next, false);
    }

    /// Stops removed replicas, and deletes their data once they have stopped.
    fn delete_removed(&mut self) -> Result<(), ActorError> {
        for (&shard, running) in &mut self.replicas {
            let name = shard.to_string();
            if running.phase == ReplicaRunPhase::Running
                && self.local_replicas.state(shard, running.replica)? == LocalReplicaState::Removed
            {
                running.phase = ReplicaRunPhase::Stopping;
                tracing::info!(name: "replica_removed", %shard, replica = running.replica.0, "replica removed from this node");
                self.children.remove(&name, "its replica was removed from this node");
            }
            let due = Instant::now() >= running.not_before;
            if running.phase == ReplicaRunPhase::Stopping && due && self.children.names().all(|child| **child != *name)
            {
                running.phase = ReplicaRunPhase::Deleting;
                let replica = running.replica;
                // From here on, this node learns the shard's leader from its peers.
                self.context.state.shards().set_status(ReplicaStatus::absent(shard));
                self.context.transfers.replica_removed(shard);
                if !std::mem::replace(&mut running.raft_log_deleted, true) {
                    // Sending cannot fail, because the WAL writer runs as long as the node does.
                    let _ = self.context.log_writer.cast(WalWriterMessage::Forget { shard, replica });
                }
                let disk = Arc::clone(&self.context.env.disk);
                let panicked = ShardsMessage::FilesDeleted(shard, Err("deleting the files panicked".into()));
                self.context.group_dirs.of(shard).run_for(&self.context.env, &self.myself, panicked, move || {
                    ShardsMessage::FilesDeleted(shard, snapshot_transfer::clear(&*disk, shard).map_err(Into::into))
                });
            }
        }
        Ok(())
    }

    /// Handles the result of deleting a removed replica's files. Schedules a retry if that failed or a peer is still fetching some.
    fn files_deleted(&mut self, shard: ShardId, outcome: Result<bool, ActorError>) {
        let Some(running) = self.replicas.get_mut(&shard).filter(|running| running.phase == ReplicaRunPhase::Deleting)
        else {
            return;
        };
        if matches!(outcome, Ok(true)) {
            self.replicas.remove(&shard);
            return;
        }
        if let Err(error) = outcome {
            tracing::warn!(%shard, %error, "cannot delete the files of a removed replica; will retry");
        }
        (running.phase, running.not_before) = (ReplicaRunPhase::Stopping, Instant::now() + limits::CLEAR_RETRY);
    }

    fn tick(&mut self) -> Result<(), ActorError> {
        self.ticks += 1;
        let node_state = &self.context.state;
        for shard in (0..node_state.shards().count()).map(ShardId).chain([ShardId::METADATA]) {
            if let Some(replica) = node_state.shards().replica(shard) {
                let _ = replica.cast(ReplicaMessage::Tick);
            }
        }
        let head_limits = head_limits(&self.context);
        if head_limits.pressure(node_state.shards().heads(&head_limits)).excess > 0 {
            self.context.env.blocking.expedite_sealing();
        }
        if self.ticks.is_multiple_of(CHECK_INTERVAL_TICKS) {
            self.relieve_memory();
            self.delete_removed()?;
        }
        Ok(())
    }

    /// If this node or a peer holds too many records in memory, asks the shards that this node leads to flush them to segments, largest
    /// first.
    fn relieve_memory(&self) {
        let (node_state, head_limits) = (&self.context.state, head_limits(&self.context));
        if !head_limits.pressure(node_state.shards().heads(&head_limits)).asks
            && !node_state.peers().any_requests_seal()
        {
            return;
        }
        let cluster = node_state.cluster().current();
        let held = node_state.shards().statuses().into_iter().filter(|status| status.replica.is_some());
        let head = |ref status @ ReplicaStatus { shard, leader, .. }| {
            let (all, unsealed) = head_limits.weighted_sizes(status);
            let seal_requested = node_state.peers().max_pressure(cluster.replica_locations(shard).into_values()).asks;
            HeadUsage {
                shard,
                led: leader == Some(self.context.env.node),
                unsealed,
                sealing: all - unsealed,
                seal_requested,
            }
        };
        let heads: Vec<HeadUsage> = held.map(head).collect();
        for shard in head_limits.shards_to_seal(&heads) {
            if let Some(replica) = node_state.shards().replica(shard) {
                let _ = replica.cast(ReplicaMessage::Seal { force_trim: false });
            }
        }
    }
}

/// Returns this node's memory limits for records that are not yet flushed to segments (the shards' heads).
pub fn head_limits(context: &NodeContext) -> HeadLimits {
    let limits = &context.config().node.limits;
    HeadLimits::new(limits.head_bytes_max.0, limits.sealing_bytes_max.0, &context.memory.plan)
}

/// Returns the policy by which a shard's segments are compacted and bundled.
pub(crate) fn compaction_policy(context: &NodeContext) -> compaction::CompactionPolicy {
    let retention = context.config().cluster.retention.policy(context.state.shards().count());
    compaction::CompactionPolicy::new(context.env.knobs.compaction, retention.age, retention.shard_bytes)
}

/// Returns the shard replicas that the cluster assigns to this node.
fn assigned_replicas(cluster: &ClusterState, context: &NodeContext) -> BTreeMap<ShardId, ReplicaId> {
    let assigned_replicas = cluster.assignments(context.env.node, context.data_dir_id).into_iter();
    assigned_replicas
        .filter(|(shard, _)| *shard != ShardId::METADATA)
        .map(|(shard, duty)| (shard, duty.replica()))
        .collect()
}

/// Returns the spec of `shard-N`, which supervises one shard's actors. They restart one-for-one, so a replica crash does not restart its
/// sealer.
fn shard_spec(context: &NodeContext, group: ReplicaStartConfig) -> ChildSpec {
    let shard = group.shard;
    let address = context.tree.register::<SupervisorMessage>(&shard.to_string(), Some("shards"));
    let (context, dir) = (context.clone(), context.group_dirs.of(shard));
    ChildSpec::new::<SupervisorActor>(&address, context.env.knobs.isolated, move || {
        let dir = &dir;
        vec![
            replica_spec(&context, group.clone(), dir),
            sealer_spec(&context, shard, dir),
            snapshotter_spec(&context, shard, dir),
            fetcher_spec(&context, shard, dir),
            scrubber_spec(&context, shard, dir),
            bundler::bundler_spec(&context, shard, dir),
        ]
    })
}

fn sealer_spec(context: &NodeContext, shard: ShardId, dir: &GroupDirQueue) -> ChildSpec {
    let address = context.tree.register(&format!("{shard}/sealer"), Some(&shard.to_string()));
    let sealer = Sealer { shard, dir: dir.clone(), context: context.clone() };
    ChildSpec::new::<Sealer>(&address, context.env.knobs.isolated, move || sealer.clone())
}

/// Returns the specification of the supervised actor that writes a Raft group's snapshots.
pub fn snapshotter_spec(context: &NodeContext, shard: ShardId, dir: &GroupDirQueue) -> ChildSpec {
    let address = context.tree.register(&format!("{shard}/snapshotter"), Some(&shard.to_string()));
    let arguments = GroupFiles { shard, dir: dir.clone(), context: context.clone() };
    ChildSpec::new::<Snapshotter>(&address, context.env.knobs.isolated, move || arguments.clone())
}

fn replica_address(context: &NodeContext, shard: ShardId) -> ActorAddress<ReplicaMessage> {
    context.state.shards().replica(shard).expect("every assigned shard has a replica address")
}

/// The configuration that a replica on this node starts with.
#[derive(Clone, Debug)]
pub struct ReplicaStartConfig {
    pub shard: ShardId,
    /// The id of the local replica.
    pub id: ReplicaId,
    /// The initial members. Empty if the replica joined later and learns them from the Raft log.
    pub initial_members: GroupMembership,
    /// The node of each replica, used until the cluster state has that information.
    pub locations: BTreeMap<ReplicaId, NodeId>,
    /// True if the local replica is the group's preferred first leader.
    pub leads_first: bool,
}

/// Returns the specification of the supervised actor that runs a Raft group's local replica.
pub fn replica_spec(context: &NodeContext, group: ReplicaStartConfig, dir: &GroupDirQueue) -> ChildSpec {
    let shard = group.shard;
    let address = replica_address(context, shard);
    let (context, dir) = (context.clone(), dir.clone());
    ChildSpec::new::<ReplicaActor>(&address, context.env.knobs.isolated, move || {
        let parent = shard.to_string();
        let sealer =
            (shard != ShardId::METADATA).then(|| context.tree.register(&format!("{shard}/sealer"), Some(&parent)));
        ReplicaArguments {
            group: group.clone(),
            settings: ReplicaSettings::new(&context),
            dir: dir.clone(),
            compaction_slots: Arc::clone(&context.compaction_permit),
            sealer,
            bundler: (shard != ShardId::METADATA).then(|| bundler::bundler_address(&context, shard)),
            indexes: context.memory.indexes.clone(),
            snapshotter: context.tree.register(&format!("{shard}/snapshotter"), Some(&parent)),
            fetcher: context.tree.register(&format!("{shard}/fetcher"), Some(&parent)),
            wal: context.log_writer.clone(),
            links: context.links.clone(),
            node_state: context.state.clone(),
            env: context.env.clone(),
            metrics: context.metrics.of(),
            transfers: context.transfers.clone(),
        }
    })
}
