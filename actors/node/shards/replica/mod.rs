//! The `replica` actor: drives one `consensus::RaftReplica` and its state machine.
//!
//! Parent: `shard-N` or `metadata`. It receives ticks, Raft messages, proposals, reads and the results of its own effects. It sends to the
//! WAL writer, to peers, and to its sealer and snapshotter. At startup it loads its snapshot, then its Raft log, and joins the group only
//! when it has both. A restart loses only the unanswered requests, because the next incarnation reads the same snapshot and log.

mod clock;
mod effects;
mod health;
mod membership;
mod purge;
mod segments;
mod snapshot_fetch;
mod stale;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millpond_api::replicas::{ReplicaPhase, ReplicaStatus};
use millpond_core::cluster::VoterChangeGuard;
use millpond_core::consensus::{Effect, Event, RaftFollowerStatus, RaftMessage, RecencyTracker};
use millpond_core::consensus::{RaftReplica as Core, RaftRole, ReplicaOptions, hard_state_after_snapshot};
use millpond_core::entry::{GroupMembership, RecoveredRaftLog};
use millpond_core::health::Fitness;
use millpond_core::id::{Incarnation, NodeId, RaftIndex, ReplicaId, ShardId};
use millpond_core::limits;
use millpond_core::query::ShardView;
use millpond_core::retention::shared_limit;
use millpond_core::shard::Command;
use millpond_core::shard::lifecycle::{Event as LifecycleEvent, SegmentLifecycle, SegmentLifecycleOptions};
use millpond_core::storage::index_cache::IndexCache;
use millpond_core::storage::segment_list::SegmentOpener;
use millpond_core::storage::wal::RaftLogOp;
use ractor::RpcReplyPort;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use self::clock::ShardClock;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::append::{AppendOutcome, AppendReply};
use crate::context::messages::{ReadRefusal, ReplicaMessage};
use crate::context::state::NodeState;
use crate::context::state::heads::{HeadTotals, ThrottleDecision, WriteThrottle};
use crate::context::transfers::TransferCoordinator;
use crate::peers::links::PeerLinks;
use crate::runtime::env::{Env, ThreadPoolKind};
use crate::runtime::supervision::{Actor, ActorAddress, ActorError, SelfRef};
use crate::shards::ReplicaStartConfig;
use crate::shards::bundler::BundlerMessage;
use crate::shards::metrics::ShardMetrics;
use crate::shards::sealer::SealerMessage;
use crate::shards::settings::ReplicaSettings;
use crate::shards::snapshotter::SnapshotterMessage;
use crate::shards::state_machine::{RestoredSnapshot, StateMachine};
use crate::shards::transfer::fetcher::SnapshotFetcherMessage;
use crate::shards::wal_writer::WalWriterMessage;

pub struct ReplicaArguments {
    /// The group and the local replica. In a new group the preferred leader campaigns immediately, so that leaders are spread over the
    /// nodes from the start.
    pub group: ReplicaStartConfig,
    pub settings: ReplicaSettings,
    pub dir: GroupDirQueue,
    /// The node's single permit to run a compaction, shared by the shards that it leads.
    pub compaction_slots: Arc<Semaphore>,
    /// The actor that writes this shard's segments. `None` for the metadata group.
    pub sealer: Option<ActorAddress<SealerMessage>>,
    /// The actor that bundles this shard's finished segments. `None` for the metadata group.
    pub bundler: Option<ActorAddress<BundlerMessage>>,
    pub indexes: IndexCache,
    pub snapshotter: ActorAddress<SnapshotterMessage>,
    pub fetcher: ActorAddress<SnapshotFetcherMessage>,
    pub wal: ActorAddress<WalWriterMessage>,
    pub links: PeerLinks,
    /// The shared node state, where the replica publishes its status.
    pub node_state: NodeState,
    pub env: Env,
    pub metrics: Arc<ShardMetrics>,
    /// Notified of ingest, so that snapshot transfers are throttled while the node ingests.
    pub transfers: TransferCoordinator,
}

impl ReplicaArguments {
    /// Returns the time that the leader stamps on Raft entries, in nanoseconds since the Unix epoch: the local clock, corrected by those
    /// of the peers.
    fn now(&self) -> i64 {
        self.node_state.time().leader_time(self.env.clock.now())
    }

