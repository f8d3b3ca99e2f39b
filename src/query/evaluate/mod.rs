//! Evaluates a metric expression, given the series of its range aggregations.
//!
//! Each point is evaluated independently, including vector matching and `topk` selection. Points without a value are omitted.

mod aggregate;
mod matching;
mod reduce;
mod replace;

use std::collections::BTreeMap;

use millpond_base::label::Labels;

use super::ast::{AggregateOp, BinaryOp, MetricExpr};
use super::error::QueryError;
use super::partial::ITEM_BYTES;
use super::plan::EvalPoints;
pub(crate) use reduce::{Reducer, Reduction};

/// A labeled time series.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    pub labels: Labels,
    /// Pairs of an evaluation step's index and the value at that step, in ascending order. Steps without a value are omitted.
    pub points: Vec<(u32, f64)>,
}

impl Series {
    /// Estimates the memory used.
    pub(crate) fn bytes(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        labels + self.points.capacity() * size_of::<(u32, f64)>() + ITEM_BYTES
    }
}

/// The result of evaluating a metric expression.
#[derive(Clone, Debug, PartialEq)]
pub enum MetricValue {
    /// A scalar, which has the same value at every evaluation time.
    Scalar(f64),
    /// Non-empty series with distinct labels. They are sorted by labels, unless an instant query uses `sort`.
    Vector(Vec<Series>),
}

/// Evaluates metric expressions at the evaluation times of a query.
#[derive(Clone, Copy, Debug)]
pub struct MetricEvaluator {
    pub points: EvalPoints,
    /// Whether this is an instant query, which is evaluated at a single time.
    pub instant: bool,
}

fn no_labels() -> Labels {
    Labels::new::<&str, &str>([])
}

impl MetricEvaluator {
    /// Returns an unlabeled series with the same value at every evaluation time.
    pub fn constant(&self, number: f64) -> Series {
        Series { labels: no_labels(), points: (0..self.points.count).map(|point| (point, number)).collect() }
    }

    /// Evaluates an expression. `ranges` yields the series of its range aggregations from left to right, each sorted by labels.
    ///
    /// # Errors
    /// If vector matching is ambiguous or produces duplicate series. `QueryError::Parse` if the regex of `label_replace` is invalid.
    ///
    /// # Panics
    /// If `ranges` has too few items, or the expression could not have come from the parser.
    pub fn evaluate(
        &self,
        expr: &MetricExpr,
        ranges: &mut impl Iterator<Item = Vec<Series>>,
    ) -> Result<MetricValue, QueryError> {
        match expr {
            MetricExpr::Number(number) => Ok(MetricValue::Scalar(*number)),
            MetricExpr::Vector(number) => Ok(MetricValue::Vector(vec![self.constant(*number)])),
            MetricExpr::Range(_) => {
                Ok(MetricValue::Vector(non_empty(ranges.next().expect("each range aggregation has a result"))))
            }
            MetricExpr::Aggregate { op, parameter, grouping, inner } => {
                let series = self.evaluate(inner, ranges)?.into_vector();
                Ok(MetricValue::Vector(match op {
                    AggregateOp::Sort | AggregateOp::SortDesc if !self.instant => series,
                    AggregateOp::Sort => aggregate::sorted(series, false),
                    AggregateOp::SortDesc => aggregate::sorted(series, true),
                    AggregateOp::Topk | AggregateOp::ApproxTopk => {
                        aggregate::top_k(parameter.unwrap_or(0), true, grouping, series)
                    }
                    AggregateOp::Bottomk => aggregate::top_k(parameter.unwrap_or(0), false, grouping, series),
                    AggregateOp::Sum
                    | AggregateOp::Count
                    | AggregateOp::Min
                    | AggregateOp::Max
                    | AggregateOp::Avg
                    | AggregateOp::Stddev
                    | AggregateOp::Stdvar => aggregate::aggregate(*op, grouping, series),
                }))
            }
            MetricExpr::Binary { op, bool_modifier, matching, cardinality, left, right } => {
                let (left, right) = (self.evaluate(left, ranges)?, self.evaluate(right, ranges)?);
                let operation = BinaryOperation { op: *op, as_bool: *bool_modifier };
                Ok(match (left, right) {
                    (MetricValue::Scalar(left), MetricValue::Scalar(right)) => {
                        MetricValue::Scalar(operation.apply_scalars(left, right))
                    }
                    (MetricValue::Vector(left), MetricValue::Scalar(right)) => {
                        MetricValue::Vector(map(left, |left| operation.apply(left, right)))
                    }
                    (MetricValue::Scalar(left), MetricValue::Vector(right)) => {
                        MetricValue::Vector(map(right, |right| operation.apply_scalar_left(left, right)))
                    }
                    (MetricValue::Vector(left), MetricValue::Vector(right)) if op.is_set() => {
                        MetricValue::Vector(matching::apply_set_operator(*op, matching, left, right))
                    }
                    (MetricValue::Vector(left), MetricValue::Vector(right)) => MetricValue::Vector(
                        matching::apply_binary_operator(operation, matching, cardinality, left, right)?,
                    ),
                })
            }
            MetricExpr::LabelReplace { inner, to, replacement, from, regex } => {
                let replace = replace::LabelReplacer::new(to, replacement, from, regex)?;
                let replaced =
                    self.evaluate(inner, ranges)?.into_vector().into_iter().map(|series| replace.apply(series));
                let labels = |labels: Labels| QueryError::SameLabels { labels: labels.to_string() };
                merge_same_labels(replaced).map(MetricValue::Vector).map_err(labels)
            }
        }
    }
}

