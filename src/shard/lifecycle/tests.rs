//! Transition tests for the segment lifecycle.

use super::SealStage::{Compaction, Segment, Snapshot};
use super::*;

const SECOND: i64 = 1_000_000_000;
const RANGE: (Offset, Offset) = (Offset(0), Offset(19));
const THROUGH: RaftIndex = RaftIndex(10);
const SEAL_CHECK: Event = Event::SealCheck { tick: 0 };
const RETENTION_CHECK: Event = Event::RetentionCheck { tick: 0 };
const REQUEST: Event = Event::SealRequested { force_trim: false };
const FORCED_REQUEST: Event = Event::SealRequested { force_trim: true };
const ACQUIRE: Effect = Effect::AcquireCompactionSlot { range: RANGE };

struct FakeContext {
    uptime: Duration,
    seconds: i64,
    loaded: bool,
    progress: ReplicaProgress,
    slowest_follower: Option<RaftIndex>,
    segments: Vec<SegmentStatus>,
    group: Option<Offset>,
    disk_space: bool,
    disk_room: DiskRoom,
    memory_pressure: bool,
    transfer: bool,
    keys_to_keep: Option<u64>,
    key_eviction: bool,
}

impl SegmentLifecycleContext for FakeContext {
    fn uptime(&self) -> Duration {
        self.uptime
    }
    fn removal_time(&self) -> i64 {
        self.wall_clock()
    }

    fn wall_clock(&self) -> i64 {
        self.seconds * SECOND
    }
    fn progress(&self) -> Option<ReplicaProgress> {
        self.loaded.then_some(self.progress)
    }
    fn slowest_follower(&self) -> Option<RaftIndex> {
        self.slowest_follower
    }
    fn segments(&self) -> Vec<SegmentStatus> {
        self.segments.clone()
    }
    fn wait_for_groups(&self, records: Range<Offset>) -> Option<Duration> {
        records.contains(&self.group?).then_some(Duration::from_secs(10))
    }
    fn disk_room(&self) -> DiskRoom {
        self.disk_room.clone()
    }
    fn oldest_offer(&self) -> Option<DropOffer> {
        None
    }
    fn has_disk_space(&self) -> bool {
        self.disk_space
    }
    fn has_memory_pressure(&self) -> bool {
        self.memory_pressure
    }
    fn needs_snapshot_transfer(&self) -> bool {
        self.transfer
    }
    fn keys_to_keep(&self) -> Option<u64> {
        self.keys_to_keep
    }
    fn supports_key_eviction(&self) -> bool {
        self.key_eviction
    }
}

struct Fixture {
    lifecycle: SegmentLifecycle,
    context: FakeContext,
}

impl Fixture {
    /// A leader that has applied entry 9 and sealed entry 5, with a follower at entry 3. Records expire after 1,000 seconds.
    fn leader() -> Self {
        let options = SegmentLifecycleOptions {
            has_records: true,
            head_age_max: Duration::from_secs(60),
            idle_after: Duration::from_secs(10),
            idle_bytes_min: 100,
            wanted_retention: retention::RetentionPolicy::default(),
            retention: Arc::new(retention::RetentionPolicy {
                age: Some(Duration::from_secs(1_000)),
                ..Default::default()
            }),
            compaction: compaction::CompactionPolicy::new(
                compaction::CompactionThresholds { first: 32, full: 128, segments: 100, bundled: 4 },
                None,
                None,
            ),
        };
        let progress = ReplicaProgress {
            is_leader: true,
            applied_current_term: true,
            applied: RaftIndex(9),
            sealed: RaftIndex(5),
            ..ReplicaProgress::default()
        };
        let context = FakeContext {
            uptime: Duration::ZERO,
            seconds: 0,
            loaded: true,
            progress,
            slowest_follower: Some(RaftIndex(3)),
            segments: Vec::new(),
            group: None,
            disk_space: true,
            disk_room: DiskRoom::Enough,
            memory_pressure: false,
            transfer: false,
            keys_to_keep: None,
            key_eviction: true,
        };
        Self { lifecycle: SegmentLifecycle::new(options), context }
    }

