//! Executes a request against a snapshot of one shard: its head and its sealed segments.
//!
//! A step reads one chunk (a head batch or a sealed block) or one index, so the caller can stop between steps. Within a step, the scan can
//! pause before any record that runs through the pipeline, and resume there later.
//!
//! Chunks excluded by time range, tenant, selector, retention or their Bloom filters are never read. From the others, only the required
//! columns are read. Log queries visit chunks in the requested order and end as soon as no remaining chunk can contribute to the result.

mod aggregate;
mod chunk;
mod collect;
mod count;
mod distinct_values;
mod field_scan;
mod list;
mod overview_scan;
mod partition_index;
mod pattern_scan;
mod pending;
mod segment_results;
mod source;
mod splitter;
mod step_counts;
mod stream_filter;
#[cfg(test)]
mod tests;
mod tier;
mod windows;

use std::sync::Arc;

pub use count::group_labels;
pub(super) use list::is_internal_label;

use super::ast::PipelineStage;
use super::deletion::{DeletedRows, DeletionSet};
use super::error::QueryError;
use super::filters::CompiledStreamSelector;
use super::frame_cache::FrameStore;
use super::overview::detected::{DetectedFieldAccumulator, DetectionParsers, FieldsQuery, PartialField};
use super::overview::{OverviewOperation, PartialOverview};
use super::partial::{CountTable, PartialData, PartialRecords, PartialResult, PruningStats, ReadOutcome, ScanStats};
use super::partition::BucketBounds;
use super::pipeline::{LogPipeline, RequiredContent};
use super::plan::{LogQuery, OffsetQuery, ShardOperation, ShardRequest, SortDirection};
use super::result_cache::ResultStore;
use super::split::{OffsetRange, PlannedRange, ReadExtent};
use aggregate::UnwrapAggregator;
use chunk::{OpenChunk, UnreadChunk};
use collect::{CollectOptions, RecordCollector, RecordOrder, SortKey};
use count::WindowCounter;
use field_scan::FieldScanner;
use list::LabelLister;
use millpond_base::deletion::Dialect;
use millpond_base::entry::SegmentMeta;
use millpond_base::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_base::label::Labels;
use millpond_base::limits::{PARTIAL_BYTES, QUERY_BYTES_MAX};
use millpond_block::rows::RecordsSummary;
use millpond_block::selection::RowSelection;
use millpond_shard::{HeadBatch, HeadView};
use millpond_storage::segment_list::SegmentList;
use overview_scan::OverviewScanner;
use pattern_scan::PatternScanner;
use pending::{Pending, PendingQueue, PendingSource};
use segment_results::{SegmentOperator, SegmentResults};
use source::ChunkSource;
use splitter::Splitter;
use stream_filter::StreamFilter;
use tier::TierReads;

/// A read-only view of a shard's head and segments at one point in time, which a query scans.
#[derive(Clone, Debug)]
pub struct ShardView {
    pub shard: ShardId,
    /// The first retained offset. Earlier records are ignored.
    pub first: Offset,
    /// The end offset (exclusive).
    pub end: Offset,
    /// The in-memory records that the replica has applied from the Raft log and that are not in any of `segments`.
    pub head: HeadView,
    /// The bundles in the tier, then the local segments and bundles. The first ones may end before `first`.
    pub segments: SegmentList,
    /// The entry of the metadata group that the reader must have applied, so that it knows which records are deleted.
    pub fence: RaftIndex,
}

impl ShardView {
    /// Returns the batches whose records are in no segment. A batch stays in memory until after the segment that contains it is published,
    /// so it may briefly be in both.
    pub fn unsealed_batches(&self) -> impl Iterator<Item = &Arc<HeadBatch>> {
        let unsealed = self.segments.last().map_or(0, |last| last.meta().to.0 + 1).max(self.first.0);
        self.head.iter().filter(move |batch| batch.base().0 >= unsealed)
    }

    /// Returns false if no record from this offset on belongs to a selected stream, as far as the head alone can tell.
    fn may_have(&self, from: u64, selector: &CompiledStreamSelector) -> bool {
        let newer = self.unsealed_batches().filter(|batch| batch.summary().last_offset >= from);
        self.segments.last().is_some_and(|last| last.meta().to.0 >= from)
            || newer.flat_map(|batch| batch.streams()).any(|stream| selector.matches(&stream.labels))
    }
}

