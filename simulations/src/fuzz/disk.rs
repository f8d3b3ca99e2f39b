//! Fuzzes the files that are read from disk or object storage. A file is corrupted, and sometimes given valid checksums as if a bug had
//! written it. It must be rejected or read consistently.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use millpond_actors::metadata::StoredIdentity;
use millpond_actors::shards::local_replicas::PersistedReplicaList;
use millpond_core::backup::{self, BackupSegmentEntry, BackupShardEntry, DownloadedSegment, RestoreProgress};
use millpond_core::block::BlockFormat;
use millpond_core::block::l0::{BatchEncoder, EncodedBatch};
use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::rows::{ColumnProjection, DecodedRows};
use millpond_core::config::{ClusterConfigFile, NodeConfigFile};
use millpond_core::entry::{
    HardState, RaftEntry, RaftEntryKind, RaftPosition, RecoveredRaftLog, SegmentMeta, segment_offsets,
};
use millpond_core::id::{ClusterId, ClusterVersion, IdempotencyKey, Offset, RaftIndex, ReplicaId, ShardId, Term};
use millpond_core::query::ShardView;
use millpond_core::query::plan::Query;
use millpond_core::query::scan::ShardScan;
use millpond_core::shard::{Command, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatch};
use millpond_core::storage::disk::{Disk, OpenMode};
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::registry::NodeMetadataFile;
use millpond_core::storage::segment::{Segment, SegmentWriter};
use millpond_core::storage::snapshot::{self, StoredMetadataSnapshot};
use millpond_core::storage::wal::{RaftLogOp, Wal, WalOptions};

use super::checksums;
use super::data_set::{self, LENGTH, START, TENANT};
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult};

const SHARD: ShardId = ShardId(1);
const CLUSTER: &str = include_str!("../../../cluster-config/three/cluster.toml");
const NODE: &str = include_str!("../../../cluster-config/three/node-1.toml");
const BACKUP: &str = "20231114T221320Z-00000007";
const WAL: WalOptions =
    WalOptions { file_bytes: 8 << 10, bytes_max: 64 << 10, reserve_bytes: 4 << 10, pin_bytes_max: 1 << 10 };
const TOML: &[&[u8]] = &[
    b"[",
    b"]",
    b"[[nodes]]",
    b"[retention]",
    b"[backup]",
    b"[http]",
    b"=",
    b"\"",
    b"'''",
    b"\"\"\"",
    b"\\u0000",
    b"{",
    b"}",
    b"#",
    b"\n",
    b"inf",
    b"nan",
    b"-1",
    b"99999999999999999999",
    b"1979-05-27T07:32:00Z",
    b"true",
    b"age = \"1d\"",
];

/// A list of file paths and their contents.
type FileContentsList = Vec<(String, Vec<u8>)>;

/// Valid files of every kind.
#[derive(Debug)]
pub(super) struct DiskFixtures {
    wal_files: FileContentsList,
    batches: Vec<Bytes>,
    blocks: Vec<Bytes>,
    segment: (SegmentMeta, FileContentsList),
    snapshot: FileContentsList,
    metadata: FileContentsList,
    registry: FileContentsList,
    manifest: Vec<u8>,
    progress: Vec<u8>,
    keys: Vec<Bytes>,
    streams: Vec<Bytes>,
}

fn files(disk: &LossyDisk) -> FileContentsList {
    let read = |path: String| {
        let file = disk.open(&path, OpenMode::Read).expect("a listed file exists");
        let mut bytes = vec![0; usize::try_from(file.len().expect("in memory")).expect("small")];
        file.read_at(0, &mut bytes).expect("in memory");
        (path, bytes)
    };
    disk.paths("").into_iter().map(read).collect()
}

