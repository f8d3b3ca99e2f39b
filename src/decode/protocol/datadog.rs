//! The Datadog logs API: one JSON object or an array of them.
//!
//! ```text
//!   [{"message": "text", "status": "warn", "service": "api", "hostname": "web-1", "ddsource": "python", "ddtags": "env:test,canary"}]
//! ```
//!
//! `service` and `hostname` become labels. Each tag with a value becomes a field; the others stay in `ddtags`.

use bytes::Bytes;
use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::record::SharedText;

use super::ProtocolError;
use super::collector::RecordCollector;
use super::document::each_document;
use crate::json::JsonObjectMembers;
use crate::json::text_in_body;
use crate::normalize::{LogSeverity, RawRecord};

fn add_tags(raw_record: &mut RawRecord, tags: &SharedText) {
    let mut left = Vec::new();
    for tag in tags.as_str().splitn(METADATA_FIELDS_MAX, ',').map(str::trim).filter(|tag| !tag.is_empty()) {
        let is_new =
            |name: &str| !name.is_empty() && raw_record.fields.iter().all(|(has, _)| has.as_bytes() != name.as_bytes());
        match tag.split_once(':').filter(|(name, _)| raw_record.fields.len() + 2 < METADATA_FIELDS_MAX && is_new(name))
        {
            Some((name, value)) => {
                raw_record.fields.push((text_in_body(tags.buffer(), name), text_in_body(tags.buffer(), value)))
            }
            None => left.push(tag),
        }
    }
    raw_record.field("ddtags", Some(left.join(",").into()));
}

fn raw_record(mut log: JsonObjectMembers, collector: &RecordCollector<'_>) -> RawRecord {
    let status = log.0.iter().find(|(name, value)| name.as_bytes() == b"status" && value.is_string);
    let level = status.and_then(|(_, status)| LogSeverity::of_word(status.text.as_bytes()));
    let reserved = ["service", "hostname", "ddsource", "ddtags"];
    let [service, host, source, tags] =
        reserved.map(|name| log.take_text(name).or_else(|| collector.options.get(name)));
    let mut raw_record =
        RawRecord { level, service: source.clone(), ..RawRecord::of_document(log, None, collector.time_context()) };
    raw_record.label("service_name", service);
    raw_record.label("host", host);
    raw_record.field("ddsource", source);
    if let Some(tags) = tags {
        add_tags(&mut raw_record, &tags);
    }
    raw_record
}

pub(super) fn decode(body: &Bytes, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
    each_document(body, |log| match log {
        // The agent sends an empty object as a connectivity check.
        Ok(log) if log.0.is_empty() => Ok(()),
        log => collector.add(log.map(|log| raw_record(log, collector))).map(drop),
    })
}
