//! Searches encoded values without decoding them all: integers by their byte planes, and dictionary-encoded values by their codes.

use millpond_base::mutant;

use super::super::BlockError;
use super::super::picked::Picked;
use super::super::planes::Numbers;
use super::super::text::{Digits, Sought, mark_pieces};
use super::read::Values;
use super::value::write_number;
use super::{Shape, Shapes, Stored, Texts, TextsIn, malformed};

/// Whether a value or line matches a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Hit {
    #[default]
    No,
    /// It depends on the surrounding text.
    Perhaps,
    Yes,
}

impl From<bool> for Hit {
    fn from(is_hit: bool) -> Self {
        if is_hit { Self::Yes } else { Self::No }
    }
}

/// Decides whether a value that contains a search string is a match.
pub(in super::super) type Verdict<'a> = &'a dyn Fn(&[u8]) -> Hit;

/// The positions of matching values, without duplicates and in no particular order.
pub(in super::super) type Hits = Vec<(usize, Hit)>;

/// Up to this many matching dictionary entries, the codes are scanned once per entry.
const FEW_WORDS: usize = 4;

/// A necessary condition for a match, used to speed up the search.
#[derive(Clone, Copy, Debug)]
pub(in super::super) enum Fits<'a> {
    /// The value equals this string.
    Whole(&'a [u8]),
    /// The value ends with this string.
    End(&'a [u8]),
    /// The value contains one of the search strings.
    Other(Digits),
}

impl Fits<'_> {
    fn digits(&self) -> Digits {
        match self {
            Self::Whole(text) | Self::End(text) => Digits::of(std::iter::once(*text)),
            Self::Other(digits) => *digits,
        }
    }
}

impl Shape {
    /// Returns the matches among `count` values. `known` is as for [`Shape::open_with`]. If no dictionary entry matches, the codes are not
    /// read.
    pub(in super::super) fn marked(
        &self,
        stored: &Stored,
        count: usize,
        known: Option<&[Hit]>,
        fits: Fits<'_>,
        hit: Verdict<'_>,
    ) -> Result<Hits, BlockError> {
        let mut marked = Hits::new();
        match self {
            Self::Words { count: distinct, words, .. } => {
                let hits = words.marked(stored, *distinct as usize, known, fits, hit)?;
                if !hits.is_empty() {
                    let index = self.index(stored, count)?;
                    marked = with_words(&hits, index.low, |at| index.get(at));
                }
            }
            Self::Common { both, .. } => {
                let of = |(count, shape): &(u32, Self)| shape.marked(stored, *count as usize, known, fits, hit);
                let (hits, others) = (of(&both[0])?, of(&both[1])?);
                if !hits.is_empty() || !others.is_empty() {
                    let (index, rare) = self.index_of_common(stored, count)?;
                    let off = usize::from(mutant!(RareValueOfNextRow));
                    marked = with_words(&hits, index, |at| index[at].into());
                    marked.extend(others.into_iter().map(|(rank, hit)| (rare.position(rank.saturating_sub(off)), hit)));
                }
            }
            Self::Numbers { .. } if fits.digits().number.is_none() => {}
            Self::Hex { .. } if !fits.digits().hex => {}
            Self::Same { .. } | Self::Numbers { .. } | Self::Hex { .. } | Self::Texts { .. } => {
                self.open_with(stored, count, known)?.positions(fits, hit, &mut |at, hit| marked.push((at, hit)))?;
            }
        }
        Ok(marked)
    }
}

/// Returns the values whose dictionary entry is in `words`. `word_at` returns a value's code, and `low` holds the low byte of each code.
fn with_words(words: &Hits, low: &[u8], word_at: impl Fn(usize) -> usize) -> Hits {
    let mut marked = Hits::new();
    if words.len() <= FEW_WORDS {
        for (word, hit) in words {
            let found = memchr::memchr_iter(*word as u8, low).filter(|at| word_at(*at) == *word);
            marked.extend(found.map(|at| (at, *hit)));
        }
    } else {
        let mut hits = vec![Hit::No; words.iter().map(|(word, _)| word + 1).fold(256, usize::max)];
        words.iter().for_each(|(word, hit)| hits[*word] = *hit);
        let hit = |at| hits.get(word_at(at)).filter(|hit| **hit > Hit::No).map(|hit| (at, *hit));
        marked.extend((0..low.len()).filter_map(hit));
    }
    marked
}

impl Values<'_> {
    /// Calls `met` with the position of each matching value.
    fn positions(&self, fits: Fits<'_>, hit: Verdict<'_>, met: &mut dyn FnMut(usize, Hit)) -> Result<(), BlockError> {
        match self {
            Self::Same(value, count) => {
                let hit = hit(value);
                (0..*count).filter(|_| hit > Hit::No).for_each(|at| met(at, hit));
            }
            Self::Numbers(digits, least, numbers) => find_numbers(*digits, *least, numbers, fits, hit, met),
            Self::Words(..) | Self::Common(_) => unreachable!("dictionaries are searched by entry"),
            Self::Known(hits) => {
                hits.iter().enumerate().filter(|(_, hit)| **hit > Hit::No).for_each(|(at, hit)| met(at, *hit));
            }
            Self::Texts(first, count, texts) => {
                let texts = texts.stored.texts()?;
                for at in 0..*count {
                    let hit = hit(texts.get(first + at).ok_or_else(malformed)?);
                    if hit > Hit::No {
                        met(at, hit);
                    }
                }
            }
            Self::Steps(_, numbers) => self.find_written(numbers.len(), hit, met)?,
            Self::Hex(digits, bytes) => self.find_written(bytes.len() / digits.div_ceil(2), hit, met)?,
        }
        Ok(())
    }

    fn find_written(&self, count: usize, hit: Verdict<'_>, met: &mut dyn FnMut(usize, Hit)) -> Result<(), BlockError> {
        let mut value = Vec::new();
        for at in 0..count {
            value.clear();
            self.write(at, &mut value)?;
            let hit = hit(&value);
            if hit > Hit::No {
                met(at, hit);
            }
        }
        Ok(())
    }
}

