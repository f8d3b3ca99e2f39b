//! The native ingest format: JSON objects or text lines, parsed by `crate::reader`.
//!
//! ```text
//!   {"ts": "2026-11-19T00:00:00.000000001Z", "message": "text", "labels": {"app": "api"}, "trace": "abc", "n": 3}
//! ```
//!
//! The `labels` object holds labels, and every other member is a field. Records are normalized as in other protocols, but keep their
//! explicit timestamps and are rejected instead of repaired. The caller decides whether one bad record fails the whole request.

use bytes::Bytes;
use millpond_base::limits::LINE_BYTES_MAX;
use millpond_base::record::SharedText;
use millpond_base::time::{ObservedDateOrders, TimestampDefaults};

use super::streams::StreamGrouper;
use super::validate::{MetadataBuilder, RecordValidator, SentTimestamp};
use super::{
    BodyPosition, DecodeOptions, DecodedRequest, ProtocolError, RecordRejection, RejectionReason, TimestampBounds,
};
use crate::normalize::{RawRecord, RecordNormalizer, SourceOptions, attach_message_key};
use crate::reader::{InputFormat, LogReader, ReadError, ReadErrorKind, RecordAtLine};

pub(super) fn decode(
    format: InputFormat,
    body: &Bytes,
    acceptance: &TimestampBounds,
    options: &DecodeOptions,
) -> Result<DecodedRequest, ProtocolError> {
    let (mut validator, mut streams) = (RecordValidator::new(acceptance, false), StreamGrouper::default());
    let time_context = TimestampDefaults::new(acceptance.now, options.times.zone.clone());
    let mut normalizer =
        RecordNormalizer::new(time_context.clone(), SourceOptions { is_explicit: true, ..SourceOptions::default() });
    let mut date_scanner = Some(LogReader::explicit(format, time_context.clone()));
    let mut reader = LogReader::explicit(format, time_context);
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        match read {
            Ok(mut entry) => {
                entry.record.message_key.take_if(|_| !options.keeps_message_keys);
                if let Some(date_scanner) = date_scanner.take_if(|_| entry.record.time.is_ambiguous()) {
                    normalizer.date_order =
                        date_scanner.scan_date_order(ObservedDateOrders::default(), [body.clone()].into_iter()).order();
                }
                take(&mut validator, &mut streams, &normalizer, entry)?;
            }
            Err(ReadError { line, column, why }) => {
                validator.unreadable(RecordRejection { at: BodyPosition::Line(line), column, reason: why.into() })?;
            }
        }
    }
    // Millpond's first release decoded a body differently if it had a truncated object, `NaN` or `Infinity`. Record that, so that a retry
    // across an upgrade is not dropped as a duplicate.
    let has_non_finite =
        || ["NaN", "Infinity"].iter().any(|word| memchr::memmem::find(body, word.as_bytes()).is_some());
    if reader.has_recovered() || has_non_finite() {
        validator.depends_on_version();
    }
    Ok(streams.close(validator))
}

impl From<ReadErrorKind> for RejectionReason {
    fn from(why: ReadErrorKind) -> Self {
        match why {
            ReadErrorKind::Malformed => Self::Malformed,
            ReadErrorKind::TooLong => Self::LineTooLong,
        }
    }
}

fn take(
    validator: &mut RecordValidator<'_>,
    streams: &mut StreamGrouper,
    normalizer: &RecordNormalizer,
    entry: RecordAtLine,
) -> Result<(), ProtocolError> {
    let (at, mut raw) = (BodyPosition::Line(entry.line), entry.record);
    if raw.text.len() > LINE_BYTES_MAX {
        return validator.unreadable(RecordRejection { at, column: None, reason: RejectionReason::LineTooLong });
    }
    let sent = (raw.labels.len(), raw.fields.len());
    normalizer.normalize(&mut raw);
    if sent != (raw.labels.len(), raw.fields.len()) || may_differ_from_first_release(&raw) {
        validator.depends_on_version();
    }
    let stream = match streams.find(validator, &raw.labels, raw.service.as_ref())? {
        Ok(stream) => stream,
        Err(reason) => return validator.unreadable(RecordRejection { at, column: None, reason }),
    };
    // The derived `detected_level` field does not count toward the field limits.
    let level = raw.level_field();
    let (stamp, fields) = (SentTimestamp::of(raw.time), MetadataBuilder::of(raw.fields));
    if let Some(mut record) = validator.record(at, stamp, raw.text, fields)? {
        record.metadata.extend(level);
        attach_message_key(&mut record, raw.message_key);
        streams.list[stream].records.push(record);
    }
    Ok(())
}

/// Returns true if Millpond's first release may have derived a different `service_name` for this record. It recognized fewer service fields
/// and no nested members.
fn may_differ_from_first_release(raw: &RawRecord) -> bool {
    let names_it = |(name, value): &(SharedText, SharedText)| {
        matches!(name.as_bytes(), b"service" | b"app" | b"application" | b"app_name")
            && Some(value) == raw.service.as_ref()
    };
    let is_object = |(name, value): &(SharedText, SharedText)| {
        value.as_bytes().starts_with(b"{")
            && ["service", "app"].iter().any(|start| name.as_bytes().starts_with(start.as_bytes()))
    };
    raw.service.is_some() && !raw.fields.iter().any(names_it) || raw.fields.iter().any(is_object)
}
