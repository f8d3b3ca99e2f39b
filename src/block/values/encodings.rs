//! Parses the encodings column, which gives each variable's encoding and the location of its data.

use std::ops::Range;

use super::super::BlockError;
use super::super::column::ColumnByteCursor;
use super::super::planes::BytePlaneLayout;
use super::{
    CONSTANT, DECIMALS, DELTAS, DICTIONARY, DICTIONARY_LEN_MAX, DIGITS_MAX, DecimalFormat, HEX, NUMBERS,
    PARTIAL_DICTIONARY, PARTIAL_DICTIONARY_LEN_MAX, STRING_TAGS, ValueEncoding, ValuesReader, malformed,
};

/// The positions in a block's value columns at which one variable's data starts.
#[derive(Clone, Copy, Debug, Default)]
struct VariableDataOffsets {
    encodings: u32,
    numbers: u32,
    incompressible: u32,
    indexes: u32,
    hex: u32,
    texts: u32,
}

/// Locates the encoding descriptor of each template variable in a block. A search needs only a few, so they are parsed on demand.
#[derive(Debug)]
pub(in super::super) struct EncodingIndex {
    bytes: Vec<u8>,
    /// Each variable's column offsets and value count, followed by an entry that marks the end.
    starts: Vec<(VariableDataOffsets, u32)>,
}

impl EncodingIndex {
    /// Builds the index by scanning the encodings column. `counts` yields each template's number of variables and number of rows.
    pub(in super::super) fn read(
        stored: &ValuesReader,
        counts: impl Iterator<Item = (u32, u32)> + Clone,
    ) -> Result<Self, BlockError> {
        let mut cursor = EncodingCursor::new(stored)?;
        let variables: usize = counts.clone().map(|(variables, _)| variables as usize).sum();
        let mut starts = Vec::with_capacity(variables.min(cursor.all.len()) + 1);
        for (variables, count) in counts {
            for _ in 0..variables {
                starts.push((cursor.offsets, count));
                cursor.read::<false>(count as usize).ok_or_else(malformed)?;
            }
        }
        starts.push((cursor.offsets, 0));
        if cursor.is_at_end() { Ok(Self { bytes: cursor.all.to_vec(), starts }) } else { Err(malformed()) }
    }

    /// Returns a variable's encoding and value count.
    pub(in super::super) fn get(&self, variable: u32) -> Result<(ValueEncoding, usize), BlockError> {
        let (offsets, count) = self.starts[variable as usize];
        Ok((
            EncodingCursor { all: &self.bytes, offsets, has_decimals: false }.next_encoding(count as usize)?,
            count as usize,
        ))
    }

    /// Returns true if a template variable has the same value in every line.
    pub(in super::super) fn is_constant(&self, variable: u32) -> bool {
        self.bytes[self.starts[variable as usize].0.encodings as usize] == CONSTANT
    }

    /// Returns the offset in the encodings column at which each variable's descriptor ends.
    pub(super) fn ends(&self) -> Vec<u32> {
        self.starts[1..].iter().map(|(taken, _)| taken.encodings).collect()
    }

    /// Returns the range of indexes, among the block's stored strings, that hold a variable's values.
    pub(super) fn texts(&self, variable: u32) -> Range<usize> {
        let [from, to] = [variable, variable + 1].map(|at| self.starts[at as usize].0.texts as usize);
        from..to
    }
}

/// Parses the encoding descriptors of consecutive variables, tracking where each one's data starts.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct EncodingCursor<'a> {
    all: &'a [u8],
    offsets: VariableDataOffsets,
    has_decimals: bool,
}

/// Advances the offset `at` by `bytes` and returns its previous value.
#[inline]
fn take(at: &mut u32, bytes: usize) -> Option<u32> {
    Some(std::mem::replace(at, at.checked_add(u32::try_from(bytes).ok()?)?))
}

impl<'a> EncodingCursor<'a> {
    pub(in super::super) fn new(stored: &'a ValuesReader) -> Result<Self, BlockError> {
        Ok(Self {
            all: stored.encodings()?,
            offsets: VariableDataOffsets::default(),
            has_decimals: stored.columns.has_decimals,
        })
    }

    /// Parses the encoding of the next variable, which has `count` values.
    pub(in super::super) fn next_encoding(&mut self, count: usize) -> Result<ValueEncoding, BlockError> {
        self.read::<true>(count).flatten().ok_or_else(malformed)
    }

