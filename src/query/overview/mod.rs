//! Overview queries, which summarize logs instead of returning them: index stats, volume, detected labels and fields, and patterns.
//!
//! Shards receive an [`OverviewOperation`] and return a [`PartialOverview`]. [`OverviewMerger`] merges these in any order. Responses follow
//! Loki's HTTP API (<https://grafana.com/docs/loki/latest/reference/loki-http-api/>), except for `trends` and `field_counts`, which
//! docs/API.md describes.

pub mod detected;
pub mod distribution;
pub mod field_counts;
pub mod patterns;
pub mod trends;
pub mod volume;
pub mod word_pattern;

use std::collections::{BTreeMap, BTreeSet};

use detected::{DetectedFieldAccumulator, FieldsQuery, PartialField};
use field_counts::{FieldCounts, FieldCountsQuery};
use millpond_base::limits;
use patterns::{PartialPattern, PatternMiner, PatternsQuery};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trends::{PartialTrends, TrendsQuery};
use volume::{PartialVolume, VolumeAccumulator, VolumeGrouping, VolumeQuery};

use super::ast::LogQlExpr;
use super::error::QueryError;
use super::evaluate::Series;
use super::merge::ResultData;
use super::parser;
use super::partial::PartialData;
use super::plan::{self, EvalPoints, Query, ShardOperation, StreamsQuery, StreamsResultKind};

/// A conservative estimate of the memory used by a label set or field, excluding its strings.
const ITEM_BYTES: usize = 128;

/// A query that summarizes logs instead of returning them: index stats, volume, detected labels and fields, or patterns.
#[derive(Clone, Debug, PartialEq)]
pub enum OverviewQuery {
    /// The total number of streams, chunks, records and bytes.
    Stats(VolumeQuery),
    /// Bytes per series, largest first, with the maximum number of series.
    Volume(VolumeQuery, u32),
    /// Bytes per series and time step, with the maximum number of series.
    VolumeRange(VolumeQuery, u32),
    /// Label names and their cardinality.
    Labels(StreamsQuery),
    /// The fields detected in the newest records.
    Fields(FieldsQuery),
    /// The values of one detected field.
    Values(FieldsQuery),
    /// Common line patterns.
    Patterns(PatternsQuery),
    /// The patterns of a log query's result.
    Trends(TrendsQuery),
    /// The value counts of a log query's result, with the maximum number of values per name.
    FieldCounts(FieldCountsQuery, u32),
}

/// The work that a shard does for an overview query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OverviewOperation {
    /// Counts bytes and records per series.
    Volume(VolumeQuery),
    /// Detects the fields of the newest records.
    Fields(FieldsQuery),
    /// Finds common line patterns.
    Patterns(PatternsQuery),
    /// Finds the patterns of the records that pass a pipeline.
    Trends(TrendsQuery),
    /// Counts the values of the records that pass a pipeline.
    FieldCounts(FieldCountsQuery),
}

/// One shard's partial result for an overview query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartialOverview {
    /// Byte and record counts per series.
    Volume(PartialVolume),
    /// Detected fields, sorted by name.
    Fields(Vec<PartialField>),
    Patterns(Vec<PartialPattern>),
    Trends(PartialTrends),
    FieldCounts(FieldCounts),
}

/// A detected field in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedField {
    pub label: String,
    /// The narrowest type that fits all values of the field.
    pub kind: detected::DetectedFieldType,
    /// The number of distinct values seen.
    pub cardinality: usize,
    /// The parsers (`json`, `logfmt`) that extract the field. Empty for structured metadata.
    pub parsers: Vec<&'static str>,
    /// The keys that lead to the field in JSON lines. Empty if it was not seen in a JSON line.
    pub path: Vec<String>,
}

