//! Runs `| json` on a record that its sender has already split into a message and fields.

use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_query::QueryError;
use millpond_query::ast::PipelineStage;
use millpond_query::pipeline::{LabelOrigin, LogPipeline, PipelineInput, ProcessedRecord, RecordLabels};
use serde_json::{Map, Value};

/// The record does not say which member its line was, so the line stands for each of these.
const MESSAGE_KEYS: [&str; 2] = ["message", "msg"];
/// The fields that a line of plain text may have too.
const ADDED_FIELDS: [&str; 6] = [LEVEL_FIELD, "stream", "pod", "node_name", "container_id", "file_path"];

pub(super) struct SplitQuery {
    before: LogPipeline,
    /// The parser, if it has paths.
    paths: Option<LogPipeline>,
    after: LogPipeline,
    /// The templates of all `line_format` stages.
    templates: String,
}

/// Returns true if a record has fields that can be the members of a document.
pub(super) fn has_members(input: &PipelineInput<'_>) -> bool {
    input.metadata.iter().any(|(name, _)| !ADDED_FIELDS.contains(name))
}

impl SplitQuery {
    /// Returns `None` unless `| json` is the first stage that is not a filter.
    pub(super) fn new(stages: &[PipelineStage]) -> Result<Option<Self>, QueryError> {
        let at = stages
            .iter()
            .take_while(|stage| matches!(stage, PipelineStage::Filter(_) | PipelineStage::Labels(_)))
            .count();
        let Some(PipelineStage::Json(paths)) = stages.get(at) else { return Ok(None) };
        let templates = stages
            .iter()
            .filter_map(|stage| if let PipelineStage::LineFormat(text) = stage { Some(text.as_str()) } else { None });
        Ok(Some(Self {
            paths: (!paths.is_empty()).then(|| LogPipeline::new(&stages[at..=at])).transpose()?,
            before: LogPipeline::new(&stages[..at])?,
            after: LogPipeline::new(&stages[at + 1..])?,
            templates: templates.collect(),
        }))
    }

    /// Like [`LogPipeline::process`]. Returns `None` if a filter before the parser drops the record.
    pub(super) fn process<'a>(&'a self, input: &PipelineInput<'a>, record: &mut ProcessedRecord<'a>) -> Option<bool> {
        self.before.process(input.timestamp, record).then_some(())?;
        let aliases: Vec<_> = MESSAGE_KEYS.into_iter().filter(|key| record.fields.get(key).is_none()).collect();
        match &self.paths {
            Some(paths) => {
                let line = document(input, &aliases).to_string();
                let found = paths.run(&PipelineInput { line: &line, ..*input });
                for (name, value) in found.iter().flat_map(|found| found.fields.with_origin(LabelOrigin::Parsed)) {
                    record.fields.set(name.to_owned(), value.to_owned(), LabelOrigin::Parsed);
                }
            }
            None => aliases.iter().for_each(|key| record.fields.set(*key, input.line, LabelOrigin::Parsed)),
        }
        let is_formatted = self.templates.is_empty() || self.formats_a_member(&record.fields);
        let passes = self.after.process(input.timestamp, record);
        // The line may be plain text, which a template without its values would destroy.
        if !is_formatted && !record.line.contains(input.line) {
            record.line = input.line.into();
        }
        // As after `| json` on the whole document, a message that left the line stays in one field, unless a stage changed that.
        let is_changed = aliases.iter().any(|key| record.fields.get(key) != Some(input.line));
        let mut is_stored = is_changed || record.line.contains(input.line);
        for key in aliases.into_iter().filter(|_| self.paths.is_none()) {
            if record.fields.get(key) == Some(input.line) && std::mem::replace(&mut is_stored, true) {
                record.fields.remove(key);
            }
        }
        Some(passes)
    }

    fn formats_a_member(&self, fields: &RecordLabels<'_>) -> bool {
        let mut members =
            fields.iter().filter(|(name, _, origin)| *origin != LabelOrigin::Stream && !ADDED_FIELDS.contains(name));
        members.any(|(name, ..)| self.templates.contains(&format!(".{name}")))
    }
}

/// Rebuilds the document. A name with dots may have been one key or several, so it becomes both.
fn document(input: &PipelineInput<'_>, message_keys: &[&str]) -> Value {
    let mut document = Map::new();
    let messages = message_keys.iter().map(|key| (*key, input.line));
    for (name, text) in input.metadata.iter().copied().chain(input.labels.iter()).chain(messages) {
        let value: Value = text
            .starts_with(['[', '{'])
            .then(|| serde_json::from_str(text).ok())
            .flatten()
            .unwrap_or_else(|| text.into());
        if let Some((path, key)) = name.rsplit_once('.').filter(|_| name.matches('.').count() < JSON_DEPTH_MAX)
            && let Some(parent) = path.split('.').try_fold(&mut document, |object, key| {
                object.entry(key).or_insert_with(|| Map::new().into()).as_object_mut()
            })
        {
            parent.insert(key.to_owned(), value.clone());
        }
        document.entry(name).or_insert(value);
    }
    document.into()
}
