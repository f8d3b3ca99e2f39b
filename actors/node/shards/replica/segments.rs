//! Connects the replica actor to its [`SegmentLifecycle`], which makes all seal, compaction and retention decisions. This module turns
//! messages into events, carries out the effects, and holds the data of the pending seals.
//!
//! [`SegmentLifecycle`]: millpond_core::shard::lifecycle::SegmentLifecycle

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::consensus::{Event as RaftEvent, RaftReplica as Core, RaftRole};
use millpond_core::entry::BundleMeta;
use millpond_core::id::{ClusterVersion, NodeId, Offset, RaftIndex, ReplicaId};
use millpond_core::shard::lifecycle::{
    CompactionOutcome, DiskRoom, DropOffer, Effect, Event, ReplicaProgress, SealStage, SegmentLifecycleContext,
    SegmentStatus,
};
use millpond_core::shard::{Command, SealJob};
use millpond_core::storage::segment::Segment;
use millpond_core::storage::segment_list::SegmentHandle;
use millpond_core::transfer::wire::TransferRefusal;
use tokio::time::Instant;

use super::{ReplicaActor, ReplicaArguments};
use crate::context::messages::ReplicaMessage;
use crate::context::messages::append::AppendReply;
use crate::runtime::supervision::ActorError;
use crate::shards::bundler::BundlerMessage;
use crate::shards::sealer::{SealResultCache, SealerJob, SealerMessage};
use crate::shards::snapshotter::{ObsoleteSegments, SnapshotterMessage};
use crate::shards::state_machine::{SealInput, StateMachine, StateMachineError, WrittenSegments};

/// The input and output of a seal whose Raft entry is applied but whose segment and snapshot are not yet durable.
pub(super) struct PendingSealData {
    work: Arc<SealInput>,
    written: Option<WrittenSegments>,
    compaction_inputs: Option<Vec<Arc<SegmentHandle>>>,
    done: Arc<SealResultCache>,
}

impl PendingSealData {
    fn new(work: Arc<SealInput>) -> Self {
        Self { work, written: None, compaction_inputs: None, done: Arc::default() }
    }
}

/// The parts of the replica actor's state on which seal, compaction and retention decisions are based.
struct LifecycleReplicaContext<'a> {
    arguments: &'a ReplicaArguments,
    state_machine: Option<&'a StateMachine>,
    core: Option<&'a Core>,
    locations: &'a BTreeMap<ReplicaId, NodeId>,
    started: Instant,
    needs_transfer: bool,
    slowest_follower: Option<RaftIndex>,
}

impl SegmentLifecycleContext for LifecycleReplicaContext<'_> {
    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn wall_clock(&self) -> i64 {
        self.arguments.now()
    }

    fn removal_time(&self) -> i64 {
        self.arguments.settings.removal_time()
    }

    fn progress(&self) -> Option<ReplicaProgress> {
        let (state_machine, core) = (self.state_machine?, self.core?);
        let mut progress = state_machine.progress(core.role() == RaftRole::Leader, core.term());
        // A replica of an older build erases only after a seal that follows every fence.
        progress.has_unsaved_control |= state_machine.has_unsaved_fence()
            && self.arguments.node_state.cluster().version() < ClusterVersion::RECOVERY;
        Some(progress)
    }

    fn slowest_follower(&self) -> Option<RaftIndex> {
        self.slowest_follower
    }

    fn segments(&self) -> Vec<SegmentStatus> {
        self.state_machine.map_or_else(Vec::new, StateMachine::segment_statuses)
    }

    fn wait_for_groups(&self, records: Range<Offset>) -> Option<Duration> {
        self.arguments.settings.wait_for_groups(self.arguments.group.shard, records)
    }

    fn has_disk_space(&self) -> bool {
        let node_state = &self.arguments.node_state;
        node_state.disk().check_space().is_ok()
            && node_state.health().with(|health| !self.locations.values().any(|node| health.is_full(*node)))
    }

    fn disk_room(&self) -> DiskRoom {
        self.arguments.node_state.disk_room(self.arguments.group.shard)
    }

    fn oldest_offer(&self) -> Option<DropOffer> {
        self.arguments.node_state.disk().oldest_offer()
    }

    fn has_memory_pressure(&self) -> bool {
        let (node_state, head_limits) = (&self.arguments.node_state, &self.arguments.settings.head_limits);
        let (heads, peers) =
            (node_state.shards().heads(head_limits), node_state.peers().max_pressure(self.locations.values().copied()));
        head_limits.is_filling(heads) || head_limits.pressure(heads).excess.max(peers.excess) > 0
    }

    fn needs_snapshot_transfer(&self) -> bool {
        self.needs_transfer
    }

    fn keys_to_keep(&self) -> Option<u64> {
        let (node_state, head_limits) = (&self.arguments.node_state, &self.arguments.settings.head_limits);
        let (keys, memory) = self.state_machine?.keys();
        head_limits.keys_to_keep(node_state.shards().heads(head_limits).replicas, keys, memory)
    }

    fn supports_key_eviction(&self) -> bool {
        self.arguments.node_state.cluster().version() >= ClusterVersion::PARTIAL_BATCHES
    }
}

