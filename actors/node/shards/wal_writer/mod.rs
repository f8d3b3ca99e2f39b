//! `log-writer`: owns the node's single WAL and performs group commits for all shards.
//!
//! Parent: `node`. It receives `Persist` from replicas, writes all queued operations with one vectored write and one sync on the WAL
//! thread, and then acknowledges them. `Open` is a barrier: it returns the replica's Raft log as of all earlier messages, and from then on
//! completions for older incarnations of that replica are dropped.
//!
//! A restart would lose nothing that was acknowledged, but the WAL may contain unacknowledged writes. So a panic in this actor, like a
//! failed write or sync, exits the process, and recovery determines what is durable.

pub mod service;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use millpond_core::entry::{RaftEntry, RaftEntryKind, RaftPosition, RecoveredRaftLog};
use millpond_core::health::{DiskLatency, SyncSource};
use millpond_core::id::{Incarnation, RaftIndex, ReplicaId, ShardId};
use millpond_core::limits;
use millpond_core::shard::Command;
use millpond_core::storage::error::StorageError;
use millpond_core::storage::wal::{RaftLogOp, Wal, WalSpaceStatus};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::context::messages::ReplicaMessage;
use crate::context::state::{DiskSpaceLevel, NodeState};
use crate::runtime::env::{Env, ExitReason, ThreadPoolKind};
use crate::runtime::metrics::{DurationHistogram, MetricSet, Metrics, OptionalGauge};
use crate::runtime::supervision::{Actor, ActorError, SelfRef};

/// The approximate overhead of a WAL record, in addition to its payload.
const RECORD_OVERHEAD_BYTES: usize = 64;

pub enum WalWriterMessage {
    /// Makes `op` durable, then replies with `Persisted { number }`.
    Persist {
        shard: ShardId,
        replica: ReplicaId,
        incarnation: Incarnation,
        /// An id that the replica chose for this write. The reply repeats it.
        number: u64,
        op: RaftLogOp,
        reply: SelfRef<ReplicaMessage>,
    },
    /// Sent when a replica actor starts. Replies with the stored Raft log and drops pending requests from earlier runs of that actor.
    Open { shard: ShardId, replica: ReplicaId, incarnation: Incarnation, reply: SelfRef<ReplicaMessage> },
    /// Allows the WAL to discard Raft entries that a durable snapshot covers.
    Trim {
        shard: ShardId,
        replica: ReplicaId,
        /// The last entry to discard.
        through: RaftPosition,
    },
    /// Discards the Raft log of a permanently removed replica. No incarnation of the replica is running.
    Forget { shard: ShardId, replica: ReplicaId },
    /// Reads Raft entries that are no longer in memory, for a slow follower.
    Read {
        shard: ShardId,
        from: RaftIndex,
        /// The last index to read, inclusive.
        through: RaftIndex,
        /// Reading stops at this many payload bytes.
        bytes_max: u64,
        /// An id that the replica chose for this read. The reply repeats it.
        number: u64,
        reply: SelfRef<ReplicaMessage>,
    },
    /// Removes everything from the disk that was trimmed before the first message with this `round`. The reply says whether that is done.
    /// Repeat the message until it is.
    Purge { round: RaftIndex, reply: oneshot::Sender<bool> },
    /// The WAL thread finished a group commit and returns the WAL.
    Committed(Box<FinishedGroupCommit>),
    /// Retries the writes that were deferred because the disk was full.
    Retry,
}

/// The result of a group commit (one write and sync for many shards), together with the WAL that it borrowed.
pub struct FinishedGroupCommit {
    wal: Wal,
    outcome: Result<GroupCommit, StorageError>,
    elapsed: Duration,
}

/// What one group commit (one WAL write and sync for many shards) produced: the replies to send, the deferred writes and the WAL's state.
#[derive(Default)]
struct GroupCommit {
    bytes: u64,
    replies: Vec<(SelfRef<ReplicaMessage>, ShardId, Incarnation, WalReply)>,
    /// Writes that did not fit on the full disk, and all later messages for the same shards.
    deferred: Vec<WalWriterMessage>,
    pinning: Vec<ShardId>,
    wal_bytes: u64,
    /// Whether the WAL is over its limit or is being purged, so that the pinning shards cannot wait for their followers.
    must_trim: bool,
    disk_space: Option<DiskSpaceLevel>,
}

enum WalReply {
    Persisted(u64),
    Opened(RecoveredRaftLog),
    Fetched(u64, Vec<RaftEntry>),
}

