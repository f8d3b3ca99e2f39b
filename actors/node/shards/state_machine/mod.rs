//! The replicated state machine of a replica: a shard's records, or the state of the metadata group.
//!
//! It is restored from its snapshot and segments, then applies committed entries one at a time. It has no knowledge of Raft.

mod bundle;
mod compaction;
mod leader_segment;
mod metadata;
mod preview;
mod replace;
mod restore;
mod retention;
mod seal;
#[cfg(test)]
mod tests;
mod tier;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{self, ClusterState};
use millpond_core::entry::{MembershipDecodeError, RaftPosition};
use millpond_core::id::{Offset, RaftIndex, ShardId, Term};
use millpond_core::query::ShardView;
use millpond_core::shard::lifecycle::{ReplicaProgress, SegmentStatus};
use millpond_core::shard::{self, Command, ControlOutcome, HeadSize, SealJob, Shard, ShardError, SubBatchResult};
use millpond_core::storage::error::FileError;
use millpond_core::storage::segment::SegmentError;
use millpond_core::storage::segment_list::{ListEntry, SegmentList, SegmentOpener};
use millpond_core::storage::snapshot::SnapshotError;

pub use self::bundle::{IndexedBlocks, index_blocks, next_bundle};
pub use self::compaction::compact;
pub use self::leader_segment::write_leader_segment;
pub use self::metadata::MetadataStateMachine;
pub use self::preview::StatePreview;
pub use self::restore::RestoredSnapshot;
pub use self::retention::DroppedSegments;
pub use self::seal::{SealInput, SegmentManifest, WrittenSegments};

/// An error while restoring, applying or persisting the state machine.
#[derive(Debug, thiserror::Error)]
pub enum StateMachineError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error(transparent)]
    Shard(#[from] ShardError),
    #[error(transparent)]
    Cluster(#[from] cluster::ClusterDecodeError),
    /// A snapshot's group membership cannot be decoded.
    #[error(transparent)]
    Members(#[from] MembershipDecodeError),
}

impl From<FileError> for StateMachineError {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Snapshot(error) => error.into(),
            FileError::Segment(error) => error.into(),
        }
    }
}

impl StateMachineError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Snapshot(error) => error.class(),
            Self::Segment(error) => error.class(),
            Self::Shard(error) => error.class(),
            Self::Cluster(error) => error.class(),
            Self::Members(error) => error.class(),
        }
    }

    /// If the error is a damaged segment, returns the offset of one of its records.
    pub fn damaged_offset(&self) -> Option<Offset> {
        match self {
            Self::Segment(SegmentError::DamagedBlock { range, .. } | SegmentError::Lost { range, .. }) => {
                Some(range.first)
            }
            Self::Snapshot(_) | Self::Segment(_) | Self::Shard(_) | Self::Cluster(_) | Self::Members(_) => None,
        }
    }
}

/// The result of applying one entry.
#[derive(Debug)]
pub enum ApplyResult {
    /// A Raft entry with records was applied. Has one result for each request's batch in it.
    Batch(Vec<SubBatchResult>),
    /// A seal entry was applied: the head's records up to it must be written as a segment, followed by a snapshot.
    Seal(Arc<SealJob>),
    /// A fence or a tier command was applied.
    Controlled(ControlOutcome),
    /// An entry of the metadata group was applied.
    Cluster {
        /// The state after the entry.
        cluster: Arc<ClusterState>,
        outcome: cluster::ClusterCommandOutcome,
    },
    /// The entry needs no response and no further work.
    Nothing,
}

/// The state machine that a replica's Raft log is applied to.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one per replica, and it is boxed")]
pub enum StateMachine {
    Shard(ShardStateMachine),
    Metadata(MetadataStateMachine),
}

