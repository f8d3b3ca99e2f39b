//! Runs a LogQL log query on single records.

use millpond_base::deletion::Dialect;
use millpond_base::label::{Labels, Spelling};
use millpond_base::record::SharedText;
use millpond_decode::normalize::{MemberRole, TextPairs};
use millpond_query::QueryError;
use millpond_query::ast::{LogQlExpr, PipelineStage};
use millpond_query::filters::CompiledStreamSelector;
use millpond_query::parser::parse;
use millpond_query::pipeline::{
    ERROR, LogPipeline, PipelineErrorKind, PipelineInput, ProcessedRecord, RecordLabels, formatted_names,
};
use millpond_query::search::needs_unicode;

use super::split::{LeadingJson, has_members, is_added, role_of_label};
use crate::record::{JsonState, PipelineRecord};

/// A log query whose selector is optional.
pub(super) struct RecordQuery {
    selector: Option<CompiledStreamSelector>,
    json: Option<LeadingJson>,
    /// Gives the message of a split record to a query that names it after the `| json` of an earlier stage.
    earlier_json: Option<LeadingJson>,
    /// The stages that `json` does not have.
    rest: LogPipeline,
    /// The stages without their filters, if those can be in doubt. They may remove secrets from a record that is then kept.
    unfiltered: Option<LogPipeline>,
    /// The labels that filters read, and the index of the first that is read after a parser.
    filtered: (Vec<String>, usize),
    /// The labels that the `line_format` stages read, unless one reads the line too.
    templated: Vec<String>,
    /// The keys and labels whose values a stage copies, each with the label that holds the value.
    sources: Vec<(SharedText, String)>,
    /// Whether a filter says what to do with errors.
    handles_errors: bool,
    /// Whether a stage may extract labels, which the fields of an access log would shadow.
    pub(super) has_parser: bool,
    /// Whether a stage is `drop` or `keep`.
    pub(super) removes_labels: bool,
}

/// Compiles stages so that the names of the fields that they extract keep their spelling. A stored pipeline drops and redacts records, so
/// its dialect stays the same.
pub(super) fn compile(stages: &[PipelineStage]) -> Result<LogPipeline, QueryError> {
    LogPipeline::in_dialect(&[stages, &[PipelineStage::Unicode]].concat(), Dialect::V1)
}

/// Returns true if a query, which must be valid, has names that nodes before the cluster version `RECOVERY` reject or lose.
pub(super) fn uses_unicode(text: &str) -> bool {
    matches!(parse(&with_selector(text)), Ok(LogQlExpr::Logs(logs)) if logs.spelling() == Spelling::Unicode || needs_unicode(&logs))
}

/// Returns the [sources](RecordQuery::sources) of a stage.
fn sources_of(stage: &PipelineStage) -> Vec<(SharedText, String)> {
    if let PipelineStage::Json(keys) | PipelineStage::Logfmt { fields: keys, .. } = stage {
        let renamed = keys.iter().filter(|key| key.label != key.expression);
        return renamed.map(|key| (key.expression.as_str().into(), key.label.clone())).collect();
    }
    formatted_names(stage).into_iter().map(|name| (name.as_str().into(), name)).collect()
}

fn with_selector(text: &str) -> String {
    if text.trim_start().starts_with('{') { text.to_owned() } else { format!("{{any=\"stream\"}} {text}") }
}

/// Whether a record passes the filters of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passes {
    Yes,
    No,
    /// A filter needs a value that could not be read.
    Unknown,
}

