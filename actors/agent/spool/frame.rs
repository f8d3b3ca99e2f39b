//! The format of spool files, version 1.
//!
//! A file is a sequence of frames. It starts with two copies of a snapshot frame, so that one damaged copy does not lose the positions.
//! Batch frames follow. Numbers are little-endian.
//!
//! ```text
//! frame     header (28 bytes), metadata, body
//! header    "MPSP", version: u8, kind: u8, confirmed: u8, 0: u8, metadata length: u32, body length: u32,
//!           CRC-32C of the metadata, CRC-32C of the body, CRC-32C of the header
//! metadata  key: bytes, created: i64, records: u64, line bytes: u64, then until its end:
//!           name: bytes, and either 1: u8 and position: bytes, or 0: u8 for a removal
//! bytes     length: u32, content
//! ```
//!
//! A snapshot (kind 0) lists all positions, and has no key and no body. A batch (kind 1) lists the positions that it changes.
//!
//! `confirmed` is the only byte that is overwritten, from 0 to 255. It is excluded from the checksum and read by the majority of its bits.
//! The header's checksum also covers the file's number and the frame's offset, so a copy of a frame inside a body is not taken for a
//! frame. Later versions must keep the header, so that this build can refuse them.

use std::io;

use millpond_storage::disk::DiskFile;

use super::PositionChange;

pub(super) const VERSION: u8 = 1;
pub(super) const HEADER_BYTES: u64 = 28;
const MAGIC: &[u8; 4] = b"MPSP";
const CONFIRMED_AT: usize = 6;
const CHECKSUM_AT: usize = 24;
/// The bytes read at a time while searching for a frame after damage.
const SEARCH_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    Snapshot = 0,
    Batch = 1,
}

/// The location of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameAddress {
    pub(super) file: u64,
    pub(super) offset: u64,
}

impl FrameAddress {
    fn checksum(self, header: &[u8]) -> u32 {
        let (address, zero) = ([self.file.to_le_bytes(), self.offset.to_le_bytes()], [0]);
        let parts = [address.as_flattened(), &header[..CONFIRMED_AT], &zero, &header[CONFIRMED_AT + 1..CHECKSUM_AT]];
        parts.into_iter().fold(0, crc32c::crc32c_append)
    }

    /// Durably marks the frame as confirmed. This needs no free space, except on a copy-on-write file system.
    pub(super) fn confirm(self, file: &dyn DiskFile) -> io::Result<()> {
        file.write_at(self.offset + CONFIRMED_AT as u64, &[&[u8::MAX]])?;
        file.sync()
    }
}

/// The description of a batch in its frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BatchInfo {
    pub(super) key: String,
    /// Nanoseconds since the Unix epoch.
    pub(super) created: i64,
    pub(super) records: u64,
    pub(super) line_bytes: u64,
}

/// Returns the bytes that a position takes in a frame's metadata.
pub(super) fn position_bytes(name: &str, position: &[u8]) -> u64 {
    (4 + name.len() + 1 + 4 + position.len()) as u64
}

pub(super) fn encode_metadata<'p>(
    info: &BatchInfo,
    positions: impl Iterator<Item = (&'p String, Option<&'p Vec<u8>>)>,
) -> Vec<u8> {
    fn put_bytes(into: &mut Vec<u8>, bytes: &[u8]) {
        into.extend(length(bytes).to_le_bytes());
        into.extend_from_slice(bytes);
    }
    let mut bytes = Vec::new();
    put_bytes(&mut bytes, info.key.as_bytes());
    bytes
        .extend([info.created.to_le_bytes(), info.records.to_le_bytes(), info.line_bytes.to_le_bytes()].as_flattened());
    for (name, position) in positions {
        put_bytes(&mut bytes, name.as_bytes());
        bytes.push(position.is_some().into());
        if let Some(position) = position {
            put_bytes(&mut bytes, position);
        }
    }
    bytes
}

fn decode_metadata(mut bytes: &[u8]) -> Option<(BatchInfo, Vec<PositionChange>)> {
    fn take<const N: usize>(from: &mut &[u8]) -> Option<[u8; N]> {
        from.split_off(..N)?.try_into().ok()
    }
    fn take_bytes(from: &mut &[u8]) -> Option<Vec<u8>> {
        let length = u32::from_le_bytes(take(from)?) as usize;
        from.split_off(..length).map(<[u8]>::to_vec)
    }
    let from = &mut bytes;
    let info = BatchInfo {
        key: String::from_utf8(take_bytes(from)?).ok()?,
        created: i64::from_le_bytes(take(from)?),
        records: u64::from_le_bytes(take(from)?),
        line_bytes: u64::from_le_bytes(take(from)?),
    };
    let mut positions = Vec::new();
    while !from.is_empty() {
        let name = String::from_utf8(take_bytes(from)?).ok()?;
        let position = if take(from)? == [0] { None } else { Some(take_bytes(from)?) };
        positions.push((name, position));
    }
    Some((info, positions))
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("batches and positions are far below 4 GiB")
}

