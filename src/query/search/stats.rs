//! A table of statistics about a search, computed by a sequence of metric queries.
//!
//! The first one ranks the groups over the whole time range. Each further one computes a measure for the chosen groups.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use millpond_base::label::{Labels, SERVICE_LABEL, field_name, symbols_warning};
use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::{PAGE_BYTES_MAX, STATS_GROUPS, STATS_MEASURES_MAX, STEPS_MAX};
use millpond_base::time::to_rfc3339;
use serde::{Deserialize, Serialize};

use super::measure::{Condition, Measure, aggregate, filter, unaliased};
use super::page::csv_row;
use super::parser::MESSAGE;
use crate::ast::{AggregateOp, LabelAssignmentValue, LabelFormat, LabelMatchOp, LogExpr, PipelineStage};
use crate::error::QueryError;
use crate::evaluate::Series;
use crate::merge::{QueryResult, ResultData};
use crate::overview::field_counts::parse_names;
use crate::overview::parse_limit;
use crate::partial::ITEM_BYTES;
use crate::plan::{EvalPoints, MetricQuery, Query};
use crate::quantity;

#[derive(Clone, Copy, Debug, Default)]
pub struct StatsParameters<'a> {
    pub start: i64,
    pub end: i64,
    pub step: Option<i64>,
    /// Comma-separated lists.
    pub by: &'a str,
    pub measures: &'a str,
    /// The measure that ranks the groups, if not the first, or a name by whose values the chosen groups are ordered.
    pub sort: Option<&'a str>,
    pub ascending: bool,
    /// A condition on a measure, such as `count>5`.
    pub having: Option<&'a str>,
    pub limit: Option<u64>,
}

/// The response. Its field names are part of the API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StatsTable {
    pub by: Vec<String>,
    pub measures: Vec<String>,
    pub rows: Vec<StatsRow>,
    /// Whether there are more groups than the limit.
    pub truncated: bool,
    pub partial: bool,
    pub warnings: BTreeSet<String>,
    /// A client knows this from its request.
    #[serde(skip)]
    pub has_step: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatsRow {
    /// The start of the interval, if there is a step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    pub group: Vec<String>,
    pub values: Vec<Option<f64>>,
}

impl StatsTable {
    pub fn titles(&self) -> impl Iterator<Item = &str> {
        let time = self.has_step.then_some("time");
        time.into_iter().chain(self.by.iter().chain(&self.measures).map(String::as_str))
    }

    pub fn to_csv(&self) -> String {
        let rows = self.rows.iter().map(|StatsRow { time, group, values }| {
            let values = values.iter().map(|value| value.map(|value| value.to_string()).unwrap_or_default().into());
            csv_row(time.iter().chain(group).map(Cow::from).chain(values))
        });
        [csv_row(self.titles().map(Cow::from))].into_iter().chain(rows).collect()
    }
}

#[derive(Clone, Debug)]
pub struct StatsPlan {
    logs: LogExpr,
    measures: Vec<Measure>,
    /// The last nanosecond of the range, and of each interval. Their steps are the windows.
    whole: EvalPoints,
    intervals: Option<EvalPoints>,
    /// Whether the lowest measures rank first.
    ascending: bool,
    /// The position of the name that orders the rows, and whether they ascend.
    order: Option<(usize, bool)>,
    having: Option<Condition>,
    limit: usize,
    /// The positions of the measures to query, the next one last.
    pending: Vec<usize>,
    /// The rank of each chosen group, after the first query.
    ranks: Option<BTreeMap<Labels, usize>>,
    /// By interval and rank.
    rows: BTreeMap<(u32, usize), StatsRow>,
    bytes: usize,
    table: StatsTable,
}

/// Returns the intervals that cover a range. They start at multiples of `step`.
fn intervals(start: i64, end: i64, step: i64) -> Result<EvalPoints, QueryError> {
    let covering = || {
        let first = start.checked_sub(start.checked_rem_euclid(step).filter(|_| step > 0)?)?;
        let count = u32::try_from((end.checked_sub(first)? - 1) / step + 1).ok()?;
        step.checked_mul(count.into())?;
        Some(EvalPoints { start: first.checked_add(step - 1)?, step, count }).filter(EvalPoints::is_valid)
    };
    let expected = format!("a positive duration that divides the time range into at most {STEPS_MAX} intervals");
    covering().ok_or_else(|| QueryError::parameter("step", format!("{}s", step as f64 / 1e9), &expected))
}

