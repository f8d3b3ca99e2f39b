//! Vector aggregations and sorting. NaN sorts last in both directions.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use millpond_base::label::Labels;

use super::Series;
use crate::ast::{AggregateOp, LabelGrouping};
use crate::exact::{ExactMoments, ExactSum, max_ignoring_nan, min_ignoring_nan};
use crate::scan::group_labels;

/// Returns the labels and members of each group, sorted by labels.
fn groups(grouping: &LabelGrouping, series: Vec<Series>) -> BTreeMap<Labels, Vec<Series>> {
    if grouping.is_single() && !series.is_empty() {
        return BTreeMap::from([(super::no_labels(), series)]);
    }
    let mut groups: BTreeMap<Labels, Vec<Series>> = BTreeMap::new();
    for series in series {
        groups.entry(group_labels(grouping, &series.labels)).or_default().push(series);
    }
    groups
}

/// Returns all samples of a group of series as (evaluation step, series index, value), sorted by step.
fn by_points(members: &[Series]) -> Vec<(u32, usize, f64)> {
    let mut values = Vec::with_capacity(members.len());
    for (member, series) in members.iter().enumerate() {
        values.extend(series.points.iter().map(|(point, value)| (*point, member, *value)));
    }
    values.sort_by_key(|(point, ..)| *point);
    values
}

/// Aggregates each group into one series.
pub(super) fn aggregate(op: AggregateOp, grouping: &LabelGrouping, mut series: Vec<Series>) -> Vec<Series> {
    // If the shards have already applied the grouping, each series is a group of its own.
    if series.iter().all(|series| series.labels.iter().all(|(name, _)| grouping.keeps(name))) {
        let values = series.iter_mut().flat_map(|series| &mut series.points);
        values.for_each(|(_, value)| *value = fold(op, std::iter::once(*value)));
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
        return series;
    }
    let group = |(labels, members): (Labels, Vec<Series>)| {
        let values = by_points(&members);
        let chunks = values.chunk_by(|a, b| a.0 == b.0);
        let value = |chunk: &[(u32, usize, f64)]| (chunk[0].0, fold(op, chunk.iter().map(|(.., value)| *value)));
        Series { labels, points: chunks.map(value).collect() }
    };
    groups(grouping, series).into_iter().map(group).collect()
}

/// Aggregates the values, of which there must be at least one.
fn fold(op: AggregateOp, values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    match op {
        AggregateOp::Count => count,
        AggregateOp::Min => values.fold(f64::NAN, min_ignoring_nan),
        AggregateOp::Max => values.fold(f64::NAN, max_ignoring_nan),
        AggregateOp::Sum | AggregateOp::Avg => {
            let mut sum = ExactSum::default();
            values.for_each(|value| sum.add(value));
            if op == AggregateOp::Avg { sum.value() / count } else { sum.value() }
        }
        AggregateOp::Stddev | AggregateOp::Stdvar => {
            let mut moments = ExactMoments::default();
            values.for_each(|value| moments.add(value));
            if op == AggregateOp::Stddev { moments.variance().sqrt() } else { moments.variance() }
        }
        AggregateOp::Topk
        | AggregateOp::Bottomk
        | AggregateOp::ApproxTopk
        | AggregateOp::Sort
        | AggregateOp::SortDesc => unreachable!("these functions select or sort series instead of aggregating them"),
    }
}

fn order(descending: bool, a: f64, b: f64) -> Ordering {
    match (a.is_nan(), b.is_nan()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) if descending => b.total_cmp(&a),
        (false, false) => a.total_cmp(&b),
    }
}

/// Implements `topk` and `bottomk`: keeps the `count` largest or smallest values of each group at each point. Ties go to the series whose
/// labels sort first.
pub(super) fn top_k(count: u32, largest: bool, grouping: &LabelGrouping, series: Vec<Series>) -> Vec<Series> {
    let mut kept = Vec::new();
    for mut members in groups(grouping, series).into_values() {
        members.sort_by(|a, b| a.labels.cmp(&b.labels));
        let mut values = by_points(&members);
        members.iter_mut().for_each(|member| member.points.clear());
        for chunk in values.chunk_by_mut(|a, b| a.0 == b.0) {
            if chunk.len() > count as usize {
                chunk.select_nth_unstable_by(count as usize, |a, b| order(largest, a.2, b.2).then(a.1.cmp(&b.1)));
            }
            for (point, member, value) in chunk.iter().take(count as usize) {
                members[*member].points.push((*point, *value));
            }
        }
        kept.extend(super::non_empty(members));
    }
    kept.sort_by(|a, b| a.labels.cmp(&b.labels));
    kept
}

/// Sorts single-point series by value, then by labels.
pub(super) fn sorted(mut series: Vec<Series>, descending: bool) -> Vec<Series> {
    let value = |series: &Series| series.points.first().map_or(f64::NAN, |(_, value)| *value);
    series.sort_by(|a, b| order(descending, value(a), value(b)).then_with(|| a.labels.cmp(&b.labels)));
    series
}
