//! Fluent's forward protocol, version 1: its messages, and the words of its handshake.
//!
//! ```text
//! [tag, time, record, options?]               Message
//! [tag, [[time, record], ..], options?]       Forward
//! [tag, bytes of entries, options?]           PackedForward; with options.compressed in gzip or zstd
//! time = seconds | extension 0 (seconds u32, nanoseconds u32) | [time, metadata]
//! ```
//!
//! The tag becomes a label, and the service where the record names none.

use bytes::Bytes;
use serde::Serialize;

use super::document::Document;
use super::gather::{Found, Gather};
use super::msgpack::{Cursor, Token};
use super::{BodyKind, Encoding, ProtocolError, RefusalReason, Room, inflate};
use crate::record::Text;
use crate::time::{Moment, to_nanos};

const NO_ENTRY: RefusalReason = RefusalReason::Unreadable("an entry is no time with a map");
const NO_MESSAGE: RefusalReason = RefusalReason::Unreadable("a message is no list of a tag and entries");
/// Fluent Bit marks the start and the end of a group of entries by these seconds.
const GROUP_MARKS: [u32; 2] = [u32::MAX, u32::MAX - 1];

struct Message<'b> {
    tag: Text,
    /// What follows the tag.
    entries: Cursor<'b>,
    options: Document,
}

impl<'b> Message<'b> {
    fn read(mut cursor: Cursor<'b>) -> Option<Self> {
        let Token::List(items @ 2..=4) = cursor.next()? else { return None };
        let (tag, entries) = (cursor.any(1)?.map(|tag| tag.text).unwrap_or_default(), cursor.value()?);
        let is_single = !matches!(entries.peek()?, Token::List(_) | Token::Bytes(_));
        if is_single {
            cursor.value().filter(|_| items > 2)?;
        }
        let mut options = Document::default();
        if items > 2 + u64::from(is_single) && cursor.peek()? != Token::Nil {
            cursor.members(&mut options)?;
        }
        Some(Self { tag, entries, options })
    }

    fn take(mut self, gather: &mut Gather<'_>, room: Room<'_>) -> Result<(), ProtocolError> {
        if self.options.take_text("fluent_signal").is_some_and(|signal| signal.as_bytes() != b"0") {
            return gather.take(Err(RefusalReason::Unreadable("it holds metrics or traces, and no logs"))).map(drop);
        }
        let mut cursor = self.entries;
        match cursor.next() {
            Some(Token::List(entries)) => (0..entries).try_for_each(|_| self.listed(&mut cursor, gather)),
            Some(Token::Bytes(packed)) => {
                let compressed = self.options.take_text("compressed");
                let inflated =
                    Encoding::from_header(compressed.as_ref().map(Text::as_str).filter(|name| *name != "text"))
                        .and_then(|encoding| inflate(BodyKind::Forward, encoding, cursor.body.slice(packed), room));
                let body = match inflated {
                    Err(error @ (ProtocolError::NoRoom | ProtocolError::TooLarge { .. })) => return Err(error),
                    Err(_) => {
                        return gather.take(Err(RefusalReason::Unreadable("its entries cannot be inflated"))).map(drop);
                    }
                    Ok(body) => body,
                };
                let mut cursor = Cursor { body: &body, at: 0 };
                while cursor.at < body.len() {
                    self.listed(&mut cursor, gather)?;
                }
                Ok(())
            }
            _ => gather.take(self.entry(&mut { self.entries }, &gather.moment)).map(drop),
        }
    }

    /// Takes the `[time, record]` at the cursor, and passes over it whatever it is.
    fn listed(&self, cursor: &mut Cursor<'_>, gather: &mut Gather<'_>) -> Result<(), ProtocolError> {
        let before = *cursor;
        let found =
            if cursor.next() == Some(Token::List(2)) { self.entry(cursor, &gather.moment) } else { Err(NO_ENTRY) };
        if found.is_err() {
            *cursor = before;
            if cursor.value().is_none() {
                cursor.at = cursor.body.len();
            }
        }
        let is_mark = |found: &Found| GROUP_MARKS.iter().any(|mark| found.time == to_nanos((*mark).into(), 0));
        if found.as_ref().is_ok_and(is_mark) { Ok(()) } else { gather.take(found).map(drop) }
    }

