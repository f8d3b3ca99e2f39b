//! Tests of backup manifests, planning, expiry and replay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

mod deletes;
mod lists;

use super::replay::{self, RestoreRequestGenerator};
use super::wire::{BackupPeerRequest, ScrubRequest, SealRequest, SealResponse};
use super::*;
use crate::access::TenantLimits;
use crate::block::l0::BatchEncoder;
use crate::block::l1;
use crate::entry::{RaftPosition, SegmentMeta};
use crate::id::{ClusterId, ClusterVersion, Offset, RaftIndex, ShardId, Term};
use crate::label::Labels;
use crate::limits::{BACKUP_REUSE_AGE, BACKUP_RUN_MAX, BACKUP_SAFETY, KEY_TTL, LINE_BYTES_MAX};
use crate::record::{Record, Stream, StreamRecords};
use crate::storage::disk::{Disk, OpenMode};
use crate::storage::lossy::LossyDisk;
use crate::storage::segment::{SegmentWriter, shard_dir};

const SHARD: ShardId = ShardId(3);
const CLUSTER: ClusterId = ClusterId(77);
const HOUR: Duration = Duration::from_secs(3_600);

fn segment(from: u64, digest: u128, hash: u128) -> SegmentMeta {
    SegmentMeta {
        from: Offset(from),
        to: Offset(from + 9),
        bytes: 100,
        hash,
        digest,
        min_timestamp: -5,
        max_timestamp: i64::MAX,
        raw_bytes: 1_000,
    }
}

