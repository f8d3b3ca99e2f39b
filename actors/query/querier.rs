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
use millpond::query::answer::Took;
use millpond::query::merge::Gather;
use millpond::query::partial::Seen;
use millpond::query::plan::ShardRequest;
use ractor::RpcReplyPort;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::reader::{Reader, Readers, ShardAnswer, micros, spend};
use super::turns::{Cost, Held};
use super::{Question, Reply};
use crate::site::Site;
use crate::supervision::{Actor, ActorError, Own};

pub(super) enum QuerierMessage {
    /// Runs a query.
    Ask {
        /// The query id, unique on this node.
        ticket: u64,
        ask: Ask,
    },
    /// Cancels a query.
    Leave { ticket: u64 },
    /// A shard read completed.
    Found {
        ticket: u64,
        /// The id of the read within the query.
        errand: u64,
        outcome: Result<Box<ShardAnswer>, QueryError>,
    },
    /// A query reached its deadline.
    Expired { ticket: u64 },
}

/// A query submitted to a querier.
pub(super) struct Ask {
    pub(super) question: Box<Question>,
    pub(super) deadline: Instant,
    /// The time spent waiting for admission.
    pub(super) queued: Duration,
    /// The query's scheduler handle.
    pub(super) cost: Cost,
    pub(super) reply: RpcReplyPort<Result<Gathered, QueryError>>,
}

/// The partial results gathered for a query.
pub(super) struct Gathered {
    question: Box<Question>,
    gather: Gather,
    held: Held,
    queued: Duration,
    since: Instant,
    gathered: Duration,
}

/// The querier actor.
#[derive(Debug)]
pub(super) struct Querier;

pub(super) struct QuerierState {
    myself: Own<QuerierMessage>,
    readers: Readers,
    queries: BTreeMap<u64, Running>,
}

/// A query in progress.
struct Running {
    reader: Reader,
    found: Gathered,
    deadline: Instant,
    timer: Task,
    waiting: VecDeque<Errand>,
    errands: BTreeMap<u64, (Errand, Task)>,
    numbered: u64,
    reply: RpcReplyPort<Result<Gathered, QueryError>>,
}

/// One request to one shard.
#[derive(Clone)]
struct Errand {
    shard: ShardId,
    /// The index of the request among the query's shard requests.
    number: usize,
    request: Arc<ShardRequest>,
}

/// A task that is aborted on drop.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Actor for Querier {
    type Message = QuerierMessage;
    type Arguments = Readers;
    type State = QuerierState;

    async fn pre_start(&self, myself: &Own<QuerierMessage>, readers: Readers) -> Result<QuerierState, ActorError> {
        Ok(QuerierState { myself: myself.clone(), readers, queries: BTreeMap::new() })
    }

    async fn handle(
        &self,
        _: &Own<QuerierMessage>,
        message: QuerierMessage,
        state: &mut QuerierState,
    ) -> Result<(), ActorError> {
        match message {
            QuerierMessage::Ask { ticket, ask } => state.ask(ticket, ask),
            QuerierMessage::Leave { ticket } => state.leave(ticket),
            QuerierMessage::Found { ticket, errand, outcome } => state.found(ticket, errand, outcome),
            QuerierMessage::Expired { ticket } => state.fail(ticket, QueryError::Deadline),
        }
        Ok(())
    }
}

impl QuerierState {
    fn ask(&mut self, ticket: u64, ask: Ask) {
        let Ask { question, deadline, queued, cost, reply } = ask;
        let gather = self.readers.gather(question.query.clone(), &question.scope).explaining(question.explain);
        let requests: Vec<Arc<ShardRequest>> = gather.requests().into_iter().map(Arc::new).collect();
        let mut waiting = VecDeque::new();
        for shard in (0..self.readers.site().board.shards()).map(ShardId) {
            let errand =
                |(number, request): (usize, &Arc<ShardRequest>)| Errand { shard, number, request: request.clone() };
            waiting.extend(requests.iter().enumerate().map(errand));
        }
        let since = Instant::now();
        let expired = self.myself.cast_after(deadline - since, QuerierMessage::Expired { ticket });
        let timer = Task(expired);
        let found = Gathered { question, gather, held: cost.hold(0), queued, since, gathered: Duration::ZERO };
        let reader = self.readers.reader(cost);
        let running = Running { reader, found, deadline, timer, waiting, errands: BTreeMap::new(), numbered: 0, reply };
        self.queries.insert(ticket, running);
        self.pump(ticket);
    }

