//! The `GROUP/snapshotter` actor: writes a group's snapshot files.
//!
//! Parent: `shard-N` or `metadata`. The replica sends it one snapshot at a time, and is notified when the file is durable under its final
//! name. The snapshotter then deletes the segments that the snapshot no longer lists because they expired or were compacted. Segments that
//! are leased to a transfer are deleted later.
//!
//! A restart loses the current job. The replica sends it again when the snapshotter has restarted. Pending deletions wait for the next
//! snapshot or the replica's next start.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond::entry::{Members, SegmentMeta};
use millpond::id::{Offset, ShardId};
use millpond::limits;
use millpond::shard::lifecycle::SealStage;
use millpond::storage::disk::Disk;
use millpond::storage::{segment, snapshot};
use tokio::task::JoinHandle;

use crate::env::{Env, Lane};
use crate::machine::{MachineError, SealWork};
use crate::messages::ReplicaMessage;
use crate::site::folder::Folder;
use crate::supervision::{Actor, ActorError, Address, Own};

#[derive(Debug)]
pub enum SnapshotterMessage {
    /// Writes the snapshot of a seal.
    Write {
        work: Arc<SealWork>,
        /// All segments of the shard, including this seal's. Empty for the metadata group.
        manifest: Vec<SegmentMeta>,
        /// Offset ranges of segments that the manifest replaces with others.
        replaced: BTreeSet<(Offset, Offset)>,
        /// The group's members at the seal.
        members: Members,
        /// The replica incarnation that waits for the result.
        reply: Own<ReplicaMessage>,
    },
    /// Deletes segments that a durable snapshot no longer lists.
    Remove { shard: ShardId, gone: Gone },
    /// A deletion attempt ended.
    Removed {
        shard: ShardId,
        gone: Gone,
        /// The number of files that remain because they are leased.
        left: Result<usize, MachineError>,
    },
    /// A job of this incarnation panicked on a worker thread. Contains the job's name, for the supervision tree.
    WorkPanicked(&'static str),
}

/// Segments that no snapshot lists any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gone {
    /// Retention dropped all segments below this offset.
    first: Offset,
    /// Offset ranges of segments whose records are in another segment.
    replaced: BTreeSet<(Offset, Offset)>,
}

impl Gone {
    pub fn new(first: Offset, replaced: BTreeSet<(Offset, Offset)>) -> Self {
        Self { first, replaced }
    }

    fn remove(&self, disk: &dyn Disk, shard: ShardId) -> Result<usize, MachineError> {
        let ended = if self.first > Offset(0) { segment::remove_below(disk, shard, self.first)? } else { 0 };
        let replaced =
            if self.replaced.is_empty() { 0 } else { snapshot::remove_replaced(disk, shard, &self.replaced)? };
        Ok(ended + replaced)
    }

    fn and(mut self, other: Self) -> Self {
        self.replaced.extend(other.replaced);
        Self { first: self.first.max(other.first), ..self }
    }
}

#[derive(Debug)]
pub struct Snapshotter;

#[derive(Debug)]
pub struct SnapshotterArguments {
    pub replica: Address<ReplicaMessage>,
    pub folder: Folder,
    pub env: Env,
}

#[derive(Debug)]
pub struct SnapshotterState {
    arguments: SnapshotterArguments,
    /// The deletion that is waiting to be retried, and its timer.
    retry: Option<(Gone, JoinHandle<()>)>,
}

impl Actor for Snapshotter {
    type Message = SnapshotterMessage;
    type Arguments = SnapshotterArguments;
    type State = SnapshotterState;

    async fn pre_start(
        &self,
        _: &Own<SnapshotterMessage>,
        arguments: SnapshotterArguments,
    ) -> Result<SnapshotterState, ActorError> {
        // A replica that is not running yet has no job to resend.
        let _ = arguments.replica.cast(ReplicaMessage::WorkerStarted(SealStage::Snapshot));
        Ok(SnapshotterState { arguments, retry: None })
    }

    async fn handle(
        &self,
        myself: &Own<SnapshotterMessage>,
        message: SnapshotterMessage,
        state: &mut SnapshotterState,
    ) -> Result<(), ActorError> {
        let disk = Arc::clone(&state.arguments.env.disk);
        match message {
            SnapshotterMessage::Write { work, manifest, replaced, members, reply } => {
                myself.detail("snapshot through", work.through());
                let myself = myself.clone();
                let write = move || {
                    let through = work.through();
                    let outcome = work.write_snapshot(&disk, manifest, &members);
                    let gone = Gone::new(work.first_offset(), replaced);
                    if outcome.is_ok() && gone != Gone::default() {
                        // If this incarnation has stopped, the replica deletes the files at its next start.
                        let _ = myself.cast(SnapshotterMessage::Remove { shard: work.shard(), gone });
                    }
                    ReplicaMessage::SnapshotWritten { through, outcome }
                };
                state.arguments.folder.run(&state.arguments.env, Lane::Snapshot, &reply, "writing a snapshot", write);
            }
            SnapshotterMessage::Remove { shard, gone } => {
                let removed = move || {
                    let left = gone.remove(&*disk, shard);
                    SnapshotterMessage::Removed { shard, gone, left }
                };
                let panicked = SnapshotterMessage::WorkPanicked("removing segments");
                state.arguments.folder.run_for(&state.arguments.env, myself, panicked, removed);
            }
            SnapshotterMessage::Removed { shard, gone, left } => state.removed(myself, shard, gone, left),
            SnapshotterMessage::WorkPanicked(what) => return Err(format!("{what} panicked on a worker thread").into()),
        }
        Ok(())
    }
}

impl SnapshotterState {
    /// Schedules a retry if files are leased or the deletion failed. All pending deletions share one timer.
    fn removed(
        &mut self,
        myself: &Own<SnapshotterMessage>,
        shard: ShardId,
        gone: Gone,
        left: Result<usize, MachineError>,
    ) {
        if let Err(error) = &left {
            tracing::warn!(%shard, %error, "cannot delete obsolete segments; will retry");
        }
        if matches!(left, Ok(0)) {
            return;
        }
        let waiting = self.retry.take().filter(|(_, timer)| !timer.is_finished());
        let gone = waiting.into_iter().fold(gone, |gone, (waiting, timer)| {
            timer.abort();
            gone.and(waiting)
        });
        let message = SnapshotterMessage::Remove { shard, gone: gone.clone() };
        self.retry = Some((gone, myself.cast_after(limits::LEASED_RETRY, message)));
    }
}
