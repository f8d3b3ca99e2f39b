//! Decodes the messages of a topic whose format is OTLP or Beats, as if they had come over HTTP, and encodes such records for consumers.
//!
//! Only the values are read. Each record has the topic's label, and its [`Payload`] in the field `kafka_encoding`. So a consumer gets it
//! in the encoding of its producer, whatever the topic's format is by then.

use std::collections::BTreeMap;

use bytes::Bytes;
use millpond_base::consumer::TopicFormat;
use millpond_base::label::{Labels, SERVICE_LABEL, field_name, sent_name};
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::matcher::{LabelMatchOp, Matcher};
use millpond_base::record::{SharedText, StreamRecords};
use millpond_base::time::to_rfc3339;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::TOPIC_LABEL;
use super::message::ENCODING_FIELD;
use crate::json::JsonObjectMembers;
use crate::normalize::{DETECTED_LEVEL, ORIGINAL_TIMESTAMP, RawRecord, RecordRepair};
use crate::protocol::collector::RecordCollector;
use crate::protocol::{DecodeOptions, DecodedRequest, ProtocolError, TimestampBounds, elasticsearch, otlp};

/// The tag of `resource_logs`, which is the only field of an OTLP request.
const OTLP_TAG: u8 = 0x0a;
/// The most levels that a dotted name adds to an event, and that a list does. Parsers refuse a document that is nested too deeply.
const NESTING_MAX: usize = JSON_DEPTH_MAX / 2 - 1;

/// The encoding that a record was decoded from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    OtlpProtobuf,
    OtlpJson,
    Beats,
}

/// A decoded record, as a read returns it.
#[derive(Clone, Copy, Debug)]
pub struct StoredRecord<'a> {
    pub timestamp: i64,
    pub labels: &'a [(String, String)],
    pub line: &'a str,
    pub fields: &'a [(String, String)],
}

impl<'a> StoredRecord<'a> {
    pub(in crate::protocol) fn sent_labels(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        self.labels.iter().map(|(name, value)| (&**name, &**value)).filter(|(name, _)| *name != TOPIC_LABEL)
    }

    pub(in crate::protocol) fn sent_fields(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let fields = self.fields.iter().map(|(name, value)| (sent_name(name), &**value));
        fields.filter(|(name, _)| *name != ENCODING_FIELD && name.as_bytes() != DETECTED_LEVEL.as_bytes())
    }
}

impl Payload {
    const ALL: [Self; 3] = [Self::OtlpProtobuf, Self::OtlpJson, Self::Beats];

    fn name(self) -> &'static str {
        match self {
            Self::OtlpProtobuf => "otlp",
            Self::OtlpJson => "otlp-json",
            Self::Beats => "beats",
        }
    }

    /// Returns `None` for a record that is a whole message. The field comes first, because every message of a raw topic is asked.
    pub fn of_fields<T: AsRef<str>>(fields: &[(T, T)]) -> Option<Self> {
        let (_, marked) = fields.first().filter(|(name, _)| name.as_ref() == ENCODING_FIELD)?;
        Self::ALL.into_iter().find(|payload| payload.name() == marked.as_ref())
    }

    /// Returns the condition on the fields of a record that is a whole message.
    pub fn absent() -> Matcher {
        let value = Self::ALL.map(Self::name).join("|");
        Matcher { name: ENCODING_FIELD.to_owned(), op: LabelMatchOp::NotMatches, value }
    }

    /// Makes the records messages of a topic. That is repeated after a pipeline, which must not hide them from consumers by accident.
    pub fn mark(self, topic: &str, streams: &mut [StreamRecords]) {
        let field = (SharedText::from_static(ENCODING_FIELD), SharedText::from_static(self.name()));
        for StreamRecords { labels, records } in streams {
            *labels = Labels::new(labels.iter().filter(|(name, _)| *name != TOPIC_LABEL).chain([(TOPIC_LABEL, topic)]));
            for record in records {
                record.metadata.retain(|(name, _)| *name != field.0);
                record.metadata.insert(0, field.clone());
            }
        }
    }

    /// Returns the value of a message that has this one record.
    pub fn encode(self, record: &StoredRecord<'_>) -> Vec<u8> {
        match self {
            Self::OtlpProtobuf => otlp::encode::protobuf(record),
            Self::OtlpJson => otlp::encode::json(record),
            Self::Beats => beats_event(record),
        }
    }
}