/// Makes the query read the names from its lines, unless it has its own parser for keys. They join an `| extract()` that it has.
fn extract(logs: &mut LogExpr, mut names: Vec<String>) {
    if logs.stages.iter().any(|stage| matches!(stage, PipelineStage::Json(_) | PipelineStage::Logfmt { .. })) {
        return;
    }
    let at = logs.stages.iter().position(PipelineStage::is_extract).unwrap_or(logs.stages.len());
    if let Some(PipelineStage::ExtractValues(own)) = logs.stages.get(at) {
        names.extend_from_slice(own);
    }
    let stage = if names.is_empty() { PipelineStage::Extract } else { PipelineStage::ExtractValues(names) };
    logs.stages.splice(at..logs.stages.len().min(at + 1), [stage]);
}

/// Numbers come first, then durations, sizes and addresses, each in their own order.
fn compare_values(one: &str, other: &str) -> Ordering {
    let quantity = |text: &str| {
        let number = text.parse().ok().filter(|number: &f64| number.is_finite());
        let kinds = [number, quantity::duration(text), quantity::bytes(text).map(|bytes| bytes as f64)];
        kinds.into_iter().enumerate().find_map(|(kind, value)| Some((kind, value?))).unwrap_or((kinds.len(), 0.0))
    };
    let address = |text: &str| text.parse::<IpAddr>().map_err(drop);
    let ((kind, value), (other_kind, other_value)) = (quantity(one), quantity(other));
    (kind.cmp(&other_kind).then(value.total_cmp(&other_value)))
        .then_with(|| (address(one), one).cmp(&(address(other), other)))
}

impl StatsPlan {
    pub fn new(mut logs: LogExpr, parameters: StatsParameters<'_>) -> Result<Self, QueryError> {
        let StatsParameters { start, end, step, by, measures, sort, ascending, having, limit } = parameters;
        if !by.is_ascii() || !measures.is_ascii() {
            logs.use_unicode();
        }
        let length = end.checked_sub(start).filter(|length| *length > 0);
        let length =
            length.ok_or_else(|| QueryError::parameter("end", end, "a time after start, by at most 292 years"))?;
        let intervals = step.map(|step| intervals(start, end, step)).transpose()?;
        let (last, length) = intervals.map_or((end - 1, length), |all| (all.end(), all.step * i64::from(all.count)));
        let mut titles: Vec<String> =
            measures.split(',').map(|it| it.trim().to_owned()).filter(|it| !it.is_empty()).collect();
        if titles.is_empty() {
            titles.push("count".to_owned());
        } else if titles.len() > STATS_MEASURES_MAX {
            return Err(QueryError::parameter("measures", measures, &format!("at most {STATS_MEASURES_MAX} of them")));
        }
        let keys = by.split(',').map(str::trim).chain(titles.iter().filter_map(|title| Measure::key(title)));
        let warnings = keys.filter_map(symbols_warning).collect();
        let measures: Vec<_> = titles.iter().map(|title| Measure::parse(title)).collect::<Result<_, _>>()?;
        let condition = |text| {
            let expected = "one of the measures, a comparison and a number, such as count>5";
            Condition::parse(text, titles.iter().map(String::as_str))
                .ok_or_else(|| QueryError::parameter("having", text, expected))
        };
        let having = having.map(condition).transpose()?;
        let sort = sort.unwrap_or(&titles[0]);
        let by: Vec<_> = parse_names("by", by)?.iter().map(|name| unaliased(name)).collect();
        let ranking = titles.iter().position(|title| title == sort);
        let order = by.iter().position(|name| *name == unaliased(&field_name(sort))).filter(|_| ranking.is_none());
        let unknown = || {
            let expected = format!("a name that groups the records, or one of the measures: {}", titles.join(", "));
            QueryError::parameter("sort", sort, &expected)
        };
        let sort = ranking.or(order.map(|_| 0)).ok_or_else(unknown)?;
        let names = BTreeSet::from_iter(by.iter().map(String::as_str).chain(measures.iter().filter_map(Measure::name)));
        let names = Vec::from_iter(
            names.into_iter().filter(|name| ![SERVICE_LABEL, LEVEL_FIELD, MESSAGE].contains(name)).map(str::to_owned),
        );
        if !by.is_empty() || measures != [Measure::Count] {
            extract(&mut logs, names);
        }
        if by.iter().any(|name| name == MESSAGE) {
            let source = LabelAssignmentValue::Template("{{ or .message __line__ }}".to_owned());
            logs.stages.push(PipelineStage::LabelFormat(vec![LabelFormat { label: MESSAGE.to_owned(), source }]));
        }
        let mut plan = Self {
            logs,
            whole: EvalPoints { start: last, step: length, count: 1 },
            intervals,
            ascending: ascending && order.is_none(),
            order: order.map(|at| (at, ascending)),
            having,
            limit: parse_limit("limit", limit, STATS_GROUPS)? as usize,
            pending: (0..measures.len()).collect(),
            measures,
            ranks: None,
            rows: BTreeMap::new(),
            bytes: 0,
            table: StatsTable { by, measures: titles, warnings, has_step: step.is_some(), ..StatsTable::default() },
        };
        if plan.table.by.is_empty() {
            let all = Labels::new::<&str, &str>([]);
            (0..intervals.map_or(1, |all| all.count)).try_for_each(|point| plan.row(point, 0, &all).map(drop))?;
            plan.ranks = Some([(all, 0)].into());
        } else {
            plan.pending.retain(|measure| *measure != sort || intervals.is_some());
            plan.pending.push(sort);
        }
        Ok(plan)
    }

