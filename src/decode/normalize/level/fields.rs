//! Finds the log level in fields or labels. A level name takes precedence over a number, whose meaning depends on the logger.

use millpond_base::record::SharedText;

use super::line::{FIVE_LEVELS, of_letter};
use super::{LogSeverity, of_line};
use crate::normalize::known_names::KnownNames;

/// The convention for interpreting a numeric log level, as implied by the name of its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NumericLevelScale {
    /// The level numbers of syslog, pino, bunyan and Monolog, or those of Windows in a Windows event.
    Common,
    /// The level numbers of Python's `logging`, where 50 is critical.
    Python,
    /// OpenTelemetry's severity numbers, with four for each level.
    OpenTelemetry,
    /// A syslog severity, but only if the record comes from syslog or the journal, because jobs and tickets also have priorities.
    Priority,
    /// A letter, but only in a record of MongoDB.
    MongoDb,
}

static SCALES: KnownNames<NumericLevelScale> = KnownNames::new(&[
    (NumericLevelScale::Common, &["level", "@l", "lvl", "log_level", "log.level", "loglevel", "levelname"]),
    (NumericLevelScale::Common, &["level_name", "leveldisplayname", "severity", "severity_text", "severitytext"]),
    (NumericLevelScale::OpenTelemetry, &["severity_number", "severitynumber"]),
    (NumericLevelScale::Python, &["levelno"]),
    (NumericLevelScale::Priority, &["priority"]),
    (NumericLevelScale::MongoDb, &["s"]),
    (NumericLevelScale::Common, &["级别", "日志级别", "級別", "レベル", "레벨"]),
]);

/// Removes the color codes around a value.
fn uncolored(value: &[u8]) -> &[u8] {
    let Some(rest) = value.strip_prefix(b"\x1b[") else { return value };
    let rest = rest.iter().position(|byte| *byte == b'm').map_or(rest, |end| &rest[end + 1..]);
    rest.split(|byte| *byte == 0x1b).next().unwrap_or(rest)
}

fn of_windows_number(number: u16) -> Option<LogSeverity> {
    // Windows Event Viewer shows level 0, which most security events have, as Information.
    [
        LogSeverity::Info,
        LogSeverity::Critical,
        LogSeverity::Error,
        LogSeverity::Warn,
        LogSeverity::Info,
        LogSeverity::Trace,
    ]
    .get(usize::from(number))
    .copied()
}

fn search<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone, line: &[u8]) -> Option<LogSeverity> {
    let has = |wanted: &[&str]| {
        fields.clone().any(|(name, _)| wanted.iter().any(|wanted| name.eq_ignore_ascii_case(wanted.as_bytes())))
    };
    let of_number = |name: &[u8], scale, number: u16| match scale {
        NumericLevelScale::MongoDb => None,
        NumericLevelScale::Common if number <= 4 && has(&["reqId"]) && has(&["remoteAddr"]) => {
            Some(FIVE_LEVELS[usize::from(number)])
        }
        NumericLevelScale::Common | NumericLevelScale::Priority if number > 7 => {
            LogSeverity::of_number(number).filter(|_| scale == NumericLevelScale::Common)
        }
        NumericLevelScale::Common if name == b"Level" && has(&["EventID", "ProviderName", "Channel", "LogName"]) => {
            of_windows_number(number)
        }
        NumericLevelScale::Priority
            if name != b"PRIORITY" && !has(&["syslog_identifier", "syslog_facility", "facility"]) =>
        {
            None
        }
        // Docker's log drivers report syslog severity 3 for all of stderr and 6 for all of stdout, so prefer a level stated in the line.
        NumericLevelScale::Common | NumericLevelScale::Priority
            if has(&["container_id"]) && matches!(number, 3 | 6) =>
        {
            Some(of_line(line)).filter(|level| *level != LogSeverity::Unknown).or(LogSeverity::of_number(number))
        }
        NumericLevelScale::Common => LogSeverity::of_number(number),
        NumericLevelScale::Priority => Some(super::level_of_priority(number.try_into().ok()?, &[], line)),
        NumericLevelScale::Python => {
            let levels = [
                (10, LogSeverity::Debug),
                (20, LogSeverity::Info),
                (30, LogSeverity::Warn),
                (40, LogSeverity::Error),
                (50, LogSeverity::Critical),
            ];
            levels.into_iter().find(|(known, _)| *known == number).map(|(_, level)| level)
        }
        NumericLevelScale::OpenTelemetry => {
            let levels = [
                LogSeverity::Trace,
                LogSeverity::Debug,
                LogSeverity::Info,
                LogSeverity::Warn,
                LogSeverity::Error,
                LogSeverity::Fatal,
            ];
            levels.get(usize::from(number.checked_sub(1)?) / 4).copied()
        }
    };
    let mut numbered = None;
    for (name, value) in fields.clone() {
        let Some(scale) = SCALES.get(name) else { continue };
        let value = uncolored(value).trim_ascii();
        if scale == NumericLevelScale::MongoDb {
            numbered = numbered
                .or_else(|| of_letter(*value.first()?).filter(|_| value.len() <= 2 && has(&["ctx"]) && has(&["c"])));
        } else if let Some(level) = LogSeverity::of_any_language(value) {
            return Some(level);
        }
        numbered = numbered.or_else(|| of_number(name, scale, std::str::from_utf8(value).ok()?.parse().ok()?));
    }
    numbered
}

