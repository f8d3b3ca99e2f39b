//! Tests of receiving and installing a snapshot, including crashes.

use millpond_base::id::{RaftIndex, Term};
use millpond_base::label::Labels;
use millpond_base::record::{RecordsSummary, Stream};
use proptest::prelude::*;

use super::*;
use crate::cleanup::remove_unregistered;
use crate::lossy::LossyDisk;
use crate::segment::{Segment, SegmentWriter};

const SHARD: ShardId = ShardId(3);

/// Seals ten records starting at offset `at * 10`. Their digest does not depend on `bytes`.
pub(crate) fn seal(disk: &LossyDisk, shard: ShardId, at: u64, bytes: &[u8]) -> SegmentMeta {
    let mut writer = SegmentWriter::create(disk, shard, Offset(at * 10)).unwrap();
    let summary = RecordsSummary {
        first_offset: at * 10,
        last_offset: at * 10 + 9,
        rows: 10,
        min_timestamp: 0,
        max_timestamp: 1,
        raw_bytes: 100,
    };
    let stream = Stream { tenant: "acme".into(), labels: Labels::new([("app", "a")]) };
    writer.push(bytes, summary, &[stream]).unwrap();
    writer.finish(u128::from(at) + 1).unwrap()
}

/// Writes a snapshot through `index` that references `segments`.
pub(crate) fn write_snapshot(disk: &LossyDisk, shard: ShardId, index: u64, segments: &[SegmentMeta]) {
    let snapshot = ShardSnapshot {
        tier: Vec::new(),
        fence: Default::default(),
        shard,
        position: RaftPosition { index: RaftIndex(index), term: Term(2) },
        first_offset: Offset(0),
        next_offset: Offset(segments.len() as u64 * 10),
        time: 9,
        segments: segments.to_vec(),
        bundles: Vec::new(),
        keys: vec![Bytes::from(vec![5; 3_000])],
        streams: Vec::new(),
    };
    snapshot::write(disk, &snapshot, b"conf").unwrap();
}

/// Returns a disk with a snapshot through `index` and `segments` segments, whose bytes depend on `flavour`.
fn state(seed: u64, index: u64, segments: u64, flavour: u8) -> LossyDisk {
    let disk = LossyDisk::new(seed);
    let bytes = vec![flavour; 2_000 + usize::from(flavour)];
    let segments: Vec<SegmentMeta> = (0..segments).map(|at| seal(&disk, SHARD, at, &bytes)).collect();
    write_snapshot(&disk, SHARD, index, &segments);
    disk
}

fn bytes_of(disk: &LossyDisk, name: &str) -> Bytes {
    let path = format!("{}/{name}", shard_dir(SHARD));
    let len = usize::try_from(disk.file_bytes(&path).unwrap()).unwrap();
    read_chunk(disk, &path, 0, len).unwrap().unwrap()
}

/// Copies the newest snapshot of `from` into `.part` files on `to`, skipping the segments listed in `here` or `own`, which `to` already
/// has.
fn transfer(
    from: &LossyDisk,
    to: &LossyDisk,
    here: &[SegmentMeta],
    own: &[SegmentMeta],
) -> Result<ReceivedSnapshot, SnapshotError> {
    let newest = describe_newest(from, SHARD).unwrap().unwrap();
    let there = |meta: &&SegmentMeta| !here.iter().chain(own).any(|here| here.name() == meta.name());
    let segments = newest.segments.iter().filter(there).map(SegmentMeta::name);
    let part_files: BTreeSet<String> = segments.chain([snapshot::name(newest.position.index)]).collect();
    for name in &part_files {
        let bytes = bytes_of(from, name);
        let (header, tail) = bytes.split_at(bytes.len() / 3);
        append(to, SHARD, name, bytes.len() as u64, 0, header)?;
        append(to, SHARD, name, bytes.len() as u64, header.len() as u64, tail)?;
        let measured = checksum_file(to, SHARD, &format!("{name}{PART_SUFFIX}"))?;
        assert_eq!(measured, checksum_file(from, SHARD, name).unwrap());
    }
    let (position, segments) = (newest.position, newest.segments);
    Ok(ReceivedSnapshot {
        shard: SHARD,
        position,
        segments,
        part_files,
        kept_segments: own.to_vec(),
        kept_bundles: Vec::new(),
    })
}

