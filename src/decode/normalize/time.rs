//! Checks whether a timestamp is plausible. Zero, a duration, or the time of an unset device clock would all parse as dates long ago, where
//! nobody would search for the record.

use std::ops::Range;

use millpond_base::time::{ParsedTime, TimestampDefaults, to_nanos, to_rfc3339};

use super::{ORIGINAL_TIMESTAMP, RawRecord, RecordNormalizer};

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 86_400 * SECOND;
const YEAR: i64 = 366 * DAY;

/// The ranges in which unset clocks start: 1970, the FAT and GPS epochs in 1980, and the first day of 2000.
const UNSET: [Range<i64>; 3] = [i64::MIN..YEAR, 3_652 * DAY..3_659 * DAY, 10_957 * DAY..10_958 * DAY];

/// The earliest plausible numeric timestamp: September 2001, when Unix time reached ten digits.
const EARLIEST_NUMBER: i64 = 1_000_000_000 * SECOND;

fn is_unset(nanos: i64) -> bool {
    nanos < UNSET[2].end && UNSET.iter().any(|range| range.contains(&nanos))
}

/// Parses the value of a timestamp field. An implausible number yields [`ParsedTime::Absent`].
pub fn time_of_value(value: &str, time_context: &TimestampDefaults) -> ParsedTime {
    let time = any_time_of_value(value, time_context);
    let is_implausible = |nanos| nanos < EARLIEST_NUMBER || nanos > time_context.now.saturating_add(YEAR);
    if time.nanos().is_some_and(is_implausible) && value.parse::<f64>().is_ok() { ParsedTime::Absent } else { time }
}

/// Parses a timestamp without checking plausibility. Also accepts the wrapper objects of MongoDB and Log4j.
pub(super) fn any_time_of_value(value: &str, time_context: &TimestampDefaults) -> ParsedTime {
    let wrapped = || {
        if let Some(date) = value.strip_prefix("{\"$date\":\"") {
            return time_context.parse_unambiguous(date.strip_suffix("\"}")?);
        }
        let instant = value.strip_prefix("{\"epochSecond\":")?;
        let (seconds, nanos) = instant.strip_suffix('}')?.split_once(",\"nanoOfSecond\":")?;
        to_nanos(seconds.parse().ok()?, nanos.parse().ok()?)
    };
    // Java writes Unix timestamps in scientific notation, such as `1.7E9`.
    let scientific = || time_context.parse_unambiguous(&value.parse::<f64>().ok()?.to_string());
    match time_context.parse(value) {
        ParsedTime::Invalid => wrapped().or_else(scientific).map_or(ParsedTime::Invalid, ParsedTime::At),
        time @ (ParsedTime::Absent | ParsedTime::At(_) | ParsedTime::Ordered(..) | ParsedTime::Ambiguous { .. }) => {
            time
        }
    }
}

/// Corrects a timestamp that was sent in a coarser unit than its protocol specifies, if that places it within the last year.
pub(crate) fn in_likely_unit(nanos: i64, now: i64) -> i64 {
    if nanos >= YEAR {
        return nanos;
    }
    let scaled = [1_000, 1_000_000, SECOND].into_iter().filter_map(|factor| nanos.checked_mul(factor));
    scaled
        .into_iter()
        .find(|scaled| (now.saturating_sub(YEAR)..now.saturating_add(DAY)).contains(scaled))
        .unwrap_or(nanos)
}

impl RecordNormalizer {
    pub(super) fn decide_time(&self, record: &mut RawRecord) {
        if !record.time.is_readable() {
            return;
        }
        let order = || self.date_order.or_else(|| record.time.likely_order().filter(|_| !self.source.is_file));
        let chosen = || record.time.in_order(order()).filter(|nanos| !self.time_context.is_ahead(*nanos));
        let Some(nanos) = record.time.nanos().or_else(chosen) else { return record.time = ParsedTime::Invalid };
        record.time = ParsedTime::At(nanos);
        if self.source.is_explicit || !self.source.arrival_time && !is_unset(nanos) {
            return;
        }
        record.time =
            if self.source.arrival_time { ParsedTime::At(self.time_context.now) } else { ParsedTime::Invalid };
        record.fields.push((ORIGINAL_TIMESTAMP, to_rfc3339(nanos).to_string().into()));
    }
}