pub struct WalWriterArguments {
    pub env: Env,
    /// Used to publish the disk space status.
    pub node_state: NodeState,
    /// Called with the latency of each group commit that wrote something.
    pub on_sync: Box<dyn Fn(Duration) + Send + Sync>,
    pub metrics: Arc<WalMetrics>,
}

/// The actor that owns the node's WAL.
pub struct WalWriter {
    /// `None` while a group commit is running on the WAL thread.
    wal: Option<Wal>,
    waiting: VecDeque<WalWriterMessage>,
    /// Writes that did not fit on the full disk. They are retried while consensus continues.
    deferred: VecDeque<WalWriterMessage>,
    /// Whether a timer is already set to retry the writes that were deferred because the disk was full.
    retry_scheduled: bool,
    /// Whether to run WAL maintenance even with nothing to write, because the disk was full and may have free space again.
    needs_space_check: bool,
    newest: BTreeMap<ShardId, Incarnation>,
    arguments: WalWriterArguments,
}

impl Actor for WalWriter {
    type Message = WalWriterMessage;
    /// The WAL must be recovered and synced.
    type Arguments = (Wal, WalWriterArguments);

    async fn pre_start(_: &SelfRef<WalWriterMessage>, (wal, arguments): Self::Arguments) -> Result<Self, ActorError> {
        let (waiting, deferred, newest) = (VecDeque::new(), VecDeque::new(), BTreeMap::new());
        let wal = Some(wal);
        Ok(Self { wal, waiting, deferred, retry_scheduled: false, needs_space_check: false, newest, arguments })
    }

    async fn handle(
        &mut self,
        myself: &SelfRef<WalWriterMessage>,
        message: WalWriterMessage,
    ) -> Result<(), ActorError> {
        self.advance(myself, message);
        Ok(())
    }
}

impl WalWriter {
    fn advance(&mut self, myself: &SelfRef<WalWriterMessage>, message: WalWriterMessage) {
        match message {
            WalWriterMessage::Committed(committed) => self.committed(myself, *committed),
            WalWriterMessage::Retry => {
                self.needs_space_check = true;
                self.retry_scheduled = false;
                self.deferred.append(&mut self.waiting);
                self.waiting = std::mem::take(&mut self.deferred);
            }
            WalWriterMessage::Open { shard, incarnation, .. } => {
                self.newest.insert(shard, incarnation);
                self.waiting.push_back(message);
            }
            // A deferred trim would be overtaken. Dropping the reply tells the sender to try again.
            WalWriterMessage::Purge { .. } if !self.deferred.is_empty() => {}
            WalWriterMessage::Persist { .. }
            | WalWriterMessage::Purge { .. }
            | WalWriterMessage::Trim { .. }
            | WalWriterMessage::Forget { .. }
            | WalWriterMessage::Read { .. } => self.waiting.push_back(message),
        }
        if self.waiting.is_empty() && !self.needs_space_check {
            return;
        }
        let Some(mut wal) = self.wal.take() else { return };
        self.needs_space_check = false;
        let group = self.take_group();
        let node_state = self.arguments.node_state.clone();
        node_state.health().begin_sync(SyncSource::Wal, allowance(&group));
        let work = myself.job(move || {
            let started = Instant::now();
            let outcome = commit(&mut wal, group);
            node_state.health().end_sync(SyncSource::Wal);
            WalWriterMessage::Committed(Box::new(FinishedGroupCommit { wal, outcome, elapsed: started.elapsed() }))
        });
        self.arguments.env.blocking.run(ThreadPoolKind::Wal, work);
    }

