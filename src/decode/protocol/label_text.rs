//! Parses label strings such as `{name="value", other="value"}`. Values use LogQL's string literals, which are Go's, including backticks.
//!
//! This module only parses. Limits and duplicates are checked elsewhere.

use std::borrow::Cow;

/// A syntax error in a label string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("labels at column {}: expected {expected}", .at + 1)]
pub struct LabelTextError {
    /// The zero-based byte offset of the syntax error in the label string.
    pub at: usize,
    /// A description of the expected token.
    pub expected: &'static str,
}

/// Parses a label string into its pairs, in order. A trailing comma is allowed, as in Loki.
pub fn parse_labels(text: &str) -> Result<Vec<(&str, Cow<'_, str>)>, LabelTextError> {
    let mut cursor = LabelParser { text, at: 0 };
    let mut pairs = Vec::with_capacity(8);
    cursor.expect(b'{', "{")?;
    while cursor.peek() != Some(b'}') {
        let name = cursor.name()?;
        cursor.expect(b'=', "=")?;
        let value = cursor.literal()?;
        pairs.push((name, value));
        match cursor.peek() {
            Some(b',') => cursor.at += 1,
            Some(b'}') => {}
            _ => return Err(cursor.error(", or }")),
        }
    }
    cursor.at += 1;
    match cursor.peek() {
        None => Ok(pairs),
        Some(_) => Err(cursor.error("nothing after }")),
    }
}

