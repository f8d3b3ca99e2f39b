//! Columnar encoding of log records.
//!
//! There are two formats. A batch ([`l0`]) is cheap to encode and is used in the Raft log and the head. A sealed block ([`l1`]) is sorted,
//! compresses better, and is stored in segments. Both are searched lazily through [`records`] and decoded into [`rows`]. This module does
//! no file I/O of its own.
//!
//! # How a line is stored in a sealed block
//!
//! ```text
//!   line       user=4711 "GET /cart/42" status=200 took 17ms      metadata: level=info
//!   template   user=# "@" status=# took #
//!   variables  4711, GET /cart/42, 200, 17ms
//! ```
//!
//! 1. `text` splits the line into a template and variables. A word that contains a digit is a variable (`#` above, stored as byte 0). So is
//!    a quoted string that contains a space or a slash (`@`, byte 1). Each template is stored once, and each row stores its template
//!    number. A line whose template is too rare is stored verbatim.
//! 2. `values` stores each variable of each template as a column, in the encoding that suits its values. Here the user IDs might be stored
//!    as integers, split into byte `planes`, and the few distinct status codes as a dictionary.
//! 3. Values stored as strings, such as `GET /cart/42`, are split once more, here into the template `GET /cart/#` and the value `42`.
//! 4. `fields` stores the metadata in the same way. Rows with the same field names share a schema, and each field of a schema is a column
//!    of values.
//! 5. `column` adds the streams, delta-encoded timestamps and offsets, and [`bloom`] filters of the IDs in the lines and of the field
//!    values. `frame` compresses and checksums the columns separately, so a query reads only those it needs.
//!
//! A search for `status=500 ` first finds the templates that contain `status=# `, then looks for `500` in that one variable. Most lines are
//! never reconstructed. Likewise, a query that filters, groups or sums by a field passes a [`ValueMapper`], which sees each dictionary entry
//! once and numbers as numbers.

pub mod bloom;
mod column;
mod digest;
mod error;
mod fields;
mod frame;
mod grouping;
pub mod ids;
pub mod intern_table;
pub mod l0;
pub mod l1;
pub mod long_ids;
mod masks;
pub mod minutes;
mod planes;
pub mod records;
pub mod rows;
pub mod selection;
mod text;
mod value_counts;
pub mod value_keys;
mod values;

pub use error::BlockError;
pub use frame::{BlockFormat, BlockReadAt};
pub use text::{
    CharClass, LinePiece, LinePredicate, LineTemplates, QUOTED, SearchStrings, SimilarLines, SimilarLinesVisitor,
    StoredTemplate, WORD,
};
pub use values::{SLACK, ValueMapper, overwrite};

use std::cell::OnceCell;

/// Returns the value in `cell`, initializing it with the fallible `read` on first use.
fn get_or_try_init<T>(cell: &OnceCell<T>, read: impl FnOnce() -> Result<T, BlockError>) -> Result<&T, BlockError> {
    if let Some(held) = cell.get() {
        return Ok(held);
    }
    let found = read()?;
    Ok(cell.get_or_init(|| found))
}

#[cfg(test)]
mod tests;
