//! Unit tests of the WAL. Random histories with crashes run in the simulations.

use std::sync::Arc;

use bytes::Bytes;
use millpond_base::class::ErrorClass;
use millpond_base::entry::{HardState, RaftEntry, RaftEntryKind, RaftPosition, RecoveredRaftLog};
use millpond_base::id::{RaftIndex, ReplicaId, ShardId, Term};
use proptest::prelude::*;

use super::format::{
    RECORDS_AT, VERSIONS, WalFileHeader, WalPosition, WalRecord, WalRecordContext, decode, decode_unchained_mark,
    encode,
};
use super::{RaftLogOp, Wal, WalOptions, WalSpaceStatus};
use crate::disk::{Disk, OpenMode};
use crate::error::StorageError;
use crate::lossy::LossyDisk;

const SHARD: ShardId = ShardId(1);
const REPLICA: ReplicaId = ReplicaId(7);
const OPTIONS: WalOptions =
    WalOptions { file_bytes: 16 << 10, bytes_max: 128 << 10, reserve_bytes: 4 << 10, pin_bytes_max: 512 };

fn open(disk: &LossyDisk, seed: u64) -> Wal {
    Wal::open(Arc::new(disk.clone()), OPTIONS, seed).unwrap().0
}

fn open_error(disk: &LossyDisk) -> StorageError {
    Wal::open(Arc::new(disk.clone()), OPTIONS, 99).map(|_| ()).unwrap_err()
}

fn entry(index: u64, term: u64, bytes: usize) -> RaftEntry {
    let payload = Bytes::from(vec![(index + term) as u8; bytes]);
    RaftEntry { index: RaftIndex(index), term: Term(term), kind: RaftEntryKind::Normal, payload }
}

fn append(wal: &mut Wal, entries: &[RaftEntry]) -> Result<(), StorageError> {
    let op = RaftLogOp::Append { truncate_from: None, entries: entries.to_vec(), hard_state: None };
    wal.append(SHARD, REPLICA, op)
}

fn trim(wal: &mut Wal, index: u64, term: u64) {
    let through = RaftPosition { index: RaftIndex(index), term: Term(term) };
    wal.append(SHARD, REPLICA, RaftLogOp::Trim { through }).unwrap();
}

fn load(wal: &mut Wal) -> RecoveredRaftLog {
    wal.load(SHARD, REPLICA).unwrap()
}

/// Writes three groups of one entry each into one WAL file. The first starts at `RECORDS_AT`.
fn three_groups(disk: &LossyDisk) -> Vec<RaftEntry> {
    let mut wal = open(disk, 1);
    let entries: Vec<RaftEntry> = (1..=3).map(|index| entry(index, 1, 1_500)).collect();
    for entry in &entries {
        append(&mut wal, std::slice::from_ref(entry)).unwrap();
        wal.flush().unwrap();
    }
    entries
}

#[test]
fn flushed_records_survive_a_crash_and_unflushed_ones_do_not() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    let state = HardState { term: Term(2), vote: Some(REPLICA), commit: RaftIndex(1) };
    let entries = vec![entry(1, 1, 0), entry(2, 2, 5_000)];
    let op = RaftLogOp::Append { truncate_from: None, entries: entries.clone(), hard_state: Some(state) };
    wal.append(SHARD, REPLICA, op).unwrap();
    let flushed = wal.flush().unwrap();
    assert_eq!((flushed.records, flushed.syncs), (3, 1));
    append(&mut wal, &[entry(3, 2, 10)]).unwrap();
    disk.crash();
    let expected = RecoveredRaftLog { hard_state: state, trimmed: RaftPosition::default(), entries };
    assert_eq!(load(&mut open(&disk, 2)), expected);
}

#[test]
fn one_group_serves_all_shards_with_one_sync() {
    let mut wal = open(&LossyDisk::new(1), 1);
    for shard in 0..20 {
        let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry(1, 1, 100)], hard_state: None };
        wal.append(ShardId(shard), REPLICA, op).unwrap();
    }
    let flushed = wal.flush().unwrap();
    assert_eq!((flushed.records, flushed.syncs), (20, 1));
    assert_eq!(wal.flush().unwrap().syncs, 0);
    assert_eq!(wal.stored_replicas().len(), 20);
}

