//! Merges and evaluates a metric query within its memory limit.
//!
//! The first pass reads all series. If they do not fit, quantiles are sketched, and the query is evaluated in [`Stage`]s, each of which
//! reads the shards once per partition. Nothing is written to disk. Every pass sees the records that were acknowledged before the query
//! began, and each value comes from one pass. If a single series is too large, all this is repeated for shorter [`Periods`].

use std::mem::take;

use millpond_base::limits::{QUERY_BYTES_MAX, QUERY_NUMBERS_MAX, SERIES_MAX};

use super::passes::PassPlanner;
use super::periods::Periods;
use super::ranges::RangeAccumulator;
use super::stages::{BoundExpr, Input, Stage};
use super::{ResultData, mismatch};
use crate::ast::{AggregateOp, MetricExpr, RangeOp};
use crate::error::QueryError;
use crate::evaluate::{MetricEvaluator, MetricValue, Reducer, Reduction, Series};
use crate::partial::PartialData;
use crate::partition::BucketBounds;
use crate::plan::{CountQuery, MetricQuery, ShardOperation, UnwrapQuery, can_push_down, leaves};
use crate::range::PartialAggregateKind;
use crate::series::key_of;

/// The warning of a result with sketched quantiles.
pub const APPROXIMATE: &str =
    "quantiles are approximate: there are too many values to keep, so each was rounded by less than 0.4%";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeLimits {
    pub bytes: usize,
    /// The most series in a result.
    pub series: usize,
    /// Whether more series are dropped with a warning, instead of failing the query.
    pub may_truncate: bool,
    /// Whether all nodes understand partitions and sketches.
    pub may_partition: bool,
}

impl Default for MergeLimits {
    fn default() -> Self {
        Self { bytes: QUERY_BYTES_MAX, series: SERIES_MAX, may_truncate: false, may_partition: false }
    }
}

impl MergeLimits {
    pub(super) fn check_memory(&self, bytes: usize) -> Result<(), QueryError> {
        if bytes > self.bytes { Err(QueryError::Memory { max: self.bytes }) } else { Ok(()) }
    }

    /// Applies the limit of series, keeping those with the largest sums. Returns true if it dropped any.
    fn truncate(&self, series: &mut Vec<Series>) -> Result<bool, QueryError> {
        if series.len() <= self.series {
            return Ok(false);
        }
        if !self.may_truncate {
            return Err(QueryError::TooManySeries { max: self.series });
        }
        let sum = |series: &Series| series.points.iter().map(|(_, value)| value).sum::<f64>().max(f64::NEG_INFINITY);
        let mut ranked: Vec<_> = take(series).into_iter().enumerate().map(|(at, it)| (sum(&it), at, it)).collect();
        ranked
            .select_nth_unstable_by(self.series, |a, b| b.0.total_cmp(&a.0).then_with(|| a.2.labels.cmp(&b.2.labels)));
        ranked.truncate(self.series);
        ranked.sort_by_key(|(_, at, _)| *at);
        series.extend(ranked.into_iter().map(|(.., series)| series));
        Ok(true)
    }
}

#[derive(Debug)]
pub(super) struct MetricMerger {
    /// The query for the current period.
    query: MetricQuery,
    periods: Periods,
    limits: MergeLimits,
    /// The query with the results of the finished stages, and their size.
    remaining: BoundExpr,
    known_bytes: usize,
    /// `None` in the first pass and after the last.
    stage: Option<RunningStage>,
    pass: Pass,
    is_sketched: bool,
    is_truncated: bool,
    result: Option<MetricValue>,
}

#[derive(Debug)]
struct RunningStage {
    stage: Stage,
    /// See [`BoundExpr::first_stage`].
    large: usize,
    planner: PassPlanner,
    reducer: Reducer,
    bounds: BucketBounds,
}

/// What one read of all shards has returned.
#[derive(Debug, Default)]
struct Pass {
    reads: Vec<RangeRead>,
    bounds: BucketBounds,
    bytes: usize,
    /// The number of samples held individually, for `quantile_over_time` and `rate_counter`.
    samples: usize,
}

#[derive(Debug)]
struct RangeRead {
    /// The index of the range aggregation in the query.
    leaf: usize,
    operation: ShardOperation,
    found: RangeAccumulator,
}

