//! The `replica` actor: drives one `consensus::Replica` and its state machine.
//!
//! Parent: `shard-N` or `metadata`. It receives ticks, Raft messages, proposals, reads and the results of its own effects. It sends to the
//! WAL writer, to peers, and to its sealer and snapshotter. At startup it loads its snapshot, then its Raft log, and joins the group only
//! when it has both. A restart loses only the unanswered requests, because the next incarnation reads the same snapshot and log.

mod carry_out;
mod copying;
mod sealing;
mod steering;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond::consensus::{Effect, Event, Message, PeerStatus};
use millpond::consensus::{Replica as Core, ReplicaOptions, Role, hard_state_behind};
use millpond::entry::{Members, Recovered};
use millpond::id::{Incarnation, Index, NodeId, ReplicaId, ShardId};
use millpond::limits;
use millpond::merging;
use millpond::query::View;
use millpond::retention::Policy;
use millpond::shard::Command;
use millpond::shard::lifecycle::{Event as LifecycleEvent, Lifecycle, LifecycleOptions};
use millpond::storage::wal::LogOp;
use ractor::RpcReplyPort;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::board::heads::{Admission, Budget, Heads, Pace};
use crate::board::{Board, Phase, Standing};
use crate::env::{Env, Lane};
use crate::links::Links;
use crate::log_writer::LogWriterMessage;
use crate::machine::{Machine, Origin};
use crate::messages::append::{AppendOutcome, AppendReply};
use crate::messages::{ReadRefusal, ReplicaMessage};
use crate::metrics::Metrics;
use crate::shards::Group;
use crate::shards::copies::fetcher::FetcherMessage;
use crate::shards::sealer::SealerMessage;
use crate::shards::snapshotter::SnapshotterMessage;
use crate::site::folder::Folder;
use crate::site::transfers::Transfers;
use crate::supervision::{Actor, ActorError, Address, Own};

#[derive(Debug)]
pub struct ReplicaActor;

pub struct ReplicaArguments {
    /// The group and the local replica. In a new group the preferred leader campaigns immediately, so that leaders are spread over the
    /// nodes from the start.
    pub group: Group,
    /// The node's head memory limits.
    pub budget: Budget,
    pub folder: Folder,
    /// A head older than this is sealed regardless of its size.
    pub head_age_max: Duration,
    pub retention: Arc<Policy>,
    pub merging: merging::Policy,
    /// The node's single compaction slot, shared by the shards that it leads.
    pub merges: Arc<Semaphore>,
    /// `None` for the metadata group.
    pub sealer: Option<Address<SealerMessage>>,
    pub snapshotter: Address<SnapshotterMessage>,
    pub fetcher: Address<FetcherMessage>,
    pub log: Address<LogWriterMessage>,
    pub links: Links,
    /// The shared node state, where the replica publishes its status.
    pub board: Board,
    pub env: Env,
    pub metrics: Arc<Metrics>,
    /// Notified of ingest, so that transfers slow down for it.
    pub transfers: Transfers,
}

impl ReplicaArguments {
    /// Returns the clock that shard time follows, in nanoseconds since the Unix epoch.
    fn now(&self) -> i64 {
        self.board.sober(self.env.clock.now())
    }

    fn lifecycle_options(&self) -> LifecycleOptions {
        let (idle_after, idle_bytes_min) = self.env.knobs.head_rest;
        LifecycleOptions {
            has_records: self.group.shard != ShardId::METADATA,
            head_age_max: self.head_age_max,
            idle_after,
            idle_bytes_min,
            retention: Arc::clone(&self.retention),
            compaction: self.merging,
        }
    }
}

