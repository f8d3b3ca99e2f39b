//! Decides once per file whether its lines have their timestamps in a standard place. If they do, a date elsewhere is only quoted.

use std::ops::RangeInclusive;

use millpond_base::time::{DateOrder, ParsedTime};

use super::header::resembles_timestamp;

/// This many lines with a date decide.
const DECIDING_LINES: u8 = 16;
/// A time at this distance from the previous one continues the log, in the format of another writer.
const CONTINUING_NANOS: RangeInclusive<i64> = -60_000_000_000..=3_600_000_000_000;

/// Where in a line a date is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimePlace {
    /// At the start, where a known format has its timestamp, or in what is clearly a logger's header.
    Standard,
    /// After some words, in brackets or in a pair, as a message could have it too.
    Inner,
}

#[derive(Debug, Default)]
pub(super) struct TimeLayout {
    standard: u8,
    inner: u8,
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
    }

    /// Returns true if a date is the time of its line.
    pub(super) fn accepts(&mut self, time: ParsedTime, place: TimePlace) -> bool {
        let continues = |time: i64| {
            self.previous.is_some_and(|previous| CONTINUING_NANOS.contains(&time.saturating_sub(previous)))
                || self.later.is_some_and(|later| time >= later)
        };
        let nanos = time.in_order(Some(DateOrder::DayFirst));
        let is_own = place == TimePlace::Standard || self.standard <= self.inner || nanos.is_some_and(continues);
        self.later = nanos.filter(|_| !is_own && nanos > self.previous);
        if is_own && self.standard + self.inner < DECIDING_LINES {
            *(if place == TimePlace::Standard { &mut self.standard } else { &mut self.inner }) += 1;
        }
        if is_own {
            self.previous = nanos
        } else {
            self.unused += 1
        }
        is_own
    }
}
