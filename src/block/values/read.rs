//! Decodes values, reading only the required parts of the columns. Malformed input results in an error, never a panic.

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;

use super::super::BlockError;
use super::super::column::unzigzag;
use super::super::masks::{WINDOW, all_within, ones};
use super::super::planes::{BytePlaneIntegers, BytePlaneLayout};
use super::decimal::DecimalFormat;
use super::value::{PackedValue, write_number};
use super::{LazyStrings, MatchVerdict, ValueColumnKind, ValueEncoding, ValuesReader, malformed};

/// Random access to the values of one template variable or metadata field, in their stored encoding.
#[derive(Debug)]
pub(in super::super) enum VariableValues<'a> {
    /// A constant and the number of values.
    Constant(&'a [u8], usize),
    /// Integers: their zero-padded width (or 0), their minimum, and each one's distance from the minimum.
    Numbers(usize, u64, BytePlaneIntegers<'a>),
    /// Delta-encoded integers: their zero-padded width (or 0) and their decoded values.
    Deltas(usize, Vec<u64>),
    /// Decimals: their format, their scaled minimum, and each one's distance from the minimum.
    Decimals(DecimalFormat, i64, BytePlaneIntegers<'a>),
    Hex(usize, &'a [u8]),
    /// Strings: the index of the first among the block's strings, their count, and a reader for them.
    Texts(usize, usize, LazyStrings<'a>),
    /// Strings that are not decoded. Only whether each matches a search is known.
    SearchResults(&'a [MatchVerdict]),
    /// Dictionary-encoded values: the entries, the number of entries, and each value's index into them.
    Dictionary(Box<Self>, usize, DictionaryCodes<'a>),
    PartialDictionary(Box<PartialDictionary<'a>>),
}

/// The dictionary index of each value in a column, stored as separate low and high bytes.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct DictionaryCodes<'a> {
    pub(super) low: &'a [u8],
    high: Option<&'a [u8]>,
}

/// A column of values in which the common ones are dictionary-encoded and the rest are stored directly.
#[derive(Debug)]
pub(in super::super) struct PartialDictionary<'a> {
    pub(super) entries: VariableValues<'a>,
    pub(super) rest: VariableValues<'a>,
    /// The number of dictionary entries.
    pub(super) count: usize,
    /// Each value's dictionary index. An index of `count` or more means that the value is in `rest`.
    pub(super) indexes: &'a [u8],
    pub(super) rare: RareValueIndex,
}

/// Locates the values of a column that are too rare to be in its dictionary. For every 64 values, it holds a bit mask of the rare ones and
/// the number of rare values before them.
#[derive(Debug)]
pub(super) struct RareValueIndex(Vec<(u64, usize)>);

impl RareValueIndex {
    /// Returns how many values before position `at` are not in the dictionary.
    #[inline]
    pub(super) fn before(&self, at: usize) -> usize {
        let (mask, before) = self.0[at / WINDOW];
        before + (mask & ((1 << (at % WINDOW)) - 1)).count_ones() as usize
    }

    /// Returns how many values are not in the dictionary.
    pub(super) fn total(&self) -> usize {
        self.0.last().map_or(0, |(mask, before)| before + mask.count_ones() as usize)
    }

    /// Returns the position in the column of the `rank`th value that is not in the dictionary.
    pub(super) fn position(&self, rank: usize) -> usize {
        let window = self.0.partition_point(|(_, before)| *before <= rank) - 1;
        let (mask, before) = self.0[window];
        window * WINDOW + ones(mask).nth(rank - before).expect("the rank is below the number of rare values")
    }
}

impl DictionaryCodes<'_> {
    #[inline]
    pub(in super::super) fn get(&self, at: usize) -> usize {
        usize::from(self.low[at]) | self.high.map_or(0, |high| usize::from(high[at]) << 8)
    }

    /// Returns the dictionary indexes as a slice, if they are one byte each.
    pub(in super::super) fn bytes(&self) -> Option<&[u8]> {
        self.high.is_none().then_some(self.low)
    }

    fn is_below(&self, dictionary: usize) -> bool {
        match self.high {
            None => usize::from(self.low.iter().copied().fold(0, u8::max)) < dictionary,
            Some(high) => {
                let all = self.low.iter().zip(high).map(|(low, high)| u16::from_le_bytes([*low, *high]));
                usize::from(all.fold(0, u16::max)) < dictionary
            }
        }
    }
}

impl ValueEncoding {
    /// Opens `count` values with this encoding, reading the columns they need.
    pub(in super::super) fn open<'a>(
        &self,
        stored: &'a ValuesReader,
        count: usize,
    ) -> Result<VariableValues<'a>, BlockError> {
        self.open_with(stored, count, None)
    }

    /// Reads and validates the dictionary indexes of `count` dictionary-encoded values.
    pub(in super::super) fn codes<'a>(
        &self,
        stored: &'a ValuesReader,
        count: usize,
    ) -> Result<DictionaryCodes<'a>, BlockError> {
        let Self::Dictionary { count: distinct, planes, indexes, .. } = self else { return Err(malformed()) };
        let bytes = stored.part(ValueColumnKind::Indexes, *indexes, usize::from(*planes) * count)?;
        let (low, high) = bytes.split_at(count);
        let index = DictionaryCodes { low, high: (!high.is_empty()).then_some(high) };
        if index.is_below(*distinct as usize) { Ok(index) } else { Err(malformed()) }
    }

    /// Reads and validates the dictionary indexes of `count` values of which only the common ones are in the dictionary. Also returns a
    /// structure that locates the other values.
    pub(super) fn partial_codes<'a>(
        &self,
        stored: &'a ValuesReader,
        count: usize,
    ) -> Result<(&'a [u8], RareValueIndex), BlockError> {
        let Self::PartialDictionary { indexes, both } = self else { return Err(malformed()) };
        let indexes = stored.part(ValueColumnKind::Indexes, *indexes, count)?;
        let (mut rare, mut others) = (Vec::with_capacity(count / WINDOW + 1), 0);
        for mask in all_within(indexes, both[0].0 as u8, u8::MAX) {
            rare.push((mask, others));
            others += mask.count_ones() as usize;
        }
        if others == both[1].0 as usize { Ok((indexes, RareValueIndex(rare))) } else { Err(malformed()) }
    }

    /// Returns the dictionary entries and their count, without reading the per-row indexes. A constant counts as a dictionary of one entry.
    /// Returns `None` for other encodings.
    pub(in super::super) fn dictionary<'a>(
        &self,
        stored: &'a ValuesReader,
        count: usize,
    ) -> Result<Option<(VariableValues<'a>, usize)>, BlockError> {
        Ok(match self {
            Self::Constant { .. } => Some((self.open(stored, count)?, 1)),
            Self::Dictionary { count, dictionary, .. } => {
                Some((dictionary.open(stored, *count as usize)?, *count as usize))
            }
            Self::Numbers { .. }
            | Self::Decimals { .. }
            | Self::Hex { .. }
            | Self::StoredStrings { .. }
            | Self::PartialDictionary { .. } => None,
        })
    }

    /// Opens `count` values with this encoding. If `known` holds a search result for each stored string, string values yield those results
    /// instead of being read.
    pub(super) fn open_with<'a>(
        &self,
        stored: &'a ValuesReader,
        count: usize,
        known: Option<&'a [MatchVerdict]>,
    ) -> Result<VariableValues<'a>, BlockError> {
        Ok(match self {
            Self::Constant { from, to } => {
                VariableValues::Constant(stored.part(ValueColumnKind::Encodings, *from, (to - from) as usize)?, count)
            }
            Self::Numbers { delta, digits, min, planes, numbers, incompressible } => {
                let read = stored.integers(*planes, *numbers, *incompressible, count)?;
                if *delta {
                    decode_deltas(*digits, *min, read)
                } else {
                    VariableValues::Numbers((*digits).into(), *min, read)
                }
            }
            Self::Decimals { format, min, planes, numbers, incompressible } => {
                VariableValues::Decimals(*format, *min, stored.integers(*planes, *numbers, *incompressible, count)?)
            }
            Self::Hex { digits, hex } => {
                let bytes = usize::from(*digits).div_ceil(2) * count;
                VariableValues::Hex((*digits).into(), stored.part(ValueColumnKind::Hex, *hex, bytes)?)
            }
            Self::StoredStrings { first, .. } => {
                let first = *first as usize;
                match known {
                    Some(known) => {
                        VariableValues::SearchResults(known.get(first..first + count).ok_or_else(malformed)?)
                    }
                    None => VariableValues::Texts(first, count, stored.single_texts()),
                }
            }
            Self::Dictionary { count: distinct, dictionary, .. } => {
                let distinct = *distinct as usize;
                let dictionary = dictionary.open_with(stored, distinct, known)?;
                VariableValues::Dictionary(Box::new(dictionary), distinct, self.codes(stored, count)?)
            }
            Self::PartialDictionary { both, .. } => {
                let [common, rest] = &**both;
                let counts = (common.0 as usize, rest.0 as usize);
                let dictionary = common.1.open_with(stored, counts.0, known)?;
                let rest = rest.1.open_with(stored, counts.1, known)?;
                let (indexes, rare) = self.partial_codes(stored, count)?;
                VariableValues::PartialDictionary(Box::new(PartialDictionary {
                    entries: dictionary,
                    rest,
                    count: counts.0,
                    indexes,
                    rare,
                }))
            }
        })
    }
}

