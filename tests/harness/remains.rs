//! Searches files for a text, in their raw bytes and in every batch and block that they contain.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use memchr::memmem;
use millpond_core::block::l0::EncodedBatch;
use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::rows::{ColumnProjection, DecodedRows};

use super::{files, stored_objects};

const BLOCK_MAGIC: &[u8] = b"MPBK";
/// The position of a batch's or block's length in its header.
const LENGTH_AT: usize = 56;

/// Returns the files under `dir` that contain `text`. Blocks are found by their magic number, so this also covers recycled WAL files,
/// unfinished copies and cached ranges.
pub fn containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    files(dir, "").into_iter().filter(|path| contains(path, text)).collect()
}

/// The same for the [`stored_objects`].
pub fn objects_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    stored_objects(dir).into_iter().filter(|path| contains(path, text)).collect()
}

fn contains(path: &Path, text: &str) -> bool {
    // A running node may have removed the file since it was listed.
    !found_in(&std::fs::read(path).unwrap_or_default().into(), &[text]).is_empty()
}

/// Returns those of the texts that the content of a file has.
pub fn found_in<'t>(bytes: &Bytes, texts: &[&'t str]) -> Vec<&'t str> {
    let blocks = memmem::find_iter(bytes, BLOCK_MAGIC).filter_map(|at| decode(&bytes.slice(at..)));
    let decoded: String = blocks.map(|rows| text_of(&rows)).collect();
    let is_found = |text: &&str| {
        memmem::find(bytes, text.as_bytes()).or(memmem::find(decoded.as_bytes(), text.as_bytes())).is_some()
    };
    texts.iter().copied().filter(is_found).collect()
}

fn decode(rest: &Bytes) -> Option<DecodedRows> {
    let length = u32::from_le_bytes(rest.get(LENGTH_AT..LENGTH_AT + 4)?.try_into().unwrap());
    let block = rest.slice_ref(rest.get(..length as usize)?);
    match SealedBlockReader::open(block.clone()) {
        Ok(sealed) => sealed.rows(ColumnProjection::ALL).ok(),
        Err(_) => EncodedBatch::open(block).ok()?.rows(0, ColumnProjection::ALL).ok(),
    }
}

fn text_of(rows: &DecodedRows) -> String {
    let mut text = format!("{:?}", rows.streams());
    for row in 0..rows.len() {
        text.extend(["\n", rows.line(row)]);
        rows.metadata(row).for_each(|(_, value)| text.extend(["\n", value]));
    }
    text
}
