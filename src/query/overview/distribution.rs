//! The distribution of a numeric field, in a form that shards can merge.
//!
//! Values are counted in buckets that are named by the leading bits of the float, so each is at most 1/64 of its values wide.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::quantity;

/// The trailing bits of a float that do not affect its bucket.
const DROPPED_BITS: u32 = 46;
/// Larger numbers are IDs or timestamps rather than measurements.
const MAGNITUDE_MAX: f64 = 1e15;
/// The memory used per bucket, in bytes.
const BUCKET_BYTES: usize = 24;
/// About how many bins a response has.
const BINS: usize = 20;
/// If the largest value is this many times the median, bins grow in steps of 1, 2, 5, 10.
const SKEWED_FROM: f64 = 20.0;

/// What a numeric value measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    Number,
    /// In seconds.
    Duration,
    Bytes,
}

/// Parses a number, a duration or a size.
pub(super) fn measurement(text: &str) -> Option<(Unit, f64)> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || first == '-') {
        return None;
    }
    let number = text.parse().ok().map(|number| (Unit::Number, number));
    let duration = || quantity::duration(text).map(|nanoseconds| (Unit::Duration, nanoseconds / 1e9));
    let bytes =
        || text.ends_with('B').then(|| quantity::bytes(text)).flatten().map(|bytes| (Unit::Bytes, bytes as f64));
    number.or_else(duration).or_else(bytes).filter(|(_, value)| value.abs() < MAGNITUDE_MAX)
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Distribution {
    pub(super) count: u64,
    sum: f64,
    min: f64,
    max: f64,
    are_whole: bool,
    /// Counts by the leading bits of the magnitude, negated for negative values.
    buckets: BTreeMap<i32, u64>,
}

impl Default for Distribution {
    fn default() -> Self {
        Self { count: 0, sum: 0.0, min: MAGNITUDE_MAX, max: -MAGNITUDE_MAX, are_whole: true, buckets: BTreeMap::new() }
    }
}

impl Distribution {
    pub(super) fn bytes(&self) -> usize {
        self.buckets.len() * BUCKET_BYTES
    }

    pub(super) fn add(&mut self, value: f64, count: u64) {
        let bucket = (value.abs().to_bits() >> DROPPED_BITS) as i32;
        *self.buckets.entry(if value < 0.0 { -bucket } else { bucket }).or_default() += count;
        (self.count, self.sum) = (self.count + count, self.sum + value * count as f64);
        (self.min, self.max) = (self.min.min(value), self.max.max(value));
        self.are_whole &= value.fract() == 0.0;
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (bucket, count) in other.buckets {
            let sum = self.buckets.entry(bucket).or_default();
            *sum = sum.saturating_add(count);
        }
        (self.count, self.sum) = (self.count.saturating_add(other.count), self.sum + other.sum);
        (self.min, self.max) = (self.min.min(other.min), self.max.max(other.max));
        self.are_whole &= other.are_whole;
    }

    /// Returns the value closest to zero in each bucket, with its count. Round numbers start a bucket, so they stay in their bin.
    fn points(&self) -> Vec<(f64, u64)> {
        let value =
            |bucket: i32| f64::from_bits(u64::from(bucket.unsigned_abs()) << DROPPED_BITS).copysign(bucket.into());
        self.buckets.iter().map(|(bucket, count)| (value(*bucket).max(self.min).min(self.max), *count)).collect()
    }

    /// Returns the summary for a response. `exact` has every distinct value with its count, if those are known.
    pub(super) fn json(&self, unit: Unit, exact: Option<Vec<(f64, u64)>>) -> Value {
        let mut points = exact.unwrap_or_else(|| self.points());
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let percentile = |percent: u64| {
            let mut left = self.count.saturating_mul(percent).div_ceil(100);
            let reaches = |(_, count): &&(f64, u64)| {
                left = left.saturating_sub(*count);
                left == 0
            };
            points.iter().find(reaches).map_or(self.max, |(value, _)| *value)
        };
        let least_positive = points.iter().map(|(value, _)| *value).find(|value| *value > 0.0);
        let edges = match least_positive
            .filter(|least| self.min >= 0.0 && self.max > SKEWED_FROM * percentile(50).max(*least))
        {
            Some(least) => self.growing_edges(least),
            None => self.even_edges(),
        };
        let mut counts = vec![0_u64; edges.len() - 1];
        for (value, count) in &points {
            let bin = edges[1..counts.len()].partition_point(|edge| edge <= value);
            counts[bin] = counts[bin].saturating_add(*count);
        }
        let bin = |(ends, count): (&[f64], u64)| json!({ "from": ends[0], "to": ends[1], "count": count });
        json!({
            "unit": unit, "count": self.count, "min": self.min, "max": self.max, "mean": self.sum / self.count as f64,
            "p50": percentile(50), "p95": percentile(95), "p99": percentile(99),
            "bins": edges.windows(2).zip(counts).map(bin).collect::<Value>(),
        })
    }

