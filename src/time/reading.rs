//! The result of reading a timestamp, and how one file decides between `day/month` and `month/day`.

/// The order of day and month in a date such as `01/02/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DateOrder {
    /// 1 February.
    DayFirst,
    /// 2 January.
    MonthFirst,
}

/// The timestamp of a record, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Time {
    /// The record has none.
    #[default]
    Absent,
    /// The record has one that cannot be used.
    Invalid,
    /// It has one meaning.
    At(i64),
    /// Its date is valid in only one order, which is evidence for the other dates of the file.
    Ordered(i64, DateOrder),
    /// Its date is valid in both orders.
    Ambiguous {
        /// Its meaning if the day comes first.
        day_first: i64,
        /// Its meaning if the month comes first.
        month_first: i64,
        /// Whether it was written with AM or PM.
        is_twelve_hour: bool,
    },
}

impl From<Option<i64>> for Time {
    fn from(nanos: Option<i64>) -> Self {
        nanos.map_or(Self::Absent, Self::At)
    }
}

impl Time {
    /// The timestamp, if it has exactly one meaning.
    pub fn nanos(self) -> Option<i64> {
        if let Self::At(nanos) | Self::Ordered(nanos, _) = self { Some(nanos) } else { None }
    }

    /// Whether its meaning depends on the date order of its file.
    pub fn is_ambiguous(self) -> bool {
        matches!(self, Self::Ambiguous { .. })
    }

    /// Whether it has at least one meaning.
    pub fn is_readable(self) -> bool {
        !matches!(self, Self::Absent | Self::Invalid)
    }

    /// The timestamp, given the date order of its file.
    pub fn in_order(self, order: Option<DateOrder>) -> Option<i64> {
        match (self, order) {
            (Self::Ambiguous { day_first, .. }, Some(DateOrder::DayFirst)) => Some(day_first),
            (Self::Ambiguous { month_first, .. }, Some(DateOrder::MonthFirst)) => Some(month_first),
            _ => self.nanos(),
        }
    }

    /// The order to assume for a record that is not part of a file: AM and PM suggest the United States.
    pub fn likely_order(self) -> Option<DateOrder> {
        matches!(self, Self::Ambiguous { is_twelve_hour: true, .. }).then_some(DateOrder::MonthFirst)
    }
}

/// What the dates of one file say about their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DateEvidence {
    day_first: bool,
    month_first: bool,
}

impl DateEvidence {
    /// Adds the timestamp of one record.
    pub fn add(&mut self, time: Time) {
        self.day_first |= matches!(time, Time::Ordered(_, DateOrder::DayFirst));
        self.month_first |= matches!(time, Time::Ordered(_, DateOrder::MonthFirst));
    }

    /// The order of the file. `None` if no date shows it, or if dates contradict each other.
    pub fn order(self) -> Option<DateOrder> {
        match (self.day_first, self.month_first) {
            (true, false) => Some(DateOrder::DayFirst),
            (false, true) => Some(DateOrder::MonthFirst),
            (true, true) | (false, false) => None,
        }
    }
}
