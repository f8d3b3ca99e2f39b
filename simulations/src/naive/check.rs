//! Differential test: runs a seed's queries on both the query engine and the reference evaluator, and reports the differences.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use anyhow::{Context as _, Result};
use millpond::query::ast::{AggregateOp, Expr, MetricExpr};
use millpond::query::error::QueryError;

use super::draw::{self, Drawn};
use super::engine::World;
use super::{Answer, Ask, Failure, Record, Set, answer};
use crate::draw::Dice;

/// Number of queries per seed. They all run on the same data.
pub const QUERIES: u64 = 20;
/// Relative and absolute tolerance for comparing floats, because the summation order affects the last digits.
const APART: f64 = 1e-9;
const APART_LEAST: f64 = 1e-6;

/// Statistics and differences of one or more seeds.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of queries run.
    pub queries: u64,
    /// Number of queries with a non-empty result.
    pub found: u64,
    /// Number of queries that failed in the reference evaluator, and so must fail in the engine.
    pub failed: u64,
    /// How often each LogQL construct was used.
    pub constructs: BTreeMap<String, u64>,
    pub differences: Vec<Difference>,
}

/// A query for which the engine and the reference evaluator disagree.
#[derive(Clone, Debug)]
pub struct Difference {
    pub seed: u64,
    /// The index of the query within the seed.
    pub number: u64,
    pub query: String,
    pub ask: Ask,
    /// A description of the difference.
    pub what: String,
}

impl AddAssign for Report {
    fn add_assign(&mut self, other: Self) {
        self.queries += other.queries;
        self.found += other.found;
        self.failed += other.failed;
        other.constructs.into_iter().for_each(|(name, count)| *self.constructs.entry(name).or_default() += count);
        self.differences.extend(other.differences);
    }
}

/// Runs the queries of a seed and compares the results.
pub fn run(seed: u64) -> Result<Report> {
    let batches = draw::data::batches(&mut Dice::new(seed, "logql data"));
    let world = World::new(&batches).with_context(|| format!("storing the records of seed {seed}"))?;
    let records: Vec<Record> = batches.into_iter().flat_map(|batch| batch.records).collect();
    let mut dice = Dice::new(seed, "logql queries");
    let mut report = Report::default();
    for number in 0..QUERIES {
        let drawn = draw::query(&mut dice);
        report.queries += 1;
        let found = world.answer(&drawn.query, drawn.ask, number as usize % 3);
        for construct in draw::used(&drawn.query, drawn.ask) {
            *report.constructs.entry(construct).or_default() += 1;
        }
        let expected = answer(&records, &drawn.query, drawn.ask);
        match &expected {
            Ok(expected) if holds_something(expected) => report.found += 1,
            Ok(_) => {}
            Err(_) => report.failed += 1,
        }
        let what = match found {
            Ok(found) => compare(&records, &drawn, expected, found),
            Err(error) => Some(format!("{error:#}")),
        };
        report.differences.extend(what.map(|what| {
            let Drawn { query, ask } = drawn;
            Difference { seed, number, query: query.to_string(), ask, what }
        }));
    }
    Ok(report)
}

fn holds_something(answer: &Answer) -> bool {
    match answer {
        Answer::Rows(rows) => !rows.is_empty(),
        Answer::Matrix(series) => !series.is_empty(),
        Answer::Vector(series) => !series.is_empty(),
        Answer::Scalar(_) => true,
    }
}

fn compare(
    records: &[Record],
    drawn: &Drawn,
    expected: Result<Answer, Failure>,
    found: Result<Answer, QueryError>,
) -> Option<String> {
    let (expected, found) = match (expected, found) {
        (Err(_), Err(refused @ QueryError::Parse { .. })) => return Some(refused.to_string()),
        (Err(_), Err(_)) => return None,
        (Err(expected), Ok(found)) => {
            return Some(format!("expected the query to fail ({expected:?}), but got\n{}", shown(&found)));
        }
        (Ok(expected), Err(found)) => {
            return Some(format!("expected\n{}\nbut the query failed: {found}", shown(&expected)));
        }
        (Ok(expected), Ok(found)) => (expected, found),
    };
    differs(records, drawn, &expected, &found)
}

