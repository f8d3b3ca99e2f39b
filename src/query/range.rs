//! Range aggregations: the partial aggregates that shards compute, and their evaluation at each point (evaluation time) of a query.
//!
//! Each record falls in the windows of a contiguous range of points, called a [`PointRange`]. Later records have later ranges. Samples with
//! the same range are combined into one partial aggregate, a [`PartialAggregate`], so each sample is stored once however much the windows overlap.
//! Aggregates with the same range merge across shards in any order. The value at a point combines all aggregates whose range contains it.

mod quantile;
mod sketch;
mod slide;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use millpond_base::mutant;
use quantile::quantile;
use serde::{Deserialize, Serialize};
pub use sketch::QuantileSketch;
use slide::slide;

use super::ast::RangeOp;
use super::exact::{ExactMoments, ExactSum, max_ignoring_nan, min_ignoring_nan};
use super::plan::EvalPoints;

/// A conservative estimate of the bytes that `rate_counter` needs per sample during sliding-window evaluation.
const COUNTER_SPAN_BYTES: usize = 256;

/// The evaluation steps of a metric query whose windows contain a given timestamp, as a half-open range of indexes.
pub type PointRange = (u32, u32);

/// Returns the range of evaluation steps whose sliding windows contain `timestamp`, or `None` if there are none. `window` must be positive,
/// and `timestamp` must be after the start of the first window and not after the last evaluation time.
pub fn points_covering(points: EvalPoints, window: i64, timestamp: i64) -> Option<PointRange> {
    let EvalPoints { start, step, count } = points;
    let since = timestamp - start;
    let window = if mutant!(WindowHoldsItsStart) { window + 1 } else { window };
    let first = if since <= 0 { 0 } else { (since - 1) / step + 1 };
    let last = since.saturating_add(window - 1).div_euclid(step).min(i64::from(count) - 1);
    let point = |at: i64| u32::try_from(at).expect("between zero and the number of points");
    (first <= last).then(|| (point(first), point(last + 1)))
}

/// Returns the evaluation steps whose windows contain `timestamp`, like [`points_covering`], and a range of timestamps around it that fall in the same
/// windows.
pub fn points_covering_with_span(
    points: EvalPoints,
    window: i64,
    timestamp: i64,
) -> (Option<PointRange>, RangeInclusive<i64>) {
    let EvalPoints { start, step, count } = points;
    let reach = if mutant!(WindowHoldsItsStart) { window } else { window - 1 };
    let since = timestamp - start;
    // `past` is the number of evaluation times before the timestamp. `held` is the index of the last evaluation time whose window starts
    // before the timestamp.
    let past = if since <= 0 { 0 } else { (since - 1) / step + 1 };
    let held = since.saturating_add(reach).div_euclid(step).min(i64::from(count) - 1);
    let point = |at: i64| at.saturating_mul(step).saturating_add(start);
    let first = if past == 0 { i64::MIN } else { point(past - 1).saturating_add(1) };
    let is_last = held == i64::from(count) - 1 || mutant!(WindowBeginsUnnoticed);
    let last = if is_last { i64::MAX } else { point(held + 1).saturating_sub(reach).saturating_sub(1) };
    (points_covering(points, window, timestamp), first.max(point(held).saturating_sub(reach))..=point(past).min(last))
}

/// The number that `unwrap` extracted from one record, with the record's position.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnwrappedSample {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    pub shard: u32,
    pub offset: u64,
    pub value: f64,
}

impl UnwrappedSample {
    /// Returns the key that totally orders the samples of a query.
    fn key(&self) -> (i64, u32, u64) {
        (self.timestamp, self.shard, self.offset)
    }
}

/// The kind of partial aggregate that a range aggregation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartialAggregateKind {
    /// Only whether a sample exists.
    Presence,
    /// The count and sum.
    Sum,
    /// The moments needed for the variance.
    Moments,
    /// The minimum.
    Least,
    /// The maximum.
    Most,
    /// The earliest sample.
    First,
    /// The latest sample.
    Last,
    /// All values.
    Values,
    /// All values with their timestamps.
    Samples,
    /// The counts of rounded values. Nodes that predate the cluster version `RECOVERY` reject it.
    Sketch,
}

