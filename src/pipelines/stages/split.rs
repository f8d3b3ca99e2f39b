//! What `| json` needs to know of a record that its sender has already split into a message and fields.

use millpond_base::label::sent_name;
use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_decode::normalize::{MemberRole, is_vague_message_key, role};
use millpond_query::pipeline::PipelineInput;
use serde_json::{Map, Value};

/// The member in which container runtimes wrap a line, which is often JSON itself.
pub(super) const WRAPPER_KEY: &str = "log";
/// The usual names of a message.
pub(super) const MESSAGE_KEYS: [&str; 3] = ["message", "msg", WRAPPER_KEY];
/// The fields that a line of plain text may have too.
const ADDED_FIELDS: [&str; 8] =
    [LEVEL_FIELD, "severity", "facility", "stream", "pod", "node_name", "container_id", "file_path"];

/// Returns true if a line starts like a JSON object, unlike the message `{user} logged in`.
pub(super) fn is_document(line: &str) -> bool {
    line.trim_start().strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with(['"', '}']))
}

/// Returns true if the line may have been the member `name`. Most records do not say which it was.
pub(super) fn may_name_message(name: &str, known_key: Option<&str>) -> bool {
    match known_key {
        Some(key) => name == key || MESSAGE_KEYS.contains(&name),
        None => matches!(role_of_label(name), MemberRole::Text(_)) && !is_vague_message_key(name.as_bytes()),
    }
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
pub(super) fn document<'a>(input: &PipelineInput<'a>, message_keys: impl Iterator<Item = &'a str>) -> Value {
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
    message_keys.for_each(|key| drop(document.insert(key.to_owned(), input.line.into())));
    document.into()
}
