//! Evaluates metric expressions at one point in time: vector aggregations and binary operators.

use std::collections::BTreeMap;

use millpond_core::query::ast::{
    AggregateOp, BinaryOp, LabelGrouping, MatchCardinality, MetricExpr, RangeAggregationExpr, RangeOp, VectorMatching,
};

use super::pipeline::comparison_holds;
use super::samples::{ReferenceSample, evaluate_range, grouped, samples};
use super::{EvaluationError, LabelMap, Quantiles, ReferenceRecord, ReferenceResult, sums, texts};

/// The value of an expression at one point in time.
pub(super) enum MetricExprValue {
    Scalar(f64),
    /// Series and their values. The order only matters if the outermost expression sorts.
    Vector(Vec<(LabelMap, f64)>),
}

impl MetricExprValue {
    pub(super) fn answer(self) -> ReferenceResult {
        match self {
            Self::Scalar(number) => ReferenceResult::Scalar(number),
            Self::Vector(series) => ReferenceResult::Vector(series),
        }
    }

    /// Returns the value as series. A scalar becomes one series without labels.
    pub(super) fn series(self) -> Vec<(LabelMap, f64)> {
        match self {
            Self::Scalar(number) => vec![(LabelMap::new(), number)],
            Self::Vector(series) => series,
        }
    }
}

pub(super) struct ReferenceMetricEvaluator<'a> {
    records: Vec<&'a ReferenceRecord>,
    quantiles: Quantiles,
    /// Caches the samples of each range expression by its address, since they do not depend on the evaluation time.
    selected: BTreeMap<*const RangeAggregationExpr, Vec<ReferenceSample>>,
}

impl<'a> ReferenceMetricEvaluator<'a> {
    pub(super) fn new(records: Vec<&'a ReferenceRecord>, quantiles: Quantiles) -> Self {
        Self { records, quantiles, selected: BTreeMap::new() }
    }

    /// Evaluates a range aggregation. `above` is the grouping pushed down from the enclosing aggregation.
    fn ranged(
        &mut self,
        range: &RangeAggregationExpr,
        above: Option<&LabelGrouping>,
        time: i64,
    ) -> Result<Vec<(LabelMap, f64)>, EvaluationError> {
        let groups = range.grouping.as_ref().or(above);
        let samples = self.selected.entry(range).or_insert_with(|| {
            let mut samples = samples(&self.records, range, groups);
            if (range.op, self.quantiles) == (RangeOp::QuantileOverTime, Quantiles::Rounded) {
                samples.iter_mut().for_each(ReferenceSample::round);
            }
            samples
        });
        evaluate_range(range, samples, time)
    }

    pub(super) fn at(&mut self, expr: &MetricExpr, time: i64) -> Result<MetricExprValue, EvaluationError> {
        Ok(match expr {
            MetricExpr::Number(number) => MetricExprValue::Scalar(*number),
            MetricExpr::Vector(number) => MetricExprValue::Vector(vec![(LabelMap::new(), *number)]),
            MetricExpr::Range(range) => MetricExprValue::Vector(self.ranged(range, None, time)?),
            MetricExpr::Aggregate { op, parameter, grouping, inner } => {
                let series = if let MetricExpr::Range(range) = &**inner
                    && can_push_down_grouping(*op, range.op)
                {
                    self.ranged(range, Some(grouping), time)?
                } else {
                    self.at(inner, time)?.series()
                };
                MetricExprValue::Vector(aggregate(*op, *parameter, grouping, series))
            }
            MetricExpr::Binary { op, bool_modifier, matching, cardinality, left, right } => {
                let operator = VectorBinaryOperator { op: *op, gives_bool: *bool_modifier, matching, cardinality };
                match (self.at(left, time)?, self.at(right, time)?) {
                    (MetricExprValue::Scalar(left), MetricExprValue::Scalar(right)) => {
                        MetricExprValue::Scalar(operator.number(left, right))
                    }
                    (MetricExprValue::Vector(left), MetricExprValue::Scalar(right)) => {
                        let value = |(labels, left)| Some((labels, operator.apply_to_sample(left, left, right)?));
                        MetricExprValue::Vector(left.into_iter().filter_map(value).collect())
                    }
                    (MetricExprValue::Scalar(left), MetricExprValue::Vector(right)) => {
                        let value = |(labels, right)| Some((labels, operator.apply_to_sample(right, left, right)?));
                        MetricExprValue::Vector(right.into_iter().filter_map(value).collect())
                    }
                    (MetricExprValue::Vector(left), MetricExprValue::Vector(right)) => {
                        MetricExprValue::Vector(operator.vectors(left, right)?)
                    }
                }
            }
            MetricExpr::LabelReplace { inner, to, replacement, from, regex } => {
                let expression = texts::regex(&format!("^(?s:{regex})$"));
                let mut series = self.at(inner, time)?.series();
                for (labels, _) in &mut series {
                    let value = labels.get(from).cloned().unwrap_or_default();
                    if let Some(captures) = expression.captures(&value) {
                        let mut text = String::new();
                        captures.expand(replacement, &mut text);
                        labels.insert(to.clone(), text);
                        labels.retain(|_, value| !value.is_empty());
                    }
                }
                MetricExprValue::Vector(require_unique_labels(series)?)
            }
        })
    }
}

