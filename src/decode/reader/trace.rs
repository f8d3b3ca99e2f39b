//! Recognizes the lines of stack traces: Java, .NET, Node, Python and Go.

use crate::normalize::{LogSeverity, level_of_line};

/// The role that a line may have in a stack trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TraceLineKind {
    /// A line that occurs only within a trace: `at shop.Cart.add(Cart.java:7)`, `... 3 more`.
    Frame,
    /// `Caused by: ..`, whose message may continue on the next lines.
    Cause,
    /// `java.io.IOException: ..`, `TypeError: ..`, or a Go function. It is part of a trace only if a frame follows.
    Header,
    /// The first line of an uncaught error, which no log line introduces.
    Uncaught,
    /// The first line of a Go panic: `panic: ..`
    GoPanic,
    /// The header of a Go stack: `goroutine 1 [running]:`
    Goroutine,
    /// The first line of a Python traceback: `Traceback (most recent call last):`
    Traceback,
    /// The sentence between two chained Python tracebacks.
    Chained,
    Indented,
    Blank,
    Other,
}

fn starts_with_any(text: &[u8], starts: &[&str]) -> bool {
    starts.iter().any(|start| text.starts_with(start.as_bytes()))
}

fn contains(text: &[u8], part: &str) -> bool {
    memchr::memmem::find(text, part.as_bytes()).is_some()
}

/// Returns true if `text` ends with a line number, as in `app.js:3`.
fn ends_with_position(text: &[u8]) -> bool {
    let digits = text.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    digits > 0 && text[..text.len() - digits].ends_with(b":")
}

/// Returns true if the text after `at ` looks like a call site, unlike `at least one (or two)`.
fn is_call(call: &[u8]) -> bool {
    let call = call.strip_suffix(b" {").unwrap_or(call);
    let name = call.split(|byte| *byte == b' ').next().unwrap_or(call);
    let has_source = call.strip_suffix(b")").is_some_and(|open| {
        ends_with_position(open)
            || [&b"(<anonymous>"[..], b"(native"].iter().any(|end| open.ends_with(end))
            || contains(open, "(index ")
    });
    let is_path =
        |name: &[u8]| name.iter().any(|byte| matches!(byte, b'/' | b'\\' | b'.' | b'<')) || contains(name, "node:");
    name.contains(&b'(') || has_source || ends_with_position(call) && is_path(call) || call == b"<anonymous>"
}

fn is_exception(text: &[u8]) -> bool {
    let length = text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"._$/*()`+".contains(byte)).count();
    let (name, rest) = text.split_at(length);
    let is_class = [&b"Error"[..], b"Exception", b"Throwable"].iter().any(|end| name.ends_with(end));
    let is_qualified = name.first().is_some_and(u8::is_ascii_alphabetic) && name.contains(&b'.');
    let is_type = name.rsplit(|byte| *byte == b'.').next().and_then(<[u8]>::first).is_some_and(u8::is_ascii_uppercase);
    match rest {
        [] => is_class || is_qualified,
        [b':'] | [b':', b' ', ..] | [b' ', b'[' | b'(', ..] => is_class || is_qualified && is_type,
        _ => false,
    }
}

/// Returns true if a line continues the output of a Go panic.
pub(super) fn continues_go_panic(line: &[u8]) -> bool {
    let function = line.split(|byte| *byte == b' ').next().unwrap_or(line);
    line.ends_with(b")") && function.contains(&b'(')
        || starts_with_any(line, &["created by ", "[signal ", "exit status ", "runtime stack:", "...", "\t"])
}

/// Returns true for the version line that Node prints after a stack trace.
pub(super) fn is_node_version(line: &[u8]) -> bool {
    line.starts_with(b"Node.js v")
}

impl TraceLineKind {
    pub(super) fn of(line: &[u8]) -> Self {
        let text = line.trim_ascii();
        let is_indented = line.first().is_some_and(u8::is_ascii_whitespace);
        let is_omission = || text.starts_with(b"... ") && text.get(4).is_some_and(u8::is_ascii_digit);
        let is_go_file = || line.starts_with(b"\t") && contains(text, ".go:");
        if text.is_empty() {
            Self::Blank
        } else if is_indented && (text.strip_prefix(b"at ").is_some_and(is_call) || is_omission() || is_go_file())
            || text.starts_with(b"--- End of ")
        {
            Self::Frame
        } else if starts_with_any(text, &["Caused by: ", "Suppressed: ", "Wrapped by: ", "---> "]) {
            Self::Cause
        } else if text.ends_with(b" (most recent call last):") {
            Self::Traceback
        } else if starts_with_any(
            line,
            &["During handling of the above exception", "The above exception was the direct"],
        ) {
            Self::Chained
        } else if starts_with_any(line, &["panic: ", "fatal error: "]) {
            Self::GoPanic
        } else if line.starts_with(b"goroutine ") && text.ends_with(b"]:") {
            Self::Goroutine
        } else if starts_with_any(line, &["Exception in thread ", "Unhandled exception", "Unhandled Exception"])
            || starts_with_any(line, &["/", "file://", "node:", "[eval]"])
                && ends_with_position(text)
                && !text.contains(&b' ')
        {
            Self::Uncaught
        } else if is_exception(text) {
            Self::Header
        } else if is_indented {
            Self::Indented
        } else {
            Self::Other
        }
    }
}

/// Returns true if a trace that follows this line belongs to it. After a routine log line, a trace is more likely an unrelated uncaught
/// error.
pub(super) fn introduces_trace(line: &[u8], is_timed: bool) -> bool {
    match level_of_line(line) {
        LogSeverity::Unknown => {
            let lower = line.to_ascii_lowercase();
            is_timed
                || line.ends_with(b":")
                || ["error", "exception", "fail", "panic"].iter().any(|word| contains(&lower, word))
        }
        level @ (LogSeverity::Trace
        | LogSeverity::Debug
        | LogSeverity::Info
        | LogSeverity::Warn
        | LogSeverity::Error
        | LogSeverity::Critical
        | LogSeverity::Fatal) => level >= LogSeverity::Warn,
    }
}
