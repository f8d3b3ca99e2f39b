//! The `querier-K` actor, which scatters a query over the shards and gathers their partial results.
//!
//! Its supervisor is `query`. It receives queries from listeners and spawns one task per shard read. If a partial result was truncated, it
//! requests the rest from the same shard. If a shard is unavailable, the query fails with an error naming the shard, or continues without
//! it if the caller allows partial results. The listener encodes the final response on a worker thread. A restart drops running queries,
//! and their clients get a 503.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use millpond::id::ShardId;
use millpond::limits;
use millpond::query::QueryError;
use millpond::query::merge::ResultMerger;
use millpond::query::partial::ScanStats;
use millpond::query::plan::ShardRequest;
use millpond::query::responses::QueryTimings;
use ractor::RpcReplyPort;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::reader::{ShardQueryResult, ShardReader, ShardReaderFactory, micros, run_in_slice};
use super::time_slices::{QueryHandle, QueryMemory};
use super::{QueryReply, QueryRequest};
use crate::context::NodeContext;
use crate::supervision::{Actor, ActorError, SelfRef};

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
    ShardReadCompleted {
        ticket: u64,
        /// The id of the read within the query.
        read: u64,
        outcome: Result<Box<ShardQueryResult>, QueryError>,
    },
    /// A query reached its deadline.
    Expired { ticket: u64 },
}

/// A query submitted to a querier.
pub(super) struct QueryJob {
    pub(super) request: Box<QueryRequest>,
    pub(super) deadline: Instant,
    /// The time spent waiting for admission.
    pub(super) queued: Duration,
    /// The handle through which the query gets CPU time and reserves memory.
    pub(super) cost: QueryHandle,
    pub(super) reply: RpcReplyPort<Result<GatheredResults, QueryError>>,
}

/// The partial results gathered for a query.
pub(super) struct GatheredResults {
    request: Box<QueryRequest>,
    gather: ResultMerger,
    held: QueryMemory,
    queued: Duration,
    since: Instant,
    gather_time: Duration,
}

/// The actor that sends a query to all shards and gathers their results.
#[derive(Debug)]
pub(super) struct Querier;

pub(super) struct QuerierState {
    myself: SelfRef<QuerierMessage>,
    readers: ShardReaderFactory,
    queries: BTreeMap<u64, RunningQuery>,
}

/// A query in progress.
struct RunningQuery {
    reader: ShardReader,
    results: GatheredResults,
    deadline: Instant,
    timer: AbortOnDropTask,
    waiting: VecDeque<ShardRead>,
    reads: BTreeMap<u64, (ShardRead, AbortOnDropTask)>,
    last_read_id: u64,
    reply: RpcReplyPort<Result<GatheredResults, QueryError>>,
}

/// One request to one shard.
#[derive(Clone)]
struct ShardRead {
    shard: ShardId,
    /// The index of the request among the query's shard requests.
    number: usize,
    request: Arc<ShardRequest>,
}

/// A task that is aborted on drop.
struct AbortOnDropTask(JoinHandle<()>);

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Actor for Querier {
    type Message = QuerierMessage;
    type Arguments = ShardReaderFactory;
    type State = QuerierState;

    async fn pre_start(
        &self,
        myself: &SelfRef<QuerierMessage>,
        readers: ShardReaderFactory,
    ) -> Result<QuerierState, ActorError> {
        Ok(QuerierState { myself: myself.clone(), readers, queries: BTreeMap::new() })
    }

    async fn handle(
        &self,
        _: &SelfRef<QuerierMessage>,
        message: QuerierMessage,
        state: &mut QuerierState,
    ) -> Result<(), ActorError> {
        match message {
            QuerierMessage::Run { ticket, ask } => state.start(ticket, ask),
            QuerierMessage::Cancel { ticket } => state.cancel(ticket),
            QuerierMessage::ShardReadCompleted { ticket, read, outcome } => {
                state.on_read_completed(ticket, read, outcome)
            }
            QuerierMessage::Expired { ticket } => state.fail(ticket, QueryError::Deadline),
        }
        Ok(())
    }
}

impl QuerierState {
    fn start(&mut self, ticket: u64, ask: QueryJob) {
        let QueryJob { request: question, deadline, queued, cost, reply } = ask;
        let gather = self.readers.gather(question.query.clone(), &question.scope).with_explain(question.explain);
        let requests: Vec<Arc<ShardRequest>> = gather.requests().into_iter().map(Arc::new).collect();
        let mut waiting = VecDeque::new();
        for shard in (0..self.readers.context().state.shards().count()).map(ShardId) {
            let read =
                |(number, request): (usize, &Arc<ShardRequest>)| ShardRead { shard, number, request: request.clone() };
            waiting.extend(requests.iter().enumerate().map(read));
        }
        let since = Instant::now();
        let expired = self.myself.cast_after(deadline - since, QuerierMessage::Expired { ticket });
        let timer = AbortOnDropTask(expired);
        let results = GatheredResults {
            request: question,
            gather,
            held: cost.reserve(0),
            queued,
            since,
            gather_time: Duration::ZERO,
        };
        let reader = self.readers.reader(cost);
        let running =
            RunningQuery { reader, results, deadline, timer, waiting, reads: BTreeMap::new(), last_read_id: 0, reply };
        self.queries.insert(ticket, running);
        self.start_reads(ticket);
    }

