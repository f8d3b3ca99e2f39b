//! Splunk's HTTP Event Collector: JSON events and raw text.
//!
//! ```text
//!   {"time": 1797892855.68, "host": "web-1", "source": "app", "sourcetype": "access", "index": "main", "event": "text", "fields": {"a": 1}}
//! ```
//!
//! `host`, `index` and `sourcetype` become labels. `source` stays a field, because it is often a file path.

use bytes::Bytes;
use millpond_base::time::{ObservedDateOrders, ParsedTime};

use super::collector::RecordCollector;
use super::document::{each_document, take_time};
use super::{DecodeOptions, ProtocolError, RejectionReason};
use crate::json::JsonObjectMembers;
use crate::normalize::{RawRecord, flatten_into};
use crate::reader::{InputFormat, LogReader, RecordAtLine};

/// Adds the metadata from the event's envelope, falling back to the request's defaults.
fn with_envelope(mut raw_record: RawRecord, mut envelope: JsonObjectMembers, preset: &DecodeOptions) -> RawRecord {
    let mut value_of = |name| envelope.take_text(name).filter(|value| !value.is_empty()).or_else(|| preset.get(name));
    let (kind, index) = (value_of("sourcetype"), value_of("index"));
    raw_record.service = kind.clone().or_else(|| index.clone());
    raw_record.label("host", value_of("host"));
    raw_record.label("index", index);
    raw_record.label("sourcetype", kind);
    raw_record.field("source", value_of("source"));
    if let Some(fields) = envelope.take("fields") {
        match fields.members() {
            Some(members) => flatten_into(members, &mut raw_record.fields),
            None => raw_record.field("fields", Some(fields.text)),
        }
    }
    flatten_into(envelope, &mut raw_record.fields);
    raw_record
}

fn event(mut envelope: JsonObjectMembers, collector: &RecordCollector<'_>) -> Result<RawRecord, RejectionReason> {
    let event = envelope.take("event").ok_or(RejectionReason::Missing("event"))?;
    let time = take_time(&mut envelope, "time", collector.time_context());
    let mut raw_record = match event.members() {
        Some(document) => RawRecord::of_document(document, time, collector.time_context()),
        None => RawRecord { time: time.into(), text: event.text, ..RawRecord::default() },
    };
    // Docker's driver has the text of every event in `line`.
    raw_record.message_key.take_if(|key| key.as_bytes() == b"line");
    if raw_record.time == ParsedTime::Absent && envelope.get("time").is_some() {
        raw_record.time = ParsedTime::Invalid;
    }
    Ok(with_envelope(raw_record, envelope, collector.options))
}

pub(super) fn events(body: &Bytes, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
    each_document(body, |envelope| collector.add(envelope.and_then(|envelope| event(envelope, collector))).map(drop))
}

/// Decodes raw text with the same reader that is used for files.
pub(super) fn raw(body: &Bytes, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
    let mut reader = LogReader::new(InputFormat::Auto, collector.time_context().clone());
    let mut date_scanner = Some(LogReader::new(InputFormat::Auto, collector.time_context().clone()));
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        let is_ambiguous = read.as_ref().is_ok_and(|entry| entry.record.time.is_ambiguous());
        if let Some(date_scanner) = date_scanner.take_if(|_| is_ambiguous) {
            collector.normalizer.date_order =
                date_scanner.scan_date_order(ObservedDateOrders::default(), [body.clone()].into_iter()).order();
        }
        let raw_record = read.map(|RecordAtLine { mut record, .. }| {
            record.fields.append(&mut record.labels);
            with_envelope(record, JsonObjectMembers::default(), collector.options)
        });
        collector.add(raw_record.map_err(|refused| refused.why.into())).map(drop)?;
    }
    Ok(())
}
