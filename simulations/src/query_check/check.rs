//! Checks a query response against the records that must be in it and those that may be.

use std::collections::{BTreeMap, BTreeSet};

use millpond_core::limits::PARTIAL_BYTES;
use millpond_core::query::QueryError;
use millpond_core::query::ast::{LogExpr, LogQlExpr, MetricExpr};

use super::{ApiQuery, ParsedResponse, ParsedResponseData, QueryEndpoint, RANGE, ResultStreamRows};
use crate::reference::check::{differs, near, points};
use crate::reference::{
    EvaluationError, LabelMap, QueryTime, ReferenceRecord, ReferenceResult, apply_pipeline, evaluate_query,
    matches_selector, step_bounds,
};

/// The records that a query may return, because clients had sent them by the time of its response.
pub struct PossiblyStoredRecords<'a> {
    /// The records in the query's time range, each with a flag that is true if it was acknowledged before the query started.
    pub records: Vec<(&'a ReferenceRecord, bool)>,
    /// Whether each record's `position` field holds its real shard and offset, instead of its send order.
    pub offsets_known: bool,
}

/// What a query response returned and omitted, and how it was checked. Only produced for a correct response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryResponseSummary {
    /// The ids of the records that the query returned.
    pub found: Vec<u64>,
    /// The ids of matching records that are missing from the response, other than those that the query's limit may have cut off.
    pub missed: Vec<u64>,
    /// Whether the limit cut off records.
    pub truncated: bool,
    /// Whether the response was compared with one exact expected result, instead of with a lower and an upper bound.
    pub exact: bool,
}

/// Returns the half-open range of record timestamps that a request reads. Label, series and volume requests cover the whole run.
pub fn time_range(question: &ApiQuery, epoch: i64) -> (i64, i64) {
    match &question.what {
        QueryEndpoint::Query { generated, .. } => match (&generated.query, generated.ask) {
            (LogQlExpr::Logs(_), QueryTime::Range { start, end, .. }) => (start, end),
            (LogQlExpr::Logs(_), QueryTime::Instant(time)) => (time, time),
            (LogQlExpr::Metric(expr), QueryTime::Range { start, end, step, .. }) => {
                let (first, last) = step_bounds(start, end, step);
                window_range(expr, first, last)
            }
            (LogQlExpr::Metric(expr), QueryTime::Instant(time)) => window_range(expr, time, time),
        },
        QueryEndpoint::Names | QueryEndpoint::Values(_) | QueryEndpoint::Series(_) | QueryEndpoint::Volume(_) => {
            (epoch - RANGE, epoch + RANGE)
        }
    }
}

/// Returns the time range covered by all windows that are evaluated between `start` and `end`.
fn window_range(expr: &MetricExpr, start: i64, end: i64) -> (i64, i64) {
    match expr {
        MetricExpr::Number(_) | MetricExpr::Vector(_) => (end, start),
        MetricExpr::Range(range) => (start - range.offset - range.window, end - range.offset + 1),
        MetricExpr::Aggregate { inner, .. } | MetricExpr::LabelReplace { inner, .. } => window_range(inner, start, end),
        MetricExpr::Binary { left, right, .. } => {
            let (left, right) = (window_range(left, start, end), window_range(right, start, end));
            (left.0.min(right.0), left.1.max(right.1))
        }
    }
}

/// Checks a response, and returns a description of the first mismatch. `response` is `Err` if the node rejected the query.
pub fn check_response(
    question: &ApiQuery,
    response: Result<&ParsedResponse, &str>,
    known: &PossiblyStoredRecords<'_>,
) -> Result<QueryResponseSummary, String> {
    if response.is_ok_and(|response| response.partial && !question.partial) {
        return Err("the response is partial, but the request did not allow that".to_owned());
    }
    match (&question.what, response) {
        (
            QueryEndpoint::Query { generated, .. },
            Ok(ParsedResponse { partial, found: ParsedResponseData::Rows(streams) }),
        ) => match (&generated.query, generated.ask) {
            (LogQlExpr::Logs(logs), QueryTime::Range { limit, forward, .. }) => {
                LogQueryResultChecker { logs, limit, forward, partial: *partial, known }.check_response(streams)
            }
            (LogQlExpr::Logs(_) | LogQlExpr::Metric(_), _) => Err("got log records for a metric query".to_owned()),
        },
        (QueryEndpoint::Query { generated, .. }, Err(why))
            if may_exceed_memory(why, &generated.query, generated.ask, known) =>
        {
            Ok(QueryResponseSummary::default())
        }
        (QueryEndpoint::Query { .. }, response) => check_metric_result(question, response, known),
        (_, Err(why)) => Err(format!("the query was rejected: {why}")),
        (what, Ok(response)) => check_metadata_result(what, response, known),
    }
}

