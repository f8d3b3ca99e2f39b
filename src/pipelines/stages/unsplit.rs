//! The members of a document that is still in the line, because it was too large to split, had no message, or is a raw Kafka message.

use std::cell::LazyCell;
use std::ops::Range;

use millpond_base::label::field_name;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, REDACTION_SEARCHED_SECRETS_MAX};
use millpond_base::record::SharedText;
use millpond_decode::normalize::{MemberRole, role};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::redact::distinct_words;
use super::split::is_document;
use crate::record::{PipelineRecord, UnstoredSecret};

pub(super) struct Members {
    document: SharedText,
    /// The name with dots that each would have as a field, and the place of its value.
    places: Vec<(String, Range<usize>)>,
    /// Set if the document is cut or damaged, so that it may have had others.
    is_partial: bool,
}

/// Returns the JSON value that starts the text, and its length.
fn first_value<T: DeserializeOwned>(text: &str) -> Option<(T, usize)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    Some((values.next()?.ok()?, values.byte_offset()))
}

impl Members {
    /// Returns those of a record whose sender would otherwise have made them fields.
    pub(super) fn of_unsplit(record: &PipelineRecord) -> Option<Self> {
        record.is_unsplit().then(|| Self::of(&record.record.line)).flatten()
    }

    pub(super) fn of(line: &SharedText) -> Option<Self> {
        is_document(line.as_str()).then(|| {
            let mut places = Vec::new();
            let is_partial = Self::scan(line.as_str(), &mut places).is_none();
            Self { document: line.clone(), places, is_partial }
        })
    }

    /// Returns `None` if the document does not end properly.
    fn scan(text: &str, places: &mut Vec<(String, Range<usize>)>) -> Option<()> {
        let (mut rest, mut path, mut parents) = (text.trim_start().strip_prefix('{')?, String::new(), vec![0]);
        while let Some(&parent) = parents.last() {
            rest = rest.trim_start_matches([',', ' ', '\t', '\r', '\n']);
            if let Some(after) = rest.strip_prefix('}') {
                rest = after;
                parents.pop();
                continue;
            }
            let (key, length) = first_value::<String>(rest)?;
            rest = rest[length..].trim_start().strip_prefix(':')?.trim_start();
            path.truncate(parent);
            path.push_str(&key);
            if let Some(inner) = rest.strip_prefix('{') {
                rest = inner;
                path.push('.');
                parents.push(path.len());
                continue;
            }
            // A value that cannot be read may run to the end.
            let length = first_value::<IgnoredAny>(rest).map_or(rest.len(), |(_, length)| length);
            let start = text.len() - rest.len();
            // No field has a longer name, and a path is copied for each member.
            places.extend((path.len() <= LABEL_NAME_BYTES_MAX).then(|| (path.clone(), start..start + length)));
            rest = &rest[length..];
        }
        Some(())
    }

    fn text(&self, place: &Range<usize>) -> &str {
        &self.document.as_str()[place.clone()]
    }

    /// Returns the value of the member that LogQL spells as `label`, as the document has it.
    fn value(&self, label: &str) -> Option<&str> {
        let named = self.places.iter().filter(|(name, _)| field_name(name) == label);
        named.map(|(_, place)| self.text(place)).find(|text| !matches!(*text, "null" | r#""""#))
    }

    fn message_place(&self) -> Option<&Range<usize>> {
        let rank = |name: &str, place| role(name.as_bytes()).text_rank(self.text(place).starts_with('"'));
        let ranked = self.places.iter().filter_map(|(name, place)| Some((rank(name, place)?, place)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, place)| place)
    }

    fn message(&self) -> Option<&str> {
        self.message_place().map(|place| self.text(place))
    }

    /// Returns the document with another message.
    pub(super) fn with_message(&self, message: &str) -> Option<String> {
        let (text, place) = (self.document.as_str(), self.message_place()?);
        Some(format!("{}{}{}", &text[..place.start], serde_json::Value::from(message), &text[place.end..]))
    }

    /// Returns what would be the line if the document were split.
    pub(super) fn message_text(&self) -> Option<String> {
        Some(first_value(self.message()?)?.0)
    }

    /// Returns true if the document has, or may have had, a value for `label`.
    pub(super) fn may_have(&self, label: &str) -> bool {
        self.is_partial || self.value(label).is_some()
    }

    /// Returns the field that `| json` would extract as `label`.
    pub(super) fn field(&self, label: &str) -> Option<(SharedText, SharedText)> {
        let text = self.value(label)?;
        let value = if text.starts_with('"') { first_value::<String>(text)?.0.into() } else { text.into() };
        Some((label.into(), value))
    }

    /// Returns the places where the message repeats a secret member, and with `are_unnamed` those members themselves.
    pub(super) fn secrets(&self, is_secret: impl Fn(&str) -> bool, are_unnamed: bool) -> Vec<UnstoredSecret> {
        let values = self.places.iter().filter(|(name, _)| is_secret(name)).map(|(_, place)| self.text(place));
        let values =
            values.map(|text| text.strip_prefix('"').map_or(text, |rest| rest.strip_suffix('"').unwrap_or(rest)));
        let message = LazyCell::new(|| self.message().unwrap_or_default());
        let repeated = values.clone().take(REDACTION_SEARCHED_SECRETS_MAX).flat_map(|value| {
            let message = *message;
            distinct_words(message.as_bytes(), value.as_bytes()).map(move |span| &message[span])
        });
        let secret =
            |text| UnstoredSecret { value: SharedText::within(self.document.buffer(), text), is_captured: false };
        values.filter(|_| are_unnamed).chain(repeated).map(secret).collect()
    }

    /// Returns the document with `null` for the members whose values would be gone, had it not been too large to split. A document without
    /// a message is the line in any size, and so stays.
    pub(super) fn without(&self, is_removed: impl Fn(&str) -> bool) -> Option<String> {
        let (text, mut output, mut at) = (self.document.as_str(), String::new(), 0);
        self.message()?;
        for (name, place) in &self.places {
            let is_inside_message =
                name.split_once('.').is_some_and(|(outer, _)| role(outer.as_bytes()).text_rank(false).is_some());
            if role(name.as_bytes()) == MemberRole::Other && !is_inside_message && is_removed(&field_name(name)) {
                output.extend([&text[at..place.start], "null"]);
                at = place.end;
            }
        }
        (at > 0).then(|| output + &text[at..])
    }
}
