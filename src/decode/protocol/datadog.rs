//! The Datadog logs API: one JSON object or an array of them.
//!
//! ```text
//!   [{"message": "text", "status": "warn", "service": "api", "hostname": "web-1", "ddsource": "python", "ddtags": "env:test,canary"}]
//! ```
//!
//! `service` and `hostname` become labels. Each tag with a value becomes a field; the others stay in `ddtags`.

use bytes::Bytes;
use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::record::Text;

use super::ProtocolError;
use super::document::each_document;
use super::gather::Gather;
use crate::json::Document;
use crate::json::within;
use crate::normalize::{Level, RawRecord};

fn add_tags(found: &mut RawRecord, tags: &Text) {
    let mut left = Vec::new();
    for tag in tags.as_str().splitn(METADATA_FIELDS_MAX, ',').map(str::trim).filter(|tag| !tag.is_empty()) {
        let is_new =
            |name: &str| !name.is_empty() && found.fields.iter().all(|(has, _)| has.as_bytes() != name.as_bytes());
        match tag.split_once(':').filter(|(name, _)| found.fields.len() + 2 < METADATA_FIELDS_MAX && is_new(name)) {
            Some((name, value)) => found.fields.push((within(tags.buffer(), name), within(tags.buffer(), value))),
            None => left.push(tag),
        }
    }
    found.field("ddtags", Some(left.join(",").into()));
}

fn found(mut log: Document, gather: &Gather<'_>) -> RawRecord {
    let status = log.0.iter().find(|(name, value)| name.as_bytes() == b"status" && value.is_string);
    let level = status.and_then(|(_, status)| Level::of_word(status.text.as_bytes()));
    let said = ["service", "hostname", "ddsource", "ddtags"];
    let [service, host, source, tags] = said.map(|name| log.take_text(name).or_else(|| gather.preset.get(name)));
    let mut found = RawRecord { level, service: source.clone(), ..RawRecord::of_document(log, None, gather.moment()) };
    found.label("service_name", service);
    found.label("host", host);
    found.field("ddsource", source);
    if let Some(tags) = tags {
        add_tags(&mut found, &tags);
    }
    found
}

pub(super) fn decode(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    each_document(body, |log| match log {
        // The agent sends an empty object as a connectivity check.
        Ok(log) if log.0.is_empty() => Ok(()),
        log => gather.take(log.map(|log| found(log, gather))).map(drop),
    })
}
