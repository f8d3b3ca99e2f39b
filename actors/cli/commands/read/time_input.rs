//! Parses the times that users type, such as `now-1h`, `yesterday 21:30` or a date.
//!
//! The web UI accepts the same forms. `tests/golden/time-input.json` holds the cases that both must pass.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use millpond_actors::runtime::timestamp;

use crate::commands::now;

/// What a time argument denotes, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeInput {
    Instant(i64),
    /// A time without a day, and its most recent occurrence.
    TimeOfDay(Time, i64),
    /// A calendar day, which is not 24 hours long if the clocks change. The end is exclusive.
    Day {
        start: i64,
        end: i64,
    },
}

impl TimeInput {
    /// Parses a command-line argument. Forms without an offset are read in `TZ`, or else in the system's time zone.
    pub(crate) fn from_argument(text: &str) -> Result<Self, String> {
        let (trimmed, now) = (text.trim(), now());
        if let Some(instant) = parse_without_zone(trimmed, now) {
            return Ok(Self::Instant(instant));
        }
        parse_local(trimmed, now, &local_zone()?).ok_or_else(|| {
            format!(
                "`{text}` is not a valid time; use now, now-1h, 15m (ago), today, yesterday, 21:30, 'yesterday 21:30', \
                 2026-11-21, '2026-11-21 21:30', RFC 3339 such as 2026-11-21T08:00:00Z, or Unix time in s, ms, us or ns"
            )
        })
    }

    /// Turns a time of day into its most recent occurrence.
    fn fixed(self) -> Self {
        if let Self::TimeOfDay(_, latest) = self { Self::Instant(latest) } else { self }
    }

    pub(crate) fn start(self) -> i64 {
        match self {
            Self::Instant(start) | Self::TimeOfDay(_, start) | Self::Day { start, .. } => start,
        }
    }

    /// Returns the end of a range. A time of day is its first occurrence after the range's start, if that is known.
    pub(crate) fn end(self, start: Option<i64>) -> i64 {
        match self {
            Self::Instant(end) | Self::Day { end, .. } => end,
            Self::TimeOfDay(time, latest) => {
                start.and_then(|start| first_after(time, start, &local_zone().ok()?)).unwrap_or(latest)
            }
        }
    }
}

fn first_after(time: Time, start: i64, zone: &TimeZone) -> Option<i64> {
    let day = zone.to_datetime(Timestamp::from_nanosecond(start.into()).ok()?).date();
    let on = |date: Date| nanoseconds(zone.to_timestamp(date.to_datetime(time)).ok()?);
    [day, day.tomorrow().ok()?].into_iter().filter_map(on).find(|moment| *moment >= start)
}

/// Returns the user's time zone. An invalid `TZ` is an error, because falling back to UTC would silently search the wrong hours.
fn local_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match std::env::var("TZ") {
        Ok(name) => Err(format!("TZ is `{name}`, which is not a time zone; use a name such as Europe/Berlin or UTC")),
        Err(_) => Ok(TimeZone::UTC),
    })
}

/// Parses the forms that mean the same in every time zone.
fn parse_without_zone(text: &str, now: i64) -> Option<i64> {
    let ago = |text| Some(now.saturating_sub(i64::try_from(timestamp::parse_duration(text).ok()?.as_nanos()).ok()?));
    match text.to_ascii_lowercase().strip_prefix("now") {
        Some("") => Some(now),
        Some(rest) => ago(rest.strip_prefix('-')?),
        None => timestamp::parse(text).or_else(|| ago(text)),
    }
}

/// Parses a day, a time of day, or both.
fn parse_local(text: &str, now: i64, zone: &TimeZone) -> Option<TimeInput> {
    let text = text.to_ascii_lowercase();
    if let Some(in_utc) = text.strip_suffix(" utc") {
        return parse_local(in_utc, now, &TimeZone::UTC).map(TimeInput::fixed);
    }
    let today = zone.to_datetime(Timestamp::from_nanosecond(now.into()).ok()?).date();
    if let Some(time) = parse_clock(&text) {
        return most_recent(time, today, now, zone).map(|latest| TimeInput::TimeOfDay(time, latest));
    }
    let at = |date: Date, time| nanoseconds(zone.to_timestamp(date.to_datetime(time)).ok()?);
    if let Some(date) = parse_day(&text, today) {
        let (start, end) = (at(date, Time::midnight())?, at(date.tomorrow().ok()?, Time::midnight())?);
        return Some(TimeInput::Day { start, end });
    }
    let (day, clock) = text.rsplit_once([' ', 't'])?;
    at(parse_day(day.trim_end(), today)?, parse_clock(clock)?).map(TimeInput::Instant)
}

