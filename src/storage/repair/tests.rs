//! Tests of scrubbing and repairing segments and snapshots, including crashes.

use millpond_base::id::RaftIndex;
use proptest::prelude::*;

use super::*;
use crate::bundle::tests::bundle_all;
use crate::disk::OpenMode;
use crate::lossy::LossyDisk;
use crate::scrub::{save_position, saved_position, start_scrub};
use crate::segment::SegmentWriter;
use crate::snapshot_transfer::tests::{seal, write_snapshot};

const SHARD: ShardId = ShardId(3);
const INDEX: u64 = 40;

fn content(at: u64, flavour: u8) -> Vec<u8> {
    vec![flavour; 1_500 + 10 * usize::from(flavour) + usize::try_from(at).unwrap()]
}

/// Returns a replica with a snapshot of three segments, whose bytes depend on `flavour`.
fn replica(seed: u64, flavour: u8) -> (LossyDisk, Vec<SegmentMeta>) {
    let disk = LossyDisk::new(seed);
    let segments: Vec<SegmentMeta> = (0..3).map(|at| seal(&disk, SHARD, at, &content(at, flavour))).collect();
    write_snapshot(&disk, SHARD, INDEX, &segments);
    (disk, segments)
}

fn path_of(meta: &SegmentMeta) -> String {
    format!("{}/{}", shard_dir(SHARD), meta.name())
}

/// Fetches a file from another replica and stores it as a replacement.
fn fetch_replacement(from: &LossyDisk, to: &LossyDisk, name: &str) -> Result<FileChecksum, SnapshotError> {
    let path = format!("{}/{name}", shard_dir(SHARD));
    let len = usize::try_from(from.file_bytes(&path).unwrap()).unwrap();
    let bytes = snapshot_transfer::read_chunk(from, &path, 0, len).unwrap().unwrap();
    let (header, tail) = bytes.split_at(len / 3);
    snapshot_transfer::append(to, SHARD, &replacement_name(name), bytes.len() as u64, 0, header)?;
    snapshot_transfer::append(to, SHARD, &replacement_name(name), bytes.len() as u64, header.len() as u64, tail)?;
    Ok(snapshot_transfer::checksum_file(from, SHARD, name).unwrap().unwrap())
}

/// Repairs one segment from a peer whose files are intact.
fn repair_segment(disk: &LossyDisk, peer: &LossyDisk, theirs: &SegmentMeta) -> Result<(), FileError> {
    match check_segment(disk, SHARD, theirs.from)? {
        SegmentHealth::Unreferenced => panic!("the snapshot references the segment"),
        SegmentHealth::Intact(_) => Ok(()),
        SegmentHealth::Reencoded(meta) => update_snapshot_entry(disk, SHARD, &meta).map(drop),
        SegmentHealth::BundleDamaged(segments, _) => dissolve_bundle(disk, SHARD, segments).map(drop),
        SegmentHealth::Damaged(..) => {
            fetch_replacement(peer, disk, &theirs.name())?;
            match install_segments(disk, SHARD, std::slice::from_ref(theirs))? {
                RepairOutcome::Done(segments) => Ok(Segment::open(disk, SHARD, &segments[0])?.verify()?),
                RepairOutcome::Rejected(why) => panic!("{why}"),
            }
        }
    }
}

/// Scrubs a segment in chunks of `piece` bytes.
fn scrub(disk: &LossyDisk, meta: &SegmentMeta, piece: usize) -> Result<(), FileDamage> {
    let mut read = start_scrub(disk, SHARD, meta).unwrap();
    loop {
        read = match read {
            ScrubProgress::More(reading) => reading.step(piece).unwrap(),
            ScrubProgress::Intact => return Ok(()),
            ScrubProgress::Damaged(damage) => return Err(damage),
        }
    }
}

/// Verifies every segment of the snapshot and returns the content of its block.
fn contents(disk: &LossyDisk) -> Vec<bytes::Bytes> {
    let latest = snapshot::latest(disk, SHARD).unwrap();
    assert!(latest.damaged.is_empty());
    let named = latest.newest.unwrap().snapshot.segments;
    let read = |meta: &SegmentMeta| {
        let segment = Segment::open(disk, SHARD, meta).unwrap();
        segment.verify().unwrap();
        scrub(disk, meta, 700).unwrap();
        segment.read(0).unwrap()
    };
    named.iter().map(read).collect()
}

#[derive(Clone, Debug)]
enum Corruption {
    Flip(u64, u8),
    Cut(u64),
    Gone,
}