/// The result of a stats, detected labels, detected fields or patterns query. Volume queries return series instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OverviewResult {
    Stats {
        /// The number of distinct label sets.
        streams: usize,
        /// The number of segment blocks and in-memory batches with a matching record.
        chunks: u64,
        /// The number of records.
        entries: u64,
        /// The size of the lines and metadata.
        bytes: u64,
    },
    /// Sorted label names with their cardinality.
    Labels(Vec<(String, usize)>),
    /// Fields sorted by name, and the requested limit.
    Fields(Vec<DetectedField>, u32),
    /// Sorted values, and the requested limit.
    Values(Vec<String>, u32),
    /// Patterns, the most frequent first.
    Patterns(EvalPoints, Vec<patterns::LogPattern>),
    /// The response body of a query for trends or field counts.
    Body(Value),
}

/// The parameters of a volume query.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeParameters<'a> {
    /// The start of the time range, inclusive.
    pub start: i64,
    /// The end of the time range, exclusive.
    pub end: i64,
    /// The time step. Used only if `ranged` is set.
    pub step: Option<i64>,
    /// Whether to return the volume per time step.
    pub ranged: bool,
    /// The maximum number of series.
    pub limit: Option<u64>,
    /// Comma-separated label names to group by. Defaults to the labels in the selector.
    pub target: Option<&'a str>,
    /// Whether to aggregate by label name instead of by label value.
    pub by_labels: bool,
}

/// The parameters of a detected fields query.
#[derive(Clone, Copy, Debug, Default)]
pub struct FieldParameters {
    /// The start of the time range, inclusive.
    pub start: i64,
    /// The end of the time range, exclusive.
    pub end: i64,
    /// The maximum number of records to sample per shard.
    pub line_limit: Option<u64>,
    /// The maximum number of fields or values.
    pub limit: Option<u64>,
}

impl Query {
    /// Plans a query for the totals of the matching streams (`/index/stats`).
    pub fn stats(selector: &str, start: i64, end: i64) -> Result<Self, QueryError> {
        let buckets = time_buckets(start, end, Some(i64::MAX))?;
        let matchers = parser::parse_selector_within(selector, parser::ParseLimits::REQUEST)?;
        Ok(Self::Overview(OverviewQuery::Stats(VolumeQuery {
            matchers,
            start,
            end,
            buckets,
            by: VolumeGrouping::Whole,
        })))
    }

    /// Plans a query for bytes per series (`/index/volume` and `/index/volume_range`).
    pub fn volume(selector: &str, parameters: VolumeParameters<'_>) -> Result<Self, QueryError> {
        let VolumeParameters { start, end, step, ranged, limit, target, by_labels } = parameters;
        let buckets = time_buckets(start, end, if ranged { step } else { Some(i64::MAX) })?;
        let matchers = parser::parse_selector_within(selector, parser::ParseLimits::REQUEST)?;
        let limit = parse_limit("limit", limit, limits::VOLUME_SERIES)?;
        let listed = target.map(|names| names.split(',').map(|name| name.trim().to_owned()));
        let listed: Option<Vec<String>> = listed.map(|names| names.filter(|name| !name.is_empty()).collect());
        let required = listed.is_some();
        // Aggregation by label name defaults to all labels. Aggregation by series defaults to the labels in the selector.
        let selected = || matchers.iter().filter(|_| !by_labels).map(|matcher| matcher.name.clone()).collect();
        let mut names: Vec<String> = listed.unwrap_or_else(selected);
        names.sort();
        names.dedup();
        let by = if by_labels { VolumeGrouping::Labels(names) } else { VolumeGrouping::Series { names, required } };
        let query = VolumeQuery { matchers, start, end, buckets, by };
        Ok(Self::Overview(if ranged {
            OverviewQuery::VolumeRange(query, limit)
        } else {
            OverviewQuery::Volume(query, limit)
        }))
    }

    /// Plans a query for label names and their cardinality (`/detected_labels`).
    pub fn detected_labels(selectors: &[&str], start: i64, end: i64) -> Result<Self, QueryError> {
        let streams = StreamsQuery::new(StreamsResultKind::Series, selectors, start, end)?;
        Ok(Self::Overview(OverviewQuery::Labels(streams)))
    }

