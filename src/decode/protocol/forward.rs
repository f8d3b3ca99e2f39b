//! The Fluent forward protocol, version 1: messages and handshake.
//!
//! ```text
//!   [tag, time, record, options?]               Message
//!   [tag, [[time, record], ..], options?]       Forward
//!   [tag, bytes of entries, options?]           PackedForward; with options.compressed in gzip or zstd
//!   time = seconds | extension 0 (seconds u32, nanoseconds u32) | MessagePack timestamp | [time, metadata]
//! ```
//!
//! The tag becomes a label, and is the default service name. If it contains a container ID, only its stable prefix is used, and the whole
//! tag is kept in the field `full_tag`.
//!
//! Senders resend a message until it is acknowledged, so an unreadable entry is stored as text instead of rejected. `chunk.rs` splits
//! compressed and large messages into plain ones of bounded size.

use bytes::Bytes;
use millpond_base::limits::STREAM_BATCH_BYTES;
use millpond_base::record::SharedText;
use millpond_base::time::{TimestampDefaults, to_nanos};
use serde::Serialize;

use super::collector::RecordCollector;
use super::msgpack::{MsgpackCursor, MsgpackToken, token_header};
use super::{ProtocolError, RejectionReason, docker, validate};
use crate::json::{JsonObjectMembers, text_in_body};
use crate::normalize::{RawRecord, flatten_into, stable_tag};

const INVALID_ENTRY: RejectionReason = RejectionReason::Unreadable("an entry must be a time and a map");
const INVALID_MESSAGE: RejectionReason = RejectionReason::Unreadable("a message must be an array of a tag and entries");
/// The special timestamps, in seconds, with which Fluent Bit marks the start and end of a group of entries.
const GROUP_MARKS: [u32; 2] = [u32::MAX, u32::MAX - 1];

/// How the log entries of a Fluent forward message are laid out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardMode {
    /// One time and one record.
    Single,
    /// An array of entries, after a header of `header` bytes.
    Listed { header: usize },
    /// A byte string of concatenated entries, after a header of `header` bytes.
    Packed { header: usize },
}

impl ForwardMode {
    /// Detects a Fluent message's entry layout from the bytes that follow its tag.
    pub(super) fn of(bytes: &[u8]) -> Option<Self> {
        Some(match token_header(bytes, 0)? {
            (MsgpackToken::List(_), header) => Self::Listed { header },
            // A string after the tag is either concatenated entries (PackedForward mode) or a single entry's timestamp. Only a timestamp
            // starts with a digit.
            (MsgpackToken::Bytes(data), _) if data.is_empty() || !bytes.get(data.start)?.is_ascii_digit() => {
                Self::Packed { header: data.start }
            }
            _ => Self::Single,
        })
    }
}

/// The options map at the end of a Fluent forward message.
#[derive(Debug)]
pub(super) struct ForwardOptions {
    pub(super) ack: Option<Vec<u8>>,
    pub(super) compression: Option<String>,
    /// False for the metrics and traces that Fluent Bit also forwards.
    pub(super) has_logs: bool,
}

impl Default for ForwardOptions {
    fn default() -> Self {
        Self { ack: None, compression: None, has_logs: true }
    }
}

impl ForwardOptions {
    pub(super) fn read(mut cursor: MsgpackCursor<'_>) -> Option<Self> {
        let mut options = JsonObjectMembers::default();
        if cursor.peek()? != MsgpackToken::Nil {
            cursor.members(&mut options)?;
        }
        Some(Self {
            ack: options.take_text("chunk").map(|chunk| encode(&serde_json::json!({ "ack": chunk.as_str() }))),
            compression: options
                .take_text("compressed")
                .map(|name| name.as_str().to_owned())
                .filter(|name| name != "text"),
            has_logs: options.take_text("fluent_signal").is_none_or(|signal| signal.as_bytes() == b"0"),
        })
    }
}

struct ForwardMessage<'b> {
    tag: SharedText,
    mode: ForwardMode,
    /// The message's encoded log entries, which lie between its tag and its options.
    entries: &'b [u8],
    options: ForwardOptions,
}

impl<'b> ForwardMessage<'b> {
    fn read(mut cursor: MsgpackCursor<'b>) -> Option<Self> {
        let MsgpackToken::List(items @ 2..=4) = cursor.next()? else { return None };
        let (tag, start) = (cursor.any(1)?.map(|tag| tag.text).unwrap_or_default(), cursor.value()?.at);
        let mode = ForwardMode::of(&cursor.body[start..])?;
        if mode == ForwardMode::Single {
            cursor.value().filter(|_| items > 2)?;
        }
        let has_options = items > 2 + u64::from(mode == ForwardMode::Single);
        let options = if has_options { ForwardOptions::read(cursor)? } else { ForwardOptions::default() };
        Some(Self { tag, mode, entries: &cursor.body[start..cursor.at], options })
    }

