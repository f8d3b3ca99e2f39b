//! Errors in backup objects, restore requests and backup messages.

use thiserror::Error;

use crate::block::BlockError;
use crate::class::ErrorClass;
use crate::storage::segment::SegmentError;
use crate::versioned::VersionedDecodeError;

#[derive(Debug, Error)]
pub enum BackupError {
    /// An object in the backup store is corrupt.
    #[error("{name} is damaged: {what}")]
    Damaged {
        /// The object's name, relative to the backup URL.
        name: String,
        what: String,
    },
    /// An object in the backup store was written in a newer format.
    #[error("{name} has format version {found}, but this build reads version {known}: use a newer millpond")]
    Version { name: String, found: u64, known: u64 },
    #[error(
        "{name} is a restore that an older millpond began: resume it with that build, or restore into a new cluster"
    )]
    OlderRestore { name: String },
    /// A manifest would exceed the size that builds can read.
    #[error(
        "the manifest would have {bytes} bytes, which is too large: run `millpond upgrade finish` to back up this many segments"
    )]
    ManifestTooLarge { bytes: usize },
    /// A segment cannot be opened, or one of its blocks fails its checksum.
    #[error("cannot read backup segment {name}: {source}")]
    Segment { name: String, source: SegmentError },
    /// A block cannot be decoded.
    #[error("{name} is damaged in block {block}: {source}")]
    Block {
        name: String,
        /// The block's index, starting at 0.
        block: usize,
        source: BlockError,
    },
    #[error("invalid restore request: {0}")]
    InvalidRequest(&'static str),
    #[error("cannot decode a backup message from a peer: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
    /// A peer sent a message with an unsupported version.
    #[error("a backup message has unsupported version {found:?}: run the same version on all nodes")]
    MessageVersion {
        /// `None` if the message is empty.
        found: Option<u8>,
    },
}

impl BackupError {
    /// Returns the error class. Retrying never helps with these errors.
    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        match self {
            Self::Damaged { .. }
            | Self::Version { .. }
            | Self::OlderRestore { .. }
            | Self::ManifestTooLarge { .. }
            | Self::Segment { .. }
            | Self::Block { .. }
            | Self::InvalidRequest(_)
            | Self::Decode(_)
            | Self::MessageVersion { .. } => ErrorClass::Refuse,
        }
    }
}

impl From<VersionedDecodeError> for BackupError {
    fn from(error: VersionedDecodeError) -> Self {
        match error {
            VersionedDecodeError::Version { found, .. } => Self::MessageVersion { found },
            VersionedDecodeError::Undecodable(source) => Self::Decode(source),
        }
    }
}