fn disk_of(files: &FileContentsList) -> LossyDisk {
    let disk = LossyDisk::new(1);
    for (path, bytes) in files {
        let file = disk.open(path, OpenMode::CreateNew).expect("paths are unique");
        file.write_at(0, &[bytes]).expect("in memory");
        file.sync().expect("in memory");
        disk.sync_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir)).expect("in memory");
    }
    disk
}

fn wal_files() -> FileContentsList {
    let disk = LossyDisk::new(1);
    let (mut wal, _) = Wal::open(Arc::new(disk.clone()), WAL, 7).expect("a WAL opens on an empty disk");
    let entry = |index, len| RaftEntry {
        index: RaftIndex(index),
        term: Term(2),
        kind: RaftEntryKind::Normal,
        payload: Bytes::from(vec![b'e'; len]),
    };
    let hard_state = |commit| Some(HardState { term: Term(2), vote: Some(ReplicaId(1)), commit: RaftIndex(commit) });
    for index in 1..=24 {
        for (shard, replica) in [(1, 1), (2, 5)] {
            let entries = vec![entry(index, 40 * index as usize)];
            let op = RaftLogOp::Append { truncate_from: None, entries, hard_state: hard_state(index - 1) };
            wal.append(ShardId(shard), ReplicaId(replica), op).expect("the WAL has space");
        }
        wal.flush().expect("in memory");
        if index == 16 {
            let through = RaftPosition { index: RaftIndex(9), term: Term(2) };
            wal.append(SHARD, ReplicaId(1), RaftLogOp::Trim { through }).expect("the WAL has space");
            let at = RaftPosition { index: RaftIndex(12), term: Term(2) };
            let hard_state = HardState { term: Term(2), vote: None, commit: RaftIndex(12) };
            wal.append(ShardId(2), ReplicaId(5), RaftLogOp::Install { at, hard_state }).expect("the WAL has space");
            let op = RaftLogOp::Append {
                truncate_from: None,
                entries: (13..=16).map(|at| entry(at, 9)).collect(),
                hard_state: None,
            };
            wal.append(ShardId(2), ReplicaId(5), op).expect("the WAL has space");
        }
    }
    drop(wal);
    files(&disk)
}

impl DiskFixtures {
    pub(super) fn new() -> Self {
        let disk = LossyDisk::new(1);
        let mut mutator = Mutator::new(crate::generator::stream(0, "disk"));
        let (mut shard, mut index) = (Shard::new(SHARD, ShardOptions::default()), 0);
        let (mut encoder, mut batches) = (BatchEncoder::new(), Vec::new());
        for _ in 0..6 {
            index += 1;
            let batch = encoder.encode(TENANT, &data_set::records(&mut mutator));
            let sub = SubBatch {
                key: IdempotencyKey(u128::from(index)),
                body: 3,
                part: 0,
                restored: false,
                streams_max: None,
                batch: batch.clone(),
                sequence: None,
            };
            shard.apply(RaftIndex(index), Term(1), &Command::encode_batch(&[sub])).expect("the batch is valid");
            batches.push(batch);
        }
        let Ok(ShardApplyResult::Seal(job)) =
            shard.apply(RaftIndex(index + 1), Term(1), &Command::encode_seal(RaftIndex(0)))
        else {
            panic!("a seal command did not produce a seal job")
        };
        let segment = data_set::sealed(&disk, &job);
        let meta = *segment.meta();
        let blocks =
            (0..segment.blocks().len()).map(|block| segment.read(block).expect("the segment is intact")).collect();
        let segment = (meta, files(&disk));
        let state = job.snapshot(vec![meta]);
        let (keys, streams) = (state.keys.clone(), state.streams.clone());
        let of = |fill: &dyn Fn(&LossyDisk)| {
            let disk = LossyDisk::new(1);
            fill(&disk);
            files(&disk)
        };
        let snapshot = of(&|disk| snapshot::write(disk, &state, b"conf").expect("in memory"));
        let position = RaftPosition { index: RaftIndex(7), term: Term(1) };
        let metadata =
            StoredMetadataSnapshot { position, conf: Bytes::from_static(b"conf"), state: Bytes::from(vec![7; 70_000]) };
        let metadata = of(&|disk| snapshot::write_metadata(disk, &metadata).expect("in memory"));
        let registry = of(&|disk| {
            let disk: Arc<dyn Disk> = Arc::new(disk.clone());
            let mut registry = NodeMetadataFile::open(&disk).expect("in memory");
            registry.set_identity(b"identity").expect("in memory");
        });
        let progress = RestoreProgress::new(BACKUP, ClusterId(9), START).encode().to_vec();
        Self {
            wal_files: wal_files(),
            batches,
            blocks,
            segment,
            snapshot,
            metadata,
            registry,
            manifest: manifest(meta),
            progress,
            keys,
            streams,
        }
    }
}

