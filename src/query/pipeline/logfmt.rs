//! The `| logfmt` parser. Extracts whitespace-separated `key=value` and `key="quoted value"` pairs as labels.
//!
//! A key without `=` has an empty value. Unquoted values cannot contain `=` or `"`, and quoted values use JSON escapes. Malformed input is
//! skipped up to the next whitespace, or stops parsing with `--strict`.

use std::borrow::Cow;

use memchr::memchr2;
use millpond_base::label::field_name;

use super::fields::is_key_of;
use super::json::unescaped;
use super::{LabelSink, LineParseError, LineParser, PipelineErrorKind};
use crate::ast::LabelExtraction;

/// The `| logfmt` stage.
pub(super) struct LogfmtParser {
    strict: bool,
    keep_empty: bool,
    /// Whether an unquoted value may contain `=`, as URLs and Base64 do.
    allows_equals: bool,
    /// The (label, key) pairs to extract. Empty means all keys.
    keys: Vec<(String, String)>,
}

impl LogfmtParser {
    /// The parser of `| extract()`.
    pub(super) const LENIENT: Self = Self { strict: false, keep_empty: false, allows_equals: true, keys: Vec::new() };

    /// Returns a parser that reports every pair, including those without a value.
    pub(super) fn for_all_pairs(strict: bool, allows_equals: bool) -> Self {
        Self { strict, keep_empty: true, allows_equals, keys: Vec::new() }
    }

    pub(super) fn new(strict: bool, keep_empty: bool, fields: &[LabelExtraction]) -> Self {
        let keys = fields.iter().map(|field| (field.label.clone(), field.expression.clone())).collect();
        Self { strict, keep_empty, allows_equals: false, keys }
    }

    /// Returns true if no line can cause an error, and each pair gives at most one label.
    pub(super) fn is_plain(&self) -> bool {
        !self.strict && self.keys.is_empty()
    }

    /// Returns the keys that the stage names.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|(_, key)| key.as_str())
    }
}

impl LineParser for LogfmtParser {
    fn parse<'l>(&'l self, line: &'l str, found: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        let mut scanner = LogfmtScanner { line, at: 0, allows_equals: self.allows_equals };
        while let Some(pair) = scanner.next() {
            let (key, value) = match pair {
                Ok(pair) => pair,
                Err(broken) if self.strict => return Err(broken),
                Err(_) => continue,
            };
            if self.keys.is_empty() {
                if self.keep_empty || !value.is_empty() {
                    found(field_name(key), value)?;
                }
                continue;
            }
            for (label, _) in self.keys.iter().filter(|(_, wanted)| wanted == key || is_key_of(key, wanted)) {
                found(Cow::Borrowed(label), value.clone())?;
            }
        }
        Ok(())
    }
}

/// Returns true if a value that was sliced from the line has no quotes, and has punctuation or precedes a plain word. A line such as
/// `user=ann, reason=timed out` is not logfmt. This depends only on the constant text of a template.
pub(super) fn is_doubtful(line: &str, value: &str) -> bool {
    let start = value.as_ptr().addr().wrapping_sub(line.as_ptr().addr());
    let Some(after) = line.get(start..).and_then(|rest| rest.strip_prefix(value)) else { return false };
    let is_punctuation = |byte| matches!(byte, b',' | b';' | b'=' | b'\'' | b'[' | b'<' | b')' | b']' | b'}' | b'>');
    let next =
        after.bytes().position(|byte| byte > b' ').map(|at| LogfmtScanner { line: after, at, allows_equals: true });
    !after.starts_with('"')
        && (value.ends_with(['.', ':', '!', '?'])
            || value.bytes().any(is_punctuation)
            || next.is_some_and(|next| after.as_bytes().get(next.at + next.word_len()) != Some(&b'=')))
}

struct LogfmtScanner<'l> {
    line: &'l str,
    at: usize,
    allows_equals: bool,
}

