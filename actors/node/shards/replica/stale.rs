//! A replica's part in stale reads: what it holds, and how recent that is.

use millpond_core::consensus::RaftRole;
use millpond_core::limits;

use super::ReplicaActor;
use crate::context::messages::PreviewRefusal;
use crate::shards::state_machine::StatePreview;

impl ReplicaActor {
    /// Returns the state as of the end of the Raft log. Its last entries are usually acknowledged writes, whose commit the replica did not
    /// hear of or did not store before a restart.
    pub(super) fn preview(&self) -> Result<StatePreview, PreviewRefusal> {
        let (Some(core), Some(state_machine)) = (&self.core, &self.state_machine) else {
            return Err(PreviewRefusal::NotServing);
        };
        if core.applied() < core.committed().min(core.persisted()) {
            return Err(PreviewRefusal::NotServing);
        }
        // A shard's learner is still being filled by a move.
        if self.ingests() && core.role() == RaftRole::Learner {
            return Err(PreviewRefusal::Incomplete);
        }
        Ok(state_machine.preview(core.unapplied())?)
    }

    pub(super) fn publish_recency(&mut self) {
        let (Some(core), Some(state_machine)) = (&self.core, &self.state_machine) else { return };
        if !self.ingests() || !self.ticks.is_multiple_of(limits::PUBLISH_TICKS) {
            return;
        }
        let now = self.arguments.node_state.time().agreed(self.arguments.env.clock.now());
        let leads = core.role() == RaftRole::Leader;
        let idle = self.recency.check(now, leads, core.applied(), core.last_index()).unwrap_or(0);
        // Every write that was acknowledged before an entry got its stamp precedes that entry. A stamp from the future proves nothing.
        let stamp = state_machine.progress(leads, core.term()).shard_time.saturating_mul(1_000_000);
        let stamp = i64::try_from(stamp).ok().filter(|stamp| *stamp <= now).unwrap_or(0);
        self.arguments.node_state.recency().raise(self.arguments.group.shard, idle.max(stamp));
    }
}