/// Verifies the newest snapshot and all its segments, and returns its index.
fn readable(disk: &LossyDisk) -> Option<RaftIndex> {
    let latest = snapshot::latest(disk, SHARD).unwrap();
    assert!(latest.damaged.is_empty(), "{:?}", latest.damaged);
    let snapshot = latest.newest?.snapshot;
    for meta in &snapshot.segments {
        Segment::open(disk, SHARD, meta).and_then(|segment| segment.verify()).unwrap();
    }
    Some(snapshot.position.index)
}

#[test]
fn an_installed_snapshot_is_identical_to_the_source() {
    let (source, target) = (state(1, 40, 3, 1), LossyDisk::new(2));
    assert_eq!(describe_newest(&target, SHARD).unwrap(), None);
    let incoming = transfer(&source, &target, &[], &[]).unwrap();
    assert_eq!(readable(&target), None, "nothing is installed yet");
    let arrived = InstalledSnapshot { position: incoming.position, conf: Bytes::from_static(b"conf") };
    assert_eq!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::Done(arrived));
    target.crash();
    assert_eq!(readable(&target), Some(RaftIndex(40)));
    for name in &incoming.part_files {
        assert_eq!(bytes_of(&target, name), bytes_of(&source, name));
    }
    assert_eq!(list_local(&target, SHARD).unwrap().segments, incoming.segments);
}

#[test]
fn an_incomplete_or_mismatched_transfer_changes_nothing() {
    let (source, target) = (state(1, 40, 3, 1), state(2, 30, 2, 1));
    let incoming = transfer(&source, &target, &[], &[]).unwrap();
    let before = list_local(&target, SHARD).unwrap();
    let mut more = incoming.clone();
    more.segments.push(SegmentMeta { from: Offset(30), to: Offset(39), ..more.segments[0] });
    assert!(matches!(install(&target, &more).unwrap(), SnapshotInstallOutcome::MissingFile(_)));
    let mut fewer = incoming.clone();
    fewer.segments.pop();
    assert!(matches!(install(&target, &fewer).unwrap(), SnapshotInstallOutcome::Mismatch(_)));
    let mut newer = incoming.clone();
    newer.position.term = Term(3);
    assert!(matches!(install(&target, &newer).unwrap(), SnapshotInstallOutcome::Mismatch(_)));
    let part = format!("{}{PART_SUFFIX}", snapshot::path(SHARD, RaftIndex(40)));
    target.flip_bit(&part, 0, 1);
    assert!(matches!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::Mismatch(_)));
    assert_eq!(list_local(&target, SHARD).unwrap(), before);
    target.remove(&part).unwrap();
    assert!(matches!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::MissingFile(_)));
}

#[test]
fn a_local_segment_with_a_different_encoding_is_kept_and_referenced() {
    let (source, target) = (state(1, 40, 3, 1), state(2, 30, 2, 7));
    let own = list_local(&target, SHARD).unwrap().segments;
    let incoming = transfer(&source, &target, &[], &own).unwrap();
    assert_eq!(incoming.part_files.len(), 2);
    assert!(matches!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::Done(_)));
    assert_eq!(readable(&target), Some(RaftIndex(40)));
    let now = list_local(&target, SHARD).unwrap().segments;
    assert_eq!(now, [own[0], own[1], incoming.segments[2]]);
    let stored = snapshot::read(&target, SHARD, RaftIndex(40)).unwrap();
    assert_eq!((stored.snapshot.keys.len(), stored.conf), (1, Bytes::from_static(b"conf")));
}

/// Performs the cleanup of a replica that starts from the installed state and then writes a snapshot.
fn clean(disk: &dyn Disk, segments: &[SegmentMeta]) -> Result<(), Box<dyn std::error::Error>> {
    snapshot::remove_older(disk, SHARD, RaftIndex(40))?;
    Ok(remove_unregistered(disk, SHARD, segments, &[]).map(drop)?)
}

#[test]
fn cleanup_after_an_install_removes_only_obsolete_files() {
    let (source, target) = (state(1, 40, 3, 1), state(2, 30, 2, 1));
    let stray = seal(&target, SHARD, 8, b"stray");
    let here = describe_newest(&source, SHARD).unwrap().unwrap().segments[..2].to_vec();
    let incoming = transfer(&source, &target, &here, &[]).unwrap();
    append(&target, SHARD, "left", 6, 0, b"over").unwrap();
    assert!(matches!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::Done(_)));
    let files = list_local(&target, SHARD).unwrap().files;
    assert!(files.contains_key(&stray.name()) && !files.contains_key("left.part"), "{files:?}");
    clean(&target, &incoming.segments).unwrap();
    let named = incoming.segments.iter().map(SegmentMeta::name).chain([snapshot::name(RaftIndex(40))]);
    assert_eq!(list_local(&target, SHARD).unwrap().files.into_keys().collect::<BTreeSet<_>>(), named.collect());
    assert_eq!(readable(&target), Some(RaftIndex(40)));
}