/// The caches that a scan uses, and the part of the shard that it reads.
#[derive(Clone, Debug, Default)]
pub struct ScanOptions {
    /// The cache for the decompressed frames of sealed blocks.
    pub frames: Option<Arc<dyn FrameStore>>,
    /// The cache for the results of single segments.
    pub results: Option<Arc<dyn ResultStore>>,
    pub extent: ReadExtent,
    /// The delete requests whose records the scan leaves out.
    pub deleted: Arc<DeletionSet>,
    /// The node that runs the scan. If the scan is split, what it has read counts towards this node's share.
    pub node: Option<NodeId>,
    /// Raises the size at which a read by offset is truncated above `PARTIAL_BYTES`. Such a result cannot be sent to another node.
    pub result_bytes: usize,
    /// Raises the memory limit of a metric query above `QUERY_BYTES_MAX`.
    pub memory_bytes: usize,
    /// The dialect of a log query. Only a stored one differs from the default.
    pub dialect: Dialect,
}

/// The batch or block that a scan is reading.
struct CurrentChunk {
    span: RecordsSummary,
    /// The offsets to read from it.
    offsets: OffsetRange,
    source: ChunkSource,
    deleted: DeletedRows,
    /// The rows that the operator has yet to process, once it has begun.
    left: Option<RowSelection>,
}

enum ScanOperator {
    Collect(RecordCollector),
    Count(WindowCounter),
    Aggregate(UnwrapAggregator),
    List(LabelLister),
    Overview(OverviewScanner),
    /// Collects sample records for field detection.
    DetectFields(RecordCollector, DetectedFieldAccumulator),
}

/// The execution state of one request on one shard.
pub struct ShardScan {
    shard: ShardId,
    first: Offset,
    end: Offset,
    /// The offsets to read.
    offsets: OffsetRange,
    stream_filter: StreamFilter,
    operator: ScanOperator,
    /// The IDs and field values that the pipeline requires. Blocks that lack them are skipped.
    required: RequiredContent,
    frames: Option<Arc<dyn FrameStore>>,
    pending: PendingQueue,
    /// The batch or block in which the scan paused, and its unprocessed rows.
    paused: Option<CurrentChunk>,
    stats: ScanStats,
    pruning: PruningStats,
    results: Option<SegmentResults>,
    /// Present while the scan may yet be split.
    splitter: Option<Splitter>,
    /// The ranges into which the scan was split, if it was.
    ranges: Vec<PlannedRange>,
    tier: TierReads,
    /// The last offset of the segment that was last looked up in the result cache.
    entered: Option<Offset>,
    memory_bytes: usize,
}

/// Tells a scan whether to continue, pause or stop. It is checked before each record that runs through the pipeline, because one batch or
/// block may have many slow records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanControl {
    /// Process the record.
    Continue,
    /// Pause the scan before this record, and resume there in the next step. Resuming reads the block again, so avoid pausing too often.
    Pause,
    /// Cancel the scan.
    Stop,
}

/// The callback that decides whether the scan continues.
pub type ScanControlFn<'a> = &'a dyn Fn() -> ScanControl;

/// A callback that returns true if the scan was cancelled.
type IsCancelledFn<'a> = &'a dyn Fn() -> bool;

/// The progress that one scan step made through a batch or block.
struct ChunkProgress {
    /// The number of records that matched the time range and stream selector.
    matched: u64,
    /// The rows that the pipeline has not processed yet.
    remaining: RowSelection,
}

impl ScanOperator {
    /// Processes the records of one batch or block.
    fn read(&mut self, chunk: &OpenChunk<'_>, control: ScanControlFn<'_>) -> Result<ChunkProgress, QueryError> {
        let whole = |matched| ChunkProgress { matched, remaining: RowSelection::default() };
        match self {
            Self::List(lister) => lister.read(chunk).map(|()| whole(0)),
            Self::Count(counter) => counter.read(chunk, control),
            Self::Aggregate(sampler) => sampler.read(chunk, control),
            Self::Overview(scanner) => scanner.read(chunk, &|| control() == ScanControl::Stop).map(whole),
            Self::Collect(collector) | Self::DetectFields(collector, _) => collector.read(chunk, control),
        }
    }

