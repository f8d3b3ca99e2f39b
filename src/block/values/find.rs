//! Searches encoded values without decoding them all: integers by their byte planes, and dictionary-encoded values by their codes.

use millpond_base::mutant;

use super::super::BlockError;
use super::super::ids::ID_LEN_MIN;
use super::super::planes::BytePlaneIntegers;
use super::super::selection::RowSelection;
use super::super::text::{NumericSearchHints, SearchStrings, mark_pieces};
use super::read::VariableValues;
use super::value::write_number;
use super::write::pack_hex;
use super::{DecodedStrings, EncodingIndex, StringStorage, ValueEncoding, ValuesReader, malformed};

/// Whether a value or line matches a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum MatchVerdict {
    #[default]
    No,
    /// The search may match, but the whole line must be checked to be sure.
    Maybe,
    Yes,
}

impl From<bool> for MatchVerdict {
    fn from(is_hit: bool) -> Self {
        if is_hit { Self::Yes } else { Self::No }
    }
}

/// Decides whether a value that contains a search string is a match.
pub(in super::super) type ValuePredicate<'a> = &'a dyn Fn(&[u8]) -> MatchVerdict;

/// The positions of matching values, without duplicates and in no particular order.
pub(in super::super) type MatchedPositions = Vec<(usize, MatchVerdict)>;

/// Up to this many matching dictionary entries, it is faster to scan the rows' dictionary indexes once per entry than to use a lookup
/// table.
const FEW_ENTRIES: usize = 4;

/// A condition that every matching value satisfies, which lets a search compare integers without formatting them or skip them entirely.
#[derive(Clone, Copy, Debug)]
pub(in super::super) enum ValueSearchHint<'a> {
    /// The value equals this string, at least in another ASCII case.
    Equals(&'a [u8]),
    /// The value ends with this string.
    EndsWith(&'a [u8]),
    /// The value contains one of the search strings.
    Contains(NumericSearchHints),
}

impl ValueSearchHint<'_> {
    fn digits(&self) -> NumericSearchHints {
        match self {
            Self::Equals(text) | Self::EndsWith(text) => NumericSearchHints::of(std::iter::once(*text)),
            Self::Contains(digits) => *digits,
        }
    }
}

impl ValueEncoding {
    /// Returns the positions of the values that match a search, among `count` values with this encoding. `known` optionally holds the
    /// search result for each stored string, so that strings need not be read. If no dictionary entry matches, the per-row indexes are not
    /// read.
    pub(in super::super) fn find_hits(
        &self,
        stored: &ValuesReader,
        count: usize,
        known: Option<&[MatchVerdict]>,
        fits: ValueSearchHint<'_>,
        hit: ValuePredicate<'_>,
    ) -> Result<MatchedPositions, BlockError> {
        let mut marked = MatchedPositions::new();
        match self {
            Self::Dictionary { count: distinct, dictionary, .. } => {
                let hits = dictionary.find_hits(stored, *distinct as usize, known, fits, hit)?;
                if !hits.is_empty() {
                    let index = self.codes(stored, count)?;
                    marked = positions_with_codes(&hits, index.low, |at| index.get(at));
                }
            }
            Self::PartialDictionary { both, .. } => {
                let of = |(count, shape): &(u32, Self)| shape.find_hits(stored, *count as usize, known, fits, hit);
                let (hits, others) = (of(&both[0])?, of(&both[1])?);
                if !hits.is_empty() || !others.is_empty() {
                    let (index, rare) = self.partial_codes(stored, count)?;
                    let off = usize::from(mutant!(RareValueOfNextRow));
                    marked = positions_with_codes(&hits, index, |at| index[at].into());
                    marked.extend(others.into_iter().map(|(rank, hit)| (rare.position(rank.saturating_sub(off)), hit)));
                }
            }
            Self::Numbers { .. } if fits.digits().number.is_none() => {}
            Self::Decimals { .. } if !fits.digits().decimal => {}
            Self::Hex { digits, .. } if fits.digits().hex.is_none_or(|len| len > usize::from(*digits)) => {}
            Self::Constant { .. }
            | Self::Numbers { .. }
            | Self::Decimals { .. }
            | Self::Hex { .. }
            | Self::StoredStrings { .. } => {
                self.open_with(stored, count, known)?.positions(fits, hit, &mut |at, hit| marked.push((at, hit)))?;
            }
        }
        Ok(marked)
    }
}

/// Without an early exit, so that it is vectorized.
fn has_hit(verdicts: &[MatchVerdict]) -> bool {
    verdicts.iter().fold(false, |any, verdict| any | (*verdict != MatchVerdict::No))
}

