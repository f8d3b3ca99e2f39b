//! Removes what a replica has on disk but no longer reads, because it may hold deleted records.

use std::sync::Arc;

use millpond_core::entry::SegmentMeta;
use millpond_core::id::RaftIndex;
use millpond_core::query::ShardView;
use millpond_core::shard::lifecycle::Event;
use millpond_core::storage::cleanup::{self, PurgeOutcome};
use ractor::RpcReplyPort;

use super::{ReplicaActor, ReplicaArguments};
use crate::context::messages::{PurgeDelay, ReplicaMessage};
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::ActorError;

impl ReplicaActor {
    pub(super) fn purge(
        &mut self,
        through: RaftIndex,
        reply: RpcReplyPort<Result<Option<ShardView>, PurgeDelay>>,
    ) -> Result<(), ActorError> {
        if self.core.as_ref().is_some_and(|core| core.trimmed().index < through) {
            self.step_lifecycle(Event::TrimRequired { through })?;
        }
        let (listed, view) = match self.settled_files(through) {
            Ok(settled) => settled,
            Err(delay) => {
                // The caller may have stopped waiting.
                let _ = reply.send(Err(delay));
                return Ok(());
            }
        };
        let ReplicaArguments { env, group, dir, .. } = &self.arguments;
        let (disk, shard) = (Arc::clone(&env.disk), group.shard);
        dir.run(env, ThreadPoolKind::Files, &self.myself, "purging files", move || {
            let outcome = match cleanup::purge(&*disk, shard, &listed) {
                Ok(PurgeOutcome::Purged) => Ok(view),
                Ok(PurgeOutcome::SnapshotDiffers) => Err(PurgeDelay::NeedsSnapshot),
                Ok(PurgeOutcome::Leased) => Err(PurgeDelay::Leased),
                Ok(PurgeOutcome::Unlisted(name)) => Err(PurgeDelay::Unlisted(name)),
                Err(error) => Err(PurgeDelay::Failed(error.to_string())),
            };
            ReplicaMessage::Purged { outcome, reply }
        });
        Ok(())
    }

    /// Returns the replica's local files and its view, if the Raft log is trimmed through `through` and no work is changing them.
    fn settled_files(&self, through: RaftIndex) -> Result<(Vec<SegmentMeta>, Option<ShardView>), PurgeDelay> {
        let (core, state_machine) =
            self.core.as_ref().zip(self.state_machine.as_ref()).ok_or(PurgeDelay::NotServing)?;
        if self.snapshot_fetch.is_some() || state_machine.applied() < through {
            return Err(PurgeDelay::NotServing);
        }
        if !self.seals.is_empty() || state_machine.has_unsaved_control() || core.trimmed().index < through {
            return Err(PurgeDelay::Sealing);
        }
        Ok((state_machine.files_in_use().ok_or(PurgeDelay::NeedsSnapshot)?, state_machine.view()))
    }
}