fn corruption() -> impl Strategy<Value = Corruption> {
    prop_oneof![
        4 => (any::<u64>(), 0..8_u8).prop_map(|(at, bit)| Corruption::Flip(at, bit)),
        2 => any::<u64>().prop_map(Corruption::Cut),
        1 => Just(Corruption::Gone),
    ]
}

fn corrupt(disk: &LossyDisk, path: &str, corruption: &Corruption) {
    let len = disk.file_bytes(path).unwrap();
    match corruption {
        Corruption::Flip(at, bit) => assert!(disk.flip_bit(path, at % len, *bit)),
        Corruption::Cut(at) => {
            let file = disk.open(path, OpenMode::ReadWrite).unwrap();
            file.set_len(at % len).unwrap();
            file.sync().unwrap();
        }
        Corruption::Gone => {
            disk.remove(path).unwrap();
            disk.sync_dir(&shard_dir(SHARD)).unwrap();
        }
    }
}

#[test]
fn intact_files_are_not_modified() {
    let (disk, segments) = replica(1, 1);
    let before = disk.operations();
    for meta in &segments {
        assert_eq!(scrub(&disk, meta, 100), Ok(()));
        assert!(matches!(check_segment(&disk, SHARD, meta.from).unwrap(), SegmentHealth::Intact(_)));
        update_snapshot_entry(&disk, SHARD, meta).unwrap();
    }
    assert_eq!(scrub_targets(&disk, SHARD).unwrap().damaged, None);
    assert!(matches!(check_segment(&disk, SHARD, Offset(30)).unwrap(), SegmentHealth::Unreferenced));
    assert_eq!(disk.operations(), before);
}

#[test]
fn damage_is_reported_with_its_file_and_position() {
    let (disk, segments) = replica(1, 1);
    assert!(disk.flip_bit(&path_of(&segments[1]), 800, 3));
    let damage = scrub(&disk, &segments[1], 100).unwrap_err();
    assert_eq!((damage.file, damage.at), (path_of(&segments[1]), Some(16)), "the block starts after the header");
}

#[test]
fn a_differently_encoded_segment_is_accepted_and_only_the_snapshot_is_rewritten() {
    let ((disk, ours), (_, theirs)) = (replica(1, 1), replica(2, 2));
    let other = seal(&disk, SHARD, 1, &content(1, 2));
    assert_eq!(other, theirs[1]);
    let segment = open(&disk, SHARD, &ours[1]).unwrap();
    assert!(!segment.is_lost(), "the segment is intact");
    assert_eq!(segment.meta(), &theirs[1]);
    let SegmentHealth::Reencoded(segment) = check_segment(&disk, SHARD, ours[1].from).unwrap() else {
        panic!("the segment is only encoded differently")
    };
    update_snapshot_entry(&disk, SHARD, &segment).unwrap();
    disk.crash();
    assert_eq!(contents(&disk), [content(0, 1), content(1, 2), content(2, 1)]);
}

#[test]
fn a_mismatched_replacement_is_not_installed() {
    let ((disk, ours), (peer, theirs)) = (replica(1, 1), replica(2, 2));
    corrupt(&disk, &path_of(&ours[1]), &Corruption::Gone);
    let mut strange = theirs[1];
    strange.digest += 1;
    let unnamed = SegmentMeta { to: Offset(18), ..theirs[1] };
    let longer = SegmentMeta { bytes: theirs[1].bytes + 1, ..theirs[1] };
    for meta in [strange, unnamed, longer] {
        fetch_replacement(&peer, &disk, &theirs[1].name()).unwrap();
        assert!(matches!(install_segments(&disk, SHARD, &[meta]).unwrap(), RepairOutcome::Rejected(_)));
        assert!(open(&disk, SHARD, &ours[1]).unwrap().is_lost());
        remove_replacements(&disk, SHARD).unwrap();
        assert_eq!(disk.paths(PART_SUFFIX), Vec::<String>::new());
    }
    fetch_replacement(&peer, &disk, &theirs[1].name()).unwrap();
    assert!(disk.flip_bit(&format!("{}{REPAIR_SUFFIX}{PART_SUFFIX}", path_of(&ours[1])), 9, 1));
    assert!(matches!(install_segments(&disk, SHARD, &theirs[1..2]).unwrap(), RepairOutcome::Rejected(_)));
    repair_segment(&disk, &peer, &theirs[1]).unwrap();
    assert_eq!(contents(&disk)[1], content(1, 2));
}

