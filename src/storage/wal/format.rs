//! The on-disk format of the WAL. This module only encodes and decodes bytes. All numbers are little-endian.
//!
//! A WAL file is a 512-byte header sector followed by contiguous records. The header:
//!
//! ```text
//! at  size
//!  0   8   "MPONDWAL"
//!  8   4   version: 2, or 3 to 7 if an entry may contain data that builds without that version would misread. Version 1 had
//!          entries with a block format that is no longer supported
//! 12   4   zero
//! 16   8   generation: unique to one use of one file and increasing along the WAL; 0 in a file that was never used
//! 24   8   salt: random for each use of the file
//! 32   8   first: the oldest generation that was needed when this header was written
//! 40   8   previous: the generation of the preceding file, or 0 if there is none
//! 48   8   previous end: the end of the preceding file's records, which were durable when this header was written
//! 56   8   durable: this file's own records were durable up to this offset when this header was written
//! 64   4   crc32c of bytes 0 to 64
//! ```
//!
//! The header fits in one sector, so a crash leaves either the old or the new one. Anything else is corruption. A record:
//!
//! ```text
//!  0   4   checksum: crc32c of the rest of the record, chained from the previous record's checksum. The first record
//!          is chained from the crc32c of salt and generation
//!  4   4   length of the payload
//!  8   8   generation of the file
//! 16   8   index
//! 24   8   term
//! 32   8   replica
//! 40   4   shard
//! 44   1   kind
//! 45   1   kind of entry, or 0
//! 46   2   zero
//! 48   -   payload
//!
//! kind             index            term                payload
//! 1 mark           durable offset   durable generation  "MPONDMRK", first (8), crc32c (4)
//! 2 entry          its index        its term            as proposed
//! 3 hard state     commit           term                vote (8), 0 for none
//! 4 truncate       first removed    0                   -
//! 5 trim           last trimmed     its term            -
//! 6 install        snapshot's last  its term            term (8), vote (8), commit (8)
//! 7 forget         0                0                   -
//! ```
//!
//! Each group commit starts with a mark, which records the position that was durable before the group and the oldest generation still
//! needed. The mark's own crc32c covers the salt, the generation, the mark's offset in the file and its three numbers. So a mark can be
//! found and verified even after a record that breaks the checksum chain.
//!
//! An entry record only adds an entry and never removes any. Entries are removed by truncate (from an index onwards), trim (through an
//! index), install (all entries) and forget (the replica's whole Raft log). So an entry can be rewritten later in the WAL before the file
//! that held it is recycled.

use std::ops::Range;

use crc32c::{crc32c, crc32c_append};
use millpond_base::entry::{HardState, RaftEntryKind, RaftPosition};
use millpond_base::id::{RaftIndex, ReplicaId, ShardId, Term};
use millpond_base::mutant;

/// The offset of the first record, after the header sector.
pub(super) const RECORDS_AT: u64 = 512;
/// The size of a record without its payload.
pub(super) const RECORD_BYTES: usize = 48;
/// The size of a mark, the WAL record that starts each group commit.
pub(super) const MARK_BYTES: u64 = (RECORD_BYTES + MARK_PAYLOAD_BYTES) as u64;
/// The magic bytes at the start of a group commit marker's payload, which let recovery find markers after a corrupt record.
pub(super) const MARK_MAGIC: &[u8; 8] = b"MPONDMRK";

const MARK_PAYLOAD_BYTES: usize = 20;
const HEADER_MAGIC: &[u8; 8] = b"MPONDWAL";
/// The oldest and newest supported format versions. The oldest is still written unless an entry requires a newer one.
pub(super) const VERSIONS: (u32, u32) = (2, 7);
const HEADER_COVERED: usize = 64;

/// A position in the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalPosition {
    pub(super) generation: u64,
    pub(super) offset: u64,
}

/// The reason that a header cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalHeaderError {
    Damaged,
    /// The header is valid but has an unsupported version.
    Version(u32),
}

/// The header of a WAL file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WalFileHeader {
    /// The file's WAL format version. A value of 0 is written as the oldest supported version.
    pub(super) version: u32,
    pub(super) generation: u64,
    pub(super) salt: u64,
    pub(super) first: u64,
    pub(super) previous: WalPosition,
    pub(super) durable: u64,
}

impl WalFileHeader {
    pub(super) fn encode(&self) -> [u8; RECORDS_AT as usize] {
        let mut sector = [0; RECORDS_AT as usize];
        sector[..8].copy_from_slice(HEADER_MAGIC);
        put(&mut sector, 8..12, &self.version.max(VERSIONS.0).to_le_bytes());
        put(&mut sector, 16..24, &self.generation.to_le_bytes());
        put(&mut sector, 24..32, &self.salt.to_le_bytes());
        put(&mut sector, 32..40, &self.first.to_le_bytes());
        put(&mut sector, 40..48, &self.previous.generation.to_le_bytes());
        put(&mut sector, 48..56, &self.previous.offset.to_le_bytes());
        put(&mut sector, 56..64, &self.durable.to_le_bytes());
        let checksum = crc32c(&sector[..HEADER_COVERED]);
        put(&mut sector, 64..68, &checksum.to_le_bytes());
        sector
    }