impl MetricMerger {
    pub(super) fn new(query: &MetricQuery, limits: MergeLimits) -> Self {
        let (remaining, query, pass) = (BoundExpr::new(&query.expr), query.clone(), Pass::default());
        let mut merger = Self {
            periods: Periods::new(query.points),
            query,
            limits,
            remaining,
            known_bytes: 0,
            stage: None,
            pass,
            is_sketched: false,
            is_truncated: false,
            result: None,
        };
        // Fingerprints are never slower than labels, so a distinct count need not try those first.
        if merger.only_stage().is_some_and(|stage| merger.is_distinct_count(&stage)) {
            merger.begin_stage(0).expect("a stage is left, so nothing is evaluated");
        }
        merger.begin_pass();
        merger
    }

    pub(super) fn operations(&self) -> Vec<ShardOperation> {
        self.pass.reads.iter().map(|read| read.operation.clone()).collect()
    }

    /// Adds the result of an operation of this pass. Returns the index of its range aggregation.
    pub(super) fn add(
        &mut self,
        request: usize,
        found: PartialData,
        bounds: Option<&BucketBounds>,
    ) -> Result<usize, QueryError> {
        let read = self.pass.reads.get_mut(request).ok_or_else(|| mismatch("has an unknown request index"))?;
        if bounds.is_some_and(|bounds| bounds.bytes() != self.pass.bounds.bytes()) {
            return Err(mismatch("has other buckets than were requested"));
        }
        bounds.into_iter().for_each(|bounds| self.pass.bounds.merge(bounds));
        let (bytes, samples) = read.found.add(found, self.query.points.count)?;
        (self.pass.bytes, self.pass.samples) = (self.pass.bytes + bytes, self.pass.samples + samples);
        if self.pass.samples > QUERY_NUMBERS_MAX {
            Err(QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX })
        } else {
            Ok(read.leaf)
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let of_stage = self.stage.as_ref().map_or(0, |running| running.reducer.bytes() + running.bounds.bytes());
        self.pass.bytes + self.pass.bounds.bytes() + of_stage + self.known_bytes + self.periods.bytes
    }

    /// See [`super::ResultMerger::prefers_passes`].
    pub(super) fn prefers_passes(&self) -> bool {
        self.only_stage().is_some_and(|stage| self.is_top_of_sums(&stage))
    }

    /// Returns the stage of a query with one range aggregation, unless it has begun.
    fn only_stage(&self) -> Option<Stage> {
        let is_first = self.limits.may_partition && self.stage.is_none() && self.remaining.inputs.len() == 1;
        is_first.then(|| self.remaining.first_stage(0)).flatten()
    }

    /// See [`super::ResultMerger::end_pass`].
    pub(super) fn end_pass(&mut self, outcome: Result<(), QueryError>) -> Result<bool, QueryError> {
        match self.evaluate_pass(outcome) {
            Err(error) if error.is_too_large() && self.limits.may_partition && self.periods.narrow() => {
                self.begin_period()
            }
            evaluated => evaluated?,
        }
        if let Some(value) = self.result.take_if(|_| self.periods.is_divided()) {
            // Series that were dropped from one period would have holes.
            if self.periods.advance(value.into_vector()) > self.limits.series && !self.limits.may_truncate
                || self.is_truncated
            {
                return Err(QueryError::TooManySeries { max: self.limits.series });
            }
            self.limits.check_memory(2 * self.periods.bytes)?;
            self.begin_period();
        }
        if self.result.is_none() {
            self.begin_pass();
        }
        Ok(self.result.is_none())
    }

    /// Completes the result if no period is left.
    fn begin_period(&mut self) {
        (self.remaining, self.known_bytes, self.stage) = (BoundExpr::new(&self.query.expr), 0, None);
        self.is_truncated = false;
        let current = self.periods.current();
        self.query.points = current.unwrap_or(self.periods.whole);
        self.result = current.is_none().then(|| MetricValue::Vector(self.periods.take_series()));
    }

    fn evaluate_pass(&mut self, outcome: Result<(), QueryError>) -> Result<(), QueryError> {
        let pass = take(&mut self.pass);
        match (self.stage.take(), outcome) {
            (Some(running), Ok(())) => self.reduce(running, pass),
            (Some(running), Err(error)) => self.narrow(running, error),
            (None, outcome) => match outcome.and_then(|()| self.evaluate(&self.remaining, pass.reads)) {
                Err(error) if error.is_too_large() && self.limits.may_partition => {
                    let ranges = self.query.expr.ranges();
                    self.is_sketched = ranges.iter().any(|range| range.op == RangeOp::QuantileOverTime);
                    self.begin_stage(0)
                }
                value => value.map(|value| self.result = Some(value)),
            },
        }
    }

