//! Graylog's GELF. In a stream, each JSON object ends with a zero byte or a line break. A datagram holds one message, possibly compressed,
//! or one chunk of a message.
//!
//! ```text
//!   {"version": "1.1", "host": "web-1", "short_message": "text", "full_message": "more", "timestamp": 1797892855.68, "level": 4, "_a": 1}
//!   chunk = 0x1e 0x0f, id (8 bytes), number (1), count (1), data
//! ```
//!
//! `host` becomes a label, and additional fields lose their leading underscore. TCP and UDP listeners cannot send a response, so they store
//! invalid messages as text.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use millpond_base::limits::{GELF_CHUNKS_BYTES, GELF_CHUNKS_MAX, GELF_CHUNKS_WITHIN, READ_BYTES_MAX};
use millpond_base::record::SharedText;

use super::collector::RecordCollector;
use super::document::{self, each_document, take_time};
use super::options::MessageTranscoder;
use super::{
    ContentEncoding, MessageFramer, MessageFraming, ProtocolError, RejectionReason, RequestBodyFormat, decompress_body,
    validate,
};
use crate::json::JsonObjectMembers;
use crate::normalize::RawRecord;

/// The bytes of memory counted for each buffered GELF chunk, in addition to its data.
const CHUNK_OVERHEAD: usize = 512;

fn raw_record(mut message: JsonObjectMembers, collector: &RecordCollector<'_>) -> Result<RawRecord, RejectionReason> {
    let text = ["short_message", "message", "full_message"].into_iter().find(|name| message.get(name).is_some());
    // In lenient mode, an object without a message field is stored whole as the line. Otherwise it is rejected.
    let text =
        text.or(collector.options.lenient.then_some("message")).ok_or(RejectionReason::Missing("short_message"))?;
    message.take("version");
    let (time, host) = (take_time(&mut message, "timestamp", collector.time_context()), message.take_text("host"));
    let facility = message.0.iter().find(|(name, _)| matches!(name.as_bytes(), b"facility" | b"_facility"));
    let service = facility.map(|(_, value)| value.text.clone());
    let unread = message.get("timestamp").cloned();
    let mut raw_record = RawRecord { service, ..RawRecord::of_member(message, text, time) };
    if let Some(written) = unread {
        raw_record.invalid_time(written);
    }
    for fields in [&mut raw_record.fields, &mut raw_record.embedded_fields] {
        let has_level = fields.iter().any(|(name, _)| name.as_bytes() == b"level");
        for (name, _) in fields {
            if let Some(bare) =
                name.as_str().strip_prefix('_').filter(|bare| !(bare.is_empty() || has_level && *bare == "level"))
            {
                *name = SharedText::within(name.buffer(), bare);
            }
        }
    }
    raw_record.label("host", host);
    Ok(raw_record)
}

pub(super) fn decode(
    body: &Bytes,
    transcoder: &mut MessageTranscoder,
    collector: &mut RecordCollector<'_>,
) -> Result<(), ProtocolError> {
    if !collector.options.lenient && memchr::memchr(0, body).is_none() {
        return each_document(body, |message| {
            collector.add(message.and_then(|message| raw_record(message, collector))).map(drop)
        });
    }
    let (mut framer, mut rest) = (MessageFramer::new(MessageFraming::Gelf), &body[..]);
    while !rest.is_empty() {
        let (frame, after) = rest.split_at(framer.next(rest)?.unwrap_or(rest.len()));
        let message = frame.strip_suffix(b"\0").unwrap_or(frame).trim_ascii_end();
        rest = after;
        if message.is_empty() {
            continue;
        }
        let message = transcoder.convert(body.slice_ref(message));
        let raw_record = match document::read(&message) {
            Err(why) if collector.options.lenient => {
                Ok(RawRecord::unreadable(validate::text(&message, 0..message.len()), why))
            }
            read => read.and_then(|document| raw_record(document, collector)),
        };
        collector.add(raw_record).map(drop)?;
    }
    Ok(())
}

type GelfMessageId = (IpAddr, [u8; 8]);

#[derive(Debug)]
struct PartialGelfMessage {
    since: Duration,
    chunks: BTreeMap<u8, Bytes>,
}

/// Reassembles GELF messages from the datagrams of one listener.
#[derive(Debug, Default)]
pub struct GelfReassembler {
    partial: BTreeMap<GelfMessageId, PartialGelfMessage>,
    by_age: std::collections::BTreeSet<(Duration, GelfMessageId)>,
    bytes: usize,
    lost: u64,
}

impl GelfReassembler {
    /// Adds a datagram. If that completes a message, returns it decompressed and zero-terminated, as in a stream.
    ///
    /// # Errors
    /// If the datagram is corrupt or decompresses to more than the record size limit.
    pub fn take(&mut self, now: Duration, from: IpAddr, datagram: &[u8]) -> Result<Option<Vec<u8>>, ProtocolError> {
        while let Some(&(since, id)) = self.by_age.first()
            && (since + GELF_CHUNKS_WITHIN < now || self.bytes > GELF_CHUNKS_BYTES)
        {
            self.end(id);
            self.lost += 1;
        }
        let whole = match datagram.strip_prefix(b"\x1e\x0f") {
            Some(chunk) => self.join(now, from, chunk)?,
            None => Some(datagram.to_vec()),
        };
        let Some(whole) = whole else { return Ok(None) };
        let encoding = match whole[..] {
            [0x1f, 0x8b, ..] => ContentEncoding::Gzip,
            [0x78, ..] => ContentEncoding::Deflate,
            _ => ContentEncoding::Identity,
        };
        let mut left = READ_BYTES_MAX;
        let mut reserve_memory = |more| left.checked_sub(more).map(|rest| left = rest).is_some();
        match decompress_body(RequestBodyFormat::Gelf, encoding, whole.into(), &mut reserve_memory) {
            Err(ProtocolError::OutOfMemory) => {
                Err(ProtocolError::TooLarge { what: "bytes in a message", bound: READ_BYTES_MAX })
            }
            decompressed => Ok(Some([&decompressed?[..], b"\0"].concat())),
        }
    }

    /// Returns the number of incomplete messages dropped since the last call.
    pub fn lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    fn join(&mut self, now: Duration, from: IpAddr, chunk: &[u8]) -> Result<Option<Vec<u8>>, ProtocolError> {
        let header = chunk
            .split_first_chunk::<10>()
            .filter(|([.., number, count], _)| number < count && *count <= GELF_CHUNKS_MAX);
        let Some((&[id @ .., number, count], data)) = header else {
            return Err(ProtocolError::Corrupt { encoding: "GELF", what: "invalid chunk header".to_owned() });
        };
        let id = (from, id);
        let partial =
            self.partial.entry(id).or_insert_with(|| PartialGelfMessage { since: now, chunks: BTreeMap::new() });
        self.by_age.insert((partial.since, id));
        partial.chunks.entry(number).or_insert_with(|| {
            self.bytes += data.len() + CHUNK_OVERHEAD;
            Bytes::copy_from_slice(data)
        });
        Ok(partial.chunks.keys().copied().eq(0..count).then(|| self.end(id).concat()))
    }

    fn end(&mut self, id: GelfMessageId) -> Vec<Bytes> {
        let Some(PartialGelfMessage { since, chunks }) = self.partial.remove(&id) else { return Vec::new() };
        self.by_age.remove(&(since, id));
        self.bytes -= chunks.values().map(|data| data.len() + CHUNK_OVERHEAD).sum::<usize>();
        chunks.into_values().collect()
    }
}
