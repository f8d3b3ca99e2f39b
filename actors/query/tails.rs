//! Tails: a log query that goes on. First what there is since its start, then every record that passes, as it is applied.
//!
//! A tail is a cursor for each shard: the next offset to look at. Offsets are given once, and what one replica has
//! applied every other applies as well, so nothing is left out or comes twice, whoever leads. A shard with a replica on
//! this node is followed there; another one on its leader, which answers when it has something new. A reader that
//! does not keep up holds the cursors where they are: what waits for it waits on the disks.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond::id::ShardId;
use millpond::limits;
use millpond::query::QueryError;
use millpond::query::ast::LogExpr;
use millpond::query::merge::{AnswerRecord, Outcome, records};
use millpond::query::partial::{Found, FoundRecords, Partial};
use millpond::query::plan::{Direction, LogQuery, OffsetQuery, Query, Want};
use millpond::query::turns::Kind;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Scope;
use super::places::Taken;
use super::reader::{Reader, Readers, ShardAnswer};
use super::turns::Held;

/// A tail to be opened.
#[derive(Clone, Debug)]
pub struct TailQuestion {
    /// Whose records, and which of them.
    pub scope: Scope,
    /// Which records.
    pub logs: LogExpr,
    /// From when on, in nanoseconds since the Unix epoch.
    pub start: i64,
    /// Most records of what was there before; the newest.
    pub limit: u32,
}

/// Records that a reader is sent together, and what they take.
#[derive(Debug)]
struct Frame {
    records: Vec<AnswerRecord>,
    held: Held,
}

/// An open tail. Dropping it ends it.
#[derive(Debug)]
pub struct Tail {
    history: Option<Frame>,
    frames: mpsc::Receiver<Result<Frame, QueryError>>,
    /// What the frame takes that the reader has now.
    shown: Option<Held>,
    _followers: JoinSet<()>,
    _place: Taken,
}

impl Drop for Tail {
    fn drop(&mut self) {
        if millpond::mutant!(LastFrameHeld) {
            std::mem::forget(self.shown.take());
        }
    }
}

impl Tail {
    pub(super) async fn open(
        readers: &Readers,
        question: TailQuestion,
        place: Taken,
        deadline: Instant,
    ) -> Result<Self, QueryError> {
        let (history, cursors) = history(readers, &question, deadline).await?;
        let reader = readers.reader(readers.turns().open(Kind::Tail));
        let (send, frames) = mpsc::channel(limits::TAIL_FRAMES_WAITING_MAX);
        let mut followers = JoinSet::new();
        for (shard, cursor) in cursors {
            let follower = Follower {
                reader: reader.clone(),
                readers: readers.clone(),
                shard,
                scope: question.scope.clone(),
                logs: question.logs.clone(),
                cursor,
            };
            followers.spawn(follower.run(send.clone()));
        }
        let history = (!history.records.is_empty()).then_some(history);
        Ok(Self { history, frames, shown: None, _followers: followers, _place: place })
    }

    /// The next records, at least one, in the order of each shard's offsets; what was there before comes first, in the
    /// order of time.
    ///
    /// # Errors
    /// Why the tail cannot go on.
    pub async fn next(&mut self) -> Result<Vec<AnswerRecord>, QueryError> {
        // Who asks for more has sent what came before.
        self.shown = None;
        let frame = match self.history.take() {
            Some(history) => history,
            // Followers end only with an error, or with the node.
            None => self.frames.recv().await.unwrap_or(Err(QueryError::Cancelled))?,
        };
        self.shown = Some(frame.held);
        Ok(frame.records)
    }
}