/// Writes a frame without syncing it, and returns the offset of its end.
pub(super) fn write(
    file: &dyn DiskFile,
    address: FrameAddress,
    kind: FrameKind,
    metadata: &[u8],
    body: &[u8],
) -> io::Result<u64> {
    let mut header = [&MAGIC[..], &[VERSION, kind as u8, 0, 0]].concat();
    for number in [length(metadata), length(body), crc32c::crc32c(metadata), crc32c::crc32c(body)] {
        header.extend(number.to_le_bytes());
    }
    header.extend(address.checksum(&header).to_le_bytes());
    file.write_at(address.offset, &[&header, metadata, body])?;
    Ok(address.offset + HEADER_BYTES + (metadata.len() + body.len()) as u64)
}

/// A frame whose header is valid. Its metadata and body may still be damaged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame {
    pub(super) address: FrameAddress,
    pub(super) version: u8,
    pub(super) kind: FrameKind,
    pub(super) is_confirmed: bool,
    metadata_bytes: u32,
    body_bytes: u32,
    metadata_checksum: u32,
    body_checksum: u32,
}

impl Frame {
    /// Returns the first frame that starts at or after `from` and ends at or before the offset `end`.
    pub(super) fn find(file: &dyn DiskFile, from: FrameAddress, end: u64) -> io::Result<Option<Self>> {
        // Unless the file is damaged, the first read finds the frame.
        let (mut offset, mut wanted) = (from.offset, HEADER_BYTES);
        while offset + HEADER_BYTES <= end {
            let mut bytes = vec![0; wanted.min(end - offset) as usize];
            file.read_at(offset, &mut bytes)?;
            let found = memchr::memmem::find_iter(&bytes, MAGIC)
                .filter_map(|at| Self::decode(&bytes[at..], FrameAddress { offset: offset + at as u64, ..from }))
                .find(|frame| frame.end() <= end);
            if found.is_some() {
                return Ok(found);
            }
            (offset, wanted) = (offset + bytes.len() as u64 - (HEADER_BYTES - 1), SEARCH_BYTES);
        }
        Ok(None)
    }

    fn decode(bytes: &[u8], address: FrameAddress) -> Option<Self> {
        let header: &[u8; HEADER_BYTES as usize] = bytes.first_chunk()?;
        let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        (number(CHECKSUM_AT) == address.checksum(header)).then(|| Self {
            address,
            version: header[4],
            kind: if header[5] == FrameKind::Snapshot as u8 { FrameKind::Snapshot } else { FrameKind::Batch },
            is_confirmed: header[CONFIRMED_AT].count_ones() > 4,
            metadata_bytes: number(8),
            body_bytes: number(12),
            metadata_checksum: number(16),
            body_checksum: number(20),
        })
    }

    pub(super) fn end(&self) -> u64 {
        self.body_at() + u64::from(self.body_bytes)
    }

    fn body_at(&self) -> u64 {
        self.address.offset + HEADER_BYTES + u64::from(self.metadata_bytes)
    }

    /// Returns whether the frame has a body that the cluster has not confirmed.
    pub(super) fn is_pending(&self) -> bool {
        self.body_bytes > 0 && !self.is_confirmed
    }

    /// Returns the metadata, or `None` if it is damaged.
    pub(super) fn metadata(&self, file: &dyn DiskFile) -> io::Result<Option<(BatchInfo, Vec<PositionChange>)>> {
        let bytes = read(file, self.address.offset + HEADER_BYTES, self.metadata_bytes, self.metadata_checksum)?;
        Ok(bytes.as_deref().and_then(decode_metadata))
    }

    /// Returns the body, or `None` if it is damaged.
    pub(super) fn body(&self, file: &dyn DiskFile) -> io::Result<Option<Vec<u8>>> {
        read(file, self.body_at(), self.body_bytes, self.body_checksum)
    }
}

fn read(file: &dyn DiskFile, offset: u64, length: u32, checksum: u32) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = vec![0; length as usize];
    file.read_at(offset, &mut bytes)?;
    Ok((crc32c::crc32c(&bytes) == checksum).then_some(bytes))
}