    fn entry(&self, cursor: &mut Cursor<'_>, moment: &Moment) -> Result<Found, RefusalReason> {
        let (mut record, mut metadata) = (Document::default(), Document::default());
        let has_metadata = cursor.peek() == Some(Token::List(2)) && cursor.next().is_some();
        let time = time(cursor, moment).ok_or(NO_ENTRY)?;
        if has_metadata {
            cursor.members(&mut metadata).ok_or(NO_ENTRY)?;
        }
        cursor.members(&mut record).ok_or(NO_ENTRY)?;
        // Zero stands for no time.
        let mut found = record.bounded()?.found(Some(time).filter(|time| *time != 0), moment);
        metadata.flatten_into(&mut found.fields);
        found.service = Some(self.tag.clone());
        found.label("tag", Some(self.tag.clone()));
        Ok(found)
    }
}

fn time(cursor: &mut Cursor<'_>, moment: &Moment) -> Option<i64> {
    match cursor.next()? {
        Token::Nil => Some(0),
        Token::Whole(number) => moment.read(&number.to_string()),
        Token::Real(number) => moment.read(&number.to_string()),
        Token::Extension(range) => {
            let both = u64::from_be_bytes(cursor.body[range].strip_prefix(&[0])?.try_into().ok()?);
            to_nanos((both >> 32).cast_signed(), (both & 0xffff_ffff).cast_signed())
        }
        Token::Truth(_) | Token::Bytes(_) | Token::List(_) | Token::Map(_) => None,
    }
}

pub(super) fn decode(body: &Bytes, gather: &mut Gather<'_>, room: Room<'_>) -> Result<(), ProtocolError> {
    let mut cursor = Cursor { body, at: 0 };
    while cursor.at < body.len() {
        let cut = || ProtocolError::Damaged { encoding: "Fluent forward", what: "it ends within a message".to_owned() };
        let message = cursor.value().ok_or_else(cut)?;
        match Message::read(message) {
            Some(message) => message.take(gather, room)?,
            // A heartbeat.
            None if message.peek() == Some(Token::Nil) => {}
            None => drop(gather.take(Err(NO_MESSAGE))?),
        }
    }
    Ok(())
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("plain data always encodes")
}

/// How a listener treats a message.
#[derive(Debug, PartialEq, Eq)]
pub enum Handling {
    /// It is stored together with its neighbours.
    Batched,
    /// It is stored by itself: it has a `chunk`, or may inflate to a whole request.
    Alone {
        /// What it is answered with once it is stored.
        ack: Option<Vec<u8>>,
    },
}

/// That of a whole message.
pub fn handling(message: &[u8]) -> Handling {
    let body = Bytes::copy_from_slice(message);
    let mut options = Message::read(Cursor { body: &body, at: 0 }).map(|message| message.options).unwrap_or_default();
    let ack = options.take_text("chunk").map(|chunk| encode(&serde_json::json!({ "ack": chunk.as_str() })));
    if ack.is_some() || options.take("compressed").is_some() { Handling::Alone { ack } } else { Handling::Batched }
}

/// The greeting of a server that has a shared key and asks for no user.
pub fn helo(nonce: &str) -> Vec<u8> {
    encode(&("HELO", serde_json::json!({ "nonce": nonce, "auth": "", "keepalive": true })))
}

/// What a client answers to the greeting.
#[derive(Debug)]
pub struct Ping {
    /// Its name.
    pub host: Bytes,
    /// Its salt.
    pub salt: Bytes,
    /// SHA-512 of salt, name, nonce and key, in hexadecimal digits.
    pub digest: Bytes,
}

impl Ping {
    /// `None` where a message is none.
    pub fn read(message: &Bytes) -> Option<Self> {
        let mut cursor = Cursor { body: message, at: 0 };
        (cursor.next()? == Token::List(6) && cursor.bytes()? == "PING").then_some(())?;
        Some(Self { host: cursor.bytes()?, salt: cursor.bytes()?, digest: cursor.bytes()? })
    }
}

/// The end of the handshake: the server's own digest, or why the client is refused.
pub fn pong(host: &str, digest: Result<&str, &str>) -> Vec<u8> {
    encode(&("PONG", digest.is_ok(), digest.err().unwrap_or_default(), host, digest.unwrap_or_default()))
}
