//! A selection of rows in a block. It is stored as sorted ranges, because selections are often whole streams or the whole block.

use std::ops::Range;

use super::masks::{WINDOW, ones};

/// A sorted set of row numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowSelection {
    /// The selected rows, as sorted, non-empty and non-adjacent ranges.
    runs: Vec<Range<u32>>,
    len: usize,
}

impl RowSelection {
    /// Selects rows `0..rows`.
    pub fn all(rows: u32) -> Self {
        std::iter::once(0..rows).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of selected rows.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Appends a range of rows.
    ///
    /// # Panics
    /// If the range does not come after all selected rows.
    #[inline]
    pub fn push(&mut self, run: Range<u32>) {
        if run.is_empty() {
            return;
        }
        self.len += run.len();
        match self.runs.last_mut() {
            Some(last) if last.end == run.start => last.end = run.end,
            last => {
                assert!(last.is_none_or(|last| last.end < run.start), "rows must be selected in ascending order");
                self.runs.push(run);
            }
        }
    }

    /// Returns the ranges of consecutive rows.
    pub fn runs(&self) -> &[Range<u32>] {
        &self.runs
    }

    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.runs.iter().flat_map(|run| run.start as usize..run.end as usize)
    }

    /// Returns the row numbers.
    pub fn to_vec(&self) -> Vec<u32> {
        let mut rows = Vec::with_capacity(self.len);
        self.runs.iter().for_each(|run| rows.extend(run.clone()));
        rows
    }

    /// Selects the given rows, which must ascend.
    pub fn of_rows(rows: &[u32]) -> Self {
        rows.iter().map(|row| *row..row + 1).collect()
    }

    /// Returns the rows that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let (mut left, mut others) = (Self::default(), other.runs.iter().peekable());
        for run in &self.runs {
            let mut start = run.start;
            while let Some(gap) = others.peek().filter(|gap| gap.start < run.end) {
                left.push(start..gap.start);
                start = start.max(gap.end);
                if gap.end > run.end {
                    break;
                }
                others.next();
            }
            left.push(start..run.end);
        }
        left
    }

    pub fn clear(&mut self) {
        self.runs.clear();
        self.len = 0;
    }

    /// Keeps the rows for which `stays` returns true.
    pub fn retain(&mut self, mut stays: impl FnMut(usize) -> bool) {
        self.retain_masks(|rows| rows.enumerate().fold(0, |mask, (at, row)| mask | u64::from(stays(row)) << at));
    }

    /// Like `retain`, for up to 64 consecutive rows at a time. `stay` returns one bit per row, with the first row in bit 0.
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

impl FromIterator<Range<u32>> for RowSelection {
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
        fn retain_keeps_the_selected_rows_that_pass(chosen in prop::collection::vec(any::<(bool, bool)>(), 0..80)) {
            let rows = |of: fn(&(bool, bool)) -> bool| -> Vec<usize> {
                (0..chosen.len()).filter(|row| of(&chosen[*row])).collect()
            };
            let mut picked: RowSelection = rows(|chosen| chosen.0).into_iter().map(|row| row as u32..row as u32 + 1).collect();
            prop_assert_eq!(picked.iter().collect::<Vec<_>>(), rows(|chosen| chosen.0));
            let others = RowSelection::of_rows(&rows(|chosen| chosen.1).into_iter().map(|row| row as u32).collect::<Vec<_>>());
            prop_assert_eq!(picked.without(&others).iter().collect::<Vec<_>>(), rows(|chosen| chosen.0 && !chosen.1));
            picked.retain(|row| chosen[row].1);
            let both = rows(|chosen| chosen.0 && chosen.1);
            prop_assert_eq!((picked.len(), picked.is_empty()), (both.len(), both.is_empty()));
            prop_assert!(picked.runs().windows(2).all(|pair| pair[0].end < pair[1].start));
            prop_assert_eq!(picked.iter().collect::<Vec<_>>(), both);
        }
    }
}
