//! The encoding of a shard's commands, as they are sent to peers and stored in the Raft log.
//!
//! All numbers are little-endian. Every command starts with a 16-byte header:
//!
//! ```text
//!   0 u8  magic and version, 0xB1
//!   1 u8  tag (kind): 1 batch, 2 seal, 3 drop, 4 forget, 5 batch that may be stored partially, 6 like 5 with stream limits,
//!         7 claims, 8 like 6 with raised stream limits, 9 fence, 10 tier, 11 like 1 and 12 like 8 with empty sub-batches,
//!         13 like 12 with sequences, 14 admissions, 15 refusals
//!   2 u16 zero
//!   4 u32 crc32c of bytes 0..4 and 16.., which is everything except the stamp
//!   8 u64 stamp: shard time in milliseconds since the Unix epoch; 0 until the leader sets it
//! ```
//!
//! A batch continues with a u32 count of sub-batches, each laid out as:
//!
//! ```text
//!   0 u128 key   16 u64 hash of the request body   24 u32 part   28 u32 length   32 the batch (block kind 0)
//! ```
//!
//! The highest bit of the part is set if the records come from a backup. With tags 6, 8 and 12 to 14, a u32 follows the length: the tenant's stream limit
//! in this shard plus 1, or 0 to use the shard's default limit. With tag 6 it is capped at `STREAMS_PER_TENANT_MAX`, as in older builds.
//!
//! With tag 13, a [`SubBatchSequence`] follows the limit: the u128 producer, then `requires` and `reaches` as u32s, with all bits set for none.
//!
//! An empty sub-batch is a part whose records were all dropped by a pipeline. It stores only its key. With tags below 11 it is malformed.
//!
//! Admissions are laid out like a batch with tag 12. Only the streams of their batches are read. Refusals are laid out like
//! one with tag 1, and have no records.
//!
//! Claims are laid out like a batch with tag 1. Each has a u32 family size in place of the records, and zero as its body hash and part.
//!
//! A seal continues with a u32 version of the sealed encoding (1) and the u64 `hold` index. It cuts the head at its own index. If it also
//! compacts older segments, their first and last offset follow as two u64s.
//!
//! A drop continues with a u64 offset, below which records are dropped.
//!
//! A forget continues with a u64: the number of newest idempotency keys to keep.
//!
//! A fence continues with the u64 index of an entry of the metadata group, then the name of a tenant, which may be empty.
//!
//! A tier command continues with a version byte (1) and a `TierEntry` in MessagePack.
//!
//! Older builds skip tags from 4 on as malformed. [`Command::wal_version`] returns the WAL version that keeps those builds from reading
//! such an entry, and a leader proposes one only if the cluster version allows it. This build stops on a tag that it does not know.
//!
//! An empty payload is a new leader's first entry, not a command.

use std::ops::RangeInclusive;

use bytes::Bytes;
use millpond_base::entry::TierEntry;
use millpond_base::id::{IdempotencyKey, Offset, RaftIndex};
use millpond_base::limits::{SHARDS_MAX, STREAMS_PER_TENANT_MAX, SUB_BATCHES_MAX};
use millpond_base::versioned;
use millpond_block::l0;

use super::{ShardError, SubBatchSequence};

const MAGIC: u8 = 0xB1;
const BATCH: u8 = 1;
const SEAL: u8 = 2;
const DROP: u8 = 3;
const EVICT_KEYS: u8 = 4;
const BATCH_PARTIAL: u8 = 5;
const BATCH_WITH_LIMITS: u8 = 6;
const CLAIM: u8 = 7;
const BATCH_WITH_RAISED_LIMITS: u8 = 8;
const FENCE: u8 = 9;
const TIER: u8 = 10;
const BATCH_WITH_EMPTY: u8 = 11;
const BATCH_PARTIAL_WITH_EMPTY: u8 = 12;
const BATCH_SEQUENCED: u8 = 13;
const ADMIT: u8 = 14;
const REFUSE: u8 = 15;
const KINDS: RangeInclusive<u8> = BATCH..=REFUSE;
const TIER_ENCODING: u8 = 1;
const HEADER_BYTES: usize = 16;
const SUB_HEADER_BYTES: usize = 32;
const STREAM_LIMIT_BYTES: usize = 4;
const ENCODING: u32 = 1;
const PLAIN_SEAL_BYTES: usize = 12;
const COMPACTING_SEAL_BYTES: usize = PLAIN_SEAL_BYTES + 16;
const RESTORED: u32 = 1 << 31;
/// The highest stream limit that tag 6 can carry.
const UNRAISED_STREAMS_MAX: u32 = STREAMS_PER_TENANT_MAX as u32;
/// The WAL format version that tags 4 to 6 need.
const PARTIAL_BATCHES_WAL_VERSION: u32 = 3;
/// The WAL format version that tags 7 and 8 need.
const CLAIMS_WAL_VERSION: u32 = 4;
/// The WAL format version that tags 9 and 10 need.
const TIERING_WAL_VERSION: u32 = 5;
/// The WAL format version that tags 11 and 12 need.
const EMPTY_PARTS_WAL_VERSION: u32 = 6;
/// The WAL format version that the later tags need. A build that reads it stops on a tag that it does not know.
const ALL_TAGS_WAL_VERSION: u32 = 7;

