//! Parses and formats timestamps. This file handles RFC 3339, and `formats` handles all other formats. The module does not read a clock.

mod custom;
mod east_asian;
mod formats;
mod parsed;
mod zone;

use std::fmt::Display;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::Offset;

pub use custom::TimeFormat;
pub use formats::MONTHS;
pub use formats::{TimestampDefaults, parse_epoch};
pub use parsed::{DateOrder, ObservedDateOrders, ParsedTime};
pub use zone::{DefaultTimeZone, spelled_zone};

const NANOS: i64 = 1_000_000_000;
const DAY: i64 = 86_400;

/// Converts a duration to nanoseconds, the unit of timestamps. It saturates after 292 years.
pub const fn nanos(duration: Duration) -> i64 {
    if duration.as_nanos() > i64::MAX as u128 { i64::MAX } else { duration.as_nanos() as i64 }
}

/// Parses an RFC 3339 timestamp, such as `2026-11-19T00:00:00.000000001+01:00`, into nanoseconds since the Unix epoch.
///
/// The `T` may be a space or lower case. Fractional digits after the ninth are dropped. A leap second maps to the following second. Returns
/// `None` if the text is invalid or outside the years 1677 to 2262.
pub fn parse_rfc3339(text: &str) -> Option<i64> {
    let bytes = text.as_bytes();
    let shape = bytes.len() >= 20
        && bytes[4] == b'-'
        && bytes[7] == b'-'
        && matches!(bytes[10], b'T' | b't' | b' ')
        && bytes[13] == b':'
        && bytes[16] == b':';
    if !shape {
        return None;
    }
    let (year, month, day) = (digits(&bytes[..4])?, digits(&bytes[5..7])?, digits(&bytes[8..10])?);
    let (hour, minute, second) = (digits(&bytes[11..13])?, digits(&bytes[14..16])?, digits(&bytes[17..19])?);
    if hour > 23 || minute > 59 || second > 60 {
        return None;
    }
    let (nanos, zone) = fraction(&bytes[19..])?;
    let seconds = days_since_epoch(year, month, day)? * DAY + hour * 3_600 + minute * 60 + second - offset(zone)?;
    to_nanos(seconds, nanos)
}

/// Combines seconds and nanoseconds, or returns `None` if the result is out of range. Also correct if the seconds are just below the range
/// and the nanoseconds bring the total into it.
pub fn to_nanos(seconds: i64, nanos: i64) -> Option<i64> {
    if !(0..NANOS).contains(&nanos) {
        return None;
    }
    i64::try_from(i128::from(seconds) * i128::from(NANOS) + i128::from(nanos)).ok()
}

fn digits(bytes: &[u8]) -> Option<i64> {
    bytes.iter().try_fold(0, |number, byte| byte.is_ascii_digit().then(|| number * 10 + i64::from(byte - b'0')))
}

