//! Decodes values, reading only the required parts of the columns. Malformed input results in an error, never a panic.

use millpond_base::limits::BLOCK_INFLATED_BYTES_MAX;

use super::super::BlockError;
use super::super::column::unzigzag;
use super::super::masks::{WINDOW, all_within, ones};
use super::super::planes::Numbers;
use super::value::{Value, write_number};
use super::{Hit, Shape, SingleTexts, Store, Stored, malformed};

/// Random access to the values of one variable.
#[derive(Debug)]
pub(in super::super) enum Values<'a> {
    /// A constant and the number of values.
    Same(&'a [u8], usize),
    /// The zero-padded width (or 0), the minimum, and each value's distance from the minimum.
    Numbers(usize, u64, Numbers<'a>),
    /// The zero-padded width (or 0), and the integers decoded from their deltas.
    Steps(usize, Vec<u64>),
    Hex(usize, &'a [u8]),
    /// The number of the first string, the count, and the string reader.
    Texts(usize, usize, SingleTexts<'a>),
    /// Strings that are not decoded. Only whether each matches a search is known.
    Known(&'a [Hit]),
    /// The dictionary entries, their count, and each value's code.
    Words(Box<Self>, usize, Index<'a>),
    Common(Box<Common<'a>>),
}

/// The dictionary code of each value.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Index<'a> {
    pub(super) low: &'a [u8],
    high: Option<&'a [u8]>,
}

/// Values encoded with a partial dictionary.
#[derive(Debug)]
pub(in super::super) struct Common<'a> {
    words: Values<'a>,
    rest: Values<'a>,
    /// The dictionary size.
    count: usize,
    /// Each value's code. A code of `count` or more means that the value is in `rest`.
    indexes: &'a [u8],
    rare: Rare,
}

/// A rank/select index of the values that are not in the partial dictionary. For every 64 values, it holds a bit mask and the number of
/// such values before them.
#[derive(Debug)]
pub(super) struct Rare(Vec<(u64, usize)>);

impl Rare {
    /// Returns the number of rare values before position `at`.
    fn before(&self, at: usize) -> usize {
        let (mask, before) = self.0[at / WINDOW];
        before + (mask & ((1 << (at % WINDOW)) - 1)).count_ones() as usize
    }

    /// Returns the position of the rare value with this rank.
    pub(super) fn position(&self, rank: usize) -> usize {
        let window = self.0.partition_point(|(_, before)| *before <= rank) - 1;
        let (mask, before) = self.0[window];
        window * WINDOW + ones(mask).nth(rank - before).expect("the rank is below the number of rare values")
    }
}

impl Index<'_> {
    #[inline]
    pub(in super::super) fn get(&self, at: usize) -> usize {
        usize::from(self.low[at]) | self.high.map_or(0, |high| usize::from(high[at]) << 8)
    }

    /// Returns the codes if they are one byte each.
    pub(in super::super) fn bytes(&self) -> Option<&[u8]> {
        self.high.is_none().then_some(self.low)
    }

    fn is_below(&self, words: usize) -> bool {
        match self.high {
            None => usize::from(self.low.iter().copied().fold(0, u8::max)) < words,
            Some(high) => {
                let all = self.low.iter().zip(high).map(|(low, high)| u16::from_le_bytes([*low, *high]));
                usize::from(all.fold(0, u16::max)) < words
            }
        }
    }
}

impl Shape {
    /// Opens `count` values with this encoding, reading the columns they need.
    pub(in super::super) fn open<'a>(&self, stored: &'a Stored, count: usize) -> Result<Values<'a>, BlockError> {
        self.open_with(stored, count, None)
    }

    /// Reads and validates the codes of `count` dictionary-encoded values.
    pub(super) fn index<'a>(&self, stored: &'a Stored, count: usize) -> Result<Index<'a>, BlockError> {
        let Self::Words { count: distinct, planes, indexes, .. } = self else { return Err(malformed()) };
        let bytes = stored.part(Store::Indexes, *indexes, usize::from(*planes) * count)?;
        let (low, high) = bytes.split_at(count);
        let index = Index { low, high: (!high.is_empty()).then_some(high) };
        if index.is_below(*distinct as usize) { Ok(index) } else { Err(malformed()) }
    }

    /// Like `index`, for a partial dictionary. Also returns the index of the rare values.
    pub(super) fn index_of_common<'a>(&self, stored: &'a Stored, count: usize) -> Result<(&'a [u8], Rare), BlockError> {
        let Self::Common { indexes, both } = self else { return Err(malformed()) };
        let indexes = stored.part(Store::Indexes, *indexes, count)?;
        let (mut rare, mut others) = (Vec::with_capacity(count / WINDOW + 1), 0);
        for mask in all_within(indexes, both[0].0 as u8, u8::MAX) {
            rare.push((mask, others));
            others += mask.count_ones() as usize;
        }
        if others == both[1].0 as usize { Ok((indexes, Rare(rare))) } else { Err(malformed()) }
    }

    /// Returns the dictionary and its size, without reading the codes. A constant counts as a dictionary of one entry. Returns `None` for
    /// other encodings.
    pub(in super::super) fn words<'a>(
        &self,
        stored: &'a Stored,
        count: usize,
    ) -> Result<Option<(Values<'a>, usize)>, BlockError> {
        Ok(match self {
            Self::Same { .. } => Some((self.open(stored, count)?, 1)),
            Self::Words { count, words, .. } => Some((words.open(stored, *count as usize)?, *count as usize)),
            Self::Numbers { .. } | Self::Hex { .. } | Self::Texts { .. } | Self::Common { .. } => None,
        })
    }

    /// Like [`Shape::open`], but if `known` gives each string's search result, no strings are read.
    pub(super) fn open_with<'a>(
        &self,
        stored: &'a Stored,
        count: usize,
        known: Option<&'a [Hit]>,
    ) -> Result<Values<'a>, BlockError> {
        Ok(match self {
            Self::Same { from, to } => Values::Same(stored.part(Store::Shapes, *from, (to - from) as usize)?, count),
            Self::Numbers { steps, digits, least, planes, numbers, noise } => {
                let (packed, random) = planes.counts();
                let packed = stored.part(Store::Numbers, *numbers, packed * count)?;
                let random = stored.part(Store::Noise, *noise, random * count)?;
                let read = planes.read(packed, random, count).ok_or_else(malformed)?;
                if *steps { steps_of(*digits, *least, read) } else { Values::Numbers((*digits).into(), *least, read) }
            }
            Self::Hex { digits, hex } => {
                let bytes = usize::from(*digits).div_ceil(2) * count;
                Values::Hex((*digits).into(), stored.part(Store::Hex, *hex, bytes)?)
            }
            Self::Texts { first, .. } => {
                let first = *first as usize;
                match known {
                    Some(known) => Values::Known(known.get(first..first + count).ok_or_else(malformed)?),
                    None => Values::Texts(first, count, stored.single_texts()),
                }
            }
            Self::Words { count: distinct, words, .. } => {
                let distinct = *distinct as usize;
                let words = words.open_with(stored, distinct, known)?;
                Values::Words(Box::new(words), distinct, self.index(stored, count)?)
            }
            Self::Common { both, .. } => {
                let [common, rest] = &**both;
                let counts = (common.0 as usize, rest.0 as usize);
                let words = common.1.open_with(stored, counts.0, known)?;
                let rest = rest.1.open_with(stored, counts.1, known)?;
                let (indexes, rare) = self.index_of_common(stored, count)?;
                Values::Common(Box::new(Common { words, rest, count: counts.0, indexes, rare }))
            }
        })
    }
}