    /// Plans a query for the fields of the newest records (`/detected_fields`), or the values of one (`/detected_field/{name}/values`).
    pub fn detected_fields(text: &str, field: Option<String>, parameters: FieldParameters) -> Result<Self, QueryError> {
        let FieldParameters { start, end, line_limit, limit } = parameters;
        let LogQlExpr::Logs(mut logs) = plan::parse_request(text)? else {
            return Err(QueryError::parameter("query", text, "a log query"));
        };
        if field.as_ref().is_some_and(|name| !name.is_ascii()) {
            logs.use_unicode();
        }
        if end < start {
            return Err(QueryError::parameter("end", end, "a time at or after start"));
        }
        let line_limit = parse_limit("line_limit", line_limit, limits::FIELD_LINES)?;
        let limit = parse_limit("limit", limit, limits::FIELDS_PER_RESULT)?;
        let query = FieldsQuery { logs, start, end, line_limit, limit, field };
        let values = query.field.is_some();
        Ok(Self::Overview(if values { OverviewQuery::Values(query) } else { OverviewQuery::Fields(query) }))
    }

    /// Plans a query for common line patterns (`/patterns`).
    pub fn patterns(selector: &str, start: i64, end: i64, step: Option<i64>) -> Result<Self, QueryError> {
        let matchers = parser::parse_selector_within(selector, parser::ParseLimits::REQUEST)?;
        let step = time_buckets(start, end, step)?.step;
        // Align samples to multiples of the step, so that results for different ranges line up.
        let buckets = time_buckets(start.div_euclid(step).saturating_mul(step), end, Some(step))?;
        Ok(Self::Overview(OverviewQuery::Patterns(PatternsQuery { matchers, start, end, buckets })))
    }
}

/// Returns the requested value or the default. Fails if the value is 0 or above the maximum.
pub(crate) fn parse_limit(
    name: &str,
    request: Option<u64>,
    (default, most): (usize, usize),
) -> Result<u32, QueryError> {
    let number = request.map_or(Some(default), |request| usize::try_from(request).ok());
    let fits = number.filter(|number| (1..=most).contains(number)).and_then(|number| u32::try_from(number).ok());
    fits.ok_or_else(|| QueryError::parameter(name, request.unwrap_or_default(), &format!("a number from 1 to {most}")))
}

impl OverviewQuery {
    /// Returns the operations to send to every shard.
    pub(super) fn shard_operations(&self) -> Vec<ShardOperation> {
        let want = match self {
            Self::Stats(query) | Self::Volume(query, _) | Self::VolumeRange(query, _) => {
                OverviewOperation::Volume(query.clone())
            }
            Self::Labels(query) => return vec![ShardOperation::Streams(query.clone())],
            Self::Fields(query) | Self::Values(query) => OverviewOperation::Fields(query.clone()),
            Self::Patterns(query) => OverviewOperation::Patterns(query.clone()),
            Self::Trends(query) => OverviewOperation::Trends(query.clone()),
            Self::FieldCounts(query, _) => OverviewOperation::FieldCounts(query.clone()),
        };
        vec![ShardOperation::Overview(want)]
    }
}

impl OverviewOperation {
    /// Returns true if the time buckets are valid. Requests from other nodes must be checked.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Volume(query) => query.buckets.is_valid(),
            Self::Fields(_) | Self::FieldCounts(_) => true,
            Self::Patterns(PatternsQuery { buckets, .. }) | Self::Trends(TrendsQuery { buckets, .. }) => {
                buckets.is_valid()
            }
        }
    }
}

#[derive(Debug)]
enum OverviewState {
    Volume(VolumeAccumulator),
    Labels(BTreeMap<String, BTreeSet<String>>),
    Fields(DetectedFieldAccumulator),
    Patterns(PatternMiner),
    /// The patterns, and the number of records in the requested period.
    Trends(PatternMiner, u64),
    FieldCounts(FieldCounts),
}

