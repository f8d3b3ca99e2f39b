//! Label filters, which compare a label as a string, number, duration, size or IP address.
//!
//! If a value cannot be converted, the record passes and `__error__` is set, unless it is already set. In non-string comparisons, a record
//! whose label is missing or empty does not pass.

use super::fields::{ERROR, ERROR_DETAILS, PipelineErrorKind, RecordLabels};
use crate::ast::{CompareOp, LabelFilter, LabelMatchOp};
use crate::error::QueryError;
use crate::filters::{CompiledLabelMatcher, invalid_argument};
use crate::ip::IpRange;
use crate::quantity;

/// A compiled label filter.
pub(super) enum CompiledLabelFilter {
    /// `=~""`, which matches every record. Dashboards produce it from an empty text box.
    Anything,
    Text {
        name: String,
        pattern: CompiledLabelMatcher,
    },
    Number {
        name: String,
        op: CompareOp,
        value: f64,
    },
    Duration {
        name: String,
        op: CompareOp,
        value: i64,
    },
    Bytes {
        name: String,
        op: CompareOp,
        value: u64,
    },
    Ip {
        name: String,
        negative: bool,
        range: IpRange,
    },
    And(Box<Self>, Box<Self>),
    Or(Box<Self>, Box<Self>),
}

impl CompiledLabelFilter {
    /// Compiles a label filter. Returns a parse error if a regex or IP range is invalid.
    pub(super) fn new(filter: &LabelFilter) -> Result<Self, QueryError> {
        let both = |left: &LabelFilter, right: &LabelFilter| {
            Ok::<_, QueryError>((Box::new(Self::new(left)?), Box::new(Self::new(right)?)))
        };
        Ok(match filter {
            LabelFilter::Text(matcher) if matcher.op == LabelMatchOp::Matches && matcher.value.is_empty() => {
                Self::Anything
            }
            LabelFilter::Text(matcher) => {
                Self::Text { name: matcher.name.clone(), pattern: CompiledLabelMatcher::new(matcher)? }
            }
            LabelFilter::Number { name, op, value } => Self::Number { name: name.clone(), op: *op, value: *value },
            LabelFilter::Duration { name, op, value } => Self::Duration { name: name.clone(), op: *op, value: *value },
            LabelFilter::Bytes { name, op, value } => Self::Bytes { name: name.clone(), op: *op, value: *value },
            LabelFilter::Ip { name, negative, range } => {
                let ip = IpRange::new(range).map_err(|why| invalid_argument("ip", range, why))?;
                Self::Ip { name: name.clone(), negative: *negative, range: ip }
            }
            LabelFilter::And(left, right) => both(left, right).map(|(left, right)| Self::And(left, right))?,
            LabelFilter::Or(left, right) => both(left, right).map(|(left, right)| Self::Or(left, right))?,
        })
    }

    /// Appends the names of the labels that the filter reads.
    pub(super) fn add_names(&self, names: &mut Vec<String>) {
        match self {
            Self::Anything => {}
            Self::Text { name, .. }
            | Self::Number { name, .. }
            | Self::Duration { name, .. }
            | Self::Bytes { name, .. }
            | Self::Ip { name, .. } => names.push(name.clone()),
            Self::And(left, right) | Self::Or(left, right) => {
                [left, right].into_iter().for_each(|side| side.add_names(names))
            }
        }
    }

    /// Returns true if a record with these labels passes the filter.
    pub(super) fn matches(&self, fields: &mut RecordLabels<'_>) -> bool {
        match self {
            Self::Anything => true,
            Self::Text { name, pattern } => pattern.matches(fields.get(name).unwrap_or("")),
            Self::Number { name, op, value } => compare(fields, name, *op, value, "a number", number),
            Self::Duration { name, op, value } => {
                compare(fields, name, *op, value, "a duration", quantity::nanoseconds)
            }
            Self::Bytes { name, op, value } => compare(fields, name, *op, value, "a number of bytes", quantity::bytes),
            // Records with an error always pass an IP filter.
            Self::Ip { name, negative, range } => {
                fields.error().is_some()
                    || value(fields, name).is_some_and(|text| range.matches_value(text) != *negative)
            }
            Self::And(left, right) => left.matches(fields) && right.matches(fields),
            Self::Or(left, right) => left.matches(fields) || right.matches(fields),
        }
    }
}

/// Returns a label's value for a non-string comparison. Empty values and the error labels count as missing.
fn value<'a>(fields: &'a RecordLabels<'_>, name: &str) -> Option<&'a str> {
    fields.get(name).filter(|text| !text.is_empty() && name != ERROR && name != ERROR_DETAILS)
}

fn compare<T: PartialOrd>(
    fields: &mut RecordLabels<'_>,
    name: &str,
    op: CompareOp,
    with: &T,
    what: &str,
    read: impl Fn(&str) -> Option<T>,
) -> bool {
    let Some(text) = value(fields, name) else { return false };
    if let Some(found) = read(text) {
        return op.evaluate(&found, with);
    }
    if fields.error().is_none() {
        fields.set_error(PipelineErrorKind::LabelFilter, format!("the value of {name} is not {what}"));
    }
    true
}

/// Parses a float as Go does, except for hexadecimal floats.
pub(super) fn number(text: &str) -> Option<f64> {
    let number: f64 = text.parse().ok()?;
    let digits = text.bytes().any(|byte| byte.is_ascii_digit());
    let signed = text.starts_with(['+', '-']);
    // Go rejects overflow and a signed NaN.
    let refused = (number.is_infinite() && digits) || (number.is_nan() && signed);
    (!refused).then_some(number)
}