    /// Starts shard reads up to the fan-out limit, and replies once the last one has completed.
    fn start_reads(&mut self, ticket: u64) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        while running.reads.len() < running.fan_out()
            && let Some(errand) = running.waiting.pop_front()
        {
            running.last_read_id += 1;
            let (number, deadline) = (running.last_read_id, running.deadline);
            let (myself, reader, sent) = (self.myself.clone(), running.reader.clone(), errand.clone());
            let task = tokio::spawn(async move {
                let request = Instant::now();
                let read = reader.read(sent.shard, &sent.request, deadline).await;
                let outcome = read.map(|mut part| {
                    part.partial.made.asked = micros(request.elapsed());
                    Box::new(part)
                });
                // If the querier has stopped, its queries have already failed.
                let _ = myself.cast(QuerierMessage::ShardReadCompleted { ticket, read: number, outcome });
            });
            running.reads.insert(number, (errand, AbortOnDropTask(task)));
        }
        if running.reads.is_empty() {
            self.finish(ticket);
        }
    }

    fn on_read_completed(&mut self, ticket: u64, read: u64, outcome: Result<Box<ShardQueryResult>, QueryError>) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        let Some((ShardRead { shard, number, .. }, _)) = running.reads.remove(&read) else { return };
        let found = &mut running.results;
        let may_miss = found.request.partial || millpond::mutant!(MissingShardLeftOut);
        let next = outcome.and_then(|part| found.add(number, *part));
        match next {
            Ok(None) => {}
            Ok(Some(request)) => running.waiting.push_front(ShardRead { shard, number, request: Arc::new(request) }),
            Err(error) if may_miss && is_shard_failure(&error) => {
                found.gather.add_missing_shard(shard, error.to_string())
            }
            Err(error) => return self.fail(ticket, error),
        }
        self.start_reads(ticket);
    }

    fn cancel(&mut self, ticket: u64) {
        let Some(running) = self.queries.remove(&ticket) else { return };
        if millpond::mutant!(LeftQueryHeld) {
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

impl RunningQuery {
    /// Returns how many shards to read concurrently. The fan-out shrinks as the result grows, so that in-flight partial results do not use
    /// up the query's memory limit.
    fn fan_out(&self) -> usize {
        let (held, most) = (self.results.gather.bytes(), self.reader.cost().memory_limit());
        if held < most / 4 {
            return limits::QUERY_FANOUT_MAX;
        }
        // A partial result takes up to twice its encoded size in memory.
        (most.saturating_sub(held) / (2 * limits::PARTIAL_BYTES)).clamp(1, limits::QUERY_FANOUT_MAX)
    }
}

impl GatheredResults {
    /// Adds a partial result. Returns the follow-up request for the same shard, if any.
    fn add(
        &mut self,
        request: usize,
        ShardQueryResult { partial, held }: ShardQueryResult,
    ) -> Result<Option<ShardRequest>, QueryError> {
        let began = Instant::now();
        let next = self.gather.add(request, partial);
        self.gather_time += began.elapsed();
        self.held.merge(held);
        self.held.resize(self.gather.bytes());
        next
    }

    /// Merges and encodes the response on a worker thread.
    ///
    /// # Errors
    /// Same as [`ResultMerger::finish`], or `QueryError::Cancelled` if the worker panicked.
    pub(super) async fn into_reply(self, context: &NodeContext) -> Result<QueryReply, QueryError> {
        let Self { request, gather, mut held, queued, since, gather_time } = self;
        let cost = held.handle().clone();
        let slice = cost.acquire_slice(false).await?;
        let finish = move |_: &_, began: Instant| {
            let mut answer = gather.finish()?;
            if request.scope.is_restricted() {
                // Scan statistics would leak information about streams that the caller may not read.
                answer.stats = ScanStats::default();
            }
            let took = QueryTimings { queued, execution: since.elapsed(), gather: gather_time, merge: began.elapsed() };
            let written = answer.into_writer(request.encoding, took);
            held.resize(written.bytes());
            held.handle().check_memory_limit()?;
            Ok(QueryReply::new(written, held))
        };
        let (reply, ..) = run_in_slice(context, slice, finish).await.ok_or(QueryError::Cancelled)?;
        cost.mark_finished();
        reply
    }
}

/// Returns true if the error means that a shard could not be read, as opposed to a problem with the query.
fn is_shard_failure(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::Unavailable { .. }
            | QueryError::Damaged { .. }
            | QueryError::Storage { .. }
            | QueryError::Codec { .. }
    )
}
