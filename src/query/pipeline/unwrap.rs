//! The `| unwrap` clause, which takes a record's sample value from a label.

use super::fields::{PipelineErrorKind, RecordLabels};
use super::labels::{CompiledLabelFilter, number};
use crate::ast::{LabelGrouping, UnwrapClause, UnwrapConversion};
use crate::error::QueryError;
use crate::quantity;

/// A compiled `unwrap` clause.
pub struct CompiledUnwrap {
    label: String,
    convert: UnwrapConversion,
    filters: Vec<CompiledLabelFilter>,
}

impl CompiledUnwrap {
    /// Compiles an `unwrap` clause. Returns `QueryError::Parse` if one of its label filters is invalid.
    pub fn new(unwrap: &UnwrapClause) -> Result<Self, QueryError> {
        let filters = unwrap.filters.iter().map(CompiledLabelFilter::new).collect::<Result<_, _>>()?;
        Ok(Self { label: unwrap.label.clone(), convert: unwrap.convert, filters })
    }

    /// Returns the record's sample value and removes its label, unless `grouping` groups by it. A value that cannot be converted is 0 and
    /// sets `__error__`. Returns `None` if the label is missing or empty, or the record fails the clause's filters.
    pub fn read(&self, fields: &mut RecordLabels<'_>, grouping: Option<&LabelGrouping>) -> Option<f64> {
        let text = fields.get(&self.label).filter(|text| !text.is_empty())?;
        let (value, what) = match self.convert {
            UnwrapConversion::Number => (number(text), "a number"),
            UnwrapConversion::Duration | UnwrapConversion::DurationSeconds => {
                (quantity::nanoseconds(text).map(seconds), "a duration")
            }
            UnwrapConversion::Bytes => (quantity::bytes(text).map(|bytes| bytes as f64), "a number of bytes"),
        };
        if value.is_none() {
            fields.set_error(PipelineErrorKind::Sample, format!("the value of {} is not {what}", self.label));
        }
        if !self.filters.iter().all(|filter| filter.matches(fields)) {
            return None;
        }
        if !matches!(grouping, Some(LabelGrouping::By(names)) if names.contains(&self.label)) {
            fields.remove(&self.label);
        }
        Some(value.unwrap_or(0.0))
    }
}

/// Converts nanoseconds to seconds. Whole and fractional seconds are converted separately, to preserve precision for long durations.
fn seconds(nanoseconds: i64) -> f64 {
    const SECOND: i64 = 1_000_000_000;
    (nanoseconds / SECOND) as f64 + (nanoseconds % SECOND) as f64 / 1e9
}
