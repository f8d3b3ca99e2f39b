//! Order-independent floating-point sums, variances and extremes. Sums are kept exactly and rounded once, so results do not depend on the
//! order of the inputs or on how they are split across shards.
//!
//! A sum is a list of non-overlapping floats, as in J. R. Shewchuk, "Adaptive Precision Floating-Point Arithmetic and Fast Robust Geometric
//! Predicates" (1997). Inputs are scaled by 2^-64, so a sum of fewer than 2^63 values cannot overflow before it is rounded. Bits below
//! 2^-1010 are lost.

use serde::{Deserialize, Serialize};

/// 2^-64. Inputs are multiplied by this so that intermediate sums cannot overflow.
const SCALE: f64 = 1.0 / 18_446_744_073_709_551_616.0;

/// The most numbers that [`ExactSum::add_all`] splits at one position. A power of two.
const SPLIT_CHUNK: usize = 256;
/// The magnitudes that it splits. Outside them, the split could overflow or lose bits to `SCALE`.
const SPLIT_RANGE: (f64, f64) = (1e-200, 1e200);
/// The number of independent sums, which lets the CPU add several numbers at once.
const LANES: usize = 8;

/// A sum of floats that is kept without rounding error, so it does not depend on the order of additions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExactSum {
    /// Floats whose exact sum is the total times 2^-64. They are non-zero, have no overlapping bits, and increase in magnitude.
    parts: Vec<f64>,
    /// The sum of the non-finite inputs, or 0 if there were none.
    beyond: f64,
}

/// Returns `a + b` as a float, and the rounding error of that addition.
fn two_sum(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let of_b = sum - a;
    (sum, (a - (sum - of_b)) + (b - of_b))
}

/// Returns the sum of up to `SPLIT_CHUNK` numbers if all are integers from 0 to 2^40, as sizes and counts are.
#[inline]
fn sum_of_small_integers(numbers: &[f64]) -> Option<f64> {
    // Adding this rounds a number to an integer, which is then the low bits of the result.
    const SHIFT: f64 = (3_u64 << 51) as f64;
    let add = |(sum, stray): (u64, u64), number: &f64| {
        let integer = (number + SHIFT).to_bits().wrapping_sub(SHIFT.to_bits());
        (sum.wrapping_add(integer), stray | (number + SHIFT - SHIFT).to_bits() ^ number.to_bits() | integer >> 40)
    };
    // A column of decimals mostly fails at its first number.
    let (sum, stray) =
        numbers.first().filter(|first| add((0, 0), first).1 == 0).map(|_| numbers.iter().fold((0, 0), add))?;
    (stray == 0).then_some(sum as f64)
}

impl ExactSum {
    #[inline]
    pub fn add(&mut self, number: f64) {
        if number.is_finite() { self.grow(number * SCALE) } else { self.beyond += number }
    }

    /// Adds all numbers, with the same result as adding each.
    ///
    /// Each pass splits off the bits of all numbers down to a common position, high enough that those parts sum without rounding in any
    /// order (Rump, Ogita and Oishi, "Accurate Floating-Point Summation", 2008). Typical decimals take two passes.
    pub fn add_all(&mut self, numbers: &[f64]) {
        let mut buffer = [0.0; SPLIT_CHUNK];
        for chunk in numbers.chunks(SPLIT_CHUNK) {
            if let Some(sum) = sum_of_small_integers(chunk) {
                self.add(sum);
                continue;
            }
            let rest = &mut buffer[..chunk.len().next_multiple_of(LANES)];
            rest[..chunk.len()].copy_from_slice(chunk);
            rest[chunk.len()..].fill(0.0);
            loop {
                // The sum of the magnitudes bounds every partial sum.
                let mut bounds = [0.0; LANES];
                for lanes in rest.as_chunks::<LANES>().0 {
                    bounds.iter_mut().zip(lanes).for_each(|(bound, number)| *bound += f64::abs(*number));
                }
                let bound: f64 = bounds.iter().sum();
                if !(SPLIT_RANGE.0..SPLIT_RANGE.1).contains(&bound) {
                    rest.iter().take_while(|_| bound != 0.0).for_each(|number| self.add(*number));
                    break;
                }
                let (shift, mut sums) = (f64::from_bits(bound.to_bits() >> 52 << 52) * 8.0, [0.0; LANES]);
                for lanes in rest.as_chunks_mut::<LANES>().0 {
                    for (sum, number) in sums.iter_mut().zip(lanes) {
                        let high = (shift + *number) - shift;
                        (*sum, *number) = (*sum + high, *number - high);
                    }
                }
                self.add(sums.iter().sum());
            }
        }
    }

    pub fn merge(&mut self, other: &Self) {
        other.parts.iter().for_each(|part| self.grow(*part));
        self.beyond += other.beyond;
    }

