//! Time ranges and their division into UTC days.

use std::fmt;

use millpond_actors::runtime::timestamp;
use serde::{Deserialize, Serialize};

pub(super) const SECOND: i64 = 1_000_000_000;
pub(super) const DAY: i64 = 86_400 * SECOND;

/// Nanoseconds since the Unix epoch. The end is exclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TimeRange {
    pub(super) start: i64,
    pub(super) end: i64,
}

impl TimeRange {
    /// Returns the number of the day in which the range starts, counted from the Unix epoch.
    pub(super) const fn day(self) -> i64 {
        self.start / DAY
    }

    /// Returns the date on which the range starts.
    pub(super) fn date(self) -> String {
        timestamp::format(self.start).split('T').next().unwrap_or_default().to_owned()
    }

    pub(super) fn within_day(self, day: i64) -> Self {
        Self { start: self.start.max(day * DAY), end: self.end.min((day + 1) * DAY) }
    }

    pub(super) fn days(self) -> impl Iterator<Item = Self> {
        (self.day()..=(self.end - 1) / DAY).map(move |day| self.within_day(day))
    }
}

impl fmt::Display for TimeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} to {}", timestamp::format(self.start), timestamp::format(self.end))
    }
}
