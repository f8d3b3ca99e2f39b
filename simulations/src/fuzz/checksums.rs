//! Recomputes the checksums of mutated data, so that the decoders behind the checksum checks are reached. The formats are documented in
//! `storage`, `block`, `shard` and `backup`. Data that does not match its format is left unchanged.

use millpond_core::entry::SegmentMeta;
use millpond_core::limits::BLOCK_FRAME_RAW_BYTES_MAX;
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

use super::mutator::Mutator;

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

fn put(bytes: &mut [u8], at: usize, what: &[u8]) {
    if let Some(into) = bytes.get_mut(at..at + what.len()) {
        into.copy_from_slice(what);
    }
}

/// Fixes the checksums of a WAL file: its header, and its records up to the first invalid one.
pub(super) fn wal_file(bytes: &mut [u8]) {
    const RECORDS_AT: usize = 512;
    const RECORD: usize = 48;
    if bytes.len() < RECORDS_AT {
        return;
    }
    let sum = crc32c::crc32c(&bytes[..64]).to_le_bytes();
    put(bytes, 64, &sum);
    let mut chain = crc32c::crc32c_append(crc32c::crc32c(&bytes[24..32]), &bytes[16..24]);
    let mut at = RECORDS_AT;
    while let Some(length) = u32_at(bytes, at + 4) {
        let end = at + RECORD + length;
        // The last record is followed by zeros, or by stale data in a recycled file.
        if end > bytes.len() || bytes[at + 8..at + 16] != bytes[16..24] {
            return;
        }
        chain = crc32c::crc32c_append(chain, &bytes[at + 4..end]);
        put(bytes, at, &chain.to_le_bytes());
        at = end;
    }
}

const BLOCK_HEADER: usize = 64;
const BLOCK_ENTRY: usize = 16;

/// Returns the end offset of a block's directory, the table after the header that lists its compressed frames.
fn directory_end(bytes: &[u8]) -> Option<usize> {
    let frames = usize::from(u16::from_le_bytes(*bytes.get(6..)?.first_chunk()?));
    Some(BLOCK_HEADER + frames * BLOCK_ENTRY).filter(|end| *end <= bytes.len())
}

/// Fixes the checksums of a block: every frame, then the header.
pub(super) fn block(bytes: &mut [u8]) {
    let Some(end) = directory_end(bytes) else { return };
    let mut data = end;
    for entry in (BLOCK_HEADER..end).step_by(BLOCK_ENTRY) {
        let stored = u32_at(bytes, entry + 4).unwrap_or(0);
        let Some(frame) = bytes.get(data..data.saturating_add(stored)) else { break };
        let sum = crc32c::crc32c(frame).to_le_bytes();
        put(bytes, entry + 12, &sum);
        data += stored;
    }
    let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..60]), &bytes[BLOCK_HEADER..end]);
    put(bytes, 60, &sum.to_le_bytes());
}

/// A block column's id and bytes.
pub(super) type BlockColumnBytes = (u8, Vec<u8>);

/// Returns the decompressed columns of a block, up to the first that cannot be read.
pub(super) fn columns(bytes: &[u8]) -> Vec<BlockColumnBytes> {
    let Some(end) = directory_end(bytes) else { return Vec::new() };
    let (mut at, mut columns) = (end, Vec::<BlockColumnBytes>::new());
    for entry in (BLOCK_HEADER..end).step_by(BLOCK_ENTRY) {
        let (Some(stored), Some(raw)) = (u32_at(bytes, entry + 4), u32_at(bytes, entry + 8)) else { break };
        let Some(content) = bytes.get(at..at + stored) else { break };
        let content = if bytes[entry + 1] == 1 {
            zstd::bulk::decompress(content, raw).unwrap_or_default()
        } else {
            content.to_vec()
        };
        at += stored;
        match columns.last_mut() {
            Some((last, whole)) if *last == bytes[entry] => whole.extend(content),
            _ => columns.push((bytes[entry], content)),
        }
    }
    columns
}

/// Builds a block with valid checksums from an existing header and uncompressed columns.
pub(super) fn with_columns(header: &[u8], columns: &[BlockColumnBytes]) -> Vec<u8> {
    let frames: Vec<(u8, &[u8])> = columns
        .iter()
        .flat_map(|(column, bytes)| bytes.chunks(BLOCK_FRAME_RAW_BYTES_MAX).map(|piece| (*column, piece)))
        .collect();
    let mut block = header[..BLOCK_HEADER].to_vec();
    put(&mut block, 6, &u16::try_from(frames.len()).expect("few columns").to_le_bytes());
    for (column, piece) in &frames {
        let len = u32::try_from(piece.len()).expect("a frame is short").to_le_bytes();
        block.extend([*column, 0, 0, 0]);
        block.extend([len, len, [0; 4]].concat());
    }
    frames.iter().for_each(|(_, piece)| block.extend_from_slice(piece));
    let whole = u32::try_from(block.len()).expect("a mutated block is smaller than 4 GiB").to_le_bytes();
    put(&mut block, 56, &whole);
    self::block(&mut block);
    block
}

