//! Differential test: runs a seed's queries on both the query engine and the reference evaluator, and reports the differences.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use anyhow::{Context as _, Result};
use millpond_core::limits::SERIES_MAX;
use millpond_core::query::ast::{AggregateOp, LogQlExpr, MetricExpr};
use millpond_core::query::error::QueryError;
use millpond_core::query::merge::MergeLimits;

use super::engine::EngineShards;
use super::generate::{self, DataSet, GeneratedQuery};
use super::{
    EvaluationError, LabelMap, Quantiles, QueryTime, ReferenceRecord, ReferenceResult, evaluate_query, evaluate_with,
};
use crate::generator::SimRng;

/// Relative and absolute tolerance for comparing floats, because equivalent formulas differ in the last digits.
const RELATIVE_TOLERANCE: f64 = 1e-9;
const ABSOLUTE_TOLERANCE: f64 = 1e-6;

/// Statistics and mismatches from comparing the query engine with the reference evaluator, over one or more seeds.
#[derive(Clone, Debug, Default)]
pub struct EvaluatorComparisonReport {
    /// Number of queries run.
    pub queries: u64,
    /// Number of queries with a non-empty result.
    pub non_empty: u64,
    /// Number of queries that must fail in the engine: they failed in the reference evaluator, or have too many series.
    pub failed: u64,
    /// Number of queries that were also answered in several passes, and how many of those sketched a quantile.
    pub in_passes: u64,
    pub sketched: u64,
    /// How often each LogQL construct was used.
    pub constructs: BTreeMap<String, u64>,
    pub differences: Vec<EvaluatorMismatch>,
}

/// A query for which the engine and the reference evaluator disagree.
#[derive(Clone, Debug)]
pub struct EvaluatorMismatch {
    pub data: DataSet,
    pub seed: u64,
    /// The index of this query among the queries generated from the seed.
    pub number: u64,
    pub query: String,
    pub ask: QueryTime,
    /// A description of how the engine's result differs from the reference evaluator's.
    pub what: String,
}

impl AddAssign for EvaluatorComparisonReport {
    fn add_assign(&mut self, other: Self) {
        self.queries += other.queries;
        self.non_empty += other.non_empty;
        self.failed += other.failed;
        self.in_passes += other.in_passes;
        self.sketched += other.sketched;
        other.constructs.into_iter().for_each(|(name, count)| *self.constructs.entry(name).or_default() += count);
        self.differences.extend(other.differences);
    }
}

/// Runs the queries of a seed and compares the results.
pub fn run(data: DataSet, seed: u64) -> Result<EvaluatorComparisonReport> {
    let (batches, queries) = data.generate(seed);
    let world = EngineShards::new(&batches, &mut SimRng::new(seed, "logql formats"))
        .with_context(|| format!("storing the {} data of seed {seed}", data.name()))?;
    let records: Vec<ReferenceRecord> = batches.into_iter().flat_map(|batch| batch.records).collect();
    let mut report = EvaluatorComparisonReport::default();
    for (number, generated) in (0_u64..).zip(queries) {
        report.queries += 1;
        let answer = |limits| world.answer(&generated.query, generated.ask, number as usize % 3, limits);
        let found = answer(MergeLimits::default());
        let bytes = found.iter().flatten().map(|found| found.bytes).sum::<usize>();
        for construct in generate::used(&generated.query, generated.ask) {
            *report.constructs.entry(construct).or_default() += 1;
        }
        let expected = evaluate_query(&records, &generated.query, generated.ask);
        match &expected {
            Ok(expected) if has_too_many_series(expected) => report.failed += 1,
            Ok(expected) if is_non_empty(expected) => report.non_empty += 1,
            Ok(_) => {}
            Err(_) => report.failed += 1,
        }
        let mut what = match found {
            Ok(found) => compare(&records, &generated, Quantiles::Exact, expected, found.map(|found| found.result)),
            Err(error) => Some(format!("{error:#}")),
        };
        if what.is_none() && bytes > 0 && matches!(generated.query, LogQlExpr::Metric(_)) {
            let within = |bytes| answer(MergeLimits { bytes, may_partition: true, ..MergeLimits::default() });
            let found = match within(bytes >> (number % 2))? {
                // The result itself, or a single series, may not fit.
                Err(error) if error.is_too_large() => within(1_000 * bytes)?,
                found => found,
            };
            let quantiles = found.as_ref().map_or(Quantiles::Rounded, |found| found.quantiles);
            report.in_passes += 1;
            report.sketched += u64::from(quantiles == Quantiles::Rounded);
            let expected = evaluate_with(&records, &generated.query, generated.ask, quantiles);
            let difference = compare(&records, &generated, quantiles, expected, found.map(|found| found.result));
            what = difference.map(|what| format!("in several passes, {what}"));
        }
        report.differences.extend(what.map(|what| {
            let GeneratedQuery { query, ask } = generated;
            EvaluatorMismatch { data, seed, number, query: query.to_string(), ask, what }
        }));
    }
    Ok(report)
}