    pub(super) fn decode(sector: &[u8]) -> Result<Self, WalHeaderError> {
        let valid = sector.starts_with(HEADER_MAGIC) && u32_at(sector, 64) == sector.get(..HEADER_COVERED).map(crc32c);
        match u32_at(sector, 8) {
            Some(version) if valid && (VERSIONS.0..=VERSIONS.1).contains(&version) => {
                Self::read(sector, version).ok_or(WalHeaderError::Damaged)
            }
            Some(version) if valid => Err(WalHeaderError::Version(version)),
            Some(_) | None => Err(WalHeaderError::Damaged),
        }
    }

    fn read(sector: &[u8], version: u32) -> Option<Self> {
        Some(Self {
            version,
            generation: u64_at(sector, 16)?,
            salt: u64_at(sector, 24)?,
            first: u64_at(sector, 32)?,
            previous: WalPosition { generation: u64_at(sector, 40)?, offset: u64_at(sector, 48)? },
            durable: u64_at(sector, 56)?,
        })
    }

    /// Returns the seed for the checksum of the file's first record. Each later record's checksum is seeded with the previous one.
    pub(super) fn chain(&self) -> u32 {
        next_chain(crc32c_append(crc32c(&self.salt.to_le_bytes()), &self.generation.to_le_bytes()))
    }
}

/// Returns the seed for the next WAL record's checksum, given this record's checksum.
pub(super) fn next_chain(checksum: u32) -> u32 {
    if mutant!(GenerationIgnored) { 0 } else { checksum }
}

/// Identifies the Raft log that a WAL record belongs to, by shard and replica.
pub(super) type RaftLogId = (ShardId, ReplicaId);

/// A decoded record, without an entry's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalRecord {
    Mark { durable: WalPosition, first: u64 },
    Entry { index: RaftIndex, term: Term, kind: RaftEntryKind },
    HardState(HardState),
    Truncate { from: RaftIndex },
    Trim(RaftPosition),
    Install { at: RaftPosition, hard_state: HardState },
    Forget,
}

impl WalRecord {
    /// Returns the size of the payload that is encoded together with the record header. It is zero for a Raft entry, whose payload is
    /// written separately.
    pub(super) fn inline_bytes(&self) -> usize {
        match self {
            Self::Mark { .. } => MARK_PAYLOAD_BYTES,
            Self::HardState(_) => 8,
            Self::Install { .. } => 24,
            Self::Entry { .. } | Self::Truncate { .. } | Self::Trim(_) | Self::Forget => 0,
        }
    }

    fn code(&self) -> (u8, u8) {
        match self {
            Self::Mark { .. } => (1, 0),
            Self::Entry { kind, .. } => (2, *kind as u8),
            Self::HardState(_) => (3, 0),
            Self::Truncate { .. } => (4, 0),
            Self::Trim(_) => (5, 0),
            Self::Install { .. } => (6, 0),
            Self::Forget => (7, 0),
        }
    }

    fn numbers(&self) -> (u64, u64) {
        match self {
            Self::Mark { durable, .. } => (durable.offset, durable.generation),
            Self::Entry { index, term, .. } => (index.0, term.0),
            Self::HardState(state) => (state.commit.0, state.term.0),
            Self::Truncate { from } => (from.0, 0),
            Self::Trim(at) | Self::Install { at, .. } => (at.index.0, at.term.0),
            Self::Forget => (0, 0),
        }
    }
}

/// The position at which a WAL record is written, with the file's salt and the checksum seed needed to encode it.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalRecordContext {
    pub(super) position: WalPosition,
    pub(super) salt: u64,
    pub(super) chain: u32,
}

