//! The members of a document that is still in the line, because it was too large to split, had no message, or is a raw Kafka message.

use std::ops::Range;

use millpond_base::label::field_name;
use millpond_base::limits::LABEL_NAME_BYTES_MAX;
use millpond_base::record::SharedText;
use millpond_decode::normalize::{MemberRole, TextPairs, role};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::split::is_document;
use crate::record::PipelineRecord;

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

    /// Returns true if the document has, or may have had, a value for the member that LogQL spells as `label`.
    pub(super) fn may_have(&self, label: &str) -> bool {
        let has_value = |place: &Range<usize>| !matches!(&self.document.as_str()[place.clone()], "null" | r#""""#);
        self.is_partial || self.places.iter().any(|(name, place)| field_name(name) == label && has_value(place))
    }

    /// Returns each with a slice of the document as its value, so a string keeps its escapes.
    pub(super) fn spelled(&self) -> TextPairs {
        let spelled = |(name, place): &(String, Range<usize>)| {
            let text = &self.document.as_str()[place.clone()];
            let text = text.strip_prefix('"').map_or(text, |rest| rest.strip_suffix('"').unwrap_or(rest));
            (name.as_str().into(), SharedText::within(self.document.buffer(), text))
        };
        self.places.iter().map(spelled).collect()
    }

    /// Returns the field that LogQL would spell as `label`.
    pub(super) fn field(&self, label: &str) -> Option<(SharedText, SharedText)> {
        let (name, place) = self.places.iter().find(|(name, _)| field_name(name) == label)?;
        let text = &self.document.as_str()[place.clone()];
        let value = if text.starts_with('"') { first_value::<String>(text)?.0.into() } else { text.into() };
        Some((name.as_str().into(), value))
    }

    /// Returns the document with `null` for the members whose fields would be gone, had it not been too large to split. A document without
    /// a message is the line in any size, and so stays.
    pub(super) fn without(&self, is_removed: impl Fn(&str) -> bool) -> Option<String> {
        let (text, mut output, mut at) = (self.document.as_str(), String::new(), 0);
        let is_message = |(name, place): &(String, Range<usize>)| {
            role(name.as_bytes()).text_rank(text[place.clone()].starts_with('"')).is_some()
        };
        self.places.iter().any(is_message).then_some(())?;
        for (name, place) in &self.places {
            if role(name.as_bytes()) == MemberRole::Other && is_removed(&field_name(name)) {
                output.extend([&text[at..place.start], "null"]);
                at = place.end;
            }
        }
        (at > 0).then(|| output + &text[at..])
    }
}
