//! Generates queries on wide records: filters on stored labels, at most one `| json` or `| logfmt`, more filters, and an aggregation.
//!
//! Each query is written for one record, its *target*. Names and values come mostly from the target's labels, and most filters are chosen
//! so that it passes. Most results are therefore not empty, however selective the filters are.

use millpond_core::query::ast::{
    AggregateOp, CompareOp, FilterOperand, LabelFilter, LabelGrouping, LabelMatchOp, LineFilter, LineFilterOp, LogExpr,
    LogQlExpr, MetricExpr, PipelineStage, RangeAggregationExpr, RangeOp, UnwrapClause, UnwrapConversion,
};

use super::super::super::pipeline::{ERROR, sanitize_label_name};
use super::super::super::{LabelMap, QueryTime, ReferenceRecord, apply_pipeline, texts};
use super::super::data::{END, SECOND, START};
use super::super::metrics::{COUNTED, GROUPED, UNWRAPPED, aggregate, is_exact};
use super::super::stages::matcher;
use super::super::{GeneratedQuery, pick_str, random_five_second_multiple};
use super::lines::LineFormat;
use super::{StreamDefinition, WideRecords, columns};
use crate::generator::SimRng;

/// How often a filter is generated again because it rejects the target.
const FILTER_RETRIES: usize = 4;

/// Generates a random query.
pub(in super::super) fn query(rng: &mut SimRng, data: &WideRecords) -> GeneratedQuery {
    let [target, other] = [(); 2].map(|()| {
        let batch = rng.pick(&data.batches);
        rng.pick(&batch.records)
    });
    let stream = data.streams.iter().find(|stream| stream.labels == target.labels).expect("every record has a stream");
    let logs = LogExpr { matchers: Vec::new(), stages: Vec::new() };
    let mut generator = WideQueryGenerator { rng, target, other, logs, labels: Default::default(), recent: Vec::new() };
    generator.add_pipeline(stream);
    if generator.rng.below(10) < 3 {
        let ask = generator.range_time();
        return GeneratedQuery { query: LogQlExpr::Logs(generator.logs), ask };
    }
    generator.metric_query()
}

struct WideQueryGenerator<'a> {
    rng: &'a mut SimRng,
    target: &'a ReferenceRecord,
    /// A second record, as a source of values that occur but differ from the target's.
    other: &'a ReferenceRecord,
    /// The log query so far.
    logs: LogExpr,
    /// The labels of the target and of the other record at the end of `logs`, ignoring its filters.
    labels: [LabelMap; 2],
    /// The target's fields or, once there is a parser, its parsed labels.
    recent: Vec<String>,
}