    /// A leader with two segments, covering `RANGE`, that are due for compaction.
    fn with_segments() -> Self {
        let segment = |from| {
            let (from, to) = (Offset(from), Offset(from + 9));
            let meta = SegmentMeta {
                from,
                to,
                bytes: 1,
                hash: 0,
                digest: 0,
                min_timestamp: 0,
                max_timestamp: 0,
                raw_bytes: 70,
            };
            SegmentStatus { meta, may_compact: true, is_tiered: false }
        };
        let mut fixture = Self::leader();
        fixture.context.segments = vec![segment(0), segment(10)];
        fixture
    }

    /// A replica whose seal `THROUGH` is dispatched at `stage`.
    fn at(stage: SealStage) -> Self {
        let mut fixture = Self::with_segments();
        assert_eq!(fixture.step(applied(THROUGH, stage == Compaction)), [Effect::Dispatch(Segment)]);
        if stage != Segment {
            let written = Event::SegmentWritten { through: THROUGH, compact: stage == Compaction };
            assert_eq!(fixture.step(written), [Effect::Resume]);
            assert!(!fixture.lifecycle.is_worker_busy());
            assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(stage)]);
        }
        assert!(fixture.lifecycle.is_worker_busy() && fixture.lifecycle.awaits(THROUGH, stage));
        fixture
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        self.lifecycle.step(event, &self.context)
    }

    fn propose_compaction(&mut self) {
        assert_eq!(self.step(REQUEST), [ACQUIRE]);
        assert_eq!(self.step(Event::CompactionSlot { range: RANGE, acquired: true }), proposal(Some(RANGE)));
        assert_eq!(self.step(Event::SealProposed { ticket: 1 }), []);
    }
}

fn applied(through: RaftIndex, compacts: bool) -> Event {
    Event::SealApplied { through, hold: RaftIndex(7), compacts }
}

fn trim(evict: u64, trim: u64) -> [Effect; 2] {
    [Effect::Evict { through: RaftIndex(evict) }, Effect::Trim { through: RaftIndex(trim) }]
}

fn proposal(compaction: Option<(Offset, Offset)>) -> Vec<Effect> {
    [&trim(5, 3)[..], &[Effect::ProposeSeal { hold: RaftIndex(3), compaction }]].concat()
}

fn completion(through: RaftIndex, trimmed: u64) -> Vec<Effect> {
    let register = [Effect::Register { through }, Effect::ReportSnapshot { through }];
    [register, trim(through.0, trimmed), [Effect::Resume, Effect::Publish]].concat()
}

fn failure(stage: SealStage, class: ErrorClass) -> Event {
    Event::WriteFailed { through: THROUGH, stage, class, error: "cause".to_owned() }
}

#[test]
fn a_leader_trims_to_its_slowest_follower_and_proposes_a_seal() {
    let mut fixture = Fixture::leader();
    assert_eq!(fixture.step(REQUEST), proposal(None));
    fixture.context.slowest_follower = None;
    assert_eq!(
        fixture.step(REQUEST)[1..],
        [trim(5, 5)[1].clone(), Effect::ProposeSeal { hold: RaftIndex(9), compaction: None }]
    );
}

#[test]
fn a_leader_with_nothing_new_only_trims() {
    let mut fixture = Fixture::leader();
    fixture.context.progress.applied = RaftIndex(5);
    assert_eq!(fixture.step(REQUEST), trim(5, 3));
}

#[test]
fn a_follower_proposes_nothing_and_trims_only_if_forced() {
    let mut fixture = Fixture::with_segments();
    fixture.context.progress =
        ReplicaProgress { is_leader: false, unsealed_since: Some(0), ..fixture.context.progress };
    (fixture.context.seconds, fixture.context.keys_to_keep) = (9_999, Some(1));
    for event in [REQUEST, SEAL_CHECK, RETENTION_CHECK, Event::KeyCheck { tick: 0 }] {
        assert_eq!(fixture.step(event), []);
    }
    assert_eq!(fixture.step(FORCED_REQUEST), trim(5, 5));
    assert_eq!(fixture.step(REQUEST), [], "the forced trim happens once");
}

