//! Connects the replica actor to its [`Lifecycle`], which makes all seal, compaction and retention decisions. This module turns
//! messages into events, carries out the effects, and holds the data of the pending seals.
//!
//! [`Lifecycle`]: millpond::shard::lifecycle::Lifecycle

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond::consensus::{Event as RaftEvent, Replica as Core, Role};
use millpond::id::{Index, Level, NodeId, Offset, ReplicaId};
use millpond::shard::lifecycle::{
    CompactionOutcome, Effect, Event, LifecycleContext, ReplicaProgress, SealStage, SegmentStatus,
};
use millpond::shard::{Command, SealJob};
use millpond::storage::segment::Segment;
use millpond::transfer::wire::Refusal;
use tokio::time::Instant;

use super::{ReplicaArguments, ReplicaState};
use crate::machine::{Machine, MachineError, SealWork, Written};
use crate::messages::ReplicaMessage;
use crate::messages::append::AppendReply;
use crate::shards::sealer::{Done, Order, SealerMessage};
use crate::shards::snapshotter::SnapshotterMessage;
use crate::supervision::ActorError;

/// The input and output of a seal that is applied but not yet durable.
pub(super) struct SealData {
    work: Arc<SealWork>,
    written: Option<Written>,
    compaction_inputs: Option<Vec<Arc<Segment>>>,
    done: Arc<Done>,
}

impl SealData {
    fn new(work: Arc<SealWork>) -> Self {
        Self { work, written: None, compaction_inputs: None, done: Arc::default() }
    }
}

/// The parts of the actor's state that the lifecycle reads.
struct ReplicaContext<'a> {
    arguments: &'a ReplicaArguments,
    machine: Option<&'a Machine>,
    core: Option<&'a Core>,
    locations: &'a BTreeMap<ReplicaId, NodeId>,
    started: Instant,
    needs_transfer: bool,
}

impl LifecycleContext for ReplicaContext<'_> {
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_clock(&self) -> i64 {
        self.arguments.now()
    }

    fn progress(&self) -> Option<ReplicaProgress> {
        let (machine, core) = (self.machine?, self.core?);
        Some(machine.progress(core.role() == Role::Leader, core.term()))
    }

    fn slowest_follower(&self) -> Option<Index> {
        self.core?.peers().iter().filter(|peer| peer.active).map(|peer| peer.matched).min()
    }

    fn segments(&self) -> Vec<SegmentStatus> {
        self.machine.map_or_else(Vec::new, Machine::segment_statuses)
    }

    fn has_disk_space(&self) -> bool {
        let board = &self.arguments.board;
        board.takes_ingest().is_ok() && self.locations.values().all(|node| board.is_peer_fit(*node))
    }

    fn has_memory_pressure(&self) -> bool {
        let ReplicaArguments { board, budget, .. } = self.arguments;
        let (heads, peers) = (board.heads(budget), board.pressure_of(self.locations.values().copied()));
        budget.fills(heads) || budget.pressure(heads).excess.max(peers.excess) > 0
    }

    fn needs_snapshot_transfer(&self) -> bool {
        self.needs_transfer
    }

    fn keys_to_keep(&self) -> Option<u64> {
        let ReplicaArguments { board, budget, .. } = self.arguments;
        let (keys, memory) = self.machine?.keys();
        budget.keys_to_keep(board.heads(budget).replicas, keys, memory)
    }

    fn supports_key_eviction(&self) -> bool {
        self.arguments.board.level() >= Level::PARTS
    }
}

impl ReplicaState {
    /// Steps the lifecycle and carries out its effects. An effect may step it again, directly or through Raft.
    pub(super) fn step_lifecycle(&mut self, event: Event) -> Result<(), ActorError> {
        let context = ReplicaContext {
            arguments: &self.arguments,
            machine: self.machine.as_deref(),
            core: self.core.as_ref(),
            locations: &self.homes,
            started: self.started,
            needs_transfer: self.copying.is_some(),
        };
        let effects = self.lifecycle.step(event, &context);
        effects.into_iter().try_for_each(|effect| self.run_lifecycle_effect(effect))
    }

