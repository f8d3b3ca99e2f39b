//! Encodings for a column of values: one variable of a line template, or one metadata field.
//!
//! For each variable, the encodings column (`ValueEncoding`) holds a tag byte followed by parameters:
//!
//! ```text
//!   0 constant    varint length and bytes of the value
//!   1 integers    u8 digits (0 if no value has a leading zero, else the fixed width), varint minimum, and the plane layout;
//!                 the planes hold each value minus the minimum
//!   2 deltas      like 1, but the planes hold the zigzag-encoded delta from the previous value (from the minimum, for the first)
//!   3 hex         u8 digits, the fixed width of the lowercase values; the hex column holds two digits per byte, high nibble
//!                 first, and an odd width is padded with 0
//!   4 strings     one string per value, following the strings of the previous variables
//!   7 plain       like 4, and no string has a control character, quote or backslash
//!   8 escaped     like 4, and no string has a control character
//!   9 quoted      like 8, and every quote and backslash is part of a JSON escape other than \u
//!  11 digits      from format 4: like 4, and every string consists of digits, such as the fractions of decimals in lines
//!  10 decimals    only for fields of format 4: u8 scale, u8 least number of fraction digits, signed varint minimum, and the plane
//!                 layout; the planes hold each value times 10^scale, minus the minimum (see `decimal`)
//!   5 dictionary  varint entry count, u8 bytes per code; the indexes column holds each value's code, low bytes first;
//!                 the encoding of the entries follows, and is one of the above
//!   6 common      a partial dictionary: varint count of common values, varint count of the rest; the indexes column holds one
//!                 byte per value, either its code or any larger number for the rest; the encodings of both sets follow,
//!                 and neither is 5 or 6
//! ```
//!
//! Dictionary entries may be in any order, and never outnumber the values. A dictionary has at most 65,536 entries. Integers have at most
//! 19 digits.
//!
//! A plane layout is a u8 plane count and a u8 mask of the incompressible planes (see `planes`). The planes are stored in the numbers
//! column and the incompressible column. These two, the indexes column and the hex column are split into frames at variable boundaries if
//! they are long, so reading a few variables reads only a few frames.
//!
//! The strings of all variables are stored in sequence. Strings from log lines and from fields are templated, because text such as requests,
//! user agents and paths is repetitive. Strings at that second level, and the field strings of format 3, use a column of varint lengths and
//! a column of bytes.

mod choose;
mod decimal;
mod encodings;
mod find;
mod hex_runs;
mod map;
mod read;
#[cfg(test)]
mod tests;
mod value;
mod write;

use std::cell::{Cell, OnceCell, RefCell};

use bytes::Bytes;
use decimal::DecimalFormat;

use super::column::{ColumnByteCursor, read_lengths};
use super::frame::{BlockContainer, Column, LazyColumn};
use super::planes::BytePlaneLayout;
use super::selection::RowSelection;
use super::text::{self, CharClass, LineDecoder, TemplatedText};
use super::{BlockError, get_or_try_init};

pub(super) use decimal::EXACT_FLOAT_MAX;
pub(super) use encodings::{EncodingCursor, EncodingIndex};
pub(super) use find::{MatchVerdict, MatchedPositions, ValuePredicate, ValueSearchHint};
pub(super) use hex_runs::longest_hex_run;
pub(super) use map::ColumnMapper;
pub use map::ValueMapper;
pub(super) use read::VariableValues;
pub(super) use value::{PackedValue, ValueInterner};
pub use value::{SLACK, overwrite};
pub(super) use write::ValuesEncoder;

const CONSTANT: u8 = 0;
const NUMBERS: u8 = 1;
const DELTAS: u8 = 2;
const HEX: u8 = 3;
const DICTIONARY: u8 = 5;
const PARTIAL_DICTIONARY: u8 = 6;
const DECIMALS: u8 = 10;
/// The tag byte stored in the encodings column for string values, by the characters that they contain.
const STRING_TAGS: [(u8, CharClass); 5] = [
    (4, CharClass::Text),
    (11, CharClass::Digits),
    (7, CharClass::Plain),
    (8, CharClass::Escaped),
    (9, CharClass::Quoted),
];
/// The most digits in an integer value: 10^19 fits in 64 bits.
const DIGITS_MAX: usize = 19;
/// A column's values are decoded individually, instead of all at once, if fewer than one in this many is requested.
pub(super) const FEW_VALUES: usize = 8;
/// The most distinct values in a dictionary-encoded column.
const DICTIONARY_LEN_MAX: usize = 1 << 16;
/// The most entries in a partial dictionary, which holds only a column's common values. Indexes are one byte, and one is reserved to mark
/// the other values.
const PARTIAL_DICTIONARY_LEN_MAX: usize = 255;

