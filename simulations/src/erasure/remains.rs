//! Searches files and objects for erasable records and the queries of delete requests, without relying on their structure.

use std::collections::BTreeSet;

use bytes::Bytes;
use memchr::memmem;
use millpond_core::block::l0::EncodedBatch;
use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::rows::{ColumnProjection, DecodedRows, Stream};
use millpond_core::storage::disk::{Disk as _, OpenMode};
use millpond_core::storage::lossy::LossyDisk;

use super::TENANT;
use super::model::{RECORD_MARK, number_at};

const BLOCK_MAGIC: &[u8] = b"MPBK";
/// The position of a block's length in its header.
const BLOCK_LENGTH_AT: usize = 56;

/// Returns the path and content of each file whose path contains `part`. A quarantined directory is the operator's to remove.
pub(super) fn files(disk: &LossyDisk, part: &str) -> Vec<(String, Bytes)> {
    let read = |path: String| {
        let mut bytes = vec![0; usize::try_from(disk.file_bytes(&path)?).ok()?];
        disk.open(&path, OpenMode::Read).ok()?.read_at(0, &mut bytes).ok()?;
        Some((path, bytes.into()))
    };
    disk.paths(part).into_iter().filter(|path| !path.starts_with("aside-")).filter_map(read).collect()
}

/// Returns everything in `bytes` that looks like a batch or a sealed block.
fn blocks(bytes: &Bytes) -> impl Iterator<Item = Bytes> {
    memmem::find_iter(bytes, BLOCK_MAGIC).filter_map(|at| {
        let end = at + u32::from_le_bytes(*bytes.get(at + BLOCK_LENGTH_AT..)?.first_chunk()?) as usize;
        (end <= bytes.len()).then(|| bytes.slice(at..end))
    })
}

/// Decodes a batch or sealed block, if it has erasable records.
fn decode(block: Bytes) -> Option<DecodedRows> {
    let is_wanted = |streams: &[Stream]| streams.iter().any(|stream| &*stream.tenant == TENANT);
    match EncodedBatch::open(block.clone()) {
        Ok(batch) => is_wanted(batch.streams()).then(|| batch.rows(0, ColumnProjection::ALL))?.ok(),
        Err(_) => {
            let sealed = SealedBlockReader::open(block).ok()?;
            is_wanted(sealed.streams()).then(|| sealed.rows(ColumnProjection::ALL))?.ok()
        }
    }
}

/// Returns the numbers of the erasable records in `bytes`, both in plain text and in blocks.
pub(super) fn records_in(bytes: &Bytes) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    let mut search = |text: &[u8]| {
        found.extend(memmem::find_iter(text, RECORD_MARK).filter_map(|at| number_at(&text[at..])));
    };
    search(bytes);
    for rows in blocks(bytes).filter_map(decode) {
        (0..rows.len()).for_each(|row| search(rows.line(row).as_bytes()));
    }
    found
}

pub(crate) fn sealed_streams(bytes: &Bytes) -> impl Iterator<Item = Stream> {
    blocks(bytes).filter_map(|block| SealedBlockReader::open(block).ok()).flat_map(|block| block.streams().to_vec())
}

pub(super) fn has_tombstones(bytes: &Bytes) -> bool {
    sealed_streams(bytes).any(|stream| stream.is_erased())
}
