//! Repairs the invalid JSON that some loggers write.

use bytes::Bytes;

use super::string_length;
use crate::encoding;

/// Replaces invalid bytes and lone surrogates such as `\ud83d` by U+FFFD, and quotes numbers that are not finite. Returns `None` if
/// there is nothing to change.
pub(crate) fn sanitized(body: &[u8]) -> Option<Bytes> {
    let text = encoding::text(Bytes::copy_from_slice(body));
    let text = text.as_str();
    let mut sanitized = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = memchr::memchr(b'\\', rest.as_bytes()) {
        let escape = &rest[at..];
        let length = match unit(escape) {
            Some(0xd800..0xdc00) if unit(&escape[6..]).is_some_and(|low| (0xdc00..0xe000).contains(&low)) => 12,
            Some(0xd800..0xe000) => {
                sanitized.push_str(&rest[..at]);
                sanitized.push_str("\\ufffd");
                rest = &escape[6..];
                continue;
            }
            Some(_) => 6,
            None => 1 + escape[1..].chars().next().map_or(0, char::len_utf8),
        };
        sanitized.push_str(&rest[..at + length]);
        rest = &escape[length..];
    }
    sanitized.push_str(rest);
    let sanitized = quote_non_finite(&sanitized).unwrap_or(sanitized);
    (sanitized.as_bytes() != body).then(|| sanitized.into())
}

/// Parses a leading escape such as `\ud83d` into its UTF-16 code unit.
fn unit(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    u16::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'))
}

/// Puts quotes around `NaN`, `Infinity` and `-Infinity`, which Python and Jackson write as numbers. Returns `None` if there are none.
pub(crate) fn quote_non_finite(json: &str) -> Option<String> {
    let (bytes, mut quoted, mut copied, mut at) = (json.as_bytes(), String::new(), 0, 0);
    while let Some(skipped) = memchr::memchr3(b'"', b'N', b'I', &bytes[at..]) {
        at += skipped;
        let Some(word) = ["NaN", "Infinity"].iter().find(|word| bytes[at..].starts_with(word.as_bytes())) else {
            at = bytes.len().min(at + if bytes[at] == b'"' { string_length(&bytes[at..]) } else { 1 });
            continue;
        };
        let start = at - usize::from(bytes[..at].ends_with(b"-"));
        at += word.len();
        quoted.extend([&json[copied..start], "\"", &json[start..at], "\""]);
        copied = at;
    }
    (copied > 0).then(|| quoted + &json[copied..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_finite_numbers_are_quoted_and_strings_are_unchanged() {
        let quoted = quote_non_finite(r#"{"a":NaN,"b":[Infinity, -Infinity],"NaN":"\" NaN"}"#);
        assert_eq!(quoted.unwrap(), r#"{"a":"NaN","b":["Infinity", "-Infinity"],"NaN":"\" NaN"}"#);
        assert_eq!(quote_non_finite(r#"{"a":"NaN\"#), None);
    }
}
