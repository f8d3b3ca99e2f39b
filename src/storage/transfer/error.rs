//! Errors in transfer messages from another node.

use millpond_base::versioned::VersionedDecodeError;
use thiserror::Error;

use super::wire::VERSION;

#[derive(Debug, Error)]
pub enum TransferError {
    /// The peer uses an unsupported message version.
    #[error(
        "a transfer message has version {found:?}, but this node supports {VERSION}: run the same version on all nodes"
    )]
    Version {
        /// `None` if the message is empty.
        found: Option<u8>,
    },
    /// The message is not valid MessagePack or has the wrong fields.
    #[error("cannot decode a transfer message: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
    #[error("invalid snapshot manifest: {0}")]
    Manifest(&'static str),
    /// A block does not match its checksum.
    #[error("a block of data was corrupted while being copied from another replica")]
    DamagedBlock,
}

impl From<VersionedDecodeError> for TransferError {
    fn from(error: VersionedDecodeError) -> Self {
        match error {
            VersionedDecodeError::Version { found, .. } => Self::Version { found },
            VersionedDecodeError::Undecodable(source) => Self::Decode(source),
        }
    }
}
