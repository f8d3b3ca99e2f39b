//! Stores a Kafka message as a record, and restores it byte for byte.
//!
//! | message | record |
//! |---|---|
//! | value | the line |
//! | key, unless null | the field `kafka_key` |
//! | headers | the fields `header_NAME`, in order |
//! | a timestamp that ingest would reject | the field `original_timestamp`, in milliseconds |
//!
//! The field `kafka_encoding` lists the exceptions, such as `value=null,2=binary`. Each names `value`, `key` or a header's index:
//!
//! - `null`: the empty text stands for null.
//! - `binary`: the bytes are not UTF-8, and characters of Latin-1 stand for some. Unlike Base64, this leaves the text inside a binary
//!   message open to search and redaction.
//! - `hybrid`: the same with [`StandIns::Phonetic`].
//! - `binary-name`: a header's name is not UTF-8, and is stored as Latin-1.
//! - `numbered`: the name has a suffix such as `_2`, because queries could not tell it from a later header's.
//! - `marked`: the same with [`NUMBER_MARK`], because only Loki's routes could not.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};

use bytes::Bytes;
use millpond_base::id::ClusterVersion;
pub(super) use millpond_base::label::KAFKA_ENCODING_FIELD as ENCODING_FIELD;
use millpond_base::label::{NUMBER_MARK, Spelling, label_name};
use millpond_base::limits::{KAFKA_LINE_BYTES_MAX, LABEL_NAME_BYTES_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_base::routing::{FIELD_BYTES, record_cost};

use super::stand_ins::{StandIns, latin1, latin1_len};
use super::{Header, Message};
use crate::normalize::{DETECTED_LEVEL, HEADER_PREFIX, ORIGINAL_TIMESTAMP, TextPairs, level_of_fields};
use crate::protocol::{MemoryReservationCallback, ProtocolError};

const KEY_FIELD: &str = "kafka_key";
const NULL: &str = "null";
const BINARY: &str = "binary";
const HYBRID: &str = "hybrid";
const BINARY_NAME: &str = "binary-name";
const NUMBERED: &str = "numbered";
const MARKED: &str = "marked";
// A record has the same `stable_cost` in both spellings.
const _: () = assert!(MARKED.len() + NUMBER_MARK.len_utf8() == NUMBERED.len() + "_".len());
/// The most that the level and the original timestamp add to a record's cost.
const VARYING_BYTES_MAX: usize = "detected_levelcriticaloriginal_timestamp-9223372036854775808".len() + 2 * FIELD_BYTES;
/// The memory of a field, without its text.
const FIELD_MEMORY: usize = size_of::<(SharedText, SharedText)>();

/// Returns a bound of the record's cost that depends neither on the time of arrival nor on the build, so a retry is cut into the same parts.
pub fn stable_cost(record: &Record) -> usize {
    let varying = record.metadata.iter().filter(|(name, _)| *name == DETECTED_LEVEL || *name == ORIGINAL_TIMESTAMP);
    let varying: usize = varying.map(|(name, value)| name.len() + value.len() + FIELD_BYTES).sum();
    record_cost(record) - varying + VARYING_BYTES_MAX
}

/// Returns true for the fields that say how to restore a message. They hold none of its text.
pub fn describes_encoding(name: &SharedText) -> bool {
    name.as_bytes() == ENCODING_FIELD.as_bytes() || *name == ORIGINAL_TIMESTAMP
}

/// Returns the name of the header that a field stores. Redacting a field's name puts an underscore before it.
fn header_name(field: &str) -> Option<&str> {
    field.trim_start_matches('_').strip_prefix(HEADER_PREFIX)
}

/// Keeps a header's field recognizable if a redaction has replaced the prefix together with the name, as it does for an e-mail address.
pub fn keep_header_prefix(sent: &SharedText, redacted: &mut SharedText) {
    if header_name(sent.as_str()).is_some() && header_name(redacted.as_str()).is_none() {
        let mut name = format!("{HEADER_PREFIX}{}", redacted.as_str().trim_start_matches('_'));
        name.truncate(name.floor_char_boundary(LABEL_NAME_BYTES_MAX));
        *redacted = name.into();
    }
}

/// The field name of a header.
struct HeaderField {
    sent: Bytes,
    name: SharedText,
    is_binary: bool,
    numbering: Option<&'static str>,
}

/// Builds the records of one batch. Their text shares its buffer.
pub(super) struct RecordBuilder<'a> {
    messages: &'a Bytes,
    spelling: Spelling,
    /// The fields of the previous message with headers. The next one usually has the same.
    header_fields: Vec<HeaderField>,
    exceptions: String,
}

