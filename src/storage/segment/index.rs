//! The index of a segment: its streams, and the position and summary of each block.

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_base::limits::{BLOCK_DECOMPRESSED_BYTES_MAX, SEGMENT_INDEX_BYTES_MAX};
use millpond_base::record::{RecordsSummary, Stream};
use xxhash_rust::xxh3::Xxh3;

use super::HEADER_BYTES;

/// The index entry of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockIndexEntry {
    pub summary: RecordsSummary,
    pub(super) position: u64,
    pub(super) len: u32,
    pub(super) sum: u64,
    pub(super) streams: Box<[u32]>,
}

impl BlockIndexEntry {
    /// Returns the block's size on disk.
    pub fn bytes(&self) -> u32 {
        self.len
    }

    /// Returns the block's place in the file.
    pub fn range(&self) -> Range<u64> {
        self.position..self.position + u64::from(self.len)
    }

    /// Returns the xxh3-64 of the block's bytes.
    pub fn checksum(&self) -> u64 {
        self.sum
    }
}

pub(super) fn index_sum(header: &[u8], index: &[u8], footer: &[u8]) -> u128 {
    let mut hash = Xxh3::new();
    for part in [header, index, footer] {
        hash.update(part);
    }
    hash.digest128()
}

pub(super) fn encode_index(streams: &BTreeMap<Stream, u32>, blocks: &[BlockIndexEntry]) -> Vec<u8> {
    let mut by_id: Vec<(&u32, &Stream)> = streams.iter().map(|(stream, id)| (id, stream)).collect();
    by_id.sort_unstable();
    let mut index = Vec::new();
    index.extend_from_slice(&count(by_id.len()));
    for (_, stream) in by_id {
        stream.encode_to(&mut index);
    }
    index.extend_from_slice(&count(blocks.len()));
    for block in blocks {
        index.extend_from_slice(&block.position.to_le_bytes());
        index.extend_from_slice(&block.len.to_le_bytes());
        index.extend_from_slice(&block.sum.to_le_bytes());
        let summary = &block.summary;
        for number in [summary.first_offset, summary.last_offset, summary.rows] {
            index.extend_from_slice(&number.to_le_bytes());
        }
        index.extend_from_slice(&summary.min_timestamp.to_le_bytes());
        index.extend_from_slice(&summary.max_timestamp.to_le_bytes());
        index.extend_from_slice(&summary.raw_bytes.to_le_bytes());
        index.extend_from_slice(&count(block.streams.len()));
        for id in &block.streams {
            index.extend_from_slice(&id.to_le_bytes());
        }
    }
    assert!(index.len() <= SEGMENT_INDEX_BYTES_MAX, "the segment index is too large: {} bytes", index.len());
    index
}

/// Decodes an index into streams and blocks. `end` is the index's position in the file, where the last block must end.
pub(super) fn decode_index(index: &[u8], end: u64) -> Option<(Vec<Stream>, Vec<BlockIndexEntry>)> {
    let mut rest = index;
    let mut streams = Vec::new();
    for _ in 0..take_u32(&mut rest)? {
        streams.push(Stream::decode_from(&mut rest)?);
    }
    let mut blocks = Vec::new();
    let mut position = HEADER_BYTES as u64;
    for _ in 0..take_u32(&mut rest)? {
        let at = take_u64(&mut rest)?;
        let len = take_u32(&mut rest)?;
        let sum = take_u64(&mut rest)?;
        let summary = RecordsSummary {
            first_offset: take_u64(&mut rest)?,
            last_offset: take_u64(&mut rest)?,
            rows: take_u64(&mut rest)?,
            min_timestamp: take_u64(&mut rest)?.cast_signed(),
            max_timestamp: take_u64(&mut rest)?.cast_signed(),
            raw_bytes: take_u64(&mut rest)?,
        };
        if at != position || len as usize > BLOCK_DECOMPRESSED_BYTES_MAX {
            return None;
        }
        position += u64::from(len);
        let mut ids = Vec::new();
        for _ in 0..take_u32(&mut rest)? {
            ids.push(take_u32(&mut rest).filter(|id| (*id as usize) < streams.len())?);
        }
        blocks.push(BlockIndexEntry { summary, position: at, len, sum, streams: ids.into() });
    }
    (rest.is_empty() && position == end).then_some((streams, blocks))
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    let (header, after) = rest.split_first_chunk::<4>()?;
    *rest = after;
    Some(u32::from_le_bytes(*header))
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let (header, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*header))
}

pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the field is within the fixed-size part")
}

fn count(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("bounded by SEGMENT_INDEX_BYTES_MAX").to_le_bytes()
}
