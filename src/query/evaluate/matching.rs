//! Vector matching for binary operators.
//!
//! Series match if they agree on the labels listed in `on`, or on all labels not listed in `ignoring`. At each point, one side of a match
//! group must have at most one series. Set operators have no such restriction.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::label::Labels;
use millpond_base::mutant;

use super::{BinaryOperation, Series, merge_same_labels, non_empty};
use crate::ast::{BinaryOp, MatchCardinality, VectorMatching};
use crate::error::{OperandSide, QueryError};
use crate::scan::group_labels;

/// The series from the left and right operands of a binary operator that have the same matching labels.
#[derive(Default)]
struct MatchGroup {
    left: Vec<Series>,
    right: Vec<Series>,
}

fn groups(matching: &VectorMatching, left: Vec<Series>, right: Vec<Series>) -> BTreeMap<Labels, MatchGroup> {
    let grouping = matching.grouping();
    let mut groups: BTreeMap<Labels, MatchGroup> = BTreeMap::new();
    for series in left {
        groups.entry(group_labels(&grouping, &series.labels)).or_default().left.push(series);
    }
    for series in right {
        groups.entry(group_labels(&grouping, &series.labels)).or_default().right.push(series);
    }
    groups
}

/// Applies `and`, `or` or `unless`.
pub(super) fn apply_set_operator(
    op: BinaryOp,
    matching: &VectorMatching,
    left: Vec<Series>,
    right: Vec<Series>,
) -> Vec<Series> {
    let points = |series: &[Series]| -> BTreeSet<u32> {
        series.iter().flat_map(|series| &series.points).map(|(point, _)| *point).collect()
    };
    let kept = |mut series: Vec<Series>, keeps: &dyn Fn(&u32) -> bool| {
        series.iter_mut().for_each(|series| series.points.retain(|(point, _)| keeps(point)));
        series
    };
    let group = |MatchGroup { left, right }: MatchGroup| match op {
        BinaryOp::And => {
            let others = points(&right);
            kept(left, &|point| others.contains(point))
        }
        BinaryOp::Unless => {
            let others = points(&right);
            kept(left, &|point| !others.contains(point))
        }
        BinaryOp::Or => {
            let others = points(&left);
            [left, kept(right, &|point| !others.contains(point))].concat()
        }
        BinaryOp::Add
        | BinaryOp::Subtract
        | BinaryOp::Multiply
        | BinaryOp::Divide
        | BinaryOp::Modulo
        | BinaryOp::Power
        | BinaryOp::Compare(_) => unreachable!("not a set operator"),
    };
    let series = groups(matching, left, right).into_values().flat_map(group);
    merge_same_labels(series).expect("series with the same labels are in one group and never share a point")
}

/// The series on the "one" side of one-to-one or many-to-one vector matching, indexed by evaluation step.
struct UniqueMatchSide<'a> {
    series: &'a [Series],
    /// All samples as (evaluation step, index into `series`, value), sorted by step.
    values: Vec<(u32, usize, f64)>,
}

impl<'a> UniqueMatchSide<'a> {
    fn new(series: &'a [Series], side: OperandSide, group: &Labels) -> Result<Self, QueryError> {
        let mut values: Vec<(u32, usize, f64)> = Vec::new();
        for (index, series) in series.iter().enumerate() {
            values.extend(series.points.iter().map(|(point, value)| (*point, index, *value)));
        }
        values.sort_by_key(|(point, ..)| *point);
        if let Some(pair) = values.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(QueryError::ManyToMany {
                group: group.to_string(),
                side,
                first: series[pair[1].1].labels.to_string(),
                second: series[pair[0].1].labels.to_string(),
            });
        }
        Ok(Self { series, values })
    }

    fn at(&self, point: u32) -> Option<(&'a Series, usize, f64)> {
        let at = self.values.binary_search_by_key(&point, |(point, ..)| *point).ok()?;
        let (_, index, value) = self.values[at];
        Some((&self.series[index], index, value))
    }
}

/// Applies an arithmetic or comparison operator to two vectors.
pub(super) fn apply_binary_operator(
    operation: BinaryOperation,
    matching: &VectorMatching,
    cardinality: &MatchCardinality,
    left: Vec<Series>,
    right: Vec<Series>,
) -> Result<Vec<Series>, QueryError> {
    let mut found = Vec::new();
    for (labels, MatchGroup { left, right }) in groups(matching, left, right) {
        match cardinality {
            MatchCardinality::OneToOne => found.extend(one_to_one(operation, labels, &left, &right)?),
            MatchCardinality::ManyToOne(included) => {
                let one_side = UniqueMatchSide::new(&right, OperandSide::Right, &labels)?;
                let apply = |many, one| operation.apply(many, one);
                found.extend(left.iter().flat_map(|many| many_to_one(many, &one_side, included, apply)));
            }
            MatchCardinality::OneToMany(included) => {
                let one_side = UniqueMatchSide::new(&left, OperandSide::Left, &labels)?;
                let apply = |many, one| operation.apply(one, many);
                found.extend(right.iter().flat_map(|many| many_to_one(many, &one_side, included, apply)));
            }
        }
    }
    merge_same_labels(found.into_iter()).map_err(|_| QueryError::GroupingNotUnique)
}

fn one_to_one(
    operation: BinaryOperation,
    labels: Labels,
    left: &[Series],
    right: &[Series],
) -> Result<Option<Series>, QueryError> {
    let one_side = UniqueMatchSide::new(right, OperandSide::Right, &labels)?;
    let mut points: Vec<(u32, f64)> = Vec::new();
    for (point, number) in left.iter().flat_map(|series| &series.points) {
        let Some((_, _, other)) = one_side.at(*point) else { continue };
        points.extend(operation.apply(*number, other).map(|result| (*point, result)));
    }
    points.sort_by_key(|(point, _)| *point);
    if points.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err(QueryError::ManyToOne);
    }
    Ok(non_empty(vec![Series { labels, points }]).pop())
}

/// Applies a `group_left` or `group_right` operation to one series of the "many" side. Returns a series for each series of the "one" side
/// that it matches at some time.
fn many_to_one(
    many: &Series,
    one_side: &UniqueMatchSide<'_>,
    included: &[String],
    apply: impl Fn(f64, f64) -> Option<f64>,
) -> Vec<Series> {
    let mut found: BTreeMap<usize, Series> = BTreeMap::new();
    let included = if mutant!(GroupLabelsNotTaken) { &[] } else { included };
    for (point, number) in &many.points {
        let Some((one, index, other)) = one_side.at(*point) else { continue };
        let Some(result) = apply(*number, other) else { continue };
        let series =
            || Series { labels: with_included_labels(&many.labels, included, &one.labels), points: Vec::new() };
        found.entry(index).or_insert_with(series).points.push((*point, result));
    }
    found.into_values().collect()
}

/// Returns `labels` with the `included` labels copied from `from`. Those that `from` lacks are removed.
fn with_included_labels(labels: &Labels, included: &[String], from: &Labels) -> Labels {
    let own = labels.iter();
    let other = included.iter().map(|name| (name.as_str(), from.get(name).unwrap_or("")));
    Labels::new(own.chain(other))
}