/// What there is since the start, and where each shard ended when it was read.
async fn history(
    readers: &Readers,
    question: &TailQuestion,
    deadline: Instant,
) -> Result<(Frame, BTreeMap<ShardId, u64>), QueryError> {
    let reader = readers.reader(readers.turns().client()?);
    reader.cost().go_on().await?;
    let TailQuestion { scope, logs, start, limit } = question;
    let query = LogQuery {
        logs: logs.clone(),
        start: *start,
        end: i64::MAX,
        limit: *limit,
        direction: Direction::Backward,
        after: None,
    };
    let mut gather = readers.gather(Query::Logs(query), scope);
    let mut held = reader.cost().hold(0);
    let request = Arc::new(gather.requests().remove(0));
    let mut cursors = BTreeMap::new();
    let mut shards = (0..reader.site().board.shards()).map(ShardId);
    let mut parts = JoinSet::new();
    // Each shard is read by a task of its own: a reading that nobody polls, while a part is continued below, could have
    // been given the turn that the others wait for.
    let read_next = |parts: &mut JoinSet<_>, shard: Option<ShardId>| {
        let Some(shard) = shard else { return };
        let (reader, request) = (reader.clone(), Arc::clone(&request));
        parts.spawn(async move { (shard, reader.read(shard, &request, deadline).await) });
    };
    for _ in 0..limits::QUERY_FANOUT_MAX {
        read_next(&mut parts, shards.next());
    }
    while let Some(part) = parts.join_next().await {
        let (shard, part) = part.map_err(|_| QueryError::Cancelled)?;
        let mut part = part?;
        read_next(&mut parts, shards.next());
        cursors.insert(shard, part.partial.end);
        loop {
            let next = gather.add(0, part.partial)?;
            held.join(part.held);
            held.set(gather.bytes());
            let Some(request) = next else { break };
            part = reader.read(shard, &Arc::new(request), deadline).await?;
        }
    }
    let Outcome::Records(mut records) = gather.finish()?.outcome else { return Err(QueryError::Cancelled) };
    // A part that was continued may have met records past the cursor: they come again, by offset.
    records.retain(|record| record.offset < cursors[&record.shard]);
    records.reverse();
    reader.cost().answered();
    Ok((Frame { records, held }, cursors))
}

/// Follows one shard.
struct Follower {
    reader: Reader,
    readers: Readers,
    shard: ShardId,
    scope: Scope,
    logs: LogExpr,
    cursor: u64,
}

impl Follower {
    async fn run(mut self, frames: mpsc::Sender<Result<Frame, QueryError>>) {
        loop {
            let frame = match self.read().await {
                Ok(None) => continue,
                Ok(Some(frame)) => Ok(frame),
                // Leadership moves, nodes come back, others give back what they hold: the cursor stays where it is.
                Err(
                    QueryError::Unavailable { .. }
                    | QueryError::Deadline
                    | QueryError::Storage { .. }
                    | QueryError::NoRoom { .. },
                ) => {
                    sleep(limits::TAIL_RETRY).await;
                    continue;
                }
                Err(error) => Err(error),
            };
            let ends = frame.is_err();
            if frames.send(frame).await.is_err() || ends {
                return;
            }
        }
    }

    /// Waits for something new and reads it; nothing after a while.
    async fn read(&mut self) -> Result<Option<Frame>, QueryError> {
        let limit = limits::TAIL_RECORDS_PER_FRAME;
        let want = Want::Offsets(OffsetQuery { logs: Some(self.logs.clone()), from: Some(self.cursor), limit });
        let request = Arc::new(self.scope.request(want, self.readers.hidden(&self.scope)));
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let asked = Instant::now();
        let part = if self.reader.follows(self.shard) {
            let led_by = self.reader.site().board.leader(self.shard);
            if !self.applied_more().await {
                return Ok(None);
            }
            self.reader.cost().rested(asked.elapsed());
            let standing = self.reader.site().board.standing(self.shard);
            if let Some(standing) = standing.filter(|now| millpond::mutant!(TailSkips) && now.leader != led_by) {
                self.cursor = standing.next_offset.0;
                return Ok(None);
            }
            match self.reader.read_here(self.shard, &request).await {
                // A damaged copy here says nothing about the others.
                Err(QueryError::Damaged { .. }) => self.reader.read(self.shard, &request, deadline).await?,
                read => read?,
            }
        } else {
            self.reader.read_past(self.shard, &request, Some(self.cursor), deadline).await?
        };
        let ShardAnswer { partial, held } = part;
        let found = found(partial)?;
        self.cursor = self.cursor.max(found.next);
        let records = records(self.shard, found);
        Ok((!records.is_empty()).then_some(Frame { records, held }))
    }

    /// Waits until the replica of this node has applied past the cursor; not longer than a while.
    async fn applied_more(&self) -> bool {
        let Some(seat) = self.reader.site().board.seat(self.shard) else { return false };
        let mut seat = seat.subscribe();
        let more = seat.wait_for(|seat| seat.standing.next_offset.0 > self.cursor);
        timeout(limits::TAIL_WAIT, more).await.is_ok_and(|seen| seen.is_ok())
    }
}

fn found(partial: Partial) -> Result<FoundRecords, QueryError> {
    match partial.found {
        Found::Records(found) => Ok(found),
        Found::Counts(_) | Found::Folds(_) | Found::Texts(_) | Found::Series(_) | Found::Overview(_) => {
            let why = "it answers another kind of request".to_owned();
            Err(QueryError::Codec { what: "partial answer".to_owned(), version: None, why })
        }
    }
}
