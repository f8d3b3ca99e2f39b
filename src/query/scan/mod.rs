//! Executes a request against a snapshot of one shard: its head and its sealed segments.
//!
//! A scan advances one chunk (a head batch or a sealed block) per step, so the caller can stop between steps. Within a step, it can pause
//! before any record that runs through the pipeline, and resume there later.
//!
//! Chunks excluded by time range, tenant, selector or retention are never read. From the others, only the required columns are read. Log
//! queries visit chunks in the requested order and end as soon as no remaining chunk can contribute to the result.

mod chunk;
mod count;
mod keep;
mod list;
mod sample;
mod source;
mod survey;
#[cfg(test)]
mod tests;
mod wants;

use std::collections::VecDeque;
use std::sync::Arc;

pub use count::{folded, grouped};
pub(super) use list::is_hidden;

use super::error::QueryError;
use super::overview::detected::{FieldSet, FieldsQuery, FoundField, Parsers};
use super::overview::{OverviewFound, OverviewWant};
use super::partial::{Considered, Found, Made, Partial, Seen, Weighed};
use super::pattern::StreamPattern;
use super::pipeline::Pipeline;
use super::plan::{Direction, LogQuery, OffsetQuery, ShardRequest, Want};
use chunk::Chunk;
use count::Counter;
use keep::{Keeper, Key, Order, Wanted};
use list::Lister;
use millpond_base::id::{Offset, ShardId};
use millpond_base::label::Labels;
use millpond_block::ids::Ids;
use millpond_block::picked::Picked;
use millpond_block::rows::Summary;
use millpond_shard::HeadView;
use millpond_storage::segment::Segment;
use sample::Sampler;
use source::{InSegment, Source};
use survey::Surveyor;
use wants::Wants;

/// A point-in-time snapshot of a shard.
#[derive(Clone, Debug)]
pub struct View {
    pub shard: ShardId,
    /// The first retained offset. Earlier records are ignored.
    pub first: Offset,
    /// The end offset (exclusive).
    pub end: Offset,
    /// The applied records that are not in any of `segments`.
    pub head: HeadView,
    /// The segments in offset order.
    pub segments: Vec<Arc<Segment>>,
}

/// A batch or block that may contain matching records.
struct Waiting {
    span: Summary,
    /// The earliest position that any of its records can have in the requested order.
    first: Key,
    source: Source,
}

enum Work {
    Keep(Keeper),
    Count(Counter),
    Fold(Sampler),
    List(Lister),
    Survey(Surveyor),
    /// Collects sample records for field detection.
    Sample(Keeper, FieldSet),
}

/// The execution state of one request on one shard.
pub struct Scan {
    shard: ShardId,
    end: Offset,
    wants: Wants,
    work: Work,
    /// The ids that every matching line must contain.
    ids: Ids,
    chunks: VecDeque<Waiting>,
    /// The chunk in which the scan paused, and its unprocessed rows.
    begun: Option<(Waiting, Picked)>,
    seen: Seen,
    weighed: Weighed,
}

/// The reason for skipping a batch or block, in the order in which the checks run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Skip {
    Range,
    Streams,
    Hidden,
}

impl Considered {
    fn count(&mut self, skip: Option<Skip>) {
        self.all += 1;
        match skip {
            None => {}
            Some(Skip::Range) => self.out_of_range += 1,
            Some(Skip::Streams) => self.of_other_streams += 1,
            Some(Skip::Hidden) => self.hidden += 1,
        }
    }
}

/// The caller's decision before each record that runs through the pipeline. One step may process many slow records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Process the record.
    GoOn,
    /// End the step, and resume at this record in the next one. Resuming reads the block again, so avoid pausing too often.
    Pause,
    /// Cancel the scan.
    Stop,
}

/// The callback that decides whether the scan continues.
pub type Paced<'a> = &'a dyn Fn() -> Pace;

/// A callback that returns true if the scan was cancelled.
type Stopped<'a> = &'a dyn Fn() -> bool;

/// The result of one step on a chunk.
struct Taken {
    /// The number of records that matched the time range and stream selector.
    seen: u64,
    /// The rows that the pipeline has not processed yet.
    left: Picked,
}

impl Work {
    /// Processes a chunk.
    fn read(&mut self, chunk: &Chunk<'_>, pace: Paced<'_>) -> Result<Taken, QueryError> {
        let whole = |seen| Taken { seen, left: Picked::default() };
        match self {
            Self::List(_) => Ok(whole(0)),
            Self::Count(counter) => counter.read(chunk, pace),
            Self::Fold(sampler) => sampler.read(chunk, pace),
            Self::Survey(surveyor) => surveyor.read(chunk, &|| pace() == Pace::Stop).map(whole),
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.read(chunk, pace),
        }
    }

