//! Generates metric queries. Rankings (`topk`, `bottomk`) and comparisons are only applied to values without floating-point rounding error.

use millpond_core::query::ast::{
    AggregateOp, BinaryOp, CompareOp, LabelFilter, LabelGrouping, LabelMatchOp, MatchCardinality, MetricExpr,
    PipelineStage, RangeAggregationExpr, RangeOp, UnwrapClause, UnwrapConversion, VectorMatching,
};

use super::data::SECOND;
use super::stages::{self, TargetLineFormat, filter, matcher};
use crate::generator::SimRng;

/// Range aggregations over unwrapped values. Those from index `GROUPED` on support grouping.
pub(super) const UNWRAPPED: [RangeOp; 12] = [
    RangeOp::Rate,
    RangeOp::RateCounter,
    RangeOp::SumOverTime,
    RangeOp::AbsentOverTime,
    RangeOp::AvgOverTime,
    RangeOp::MinOverTime,
    RangeOp::MaxOverTime,
    RangeOp::FirstOverTime,
    RangeOp::LastOverTime,
    RangeOp::StddevOverTime,
    RangeOp::StdvarOverTime,
    RangeOp::QuantileOverTime,
];
pub(super) const GROUPED: usize = 4;
pub(super) const COUNTED: [RangeOp; 5] =
    [RangeOp::CountOverTime, RangeOp::Rate, RangeOp::BytesOverTime, RangeOp::BytesRate, RangeOp::AbsentOverTime];

/// Generates a metric expression, and returns whether to run it as an instant query.
pub(super) fn expr(rng: &mut SimRng) -> (MetricExpr, bool) {
    let instant = rng.one_in(3);
    let expr = match rng.below(21) {
        0..=3 => MetricExpr::Range(range(rng)),
        4..=7 => vector_aggregation(rng),
        8..=10 => return ranked(rng, instant),
        11..=14 => scalar_binary(rng),
        15..=18 => vector_binary(rng),
        19 => replaced(rng),
        _ => constant(rng),
    };
    (expr, instant)
}

/// Returns the names sorted, as in a parsed query.
fn names(names: &[&str]) -> Vec<String> {
    let mut names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    names.sort();
    names
}

fn grouping(rng: &mut SimRng) -> LabelGrouping {
    match rng.below(6) {
        0 => LabelGrouping::By(Vec::new()),
        1 => LabelGrouping::By(names(&["app"])),
        2 => LabelGrouping::By(names(&["method", "app"])),
        3 => LabelGrouping::By(names(&["status"])),
        4 => LabelGrouping::Without(names(&["msg", "user", "n", "took", "size", "ip", "path", "request_path"])),
        _ => LabelGrouping::Without(names(&["format", "level"])),
    }
}

fn range(rng: &mut SimRng) -> RangeAggregationExpr {
    let kind = TargetLineFormat::random(rng);
    if rng.one_in(3) { counted(rng, kind) } else { unwrapped(rng, kind) }
}

fn timed(rng: &mut SimRng, op: RangeOp, logs: millpond_core::query::ast::LogExpr) -> RangeAggregationExpr {
    let window = *rng.pick(&[10, 60, 61, 128, 300, 600]) * SECOND;
    let offset = *rng.pick(&[0, 0, 0, 0, 0, 5, 60, -30]) * SECOND;
    RangeAggregationExpr { offset, ..RangeAggregationExpr::new(op, logs, window) }
}

fn without_errors(rng: &mut SimRng) -> PipelineStage {
    if rng.one_in(5) {
        let name = |name: &str| millpond_core::query::ast::DropKeepSelector::Name(name.to_owned());
        return PipelineStage::Drop(vec![name("__error__"), name("__error_details__")]);
    }
    PipelineStage::Labels(LabelFilter::Text(matcher("__error__", LabelMatchOp::Equal, "")))
}

