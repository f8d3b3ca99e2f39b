//! Tests of the shard state machine, its commands, sealing and compaction.

mod tier;

use std::sync::Arc;

use bytes::Bytes;
use millpond_base::class::ErrorClass;
use millpond_base::entry::SegmentMeta;
use millpond_base::id::{ClusterVersion, IdempotencyKey, Offset, RaftIndex, ShardId, Term};
use millpond_base::label::Labels;
use millpond_base::record::{Record, StreamRecords};
use millpond_block::BlockFormat;
use millpond_block::l0::BatchEncoder;
use millpond_block::l1::SealedBlockReader;
use millpond_block::rows::ColumnProjection;
use proptest::prelude::*;

use super::command::{Command, SubBatch};
use super::{
    HeadSize, SealJob, SealedBlock, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatchOutcome,
    VerifiedSegmentSummary, block_format, compact,
};

const OPTIONS: ShardOptions = ShardOptions { keys: 6, key_ttl: 1_000, streams_per_tenant: 3, stream_ttl: 500 };

fn batch(stream: &str, times: &[i64]) -> Bytes {
    let records = times
        .iter()
        .map(|time| Record {
            timestamp: *time,
            line: format!("line at {time} of {stream}").into(),
            metadata: vec![("trace".into(), format!("{time:x}").as_str().into())],
        })
        .collect();
    BatchEncoder::new().encode("acme", &[StreamRecords { labels: Labels::new([("app", stream)]), records }])
}

fn sub(key: u128, part: u32, batch: Bytes) -> SubBatch {
    SubBatch { key: IdempotencyKey(key), body: 7, part, restored: false, streams_max: None, batch, sequence: None }
}

/// A shard with helpers that stamp and apply commands in sequence.
struct TestShard {
    shard: Shard,
    index: u64,
    now: u64,
}

impl TestShard {
    fn new() -> Self {
        Self { shard: Shard::new(ShardId(3), OPTIONS), index: 0, now: 10_000 }
    }

    fn apply(&mut self, payload: Bytes) -> ShardApplyResult {
        self.index += 1;
        let payload = if payload.is_empty() { payload } else { Command::stamp(payload, self.now) };
        self.shard.apply(RaftIndex(self.index), Term(1), &payload).unwrap()
    }

    fn store(&mut self, subs: &[SubBatch]) -> Vec<SubBatchOutcome> {
        let applied = self.apply(Command::encode_batch(subs));
        let ShardApplyResult::Batch(verdicts) = applied else { panic!("{applied:?}") };
        verdicts.into_iter().map(|verdict| verdict.outcome).collect()
    }

    fn claim(&mut self, key: u128, size: u32) -> SubBatchOutcome {
        let applied = self.apply(Command::encode_claims(&[SubBatch::claim(IdempotencyKey(key), size)]));
        let ShardApplyResult::Batch(verdicts) = applied else { panic!("{applied:?}") };
        verdicts[0].outcome
    }

    fn seal(&mut self) -> Arc<SealJob> {
        let applied = self.apply(Command::encode_seal(RaftIndex(0)));
        let ShardApplyResult::Seal(job) = applied else { panic!("{applied:?}") };
        job
    }
}

fn stored(first: u64, rows: u32) -> SubBatchOutcome {
    SubBatchOutcome::Stored { first: Offset(first), rows }
}

#[test]
fn an_emptied_part_takes_no_offset_but_is_known_to_its_retry_and_its_successor() {
    let mut fixture = TestShard::new();
    assert_eq!(fixture.store(&[sub(1, 0, Bytes::new())]), [stored(0, 0)]);
    let retry = [sub(1, 0, batch("a", &[5])), sub(1, 1, batch("a", &[6]))];
    assert_eq!(fixture.store(&retry), [SubBatchOutcome::Known { first: Offset(0) }, stored(0, 1)]);
    for encode in [Command::encode_batch, Command::encode_partial_batch] {
        assert_eq!(Command::wal_version(&encode(&[sub(1, 0, Bytes::new())])), 6);
    }
}

#[test]
fn a_claim_for_a_key_with_stored_records_leaves_the_request_in_the_shard() {
    let mut fixture = TestShard::new();
    assert_eq!(fixture.store(&[sub(1, 0, batch("a", &[5]))]), [stored(0, 1)]);
    assert_eq!(fixture.claim(1, 2), SubBatchOutcome::Known { first: Offset(0) });
    assert_eq!(fixture.store(&[sub(1, 1, batch("a", &[6]))]), [stored(1, 1)]);
}

#[test]
fn the_first_claim_fixes_the_family_size_and_keeps_undivided_batches_out() {
    let (mut fixture, claimed) = (TestShard::new(), SubBatchOutcome::Claimed { size: 2 });
    assert_eq!([fixture.claim(1, 2), fixture.claim(1, 3)], [claimed; 2]);
    assert_eq!(fixture.store(&[sub(1, 0, batch("a", &[5])), sub(1, 1, batch("a", &[6]))]), [claimed; 2]);
    assert_eq!(fixture.shard.next_offset(), Offset(0));
    fixture.now += OPTIONS.key_ttl + 1;
    assert_eq!(fixture.claim(1, 3), SubBatchOutcome::Claimed { size: 3 }, "a claim expires like any key");
}

#[test]
fn a_claim_with_an_impossible_size_is_malformed() {
    let mut fixture = TestShard::new();
    assert_eq!([0, 1, u32::MAX].map(|size| fixture.claim(1, size)), [SubBatchOutcome::Malformed; 3]);
    assert_eq!(fixture.shard.keys(), 0);
}

