//! `log-writer`: owns the node's single WAL and performs group commits for all shards.
//!
//! Parent: `node`. It receives `Persist` from replicas, writes all queued operations with one vectored write and one sync on the WAL
//! thread, and then acknowledges them. `Open` is a barrier: it returns the replica's Raft log as of all earlier messages, and from then on
//! completions for older incarnations of that replica are dropped.
//!
//! A restart would lose nothing that was acknowledged, but the WAL may contain unacknowledged writes. So a panic in this actor, like a
//! failed write or sync, exits the process, and recovery determines what is durable.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millpond::entry::{Entry, EntryKind, Position, Recovered};
use millpond::id::{Incarnation, Index, ReplicaId, ShardId};
use millpond::limits;
use millpond::shard::Command;
use millpond::storage::error::StorageError;
use millpond::storage::wal::{LogOp, Space, Wal};
use tokio::time::Instant;

use crate::board::{Board, Room};
use crate::env::{End, Env, Lane};
use crate::messages::ReplicaMessage;
use crate::metrics::Metrics;
use crate::supervision::{Actor, ActorError, Own};

/// The approximate overhead of a WAL record, in addition to its payload.
const RECORD_BYTES: usize = 64;

pub enum LogWriterMessage {
    /// Makes `op` durable, then replies with `Persisted { number }`.
    Persist {
        shard: ShardId,
        replica: ReplicaId,
        incarnation: Incarnation,
        /// The replica's identifier for this write.
        number: u64,
        op: LogOp,
        reply: Own<ReplicaMessage>,
    },
    /// Sent when a replica actor starts. Replies with the stored Raft log and drops pending requests of older incarnations.
    Open { shard: ShardId, replica: ReplicaId, incarnation: Incarnation, reply: Own<ReplicaMessage> },
    /// Allows the WAL to discard entries that a registered snapshot covers.
    Trim {
        shard: ShardId,
        replica: ReplicaId,
        /// The last entry to discard.
        through: Position,
    },
    /// Discards the Raft log of a permanently removed replica. No incarnation of the replica is running.
    Forget { shard: ShardId, replica: ReplicaId },
    /// Reads entries that are no longer in memory, for a slow follower.
    Read {
        shard: ShardId,
        from: Index,
        /// The last index to read, inclusive.
        through: Index,
        /// Reading stops at this many payload bytes.
        bytes_max: u64,
        /// The replica's identifier for this read.
        number: u64,
        reply: Own<ReplicaMessage>,
    },
    /// The WAL thread finished a group commit and returns the WAL.
    Committed(Box<Committed>),
    /// Retries the writes that were deferred because the disk was full.
    Retry,
}

/// The result of a group commit, together with the WAL that it borrowed.
pub struct Committed {
    wal: Wal,
    outcome: Result<Group, StorageError>,
    took: std::time::Duration,
}

/// The effects of one group commit.
#[derive(Default)]
struct Group {
    bytes: u64,
    tellings: Vec<(Own<ReplicaMessage>, ShardId, Incarnation, Telling)>,
    /// Writes that did not fit on the full disk, and all later messages for the same shards.
    deferred: Vec<LogWriterMessage>,
    pinning: Vec<ShardId>,
    wal_bytes: u64,
    over: bool,
    room: Option<Room>,
}

enum Telling {
    Persisted(u64),
    Opened(Recovered),
    Fetched(u64, Vec<Entry>),
}

/// The actor that owns the node's WAL.
#[derive(Debug)]
pub struct LogWriter;

pub struct LogWriterArguments {
    /// The WAL, recovered and synced.
    pub wal: Wal,
    pub env: Env,
    /// Used to publish the disk space status.
    pub board: Board,
    pub metrics: Arc<Metrics>,
}

pub struct LogWriterState {
    /// `None` while a group commit is running on the WAL thread.
    wal: Option<Wal>,
    waiting: VecDeque<LogWriterMessage>,
    /// Writes that did not fit on the full disk. They are retried while consensus continues.
    deferred: VecDeque<LogWriterMessage>,
    /// Whether a `Retry` is scheduled.
    retry_is_set: bool,
    /// Whether to run WAL maintenance even with nothing to write, because the disk was full and may have free space again.
    looks_for_room: bool,
    newest: BTreeMap<ShardId, Incarnation>,
    env: Env,
    board: Board,
    metrics: Arc<Metrics>,
}

impl Actor for LogWriter {
    type Message = LogWriterMessage;
    type Arguments = LogWriterArguments;
    type State = LogWriterState;