/// Returns the positions of the values that refer to one of the matching entries in `dictionary`. `word_at` returns a value's dictionary
/// index, and `low` holds the low byte of each index.
fn positions_with_codes(
    dictionary: &MatchedPositions,
    low: &[u8],
    word_at: impl Fn(usize) -> usize,
) -> MatchedPositions {
    let mut marked = MatchedPositions::new();
    if dictionary.len() <= FEW_ENTRIES {
        for (word, hit) in dictionary {
            let found = memchr::memchr_iter(*word as u8, low).filter(|at| word_at(*at) == *word);
            marked.extend(found.map(|at| (at, *hit)));
        }
    } else {
        let mut hits = vec![MatchVerdict::No; dictionary.iter().map(|(word, _)| word + 1).fold(256, usize::max)];
        dictionary.iter().for_each(|(word, hit)| hits[*word] = *hit);
        let hit = |at| hits.get(word_at(at)).filter(|hit| **hit > MatchVerdict::No).map(|hit| (at, *hit));
        marked.extend((0..low.len()).filter_map(hit));
    }
    marked
}

impl VariableValues<'_> {
    /// Calls `visit` with the position of each matching value.
    fn positions(
        &self,
        fits: ValueSearchHint<'_>,
        hit: ValuePredicate<'_>,
        visit: &mut dyn FnMut(usize, MatchVerdict),
    ) -> Result<(), BlockError> {
        match self {
            Self::Constant(value, count) => {
                let hit = hit(value);
                (0..*count).filter(|_| hit > MatchVerdict::No).for_each(|at| visit(at, hit));
            }
            Self::Numbers(digits, least, numbers) => find_numbers(*digits, *least, numbers, fits, hit, visit),
            Self::Dictionary(..) | Self::PartialDictionary(_) => unreachable!("dictionaries are searched by entry"),
            Self::SearchResults(hits) if !has_hit(hits) => {}
            Self::SearchResults(hits) => {
                hits.iter()
                    .enumerate()
                    .filter(|(_, hit)| **hit > MatchVerdict::No)
                    .for_each(|(at, hit)| visit(at, *hit));
            }
            Self::Texts(first, count, texts) => {
                let texts = texts.stored.texts()?;
                // A search may ignore case, which this bit holds.
                let ending_of = |text: &[u8]| text.last_chunk::<2>().map(|ending| ending.map(|byte| byte | 0x20));
                let ending = if let ValueSearchHint::Equals(text) = fits { ending_of(text) } else { None };
                for at in 0..*count {
                    let text = texts.get(first + at).ok_or_else(malformed)?;
                    if ending.is_some() && ending_of(text) != ending {
                        continue;
                    }
                    let hit = hit(text);
                    if hit > MatchVerdict::No {
                        visit(at, hit);
                    }
                }
            }
            Self::Deltas(_, numbers) => self.find_by_decoding(0..numbers.len(), hit, visit)?,
            Self::Decimals(.., numbers) => self.find_by_decoding(0..numbers.len(), hit, visit)?,
            Self::Hex(digits, bytes) => {
                // A search string as long as the values can match only those that start as it does.
                let (whole, mut start) = (fits.digits().only_hex.filter(|(len, _)| len == digits), Vec::new());
                whole.into_iter().for_each(|(_, digits)| pack_hex(&digits, &mut start));
                let values = bytes.chunks_exact(digits.div_ceil(2)).enumerate();
                let candidates = values.filter(|(_, value)| start.first().is_none_or(|first| value[0] == *first));
                self.find_by_decoding(candidates.map(|(at, _)| at), hit, visit)?;
            }
        }
        Ok(())
    }

    fn find_by_decoding(
        &self,
        candidates: impl Iterator<Item = usize>,
        hit: ValuePredicate<'_>,
        visit: &mut dyn FnMut(usize, MatchVerdict),
    ) -> Result<(), BlockError> {
        let mut value = Vec::new();
        for at in candidates {
            value.clear();
            self.write(at, &mut value)?;
            let hit = hit(&value);
            if hit > MatchVerdict::No {
                visit(at, hit);
            }
        }
        Ok(())
    }
}

/// Calls `visit` with the position of each integer whose decimal text matches a search. The integers are stored relative to `least`, and
/// their text is zero-padded to `digits`.
fn find_numbers(
    digits: usize,
    least: u64,
    numbers: &BytePlaneIntegers<'_>,
    fits: ValueSearchHint<'_>,
    hit: ValuePredicate<'_>,
    visit: &mut dyn FnMut(usize, MatchVerdict),
) {
    let Some(len) = fits.digits().number else { return };
    let written = |number: u64| digits.max(number.checked_ilog10().unwrap_or(0) as usize + 1);
    let power = || u32::try_from(len).ok().and_then(|len| 10_u64.checked_pow(len));
    if let ValueSearchHint::EndsWith(text) = fits
        && let (Some(number), Some(power)) = (number(text), power())
    {
        let ends = |at: &usize| {
            let value = least.wrapping_add(numbers.get(*at));
            value % power == number && written(value) >= len
        };
        return (0..numbers.len()).filter(ends).for_each(|at| visit(at, MatchVerdict::Yes));
    }
    match fits {
        ValueSearchHint::Equals(text) => {
            if let Some(number) = number(text).filter(|number| written(*number) == len && *number >= least) {
                numbers.positions_of(number - least, |at| visit(at, MatchVerdict::Yes));
            }
        }
        ValueSearchHint::EndsWith(_) | ValueSearchHint::Contains(_) => {
            if written(least.saturating_add(numbers.upper_bound())) < len {
                return;
            }
            let mut text = Vec::new();
            for at in 0..numbers.len() {
                text.clear();
                write_number(least.wrapping_add(numbers.get(at)), digits, &mut text);
                let hit = hit(&text);
                if hit > MatchVerdict::No {
                    visit(at, hit);
                }
            }
        }
    }
}