fn manifest(meta: SegmentMeta) -> Vec<u8> {
    let lists = backup::BackupListEntry::encode_all(&[BackupSegmentEntry::from(&meta)]).map(|(list, _)| list).collect();
    let shards = vec![
        BackupShardEntry { lists, ..BackupShardEntry::new(ShardId(0), RaftPosition::default(), Vec::new()) },
        BackupShardEntry::new(
            SHARD,
            RaftPosition { index: RaftIndex(7), term: Term(1) },
            vec![BackupSegmentEntry::from(&meta)],
        ),
    ];
    let (name, version) = ("three".to_owned(), "0.1.0".to_owned());
    let manifest = backup::BackupManifest {
        id: BACKUP.to_owned(),
        cluster: 9,
        name,
        version,
        node: 1,
        began: START,
        ended: START + LENGTH,
        retention: None,
        deletes: None,
        history: None,
        shards,
    };
    manifest.encode(None, ClusterVersion::NEWEST).expect("the manifest is small").to_vec()
}

pub(super) fn run(
    mutator: &mut Mutator,
    fixtures: &DiskFixtures,
    corpus: &[Vec<u8>],
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    match mutator.below(13) {
        0 | 1 => fuzz_wal(mutator, fixtures, current_input),
        2 | 3 => batch(mutator, fixtures, current_input),
        4 | 5 => block(mutator, fixtures, current_input),
        6 => segment(mutator, fixtures, current_input),
        7 => database(mutator, fixtures, current_input),
        8 => snapshot_tables(mutator, fixtures, current_input),
        9 => command(mutator, fixtures, current_input),
        10 => backup_files(mutator, fixtures, current_input),
        11 => registry_values(mutator, current_input),
        _ => config(mutator, corpus, current_input),
    }
}

/// Corrupts one of the files and returns its index, or occasionally deletes one and returns zero.
fn damage_one(mutator: &mut Mutator, files: &mut FileContentsList) -> usize {
    let at = mutator.below(files.len());
    let others: Vec<Vec<u8>> = files.iter().map(|(_, bytes)| bytes[..bytes.len().min(4_096)].to_vec()).collect();
    let others: Vec<&[u8]> = others.iter().map(Vec::as_slice).collect();
    if mutator.one_in(20) {
        files.swap_remove(at);
        return 0;
    }
    damage_file(mutator, &mut files[at].1, &others);
    at
}

/// Corrupts a file, usually in place, because insertions and deletions are rejected too early to be useful.
fn damage_file(mutator: &mut Mutator, bytes: &mut Vec<u8>, others: &[&[u8]]) {
    if mutator.one_in(4) || bytes.is_empty() {
        return mutator.mutate(bytes, &[], others);
    }
    for _ in 0..1 + mutator.below(3) {
        // Favour the start of the file, where the headers and directories are.
        let reach = if mutator.one_in(2) { bytes.len().min(600) } else { bytes.len() };
        let at = mutator.below(reach);
        let number = mutator.number().to_le_bytes();
        let width = (1 << mutator.below(4)).min(bytes.len() - at);
        match mutator.below(3) {
            0 => bytes[at] ^= 1 << mutator.below(8),
            _ => bytes[at..at + width].copy_from_slice(&number[..width]),
        }
    }
}

