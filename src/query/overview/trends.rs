//! The patterns of a log query's result, and how their counts changed since the period before.

use std::borrow::Cow;
use std::cmp::Reverse;

use millpond_base::limits::PATTERNS_PER_RESULT;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::patterns::{LogPattern, PartialPattern, PatternMiner, PatternsQuery};
use super::{OverviewQuery, time_buckets};
use crate::ast::{LogExpr, PipelineStage};
use crate::error::QueryError;
use crate::plan::{EvalPoints, Query};

/// The number of counts per pattern if the request has no step.
const BUCKETS_DEFAULT: u64 = 30;
/// The most counts per pattern. Each held pattern may have one per bucket of both periods.
const BUCKETS_MAX: u32 = 250;
/// Separates the level from the service in a group's name.
const SEPARATOR: char = '\0';

/// A request for the patterns of the records in [start, end) that pass a pipeline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrendsQuery {
    pub logs: LogExpr,
    pub start: i64,
    /// The start of the requested period, which is the start of a bucket. Any records before it are counted for comparison.
    pub current: i64,
    pub end: i64,
    pub buckets: EvalPoints,
    /// Whether the lines of different services never share a pattern.
    pub by_service: bool,
}

impl From<&PatternsQuery> for TrendsQuery {
    fn from(query: &PatternsQuery) -> Self {
        let PatternsQuery { matchers, start, end, buckets } = query.clone();
        Self {
            logs: LogExpr { matchers, stages: vec![PipelineStage::Unicode] },
            start,
            current: start,
            end,
            buckets,
            by_service: false,
        }
    }
}

/// The parameters of a request for patterns.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrendParameters {
    pub start: i64,
    pub end: i64,
    pub step: Option<i64>,
    /// Whether to compare with the period of equal length before `start`.
    pub compare: bool,
    pub by_service: bool,
}

impl Query {
    /// Plans a query for the patterns of a log query's result.
    pub fn trends(logs: LogExpr, parameters: TrendParameters) -> Result<Self, QueryError> {
        let TrendParameters { start: current, end, step, compare, by_service } = parameters;
        let default_step = end.abs_diff(current).div_ceil(BUCKETS_DEFAULT).max(1).cast_signed();
        let mut buckets = time_buckets(current, end, Some(step.unwrap_or(default_step)))?;
        if buckets.count > BUCKETS_MAX {
            return Err(QueryError::TooManyPoints { points: buckets.count.into(), max: BUCKETS_MAX as usize });
        }
        let mut start = current;
        if compare {
            let first = buckets.step.checked_mul(buckets.count.into()).and_then(|span| current.checked_sub(span));
            let both = first.map(|start| EvalPoints { start, count: 2 * buckets.count, ..buckets });
            buckets = (both.filter(EvalPoints::is_valid))
                .ok_or_else(|| QueryError::parameter("start", current, "a range with a period before it"))?;
            start = current - (end - current);
        }
        Ok(Self::Overview(OverviewQuery::Trends(TrendsQuery { logs, start, current, end, buckets, by_service })))
    }
}

/// One shard's patterns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialTrends {
    /// The number of records in the requested period.
    pub records: u64,
    pub patterns: Vec<PartialPattern>,
}

/// Names the group of lines that may share a pattern. It takes the place of the level in the [`PatternMiner`].
pub fn group_name<'a>(level: &'a str, service: Option<&str>) -> Cow<'a, str> {
    service.map_or(level.into(), |service| format!("{}{SEPARATOR}{service}", level.replace(SEPARATOR, "")).into())
}

/// How a pattern's count compares with the period before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Trend {
    New,
    Growing,
    Steady,
    Falling,
}

impl Trend {
    fn of(previous: u64, count: u64) -> Self {
        // If both counts come from one Poisson process, the variance of their difference is about their sum.
        let is_chance = previous.abs_diff(count) as f64 <= 3.0 * (previous as f64 + count as f64).sqrt();
        match (previous, is_chance) {
            (0, _) => Self::New,
            (_, false) if count / 2 >= previous => Self::Growing,
            (_, false) if previous / 2 >= count => Self::Falling,
            _ => Self::Steady,
        }
    }
}

#[derive(Serialize)]
struct PatternTrend {
    pattern: String,
    level: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    count: u64,
    counts: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trend: Option<Trend>,
}

impl TrendsQuery {
    fn trend(&self, LogPattern { text, level, samples }: LogPattern) -> PatternTrend {
        let first = ((self.current - self.buckets.start) / self.buckets.step) as u32;
        let (mut counts, mut before) = (vec![0; (self.buckets.count - first) as usize], 0_u64);
        for (bucket, count) in samples {
            match bucket.checked_sub(first) {
                Some(at) => counts[at as usize] = count,
                None => before = before.saturating_add(count),
            }
        }
        let (level, service) = match level.split_once(SEPARATOR).filter(|_| self.by_service) {
            Some((level, service)) => (level.to_owned(), Some(service.to_owned())),
            None => (level, None),
        };
        let (count, previous) = (counts.iter().copied().fold(0, u64::saturating_add), (first > 0).then_some(before));
        let trend = previous.map(|previous| Trend::of(previous, count));
        PatternTrend { pattern: text, level, service, count, counts, previous, trend }
    }

    /// Returns the response body. `records` is the number of records in the requested period.
    pub(super) fn response(&self, miner: PatternMiner, records: u64) -> Value {
        let all = miner.word_patterns().map(|pattern| self.trend(pattern));
        let mut patterns: Vec<PatternTrend> = all.filter(|pattern| pattern.count > 0).collect();
        patterns.sort_by_key(|PatternTrend { count, previous, trend, .. }| {
            let rise =
                previous.filter(|_| matches!(trend, Some(Trend::New | Trend::Growing))).map(|before| count - before);
            Reverse((rise, *count))
        });
        patterns.truncate(PATTERNS_PER_RESULT);
        let other = patterns.iter().fold(records, |other, pattern| other.saturating_sub(pattern.count));
        let (start, step) = (self.current.to_string(), self.buckets.step.to_string());
        json!({ "start": start, "step": step, "records": records, "other": other, "patterns": patterns })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_grows_if_it_doubles_by_more_than_chance() {
        for (previous, count, trend) in [
            (0, 1, Trend::New),
            (1, 5, Trend::Steady),
            (10, 40, Trend::Growing),
            (1_000, 1_900, Trend::Steady),
            (1_000, 400, Trend::Falling),
        ] {
            assert_eq!(Trend::of(previous, count), trend, "{previous} to {count}");
        }
    }
}
