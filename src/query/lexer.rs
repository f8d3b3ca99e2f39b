//! The LogQL lexer, which splits a query into tokens with positions.

use millpond_base::label::is_field_name_char;

use super::ast::{DurationLiteral, SizeLiteral};
use super::error::{ParseErrorKind, QueryError};
use super::time;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum LogQlToken {
    /// A name or keyword.
    Name(String),
    /// A string literal, unquoted and unescaped.
    Text(String),
    /// A finite number.
    Number(f64),
    /// A duration such as `5m` or `1h30m`, in nanoseconds. A sign is a separate token.
    Duration(i64),
    /// A size such as `20KB` or `1.5MiB`, in bytes.
    Bytes(u64),
    /// `--strict` or `--keep-empty`.
    Flag(&'static str),
    /// Punctuation.
    Symbol(&'static str),
    /// The end of the text.
    End,
    /// A lexical error. It is always the last token, so the parser reports any earlier error first.
    Error(ParseErrorKind),
}

impl LogQlToken {
    /// Describes the token for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Name(name) => format!("{name:?}"),
            Self::Text(_) => "a string".to_owned(),
            Self::Number(number) => format!("number {number}"),
            Self::Duration(nanoseconds) => format!("duration {}", DurationLiteral(*nanoseconds)),
            Self::Bytes(bytes) => format!("size {}", SizeLiteral(*bytes)),
            Self::Flag(text) | Self::Symbol(text) => format!("{text:?}"),
            Self::End => "end of the query".to_owned(),
            Self::Error(cause) => cause.to_string(),
        }
    }
}

/// A 1-based position in the query. Columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TextPosition {
    pub(super) line: u32,
    pub(super) column: u32,
}

impl TextPosition {
    /// Returns a parse error at this position.
    pub(super) fn error(self, cause: ParseErrorKind) -> QueryError {
        QueryError::Parse { line: self.line, column: self.column, cause }
    }
}

/// The operators and punctuation of LogQL. Each is listed before its prefixes, so that the longest match wins.
const SYMBOLS: [&str; 27] = [
    "|=", "|~", "|>", "!=", "!~", "!>", "=~", "==", ">=", "<=", "{", "}", "(", ")", "[", "]", ",", "=", "|", "+", "-",
    "*", "/", "%", "^", "<", ">",
];
const FLAGS: [&str; 2] = ["--strict", "--keep-empty"];
/// The size units that Loki documents for literals. They are case-sensitive.
const SIZES: [(&str, u64); 12] = [
    ("B", 1),
    ("kB", 1_000),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("PB", 1_000_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("PiB", 1 << 50),
];
/// The maximum number of digits after the decimal point that are used in a size literal such as `1.5MiB`. Further digits are ignored.
const FRACTION_DIGITS_MAX: usize = 18;

struct LogQlLexer<'a> {
    rest: &'a str,
    position: TextPosition,
}

/// Tokenizes a query. The last token is `End` or the first `Error`.
pub(super) fn tokens(text: &str) -> Vec<(LogQlToken, TextPosition)> {
    let mut lexer = LogQlLexer { rest: text, position: TextPosition { line: 1, column: 1 } };
    let mut found = Vec::new();
    loop {
        lexer.skip_whitespace();
        let position = lexer.position;
        let token = lexer.next().unwrap_or_else(LogQlToken::Error);
        let last = matches!(token, LogQlToken::End | LogQlToken::Error(_));
        found.push((token, position));
        if last {
            return found;
        }
    }
}

