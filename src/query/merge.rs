//! Merges the shards' partial results into one result, independent of arrival order.
//!
//! Records are ordered by timestamp, shard and offset. Counts and samples are merged per series before any expression is evaluated, so
//! sums, averages and extremes cover whole series. If a partial result was truncated, [`ResultMerger::add`] returns the follow-up request.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use millpond_base::id::ShardId;
use millpond_base::label::Labels;
use millpond_base::limits::{PAGE_BYTES_MAX, QUERY_BYTES_MAX, QUERY_NUMBERS_MAX, SERIES_MAX};
use millpond_base::mutant;
use millpond_base::retention::HiddenRecordsFilter;

use super::ast::{LabelMatchOp, RangeAggregationExpr, RangeOp};
use super::error::QueryError;
use super::evaluate::{MetricEvaluator, MetricValue, Series};
use super::explain::{QueryExplanation, ShardExplainStats};
use super::overview::{OverviewMerger, OverviewResult};
use super::partial::{
    CountTable, ITEM_BYTES, NameValuePairs, PartialAggregateSeries, PartialData, PartialRecords, PartialResult,
    ScanStats, pairs_bytes,
};
use super::plan::{
    EvalPoints, LogQuery, MetricQuery, Query, ShardOperation, ShardRequest, SortDirection, UnwrapQuery, leaves,
};
use super::range::{PartialAggregateKind, RangeEvaluator, SeriesAggregates};
use super::search::page::RecordId;
use super::series::SeriesIndex;

/// A record in a query result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultRecord {
    pub shard: ShardId,
    pub offset: u64,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    pub tenant: Arc<str>,
    /// The stream labels after the pipeline has run.
    pub labels: Labels,
    pub line: String,
    /// Structured metadata, in the order it was sent.
    pub metadata: NameValuePairs,
    /// Labels extracted or set by the pipeline, sorted by name.
    pub parsed: NameValuePairs,
}

/// The data of a query result.
#[derive(Clone, Debug, PartialEq)]
pub enum ResultData {
    /// Records, in the requested direction.
    Records(Vec<ResultRecord>),
    /// The evaluation times and the series of a range query. The series are sorted by labels.
    Matrix(EvalPoints, Vec<Series>),
    /// The values of an instant query, sorted by labels unless the query uses `sort`.
    Vector(i64, Vec<(Labels, f64)>),
    /// A timestamp and a scalar value.
    Scalar(i64, f64),
    /// Sorted label names or values.
    Texts(Vec<String>),
    /// Label sets, sorted.
    Series(Vec<Labels>),
    /// The result of a stats, detected labels, detected fields or patterns query. Volume queries return `Vector` or `Matrix` instead.
    Overview(OverviewResult),
}

/// A complete query result with its statistics.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryResult {
    pub data: ResultData,
    pub stats: ScanStats,
    /// The number of partial results that were merged.
    pub parts: u64,
    /// The shards that could not be read, with reasons. Empty unless the caller allowed partial results.
    pub missing: Vec<(ShardId, String)>,
    /// A warning that does not make the result partial.
    pub notice: Option<String>,
    /// Execution details, if requested.
    pub explanation: Option<QueryExplanation>,
    /// The last record of a page, if more follow it.
    pub next: Option<RecordId>,
}

type CountsBySeries = SeriesIndex<SeriesPoints>;

/// The counts of one series by ascending point. The single point of an instant query needs no allocation.
#[derive(Debug)]
enum SeriesPoints {
    One([(u32, u64); 1]),
    Many(Vec<(u32, u64)>),
}

impl Default for SeriesPoints {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl SeriesPoints {
    fn as_mut_slice(&mut self) -> &mut [(u32, u64)] {
        match self {
            Self::One(point) => point,
            Self::Many(points) => points,
        }
    }

