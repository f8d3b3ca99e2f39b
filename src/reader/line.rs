//! Lines of text: the time that one begins with, and what a container runtime puts before it. All else stays in the text.

use super::Entry;
use super::parts::Part;
use crate::record::Text;
use crate::time::{MONTHS, Moment};

/// How far into a line its time may stand in brackets, as in access logs.
const BRACKET_WITHIN: usize = 256;
/// The severities of syslog, by number.
pub(crate) const SEVERITIES: [&str; 8] =
    ["emergency", "alert", "critical", "error", "warning", "notice", "info", "debug"];

/// A line as it was read.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) entry: Entry,
    /// Where a runtime wrote it.
    pub(super) part: Option<Part>,
}

pub(super) fn read(text: Text, moment: &Moment) -> Read {
    let line = text.as_str();
    let found = moment.read_start(line.as_bytes());
    if let Some((time, length)) = found
        && let Some((output, is_last, rest)) = container(&line[length..])
    {
        let output = Text::from_static(output);
        let fields = vec![(Text::from_static("stream"), output.clone())];
        let text = line[line.len() - rest.len()..].into();
        let entry = Entry { time: Some(time), text, fields, ..Entry::default() };
        return Read { entry, part: Some(Part { output, is_last }) };
    }
    let mut fields = Vec::new();
    let time = found.map(|(time, _)| time).or_else(|| {
        let (priority, rest) = priority(line).map_or((None, line), |(priority, rest)| (Some(priority), rest));
        fields.extend(priority.map(|severity| (Text::from_static("severity"), Text::from_static(severity))));
        within(rest, moment)
    });
    Read { entry: Entry { time, text, fields, ..Entry::default() }, part: None }
}

/// ` stdout F text`, as container runtimes write behind the time: the output, whether the line ends here, and the text.
fn container(rest: &str) -> Option<(&'static str, bool, &str)> {
    let rest = rest.strip_prefix(' ')?;
    let outputs = ["stdout", "stderr"].into_iter();
    let (output, rest) =
        outputs.filter_map(|output| Some((output, rest.strip_prefix(output)?.strip_prefix(' ')?))).next()?;
    let (tags, text) = rest.split_once(' ').unwrap_or((rest, ""));
    match tags.split(':').next() {
        Some("F") => Some((output, true, text)),
        Some("P") => Some((output, false, text)),
        _ => None,
    }
}

/// `<165>`, with the version that may follow: the severity, and the rest.
fn priority(line: &str) -> Option<(&'static str, &str)> {
    let (number, rest) = line.strip_prefix('<')?.split_once('>')?;
    let number: u8 = number.parse().ok().filter(|number| *number < 192)?;
    Some((SEVERITIES[usize::from(number & 7)], rest.strip_prefix("1 ").unwrap_or(rest)))
}

/// The time of a line that begins with something else: with colours, with a name, with a letter as klog does, or in brackets.
fn within(line: &str, moment: &Moment) -> Option<i64> {
    let line = uncoloured(line.as_bytes());
    let start = |text: &[u8]| moment.read_start(text).map(|(time, _)| time);
    let bracket = || {
        let at = memchr::memchr(b'[', &line[..line.len().min(BRACKET_WITHIN)])?;
        start(&line[at + 1..])
    };
    start(line).or_else(|| named(line, moment)).or_else(|| klog(line, moment)).or_else(bracket)
}

/// `time="2026-12-21T20:00:00Z" level=info ..`: pairs, of which the first is the time.
fn named(line: &[u8], moment: &Moment) -> Option<i64> {
    let value = [&b"time="[..], b"ts=", b"timestamp="].iter().find_map(|name| line.strip_prefix(*name))?;
    let (value, ends) = value.strip_prefix(b"\"").map_or((value, b' '), |value| (value, b'"'));
    let value = value.split(|byte| *byte == ends).next()?;
    moment.read(std::str::from_utf8(value).ok()?)
}

/// Without the colours that it begins with.
fn uncoloured(mut bytes: &[u8]) -> &[u8] {
    while let Some(rest) = bytes.strip_prefix(b"\x1b[") {
        let Some(end) = rest.iter().position(|byte| *byte == b'm') else { break };
        bytes = &rest[end + 1..];
    }
    bytes
}

/// `I1221 20:00:00.123456       7 main.go:12] text`, as parts of Kubernetes write.
fn klog(line: &[u8], moment: &Moment) -> Option<i64> {
    let (level, date) = (line.first()?, std::str::from_utf8(line.get(1..5)?).ok()?);
    if !b"IWEF".contains(level) || !date.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let (month, day) = date.split_at(2);
    let month = std::str::from_utf8(*MONTHS.get(month.parse::<usize>().ok()?.checked_sub(1)?)?).ok()?;
    let clock = line.get(5..)?.strip_prefix(b" ")?.split(|byte| *byte == b' ').next()?;
    moment.read(&format!("{month} {day} {}", std::str::from_utf8(clock).ok()?))
}
