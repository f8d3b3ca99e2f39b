//! Runs a LogQL log query on single records.

use millpond_base::label::Labels;
use millpond_query::QueryError;
use millpond_query::ast::{LogQlExpr, PipelineStage};
use millpond_query::filters::CompiledStreamSelector;
use millpond_query::parser::parse;
use millpond_query::pipeline::{ERROR, LogPipeline, PipelineErrorKind, PipelineInput, ProcessedRecord};

use super::split::{SplitQuery, has_members};
use crate::record::PipelineRecord;

/// A log query whose selector is optional.
pub(super) struct RecordQuery {
    selector: Option<CompiledStreamSelector>,
    stages: Option<LogPipeline>,
    split: Option<SplitQuery>,
    /// The stages without their filters. They may remove secrets from a record that is kept in doubt.
    unfiltered: LogPipeline,
    /// The labels that filters read after a parser.
    parsed_names: Vec<String>,
    /// Whether a filter says what to do with errors.
    handles_errors: bool,
}

/// Whether a record passes the filters of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passes {
    Yes,
    No,
    /// A filter needs a value that could not be read.
    Unknown,
}

pub(super) const UNKNOWN: &str = "a filter needs a value that could not be parsed";

/// Describes an error without its position, which would not be one in the file.
pub(super) fn reason(error: QueryError) -> String {
    if let QueryError::Parse { cause, .. } = error { cause.to_string() } else { error.to_string() }
}

/// Returns true if a line starts like a JSON object, unlike the message `{user} logged in`.
fn is_document(line: &str) -> bool {
    line.trim_start().strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with(['"', '}']))
}

impl RecordQuery {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (text, has_selector) = (text.trim(), text.trim_start().starts_with('{'));
        if !text.starts_with(['{', '|', '!', '#']) {
            return Err(
                r#"expected a selector such as {app="api"}, or a stage such as | json or |= "error""#.to_owned()
            );
        }
        let query = if has_selector { text.to_owned() } else { format!("{{any=\"stream\"}} {text}") };
        let LogQlExpr::Logs(logs) = parse(&query).map_err(reason)? else {
            return Err("expected a log query, not a metric query".to_owned());
        };
        if logs.stages.iter().any(|stage| matches!(stage, PipelineStage::Search(_))) {
            return Err(
                r#"`| search` works only on stored records; use a line filter such as |~ "(?i)error""#.to_owned()
            );
        }
        let selector = has_selector.then(|| CompiledStreamSelector::new(&logs.matchers)).transpose().map_err(reason)?;
        let stages = (!logs.stages.is_empty()).then(|| LogPipeline::new(&logs.stages)).transpose().map_err(reason)?;
        let (mut names, stored) = stages.as_ref().map(LogPipeline::filtered_names).unwrap_or_default();
        let (handles_errors, split) =
            (names.iter().any(|name| name == ERROR), SplitQuery::new(&logs.stages).map_err(reason)?);
        let others: Vec<_> = logs
            .stages
            .into_iter()
            .filter(|stage| !matches!(stage, PipelineStage::Labels(_) | PipelineStage::Filter(_)))
            .collect();
        let unfiltered = LogPipeline::new(&others).map_err(reason)?;
        Ok(Self { selector, stages, split, unfiltered, parsed_names: names.split_off(stored), handles_errors })
    }

    pub(super) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().is_none_or(|selector| selector.matches(labels))
    }

    pub(super) fn passes(&self, record: &PipelineRecord) -> Passes {
        if self.stages.is_none() { Passes::Yes } else { self.run(record, |_, passes| passes).unwrap_or(Passes::No) }
    }

    /// Passes the output of the stages to `read`, unless a filter certainly drops the record.
    pub(super) fn run<T>(
        &self,
        input: &PipelineRecord,
        read: impl FnOnce(&ProcessedRecord<'_>, Passes) -> T,
    ) -> Option<T> {
        let PipelineRecord { labels, record, may_be_split, .. } = input;
        if self.stages.as_ref().is_some_and(|stages| !stages.leading_line_filters().matches(record.line.as_bytes())) {
            return None;
        }
        let metadata: Vec<_> = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let input =
            PipelineInput { timestamp: record.timestamp, line: record.line.as_str(), labels, metadata: &metadata };
        let split = self.split.as_ref().filter(|_| *may_be_split && !is_document(input.line));
        let (mut output, is_unparsed) = (ProcessedRecord::new(&input), split.is_some() && !has_members(&input));
        let passes = match split {
            Some(split) => split.process(&input, &mut output)?,
            None => self.stages.as_ref().is_none_or(|stages| stages.process(input.timestamp, &mut output)),
        };
        let error = output.fields.error().filter(|_| !self.handles_errors);
        let lacks_a_value = || self.parsed_names.iter().any(|name| name != ERROR && output.fields.get(name).is_none());
        let asks_only_if_parsed = self.handles_errors && self.parsed_names.iter().all(|name| name == ERROR);
        if is_unparsed && asks_only_if_parsed
            || passes && error == Some(PipelineErrorKind::LabelFilter.as_str())
            || (is_unparsed || error.is_some()) && lacks_a_value()
        {
            return Some(read(&if passes { output } else { self.unfiltered.run(&input)? }, Passes::Unknown));
        }
        passes.then(|| read(&output, Passes::Yes))
    }
}