    async fn pre_start(
        &self,
        _: &Own<LogWriterMessage>,
        arguments: LogWriterArguments,
    ) -> Result<LogWriterState, ActorError> {
        let LogWriterArguments { wal, env, board, metrics } = arguments;
        let (waiting, deferred, newest) = (VecDeque::new(), VecDeque::new(), BTreeMap::new());
        let (retry_is_set, looks_for_room) = (false, false);
        let wal = Some(wal);
        Ok(LogWriterState { wal, waiting, deferred, retry_is_set, looks_for_room, newest, env, board, metrics })
    }

    async fn handle(
        &self,
        myself: &Own<LogWriterMessage>,
        message: LogWriterMessage,
        state: &mut LogWriterState,
    ) -> Result<(), ActorError> {
        state.advance(myself, message);
        Ok(())
    }
}

impl LogWriterState {
    fn advance(&mut self, myself: &Own<LogWriterMessage>, message: LogWriterMessage) {
        match message {
            LogWriterMessage::Committed(committed) => self.committed(myself, *committed),
            LogWriterMessage::Retry => {
                self.looks_for_room = true;
                self.retry_is_set = false;
                self.deferred.append(&mut self.waiting);
                self.waiting = std::mem::take(&mut self.deferred);
            }
            LogWriterMessage::Open { shard, incarnation, .. } => {
                self.newest.insert(shard, incarnation);
                self.waiting.push_back(message);
            }
            LogWriterMessage::Persist { .. }
            | LogWriterMessage::Trim { .. }
            | LogWriterMessage::Forget { .. }
            | LogWriterMessage::Read { .. } => self.waiting.push_back(message),
        }
        if self.waiting.is_empty() && !self.looks_for_room {
            return;
        }
        let Some(mut wal) = self.wal.take() else { return };
        self.looks_for_room = false;
        let group = self.take_group();
        let myself = myself.clone();
        let work = move || {
            let started = Instant::now();
            let outcome = commit(&mut wal, group);
            let committed = Committed { wal, outcome, took: started.elapsed() };
            // The mailbox is closed only when the process is exiting, and then nothing waits for the result.
            let _ = myself.cast(LogWriterMessage::Committed(Box::new(committed)));
        };
        self.env.blocking.run(Lane::Log, Box::new(work));
    }

    /// Takes the messages for the next group commit, in order, up to the group size limit. A single larger message is allowed.
    fn take_group(&mut self) -> Vec<LogWriterMessage> {
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(message) = self.waiting.pop_front() {
            let size = weight(&message);
            if !group.is_empty() && bytes + size > self.env.knobs.group_bytes_max {
                self.waiting.push_front(message);
                break;
            }
            bytes += size;
            if self.is_stale(&message) {
                continue;
            }
            if shard_of(&message).is_some_and(|shard| self.deferred.iter().any(|held| shard_of(held) == Some(shard))) {
                self.deferred.push_back(message);
                continue;
            }
            group.push(message);
        }
        group
    }

    /// Returns whether the message comes from an older incarnation of a replica. The newer one has read the Raft log without this write.
    fn is_stale(&self, message: &LogWriterMessage) -> bool {
        match message {
            LogWriterMessage::Persist { shard, incarnation, .. } => {
                self.newest.get(shard).is_none_or(|newest| incarnation < newest)
            }
            LogWriterMessage::Open { shard, incarnation, .. } => {
                self.newest.get(shard).is_some_and(|newest| incarnation < newest)
            }
            LogWriterMessage::Trim { .. }
            | LogWriterMessage::Forget { .. }
            | LogWriterMessage::Read { .. }
            | LogWriterMessage::Committed(_)
            | LogWriterMessage::Retry => false,
        }
    }

    fn committed(&mut self, myself: &Own<LogWriterMessage>, committed: Committed) {
        let group = match committed.outcome {
            Ok(group) => group,
            Err(error) => {
                self.env.halt.halt(End::Log, &format!("cannot write the WAL: {error}"));
                return;
            }
        };
        self.wal = Some(committed.wal);
        self.metrics.wal_committed(group.bytes, committed.took, group.wal_bytes);
        for (replica, shard, incarnation, telling) in group.tellings {
            if self.newest.get(&shard).is_some_and(|newest| incarnation < *newest) {
                continue;
            }
            let message = match telling {
                Telling::Persisted(number) => ReplicaMessage::Persisted { incarnation, number },
                Telling::Opened(recovered) => ReplicaMessage::Opened { incarnation, recovered },
                Telling::Fetched(number, entries) => ReplicaMessage::Fetched { number, entries },
            };
            // A replica that has stopped is restarted and opens its Raft log again.
            let _ = replica.cast(message);
        }
        if !group.deferred.is_empty() {
            tracing::warn!(name: "disk_full", entries = group.deferred.len(), "the disk is full: non-essential WAL writes are deferred until space is free");
            self.deferred.extend(group.deferred);
        }
        let full = group.room == Some(Room::ReserveOnly) || !self.deferred.is_empty();
        if full && !std::mem::replace(&mut self.retry_is_set, true) {
            drop(myself.cast_after(limits::DISK_FULL_RETRY, LogWriterMessage::Retry));
        }
        for shard in group.pinning {
            if let Some(replica) = self.board.replica(shard) {
                let _ = replica.cast(ReplicaMessage::Seal { let_go: group.over });
            }
        }
        if let Some(room) = group.room {
            self.board.room().send_if_modified(|current| std::mem::replace(current, room) != room);
        }
    }
}