    /// Continues processing a batch or block in which the scan paused. Returns the rows that are still unprocessed.
    fn resume(
        &mut self,
        chunk: &OpenChunk<'_>,
        left: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        match self {
            Self::List(_) | Self::Overview(_) => Ok(RowSelection::default()),
            Self::Count(counter) => counter.process_rows(chunk, left, control),
            Self::Aggregate(sampler) => sampler.process_rows(chunk, left, control),
            Self::Collect(collector) | Self::DetectFields(collector, _) => collector.process_rows(chunk, left, control),
        }
    }

    /// Returns the memory used, in bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::List(lister) => lister.bytes(),
            Self::Count(counter) => counter.bytes(),
            Self::Aggregate(sampler) => sampler.bytes(),
            Self::Overview(scanner) => scanner.bytes(),
            Self::Collect(collector) | Self::DetectFields(collector, _) => collector.bytes(),
        }
    }

    fn per_segment(&mut self) -> Option<&mut dyn SegmentOperator> {
        match self {
            Self::Count(counter) => Some(counter),
            Self::Aggregate(sampler) => Some(sampler),
            Self::Collect(_) | Self::DetectFields(..) | Self::List(_) | Self::Overview(_) => None,
        }
    }

    fn required(&self) -> RequiredContent {
        match self {
            Self::Collect(collector) | Self::DetectFields(collector, _) => RequiredContent::of(collector.pipeline()),
            Self::Count(counter) => RequiredContent::of(counter.pipeline()),
            Self::Aggregate(sampler) => RequiredContent::of(sampler.pipeline()),
            Self::Overview(scanner) => scanner.pipeline().map_or_else(RequiredContent::nothing, RequiredContent::of),
            Self::List(_) => RequiredContent::nothing(),
        }
    }

    fn may_hold(&self, span: &RecordsSummary) -> bool {
        match self {
            Self::Collect(collector) | Self::DetectFields(collector, _) => collector.may_hold(span),
            Self::Count(counter) => counter.may_hold(span),
            Self::Aggregate(sampler) => sampler.may_hold(span),
            Self::List(lister) => lister.may_hold(span),
            Self::Overview(scanner) => scanner.may_hold(span),
        }
    }

    fn first(&self, span: &RecordsSummary) -> SortKey {
        match self {
            Self::Collect(collector) | Self::DetectFields(collector, _) => collector.order().first(span),
            Self::Count(_) | Self::Aggregate(_) | Self::List(_) | Self::Overview(_) => RecordOrder::Offset.first(span),
        }
    }
}

/// Fails if an operator holds more than a query may.
fn check_memory(bytes: usize) -> Result<(), QueryError> {
    if bytes > QUERY_BYTES_MAX { Err(QueryError::Memory { max: QUERY_BYTES_MAX }) } else { Ok(()) }
}

fn record_collector(query: &LogQuery, dialect: Dialect) -> Result<RecordCollector, QueryError> {
    let order = match query.direction {
        SortDirection::Forward => RecordOrder::Oldest,
        SortDirection::Backward => RecordOrder::Newest,
    };
    let wanted = CollectOptions {
        order,
        time: (query.start, Some(query.end)),
        from: 0,
        after: query.after.map(|(timestamp, offset)| order.key(timestamp, offset)),
        limit: query.limit as usize,
        bytes_max: PARTIAL_BYTES,
        is_feed: false,
    };
    Ok(RecordCollector::new(wanted, LogPipeline::in_dialect(&query.logs.stages, dialect)?))
}

fn offset_collector(
    query: &OffsetQuery,
    stages: &[PipelineStage],
    bytes: usize,
) -> Result<RecordCollector, QueryError> {
    let wanted = CollectOptions {
        order: RecordOrder::Offset,
        time: (query.since.unwrap_or(i64::MIN), None),
        from: query.from.unwrap_or(0),
        after: None,
        limit: query.limit as usize,
        bytes_max: bytes.max(PARTIAL_BYTES),
        is_feed: query.since == OffsetQuery::FOR_FEED,
    };
    Ok(RecordCollector::new(wanted, LogPipeline::new(stages)?))
}

