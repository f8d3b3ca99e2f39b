//! Tests of segment lists and of the manifests that refer to them.

use super::*;
use crate::limits::{BACKUP_LIST_SEGMENTS_MAX, BACKUP_MANIFEST_BYTES_MAX};

/// Returns segments whose numbers have as many digits as those of a real shard.
fn history(numbers: std::ops::Range<u64>) -> Vec<BackupSegmentEntry> {
    let entry = |number: u64| BackupSegmentEntry {
        from: number * 1_000_000,
        to: number * 1_000_000 + 999_999,
        bytes: 13_000_000,
        hash: number.into(),
        digest: u128::MAX - u128::from(number),
        earliest: 1_800_000_000_000_000_000,
        latest: 1_800_000_001_000_000_000,
        raw_bytes: 134_217_728,
        skip: 0,
        bundle: 0,
    };
    numbers.map(entry).collect()
}

fn lists(segments: &[BackupSegmentEntry]) -> Vec<BackupListEntry> {
    BackupListEntry::encode_all(segments).map(|(list, _)| list).collect()
}

fn manifest_of(segments: Vec<BackupSegmentEntry>, lists: Vec<BackupListEntry>) -> BackupManifest {
    let shard = BackupShardEntry { lists, ..BackupShardEntry::new(SHARD, RaftPosition::default(), segments) };
    BackupManifest { shards: vec![shard], ..manifest("a", CLUSTER, &[]) }
}

#[test]
fn more_than_a_million_segments_fit_in_a_manifest_only_with_lists() {
    let segments = history(0..1_200_000);
    let listed = manifest_of(Vec::new(), lists(&segments));
    let bytes = encode(&listed);
    assert!(bytes.len() < BACKUP_MANIFEST_BYTES_MAX / 1_000, "{} bytes", bytes.len());
    let read = BackupManifest::decode("a", &bytes).unwrap();
    assert_eq!((read.segments(), read.records(), read.bytes()), (1_200_000, 1_200_000_000_000, 15_600_000_000_000));
    assert!(read.shards[0].lists.iter().all(|list| list.segments <= BACKUP_LIST_SEGMENTS_MAX as u64));
    let inline = manifest_of(segments, Vec::new()).encode(None, ClusterVersion::FIELD_FILTERS);
    assert!(matches!(inline.map(|bytes| bytes.len()), Err(BackupError::ManifestTooLarge { .. })));
}

#[test]
fn lists_hold_every_segment_in_order() {
    let segments = history(0..10_000);
    let read: Vec<_> =
        BackupListEntry::encode_all(&segments).map(|(list, bytes)| list.decode(&bytes).unwrap()).collect();
    assert!(read.len() > 2 && read.concat() == segments);
    assert_eq!(lists(&[]), []);
}

#[test]
fn retention_compaction_and_new_segments_change_only_the_lists_that_they_touch() {
    let before = lists(&history(0..30_000));
    let mut segments = history(700..30_040);
    segments[15_000].to = segments.remove(15_001).to;
    let after = lists(&segments);
    let new = after.iter().filter(|list| !before.contains(list)).count();
    assert!(after.len() > 15 && (3..=6).contains(&new), "{new} of {} lists are new", after.len());
}

#[test]
fn a_list_that_is_damaged_or_contradicts_its_manifest_is_rejected() {
    let (list, bytes) = BackupListEntry::encode_all(&history(1..4)).next().unwrap();
    for at in 0..bytes.len() {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        assert!(list.decode(&damaged).is_err() && list.decode(&bytes[..at]).is_err());
    }
    assert!(BackupListEntry { segments: 2, ..list }.decode(&bytes).is_err());
    let reversed: Vec<_> = history(1..4).into_iter().rev().collect();
    let (list, bytes) = BackupListEntry::encode_all(&reversed).next().unwrap();
    assert!(list.decode(&bytes).is_err());
}

#[test]
fn a_manifest_with_overlapping_lists_or_with_both_lists_and_segments_is_rejected() {
    let overlapping = manifest_of(Vec::new(), [lists(&history(1..4)), lists(&history(3..5))].concat());
    let both = manifest_of(history(7..8), lists(&history(1..4)));
    for wrong in [overlapping, both] {
        assert!(matches!(BackupManifest::decode("a", &encode(&wrong)), Err(BackupError::Damaged { .. })));
    }
}

#[test]
fn a_stored_manifest_of_version_four_and_its_list_can_be_decoded() {
    let stored = include_bytes!("../../../tests/golden/backup-manifest-4.json");
    assert!(stored.starts_with(br#"{"millpond_backup":4,"#));
    let manifest = BackupManifest::decode("20261226T142058Z-091d0075", stored).unwrap();
    let [SegmentPage::List(list)] = manifest.shards[0].pages()[..] else { panic!("{manifest:?}") };
    let segments = list.decode(include_bytes!("../../../tests/golden/backup-list-4.json")).unwrap();
    assert_eq!((segments.len(), manifest.segments(), manifest.records()), (2, 2, 5));
}