/// Returns true if `why` names a memory limit that a log query's records and one shard's result may exceed. The shards respond in any
/// order, so the node may have to hold the largest matching records for a while.
fn may_exceed_memory(why: &str, query: &LogQlExpr, ask: QueryTime, known: &PossiblyStoredRecords<'_>) -> bool {
    let named = why.split(' ').find_map(|word| word.parse::<usize>().ok());
    let Some(max) = named.filter(|max| why == (QueryError::Memory { max: *max }).to_string()) else { return false };
    let (LogQlExpr::Logs(logs), QueryTime::Range { limit, .. }) = (query, ask) else { return false };
    let label_bytes = |(name, value): (&String, &String)| name.len() + value.len() + size_of::<(String, String)>();
    let rows = known.records.iter().filter_map(|(record, _)| apply_pipeline(record, logs));
    let mut sizes: Vec<usize> =
        rows.map(|(labels, line)| line.len() + labels.iter().map(label_bytes).sum::<usize>()).collect();
    sizes.sort_unstable();
    sizes.iter().rev().take(limit).sum::<usize>() + PARTIAL_BYTES > max
}

/// The labels, timestamp and line of a returned record.
type ResultRow = (LabelMap, i64, String);

/// A record that matches the query.
struct MatchingRecord {
    position: (u32, u64),
    certain: bool,
    shown: ResultRow,
}

struct LogQueryResultChecker<'a> {
    logs: &'a LogExpr,
    limit: usize,
    forward: bool,
    partial: bool,
    known: &'a PossiblyStoredRecords<'a>,
}

impl LogQueryResultChecker<'_> {
    fn check_response(&self, streams: &[ResultStreamRows]) -> Result<QueryResponseSummary, String> {
        let count = streams.iter().map(Vec::len).sum::<usize>();
        if count > self.limit {
            return Err(format!("got {count} records, more than {}", self.limit));
        }
        for stream in streams {
            let ordered =
                |pair: &[ResultRow]| if self.forward { pair[0].1 <= pair[1].1 } else { pair[0].1 >= pair[1].1 };
            if let Some(pair) = stream.windows(2).find(|pair| !ordered(pair)) {
                return Err(format!("wrong order: {:?} comes before {:?}", pair[0], pair[1]));
            }
        }
        let select = |(record, certain): &(&ReferenceRecord, bool)| {
            let (labels, line) = apply_pipeline(record, self.logs)?;
            Some(MatchingRecord {
                position: record.position,
                certain: *certain,
                shown: (labels, record.timestamp, line),
            })
        };
        let mut selected: Vec<MatchingRecord> = self.known.records.iter().filter_map(select).collect();
        let checked = self.check_bounds(&selected, streams, count)?;
        if checked.exact && self.known.offsets_known {
            selected.sort_by_key(|selected| (selected.shown.1, selected.position));
            if !self.forward {
                selected.reverse();
            }
            selected.truncate(self.limit);
            check_exact_order(selected, streams)?;
        }
        Ok(checked)
    }

    /// Checks that a log query returned every matching record that was acknowledged before it started, and only records that were sent.
    fn check_bounds(
        &self,
        selected: &[MatchingRecord],
        streams: &[ResultStreamRows],
        count: usize,
    ) -> Result<QueryResponseSummary, String> {
        let mut expected: BTreeMap<&ResultRow, (u64, Vec<u64>)> = BTreeMap::new();
        for MatchingRecord { position, certain, shown } in selected {
            let (least, ids) = expected.entry(shown).or_default();
            *least += u64::from(*certain);
            ids.push(position.1);
        }
        let rows: Vec<ResultRow> = streams.iter().flatten().cloned().map(without_details).map(|(row, _)| row).collect();
        let mut shown: BTreeMap<&ResultRow, u64> = BTreeMap::new();
        for row in &rows {
            *shown.entry(row).or_default() += 1;
        }
        let may_be = |row: &ResultRow| expected.get(row).map_or(0, |(_, ids)| ids.len() as u64);
        if let Some((row, times)) = shown.iter().find(|(row, times)| may_be(row) < **times) {
            return Err(format!("got an unexpected or duplicated record {times} times: {row:?}"));
        }
        let times = || rows.iter().map(|(_, time, _)| *time);
        let last = if self.forward { times().max() } else { times().min() };
        let full = count == self.limit;
        // Records with the same timestamp as the last returned one may have been cut off by the limit.
        let is_due = |time: i64| match last {
            _ if self.partial => false,
            Some(last) if full && self.forward => time < last,
            Some(last) if full => time > last,
            Some(_) | None => true,
        };
        let mut checked = QueryResponseSummary { exact: !self.partial, ..QueryResponseSummary::default() };
        for (row, (least, ids)) in &expected {
            let (times, due) = (shown.get(row).copied().unwrap_or(0), is_due(row.1));
            if due && times < *least {
                return Err(format!("got a record {times} times that was stored {least} times: {row:?}"));
            }
            checked.exact &= *least == ids.len() as u64;
            checked.truncated |= !due && times < *least && !self.partial;
            if times == ids.len() as u64 {
                checked.found.extend(ids);
            } else if times == 0 && due {
                checked.missed.extend(ids);
            }
        }
        Ok(checked)
    }
}

