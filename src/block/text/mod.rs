//! Stores lines as templates and variables. The text that lines share is stored once, and each variable of each template is a separate
//! column of values.
//!
//! In addition to the value columns, a block has these:
//!
//! ```text
//!   templates      varint line count; then per template: varint row count, varint length, and the bytes,
//!                  in which byte 0 marks a word variable and byte 1 a quoted variable
//!   row templates  each row's template number, starting at 1, or 0 if it has none; see super::grouping
//!   raw lengths    per line without a template: varint length
//!   raw            the concatenated lines without a template
//! ```
//!
//! Values are ordered by template, then variable position, then row, and encoded as described in [`super::values`].
//!
//! A template is stored only if at least `TEMPLATE_ROWS_MIN` lines in the block share it and it has at most `TEMPLATE_VARIABLES_MAX`
//! variables. [`tokenize`] defines which parts of a line are variables.

mod any_case;
mod decoded;
mod equal;
mod find;
mod groups;
mod needles;
mod patterns;
mod read;
mod spans;
pub(super) mod tokenize;
mod write;

use super::frame::Column;
use super::values::{self, StringStorage};

pub(super) use decoded::{LineInput, TokenizedLines};
pub use find::LinePredicate;
pub(super) use find::{SubstringSearch, mark_pieces};
pub use groups::{SimilarLines, SimilarLinesVisitor};
pub(super) use needles::NumericSearchHints;
pub use needles::SearchStrings;
pub(super) use read::{LineDecoder, TemplatedText};
pub use spans::{CharClass, LinePiece, LineTemplates, StoredTemplate};
pub use tokenize::{QUOTED, WORD};
pub(super) use write::TextEncoder;

/// The block columns that store a list of strings as templates and variables. A block has one set for log lines, one for the strings
/// within them, and from format 4 on, one for the strings in fields.
#[derive(Debug)]
pub(super) struct TemplateColumnIds {
    templates: Column,
    template_of: Column,
    raw_lengths: Column,
    raw: Column,
    values: values::ValueColumnIds,
}

/// The columns for the log lines.
pub(super) static LINES: TemplateColumnIds = TemplateColumnIds {
    templates: Column::Templates,
    template_of: Column::TemplateOf,
    raw_lengths: Column::RawLengths,
    raw: Column::Raw,
    values: values::ValueColumnIds {
        of: [Column::Encodings, Column::Numbers, Column::Incompressible, Column::Indexes, Column::Hex],
        texts: StringStorage::Lines(&TEXTS),
        has_decimals: false,
    },
};

/// The columns for string values extracted from log lines, such as quoted URLs, which are themselves split into templates and variables.
static TEXTS: TemplateColumnIds = TemplateColumnIds {
    templates: Column::TextTemplates,
    template_of: Column::TextTemplateOf,
    raw_lengths: Column::TextRawLengths,
    raw: Column::TextRaw,
    values: values::ValueColumnIds {
        of: [
            Column::TextEncodings,
            Column::TextNumbers,
            Column::TextIncompressible,
            Column::TextIndexes,
            Column::TextHex,
        ],
        texts: StringStorage::Whole(Column::WordLengths, Column::Words),
        has_decimals: false,
    },
};

/// The columns for the string values of fields.
pub(super) static FIELD_TEXTS: TemplateColumnIds = TemplateColumnIds {
    templates: Column::FieldTextTemplates,
    template_of: Column::FieldTextTemplateOf,
    raw_lengths: Column::FieldTextRawLengths,
    raw: Column::FieldTextRaw,
    values: values::ValueColumnIds {
        of: [
            Column::FieldTextEncodings,
            Column::FieldTextNumbers,
            Column::FieldTextIncompressible,
            Column::FieldTextIndexes,
            Column::FieldTextHex,
        ],
        texts: StringStorage::Whole(Column::FieldWordLengths, Column::FieldWords),
        has_decimals: false,
    },
};
