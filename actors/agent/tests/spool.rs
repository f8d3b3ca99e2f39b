//! The spool on an in-memory disk. `millpond-simulations spool` covers crashes at every point.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;

use millpond_agent::spool::{DIR, NewBatch, Positions, Spool, SpoolError, SpoolOptions, SpoolRecovery};
use millpond_storage::disk::{Disk, OpenMode};
use millpond_storage::lossy::LossyDisk;

const SECOND: i64 = 1_000_000_000;
const FIRST_FILE: &str = "spool/0000000000000000.spool";
/// A spool file with one confirmed batch, two pending ones and a removed position. Never regenerate it.
const VERSION_1: &[u8] = include_bytes!("../../../tests/golden/spool-1.spool");

fn open_with(disk: &LossyDisk, options: SpoolOptions) -> (Spool, SpoolRecovery) {
    Spool::open(Arc::new(disk.clone()), options, u128::from(disk.operations())).unwrap()
}

fn open(disk: &LossyDisk) -> (Spool, SpoolRecovery) {
    open_with(disk, SpoolOptions::with_limit(1 << 20))
}

/// Appends a batch whose body is also the new position of the source `a`.
fn append(spool: &mut Spool, body: &str) -> Result<(), SpoolError> {
    let positions = [("a".to_owned(), Some(body.as_bytes()[..body.len().min(8)].to_vec()))];
    spool.append(NewBatch { body: body.as_bytes(), records: 1, line_bytes: 7, positions: &positions }, SECOND)
}

fn deliver(spool: &mut Spool) -> Vec<String> {
    let mut bodies = Vec::new();
    while let Some(batch) = spool.oldest().unwrap() {
        spool.confirm(&batch, SECOND).unwrap();
        bodies.push(String::from_utf8(batch.body.to_vec()).unwrap());
    }
    bodies
}

fn position(text: &str) -> Positions {
    [("a".to_owned(), text.as_bytes().to_vec())].into()
}

fn content(disk: &LossyDisk) -> Vec<u8> {
    let read = |path: String| {
        let mut bytes = vec![0; disk.file_bytes(&path).unwrap() as usize];
        disk.open(&path, OpenMode::Read).unwrap().read_at(0, &mut bytes).unwrap();
        bytes
    };
    disk.paths(DIR).into_iter().flat_map(read).collect()
}

fn disk_with(bytes: &[u8]) -> LossyDisk {
    let disk = LossyDisk::new(0);
    disk.open(FIRST_FILE, OpenMode::CreateNew).unwrap().write_at(0, &[bytes]).unwrap();
    disk
}

/// Returns a file with the batches `one`, `two` and `three`, and the offset at which each starts.
fn three_batches() -> (Vec<u8>, [usize; 3]) {
    let disk = LossyDisk::new(0);
    let (mut spool, _) = open(&disk);
    let ends = ["one", "two", "three"].map(|body| {
        append(&mut spool, body).unwrap();
        disk.used_bytes() as usize
    });
    (content(&disk), [2 * ends[0] - ends[1], ends[0], ends[1]])
}

#[test]
fn a_restart_resends_only_unconfirmed_batches_with_their_keys() {
    let disk = LossyDisk::new(0);
    let (mut spool, _) = open(&disk);
    append(&mut spool, "one").unwrap();
    assert_eq!(deliver(&mut spool), ["one"]);
    append(&mut spool, "two").unwrap();
    let before = spool.oldest().unwrap().unwrap();
    disk.crash();
    let (mut spool, recovery) = open(&disk);
    assert_eq!((recovery, spool.positions(), spool.usage().records), (SpoolRecovery::default(), &position("two"), 1));
    assert_eq!(spool.oldest().unwrap().unwrap(), before);
}

#[test]
fn a_torn_last_frame_is_cut_together_with_its_positions() {
    let (bytes, [_, _, third]) = three_batches();
    for length in third + 1..bytes.len() {
        let (mut spool, recovery) = open(&disk_with(&bytes[..length]));
        assert_eq!((recovery.torn_bytes as usize, spool.positions()), (length - third, &position("two")));
        append(&mut spool, "again").unwrap();
        assert_eq!((deliver(&mut spool).join(" "), spool.usage().damaged_frames), ("one two again".to_owned(), 0));
    }
}

