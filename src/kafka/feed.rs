//! Gives the binary and null values of a Kafka message back to the consumer of a feed, wherever its stages have put them.
//!
//! Stages see only text, and their output does not say where a character came from. So they run again on a copy of the record in which the
//! stored bytes differ. The characters that then differ in the output stand for bytes. If a stage treats the copy in another way, such as a
//! pattern that no longer matches, the stored values that have a character decide.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::BTreeSet;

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

/// The binary values of a stored record.
struct Sources<'a> {
    binary: Vec<&'a str>,
    /// The characters that only those have.
    only_bytes: BTreeSet<char>,
}

impl<'a> Sources<'a> {
    /// Takes each value, and whether it is binary.
    fn new(values: impl Iterator<Item = (&'a str, bool)>) -> Self {
        let (binary, text): (Vec<_>, Vec<_>) = values.partition(|(_, is_binary)| *is_binary);
        let binary = Vec::from_iter(binary.into_iter().map(|(value, _)| value));
        let mut only_bytes = BTreeSet::new();
        only_bytes.extend(binary.iter().flat_map(|value| value.chars()));
        for character in text.iter().flat_map(|(value, _)| value.chars()) {
            only_bytes.remove(&character);
        }
        Self { binary, only_bytes }
    }

    fn bytes_of(&self, text: &str) -> Vec<u8> {
        let is_binary = self.binary.iter().any(|value| value.contains(text));
        to_bytes(text.chars().map(|character| (character, is_binary || self.only_bytes.contains(&character))))
    }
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
    let sources = LazyCell::new(|| {
        let fields = metadata.iter().zip(&swapped.1).map(|((_, own), (_, copy))| (&**own, own != copy));
        let labels = labels.iter().map(|(_, value)| (value, false));
        Sources::new(fields.chain(labels).chain([(&**line, *line != swapped.0)]))
    });
    let without_nulls = LazyCell::new(|| run(replace_non_text(line, metadata, |text| text.unwrap_or(NULL).to_owned())));
    let sent = |name: Option<&str>, text| {
        if str::is_empty(text) && without_nulls.values(name).any(|copy| copy == NULL) {
            return None;
        }
        if text.is_ascii() {
            return Some(Cow::from(text.as_bytes()));
        }
        let bytes = with_other_bytes.values(name).find_map(|copy| bytes_of(text, copy));
        Some(bytes.unwrap_or_else(|| sources.bytes_of(text)).into())
    };
    let values = Vec::from_iter(output.fields.iter().map(|(name, value)| sent(Some(name), value)));
    let names = output.fields.iter().map(|(name, _)| sent_name(name).as_bytes());
    let headers = Vec::from_iter(names.zip(values.iter().map(Option::as_deref)));
    let (key, value) = (output.labels.to_string(), sent(None, &output.line));
    let timestamp = timestamp.div_euclid(1_000_000);
    read(&Message { timestamp, key: Some(key.as_bytes()), value: value.as_deref(), headers: &headers })
}

impl Output {
    /// Returns the values of a field, or without a name the line. A parser may have taken the name from bytes that differ in this copy.
    fn values<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        let is_named =
            move |own: &str| name.is_some_and(|name| own == name || own.chars().map(other_byte).eq(name.chars()));
        let fields = self.fields.iter().filter(move |(own, _)| is_named(own)).map(|(_, value)| &**value);
        fields.chain(name.is_none().then_some(&*self.line))
    }
}

/// Swaps a character that may stand for a byte with its neighbour, which has the same length and is nearly always of the same class.
fn other_byte(character: char) -> char {
    u8::try_from(character).ok().filter(|byte| !byte.is_ascii()).map_or(character, |byte| char::from(byte ^ 1))
}

/// Returns `text` with a byte for each character that was swapped in `copy`. `None` if the two differ in another way.
fn bytes_of(text: &str, copy: &str) -> Option<Vec<u8>> {
    let pairs = text.chars().zip(copy.chars());
    let is_aligned =
        text.len() == copy.len() && pairs.clone().all(|(own, other)| [own, other_byte(own)].contains(&other));
    is_aligned.then(|| to_bytes(pairs.map(|(own, other)| (own, own != other))))
}

/// Encodes each character as the byte that it stands for, or else as UTF-8.
fn to_bytes(characters: impl Iterator<Item = (char, bool)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (character, is_byte) in characters {
        match u8::try_from(character).ok().filter(|_| is_byte) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}
