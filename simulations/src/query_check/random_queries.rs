//! Generates random queries for the lines that the workload writes. Most queries match some records. Values have few significant bits so
//! that floating-point sums are exact, and only counts are ranked and compared.

use millpond_core::query::parser;

use super::{ApiQuery, QueryEndpoint};
use crate::case::SimulationKnobs;
use crate::generator::SimRng;
use crate::reference::QueryTime;
use crate::reference::generate::GeneratedQuery;
use crate::workload::line::{LEVELS, TIERS, TRACES};

const SECOND: i64 = 1_000_000_000;
const MILLISECOND: i64 = 1_000_000;

/// Facts about the workload's records that guide query generation.
#[derive(Clone, Copy, Debug)]
pub struct QueryGenerationContext<'a> {
    pub knobs: &'a SimulationKnobs,
    /// The earliest possible record timestamp.
    pub from: i64,
    /// The latest possible record timestamp.
    pub to: i64,
    /// The timestamp of an existing record, used to put time range boundaries exactly on a record.
    pub anchor: i64,
    /// Whether every record's shard and offset are known. They order records with equal timestamps.
    pub offsets_known: bool,
}

/// Generates a random query API request.
pub(crate) fn question(rng: &mut SimRng, context: QueryGenerationContext<'_>) -> ApiQuery {
    let mut generator = QueryGenerator { rng, context, monotonic: true };
    let what = match generator.rng.below(20) {
        0 => QueryEndpoint::Names,
        1 => QueryEndpoint::Values((*generator.rng.pick(&["client", "format", "tier", "missing"])).to_owned()),
        2 => QueryEndpoint::Series(generator.selector()),
        3 => QueryEndpoint::Volume(generator.selector()),
        4..=9 => generator.logs_query(),
        _ => generator.metric_query(),
    };
    let (partial, categorized) = (rng.one_in(4), rng.one_in(2));
    ApiQuery { what, partial, categorized }
}

/// Generates a log query for a tail. Every output line starts with the record's original line.
pub(crate) fn tail(rng: &mut SimRng, context: QueryGenerationContext<'_>) -> String {
    let mut generator = QueryGenerator { rng, context, monotonic: true };
    let text = loop {
        let text = generator.logs();
        if !text.contains("line_format") {
            break text;
        }
    };
    if rng.one_in(3) { text + " | line_format \"{{ __line__ }} {{.level}}\"" } else { text }
}

/// A monotonic metric query that is sent repeatedly, so that every response can be checked while records arrive.
pub(crate) struct DashboardPanel {
    text: String,
    step: i64,
}

impl DashboardPanel {
    pub(crate) fn generate(rng: &mut SimRng, context: QueryGenerationContext<'_>) -> Self {
        let step = *rng.pick(&[1, 2]) * SECOND;
        loop {
            let mut generator = QueryGenerator { rng, context, monotonic: true };
            let text = if generator.rng.one_in(2) {
                format!("sum{} (count_over_time({{app=\"sim\"}} {}))", generator.by(), generator.window())
            } else {
                generator.metric().0
            };
            if generator.monotonic {
                return Self { text, step };
            }
        }
    }

    /// Returns the query over the last few seconds. Their number varies, as when a user zooms.
    pub(crate) fn refresh(&self, rng: &mut SimRng, now: i64) -> ApiQuery {
        let start = now - *rng.pick(&[1, 3, 3, 6]) * SECOND;
        let ask = QueryTime::Range { start, end: now, step: self.step, limit: 1, forward: true };
        ApiQuery { what: parsed_query(&self.text, ask, true), partial: false, categorized: false }
    }
}

fn parsed_query(text: &str, ask: QueryTime, monotonic: bool) -> QueryEndpoint {
    let query = parser::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    QueryEndpoint::Query { text: text.to_owned(), generated: Box::new(GeneratedQuery { query, ask }), monotonic }
}

struct QueryGenerator<'a> {
    rng: &'a mut SimRng,
    context: QueryGenerationContext<'a>,
    /// Whether the query is monotonic: adding a record never decreases a value in the result.
    monotonic: bool,
}

