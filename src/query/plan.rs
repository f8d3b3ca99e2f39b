//! Query planning. Validates the query text and parameters into a [`Query`], and derives the [`ShardRequest`]s to send to every shard.
//!
//! Times are nanoseconds since the Unix epoch. Log queries cover [start, end). The window of a metric query at time t is (t - window, t].
//!
//! On the wire, a request or a [`PartialResult`](super::partial::PartialResult) is a version byte (3) followed by MessagePack, with structs
//! encoded as arrays. The last fields of a request are `hidden` and `tenant_label`. Trailing defaults are omitted so that older versions
//! can decode it.

use std::ops::RangeInclusive;

use millpond_base::limits::{POINTS_MAX, RECORDS_PER_RESULT, REQUEST_RANGES_MAX, STEPS_MAX};
use millpond_base::retention::HiddenRecordsFilter;
use millpond_base::versioned;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::ast::{
    AggregateOp, LabelGrouping, LogExpr, LogQlExpr, Matcher, MetricExpr, PipelineStage, RangeAggregationExpr, RangeOp,
    UnwrapClause,
};
use super::error::QueryError;
use super::lexer::TextPosition;
use super::overview::detected::FieldsQuery;
use super::overview::{OverviewOperation, OverviewQuery};
use super::parser::{self, ParseLimits};
use super::partition::SeriesPartition;
use super::pipeline::{CompiledUnwrap, LogPipeline};
use super::range::{PartialAggregateKind, RangeEvaluator};

const VERSION: u8 = 3;
const SECOND: i64 = 1_000_000_000;
/// The target number of points for a range query without a step.
const DEFAULT_POINTS: i64 = 250;

/// The sort order of a log query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortDirection {
    /// Oldest first.
    Forward,
    /// Newest first.
    #[default]
    Backward,
}

/// The parameters of a range query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeParameters {
    pub start: i64,
    pub end: i64,
    /// The time between evaluations of a metric query, in nanoseconds. Defaults to 1/250 of the range, and at least one second.
    pub step: Option<i64>,
    /// The maximum number of records.
    pub limit: Option<u64>,
    pub direction: SortDirection,
}

/// A log query over [start, end).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogQuery {
    pub logs: LogExpr,
    pub start: i64,
    pub end: i64,
    /// The maximum number of records.
    pub limit: u32,
    /// The sort order, which also determines which records are within the limit.
    pub direction: SortDirection,
    /// Continues a truncated result after this timestamp and offset, in the query's direction.
    pub after: Option<(i64, u64)>,
}

/// The evaluation times of a metric query: `start`, `start + step` and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvalPoints {
    pub start: i64,
    /// The time between evaluations, in nanoseconds. Always positive.
    pub step: i64,
    /// The number of evaluation times. Always positive.
    pub count: u32,
}

impl EvalPoints {
    /// Returns the evaluation time with the given index.
    pub fn at(&self, point: u32) -> i64 {
        self.start.saturating_add(self.step.saturating_mul(i64::from(point)))
    }

    /// Returns the index of the bucket that contains `time`, if each evaluation time starts one.
    pub fn bucket(&self, time: i64) -> u32 {
        let at = time.saturating_sub(self.start) / self.step;
        u32::try_from(at).unwrap_or(0).min(self.count - 1)
    }

    /// Shifts the evaluation times into the past by `offset`. Returns `None` on overflow.
    fn earlier(&self, offset: i64) -> Option<Self> {
        let points = Self { start: self.start.checked_sub(offset)?, ..*self };
        points.is_valid().then_some(points)
    }

    /// Returns true if the step is positive, the count is within limits, and no time overflows.
    pub(super) fn is_valid(&self) -> bool {
        let steps = self.step.checked_mul(i64::from(self.count) - 1);
        let known = self.step > 0 && self.count > 0 && self.count as usize <= POINTS_MAX;
        known && steps.is_some_and(|steps| self.start.checked_add(steps).is_some())
    }

    /// Returns the last evaluation time.
    pub fn end(&self) -> i64 {
        self.at(self.count - 1)
    }

    /// Returns the range of record timestamps that fall in the sliding window of at least one evaluation time.
    pub fn covered_range(&self, window: i64) -> RangeInclusive<i64> {
        self.start.saturating_sub(window).saturating_add(1)..=self.end()
    }
}