    fn take(
        self,
        body: &Bytes,
        joiner: &mut docker::PartialLineJoiner,
        collector: &mut RecordCollector<'_>,
    ) -> Result<(), ProtocolError> {
        if !self.options.has_logs {
            return collector
                .add(Err(RejectionReason::Unreadable("the message contains metrics or traces; send logs only")))
                .map(drop);
        }
        let entries = body.slice_ref(self.entries);
        let (ForwardMode::Listed { header } | ForwardMode::Packed { header }) = self.mode else {
            let raw_record = entry(&mut MsgpackCursor { body: &entries, at: 0 }, collector.time_context());
            let raw_record = raw_record.unwrap_or_else(|| unreadable(&entries, INVALID_ENTRY));
            let label = self.label(&raw_record);
            return joiner.take(self.tagged(raw_record, label), collector);
        };
        let mut label = None;
        let mut cursor = MsgpackCursor { body: &entries, at: header };
        while cursor.at < entries.len() {
            let before = cursor;
            let is_pair = cursor.next() == Some(MsgpackToken::List(2));
            let raw_record =
                is_pair.then(|| entry(&mut cursor, collector.time_context())).flatten().unwrap_or_else(|| {
                    // Corrupt bytes parse as many small values. Combine everything up to the next entry into one record.
                    cursor = before;
                    while cursor.at < entries.len()
                        && (cursor.at == before.at || cursor.peek() != Some(MsgpackToken::List(2)))
                    {
                        if cursor.value().is_none() {
                            cursor.at = entries.len();
                        }
                    }
                    unreadable(&entries.slice(before.at..cursor.at), INVALID_ENTRY)
                });
            if !GROUP_MARKS.iter().any(|mark| raw_record.time == to_nanos((*mark).into(), 0).into()) {
                let label = label.get_or_insert_with(|| self.label(&raw_record)).clone();
                joiner.take(self.tagged(raw_record, label), collector)?;
            }
        }
        Ok(())
    }

    /// Returns the value for the `tag` label: the Fluent tag without container-specific parts. `first` is the message's first record.
    fn label(&self, first: &RawRecord) -> SharedText {
        text_in_body(
            self.tag.buffer(),
            stable_tag(self.tag.as_str(), first.get("container_id").map(SharedText::as_str)),
        )
    }

    fn tagged(&self, mut raw_record: RawRecord, label: SharedText) -> RawRecord {
        raw_record.field("full_tag", (label.len() < self.tag.len()).then(|| self.tag.clone()));
        raw_record.service = Some(label.clone());
        raw_record.label("tag", Some(label));
        raw_record
    }
}

/// Stores unreadable bytes as JSON if they are a single value, and as text otherwise.
fn unreadable(bytes: &Bytes, why: RejectionReason) -> RawRecord {
    let mut cursor = MsgpackCursor { body: bytes, at: 0 };
    let value = cursor.any(1).flatten().filter(|_| cursor.at == bytes.len());
    RawRecord::unreadable(value.map_or_else(|| validate::text(bytes, 0..bytes.len()), |value| value.text), why)
}

/// Reads one Fluent entry, which is a timestamp followed by a map of fields.
fn entry(cursor: &mut MsgpackCursor<'_>, time_context: &TimestampDefaults) -> Option<RawRecord> {
    let (mut record, mut metadata) = (JsonObjectMembers::default(), JsonObjectMembers::default());
    let has_metadata = cursor.peek() == Some(MsgpackToken::List(2)) && cursor.next().is_some();
    let mut written = cursor.value()?;
    let time = time(written, time_context);
    if has_metadata {
        cursor.members(&mut metadata)?;
    }
    // Zero means no timestamp.
    let own = time.filter(|time| *time != 0);
    let mut raw_record = if let MsgpackToken::Map(_) = cursor.peek()? {
        cursor.members(&mut record)?;
        RawRecord::of_document(record, own, time_context)
    } else {
        RawRecord {
            time: own.into(),
            ..RawRecord::unreadable(cursor.any(1)?.map(|any| any.text).unwrap_or_default(), INVALID_ENTRY)
        }
    };
    if time.is_none() {
        let of_record = raw_record.time;
        raw_record.invalid_time(written.any(1)?.map(|any| any.text).unwrap_or_default());
        if of_record.is_readable() {
            raw_record.time = of_record;
        }
    }
    flatten_into(metadata, &mut raw_record.fields);
    Some(raw_record)
}