    fn begin_pass(&mut self) {
        let leaves = leaves(&self.query.expr);
        for input in &self.stage.as_ref().map_or(&self.remaining, |running| &running.stage.local).inputs {
            let Input::Unread(leaf, own) = input else { continue };
            let partition = self.stage.as_ref().and_then(|RunningStage { stage, planner, .. }| {
                planner.partition((stage.labels != *own).then(|| stage.labels.clone()))
            });
            self.pass.bounds = BucketBounds::of(partition.as_ref());
            let mut operation = self.query.shard_operation(&leaves[*leaf], partition);
            if let ShardOperation::Numbers(query) = &mut operation
                && query.keep == PartialAggregateKind::Values
                && self.is_sketched
            {
                query.keep = PartialAggregateKind::Sketch;
            }
            if let Some(running) = &self.stage
                && let ShardOperation::Counts(CountQuery { window, .. })
                | ShardOperation::Numbers(UnwrapQuery { window, .. }) = &mut operation
            {
                *window = running.planner.window(*window);
            }
            self.pass.reads.push(RangeRead { leaf: *leaf, found: RangeAccumulator::new(&operation), operation });
        }
    }

    /// Evaluates the query if no stage is left.
    fn begin_stage(&mut self, large: usize) -> Result<(), QueryError> {
        let Some(stage) = self.remaining.first_stage(large) else {
            self.result = Some(self.evaluate(&self.remaining, Vec::new())?);
            return Ok(());
        };
        let reads_all = stage.local.inputs.len() == self.query.expr.ranges().len() && self.known_bytes == 0;
        let mut reduction = stage.reduction.clone();
        let planner = if self.is_top_of_sums(&stage) {
            PassPlanner::with_bounds(self.limits.bytes)
        } else if self.is_distinct_count(&stage) {
            // Each pass has already counted its series.
            reduction = reduction.map(|count| Reduction { op: AggregateOp::Sum, ..count });
            PassPlanner::with_fingerprints()
        } else {
            PassPlanner::new(reads_all && !self.is_sketched && !stage.labels.is_single())
        };
        let reducer = Reducer::new(reduction);
        self.stage = Some(RunningStage { stage, large, planner, reducer, bounds: BucketBounds::default() });
        Ok(())
    }

    fn is_top_of_sums(&self, stage: &Stage) -> bool {
        let ranking =
            stage.reduction.as_ref().filter(|it| matches!(it.op, AggregateOp::Topk | AggregateOp::ApproxTopk));
        ranking.is_some_and(|ranking| ranking.grouping.is_single())
            && self.query.points.count == 1
            && plain_range(&stage.local.expr).is_some_and(|op| can_push_down(AggregateOp::Sum, op))
    }

    fn is_distinct_count(&self, stage: &Stage) -> bool {
        stage.reduction.as_ref().is_some_and(|it| it.op == AggregateOp::Count && it.grouping.is_single())
            && self.query.points.count == 1
            && plain_range(&stage.local.expr).is_some()
            && stage.local.expr.ranges()[0].unwrap.is_none()
    }

    fn narrow(&mut self, mut running: RunningStage, error: QueryError) -> Result<(), QueryError> {
        if !error.is_too_large() || running.stage.labels.is_single() || !running.planner.narrow() {
            return Err(error);
        }
        self.stage = Some(running);
        Ok(())
    }