/// The set of columns that stores the values of a group of variables.
#[derive(Debug)]
pub(super) struct ValueColumnIds {
    /// The columns for encoding descriptors, integer bytes, incompressible integer bytes, dictionary indexes and packed hex digits, in that
    /// order.
    pub(super) of: [Column; 5],
    pub(super) texts: StringStorage,
    /// Whether decimals may be stored as numbers. Template variables never are decimals, because a point ends a word.
    pub(super) has_decimals: bool,
}

/// How string values are stored.
#[derive(Debug)]
pub(super) enum StringStorage {
    /// Strings are stored verbatim, in a column of lengths and a column of bytes.
    Whole(Column, Column),
    /// Strings are split into templates and variables like log lines, and stored in these columns.
    Lines(&'static text::TemplateColumnIds),
}

/// Reads the value columns of a block, loading each on first use.
#[derive(Debug)]
pub(super) struct ValuesReader {
    block: BlockContainer,
    columns: &'static ValueColumnIds,
    read: [OnceCell<LazyColumn>; 5],
    lines: OnceCell<Box<TemplatedText>>,
    texts: OnceCell<DecodedStrings>,
    /// The number of strings read one by one so far. Once it is high enough, all strings are decoded at once.
    strings_requested: Cell<usize>,
}

/// Concatenated strings and their end offsets.
#[derive(Debug)]
struct DecodedStrings {
    ends: Vec<u32>,
    bytes: Bytes,
}

impl DecodedStrings {
    #[inline]
    fn get(&self, number: usize) -> Option<&[u8]> {
        let end = *self.ends.get(number)?;
        let start = if number == 0 { 0 } else { self.ends[number - 1] };
        Some(&self.bytes[start as usize..end as usize])
    }
}

/// Reads string values individually.
#[derive(Debug)]
pub(super) struct LazyStrings<'a> {
    stored: &'a ValuesReader,
    /// The decoder for strings stored as templates and variables. Created on first use and kept, because creating it costs more than
    /// reading a string.
    lines: RefCell<Option<LineDecoder<'a>>>,
}

impl LazyStrings<'_> {
    /// Appends the string with index `number` to `out`. Strings are decoded individually until so many were requested that decoding all is
    /// cheaper.
    fn write(&self, number: usize, out: &mut Vec<u8>) -> Result<(), BlockError> {
        let Self { stored, lines } = self;
        if let (StringStorage::Lines(columns), None) = (&stored.columns.texts, stored.texts.get()) {
            let (text, mut lines) = (stored.lines(columns)?, lines.borrow_mut());
            let opening = if lines.is_none() { text.templates() / TEMPLATE_SLOTS_PER_STRING } else { 0 };
            stored.strings_requested.set(stored.strings_requested.get() + 1 + opening);
            if stored.strings_requested.get() * FEW_VALUES < text.rows() as usize {
                if number >= text.rows() as usize {
                    return Err(malformed());
                }
                return match &mut *lines {
                    Some(lines) => lines.write(number, false, out),
                    lines => lines.insert(text.lines()?).write(number, false, out),
                };
            }
        }
        out.extend_from_slice(stored.texts()?.get(number).ok_or_else(malformed)?);
        Ok(())
    }
}

/// The cost of creating a decoder for templated strings, which allocates memory per template: this many templates count as one read in
/// `strings_requested`. Decoding all strings at once then starts sooner, which bounds memory if there are many variables and templates.
const TEMPLATE_SLOTS_PER_STRING: usize = 128;

/// Names one of the five columns that store encoded values. Used as an index into `ValueColumnIds::of`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueColumnKind {
    Encodings,
    Numbers,
    Incompressible,
    Indexes,
    Hex,
}

impl ValuesReader {
    pub(super) fn new(block: &BlockContainer, columns: &'static ValueColumnIds) -> Self {
        let read = [const { OnceCell::new() }; 5];
        Self {
            block: block.clone(),
            columns,
            read,
            lines: OnceCell::new(),
            texts: OnceCell::new(),
            strings_requested: Cell::new(0),
        }
    }

