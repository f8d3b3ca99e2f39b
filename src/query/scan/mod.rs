//! Runs a request over one shard as it was at one moment: the head and the sealed segments, in steps of one batch or
//! block, so that the caller can stop between two steps. Within one it can stop before each record that stages work on, and go on
//! there later.
//!
//! What time range, tenant, selector and retention rule out is never read; of the rest only the columns that the request needs.
//! Records by time are visited in the order asked for, and the scan ends once no later block can hold a record that
//! belongs into the answer. This file does not know what time it is, nor who else scans.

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
use crate::block::ids::Ids;
use crate::block::picked::Picked;
use crate::block::rows::Summary;
use crate::id::{Offset, ShardId};
use crate::label::Labels;
use crate::shard::HeadView;
use crate::storage::segment::Segment;
use chunk::Chunk;
use count::Counter;
use keep::{Keeper, Key, Order, Wanted};
use list::Lister;
use sample::Sampler;
use source::{InSegment, Source};
use survey::Surveyor;
use wants::Wants;

/// A shard as it was at one moment.
#[derive(Clone, Debug)]
pub struct View {
    /// The shard.
    pub shard: ShardId,
    /// The first offset that retention has left: what lies below is not looked at.
    pub first: Offset,
    /// The first offset that was not given out.
    pub end: Offset,
    /// What is applied and in no segment of this view.
    pub head: HeadView,
    /// The segments, in the order of their offsets.
    pub segments: Vec<Arc<Segment>>,
}

/// A batch or a block that may hold what is asked for.
struct Waiting {
    span: Summary,
    /// Where its first record can stand in the order asked for.
    first: Key,
    source: Source,
}

enum Work {
    Keep(Keeper),
    Count(Counter),
    Fold(Sampler),
    List(Lister),
    Survey(Surveyor),
    /// Records whose fields are looked for.
    Sample(Keeper, FieldSet),
}

/// One request on its way through one shard.
pub struct Scan {
    shard: ShardId,
    end: Offset,
    wants: Wants,
    work: Work,
    /// Those that a line must hold.
    ids: Ids,
    chunks: VecDeque<Waiting>,
    /// The chunk within which the scan paused, and the rows of it that stages have not worked on.
    begun: Option<(Waiting, Picked)>,
    seen: Seen,
    weighed: Weighed,
}

/// Why a batch or a block is not read; the later, the nearer it came to being read.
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

/// What the caller says before each record that stages work on: one step may have many of them, and work long on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The next record.
    GoOn,
    /// Others are waiting: the next step goes on with this record. What was read of its block is read again then, so it is said
    /// after a while only.
    Pause,
    /// Nobody waits for the answer any more.
    Stop,
}

/// Where the scan asks for its pace.
pub type Paced<'a> = &'a dyn Fn() -> Pace;

/// Whether nobody waits for the answer any more.
type Stopped<'a> = &'a dyn Fn() -> bool;

/// What a step made of a chunk.
struct Taken {
    /// Records with fitting time and stream.
    seen: u64,
    /// Rows that stages have not worked on yet.
    left: Picked,
}

impl Work {
    /// Takes what it wants of a chunk.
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

    /// Works on rows that were left of a chunk; answers which still are.
    fn go_on(&mut self, chunk: &Chunk<'_>, left: Picked, pace: Paced<'_>) -> Result<Picked, QueryError> {
        match self {
            Self::List(_) | Self::Survey(_) => Ok(Picked::default()),
            Self::Count(counter) => counter.work(chunk, left, pace),
            Self::Fold(sampler) => sampler.work(chunk, left, pace),
            Self::Keep(keeper) | Self::Sample(keeper, _) => keeper.work(chunk, left, pace),
        }
    }

    /// What it holds, in bytes.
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

    /// The ids that the line of every record must hold.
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

/// What is done for an overview, and for which streams.
fn survey(want: &OverviewWant, tenant_label: bool) -> Result<(Work, Vec<StreamPattern>), QueryError> {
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

/// The fields of the records that were kept. Where a part was cut, those before are sample enough.
fn looked(keeper: Keeper, mut fields: FieldSet) -> Vec<FoundField> {
    let (found, parsers) = (keeper.finish(0), Parsers::new());
    let streams: Vec<Labels> = found.streams.into_iter().map(|stream| Labels::new(stream.labels)).collect();
    for record in &found.records {
        let metadata: Vec<_> = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        fields.read(&parsers, &streams[record.stream as usize], &metadata, &record.line);
        // What the query's own stages found.
        fields.read_parsed(&record.parsed, &record.line);
    }
    fields.found()
}

impl Scan {
    /// Finds what is to be read; reads nothing yet.
    ///
    /// # Errors
    /// `QueryError::Parse` where a matcher or filter does not compile; `QueryError::Removed` where records are asked for
    /// from an offset on that retention has removed.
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
            Want::Overview(want) => survey(want, request.tenant_label)?,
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
        // A batch leaves the head only after its segment came into the view.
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

    /// Why a batch or a block need not be read; `None` where it must. Which streams a lost one holds is lost as well.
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

    /// Reads one batch or block; whether there is more to do.
    ///
    /// # Errors
    /// `QueryError::Damaged` where stored bytes are not what was written, `QueryError::Storage` where they could not
    /// be read, `QueryError::Memory` past the bound of one query. The scan is then of no further use.
    pub fn step(&mut self) -> Result<bool, QueryError> {
        self.step_at(&|| Pace::GoOn)
    }

    /// What the scan holds of what it found so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.work.bytes()
    }

    /// The same, at the pace that the caller says.
    ///
    /// # Errors
    /// As [`Scan::step`]; `QueryError::Cancelled` where it was stopped.
    pub fn step_at(&mut self, pace: Paced<'_>) -> Result<bool, QueryError> {
        if let Some((chunk, left)) = self.begun.take() {
            let left = self.work.go_on(&Self::open(self.shard, &mut self.wants, &chunk)?, left, pace)?;
            return Ok(self.is_left(chunk, left));
        }
        let Some(chunk) = self.chunks.pop_front() else { return Ok(false) };
        if let Work::List(lister) = &mut self.work {
            if chunk.source.is_lost() {
                // Which streams it holds is lost as well.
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
            // Chunks come in order, so none of the rest can hold a record that is kept.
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

    /// Whether there is more to do: rows of this chunk, or others.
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

    /// What was found by the steps so far; whole once [`Scan::step`] answered `false`.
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