impl ReplicaActor {
    /// Passes an event to the seal, compaction and retention logic and carries out its effects. An effect may call this again, directly or
    /// through Raft.
    pub(super) fn step_lifecycle(&mut self, event: Event) -> Result<(), ActorError> {
        let context = LifecycleReplicaContext {
            arguments: &self.arguments,
            state_machine: self.state_machine.as_deref(),
            core: self.core.as_ref(),
            locations: &self.locations,
            started: self.started,
            needs_transfer: self.snapshot_fetch.is_some(),
            slowest_follower: self.slowest_follower(),
        };
        let effects = self.lifecycle.step(event, &context);
        effects.into_iter().try_for_each(|effect| self.run_lifecycle_effect(effect))
    }

    fn run_lifecycle_effect(&mut self, effect: Effect) -> Result<(), ActorError> {
        match effect {
            Effect::AcquireCompactionSlot { range } => {
                let slot = Arc::clone(&self.arguments.compaction_slots).try_acquire_owned().ok();
                let acquired = slot.is_some();
                self.compaction_slot = slot.or(self.compaction_slot.take());
                self.step_lifecycle(Event::CompactionSlot { range, acquired })?;
            }
            Effect::ReleaseCompactionSlot => self.compaction_slot = None,
            Effect::ProposeSeal { hold, compaction } => {
                let ticket = self.next_ticket();
                self.proposals.insert(ticket, (AppendReply::discard(), Instant::now()));
                self.step_lifecycle(Event::SealProposed { ticket })?;
                self.propose_command(ticket, Command::encode_compacting_seal(hold, compaction))?;
            }
            Effect::ProposeDrop { below } => {
                let ticket = self.next_ticket();
                self.propose_command(ticket, Command::encode_drop(below))?;
            }
            Effect::OfferOldest(offer) => self.arguments.node_state.disk().offer(self.arguments.group.shard, offer),
            Effect::ProposeKeyEviction { keep } => {
                let ticket = self.next_ticket();
                self.propose_command(ticket, Command::encode_evict_keys(keep))?;
            }
            Effect::CaptureMetadata => {
                let work =
                    self.loaded_state_machine().capture_metadata().expect("only the metadata group captures its state");
                self.seals.push_back(PendingSealData::new(Arc::new(work)));
            }
            Effect::Dispatch(stage) => {
                if !self.dispatch_seal(stage) {
                    self.step_lifecycle(Event::DispatchFailed)?;
                }
            }
            Effect::Resume => {
                self.start_snapshot_fetch();
                self.step_lifecycle(Event::Resumed)?;
            }
            Effect::MarkUnreadable(offset) => self.loaded_state_machine().mark_unreadable(offset),
            Effect::Register { through } => {
                let seal = self.seals.pop_front().expect("every pending seal has its data");
                assert_eq!(seal.work.through(), through, "the durable snapshot belongs to a different seal");
                let dropped = self.loaded_state_machine().register(&seal.work, seal.written);
                self.arguments.metrics.dropped(dropped.segments, dropped.bytes);
                self.notify_bundler();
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
                self.arguments.node_state.disk().note_failed_seal();
                tracing::warn!(shard = %self.arguments.group.shard, index = through.0, %error, "sealing failed; will retry");
                drop(self.myself.cast_after(delay, ReplicaMessage::RetrySeal));
            }
            Effect::Stop { through, error } => return Err(format!("sealing through {through} failed: {error}").into()),
        }
        Ok(())
    }