fn fuzz_wal(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let mut files = fixtures.wal_files.clone();
    let at = damage_one(mutator, &mut files);
    let kind = if mutator.one_in(2) {
        files.iter_mut().for_each(|(_, bytes)| checksums::wal_file(bytes));
        "WAL, valid checksums"
    } else {
        "WAL"
    };
    current_input
        .input(kind, &files.get(at).map(|(path, bytes)| [path.as_bytes(), b"\n", bytes].concat()).unwrap_or_default());
    let disk = disk_of(&files);
    let open = |disk: &LossyDisk| Wal::open(Arc::new(disk.clone()), WAL, 11).map(|(wal, _)| wal);
    let Ok(mut wal) = open(&disk) else { return Ok(false) };
    let loaded = load(&mut wal);
    let Some(((shard, replica), first)) = loaded.first() else { return Ok(false) };
    let last = first.entries.last().map_or(first.trimmed.index, |entry| entry.index);
    drop(wal);
    disk.kill();
    let mut wal = open(&disk).map_err(|error| format!("the WAL opened once but fails to reopen: {error}"))?;
    if load(&mut wal) != loaded {
        return Err("the WAL has different contents after reopening".to_owned());
    }
    // The append may fail on a corrupted WAL, but it must not panic.
    if let Some(next) = last.0.checked_add(1) {
        let entry = RaftEntry {
            index: RaftIndex(next),
            term: Term(u64::MAX >> 2),
            kind: RaftEntryKind::Normal,
            payload: Bytes::new(),
        };
        let op = RaftLogOp::Append { truncate_from: None, entries: vec![entry], hard_state: None };
        if wal.append(*shard, *replica, op).is_ok() {
            let _ = wal.flush();
        }
    }
    Ok(true)
}

/// Returns every Raft log that can be loaded.
fn load(wal: &mut Wal) -> Vec<((ShardId, ReplicaId), RecoveredRaftLog)> {
    let owners = wal.stored_replicas().into_iter();
    owners.filter_map(|owner| wal.load(owner.0, owner.1).ok().map(|recovered| (owner, recovered))).collect()
}

/// Accesses every field of every row, as a query might.
fn touch(rows: &DecodedRows) -> usize {
    (0..rows.len())
        .map(|row| {
            let fields: usize = rows.metadata(row).map(|(name, value)| name.len() + value.len()).sum();
            rows.line(row).len() + rows.stream(row).len() + rows.tenant(row).len() + fields
        })
        .sum::<usize>()
        .wrapping_add(rows.digest() as usize & 1)
}

fn damaged_block(mutator: &mut Mutator, bytes: &Bytes) -> Vec<u8> {
    let mut damaged = bytes.to_vec();
    match mutator.below(4) {
        0 => damage_file(mutator, &mut damaged, &[]),
        1 => {
            damage_file(mutator, &mut damaged, &[]);
            checksums::block(&mut damaged);
        }
        _ => checksums::rewrite_column(mutator, &mut damaged),
    }
    damaged
}

