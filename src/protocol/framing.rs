//! Where messages end in a stream. A framer is shown the same bytes again with more behind them, and goes on where it was.
//!
//! So a listener can hand whole messages to a decoder piece by piece, and holds no more than a batch and the message that it is in.

use super::{BodyKind, ProtocolError, journal, msgpack, syslog};
use crate::limits::{LINE_BYTES_MAX, REQUEST_BYTES_MAX};

/// The protocols that come as a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// A length before each message, a zero byte behind it, or a line break before the next one.
    Syslog,
    /// A zero byte or a line break after each.
    Gelf,
    /// A line break or a zero byte after each.
    JsonLines,
    /// One value of MessagePack after the other.
    Forward,
    /// An empty line behind each.
    Journal,
}

impl Framing {
    /// What whole messages are as a body.
    pub fn kind(self) -> BodyKind {
        match self {
            Self::Syslog => BodyKind::Syslog,
            Self::Gelf => BodyKind::Gelf,
            Self::JsonLines => BodyKind::JsonLines,
            Self::Forward => BodyKind::Forward,
            Self::Journal => BodyKind::Journal,
        }
    }
}

/// Finds the end of one message after the other.
#[derive(Clone, Debug)]
pub struct Framer {
    framing: Framing,
    /// Bytes of the message that were looked at.
    seen: usize,
    /// Where the field of a journal entry, or the line of a syslog message, begins that is not whole yet.
    field: usize,
    /// Values of MessagePack that must still come.
    open: u64,
}

impl Framer {
    /// One at the start of a message.
    pub fn new(framing: Framing) -> Self {
        Self { framing, seen: 0, field: 0, open: 1 }
    }

    /// The length of the message that the bytes begin with; `None` until more of it has come.
    ///
    /// # Errors
    /// The stream cannot be followed any further.
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let length = match self.framing {
            Framing::Syslog => match syslog::counted(bytes) {
                Some(message) => Some(message.end).filter(|end| *end <= bytes.len()),
                None => self.lines(bytes),
            },
            Framing::Gelf => self.gelf(bytes),
            Framing::JsonLines => self.find(bytes, b'\n', 0).map(|end| end + 1),
            Framing::Forward => self.value(bytes)?,
            Framing::Journal => self.entry(bytes)?,
        };
        let length = match (length.unwrap_or(bytes.len()) > REQUEST_BYTES_MAX, self.framing) {
            (false, _) => length,
            // The rest is read as a further message. To give up here would lose all that follows.
            (true, Framing::Syslog | Framing::Gelf | Framing::JsonLines) => Some(REQUEST_BYTES_MAX),
            (true, Framing::Forward | Framing::Journal) => {
                return Err(ProtocolError::TooLarge { what: "bytes in a message", bound: REQUEST_BYTES_MAX });
            }
        };
        if length.is_some() {
            *self = Self::new(self.framing);
        }
        Ok(length)
    }

    /// The length that the message has if no further line continues it. Only a pause can tell that of a syslog message.
    pub fn if_not_continued(&self) -> Option<usize> {
        (self.framing == Framing::Syslog && self.field > 0).then_some(self.field)
    }

    /// A syslog message with the lines that continue it. A line that would make it too long starts a record of its own.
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

    /// A line break ends a message, unless it lies within an object that is spread over several lines.
    fn gelf(&mut self, bytes: &[u8]) -> Option<usize> {
        loop {
            let end = self.find(bytes, b'\n', 0)?;
            let line = bytes[self.field..end].trim_ascii_end();
            let has_ended = match self.field {
                0 => line.ends_with(b"}") || !line.trim_ascii_start().starts_with(b"{"),
                // Only the outermost object ends without indentation.
                _ => line == b"}",
            };
            // The next message may start after one that was cut.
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
            let what = "a message is no list of MessagePack; JSON is not taken here".to_owned();
            return Err(ProtocolError::Damaged { encoding: "Fluent forward", what });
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
