//! The part of the query benchmark that measures plain search: words beside their LogQL filters, the web UI's first screen, and field
//! counts.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use hyper::StatusCode;
use millpond_api::url::url_query;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::BenchReport;
use super::clock::BenchClock;
use super::data_set::SPAN;
use super::queries::{BenchQuery, ExpectedResult, LIMIT, check};
use super::query_node::QueryNode;
use super::query_runner::{MINUTE, QueryRunner};
use super::search_terms::{ExpectedSearches, SearchKind, SearchTerm};

/// Target latency of a word search, as a multiple of that of `|=`.
const WORD_RATIO_MAX: f64 = 2.0;
/// Target time for all requests of the first screen, in milliseconds.
const FIRST_SCREEN_MILLIS_MAX: f64 = 1_000.0;
/// The step of the web UI's volume chart for a day.
const SLOT: i64 = 30 * MINUTE;
/// The selector that plain search uses.
const ALL: &str = r#"{service_name=~".+"}"#;
const ERROR_LEVELS: [&str; 3] = ["error", "critical", "fatal"];

/// Measures all searches over the day, warm.
pub(super) async fn measure(
    report: &mut BenchReport,
    node: &QueryNode,
    expected: &ExpectedSearches,
    clock: BenchClock,
) -> Result<()> {
    let bench = SearchBench { runner: node.runner(SPAN), expected };
    if node.is_other_build()
        && node.client.get(&bench.url("/api/v1/search", &[])).await?.status == StatusCode::NOT_FOUND
    {
        report.note("Plain search was not measured, because the node's build does not have it.".to_owned());
        return Ok(());
    }
    for term in &expected.terms {
        clock.phase(&format!("searching for the {}", term.name))?;
        if let Err(error) = bench.measure_term(report, term).await {
            report.wrong(format!("the `{}` search for {}: {error:#}", term.name, term.text));
        }
    }
    clock.phase("loading the first screen")?;
    match bench.runner.median_of(|| bench.first_screen()).await {
        Ok((median, cpu)) => {
            report.milliseconds("latency of the first screen over 24h, warm", median).at_most(FIRST_SCREEN_MILLIS_MAX);
            report.milliseconds("CPU time of the first screen over 24h, warm", cpu);
        }
        Err(error) => report.wrong(format!("the first screen: {error:#}")),
    }
    clock.phase("counting the fields")?;
    match bench.runner.median_of(|| bench.field_counts()).await {
        Ok((median, cpu)) => {
            report.milliseconds("latency of the field counts over 24h, warm", median);
            report.milliseconds("CPU time of the field counts over 24h, warm", cpu);
        }
        Err(error) => report.wrong(format!("the field counts: {error:#}")),
    }
    Ok(())
}

struct SearchBench<'a> {
    runner: QueryRunner<'a>,
    expected: &'a ExpectedSearches,
}

