//! Applies a function to the values of a column in their stored form: once per dictionary entry, and to numbers without formatting them.

use std::ops::Range;

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;

use super::super::BlockError;
use super::super::text::LineDecoder;
use super::decimal::EXACT_FLOAT_MAX;
use super::read::{PartialDictionary, VariableValues, write_hex};
use super::write::pack_hex;
use super::{FEW_VALUES, StringStorage, ValuesReader, malformed};

/// The most values that are searched for in a column, one after the other. With more, decoding the column is faster.
const SEARCHED_VALUES_MAX: usize = 8;
/// From this many strings of a column on, all strings of their templates are decoded at once.
const BULK_STRINGS_MIN: usize = 256;
/// A column's strings are searched together with all others of the block only if they are at least one in this many.
const SEARCHED_STRINGS_SHARE: usize = 16;

/// Writes the values at some positions to an empty buffer, and lists their ends there.
type TextWriter<'w> = &'w mut dyn FnMut(Range<usize>, &mut Vec<u8>, &mut Vec<usize>) -> Result<(), BlockError>;

/// A function of a value. It may be called with values of rows that were not requested, and once for many rows.
pub trait ValueMapper {
    type Output: Copy;

    fn text(&mut self, value: &str) -> Self::Output;

    /// Maps the consecutive values in `text` that end at `ends`.
    #[inline]
    fn texts(&mut self, text: &str, ends: &[usize], out: &mut Vec<Self::Output>) {
        let mut start = 0;
        out.extend(ends.iter().map(|end| self.text(&text[std::mem::replace(&mut start, *end)..*end])));
    }

    /// Maps a value that is stored as a number. `value` is what parsing its text gives. Returns `None` to get the text instead.
    #[inline]
    fn number(&mut self, value: f64) -> Option<Self::Output> {
        let _ = value;
        None
    }

    /// Like [`Self::number`], for a whole column.
    #[inline]
    fn numbers(&mut self, values: Vec<f64>) -> Option<Vec<Self::Output>> {
        let (zero, mut are_numbers) = (self.number(0.0)?, true);
        let mut results = vec![zero; values.len()];
        for (out, value) in results.iter_mut().zip(values) {
            let result = self.number(value);
            are_numbers &= result.is_some();
            *out = result.unwrap_or(zero);
        }
        are_numbers.then_some(results)
    }

    /// If all but a few values have the same result, returns those few and that result. They are then searched for without decoding the
    /// others.
    fn exceptions(&self) -> Option<(&[String], Self::Output)> {
        None
    }
}

fn searched_exceptions<M: ValueMapper>(mapper: &M) -> Option<(&[String], M::Output)> {
    mapper.exceptions().filter(|(wanted, _)| wanted.len() <= SEARCHED_VALUES_MAX)
}

struct IsOneOf<'a>(&'a [String]);

impl ValueMapper for IsOneOf<'_> {
    type Output = bool;

    fn text(&mut self, value: &str) -> bool {
        self.0.iter().any(|wanted| wanted == value)
    }
}

/// Maps the values of several columns that one [`ValuesReader`] holds.
pub(in super::super) struct ColumnMapper<'a> {
    stored: &'a ValuesReader,
    /// The decoder for templated strings. It decodes only the templates that are requested.
    strings: Option<LineDecoder<'a>>,
    /// Whether most strings of the current column are requested.
    are_many: bool,
    has_tried_raw: bool,
    text: Vec<u8>,
    /// The bytes decoded so far. Each row is decoded at most once, so a valid block cannot exceed the block size limit.
    decoded: usize,
}

impl<'a> ColumnMapper<'a> {
    pub(in super::super) fn new(stored: &'a ValuesReader) -> Self {
        Self { stored, strings: None, are_many: false, has_tried_raw: false, text: Vec::new(), decoded: 0 }
    }

