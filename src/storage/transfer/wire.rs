//! The wire format of snapshot and segment transfers between nodes.
//!
//! Every message except a chunk response is one version byte, currently 1, followed by one MessagePack value. Structs are encoded as
//! arrays, and `hash` and `digest` as 16 big-endian bytes of binary.
//!
//! ```text
//! manifest request   [shard u32, keep bool], or with a third field [from u64, held, for backup bool]
//!                    held: an array of [from, to, digest]
//! manifest response  [lease u64, [index u64, term u64], bytes u64, hash, segments]: bytes and hash of the snapshot file
//!                    segments: an array of [from, to, bytes, hash, digest, earliest, latest, raw bytes]
//!                    If there are further pages, a sixth field has the offset at which the next one starts.
//! chunk request      [shard u32, lease u64, file, offset u64, length u32]
//!                    file: the string "Snapshot", or {"Segment": [from, to]}
//! chunk response     the raw bytes of the file, without framing
//! block request      [shard u32, [from, to], block u32]
//! block response     [blocks u32, file bytes u64, xxh3-64 of the block, block]: the first two describe the whole segment
//! refusal            the detail of an application fault: "NoSnapshot", "Gone", "Busy", or {"Failed": text}
//! ```
//!
//! Builds before cluster version 6 reject the optional fields. They are sent only by a node that has bundles, or about a snapshot with more
//! segments than those builds can transfer.

use std::collections::BTreeSet;

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, RaftPosition, SegmentMeta, segment_name};
use millpond_base::id::{Offset, RaftIndex, ShardId};
use millpond_base::limits::{FAULT_BYTES_MAX, TRANSFER_CHUNK_BYTES, TRANSFER_SEGMENTS_MAX};
use millpond_base::versioned;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::error::TransferError;
use crate::snapshot;
use crate::snapshot_transfer::FileChecksum;

/// The format version of snapshot transfer messages.
pub const VERSION: u8 = 1;

/// Requests the manifest of a source's newest snapshot of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRequest {
    pub shard: ShardId,
    /// Whether the source must keep the files from deletion while the requester fetches them. `false` if the requester only compares
    /// manifests.
    pub keep: bool,
    #[serde(default, skip_serializing_if = "ManifestScope::is_default")]
    pub scope: ManifestScope,
}

/// The part of a snapshot's segments that a manifest lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestScope {
    /// The page starts with the segment that contains this offset, or the next one.
    pub from: Offset,
    /// The first offset, last offset and digest of the requester's bundles. If the source has such a bundle too, the manifest lists its span
    /// instead of its segments.
    pub held: BTreeSet<(Offset, Offset, u128)>,
    /// Whether the lease is for a backup. A node may hold one for a replica at the same time.
    pub for_backup: bool,
}

impl ManifestScope {
    /// Returns the scope of the first page, for a requester with these bundles.
    #[must_use]
    pub fn holding(bundles: &[BundleMeta]) -> Self {
        let held =
            bundles.iter().take(TRANSFER_SEGMENTS_MAX).map(|BundleMeta { span, .. }| (span.from, span.to, span.digest));
        Self { held: held.collect(), ..Self::default() }
    }

    /// Returns the scope of a backup, which needs every segment.
    #[must_use]
    pub fn for_backup() -> Self {
        Self { for_backup: true, ..Self::default() }
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The list of files in a node's newest snapshot, sent to a node that wants to fetch it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotManifest {
    /// The id of the lease that keeps the files from deletion, which expires after `TRANSFER_LEASE` without use. 0 if there is no lease.
    pub lease: u64,
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The length of the snapshot file.
    pub bytes: u64,
    /// The xxh3-128 of the snapshot file.
    pub hash: u128,
    /// The segments that the snapshot references, including those in bundles, in offset order.
    pub segments: Vec<SegmentMeta>,
    /// The offset at which the next page starts, if `segments` is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Offset>,
}

/// Identifies a file in a snapshot transfer: the snapshot file itself or one of its segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ManifestFileId {
    Snapshot,
    Segment {
        /// The offset of the first record.
        from: Offset,
        /// The offset of the last record.
        to: Offset,
    },
}

impl ManifestFileId {
    /// Returns the file's name in its group's directory. `index` is the snapshot's index.
    #[must_use]
    pub fn name(self, index: RaftIndex) -> String {
        match self {
            Self::Snapshot => snapshot::name(index),
            Self::Segment { from, to } => segment_name(from, to),
        }
    }
}

