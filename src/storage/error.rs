//! WAL and disk errors, with the details that an operator needs. This module does not decide how a node reacts to them.

use std::io;

use millpond_base::class::ErrorClass;
use millpond_base::id::{RaftIndex, ReplicaId, ShardId};
use thiserror::Error;

use super::segment::SegmentError;
use super::snapshot::SnapshotError;

/// A failure to read or change the files of a shard.
#[derive(Debug, Error)]
pub enum FileError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Segment(#[from] SegmentError),
}

impl FileError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Snapshot(error) => error.class(),
            Self::Segment(error) => error.class(),
        }
    }
}

#[derive(Debug, Error)]
pub enum StorageError {
    /// A disk operation failed.
    #[error("cannot {action} {file}: {source}")]
    Io {
        action: &'static str,
        /// The file or directory, relative to the data directory.
        file: String,
        source: io::Error,
    },
    /// Data that was already durable is corrupt.
    #[error(
        "{file} is damaged at byte {offset} ({why}), although it was synced up to byte {durable}: the disk corrupted durable data. \
         Nothing was changed. Stop this node, keep its data directory for inspection and give the node an empty one, so that it \
         copies its replicas from its peers; a single-node cluster must be restored from a backup"
    )]
    Damaged {
        /// The path, relative to the data directory.
        file: String,
        /// The start of the first bad record or header.
        offset: u64,
        /// The file was known to be durable up to this offset.
        durable: u64,
        why: &'static str,
    },
    /// A WAL file has an unsupported format version.
    #[error(
        "{file} was written by another build of Millpond: it has WAL version {found}, but this build reads {read}. Nothing was \
         changed. Start the build that wrote it, or give this node an empty data directory so that it copies its replicas from its \
         peers"
    )]
    Version {
        /// The path, relative to the data directory.
        file: String,
        found: u32,
        /// The version that this build supports.
        read: u32,
    },
    /// A required WAL file is missing.
    #[error(
        "the WAL file of generation {generation} is missing from {dir}: a file was removed or replaced. Nothing was changed. Put \
         the file back, or give the node an empty data directory so that it copies its replicas from its peers"
    )]
    Missing {
        /// The path, relative to the data directory.
        dir: &'static str,
        generation: u64,
    },
    /// A replica's Raft log has a gap that a torn tail cannot explain.
    #[error(
        "the Raft log of {shard}, replica {replica}, has a gap at entry {index}. Nothing was changed. Give the node an empty data \
         directory so that it copies its replicas from its peers"
    )]
    Hole {
        shard: ShardId,
        replica: ReplicaId,
        /// The first missing index.
        index: RaftIndex,
    },
    /// The WAL cannot grow because the disk is full. Stored data is safe, and small consensus records can still be written.
    #[error("the disk is full: cannot write {bytes} bytes to the WAL. Free space on the disk of the data directory")]
    Full { bytes: u64 },
    /// A record does not fit in a WAL file.
    #[error("a record of {bytes} bytes exceeds the {bytes_max} bytes that a WAL file can hold")]
    TooLarge { bytes: u64, bytes_max: u64 },
    /// The requested entries are not in the WAL.
    #[error("the Raft log of {shard}, replica {replica}, does not contain entry {index}")]
    EntryUnavailable {
        shard: ShardId,
        replica: ReplicaId,
        /// The first requested entry that is missing.
        index: RaftIndex,
    },
    /// The WAL options are inconsistent.
    #[error("invalid WAL option {name} = {value}: {why}")]
    Options {
        name: &'static str,
        value: u64,
        /// The constraint that the option's value violates.
        why: &'static str,
    },
    /// An earlier write or sync failed, so the state on disk is unknown.
    #[error("an earlier WAL write failed: this process must exit and recover from disk")]
    Poisoned,
}

impl StorageError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Io { .. }
            | Self::Damaged { .. }
            | Self::Version { .. }
            | Self::Missing { .. }
            | Self::Hole { .. }
            | Self::Poisoned => ErrorClass::Fatal,
            Self::Full { .. } => ErrorClass::Retry,
            Self::TooLarge { .. } | Self::EntryUnavailable { .. } | Self::Options { .. } => ErrorClass::Refuse,
        }
    }
}

/// Returns a function that adds the action and the file to an I/O error.
pub(crate) fn io_error(action: &'static str, file: &str) -> impl FnOnce(io::Error) -> StorageError {
    move |source| StorageError::Io { action, file: file.to_owned(), source }
}
