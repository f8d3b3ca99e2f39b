//! The dates and times of Chinese, Japanese and Korean locales.
//!
//! ```text
//!   2026年12月21日 星期一 20:00:00   2026年12月21日(月) 20時00分00秒   2026년 12월 21일 오후 8:00:00   2026. 12. 21. 오후 8:00:00
//!   12月 21 20:00:00                 十二月 21, 2026 8:00:00 下午
//! ```

use super::formats::{TimestampParser, TimestampParts};

/// The words for the first and the second half of the day, in turn.
const HALVES: [&str; 6] = ["上午", "下午", "午前", "午後", "오전", "오후"];
const MONTH_NAMES: [&str; 12] =
    ["一月", "二月", "三月", "四月", "五月", "六月", "七月", "八月", "九月", "十月", "十一月", "十二月"];
const DAY_NAMES: [&str; 21] = [
    "一", "二", "三", "四", "五", "六", "天", "日", "月", "火", "水", "木", "金", "土", "일", "월", "화", "수", "목",
    "금", "토",
];
/// The names of zones as Java, .NET and browsers spell them, with their hours east of UTC.
const ZONE_NAMES: [(&[&str], i64); 3] = [
    (&["协调世界时", "世界標準時間", "協定世界時", "협정 세계시"], 0),
    (
        &[
            "中国标准时间",
            "中國標準時間",
            "中国標準時",
            "北京时间",
            "台北標準時間",
            "台北标准时间",
            "香港標準時間",
            "香港标准时间",
            "台湾標準時",
            "중국 표준시",
        ],
        8,
    ),
    (
        &[
            "日本標準時間",
            "日本標準時",
            "日本标准时间",
            "日本時間",
            "한국 표준시",
            "대한민국 표준시",
            "韓国標準時",
            "일본 표준시",
        ],
        9,
    ),
];

impl TimestampParser<'_> {
    /// Consumes the first of `texts` that follows, and returns its index.
    fn any_of(&mut self, texts: &[&str]) -> Option<usize> {
        let at = texts.iter().position(|text| self.0.starts_with(text.as_bytes()))?;
        self.0 = &self.0[texts[at].len()..];
        Some(at)
    }

    /// Consumes a number and its unit, or nothing.
    fn with_unit(&mut self, digits: usize, units: &[&str]) -> Option<i64> {
        let mut rest = Self(self.0.strip_prefix(b" ").unwrap_or(self.0));
        let (number, _) = rest.number(digits)?;
        rest.any_of(units)?;
        *self = rest;
        Some(number)
    }

    pub(super) fn east_asian_date(&mut self) -> Option<TimestampParts> {
        if let Some(month) = self.any_of(&MONTH_NAMES) {
            return self.after_month(month as i64 + 1);
        }
        let year = self.with_unit(4, &["年", "년", ". "]);
        let month = self.with_unit(2, if year.is_some() { &["月", "월", ". "] } else { &["月", "월"] })?;
        let Some(day) = self.with_unit(2, &["日", "일", "."]) else {
            return self.after_month(month).filter(|_| year.is_none());
        };
        self.skip(b' ');
        self.any_of(&["星期", "周", "週", "(", "（"]);
        self.any_of(&DAY_NAMES);
        self.any_of(&["曜日", "요일", ")", "）"]);
        self.skip(b' ');
        self.clock(TimestampParts { year, month, day, ..TimestampParts::default() })
    }

    /// Returns true for the afternoon.
    #[inline]
    fn east_asian_half(&mut self) -> Option<bool> {
        self.0.first().filter(|byte| !byte.is_ascii())?;
        self.any_of(&HALVES).map(|at| at % 2 == 1)
    }

    /// Like [`Self::east_asian_half`], before a time. JavaScript writes English letters there in Korean.
    #[inline]
    pub(super) fn leading_half(&mut self) -> Option<bool> {
        self.0.first().filter(|byte| !byte.is_ascii_digit())?;
        self.east_asian_half().or_else(|| self.any_of(&["AM ", "PM "]).map(|at| at == 1))
    }

    /// Like [`Self::east_asian_half`], unless the word only begins a message.
    pub(super) fn trailing_east_asian_half(&mut self) -> Option<bool> {
        let mut rest = Self(self.0.strip_prefix(b" ").unwrap_or(self.0));
        let half = rest.east_asian_half()?;
        // Korean has spaces, so there the next word must be a logger or a level.
        let is_korean = self.0.trim_ascii_start().starts_with("오".as_bytes());
        let is_word = rest.0.first().is_none_or(|next| next.is_ascii() && !next.is_ascii_alphanumeric());
        (is_word && (!is_korean || rest.0.get(1).is_none_or(|next| next.is_ascii() && !next.is_ascii_digit())))
            .then_some(())?;
        *self = rest;
        Some(half)
    }

    /// Consumes the name of a zone, which may be in brackets, and returns its offset in seconds.
    pub(super) fn east_asian_zone(&mut self) -> Option<i64> {
        let mut rest = Self(self.0.strip_prefix(b" ").unwrap_or(self.0));
        rest.0.get(1).filter(|byte| !byte.is_ascii())?;
        let bracket = rest.any_of(&["(", "[", "（"]);
        let (_, hours) = ZONE_NAMES.iter().find(|(names, _)| rest.any_of(names).is_some())?;
        if let Some(bracket) = bracket {
            rest.any_of(&[")", "]", "）"][bracket..=bracket])?;
        }
        // Otherwise the name begins a message.
        rest.0.first().is_none_or(|next| next.is_ascii() && !next.is_ascii_alphanumeric()).then_some(())?;
        *self = rest;
        Some(hours * 3_600)
    }

    /// Parses the rest of a time of day whose hour was just consumed. Returns the minute and the second.
    pub(super) fn east_asian_minutes(&mut self) -> Option<(i64, i64)> {
        self.any_of(&["时", "時", "点", "시"])?;
        Some((self.with_unit(2, &["分", "분"])?, self.with_unit(2, &["秒", "초"]).unwrap_or(0)))
    }
}