fn shard_of(message: &LogWriterMessage) -> Option<ShardId> {
    match message {
        LogWriterMessage::Persist { shard, .. }
        | LogWriterMessage::Open { shard, .. }
        | LogWriterMessage::Forget { shard, .. }
        | LogWriterMessage::Trim { shard, .. } => Some(*shard),
        LogWriterMessage::Read { .. } | LogWriterMessage::Committed(_) | LogWriterMessage::Retry => None,
    }
}

/// Returns the approximate number of bytes that a message adds to a group commit.
fn weight(message: &LogWriterMessage) -> usize {
    let LogWriterMessage::Persist { op: LogOp::Append { entries, .. }, .. } = message else { return RECORD_BYTES };
    entries.iter().map(|entry| entry.payload.len() + RECORD_BYTES).sum::<usize>() + RECORD_BYTES
}

/// Returns the WAL format version that the shard commands in `op` require.
fn version_of(shard: ShardId, op: &LogOp) -> u32 {
    let LogOp::Append { entries, .. } = op else { return 0 };
    let commands = entries.iter().filter(|entry| shard != ShardId::METADATA && entry.kind == EntryKind::Normal);
    commands.map(|entry| Command::log_version(&entry.payload)).max().unwrap_or(0)
}

/// Performs one group commit. Runs on the WAL thread.
fn commit(wal: &mut Wal, messages: Vec<LogWriterMessage>) -> Result<Group, StorageError> {
    let mut group = Group::default();
    let mut persisted = Vec::new();
    for message in messages {
        if shard_of(&message).is_some_and(|shard| group.deferred.iter().any(|held| shard_of(held) == Some(shard))) {
            group.deferred.push(message);
            continue;
        }
        match message {
            LogWriterMessage::Persist { shard, replica, incarnation, number, op, reply } => {
                wal.need(version_of(shard, &op));
                match wal.append(shard, replica, op.clone()) {
                    Err(StorageError::Full { .. }) => {
                        let again = LogWriterMessage::Persist { shard, replica, incarnation, number, op, reply };
                        group.deferred.push(again);
                    }
                    outcome => {
                        outcome?;
                        persisted.push((reply, shard, incarnation, Telling::Persisted(number)));
                    }
                }
            }
            LogWriterMessage::Trim { shard, replica, through } => {
                match wal.append(shard, replica, LogOp::Trim { through }) {
                    Err(StorageError::Full { .. }) => {
                        group.deferred.push(LogWriterMessage::Trim { shard, replica, through });
                    }
                    outcome => outcome?,
                }
            }
            LogWriterMessage::Forget { shard, replica } => match wal.forget(shard, replica) {
                Err(StorageError::Full { .. }) => group.deferred.push(LogWriterMessage::Forget { shard, replica }),
                outcome => outcome?,
            },
            LogWriterMessage::Open { shard, replica, incarnation, reply } => {
                group.bytes += wal.flush()?.bytes;
                group.tellings.append(&mut persisted);
                group.tellings.push((reply, shard, incarnation, Telling::Opened(wal.load(shard, replica)?)));
            }
            LogWriterMessage::Read { shard, from, through, bytes_max, number, reply } => {
                let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
                // If the entries were trimmed, reply with none. The follower then needs a snapshot.
                let entries = match wal.read(shard, from, Index(through.0 + 1), bytes_max) {
                    Err(StorageError::NotHeld { .. }) => Vec::new(),
                    outcome => outcome?,
                };
                group.tellings.push((reply, shard, Incarnation(u64::MAX), Telling::Fetched(number, entries)));
            }
            LogWriterMessage::Committed(_) | LogWriterMessage::Retry => unreachable!("handled before grouping"),
        }
    }
    group.bytes += wal.flush()?.bytes;
    group.tellings.append(&mut persisted);
    let tended = wal.tend()?;
    group.pinning = tended.pinning;
    group.over = tended.over;
    group.wal_bytes = wal.bytes();
    group.room = Some(match wal.space() {
        Space::Ample => Room::Ample,
        Space::ReserveOnly => Room::ReserveOnly,
    });
    Ok(group)
}
