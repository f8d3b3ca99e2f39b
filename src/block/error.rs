//! Errors from reading blocks. A block that fails to decode is corrupt, and another replica should have an intact one.

use millpond_base::class::ErrorClass;

/// An error from reading or decoding a block.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The block is truncated.
    #[error("block is truncated: it has {have} bytes, but needs at least {need}")]
    Truncated { have: usize, need: usize },
    /// The data is not a block, or is the wrong kind of block.
    #[error("the data is not a block of kind {kind} (0 is a batch, 1 is a sealed block)")]
    NotABlock {
        /// The expected block format: 0 for a batch, 1 for a sealed block.
        kind: u8,
    },
    /// The block uses an unsupported format version.
    #[error(
        "unsupported block format version {found} (this build reads version {known}): run the version that wrote it"
    )]
    Version { found: u8, known: u8 },
    /// A checksum does not match, so the block was corrupted after it was written.
    #[error("block checksum does not match in {part}")]
    Checksum {
        /// The part of the block whose checksum does not match: "header", or the name of a column.
        part: &'static str,
    },
    /// Reading from disk failed.
    #[error("{what}")]
    Storage {
        /// The failed operation and the I/O error.
        what: String,
    },
    /// The checksum is valid but the content is not, so the block was written incorrectly.
    #[error("block content is malformed: {part}")]
    Malformed {
        /// The part of the block that is invalid.
        part: &'static str,
    },
}

impl BlockError {
    /// Corruption can be retried on another replica. An unsupported version or a disk error needs an operator.
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Version { .. } | Self::Storage { .. } => ErrorClass::Fatal,
            Self::Truncated { .. } | Self::NotABlock { .. } | Self::Checksum { .. } | Self::Malformed { .. } => {
                ErrorClass::Retry
            }
        }
    }
}
