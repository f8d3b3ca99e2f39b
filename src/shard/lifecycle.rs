//! The segment lifecycle of one replica: a pure state machine that decides when to seal, compact, trim the Raft log and drop
//! expired segments. The replica actor feeds it [`Event`]s and carries out its [`Effect`]s in order.
//!
//! The leader proposes a seal, and every replica cuts its head when it applies that entry. Applied seals are then processed one at
//! a time, in log order:
//!
//! ```text
//! Segment ──► Compaction (only if the seal requests one) ──► Snapshot ──► register the segment, trim the Raft log
//! ```
//!
//! Records leave the head and the Raft log only after the snapshot that lists their segment is durable. The metadata group has no
//! records, so its seals start at the snapshot stage.
//!
//! A seal never depends on its compaction. A node runs one compaction at a time for the shards that it leads, and postpones it under
//! memory pressure. A replica that cannot compact, because of a damaged segment or a full disk, still seals and keeps the inputs.
//!
//! For retention, the leader proposes the first offset to keep, and every replica hides the records below it. The files are deleted
//! once the next seal writes a snapshot without them. The command is idempotent, so pending proposals are not tracked. Old
//! idempotency keys are evicted the same way if they exceed their memory limit.
//!
//! A consumer group that is caught up moves past other topics' records only a moment after they arrive. An outage in that moment must not
//! cost it its offset, so a drop that would overtake a group waits for it briefly.

mod early_drops;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use millpond_base::class::ErrorClass;
use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Offset, RaftIndex};
use millpond_base::{compaction, limits, mutant, retention};

use self::early_drops::EarlyDrops;
pub use self::early_drops::{DiskRoom, DropOffer, FullDisks};

/// A replica's sealing, compaction and retention settings.
#[derive(Clone, Debug)]
pub struct SegmentLifecycleOptions {
    /// False for the metadata group, which has snapshots but no segments.
    pub has_records: bool,
    /// In-memory records are sealed once the oldest is this old, regardless of their size, so that a quiet shard does not keep its Raft log
    /// forever.
    pub head_age_max: Duration,
    /// A shard counts as idle after this long without a new record.
    pub idle_after: Duration,
    /// An idle shard is sealed if its in-memory records have at least this many uncompressed bytes.
    pub idle_bytes_min: u64,
    pub retention: Arc<retention::RetentionPolicy>,
    /// The policy of the node's settings. It drops local segments without any wait, but only while full disks stop writes.
    pub wanted_retention: retention::RetentionPolicy,
    pub compaction: compaction::CompactionPolicy,
}

/// The replica and node state that sealing, compaction and retention decisions read. It is a trait so that costly values are computed only
/// if a decision needs them.
pub trait SegmentLifecycleContext {
    /// Returns the monotonic time since the replica started.
    fn uptime(&self) -> Duration;
    /// Returns the wall-clock time, in nanoseconds since the Unix epoch.
    fn wall_clock(&self) -> i64;
    /// Returns the time by which segments may be dropped. It is behind the wall clock for a while after that has jumped.
    fn removal_time(&self) -> i64;
    /// Returns the replica's role and its applied and sealed positions, or `None` until the snapshot and the Raft log are loaded.
    fn progress(&self) -> Option<ReplicaProgress>;
    /// Returns the lowest match index of the responsive followers, if there are any.
    fn slowest_follower(&self) -> Option<RaftIndex>;
    /// Returns the shard's tiered bundles and the replica's other segments in offset order, including expired ones that the newest snapshot
    /// still lists.
    fn segments(&self) -> Vec<SegmentStatus>;
    /// Returns how long to put off dropping these records, if a consumer group may be among them.
    fn wait_for_groups(&self, records: Range<Offset>) -> Option<Duration>;
    /// Returns true if every node with a replica of the shard has disk space.
    fn has_disk_space(&self) -> bool;
    fn disk_room(&self) -> DiskRoom;
    /// Returns the lowest recent [`Effect::OfferOldest`] of this node's replicas.
    fn oldest_offer(&self) -> Option<DropOffer>;
    /// Returns true if any node with a replica of the shard is short of memory for unsealed records.
    fn has_memory_pressure(&self) -> bool;
    /// Returns true if the replica is fetching a snapshot or waiting to fetch one.
    fn needs_snapshot_transfer(&self) -> bool;
    /// Returns how many idempotency keys to keep, or `None` if they are within their memory limit.
    fn keys_to_keep(&self) -> Option<u64>;
    /// Returns true if the cluster version allows the command that evicts idempotency keys.
    fn supports_key_eviction(&self) -> bool;
}

