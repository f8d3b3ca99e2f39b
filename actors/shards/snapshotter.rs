//! `GROUP/snapshotter`: writes the snapshot file of a group and registers it.
//!
//! Parent: `shard-N` or `metadata`. Its replica gives it one snapshot at a time, and hears when the file is durable under its name.
//! Then it removes the segments that the snapshot does not name any more, because retention ended them or they were merged. Those that
//! are being copied go later.
//!
//! A restart loses the work at hand. The replica gives it out again when a new life of the snapshotter is there. Files that were to
//! be removed wait for the next snapshot, or for the replica's next start.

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

/// What a snapshotter does.
#[derive(Debug)]
pub enum SnapshotterMessage {
    /// Write the snapshot of this seal.
    Write {
        /// What was cut.
        work: Arc<SealWork>,
        /// Every segment of the shard, the one of this seal included; empty for the metadata group.
        manifest: Vec<SegmentMeta>,
        /// Segments whose records it names in another.
        replaced: BTreeSet<(Offset, Offset)>,
        /// The members of the group as of the seal.
        members: Members,
        /// The life of the replica that waits.
        reply: Own<ReplicaMessage>,
    },
    /// Remove segments that a durable snapshot does not name any more.
    Remove {
        /// The shard.
        shard: ShardId,
        /// They.
        gone: Gone,
    },
    /// They were removed, but for so many that are being copied, or why not.
    Removed {
        /// The shard.
        shard: ShardId,
        /// They.
        gone: Gone,
        /// Files that are left.
        left: Result<usize, MachineError>,
    },
    /// Work for this life panicked on a worker thread; named, for the tree.
    WorkPanicked(&'static str),
}

/// Segments that no snapshot names any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gone {
    /// The first offset that stays: retention ended what is below.
    first: Offset,
    /// Those whose records are in another.
    replaced: BTreeSet<(Offset, Offset)>,
}

impl Gone {
    /// Those below an offset, and some by their offsets.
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

/// Runs one snapshotter.
#[derive(Debug)]
pub struct Snapshotter;

/// What a snapshotter starts with.
#[derive(Debug)]
pub struct SnapshotterArguments {
    /// Its replica.
    pub replica: Address<ReplicaMessage>,
    /// The group's folder.
    pub folder: Folder,
    /// Disk and threads.
    pub env: Env,
}

/// The state of a snapshotter.
#[derive(Debug)]
pub struct SnapshotterState {
    arguments: SnapshotterArguments,
    /// The removal that waits for its next trial.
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
        // A replica that is not there yet gives its work out when it has some.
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
                        // Where this life has ended, the next start of the replica removes them.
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
    /// What is being copied, and what the disk refused, is tried again; one trial at a time waits, for all that is left.
    fn removed(
        &mut self,
        myself: &Own<SnapshotterMessage>,
        shard: ShardId,
        gone: Gone,
        left: Result<usize, MachineError>,
    ) {
        if let Err(error) = &left {
            tracing::warn!(%shard, %error, "segments that no snapshot names are not removed yet");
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
