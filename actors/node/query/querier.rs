//! The `querier-K` actor, which scatters a query over the shards and gathers their partial results.
//!
//! Its supervisor is `query`. It receives each pass of a query from a listener, and spawns one task for each read of a shard or range that the query's
//! [`ReadSchedule`] starts. If a partial result was truncated, it requests the rest. If a shard is unavailable, the query fails with an
//! error naming the shard, or continues without it if the caller allows partial results. The listener encodes the final response on a
//! worker thread. A restart drops running queries, and their clients get a 503.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::id::{NodeId, ShardId};
use millpond_core::query::QueryError;
use millpond_core::query::merge::{MergeLimits, QueryResult, ResultMerger};
use millpond_core::query::partial::ScanStats;
use millpond_core::query::plan::{Query, ShardRequest};
use millpond_core::query::responses::QueryTimings;
use millpond_core::query::split::{
    FailureOutcome, ReadId, ReadSchedule, RetryReason, ScheduleLimits, ShardRead, StartedRead,
};
use ractor::RpcReplyPort;
use tokio::time::Instant;

use super::metrics::QueryMetrics;
use super::read_planner::ReadPlanner;
use super::reader::{ShardQueryResult, ShardReader, ShardReaderFactory, micros};
use super::stale::StaleRead;
use super::time_slices::{QueryHandle, QueryMemory};
use super::{ExcessSeries, QueryReply, QueryRequest};
use crate::runtime::supervision::{AbortOnDrop, Actor, ActorError, SelfRef};

pub(super) enum QuerierMessage {
    /// Runs a query.
    Run {
        /// The query id, unique on this node.
        ticket: u64,
        ask: QueryJob,
    },
    /// Cancels a query.
    Cancel { ticket: u64 },
    /// A shard read completed.
    ShardReadCompleted { ticket: u64, read: ReadId, outcome: Result<Box<ShardQueryResult>, QueryError> },
    /// It is time to look for slow ranges of a split query.
    Tick { ticket: u64 },
    /// A query reached its deadline.
    Expired { ticket: u64 },
}

/// A pass of a query, submitted to a querier.
pub(super) struct QueryJob {
    pub(super) results: Box<GatheredResults>,
    pub(super) deadline: Instant,
    pub(super) reply: RpcReplyPort<Result<Box<GatheredResults>, QueryError>>,
}

/// The partial results gathered for a query.
pub(super) struct GatheredResults {
    request: QueryRequest,
    gather: ResultMerger,
    /// Whether the last pass fitted in memory.
    outcome: Result<(), QueryError>,
    pub(super) held: QueryMemory,
    queued: Duration,
    since: Instant,
    gather_time: Duration,
}

/// The actor that sends a query to all shards and gathers their results.
pub(super) struct Querier {
    myself: SelfRef<QuerierMessage>,
    readers: ShardReaderFactory,
    queries: BTreeMap<u64, RunningQuery>,
}

/// A query in progress.
struct RunningQuery {
    reader: ShardReader,
    results: Box<GatheredResults>,
    deadline: Instant,
    timer: AbortOnDrop,
    planner: ReadPlanner,
    schedule: ReadSchedule,
    reads: BTreeMap<ReadId, AbortOnDrop>,
    /// The timer for the next `Tick`.
    tick: Option<AbortOnDrop>,
    reply: RpcReplyPort<Result<Box<GatheredResults>, QueryError>>,
}

impl Actor for Querier {
    type Message = QuerierMessage;
    type Arguments = ShardReaderFactory;

    async fn pre_start(myself: &SelfRef<QuerierMessage>, readers: ShardReaderFactory) -> Result<Self, ActorError> {
        Ok(Self { myself: myself.clone(), readers, queries: BTreeMap::new() })
    }

    async fn handle(&mut self, _: &SelfRef<QuerierMessage>, message: QuerierMessage) -> Result<(), ActorError> {
        match message {
            QuerierMessage::Run { ticket, ask } => self.start(ticket, ask),
            QuerierMessage::Cancel { ticket } => self.cancel(ticket),
            QuerierMessage::ShardReadCompleted { ticket, read, outcome } => {
                self.on_read_completed(ticket, read, outcome)
            }
            QuerierMessage::Tick { ticket } => self.on_tick(ticket),
            QuerierMessage::Expired { ticket } => self.fail(ticket, QueryError::Deadline),
        }
        Ok(())
    }
}

impl Querier {
    fn start(&mut self, ticket: u64, ask: QueryJob) {
        let QueryJob { results, deadline, reply } = ask;
        let cost = results.held.handle().clone();
        let context = self.readers.context();
        let limits = ScheduleLimits {
            ranges_per_node: self.readers.workers(),
            bytes: cost.memory_limit(),
            slow_after: context.env.knobs.split.slow_after,
        };
        let schedule = ReadSchedule::new(context.state.shards().count(), results.gather.requests(), limits);
        let planner = ReadPlanner::new(context, self.readers.workers(), results.request.cache);
        let expired = self.myself.cast_after(deadline - Instant::now(), QuerierMessage::Expired { ticket });
        let timer = AbortOnDrop(expired);
        let (reader, reads) = (self.readers.reader(cost), BTreeMap::new());
        let running = RunningQuery { reader, results, deadline, timer, planner, schedule, reads, tick: None, reply };
        self.queries.insert(ticket, running);
        self.advance(ticket);
    }

