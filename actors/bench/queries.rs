//! The queries of the query benchmark and their expected results, which are counted directly from the generated lines.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::reference::{ExpectedLineCounts, PAIR, PASSWORD, PlainTextDataSet, SUBSTRING, WORD};

/// The `limit` of log queries.
pub(super) const LIMIT: usize = 100;
/// The number of series that `topk` queries return.
pub(super) const TOP: usize = 10;
/// Target latencies over 24 hours, as fractions of the time to grep the uncompressed lines.
pub(super) const SUBSTRING_RATIO_MAX: f64 = 0.3;
pub(super) const LAST_RATIO_MAX: f64 = 0.015;
const REGEX_RATIO_MAX: f64 = 0.4;

/// The expected result of a query.
#[derive(Clone, Debug)]
pub(super) enum ExpectedResult {
    Records(u64),
    /// The records with these timestamps, oldest first.
    RecordsAt(Vec<i64>),
    /// A metric result whose sample values add up to this number.
    Sum(u64),
    /// A `topk` result with these values, largest first.
    Top(Vec<u64>),
    Groups(ExpectedGroups),
}

impl ExpectedResult {
    /// Returns the result of a log query that matches the records with these increasing timestamps.
    pub(super) fn newest(timestamps: &[i64]) -> Self {
        Self::RecordsAt(timestamps[timestamps.len().saturating_sub(LIMIT)..].to_vec())
    }

    pub(super) fn is_metric(&self) -> bool {
        !matches!(self, Self::Records(_) | Self::RecordsAt(_))
    }
}

/// The expected result of an instant query that groups by one label.
#[derive(Clone, Debug)]
pub(super) struct ExpectedGroups {
    pub(super) label: &'static str,
    /// The value of every group.
    pub(super) values: BTreeMap<String, f64>,
    /// The number of groups in the result. They are those with the largest values, and ties may be broken in any way.
    pub(super) returned: usize,
    /// The allowed relative error of a value.
    pub(super) tolerance: f64,
}

impl ExpectedGroups {
    fn check(&self, result: &[Value]) -> Result<()> {
        let Self { label, values, returned, tolerance } = self;
        ensure!(result.len() == *returned, "got {} series, expected {returned}", result.len());
        let mut found = BTreeMap::new();
        for series in result {
            let group = series["metric"][label].as_str().with_context(|| format!("{series} has no {label}"))?;
            let value = number(&series["value"]).with_context(|| format!("{series} has no value"))?;
            let expected = *values.get(group).with_context(|| format!("got {group}, which has no records"))?;
            ensure!((value - expected).abs() <= tolerance * expected, "got {value} for {group}, expected {expected}");
            ensure!(found.insert(group, expected).is_none(), "got {group} twice");
        }
        let least = found.values().copied().fold(f64::INFINITY, f64::min);
        for (group, value) in values {
            ensure!(
                *value <= least || found.contains_key(group.as_str()),
                "{group} is missing, with a value of {value}"
            );
        }
        Ok(())
    }
}

/// The highest acceptable latency of a query.
#[derive(Clone, Copy, Debug)]
pub(super) enum LatencyTarget {
    Millis(f64),
    /// A fraction of the time to search the same records as plain text.
    OfBaseline(f64),
}

impl LatencyTarget {
    /// Returns the target in milliseconds, given the baseline in milliseconds.
    pub(super) fn millis(self, baseline: f64) -> f64 {
        match self {
            Self::Millis(millis) => millis,
            Self::OfBaseline(ratio) => ratio * baseline,
        }
    }
}

pub(super) struct BenchQuery {
    pub(super) name: &'static str,
    pub(super) query: String,
    /// Whether this is an instant query rather than a range query.
    pub(super) instant: bool,
    pub(super) expected: ExpectedResult,
    pub(super) target: Option<LatencyTarget>,
}

/// Returns the ten benchmark queries for a time range, such as `24h`, that ends at the end of the data set.
pub(super) fn bench_queries(plain: &PlainTextDataSet, counted: &ExpectedLineCounts, range: &str) -> Vec<BenchQuery> {
    use LatencyTarget::{Millis, OfBaseline};
    let all = r#"{service=~".+"}"#;
    let count = |query: &str| format!("sum(count_over_time({query} [{range}]))");
    let is_day = range == "24h";
    let mut top: Vec<u64> = counted.errors.values().copied().collect();
    top.sort_unstable_by_key(|count| std::cmp::Reverse(*count));
    top.truncate(TOP);
    let rows = counted.by_service.values().sum();
    let search = |name, query, count, target| {
        let expected = ExpectedResult::Records(count);
        BenchQuery { name, query, instant: false, expected, target: Some(target) }
    };
    let sum = |name, query: &str, count_of, target| {
        let expected = ExpectedResult::Sum(count_of);
        BenchQuery { name, query: count(query), instant: true, expected, target: Some(target) }
    };
    let minute = BenchQuery {
        name: "minute",
        query: format!("sum by (service)(count_over_time({all}[1m]))"),
        instant: false,
        expected: ExpectedResult::Sum(rows),
        target: Some(Millis(20.0)),
    };
    let hosts = BenchQuery {
        name: "hosts",
        query: format!("topk({TOP}, sum by (host)(count_over_time({all} | level=\"error\" [{range}])))"),
        instant: true,
        expected: ExpectedResult::Top(top),
        target: Some(Millis(20.0)),
    };
    let json = r#"{service="nginx-json"} | json j_status="status" | j_status >= 500"#;
    let last = r#"{service="hdfs"} |= `block`"#.to_owned();
    vec![
        search("needle", format!("{all} |= `{}`", plain.needle), u64::from(is_day), Millis(3.0)),
        search("absent", format!("{all} |= `{}`", plain.absent), 0, Millis(2.0)),
        sum("substring", &format!("{all} |= `{SUBSTRING}`"), counted.substring, OfBaseline(SUBSTRING_RATIO_MAX)),
        sum("regex", &format!("{all} |~ `{PASSWORD}`"), counted.password, OfBaseline(REGEX_RATIO_MAX)),
        minute,
        hosts,
        sum("word", &format!("{all} |~ `{WORD}`"), counted.word, OfBaseline(REGEX_RATIO_MAX)),
        sum("status", &format!("{all} | status >= 500"), counted.failed, Millis(5.0)),
        sum("JSON", json, counted.failed_json, Millis(30.0)),
        search("last", last, counted.blocks.min(LIMIT as u64), OfBaseline(LAST_RATIO_MAX)),
    ]
}

