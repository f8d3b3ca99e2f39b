//! Time zones: a source's configured zone, and the abbreviations that appear in logs.

use std::str::FromStr;

use jiff::Timestamp;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};

const HOUR: i64 = 3_600;

/// Time zone abbreviations, with the UTC offsets in seconds that each can mean. The most common meaning comes first.
const ABBREVIATIONS: [(&[u8], &[i64]); 44] = [
    (b"Z", &[0]),
    (b"z", &[0]),
    (b"UTC", &[0]),
    (b"GMT", &[0]),
    (b"AST", &[-4 * HOUR, 3 * HOUR]),
    (b"ADT", &[-3 * HOUR]),
    (b"EST", &[-5 * HOUR]),
    (b"EDT", &[-4 * HOUR]),
    (b"CST", &[-6 * HOUR, 8 * HOUR, -5 * HOUR]),
    (b"CDT", &[-5 * HOUR, -4 * HOUR]),
    (b"MST", &[-7 * HOUR]),
    (b"MDT", &[-6 * HOUR]),
    (b"PST", &[-8 * HOUR, 8 * HOUR]),
    (b"PDT", &[-7 * HOUR]),
    (b"AKST", &[-9 * HOUR]),
    (b"AKDT", &[-8 * HOUR]),
    (b"HST", &[-10 * HOUR]),
    (b"BRT", &[-3 * HOUR]),
    (b"WET", &[0]),
    (b"WEST", &[HOUR]),
    (b"BST", &[HOUR, 6 * HOUR]),
    (b"CET", &[HOUR]),
    (b"CEST", &[2 * HOUR]),
    (b"EET", &[2 * HOUR]),
    (b"EEST", &[3 * HOUR]),
    (b"WAT", &[HOUR]),
    (b"CAT", &[2 * HOUR]),
    (b"EAT", &[3 * HOUR]),
    (b"SAST", &[2 * HOUR]),
    (b"MSK", &[3 * HOUR]),
    (b"IST", &[5 * HOUR + 1_800, HOUR, 2 * HOUR]),
    (b"PKT", &[5 * HOUR]),
    (b"WIB", &[7 * HOUR]),
    (b"HKT", &[8 * HOUR]),
    (b"SGT", &[8 * HOUR]),
    (b"JST", &[9 * HOUR]),
    (b"KST", &[9 * HOUR]),
    (b"AWST", &[8 * HOUR]),
    (b"ACST", &[9 * HOUR + 1_800]),
    (b"ACDT", &[10 * HOUR + 1_800]),
    (b"AEST", &[10 * HOUR]),
    (b"AEDT", &[11 * HOUR]),
    (b"NZST", &[12 * HOUR]),
    (b"NZDT", &[13 * HOUR]),
];

/// Returns the offsets that an abbreviation can mean.
pub(super) fn candidate_offsets(abbreviation: &[u8]) -> Option<&'static [i64]> {
    // The word after a time is mostly a host or a message.
    matches!(abbreviation, b"z" | [.., b'A'..=b'Z']).then_some(())?;
    ABBREVIATIONS.iter().find(|(known, _)| *known == abbreviation).map(|(_, offsets)| *offsets)
}

