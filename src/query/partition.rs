//! Partitions of a metric query's series by hash, for a query whose series do not fit in memory together.

use std::ops::Range;

use millpond_base::limits::PARTITION_BUCKETS_MAX;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::ast::LabelGrouping;
use crate::series::group_key;

/// The number of hashes that partitions divide.
pub const HASHES: u64 = 1 << 32;

/// The series that one pass reads. Nodes that predate the cluster version `RECOVERY` reject a request that has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesPartition {
    /// The labels to hash, if not all.
    pub labels: Option<LabelGrouping>,
    pub hashes: Range<u64>,
    pub buckets: BucketUse,
    /// Whether a count at one point returns only the fingerprints of its series. Those then place them.
    pub only_fingerprints: bool,
}

/// What a pass does with the buckets, into which the low bits of the hash divide the series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketUse {
    #[default]
    None,
    /// Like `Only`, and returns the [`BucketBounds`] of the series outside the partition.
    Bound(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Reads only the buckets whose bits are set.
    Only(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl SeriesPartition {
    pub(crate) fn is_valid(&self) -> bool {
        let buckets = match &self.buckets {
            BucketUse::None => 1,
            BucketUse::Bound(bits) | BucketUse::Only(bits) => bits.len() * 8,
        };
        buckets.is_power_of_two() && buckets <= PARTITION_BUCKETS_MAX
    }

    /// Returns the hash that places a series. `buffer` is scratch space.
    #[inline]
    pub(crate) fn hash(&self, key: &[u8], buffer: &mut Vec<u8>) -> u32 {
        xxh3_64(self.labels.as_ref().map_or(key, |labels| group_key(labels, key, buffer))) as u32
    }

    #[inline]
    pub(crate) fn contains(&self, hash: u32) -> bool {
        let is_candidate = match &self.buckets {
            BucketUse::Bound(bits) | BucketUse::Only(bits) => {
                bits[(hash as usize / 8) & (bits.len() - 1)] >> (hash % 8) & 1 == 1
            }
            BucketUse::None => true,
        };
        is_candidate & (u64::from(hash) >= self.hashes.start) & (u64::from(hash) < self.hashes.end)
    }
}

/// For each bucket, a little-endian `f32` that the sum of none of its series exceeds. `topk` need not read a bucket whose bound is low.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketBounds(#[serde(with = "serde_bytes")] Vec<u8>);

impl BucketBounds {
    /// The bounds are empty unless the partition asks for them.
    pub(crate) fn of(partition: Option<&SeriesPartition>) -> Self {
        match partition.map(|partition| &partition.buckets) {
            Some(BucketUse::Bound(bits)) => Self(vec![0; bits.len() * 8 * size_of::<f32>()]),
            Some(BucketUse::None | BucketUse::Only(_)) | None => Self::default(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(crate) fn add(&mut self, hash: u32, value: f64) {
        let bounds = self.0.as_chunks_mut().0;
        if let Some(bound) = bounds.get_mut(hash as usize & bounds.len().wrapping_sub(1)) {
            raise(bound, value);
        }
    }

    /// Reads the buckets of some hashes ahead of [`Self::add`], so that their cache misses overlap.
    pub(crate) fn read_ahead(&self, hashes: &[u32]) {
        if let bounds @ [_, ..] = self.0.as_chunks::<4>().0 {
            std::hint::black_box(
                hashes.iter().fold(0, |any, hash| any | bounds[*hash as usize & (bounds.len() - 1)][0]),
            );
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (bound, more) in self.0.as_chunks_mut().0.iter_mut().zip(other.0.as_chunks().0) {
            let sum = (f32::from_le_bytes(*bound) + f32::from_le_bytes(*more)).to_bits();
            *bound = (sum + u32::from(sum > 0 && sum < f32::INFINITY.to_bits())).to_le_bytes();
        }
    }

    /// Keeps [`Self::take_highest`] from returning the buckets whose bits are set.
    pub(crate) fn remove(&mut self, bits: &[u8]) {
        for (bounds, bits) in self.0.as_chunks_mut().0.chunks_mut(8).zip(bits).filter(|(_, bits)| **bits != 0) {
            (0..8).filter(|at| bits >> at & 1 == 1).for_each(|at| bounds[at] = [0; 4]);
        }
    }

    /// Returns a bit for each bucket, which is set for about `count` of the highest bounds that suffice, or `None` if no bound does.
    /// Those buckets are not returned again.
    pub(crate) fn take_highest(&mut self, count: usize, suffices: impl Fn(f64) -> bool) -> Option<Vec<u8>> {
        // The bits of positive floats sort as the floats do. Zero marks a bucket without series, or one that was taken.
        let bounds = self.0.as_chunks().0;
        let open = bounds.iter().map(|bound| u32::from_le_bytes(*bound));
        let mut open: Vec<u32> = open.filter(|bits| *bits > 0 && suffices(f32::from_bits(*bits).into())).collect();
        let last = open.len().min(count).checked_sub(1)?;
        let lowest = *open.select_nth_unstable_by(last, |a, b| b.cmp(a)).1;
        let mut bits = vec![0; bounds.len() / 8];
        for (at, _) in bounds.iter().enumerate().filter(|(_, bound)| u32::from_le_bytes(**bound) >= lowest) {
            bits[at / 8] |= 1 << (at % 8);
        }
        self.remove(&bits);
        Some(bits)
    }
}

/// Rounds up. A negative value may be another series', and NaN ranks last, so neither counts.
#[inline]
fn raise(bound: &mut [u8; 4], value: f64) {
    let sum = (f64::from(f32::from_le_bytes(*bound)) + value.max(0.0)) as f32;
    // Subnormal numbers are slow.
    *bound = (sum.max(f32::MIN_POSITIVE).to_bits() + 1).min(f32::INFINITY.to_bits()).to_le_bytes();
}