#[test]
fn a_shard_that_gets_only_claims_is_due_for_a_seal() {
    let mut fixture = TestShard::new();
    let claims = Command::encode_claims(&vec![SubBatch::claim(IdempotencyKey(1), 2); 1_024]);
    for _ in 0..millpond_base::limits::CLAIMS_PER_SEAL_MAX / 1_024 {
        assert!(!fixture.shard.has_too_many_claims());
        fixture.apply(claims.clone());
    }
    assert!(fixture.shard.has_too_many_claims());
    fixture.seal();
    assert!(!fixture.shard.has_too_many_claims());
}

fn blocks(job: &SealJob) -> Vec<SealedBlock> {
    let mut blocks = Vec::new();
    let write = |block| {
        blocks.push(block);
        Ok::<(), ShardError>(())
    };
    job.encode(BlockFormat::NEWEST, write).unwrap();
    blocks
}

#[test]
fn offsets_are_contiguous_over_batches() {
    let mut fixture = TestShard::new();
    let outcomes = fixture.store(&[sub(1, 0, batch("a", &[5, 6])), sub(2, 0, batch("b", &[1]))]);
    assert_eq!(outcomes, [stored(0, 2), stored(2, 1)]);
    assert_eq!(fixture.store(&[sub(3, 0, batch("a", &[2]))]), [stored(3, 1)]);
    assert_eq!(fixture.shard.next_offset(), Offset(4));
    let bases: Vec<Offset> = fixture.shard.view().iter().map(|batch| batch.base()).collect();
    assert_eq!(bases, [Offset(0), Offset(2), Offset(3)]);
}

#[test]
fn raw_bytes_of_a_payload_match_what_it_adds_to_the_head() {
    let mut fixture = TestShard::new();
    let subs = [sub(1, 0, batch("a", &[5, 6])), sub(2, 0, batch("b", &[1]))];
    let payload = Command::encode_batch(&subs);
    fixture.store(&subs);
    assert_eq!(Command::raw_bytes(&payload), fixture.shard.head().raw);
    assert!(fixture.shard.head().raw > 0);
    for other in [Bytes::new(), payload.slice(..40), Command::encode_seal(RaftIndex(1))] {
        assert_eq!(Command::raw_bytes(&other), 0);
    }
}

#[test]
fn a_duplicate_part_is_skipped_and_returns_its_original_offset() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5, 6])), sub(1, 1, batch("a", &[7]))]);
    let again =
        fixture.store(&[sub(1, 0, batch("a", &[5, 6])), sub(1, 1, batch("a", &[7])), sub(1, 2, batch("a", &[8]))]);
    assert_eq!(
        again,
        [SubBatchOutcome::Known { first: Offset(0) }, SubBatchOutcome::Known { first: Offset(2) }, stored(3, 1)]
    );
}

#[test]
fn reusing_a_key_with_a_different_body_is_a_conflict_in_any_part() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5]))]);
    for part in [0, 1] {
        let other = SubBatch { body: 8, ..sub(1, part, batch("a", &[6])) };
        assert_eq!(fixture.store(&[other]), [SubBatchOutcome::Conflict]);
    }
}

#[test]
fn a_part_without_its_predecessor_is_a_gap() {
    let mut fixture = TestShard::new();
    assert_eq!(fixture.store(&[sub(1, 1, batch("a", &[5]))]), [SubBatchOutcome::Gap]);
    assert_eq!(fixture.shard.next_offset(), Offset(0));
}

#[test]
fn keys_are_evicted_oldest_first_and_expire_by_shard_time() {
    let mut fixture = TestShard::new();
    for key in 0..7 {
        fixture.store(&[sub(key, 0, batch("a", &[5]))]);
    }
    assert_eq!(fixture.shard.keys(), 6);
    assert_eq!(fixture.store(&[sub(1, 0, batch("a", &[5]))]), [SubBatchOutcome::Known { first: Offset(1) }]);
    assert_eq!(fixture.store(&[sub(0, 0, batch("a", &[5]))]), [stored(7, 1)]);
    fixture.now += 1_001;
    assert_eq!(fixture.store(&[sub(0, 0, batch("a", &[5]))]), [stored(8, 1)]);
    assert_eq!(fixture.shard.keys(), 1);
}

#[test]
fn batches_of_one_stream_share_its_labels() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5]))]);
    fixture.store(&[sub(2, 0, batch("a", &[5]))]);
    let view = fixture.shard.view();
    let names: Vec<*const str> =
        view.iter().map(|batch| batch.streams()[0].labels.get("app").map(std::ptr::from_ref).unwrap()).collect();
    assert!(std::ptr::eq(names[0], names[1]));
}

#[test]
fn shard_time_never_decreases() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5]))]);
    fixture.now -= 5_000;
    fixture.store(&[sub(2, 0, batch("a", &[5]))]);
    assert_eq!(fixture.shard.shard_time(), 10_000);
}

/// Encodes a job and returns the segment's metadata and blocks.
fn segment(job: &SealJob) -> (SegmentMeta, Vec<SealedBlock>) {
    segment_in(BlockFormat::NEWEST, job)
}

fn segment_in(format: BlockFormat, job: &SealJob) -> (SegmentMeta, Vec<SealedBlock>) {
    let mut blocks = Vec::new();
    let write = |block| {
        blocks.push(block);
        Ok::<(), ShardError>(())
    };
    let VerifiedSegmentSummary { digest, summary } = job.encode(format, write).unwrap().unwrap();
    let meta = SegmentMeta {
        from: Offset(summary.first_offset),
        to: Offset(summary.last_offset),
        bytes: 0,
        hash: 0,
        digest,
        min_timestamp: summary.min_timestamp,
        max_timestamp: summary.max_timestamp,
        raw_bytes: summary.raw_bytes,
    };
    (meta, blocks)
}

