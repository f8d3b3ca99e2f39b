//! Runs the real query engine over the generated records, and converts its results to the reference evaluator's types. The shards have
//! in-memory records, segments and out-of-order records, and are queried the same way as by a node.
//!
//! Each segment gets a random block format, as in a cluster that was upgraded.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use millpond_core::block::{BlockFormat, l0};
use millpond_core::id::{IdempotencyKey, RaftIndex, ShardId, Term};
use millpond_core::label::Labels;
use millpond_core::query::ShardView;
use millpond_core::query::ast::LogQlExpr;
use millpond_core::query::error::QueryError;
use millpond_core::query::merge::{APPROXIMATE, MergeLimits, ResultData, ResultMerger, ResultRecord};
use millpond_core::query::partial::PartialResult;
use millpond_core::query::plan::{Query, RangeParameters, ShardRequest, SortDirection};
use millpond_core::query::scan::ShardScan;
use millpond_core::record::{Record as Stored, StreamRecords};
use millpond_core::shard::{Command, SealJob, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatch};
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::segment::{Segment, SegmentWriter};

use super::generate::data::ReferenceRecordBatch;
use super::pipeline::field_label_name;
use super::{LabelMap, Quantiles, QueryTime, ReferenceLogRow, ReferenceRecord, ReferenceResult};
use crate::generator::SimRng;

const TENANT: &str = "t";

/// The shards of generated records that the real query engine runs on.
pub(super) struct EngineShards(Vec<ShardView>);

pub(super) struct EngineAnswer {
    pub(super) result: ReferenceResult,
    pub(super) quantiles: Quantiles,
    /// The memory that the merged results of the last pass took.
    pub(super) bytes: usize,
}

impl EngineShards {
    pub(super) fn new(batches: &[ReferenceRecordBatch], rng: &mut SimRng) -> Result<Self> {
        let disk = LossyDisk::new(1);
        let mut shards: Vec<u32> = batches.iter().map(|batch| batch.shard).collect();
        shards.sort_unstable();
        shards.dedup();
        let view = |shard: u32| view(&disk, ShardId(shard), batches.iter().filter(|batch| batch.shard == shard), rng);
        shards.into_iter().map(view).collect::<Result<_>>().map(Self)
    }

    /// Runs the query's text through the engine. The shards' partial results are merged starting with shard index `first`.
    pub(super) fn answer(
        &self,
        query: &LogQlExpr,
        ask: QueryTime,
        first: usize,
        limits: MergeLimits,
    ) -> Result<Result<EngineAnswer, QueryError>> {
        let text = query.to_string();
        let parsed = match ask {
            QueryTime::Range { start, end, step, limit, forward } => {
                let direction = if forward { SortDirection::Forward } else { SortDirection::Backward };
                let parameters = RangeParameters { start, end, step: Some(step), limit: Some(limit as u64), direction };
                Query::range(&text, parameters)
            }
            QueryTime::Instant(time) => Query::instant(&text, time),
        };
        let parsed = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return Ok(Err(error)),
        };
        let same = match &parsed {
            Query::Logs(logs) => *query == LogQlExpr::Logs(logs.logs.clone()),
            Query::Metric(metric) => *query == LogQlExpr::Metric(metric.expr.clone()),
            Query::Streams(_) | Query::Overview(_) => false,
        };
        ensure!(same, "the printed query parsed as a different query: {parsed:?}");
        Ok(self.run_query(parsed, first, limits))
    }

    /// If the query may be partitioned, its first pass fails, as if a scan had run out of memory.
    fn run_query(&self, query: Query, first: usize, limits: MergeLimits) -> Result<EngineAnswer, QueryError> {
        let mut gather = ResultMerger::with_limits(query, Some(TENANT), limits);
        let mut outcome = if limits.may_partition {
            Err(QueryError::Memory { max: limits.bytes })
        } else {
            self.run_pass(&mut gather, first)
        };
        while gather.end_pass(outcome)? {
            outcome = self.run_pass(&mut gather, first);
        }
        let (bytes, result) = (gather.bytes(), gather.finish()?);
        let quantiles = if result.notices == [APPROXIMATE] { Quantiles::Rounded } else { Quantiles::Exact };
        Ok(EngineAnswer { result: answer(result.data), quantiles, bytes })
    }

    fn run_pass(&self, gather: &mut ResultMerger, first: usize) -> Result<(), QueryError> {
        for (number, request) in gather.requests().into_iter().enumerate() {
            let views = self.0.iter().cycle().skip(first).take(self.0.len());
            for view in views {
                let mut next = Some(request.clone());
                while let Some(request) = next {
                    next = gather.add(number, scan_via_wire(&request, view)?)?;
                }
            }
        }
        Ok(())
    }
}

