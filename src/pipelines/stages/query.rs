//! Runs a LogQL log query on single records.

use millpond_base::label::Labels;
use millpond_query::QueryError;
use millpond_query::ast::{LogQlExpr, PipelineStage};
use millpond_query::filters::CompiledStreamSelector;
use millpond_query::parser::parse;
use millpond_query::pipeline::{LogPipeline, PipelineInput, ProcessedRecord};

use crate::record::PipelineRecord;

/// A log query whose selector is optional.
pub(super) struct RecordQuery {
    selector: Option<CompiledStreamSelector>,
    stages: Option<LogPipeline>,
}

/// Describes an error without its position, which would not be one in the file.
pub(super) fn reason(error: QueryError) -> String {
    if let QueryError::Parse { cause, .. } = error { cause.to_string() } else { error.to_string() }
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
        Ok(Self { selector, stages })
    }

    pub(super) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().is_none_or(|selector| selector.matches(labels))
    }

    /// Returns true if no stage drops the record.
    pub(super) fn passes(&self, record: &PipelineRecord) -> bool {
        self.stages.is_none() || self.run(record, |_| ()).is_some()
    }

    /// Passes the output of the stages to `read`. Returns `None` if a stage drops the record.
    pub(super) fn run<T>(&self, input: &PipelineRecord, read: impl FnOnce(&ProcessedRecord<'_>) -> T) -> Option<T> {
        let PipelineRecord { labels, record, .. } = input;
        if self.stages.as_ref().is_some_and(|stages| !stages.leading_line_filters().matches(record.line.as_bytes())) {
            return None;
        }
        let metadata: Vec<_> = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let input =
            PipelineInput { timestamp: record.timestamp, line: record.line.as_str(), labels, metadata: &metadata };
        let processed = match &self.stages {
            Some(stages) => stages.run(&input)?,
            None => ProcessedRecord::new(&input),
        };
        Some(read(&processed))
    }
}
