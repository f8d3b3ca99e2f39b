//! Splunk's HTTP Event Collector: JSON events and raw text.
//!
//! ```text
//!   {"time": 1797892855.68, "host": "web-1", "source": "app", "sourcetype": "access", "index": "main", "event": "text", "fields": {"a": 1}}
//! ```
//!
//! `host`, `index` and `sourcetype` become labels. `source` stays a field, because it is often a file path.

use bytes::Bytes;
use millpond_base::time::{DateEvidence, Time};

use super::document::{each_document, take_time};
use super::gather::Gather;
use super::{Preset, ProtocolError, RefusalReason};
use crate::json::Document;
use crate::normalize::{RawRecord, flatten_into};
use crate::reader::{Entry, Manner, Reader};

/// Adds the metadata from the event's envelope, falling back to the request's defaults.
fn enveloped(mut found: RawRecord, mut envelope: Document, preset: &Preset) -> RawRecord {
    let mut said = |name| envelope.take_text(name).filter(|value| !value.is_empty()).or_else(|| preset.get(name));
    let (kind, index) = (said("sourcetype"), said("index"));
    found.service = kind.clone().or_else(|| index.clone());
    found.label("host", said("host"));
    found.label("index", index);
    found.label("sourcetype", kind);
    found.field("source", said("source"));
    if let Some(fields) = envelope.take("fields") {
        match fields.members() {
            Some(members) => flatten_into(members, &mut found.fields),
            None => found.field("fields", Some(fields.text)),
        }
    }
    flatten_into(envelope, &mut found.fields);
    found
}

fn event(mut envelope: Document, gather: &Gather<'_>) -> Result<RawRecord, RefusalReason> {
    let event = envelope.take("event").ok_or(RefusalReason::Missing("event"))?;
    let time = take_time(&mut envelope, "time", gather.moment());
    let mut found = match event.members() {
        Some(document) => RawRecord::of_document(document, time, gather.moment()),
        None => RawRecord { time: time.into(), text: event.text, ..RawRecord::default() },
    };
    if found.time == Time::Absent && envelope.get("time").is_some() {
        found.time = Time::Invalid;
    }
    Ok(enveloped(found, envelope, gather.preset))
}

pub(super) fn events(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    each_document(body, |envelope| gather.take(envelope.and_then(|envelope| event(envelope, gather))).map(drop))
}

/// Decodes raw text with the same reader that is used for files.
pub(super) fn raw(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    let mut reader = Reader::new(Manner::Any, gather.moment().clone());
    let mut survey = Some(Reader::new(Manner::Any, gather.moment().clone()));
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        let is_ambiguous = read.as_ref().is_ok_and(|entry| entry.record.time.is_ambiguous());
        if let Some(survey) = survey.take_if(|_| is_ambiguous) {
            gather.normalizer.date_order =
                survey.survey_dates(DateEvidence::default(), [body.clone()].into_iter()).order();
        }
        let found = read.map(|Entry { mut record, .. }| {
            record.fields.append(&mut record.labels);
            enveloped(record, Document::default(), gather.preset)
        });
        gather.take(found.map_err(|refused| refused.why.into())).map(drop)?;
    }
    Ok(())
}