pub struct ReplicaState {
    myself: Own<ReplicaMessage>,
    arguments: ReplicaArguments,
    /// The node of each replica in the group, according to the cluster state.
    homes: BTreeMap<ReplicaId, NodeId>,
    /// Replica locations learned from incoming messages. A node that was offline for long may have an outdated cluster state.
    heard: BTreeMap<ReplicaId, NodeId>,
    /// `None` until the snapshot is loaded.
    machine: Option<Box<Machine>>,
    /// The snapshot that `machine` was restored from, if any.
    origin: Option<Origin>,
    /// `None` until the Raft log is loaded.
    core: Option<Core>,
    effects: Vec<Effect>,
    ticks: u64,
    tickets: u64,
    proposals: BTreeMap<u64, (AppendReply, Instant)>,
    reads: BTreeMap<u64, RpcReplyPort<Result<View, ReadRefusal>>>,
    /// Confirmed reads that wait until their index is applied.
    ripening: BTreeMap<Index, Vec<RpcReplyPort<Result<View, ReadRefusal>>>>,
    lifecycle: Lifecycle,
    /// One entry for each pending seal of `lifecycle`, in the same order.
    seals: VecDeque<sealing::SealData>,
    /// Set while the replica needs a snapshot because the leader has trimmed the entries that it lacks.
    copying: Option<copying::Copying>,
    /// Held while a seal of this leader compacts segments.
    compaction_slot: Option<OwnedSemaphorePermit>,
    started: Instant,
    /// The payload bytes of each WAL write that is not yet durable, by write number.
    unpersisted: BTreeMap<u64, u64>,
    /// Applies backpressure to writes while sealing falls behind.
    pace: Pace,
}

impl Actor for ReplicaActor {
    type Message = ReplicaMessage;
    type Arguments = ReplicaArguments;
    type State = ReplicaState;

    async fn pre_start(
        &self,
        myself: &Own<ReplicaMessage>,
        arguments: ReplicaArguments,
    ) -> Result<ReplicaState, ActorError> {
        let mut state = ReplicaState {
            myself: myself.clone(),
            lifecycle: Lifecycle::new(arguments.lifecycle_options()),
            arguments,
            homes: BTreeMap::new(),
            heard: BTreeMap::new(),
            machine: None,
            origin: None,
            core: None,
            effects: Vec::new(),
            ticks: 0,
            tickets: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            ripening: BTreeMap::new(),
            seals: VecDeque::new(),
            copying: None,
            compaction_slot: None,
            started: Instant::now(),
            unpersisted: BTreeMap::new(),
            pace: Pace::default(),
        };
        state.look_for_homes();
        state.publish();
        state.restore();
        Ok(state)
    }

    async fn handle(
        &self,
        _: &Own<ReplicaMessage>,
        message: ReplicaMessage,
        state: &mut ReplicaState,
    ) -> Result<(), ActorError> {
        state.receive(message)
    }
}

impl Drop for ReplicaState {
    /// Publishes that the replica is down, so that it does not appear to be leader after a stop or a crash.
    fn drop(&mut self) {
        let Group { shard, id, .. } = self.arguments.group;
        self.arguments.board.stands(Standing { phase: Phase::Down, replica: Some(id), ..Standing::unknown(shard) });
    }
}