/// Returns the meanings of an abbreviation after an East Asian date, where `CST` is most likely China's.
pub(super) fn in_east_asia(meanings: &'static [i64]) -> &'static [i64] {
    if candidate_offsets(b"CST") == Some(meanings) { &[8 * HOUR, -6 * HOUR, -5 * HOUR] } else { meanings }
}

/// Returns the spelled-out name of a zone that starts the text after a timestamp, in the manner of Java and JavaScript.
pub fn spelled_zone(text: &[u8]) -> Option<&str> {
    #[rustfmt::skip]
    const ENDINGS: [&str; 13] = [
        "標準時", "标准时间", "夏時間", "夏令时间", "夏令時間", "표준시", "Normalzeit", "Sommerzeit", "Standard Time", "Daylight Time", "Summer Time",
        "стандартное время", "летнее время",
    ];
    const BYTES_MAX: usize = 96;
    let text = text[..text.len().min(BYTES_MAX)].utf8_chunks().next()?.valid().trim_start_matches([' ', '(', '[']);
    let name = &text[..ENDINGS.iter().find_map(|ending| Some(text.find(ending)? + ending.len()))?];
    // A level or punctuation shows that the message has begun.
    let is_word = |word: &str| {
        word.chars().all(|next| next.is_alphabetic() || ",-・".contains(next)) && !word.chars().all(char::is_uppercase)
    };
    name.split(' ').all(is_word).then_some(name)
}

/// The time zone for timestamps that have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefaultTimeZone(Option<TimeZone>);

impl From<TimeZone> for DefaultTimeZone {
    fn from(rules: TimeZone) -> Self {
        Self((rules != TimeZone::UTC).then_some(rules))
    }
}

impl FromStr for DefaultTimeZone {
    type Err = String;

    /// Parses an IANA name or an offset. Uses the bundled time zone database, so that all nodes interpret timestamps identically.
    fn from_str(name: &str) -> Result<Self, String> {
        let rules = DateTimeParser::new().parse_time_zone_with(&TimeZoneDatabase::bundled(), name);
        rules.map(Self::from).map_err(|_| {
            "unknown time zone: use a name such as Europe/Berlin or UTC, or an offset such as +08:00".to_owned()
        })
    }
}

impl DefaultTimeZone {
    pub const UTC: Self = Self(None);

    /// Returns the offsets before and after a clock change at this local time. They are equal if there is no change.
    fn offsets(&self, wall: i64) -> [i64; 2] {
        let (Some(rules), Ok(wall)) = (&self.0, Timestamp::from_second(wall)) else { return [0; 2] };
        let offsets = match rules.to_ambiguous_timestamp(Offset::UTC.to_datetime(wall)).offset() {
            AmbiguousOffset::Unambiguous { offset } => [offset; 2],
            AmbiguousOffset::Gap { before, after } | AmbiguousOffset::Fold { before, after } => [before, after],
        };
        offsets.map(|offset| offset.seconds().into())
    }

    /// Returns the offset in seconds east of UTC at a local time, given in seconds since 1970.
    pub(super) fn offset(&self, wall: i64) -> i64 {
        self.offsets(wall)[0]
    }

    /// Returns an abbreviation after a time of day that has several meanings, none of which this zone has in winter or in summer.
    pub fn unexplained_abbreviation(&self, text: &[u8], now: i64) -> Option<&'static str> {
        let own = [0, 183 * 24 * HOUR].map(|earlier| self.offset(now / 1_000_000_000 - earlier));
        let words = || text.split(|byte| !byte.is_ascii_alphanumeric() && !b":.,".contains(byte));
        let mut after_times = words()
            .zip(words().skip(1))
            .filter(|(time, _)| time.contains(&b':') && time.last().is_some_and(u8::is_ascii_digit));
        after_times.find_map(|(_, word)| {
            let word = word.split(|byte| !byte.is_ascii_alphanumeric()).next()?;
            let (name, offsets) = ABBREVIATIONS.iter().find(|(known, _)| *known == word)?;
            (offsets.len() > 1 && !offsets.iter().any(|offset| own.contains(offset)))
                .then(|| str::from_utf8(name).ok())?
        })
    }

    /// Picks the offset in `candidate_offsets` that this zone has at the given local time, or else the most common one.
    pub(super) fn choose(&self, candidate_offsets: &[i64], wall: i64) -> i64 {
        if let [only] = candidate_offsets {
            return *only;
        }
        let own = self.offsets(wall);
        candidate_offsets.iter().copied().find(|offset| own.contains(offset)).unwrap_or(candidate_offsets[0])
    }
}