impl QueryGenerator<'_> {
    fn word(&mut self, from: &[&str]) -> String {
        let word: &&str = self.rng.pick(from);
        (*word).to_owned()
    }

    fn level(&mut self) -> &'static str {
        let level: &&'static str = self.rng.pick(&LEVELS);
        level
    }

    fn logs_query(&mut self) -> QueryEndpoint {
        let text = self.logs();
        let (start, end) = self.times();
        let limit = *self.rng.pick(&[1, 10, 100, 100, 1_000, 5_000]);
        let forward = self.rng.one_in(2);
        self.query(&text, QueryTime::Range { start, end, step: SECOND, limit, forward })
    }

    fn metric_query(&mut self) -> QueryEndpoint {
        let (text, instant) = self.metric();
        let ask = if instant || self.rng.one_in(3) {
            QueryTime::Instant(self.time())
        } else {
            let (start, end) = self.times();
            let step = *self.rng.pick(&[1, 2, 3, 7]) * SECOND;
            QueryTime::Range { start, end, step: step.max((end - start) / 10), limit: 1, forward: true }
        };
        self.query(&text, ask)
    }

    fn query(&self, text: &str, ask: QueryTime) -> QueryEndpoint {
        parsed_query(text, ask, self.monotonic)
    }

    /// Returns a time range that usually contains records, and often starts or ends exactly at a record's timestamp.
    fn times(&mut self) -> (i64, i64) {
        let QueryGenerationContext { from, to, anchor, .. } = self.context;
        let length = *self.rng.pick(&[1, 1, 2, 3, 3, 5, 8, 60]) * SECOND;
        match self.rng.below(4) {
            0 => (anchor, anchor + length),
            1 => (anchor - length, anchor),
            _ => {
                let end = from + self.milliseconds(to - from + SECOND);
                (end - length, end)
            }
        }
    }

    /// Returns an evaluation time that usually has records, and often puts a record exactly on a window boundary.
    fn time(&mut self) -> i64 {
        let QueryGenerationContext { from, to, anchor, .. } = self.context;
        match self.rng.below(3) {
            0 => anchor + *self.rng.pick(&[0, 1, 2, 5]) * SECOND,
            _ => from + self.milliseconds(to - from + SECOND),
        }
    }

    fn milliseconds(&mut self, below: i64) -> i64 {
        let bound = u64::try_from(below / MILLISECOND).unwrap_or(0) + 1;
        i64::try_from(self.rng.below(bound)).expect("times are small") * MILLISECOND
    }

    fn selector(&mut self) -> String {
        let mut matchers = vec!["app=\"sim\"".to_owned()];
        let client = self.rng.below(u64::from(self.context.knobs.clients));
        let stream = self.rng.below(u64::from(self.context.knobs.streams));
        match self.rng.below(9) {
            0 => matchers.push(format!("client=\"{client}\"")),
            1 => matchers.push(format!("client!=\"{client}\"")),
            2 => matchers.push(format!("stream=~\"{stream}|9\"")),
            3 => matchers.push(format!("tier=\"{}\"", self.rng.pick(&TIERS))),
            4 => matchers.push("tier!~\"w.b|none\"".to_owned()),
            5 => matchers.push("env=\"\"".to_owned()),
            _ => {}
        }
        match self.rng.below(6) {
            0 => matchers.push("format=\"json\"".to_owned()),
            1 => matchers.push("format=~\"log.+\"".to_owned()),
            _ => {}
        }
        format!("{{{}}}", matchers.join(", "))
    }

    fn line_filter(&mut self) -> String {
        let level = self.level();
        match self.rng.below(9) {
            0 => format!("|= \"level={level}\" or \"level\\\":\\\"{level}\""),
            1 => format!("|~ `level\\W+{level}`"),
            2 => format!("!= \"{level}\""),
            3 => "!~ `timeout|re+try`".to_owned(),
            4 => format!("|> \"<_>{level}<_>took<_>\""),
            5 => "!> \"<_>404<_>\"".to_owned(),
            6 => self.word(&["|= \"GET\"", "|= \"db\" or \"connect\"", "|= \"nobody wrote this\""]),
            _ => "|~ `\\bn\\W+[0-4]\\b`".to_owned(),
        }
    }

    /// Returns an equality filter on fields or stream labels, for which a scan may skip blocks.
    fn stored_filter(&mut self) -> String {
        let (level, trace, tier) = (self.level(), self.word(&TRACES), self.word(&TIERS));
        match self.rng.below(5) {
            0 | 1 => format!("| trace=\"{trace}\""),
            2 => format!("| detected_level=~\"{level}|fatal\""),
            3 => format!("| tier=\"{tier}\" and detected_level=\"{level}\""),
            _ => format!("| trace=\"t1\" or tier=\"{tier}\""),
        }
    }

    /// Decides whether to use `| search` or `| extract()`. Draws nothing in a run without them, so that saved plans keep their queries.
    fn uses_search_stage(&mut self, one_in: u64) -> bool {
        self.context.knobs.asking.as_ref().is_some_and(|asking| asking.searches) && self.rng.one_in(one_in)
    }

    fn search(&mut self) -> String {
        let (level, trace, tier) = (self.level(), self.word(&TRACES), self.word(&TIERS));
        let text = match self.rng.below(8) {
            0 => level.to_uppercase(),
            1 => format!("level:>={level} -tier:{tier}"),
            2 => format!("{} OR {tier}", trace.to_lowercase()),
            3 => format!("trace:{trace} OR (status:>=404 took:<1s)"),
            4 => "-(get timeout) size:*kb".to_owned(),
            5 => format!("{level}*1.5S OR n:=\"4.25\""),
            _ => self.word(&["Timeout", "get", "\"nobody wrote this\"", "status:500"]),
        };
        format!(" | search `{text}`")
    }

    /// Returns the filters that precede a parser.
    fn leading_filters(&mut self) -> String {
        let search = if self.uses_search_stage(3) { self.search() } else { String::new() };
        let count = *self.rng.pick(&[0, 0, 1, 1, 2]);
        let filter = |_| format!(" {}", if self.rng.one_in(3) { self.stored_filter() } else { self.line_filter() });
        (0..count).map(filter).chain([search]).collect()
    }

    /// Returns parser stages for the streams that match `selector`. Each parser only extracts labels from lines in its own format.
    fn parser(&mut self, selector: &str) -> String {
        if self.uses_search_stage(6) {
            return "| extract()".to_owned();
        }
        let (json, logfmt) = (selector.contains("format=\"json\""), selector.contains("log.+"));
        let json_parser = self.word(&["| json", "| json", "| json level, status, took=\"took\", n=\"n\", size"]);
        let logfmt_parser = self.word(&["| logfmt", "| logfmt", "| logfmt level, code=\"status\", took, n, size"]);
        match self.rng.below(8) {
            _ if json => json_parser,
            _ if logfmt && self.rng.one_in(4) => {
                "| pattern \"id=<id> <_> level=<level> status=<status> <_>\"".to_owned()
            }
            _ if logfmt => logfmt_parser,
            0 => "| regexp `level\\W+(?P<level>\\w+).+status\\W+(?P<status>\\d+)`".to_owned(),
            1 => json_parser,
            2 => logfmt_parser,
            _ => "| json | drop __error__, __error_details__ | logfmt".to_owned(),
        }
    }

    fn label_filter(&mut self) -> String {
        let level = self.level();
        match self.rng.below(9) {
            0 => format!("| level=\"{level}\""),
            1 => format!("| level!~\"{level}|x\""),
            2 => "| status >= 400".to_owned(),
            3 => "| took > 200ms and status != 404".to_owned(),
            4 => "| size < 2KB or n = 3".to_owned(),
            5 => "| n > 2".to_owned(),
            6 => format!("| detected_level=\"{level}\""),
            7 => "| trace=~\"T.\"".to_owned(),
            _ => "| client_extracted!=\"0\"".to_owned(),
        }
    }

    fn logs(&mut self) -> String {
        let selector = self.selector();
        let mut text = selector.clone() + &self.leading_filters();
        if self.rng.one_in(4) {
            return text;
        }
        text.push(' ');
        text.push_str(&self.parser(&selector));
        for _ in 0..self.rng.below(3) {
            text.push(' ');
            let stage = match self.rng.below(7) {
                0 => self.word(&[
                    "| line_format \"{{.id}} {{.level}} {{.took}}\"",
                    "| line_format `{{ __line__ | upper }}`",
                ]),
                1 => self.word(&["| label_format code=status", "| label_format both=\"{{.tier}}-{{.level}}\""]),
                2 => "| drop sum, took, level=\"info\"".to_owned(),
                3 => "| keep id, level, n, tier".to_owned(),
                _ => self.label_filter(),
            };
            text.push_str(&stage);
        }
        text
    }

    /// Returns a stage that filters out records with errors, or occasionally nothing.
    fn without_errors(&mut self) -> &'static str {
        if self.rng.one_in(16) { "" } else { " | __error__=\"\"" }
    }

    /// Returns a log query that produces few distinct series.
    fn low_cardinality_logs(&mut self) -> String {
        let selector = self.selector();
        let mut text = selector.clone() + &self.leading_filters();
        if !self.rng.one_in(3) {
            let parser = self.parser(&selector);
            text.push_str(&format!(" {parser}"));
            if self.rng.one_in(2) {
                text.push_str(&format!(" {}", self.label_filter()));
            }
            text.push_str(self.without_errors());
            let keep = self.word(&["level, client, tier", "status, format", "level, tier, app"]);
            text.push_str(&format!(" | keep {keep}"));
        }
        text
    }

    fn window(&mut self) -> String {
        let window = self.word(&["1s", "2s", "5s", "10s"]);
        let offset = self.word(&["", "", "", "", " offset 1s", " offset -2s"]);
        format!("[{window}]{offset}")
    }

    fn counted(&mut self) -> String {
        let op = self.word(&["count_over_time", "count_over_time", "rate", "bytes_over_time", "bytes_rate"]);
        let (logs, window) = (self.low_cardinality_logs(), self.window());
        format!("{op}({logs} {window})")
    }

    fn counts(&mut self) -> String {
        let op = self.word(&["count_over_time", "bytes_over_time"]);
        let (logs, window) = (self.low_cardinality_logs(), self.window());
        format!("{op}({logs} {window})")
    }

    fn unwrapped(&mut self) -> String {
        let mut ops = vec!["sum_over_time", "max_over_time", "avg_over_time", "min_over_time", "stddev_over_time"];
        ops.push("quantile_over_time");
        if self.context.offsets_known {
            ops.extend(["first_over_time", "last_over_time", "rate_counter"]);
        }
        let op = self.word(&ops);
        self.monotonic &= ["sum_over_time", "max_over_time"].contains(&op.as_str());
        let share = if op == "quantile_over_time" { "0.75, " } else { "" };
        let selector = self.selector();
        let (parser, window) = (self.parser(&selector), self.window());
        let unwrap = self.word(&["n", "duration(took)", "bytes(size)", "status", "trace", "trace"]);
        let label = unwrap.trim_end_matches(')').rsplit('(').next().unwrap_or_default().to_owned();
        let (stages, level) = if label == "trace" {
            (self.leading_filters(), "detected_level")
        } else {
            (format!(" {parser} | keep {label}, level, tier"), "level")
        };
        let grouped = !["sum_over_time", "rate_counter"].contains(&op.as_str()) && self.rng.one_in(2);
        let by = if grouped {
            self.word(&[&format!(" by ({level})"), &format!(" without ({level}, tier)")])
        } else {
            String::new()
        };
        let errors = self.without_errors();
        format!("{op}({share}{selector}{stages} | unwrap {unwrap}{errors} {window}){by}")
    }

    fn by(&mut self) -> String {
        self.word(&[
            "",
            " by (level)",
            " by (client, tier)",
            " by (format)",
            " by (tier, trace)",
            " by (detected_level)",
            " without (client, level)",
        ])
    }

    /// Returns a metric query, and whether it must be an instant query.
    fn metric(&mut self) -> (String, bool) {
        let text = match self.rng.below(16) {
            0..=2 => self.counted(),
            3..=5 => {
                let (op, by, inner) = (self.word(&["sum", "sum", "max", "count"]), self.by(), self.counted());
                format!("{op}{by} ({inner})")
            }
            6..=8 => self.unwrapped(),
            9 => {
                let (op, by, inner) = (self.word(&["sum", "max"]), self.by(), self.unwrapped());
                format!("{op}{by} ({inner})")
            }
            10 => {
                let (by, inner) = (self.by(), self.counts());
                format!("sum{by} ({inner}) > 2")
            }
            shape => {
                self.monotonic = false;
                return self.non_monotonic_metric(shape);
            }
        };
        (text, false)
    }

    /// Returns a metric query whose values can decrease when a record is added.
    fn non_monotonic_metric(&mut self, shape: u64) -> (String, bool) {
        let text = match shape {
            11 => {
                let (op, by, inner) = (self.word(&["avg", "min", "stddev"]), self.by(), self.counted());
                format!("{op}{by} ({inner})")
            }
            12 => {
                let op = self.word(&["topk(2, ", "bottomk(1, ", "sort(", "sort_desc("]);
                let (by, inner) = (self.by(), self.counts());
                return (format!("{op}sum{by} ({inner}))"), op.starts_with("sort"));
            }
            13 => {
                let (op, left, right) =
                    (self.word(&["/", "-", ">", "and", "or", "unless"]), self.counts(), self.counts());
                format!("sum by (client) ({left}) {op} on (client) sum by (client) ({right})")
            }
            14 => {
                let (left, right) = (self.counted(), self.counts());
                format!(
                    "sum by (client, level) ({left}) * on (client) group_left (tier) max by (client, tier) ({right})"
                )
            }
            _ => {
                let logs = self.low_cardinality_logs();
                let window = self.window();
                if self.rng.one_in(2) {
                    format!("absent_over_time({logs} {window})")
                } else {
                    format!("label_replace(rate({logs} {window}), \"place\", \"$1-x\", \"tier\", \"(.).*\")")
                }
            }
        };
        (text, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_generated_query_parses() {
        let mut knobs = crate::generator::generate_case(1, 3).knobs;
        for seed in 0..60 {
            knobs.asking.as_mut().unwrap().searches = seed % 3 == 0;
            let context = QueryGenerationContext {
                knobs: &knobs,
                from: 0,
                to: 9 * SECOND,
                anchor: SECOND,
                offsets_known: seed % 2 == 0,
            };
            let mut rng = SimRng::new(seed, "questions");
            for _ in 0..10 {
                let _ = question(&mut rng, context);
                assert!(parser::parse(&tail(&mut rng, context)).is_ok());
            }
        }
    }
}