impl<'a> RecordBuilder<'a> {
    pub(super) fn new(messages: &'a Bytes, spelling: Spelling) -> Self {
        Self { messages, spelling, header_fields: Vec::new(), exceptions: String::new() }
    }

    /// Returns the line and the fields of a message in the batch. They may exceed the limits.
    pub(super) fn build(
        &mut self,
        message: &Message<'_>,
        keeps_timestamp: bool,
        reserve: MemoryReservationCallback<'_>,
    ) -> Result<(SharedText, TextPairs), ProtocolError> {
        let line = self.text(message.value, "value", reserve)?;
        // One more is for the level.
        let capacity = usize::from(message.key.is_some()) + message.headers.len() + 1;
        reserve_or_fail((capacity - 1) * FIELD_MEMORY, reserve)?;
        let mut fields = Vec::with_capacity(capacity);
        if message.key.is_some() {
            fields.push((SharedText::from_static(KEY_FIELD), self.text(message.key, "key", reserve)?));
        }
        if !message.headers.is_empty() {
            self.add_headers(message.headers, &mut fields, reserve)?;
        }
        if !self.exceptions.is_empty() {
            reserve_or_fail(self.exceptions.capacity(), reserve)?;
            fields.push((SharedText::from_static(ENCODING_FIELD), std::mem::take(&mut self.exceptions).into()));
        }
        if keeps_timestamp {
            fields.push((ORIGINAL_TIMESTAMP, message.timestamp.to_string().into()));
        }
        reserve_or_fail((fields.capacity() - capacity) * FIELD_MEMORY, reserve)?;
        Ok((line, fields))
    }