/// A replica's role and how much it has applied and sealed. The record fields are zero for the metadata group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    pub is_leader: bool,
    /// True once an entry of the current term is applied. Until then, a leader may not know what its predecessor compacted.
    pub applied_current_term: bool,
    pub applied: RaftIndex,
    /// The last entry covered by a durable snapshot.
    pub sealed: RaftIndex,
    /// The lowest offset that retention has not dropped.
    pub first_offset: Offset,
    pub next_offset: Offset,
    /// True if an erasure has begun or the tier has changed since the newest snapshot. Tiered files are deleted only after the next one.
    pub has_unsaved_control: bool,
    /// The latest leader timestamp in the applied commands, in milliseconds since the Unix epoch.
    pub shard_time: u64,
    /// The uncompressed size of the in-memory records that are not yet being written to a segment.
    pub unsealed_bytes: u64,
    /// The leader's timestamp on the oldest unsealed batch, in milliseconds since the Unix epoch.
    pub unsealed_since: Option<u64>,
}

/// One of a replica's segments, or the span of one of its bundles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentStatus {
    pub meta: SegmentMeta,
    /// False for a bundle, and for a damaged segment until it is repaired.
    pub may_compact: bool,
    pub is_tiered: bool,
}

/// The next step in carrying out a seal command, which writes in-memory records to a segment and then takes a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealStage {
    /// The sealer actor writes the in-memory records to a segment.
    Segment,
    /// The sealer compacts older segments into one.
    Compaction,
    /// The snapshotter writes the snapshot.
    Snapshot,
}

/// How the compaction stage of a seal ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionOutcome {
    Compacted,
    /// The input segment that contains this offset is damaged.
    Damaged(Offset),
    /// The compaction failed for a reason other than a damaged input, such as a full disk.
    Failed,
}

/// An input to [`SegmentLifecycle::step`]. `through` identifies a seal by the index of its entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A periodic check of whether the in-memory records should be written to a segment. `tick` counts the replica's ticks.
    SealCheck { tick: u64 },
    /// The periodic check for expired segments.
    RetentionCheck { tick: u64 },
    /// The periodic check of the idempotency keys' memory.
    KeyCheck { tick: u64 },
    /// The node requests a seal. With `force_trim` the WAL is full or is being purged, so the next trim does not wait for slow followers.
    SealRequested { force_trim: bool },
    /// The entries through this one hold deleted data. They must be sealed and trimmed, even if a follower still needs them.
    TrimRequired { through: RaftIndex },
    /// Whether the replica got the node's permit to compact the offsets in `range`. The response to [`Effect::AcquireCompactionSlot`].
    CompactionSlot { range: (Offset, Offset), acquired: bool },
    /// The seal command is being proposed to Raft, and `ticket` identifies the proposal. The response to [`Effect::ProposeSeal`].
    SealProposed { ticket: u64 },
    /// A proposal of any kind was refused or abandoned.
    ProposalFailed { ticket: u64 },
    /// A seal entry was applied. `hold` is the last entry that all responsive replicas had when it was proposed.
    SealApplied { through: RaftIndex, hold: RaftIndex, compacts: bool },
    /// An entry of the metadata group was applied.
    MetadataApplied,
    /// Work on the oldest pending seal may continue: a snapshot transfer ended, or this is the response to [`Effect::Resume`].
    Resumed,
    /// The oldest pending seal could not be sent to its worker, which is not running. [`Event::WorkerStarted`] follows when it starts.
    DispatchFailed,
    /// The worker actor for this stage of sealing started or restarted, and has no job.
    WorkerStarted(SealStage),
    /// It is time to retry a failed segment or snapshot write, as scheduled by [`Effect::RetryLater`].
    RetryDue,
    /// The segment is durable. `compact` is true if the seal requests a compaction and its inputs are available.
    SegmentWritten { through: RaftIndex, compact: bool },
    /// The compaction stage ended. The seal continues whatever the outcome.
    CompactionEnded { through: RaftIndex, outcome: CompactionOutcome },
    /// The snapshot is durable.
    SnapshotWritten { through: RaftIndex },
    /// Writing the segment or the snapshot failed.
    WriteFailed { through: RaftIndex, stage: SealStage, class: ErrorClass, error: String },
}

