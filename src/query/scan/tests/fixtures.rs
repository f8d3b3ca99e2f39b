//! Test fixtures: shards with known records in heads and segments, and helpers to query them.

use millpond_block::BlockFormat;

use super::*;

/// A shard snapshot and all of its records in offset order.
#[derive(Debug)]
pub(super) struct ShardFixture {
    pub(super) view: ShardView,
    pub(super) all: Vec<ResultRecord>,
}

#[derive(Clone, Debug)]
pub(super) struct TestRecord {
    pub(super) shard: usize,
    pub(super) stream: usize,
    pub(super) timestamp: i64,
    pub(super) line: String,
    pub(super) level: Option<u8>,
    /// Whether to seal the head after this record's batch.
    pub(super) seal: bool,
}

pub(super) fn stream_labels(stream: usize) -> Labels {
    Labels::new([("app", ["a", "b", "ab"][stream % 3]), ("level", ["", "x"][stream / 3 % 2]), ("__own__", "1")])
}

pub(super) fn fields(sent: &TestRecord) -> Vec<(String, String)> {
    sent.level.map_or(vec![], |level| vec![("level".to_owned(), format!("l{level}")), ("k".to_owned(), "v".to_owned())])
}

pub(super) fn apply(shard: &mut Shard, index: &mut u64, payload: bytes::Bytes) -> ShardApplyResult {
    *index += 1;
    shard.apply(RaftIndex(*index), Term(1), &payload).unwrap()
}

pub(super) fn world(id: u32, batches: &[Vec<TestRecord>]) -> ShardFixture {
    shard_fixture_on(&LossyDisk::new(1), id, batches)
}

pub(super) fn shard_fixture_on(disk: &LossyDisk, id: u32, batches: &[Vec<TestRecord>]) -> ShardFixture {
    let mut shard = Shard::new(ShardId(id), ShardOptions::default());
    let (mut index, mut all, mut segments) = (0, Vec::new(), Vec::new());
    let mut encoder = l0::BatchEncoder::new();
    for batch in batches.iter().filter(|batch| !batch.is_empty()) {
        // Each record gets its own `StreamRecords`, so that offsets follow the order of the records in `batch`.
        let mut streams: Vec<StreamRecords> = Vec::new();
        for sent in batch {
            let labels = stream_labels(sent.stream);
            let metadata = fields(sent);
            all.push(ResultRecord {
                shard: ShardId(id),
                offset: all.len() as u64,
                timestamp: sent.timestamp,
                tenant: "t".into(),
                labels: labels.clone(),
                line: sent.line.clone(),
                metadata: metadata.clone(),
                parsed: Vec::new(),
            });
            let metadata = metadata.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into())).collect();
            let record = Record { timestamp: sent.timestamp, line: sent.line.as_str().into(), metadata };
            streams.push(StreamRecords { labels, records: vec![record] });
        }
        let batch_bytes = encoder.encode("t", &streams);
        let sub = SubBatch {
            key: RequestIdempotencyKey(u128::from(index)),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch: batch_bytes,
            sequence: None,
        };
        let applied = apply(&mut shard, &mut index, Command::encode_batch(&[sub]));
        assert!(matches!(applied, ShardApplyResult::Batch(_)));
        if batch.iter().any(|sent| sent.seal) {
            let ShardApplyResult::Seal(job) = apply(&mut shard, &mut index, Command::encode_seal(RaftIndex(0))) else {
                panic!("expected a seal job")
            };
            segments.push(sealed(disk, &job));
            shard.release_sealed(job.position().index);
        }
    }
    let (first, end) = (shard.first_offset(), shard.next_offset());
    let view = ShardView {
        fence: Default::default(),
        shard: ShardId(id),
        first,
        end,
        head: shard.view(),
        segments: segments.into_iter().collect(),
    };
    ShardFixture { view, all }
}

pub(super) fn sealed(disk: &LossyDisk, job: &SealJob) -> Arc<Segment> {
    sealed_as(BlockFormat::NEWEST, disk, job)
}

