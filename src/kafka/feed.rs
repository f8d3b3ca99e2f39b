//! Gives the binary and null values of a Kafka message back to the consumer of a feed, wherever its stages have put them.
//!
//! Stages see only text, and their output does not say where a character came from. So they run again on a copy of the record in which the
//! stored bytes differ. The characters that then differ in the output stand for bytes.

use std::borrow::Cow;
use std::cell::LazyCell;

use millpond_base::label::{Labels, sent_name};
use millpond_decode::protocol::kafka::{Message, replace_non_text};
use millpond_query::partial::{NameValuePairs, PartialRecord, lists_kafka_exceptions};
use millpond_query::pipeline::{LabelOrigin, LogPipeline, PipelineInput};

/// Takes the place of a null in the copy that finds those.
const NULL: &str = "\0";

/// A record after a feed's stages.
struct Output {
    labels: Labels,
    line: String,
    fields: NameValuePairs,
}

/// Returns true if the record may need [`with_message`].
pub(crate) fn has_exceptions(record: &PartialRecord) -> bool {
    record.metadata.iter().any(|(name, value)| lists_kafka_exceptions(name, value))
}

/// Runs the stages on a stored record, and passes the resulting message to `read`.
pub(crate) fn with_message<T>(
    stages: &LogPipeline,
    labels: &Labels,
    PartialRecord { timestamp, line, metadata, .. }: &PartialRecord,
    read: impl FnOnce(&Message<'_>) -> T,
) -> T {
    let run = |(line, fields): (String, NameValuePairs)| {
        if stages.has_only_leading_filters() {
            return Output { labels: labels.clone(), line, fields };
        }
        let metadata = Vec::from_iter(fields.iter().map(|(name, value)| (&**name, &**value)));
        let record = stages.rewrite(&PipelineInput { timestamp: *timestamp, line: &line, labels, metadata: &metadata });
        let parsed = record.fields.with_origin(LabelOrigin::Parsed).map(|(name, value)| (name.into(), value.into()));
        Output {
            labels: record.fields.stream().unwrap_or_else(|| labels.clone()),
            line: record.line.to_string(),
            fields: record.fields.metadata().into_iter().chain(parsed).collect(),
        }
    };
    let output = run((line.clone(), metadata.clone()));
    let other_bytes = |text: Option<&str>| text.unwrap_or_default().chars().map(other_byte).collect();
    let swapped = LazyCell::new(|| replace_non_text(line, metadata, other_bytes));
    let with_other_bytes = LazyCell::new(|| run(swapped.clone()));
    let is_part_of_binary = |text: &str| {
        let fields = metadata.iter().zip(&swapped.1).map(|((_, own), (_, copy))| (own, copy));
        fields.chain([(line, &swapped.0)]).any(|(own, copy)| own != copy && own.contains(text))
    };
    let without_nulls = LazyCell::new(|| run(replace_non_text(line, metadata, |text| text.unwrap_or(NULL).to_owned())));
    let sent = |name: Option<&str>, text| {
        if str::is_empty(text) && without_nulls.values(name).any(|copy| copy == NULL) {
            return None;
        }
        if text.is_ascii() {
            return Some(Cow::from(text.as_bytes()));
        }
        let bytes = with_other_bytes.values(name).find_map(|copy| bytes_of(text, copy));
        // A pattern with characters beyond ASCII may not match the copy.
        let bytes = bytes.or_else(|| is_part_of_binary(text).then(|| to_bytes(text, |_| true)));
        Some(bytes.map_or(text.as_bytes().into(), Cow::from))
    };
    let values = Vec::from_iter(output.fields.iter().map(|(name, value)| sent(Some(name), value)));
    let names = output.fields.iter().map(|(name, _)| sent_name(name).as_bytes());
    let headers = Vec::from_iter(names.zip(values.iter().map(Option::as_deref)));
    let (key, value) = (output.labels.to_string(), sent(None, &output.line));
    let timestamp = timestamp.div_euclid(1_000_000);
    read(&Message { timestamp, key: Some(key.as_bytes()), value: value.as_deref(), headers: &headers })
}

impl Output {
    /// Returns the values of a field, or without a name the line.
    fn values<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        let is_named = move |own: &str| name.is_some_and(|name| is_spelling_of(name, own));
        let fields = self.fields.iter().filter(move |(own, _)| is_named(own)).map(|(_, value)| &**value);
        fields.chain(name.is_none().then_some(&*self.line))
    }
}

/// Replaces a character that may stand for a byte with a Cyrillic letter, which has the same length and which no stage removes.
fn other_byte(character: char) -> char {
    let byte = u8::try_from(character).ok().filter(|byte| !byte.is_ascii());
    byte.and_then(|byte| char::from_u32(0x380 + u32::from(byte))).unwrap_or(character)
}

/// Returns true if a copy has a field under the name `other`. A parser may have taken it from bytes, of which some become underscores.
fn is_spelling_of(name: &str, other: &str) -> bool {
    let is_same =
        |(own, other): (char, char)| own == other || other_byte(own) == other || own == '_' && !other.is_ascii();
    name.chars().zip(other.chars()).all(is_same) && name.chars().count() == other.chars().count()
}

fn beyond_ascii(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|character| !character.is_ascii())
}

/// Returns `text` with a byte for each character beyond ASCII that differs in `copy`. The others may differ anyway, as after `b64enc`.
fn bytes_of(text: &str, copy: &str) -> Option<Vec<u8>> {
    let mut others = beyond_ascii(copy);
    let is_aligned = beyond_ascii(text).count() == beyond_ascii(copy).count();
    is_aligned.then(|| to_bytes(text, |own| others.next() != Some(own)))
}

/// Encodes text as UTF-8, except for the characters beyond ASCII for which `is_byte` returns true.
fn to_bytes(text: &str, mut is_byte: impl FnMut(char) -> bool) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        let is_byte = character.is_ascii() || is_byte(character);
        match u8::try_from(character).ok().filter(|_| is_byte) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use millpond_query::ast::PipelineStage;

    use super::*;

    #[test]
    fn a_binary_value_with_an_escape_keeps_its_bytes_under_a_binary_key() {
        let (line, metadata) =
            ("{\"größe\u{9f}\":\"Müller\\n\"}".into(), vec![("kafka_encoding".into(), "value=binary".into())]);
        let record = PartialRecord { stream: 0, offset: 0, timestamp: 0, line, metadata, parsed: Vec::new() };
        let stages = LogPipeline::new(&[PipelineStage::Unicode, PipelineStage::Json(Vec::new())]).unwrap();
        with_message(&stages, &Labels::new([("app", "a")]), &record, |message| {
            assert_eq!(message.headers.last().unwrap().1, Some(&b"M\xfcller\n"[..]));
        });
    }
}
