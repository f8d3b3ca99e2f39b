//! Tests transfers between in-memory disks, with sources that fail, send corrupt data, restart and take new snapshots.

use std::time::Duration;

use bytes::Bytes;
use millpond_base::entry::{RaftPosition, SegmentMeta};
use millpond_base::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_base::limits::{TRANSFER_CHUNK_BYTES, TRANSFER_CHUNKS_IN_FLIGHT, TRANSFER_ROUNDS_MAX, TRANSFER_TICK};
use millpond_base::random::SeededRng;
use proptest::prelude::*;

use super::wire::{ManifestScope, SnapshotChunkRequest, SnapshotManifest};
use super::*;
use crate::bundle::tests::bundle_all;
use crate::disk::Disk;
use crate::lossy::LossyDisk;
use crate::segment::{Segment, shard_dir};
use crate::snapshot;
use crate::snapshot_transfer::tests::{seal, write_snapshot};
use crate::snapshot_transfer::{self, PART_SUFFIX};

const SHARD: ShardId = ShardId(2);
const NODE: NodeId = NodeId(9);
const WANTED: RaftIndex = RaftIndex(40);

/// Returns a segment's bytes, between a partial chunk and several chunks long. They depend on `flavour`.
fn segment_bytes(at: u64, flavour: u64) -> Vec<u8> {
    let mut rng = SeededRng::new(at << 8 | flavour);
    let words = TRANSFER_CHUNK_BYTES / 8 * (at as usize % 3) + rng.below(9_000) as usize + 1;
    (0..words).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

fn write_state(disk: &LossyDisk, index: u64, segments: u64, flavour: u64) {
    let sealed = |at| seal(disk, SHARD, at, &segment_bytes(at, flavour));
    let segments: Vec<SegmentMeta> = (0..segments).map(sealed).collect();
    write_snapshot(disk, SHARD, index, &segments);
}

fn state(seed: u64, index: u64, segments: u64, flavour: u64) -> LossyDisk {
    let disk = LossyDisk::new(seed);
    if index > 0 {
        write_state(&disk, index, segments, flavour);
    }
    disk
}

/// Verifies a disk's newest snapshot and its segments, and returns its index and their digests.
fn verified_state(disk: &LossyDisk) -> Option<(RaftIndex, Vec<u128>)> {
    let latest = snapshot::latest(disk, SHARD).unwrap();
    assert!(latest.damaged.is_empty(), "{:?}", latest.damaged);
    let snapshot = latest.newest?.snapshot;
    for meta in &snapshot.segments {
        Segment::open(disk, SHARD, meta).and_then(|segment| segment.verify()).unwrap();
    }
    Some((snapshot.position.index, snapshot.segments.iter().map(|meta| meta.digest).collect()))
}

/// A simulated source node.
struct FakeSource {
    disk: LossyDisk,
    leases: SnapshotLeases,
    /// The percentage of chunks with a corrupt byte.
    corrupt_percent: u64,
}

impl FakeSource {
    fn new(disk: LossyDisk) -> Self {
        Self { disk, leases: SnapshotLeases::new(0), corrupt_percent: 0 }
    }

    /// Returns the manifest, put together from pages of two segments.
    fn manifest(&mut self, now: Duration, scope: &ManifestScope) -> Result<SnapshotManifest, FetchFailure> {
        let Some(newest) = snapshot_transfer::describe_newest(&self.disk, SHARD).unwrap() else {
            return Err(FetchFailure::Unusable("nothing here".to_owned()));
        };
        let lease = self.leases.grant(now, NODE, LeasePurpose::Replica, SHARD, &newest).unwrap();
        let page = |from| {
            let is_held = |span: &SegmentMeta| scope.held.contains(&(span.from, span.to, span.digest));
            let (segments, next) = newest.page(&self.disk, SHARD, from, 2, is_held).unwrap();
            let (bytes, hash) = (newest.file.bytes, newest.file.hash);
            let page = SnapshotManifest { lease, position: newest.position, bytes, hash, segments, next };
            SnapshotManifest::decode(&page.encode()).unwrap()
        };
        let mut manifest = page(scope.from);
        while let Some(next) = manifest.next {
            manifest.append(page(next)).unwrap();
        }
        Ok(manifest)
    }

    fn chunk(
        &mut self,
        now: Duration,
        request: &SnapshotChunkRequest,
        rng: &mut SeededRng,
    ) -> Result<Bytes, FetchFailure> {
        let gone = || FetchFailure::Gone("no such lease or file".to_owned());
        let path = self.leases.renew(now, NODE, request.lease, SHARD, request.file).ok_or_else(gone)?;
        let read = snapshot_transfer::read_chunk(&self.disk, &path, request.offset, request.length as usize).unwrap();
        let mut chunk_data = read.ok_or_else(gone)?.to_vec();
        if rng.below(100) < self.corrupt_percent {
            let at = rng.below(chunk_data.len() as u64) as usize;
            chunk_data[at] ^= 1 << rng.below(8);
        }
        Ok(chunk_data.into())
    }
}

/// A receiving node, its sources, and the pending effects.
struct TransferFixture {
    now: Duration,
    rng: SeededRng,
    /// The percentage of requests that fail.
    failure_percent: u64,
    disk: LossyDisk,
    sources: Vec<FakeSource>,
    fetch: SnapshotTransfer,
    pending: Vec<Effect>,
    outcome: Option<Result<RaftPosition, String>>,
    chunks: u64,
    copied: u64,
}

impl TransferFixture {
    fn new(seed: u64, disk: LossyDisk, sources: Vec<FakeSource>) -> Self {
        let fetch = Self::fetch(&sources);
        let rng = SeededRng::new(seed);
        let (now, failure_percent, pending, outcome) = (Duration::from_secs(1), 0, Vec::new(), None);
        Self { now, rng, failure_percent, disk, sources, fetch, pending, outcome, chunks: 0, copied: 0 }
    }

    fn fetch(sources: &[FakeSource]) -> SnapshotTransfer {
        SnapshotTransfer::new(SHARD, WANTED, (0..sources.len() as u64).map(NodeId).collect())
    }

    /// Crashes the process or the whole host, and starts a new transfer.
    fn restart(&mut self) {
        if self.rng.below(2) == 0 {
            self.disk.crash()
        } else {
            self.disk.kill()
        }
        self.fetch = Self::fetch(&self.sources);
        self.pending.clear();
    }

    fn event(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.fetch.step(self.now, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Completed(arrived) => self.outcome = Some(Ok(arrived.position)),
                Effect::Failed { why } => self.outcome = Some(Err(why)),
                Effect::ListLocal { .. }
                | Effect::RequestManifest { .. }
                | Effect::RequestChunk { .. }
                | Effect::Append { .. }
                | Effect::Checksum { .. }
                | Effect::Install { .. } => self.pending.push(effect),
            }
        }
        let work = |effect: &&Effect| !matches!(effect, Effect::RequestManifest { .. } | Effect::RequestChunk { .. });
        assert!(self.pending.iter().filter(work).count() <= 1, "{:?}", self.pending);
        let progress = self.fetch.progress();
        assert!(progress.bytes.0 <= progress.bytes.1 && progress.files.0 <= progress.files.1, "{progress:?}");
    }

    /// Performs a random pending effect, or advances time if there is none.
    fn step(&mut self) {
        if self.pending.is_empty() {
            self.now += TRANSFER_TICK;
            return self.event(Event::Tick);
        }
        let at = self.rng.below(self.pending.len() as u64) as usize;
        let effect = self.pending.swap_remove(at);
        let lost = self.rng.below(100) < self.failure_percent;
        let failure = match self.rng.below(3) {
            0 => FetchFailure::Busy("busy".to_owned()),
            1 => FetchFailure::Gone("gone".to_owned()),
            _ => FetchFailure::Unusable("lost".to_owned()),
        };
        let event = match effect {
            Effect::RequestManifest { ticket, source, scope } => {
                let outcome = self.sources[source.0 as usize].manifest(self.now, &scope);
                Event::Manifest { ticket, outcome: if lost { Err(failure) } else { outcome } }
            }
            Effect::RequestChunk { ticket, source, request } => {
                self.chunks += 1;
                assert!(request.length as usize <= TRANSFER_CHUNK_BYTES && request.length > 0);
                let outcome = self.sources[source.0 as usize].chunk(self.now, &request, &mut self.rng);
                Event::Chunk { ticket, outcome: if lost { Err(failure) } else { outcome } }
            }
            Effect::ListLocal { ticket } => Event::Listed {
                ticket,
                outcome: snapshot_transfer::list_local(&self.disk, SHARD).map_err(|error| error.to_string()),
            },
            Effect::Append { ticket, name, bytes, offset, chunk_data } => {
                let path = format!("{}/{name}{PART_SUFFIX}", shard_dir(SHARD));
                assert!(offset == 0 || self.disk.file_bytes(&path) == Some(offset), "a hole or an overlap in {name}");
                self.copied += chunk_data.len() as u64;
                let outcome = snapshot_transfer::append(&self.disk, SHARD, &name, bytes, offset, &chunk_data);
                Event::Appended { ticket, outcome: outcome.map_err(|error| error.to_string()) }
            }
            Effect::Checksum { ticket, name } => {
                let outcome =
                    snapshot_transfer::checksum_file(&self.disk, SHARD, &name).map_err(|error| error.to_string());
                Event::Checksummed { ticket, outcome }
            }
            Effect::Install { ticket, incoming } => {
                let outcome = snapshot_transfer::install(&self.disk, &incoming).map_err(|error| error.to_string());
                Event::Installed { ticket, outcome }
            }
            Effect::Completed(_) | Effect::Failed { .. } => unreachable!("final effects are never queued"),
        };
        self.event(event);
    }

    fn run(&mut self) -> Result<RaftPosition, String> {
        for _ in 0..20_000 {
            if let Some(outcome) = self.outcome.take() {
                return outcome;
            }
            self.step();
        }
        panic!("the transfer neither completed nor failed: {:?}", self.fetch);
    }
}

