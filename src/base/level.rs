//! Log levels and their spellings. Ingest gives every record a level, and searches compare with it.

/// The name of the field that carries a record's level.
pub const LEVEL_FIELD: &str = "detected_level";

/// A record's log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogSeverity {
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
    /// All levels, in ascending order.
    pub const ALL: [Self; 8] =
        [Self::Unknown, Self::Trace, Self::Debug, Self::Info, Self::Warn, Self::Error, Self::Critical, Self::Fatal];

    /// Returns the value for [`LEVEL_FIELD`].
    pub const fn name(self) -> &'static str {
        match self {
            Self::Trace => "trace",
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::Critical => "critical",
            Self::Fatal => "fatal",
            Self::Unknown => "unknown",
        }
    }

    /// Parses a level name or abbreviation, ignoring case.
    pub fn of_word(word: &[u8]) -> Option<Self> {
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

    /// Like [`Self::of_word`], also in Chinese, Japanese and Korean. Searches do not use it, so that stored ones keep their meaning.
    pub fn of_any_language(word: &[u8]) -> Option<Self> {
        if word.first()?.is_ascii() {
            return Self::of_word(word);
        }
        // `java.util.logging` translates `SEVERE`, which is an error.
        Some(match std::str::from_utf8(word).ok()? {
            "调试" | "調試" | "除錯" | "デバッグ" | "디버그" => Self::Debug,
            "信息" | "資訊" | "情報" | "정보" => Self::Info,
            "警告" | "경고" => Self::Warn,
            "错误" | "錯誤" | "严重" | "嚴重" | "エラー" | "重大" | "오류" | "에러" | "심각" => {
                Self::Error
            }
            "致命" | "致命错误" | "致命的" | "치명적" => Self::Fatal,
            _ => return None,
        })
    }

    /// Maps the numeric levels of syslog, pino and bunyan, and Monolog. Their ranges do not overlap.
    pub fn of_number(number: u16) -> Option<Self> {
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
}
