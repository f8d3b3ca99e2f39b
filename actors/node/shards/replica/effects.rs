//! Steps the Raft state machine and carries out its effects.

use std::collections::VecDeque;

use bytes::Bytes;
use millpond_api::replicas::{FollowerStatus, ReplicaPhase, ReplicaStatus};
use millpond_core::class::ErrorClass;
use millpond_core::consensus::{
    CommittedEntry, Effect, Event, FollowerReplicationState, ProposalError, RaftFollowerStatus, ReadIndexError,
};
use millpond_core::entry::RaftEntryKind;
use millpond_core::id::{Offset, RaftIndex, ReplicaId};
use millpond_core::shard::lifecycle::Event as LifecycleEvent;
use millpond_core::storage::wal::RaftLogOp;
use xxhash_rust::xxh3::xxh3_64;

use super::ReplicaActor;
use crate::context::messages::ReadRefusal;
use crate::context::messages::append::AppendOutcome;
use crate::runtime::supervision::ActorError;
use crate::shards::state_machine::{ApplyResult, StateMachine};
use crate::shards::wal_writer::WalWriterMessage;

impl ReplicaActor {
    /// Steps Raft and carries out the effects. Entries are applied synchronously, and the result is fed back as the next event.
    pub(super) fn advance(&mut self, event: Event) -> Result<(), ActorError> {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let Some(core) = &mut self.core else { return Ok(()) };
            assert!(self.effects.is_empty(), "the effects of a step must be carried out before the next step");
            match core.step(event, &mut self.effects) {
                Err(error) if error.class() != ErrorClass::Fatal => {
                    tracing::warn!(shard = %self.arguments.group.shard, %error, "Raft rejected an event");
                }
                outcome => outcome?,
            }
            let effects = std::mem::take(&mut self.effects);
            for effect in effects {
                self.carry_out(effect, &mut events)?;
            }
        }
        Ok(())
    }

    fn carry_out(&mut self, effect: Effect, events: &mut VecDeque<Event>) -> Result<(), ActorError> {
        match effect {
            Effect::Persist { number, truncate_from, entries, hard_state } => {
                self.persist(number, RaftLogOp::Append { truncate_from, entries, hard_state })?;
            }
            Effect::Send { to, message } => self.send(to, &message),
            Effect::Apply { entries } => {
                if let Some(last) = entries.last() {
                    events.push_back(Event::Applied { through: last.index });
                }
                for committed in entries {
                    self.apply(committed)?;
                }
                events.extend(self.evictable_through().map(|through| Event::Evict { through }));
                self.answer_ready_reads();
                self.publish_progress();
            }
            Effect::Refused { ticket, why } => {
                let outcome = match why {
                    ProposalError::NotLeader { .. } => AppendOutcome::NotLeader(self.leader()),
                    ProposalError::Busy
                    | ProposalError::InvalidSize { .. }
                    | ProposalError::NoChange
                    | ProposalError::NoVoters
                    | ProposalError::RemovesLeader
                    | ProposalError::InvalidReplica { .. } => AppendOutcome::Busy,
                };
                self.end_proposal(ticket, outcome)?;
            }
            Effect::Abandoned { ticket } => self.end_proposal(ticket, AppendOutcome::Unknown)?,
            Effect::ReadReady { ticket, index } => {
                if let Some(reply) = self.reads.remove(&ticket) {
                    self.reads_awaiting_apply.entry(index).or_default().push(reply);
                    self.answer_ready_reads();
                }
            }
            Effect::ReadFailed { ticket, why } => {
                if let Some(reply) = self.reads.remove(&ticket) {
                    // The caller may have stopped waiting.
                    let _ = reply.send(Err(match why {
                        ReadIndexError::NotLeader { .. } => ReadRefusal::NotLeader(self.leader()),
                        ReadIndexError::Busy | ReadIndexError::Timeout => ReadRefusal::Busy,
                    }));
                }
            }
            Effect::RoleChanged { role, term, leader } => {
                let leader = leader.and_then(|leader| self.node_of(leader));
                tracing::info!(
                    name: "role_changed", node = self.arguments.env.node.0, shard = %self.arguments.group.shard, role = ?role, term = term.0,
                    leader = leader.map(|node| node.0), "role changed"
                );
                self.publish();
            }
            Effect::Fetch { number, from, through, bytes_max } => {
                let (shard, reply) = (self.arguments.group.shard, self.myself.clone());
                self.arguments.wal.cast(WalWriterMessage::Read { shard, from, through, bytes_max, number, reply })?;
            }
            Effect::Trimmed { position: through } => {
                let (shard, replica) = (self.arguments.group.shard, self.arguments.group.id);
                self.arguments.wal.cast(WalWriterMessage::Trim { shard, replica, through })?;
            }
            Effect::Members { members, index } => {
                tracing::info!(
                    name: "membership_changed", node = self.arguments.env.node.0, shard = %self.arguments.group.shard, index = index.0,
                    voters = ?members.voters, outgoing = ?members.outgoing, learners = ?members.learners,
                    "group membership changed"
                );
                self.publish();
            }
            Effect::SnapshotOffered { from, position, .. } => self.snapshot_offered(from, position),
        }
        Ok(())
    }

    /// Responds to a proposal that was refused or whose outcome is unknown.
    fn end_proposal(&mut self, ticket: u64, outcome: AppendOutcome) -> Result<(), ActorError> {
        self.step_lifecycle(LifecycleEvent::ProposalFailed { ticket })?;
        if let Some((reply, _)) = self.proposals.remove(&ticket) {
            reply.send(outcome);
        }
        Ok(())
    }

    pub(super) fn persist(&mut self, number: u64, op: RaftLogOp) -> Result<(), ActorError> {
        if let RaftLogOp::Append { entries, .. } = &op {
            let bytes = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            self.unpersisted.insert(number, bytes);
        }
        let arguments = &self.arguments;
        arguments.wal.cast(WalWriterMessage::Persist {
            shard: arguments.group.shard,
            replica: arguments.group.id,
            incarnation: self.myself.incarnation(),
            number,
            op,
            reply: self.myself.clone(),
        })?;
        Ok(())
    }

    fn send(&self, to: ReplicaId, message: &millpond_core::consensus::RaftMessage) {
        let Some(node) = self.node_of(to) else { return };
        self.arguments.links.raft(node, self.arguments.group.shard, message.encode().into(), message.is_control());
    }

    fn apply(&mut self, committed: CommittedEntry) -> Result<(), ActorError> {
        tracing::trace!(
            name: "entry_applied", node = self.arguments.env.node.0, shard = %self.arguments.group.shard, index = committed.index.0,
            term = committed.term.0, sum = xxh3_64(&committed.payload), "applied"
        );
        let state_machine =
            self.state_machine.as_mut().expect("entries are committed only after the snapshot is loaded");
        // A membership change is applied as an empty entry. It must still advance the applied index, which reads wait for.
        let payload = match committed.kind {
            RaftEntryKind::Normal => committed.payload,
            RaftEntryKind::Configuration | RaftEntryKind::JointConfiguration => Bytes::new(),
        };
        let applied = state_machine.apply(committed.index, committed.term, &payload)?;
        let waiting = committed.ticket.and_then(|ticket| self.proposals.remove(&ticket));
        match applied {
            ApplyResult::Batch(verdicts) => {
                if let Some((reply, since)) = waiting {
                    self.arguments.metrics.commit.observe(since.elapsed());
                    reply.send(AppendOutcome::Applied(verdicts));
                }
            }
            ApplyResult::Controlled(outcome) => {
                if let Some((reply, _)) = waiting {
                    reply.send(AppendOutcome::Controlled(outcome));
                }
            }
            ApplyResult::Seal(job) => self.seal_applied(job)?,
            ApplyResult::Cluster { cluster, outcome } => {
                self.arguments.node_state.publish_cluster(cluster);
                if let Some((reply, _)) = waiting {
                    reply.send(AppendOutcome::Metadata(outcome.into()));
                }
                self.step_lifecycle(LifecycleEvent::MetadataApplied)?;
            }
            ApplyResult::Nothing => {}
        }
        Ok(())
    }

    /// Returns the last Raft entry that can be evicted from memory: the shard's in-memory records no longer reference its payload, and
    /// every responsive follower has it. Other followers are served from the WAL.
    fn evictable_through(&self) -> Option<RaftIndex> {
        let (state_machine, core) = (self.state_machine.as_ref()?, self.core.as_ref()?);
        let joined = state_machine.evictable_through().min(state_machine.applied());
        if joined <= core.evicted() {
            return None;
        }
        self.slowest_follower()
            .map_or(Some(joined), |matched| Some(matched.min(joined)).filter(|through| *through > core.evicted()))
    }

    /// Responds to the reads whose index is applied.
    fn answer_ready_reads(&mut self) {
        let Some(state_machine) = &self.state_machine else { return };
        let later = self.reads_awaiting_apply.split_off(&RaftIndex(state_machine.applied().0 + 1));
        for reply in std::mem::replace(&mut self.reads_awaiting_apply, later).into_values().flatten() {
            // The caller may have stopped waiting.
            let _ = reply.send(state_machine.view().ok_or(ReadRefusal::NoRecords));
        }
    }

    /// Publishes the replica's full status to the shared node state.
    pub(super) fn publish(&self) {
        let arguments = &self.arguments;
        let status = self.status();
        self.myself.detail("role", format_args!("{:?}", status.role));
        self.myself.detail("term", status.term);
        self.myself.detail("applied", status.applied);
        if status.first_offset > Offset(0) {
            self.myself.detail("first offset", status.first_offset);
        }
        if let Some(leader) = status.leader {
            self.myself.detail("leader", leader);
        }
        arguments.node_state.shards().set_status(status);
    }

    /// Publishes only the fields that change with each entry. Publishing the full status would cost more than applying the entry.
    fn publish_progress(&self) {
        let (Some(state_machine), Some(core)) = (&self.state_machine, &self.core) else { return };
        self.arguments.node_state.shards().update_status(self.arguments.group.shard, |status| {
            copy_progress(status, state_machine);
            status.committed = core.committed();
            status.persisted = core.persisted();
            status.appended = core.last_index();
        });
    }

    fn status(&self) -> ReplicaStatus {
        let mut status = ReplicaStatus::absent(self.arguments.group.shard);
        status.replica = Some(self.arguments.group.id);
        status.phase = ReplicaPhase::Recovering;
        if let Some(state_machine) = &self.state_machine {
            copy_progress(&mut status, state_machine);
            status.sealed = state_machine.sealed();
            status.segments = state_machine.segment_count();
            status.segment_bytes = state_machine.segment_bytes();
            (status.tiered_segments, status.tiered_bytes) = state_machine.tiered();
            status.retained = millpond_core::retention::RetainedData::of(state_machine.retained_segments());
            status.first_offset = state_machine.first_offset();
            status.keys_complete_since = state_machine.keys_complete_since();
            status.dropped_segments = state_machine.dropped().segments;
            status.dropped_bytes = state_machine.dropped().bytes;
        }
        let Some(core) = &self.core else { return status };
        status.phase = ReplicaPhase::Serving;
        status.role = core.role();
        status.term = core.term();
        status.leader = self.leader();
        status.trimmed = core.trimmed().index;
        status.committed = core.committed();
        status.persisted = core.persisted();
        status.appended = core.last_index();
        status.members = core.members().clone();
        let caught_up = self.caught_up();
        let follower = |peer: RaftFollowerStatus| {
            Some(FollowerStatus {
                replica: peer.id,
                node: self.node_of(peer.id)?,
                learner: peer.learner,
                matched: peer.matched,
                active: peer.active,
                needs_snapshot: peer.state == FollowerReplicationState::NeedsSnapshot,
                caught_up: caught_up.contains(&peer.id),
            })
        };
        status.followers = self.followers().into_iter().filter_map(follower).collect();
        status
    }
}

/// Copies the state machine's progress into the status.
fn copy_progress(status: &mut ReplicaStatus, state_machine: &StateMachine) {
    status.applied = state_machine.applied();
    status.next_offset = state_machine.next_offset();
    let (head, unsealed) = (state_machine.head(), state_machine.unsealed());
    (status.head_bytes, status.head_memory) = (head.raw, head.memory);
    (status.unsealed_bytes, status.unsealed_memory) = (unsealed.raw, unsealed.memory);
}