fn bytes_of(disk: &LossyDisk, part: &str) -> u64 {
    disk.paths(part).iter().filter_map(|path| disk.file_bytes(path)).sum()
}

#[test]
fn a_transfer_to_an_empty_directory_sends_each_byte_once() {
    let source = state(1, 45, 5, 0);
    let total = bytes_of(&source, "/");
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    assert_eq!(fixture.run().unwrap().index, RaftIndex(45));
    fixture.disk.crash();
    assert_eq!(verified_state(&fixture.disk), verified_state(&source));
    assert_eq!(fixture.copied, total);
    assert!(fixture.fetch.is_finished());
}

#[test]
fn only_missing_files_are_transferred() {
    let source = state(1, 45, 5, 0);
    let target = state(2, 30, 3, 0);
    let total = bytes_of(&source, "/") - bytes_of(&target, ".blocks");
    let mut fixture = TransferFixture::new(1, target, vec![FakeSource::new(source)]);
    fixture.run().unwrap();
    assert_eq!(fixture.copied, total);
    assert!(verified_state(&fixture.disk).is_some());
}

#[test]
fn local_segments_with_a_different_encoding_are_kept() {
    let source = state(1, 45, 5, 0);
    let target = state(2, 30, 3, 1);
    let own = snapshot_transfer::list_local(&target, SHARD).unwrap().segments;
    let mut fixture = TransferFixture::new(1, target, vec![FakeSource::new(source)]);
    fixture.run().unwrap();
    assert_eq!(snapshot_transfer::list_local(&fixture.disk, SHARD).unwrap().segments[..3], own);
    assert_eq!(verified_state(&fixture.disk).unwrap().1, [1, 2, 3, 4, 5]);
}