#[test]
fn a_truncated_and_rewritten_entry_is_recovered_as_rewritten() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    append(&mut wal, &[entry(1, 1, 10), entry(2, 1, 10), entry(3, 1, 10)]).unwrap();
    wal.flush().unwrap();
    append(&mut wal, &[entry(2, 2, 20)]).unwrap();
    wal.flush().unwrap();
    assert_eq!(load(&mut wal).entries, [entry(1, 1, 10), entry(2, 2, 20)]);
    let op = RaftLogOp::Append { truncate_from: Some(RaftIndex(2)), entries: Vec::new(), hard_state: None };
    wal.append(SHARD, REPLICA, op).unwrap();
    wal.flush().unwrap();
    disk.crash();
    assert_eq!(load(&mut open(&disk, 2)).entries, [entry(1, 1, 10)]);
}

#[test]
fn a_raft_log_continues_after_an_installed_snapshot_and_can_be_removed() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    append(&mut wal, &[entry(1, 1, 10), entry(2, 1, 10)]).unwrap();
    let at = RaftPosition { index: RaftIndex(90), term: Term(4) };
    let hard_state = HardState { term: Term(5), vote: None, commit: RaftIndex(90) };
    wal.append(SHARD, REPLICA, RaftLogOp::Install { at, hard_state }).unwrap();
    append(&mut wal, &[entry(91, 5, 10)]).unwrap();
    wal.flush().unwrap();
    disk.crash();
    let mut wal = open(&disk, 2);
    assert_eq!(load(&mut wal), RecoveredRaftLog { hard_state, trimmed: at, entries: vec![entry(91, 5, 10)] });
    wal.forget(SHARD, REPLICA).unwrap();
    wal.flush().unwrap();
    disk.crash();
    assert!(open(&disk, 3).stored_replicas().is_empty());
}

#[test]
fn a_commit_index_ahead_of_the_entries_is_clamped() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    let hard_state = Some(HardState { term: Term(1), vote: None, commit: RaftIndex(9) });
    let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry(1, 1, 10)], hard_state };
    wal.append(SHARD, REPLICA, op).unwrap();
    assert_eq!(load(&mut wal).hard_state.commit, RaftIndex(1));
}

#[test]
fn reads_return_the_requested_range_and_fail_outside_the_raft_log() {
    let mut wal = open(&LossyDisk::new(1), 1);
    let entries: Vec<RaftEntry> = (1..=10).map(|index| entry(index, 1, 100)).collect();
    append(&mut wal, &entries).unwrap();
    trim(&mut wal, 3, 1);
    wal.flush().unwrap();
    assert_eq!(wal.read(SHARD, RaftIndex(4), RaftIndex(7), 10_000).unwrap(), entries[3..6]);
    assert_eq!(wal.read(SHARD, RaftIndex(4), RaftIndex(11), 150).unwrap(), entries[3..5]);
    assert_eq!(wal.read(SHARD, RaftIndex(4), RaftIndex(11), 0).unwrap(), entries[3..4]);
    for from in [3, 11] {
        let error = wal.read(SHARD, RaftIndex(from), RaftIndex(20), 100).unwrap_err();
        assert!(matches!(error, StorageError::EntryUnavailable { index, .. } if index == RaftIndex(from)), "{error}");
    }
}

#[test]
fn a_torn_tail_is_truncated_and_appends_continue() {
    let disk = LossyDisk::new(1);
    let entries = three_groups(&disk);
    let last = RECORDS_AT + 2 * (68 + 48 + 1_500);
    assert!(disk.flip_bit("wal/00000001.seg", last + 200, 3));
    disk.crash();
    let (mut wal, report) = Wal::open(Arc::new(disk.clone()), OPTIONS, 2).unwrap();
    assert_eq!(report.torn_tail, Some(("wal/00000001.seg".to_owned(), last + 68)));
    assert_eq!(load(&mut wal).entries, entries[..2]);
    append(&mut wal, &[entry(3, 2, 700)]).unwrap();
    wal.flush().unwrap();
    disk.crash();
    assert_eq!(load(&mut open(&disk, 3)).entries[2], entry(3, 2, 700));
}

