//! The `| unwrap` clause, which takes a record's sample value from a label.

use super::fields::{PipelineErrorKind, RecordLabels};
use super::labels::{CompiledLabelFilter, number};
use crate::ast::{LabelGrouping, UnwrapClause, UnwrapConversion};
use crate::error::QueryError;
use crate::quantity;

/// A compiled `unwrap` clause.
pub struct CompiledUnwrap {
    pub(super) label: String,
    convert: UnwrapConversion,
    pub(super) filters: Vec<CompiledLabelFilter>,
}

/// The result of converting a label's value to a sample.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unwrapped {
    /// The label is missing or empty.
    Missing,
    Unparsable,
    Value(f64),
}

impl CompiledUnwrap {
    /// Compiles an `unwrap` clause. Returns `QueryError::Parse` if one of its label filters is invalid.
    pub fn new(unwrap: &UnwrapClause) -> Result<Self, QueryError> {
        let filters = unwrap.filters.iter().map(CompiledLabelFilter::new).collect::<Result<_, _>>()?;
        Ok(Self { label: unwrap.label.clone(), convert: unwrap.convert, filters })
    }

    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the labels that the clause reads.
    pub(super) fn names(&self) -> Vec<String> {
        let mut names = vec![self.label.clone()];
        self.filters.iter().for_each(|filter| filter.add_names(&mut names));
        names
    }

    /// Returns true if values are plain numbers, without a unit.
    #[inline]
    pub(super) fn reads_numbers(&self) -> bool {
        self.convert == UnwrapConversion::Number
    }

    /// Converts a value. Pass the empty string for a missing label.
    pub(super) fn convert(&self, text: &str) -> Unwrapped {
        let value = match self.convert {
            _ if text.is_empty() => return Unwrapped::Missing,
            UnwrapConversion::Number => number(text),
            UnwrapConversion::Duration | UnwrapConversion::DurationSeconds => quantity::nanoseconds(text).map(seconds),
            UnwrapConversion::Bytes => quantity::bytes(text).map(|bytes| bytes as f64),
        };
        value.map_or(Unwrapped::Unparsable, Unwrapped::Value)
    }

    /// Returns the record's sample value and removes its label, unless `grouping` groups by it. A value that cannot be converted is 0 and
    /// sets `__error__`. Returns `None` if the label is missing or empty, or the record fails the clause's filters.
    pub fn read(&self, fields: &mut RecordLabels<'_>, grouping: Option<&LabelGrouping>) -> Option<f64> {
        let value = match self.convert(fields.get(&self.label)?) {
            Unwrapped::Missing => return None,
            Unwrapped::Value(value) => value,
            Unwrapped::Unparsable => {
                let what = match self.convert {
                    UnwrapConversion::Number => "a number",
                    UnwrapConversion::Duration | UnwrapConversion::DurationSeconds => "a duration",
                    UnwrapConversion::Bytes => "a number of bytes",
                };
                fields.set_error(PipelineErrorKind::Sample, format!("the value of {} is not {what}", self.label));
                0.0
            }
        };
        if !self.filters.iter().all(|filter| filter.matches(fields)) {
            return None;
        }
        if !matches!(grouping, Some(LabelGrouping::By(names)) if names.contains(&self.label)) {
            fields.remove(&self.label);
        }
        Some(value)
    }
}

/// Converts nanoseconds to seconds. Whole and fractional seconds are converted separately, to preserve precision for long durations.
fn seconds(nanoseconds: i64) -> f64 {
    const SECOND: i64 = 1_000_000_000;
    (nanoseconds / SECOND) as f64 + (nanoseconds % SECOND) as f64 / 1e9
}