/// Describes the difference between two results, if any. Floats are compared with a tolerance, and ties in rankings may be broken either
/// way.
pub(crate) fn differs<'a>(
    records: impl IntoIterator<Item = &'a Record>,
    drawn: &Drawn,
    expected: &Answer,
    found: &Answer,
) -> Option<String> {
    let same = match (&drawn.query, expected, found) {
        (_, Answer::Rows(expected), Answer::Rows(found)) => expected == found,
        (_, Answer::Scalar(expected), Answer::Scalar(found)) => near(*expected, *found),
        (Expr::Metric(MetricExpr::Aggregate { op, inner, .. }), _, _) if chooses(*op) => {
            chosen_alike(records, inner, drawn.ask, expected, found)
        }
        (
            Expr::Metric(MetricExpr::Aggregate { op: AggregateOp::Sort | AggregateOp::SortDesc, .. }),
            Answer::Vector(in_order),
            Answer::Vector(found_order),
        ) => {
            let values = |series: &[(Set, f64)]| -> Vec<f64> { series.iter().map(|(_, value)| *value).collect() };
            values(in_order) == values(found_order) && alike(&points(expected), &points(found))
        }
        (_, expected, found) => alike(&points(expected), &points(found)),
    };
    (!same).then(|| format!("expected\n{}\nbut got\n{}", shown(expected), shown(found)))
}

fn chooses(op: AggregateOp) -> bool {
    matches!(op, AggregateOp::Topk | AggregateOp::Bottomk | AggregateOp::ApproxTopk)
}

/// The values of a metric result, by series and step index.
pub(crate) type Points = BTreeMap<(Set, u32), f64>;

pub(crate) fn points(answer: &Answer) -> Points {
    match answer {
        Answer::Rows(_) => Points::new(),
        Answer::Matrix(series) => {
            let all = series.iter().flat_map(|(labels, points)| points.iter().map(move |point| (labels, point)));
            all.map(|(labels, (point, value))| ((labels.clone(), *point), *value)).collect()
        }
        Answer::Vector(series) => series.iter().map(|(labels, value)| ((labels.clone(), 0), *value)).collect(),
        Answer::Scalar(number) => Points::from([((Set::new(), 0), *number)]),
    }
}

/// Returns true if two floats are equal within the tolerance, or both NaN.
pub(crate) fn near(left: f64, right: f64) -> bool {
    left == right
        || (left.is_nan() && right.is_nan())
        || (left - right).abs() <= (left.abs().max(right.abs()) * APART).max(APART_LEAST)
}

fn alike(expected: &Points, found: &Points) -> bool {
    expected.len() == found.len()
        && expected.iter().zip(found).all(|(expected, found)| expected.0 == found.0 && near(*expected.1, *found.1))
}

/// Compares `topk` or `bottomk` results, allowing for ties. Each step must have the same values, and each returned series must really have
/// its value.
fn chosen_alike<'a>(
    records: impl IntoIterator<Item = &'a Record>,
    inner: &MetricExpr,
    ask: Ask,
    expected: &Answer,
    found: &Answer,
) -> bool {
    let values = |answer: &Answer| {
        let mut values: Vec<(u32, u64)> =
            points(answer).into_iter().map(|((_, point), value)| (point, value.to_bits())).collect();
        values.sort_unstable();
        values
    };
    let Ok(all) = answer(records, &Expr::Metric(inner.clone()), ask) else { return false };
    let all = points(&all);
    values(expected) == values(found) && points(found).iter().all(|(series, value)| all.get(series) == Some(value))
}

fn shown(answer: &Answer) -> String {
    let lines: Vec<String> = match answer {
        Answer::Rows(rows) => rows.iter().map(|row| format!("{row:?}")).collect(),
        Answer::Matrix(series) => series.iter().map(|series| format!("{series:?}")).collect(),
        Answer::Vector(series) => series.iter().map(|series| format!("{series:?}")).collect(),
        Answer::Scalar(number) => vec![number.to_string()],
    };
    if lines.is_empty() { "(empty)".to_owned() } else { lines.join("\n") }
}