/// Merges the shards' partial results for a stats, volume, detected labels, detected fields or patterns query.
#[derive(Debug)]
pub(super) struct OverviewMerger {
    overview: OverviewQuery,
    parts: OverviewState,
    bytes: usize,
}

impl OverviewMerger {
    pub(super) fn new(overview: &OverviewQuery) -> Self {
        let parts = match overview {
            OverviewQuery::Stats(_) | OverviewQuery::Volume(..) | OverviewQuery::VolumeRange(..) => {
                OverviewState::Volume(VolumeAccumulator::default())
            }
            OverviewQuery::Labels(_) => OverviewState::Labels(BTreeMap::new()),
            OverviewQuery::Fields(query) | OverviewQuery::Values(query) => {
                OverviewState::Fields(DetectedFieldAccumulator::new(query))
            }
            OverviewQuery::Patterns(query) => OverviewState::Patterns(PatternMiner::new(query.buckets)),
            OverviewQuery::Trends(query) => OverviewState::Trends(PatternMiner::new(query.buckets), 0),
            OverviewQuery::FieldCounts(query, _) => OverviewState::FieldCounts(FieldCounts::new(query)),
        };
        Self { overview: overview.clone(), parts, bytes: 0 }
    }

    /// Adds a shard's partial result. Returns the total memory used in bytes, or `None` if the result has the wrong type.
    pub(super) fn add(&mut self, found: PartialData) -> Option<usize> {
        match (&mut self.parts, found) {
            (OverviewState::Volume(held), PartialData::Overview(PartialOverview::Volume(found))) => held.merge(found),
            (OverviewState::Fields(held), PartialData::Overview(PartialOverview::Fields(found))) => held.merge(found),
            (OverviewState::Patterns(held), PartialData::Overview(PartialOverview::Patterns(found))) => {
                found.into_iter().for_each(|pattern| held.merge(pattern));
            }
            (OverviewState::Trends(held, records), PartialData::Overview(PartialOverview::Trends(found))) => {
                found.patterns.into_iter().for_each(|pattern| held.merge(pattern));
                *records = records.saturating_add(found.records);
            }
            (OverviewState::FieldCounts(held), PartialData::Overview(PartialOverview::FieldCounts(found))) => {
                held.merge(found)
            }
            (OverviewState::Labels(held), PartialData::Series(found)) => {
                for (name, value) in found.into_iter().flatten() {
                    self.bytes += name.len() + value.len() + ITEM_BYTES;
                    held.entry(name).or_default().insert(value);
                }
            }
            (
                OverviewState::Volume(_)
                | OverviewState::Labels(_)
                | OverviewState::Fields(_)
                | OverviewState::Patterns(_)
                | OverviewState::Trends(..)
                | OverviewState::FieldCounts(_),
                _,
            ) => {
                return None;
            }
        }
        Some(match &self.parts {
            OverviewState::Volume(held) => held.bytes(),
            OverviewState::Labels(_) => self.bytes,
            OverviewState::Fields(held) => held.bytes(),
            OverviewState::Patterns(held) | OverviewState::Trends(held, _) => held.bytes(),
            OverviewState::FieldCounts(held) => held.bytes(),
        })
    }