/// Like `positions`, for integers stored relative to `least` and zero-padded to `digits`.
fn find_numbers(
    digits: usize,
    least: u64,
    numbers: &Numbers<'_>,
    fits: Fits<'_>,
    hit: Verdict<'_>,
    met: &mut dyn FnMut(usize, Hit),
) {
    let Some(len) = fits.digits().number else { return };
    let written = |number: u64| digits.max(number.checked_ilog10().unwrap_or(0) as usize + 1);
    let power = || u32::try_from(len).ok().and_then(|len| 10_u64.checked_pow(len));
    match fits {
        Fits::Whole(text) => {
            if let Some(number) = number(text).filter(|number| written(*number) == len && *number >= least) {
                numbers.positions_of(number - least, |at| met(at, Hit::Yes));
            }
        }
        Fits::End(text) if let (Some(number), Some(power)) = (number(text), power()) => {
            let ends = |at: &usize| {
                let value = least.wrapping_add(numbers.get(*at));
                value % power == number && written(value) >= len
            };
            (0..numbers.len()).filter(ends).for_each(|at| met(at, Hit::Yes));
        }
        Fits::End(_) | Fits::Other(_) => {
            if written(least.saturating_add(numbers.most())) < len {
                return;
            }
            let mut text = Vec::new();
            for at in 0..numbers.len() {
                text.clear();
                write_number(least.wrapping_add(numbers.get(at)), digits, &mut text);
                let hit = hit(&text);
                if hit > Hit::No {
                    met(at, hit);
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

impl Stored {
    /// Returns, for each string value, whether it contains a search string.
    fn texts_with(&self, sought: &Sought) -> Result<Vec<Hit>, BlockError> {
        match self.columns.texts {
            TextsIn::Whole(..) => {
                let Texts { ends, bytes } = self.texts()?;
                let mut hits = vec![Hit::No; ends.len()];
                mark_pieces(sought, bytes, ends, |at| hits[at] = Hit::Yes);
                Ok(hits)
            }
            TextsIn::Lines(columns) => {
                let lines = self.lines(columns)?;
                let mut rows = Picked::all(lines.rows());
                let mut hits = vec![Hit::No; rows.len()];
                lines.retain_any(sought, true, &mut rows)?;
                rows.runs().iter().for_each(|run| hits[run.start as usize..run.end as usize].fill(Hit::Yes));
                Ok(hits)
            }
        }
    }

    /// Calls `met` with the values of each variable that contain a search string, filtered by `verdict` if one is given. `shapes` is called
    /// only if a match is possible.
    pub(in super::super) fn find<'s>(
        &self,
        sought: &Sought,
        verdict: Option<Verdict<'_>>,
        shapes: impl Fn() -> Result<&'s Shapes, BlockError>,
        variables: impl Iterator<Item = u32>,
        mut met: impl FnMut(u32, Hits),
    ) -> Result<(), BlockError> {
        let Digits { number, hex: is_hex } = sought.digits;
        let mut texts = self.texts_with(sought)?;
        let in_texts = texts.contains(&Hit::Yes);
        // Constants are stored in the encodings column.
        if !in_texts && !is_hex && !sought.is_in(self.shapes()?) {
            return Ok(());
        }
        if let Some(verdict) = verdict {
            let (single, mut value) = (self.single_texts(), Vec::new());
            for (number, hit) in texts.iter_mut().enumerate().filter(|(_, hit)| **hit == Hit::Yes) {
                value.clear();
                single.write(number, &mut value)?;
                *hit = verdict(&value);
            }
        }
        let hit = |value: &[u8]| match verdict {
            _ if !sought.is_in(value) => Hit::No,
            Some(verdict) => verdict(value),
            None => Hit::Yes,
        };
        let shapes = shapes()?;
        let ends = shapes.ends();
        let mut in_shape = vec![false; ends.len()];
        mark_pieces(sought, self.shapes()?, &ends, |variable| in_shape[variable] = true);
        for variable in variables {
            let own = texts.get(shapes.texts(variable)).ok_or_else(malformed)?;
            let is_seen = in_shape[variable as usize] || in_texts && own.iter().any(|hit| *hit > Hit::No);
            if !is_seen && !is_hex {
                continue;
            }
            let (shape, count) = shapes.get(variable)?;
            if is_seen || number.is_some() && shape.has_digits(false) || shape.has_digits(true) {
                met(variable, shape.marked(self, count, Some(&texts), Fits::Other(sought.digits), &hit)?);
            }
        }
        Ok(())
    }
}
