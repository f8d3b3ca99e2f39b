//! Decodes a Loki push in protobuf, after snappy decompression.
//!
//! ```text
//!   PushRequest   1 streams: Stream*
//!   Stream        1 labels: string   2 entries: Entry*   3 hash: uint64, ignored
//!   Entry         1 timestamp: Timestamp   2 line: string   3 metadata: Pair*   4 parsed: Pair*, ignored
//!                 1000 message_key: string, which only `send` and the agent write
//!   Timestamp     1 seconds: int64   2 nanos: int32
//!   Pair          1 name: string   2 value: string
//! ```
//!
//! As usual in protobuf, the last occurrence of a non-repeated field wins, and unknown fields are skipped.

use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, REQUEST_RECORDS_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_base::time::to_nanos;

use super::validate::{self, MetadataBuilder, RecordValidator, SentTimestamp};
use super::wire::{ProtobufFields, bytes, number};
use super::{BodyPosition, DecodeOptions, DecodedRequest, ProtocolError, RejectionReason, TimestampBounds};
use crate::normalize::attach_message_key;

pub(super) fn decode(
    body: &Bytes,
    bounds: &TimestampBounds,
    options: &DecodeOptions,
) -> Result<DecodedRequest, ProtocolError> {
    let mut validator = RecordValidator::new(bounds, options.lenient);
    let message = 0..body.len();
    for field in ProtobufFields::new(body, message.clone()) {
        if let (1, value) = field? {
            stream(&mut validator, body, bytes(value, &message)?, options)?;
        }
    }
    Ok(validator.finish())
}

/// Decodes one stream in two passes, because the labels may come after the entries.
fn stream(
    validator: &mut RecordValidator<'_>,
    body: &Bytes,
    message: Range<usize>,
    options: &DecodeOptions,
) -> Result<(), ProtocolError> {
    let stream = validator.stream()?;
    let (mut text, mut entries) = (message.start..message.start, 0_usize);
    for field in ProtobufFields::new(body, message.clone()) {
        match field? {
            (1, value) => text = bytes(value, &message)?,
            (2, _) => entries += 1,
            _ => {}
        }
    }
    let mut records: Vec<Record> = Vec::with_capacity(entries.min(REQUEST_RECORDS_MAX));
    let mut ordinal = 0;
    for field in ProtobufFields::new(body, message.clone()) {
        if let (2, value) = field? {
            ordinal += 1;
            let at = BodyPosition::Entry { stream, entry: ordinal };
            records.extend(entry(validator, body, bytes(value, &message)?, at, options)?);
        }
    }
    let text = validate::text(body, text);
    // A client may omit the labels field entirely.
    let labels = validate::labels_of_text(if text.is_empty() { "{}" } else { text.as_str() });
    validator.finish_stream(stream, labels, records);
    Ok(())
}

fn entry(
    validator: &mut RecordValidator<'_>,
    body: &Bytes,
    message: Range<usize>,
    at: BodyPosition,
    options: &DecodeOptions,
) -> Result<Option<Record>, ProtocolError> {
    let mut stamp = SentTimestamp::Bad(RejectionReason::MissingTimestamp);
    let mut line = SharedText::default();
    let (mut metadata, mut message_key) = (MetadataBuilder::default(), None);
    for field in ProtobufFields::new(body, message.clone()) {
        match field? {
            (1, value) => stamp = timestamp(body, bytes(value, &message)?)?,
            (2, value) => line = validate::text(body, bytes(value, &message)?),
            (3, value) => {
                let (name, value) = pair(body, bytes(value, &message)?)?;
                metadata.push(name, value);
            }
            (1000, value) if options.keeps_message_keys => {
                message_key = Some(validate::text(body, bytes(value, &message)?))
            }
            _ => {}
        }
    }
    let mut record = validator.record(at, stamp, line, metadata)?;
    if let Some(record) = &mut record {
        attach_message_key(record, message_key.filter(|key| key.len() <= LABEL_NAME_BYTES_MAX));
    }
    Ok(record)
}

fn timestamp(body: &[u8], message: Range<usize>) -> Result<SentTimestamp, ProtocolError> {
    let (mut seconds, mut nanos) = (0, 0);
    for field in ProtobufFields::new(body, message.clone()) {
        match field? {
            (1, value) => seconds = number(value, &message)?.cast_signed(),
            (2, value) => nanos = number(value, &message)?.cast_signed(),
            _ => {}
        }
    }
    Ok(to_nanos(seconds, nanos).map_or(SentTimestamp::Bad(RejectionReason::InvalidTimestamp), SentTimestamp::Nanos))
}

fn pair(body: &Bytes, message: Range<usize>) -> Result<(SharedText, SharedText), ProtocolError> {
    let (mut name, mut text) = (SharedText::default(), SharedText::default());
    for field in ProtobufFields::new(body, message.clone()) {
        match field? {
            (1, value) => name = validate::text(body, bytes(value, &message)?),
            (2, value) => text = validate::text(body, bytes(value, &message)?),
            _ => {}
        }
    }
    Ok((name, text))
}
