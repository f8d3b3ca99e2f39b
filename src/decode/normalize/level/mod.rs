//! Detects a record's log level: from a field, else from a label, else from a marker in the line.

mod fields;
mod line;

pub(super) use self::fields::level_in_fields;
pub(crate) use self::fields::of_fields;
pub(crate) use self::line::{of_line, split_priority, without_colors_at_start};
use millpond_base::record::{Record, SharedText};

/// The name of the field that carries the level.
pub(crate) const DETECTED_LEVEL: SharedText = SharedText::from_static("detected_level");

/// The syslog severity names, indexed by number.
pub(crate) const SEVERITIES: [&str; 8] =
    ["emergency", "alert", "critical", "error", "warning", "notice", "info", "debug"];

/// A record's log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LogSeverity {
    Unknown,
    Trace,
    Debug,
    Info,
    Warn,
    Error,
    Critical,
    Fatal,
}

impl LogSeverity {
    /// Returns the value for `detected_level`.
    pub(crate) const fn text(self) -> SharedText {
        SharedText::from_static(match self {
            Self::Trace => "trace",
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::Critical => "critical",
            Self::Fatal => "fatal",
            Self::Unknown => "unknown",
        })
    }

    /// Parses a level name or abbreviation, ignoring case.
    pub(crate) fn of_word(word: &[u8]) -> Option<Self> {
        let mut lower = [0; 16];
        let lower = lower.get_mut(..word.len())?;
        lower.copy_from_slice(word);
        lower.make_ascii_lowercase();
        Some(match &*lower {
            b"trace" | b"trc" | b"trce" | b"verbose" | b"vrb" | b"finer" | b"finest" | b"silly" => Self::Trace,
            b"debug" | b"dbg" | b"dbug" | b"fine" => Self::Debug,
            b"info" | b"inf" | b"information" | b"informational" | b"notice" | b"note" => Self::Info,
            b"warn" | b"warning" | b"wrn" => Self::Warn,
            b"error" | b"err" | b"eror" | b"erro" | b"severe" | b"fail" => Self::Error,
            b"critical" | b"crit" | b"alert" | b"dpanic" => Self::Critical,
            b"fatal" | b"ftl" | b"emerg" | b"emergency" | b"panic" => Self::Fatal,
            _ => return None,
        })
    }

    /// Maps the numeric levels of syslog, pino and bunyan, and Monolog. Their ranges do not overlap.
    fn of_number(number: u16) -> Option<Self> {
        Some(match number {
            7 | 20 | 100 => Self::Debug,
            10 => Self::Trace,
            5 | 6 | 30 | 200 | 250 => Self::Info,
            4 | 40 | 300 => Self::Warn,
            3 | 50 | 400 => Self::Error,
            1 | 2 | 500 | 550 => Self::Critical,
            0 | 60 | 600 => Self::Fatal,
            _ => return None,
        })
    }

    /// Returns the level of a line with a syslog severity. `logger` and systemd default to `notice` or `info`, so those two are overridden
    /// by the record's other fields, or else by a marker in the line.
    pub(crate) fn of_priority(severity: u8, fields: &[(SharedText, SharedText)], line: &[u8]) -> Self {
        let level = Self::of_number(severity.into()).unwrap_or(Self::Unknown);
        if level == Self::Info {
            level_in_fields(fields.iter(), line).or_else(|| line::leading_marker(line)).unwrap_or(level)
        } else {
            level
        }
    }
}

/// Adds `detected_level`. If the client already set it to a known level, only normalizes the spelling.
pub(super) fn add(record: &mut Record, of_stream: Option<LogSeverity>) {
    if let Some((_, given)) = record.metadata.iter_mut().rfind(|(name, _)| *name == DETECTED_LEVEL) {
        let as_field = || of_fields([(&b"level"[..], given.as_bytes())].into_iter());
        if let Some(level) = LogSeverity::of_word(given.as_bytes()).or_else(as_field) {
            *given = level.text();
        }
        return;
    }
    let line = record.line.as_bytes();
    let level = level_in_fields(record.metadata.iter(), line).or(of_stream).unwrap_or_else(|| of_line(line));
    record.metadata.reserve_exact(1);
    record.metadata.push((DETECTED_LEVEL, level.text()));
}
