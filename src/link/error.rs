//! Errors in received frames. None is fatal: the frame is dropped and counted.

use thiserror::Error;

use super::envelope::{LinkIncarnation, VERSION};
use crate::id::NodeId;
use crate::versioned::VersionedDecodeError;

/// The reason why a frame was rejected.
#[derive(Debug, Error)]
pub enum LinkError {
    #[error("received a frame without a header")]
    Empty,
    #[error(
        "received a frame of format version {found}, but this node uses {}: run the same version on all nodes",
        VERSION
    )]
    Version { found: u8 },
    #[error("cannot decode a frame: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
    /// An unknown enum discriminant.
    #[error("received a frame with an unknown {of} code {found}")]
    UnknownCode {
        /// The name of the enum.
        of: &'static str,
        found: u8,
    },
    /// The frame's sender or recipient does not match this link.
    #[error("received a misaddressed frame from node {from} to node {to}")]
    Misaddressed { from: NodeId, to: NodeId },
    /// The frame was sent before one end of the link restarted.
    #[error(
        "received an outdated frame, sent before this node or its peer restarted the link between them ({incarnation:?})"
    )]
    Stale { incarnation: LinkIncarnation },
    /// The frame is a duplicate, or too old to tell.
    #[error("frame {sequence} is a duplicate or too old")]
    Duplicate { sequence: u64 },
    /// The fragment fields are inconsistent or exceed the limits.
    #[error(
        "received an invalid message fragment: fragment {fragment} of {fragments} with {payload} bytes does not fit a message of \
     {length} bytes"
    )]
    Fragment { fragment: u32, fragments: u32, length: u32, payload: usize },
    /// An earlier fragment of the message is missing.
    #[error("message {message} lost a fragment and is discarded")]
    MissingFragment { message: u64 },
    #[error("a batch of Raft messages is truncated at byte {at} of {length}")]
    TruncatedBatch {
        /// The byte position in the truncated batch at which the last complete Raft message ends.
        at: usize,
        length: usize,
    },
    #[error(
        "received a heartbeat with a field over its size limit: the handshake data is {hello} bytes and the reason for rejecting the \
     link is {refusal} bytes"
    )]
    HeartbeatTooLarge { hello: usize, refusal: usize },
    #[error("the peer acknowledged {received} bytes, but only {sent} were sent")]
    InvalidCredit { received: u64, sent: u64 },
    /// A frame other than a heartbeat arrived before the peer's handshake was accepted.
    #[error("received a frame other than a heartbeat before this node accepted the peer's handshake")]
    NotAccepted,
}

impl From<VersionedDecodeError> for LinkError {
    fn from(error: VersionedDecodeError) -> Self {
        match error {
            VersionedDecodeError::Version { found: None, .. } => Self::Empty,
            VersionedDecodeError::Version { found: Some(found), .. } => Self::Version { found },
            VersionedDecodeError::Undecodable(source) => Self::Decode(source),
        }
    }
}