/// Returns the log level stated in these fields or labels, if any.
pub(crate) fn of_fields<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone) -> Option<LogSeverity> {
    search(fields, b"")
}

/// Returns the log level given by a record's fields. `line` is searched too if the field's value is only a sender's default, such as
/// Docker's severity for stdout.
pub(in crate::normalize) fn level_in_fields<'a>(
    fields: impl Iterator<Item = &'a (SharedText, SharedText)> + Clone,
    line: &[u8],
) -> Option<LogSeverity> {
    search(fields.map(|(name, value)| (name.as_bytes(), value.as_bytes())), line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(fields: &[(&str, &str)], line: &str) -> Option<LogSeverity> {
        search(fields.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())), line.as_bytes())
    }

    #[test]
    fn level_is_read_from_common_field_names() {
        for (fields, want) in [
            (&[("app", "error"), ("Severity_Text", " WARN ")][..], Some(LogSeverity::Warn)),
            (&[("level", "loud"), ("lvl", "dbg")], Some(LogSeverity::Debug)),
            (&[("级别", "错误")], Some(LogSeverity::Error)),
            (&[("s", "W"), ("c", "NETWORK"), ("ctx", "listener")], Some(LogSeverity::Warn)),
            (&[("s", "error")], None),
            (&[("reqId", "a"), ("level", "1"), ("remoteAddr", "")], Some(LogSeverity::Info)),
            (&[("levels", "warn")], None),
            (&[("level", "50")], Some(LogSeverity::Error)),
            (&[("level", "3")], Some(LogSeverity::Error)),
            (&[("level", "400")], Some(LogSeverity::Error)),
            (&[("level", "notice")], Some(LogSeverity::Info)),
            (&[("level", "SEVERE")], Some(LogSeverity::Error)),
            (&[("PRIORITY", "6")], Some(LogSeverity::Info)),
            (&[("priority", "1")], None),
            (&[("levelno", "50")], Some(LogSeverity::Critical)),
            (&[("severity_number", "17")], Some(LogSeverity::Error)),
            (&[("levelname", "WARNING")], Some(LogSeverity::Warn)),
            (&[("log.level", "ERROR")], Some(LogSeverity::Error)),
            (&[("level", "\u{1b}[31merror\u{1b}[39m")], Some(LogSeverity::Error)),
        ] {
            assert_eq!(level(fields, ""), want, "{fields:?}");
        }
    }

    #[test]
    fn a_windows_event_has_its_own_scale() {
        for (number, want) in
            [("0", LogSeverity::Info), ("2", LogSeverity::Error), ("3", LogSeverity::Warn), ("4", LogSeverity::Info)]
        {
            assert_eq!(level(&[("Level", number), ("EventID", "4624")], ""), Some(want), "{number}");
        }
        assert_eq!(level(&[("Level", "4"), ("LevelDisplayName", "Information")], ""), Some(LogSeverity::Info));
    }

    #[test]
    fn the_marker_of_a_line_overrides_only_a_default_priority() {
        assert_eq!(level(&[("PRIORITY", "6")], "ERROR no disk"), Some(LogSeverity::Error));
        assert_eq!(level(&[("PRIORITY", "6")], "error count is zero"), Some(LogSeverity::Info));
        assert_eq!(level(&[("PRIORITY", "3")], "INFO started"), Some(LogSeverity::Error));
        assert_eq!(level(&[("PRIORITY", "3"), ("CONTAINER_ID", "ab")], "INFO started"), Some(LogSeverity::Info));
    }
}
