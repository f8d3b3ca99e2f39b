//! Decodes a Loki push in protobuf, after snappy decompression.
//!
//! ```text
//!   PushRequest   1 streams: Stream*
//!   Stream        1 labels: string   2 entries: Entry*   3 hash: uint64, ignored
//!   Entry         1 timestamp: Timestamp   2 line: string   3 metadata: Pair*   4 parsed: Pair*, ignored
//!   Timestamp     1 seconds: int64   2 nanos: int32
//!   Pair          1 name: string   2 value: string
//! ```
//!
//! As usual in protobuf, the last occurrence of a non-repeated field wins, and unknown fields are skipped.

use std::ops::Range;

use bytes::Bytes;
use millpond_base::label::Labels;
use millpond_base::limits::REQUEST_RECORDS_MAX;
use millpond_base::record::{Record, Text};
use millpond_base::time::to_nanos;

use super::judge::{self, Judge, Metadata, Stamp};
use super::label_text::parse_labels;
use super::wire::{Fields, bytes, number};
use super::{BodyPosition, Intake, ProtocolError, RefusalReason};

pub(super) fn decode(body: &Bytes, mut judge: Judge<'_>) -> Result<Intake, ProtocolError> {
    let message = 0..body.len();
    for field in Fields::new(body, message.clone()) {
        if let (1, value) = field? {
            stream(&mut judge, body, bytes(value, &message)?)?;
        }
    }
    Ok(judge.finish())
}

/// Decodes one stream in two passes, because the labels may come after the entries.
fn stream(judge: &mut Judge<'_>, body: &Bytes, message: Range<usize>) -> Result<(), ProtocolError> {
    let stream = judge.stream()?;
    let (mut text, mut entries) = (message.start..message.start, 0_usize);
    for field in Fields::new(body, message.clone()) {
        match field? {
            (1, value) => text = bytes(value, &message)?,
            (2, _) => entries += 1,
            _ => {}
        }
    }
    let mut records: Vec<Record> = Vec::with_capacity(entries.min(REQUEST_RECORDS_MAX));
    let mut ordinal = 0;
    for field in Fields::new(body, message.clone()) {
        if let (2, value) = field? {
            ordinal += 1;
            let at = BodyPosition::Entry { stream, entry: ordinal };
            records.extend(entry(judge, body, bytes(value, &message)?, at)?);
        }
    }
    judge.close(stream, labels(judge::text(body, text).as_str()), records);
    Ok(())
}

fn labels(text: &str) -> Result<Labels, (RefusalReason, Option<usize>)> {
    // A client may omit the labels field entirely.
    let text = if text.is_empty() { "{}" } else { text };
    let pairs = parse_labels(text).map_err(|error| (RefusalReason::InvalidLabels, Some(error.at + 1)))?;
    judge::labels(&pairs).map_err(|reason| (reason, None))
}

fn entry(
    judge: &mut Judge<'_>,
    body: &Bytes,
    message: Range<usize>,
    at: BodyPosition,
) -> Result<Option<Record>, ProtocolError> {
    let mut stamp = Stamp::Bad(RefusalReason::MissingTimestamp);
    let mut line = Text::default();
    let mut metadata = Metadata::default();
    for field in Fields::new(body, message.clone()) {
        match field? {
            (1, value) => stamp = timestamp(body, bytes(value, &message)?)?,
            (2, value) => line = judge::text(body, bytes(value, &message)?),
            (3, value) => {
                let (name, value) = pair(body, bytes(value, &message)?)?;
                metadata.push(name, value);
            }
            _ => {}
        }
    }
    judge.record(at, stamp, line, metadata)
}

fn timestamp(body: &[u8], message: Range<usize>) -> Result<Stamp, ProtocolError> {
    let (mut seconds, mut nanos) = (0, 0);
    for field in Fields::new(body, message.clone()) {
        match field? {
            (1, value) => seconds = number(value, &message)?.cast_signed(),
            (2, value) => nanos = number(value, &message)?.cast_signed(),
            _ => {}
        }
    }
    Ok(to_nanos(seconds, nanos).map_or(Stamp::Bad(RefusalReason::InvalidTimestamp), Stamp::Nanos))
}

fn pair(body: &Bytes, message: Range<usize>) -> Result<(Text, Text), ProtocolError> {
    let (mut name, mut text) = (Text::default(), Text::default());
    for field in Fields::new(body, message.clone()) {
        match field? {
            (1, value) => name = judge::text(body, bytes(value, &message)?),
            (2, value) => text = judge::text(body, bytes(value, &message)?),
            _ => {}
        }
    }
    Ok((name, text))
}
