//! Formats and parses times with Go layouts such as `2006-01-02T15:04:05.999Z07:00`. There is no time zone database, so a time is in UTC or
//! at the offset it was parsed with.

use std::fmt;

use millpond_base::time::{civil_from_seconds, days_since_epoch};

const DAY: i64 = 86_400;
const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A timestamp with a time zone.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct TemplateTime {
    /// Seconds since the Unix epoch.
    pub(super) seconds: i64,
    /// Nanoseconds within the second.
    pub(super) nanos: u32,
    /// Seconds east of UTC.
    offset: i64,
    /// The zone name, or `None` if only the offset is known.
    zone: Option<String>,
}

/// The calendar fields of a time in its own zone.
struct CivilTime {
    year: i64,
    month: i64,
    day: i64,
    second_of_day: i64,
    weekday: usize,
    day_of_year: i64,
}

/// An element of a Go time layout, such as `2006` for the year.
#[derive(Clone, Copy, PartialEq)]
enum TimeLayoutItem {
    Year,
    ShortYear,
    Month,
    ShortMonth,
    /// The month as a number.
    MonthNumber(NumberPadding),
    Weekday,
    ShortWeekday,
    Day(NumberPadding),
    DayOfYear(NumberPadding),
    Hour,
    Hour12(NumberPadding),
    Minute(NumberPadding),
    Second(NumberPadding),
    Noon {
        upper: bool,
    },
    Zone,
    Offset {
        /// Whether UTC is written as `Z`.
        z: bool,
        colons: bool,
        minutes: bool,
        seconds: bool,
    },
    /// Fractional seconds after a point or comma. If `trimmed`, trailing zeros are omitted, and so is a zero fraction.
    Fraction {
        point: char,
        digits: usize,
        trimmed: bool,
    },
}

#[derive(Clone, Copy, PartialEq)]
enum NumberPadding {
    None,
    Zero,
    Space,
}

/// The elements of Go time layouts. Each is listed before its prefixes, so that the longest match wins.
const PARTS: [(&str, TimeLayoutItem); 37] = [
    ("January", TimeLayoutItem::Month),
    ("Jan", TimeLayoutItem::ShortMonth),
    ("Monday", TimeLayoutItem::Weekday),
    ("Mon", TimeLayoutItem::ShortWeekday),
    ("MST", TimeLayoutItem::Zone),
    ("002", TimeLayoutItem::DayOfYear(NumberPadding::Zero)),
    ("01", TimeLayoutItem::MonthNumber(NumberPadding::Zero)),
    ("02", TimeLayoutItem::Day(NumberPadding::Zero)),
    ("03", TimeLayoutItem::Hour12(NumberPadding::Zero)),
    ("04", TimeLayoutItem::Minute(NumberPadding::Zero)),
    ("05", TimeLayoutItem::Second(NumberPadding::Zero)),
    ("06", TimeLayoutItem::ShortYear),
    ("15", TimeLayoutItem::Hour),
    ("1", TimeLayoutItem::MonthNumber(NumberPadding::None)),
    ("2006", TimeLayoutItem::Year),
    ("2", TimeLayoutItem::Day(NumberPadding::None)),
    ("__2", TimeLayoutItem::DayOfYear(NumberPadding::Space)),
    ("_2", TimeLayoutItem::Day(NumberPadding::Space)),
    ("3", TimeLayoutItem::Hour12(NumberPadding::None)),
    ("4", TimeLayoutItem::Minute(NumberPadding::None)),
    ("5", TimeLayoutItem::Second(NumberPadding::None)),
    ("PM", TimeLayoutItem::Noon { upper: true }),
    ("pm", TimeLayoutItem::Noon { upper: false }),
    ("-070000", offset(false, false, true, true)),
    ("-07:00:00", offset(false, true, true, true)),
    ("-0700", offset(false, false, true, false)),
    ("-07:00", offset(false, true, true, false)),
    ("-07", offset(false, false, false, false)),
    ("Z070000", offset(true, false, true, true)),
    ("Z07:00:00", offset(true, true, true, true)),
    ("Z0700", offset(true, false, true, false)),
    ("Z07:00", offset(true, true, true, false)),
    ("Z07", offset(true, false, false, false)),
    (".0", fraction('.', false)),
    (",0", fraction(',', false)),
    (".9", fraction('.', true)),
    (",9", fraction(',', true)),
];