#[test]
fn a_bit_flip_in_durable_data_is_reported_with_file_and_offset() {
    let disk = LossyDisk::new(1);
    three_groups(&disk);
    disk.crash();
    let records = [RECORDS_AT, RECORDS_AT + 68, RECORDS_AT + 68 + 1_548, RECORDS_AT + 2 * 68 + 1_548];
    let durable_then = RECORDS_AT + 2 * (68 + 1_548);
    for (at, record) in records.into_iter().enumerate() {
        let end = records.get(at + 1).copied().unwrap_or(durable_then);
        for flipped in (record..end).step_by(13) {
            disk.flip_bit("wal/00000001.seg", flipped, 6);
            let error = open_error(&disk);
            assert_eq!(error.class(), ErrorClass::Fatal);
            assert!(
                matches!(&error, StorageError::Damaged { file, offset, durable, .. }
                    if file == "wal/00000001.seg" && *offset == record && *durable == durable_then),
                "{flipped}: {error}"
            );
            disk.flip_bit("wal/00000001.seg", flipped, 6);
        }
    }
    assert_eq!(load(&mut open(&disk, 2)).entries.len(), 3);
}

#[test]
fn a_damaged_header_and_a_missing_file_are_errors() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    for index in 1..=30 {
        append(&mut wal, &[entry(index, 1, 1_500)]).unwrap();
        wal.flush().unwrap();
    }
    drop(wal);
    disk.flip_bit("wal/00000002.seg", 20, 0);
    let error = open_error(&disk);
    assert!(matches!(&error, StorageError::Damaged { file, offset: 0, .. } if file == "wal/00000002.seg"), "{error}");
    disk.flip_bit("wal/00000002.seg", 20, 0);
    disk.remove("wal/00000002.seg").unwrap();
    let error = open_error(&disk);
    assert!(matches!(error, StorageError::Missing { generation: 2, .. }), "{error}");
}

#[test]
fn a_header_that_declares_its_own_file_unneeded_is_damage() {
    let disk = LossyDisk::new(1);
    three_groups(&disk);
    let file = disk.open("wal/00000001.seg", OpenMode::ReadWrite).unwrap();
    let mut sector = [0; RECORDS_AT as usize];
    file.read_at(0, &mut sector).unwrap();
    let header = WalFileHeader::decode(&sector).unwrap();
    file.write_at(0, &[&WalFileHeader { first: header.generation + 1, ..header }.encode()]).unwrap();
    let error = open_error(&disk);
    assert!(matches!(error, StorageError::Damaged { offset: 0, .. }), "{error}");
}

#[test]
fn an_unsupported_version_is_not_reported_as_damage() {
    let disk = LossyDisk::new(1);
    three_groups(&disk);
    let name = format!("wal/{}", disk.list("wal").unwrap()[0]);
    let file = disk.open(&name, OpenMode::ReadWrite).unwrap();
    let mut sector = [0; RECORDS_AT as usize];
    file.read_at(0, &mut sector).unwrap();
    sector[8] = 1;
    let checksum = crc32c::crc32c(&sector[..64]);
    sector[64..68].copy_from_slice(&checksum.to_le_bytes());
    file.write_at(0, &[&sector]).unwrap();
    let error = open_error(&disk);
    assert!(matches!(&error, StorageError::Version { file, found: 1, .. } if *file == name), "{error}");
}

#[test]
fn an_entry_damaged_while_the_process_runs_is_never_returned() {
    let disk = LossyDisk::new(1);
    three_groups(&disk);
    let mut wal = open(&disk, 2);
    let names = disk.list("wal").unwrap();
    let live = names.iter().find(|name| {
        let file = disk.open(&format!("wal/{name}"), OpenMode::Read).unwrap();
        let mut sector = [0; RECORDS_AT as usize];
        file.read_at(0, &mut sector).unwrap();
        WalFileHeader::decode(&sector).unwrap().generation == 2
    });
    disk.flip_bit(&format!("wal/{}", live.unwrap()), RECORDS_AT + 100, 1);
    let error = wal.load(SHARD, REPLICA).unwrap_err();
    assert!(matches!(error, StorageError::Damaged { offset: RECORDS_AT, .. }), "{error}");
}