impl<'l> LogfmtScanner<'l> {
    /// Returns the number of bytes before the next whitespace, `=` or `"`.
    fn word_len(&self) -> usize {
        const ONES: u64 = u64::from_le_bytes([1; 8]);
        // Sets the high bit of the first byte that is below `limit`, and of no earlier one.
        let below = |bytes: u64, limit: u8| bytes.wrapping_sub(ONES * u64::from(limit)) & !bytes & (ONES << 7);
        let equal = |bytes: u64, byte: u8| below(bytes ^ (ONES * u64::from(byte)), 1);
        let (chunks, rest) = self.line.as_bytes()[self.at..].as_chunks::<8>();
        for (at, bytes) in chunks.iter().copied().map(u64::from_le_bytes).enumerate() {
            let ends = below(bytes, b' ' + 1) | equal(bytes, b'=') | equal(bytes, b'"');
            if ends != 0 {
                return 8 * at + ends.trailing_zeros() as usize / 8;
            }
        }
        8 * chunks.len() + rest.iter().position(|byte| matches!(byte, 0..=b' ' | b'=' | b'"')).unwrap_or(rest.len())
    }

    fn peek(&self) -> Option<u8> {
        self.line.as_bytes().get(self.at).copied()
    }

    fn error<T>(&self, what: &str) -> Result<T, LineParseError> {
        Err(LineParseError { failure: PipelineErrorKind::Logfmt, details: format!("{what} at byte {}", self.at) })
    }

    fn unexpected<T>(&self) -> Result<T, LineParseError> {
        let found = self.line[self.at..].chars().next();
        self.error(&found.map_or("unexpected end of line".to_owned(), |found| format!("unexpected {found:?}")))
    }

    /// Returns the next pair, or `None` at the end of the line. After an error, the malformed text has been skipped.
    fn next(&mut self) -> Option<Result<(&'l str, Cow<'l, str>), LineParseError>> {
        let rest = &self.line.as_bytes()[self.at..];
        self.at += rest.iter().position(|byte| *byte > b' ')?;
        let start = self.at;
        let pair = self.pair();
        if pair.is_err() {
            self.at = start + self.line.as_bytes()[start..].iter().take_while(|byte| **byte > b' ').count();
        }
        Some(pair)
    }

    fn pair(&mut self) -> Result<(&'l str, Cow<'l, str>), LineParseError> {
        let start = self.at;
        self.at += self.word_len();
        let key = &self.line[start..self.at];
        match self.peek() {
            Some(b'"') => return self.unexpected(),
            Some(b'=') if key.is_empty() => return self.unexpected(),
            Some(b'=') => self.at += 1,
            Some(_) | None => return Ok((key, Cow::Borrowed(""))),
        }
        let value = if self.peek() == Some(b'"') { self.quoted()? } else { self.plain() };
        if self.peek().is_some_and(|next| next > b' ') { self.unexpected() } else { Ok((key, value)) }
    }

    fn plain(&mut self) -> Cow<'l, str> {
        let start = self.at;
        self.at += self.word_len();
        while self.allows_equals && self.peek() == Some(b'=') {
            self.at += 1;
            self.at += self.word_len();
        }
        Cow::Borrowed(&self.line[start..self.at])
    }

    fn quoted(&mut self) -> Result<Cow<'l, str>, LineParseError> {
        let rest = &self.line[self.at..];
        let Some(end) = closing_quote(rest) else { return self.error("unterminated quoted value") };
        let Some(value) = unescaped(&rest[..=end]) else { return self.error("invalid escape in quoted value") };
        self.at += end + 1;
        Ok(value)
    }
}

/// Returns the index of the quote that closes the string at the start of `text`.
pub(crate) fn closing_quote(text: &str) -> Option<usize> {
    let (quote, mut at) = (*text.as_bytes().first()?, 1);
    loop {
        at += memchr2(quote, b'\\', text.as_bytes().get(at..)?)?;
        if text.as_bytes()[at] == quote {
            return Some(at);
        }
        at += 2;
    }
}