impl PartialAggregateKind {
    /// Returns the kind that `op` needs, or `None` if it does not support `unwrap`.
    pub fn of(op: RangeOp) -> Option<Self> {
        Some(match op {
            RangeOp::CountOverTime | RangeOp::BytesOverTime | RangeOp::BytesRate => return None,
            RangeOp::AbsentOverTime => Self::Presence,
            RangeOp::SumOverTime | RangeOp::AvgOverTime | RangeOp::Rate => Self::Sum,
            RangeOp::StddevOverTime | RangeOp::StdvarOverTime => Self::Moments,
            RangeOp::MinOverTime => Self::Least,
            RangeOp::MaxOverTime => Self::Most,
            RangeOp::FirstOverTime => Self::First,
            RangeOp::LastOverTime => Self::Last,
            RangeOp::QuantileOverTime => Self::Values,
            RangeOp::RateCounter => Self::Samples,
        })
    }

    /// Returns true if the aggregate depends on the timestamps and offsets of its samples.
    pub fn needs_positions(self) -> bool {
        matches!(self, Self::First | Self::Last | Self::Samples)
    }

    /// Returns true if the aggregate keeps every sample.
    pub fn buffers_samples(self) -> bool {
        matches!(self, Self::Values | Self::Samples)
    }
}

/// A partial aggregate, such as a sum or minimum, of the unwrapped values that fall in the same sliding windows of a metric query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartialAggregate {
    /// At least one sample exists.
    Presence,
    /// The count and sum.
    Sum(u64, ExactSum),
    Moments(ExactMoments),
    /// The minimum.
    Least(f64),
    /// The maximum.
    Most(f64),
    First(UnwrappedSample),
    Last(UnwrappedSample),
    /// All values, unordered.
    Values(Vec<f64>),
    /// All samples, unordered.
    Samples(Vec<UnwrappedSample>),
    Sketch(QuantileSketch),
}

impl PartialAggregate {
    /// Creates an aggregate of one sample.
    pub fn new(keep: PartialAggregateKind, sample: UnwrappedSample) -> Self {
        let value = sample.value;
        match keep {
            PartialAggregateKind::Presence => Self::Presence,
            PartialAggregateKind::Sum => {
                let mut sum = ExactSum::default();
                sum.add(value);
                Self::Sum(1, sum)
            }
            PartialAggregateKind::Moments => {
                let mut moments = ExactMoments::default();
                moments.add(value);
                Self::Moments(moments)
            }
            PartialAggregateKind::Least => Self::Least(value),
            PartialAggregateKind::Most => Self::Most(value),
            PartialAggregateKind::First => Self::First(sample),
            PartialAggregateKind::Last => Self::Last(sample),
            PartialAggregateKind::Values => Self::Values(vec![value]),
            PartialAggregateKind::Samples => Self::Samples(vec![sample]),
            PartialAggregateKind::Sketch => {
                let mut sketch = QuantileSketch::default();
                sketch.add(value);
                Self::Sketch(sketch)
            }
        }
    }

    /// Returns the kind of aggregate.
    pub fn kind(&self) -> PartialAggregateKind {
        match self {
            Self::Presence => PartialAggregateKind::Presence,
            Self::Sum(..) => PartialAggregateKind::Sum,
            Self::Moments(_) => PartialAggregateKind::Moments,
            Self::Least(_) => PartialAggregateKind::Least,
            Self::Most(_) => PartialAggregateKind::Most,
            Self::First(_) => PartialAggregateKind::First,
            Self::Last(_) => PartialAggregateKind::Last,
            Self::Values(_) => PartialAggregateKind::Values,
            Self::Samples(_) => PartialAggregateKind::Samples,
            Self::Sketch(_) => PartialAggregateKind::Sketch,
        }
    }