/// An action for the replica actor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Try to take the node's permit to run a compaction, and respond with [`Event::CompactionSlot`].
    AcquireCompactionSlot { range: (Offset, Offset) },
    /// Return the node's compaction permit, so that another shard can compact.
    ReleaseCompactionSlot,
    /// Respond with [`Event::SealProposed`], then propose the seal.
    ProposeSeal { hold: RaftIndex, compaction: Option<(Offset, Offset)> },
    /// Propose to drop the records below this offset.
    ProposeDrop { below: Offset },
    /// Tell the node's other replicas what this shard would drop early.
    OfferOldest(DropOffer),
    /// Propose to evict all but the newest `keep` idempotency keys.
    ProposeKeyEviction { keep: u64 },
    /// Capture the metadata group's current state and queue it to be written as a snapshot.
    CaptureMetadata,
    /// Send the oldest pending seal to the worker actor that performs this stage.
    Dispatch(SealStage),
    /// Start a waiting snapshot transfer if no worker is busy, then respond with [`Event::Resumed`]. The dispatch is a separate
    /// step because the Raft effects before this one can apply entries or request a transfer.
    Resume,
    /// Exclude the segment that contains this offset from compaction until it is repaired.
    MarkUnreadable(Offset),
    /// Complete the oldest pending seal: serve queries from its segments, free its records from memory, and remove it from the queue.
    Register { through: RaftIndex },
    /// Notify Raft that a snapshot through this entry is durable.
    ReportSnapshot { through: RaftIndex },
    /// Remove Raft entries through this one from memory.
    Evict { through: RaftIndex },
    /// Remove Raft entries through this one from the WAL, unless they are already removed.
    Trim { through: RaftIndex },
    /// Publish the replica's status.
    Publish,
    /// Send [`Event::RetryDue`] after `delay`.
    RetryLater { through: RaftIndex, delay: Duration, error: String },
    /// Stop the replica. After the restart it rebuilds its head from the Raft log.
    Stop { through: RaftIndex, error: String },
}

/// A seal that is applied but not yet durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PendingSeal {
    through: RaftIndex,
    hold: RaftIndex,
    compacts: bool,
    stage: SealStage,
    /// True while a worker has the current stage, so that it is not dispatched twice.
    dispatched: bool,
}

/// The state machine that decides when one replica seals, compacts, trims its Raft log and drops expired segments.
#[derive(Clone, Debug)]
pub struct SegmentLifecycle {
    options: SegmentLifecycleOptions,
    /// Seals that are applied but not yet durable, in log order. Only the first is being processed.
    seals: VecDeque<PendingSeal>,
    /// The proposal ID of the seal command that this leader has proposed and not yet applied.
    proposed: Option<u64>,
    holds_compaction_slot: bool,
    /// After a failed compaction, the uptime before which no other is proposed.
    compact_after: Duration,
    /// The shard's next offset when it last changed, and the uptime at that point. Used to detect an idle shard.
    last_growth: (Offset, Duration),
    force_trim: bool,
    /// The shard's first offset, and the uptime since which this leader has put off dropping it for a consumer group.
    postponed_drop: Option<(Offset, Duration)>,
    early_drops: EarlyDrops,
}

impl SegmentLifecycle {
    pub fn new(options: SegmentLifecycleOptions) -> Self {
        Self {
            options,
            seals: VecDeque::new(),
            proposed: None,
            holds_compaction_slot: false,
            compact_after: Duration::ZERO,
            last_growth: (Offset(0), Duration::ZERO),
            force_trim: false,
            postponed_drop: None,
            early_drops: EarlyDrops::default(),
        }
    }

    /// Replaces the settings, after the node has reloaded its configuration.
    pub fn set_options(&mut self, options: SegmentLifecycleOptions) {
        self.options = options;
    }