/// Mutates one column of a block, and rebuilds the block uncompressed with valid checksums.
pub(super) fn rewrite_column(mutator: &mut Mutator, bytes: &mut Vec<u8>) {
    let mut columns = columns(bytes);
    if !columns.is_empty() {
        let at = mutator.below(columns.len());
        mutator.mutate(&mut columns[at].1, &[], &[]);
        *bytes = with_columns(bytes, &columns);
    }
}

const SEGMENT_HEADER: usize = 16;
const SEGMENT_FOOTER: usize = 56;

/// Returns the byte range of a segment's index, according to its footer.
fn index(bytes: &[u8]) -> Option<std::ops::Range<usize>> {
    let foot = bytes.len().checked_sub(SEGMENT_FOOTER)?;
    let (at, len) = (u64_at(bytes, foot)?, u64_at(bytes, foot + 8)?);
    Some(at..at.checked_add(len)?).filter(|range| range.start >= SEGMENT_HEADER && range.end <= foot)
}

/// Mutates the index of a segment in place.
pub(super) fn damage_index(mutator: &mut Mutator, bytes: &mut [u8]) {
    let Some(range) = index(bytes).filter(|range| !range.is_empty()) else { return };
    for _ in 0..1 + mutator.below(3) {
        let at = range.start + mutator.below(range.len());
        let width = (1 << mutator.below(4)).min(range.end - at);
        let number = mutator.number().to_le_bytes();
        put(bytes, at, &number[..width]);
    }
}

/// Fixes the checksums of a segment, and updates `meta` to match.
pub(super) fn segment(bytes: &mut [u8], meta: &mut SegmentMeta) {
    if bytes.len() < SEGMENT_HEADER + SEGMENT_FOOTER {
        return;
    }
    let sum = crc32c::crc32c(&bytes[..12]).to_le_bytes();
    put(bytes, 12, &sum);
    let foot = bytes.len() - SEGMENT_FOOTER;
    if let Some(range) = index(bytes) {
        fix_first_block(bytes, range.clone());
        let mut hash = Xxh3::new();
        for part in [&bytes[..SEGMENT_HEADER], &bytes[range], &bytes[foot..foot + 32]] {
            hash.update(part);
        }
        put(bytes, foot + 32, &hash.digest128().to_le_bytes());
    }
    meta.digest = bytes[foot + 16..foot + 32].first_chunk().map_or(0, |digest| u128::from_le_bytes(*digest));
    (meta.bytes, meta.hash) = (bytes.len() as u64, xxh3_128(bytes));
}

/// Fixes the checksum of the first block, which is the only one in a small segment.
fn fix_first_block(bytes: &mut [u8], index: std::ops::Range<usize>) {
    let Some(blocks) = streams_end(bytes, index.start).filter(|at| at + 28 <= index.end) else { return };
    let (Some(at), Some(len)) = (u64_at(bytes, blocks + 4), u32_at(bytes, blocks + 12)) else { return };
    if let Some(block) = at.checked_add(len).and_then(|end| bytes.get(at..end)) {
        let sum = xxh3_64(block).to_le_bytes();
        put(bytes, blocks + 16, &sum);
    }
}

/// Returns the end offset of the stream table in a segment index.
fn streams_end(bytes: &[u8], start: usize) -> Option<usize> {
    let streams = u32_at(bytes, start)?;
    let mut at = start + 4;
    let text = |at: &mut usize| -> Option<()> {
        *at = at.checked_add(4 + u32_at(bytes, *at)?)?;
        Some(())
    };
    for _ in 0..streams {
        text(&mut at)?;
        let labels = u32_at(bytes, at)?;
        at += 4;
        for _ in 0..labels.checked_mul(2)? {
            text(&mut at)?;
        }
    }
    Some(at)
}

/// Fixes the checksum of an encoded shard command.
pub(super) fn command(bytes: &mut [u8]) {
    if bytes.len() >= 16 {
        let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..4]), &bytes[16..]);
        put(bytes, 4, &sum.to_le_bytes());
    }
}

/// Rewrites the first line of a backup manifest, which holds its length and checksum.
pub(super) fn manifest(bytes: &mut Vec<u8>) {
    let Some(line) = bytes.iter().position(|byte| *byte == b'\n') else { return };
    let body = bytes[line + 1..].strip_suffix(b"\n").unwrap_or(&bytes[line + 1..]);
    let header = format!("{{\"millpond_backup\":1,\"bytes\":{},\"xxh3_128\":\"{:032x}\"}}", body.len(), xxh3_128(body));
    bytes.splice(..line, header.into_bytes());
}
