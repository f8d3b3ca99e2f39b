//! The time range arguments of queries: `--since`, `--from` and `--to`.

use std::time::Duration;

use clap::Args;
use clap::error::ErrorKind;
use millpond_actors::runtime::timestamp;
use millpond_core::deletion::newest_timestamp;
use millpond_core::time::nanos;

use super::time_input::TimeInput;
use crate::commands::now;

const SINCE_DEFAULT: Since = Since::Length(Duration::from_secs(3_600));
/// A shorter number after `--since` is a duration that lacks its unit, not a Unix time before 1973.
const EPOCH_DIGITS_MIN: usize = 9;

/// A time range.
#[derive(Args, Clone, Debug)]
pub(crate) struct RangeArgs {
    /// Length of the time range, counted back from --to: 90s, 15m, 1h30m, 2d. Or its start, as for --from [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = Since::from_argument)]
    since: Option<Since>,
    /// Start of the range, instead of --since: now-1h, 15m (ago), today, yesterday, 21:30, 'yesterday 21:30', 2026-11-21,
    /// '2026-11-21 21:30', RFC 3339, or Unix time in s, ms, us or ns. Local times are in TZ. A day without --to is that whole day
    #[arg(long, value_name = "TIME", value_parser = TimeInput::from_argument, conflicts_with = "since")]
    from: Option<TimeInput>,
    /// End of the range, in the same formats as --from. A day is included. Defaults to now
    #[arg(long, value_name = "TIME", value_parser = TimeInput::from_argument)]
    to: Option<TimeInput>,
}

impl RangeArgs {
    /// Returns the start and end in nanoseconds since the Unix epoch. The end is exclusive, so it defaults to one nanosecond after now.
    ///
    /// Fails if the range ends before it starts.
    pub(crate) fn bounds(&self) -> Result<(i64, i64), clap::Error> {
        let to = match (self.to, self.from) {
            (Some(to), _) => to.end(self.from.map(TimeInput::start).or(self.since.and_then(Since::fixed_start))),
            (None, Some(TimeInput::Day { end, .. })) => end,
            (None, Some(TimeInput::Instant(_) | TimeInput::TimeOfDay(..)) | None) => now() + 1,
        };
        let from = self.explicit_start(to).unwrap_or_else(|| SINCE_DEFAULT.start(to));
        if from <= to {
            return Ok((from, to));
        }
        let (from, to) = (timestamp::format(from), timestamp::format(to));
        let what = format!("the range ends at {to}, before it starts at {from}\n");
        Err(clap::Error::raw(ErrorKind::ValueValidation, what))
    }

    /// Like [`Self::bounds`], but the end is inclusive, and at most and by default the newest timestamp that a record can have. A `--to`
    /// that names an instant is part of the range.
    ///
    /// A day needs `--to`, because guessing would delete either too much or too little.
    pub(crate) fn inclusive_stored(&self) -> Result<(i64, i64), clap::Error> {
        if self.to.is_none() && matches!(self.from, Some(TimeInput::Day { .. })) {
            let what = "--from names a day: use --since instead for everything since then, or add --to with the same day for only that day\n";
            return Err(clap::Error::raw(ErrorKind::MissingRequiredArgument, what));
        }
        let (from, to) = self.bounds()?;
        let newest = newest_timestamp(now());
        let last = match self.to {
            Some(TimeInput::Instant(_) | TimeInput::TimeOfDay(..)) => to.min(newest),
            Some(TimeInput::Day { .. }) => (to - 1).min(newest),
            None => newest,
        };
        if from <= last {
            return Ok((from, last));
        }
        Err(clap::Error::raw(ErrorKind::ValueValidation, "the range is empty or starts in the future\n"))
    }

    /// Returns the start of a range that ends at `end`, if `--from` or `--since` was given.
    pub(crate) fn explicit_start(&self, end: i64) -> Option<i64> {
        self.from.map(TimeInput::start).or_else(|| self.since.map(|since| since.start(end)))
    }
}

/// The value of `--since`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    Length(Duration),
    Start(i64),
}

impl Since {
    pub(crate) fn from_argument(text: &str) -> Result<Self, String> {
        if millpond_core::units::parse_duration(text).is_some() {
            return timestamp::parse_duration(text).map(Self::Length);
        }
        if text.parse::<f64>().is_ok_and(f64::is_finite) && text.len() < EPOCH_DIGITS_MIN {
            return Err(format!("`{text}` has no unit; use for example {text}s, {text}m or {text}h"));
        }
        TimeInput::from_argument(text).map(|time| Self::Start(time.start()))
    }

    fn fixed_start(self) -> Option<i64> {
        if let Self::Start(start) = self { Some(start) } else { None }
    }

    /// Returns the start of a range that ends at `end`.
    pub(crate) fn start(self, end: i64) -> i64 {
        match self {
            Self::Length(length) => end.saturating_sub(nanos(length)),
            Self::Start(start) => start,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_counts_back_from_the_end_of_the_range() {
        let range = |from: Option<i64>, to: Option<i64>| RangeArgs {
            since: Some(Since::Length(Duration::from_secs(60))),
            from: from.map(TimeInput::Instant),
            to: to.map(TimeInput::Instant),
        };
        assert_eq!(range(None, Some(100_000_000_000)).bounds().unwrap(), (40_000_000_000, 100_000_000_000));
        assert_eq!(range(Some(7), Some(9)).bounds().unwrap(), (7, 9));
        assert!(range(Some(9), Some(7)).bounds().unwrap_err().to_string().contains("before it starts"));
        let (from, to) = range(None, None).bounds().unwrap();
        assert_eq!(to - from, 60_000_000_000);
    }

    #[test]
    fn a_day_is_included_at_either_end_and_alone_is_the_whole_range() {
        let day = Some(TimeInput::Day { start: 10, end: 20 });
        let bounds = |from, to| RangeArgs { since: None, from, to }.bounds().unwrap();
        assert_eq!(bounds(day, None), (10, 20));
        assert_eq!(bounds(day, Some(TimeInput::Instant(30))), (10, 30));
        assert_eq!(bounds(Some(TimeInput::Instant(5)), day), (5, 20));
    }

    #[test]
    fn an_inclusive_range_has_its_last_instant_but_not_the_next_day_or_the_future() {
        let range = |to| RangeArgs { since: None, from: Some(TimeInput::Instant(5)), to: Some(to) }.inclusive_stored();
        assert_eq!(range(TimeInput::Instant(9)).unwrap(), (5, 9));
        assert_eq!(range(TimeInput::Day { start: 10, end: 20 }).unwrap(), (5, 19));
        assert!(range(TimeInput::Instant(i64::MAX)).unwrap().1 <= newest_timestamp(now()));
        let day = RangeArgs { since: None, from: Some(TimeInput::Day { start: 10, end: 20 }), to: None };
        assert!(day.inclusive_stored().unwrap_err().to_string().contains("--since"));
    }

    #[test]
    fn since_takes_a_time_but_not_a_duration_without_a_unit() {
        assert_eq!(Since::from_argument("1700000000"), Ok(Since::Start(1_700_000_000_000_000_000)));
        assert!(Since::from_argument("30").unwrap_err().contains("30m"));
        assert!(Since::from_argument("0s").is_err());
    }
}