    /// Replaces the shard's size limits, in force and wanted, which follow the sizes of the other shards in its family.
    pub fn set_shard_bytes(&mut self, [in_force, wanted]: [Option<u64>; 2]) {
        Arc::make_mut(&mut self.options.retention).shard_bytes = in_force;
        self.options.wanted_retention.shard_bytes = wanted;
    }

    /// Returns true if a worker is writing to the replica's directory.
    pub fn is_worker_busy(&self) -> bool {
        self.seals.front().is_some_and(|seal| seal.dispatched)
    }

    /// Returns true if the oldest pending seal has Raft index `through` and is at `stage`. A worker's result for any other seal or stage is
    /// a duplicate.
    pub fn awaits(&self, through: RaftIndex, stage: SealStage) -> bool {
        self.seals.front().is_some_and(|seal| seal.through == through && seal.stage == stage)
    }

    /// Handles one event and returns the effects to carry out, in order.
    pub fn step(&mut self, event: Event, context: &dyn SegmentLifecycleContext) -> Vec<Effect> {
        let mut effects = Vec::new();
        let out = &mut effects;
        match event {
            Event::SealCheck { tick } => self.check_seal(tick, context, out),
            Event::RetentionCheck { tick } => self.check_retention(tick, context, out),
            Event::KeyCheck { tick } => out.extend(key_eviction(tick, context)),
            Event::SealRequested { force_trim } => {
                self.force_trim |= force_trim;
                self.request_seal(context, out);
                if force_trim && !self.options.has_records {
                    self.snapshot_metadata(1, context, out);
                }
            }
            Event::TrimRequired { through } => self.require_trim(through, context, out),
            Event::CompactionSlot { range, acquired } => self.propose_seal(acquired.then_some(range), context, out),
            Event::SealProposed { ticket } => self.proposed = Some(ticket),
            Event::ProposalFailed { ticket } => self.proposed = self.proposed.filter(|proposed| *proposed != ticket),
            Event::SealApplied { through, hold, compacts } => {
                self.proposed = None;
                self.enqueue(PendingSeal { through, hold, compacts, stage: SealStage::Segment, dispatched: false });
                self.dispatch(context, out);
            }
            Event::MetadataApplied => self.snapshot_metadata(limits::METADATA_ENTRIES_PER_SNAPSHOT, context, out),
            Event::Resumed => self.dispatch(context, out),
            Event::DispatchFailed => self.recall(None),
            Event::WorkerStarted(stage) => {
                self.recall(Some(stage));
                out.push(Effect::Resume);
            }
            Event::RetryDue => {
                self.recall(None);
                out.push(Effect::Resume);
            }
            Event::SegmentWritten { through, compact } => self.segment_written(through, compact, out),
            Event::CompactionEnded { through, outcome } => self.compaction_ended(through, outcome, context, out),
            Event::SnapshotWritten { through } => self.snapshot_written(through, out),
            Event::WriteFailed { through, stage, .. } if !self.awaits(through, stage) => {}
            // The records are still in memory and in the Raft log, so a segment or snapshot write that hit a full disk can be retried.
            Event::WriteFailed { through, class: ErrorClass::Retry, error, .. } => {
                out.push(Effect::RetryLater { through, delay: limits::SEAL_RETRY, error });
            }
            Event::WriteFailed { through, error, .. } => out.push(Effect::Stop { through, error }),
        }
        effects
    }

    fn is_sealing(&self) -> bool {
        self.proposed.is_some() || !self.seals.is_empty()
    }

    /// Requests a seal if the in-memory records are old, if they are large and the shard is idle, or if they are small, grow slowly and a
    /// compaction is due.
    fn check_seal(&mut self, tick: u64, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        if !self.is_sealing() && std::mem::take(&mut self.holds_compaction_slot) {
            out.push(Effect::ReleaseCompactionSlot);
        }
        let Some(progress) = leader_progress(context) else { return };
        let (uptime, now) = (context.uptime(), milliseconds(context.wall_clock()));
        if self.last_growth.0 != progress.next_offset {
            self.last_growth = (progress.next_offset, uptime);
        }
        let idle_for = uptime.saturating_sub(self.last_growth.1);
        // This leader's clock may be behind the shard's time.
        let age = progress.unsealed_since.map(|since| idle_for.max(Duration::from_millis(now.saturating_sub(since))));
        let older_than = |limit: Duration| age.is_some_and(|age| age > limit);
        let idle = idle_for >= self.options.idle_after;
        let large = progress.unsealed_bytes >= self.options.idle_bytes_min;
        let slow = !large && (idle || older_than(self.options.idle_after));
        let compacts =
            || tick.is_multiple_of(limits::COMPACTION_TICKS) && self.due_compaction(&progress, context).is_some();
        // A follower that lags for lack of space frees its WAL only through a snapshot.
        if older_than(self.options.head_age_max) || idle && (large || !context.has_disk_space()) || slow && compacts() {
            self.request_seal(context, out);
        }
    }