/// A batch of one ingest request's records for one shard. A Raft entry can hold several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubBatch {
    /// The request's idempotency key.
    pub key: IdempotencyKey,
    /// A hash of the request body. Reusing a key with a different body is a conflict.
    pub body: u64,
    /// The number of this batch among the request's batches for this shard, from 0.
    pub part: u32,
    /// True if the records are being restored from a backup. Their streams already passed the stream limit when first ingested, so they
    /// bypass it now and do not count as active.
    pub restored: bool,
    /// The tenant's stream limit in this shard, instead of the default. A limit above `STREAMS_PER_TENANT_MAX` needs cluster version 6.
    pub streams_max: Option<u32>,
    /// The encoded records. Empty if a pipeline has dropped them all, which needs `ClusterVersion::PIPELINES`.
    pub batch: Bytes,
    /// The batch's place among those of its producer. Needs `ClusterVersion::KAFKA`.
    pub sequence: Option<SubBatchSequence>,
}

impl SubBatch {
    /// Creates an element of [`Command::Claim`], which asks to divide the key's records among `size` shards.
    pub fn claim(key: IdempotencyKey, size: u32) -> Self {
        let batch = Bytes::copy_from_slice(&size.to_le_bytes());
        Self { key, body: 0, part: 0, restored: false, streams_max: None, batch, sequence: None }
    }

    /// Returns an upper bound of the encoded size.
    pub fn bytes(&self) -> usize {
        Command::SUB_BATCH_OVERHEAD + self.sequence.map_or(0, |_| SubBatchSequence::BYTES) + self.batch.len()
    }

    /// Returns the family size of a claim, or `None` if it is invalid.
    pub(super) fn claimed_size(&self) -> Option<u32> {
        Some(u32::from_le_bytes(self.batch[..].try_into().ok()?)).filter(|size| (2..=SHARDS_MAX).contains(size))
    }
}

/// A decoded shard command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Stores records.
    Batch {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        subs: Vec<SubBatch>,
        /// If true, a sub-batch that exceeds the tenant's stream limit is stored without the excess streams instead of being refused.
        allow_partial: bool,
        /// If false, a sub-batch without records is malformed, as in older builds.
        allow_empty: bool,
    },
    /// Makes every replica write its in-memory records up to this Raft entry to a segment.
    Seal {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        /// The last Raft entry that all responsive replicas had when the seal was proposed. Later entries stay in the Raft log for lagging
        /// replicas.
        hold: RaftIndex,
        /// The first and last offset of older segments to compact.
        compaction: Option<(Offset, Offset)>,
    },
    /// Drops expired records for retention. Ignored if the range includes records that are not sealed yet.
    Drop {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        /// The first offset to keep.
        below: Offset,
    },
    /// Evicts the oldest idempotency keys.
    EvictKeys {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        /// The number of newest idempotency keys to keep.
        keep: u64,
    },
    /// Decides for each idempotency key among how many shards of this shard's family its records are divided, unless that is already
    /// decided. Needs `ClusterVersion::SCALING`.
    Claim {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        claims: Vec<SubBatch>,
    },
    /// Admits all streams of each sub-batch or refuses it, and stores only its key. As the first part of a request, it keeps the stream
    /// limit from storing some of the request's records without the others. Needs `ClusterVersion::RECOVERY`.
    Admit {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        subs: Vec<SubBatch>,
    },
    /// Remembers each sub-batch as stored without any of its streams, so that the later parts of its request can follow it. Needs
    /// `ClusterVersion::RECOVERY`.
    Refuse {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        subs: Vec<SubBatch>,
    },
    /// Makes later reads wait until their node has applied an entry of the metadata group. With index 0, it only reports its place in the
    /// Raft log. Needs `ClusterVersion::TIERING`.
    Fence {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        index: RaftIndex,
        /// The tenant whose active streams are forgotten because an erasure begins, or empty.
        forget_streams_of: String,
    },
    /// Adds an uploaded bundle to the tier, or replaces one. Needs `ClusterVersion::TIERING`.
    Tier {
        /// The leader's clock when it proposed the command, in milliseconds since the Unix epoch.
        stamp: u64,
        entry: TierEntry,
    },
}