/// Returns the scan operator and stream selectors for an overview request.
fn overview_operator(
    want: &OverviewOperation,
    tenant_label: bool,
) -> Result<(ScanOperator, Vec<CompiledStreamSelector>), QueryError> {
    let (work, matchers) = match want {
        OverviewOperation::Volume(query) => {
            (ScanOperator::Overview(OverviewScanner::for_volume(query, tenant_label)), &query.matchers)
        }
        OverviewOperation::Patterns(query) => {
            let scanner = Box::new(PatternScanner::new(query.into())?);
            (ScanOperator::Overview(OverviewScanner::Patterns(scanner)), &query.matchers)
        }
        OverviewOperation::Trends(query) => {
            let scanner = Box::new(PatternScanner::new(query.clone())?);
            (ScanOperator::Overview(OverviewScanner::Trends(scanner)), &query.logs.matchers)
        }
        OverviewOperation::FieldCounts(query) => {
            let scanner = Box::new(FieldScanner::new(query.clone())?);
            (ScanOperator::Overview(OverviewScanner::Fields(scanner)), &query.logs.matchers)
        }
        OverviewOperation::Fields(query) => {
            let FieldsQuery { logs, start, end, line_limit: limit, .. } = query;
            let (logs, direction) = (logs.clone(), SortDirection::Backward);
            let newest = LogQuery { logs, start: *start, end: *end, limit: *limit, direction, after: None };
            (
                ScanOperator::DetectFields(
                    record_collector(&newest, Dialect::default())?,
                    DetectedFieldAccumulator::new(query),
                ),
                &query.logs.matchers,
            )
        }
    };
    Ok((work, vec![CompiledStreamSelector::new(matchers)?]))
}

/// Detects the fields of the collected records. A truncated set of records is still a sufficient sample.
fn detect_fields(collector: RecordCollector, mut fields: DetectedFieldAccumulator) -> Vec<PartialField> {
    let (parsers, found) = (DetectionParsers::new(collector.pipeline().spelling()), collector.finish(0));
    let streams: Vec<Labels> = found.streams.into_iter().map(|stream| Labels::new(stream.labels)).collect();
    for record in &found.records {
        let metadata: Vec<_> = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        fields.read(&parsers, &streams[record.stream as usize], &metadata, &record.line);
        // Include the labels extracted by the query's own pipeline.
        fields.read_parsed(&record.parsed, &record.line);
    }
    fields.into_partial()
}

impl ShardScan {
    /// Prepares a scan without reading any file.
    ///
    /// # Errors
    /// `QueryError::Parse` if a matcher or filter does not compile. `QueryError::Removed` if retention has removed the requested start
    /// offset.
    pub fn new(request: &ShardRequest, view: &ShardView) -> Result<Self, QueryError> {
        Self::with_options(request, view, ScanOptions::default())
    }

