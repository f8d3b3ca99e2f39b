//! How a replica seals:
//! 1. The leader proposes, and every replica cuts its head at the entry that says so.
//! 2. The sealer writes the segment, on a follower from the leader's blocks. The snapshotter writes the snapshot that names it.
//! 3. Only then does the head let go of the records, and the log forget them.
//!
//! Seals are carried out one after the other, in the order of the log. A sealer or snapshotter that was restarted is given the oldest
//! again.
//!
//! A seal may also have older segments merged. `millpond::merging` chooses them, so all replicas name the same ones after the same
//! entry. A merge is never in the way: a node has one at a time for the shards that it leads, and none while heads outgrow their
//! memory. A replica that cannot merge, for a damaged segment or a full disk, seals all the same and keeps the segments as they
//! are.

use std::sync::Arc;

use millpond::class::Class;
use millpond::consensus::{Event, Role};
use millpond::id::{Index, Offset};
use millpond::limits;
use millpond::storage::segment::Segment;
use millpond::transfer::wire::Refusal;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::{ReplicaArguments, ReplicaState};
use crate::machine::{MachineError, SealWork, Written};
use crate::messages::append::AppendReply;
use crate::messages::{ReplicaMessage, Stage};
use crate::shards::sealer::{Done, Order, SealerMessage};
use crate::shards::snapshotter::SnapshotterMessage;
use crate::supervision::ActorError;

/// A seal that was applied and is being carried out.
pub(super) struct Seal {
    work: Arc<SealWork>,
    written: Option<Written>,
    /// Segments that are to be merged after the head was written.
    to_merge: Option<Vec<Arc<Segment>>>,
    /// A worker has it at its present stage; it is not given out twice.
    given: bool,
    done: Arc<Done>,
}

impl Seal {
    pub(super) fn new(work: Arc<SealWork>) -> Self {
        Self { work, written: None, to_merge: None, given: false, done: Arc::default() }
    }

    fn stage(&self, is_metadata: bool) -> Stage {
        if self.to_merge.is_some() {
            Stage::Merge
        } else if self.written.is_some() || is_metadata {
            Stage::Snapshot
        } else {
            Stage::Segment
        }
    }
}

impl ReplicaState {
    /// Proposes a seal when the head is old, so that no log is kept for ever by a quiet shard; when no record has come for a
    /// while; and when few come and segments can be merged.
    pub(super) fn seal_by_time(&mut self) -> Result<(), ActorError> {
        if self.seal_proposed.is_none() && self.seals.is_empty() {
            self.merging = None;
        }
        let now = self.now();
        let leads = self.core.as_ref().is_some_and(|core| core.role() == Role::Leader);
        let Some(machine) = self.machine.as_ref().filter(|_| leads) else { return Ok(()) };
        if self.rest.0 != machine.next_offset() {
            self.rest = (machine.next_offset(), Instant::now());
        }
        let (rest, bytes) = self.arguments.env.knobs.head_rest;
        let (rests, much) = (self.rest.1.elapsed() >= rest, machine.unsealed().raw >= bytes);
        let is_slow = || !much && (rests || machine.is_due(now, rest));
        let merges = || self.ticks.is_multiple_of(limits::MERGE_TICKS) && self.merge_next().is_some();
        let due = machine.is_due(now, self.arguments.head_age_max) || rests && much || is_slow() && merges();
        if due { self.propose_seal(false) } else { Ok(()) }
    }

    /// Whether segments are being merged that an offset may lie in.
    pub(super) fn is_merging(&self) -> bool {
        self.merging.is_some() || self.seals.iter().any(|seal| seal.work.merge().is_some())
    }

    /// The segments that a seal proposed now should have merged.
    fn merge_next(&self) -> Option<(Offset, Offset)> {
        let (machine, core) = (self.machine.as_ref()?, self.core.as_ref()?);
        let ReplicaArguments { board, budget, merging, .. } = &self.arguments;
        let nodes = || self.homes.values().copied();
        // What an earlier leader had merged is known once an entry of this term was applied.
        let knows = machine.applied_term() == core.term();
        let room = board.takes_ingest().is_ok() && nodes().all(|node| board.is_peer_fit(node));
        let heads = board.heads(budget);
        let busy = budget.fills(heads) || budget.pressure(heads).excess.max(board.pressure_of(nodes()).excess) > 0;
        let may = knows && room && self.merge_after.is_none_or(|after| after <= Instant::now());
        if may { machine.merge_next(merging, busy) } else { None }
    }

