//! Stores lines as templates and variables. The text that lines share is stored once, and each variable of each template is a separate
//! column of values.
//!
//! In addition to the value columns, a block has these:
//!
//! ```text
//!   templates      varint line count; then per template: varint row count, varint length, and the bytes,
//!                  in which byte 0 marks a word variable and byte 1 a quoted variable
//!   row templates  each row's template number, starting at 1, or 0 if it has none; see super::kinds
//!   raw lengths    per line without a template: varint length
//!   raw            the concatenated lines without a template
//! ```
//!
//! Values are ordered by template, then variable position, then row, and encoded as described in [`super::values`].
//!
//! A template is stored only if at least `TEMPLATE_ROWS_LEAST` lines in the block share it and it has at most `TEMPLATE_VARIABLES_MAX`
//! variables. [`cut`] defines which parts of a line are variables.

mod alike;
pub(super) mod cut;
mod find;
mod read;
mod sought;
mod unpacked;
mod varying;
mod wanted;
mod write;

use super::frame::Column;
use super::values::{self, TextsIn};

pub use alike::{Alike, Gatherer};
pub use find::Judge;
pub(super) use find::mark_pieces;
pub(super) use read::{Lines, Text};
pub(super) use sought::Digits;
pub use sought::Sought;
pub(super) use unpacked::{CutLines, Line};
pub use varying::{Classifier, Kind, Varying};
pub(super) use write::TextEncoder;

/// The set of columns that stores one level of templated text.
#[derive(Debug)]
pub(super) struct Columns {
    templates: Column,
    template_of: Column,
    raw_lengths: Column,
    raw: Column,
    values: values::Columns,
}

/// The columns for the log lines.
pub(super) static LINES: Columns = Columns {
    templates: Column::Templates,
    template_of: Column::TemplateOf,
    raw_lengths: Column::RawLengths,
    raw: Column::Raw,
    values: values::Columns {
        of: [Column::Shapes, Column::Numbers, Column::Noise, Column::Indexes, Column::Hex],
        texts: TextsIn::Lines(&TEXTS),
    },
};

/// The columns for string variables, which are templated a second time.
static TEXTS: Columns = Columns {
    templates: Column::TextTemplates,
    template_of: Column::TextTemplateOf,
    raw_lengths: Column::TextRawLengths,
    raw: Column::TextRaw,
    values: values::Columns {
        of: [Column::TextShapes, Column::TextNumbers, Column::TextNoise, Column::TextIndexes, Column::TextHex],
        texts: TextsIn::Whole(Column::WordLengths, Column::Words),
    },
};
