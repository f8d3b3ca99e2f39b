//! `querier-K`: scatters a query over the shards, and gathers their parts.
//!
//! Parent: `query`. It receives queries from listeners and parts from its errands, one task for each shard that is
//! being read; it sends nothing but what it gathered. Where a part was cut, the same shard is asked to go on; where a shard
//! is lost, the query fails with its name, or goes on without it if the caller allowed that. The last step, from parts
//! to the bytes of the answer, is the listener's, on a worker thread. A restart loses the queries it had; their clients hear 503.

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

/// What a querier does.
pub(super) enum QuerierMessage {
    /// Answer a query.
    Ask {
        /// A number that no other query of this node has.
        ticket: u64,
        /// The query.
        ask: Ask,
    },
    /// Nobody waits for a query any more.
    Leave {
        /// The query.
        ticket: u64,
    },
    /// An errand came back.
    Found {
        /// For which query.
        ticket: u64,
        /// Its place among the errands of the query.
        errand: u64,
        /// What the shard holds of the answer.
        outcome: Result<Box<ShardAnswer>, QueryError>,
    },
    /// A query has reached its deadline.
    Expired {
        /// The query.
        ticket: u64,
    },
}

/// A query and who asks it.
pub(super) struct Ask {
    /// The query.
    pub(super) question: Box<Question>,
    /// When it must be answered.
    pub(super) deadline: Instant,
    /// How long it waited until it ran.
    pub(super) queued: Duration,
    /// What it costs.
    pub(super) cost: Cost,
    /// The listener that waits.
    pub(super) reply: RpcReplyPort<Result<Gathered, QueryError>>,
}

/// What the shards found for a query.
pub(super) struct Gathered {
    question: Box<Question>,
    gather: Gather,
    held: Held,
    queued: Duration,
    since: Instant,
    gathered: Duration,
}

/// Runs one querier.
#[derive(Debug)]
pub(super) struct Querier;

/// The state of a querier.
pub(super) struct QuerierState {
    myself: Own<QuerierMessage>,
    readers: Readers,
    queries: BTreeMap<u64, Running>,
}

/// A query whose answer is open.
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
    /// The place of the request among those of the query.
    number: usize,
    request: Arc<ShardRequest>,
}

/// A task that ends with its handle.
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

    /// Sends errands while there is room, and answers when the last came back.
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
                // A querier that ended has dropped its clients.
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
            // Who no longer waits has closed the connection.
            let _ = running.reply.send(Err(error));
        }
    }

    fn conclude(&mut self, ticket: u64) {
        if let Some(Running { found, timer, reply, .. }) = self.queries.remove(&ticket) {
            drop(timer);
            // Who no longer waits has closed the connection.
            let _ = reply.send(Ok(found));
        }
    }
}

impl Running {
    /// How many shards are read at once: fewer where the answer is large, so that it may take what one query may, and not just what
    /// parts on their way leave of that.
    fn fan_out(&self) -> usize {
        let (held, most) = (self.found.gather.bytes(), self.reader.cost().most());
        if held < most / 4 {
            return limits::QUERY_FANOUT_MAX;
        }
        // A part takes up to twice as much in memory as on its way.
        (most.saturating_sub(held) / (2 * limits::PARTIAL_BYTES)).clamp(1, limits::QUERY_FANOUT_MAX)
    }
}

impl Gathered {
    /// Adds a part; answers what to ask the same shard next.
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

    /// Makes the answer of it, on a worker thread.
    ///
    /// # Errors
    /// As [`Gather::finish`]; `QueryError::Cancelled` where the work panicked.
    pub(super) async fn conclude(self, site: &Site) -> Result<Reply, QueryError> {
        let Self { question, gather, mut held, queued, since, gathered } = self;
        let cost = held.cost().clone();
        let turn = cost.turn(false).await?;
        let finish = move |_: &_, began: Instant| {
            let mut answer = gather.finish()?;
            if question.scope.is_narrowed() {
                // How much was looked at tells of streams that are not seen.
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

/// Whether a shard is missing, rather than the query wrong.
fn is_loss(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::Unavailable { .. }
            | QueryError::Damaged { .. }
            | QueryError::Storage { .. }
            | QueryError::Codec { .. }
    )
}
