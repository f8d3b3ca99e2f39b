//! Vector aggregations over series that arrive one by one. They keep only what the result needs, and build no other label sets.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use millpond_base::label::Labels;

use super::Series;
use super::aggregate::top_k;
use crate::ast::{AggregateOp, LabelGrouping, RangeOp};
use crate::range::{PartialAggregate, PartialAggregateKind, UnwrappedSample};
use crate::series::{SeriesIndex, group_key, pairs_of};

/// An aggregation without its operand.
#[derive(Clone, Debug)]
pub(crate) struct Reduction {
    pub(crate) op: AggregateOp,
    pub(crate) parameter: Option<u32>,
    pub(crate) grouping: LabelGrouping,
}

#[derive(Debug)]
pub(crate) enum Reducer {
    Select(Selection),
    Fold(Folding),
}

/// The candidates of `topk` or `bottomk`, or all series.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    ranking: Option<Reduction>,
    kept: Vec<Series>,
    bytes: usize,
    /// `bytes` after the last ranking.
    ranked_bytes: usize,
    /// Without groups, the last value that is kept at each point with enough values.
    cutoffs: BTreeMap<u32, f64>,
}

#[derive(Debug)]
pub(crate) struct Folding {
    op: RangeOp,
    grouping: LabelGrouping,
    groups: SeriesIndex<()>,
    /// By group and point.
    folds: BTreeMap<(u32, u32), PartialAggregate>,
    bytes: usize,
    buffer: Vec<u8>,
}

impl Reducer {
    /// Without a reduction, it keeps every series.
    pub(crate) fn new(reduction: Option<Reduction>) -> Self {
        let Some(reduction) = reduction else { return Self::Select(Selection::default()) };
        let op = match reduction.op {
            AggregateOp::Count => RangeOp::CountOverTime,
            AggregateOp::Sum => RangeOp::SumOverTime,
            AggregateOp::Avg => RangeOp::AvgOverTime,
            AggregateOp::Min => RangeOp::MinOverTime,
            AggregateOp::Max => RangeOp::MaxOverTime,
            AggregateOp::Stddev => RangeOp::StddevOverTime,
            AggregateOp::Stdvar => RangeOp::StdvarOverTime,
            AggregateOp::Topk | AggregateOp::ApproxTopk | AggregateOp::Bottomk => {
                return Self::Select(Selection { ranking: Some(reduction), ..Selection::default() });
            }
            AggregateOp::Sort | AggregateOp::SortDesc => unreachable!("sorting reduces nothing"),
        };
        let (groups, folds, buffer) = Default::default();
        Self::Fold(Folding { op, grouping: reduction.grouping, groups, folds, bytes: 0, buffer })
    }

    /// Adds a series that was not added before.
    pub(crate) fn add(&mut self, key: &[u8], points: Vec<(u32, f64)>) {
        match self {
            Self::Select(selection) => selection.add(key, points),
            Self::Fold(folding) => folding.add(key, points),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Select(selection) => selection.bytes,
            Self::Fold(folding) => folding.bytes + folding.groups.bytes(),
        }
    }

    /// Returns the value that a series must reach to be selected at the first point, if there is one.
    pub(crate) fn cutoff(&mut self) -> Option<f64> {
        let Self::Select(selection) = self else { return None };
        selection.rank();
        selection.cutoffs.get(&0).copied()
    }

    /// Returns the series, if the reducer keeps every one.
    pub(crate) fn collected(&mut self) -> Option<&mut Selection> {
        if let Self::Select(all @ Selection { ranking: None, .. }) = self { Some(all) } else { None }
    }

    /// Returns the result, sorted by labels.
    pub(crate) fn finish(self) -> Vec<Series> {
        let mut series = match self {
            Self::Select(mut selection) => {
                selection.rank();
                selection.kept
            }
            Self::Fold(folding) => folding.finish(),
        };
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
        series
    }
}

impl Selection {
    fn is_descending(&self) -> bool {
        self.ranking.as_ref().is_some_and(|ranking| ranking.op != AggregateOp::Bottomk)
    }

    fn add(&mut self, key: &[u8], mut points: Vec<(u32, f64)>) {
        let is_beaten = |value: f64, cutoff: f64| if self.is_descending() { value < cutoff } else { value > cutoff };
        points.retain(|(point, value)| !self.cutoffs.get(point).is_some_and(|cutoff| is_beaten(*value, *cutoff)));
        if points.is_empty() {
            return;
        }
        let series = Series { labels: Labels::new(pairs_of(key)), points };
        self.bytes += series.bytes();
        self.kept.push(series);
        if self.bytes > 2 * self.ranked_bytes {
            self.rank();
        }
    }

    fn rank(&mut self) {
        let Some(Reduction { parameter, grouping, .. }) = self.ranking.clone() else { return };
        let (count, is_descending) = (parameter.unwrap_or(0), self.is_descending());
        self.update(|kept| *kept = top_k(count, is_descending, &grouping, std::mem::take(kept)));
        self.ranked_bytes = self.bytes;
        if grouping.is_single() {
            let mut last = BTreeMap::new();
            for (point, value) in self.kept.iter().flat_map(|series| &series.points).filter(|it| !it.1.is_nan()) {
                let (values, last) = last.entry(*point).or_insert((0, *value));
                (*values, *last) = (*values + 1, if is_descending { value.min(*last) } else { value.max(*last) });
            }
            self.cutoffs =
                last.into_iter().filter_map(|(point, it)| (it.0 == count).then_some((point, it.1))).collect();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn update<T>(&mut self, change: impl FnOnce(&mut Vec<Series>) -> T) -> T {
        let outcome = change(&mut self.kept);
        self.kept.iter_mut().for_each(|series| series.points.shrink_to_fit());
        self.bytes = self.kept.iter().map(Series::bytes).sum();
        outcome
    }
}

impl Folding {
    fn add(&mut self, key: &[u8], points: Vec<(u32, f64)>) {
        let group = self.groups.number(group_key(&self.grouping, key, &mut self.buffer));
        // A count is a sum of ones.
        let kind = PartialAggregateKind::of(self.op);
        for (point, value) in points {
            let sample = UnwrappedSample { timestamp: 0, shard: 0, offset: 0, value: kind.map_or(1.0, |_| value) };
            self.bytes += match self.folds.entry((group, point)) {
                Entry::Occupied(mut known) => known.get_mut().add(sample),
                Entry::Vacant(place) => {
                    place.insert(PartialAggregate::new(kind.unwrap_or(PartialAggregateKind::Sum), sample)).bytes()
                }
            };
        }
    }

    fn finish(self) -> Vec<Series> {
        let keys = self.groups.into_parts().0;
        let mut series: Vec<_> =
            (0..keys.len()).map(|group| Series { labels: keys.labels(group), points: Vec::new() }).collect();
        for ((group, point), fold) in self.folds {
            series[group as usize].points.push((point, fold.value(self.op)));
        }
        super::non_empty(series)
    }
}
