//! A single-pass parser for the members of a JSON object. Log records consist mostly of strings without escapes, which are scanned here
//! eight bytes at a time. Values other than those and plain numbers are left to `serde_json`.

use bytes::Bytes;
use millpond_base::record::SharedText;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{JsonObjectMembers, JsonText, JsonTextSeed, text_in_body};

/// Very common member names. A static string is cheaper than a reference-counted slice of the body.
const COMMON_NAMES: [&str; 14] = [
    "@timestamp",
    "event",
    "fields",
    "host",
    "level",
    "message",
    "msg",
    "service",
    "service.name",
    "service_name",
    "short_message",
    "time",
    "timestamp",
    "version",
];

/// Strips leading JSON whitespace.
pub(crate) fn trimmed(json: &str) -> &str {
    &json[json.bytes().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count()..]
}

/// Returns the number of bytes before the first quote, backslash or control character.
fn plain_length(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // These closures test eight bytes at once by subtraction. A borrow between bytes can cause false positives, but only after the first
    // true match.
    let below = |word: u64, bound: u64| word.wrapping_sub(ONES * bound) & !word & ONES << 7;
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let (words, rest) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().map(|word| u64::from_le_bytes(*word)).enumerate() {
        let marks = equal(word, b'"') | equal(word, b'\\') | below(word, 0x20);
        if marks != 0 {
            return at * 8 + marks.trailing_zeros() as usize / 8;
        }
    }
    words.len() * 8 + rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | ..0x20)).count()
}

/// Parses the members of a JSON object from a request body. `rest` is the text not yet consumed.
struct JsonMemberParser<'b> {
    body: &'b Bytes,
    rest: &'b str,
}

impl<'b> JsonMemberParser<'b> {
    /// Consumes a punctuation character and the whitespace around it.
    #[inline]
    fn eat(&mut self, sign: char) -> Option<()> {
        self.rest = trimmed(trimmed(self.rest).strip_prefix(sign)?);
        Some(())
    }

    /// Consumes a string if it has no escapes.
    #[inline(always)]
    fn plain(&mut self) -> Option<&'b str> {
        let open = self.rest.strip_prefix('"')?;
        let (text, end) = open.split_at(plain_length(open.as_bytes()));
        self.rest = end.strip_prefix('"')?;
        Some(text)
    }

    /// Consumes a number without a sign or an exponent, if its member ends right after it.
    fn plain_number(&mut self) -> Option<&'b str> {
        let bytes = self.rest.as_bytes();
        let digits = |from: usize| {
            Some(bytes[from..].iter().take_while(|byte| byte.is_ascii_digit()).count()).filter(|digits| *digits > 0)
        };
        let whole = digits(0).filter(|digits| *digits == 1 || bytes[0] != b'0')?;
        let end = if bytes.get(whole)? == &b'.' { whole + 1 + digits(whole + 1)? } else { whole };
        let (number, rest) = self.rest.split_at(end);
        self.rest = Some(rest).filter(|rest| rest.starts_with([',', '}']))?;
        Some(number)
    }

    fn parsed<T: Deserialize<'b>>(&mut self) -> Option<T> {
        let mut values = serde_json::Deserializer::from_str(self.rest).into_iter();
        let value = values.next()?.ok()?;
        self.rest = &self.rest[values.byte_offset()..];
        Some(value)
    }

    /// Consumes a string with escapes. The common two-character escapes are handled here, because lines that are themselves JSON have many.
    fn escaped(&mut self) -> Option<SharedText> {
        let (mut text, mut rest) = (String::with_capacity(self.rest.len().min(256)), self.rest.strip_prefix('"')?);
        loop {
            let (plain, end) = rest.split_at(plain_length(rest.as_bytes()));
            text.push_str(plain);
            text.push(match end.as_bytes() {
                [b'"', ..] => {
                    self.rest = &end[1..];
                    return Some(text.as_str().into());
                }
                [b'\\', sign @ (b'"' | b'\\' | b'/'), ..] => char::from(*sign),
                [b'\\', b'n', ..] => '\n',
                [b'\\', b't', ..] => '\t',
                _ => return self.parsed::<String>().map(SharedText::from),
            });
            rest = &end[2..];
        }
    }

    fn member(&mut self, document: &mut JsonObjectMembers) -> Option<()> {
        let name = match self.plain() {
            Some(name) => match COMMON_NAMES.iter().find(|usual| **usual == name) {
                Some(usual) => SharedText::from_static(usual),
                None => text_in_body(self.body, name),
            },
            None => self.escaped()?,
        };
        self.eat(':')?;
        let value = match self.plain() {
            Some(text) => Some(JsonText::string(text_in_body(self.body, text))),
            None if self.rest.starts_with('"') => Some(JsonText::string(self.escaped()?)),
            None => match self.plain_number() {
                Some(number) => Some(JsonText { text: text_in_body(self.body, number), is_string: false }),
                None => JsonTextSeed { body: self.body, depth: 1 }
                    .of::<serde_json::Error>(self.parsed::<&RawValue>()?)
                    .ok()?,
            },
        };
        document.push(name, value);
        Some(())
    }
}

/// Parses the object at the start of `json`, which must be a slice of `body`. Also returns the remaining text, without leading whitespace.
pub(crate) fn read<'b>(body: &'b Bytes, json: &'b str) -> Option<(JsonObjectMembers, &'b str)> {
    // Growing the list takes longer than parsing several members.
    let members = Vec::with_capacity((json.len() / 20).clamp(8, 32));
    let (mut cursor, mut document) = (JsonMemberParser { body, rest: json }, JsonObjectMembers(members));
    cursor.eat('{')?;
    let mut more = !cursor.rest.starts_with('}');
    while more {
        cursor.member(&mut document)?;
        more = cursor.eat(',').is_some();
    }
    cursor.eat('}')?;
    Some((document, cursor.rest))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::Value;

    use super::*;

    fn object() -> impl Strategy<Value = String> {
        const STRING: &str = r#""([a-z #!\[\]ü😀\x7f]{0,20}|\\["\\/bfnrt]|\\u00[0-7]c|\\ud83d\\ude00){0,4}""#;
        let value = prop_oneof![STRING, "[01.]{1,4}(e1)?", r#"-?[1-9]\.5|true|\[ 1, "\\n" \]|\{"a": \{\}\}"#];
        let member = (STRING, "[ \n]?:[ \t]?", value).prop_map(|(name, colon, value)| name + &colon + &value);
        prop::collection::vec(member, 0..4).prop_map(|members| format!("{{{} }}", members.join(",")))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn valid_and_corrupted_objects_parse_like_serde_json(mut json in object(), at in 0..200_usize, stray in r#"["\\,:{}\x0c\x1f x]?"#) {
            json.insert_str(json.floor_char_boundary(at), &stray);
            let body = SharedText::from(json.as_str());
            let value = |JsonText { text, is_string }| if is_string { text.as_str().into() } else { serde_json::from_str(text.as_str()).unwrap() };
            let ours = read(body.buffer(), body.as_str()).filter(|(_, rest)| rest.is_empty());
            let ours = ours.map(|(document, _)| document.0.into_iter().map(|(name, any)| (name.as_str().to_owned(), value(any))).collect());
            prop_assert_eq!(ours, serde_json::from_str::<BTreeMap<String, Value>>(&json).ok());
        }
    }
}