/// Requests a chunk of a file from a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunkRequest {
    pub shard: ShardId,
    /// The id of the lease that protects the file from deletion, taken from the snapshot's manifest.
    pub lease: u64,
    pub file: ManifestFileId,
    pub offset: u64,
    /// The chunk's length in bytes, at most `TRANSFER_CHUNK_BYTES`. The chunk must not extend past the end of the file.
    pub length: u32,
}

/// Requests a block of a segment that the leader is sealing or compacting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentBlockRequest {
    pub shard: ShardId,
    /// The segment's first and last offset.
    pub offsets: (Offset, Offset),
    /// The block's index, starting at 0.
    pub block: usize,
}

/// The response to a [`SegmentBlockRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentBlockResponse {
    /// The number of blocks in the segment.
    pub blocks: usize,
    /// The length of the segment file.
    pub file_bytes: u64,
    pub bytes: Bytes,
}

/// The reason that a node refused a request for its snapshot or segment files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferRefusal {
    /// The source has no intact snapshot of the group.
    NoSnapshot,
    /// The source no longer has the lease or the file. The requester needs a new manifest.
    Gone,
    /// The source node is serving too many transfers, or is still writing the segment.
    Busy,
    /// Any other failure, with a description.
    Failed(String),
}

fn encode(message: &impl Serialize) -> Bytes {
    versioned::encode(VERSION, message).into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TransferError> {
    Ok(versioned::decode(VERSION, bytes)?)
}

impl ManifestRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, TransferError> {
        decode(bytes)
    }
}

impl SnapshotManifest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes and validates a manifest.
    ///
    /// # Errors
    /// Fails if it cannot be decoded or is inconsistent.
    pub fn decode(bytes: &[u8]) -> Result<Self, TransferError> {
        let manifest: Self = decode(bytes)?;
        let wrong = |why| Err(TransferError::Manifest(why));
        if manifest.segments.len() > TRANSFER_SEGMENTS_MAX {
            return wrong("it lists too many segments");
        }
        if manifest.bytes == 0 || manifest.segments.iter().any(|meta| meta.bytes == 0) {
            return wrong("it lists an empty file");
        }
        let apart = manifest.segments.windows(2).all(|pair| pair[0].to < pair[1].from);
        if !apart || manifest.segments.iter().any(|meta| meta.from > meta.to) {
            return wrong("its segments are not in order");
        }
        if manifest.next.is_some_and(|next| manifest.segments.last().is_none_or(|last| next <= last.to)) {
            return wrong("its next page does not follow its segments");
        }
        Ok(manifest)
    }

    /// Appends the next page, whose lease replaces this one's.
    ///
    /// # Errors
    /// Fails if the source has written another snapshot since the first page.
    pub fn append(&mut self, page: Self) -> Result<(), TransferError> {
        let follows = page.segments.first().map(|first| first.from) == self.next;
        if !follows || (page.position, page.file()) != (self.position, self.file()) {
            return Err(TransferError::Manifest("the snapshot changed between two of its pages"));
        }
        self.segments.extend(page.segments);
        (self.lease, self.next) = (page.lease, page.next);
        Ok(())
    }

    /// Returns the expected length and hash of the snapshot file.
    #[must_use]
    pub const fn file(&self) -> FileChecksum {
        FileChecksum { bytes: self.bytes, hash: self.hash }
    }
}

impl SnapshotChunkRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Decodes a request. Returns `Ok(None)` if its length exceeds the maximum chunk size.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, TransferError> {
        let request: Self = decode(bytes)?;
        Ok(Some(request).filter(|request| request.length as usize <= TRANSFER_CHUNK_BYTES))
    }
}

impl SegmentBlockRequest {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, TransferError> {
        decode(bytes)
    }
}

impl SegmentBlockResponse {
    /// Encodes the block with a checksum. This also protects the block's indexes, which decoding its records would not check.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(&(self.blocks, self.file_bytes, xxh3_64(&self.bytes), serde_bytes::Bytes::new(&self.bytes)))
    }

    /// Decodes a block and verifies its checksum.
    pub fn decode(bytes: &[u8]) -> Result<Self, TransferError> {
        let (blocks, file_bytes, sum, bytes): (_, _, u64, serde_bytes::ByteBuf) = decode(bytes)?;
        if xxh3_64(&bytes) != sum {
            return Err(TransferError::DamagedBlock);
        }
        Ok(Self { blocks, file_bytes, bytes: bytes.into_vec().into() })
    }
}