#[test]
fn stale_records_in_a_recycled_file_are_ignored() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    for index in 1..=60 {
        append(&mut wal, &[entry(index, 1, 1_500)]).unwrap();
        wal.flush().unwrap();
        trim(&mut wal, index, 1);
        wal.maintain().unwrap();
    }
    append(&mut wal, &[entry(61, 1, 1_500)]).unwrap();
    wal.flush().unwrap();
    disk.crash();
    let mut wal = open(&disk, 2);
    assert_eq!(load(&mut wal).entries, [entry(61, 1, 1_500)]);
}

#[test]
fn trimming_recycles_files_and_bounds_their_number() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    let quiet = (ShardId(2), REPLICA);
    let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry(1, 1, 50)], hard_state: None };
    wal.append(quiet.0, quiet.1, op).unwrap();
    let mut written = 0;
    let mut recycled = 0;
    for index in 1..=400 {
        append(&mut wal, &[entry(index, 1, 1_000)]).unwrap();
        if index > 10 {
            trim(&mut wal, index - 10, 1);
        }
        written += wal.flush().unwrap().bytes;
        let report = wal.maintain().unwrap();
        recycled += report.recycled;
        assert!(!report.over_limit && report.pinning.is_empty() && report.space == WalSpaceStatus::Ample, "{report:?}");
        assert!(disk.list("wal").unwrap().len() <= 8, "{:?}", disk.list("wal"));
    }
    assert!(recycled > 20 && written < 400 * 1_250, "{recycled} {written}");
    disk.crash();
    let mut wal = open(&disk, 2);
    assert_eq!(wal.load(quiet.0, quiet.1).unwrap().entries, [entry(1, 1, 50)]);
    assert_eq!(load(&mut wal).entries.len(), 10);
}

#[test]
fn a_shard_that_pins_the_oldest_file_is_reported() {
    let mut wal = open(&LossyDisk::new(1), 1);
    let mut last = None;
    for index in 1..=100 {
        append(&mut wal, &[entry(index, 1, 1_500)]).unwrap();
        wal.flush().unwrap();
        last = Some(wal.maintain().unwrap());
    }
    let report = last.unwrap();
    assert!(report.over_limit && report.pinning == [SHARD] && report.bytes == wal.bytes(), "{report:?}");
    trim(&mut wal, 100, 1);
    for _ in 0..2 {
        wal.maintain().unwrap();
    }
    let report = wal.maintain().unwrap();
    assert!(!report.over_limit && report.pinning.is_empty(), "{report:?}");
}

#[test]
fn restarts_do_not_grow_the_wal() {
    let disk = LossyDisk::new(1);
    let entries = three_groups(&disk);
    for seed in 2..40 {
        disk.kill();
        let mut wal = open(&disk, seed);
        assert_eq!(load(&mut wal).entries, entries);
        assert!(disk.list("wal").unwrap().len() <= 6, "{:?}", disk.list("wal"));
    }
}

#[test]
fn a_failed_sync_poisons_the_wal() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    append(&mut wal, &[entry(1, 1, 10)]).unwrap();
    disk.fail_sync_after(0);
    let error = wal.flush().unwrap_err();
    assert!(matches!(error, StorageError::Io { action: "sync", .. }) && error.class() == ErrorClass::Fatal, "{error}");
    assert!(matches!(wal.flush(), Err(StorageError::Poisoned)));
    assert!(matches!(append(&mut wal, &[entry(2, 1, 10)]), Err(StorageError::Poisoned)));
    assert!(matches!(wal.maintain(), Err(StorageError::Poisoned)));
    assert!(matches!(wal.load(SHARD, REPLICA), Err(StorageError::Poisoned)));
    assert!(!wal.can_admit(0));
}