impl Command {
    /// The maximum size of a sub-batch header, without a sequence.
    pub const SUB_BATCH_OVERHEAD: usize = SUB_HEADER_BYTES + STREAM_LIMIT_BYTES;
    /// The size of a batch command without its sub-batches.
    pub const BATCH_OVERHEAD: usize = HEADER_BYTES + 4;

    /// Encodes a command that stores records. The leader fills in its timestamp later.
    ///
    /// # Panics
    /// Panics if there are no sub-batches or more than `SUB_BATCHES_MAX`.
    pub fn encode_batch(subs: &[SubBatch]) -> Bytes {
        Self::encode_subs(if has_empty(subs) { BATCH_WITH_EMPTY } else { BATCH }, subs)
    }

    /// Like [`Command::encode_batch`], but lets a sub-batch be stored without the streams that exceed the tenant's limit.
    pub fn encode_partial_batch(subs: &[SubBatch]) -> Bytes {
        let kind = match subs.iter().filter_map(|sub| sub.streams_max).max() {
            _ if has_empty(subs) => BATCH_PARTIAL_WITH_EMPTY,
            None => BATCH_PARTIAL,
            Some(..=UNRAISED_STREAMS_MAX) => BATCH_WITH_LIMITS,
            Some(_) => BATCH_WITH_RAISED_LIMITS,
        };
        Self::encode_subs(kind, subs)
    }

    /// Like [`Command::encode_partial_batch`], for sub-batches that all have a sequence.
    pub fn encode_sequenced_batch(subs: &[SubBatch]) -> Bytes {
        Self::encode_subs(BATCH_SEQUENCED, subs)
    }

    /// Like [`Command::encode_batch`], for the results of [`SubBatch::claim`].
    pub fn encode_claims(claims: &[SubBatch]) -> Bytes {
        Self::encode_subs(CLAIM, claims)
    }

    /// Like [`Command::encode_batch`], for a [`Command::Admit`].
    pub fn encode_admissions(subs: &[SubBatch]) -> Bytes {
        Self::encode_subs(ADMIT, subs)
    }

    /// Like [`Command::encode_batch`], for a [`Command::Refuse`].
    pub fn encode_refusals(subs: &[SubBatch]) -> Bytes {
        Self::encode_subs(REFUSE, subs)
    }

    fn encode_subs(kind: u8, subs: &[SubBatch]) -> Bytes {
        assert!(
            (1..=SUB_BATCHES_MAX).contains(&subs.len()),
            "invalid number of sub-batches in one entry: {}",
            subs.len()
        );
        let len: usize = subs.iter().map(|sub| sub_header_bytes(kind) + sub.batch.len()).sum();
        let mut out = begin(kind, 4 + len);
        out.extend_from_slice(&size(subs.len()));
        for sub in subs {
            out.extend_from_slice(&sub.key.0.to_le_bytes());
            out.extend_from_slice(&sub.body.to_le_bytes());
            let restored = if sub.restored { RESTORED } else { 0 };
            out.extend_from_slice(&(sub.part | restored).to_le_bytes());
            out.extend_from_slice(&size(sub.batch.len()));
            if has_limits(kind) {
                out.extend_from_slice(&sub.streams_max.map_or(0, |most| most.saturating_add(1)).to_le_bytes());
            }
            assert_eq!(sub.sequence.is_some(), kind == BATCH_SEQUENCED, "only one kind of batch has sequences");
            sub.sequence.iter().for_each(|sequence| sequence.encode_to(&mut out));
            out.extend_from_slice(&sub.batch);
        }
        finish(out)
    }