    /// Like [`ShardScan::new`], but with caches, or for a part of the shard.
    pub fn with_options(request: &ShardRequest, view: &ShardView, options: ScanOptions) -> Result<Self, QueryError> {
        let ScanOptions { frames, results, extent, deleted, node, result_bytes, memory_bytes, dialect } = options;
        if let ShardOperation::Offsets(OffsetQuery { from: Some(offset), .. }) = request.want
            && offset < view.first.0
        {
            return Err(QueryError::Removed { shard: view.shard, offset, first: view.first.0 });
        }
        let one = |logs: &super::ast::LogExpr| Ok(vec![CompiledStreamSelector::new(&logs.matchers)?]);
        let (operator, selectors) = match &request.want {
            ShardOperation::Records(query) => {
                (ScanOperator::Collect(record_collector(query, dialect)?), one(&query.logs)?)
            }
            ShardOperation::Counts(query) => (ScanOperator::Count(WindowCounter::new(query)?), one(&query.logs)?),
            ShardOperation::Numbers(query) => {
                (ScanOperator::Aggregate(UnwrapAggregator::new(query, view.shard)?), one(&query.logs)?)
            }
            ShardOperation::Offsets(query) => {
                let selectors = query.logs.as_ref().map_or(Ok(vec![]), one)?;
                // Tails and match rules poll every shard that has grown, and compiling the stages costs more than such a read.
                let is_read = |selector| request.tenant_label || view.may_have(query.from.unwrap_or(0), selector);
                let logs = query.logs.as_ref().filter(|_| selectors.iter().any(is_read));
                let collector = offset_collector(query, logs.map_or(&[], |logs| &logs.stages), result_bytes)?;
                (ScanOperator::Collect(collector), selectors)
            }
            ShardOperation::Overview(want) => overview_operator(want, request.tenant_label)?,
            ShardOperation::Streams(query) => {
                let selectors = query.selectors.iter().map(|matchers| CompiledStreamSelector::new(matchers));
                (
                    ScanOperator::List(LabelLister::new(query, request.tenant_label)),
                    selectors.collect::<Result<_, _>>()?,
                )
            }
        };
        let (&ShardView { shard, first, end, .. }, pending, paused) = (view, PendingQueue::new(), None);
        let (stats, pruning, required) = (ScanStats::default(), PruningStats::default(), operator.required());
        let stream_filter = StreamFilter::new(request, selectors, shard, &deleted)?;
        stream_filter.check_readable(|span| span.last_offset >= first.0 && operator.may_hold(span))?;
        let tier =
            TierReads::new(&required, matches!(operator, ScanOperator::Collect(_) | ScanOperator::DetectFields(..)));
        let (offsets, splitter) = match extent {
            ReadExtent::Whole => (OffsetRange::ALL, None),
            ReadExtent::WholeOrSplit(policy) => {
                (OffsetRange::ALL, Splitter::new(policy, view, node, &operator, &required))
            }
            ReadExtent::Range(offsets) | ReadExtent::RangeWithHidden(offsets) => (offsets, None),
        };
        let (results, ranges) =
            (results.and_then(|store| SegmentResults::new(request, shard, deleted.version, store)), Vec::new());
        let mut scan = Self {
            shard,
            first,
            end,
            offsets,
            stream_filter,
            operator,
            required,
            frames,
            pending,
            paused,
            stats,
            pruning,
            results,
            splitter,
            ranges,
            tier,
            entered: None,
            memory_bytes: memory_bytes.max(QUERY_BYTES_MAX),
        };
        scan.enqueue_view(view);
        Ok(scan)
    }

    /// Processes one batch, block or index. Returns true if there is more to do. If the view has tiered data, check
    /// [`ShardScan::needs_reads`] before the next step.
    ///
    /// # Errors
    /// `QueryError::Damaged` for corrupt data, `QueryError::Storage` for a failed read, and `QueryError::Memory` if the per-query memory
    /// limit is exceeded. The scan must not be used after an error.
    pub fn step(&mut self) -> Result<bool, QueryError> {
        self.step_with(&|| ScanControl::Continue)
    }

    /// Returns the memory used by the results so far and by unused downloads, in bytes.
    pub fn bytes(&self) -> usize {
        self.operator.bytes() + self.tier.fetched.bytes().iter().sum::<u64>() as usize
    }

    /// Like [`ShardScan::step`], but lets `control` pause or cancel the step.
    ///
    /// # Errors
    /// Same as [`ShardScan::step`], or `QueryError::Cancelled` if `control` stops the scan.
    pub fn step_with(&mut self, control: ScanControlFn<'_>) -> Result<bool, QueryError> {
        if let Some(splitter) = self.splitter.take_if(|splitter| splitter.is_due(&self.operator, self.stats.bytes)) {
            self.ranges = splitter.plan(&self.operator, self.stats.bytes);
        }
        if !self.ranges.is_empty() {
            return Ok(false);
        }
        let more = self.read_next(control)?;
        if !more {
            self.complete_segment_before(u64::MAX)?;
        }
        if self.operator.per_segment().is_some() && self.operator.bytes() > self.memory_bytes {
            return Err(QueryError::Memory { max: self.memory_bytes });
        }
        Ok(more)
    }

    /// Caches the results of the segment that was being read, if it ends before offset `next`. Metric scans proceed in offset order.
    fn complete_segment_before(&mut self, next: u64) -> Result<(), QueryError> {
        let caching = self.results.as_mut().zip(self.operator.per_segment());
        caching.map_or(Ok(()), |(results, operator)| results.advance_to(next, operator))
    }