#[test]
fn a_forced_trim_is_remembered_while_loading_and_skips_compaction() {
    let mut fixture = Fixture::with_segments();
    fixture.context.loaded = false;
    assert_eq!(fixture.step(FORCED_REQUEST), []);
    fixture.context.loaded = true;
    let expected = [&trim(5, 5)[..], &[Effect::ProposeSeal { hold: RaftIndex(3), compaction: None }]].concat();
    assert_eq!(fixture.step(REQUEST), expected);
}

#[test]
fn a_forced_trim_during_a_seal_applies_when_it_completes() {
    let mut fixture = Fixture::at(Snapshot);
    assert_eq!(fixture.step(FORCED_REQUEST), []);
    assert_eq!(fixture.step(Event::SnapshotWritten { through: THROUGH }), completion(THROUGH, 10));
}

#[test]
fn only_one_seal_is_proposed_at_a_time() {
    let mut fixture = Fixture::leader();
    fixture.step(Event::SealProposed { ticket: 1 });
    fixture.step(Event::ProposalFailed { ticket: 2 });
    assert_eq!(fixture.step(REQUEST), []);
    fixture.step(Event::ProposalFailed { ticket: 1 });
    assert_eq!(fixture.step(REQUEST), proposal(None));
    for stage in [Segment, Compaction, Snapshot] {
        assert_eq!(Fixture::at(stage).step(REQUEST), []);
    }
}

#[test]
fn an_old_head_is_sealed() {
    let mut fixture = Fixture::leader();
    (fixture.context.progress.unsealed_since, fixture.context.seconds) = (Some(1_000), 61);
    assert_eq!(fixture.step(SEAL_CHECK), []);
    fixture.context.seconds = 62;
    assert_eq!(fixture.step(SEAL_CHECK), proposal(None));
}

#[test]
fn an_idle_head_is_sealed_only_if_it_is_large() {
    let mut fixture = Fixture::leader();
    (fixture.context.uptime, fixture.context.progress.unsealed_bytes) = (Duration::from_secs(10), 99);
    assert_eq!(fixture.step(SEAL_CHECK), []);
    (fixture.context.progress.next_offset, fixture.context.progress.unsealed_bytes) = (Offset(1), 100);
    assert_eq!(fixture.step(SEAL_CHECK), [], "a new record restarts the idle timer");
    fixture.context.uptime = Duration::from_secs(20);
    assert_eq!(fixture.step(SEAL_CHECK), proposal(None));
}

#[test]
fn a_small_slow_head_is_sealed_to_start_a_compaction() {
    let mut fixture = Fixture::with_segments();
    assert_eq!(fixture.step(SEAL_CHECK), []);
    (fixture.context.progress.unsealed_since, fixture.context.seconds) = (Some(0), 11);
    assert_eq!(fixture.step(Event::SealCheck { tick: 1 }), []);
    assert_eq!(fixture.step(SEAL_CHECK), [ACQUIRE]);
    fixture.context.progress.unsealed_bytes = 100;
    assert_eq!(fixture.step(SEAL_CHECK), []);
}

#[test]
fn a_seal_goes_ahead_without_compaction_if_anything_prevents_it() {
    let obstacles: [fn(&mut FakeContext); 5] = [
        |context| context.progress.applied_current_term = false,
        |context| context.disk_space = false,
        |context| context.memory_pressure = true,
        |context| context.segments[1].may_compact = false,
        |context| context.progress.first_offset = Offset(10),
    ];
    for obstacle in obstacles {
        let mut fixture = Fixture::with_segments();
        obstacle(&mut fixture.context);
        assert_eq!(fixture.step(REQUEST), proposal(None));
    }
    let slot_taken = Event::CompactionSlot { range: RANGE, acquired: false };
    assert_eq!(Fixture::with_segments().step(slot_taken), proposal(None));
}

#[test]
fn a_compaction_is_proposed_even_without_new_entries() {
    let mut fixture = Fixture::with_segments();
    fixture.context.progress.applied = RaftIndex(5);
    fixture.propose_compaction();
}

