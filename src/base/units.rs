//! Parses the durations and sizes in configuration files, command-line flags and HTTP parameters.
//!
//! Units are case-insensitive, and whitespace is allowed around numbers and units. Each caller checks its own bounds.

use std::time::Duration;

/// The syntax of [`parse_duration`], for error messages.
pub const DURATION_SYNTAX: &str = "a duration such as 90s, 1.5h or 1h30m (units: ns, us, ms, s, m, h, d, w, y)";
/// The syntax of [`parse_size`], for error messages.
pub const SIZE_SYNTAX: &str =
    "a size such as 1048576, 2MB or 64 MiB (an integer; units: B, kB, MB, GB, TB, KiB, MiB, GiB, TiB)";

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;
/// The length of each unit in nanoseconds. Microseconds can be written with the micro sign or the Greek letter mu.
const DURATION_UNITS: [(&str, u64); 11] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", SECOND),
    ("m", 60 * SECOND),
    ("h", 3_600 * SECOND),
    ("d", DAY),
    ("w", 7 * DAY),
    ("y", 365 * DAY),
];
const SIZE_UNITS: [(&str, u64); 10] = [
    ("", 1),
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];
/// The number of fractional digits that are read from a duration. Further digits are ignored.
const FRACTION_DIGITS_MAX: usize = 15;

/// Parses a sum of decimal numbers with units, such as `250ms`, `1.5s` or `1h30m`. Each term is rounded down to whole nanoseconds.
///
/// A number without a unit is rejected, because its meaning depends on the caller.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (mut rest, mut total) = (text.trim_start(), Duration::ZERO);
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        total = total.checked_add(scale(number, factor(&DURATION_UNITS, unit)?)?)?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

/// Parses a decimal number of seconds without a unit, such as `15` or `0.5`.
pub fn parse_seconds(text: &str) -> Option<Duration> {
    scale(text, SECOND)
}

/// Parses an integer with an optional unit, such as `1000`, `2MB` or `32 MiB`, into bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim_start();
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    number.parse::<u64>().ok()?.checked_mul(factor(&SIZE_UNITS, unit)?)
}

/// Like [`parse_size`], with the error for a command-line argument.
pub fn bytes_argument(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| format!("`{text}` is not {SIZE_SYNTAX}"))
}

fn factor(units: &[(&str, u64)], unit: &str) -> Option<u64> {
    let unit = unit.trim();
    units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)).map(|(_, factor)| *factor)
}

/// Multiplies a decimal number by `unit` nanoseconds, without floating-point error.
fn scale(number: &str, unit: u64) -> Option<Duration> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = || whole.bytes().chain(fraction.bytes());
    if digits().next().is_none() || !digits().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let value = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok().map(u128::from) };
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let (unit, second) = (u128::from(unit), u128::from(SECOND));
    let nanos = value(whole)? * unit + value(fraction)? * unit / 10_u128.pow(fraction.len() as u32);
    Some(Duration::new(u64::try_from(nanos / second).ok()?, (nanos % second) as u32))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn durations_accept_sums_fractions_whitespace_and_any_case() {
        for (text, nanos) in [
            ("0s", 0),
            ("7ns", 7),
            ("1.9ns", 1),
            ("1us2µs3μs", 6_000),
            ("250ms", 250_000_000),
            ("1.5s", 1_500_000_000),
            (".5s", 500_000_000),
            ("1.s", SECOND),
            ("1.000000001s", SECOND + 1),
            ("5M", 300 * SECOND),
            (" 30 s ", 30 * SECOND),
            ("1h30m", 5_400 * SECOND),
            ("1h 30m", 5_400 * SECOND),
            ("30m1h", 5_400 * SECOND),
            ("7d", 7 * DAY),
            ("1w", 7 * DAY),
            ("1y", 365 * DAY),
        ] {
            assert_eq!(parse_duration(text), Some(Duration::from_nanos(nanos)), "{text}");
        }
        assert_eq!(parse_duration("18446744073709551615ms"), Some(Duration::from_millis(u64::MAX)));
        for text in ["", " ", "5", "m", ".s", "..s", "1.2.3s", "5x", "5µ", "5m3", "1 2s", "-5m", "+5m", "999999999999y"]
        {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn seconds_are_a_decimal_number_without_a_unit() {
        assert_eq!(parse_seconds("0.5"), Some(Duration::from_millis(500)));
        for text in ["", ".", "5s", "-1", "+1", "1e3"] {
            assert_eq!(parse_seconds(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_accept_decimal_and_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("12", 12),
            ("10B", 10),
            ("500kB", 500_000),
            ("2MB", 2_000_000),
            ("1gb", 1_000_000_000),
            ("1TB", 1_000_000_000_000),
            (" 2 kib ", 2_048),
            ("32 MiB", 32 << 20),
            ("3GiB", 3 << 30),
            ("1TiB", 1 << 40),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "KiB", "many", "-1", "+1", "1.5 KiB", "1M", "1MB2kB", "99999999999GB", "18446744073709551616"]
        {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_duration_is_the_sum_of_its_terms(
            terms in prop::collection::vec((0_u32..1_000_000, select(&DURATION_UNITS[..]), " ?", any::<bool>()), 1..5),
        ) {
            let (mut text, mut sum) = (String::new(), Duration::ZERO);
            for (thousandths, (unit, nanos), space, is_upper) in terms {
                let unit = if is_upper { unit.to_ascii_uppercase() } else { unit.to_owned() };
                text += &format!("{}.{:03}{space}{unit}{space}", thousandths / 1_000, thousandths % 1_000);
                sum += Duration::from_nanos(nanos) * thousandths / 1_000;
            }
            prop_assert_eq!(parse_duration(&text), Some(sum), "{}", text);
        }
    }
}