#[test]
fn a_full_disk_refuses_ingest_but_still_accepts_votes() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    disk.set_capacity(disk.used_bytes());
    let mut index = 0;
    while wal.can_admit(0) {
        index += 1;
        append(&mut wal, &[entry(index, 1, 1_000)]).unwrap();
        wal.flush().unwrap();
        wal.maintain().unwrap();
    }
    assert!(index > 5 && wal.space() == WalSpaceStatus::ReserveOnly);
    let error = append(&mut wal, &[entry(index + 1, 1, 5_000)]).unwrap_err();
    assert!(matches!(error, StorageError::Full { .. }) && error.class() == ErrorClass::Retry, "{error}");
    for term in 2..20 {
        let hard_state = Some(HardState { term: Term(term), vote: None, commit: RaftIndex(0) });
        let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry(index + 1, term, 0)], hard_state };
        wal.append(SHARD, REPLICA, op).unwrap();
        wal.flush().unwrap();
        assert_eq!(wal.maintain().unwrap().space, WalSpaceStatus::ReserveOnly);
        index += 1;
    }
    for seed in 2..6 {
        disk.crash();
        open(&disk, seed);
    }
    disk.crash();
    let mut wal = open(&disk, 9);
    let recovered = load(&mut wal);
    assert_eq!((recovered.hard_state.term, recovered.entries.len() as u64), (Term(19), index));
    disk.set_capacity(u64::MAX);
    assert_eq!(wal.maintain().unwrap().space, WalSpaceStatus::Ample);
    append(&mut wal, &[entry(index + 1, 20, 5_000)]).unwrap();
    wal.flush().unwrap();
}

#[test]
fn trimming_a_full_wal_frees_space() {
    let disk = LossyDisk::new(1);
    let mut wal = open(&disk, 1);
    disk.set_capacity(disk.used_bytes() + 2 * OPTIONS.file_bytes);
    let mut index = 0;
    while append(&mut wal, &[entry(index + 1, 1, 5_000)]).is_ok() {
        index += 1;
        wal.flush().unwrap();
        wal.maintain().unwrap();
    }
    assert_eq!(wal.space(), WalSpaceStatus::ReserveOnly);
    trim(&mut wal, index, 1);
    wal.maintain().unwrap();
    assert_eq!(wal.maintain().unwrap().space, WalSpaceStatus::Ample);
    append(&mut wal, &[entry(index + 1, 1, 5_000)]).unwrap();
}

/// Fills the disk with entries, then writes up to `terms` hard states, which go to the WAL file reserved for a full disk.
fn filled(disk: &LossyDisk, options: WalOptions, terms: u64) -> (Wal, u64) {
    let mut wal = Wal::open(Arc::new(disk.clone()), options, 1).unwrap().0;
    disk.set_capacity(disk.used_bytes());
    let mut index = 0;
    while wal.can_admit(0) {
        index += 1;
        append(&mut wal, &[entry(index, 1, 1_000)]).unwrap();
        wal.flush().unwrap();
    }
    while append(&mut wal, &[entry(index + 1, 1, 5_000)]).is_ok() {
        index += 1;
        wal.flush().unwrap();
    }
    for term in 2..2 + terms {
        let hard_state = Some(HardState { term: Term(term), vote: None, commit: RaftIndex(0) });
        let op = RaftLogOp::Append { truncate_from: None, entries: vec![], hard_state };
        if wal.append(SHARD, REPLICA, op).is_err() {
            break;
        }
        wal.flush().unwrap();
    }
    (wal, index)
}

#[test]
fn a_wal_with_a_full_reserve_restarts_repeatedly_on_a_full_disk() {
    let wide = WalOptions { reserve_bytes: OPTIONS.file_bytes - 512, ..OPTIONS };
    for options in [OPTIONS, wide] {
        let disk = LossyDisk::new(1);
        let (wal, index) = filled(&disk, options, u64::MAX - 2);
        drop(wal);
        for seed in 2..9 {
            disk.crash();
            let mut wal = Wal::open(Arc::new(disk.clone()), options, seed).unwrap().0;
            assert_eq!(load(&mut wal).entries.len() as u64, index);
        }
    }
}

#[test]
fn a_trim_restores_the_reserve_on_a_full_disk() {
    let disk = LossyDisk::new(1);
    let (mut wal, index) = filled(&disk, OPTIONS, 10);
    assert_eq!(wal.maintain().unwrap().space, WalSpaceStatus::ReserveOnly);
    let at = RaftPosition { index: RaftIndex(index), term: Term(1) };
    let hard_state = HardState { term: Term(1), vote: None, commit: at.index };
    wal.append(SHARD, REPLICA, RaftLogOp::Install { at, hard_state }).unwrap();
    let mut spaces = Vec::new();
    for _ in 0..4 {
        spaces.push(wal.maintain().unwrap().space);
    }
    assert_eq!(spaces.last(), Some(&WalSpaceStatus::Ample), "{spaces:?}");
}