/// Returns a regex query without letter literals, which has to scan every line.
pub(super) fn full_scan_query(counted: &ExpectedLineCounts) -> BenchQuery {
    BenchQuery {
        name: "no literal",
        query: format!("sum(count_over_time({{service=~\".+\"}} |~ `{PAIR}` [24h]))"),
        instant: true,
        expected: ExpectedResult::Sum(counted.pairs),
        target: None,
    }
}

/// Returns the value of a `[time, "value"]` pair.
fn number(point: &Value) -> Option<f64> {
    point.get(1)?.as_str()?.parse().ok()
}

/// Checks a response against the expected result.
pub(super) fn check(expected: &ExpectedResult, answer: &Value) -> Result<()> {
    let result = answer.pointer("/data/result").and_then(Value::as_array).context("the response has no result")?;
    let values = |series: &Value| {
        let points = series.get("values").and_then(Value::as_array).cloned();
        points.unwrap_or_else(|| series.get("value").cloned().into_iter().collect())
    };
    match expected {
        ExpectedResult::Records(count) => {
            let found: usize = result.iter().map(|stream| values(stream).len()).sum();
            ensure!(found as u64 == *count, "got {found} records, expected {count}");
        }
        ExpectedResult::RecordsAt(timestamps) => {
            let timestamp = |record: Value| record.get(0)?.as_str()?.parse::<i64>().ok();
            let found: Option<Vec<i64>> = result.iter().flat_map(values).map(timestamp).collect();
            let mut found = found.context("a record has no timestamp")?;
            found.sort_unstable();
            ensure!(found == *timestamps, "got the records at {found:?}, expected those at {timestamps:?}");
        }
        ExpectedResult::Groups(groups) => groups.check(result)?,
        ExpectedResult::Sum(count) => {
            let found: f64 = result.iter().flat_map(values).filter_map(|point| number(&point)).sum();
            ensure!(found == *count as f64, "the values sum to {found}, expected {count}");
        }
        ExpectedResult::Top(counts) => {
            let mut found: Vec<f64> = result.iter().flat_map(values).filter_map(|point| number(&point)).collect();
            found.sort_unstable_by(|left, right| right.total_cmp(left));
            let counts: Vec<f64> = counts.iter().map(|count| *count as f64).collect();
            ensure!(found == counts, "got {found:?}, expected {counts:?}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_result_that_differs_from_the_reference_count_is_an_error() {
        let vector = json!({"data": {"result": [{"metric": {}, "value": [1, "3"]}]}});
        check(&ExpectedResult::Sum(3), &vector).unwrap();
        check(&ExpectedResult::Top(vec![3]), &vector).unwrap();
        assert!(
            check(&ExpectedResult::Sum(4), &vector).is_err() && check(&ExpectedResult::Top(vec![]), &vector).is_err()
        );
        let streams = json!({"data": {"result": [{"stream": {}, "values": [["1", "a"], ["2", "b"]]}]}});
        check(&ExpectedResult::Records(2), &streams).unwrap();
        assert!(check(&ExpectedResult::Records(1), &streams).is_err());
        check(&ExpectedResult::RecordsAt(vec![1, 2]), &streams).unwrap();
        assert!(check(&ExpectedResult::RecordsAt(vec![1, 3]), &streams).is_err());
    }

    #[test]
    fn groups_must_be_the_largest_and_have_their_own_values() {
        let values = [("a", 5.0), ("b", 3.0), ("c", 3.0), ("d", 1.0)].map(|(group, value)| (group.to_owned(), value));
        let expected = ExpectedGroups { label: "user", values: values.into(), returned: 2, tolerance: 0.0 };
        let is_accepted = |groups: &[(&str, &str)]| {
            let series = |(group, value): &(&str, &str)| json!({"metric": {"user": group}, "value": [1, value]});
            expected.check(&groups.iter().map(series).collect::<Vec<_>>()).is_ok()
        };
        assert!(is_accepted(&[("a", "5"), ("b", "3")]) && is_accepted(&[("c", "3"), ("a", "5")]));
        for second in [("b", "4"), ("d", "1"), ("a", "5"), ("e", "3"), ("b", "NaN")] {
            assert!(!is_accepted(&[("a", "5"), second]), "{second:?}");
        }
        assert!(!is_accepted(&[("a", "5")]));
    }
}