    /// Adds a sample. Returns the growth of [`PartialAggregate::bytes`].
    #[inline]
    pub fn add(&mut self, sample: UnwrappedSample) -> usize {
        match self {
            Self::Presence => {}
            Self::Sum(count, sum) => {
                *count += 1;
                return growth(sum, ExactSum::heap_bytes, |sum| sum.add(sample.value));
            }
            Self::Moments(moments) => {
                return growth(moments, ExactMoments::heap_bytes, |moments| moments.add(sample.value));
            }
            Self::Least(value) => *value = min_ignoring_nan(*value, sample.value),
            Self::Most(value) => *value = max_ignoring_nan(*value, sample.value),
            Self::First(held) => *held = earlier(*held, sample),
            Self::Last(held) => *held = later(*held, sample),
            Self::Values(held) => {
                return growth(held, Vec::capacity, |held| held.push(sample.value)) * size_of::<f64>();
            }
            Self::Samples(held) => return growth(held, Vec::capacity, |held| held.push(sample)) * COUNTER_SPAN_BYTES,
            Self::Sketch(sketch) => {
                return growth(sketch, QuantileSketch::heap_bytes, |sketch| sketch.add(sample.value));
            }
        }
        0
    }

    /// Adds samples of which only the values are known. Returns the growth of [`PartialAggregate::bytes`].
    ///
    /// # Panics
    /// If the aggregate needs the positions of its samples.
    pub fn add_values(&mut self, values: &[f64]) -> usize {
        match self {
            Self::Presence => {}
            Self::Sum(count, sum) => {
                *count += values.len() as u64;
                return growth(sum, ExactSum::heap_bytes, |sum| sum.add_all(values));
            }
            Self::Moments(moments) => {
                return growth(moments, ExactMoments::heap_bytes, |moments| {
                    values.iter().for_each(|value| moments.add(*value))
                });
            }
            Self::Least(least) => *least = values.iter().copied().fold(*least, min_ignoring_nan),
            Self::Most(most) => *most = values.iter().copied().fold(*most, max_ignoring_nan),
            Self::Values(held) => return growth(held, Vec::capacity, |held| held.extend(values)) * size_of::<f64>(),
            Self::Sketch(sketch) => {
                return growth(sketch, QuantileSketch::heap_bytes, |sketch| {
                    values.iter().for_each(|value| sketch.add(*value))
                });
            }
            Self::First(_) | Self::Last(_) | Self::Samples(_) => unreachable!("the samples have no positions"),
        }
        0
    }

    /// Merges another aggregate into this one. The result does not depend on the order of merging.
    ///
    /// # Panics
    /// If `other` is of a different kind.
    pub fn merge(&mut self, other: &Self) {
        match (self, other) {
            (Self::Presence, Self::Presence) => {}
            (Self::Sum(count, sum), Self::Sum(more, other)) => {
                *count = count.saturating_add(*more);
                sum.merge(other);
            }
            (Self::Moments(moments), Self::Moments(other)) => moments.merge(other),
            (Self::Least(value), Self::Least(other)) => *value = min_ignoring_nan(*value, *other),
            (Self::Most(value), Self::Most(other)) => *value = max_ignoring_nan(*value, *other),
            (Self::First(held), Self::First(other)) => *held = earlier(*held, *other),
            (Self::Last(held), Self::Last(other)) => *held = later(*held, *other),
            (Self::Values(held), Self::Values(other)) => held.extend(other),
            (Self::Samples(held), Self::Samples(other)) => held.extend(other),
            (Self::Sketch(sketch), Self::Sketch(other)) => sketch.merge(other),
            (
                Self::Presence
                | Self::Sum(..)
                | Self::Moments(_)
                | Self::Least(_)
                | Self::Most(_)
                | Self::First(_)
                | Self::Last(_)
                | Self::Values(_)
                | Self::Samples(_)
                | Self::Sketch(_),
                other,
            ) => unreachable!("all aggregates of a request have the same kind, but found {:?}", other.kind()),
        }
    }

    /// Like [`PartialAggregate::merge`], but returns the growth in memory. Buffered samples count as much as they did in `other`.
    pub fn merge_measured(&mut self, other: &Self) -> usize {
        let before = self.bytes();
        self.merge(other);
        if self.kind().buffers_samples() { other.bytes() } else { self.bytes().saturating_sub(before) }
    }

    /// Estimates the memory used, including the map key.
    pub fn bytes(&self) -> usize {
        // Double the entry size, because the nodes of the `BTreeMap` that stores it may be only half full.
        2 * size_of::<(PointRange, Self)>()
            + match self {
                Self::Sum(_, sum) => sum.heap_bytes(),
                Self::Moments(moments) => moments.heap_bytes(),
                Self::Values(values) => values.capacity() * size_of::<f64>(),
                Self::Samples(samples) => samples.capacity() * COUNTER_SPAN_BYTES,
                Self::Sketch(sketch) => sketch.heap_bytes(),
                Self::Presence | Self::Least(_) | Self::Most(_) | Self::First(_) | Self::Last(_) => 0,
            }
    }