fn compacted(segments: &[(SegmentMeta, Vec<SealedBlock>)]) -> Result<(VerifiedSegmentSummary, Vec<Bytes>), ShardError> {
    compacted_in(BlockFormat::NEWEST, segments)
}

fn compacted_in(
    format: BlockFormat,
    segments: &[(SegmentMeta, Vec<SealedBlock>)],
) -> Result<(VerifiedSegmentSummary, Vec<Bytes>), ShardError> {
    let mut blocks = Vec::new();
    let numbered: Vec<_> = segments.iter().map(|(meta, blocks)| (*meta, blocks.len())).collect();
    let read = |segment: usize, block: usize| Ok(segments[segment].1[block].bytes.clone());
    let proof = compact(ShardId(3), format, &numbered, read, |block: SealedBlock| {
        blocks.push(block.bytes);
        Ok::<(), ShardError>(())
    })?;
    Ok((proof, blocks))
}

/// The offset of the format version in a block's header.
const FORMAT_AT: usize = 4;

#[test]
fn a_seal_writes_block_format_four_only_from_cluster_version_five_and_the_digest_is_the_same() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5, 6]))]);
    let job = fixture.seal();
    for (version, format) in [(1, 3), (2, 3), (3, 3), (4, 3), (5, 4)] {
        let (meta, blocks) = segment_in(block_format(ClusterVersion(version)), &job);
        assert_eq!((blocks[0].bytes[FORMAT_AT], Ok(meta.digest)), (format, job.digest()), "cluster version {version}");
        // A follower accepts the leader's blocks whichever format it would have chosen itself.
        super::verify_fetched(ShardId(3), meta.offsets(), meta.digest, vec![blocks[0].bytes.clone()]).unwrap();
    }
    assert_eq!(block_format(ClusterVersion::NEWEST), BlockFormat::NEWEST);
}

#[test]
fn a_compaction_writes_the_requested_format_whatever_the_formats_of_its_inputs() {
    use BlockFormat::{V3, V4};
    for inputs in [[V3, V3], [V3, V4], [V4, V4]] {
        let mut fixture = TestShard::new();
        let mut segments = Vec::new();
        // The inputs share no stream, so their blocks could be copied without a merge.
        for (key, (stream, format)) in (0..).zip(["a", "b"].into_iter().zip(inputs)) {
            fixture.store(&[sub(key, 0, batch(stream, &[5, 6]))]);
            segments.push(segment_in(format, &fixture.seal()));
        }
        for output in [V3, V4] {
            let (proof, blocks) = compacted_in(output, &segments).unwrap();
            let formats: Vec<u8> = blocks.iter().map(|block| block[FORMAT_AT]).collect();
            assert_eq!((proof.summary.rows, formats), (4, vec![output as u8]), "{inputs:?}");
        }
    }
}

#[test]
fn a_compaction_with_a_missing_or_duplicate_record_fails_verification() {
    let mut fixture = TestShard::new();
    let mut segments = Vec::new();
    for key in 0..3 {
        fixture.store(&[sub(key, 0, batch("a", &[5, 6]))]);
        segments.push(segment(&fixture.seal()));
    }
    let (proof, _) = compacted(&segments).unwrap();
    assert_eq!(
        (proof.summary.rows, Some(proof.digest)),
        (6, SegmentMeta::joined(segments.iter().map(|s| &s.0)).map(|m| m.digest))
    );
    for with in [Vec::new(), segments[0].1.clone()] {
        let mut other = segments.clone();
        other[1].1 = with;
        assert!(matches!(compacted(&other), Err(ShardError::VerificationFailed { .. })));
    }
}

#[test]
fn a_compaction_range_with_dropped_or_unsealed_records_is_skipped() {
    let mut fixture = TestShard::new();
    for key in 0..3 {
        fixture.store(&[sub(key, 0, batch("a", &[5]))]);
        fixture.seal();
    }
    let merge = |fixture: &mut TestShard, from, to| {
        let applied = fixture.apply(Command::encode_compacting_seal(RaftIndex(0), Some((Offset(from), Offset(to)))));
        let ShardApplyResult::Seal(job) = applied else { panic!("{applied:?}") };
        job.compaction()
    };
    assert_eq!(merge(&mut fixture, 0, 2), Some((Offset(0), Offset(2))));
    assert_eq!(merge(&mut fixture, 0, 3), None);
    fixture.apply(Command::encode_drop(Offset(1)));
    assert_eq!(merge(&mut fixture, 0, 2), None);
    assert_eq!(merge(&mut fixture, 1, 2), Some((Offset(1), Offset(2))));
}

#[test]
fn a_tenant_at_its_stream_limit_is_refused_until_streams_are_idle() {
    let mut fixture = TestShard::new();
    for (key, stream) in (0..).zip(["a", "b", "c"]) {
        fixture.store(&[sub(key, 0, batch(stream, &[5]))]);
    }
    assert_eq!(fixture.store(&[sub(9, 0, batch("d", &[5]))]), [SubBatchOutcome::TooManyStreams]);
    fixture.now += 501;
    assert_eq!(fixture.store(&[sub(9, 0, batch("d", &[5]))]), [stored(3, 1)]);
}

#[test]
fn a_malformed_entry_changes_only_the_applied_index() {
    let mut fixture = TestShard::new();
    assert!(matches!(fixture.apply(Bytes::from_static(&[9; 40])), ShardApplyResult::Malformed));
    assert_eq!(fixture.store(&[sub(1, 0, Bytes::from_static(b"no batch"))]), [SubBatchOutcome::Malformed]);
    assert!(matches!(fixture.apply(Bytes::new()), ShardApplyResult::Nothing));
    assert_eq!(
        (fixture.shard.applied(), fixture.shard.next_offset(), fixture.shard.keys()),
        (RaftIndex(3), Offset(0), 0)
    );
}

