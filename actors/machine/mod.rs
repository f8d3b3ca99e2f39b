//! The state that a replica's log drives: the records of a shard, or the state of the metadata group.
//!
//! A machine is restored from its snapshot and segments, then fed entry by entry. It knows no consensus: it is told what is committed.

mod adopting;
mod merging;
mod metadata;
mod replacing;
mod restoring;
mod retaining;
mod sealing;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use millpond::class::Class;
use millpond::cluster::{self, Cluster};
use millpond::entry::{MembersError, Position};
use millpond::id::{Index, Offset, ShardId, Term};
use millpond::query::View;
use millpond::shard::lifecycle::{ReplicaProgress, SegmentStatus};
use millpond::shard::{self, Command, SealJob, Shard, ShardError, Taken, Verdict};
use millpond::storage::disk::Disk;
use millpond::storage::segment::{Segment, SegmentError};
use millpond::storage::snapshot::SnapshotError;

pub use self::adopting::adopt;
pub use self::merging::merge;
pub use self::metadata::MetadataMachine;
pub use self::restoring::Origin;
pub use self::retaining::Dropped;
pub use self::sealing::{SealWork, Written};

/// Why a machine cannot be restored or go on.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// A snapshot cannot be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A segment cannot be read or written.
    #[error(transparent)]
    Segment(#[from] SegmentError),
    /// The shard's state and what is applied to it do not fit.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The metadata group's state cannot be read.
    #[error(transparent)]
    Cluster(#[from] cluster::ClusterError),
    /// A snapshot does not say who the members of its group were.
    #[error(transparent)]
    Members(#[from] MembersError),
}

impl MachineError {
    /// What the caller can do about it.
    pub fn class(&self) -> Class {
        match self {
            Self::Snapshot(error) => error.class(),
            Self::Segment(error) => error.class(),
            Self::Shard(error) => error.class(),
            Self::Cluster(error) => error.class(),
            Self::Members(error) => error.class(),
        }
    }

    /// A record of the segment that is damaged, where that is what went wrong.
    pub fn damaged(&self) -> Option<Offset> {
        match self {
            Self::Segment(SegmentError::DamagedBlock { range, .. } | SegmentError::Lost { range, .. }) => {
                Some(range.first)
            }
            Self::Snapshot(_) | Self::Segment(_) | Self::Shard(_) | Self::Cluster(_) | Self::Members(_) => None,
        }
    }
}

/// What became of one entry.
#[derive(Debug)]
pub enum Applied {
    /// A batch: one verdict per part.
    Verdicts(Vec<Verdict>),
    /// The head was cut, and must be written as a segment and a snapshot.
    Seal(Arc<SealJob>),
    /// An entry of the metadata group: the cluster is another, or has at least seen one more.
    Cluster {
        /// It.
        cluster: Arc<Cluster>,
        /// What became of the command.
        outcome: cluster::Applied,
    },
    /// Nothing changed.
    Nothing,
}

/// The state that a replica's log drives.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one for each replica, and behind a box there")]
pub enum Machine {
    /// The records of a shard.
    Shard(ShardMachine),
    /// The state of the metadata group.
    Metadata(MetadataMachine),
}

/// A shard's head and its segments.
#[derive(Debug)]
pub struct ShardMachine {
    shard: Shard,
    /// In the order of their offsets, also those that are dropped and still named by the newest snapshot.
    segments: Vec<Arc<Segment>>,
    sealed: Index,
    dropped: Dropped,
    /// Segments whose records came back in another one. Their files go once a snapshot names that one.
    replaced: BTreeSet<(Offset, Offset)>,
    /// Where segments begin that a merge could not read. They are left out until they are repaired.
    unreadable: BTreeSet<Offset>,
    /// A newer snapshot than the one that was read is damaged.
    damaged: bool,
}

impl Machine {
    /// Reads the newest snapshot and opens the segments it names; blocking. Without a snapshot it is new.
    ///
    /// # Errors
    /// What is damaged or missing. The caller shows it and tries again: nothing is served meanwhile.
    pub fn restore(disk: &Arc<dyn Disk>, shard: ShardId) -> Result<(Self, Option<Origin>), MachineError> {
        if shard == ShardId::METADATA {
            let (machine, origin) = MetadataMachine::restore(disk)?;
            return Ok((Self::Metadata(machine), origin));
        }
        let (machine, origin) = ShardMachine::restore(disk, shard)?;
        Ok((Self::Shard(machine), origin))
    }

    /// The last entry applied.
    pub fn applied(&self) -> Index {
        match self {
            Self::Shard(machine) => machine.shard.applied(),
            Self::Metadata(machine) => machine.applied.index,
        }
    }

    /// Returns the state that the lifecycle bases its decisions on. `term` is the replica's current Raft term.
    pub fn progress(&self, is_leader: bool, term: Term) -> ReplicaProgress {
        let common =
            ReplicaProgress { is_leader, applied: self.applied(), sealed: self.sealed(), ..Default::default() };
        let Self::Shard(ShardMachine { shard, .. }) = self else { return common };
        ReplicaProgress {
            applied_current_term: shard.applied_term() == term,
            first_offset: shard.first_offset(),
            next_offset: shard.next_offset(),
            shard_time: shard.shard_time(),
            unsealed_bytes: shard.unsealed().raw,
            unsealed_since: shard.unsealed_since(),
            ..common
        }
    }

    /// Returns the registered segments in offset order.
    pub fn segment_statuses(&self) -> Vec<SegmentStatus> {
        let Self::Shard(machine) = self else { return Vec::new() };
        let status = |segment: &Arc<Segment>| {
            let meta = *segment.meta();
            SegmentStatus { meta, readable: !segment.is_lost() && !machine.unreadable.contains(&meta.from) }
        };
        machine.segments.iter().map(status).collect()
    }

    /// Everything through it is in registered segments and in a snapshot.
    pub fn sealed(&self) -> Index {
        match self {
            Self::Shard(machine) => machine.sealed,
            Self::Metadata(machine) => machine.sealed,
        }
    }

    /// Whether a newer snapshot than the one it was restored from is damaged: the log may not reach back to this one.
    pub fn is_from_before_damage(&self) -> bool {
        match self {
            Self::Shard(machine) => machine.damaged,
            Self::Metadata(machine) => machine.damaged,
        }
    }

    /// The offset that the next record gets.
    pub fn next_offset(&self) -> Offset {
        match self {
            Self::Shard(machine) => machine.shard.next_offset(),
            Self::Metadata(_) => Offset(0),
        }
    }

    /// What the applied records take that are in no registered segment.
    pub fn head(&self) -> Taken {
        match self {
            Self::Shard(machine) => machine.shard.head(),
            Self::Metadata(_) => Taken::default(),
        }
    }

    /// What those of them take that no seal has cut yet.
    pub fn unsealed(&self) -> Taken {
        match self {
            Self::Shard(machine) => machine.shard.unsealed(),
            Self::Metadata(_) => Taken::default(),
        }
    }

    /// How many idempotency keys are remembered, and what they take in memory.
    pub fn keys(&self) -> (u64, u64) {
        match self {
            Self::Shard(machine) => (machine.shard.keys() as u64, machine.shard.keys_memory()),
            Self::Metadata(_) => (0, 0),
        }
    }

    /// The bytes of every entry through this one are of no use to the state.
    pub fn joined(&self) -> Index {
        match self {
            Self::Shard(machine) => machine.shard.joined(),
            Self::Metadata(_) => Index(0),
        }
    }

    /// Registered segments.
    pub fn segments(&self) -> usize {
        match self {
            Self::Shard(machine) => machine.segments.len(),
            Self::Metadata(_) => 0,
        }
    }

    /// Bytes of the registered segments' files.
    pub fn segment_bytes(&self) -> u64 {
        match self {
            Self::Shard(machine) => machine.segments.iter().map(|segment| segment.meta().bytes).sum(),
            Self::Metadata(_) => 0,
        }
    }

    /// What the shard holds now; `None` for the metadata group, which holds no records.
    pub fn view(&self) -> Option<View> {
        let Self::Shard(machine) = self else { return None };
        let first = machine.shard.first_offset();
        Some(View {
            shard: machine.shard.id(),
            first,
            end: machine.shard.next_offset(),
            head: machine.shard.view(),
            segments: machine.left().cloned().collect(),
        })
    }

    /// Fails if applying the payload would stop a shard's replicas. Metadata commands are checked when they arrive from a peer.
    pub fn check_proposal(&self, payload: &[u8]) -> Result<(), ShardError> {
        match self {
            Self::Shard(_) => Command::check_tag(payload),
            Self::Metadata(_) => Ok(()),
        }
    }

    /// Writes shard time into a command before it is proposed: the leader's clock, in nanoseconds, never backwards.
    pub fn stamp(&self, payload: Bytes, now: i64) -> Bytes {
        match self {
            Self::Shard(machine) if payload.len() >= Command::BATCH_OVERHEAD => {
                let wall = u64::try_from(now / 1_000_000).unwrap_or(0);
                Command::stamp(payload, wall.max(machine.shard.shard_time()))
            }
            Self::Shard(_) | Self::Metadata(_) => payload,
        }
    }

    /// Applies a committed entry.
    ///
    /// # Errors
    /// The entry cannot follow on what was applied, or this version cannot read it: the replica must stop.
    pub fn apply(&mut self, index: Index, term: Term, payload: &Bytes) -> Result<Applied, MachineError> {
        match self {
            Self::Shard(machine) => Ok(match machine.shard.apply(index, term, payload)? {
                shard::Applied::Batch(verdicts) => Applied::Verdicts(verdicts),
                shard::Applied::Seal(job) => Applied::Seal(job),
                shard::Applied::Dropped | shard::Applied::Nothing => Applied::Nothing,
                shard::Applied::Malformed => Applied::Verdicts(Vec::new()),
            }),
            Self::Metadata(machine) => machine.apply(Position { index, term }, payload),
        }
    }
}

impl ShardMachine {
    /// A segment that holds no labels which the shard holds already: thousands of segments name the same streams.
    fn share(&self, segment: &Segment) -> Arc<Segment> {
        Arc::new(segment.share_streams(self.shard.known(segment.streams())))
    }

    /// The segments that retention has left.
    fn left(&self) -> impl Iterator<Item = &Arc<Segment>> + Clone {
        let first = self.shard.first_offset();
        self.segments[self.segments.partition_point(|segment| segment.meta().to < first)..].iter()
    }
}