/// Returns true if an aggregation's grouping can be pushed down into the range aggregation, as for a sum of sums or a maximum of maxima.
fn can_push_down_grouping(above: AggregateOp, range: RangeOp) -> bool {
    use RangeOp::{BytesOverTime, BytesRate, CountOverTime, MaxOverTime, MinOverTime, Rate, SumOverTime};
    let below = match above {
        AggregateOp::Sum => &[CountOverTime, Rate, BytesOverTime, BytesRate, SumOverTime][..],
        AggregateOp::Min => &[MinOverTime],
        AggregateOp::Max => &[MaxOverTime],
        AggregateOp::Count
        | AggregateOp::Avg
        | AggregateOp::Stddev
        | AggregateOp::Stdvar
        | AggregateOp::Topk
        | AggregateOp::Bottomk
        | AggregateOp::ApproxTopk
        | AggregateOp::Sort
        | AggregateOp::SortDesc => &[],
    };
    below.contains(&range)
}

/// Returns the series, or fails if two have the same labels.
fn require_unique_labels(series: Vec<(LabelMap, f64)>) -> Result<Vec<(LabelMap, f64)>, EvaluationError> {
    let names: std::collections::BTreeSet<&LabelMap> = series.iter().map(|(labels, _)| labels).collect();
    if names.len() == series.len() { Ok(series) } else { Err(EvaluationError::Matching) }
}

fn aggregate(
    op: AggregateOp,
    parameter: Option<u32>,
    grouping: &LabelGrouping,
    series: Vec<(LabelMap, f64)>,
) -> Vec<(LabelMap, f64)> {
    let mut groups: BTreeMap<LabelMap, Vec<(LabelMap, f64)>> = BTreeMap::new();
    for (labels, value) in series {
        groups.entry(grouped(grouping, &labels)).or_default().push((labels, value));
    }
    let sorted = |mut group: Vec<(LabelMap, f64)>, descending: bool| {
        let order = |a: f64, b: f64| if descending { b.total_cmp(&a) } else { a.total_cmp(&b) };
        // Undocumented: NaN sorts last in both directions, as in Prometheus.
        group.sort_by(|(_, a), (_, b)| a.is_nan().cmp(&b.is_nan()).then(order(*a, *b)));
        group.truncate(parameter.map_or(usize::MAX, |most| most as usize));
        group
    };
    let one = |(labels, group): (LabelMap, Vec<(LabelMap, f64)>)| {
        let values: Vec<f64> = group.iter().map(|(_, value)| *value).collect();
        let (count, sum) = (values.len() as f64, sums::sum(values.iter().copied()));
        let value = match op {
            AggregateOp::Sum => sum,
            AggregateOp::Count => count,
            AggregateOp::Min => sums::min(&values),
            AggregateOp::Max => sums::max(&values),
            AggregateOp::Avg => sum / count,
            AggregateOp::Stddev => sums::variance(&values).sqrt(),
            AggregateOp::Stdvar => sums::variance(&values),
            AggregateOp::Topk | AggregateOp::ApproxTopk | AggregateOp::SortDesc => return sorted(group, true),
            AggregateOp::Bottomk | AggregateOp::Sort => return sorted(group, false),
        };
        vec![(labels, value)]
    };
    groups.into_iter().flat_map(one).collect()
}

struct VectorBinaryOperator<'a> {
    op: BinaryOp,
    gives_bool: bool,
    matching: &'a VectorMatching,
    cardinality: &'a MatchCardinality,
}