struct LabelParser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> LabelParser<'a> {
    fn error(&self, expected: &'static str) -> LabelTextError {
        LabelTextError { at: self.at, expected }
    }

    /// Skips whitespace and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        let bytes = self.text.as_bytes();
        while bytes.get(self.at).is_some_and(u8::is_ascii_whitespace) {
            self.at += 1;
        }
        bytes.get(self.at).copied()
    }

    fn expect(&mut self, byte: u8, expected: &'static str) -> Result<(), LabelTextError> {
        if self.peek() != Some(byte) {
            return Err(self.error(expected));
        }
        self.at += 1;
        Ok(())
    }

    fn name(&mut self) -> Result<&'a str, LabelTextError> {
        self.peek();
        let rest = &self.text.as_bytes()[self.at..];
        let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        if length == 0 || rest[0].is_ascii_digit() {
            return Err(self.error("a label name"));
        }
        let name = &self.text[self.at..self.at + length];
        self.at += length;
        Ok(name)
    }

    fn literal(&mut self) -> Result<Cow<'a, str>, LabelTextError> {
        let quote = match self.peek() {
            Some(quote @ (b'"' | b'`')) => quote,
            _ => return Err(self.error("a value in quotes")),
        };
        self.at += 1;
        let rest: &'a str = &self.text[self.at..];
        let end = match quote {
            b'`' => memchr::memchr(b'`', rest.as_bytes()),
            _ => memchr::memchr3(b'"', b'\\', b'\n', rest.as_bytes()),
        };
        let Some(end) = end else {
            self.at = self.text.len();
            return Err(self.error("the closing quote"));
        };
        if rest.as_bytes()[end] == quote {
            self.at += end + 1;
            return Ok(Cow::Borrowed(&rest[..end]));
        }
        let mut value = String::with_capacity(rest.len().min(end + 64));
        value.push_str(&rest[..end]);
        self.at += end;
        self.escaped(&mut value)?;
        Ok(Cow::Owned(value))
    }

    /// Parses the rest of a double-quoted value, from its first escape through the closing quote.
    fn escaped(&mut self, value: &mut String) -> Result<(), LabelTextError> {
        loop {
            let rest = &self.text[self.at..];
            let Some(length) = memchr::memchr3(b'"', b'\\', b'\n', rest.as_bytes()) else {
                self.at = self.text.len();
                return Err(self.error("the closing quote"));
            };
            value.push_str(&rest[..length]);
            self.at += length;
            match rest.as_bytes()[length] {
                b'"' => {
                    self.at += 1;
                    return Ok(());
                }
                b'\\' => value.push(self.escape()?),
                _ => return Err(self.error("the closing quote before the end of the line")),
            }
        }
    }

    fn escape(&mut self) -> Result<char, LabelTextError> {
        let rest = &self.text.as_bytes()[self.at + 1..];
        let (character, length) = match rest.first() {
            Some(b'a') => ('\x07', 1),
            Some(b'b') => ('\x08', 1),
            Some(b'f') => ('\x0c', 1),
            Some(b'n') => ('\n', 1),
            Some(b'r') => ('\r', 1),
            Some(b't') => ('\t', 1),
            Some(b'v') => ('\x0b', 1),
            Some(b'\\') => ('\\', 1),
            Some(b'"') => ('"', 1),
            Some(b'x') => (self.digits(&rest[1..], 2, 16, 0x7f)?, 3),
            Some(b'u') => (self.digits(&rest[1..], 4, 16, 0x10_ffff)?, 5),
            Some(b'U') => (self.digits(&rest[1..], 8, 16, 0x10_ffff)?, 9),
            Some(b'0'..=b'7') => (self.digits(rest, 3, 8, 0x7f)?, 3),
            _ => return Err(self.error("an escape such as \\n or \\u00e9")),
        };
        self.at += 1 + length;
        Ok(character)
    }

    /// Parses a numeric escape of `count` digits. For byte escapes, `max` is 0x7f, because higher bytes would not be valid UTF-8.
    fn digits(&self, digits: &[u8], count: usize, radix: u32, max: u32) -> Result<char, LabelTextError> {
        let error = self.error("an escape for a valid character");
        let mut number = 0_u32;
        for digit in digits.get(..count).ok_or(error)? {
            let digit = char::from(*digit).to_digit(radix).ok_or(error)?;
            number = number.checked_mul(radix).and_then(|number| number.checked_add(digit)).ok_or(error)?;
        }
        if number > max {
            return Err(error);
        }
        char::from_u32(number).ok_or(error)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use millpond_base::label::Labels;

    fn pairs(text: &str) -> Result<Vec<(String, String)>, LabelTextError> {
        Ok(parse_labels(text)?.into_iter().map(|(name, value)| (name.to_string(), value.into_owned())).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn labels_round_trip(
            pairs in proptest::collection::btree_map("[a-zA-Z_][a-zA-Z0-9_]{0,8}", "(?s).{1,12}", 0..6),
        ) {
            let labels = Labels::new(pairs);
            let text = labels.to_string();
            let read = parse_labels(&text).unwrap();
            prop_assert_eq!(Labels::new(read), labels);
        }

        #[test]
        fn arbitrary_text_never_panics(text in "(?s).{0,64}") {
            let _ = parse_labels(&text);
            let _ = parse_labels(&format!("{{a=\"{text}"));
        }
    }

    #[test]
    fn string_literals_follow_logql_syntax() {
        let read = pairs(r#" { a = "x" , b=`raw \n "q"`, c="t\t\"\\\x41\101\u00e9\U0001F600", } "#).unwrap();
        let want = [("a", "x"), ("b", r#"raw \n "q""#), ("c", "t\t\"\\AA\u{e9}\u{1f600}")];
        assert_eq!(read, want.map(|(name, value)| (name.to_string(), value.to_string())));
        assert_eq!(pairs("{}").unwrap(), []);
    }

    #[test]
    fn errors_report_their_position() {
        for (text, at) in [
            ("", 0),
            ("a", 0),
            ("{", 1),
            ("{a", 2),
            ("{a=", 3),
            ("{a=x}", 3),
            ("{a=\"x", 5),
            ("{a=\"x\"", 6),
            ("{a=\"x\" b", 7),
            ("{a=\"x\"} y", 8),
            ("{9=\"x\"}", 1),
            ("{a=\"\\q\"}", 4),
            ("{a=\"\\xff\"}", 4),
            ("{a=\"\\ud800\"}", 4),
            ("{a=\"x\ny\"}", 5),
        ] {
            assert_eq!(parse_labels(text).unwrap_err().at, at, "{text:?}");
        }
    }
}