/// Appends a WAL record's header and fixed-size payload to `into`. A Raft entry's `payload` is included in the checksum, but the caller
/// must write it directly afterwards. Returns the seed for the next record's checksum.
pub(super) fn encode(
    into: &mut Vec<u8>,
    slot: WalRecordContext,
    owner: RaftLogId,
    item: &WalRecord,
    payload: &[u8],
) -> u32 {
    let inline = item.inline_bytes();
    let length =
        u32::try_from(inline + payload.len()).expect("a record fits in a WAL file, which is smaller than 4 GiB");
    let start = into.len();
    let (index, term) = item.numbers();
    let (kind, entry_kind) = item.code();
    into.extend_from_slice(&[0; 4]);
    into.extend_from_slice(&length.to_le_bytes());
    into.extend_from_slice(&slot.position.generation.to_le_bytes());
    into.extend_from_slice(&index.to_le_bytes());
    into.extend_from_slice(&term.to_le_bytes());
    into.extend_from_slice(&owner.1.0.to_le_bytes());
    into.extend_from_slice(&owner.0.0.to_le_bytes());
    into.extend_from_slice(&[kind, entry_kind, 0, 0]);
    match item {
        WalRecord::Mark { durable, first } => {
            into.extend_from_slice(MARK_MAGIC);
            into.extend_from_slice(&first.to_le_bytes());
            into.extend_from_slice(&mark_checksum(slot.salt, slot.position, *durable, *first).to_le_bytes());
        }
        WalRecord::HardState(state) => into.extend_from_slice(&vote_number(state).to_le_bytes()),
        WalRecord::Install { hard_state, .. } => {
            into.extend_from_slice(&hard_state.term.0.to_le_bytes());
            into.extend_from_slice(&vote_number(hard_state).to_le_bytes());
            into.extend_from_slice(&hard_state.commit.0.to_le_bytes());
        }
        WalRecord::Entry { .. } | WalRecord::Truncate { .. } | WalRecord::Trim(_) | WalRecord::Forget => {}
    }
    let checksum = crc32c_append(crc32c_append(slot.chain, &into[start + 4..]), payload);
    put(into, start..start + 4, &checksum.to_le_bytes());
    next_chain(checksum)
}

/// The first fields of a record, not yet verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WalRecordHeader {
    pub(super) checksum: u32,
    pub(super) length: u32,
    pub(super) generation: u64,
}

impl WalRecordHeader {
    /// Returns `None` if `bytes` is too short.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self { checksum: u32_at(bytes, 0)?, length: u32_at(bytes, 4)?, generation: u64_at(bytes, 8)? })
    }
}

/// Decodes a complete WAL record. Returns `None` if it is malformed or its checksum, seeded with `chain`, does not match.
pub(super) fn decode(record: &[u8], chain: u32) -> Option<(RaftLogId, WalRecord)> {
    let header = WalRecordHeader::decode(record)?;
    let valid =
        record.len() == RECORD_BYTES + header.length as usize && crc32c_append(chain, &record[4..]) == header.checksum;
    valid.then_some(())?;
    let (index, term) = (u64_at(record, 16)?, u64_at(record, 24)?);
    let owner = (ShardId(u32_at(record, 40)?), ReplicaId(u64_at(record, 32)?));
    let payload = &record[RECORD_BYTES..];
    let position = RaftPosition { index: RaftIndex(index), term: Term(term) };
    let item = match (record[44], record[45]) {
        (1, 0) => {
            WalRecord::Mark { durable: WalPosition { generation: term, offset: index }, first: u64_at(payload, 8)? }
        }
        (2, kind) => {
            WalRecord::Entry { index: RaftIndex(index), term: Term(term), kind: RaftEntryKind::from_code(kind)? }
        }
        (3, 0) => WalRecord::HardState(HardState {
            term: Term(term),
            vote: vote(u64_at(payload, 0)?),
            commit: RaftIndex(index),
        }),
        (4, 0) => WalRecord::Truncate { from: RaftIndex(index) },
        (5, 0) => WalRecord::Trim(position),
        (6, 0) => {
            let (term, commit) = (Term(u64_at(payload, 0)?), RaftIndex(u64_at(payload, 16)?));
            WalRecord::Install { at: position, hard_state: HardState { term, vote: vote(u64_at(payload, 8)?), commit } }
        }
        (7, 0) => WalRecord::Forget,
        _ => return None,
    };
    let sized = matches!(item, WalRecord::Entry { .. }) || payload.len() == item.inline_bytes();
    sized.then_some((owner, item))
}

/// Decodes a group commit marker using only its own checksum, which does not depend on earlier records, and returns the durable position
/// that it states. `record` starts at a candidate marker.
pub(super) fn decode_unchained_mark(record: &[u8], salt: u64, position: WalPosition) -> Option<WalPosition> {
    let payload = record.get(RECORD_BYTES..RECORD_BYTES + MARK_PAYLOAD_BYTES)?;
    let durable = WalPosition { generation: u64_at(record, 24)?, offset: u64_at(record, 16)? };
    let own = payload.starts_with(MARK_MAGIC)
        && WalRecordHeader::decode(record)?.generation == position.generation
        && u32_at(payload, 16)? == mark_checksum(salt, position, durable, u64_at(payload, 8)?);
    own.then_some(durable)
}

fn mark_checksum(salt: u64, position: WalPosition, durable: WalPosition, first: u64) -> u32 {
    [salt, position.generation, position.offset, durable.generation, durable.offset, first]
        .iter()
        .fold(0, |sum, number| crc32c_append(sum, &number.to_le_bytes()))
}

fn vote_number(state: &HardState) -> u64 {
    state.vote.map_or(0, |replica| replica.0)
}

fn vote(number: u64) -> Option<ReplicaId> {
    (number != 0).then_some(ReplicaId(number))
}

fn put(into: &mut [u8], at: Range<usize>, bytes: &[u8]) {
    into[at].copy_from_slice(bytes);
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
