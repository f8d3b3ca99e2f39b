//! Determines the order of day and month once per input.
//!
//! At the first date that is valid in both orders, a file is scanned again from start to end. A pipe cannot be reread, so its records are
//! buffered briefly until a date reveals the order.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use millpond_agent::input::{self, ParseOptions};
use millpond_core::reader::{LogReader, ReadError, RecordAtLine};
use millpond_core::time::{DateOrder, ObservedDateOrders};

use super::regular_file;
use crate::commands::now;

/// Size and time limits for buffering piped records while waiting for a date that shows whether the day or the month comes first.
const HELD_BYTES_MAX: usize = 32 << 20;
const HELD_TIME_MAX: Duration = Duration::from_secs(5);

/// How to read ahead in an input to find out whether its dates put the day or the month first. Used at most once.
enum DateOrderLookahead {
    File(PathBuf, Box<LogReader>),
    Pipe,
}

pub(super) struct DateOrderDetector {
    /// The value of `--date-order`.
    given: Option<DateOrder>,
    evidence: ObservedDateOrders,
    lookahead: Option<DateOrderLookahead>,
    held: VecDeque<Result<RecordAtLine, ReadError>>,
    /// When buffering began and the bytes buffered, while records are held back until the date order is known.
    waiting: Option<(Instant, usize)>,
}

impl DateOrderDetector {
    pub(super) fn of(file: &Path, options: &ParseOptions) -> Self {
        let given = options.given_date_order();
        let again = |path: &Path| DateOrderLookahead::File(path.to_owned(), Box::new(options.reader(file, now())));
        let lookahead = given.is_none().then(|| regular_file(file).map_or(DateOrderLookahead::Pipe, again));
        Self { given, evidence: ObservedDateOrders::default(), lookahead, held: VecDeque::new(), waiting: None }
    }

    pub(super) fn order(&self) -> Option<DateOrder> {
        self.given.or(self.evidence.order())
    }

    /// Releases the buffered records, because the pipe has paused or ended.
    pub(super) fn stop_waiting(&mut self) {
        self.waiting = None;
    }

    /// Returns the next record, or `None` if there is none or records are being held back until the date order is known.
    pub(super) fn next(&mut self, reader: &mut LogReader) -> Option<Result<RecordAtLine, ReadError>> {
        loop {
            let may_wait =
                |(since, bytes): &(Instant, usize)| since.elapsed() < HELD_TIME_MAX && *bytes < HELD_BYTES_MAX;
            self.waiting = self.waiting.filter(|waiting| may_wait(waiting) && self.evidence.order().is_none());
            if self.waiting.is_none() && !self.held.is_empty() {
                return self.held.pop_front();
            }
            let read = reader.next_entry()?;
            if let Ok(entry) = &read {
                self.observe(entry);
            }
            let Some((_, bytes)) = &mut self.waiting else { return Some(read) };
            *bytes += size_of::<RecordAtLine>() + read.as_ref().map_or(0, |entry| entry.record.text.len());
            self.held.push_back(read);
        }
    }

    fn observe(&mut self, entry: &RecordAtLine) {
        self.evidence.add(entry.record.time);
        match self.lookahead.take_if(|_| entry.record.time.is_ambiguous()) {
            // If the file cannot be opened, the main read reports the error.
            Some(DateOrderLookahead::File(path, reader)) => {
                if let Ok(mut file) = input::open(&path) {
                    let piece = || input::read_chunk(&mut *file).ok().filter(|piece| !piece.is_empty());
                    self.evidence = reader.scan_date_order(self.evidence, std::iter::from_fn(piece));
                }
            }
            Some(DateOrderLookahead::Pipe) => self.waiting = Some((Instant::now(), 0)),
            None => {}
        }
    }
}