/// A metric query and its evaluation times.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricQuery {
    pub expr: MetricExpr,
    pub points: EvalPoints,
    /// Whether this is an instant query, which is evaluated at a single time.
    pub instant: bool,
}

/// A request to count records per series in sliding windows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CountQuery {
    pub logs: LogExpr,
    /// Whether to count line bytes instead of records.
    pub bytes: bool,
    /// The window length, always positive.
    pub window: i64,
    pub points: EvalPoints,
    /// The `by` or `without` clause that the shard applies. If `None`, series are grouped by all labels and metadata fields.
    pub grouping: Option<LabelGrouping>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<SeriesPartition>,
}

/// A request to aggregate unwrapped values per series in sliding windows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnwrapQuery {
    pub logs: LogExpr,
    pub unwrap: UnwrapClause,
    /// The kind of partial aggregate to compute.
    pub keep: PartialAggregateKind,
    /// The window length, always positive.
    pub window: i64,
    pub points: EvalPoints,
    /// The `by` or `without` clause that the shard applies. If `None`, series are grouped by all labels and metadata fields.
    pub grouping: Option<LabelGrouping>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<SeriesPartition>,
}

/// The kind of result that a query about streams returns: label names, the values of one label, or label sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamsResultKind {
    /// Label names.
    Names,
    /// The values of one label.
    Values(String),
    /// The label sets.
    Series,
}

/// A query for the streams that have records between `start` and `end`, both inclusive. The time range is checked against the time bounds
/// of blocks, not of individual records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamsQuery {
    pub want: StreamsResultKind,
    /// A stream must match any of these selectors. If empty, all streams match.
    pub selectors: Vec<Vec<Matcher>>,
    pub start: i64,
    pub end: i64,
}

impl StreamsQuery {
    /// Parses each of `selectors` as a stream selector.
    pub(super) fn new(want: StreamsResultKind, selectors: &[&str], start: i64, end: i64) -> Result<Self, QueryError> {
        if end < start {
            return Err(QueryError::parameter("end", end, "a time at or after start"));
        }
        let selectors = selectors
            .iter()
            .map(|text| parser::parse_selector_within(text, ParseLimits::REQUEST))
            .collect::<Result<_, _>>()?;
        Ok(Self { want, selectors, start, end })
    }
}

/// A request for records in offset order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OffsetQuery {
    /// The selector and pipeline that records must match. If `None`, all records match.
    pub logs: Option<LogExpr>,
    /// The offset to start at. `None` means the first retained offset.
    pub from: Option<u64>,
    /// The maximum number of records.
    pub limit: u32,
    /// The earliest timestamp that a record may have. Nodes that predate the cluster version `KAFKA` reject a request that sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<i64>,
}

impl OffsetQuery {
    /// This `since` excludes nothing, and asks for matching Kafka messages with binary or null values to stay
    /// [unprocessed](crate::partial::PartialRecord::is_unprocessed). A field of its own would make older nodes reject the request.
    pub const FOR_FEED: Option<i64> = Some(i64::MIN);
}

/// The operation that a shard request performs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ShardOperation {
    /// Returns the matching records in timestamp order.
    Records(LogQuery),
    /// Counts records or bytes per series in sliding windows.
    Counts(CountQuery),
    /// Aggregates of unwrapped values over time.
    Numbers(UnwrapQuery),
    /// Lists label names, label values or series.
    Streams(StreamsQuery),
    /// Returns the matching records in offset order.
    Offsets(OffsetQuery),
    /// Volume, detected fields or patterns.
    Overview(OverviewOperation),
}

impl ShardOperation {
    pub(super) fn partition(&self) -> Option<&SeriesPartition> {
        match self {
            Self::Counts(CountQuery { partition, .. }) | Self::Numbers(UnwrapQuery { partition, .. }) => {
                partition.as_ref()
            }
            Self::Records(_) | Self::Streams(_) | Self::Offsets(_) | Self::Overview(_) => None,
        }
    }