    /// Starts and cancels reads as the schedule decides, and replies once the last one has completed.
    fn advance(&mut self, ticket: u64) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        let started = running.schedule.advance(running.results.since.elapsed(), &running.results.gather);
        running.reads.retain(|id, _| running.schedule.is_running(*id));
        let context = self.readers.context();
        for StartedRead { id, read, replica, retry } in started {
            if let Some(reason) = retry {
                context.metrics.of::<QueryMetrics>().range_retried(reason);
                if reason == RetryReason::Slow {
                    tracing::debug!(name: "range_slow", shard = %read.shard, "repeating a slow range on another replica");
                }
            }
            let stale = running.results.request.stale.clone();
            let reader = running.reader.clone().with_options(running.planner.options(&read));

            let deadline = running.deadline;
            let task = self.myself.cast_when(async move {
                let outcome = run_read(&reader, &read, replica, stale, deadline).await;
                QuerierMessage::ShardReadCompleted { ticket, read: id, outcome }
            });
            running.reads.insert(id, AbortOnDrop(task));
        }
        if running.schedule.is_done() {
            self.finish(ticket);
        } else if running.schedule.has_ranges() && running.tick.is_none() {
            let tick = self.myself.cast_after(context.env.knobs.split.slow_after / 2, QuerierMessage::Tick { ticket });
            running.tick = Some(AbortOnDrop(tick));
        }
    }

    fn on_tick(&mut self, ticket: u64) {
        if let Some(running) = self.queries.get_mut(&ticket) {
            running.tick = None;
            self.advance(ticket);
        }
    }

    fn on_read_completed(&mut self, ticket: u64, read: ReadId, outcome: Result<Box<ShardQueryResult>, QueryError>) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        let handled = match outcome {
            Ok(part) => running.add_result(read, *part),
            Err(error) if error.is_too_large() && running.results.gather.prefers_passes() => Err(error),
            Err(error) => match running.schedule.failed(read, &error) {
                FailureOutcome::Retried => {
                    tracing::debug!(name: "range_failed", %error, "an attempt at a split read failed");
                    Ok(())
                }
                FailureOutcome::ShardMissing(shard) => running.results.omit(shard, error),
                FailureOutcome::QueryFailed => Err(error),
            },
        };
        match handled {
            Ok(()) => self.advance(ticket),
            Err(error) if error.is_too_large() => {
                running.results.outcome = Err(error);
                self.finish(ticket);
            }
            Err(error) => self.fail(ticket, error),
        }
    }

    fn cancel(&mut self, ticket: u64) {
        let Some(running) = self.queries.remove(&ticket) else { return };
        if millpond_core::mutant!(LeftQueryHeld) {
            running.reader.cost().mark_finished();
            std::mem::forget(running.results.held);
        }
    }

    fn fail(&mut self, ticket: u64, error: QueryError) {
        if let Some(running) = self.queries.remove(&ticket) {
            // The client may have disconnected.
            let _ = running.reply.send(Err(error));
        }
    }

    fn finish(&mut self, ticket: u64) {
        if let Some(RunningQuery { results, timer, reply, .. }) = self.queries.remove(&ticket) {
            drop(timer);
            // The client may have disconnected.
            let _ = reply.send(Ok(results));
        }
    }
}

/// Reads a range from `replica`, or else a shard or range from its leader. A stale read uses the local replica.
async fn run_read(
    reader: &ShardReader,
    read: &ShardRead,
    replica: Option<NodeId>,
    stale: Option<Arc<StaleRead>>,
    deadline: Instant,
) -> Result<Box<ShardQueryResult>, QueryError> {
    let began = Instant::now();
    let mut part = match (stale, replica) {
        (Some(stale), _) => reader.read_stale(read.shard, &read.request, stale).await?,
        (None, Some(node)) => reader.read_range(read.shard, node, &read.request, deadline).await?,
        (None, None) => reader.read(read.shard, &read.request, deadline).await?,
    };
    part.partial.made.asked = micros(began.elapsed());
    part.partial.made.offsets = read.range.map(|range| range.offsets);
    Ok(Box::new(part))
}