    /// Takes the messages for the next group commit, in order, up to the group size limit. A single larger message is allowed.
    fn take_group(&mut self) -> Vec<WalWriterMessage> {
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(message) = self.waiting.pop_front() {
            let size = estimated_bytes(&message);
            if !group.is_empty() && bytes + size > self.arguments.env.knobs.group_bytes_max {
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

    /// Returns whether the message comes from a replica actor that has since restarted. The restarted actor has read the Raft log without
    /// this write.
    fn is_stale(&self, message: &WalWriterMessage) -> bool {
        match message {
            WalWriterMessage::Persist { shard, incarnation, .. } => {
                self.newest.get(shard).is_none_or(|newest| incarnation < newest)
            }
            WalWriterMessage::Open { shard, incarnation, .. } => {
                self.newest.get(shard).is_some_and(|newest| incarnation < newest)
            }
            WalWriterMessage::Trim { .. }
            | WalWriterMessage::Forget { .. }
            | WalWriterMessage::Read { .. }
            | WalWriterMessage::Purge { .. }
            | WalWriterMessage::Committed(_)
            | WalWriterMessage::Retry => false,
        }
    }

    fn committed(&mut self, myself: &SelfRef<WalWriterMessage>, committed: FinishedGroupCommit) {
        let group = match committed.outcome {
            Ok(group) => group,
            Err(error) => {
                self.arguments.env.halt.halt(ExitReason::Wal, &format!("cannot write the WAL: {error}"));
                return;
            }
        };
        self.wal = Some(committed.wal);
        self.arguments.metrics.wal_committed(group.bytes, committed.elapsed, group.wal_bytes);
        if group.bytes > 0 {
            (self.arguments.on_sync)(committed.elapsed);
        }
        for (replica, shard, incarnation, wal_reply) in group.replies {
            if self.newest.get(&shard).is_some_and(|newest| incarnation < *newest) {
                continue;
            }
            let message = match wal_reply {
                WalReply::Persisted(number) => ReplicaMessage::Persisted { incarnation, number },
                WalReply::Opened(recovered) => ReplicaMessage::Opened { incarnation, recovered },
                WalReply::Fetched(number, entries) => ReplicaMessage::Fetched { number, entries },
            };
            // A failed send is harmless: a replica that has stopped reads its Raft log again when it restarts.
            let _ = replica.cast(message);
        }
        if !group.deferred.is_empty() {
            tracing::warn!(name: "disk_full", entries = group.deferred.len(), "the disk is full: non-essential WAL writes are deferred until space is free");
            self.deferred.extend(group.deferred);
        }
        let full = group.disk_space == Some(DiskSpaceLevel::ReserveOnly) || !self.deferred.is_empty();
        if full && !std::mem::replace(&mut self.retry_scheduled, true) {
            drop(myself.cast_after(limits::DISK_FULL_RETRY, WalWriterMessage::Retry));
        }
        for shard in group.pinning {
            if let Some(replica) = self.arguments.node_state.shards().replica(shard) {
                let _ = replica.cast(ReplicaMessage::Seal { force_trim: group.must_trim });
            }
        }
        if let Some(free_bytes) = group.disk_space {
            self.arguments.node_state.disk().set_space(free_bytes);
        }
    }
}

fn shard_of(message: &WalWriterMessage) -> Option<ShardId> {
    match message {
        WalWriterMessage::Persist { shard, .. }
        | WalWriterMessage::Open { shard, .. }
        | WalWriterMessage::Forget { shard, .. }
        | WalWriterMessage::Trim { shard, .. } => Some(*shard),
        WalWriterMessage::Read { .. }
        | WalWriterMessage::Purge { .. }
        | WalWriterMessage::Committed(_)
        | WalWriterMessage::Retry => None,
    }
}

/// Returns the approximate number of bytes that a message adds to a group commit.
fn estimated_bytes(message: &WalWriterMessage) -> usize {
    let WalWriterMessage::Persist { op: RaftLogOp::Append { entries, .. }, .. } = message else {
        return RECORD_OVERHEAD_BYTES;
    };
    entries.iter().map(|entry| entry.payload.len() + RECORD_OVERHEAD_BYTES).sum::<usize>() + RECORD_OVERHEAD_BYTES
}

/// Returns the time that a group commit may take on a healthy disk, apart from its sync.
fn allowance(group: &[WalWriterMessage]) -> Duration {
    if group.iter().any(|message| matches!(message, WalWriterMessage::Open { .. })) {
        return limits::LOG_LOAD_ALLOWANCE;
    }
    DiskLatency::allowance(group.iter().map(estimated_bytes).sum::<usize>() as u64)
}

/// Returns the WAL format version that the shard commands in `op` require.
fn required_version(shard: ShardId, op: &RaftLogOp) -> u32 {
    let RaftLogOp::Append { entries, .. } = op else { return 0 };
    let commands = entries.iter().filter(|entry| shard != ShardId::METADATA && entry.kind == RaftEntryKind::Normal);
    commands.map(|entry| Command::wal_version(&entry.payload)).max().unwrap_or(0)
}

/// Performs one group commit. Runs on the WAL thread.
fn commit(wal: &mut Wal, messages: Vec<WalWriterMessage>) -> Result<GroupCommit, StorageError> {
    let mut group = GroupCommit::default();
    let (mut persisted, mut purges) = (Vec::new(), Vec::new());
    for message in messages {
        if shard_of(&message).is_some_and(|shard| group.deferred.iter().any(|held| shard_of(held) == Some(shard))) {
            group.deferred.push(message);
            continue;
        }
        match message {
            WalWriterMessage::Persist { shard, replica, incarnation, number, op, reply } => {
                wal.require_version(required_version(shard, &op));
                match wal.append(shard, replica, op.clone()) {
                    Err(StorageError::Full { .. }) => {
                        let again = WalWriterMessage::Persist { shard, replica, incarnation, number, op, reply };
                        group.deferred.push(again);
                    }
                    outcome => {
                        outcome?;
                        persisted.push((reply, shard, incarnation, WalReply::Persisted(number)));
                    }
                }
            }
            WalWriterMessage::Trim { shard, replica, through } => {
                match wal.append(shard, replica, RaftLogOp::Trim { through }) {
                    Err(StorageError::Full { .. }) => {
                        group.deferred.push(WalWriterMessage::Trim { shard, replica, through });
                    }
                    outcome => outcome?,
                }
            }
            WalWriterMessage::Forget { shard, replica } => match wal.forget(shard, replica) {
                Err(StorageError::Full { .. }) => group.deferred.push(WalWriterMessage::Forget { shard, replica }),
                outcome => outcome?,
            },
            WalWriterMessage::Open { shard, replica, incarnation, reply } => {
                group.bytes += wal.flush()?.bytes;
                group.replies.append(&mut persisted);
                group.replies.push((reply, shard, incarnation, WalReply::Opened(wal.load(shard, replica)?)));
            }
            WalWriterMessage::Read { shard, from, through, bytes_max, number, reply } => {
                let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
                // If the entries were trimmed, reply with none. The follower then needs a snapshot.
                let entries = match wal.read(shard, from, RaftIndex(through.0 + 1), bytes_max) {
                    Err(StorageError::EntryUnavailable { .. }) => Vec::new(),
                    outcome => outcome?,
                };
                group.replies.push((reply, shard, Incarnation(u64::MAX), WalReply::Fetched(number, entries)));
            }
            WalWriterMessage::Purge { .. } if !group.deferred.is_empty() => {}
            WalWriterMessage::Purge { round, reply } => {
                wal.begin_purge(round.0)?;
                purges.push(reply);
            }
            WalWriterMessage::Committed(_) | WalWriterMessage::Retry => {
                unreachable!("handled before grouping")
            }
        }
    }
    group.bytes += wal.flush()?.bytes;
    group.replies.append(&mut persisted);
    let maintenance = wal.maintain()?;
    // The sender may have stopped waiting.
    purges.into_iter().for_each(|reply| reply.send(!wal.is_purging()).unwrap_or(()));
    group.pinning = maintenance.pinning;
    group.must_trim = maintenance.over_limit || wal.is_purging() && !millpond_core::mutant!(PurgeLeavesPinnedFile);
    group.wal_bytes = wal.bytes();
    group.disk_space = Some(match wal.space() {
        WalSpaceStatus::Ample => DiskSpaceLevel::Ample,
        WalSpaceStatus::ReserveOnly => DiskSpaceLevel::ReserveOnly,
    });
    Ok(group)
}

/// The latency and size of group commits, and the size of the WAL.
#[derive(Debug)]
pub struct WalMetrics {
    fsync: DurationHistogram,
    group_bytes: Histogram,
    bytes: OptionalGauge,
}

impl MetricSet for WalMetrics {
    fn register(metrics: &Metrics) -> Self {
        // Histogram buckets from 1 KiB to 16 MiB.
        let group_bytes = Histogram::new(exponential_buckets(1_024.0, 2.0, 15));
        metrics.insert("wal_group_bytes", "Bytes written by one group commit", group_bytes.clone());
        Self {
            fsync: metrics.add("wal_fsync_seconds", "Duration of one write and fdatasync of the WAL"),
            group_bytes,
            bytes: metrics.add("wal_bytes", "Total size of the WAL files"),
        }
    }
}

impl WalMetrics {
    /// Records a durable group commit, and the size of the WAL after it.
    #[expect(clippy::cast_precision_loss, reason = "a histogram does not need exact sizes")]
    fn wal_committed(&self, group_bytes: u64, took: Duration, wal_bytes: u64) {
        self.fsync.observe(took);
        self.group_bytes.observe(group_bytes as f64);
        self.bytes.set(i64::try_from(wal_bytes).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;

    #[test]
    fn the_wal_size_is_exported_after_the_first_commit() {
        let registry = Metrics::default();
        let metrics = registry.of::<WalMetrics>();
        let empty = registry.encode().unwrap();
        assert!(!empty.lines().any(|line| line.starts_with("millpond_wal_bytes")), "unexpected sample:\n{empty}");
        metrics.wal_committed(4_096, Duration::from_millis(2), 64 << 20);
        assert_scraped(&registry, &["millpond_wal_fsync_seconds_count 1", "millpond_wal_bytes 67108864"]);
    }
}
