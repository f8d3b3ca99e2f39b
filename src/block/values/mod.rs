//! The values of one variable: how they are stored, and read one by one. A variable is what varies in the lines of one
//! template, or what one field beside them holds. This room does not know which.
//!
//! In the column of shapes, per variable, a byte and what follows it:
//!
//! ```text
//! 0 same     varint length and bytes of the one value
//! 1 numbers  u8 digits (0: none begins with a zero; else all have so many), varint least value, then planes of what is above it
//! 2 steps    the same, where the planes hold the difference to the value before (to the least, for the first), zigzag-coded
//! 3 hex      u8 digits, as many as every value has, lower case: the column of hex holds two in a byte, the first in its
//!            high half; of an odd number the last half is 0
//! 4 texts    as many as there are values, behind those of the variables before
//! 7 plain    the same, none of which holds a control character, a quote or a backslash
//! 8 escaped  the same, none of which holds a control character
//! 9 quoted   the same, where every quote and backslash is part of an escape of JSON without a number
//! 5 words    varint number of distinct values, u8 planes of an index; the column of indexes holds the number of each value
//!            among them, low bytes first; the shape of the distinct values follows, one of those above
//! 6 common   varint number of common values, varint number of the rest: the column of indexes holds a byte for each value, its
//!            number among the common ones, or any greater number; the shapes of both follow, each one of the first five
//! ```
//!
//! Distinct and common values may stand in any order, and are no more than the values.
//!
//! The columns of numbers, noise, indexes and hex, where they are long, are cut into frames between two variables: who needs the values
//! of few reads few frames.
//!
//! Planes are a u8 number of them and a u8 that says which are noise, as `planes` describes; they lie in the columns of
//! numbers and of noise. Numbers have at most 19 digits, and at most 65,536 values are distinct words.
//!
//! Texts of all variables come one after the other. Those of lines are lines again, with templates and variables of their own,
//! since what is quoted in lines is mostly alike: requests, agents, paths. The texts of those, and of metadata, have a column of
//! lengths, a varint each, and one of the texts.

mod choose;
mod find;
mod read;
mod shapes;
#[cfg(test)]
mod tests;
mod value;
mod write;

use std::cell::{Cell, OnceCell, RefCell};

use bytes::Bytes;

use super::column::{Reader, read_lengths};
use super::frame::{Column, Container, Frames};
use super::picked::Picked;
use super::planes::Layout;
use super::text::{self, Kind, Lines, Text};
use super::{BlockError, once};

pub(super) use find::{Fits, Hit, Hits, Verdict};
pub(super) use read::Values;
pub(super) use shapes::{Cursor, Shapes};
pub(super) use value::{Interner, SLACK, Value, overwrite};
pub(super) use write::Stores;

const SAME: u8 = 0;
const NUMBERS: u8 = 1;
const STEPS: u8 = 2;
const HEX: u8 = 3;
const WORDS: u8 = 5;
const COMMON: u8 = 6;
/// Shapes of texts, by what these are where they are quoted.
const TEXT_KINDS: [(u8, Kind); 4] = [(4, Kind::Text), (7, Kind::Plain), (8, Kind::Escaped), (9, Kind::Quoted)];
/// Digits of a number: 10^19 fits 64 bits.
const DIGITS_MAX: usize = 19;
/// Values are read one by one while fewer than one in so many are asked for.
pub(super) const FEW_VALUES: usize = 8;
/// Distinct values that are looked up by an index.
const WORDS_MAX: usize = 1 << 16;
/// Common values: an index of one byte names them, and the rest.
const COMMON_MAX: usize = 255;

/// The columns that the values of some variables lie in.
#[derive(Debug)]
pub(super) struct Columns {
    /// Those of shapes, numbers, noise, indexes and hex.
    pub(super) of: [Column; 5],
    pub(super) texts: TextsIn,
}