#[test]
fn the_compaction_slot_is_held_until_the_seal_completes() {
    let mut fixture = Fixture::with_segments();
    fixture.propose_compaction();
    assert_eq!(fixture.step(SEAL_CHECK), []);
    fixture.step(applied(THROUGH, true));
    fixture.step(Event::SegmentWritten { through: THROUGH, compact: false });
    assert_eq!(fixture.step(SEAL_CHECK), []);
    fixture.step(Event::SnapshotWritten { through: THROUGH });
    fixture.context.progress.is_leader = false;
    assert_eq!(fixture.step(SEAL_CHECK), [Effect::ReleaseCompactionSlot]);
    assert_eq!(fixture.step(SEAL_CHECK), []);
}

#[test]
fn a_seal_without_compaction_releases_a_leftover_slot() {
    let mut fixture = Fixture::with_segments();
    fixture.propose_compaction();
    fixture.step(Event::ProposalFailed { ticket: 1 });
    let effects = fixture.step(Event::CompactionSlot { range: RANGE, acquired: false });
    assert_eq!(
        effects[2..],
        [Effect::ReleaseCompactionSlot, Effect::ProposeSeal { hold: RaftIndex(3), compaction: None }]
    );
}

#[test]
fn seals_complete_one_at_a_time_in_log_order() {
    let mut fixture = Fixture::at(Snapshot);
    assert_eq!(fixture.step(applied(RaftIndex(11), false)), []);
    assert_eq!(fixture.step(Event::SegmentWritten { through: RaftIndex(11), compact: false }), []);
    assert_eq!(fixture.step(Event::SnapshotWritten { through: THROUGH }), completion(THROUGH, 7));
    assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(Segment)]);
    assert!(fixture.lifecycle.awaits(RaftIndex(11), Segment));
    assert_eq!(fixture.step(Event::SnapshotWritten { through: THROUGH }), [], "a duplicate");
}

#[test]
fn every_compaction_outcome_leads_to_the_snapshot() {
    let damaged = vec![Effect::MarkUnreadable(Offset(4)), Effect::Resume];
    for (outcome, effects, backs_off) in [
        (CompactionOutcome::Compacted, vec![Effect::Resume], false),
        (CompactionOutcome::Damaged(Offset(4)), damaged, false),
        (CompactionOutcome::Failed, vec![Effect::Resume], true),
    ] {
        let mut fixture = Fixture::at(Compaction);
        assert_eq!(fixture.step(Event::CompactionEnded { through: THROUGH, outcome }), effects);
        assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(Snapshot)]);
        fixture.step(Event::SnapshotWritten { through: THROUGH });
        assert_eq!(fixture.step(REQUEST), if backs_off { proposal(None) } else { vec![ACQUIRE] });
        fixture.context.uptime = limits::COMPACTION_RETRY;
        assert_eq!(fixture.step(REQUEST), [ACQUIRE]);
    }
}

#[test]
fn a_result_for_another_stage_is_ignored() {
    let written = Event::SegmentWritten { through: THROUGH, compact: false };
    let compacted = Event::CompactionEnded { through: THROUGH, outcome: CompactionOutcome::Failed };
    for (stage, event) in [
        (Segment, compacted.clone()),
        (Compaction, written.clone()),
        (Compaction, failure(Segment, ErrorClass::Fatal)),
        (Snapshot, written),
        (Snapshot, compacted),
        (Snapshot, failure(Segment, ErrorClass::Fatal)),
    ] {
        let mut fixture = Fixture::at(stage);
        assert_eq!(fixture.step(event), []);
        assert!(fixture.lifecycle.is_worker_busy() && fixture.lifecycle.awaits(THROUGH, stage));
    }
}

#[test]
#[should_panic(expected = "was written before its segments")]
fn a_snapshot_before_its_segment_is_a_bug() {
    Fixture::at(Segment).step(Event::SnapshotWritten { through: THROUGH });
}

