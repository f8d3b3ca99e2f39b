//! Merges the shards' results for one range aggregation.

use std::collections::BTreeSet;

use millpond_base::label::Labels;
use millpond_base::mutant;

use super::mismatch;
use crate::ast::{LabelMatchOp, RangeAggregationExpr, RangeOp};
use crate::error::QueryError;
use crate::evaluate::Series;
use crate::fingerprints::FingerprintSet;
use crate::partial::{CountTable, ITEM_BYTES, PartialAggregateSeries, PartialData};
use crate::plan::{ShardOperation, UnwrapQuery};
use crate::range::{PartialAggregate, PartialAggregateKind, PointRange, RangeEvaluator};
use crate::series::{SeriesIndex, key_of};

/// The partial aggregates of each series, by ascending range.
type FoldsBySeries = SeriesIndex<Vec<(PointRange, PartialAggregate)>>;
type CountsBySeries = SeriesIndex<SeriesPoints>;

/// The counts of one series by ascending point. The single point of an instant query needs no allocation.
#[derive(Debug)]
pub(super) enum SeriesPoints {
    One([(u32, u64); 1]),
    Many(Vec<(u32, u64)>),
}

impl Default for SeriesPoints {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl SeriesPoints {
    fn as_mut_slice(&mut self) -> &mut [(u32, u64)] {
        match self {
            Self::One(point) => point,
            Self::Many(points) => points,
        }
    }

    /// Adds counts to those at the same points. `more` must ascend by point.
    fn add(&mut self, more: &[(u32, u64)]) {
        let add =
            |count: &mut u64, more: u64| *count = count.saturating_add(if mutant!(CountsNotAdded) { 0 } else { more });
        let sum = self.as_mut_slice();
        if sum.iter().map(|(point, _)| point).eq(more.iter().map(|(point, _)| point)) {
            sum.iter_mut().zip(more).for_each(|((_, count), (_, more))| add(count, *more));
        } else if let ([], [point]) = (&*sum, more) {
            *self = Self::One([*point]);
        } else {
            let mut merged = Vec::with_capacity(sum.len() + more.len());
            let mut more = more.iter().copied().peekable();
            for (point, mut count) in sum.iter().copied() {
                merged.extend(std::iter::from_fn(|| more.next_if(|(other, _)| *other < point)));
                more.next_if(|(other, _)| *other == point).into_iter().for_each(|(_, more)| add(&mut count, more));
                merged.push((point, count));
            }
            merged.extend(more);
            merged.shrink_to_fit();
            *self = Self::Many(merged);
        }
    }

    fn into_vec(self) -> Vec<(u32, u64)> {
        match self {
            Self::One(point) => point.into(),
            Self::Many(points) => points,
        }
    }
}

/// The shards' partial results for one range aggregation, merged per series.
#[derive(Debug)]
pub(super) enum RangeAccumulator {
    Counts(CountsBySeries),
    /// The partial aggregates of unwrapped values for each series, and the kind of aggregate that they all are.
    Folds(PartialAggregateKind, FoldsBySeries),
    /// Evaluates to one series without labels, whose value is the number of series.
    Fingerprints(FingerprintSet),
}

/// Adds a shard's counts. Returns the growth in memory, including what the series take once they are evaluated.
fn add_counts(held: &mut CountsBySeries, found: &CountTable) -> usize {
    let mut grown = 0;
    for (series, (key, points)) in held.numbers(found.keys()).into_iter().zip(found.iter()) {
        let sum = held.value_mut(series);
        let before = sum.as_mut_slice().len();
        sum.add(points);
        grown += (sum.as_mut_slice().len() - before) * size_of::<(u32, u64)>()
            + if before == 0 { key.len() + ITEM_BYTES } else { 0 };
    }
    grown
}

impl RangeAccumulator {
    pub(super) fn new(operation: &ShardOperation) -> Self {
        match operation {
            _ if operation.partition().is_some_and(|partition| partition.only_fingerprints) => {
                Self::Fingerprints(FingerprintSet::default())
            }
            ShardOperation::Numbers(UnwrapQuery { keep, .. }) => Self::Folds(*keep, FoldsBySeries::default()),
            ShardOperation::Counts(_)
            | ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => Self::Counts(CountsBySeries::default()),
        }
    }