fn counted(rng: &mut SimRng, kind: TargetLineFormat) -> RangeAggregationExpr {
    let op = *rng.pick(&COUNTED);
    let mut logs = stages::parsed(rng, kind);
    if rng.one_in(3) {
        logs.stages.retain(|stage| matches!(stage, PipelineStage::Filter(_)));
    }
    if op == RangeOp::AbsentOverTime && rng.one_in(2) {
        logs.matchers =
            vec![matcher("format", LabelMatchOp::Equal, "none"), matcher("app", LabelMatchOp::Equal, "api")];
    }
    if !rng.one_in(12) {
        logs.stages.push(without_errors(rng));
    }
    timed(rng, op, logs)
}

fn unwrapped(rng: &mut SimRng, kind: TargetLineFormat) -> RangeAggregationExpr {
    let at = rng.below(UNWRAPPED.len() as u64) as usize;
    let (label, convert) = *rng.pick(&[
        ("n", UnwrapConversion::Number),
        ("n", UnwrapConversion::Number),
        ("status", UnwrapConversion::Number),
        ("took", UnwrapConversion::Duration),
        ("took", UnwrapConversion::DurationSeconds),
        ("size", UnwrapConversion::Bytes),
    ]);
    let mut logs = stages::parsed(rng, kind);
    // Often add a `keep` stage, because otherwise high-cardinality labels put each record in its own series.
    if rng.one_in(2) {
        let name = |name: &str| millpond_core::query::ast::DropKeepSelector::Name(name.to_owned());
        logs.stages.push(PipelineStage::Keep([label, "app", "method"].map(name).to_vec()));
    }
    let mut filters = Vec::new();
    if !rng.one_in(12) {
        filters.push(LabelFilter::Text(matcher("__error__", LabelMatchOp::Equal, "")));
    }
    if rng.one_in(8) {
        filters.push(filter(rng, 1));
    }
    let mut range = timed(rng, UNWRAPPED[at], logs);
    range.unwrap = Some(UnwrapClause { label: label.to_owned(), convert, filters });
    range.grouping = (at >= GROUPED && rng.one_in(2)).then(|| grouping(rng));
    if UNWRAPPED[at] == RangeOp::QuantileOverTime {
        range.parameter = Some(*rng.pick(&[0.0, 0.25, 0.5, 0.9, 0.99, 1.0]));
    }
    range
}

/// Returns true if the expression's values are exact regardless of the order of evaluation.
pub(crate) fn is_exact(expr: &MetricExpr) -> bool {
    match expr {
        MetricExpr::Number(_) | MetricExpr::Vector(_) => true,
        MetricExpr::Range(range) => matches!(
            range.op,
            RangeOp::CountOverTime
                | RangeOp::BytesOverTime
                | RangeOp::SumOverTime
                | RangeOp::MinOverTime
                | RangeOp::MaxOverTime
                | RangeOp::FirstOverTime
                | RangeOp::LastOverTime
                | RangeOp::AbsentOverTime
        ),
        MetricExpr::Aggregate { op, inner, .. } => {
            !matches!(op, AggregateOp::Avg | AggregateOp::Stddev | AggregateOp::Stdvar) && is_exact(inner)
        }
        MetricExpr::Binary { op, left, right, .. } => {
            !matches!(op, BinaryOp::Divide | BinaryOp::Modulo | BinaryOp::Power) && is_exact(left) && is_exact(right)
        }
        MetricExpr::LabelReplace { inner, .. } => is_exact(inner),
    }
}

fn exact_range(rng: &mut SimRng) -> MetricExpr {
    loop {
        let range = MetricExpr::Range(range(rng));
        if is_exact(&range) {
            return range;
        }
    }
}

pub(super) fn aggregate(op: AggregateOp, grouping: LabelGrouping, inner: MetricExpr) -> MetricExpr {
    MetricExpr::Aggregate { op, parameter: None, grouping, inner: Box::new(inner) }
}

