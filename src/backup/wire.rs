//! The wire format of backup messages between nodes. The files themselves are transferred like those of any snapshot.
//!
//! Each message is one version byte followed by one MessagePack value, with structs encoded as arrays:
//!
//! ```text
//! seal request    1, [shard u32]
//! seal response   1, [end u64, manifest binary or nil], from cluster version 7 with a third field [first u64, tiered bundles]
//! scrub request   2, [shard u32, offset u64]
//! other request   3, an `ExtendedRequest`; the response has version 3 too
//! ```
//!
//! A seal request must go to the shard's leader. The leader responds once its snapshot contains every record below `end`, which includes
//! all records acknowledged before the request. The manifest is that of `crate::transfer::wire` and carries a lease on its files. It is nil
//! if the shard has never had a record. Refusals are also those of `crate::transfer::wire`.
//!
//! A scrub request uses the same method as a seal request. It reports that the segment containing `offset` did not match the manifest. The
//! node checks the segment and repairs it if it is damaged. The response is empty and immediate. An older node rejects the request and
//! finds the damage by itself later. An older node also rejects version 3, and its lease then expires by itself.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::BackupError;
use crate::entry::TierEntry;
use crate::id::{Offset, RaftIndex, ShardId};
use crate::versioned;

const VERSION: u8 = 1;
const SCRUB_VERSION: u8 = 2;
const EXTENDED_VERSION: u8 = 3;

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

/// The requests that cluster version 7 adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtendedRequest {
    /// Ends the lease of the sender's backup. The response is `()`.
    Release(ShardId),
    /// Asks a shard's leader for its current [`ShardTier`].
    Tier(ShardId),
    /// Asks a node to update the delete requests in a directory to which it has backed up. The response is `()`.
    SaveDeletes { url: String },
    /// Asks which backups in such a directory may hold the records of these requests. The response has a list of ids for each.
    Holders { url: String, requests: Vec<(String, RaftIndex)> },
    /// Asks whether such a directory shows a rollback. The response is the reason to think so, if any. It needs cluster version 11.
    CheckRollback { url: String, needs_proof: bool },
    /// Asks a shard's leader for the stored size of its records, and their first and next offsets. It needs cluster version 11.
    Size(ShardId),
    /// Asks a shard's leader to seal its head. The response is `()`. It needs cluster version 11.
    Seal(ShardId),
    /// Asks a shard's leader before which time it may have evicted idempotency keys early. It needs cluster version 11.
    KeysCompleteSince(ShardId),
}

impl ExtendedRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Self::encode_response(self)
    }

    pub fn encode_response(response: &impl Serialize) -> Bytes {
        versioned::encode(EXTENDED_VERSION, response).into()
    }

    pub fn decode_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BackupError> {
        Ok(versioned::decode(EXTENDED_VERSION, bytes)?)
    }
}

/// The part of a shard that precedes its local segments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTier {
    /// The lowest retained offset.
    pub first: Offset,
    /// The bundles in the tier, in offset order.
    pub bundles: Vec<TierEntry>,
}

/// A request that a node receives during another node's backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupPeerRequest {
    Seal(SealRequest),
    Scrub(ScrubRequest),
    Extended(ExtendedRequest),
}

/// The response to a [`SealRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealResponse {
    /// The shard's next unassigned offset at the time of the request.
    pub end: Offset,
    /// The encoded manifest of the shard's newest snapshot.
    pub manifest: Option<ByteBuf>,
    /// The tier of that same snapshot. Older builds reject the field, so it is sent only from cluster version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<ShardTier>,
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
    /// Decodes any kind of request, selected by the version byte.
    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        match bytes.split_first() {
            Some((&SCRUB_VERSION, _)) => Ok(Self::Scrub(versioned::decode(SCRUB_VERSION, bytes)?)),
            Some((&EXTENDED_VERSION, _)) => Ok(Self::Extended(versioned::decode(EXTENDED_VERSION, bytes)?)),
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