#[test]
fn a_local_segment_is_trusted_unread_only_if_the_local_snapshot_lists_it_with_its_length() {
    let target = state(2, 30, 3, 0);
    let path = |meta: &SegmentMeta| format!("{}/{}", shard_dir(SHARD), meta.name());
    let own = snapshot_transfer::list_local(&target, SHARD).unwrap().segments;
    write_snapshot(&target, SHARD, 31, &own[..2]);
    assert!(target.flip_bit(&path(&own[0]), 400, 3) && target.flip_bit(&path(&own[2]), 400, 3));
    target.open(&path(&own[1]), crate::disk::OpenMode::ReadWrite).unwrap().set_len(9).unwrap();
    let mut fixture = TransferFixture::new(1, target, vec![FakeSource::new(state(1, 45, 5, 0))]);
    fixture.run().unwrap();
    let is_intact = |meta| Segment::open(&fixture.disk, SHARD, meta).and_then(|segment| segment.verify()).is_ok();
    assert_eq!(own.iter().map(is_intact).collect::<Vec<_>>(), [false, true, true], "the first is left to the scrubber");
}

#[test]
fn a_transfer_keeps_the_local_bundles_however_the_source_has_bundled() {
    for bundled_on_source in [0..2, 0..3, 1..4, 3..5] {
        let (source, target) = (state(1, 45, 5, 0), state(2, 30, 3, 1));
        let [theirs, ours] =
            [&source, &target].map(|disk| snapshot_transfer::list_local(disk, SHARD).unwrap().segments);
        bundle_all(&source, SHARD, &theirs[bundled_on_source]);
        let bundle = bundle_all(&target, SHARD, &ours[..2]);
        let missing = bytes_of(&source, "snapshot-") + theirs[3].bytes + theirs[4].bytes;
        let mut fixture = TransferFixture::new(1, target, vec![FakeSource::new(source)]);
        fixture.run().unwrap();
        fixture.disk.crash();
        let now = snapshot_transfer::list_local(&fixture.disk, SHARD).unwrap();
        assert_eq!((now.bundles, now.segments), (vec![bundle], vec![ours[2], theirs[3], theirs[4]]));
        assert_eq!(fixture.copied, missing);
    }
}