    pub(super) fn finish(self) -> ResultData {
        let result = match (self.parts, self.overview) {
            (OverviewState::Volume(volume), OverviewQuery::Stats(_)) => volume.stats(),
            (OverviewState::Volume(volume), OverviewQuery::VolumeRange(query, limit)) => {
                return ResultData::Matrix(query.buckets, volume.series(limit as usize, query.by.is_names()));
            }
            (OverviewState::Volume(volume), OverviewQuery::Volume(query, limit)) => {
                let value = |Series { labels, points }| (labels, points.iter().map(|(_, value)| value).sum());
                let series = volume.series(limit as usize, query.by.is_names());
                return ResultData::Vector(query.end, series.into_iter().map(value).collect());
            }
            (OverviewState::Labels(labels), _) => {
                OverviewResult::Labels(labels.into_iter().map(|(name, values)| (name, values.len())).collect())
            }
            (OverviewState::Fields(fields), OverviewQuery::Values(query)) => {
                OverviewResult::Values(fields.values(), query.limit)
            }
            (OverviewState::Fields(fields), _) => {
                let limit = fields.limit();
                OverviewResult::Fields(fields.fields(), limit)
            }
            (OverviewState::Patterns(miner), _) => {
                let buckets = miner.buckets();
                OverviewResult::Patterns(buckets, miner.patterns())
            }
            (OverviewState::Trends(miner, records), OverviewQuery::Trends(query)) => {
                OverviewResult::Body(query.response(miner, records))
            }
            (OverviewState::FieldCounts(counts), OverviewQuery::FieldCounts(query, limit)) => {
                OverviewResult::Body(counts.response(&query, limit as usize))
            }
            (OverviewState::Volume(_) | OverviewState::Trends(..) | OverviewState::FieldCounts(_), _) => {
                unreachable!("the state was created for the query")
            }
        };
        ResultData::Overview(result)
    }
}

impl DetectedField {
    fn json(&self) -> Value {
        let parsers = if self.parsers.is_empty() { Value::Null } else { json!(self.parsers) };
        let mut field = json!({
            "label": self.label,
            "type": self.kind.as_str(),
            "cardinality": self.cardinality,
            "parsers": parsers,
        });
        if !self.path.is_empty() {
            field["jsonPath"] = json!(self.path);
        }
        field
    }
}

impl OverviewResult {
    /// Returns the response body. Only patterns use Loki's `status` and `data` envelope.
    pub(super) fn json(&self) -> Value {
        match self {
            Self::Stats { streams, chunks, entries, bytes } => {
                json!({ "streams": streams, "chunks": chunks, "entries": entries, "bytes": bytes })
            }
            Self::Labels(labels) => {
                let label =
                    |(label, cardinality): &(String, usize)| json!({ "label": label, "cardinality": cardinality });
                json!({ "detectedLabels": labels.iter().map(label).collect::<Value>() })
            }
            Self::Fields(fields, limit) => {
                json!({ "fields": fields.iter().map(DetectedField::json).collect::<Value>(), "limit": limit })
            }
            Self::Body(body) => body.clone(),
            Self::Values(values, limit) => json!({ "values": values, "limit": limit }),
            Self::Patterns(buckets, patterns) => {
                let samples = |pattern: &patterns::LogPattern| {
                    let second = |bucket| buckets.at(bucket).div_euclid(1_000_000_000);
                    pattern.samples.iter().map(|(bucket, count)| json!([second(*bucket), count])).collect::<Value>()
                };
                let shown = |pattern: &patterns::LogPattern| {
                    let samples = samples(pattern);
                    json!({ "pattern": pattern.text, "level": pattern.level, "samples": samples })
                };
                json!({ "status": "success", "data": patterns.iter().map(shown).collect::<Value>() })
            }
        }
    }
}