fn steps_of<'a>(digits: u8, least: u64, steps: Numbers<'a>) -> Values<'a> {
    let mut numbers = steps.all();
    let mut before = least;
    for value in &mut numbers {
        before = before.wrapping_add(unzigzag(*value).cast_unsigned());
        *value = before;
    }
    Values::Steps(digits.into(), numbers)
}

impl Values<'_> {
    /// Returns the dictionary size, which is 1 for a constant, or `None` for other encodings.
    pub(in super::super) fn words(&self) -> Option<usize> {
        match self {
            Self::Same(..) => Some(1),
            Self::Words(_, count, _) => Some(*count),
            Self::Numbers(..)
            | Self::Steps(..)
            | Self::Hex(..)
            | Self::Texts(..)
            | Self::Known(_)
            | Self::Common(_) => None,
        }
    }

    /// Returns the dictionary code of a value, or 0 if there is no dictionary.
    #[inline]
    pub(in super::super) fn word(&self, at: usize) -> usize {
        if let Self::Words(_, _, index) = self { index.get(at) } else { 0 }
    }

    /// Appends the value at position `at`.
    #[inline]
    pub(in super::super) fn write(&self, at: usize, out: &mut Vec<u8>) -> Result<(), BlockError> {
        match self {
            Self::Same(value, _) => out.extend_from_slice(value),
            Self::Numbers(digits, least, numbers) => write_number(least.wrapping_add(numbers.get(at)), *digits, out),
            Self::Steps(digits, numbers) => write_number(numbers[at], *digits, out),
            Self::Hex(digits, bytes) => write_hex(*digits, bytes, at, out),
            Self::Known(_) => unreachable!("search results cannot be decoded"),
            Self::Texts(first, _, texts) => return texts.write(first + at, out),
            Self::Words(words, _, index) => return words.write(index.get(at), out),
            Self::Common(common) => {
                let (values, at) = common.get(at);
                return values.write(at, out);
            }
        }
        Ok(())
    }

    /// Decodes all values into `out`. The bytes of long values are appended to `pool`.
    pub(in super::super) fn unpack(&self, pool: &mut Vec<u8>, out: &mut Vec<Value>) -> Result<(), BlockError> {
        match self {
            Self::Same(_, count) => out.extend(std::iter::repeat_n(self.value(0, pool)?, *count)),
            Self::Numbers(digits, least, numbers) => numbers.each(
                0..numbers.len(),
                #[inline(always)]
                |number| {
                    out.push(Value::of_number(least.wrapping_add(number), *digits, pool));
                },
            ),
            Self::Steps(digits, numbers) => {
                out.extend(numbers.iter().map(|number| Value::of_number(*number, *digits, pool)))
            }
            Self::Hex(digits, bytes) => self.unpack_written(bytes.len() / digits.div_ceil(2), pool, out)?,
            Self::Texts(_, count, _) => self.unpack_written(*count, pool, out)?,
            Self::Known(_) => unreachable!("search results cannot be decoded"),
            Self::Words(words, count, index) => {
                let mut distinct = Vec::with_capacity(*count);
                words.unpack(pool, &mut distinct)?;
                out.extend((0..index.low.len()).map(|at| distinct[index.get(at)]));
            }
            Self::Common(common) => {
                let (mut both, mut next) = (Vec::with_capacity(common.indexes.len()), common.count);
                common.words.unpack(pool, &mut both)?;
                common.rest.unpack(pool, &mut both)?;
                out.extend(common.indexes.iter().map(|index| {
                    let is_rare = usize::from(*index) >= common.count;
                    let value = both[std::hint::select_unpredictable(is_rare, next, usize::from(*index))];
                    next += usize::from(is_rare);
                    value
                }));
            }
        }
        if pool.len() <= BLOCK_INFLATED_BYTES_MAX { Ok(()) } else { Err(malformed()) }
    }

    fn unpack_written(&self, count: usize, pool: &mut Vec<u8>, out: &mut Vec<Value>) -> Result<(), BlockError> {
        (0..count).try_for_each(|at| self.value(at, pool).map(|value| out.push(value)))
    }

    fn value(&self, at: usize, pool: &mut Vec<u8>) -> Result<Value, BlockError> {
        let from = pool.len();
        self.write(at, pool)?;
        if pool.len() <= BLOCK_INFLATED_BYTES_MAX { Ok(Value::appended(pool, from)) } else { Err(malformed()) }
    }

    /// Returns the string number of a value, or `None` if it is not stored as a string.
    #[inline]
    pub(in super::super) fn text(&self, at: usize) -> Option<usize> {
        match self {
            Self::Texts(first, ..) => Some(first + at),
            Self::Words(words, _, index) => words.text(index.get(at)),
            Self::Common(common) => {
                let (values, at) = common.get(at);
                values.text(at)
            }
            Self::Same(..) | Self::Numbers(..) | Self::Steps(..) | Self::Hex(..) | Self::Known(_) => None,
        }
    }
}

impl<'a> Common<'a> {
    /// Returns the set that holds the value at `at`, and its position in that set.
    #[inline]
    fn get(&self, at: usize) -> (&Values<'a>, usize) {
        let index = usize::from(self.indexes[at]);
        if index < self.count { (&self.words, index) } else { (&self.rest, self.rare.before(at)) }
    }
}

fn write_hex(digits: usize, bytes: &[u8], at: usize, out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let each = digits.div_ceil(2);
    let from = out.len();
    out.resize(from + 2 * each, 0);
    for (two, pair) in out[from..].as_chunks_mut().0.iter_mut().zip(&bytes[at * each..(at + 1) * each]) {
        *two = [DIGITS[usize::from(pair >> 4)], DIGITS[usize::from(pair & 15)]];
    }
    out.truncate(from + digits);
}
