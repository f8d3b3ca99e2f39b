//! Syslog: RFC 5424, RFC 3164 and its vendor variants, with both framing methods of RFC 6587.
//!
//! ```text
//!   <165>1 2026-12-21T20:00:00.1Z web-1 app 900 ID7 [origin@1 ip="10.0.0.1"] text
//!   <38>Dec 21 20:00:00 web-1 sshd[900]: text          also with a year, in RFC 3339, or without time, host or tag
//!   <189>52: Dec 21 20:00:00.123 UTC: %SYS-5-CONFIG_I: text      see `cisco.rs`
//! ```
//!
//! The host becomes a label, and the application becomes the service. Senders cannot be notified of a rejection, so anything unparseable
//! stays in the line and is noted in the `syslog_error` field. Without a length prefix, a message extends to a zero byte or to the next
//! line that starts a message.

mod cisco;

use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::{
    LABEL_NAME_BYTES_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX, REQUEST_BYTES_MAX,
};
use millpond_base::record::SharedText;
use millpond_base::time::{MONTHS, ParsedTime, TimestampDefaults};

use super::collector::RecordCollector;
use super::options::MessageTranscoder;
use super::{MessageFramer, MessageFraming, ProtocolError};
use crate::encoding;
use crate::json::text_in_body;
use crate::normalize::{RawRecord, SEVERITIES, TextPairs, level_of_priority};

const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "ntp",
    "audit", "alert", "clock", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
/// The maximum length of a header word, which is RFC 5424's limit for a host name.
const WORD_BYTES_MAX: usize = 255;
/// The structured data IDs that need no `@`. `ID_BYTES_MAX` is the maximum ID length (RFC 5424, sections 6 and 7).
const REGISTERED_IDS: [&str; 3] = ["timeQuality", "origin", "meta"];
const ID_BYTES_MAX: usize = 32;
/// The length of an RFC 3164 timestamp such as `Dec 21 20:00:00`.
const RFC3164_TIMESTAMP_BYTES: usize = 15;
const DAY: i64 = 86_400 * 1_000_000_000;

/// Strips a leading priority such as `<14>`. Returns `None` if there is none.
pub(super) fn after_priority(bytes: &[u8]) -> Option<&[u8]> {
    let rest = bytes.strip_prefix(b"<")?;
    let digits = rest.iter().take(3).take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].strip_prefix(b">").filter(|_| digits > 0)
}

/// Returns the range of an octet-counted message. The length must be followed by a priority, because other lines may also start with a
/// number.
pub(super) fn octet_counted(bytes: &[u8]) -> Option<Range<usize>> {
    let digits = bytes.iter().take(18).take_while(|byte| byte.is_ascii_digit()).count();
    after_priority(bytes[digits..].strip_prefix(b" ")?)?;
    let length = std::str::from_utf8(&bytes[..digits]).ok()?.parse::<usize>().ok()?;
    Some(digits + 1..digits + 1 + length).filter(|message| message.end <= REQUEST_BYTES_MAX)
}

/// Returns true if a line starts a new message instead of continuing the previous one. A length prefix counts only if a full header
/// follows, because a false one would swallow the following messages.
pub(super) fn starts_message(line: &[u8]) -> bool {
    let is_header = |header: &[u8]| match header {
        [b'1', b' ', b'-' | b'1' | b'2', ..] | [b'2', _, _, _, b'-', ..] => true,
        [a, b, c, b' ', ..] => MONTHS.iter().any(|month| month.eq_ignore_ascii_case(&[*a, *b, *c])),
        _ => false,
    };
    after_priority(line).is_some()
        || octet_counted(line).and_then(|message| after_priority(&line[message.start..])).is_some_and(is_header)
}