/// Returns the latest moment, up to `now`, at which the clocks showed `time`.
fn most_recent(time: Time, today: Date, now: i64, zone: &TimeZone) -> Option<i64> {
    let occurrences = |date: Date| {
        let local = date.to_datetime(time);
        // The two differ if the clocks were set back, so that the time occurred twice.
        [zone.to_ambiguous_timestamp(local).later(), zone.to_timestamp(local)]
    };
    let candidates = [today, today.yesterday().ok()?].into_iter().flat_map(occurrences);
    candidates.filter_map(|moment| nanoseconds(moment.ok()?)).find(|moment| *moment <= now)
}

fn parse_day(text: &str, today: Date) -> Option<Date> {
    match text {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        _ => match text.split('-').collect::<Vec<_>>()[..] {
            [year, month, day] => Date::new(digits(year, 4)?, digits(month, 2)?, digits(day, 2)?).ok(),
            _ => None,
        },
    }
}

/// Parses `H:MM`, `HH:MM` or `HH:MM:SS`, with up to nine fractional digits after the seconds.
fn parse_clock(text: &str) -> Option<Time> {
    let (hour, minute, second) = match text.split(':').collect::<Vec<_>>()[..] {
        [hour, minute] => (hour, minute, "00"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, "0"));
    let hour = digits(hour, 2).or_else(|| digits(hour, 1))?;
    Time::new(hour, digits(minute, 2)?, digits(second, 2)?, digits(&format!("{fraction:0<9}"), 9)?).ok()
}

/// Parses a number of exactly `count` digits.
fn digits<T: std::str::FromStr>(text: &str, count: usize) -> Option<T> {
    (text.len() == count && text.bytes().all(|byte| byte.is_ascii_digit())).then(|| text.parse().ok())?
}

fn nanoseconds(moment: Timestamp) -> Option<i64> {
    moment.as_nanosecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use millpond_core::time::parse_rfc3339;
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Golden {
        cases: Vec<Case>,
    }

    #[derive(Debug, Deserialize)]
    struct Case {
        zone: String,
        now: String,
        text: String,
        instant: Option<String>,
        day: Option<(String, String)>,
    }

    #[test]
    fn times_are_read_as_in_the_cases_shared_with_the_web_ui() {
        let golden: Golden = serde_json::from_str(include_str!("../../../../tests/golden/time-input.json")).unwrap();
        let at = |text: &str| parse_rfc3339(text).unwrap();
        for case in &golden.cases {
            let (text, now, zone) = (case.text.trim(), at(&case.now), TimeZone::get(&case.zone).unwrap());
            let parsed =
                parse_without_zone(text, now).map(TimeInput::Instant).or_else(|| parse_local(text, now, &zone));
            let day = case.day.as_ref().map(|(start, end)| TimeInput::Day { start: at(start), end: at(end) });
            assert_eq!(
                parsed.map(TimeInput::fixed),
                case.instant.as_deref().map(at).map(TimeInput::Instant).or(day),
                "{case:?}"
            );
        }
    }

    #[test]
    fn a_time_of_day_ends_a_range_at_its_first_occurrence_after_the_start() {
        let at = |text| parse_rfc3339(text).unwrap();
        let end = |hour| first_after(Time::constant(hour, 0, 0, 0), at("2026-12-20T14:00:00Z"), &TimeZone::UTC);
        assert_eq!((end(15), end(2)), (Some(at("2026-12-20T15:00:00Z")), Some(at("2026-12-21T02:00:00Z"))));
    }

    #[test]
    fn an_invalid_time_is_answered_with_the_accepted_forms() {
        let error = TimeInput::from_argument("soon").unwrap_err();
        assert!(error.starts_with("`soon` is not a valid time; use now, now-1h"), "{error}");
    }
}