    /// Returns the next query, whose outcome [`StatsPlan::add`] needs. It must run without a limit of series.
    pub fn query(&self) -> Option<Query> {
        let measure = self.pending.last()?;
        let intervals = self.intervals.filter(|_| self.ranks.is_some());
        let points = intervals.unwrap_or(self.whole);
        let mut expr = self.measures[*measure].expr(self.logs.clone(), &self.table.by, points.step);
        if self.ranks.is_none() {
            if let Some(having) = self.having_in_ranking(*measure) {
                expr = having.filter(expr);
            }
            let (select, sort) = if self.ascending {
                (AggregateOp::Bottomk, AggregateOp::Sort)
            } else {
                (AggregateOp::Topk, AggregateOp::SortDesc)
            };
            expr = aggregate(sort, None, &[], aggregate(select, Some(self.limit as u32 + 1), &[], expr));
        }
        Some(Query::Metric(MetricQuery { expr, points, instant: intervals.is_none() }))
    }

    pub fn add(&mut self, outcome: Result<QueryResult, QueryError>) -> Result<(), QueryError> {
        let measure = *self.pending.last().expect("a query was returned");
        if matches!(outcome, Err(QueryError::Pipeline { .. })) && self.measures[measure].skip_errors() {
            let title = &self.table.measures[measure];
            self.table.warnings.insert(format!(
                "{title} leaves out values that it cannot read, such as lists; for 15ms or 2KB, write duration(NAME) or bytes(NAME) for the name"
            ));
            return Ok(());
        }
        let result = outcome?;
        self.pending.pop();
        self.table.warnings.extend(result.warnings());
        self.table.partial |= !result.missing.is_empty();
        let series = match result.data {
            ResultData::Matrix(_, series) => series,
            ResultData::Vector(_, values) => {
                values.into_iter().map(|(labels, value)| Series { labels, points: vec![(0, value)] }).collect()
            }
            ResultData::Records(_)
            | ResultData::Scalar(..)
            | ResultData::Texts(_)
            | ResultData::Series(_)
            | ResultData::Overview(_) => {
                unreachable!("a measure is a vector")
            }
        };
        if self.ranks.is_none() {
            self.choose_groups(&series, self.measures[measure] == Measure::Count && self.having.is_none());
            if self.table.truncated && self.having.is_some() && self.having_in_ranking(measure).is_none() {
                let limit = self.limit;
                self.table.warnings.insert(format!(
                    "the condition was tested on only the first {limit} groups, so others may meet it too"
                ));
            }
            if self.intervals.is_some() {
                return Ok(());
            }
        }
        for Series { labels, points } in series {
            let Some(rank) = self.ranks.as_ref().and_then(|ranks| ranks.get(&labels).copied()) else { continue };
            if points.iter().any(|(_, value)| value.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64) {
                self.table.warnings.insert(format!("{} is rounded to about 16 digits", self.table.measures[measure]));
            }
            for (point, value) in points {
                self.row(point, rank, &labels)?.values[measure] = Some(value).filter(|value| value.is_finite());
            }
        }
        Ok(())
    }

