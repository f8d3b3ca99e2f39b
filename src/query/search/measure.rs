//! The measures of a statistics table, such as `p95(took)`, and their metric expressions.

use millpond_base::label::{SERVICE_LABEL, field_name};
use millpond_base::level::LEVEL_FIELD;

use crate::ast::{
    AggregateOp, CompareOp, LabelFilter, LabelGrouping, LabelMatchOp, LogExpr, Matcher, MetricExpr, PipelineStage,
    RangeAggregationExpr, RangeOp, UnwrapClause, UnwrapConversion,
};
use crate::error::QueryError;
use crate::pipeline::ERROR;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Measure {
    Count,
    Distinct(String),
    Numbers { op: RangeOp, quantile: Option<f64>, unwrap: UnwrapClause },
}

/// Splits `function(argument)`.
fn call(text: &str) -> Option<(&str, &str)> {
    text.strip_suffix(')')?.split_once('(').map(|(function, argument)| (function.trim(), argument.trim()))
}

fn name(text: &str) -> Option<String> {
    (!text.is_empty() && !text.contains(['(', ')'])).then(|| unaliased(&field_name(text)))
}

/// Gives `service` and `level` the meaning that they have in a search.
pub(super) fn unaliased(name: &str) -> String {
    match name {
        "service" => SERVICE_LABEL,
        "level" => LEVEL_FIELD,
        _ => name,
    }
    .to_owned()
}

pub(super) fn filter(name: &str, op: LabelMatchOp, value: String) -> LabelFilter {
    LabelFilter::Text(Matcher { name: name.to_owned(), op, value })
}

pub(super) fn aggregate(op: AggregateOp, parameter: Option<u32>, by: &[String], inner: MetricExpr) -> MetricExpr {
    MetricExpr::Aggregate { op, parameter, grouping: LabelGrouping::By(by.to_vec()), inner: Box::new(inner) }
}

impl Measure {
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Count => None,
            Self::Distinct(name) => Some(name),
            Self::Numbers { unwrap, .. } => Some(&unwrap.label),
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, QueryError> {
        let expected = "count, or distinct, sum, avg, min, max or a percentile of a name, such as p95(took_ms) or max(duration(took))";
        let parsed = if text == "count" { Some(Self::Count) } else { Self::parse_call(text) };
        parsed.ok_or_else(|| QueryError::parameter("measure", text, expected))
    }

    fn parse_call(text: &str) -> Option<Self> {
        let (function, argument) = call(text)?;
        let (op, quantile) = match function {
            "distinct" => return name(argument).map(Self::Distinct),
            "sum" => (RangeOp::SumOverTime, None),
            "avg" => (RangeOp::AvgOverTime, None),
            "min" => (RangeOp::MinOverTime, None),
            "max" => (RangeOp::MaxOverTime, None),
            _ => {
                let percent: f64 = function.strip_prefix('p')?.parse().ok().filter(|it| (0.0..=100.0).contains(it))?;
                (RangeOp::QuantileOverTime, Some(percent / 100.0))
            }
        };
        let (convert, label) = match call(argument) {
            Some(("duration", label)) => (UnwrapConversion::Duration, label),
            Some(("bytes", label)) => (UnwrapConversion::Bytes, label),
            Some(_) | None => (UnwrapConversion::Number, argument),
        };
        // NaN and the infinities count as missing. Values with an error pass these filters.
        let label = name(label)?;
        let finite = [(CompareOp::GreaterEqual, f64::MIN), (CompareOp::LessEqual, f64::MAX)];
        let filters = finite.map(|(op, value)| LabelFilter::Number { name: label.clone(), op, value });
        let filters = if convert == UnwrapConversion::Number { filters.into() } else { Vec::new() };
        Some(Self::Numbers { op, quantile, unwrap: UnwrapClause { label, convert, filters } })
    }

    /// Returns the value for a group without samples.
    pub(super) fn of_nothing(&self) -> Option<f64> {
        matches!(self, Self::Count | Self::Distinct(_)).then_some(0.0)
    }

    /// Leaves out the records whose value is no number from now on. Returns false if that changes nothing.
    pub(super) fn skip_errors(&mut self) -> bool {
        let Self::Numbers { unwrap, .. } = self else { return false };
        let no_error = filter(ERROR, LabelMatchOp::Equal, String::new());
        let is_new = !unwrap.filters.contains(&no_error);
        unwrap.filters.extend(is_new.then_some(no_error));
        is_new
    }

    pub(super) fn expr(&self, mut logs: LogExpr, by: &[String], window: i64) -> MetricExpr {
        let sum = |by: &[String], range| aggregate(AggregateOp::Sum, None, by, MetricExpr::Range(range));
        let count = |logs| RangeAggregationExpr::new(RangeOp::CountOverTime, logs, window);
        match self {
            Self::Count => sum(by, count(logs)),
            Self::Distinct(name) => {
                logs.stages.push(PipelineStage::Labels(filter(name, LabelMatchOp::NotEqual, String::new())));
                aggregate(AggregateOp::Count, None, by, sum(&[by, std::slice::from_ref(name)].concat(), count(logs)))
            }
            Self::Numbers { op, quantile, unwrap } => MetricExpr::Range(RangeAggregationExpr {
                unwrap: Some(unwrap.clone()),
                parameter: *quantile,
                grouping: Some(LabelGrouping::By(by.to_vec())),
                ..RangeAggregationExpr::new(*op, logs, window)
            }),
        }
    }
}
