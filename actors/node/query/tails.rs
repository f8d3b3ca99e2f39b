//! Live tailing. A tail returns the existing records since its start time, then each matching record as it is applied.
//!
//! A tail keeps one cursor per shard: the next offset to read. Offsets are never reused and all replicas apply the same records, so leader
//! changes cause neither gaps nor duplicates. A shard with a local replica is followed locally. Other shards are long-polled on their
//! leader. A slow client stops the cursors from advancing, so its backlog stays on disk. A shard that is added while the tail is open is
//! followed from its first offset.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::ast::LogExpr;
use millpond_core::query::merge::{MergeLimits, ResultData, ResultRecord, records};
use millpond_core::query::plan::{LogQuery, OffsetQuery, Query, SortDirection};
use millpond_core::query::scheduler::QueryOrigin;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::QueryScope;
use super::offsets::found;
use super::quota::TenantPermit;
use super::reader::{ShardQueryResult, ShardReader, ShardReaderFactory};
use super::time_slices::QueryMemory;

/// A request to open a tail.
#[derive(Clone, Debug)]
pub struct TailRequest {
    pub scope: QueryScope,
    pub logs: LogExpr,
    /// The start time, in nanoseconds since the Unix epoch.
    pub start: i64,
    /// The maximum number of existing records to return. The newest are kept.
    pub limit: u32,
    /// The [`LiveTail::position`] of an earlier tail. If set, this one continues from there and returns no other existing records.
    pub after: Option<Vec<u64>>,
}

/// A batch of records for the client, with its memory reservation.
#[derive(Debug)]
struct TailFrame {
    records: Vec<ResultRecord>,
    held: QueryMemory,
}

/// The result of one read of a shard, which may have found no matching record.
#[derive(Debug)]
struct ShardProgress {
    shard: ShardId,
    /// The offset after the records that were read.
    next: u64,
    frame: TailFrame,
}

/// An open tail. Dropping it closes the tail.
#[derive(Debug)]
pub struct LiveTail {
    history: Option<TailFrame>,
    is_history_truncated: bool,
    position: Vec<u64>,
    frames: mpsc::Receiver<Result<ShardProgress, QueryError>>,
    /// The memory reservation of the frame that was returned last.
    current_frame_memory: Option<QueryMemory>,
    _tailers: JoinSet<()>,
    _permit: TenantPermit,
}

impl Drop for LiveTail {
    fn drop(&mut self) {
        if millpond_core::mutant!(LastFrameHeld) {
            std::mem::forget(self.current_frame_memory.take());
        }
    }
}

impl LiveTail {
    pub(super) async fn open(
        readers: &ShardReaderFactory,
        question: TailRequest,
        permit: TenantPermit,
        deadline: Instant,
    ) -> Result<Self, QueryError> {
        let (history, is_history_truncated, position) = match question.after.clone() {
            Some(position) => (None, false, position),
            None => {
                let (frame, is_truncated, ends) = history(readers, &question, deadline).await?;
                ((!frame.records.is_empty()).then_some(frame), is_truncated, ends)
            }
        };
        let cursors = position.clone();
        let reader = readers.reader(readers.scheduler().open(QueryOrigin::Tail));
        let (send, frames) = mpsc::channel(limits::TAIL_FRAMES_WAITING_MAX);
        let TailRequest { scope, logs, .. } = question;
        let mut count = readers.context().state.shards().count_changes();
        let mut followers = JoinSet::new();
        followers.spawn(async move {
            let (mut tailers, mut followed) = (JoinSet::new(), 0);
            while let Ok(total) = count.wait_for(|count| *count > followed).await.map(|count| *count) {
                for shard in (followed..total).map(ShardId) {
                    let (reader, scope, logs) = (reader.clone(), scope.clone(), logs.clone());
                    let cursor = cursors.get(shard.0 as usize).copied().unwrap_or(0);
                    tailers.spawn(ShardTailer { reader, shard, scope, logs, cursor }.run(send.clone()));
                }
                followed = total;
            }
        });
        Ok(Self {
            history,
            is_history_truncated,
            position,
            frames,
            current_frame_memory: None,
            _tailers: followers,
            _permit: permit,
        })
    }

    /// Returns true if the next batch holds existing records.
    pub fn has_history(&self) -> bool {
        self.history.is_some()
    }

    /// Returns true if there were more existing records than the limit.
    pub fn is_history_truncated(&self) -> bool {
        self.is_history_truncated
    }

    /// Returns each shard's offset before which no more new records will be returned. A shard that is not listed is at 0.
    pub fn position(&self) -> &[u64] {
        &self.position
    }

    /// Returns the next non-empty batch of records. Existing records come first, in timestamp order. New records follow in offset order
    /// within each shard. Dropping the future loses no record.
    pub async fn next(&mut self) -> Result<Vec<ResultRecord>, QueryError> {
        // The caller has sent the previous frame, so release its memory.
        self.current_frame_memory = None;
        let frame = match self.history.take() {
            Some(history) => history,
            None => self.next_new().await?,
        };
        self.current_frame_memory = Some(frame.held);
        Ok(frame.records)
    }