    fn lifecycle_options(&self) -> SegmentLifecycleOptions {
        let (idle_after, idle_bytes_min) = self.env.knobs.head_idle;
        SegmentLifecycleOptions {
            has_records: self.group.shard != ShardId::METADATA,
            head_age_max: self.settings.head_age_max,
            idle_after,
            idle_bytes_min,
            retention: Arc::clone(&self.settings.retention),
            wanted_retention: self.settings.wanted_retention.clone(),
            compaction: self.settings.compaction,
        }
    }
}

pub struct ReplicaActor {
    myself: SelfRef<ReplicaMessage>,
    arguments: ReplicaArguments,
    /// The node of each replica in the group, according to the cluster state.
    locations: BTreeMap<ReplicaId, NodeId>,
    /// Replica locations learned from incoming messages. A node that was offline for long may have an outdated cluster state.
    learned_locations: BTreeMap<ReplicaId, NodeId>,
    /// The replicated state, or `None` until the snapshot is loaded.
    state_machine: Option<Box<StateMachine>>,
    /// The snapshot that `state_machine` was restored from, if any.
    restored_from: Option<RestoredSnapshot>,
    /// The Raft state machine, or `None` until the Raft log is loaded.
    core: Option<Core>,
    effects: Vec<Effect>,
    ticks: u64,
    tickets: u64,
    proposals: BTreeMap<u64, (AppendReply, Instant)>,
    reads: BTreeMap<u64, RpcReplyPort<Result<ShardView, ReadRefusal>>>,
    /// Linearizable reads whose read index Raft has confirmed, waiting until that index is applied.
    reads_awaiting_apply: BTreeMap<RaftIndex, Vec<RpcReplyPort<Result<ShardView, ReadRefusal>>>>,
    lifecycle: SegmentLifecycle,
    recency: RecencyTracker,
    voter_change: VoterChangeGuard,
    /// The pending seals (writes of in-memory records to a segment) whose Raft entries are applied but whose files are not yet durable,
    /// oldest first.
    seals: VecDeque<segments::PendingSealData>,
    /// Set while the replica needs a snapshot because the leader has trimmed the entries that it lacks.
    snapshot_fetch: Option<snapshot_fetch::PendingSnapshotFetch>,
    /// The node's single compaction permit, held while this leader compacts segments.
    compaction_slot: Option<OwnedSemaphorePermit>,
    started: Instant,
    /// The payload bytes of each WAL write that is not yet durable, by write number.
    unpersisted: BTreeMap<u64, u64>,
    /// Applies backpressure to writes while sealing falls behind.
    throttle: WriteThrottle,
    /// Since when this replica has led on a stalled disk.
    stalled_since: Option<Instant>,
    clock: ShardClock,
}

impl Actor for ReplicaActor {
    type Message = ReplicaMessage;
    type Arguments = ReplicaArguments;

    async fn pre_start(myself: &SelfRef<ReplicaMessage>, arguments: ReplicaArguments) -> Result<Self, ActorError> {
        let mut state = Self {
            myself: myself.clone(),
            lifecycle: SegmentLifecycle::new(arguments.lifecycle_options()),
            arguments,
            locations: BTreeMap::new(),
            learned_locations: BTreeMap::new(),
            state_machine: None,
            restored_from: None,
            core: None,
            effects: Vec::new(),
            ticks: 0,
            tickets: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            reads_awaiting_apply: BTreeMap::new(),
            recency: RecencyTracker::default(),
            voter_change: VoterChangeGuard::default(),
            seals: VecDeque::new(),
            snapshot_fetch: None,
            compaction_slot: None,
            started: Instant::now(),
            unpersisted: BTreeMap::new(),
            throttle: WriteThrottle::default(),
            stalled_since: None,
            clock: ShardClock::default(),
        };
        state.refresh_locations();
        state.publish();
        state.restore();
        Ok(state)
    }

    async fn handle(&mut self, _: &SelfRef<ReplicaMessage>, message: ReplicaMessage) -> Result<(), ActorError> {
        self.receive(message)
    }
}

impl Drop for ReplicaActor {
    /// Publishes that the replica is down, so that it does not appear to be leader after a stop or a crash.
    fn drop(&mut self) {
        let ReplicaStartConfig { shard, id, .. } = self.arguments.group;
        self.arguments.node_state.shards().set_status(ReplicaStatus {
            phase: ReplicaPhase::Down,
            replica: Some(id),
            ..ReplicaStatus::absent(shard)
        });
    }
}