fn vector_aggregation(rng: &mut SimRng) -> MetricExpr {
    let op = *rng.pick(&[
        AggregateOp::Sum,
        AggregateOp::Count,
        AggregateOp::Min,
        AggregateOp::Max,
        AggregateOp::Avg,
        AggregateOp::Stddev,
        AggregateOp::Stdvar,
    ]);
    let inner = if rng.one_in(6) { vector_aggregation(rng) } else { MetricExpr::Range(range(rng)) };
    let grouping = grouping(rng);
    aggregate(op, grouping, inner)
}

/// Generates a ranking or sort. It is the outermost expression, or inside a `max`, which does not depend on how ties are broken.
fn ranked(rng: &mut SimRng, instant: bool) -> (MetricExpr, bool) {
    let op = *rng.pick(&[
        AggregateOp::Topk,
        AggregateOp::Bottomk,
        AggregateOp::ApproxTopk,
        AggregateOp::Sort,
        AggregateOp::SortDesc,
    ]);
    let instant = instant || op == AggregateOp::ApproxTopk || rng.one_in(2);
    let inner = exact_range(rng);
    let inner = if rng.one_in(3) { aggregate(AggregateOp::Sum, grouping(rng), inner) } else { inner };
    let parameter = op.takes_parameter().then(|| rng.between(1, 4) as u32);
    let sorts = matches!(op, AggregateOp::Sort | AggregateOp::SortDesc | AggregateOp::ApproxTopk);
    let grouping = if sorts || rng.one_in(2) { LabelGrouping::By(Vec::new()) } else { grouping(rng) };
    let expr = MetricExpr::Aggregate { op, parameter, grouping, inner: Box::new(inner) };
    let above = if rng.one_in(5) { aggregate(AggregateOp::Max, LabelGrouping::By(Vec::new()), expr) } else { expr };
    (above, instant)
}

fn binary(rng: &mut SimRng, op: BinaryOp, left: MetricExpr, right: MetricExpr) -> MetricExpr {
    MetricExpr::Binary {
        op,
        bool_modifier: matches!(op, BinaryOp::Compare(_)) && rng.one_in(3),
        matching: VectorMatching::Ignoring(Vec::new()),
        cardinality: MatchCardinality::OneToOne,
        left: Box::new(left),
        right: Box::new(right),
    }
}

/// Generates a binary operation between a scalar and a vector. Comparisons only use values without floating-point rounding error.
fn scalar_binary(rng: &mut SimRng) -> MetricExpr {
    let op = *rng.pick(&BinaryOp::ALL[..12]);
    let compares = matches!(op, BinaryOp::Compare(_));
    let inner = if compares || op == BinaryOp::Modulo { exact_range(rng) } else { MetricExpr::Range(range(rng)) };
    let inner = if rng.one_in(3) { aggregate(AggregateOp::Sum, grouping(rng), inner) } else { inner };
    let number = MetricExpr::Number(*rng.pick(&[2.0, 1.0, 3.0, 0.5, -1.0, 10.0, 200.0]));
    let (left, right) = if rng.one_in(3) { (number, inner) } else { (inner, number) };
    binary(rng, op, left, right)
}