fn time(mut cursor: MsgpackCursor<'_>, time_context: &TimestampDefaults) -> Option<i64> {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |all, byte| all << 8 | i64::from(*byte));
    match cursor.next()? {
        MsgpackToken::Nil => Some(0),
        MsgpackToken::Integer(number) => time_context.parse_unambiguous(&number.to_string()),
        MsgpackToken::Float(number) => time_context.parse_unambiguous(&number.to_string()),
        MsgpackToken::Bytes(range) => time_context.parse_unambiguous(std::str::from_utf8(&cursor.body[range]).ok()?),
        MsgpackToken::Extension(range) => match cursor.body[range].split_first()? {
            (0, data) if data.len() == 8 => to_nanos(number(&data[..4]), number(&data[4..])),
            // The standard MessagePack timestamp is extension type -1, in three sizes.
            (0xff, data) if data.len() == 4 => to_nanos(number(data), 0),
            (0xff, data) if data.len() == 8 => to_nanos(number(data) & ((1 << 34) - 1), number(&data[..4]) >> 2),
            (0xff, data) if data.len() == 12 => to_nanos(number(&data[4..]), number(&data[..4])),
            _ => None,
        },
        MsgpackToken::Bool(_) | MsgpackToken::List(_) | MsgpackToken::Map(_) => None,
    }
}

pub(super) fn decode(body: &Bytes, collector: &mut RecordCollector<'_>) -> Result<(), ProtocolError> {
    let (mut cursor, mut joiner) = (MsgpackCursor { body, at: 0 }, docker::PartialLineJoiner::new(&docker::FLUENT));
    while cursor.at < body.len() {
        let cut =
            || ProtocolError::Corrupt { encoding: "Fluent forward", what: "the last message is truncated".to_owned() };
        let message = cursor.value().ok_or_else(cut)?;
        match ForwardMessage::read(message) {
            Some(message) => message.take(body, &mut joiner, collector)?,
            // A MessagePack nil is a heartbeat, not a message.
            None if message.peek() == Some(MsgpackToken::Nil) => {}
            None => collector.add(Ok(unreadable(&body.slice(message.at..cursor.at), INVALID_MESSAGE))).map(drop)?,
        }
    }
    joiner.finish(collector)
}

/// Decodes a complete message with a single record, as Docker sends them.
pub(super) fn single_record(message: &[u8]) -> Option<RawRecord> {
    let body = Bytes::copy_from_slice(message);
    let message = ForwardMessage::read(MsgpackCursor { body: &body, at: 0 })
        .filter(|message| message.mode == ForwardMode::Single)?;
    entry(&mut MsgpackCursor { body: &body.slice_ref(message.entries), at: 0 }, &TimestampDefaults::utc(0))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("plain data always encodes")
}

/// How a listener should process a Fluent forward message.
#[derive(Debug, PartialEq, Eq)]
pub enum FluentMessageHandling {
    /// Store the message in a batch with neighbouring messages.
    Batched,
    /// Store the message separately, then send these bytes as its acknowledgement.
    Acknowledged(Vec<u8>),
    /// The message is compressed or large, so read it in pieces with a [`FluentChunkReader`](super::FluentChunkReader).
    InPieces,
}

/// Determines how to process a complete message.
pub fn handling(message: &[u8]) -> FluentMessageHandling {
    if message.len() > STREAM_BATCH_BYTES {
        return FluentMessageHandling::InPieces;
    }
    let body = Bytes::copy_from_slice(message);
    match ForwardMessage::read(MsgpackCursor { body: &body, at: 0 }).map(|message| message.options).unwrap_or_default()
    {
        ForwardOptions { compression: Some(_), has_logs: true, .. } => FluentMessageHandling::InPieces,
        ForwardOptions { ack, .. } => ack.map_or(FluentMessageHandling::Batched, FluentMessageHandling::Acknowledged),
    }
}

/// Encodes the HELO message of a server that requires a shared key but no user authentication.
pub fn helo(nonce: &str) -> Vec<u8> {
    encode(&("HELO", serde_json::json!({ "nonce": nonce, "auth": "", "keepalive": true })))
}

/// The client's PING response to HELO.
#[derive(Debug)]
pub struct FluentHandshakePing {
    /// The client's host name.
    pub host: Bytes,
    pub salt: Bytes,
    /// The hex-encoded SHA-512 of salt, host name, nonce and shared key.
    pub digest: Bytes,
}

impl FluentHandshakePing {
    /// Returns `None` if the message is not a PING.
    pub fn read(message: &Bytes) -> Option<Self> {
        let mut cursor = MsgpackCursor { body: message, at: 0 };
        (cursor.next()? == MsgpackToken::List(6) && cursor.bytes()? == "PING").then_some(())?;
        Some(Self { host: cursor.bytes()?, salt: cursor.bytes()?, digest: cursor.bytes()? })
    }
}

/// Encodes the PONG that ends the handshake, with the server's digest or the reason for rejecting the client.
pub fn pong(host: &str, digest: Result<&str, &str>) -> Vec<u8> {
    encode(&("PONG", digest.is_ok(), digest.err().unwrap_or_default(), host, digest.unwrap_or_default()))
}
