//! The digest of a set of records, used to verify segments. Manifests store it, so the algorithm must never change.
//!
//! It is the wrapping sum of a per-record xxh3-128, and therefore independent of record order. Each hash covers these little-endian bytes:
//!
//! ```text
//!   u128 xxh3-128 of the encoded stream, u64 offset, i64 timestamp
//!   u32 length and bytes of the line
//!   per metadata field: u32 length and bytes of the name, then of the value
//! ```
//!
//! A tombstone is not hashed. It adds the hexadecimal number in its line, or nothing if that is empty. The tombstones of a segment add up
//! to the digest of the records that they replace, so erasing leaves the segment's digest unchanged.

use millpond_base::record::{Stream, put_text};
use xxhash_rust::xxh3::xxh3_128;

use super::rows::DecodedRows;
use super::values::SLACK;

/// The number of rows serialized before any is hashed. Reading bytes right after writing them in small pieces stalls the CPU.
const HASH_BATCH_ROWS: usize = 32;
/// A batch of large rows ends sooner, because it is a copy of them.
const HASH_BATCH_BYTES: usize = 64 << 10;

/// Computes the digest of `rows`, which must include metadata. `line` appends a row's line on demand, so the lines need not be held in
/// memory.
pub(super) fn digest<E>(
    rows: &DecodedRows,
    mut line: impl FnMut(usize, &mut Vec<u8>) -> Result<(), E>,
) -> Result<u128, E> {
    let metadata = rows.metadata.as_ref().expect("metadata is in the projection");
    let mut bytes = Vec::new();
    let streams = rows.streams.iter().map(|stream| {
        bytes.clear();
        stream.encode_to(&mut bytes);
        xxh3_128(&bytes)
    });
    let streams: Vec<u128> = streams.collect();
    let tombstones = rows.streams.iter().position(Stream::is_erased);
    let names: Vec<(Vec<u8>, usize)> = metadata.names.iter().map(|name| padded(name)).collect();
    let (mut sum, mut ends, mut field, mut value) = (0_u128, Vec::new(), 0, 0);
    let mut unread = 0..rows.len();
    while !unread.is_empty() {
        bytes.clear();
        while ends.len() < HASH_BATCH_ROWS
            && bytes.len() < HASH_BATCH_BYTES
            && let Some(row) = unread.next()
        {
            let mut fixed = [0; 36];
            fixed[..16].copy_from_slice(&streams[rows.stream[row] as usize].to_le_bytes());
            fixed[16..24].copy_from_slice(&rows.offset[row].to_le_bytes());
            fixed[24..32].copy_from_slice(&rows.timestamp[row].to_le_bytes());
            bytes.extend_from_slice(&fixed);
            let start = bytes.len();
            line(row, &mut bytes)?;
            if Some(rows.stream[row] as usize) == tombstones {
                let carried =
                    std::str::from_utf8(&bytes[start..]).ok().and_then(|hex| u128::from_str_radix(hex, 16).ok());
                sum = sum.wrapping_add(carried.unwrap_or(0));
                bytes.truncate(start - fixed.len());
                continue;
            }
            let len = (bytes.len() - start) as u32;
            bytes[start - 4..start].copy_from_slice(&len.to_le_bytes());
            let last = metadata.ends.get(row).map_or(0, |end| *end as usize);
            for (name, end) in &metadata.fields[std::mem::replace(&mut field, last)..last] {
                let ((name, name_len), start) = (&names[*name as usize], std::mem::replace(&mut value, *end));
                append(name, *name_len, &mut bytes);
                bytes.extend_from_slice(&(end - start).to_le_bytes());
                append(&metadata.values.as_bytes()[start as usize..], (end - start) as usize, &mut bytes);
            }
            ends.push(bytes.len());
        }
        let mut start = 0;
        for end in ends.drain(..) {
            sum = sum.wrapping_add(xxh3_128(&bytes[std::mem::replace(&mut start, end)..end]));
        }
    }
    Ok(sum)
}

/// Serializes a field name and pads it with zeros, so that [`append`] can use a fixed-size copy. Also returns the unpadded length.
fn padded(name: &str) -> (Vec<u8>, usize) {
    let mut bytes = Vec::new();
    put_text(&mut bytes, name);
    let len = bytes.len();
    bytes.resize(len.max(SLACK), 0);
    (bytes, len)
}

/// Appends the first `len` bytes of `text`, using a fixed-size copy if possible to avoid a `memcpy` call.
#[inline(always)]
fn append(text: &[u8], len: usize, out: &mut Vec<u8>) {
    match text.first_chunk::<SLACK>() {
        Some(more) if len <= SLACK => {
            let end = out.len() + len;
            out.extend_from_slice(more);
            out.truncate(end);
        }
        Some(_) | None => append_long(&text[..len], out),
    }
}

/// Appends `text` with a variable-length copy. Not inlined, or the compiler merges it and the caller's fixed-size copy into one `memcpy`
/// call.
#[inline(never)]
fn append_long(text: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(text);
}
