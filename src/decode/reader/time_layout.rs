//! Decides once per file whether its lines have their timestamps in a standard place. If they do, a date elsewhere is only quoted.

use std::ops::RangeInclusive;

use millpond_base::time::{DateOrder, ParsedTime};

use super::header::resembles_timestamp;
use super::unix_time::DAY_NANOS;
use crate::normalize::{LogSeverity, level_of_line};

/// This many lines with a date decide.
const DECIDING_LINES: u8 = 16;
/// A time at this distance from the previous one continues the log, in the format of another writer.
const CONTINUING_NANOS: RangeInclusive<i64> = -60_000_000_000..=3_600_000_000_000;

/// Where in a line a date is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimePlace {
    /// At the start, where a known format has its timestamp, or in what is clearly a logger's header.
    Standard,
    /// At the start, before the separator of a table.
    FirstCell,
    /// After some words, in brackets or in a pair, as a message could have it too.
    Inner,
    /// In brackets after a word of a sentence, where few loggers have it.
    Sentence,
}

#[derive(Debug, Default)]
pub(super) struct TimeLayout {
    standard: u8,
    inner: u8,
    /// The number of standard lines, among the deciding ones, that have a level.
    with_level: u8,
    /// The number of lines that were examined before the first time.
    leading: u8,
    /// Set if one of those has a level, and so is a record without a timestamp.
    has_undated_records: bool,
    /// Set if the first time was in a sentence.
    is_in_sentences: bool,
    previous: Option<i64>,
    /// The last date, if it was later than `previous` and not accepted. The log may go on from there after a pause.
    later: Option<i64>,
    /// The number of lines whose date was not accepted or not readable.
    pub(super) unused: usize,
    pub(super) is_of_spark: bool,
}

impl TimeLayout {
    /// Counts a line in which no date was found, if it seems to have one and there is a time to inherit.
    pub(super) fn note_untimed(&mut self, line: &[u8]) {
        self.unused += usize::from(self.previous.is_some() && resembles_timestamp(line));
        if self.previous.is_none() && self.leading < DECIDING_LINES {
            self.leading += 1;
            self.has_undated_records |= has_level(line);
        }
    }

    /// Returns true if a date is the time of its line.
    pub(super) fn accepts(&mut self, time: ParsedTime, place: TimePlace, line: &[u8]) -> bool {
        let continues = |time: i64| {
            self.previous.is_some_and(|previous| CONTINUING_NANOS.contains(&time.saturating_sub(previous)))
                || self.later.is_some_and(|later| time >= later)
        };
        let nanos = time.in_order(Some(DateOrder::DayFirst));
        let is_own = match place {
            TimePlace::Standard => true,
            TimePlace::FirstCell => !self.is_printed_row(time, line),
            TimePlace::Inner => self.standard <= self.inner || nanos.is_some_and(continues),
            TimePlace::Sentence if self.previous.is_none() && self.has_undated_records => false,
            TimePlace::Sentence => self.is_in_sentences || nanos.is_some_and(continues),
        };
        self.is_in_sentences |= is_own && place == TimePlace::Sentence && self.standard + self.inner == 0;
        self.later = nanos.filter(|_| !is_own && nanos > self.previous);
        if is_own && self.standard + self.inner < DECIDING_LINES {
            let is_standard = matches!(place, TimePlace::Standard | TimePlace::FirstCell);
            *(if is_standard { &mut self.standard } else { &mut self.inner }) += 1;
            self.with_level += u8::from(is_standard && has_level(line));
        }
        if is_own {
            self.previous = nanos
        } else {
            self.unused += 1
        }
        is_own
    }

    /// Returns true for a row that a message prints: its date is far back, and it lacks the level that the records have.
    fn is_printed_row(&self, time: ParsedTime, line: &[u8]) -> bool {
        let (ParsedTime::At(time), Some(previous)) = (time, self.previous) else { return false };
        previous.saturating_sub(time) > DAY_NANOS && self.with_level == self.standard + self.inner && !has_level(line)
    }
}

fn has_level(line: &[u8]) -> bool {
    level_of_line(line) != LogSeverity::Unknown
}