    /// Encodes a command that writes the in-memory records to a segment. The leader fills in its timestamp later.
    pub fn encode_seal(hold: RaftIndex) -> Bytes {
        Self::encode_compacting_seal(hold, None)
    }

    /// Encodes a command that writes the in-memory records to a segment and optionally compacts the segments in an offset range. The leader
    /// fills in its timestamp later.
    pub fn encode_compacting_seal(hold: RaftIndex, compaction: Option<(Offset, Offset)>) -> Bytes {
        let mut out = begin(SEAL, COMPACTING_SEAL_BYTES);
        out.extend_from_slice(&ENCODING.to_le_bytes());
        out.extend_from_slice(&hold.0.to_le_bytes());
        if let Some((from, to)) = compaction {
            out.extend_from_slice(&from.0.to_le_bytes());
            out.extend_from_slice(&to.0.to_le_bytes());
        }
        finish(out)
    }

    /// Encodes a retention command that drops the records below an offset. The leader fills in its timestamp later.
    pub fn encode_drop(below: Offset) -> Bytes {
        let mut out = begin(DROP, 8);
        out.extend_from_slice(&below.0.to_le_bytes());
        finish(out)
    }

    /// Encodes a command that evicts all but the newest `keep` idempotency keys. The leader fills in its timestamp later.
    pub fn encode_evict_keys(keep: u64) -> Bytes {
        let mut out = begin(EVICT_KEYS, 8);
        out.extend_from_slice(&keep.to_le_bytes());
        finish(out)
    }

    /// The index of a fence that hides nothing, and only makes the leader order a seal.
    pub const SEALING_FENCE: RaftIndex = RaftIndex(1);

    /// Encodes a [`Command::Fence`]. The leader fills in its timestamp later.
    pub fn encode_fence(index: RaftIndex, forget_streams_of: &str) -> Bytes {
        let mut out = begin(FENCE, 8 + forget_streams_of.len());
        out.extend_from_slice(&index.0.to_le_bytes());
        out.extend_from_slice(forget_streams_of.as_bytes());
        finish(out)
    }

    /// Encodes a [`Command::Tier`]. The leader fills in its timestamp later.
    pub fn encode_tier(entry: &TierEntry) -> Bytes {
        let body = versioned::encode(TIER_ENCODING, entry);
        let mut out = begin(TIER, body.len());
        out.extend_from_slice(&body);
        finish(out)
    }

    /// Returns true for a command that stores records.
    pub fn has_records(payload: &[u8]) -> bool {
        matches!(payload, [MAGIC, kind, ..] if is_batch(*kind))
    }

    /// Returns true for a fence or a tier command. They are small and lead to less stored data, so backpressure does not apply to them.
    pub fn is_control(payload: &[u8]) -> bool {
        matches!(payload, [MAGIC, FENCE | TIER, ..])
    }

    /// Returns the WAL format version needed to store this command, which keeps older builds that would skip the command from opening the
    /// WAL.
    pub fn wal_version(payload: &[u8]) -> u32 {
        match payload {
            [MAGIC, EVICT_KEYS..=BATCH_WITH_LIMITS, ..] => PARTIAL_BATCHES_WAL_VERSION,
            [MAGIC, CLAIM | BATCH_WITH_RAISED_LIMITS, ..] => CLAIMS_WAL_VERSION,
            [MAGIC, FENCE | TIER, ..] => TIERING_WAL_VERSION,
            [MAGIC, BATCH_WITH_EMPTY | BATCH_PARTIAL_WITH_EMPTY, ..] => EMPTY_PARTS_WAL_VERSION,
            [MAGIC, BATCH_SEQUENCED..=u8::MAX, ..] => ALL_TAGS_WAL_VERSION,
            _ => 0,
        }
    }

    /// Writes the leader's clock, in milliseconds since the Unix epoch, into an encoded command. Does not copy the bytes unless they are
    /// shared.
    ///
    /// # Panics
    /// Panics if the payload is shorter than a header.
    pub fn stamp(payload: Bytes, milliseconds: u64) -> Bytes {
        let mut bytes: Vec<u8> = payload.into();
        bytes[8..HEADER_BYTES].copy_from_slice(&milliseconds.to_le_bytes());
        bytes.into()
    }