    /// Drops expired segments, but not during a compaction, whose output would bring their records back.
    fn check_retention(&mut self, tick: u64, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        let compacting = self.holds_compaction_slot || self.seals.iter().any(|seal| seal.compacts);
        if !tick.is_multiple_of(limits::RETENTION_TICKS) || compacting {
            return;
        }
        let hidden = match context.disk_room() {
            DiskRoom::Lacking(disks) => self.oldest_hidden(context).map(|segment| (segment, disks)),
            DiskRoom::Unknown => None,
            DiskRoom::Enough => {
                self.early_drops = EarlyDrops::default();
                None
            }
        };
        if let Some((segment, disks)) = &hidden {
            out.push(Effect::OfferOldest(self.early_drops.offer(segment, disks, context.uptime())));
        }
        let postponed = self.postponed_drop.take();
        let Some(progress) = leader_progress(context) else { return };
        let (segments, first) = (context.segments(), progress.first_offset);
        if let Some(below) = progress.expired_below(&self.options.retention, &segments, context.removal_time()) {
            let since = postponed.filter(|(at, _)| *at == first).map_or(context.uptime(), |(_, since)| since);
            let wait = context.wait_for_groups(first..below).filter(|_| context.has_disk_space());
            self.postponed_drop = wait.map(|_| (first, since));
            if wait.is_none_or(|wait| context.uptime() >= since + wait) {
                return out.push(Effect::ProposeDrop { below });
            }
        }
        // One segment at a time, so that no more is lost than the disk needs.
        if let Some((segment, disks)) = hidden.filter(|_| !progress.has_expired_files(&segments)) {
            let oldest = context.oldest_offer().unwrap_or(DropOffer::Segment(segment.max_timestamp));
            if self.early_drops.admit(&segment, oldest, &disks, context.uptime()) {
                out.push(Effect::ProposeDrop { below: Offset(segment.to.0 + 1) });
            }
        }
        if progress.has_unsaved_control
            || progress.needs_seal_to_delete(&segments)
            || progress.has_expired_files(&segments) && !context.has_disk_space()
        {
            self.request_seal(context, out);
        }
    }

    /// Returns the shard's oldest segment if it is local and the node's settings would drop it.
    fn oldest_hidden(&self, context: &dyn SegmentLifecycleContext) -> Option<SegmentMeta> {
        if !self.options.wanted_retention.drops() {
            return None;
        }
        let (progress, segments) = (context.progress()?, context.segments());
        progress.expired_below(&self.options.wanted_retention, &segments, context.wall_clock())?;
        let oldest = segments.iter().find(|segment| segment.meta.to >= progress.first_offset)?;
        (!oldest.is_tiered).then_some(oldest.meta)
    }

    /// Returns the offset range of the segments that a seal proposed now should compact, if any.
    fn due_compaction(
        &self,
        progress: &ReplicaProgress,
        context: &dyn SegmentLifecycleContext,
    ) -> Option<(Offset, Offset)> {
        if !progress.applied_current_term || context.uptime() < self.compact_after || !context.has_disk_space() {
            return None;
        }
        progress.next_compaction(&self.options.compaction, &context.segments(), context.has_memory_pressure())
    }

    fn request_seal(&mut self, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        let Some(progress) = context.progress().filter(|_| !self.is_sealing()) else { return };
        // `force_trim` means that the WAL is full until this seal completes, so skip the compaction, which would delay it.
        let may_compact = progress.is_leader && !self.force_trim;
        match may_compact.then(|| self.due_compaction(&progress, context)).flatten() {
            Some(range) => out.push(Effect::AcquireCompactionSlot { range }),
            None => self.propose_seal(None, context, out),
        }
    }

