//! A substring search that ignores ASCII case.
//!
//! Two rare bytes of the search string are compared at 64 positions at a time, and only the positions where both fit are checked in full.

use wide::u8x16;

use super::super::masks::{WINDOW, is, ones};

/// The bit that makes an ASCII letter lower case. Setting it in other bytes only adds positions to check.
const LOWER: u8 = 0x20;
/// Bytes that are common in logs, the most common first.
const COMMON: &[u8] = b" e0ta1sinor2.c\"l:d-/3u45p9m687f,=hgb_";

/// Finds a short string in any ASCII case. The time per position is bounded by the string's length.
#[derive(Clone, Debug)]
pub(super) struct AnyCaseFinder {
    needle: Vec<u8>,
    /// The positions of two rare bytes in `needle`.
    probes: [usize; 2],
}

impl AnyCaseFinder {
    /// # Panics
    /// If `needle` is empty.
    pub(super) fn new(needle: &[u8]) -> Self {
        let needle = needle.to_ascii_lowercase();
        let rarity = |at: &usize| COMMON.iter().position(|common| *common == needle[*at]).unwrap_or(COMMON.len());
        let first = (0..needle.len()).max_by_key(rarity).expect("the search string is not empty");
        let second =
            (0..needle.len()).filter(|at| *at != first).max_by_key(|at| (needle[*at] != needle[first], rarity(at)));
        Self { probes: [first, second.unwrap_or(first)], needle }
    }

    pub(super) fn len(&self) -> usize {
        self.needle.len()
    }

    /// Returns the position of the first occurrence.
    #[inline]
    pub(super) fn find(&self, text: &[u8]) -> Option<usize> {
        let starts = (text.len() + 1).checked_sub(self.len())?;
        let is_at = |start: &usize| text[*start..][..self.len()].eq_ignore_ascii_case(&self.needle);
        let [(firsts, first), (seconds, second)] =
            self.probes.map(|at| (&text[at..][..starts], self.needle[at] | LOWER));
        let windows = firsts.as_chunks::<WINDOW>().0.iter().zip(seconds.as_chunks::<WINDOW>().0);
        for (from, (firsts, seconds)) in (0..).step_by(WINDOW).zip(windows) {
            let fits = |window: &[u8; WINDOW], lane: usize, byte: u8| {
                is(u8x16::from_array(window.as_chunks().0[lane]) | u8x16::splat(LOWER), byte)
            };
            let both = |lane: usize| fits(firsts, lane, first) & fits(seconds, lane, second);
            let (a, b, c, d) = (both(0), both(1), both(2), both(3));
            if (a | b | c | d).to_bitmask() != 0 {
                let hits = [d, c, b, a].iter().fold(0, |hits, lane| hits << 16 | u64::from(lane.to_bitmask()));
                if let Some(found) = ones(hits).map(|at| from + at).find(is_at) {
                    return Some(found);
                }
            }
        }
        (starts - starts % WINDOW..starts).find(|start| firsts[*start] | LOWER == first && is_at(start))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_first_occurrence_is_that_of_a_search_in_lower_case(text in "[aAbB@`é\\x00 ]{0,300}", needle in "[aAbB@`é\\x00 ]{1,4}") {
            let expected = text.to_ascii_lowercase().find(&needle.to_ascii_lowercase());
            prop_assert_eq!(AnyCaseFinder::new(needle.as_bytes()).find(text.as_bytes()), expected);
        }
    }
}