impl ReplicaState {
    fn receive(&mut self, message: ReplicaMessage) -> Result<(), ActorError> {
        match message {
            ReplicaMessage::Tick => self.tick(),
            ReplicaMessage::Restored(outcome) => self.restored(outcome),
            ReplicaMessage::Opened { incarnation, recovered } => self.opened(incarnation, recovered),
            ReplicaMessage::ClusterChanged => {
                self.look_for_homes();
                Ok(())
            }
            ReplicaMessage::Receive { from, message } => self.received(from, &message),
            ReplicaMessage::Persisted { incarnation, number } if incarnation == self.myself.incarnation() => {
                self.persisted(number)
            }
            ReplicaMessage::Persisted { .. } => Ok(()),
            ReplicaMessage::Fetched { number, entries } => self.advance(Event::Fetched { number, entries }),
            ReplicaMessage::Append { payload, reply } => self.append(payload, reply),
            ReplicaMessage::Held { payload, reply } => self.propose(payload, reply),
            ReplicaMessage::Read { linearizable, reply } => self.read(linearizable, reply),
            ReplicaMessage::Seal { let_go } => {
                self.step_lifecycle(LifecycleEvent::SealRequested { force_trim: let_go })
            }
            ReplicaMessage::WorkerStarted(stage) => self.step_lifecycle(LifecycleEvent::WorkerStarted(stage)),
            ReplicaMessage::RetrySeal => self.step_lifecycle(LifecycleEvent::RetryDue),
            ReplicaMessage::SegmentWritten { through, outcome } => self.segment_written(through, outcome),
            ReplicaMessage::Merged { through, merged } => self.compaction_ended(through, merged),
            ReplicaMessage::SnapshotWritten { through, outcome } => self.snapshot_written(through, outcome),
            ReplicaMessage::Copied(outcome) => self.copied(outcome),
            ReplicaMessage::RetryCopy { leader, position } => {
                self.retry_copy(leader, position);
                Ok(())
            }
            ReplicaMessage::Transfer(node) => self.transfer(node),
            ReplicaMessage::Doubted(node) if self.leader() == Some(node) => self.advance(Event::Campaign),
            ReplicaMessage::Doubted(_) => Ok(()),
            ReplicaMessage::Segment { offsets, reply } => {
                drop(reply.send(self.segment(offsets)));
                Ok(())
            }
            ReplicaMessage::Repaired(segments) => {
                if let Some(machine) = &mut self.machine {
                    machine.replace(&segments);
                }
                Ok(())
            }
            ReplicaMessage::SnapshotRepaired => {
                if self.core.is_none() && self.machine.as_ref().is_some_and(|machine| machine.is_from_before_damage()) {
                    self.myself.renew("restarting from a repaired snapshot");
                }
                Ok(())
            }
            ReplicaMessage::WorkPanicked(what) => Err(format!("{what} panicked on a worker thread").into()),
        }
    }

    /// Reads the snapshot on a worker thread.
    fn restore(&self) {
        let ReplicaArguments { env, group, folder, .. } = &self.arguments;
        let (disk, shard) = (Arc::clone(&env.disk), group.shard);
        folder.run(env, Lane::Files, &self.myself, "reading the snapshot", move || {
            let restored = Machine::restore(&disk, shard).map(|(machine, origin)| (Box::new(machine), origin));
            ReplicaMessage::Restored(restored.map_err(|error| error.to_string()))
        });
    }

    fn restored(&mut self, outcome: Result<(Box<Machine>, Option<Origin>), String>) -> Result<(), ActorError> {
        let (machine, origin) = outcome.map_err(|error| format!("cannot read the snapshot: {error}"))?;
        if let Machine::Metadata(metadata) = &*machine {
            self.arguments.board.cluster_is(Arc::clone(metadata.cluster()));
        }
        (self.machine, self.origin) = (Some(machine), origin);
        self.open_log()
    }

    fn open_log(&self) -> Result<(), ActorError> {
        let Group { shard, id: replica, .. } = self.arguments.group;
        let (incarnation, reply) = (self.myself.incarnation(), self.myself.clone());
        self.arguments.log.cast(LogWriterMessage::Open { shard, replica, incarnation, reply })?;
        Ok(())
    }