/// Generates a binary operation between two vectors.
fn vector_binary(rng: &mut SimRng) -> MetricExpr {
    let sets = [BinaryOp::And, BinaryOp::Or, BinaryOp::Unless];
    let op = if rng.below(5) < 2 { *rng.pick(&sets) } else { *rng.pick(&BinaryOp::ALL[..12]) };
    let exact = matches!(op, BinaryOp::Compare(_) | BinaryOp::Modulo);
    let kind = TargetLineFormat::random(rng);
    let side = |rng: &mut SimRng, by: &[&str]| {
        let inner = loop {
            let range = if rng.one_in(2) { counted(rng, kind) } else { unwrapped(rng, kind) };
            let range = MetricExpr::Range(RangeAggregationExpr { grouping: None, ..range });
            if !exact || is_exact(&range) {
                break range;
            }
        };
        let op = *rng.pick(&[AggregateOp::Sum, AggregateOp::Max, AggregateOp::Count]);
        aggregate(op, LabelGrouping::By(names(by)), inner)
    };
    if rng.one_in(8) {
        let (left, vector) = (side(rng, &[]), MetricExpr::Vector(3.0));
        return binary(rng, op, left, vector);
    }
    let many = !op.is_set() && rng.one_in(2);
    let few: &[&str] = if rng.one_in(2) { &["app"] } else { &["method"] };
    let more: &[&str] = &["app", "method"];
    let rest = if few == ["app"] { "method" } else { "app" };
    // Sometimes generate an invalid many-to-one match, which must fail in both evaluators.
    let wrong = rng.one_in(10);
    let left_many = rng.one_in(2);
    let (left_by, right_by): (&[&str], &[&str]) = match (many || wrong || op.is_set(), left_many) {
        (false, _) => (few, few),
        (true, true) => (more, few),
        (true, false) => (few, more),
    };
    // Give the "one" side an extra label for `group_left` or `group_right` to copy.
    let takes = many && rng.one_in(2);
    let with_format = [few[0], "format"];
    let (left_by, right_by): (&[&str], &[&str]) = match (takes, left_many) {
        (false, _) => (left_by, right_by),
        (true, true) => (left_by, &with_format),
        (true, false) => (&with_format, right_by),
    };
    let (left, right) = (side(rng, left_by), side(rng, right_by));
    let mut expr = binary(rng, op, left, right);
    let MetricExpr::Binary { matching, cardinality, .. } = &mut expr else { return expr };
    *matching = match (many || wrong || op.is_set(), rng.below(2)) {
        _ if takes => VectorMatching::On(names(few)),
        (_, 0) => VectorMatching::On(names(few)),
        (true, _) => VectorMatching::Ignoring(names(&[rest])),
        (false, _) => VectorMatching::Ignoring(names(&["none"])),
    };
    if many {
        let taken = if takes { names(&["format"]) } else { Vec::new() };
        *cardinality = if left_many { MatchCardinality::ManyToOne(taken) } else { MatchCardinality::OneToMany(taken) };
    }
    expr
}

fn replaced(rng: &mut SimRng) -> MetricExpr {
    let inner = if rng.one_in(2) { MetricExpr::Range(range(rng)) } else { vector_aggregation(rng) };
    let (to, replacement, from, regex) = *rng.pick(&[
        ("made", "$1", "method", "(.)(.*)"),
        ("made", "${2}-$1", "app", "(a|w)(.+)"),
        ("made", "static", "missing", ""),
        ("made", "$word", "method", "(?P<word>P.*)"),
        ("app", "$1$1", "app", "(.*)"),
        ("none", "", "app", ".*"),
    ]);
    let [to, replacement, from, regex] = [to, replacement, from, regex].map(str::to_owned);
    MetricExpr::LabelReplace { inner: Box::new(inner), to, replacement, from, regex }
}

/// Generates an expression that reads no records.
fn constant(rng: &mut SimRng) -> MetricExpr {
    let number = |rng: &mut SimRng| MetricExpr::Number(*rng.pick(&[1.0, 2.0, -3.0, 0.5]));
    let (left, right) = (number(rng), number(rng));
    match rng.below(4) {
        0 => MetricExpr::Vector(1.5),
        1 => binary(rng, BinaryOp::Or, MetricExpr::Vector(0.0), MetricExpr::Vector(1.0)),
        2 => {
            let op = *rng.pick(&BinaryOp::ALL[..6]);
            MetricExpr::binary(op, left, right)
        }
        // `bool` makes no difference between two scalars.
        _ => MetricExpr::binary(BinaryOp::Compare(*rng.pick(&CompareOp::ALL)), left, right),
    }
}
