//! The `wide`, `json` and `logfmt` data sets: the same wide records in three forms, their queries, and the expected results.

use std::collections::BTreeMap;

use anyhow::Result;
use millpond_core::limits::QUERY_NUMBERS_MAX;

use super::generated_set::{GeneratedRecord, GeneratedSet, ScanComparedQuery};
use super::queries::{BenchQuery, ExpectedGroups, ExpectedResult, LatencyTarget, TOP};
use super::search_terms::{SearchKind, SearchTerm};
use super::wide_records::{self, RECORDS_PER_TRACE_MAX, ROUTES, USERS, WideRecordGenerator, route_name, user_id};

/// The time to scan the default data set on the machine for which the latency targets were set, in milliseconds.
const REFERENCE_SCAN_MILLIS: f64 = 178.0;
/// How many times longer `unwrap` may take after a parser than on a field.
const PARSED_UNWRAP_FACTOR: f64 = 2.0;
/// The queries search for the users whose record counts are closest to these. The active user has more records than a query returns.
const TYPICAL_USER_RECORDS: usize = 24;
const ACTIVE_USER_RECORDS: usize = 200;
const QUANTILE: f64 = 0.99;
/// The relative error allowed in an interpolated quantile.
const QUANTILE_TOLERANCE: f64 = 1e-9;

/// Where a record's fields are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldPlacement {
    Metadata,
    JsonLine,
    LogfmtLine,
}

/// Generates wide records, and collects what the expected results are computed from.
#[derive(Clone, Debug)]
pub(super) struct WideSet {
    placement: FieldPlacement,
    generator: WideRecordGenerator,
    logfmt: String,
    json: String,
    /// The number of the trace to search for. It is low enough to exist however long the traces are.
    trace: usize,
    trace_id: String,
    trace_timestamps: Vec<i64>,
    timestamps_by_user: Vec<Vec<i64>>,
    micros_by_route: Vec<Vec<u32>>,
    response_bytes: u64,
    failed: u64,
}

impl WideSet {
    pub(super) fn new(placement: FieldPlacement, rows: usize) -> Self {
        Self {
            placement,
            generator: WideRecordGenerator::new(rows),
            logfmt: String::new(),
            json: String::new(),
            trace: rows / (RECORDS_PER_TRACE_MAX + 1),
            trace_id: String::new(),
            trace_timestamps: Vec::new(),
            timestamps_by_user: vec![Vec::new(); USERS],
            micros_by_route: vec![Vec::new(); ROUTES],
            response_bytes: 0,
            failed: 0,
        }
    }

    /// Returns the users that have records, with the timestamps of those records.
    fn users(&self) -> impl Iterator<Item = (usize, &Vec<i64>)> {
        self.timestamps_by_user.iter().enumerate().filter(|(_, timestamps)| !timestamps.is_empty())
    }

    /// Returns the ID and the newest records of the user whose record count is closest to `records`.
    fn user_with(&self, records: usize) -> (String, ExpectedResult) {
        let closest = self.users().min_by_key(|(_, timestamps)| timestamps.len().abs_diff(records));
        let (user, timestamps) = closest.expect("the data set is not empty");
        (user_id(user), ExpectedResult::newest(timestamps))
    }

    /// Returns one series per route. `value` computes it from the route's sorted durations in milliseconds.
    fn by_route(&self, tolerance: f64, value: impl Fn(&[f64]) -> f64) -> ExpectedResult {
        let mut values = BTreeMap::new();
        for (route, micros) in self.micros_by_route.iter().enumerate().filter(|(_, micros)| !micros.is_empty()) {
            let mut millis: Vec<f64> = micros.iter().map(|micros| f64::from(*micros) / 1e3).collect();
            millis.sort_unstable_by(f64::total_cmp);
            values.insert(route_name(route), value(&millis));
        }
        ExpectedResult::Groups(ExpectedGroups { label: "http_route", returned: values.len(), values, tolerance })
    }

    fn top_users(&self) -> ExpectedResult {
        let values = self.users().map(|(user, timestamps)| (user_id(user), timestamps.len() as f64)).collect();
        ExpectedResult::Groups(ExpectedGroups { label: "user_id", values, returned: TOP, tolerance: 0.0 })
    }
}