#[test]
fn segments_that_a_peer_compacted_differently_are_replaced_by_its_files() {
    let ((fine, segments), (coarse, _)) = (replica(1, 1), replica(2, 1));
    let mut writer = SegmentWriter::create(&coarse, SHARD, segments[0].from).unwrap();
    for meta in &segments {
        let segment = Segment::open(&coarse, SHARD, meta).unwrap();
        writer.push(&segment.read(0).unwrap(), segment.blocks()[0].summary, segment.streams()).unwrap();
    }
    let all = SegmentMeta::joined(&segments).unwrap();
    let merged = writer.finish(all.digest).unwrap();
    assert_eq!(merged, SegmentMeta { bytes: merged.bytes, hash: merged.hash, ..all });
    write_snapshot(&coarse, SHARD, INDEX, &[merged]);
    for (disk, peer, theirs) in [(&fine, &coarse, vec![merged]), (&coarse, &fine, segments)] {
        let own = scrub_targets(disk, SHARD).unwrap().segments;
        corrupt(disk, &path_of(own.last().unwrap()), &Corruption::Flip(50, 1));
        for meta in &theirs {
            fetch_replacement(peer, disk, &meta.name()).unwrap();
        }
        let RepairOutcome::Done(found) = install_segments(disk, SHARD, &theirs).unwrap() else {
            panic!("the replacement matches")
        };
        assert_eq!(found, theirs);
        disk.crash();
        assert_eq!(scrub_targets(disk, SHARD).unwrap().segments, theirs);
        theirs.iter().for_each(|meta| assert_eq!(scrub(disk, meta, 700), Ok(())));
        write_snapshot(disk, SHARD, INDEX, &own);
        corrupt(disk, &path_of(own.last().unwrap()), &Corruption::Flip(50, 1));
    }
}

#[test]
fn a_repair_dissolves_a_bundle_only_if_the_segment_has_other_bytes() {
    for (flavour, bundles_left) in [(1, 1), (2, 0)] {
        let ((disk, ours), (peer, theirs)) = (replica(1, 1), replica(2, flavour));
        bundle_all(&disk, SHARD, &ours[..2]);
        assert!(disk.flip_bit(&path_of(&ours[1]), 400, 3));
        repair_segment(&disk, &peer, &theirs[1]).unwrap();
        assert_eq!(scrub_targets(&disk, SHARD).unwrap().bundles.len(), bundles_left);
        let health = check_segment(&disk, SHARD, ours[1].from).unwrap();
        assert!(matches!(health, SegmentHealth::Intact(meta) if meta == theirs[1]), "{health:?}");
    }
}

#[test]
fn a_bundle_with_damage_anywhere_is_dissolved_without_a_peer() {
    for at in (0..).step_by(7) {
        let (disk, ours) = replica(1, 1);
        let bundle = bundle_all(&disk, SHARD, &ours[..2]);
        let path = format!("{}/{}", shard_dir(SHARD), bundle.name());
        let is_missing = at >= bundle.file_bytes;
        if is_missing {
            disk.remove(&path).unwrap()
        } else {
            assert!(disk.flip_bit(&path, at, 3))
        }
        repair_segment(&disk, &LossyDisk::new(2), &ours[1]).unwrap();
        let listed = scrub_targets(&disk, SHARD).unwrap();
        assert_eq!((listed.segments, listed.bundles), (ours, Vec::new()), "byte {at}");
        if is_missing {
            break;
        }
    }
}

#[test]
fn a_bundle_that_lost_its_file_and_a_segment_is_replaced_from_a_peer() {
    let ((disk, ours), (peer, theirs)) = (replica(1, 1), replica(2, 2));
    let bundle = bundle_all(&disk, SHARD, &ours[..2]);
    disk.remove(&format!("{}/{}", shard_dir(SHARD), bundle.name())).unwrap();
    disk.remove(&path_of(&ours[1])).unwrap();
    assert!(
        matches!(check_segment(&disk, SHARD, Offset(0)).unwrap(), SegmentHealth::Damaged(span, _) if span == bundle.span)
    );
    for meta in &theirs[..2] {
        fetch_replacement(&peer, &disk, &meta.name()).unwrap();
    }
    assert!(matches!(install_segments(&disk, SHARD, &theirs[..2]).unwrap(), RepairOutcome::Done(_)));
    assert_eq!(scrub_targets(&disk, SHARD).unwrap().segments, [theirs[0], theirs[1], ours[2]]);
}