fn batch(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let at = mutator.below(fixtures.batches.len());
    let bytes: Bytes = damaged_block(mutator, &fixtures.batches[at]).into();
    current_input.input("batch", &bytes);
    let Ok(batch) = EncodedBatch::open(bytes.clone()) else { return Ok(false) };
    let _ = (batch.len(), batch.streams().len(), batch.tenant().len(), batch.summary(mutator.number() >> 1));
    let rows = batch.rows(0, ColumnProjection::ALL).map(|rows| touch(&rows)).is_ok();
    if let Ok((tenant, streams)) = backup::replay::decode(bytes.clone()) {
        let again = BatchEncoder::new().encode(&tenant, &streams);
        let read = backup::replay::decode(again);
        if read.as_ref().ok() != Some(&(tenant, streams)) {
            return Err(format!("the records changed in a round trip: {read:?}"));
        }
    }
    // A node can get such a corrupted batch from a peer or the WAL, so check that a shard can apply it, query it and write it to a segment.
    let mut shard = Shard::new(SHARD, ShardOptions::default());
    let sub = |key: u128, batch: Bytes| SubBatch {
        key: IdempotencyKey(key),
        body: 0,
        part: 0,
        restored: false,
        streams_max: None,
        batch,
        sequence: None,
    };
    let subs = [sub(1, fixtures.batches[0].clone()), sub(2, bytes.clone()), sub(3, bytes)];
    shard.apply(RaftIndex(1), Term(1), &Command::encode_batch(&subs)).map_err(|error| error.to_string())?;
    run_queries(&view(&shard, Vec::new()));
    if let Ok(ShardApplyResult::Seal(job)) = shard.apply(RaftIndex(2), Term(1), &Command::encode_seal(RaftIndex(0))) {
        let proof = job.encode(BlockFormat::NEWEST, |_| Ok::<_, ShardError>(()));
        if proof.is_ok() != rows {
            return Err(format!(
                "the rows are {}readable, but sealing returned {proof:?}",
                if rows { "" } else { "not " }
            ));
        }
    }
    Ok(rows)
}

fn view(shard: &Shard, segments: Vec<Arc<Segment>>) -> ShardView {
    ShardView {
        fence: Default::default(),
        shard: SHARD,
        first: Offset(0),
        end: shard.next_offset(),
        head: shard.view(),
        segments: segments.into_iter().collect(),
    }
}

/// Runs a few queries, ignoring their results.
fn run_queries(view: &ShardView) {
    let range = |text: &str| {
        let parameters =
            millpond_core::query::plan::RangeParameters { start: i64::MIN, end: i64::MAX, ..Default::default() };
        Query::range(text, parameters)
    };
    let selector = "{app=~\".+\"}";
    let questions = [
        range(selector),
        Query::instant("sum by (app) (count_over_time({app=~\".+\"} | json | logfmt [1h]))", START + LENGTH),
        range("{app=~\".+\"} |= \"1\" |~ \"e.*\\\\d\" != \"x=1\""),
        Query::instant("sum(count_over_time({app=~\".+\"} |= \" a\" [1h]))", START + LENGTH),
        Query::stats(selector, i64::MIN, i64::MAX),
        Query::volume(
            selector,
            millpond_core::query::overview::VolumeParameters {
                start: START,
                end: START + LENGTH,
                ..Default::default()
            },
        ),
        Query::patterns(selector, START, START + LENGTH, None),
    ];
    for query in questions.into_iter().flatten() {
        for request in query.requests(TENANT) {
            if let Ok(mut scan) = ShardScan::new(&request, view) {
                while matches!(scan.step(), Ok(true)) {}
                let _ = scan.finish().encode();
            }
        }
    }
}

fn block(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let at = mutator.below(fixtures.blocks.len());
    let bytes: Bytes = damaged_block(mutator, &fixtures.blocks[at]).into();
    current_input.input("block", &bytes);
    let Ok(block) = SealedBlockReader::open(bytes.clone()) else { return Ok(false) };
    let _ = (block.summary(), block.streams().len());
    let read = block.rows(ColumnProjection::ALL);
    let _ = block.rows(ColumnProjection::default());
    // Also query the block inside a segment.
    let summary = SealedBlockReader::open(fixtures.blocks[at].clone()).map_err(|error| error.to_string())?.summary();
    let disk = LossyDisk::new(1);
    let write = || {
        let mut writer = SegmentWriter::create(&disk, SHARD, Offset(summary.first_offset))?;
        writer.push(&bytes, summary, block.streams())?;
        Segment::open(&disk, SHARD, &writer.finish(0)?)
    };
    let segment = write().map_err(|error| error.to_string())?;
    run_queries(&view(&Shard::new(SHARD, ShardOptions::default()), vec![Arc::new(segment)]));
    Ok(read.map(|rows| touch(&rows)).is_ok())
}