    fn run_lifecycle_effect(&mut self, effect: Effect) -> Result<(), ActorError> {
        match effect {
            Effect::AcquireCompactionSlot { range } => {
                let slot = Arc::clone(&self.arguments.merges).try_acquire_owned().ok();
                let acquired = slot.is_some();
                self.compaction_slot = slot.or(self.compaction_slot.take());
                self.step_lifecycle(Event::CompactionSlot { range, acquired })?;
            }
            Effect::ReleaseCompactionSlot => self.compaction_slot = None,
            Effect::ProposeSeal { hold, compaction } => {
                let ticket = self.ticket();
                self.proposals.insert(ticket, (AppendReply::nobody(), Instant::now()));
                self.step_lifecycle(Event::SealProposed { ticket })?;
                self.propose_command(ticket, Command::encode_merging_seal(hold, compaction))?;
            }
            Effect::ProposeDrop { below } => {
                let ticket = self.ticket();
                self.propose_command(ticket, Command::encode_drop(below))?;
            }
            Effect::ProposeKeyEviction { keep } => {
                let ticket = self.ticket();
                self.propose_command(ticket, Command::encode_forget(keep))?;
            }
            Effect::CaptureMetadata => {
                let work =
                    self.loaded_machine().capture_metadata().expect("only the metadata group captures its state");
                self.seals.push_back(SealData::new(Arc::new(work)));
            }
            Effect::Dispatch(stage) => {
                if !self.dispatch_seal(stage) {
                    self.step_lifecycle(Event::DispatchFailed)?;
                }
            }
            Effect::Resume => {
                self.begin_copy();
                self.step_lifecycle(Event::Resumed)?;
            }
            Effect::MarkUnreadable(offset) => self.loaded_machine().cannot_merge(offset),
            Effect::Register { through } => {
                let seal = self.seals.pop_front().expect("every pending seal has its data");
                assert_eq!(seal.work.through(), through, "the durable snapshot belongs to a different seal");
                let dropped = self.loaded_machine().register(&seal.work, seal.written);
                self.arguments.metrics.dropped(dropped.segments, dropped.bytes);
            }
            Effect::ReportSnapshot { through } => self.advance(RaftEvent::SnapshotWritten { through })?,
            Effect::Evict { through } => self.advance(RaftEvent::Evict { through })?,
            Effect::Trim { through } => {
                if self.core.as_ref().is_some_and(|core| through > core.trimmed().index) {
                    self.advance(RaftEvent::Trim { through })?;
                }
            }
            Effect::Publish => self.publish(),
            Effect::RetryLater { through, delay, error } => {
                tracing::warn!(shard = %self.arguments.group.shard, index = through.0, %error, "sealing failed; will retry");
                drop(self.myself.cast_after(delay, ReplicaMessage::RetrySeal));
            }
            Effect::Stop { through, error } => return Err(format!("sealing through {through} failed: {error}").into()),
        }
        Ok(())
    }

