//! Parses the timestamps and durations in queries and request parameters.

use std::time::Duration;

use millpond_base::time::parse_rfc3339;
use millpond_base::units::{self, DURATION_SYNTAX};

use super::error::QueryError;

const SECOND: i64 = 1_000_000_000;

fn to_nanoseconds(duration: Duration) -> Option<i64> {
    i64::try_from(duration.as_nanos()).ok()
}

/// Parses a LogQL duration such as `5m`, `1h30m`, `1234ms` or `1.5s` into nanoseconds. As in Loki, upper case and whitespace are invalid.
pub fn duration(text: &str) -> Option<i64> {
    if text.contains(|c: char| c.is_ascii_uppercase() || c.is_whitespace()) {
        return None;
    }
    units::parse_duration(text).and_then(to_nanoseconds)
}

/// Parses a positive duration parameter into nanoseconds. A number without a unit is seconds.
pub fn parse_duration(name: &str, text: &str) -> Result<i64, QueryError> {
    let found = units::parse_duration(text).or_else(|| units::parse_seconds(text));
    let found = found.and_then(to_nanoseconds).filter(|nanoseconds| *nanoseconds > 0);
    found.ok_or_else(|| {
        QueryError::parameter(
            name,
            text,
            &format!("{DURATION_SYNTAX} or seconds as a decimal number, greater than zero"),
        )
    })
}

/// Parses a time parameter into nanoseconds since the Unix epoch. Accepts RFC 3339 and numbers. An integer with more than 10 digits is
/// nanoseconds, and any other number is seconds.
pub fn parse_time(name: &str, text: &str) -> Result<i64, QueryError> {
    let number = || {
        let (sign, digits) = text.strip_prefix('-').map_or((1, text), |digits| (-1, digits));
        let found = if digits.len() > 10 && !digits.contains('.') {
            digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse::<i64>().ok()).flatten()
        } else {
            units::parse_seconds(digits).and_then(to_nanoseconds)
        };
        found.map(|nanoseconds| sign * nanoseconds)
    };
    let exponent = || {
        let seconds: f64 = text.parse().ok()?;
        let nanoseconds = seconds * SECOND as f64;
        let known = text.contains(['e', 'E']) && nanoseconds.abs() < 9.2e18;
        known.then_some(nanoseconds as i64)
    };
    number()
        .or_else(exponent)
        .or_else(|| parse_rfc3339(text))
        .ok_or_else(|| QueryError::parameter(name, text, "nanoseconds, seconds as a decimal number, or RFC 3339"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_parse_in_every_unit() {
        assert_eq!(duration("1234ms"), Some(1_234_000_000));
        assert_eq!(duration("1h30m"), Some(5_400 * SECOND));
        assert_eq!(duration("1.5s"), Some(1_500_000_000));
        assert_eq!(duration("2d"), Some(172_800 * SECOND));
        for wrong in ["", "5", "m", "5x", "5m3", "..s", "99999999999y", "-5m", "5M", "5 m"] {
            assert_eq!(duration(wrong), None, "{wrong}");
        }
        assert_eq!(parse_duration("step", "0.5").unwrap(), SECOND / 2);
        assert_eq!(parse_duration("step", "1H 30m").unwrap(), 5_400 * SECOND);
        assert!(parse_duration("step", "0").is_err());
    }

    #[test]
    fn timestamps_parse_in_all_three_formats() {
        let ns = 1_700_000_000_123_456_789;
        assert_eq!(parse_time("start", "1700000000123456789").unwrap(), ns);
        assert_eq!(parse_time("start", "1700000000.123456789").unwrap(), ns);
        assert_eq!(parse_time("start", "1700000000").unwrap(), 1_700_000_000 * SECOND);
        assert_eq!(parse_time("start", "2023-11-14T22:13:20.123456789Z").unwrap(), ns);
        assert_eq!(parse_time("start", "2023-11-14T23:13:20.123456789+01:00").unwrap(), ns);
        assert_eq!(parse_time("start", "1.7e9").unwrap(), 1_700_000_000 * SECOND);
        assert_eq!(parse_time("start", "1970-01-01T00:00:00Z").unwrap(), 0);
        assert_eq!(parse_time("start", "-1").unwrap(), -SECOND);
        for wrong in ["", "now", "2023-13-01T00:00:00Z", "2023-02-29T00:00:00Z", "2023-11-14T22:13:20", "NaN", "1e99"] {
            assert!(parse_time("start", wrong).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,40}") {
            let _ = parse_time("t", &text);
            let _ = parse_duration("t", &text);
        }

        #[test]
        fn arbitrary_numbers_and_dates_never_panic(text in "[0-9TZ:.+e-]{0,40}") {
            let _ = parse_time("t", &text);
            let _ = parse_duration("t", &text);
        }
    }
}
