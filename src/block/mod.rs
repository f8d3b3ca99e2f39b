//! Blocks: records as columns. Two encodings of the same records, the batch ([`l0`], in the log and the head) and the
//! sealed block ([`l1`], in segments), both read as [`records`] and decoded to [`rows`]. This room does not know where blocks are
//! kept.

mod classes;
mod column;
mod digest;
mod error;
mod fields;
mod frame;
pub mod ids;
mod kinds;
pub mod l0;
pub mod l1;
mod masks;
pub mod minutes;
mod numbering;
pub mod picked;
mod planes;
pub mod records;
pub mod rows;
mod tallies;
mod text;
mod values;

pub use classes::Sorter;
pub use error::BlockError;
pub use frame::BlockBytes;
pub use text::{Alike, Classifier, Gatherer, Judge, Kind, Sought, Varying};

use std::cell::OnceCell;

/// What `cell` holds, or what `read` finds for it.
fn once<T>(cell: &OnceCell<T>, read: impl FnOnce() -> Result<T, BlockError>) -> Result<&T, BlockError> {
    if let Some(held) = cell.get() {
        return Ok(held);
    }
    let found = read()?;
    Ok(cell.get_or_init(|| found))
}

#[cfg(test)]
mod tests;