    fn loaded_machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("the lifecycle acts only after the snapshot is loaded")
    }

    fn propose_command(&mut self, ticket: u64, command: Bytes) -> Result<(), ActorError> {
        let now = self.arguments.now();
        let payload = self.loaded_machine().stamp(command, now);
        self.advance(RaftEvent::Propose { ticket, payload })
    }

    /// Sends the oldest seal to the worker for `stage`. Returns false if that worker is not running.
    fn dispatch_seal(&mut self, stage: SealStage) -> bool {
        let leader = self.leader().filter(|leader| *leader != self.arguments.env.node);
        let (Some(seal), Some(machine), Some(core)) = (self.seals.front(), &mut self.machine, &self.core) else {
            return false;
        };
        let (work, reply) = (Arc::clone(&seal.work), self.myself.clone());
        let order = |work, reply| Order { work, leader, done: Arc::clone(&seal.done), reply };
        let to_sealer = |message| self.arguments.sealer.as_ref().is_some_and(|sealer| sealer.cast(message).is_ok());
        match stage {
            SealStage::Segment => to_sealer(SealerMessage::Seal(order(work, reply))),
            SealStage::Compaction => {
                let segments = seal.compaction_inputs.clone().expect("the compaction stage has inputs");
                to_sealer(SealerMessage::Merge(order(work, reply), segments))
            }
            SealStage::Snapshot => {
                seal.written.as_ref().unwrap_or(&Written::default()).assert_covers(&work);
                let (manifest, replaced) = machine.manifest(seal.written.as_ref());
                let stale = millpond::mutant!(MembersOfAnotherIndex);
                let as_of = if stale { machine.sealed() } else { work.through() };
                let members = core.members_at(as_of).expect("the seal is not older than the newest snapshot").clone();
                let write = SnapshotterMessage::Write { work, manifest, replaced, members, reply };
                self.arguments.snapshotter.cast(write).is_ok()
            }
        }
    }

    pub(super) fn seal_applied(&mut self, job: Arc<SealJob>) -> Result<(), ActorError> {
        let event =
            Event::SealApplied { through: job.position().index, hold: job.hold(), compacts: job.merge().is_some() };
        self.seals.push_back(SealData::new(Arc::new(SealWork::Shard(job))));
        self.step_lifecycle(event)
    }

    pub(super) fn segment_written(
        &mut self,
        through: Index,
        outcome: Result<Written, MachineError>,
    ) -> Result<(), ActorError> {
        let awaited = self.lifecycle.awaits(through, SealStage::Segment);
        let Some(seal) = self.seals.front_mut().filter(|_| awaited) else { return Ok(()) };
        match outcome {
            Ok(written) => seal.written = Some(written),
            Err(error) => return self.write_failed(through, SealStage::Segment, &error),
        }
        seal.compaction_inputs = self.machine.as_ref().and_then(|machine| machine.to_merge(&seal.work));
        let compact = seal.compaction_inputs.is_some();
        self.step_lifecycle(Event::SegmentWritten { through, compact })
    }

    pub(super) fn compaction_ended(
        &mut self,
        through: Index,
        result: Result<Arc<Segment>, Option<Offset>>,
    ) -> Result<(), ActorError> {
        let awaited = self.lifecycle.awaits(through, SealStage::Compaction);
        let Some(seal) = self.seals.front_mut().filter(|_| awaited) else { return Ok(()) };
        seal.compaction_inputs = None;
        let outcome = match result {
            Ok(segment) => {
                seal.written.as_mut().expect("the segment stage precedes compaction").has_merged(segment);
                CompactionOutcome::Compacted
            }
            Err(Some(offset)) => CompactionOutcome::Damaged(offset),
            Err(None) => CompactionOutcome::Failed,
        };
        self.step_lifecycle(Event::CompactionEnded { through, outcome })
    }

    pub(super) fn snapshot_written(
        &mut self,
        through: Index,
        outcome: Result<(), MachineError>,
    ) -> Result<(), ActorError> {
        match outcome {
            Ok(()) => self.step_lifecycle(Event::SnapshotWritten { through }),
            Err(error) => self.write_failed(through, SealStage::Snapshot, &error),
        }
    }

    fn write_failed(&mut self, through: Index, stage: SealStage, error: &MachineError) -> Result<(), ActorError> {
        self.step_lifecycle(Event::WriteFailed { through, stage, class: error.class(), error: error.to_string() })
    }

    /// Returns a segment that a follower requests. Only a leader responds `Busy` for one that is still being written, so that two
    /// replicas never wait for each other.
    pub(super) fn segment(&self, offsets: (Offset, Offset)) -> Result<Arc<Segment>, Refusal> {
        let leads = self.core.as_ref().is_some_and(|core| core.role() == Role::Leader);
        let of_seal = |seal: &SealData| {
            let names = [seal.work.head(), seal.work.merge()].contains(&Some(offsets));
            names.then(|| seal.done.segment(offsets).ok_or(if leads { Refusal::Busy } else { Refusal::Gone }))
        };
        let registered = self.machine.as_ref().and_then(|machine| machine.segment(offsets));
        registered.map(Ok).or_else(|| self.seals.iter().find_map(of_seal)).unwrap_or(Err(Refusal::Gone))
    }
}
