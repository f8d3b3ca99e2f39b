//! A simple reference evaluator for LogQL, written from Loki's documentation, against which the query engine is tested. It works on plain
//! records and shares only the query AST with the engine.
//!
//! Comments that start with "Undocumented:" give the behaviour chosen where Loki's documentation does not specify one.

pub mod check;
pub mod draw;
mod engine;
mod evaluate;
mod parsers;
mod pipeline;
mod samples;
mod template;
#[cfg(test)]
mod tests;
mod texts;

use std::collections::BTreeMap;

use millpond::query::ast::{Expr, LogExpr, MatchOp, Matcher};

pub(crate) use engine::row;

use evaluate::Evaluator;
use pipeline::Entry;

/// A label set. An empty value is equivalent to an absent label.
pub type Set = BTreeMap<String, String>;

/// A stored record.
#[derive(Clone, Debug)]
pub struct Record {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    /// Shard and offset, which order records with equal timestamps.
    pub place: (u32, u64),
    /// The stream labels.
    pub labels: Set,
    /// Structured metadata.
    pub metadata: Vec<(String, String)>,
    pub line: String,
}

/// The time parameters of a query.
#[derive(Clone, Copy, Debug)]
pub enum Ask {
    /// A range query. Log queries cover `[start, end)`. Metric queries are evaluated at the multiples of `step` given by `ends`.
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
pub type Row = (i64, (u32, u64), Set, String);

/// A query result.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// Log records, in result order.
    Rows(Vec<Row>),
    /// Series, each with its step indexes and values.
    Matrix(BTreeMap<Set, Vec<(u32, f64)>>),
    /// One value per series. The order only matters if the query sorts.
    Vector(Vec<(Set, f64)>),
    Scalar(f64),
}

/// The reason why a query fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A sample in an aggregation has an `__error__` label.
    Pipeline,
    /// Vector matching is ambiguous, or the result has duplicate label sets.
    Matching,
    /// A log query was sent as an instant query.
    LogsAtInstant,
}

/// Returns true if the record's stream matches the query's selector.
pub fn is_of(record: &Record, logs: &LogExpr) -> bool {
    let value = |name: &str| record.labels.get(name).map_or("", String::as_str);
    logs.matchers.iter().all(|matcher| fits(matcher, value(&matcher.name)))
}

/// Runs a log query on one record. Returns the resulting labels and line, or `None` if the record is filtered out.
pub fn passed(record: &Record, logs: &LogExpr) -> Option<(Set, String)> {
    Entry::select(record, logs).map(|entry| (entry.labels(), entry.line))
}

/// Evaluates a query over the given records.
pub fn answer<'a>(records: impl IntoIterator<Item = &'a Record>, query: &Expr, ask: Ask) -> Result<Answer, Failure> {
    let records = records.into_iter();
    match (query, ask) {
        (Expr::Logs(_), Ask::Instant(_)) => Err(Failure::LogsAtInstant),
        (Expr::Logs(logs), Ask::Range { start, end, limit, forward, .. }) => {
            let mut rows: Vec<Row> = Vec::new();
            for record in records.filter(|record| (start..end).contains(&record.timestamp)) {
                if let Some((labels, line)) = passed(record, logs) {
                    rows.push((record.timestamp, record.place, labels, line));
                }
            }
            rows.sort_by_key(|row| (row.0, row.1));
            if !forward {
                rows.reverse();
            }
            rows.truncate(limit);
            Ok(Answer::Rows(rows))
        }
        (Expr::Metric(expr), Ask::Instant(time)) => {
            Evaluator::new(records.collect()).at(expr, time).map(evaluate::Value::answer)
        }
        (Expr::Metric(expr), Ask::Range { start, end, step, .. }) => {
            let mut evaluator = Evaluator::new(records.collect());
            let mut matrix: BTreeMap<Set, Vec<(u32, f64)>> = BTreeMap::new();
            let (first, last) = ends(start, end, step);
            for (point, time) in (0..).zip((first..=last).step_by(usize::try_from(step).expect("the step is positive")))
            {
                for (labels, value) in evaluator.at(expr, time)?.series() {
                    matrix.entry(labels).or_default().push((point, value));
                }
            }
            Ok(Answer::Matrix(matrix))
        }
    }
}

/// Returns the first and last evaluation time of a metric query: the multiples of `step` that enclose its range.
pub fn ends(start: i64, end: i64, step: i64) -> (i64, i64) {
    (start - start.rem_euclid(step), end + (-end).rem_euclid(step))
}

/// Returns true if a label value satisfies a matcher. Pass an empty value for an absent label.
fn fits(matcher: &Matcher, value: &str) -> bool {
    // The regular expression must match the whole value, and `.` also matches a newline.
    let matches = || texts::regex(&format!("^(?s:{})$", matcher.value)).is_match(value);
    match matcher.op {
        MatchOp::Equal => value == matcher.value,
        MatchOp::NotEqual => value != matcher.value,
        MatchOp::Matches => matches(),
        MatchOp::NotMatches => !matches(),
    }
}