    /// Adds counts to those at the same points. `more` must ascend by point.
    fn add(&mut self, more: &[(u32, u64)]) {
        let add =
            |count: &mut u64, more: u64| *count = count.saturating_add(if mutant!(CountsNotAdded) { 0 } else { more });
        let sum = self.as_mut_slice();
        if sum.iter().map(|(point, _)| point).eq(more.iter().map(|(point, _)| point)) {
            sum.iter_mut().zip(more).for_each(|((_, count), (_, more))| add(count, *more));
        } else if let ([], [point]) = (&*sum, more) {
            *self = Self::One([*point]);
        } else {
            let mut merged = Vec::with_capacity(sum.len() + more.len());
            let mut more = more.iter().copied().peekable();
            for (point, mut count) in sum.iter().copied() {
                merged.extend(std::iter::from_fn(|| more.next_if(|(other, _)| *other < point)));
                more.next_if(|(other, _)| *other == point).into_iter().for_each(|(_, more)| add(&mut count, more));
                merged.push((point, count));
            }
            merged.extend(more);
            merged.shrink_to_fit();
            *self = Self::Many(merged);
        }
    }

    fn into_vec(self) -> Vec<(u32, u64)> {
        match self {
            Self::One(point) => point.into(),
            Self::Many(points) => points,
        }
    }
}

/// The shards' partial results for one range aggregation, merged per series.
#[derive(Debug)]
enum RangeAccumulator {
    Counts(CountsBySeries),
    /// The partial aggregates of unwrapped values for each series, and the kind of aggregate that they all are.
    Folds(PartialAggregateKind, BTreeMap<Labels, SeriesAggregates>),
}

#[derive(Debug)]
enum MergeState {
    Records(Vec<ResultRecord>),
    /// For a metric query, one accumulator per range aggregation, in the order of the shard requests.
    Ranges(Vec<RangeAccumulator>),
    Texts(BTreeSet<String>),
    Series(BTreeSet<Labels>),
    Overview(Box<OverviewMerger>),
}

/// Merges the partial results of one query.
#[derive(Debug)]
pub struct ResultMerger {
    query: Query,
    tenant: Option<String>,
    hidden: Vec<HiddenRecordsFilter>,
    tenant_label: bool,
    state: MergeState,
    stats: ScanStats,
    parts: u64,
    missing: Vec<(ShardId, String)>,
    partial_stats: Option<Vec<ShardExplainStats>>,
    bytes: usize,
    /// The number of samples held individually in memory, for `quantile_over_time` and `rate_counter`.
    buffered_sample_count: usize,
    /// Whether the result is a page. The query's limit is then one more than the page's, which shows whether more records follow.
    is_paged: bool,
    /// The record after which the page starts.
    cursor: Option<RecordId>,
}

/// Converts a shard's records into result records.
pub fn records(shard: ShardId, found: PartialRecords) -> Vec<ResultRecord> {
    let streams: Vec<(Arc<str>, Labels)> =
        found.streams.into_iter().map(|stream| (stream.tenant.into(), Labels::new(stream.labels))).collect();
    let answer = |record: super::partial::PartialRecord| {
        let (tenant, labels) = streams[record.stream as usize].clone();
        let super::partial::PartialRecord { offset, timestamp, line, metadata, parsed, .. } = record;
        ResultRecord { shard, offset, timestamp, tenant, labels, line, metadata, parsed }
    };
    found.records.into_iter().map(answer).collect()
}

fn key(direction: SortDirection, record: &ResultRecord) -> (i64, u32, u64) {
    let ResultRecord { timestamp, shard: ShardId(shard), offset, .. } = record;
    match direction {
        SortDirection::Forward => (*timestamp, *shard, *offset),
        SortDirection::Backward => (!timestamp, !shard, !offset),
    }
}

impl ResultMerger {
    /// Creates an empty merger. Without a tenant, the query reads all tenants.
    pub fn new<'a>(query: Query, tenant: impl Into<Option<&'a str>>) -> Self {
        let tenant = tenant.into();
        let state = match &query {
            Query::Logs(_) => MergeState::Records(Vec::new()),
            Query::Metric(_) => MergeState::Ranges(query.requests(tenant).iter().map(RangeAccumulator::new).collect()),
            Query::Streams(streams) if streams.want == super::plan::StreamsResultKind::Series => {
                MergeState::Series(BTreeSet::new())
            }
            Query::Streams(_) => MergeState::Texts(BTreeSet::new()),
            Query::Overview(overview) => MergeState::Overview(Box::new(OverviewMerger::new(overview))),
        };
        let (tenant, hidden) = (tenant.map(str::to_owned), Vec::new());
        let (stats, missing) = (ScanStats::default(), Vec::new());
        Self {
            query,
            tenant,
            hidden,
            tenant_label: false,
            state,
            stats,
            parts: 0,
            missing,
            partial_stats: None,
            bytes: 0,
            buffered_sample_count: 0,
            is_paged: false,
            cursor: None,
        }
    }

