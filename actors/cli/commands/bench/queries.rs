//! The queries of the query benchmark and their expected results, which are counted directly from the generated lines.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::reference::{ExpectedLineCounts, PAIR, PASSWORD, PlainTextDataSet, SUBSTRING, WORD};

/// The `limit` of log queries.
pub(super) const LIMIT: usize = 100;
const TOP: usize = 10;

/// The expected result of a query.
#[derive(Clone, Debug)]
pub(super) enum ExpectedResult {
    Records(u64),
    /// A metric result whose sample values add up to this number.
    Sum(u64),
    /// A `topk` result with these values, largest first.
    Top(Vec<u64>),
}

pub(super) struct BenchQuery {
    pub(super) name: &'static str,
    pub(super) query: String,
    /// Whether this is an instant query rather than a range query.
    pub(super) instant: bool,
    pub(super) expected: ExpectedResult,
    /// Target latency in milliseconds for this query over 24 hours of data, or `None` if the target is relative to a plain text search.
    pub(super) at_most: Option<f64>,
}

/// Returns the ten benchmark queries for a time range, such as `24h`, that ends at the end of the data set.
pub(super) fn bench_queries(plain: &PlainTextDataSet, counted: &ExpectedLineCounts, range: &str) -> Vec<BenchQuery> {
    let all = r#"{service=~".+"}"#;
    let count = |query: &str| format!("sum(count_over_time({query} [{range}]))");
    let is_day = range == "24h";
    let mut top: Vec<u64> = counted.errors.values().copied().collect();
    top.sort_unstable_by_key(|count| std::cmp::Reverse(*count));
    top.truncate(TOP);
    let rows = counted.by_service.values().sum();
    let search = |name, query, count, at_most| {
        let expected = ExpectedResult::Records(count);
        BenchQuery { name, query, instant: false, expected, at_most }
    };
    let sum = |name, query: &str, count_of, at_most| {
        let expected = ExpectedResult::Sum(count_of);
        BenchQuery { name, query: count(query), instant: true, expected, at_most }
    };
    let minute = BenchQuery {
        name: "minute",
        query: format!("sum by (service)(count_over_time({all}[1m]))"),
        instant: false,
        expected: ExpectedResult::Sum(rows),
        at_most: Some(20.0),
    };
    let hosts = BenchQuery {
        name: "hosts",
        query: format!("topk({TOP}, sum by (host)(count_over_time({all} | level=\"error\" [{range}])))"),
        instant: true,
        expected: ExpectedResult::Top(top),
        at_most: Some(20.0),
    };
    let json = r#"{service="nginx-json"} | json j_status="status" | j_status >= 500"#;
    let last = r#"{service="hdfs"} |= `block`"#.to_owned();
    vec![
        search("needle", format!("{all} |= `{}`", plain.needle), u64::from(is_day), Some(3.0)),
        search("absent", format!("{all} |= `{}`", plain.absent), 0, Some(2.0)),
        sum("substring", &format!("{all} |= `{SUBSTRING}`"), counted.substring, None),
        sum("regex", &format!("{all} |~ `{PASSWORD}`"), counted.password, None),
        minute,
        hosts,
        sum("word", &format!("{all} |~ `{WORD}`"), counted.word, None),
        sum("status", &format!("{all} | status >= 500"), counted.failed, Some(5.0)),
        sum("JSON", json, counted.failed_json, Some(30.0)),
        search("last", last, counted.blocks.min(LIMIT as u64), Some(5.0)),
    ]
}

/// Returns a regex query without letter literals, which has to scan every line.
pub(super) fn full_scan_query(counted: &ExpectedLineCounts) -> BenchQuery {
    BenchQuery {
        name: "no literal",
        query: format!("sum(count_over_time({{service=~\".+\"}} |~ `{PAIR}` [24h]))"),
        instant: true,
        expected: ExpectedResult::Sum(counted.pairs),
        at_most: None,
    }
}

/// Checks a response against the expected result.
pub(super) fn check(expected: &ExpectedResult, answer: &Value) -> Result<()> {
    let result = answer.pointer("/data/result").and_then(Value::as_array).context("the response has no result")?;
    let number = |point: &Value| point.get(1).and_then(Value::as_str).and_then(|number| number.parse::<f64>().ok());
    let values = |series: &Value| {
        let points = series.get("values").and_then(Value::as_array).cloned();
        points.unwrap_or_else(|| series.get("value").cloned().into_iter().collect())
    };
    match expected {
        ExpectedResult::Records(count) => {
            let found: usize = result.iter().map(|stream| values(stream).len()).sum();
            ensure!(found as u64 == *count, "got {found} records, expected {count}");
        }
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
    }
}