/// Divides [start, end) into time buckets, at least one.
///
/// # Errors
/// `QueryError::TooManyPoints` if there are too many buckets. `QueryError::Parameter` if the range or step is invalid.
fn time_buckets(start: i64, end: i64, step: Option<i64>) -> Result<EvalPoints, QueryError> {
    let range = end.checked_sub(start).filter(|range| *range >= 0);
    let range = range.ok_or_else(|| QueryError::parameter("end", end, "a time at or after start"))?;
    let step = step.unwrap_or_else(|| plan::default_step(range));
    if step <= 0 {
        return Err(QueryError::parameter("step", step, "a positive duration"));
    }
    let count = (range / step + i64::from(range % step != 0)).max(1);
    let max = limits::POINTS_MAX;
    let fits = u32::try_from(count).ok().filter(|count| *count as usize <= max);
    let count = fits.ok_or(QueryError::TooManyPoints { points: count.cast_unsigned(), max })?;
    Ok(EvalPoints { start, step, count })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn volume(parameters: VolumeParameters<'_>) -> Result<VolumeQuery, QueryError> {
        match Query::volume(r#"{app="a", env!="x"}"#, parameters)? {
            Query::Overview(OverviewQuery::Volume(query, _) | OverviewQuery::VolumeRange(query, _)) => Ok(query),
            Query::Overview(_) | Query::Logs(_) | Query::Metric(_) | Query::Streams(_) => {
                panic!("expected a volume query")
            }
        }
    }

    #[test]
    fn buckets_cover_the_range_and_are_limited_in_number() {
        assert_eq!(time_buckets(5, 25, Some(10)).unwrap(), EvalPoints { start: 5, step: 10, count: 2 });
        assert_eq!(time_buckets(5, 26, Some(10)).unwrap().count, 3);
        assert_eq!(time_buckets(5, 5, Some(10)).unwrap().count, 1);
        assert_eq!(time_buckets(0, 3_600 * SECOND, None).unwrap().step, 14 * SECOND);
        assert!(matches!(time_buckets(0, 3_600 * SECOND, Some(SECOND / 10)), Err(QueryError::TooManyPoints { .. })));
        for (start, end, step) in [(1, 0, None), (i64::MIN, i64::MAX, None), (0, 1, Some(0)), (0, 1, Some(-1))] {
            assert!(time_buckets(start, end, step).is_err(), "{start} {end} {step:?}");
        }
        assert_eq!(time_buckets(0, i64::MAX, Some(i64::MAX)).unwrap().count, 1);
    }

    #[test]
    fn volume_groups_by_the_selector_labels_by_default() {
        let range = VolumeParameters { start: 0, end: 100 * SECOND, ..VolumeParameters::default() };
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let of = |names, required| VolumeGrouping::Series { names, required };
        assert_eq!(volume(range).unwrap().by, of(names(&["app", "env"]), false));
        let named = VolumeParameters { target: Some("team, job"), ..range };
        assert_eq!(volume(named).unwrap().by, of(names(&["job", "team"]), true));
        let labels = VolumeParameters { by_labels: true, ..named };
        assert_eq!(volume(labels).unwrap().by, VolumeGrouping::Labels(names(&["job", "team"])));
        let all = VolumeParameters { by_labels: true, ..range };
        assert_eq!(volume(all).unwrap().by, VolumeGrouping::Labels(Vec::new()));
        assert_eq!(volume(range).unwrap().buckets.count, 1);
        assert_eq!(volume(VolumeParameters { ranged: true, step: Some(SECOND), ..range }).unwrap().buckets.count, 100);
        assert!(volume(VolumeParameters { limit: Some(5_001), ..range }).is_err());
        assert!(volume(VolumeParameters { limit: Some(0), ..range }).is_err());
    }

    #[test]
    fn pattern_samples_are_aligned_to_the_step() {
        let query = Query::patterns(r#"{app="a"}"#, 25 * SECOND, 61 * SECOND, Some(10 * SECOND)).unwrap();
        let Query::Overview(OverviewQuery::Patterns(query)) = query else { panic!("expected a patterns query") };
        assert_eq!(query.buckets, EvalPoints { start: 20 * SECOND, step: 10 * SECOND, count: 5 });
    }

    #[test]
    fn a_request_with_an_invalid_step_is_rejected() {
        use crate::plan::ShardRequest;
        let query = Query::stats(r#"{app="a"}"#, 0, 10).unwrap();
        let mut request = query.requests("t").remove(0);
        assert_eq!(ShardRequest::decode(&request.encode()).unwrap(), request);
        let ShardOperation::Overview(OverviewOperation::Volume(volume)) = &mut request.want else {
            panic!("expected a volume request")
        };
        volume.buckets.step = 0;
        assert!(ShardRequest::decode(&request.encode()).is_err());
    }
}