const fn offset(z: bool, colons: bool, minutes: bool, seconds: bool) -> TimeLayoutItem {
    TimeLayoutItem::Offset { z, colons, minutes, seconds }
}

const fn fraction(point: char, trimmed: bool) -> TimeLayoutItem {
    TimeLayoutItem::Fraction { point, digits: 1, trimmed }
}

/// Returns the element at the start of `layout` and its length.
fn part_at(layout: &str) -> Option<(TimeLayoutItem, usize)> {
    // An underscore before `2006` is literal.
    let (name, part) = PARTS.iter().find(|(name, _)| layout.starts_with(name) && !layout.starts_with("_2006"))?;
    let after = &layout[name.len()..];
    let short = matches!(part, TimeLayoutItem::ShortMonth | TimeLayoutItem::ShortWeekday);
    if short && after.starts_with(|c: char| c.is_ascii_lowercase()) {
        return None;
    }
    let TimeLayoutItem::Fraction { point, trimmed, .. } = *part else { return Some((*part, name.len())) };
    let digits = layout.len() - 1 - layout[1..].trim_start_matches(if trimmed { '9' } else { '0' }).len();
    let ends = !layout[1 + digits..].starts_with(|c: char| c.is_ascii_digit());
    ends.then_some((TimeLayoutItem::Fraction { point, digits, trimmed }, 1 + digits))
}

/// Splits a layout into its leading literal text, its first element and the remainder.
fn next_part(layout: &str) -> (&str, Option<TimeLayoutItem>, &str) {
    for (at, _) in layout.char_indices() {
        if let Some((part, length)) = part_at(&layout[at..]) {
            return (&layout[..at], Some(part), &layout[at + length..]);
        }
    }
    (layout, None, "")
}

impl TemplateTime {
    pub(super) fn utc(seconds: i64, nanos: u32) -> Self {
        Self { seconds, nanos, offset: 0, zone: Some("UTC".to_owned()) }
    }

    /// Creates a UTC time from nanoseconds since the Unix epoch.
    pub(super) fn from_nanos(nanos: i64) -> Self {
        let second = 1_000_000_000;
        Self::utc(nanos.div_euclid(second), nanos.rem_euclid(second) as u32)
    }

    /// Returns Go's zero time (the start of year 1), which is the result of a failed parse.
    pub(super) fn zero() -> Self {
        Self::utc(-62_135_596_800, 0)
    }

    /// Returns the time since the Unix epoch in units of 1/`per_second` seconds. Wraps on overflow, as in Go.
    pub(super) fn to_unix(&self, per_second: u32) -> i64 {
        let fraction = i64::from(self.nanos) / (1_000_000_000 / i64::from(per_second));
        self.seconds.wrapping_mul(i64::from(per_second)).wrapping_add(fraction)
    }

    fn civil(&self) -> CivilTime {
        let local = self.seconds.saturating_add(self.offset);
        let (year, civil) = civil_from_seconds(local);
        CivilTime {
            year,
            month: civil.month().into(),
            day: civil.day().into(),
            second_of_day: local.rem_euclid(DAY),
            weekday: civil.weekday().to_sunday_zero_offset() as usize,
            day_of_year: civil.day_of_year().into(),
        }
    }

    /// Formats the time with a Go layout.
    pub(super) fn format(&self, layout: &str) -> String {
        let civil = self.civil();
        let (mut out, mut rest) = (String::with_capacity(layout.len() + 16), layout);
        loop {
            let (before, part, after) = next_part(rest);
            out.push_str(before);
            let Some(part) = part else { return out };
            self.format_part(part, &civil, &mut out);
            rest = after;
        }
    }

