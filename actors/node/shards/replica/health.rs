//! What a replica does about sick nodes: it hands over leadership, lags on purpose, and does not wait for followers that lag.

use millpond_core::consensus::{Event, RaftFollowerStatus, RaftMessage, RaftRole};
use millpond_core::entry::{RaftEntry, RaftEntryKind};
use millpond_core::health::{Fitness, NodeHealth, RecordIntake};
use millpond_core::id::{RaftIndex, ReplicaId};
use millpond_core::limits;
use millpond_core::shard::Command;
use tokio::time::Instant;

use super::ReplicaActor;
use crate::runtime::supervision::ActorError;

impl ReplicaActor {
    /// Hands over leadership if another replica's node is in better health.
    pub(super) fn leave_sick_node(&mut self) -> Result<(), ActorError> {
        let node_state = &self.arguments.node_state;
        let own = node_state.health().fitness();
        let leads = self.core.as_ref().is_some_and(|core| core.role() == RaftRole::Leader);
        self.stalled_since =
            (leads && own == Fitness::Stalled).then(|| self.stalled_since.unwrap_or_else(Instant::now));
        if !leads || own == Fitness::Healthy {
            return Ok(());
        }
        let shard = self.arguments.group.shard;
        let voters = node_state.voters(shard);
        // A transfer may need this disk, to apply a membership change or to read entries for the successor.
        if self.stalled_since.is_some_and(|since| since.elapsed() >= limits::STEP_DOWN_AFTER)
            && node_state.health().with(|health| health.has_majority(&voters, |other| other.fitness() < own))
        {
            return self.advance(Event::StepDown);
        }
        let mut candidates = self.successors(own);
        // A replica that is being removed would hand the leadership back.
        if own < Fitness::Stalled
            && let Some(active) = node_state.cluster().current().moves().get(&shard)
        {
            candidates.retain(|(_, id)| active.leaving().all(|leaving| leaving.replica != *id));
        }
        self.hand_over(candidates)
    }

    /// Returns the caught-up voters whose nodes are fitter than `limit`.
    pub(super) fn successors(&self, limit: Fitness) -> Vec<(Fitness, ReplicaId)> {
        let Some(core) = &self.core else { return Vec::new() };
        let rank = |id: ReplicaId| {
            let fitness = self
                .arguments
                .node_state
                .health()
                .with(|health| health.of(self.node_of(id)?).map(NodeHealth::fitness))?;
            (fitness < limit && core.members().voters.contains(&id)).then_some((fitness, id))
        };
        self.caught_up().into_iter().filter_map(rank).collect()
    }

    /// Transfers leadership to one of the fittest candidates. The shard decides which, so that they share a node's leaderships.
    pub(super) fn hand_over(&mut self, mut candidates: Vec<(Fitness, ReplicaId)>) -> Result<(), ActorError> {
        let Some((best, _)) = candidates.iter().min().copied() else { return Ok(()) };
        candidates.retain(|(fitness, _)| *fitness == best);
        let (_, to) = candidates[self.arguments.group.shard.0 as usize % candidates.len()];
        self.advance(Event::Transfer { to })
    }

    /// Returns a leader's followers. One on a stalled disk still answers heartbeats, but does not count as active.
    pub(super) fn followers(&self) -> Vec<RaftFollowerStatus> {
        let mut followers = self.core.as_ref().map(|core| core.peers()).unwrap_or_default();
        self.arguments.node_state.health().with(|health| {
            for follower in &mut followers {
                follower.active &= self.node_of(follower.id).is_none_or(|node| !health.is_stalled(node));
            }
        });
        followers
    }

    pub(super) fn keeps_up(&self, id: ReplicaId) -> bool {
        self.node_of(id).is_none_or(|node| self.arguments.node_state.health().keeps_up(node))
    }

    /// Returns the lowest match index of the followers for which entries are kept. The others catch up from the WAL or a snapshot.
    pub(super) fn slowest_follower(&self) -> Option<RaftIndex> {
        self.core
            .as_ref()?
            .peers()
            .iter()
            .filter(|peer| peer.active && self.keeps_up(peer.id))
            .map(|peer| peer.matched)
            .min()
    }

    /// Returns true if this tick does not count towards an election timeout, because votes take longer to sync.
    pub(super) fn skips_tick(&self) -> bool {
        if self.core.as_ref().is_none_or(|core| core.leader().is_some()) {
            return false;
        }
        let voters: Vec<_> =
            self.core.iter().flat_map(|core| &core.members().voters).filter_map(|id| self.node_of(*id)).collect();
        !self.ticks.is_multiple_of(self.arguments.node_state.health().with(|health| health.election_slowdown(&voters)))
    }

    /// Returns as much of a message as this node has room for. To Raft the rest is lost, and the leader sends it again.
    pub(super) fn admit(&self, mut message: RaftMessage) -> Option<RaftMessage> {
        if message.payload_bytes() > 0 && self.unpersisted.values().sum::<u64>() > limits::UNCOMMITTED_BYTES_MAX {
            return None;
        }
        let node_state = &self.arguments.node_state;
        if node_state.health().keeps_up(node_state.node) {
            return Some(message);
        }
        let core = self.core.as_ref().filter(|core| core.pending_steps() < limits::RAFT_STEPS_PENDING_MAX)?;
        if message.entries.is_empty() || !self.ingests() {
            return Some(message);
        }
        let head_limits = &self.arguments.settings.head_limits;
        let is_short_of_memory = head_limits.pressure(node_state.shards().heads(head_limits)).excess > 0;
        let refused_through = match node_state.intake(self.arguments.group.shard, is_short_of_memory) {
            RecordIntake::All => return Some(message),
            RecordIntake::Uncommitted => message.commit,
            RecordIntake::None => RaftIndex(u64::MAX),
        };
        let is_refused = |entry: &RaftEntry| {
            let is_held = entry.index <= core.committed()
                || core.position(entry.index).is_some_and(|held| held.term == entry.term);
            entry.index <= refused_through
                && !is_held
                && entry.kind == RaftEntryKind::Normal
                && Command::has_records(&entry.payload)
        };
        message.entries.truncate(message.entries.iter().position(is_refused).unwrap_or(usize::MAX));
        (!message.entries.is_empty()).then_some(message)
    }
}