impl VectorBinaryOperator<'_> {
    /// Applies the operator to two numbers. A comparison gives 0 or 1.
    fn number(&self, left: f64, right: f64) -> f64 {
        match self.op {
            BinaryOp::Add => left + right,
            BinaryOp::Subtract => left - right,
            BinaryOp::Multiply => left * right,
            // Loki's documentation says "Dividing by zero (which produces `NaN`)". That includes non-zero dividends.
            BinaryOp::Divide if right == 0.0 => f64::NAN,
            BinaryOp::Divide => left / right,
            BinaryOp::Modulo => left % right,
            BinaryOp::Power => left.powf(right),
            BinaryOp::Compare(compare) => f64::from(u8::from(comparison_holds(compare, left.partial_cmp(&right)))),
            BinaryOp::And | BinaryOp::Or | BinaryOp::Unless => f64::NAN,
        }
    }

    /// Applies the operator to a sample. A comparison without `bool` acts as a filter, and returns `kept` or `None`.
    fn apply_to_sample(&self, kept: f64, left: f64, right: f64) -> Option<f64> {
        let value = self.number(left, right);
        let filters = matches!(self.op, BinaryOp::Compare(_)) && !self.gives_bool;
        if filters { (value == 1.0).then_some(kept) } else { Some(value) }
    }

    /// Returns the labels on which series are matched.
    fn key(&self, labels: &LabelMap) -> LabelMap {
        match self.matching {
            VectorMatching::On(names) => grouped(&LabelGrouping::By(names.clone()), labels),
            VectorMatching::Ignoring(names) => grouped(&LabelGrouping::Without(names.clone()), labels),
        }
    }

    fn vectors(
        &self,
        left: Vec<(LabelMap, f64)>,
        right: Vec<(LabelMap, f64)>,
    ) -> Result<Vec<(LabelMap, f64)>, EvaluationError> {
        let has_match =
            |series: &[(LabelMap, f64)], labels: &LabelMap| series.iter().any(|(o, _)| self.key(o) == self.key(labels));
        match self.op {
            BinaryOp::And => Ok(left.into_iter().filter(|(labels, _)| has_match(&right, labels)).collect()),
            BinaryOp::Unless => Ok(left.into_iter().filter(|(labels, _)| !has_match(&right, labels)).collect()),
            BinaryOp::Or => {
                let more: Vec<_> = right.into_iter().filter(|(labels, _)| !has_match(&left, labels)).collect();
                Ok(left.into_iter().chain(more).collect())
            }
            BinaryOp::Add
            | BinaryOp::Subtract
            | BinaryOp::Multiply
            | BinaryOp::Divide
            | BinaryOp::Modulo
            | BinaryOp::Power
            | BinaryOp::Compare(_) => match self.cardinality {
                MatchCardinality::OneToOne => self.joined(&left, &right, None, |value, other| (value, other)),
                MatchCardinality::ManyToOne(taken) => {
                    self.joined(&left, &right, Some(taken), |value, other| (value, other))
                }
                MatchCardinality::OneToMany(taken) => {
                    self.joined(&right, &left, Some(taken), |value, other| (other, value))
                }
            },
        }
    }

    /// Joins each series of `many` with its match in `one`. `taken` lists the labels to copy from the match. `None` means one-to-one
    /// matching, which keeps only the matching labels.
    fn joined(
        &self,
        many: &[(LabelMap, f64)],
        one: &[(LabelMap, f64)],
        taken: Option<&Vec<String>>,
        sides: impl Fn(f64, f64) -> (f64, f64),
    ) -> Result<Vec<(LabelMap, f64)>, EvaluationError> {
        let keys: std::collections::BTreeSet<LabelMap> = one.iter().map(|(labels, _)| self.key(labels)).collect();
        if keys.len() < one.len() {
            return Err(EvaluationError::Matching);
        }
        let mut found = Vec::new();
        for (labels, value) in many {
            let Some((met, other)) = one.iter().find(|(other, _)| self.key(other) == self.key(labels)) else {
                continue;
            };
            let (left, right) = sides(*value, *other);
            let Some(value) = self.apply_to_sample(left, left, right) else { continue };
            let mut result = if taken.is_some() { labels.clone() } else { self.key(labels) };
            for name in taken.into_iter().flatten() {
                match met.get(name) {
                    Some(value) => result.insert(name.clone(), value.clone()),
                    None => result.remove(name),
                };
            }
            found.push((result, value));
        }
        require_unique_labels(found)
    }
}