#[test]
fn a_scrub_position_survives_a_restart_until_the_round_ends() {
    let (disk, _) = replica(1, 1);
    assert_eq!(saved_position(&disk, SHARD), Offset(0));
    for next in [10, 20] {
        save_position(&disk, SHARD, Some(Offset(next))).unwrap();
        disk.kill();
        assert_eq!(saved_position(&disk, SHARD), Offset(next));
    }
    assert!(disk.flip_bit(&format!("{}/scrub-position", shard_dir(SHARD)), 1, 1));
    assert_eq!(saved_position(&disk, SHARD), Offset(0));
    save_position(&disk, SHARD, None).unwrap();
    assert!(disk.paths("scrub-position").is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn damage_is_found_by_a_scrub_and_never_served_after_startup(corruption in corruption(), piece in 1..3_000_usize) {
        let (disk, segments) = replica(1, 1);
        corrupt(&disk, &path_of(&segments[2]), &corruption);
        prop_assert!(scrub(&disk, &segments[2], piece).is_err());
        let assessment = check_segment(&disk, SHARD, segments[2].from).unwrap();
        prop_assert!(matches!(assessment, SegmentHealth::Damaged(meta, _) if meta == segments[2]));
        // A segment that opens returns the right bytes or an error.
        let segment = open(&disk, SHARD, &segments[2]).unwrap();
        if !segment.is_lost() {
            prop_assert!(segment.read(0).map_or(true, |bytes| bytes == content(2, 1)));
        }
    }

    #[test]
    fn a_crash_during_segment_repair_loses_nothing_and_the_repair_can_be_repeated(
        seed in any::<u64>(),
        after in 0_u64..80,
        corruption in corruption(),
        flavour in 1..3_u8,
        again in 0_u64..40,
    ) {
        let ((disk, ours), (peer, theirs)) = (replica(seed, 1), replica(7, flavour));
        corrupt(&disk, &path_of(&ours[1]), &corruption);
        for after in [after, again] {
            disk.power_off_after(after);
            let repaired = repair_segment(&disk, &peer, &theirs[1]);
            disk.crash();
            let latest = snapshot::latest(&disk, SHARD).unwrap();
            prop_assert!(latest.damaged.is_empty());
            let named = latest.newest.unwrap().snapshot.segments;
            prop_assert!(named[1] == ours[1] || named[1] == theirs[1]);
            let found = check_segment(&disk, SHARD, ours[1].from).unwrap();
            prop_assert!(repaired.is_err() || matches!(found, SegmentHealth::Intact(_)));
            // A replica that starts from this state reads the right records or gets an error.
            let segment = open(&disk, SHARD, &named[1]).unwrap();
            if !segment.is_lost() {
                let good = [content(1, 1), content(1, flavour)];
                prop_assert!(segment.read(0).map_or(true, |bytes| good.contains(&bytes.to_vec())));
            }
        }
        remove_replacements(&disk, SHARD).unwrap();
        repair_segment(&disk, &peer, &theirs[1]).unwrap();
        disk.crash();
        prop_assert_eq!(contents(&disk), [content(0, 1), content(1, flavour), content(2, 1)]);
    }

    #[test]
    fn a_crash_during_snapshot_repair_leaves_the_damaged_or_the_repaired_snapshot(
        seed in any::<u64>(),
        after in 0_u64..60,
        flavour in 1..3_u8,
        gone in any::<bool>(),
    ) {
        let ((disk, ours), (peer, theirs)) = (replica(seed, 1), replica(7, flavour));
        if gone {
            corrupt(&disk, &path_of(&ours[1]), &Corruption::Gone);
        }
        let file = disk.open(&snapshot::path(SHARD, RaftIndex(INDEX)), OpenMode::ReadWrite).unwrap();
        file.write_at(0, &[&[0; 8_192]]).unwrap();
        file.sync().unwrap();
        let position = snapshot::read(&peer, SHARD, RaftIndex(INDEX)).unwrap().snapshot.position;
        let replace = || -> Result<RepairOutcome<()>, FileError> {
            let fits = fetch_replacement(&peer, &disk, &snapshot::name(RaftIndex(INDEX)))?;
            install_snapshot(&disk, SHARD, position, fits)
        };
        disk.power_off_after(after);
        let done = replace().is_ok();
        disk.crash();
        let damaged = scrub_targets(&disk, SHARD).unwrap().damaged;
        prop_assert!(damaged.is_none() || !done);
        if damaged.is_some() {
            prop_assert!(matches!(replace().unwrap(), RepairOutcome::Done(())));
        }
        prop_assert_eq!(scrub_targets(&disk, SHARD).unwrap().damaged, None);
        if gone {
            repair_segment(&disk, &peer, &theirs[1]).unwrap();
        }
        let second = if gone { flavour } else { 1 };
        prop_assert_eq!(contents(&disk), [content(0, 1), content(1, second), content(2, 1)]);
    }
}