    fn format_part(&self, part: TimeLayoutItem, civil: &CivilTime, out: &mut String) {
        let (hour, minute, second) =
            (civil.second_of_day / 3_600, civil.second_of_day / 60 % 60, civil.second_of_day % 60);
        let hour12 = if hour % 12 == 0 { 12 } else { hour % 12 };
        let month = MONTHS[civil.month as usize - 1];
        let text = match part {
            TimeLayoutItem::Year if civil.year < 0 => format!("-{:04}", -civil.year),
            TimeLayoutItem::Year => format!("{:04}", civil.year),
            TimeLayoutItem::ShortYear => format!("{:02}", civil.year.rem_euclid(100)),
            TimeLayoutItem::Month => month.to_owned(),
            TimeLayoutItem::ShortMonth => month[..3].to_owned(),
            TimeLayoutItem::MonthNumber(pad) => padded(civil.month, pad, 2),
            TimeLayoutItem::Weekday => WEEKDAYS[civil.weekday].to_owned(),
            TimeLayoutItem::ShortWeekday => WEEKDAYS[civil.weekday][..3].to_owned(),
            TimeLayoutItem::Day(pad) => padded(civil.day, pad, 2),
            TimeLayoutItem::DayOfYear(pad) => padded(civil.day_of_year, pad, 3),
            TimeLayoutItem::Hour => padded(hour, NumberPadding::Zero, 2),
            TimeLayoutItem::Hour12(pad) => padded(hour12, pad, 2),
            TimeLayoutItem::Minute(pad) => padded(minute, pad, 2),
            TimeLayoutItem::Second(pad) => padded(second, pad, 2),
            TimeLayoutItem::Noon { upper } => match (hour >= 12, upper) {
                (true, true) => "PM",
                (true, false) => "pm",
                (false, true) => "AM",
                (false, false) => "am",
            }
            .to_owned(),
            TimeLayoutItem::Zone => self.zone.clone().unwrap_or_else(|| {
                let whole = self.offset % 3_600 == 0;
                self.format(if whole { "-07" } else { "-0700" })
            }),
            TimeLayoutItem::Offset { z: true, .. } if self.offset == 0 => "Z".to_owned(),
            TimeLayoutItem::Offset { colons, minutes, seconds, .. } => {
                let (sign, east) = (if self.offset < 0 { '-' } else { '+' }, self.offset.abs());
                let colon = if colons { ":" } else { "" };
                let mut text = format!("{sign}{:02}", east / 3_600);
                if minutes {
                    text += &format!("{colon}{:02}", east / 60 % 60);
                }
                if seconds {
                    text += &format!("{colon}{:02}", east % 60);
                }
                text
            }
            TimeLayoutItem::Fraction { point, digits, trimmed } => {
                let all = format!("{:09}", self.nanos);
                let kept = &all[..digits.min(9)];
                let kept = if trimmed { kept.trim_end_matches('0') } else { kept };
                if kept.is_empty() { String::new() } else { format!("{point}{kept}") }
            }
        };
        out.push_str(&text);
    }

    /// Parses `text` with a Go layout, in UTC unless it has a zone. Returns `None` if it does not match.
    pub(super) fn parse(layout: &str, text: &str) -> Option<Self> {
        let mut found = ParsedTimeFields::default();
        let (mut layout, mut text) = (layout, text);
        loop {
            let (before, part, after) = next_part(layout);
            text = skip(before, text)?;
            let Some(part) = part else { break };
            let fraction_follows = matches!(part_at(after), Some((TimeLayoutItem::Fraction { .. }, _)));
            text = found.read(part, fraction_follows, text)?;
            layout = after;
        }
        if text.is_empty() { found.time() } else { None }
    }
}

/// Go's default format: `2006-01-02 15:04:05.999999999 -0700 MST`.
impl fmt::Display for TemplateTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zone = if self.zone.is_some() { "MST" } else { "-0700" };
        f.write_str(&self.format(&format!("2006-01-02 15:04:05.999999999 -0700 {zone}")))
    }
}