fn retention() -> BackupRetention {
    let rule = BackupRetentionRule { selector: r#"{app="debug"}"#.to_owned(), age: "1d".to_owned(), tenant: None };
    BackupRetention { age: Some("30d".to_owned()), bytes: None, rules: vec![rule] }
}

fn manifest(id: &str, cluster: ClusterId, segments: &[SegmentMeta]) -> BackupManifest {
    let position = RaftPosition { index: RaftIndex(4), term: Term(2) };
    let entries = segments.iter().map(BackupSegmentEntry::from).collect();
    BackupManifest {
        id: id.to_owned(),
        cluster: cluster.0,
        name: "test \"cluster\"".to_owned(),
        version: "0.1.0".to_owned(),
        node: 2,
        began: 1,
        ended: 2,
        retention: Some(retention()),
        deletes: None,
        history: None,
        shards: vec![
            BackupShardEntry::new(ShardId(0), RaftPosition::default(), Vec::new()),
            BackupShardEntry::new(SHARD, position, entries),
        ],
    }
}

fn encode(manifest: &BackupManifest) -> Bytes {
    manifest.encode(None, ClusterVersion::NEWEST).unwrap()
}

#[test]
fn backup_ids_sort_by_time_and_other_names_are_rejected() {
    let first = backup_id("2026-11-21T20:05:09.123Z", 0xffff_ffff);
    assert_eq!(first, "20261121T200509Z-07bfffff");
    assert!(first < backup_id("2026-11-21T20:05:09.124Z", 0));
    assert!(first < backup_id("2026-11-21T20:05:10.000Z", 0));
    assert_eq!(manifest_id(&format!("{first}.json")), Some(first.as_str()));
    for other in ["a", ".json", "a/b.json", "ü.json", "a b.json"] {
        assert_eq!(manifest_id(other), None, "{other}");
    }
}

#[test]
fn a_manifest_with_the_wrong_id_or_order_is_rejected() {
    let good = manifest("a", CLUSTER, &[segment(0, 1, 1), segment(10, 2, 2)]);
    assert_eq!(BackupManifest::decode("a", &encode(&good)).unwrap(), good);
    assert_eq!((good.bytes(), good.records()), (200, 20));
    assert!(BackupManifest::decode("b", &encode(&good)).is_err());
    let overlapping = manifest("a", CLUSTER, &[segment(0, 1, 1), segment(9, 2, 2)]);
    assert!(BackupManifest::decode("a", &encode(&overlapping)).is_err());
    let mut twice = good;
    twice.shards[0].shard = SHARD.0;
    assert!(BackupManifest::decode("a", &encode(&twice)).is_err());
}

#[test]
fn a_manifest_with_a_newer_version_is_a_version_error() {
    let text = String::from_utf8(encode(&manifest("a", CLUSTER, &[])).to_vec()).unwrap();
    let newer = text.replacen("\"millpond_backup\":8", "\"millpond_backup\":9", 1);
    assert!(matches!(BackupManifest::decode("a", newer.as_bytes()), Err(BackupError::Version { found: 9, .. })));
}

#[test]
fn a_manifest_has_the_version_that_its_cluster_version_allows() {
    let manifest = manifest("a", CLUSTER, &[segment(0, 1, 2)]);
    for (cluster_version, version) in [(1, 2), (4, 2), (5, 3), (6, 4), (7, 5), (8, 6), (9, 7), (10, 8)] {
        let bytes = manifest.encode(None, ClusterVersion(cluster_version)).unwrap();
        assert!(bytes.starts_with(format!(r#"{{"millpond_backup":{version},"#).as_bytes()), "{bytes:?}");
        assert_eq!(BackupManifest::decode("a", &bytes).unwrap(), manifest);
    }
}

#[test]
fn a_version_1_manifest_has_no_retention() {
    let body = r#"{"id":"a","cluster":"0000000000000000000000000000004d","name":"n","version":"0.1.0","node":2,"began":1,"ended":2,"shards":[]}"#;
    let sum = xxhash_rust::xxh3::xxh3_128(body.as_bytes());
    let head = format!(r#"{{"millpond_backup":1,"bytes":{},"xxh3_128":"{sum:032x}"}}"#, body.len());
    let read = BackupManifest::decode("a", format!("{head}\n{body}\n").as_bytes()).unwrap();
    assert_eq!((read.retention, read.cluster), (None, CLUSTER.0));
}

#[test]
fn backup_messages_round_trip() {
    let request = SealRequest { shard: SHARD };
    assert_eq!(SealRequest::decode(&request.encode()).unwrap(), request);
    for manifest in [None, Some(serde_bytes::ByteBuf::from(vec![1, 2, 3]))] {
        let response = SealResponse { end: Offset(9), manifest, tier: None };
        assert_eq!(response.encode()[1], 0x92, "older builds read exactly two fields");
        assert_eq!(SealResponse::decode(&response.encode()).unwrap(), response);
    }
    assert_eq!(BackupPeerRequest::decode(&request.encode()).unwrap(), BackupPeerRequest::Seal(request));
    let look = ScrubRequest { shard: SHARD, offset: Offset(7) };
    assert_eq!(look.encode(), &b"\x02\x92\x03\x07"[..]);
    assert_eq!(BackupPeerRequest::decode(&look.encode()).unwrap(), BackupPeerRequest::Scrub(look));
    assert!(matches!(BackupPeerRequest::decode(&[4, 0]), Err(BackupError::MessageVersion { found: Some(4) })));
    assert!(matches!(SealResponse::decode(&[2, 0]), Err(BackupError::MessageVersion { found: Some(2) })));
    assert!(matches!(SealResponse::decode(&[]), Err(BackupError::MessageVersion { found: None })));
}

#[test]
fn restore_progress_belongs_to_one_restore_and_expires() {
    let mut progress = RestoreProgress::new("a", CLUSTER, 5);
    progress.done.insert(3, 17);
    let bytes = progress.encode();
    assert_eq!(RestoreProgress::decode("a", CLUSTER, &bytes).unwrap(), progress);
    assert!(RestoreProgress::decode("b", CLUSTER, &bytes).is_err());
    assert!(RestoreProgress::decode("a", ClusterId(1), &bytes).is_err());
    assert!(progress.is_fresh(6) && !progress.is_fresh(i64::try_from(KEY_TTL.as_nanos()).unwrap()));
}

fn entries(segments: &[SegmentMeta]) -> Vec<BackupSegmentEntry> {
    segments.iter().map(BackupSegmentEntry::from).collect()
}

/// Plans a backup of local segments when no delete request has changed.
fn plan(snapshot: &[SegmentMeta], previous: &[BackupSegmentEntry], lost: &LostSegments) -> Vec<SegmentBackupAction> {
    super::plan(&entries(snapshot), previous, lost, ReuseRule::SameRecords)
}

/// Runs all passes over these references. `judge` gets each pass once it has them.
fn each_pass(capacity: usize, references: &[String], mut judge: impl FnMut(&mut ReferencePass)) {
    let mut next = Some(ReferencePass::first(capacity));
    while let Some(mut pass) = next {
        references.iter().for_each(|object| pass.reference(object));
        assert!(pass.remaining().len() <= capacity);
        judge(&mut pass);
        next = pass.following();
    }
}

/// Returns the segments of `previous` that a store with these objects and sizes has lost.
fn lost(previous: &[BackupSegmentEntry], listing: &[(String, u64)], capacity: usize) -> LostSegments {
    let mut lost = LostSegments::default();
    each_pass(capacity, &previous.iter().map(BackupSegmentEntry::object).collect::<Vec<_>>(), |pass| {
        listing.iter().for_each(|(object, bytes)| LostSegments::note_listed(pass, object, *bytes));
        lost.add(pass);
    });
    lost
}

#[test]
fn records_in_the_last_backup_are_reused_even_if_a_new_leader_encoded_them_differently() {
    let (same, otherwise, new) = (segment(0, 1, 1), segment(10, 2, 2), segment(20, 3, 3));
    let of_new_leader = SegmentMeta { hash: 22, bytes: 101, ..otherwise };
    let steps = plan(&[same, of_new_leader, new], &entries(&[same, otherwise]), &LostSegments::default());
    let entry = |meta: &SegmentMeta| BackupSegmentEntry::from(meta);
    assert_eq!(
        steps,
        [
            SegmentBackupAction::Reuse(entry(&same)),
            SegmentBackupAction::Reuse(entry(&otherwise)),
            SegmentBackupAction::Upload(entry(&new))
        ]
    );
    let other_records = SegmentMeta { digest: 9, ..same };
    let steps = plan(&[other_records], &entries(&[same]), &LostSegments::default());
    assert_eq!(steps, [SegmentBackupAction::Upload(entry(&other_records))]);
}

#[test]
fn a_missing_or_truncated_object_is_uploaded_again() {
    let snapshot = [segment(0, 1, 1), segment(10, 2, 2), segment(20, 3, 3)];
    let previous = entries(&snapshot);
    let listing = [(previous[1].object(), 100), (previous[2].object(), 99)];
    let uploads = |capacity| -> Vec<bool> {
        let steps = plan(&snapshot, &previous, &lost(&previous, &listing, capacity));
        steps.iter().map(|step| matches!(step, SegmentBackupAction::Upload(_))).collect()
    };
    assert_eq!(uploads(2), [true, false, true]);
    assert_eq!(uploads(1), [true; 3], "if too many are lost to remember, none is trusted");
}

#[test]
fn an_unreferenced_object_is_reused_only_if_it_is_recent_and_complete() {
    let reusable =
        |bytes, age| StoredObject { bytes, age }.is_reusable_as(&BackupSegmentEntry::from(&segment(0, 1, 1)));
    assert!(reusable(100, BACKUP_REUSE_AGE - HOUR) && !reusable(100, BACKUP_REUSE_AGE) && !reusable(99, HOUR));
}

#[test]
fn expiry_ignores_the_backups_of_other_clusters() {
    let live =
        [("c", CLUSTER), ("a", CLUSTER), ("b", CLUSTER), ("0", ClusterId(9))].map(|(id, of)| (id.to_owned(), of));
    assert_eq!(backups_to_retire(&live, CLUSTER, 2), ["a"]);
    assert!(backups_to_retire(&live, CLUSTER, 3).is_empty());
}

#[test]
fn every_unreferenced_object_is_garbage_in_exactly_one_pass() {
    let objects: Vec<String> = (0..100).map(|number| format!("object-{number}")).collect();
    for capacity in [1, 7, 60, 1_000] {
        let mut garbage = Vec::new();
        each_pass(capacity, &objects[..60], |pass| {
            assert!(!objects.iter().any(|object| is_garbage(pass, object, BACKUP_SAFETY)));
            garbage.extend(objects.iter().filter(|object| is_garbage(pass, object, BACKUP_SAFETY + HOUR)).cloned());
        });
        garbage.sort();
        assert_eq!(garbage, objects[60..]);
    }
}

/// The number of references per pass in the model of a store. It is small, so that most cleanups take several passes.
const MODEL_PASS: usize = 4;

/// A model of a store with concurrent backups and cleanups. Time may pass between any two of their steps.
#[derive(Default)]
struct StoreModel {
    now: Duration,
    files: BTreeMap<String, Duration>,
    live: Vec<BackupManifest>,
    retired: Vec<(BackupManifest, Duration)>,
    running: Vec<BackupModel>,
    runs: u64,
}

struct BackupModel {
    began: Duration,
    steps: Vec<SegmentBackupAction>,
    at: usize,
}

impl StoreModel {
    fn begin(&mut self, segments: &[SegmentMeta]) {
        let newest = self.live.iter().max_by_key(|manifest| manifest.id.clone());
        let previous = newest.map_or(&[][..], |manifest| &manifest.shards[0].segments);
        let listing: Vec<(String, u64)> = self.files.keys().map(|name| (name.clone(), 100)).collect();
        let steps = plan(segments, previous, &lost(previous, &listing, MODEL_PASS));
        self.running.push(BackupModel { began: self.now, steps, at: 0 });
    }

    fn advance(&mut self, run: usize) {
        let Some(at) = run.checked_rem(self.running.len()) else { return };
        let run = &mut self.running[at];
        if self.now - run.began > BACKUP_RUN_MAX {
            self.running.remove(at);
            return;
        }
        if let Some(step) = run.steps.get(run.at) {
            run.at += 1;
            if let SegmentBackupAction::Upload(entry) = step {
                let stored = self
                    .files
                    .get(&entry.object())
                    .map(|written| StoredObject { bytes: 100, age: self.now - *written });
                if !stored.is_some_and(|stored| stored.is_reusable_as(entry)) {
                    self.files.insert(entry.object(), self.now);
                }
            }
            return;
        }
        let run = self.running.remove(at);
        let entries = run.steps.iter().map(|step| match step {
            SegmentBackupAction::Reuse(entry) | SegmentBackupAction::Upload(entry) => *entry,
        });
        self.runs += 1;
        let mut whole = manifest(&format!("{:09}", self.runs), CLUSTER, &[]);
        whole.shards = vec![BackupShardEntry::new(SHARD, RaftPosition::default(), entries.collect())];
        self.live.push(whole);
    }

    fn clean_up(&mut self, keep: usize) {
        let live: Vec<_> = self.live.iter().map(|manifest| (manifest.id.clone(), manifest.cluster())).collect();
        for id in backups_to_retire(&live, CLUSTER, keep) {
            let at = self.live.iter().position(|manifest| manifest.id == id).unwrap();
            self.retired.push((self.live.remove(at), self.now));
        }
        let now = self.now;
        self.retired.retain(|(_, retired)| is_retired_manifest_held(now - *retired));
        let manifests = self.live.iter().chain(self.retired.iter().map(|(manifest, _)| manifest));
        let references: Vec<String> =
            manifests.flat_map(|manifest| &manifest.shards[0].segments).map(BackupSegmentEntry::object).collect();
        each_pass(MODEL_PASS, &references, |pass| {
            self.files.retain(|name, written| !is_garbage(pass, name, now - *written))
        });
    }

    fn check(&self) -> Result<(), TestCaseError> {
        for manifest in &self.live {
            for segment in &manifest.shards[0].segments {
                prop_assert!(self.files.contains_key(&segment.object()), "{} lacks {}", manifest.id, segment.from);
            }
        }
        Ok(())
    }
}

/// A test record: stream number, timestamp, line and metadata.
type BackupTestRecord = (u8, i64, String, Vec<(String, String)>);

fn records() -> impl Strategy<Value = Vec<BackupTestRecord>> {
    let field = ("[a-z]{1,6}", "[ -~]{0,12}");
    let line = prop_oneof![8 => ".{0,60}", 1 => Just("x".repeat(LINE_BYTES_MAX))];
    prop::collection::vec((0_u8..6, any::<i64>(), line, prop::collection::vec(field, 0..4)), 1..60)
}

fn stream(number: u8) -> Stream {
    let tenant = if number < 4 { "one" } else { "two" };
    Stream { tenant: tenant.into(), labels: Labels::new([("app", format!("{}", number % 3)), ("ü", "ö".to_owned())]) }
}

/// Builds a segment object from `records`, with at most `block_rows` rows per block.
fn build_segment(records: &[BackupTestRecord], block_rows: usize) -> (BackupSegmentEntry, Bytes) {
    let mut order: Vec<usize> = (0..records.len()).collect();
    order.sort_by_key(|at| (stream(records[*at].0), records[*at].1, *at));
    let disk = LossyDisk::new(1);
    let mut writer = SegmentWriter::create(&disk, SHARD, Offset(100)).unwrap();
    let mut digest = 0_u128;
    for rows in order.chunks(block_rows) {
        let mut encoder = l1::BlockEncoder::new(millpond_block::BlockFormat::NEWEST);
        for at in rows {
            let (of, timestamp, line, metadata) = &records[*at];
            let metadata: Vec<(&[u8], &[u8])> =
                metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
            encoder.push(&stream(*of), 100 + *at as u64, *timestamp, line.as_bytes(), metadata.into_iter());
        }
        let block = encoder.finish();
        let opened = l1::SealedBlockReader::open(block.clone()).unwrap();
        digest = digest.wrapping_add(opened.rows(crate::block::rows::ColumnProjection::ALL).unwrap().digest());
        writer.push(&block, opened.summary(), opened.streams()).unwrap();
    }
    let meta = writer.finish(digest).unwrap();
    let file = disk.open(&format!("{}/{}", shard_dir(SHARD), meta.name()), OpenMode::Read).unwrap();
    let mut bytes = vec![0; usize::try_from(meta.bytes).unwrap()];
    file.read_at(0, &mut bytes).unwrap();
    (BackupSegmentEntry::from(&meta), bytes.into())
}

fn requests(entry: &BackupSegmentEntry, bytes: &Bytes) -> Vec<replay::RestoreRequest> {
    let rows = DownloadedSegment::open(SHARD, entry, bytes.clone()).unwrap().rows().unwrap();
    let mut replay = RestoreRequestGenerator::new("backup", SHARD, entry, rows);
    let mut encoder = BatchEncoder::new();
    let requests: Vec<replay::RestoreRequest> = std::iter::from_fn(|| replay.next(&mut encoder)).collect();
    assert_eq!(replay.remaining(), 0);
    requests
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_manifest_round_trips_and_damage_is_detected(
        segments in prop::collection::vec((any::<u128>(), any::<u128>()), 0..8), at: prop::sample::Index, bit in 0..8_u8, cut: bool,
    ) {
        let segments: Vec<SegmentMeta> = (0..).zip(segments).map(|(at, (hash, digest))| segment(at * 10, digest, hash)).collect();
        let manifest = manifest("20261121T200509Z-00000001", CLUSTER, &segments);
        let mut bytes = encode(&manifest).to_vec();
        prop_assert_eq!(&BackupManifest::decode(&manifest.id, &bytes).unwrap(), &manifest);
        let at = at.index(bytes.len());
        if cut { bytes.truncate(at) } else { bytes[at] ^= 1 << bit }
        // Flipping the case of a hexadecimal digit in the header does not change its value.
        if let Ok(read) = BackupManifest::decode(&manifest.id, &bytes) {
            prop_assert!(!cut);
            prop_assert_eq!(read, manifest);
        }
    }

    #[test]
    fn a_live_backup_never_loses_an_object_to_concurrent_cleanup(
        steps in prop::collection::vec((0_u8..7, any::<usize>(), 1_u64..60), 1..300), keep in 1_usize..4,
    ) {
        let mut store = StoreModel::default();
        let mut segments: Vec<SegmentMeta> = Vec::new();
        for (what, which, hours) in steps {
            match what {
                0 => store.begin(&segments),
                1 | 2 => store.advance(which),
                3 => store.clean_up(keep),
                // A cleanup is one step, because a real one finishes in far less time than these hours.
                4 => store.now += HOUR * u32::try_from(hours).unwrap(),
                5 => {
                    let from = segments.last().map_or(0, |last| last.to.0 + 1);
                    segments.push(segment(from, u128::from(from), u128::from(from)));
                }
                // A new leader encodes the same records differently.
                _ => segments.iter_mut().for_each(|meta| meta.hash = (which as u128) << 64 | u128::from(meta.from.0)),
            }
            store.check()?;
        }
    }

    #[test]
    fn replay_returns_every_record_with_each_stream_in_offset_order(
        records in records(), block_rows in 1_usize..40,
    ) {
        let (entry, bytes) = build_segment(&records, block_rows);
        let requests = requests(&entry, &bytes);
        let keys: BTreeSet<_> = requests.iter().map(|request| request.key).collect();
        prop_assert_eq!(keys.len(), requests.len(), "each request has a unique key");
        let mut found: BTreeMap<Stream, Vec<Record>> = BTreeMap::new();
        for request in &requests {
            let (tenant, streams) = replay::decode(request.body.clone()).unwrap();
            let count: usize = streams.iter().map(|stream| stream.records.len()).sum();
            prop_assert_eq!(count, request.records);
            for StreamRecords { labels, records } in streams {
                found.entry(Stream { tenant: tenant.clone(), labels }).or_default().extend(records);
            }
        }
        let mut expected: BTreeMap<Stream, Vec<Record>> = BTreeMap::new();
        for (of, timestamp, line, metadata) in &records {
            let metadata = metadata.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into())).collect();
            let record = Record { timestamp: *timestamp, line: line.as_str().into(), metadata };
            expected.entry(stream(*of)).or_default().push(record);
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn restore_requests_do_not_depend_on_block_boundaries(records in records(), rows in 1_usize..40) {
        let ((one, one_bytes), (other, other_bytes)) = (build_segment(&records, rows), build_segment(&records, 1_000));
        prop_assert_eq!((one.from, one.to, one.digest), (other.from, other.to, other.digest));
        prop_assert_eq!(requests(&one, &one_bytes), requests(&other, &other_bytes));
    }

    #[test]
    fn every_bit_flip_in_an_object_is_detected(records in records(), at: prop::sample::Index, bit in 0..8_u8) {
        let (entry, bytes) = build_segment(&records, 20);
        let mut damaged = bytes.to_vec();
        damaged[at.index(bytes.len())] ^= 1 << bit;
        prop_assert!(DownloadedSegment::open(SHARD, &entry, damaged.clone().into()).is_err());
        // The damage is detected even if the hash is recomputed from the damaged bytes.
        let renamed = BackupSegmentEntry { hash: xxhash_rust::xxh3::xxh3_128(&damaged), ..entry };
        let found = DownloadedSegment::open(SHARD, &renamed, damaged.into()).and_then(|image| image.rows());
        prop_assert!(found.is_err());
    }

    #[test]
    fn arbitrary_bytes_are_rejected_as_a_restore_request(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(replay::decode(bytes.into()).is_err());
    }
}

/// The `access` member as version 0.2.0 writes it. Later builds must be able to read it.
const ACCESS: &str = r#"{"tenants":{"acme":{"rate_bytes":2000000,"burst_bytes":null,"streams":5,"queries":null,"tails":null,
"retention_seconds":3600}},"tokens":[{"sha256":"00ff102030405060708090a0b0c0d0e0f00102030405060708090a0b0c0d0e0f","name":"reader",
"grant":{"roles":["read"],"tenants":["acme"],"matchers":[{"name":"team","op":"Equal","value":"a"}]},"created":1,"expires":null}]}"#;

#[test]
fn tokens_and_limits_are_checksummed_and_do_not_change_the_manifest_version() {
    let (manifest, access) = (manifest("a", CLUSTER, &[segment(0, 1, 2)]), serde_json::from_str(ACCESS).unwrap());
    let bytes = manifest.encode(Some(&access), ClusterVersion::TENANT_LABEL).unwrap();
    let text = std::str::from_utf8(&bytes).unwrap();
    assert!(text.starts_with(r#"{"millpond_backup":2,"#) && text.contains(&ACCESS.replace('\n', "")), "{text}");
    assert_eq!(BackupManifest::decode("a", &bytes).unwrap(), manifest);
    assert_eq!(BackupAccess::decode("a", &bytes).unwrap(), Some(access));
    assert!(BackupAccess::decode("a", text.replace("3600", "3601").as_bytes()).is_err());
    assert_eq!(BackupAccess::decode("a", &encode(&manifest)).unwrap(), None);
    for wrong in ["", "0", "+0ff", "\u{e4}ff", "0000ff"] {
        assert!(serde_json::from_str::<BackupAccess>(&ACCESS.replace("00ff", wrong)).is_err(), "{wrong}");
    }
}

#[test]
fn existing_limits_are_kept_and_a_different_retention_is_reported() {
    let limits = |streams, kept| TenantLimits { streams: Some(streams), retention_seconds: kept, ..Default::default() };
    let saved = ["absent", "equal", "longer", "wider"].map(|tenant| (tenant.to_owned(), limits(1, Some(60))));
    let present = [("equal", limits(1, Some(60))), ("longer", limits(1, None)), ("wider", limits(2, Some(60)))];
    let access = BackupAccess { tenants: saved.into(), ..BackupAccess::default() };
    let plan = access.plan_limits(&present.map(|(tenant, limits)| (tenant.to_owned(), limits)).into());
    assert_eq!(plan.set.keys().collect::<Vec<_>>(), ["absent", "equal"]);
    assert_eq!(plan.kept, ["longer", "wider"]);
    assert_eq!(plan.other_retention, ["longer"]);
}

#[test]
fn a_later_restore_gets_higher_kafka_offsets_whichever_backup_the_earlier_one_chose() {
    let day = |days: i64| (crate::limits::OFFSETS_COUNTED_FROM + days * 86_400) * 1_000_000_000;
    let backup = |days| {
        let history = Some(BackupHistory { offset_base: 1 << 50, ..BackupHistory::default() });
        BackupManifest { began: day(days), history, ..manifest("backup", ClusterId(1), &[]) }
    };
    let restore = |days, now| {
        let mut origin = RestoreOrigin::new(&backup(days), String::new());
        origin.note_later(&[backup(20)]);
        origin.offset_base(now).0
    };
    assert!(1 << 50 < restore(10, day(21)) && restore(10, day(21)) + 1_000_000 < restore(20, day(21) + 60_000_000_000));
}
