//! A simple reference evaluator for LogQL, written from Loki's documentation, against which the query engine is tested. It works on plain
//! records and shares only the syntax trees of queries and searches with the engine.
//!
//! Comments that start with "Undocumented:" give the behaviour chosen where Loki's documentation does not specify one.

pub mod check;
mod engine;
mod evaluate;
pub mod generate;
mod parsers;
mod pipeline;
mod samples;
mod search;
mod sums;
mod template;
#[cfg(test)]
mod tests;
mod texts;

use std::collections::BTreeMap;

use millpond_core::query::ast::{LabelMatchOp, LogExpr, LogQlExpr, Matcher};

pub(crate) use engine::row;

use evaluate::ReferenceMetricEvaluator;
use pipeline::PipelineEntry;

/// A label set. An empty value is equivalent to an absent label.
pub type LabelMap = BTreeMap<String, String>;

/// A stored record.
#[derive(Clone, Debug)]
pub struct ReferenceRecord {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    /// Shard and offset, which order records with equal timestamps.
    pub position: (u32, u64),
    /// The stream labels.
    pub labels: LabelMap,
    /// Structured metadata.
    pub metadata: Vec<(String, String)>,
    pub line: String,
}

/// The time parameters of a query.
#[derive(Clone, Copy, Debug)]
pub enum QueryTime {
    /// A range query. Log queries cover `[start, end)`. Metric queries are evaluated at the multiples of `step` that enclose that range.
    Range {
        start: i64,
        end: i64,
        step: i64,
        /// Maximum number of records.
        limit: usize,
        /// Whether the oldest records come first.
        forward: bool,
    },
    /// An instant query.
    Instant(i64),
}

/// A result row: timestamp, shard and offset, labels (including extracted ones) and line.
pub type ReferenceLogRow = (i64, (u32, u64), LabelMap, String);

/// A query result.
#[derive(Clone, Debug, PartialEq)]
pub enum ReferenceResult {
    /// Log records, in result order.
    Rows(Vec<ReferenceLogRow>),
    /// Series, each with its step indexes and values.
    Matrix(BTreeMap<LabelMap, Vec<(u32, f64)>>),
    /// One value per series. The order only matters if the query sorts.
    Vector(Vec<(LabelMap, f64)>),
    Scalar(f64),
}

/// The reason why a query fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvaluationError {
    /// A sample in an aggregation has an `__error__` label.
    Pipeline,
    /// Vector matching is ambiguous, or the result has duplicate label sets.
    Matching,
    /// A log query was sent as an instant query.
    LogsAtInstant,
}

/// Returns true if the record's stream matches the query's selector.
pub fn matches_selector(record: &ReferenceRecord, logs: &LogExpr) -> bool {
    let value = |name: &str| record.labels.get(name).map_or("", String::as_str);
    logs.matchers.iter().all(|matcher| matches_label(matcher, value(&matcher.name)))
}

/// Runs a log query on one record. Returns the resulting labels and line, or `None` if the record is filtered out.
pub fn apply_pipeline(record: &ReferenceRecord, logs: &LogExpr) -> Option<(LabelMap, String)> {
    PipelineEntry::select(record, logs).map(|entry| (entry.labels(), entry.line))
}

/// Evaluates a query over the given records.
pub fn evaluate_query<'a>(
    records: impl IntoIterator<Item = &'a ReferenceRecord>,
    query: &LogQlExpr,
    ask: QueryTime,
) -> Result<ReferenceResult, EvaluationError> {
    evaluate_with(records, query, ask, Quantiles::Exact)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantiles {
    Exact,
    /// Each value is rounded to eight significant bits.
    Rounded,
}

fn evaluate_with<'a>(
    records: impl IntoIterator<Item = &'a ReferenceRecord>,
    query: &LogQlExpr,
    ask: QueryTime,
    quantiles: Quantiles,
) -> Result<ReferenceResult, EvaluationError> {
    let records = records.into_iter();
    match (query, ask) {
        (LogQlExpr::Logs(_), QueryTime::Instant(_)) => Err(EvaluationError::LogsAtInstant),
        (LogQlExpr::Logs(logs), QueryTime::Range { start, end, limit, forward, .. }) => {
            let mut rows: Vec<ReferenceLogRow> = Vec::new();
            for record in records.filter(|record| (start..end).contains(&record.timestamp)) {
                if let Some((labels, line)) = apply_pipeline(record, logs) {
                    rows.push((record.timestamp, record.position, labels, line));
                }
            }
            rows.sort_by_key(|row| (row.0, row.1));
            if !forward {
                rows.reverse();
            }
            rows.truncate(limit);
            Ok(ReferenceResult::Rows(rows))
        }
        (LogQlExpr::Metric(expr), QueryTime::Instant(time)) => {
            ReferenceMetricEvaluator::new(records.collect(), quantiles)
                .at(expr, time)
                .map(evaluate::MetricExprValue::answer)
        }
        (LogQlExpr::Metric(expr), QueryTime::Range { start, end, step, .. }) => {
            let mut evaluator = ReferenceMetricEvaluator::new(records.collect(), quantiles);
            let mut matrix: BTreeMap<LabelMap, Vec<(u32, f64)>> = BTreeMap::new();
            let (first, last) = step_bounds(start, end, step);
            for (point, time) in (0..).zip((first..=last).step_by(usize::try_from(step).expect("the step is positive")))
            {
                for (labels, value) in evaluator.at(expr, time)?.series() {
                    matrix.entry(labels).or_default().push((point, value));
                }
            }
            Ok(ReferenceResult::Matrix(matrix))
        }
    }
}

/// Returns the first and last evaluation time of a metric query: the multiples of `step` that enclose its range.
pub fn step_bounds(start: i64, end: i64, step: i64) -> (i64, i64) {
    (start - start.rem_euclid(step), end + (-end).rem_euclid(step))
}

/// Returns true if a label value satisfies a matcher. Pass an empty value for an absent label.
fn matches_label(matcher: &Matcher, value: &str) -> bool {
    // The regular expression must match the whole value, and `.` also matches a newline.
    let matches = || texts::regex(&format!("^(?s:{})$", matcher.value)).is_match(value);
    match matcher.op {
        LabelMatchOp::Equal => value == matcher.value,
        LabelMatchOp::NotEqual => value != matcher.value,
        LabelMatchOp::Matches => matches(),
        LabelMatchOp::NotMatches => !matches(),
    }
}