    /// Makes the result of a log query a page that starts after `cursor`. A page ends early rather than grow too large.
    #[must_use]
    pub fn paged(mut self, cursor: Option<RecordId>) -> Self {
        if let Query::Logs(query) = &mut self.query {
            (query.limit, self.is_paged, self.cursor) = (query.limit + 1, true, cursor);
        }
        self
    }

    /// Returns `request` as it must be sent to a shard, which depends on the shard if the result starts after a cursor.
    pub fn for_shard(&self, shard: ShardId, request: &Arc<ShardRequest>) -> Arc<ShardRequest> {
        match (self.cursor, &request.want) {
            // A follow-up request is past the cursor already.
            (Some(cursor), ShardOperation::Records(query)) if query.after.is_none() => {
                Arc::new(self.request(ShardOperation::Records(cursor.continue_query(shard, query))))
            }
            _ => Arc::clone(request),
        }
    }

    /// Sets whether the result includes execution details.
    #[must_use]
    pub fn with_explain(self, explain: bool) -> Self {
        Self { partial_stats: explain.then(Vec::new), ..self }
    }

    /// Sets the records that retention rules or an access token's stream restrictions hide from the query. They are determined once per
    /// query, so that all shards use the same cutoff.
    #[must_use]
    pub fn with_hidden(self, hidden: Vec<HiddenRecordsFilter>) -> Self {
        Self { hidden, ..self }
    }

    /// Sets whether every stream gets the label `__tenant_id__`.
    #[must_use]
    pub fn with_tenant_label(self, tenant_label: bool) -> Self {
        Self { tenant_label, ..self }
    }

    fn request(&self, want: ShardOperation) -> ShardRequest {
        ShardRequest { tenant: self.tenant.clone(), want, hidden: self.hidden.clone(), tenant_label: self.tenant_label }
    }

    /// Returns the requests to send to every shard.
    pub fn requests(&self) -> Vec<ShardRequest> {
        self.query.requests(self.tenant.as_deref()).into_iter().map(|request| self.request(request.want)).collect()
    }