    /// Returns true if nodes that predate the cluster version `SCALING` cannot decode the operation.
    pub fn needs_search_support(&self) -> bool {
        match self {
            Self::Records(LogQuery { logs, .. })
            | Self::Counts(CountQuery { logs, .. })
            | Self::Numbers(UnwrapQuery { logs, .. })
            | Self::Overview(OverviewOperation::Fields(FieldsQuery { logs, .. })) => logs.has_search_stage(),
            Self::Offsets(query) => query.logs.as_ref().is_some_and(LogExpr::has_search_stage),
            Self::Overview(OverviewOperation::Trends(_) | OverviewOperation::FieldCounts(_)) => true,
            Self::Streams(_) | Self::Overview(OverviewOperation::Volume(_) | OverviewOperation::Patterns(_)) => false,
        }
    }
}

/// A request to one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShardRequest {
    /// The tenant, or several as `a|b` (tenant names cannot contain `|`). `None` means all tenants, for operators and repair.
    pub tenant: Option<String>,
    pub want: ShardOperation,
    /// Records hidden by retention rules or by an access token's stream restrictions. The shard excludes them even if they match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hidden: Vec<HiddenRecordsFilter>,
    /// Whether streams get the label `__tenant_id__`. Nodes that predate the cluster version `TENANT_LABEL` reject a request that sets it.
    #[serde(default, skip_serializing)]
    pub tenant_label: bool,
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    versioned::encode(VERSION, value)
}

pub(super) fn decode<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, QueryError> {
    versioned::decode(VERSION, bytes).map_err(|error| QueryError::from_decode_error(what, VERSION, error))
}

impl ShardRequest {
    /// Encodes the request for another node.
    pub fn encode(&self) -> Vec<u8> {
        let Self { tenant, want, hidden, tenant_label } = self;
        // Fields are positional, so an empty `hidden` must be written if another field follows it.
        if *tenant_label { encode(&(tenant, want, hidden, tenant_label)) } else { encode(self) }
    }

    /// Decodes a request from another node. Fails with `QueryError::Codec` if it is invalid or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        let request: Self = decode("request", bytes)?;
        let windows = match &request.want {
            ShardOperation::Counts(CountQuery { window, points, .. })
            | ShardOperation::Numbers(UnwrapQuery { window, points, .. }) => Some((window, points)),
            ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => None,
        };
        if windows.is_some_and(|(window, points)| *window <= 0 || !points.is_valid()) {
            let why = "the window, step or number of points is out of range".to_owned();
            return Err(QueryError::Codec { what: "request".to_owned(), version: Some(VERSION), why });
        }
        if request.want.partition().is_some_and(|partition| !partition.is_valid()) {
            let why = "the number of hash buckets is out of range".to_owned();
            return Err(QueryError::Codec { what: "request".to_owned(), version: Some(VERSION), why });
        }
        if let ShardOperation::Overview(want) = &request.want
            && !want.is_valid()
        {
            let why = "the step or number of time buckets is out of range".to_owned();
            return Err(QueryError::Codec { what: "request".to_owned(), version: Some(VERSION), why });
        }
        Ok(request)
    }
}

/// A validated query with its parameters.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    Logs(LogQuery),
    Metric(MetricQuery),
    /// A query for label names, label values or series.
    Streams(StreamsQuery),
    /// Stats, volume, detected labels and fields, or patterns.
    Overview(OverviewQuery),
}

/// Returns the default step in nanoseconds: 1/250 of the range in whole seconds, and at least one second.
pub(super) fn default_step(range: i64) -> i64 {
    (range / DEFAULT_POINTS / SECOND * SECOND).max(SECOND)
}

/// Validates the `limit` parameter, or returns its default.
pub fn limit(request: Option<u64>) -> Result<u32, QueryError> {
    let (default, most) = RECORDS_PER_RESULT;
    let limit = request.unwrap_or(default as u64);
    if limit == 0 {
        return Err(QueryError::parameter("limit", limit, "a positive number"));
    }
    if limit > most as u64 {
        return Err(QueryError::TooManyRecords { limit, max: most });
    }
    Ok(u32::try_from(limit).expect("the limit is at most the maximum in RECORDS_PER_RESULT"))
}

/// Parses a query and checks that all of its stages compile, so that errors are reported with the stage's position before any shard is
/// contacted.
pub fn parse(text: &str) -> Result<LogQlExpr, QueryError> {
    parse_within(text, ParseLimits::STORED)
}

/// Like [`parse`], with the higher limits of a query that is not stored.
pub fn parse_request(text: &str) -> Result<LogQlExpr, QueryError> {
    parse_within(text, ParseLimits::REQUEST)
}

