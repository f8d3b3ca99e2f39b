//! Quantiles of more values than a query may buffer. Each value is rounded to eight significant bits, which changes it by under 0.4%,
//! and the equal ones are counted. The result does not depend on the order of adding or merging.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::quantile::interpolate;
use super::{PartialAggregate, SeriesAggregates};

/// The low bits of a float that rounding clears. In a slot, they hold the count.
const COUNT_BITS: u32 = 45;
const COUNT: u64 = (1 << COUNT_BITS) - 1;
const SIGN: u64 = 1 << 63;

/// A hash table of rounded values and their counts. It is sent as a list of the slots in use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct QuantileSketch {
    /// The length is a power of two, and at least half of the slots are free, which 0 marks.
    slots: Vec<u64>,
    used: usize,
}

/// Returns the bits of a rounded value, changed so that they sort as the values do, with NaN first.
#[inline]
fn key_of(value: f64) -> u64 {
    let magnitude = value.abs().to_bits();
    let rounded = if value.is_finite() { (magnitude + COUNT / 2 + 1).min(f64::MAX.to_bits()) } else { magnitude };
    let key = if value.is_sign_negative() { !rounded & !SIGN } else { rounded | SIGN };
    if value.is_nan() { 0 } else { key & !COUNT }
}

fn value_of(key: u64) -> f64 {
    f64::from_bits(if key & SIGN == 0 { !key & !COUNT } else { key & !SIGN })
}

impl QuantileSketch {
    #[inline]
    pub(super) fn add(&mut self, value: f64) {
        self.insert(key_of(value) | 1);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.entries().for_each(|entry| self.insert(entry));
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(self.slots.as_slice())
    }

    fn entries(&self) -> impl Iterator<Item = u64> {
        self.slots.iter().copied().filter(|slot| slot & COUNT > 0)
    }

    #[inline]
    fn insert(&mut self, entry: u64) {
        if 2 * self.used >= self.slots.len() {
            self.grow();
        }
        // Similar values get neighbouring slots, and so share cache lines. Double hashing leaves such a cluster quickly.
        let (key, mask) = (entry >> COUNT_BITS, self.slots.len() - 1);
        let mut at = key as usize & mask;
        while self.slots[at] ^ entry > COUNT && self.slots[at] != 0 {
            at = (at + ((key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize | 1)) & mask;
        }
        self.used += usize::from(self.slots[at] == 0);
        self.slots[at] = entry & !COUNT | ((self.slots[at] & COUNT) + (entry & COUNT)).min(COUNT);
    }

    #[cold]
    fn grow(&mut self) {
        let larger = Self::with_capacity(2 * self.used);
        let smaller = std::mem::replace(self, larger);
        self.merge(&smaller);
    }

    fn with_capacity(entries: usize) -> Self {
        Self { slots: vec![0; (2 * entries).next_power_of_two().max(4)], used: 0 }
    }
}

impl From<Vec<u64>> for QuantileSketch {
    fn from(entries: Vec<u64>) -> Self {
        let mut sketch = Self::with_capacity(entries.len());
        entries.into_iter().filter(|entry| entry & COUNT > 0).for_each(|entry| sketch.insert(entry));
        sketch
    }
}

impl From<QuantileSketch> for Vec<u64> {
    fn from(sketch: QuantileSketch) -> Self {
        sketch.entries().collect()
    }
}

/// Like [`super::quantile::quantile`], for sketches.
pub(super) fn quantile(q: f64, folds: &SeriesAggregates) -> Vec<(u32, f64)> {
    let mut changes = Vec::new();
    for ((first, past), fold) in folds {
        if let PartialAggregate::Sketch(sketch) = fold {
            changes.extend([(*first, 1, sketch), (*past, -1, sketch)]);
        }
    }
    changes.sort_by_key(|(point, ..)| *point);
    let (mut window, mut found) = (BTreeMap::<u64, i128>::new(), Vec::new());
    for ((point, sign, sketch), (next, ..)) in changes.iter().zip(changes.iter().skip(1)) {
        sketch
            .entries()
            .for_each(|entry| *window.entry(entry & !COUNT).or_default() += sign * i128::from(entry & COUNT));
        if next > point
            && let Ok(last) = u64::try_from(window.values().sum::<i128>() - 1)
        {
            let nth = |before: u64| {
                let mut seen = 0;
                let found = window.iter().find(|(_, count)| {
                    seen += **count;
                    seen > before.into()
                });
                value_of(*found.expect("the rank is below the total count").0)
            };
            let value = interpolate(q, last, nth);
            found.extend((*point..*next).map(|point| (point, value)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use proptest::num::f64::NORMAL;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rounding_keeps_the_order_and_changes_a_value_by_under_four_in_a_thousand(a in NORMAL, b in NORMAL, sign in -1.0..1.0) {
            let (a, b) = (a.copysign(sign), b.copysign(sign));
            prop_assert!((value_of(key_of(a)) / a - 1.0).abs() < 0.004);
            prop_assert!(key_of(a.min(b)) <= key_of(a.max(b)));
        }
    }

    #[test]
    fn small_integers_and_values_that_are_not_finite_stay_as_they_are() {
        let values = [f64::NEG_INFINITY, -3.0, -0.0, 0.0, 255.0, f64::INFINITY];
        assert_eq!(values.map(|value| value_of(key_of(value)).to_bits()), values.map(f64::to_bits));
        assert!(values.map(key_of).is_sorted() && key_of(f64::NAN) < key_of(values[0]));
        assert!(value_of(key_of(f64::NAN)).is_nan() && value_of(key_of(f64::MAX)).is_finite());
    }
}
