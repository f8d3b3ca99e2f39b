//! Texts that are looked for, of which any will do: one by itself, several all at once, so that many take little longer than
//! one. It does not know where they are looked for.

use std::ops::Range;

use aho_corasick::AhoCorasick;
use memchr::memmem::Finder;

use super::cut::is_word;
use super::wanted::Wanted;

/// Texts to look for; none of them is empty.
#[derive(Clone, Debug)]
pub struct Sought {
    finder: Together,
    pub(super) wanted: Wanted,
    /// Whether one can lie within a word. Otherwise only a quoted variable can hold one.
    pub(super) fits_a_word: bool,
    /// What finds them in values that are stored as digits.
    pub(in super::super) digits: Digits,
}

/// Finds some texts in one pass.
#[derive(Clone, Debug)]
enum Together {
    One(Box<Finder<'static>>),
    Any(AhoCorasick),
}

/// Which of some texts a value can hold that is stored as digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct Digits {
    /// The length of the shortest that is a number.
    pub(in super::super) number: Option<usize>,
    /// Whether one has hexadecimal digits alone.
    pub(in super::super) hex: bool,
}

impl Digits {
    pub(in super::super) fn of<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Self {
        texts.fold(Self::default(), |known, text| {
            let length = text.iter().all(u8::is_ascii_digit).then_some(text.len());
            Self {
                number: known.number.into_iter().chain(length).min(),
                hex: known.hex || text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')),
            }
        })
    }
}

impl Sought {
    /// Gets ready to look for some texts; `None` where there is none, or an empty one, which everything holds.
    pub fn new(mut texts: Vec<Vec<u8>>) -> Option<Self> {
        texts.sort_unstable();
        texts.dedup();
        if texts.first().is_none_or(Vec::is_empty) {
            return None;
        }
        let finder = match texts.as_slice() {
            [text] => Together::One(Box::new(Finder::new(text).into_owned())),
            _ => {
                let all = together(&texts);
                // Whatever holds a text holds what that one holds, which is then enough to look for.
                texts.retain(|text| all.find_overlapping_iter(text).all(|found| found.len() == text.len()));
                Together::Any(together(&texts))
            }
        };
        let digits = Digits::of(texts.iter().map(Vec::as_slice));
        let fits_a_word = texts.iter().any(|text| text.iter().all(|byte| is_word(*byte)));
        Some(Self { finder, fits_a_word, wanted: Wanted::new(&texts), digits })
    }

    /// The text that ends first in another, and of those the first or any.
    #[inline]
    pub(in super::super) fn find(&self, text: &[u8]) -> Option<Range<usize>> {
        match &self.finder {
            Together::One(finder) => finder.find(text).map(|at| at..at + finder.needle().len()),
            Together::Any(all) => all.find(text).map(|found| found.range()),
        }
    }

    /// The text, where it is a single one.
    pub fn alone(&self) -> Option<&Finder<'static>> {
        if let Together::One(finder) = &self.finder { Some(finder) } else { None }
    }

    /// Whether another text holds one of them.
    #[inline]
    pub fn is_in(&self, text: &[u8]) -> bool {
        match &self.finder {
            Together::One(finder) => finder.find(text).is_some(),
            Together::Any(all) => all.is_match(text),
        }
    }
}

/// One automaton of some texts.
pub(super) fn together(texts: &[Vec<u8>]) -> AhoCorasick {
    AhoCorasick::new(texts).expect("a query's texts are fewer than an automaton's states")
}