impl ValuesReader {
    /// Opens `count` integers whose byte planes start at the given offsets of the numbers column and the incompressible column.
    fn integers(
        &self,
        planes: BytePlaneLayout,
        numbers: u32,
        incompressible: u32,
        count: usize,
    ) -> Result<BytePlaneIntegers<'_>, BlockError> {
        let (packed, random) = planes.counts();
        let packed = self.part(ValueColumnKind::Numbers, numbers, packed * count)?;
        let random = self.part(ValueColumnKind::Incompressible, incompressible, random * count)?;
        planes.read(packed, random, count).ok_or_else(malformed)
    }
}

fn decode_deltas<'a>(digits: u8, least: u64, steps: BytePlaneIntegers<'a>) -> VariableValues<'a> {
    let mut numbers = steps.all();
    let mut before = least;
    for value in &mut numbers {
        before = before.wrapping_add(unzigzag(*value).cast_unsigned());
        *value = before;
    }
    VariableValues::Deltas(digits.into(), numbers)
}

impl VariableValues<'_> {
    /// Appends the value at position `at`.
    #[inline]
    pub(in super::super) fn write(&self, at: usize, out: &mut Vec<u8>) -> Result<(), BlockError> {
        match self {
            Self::Constant(value, _) => out.extend_from_slice(value),
            Self::Numbers(digits, least, numbers) => write_number(least.wrapping_add(numbers.get(at)), *digits, out),
            Self::Deltas(digits, numbers) => write_number(numbers[at], *digits, out),
            Self::Decimals(format, least, numbers) => format.write(least.wrapping_add_unsigned(numbers.get(at)), out),
            Self::Hex(digits, bytes) => write_hex(*digits, bytes, at, out),
            Self::SearchResults(_) => unreachable!("search results cannot be decoded"),
            Self::Texts(first, _, texts) => return texts.write(first + at, out),
            Self::Dictionary(dictionary, _, index) => return dictionary.write(index.get(at), out),
            Self::PartialDictionary(common) => {
                let (values, at) = common.get(at);
                return values.write(at, out);
            }
        }
        Ok(())
    }

    /// Decodes all values into `out`. The bytes of long values are appended to `pool`.
    pub(in super::super) fn decode_all(
        &self,
        pool: &mut Vec<u8>,
        out: &mut Vec<PackedValue>,
    ) -> Result<(), BlockError> {
        match self {
            Self::Constant(_, count) => out.extend(std::iter::repeat_n(self.value(0, pool)?, *count)),
            Self::Numbers(digits, least, numbers) => match numbers.bytes().filter(|all| all.len() > 2 * 256) {
                Some(bytes) => {
                    let texts: [_; 256] = std::array::from_fn(|byte| {
                        PackedValue::of_number(least.wrapping_add(byte as u64), *digits, pool)
                    });
                    out.extend(bytes.iter().map(|byte| texts[usize::from(*byte)]));
                }
                None => numbers.each(
                    0..numbers.len(),
                    #[inline(always)]
                    |number| {
                        out.push(PackedValue::of_number(least.wrapping_add(number), *digits, pool));
                    },
                ),
            },
            Self::Deltas(digits, numbers) => {
                out.extend(numbers.iter().map(|number| PackedValue::of_number(*number, *digits, pool)))
            }
            Self::Decimals(.., numbers) => self.decode_each(numbers.len(), pool, out)?,
            Self::Hex(digits, bytes) => self.decode_each(bytes.len() / digits.div_ceil(2), pool, out)?,
            Self::Texts(first, count, texts) => match texts.stored.decoded_texts()? {
                Some(all) => {
                    let ends = all.ends.get(*first..first + count).ok_or_else(malformed)?;
                    let mut start = first.checked_sub(1).map_or(0, |before| all.ends[before]);
                    out.extend(ends.iter().map(|end| {
                        let start = std::mem::replace(&mut start, *end);
                        PackedValue::of_text(&all.bytes[start as usize..], (end - start) as usize, pool)
                    }));
                }
                None => self.decode_each(*count, pool, out)?,
            },
            Self::SearchResults(_) => unreachable!("search results cannot be decoded"),
            Self::Dictionary(dictionary, count, index) => {
                let mut distinct = Vec::with_capacity(*count);
                dictionary.decode_all(pool, &mut distinct)?;
                out.extend((0..index.low.len()).map(|at| distinct[index.get(at)]));
            }
            Self::PartialDictionary(common) => {
                let (mut both, mut next) = (Vec::with_capacity(common.indexes.len()), common.count);
                common.entries.decode_all(pool, &mut both)?;
                common.rest.decode_all(pool, &mut both)?;
                out.extend(common.indexes.iter().map(|index| {
                    let is_rare = usize::from(*index) >= common.count;
                    let value = both[std::hint::select_unpredictable(is_rare, next, usize::from(*index))];
                    next += usize::from(is_rare);
                    value
                }));
            }
        }
        if pool.len() <= BLOCK_DECOMPRESSED_BYTES_MAX { Ok(()) } else { Err(malformed()) }
    }

    fn decode_each(&self, count: usize, pool: &mut Vec<u8>, out: &mut Vec<PackedValue>) -> Result<(), BlockError> {
        (0..count).try_for_each(|at| self.value(at, pool).map(|value| out.push(value)))
    }

    fn value(&self, at: usize, pool: &mut Vec<u8>) -> Result<PackedValue, BlockError> {
        let from = pool.len();
        self.write(at, pool)?;
        if pool.len() <= BLOCK_DECOMPRESSED_BYTES_MAX {
            Ok(PackedValue::appended(pool, from))
        } else {
            Err(malformed())
        }
    }

    /// Returns the index among the block's stored strings of the value at position `at`, or `None` if it is not stored as a string.
    #[inline]
    pub(in super::super) fn text(&self, at: usize) -> Option<usize> {
        match self {
            Self::Texts(first, ..) => Some(first + at),
            Self::Dictionary(dictionary, _, index) => dictionary.text(index.get(at)),
            Self::PartialDictionary(common) => {
                let (values, at) = common.get(at);
                values.text(at)
            }
            Self::Constant(..)
            | Self::Numbers(..)
            | Self::Deltas(..)
            | Self::Decimals(..)
            | Self::Hex(..)
            | Self::SearchResults(_) => None,
        }
    }
}