fn segment(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let (mut meta, mut files) = (fixtures.segment.0, fixtures.segment.1.clone());
    let bytes = &mut files[0].1;
    let index_only = mutator.one_in(2);
    if index_only {
        checksums::damage_index(mutator, bytes);
    } else {
        damage_file(mutator, bytes, &[]);
    }
    let checksums_fixed = index_only || mutator.one_in(2);
    if checksums_fixed {
        checksums::segment(bytes, &mut meta);
    }
    current_input.input(if checksums_fixed { "segment, valid checksums" } else { "segment" }, bytes);
    let whole: Bytes = bytes.clone().into();
    let disk = disk_of(&files);
    let opened = Segment::open(&disk, SHARD, &meta);
    if let Ok(segment) = &opened {
        for at in 0..segment.blocks().len() {
            let _ = (segment.range(at), segment.streams_of(at).count());
            if let Ok(Ok(block)) = segment.read(at).map(SealedBlockReader::open) {
                let _ = block.rows(ColumnProjection::ALL).map(|rows| touch(&rows));
            }
        }
        let _ = segment.verify();
        let shard = Shard::new(SHARD, ShardOptions::default());
        run_queries(&view(&shard, vec![Arc::new(segment.clone())]));
    }
    let entry = BackupSegmentEntry::from(&meta);
    if let Ok(image) = DownloadedSegment::open(SHARD, &entry, whole)
        && let Ok(rows) = image.rows()
    {
        let mut replay = backup::replay::RestoreRequestGenerator::new(BACKUP, SHARD, &entry, rows);
        let mut encoder = BatchEncoder::new();
        while replay.next(&mut encoder).is_some() {}
    }
    let _ = millpond_core::storage::repair::open(&disk, SHARD, &meta);
    Ok(opened.is_ok())
}

/// Fuzzes the redb database files: shard snapshots, metadata snapshots and the node's registry of its identity and replicas.
fn database(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let kind = mutator.below(3);
    let mut files = [&fixtures.snapshot, &fixtures.metadata, &fixtures.registry][kind].clone();
    let at = damage_one(mutator, &mut files);
    let name = ["snapshot", "metadata snapshot", "registry"][kind];
    current_input.input(name, files.get(at).map_or(&[], |(_, bytes)| bytes));
    let disk = disk_of(&files);
    Ok(match kind {
        0 => snapshot::latest(&disk, SHARD).is_ok_and(|latest| latest.newest.is_some()),
        1 => snapshot::latest_metadata(&disk).is_ok_and(|latest| latest.newest.is_some()),
        _ => {
            let disk: Arc<dyn Disk> = Arc::new(disk);
            NodeMetadataFile::open(&disk).is_ok_and(|mut registry| {
                let read = registry.identity().is_ok();
                let _ = (registry.local_replicas(), registry.set_identity(b"another"));
                read
            })
        }
    })
}

