//! Round-trips real log lines through sealing and compaction.
//!
//! The lines come from an NDJSON file outside this repository, whose optional `service` field names the stream. Each line is stored twice:
//! whole, and as only its `message` field.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::block::BlockFormat;
use millpond_core::block::l0::BatchEncoder;
use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::rows::{ColumnProjection, DecodedRows};
use millpond_core::id::{IdempotencyKey, RaftIndex, ShardId, Term};
use millpond_core::label::Labels;
use millpond_core::record::{Record, StreamRecords};
use millpond_core::shard::{Command, SealJob, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatch};
use millpond_core::storage::disk::Disk;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::segment::{Segment, SegmentWriter};
use serde_json::Value;

/// The environment variable that holds the path of the NDJSON file with real log lines.
const FILE: &str = "MILLPOND_LINES";
const SHARD: ShardId = ShardId(1);
const LINES_PER_BATCH: usize = 500;
const BATCHES_PER_SEGMENT: usize = 9;

/// A service name and a log line.
type ServiceLogLine = (String, String);

fn sealed(disk: &dyn Disk, job: &SealJob) -> Arc<Segment> {
    let mut writer =
        SegmentWriter::create(disk, SHARD, job.offsets().expect("the job has records").0).expect("in memory");
    let proof = job.encode(BlockFormat::NEWEST, |block| {
        writer.push(&block.bytes, block.summary, &block.streams).expect("in memory");
        Ok::<_, ShardError>(())
    });
    let meta =
        writer.finish(proof.expect("the seal is verified").expect("the job has records").digest).expect("in memory");
    Arc::new(Segment::open(disk, SHARD, &meta).expect("the segment was just written"))
}

/// Seals the lines into segments. Each line's offset is its index in `lines`.
fn segments(disk: &dyn Disk, lines: &[ServiceLogLine]) -> Vec<Arc<Segment>> {
    let (mut shard, mut segments, mut index) = (Shard::new(SHARD, ShardOptions::default()), Vec::new(), 0);
    let mut apply = |shard: &mut Shard, payload| {
        index += 1;
        shard.apply(RaftIndex(index), Term(1), &payload).expect("entries are applied in order")
    };
    for (number, batch) in lines.chunks(LINES_PER_BATCH).enumerate() {
        let record = |at: usize, (service, line): &ServiceLogLine| StreamRecords {
            labels: Labels::new([("service", service.as_str())]),
            records: vec![Record {
                timestamp: (number * LINES_PER_BATCH + at) as i64 * 1_000_003,
                line: line.as_str().into(),
                metadata: Vec::new(),
            }],
        };
        let streams: Vec<StreamRecords> = batch.iter().enumerate().map(|(at, line)| record(at, line)).collect();
        let batch = BatchEncoder::new().encode("t", &streams);
        let sub = SubBatch {
            key: IdempotencyKey(number as u128),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch,
            sequence: None,
        };
        apply(&mut shard, Command::encode_batch(&[sub]));
        if (number + 1) % BATCHES_PER_SEGMENT == 0 || (number + 1) * LINES_PER_BATCH >= lines.len() {
            let ShardApplyResult::Seal(job) = apply(&mut shard, Command::encode_seal(RaftIndex(0))) else {
                panic!("expected a seal job")
            };
            segments.push(sealed(disk, &job));
            shard.release_sealed(job.position().index);
        }
    }
    segments
}

/// Asserts that the segments contain exactly `lines`, in offset order.
fn assert_contents(segments: &[Arc<Segment>], lines: &[ServiceLogLine]) {
    let blocks = segments.iter().flat_map(|segment| (0..segment.blocks().len()).map(|block| segment.read(block)));
    let read = |block: Bytes| {
        SealedBlockReader::open(block).and_then(|block| block.rows(ColumnProjection::ALL)).expect("a block decodes")
    };
    let rows: Vec<DecodedRows> = blocks.map(|block| read(block.expect("the block is intact"))).collect();
    let mut found: Vec<(u64, &str, &str)> = Vec::new();
    for rows in &rows {
        found.extend(
            (0..rows.len())
                .map(|row| (rows.offset(row), rows.stream(row).get("service").unwrap_or(""), rows.line(row))),
        );
    }
    found.sort_unstable_by_key(|(offset, ..)| *offset);
    assert_eq!(found.len(), lines.len());
    for ((offset, found), line) in (0..).zip(found).zip(lines) {
        assert_eq!(found, (offset, line.0.as_str(), line.1.as_str()));
    }
}

#[test]
#[ignore = "needs a file of log lines, named by MILLPOND_LINES"]
fn every_line_round_trips_through_sealing_and_compaction() {
    let path = std::env::var_os(FILE).unwrap_or_else(|| panic!("set {FILE} to an NDJSON file of log lines"));
    let text = std::fs::read_to_string(path).unwrap();
    let field =
        |line: &str, name: &str| serde_json::from_str::<Value>(line).ok()?.get(name)?.as_str().map(str::to_owned);
    let whole: Vec<ServiceLogLine> =
        text.lines().map(|line| (field(line, "service").unwrap_or_default(), line.to_owned())).collect();
    let messages: Vec<ServiceLogLine> =
        whole.iter().filter_map(|(service, line)| Some((service.clone(), field(line, "message")?))).collect();
    for lines in [whole, messages].into_iter().filter(|lines| !lines.is_empty()) {
        let disk: Arc<dyn Disk> = Arc::new(LossyDisk::new(1));
        let segments = segments(&*disk, &lines);
        assert_contents(&segments, &lines);
        let merged =
            millpond_actors::shards::state_machine::compact(&disk, SHARD, BlockFormat::NEWEST, &segments).unwrap();
        assert_contents(std::slice::from_ref(&merged), &lines);
        println!("{} lines: {} segments, compacted to {} bytes", lines.len(), segments.len(), merged.meta().bytes);
    }
}