/// Decodes the values of one batch. `next` returns `None` after the last.
pub(super) fn decode(
    topic: &str,
    format: TopicFormat,
    bounds: &TimestampBounds,
    mut next: impl FnMut() -> Result<Option<Bytes>, ProtocolError>,
) -> Result<DecodedRequest, ProtocolError> {
    let (options, any_age) = (
        DecodeOptions { keeps_message_keys: true, ..DecodeOptions::default() },
        TimestampBounds { oldest: None, ..*bounds },
    );
    let (mut collector, service) = (RecordCollector::new(&any_age, &options), SharedText::from(topic));
    let mut payload = if format == TopicFormat::Beats { Payload::Beats } else { Payload::OtlpProtobuf };
    while let Some(value) = next()? {
        let is_read = if format == TopicFormat::Beats {
            add_event(&value, &service, &mut collector)?
        } else {
            add_logs(&value, &mut collector)?.inspect(|own| payload = *own).is_some()
        };
        if !is_read && !value.is_empty() {
            // A binary value could not be searched, and would escape the redaction of fields.
            let what = format!(
                "a value is neither {format} nor text; to store any value, run `millpond topic set {topic} --format raw`"
            );
            let is_binary = |byte: &u8| *byte < b' ' && !b"\t\n\r\x1b".contains(byte);
            let text = SharedText::from_utf8(value).filter(|text| !text.as_bytes().iter().any(is_binary));
            let text = text.ok_or(ProtocolError::Corrupt { encoding: "for this topic", what })?;
            let record = RawRecord::unreadable(text, format_args!("not {format}"));
            collector.add(Ok(RawRecord { service: Some(service.clone()), ..record })).map(drop)?;
        }
    }
    let mut decoded = collector.finish();
    // A producer cannot be told that a part of its batch is past retention.
    let records = decoded.streams.iter_mut().flat_map(|stream| &mut stream.records);
    for record in records.filter(|record| !bounds.contains(record.timestamp)) {
        let original = to_rfc3339(std::mem::replace(&mut record.timestamp, bounds.now)).to_string();
        record.metadata.retain(|(name, _)| *name != ORIGINAL_TIMESTAMP);
        record.metadata.insert(0, (ORIGINAL_TIMESTAMP, original.into()));
        *decoded.refusals.repairs.entry(RecordRepair::InvalidTimestamp).or_default() += 1;
    }
    payload.mark(topic, &mut decoded.streams);
    Ok(decoded)
}