    /// Returns at least two round, evenly spaced edges around all values.
    fn even_edges(&self) -> Vec<f64> {
        let finest = if self.are_whole { 1.0 } else { (self.max.abs().max(self.min.abs()) * 1e-6).max(1e-12) };
        let least = ((self.max - self.min) / BINS as f64).max(finest);
        let (digit, exponent) =
            round_numbers(least).find(|(digit, exponent)| scaled(*digit, *exponent) >= least).unwrap_or((1.0, 0));
        let first = (self.min / scaled(digit, exponent)).floor();
        self.up_to_max((0..).map(|step| scaled((first + f64::from(step)) * digit, exponent)))
    }

    /// Returns edges in steps of 1, 2, 5, 10 around all values, none of which is negative.
    fn growing_edges(&self, least_positive: f64) -> Vec<f64> {
        let edges = round_numbers(least_positive.max(self.max * 1e-6)).map(|(digit, exponent)| scaled(digit, exponent));
        let mut edges = self.up_to_max(edges);
        if edges[0] > self.min {
            edges.insert(0, 0.0);
        }
        edges
    }

    /// Takes ascending edges, at least two, until one is above all values.
    fn up_to_max(&self, all: impl Iterator<Item = f64>) -> Vec<f64> {
        let mut edges = Vec::new();
        for edge in all.take(2 * BINS) {
            edges.push(edge);
            if edge > self.max && edges.len() > 1 {
                break;
            }
        }
        edges
    }
}

/// Returns 1, 2 and 5 times each power of ten, as a digit and an exponent, starting at the power at or below `from`.
fn round_numbers(from: f64) -> impl Iterator<Item = (f64, i32)> {
    let first = from.log10().floor().clamp(-300.0, 300.0) as i32;
    (first..first + BINS as i32).flat_map(|exponent| [1.0, 2.0, 5.0].map(|digit| (digit, exponent)))
}

/// Multiplies by a power of ten. Dividing by an exact power gives the float that the decimal text parses to.
fn scaled(digits: f64, exponent: i32) -> f64 {
    if exponent < 0 { digits / 10_f64.powi(-exponent) } else { digits * 10_f64.powi(exponent) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_durations_and_sizes_are_measurements_and_ids_are_not() {
        assert_eq!(measurement("-1.5"), Some((Unit::Number, -1.5)));
        assert_eq!(measurement("250ms"), Some((Unit::Duration, 0.25)));
        assert_eq!(measurement("2KiB"), Some((Unit::Bytes, 2048.0)));
        for text in ["", "inf", "-inf", "1766769439000000000", "12ab", "10.0.0.1"] {
            assert_eq!(measurement(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn bins_hold_every_value_and_percentiles_are_within_two_percent(
            mut values in prop::collection::vec((-20..2_000_i32, -4..4_i32).prop_map(|(digits, exponent)| scaled(digits.into(), exponent)), 1..200),
        ) {
            let (mut distribution, mut other) = (Distribution::default(), Distribution::default());
            values.iter().step_by(2).for_each(|value| distribution.add(*value, 1));
            values.iter().skip(1).step_by(2).for_each(|value| other.add(*value, 1));
            distribution.merge(other);
            values.sort_by(f64::total_cmp);
            let p95 = values[(values.len() * 95).div_ceil(100) - 1];
            let approximate = distribution.json(Unit::Number, None);
            prop_assert!((approximate["p95"].as_f64().unwrap() - p95).abs() <= 0.02 * p95.abs());
            let exact = distribution.json(Unit::Number, Some(values.iter().map(|value| (*value, 1)).collect()));
            for bin in exact["bins"].as_array().unwrap() {
                let range = bin["from"].as_f64().unwrap()..bin["to"].as_f64().unwrap();
                prop_assert_eq!(&bin["count"], values.iter().filter(|value| range.contains(value)).count());
            }
        }
    }
}
