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
    Test {
        name: String,
        test: LabelTest,
    },
    And(Box<Self>, Box<Self>),
    Or(Box<Self>, Box<Self>),
}

/// A test of one label's value.
pub(super) enum LabelTest {
    Text(CompiledLabelMatcher),
    Number(CompareOp, f64),
    Duration(CompareOp, i64),
    Bytes(CompareOp, u64),
    Ip { negative: bool, range: IpRange },
}

/// The result of a [`LabelTest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Fails,
    Passes,
    /// The value cannot be converted for the comparison. The record passes with an error.
    Unparsable,
}

impl From<bool> for Verdict {
    fn from(passes: bool) -> Self {
        if passes { Self::Passes } else { Self::Fails }
    }
}

impl LabelTest {
    /// Tests a value. Pass the empty string for a missing label.
    pub(super) fn verdict(&self, value: &str) -> Verdict {
        let passes = match self {
            Self::Text(matcher) => Some(matcher.matches(value)),
            _ if value.is_empty() => Some(false),
            Self::Number(op, with) => number(value).map(|found| op.evaluate(&found, with)),
            Self::Duration(op, with) => quantity::nanoseconds(value).map(|found| op.evaluate(&found, with)),
            Self::Bytes(op, with) => quantity::bytes(value).map(|found| op.evaluate(&found, with)),
            Self::Ip { negative, range } => Some(range.matches_value(value) != *negative),
        };
        passes.map_or(Verdict::Unparsable, Verdict::from)
    }

    /// Returns true if records with an error pass whatever their value is, as they do an IP filter.
    pub(super) fn passes_errors(&self) -> bool {
        matches!(self, Self::Ip { .. })
    }

    /// Describes the values that the test can convert.
    fn expected(&self) -> &'static str {
        match self {
            Self::Text(..) => "a string",
            Self::Number(..) => "a number",
            Self::Duration(..) => "a duration",
            Self::Bytes(..) => "a number of bytes",
            Self::Ip { .. } => "an IP address",
        }
    }
}

impl CompiledLabelFilter {
    /// Compiles a label filter. Returns a parse error if a regex or IP range is invalid.
    pub(super) fn new(filter: &LabelFilter) -> Result<Self, QueryError> {
        let both = |left: &LabelFilter, right: &LabelFilter| {
            Ok::<_, QueryError>((Box::new(Self::new(left)?), Box::new(Self::new(right)?)))
        };
        let (name, test) = match filter {
            LabelFilter::Text(matcher) if matcher.op == LabelMatchOp::Matches && matcher.value.is_empty() => {
                return Ok(Self::Anything);
            }
            LabelFilter::Text(matcher) => (&matcher.name, LabelTest::Text(CompiledLabelMatcher::new(matcher)?)),
            LabelFilter::Number { name, op, value } => (name, LabelTest::Number(*op, *value)),
            LabelFilter::Duration { name, op, value } => (name, LabelTest::Duration(*op, *value)),
            LabelFilter::Bytes { name, op, value } => (name, LabelTest::Bytes(*op, *value)),
            LabelFilter::Ip { name, negative, range } => {
                let range = IpRange::new(range).map_err(|why| invalid_argument("ip", range, why))?;
                (name, LabelTest::Ip { negative: *negative, range })
            }
            LabelFilter::And(left, right) => return both(left, right).map(|(left, right)| Self::And(left, right)),
            LabelFilter::Or(left, right) => return both(left, right).map(|(left, right)| Self::Or(left, right)),
        };
        Ok(Self::Test { name: name.clone(), test })
    }

    /// Appends the names of the labels that the filter reads.
    pub(super) fn add_names(&self, names: &mut Vec<String>) {
        match self {
            Self::Anything => {}
            Self::Test { name, .. } => names.push(name.clone()),
            Self::And(left, right) | Self::Or(left, right) => {
                [left, right].into_iter().for_each(|side| side.add_names(names))
            }
        }
    }

    /// Returns true if a record with these labels passes the filter.
    pub(super) fn matches(&self, fields: &mut RecordLabels<'_>) -> bool {
        match self {
            Self::Anything => true,
            Self::Test { test, .. } if test.passes_errors() && fields.error().is_some() => true,
            Self::Test { name, test } => {
                // The error labels count as missing in non-string comparisons.
                let is_visible = matches!(test, LabelTest::Text(..)) || name != ERROR && name != ERROR_DETAILS;
                let verdict = test.verdict(fields.get(name).filter(|_| is_visible).unwrap_or(""));
                if verdict == Verdict::Unparsable && fields.error().is_none() {
                    fields.set_error(
                        PipelineErrorKind::LabelFilter,
                        format!("the value of {name} is not {}", test.expected()),
                    );
                }
                verdict != Verdict::Fails
            }
            Self::And(left, right) => left.matches(fields) && right.matches(fields),
            Self::Or(left, right) => left.matches(fields) || right.matches(fields),
        }
    }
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
