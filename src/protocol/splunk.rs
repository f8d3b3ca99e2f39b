//! Splunk's HTTP Event Collector: events in JSON, and raw text.
//!
//! ```text
//! {"time": 1797892855.68, "host": "web-1", "source": "app", "sourcetype": "access", "index": "main", "event": "text", "fields": {"a": 1}}
//! ```
//!
//! `host`, `index` and `sourcetype` become labels. `source` is often the path of a file, and stays a field.

use bytes::Bytes;

use super::document::{Document, each_document};
use super::gather::{Found, Gather};
use super::{Preset, ProtocolError, RefusalReason};
use crate::reader::{Entry, Manner, Reader};

/// Adds what the event says of where it comes from, or else its request.
fn enveloped(mut found: Found, mut envelope: Document, preset: &Preset) -> Found {
    let mut said = |name| envelope.take_text(name).filter(|value| !value.is_empty()).or_else(|| preset.get(name));
    let (kind, index) = (said("sourcetype"), said("index"));
    found.service = kind.clone().or_else(|| index.clone());
    found.label("host", said("host"));
    found.label("index", index);
    found.label("sourcetype", kind);
    found.field("source", said("source"));
    if let Some(fields) = envelope.take("fields") {
        match fields.members() {
            Some(members) => members.flatten_into(&mut found.fields),
            None => found.field("fields", Some(fields.text)),
        }
    }
    envelope.flatten_into(&mut found.fields);
    found
}

fn event(mut envelope: Document, gather: &Gather<'_>) -> Result<Found, RefusalReason> {
    let event = envelope.take("event").ok_or(RefusalReason::Missing("event"))?;
    let time = envelope.take_time("time", &gather.moment);
    let mut found = match event.members() {
        Some(document) => document.found(time, &gather.moment),
        None => Found { time, text: event.text, ..Found::default() },
    };
    found.has_invalid_time |= envelope.get("time").is_some();
    Ok(enveloped(found, envelope, gather.preset))
}

pub(super) fn events(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    each_document(body, |envelope| gather.take(envelope.and_then(|envelope| event(envelope, gather))).map(drop))
}

/// Raw text is read as a file is.
pub(super) fn raw(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    let mut reader = Reader::new(Manner::Any, gather.moment);
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        let found = read.map(|Entry { time, has_strange_time, text, labels, mut fields, .. }| {
            fields.extend(labels);
            let found = Found { time, has_invalid_time: has_strange_time, text, fields, ..Found::default() };
            enveloped(found, Document::default(), gather.preset)
        });
        gather.take(found.map_err(|refused| refused.why.into())).map(drop)?;
    }
    Ok(())
}