    /// Starts shard reads up to the fan-out limit, and replies once the last one has completed.
    fn pump(&mut self, ticket: u64) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        while running.errands.len() < running.fan_out()
            && let Some(errand) = running.waiting.pop_front()
        {
            running.numbered += 1;
            let (number, deadline) = (running.numbered, running.deadline);
            let (myself, reader, sent) = (self.myself.clone(), running.reader.clone(), errand.clone());
            let task = tokio::spawn(async move {
                let asked = Instant::now();
                let read = reader.read(sent.shard, &sent.request, deadline).await;
                let outcome = read.map(|mut part| {
                    part.partial.made.asked = micros(asked.elapsed());
                    Box::new(part)
                });
                // If the querier has stopped, its queries have already failed.
                let _ = myself.cast(QuerierMessage::Found { ticket, errand: number, outcome });
            });
            running.errands.insert(number, (errand, Task(task)));
        }
        if running.errands.is_empty() {
            self.conclude(ticket);
        }
    }

    fn found(&mut self, ticket: u64, errand: u64, outcome: Result<Box<ShardAnswer>, QueryError>) {
        let Some(running) = self.queries.get_mut(&ticket) else { return };
        let Some((Errand { shard, number, .. }, _)) = running.errands.remove(&errand) else { return };
        let found = &mut running.found;
        let may_miss = found.question.partial || millpond::mutant!(MissingShardLeftOut);
        let next = outcome.and_then(|part| found.add(number, *part));
        match next {
            Ok(None) => {}
            Ok(Some(request)) => running.waiting.push_front(Errand { shard, number, request: Arc::new(request) }),
            Err(error) if may_miss && is_loss(&error) => found.gather.miss(shard, error.to_string()),
            Err(error) => return self.fail(ticket, error),
        }
        self.pump(ticket);
    }

    fn leave(&mut self, ticket: u64) {
        let Some(running) = self.queries.remove(&ticket) else { return };
        if millpond::mutant!(LeftQueryHeld) {
            running.reader.cost().answered();
            std::mem::forget(running.found.held);
        }
    }

    fn fail(&mut self, ticket: u64, error: QueryError) {
        if let Some(running) = self.queries.remove(&ticket) {
            // The client may have disconnected.
            let _ = running.reply.send(Err(error));
        }
    }

    fn conclude(&mut self, ticket: u64) {
        if let Some(Running { found, timer, reply, .. }) = self.queries.remove(&ticket) {
            drop(timer);
            // The client may have disconnected.
            let _ = reply.send(Ok(found));
        }
    }
}

impl Running {
    /// Returns how many shards to read concurrently. The fan-out shrinks as the result grows, so that in-flight partial results do not use
    /// up the query's memory limit.
    fn fan_out(&self) -> usize {
        let (held, most) = (self.found.gather.bytes(), self.reader.cost().most());
        if held < most / 4 {
            return limits::QUERY_FANOUT_MAX;
        }
        // A partial result takes up to twice its encoded size in memory.
        (most.saturating_sub(held) / (2 * limits::PARTIAL_BYTES)).clamp(1, limits::QUERY_FANOUT_MAX)
    }
}

impl Gathered {
    /// Adds a partial result. Returns the follow-up request for the same shard, if any.
    fn add(
        &mut self,
        request: usize,
        ShardAnswer { partial, held }: ShardAnswer,
    ) -> Result<Option<ShardRequest>, QueryError> {
        let began = Instant::now();
        let next = self.gather.add(request, partial);
        self.gathered += began.elapsed();
        self.held.join(held);
        self.held.set(self.gather.bytes());
        next
    }

    /// Merges and encodes the response on a worker thread.
    ///
    /// # Errors
    /// Same as [`Gather::finish`], or `QueryError::Cancelled` if the worker panicked.
    pub(super) async fn conclude(self, site: &Site) -> Result<Reply, QueryError> {
        let Self { question, gather, mut held, queued, since, gathered } = self;
        let cost = held.cost().clone();
        let turn = cost.turn(false).await?;
        let finish = move |_: &_, began: Instant| {
            let mut answer = gather.finish()?;
            if question.scope.is_narrowed() {
                // Scan statistics would leak information about streams that the caller may not read.
                answer.seen = Seen::default();
            }
            let took = Took { queued, ran: since.elapsed(), gathered, merged: began.elapsed() };
            let written = answer.written(question.encoding, took);
            held.set(written.bytes());
            held.cost().check()?;
            Ok(Reply::new(written, held))
        };
        let (reply, ..) = spend(site, turn, finish).await.ok_or(QueryError::Cancelled)?;
        cost.answered();
        reply
    }
}

/// Returns true if the error means that a shard could not be read, as opposed to a problem with the query.
fn is_loss(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::Unavailable { .. }
            | QueryError::Damaged { .. }
            | QueryError::Storage { .. }
            | QueryError::Codec { .. }
    )
}
