//! The wire format of backup messages between nodes. The files themselves are transferred like those of any snapshot.
//!
//! Each message is one version byte followed by one MessagePack value, with structs encoded as arrays:
//!
//! ```text
//! seal request    1, [shard u32]
//! seal response   1, [end u64, manifest binary or nil]
//! scrub request   2, [shard u32, offset u64]
//! ```
//!
//! A seal request must go to the shard's leader. The leader responds once its snapshot contains every record below `end`, which includes
//! all records acknowledged before the request. The manifest is that of `crate::transfer::wire` and carries a lease on its files. It is nil
//! if the shard has never had a record. Refusals are also those of `crate::transfer::wire`.
//!
//! A scrub request uses the same method as a seal request. It reports that the segment containing `offset` did not match the manifest. The
//! node checks the segment and repairs it if it is damaged. The response is empty and immediate. An older node rejects the request and
//! finds the damage by itself later.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::BackupError;
use crate::id::{Offset, ShardId};
use crate::versioned;

const VERSION: u8 = 1;
const SCRUB_VERSION: u8 = 2;

/// Asks a shard's leader to write its in-memory records to a segment, so that a backup can copy them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealRequest {
    pub shard: ShardId,
}

/// Asks a node to check one of its segments for corruption and repair it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRequest {
    pub shard: ShardId,
    /// Any offset within the segment.
    pub offset: Offset,
}

/// A request that a node receives during another node's backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupPeerRequest {
    Seal(SealRequest),
    Scrub(ScrubRequest),
}

/// The response to a [`SealRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealResponse {
    /// The shard's next unassigned offset at the time of the request.
    pub end: Offset,
    /// The encoded manifest of the shard's newest snapshot.
    pub manifest: Option<ByteBuf>,
}

impl SealRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        versioned::encode(VERSION, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        Ok(versioned::decode(VERSION, bytes)?)
    }
}

impl ScrubRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        versioned::encode(SCRUB_VERSION, self).into()
    }
}

impl BackupPeerRequest {
    /// Decodes either kind of request, selected by the version byte.
    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        match bytes.split_first() {
            Some((&SCRUB_VERSION, _)) => Ok(Self::Scrub(versioned::decode(SCRUB_VERSION, bytes)?)),
            Some(_) | None => SealRequest::decode(bytes).map(Self::Seal),
        }
    }
}

impl SealResponse {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        versioned::encode(VERSION, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        Ok(versioned::decode(VERSION, bytes)?)
    }
}
