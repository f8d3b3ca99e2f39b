//! Maps each row to its group, for data that is stored grouped by line template or by field schema.
//!
//! The column holds the low byte of each row's group number. If there are more than 256 groups, the high bytes follow. A row's *rank* is
//! its index within its group.

use std::ops::Range;

use bytes::Bytes;

use super::BlockError;

/// The most groups that two bytes can number.
pub(super) const GROUPS_MAX: usize = 1 << 16;

/// This many consecutive rows of one group are ranked in one step. The strings of a field mostly share a template.
const RANKED_AT_ONCE: usize = 64;

/// Appends the rows' group numbers, which must all be below `kinds`.
pub(super) fn put(out: &mut Vec<u8>, of: &[u32], kinds: usize) {
    for plane in 0..planes(kinds) {
        out.extend(of.iter().map(|kind| (kind >> (8 * plane)).to_le_bytes()[0]));
    }
}

fn planes(kinds: usize) -> usize {
    if kinds > 256 { 2 } else { 1 }
}

/// Returns the rows of one group in order, from the column of `rows` rows and `groups` groups. For a small group, this is faster than
/// decoding a [`RowToGroupMap`].
pub(super) fn rows_of(
    column: &[u8],
    rows: usize,
    groups: usize,
    group: usize,
) -> Result<impl Iterator<Item = usize>, BlockError> {
    if column.len() != rows * planes(groups) {
        return Err(BlockError::Malformed { part: "row grouping" });
    }
    let (low, high) = column.split_at(rows);
    Ok(memchr::memchr_iter(group as u8, low)
        .filter(move |row| high.get(*row).is_none_or(|high| usize::from(*high) == group >> 8)))
}

/// Maps each row of a block to its group (line template or field schema) and to its position within that group.
#[derive(Clone, Debug)]
pub(super) struct RowToGroupMap {
    group: Vec<u16>,
    /// Each row's index within its group.
    ranks: Vec<u32>,
    /// The number of rows in each group.
    counts: Vec<u32>,
}

impl RowToGroupMap {
    /// Decodes each row's group number from `bytes`, and checks the result against `counts`, the expected number of rows in each group.
    pub(super) fn read(bytes: Bytes, rows: usize, counts: &[u32]) -> Result<Self, BlockError> {
        let malformed = BlockError::Malformed { part: "row grouping" };
        if bytes.len() != rows * planes(counts.len()) {
            return Err(malformed);
        }
        let group: Vec<u16> = match bytes.split_at(rows) {
            (low, []) => low.iter().map(|low| u16::from(*low)).collect(),
            (low, high) => low.iter().zip(high).map(|(low, high)| u16::from_le_bytes([*low, *high])).collect(),
        };
        let (mut found, mut ranks) = (vec![0; counts.len()], Vec::with_capacity(rows));
        for chunk in group.chunks(RANKED_AT_ONCE) {
            // Without an early exit, so that the comparison is vectorized.
            if chunk.iter().fold(true, |same, kind| same & (*kind == chunk[0])) {
                let Some(next) = found.get_mut(usize::from(chunk[0])) else { return Err(malformed) };
                ranks.extend(*next..*next + chunk.len() as u32);
                *next += chunk.len() as u32;
                continue;
            }
            let mut of_chunk = [0; RANKED_AT_ONCE];
            for (kind, rank) in chunk.iter().zip(&mut of_chunk) {
                let Some(next) = found.get_mut(usize::from(*kind)) else { return Err(malformed) };
                *rank = std::mem::replace(next, *next + 1);
            }
            ranks.extend_from_slice(&of_chunk[..chunk.len()]);
        }
        if found == counts { Ok(Self { group, ranks, counts: found }) } else { Err(malformed) }
    }