    /// Returns true if a segment's results came from the cache. A segment that the scan's offsets cut is never cached.
    fn take_from_cache(&mut self, segment: &SegmentMeta, offsets: OffsetRange) -> Result<bool, QueryError> {
        let results = self.results.as_mut().filter(|_| offsets.covers(&segment.summary()));
        results
            .zip(self.operator.per_segment())
            .map_or(Ok(false), |(results, operator)| results.enter(segment, operator))
    }

    fn read_next(&mut self, control: ScanControlFn<'_>) -> Result<bool, QueryError> {
        if let Some(chunk) = self.paused.take() {
            return self.read_chunk(chunk, control);
        }
        let Some(next) = self.pending.pop() else { return Ok(false) };
        if let ScanOperator::Collect(collector) | ScanOperator::DetectFields(collector, _) = &self.operator
            && collector.is_past_cutoff(next.first)
        {
            self.skip_rest(next);
            return Ok(false);
        }
        self.complete_segment_before(next.span.first_offset.max(next.offsets.start))?;
        let Pending { span, offsets, first, source } = next;
        let mut chunk = match source {
            PendingSource::Chunk(source) => {
                CurrentChunk { span, offsets, source, deleted: DeletedRows::default(), left: None }
            }
            PendingSource::Entry(entry) => {
                let reads = self.expand(&entry, offsets)?;
                if !reads.is_empty() {
                    self.wait_for(Pending { span, offsets, first, source: PendingSource::Entry(entry) }, reads);
                }
                return Ok(!self.pending.is_empty());
            }
        };
        let tier_read = if let ChunkSource::Sealed(block) = &chunk.source { block.tier_read() } else { None };
        let fetched = tier_read.as_ref().and_then(|read| self.tier.fetched.take(read));
        if self.read_summary(&chunk)? {
            return Ok(!self.pending.is_empty());
        }
        if let (Some(read), ChunkSource::Sealed(block)) = (tier_read, &mut chunk.source) {
            block.fetched = fetched;
            if block.fetched.is_none() {
                self.wait_for(Pending { span, offsets, first, source: PendingSource::Chunk(chunk.source) }, vec![read]);
                return Ok(true);
            }
        }
        let mut filters = UnreadChunk { source: &chunk.source, streams: &mut self.stream_filter };
        if !chunk.source.is_lost() && !self.required.may_be_in(&mut filters) {
            match chunk.source {
                ChunkSource::Head(_) => self.pruning.batches.without_ids += 1,
                ChunkSource::Sealed(_) => self.pruning.blocks.without_ids += 1,
            }
            return Ok(!self.pending.is_empty());
        }
        self.read_chunk(chunk, control)
    }

    /// Reads a chunk from where it was paused. Returns true if there is more to do.
    fn read_chunk(&mut self, mut chunk: CurrentChunk, control: ScanControlFn<'_>) -> Result<bool, QueryError> {
        let left = chunk.left.take();
        let Some(open) = Self::open(self.shard, &mut self.stream_filter, &mut chunk, control)? else {
            self.paused = Some(CurrentChunk { left, ..chunk });
            return if control() == ScanControl::Stop { Err(QueryError::Cancelled) } else { Ok(true) };
        };
        let left = if let Some(left) = left {
            self.operator.resume(&{ open }, left, control)?
        } else {
            let taken = self.operator.read(&{ open }, control)?;
            self.record_stats(&chunk, taken.matched);
            taken.remaining
        };
        self.paused = (!left.is_empty()).then_some(CurrentChunk { left: Some(left), ..chunk });
        Ok(self.paused.is_some() || !self.pending.is_empty())
    }

