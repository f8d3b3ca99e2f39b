//! A bundle's ID index: a sorted list of entries, split into buckets by their highest bits.
//!
//! An entry has 47 bits: the highest 40 of a uniformly distributed key, then the number of a segment that has the key. With 40 million keys
//! in a bundle, one lookup in 27,000 finds a segment by chance. A bucket stores the difference of each entry from the previous one as a
//! LEB128 number, about four bytes each. It ends with a u64 checksum, whose seed includes the bucket's number.

use millpond_base::limits::BUNDLE_KEYS_PER_BUCKET;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::SegmentSet;

const KEY_BITS: u8 = 40;
const SEGMENT_BITS: u8 = 7;
/// Limits the directory, which the writer keeps in memory, to 8 MiB. Beyond 500 million keys, the buckets grow instead.
pub(super) const BUCKET_BITS_MAX: u8 = 20;

pub(super) fn entry(key: u64, segment: usize) -> u64 {
    assert!(segment < 1 << SEGMENT_BITS, "segment {segment} does not fit in an index entry");
    key >> (64 - KEY_BITS) << SEGMENT_BITS | segment as u64
}

/// Returns the base-2 logarithm of the number of buckets for this many entries.
pub(super) fn bucket_bits(entries: u64) -> u8 {
    (0..BUCKET_BITS_MAX).find(|bits| entries >> bits <= BUNDLE_KEYS_PER_BUCKET).unwrap_or(BUCKET_BITS_MAX)
}

pub(super) fn bucket_of(entry: u64, bits: u8) -> u64 {
    entry >> (KEY_BITS + SEGMENT_BITS - bits)
}

/// Appends a bucket with these entries, which must ascend.
pub(super) fn encode_bucket(entries: &[u64], seed: u64, out: &mut Vec<u8>) {
    let (start, mut previous) = (out.len(), 0);
    for entry in entries {
        let mut gap = entry.checked_sub(previous).expect("an unsorted bucket would hide IDs from queries");
        while gap >= 0x80 {
            out.push(gap as u8 | 0x80);
            gap >>= 7;
        }
        out.push(gap as u8);
        previous = *entry;
    }
    let sum = xxh3_64_with_seed(&out[start..], seed);
    out.extend_from_slice(&sum.to_le_bytes());
}

/// Returns the segments that a bucket lists for `key`, or `None` if it is corrupt.
pub(super) fn look_up(bucket: &[u8], seed: u64, key: u64) -> Option<SegmentSet> {
    let (gaps, sum) = bucket.split_last_chunk()?;
    if xxh3_64_with_seed(gaps, seed) != u64::from_le_bytes(*sum) {
        return None;
    }
    let (first, mut found, mut current, mut shift) = (entry(key, 0), 0, 0_u64, 0);
    for byte in gaps {
        current = current.checked_add(u64::from(byte & 0x7f).checked_shl(shift)?)?;
        shift = if byte & 0x80 == 0 { 0 } else { shift + 7 };
        match current.checked_sub(first).filter(|_| shift == 0) {
            Some(segment) if segment >> SEGMENT_BITS == 0 => found |= 1 << segment,
            Some(_) => break,
            None => {}
        }
    }
    Some(found)
}
