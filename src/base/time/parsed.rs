//! The result of parsing a timestamp, and the choice between `day/month` and `month/day` for a file.

/// The order of day and month in a date such as `01/02/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DateOrder {
    /// Day, then month: `01/02` is 1 February.
    DayFirst,
    /// Month, then day: `01/02` is 2 January.
    MonthFirst,
}

/// A record's parsed timestamp, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ParsedTime {
    /// The record has no timestamp.
    #[default]
    Absent,
    /// The record has an unusable timestamp.
    Invalid,
    /// An unambiguous timestamp.
    At(i64),
    /// The date is valid in only one day/month order, which is evidence for the other dates in the file.
    Ordered(i64, DateOrder),
    /// The date is valid both as day/month and as month/day.
    Ambiguous {
        day_first: i64,
        month_first: i64,
        /// Whether it was written with AM or PM.
        is_twelve_hour: bool,
    },
}

impl From<Option<i64>> for ParsedTime {
    fn from(nanos: Option<i64>) -> Self {
        nanos.map_or(Self::Absent, Self::At)
    }
}

impl ParsedTime {
    /// Returns the timestamp if it is unambiguous.
    pub fn nanos(self) -> Option<i64> {
        if let Self::At(nanos) | Self::Ordered(nanos, _) = self { Some(nanos) } else { None }
    }

    /// Returns true if the timestamp depends on whether its date is read as day/month or month/day.
    pub fn is_ambiguous(self) -> bool {
        matches!(self, Self::Ambiguous { .. })
    }

    /// Returns true unless the timestamp is absent or invalid.
    pub fn is_readable(self) -> bool {
        !matches!(self, Self::Absent | Self::Invalid)
    }

    /// Returns the timestamp, resolving ambiguity with `order`.
    pub fn in_order(self, order: Option<DateOrder>) -> Option<i64> {
        match (self, order) {
            (Self::Ambiguous { day_first, .. }, Some(DateOrder::DayFirst)) => Some(day_first),
            (Self::Ambiguous { month_first, .. }, Some(DateOrder::MonthFirst)) => Some(month_first),
            _ => self.nanos(),
        }
    }

    /// Returns the day/month order to assume for a record that is not part of a file. AM or PM suggests the US order.
    pub fn likely_order(self) -> Option<DateOrder> {
        matches!(self, Self::Ambiguous { is_twelve_hour: true, .. }).then_some(DateOrder::MonthFirst)
    }
}

/// Tracks whether a file's unambiguous dates put the day or the month first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedDateOrders {
    day_first: bool,
    month_first: bool,
}

impl ObservedDateOrders {
    pub fn add(&mut self, time: ParsedTime) {
        self.day_first |= matches!(time, ParsedTime::Ordered(_, DateOrder::DayFirst));
        self.month_first |= matches!(time, ParsedTime::Ordered(_, DateOrder::MonthFirst));
    }

    /// Returns the file's date order, or `None` if no date reveals it or the dates conflict.
    pub fn order(self) -> Option<DateOrder> {
        match (self.day_first, self.month_first) {
            (true, false) => Some(DateOrder::DayFirst),
            (false, true) => Some(DateOrder::MonthFirst),
            (true, true) | (false, false) => None,
        }
    }
}