    /// Merges one shard's counts or partial aggregates. Returns the memory they use in bytes, and how many samples they keep individually
    /// (for `quantile_over_time` and `rate_counter`).
    pub(super) fn add(&mut self, found: PartialData, points: u32) -> Result<(usize, usize), QueryError> {
        match (self, found) {
            (Self::Counts(held), PartialData::Counts(found)) => {
                if found.iter().flat_map(|(_, points)| points).any(|(point, _)| *point >= points) {
                    return Err(mismatch("has points outside the requested range"));
                }
                Ok((add_counts(held, &found), 0))
            }
            (Self::Folds(keep, held), PartialData::Folds(found)) => {
                let folds = found.iter().flat_map(|series| &series.folds);
                if folds.clone().any(|((first, past), fold)| first >= past || *past > points || fold.kind() != *keep) {
                    return Err(mismatch("has points or an aggregation that were not requested"));
                }
                let numbers = folds.map(|(_, fold)| fold.buffered_samples()).sum();
                Ok((found.into_iter().map(|series| add_folds(held, series)).sum(), numbers))
            }
            (Self::Fingerprints(held), PartialData::Fingerprints(found)) => {
                let before = held.bytes();
                held.extend(found.as_slice().ok_or_else(|| mismatch("has an incomplete fingerprint"))?);
                Ok((held.bytes().saturating_sub(before), 0))
            }
            // The read was split.
            (Self::Fingerprints(_), PartialData::Counts(found)) if found.keys().is_empty() => Ok((0, 0)),
            (Self::Counts(_) | Self::Folds(..) | Self::Fingerprints(_), _) => {
                Err(mismatch("has the wrong result type"))
            }
        }
    }

    /// Passes the key and the points of each series to `each`, in no particular order.
    pub(super) fn evaluate(
        self,
        windows: RangeEvaluator,
        mut each: impl FnMut(&[u8], Vec<(u32, f64)>) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        match self {
            Self::Fingerprints(set) => each(&[], Vec::from_iter((set.len() > 0).then_some((0, set.len() as f64)))),
            Self::Counts(index) => index.try_drain(|key, counts| each(key, windows.evaluate_counts(counts.into_vec()))),
            Self::Folds(_, index) => {
                index.try_drain(|key, folds| each(key, windows.evaluate_folds(folds.into_iter().collect())))
            }
        }
    }

    /// Computes the series of the range aggregation, sorted by labels. `reserve` gets the size of each.
    pub(super) fn series(
        self,
        range: &RangeAggregationExpr,
        windows: RangeEvaluator,
        mut reserve: impl FnMut(usize) -> Result<(), QueryError>,
    ) -> Result<Vec<Series>, QueryError> {
        if range.op == RangeOp::AbsentOverTime {
            let mut present = BTreeSet::new();
            self.evaluate(windows, |_, points| {
                present.extend(points.into_iter().map(|(point, _)| point));
                Ok(())
            })?;
            return Ok(vec![Series { labels: equal_labels(range), points: windows.absent(present.into_iter()) }]);
        }
        let mut series = |labels, points: Vec<_>| {
            reserve(points.capacity() * size_of::<(u32, f64)>() + ITEM_BYTES).map(|()| Series { labels, points })
        };
        match self {
            Self::Fingerprints(_) => unreachable!("fingerprints go straight to their reducer"),
            Self::Counts(index) => {
                let sorted = index.into_sorted().into_iter();
                sorted.map(|(labels, counts)| series(labels, windows.evaluate_counts(counts.into_vec()))).collect()
            }
            Self::Folds(_, index) => {
                let sorted = index.into_sorted().into_iter();
                sorted
                    .map(|(labels, folds)| series(labels, windows.evaluate_folds(folds.into_iter().collect())))
                    .collect()
            }
        }
    }
}

/// Adds the partial aggregates of one series. Returns the growth in memory.
fn add_folds(held: &mut FoldsBySeries, PartialAggregateSeries { labels, folds }: PartialAggregateSeries) -> usize {
    let key = key_of(labels.iter().map(|(name, value)| (&**name, &**value)));
    let number = held.number(&key);
    let held = held.value_mut(number);
    let (known, mut grown) = (held.len(), if held.is_empty() { ITEM_BYTES.max(key.len()) } else { 0 });
    held.reserve_exact(folds.len().saturating_sub(known));
    for (range, fold) in folds {
        if let Ok(at) = held[..known].binary_search_by_key(&range, |(range, _)| *range) {
            grown += held[at].1.merge_measured(&fold);
        } else {
            grown += fold.bytes();
            held.push((range, fold));
        }
    }
    held.sort_by_key(|(range, _)| *range);
    grown
}

/// Returns the labels of the series that `absent_over_time` produces: those that appear once in the selector, with `=`.
pub(super) fn equal_labels(range: &RangeAggregationExpr) -> Labels {
    let matchers = &range.logs.matchers;
    let is_unique = |name: &str| matchers.iter().filter(|matcher| matcher.name == name).count() == 1;
    let equal = matchers.iter().filter(|matcher| matcher.op == LabelMatchOp::Equal && is_unique(&matcher.name));
    Labels::new(equal.map(|matcher| (matcher.name.as_str(), matcher.value.as_str())))
}