/// Returns a command with any tag, an empty body and a valid checksum.
fn tagged(tag: u8) -> Bytes {
    let start = [0xB1, tag, 0, 0];
    [&start[..], &crc32c::crc32c(&start).to_le_bytes(), &[0; 8]].concat().into()
}

#[test]
fn an_unknown_command_tag_is_fatal_and_changes_nothing() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5]))]);
    for tag in [0, 100, 255] {
        let payload = Command::stamp(tagged(tag), 99_999);
        let error = fixture.shard.apply(RaftIndex(2), Term(2), &payload).unwrap_err();
        assert_eq!((&error, error.class()), (&ShardError::UnknownCommand { tag }, ErrorClass::Fatal));
        let message = error.to_string();
        assert!(message.contains(&format!("tag {tag},")) && message.contains("upgrade this node"), "{message}");
        assert_eq!((Command::check_tag(&payload), Command::decode(&payload)), (Err(error.clone()), Err(error)));
        let shard = &fixture.shard;
        assert_eq!((shard.applied(), shard.applied_term()), (RaftIndex(1), Term(1)));
        assert_eq!((shard.shard_time(), shard.keys()), (10_000, 1));
    }
}

#[test]
fn a_malformed_known_command_or_a_bad_checksum_is_refused_without_stopping() {
    let mut corrupt = tagged(100).to_vec();
    corrupt[4] ^= 1;
    let mut fixture = TestShard::new();
    for payload in (1..=7).map(tagged).chain([corrupt.into()]) {
        assert_eq!(Command::check_tag(&payload), Ok(()));
        assert!(matches!(fixture.apply(payload), ShardApplyResult::Malformed));
    }
    assert_eq!(fixture.shard.applied(), RaftIndex(8));
}

#[test]
fn applying_an_entry_twice_is_an_error() {
    let mut fixture = TestShard::new();
    fixture.apply(Bytes::new());
    let error = fixture.shard.apply(RaftIndex(1), Term(1), &Bytes::new()).unwrap_err();
    assert!(matches!(error, ShardError::OutOfOrder { .. }));
}

#[test]
fn a_seal_cuts_at_its_entry_and_a_registered_segment_leaves_the_head() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("b", &[5, 3])), sub(2, 0, batch("a", &[4]))]);
    let before = fixture.shard.view();
    let job = fixture.seal();
    fixture.store(&[sub(3, 0, batch("a", &[1]))]);
    assert_eq!(job.offsets(), Some((Offset(0), Offset(2))));
    assert_eq!((before.len(), fixture.shard.view().len()), (2, 3));
    fixture.shard.release_sealed(job.position().index);
    let left: Vec<Offset> = fixture.shard.view().iter().map(|batch| batch.base()).collect();
    assert_eq!(left, [Offset(3)]);
    assert_eq!(fixture.shard.head(), fixture.shard.unsealed());
    assert_eq!(fixture.shard.unsealed_since(), Some(10_000));

    let blocks = blocks(&job);
    let rows = SealedBlockReader::open(blocks[0].bytes.clone()).unwrap().rows(ColumnProjection::ALL).unwrap();
    let order: Vec<(i64, u64)> = (0..3).map(|row| (rows.timestamp(row), rows.offset(row))).collect();
    assert_eq!(order, [(4, 2), (3, 1), (5, 0)]);
}

#[test]
fn restored_streams_are_not_refused_and_do_not_count_as_active() {
    let mut fixture = TestShard::new();
    for (key, stream) in (0..).zip(["a", "b", "c", "d", "e"]) {
        let restored = SubBatch { restored: true, ..sub(key, 0, batch(stream, &[5])) };
        assert_eq!(fixture.store(std::slice::from_ref(&restored)), [stored(u64::try_from(key).unwrap(), 1)]);
        assert_eq!(fixture.store(&[restored]), [SubBatchOutcome::Known { first: Offset(u64::try_from(key).unwrap()) }]);
    }
    for (key, stream) in (10..).zip(["x", "y", "z"]) {
        assert!(matches!(fixture.store(&[sub(key, 0, batch(stream, &[5]))])[..], [SubBatchOutcome::Stored { .. }]));
    }
    assert_eq!(fixture.store(&[sub(20, 0, batch("a", &[5]))]), [SubBatchOutcome::TooManyStreams]);
}

#[test]
fn a_seal_command_carries_its_hold_index_and_compaction_range() {
    let payload = Command::stamp(Command::encode_seal(RaftIndex(12)), 5);
    assert_eq!(Command::decode(&payload), Ok(Command::Seal { stamp: 5, hold: RaftIndex(12), compaction: None }));
    let compaction = Some((Offset(3), Offset(9)));
    let payload = Command::stamp(Command::encode_compacting_seal(RaftIndex(12), compaction), 5);
    assert_eq!(Command::decode(&payload), Ok(Command::Seal { stamp: 5, hold: RaftIndex(12), compaction }));
    let backwards = Command::encode_compacting_seal(RaftIndex(12), Some((Offset(9), Offset(3))));
    assert!(Command::decode(&backwards).is_err());
    let mut shard = Shard::new(ShardId(3), OPTIONS);
    let applied = shard.apply(RaftIndex(20), Term(1), &payload).unwrap();
    assert!(matches!(applied, ShardApplyResult::Seal(job) if job.hold() == RaftIndex(12)));
}