/// Parses a decimal number. Returns `None` for non-digits or on overflow.
fn number(word: &[u8]) -> Option<u64> {
    word.iter().try_fold(0_u64, |number, byte| {
        let digit = byte.is_ascii_digit().then(|| u64::from(byte - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })
}

impl ValuesReader {
    /// Returns, for each string value, whether it contains a search string.
    pub(in super::super) fn texts_with(&self, needles: &SearchStrings) -> Result<Vec<MatchVerdict>, BlockError> {
        match self.columns.texts {
            StringStorage::Whole(lengths, _) => {
                // An ID is longer than most words, whose text then need not be read. Such lengths take one byte each.
                if let shortest @ ID_LEN_MIN.. = needles.shortest().min(0x80)
                    && let lengths = self.block.column(lengths)?
                    && usize::from(lengths.iter().copied().fold(0, u8::max)) < shortest
                {
                    return Ok(vec![MatchVerdict::No; lengths.len()]);
                }
                let DecodedStrings { ends, bytes } = self.texts()?;
                let mut hits = vec![MatchVerdict::No; ends.len()];
                mark_pieces(needles, bytes, ends, |at| hits[at] = MatchVerdict::Yes);
                Ok(hits)
            }
            StringStorage::Lines(columns) => {
                let lines = self.lines(columns)?;
                let mut rows = RowSelection::all(lines.rows());
                let mut hits = vec![MatchVerdict::No; rows.len()];
                lines.retain_any(needles, true, &mut rows)?;
                rows.runs().iter().for_each(|run| hits[run.start as usize..run.end as usize].fill(MatchVerdict::Yes));
                Ok(hits)
            }
        }
    }

    /// Searches the values of `variables` for `needles`, and calls `visit` with each variable's matches. If given, `verdict` decides
    /// whether a value that contains a search string is really a match. `shapes` loads the variables' encodings, and is called only if a
    /// match is possible.
    pub(in super::super) fn find<'s>(
        &self,
        needles: &SearchStrings,
        verdict: Option<ValuePredicate<'_>>,
        shapes: impl Fn() -> Result<&'s EncodingIndex, BlockError>,
        variables: impl Iterator<Item = u32>,
        mut visit: impl FnMut(u32, MatchedPositions),
    ) -> Result<(), BlockError> {
        let (number, is_hex) = (needles.digits.number, needles.digits.hex.is_some());
        let mut texts = self.texts_with(needles)?;
        let in_texts = has_hit(&texts);
        // Also search the encodings column, because that is where constant values are stored.
        if !in_texts && !is_hex && !needles.is_match(self.encodings()?) {
            return Ok(());
        }
        if let Some(verdict) = verdict {
            let (single, mut value) = (self.single_texts(), Vec::new());
            for (number, hit) in texts.iter_mut().enumerate().filter(|(_, hit)| **hit == MatchVerdict::Yes) {
                value.clear();
                single.write(number, &mut value)?;
                *hit = verdict(&value);
            }
        }
        let hit = |value: &[u8]| match verdict {
            _ if !needles.is_match(value) => MatchVerdict::No,
            Some(verdict) => verdict(value),
            None => MatchVerdict::Yes,
        };
        let shapes = shapes()?;
        let ends = shapes.ends();
        let mut in_shape = vec![false; ends.len()];
        mark_pieces(needles, self.encodings()?, &ends, |variable| in_shape[variable] = true);
        for variable in variables {
            let own = texts.get(shapes.texts(variable)).ok_or_else(malformed)?;
            let is_seen = in_shape[variable as usize] || in_texts && own.iter().any(|hit| *hit > MatchVerdict::No);
            if !is_seen && !is_hex {
                continue;
            }
            let (shape, count) = shapes.get(variable)?;
            if is_seen || number.is_some() && shape.has_integers() || shape.hex_digits() > 0 {
                visit(
                    variable,
                    shape.find_hits(self, count, Some(&texts), ValueSearchHint::Contains(needles.digits), &hit)?,
                );
            }
        }
        Ok(())
    }
}