    /// Trims entries that are already sealed and that no follower needs, then proposes a seal if there is anything to do.
    fn propose_seal(
        &mut self,
        compaction: Option<(Offset, Offset)>,
        context: &dyn SegmentLifecycleContext,
        out: &mut Vec<Effect>,
    ) {
        let Some(ReplicaProgress { is_leader, applied, sealed, .. }) = context.progress() else { return };
        assert!(sealed <= applied, "the snapshot at entry {sealed} is ahead of applied entry {applied}");
        // Unresponsive followers do not hold back the log. They catch up through a snapshot transfer.
        let hold = context.slowest_follower().unwrap_or(applied);
        if is_leader || self.force_trim {
            self.trim(sealed, hold, out);
        }
        if is_leader && self.options.has_records && (applied > sealed || compaction.is_some()) {
            if self.holds_compaction_slot && compaction.is_none() {
                out.push(Effect::ReleaseCompactionSlot);
            }
            self.holds_compaction_slot = compaction.is_some();
            out.push(Effect::ProposeSeal { hold, compaction });
        }
    }

    fn require_trim(&mut self, through: RaftIndex, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        let Some(ReplicaProgress { applied, sealed, .. }) = context.progress() else { return };
        match (sealed >= through, applied >= through) {
            (true, _) => out.extend([Effect::Evict { through }, Effect::Trim { through }, Effect::Publish]),
            (false, true) if self.options.has_records => self.request_seal(context, out),
            (false, true) => self.snapshot_metadata(1, context, out),
            (false, false) => {}
        }
    }

    /// Starts a snapshot of the metadata group if it would cover this many new entries and none is in progress.
    fn snapshot_metadata(&mut self, entries: u64, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        let Some(ReplicaProgress { applied: through, sealed, .. }) = context.progress() else { return };
        if self.seals.is_empty() && through.0.saturating_sub(sealed.0) >= entries {
            let hold = RaftIndex(through.0.saturating_sub(limits::METADATA_ENTRIES_KEPT));
            self.enqueue(PendingSeal { through, hold, compacts: false, stage: SealStage::Snapshot, dispatched: false });
            out.push(Effect::CaptureMetadata);
            self.dispatch(context, out);
        }
    }

    fn enqueue(&mut self, seal: PendingSeal) {
        let in_order = self.seals.back().is_none_or(|last| last.through < seal.through);
        assert!(in_order, "the seal at entry {} was applied out of log order", seal.through);
        self.seals.push_back(seal);
    }

    /// Sends the oldest pending seal to its worker, unless a snapshot transfer is waiting or running, whose files the worker could
    /// overwrite.
    fn dispatch(&mut self, context: &dyn SegmentLifecycleContext, out: &mut Vec<Effect>) {
        let ready = |seal: &&mut PendingSeal| !seal.dispatched && !context.needs_snapshot_transfer();
        if let Some(seal) = self.seals.front_mut().filter(ready) {
            seal.dispatched = true;
            out.push(Effect::Dispatch(seal.stage));
        }
    }

    /// Marks the oldest pending seal as not sent to a worker, so that it is sent again. If `stage` is given, does so only if the seal is at
    /// that stage.
    fn recall(&mut self, stage: Option<SealStage>) {
        if let Some(seal) = self.seals.front_mut().filter(|seal| stage.is_none_or(|stage| stage == seal.stage)) {
            seal.dispatched = false;
        }
    }

    /// Advances the oldest pending seal from `stage` to `next` and returns it. Returns `None` if it is not the seal at `through` or not at
    /// `stage`, which means that a worker reported twice.
    fn finish_stage(&mut self, through: RaftIndex, stage: SealStage, next: SealStage) -> Option<PendingSeal> {
        let seal = self.seals.front_mut().filter(|seal| seal.through == through && seal.stage == stage)?;
        (seal.stage, seal.dispatched) = (next, false);
        Some(*seal)
    }

    fn segment_written(&mut self, through: RaftIndex, compact: bool, out: &mut Vec<Effect>) {
        let next = if compact { SealStage::Compaction } else { SealStage::Snapshot };
        let Some(seal) = self.finish_stage(through, SealStage::Segment, next) else { return };
        assert!(seal.compacts || !compact, "the seal at entry {through} did not request a compaction");
        if mutant!(TrimBeforeSnapshot) {
            out.push(Effect::ReportSnapshot { through });
            self.trim(through, seal.hold, out);
        }
        out.push(Effect::Resume);
    }