    /// Adds the series of a complete pass to its stage, and moves on.
    fn reduce(&mut self, mut running: RunningStage, mut pass: Pass) -> Result<(), QueryError> {
        let (limits, leaf) = (self.limits, pass.reads[0].leaf);
        let windows = self.query.range_evaluator(self.query.expr.ranges()[leaf]);
        let evaluated = match plain_range(&running.stage.local.expr) {
            Some(_) => Ok(MetricValue::Vector(Vec::new())),
            None => self.evaluate(&running.stage.local, take(&mut pass.reads)),
        };
        let evaluated = match evaluated {
            Ok(value) => value.into_vector(),
            Err(error) => return self.narrow(running, error),
        };
        let mut add = |key: &[u8], points| {
            running.reducer.add(key, points);
            if let Some(all) =
                running.reducer.collected().filter(|all| running.stage.is_last() && all.len() / 2 > limits.series)
            {
                self.is_truncated |= all.update(|series| limits.truncate(series))?;
            }
            // The other half is for the passes.
            limits.check_memory(2 * (running.reducer.bytes() + self.known_bytes))
        };
        let added = match pass.reads.pop() {
            Some(plain) => plain.found.evaluate(windows, &mut add),
            None => evaluated.into_iter().try_for_each(|series| add(&key_of(series.labels.iter()), series.points)),
        };
        match added {
            Err(error) if error.is_too_large() && running.stage.may_be_local() => {
                return self.begin_stage(running.large + 1);
            }
            added => added?,
        }
        if pass.bounds.bytes() > 0 {
            running.bounds = pass.bounds;
            running.planner.accept_bounds(&mut running.bounds);
        }
        let cutoff = running.reducer.cutoff();
        let suffices = |bound| cutoff.is_none_or(|cutoff| windows.of_sum(bound) >= cutoff);
        let free = limits
            .bytes
            .saturating_sub(running.reducer.bytes() + running.bounds.bytes() + self.known_bytes + self.periods.bytes);
        // The rest is for the reads in flight.
        if running.planner.advance(pass.bytes, free / 3 * 2)
            || running.planner.next_buckets(&mut running.bounds, suffices)
        {
            self.stage = Some(running);
            return Ok(());
        }
        self.remaining = running.stage.with_result(running.reducer.finish());
        self.known_bytes = self.remaining.bytes();
        self.begin_stage(0)
    }

    fn evaluator(&self) -> MetricEvaluator {
        MetricEvaluator { points: self.query.points, instant: self.query.instant }
    }

    fn evaluate(&self, bound: &BoundExpr, reads: Vec<RangeRead>) -> Result<MetricValue, QueryError> {
        let (ranges, mut reads, mut bytes) = (self.query.expr.ranges(), reads.into_iter(), 0);
        let mut reserve = |more| {
            bytes += more;
            self.limits.check_memory(bytes)
        };
        let inputs = bound.inputs.iter().map(|input| match input {
            Input::Known(series) => Ok(series.to_vec()),
            Input::Unread(leaf, _) => {
                let found = reads.next().expect("a pass reads every input that is not known").found;
                found.series(ranges[*leaf], self.query.range_evaluator(ranges[*leaf]), &mut reserve)
            }
        });
        self.evaluator().evaluate(&bound.expr, &mut inputs.collect::<Result<Vec<_>, _>>()?.into_iter())
    }

    /// Returns the result, and adds its warnings.
    pub(super) fn finish(mut self, warnings: &mut Vec<String>) -> Result<ResultData, QueryError> {
        assert!(self.stage.is_none(), "the query needs another pass");
        let (MetricQuery { points, instant, .. }, reads) = (&self.query, take(&mut self.pass.reads));
        let mut series = match self.result.take().map_or_else(|| self.evaluate(&self.remaining, reads), Ok)? {
            MetricValue::Scalar(value) if *instant => return Ok(ResultData::Scalar(points.start, value)),
            MetricValue::Scalar(value) => vec![self.evaluator().constant(value)],
            MetricValue::Vector(series) => series,
        };
        if self.limits.truncate(&mut series)? || self.is_truncated {
            // Logs Drilldown looks for the first four words.
            warnings.push(format!(
                "maximum number of series ({}) reached; only the largest are returned",
                self.limits.series
            ));
        }
        warnings.extend(self.is_sketched.then(|| APPROXIMATE.to_owned()));
        if !instant {
            return Ok(ResultData::Matrix(*points, series));
        }
        Ok(ResultData::Vector(
            points.start,
            series.into_iter().map(|series| (series.labels, series.points[0].1)).collect(),
        ))
    }
}

/// Returns the range aggregation whose merged series are those of `expr`, if there is one.
fn plain_range(expr: &MetricExpr) -> Option<RangeOp> {
    if let MetricExpr::Aggregate { op, inner, .. } = expr
        && let MetricExpr::Range(range) = &**inner
    {
        return (can_push_down(*op, range.op) && range.grouping.is_none()).then_some(range.op);
    }
    if let MetricExpr::Range(range) = expr { Some(range.op).filter(|op| *op != RangeOp::AbsentOverTime) } else { None }
}