    /// Sorts `rows`, which must ascend, by their group.
    pub(super) fn partition(&self, rows: &[u32]) -> RowPartition {
        let are_all = rows.len() == self.group.len();
        let mut next = if are_all { self.counts.clone() } else { vec![0; self.counts.len()] };
        rows.iter().filter(|_| !are_all).for_each(|row| next[self.group(*row as usize)] += 1);
        // Turn the counts into each group's start.
        next.iter_mut().fold(0, |start, count| start + std::mem::replace(count, start));
        let (mut ranks, mut positions) = (vec![0; rows.len()], vec![0; rows.len()]);
        if are_all {
            // Each row's place follows from its rank, so no row waits for the one before it.
            for (position, (group, rank)) in (0..).zip(self.group.iter().zip(&self.ranks)) {
                let at = (next[usize::from(*group)] + rank) as usize;
                (ranks[at], positions[at]) = (*rank, position);
            }
            next.iter_mut().zip(&self.counts).for_each(|(next, count)| *next += count);
        } else {
            for (position, row) in (0..).zip(rows) {
                let at = &mut next[self.group(*row as usize)];
                (ranks[*at as usize], positions[*at as usize]) = (self.ranks[*row as usize], position);
                *at += 1;
            }
        }
        RowPartition { ends: next, ranks, positions }
    }

    /// Returns the row in `rows` that has this rank in this group, if any.
    pub(super) fn row_of(&self, group: usize, rank: usize, rows: Range<usize>) -> Option<usize> {
        let (mut row, wanted) = (rows.start, u32::try_from(rank).ok()?);
        while row < rows.end {
            // The group gains at most one row per row, so the missing ranks can be skipped.
            row += match self.group(row) == group {
                true if self.ranks[row] >= wanted => return (self.ranks[row] == wanted).then_some(row),
                true => (wanted - self.ranks[row]) as usize,
                false => 1,
            };
        }
        None
    }

    /// Returns the number of a row's group, which is its line template or field schema.
    #[inline]
    pub(super) fn group(&self, row: usize) -> usize {
        self.group[row].into()
    }

    /// Returns a row's index within its group.
    #[inline]
    pub(super) fn rank(&self, row: usize) -> usize {
        self.ranks[row] as usize
    }

    /// Returns, for each row in the range, its group number and its position within that group.
    #[inline]
    pub(super) fn each(&self, rows: Range<usize>) -> impl DoubleEndedIterator<Item = (usize, usize)> {
        self.group[rows.clone()].iter().zip(&self.ranks[rows]).map(|(kind, rank)| (usize::from(*kind), *rank as usize))
    }
}

/// A list of rows, sorted by group.
pub(super) struct RowPartition {
    /// Each group's end in the other two lists.
    ends: Vec<u32>,
    /// Each row's index within its group.
    ranks: Vec<u32>,
    /// Each row's position in the original list.
    positions: Vec<u32>,
}

impl RowPartition {
    /// Calls `map` with the number and ranks of each group that has rows. It appends either one result per rank or none, and each result
    /// is stored at its row's position in `out`.
    pub(super) fn scatter<T: Copy>(
        &self,
        out: &mut [T],
        mut map: impl FnMut(usize, &[u32], &mut Vec<T>) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        let (mut start, mut results) = (0, Vec::new());
        for (group, end) in self.ends.iter().enumerate() {
            let rows = std::mem::replace(&mut start, *end as usize)..*end as usize;
            if !rows.is_empty() {
                results.clear();
                map(group, &self.ranks[rows.clone()], &mut results)?;
                self.positions[rows].iter().zip(&results).for_each(|(at, result)| out[*at as usize] = *result);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn group_numbers_and_ranks_round_trip(
            of in prop::collection::vec(0_u32..700, 1..400), more in 0_u32..3,
        ) {
            let kinds = of.iter().max().unwrap() + 1 + more;
            let mut bytes = Vec::new();
            put(&mut bytes, &of, kinds as usize);
            let counts: Vec<u32> = (0..kinds).map(|kind| of.iter().filter(|of| **of == kind).count() as u32).collect();
            let read = RowToGroupMap::read(bytes.clone().into(), of.len(), &counts).unwrap();
            for (row, kind) in of.iter().enumerate() {
                let rank = of[..row].iter().filter(|of| *of == kind).count();
                prop_assert_eq!((read.group(row), read.rank(row)), (*kind as usize, rank));
            }
            let mut wrong = counts;
            wrong[0] += 1;
            prop_assert!(RowToGroupMap::read(bytes.clone().into(), of.len(), &wrong).is_err());
            prop_assert!(RowToGroupMap::read(bytes.into(), of.len(), &wrong[1..]).is_err());
        }
    }
}