fn is_non_empty(answer: &ReferenceResult) -> bool {
    match answer {
        ReferenceResult::Rows(rows) => !rows.is_empty(),
        ReferenceResult::Matrix(series) => !series.is_empty(),
        ReferenceResult::Vector(series) => !series.is_empty(),
        ReferenceResult::Scalar(_) => true,
    }
}

fn has_too_many_series(answer: &ReferenceResult) -> bool {
    match answer {
        ReferenceResult::Matrix(series) => series.len() > SERIES_MAX,
        ReferenceResult::Vector(series) => series.len() > SERIES_MAX,
        ReferenceResult::Rows(_) | ReferenceResult::Scalar(_) => false,
    }
}

fn compare(
    records: &[ReferenceRecord],
    generated: &GeneratedQuery,
    quantiles: Quantiles,
    expected: Result<ReferenceResult, EvaluationError>,
    found: Result<ReferenceResult, QueryError>,
) -> Option<String> {
    let (expected, found) = match (expected, found) {
        (Err(_), Err(refused @ QueryError::Parse { .. })) => return Some(refused.to_string()),
        (Err(_), Err(_)) => return None,
        (Ok(expected), Err(QueryError::TooManySeries { .. })) if has_too_many_series(&expected) => return None,
        (Err(expected), Ok(found)) => {
            return Some(format!("expected the query to fail ({expected:?}), but got\n{}", format_result(&found)));
        }
        (Ok(expected), Err(found)) => {
            return Some(format!("expected\n{}\nbut the query failed: {found}", format_result(&expected)));
        }
        (Ok(expected), Ok(found)) => (expected, found),
    };
    differs(records, generated, quantiles, &expected, &found)
        .or_else(|| rounding_difference(generated, &expected, &found))
}

/// Given two results that match within the tolerance, describes a value that is not identical although the query involves no rounding.
/// The tolerance would hide a stored decimal that converts to a neighbouring float, or that loses the sign of zero.
fn rounding_difference(
    generated: &GeneratedQuery,
    expected: &ReferenceResult,
    found: &ReferenceResult,
) -> Option<String> {
    let LogQlExpr::Metric(expr) = &generated.query else { return None };
    if !generate::is_exact(expr) || matches!(expr, MetricExpr::Aggregate { op, .. } if is_ranking(*op)) {
        return None;
    }
    let mut pairs = points(expected).into_iter().zip(points(found).into_values());
    let ((point, expected), found) = pairs.find(|((_, expected), found)| bits(*expected) != bits(*found))?;
    Some(format!("expected exactly {expected:?} at {point:?}, but got {found:?}"))
}

/// Returns the bits of a float, which are the same for every NaN.
fn bits(value: f64) -> u64 {
    if value.is_nan() { f64::NAN.to_bits() } else { value.to_bits() }
}