/// Where texts lie.
#[derive(Debug)]
pub(super) enum TextsIn {
    /// Columns of their lengths, and of them.
    Whole(Column, Column),
    /// They are lines again.
    Lines(&'static text::Columns),
}

/// The same when they are read, each column when it is first needed.
#[derive(Debug)]
pub(super) struct Stored {
    block: Container,
    columns: &'static Columns,
    read: [OnceCell<Frames>; 5],
    lines: OnceCell<Box<Text>>,
    texts: OnceCell<Texts>,
    /// How many texts were asked for before all were read.
    asked: Cell<usize>,
}

/// Texts one after the other, and the end of each.
#[derive(Debug)]
struct Texts {
    ends: Vec<u32>,
    bytes: Bytes,
}

impl Texts {
    #[inline]
    fn get(&self, number: usize) -> Option<&[u8]> {
        let end = *self.ends.get(number)?;
        let start = if number == 0 { 0 } else { self.ends[number - 1] };
        Some(&self.bytes[start as usize..end as usize])
    }
}

/// Texts that are read one by one.
#[derive(Debug)]
pub(super) struct SingleTexts<'a> {
    stored: &'a Stored,
    /// Those that are lines again: opened by the first, for to open them takes longer than to read one.
    lines: RefCell<Option<Lines<'a>>>,
}