    /// Resumes a paused chunk. Returns the rows that are still unprocessed.
    fn go_on(&mut self, chunk: &Chunk<'_>, left: Picked, pace: Paced<'_>) -> Result<Picked, QueryError> {
        match self {
            Self::List(_) | Self::Survey(_) => Ok(Picked::default()),
            Self::Count(counter) => counter.work(chunk, left, pace),
            Self::Fold(sampler) => sampler.work(chunk, left, pace),
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.work(chunk, left, pace),
        }
    }

    /// Returns the memory used, in bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::List(lister) => lister.bytes(),
            Self::Count(counter) => counter.bytes(),
            Self::Fold(sampler) => sampler.bytes(),
            Self::Survey(Surveyor::Measure { volume, .. }) => volume.bytes(),
            Self::Survey(Surveyor::Mine(_, miner)) => miner.bytes(),
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.bytes(),
        }
    }

    /// Returns the ids that every matching line must contain.
    fn ids(&self) -> Ids {
        match self {
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.pipeline().leading().ids(),
            Self::Count(counter) => counter.pipeline().leading().ids(),
            Self::Fold(sampler) => sampler.pipeline().leading().ids(),
            Self::List(_) | Self::Survey(_) => Ids::default(),
        }
    }

    fn may_hold(&self, span: &Summary) -> bool {
        match self {
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.may_hold(span),
            Self::Count(counter) => counter.may_hold(span),
            Self::Fold(sampler) => sampler.may_hold(span),
            Self::List(lister) => lister.may_hold(span),
            Self::Survey(surveyor) => surveyor.may_hold(span),
        }
    }

    fn first(&self, span: &Summary) -> Key {
        match self {
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.order().first(span),
            Self::Count(_) | Self::Fold(_) | Self::List(_) | Self::Survey(_) => Order::Offset.first(span),
        }
    }
}

fn keep_records(query: &LogQuery) -> Result<Keeper, QueryError> {
    let order = match query.direction {
        Direction::Forward => Order::Oldest,
        Direction::Backward => Order::Newest,
    };
    let wanted = Wanted {
        order,
        time: (query.start, Some(query.end)),
        from: 0,
        after: query.after.map(|(timestamp, offset)| order.key(timestamp, offset)),
        limit: query.limit as usize,
    };
    Ok(Keeper::new(wanted, Pipeline::new(&query.logs.stages)?))
}

fn keep_offsets(query: &OffsetQuery) -> Result<Keeper, QueryError> {
    let wanted = Wanted {
        order: Order::Offset,
        time: (i64::MIN, None),
        from: query.from.unwrap_or(0),
        after: None,
        limit: query.limit as usize,
    };
    Ok(Keeper::new(wanted, Pipeline::new(query.logs.as_ref().map_or(&[], |logs| &logs.stages))?))
}

/// Returns the operator and stream selectors for an overview request.
fn overview_operator(want: &OverviewWant, tenant_label: bool) -> Result<(Work, Vec<StreamPattern>), QueryError> {
    let (work, matchers) = match want {
        OverviewWant::Volume(query) => (Work::Survey(Surveyor::measure(query, tenant_label)), &query.matchers),
        OverviewWant::Patterns(query) => (Work::Survey(Surveyor::mine(query)), &query.matchers),
        OverviewWant::Fields(query) => {
            let FieldsQuery { logs, start, end, line_limit: limit, .. } = query;
            let (logs, direction) = (logs.clone(), Direction::Backward);
            let newest = LogQuery { logs, start: *start, end: *end, limit: *limit, direction, after: None };
            (Work::Sample(keep_records(&newest)?, FieldSet::new(query)), &query.logs.matchers)
        }
    };
    Ok((work, vec![StreamPattern::new(matchers)?]))
}

/// Detects the fields of the collected records. A truncated set of records is still a sufficient sample.
fn looked(keeper: Keeper, mut fields: FieldSet) -> Vec<FoundField> {
    let (found, parsers) = (keeper.finish(0), Parsers::new());
    let streams: Vec<Labels> = found.streams.into_iter().map(|stream| Labels::new(stream.labels)).collect();
    for record in &found.records {
        let metadata: Vec<_> = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        fields.read(&parsers, &streams[record.stream as usize], &metadata, &record.line);
        // Include the labels extracted by the query's own pipeline.
        fields.read_parsed(&record.parsed, &record.line);
    }
    fields.found()
}