    fn add_headers(
        &mut self,
        headers: &[Header<'_>],
        fields: &mut TextPairs,
        reserve: MemoryReservationCallback<'_>,
    ) -> Result<(), ProtocolError> {
        if !self.header_fields.iter().map(|field| &*field.sent).eq(headers.iter().map(|(name, _)| *name)) {
            self.name_headers(headers, reserve)?;
        }
        for (index, (_, value)) in headers.iter().enumerate() {
            let HeaderField { is_binary, numbering, .. } = self.header_fields[index];
            for exception in is_binary.then_some(BINARY_NAME).into_iter().chain(numbering) {
                self.note(index, exception);
            }
            fields.push((self.header_fields[index].name.clone(), self.text(*value, index, reserve)?));
        }
        if let Some(level) = level_of_fields(headers.iter().map(|(name, value)| (*name, value.unwrap_or_default()))) {
            fields.push((DETECTED_LEVEL, SharedText::from_static(level.name())));
        }
        Ok(())
    }

    /// Gives each header a name that is unique in queries. The last of equal names stays as it is, as for other protocols.
    fn name_headers(
        &mut self,
        headers: &[Header<'_>],
        reserve: MemoryReservationCallback<'_>,
    ) -> Result<(), ProtocolError> {
        let (mut taken, mut spelled, mut number) = (BTreeSet::new(), BTreeSet::new(), 1);
        self.header_fields.clear();
        for (sent, _) in headers.iter().rev() {
            let kept = within_limit(sent, LABEL_NAME_BYTES_MAX);
            // `taken` and `spelled` hold copies of the name.
            reserve_or_fail(size_of::<HeaderField>() + 3 * (HEADER_PREFIX.len() + latin1_len(kept)), reserve)?;
            let text = std::str::from_utf8(kept).map_or_else(|_| latin1(kept).into(), Cow::from);
            let (mut name, mut numbering) = (format!("{HEADER_PREFIX}{text}"), None);
            let spelling = self.spelling.name_of(&name).into_owned();
            let (mark, exception) =
                if !spelling.is_ascii() && spelled.insert(spelling) { (NUMBER_MARK, MARKED) } else { ('_', NUMBERED) };
            while !taken.insert(label_name(&name).into_owned()) {
                number += 1;
                (name, numbering) = (format!("{HEADER_PREFIX}{text}{mark}{number}"), Some(exception));
            }
            let (sent, is_binary) = (self.messages.slice_ref(sent), matches!(text, Cow::Owned(_)));
            self.header_fields.push(HeaderField { sent, name: name.into(), is_binary, numbering });
        }
        self.header_fields.reverse();
        Ok(())
    }

    #[inline]
    fn text(
        &mut self,
        bytes: Option<&[u8]>,
        place: impl Display,
        reserve: MemoryReservationCallback<'_>,
    ) -> Result<SharedText, ProtocolError> {
        let Some(bytes) = bytes else {
            self.note(place, NULL);
            return Ok(SharedText::default());
        };
        if let Some(text) = SharedText::from_utf8(self.messages.slice_ref(bytes)) {
            return Ok(text);
        }
        self.note(place, BINARY);
        let kept = within_limit(bytes, KAFKA_LINE_BYTES_MAX);
        reserve_or_fail(latin1_len(kept), reserve)?;
        Ok(latin1(kept).into())
    }

    fn note(&mut self, place: impl Display, exception: &str) {
        let comma = if self.exceptions.is_empty() { "" } else { "," };
        write!(self.exceptions, "{comma}{place}={exception}").expect("writing to a string cannot fail");
    }
}

fn reserve_or_fail(bytes: usize, reserve: MemoryReservationCallback<'_>) -> Result<(), ProtocolError> {
    if bytes == 0 || reserve(bytes) { Ok(()) } else { Err(ProtocolError::OutOfMemory) }
}

/// Shortens bytes that exceed `limit` to the least that still does, so that little is copied for a record that will be rejected.
fn within_limit(bytes: &[u8], limit: usize) -> &[u8] {
    &bytes[..bytes.len().min(limit + 1)]
}

/// Returns a function that takes the names of a record's fields in order, and says what the list of exceptions calls each.
fn places() -> impl FnMut(&str) -> Option<String> {
    let mut headers = 0_usize..;
    move |name| {
        if name == KEY_FIELD {
            return Some("key".to_owned());
        }
        header_name(name).and_then(|_| headers.next()).map(|index| index.to_string())
    }
}

/// Turns the UTF-8 inside a decoded record's binary values back into text, so that it can be searched, redacted and deleted.
///
/// Until then, each byte is a character of Latin-1. Limits and the parts of a batch go by that size, which is the same in every build.
pub fn reveal_text(Record { line, metadata, .. }: &mut Record, version: ClusterVersion) {
    let lists_binary = |(name, list): &(SharedText, SharedText)| {
        name.as_bytes() == ENCODING_FIELD.as_bytes() && list.as_str().contains(BINARY)
    };
    let Some(at) = metadata.iter().position(lists_binary) else { return };
    let mut exceptions = Vec::from_iter(metadata[at].1.as_str().split(',').map(str::to_owned));
    let mut place = places();
    let fields = metadata.iter_mut().filter_map(|(name, value)| Some((place(name.as_str())?, value)));
    for (place, text) in fields.chain([("value".to_owned(), line)]) {
        let binary = format!("{place}={BINARY}");
        let Some(exception) = exceptions.iter_mut().find(|exception| **exception == binary) else { continue };
        // Older nodes know only Latin-1.
        let (stand_ins, readable) =
            StandIns::readable(&StandIns::Latin1.bytes(text.as_str()), version >= ClusterVersion::RECOVERY);
        *text = readable.into();
        if stand_ins == StandIns::Phonetic {
            *exception = format!("{place}={HYBRID}");
        }
    }
    metadata[at].1 = exceptions.join(",").into();
}

/// How a value was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentAs {
    Text,
    Null,
    Binary(StandIns),
}

/// The content of a record's field `kafka_encoding`.
struct Exceptions<'a>(BTreeSet<&'a str>);