/// Parses an optional fractional second. Returns it in nanoseconds, with the remaining input.
fn fraction(rest: &[u8]) -> Option<(i64, &[u8])> {
    if !matches!(rest.first(), Some(b'.' | b',')) {
        return Some((0, rest));
    }
    let length = rest[1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let kept = length.min(9);
    if length == 0 {
        return None;
    }
    let nanos = (kept..9).fold(digits(&rest[1..=kept])?, |nanos, _| nanos * 10);
    Some((nanos, &rest[1 + length..]))
}

/// Parses a UTC offset into seconds east of UTC.
fn offset(zone: &[u8]) -> Option<i64> {
    match zone {
        b"Z" | b"z" => Some(0),
        [sign @ (b'+' | b'-'), hour @ .., b':', m1, m0] if hour.len() == 2 => {
            let (hour, minute) = (digits(hour)?, digits(&[*m1, *m0])?);
            let seconds = hour * 3_600 + minute * 60;
            let sign = if *sign == b'+' { 1 } else { -1 };
            (hour <= 23 && minute <= 59).then_some(sign * seconds)
        }
        _ => None,
    }
}

/// Returns the days from 1970-01-01 to a Gregorian date, or `None` if the date does not exist or its year is outside ±9999.
pub fn days_since_epoch(year: i64, month: i64, day: i64) -> Option<i64> {
    Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    // jiff's subtraction takes a tenth of the time to read a line. Years begin in March here, so that the leap day comes last.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    Some(365 * year + leap_days + (153 * month + 2) / 5 + day - 719_469)
}

/// Converts any number of seconds since the Unix epoch to the year and the other calendar fields in UTC.
///
/// jiff supports only the years ±9999, but the calendar repeats every 400 years, weekdays included. The returned `DateTime` is the
/// equivalent time in the years 1970 to 2369, so use the returned year instead of its own.
pub fn civil_from_seconds(seconds: i64) -> (i64, DateTime) {
    const CYCLE: i64 = 146_097 * DAY;
    let equivalent = Timestamp::from_second(seconds.rem_euclid(CYCLE)).expect("one cycle is within jiff's range");
    let civil = Offset::UTC.to_datetime(equivalent);
    (i64::from(civil.year()) + 400 * seconds.div_euclid(CYCLE), civil)
}

/// Formats a timestamp as RFC 3339 in UTC, without trailing zeros in the fraction. With a precision, such as `{:.3}`, the fraction is
/// truncated or padded to that many digits.
pub fn to_rfc3339(nanos: i64) -> impl Display {
    Timestamp::from_nanosecond(nanos.into()).expect("every i64 is within jiff's range")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_are_parsed_with_nanosecond_precision() {
        for (text, want) in [
            ("1970-01-01T00:00:00Z", 0),
            ("1970-01-01T00:00:00.000000001Z", 1),
            ("1969-12-31T23:59:59.999999999Z", -1),
            ("2000-02-29T12:00:00+00:00", 951_825_600 * NANOS),
            ("2026-11-19T00:00:00.037000001Z", 1_795_046_400 * NANOS + 37_000_001),
            ("2026-11-19t01:30:00.5+01:30", 1_795_046_400 * NANOS + NANOS / 2),
            ("2026-11-18 23:00:00,5-01:00", 1_795_046_400 * NANOS + NANOS / 2),
            ("2016-12-31T23:59:60Z", 1_483_228_800 * NANOS),
            ("2262-04-11T23:47:16.854775807Z", i64::MAX),
            ("1677-09-21T00:12:43.145224192Z", i64::MIN),
            ("1970-01-01T00:00:00.1234567899Z", 123_456_789),
        ] {
            assert_eq!(parse_rfc3339(text), Some(want), "{text}");
        }
    }

    #[test]
    fn timestamps_are_formatted_with_full_or_fixed_precision() {
        for (nanos, full, millis) in [
            (0, "1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000Z"),
            (NANOS / 2, "1970-01-01T00:00:00.5Z", "1970-01-01T00:00:00.500Z"),
            (-1, "1969-12-31T23:59:59.999999999Z", "1969-12-31T23:59:59.999Z"),
            (i64::MAX, "2262-04-11T23:47:16.854775807Z", "2262-04-11T23:47:16.854Z"),
            (i64::MIN, "1677-09-21T00:12:43.145224192Z", "1677-09-21T00:12:43.145Z"),
        ] {
            assert_eq!(to_rfc3339(nanos).to_string(), full);
            assert_eq!(format!("{:.3}", to_rfc3339(nanos)), millis);
        }
    }

    #[test]
    fn calendar_fields_are_correct_beyond_the_year_9999() {
        for (seconds, expected) in [
            (-62_135_596_800, (1, 1, 1, 0)),
            (253_402_300_800, (10_000, 1, 1, 0)),
            (i64::MAX, (292_277_026_596, 12, 4, 15)),
            (i64::MIN, (-292_277_022_657, 1, 27, 8)),
        ] {
            let (year, civil) = civil_from_seconds(seconds);
            assert_eq!((year, civil.month(), civil.day(), civil.hour()), expected);
        }
    }

    #[test]
    fn invalid_timestamps_are_rejected() {
        for text in [
            "",
            "now",
            "2026-11-19",
            "2026-11-19T00:00:00",
            "2026-11-19T00:00:00.Z",
            "2026-13-19T00:00:00Z",
            "2026-00-19T00:00:00Z",
            "2026-02-29T00:00:00Z",
            "2026-11-19T24:00:00Z",
            "2026-11-19T00:60:00Z",
            "2026-11-19T00:00:61Z",
            "2026-11-19T00:00:00+1:00",
            "2026-11-19T00:00:00+24:00",
            "2026-11-19T00:00:00Zx",
            "+026-11-19T00:00:00Z",
            "2262-04-11T23:47:16.854775808Z",
            "1677-09-21T00:12:43.145224191Z",
        ] {
            assert_eq!(parse_rfc3339(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn arbitrary_text_never_panics(text in "(?s).{0,40}") {
            let _ = parse_rfc3339(&text);
        }

        #[test]
        fn a_date_converts_to_days_and_back(days in -4_000_000_i64..2_900_000) {
            let (year, civil) = civil_from_seconds(days * DAY);
            prop_assert_eq!(days_since_epoch(year, civil.month().into(), civil.day().into()), Some(days));
        }

        #[test]
        fn each_month_starts_one_day_after_the_previous_one_ends(year in 1_i64..9999, month in 1_i64..=12) {
            let last = (28..=31).rev().find_map(|day| days_since_epoch(year, month, day)).unwrap();
            let (next_year, next_month) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
            prop_assert_eq!(days_since_epoch(next_year, next_month, 1), Some(last + 1));
        }
    }
}
