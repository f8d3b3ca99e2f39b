//! The counts of one series at the evaluation steps of a metric query.

use crate::range::PointRange;

/// A count for each evaluation step, stored as a difference array, so a record takes two updates however many windows contain it.
#[derive(Default)]
enum Differences {
    #[default]
    Empty,
    /// Unsorted pairs of an evaluation step and the change in the count at that step.
    Sparse(Vec<(u32, i64)>),
    /// The change in the count at every evaluation step.
    Dense(Vec<i64>),
}

impl Differences {
    /// Adds `amount` to the count of each evaluation step in `first..past`, out of `points`.
    fn add(&mut self, points: u32, (first, past): PointRange, amount: i64) {
        let changes = [(first, amount), (past, -amount)].into_iter().filter(|(point, _)| *point < points);
        match self {
            Self::Empty => *self = Self::Sparse(changes.collect()),
            Self::Sparse(sparse) if sparse.len() * 2 <= points as usize => sparse.extend(changes),
            Self::Sparse(sparse) => {
                let mut dense = vec![0; points as usize];
                sparse.iter().copied().chain(changes).for_each(|(point, change)| dense[point as usize] += change);
                *self = Self::Dense(dense);
            }
            Self::Dense(dense) => changes.for_each(|(point, change)| dense[point as usize] += change),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::Sparse(sparse) => sparse.capacity() * size_of::<(u32, i64)>(),
            Self::Dense(dense) => dense.len() * size_of::<i64>(),
        }
    }

    /// Returns the changes as pairs of an evaluation step and an amount, in no particular order.
    fn into_changes(self) -> Vec<(u32, i64)> {
        match self {
            Self::Empty => Vec::new(),
            Self::Sparse(sparse) => sparse,
            Self::Dense(dense) => (0..).zip(dense).filter(|(_, change)| *change != 0).collect(),
        }
    }

    /// Returns the count at each evaluation step.
    fn counts(self, points: u32) -> impl Iterator<Item = u64> {
        let mut dense = vec![0; points as usize];
        match self {
            Self::Empty => {}
            Self::Sparse(sparse) => sparse.iter().for_each(|(point, change)| dense[*point as usize] += change),
            Self::Dense(all) => dense = all,
        }
        dense.into_iter().scan(0_i64, |sum, change| {
            *sum += change;
            Some(u64::try_from(*sum).expect("prefix sums are never negative"))
        })
    }
}

/// The record and byte counts of one series. Consecutive records mostly fall in the same windows, so they are summed first. A series whose
/// records all do, as in an instant query, never allocates.
#[derive(Default)]
pub(super) struct StepCounts {
    /// The evaluation steps of the latest records, and their number and line bytes.
    range: PointRange,
    records: u64,
    bytes: u64,
    /// The record counts and the byte counts of all earlier records.
    earlier: Option<Box<[Differences; 2]>>,
}

impl StepCounts {
    /// Adds records and their line bytes to each evaluation step in `range`, out of `points`. Adds the memory that this takes to `held`.
    #[inline]
    pub(super) fn add(&mut self, points: u32, range: PointRange, (records, bytes): (usize, usize), held: &mut usize) {
        if self.range != range {
            if self.records > 0 {
                *held += self.flush(points);
            }
            self.range = range;
        }
        self.records += records as u64;
        self.bytes += bytes as u64;
    }

    /// Moves the latest records to the earlier ones. Returns the growth in memory.
    fn flush(&mut self, points: u32) -> usize {
        let size = |both: &[Differences; 2]| size_of_val(both) + both[0].bytes() + both[1].bytes();
        let before = self.earlier.as_deref().map_or(0, size);
        let earlier = self.earlier.get_or_insert_default();
        for (differences, amount) in earlier.iter_mut().zip([&mut self.records, &mut self.bytes]) {
            if *amount > 0 {
                differences.add(
                    points,
                    self.range,
                    i64::try_from(std::mem::take(amount)).expect("a shard's size fits in an i64"),
                );
            }
        }
        size(earlier).saturating_sub(before)
    }

    /// Like [`StepCounts::append_to`], but returns ascending ranges of evaluation steps with the same count. Its cost does not depend on
    /// their length.
    pub(super) fn into_runs(mut self, points: u32, of_bytes: bool) -> Vec<(PointRange, u64)> {
        self.flush(points);
        let [records, bytes] = self.earlier.unwrap_or_default().map(Differences::into_changes);
        let records = records.into_iter().map(|(point, change)| (point, change, 0));
        let mut changes: Vec<_> = records.chain(bytes.into_iter().map(|(point, change)| (point, 0, change))).collect();
        changes.sort_unstable();
        let (mut runs, mut records, mut bytes) = (Vec::new(), 0, 0);
        for (at, (point, more_records, more_bytes)) in changes.iter().enumerate() {
            (records, bytes) = (records + more_records, bytes + more_bytes);
            let next = changes.get(at + 1).map_or(points, |(next, ..)| *next);
            if next > *point && records > 0 {
                runs.push(((*point, next), if of_bytes { bytes } else { records }.cast_unsigned()));
            }
        }
        runs
    }

    /// Appends the record count, or the byte count, at each evaluation step whose window contains a record.
    pub(super) fn append_to(mut self, points: u32, of_bytes: bool, out: &mut Vec<(u32, u64)>) {
        if self.earlier.is_none() {
            let amount = if of_bytes { self.bytes } else { self.records };
            out.extend((self.range.0..self.range.1).filter(|_| self.records > 0).map(|point| (point, amount)));
            return;
        }
        self.flush(points);
        let [records, bytes] = *self.earlier.unwrap_or_default();
        let records = (0..points).zip(records.counts(points));
        if of_bytes {
            let both = records.zip(bytes.counts(points));
            out.extend(both.filter(|((_, count), _)| *count > 0).map(|((point, _), bytes)| (point, bytes)));
        } else {
            out.extend(records.filter(|(_, count)| *count > 0));
        }
    }
}