#[test]
fn only_the_restarted_worker_gets_its_job_again() {
    for stage in [Segment, Compaction, Snapshot] {
        for restarted in [Segment, Compaction, Snapshot] {
            let mut fixture = Fixture::at(stage);
            assert_eq!(fixture.step(Event::WorkerStarted(restarted)), [Effect::Resume]);
            let expected = Vec::from_iter((stage == restarted).then_some(Effect::Dispatch(stage)));
            assert_eq!(fixture.step(Event::Resumed), expected);
        }
    }
}

#[test]
fn a_failed_dispatch_leaves_no_worker_busy() {
    let mut fixture = Fixture::at(Segment);
    assert_eq!(fixture.step(Event::DispatchFailed), []);
    assert!(!fixture.lifecycle.is_worker_busy());
    assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(Segment)]);
}

#[test]
fn a_retryable_failure_repeats_the_stage_and_any_other_stops_the_replica() {
    for stage in [Segment, Snapshot] {
        let (mut fixture, error) = (Fixture::at(stage), "cause".to_owned());
        let retry = Effect::RetryLater { through: THROUGH, delay: limits::SEAL_RETRY, error: error.clone() };
        assert_eq!(fixture.step(failure(stage, ErrorClass::Retry)), [retry]);
        assert_eq!(fixture.step(Event::Resumed), [], "the delay has not passed");
        assert_eq!(fixture.step(Event::RetryDue), [Effect::Resume]);
        assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(stage)]);
        assert_eq!(fixture.step(failure(stage, ErrorClass::Fatal)), [Effect::Stop { through: THROUGH, error }]);
    }
}

#[test]
fn nothing_is_dispatched_during_a_snapshot_transfer() {
    let mut fixture = Fixture::leader();
    fixture.context.transfer = true;
    assert_eq!(fixture.step(applied(THROUGH, false)), []);
    assert_eq!(fixture.step(Event::Resumed), []);
    fixture.context.transfer = false;
    assert_eq!(fixture.step(Event::Resumed), [Effect::Dispatch(Segment)]);
}

#[test]
fn expired_segments_are_dropped_and_then_deleted_by_a_seal() {
    let mut fixture = Fixture::with_segments();
    fixture.context.seconds = 1_000;
    assert_eq!(fixture.step(RETENTION_CHECK), []);
    fixture.context.progress.shard_time = 9_000_000;
    assert_eq!(fixture.step(RETENTION_CHECK), [], "a wrong clock that was corrected expires nothing");
    fixture.context.seconds = 1_001;
    assert_eq!(fixture.step(Event::RetentionCheck { tick: 1 }), []);
    assert_eq!(fixture.step(RETENTION_CHECK), [Effect::ProposeDrop { below: Offset(20) }]);
    fixture.context.progress.first_offset = Offset(20);
    assert_eq!(fixture.step(RETENTION_CHECK), proposal(None));
    fixture.context.progress.unsealed_since = Some(0);
    assert_eq!(fixture.step(RETENTION_CHECK), [], "the unsealed record will trigger a seal");
}

#[test]
fn a_drop_waits_for_a_group_until_it_moves_or_a_disk_is_full_or_the_leader_has_waited_long_enough() {
    let mut fixture = Fixture::with_segments();
    fixture.context.seconds = 1_001;
    for (second, group, is_leader, disk_space, drops) in [
        (0, 5, true, true, false),
        (9, 5, false, true, false),
        (10, 5, true, true, false),
        (19, 5, true, true, false),
        (20, 5, true, true, true),
        (21, 20, true, true, true),
        (22, 19, true, true, false),
        (23, 19, true, false, true),
    ] {
        let context = &mut fixture.context;
        (context.uptime, context.group) = (Duration::from_secs(second), Some(Offset(group)));
        (context.progress.is_leader, context.disk_space) = (is_leader, disk_space);
        let expected = Vec::from_iter(drops.then_some(Effect::ProposeDrop { below: Offset(20) }));
        assert_eq!(fixture.step(RETENTION_CHECK), expected, "{second}");
    }
}

