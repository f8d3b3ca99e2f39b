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
//! A file may also be a table (`table.rs`) or an export that wraps its records (`wrapper.rs`), and its stack traces are joined
//! (`multiline.rs`).
//!
//! The reader only extracts values; [`crate::normalize`] decides what they mean. The text of a record stays as it is, except for what
//! a runtime put around it. What cannot be read is reported with its line. An object that breaks off is read line by line, so it costs
//! no record after it.
//!
//! The reader is fed piece by piece, and holds only the records that are not complete yet.

mod cells;
mod columns;
mod line;
mod multiline;
mod nesting;
mod object;
mod parts;
mod split;
mod table;
#[cfg(test)]
mod tests;
mod trace;
mod wrapper;

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;

use self::multiline::Joiner;
pub use self::multiline::Multiline;
use self::parts::{Part, Parts};
use self::split::{Form, Piece, Splitter};
use self::table::{Output, Table};
use crate::encoding;
pub use crate::encoding::{Encoding, SNIFFED_BYTES, Unreadable, sniff};
use crate::limits::LINE_BYTES_MAX;
use crate::normalize::RawRecord;
use crate::record::Text;
use crate::time::{DateEvidence, Moment, Time};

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
    /// What was extracted from it.
    pub record: RawRecord,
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

/// How a file is read, beyond what a request body gets.
#[derive(Clone, Debug, Default)]
pub struct FileOptions {
    /// Which lines are joined.
    pub multiline: Multiline,
    /// Whether the file is known to be a table. Otherwise its header must be convincing.
    pub is_table: bool,
}

/// Reads one file or body.
#[derive(Debug)]
pub struct Reader {
    manner: Manner,
    moment: Moment,
    is_explicit: bool,
    splitter: Splitter,
    table: Option<Table>,
    parts: Parts,
    joiner: Joiner,
    /// The time of the last line of text that had one. A line without a time inherits it.
    last: Time,
    found: VecDeque<Result<Entry, Refused>>,
}

impl Reader {
    /// A reader at the start of a request body.
    pub fn new(manner: Manner, moment: Moment) -> Self {
        Self {
            manner,
            moment,
            is_explicit: false,
            splitter: Splitter::new(manner),
            table: None,
            parts: Parts::default(),
            joiner: Joiner::new(Multiline::Off),
            last: Time::Absent,
            found: VecDeque::new(),
        }
    }

    /// The same for `/api/v1/records`, which keeps what its sender says: see [`crate::normalize::Source::is_explicit`].
    pub fn explicit(manner: Manner, moment: Moment) -> Self {
        Self { is_explicit: true, ..Self::new(manner, moment) }
    }

    /// A reader at the start of a file. [`Manner::Text`] joins no lines and knows no tables.
    pub fn of_file(manner: Manner, moment: Moment, options: FileOptions) -> Self {
        let mut reader = Self::new(manner, moment);
        if manner != Manner::Text {
            reader.splitter.unwraps = true;
            let may_be_table = options.is_table || !matches!(options.multiline, Multiline::Start(_));
            reader.table = (manner == Manner::Any && may_be_table).then(|| Table::new(options.is_table));
            reader.joiner = Joiner::new(options.multiline);
        }
        reader
    }

    /// Makes a new reader go on in a file, in its middle or after it was truncated. `earlier` has read the header, if it is a table.
    pub fn resume_after(&mut self, mut earlier: Self, is_truncated: bool) {
        while earlier.next_entry().is_some() {}
        self.table = earlier.table.map(|table| table.resumed(is_truncated));
    }

    /// Reads a whole text only to add what its dates say about their order.
    pub fn survey_dates(mut self, mut evidence: DateEvidence, pieces: impl Iterator<Item = Bytes>) -> DateEvidence {
        for piece in pieces.map(Some).chain([None]) {
            match piece {
                Some(piece) => self.feed(piece),
                None => self.end(),
            }
            std::iter::from_fn(|| self.next_entry()).flatten().for_each(|entry| evidence.add(entry.record.time));
        }
        evidence
    }

    /// The next bytes. What came before must have been taken. The first piece tells the encoding, better the longer it is.
    pub fn feed(&mut self, piece: Bytes) {
        self.splitter.feed(piece);
    }

    /// Nothing more will come: what has begun is whole.
    pub fn end(&mut self) {
        self.splitter.end();
    }

    /// Everything that was written so far has been read. A later line without a time is new, and inherits none.
    pub fn caught_up(&mut self) {
        self.last = Time::Absent;
    }

    /// The writer has been quiet for a while, so the lines that wait for a continuation are complete.
    pub fn pause(&mut self) {
        self.flush(false);
        self.caught_up();
    }

    /// It is later than when the reader was made.
    pub fn is_now(&mut self, now: i64) {
        self.moment.now = now;
    }