    fn frames(&self, column: ValueColumnKind) -> &LazyColumn {
        self.read[column as usize].get_or_init(|| self.block.frames(self.columns.of[column as usize]))
    }

    /// Reads `bytes` bytes at offset `from` of a column. A variable's data is within one frame unless it is very long.
    fn part(&self, column: ValueColumnKind, from: u32, bytes: usize) -> Result<&[u8], BlockError> {
        self.frames(column).read(from as usize, bytes)
    }

    fn encodings(&self) -> Result<&[u8], BlockError> {
        let frames = self.frames(ValueColumnKind::Encodings);
        frames.read(0, frames.len())
    }

    fn lines(&self, columns: &'static text::TemplateColumnIds) -> Result<&TemplatedText, BlockError> {
        get_or_try_init(&self.lines, || TemplatedText::open(&self.block, columns).map(Box::new)).map(|lines| &**lines)
    }

    /// Returns a reader for the string values if they are stored as templates and variables, and `None` if they are stored verbatim.
    pub(super) fn templated_strings(&self) -> Result<Option<&TemplatedText>, BlockError> {
        match &self.columns.texts {
            StringStorage::Lines(columns) => self.lines(columns).map(Some),
            StringStorage::Whole(..) => Ok(None),
        }
    }

    fn single_texts(&self) -> LazyStrings<'_> {
        LazyStrings { stored: self, lines: RefCell::new(None) }
    }

    /// Preloads all strings, for callers that will read every one.
    pub(super) fn read_texts(&self) -> Result<(), BlockError> {
        self.texts().map(drop)
    }

    /// Returns all strings, unless that would mean decoding their templates.
    fn decoded_texts(&self) -> Result<Option<&DecodedStrings>, BlockError> {
        match self.columns.texts {
            StringStorage::Whole(..) => self.texts().map(Some),
            StringStorage::Lines(_) => Ok(self.texts.get()),
        }
    }

    /// Returns all strings, decoding them on first use.
    fn texts(&self) -> Result<&DecodedStrings, BlockError> {
        get_or_try_init(&self.texts, || match self.columns.texts {
            StringStorage::Whole(lengths, texts) => {
                let (lengths, texts) = (self.block.column(lengths)?, self.block.column(texts)?);
                let ends = read_lengths(&lengths, ColumnByteCursor(&lengths).varints()).ok_or_else(malformed)?;
                if ends.last().map_or(0, |end| *end as usize) != texts.len() {
                    return Err(malformed());
                }
                Ok(DecodedStrings { ends, bytes: texts })
            }
            StringStorage::Lines(columns) => {
                let lines = self.lines(columns)?;
                let (ends, texts) = lines.read(&RowSelection::all(lines.rows()))?;
                Ok(DecodedStrings { ends, bytes: texts.into() })
            }
        })
    }
}

/// Classifies a quoted string's contents by whether they contain control characters, quotes or backslash escapes.
fn char_class_of(text: &[u8]) -> CharClass {
    // No early exit, so that the loop is vectorized.
    if !text.iter().fold(false, |met, byte| met | (*byte < 0x20) | (*byte == b'"') | (*byte == b'\\')) {
        return CharClass::Plain;
    }
    let (mut kind, mut bytes) = (CharClass::Plain, text.iter());
    while let Some(byte) = bytes.next() {
        kind = kind.max(match byte {
            ..0x20 => return CharClass::Text,
            b'\\' if matches!(bytes.clone().next(), Some(b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't')) => {
                bytes.next();
                CharClass::Quoted
            }
            b'"' | b'\\' => CharClass::Escaped,
            _ => CharClass::Plain,
        });
    }
    kind
}

fn malformed() -> BlockError {
    BlockError::Malformed { part: "variables" }
}