    /// Returns the number of individually buffered samples.
    pub fn buffered_samples(&self) -> usize {
        match self {
            Self::Values(values) => values.len(),
            Self::Samples(samples) => samples.len(),
            Self::Presence
            | Self::Sum(..)
            | Self::Moments(_)
            | Self::Least(_)
            | Self::Most(_)
            | Self::First(_)
            | Self::Last(_)
            | Self::Sketch(_) => 0,
        }
    }

    /// Returns the result of `op`, which for a rate is still a sum.
    pub(crate) fn value(&self, op: RangeOp) -> f64 {
        match self {
            Self::Presence => 1.0,
            Self::Sum(count, sum) if op == RangeOp::AvgOverTime => sum.value() / *count as f64,
            Self::Sum(_, sum) => sum.value(),
            Self::Moments(moments) if op == RangeOp::StddevOverTime => moments.variance().sqrt(),
            Self::Moments(moments) => moments.variance(),
            Self::Least(value) | Self::Most(value) => *value,
            Self::First(sample) | Self::Last(sample) => sample.value,
            Self::Values(_) | Self::Samples(_) | Self::Sketch(_) => {
                unreachable!("quantiles and counters are evaluated separately")
            }
        }
    }
}

/// Changes `part` with `add`, and returns by how much its `size` grew.
#[inline]
fn growth<T>(part: &mut T, size: impl Fn(&T) -> usize, add: impl FnOnce(&mut T)) -> usize {
    let before = size(part);
    add(part);
    size(part) - before
}

fn earlier(a: UnwrappedSample, b: UnwrappedSample) -> UnwrappedSample {
    if b.key() < a.key() { b } else { a }
}

fn later(a: UnwrappedSample, b: UnwrappedSample) -> UnwrappedSample {
    if b.key() > a.key() { b } else { a }
}

/// The partial aggregates of one series, keyed by the range of evaluation steps that each contributes to.
pub type SeriesAggregates = BTreeMap<PointRange, PartialAggregate>;

/// Computes the value of a range aggregation, such as `rate`, at each evaluation time from the shards' merged results.
#[derive(Clone, Copy, Debug)]
pub struct RangeEvaluator {
    pub op: RangeOp,
    /// The quantile, for `quantile_over_time`.
    pub parameter: Option<f64>,
    /// The window in nanoseconds.
    pub window: i64,
    /// The evaluation times, shifted by the offset.
    pub points: EvalPoints,
}

impl RangeEvaluator {
    /// Divides a window's sum by its length, if the result is a rate.
    pub(crate) fn of_sum(&self, sum: f64) -> f64 {
        if self.op.is_rate() { sum / (self.window as f64 / 1e9) } else { sum }
    }

    /// Converts the record or byte count at each evaluation step into the series value, dividing by the window length for rates.
    pub fn evaluate_counts(&self, counts: Vec<(u32, u64)>) -> Vec<(u32, f64)> {
        counts.into_iter().map(|(point, count)| (point, self.of_sum(count as f64))).collect()
    }

    /// Evaluates `absent_over_time`: returns the value 1 for every evaluation step that is not in `present`.
    pub fn absent(&self, present: impl Iterator<Item = u32>) -> Vec<(u32, f64)> {
        let mut absent = vec![true; self.points.count as usize];
        present.for_each(|point| absent[point as usize] = false);
        (0..self.points.count).zip(absent).filter(|(_, absent)| *absent).map(|(point, _)| (point, 1.0)).collect()
    }

