//! Finds Unix times in text lines. Ten bare digits could be any number, so each form needs more evidence than that.

use millpond_base::time::{DateOrder, ParsedTime, TimestampDefaults, days_since_epoch, to_nanos};

use super::header::HEADER_BYTES;
use super::time_layout::TimePlace;
use crate::normalize::time_of_value;

pub(super) const DAY_NANOS: i64 = 86_400_000_000_000;
/// The offsets of time zones are multiples of a quarter of an hour.
const ZONE_STEP_NANOS: u64 = 900_000_000_000;
/// The TAI64 label that daemontools gives to the start of 1970.
const TAI64_EPOCH: i64 = (1 << 62) + 10;

/// Parses the number at the start of `text`.
fn number(text: &[u8], time_context: &TimestampDefaults) -> Option<i64> {
    let length = text.iter().take(32).take_while(|byte| byte.is_ascii_digit() || **byte == b'.').count();
    let nanos = time_of_value(std::str::from_utf8(&text[..length]).ok()?, time_context).nanos()?;
    (!time_context.is_ahead(nanos)).then_some(nanos)
}

fn integer(digits: &[u8], radix: u32) -> Option<i64> {
    i64::from_str_radix(std::str::from_utf8(digits).ok()?, radix).ok()
}

fn split_digits(text: &[u8]) -> (usize, &[u8]) {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (digits, &text[digits..])
}

/// Parses a Unix time in a place where loggers write one.
pub(super) fn at_start(text: &[u8], time_context: &TimestampDefaults) -> Option<(ParsedTime, TimePlace)> {
    let (nanos, place) = match split_digits(text) {
        // Squid, auditd and Nagios.
        (10, [b'.' | b']', ..]) => (number(text, time_context)?, TimePlace::Standard),
        // Milliseconds since 2014. Lower numbers are more often ids.
        (13, [b' ' | b'\t' | b'|' | b',' | b']', ..]) if text >= b"14".as_slice() => {
            (number(text, time_context)?, TimePlace::Inner)
        }
        // The history of a shell.
        (0, [b'#', b'+', seconds @ ..] | [b'#', seconds @ ..]) if matches!(split_digits(seconds), (10, [])) => {
            (number(seconds, time_context)?, TimePlace::Inner)
        }
        (0, [b'@', b'4', ..]) if text.get(25) == Some(&b' ') => {
            (to_nanos(integer(&text[1..17], 16)? - TAI64_EPOCH, integer(&text[17..25], 16)?)?, TimePlace::Standard)
        }
        _ => return None,
    };
    Some((ParsedTime::At(nanos), place))
}

/// Parses a Unix time that has microseconds, as in `strace -ttt`, or that is followed by its own date in some zone. Redis writes one
/// while it handles a signal.
pub(super) fn unmistakable(text: &[u8], time_context: &TimestampDefaults) -> Option<ParsedTime> {
    if let Some(seconds) = split_digits(text).1.strip_prefix(b":signal-handler (") {
        return number(seconds, time_context).map(ParsedTime::At);
    }
    let (10, [mark, rest @ ..]) = split_digits(text) else { return None };
    let part = |at: usize, digits: usize| integer(rest.get(at..at + digits)?, 10);
    let nanos = match (mark, split_digits(rest)) {
        (b'.', (6, [b' ', ..])) => number(text, time_context),
        // A date with a time of day is read instead, because the number may then be an id.
        (b' ', (4, _)) if time_context.parse_start(rest).is_none() => {
            let days = days_since_epoch(part(0, 4)?, part(5, 2)?, part(8, 2)?)?;
            let nanos = number(text, time_context).filter(|nanos| days.abs_diff(nanos / DAY_NANOS) <= 1)?;
            Some(nanos + fraction_of_second(nanos, rest).unwrap_or(0))
        }
        // Portsentry's local date lacks its zone, which the difference must be.
        (b' ', (0, [b'-', b' ', date @ ..])) => {
            let tomorrow = TimestampDefaults::utc(time_context.now.saturating_add(DAY_NANOS));
            let local = tomorrow.parse_start(date)?.0.in_order(Some(DateOrder::MonthFirst))?;
            let is_zone =
                |difference: u64| difference < DAY_NANOS.unsigned_abs() && difference.is_multiple_of(ZONE_STEP_NANOS);
            number(text, time_context).filter(|nanos| is_zone(nanos.abs_diff(local)))
        }
        _ => None,
    };
    nanos.map(ParsedTime::At)
}

/// Returns the microseconds, in nanoseconds, of a later column that repeats the second of `nanos` as a time of day.
fn fraction_of_second(nanos: i64, columns: &[u8]) -> Option<i64> {
    columns[..columns.len().min(HEADER_BYTES)].windows(11).find_map(|text| match text {
        [b':' | b'.', _, _, b'.', micros @ .., b' '] if split_digits(micros).1.is_empty() => {
            (integer(&text[1..3], 10)? == nanos / 1_000_000_000 % 60).then_some(integer(micros, 10)? * 1_000)
        }
        _ => None,
    })
}
