//! The `GROUP/snapshotter` actor: writes a group's snapshot files.
//!
//! Parent: `shard-N` or `metadata`. The replica sends it one snapshot at a time, and is notified when the file is durable under its final
//! name. The snapshotter then deletes the segments that the snapshot no longer lists because they expired or were compacted or tiered.
//! Segments that are leased to a transfer are deleted later, unless the disk is full.
//!
//! A restart loses the current job. The replica sends it again when the snapshotter has restarted. Pending deletions wait for the next
//! snapshot or the replica's next start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::entry::GroupMembership;
use millpond_core::id::{Offset, ShardId};
use millpond_core::limits;
use millpond_core::shard::lifecycle::SealStage;
use millpond_core::storage::cleanup;
use millpond_core::storage::disk::Disk;
use tokio::task::JoinHandle;

use super::replica_address;
use super::scrubber::GroupFiles;
use crate::context::messages::ReplicaMessage;
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::{Actor, ActorError, SelfRef};
use crate::shards::state_machine::{SealInput, SegmentManifest, StateMachineError};

#[derive(Debug)]
pub enum SnapshotterMessage {
    /// Writes a Raft group's snapshot file. For a shard, this is the last step of a seal, after the segment is written.
    Write {
        work: Arc<SealInput>,
        /// All segments of the shard, including the one just sealed.
        manifest: SegmentManifest,
        /// Offset ranges of old segments that compaction or repair has replaced with others.
        replaced: BTreeSet<(Offset, Offset)>,
        /// The Raft group's members at the snapshot's index.
        members: GroupMembership,
        /// The replica actor that waits for the result.
        reply: SelfRef<ReplicaMessage>,
    },
    /// Deletes segments that a durable snapshot no longer lists.
    Remove(ObsoleteSegments),
    /// An attempt to delete obsolete segment files has ended.
    Removed {
        obsolete: ObsoleteSegments,
        /// The number of files that remain because a peer is still fetching them.
        left: Result<usize, StateMachineError>,
    },
    /// A background job of this actor panicked on a worker thread. Contains the job's name, for the supervision tree.
    WorkPanicked(&'static str),
}

/// Segments that no snapshot lists any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObsoleteSegments {
    /// All segments below this offset were dropped or tiered.
    first: Offset,
    /// Offset ranges of segments whose records are in another segment.
    replaced: BTreeSet<(Offset, Offset)>,
}

impl ObsoleteSegments {
    pub fn new(first: Offset, replaced: BTreeSet<(Offset, Offset)>) -> Self {
        Self { first, replaced }
    }

    fn remove(&self, disk: &dyn Disk, shard: ShardId) -> Result<usize, StateMachineError> {
        let ended = if self.first > Offset(0) { cleanup::remove_below(disk, shard, self.first)? } else { 0 };
        let replaced =
            if self.replaced.is_empty() { 0 } else { cleanup::remove_replaced(disk, shard, &self.replaced)? };
        Ok(ended + replaced)
    }

    fn union(mut self, other: Self) -> Self {
        self.replaced.extend(other.replaced);
        Self { first: self.first.max(other.first), ..self }
    }
}

#[derive(Debug)]
pub struct Snapshotter {
    arguments: GroupFiles,
    /// The obsolete segments whose deletion is waiting to be retried, and the retry timer.
    retry: Option<(ObsoleteSegments, JoinHandle<()>)>,
}

impl Actor for Snapshotter {
    type Message = SnapshotterMessage;
    type Arguments = GroupFiles;

    async fn pre_start(_: &SelfRef<SnapshotterMessage>, arguments: GroupFiles) -> Result<Self, ActorError> {
        // Tell the replica to resend any job that was lost. A replica that is not running yet has none.
        let _ = replica_address(&arguments.context, arguments.shard)
            .cast(ReplicaMessage::WorkerStarted(SealStage::Snapshot));
        Ok(Self { arguments, retry: None })
    }

    async fn handle(
        &mut self,
        myself: &SelfRef<SnapshotterMessage>,
        message: SnapshotterMessage,
    ) -> Result<(), ActorError> {
        let GroupFiles { shard, ref dir, ref context } = self.arguments;
        let disk = Arc::clone(&context.env.disk);
        match message {
            SnapshotterMessage::Write { work, manifest, replaced, members, reply } => {
                myself.detail("snapshot through", work.through());
                let myself = myself.clone();
                let write = move || {
                    let through = work.through();
                    let obsolete = ObsoleteSegments::new(manifest.first_needed(work.first_local()), replaced);
                    let outcome = work.write_snapshot(&disk, manifest, &members);
                    if outcome.is_ok() && obsolete != ObsoleteSegments::default() {
                        // A failed send is harmless: the replica deletes obsolete segment files at its next start.
                        let _ = myself.cast(SnapshotterMessage::Remove(obsolete));
                    }
                    ReplicaMessage::SnapshotWritten { through, outcome }
                };
                dir.run(&context.env, ThreadPoolKind::Snapshot, &reply, "writing a snapshot", write);
            }
            SnapshotterMessage::Remove(obsolete) => {
                let removed = move || {
                    let left = obsolete.remove(&*disk, shard);
                    SnapshotterMessage::Removed { obsolete, left }
                };
                let panicked = SnapshotterMessage::WorkPanicked("removing segments");
                dir.run_for(&context.env, myself, panicked, removed);
            }
            SnapshotterMessage::Removed { obsolete, left } => self.removed(myself, obsolete, left),
            SnapshotterMessage::WorkPanicked(what) => return Err(format!("{what} panicked on a worker thread").into()),
        }
        Ok(())
    }
}

impl Snapshotter {
    /// Handles the result of deleting obsolete segments. Schedules a retry if that failed or a peer is still fetching some. All pending
    /// deletions share one timer.
    fn removed(
        &mut self,
        myself: &SelfRef<SnapshotterMessage>,
        obsolete: ObsoleteSegments,
        left: Result<usize, StateMachineError>,
    ) {
        let GroupFiles { shard, ref context, .. } = self.arguments;
        if let Err(error) = &left {
            tracing::warn!(%shard, %error, "cannot delete obsolete segments; will retry");
        }
        if matches!(left, Ok(0)) {
            return;
        }
        // A lease outlasts its transfer, and this node stores nothing until it has room. A backup yields only once writes have stopped.
        let is_blocked = context.state.is_blocked_by_full_disks(shard);
        let is_revoked =
            context.state.disk().check_space().is_err() && context.transfers.leases().revoke(shard, is_blocked);
        let delay = if is_revoked { Duration::ZERO } else { limits::LEASED_RETRY };
        let waiting = self.retry.take().filter(|(_, timer)| !timer.is_finished());
        let obsolete = waiting.into_iter().fold(obsolete, |obsolete, (waiting, timer)| {
            timer.abort();
            obsolete.union(waiting)
        });
        let message = SnapshotterMessage::Remove(obsolete.clone());
        self.retry = Some((obsolete, myself.cast_after(delay, message)));
    }
}