    /// The same, with the node's one place for it, where that is free.
    fn begin_merge(&self) -> Option<((Offset, Offset), OwnedSemaphorePermit)> {
        let merge = self.merge_next()?;
        Some((merge, Arc::clone(&self.arguments.merges).try_acquire_owned().ok()?))
    }

    /// Seals what is not sealed. What is sealed already leaves the log as soon as no replica needs it there.
    pub(super) fn propose_seal(&mut self, let_go: bool) -> Result<(), ActorError> {
        self.let_go |= let_go;
        let (Some(core), Some(machine)) = (&self.core, &self.machine) else { return Ok(()) };
        if self.seal_proposed.is_some() || !self.seals.is_empty() {
            return Ok(());
        }
        let (leads, sealed, now) = (core.role() == Role::Leader, machine.sealed(), self.now());
        // Who does not answer is not waited for: a snapshot and the files that it lacks bring it back.
        let hold = core.peers().iter().filter(|peer| peer.active).map(|peer| peer.matched).min();
        let hold = hold.unwrap_or(core.applied());
        // A full log waits for this seal.
        let (merge, place) = if leads && !self.let_go { self.begin_merge() } else { None }.unzip();
        let payload = if leads { machine.seal_command(hold, merge, now) } else { None };
        if leads || self.let_go {
            self.trim(sealed, hold)?;
        }
        let Some(payload) = payload else { return Ok(()) };
        let ticket = self.ticket();
        self.proposals.insert(ticket, (AppendReply::nobody(), Instant::now()));
        (self.seal_proposed, self.merging) = (Some(ticket), place);
        self.advance(Event::Propose { ticket, payload })
    }

    /// A seal that was proposed here is not coming by that proposal; another may be proposed.
    pub(super) fn forget_proposed_seal(&mut self, ticket: u64) {
        if self.seal_proposed == Some(ticket) {
            self.seal_proposed = None;
        }
    }

    /// Gives the oldest seal to whoever must act on it next. A worker that is not there now says when it starts.
    pub(super) fn carry_on_sealing(&mut self) {
        let leader = self.leader().filter(|leader| *leader != self.arguments.env.node);
        let is_metadata = self.arguments.sealer.is_none();
        let (Some(seal), Some(machine), Some(core)) = (self.seals.front_mut(), &mut self.machine, &self.core) else {
            return;
        };
        if seal.given || self.copying.is_some() {
            return;
        }
        let (work, reply) = (Arc::clone(&seal.work), self.myself.clone());
        let order = |work, reply| Order { work, leader, done: Arc::clone(&seal.done), reply };
        seal.given = match (seal.stage(is_metadata), &self.arguments.sealer) {
            (Stage::Segment, Some(sealer)) => sealer.cast(SealerMessage::Seal(order(work, reply))).is_ok(),
            (Stage::Merge, Some(sealer)) => {
                let segments = seal.to_merge.clone().expect("it is at this stage");
                sealer.cast(SealerMessage::Merge(order(work, reply), segments)).is_ok()
            }
            (Stage::Segment | Stage::Merge, None) | (Stage::Snapshot, _) => {
                let (manifest, replaced) = machine.manifest(seal.written.as_ref());
                let other = millpond::mutant!(MembersOfAnotherIndex);
                let as_of = if other { machine.sealed() } else { work.through() };
                let members = core.members_at(as_of).expect("it is not older than the newest snapshot").clone();
                let write = SnapshotterMessage::Write { work, manifest, replaced, members, reply };
                self.arguments.snapshotter.cast(write).is_ok()
            }
        };
    }

    /// A segment that a follower asks for. Only a leader says that it is still to come, so no two replicas wait for each other.
    pub(super) fn segment(&self, offsets: (Offset, Offset)) -> Result<Arc<Segment>, Refusal> {
        let leads = self.core.as_ref().is_some_and(|core| core.role() == Role::Leader);
        let of_seal = |seal: &Seal| {
            let names = [seal.work.head(), seal.work.merge()].contains(&Some(offsets));
            names.then(|| seal.done.segment(offsets).ok_or(if leads { Refusal::Busy } else { Refusal::Gone }))
        };
        let registered = self.machine.as_ref().and_then(|machine| machine.segment(offsets));
        registered.map(Ok).or_else(|| self.seals.iter().find_map(of_seal)).unwrap_or(Err(Refusal::Gone))
    }