    /// Adds a shard's partial result for the request at index `request` in [`ResultMerger::requests`]. If it was truncated and the rest could
    /// affect the result, returns the follow-up request for the same shard.
    ///
    /// # Errors
    /// `QueryError::Memory` or `QueryError::TooManyNumbers` if a per-query limit is exceeded. `QueryError::Codec` if the partial result
    /// does not match the request.
    pub fn add(&mut self, request: usize, partial: PartialResult) -> Result<Option<ShardRequest>, QueryError> {
        let PartialResult { shard, seen: scanned, weighed: pruning, made: read_info, found, outcome, .. } = partial;
        self.stats.add(&scanned);
        if let Some(parts) = &mut self.partial_stats {
            parts.push(ShardExplainStats {
                shard,
                request,
                scanned,
                pruning,
                read_info,
                cache: outcome.cache,
                tier: outcome.storage.tier,
            });
        }
        self.parts += 1;
        let mut next = None;
        match (&mut self.state, found) {
            (MergeState::Records(held), PartialData::Records(found)) => {
                let Query::Logs(query) = &mut self.query else { unreachable!("records are gathered for log queries") };
                let after = add_records(held, shard, found, query, self.is_paged)?;
                self.bytes = held.iter().map(record_bytes).sum();
                next = after.map(|after| LogQuery { after: Some(after), ..query.clone() });
            }
            (MergeState::Ranges(ranges), found @ (PartialData::Counts(_) | PartialData::Folds(_))) => {
                let Query::Metric(query) = &self.query else { unreachable!("ranges are gathered for metric queries") };
                let held = ranges.get_mut(request).ok_or_else(|| mismatch("has an unknown request index"))?;
                let (bytes, numbers) = held.add(found, query.points.count)?;
                self.bytes += bytes;
                self.buffered_sample_count += numbers;
            }
            (MergeState::Texts(held), PartialData::Texts(found)) => {
                self.bytes += found.iter().map(|text| text.len() + ITEM_BYTES).sum::<usize>();
                held.extend(found);
            }
            (MergeState::Series(held), PartialData::Series(found)) => {
                self.bytes += found.iter().map(|set| pairs_bytes(set) + ITEM_BYTES).sum::<usize>();
                held.extend(found.into_iter().map(Labels::new));
            }
            (MergeState::Overview(held), found) => {
                self.bytes = held.add(found).ok_or_else(|| mismatch("has the wrong result type"))?;
            }
            (MergeState::Records(_) | MergeState::Ranges(_) | MergeState::Texts(_) | MergeState::Series(_), _) => {
                return Err(mismatch("has the wrong result type"));
            }
        }
        if self.buffered_sample_count > QUERY_NUMBERS_MAX {
            return Err(QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX });
        }
        if self.bytes > QUERY_BYTES_MAX {
            return Err(QueryError::Memory { max: QUERY_BYTES_MAX });
        }
        Ok(next.map(|query| self.request(ShardOperation::Records(query))))
    }

    /// Once a log query has as many records as its limit, returns the timestamps at which another could still displace one.
    pub fn times_within_limit(&self) -> Option<RangeInclusive<i64>> {
        let (MergeState::Records(held), Query::Logs(query)) = (&self.state, &self.query) else { return None };
        let last = held.last().filter(|_| held.len() == query.limit as usize)?.timestamp;
        Some(match query.direction {
            SortDirection::Forward => i64::MIN..=last,
            SortDirection::Backward => last..=i64::MAX,
        })
    }

    /// Returns `request` with its time range reduced to [`ResultMerger::times_within_limit`].
    pub fn narrowed(&self, request: &Arc<ShardRequest>) -> Arc<ShardRequest> {
        let (Some(times), ShardOperation::Records(query)) = (self.times_within_limit(), &request.want) else {
            return Arc::clone(request);
        };
        let (start, end) = (query.start.max(*times.start()), query.end.min(times.end().saturating_add(1)));
        Arc::new(self.request(ShardOperation::Records(LogQuery { start, end, ..query.clone() })))
    }

    /// Returns the memory used by the merged results, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes that a shard could not be read and is missing from the result. Only for queries that allow incomplete results.
    pub fn add_missing_shard(&mut self, shard: ShardId, why: String) {
        self.missing.push((shard, why));
    }

    /// Computes the final result.
    ///
    /// # Errors
    /// `QueryError::TooManySeries` or `QueryError::Memory` if a limit is exceeded, or an error from vector matching.
    pub fn finish(mut self) -> Result<QueryResult, QueryError> {
        let parts = self.partial_stats.take();
        let explanation = parts.map(|parts| QueryExplanation::new(&self.query, &self.requests(), parts));
        let mut next = None;
        let data = match (self.state, &self.query) {
            (MergeState::Records(mut records), Query::Logs(query))
                if self.is_paged && records.len() == query.limit as usize =>
            {
                records.pop();
                next = records.last().map(RecordId::of);
                ResultData::Records(records)
            }
            (MergeState::Records(records), _) => ResultData::Records(records),
            (MergeState::Ranges(ranges), Query::Metric(query)) => metric(query, ranges)?,
            (MergeState::Ranges(_), Query::Logs(_) | Query::Streams(_) | Query::Overview(_)) => {
                unreachable!("ranges are gathered for metric queries")
            }
            (MergeState::Texts(texts), _) => ResultData::Texts(texts.into_iter().collect()),
            (MergeState::Series(series), _) => ResultData::Series(series.into_iter().collect()),
            (MergeState::Overview(overseen), _) => overseen.finish(),
        };
        let mut missing = self.missing;
        missing.sort();
        Ok(QueryResult { data, stats: self.stats, parts: self.parts, missing, notice: None, explanation, next })
    }
}

