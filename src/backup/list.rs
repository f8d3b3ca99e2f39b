//! Segment lists: `lists/<xxh3-128, 32 hexadecimal digits>-<length in bytes>`, a JSON array of consecutive segments of one shard, in the
//! form that `manifest.rs` describes. The name is the checksum, and the manifest that refers to a list gives its format version.
//!
//! A list ends after a segment whose first offset hashes to a multiple of `BACKUP_LIST_SEGMENTS`. The cut does not depend on a segment's
//! position, so retention, compaction and new segments change only the lists that they touch, and the next backup reuses the others.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::manifest::{are_in_order, hex};
use super::{BackupError, BackupSegmentEntry};
use crate::limits::{BACKUP_LIST_SEGMENTS, BACKUP_LIST_SEGMENTS_MAX};

/// A manifest's reference to a segment list, with the totals that describe a backup without reading the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupListEntry {
    /// The offset of the first record.
    pub from: u64,
    /// The offset of the last record.
    pub to: u64,
    /// The size of the list itself, in bytes.
    pub bytes: u64,
    /// The xxh3-128 hash of the list.
    #[serde(with = "hex")]
    pub hash: u128,
    /// The number of segments.
    pub segments: u64,
    /// The total size of the segment files.
    pub segment_bytes: u64,
    /// The number of records.
    pub records: u64,
}

impl BackupListEntry {
    /// Splits a shard's segments into lists, and encodes them one at a time.
    ///
    /// # Panics
    /// Never: plain data always serializes.
    pub fn encode_all(segments: &[BackupSegmentEntry]) -> impl Iterator<Item = (Self, Bytes)> {
        let runs = segments.split_inclusive(ends_list);
        runs.flat_map(bounded).filter_map(Self::encode)
    }

    fn encode(segments: &[BackupSegmentEntry]) -> Option<(Self, Bytes)> {
        let bytes = serde_json::to_vec(segments).expect("plain data serializes to JSON");
        Some((Self::describe(segments, &bytes)?, bytes.into()))
    }

    /// Returns the entry for a list with these segments and this encoding, or `None` if it is empty.
    fn describe(segments: &[BackupSegmentEntry], bytes: &[u8]) -> Option<Self> {
        Some(Self {
            from: segments.first()?.own_offsets().start,
            to: segments.last()?.own_offsets().end - 1,
            bytes: bytes.len() as u64,
            hash: xxh3_128(bytes),
            segments: segments.len() as u64,
            segment_bytes: segments.iter().map(|segment| segment.bytes).fold(0, u64::saturating_add),
            records: segments.iter().map(BackupSegmentEntry::records).fold(0, u64::saturating_add),
        })
    }

    /// Returns the name of this list's object within the backup store's `lists/` directory.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{:032x}-{}", self.hash, self.bytes)
    }

    /// Decodes the list that this entry refers to.
    ///
    /// # Errors
    /// Fails if the bytes are damaged or do not match this entry.
    pub fn decode(&self, bytes: &[u8]) -> Result<Vec<BackupSegmentEntry>, BackupError> {
        let damaged =
            |what: &str| BackupError::Damaged { name: format!("lists/{}", self.object()), what: what.to_owned() };
        if bytes.len() as u64 != self.bytes || xxh3_128(bytes) != self.hash {
            return Err(damaged("its hash does not match its name"));
        }
        let segments: Vec<BackupSegmentEntry> =
            serde_json::from_slice(bytes).map_err(|error| damaged(&error.to_string()))?;
        if !are_in_order(&segments) {
            return Err(damaged("its segments are not in order"));
        }
        if Self::describe(&segments, bytes) != Some(*self) {
            return Err(damaged("its segments do not match the manifest"));
        }
        Ok(segments)
    }
}

fn ends_list(segment: &BackupSegmentEntry) -> bool {
    xxh3_64(&segment.from.to_le_bytes()).is_multiple_of(BACKUP_LIST_SEGMENTS)
}

fn bounded(run: &[BackupSegmentEntry]) -> std::slice::Chunks<'_, BackupSegmentEntry> {
    run.chunks(BACKUP_LIST_SEGMENTS_MAX)
}