impl Scan {
    /// Selects the chunks to read, without reading them.
    ///
    /// # Errors
    /// `QueryError::Parse` if a matcher or filter does not compile. `QueryError::Removed` if retention has removed the requested start
    /// offset.
    pub fn new(request: &ShardRequest, view: &View) -> Result<Self, QueryError> {
        if let Want::Offsets(OffsetQuery { from: Some(offset), .. }) = request.want
            && offset < view.first.0
        {
            return Err(QueryError::Removed { shard: view.shard, offset, first: view.first.0 });
        }
        let one = |logs: &super::ast::LogExpr| Ok(vec![StreamPattern::new(&logs.matchers)?]);
        let (work, selectors) = match &request.want {
            Want::Records(query) => (Work::Keep(keep_records(query)?), one(&query.logs)?),
            Want::Counts(query) => (Work::Count(Counter::new(query)?), one(&query.logs)?),
            Want::Numbers(query) => (Work::Fold(Sampler::new(query, view.shard)?), one(&query.logs)?),
            Want::Offsets(query) => (Work::Keep(keep_offsets(query)?), query.logs.as_ref().map_or(Ok(vec![]), one)?),
            Want::Overview(want) => overview_operator(want, request.tenant_label)?,
            Want::Streams(query) => {
                let selectors = query.selectors.iter().map(|matchers| StreamPattern::new(matchers));
                (Work::List(Lister::new(query, request.tenant_label)), selectors.collect::<Result<_, _>>()?)
            }
        };
        let (shard, end, chunks) = (view.shard, view.end, VecDeque::new());
        let (seen, weighed, ids) = (Seen::default(), Weighed::default(), work.ids());
        let wants = Wants::new(request, selectors)?;
        let mut scan = Self { shard, end, wants, work, ids, chunks, begun: None, seen, weighed };
        scan.find_chunks(view);
        Ok(scan)
    }

    fn find_chunks(&mut self, view: &View) {
        let mut chunks: Vec<Waiting> = Vec::new();
        for segment in view.segments.iter().filter(|segment| segment.meta().to >= view.first) {
            let mut nearest = Some(Skip::Range);
            for at in 0..segment.blocks().len() {
                let source = Source::Sealed(InSegment { segment: segment.clone(), block: at });
                let skip = self.skip(&source);
                self.weighed.blocks.count(skip);
                nearest = nearest.zip(skip).map(|(nearest, skip)| nearest.max(skip));
                if skip.is_none() {
                    self.seen.blocks_matched += 1;
                    chunks.push(self.chunk(source));
                }
            }
            self.weighed.segments.count(nearest);
        }
        // A batch leaves the head only after its segment is in the view, so skip batches that are in both.
        let unsealed = view.segments.last().map_or(0, |last| last.meta().to.0 + 1).max(view.first.0);
        for batch in view.head.iter().filter(|batch| batch.base().0 >= unsealed) {
            let source = Source::Head(batch.clone());
            let skip = self.skip(&source);
            self.weighed.batches.count(skip);
            if skip.is_none() {
                self.seen.batches_matched += 1;
                chunks.push(self.chunk(source));
            }
        }
        chunks.sort_by_key(|chunk| chunk.first);
        self.chunks = chunks.into();
    }

    fn chunk(&self, source: Source) -> Waiting {
        let span = source.span();
        Waiting { first: self.work.first(&span), span, source }
    }

    /// Returns the reason to skip a chunk, or `None` if it must be read. A lost block cannot be skipped by stream, because its streams are
    /// unknown.
    fn skip(&mut self, source: &Source) -> Option<Skip> {
        let span = source.span();
        if !self.work.may_hold(&span) {
            return Some(Skip::Range);
        }
        if source.is_lost() {
            return None;
        }
        let mut skip = Skip::Streams;
        for from in source.streams().filter_map(|stream| self.wants.shown_from(stream)) {
            if span.max_timestamp >= from {
                return None;
            }
            skip = Skip::Hidden;
        }
        Some(skip)
    }

    /// Processes one chunk. Returns true if there is more to do.
    ///
    /// # Errors
    /// `QueryError::Damaged` for corrupt data, `QueryError::Storage` for a failed read, and `QueryError::Memory` if the per-query memory
    /// limit is exceeded. The scan must not be used after an error.
    pub fn step(&mut self) -> Result<bool, QueryError> {
        self.step_at(&|| Pace::GoOn)
    }