/// Returns a query without its comments, and with `?` for each string and number. Text that cannot be tokenized becomes `…`.
pub fn without_values(text: &str) -> String {
    let mut lexer = LogQlLexer { rest: text.trim_start(), position: TextPosition { line: 1, column: 1 } };
    let mut shown = String::new();
    loop {
        let before_gap = lexer.rest.len();
        lexer.skip_whitespace();
        let from = lexer.rest;
        let token = match lexer.next() {
            Ok(LogQlToken::End) => return shown,
            Ok(LogQlToken::Error(_)) | Err(_) => return shown + "…",
            Ok(LogQlToken::Text(_)) => "\"?\"",
            Ok(LogQlToken::Number(_)) => "?",
            Ok(
                LogQlToken::Name(_)
                | LogQlToken::Duration(_)
                | LogQlToken::Bytes(_)
                | LogQlToken::Flag(_)
                | LogQlToken::Symbol(_),
            ) => &from[..from.len() - lexer.rest.len()],
        };
        shown.extend([if from.len() < before_gap { " " } else { "" }, token]);
    }
}

fn is_name(c: char) -> bool {
    is_field_name_char(c) || c == ':'
}

impl LogQlLexer<'_> {
    fn take(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        if c == '\n' {
            self.position = TextPosition { line: self.position.line + 1, column: 1 };
        } else {
            self.position.column += 1;
        }
        Some(c)
    }

    fn take_while(&mut self, mut more: impl FnMut(char) -> bool) -> String {
        let mut taken = String::new();
        while let Some(c) = self.rest.chars().next()
            && more(c)
        {
            taken.push(c);
            self.take();
        }
        taken
    }

    /// Skips whitespace and `#` comments.
    fn skip_whitespace(&mut self) {
        loop {
            self.take_while(char::is_whitespace);
            if !self.rest.starts_with('#') {
                return;
            }
            self.take_while(|c| c != '\n');
        }
    }

    fn next(&mut self) -> Result<LogQlToken, ParseErrorKind> {
        let Some(c) = self.rest.chars().next() else { return Ok(LogQlToken::End) };
        match c {
            '"' => self.quoted(),
            '`' => self.raw(),
            c if c.is_ascii_digit() => self.number(),
            c if is_name(c) && (c.is_ascii() || self.has_letter()) => Ok(LogQlToken::Name(self.take_while(is_name))),
            '.' if self.rest[1..].starts_with(|c: char| c.is_ascii_digit()) => self.number(),
            c => {
                if let Some(flag) = self.one_of(&FLAGS)
                    && !self.rest[flag.len()..].starts_with(is_name)
                {
                    return Ok(LogQlToken::Flag(self.consume(flag)));
                }
                let symbol = self.one_of(&SYMBOLS).ok_or(ParseErrorKind::Character(c))?;
                Ok(LogQlToken::Symbol(self.consume(symbol)))
            }
        }
    }

    /// Returns true if the next name has a letter, unlike a stray `（` or `≥`.
    fn has_letter(&self) -> bool {
        self.rest.chars().take_while(|c| is_name(*c)).any(char::is_alphabetic)
    }

    fn one_of(&self, known: &[&'static str]) -> Option<&'static str> {
        known.iter().find(|word| self.rest.starts_with(**word)).copied()
    }

    fn consume(&mut self, word: &'static str) -> &'static str {
        for _ in word.chars() {
            self.take();
        }
        word
    }

    fn number(&mut self) -> Result<LogQlToken, ParseErrorKind> {
        let mut before = ' ';
        let mut mantissa = true;
        let word = self.take_while(|c| {
            let sign = (c == '+' || c == '-') && mantissa && matches!(before, 'e' | 'E');
            mantissa &= c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E');
            before = c;
            sign || c.is_alphanumeric() || c == '.'
        });
        if let Ok(number) = word.parse::<f64>() {
            return if number.is_finite() { Ok(LogQlToken::Number(number)) } else { Err(ParseErrorKind::Number(word)) };
        }
        if let Some(digits) = word.strip_prefix("0x") {
            let number = u64::from_str_radix(digits, 16).map_err(|_| ParseErrorKind::Number(word.clone()))?;
            return Ok(LogQlToken::Number(number as f64));
        }
        if word.ends_with(|c: char| c.is_ascii_digit() || c == '.') {
            return Err(ParseErrorKind::Number(word));
        }
        let unit = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        if let Some((_, scale)) = SIZES.iter().find(|(name, _)| *name == unit) {
            let size = size(&word[..word.len() - unit.len()], *scale);
            return size.map(LogQlToken::Bytes).ok_or(ParseErrorKind::Size(word));
        }
        if unit.ends_with('B') {
            return Err(ParseErrorKind::Size(word));
        }
        time::duration(&word).map(LogQlToken::Duration).ok_or(ParseErrorKind::Duration(word))
    }

    fn raw(&mut self) -> Result<LogQlToken, ParseErrorKind> {
        self.take();
        let text = self.take_while(|c| c != '`');
        self.take().ok_or(ParseErrorKind::OpenString)?;
        Ok(LogQlToken::Text(text))
    }

    fn quoted(&mut self) -> Result<LogQlToken, ParseErrorKind> {
        self.take();
        let mut bytes = Vec::new();
        loop {
            match self.take().ok_or(ParseErrorKind::OpenString)? {
                '"' => break,
                '\n' => return Err(ParseErrorKind::OpenString),
                '\\' if self.rest.is_empty() => return Err(ParseErrorKind::OpenString),
                '\\' => escape(&mut std::iter::from_fn(|| self.take()), &mut bytes).ok_or(ParseErrorKind::Escape)?,
                c => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        // Lines and labels are UTF-8, so a string that is not valid UTF-8 could never match.
        String::from_utf8(bytes).map(LogQlToken::Text).map_err(|_| ParseErrorKind::Escape)
    }
}

/// Decodes a Go escape sequence after its backslash.
pub(super) fn escape(rest: &mut impl Iterator<Item = char>, bytes: &mut Vec<u8>) -> Option<()> {
    let c = rest.next()?;
    let mut digits = |radix: u32, count: usize, first: u32| {
        (0..count).try_fold(first, |code, _| Some(code.checked_mul(radix)? + rest.next()?.to_digit(radix)?))
    };
    match c {
        'a' => bytes.push(7),
        'b' => bytes.push(8),
        'f' => bytes.push(12),
        'n' => bytes.push(b'\n'),
        'r' => bytes.push(b'\r'),
        't' => bytes.push(b'\t'),
        'v' => bytes.push(11),
        '\\' | '"' | '\'' => bytes.push(c as u8),
        'x' => bytes.push(u8::try_from(digits(16, 2, 0)?).ok()?),
        'u' | 'U' => {
            let c = char::from_u32(digits(16, if c == 'u' { 4 } else { 8 }, 0)?)?;
            bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
        '0'..='7' => bytes.push(u8::try_from(digits(8, 2, c.to_digit(8)?)?).ok()?),
        _ => return None,
    }
    Some(())
}

/// Multiplies a decimal number by `scale`, rounding down to whole bytes.
fn size(number: &str, scale: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
    let parsed = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u128>().ok() };
    let tenths = 10_u128.pow(u32::try_from(fraction.len()).expect("at most FRACTION_DIGITS_MAX"));
    let part = parsed(fraction)? * u128::from(scale) / tenths;
    let bytes = parsed(whole)?.checked_mul(u128::from(scale))?.checked_add(part)?;
    u64::try_from(bytes).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lex(text: &str) -> Vec<LogQlToken> {
        tokens(text).into_iter().map(|(token, _)| token).collect()
    }

    #[test]
    fn values_and_comments_can_be_removed_from_a_query() {
        let query = "rate({user=\"a\\\"b\"} |= `c` # d\n | card = 4111 [5m])";
        assert_eq!(without_values(query), r#"rate({user="?"} |= "?" | card = ? [5m])"#);
        assert_eq!(without_values(r#"{a="b"} |= "unclosed"#), r#"{a="?"} |=…"#);
    }

    #[test]
    fn distinguishes_numbers_durations_and_sizes() {
        let second = 1_000_000_000;
        for (text, token) in [
            ("5", LogQlToken::Number(5.0)),
            ("5.", LogQlToken::Number(5.0)),
            (".5e-3", LogQlToken::Number(0.0005)),
            ("0x1F", LogQlToken::Number(31.0)),
            ("5m", LogQlToken::Duration(300 * second)),
            ("1h30m", LogQlToken::Duration(5_400 * second)),
            ("0s", LogQlToken::Duration(0)),
            ("1.5ms", LogQlToken::Duration(1_500_000)),
            ("20B", LogQlToken::Bytes(20)),
            ("1.5KiB", LogQlToken::Bytes(1_536)),
            ("20.2MB", LogQlToken::Bytes(20_200_000)),
            ("18446744073709551615B", LogQlToken::Bytes(u64::MAX)),
            ("5e", LogQlToken::Error(ParseErrorKind::Duration("5e".into()))),
            ("5EB", LogQlToken::Error(ParseErrorKind::Size("5EB".into()))),
            ("99999PB", LogQlToken::Error(ParseErrorKind::Size("99999PB".into()))),
            ("1.2.3KB", LogQlToken::Error(ParseErrorKind::Size("1.2.3KB".into()))),
            ("1e999", LogQlToken::Error(ParseErrorKind::Number("1e999".into()))),
            ("1.2.3", LogQlToken::Error(ParseErrorKind::Number("1.2.3".into()))),
            ("0xfffffffffffffffff", LogQlToken::Error(ParseErrorKind::Number("0xfffffffffffffffff".into()))),
        ] {
            assert_eq!(lex(text)[0], token, "{text}");
        }
    }

    #[test]
    fn strings_support_go_escapes() {
        let text = |text: &str| LogQlToken::Text(text.to_owned());
        assert_eq!(lex(r#""a\"b\\\n\t\x41é\U0001F600\101""#)[0], text("a\"b\\\n\tA\u{e9}\u{1f600}A"));
        assert_eq!(lex("`a\\n\"\nb`")[0], text("a\\n\"\nb"));
        for open in ["\"a", "\"a\nb\"", "`a", "\"a\\"] {
            assert_eq!(lex(open), [LogQlToken::Error(ParseErrorKind::OpenString)], "{open}");
        }
        for wrong in [r#""\w""#, r#""\xZZ""#, r#""\ud800""#, r#""\xff""#, r#""\777""#] {
            assert_eq!(lex(wrong), [LogQlToken::Error(ParseErrorKind::Escape)], "{wrong}");
        }
    }

    #[test]
    fn positions_count_lines_and_characters() {
        let position = |line, column| TextPosition { line, column };
        let found: Vec<TextPosition> = tokens("ä\u{301}").into_iter().map(|(_, position)| position).collect();
        assert_eq!(found, [position(1, 1), position(1, 3)]);
        let found: Vec<TextPosition> = tokens("`é` a # x\r\n\n  b").into_iter().map(|(_, position)| position).collect();
        assert_eq!(found, [position(1, 1), position(1, 5), position(3, 3), position(3, 4)]);
    }

    proptest! {
        #[test]
        fn every_token_list_has_exactly_one_terminator(text in "\\PC{0,60}|[0-9a-zµ.+eBKi-]{0,20}") {
            let found = tokens(&text);
            let ends = |token: &LogQlToken| matches!(token, LogQlToken::End | LogQlToken::Error(_));
            prop_assert_eq!(found.iter().filter(|(token, _)| ends(token)).count(), 1);
            prop_assert!(ends(&found[found.len() - 1].0));
        }

        #[test]
        fn durations_and_sizes_round_trip(nanoseconds in 0..i64::MAX, bytes in any::<u64>(), scale in 0_usize..12) {
            prop_assert_eq!(&lex(&DurationLiteral(nanoseconds).to_string())[0], &LogQlToken::Duration(nanoseconds));
            let bytes = bytes % 1_000 * SIZES[scale].1 + u64::from(scale == 3);
            prop_assert_eq!(&lex(&SizeLiteral(bytes).to_string())[0], &LogQlToken::Bytes(bytes));
        }
    }
}
