//! Tests of writing, reading and cleaning up bundles, including corruption and crashes.

use millpond_base::id::{Offset, RaftIndex};
use millpond_base::label::Labels;
use proptest::prelude::*;

use super::*;
use crate::lossy::LossyDisk;
use crate::snapshot_transfer::tests::{seal, write_snapshot};
use crate::{cleanup, snapshot, snapshot_edit};

const SHARD: ShardId = ShardId(3);

fn stream(pod: usize) -> Stream {
    Stream { tenant: "acme".into(), labels: Labels::new([("pod", pod.to_string())]) }
}

/// Returns the ID key number `at`, spread like a hash.
fn key(at: usize) -> u64 {
    xxh3_64(&at.to_le_bytes())
}

/// Writes a bundle in which segment `n` has the streams `n` and 99, and the keys `keys(n)`. At most 700 keys are kept in memory.
fn write(
    disk: &LossyDisk,
    shard: ShardId,
    segments: &[SegmentMeta],
    keys: impl Fn(usize) -> Vec<u64>,
) -> Result<BundleMeta, SegmentError> {
    let mut writer = BundleWriter::with_buffer(shard, segments.to_vec(), 700);
    for at in 0..segments.len() {
        writer.add(disk, at, &[stream(at), stream(99)], &keys(at))?;
    }
    writer.finish(disk)
}

/// Bundles some segments of the newest snapshot, and lists the bundle in it.
pub(crate) fn bundle_all(disk: &LossyDisk, shard: ShardId, segments: &[SegmentMeta]) -> BundleMeta {
    let bundle = write(disk, shard, segments, |at| vec![key(at)]).unwrap();
    snapshot_edit::add_bundles(disk, shard, &[bundle]).unwrap();
    bundle
}

fn replica(seed: u64, segments: u64) -> (LossyDisk, Vec<SegmentMeta>) {
    let disk = LossyDisk::new(seed);
    let segments: Vec<SegmentMeta> = (0..segments).map(|at| seal(&disk, SHARD, at, b"block")).collect();
    write_snapshot(&disk, SHARD, 40, &segments);
    (disk, segments)
}

fn listed(disk: &LossyDisk) -> (Vec<SegmentMeta>, Vec<BundleMeta>) {
    let snapshot = snapshot::read(disk, SHARD, RaftIndex(40)).unwrap().snapshot;
    (snapshot.segments, snapshot.bundles)
}

#[test]
fn a_full_bundle_finds_every_key_in_exactly_its_segments() {
    let (disk, segments) = replica(1, BUNDLE_SEGMENTS_MAX as u64);
    // Each segment shares half of its keys with the next.
    let meta = write(&disk, SHARD, &segments, |at| (at * 50..at * 50 + 100).map(key).collect()).unwrap();
    let bundle = Bundle::open(&disk, SHARD, &meta).unwrap();
    assert_eq!(bundle.segments().unwrap(), segments);
    for at in (50..6_400).step_by(3) {
        assert_eq!(bundle.segments_with(key(at)).unwrap(), 0b11 << (at / 50 - 1), "key {at}");
    }
    assert!((7_000..8_000).all(|at| bundle.segments_with(key(at)).unwrap() == 0));
    let streams = bundle.streams().unwrap();
    assert!(streams.contains(&(stream(127), 1 << 127)) && streams.contains(&(stream(99), SegmentSet::MAX)));
    assert!(disk.paths(".tmp").is_empty());
}

#[test]
fn a_bundle_of_format_1_is_read_and_written_unchanged() {
    let (disk, segments) = replica(1, 3);
    let meta = bundle_all(&disk, SHARD, &segments);
    let written = Bundle::open(&disk, SHARD, &meta).unwrap().read(0, meta.file_bytes, "all").unwrap();
    assert_eq!(written, include_bytes!("../../../tests/golden/bundle-1.bin"));
    let path = snapshot::path(SHARD, RaftIndex(40));
    disk.remove(&path).unwrap();
    let stored = include_bytes!("../../../tests/golden/snapshot-3.redb");
    disk.open(&path, OpenMode::CreateNew).unwrap().write_at(0, &[stored]).unwrap();
    assert_eq!(listed(&disk), (Vec::new(), vec![meta]));
}