/// Returns `None` if the value is not OTLP. Both decoders skip what they do not know, so another document has no error, but no records.
fn add_logs(value: &Bytes, collector: &mut RecordCollector<'_>) -> Result<Option<Payload>, ProtocolError> {
    let before = collector.count();
    // The tag is a line break, which JSON may begin with.
    let is_json = || value.trim_ascii_start().starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(value).is_ok();
    let (payload, read) = match value.first() {
        Some(&OTLP_TAG) if !is_json() => (Payload::OtlpProtobuf, otlp::protobuf::decode(value, collector)),
        Some(_) | None => (Payload::OtlpJson, otlp::json::decode(value, collector)),
    };
    let may_be_empty =
        payload == Payload::OtlpProtobuf || value.starts_with(br#"{"resourceLogs""#) || **value == *b"{}";
    if collector.count() > before {
        read.map(|()| Some(payload))
    } else {
        Ok(read.ok().filter(|()| may_be_empty).map(|()| payload))
    }
}

/// Returns false if the value is not a JSON object. Over HTTP, the default service is the index, which is named after the Beat.
fn add_event(value: &Bytes, topic: &SharedText, collector: &mut RecordCollector<'_>) -> Result<bool, ProtocolError> {
    let Some(document) = JsonObjectMembers::read(value) else { return Ok(false) };
    let metadata = document.position("@metadata").and_then(|at| document.0[at].1.members());
    let mut record = elasticsearch::record_of(document, collector);
    // A wide event leaves no capacity to flatten that object.
    let beat = record.get("@metadata.beat").or_else(|| metadata.as_ref()?.get("beat"));
    record.service = Some(beat.unwrap_or(topic).clone());
    collector.add(Ok(record)).map(|_| true)
}

fn beats_event(record: &StoredRecord<'_>) -> Vec<u8> {
    // An event that is large or has no message is stored whole. It may have gained fields since, but only a split one has `@metadata` among them.
    let has_fields = record.sent_fields().any(|(name, _)| name.as_bytes() != ORIGINAL_TIMESTAMP.as_bytes());
    let is_split = record.sent_fields().any(|(name, _)| name.starts_with("@metadata"));
    let is_event = |members: BTreeMap<String, IgnoredAny>| {
        members.contains_key("@timestamp") && (!has_fields || members.contains_key("@metadata"))
    };
    if !is_split && serde_json::from_str(record.line).is_ok_and(is_event) {
        return if has_fields { with_new_fields(record) } else { record.line.into() };
    }
    let mut event = Map::new();
    event.insert("@timestamp".to_owned(), to_rfc3339(record.timestamp).to_string().into());
    event.insert("message".to_owned(), record.line.into());
    record.sent_fields().for_each(|(name, value)| insert_nested(&mut event, name, value));
    for (name, value) in record.sent_labels() {
        match name {
            SERVICE_LABEL => insert_nested(&mut event, "service.name", value),
            "host" => insert_nested(&mut event, "host.name", value),
            _ => insert_nested(&mut event, &format!("labels.{name}"), value),
        }
    }
    Value::from(event).to_string().into()
}

/// Returns an event that is stored whole, with the fields that a pipeline has made besides its members.
fn with_new_fields(record: &StoredRecord<'_>) -> Vec<u8> {
    let event: Value = serde_json::from_str(record.line).unwrap_or_default();
    let is_new = |(name, _): &(&str, &str)| {
        name.as_bytes() != ORIGINAL_TIMESTAMP.as_bytes() && !has_member(&event, &field_name(name))
    };
    let (members, end) = record.line.split_at(record.line.rfind('}').unwrap_or(0));
    let member = |(name, value)| format!(",{}:{}", Value::from(name), Value::from(value));
    [members, &String::from_iter(record.sent_fields().filter(is_new).map(member)), end].concat().into()
}

/// Returns true if an object has a value that LogQL spells as `label`.
fn has_member(object: &Value, label: &str) -> bool {
    object.as_object().into_iter().flatten().any(|(key, value)| match label.strip_prefix(&*field_name(key)) {
        Some("") => !value.is_null(),
        rest => rest.and_then(|rest| rest.strip_prefix('_')).is_some_and(|rest| has_member(value, rest)),
    })
}

/// Adds a member at the path of its dotted name, unless that has a value. Where a value is in the way, the rest of the name stays one key.
fn insert_nested(mut object: &mut Map<String, Value>, mut name: &str, text: &str) {
    for _ in 0..NESTING_MAX {
        let step = name.split_once('.').filter(|(key, _)| object.get(*key).is_none_or(Value::is_object));
        let Some((key, rest)) = step else { break };
        let inner = object.entry(key).or_insert_with(|| Map::new().into());
        (object, name) = (inner.as_object_mut().expect("the member is an object"), rest);
    }
    let list = text.starts_with('[').then(|| serde_json::from_str(text).ok()).flatten();
    let list = list.filter(|list| depth(list) <= NESTING_MAX && !is_rounded(list));
    object.entry(name).or_insert_with(|| list.unwrap_or_else(|| text.into()));
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(Map::values))
}

fn depth(value: &Value) -> usize {
    usize::from(value.is_array() || value.is_object()) + children(value).map(depth).max().unwrap_or(0)
}

/// Returns true if the value may have had an integer of more than 64 bits.
fn is_rounded(value: &Value) -> bool {
    value.is_f64() && value.as_f64().is_some_and(|number| number.abs() >= 2_f64.powi(63))
        || children(value).any(is_rounded)
}