impl<'a> Exceptions<'a> {
    fn of(fields: &'a [(String, String)]) -> Self {
        Self(field(fields, ENCODING_FIELD.as_bytes()).into_iter().flat_map(|list| list.split(',')).collect())
    }

    fn has(&self, place: &dyn Display, exception: &str) -> bool {
        !self.0.is_empty() && self.0.contains(&*format!("{place}={exception}"))
    }

    fn sent_as(&self, place: &dyn Display, text: &str) -> SentAs {
        if text.is_empty() && self.has(place, NULL) {
            SentAs::Null
        } else if self.has(place, BINARY) {
            SentAs::Binary(StandIns::Latin1)
        } else if self.has(place, HYBRID) {
            SentAs::Binary(StandIns::Phonetic)
        } else {
            SentAs::Text
        }
    }
}

fn field<'a>(fields: &'a [(String, String)], wanted: &[u8]) -> Option<&'a str> {
    fields.iter().find(|(name, _)| name.as_bytes() == wanted).map(|(_, value)| &**value)
}

type StoredBytes<'a> = Option<Cow<'a, [u8]>>;

/// A message restored from a record.
#[derive(Debug)]
pub struct StoredMessage<'a> {
    timestamp: i64,
    key: StoredBytes<'a>,
    value: StoredBytes<'a>,
    headers: Vec<(Cow<'a, [u8]>, StoredBytes<'a>)>,
}

impl<'a> StoredMessage<'a> {
    /// Any protocol can write a record with the topic's label, so fields that make no sense are ignored.
    pub fn new(timestamp: i64, line: &'a str, fields: &'a [(String, String)]) -> Self {
        let exceptions = Exceptions::of(fields);
        let restore = |text: &'a str, place: &dyn Display| match exceptions.sent_as(place, text) {
            SentAs::Text => Some(text.as_bytes().into()),
            SentAs::Null => None,
            SentAs::Binary(stand_ins) => Some(stand_ins.bytes(text).into()),
        };
        let headers = fields.iter().filter_map(|(name, value)| Some((header_name(name)?, value)));
        let headers = headers.enumerate().map(|(index, (name, value))| {
            let name = name
                .rsplit_once(['_', NUMBER_MARK])
                .filter(|_| exceptions.has(&index, NUMBERED) || exceptions.has(&index, MARKED))
                .map_or(name, |(name, _)| name);
            let is_binary = exceptions.has(&index, BINARY_NAME);
            (
                if is_binary { StandIns::Latin1.bytes(name).into() } else { name.as_bytes().into() },
                restore(value, &index),
            )
        });
        let original = field(fields, ORIGINAL_TIMESTAMP.as_bytes()).and_then(|time| time.parse().ok());
        Self {
            timestamp: original.unwrap_or(timestamp.div_euclid(1_000_000)),
            key: field(fields, KEY_FIELD.as_bytes()).and_then(|key| restore(key, &"key")),
            value: restore(line, &"value"),
            headers: headers.collect(),
        }
    }

    pub fn with_message<T>(&self, read: impl FnOnce(&Message<'_>) -> T) -> T {
        let headers: Vec<_> = self.headers.iter().map(|(name, value)| (&**name, value.as_deref())).collect();
        let (key, value) = (self.key.as_deref(), self.value.as_deref());
        read(&Message { timestamp: self.timestamp, key, value, headers: &headers })
    }
}

/// Returns how a record's line was sent, and each of its fields.
pub fn sent_as(line: &str, fields: &[(String, String)]) -> (SentAs, Vec<SentAs>) {
    let (exceptions, mut place) = (Exceptions::of(fields), places());
    let of_field =
        |(name, text): &(String, String)| place(name).map_or(SentAs::Text, |at| exceptions.sent_as(&at, text));
    (exceptions.sent_as(&"value", line), fields.iter().map(of_field).collect())
}
