//! Newline-delimited JSON over TCP, as sent by logstash-logback-encoder and Vector's socket sink.
//!
//! The listener cannot send a response, so a line that is not a JSON object is stored as text.

use bytes::Bytes;

use super::collector::RecordCollector;
use super::options::MessageTranscoder;
use super::{ProtocolError, document};
use crate::encoding;
use crate::normalize::RawRecord;

pub(super) fn decode(
    body: &Bytes,
    transcoder: &mut MessageTranscoder,
    collector: &mut RecordCollector<'_>,
) -> Result<(), ProtocolError> {
    let mut start = 0;
    for end in memchr::memchr2_iter(b'\n', 0, body).chain([body.len()]) {
        let line = transcoder.convert(body.slice(std::mem::replace(&mut start, end + 1)..end));
        if line.trim_ascii().is_empty() {
            continue;
        }
        let record = match document::read(&line) {
            Ok(document) => RawRecord::of_document(document, None, collector.time_context()),
            Err(why) => RawRecord::unreadable(encoding::text(line), why),
        };
        collector.add(Ok(record)).map(drop)?;
    }
    Ok(())
}