    /// Returns the sum, rounded to nearest with ties to even.
    pub fn value(&self) -> f64 {
        if self.beyond == 0.0 { self.rounded() / SCALE } else { self.beyond }
    }

    pub fn heap_bytes(&self) -> usize {
        self.parts.capacity() * size_of::<f64>()
    }

    /// Adds `a * b` without rounding error. The caller has already applied `SCALE`. Neither the product nor its lowest bit may overflow or
    /// underflow.
    fn grow_product(&mut self, a: f64, b: f64) {
        let product = a * b;
        self.grow(a.mul_add(b, -product));
        self.grow(product);
    }

    #[inline]
    fn grow(&mut self, mut number: f64) {
        let mut kept = 0;
        for at in 0..self.parts.len() {
            let (sum, rest) = two_sum(number, self.parts[at]);
            number = sum;
            if rest != 0.0 {
                self.parts[kept] = rest;
                kept += 1;
            }
        }
        self.parts.truncate(kept);
        if number != 0.0 {
            self.parts.push(number);
        }
    }

    /// Rounds the exact sum to one float, still multiplied by `SCALE`. If the largest components fall halfway between two floats, the sign
    /// of the next component breaks the tie.
    fn rounded(&self) -> f64 {
        let mut parts = self.parts.iter().rev().copied();
        let mut sum = parts.next().unwrap_or(0.0);
        let mut rest = 0.0;
        for part in parts.by_ref() {
            (sum, rest) = two_sum(sum, part);
            if rest != 0.0 {
                break;
            }
        }
        if let Some(below) = parts.next()
            && (rest < 0.0) == (below < 0.0)
        {
            let away = sum + rest * 2.0;
            if away - sum == rest * 2.0 {
                return away;
            }
        }
        sum
    }
}

/// The range of magnitudes within which all products needed for a variance are exact.
const EXACT_SQUARE_RANGE: (f64, f64) = (1e-100, 1e140);

/// The count, sum and sum of squares of a set of values. Magnitudes below 1e-100 count as zero.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExactMoments {
    count: u64,
    sum: ExactSum,
    squares: ExactSum,
}