    /// Returns the memory used by the results so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.work.bytes()
    }

    /// Like [`Scan::step`], but lets `pace` pause or cancel the step.
    ///
    /// # Errors
    /// Same as [`Scan::step`], or `QueryError::Cancelled` if `pace` stops the scan.
    pub fn step_at(&mut self, pace: Paced<'_>) -> Result<bool, QueryError> {
        if let Some((chunk, left)) = self.begun.take() {
            let left = self.work.go_on(&Self::open(self.shard, &mut self.wants, &chunk)?, left, pace)?;
            return Ok(self.is_left(chunk, left));
        }
        let Some(chunk) = self.chunks.pop_front() else { return Ok(false) };
        if let Work::List(lister) = &mut self.work {
            if chunk.source.is_lost() {
                // The streams of a lost block are unknown. Opening it reports the data loss.
                chunk.source.open(self.shard)?;
            }
            for stream in chunk.source.streams() {
                if self.wants.holds(stream, &chunk.span) {
                    lister.add(&self.wants.as_queried(stream).labels)?;
                }
            }
            return Ok(!self.chunks.is_empty());
        }
        if let Work::Survey(surveyor) = &mut self.work
            && !chunk.source.is_lost()
        {
            let streams =
                chunk.source.streams().map(|stream| (self.wants.as_queried(stream), self.wants.shown_from(stream)));
            if surveyor.take_unread(&chunk.span, streams) {
                return Ok(!self.chunks.is_empty());
            }
        }
        if let Work::Keep(keeper) | Work::Sample(keeper, _) = &self.work
            && keeper.is_beyond(chunk.first)
        {
            // Chunks are sorted, so no remaining chunk can have a record within the limit.
            for beyond in std::iter::once(chunk).chain(self.chunks.drain(..)) {
                match beyond.source {
                    Source::Head(_) => self.weighed.batches.beyond_limit += 1,
                    Source::Sealed(..) => self.weighed.blocks.beyond_limit += 1,
                }
            }
            return Ok(false);
        }
        if !self.ids.is_empty() && !chunk.source.is_lost() && !chunk.source.may_hold(&self.ids) {
            match chunk.source {
                Source::Head(_) => self.weighed.batches.without_ids += 1,
                Source::Sealed(_) => self.weighed.blocks.without_ids += 1,
            }
            return Ok(!self.chunks.is_empty());
        }
        let taken = self.work.read(&Self::open(self.shard, &mut self.wants, &chunk)?, pace)?;
        self.saw(&chunk, taken.seen);
        Ok(self.is_left(chunk, taken.left))
    }

    fn open<'a>(shard: ShardId, wants: &mut Wants, chunk: &'a Waiting) -> Result<Chunk<'a>, QueryError> {
        let (source, records) = (&chunk.source, chunk.source.open(shard)?);
        let shown = records.streams().iter().map(|stream| wants.shown_from(stream)).collect();
        Ok(Chunk { shard, source, span: chunk.span, records: wants.records_as_queried(records), shown })
    }

    /// Saves the chunk's unprocessed rows, if any. Returns true if there is more to do.
    fn is_left(&mut self, chunk: Waiting, left: Picked) -> bool {
        self.begun = (!left.is_empty()).then_some((chunk, left));
        self.begun.is_some() || !self.chunks.is_empty()
    }

    fn saw(&mut self, chunk: &Waiting, records: u64) {
        let bytes = chunk.span.raw_bytes;
        let chunks = match &chunk.source {
            Source::Head(_) => Seen { head_records: records, head_bytes: bytes, head_chunks: 1, ..Seen::default() },
            Source::Sealed(place) => Seen { compressed: place.len() as u64, ..Seen::default() },
        };
        self.seen.add(&Seen { records, bytes, chunks: 1, ..chunks });
    }

    /// Returns the results so far. They are complete once [`Scan::step`] has returned false.
    pub fn finish(self) -> Partial {
        let found = match self.work {
            Work::Keep(keeper) => Found::Records(keeper.finish(self.end.0)),
            Work::Count(counter) => Found::Counts(counter.finish()),
            Work::Fold(sampler) => Found::Folds(sampler.finish()),
            Work::List(lister) => lister.finish(),
            Work::Survey(surveyor) => Found::Overview(surveyor.finish()),
            Work::Sample(keeper, fields) => Found::Overview(OverviewFound::Fields(looked(keeper, fields))),
        };
        let Self { shard, seen, weighed, .. } = self;
        Partial { shard, end: self.end.0, seen, weighed, made: Made::default(), found }
    }
}