impl SearchBench<'_> {
    /// Returns the URL of a request over the whole day.
    fn url(&self, path: &str, parameters: &[(&str, &str)]) -> String {
        let QueryRunner { node, end, span, .. } = self.runner;
        let (start, end) = ((end - span + 1).to_string(), (end + 1).to_string());
        format!("{}{path}{}", node.url, url_query(&[parameters, &[("start", &start), ("end", &end)]].concat()))
    }

    /// Returns the response to a request, and the time until it was received.
    async fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<(Value, Duration)> {
        let (url, began) = (self.url(path, parameters), Instant::now());
        let body = self.runner.get(&url).await.with_context(|| format!("requesting {path}"))?;
        let took = began.elapsed();
        Ok((serde_json::from_slice(&body)?, took))
    }

    /// Requests and checks the newest records of a plain search, and returns the latency.
    async fn newest(&self, search: &str, expected: &ExpectedResult) -> Result<Duration> {
        let (page, took) = self.get("/api/v1/search", &[("q", search), ("limit", &LIMIT.to_string())]).await?;
        check_page(&page, expected).map(|()| took)
    }

    async fn measure_term(&self, report: &mut BenchReport, term: &SearchTerm) -> Result<()> {
        let SearchTerm { name, text, kind, .. } = term;
        let question = |stage: &str, expected: ExpectedResult| {
            let (logs, instant) = (format!("{ALL} {stage}"), expected.is_metric());
            let query = if instant { format!("sum(count_over_time({logs} [24h]))") } else { logs };
            BenchQuery { name, query, instant, expected, target: None }
        };
        let [found, filtered] = term.expected();
        let (filter, ratio_max) = match kind {
            SearchKind::Newest | SearchKind::Count => ("|=".to_owned(), Some(WORD_RATIO_MAX)),
            SearchKind::NewestInField(field) => (format!("| {field} ="), None),
        };
        let baseline = question(&format!("{filter} `{text}`"), filtered);
        let (baseline, _) = self.runner.median(&baseline).await.context("running the LogQL filter")?;
        let (median, _) = match kind {
            SearchKind::Count => self.runner.median(&question(&format!("| search `{text}`"), found)).await?,
            SearchKind::Newest | SearchKind::NewestInField(_) => {
                self.runner.median_of(|| self.newest(text, &found)).await?
            }
        };
        let millis = baseline.as_secs_f64() * 1e3;
        let figure = report.milliseconds(&format!("latency of the `{name}` search over 24h, warm"), median);
        figure.relative_to(millis);
        if let Some(ratio) = ratio_max {
            figure.at_most(ratio * millis);
        }
        report.milliseconds(&format!("baseline: the `{name}` as a LogQL filter"), baseline);
        Ok(())
    }

    /// Sends the requests of the web UI's first screen, and one for the newest records, in parallel. Checks the responses, and returns the
    /// time until the last one.
    async fn first_screen(&self) -> Result<Duration> {
        let patterns = [("q", "level:>=error"), ("compare", "true"), ("by_service", "true")];
        let (newest, began) = (self.expected.newest(), Instant::now());
        let volume = try_join_all(self.volume_urls().map(|url| async move { self.runner.get(&url).await }));
        let (volume, (patterns, _), _) =
            tokio::try_join!(volume, self.get("/api/v1/search/patterns", &patterns), self.newest("", &newest))?;
        let took = began.elapsed();
        let mut series = Vec::new();
        for body in volume {
            series.extend_from_slice(items(&serde_json::from_slice::<Value>(&body)?["data"]["result"]));
        }
        check_sum(&series, self.expected.rows).context("checking the volume")?;
        check_error_patterns(&patterns, series).map(|()| took)
    }

    /// Returns the web UI's requests for the volume: one for the full slots of the day, and one for the partial slot at each end.
    fn volume_urls(&self) -> [String; 3] {
        let QueryRunner { node, end, span, .. } = self.runner;
        let (start, end) = (end - span + 1, end + 1);
        let (first, last) = (start - start % SLOT + SLOT, end - end % SLOT);
        let url = |route: &str, window: i64, times: &[(&str, &str)]| {
            let query =
                format!("sum by (service_name, detected_level) (count_over_time({ALL}[{window}ns] offset 1ns))");
            format!("{}/loki/api/v1/{route}{}", node.url, url_query(&[times, &[("query", &query)]].concat()))
        };
        let step = format!("{}m", SLOT / MINUTE);
        [
            url(
                "query_range",
                SLOT,
                &[("start", &(first + SLOT).to_string()), ("end", &last.to_string()), ("step", &step)],
            ),
            url("query", first - start, &[("time", &first.to_string())]),
            url("query", end - last, &[("time", &end.to_string())]),
        ]
    }

    /// Requests and checks the field counts of all records, and returns the latency.
    async fn field_counts(&self) -> Result<Duration> {
        // Every data set has fewer services than this limit.
        let (counts, took) = self.get("/api/v1/search/fields", &[("q", ""), ("limit", "50")]).await?;
        let services = items(&counts["fields"]).iter().find(|field| field["name"] == "service_name");
        let by_service = total_count(&services.context("`service_name` was not counted")?["values"]);
        let (records, rows) = (&counts["records"], self.expected.rows);
        ensure!(
            *records == rows && by_service == rows,
            "got {records} records, {by_service} by service, expected {rows}"
        );
        Ok(took)
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn total_count(list: &Value) -> u64 {
    items(list).iter().filter_map(|item| item["count"].as_u64()).sum()
}

fn check_page(page: &Value, expected: &ExpectedResult) -> Result<()> {
    let ExpectedResult::RecordsAt(timestamps) = expected else { bail!("a page cannot be compared with {expected:?}") };
    let records = page["records"].as_array().context("the response has no records")?;
    let found: Option<Vec<i64>> =
        records.iter().rev().map(|record| record["timestamp"].as_str()?.parse().ok()).collect();
    let found = found.context("a record has no timestamp")?;
    ensure!(found == *timestamps, "got the records at {found:?}, expected those at {timestamps:?}");
    Ok(())
}

/// Checks that the patterns account for all errors. The node detects the levels, so the reference is its own `volume` by level.
fn check_error_patterns(patterns: &Value, mut volume: Vec<Value>) -> Result<()> {
    let records = patterns["records"].as_u64().context("the patterns have no number of records")?;
    let listed = total_count(&patterns["patterns"]);
    ensure!(patterns["other"].as_u64() == records.checked_sub(listed), "the patterns do not add up to {records}");
    ensure!(listed > 0 || records == 0, "none of {records} errors has a pattern");
    volume.retain(|series| ERROR_LEVELS.iter().any(|level| series["metric"]["detected_level"] == *level));
    check_sum(&volume, records).context("comparing the volume of errors with the patterns")
}

fn check_sum(series: &[Value], expected: u64) -> Result<()> {
    check(&ExpectedResult::Sum(expected), &json!({"data": {"result": series}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_must_have_the_expected_records_newest_first() {
        let page = json!({"records": [{"timestamp": "2"}, {"timestamp": "1"}]});
        let is_accepted = |expected: &[i64]| check_page(&page, &ExpectedResult::RecordsAt(expected.to_vec())).is_ok();
        assert!(is_accepted(&[1, 2]) && !is_accepted(&[2, 1]) && !is_accepted(&[2]));
    }

    #[test]
    fn patterns_must_account_for_every_error() {
        let series = |level: &str| json!({"metric": {"detected_level": level}, "values": [[1, "3"]]});
        let volume = vec![series("info"), series("error"), series("fatal")];
        let is_accepted = |records: u64, count: u64, other: u64| {
            let patterns = json!({"records": records, "other": other, "patterns": [{"count": count}]});
            check_error_patterns(&patterns, volume.clone()).is_ok()
        };
        assert!(is_accepted(6, 5, 1) && !is_accepted(6, 5, 0) && !is_accepted(9, 9, 0) && !is_accepted(6, 0, 6));
    }
}