    /// Returns the uncompressed size of the lines and metadata in an encoded command, according to its unverified headers.
    pub fn raw_bytes(payload: &[u8]) -> u64 {
        let (mut at, mut all) = (HEADER_BYTES + 4, 0_u64);
        let Some(kind) = payload.get(1).filter(|kind| is_batch(**kind)) else { return 0 };
        while let Some(header) = payload.get(at..).and_then(|rest| rest.first_chunk::<SUB_HEADER_BYTES>()) {
            let start = at + sub_header_bytes(*kind);
            let Some(batch) = payload.get(start..start + u32::from_le_bytes(field(header, 28)) as usize) else { break };
            all = all.saturating_add(l0::raw_bytes(batch));
            at = start + batch.len();
        }
        all
    }

    /// Fails if the payload has a valid checksum but is a kind of command that this build does not know. Such an entry stops every replica
    /// that applies it, so a leader must check this before it proposes a payload. For a known kind, only the header is read.
    pub fn check_tag(payload: &[u8]) -> Result<(), ShardError> {
        let Some(header @ [MAGIC, tag, ..]) = payload.first_chunk::<HEADER_BYTES>() else { return Ok(()) };
        if KINDS.contains(tag) || u32::from_le_bytes(field(header, 4)) != checksum(payload) {
            return Ok(());
        }
        Err(ShardError::UnknownCommand { tag: *tag })
    }

    /// Decodes a payload. The sub-batches share its bytes, and their contents are not validated.
    pub fn decode(payload: &Bytes) -> Result<Self, ShardError> {
        Self::check_tag(payload)?;
        let malformed = |part| ShardError::Malformed { part };
        let header: &[u8; HEADER_BYTES] = payload.first_chunk().ok_or(malformed("header"))?;
        if header[0] != MAGIC {
            return Err(malformed("version"));
        }
        if u32::from_le_bytes(field(header, 4)) != checksum(payload) {
            return Err(malformed("checksum"));
        }
        let stamp = u64::from_le_bytes(field(header, 8));
        match (header[1], &header[2..4]) {
            (kind, [0, 0]) if is_batch(kind) => {
                let subs = decode_subs(kind, payload).ok_or(malformed("sub-batches"))?;
                let allow_partial = !matches!(kind, BATCH | BATCH_WITH_EMPTY);
                Ok(Self::Batch { stamp, subs, allow_partial, allow_empty: kind >= BATCH_WITH_EMPTY })
            }
            (ADMIT, [0, 0]) => {
                Ok(Self::Admit { stamp, subs: decode_subs(ADMIT, payload).ok_or(malformed("streams"))? })
            }
            (REFUSE, [0, 0]) => {
                Ok(Self::Refuse { stamp, subs: decode_subs(REFUSE, payload).ok_or(malformed("refusals"))? })
            }
            (CLAIM, [0, 0]) => {
                Ok(Self::Claim { stamp, claims: decode_subs(CLAIM, payload).ok_or(malformed("claims"))? })
            }
            (SEAL, [0, 0]) => {
                let (hold, compaction) = decode_seal(&payload[HEADER_BYTES..]).ok_or(malformed("seal"))?;
                Ok(Self::Seal { stamp, hold, compaction })
            }
            (DROP, [0, 0]) if payload.len() == HEADER_BYTES + 8 => {
                Ok(Self::Drop { stamp, below: Offset(u64::from_le_bytes(field(payload, HEADER_BYTES))) })
            }
            (EVICT_KEYS, [0, 0]) if payload.len() == HEADER_BYTES + 8 => {
                Ok(Self::EvictKeys { stamp, keep: u64::from_le_bytes(field(payload, HEADER_BYTES)) })
            }
            (FENCE, [0, 0]) => {
                let (index, tenant) = payload[HEADER_BYTES..].split_first_chunk().ok_or(malformed("fence"))?;
                let forget_streams_of = String::from_utf8(tenant.to_vec()).map_err(|_| malformed("fence"))?;
                Ok(Self::Fence { stamp, index: RaftIndex(u64::from_le_bytes(*index)), forget_streams_of })
            }
            (TIER, [0, 0]) => {
                let entry =
                    versioned::decode(TIER_ENCODING, &payload[HEADER_BYTES..]).map_err(|_| malformed("tier"))?;
                Ok(Self::Tier { stamp, entry })
            }
            _ => Err(malformed("kind")),
        }
    }
}