fn padded(number: i64, pad: NumberPadding, width: usize) -> String {
    match pad {
        NumberPadding::None => number.to_string(),
        NumberPadding::Zero => format!("{number:0width$}"),
        NumberPadding::Space => format!("{number:width$}"),
    }
}

/// Strips a layout's literal text from the start of `text`. A space matches a run of spaces.
fn skip<'a>(layout: &str, text: &'a str) -> Option<&'a str> {
    let (mut layout, mut text) = (layout, text);
    while let Some(c) = layout.chars().next() {
        if c == ' ' {
            if !text.is_empty() && !text.starts_with(' ') {
                return None;
            }
            (layout, text) = (layout.trim_start_matches(' '), text.trim_start_matches(' '));
        } else {
            (layout, text) = (&layout[c.len_utf8()..], text.strip_prefix(c)?);
        }
    }
    Some(text)
}

/// The date and time fields parsed from a string so far.
#[derive(Default)]
struct ParsedTimeFields {
    year: i64,
    month: Option<i64>,
    day: Option<i64>,
    day_of_year: Option<i64>,
    hour: i64,
    minute: i64,
    second: i64,
    nanos: u32,
    /// True for PM and false for AM, if specified.
    after_noon: Option<bool>,
    offset: Option<i64>,
    zone: Option<String>,
}

/// Parses a number of `least` to `most` digits within `bounds`, and returns it with the remainder.
fn digits(text: &str, least: usize, most: usize, bounds: (i64, i64)) -> Option<(i64, &str)> {
    let length = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    let number = text[..length].parse().ok().filter(|number| (bounds.0..=bounds.1).contains(number))?;
    (length >= least).then_some((number, &text[length..]))
}

fn number(text: &str, pad: NumberPadding, width: usize, bounds: (i64, i64)) -> Option<(i64, &str)> {
    match pad {
        NumberPadding::Zero => digits(text, width, width, bounds),
        NumberPadding::None => digits(text, 1, width, bounds),
        NumberPadding::Space => digits(text.trim_start_matches(' '), 1, width, bounds),
    }
}

/// Returns the index of the name at the start of `text`, ignoring case, and the remainder.
fn match_name<'a>(names: &[&str], length: Option<usize>, text: &'a str) -> Option<(usize, &'a str)> {
    names.iter().enumerate().find_map(|(at, name)| {
        let name = &name[..length.unwrap_or(name.len())];
        let prefix = text.get(..name.len()).filter(|prefix| prefix.eq_ignore_ascii_case(name))?;
        Some((at, &text[prefix.len()..]))
    })
}