/// Converts a datagram to octet-counted framing. If it has no priority, adds RFC 3164's default.
pub fn framed(datagram: &[u8]) -> Vec<u8> {
    let message = octet_counted(datagram)
        .filter(|message| message.end == datagram.len())
        .map_or(datagram, |message| &datagram[message]);
    let priority = if after_priority(message).is_some() { "" } else { "<13>" };
    [format!("{} {priority}", priority.len() + message.len()).as_bytes(), message].concat()
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits off a header word and the space after it.
fn word(text: &str) -> Option<(&str, &str)> {
    let end = text.bytes().take(WORD_BYTES_MAX + 1).take_while(|byte| *byte != b' ').count();
    (1..=WORD_BYTES_MAX).contains(&end).then(|| (&text[..end], text.get(end + 1..).unwrap_or_default()))
}

/// Splits `sshd[900]: text` into application, process ID and text.
fn tag(text: &str) -> Option<(&str, Option<&str>, &str)> {
    let (word, rest) = word(text)?;
    let bare = word.strip_suffix(':');
    let (name, process) = match bare.unwrap_or(word).strip_suffix(']').and_then(|open| open.split_once('[')) {
        Some((name, process)) => (name, Some(process)),
        None => (bare?, None),
    };
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./@()+".contains(&byte));
    (is_name && name.bytes().any(|byte| byte.is_ascii_alphabetic())).then_some((name, process, rest))
}

/// Unescapes a value up to its closing quote. Also returns the remaining text.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (mut value, mut rest) = (String::new(), text);
    loop {
        let (before, at) = rest.split_at(memchr::memchr2(b'"', b'\\', rest.as_bytes())?);
        value.push_str(before);
        if let Some(after) = at.strip_prefix('"') {
            return Some((value, after));
        }
        // A backslash before any other character is literal.
        let escapes = usize::from(at[1..].starts_with(['"', '\\', ']']));
        value.push_str(&at[escapes..=escapes]);
        rest = &at[escapes + 1..];
    }
}

/// The parser state for one message.
struct SyslogParser<'m, 'g> {
    whole: &'m SharedText,
    collector: &'m mut RecordCollector<'g>,
    /// The context for parsing timestamps, with its clock set one day ahead. Time zones are less than a day ahead of UTC, so any local time
    /// still parses.
    tomorrow: &'m TimestampDefaults,
    host: Option<&'m str>,
    severity: Option<u8>,
    raw_record: RawRecord,
}