#[test]
fn a_refusal_keeps_its_encoding() {
    let subs = vec![SubBatch { body: 3, ..sub(7, 2, Bytes::new()) }];
    let payload = Command::stamp(Command::encode_refusals(&subs), 5);
    assert_eq!(Command::decode(&payload), Ok(Command::Refuse { stamp: 5, subs }));
    let golden = "b10f0000 a4649750 0500000000000000 01000000 07000000000000000000000000000000 \
                  0300000000000000 02000000 00000000"
        .replace(' ', "");
    assert_eq!(payload.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
}

#[test]
fn an_admission_keeps_its_encoding() {
    let subs = vec![SubBatch { streams_max: Some(2), body: 3, ..sub(7, 0, Bytes::from_static(b"streams")) }];
    let payload = Command::stamp(Command::encode_admissions(&subs), 5);
    assert_eq!(Command::decode(&payload), Ok(Command::Admit { stamp: 5, subs }));
    let golden = "b10e0000 3c2bd001 0500000000000000 01000000 07000000000000000000000000000000 \
                  0300000000000000 00000000 07000000 03000000 73747265616d73"
        .replace(' ', "");
    assert_eq!(payload.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
}

#[test]
fn a_drop_removes_only_sealed_records_and_is_never_undone() {
    let payload = Command::stamp(Command::encode_drop(Offset(12)), 5);
    assert_eq!(Command::decode(&payload), Ok(Command::Drop { stamp: 5, below: Offset(12) }));
    let golden = "b1030000 c5217d27 0500000000000000 0c00000000000000".replace(' ', "");
    assert_eq!(payload.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5, 6, 7]))]);
    let drop_below = |fixture: &mut TestShard, below| {
        assert!(matches!(fixture.apply(Command::encode_drop(Offset(below))), ShardApplyResult::Dropped));
        fixture.shard.first_offset()
    };
    assert_eq!(drop_below(&mut fixture, 3), Offset(0), "the records are not sealed yet");
    let first = fixture.seal();
    assert_eq!(drop_below(&mut fixture, 3), Offset(3), "the segment does not have to be registered");
    assert_eq!(drop_below(&mut fixture, 1), Offset(3));
    fixture.store(&[sub(2, 0, batch("a", &[8]))]);
    assert_eq!(drop_below(&mut fixture, 4), Offset(3));
    let meta = |from, to| SegmentMeta {
        from: Offset(from),
        to: Offset(to),
        bytes: 9,
        hash: 1,
        digest: 1,
        min_timestamp: 0,
        max_timestamp: 0,
        raw_bytes: 1,
    };
    let segments = vec![meta(0, 2), meta(3, 3)];
    assert_eq!(first.snapshot(segments[..1].to_vec()).segments, segments[..1], "dropped after the cut");
    let snapshot = fixture.seal().snapshot(segments.clone());
    assert_eq!((snapshot.first_offset, &snapshot.segments[..]), (Offset(3), &segments[1..]));
    assert_eq!(Shard::restore(&snapshot, OPTIONS).unwrap().first_offset(), Offset(3));
}

#[test]
fn an_empty_seal_has_a_snapshot_but_no_blocks() {
    let mut fixture = TestShard::new();
    let job = fixture.seal();
    assert_eq!((job.offsets(), blocks(&job).len()), (None, 0));
    assert_eq!(job.snapshot(Vec::new()).position.index, RaftIndex(1));
}

#[test]
fn a_restored_shard_keeps_its_keys_streams_and_next_offset() {
    let mut fixture = TestShard::new();
    for key in 0..8 {
        fixture.store(&[sub(key, 0, batch(["a", "b", "c"][key as usize % 3], &[5]))]);
    }
    let snapshot = fixture.seal().snapshot(Vec::new());
    fixture.shard = Shard::restore(&snapshot, OPTIONS).unwrap();
    assert_eq!(fixture.store(&[sub(7, 0, batch("a", &[5]))]), [SubBatchOutcome::Known { first: Offset(7) }]);
    assert_eq!(fixture.store(&[sub(9, 0, batch("d", &[5]))]), [SubBatchOutcome::TooManyStreams]);
    assert_eq!(fixture.store(&[sub(9, 0, batch("c", &[5]))]), [stored(8, 1)]);
}

#[test]
fn sealing_in_several_passes_gives_the_same_records_in_the_same_order() {
    let mut fixture = TestShard::new();
    for key in 0_i64..30 {
        let times = [key * 7 % 11, key, -3];
        fixture.store(&[sub(
            key.unsigned_abs().into(),
            0,
            batch(["c", "a", "b"][key.unsigned_abs() as usize % 3], &times),
        )]);
    }
    let job = fixture.seal();
    let seal = |set_bytes| {
        let mut records = Vec::new();
        let write = |block: SealedBlock| {
            let rows = SealedBlockReader::open(block.bytes).unwrap().rows(ColumnProjection::ALL).unwrap();
            let record =
                |row| (rows.stream(row).clone(), rows.timestamp(row), rows.offset(row), rows.line(row).to_owned());
            records.extend((0..rows.len()).map(record));
            Ok::<(), ShardError>(())
        };
        let proof = job.encode_in_sets(BlockFormat::NEWEST, set_bytes, write).unwrap();
        (proof, records)
    };
    let whole = seal(u64::MAX);
    assert!(whole.1.is_sorted());
    for set_bytes in [1, 50, 400] {
        assert_eq!(seal(set_bytes), whole);
    }
}

#[test]
fn a_snapshot_with_impossible_offsets_is_an_error() {
    for (first, next) in [(5, 4), (0, u64::MAX)] {
        let mut snapshot = TestShard::new().seal().snapshot(Vec::new());
        (snapshot.first_offset, snapshot.next_offset) = (Offset(first), Offset(next));
        assert_eq!(Shard::restore(&snapshot, OPTIONS).unwrap_err(), ShardError::Snapshot { part: "offsets" });
    }
}