fn mismatch(why: &str) -> QueryError {
    QueryError::Codec { what: "partial result".to_owned(), version: None, why: format!("it {why}") }
}

pub(super) fn record_bytes(record: &ResultRecord) -> usize {
    record.line.len() + pairs_bytes(&record.metadata) + pairs_bytes(&record.parsed) + ITEM_BYTES
}

/// Merges a shard's records into `held`. If the shard's result was truncated and its remaining records could be within the query's limit,
/// returns the timestamp and offset to continue after. The limit of a page is lowered if its records are large.
fn add_records(
    held: &mut Vec<ResultRecord>,
    shard: ShardId,
    found: PartialRecords,
    query: &mut LogQuery,
    is_paged: bool,
) -> Result<Option<(i64, u64)>, QueryError> {
    let complete = found.complete;
    let found = records(shard, found);
    let last = found.last().map(|last| (key(query.direction, last), (last.timestamp, last.offset)));
    held.extend(found);
    held.sort_by_key(|record| key(query.direction, record));
    let mut bytes = 0;
    let exceeds = |record: &ResultRecord| {
        bytes += record_bytes(record);
        is_paged && bytes > PAGE_BYTES_MAX
    };
    if let Some(beyond) = held.iter().position(exceeds) {
        query.limit = query.limit.min(beyond.max(1) as u32 + 1);
    }
    held.truncate(query.limit as usize);
    if complete {
        return Ok(None);
    }
    let (last, after) = last.ok_or_else(|| mismatch("was truncated before its first record"))?;
    let full = held.len() == query.limit as usize;
    let beyond = held.last().is_none_or(|end| last >= key(query.direction, end));
    Ok((!full || !beyond).then_some(after))
}

/// Adds a shard's counts. Returns the growth in memory, including what the series take once they are evaluated.
fn add_counts(held: &mut CountsBySeries, found: &CountTable) -> usize {
    let mut grown = 0;
    for (series, (key, points)) in held.numbers(found.keys()).into_iter().zip(found.iter()) {
        let sum = held.value_mut(series);
        let before = sum.as_mut_slice().len();
        sum.add(points);
        grown += (sum.as_mut_slice().len() - before) * size_of::<(u32, u64)>()
            + if before == 0 { key.len() + ITEM_BYTES } else { 0 };
    }
    grown
}

impl RangeAccumulator {
    fn new(request: &ShardRequest) -> Self {
        match &request.want {
            ShardOperation::Numbers(UnwrapQuery { keep, .. }) => Self::Folds(*keep, BTreeMap::new()),
            ShardOperation::Counts(_)
            | ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => Self::Counts(CountsBySeries::default()),
        }
    }

    /// Merges one shard's counts or partial aggregates. Returns the memory they use in bytes, and how many samples they keep individually
    /// (for `quantile_over_time` and `rate_counter`).
    fn add(&mut self, found: PartialData, points: u32) -> Result<(usize, usize), QueryError> {
        match (self, found) {
            (Self::Counts(held), PartialData::Counts(found)) => {
                if found.iter().flat_map(|(_, points)| points).any(|(point, _)| *point >= points) {
                    return Err(mismatch("has points outside the requested range"));
                }
                Ok((add_counts(held, &found), 0))
            }
            (Self::Folds(keep, held), PartialData::Folds(found)) => {
                let folds = found.iter().flat_map(|series| &series.folds);
                if folds.clone().any(|((first, past), fold)| first >= past || *past > points || fold.kind() != *keep) {
                    return Err(mismatch("has points or an aggregation that were not requested"));
                }
                let numbers = folds.map(|(_, fold)| fold.buffered_samples()).sum();
                Ok((found.into_iter().map(|series| add_folds(held, series)).sum(), numbers))
            }
            (Self::Counts(_) | Self::Folds(..), _) => Err(mismatch("has the wrong result type")),
        }
    }