impl<'m> SyslogParser<'m, '_> {
    fn part(&self, part: Option<&str>) -> Option<SharedText> {
        part.filter(|part| *part != "-").map(|part| text_in_body(self.whole.buffer(), part))
    }

    fn field(&mut self, name: &'static str, part: Option<&str>) {
        self.raw_record.field(name, self.part(part));
    }

    fn flag(&mut self, what: &'static str) {
        self.raw_record.field("syslog_error", Some(SharedText::from_static(what)));
    }

    /// Sets the timestamp. If it is invalid or too far in the future, also keeps the original as a field.
    fn time(&mut self, time: ParsedTime, written: &str) {
        self.raw_record.time = time;
        if time.nanos().is_none_or(|time| self.collector.is_ahead(time)) {
            self.field("timestamp", Some(written));
        }
    }

    fn priority(&mut self, text: &'m str) -> Option<&'m str> {
        let (digits, rest) = text.strip_prefix('<')?.split_once('>').filter(|(digits, _)| is_number(digits))?;
        let priority: u8 = digits.parse().ok()?;
        self.raw_record.field("facility", Some(SharedText::from_static(FACILITIES.get(usize::from(priority >> 3))?)));
        self.raw_record.field("severity", Some(SharedText::from_static(SEVERITIES[usize::from(priority & 7)])));
        self.severity = Some(priority & 7);
        Some(rest)
    }

    /// Parses an RFC 5424 header and returns the message text.
    fn parse_rfc5424(&mut self, text: &'m str) -> Option<&'m str> {
        let (mut words, mut rest) = ([""; 5], text.strip_prefix("1 ")?);
        for slot in &mut words {
            (*slot, rest) = word(rest)?;
        }
        let [written, host, application, process, id] = words;
        // An RFC 5424 header has a date or `-` after its version. Without one, this is just text that starts with "1 ".
        let is_date = written.len() > 9 && written.get(..4).is_some_and(is_number);
        match written {
            "-" => {}
            _ if is_date => self.time(self.tomorrow.parse(written), written),
            _ => return None,
        }
        self.host = Some(host);
        self.raw_record.label("service_name", self.part(Some(application)));
        self.field("procid", Some(process));
        self.field("msgid", Some(id));
        match self.structured(rest) {
            Some((fields, text)) => {
                self.raw_record.fields.extend(fields);
                rest = text;
            }
            None if rest.starts_with('[') => self.flag("the structured data is left in the text"),
            None => {}
        }
        Some(rest.trim_start_matches('\u{feff}'))
    }

    /// Parses the structured data into fields, and returns them with the remaining text. A duplicate parameter name is prefixed with its
    /// element ID. An element without parameters becomes a field named after its ID.
    fn structured(&self, text: &'m str) -> Option<(TextPairs, &'m str)> {
        let (mut fields, mut rest) = (TextPairs::new(), text.strip_prefix('-').unwrap_or(text));
        while let Some(element) = rest.strip_prefix('[') {
            let id;
            (id, rest) = element.split_at(element.find([' ', ']'])?);
            if rest.starts_with(']') {
                // A lone `[INFO]` is message text from a sender that omits the structured data.
                let is_element =
                    id.contains('@') || REGISTERED_IDS.contains(&id) || !fields.is_empty() || rest.starts_with("][");
                (is_element && (1..=ID_BYTES_MAX).contains(&id.len()) && fields.len() < METADATA_FIELDS_MAX - 8)
                    .then_some(())?;
                fields.push((text_in_body(self.whole.buffer(), id), SharedText::from_static("true")));
            }
            while let Some(parameter) = rest.strip_prefix(' ') {
                let (name, after) =
                    parameter.split_once('=').filter(|(name, _)| !name.is_empty() && !name.contains([' ', ']']))?;
                let value;
                (value, rest) = quoted(after.strip_prefix('"')?)?;
                let is_taken =
                    fields.iter().chain(&self.raw_record.fields).any(|(has, _)| has.as_bytes() == name.as_bytes());
                let name =
                    if is_taken { format!("{id}.{name}").into() } else { text_in_body(self.whole.buffer(), name) };
                (name.len() < LABEL_NAME_BYTES_MAX / 8 && fields.len() < METADATA_FIELDS_MAX - 8).then_some(())?;
                fields.push((name, value.into()));
            }
            rest = rest.strip_prefix(']')?;
        }
        let after = rest.strip_prefix(' ').or_else(|| rest.is_empty().then_some(rest))?;
        (text.len() - rest.len() <= METADATA_BYTES_MAX / 2).then_some((fields, after))
    }

    /// Parses an RFC 3164-style timestamp at the start of `text`. Also returns its length.
    fn rfc3164_timestamp(&self, text: &str) -> Option<(i64, usize)> {
        let time_context = self.tomorrow;
        let longest = time_context.parse_start_unambiguous(text.as_bytes());
        let is_closed = |(_, length): &(i64, usize)| {
            let (time, rest) = text.split_at(*length);
            rest.starts_with(':')
                || rest.starts_with(' ') && !time.rsplit(' ').next().unwrap_or(time).starts_with(char::is_alphabetic)
        };
        // A host name may look like a time zone or AM/PM, so a trailing word belongs to the timestamp only if a colon follows.
        let exactly = |time: &str| {
            time_context.parse_start_unambiguous(time.as_bytes()).filter(|(_, length)| *length == time.len())
        };
        let usual = || {
            exactly(text.get(..RFC3164_TIMESTAMP_BYTES).filter(|_| text[RFC3164_TIMESTAMP_BYTES..].starts_with(' '))?)
        };
        longest.filter(is_closed).or_else(usual).or_else(|| exactly(word(text)?.0))
    }

    /// Parses a timestamp and the sequence number and host that some devices put before it. Returns the remaining text.
    fn rfc3164_prefix(&mut self, text: &'m str) -> Option<&'m str> {
        let (mut rest, mut sequence, mut host) = (text, None, None);
        loop {
            let written = rest.trim_start_matches(['*', '.', ' ']);
            if let Some((time, length)) = self.rfc3164_timestamp(written) {
                let time = if rest.starts_with('*') { ParsedTime::Invalid } else { ParsedTime::At(time) };
                self.time(time, &written[..length]);
                self.field("sequence", sequence);
                self.host = host;
                return Some(&written[length..]);
            }
            let (before, after) = word(rest)?;
            let before =
                before.strip_suffix(':').filter(|before| is_number(before) || sequence.is_some() && host.is_none())?;
            *if is_number(before) { &mut sequence } else { &mut host } = Some(before);
            rest = after;
        }
    }

    /// Parses a Cisco header and returns the message text.
    fn cisco(&mut self, text: &'m str) -> Option<&'m str> {
        let (header, text) = cisco::split(text, self.tomorrow)?;
        if let Some((time, written)) = header.time {
            self.time(time, written);
        }
        self.host = header.host;
        let cisco::CiscoHeader { sequence, node, process, uptime, .. } = header;
        for (name, value) in [("sequence", sequence), ("node", node), ("process", process), ("uptime", uptime)] {
            self.field(name, value);
        }
        Some(text)
    }

    /// Parses whatever parts of an RFC 3164 header are present and returns the message text.
    fn parse_rfc3164(&mut self, text: &'m str) -> &'m str {
        let timed = self.rfc3164_prefix(text);
        let mut rest = timed.map_or(text, |rest| rest.trim_start_matches([':', ' ']));
        let is_host = |name: &str| {
            !name.ends_with(':') && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte))
        };
        if timed.is_some_and(|rest| rest.starts_with(' '))
            && let Some((host, after)) = word(rest).filter(|(host, after)| is_host(host) && !after.is_empty())
        {
            (self.host, rest) = (Some(host), after);
        }
        // Without a timestamp, `Error: text` is more likely text than a tag.
        let is_sure = |(name, process, _): &(&str, Option<&str>, &str)| {
            timed.is_some() || process.is_some() || name.starts_with(char::is_lowercase)
        };
        let Some((application, process, rest)) = tag(rest).filter(is_sure) else { return rest };
        self.raw_record.label("service_name", self.part(Some(application)));
        self.field("procid", process);
        rest
    }
}

fn raw_record(whole: &SharedText, tomorrow: &TimestampDefaults, collector: &mut RecordCollector<'_>) -> RawRecord {
    let raw_record = RawRecord {
        service: Some(SharedText::from_static("syslog")),
        fields: Vec::with_capacity(4),
        ..RawRecord::default()
    };
    let (mut message, line) =
        (SyslogParser { whole, collector, tomorrow, host: None, severity: None, raw_record }, whole.as_str());
    let text = match message.priority(line) {
        Some(rest) => {
            message.parse_rfc5424(rest).or_else(|| message.cisco(rest)).unwrap_or_else(|| message.parse_rfc3164(rest))
        }
        None => {
            message.flag("it has no priority");
            line
        }
    };
    if text.len() > LINE_BYTES_MAX {
        message.flag("the text was cut");
    }
    message.raw_record.label("host", message.part(message.host));
    // Skip the record's first two fields, the syslog facility and severity, when looking for a log level in the others.
    let data = message.raw_record.fields.get(2..).unwrap_or_default();
    let level = message.severity.map(|severity| level_of_priority(severity, data, text.as_bytes()));
    RawRecord { level, text: text_in_body(whole.buffer(), text), ..message.raw_record }
}

/// Decodes a batch of messages. The last one may be unterminated.
pub(super) fn decode(
    body: &Bytes,
    transcoder: &mut MessageTranscoder,
    collector: &mut RecordCollector<'_>,
) -> Result<(), ProtocolError> {
    let (mut framer, mut rest) = (MessageFramer::new(MessageFraming::Syslog), &body[..]);
    let tomorrow =
        TimestampDefaults { now: collector.time_context().now.saturating_add(DAY), ..collector.time_context().clone() };
    while !rest.is_empty() {
        let (frame, count) = (framer.next(rest)?.unwrap_or(rest.len()), octet_counted(rest));
        let message = &rest[count.as_ref().map_or(0, |message| message.start)..frame];
        let message = message.strip_suffix(b"\0").unwrap_or(message);
        let mut message = message.strip_suffix(b"\n").unwrap_or(message);
        // Strip blank lines between messages.
        while count.is_none()
            && let Some(shorter) = message.strip_suffix(b"\n").or_else(|| message.strip_suffix(b"\r"))
        {
            message = shorter;
        }
        let text = encoding::text(transcoder.convert(body.slice_ref(message)));
        if !text.is_empty() {
            let mut raw_record = raw_record(&text, &tomorrow, collector);
            raw_record.field(
                "syslog_error",
                count.filter(|message| message.end > frame).map(|_| SharedText::from_static("it broke off")),
            );
            collector.add(Ok(raw_record)).map(drop)?;
        }
        rest = &rest[frame..];
    }
    Ok(())
}