#[test]
fn an_entry_larger_than_a_file_is_refused_and_nothing_is_queued() {
    let mut wal = open(&LossyDisk::new(1), 1);
    let error = append(&mut wal, &[entry(1, 1, 10), entry(2, 1, 16 << 10)]).unwrap_err();
    assert!(matches!(error, StorageError::TooLarge { .. }) && error.class() == ErrorClass::Refuse, "{error}");
    append(&mut wal, &[entry(1, 1, 10)]).unwrap();
    assert_eq!(load(&mut wal).entries.len(), 1);
}

#[test]
fn inconsistent_options_are_rejected() {
    WalOptions::default().validate().unwrap();
    let wrong = [
        WalOptions { file_bytes: 1 << 33, bytes_max: 1 << 40, ..OPTIONS },
        WalOptions { reserve_bytes: 100, ..OPTIONS },
        WalOptions { reserve_bytes: OPTIONS.file_bytes, ..OPTIONS },
        WalOptions { bytes_max: 3 * OPTIONS.file_bytes, ..OPTIONS },
        WalOptions { pin_bytes_max: 2 << 10, ..OPTIONS },
    ];
    for options in wrong {
        let error = Wal::open(Arc::new(LossyDisk::new(1)), options, 1).map(|_| ()).unwrap_err();
        assert!(matches!(error, StorageError::Options { .. }), "{error}");
    }
}

fn items() -> impl Strategy<Value = WalRecord> {
    let state = (any::<u64>(), 0..3_u64, any::<u64>()).prop_map(|(term, vote, commit)| HardState {
        term: Term(term),
        vote: Some(ReplicaId(vote)).filter(|replica| replica.0 != 0),
        commit: RaftIndex(commit),
    });
    let position = || {
        (any::<u64>(), any::<u64>())
            .prop_map(|(index, term)| RaftPosition { index: RaftIndex(index), term: Term(term) })
    };
    prop_oneof![
        (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(generation, offset, first)| WalRecord::Mark {
            durable: WalPosition { generation, offset },
            first
        }),
        (any::<u64>(), any::<u64>()).prop_map(|(index, term)| WalRecord::Entry {
            index: RaftIndex(index),
            term: Term(term),
            kind: RaftEntryKind::JointConfiguration
        }),
        state.clone().prop_map(WalRecord::HardState),
        any::<u64>().prop_map(|from| WalRecord::Truncate { from: RaftIndex(from) }),
        position().prop_map(WalRecord::Trim),
        (position(), state).prop_map(|(at, hard_state)| WalRecord::Install { at, hard_state }),
        Just(WalRecord::Forget),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_record_round_trips_only_with_its_own_chain_value_and_salt(
        item in items(),
        payload in proptest::collection::vec(any::<u8>(), 0..200),
        (shard, replica, chain, salt) in any::<(u32, u64, u32, u64)>(),
        flip in any::<prop::sample::Index>(),
    ) {
        let payload = if matches!(item, WalRecord::Entry { .. }) { &payload[..] } else { &[] };
        let position = WalPosition { generation: 3, offset: 700 };
        let owner = (ShardId(shard), ReplicaId(replica));
        let mut record = Vec::new();
        encode(&mut record, WalRecordContext { position, salt, chain }, owner, &item, payload);
        record.extend_from_slice(payload);
        prop_assert_eq!(decode(&record, chain), Some((owner, item)));
        prop_assert_eq!(decode(&record, chain ^ 1), None);
        if let WalRecord::Mark { durable, .. } = item {
            prop_assert_eq!(decode_unchained_mark(&record, salt, position), Some(durable));
            prop_assert_eq!(decode_unchained_mark(&record, salt ^ 1, position), None);
        }
        let bit = flip.index(record.len() * 8);
        record[bit / 8] ^= 1 << (bit % 8);
        prop_assert_eq!(decode(&record, chain), None);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..600), chain: u32) {
        let _ = decode(&bytes, chain);
        let _ = decode_unchained_mark(&bytes, 1, WalPosition::default());
        let _ = WalFileHeader::decode(&bytes);
    }

    #[test]
    fn a_header_round_trips(numbers in any::<[u64; 6]>()) {
        let [generation, salt, first, previous, offset, durable] = numbers;
        let header = WalFileHeader { version: VERSIONS.0, generation, salt, first, previous: WalPosition { generation: previous, offset }, durable };
        prop_assert_eq!(WalFileHeader::decode(&header.encode()), Ok(header));
    }

    #[test]
    fn opening_a_wal_with_arbitrary_corruption_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..2_000)) {
        let disk = LossyDisk::new(1);
        three_groups(&disk);
        let file = disk.open("wal/00000001.seg", OpenMode::ReadWrite).unwrap();
        file.write_at(RECORDS_AT + 100, &[&bytes]).unwrap();
        drop(Wal::open(Arc::new(disk.clone()), OPTIONS, 2));
        file.write_at(0, &[&bytes]).unwrap();
        drop(Wal::open(Arc::new(disk), OPTIONS, 3));
    }
}