/// A shard's head and its segments.
#[derive(Debug)]
pub struct ShardStateMachine {
    shard: Shard,
    /// The local segments and bundles. Includes expired and tiered ones that the newest snapshot still lists.
    segments: SegmentList,
    /// The handles of the shard's bundles in the tier.
    tier: SegmentList,
    opener: SegmentOpener,
    sealed: RaftIndex,
    dropped: DroppedSegments,
    /// Offset ranges of segments that a repair replaced. Their files are deleted once a snapshot lists the replacement.
    replaced: BTreeSet<(Offset, Offset)>,
    /// First offsets of segments that a compaction could not read. Compaction skips them until they are repaired.
    unreadable: BTreeSet<Offset>,
    /// True if a snapshot newer than the restored one is corrupt.
    newer_snapshot_corrupt: bool,
}

impl StateMachine {
    /// Reads the newest snapshot, or starts empty if there is no snapshot. Blocking.
    ///
    /// # Errors
    /// Fails if required data is corrupt or missing. The replica serves nothing until a retry succeeds.
    pub fn restore(opener: SegmentOpener) -> Result<(Self, Option<RestoredSnapshot>), StateMachineError> {
        if opener.shard == ShardId::METADATA {
            let (state_machine, origin) = MetadataStateMachine::restore(&opener.disk)?;
            return Ok((Self::Metadata(state_machine), origin));
        }
        let (state_machine, origin) = ShardStateMachine::restore(opener)?;
        Ok((Self::Shard(state_machine), origin))
    }

