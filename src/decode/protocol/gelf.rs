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
use millpond_base::record::Text;

use super::document::{self, each_document, take_time};
use super::gather::Gather;
use super::{BodyKind, Encoding, Framer, Framing, ProtocolError, RefusalReason, inflate, judge};
use crate::json::Document;
use crate::normalize::RawRecord;

/// The memory charged per chunk in addition to its data.
const CHUNK_OVERHEAD: usize = 512;

fn found(mut message: Document, gather: &Gather<'_>) -> Result<RawRecord, RefusalReason> {
    let text = ["short_message", "message", "full_message"].into_iter().find(|name| message.get(name).is_some());
    // If there is no message field, the whole object becomes the line.
    let text = text.or(gather.preset.lenient.then_some("message")).ok_or(RefusalReason::Missing("short_message"))?;
    message.take("version");
    let (time, host) = (take_time(&mut message, "timestamp", gather.moment()), message.take_text("host"));
    let facility = message.0.iter().find(|(name, _)| matches!(name.as_bytes(), b"facility" | b"_facility"));
    let service = facility.map(|(_, value)| value.text.clone());
    let unread = message.get("timestamp").cloned();
    let mut found = RawRecord { service, ..RawRecord::of_member(message, text, time) };
    if let Some(written) = unread {
        found.invalid_time(written);
    }
    for fields in [&mut found.fields, &mut found.in_text] {
        let has_level = fields.iter().any(|(name, _)| name.as_bytes() == b"level");
        for (name, _) in fields {
            if let Some(bare) =
                name.as_str().strip_prefix('_').filter(|bare| !(bare.is_empty() || has_level && *bare == "level"))
            {
                *name = Text::within(name.buffer(), bare);
            }
        }
    }
    found.label("host", host);
    Ok(found)
}

pub(super) fn decode(body: &Bytes, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
    if !gather.preset.lenient && memchr::memchr(0, body).is_none() {
        return each_document(body, |message| {
            gather.take(message.and_then(|message| found(message, gather))).map(drop)
        });
    }
    let (mut framer, mut rest) = (Framer::new(Framing::Gelf), &body[..]);
    while !rest.is_empty() {
        let (frame, after) = rest.split_at(framer.next(rest)?.unwrap_or(rest.len()));
        let message = frame.strip_suffix(b"\0").unwrap_or(frame).trim_ascii_end();
        rest = after;
        if message.is_empty() {
            continue;
        }
        let message = body.slice_ref(message);
        let found = match document::read(&message) {
            Err(why) if gather.preset.lenient => {
                Ok(RawRecord::unreadable(judge::text(&message, 0..message.len()), why))
            }
            read => read.and_then(|document| found(document, gather)),
        };
        gather.take(found).map(drop)?;
    }
    Ok(())
}

type MessageId = (IpAddr, [u8; 8]);

#[derive(Debug)]
struct Begun {
    since: Duration,
    chunks: BTreeMap<u8, Bytes>,
}

/// Reassembles GELF messages from the datagrams of one listener.
#[derive(Debug, Default)]
pub struct GelfDatagrams {
    begun: BTreeMap<MessageId, Begun>,
    by_age: std::collections::BTreeSet<(Duration, MessageId)>,
    bytes: usize,
    lost: u64,
}

impl GelfDatagrams {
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
            [0x1f, 0x8b, ..] => Encoding::Gzip,
            [0x78, ..] => Encoding::Deflate,
            _ => Encoding::Identity,
        };
        let mut left = READ_BYTES_MAX;
        let mut room = |more| left.checked_sub(more).map(|rest| left = rest).is_some();
        match inflate(BodyKind::Gelf, encoding, whole.into(), &mut room) {
            Err(ProtocolError::NoRoom) => {
                Err(ProtocolError::TooLarge { what: "bytes in a message", bound: READ_BYTES_MAX })
            }
            inflated => Ok(Some([&inflated?[..], b"\0"].concat())),
        }
    }

    /// Returns the number of incomplete messages dropped since the last call.
    pub fn lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    fn join(&mut self, now: Duration, from: IpAddr, chunk: &[u8]) -> Result<Option<Vec<u8>>, ProtocolError> {
        let head = chunk
            .split_first_chunk::<10>()
            .filter(|([.., number, count], _)| number < count && *count <= GELF_CHUNKS_MAX);
        let Some((&[id @ .., number, count], data)) = head else {
            return Err(ProtocolError::Damaged { encoding: "GELF", what: "invalid chunk header".to_owned() });
        };
        let id = (from, id);
        let begun = self.begun.entry(id).or_insert_with(|| Begun { since: now, chunks: BTreeMap::new() });
        self.by_age.insert((begun.since, id));
        begun.chunks.entry(number).or_insert_with(|| {
            self.bytes += data.len() + CHUNK_OVERHEAD;
            Bytes::copy_from_slice(data)
        });
        Ok(begun.chunks.keys().copied().eq(0..count).then(|| self.end(id).concat()))
    }

    fn end(&mut self, id: MessageId) -> Vec<Bytes> {
        let Some(Begun { since, chunks }) = self.begun.remove(&id) else { return Vec::new() };
        self.by_age.remove(&(since, id));
        self.bytes -= chunks.values().map(|data| data.len() + CHUNK_OVERHEAD).sum::<usize>();
        chunks.into_values().collect()
    }
}