    /// Parses the next encoding, or only skips it if `KEEP` is false. Returns `None` if it is malformed.
    #[inline(always)]
    fn read<const KEEP: bool>(&mut self, count: usize) -> Option<Option<ValueEncoding>> {
        let all = self.all;
        let mut shapes = ColumnByteCursor(&all[self.offsets.encodings as usize..]);
        match shapes.byte()? {
            DICTIONARY => {
                let distinct = u32::try_from(shapes.varint()?)
                    .ok()
                    .filter(|distinct| *distinct as usize <= DICTIONARY_LEN_MAX.min(count))?;
                let planes = shapes.byte().filter(|planes| matches!(planes, 1 | 2))?;
                let indexes = take(&mut self.offsets.indexes, usize::from(planes).checked_mul(count)?)?;
                self.offsets.encodings = (all.len() - shapes.0.len()) as u32;
                let dictionary = self.plain(distinct as usize)?;
                Some(KEEP.then(|| ValueEncoding::Dictionary {
                    count: distinct,
                    planes,
                    indexes,
                    dictionary: Box::new(dictionary),
                }))
            }
            PARTIAL_DICTIONARY => {
                let common = u32::try_from(shapes.varint()?)
                    .ok()
                    .filter(|common| *common as usize <= PARTIAL_DICTIONARY_LEN_MAX.min(count))?;
                let rest = u32::try_from(shapes.varint()?).ok().filter(|rest| *rest as usize <= count)?;
                let indexes = take(&mut self.offsets.indexes, count)?;
                self.offsets.encodings = (all.len() - shapes.0.len()) as u32;
                let both = [(common, self.plain(common as usize)?), (rest, self.plain(rest as usize)?)];
                Some(KEEP.then(|| ValueEncoding::PartialDictionary { indexes, both: Box::new(both) }))
            }
            _ => Some(KEEP.then_some(self.plain(count)?)),
        }
    }

    /// Parses the next encoding, which must not be a dictionary.
    #[inline(always)]
    fn plain(&mut self, count: usize) -> Option<ValueEncoding> {
        let all = self.all;
        let mut shapes = ColumnByteCursor(&all[self.offsets.encodings as usize..]);
        let shape = match shapes.byte()? {
            CONSTANT => {
                let len = usize::try_from(shapes.varint()?).ok()?;
                let from = all.len() - shapes.0.len();
                shapes.take(len)?;
                ValueEncoding::Constant { from: u32::try_from(from).ok()?, to: u32::try_from(from + len).ok()? }
            }
            kind @ (NUMBERS | DELTAS) => {
                let digits = shapes.byte().filter(|digits| usize::from(*digits) <= DIGITS_MAX)?;
                let (min, planes) = (shapes.varint()?, BytePlaneLayout::new(shapes.byte()?, shapes.byte()?)?);
                // Reject deltas that are zero bytes wide, because they would expand in memory from no input. Such a variable would have
                // been stored as a constant.
                if kind == DELTAS && planes.bytes == 0 {
                    return None;
                }
                let (numbers, incompressible) = self.take_planes(planes, count)?;
                ValueEncoding::Numbers { delta: kind == DELTAS, digits, min, planes, numbers, incompressible }
            }
            DECIMALS if self.has_decimals => {
                let format = DecimalFormat::new(shapes.byte()?, shapes.byte()?)?;
                let (min, planes) = (shapes.signed()?, BytePlaneLayout::new(shapes.byte()?, shapes.byte()?)?);
                let (numbers, incompressible) = self.take_planes(planes, count)?;
                ValueEncoding::Decimals { format, min, planes, numbers, incompressible }
            }
            HEX => {
                let digits = shapes.byte().filter(|digits| *digits > 0)?;
                let hex = take(&mut self.offsets.hex, usize::from(digits).div_ceil(2).checked_mul(count)?)?;
                ValueEncoding::Hex { digits, hex }
            }
            shape => {
                let (_, kind) = STRING_TAGS.iter().find(|(of, _)| *of == shape)?;
                ValueEncoding::StoredStrings { first: take(&mut self.offsets.texts, count)?, char_class: *kind }
            }
        };
        self.offsets.encodings = (all.len() - shapes.0.len()) as u32;
        Some(shape)
    }

    /// Skips the byte planes of `count` integers. Returns their offsets in the numbers column and in the incompressible column.
    #[inline(always)]
    fn take_planes(&mut self, planes: BytePlaneLayout, count: usize) -> Option<(u32, u32)> {
        let (packed, random) = planes.counts();
        let numbers = take(&mut self.offsets.numbers, packed.checked_mul(count)?)?;
        Some((numbers, take(&mut self.offsets.incompressible, random.checked_mul(count)?)?))
    }

    /// Returns true if all encodings have been read. Trailing data in other columns is ignored.
    pub(in super::super) fn is_at_end(&self) -> bool {
        self.offsets.encodings as usize == self.all.len()
    }
}