    /// Returns true if the operator could process a chunk from its index entry alone.
    fn read_summary(&mut self, chunk: &CurrentChunk) -> Result<bool, QueryError> {
        let Self { operator, stream_filter: filter, .. } = self;
        let CurrentChunk { span, offsets, source, .. } = chunk;
        // A lost segment has no known streams. Opening its block fails the query with the data loss error.
        let mut is_described = || !source.is_lost() && !filter.may_have_deleted(span, source.streams());
        match operator {
            ScanOperator::List(lister) if is_described() => {
                for stream in source.streams() {
                    if filter.may_be_visible(stream, span) {
                        lister.add(&filter.as_queried(stream).labels)?;
                    }
                }
                Ok(true)
            }
            ScanOperator::Overview(scanner) if offsets.covers(span) && is_described() => {
                let streams = source.streams().map(|stream| (filter.as_queried(stream), filter.visible_from(stream)));
                Ok(scanner.add_from_summary(span, streams))
            }
            ScanOperator::List(_)
            | ScanOperator::Overview(_)
            | ScanOperator::Collect(_)
            | ScanOperator::Count(_)
            | ScanOperator::Aggregate(_)
            | ScanOperator::DetectFields(..) => Ok(false),
        }
    }

    /// Returns `None` if `control` has interrupted the search for deleted rows.
    fn open<'a>(
        shard: ShardId,
        wants: &mut StreamFilter,
        chunk: &'a mut CurrentChunk,
        control: ScanControlFn<'_>,
    ) -> Result<Option<OpenChunk<'a>>, QueryError> {
        let (span, source, records) = (chunk.span, &chunk.source, chunk.source.open(shard)?);
        let deleted = wants.deleted_rows(&mut chunk.deleted, &span, &records, &|| control() != ScanControl::Continue);
        let Some(deleted) = deleted.map_err(|error| source.query_error(shard, &error))? else { return Ok(None) };
        let visible_from = records.streams().iter().map(|stream| wants.visible_from(stream)).collect();
        let (cut, records) =
            ((!chunk.offsets.covers(&span)).then_some(chunk.offsets), wants.records_as_queried(records));
        Ok(Some(OpenChunk { shard, source, span, records, visible_from, cut, deleted }))
    }

    fn record_stats(&mut self, chunk: &CurrentChunk, records: u64) {
        let bytes = chunk.span.raw_bytes;
        let chunks = match &chunk.source {
            ChunkSource::Head(_) => {
                ScanStats { head_records: records, head_bytes: bytes, head_chunks: 1, ..ScanStats::default() }
            }
            ChunkSource::Sealed(position) => ScanStats { compressed: position.len() as u64, ..ScanStats::default() },
        };
        self.stats.add(&ScanStats { records, bytes, chunks: 1, ..chunks });
    }

    /// Returns the results so far. They are complete once [`ShardScan::step`] has returned false.
    pub fn finish(self) -> PartialResult {
        let (is_split, mut bounds) = (!self.ranges.is_empty(), BucketBounds::default());
        let found = match self.operator {
            // The ranges also cover what the scan found before it was split.
            ScanOperator::Collect(_) if is_split => {
                PartialData::Records(PartialRecords { complete: true, ..PartialRecords::default() })
            }
            ScanOperator::Count(_) if is_split => PartialData::Counts(CountTable::default()),
            ScanOperator::Aggregate(_) if is_split => PartialData::Folds(Vec::new()),
            ScanOperator::Collect(collector) => PartialData::Records(collector.finish(self.end.0)),
            ScanOperator::Count(counter) => {
                let counts;
                (counts, bounds) = counter.finish();
                counts
            }
            ScanOperator::Aggregate(sampler) => {
                let folds;
                (folds, bounds) = sampler.finish();
                PartialData::Folds(folds)
            }
            ScanOperator::List(lister) => lister.finish(),
            ScanOperator::Overview(scanner) => PartialData::Overview(scanner.finish()),
            ScanOperator::DetectFields(collector, fields) => {
                PartialData::Overview(PartialOverview::Fields(detect_fields(collector, fields)))
            }
        };
        let Self { shard, end, mut stats, mut pruning, results, ranges, .. } = self;
        if is_split {
            // The ranges will consider everything again.
            (stats.blocks_matched, stats.batches_matched, pruning) = Default::default();
        }
        let outcome = ReadOutcome {
            cache: results.map(|results| results.counts()).unwrap_or_default(),
            ranges,
            ..ReadOutcome::default()
        };
        PartialResult { seen: stats, weighed: pruning, outcome, bounds, ..PartialResult::new(shard, end.0, found) }
    }
}