#[test]
fn entries_that_need_a_newer_version_go_into_a_file_with_that_version() {
    let disk = LossyDisk::new(5);
    let open = |seed| Wal::open(Arc::new(disk.clone()), WalOptions::default(), seed).unwrap().0;
    let entry = |index| RaftEntry {
        index: RaftIndex(index),
        term: Term(1),
        kind: RaftEntryKind::Normal,
        payload: vec![7; 9].into(),
    };
    let append = |wal: &mut Wal, index| {
        let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry(index)], hard_state: None };
        wal.append(ShardId(1), ReplicaId(1), op).unwrap();
        wal.flush().unwrap();
    };
    let versions = |wal: &Wal| wal.wal_files.iter().map(|wal_file| wal_file.header.version).collect::<Vec<_>>();
    let mut wal = open(1);
    append(&mut wal, 1);
    assert_eq!((wal.version, versions(&wal)), (2, vec![2]));
    wal.require_version(3);
    append(&mut wal, 2);
    assert_eq!((wal.version, versions(&wal)), (3, vec![2, 3]));
    drop(wal);
    let mut wal = open(2);
    assert_eq!(wal.version, 3);
    append(&mut wal, 3);
    assert_eq!(wal.load(ShardId(1), ReplicaId(1)).unwrap().entries, [1, 2, 3].map(entry));
}

#[test]
fn a_stored_file_of_version_four_is_read() {
    let (disk, stored) = (LossyDisk::new(1), include_bytes!("../../../tests/golden/wal-4.seg"));
    disk.create_dir("wal").unwrap();
    disk.open("wal/00000001.seg", OpenMode::CreateNew).unwrap().write_at(0, &[stored]).unwrap();
    let mut wal = open(&disk, 2);
    assert_eq!((wal.version, load(&mut wal).entries), (4, vec![entry(1, 1, 30)]));
}

#[test]
fn a_purge_removes_trimmed_entries_from_every_file_and_keeps_the_others() {
    let disk = LossyDisk::new(1);
    let has_secret = || {
        disk.paths("wal/").iter().any(|path| {
            let mut bytes = vec![0; disk.file_bytes(path).unwrap() as usize];
            disk.open(path, OpenMode::Read).unwrap().read_at(0, &mut bytes).unwrap();
            bytes.windows(6).any(|window| window == b"secret")
        })
    };
    let mut wal = open(&disk, 1);
    for index in 1..=60 {
        append(&mut wal, &[RaftEntry { payload: b"secret".repeat(200).into(), ..entry(index, 1, 0) }]).unwrap();
        wal.flush().unwrap();
        trim(&mut wal, index, 1);
        wal.maintain().unwrap();
    }
    append(&mut wal, &[entry(61, 1, 100)]).unwrap();
    assert!(has_secret());
    wal.begin_purge(1).unwrap();
    assert!(wal.is_purging());
    for _ in 0..3 {
        wal.maintain().unwrap();
    }
    assert!(!wal.is_purging());
    disk.crash();
    assert!(!has_secret());
    assert_eq!(load(&mut open(&disk, 2)).entries, [entry(61, 1, 100)]);
}