impl SingleTexts<'_> {
    /// Appends a text; by itself while few are asked for.
    fn write(&self, number: usize, out: &mut Vec<u8>) -> Result<(), BlockError> {
        let Self { stored, lines } = self;
        if let (TextsIn::Lines(columns), None) = (&stored.columns.texts, stored.texts.get()) {
            let (text, mut lines) = (stored.lines(columns)?, lines.borrow_mut());
            let opening = if lines.is_none() { text.templates() / TEMPLATES_A_TEXT } else { 0 };
            stored.asked.set(stored.asked.get() + 1 + opening);
            if stored.asked.get() * FEW_VALUES < text.rows() as usize {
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

/// Each variable opens the texts for itself, with a place for every template. So many places count as one text that is asked for.
/// That bounds their memory where both variables and templates are many.
const TEMPLATES_A_TEXT: usize = 128;

/// One of the columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Store {
    Shapes,
    Numbers,
    Noise,
    Indexes,
    Hex,
}

impl Stored {
    pub(super) fn new(block: &Container, columns: &'static Columns) -> Self {
        let read = [const { OnceCell::new() }; 5];
        Self {
            block: block.clone(),
            columns,
            read,
            lines: OnceCell::new(),
            texts: OnceCell::new(),
            asked: Cell::new(0),
        }
    }

    fn frames(&self, store: Store) -> &Frames {
        self.read[store as usize].get_or_init(|| self.block.frames(self.columns.of[store as usize]))
    }

    /// So many bytes of a column from a position on: what one variable has there lies in one frame, unless it is long.
    fn part(&self, store: Store, from: u32, bytes: usize) -> Result<&[u8], BlockError> {
        self.frames(store).read(from as usize, bytes)
    }

    fn shapes(&self) -> Result<&[u8], BlockError> {
        let frames = self.frames(Store::Shapes);
        frames.read(0, frames.len())
    }

    fn lines(&self, columns: &'static text::Columns) -> Result<&Text, BlockError> {
        once(&self.lines, || Text::open(&self.block, columns).map(Box::new)).map(|lines| &**lines)
    }

    /// The texts, where they are lines again.
    pub(super) fn inner(&self) -> Result<Option<&Text>, BlockError> {
        match &self.columns.texts {
            TextsIn::Lines(columns) => self.lines(columns).map(Some),
            TextsIn::Whole(..) => Ok(None),
        }
    }

    fn single_texts(&self) -> SingleTexts<'_> {
        SingleTexts { stored: self, lines: RefCell::new(None) }
    }

    /// Reads all texts now, for one who is going to ask for them all.
    pub(super) fn read_texts(&self) -> Result<(), BlockError> {
        self.texts().map(drop)
    }

    /// All texts.
    fn texts(&self) -> Result<&Texts, BlockError> {
        once(&self.texts, || match self.columns.texts {
            TextsIn::Whole(lengths, texts) => {
                let (lengths, texts) = (self.block.column(lengths)?, self.block.column(texts)?);
                let ends = read_lengths(&lengths, Reader(&lengths).varints()).ok_or_else(malformed)?;
                if ends.last().map_or(0, |end| *end as usize) != texts.len() {
                    return Err(malformed());
                }
                Ok(Texts { ends, bytes: texts })
            }
            TextsIn::Lines(columns) => {
                let lines = self.lines(columns)?;
                let (ends, texts) = lines.read(&Picked::all(lines.rows()))?;
                Ok(Texts { ends, bytes: texts.into() })
            }
        })
    }
}

/// What a text is between two quotes.
fn kind_of(text: &[u8]) -> Kind {
    // No early end: that makes it one pass of vector instructions.
    if !text.iter().fold(false, |met, byte| met | (*byte < 0x20) | (*byte == b'"') | (*byte == b'\\')) {
        return Kind::Plain;
    }
    let (mut kind, mut bytes) = (Kind::Plain, text.iter());
    while let Some(byte) = bytes.next() {
        kind = kind.max(match byte {
            ..0x20 => return Kind::Text,
            b'\\' if matches!(bytes.clone().next(), Some(b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't')) => {
                bytes.next();
                Kind::Quoted
            }
            b'"' | b'\\' => Kind::Escaped,
            _ => Kind::Plain,
        });
    }
    kind
}

fn malformed() -> BlockError {
    BlockError::Malformed { part: "variables" }
}

/// Where the values of one variable lie: read from its shape alone.
#[derive(Clone, Debug)]
pub(super) enum Shape {
    /// A range of the column of shapes.
    Same {
        from: u32,
        to: u32,
    },
    /// Also steps.
    Numbers {
        steps: bool,
        digits: u8,
        least: u64,
        planes: Layout,
        numbers: u32,
        noise: u32,
    },
    Hex {
        digits: u8,
        hex: u32,
    },
    /// The number of the first text, and what all are between quotes.
    Texts {
        first: u32,
        kind: Kind,
    },
    Words {
        count: u32,
        planes: u8,
        indexes: u32,
        words: Box<Self>,
    },
    /// The common values and the rest, each with their number.
    Common {
        indexes: u32,
        both: Box<[(u32, Self); 2]>,
    },
}

impl Shape {
    /// Whether all values are the same.
    pub(super) fn is_same_alone(&self) -> bool {
        matches!(self, Self::Same { .. })
    }

    /// How many distinct words the values are, where they are stored as such.
    pub(super) fn distinct(&self) -> Option<usize> {
        match self {
            Self::Words { count, .. } => Some(*count as usize),
            Self::Same { .. } | Self::Numbers { .. } | Self::Hex { .. } | Self::Texts { .. } | Self::Common { .. } => {
                None
            }
        }
    }

    /// What all values are, of a word with a digit or of a quoted text.
    pub(super) fn kind(&self, stored: &Stored, quoted: bool) -> Result<Kind, BlockError> {
        let (digits, word) = if quoted { (Kind::Plain, Kind::Plain) } else { (Kind::Digits, Kind::Word) };
        Ok(match self {
            Self::Same { from, to } => {
                let value = stored.shapes()?.get(*from as usize..*to as usize).ok_or_else(malformed)?;
                match value {
                    value if quoted => kind_of(value),
                    [b'0', _, ..] if value.iter().all(u8::is_ascii_digit) => Kind::Digits,
                    value if value.iter().all(u8::is_ascii_digit) => Kind::Number,
                    _ => Kind::Word,
                }
            }
            Self::Numbers { digits: 0, .. } if !quoted => Kind::Number,
            Self::Numbers { .. } => digits,
            Self::Hex { .. } => word,
            Self::Texts { kind, .. } if quoted => *kind,
            Self::Texts { .. } => Kind::Word,
            Self::Words { words, .. } => words.kind(stored, quoted)?,
            Self::Common { both, .. } => {
                let (common, rest) = (both[0].1.kind(stored, quoted)?, both[1].1.kind(stored, quoted)?);
                match (common, rest) {
                    (common, rest) if common == rest => common,
                    (common, rest) if quoted => common.max(rest),
                    (Kind::Number | Kind::Digits, Kind::Number | Kind::Digits) => Kind::Digits,
                    _ => word,
                }
            }
        })
    }

    /// Whether some values are stored as numbers, or as hexadecimal digits where `hex`.
    fn has_digits(&self, hex: bool) -> bool {
        match self {
            Self::Numbers { .. } => !hex,
            Self::Hex { .. } => hex,
            Self::Words { words, .. } => words.has_digits(hex),
            Self::Common { both, .. } => both.iter().any(|(_, shape)| shape.has_digits(hex)),
            Self::Same { .. } | Self::Texts { .. } => false,
        }
    }
}