impl<'a> PartialDictionary<'a> {
    /// Returns where the value at position `at` is stored: the dictionary entries or the rare values, and its position among them.
    #[inline]
    fn get(&self, at: usize) -> (&VariableValues<'a>, usize) {
        let index = usize::from(self.indexes[at]);
        if index < self.count { (&self.entries, index) } else { (&self.rest, self.rare.before(at)) }
    }
}

#[inline]
pub(super) fn write_hex(digits: usize, bytes: &[u8], at: usize, out: &mut Vec<u8>) {
    let (each, end) = (digits.div_ceil(2), out.len() + digits);
    // Arithmetic on a fixed number of bytes is vectorized, unlike a table lookup.
    let spell = |byte: u8| {
        let nibbles = u16::from(byte >> 4) | u16::from(byte & 15) << 8;
        let are_letters = ((nibbles + 0x0606) >> 4) & 0x0101;
        (nibbles + u16::from_le_bytes(*b"00") + are_letters * u16::from(b'a' - b'9' - 1)).to_le_bytes()
    };
    let (eights, rest) = bytes[at * each..(at + 1) * each].as_chunks::<8>();
    eights.iter().for_each(|eight| out.extend_from_slice(eight.map(spell).as_flattened()));
    rest.iter().for_each(|byte| out.extend_from_slice(&spell(*byte)));
    out.truncate(end);
}