fn parse_within(text: &str, limits: ParseLimits) -> Result<LogQlExpr, QueryError> {
    let (expr, positions) = parser::parse_with_positions(text, limits)?;
    let mut positions = positions.into_iter();
    match &expr {
        LogQlExpr::Logs(logs) => compile(logs, &mut positions)?,
        LogQlExpr::Metric(metric) => {
            for RangeAggregationRef { range, .. } in leaves(metric) {
                compile(&range.logs, &mut positions)?;
                if let Some(unwrap) = &range.unwrap {
                    let position = positions.next().expect("every unwrap has a position");
                    CompiledUnwrap::new(unwrap).map_err(|error| parser::with_position(error, position))?;
                }
            }
        }
    }
    Ok(expr)
}

/// Checks that the stages of `logs` compile, consuming one position from `positions` per stage.
fn compile(logs: &LogExpr, positions: &mut impl Iterator<Item = TextPosition>) -> Result<(), QueryError> {
    let positions: Vec<TextPosition> = positions.take(logs.stages.len()).collect();
    LogPipeline::new(&logs.stages).map(|_| ()).map_err(|error| {
        // If every stage compiles on its own, a limit on the whole pipeline was exceeded. Report it at the first stage.
        let refused = |stage: &PipelineStage| LogPipeline::new(std::slice::from_ref(stage)).is_err();
        let at = logs.stages.iter().position(refused).unwrap_or(0);
        parser::with_position(error, positions[at])
    })
}

impl Query {
    /// Returns the start and end of the query. Those of a metric query are its first and last evaluation time.
    pub fn time_range(&self) -> (i64, i64) {
        match self {
            Self::Logs(query) => (query.start, query.end),
            Self::Metric(query) => (query.points.start, query.points.end()),
            Self::Streams(query) | Self::Overview(OverviewQuery::Labels(query)) => (query.start, query.end),
            Self::Overview(
                OverviewQuery::Stats(query) | OverviewQuery::Volume(query, _) | OverviewQuery::VolumeRange(query, _),
            ) => (query.start, query.end),
            Self::Overview(OverviewQuery::Fields(query) | OverviewQuery::Values(query)) => (query.start, query.end),
            Self::Overview(OverviewQuery::Patterns(query)) => (query.start, query.end),
            Self::Overview(OverviewQuery::Trends(query)) => (query.start, query.end),
            Self::Overview(OverviewQuery::FieldCounts(query, _)) => (query.start, query.end),
        }
    }

    /// Returns the log queries that this one reads.
    pub fn logs_mut(&mut self) -> Vec<&mut LogExpr> {
        match self {
            Self::Logs(query) => vec![&mut query.logs],
            Self::Metric(query) => query.expr.logs_mut(),
            Self::Overview(OverviewQuery::Fields(query) | OverviewQuery::Values(query)) => vec![&mut query.logs],
            Self::Overview(OverviewQuery::Trends(query)) => vec![&mut query.logs],
            Self::Overview(OverviewQuery::FieldCounts(query, _)) => vec![&mut query.logs],
            Self::Streams(_)
            | Self::Overview(
                OverviewQuery::Stats(_)
                | OverviewQuery::Volume(..)
                | OverviewQuery::VolumeRange(..)
                | OverviewQuery::Labels(_)
                | OverviewQuery::Patterns(_),
            ) => Vec::new(),
        }
    }

    /// Plans a range query (`/query_range`).
    pub fn range(text: &str, parameters: RangeParameters) -> Result<Self, QueryError> {
        let RangeParameters { start, end, step, direction, .. } = parameters;
        if end < start {
            return Err(QueryError::parameter("end", end, "a time at or after start"));
        }
        match parse_request(text)? {
            LogQlExpr::Logs(logs) => {
                let limit = limit(parameters.limit)?;
                Ok(Self::Logs(LogQuery { logs, start, end, limit, direction, after: None }))
            }
            LogQlExpr::Metric(expr) => {
                let range =
                    end.checked_sub(start).ok_or(QueryError::parameter("start", start, "a time closer to end"))?;
                let step = step.unwrap_or(default_step(range));
                if step <= 0 {
                    return Err(QueryError::parameter("step", step, "a positive duration"));
                }
                let steps = (range / step).cast_unsigned();
                if steps > STEPS_MAX as u64 {
                    return Err(QueryError::TooManyPoints { points: steps + 1, max: STEPS_MAX + 1 });
                }
                // Align points to multiples of the step, so that charts do not shift between refreshes.
                let first = start.div_euclid(step).saturating_mul(step);
                let count = (end.saturating_sub(first).cast_unsigned()).div_ceil(step.cast_unsigned()) + 1;
                let points =
                    EvalPoints { start: first, step, count: u32::try_from(count).expect("at most POINTS_MAX") };
                Self::metric(MetricQuery { expr, points, instant: false })
            }
        }
    }