    fn compaction_ended(
        &mut self,
        through: RaftIndex,
        outcome: CompactionOutcome,
        context: &dyn SegmentLifecycleContext,
        out: &mut Vec<Effect>,
    ) {
        if self.finish_stage(through, SealStage::Compaction, SealStage::Snapshot).is_none() {
            return;
        }
        match outcome {
            CompactionOutcome::Compacted => {}
            CompactionOutcome::Damaged(offset) => out.push(Effect::MarkUnreadable(offset)),
            CompactionOutcome::Failed => self.compact_after = context.uptime() + limits::COMPACTION_RETRY,
        }
        out.push(Effect::Resume);
    }

    fn snapshot_written(&mut self, through: RaftIndex, out: &mut Vec<Effect>) {
        let Some(seal) = self.seals.front().copied().filter(|seal| seal.through == through) else { return };
        assert_eq!(seal.stage, SealStage::Snapshot, "the snapshot at entry {through} was written before its segments");
        self.seals.pop_front();
        out.extend([Effect::Register { through }, Effect::ReportSnapshot { through }]);
        self.trim(through, seal.hold, out);
        out.extend([Effect::Resume, Effect::Publish]);
    }

    /// Evicts all sealed entries from memory, and trims those that no follower needs from the WAL.
    fn trim(&mut self, sealed: RaftIndex, hold: RaftIndex, out: &mut Vec<Effect>) {
        let through = if std::mem::take(&mut self.force_trim) { sealed } else { sealed.min(hold) };
        out.extend([Effect::Evict { through: sealed }, Effect::Trim { through }]);
    }
}

impl ReplicaProgress {
    /// Returns the first offset to keep, if any segments have expired. `now` is in nanoseconds since the Unix epoch.
    ///
    /// Shard time does not count: it stays ahead after a wrong clock is corrected, and would expire every new record.
    pub fn expired_below(
        &self,
        policy: &retention::RetentionPolicy,
        segments: &[SegmentStatus],
        now: i64,
    ) -> Option<Offset> {
        if !policy.drops() {
            return None;
        }
        let live = &segments[segments.partition_point(|segment| segment.meta.to < self.first_offset)..];
        policy.first_to_keep(live.iter().map(|segment| &segment.meta), milliseconds(now))
    }

    /// Returns true if expired segments are still on disk and no new record will trigger a seal. Their files are deleted only by a seal.
    pub fn needs_seal_to_delete(&self, segments: &[SegmentStatus]) -> bool {
        self.has_expired_files(segments) && self.unsealed_since.is_none()
    }

    fn has_expired_files(&self, segments: &[SegmentStatus]) -> bool {
        segments.first().is_some_and(|oldest| oldest.meta.to < self.first_offset)
    }

    /// Returns the first and last offset of the segments to compact next. The range has no dropped, bundled or unreadable segment.
    pub fn next_compaction(
        &self,
        policy: &compaction::CompactionPolicy,
        segments: &[SegmentStatus],
        busy: bool,
    ) -> Option<(Offset, Offset)> {
        segments.split(|segment| !segment.may_compact || segment.meta.from < self.first_offset).find_map(|run| {
            let run: Vec<SegmentMeta> = run.iter().map(|segment| segment.meta).collect();
            policy.next(&run, busy)
        })
    }
}

/// Evicts idempotency keys that exceed the leader's memory limit. This needs a cluster version at which every node knows the
/// command: an older build would keep the keys and store different records.
fn key_eviction(tick: u64, context: &dyn SegmentLifecycleContext) -> Option<Effect> {
    if !tick.is_multiple_of(limits::RETENTION_TICKS) || leader_progress(context).is_none() {
        return None;
    }
    let keep = context.keys_to_keep().filter(|_| context.supports_key_eviction())?;
    Some(Effect::ProposeKeyEviction { keep })
}

fn leader_progress(context: &dyn SegmentLifecycleContext) -> Option<ReplicaProgress> {
    context.progress().filter(|progress| progress.is_leader)
}

fn milliseconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds / 1_000_000).unwrap_or(0)
}

#[cfg(test)]
mod tests;
