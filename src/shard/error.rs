//! Errors of the shard state machine.

use millpond_base::class::ErrorClass;
use millpond_base::entry::RaftPosition;
use millpond_base::id::{Offset, RaftIndex, ShardId, Term};
use millpond_block::BlockError;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardError {
    /// An entry's payload is not a valid command.
    #[error("malformed shard command: invalid {part}")]
    Malformed {
        /// The part of the command that is invalid, such as "header" or "checksum".
        part: &'static str,
    },
    /// An entry has a valid checksum and a command tag that this build does not know. Skipping it would make replicas diverge.
    #[error("unknown shard command tag {tag}, probably written by a newer build; upgrade this node")]
    UnknownCommand { tag: u8 },
    /// An entry was applied twice or out of order.
    #[error("{shard}: entry {index} of term {term} is out of order; the last applied entry is {} of term {}", applied.index, applied.term)]
    OutOfOrder { shard: ShardId, applied: RaftPosition, index: RaftIndex, term: Term },
    /// A snapshot has valid checksums but invalid contents.
    #[error("snapshot is malformed: {part}")]
    Snapshot {
        /// The section of the snapshot that is invalid.
        part: &'static str,
    },
    /// A batch of unsealed records in memory cannot be decoded.
    #[error("{shard}: batch at offset {offset} is damaged: {source}")]
    Damaged {
        shard: ShardId,
        /// The offset of the batch's first record.
        offset: Offset,
        source: BlockError,
    },
    /// A sealed block cannot be decoded or is inconsistent.
    #[error("{shard}: cannot decode a block of stored records: {source}")]
    Unreadable { shard: ShardId, source: BlockError },
    /// A newly written segment does not decode to the records it was built from. The Raft log must not be trimmed.
    #[error(
        "{shard}: segment verification failed: found {found_rows} records with digest {found:032x}, expected {rows} with digest \
         {expected:032x}"
    )]
    VerificationFailed {
        shard: ShardId,
        /// The number of records that the segment should contain.
        rows: u64,
        /// The hash of the records that the segment should contain.
        expected: u128,
        /// The number of records decoded.
        found_rows: u64,
        /// The hash of the records that were decoded from the segment.
        found: u128,
    },
}

impl ShardError {
    /// Invalid input is refused. An inconsistent state or an unknown command stops the replica.
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Malformed { .. } => ErrorClass::Refuse,
            Self::Damaged { source, .. } => source.class(),
            Self::UnknownCommand { .. }
            | Self::OutOfOrder { .. }
            | Self::Snapshot { .. }
            | Self::Unreadable { .. }
            | Self::VerificationFailed { .. } => ErrorClass::Fatal,
        }
    }
}