impl WideQueryGenerator<'_> {
    fn add_pipeline(&mut self, stream: &StreamDefinition) {
        let parses = self.rng.one_in(if stream.format == LineFormat::Plain { 10 } else { 2 });
        let label = |name: &str| matcher(name, LabelMatchOp::Equal, &stream.labels[name]);
        self.logs.matchers.push(match self.rng.below(8) {
            0 => label("app"),
            1..=5 if parses => label("format"),
            _ => matcher("format", LabelMatchOp::NotEqual, ""),
        });
        if self.rng.one_in(8) {
            let from = self.rng.below(self.target.line.chars().count() as u64 + 1) as usize;
            let text = self.target.line.chars().skip(from).take(self.rng.between(1, 14) as usize).collect();
            let filter = LineFilter { op: LineFilterOp::Contains, alternatives: vec![FilterOperand::Text(text)] };
            self.logs.stages.push(PipelineStage::Filter(filter));
        }
        self.labels[0] = self.target.labels.clone();
        self.update_labels(Vec::new());
        self.add_filters(if parses { &[0, 0, 0, 1] } else { &[0, 1, 1, 1, 2] });
        if parses {
            let parser = self.parser(stream);
            self.update_labels(vec![parser.clone()]);
            self.logs.stages.push(parser);
            self.add_filters(&[0, 0, 1, 1, 2]);
        }
    }

    /// Sets `labels` to the result of `stages`, and `recent` to the names that this adds.
    fn update_labels(&mut self, stages: Vec<PipelineStage>) {
        let logs = LogExpr { matchers: Vec::new(), stages };
        let labels = [self.target, self.other].map(|record| {
            let (mut labels, _) = apply_pipeline(record, &logs).expect("a parser drops no record");
            // Unwrapping it would remove it, and leave `__error_details__`, which the reference evaluator does not produce.
            labels.remove(ERROR);
            labels
        });
        self.recent = labels[0].keys().filter(|name| !self.labels[0].contains_key(*name)).cloned().collect();
        self.labels = labels;
    }

    fn parser(&mut self, stream: &StreamDefinition) -> PipelineStage {
        let rng = &mut *self.rng;
        let is_other_format = rng.one_in(16);
        let count = if is_other_format || !rng.one_in(3) { 0 } else { rng.between(1, 4) };
        let fields = (0..count).map(|_| rng.pick(&stream.shapes).extraction(rng)).collect();
        if (stream.format == LineFormat::Json) != is_other_format {
            PipelineStage::Json(fields)
        } else {
            PipelineStage::Logfmt { strict: rng.one_in(4), keep_empty: rng.one_in(4), fields }
        }
    }

    /// Adds one of `counts` label filters.
    fn add_filters(&mut self, counts: &[usize]) {
        for _ in 0..*self.rng.pick(counts) {
            let filter = self.filter();
            self.logs.stages.push(PipelineStage::Labels(filter));
        }
    }

    /// Generates a label filter that the target usually passes.
    fn filter(&mut self) -> LabelFilter {
        let mut filter = self.any_filter();
        for _ in 0..if self.rng.one_in(8) { 0 } else { FILTER_RETRIES } {
            let mut logs = self.logs.clone();
            logs.stages.push(PipelineStage::Labels(filter.clone()));
            if apply_pipeline(self.target, &logs).is_some() {
                break;
            }
            filter = self.any_filter();
        }
        filter
    }

    fn any_filter(&mut self) -> LabelFilter {
        let mut filter = self.predicate();
        for _ in 0..*self.rng.pick(&[0, 0, 0, 1, 1, 2]) {
            let (next, rest) = (Box::new(self.predicate()), Box::new(filter));
            filter = match self.rng.below(5) {
                0 | 1 => LabelFilter::And(rest, next),
                2 => LabelFilter::Or(next, rest),
                _ => LabelFilter::Or(rest, next),
            };
        }
        filter
    }

    fn predicate(&mut self) -> LabelFilter {
        let name = self.name();
        let value = self.value(&name);
        let (op, value) = match self.rng.below(20) {
            0..=6 => (LabelMatchOp::Equal, value),
            7 => (LabelMatchOp::NotEqual, value),
            8 | 9 => (LabelMatchOp::Matches, format!("{}|{}", escaped(&self.value(&name)), escaped(&value))),
            10 | 11 => (*self.rng.pick(&[LabelMatchOp::Matches, LabelMatchOp::NotMatches]), self.regex(&value)),
            12 => {
                let op = *self.rng.pick(&[LabelMatchOp::Equal, LabelMatchOp::NotEqual]);
                return LabelFilter::Text(matcher(ERROR, op, pick_str(self.rng, &["", "", "JSONParserErr", "boom"])));
            }
            _ => return self.comparison(name, &value),
        };
        LabelFilter::Text(matcher(&name, op, &value))
    }

    fn regex(&mut self, value: &str) -> String {
        match self.rng.below(4) {
            0 => format!("(?i){}", escaped(&value.to_uppercase())),
            1 => format!("{}.*", escaped(&value[..value.floor_char_boundary(value.len() / 2)])),
            2 => escaped(value),
            _ => pick_str(self.rng, &[".+", ".*", "", r"\d+", r".*\.\d*0", r"-.*", "[a-f0-9]+"]).to_owned(),
        }
    }

    /// Generates a typed comparison, usually with `value` if that has one of the types.
    fn comparison(&mut self, name: String, value: &str) -> LabelFilter {
        let op = *self.rng.pick(&CompareOp::ALL);
        if !texts::addresses(value).is_empty() {
            let range = pick_str(self.rng, &["10.0.0.0/8", "10.0.2.0/23", "192.168.4.1-192.168.4.9", "2001:db8::/32"]);
            return LabelFilter::Ip { name, negative: self.rng.one_in(3), range: range.to_owned() };
        }
        match self.conversion(value) {
            UnwrapConversion::Number => {
                let number = texts::number(value).filter(|number| number.abs() < 1e21 && !self.rng.one_in(4));
                let value = number.unwrap_or(*self.rng.pick(&[0.0, 1.5, 2.0, -3.0, 0.055, 250.5, 1e19]));
                LabelFilter::Number { name, op, value }
            }
            UnwrapConversion::Duration | UnwrapConversion::DurationSeconds => {
                LabelFilter::Duration { name, op, value: texts::duration(value).unwrap_or(SECOND) }
            }
            UnwrapConversion::Bytes => {
                let value = texts::bytes(value).filter(|bytes| *bytes < 1 << 40).unwrap_or(512);
                LabelFilter::Bytes { name, op, value }
            }
        }
    }

    /// Returns the conversion that suits a value, or occasionally any.
    fn conversion(&mut self, value: &str) -> UnwrapConversion {
        use UnwrapConversion::{Bytes, Duration, DurationSeconds, Number};
        let any = *self.rng.pick(&[Number, Number, Duration, DurationSeconds, Bytes, Bytes]);
        suitable_conversion(value).filter(|_| !self.rng.one_in(10)).unwrap_or(any)
    }

    /// Returns a label name, usually one that the target has.
    fn name(&mut self) -> String {
        match self.rng.below(12) {
            0 => pick_str(self.rng, &["app", "region", "replica"]).to_owned(),
            1 => {
                let name = columns::name(self.rng);
                let suffix = if name == ERROR || self.rng.one_in(4) { "_extracted" } else { "" };
                format!("{}{suffix}", sanitize_label_name(name))
            }
            2..=8 if !self.recent.is_empty() => self.rng.pick(&self.recent).clone(),
            _ => (*self.rng.pick(&self.labels[0].keys().collect::<Vec<_>>())).clone(),
        }
    }

    /// Returns a value to compare a label with: one that occurs, or one that differs from it only slightly.
    fn value(&mut self, name: &str) -> String {
        let [target, other] = self.labels.each_ref().map(|labels| labels.get(name).map_or("", String::as_str));
        match self.rng.below(20) {
            0..=2 => other.to_owned(),
            3 => target.to_uppercase(),
            4 => target.to_lowercase(),
            5 => String::new(),
            6 => format!("0{target}"),
            7 => format!("{target}{}", pick_str(self.rng, &["0", ".0", "x"])),
            8 => target.trim_end_matches(['0', '.']).to_owned(),
            _ => target.to_owned(),
        }
    }

    fn metric_query(mut self) -> GeneratedQuery {
        // Records with an error are usually dropped. Otherwise they fail the query, unless they have all of its grouping labels.
        let errors = match self.rng.below(16) {
            0 => Some(LabelMatchOp::NotEqual),
            1..=5 => None,
            _ => Some(LabelMatchOp::Equal),
        };
        let mut range = self.range(errors.map(|op| LabelFilter::Text(matcher(ERROR, op, ""))));
        let grouping = self.grouping(&range, errors == Some(LabelMatchOp::NotEqual));
        let ask = self.metric_time(&mut range);
        let above = match (range.op, self.rng.below(10)) {
            (_, 0) => *self.rng.pick(&[AggregateOp::Count, AggregateOp::Avg, AggregateOp::Min, AggregateOp::Max]),
            (RangeOp::MinOverTime, _) => AggregateOp::Min,
            (RangeOp::MaxOverTime, _) => AggregateOp::Max,
            (_, _) => AggregateOp::Sum,
        };
        let takes_grouping = UNWRAPPED[GROUPED..].contains(&range.op);
        let expr = match grouping {
            Some(grouping) if !takes_grouping || self.rng.one_in(5) => {
                aggregate(above, grouping, MetricExpr::Range(range))
            }
            grouping => MetricExpr::Range(RangeAggregationExpr { grouping, ..range }),
        };
        let all = LabelGrouping::By(Vec::new());
        let expr = match self.rng.below(12) {
            0 => aggregate(AggregateOp::Count, all, expr),
            1 if is_exact(&expr) => {
                let op = *self.rng.pick(&[AggregateOp::Topk, AggregateOp::Bottomk]);
                MetricExpr::Aggregate { op, parameter: Some(3), grouping: all, inner: Box::new(expr) }
            }
            _ => expr,
        };
        GeneratedQuery { query: LogQlExpr::Metric(expr), ask }
    }

    /// Generates a range aggregation of the log query. `errors` is a filter on `__error__`.
    fn range(&mut self, errors: Option<LabelFilter>) -> RangeAggregationExpr {
        let window = *self.rng.pick(&[30, 60, 60, 61, 128, 300]) * SECOND;
        if self.rng.below(5) < 2 {
            let op = if self.rng.one_in(2) { RangeOp::CountOverTime } else { *self.rng.pick(&COUNTED) };
            self.logs.stages.extend(errors.map(PipelineStage::Labels));
            return RangeAggregationExpr::new(op, self.logs.clone(), window);
        }
        let mut label = self.name();
        let value = |labels: &[LabelMap; 2], name: &str| labels[0].get(name).cloned().unwrap_or_default();
        for _ in 0..if self.rng.one_in(16) { 0 } else { 12 } {
            if suitable_conversion(&value(&self.labels, &label)).is_none() {
                label = self.name();
            }
        }
        let convert = self.conversion(&value(&self.labels, &label));
        let mut filters: Vec<LabelFilter> = self.rng.one_in(5).then(|| self.filter()).into_iter().collect();
        if self.rng.one_in(10) {
            self.logs.stages.extend(errors.map(PipelineStage::Labels));
        } else {
            filters.extend(errors);
        }
        let op = if self.rng.one_in(4) { RangeOp::SumOverTime } else { *self.rng.pick(&UNWRAPPED) };
        let parameter = (op == RangeOp::QuantileOverTime).then(|| *self.rng.pick(&[0.0, 0.5, 0.9, 0.99, 1.0]));
        let unwrap = Some(UnwrapClause { label, convert, filters });
        RangeAggregationExpr { parameter, unwrap, ..RangeAggregationExpr::new(op, self.logs.clone(), window) }
    }

    fn grouping(&mut self, range: &RangeAggregationExpr, by_error: bool) -> Option<LabelGrouping> {
        let (by, mut names): (bool, Vec<String>) = match self.rng.below(12) {
            0 if !by_error => return None,
            1 if !by_error => (false, self.labels[0].keys().filter(|_| !self.rng.one_in(4)).cloned().collect()),
            _ => (true, (0..*self.rng.pick(&[0, 0, 1, 1, 1, 2, 2, 3])).map(|_| self.name()).collect()),
        };
        if by_error || self.rng.one_in(16) {
            names.push(ERROR.to_owned());
        }
        names.extend(range.unwrap.as_ref().filter(|_| self.rng.one_in(8)).map(|unwrap| unwrap.label.clone()));
        names.sort();
        names.dedup();
        Some(if by { LabelGrouping::By(names) } else { LabelGrouping::Without(names) })
    }

    /// Returns the time parameters of a metric query, and adjusts its window so that the target is usually in one.
    fn metric_time(&mut self, range: &mut RangeAggregationExpr) -> QueryTime {
        range.offset = *self.rng.pick(&[0, 0, 0, 0, 0, 0, 5, -30]) * SECOND;
        match self.rng.below(5) {
            0 => {
                range.window = 2 * (END - START);
                QueryTime::Instant(END + 60 * SECOND)
            }
            1 => {
                let age = random_five_second_multiple(self.rng, range.window);
                QueryTime::Instant(self.target.timestamp + range.offset + age)
            }
            _ => self.range_time(),
        }
    }

    /// Returns a time range that contains the target, and often whole blocks.
    fn range_time(&mut self) -> QueryTime {
        let [before, after] = [(); 2].map(|()| random_five_second_multiple(self.rng, (END - START) / 3));
        let (start, end) = if self.rng.one_in(3) {
            (START - SECOND, END + SECOND)
        } else {
            (self.target.timestamp - before, self.target.timestamp + after + 5 * SECOND)
        };
        let step = *self.rng.pick(&[60, 60, 61, 120]) * SECOND;
        let limit = *self.rng.pick(&[1, 3, 10, 100, 1_000]);
        QueryTime::Range { start, end, step, limit, forward: self.rng.one_in(2) }
    }
}

/// Returns a conversion that accepts the value, if there is one.
fn suitable_conversion(value: &str) -> Option<UnwrapConversion> {
    let number = texts::number(value).map(|_| UnwrapConversion::Number);
    let duration = || texts::duration(value).map(|_| UnwrapConversion::Duration);
    number.or_else(duration).or_else(|| texts::bytes(value).map(|_| UnwrapConversion::Bytes))
}

/// Returns a regular expression that matches the text. Unlike `regex::escape`, it leaves `-` as it is, as people do. The engine treats
/// alternatives without any escape as a list of values.
fn escaped(text: &str) -> String {
    let escape = |character: char| r"\.+*?()|[]{}^$".contains(character).then_some('\\').into_iter().chain([character]);
    text.chars().flat_map(escape).collect()
}
