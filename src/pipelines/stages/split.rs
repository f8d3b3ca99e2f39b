//! What `| json` needs to know of a record that its sender has already split into a message and fields.

use std::borrow::Cow;

use millpond_base::label::{Labels, field_name, sent_name};
use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::record::SharedText;
use millpond_decode::normalize::{MemberRole, is_vague_message_key, role};
use millpond_query::pipeline::PipelineInput;
use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::ConditionalStage;
use super::steps::{Step, StepKind};
use crate::record::{LineKind, MessageName, PipelineRecord};

/// The member in which container runtimes wrap a line, which is often JSON itself.
pub(super) const WRAPPER_KEY: &str = "log";
/// The fields that a line of plain text may have too.
const ADDED_FIELDS: [&str; 8] =
    [LEVEL_FIELD, "severity", "facility", "stream", "pod", "node_name", "container_id", "file_path"];

/// Returns true if a line starts like a JSON object, unlike the message `{user} logged in`.
pub(super) fn is_document(line: &str) -> bool {
    line.trim_start().strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with(['"', '}']))
}

/// The queries that run on the records of one stream.
pub(crate) struct StreamQueries<'p> {
    stages: &'p [ConditionalStage],
    /// The steps of `logql` stages, in order.
    stored: Vec<&'p Step>,
    /// The names that those steps and the conditions read.
    read: Vec<&'p str>,
    /// The names that the steps use and that a message may have, the likeliest first.
    candidates: Vec<&'p str>,
}

impl<'p> StreamQueries<'p> {
    pub(crate) fn new(stages: &'p [ConditionalStage], labels: &Labels) -> Self {
        let (mut stored, mut conditions) = (Vec::new(), Vec::new());
        for stage in stages.iter().filter(|stage| stage.condition.iter().all(|query| query.selects(labels))) {
            stored.extend(stage.stage.query().iter().flat_map(|query| &query.steps));
            conditions.extend(stage.condition.iter().flat_map(|query| &query.steps));
        }
        let names = |are_dropped: bool| {
            let steps =
                stored.iter().chain(&conditions).filter(move |step| (step.kind == StepKind::Drop) == are_dropped);
            steps.flat_map(|step: &&'p Step| &step.names).map(String::as_str)
        };
        let read: Vec<_> = names(false).collect();
        let is_overwritten = |name: &str| {
            let mut before = stored.iter().take_while(|step| step.names.iter().all(|read| read != name));
            before.any(|step| step.sets(name))
        };
        let (overwritten, mut intact): (Vec<_>, Vec<_>) =
            read.iter().copied().filter(|name| may_name_message(name)).partition(|name| is_overwritten(name));
        // A wrong guess harms a template most, which would lack the message.
        let formatted = || stored.iter().filter(|step| step.is_formatter()).flat_map(|step| &step.names);
        intact.sort_by_key(|name| formatted().all(|read| read != name));
        // To drop or overwrite a rarer synonym is no reason to lose the message.
        let discarded = names(true).chain(overwritten).filter(|name| role_of_label(name) == MemberRole::Text(0));
        let candidates = intact.into_iter().chain(discarded).collect();
        Self { stages, stored, read, candidates }
    }

    /// Decides what the line of a record is, whose sender splits documents.
    pub(crate) fn recognize(&self, record: &mut PipelineRecord) {
        if record.is_unsplit() {
            return;
        }
        let mut name = record.message.take().unwrap_or_else(|| self.guess(record));
        if let Cow::Owned(label) = field_name(name.key.as_str()) {
            name.label = label.into();
        }
        if record.value(name.label.as_str()).is_some() {
            name.label = format!("{}_extracted", name.label.as_str()).into();
        }
        let line = record.record.line.as_str();
        let is_wrapped = is_document(line) && is_certain(&name, record) && self.unwraps(&name, record);
        name.is_secret = !name.is_guessed && self.stages.iter().any(|stage| stage.stage.redacts(name.key.as_str()));
        record.parsed.line = if is_wrapped { LineKind::Wrapped } else { LineKind::Message };
        if name.is_guessed && !(self.stored.is_empty() && self.read.is_empty()) {
            record.find_derived();
        }
        record.message = Some(name);
    }

    /// `send` seldom names the message, and earlier agents and protocols with a message of their own never do.
    fn guess(&self, record: &PipelineRecord) -> MessageName {
        let is_free = |name: &&str| {
            let is_parent = || record.record.metadata.iter().any(|(field, _)| is_inside(field.as_str(), name));
            record.value(name).is_none() && !is_parent()
        };
        let key = if self.candidates.contains(&WRAPPER_KEY) && is_of_container(record) {
            SharedText::from_static(WRAPPER_KEY)
        } else {
            self.candidates.iter().copied().find(is_free).map_or(SharedText::from_static("message"), Into::into)
        };
        MessageName::new(key, true)
    }

    /// Returns true if the queries were written for the outer document: they make its message the line and parse that, or they read or
    /// discard the message and read none of its members.
    fn unwraps(&self, name: &MessageName, record: &PipelineRecord) -> bool {
        let has_step = |kind, label: Option<&str>| {
            self.stored.iter().any(|step| step.kind == kind && label.is_none_or(|label| step.may_remove(label)))
        };
        let is_discarded = || has_step(StepKind::Drop, Some(name.label.as_str())) && has_step(StepKind::NewLine, None);
        if !self.read.iter().any(|read| name.is(read)) && !is_discarded() {
            return false;
        }
        let is_template = |step: &Step| step.kind == StepKind::NewLine && step.names.iter().any(|read| name.is(read));
        if self.stored.iter().skip_while(|step| !is_template(step)).any(|step| step.is_json) {
            return true;
        }
        let is_read = |key: &String| {
            let label = field_name(key);
            // A field or label hides the member of its name.
            let mut read = self.read.iter().filter(|read| record.value(read).is_none());
            read.any(|read| read == key || *read == label || is_inside(read, &label))
        };
        // Like `| json`, this ignores text after the document.
        let members = Map::deserialize(&mut serde_json::Deserializer::from_str(record.record.line.as_str()));
        members.is_ok_and(|members| !members.keys().any(is_read))
    }
}

/// Returns true if the line is known to have been a member of a document.
pub(super) fn is_certain(name: &MessageName, record: &PipelineRecord) -> bool {
    !name.is_guessed || is_of_container(record)
}

fn is_of_container(record: &PipelineRecord) -> bool {
    ["stream", "source"].iter().any(|name| matches!(record.value(name), Some("stdout" | "stderr")))
}

/// Returns true if `name` is that of a field, label or JSON path inside the member `parent`.
pub(super) fn is_inside(name: &str, parent: &str) -> bool {
    name.strip_prefix(parent).is_some_and(|rest| rest.starts_with(['.', '_', '[']))
}

/// Returns true if a line whose sender has not named it may have been the member `name`.
pub(super) fn may_name_message(name: &str) -> bool {
    matches!(role_of_label(name), MemberRole::Text(_)) && !is_vague_message_key(name)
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

/// Rebuilds the document. A name with dots may have been one key or several, so it becomes both.
pub(super) fn document(input: &PipelineInput<'_>, message_key: Option<&str>) -> Value {
    let mut document = Map::new();
    for (name, text) in input.metadata.iter().copied().chain(input.labels.iter()) {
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
    document.extend(message_key.map(|key| (key.to_owned(), input.line.into())));
    document.into()
}