    /// Plans an instant query (`/query`). Log queries are rejected.
    pub fn instant(text: &str, time: i64) -> Result<Self, QueryError> {
        match parse_request(text)? {
            LogQlExpr::Logs(_) => Err(QueryError::LogsAtInstant),
            LogQlExpr::Metric(expr) => {
                let points = EvalPoints { start: time, step: SECOND, count: 1 };
                Self::metric(MetricQuery { expr, points, instant: true })
            }
        }
    }

    fn metric(query: MetricQuery) -> Result<Self, QueryError> {
        query.expr.check_ranges(REQUEST_RANGES_MAX)?;
        for range in query.expr.ranges() {
            if query.points.earlier(range.offset).is_none() {
                return Err(QueryError::parameter(
                    "offset",
                    range.offset,
                    "an offset that keeps all points within the supported time range",
                ));
            }
        }
        Ok(Self::Metric(query))
    }

    /// Plans a query for label names, label values or series. Each of `selectors` is a stream selector.
    pub fn streams(want: StreamsResultKind, selectors: &[&str], start: i64, end: i64) -> Result<Self, QueryError> {
        Ok(Self::Streams(StreamsQuery::new(want, selectors, start, end)?))
    }

    /// Returns the requests to send to every shard. Pass each result to `ResultMerger::add` with its index in this list. The list is empty if the
    /// query reads no records, like `vector(1)`.
    pub fn requests<'a>(&self, tenant: impl Into<Option<&'a str>>) -> Vec<ShardRequest> {
        let tenant = tenant.into().map(str::to_owned);
        let wants = match self {
            Self::Logs(logs) => vec![ShardOperation::Records(logs.clone())],
            Self::Metric(metric) => {
                leaves(&metric.expr).iter().map(|leaf| metric.shard_operation(leaf, None)).collect()
            }
            Self::Streams(streams) => vec![ShardOperation::Streams(streams.clone())],
            Self::Overview(overview) => overview.shard_operations(),
        };
        let request = |want| ShardRequest { tenant: tenant.clone(), want, hidden: Vec::new(), tenant_label: false };
        wants.into_iter().map(request).collect()
    }
}

/// A range aggregation within a metric query.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeAggregationRef<'a> {
    pub(super) range: &'a RangeAggregationExpr,
    /// The enclosing vector aggregation, if it is the direct parent.
    parent: Option<(AggregateOp, &'a LabelGrouping)>,
}

/// Returns true if the vector aggregation can be pushed down to the shards without changing the result.
pub(super) fn can_push_down(above: AggregateOp, range: RangeOp) -> bool {
    match above {
        AggregateOp::Sum => match range {
            RangeOp::CountOverTime
            | RangeOp::Rate
            | RangeOp::BytesOverTime
            | RangeOp::BytesRate
            | RangeOp::SumOverTime => true,
            RangeOp::RateCounter
            | RangeOp::AvgOverTime
            | RangeOp::MinOverTime
            | RangeOp::MaxOverTime
            | RangeOp::FirstOverTime
            | RangeOp::LastOverTime
            | RangeOp::StddevOverTime
            | RangeOp::StdvarOverTime
            | RangeOp::QuantileOverTime
            | RangeOp::AbsentOverTime => false,
        },
        AggregateOp::Min => range == RangeOp::MinOverTime,
        AggregateOp::Max => range == RangeOp::MaxOverTime,
        AggregateOp::Count
        | AggregateOp::Avg
        | AggregateOp::Stddev
        | AggregateOp::Stdvar
        | AggregateOp::Topk
        | AggregateOp::Bottomk
        | AggregateOp::ApproxTopk
        | AggregateOp::Sort
        | AggregateOp::SortDesc => false,
    }
}