    /// Returns the condition if the query that ranks the groups by `measure` can apply it, before the limit.
    fn having_in_ranking(&self, measure: usize) -> Option<Condition> {
        self.having.filter(|having| having.measure == measure && self.intervals.is_none())
    }

    /// Unless these are all groups, the further queries read only the records with their values.
    fn choose_groups(&mut self, ranked: &[Series], has_every_record: bool) {
        self.table.truncated = ranked.len() > self.limit;
        let ranks: BTreeMap<_, _> =
            ranked.iter().take(self.limit).map(|series| series.labels.clone()).zip(0..).collect();
        for name in self.table.by.iter().filter(|_| self.table.truncated || !has_every_record) {
            let values: BTreeSet<_> =
                ranks.keys().map(|labels| regex_syntax::escape(labels.get(name).unwrap_or(""))).collect();
            self.logs.stages.push(PipelineStage::Labels(filter(
                name,
                LabelMatchOp::Matches,
                Vec::from_iter(values).join("|"),
            )));
        }
        self.pending.retain(|_| !ranks.is_empty());
        self.ranks = Some(ranks);
    }

    fn row(&mut self, point: u32, rank: usize, labels: &Labels) -> Result<&mut StatsRow, QueryError> {
        let row = self.rows.entry((point, rank)).or_insert_with(|| {
            let group: Vec<_> = self.table.by.iter().map(|name| labels.get(name).unwrap_or("").to_owned()).collect();
            let values: Vec<_> = self.measures.iter().map(Measure::of_nothing).collect();
            self.bytes += ITEM_BYTES
                + size_of_val(&*values)
                + size_of_val(&*group)
                + group.iter().map(String::len).sum::<usize>();
            StatsRow {
                time: self.intervals.map(|all| to_rfc3339(all.at(point) - (all.step - 1)).to_string()),
                group,
                values,
            }
        });
        let expected = "fewer groups or a longer step, because the table is too large";
        if self.bytes > PAGE_BYTES_MAX { Err(QueryError::parameter("limit", self.limit, expected)) } else { Ok(row) }
    }

    /// Returns the names that no row has a value for.
    fn unread_names(&self) -> Vec<&str> {
        let by = self.table.by.iter().enumerate().filter(|(at, _)| {
            self.having.is_none() && !self.rows.is_empty() && self.rows.values().all(|row| row.group[*at].is_empty())
        });
        let count = self.measures.iter().position(|measure| *measure == Measure::Count);
        let may_have_records = self.rows.values().any(|row| count.is_none_or(|count| row.values[count] != Some(0.0)));
        let is_unread = |at: usize| {
            may_have_records && self.rows.values().all(|row| row.values[at] == self.measures[at].of_nothing())
        };
        let measured = self.measures.iter().enumerate().filter(|(at, _)| is_unread(*at));
        by.map(|(_, name)| name.as_str()).chain(measured.filter_map(|(_, measure)| measure.name())).collect()
    }

    pub fn finish(mut self) -> StatsTable {
        let warning =
            |name| format!("no row has a value for {name}; check its spelling, or extract it with `| regexp`");
        let warnings = Vec::from_iter(self.unread_names().into_iter().map(warning));
        self.table.warnings.extend(warnings);
        let mut rows = Vec::from_iter(self.rows);
        if let Some((at, ascending)) = self.order {
            rows.sort_by(|((point, _), one), ((other_point, _), other)| {
                let order = compare_values(&one.group[at], &other.group[at]);
                point.cmp(other_point).then(if ascending { order } else { order.reverse() })
            });
            let cut =
                format!("the order is among the {} groups with the highest {}", self.limit, self.table.measures[0]);
            self.table.warnings.extend(self.table.truncated.then_some(cut));
        }
        let rows = rows.into_iter().map(|(_, row)| row);
        let rows = rows.filter(|row| self.having.is_none_or(|having| having.holds(&row.values)));
        StatsTable { rows: rows.collect(), ..self.table }
    }
}
