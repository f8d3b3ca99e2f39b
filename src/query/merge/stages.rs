//! Divides a metric expression into stages, each of which can be evaluated on one partition of the series at a time.
//!
//! An expression is *local* to some labels if each of its series depends only on input series with the same values of those labels. A
//! stage is a local expression, with the aggregation that reduces its series. Its result takes its place in the rest of the expression.

use std::mem::replace;
use std::ops::Range;
use std::sync::Arc;

use millpond_base::mutant;

use crate::ast::{
    AggregateOp, BinaryOp, LabelGrouping, LogExpr, MatchCardinality, MetricExpr, RangeAggregationExpr, RangeOp,
};
use crate::evaluate::{Reduction, Series};
use crate::plan::leaves;

#[derive(Clone, Debug)]
pub(super) enum Input {
    /// The index of a range aggregation in the query, and the labels that its series have.
    Unread(usize, LabelGrouping),
    /// The result of an earlier stage.
    Known(Arc<Vec<Series>>),
}

/// An expression, and what its range aggregations stand for, from left to right.
#[derive(Clone, Debug)]
pub(super) struct BoundExpr {
    pub(super) expr: MetricExpr,
    pub(super) inputs: Vec<Input>,
}

#[derive(Debug)]
pub(super) struct Stage {
    pub(super) local: BoundExpr,
    pub(super) labels: LabelGrouping,
    pub(super) reduction: Option<Reduction>,
    /// The expression around the stage, and the position of the input that it lacks.
    rest: (BoundExpr, usize),
}

/// A stage that was taken out of an expression.
struct Cut {
    expr: MetricExpr,
    inputs: Range<usize>,
    labels: LabelGrouping,
    reduction: Option<Reduction>,
}

impl BoundExpr {
    pub(super) fn new(expr: &MetricExpr) -> Self {
        let groupings =
            leaves(expr).into_iter().map(|leaf| leaf.grouping().unwrap_or(LabelGrouping::Without(Vec::new())));
        Self {
            expr: expr.clone(),
            inputs: groupings.enumerate().map(|(at, labels)| Input::Unread(at, labels)).collect(),
        }
    }

    /// Returns the first stage, or `None` if all inputs are known. The first `large` aggregations that could reduce it have too many
    /// groups for that, and are made local.
    pub(super) fn first_stage(&self, large: usize) -> Option<Stage> {
        let (mut rest, mut search) = (self.clone(), StageSearch { inputs: &self.inputs, large });
        let Cut { expr, inputs, labels, reduction } = match search.visit(&mut rest.expr, 0) {
            Ok(labels) => *cut(&mut rest.expr, 0, labels?),
            Err(cut) => *cut,
        };
        let local = Self { expr, inputs: rest.inputs.drain(inputs.clone()).collect() };
        Some(Stage { local, labels, reduction, rest: (rest, inputs.start) })
    }

    pub(super) fn bytes(&self) -> usize {
        let known =
            self.inputs.iter().filter_map(|input| if let Input::Known(series) = input { Some(series) } else { None });
        known.flat_map(|series| series.iter().map(Series::bytes)).sum()
    }
}

impl Stage {
    /// Returns true if the stage's series are those of the query.
    pub(super) fn is_last(&self) -> bool {
        matches!(self.rest.0.expr, MetricExpr::Range(_))
    }

    /// Returns true if the reduction's groups could be partitioned instead.
    pub(super) fn may_be_local(&self) -> bool {
        self.reduction.as_ref().is_some_and(|reduction| !self.labels.intersection(&reduction.grouping).is_single())
    }

    pub(super) fn with_result(self, series: Vec<Series>) -> BoundExpr {
        let (mut rest, position) = self.rest;
        rest.inputs.insert(position, Input::Known(Arc::new(series)));
        rest
    }
}

/// The evaluator takes the series of a range aggregation from its caller, so any one can stand for a result.
fn placeholder() -> MetricExpr {
    MetricExpr::Range(RangeAggregationExpr::new(RangeOp::CountOverTime, LogExpr::default(), 1))
}

fn cut(expr: &mut MetricExpr, first: usize, labels: LabelGrouping) -> Box<Cut> {
    Box::new(Cut {
        inputs: first..first + leaves(expr).len(),
        expr: replace(expr, placeholder()),
        labels,
        reduction: None,
    })
}

struct StageSearch<'a> {
    inputs: &'a [Input],
    large: usize,
}

impl StageSearch<'_> {
    /// Returns the labels to which `expr` is local, or `None` if it reads nothing. If it is not local, cuts a stage out of it. `first` is
    /// the position of its first input.
    fn visit(&mut self, expr: &mut MetricExpr, first: usize) -> Result<Option<LabelGrouping>, Box<Cut>> {
        match expr {
            MetricExpr::Number(_) | MetricExpr::Vector(_) => Ok(None),
            MetricExpr::Range(_) => {
                Ok(if let Input::Unread(_, labels) = &self.inputs[first] { Some(labels.clone()) } else { None })
            }
            MetricExpr::LabelReplace { inner, to, .. } => Ok(self
                .visit(inner, first)?
                .map(|labels| labels.intersection(&LabelGrouping::Without(vec![to.clone()])))),
            MetricExpr::Aggregate { op, parameter, grouping, inner } => {
                let Some(labels) = self.visit(inner, first)? else { return Ok(None) };
                let common = labels.intersection(grouping);
                if matches!(op, AggregateOp::Sort | AggregateOp::SortDesc) {
                    Err(cut(inner, first, labels))
                } else if common == labels || mutant!(GroupSpansPartitions) {
                    Ok(Some(labels))
                } else if self.large > 0 && !common.is_single() {
                    self.large -= 1;
                    Ok(Some(common))
                } else {
                    let reduction = Some(Reduction { op: *op, parameter: *parameter, grouping: grouping.clone() });
                    let stage = Cut { reduction, ..*cut(inner, first, labels) };
                    *expr = placeholder();
                    Err(Box::new(stage))
                }
            }
            MetricExpr::Binary { op, matching, cardinality, left, right, .. } => {
                let (matched, second) = (matching.grouping(), first + leaves(left).len());
                // Beside a known operand, a series of the "many" side needs none of its own side.
                let kept = |is_left| match (&*cardinality, is_left) {
                    (MatchCardinality::ManyToOne(included), true) | (MatchCardinality::OneToMany(included), false) => {
                        LabelGrouping::Without(included.clone())
                    }
                    _ => matched.clone(),
                };
                match (self.visit(left, first)?, self.visit(right, second)?) {
                    (None, None) => Ok(None),
                    (Some(labels), None) if *op == BinaryOp::Or => Err(cut(left, first, labels)),
                    (Some(labels), None) if op.is_set() => Ok(Some(labels)),
                    (None, Some(labels)) if op.is_set() => Err(cut(right, second, labels)),
                    (Some(labels), None) => Ok(Some(labels.intersection(&kept(true)))),
                    (None, Some(labels)) => Ok(Some(labels.intersection(&kept(false)))),
                    (Some(of_left), Some(of_right)) => {
                        let common = of_left.intersection(&of_right).intersection(&matched);
                        if !common.is_single() {
                            Ok(Some(common))
                        } else if matches!(cardinality, MatchCardinality::OneToMany(_)) {
                            Err(cut(left, first, of_left))
                        } else {
                            Err(cut(right, second, of_right))
                        }
                    }
                }
            }
        }
    }
}
