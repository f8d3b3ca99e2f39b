//! Lines as templates and variables: what most lines have in common is written once, and each variable of each template is
//! a column of its own. It does not know streams, times or metadata, nor in which order lines come.
//!
//! Columns of a block, beside those of the variables' values:
//!
//! ```text
//! templates          varint number of lines, and per template: varint number of rows, varint length, and bytes, where
//!                    byte 0 stands for a word and byte 1 for a quoted text
//! template of a row  the number of its template, counted from 1, or 0 where it has none, as [`super::kinds`] describes
//! raw lengths        per line without a template: varint, its bytes
//! raw                these lines, one after the other
//! ```
//!
//! The values come per template, in their order, and per variable of it, in the order of their places, of all rows of the
//! template, as [`super::values`] describes.
//!
//! A line has a template where at least `TEMPLATE_ROWS_LEAST` lines of the block have the same, and where that has no more
//! than `TEMPLATE_VARIABLES_MAX` variables. What varies in a line says [`cut`].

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

/// The columns that lines lie in.
#[derive(Debug)]
pub(super) struct Columns {
    templates: Column,
    template_of: Column,
    raw_lengths: Column,
    raw: Column,
    values: values::Columns,
}

/// Those of the lines of a block.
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

/// Those of the texts that vary in lines.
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