    /// Appends the result for the value at each of `ranks` to `out`. If there are as many ranks as values, they must be in order.
    pub(in super::super) fn map<M: ValueMapper>(
        &mut self,
        values: &VariableValues<'_>,
        ranks: &[u32],
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        match values {
            _ if ranks.is_empty() => {}
            VariableValues::Constant(..) => {
                out.extend(std::iter::repeat_n(self.map_text(values, 0, mapper)?, ranks.len()));
            }
            VariableValues::Dictionary(entries, count, codes) if *count <= ranks.len() => {
                let results = self.map_all(entries, *count, mapper)?;
                match codes.bytes().filter(|all| all.len() == ranks.len()) {
                    Some(all) => out.extend(all.iter().map(|code| results[usize::from(*code)])),
                    None => out.extend(ranks.iter().map(|rank| results[codes.get(*rank as usize)])),
                }
            }
            VariableValues::Dictionary(entries, _, codes) => {
                let codes: Vec<u32> = ranks.iter().map(|rank| codes.get(*rank as usize) as u32).collect();
                self.map(entries, &codes, mapper, out)?;
            }
            VariableValues::PartialDictionary(both) => self.map_partial(both, ranks, mapper, out)?,
            VariableValues::Texts(first, count @ ..BULK_STRINGS_MIN, _)
                if self.map_raw(*first..first + count, ranks, mapper, out)? => {}
            _ if self.map_exceptions(values, ranks, mapper, out)? => {}
            _ if Self::map_all_numbers(values, ranks.len(), mapper, out) => {}
            VariableValues::Numbers(_, least, numbers) => {
                let number = |at| Some(least.wrapping_add(numbers.get(at)) as f64);
                self.map_numbers(values, ranks, number, mapper, out)?;
            }
            VariableValues::Deltas(_, numbers) => {
                self.map_numbers(values, ranks, |at| Some(numbers[at] as f64), mapper, out)?;
            }
            VariableValues::Decimals(format, least, numbers) => {
                let to_float = format.to_float();
                self.map_numbers(
                    values,
                    ranks,
                    |at| to_float(least.wrapping_add_unsigned(numbers.get(at))),
                    mapper,
                    out,
                )?;
            }
            VariableValues::Texts(first, count, _)
                if ranks.len() == *count
                    && *count >= BULK_STRINGS_MIN
                    && self.stored.templated_strings()?.is_some() =>
            {
                let strings = self.stored.templated_strings()?;
                let strings = strings.filter(|all| first + count <= all.rows() as usize).ok_or_else(malformed)?;
                let mut decoder = self.strings.take().map_or_else(|| strings.lines(), Ok)?;
                self.map_texts(
                    *first..first + count,
                    &mut |rows, text, ends| decoder.write_all(rows, text, ends),
                    mapper,
                    out,
                )?;
                self.strings = Some(decoder);
            }
            VariableValues::Texts(_, count, _) => {
                self.are_many = ranks.len() * FEW_VALUES >= *count && *count >= BULK_STRINGS_MIN;
                self.map_numbers(values, ranks, |_| None, mapper, out)?;
                self.are_many = false;
            }
            VariableValues::Hex(digits, bytes) => {
                let write: TextWriter<'_> = &mut |positions, text, ends| {
                    ends.extend((1..positions.len() + 1).map(|values| values * digits));
                    ranks[positions].iter().for_each(|rank| write_hex(*digits, bytes, *rank as usize, text));
                    Ok(())
                };
                self.map_texts(0..ranks.len(), write, mapper, out)?;
            }
            VariableValues::SearchResults(_) => unreachable!("search results cannot be decoded"),
        }
        Ok(())
    }

    /// Maps some strings, unless any has a template. Finding that out scans all strings of the block, so it is tried only once.
    fn map_raw<M: ValueMapper>(
        &mut self,
        all: Range<usize>,
        ranks: &[u32],
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<bool, BlockError> {
        let is_first = !std::mem::replace(&mut self.has_tried_raw, true);
        let Some(strings) = self.stored.templated_strings()?.filter(|_| is_first) else { return Ok(false) };
        let Some(first) = strings.raw_rank(all)? else { return Ok(false) };
        for rank in ranks {
            self.text.extend_from_slice(strings.raw_line(first + *rank as usize)?);
            out.push(self.map_appended(mapper)?);
        }
        Ok(true)
    }

    /// Maps values as text, in groups that fit in the CPU cache. One check of a group's UTF-8 is much faster than one for each value.
    fn map_texts<M: ValueMapper>(
        &mut self,
        all: Range<usize>,
        write: TextWriter<'_>,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        let mut ends = Vec::new();
        for start in all.clone().step_by(BULK_STRINGS_MIN) {
            write(start..all.end.min(start + BULK_STRINGS_MIN), &mut self.text, &mut ends)?;
            let text = self.appended()?;
            if !ends.iter().all(|end| text.is_char_boundary(*end)) {
                return Err(malformed());
            }
            mapper.texts(text, &ends, out);
            self.text.clear();
            ends.clear();
        }
        Ok(())
    }

    pub(in super::super) fn map_all<M: ValueMapper>(
        &mut self,
        values: &VariableValues<'_>,
        count: usize,
        mapper: &mut M,
    ) -> Result<Vec<M::Output>, BlockError> {
        let (all, mut results): (Vec<u32>, _) = ((0..count as u32).collect(), Vec::with_capacity(count));
        self.map(values, &all, mapper, &mut results).map(|()| results)
    }

    fn map_partial<M: ValueMapper>(
        &mut self,
        both: &PartialDictionary<'_>,
        ranks: &[u32],
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        if ranks.len() == both.indexes.len() && self.map_rare_exceptions(both, mapper, out)? {
            return Ok(());
        }
        let mut results = self.map_all(&both.entries, both.count, mapper)?;
        let is_rare = |rank: &&u32| usize::from(both.indexes[**rank as usize]) >= both.count;
        let rare: Vec<u32> = if ranks.len() == both.indexes.len() {
            (0..both.rare.total() as u32).collect()
        } else {
            ranks.iter().filter(is_rare).map(|rank| both.rare.before(*rank as usize) as u32).collect()
        };
        self.map(&both.rest, &rare, mapper, &mut results)?;
        let (mut next, common, indexes, results) = (both.count, both.count, both.indexes, results.as_slice());
        out.extend(ranks.iter().map(move |rank| {
            let code = usize::from(indexes[*rank as usize]);
            let result = results[std::hint::select_unpredictable(code >= common, next, code)];
            next += usize::from(code >= common);
            result
        }));
        Ok(())
    }

    /// Like [`Self::map_exceptions`], for a whole column. Returns false if an exception is one of its common values.
    fn map_rare_exceptions<M: ValueMapper>(
        &mut self,
        both: &PartialDictionary<'_>,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<bool, BlockError> {
        let Some((wanted, usual)) = searched_exceptions(mapper) else { return Ok(false) };
        if self.map_all(&both.entries, both.count, &mut IsOneOf(wanted))?.contains(&true) {
            return Ok(false);
        }
        let Some((_, candidates)) = self.candidates(&both.rest, both.rare.total(), wanted)? else { return Ok(false) };
        let start = out.len();
        out.resize(start + both.indexes.len(), usual);
        for rank in candidates {
            out[start + both.rare.position(rank)] = self.map_text(&both.rest, rank, mapper)?;
        }
        Ok(true)
    }

    /// Maps a whole column of numbers in one pass over its byte planes. Returns false, leaving `out` unchanged, if only some are requested
    /// or any needs its text.
    fn map_all_numbers<M: ValueMapper>(
        values: &VariableValues<'_>,
        requested: usize,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> bool {
        let (least, numbers, unit) = match values {
            VariableValues::Numbers(_, least, numbers) => (i64::try_from(*least).unwrap_or(i64::MAX), numbers, 1.0),
            VariableValues::Decimals(format, least, numbers) => (*least, numbers, format.unit()),
            VariableValues::Constant(..)
            | VariableValues::Deltas(..)
            | VariableValues::Hex(..)
            | VariableValues::Texts(..)
            | VariableValues::SearchResults(_)
            | VariableValues::Dictionary(..)
            | VariableValues::PartialDictionary(_) => return false,
        };
        let is_exact = least.unsigned_abs().saturating_add(numbers.upper_bound()) <= EXACT_FLOAT_MAX;
        if !is_exact || requested != numbers.len() || mapper.number(0.0).is_none() {
            return false;
        }
        let mut floats = numbers.floats(least as f64);
        if unit > 1.0 {
            floats.iter_mut().for_each(|float| *float /= unit);
        }
        let Some(mut results) = mapper.numbers(floats) else { return false };
        if out.is_empty() {
            *out = results
        } else {
            out.append(&mut results)
        }
        true
    }

    /// Maps each value as the number that `number` returns for its position, or else as text.
    #[inline]
    fn map_numbers<M: ValueMapper>(
        &mut self,
        values: &VariableValues<'_>,
        ranks: &[u32],
        number: impl Fn(usize) -> Option<f64>,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        out.reserve(ranks.len());
        for rank in ranks {
            out.push(match number(*rank as usize).and_then(|number| mapper.number(number)) {
                Some(result) => result,
                None => self.map_text(values, *rank as usize, mapper)?,
            });
        }
        Ok(())
    }

    /// Maps the values by searching for the mapper's exceptions. Returns false if it has none, or if searching does not pay.
    fn map_exceptions<M: ValueMapper>(
        &mut self,
        values: &VariableValues<'_>,
        ranks: &[u32],
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<bool, BlockError> {
        let Some((wanted, usual)) = searched_exceptions(mapper) else { return Ok(false) };
        let Some((count, candidates)) = self.candidates(values, ranks.len(), wanted)? else { return Ok(false) };
        let mut results = vec![usual; count];
        for at in candidates {
            results[at] = self.map_text(values, at, mapper)?;
        }
        if ranks.len() == count {
            out.append(&mut results);
        } else {
            out.extend(ranks.iter().map(|rank| results[*rank as usize]));
        }
        Ok(true)
    }

    /// Returns the number of values and the positions of those that may be in `wanted`.
    fn candidates(
        &self,
        values: &VariableValues<'_>,
        requested: usize,
        wanted: &[String],
    ) -> Result<Option<(usize, Vec<usize>)>, BlockError> {
        let mut found = Vec::new();
        let count = match values {
            VariableValues::Numbers(_, least, numbers) => {
                for number in wanted.iter().filter_map(|value| value.parse::<u64>().ok()) {
                    numbers.positions_of(number.wrapping_sub(*least), |at| found.push(at));
                }
                numbers.len()
            }
            VariableValues::Hex(digits, bytes) => {
                let stored = bytes.chunks_exact(digits.div_ceil(2));
                for value in wanted.iter().filter(|value| value.len() == *digits) {
                    let mut packed = Vec::new();
                    pack_hex(value.as_bytes(), &mut packed);
                    let is_equal = |stored: &[u8]| stored.last() == packed.last() && stored == packed;
                    found.extend(stored.clone().enumerate().filter(|(_, stored)| is_equal(stored)).map(|(at, _)| at));
                }
                stored.len()
            }
            VariableValues::Texts(first, count, _) => {
                let strings = self.stored.templated_strings()?;
                let Some(strings) = strings.filter(|all| requested * SEARCHED_STRINGS_SHARE >= all.rows() as usize)
                else {
                    return Ok(None);
                };
                if first + count > strings.rows() as usize {
                    return Err(malformed());
                }
                wanted
                    .iter()
                    .try_for_each(|value| strings.find_equal(value.as_bytes(), *first..first + count, &mut found))?;
                found.iter_mut().for_each(|row| *row -= first);
                *count
            }
            VariableValues::Constant(..)
            | VariableValues::Deltas(..)
            | VariableValues::Decimals(..)
            | VariableValues::SearchResults(_)
            | VariableValues::Dictionary(..)
            | VariableValues::PartialDictionary(_) => return Ok(None),
        };
        Ok(Some((count, found)))
    }

    fn map_text<M: ValueMapper>(
        &mut self,
        values: &VariableValues<'_>,
        at: usize,
        mapper: &mut M,
    ) -> Result<M::Output, BlockError> {
        self.append(values, at)?;
        self.map_appended(mapper)
    }

    /// Appends constant text to the value being built.
    pub(in super::super) fn append_text(&mut self, text: &[u8]) {
        self.text.extend_from_slice(text);
    }

    /// Appends the value at position `at` to the value being built.
    #[inline]
    pub(in super::super) fn append(&mut self, values: &VariableValues<'_>, at: usize) -> Result<(), BlockError> {
        match (values.text(at), &self.stored.columns.texts) {
            (Some(number), StringStorage::Lines(columns)) => {
                let strings = self.stored.lines(columns)?;
                if number >= strings.rows() as usize {
                    return Err(malformed());
                }
                let decoder = match &mut self.strings {
                    Some(decoder) => decoder,
                    decoder => decoder.insert(strings.lines()?),
                };
                decoder.write(number, self.are_many, &mut self.text)?;
            }
            (Some(_), StringStorage::Whole(..)) | (None, _) => values.write(at, &mut self.text)?,
        }
        if self.decoded + self.text.len() > BLOCK_DECOMPRESSED_BYTES_MAX { Err(malformed()) } else { Ok(()) }
    }

    /// Maps the value that has been built, and starts the next.
    #[inline]
    pub(in super::super) fn map_appended<M: ValueMapper>(&mut self, mapper: &mut M) -> Result<M::Output, BlockError> {
        let result = mapper.text(self.appended()?);
        self.text.clear();
        Ok(result)
    }

    #[inline]
    fn appended(&mut self) -> Result<&str, BlockError> {
        self.decoded += self.text.len();
        std::str::from_utf8(&self.text)
            .ok()
            .filter(|_| self.decoded <= BLOCK_DECOMPRESSED_BYTES_MAX)
            .ok_or_else(malformed)
    }
}