#[test]
fn retention_waits_for_a_compaction_but_not_for_a_plain_seal() {
    let mut proposed = Fixture::with_segments();
    proposed.propose_compaction();
    for (mut fixture, drops) in [(proposed, false), (Fixture::at(Compaction), false), (Fixture::at(Segment), true)] {
        fixture.context.seconds = 1_001;
        let expected = Vec::from_iter(drops.then_some(Effect::ProposeDrop { below: Offset(20) }));
        assert_eq!(fixture.step(RETENTION_CHECK), expected);
    }
}

#[test]
fn keys_are_evicted_only_if_the_cluster_version_allows_it() {
    let mut fixture = Fixture::leader();
    assert_eq!(fixture.step(Event::KeyCheck { tick: 0 }), []);
    fixture.context.keys_to_keep = Some(8);
    assert_eq!(fixture.step(Event::KeyCheck { tick: 1 }), []);
    assert_eq!(fixture.step(Event::KeyCheck { tick: 0 }), [Effect::ProposeKeyEviction { keep: 8 }]);
    fixture.context.key_eviction = false;
    assert_eq!(fixture.step(Event::KeyCheck { tick: 0 }), []);
}

#[test]
fn the_metadata_group_snapshots_by_entry_count_and_never_proposes_a_seal() {
    let mut fixture = Fixture::leader();
    fixture.lifecycle.options.has_records = false;
    assert_eq!(fixture.step(REQUEST), trim(5, 3));
    let through = RaftIndex(5_000);
    fixture.context.progress.sealed = RaftIndex(through.0 - limits::METADATA_ENTRIES_PER_SNAPSHOT);
    fixture.context.progress.applied = RaftIndex(through.0 - 1);
    assert_eq!(fixture.step(Event::MetadataApplied), []);
    fixture.context.progress.applied = through;
    assert_eq!(fixture.step(Event::MetadataApplied), [Effect::CaptureMetadata, Effect::Dispatch(Snapshot)]);
    fixture.context.progress.applied = RaftIndex(through.0 + 1);
    assert_eq!(fixture.step(Event::MetadataApplied), [], "one snapshot at a time");
    let trimmed = through.0 - limits::METADATA_ENTRIES_KEPT;
    assert_eq!(fixture.step(Event::SnapshotWritten { through }), completion(through, trimmed));
}

#[test]
fn the_metadata_group_snapshots_and_trims_everything_if_the_wal_must_free_a_file() {
    let mut fixture = Fixture::leader();
    fixture.lifecycle.options.has_records = false;
    assert!(fixture.step(FORCED_REQUEST).ends_with(&[Effect::CaptureMetadata, Effect::Dispatch(Snapshot)]));
    assert_eq!(fixture.step(FORCED_REQUEST), []);
    assert_eq!(fixture.step(Event::SnapshotWritten { through: RaftIndex(9) }), completion(RaftIndex(9), 9));
}

#[test]
fn a_pending_retention_drops_one_local_segment_at_a_time_and_only_if_full_disks_stop_writes() {
    let mut fixture = Fixture::with_segments();
    let options = &mut fixture.lifecycle.options;
    options.wanted_retention = Arc::unwrap_or_clone(std::mem::take(&mut options.retention));
    fixture.context.seconds = 1_001;
    fixture.context.disk_space = false;
    assert_eq!(fixture.step(RETENTION_CHECK), []);
    fixture.context.disk_room = DiskRoom::Lacking(FullDisks::default());
    assert_eq!(fixture.step(RETENTION_CHECK), [Effect::OfferOldest(DropOffer::Segment(0))]);
    assert_eq!(
        fixture.step(RETENTION_CHECK),
        [Effect::OfferOldest(DropOffer::Segment(0)), Effect::ProposeDrop { below: Offset(10) }]
    );
    // The dropped segment's file stays until the next snapshot.
    fixture.context.progress.first_offset = Offset(10);
    assert!(!fixture.step(RETENTION_CHECK).iter().any(|effect| matches!(effect, Effect::ProposeDrop { .. })));
    (fixture.context.progress.first_offset, fixture.context.segments[0].is_tiered) = (Offset(0), true);
    assert_eq!(fixture.step(RETENTION_CHECK), []);
}