    fn opened(&mut self, incarnation: Incarnation, recovered: Recovered) -> Result<(), ActorError> {
        if incarnation != self.myself.incarnation() {
            return Ok(());
        }
        let machine = self.machine.as_ref().expect("the Raft log is opened after the snapshot is loaded");
        let behind = self
            .origin
            .as_ref()
            .and_then(|Origin { position, .. }| Some((*position, hard_state_behind(&recovered, *position)?)));
        if let Some((at, hard_state)) = behind {
            // The snapshot was fetched from a peer and is ahead of the Raft log. Reset the log to it, then open the log again.
            return self.persist(0, LogOp::Install { at, hard_state });
        }
        let Group { shard, id, began, .. } = &self.arguments.group;
        let options = ReplicaOptions {
            shard: *shard,
            id: *id,
            members: self.origin.as_ref().map_or_else(|| began.clone(), |origin| origin.members.clone()),
            boot: self.arguments.env.boot,
            incarnation,
            seed: self.arguments.env.random.draw(),
            knobs: self.arguments.env.knobs.consensus,
        };
        let Members { voters, outgoing, learners, .. } = &options.members;
        tracing::debug!(
            name: "replica_started", node = self.arguments.env.node.0, shard = %shard, replica = id.0, index = machine.applied().0, ?voters,
            ?outgoing, ?learners, "replica started"
        );
        match Core::new(options, recovered, machine.applied()) {
            Ok(core) => self.core = Some(core),
            Err(error) if machine.is_from_before_damage() => {
                tracing::error!(shard = %self.arguments.group.shard, %error, "replica cannot start until its snapshot is repaired");
                self.myself.detail("waits", format_args!("for its snapshot to be repaired: {error}"));
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        self.publish();
        if self.core.as_ref().is_some_and(|core| is_sole_voter(core.members(), core.id())) {
            return self.advance(Event::Campaign);
        }
        Ok(())
    }

    fn look_for_homes(&mut self) {
        let group = &self.arguments.group;
        let homes = self.arguments.board.cluster().borrow().homes(group.shard);
        self.homes = if homes.is_empty() { group.homes.clone() } else { homes };
    }

    /// Returns the node of a replica, if known.
    fn home(&self, id: ReplicaId) -> Option<NodeId> {
        self.homes.get(&id).or_else(|| self.heard.get(&id)).copied()
    }

    fn received(&mut self, from: NodeId, bytes: &Bytes) -> Result<(), ActorError> {
        let message = Message::decode(bytes);
        if let Ok(Message { from: id, .. }) = &message
            && !self.homes.contains_key(id)
        {
            if self.heard.len() >= limits::MEMBERS_MAX {
                self.heard.pop_first();
            }
            self.heard.insert(*id, from);
        }
        match message {
            // Drop entries while the WAL is stalled, for example by a full disk, so that they do not pile up in memory. Raft resends them.
            Ok(message) if message.payload_bytes() > 0 && self.is_behind() => Ok(()),
            Ok(message) => self.advance(Event::Receive(message)),
            Err(error) => {
                tracing::warn!(shard = %self.arguments.group.shard, %error, "dropping a Raft message that cannot be decoded");
                Ok(())
            }
        }
    }

    fn persisted(&mut self, number: u64) -> Result<(), ActorError> {
        if self.core.is_none() {
            return self.open_log();
        }
        let restarted = self.myself.incarnation() > Incarnation(1);
        let takes_all =
            if millpond::mutant!(StaleIncarnation) { restarted } else { millpond::mutant!(PersistedOutOfOrder) };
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
        self.step_lifecycle(LifecycleEvent::SealCheck { tick })?;
        self.step_lifecycle(LifecycleEvent::RetentionCheck { tick })?;
        self.step_lifecycle(LifecycleEvent::KeyCheck { tick })?;
        if self.arguments.group.leads_first && self.core.as_ref().is_some_and(is_untouched) {
            // The other replicas may not be running yet, so this is repeated on every tick.
            self.advance(Event::Campaign)?;
        }
        for _ in 0..limits::TICKS_AT_ONCE {
            self.advance(Event::Tick)?;
        }
        // Changes from entries and elections are published immediately. The rest, such as which followers respond, may be a second old.
        // During a move, publish and reconcile on every tick, because the planner waits for the new replica to catch up. Otherwise only
        // learners can change, which is not urgent.
        self.ticks += 1;
        let moves = self.arguments.board.cluster().borrow().moves().contains_key(&self.arguments.group.shard);
        if moves || self.ticks.is_multiple_of(limits::PUBLISH_TICKS) {
            self.publish();
            return self.steer();
        }
        Ok(())
    }

    /// Proposes an entry, with a delay if sealing has fallen behind. A delay is better than a refusal, because the client's retries would
    /// take resources from sealing.
    fn append(&mut self, payload: Bytes, reply: AppendReply) -> Result<(), ActorError> {
        let leads = self.core.as_ref().is_some_and(|core| core.role() == Role::Leader);
        let Some(machine) = self.machine.as_ref().filter(|_| leads && self.ingests()) else {
            return self.propose(payload, reply);
        };
        let ReplicaArguments { board, budget, .. } = &self.arguments;
        let (bytes, own) = (Command::raw_bytes(&payload).max(payload.len() as u64), budget.weigh(machine.head()));
        let elsewhere = board.pressure_of(self.homes.values().copied()).excess;
        let heads = Heads { elsewhere, ..board.heads(budget) };
        match self.pace.admit(Instant::now(), bytes, own, heads, *budget) {
            Admission::Now => self.propose(payload, reply),
            Admission::After(wait) => {
                drop(self.myself.cast_after(wait, ReplicaMessage::Held { payload, reply }));
                Ok(())
            }
            Admission::Refused => {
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

    fn propose(&mut self, payload: Bytes, reply: AppendReply) -> Result<(), ActorError> {
        let (Some(core), Some(machine)) = (&self.core, &self.machine) else {
            reply.send(AppendOutcome::NotLeader(None));
            return Ok(());
        };
        if core.role() != Role::Leader {
            reply.send(AppendOutcome::NotLeader(self.leader()));
            return Ok(());
        }
        if let Err(error) = machine.check_proposal(&payload) {
            // `Busy` means that the entry is in no log. A retry can succeed once the leader runs a newer build.
            tracing::warn!(name: "proposal_rejected", shard = %self.arguments.group.shard, %error, "rejected a proposal");
            reply.send(AppendOutcome::Busy);
            return Ok(());
        }
        let full = self.ingests() && self.arguments.board.takes_ingest().is_err();
        if full || self.proposals.len() >= limits::PROPOSALS_WAITING_MAX {
            reply.send(AppendOutcome::Busy);
            return Ok(());
        }
        if self.ingests() {
            self.arguments.transfers.stores();
        }
        let payload = machine.stamp(payload, self.arguments.now());
        let ticket = self.ticket();
        self.proposals.insert(ticket, (reply, Instant::now()));
        self.advance(Event::Propose { ticket, payload })
    }

    fn read(&mut self, linearizable: bool, reply: RpcReplyPort<Result<View, ReadRefusal>>) -> Result<(), ActorError> {
        let (Some(core), Some(machine)) = (&self.core, &self.machine) else {
            let _ = reply.send(Err(ReadRefusal::Recovering));
            return Ok(());
        };
        if !linearizable {
            let _ = reply.send(machine.view().ok_or(ReadRefusal::NoRecords));
            return Ok(());
        }
        if core.role() != Role::Leader {
            let _ = reply.send(Err(ReadRefusal::NotLeader(self.leader())));
            return Ok(());
        }
        if millpond::mutant!(ReadWithoutIndex) {
            let _ = reply.send(machine.view().ok_or(ReadRefusal::NoRecords));
            return Ok(());
        }
        if self.reads.len() >= limits::READS_WAITING_MAX {
            let _ = reply.send(Err(ReadRefusal::Busy));
            return Ok(());
        }
        let ticket = self.ticket();
        self.reads.insert(ticket, reply);
        self.advance(Event::Read { ticket })
    }

    fn is_behind(&self) -> bool {
        self.unpersisted.values().sum::<u64>() > limits::UNCOMMITTED_BYTES_MAX
    }

    /// Transfers leadership to the replica on `node` if it is a caught-up voter. Writes would stall during a transfer to any other.
    fn transfer(&mut self, node: NodeId) -> Result<(), ActorError> {
        let Some(core) = &self.core else { return Ok(()) };
        let caught_up = self.caught_up();
        let fit =
            |peer: &&PeerStatus| self.home(peer.id) == Some(node) && !peer.learner && caught_up.contains(&peer.id);
        let to = core.peers().iter().find(fit).map(|peer| peer.id);
        to.map_or(Ok(()), |to| self.advance(Event::Transfer { to }))
    }

    fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    fn leader(&self) -> Option<NodeId> {
        self.home(self.core.as_ref()?.leader()?)
    }
}

/// Returns true if the group has never had a leader.
fn is_untouched(core: &Core) -> bool {
    core.last_index() == Index(0) && core.leader().is_none()
}

/// Returns true if `id` is the only voter and can elect itself.
fn is_sole_voter(members: &Members, id: ReplicaId) -> bool {
    !members.is_joint() && members.voters.iter().eq([&id])
}