/// Removes the `__error_details__` label, whose wording is specific to the engine. Also returns whether it was present.
fn without_details((mut labels, time, line): ResultRow) -> (ResultRow, bool) {
    let explained = labels.remove("__error_details__").is_some();
    ((labels, time, line), explained)
}

/// Checks that each label set has exactly the expected records, in order.
fn check_exact_order(rows: Vec<MatchingRecord>, streams: &[ResultStreamRows]) -> Result<(), String> {
    let mut expected: BTreeMap<LabelMap, Vec<(i64, String)>> = BTreeMap::new();
    for MatchingRecord { shown: (labels, time, line), .. } in rows {
        expected.entry(labels).or_default().push((time, line));
    }
    let mut shown: BTreeMap<LabelMap, Vec<(i64, String)>> = BTreeMap::new();
    let mut explained = BTreeSet::new();
    for row in streams.iter().flatten().cloned() {
        let ((labels, time, line), was_explained) = without_details(row);
        if was_explained {
            explained.insert(labels.clone());
        }
        shown.entry(labels).or_default().push((time, line));
    }
    // Records with different error details are in separate streams, so their relative order is unknown.
    for labels in &explained {
        for rows in [&mut expected, &mut shown] {
            rows.entry(labels.clone()).or_default().sort();
        }
    }
    if expected == shown { Ok(()) } else { Err(format!("expected\n{expected:?}\nbut got\n{shown:?}")) }
}

fn check_metric_result(
    question: &ApiQuery,
    response: Result<&ParsedResponse, &str>,
    known: &PossiblyStoredRecords<'_>,
) -> Result<QueryResponseSummary, String> {
    let QueryEndpoint::Query { generated, monotonic, .. } = &question.what else {
        return Err("the request is not a LogQL query".to_owned());
    };
    let possible = || known.records.iter().map(|(record, _)| *record);
    let certain = || known.records.iter().filter(|(_, certain)| *certain).map(|(record, _)| *record);
    let same = known.records.iter().all(|(_, certain)| *certain);
    if !same && !monotonic {
        return Ok(QueryResponseSummary::default());
    }
    let most = evaluate_query(possible(), &generated.query, generated.ask);
    let least = if same { most.clone() } else { evaluate_query(certain(), &generated.query, generated.ask) };
    let response = match (response, &least, &most) {
        (Err(_), _, Err(_)) => return Ok(QueryResponseSummary { exact: same, ..QueryResponseSummary::default() }),
        (Err(why), _, Ok(_)) => return Err(format!("the query was rejected: {why}")),
        (Ok(response), Err(failure), _) if !response.partial => {
            return Err(format!("expected the query to fail ({failure:?}), but got {:?}", response.found));
        }
        (Ok(response), _, _) => response,
    };
    let ParsedResponseData::Numbers(found) = &response.found else {
        return Err(format!("expected a metric result, but got {:?}", response.found));
    };
    match (least, most) {
        (Ok(_), Ok(most)) if same && !response.partial => {
            let wrong = differs(possible(), generated, crate::reference::Quantiles::Exact, &most, found);
            wrong.map_or(Ok(QueryResponseSummary { exact: true, ..QueryResponseSummary::default() }), Err)
        }
        (least, most) if *monotonic => {
            let nothing = ReferenceResult::Vector(Vec::new());
            let least = if response.partial { nothing } else { least.unwrap_or(nothing) };
            check_metric_bounds(&least, most.as_ref(), found)
        }
        (Ok(_) | Err(_), Ok(_) | Err(_)) => Ok(QueryResponseSummary::default()),
    }
}

