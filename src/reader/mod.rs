//! Records out of files and bodies as people have them, told apart by their content.
//!
//! ```text
//! {"time": "2026-12-21T20:00:00Z", "level": "info", "msg": "text", "user": 7}     one JSON object a line, or spread over several,
//! [{"message": "text"}, {"message": "text"}]                                     or an array of them
//! 2026-12-21 20:00:00,123 - app - ERROR - text                                   lines of text, with the time that they begin with
//! Dec 21 20:00:00 web-1 sshd[900]: text                                          so does syslog, with or without <priority>
//! 2026-12-21T20:00:00.123456789Z stdout F text                                   what container runtimes write; parts are joined
//! {"log": "text\n", "stream": "stdout", "time": "2026-12-21T20:00:00.1Z"}
//! ```
//!
//! The text of a record stays as it is, but for what a runtime put around it. What is not its time, its text or a label is a field, and
//! none is dropped. A time that is not understood is a field as well. What cannot be read is said, with its line. An object
//! that breaks off is read line by line, so it costs no record after it.
//!
//! It is fed piece by piece, and holds no more than the record that it is in. It does not know where records come from or go.

mod encoding;
pub(crate) mod json;
mod line;
mod nesting;
mod object;
mod parts;
mod split;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;

pub(crate) use self::encoding::text as line_text;
pub use self::encoding::{Encoding, SNIFFED_BYTES, Unreadable, sniff};
pub(crate) use self::line::SEVERITIES;
pub(crate) use self::object::{is_time_name, mended, text_and_time};
use self::parts::{Part, Parts};
use self::split::{Form, Piece, Splitter};
use crate::limits::LINE_BYTES_MAX;
use crate::record::Text;
use crate::time::Moment;

/// What a record is read as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Manner {
    /// What it looks like; a line that is no JSON is text.
    #[default]
    Any,
    /// What the first record looks like: JSON, where everything else is refused, or text.
    First,
    /// Every line is text.
    Text,
    /// Every record is a JSON object; anything else is refused.
    Json,
}

/// One record as it was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The line it began in, from 1.
    pub line: usize,
    /// Nanoseconds since the Unix epoch; `None` where no time came with it, or none that is understood.
    pub time: Option<i64>,
    /// Whether a time came with it that is not understood; it is among the fields.
    pub has_strange_time: bool,
    /// The text. It may be longer than a line may be: the caller cuts or refuses it.
    pub text: Text,
    /// What stood in `labels`.
    pub labels: Vec<(Text, Text)>,
    /// Everything else, in the order it stood.
    pub fields: Vec<(Text, Text)>,
}

/// Something that is no record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The line it began in, from 1.
    pub line: usize,
    /// The byte of that line, from 1, where that is known.
    pub column: Option<usize>,
    /// Why.
    pub why: Why,
}

/// Why something is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// It is no JSON object, where one must stand.
    Malformed,
    /// It is longer than a line may be.
    TooLong,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}", self.line)?;
        if let Some(column) = self.column {
            write!(f, ", column {column}")?;
        }
        match self.why {
            Why::Malformed => f.write_str(": no JSON object that can be read"),
            Why::TooLong => write!(f, ": more than {LINE_BYTES_MAX} bytes"),
        }
    }
}

/// Reads one file or body.
#[derive(Debug)]
pub struct Reader {
    manner: Manner,
    moment: Moment,
    splitter: Splitter,
    parts: Parts,
    /// The time of the last line of text that had one: the lines of a stack trace have that of their first.
    last: Option<i64>,
    found: VecDeque<Result<Entry, Refused>>,
}

impl Reader {
    /// A reader at the start of a text. `moment` says what times leave out.
    pub fn new(manner: Manner, moment: Moment) -> Self {
        Self {
            manner,
            moment,
            splitter: Splitter::new(manner),
            parts: Parts::default(),
            last: None,
            found: VecDeque::new(),
        }
    }

    /// The next bytes. What came before must have been taken. The first piece tells the encoding, better the longer it is.
    pub fn feed(&mut self, piece: Bytes) {
        self.splitter.feed(piece);
    }

    /// Nothing more will come: what has begun is whole.
    pub fn end(&mut self) {
        self.splitter.end();
    }

    /// It is later than when the reader was made.
    pub fn is_now(&mut self, now: i64) {
        self.moment.now = now;
    }

    /// Whether something has begun that may go on: a line without its end, or a part of one.
    pub fn has_begun(&self) -> bool {
        self.splitter.has_begun() || !self.parts.is_empty()
    }

    /// Whether an object broke off, and was read as lines.
    pub fn has_recovered(&self) -> bool {
        self.splitter.has_recovered()
    }

    /// The next record, or what is none; `None` until more is fed.
    pub fn next_entry(&mut self) -> Option<Result<Entry, Refused>> {
        loop {
            if let Some(found) = self.found.pop_front() {
                return Some(found);
            }
            match self.splitter.next() {
                Some(piece) => self.read(piece),
                None if self.splitter.is_over() => {
                    let entry = self.parts.take_any()?;
                    self.found.push_back(Ok(entry));
                }
                None => return None,
            }
        }
    }

    fn read(&mut self, piece: Piece) {
        let Piece { line, bytes, is_cut, form } = piece;
        if is_cut {
            // Its length is what tells the caller that it is incomplete. Leading zero bytes can make it short.
            let text = encoding::text(&bytes);
            if text.len() <= LINE_BYTES_MAX {
                return self.found.push_back(Err(Refused { line, column: None, why: Why::TooLong }));
            }
            let time = line::read(text.clone(), &self.moment).entry.time.or(self.last);
            return self.take(Entry { line, time, text, ..Entry::default() }, None);
        }
        let is_object = form == Form::Objects || bytes.trim_ascii_start().starts_with(b"{");
        if self.manner == Manner::First {
            self.manner = if is_object { Manner::Json } else { Manner::Text };
        }
        if self.manner == Manner::Text || self.manner == Manner::Any && !is_object {
            return self.read_text(line, encoding::text(&bytes));
        }
        match object::read(&bytes, &self.moment) {
            Ok(object) => {
                let part = object.part;
                self.take(Entry { line, ..object.entry }, part);
            }
            Err(_) if self.manner == Manner::Any => {
                self.read_text(line, encoding::text(&bytes));
            }
            Err(column) => {
                let column = (form == Form::Lines).then_some(column);
                self.found.push_back(Err(Refused { line, column, why: Why::Malformed }));
            }
        }
    }

    fn read_text(&mut self, line: usize, text: Text) {
        let read = line::read(text, &self.moment);
        // Lines that a runtime wrote have times of their own.
        if read.part.is_none() {
            self.last = read.entry.time.or(self.last);
        }
        self.take(Entry { line, time: read.entry.time.or(self.last), ..read.entry }, read.part);
    }

    fn take(&mut self, entry: Entry, part: Option<Part>) {
        let entry = match part {
            None => entry,
            Some(part) => match self.parts.join(entry, part) {
                Some(whole) => whole,
                None => return,
            },
        };
        self.found.push_back(Ok(entry));
    }
}