impl TransferRefusal {
    /// Encodes the refusal, truncating a long description so that it fits in an error response.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Failed(why) if why.len() > FAULT_BYTES_MAX / 2 => {
                encode(&Self::Failed(why.chars().take(FAULT_BYTES_MAX / 8).collect()))
            }
            Self::NoSnapshot | Self::Gone | Self::Busy | Self::Failed(_) => encode(self),
        }
    }

    /// Decodes a peer's refusal. An undecodable one becomes `Failed`.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        decode(bytes).unwrap_or_else(|error| Self::Failed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use millpond_base::id::Term;

    fn manifest() -> impl Strategy<Value = SnapshotManifest> {
        let lengths = prop::collection::vec((1..1_000_u64, any::<[u64; 4]>(), any::<u128>()), 0..20);
        (any::<[u64; 3]>(), 1..u64::MAX, any::<u128>(), lengths).prop_map(
            |([lease, index, term], bytes, hash, lengths)| {
                let mut from = 0;
                let meta = |(length, n, hash): (u64, [u64; 4], u128)| {
                    let meta = SegmentMeta {
                        from: Offset(from),
                        to: Offset(from + length - 1),
                        bytes: n[0].max(1),
                        hash,
                        digest: !hash,
                        min_timestamp: n[1].cast_signed(),
                        max_timestamp: n[2].cast_signed(),
                        raw_bytes: n[3],
                    };
                    from += length;
                    meta
                };
                let segments = lengths.into_iter().map(meta).collect();
                SnapshotManifest {
                    lease,
                    position: RaftPosition { index: RaftIndex(index), term: Term(term) },
                    bytes,
                    hash,
                    segments,
                    next: None,
                }
            },
        )
    }

    fn file() -> impl Strategy<Value = ManifestFileId> {
        let segment =
            any::<[u64; 2]>().prop_map(|[from, to]| ManifestFileId::Segment { from: Offset(from), to: Offset(to) });
        prop_oneof![Just(ManifestFileId::Snapshot), segment]
    }

    #[test]
    fn no_bit_flip_decodes_to_a_different_block() {
        let block = SegmentBlockResponse { blocks: 2, file_bytes: 900, bytes: Bytes::from_static(b"a sealed block") };
        assert_eq!(SegmentBlockResponse::decode(&block.encode()).unwrap(), block);
        for bit in 0..8 * block.encode().len() {
            let mut corrupt = block.encode().to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(!SegmentBlockResponse::decode(&corrupt).is_ok_and(|read| read.bytes != block.bytes), "bit {bit}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn a_manifest_round_trips(manifest in manifest()) {
            prop_assert_eq!(SnapshotManifest::decode(&manifest.encode()).unwrap(), manifest);
        }

        #[test]
        fn requests_round_trip(shard: u32, keep: bool, lease: u64, file in file(), offset: u64,
                                length in 0..=TRANSFER_CHUNK_BYTES as u32) {
            let request = SnapshotChunkRequest { shard: ShardId(shard), lease, file, offset, length };
            prop_assert_eq!(SnapshotChunkRequest::decode(&request.encode()).unwrap(), Some(request));
            let request = ManifestRequest { shard: ShardId(shard), keep, scope: ManifestScope::default() };
            prop_assert_eq!(ManifestRequest::decode(&request.encode()).unwrap(), request);
        }

        #[test]
        fn a_refusal_round_trips_or_is_truncated_to_fit_a_fault(why in "[a-zü]{0,3000}", times in 1..20_usize) {
            for refusal in [TransferRefusal::NoSnapshot, TransferRefusal::Gone, TransferRefusal::Busy, TransferRefusal::Failed(why.clone())] {
                prop_assert_eq!(TransferRefusal::decode(&refusal.encode()), refusal);
            }
            let long = TransferRefusal::Failed(why.repeat(times)).encode();
            prop_assert!(long.len() <= FAULT_BYTES_MAX);
            let TransferRefusal::Failed(read) = TransferRefusal::decode(&long) else { panic!("expected TransferRefusal::Failed") };
            prop_assert!(why.repeat(times).starts_with(&read));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), version: bool) {
            let bytes = if version { [&[VERSION], bytes.as_slice()].concat() } else { bytes };
            let _ = (ManifestRequest::decode(&bytes), SnapshotManifest::decode(&bytes), SnapshotChunkRequest::decode(&bytes));
            let _ = TransferRefusal::decode(&bytes);
        }

        #[test]
        fn a_truncated_or_corrupt_manifest_never_panics(manifest in manifest(), at: usize, flip in 1_u8.., cut: bool) {
            let mut bytes = manifest.encode().to_vec();
            let at = at % bytes.len();
            if cut { bytes.truncate(at) } else { bytes[at] ^= flip }
            let _ = SnapshotManifest::decode(&bytes);
        }
    }

    #[test]
    fn the_encoding_matches_the_documented_format() {
        let request =
            SnapshotChunkRequest { shard: ShardId(3), lease: 9, file: ManifestFileId::Snapshot, offset: 4, length: 5 };
        assert_eq!(request.encode(), &b"\x01\x95\x03\x09\xa8Snapshot\x04\x05"[..]);
        let segment = ManifestFileId::Segment { from: Offset(1), to: Offset(2) };
        let request = SnapshotChunkRequest { file: segment, ..request };
        assert_eq!(request.encode(), &b"\x01\x95\x03\x09\x81\xa7Segment\x92\x01\x02\x04\x05"[..]);
        let position = RaftPosition { index: RaftIndex(7), term: Term(1) };
        let manifest = SnapshotManifest { lease: 2, position, bytes: 6, hash: 5, segments: Vec::new(), next: None };
        let hash = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5];
        assert_eq!(manifest.encode(), [&b"\x01\x95\x02\x92\x07\x01\x06\xc4\x10"[..], &hash, b"\x90"].concat());
    }

    #[test]
    fn a_wrong_version_an_oversized_chunk_and_an_invalid_manifest_are_rejected() {
        let error = ManifestRequest::decode(&[2, 0]).unwrap_err();
        assert!(matches!(error, TransferError::Version { found: Some(2) }), "{error}");
        let length = u32::try_from(TRANSFER_CHUNK_BYTES).unwrap() + 1;
        let request =
            SnapshotChunkRequest { shard: ShardId(3), lease: 9, file: ManifestFileId::Snapshot, offset: 4, length };
        assert_eq!(SnapshotChunkRequest::decode(&request.encode()).unwrap(), None);
        let meta = |from: u64, to: u64, bytes: u64| SegmentMeta {
            from: Offset(from),
            to: Offset(to),
            bytes,
            hash: 1,
            digest: 1,
            min_timestamp: 0,
            max_timestamp: 0,
            raw_bytes: 0,
        };
        let disorders = [vec![meta(0, 5, 1), meta(5, 6, 1)], vec![meta(3, 2, 1)], vec![meta(0, 1, 0)]];
        for segments in disorders {
            let manifest = SnapshotManifest {
                lease: 1,
                position: RaftPosition::default(),
                bytes: 1,
                hash: 1,
                segments,
                next: None,
            };
            assert!(matches!(SnapshotManifest::decode(&manifest.encode()), Err(TransferError::Manifest(_))));
        }
    }

    #[test]
    fn the_largest_manifest_fits_in_a_message() {
        let meta = |at: u64| SegmentMeta {
            from: Offset(u64::MAX - 1_000_000 + at),
            to: Offset(u64::MAX - 1_000_000 + at),
            bytes: u64::MAX,
            hash: u128::MAX,
            digest: u128::MAX,
            min_timestamp: i64::MIN,
            max_timestamp: i64::MIN,
            raw_bytes: u64::MAX,
        };
        let segments = (0..TRANSFER_SEGMENTS_MAX as u64).map(meta).collect();
        let manifest = SnapshotManifest {
            lease: u64::MAX,
            position: RaftPosition::default(),
            bytes: 1,
            hash: 1,
            segments,
            next: None,
        };
        let bytes = manifest.encode();
        assert!(bytes.len() < millpond_base::limits::MESSAGE_BYTES_MAX, "{}", bytes.len());
        assert_eq!(SnapshotManifest::decode(&bytes).unwrap(), manifest);
    }
}