/// Checks that every value of a metric result lies between two results of the reference evaluator: one over the acknowledged records, and
/// one over all sent records.
fn check_metric_bounds(
    least: &ReferenceResult,
    most: Result<&ReferenceResult, &EvaluationError>,
    found: &ReferenceResult,
) -> Result<QueryResponseSummary, String> {
    let number = |value: Option<&f64>| value.copied().unwrap_or(0.0);
    let shown = points(found);
    for (position, least) in &points(least) {
        let found = number(shown.get(position));
        if found < *least && !near(found, *least) {
            return Err(format!("{position:?} is {found}, expected at least {least}"));
        }
    }
    // Skip the upper bound check if the reference evaluator fails on all sent records, because of one that may not be stored.
    let Ok(most) = most else { return Ok(QueryResponseSummary::default()) };
    let most = points(most);
    for (position, found) in &shown {
        let most = number(most.get(position));
        if *found > most && !near(*found, most) {
            return Err(format!("{position:?} is {found}, expected at most {most}"));
        }
    }
    Ok(QueryResponseSummary::default())
}

/// Checks the response to a label, series or volume request.
fn check_metadata_result(
    what: &QueryEndpoint,
    response: &ParsedResponse,
    known: &PossiblyStoredRecords<'_>,
) -> Result<QueryResponseSummary, String> {
    let certain = || known.records.iter().filter(|(_, certain)| *certain).map(|(record, _)| *record);
    let possible = || known.records.iter().map(|(record, _)| *record);
    match (what, &response.found) {
        (QueryEndpoint::Names | QueryEndpoint::Values(_), ParsedResponseData::Texts(found)) => {
            let texts = |streams: BTreeSet<&LabelMap>| -> BTreeSet<String> {
                let texts = streams.into_iter().flat_map(|labels| match what {
                    QueryEndpoint::Values(name) => labels.get(name).into_iter().collect::<Vec<_>>(),
                    QueryEndpoint::Names
                    | QueryEndpoint::Query { .. }
                    | QueryEndpoint::Series(_)
                    | QueryEndpoint::Volume(_) => labels.keys().collect(),
                });
                texts.cloned().collect()
            };
            let (least, most) = (streams(certain()), streams(possible()));
            check_set_bounds(&texts(least), found, &texts(most), response.partial)
        }
        (QueryEndpoint::Series(selector), ParsedResponseData::Series(found)) => {
            let logs = self::selector(selector);
            let least = streams(certain().filter(|record| matches_selector(record, &logs)));
            let most = streams(possible().filter(|record| matches_selector(record, &logs)));
            check_set_bounds(&least, &found.iter().collect(), &most, response.partial)
        }
        (QueryEndpoint::Volume(selector), ParsedResponseData::Numbers(found)) => {
            let nothing = ReferenceResult::Vector(Vec::new());
            let logs = self::selector(selector);
            let least = if response.partial { nothing } else { volume(certain(), &logs) };
            check_metric_bounds(&least, Ok(&volume(possible(), &logs)), found)
        }
        (_, found) => Err(format!("unexpected response type: {found:?}")),
    }
}

fn selector(text: &str) -> LogExpr {
    match millpond_core::query::parser::parse(text) {
        Ok(LogQlExpr::Logs(logs)) => logs,
        Ok(LogQlExpr::Metric(_)) | Err(_) => panic!("{text} is not a selector"),
    }
}

fn streams<'a>(records: impl Iterator<Item = &'a ReferenceRecord>) -> BTreeSet<&'a LabelMap> {
    records.map(|record| &record.labels).collect()
}

/// Returns the expected result of a volume request: the bytes of matching lines and metadata per value of the `client` label.
fn volume<'a>(records: impl Iterator<Item = &'a ReferenceRecord>, logs: &LogExpr) -> ReferenceResult {
    let mut bytes: BTreeMap<LabelMap, f64> = BTreeMap::new();
    for record in records.filter(|record| matches_selector(record, logs)) {
        let beside: usize = record.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let series = record.labels.iter().filter(|(name, _)| *name == "client");
        let series: LabelMap = series.map(|(name, value)| (name.clone(), value.clone())).collect();
        *bytes.entry(series).or_default() += (record.line.len() + beside) as f64;
    }
    ReferenceResult::Vector(bytes.into_iter().collect())
}

fn check_set_bounds<T: Ord + std::fmt::Debug>(
    least: &BTreeSet<T>,
    found: &BTreeSet<T>,
    most: &BTreeSet<T>,
    partial: bool,
) -> Result<QueryResponseSummary, String> {
    if let Some(missing) = least.difference(found).next().filter(|_| !partial) {
        return Err(format!("the response lacks {missing:?}"));
    }
    match found.difference(most).next() {
        Some(unexpected) => Err(format!("the response contains {unexpected:?}, which was never sent")),
        None => Ok(QueryResponseSummary::default()),
    }
}