/// Fuzzes the idempotency key and stream tables of a snapshot, which are only decoded when a shard is restored from it.
fn snapshot_tables(
    mutator: &mut Mutator,
    fixtures: &DiskFixtures,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let (mut keys, mut streams) = (fixtures.keys.clone(), fixtures.streams.clone());
    let part = if mutator.one_in(2) { &mut keys } else { &mut streams };
    if let Some(first) = part.first_mut() {
        let mut bytes = first.to_vec();
        damage_file(mutator, &mut bytes, &[]);
        current_input.input("snapshot tables", &bytes);
        *first = bytes.into();
    }
    let meta = fixtures.segment.0;
    let snapshot = millpond_core::entry::ShardSnapshot {
        tier: Vec::new(),
        fence: Default::default(),
        shard: SHARD,
        position: RaftPosition { index: RaftIndex(7), term: Term(1) },
        first_offset: Offset(0),
        next_offset: Offset(meta.to.0 + 1),
        time: 0,
        segments: vec![meta],
        bundles: Vec::new(),
        keys,
        streams,
    };
    let Ok(mut shard) = Shard::restore(&snapshot, ShardOptions::default()) else { return Ok(false) };
    let sub = SubBatch {
        key: IdempotencyKey(1),
        body: 3,
        part: 0,
        restored: false,
        streams_max: None,
        batch: fixtures.batches[0].clone(),
        sequence: None,
    };
    let stamped = Command::stamp(Command::encode_batch(&[sub]), mutator.number());
    shard.apply(RaftIndex(8), Term(1), &stamped).map_err(|error| error.to_string())?;
    let Ok(ShardApplyResult::Seal(job)) = shard.apply(RaftIndex(9), Term(1), &Command::encode_seal(RaftIndex(0)))
    else {
        return Err("a seal command did not produce a seal job".to_owned());
    };
    let again = Shard::restore(&job.snapshot(Vec::new()), ShardOptions::default());
    again.map(|_| true).map_err(|error| format!("the shard cannot restore its own snapshot: {error}"))
}

fn command(mutator: &mut Mutator, fixtures: &DiskFixtures, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let sub = |key| SubBatch {
        key: IdempotencyKey(key),
        body: 3,
        part: 0,
        restored: false,
        streams_max: None,
        batch: fixtures.batches[0].clone(),
        sequence: None,
    };
    let bytes = match mutator.below(4) {
        0 => Command::encode_seal(RaftIndex(4)),
        1 => Command::encode_drop(Offset(3)),
        _ => Command::encode_batch(&[sub(1), sub(2)]),
    };
    let mut bytes = bytes.to_vec();
    damage_file(mutator, &mut bytes, &[]);
    checksums::command(&mut bytes);
    current_input.input("shard command", &bytes);
    let bytes: Bytes = bytes.into();
    let decoded = Command::decode(&bytes);
    let mut shard = Shard::new(SHARD, ShardOptions::default());
    for index in 1..3 {
        let applied = match (shard.apply(RaftIndex(index), Term(1), &bytes), &decoded) {
            (Err(ShardError::UnknownCommand { .. }), Err(ShardError::UnknownCommand { .. })) => return Ok(false),
            (applied, _) => applied.map_err(|error| error.to_string())?,
        };
        // An empty entry is not a command. A new leader appends one at the start of its term.
        if !bytes.is_empty() && matches!(applied, ShardApplyResult::Malformed) == decoded.is_ok() {
            return Err(format!("the command decodes to {decoded:?} but is applied as {applied:?}"));
        }
    }
    if let Ok(Command::Batch { subs, .. }) = &decoded {
        let again = Command::decode(&Command::encode_batch(subs));
        if !matches!(&again, Ok(Command::Batch { subs: again, .. }) if again == subs) {
            return Err(format!("{subs:?} changed in a round trip to {again:?}"));
        }
    }
    Ok(decoded.is_ok())
}