/// What later stages need to know of a run.
#[derive(Default)]
pub(super) struct RunNotes {
    /// The values of the query's sources.
    pub(super) copied: TextPairs,
    pub(super) json: Option<JsonState>,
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
        let LogQlExpr::Logs(logs) = parse(&with_selector(text)).map_err(reason)? else {
            return Err("expected a log query, not a metric query".to_owned());
        };
        if logs.stages.iter().any(|stage| matches!(stage, PipelineStage::Search(_))) {
            return Err(
                r#"`| search` works only on stored records; use a line filter such as |~ "(?i)error""#.to_owned()
            );
        }
        let selector = has_selector.then(|| CompiledStreamSelector::new(&logs.matchers)).transpose().map_err(reason)?;
        let json = LeadingJson::new(&logs.stages).map_err(reason)?;
        let rest = compile(&logs.stages[json.as_ref().map_or(0, |json| json.stage_count)..]).map_err(reason)?;
        let (names, stored) = rest.filtered_names();
        let earlier = json.as_ref().map(|json| json.before.filtered_names().0).unwrap_or_default();
        let handles_errors = names.iter().chain(&earlier).any(|name| name == ERROR);
        let removes = |stage: &PipelineStage| matches!(stage, PipelineStage::Drop(_) | PipelineStage::Keep(_));
        let formats = |stage: &PipelineStage| {
            matches!(stage, PipelineStage::LineFormat(_) | PipelineStage::LabelFormat(_) | PipelineStage::Decolorize)
        };
        let has_parser = !logs.stages.iter().all(|stage| stage.is_filter() || removes(stage) || formats(stage));
        let removes_labels = logs.stages.iter().any(removes);
        let templates = logs.stages.iter().filter(|stage| matches!(stage, PipelineStage::LineFormat(_)));
        let reads_line =
            |stage: &PipelineStage| matches!(stage, PipelineStage::LineFormat(text) if text.contains("__line__"));
        let templated =
            if logs.stages.iter().any(reads_line) { Vec::new() } else { templates.flat_map(formatted_names).collect() };
        let mut read = logs.stages.iter().flat_map(formatted_names).chain(names.iter().cloned());
        let earlier_json = if !has_parser && read.any(|name| matches!(role_of_label(&name), MemberRole::Text(_))) {
            LeadingJson::new(&[&[PipelineStage::Json(Vec::new())], &logs.stages[..]].concat()).map_err(reason)?
        } else {
            None
        };
        let sources = logs.stages.iter().flat_map(sources_of).collect();
        let others: Vec<_> = logs
            .stages
            .into_iter()
            .filter(|stage| !matches!(stage, PipelineStage::Labels(_) | PipelineStage::Filter(_)))
            .collect();
        let unfiltered = (!names.is_empty()).then(|| compile(&others)).transpose().map_err(reason)?;
        let filtered = (names, if json.is_some() { 0 } else { stored });
        Ok(Self {
            selector,
            json,
            earlier_json,
            rest,
            unfiltered,
            filtered,
            templated,
            sources,
            handles_errors,
            has_parser,
            removes_labels,
        })
    }

    fn json_for(&self, record: &PipelineRecord) -> Option<&LeadingJson> {
        self.json.as_ref().or(self.earlier_json.as_ref().filter(|_| record.json == JsonState::Split))
    }

    /// Returns true if a template may make the line out of the members of a document.
    pub(super) fn formats_members(&self, record: &PipelineRecord) -> bool {
        self.json_for(record).is_some_and(|json| json.formatted.is_some())
    }

    /// Returns true if a template lacks a value, and has none that can be from the line. The new line would then have nothing of the old.
    pub(super) fn loses_line(&self, record: &PipelineRecord, notes: &RunNotes) -> bool {
        let has_value = |name: &&String| notes.copied.iter().any(|(source, _)| source.as_str() == *name);
        let is_from_line = |name: &String| {
            record.labels.get(name).is_none()
                && !is_added(name)
                && !(self.has_parser && record.field_index(name).is_some())
        };
        // A split record has its own rule.
        !self.reads_as_split(record)
            && !self.templated.iter().all(|name| has_value(&name))
            && !self.templated.iter().filter(has_value).any(is_from_line)
    }

    pub(super) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().is_none_or(|selector| selector.matches(labels))
    }

    pub(super) fn passes(&self, record: &PipelineRecord) -> Passes {
        if self.json.is_none() && self.rest.has_only_leading_filters() {
            let matches = self.rest.leading_line_filters().matches(record.record.line.as_bytes());
            return if matches { Passes::Yes } else { Passes::No };
        }
        self.run(record, &mut RunNotes::default(), |_, passes, _| passes).unwrap_or(Passes::No)
    }

    /// Returns true if a leading `| json` reads the record's fields instead of its line.
    pub(super) fn reads_as_split(&self, record: &PipelineRecord) -> bool {
        self.json_for(record).is_some() && record.may_be_split && !is_document(record.record.line.as_str())
    }

    /// Passes the output of the stages to `read`, unless a filter certainly drops the record.
    pub(super) fn run<T>(
        &self,
        input: &PipelineRecord,
        notes: &mut RunNotes,
        read: impl FnOnce(&ProcessedRecord<'_>, Passes, &RunNotes) -> T,
    ) -> Option<T> {
        let (PipelineRecord { labels, record, .. }, is_split) = (input, self.reads_as_split(input));
        let (json, before) = (self.json_for(input), input.json);
        let message_key = input.message_key.as_ref().map(SharedText::as_str);
        let first = json.map_or(&self.rest, |json| &json.before);
        first.leading_line_filters().matches(record.line.as_bytes()).then_some(())?;
        let hidden = if self.has_parser { input.derived_fields() } else { Vec::new() };
        let metadata: Vec<_> = record
            .metadata
            .iter()
            .filter(|field| !hidden.contains(field))
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        let input =
            PipelineInput { timestamp: record.timestamp, line: record.line.as_str(), labels, metadata: &metadata };
        let mut output = ProcessedRecord::new(&input, Spelling::Unicode);
        let state = match before {
            _ if is_split && self.json.is_some() => {
                if has_members(&input) {
                    JsonState::Split
                } else {
                    JsonState::Failed
                }
            }
            JsonState::Failed if self.has_parser => JsonState::AsFields,
            JsonState::AsFields | JsonState::Split | JsonState::Rewritten | JsonState::Failed => before,
        };
        let copied = &mut notes.copied;
        if let Some(json) = json {
            json.before.process(input.timestamp, &mut output).then_some(())?;
            self.rest.leading_line_filters().matches(output.line.as_bytes()).then_some(())?;
        }
        let mut observe = |labels: &RecordLabels<'_>| {
            for (source, label) in &self.sources {
                let is_known = |value| copied.iter().any(|known| known.0 == *source && known.1.as_str() == value);
                if let Some(value) = labels.get(label).filter(|value| !value.is_empty() && !is_known(*value)) {
                    copied.push((source.clone(), value.into()));
                }
            }
        };
        let passes = match json {
            Some(json) if is_split => json.process_split(&self.rest, &input, message_key, &mut output, &mut observe),
            json => {
                json.is_none_or(|json| json.parser.process(input.timestamp, &mut output))
                    && self.rest.process_observed(input.timestamp, &mut output, &mut observe)
            }
        };
        let has_failed = output.fields.error() == Some(PipelineErrorKind::Json.as_str());
        notes.json = Some(if has_failed { JsonState::Failed } else { state });
        let error = output.fields.error().filter(|_| !self.handles_errors);
        let names = &self.filtered.0[if state == JsonState::AsFields { self.filtered.1 } else { 0 }..];
        let mut missing = names.iter().filter(|name| *name != ERROR && output.fields.get(name).is_none());
        let asks_only_if_parsed = self.handles_errors && names.iter().all(|name| name == ERROR);
        // Splitting has moved these members, and the record does not say which it had.
        let is_gone = |name: &String| match role_of_label(name) {
            MemberRole::Time(_) => true,
            MemberRole::Text(_) => state == JsonState::Rewritten,
            MemberRole::Other => name.strip_prefix("labels_").is_some_and(|label| labels.get(label).is_some()),
        };
        let is_in_doubt = match state {
            JsonState::Failed => is_split && asks_only_if_parsed || missing.next().is_some(),
            _ if error.is_some() => missing.next().is_some(),
            JsonState::Split | JsonState::Rewritten => missing.any(is_gone),
            JsonState::AsFields => false,
        };
        if is_in_doubt || passes && error == Some(PipelineErrorKind::LabelFilter.as_str()) {
            if !passes {
                output = ProcessedRecord::new(&input, Spelling::Unicode);
                self.unfiltered.as_ref()?.process_observed(input.timestamp, &mut output, &mut observe).then_some(())?;
            }
            return Some(read(&output, Passes::Unknown, notes));
        }
        passes.then(|| read(&output, Passes::Yes, notes))
    }
}