/// Describes the difference between two results, if any. Floats are compared with a tolerance, and ties in rankings may be broken either
/// way.
pub(crate) fn differs<'a>(
    records: impl IntoIterator<Item = &'a ReferenceRecord>,
    generated: &GeneratedQuery,
    quantiles: Quantiles,
    expected: &ReferenceResult,
    found: &ReferenceResult,
) -> Option<String> {
    let same = match (&generated.query, expected, found) {
        (_, ReferenceResult::Rows(expected), ReferenceResult::Rows(found)) => expected == found,
        (_, ReferenceResult::Scalar(expected), ReferenceResult::Scalar(found)) => near(*expected, *found),
        (LogQlExpr::Metric(MetricExpr::Aggregate { op, inner, .. }), _, _) if is_ranking(*op) => {
            rankings_match(records, inner, generated.ask, quantiles, expected, found)
        }
        (
            LogQlExpr::Metric(MetricExpr::Aggregate { op: AggregateOp::Sort | AggregateOp::SortDesc, .. }),
            ReferenceResult::Vector(in_order),
            ReferenceResult::Vector(found_order),
        ) => {
            let values =
                |series: &[(LabelMap, f64)]| -> Vec<u64> { series.iter().map(|(_, value)| bits(*value)).collect() };
            values(in_order) == values(found_order) && points_match(&points(expected), &points(found))
        }
        (_, expected, found) => points_match(&points(expected), &points(found)),
    };
    (!same).then(|| format!("expected\n{}\nbut got\n{}", format_result(expected), format_result(found)))
}

fn is_ranking(op: AggregateOp) -> bool {
    matches!(op, AggregateOp::Topk | AggregateOp::Bottomk | AggregateOp::ApproxTopk)
}

/// The values of a metric result, by series and step index.
pub(crate) type MetricPointMap = BTreeMap<(LabelMap, u32), f64>;

pub(crate) fn points(answer: &ReferenceResult) -> MetricPointMap {
    match answer {
        ReferenceResult::Rows(_) => MetricPointMap::new(),
        ReferenceResult::Matrix(series) => {
            let all = series.iter().flat_map(|(labels, points)| points.iter().map(move |point| (labels, point)));
            all.map(|(labels, (point, value))| ((labels.clone(), *point), *value)).collect()
        }
        ReferenceResult::Vector(series) => series.iter().map(|(labels, value)| ((labels.clone(), 0), *value)).collect(),
        ReferenceResult::Scalar(number) => MetricPointMap::from([((LabelMap::new(), 0), *number)]),
    }
}

/// Returns true if two floats are equal within the tolerance, or both NaN.
pub(crate) fn near(left: f64, right: f64) -> bool {
    if !left.is_finite() || !right.is_finite() {
        return bits(left) == bits(right);
    }
    (left - right).abs() <= (left.abs().max(right.abs()) * RELATIVE_TOLERANCE).max(ABSOLUTE_TOLERANCE)
}

fn points_match(expected: &MetricPointMap, found: &MetricPointMap) -> bool {
    expected.len() == found.len()
        && expected.iter().zip(found).all(|(expected, found)| expected.0 == found.0 && near(*expected.1, *found.1))
}

/// Compares `topk` or `bottomk` results, allowing for ties. Each step must have the same values, and each returned series must really have
/// its value.
fn rankings_match<'a>(
    records: impl IntoIterator<Item = &'a ReferenceRecord>,
    inner: &MetricExpr,
    ask: QueryTime,
    quantiles: Quantiles,
    expected: &ReferenceResult,
    found: &ReferenceResult,
) -> bool {
    let values = |answer: &ReferenceResult| {
        let mut values: Vec<(u32, u64)> =
            points(answer).into_iter().map(|((_, point), value)| (point, bits(value))).collect();
        values.sort_unstable();
        values
    };
    let Ok(all) = evaluate_with(records, &LogQlExpr::Metric(inner.clone()), ask, quantiles) else { return false };
    let all = points(&all);
    values(expected) == values(found)
        && points(found).iter().all(|(series, value)| all.get(series).is_some_and(|real| bits(*real) == bits(*value)))
}

fn format_result(answer: &ReferenceResult) -> String {
    let lines: Vec<String> = match answer {
        ReferenceResult::Rows(rows) => rows.iter().map(|row| format!("{row:?}")).collect(),
        ReferenceResult::Matrix(series) => series.iter().map(|series| format!("{series:?}")).collect(),
        ReferenceResult::Vector(series) => series.iter().map(|series| format!("{series:?}")).collect(),
        ReferenceResult::Scalar(number) => vec![number.to_string()],
    };
    if lines.is_empty() { "(empty)".to_owned() } else { lines.join("\n") }
}