/// Fuzzes backup manifests, restore progress files and the object names in them.
fn backup_files(
    mutator: &mut Mutator,
    fixtures: &DiskFixtures,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let words: &[&[u8]] = &[b"{", b"}", b"[", b"]", b"\"", b"null", b"-1", b"18446744073709551615", b"1e9", b","];
    let manifest = mutator.one_in(2);
    let mut bytes = if manifest { fixtures.manifest.clone() } else { fixtures.progress.clone() };
    mutator.mutate(&mut bytes, words, &[]);
    if manifest {
        checksums::manifest(&mut bytes);
        current_input.input("backup manifest", &bytes);
        let Ok(read) = backup::BackupManifest::decode(BACKUP, &bytes) else { return Ok(false) };
        let _ = (read.cluster(), read.bytes(), read.records(), read.segments());
        for entry in read.shards.iter().flat_map(|shard| &shard.segments) {
            let _ = (entry.object(), segment_offsets(&entry.meta().name()));
        }
        let again =
            read.encode(None, ClusterVersion::NEWEST).and_then(|bytes| backup::BackupManifest::decode(BACKUP, &bytes));
        return if again.as_ref().ok() == Some(&read) {
            Ok(true)
        } else {
            Err(format!("{read:?} changed in a round trip to {again:?}"))
        };
    }
    current_input.input("restore progress", &bytes);
    let Ok(read) = RestoreProgress::decode(BACKUP, ClusterId(9), &bytes) else { return Ok(false) };
    let _ = read.is_fresh(START);
    let again = RestoreProgress::decode(BACKUP, ClusterId(9), &read.encode());
    if again.as_ref().ok() == Some(&read) {
        Ok(true)
    } else {
        Err(format!("{read:?} changed in a round trip to {again:?}"))
    }
}

/// Fuzzes the values in a node's on-disk registry: its list of replicas and its identity.
fn registry_values(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let disk: Arc<dyn Disk> = Arc::new(LossyDisk::new(1));
    let mut registry = NodeMetadataFile::open(&disk).map_err(|error| error.to_string())?;
    let mut local_replicas = PersistedReplicaList::default();
    let members = millpond_core::entry::GroupMembership::new([ReplicaId(4), ReplicaId(5)], [ReplicaId(6)]);
    local_replicas.add(SHARD, ReplicaId(4), &members);
    local_replicas.write(&mut registry).map_err(|error| error.to_string())?;
    let mut bytes =
        registry.local_replicas().ok().flatten().ok_or("the local replica list was written but is missing")?.to_vec();
    damage_file(mutator, &mut bytes, &[]);
    current_input.input("local replica list", &bytes);
    if bytes.is_empty() {
        return Ok(false);
    }
    registry.set_local_replicas(&bytes).map_err(|error| error.to_string())?;
    registry.set_identity(&bytes).map_err(|error| error.to_string())?;
    let identity = StoredIdentity::read(&mut registry).is_ok();
    let Ok(local_replicas) = PersistedReplicaList::read(&mut registry) else { return Ok(identity) };
    let _ = local_replicas.state(SHARD, ReplicaId(4));
    Ok(true)
}

fn config(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let cluster = mutator.one_in(2);
    let mut bytes = if cluster { CLUSTER.as_bytes().to_vec() } else { NODE.as_bytes().to_vec() };
    // In half of the inputs, enable the settings that are commented out in the example configuration file.
    if mutator.one_in(2) {
        bytes = String::from_utf8_lossy(&bytes).replace("\n# ", "\n").into_bytes();
    }
    if let Some(other) = (!corpus.is_empty() && mutator.one_in(4)).then(|| &corpus[mutator.below(corpus.len())]) {
        bytes.clone_from(other);
    }
    if !mutator.one_in(8) {
        mutator.mutate(&mut bytes, TOML, &[NODE.as_bytes(), CLUSTER.as_bytes()]);
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    current_input.input(if cluster { "cluster file" } else { "node file" }, text.as_bytes());
    let (cluster, node) = if cluster { (text.as_str(), NODE) } else { (CLUSTER, text.as_str()) };
    let Ok(cluster) = ClusterConfigFile::parse(cluster, "cluster.toml").map_err(|error| error.to_string()) else {
        return Ok(false);
    };
    let Ok(node) = NodeConfigFile::parse(node, "node.toml").map_err(|error| error.to_string()) else {
        return Ok(false);
    };
    match node.resolve("node.toml", Some((cluster, "cluster.toml"))) {
        Ok(config) => {
            let _ = (config.to_toml(), config.cluster.fingerprint());
            Ok(true)
        }
        Err(error) => {
            let _ = error.to_string();
            Ok(false)
        }
    }
}