fn scan_via_wire(request: &ShardRequest, view: &ShardView) -> Result<PartialResult, QueryError> {
    let request = ShardRequest::decode(&request.encode())?;
    let mut scan = ShardScan::new(&request, view)?;
    while scan.step()? {}
    PartialResult::decode(&scan.finish().encode()?)
}

fn view<'a>(
    disk: &LossyDisk,
    id: ShardId,
    batches: impl Iterator<Item = &'a ReferenceRecordBatch>,
    rng: &mut SimRng,
) -> Result<ShardView> {
    let mut shard = Shard::new(id, ShardOptions::default());
    let (mut index, mut segments) = (0, Vec::new());
    let mut encoder = l0::BatchEncoder::new();
    for batch in batches {
        index += 1;
        let streams: Vec<StreamRecords> = batch.records.iter().map(stream).collect();
        let batch_bytes = encoder.encode(TENANT, &streams);
        let sub = SubBatch {
            key: IdempotencyKey(u128::from(index)),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch: batch_bytes,
            sequence: None,
        };
        shard.apply(RaftIndex(index), Term(1), &Command::encode_batch(&[sub])).context("applying a batch")?;
        if batch.seal {
            index += 1;
            let applied =
                shard.apply(RaftIndex(index), Term(1), &Command::encode_seal(RaftIndex(0))).context("sealing")?;
            let ShardApplyResult::Seal(job) = applied else { bail!("a seal command did not produce a seal job") };
            let format = if rng.one_in(3) { BlockFormat::V3 } else { BlockFormat::V4 };
            segments.push(sealed(disk, &job, format)?);
            shard.release_sealed(job.position().index);
        }
    }
    let (first, end) = (shard.first_offset(), shard.next_offset());
    Ok(ShardView {
        fence: Default::default(),
        shard: id,
        first,
        end,
        head: shard.view(),
        segments: segments.into_iter().collect(),
    })
}

fn stream(record: &ReferenceRecord) -> StreamRecords {
    let labels = Labels::new(record.labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let metadata = record.metadata.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into())).collect();
    StreamRecords {
        labels,
        records: vec![Stored { timestamp: record.timestamp, line: record.line.as_str().into(), metadata }],
    }
}

fn sealed(disk: &LossyDisk, job: &SealJob, format: BlockFormat) -> Result<Arc<Segment>> {
    let (from, _) = job.offsets().context("an empty head was sealed")?;
    let mut writer = SegmentWriter::create(disk, job.shard(), from)?;
    let proof = job.encode(format, |block| {
        writer.push(&block.bytes, block.summary, &block.streams).expect("the disk is in memory");
        Ok::<_, ShardError>(())
    });
    let meta = writer.finish(proof?.context("an empty head was sealed")?.digest)?;
    Ok(Arc::new(Segment::open(disk, job.shard(), &meta)?))
}

fn set(labels: &Labels) -> LabelMap {
    labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn answer(outcome: ResultData) -> ReferenceResult {
    match outcome {
        ResultData::Records(records) => ReferenceResult::Rows(records.into_iter().map(row).collect()),
        ResultData::Matrix(_, series) => {
            ReferenceResult::Matrix(series.into_iter().map(|series| (set(&series.labels), series.points)).collect())
        }
        ResultData::Vector(_, values) => {
            ReferenceResult::Vector(values.iter().map(|(labels, value)| (set(labels), *value)).collect())
        }
        ResultData::Scalar(_, number) => ReferenceResult::Scalar(number),
        ResultData::Texts(_) | ResultData::Series(_) | ResultData::Overview(_) => {
            ReferenceResult::Matrix(BTreeMap::new())
        }
    }
}

/// Converts a record to a result row. Metadata becomes labels.
pub(crate) fn row(record: ResultRecord) -> ReferenceLogRow {
    let stream = set(&record.labels);
    let mut labels = stream.clone();
    for (name, value) in record.metadata {
        labels.insert(field_label_name(&stream, &name).into_owned(), value);
    }
    labels.retain(|_, value| !value.is_empty());
    labels.extend(record.parsed.into_iter().filter(|(_, value)| !value.is_empty()));
    // Drop the error details before comparing with the reference evaluator, because their wording is specific to the engine.
    labels.remove("__error_details__");
    (record.timestamp, (record.shard.0, record.offset), labels, record.line)
}
