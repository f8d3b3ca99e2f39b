//! Parsing and formatting of timestamps (RFC 3339 or Unix time) and durations.
//!
//! All timestamps are UTC. This module never reads the clock.

use std::time::Duration;

use millpond_core::time::{parse_epoch, parse_rfc3339, to_rfc3339};
use millpond_core::units::{self, DURATION_SYNTAX};

/// Parses RFC 3339 or a number into nanoseconds since the Unix epoch. A number is seconds, milliseconds, microseconds or nanoseconds,
/// depending on its magnitude. A number with an exponent is always seconds.
pub fn parse(text: &str) -> Option<i64> {
    if let Some(nanoseconds) = parse_epoch(text.strip_prefix('+').unwrap_or(text)) {
        return Some(nanoseconds);
    }
    if let Ok(seconds) = text.parse::<f64>() {
        let nanoseconds = seconds * 1e9;
        return (nanoseconds.abs() < 9e18).then_some(nanoseconds as i64);
    }
    parse_rfc3339(text)
}

/// Formats a timestamp with millisecond precision, e.g. `2026-11-21T03:55:00.123Z`.
pub fn format(nanoseconds: i64) -> String {
    format!("{:.3}", to_rfc3339(nanoseconds))
}

/// Parses a non-zero duration such as `90s`, `15m`, `1h30m`, `7d` or `250ms`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = units::parse_duration(text).ok_or_else(|| format!("`{text}` is not {DURATION_SYNTAX}"))?;
    if duration.is_zero() {
        Err(format!("`{text}` is zero; the duration must be greater than zero"))
    } else {
        Ok(duration)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn all_timestamp_formats_parse_to_the_same_value() {
        let moment = Some(1_700_000_000 * SECOND);
        for text in [
            "1700000000",
            "+1700000000",
            "1.7e9",
            "1700000000000",
            "1700000000000000",
            "1700000000000000000",
            "1700000000.0",
            "2023-11-14T22:13:20Z",
            "2023-11-15T00:13:20+02:00",
        ] {
            assert_eq!(parse(text), moment, "{text}");
        }
        assert_eq!(parse("2024-02-29T12:00:00.000000001Z"), Some(1_709_208_000 * SECOND + 1));
        for text in
            ["", "yesterday", "2023-11-14", "2023-13-14T22:13:20Z", "2023-11-14T22:13:20", "2023-11-14T22:13:20+0200"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn duration_parts_are_summed_and_invalid_durations_are_rejected() {
        assert_eq!(parse_duration("1h30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("5y"), Ok(Duration::from_secs(5 * 365 * 86_400)));
        assert_eq!(parse_duration("99999999999d"), Ok(Duration::from_secs(99_999_999_999 * 86_400)));
        for text in ["", "5", "m", "0s", "-5m", "5µ", "999999999999999d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_formatted_timestamp_round_trips_to_the_millisecond(moment in -60_000_000_000_000_000_i64..9_000_000_000_000_000_000) {
            prop_assert_eq!(parse(&format(moment)), Some(moment.div_euclid(1_000_000) * 1_000_000));
        }

        #[test]
        fn parsing_arbitrary_text_does_not_panic(text in ".{0,40}") {
            let _ = parse(&text);
            let _ = parse_duration(&text);
        }
    }
}