impl RunningQuery {
    /// Merges the result of a read, and schedules the reads that it calls for.
    fn add_result(&mut self, id: ReadId, part: ShardQueryResult) -> Result<(), QueryError> {
        let now = self.results.since.elapsed();
        let Some(read) = self.schedule.succeeded(id, now, part.held.bytes()) else { return Ok(()) };
        let ranges = part.partial.outcome.ranges.clone();
        let (shard, hits) = (read.shard, part.partial.outcome.cache.hits);
        if !ranges.is_empty() {
            tracing::debug!(name: "read_split", %shard, ranges = ranges.len(), "the leader split a read");
        } else if hits > 0 {
            tracing::debug!(name: "result_cache_hit", %shard, hits, "a read used cached results");
        }
        let follow_up = match self.results.add(read.number, part) {
            Ok(follow_up) => follow_up,
            Err(error @ QueryError::Codec { .. }) => return self.results.omit(read.shard, error),
            Err(error) => return Err(error),
        };
        if ranges.is_empty() && follow_up.is_none() {
            return Ok(());
        }
        let (replicas, context) = (self.planner.replicas(read.shard), self.reader.context());
        let is_unfit = |node: &&NodeId| !context.state.health().is_healthy(**node);
        replicas.iter().filter(is_unfit).for_each(|node| self.schedule.avoid(*node));
        self.schedule.add_ranges(&read, &ranges, &replicas);
        if let Some(request) = follow_up {
            self.schedule.add_follow_up(&read, request, &replicas);
        }
        Ok(())
    }
}

impl GatheredResults {
    /// `queued` is the time spent waiting for admission.
    pub(super) fn new(
        readers: &ShardReaderFactory,
        request: QueryRequest,
        cost: &QueryHandle,
        queued: Duration,
    ) -> Self {
        let context = readers.context();
        let limits = MergeLimits {
            bytes: cost.memory_limit(),
            series: match request.excess_series {
                ExcessSeries::Refuse | ExcessSeries::Drop => context.config().node.limits.query_series_max as usize,
                ExcessSeries::Keep => usize::MAX,
            },
            may_truncate: request.excess_series == ExcessSeries::Drop,
            may_partition: readers.may_partition(),
        };
        let mut gather = readers.gather(request.query.clone(), &request.scope, limits).with_explain(request.explain);
        if let Some(page) = &request.page {
            gather = gather.paged(page.after);
        }
        Self {
            request,
            gather,
            outcome: Ok(()),
            held: cost.reserve(0),
            queued,
            since: Instant::now(),
            gather_time: Duration::ZERO,
        }
    }

    /// Adds a partial result. Returns the follow-up request for the same shard, if any.
    fn add(
        &mut self,
        request: usize,
        ShardQueryResult { partial, held }: ShardQueryResult,
    ) -> Result<Option<ShardRequest>, QueryError> {
        self.request.progress.add_scanned_bytes(partial.seen.bytes);
        let began = Instant::now();
        let next = self.gather.add(request, partial);
        self.gather_time += began.elapsed();
        self.held.merge(held);
        self.held.resize(self.gather.bytes());
        next
    }

    /// Continues without a shard if the caller allows partial results, and otherwise returns `error`.
    fn omit(&mut self, shard: ShardId, error: QueryError) -> Result<(), QueryError> {
        if !(self.request.partial || millpond_core::mutant!(MissingShardLeftOut)) {
            return Err(error);
        }
        self.gather.add_missing_shard(shard, error.to_string());
        Ok(())
    }

    /// Returns true if the query needs another pass. Blocking.
    pub(super) fn end_pass(&mut self) -> Result<bool, QueryError> {
        let has_more = self.gather.end_pass(std::mem::replace(&mut self.outcome, Ok(())))?;
        self.held.resize(self.gather.bytes());
        Ok(has_more)
    }

    /// Merges the result and passes it to `read`. Blocking.
    pub(super) fn into_value<T>(self, read: impl FnOnce(QueryResult) -> T) -> Result<T, QueryError> {
        let mut result = self.gather.finish()?;
        result.notices.extend(self.request.notices());
        Ok(read(result))
    }

    /// Merges and encodes the response, in a time slice that `began` then. Blocking.
    pub(super) fn into_reply(self, began: Instant) -> Result<QueryReply, QueryError> {
        let Self { request, gather, mut held, queued, since, gather_time, .. } = self;
        let mut answer = gather.finish()?;
        answer.notices.extend(request.notices());
        if request.scope.is_restricted() {
            // Scan statistics and the number of ranges would leak information about streams that the caller may not read.
            (answer.stats, answer.parts) = (ScanStats::default(), 0);
        }
        let took = QueryTimings { queued, execution: since.elapsed(), gather: gather_time, merge: began.elapsed() };
        let (written, page) = if let (Some(page), Query::Logs(query)) = (request.page, &request.query) {
            let (written, summary) = answer.into_page_writer(&query.logs, page, took);
            (written, Some(summary))
        } else {
            (answer.into_writer(request.encoding, took), None)
        };
        held.resize(written.bytes());
        held.handle().check_memory_limit()?;
        Ok(QueryReply { page, ..QueryReply::new(written, held) })
    }
}