#[test]
fn an_empty_replica_gets_the_segments_of_the_sources_bundles() {
    let source = state(1, 45, 5, 0);
    let all = verified_state(&source);
    bundle_all(&source, SHARD, &snapshot_transfer::list_local(&source, SHARD).unwrap().segments[1..4]);
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source)]);
    fixture.run().unwrap();
    assert_eq!(verified_state(&fixture.disk), all);
}

#[test]
fn a_manifest_is_paged_beyond_the_size_of_one_message_and_from_any_offset() {
    let (disk, limit) = (state(1, 45, 1, 0), millpond_base::limits::TRANSFER_SEGMENTS_MAX);
    let mut newest = snapshot_transfer::describe_newest(&disk, SHARD).unwrap().unwrap();
    let at = |at: u64| SegmentMeta { from: Offset(at * 10), to: Offset(at * 10 + 9), ..newest.segments[0] };
    newest.segments = (0..limit as u64 + 2).map(at).collect();
    let page = |from| newest.page(&disk, SHARD, Offset(from), limit, |_| false).unwrap();
    assert_eq!(page(0), (newest.segments[..limit].to_vec(), Some(newest.segments[limit].from)));
    assert_eq!(page(29), (newest.segments[2..].to_vec(), None), "a segment that ends at the offset is listed");
}

#[test]
fn sources_with_an_old_snapshot_or_none_are_skipped() {
    let sources = vec![
        FakeSource::new(state(1, 39, 5, 0)),
        FakeSource::new(LossyDisk::new(3)),
        FakeSource::new(state(4, 41, 5, 0)),
    ];
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), sources);
    assert_eq!(fixture.run().unwrap().index, RaftIndex(41));
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(state(1, 39, 5, 0))]);
    let why = fixture.run().unwrap_err();
    assert!(why.contains("is through 39, 40 is needed"), "{why}");
}

#[test]
fn corrupt_data_is_never_installed_and_another_source_replaces_it() {
    let corrupt_source = || FakeSource { corrupt_percent: 100, ..FakeSource::new(state(1, 45, 5, 0)) };
    let mut fixture = TransferFixture::new(1, state(2, 30, 2, 0), vec![corrupt_source()]);
    let why = fixture.run().unwrap_err();
    assert!(why.contains("does not match the length and hash"), "{why}");
    assert_eq!(verified_state(&fixture.disk).unwrap().0, RaftIndex(30));
    assert!(fixture.chunks <= u64::from(TRANSFER_ROUNDS_MAX) * 6, "{} chunks", fixture.chunks);
    let mut fixture =
        TransferFixture::new(1, LossyDisk::new(2), vec![corrupt_source(), FakeSource::new(state(1, 45, 5, 0))]);
    fixture.run().unwrap();
    assert!(verified_state(&fixture.disk).is_some());
}

