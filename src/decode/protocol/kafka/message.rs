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
//! - `binary`: the bytes are not UTF-8, and each is stored as the character with its number (Latin-1). Unlike Base64, this leaves the text
//!   inside a binary message open to search and redaction.
//! - `binary-name`: the same for a header's name.
//! - `numbered`: the name has a suffix such as `_2`, because queries could not tell it from a later header's.
//! - `marked`: the same with [`NUMBER_MARK`], because only Loki's routes could not.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};

use bytes::Bytes;
pub(super) use millpond_base::label::KAFKA_ENCODING_FIELD as ENCODING_FIELD;
use millpond_base::label::{NUMBER_MARK, Spelling, label_name};
use millpond_base::limits::{KAFKA_LINE_BYTES_MAX, LABEL_NAME_BYTES_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_base::routing::{FIELD_BYTES, record_cost};

use super::{Header, Message};
use crate::normalize::{DETECTED_LEVEL, HEADER_PREFIX, ORIGINAL_TIMESTAMP, TextPairs, level_of_fields};
use crate::protocol::{MemoryReservationCallback, ProtocolError};

const KEY_FIELD: &str = "kafka_key";
const NULL: &str = "null";
const BINARY: &str = "binary";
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

pub(super) fn latin1_len(bytes: &[u8]) -> usize {
    bytes.iter().map(|byte| char::from(*byte).len_utf8()).sum()
}

fn latin1(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(latin1_len(bytes));
    text.extend(bytes.iter().map(|byte| char::from(*byte)));
    text
}

/// The inverse of [`latin1`]. Other characters, which a redaction may have inserted, stay UTF-8.
fn bytes_of_latin1(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match u8::try_from(character) {
            Ok(byte) => bytes.push(byte),
            Err(_) => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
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
        let field =
            |wanted: &[u8]| fields.iter().find(|(name, _)| name.as_bytes() == wanted).map(|(_, value)| &**value);
        let exceptions: BTreeSet<_> =
            field(ENCODING_FIELD.as_bytes()).into_iter().flat_map(|list| list.split(',')).collect();
        let has = |place: &dyn Display, exception: &str| {
            !exceptions.is_empty() && exceptions.contains(&*format!("{place}={exception}"))
        };
        let bytes =
            |text: &'a str, is_binary| if is_binary { bytes_of_latin1(text).into() } else { text.as_bytes().into() };
        let restore = |text: &'a str, place: &dyn Display| {
            (!(text.is_empty() && has(place, NULL))).then(|| bytes(text, has(place, BINARY)))
        };
        let headers = fields.iter().filter_map(|(name, value)| Some((header_name(name)?, value)));
        let headers = headers.enumerate().map(|(index, (name, value))| {
            let name = name
                .rsplit_once(['_', NUMBER_MARK])
                .filter(|_| has(&index, NUMBERED) || has(&index, MARKED))
                .map_or(name, |(name, _)| name);
            (bytes(name, has(&index, BINARY_NAME)), restore(value, &index))
        });
        let original = field(ORIGINAL_TIMESTAMP.as_bytes()).and_then(|time| time.parse().ok());
        Self {
            timestamp: original.unwrap_or(timestamp.div_euclid(1_000_000)),
            key: field(KEY_FIELD.as_bytes()).and_then(|key| restore(key, &"key")),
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

/// Returns a copy of a record in which `replace` has changed each value that was not sent as text. It gets `None` for a null.
pub fn replace_non_text(
    line: &str,
    fields: &[(String, String)],
    replace: impl Fn(Option<&str>) -> String,
) -> (String, Vec<(String, String)>) {
    let sent = StoredMessage::new(0, line, fields);
    let copy = |text: &str, bytes: Option<&StoredBytes<'_>>| match bytes {
        Some(None) => replace(None),
        Some(Some(Cow::Owned(_))) => replace(Some(text)),
        Some(Some(Cow::Borrowed(_))) | None => text.to_owned(),
    };
    let mut headers = sent.headers.iter().map(|(_, value)| value);
    let field = |(name, text): &(String, String)| {
        let bytes = if name == KEY_FIELD { Some(&sent.key) } else { header_name(name).and_then(|_| headers.next()) };
        (name.clone(), copy(text, bytes))
    };
    (copy(line, Some(&sent.value)), fields.iter().map(field).collect())
}