#[test]
fn fetched_blocks_with_other_offsets_are_an_error() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[5, 6]))]);
    let (meta, blocks) = segment(&fixture.seal());
    let verify = |from, to| {
        let blocks = blocks.iter().map(|block| block.bytes.clone()).collect();
        super::verify_fetched(ShardId(3), (Offset(from), Offset(to)), meta.digest, blocks)
    };
    assert!(verify(0, 1).is_ok());
    assert!(matches!(verify(1, 2), Err(ShardError::Unreadable { .. })));
}

#[test]
fn a_failed_write_aborts_the_seal() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[1]))]);
    let failed = fixture.seal().encode(BlockFormat::NEWEST, |_| Err(ShardError::Malformed { part: "full disk" }));
    assert_eq!(failed, Err(ShardError::Malformed { part: "full disk" }));
}

#[test]
fn a_stream_limit_round_trips_even_if_it_is_zero() {
    let sub = |streams_max| SubBatch { streams_max, ..sub(1, 0, Bytes::from_static(b"batch")) };
    let subs = vec![sub(Some(0)), sub(None), sub(Some(7))];
    let decoded = Command::decode(&Command::encode_partial_batch(&subs)).unwrap();
    assert_eq!(decoded, Command::Batch { stamp: 0, subs, allow_partial: true, allow_empty: false });
}