/// The encoding of one variable and the location of its data, parsed from the encodings column.
#[derive(Clone, Debug)]
pub(super) enum ValueEncoding {
    /// All values are equal. The value is stored at this byte range of the encodings column.
    Constant {
        from: u32,
        to: u32,
    },
    /// Integers, delta-encoded if `delta` is set.
    Numbers {
        delta: bool,
        digits: u8,
        min: u64,
        planes: BytePlaneLayout,
        numbers: u32,
        incompressible: u32,
    },
    /// Decimals, as scaled integers.
    Decimals {
        format: DecimalFormat,
        min: i64,
        planes: BytePlaneLayout,
        numbers: u32,
        incompressible: u32,
    },
    Hex {
        digits: u8,
        hex: u32,
    },
    /// Values stored as strings: the index of the first among the block's strings, and the characters that can occur in them.
    StoredStrings {
        first: u32,
        char_class: CharClass,
    },
    Dictionary {
        count: u32,
        planes: u8,
        indexes: u32,
        dictionary: Box<Self>,
    },
    /// Common values are dictionary-encoded and the rest are stored directly. `both` holds the count and encoding of these two sets.
    PartialDictionary {
        indexes: u32,
        both: Box<[(u32, Self); 2]>,
    },
}

impl ValueEncoding {
    /// Returns true if all values are equal.
    pub(super) fn is_constant(&self) -> bool {
        matches!(self, Self::Constant { .. })
    }

    /// Returns the dictionary size, if the values are dictionary-encoded.
    pub(super) fn dictionary_len(&self) -> Option<usize> {
        match self {
            Self::Dictionary { count, .. } => Some(*count as usize),
            Self::Constant { .. }
            | Self::Numbers { .. }
            | Self::Decimals { .. }
            | Self::Hex { .. }
            | Self::StoredStrings { .. }
            | Self::PartialDictionary { .. } => None,
        }
    }

    /// Returns which characters can occur in the values. `quoted` is true if they are the contents of quoted strings, and false if they are
    /// words.
    pub(super) fn char_class(&self, stored: &ValuesReader, quoted: bool) -> Result<CharClass, BlockError> {
        let (digits, word) =
            if quoted { (CharClass::Plain, CharClass::Plain) } else { (CharClass::Digits, CharClass::Word) };
        Ok(match self {
            Self::Constant { from, to } => {
                let value = stored.encodings()?.get(*from as usize..*to as usize).ok_or_else(malformed)?;
                match value {
                    value if quoted => char_class_of(value),
                    [b'0', _, ..] if value.iter().all(u8::is_ascii_digit) => CharClass::Digits,
                    value if value.iter().all(u8::is_ascii_digit) => CharClass::Number,
                    _ => CharClass::Word,
                }
            }
            Self::Numbers { digits: 0, .. } if !quoted => CharClass::Number,
            Self::Numbers { .. } => digits,
            Self::Decimals { .. } => CharClass::Plain,
            Self::Hex { .. } => word,
            Self::StoredStrings { char_class, .. } if quoted => CharClass::Plain.max(*char_class),
            Self::StoredStrings { char_class: CharClass::Digits, .. } => CharClass::Digits,
            Self::StoredStrings { .. } => CharClass::Word,
            Self::Dictionary { dictionary, .. } => dictionary.char_class(stored, quoted)?,
            Self::PartialDictionary { both, .. } => {
                let (common, rest) = (both[0].1.char_class(stored, quoted)?, both[1].1.char_class(stored, quoted)?);
                match (common, rest) {
                    (common, rest) if common == rest => common,
                    (common, rest) if quoted => common.max(rest),
                    (CharClass::Number | CharClass::Digits, CharClass::Number | CharClass::Digits) => CharClass::Digits,
                    _ => word,
                }
            }
        })
    }

    /// Returns the length of the longest hex-encoded values, or 0 if there are none.
    pub(super) fn hex_digits(&self) -> usize {
        match self {
            Self::Hex { digits, .. } => usize::from(*digits),
            Self::Dictionary { dictionary, .. } => dictionary.hex_digits(),
            Self::PartialDictionary { both, .. } => both[0].1.hex_digits().max(both[1].1.hex_digits()),
            Self::Constant { .. } | Self::Numbers { .. } | Self::Decimals { .. } | Self::StoredStrings { .. } => 0,
        }
    }

    /// Returns true if any values are encoded as integers.
    pub(super) fn has_integers(&self) -> bool {
        match self {
            Self::Numbers { .. } => true,
            Self::Dictionary { dictionary, .. } => dictionary.has_integers(),
            Self::PartialDictionary { both, .. } => both.iter().any(|(_, shape)| shape.has_integers()),
            Self::Constant { .. } | Self::Hex { .. } | Self::Decimals { .. } | Self::StoredStrings { .. } => false,
        }
    }
}