impl GeneratedSet for WideSet {
    fn description(&self) -> &'static str {
        match self.placement {
            FieldPlacement::Metadata => "a short message with 22 fields as structured metadata, measured as logfmt",
            FieldPlacement::JsonLine => "a JSON line with a message and 22 fields, measured as logfmt",
            FieldPlacement::LogfmtLine => "a logfmt line with a message and 22 fields",
        }
    }

    fn selectors(&self) -> Vec<String> {
        wide_records::selectors()
    }

    fn generate(&mut self, timestamp: i64) -> GeneratedRecord<'_> {
        let record = self.generator.generate();
        if record.trace == self.trace {
            self.trace_id.clone_from(&record.trace_id);
            self.trace_timestamps.push(timestamp);
        }
        self.timestamps_by_user[record.user].push(timestamp);
        self.micros_by_route[record.route].push(record.duration_micros);
        self.response_bytes += u64::from(record.response_bytes);
        self.failed += u64::from(record.status >= 500);
        // All three forms have the same plain text, so that their baselines and their costs per GB are comparable.
        record.write_logfmt(&mut self.logfmt);
        let (line, fields): (&str, &[_]) = match self.placement {
            FieldPlacement::Metadata => (record.message, &record.fields),
            FieldPlacement::LogfmtLine => (&self.logfmt, &[]),
            FieldPlacement::JsonLine => {
                record.write_json(&mut self.json);
                (&self.json, &[])
            }
        };
        GeneratedRecord { stream: record.stream, line, fields, text: &self.logfmt }
    }

    fn queries(&self) -> Vec<ScanComparedQuery> {
        let all = match self.placement {
            FieldPlacement::Metadata => r#"{service=~".+"}"#,
            FieldPlacement::JsonLine => r#"{service=~".+"} | json"#,
            FieldPlacement::LogfmtLine => r#"{service=~".+"} | logfmt"#,
        };
        let is_parsed = self.placement != FieldPlacement::Metadata;
        let target = |millis: f64| (!is_parsed).then_some(millis);
        let unwrap_target = |millis: f64| Some(if is_parsed { PARSED_UNWRAP_FACTOR * millis } else { millis });
        let mut queries = Vec::new();
        let mut add = |name, query, expected: ExpectedResult, millis: Option<f64>| {
            let target = millis.map(|millis| LatencyTarget::OfBaseline(millis / REFERENCE_SCAN_MILLIS));
            let question = BenchQuery { name, query, instant: expected.is_metric(), expected, target };
            queries.push(ScanComparedQuery { question, scanned: self.trace_id.clone() });
        };
        let trace = ExpectedResult::newest(&self.trace_timestamps);
        add("trace", format!(r#"{all} | trace_id="{}""#, self.trace_id), trace, target(3.0));
        let (user, records) = self.user_with(TYPICAL_USER_RECORDS);
        add("user", format!(r#"{all} | user_id="{user}""#), records, target(5.0));
        let sum = format!("sum(sum_over_time({all} | unwrap response_bytes [24h]))");
        add("sum", sum, ExpectedResult::Sum(self.response_bytes), unwrap_target(20.0));
        let durations = format!("{all} | unwrap duration_ms [24h]");
        let longest = self.by_route(0.0, |sorted| sorted[sorted.len() - 1]);
        add("max", format!("max_over_time({durations}) by (http_route)"), longest, unwrap_target(60.0));
        let by_user = format!("sum by (user_id) (count_over_time({all} [24h]))");
        add("users", format!("count({by_user})"), ExpectedResult::Sum(self.users().count() as u64), target(120.0));
        let counts = self.by_route(0.0, |sorted| sorted.len() as f64);
        add("routes", format!("sum by (http_route) (count_over_time({all} [24h]))"), counts, target(25.0));
        let failed = format!("sum(count_over_time({all} | status >= 500 [24h]))");
        add("status", failed, ExpectedResult::Sum(self.failed), target(6.0));
        // A node refuses a quantile of more samples.
        if self.micros_by_route.iter().map(Vec::len).sum::<usize>() <= QUERY_NUMBERS_MAX {
            let quantiles = self.by_route(QUANTILE_TOLERANCE, |sorted| interpolated(sorted, QUANTILE));
            add("quantile", format!("quantile_over_time({QUANTILE}, {durations}) by (http_route)"), quantiles, None);
        }
        add("top users", format!("topk({TOP}, {by_user})"), self.top_users(), None);
        let (user, records) = self.user_with(ACTIVE_USER_RECORDS);
        add("last", format!(r#"{all} | user_id="{user}""#), records, None);
        queries
    }

    fn search_terms(&self) -> Result<Vec<SearchTerm>> {
        let mut terms = SearchTerm::words(&self.user_with(TYPICAL_USER_RECORDS).0, "completed")?;
        let trace = match self.placement {
            FieldPlacement::Metadata => {
                terms[0].kind = SearchKind::NewestInField("user_id");
                SearchKind::NewestInField("trace_id")
            }
            FieldPlacement::JsonLine | FieldPlacement::LogfmtLine => SearchKind::Newest,
        };
        terms.push(SearchTerm::new("trace ID", &self.trace_id, trace)?);
        Ok(terms)
    }
}

/// Returns a quantile of sorted values, interpolated between the two nearest ranks as in PromQL.
fn interpolated(sorted: &[f64], quantile: f64) -> f64 {
    let rank = quantile * (sorted.len() - 1) as f64;
    let (below, above) = (sorted[rank.floor() as usize], sorted[rank.ceil() as usize]);
    below + (above - below) * rank.fract()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_with_a_target(placement: FieldPlacement) -> Vec<&'static str> {
        let mut set = WideSet::new(placement, 100);
        for timestamp in 0..100 {
            set.generate(timestamp);
        }
        set.queries().into_iter().filter_map(|query| query.question.target.map(|_| query.question.name)).collect()
    }

    #[test]
    fn after_a_parser_only_unwrap_has_a_target() {
        assert_eq!(names_with_a_target(FieldPlacement::Metadata).len(), 7);
        assert_eq!(names_with_a_target(FieldPlacement::JsonLine), ["sum", "max"]);
    }

    #[test]
    fn a_quantile_is_interpolated_between_ranks() {
        assert_eq!((interpolated(&[1.0, 3.0, 7.0], 0.75), interpolated(&[2.0], 0.99)), (5.0, 2.0));
    }
}