    async fn next_new(&mut self) -> Result<TailFrame, QueryError> {
        loop {
            // The per-shard tail tasks stop only on an error or at shutdown.
            let ShardProgress { shard, next, frame } =
                self.frames.recv().await.unwrap_or(Err(QueryError::Cancelled))?;
            self.position.resize(self.position.len().max(shard.0 as usize + 1), 0);
            self.position[shard.0 as usize] = next;
            if !frame.records.is_empty() {
                return Ok(frame);
            }
        }
    }
}

/// Returns the existing records since the start time, whether there were more than the limit, and each shard's end offset at the time it was read.
async fn history(
    readers: &ShardReaderFactory,
    question: &TailRequest,
    deadline: Instant,
) -> Result<(TailFrame, bool, Vec<u64>), QueryError> {
    let reader = readers.reader(readers.scheduler().open_client()?);
    reader.cost().wait_until_runnable().await?;
    let TailRequest { scope, logs, start, limit, .. } = question;
    let query = LogQuery {
        logs: logs.clone(),
        start: *start,
        end: i64::MAX,
        // One more record shows whether there are too many.
        limit: limit + 1,
        direction: SortDirection::Backward,
        after: None,
    };
    let mut gather = readers.gather(Query::Logs(query), scope, MergeLimits::default());
    let mut held = reader.cost().reserve(0);
    let request = Arc::new(gather.requests().remove(0));
    let mut cursors = BTreeMap::new();
    let mut shards = (0..reader.context().state.shards().count()).map(ShardId);
    let mut parts = JoinSet::new();
    // Read each shard in its own task. Otherwise a read that is not polled while the loop below awaits a follow-up request could hold the
    // time slice that the others are waiting for.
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
            held.merge(part.held);
            held.resize(gather.bytes());
            let Some(request) = next else { break };
            part = reader.read(shard, &Arc::new(request), deadline).await?;
        }
    }
    let ResultData::Records(mut records) = gather.finish()?.data else { return Err(QueryError::Cancelled) };
    let is_truncated = records.len() > *limit as usize;
    records.truncate(*limit as usize);
    // A shard that was read more than once may have returned records past the offset at which live tailing starts. Drop them, so that they
    // are not sent twice.
    records.retain(|record| record.offset < cursors[&record.shard]);
    records.reverse();
    reader.cost().mark_finished();
    Ok((TailFrame { records, held }, is_truncated, cursors.into_values().collect()))
}

/// Follows the new records of one shard for a live tail.
struct ShardTailer {
    reader: ShardReader,
    shard: ShardId,
    scope: QueryScope,
    logs: LogExpr,
    cursor: u64,
}

impl ShardTailer {
    async fn run(mut self, frames: mpsc::Sender<Result<ShardProgress, QueryError>>) {
        loop {
            // A panic must end the tail, which would otherwise go on without this shard.
            let Ok(read) = AssertUnwindSafe(self.read()).catch_unwind().await else {
                let what = "the tail panicked; see the server log for details".to_owned();
                return drop(frames.send(Err(QueryError::Storage { shard: self.shard, what })).await);
            };
            let frame = match read {
                Ok(None) => continue,
                Ok(Some(frame)) => Ok(frame),
                // These errors are transient (leader change, node restart, memory pressure). Retry from the same cursor.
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

    /// Waits for new records and reads them. Returns `None` if none arrives in time.
    async fn read(&mut self) -> Result<Option<ShardProgress>, QueryError> {
        let limit = limits::TAIL_RECORDS_PER_FRAME;
        let query = OffsetQuery { logs: Some(self.logs.clone()), from: Some(self.cursor), limit, since: None };
        let request = Arc::new(self.reader.readers.offset_request(&self.scope, query));
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        let asked = Instant::now();
        let part = if self.reader.is_following(self.shard) {
            let led_by = self.reader.context().state.shards().leader(self.shard);
            if timeout(limits::TAIL_WAIT, self.reader.wait_for_record(self.shard, self.cursor)).await != Ok(true) {
                return Ok(None);
            }
            self.reader.cost().credit_idle_time(asked.elapsed());
            let report = self.reader.context().state.shards().status(self.shard);
            if let Some(report) = report.filter(|now| millpond_core::mutant!(TailSkips) && now.leader != led_by) {
                self.cursor = report.next_offset.0;
                return Ok(None);
            }
            match self.reader.read_local_applied(self.shard, &request).await {
                // The local replica's data is corrupt, so read through the leader, which can fall back to other replicas.
                Err(QueryError::Damaged { .. }) => self.reader.read(self.shard, &request, deadline).await?,
                read => read?,
            }
        } else {
            self.reader.read_past(self.shard, &request, Some(self.cursor), deadline).await?
        };
        let ShardQueryResult { partial, held } = part;
        let found = found(partial)?;
        self.cursor = self.cursor.max(found.next);
        let frame = TailFrame { records: records(self.shard, found, self.logs.spelling()), held };
        Ok(Some(ShardProgress { shard: self.shard, next: self.cursor, frame }))
    }
}