    /// Returns `None` for the metadata group.
    fn as_shard(&self) -> Option<&Shard> {
        if let Self::Shard(state_machine) = self { Some(&state_machine.shard) } else { None }
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> RaftIndex {
        match self {
            Self::Shard(state_machine) => state_machine.shard.applied(),
            Self::Metadata(state_machine) => state_machine.applied.index,
        }
    }

    /// Returns the state on which seal, compaction and retention decisions are based. `term` is the replica's current Raft term.
    pub fn progress(&self, is_leader: bool, term: Term) -> ReplicaProgress {
        let common =
            ReplicaProgress { is_leader, applied: self.applied(), sealed: self.sealed(), ..Default::default() };
        let Some(shard) = self.as_shard() else { return common };
        ReplicaProgress {
            applied_current_term: shard.applied_term() == term,
            first_offset: shard.first_offset(),
            next_offset: shard.next_offset(),
            has_unsaved_control: self.has_unsaved_control(),
            shard_time: shard.shard_time(),
            unsealed_bytes: shard.unsealed().raw,
            unsealed_since: shard.unsealed_since(),
            ..common
        }
    }

    /// Returns the shard's tiered bundles and its other durable segments and bundles, in offset order.
    pub fn segment_statuses(&self) -> Vec<SegmentStatus> {
        let Self::Shard(state_machine) = self else { return Vec::new() };
        let status = |entry: &ListEntry| {
            let meta = *entry.meta();
            let is_local = entry.as_segment().is_some() && meta.from >= state_machine.shard.first_local();
            SegmentStatus {
                meta,
                is_tiered: entry.tiered().is_some(),
                may_compact: is_local && !state_machine.unreadable.contains(&meta.from),
            }
        };
        state_machine.entries().map(status).collect()
    }

    /// Returns the index of the last entry covered by a durable snapshot and its segments.
    pub fn sealed(&self) -> RaftIndex {
        match self {
            Self::Shard(state_machine) => state_machine.sealed,
            Self::Metadata(state_machine) => state_machine.sealed,
        }
    }

    /// Returns true if a snapshot newer than the restored one is corrupt. The Raft log may then start after the restored snapshot.
    pub fn has_corrupt_newer_snapshot(&self) -> bool {
        match self {
            Self::Shard(state_machine) => state_machine.newer_snapshot_corrupt,
            Self::Metadata(state_machine) => state_machine.newer_snapshot_corrupt,
        }
    }

    /// Returns the offset of the next record to be stored.
    pub fn next_offset(&self) -> Offset {
        self.as_shard().map_or(Offset(0), Shard::next_offset)
    }

    /// Returns the size of the applied records that are not yet in a durable segment.
    pub fn head(&self) -> HeadSize {
        self.as_shard().map(Shard::head).unwrap_or_default()
    }

    /// Returns the size of the head's records that are not being written to a segment yet.
    pub fn unsealed(&self) -> HeadSize {
        self.as_shard().map(Shard::unsealed).unwrap_or_default()
    }

    /// See [`Shard::has_too_many_claims`].
    pub fn has_too_many_claims(&self) -> bool {
        self.as_shard().is_some_and(Shard::has_too_many_claims)
    }

    pub fn keys_complete_since(&self) -> Option<u64> {
        self.as_shard()?.keys_complete_since()
    }

    /// Returns the number of idempotency keys and their memory use in bytes.
    pub fn keys(&self) -> (u64, u64) {
        self.as_shard().map_or((0, 0), |shard| (shard.keys() as u64, shard.keys_memory()))
    }

    /// Returns the index up to which Raft entries may be evicted from memory, because the shard's in-memory records no longer point into
    /// their payloads.
    pub fn evictable_through(&self) -> RaftIndex {
        self.as_shard().map_or(RaftIndex(0), Shard::evictable_through)
    }

    /// Returns the number of the shard's durable segments.
    pub fn segment_count(&self) -> usize {
        match self {
            Self::Shard(state_machine) => state_machine.segments.iter().map(ListEntry::segment_count).sum(),
            Self::Metadata(_) => 0,
        }
    }

    /// Returns the total file size of the shard's durable segments.
    pub fn segment_bytes(&self) -> u64 {
        match self {
            Self::Shard(state_machine) => state_machine.segments.iter().map(|segment| segment.meta().bytes).sum(),
            Self::Metadata(_) => 0,
        }
    }

    /// Returns a read view of the shard, or `None` for the metadata group, which has no records.
    pub fn view(&self) -> Option<ShardView> {
        let Self::Shard(state_machine) = self else { return None };
        let first = state_machine.shard.first_offset();
        Some(ShardView {
            shard: state_machine.shard.id(),
            first,
            end: state_machine.shard.next_offset(),
            head: state_machine.shard.view(),
            segments: state_machine.segments.after_tier(&state_machine.tier),
            fence: state_machine.shard.fence(),
        })
    }

    /// Fails if the payload is not a shard command that this build knows, because applying it would stop every replica. Metadata commands
    /// always pass: they are checked when they arrive from a peer.
    pub fn check_proposal(&self, payload: &[u8]) -> Result<(), ShardError> {
        match self {
            Self::Shard(_) => Command::check_tag(payload),
            Self::Metadata(_) => Ok(()),
        }
    }

    /// Writes the leader's clock, `now` in nanoseconds, into a command before it is proposed. The stamp is never earlier than that of the
    /// last applied entry.
    pub fn stamp(&self, payload: Bytes, now: i64) -> Bytes {
        match self {
            Self::Shard(state_machine) if payload.len() >= Command::BATCH_OVERHEAD => {
                let wall = u64::try_from(now / 1_000_000).unwrap_or(0);
                Command::stamp(payload, wall.max(state_machine.shard.shard_time()))
            }
            Self::Shard(_) | Self::Metadata(_) => payload,
        }
    }

    /// Applies a committed entry.
    ///
    /// # Errors
    /// Fails if the entry is out of order or this build cannot read it. The replica must then stop.
    pub fn apply(&mut self, index: RaftIndex, term: Term, payload: &Bytes) -> Result<ApplyResult, StateMachineError> {
        match self {
            Self::Shard(state_machine) => Ok(match state_machine.shard.apply(index, term, payload)? {
                shard::ShardApplyResult::Batch(verdicts) => ApplyResult::Batch(verdicts),
                shard::ShardApplyResult::Seal(job) => ApplyResult::Seal(job),
                shard::ShardApplyResult::Controlled(outcome) => {
                    state_machine.update_tier();
                    ApplyResult::Controlled(outcome)
                }
                shard::ShardApplyResult::Dropped => {
                    state_machine.update_tier();
                    ApplyResult::Nothing
                }
                shard::ShardApplyResult::Nothing => ApplyResult::Nothing,
                shard::ShardApplyResult::Malformed => ApplyResult::Batch(Vec::new()),
            }),
            Self::Metadata(state_machine) => state_machine.apply(RaftPosition { index, term }, payload),
        }
    }
}
