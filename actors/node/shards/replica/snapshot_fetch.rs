//! Fetches a snapshot if the leader has trimmed entries that this replica lacks.
//!
//! The fetcher downloads the snapshot into the group's directory, and the replica restarts from it. Sealing pauses meanwhile, because a
//! segment or snapshot of the old state could overwrite a downloaded one.

use millpond_core::entry::RaftPosition;
use millpond_core::id::{NodeId, ReplicaId};
use millpond_core::limits;
use millpond_core::shard::lifecycle::Event;
use millpond_core::storage::snapshot_transfer::InstalledSnapshot;

use super::ReplicaActor;
use crate::context::messages::ReplicaMessage;
use crate::runtime::supervision::ActorError;
use crate::shards::transfer::fetcher::{SnapshotFetchReply, SnapshotFetchRequest, SnapshotFetcherMessage};

/// A snapshot that this replica needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingSnapshotFetch {
    /// The leader that offered the snapshot.
    leader: ReplicaId,
    /// The snapshot must cover at least this entry.
    position: RaftPosition,
    /// True once the download of the snapshot has been requested.
    started: bool,
}

impl ReplicaActor {
    /// Handles a leader's snapshot offer. An offer that arrives during a transfer is kept in case that transfer fails.
    pub(super) fn snapshot_offered(&mut self, leader: ReplicaId, position: RaftPosition) {
        let started = self.snapshot_fetch.is_some_and(|copying| copying.started);
        self.snapshot_fetch = Some(PendingSnapshotFetch { leader, position, started });
        self.start_snapshot_fetch();
    }

    /// Starts a pending snapshot download, unless a worker is writing to the replica's directory.
    pub(super) fn start_snapshot_fetch(&mut self) {
        if self.lifecycle.is_worker_busy() {
            return;
        }
        let Some(copying) = self.snapshot_fetch.as_mut().filter(|copying| !copying.started) else { return };
        copying.started = true;
        let PendingSnapshotFetch { leader, position, .. } = *copying;
        let myself = self.myself.clone();
        // A failed send is harmless: after the replica actor restarts, the leader offers it a snapshot again.
        let reply = SnapshotFetchReply::new(move |outcome| drop(myself.cast(ReplicaMessage::SnapshotFetched(outcome))));
        let request = SnapshotFetchRequest { at_least: position.index, sources: self.sources(leader), reply };
        // If the snapshot fetcher is not running, `reply` is dropped, which reports the download as failed.
        let _ = self.arguments.fetcher.cast(SnapshotFetcherMessage::Fetch(request));
    }

    /// Returns the nodes that may have a snapshot, starting with the leader's.
    fn sources(&self, leader: ReplicaId) -> Vec<NodeId> {
        let others = self.locations.iter().filter(|(id, _)| **id != leader).map(|(_, node)| *node);
        self.node_of(leader).into_iter().chain(others).collect()
    }

    /// Handles the result of a snapshot download.
    pub(super) fn snapshot_fetched(
        &mut self,
        outcome: Result<InstalledSnapshot, ActorError>,
    ) -> Result<(), ActorError> {
        let Some(copying) = self.snapshot_fetch.filter(|copying| copying.started) else { return Ok(()) };
        let needed = |position| self.core.as_ref().is_some_and(|core| core.install_hard_state(position).is_some());
        match outcome {
            Ok(arrived) if needed(arrived.position) => {
                tracing::info!(
                    name: "snapshot_installed", node = self.arguments.env.node.0, shard = %self.arguments.group.shard,
                    index = arrived.position.index.0, "snapshot installed"
                );
                self.myself.restart_self("restarting from a fetched snapshot");
                return Ok(());
            }
            Ok(_) => {
                // A snapshot that was offered during the transfer may still be needed.
                self.snapshot_fetch = None;
                self.retry_snapshot_fetch(copying.leader, copying.position);
                if self.snapshot_fetch.is_some() {
                    return Ok(());
                }
            }
            Err(why) => {
                let shard = self.arguments.group.shard;
                tracing::debug!(%shard, reason = %why, "snapshot transfer failed; will retry");
                let retry = ReplicaMessage::RetrySnapshotFetch { leader: copying.leader, position: copying.position };
                drop(self.myself.cast_after(limits::SNAPSHOT_TRANSFER_RETRY, retry));
            }
        }
        self.snapshot_fetch = None;
        self.step_lifecycle(Event::Resumed)
    }

    /// Retries the transfer from the current leader, if the snapshot is still needed.
    pub(super) fn retry_snapshot_fetch(&mut self, leader: ReplicaId, position: RaftPosition) {
        let Some(core) = &self.core else { return };
        if self.snapshot_fetch.is_none() && core.install_hard_state(position).is_some() {
            self.snapshot_offered(core.leader().unwrap_or(leader), position);
        }
    }
}
