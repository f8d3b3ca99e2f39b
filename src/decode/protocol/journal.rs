//! The journald export format, as sent by `systemd-journal-upload`.
//!
//! ```text
//!   entry = field* "\n"
//!   field = NAME "=" text "\n"  |  NAME "\n" length (u64, little-endian) bytes "\n"
//! ```
//!
//! `MESSAGE` is the line, and `_HOSTNAME` becomes the `host` label. The service is the container name, syslog identifier, unit or command.
//! Fields that start with two underscores describe the entry's position in the journal and are dropped.

use bytes::Bytes;
use millpond_base::limits::REQUEST_BYTES_MAX;

use super::collector::RecordCollector;
use super::{ProtocolError, docker, validate};
use crate::json::JsonObjectMembers;
use crate::json::JsonText;
use crate::normalize::{RawRecord, in_likely_unit};

const SERVICE: [&str; 4] = ["CONTAINER_NAME", "SYSLOG_IDENTIFIER", "_SYSTEMD_UNIT", "_COMM"];

fn damaged(what: &str) -> ProtocolError {
    ProtocolError::Corrupt { encoding: "journal export", what: what.to_owned() }
}

/// The length of a field's name and the range of its value. A line break follows the value.
pub(super) struct JournalField {
    name: usize,
    pub(super) value: std::ops::Range<usize>,
}

/// Parses the field at the start of `bytes`, whose first line is `line` bytes long. Returns `None` if the field is incomplete.
pub(super) fn field(bytes: &[u8], line: usize) -> Result<Option<JournalField>, ProtocolError> {
    let name = bytes[..line].iter().take(256).take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
    match bytes[name] {
        b'=' if name > 0 => return Ok(Some(JournalField { name, value: name + 1..line })),
        b'\n' => {}
        _ => return Err(damaged("expected a NAME=value line")),
    }
    let Some(length) = bytes[line + 1..].first_chunk() else { return Ok(None) };
    let length = usize::try_from(u64::from_le_bytes(*length)).ok().filter(|length| *length <= REQUEST_BYTES_MAX);
    let end =
        line + 9 + length.ok_or(ProtocolError::TooLarge { what: "bytes in a field", bound: REQUEST_BYTES_MAX })?;
    match bytes.get(end) {
        Some(b'\n') => Ok(Some(JournalField { name, value: line + 9..end })),
        Some(_) => Err(damaged("a binary field is longer than its declared length")),
        None => Ok(None),
    }
}

fn raw_record(mut entry: JsonObjectMembers, now: i64) -> RawRecord {
    let written = entry.take_text("__REALTIME_TIMESTAMP");
    let time = written.as_ref().and_then(|micros| micros.as_str().parse::<i64>().ok()?.checked_mul(1_000));
    entry.0.retain(|(name, _)| !name.as_bytes().starts_with(b"__"));
    let host = entry.take_text("_HOSTNAME");
    let named = SERVICE.iter().find_map(|wanted| entry.0.iter().find(|(name, _)| name.as_bytes() == wanted.as_bytes()));
    let service = named.map(|(_, value)| value.text.clone());
    let mut raw_record =
        RawRecord { service, ..RawRecord::of_member(entry, "MESSAGE", time.map(|time| in_likely_unit(time, now))) };
    if let (None, Some(written)) = (time, written) {
        raw_record.invalid_time(written);
    }
    raw_record.label("host", host);
    raw_record
}

pub(super) fn decode(body: &Bytes, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
    let mut joiner = docker::PartialLineJoiner::new(&docker::JOURNAL);
    each_entry(body, |entry| joiner.take(raw_record(entry, collector.time_context().now), collector))?;
    joiner.finish(collector)
}

/// Decodes one complete entry.
pub(super) fn single_record(entry: &[u8]) -> Option<RawRecord> {
    let mut record = None;
    each_entry(&Bytes::copy_from_slice(entry), |entry| {
        record = Some(raw_record(entry, 0));
        Ok(())
    })
    .ok()?;
    record
}

fn each_entry(
    body: &Bytes,
    mut take: impl FnMut(JsonObjectMembers) -> Result<(), ProtocolError>,
) -> Result<(), ProtocolError> {
    let (mut at, mut entry) = (0, JsonObjectMembers::default());
    while at <= body.len() {
        if body.get(at).is_none_or(|byte| *byte == b'\n') {
            if !entry.0.is_empty() {
                take(std::mem::take(&mut entry))?;
            }
            at += 1;
            continue;
        }
        let read = memchr::memchr(b'\n', &body[at..]).map_or(Ok(None), |line| field(&body[at..], line))?;
        let JournalField { name, value } = read.ok_or_else(|| damaged("the last field is truncated"))?;
        let text = validate::text(body, at + value.start..at + value.end);
        entry.push(validate::text(body, at..at + name), Some(JsonText::string(text)));
        at += value.end + 1;
    }
    Ok(())
}