    /// Computes the series of the range aggregation and subtracts their size from the memory allowance `left`.
    fn series(
        self,
        range: &RangeAggregationExpr,
        points: EvalPoints,
        left: &mut usize,
    ) -> Result<Vec<Series>, QueryError> {
        let windows = RangeEvaluator { op: range.op, parameter: range.parameter, window: range.window, points };
        if range.op == RangeOp::AbsentOverTime {
            let present: BTreeSet<u32> = match self {
                Self::Counts(counts) => {
                    counts.into_parts().1.into_iter().flat_map(SeriesPoints::into_vec).map(|(point, _)| point).collect()
                }
                Self::Folds(_, folds) => {
                    let values = folds.into_values().flat_map(|folds| windows.evaluate_folds(folds));
                    values.map(|(point, _)| point).collect()
                }
            };
            return Ok(vec![Series { labels: equal_labels(range), points: windows.absent(present.into_iter()) }]);
        }
        let series: Box<dyn Iterator<Item = Series>> = match self {
            Self::Counts(counts) => Box::new(
                counts
                    .into_sorted()
                    .into_iter()
                    .map(|(labels, counts)| Series { labels, points: windows.evaluate_counts(counts.into_vec()) }),
            ),
            Self::Folds(_, folds) => Box::new(
                folds.into_iter().map(|(labels, folds)| Series { labels, points: windows.evaluate_folds(folds) }),
            ),
        };
        let mut all = Vec::new();
        for series in series {
            let bytes = series.points.capacity() * size_of::<(u32, f64)>() + ITEM_BYTES;
            *left = left.checked_sub(bytes).ok_or(QueryError::Memory { max: QUERY_BYTES_MAX })?;
            all.push(series);
        }
        Ok(all)
    }
}

/// Adds the partial aggregates of one series. Returns the growth in memory.
fn add_folds(held: &mut BTreeMap<Labels, SeriesAggregates>, series: PartialAggregateSeries) -> usize {
    let held = held.entry(Labels::new(series.labels)).or_default();
    let mut grown = if held.is_empty() { ITEM_BYTES } else { 0 };
    for (run, fold) in series.folds {
        grown += match held.entry(run) {
            Entry::Occupied(mut known) => known.get_mut().merge_measured(&fold),
            Entry::Vacant(place) => place.insert(fold).bytes(),
        };
    }
    grown
}

/// Returns the labels of the series that `absent_over_time` produces: those that appear once in the selector, with `=`.
fn equal_labels(range: &RangeAggregationExpr) -> Labels {
    let matchers = &range.logs.matchers;
    let is_unique = |name: &str| matchers.iter().filter(|matcher| matcher.name == name).count() == 1;
    let equal = matchers.iter().filter(|matcher| matcher.op == LabelMatchOp::Equal && is_unique(&matcher.name));
    Labels::new(equal.map(|matcher| (matcher.name.as_str(), matcher.value.as_str())))
}

fn metric(query: &MetricQuery, ranges: Vec<RangeAccumulator>) -> Result<ResultData, QueryError> {
    let MetricQuery { points, instant, .. } = *query;
    let when = MetricEvaluator { points, instant };
    let mut left = QUERY_BYTES_MAX;
    let series = leaves(&query.expr).into_iter().zip(ranges);
    let series = series.map(|(leaf, ranged)| ranged.series(leaf.range, query.points_of(leaf.range), &mut left));
    let series = series.collect::<Result<Vec<_>, _>>()?;
    let series = match when.evaluate(&query.expr, &mut series.into_iter())? {
        MetricValue::Scalar(value) if instant => return Ok(ResultData::Scalar(points.start, value)),
        MetricValue::Scalar(value) => vec![when.constant(value)],
        MetricValue::Vector(series) => series,
    };
    if series.len() > SERIES_MAX {
        return Err(QueryError::TooManySeries { max: SERIES_MAX });
    }
    if !instant {
        return Ok(ResultData::Matrix(points, series));
    }
    let values = series.into_iter().map(|series| (series.labels, series.points[0].1)).collect();
    Ok(ResultData::Vector(points.start, values))
}