#[test]
fn a_flipped_bit_costs_at_most_its_frame_and_is_counted() {
    let (bytes, [first, second, third]) = three_batches();
    let confirmed_byte = second + 6;
    for at in (0..first).chain(second..third) {
        let disk = disk_with(&bytes);
        disk.flip_bit(FIRST_FILE, at as u64, at as u8);
        let (mut spool, recovery) = open(&disk);
        let is_lost = at >= second && at != confirmed_byte;
        assert_eq!(deliver(&mut spool).join(" "), if is_lost { "one three" } else { "one two three" }, "byte {at}");
        assert_eq!((spool.usage().damaged_frames, spool.usage().records), (is_lost.into(), 0), "byte {at}");
        assert!(spool.positions() == &position("three") && (is_lost || !recovery.has_damaged_positions), "byte {at}");
    }
}

#[test]
fn a_copy_of_a_frame_inside_a_damaged_body_is_not_a_frame() {
    let (inner, [first, ..]) = three_batches();
    let disk = LossyDisk::new(0);
    let (mut spool, _) = open(&disk);
    spool.append(NewBatch { body: &inner, records: 1, line_bytes: 0, positions: &[] }, 0).unwrap();
    append(&mut spool, "last").unwrap();
    disk.flip_bit(FIRST_FILE, first as u64, 0);
    assert_eq!(deliver(&mut open(&disk).0), ["last"]);
}

#[test]
fn confirmed_lines_are_removed_after_half_a_minute_and_positions_stay() {
    let disk = LossyDisk::new(0);
    let has_secret = || memchr::memmem::find(&content(&disk), b"hunter2").is_some();
    let (mut spool, _) = open(&disk);
    append(&mut spool, "password=hunter2").unwrap();
    spool.clean_up(100 * SECOND).unwrap();
    assert_eq!(deliver(&mut spool).len(), 1);
    spool.clean_up(30 * SECOND).unwrap();
    assert!(has_secret());
    spool.clean_up(31 * SECOND).unwrap();
    disk.crash();
    assert!(!has_secret());
    assert_eq!(open(&disk).0.positions(), &position("password"));
}

#[test]
fn a_full_spool_or_disk_refuses_batches_until_delivery_frees_space() {
    for (limit, capacity) in [(10_000, u64::MAX), (1 << 20, 10_000), (100, u64::MAX)] {
        let (disk, body) = (LossyDisk::new(0), "x".repeat(1_000));
        disk.set_capacity(capacity);
        let (mut spool, _) = open_with(&disk, SpoolOptions { free_bytes_min: 0, ..SpoolOptions::with_limit(limit) });
        for _round in 0..3 {
            let accepted = (0..100).take_while(|_| append(&mut spool, &body).is_ok()).count();
            assert!(matches!(append(&mut spool, &body), Err(SpoolError::Full | SpoolError::DiskFull)));
            assert!((1..=10).contains(&accepted) && deliver(&mut spool).len() == accepted, "{accepted}");
            spool.clean_up(SECOND).unwrap();
        }
    }
}

#[test]
fn a_batch_writes_only_the_positions_that_it_changes() {
    let disk = LossyDisk::new(0);
    let (mut spool, _) = open(&disk);
    let many: Vec<_> = (0..1_000).map(|number| (format!("file-{number}"), Some(vec![7; 150]))).collect();
    spool.append(NewBatch { body: &[], records: 0, line_bytes: 0, positions: &many }, 0).unwrap();
    let before = disk.used_bytes();
    append(&mut spool, "one").unwrap();
    assert!(disk.used_bytes() - before < 200);
    assert_eq!(deliver(&mut spool), ["one"], "a batch without a body is not sent");
    spool.purge().unwrap();
    assert_eq!(open(&disk).0.positions().len(), 1_001);
}

#[test]
fn a_spool_of_version_1_is_read() {
    let (mut spool, recovery) = open(&disk_with(VERSION_1));
    assert_eq!((recovery, spool.positions()), (SpoolRecovery::default(), &position("three")));
    let batch = spool.oldest().unwrap().unwrap();
    assert_eq!((batch.key.as_str(), batch.created, batch.records, batch.line_bytes), ("agent-2a-1", SECOND, 1, 3));
    assert_eq!(deliver(&mut spool), ["two", "three"]);
}

#[test]
fn a_spool_of_a_later_version_is_refused_and_left_unchanged() {
    let mut bytes = VERSION_1.to_vec();
    bytes[4] = 2;
    let checksum = crc32c::crc32c(&[&[0; 16], &bytes[..24]].concat());
    bytes[24..28].copy_from_slice(&checksum.to_le_bytes());
    let disk = disk_with(&bytes);
    let error = Spool::open(Arc::new(disk.clone()), SpoolOptions::with_limit(1 << 20), 0).unwrap_err();
    assert!(error.to_string().contains("format version 2") && content(&disk) == bytes, "{error}");
}
