//! Rows of a block that were picked, ascending. They are kept as runs: often it is whole streams, or all rows, and of few
//! rows each is a run. It does not know why they were picked.

use std::ops::Range;

use super::masks::{WINDOW, ones};

/// Some rows of a block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Picked {
    /// Ascending, none empty, and none beginning where the one before it ends.
    runs: Vec<Range<u32>>,
    len: usize,
}

impl Picked {
    /// The first `rows` rows.
    pub fn all(rows: u32) -> Self {
        std::iter::once(0..rows).collect()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Adds the rows from the first before the second, which come after all that are there.
    ///
    /// # Panics
    /// Where they do not.
    #[inline]
    pub fn push(&mut self, run: Range<u32>) {
        if run.is_empty() {
            return;
        }
        self.len += run.len();
        match self.runs.last_mut() {
            Some(last) if last.end == run.start => last.end = run.end,
            last => {
                assert!(last.is_none_or(|last| last.end < run.start), "rows are picked in their order");
                self.runs.push(run);
            }
        }
    }

    /// The rows, as runs of neighbours.
    pub fn runs(&self) -> &[Range<u32>] {
        &self.runs
    }

    /// The rows one by one.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.runs.iter().flat_map(|run| run.start as usize..run.end as usize)
    }

    /// Removes all of them.
    pub fn clear(&mut self) {
        self.runs.clear();
        self.len = 0;
    }

    /// Keeps those that `stays` says.
    pub fn retain(&mut self, mut stays: impl FnMut(usize) -> bool) {
        self.retain_masks(|rows| rows.enumerate().fold(0, |mask, (at, row)| mask | u64::from(stays(row)) << at));
    }

    /// The same for up to 64 neighbours at once: `stay` answers a bit for each, the lowest for the first.
    pub(super) fn retain_masks(&mut self, mut stay: impl FnMut(Range<usize>) -> u64) {
        for run in std::mem::take(self).runs {
            for from in run.clone().step_by(WINDOW) {
                let mask = stay(from as usize..(from as usize + WINDOW).min(run.end as usize));
                for (first, last) in ones(mask & !(mask << 1)).zip(ones(mask & !(mask >> 1))) {
                    self.push(from + first as u32..from + last as u32 + 1);
                }
            }
        }
    }
}

impl FromIterator<Range<u32>> for Picked {
    fn from_iter<I: IntoIterator<Item = Range<u32>>>(runs: I) -> Self {
        let mut picked = Self::default();
        runs.into_iter().for_each(|run| picked.push(run));
        picked
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_rows_that_stay_are_those_that_were_picked_and_pass(chosen in prop::collection::vec(any::<(bool, bool)>(), 0..80)) {
            let rows = |of: fn(&(bool, bool)) -> bool| -> Vec<usize> {
                (0..chosen.len()).filter(|row| of(&chosen[*row])).collect()
            };
            let mut picked: Picked = rows(|chosen| chosen.0).into_iter().map(|row| row as u32..row as u32 + 1).collect();
            prop_assert_eq!(picked.iter().collect::<Vec<_>>(), rows(|chosen| chosen.0));
            picked.retain(|row| chosen[row].1);
            let both = rows(|chosen| chosen.0 && chosen.1);
            prop_assert_eq!((picked.len(), picked.is_empty()), (both.len(), both.is_empty()));
            prop_assert!(picked.runs().windows(2).all(|pair| pair[0].end < pair[1].start));
            prop_assert_eq!(picked.iter().collect::<Vec<_>>(), both);
        }
    }
}
