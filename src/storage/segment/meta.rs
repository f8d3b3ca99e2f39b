//! The stored form of a segment's metadata, which snapshots and bundles share. It has 80 little-endian bytes: `u64 from, u64 to, u64 length,
//! u128 hash, u128 digest, i64 earliest time, i64 latest time, u64 raw bytes`.

use millpond_base::entry::SegmentMeta;
use millpond_base::id::Offset;

use super::field;

pub(crate) const BYTES: usize = 80;

pub(crate) fn encode(meta: &SegmentMeta, out: &mut Vec<u8>) {
    let start = out.len();
    for number in [meta.from.0, meta.to.0, meta.bytes] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&meta.hash.to_le_bytes());
    out.extend_from_slice(&meta.digest.to_le_bytes());
    out.extend_from_slice(&meta.min_timestamp.to_le_bytes());
    out.extend_from_slice(&meta.max_timestamp.to_le_bytes());
    out.extend_from_slice(&meta.raw_bytes.to_le_bytes());
    assert_eq!(out.len() - start, BYTES, "a segment entry of another size could not be read back");
}

pub(crate) fn decode(stored: &[u8; BYTES]) -> SegmentMeta {
    SegmentMeta {
        from: Offset(u64::from_le_bytes(field(stored, 0))),
        to: Offset(u64::from_le_bytes(field(stored, 8))),
        bytes: u64::from_le_bytes(field(stored, 16)),
        hash: u128::from_le_bytes(field(stored, 24)),
        digest: u128::from_le_bytes(field(stored, 40)),
        min_timestamp: i64::from_le_bytes(field(stored, 56)),
        max_timestamp: i64::from_le_bytes(field(stored, 64)),
        raw_bytes: u64::from_le_bytes(field(stored, 72)),
    }
}