#[cfg(test)]
mod tests {
    use super::super::ast::UnwrapClause;
    use super::super::range::{PartialAggregate, UnwrappedSample};
    use super::*;
    use crate::ast::{LogExpr, Matcher, MetricExpr, UnwrapConversion};

    fn gather(op: RangeOp) -> ResultMerger {
        let unwrap = UnwrapClause { label: "n".into(), convert: UnwrapConversion::Number, filters: Vec::new() };
        let range =
            RangeAggregationExpr { unwrap: Some(unwrap), ..RangeAggregationExpr::new(op, LogExpr::default(), 10) };
        let points = EvalPoints { start: 0, step: 1, count: 4 };
        let query = MetricQuery { expr: MetricExpr::Range(range), points, instant: false };
        ResultMerger::new(Query::Metric(query), "t")
    }

    fn part(shard: u32, found: PartialData) -> PartialResult {
        PartialResult::new(ShardId(shard), 0, found)
    }

    fn folds(folds: Vec<((u32, u32), PartialAggregate)>) -> PartialData {
        PartialData::Folds(vec![PartialAggregateSeries { labels: vec![("a".into(), "b".into())], folds }])
    }

    #[test]
    fn buffered_samples_are_limited() {
        let mut quantile = gather(RangeOp::QuantileOverTime);
        let half = || folds(vec![((0, 1), PartialAggregate::Values(vec![0.0; QUERY_NUMBERS_MAX / 2 + 1]))]);
        assert!(quantile.add(0, part(0, half())).is_ok());
        let refused = quantile.add(0, part(1, half())).unwrap_err();
        assert_eq!(refused, QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX });
        assert!(refused.to_string().contains(&QUERY_NUMBERS_MAX.to_string()), "{refused}");
        let sample = UnwrappedSample { timestamp: 0, shard: 0, offset: 0, value: 0.0 };
        let samples = folds(vec![((0, 1), PartialAggregate::Samples(vec![sample; 300_000]))]);
        let refused = gather(RangeOp::RateCounter).add(0, part(0, samples)).unwrap_err();
        assert_eq!(refused, QueryError::Memory { max: QUERY_BYTES_MAX });
    }

    #[test]
    fn a_partial_result_that_does_not_match_the_request_is_rejected() {
        for found in [
            PartialData::Counts(CountTable::default()),
            folds(vec![((0, 1), PartialAggregate::Presence)]),
            folds(vec![((0, 5), PartialAggregate::Least(1.0))]),
            folds(vec![((2, 2), PartialAggregate::Least(1.0))]),
        ] {
            let refused = gather(RangeOp::MinOverTime).add(0, part(0, found));
            assert!(matches!(refused, Err(QueryError::Codec { .. })), "{refused:?}");
        }
        assert!(gather(RangeOp::MinOverTime).add(1, part(0, folds(Vec::new()))).is_err());
    }

    #[test]
    fn absent_over_time_takes_its_labels_from_unique_equality_matchers() {
        let matcher = |name: &str, op, value: &str| Matcher { name: name.into(), op, value: value.into() };
        let mut range = RangeAggregationExpr::new(RangeOp::AbsentOverTime, LogExpr::default(), 10);
        range.logs.matchers = vec![
            matcher("job", LabelMatchOp::Equal, "x"),
            matcher("instance", LabelMatchOp::Matches, ".*"),
            matcher("twice", LabelMatchOp::Equal, "1"),
            matcher("twice", LabelMatchOp::NotEqual, "2"),
        ];
        assert_eq!(equal_labels(&range), Labels::new([("job", "x")]));
    }
}