    /// Whether something has begun that may go on: a line without its end, a part of one, or a wrapper.
    pub fn has_begun(&self) -> bool {
        self.splitter.has_begun() || self.splitter.is_in_wrapper() || !self.parts.is_empty()
    }

    /// How many of the last whole lines wait for a continuation.
    pub fn lines_held(&self) -> usize {
        let first = self.joiner.first_line().into_iter().chain(self.table.as_ref().and_then(Table::first_line)).min();
        first.map_or(0, |first| self.splitter.line().saturating_sub(first))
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
                    self.flush(true);
                    return self.found.pop_front();
                }
                None => return None,
            }
        }
    }

    fn flush(&mut self, is_end: bool) {
        self.with_table(|table, moment, out| table.flush(is_end, moment, out));
        while is_end && let Some((entry, output)) = self.parts.take_any() {
            self.take_of_container(entry, output);
        }
        self.joiner.flush(&mut self.found);
    }

    fn with_table(&mut self, step: impl FnOnce(&mut Table, &Moment, &mut Vec<Output>)) {
        let (Some(table), mut outputs) = (&mut self.table, Vec::new()) else { return };
        step(table, &self.moment, &mut outputs);
        for output in outputs {
            match output {
                Output::Row(entry) => self.emit(Ok(entry)),
                Output::Other(line, text) => self.read_record(line, text.buffer(), Form::Lines),
            }
        }
    }

    fn read(&mut self, piece: Piece) {
        let Piece { line, bytes, is_cut, form } = piece;
        if !is_cut && form == Form::Lines && self.table.as_ref().is_some_and(|table| table.wants(&bytes)) {
            return self.with_table(|table, moment, out| table.push((line, encoding::text(&bytes)), moment, out));
        }
        if self.table.as_ref().is_some_and(|table| table.first_line().is_some()) {
            self.flush(false);
        }
        if !is_cut {
            return self.read_record(line, &bytes, form);
        }
        // Its length is what tells the caller that it is incomplete. Leading zero bytes can make it short.
        let text = encoding::text(&bytes);
        if text.len() <= LINE_BYTES_MAX {
            return self.emit(Err(Refused { line, column: None, why: Why::TooLong }));
        }
        let time = Some(line::read(text.clone(), &self.moment).0.time).filter(|time| *time != Time::Absent);
        self.emit(Ok(Entry {
            line,
            record: RawRecord { time: time.unwrap_or(self.last), text, ..RawRecord::default() },
        }));
    }

    fn read_record(&mut self, line: usize, bytes: &Bytes, form: Form) {
        let is_object = form == Form::Objects || bytes.trim_ascii_start().starts_with(b"{");
        if self.manner == Manner::First {
            self.manner = if is_object { Manner::Json } else { Manner::Text };
        }
        if self.manner == Manner::Text
            || self.manner == Manner::Any && (!is_object || self.joiner.is_continued_by(bytes))
        {
            return self.read_text(line, encoding::text(bytes));
        }
        match object::read(bytes, &self.moment, self.is_explicit) {
            Ok((record, Some(part))) => self.take_part(Entry { line, record }, part),
            Ok((mut record, None)) => {
                if let shared @ [_, ..] = self.splitter.shared_fields() {
                    record.fields.splice(..0, shared.iter().cloned());
                }
                self.emit(Ok(Entry { line, record }));
            }
            Err(_) if self.manner == Manner::Any => self.read_text(line, encoding::text(bytes)),
            Err(column) => {
                let column = (form == Form::Lines).then_some(column);
                self.emit(Err(Refused { line, column, why: Why::Malformed }));
            }
        }
    }

    fn read_text(&mut self, line: usize, text: Text) {
        let (mut record, part) = line::read(text, &self.moment);
        if let Some(part) = part {
            return self.take_part(Entry { line, record }, part);
        }
        let is_timed = record.time != Time::Absent;
        if is_timed {
            self.last = record.time;
        } else {
            record.time = self.last;
        }
        self.joiner.push(multiline::Line { entry: Entry { line, record }, is_timed, output: None }, &mut self.found);
    }

    fn take_part(&mut self, entry: Entry, part: Part) {
        if let Some(whole) = self.parts.join(entry, &part) {
            self.take_of_container(whole, part.output);
        }
    }

    fn take_of_container(&mut self, entry: Entry, output: Text) {
        let text = entry.record.text.as_bytes();
        let is_timed = text.starts_with(b"{") || line::search(text, &self.moment).is_some();
        self.joiner.push(multiline::Line { entry, is_timed, output: Some(output) }, &mut self.found);
    }

    /// Emits something that is never joined, after the lines before it.
    fn emit(&mut self, found: Result<Entry, Refused>) {
        self.joiner.flush(&mut self.found);
        self.found.push_back(found);
    }
}
