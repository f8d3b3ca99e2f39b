//! Finds message boundaries in a byte stream. A framer is called repeatedly on a growing buffer and resumes where it stopped.
//!
//! This lets a listener pass complete messages to a decoder in batches, buffering at most one batch and the current message.

use millpond_base::limits::{LINE_BYTES_MAX, REQUEST_BYTES_MAX};

use super::{ProtocolError, RequestBodyFormat, journal, msgpack, syslog};

/// How messages are delimited in each protocol that is received over a TCP stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFraming {
    /// A syslog message has a length prefix, or ends at a zero byte or at the line break before the next message.
    Syslog,
    /// A GELF message ends at a zero byte or a line break.
    Gelf,
    /// A JSON object ends at a line break or a zero byte.
    JsonLines,
    /// Each Fluent forward message is one MessagePack value.
    Forward,
    /// A journald entry ends at an empty line.
    Journal,
}

impl MessageFraming {
    /// Returns the body format of a batch of complete messages.
    pub fn kind(self) -> RequestBodyFormat {
        match self {
            Self::Syslog => RequestBodyFormat::Syslog,
            Self::Gelf => RequestBodyFormat::Gelf,
            Self::JsonLines => RequestBodyFormat::JsonLines,
            Self::Forward => RequestBodyFormat::Forward,
            Self::Journal => RequestBodyFormat::Journal,
        }
    }
}

/// Finds where each message ends in the bytes received from a TCP connection.
#[derive(Clone, Debug)]
pub struct MessageFramer {
    framing: MessageFraming,
    /// The number of bytes of the current message scanned so far.
    seen: usize,
    /// The start of the incomplete journal field, syslog line or GELF line.
    field: usize,
    /// The number of MessagePack values still expected.
    open: u64,
}

impl MessageFramer {
    pub fn new(framing: MessageFraming) -> Self {
        Self { framing, seen: 0, field: 0, open: 1 }
    }

    /// Returns the length of the message at the start of `bytes`, or `None` if it is incomplete.
    ///
    /// # Errors
    /// If the framing is invalid and the stream cannot be resynchronized.
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let length = match self.framing {
            MessageFraming::Syslog => match syslog::octet_counted(bytes) {
                Some(message) => Some(message.end).filter(|end| *end <= bytes.len()),
                None => self.lines(bytes),
            },
            MessageFraming::Gelf => self.gelf(bytes),
            MessageFraming::JsonLines => self.find(bytes, b'\n', 0).map(|end| end + 1),
            MessageFraming::Forward => self.value(bytes)?,
            MessageFraming::Journal => self.entry(bytes)?,
        };
        let length = match (length.unwrap_or(bytes.len()) > REQUEST_BYTES_MAX, self.framing) {
            (false, _) => length,
            // Split an oversized message and treat the rest as another message. Failing here would lose everything that follows.
            (true, MessageFraming::Syslog | MessageFraming::Gelf | MessageFraming::JsonLines) => {
                Some(REQUEST_BYTES_MAX)
            }
            (true, MessageFraming::Forward | MessageFraming::Journal) => {
                return Err(ProtocolError::TooLarge { what: "bytes in a message", bound: REQUEST_BYTES_MAX });
            }
        };
        if length.is_some() {
            *self = Self::new(self.framing);
        }
        Ok(length)
    }

    /// Returns the length of the pending syslog message, assuming that no continuation line follows. Only a pause in the stream can confirm
    /// that.
    pub fn if_not_continued(&self) -> Option<usize> {
        (self.framing == MessageFraming::Syslog && self.field > 0).then_some(self.field)
    }

    /// Finds the end of a syslog message and its continuation lines. A line that would make it too long starts a new record.
    fn lines(&mut self, bytes: &[u8]) -> Option<usize> {
        loop {
            let is_continued = self.field > 0;
            if is_continued && syslog::starts_message(&bytes[self.field..]) {
                return Some(self.field);
            }
            let end = self.find(bytes, b'\n', 0);
            if is_continued && self.seen > LINE_BYTES_MAX {
                return Some(self.field);
            }
            let end = end?;
            if bytes[end] == 0 || syslog::after_priority(bytes).is_none() {
                return Some(end + 1);
            }
            (self.field, self.seen) = (end + 1, end + 1);
        }
    }

    /// A line break ends a GELF message, unless it is inside a multi-line object.
    fn gelf(&mut self, bytes: &[u8]) -> Option<usize> {
        loop {
            let end = self.find(bytes, b'\n', 0)?;
            let line = bytes[self.field..end].trim_ascii_end();
            let has_ended = match self.field {
                0 => line.ends_with(b"}") || !line.trim_ascii_start().starts_with(b"{"),
                // A multi-line JSON object ends at an unindented closing brace.
                _ => line == b"}",
            };
            // A next line that starts with `{` also ends this GELF message, which must have been truncated.
            if bytes[end] == 0 || has_ended || *bytes.get(end + 1)? == b'{' {
                return Some(end + 1);
            }
            (self.field, self.seen) = (end + 1, end + 1);
        }
    }

    fn find(&mut self, bytes: &[u8], one: u8, other: u8) -> Option<usize> {
        let found = memchr::memchr2(one, other, &bytes[self.seen..]).map(|at| self.seen + at);
        self.seen = found.unwrap_or(bytes.len());
        found
    }

    fn value(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if !matches!(bytes.first(), None | Some(0x90..=0x9f | 0xdc | 0xdd | 0xc0)) {
            let what = "expected a MessagePack array; JSON is not supported".to_owned();
            return Err(ProtocolError::Corrupt { encoding: "Fluent forward", what });
        }
        Ok(msgpack::skip(bytes, &mut self.seen, &mut self.open).map(|()| self.seen))
    }

    fn entry(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        while let Some(end) = self.find(bytes, b'\n', b'\n') {
            if end == self.field {
                return Ok(Some(end + 1));
            }
            let Some(field) = journal::field(&bytes[self.field..], end - self.field)? else { break };
            self.field += field.value.end + 1;
            self.seen = self.field;
        }
        Ok(None)
    }
}