impl MetricValue {
    pub(crate) fn into_vector(self) -> Vec<Series> {
        match self {
            Self::Vector(series) => series,
            Self::Scalar(_) => unreachable!("the parser rejects a scalar where a vector is required"),
        }
    }
}

/// Removes the series that have no points.
fn non_empty(series: Vec<Series>) -> Vec<Series> {
    series.into_iter().filter(|series| !series.points.is_empty()).collect()
}

/// A binary operator with its `bool` modifier.
#[derive(Clone, Copy, Debug)]
struct BinaryOperation {
    op: BinaryOp,
    as_bool: bool,
}

impl BinaryOperation {
    /// Applies the operator to two samples. Without `bool`, a comparison returns the left value if true and `None` if false.
    fn apply(self, left: f64, right: f64) -> Option<f64> {
        Some(match self.op {
            BinaryOp::Add => left + right,
            BinaryOp::Subtract => left - right,
            BinaryOp::Multiply => left * right,
            // Division by zero gives NaN, as Loki documents. Prometheus differs.
            BinaryOp::Divide if right == 0.0 => f64::NAN,
            BinaryOp::Divide => left / right,
            BinaryOp::Modulo => left % right,
            BinaryOp::Power => left.powf(right),
            BinaryOp::Compare(compare) if self.as_bool => f64::from(u8::from(compare.evaluate(&left, &right))),
            BinaryOp::Compare(compare) => return compare.evaluate(&left, &right).then_some(left),
            BinaryOp::And | BinaryOp::Or | BinaryOp::Unless => {
                unreachable!("the parser allows set operators only between vectors")
            }
        })
    }

    /// Like `apply`, for a scalar on the left and a sample on the right. A true comparison returns the right value.
    fn apply_scalar_left(self, left: f64, right: f64) -> Option<f64> {
        let filters = matches!(self.op, BinaryOp::Compare(_)) && !self.as_bool;
        self.apply(left, right).map(|number| if filters { right } else { number })
    }

    /// Applies the operator to two scalars. A comparison returns 0 or 1.
    fn apply_scalars(self, left: f64, right: f64) -> f64 {
        Self { as_bool: true, ..self }.apply(left, right).unwrap_or(f64::NAN)
    }
}

fn map(mut series: Vec<Series>, apply: impl Fn(f64) -> Option<f64>) -> Vec<Series> {
    for series in &mut series {
        series.points.retain_mut(|(_, value)| match apply(*value) {
            Some(applied) => {
                *value = applied;
                true
            }
            None => false,
        });
    }
    non_empty(series)
}

/// Merges series that have the same labels, and sorts the result by labels.
///
/// # Errors
/// Returns the labels of two such series if they have a value at the same point.
fn merge_same_labels(all: impl Iterator<Item = Series>) -> Result<Vec<Series>, Labels> {
    let mut by_labels: BTreeMap<Labels, Vec<(u32, f64)>> = BTreeMap::new();
    for Series { labels, points } in all {
        by_labels.entry(labels).or_default().extend(points);
    }
    let mut series = Vec::with_capacity(by_labels.len());
    for (labels, mut points) in by_labels {
        points.sort_by_key(|(point, _)| *point);
        if points.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(labels);
        }
        series.push(Series { labels, points });
    }
    Ok(non_empty(series))
}

#[cfg(test)]
mod tests;