    /// Computes a series' value at each evaluation step from its partial aggregates, which must be of the kind that `op` needs. `Presence`
    /// evaluates to 1.
    pub fn evaluate_folds(&self, folds: SeriesAggregates) -> Vec<(u32, f64)> {
        let count = self.points.count;
        match self.op {
            RangeOp::QuantileOverTime if matches!(folds.values().next(), Some(PartialAggregate::Sketch(_))) => {
                sketch::quantile(self.parameter.unwrap_or(f64::NAN), &folds)
            }
            RangeOp::QuantileOverTime => quantile(self.parameter.unwrap_or(f64::NAN), folds, count),
            RangeOp::RateCounter => self.rate_counter(folds),
            RangeOp::CountOverTime
            | RangeOp::Rate
            | RangeOp::BytesOverTime
            | RangeOp::BytesRate
            | RangeOp::SumOverTime
            | RangeOp::AvgOverTime
            | RangeOp::MinOverTime
            | RangeOp::MaxOverTime
            | RangeOp::FirstOverTime
            | RangeOp::LastOverTime
            | RangeOp::StddevOverTime
            | RangeOp::StdvarOverTime
            | RangeOp::AbsentOverTime => {
                let mut values = Vec::new();
                let join = |left: &mut PartialAggregate, right: &PartialAggregate| left.merge(right);
                slide(folds.into_iter().collect(), count, join, |point, fold| {
                    values.push((point, self.of_sum(fold.value(self.op))))
                });
                values
            }
        }
    }

    fn rate_counter(&self, folds: SeriesAggregates) -> Vec<(u32, f64)> {
        let samples = |(range, fold): (PointRange, PartialAggregate)| match fold {
            PartialAggregate::Samples(samples) => samples.into_iter().map(|sample| (range, sample)).collect(),
            PartialAggregate::Presence
            | PartialAggregate::Sum(..)
            | PartialAggregate::Moments(_)
            | PartialAggregate::Least(_)
            | PartialAggregate::Most(_)
            | PartialAggregate::First(_)
            | PartialAggregate::Last(_)
            | PartialAggregate::Values(_)
            | PartialAggregate::Sketch(_) => Vec::new(),
        };
        let mut samples: Vec<(PointRange, UnwrappedSample)> = folds.into_iter().flat_map(samples).collect();
        samples.sort_by_key(|(_, sample)| sample.key());
        let spans = samples.into_iter().map(|(range, sample)| (range, CounterRunSummary::new(sample))).collect();
        let mut values = Vec::new();
        slide(spans, self.points.count, CounterRunSummary::append, |point, span| {
            let at = self.points.at(point);
            values.push((point, span.rate(at, self.window)));
        });
        values
    }
}

/// A summary of consecutive samples of a counter.
#[derive(Clone, Debug)]
struct CounterRunSummary {
    first: UnwrappedSample,
    last: UnwrappedSample,
    count: u64,
    /// The sum of the counter's values just before each reset.
    resets: ExactSum,
}

impl CounterRunSummary {
    fn new(sample: UnwrappedSample) -> Self {
        Self { first: sample, last: sample, count: 1, resets: ExactSum::default() }
    }

    /// Extends this summary with that of the counter samples that directly follow.
    fn append(&mut self, next: &Self) {
        if next.first.value < self.last.value {
            self.resets.add(self.last.value);
        }
        self.resets.merge(&next.resets);
        self.count += next.count;
        self.last = next.last;
    }

    /// Returns the per-second increase in the window that ends at `at`, like Prometheus's `rate`.
    ///
    /// The increase is extrapolated to a window edge if that is within about one average sample interval, and otherwise by half an
    /// interval. It is never extrapolated back below zero. If all samples have the same timestamp, the rate is 0.
    fn rate(&self, at: i64, window: i64) -> f64 {
        let seconds = |from: i64, to: i64| to.saturating_sub(from) as f64 / 1e9;
        let sampled = seconds(self.first.timestamp, self.last.timestamp);
        if sampled == 0.0 {
            return 0.0;
        }
        let mut increase = self.resets.clone();
        increase.add(self.last.value);
        increase.add(-self.first.value);
        let increase = increase.value();
        let apart = sampled / (self.count - 1) as f64;
        let reached = |distance: f64| if distance >= apart * 1.1 { apart / 2.0 } else { distance };
        let mut before = reached(seconds(at.saturating_sub(window), self.first.timestamp));
        if increase > 0.0 && self.first.value >= 0.0 {
            before = before.min(sampled * (self.first.value / increase));
        }
        let after = reached(seconds(self.last.timestamp, at));
        increase * ((sampled + before + after) / sampled / (window as f64 / 1e9))
    }
}

#[cfg(test)]
mod tests;