    /// Whether a worker is at work in the group's folder.
    pub(super) fn is_sealing(&self) -> bool {
        self.seals.front().is_some_and(|seal| seal.given)
    }

    /// A new life of a worker knows nothing of what the one before had.
    pub(super) fn worker_started(&mut self, stage: Stage) {
        let is_metadata = self.arguments.sealer.is_none();
        if let Some(seal) = self.seals.front_mut().filter(|seal| seal.stage(is_metadata) == stage) {
            seal.given = false;
        }
        self.begin_copy();
        self.carry_on_sealing();
    }

    pub(super) fn retry_seal(&mut self) {
        if let Some(seal) = self.seals.front_mut() {
            seal.given = false;
        }
        self.begin_copy();
        self.carry_on_sealing();
    }

    pub(super) fn segment_written(
        &mut self,
        through: Index,
        outcome: Result<Written, MachineError>,
    ) -> Result<(), ActorError> {
        let waits = |seal: &&mut Seal| seal.work.through() == through && seal.written.is_none();
        let Some(seal) = self.seals.front_mut().filter(waits) else { return Ok(()) };
        match outcome {
            Ok(written) => (seal.written, seal.given) = (Some(written), false),
            Err(error) => return self.seal_failed(through, error),
        }
        seal.to_merge = self.machine.as_ref().and_then(|machine| machine.to_merge(&seal.work));
        if millpond::mutant!(TrimBeforeSnapshot) {
            let hold = seal.work.hold();
            self.advance(Event::SnapshotWritten { through })?;
            self.trim(through, hold)?;
        }
        self.begin_copy();
        self.carry_on_sealing();
        Ok(())
    }

    /// What could not be merged stays as it is.
    pub(super) fn merged(&mut self, through: Index, merged: Result<Arc<Segment>, Option<Offset>>) {
        let waits = |seal: &&mut Seal| seal.work.through() == through && seal.to_merge.is_some();
        let Some(seal) = self.seals.front_mut().filter(waits) else { return };
        match (merged, &mut seal.written, &mut self.machine) {
            (Ok(merged), Some(written), _) => written.has_merged(merged),
            (Err(Some(damaged)), _, Some(machine)) => machine.cannot_merge(damaged),
            (Ok(_) | Err(_), ..) => self.merge_after = Some(Instant::now() + limits::MERGE_RETRY),
        }
        (seal.to_merge, seal.given) = (None, false);
        self.begin_copy();
        self.carry_on_sealing();
    }

    pub(super) fn snapshot_written(
        &mut self,
        through: Index,
        outcome: Result<(), MachineError>,
    ) -> Result<(), ActorError> {
        if self.seals.front().is_none_or(|seal| seal.work.through() != through) {
            return Ok(());
        }
        if let Err(error) = outcome {
            return self.seal_failed(through, error);
        }
        let seal = self.seals.pop_front().expect("looked at above");
        let machine = self.machine.as_mut().expect("a seal was applied");
        let dropped = machine.register(&seal.work, seal.written);
        self.arguments.metrics.dropped(dropped.segments, dropped.bytes);
        self.advance(Event::SnapshotWritten { through })?;
        self.trim(through, seal.work.hold())?;
        self.begin_copy();
        self.carry_on_sealing();
        self.publish();
        Ok(())
    }

    /// What a full disk refuses is tried again; nothing was let go of yet. Anything else ends this life: the next one
    /// builds its head anew from the log.
    fn seal_failed(&self, through: Index, error: MachineError) -> Result<(), ActorError> {
        if error.class() != Class::Retry {
            return Err(format!("sealing through {through} failed: {error}").into());
        }
        tracing::warn!(shard = %self.arguments.group.shard, index = through.0, %error, "sealing is tried again");
        drop(self.myself.cast_after(limits::SEAL_RETRY, ReplicaMessage::RetrySeal));
        Ok(())
    }

    /// Lets memory go of everything that is sealed, and the log of what no replica needs any more.
    fn trim(&mut self, sealed: Index, hold: Index) -> Result<(), ActorError> {
        let through = if std::mem::take(&mut self.let_go) { sealed } else { sealed.min(hold) };
        self.advance(Event::Evict { through: sealed })?;
        let trimmed = self.core.as_ref().map_or(through, |core| core.trimmed().index);
        if through > trimmed { self.advance(Event::Trim { through }) } else { Ok(()) }
    }
}
