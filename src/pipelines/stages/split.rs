//! Runs `| json` on a record that its sender has already split into a message and fields.

use std::collections::BTreeSet;

use millpond_base::label::sent_name;
use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_decode::normalize::{MemberRole, is_vague_message_key, role};
use millpond_query::QueryError;
use millpond_query::ast::PipelineStage;
use millpond_query::pipeline::{
    LabelOrigin, LogPipeline, PipelineInput, ProcessedRecord, RecordLabels, formatted_names,
};
use serde_json::{Map, Value};

use super::query::compile;

/// Most records do not say which member their line was, so it stands for each of these, and for their synonyms in the query.
const MESSAGE_KEYS: [&str; 3] = ["message", "msg", "log"];
/// The fields that a line of plain text may have too.
const ADDED_FIELDS: [&str; 8] =
    [LEVEL_FIELD, "severity", "facility", "stream", "pod", "node_name", "container_id", "file_path"];

/// The stages of a query up to a leading `| json`.
pub(super) struct LeadingJson {
    pub(super) before: LogPipeline,
    pub(super) parser: LogPipeline,
    has_paths: bool,
    message_keys: Vec<String>,
    pub(super) stage_count: usize,
    /// The labels that the `line_format` stages read, if there are such stages.
    pub(super) formatted: Option<Vec<String>>,
}

/// Returns the role of the member that LogQL spells as `name`, as `_timestamp` for `@timestamp` or `t__date` for MongoDB's `t.$date`.
pub(super) fn role_of_label(name: &str) -> MemberRole {
    let own = role(name.strip_suffix("__date").unwrap_or(name).as_bytes());
    let with_sign = name.strip_prefix('_').filter(|_| own == MemberRole::Other);
    with_sign.map_or(own, |rest| role(format!("@{rest}").as_bytes()))
}

/// Returns true for a field that a line of plain text may have too.
pub(super) fn is_added(name: &str) -> bool {
    ADDED_FIELDS.contains(&name)
}

/// Returns true if a record has fields that can be the members of a document.
pub(super) fn has_members(input: &PipelineInput<'_>) -> bool {
    // `send` and the agent make that member a label.
    input.labels.get("level").is_some() || input.metadata.iter().any(|(name, _)| !is_added(name))
}

impl LeadingJson {
    /// Returns `None` unless `| json` is the first stage that is not a filter or `decolorize`.
    pub(super) fn new(stages: &[PipelineStage]) -> Result<Option<Self>, QueryError> {
        let at = stages.iter().take_while(|stage| stage.is_filter() || **stage == PipelineStage::Decolorize).count();
        let Some(PipelineStage::Json(paths)) = stages.get(at) else { return Ok(None) };
        let templates = stages.iter().filter(|stage| matches!(stage, PipelineStage::LineFormat(_)));
        let text: String = stages[at..].iter().map(|stage| format!("{stage} ")).collect();
        let words: BTreeSet<_> = text.split(|sign: char| !sign.is_ascii_alphanumeric() && sign != '_').collect();
        let synonyms = words.into_iter().filter(|word| {
            let is_vague = is_vague_message_key(word.as_bytes());
            matches!(role(word.as_bytes()), MemberRole::Text(_)) && !is_vague && !MESSAGE_KEYS.contains(word)
        });
        Ok(Some(Self {
            message_keys: MESSAGE_KEYS.into_iter().chain(synonyms).map(str::to_owned).collect(),
            before: compile(&stages[..at])?,
            parser: compile(&stages[at..=at])?,
            has_paths: !paths.is_empty(),
            stage_count: at + 1,
            formatted: templates.clone().next().map(|_| templates.flat_map(formatted_names).collect()),
        }))
    }

    /// Runs the parser on a split record, and then the stages `after` it. Returns true if the record passes them.
    pub(super) fn process_split<'a>(
        &'a self,
        after: &'a LogPipeline,
        input: &PipelineInput<'a>,
        message_key: Option<&'a str>,
        record: &mut ProcessedRecord<'a>,
        observe: impl FnMut(&RecordLabels<'_>),
    ) -> bool {
        let message = record.line.clone();
        let usual = if message_key.is_some() { MESSAGE_KEYS.len() } else { self.message_keys.len() };
        let keys = message_key.into_iter().chain(self.message_keys[..usual].iter().map(String::as_str));
        let aliases: Vec<_> = keys.filter(|key| record.fields.get(key).is_none()).collect();
        if self.has_paths {
            let line = document(&PipelineInput { line: &message, ..*input }, &aliases).to_string();
            let found = self.parser.run(&PipelineInput { line: &line, ..*input });
            for (name, value) in found.iter().flat_map(|found| found.fields.with_origin(LabelOrigin::Parsed)) {
                record.fields.set(name.to_owned(), value.to_owned(), LabelOrigin::Parsed);
            }
        } else {
            aliases.iter().for_each(|key| record.fields.set(*key, message.clone(), LabelOrigin::Parsed));
        }
        let is_formatted = self.formatted.as_ref().is_none_or(|names| are_members(names, &record.fields));
        let passes = after.process_observed(input.timestamp, record, observe);
        // The line may be plain text, or a member with another name. A template without its values would destroy it.
        if !is_formatted && !record.line.contains(&*message) {
            record.line = message.clone();
        }
        // As after `| json` on the whole document, a message that left the line stays in one field, unless a stage changed that.
        let is_changed = aliases.iter().any(|key| record.fields.get(key) != Some(&message));
        let mut is_stored = is_changed || record.line.contains(&*message);
        for key in aliases.into_iter().filter(|_| !self.has_paths) {
            // A redaction finds a member in a new line only by its field.
            let is_needed = Some(key) == message_key && self.formatted.is_some();
            if record.fields.get(key) == Some(&message) && std::mem::replace(&mut is_stored, true) && !is_needed {
                record.fields.remove(key);
            }
        }
        passes
    }
}

/// Returns true if a record has all of these labels, and one of them is from a document.
fn are_members(names: &[String], fields: &RecordLabels<'_>) -> bool {
    let is_member = |name: &String| fields.origin(name) != Some(LabelOrigin::Stream) && !is_added(name);
    names.iter().all(|name| fields.get(name).is_some()) && names.iter().any(is_member)
}

/// Rebuilds the document. A name with dots may have been one key or several, so it becomes both.
fn document(input: &PipelineInput<'_>, message_keys: &[&str]) -> Value {
    let mut document = Map::new();
    let messages = message_keys.iter().map(|key| (*key, input.line));
    for (name, text) in input.metadata.iter().copied().chain(input.labels.iter()).chain(messages) {
        let name = sent_name(name);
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