pub(super) fn sealed_as(format: BlockFormat, disk: &LossyDisk, job: &SealJob) -> Arc<Segment> {
    let (from, _) = job.offsets().unwrap();
    let mut writer = SegmentWriter::create(disk, job.shard(), from).unwrap();
    let proof = job.encode(format, |block| {
        writer.push(&block.bytes, block.summary, &block.streams).unwrap();
        Ok::<_, ShardError>(())
    });
    let meta = writer.finish(proof.unwrap().unwrap().digest).unwrap();
    Arc::new(Segment::open(disk, job.shard(), &meta).unwrap())
}

/// Runs a scan that pauses before every third record, and round-trips its request and result.
pub(super) fn run_scan(request: &ShardRequest, view: &ShardView) -> PartialResult {
    try_scan(request, view, ScanOptions::default()).unwrap()
}

pub(super) fn try_scan(
    request: &ShardRequest,
    view: &ShardView,
    options: ScanOptions,
) -> Result<PartialResult, QueryError> {
    let request = ShardRequest::decode(&request.encode()).unwrap();
    let mut scan = ShardScan::with_options(&request, view, options)?;
    let asked = std::cell::Cell::new(0);
    let control = || {
        asked.set(asked.get() + 1);
        if asked.get() % 3 == 0 { ScanControl::Pause } else { ScanControl::Continue }
    };
    while scan.step_with(&control)? {}
    PartialResult::decode(&scan.finish().encode().unwrap())
}

pub(super) fn offsets(query: OffsetQuery) -> ShardRequest {
    ShardRequest { tenant: None, want: ShardOperation::Offsets(query), hidden: Vec::new(), tenant_label: false }
}

pub(super) fn run_query(query: Query, worlds: &[ShardFixture], order: &[usize]) -> ResultData {
    run_query_with_hidden(query, worlds, order, Vec::new())
}

pub(super) fn run_query_with_hidden(
    query: Query,
    worlds: &[ShardFixture],
    order: &[usize],
    hidden: Vec<HiddenRecordsFilter>,
) -> ResultData {
    let mut gather = ResultMerger::new(query, "t").with_hidden(hidden);
    for (number, request) in gather.requests().into_iter().enumerate() {
        for world in order {
            let mut next = Some(request.clone());
            while let Some(request) = next {
                next = gather.add(number, run_scan(&request, &worlds[*world].view)).unwrap();
            }
        }
    }
    gather.finish().unwrap().data
}

/// Runs a query on one shard, whose requests `scan` executes.
pub(super) fn run_query_with(query: Query, mut scan: impl FnMut(&ShardRequest) -> PartialResult) -> ResultData {
    let mut gather = ResultMerger::new(query, "t");
    for (number, request) in gather.requests().into_iter().enumerate() {
        let mut next = Some(request);
        while let Some(request) = next {
            next = gather.add(number, scan(&request)).unwrap();
        }
    }
    gather.finish().unwrap().data
}

pub(super) fn sent(line: &'static str) -> impl Strategy<Value = TestRecord> {
    (0_usize..2, 0_usize..6, 0_i64..40, line, prop::option::of(0_u8..3), 0_u8..12).prop_map(
        |(shard, stream, timestamp, line, level, seal)| TestRecord {
            shard,
            stream,
            timestamp,
            line,
            level,
            seal: seal == 0,
        },
    )
}

pub(super) fn worlds() -> impl Strategy<Value = Vec<ShardFixture>> {
    arb_shards_with_lines("[ab ]{0,6}")
}

/// Generates two shards whose lines match the regex `line`.
pub(super) fn arb_shards_with_lines(line: &'static str) -> impl Strategy<Value = Vec<ShardFixture>> {
    prop::collection::vec(prop::collection::vec(sent(line), 1..8), 0..12).prop_map(|batches| {
        let of = |shard: usize| -> Vec<Vec<TestRecord>> {
            batches.iter().map(|batch| batch.iter().filter(|sent| sent.shard == shard).cloned().collect()).collect()
        };
        (0..2).map(|shard| world(shard as u32, &of(shard))).collect()
    })
}

pub(super) fn all(worlds: &[ShardFixture]) -> Vec<ResultRecord> {
    worlds.iter().flat_map(|world| world.all.clone()).collect()
}