fn wide_options() -> ShardOptions {
    ShardOptions { keys: 10_000, key_ttl: 20, ..ShardOptions::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_command_decodes_to_what_was_encoded(
        subs in prop::collection::vec(
            (any::<u128>(), any::<u64>(), 0..1_u32 << 31, any::<bool>(), prop::collection::vec(any::<u8>(), 0..40)), 1..6,
        ),
        stamp in any::<u64>(),
        bit in any::<prop::sample::Index>(),
    ) {
        let subs: Vec<SubBatch> = subs
            .into_iter()
            .map(|(key, body, part, restored, batch)| {
                SubBatch { key: IdempotencyKey(key), body, part, restored, streams_max: None, batch: batch.into(), sequence: None }
            })
            .collect();
        let drops = stamp % 3 == 0;
        let below = Offset(stamp.rotate_left(7));
        let payload = if drops { Command::encode_drop(below) } else { Command::encode_batch(&subs) };
        let payload = Command::stamp(payload, stamp);
        let command = if drops { Command::Drop { stamp, below } } else { Command::Batch { stamp, allow_empty: subs.iter().any(|sub| sub.batch.is_empty()), subs, allow_partial: false } };
        prop_assert_eq!(Command::decode(&payload).unwrap(), command);
        let mut damaged = payload.to_vec();
        let bit = bit.index(damaged.len() * 8);
        damaged[bit / 8] ^= 1 << (bit % 8);
        let stamp_changed = (8..16).contains(&(bit / 8));
        prop_assert_eq!(Command::decode(&damaged.into()).is_ok(), stamp_changed);
    }

    /// Includes late records, equal timestamps, and streams that appear in only some segments.
    #[test]
    fn compaction_writes_the_same_blocks_as_one_seal_of_all_records(
        batches in prop::collection::vec((0_usize..4, prop::collection::vec(-9_i64..9, 1..6), 0_u8..3), 1..24),
    ) {
        let mut whole = TestShard { shard: Shard::new(ShardId(3), wide_options()), index: 0, now: 0 };
        let mut parts = TestShard { shard: Shard::new(ShardId(3), wide_options()), index: 0, now: 0 };
        let mut segments = Vec::new();
        for (key, (stream, times, seal)) in (0..).zip(&batches) {
            let sub = [sub(key, 0, batch(["a", "b", "c", "d"][*stream], times))];
            whole.store(&sub);
            parts.store(&sub);
            if *seal == 0 || key + 1 == batches.len() as u128 {
                segments.push(segment(&parts.seal()));
            }
        }
        let (meta, blocks) = segment(&whole.seal());
        let (proof, found) = compacted(&segments).unwrap();
        prop_assert_eq!(proof.digest, meta.digest);
        prop_assert_eq!(found, blocks.into_iter().map(|block| block.bytes).collect::<Vec<_>>());
        prop_assert_eq!(SegmentMeta::joined(segments.iter().map(|(meta, _)| meta)), Some(meta));
    }

    #[test]
    fn arbitrary_bytes_do_not_decode_as_a_command(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        prop_assert!(Command::decode(&bytes.into()).is_err());
    }

    /// The state is the same whether a replica applied every entry or restored snapshots along the way.
    #[test]
    fn replicas_that_apply_the_same_entries_have_the_same_state(
        steps in prop::collection::vec((0_u128..40, 0_u32..3, 0_usize..4, prop::collection::vec(any::<i64>(), 1..5), 0_u64..6, 0_u8..9), 1..60),
    ) {
        let mut all = TestShard { shard: Shard::new(ShardId(3), wide_options()), index: 0, now: 0 };
        let mut restored = Shard::new(ShardId(3), wide_options());
        for (key, part, stream, times, wait, seal) in steps {
            all.now += wait;
            let payload = match seal {
                0 => Command::encode_seal(RaftIndex(0)),
                8 => Command::encode_drop(Offset(key.try_into().unwrap())),
                _ => Command::encode_batch(&[sub(key, part, batch(["a", "b", "c", "d"][stream], &times))]),
            };
            let payload = Command::stamp(payload, all.now);
            let other = restored.apply(RaftIndex(all.index + 1), Term(1), &payload).unwrap();
            match (all.apply(payload), other) {
                (ShardApplyResult::Batch(a), ShardApplyResult::Batch(b)) => prop_assert_eq!(a, b),
                (ShardApplyResult::Dropped, ShardApplyResult::Dropped) => {
                    prop_assert_eq!(all.shard.first_offset(), restored.first_offset());
                }
                (ShardApplyResult::Seal(a), ShardApplyResult::Seal(b)) => {
                    let snapshot = a.snapshot(Vec::new());
                    prop_assert_eq!(&snapshot, &b.snapshot(Vec::new()));
                    let proof = a.encode(BlockFormat::NEWEST, |_| Ok::<(), ShardError>(())).unwrap();
                    prop_assert_eq!(proof.map_or(0, |proof| proof.digest), b.digest().unwrap());
                    restored = Shard::restore(&snapshot, wide_options()).unwrap();
                }
                (a, b) => prop_assert!(false, "{a:?} is not {b:?}"),
            }
        }
        prop_assert_eq!(all.shard.next_offset(), restored.next_offset());
        prop_assert_eq!(all.shard.first_offset(), restored.first_offset());
    }
}

/// Returns the offset, timestamp and line of every record in the head, in order.
fn head_records(shard: &Shard) -> Vec<(u64, i64, String)> {
    let rows = shard.view().iter().map(|batch| batch.rows(ColumnProjection::ALL).unwrap()).collect::<Vec<_>>();
    let record = |rows: &millpond_block::rows::DecodedRows, row| {
        (rows.offset(row), rows.timestamp(row), rows.line(row).to_owned())
    };
    rows.iter().flat_map(|rows| (0..rows.len()).map(|row| record(rows, row))).collect()
}

#[test]
fn small_batches_are_joined_and_hold_the_same_records_in_the_same_order() {
    let options = ShardOptions { keys: 99_999, ..ShardOptions::default() };
    let mut fixture = TestShard { shard: Shard::new(ShardId(3), options), index: 0, now: 10_000 };
    let (mut sent, mut before) = (Vec::new(), None);
    for key in 0..9_000_u32 {
        let (time, stream) = (i64::from(key * 7_919 % 10_007), format!("s{}", key % 3));
        fixture.store(&[sub(key.into(), 0, batch(&stream, &[time]))]);
        sent.push((u64::from(key), time, format!("line at {time} of {stream}")));
        if key == 50 {
            before = Some(fixture.shard.view());
        }
    }
    assert_eq!(before.map(|view| view.len()), Some(51), "an existing view is unchanged");
    assert_eq!(head_records(&fixture.shard), sent);
    let (taken, batches) = (fixture.shard.head(), fixture.shard.view().len());
    assert!(batches < 200 && taken.memory < 9_000 * 60, "{batches} batches take {taken:?}");
    assert!(fixture.shard.evictable_through() > RaftIndex(8_900));
    let job = fixture.seal();
    let proof = job.encode(BlockFormat::NEWEST, |_| Ok::<_, ShardError>(())).unwrap().unwrap();
    assert_eq!((proof.summary.rows, fixture.shard.unsealed()), (9_000, HeadSize::default()));
    fixture.shard.release_sealed(job.position().index);
    assert_eq!(fixture.shard.head(), HeadSize::default());
}

#[test]
fn well_compressed_batches_of_many_records_are_not_joined() {
    let options = ShardOptions { keys: 99_999, ..ShardOptions::default() };
    let mut fixture = TestShard { shard: Shard::new(ShardId(3), options), index: 0, now: 10_000 };
    let alike = batch("a", &[7; 800]);
    assert!(alike.len() < 2_000, "{} bytes", alike.len());
    for key in 0..300 {
        fixture.store(&[sub(key, 0, alike.clone())]);
    }
    assert_eq!((fixture.shard.view().len(), head_records(&fixture.shard).len()), (300, 240_000));
}

#[test]
fn batches_are_not_joined_across_a_seal() {
    let options = ShardOptions { keys: 99_999, ..ShardOptions::default() };
    let mut fixture = TestShard { shard: Shard::new(ShardId(3), options), index: 0, now: 10_000 };
    let mut jobs = Vec::new();
    for key in 0..200 {
        fixture.store(&[sub(key, 0, batch("a", &[5]))]);
        if key % 50 == 49 {
            jobs.push(fixture.seal());
        }
    }
    let offsets: Vec<_> = jobs.iter().map(|job| job.offsets().unwrap()).collect();
    assert_eq!(offsets, [(0, 49), (50, 99), (100, 149), (150, 199)].map(|(from, to)| (Offset(from), Offset(to))));
    fixture.shard.release_sealed(jobs[0].position().index);
    assert_eq!(head_records(&fixture.shard).len(), 150);
}

#[test]
fn a_partial_batch_is_stored_without_the_streams_over_the_limit() {
    let mut fixture = TestShard::new();
    fixture.store(&[sub(1, 0, batch("a", &[1])), sub(2, 0, batch("b", &[1]))]);
    let record = |line: &str| Record { timestamp: 5, line: line.into(), metadata: Vec::new() };
    let stream = |name: &str| StreamRecords { labels: Labels::new([("app", name)]), records: vec![record(name); 2] };
    let mixed = BatchEncoder::new().encode("acme", &["x", "a", "y", "b", "z"].map(stream));
    let part = [sub(9, 0, mixed)];
    assert_eq!(fixture.store(&part), [SubBatchOutcome::TooManyStreams], "a plain batch is refused entirely");
    let mut store_in_part = || {
        let ShardApplyResult::Batch(verdicts) = fixture.apply(Command::encode_partial_batch(&part)) else {
            panic!("expected a batch result")
        };
        verdicts[0].outcome
    };
    let SubBatchOutcome::StoredInPart { first, rows, refused } = store_in_part() else {
        panic!("expected a partial store")
    };
    assert_eq!((first, rows, refused.streams, refused.rows), (Offset(2), 6, 2, 4));
    assert_eq!(refused.named[..3], [Some(2), Some(4), None], "only the first new stream is admitted");
    assert_eq!(store_in_part(), SubBatchOutcome::KnownInPart { first: Offset(2) });
    assert_eq!(fixture.store(&part), [SubBatchOutcome::KnownInPart { first: Offset(2) }]);
    let lines: Vec<String> = head_records(&fixture.shard).into_iter().skip(2).map(|(.., line)| line).collect();
    assert_eq!(lines, ["x", "x", "a", "a", "b", "b"]);
}

#[test]
fn an_eviction_command_keeps_only_the_newest_keys() {
    let mut fixture = TestShard::new();
    let sent: Vec<SubBatch> = (0..5).map(|key| sub(key, 0, batch("a", &[1]))).collect();
    fixture.store(&sent);
    assert!(matches!(fixture.apply(Command::encode_evict_keys(2)), ShardApplyResult::Nothing));
    assert_eq!(fixture.shard.keys(), 2);
    let outcomes = fixture.store(&[sent[4].clone(), sent[0].clone()]);
    assert_eq!(outcomes, [SubBatchOutcome::Known { first: Offset(4) }, stored(5, 1)]);
}

#[test]
fn only_commands_unknown_to_older_builds_need_a_newer_wal_version() {
    let parts = [sub(1, 0, batch("a", &[1]))];
    let old = [
        Command::encode_batch(&parts),
        Command::encode_seal(RaftIndex(0)),
        Command::encode_drop(Offset(1)),
        Bytes::new(),
    ];
    let new = [Command::encode_partial_batch(&parts), Command::encode_evict_keys(1)];
    assert!(old.iter().all(|payload| Command::wal_version(payload) == 0));
    assert!(new.iter().all(|payload| Command::wal_version(payload) == 3));
}

/// Returns a batch with one record in each of `count` streams.
fn many_streams(count: usize) -> Bytes {
    let stream = |number: usize| StreamRecords {
        labels: Labels::new([("pod", number.to_string())]),
        records: vec![Record { timestamp: 1, line: "a".into(), metadata: Vec::new() }],
    };
    BatchEncoder::new().encode("acme", &(0..count).map(stream).collect::<Vec<_>>())
}

/// Applies a command to a shard that has the default options and one stream, and returns the number of its records that were stored.
fn stored_by_default_shard(payload: &Bytes) -> u64 {
    let mut shard = Shard::new(ShardId(3), ShardOptions::default());
    shard.apply(RaftIndex(1), Term(1), &Command::encode_batch(&[sub(9, 0, many_streams(1))])).unwrap();
    shard.apply(RaftIndex(2), Term(1), payload).unwrap();
    shard.next_offset().0 - 1
}

#[test]
fn a_batch_can_raise_the_stream_limit() {
    let raised = SubBatch { streams_max: Some(5_200), ..sub(1, 0, many_streams(5_300)) };
    let payload = Command::encode_partial_batch(&[raised]);
    assert_eq!(stored_by_default_shard(&payload), 5_200);
    assert_eq!(Command::wal_version(&payload), 4, "builds that would cap the limit must not open the WAL");
}

#[test]
fn a_high_stream_limit_in_an_entry_of_an_older_build_stays_capped() {
    let high = SubBatch { streams_max: Some(5_200), ..sub(1, 0, many_streams(5_300)) };
    let mut payload = Command::encode_partial_batch(&[high]).to_vec();
    payload[1] = 6;
    let sum = crc32c::crc32c_append(crc32c::crc32c(&payload[..4]), &payload[16..]);
    payload[4..8].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(stored_by_default_shard(&payload.into()), 5_000);
}

#[test]
fn a_known_producers_batch_is_stored_only_after_the_one_before_it() {
    let mut fixture = TestShard::new();
    let send = |fixture: &mut TestShard, key, requires, reaches| {
        let sequence =
            Some(crate::SubBatchSequence { producer: IdempotencyKey(1 << 100), requires, reaches: Some(reaches) });
        let payload = Command::encode_sequenced_batch(&[SubBatch { sequence, ..sub(key, 0, batch("a", &[5])) }]);
        assert_eq!(Command::wal_version(&payload), 7);
        let ShardApplyResult::Batch(results) = fixture.apply(payload) else { panic!("not a batch") };
        results[0].outcome
    };
    let stored = |first| SubBatchOutcome::Stored { first: Offset(first), rows: 1 };
    assert_eq!(send(&mut fixture, 1, None, 1), stored(0));
    assert_eq!(send(&mut fixture, 3, Some(2), 3), SubBatchOutcome::OutOfOrder);
    assert_eq!(send(&mut fixture, 2, Some(1), 2), stored(1));
    assert_eq!(send(&mut fixture, 2, Some(1), 2), SubBatchOutcome::Known { first: Offset(1) });
    fixture.now += OPTIONS.key_ttl + 1;
    assert_eq!(send(&mut fixture, 3, Some(2), 3), stored(2), "an idle producer is forgotten, and not refused");
    let resumed = millpond_base::limits::RECOVERY_OFFSET_STEP;
    let ShardApplyResult::Seal(job) = fixture.apply(Command::encode_seal(RaftIndex(0))) else { panic!("not a seal") };
    let state = millpond_base::entry::ShardSnapshot {
        first_offset: Offset(resumed),
        next_offset: Offset(resumed),
        ..job.snapshot(Vec::new())
    };
    fixture.shard = Shard::restore(&state, OPTIONS).unwrap();
    assert_eq!(send(&mut fixture, 5, Some(4), 5), stored(resumed), "a recovery may have lost its last batch");
    assert_eq!(send(&mut fixture, 7, Some(6), 7), SubBatchOutcome::OutOfOrder);
}