#[test]
fn a_chunk_is_written_at_its_offset_and_never_after_a_gap() {
    let disk = LossyDisk::new(1);
    append(&disk, SHARD, "f", 6, 0, b"abcdef").unwrap();
    append(&disk, SHARD, "f", 6, 3, b"xy").unwrap();
    assert_eq!(bytes_of(&disk, "f.part"), "abcxy");
    assert!(append(&disk, SHARD, "f", 6, 6, b"z").is_err());
    assert!(append(&disk, SHARD, "g", 6, 1, b"z").is_err());
    append(&disk, SHARD, "f", 6, 0, b"new").unwrap();
    assert_eq!(bytes_of(&disk, "f.part"), "new");
    let path = format!("{}/f.part", shard_dir(SHARD));
    assert_eq!(read_chunk(&disk, &path, 2, 2).unwrap(), None);
    assert_eq!(read_chunk(&disk, "nowhere", 0, 1).unwrap(), None);
    append(&disk, SHARD, "f.mend", 15, 0, b"of the scrubber").unwrap();
    remove_part_files(&disk, SHARD).unwrap();
    assert_eq!(checksum_file(&disk, SHARD, "f.part").unwrap(), None);
    assert!(checksum_file(&disk, SHARD, "f.mend.part").unwrap().is_some());
}

#[test]
fn a_part_file_is_deleted_if_its_sync_fails() {
    let disk = LossyDisk::new(1);
    append(&disk, SHARD, "f", 6, 0, b"abcdef").unwrap();
    disk.fail_sync_after(0);
    assert!(checksum_file(&disk, SHARD, "f.part").is_err());
    assert_eq!(checksum_file(&disk, SHARD, "f.part").unwrap(), None);
}

#[test]
fn a_source_detects_missing_files() {
    let disk = state(1, 40, 3, 1);
    let newest = describe_newest(&disk, SHARD).unwrap().unwrap();
    assert!(all_files_exist(&disk, SHARD, &newest).unwrap());
    assert!(
        !all_files_exist(&disk, SHARD, &SnapshotDescription { position: RaftPosition::default(), ..newest.clone() })
            .unwrap()
    );
    disk.remove(&format!("{}/{}", shard_dir(SHARD), newest.segments[1].name())).unwrap();
    assert!(!all_files_exist(&disk, SHARD, &newest).unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_crash_at_any_point_leaves_the_old_state_or_the_new_one(
        seed in any::<u64>(),
        after in 0_u64..32,
        old in 0..3_u64,
        flavour in 1..3_u8,
    ) {
        let source = state(1, 40, 3, 1);
        let target = state(seed, 30, old, flavour);
        let mine = list_local(&target, SHARD).unwrap().segments;
        let (here, own) = if flavour == 1 { (mine, Vec::new()) } else { (Vec::new(), mine) };
        target.power_off_after(after);
        let installed = transfer(&source, &target, &here, &own).and_then(|incoming| install(&target, &incoming));
        target.crash();
        let found = readable(&target);
        match installed {
            Ok(SnapshotInstallOutcome::Done(_)) => prop_assert_eq!(found, Some(RaftIndex(40))),
            Ok(SnapshotInstallOutcome::MissingFile(_) | SnapshotInstallOutcome::Mismatch(_)) => prop_assert!(false, "the transfer was complete and valid"),
            Err(_) => prop_assert!(matches!(found, Some(RaftIndex(30 | 40)))),
        }
        // Leftovers of the crash must not block the next attempt.
        let incoming = transfer(&source, &target, &here, &own).unwrap();
        prop_assert!(matches!(install(&target, &incoming).unwrap(), SnapshotInstallOutcome::Done(_)));
        let named = snapshot::read(&target, SHARD, RaftIndex(40)).unwrap().snapshot.segments;
        target.power_off_after(after % 8);
        let _ = clean(&target, &named);
        target.crash();
        prop_assert_eq!(readable(&target), Some(RaftIndex(40)));
    }
}
