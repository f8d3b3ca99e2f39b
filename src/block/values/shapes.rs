//! Parses the encodings column, which gives each variable's encoding and the location of its data.

use std::ops::Range;

use super::super::BlockError;
use super::super::column::Reader;
use super::super::planes::Layout;
use super::{
    COMMON, COMMON_MAX, DIGITS_MAX, HEX, NUMBERS, SAME, STEPS, Shape, Stored, TEXT_KINDS, WORDS, WORDS_MAX, malformed,
};

/// An offset into each value column.
#[derive(Clone, Copy, Debug, Default)]
struct Taken {
    shapes: u32,
    numbers: u32,
    noise: u32,
    indexes: u32,
    hex: u32,
    texts: u32,
}

/// An index of the variables' encodings. A search needs only a few, so it stores their offsets and parses them on demand.
#[derive(Debug)]
pub(in super::super) struct Shapes {
    bytes: Vec<u8>,
    /// Each variable's column offsets and value count, followed by an entry that marks the end.
    starts: Vec<(Taken, u32)>,
}

impl Shapes {
    /// Scans the column. `counts` yields each template's number of variables and number of rows.
    pub(in super::super) fn read(
        stored: &Stored,
        counts: impl Iterator<Item = (u32, u32)> + Clone,
    ) -> Result<Self, BlockError> {
        let mut cursor = Cursor::new(stored)?;
        let variables: usize = counts.clone().map(|(variables, _)| variables as usize).sum();
        let mut starts = Vec::with_capacity(variables.min(cursor.all.len()) + 1);
        for (variables, count) in counts {
            for _ in 0..variables {
                starts.push((cursor.taken, count));
                cursor.read::<false>(count as usize).ok_or_else(malformed)?;
            }
        }
        starts.push((cursor.taken, 0));
        if cursor.is_at_end() { Ok(Self { bytes: cursor.all.to_vec(), starts }) } else { Err(malformed()) }
    }

    /// Returns a variable's encoding and value count.
    pub(in super::super) fn get(&self, variable: u32) -> Result<(Shape, usize), BlockError> {
        let (taken, count) = self.starts[variable as usize];
        Ok((Cursor { all: &self.bytes, taken }.shape(count as usize)?, count as usize))
    }

    /// Returns true if a variable is constant.
    pub(in super::super) fn is_same(&self, variable: u32) -> bool {
        self.bytes[self.starts[variable as usize].0.shapes as usize] == SAME
    }

    /// Returns the end offset of each variable's encoding.
    pub(super) fn ends(&self) -> Vec<u32> {
        self.starts[1..].iter().map(|(taken, _)| taken.shapes).collect()
    }

    /// Returns the range of string numbers that belong to a variable.
    pub(super) fn texts(&self, variable: u32) -> Range<usize> {
        let [from, to] = [variable, variable + 1].map(|at| self.starts[at as usize].0.texts as usize);
        from..to
    }
}

/// Parses encodings sequentially.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Cursor<'a> {
    all: &'a [u8],
    taken: Taken,
}

/// Advances the offset `at` by `bytes` and returns its previous value.
#[inline]
fn take(at: &mut u32, bytes: usize) -> Option<u32> {
    Some(std::mem::replace(at, at.checked_add(u32::try_from(bytes).ok()?)?))
}

impl<'a> Cursor<'a> {
    pub(in super::super) fn new(stored: &'a Stored) -> Result<Self, BlockError> {
        Ok(Self { all: stored.shapes()?, taken: Taken::default() })
    }

    /// Parses the encoding of the next variable, which has `count` values.
    pub(in super::super) fn shape(&mut self, count: usize) -> Result<Shape, BlockError> {
        self.read::<true>(count).flatten().ok_or_else(malformed)
    }

    /// Parses the next encoding, or only skips it if `KEEP` is false. Returns `None` if it is malformed.
    #[inline(always)]
    fn read<const KEEP: bool>(&mut self, count: usize) -> Option<Option<Shape>> {
        let all = self.all;
        let mut shapes = Reader(&all[self.taken.shapes as usize..]);
        match shapes.byte()? {
            WORDS => {
                let distinct = u32::try_from(shapes.varint()?)
                    .ok()
                    .filter(|distinct| *distinct as usize <= WORDS_MAX.min(count))?;
                let planes = shapes.byte().filter(|planes| matches!(planes, 1 | 2))?;
                let indexes = take(&mut self.taken.indexes, usize::from(planes).checked_mul(count)?)?;
                self.taken.shapes = (all.len() - shapes.0.len()) as u32;
                let words = self.plain(distinct as usize)?;
                Some(KEEP.then(|| Shape::Words { count: distinct, planes, indexes, words: Box::new(words) }))
            }
            COMMON => {
                let common =
                    u32::try_from(shapes.varint()?).ok().filter(|common| *common as usize <= COMMON_MAX.min(count))?;
                let rest = u32::try_from(shapes.varint()?).ok().filter(|rest| *rest as usize <= count)?;
                let indexes = take(&mut self.taken.indexes, count)?;
                self.taken.shapes = (all.len() - shapes.0.len()) as u32;
                let both = [(common, self.plain(common as usize)?), (rest, self.plain(rest as usize)?)];
                Some(KEEP.then(|| Shape::Common { indexes, both: Box::new(both) }))
            }
            _ => Some(KEEP.then_some(self.plain(count)?)),
        }
    }

    /// Parses the next encoding, which must not be a dictionary.
    #[inline(always)]
    fn plain(&mut self, count: usize) -> Option<Shape> {
        let all = self.all;
        let mut shapes = Reader(&all[self.taken.shapes as usize..]);
        let shape = match shapes.byte()? {
            SAME => {
                let len = usize::try_from(shapes.varint()?).ok()?;
                let from = all.len() - shapes.0.len();
                shapes.take(len)?;
                Shape::Same { from: u32::try_from(from).ok()?, to: u32::try_from(from + len).ok()? }
            }
            kind @ (NUMBERS | STEPS) => {
                let digits = shapes.byte().filter(|digits| usize::from(*digits) <= DIGITS_MAX)?;
                let (least, planes) = (shapes.varint()?, Layout::new(shapes.byte()?, shapes.byte()?)?);
                // Deltas are decoded into memory, so reject zero planes. Such a variable would have been stored as a constant.
                if kind == STEPS && planes.bytes == 0 {
                    return None;
                }
                let (packed, random) = planes.counts();
                let numbers = take(&mut self.taken.numbers, packed.checked_mul(count)?)?;
                let noise = take(&mut self.taken.noise, random.checked_mul(count)?)?;
                Shape::Numbers { steps: kind == STEPS, digits, least, planes, numbers, noise }
            }
            HEX => {
                let digits = shapes.byte().filter(|digits| *digits > 0)?;
                let hex = take(&mut self.taken.hex, usize::from(digits).div_ceil(2).checked_mul(count)?)?;
                Shape::Hex { digits, hex }
            }
            shape => {
                let (_, kind) = TEXT_KINDS.iter().find(|(of, _)| *of == shape)?;
                Shape::Texts { first: take(&mut self.taken.texts, count)?, kind: *kind }
            }
        };
        self.taken.shapes = (all.len() - shapes.0.len()) as u32;
        Some(shape)
    }

    /// Returns true if all encodings have been read. Trailing data in other columns is ignored.
    pub(in super::super) fn is_at_end(&self) -> bool {
        self.taken.shapes as usize == self.all.len()
    }
}