impl ReplicaActor {
    fn receive(&mut self, message: ReplicaMessage) -> Result<(), ActorError> {
        match message {
            ReplicaMessage::Tick => self.tick(),
            ReplicaMessage::Restored(outcome) => self.restored(outcome),
            ReplicaMessage::Opened { incarnation, recovered } => self.opened(incarnation, recovered),
            ReplicaMessage::ClusterChanged => {
                self.refresh_locations();
                self.notify_bundler();
                Ok(())
            }
            ReplicaMessage::Receive { from, message } => self.received(from, &message),
            ReplicaMessage::Persisted { incarnation, number } if incarnation == self.myself.incarnation() => {
                self.persisted(number)
            }
            ReplicaMessage::Persisted { .. } => Ok(()),
            ReplicaMessage::Fetched { number, entries } => self.advance(Event::Fetched { number, entries }),
            ReplicaMessage::Append { payload, reply } => self.append(payload, reply),
            ReplicaMessage::DelayedAppend { payload, reply } => self.propose(payload, reply),
            ReplicaMessage::Read { linearizable, reply } => self.read(linearizable, reply),
            ReplicaMessage::Preview { reply } => {
                drop(reply.send(self.preview()));
                Ok(())
            }
            ReplicaMessage::Seal { force_trim } => self.step_lifecycle(LifecycleEvent::SealRequested { force_trim }),
            ReplicaMessage::WorkerStarted(stage) => self.step_lifecycle(LifecycleEvent::WorkerStarted(stage)),
            ReplicaMessage::RetrySeal => self.step_lifecycle(LifecycleEvent::RetryDue),
            ReplicaMessage::SegmentWritten { through, outcome } => self.segment_written(through, outcome),
            ReplicaMessage::CompactionEnded { through, result } => self.compaction_ended(through, result),
            ReplicaMessage::SnapshotWritten { through, outcome } => self.snapshot_written(through, outcome),
            ReplicaMessage::SnapshotFetched(outcome) => self.snapshot_fetched(outcome),
            ReplicaMessage::RetrySnapshotFetch { leader, position } => {
                self.retry_snapshot_fetch(leader, position);
                Ok(())
            }
            ReplicaMessage::TransferLeadership(node) => self.transfer_leadership(node),
            // A replica that cannot sync its vote would only delay the election.
            ReplicaMessage::PeerSuspected(_) if self.arguments.node_state.health().fitness() == Fitness::Stalled => {
                Ok(())
            }
            ReplicaMessage::PeerSuspected(node) if self.leader() == Some(node) => self.advance(Event::Campaign),
            ReplicaMessage::PeerSuspected(_) => Ok(()),
            ReplicaMessage::Segment { offsets, reply } => {
                drop(reply.send(self.segment(offsets)));
                Ok(())
            }
            ReplicaMessage::Repaired(segments) => {
                if let Some(state_machine) = &mut self.state_machine {
                    state_machine.replace(&segments);
                }
                self.notify_bundler();
                Ok(())
            }
            ReplicaMessage::Bundled { bundle, segments, reply } => {
                let _ = reply.send(self.add_bundle(bundle, &segments));
                Ok(())
            }
            ReplicaMessage::SnapshotRepaired => {
                if self.core.is_none()
                    && self
                        .state_machine
                        .as_ref()
                        .is_some_and(|state_machine| state_machine.has_corrupt_newer_snapshot())
                {
                    self.myself.restart_self("restarting from a repaired snapshot");
                }
                Ok(())
            }
            ReplicaMessage::Purge { through, reply } => self.purge(through, reply),
            ReplicaMessage::Purged { outcome, reply } => {
                let _ = reply.send(outcome);
                Ok(())
            }
            ReplicaMessage::WorkPanicked(what) => Err(format!("{what} panicked on a worker thread").into()),
        }
    }

    /// Reads the snapshot on a worker thread.
    fn restore(&self) {
        let ReplicaArguments { env, group, dir, indexes, .. } = &self.arguments;
        let opener = SegmentOpener { disk: Arc::clone(&env.disk), shard: group.shard, cache: indexes.clone() };
        dir.run(env, ThreadPoolKind::Files, &self.myself, "reading the snapshot", move || {
            let restored =
                StateMachine::restore(opener).map(|(state_machine, origin)| (Box::new(state_machine), origin));
            ReplicaMessage::Restored(restored.map_err(Into::into))
        });
    }