    fn loaded_state_machine(&mut self) -> &mut StateMachine {
        self.state_machine.as_mut().expect("the lifecycle acts only after the snapshot is loaded")
    }

    fn propose_command(&mut self, ticket: u64, command: Bytes) -> Result<(), ActorError> {
        let now = self.clock.stamp(self.arguments.now());
        let payload = self.loaded_state_machine().stamp(command, now);
        self.advance(RaftEvent::Propose { ticket, payload })
    }

    /// Sends the oldest pending seal to the actor that writes its segment or its snapshot, depending on `stage`. Returns false if that
    /// actor is not running.
    fn dispatch_seal(&mut self, stage: SealStage) -> bool {
        let leader = self.leader().filter(|leader| *leader != self.arguments.env.node);
        let (Some(seal), Some(state_machine), Some(core)) = (self.seals.front(), &mut self.state_machine, &self.core)
        else {
            return false;
        };
        let (work, reply) = (Arc::clone(&seal.work), self.myself.clone());
        let order = |work, reply| SealerJob { work, leader, done: Arc::clone(&seal.done), reply };
        let to_sealer = |message| self.arguments.sealer.as_ref().is_some_and(|sealer| sealer.cast(message).is_ok());
        match stage {
            SealStage::Segment => to_sealer(SealerMessage::Seal(order(work, reply))),
            SealStage::Compaction => {
                let segments = seal.compaction_inputs.clone().expect("the compaction stage has inputs");
                to_sealer(SealerMessage::Compact(order(work, reply), segments))
            }
            SealStage::Snapshot => {
                seal.written.as_ref().unwrap_or(&WrittenSegments::default()).assert_covers(&work);
                let (manifest, replaced) = state_machine.manifest(seal.written.as_ref());
                let stale = millpond_core::mutant!(MembersOfAnotherIndex);
                let as_of = if stale { state_machine.sealed() } else { work.through() };
                let members = core.members_at(as_of).expect("the seal is not older than the newest snapshot").clone();
                let write = SnapshotterMessage::Write { work, manifest, replaced, members, reply };
                self.arguments.snapshotter.cast(write).is_ok()
            }
        }
    }

    pub(super) fn seal_applied(&mut self, job: Arc<SealJob>) -> Result<(), ActorError> {
        let event = Event::SealApplied {
            through: job.position().index,
            hold: job.hold(),
            compacts: job.compaction().is_some(),
        };
        self.seals.push_back(PendingSealData::new(Arc::new(SealInput::Shard(job))));
        self.step_lifecycle(event)
    }

    pub(super) fn segment_written(
        &mut self,
        through: RaftIndex,
        outcome: Result<WrittenSegments, StateMachineError>,
    ) -> Result<(), ActorError> {
        let awaited = self.lifecycle.awaits(through, SealStage::Segment);
        let Some(seal) = self.seals.front_mut().filter(|_| awaited) else { return Ok(()) };
        match outcome {
            Ok(written) => seal.written = Some(written),
            Err(error) => return self.write_failed(through, SealStage::Segment, &error),
        }
        seal.compaction_inputs =
            self.state_machine.as_ref().and_then(|state_machine| state_machine.compaction_inputs(&seal.work));
        let compact = seal.compaction_inputs.is_some();
        self.step_lifecycle(Event::SegmentWritten { through, compact })
    }