impl RangeAggregationRef<'_> {
    /// Returns the grouping for the shards to apply. The parent aggregation is pushed down if possible, as for a sum of sums. Other
    /// aggregations need whole series, because a stream may span several shards. `absent_over_time` has a single series.
    pub(super) fn grouping(&self) -> Option<LabelGrouping> {
        if self.range.op == RangeOp::AbsentOverTime {
            return Some(LabelGrouping::By(Vec::new()));
        }
        let above = self.parent.filter(|(op, _)| can_push_down(*op, self.range.op)).map(|(_, grouping)| grouping);
        self.range.grouping.as_ref().or(above).cloned()
    }
}

/// Returns the range aggregations in an expression, from left to right.
pub(super) fn leaves(expr: &MetricExpr) -> Vec<RangeAggregationRef<'_>> {
    fn walk<'a>(
        expr: &'a MetricExpr,
        parent: Option<(AggregateOp, &'a LabelGrouping)>,
        leaves: &mut Vec<RangeAggregationRef<'a>>,
    ) {
        match expr {
            MetricExpr::Number(_) | MetricExpr::Vector(_) => {}
            MetricExpr::Range(range) => leaves.push(RangeAggregationRef { range, parent }),
            MetricExpr::LabelReplace { inner, .. } => walk(inner, None, leaves),
            MetricExpr::Aggregate { op, grouping, inner, .. } => walk(inner, Some((*op, grouping)), leaves),
            MetricExpr::Binary { left, right, .. } => {
                walk(left, None, leaves);
                walk(right, None, leaves);
            }
        }
    }
    let mut found = Vec::new();
    walk(expr, None, &mut found);
    found
}