#[test]
fn a_snapshot_lists_a_bundle_only_instead_of_exactly_its_segments() {
    let (disk, segments) = replica(1, 4);
    let other_bytes = [SegmentMeta { hash: 1, ..segments[0] }];
    let stale = write(&disk, SHARD, &other_bytes, |_| Vec::new()).unwrap();
    let gone = write(&disk, SHARD, &segments[3..], |_| Vec::new()).unwrap();
    disk.remove(&format!("{}/{}", shard_dir(SHARD), gone.name())).unwrap();
    let good = write(&disk, SHARD, &segments[1..3], |_| Vec::new()).unwrap();
    snapshot_edit::add_bundles(&disk, SHARD, &[stale, gone, good, good]).unwrap();
    assert_eq!(listed(&disk), (vec![segments[0], segments[3]], vec![good]));
}

#[test]
fn cleanup_keeps_the_segments_of_bundles_and_deletes_strays_among_them() {
    let (disk, segments) = replica(1, 4);
    let bundle = bundle_all(&disk, SHARD, &segments[1..3]);
    let needed = disk.paths("shards/");
    write(&disk, SHARD, &segments[..1], |_| Vec::new()).unwrap();
    for name in ["00000000000000000010-00000000000000000014.blocks", "next.bundle.tmp"] {
        disk.open(&format!("{}/{name}", shard_dir(SHARD)), OpenMode::CreateNew).unwrap();
    }
    cleanup::remove_unregistered(&disk, SHARD, &listed(&disk).0, &[bundle]).unwrap();
    assert_eq!(cleanup::remove_replaced(&disk, SHARD, &[segments[1].offsets()].into()).unwrap(), 0);
    assert_eq!(disk.paths("shards/"), needed);
    cleanup::remove_below(&disk, SHARD, Offset(30)).unwrap();
    assert_eq!((disk.paths(".blocks").len(), disk.paths(".bundle").len()), (1, 0));
}

#[test]
fn power_loss_at_any_point_of_bundling_loses_no_segment() {
    for after in 0.. {
        let (disk, segments) = replica(after, 3);
        disk.power_off_after(after);
        let written = write(&disk, SHARD, &segments[..2], |at| (at * 800..at * 800 + 800).map(key).collect());
        let done = written.is_ok_and(|bundle| snapshot_edit::add_bundles(&disk, SHARD, &[bundle]).is_ok());
        disk.crash();
        let (loose, bundles) = listed(&disk);
        cleanup::remove_unregistered(&disk, SHARD, &loose, &bundles).unwrap();
        let bundled = bundles.iter().flat_map(|bundle| segments_of(&disk, SHARD, bundle).unwrap());
        assert_eq!(bundled.chain(loose).collect::<Vec<_>>(), segments, "after {after} operations");
        assert_eq!((disk.paths(".blocks").len(), disk.paths(".bundle").len()), (3, bundles.len()));
        if done {
            assert_eq!(bundles.len(), 1);
            break;
        }
    }
}

proptest! {
    #[test]
    fn a_flipped_bit_gives_an_error_or_the_right_answer(bit in any::<prop::sample::Index>()) {
        let (disk, segments) = replica(1, 2);
        let meta = write(&disk, SHARD, &segments, |at| (at * 300..at * 300 + 300).map(key).collect()).unwrap();
        let streams = Bundle::open(&disk, SHARD, &meta).unwrap().streams().unwrap();
        let bit = bit.index(meta.file_bytes as usize * 8);
        let path = format!("{}/{}", shard_dir(SHARD), meta.name());
        prop_assert!(disk.flip_bit(&path, bit as u64 / 8, bit as u8 % 8));
        let Ok(bundle) = Bundle::open(&disk, SHARD, &meta) else { return Ok(()) };
        prop_assert!(bundle.segments().ok().is_none_or(|read| read == segments));
        prop_assert!(bundle.streams().ok().is_none_or(|read| read == streams));
        for at in (0..600).step_by(7) {
            prop_assert!(bundle.segments_with(key(at)).ok().is_none_or(|found| found == 1 << (at / 300)));
        }
    }

    #[test]
    fn a_bucket_with_any_bytes_and_a_valid_checksum_never_panics(mut bytes in any::<Vec<u8>>(), key in any::<u64>()) {
        bytes.extend(xxh3_64_with_seed(&bytes, 7).to_le_bytes());
        let _ = ids::look_up(&bytes, 7, key);
    }
}