impl ExactMoments {
    pub fn add(&mut self, number: f64) {
        self.count += 1;
        if number.abs() <= EXACT_SQUARE_RANGE.1 {
            let number = if number.abs() < EXACT_SQUARE_RANGE.0 { 0.0 } else { number };
            self.sum.add(number);
            self.squares.grow_product(number * SCALE, number * SCALE);
        } else {
            self.sum.beyond = f64::NAN;
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.sum.merge(&other.sum);
        self.squares.merge(&other.squares);
    }

    /// Returns the population variance, or NaN if there are no values or a magnitude exceeds 1e140.
    pub fn variance(&self) -> f64 {
        if self.sum.beyond != 0.0 {
            return f64::NAN;
        }
        let count = self.count as f64;
        let mut spread = ExactSum::default();
        self.squares.parts.iter().for_each(|part| spread.grow_product(*part, count));
        for left in &self.sum.parts {
            self.sum.parts.iter().for_each(|right| spread.grow_product(-left, *right));
        }
        spread.rounded() / (count * count) / SCALE / SCALE
    }

    pub fn heap_bytes(&self) -> usize {
        self.sum.heap_bytes() + self.squares.heap_bytes()
    }
}

/// Returns the smaller value. The result is NaN only if both are NaN.
pub fn min_ignoring_nan(a: f64, b: f64) -> f64 {
    if a.is_nan() || (!b.is_nan() && b.total_cmp(&a).is_lt()) { b } else { a }
}

/// Returns the larger value. The result is NaN only if both are NaN.
pub fn max_ignoring_nan(a: f64, b: f64) -> f64 {
    if a.is_nan() || (!b.is_nan() && b.total_cmp(&a).is_gt()) { b } else { a }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sum(numbers: &[f64]) -> ExactSum {
        numbers.iter().fold(ExactSum::default(), |mut sum, number| {
            sum.add(*number);
            sum
        })
    }

    fn moments(numbers: &[f64]) -> ExactMoments {
        numbers.iter().fold(ExactMoments::default(), |mut moments, number| {
            moments.add(*number);
            moments
        })
    }

    fn bits(number: f64) -> u64 {
        if number.is_nan() { f64::NAN.to_bits() } else { number.to_bits() }
    }

    #[test]
    fn a_sum_is_rounded_once() {
        for (numbers, expected) in [
            (&[][..], 0.0),
            (&[0.1; 10], 1.0),
            (&[1e100, 1.0, -1e100], 1.0),
            (&[1e308, 1e308, -1e308], 1e308),
            (&[f64::MAX, f64::MAX], f64::INFINITY),
            (&[1e16, 1.0, 1e-16], 10_000_000_000_000_002.0),
            (&[1e16, 1.0], 1e16),
            (&[f64::INFINITY, 1.0], f64::INFINITY),
            (&[f64::NEG_INFINITY, 1e308], f64::NEG_INFINITY),
        ] {
            assert_eq!(sum(numbers).value(), expected, "{numbers:?}");
        }
        assert!(sum(&[f64::INFINITY, f64::NEG_INFINITY]).value().is_nan());
        assert!(sum(&[f64::NAN, 1.0]).value().is_nan());
    }

    #[test]
    fn variance_is_accurate_with_a_large_mean() {
        assert_eq!(moments(&[1e9 + 4.0, 1e9 + 7.0, 1e9 + 13.0, 1e9 + 16.0]).variance(), 22.5);
        assert_eq!(moments(&[2.0, 4.0, 4.0, 4.0, 5.0, 5.0, 7.0, 9.0]).variance(), 4.0);
        assert_eq!(moments(&[0.1]).variance(), 0.0);
        assert!(moments(&[]).variance().is_nan());
        assert!(moments(&[f64::INFINITY, 1.0]).variance().is_nan());
    }

    #[test]
    fn min_and_max_ignore_nan() {
        assert_eq!((min_ignoring_nan(f64::NAN, 1.0), min_ignoring_nan(1.0, f64::NAN)), (1.0, 1.0));
        assert_eq!((max_ignoring_nan(f64::NAN, 1.0), max_ignoring_nan(1.0, f64::NAN)), (1.0, 1.0));
        assert!(min_ignoring_nan(f64::NAN, f64::NAN).is_nan() && max_ignoring_nan(f64::NAN, f64::NAN).is_nan());
        assert_eq!(
            (min_ignoring_nan(1.0, f64::NEG_INFINITY), max_ignoring_nan(-1.0, f64::INFINITY)),
            (f64::NEG_INFINITY, f64::INFINITY)
        );
    }

    fn number() -> impl Strategy<Value = f64> {
        prop_oneof![
            8 => -1e3..1e3_f64,
            4 => any::<f64>(),
            1 => prop::sample::select(vec![0.0, -0.0, f64::INFINITY, f64::NEG_INFINITY, f64::NAN, f64::MAX, f64::MIN]),
        ]
    }

    proptest! {
        #[test]
        fn adding_a_slice_equals_adding_each_number(
            numbers in prop::collection::vec(prop_oneof![
                20 => (-99_999_i32..99_999).prop_map(|digits| f64::from(digits) / 1e3),
                20 => any::<i64>().prop_map(|integer| integer as f64),
                1 => prop::num::f64::ANY,
            ], 0..600),
            only_moderate in any::<bool>(),
        ) {
            let numbers: Vec<f64> = numbers.into_iter().filter(|number| !only_moderate || number.abs() < 1e100).collect();
            let (mut each, mut all) = (ExactSum::default(), ExactSum::default());
            numbers.iter().for_each(|number| each.add(*number));
            all.add_all(&numbers);
            prop_assert!(each.value() == all.value() || each.value().is_nan() && all.value().is_nan());
            each.parts.iter().for_each(|part| all.grow(-part));
            prop_assert_eq!(all.rounded(), 0.0);
        }

        #[test]
        fn results_do_not_depend_on_order_or_partitioning(
            numbers in prop::collection::vec(number(), 0..20),
            order in Just((0..20_usize).collect::<Vec<_>>()).prop_shuffle(),
            parts in prop::collection::vec(0_usize..4, 20),
        ) {
            let shuffled: Vec<f64> = order.iter().filter_map(|at| numbers.get(*at)).copied().collect();
            let (mut merged, mut spread) = (ExactSum::default(), ExactMoments::default());
            for part in 0..4 {
                let own: Vec<f64> =
                    shuffled.iter().zip(&parts).filter(|(_, of)| **of == part).map(|(number, _)| *number).collect();
                merged.merge(&sum(&own));
                spread.merge(&moments(&own));
            }
            prop_assert_eq!(bits(merged.value()), bits(sum(&numbers).value()));
            prop_assert_eq!(bits(spread.variance()), bits(moments(&numbers).variance()));
            let fold = |numbers: &[f64], step: fn(f64, f64) -> f64| numbers.iter().copied().fold(f64::NAN, step);
            prop_assert_eq!(bits(fold(&numbers, min_ignoring_nan)), bits(fold(&shuffled, min_ignoring_nan)));
            prop_assert_eq!(bits(fold(&numbers, max_ignoring_nan)), bits(fold(&shuffled, max_ignoring_nan)));
        }

        #[test]
        fn a_sum_of_integers_is_exact(
            numbers in prop::collection::vec(prop_oneof![200 => 0_i64..1 << 40, 1 => -(1_i64 << 52)..1 << 52], 0..600),
        ) {
            let (floats, mut all) = (Vec::from_iter(numbers.iter().map(|number| *number as f64)), ExactSum::default());
            all.add_all(&floats);
            prop_assert_eq!([sum(&floats).value(), all.value()], [numbers.iter().sum::<i64>() as f64; 2]);
        }
    }
}