impl MetricExpr {
    /// Fails if the expression has more than `max` range aggregations.
    pub fn check_ranges(&self, max: usize) -> Result<(), QueryError> {
        match leaves(self).len() {
            count if count > max => {
                Err(QueryError::parameter("query", format!("{count} range expressions"), &format!("at most {max}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the range aggregations in the expression, from left to right.
    pub fn ranges(&self) -> Vec<&RangeAggregationExpr> {
        leaves(self).into_iter().map(|leaf| leaf.range).collect()
    }
}

impl MetricQuery {
    /// Returns the evaluation times of a range aggregation, shifted by its offset.
    pub(super) fn points_of(&self, range: &RangeAggregationExpr) -> EvalPoints {
        self.points.earlier(range.offset).unwrap_or(self.points)
    }

    pub(super) fn range_evaluator(&self, range: &RangeAggregationExpr) -> RangeEvaluator {
        RangeEvaluator { op: range.op, parameter: range.parameter, window: range.window, points: self.points_of(range) }
    }

    /// Builds the shard operation for a range aggregation.
    pub(super) fn shard_operation(
        &self,
        leaf: &RangeAggregationRef<'_>,
        partition: Option<SeriesPartition>,
    ) -> ShardOperation {
        let range = leaf.range;
        let RangeAggregationExpr { op, window, .. } = *range;
        let (logs, points, grouping) = (range.logs.clone(), self.points_of(range), leaf.grouping());
        match (&range.unwrap, PartialAggregateKind::of(op)) {
            (Some(unwrap), Some(keep)) => ShardOperation::Numbers(UnwrapQuery {
                logs,
                unwrap: unwrap.clone(),
                keep,
                window,
                points,
                grouping,
                partition,
            }),
            (Some(_), None) | (None, _) => ShardOperation::Counts(CountQuery {
                logs,
                bytes: op.counts_bytes(),
                window,
                points,
                grouping,
                partition,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str, parameters: RangeParameters) -> Result<Query, QueryError> {
        Query::range(text, parameters)
    }

    fn points(query: Query) -> EvalPoints {
        let Query::Metric(MetricQuery { points, .. }) = query else { panic!("expected a metric query") };
        points
    }

    #[test]
    fn points_are_one_step_apart_and_limited_in_number() {
        let parameters = RangeParameters { start: 0, end: 3_600 * SECOND, ..RangeParameters::default() };
        let rate = "rate({a=\"b\"}[1m])";
        assert_eq!(points(range(rate, parameters).unwrap()), EvalPoints { start: 0, step: 14 * SECOND, count: 259 });
        let minute = RangeParameters { step: Some(60 * SECOND), ..parameters };
        let found = points(range(rate, minute).unwrap());
        assert_eq!((found.count, found.end()), (61, 3_600 * SECOND));
        let fine = RangeParameters { step: Some(SECOND / 10), ..parameters };
        assert!(matches!(range(rate, fine), Err(QueryError::TooManyPoints { points: 36_001, .. })));
        let finest = RangeParameters { end: i64::MAX, step: Some(1), ..parameters };
        assert!(matches!(range(rate, finest), Err(QueryError::TooManyPoints { points, .. }) if points == 1 << 63));
        let wide = RangeParameters { start: i64::MIN, end: i64::MAX, ..parameters };
        assert!(matches!(range(rate, wide), Err(QueryError::Parameter { .. })));
    }

    #[test]
    fn invalid_stages_are_rejected_during_planning() {
        for (stage, refused) in [
            ("| json x=`a[`", "invalid JSON path \"a[\""),
            ("| pattern `<a><b>`", "invalid pattern \"<a><b>\""),
            ("| x = ip(`10.0`)", "invalid ip \"10.0\""),
            ("|= ip(`10.0`)", "invalid ip \"10.0\""),
            ("| line_format `{{.x`", "invalid template \"{{.x\""),
            ("| label_format y=`{{nothing}}`", "function \"nothing\" not defined"),
        ] {
            let error = range(&format!("{{a=`b`}} {stage}"), RangeParameters::default()).unwrap_err();
            assert!(matches!(error, QueryError::Parse { .. }) && error.to_string().contains(refused), "{error}");
        }
    }

    #[test]
    fn a_stage_error_has_the_position_of_the_stage() {
        let valid = "rate({a=`b`} |= `x` | json | unwrap n | n > 1 [1m])";
        for (query, line, column) in [
            ("{a=`b`} | line_format `{{.x`".to_owned(), 1, 11),
            ("{a=`b`} |= `x` | json | drop a\n | line_format `{{.x`".to_owned(), 2, 4),
            ("{a=`b`} |= `x` != ip(`10.0`)".to_owned(), 1, 16),
            (format!("{valid}\n/ rate({{a=`b`}} |= ip(`10.0`) [1m])"), 2, 16),
            (format!("{valid} +\nrate({{a=`b`}} | json | x = ip(`10.0`) | unwrap n [1m])"), 2, 23),
            (format!("{valid} + sum(rate({{a=`b`}} | unwrap n\n| x = ip(`10.0`) [1m]))"), 1, 74),
        ] {
            let error = parse(&query).unwrap_err();
            let QueryError::Parse { line: at, column: found, .. } = error else { panic!("{error}") };
            assert_eq!((at, found), (line, column), "{query}: {error}");
        }
        assert!(parse(valid).is_ok());
    }

    #[test]
    fn limits_and_time_ranges_are_validated() {
        let logs = |limit, end| range("{a=\"b\"}", RangeParameters { limit, end, ..RangeParameters::default() });
        assert!(matches!(logs(None, 1), Ok(Query::Logs(LogQuery { limit: 100, .. }))));
        assert!(matches!(logs(Some(5_001), 1), Err(QueryError::TooManyRecords { limit: 5_001, .. })));
        assert!(logs(Some(0), 1).is_err() && logs(None, -1).is_err());
        assert_eq!(Query::instant("{a=\"b\"}", 0), Err(QueryError::LogsAtInstant));
        assert!(Query::streams(StreamsResultKind::Names, &[], 1, 0).is_err());
    }

    #[test]
    fn only_a_directly_enclosing_sum_of_counts_is_pushed_down() {
        let grouping = |text: &str| match Query::instant(text, 0).unwrap().requests("t").remove(0).want {
            ShardOperation::Counts(count) => count.grouping,
            ShardOperation::Numbers(_)
            | ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => {
                panic!("expected a count request")
            }
        };
        let range = "count_over_time({a=\"b\"}[1m])";
        assert_eq!(grouping(&format!("sum by (x) ({range})")), Some(LabelGrouping::By(vec!["x".into()])));
        assert_eq!(
            grouping(&format!("max(sum without (x) ({range}))")),
            Some(LabelGrouping::Without(vec!["x".into()]))
        );
        for whole in ["max by (x) (RANGE)", "count(RANGE)", "sum(avg(RANGE))", "sum(RANGE + 1)", "RANGE"] {
            assert_eq!(grouping(&whole.replace("RANGE", range)), None, "{whole}");
        }
        assert!(Query::instant(&[range; REQUEST_RANGES_MAX].join(" + "), 0).is_ok());
        assert!(Query::instant(&[range; REQUEST_RANGES_MAX + 1].join(" + "), 0).is_err());
    }

    fn operation_of(text: &str) -> ShardOperation {
        Query::instant(text, 100).unwrap().requests("t").remove(0).want
    }

    #[test]
    fn unwrapped_values_are_aggregated_on_the_shards() {
        let of = |text: &str| match operation_of(text) {
            ShardOperation::Numbers(UnwrapQuery { keep, grouping, .. }) => (keep, grouping),
            ShardOperation::Counts(_)
            | ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => {
                panic!("{text}")
            }
        };
        let by = |names: &[&str]| Some(LabelGrouping::By(names.iter().map(|name| (*name).to_owned()).collect()));
        let numbers = "{a=\"b\"} | unwrap n [1m]";
        for (text, keep, grouping) in [
            ("sum_over_time(NUMBERS)", PartialAggregateKind::Sum, None),
            ("sum by (x) (rate(NUMBERS))", PartialAggregateKind::Sum, by(&["x"])),
            ("sum by (x) (avg_over_time(NUMBERS))", PartialAggregateKind::Sum, None),
            ("max by (x) (max_over_time(NUMBERS))", PartialAggregateKind::Most, by(&["x"])),
            ("min by (x) (max_over_time(NUMBERS))", PartialAggregateKind::Most, None),
            ("max by (x) (max_over_time(NUMBERS) by (x, y))", PartialAggregateKind::Most, by(&["x", "y"])),
            ("quantile_over_time(0.9, NUMBERS) by (y)", PartialAggregateKind::Values, by(&["y"])),
            ("sum by (x) (absent_over_time(NUMBERS))", PartialAggregateKind::Presence, by(&[])),
            ("sum by (x) (rate_counter(NUMBERS))", PartialAggregateKind::Samples, None),
        ] {
            assert_eq!(of(&text.replace("NUMBERS", numbers)), (keep, grouping), "{text}");
        }
    }

    #[test]
    fn an_offset_shifts_the_points_of_the_shard_request() {
        let start = |text: &str| match operation_of(text) {
            ShardOperation::Counts(CountQuery { points, .. }) | ShardOperation::Numbers(UnwrapQuery { points, .. }) => {
                points.start
            }
            ShardOperation::Records(_)
            | ShardOperation::Streams(_)
            | ShardOperation::Offsets(_)
            | ShardOperation::Overview(_) => panic!("{text}"),
        };
        assert_eq!(start("rate({a=\"b\"}[1m] offset 30ns)"), 70);
        assert_eq!(start("rate({a=\"b\"}[1m] offset -30ns)"), 130);
        assert_eq!(start("sum_over_time({a=\"b\"} | unwrap n [1m] offset 1us)"), -900);
        let far = Query::instant("rate({a=\"b\"}[1m] offset -1ns)", i64::MAX);
        assert!(matches!(far, Err(QueryError::Parameter { name, .. }) if name == "offset"));
    }

    #[test]
    fn a_request_has_a_fourth_field_only_if_it_asks_for_the_tenant_label() {
        let plain = Query::instant("rate({a=\"b\"}[1m])", 0).unwrap().requests("a|b").remove(0);
        let labeled = ShardRequest { tenant_label: true, ..plain.clone() };
        assert_eq!((plain.encode()[1], labeled.encode()[1]), (0x92, 0x94));
        assert_eq!(ShardRequest::decode(&labeled.encode()).unwrap(), labeled);
    }

    #[test]
    fn a_request_with_points_out_of_range_is_rejected() {
        let mut request = Query::instant("rate({a=\"b\"}[1m])", 0).unwrap().requests("t").remove(0);
        assert_eq!(ShardRequest::decode(&request.encode()).unwrap(), request);
        for points in [
            EvalPoints { start: 0, step: 0, count: 1 },
            EvalPoints { start: 0, step: 1, count: 0 },
            EvalPoints { start: i64::MAX, step: 1, count: 2 },
            EvalPoints { start: 0, step: 1, count: u32::MAX },
        ] {
            let ShardOperation::Counts(count) = &mut request.want else { panic!("expected a count request") };
            count.points = points;
            assert!(ShardRequest::decode(&request.encode()).is_err(), "{points:?}");
        }
    }
}
