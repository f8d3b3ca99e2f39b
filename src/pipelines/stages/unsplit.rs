//! The members of a document that is still in the line or in a field, because it was too large to split or had no message.

use std::ops::Range;

use millpond_base::label::field_name;
use millpond_base::limits::LABEL_NAME_BYTES_MAX;
use millpond_base::record::SharedText;
use millpond_decode::normalize::role;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::split::is_document;
use crate::record::PipelineRecord;

pub(super) struct Members {
    pub(super) document: SharedText,
    /// The name with dots that each would have as a field, and the place of its value.
    pub(super) places: Vec<(String, Range<usize>)>,
    /// Set if the document may have others, because it is cut or damaged.
    pub(super) is_partial: bool,
}

/// Returns the value of a field, given its JSON text.
pub(super) fn decoded(text: &str) -> Option<SharedText> {
    match text {
        "null" => Some(SharedText::default()),
        _ if text.starts_with('"') => Some(first_value::<String>(text)?.0.into()),
        _ => Some(text.into()),
    }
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

    /// Returns `None` if it has not found all.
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
            if let Some(inner) = rest.strip_prefix('{').filter(|inner| !inner.trim_start().starts_with('}')) {
                rest = inner;
                path.push('.');
                parents.push(path.len());
                continue;
            }
            // A value that cannot be read may run to the end.
            let length = first_value::<IgnoredAny>(rest).map_or(rest.len(), |(_, length)| length);
            let start = text.len() - rest.len();
            // No field has an empty or a longer name, and a path is copied for each member.
            let name = &path[path.ceil_char_boundary(path.len().saturating_sub(LABEL_NAME_BYTES_MAX))..];
            places.push((if name.is_empty() { "_" } else { name }.to_owned(), start..start + length));
            rest = &rest[length..];
        }
        rest.trim().is_empty().then_some(())
    }

    pub(super) fn text(&self, place: &Range<usize>) -> &str {
        &self.document.as_str()[place.clone()]
    }

    /// Returns the document with new values for the members at these ascending indexes. `None` removes a value.
    pub(super) fn with_values<'v>(&self, values: impl IntoIterator<Item = (usize, Option<&'v str>)>) -> String {
        let (text, mut document, mut end) = (self.document.as_str(), String::new(), 0);
        for (at, new) in values {
            let place = &self.places[at].1;
            let is_list =
                |new| self.text(place).starts_with('[') && serde_json::from_str::<Vec<IgnoredAny>>(new).is_ok();
            document.push_str(&text[end..place.start]);
            match new {
                Some(new) if is_list(new) => document.push_str(new),
                _ => document.push_str(&Value::from(new).to_string()),
            }
            end = place.end;
        }
        document + &text[end..]
    }

    /// Returns the value of the member that LogQL spells as `label`, as the document has it.
    fn value(&self, label: &str) -> Option<&str> {
        let named = self.places.iter().filter(|(name, _)| field_name(name) == label);
        named.map(|(_, place)| self.text(place)).find(|text| !matches!(*text, "null" | r#""""#))
    }

    /// Returns the index of the member that becomes the line of a smaller document.
    pub(super) fn message(&self) -> Option<usize> {
        let rank = |(name, place): &(String, Range<usize>)| {
            let text = self.text(place);
            Some((text == r#""""#, role(name.as_bytes()).text_rank(text.starts_with('"')).filter(|_| text != "null")?))
        };
        self.places.iter().enumerate().filter_map(|(at, member)| Some((rank(member)?, at))).min().map(|(_, at)| at)
    }

    /// Returns true if the document has, or may have had, a value for `label`.
    pub(super) fn may_have(&self, label: &str) -> bool {
        self.is_partial || self.value(label).is_some()
    }

    /// Returns the field that `| json` would extract as `label`.
    pub(super) fn field(&self, label: &str) -> Option<(SharedText, SharedText)> {
        Some((label.into(), decoded(self.value(label)?)?))
    }
}