    pub(super) fn compaction_ended(
        &mut self,
        through: RaftIndex,
        result: Result<Arc<Segment>, Option<Offset>>,
    ) -> Result<(), ActorError> {
        let awaited = self.lifecycle.awaits(through, SealStage::Compaction);
        let Some(seal) = self.seals.front_mut().filter(|_| awaited) else { return Ok(()) };
        seal.compaction_inputs = None;
        let outcome = match result {
            Ok(segment) => {
                seal.written.as_mut().expect("the segment stage precedes compaction").set_compacted(segment);
                CompactionOutcome::Compacted
            }
            Err(Some(offset)) => CompactionOutcome::Damaged(offset),
            Err(None) => CompactionOutcome::Failed,
        };
        self.step_lifecycle(Event::CompactionEnded { through, outcome })
    }

    pub(super) fn snapshot_written(
        &mut self,
        through: RaftIndex,
        outcome: Result<(), StateMachineError>,
    ) -> Result<(), ActorError> {
        match outcome {
            Ok(()) => self.step_lifecycle(Event::SnapshotWritten { through }),
            Err(error) => self.write_failed(through, SealStage::Snapshot, &error),
        }
    }

    fn write_failed(
        &mut self,
        through: RaftIndex,
        stage: SealStage,
        error: &StateMachineError,
    ) -> Result<(), ActorError> {
        if error.class() == ErrorClass::Retry
            && self.ingests()
            && self.arguments.node_state.disk().check_space().is_err()
        {
            // Not even the ballast sufficed, so expired and tiered files cannot wait for the snapshot. The entries that released them are
            // committed and in this node's WAL, so a restart releases them again.
            let first = self.loaded_state_machine().first_needed();
            self.remove_files_below(first);
        }
        self.step_lifecycle(Event::WriteFailed { through, stage, class: error.class(), error: error.to_string() })
    }

    /// Has the snapshotter delete the files below `first`, each once its lease has ended.
    pub(super) fn remove_files_below(&self, first: Offset) {
        let obsolete = ObsoleteSegments::new(first, BTreeSet::new());
        // If the snapshotter is not running, the next snapshot repeats this.
        let _ = self.arguments.snapshotter.cast(SnapshotterMessage::Remove(obsolete));
    }

    /// Tells the bundler that segments may have become ready to be bundled.
    pub(super) fn notify_bundler(&self) {
        if let Some(bundler) = &self.arguments.bundler {
            // A bundler that is not running checks when it starts.
            let _ = bundler.cast(BundlerMessage::Check);
        }
    }

    /// Lists a bundle instead of its segments, unless a pending seal compacts any of them. Returns true on success.
    pub(super) fn add_bundle(&mut self, bundle: BundleMeta, segments: &[Arc<SegmentHandle>]) -> bool {
        let mut compactions = self.seals.iter().filter_map(|seal| seal.work.compaction());
        !compactions.any(|offsets| bundle.span.overlaps(offsets))
            && self.state_machine.as_mut().is_some_and(|state_machine| state_machine.add_bundle(bundle, segments))
    }

    /// Returns the segment with these offsets, for another replica to download. If it is still being written, a leader responds `Busy` and
    /// a follower `Gone`, so that two replicas never wait for each other.
    pub(super) fn segment(&self, offsets: (Offset, Offset)) -> Result<Arc<SegmentHandle>, TransferRefusal> {
        let leads = self.core.as_ref().is_some_and(|core| core.role() == RaftRole::Leader);
        let of_seal = |seal: &PendingSealData| {
            let names = [seal.work.head(), seal.work.compaction()].contains(&Some(offsets));
            names.then(|| {
                seal.done.segment(offsets).map(SegmentHandle::pinned).ok_or(if leads {
                    TransferRefusal::Busy
                } else {
                    TransferRefusal::Gone
                })
            })
        };
        let registered = self.state_machine.as_ref().and_then(|state_machine| state_machine.segment(offsets));
        registered.map(Ok).or_else(|| self.seals.iter().find_map(of_seal)).unwrap_or(Err(TransferRefusal::Gone))
    }
}
