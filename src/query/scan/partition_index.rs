//! The series of a scan that may be limited to a partition.

use crate::partition::{BucketBounds, SeriesPartition};
use crate::series::{SeriesIndex, SeriesKeys};

/// Marks the number of a series outside the partition. The other bits are those of its hash.
const OUTSIDE: u32 = 1 << 31;

/// Like a [`SeriesIndex`], but the series outside the partition take no memory.
#[derive(Default)]
pub(super) struct PartitionIndex<T> {
    pub(super) inside: SeriesIndex<T>,
    pub(super) bounds: BucketBounds,
    partition: Option<SeriesPartition>,
    buffer: Vec<u8>,
}

impl<T: Default> PartitionIndex<T> {
    pub(super) fn new(partition: Option<&SeriesPartition>) -> Self {
        Self { bounds: BucketBounds::of(partition), partition: partition.cloned(), ..Self::default() }
    }

    #[inline]
    fn outside_number(&mut self, key: &[u8]) -> Option<u32> {
        let partition = self.partition.as_ref()?;
        let hash = partition.hash(key, &mut self.buffer);
        (!partition.contains(hash)).then_some(hash | OUTSIDE)
    }

    pub(super) fn number(&mut self, key: &[u8]) -> u32 {
        self.outside_number(key).unwrap_or_else(|| self.inside.number(key))
    }

    pub(super) fn numbers(&mut self, keys: &SeriesKeys) -> Vec<u32> {
        let Some(partition) = &self.partition else { return self.inside.numbers(keys) };
        let mut numbers: Vec<u32> = keys.iter().map(|key| partition.hash(key, &mut self.buffer)).collect();
        // Without a branch, because hashes are unpredictable.
        let (mut positions, mut found, mut inside) = (vec![0; keys.len()], 0, SeriesKeys::default());
        for (at, hash) in numbers.iter_mut().enumerate() {
            positions[found] = at;
            found += usize::from(partition.contains(*hash));
            *hash |= OUTSIDE;
        }
        positions.truncate(found);
        self.bounds.read_ahead(&numbers);
        positions.iter().for_each(|at| inside.push(keys.get(*at)));
        positions.into_iter().zip(self.inside.numbers(&inside)).for_each(|(at, number)| numbers[at] = number);
        numbers
    }

    /// Returns the value of a series. If that is outside the partition, adds `amount` to its bucket instead.
    #[inline]
    pub(super) fn value_or_bound(&mut self, number: u32, amount: f64) -> Option<&mut T> {
        if is_inside(number) {
            return Some(self.inside.value_mut(number));
        }
        self.bounds.add(number, amount);
        None
    }

    pub(super) fn bytes(&self) -> usize {
        self.inside.bytes() + self.bounds.bytes()
    }
}

pub(super) fn is_inside(number: u32) -> bool {
    number & OUTSIDE == 0
}