fn begin(kind: u8, body: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + body);
    out.extend_from_slice(&[MAGIC, kind, 0, 0]);
    out.resize(HEADER_BYTES, 0);
    out
}

fn finish(mut out: Vec<u8>) -> Bytes {
    let sum = checksum(&out);
    out[4..8].copy_from_slice(&sum.to_le_bytes());
    out.into()
}

fn checksum(payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&payload[..4]), &payload[HEADER_BYTES..])
}

fn decode_seal(body: &[u8]) -> Option<(RaftIndex, Option<(Offset, Offset)>)> {
    let number = |at: usize| u64::from_le_bytes(field(body, at));
    let compaction = match body.len() {
        PLAIN_SEAL_BYTES => None,
        COMPACTING_SEAL_BYTES => Some((Offset(number(PLAIN_SEAL_BYTES)), Offset(number(PLAIN_SEAL_BYTES + 8)))),
        _ => return None,
    };
    let known = body[..4] == ENCODING.to_le_bytes() && compaction.is_none_or(|(from, to)| from <= to);
    known.then(|| (RaftIndex(number(4)), compaction))
}

fn has_empty(subs: &[SubBatch]) -> bool {
    subs.iter().any(|sub| sub.batch.is_empty())
}

const fn is_batch(kind: u8) -> bool {
    matches!(kind, BATCH | BATCH_PARTIAL | BATCH_WITH_EMPTY) || has_limits(kind) && kind != ADMIT
}

const fn has_limits(kind: u8) -> bool {
    matches!(kind, BATCH_WITH_LIMITS | BATCH_WITH_RAISED_LIMITS | BATCH_PARTIAL_WITH_EMPTY | BATCH_SEQUENCED | ADMIT)
}

/// Returns the size of a sub-batch header.
const fn sub_header_bytes(kind: u8) -> usize {
    match kind {
        BATCH_SEQUENCED => SUB_HEADER_BYTES + STREAM_LIMIT_BYTES + SubBatchSequence::BYTES,
        _ if has_limits(kind) => SUB_HEADER_BYTES + STREAM_LIMIT_BYTES,
        _ => SUB_HEADER_BYTES,
    }
}

fn decode_subs(kind: u8, payload: &Bytes) -> Option<Vec<SubBatch>> {
    let count = u32::from_le_bytes(*payload.get(HEADER_BYTES..)?.first_chunk()?) as usize;
    if !(1..=SUB_BATCHES_MAX).contains(&count) {
        return None;
    }
    let highest = if kind == BATCH_WITH_LIMITS { UNRAISED_STREAMS_MAX } else { u32::MAX };
    let mut subs = Vec::with_capacity(count);
    let mut at = HEADER_BYTES + 4;
    for _ in 0..count {
        let header: &[u8; SUB_HEADER_BYTES] = payload.get(at..)?.first_chunk()?;
        let start = at + sub_header_bytes(kind);
        let bound = if has_limits(kind) {
            u32::from_le_bytes(*payload.get(at + SUB_HEADER_BYTES..)?.first_chunk()?)
        } else {
            0
        };
        let end = start.checked_add(u32::from_le_bytes(field(header, 28)) as usize)?;
        if end > payload.len() {
            return None;
        }
        let part = u32::from_le_bytes(field(header, 24));
        subs.push(SubBatch {
            key: IdempotencyKey(u128::from_le_bytes(field(header, 0))),
            body: u64::from_le_bytes(field(header, 16)),
            part: part & !RESTORED,
            restored: part & RESTORED != 0,
            streams_max: bound.checked_sub(1).map(|most| most.min(highest)),
            batch: payload.slice(start..end),
            sequence: (kind == BATCH_SEQUENCED)
                .then(|| SubBatchSequence::decode(&field(payload, start - SubBatchSequence::BYTES))),
        });
        at = end;
    }
    (at == payload.len()).then_some(subs)
}

pub(super) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the field is within the checked length")
}

fn size(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("an entry is much smaller than 4 GiB").to_le_bytes()
}