#[test]
fn every_corrupt_chunk_is_detected_before_installation() {
    let source = state(1, 45, 4, 0);
    let mut honest = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    honest.run().unwrap();
    for wrong in 0..honest.chunks {
        let mut fixture = TransferFixture::new(wrong, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
        let mut corrupted = false;
        while fixture.outcome.is_none() {
            fixture.sources[0].corrupt_percent = if fixture.chunks == wrong && !corrupted { 100 } else { 0 };
            let before = fixture.chunks;
            fixture.step();
            corrupted |= before == wrong && fixture.chunks > before;
        }
        assert!(corrupted && matches!(fixture.outcome, Some(Ok(_))));
        assert!(fixture.copied > honest.copied, "chunk {wrong} must be fetched again");
        assert_eq!(verified_state(&fixture.disk), verified_state(&source));
    }
}

#[test]
fn a_partial_file_is_resumed_and_a_corrupt_one_is_fetched_again() {
    let source = state(1, 45, 5, 0);
    let total = bytes_of(&source, "/");
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    while fixture.copied < total / 2 {
        fixture.step();
    }
    let before = fixture.copied;
    fixture.disk.kill();
    fixture.fetch = TransferFixture::fetch(&fixture.sources);
    fixture.pending.clear();
    fixture.run().unwrap();
    assert_eq!(fixture.copied, total, "{before} bytes were already present");
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    let first = snapshot_transfer::describe_newest(&source, SHARD).unwrap().unwrap().segments[0];
    snapshot_transfer::append(&fixture.disk, SHARD, &first.name(), 5_000, 0, &[0; 5_000]).unwrap();
    fixture.run().unwrap();
    assert_eq!(verified_state(&fixture.disk), verified_state(&source));
    assert_eq!(fixture.copied, total + first.bytes.saturating_sub(5_000));
}

#[test]
fn a_transfer_keeps_its_leased_snapshot_when_the_source_takes_a_new_one() {
    let source = state(1, 45, 5, 0);
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    while fixture.copied == 0 {
        fixture.step();
    }
    write_state(&source, 50, 6, 0);
    assert_eq!(fixture.run().unwrap().index, RaftIndex(45));
    assert!(verified_state(&fixture.disk).is_some());
}

#[test]
fn a_source_that_lost_its_leases_is_asked_for_a_new_manifest() {
    let source = state(1, 45, 5, 0);
    let mut fixture = TransferFixture::new(1, LossyDisk::new(2), vec![FakeSource::new(source.clone())]);
    while fixture.copied < 300_000 {
        fixture.step();
    }
    write_state(&source, 50, 6, 0);
    source.remove(&snapshot::path(SHARD, RaftIndex(45))).unwrap();
    fixture.sources[0].leases = SnapshotLeases::new(100);
    assert_eq!(fixture.run().unwrap().index, RaftIndex(50));
    assert_eq!(verified_state(&fixture.disk), verified_state(&source));
}

#[test]
fn a_full_disk_fails_the_transfer_and_keeps_the_old_state() {
    let target = state(2, 30, 2, 0);
    let mut fixture = TransferFixture::new(1, target.clone(), vec![FakeSource::new(state(1, 45, 5, 0))]);
    target.set_capacity(target.used_bytes() + 100_000);
    let why = fixture.run().unwrap_err();
    assert!(why.contains("cannot write"), "{why}");
    assert_eq!(verified_state(&target).unwrap().0, RaftIndex(30));
    target.heal();
    TransferFixture::new(1, target.clone(), vec![FakeSource::new(state(1, 45, 5, 0))]).run().unwrap();
    assert!(target.paths(PART_SUFFIX).is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]

    #[test]
    fn any_failure_leaves_the_complete_new_state_or_the_old_one(
        seed in any::<u64>(),
        old in 0..4_u64,
        flavours in prop::collection::vec(0..2_u64, 1..4),
        failure_percent in 0..25_u64,
        corrupt_percent in prop::collection::vec(0..20_u64, 3),
        restarts in 0..4_u32,
    ) {
        let old_index = if old == 0 { 0 } else { 30 };
        let target = state(seed, old_index, old, 0);
        let before = verified_state(&target);
        let source = |(at, flavour): (usize, &u64)| FakeSource {
            corrupt_percent: corrupt_percent[at],
            ..FakeSource::new(state(seed ^ at as u64, 40 + at as u64, 4, *flavour))
        };
        let sources: Vec<FakeSource> = flavours.iter().enumerate().map(source).collect();
        let mut fixture = TransferFixture::new(seed, target, sources);
        fixture.failure_percent = failure_percent;
        let mut restarts = restarts;
        let outcome = loop {
            if let Some(outcome) = fixture.outcome.take() {
                break outcome;
            }
            fixture.step();
            let calls = fixture.pending.iter().filter(|effect| matches!(effect, Effect::RequestChunk { .. })).count();
            prop_assert!(calls <= 2 * TRANSFER_CHUNKS_IN_FLIGHT * TRANSFER_ROUNDS_MAX as usize * fixture.sources.len());
            if restarts > 0 && fixture.rng.below(12) == 0 {
                restarts -= 1;
                fixture.restart();
                let found = verified_state(&fixture.disk);
                prop_assert!(found == before || found.is_some_and(|(index, _)| index >= WANTED));
            }
        };
        fixture.disk.crash();
        let after = verified_state(&fixture.disk);
        match outcome {
            Ok(position) => {
                prop_assert_eq!(after, Some((position.index, vec![1, 2, 3, 4])));
            }
            Err(why) => prop_assert!(failure_percent > 0 || corrupt_percent.iter().any(|corrupt_percent| *corrupt_percent > 0), "{}", why),
        }
        // With healthy sources, leftovers must not block the next transfer.
        fixture.failure_percent = 0;
        fixture.sources.iter_mut().for_each(|source| source.corrupt_percent = 0);
        fixture.fetch = TransferFixture::fetch(&fixture.sources);
        fixture.pending.clear();
        prop_assert!(fixture.run().is_ok());
        prop_assert_eq!(verified_state(&fixture.disk).unwrap().1, vec![1, 2, 3, 4]);
    }
}