impl ParsedTimeFields {
    fn read<'a>(&mut self, part: TimeLayoutItem, fraction_follows: bool, text: &'a str) -> Option<&'a str> {
        let mut rest = text;
        let mut take = |found: Option<(i64, &'a str)>| {
            let (number, after) = found?;
            rest = after;
            Some(number)
        };
        match part {
            TimeLayoutItem::Year => self.year = take(digits(text, 4, 4, (0, 9_999)))?,
            TimeLayoutItem::ShortYear => {
                let year = take(digits(text, 2, 2, (0, 99)))?;
                self.year = if year >= 69 { 1_900 + year } else { 2_000 + year };
            }
            TimeLayoutItem::MonthNumber(pad) => self.month = Some(take(number(text, pad, 2, (1, 12)))?),
            TimeLayoutItem::Day(pad) => self.day = Some(take(number(text, pad, 2, (1, 31)))?),
            TimeLayoutItem::DayOfYear(pad) => self.day_of_year = Some(take(number(text, pad, 3, (1, 366)))?),
            TimeLayoutItem::Hour => self.hour = take(digits(text, 1, 2, (0, 23)))?,
            TimeLayoutItem::Hour12(pad) => self.hour = take(number(text, pad, 2, (0, 12)))?,
            TimeLayoutItem::Minute(pad) => self.minute = take(number(text, pad, 2, (0, 59)))?,
            TimeLayoutItem::Second(pad) => {
                self.second = take(number(text, pad, 2, (0, 59)))?;
                // Fractional seconds are accepted even if the layout has none.
                let fraction =
                    rest.strip_prefix(['.', ',']).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
                return if fraction && !fraction_follows { self.fraction(rest, None) } else { Some(rest) };
            }
            TimeLayoutItem::Fraction { digits, trimmed, .. } => {
                return self.fraction(text, (!trimmed).then_some(digits));
            }
            TimeLayoutItem::Month | TimeLayoutItem::ShortMonth => {
                let (at, after) = match_name(&MONTHS, (part == TimeLayoutItem::ShortMonth).then_some(3), text)?;
                self.month = Some(at as i64 + 1);
                rest = after;
            }
            TimeLayoutItem::Weekday | TimeLayoutItem::ShortWeekday => {
                rest = match_name(&WEEKDAYS, (part == TimeLayoutItem::ShortWeekday).then_some(3), text)?.1;
            }
            TimeLayoutItem::Noon { upper } => {
                let (at, after) = match_name(if upper { &["AM", "PM"] } else { &["am", "pm"] }, None, text)?;
                self.after_noon = Some(at == 1);
                rest = after;
            }
            TimeLayoutItem::Zone => {
                let length = text.bytes().take_while(u8::is_ascii_uppercase).count();
                let zone = (3..=5).contains(&length).then(|| &text[..length])?;
                self.zone = Some(zone.to_owned());
                rest = &text[length..];
            }
            TimeLayoutItem::Offset { z, colons, minutes, seconds } => {
                return self.offset(text, z, colons, minutes, seconds);
            }
        }
        Some(rest)
    }

    /// Parses fractional seconds with exactly the given number of digits, or with any number.
    fn fraction<'a>(&mut self, text: &'a str, exactly: Option<usize>) -> Option<&'a str> {
        let Some(after) = text.strip_prefix(['.', ',']) else { return exactly.is_none().then_some(text) };
        let length = after.bytes().take_while(u8::is_ascii_digit).count();
        let length = exactly.map_or(Some(length), |exactly| (length >= exactly).then_some(exactly))?;
        if length == 0 {
            return Some(text);
        }
        let kept = &after[..length.min(9)];
        self.nanos = format!("{kept:0<9}").parse().ok()?;
        Some(&after[length..])
    }

    fn offset<'a>(&mut self, text: &'a str, z: bool, colons: bool, minutes: bool, seconds: bool) -> Option<&'a str> {
        if z && let Some(after) = text.strip_prefix('Z') {
            (self.offset, self.zone) = (Some(0), Some("UTC".to_owned()));
            return Some(after);
        }
        let sign = if text.starts_with('-') { -1 } else { 1 };
        let (hour, mut rest) = digits(text.strip_prefix(['+', '-'])?, 2, 2, (0, 24))?;
        let mut east = hour * 3_600;
        for (wanted, unit) in [(minutes, 60), (seconds, 1)] {
            if wanted {
                let after = if colons { rest.strip_prefix(':')? } else { rest };
                let (count, after) = digits(after, 2, 2, (0, 59))?;
                east += count * unit;
                rest = after;
            }
        }
        self.offset = Some(sign * east);
        Some(rest)
    }

    fn time(self) -> Option<TemplateTime> {
        let hour = match self.after_noon {
            Some(true) if self.hour < 12 => self.hour + 12,
            Some(false) if self.hour == 12 => 0,
            Some(_) | None => self.hour,
        };
        let days = match self.day_of_year {
            Some(day) => days_since_epoch(self.year, 1, 1)? + day - 1,
            None => days_since_epoch(self.year, self.month.unwrap_or(1), self.day.unwrap_or(1))?,
        };
        let offset = self.offset.unwrap_or(0);
        let seconds = days * DAY + hour * 3_600 + self.minute * 60 + self.second - offset;
        // A zone name without an offset is kept, but the time is interpreted as UTC.
        let zone = match (self.zone, self.offset) {
            (Some(zone), _) => Some(zone),
            (None, Some(0) | None) => Some("UTC".to_owned()),
            (None, Some(_)) => None,
        };
        Some(TemplateTime { seconds, nanos: self.nanos, offset, zone })
    }
}