    fn restored(
        &mut self,
        outcome: Result<(Box<StateMachine>, Option<RestoredSnapshot>), ActorError>,
    ) -> Result<(), ActorError> {
        let (state_machine, origin) = outcome.map_err(|error| format!("cannot read the snapshot: {error}"))?;
        if let StateMachine::Metadata(metadata) = &*state_machine {
            self.arguments.node_state.publish_cluster(Arc::clone(metadata.cluster()));
        }
        if let Some(first) = origin.as_ref().and_then(|origin| origin.leased_below) {
            self.remove_files_below(first);
        }
        self.state_machine = Some(state_machine);
        self.restored_from = origin;
        self.open_raft_log()
    }

    fn open_raft_log(&self) -> Result<(), ActorError> {
        let ReplicaStartConfig { shard, id: replica, .. } = self.arguments.group;
        let (incarnation, reply) = (self.myself.incarnation(), self.myself.clone());
        self.arguments.wal.cast(WalWriterMessage::Open { shard, replica, incarnation, reply })?;
        Ok(())
    }

    fn opened(&mut self, incarnation: Incarnation, recovered: RecoveredRaftLog) -> Result<(), ActorError> {
        if incarnation != self.myself.incarnation() {
            return Ok(());
        }
        let state_machine = self.state_machine.as_ref().expect("the Raft log is opened after the snapshot is loaded");
        let behind = self.restored_from.as_ref().and_then(|RestoredSnapshot { position, .. }| {
            Some((*position, hard_state_after_snapshot(&recovered, *position)?))
        });
        if let Some((at, hard_state)) = behind {
            // The snapshot was fetched from a peer and is ahead of the Raft log. Reset the log to it, then open the log again.
            return self.persist(0, RaftLogOp::Install { at, hard_state });
        }
        let ReplicaStartConfig { shard, id, initial_members, .. } = &self.arguments.group;
        let options = ReplicaOptions {
            shard: *shard,
            id: *id,
            members: self
                .restored_from
                .as_ref()
                .map_or_else(|| initial_members.clone(), |origin| origin.members.clone()),
            boot: self.arguments.env.boot,
            incarnation,
            seed: self.arguments.env.random.next_u64(),
            knobs: self.arguments.env.knobs.consensus,
        };
        let GroupMembership { voters, outgoing, learners, .. } = &options.members;
        tracing::debug!(
            name: "replica_started", node = self.arguments.env.node.0, shard = %shard, replica = id.0, index = state_machine.applied().0, ?voters,
            ?outgoing, ?learners, "replica started"
        );
        match Core::new(options, recovered, state_machine.applied()) {
            Ok(core) => self.core = Some(core),
            Err(error) if state_machine.has_corrupt_newer_snapshot() => {
                tracing::error!(shard = %self.arguments.group.shard, %error, "replica cannot start until its snapshot is repaired");
                self.myself.detail("waits", format_args!("for its snapshot to be repaired: {error}"));
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        self.publish();
        self.notify_bundler();
        if self.core.as_ref().is_some_and(|core| is_sole_voter(core.members(), core.id())) {
            return self.advance(Event::Campaign);
        }
        Ok(())
    }

    fn refresh_locations(&mut self) {
        let group = &self.arguments.group;
        let locations = self.arguments.node_state.cluster().current().replica_locations(group.shard);
        self.locations = if locations.is_empty() { group.locations.clone() } else { locations };
    }

    /// Returns the node of a replica, if known.
    fn node_of(&self, id: ReplicaId) -> Option<NodeId> {
        self.locations.get(&id).or_else(|| self.learned_locations.get(&id)).copied()
    }

    fn received(&mut self, from: NodeId, bytes: &Bytes) -> Result<(), ActorError> {
        let message = match RaftMessage::decode(bytes) {
            Ok(message) => message,
            Err(error) => {
                tracing::warn!(shard = %self.arguments.group.shard, %error, "dropping a Raft message that cannot be decoded");
                return Ok(());
            }
        };
        self.recency.observe(&message);
        self.voter_change.hear(message.from);
        if !self.locations.contains_key(&message.from) {
            if self.learned_locations.len() >= limits::MEMBERS_MAX {
                self.learned_locations.pop_first();
            }
            self.learned_locations.insert(message.from, from);
        }
        self.admit(message).map_or(Ok(()), |message| self.advance(Event::Receive(message)))
    }

    fn persisted(&mut self, number: u64) -> Result<(), ActorError> {
        if self.core.is_none() {
            return self.open_raft_log();
        }
        let restarted = self.myself.incarnation() > Incarnation(1);
        let takes_all = if millpond_core::mutant!(StaleIncarnation) {
            restarted
        } else {
            millpond_core::mutant!(PersistedOutOfOrder)
        };
        if takes_all {
            while let Some((number, _)) = self.unpersisted.pop_first() {
                self.advance(Event::Persisted { number })?;
            }
            return Ok(());
        }
        self.unpersisted.remove(&number);
        self.advance(Event::Persisted { number })
    }

    fn tick(&mut self) -> Result<(), ActorError> {
        let tick = self.ticks;
        if let Some(time) = self.state_machine.as_deref().and_then(StateMachine::shard_time) {
            self.clock.observe(time, self.arguments.node_state.time(), self.arguments.env.clock.now());
        }
        if self.arguments.settings.refresh() {
            self.lifecycle.set_options(self.arguments.lifecycle_options());
        }
        self.step_lifecycle(LifecycleEvent::SealCheck { tick })?;
        if self.state_machine.as_ref().is_some_and(|state_machine| state_machine.has_too_many_claims()) {
            self.step_lifecycle(LifecycleEvent::SealRequested { force_trim: false })?;
        }
        let settings = &self.arguments.settings;
        let budgets = [settings.retention.shard_bytes, settings.wanted_retention.shard_bytes];
        if budgets != [None; 2]
            && self.ingests()
            && let Some(state_machine) = &self.state_machine
        {
            let others = self.arguments.node_state.shards().retained_by_family(self.arguments.group.shard);
            let share = |budget| shared_limit(budget, state_machine.retained_segments(), &others);
            self.lifecycle.set_shard_bytes(budgets.map(|budget| budget.map(share)));
        }
        self.step_lifecycle(LifecycleEvent::RetentionCheck { tick })?;
        self.step_lifecycle(LifecycleEvent::KeyCheck { tick })?;
        self.leave_sick_node()?;
        if !self.skips_tick() {
            if self.arguments.group.leads_first && self.core.as_ref().is_some_and(never_had_leader) {
                // The preferred leader of a new group campaigns on every tick until a leader is elected, because the other replicas may not be
                // running yet.
                self.advance(Event::Campaign)?;
            }
            for _ in 0..limits::TICKS_AT_ONCE {
                self.advance(Event::Tick)?;
            }
        }
        // Changes from entries and elections are published immediately. The rest of the status, such as which followers respond, may be a
        // second old. During a replica move, publish and reconcile the Raft membership on every tick, because the move waits for the new
        // replica to catch up. Otherwise only learners can change, which is not urgent.
        self.ticks += 1;
        self.publish_recency();
        let moves = self.arguments.node_state.cluster().current().moves().contains_key(&self.arguments.group.shard);
        if moves || self.ticks.is_multiple_of(limits::PUBLISH_TICKS) {
            self.publish();
            return self.reconcile_membership();
        }
        Ok(())
    }

    /// Proposes an entry, with a delay if sealing has fallen behind. A delay is better than a refusal, because the client's retries would
    /// take resources from sealing.
    fn append(&mut self, payload: Bytes, reply: AppendReply) -> Result<(), ActorError> {
        let leads = self.core.as_ref().is_some_and(|core| core.role() == RaftRole::Leader);
        let Some(state_machine) = self.state_machine.as_ref().filter(|_| leads && self.has_records(&payload)) else {
            return self.propose(payload, reply);
        };
        let (node_state, head_limits) = (&self.arguments.node_state, &self.arguments.settings.head_limits);
        let (bytes, own) =
            (Command::raw_bytes(&payload).max(payload.len() as u64), head_limits.weighted_size(state_machine.head()));
        let peer_excess = node_state.peers().max_pressure(self.locations.values().copied()).excess;
        let heads = HeadTotals { peer_excess, ..node_state.shards().heads(head_limits) };
        match self.throttle.admit(Instant::now(), bytes, own, heads, *head_limits) {
            ThrottleDecision::Now => self.propose(payload, reply),
            ThrottleDecision::After(wait) => {
                drop(self.myself.cast_after(wait, ReplicaMessage::DelayedAppend { payload, reply }));
                Ok(())
            }
            ThrottleDecision::Refused => {
                reply.send(AppendOutcome::Busy);
                Ok(())
            }
        }
    }

    /// Returns true if the group stores client records. The metadata group is exempt from backpressure: it is small, and must keep working
    /// if disks or memory are full.
    fn ingests(&self) -> bool {
        self.arguments.group.shard != ShardId::METADATA
    }

    /// Returns true if backpressure applies to a proposal.
    fn has_records(&self, payload: &[u8]) -> bool {
        self.ingests() && !Command::is_control(payload)
    }

    fn propose(&mut self, payload: Bytes, reply: AppendReply) -> Result<(), ActorError> {
        let (Some(core), Some(state_machine)) = (&self.core, &self.state_machine) else {
            reply.send(AppendOutcome::NotLeader(None));
            return Ok(());
        };
        if core.role() != RaftRole::Leader {
            reply.send(AppendOutcome::NotLeader(self.leader()));
            return Ok(());
        }
        if let Err(error) = state_machine.check_proposal(&payload) {
            // Reply `Busy`, which tells the sender that the entry was not appended. The command is unknown to this build, so a retry can
            // succeed after an upgrade.
            tracing::warn!(name: "proposal_rejected", shard = %self.arguments.group.shard, %error, "rejected a proposal");
            reply.send(AppendOutcome::Busy);
            return Ok(());
        }
        let node_state = &self.arguments.node_state;
        let full = self.has_records(&payload)
            && (node_state.disk().check_space().is_err() || !node_state.has_room(self.arguments.group.shard));
        if full || self.proposals.len() >= limits::PROPOSALS_WAITING_MAX {
            reply.send(AppendOutcome::Busy);
            return Ok(());
        }
        if self.has_records(&payload) {
            self.arguments.transfers.record_ingest();
        }
        let payload = state_machine.stamp(payload, self.clock.stamp(self.arguments.now()));
        let ticket = self.next_ticket();
        self.proposals.insert(ticket, (reply, Instant::now()));
        self.advance(Event::Propose { ticket, payload })
    }

    fn read(
        &mut self,
        linearizable: bool,
        reply: RpcReplyPort<Result<ShardView, ReadRefusal>>,
    ) -> Result<(), ActorError> {
        let (Some(core), Some(state_machine)) = (&self.core, &self.state_machine) else {
            let _ = reply.send(Err(ReadRefusal::Recovering));
            return Ok(());
        };
        if !linearizable {
            let _ = reply.send(state_machine.view().ok_or(ReadRefusal::NoRecords));
            return Ok(());
        }
        if core.role() != RaftRole::Leader {
            let _ = reply.send(Err(ReadRefusal::NotLeader(self.leader())));
            return Ok(());
        }
        if millpond_core::mutant!(ReadWithoutIndex) {
            let _ = reply.send(state_machine.view().ok_or(ReadRefusal::NoRecords));
            return Ok(());
        }
        if self.reads.len() >= limits::READS_WAITING_MAX {
            let _ = reply.send(Err(ReadRefusal::Busy));
            return Ok(());
        }
        let ticket = self.next_ticket();
        self.reads.insert(ticket, reply);
        self.advance(Event::Read { ticket })
    }

    /// Transfers leadership to the replica on `node` if it is a caught-up voter. Writes would stall during a transfer to any other.
    fn transfer_leadership(&mut self, node: NodeId) -> Result<(), ActorError> {
        let Some(core) = &self.core else { return Ok(()) };
        let caught_up = self.caught_up();
        let fit = |peer: &&RaftFollowerStatus| {
            self.node_of(peer.id) == Some(node) && !peer.learner && caught_up.contains(&peer.id)
        };
        let to = core.peers().iter().find(fit).map(|peer| peer.id);
        to.map_or(Ok(()), |to| self.advance(Event::Transfer { to }))
    }

    fn next_ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    fn leader(&self) -> Option<NodeId> {
        self.node_of(self.core.as_ref()?.leader()?)
    }
}

/// Returns true if the group has never had a leader.
fn never_had_leader(core: &Core) -> bool {
    core.last_index() == RaftIndex(0) && core.leader().is_none()
}

/// Returns true if `id` is the only voter and can elect itself.
fn is_sole_voter(members: &GroupMembership, id: ReplicaId) -> bool {
    !members.is_joint() && members.voters.iter().eq([&id])
}
