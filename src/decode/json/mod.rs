//! JSON helpers shared by the decoders: zero-copy strings, skipping values, and capturing values as text.
//!
//! All of them limit nesting to `JSON_DEPTH_MAX`. The fixed structures that decoders expect are shallower than that.

mod document;
pub(crate) mod members;
mod sanitize;

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

pub(crate) use self::document::{JsonBuilder, JsonObjectMembers};
pub(crate) use self::sanitize::{quote_non_finite, sanitized};
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::record::SharedText;

/// A JSON string that is borrowed from the body if possible. The wrapper is needed because serde borrows a `Cow` only if it is a direct
/// field.
#[derive(Deserialize)]
pub(crate) struct BorrowedJsonString<'j>(#[serde(borrow)] pub(crate) Cow<'j, str>);

/// Deserializes a string, borrowing from the body if it has no escapes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BorrowedTextSeed<'a> {
    pub(crate) body: &'a Bytes,
    /// Describes the expected value, for the error that is reported if the JSON has another type.
    pub(crate) expected: &'static str,
}

impl<'de> DeserializeSeed<'de> for BorrowedTextSeed<'_> {
    type Value = SharedText;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<SharedText, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for BorrowedTextSeed<'_> {
    type Value = SharedText;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<SharedText, E> {
        Ok(text_in_body(self.body, text))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<SharedText, E> {
        Ok(text.into())
    }
}

/// Converts a string borrowed from `body` into a [`SharedText`] that shares its buffer.
pub(crate) fn text_in_body(body: &Bytes, text: &str) -> SharedText {
    // An empty string may not point into the body.
    if text.is_empty() { SharedText::default() } else { SharedText::within(body, text) }
}

fn too_deep<E: Error>() -> E {
    E::custom(format_args!("more than {JSON_DEPTH_MAX} levels of nesting"))
}

/// Skips a value of any type. `depth` is the current nesting depth.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SkipValue {
    pub(crate) depth: usize,
}

impl<'de> DeserializeSeed<'de> for SkipValue {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for SkipValue {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let inner = Self { depth: self.depth + 1 };
        if inner.depth > JSON_DEPTH_MAX {
            return Err(too_deep());
        }
        while items.next_element_seed(inner)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let inner = Self { depth: self.depth + 1 };
        if inner.depth > JSON_DEPTH_MAX {
            return Err(too_deep());
        }
        while fields.next_key_seed(Self { depth: 0 })?.is_some() {
            fields.next_value_seed(inner)?;
        }
        Ok(())
    }
}

/// A JSON value in text form.
#[derive(Clone, Debug)]
pub(crate) struct JsonText {
    pub(crate) text: SharedText,
    /// True for a JSON string, whose `text` is unquoted. Otherwise `text` is JSON source.
    pub(crate) is_string: bool,
}

/// Deserializes any value as text: a string is unquoted, null becomes `None`, and anything else keeps its source without whitespace.
/// Numbers keep every digit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JsonTextSeed<'a> {
    pub(crate) body: &'a Bytes,
    pub(crate) depth: usize,
}

impl<'de> DeserializeSeed<'de> for JsonTextSeed<'_> {
    type Value = Option<JsonText>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<JsonText>, D::Error> {
        self.of(<&RawValue>::deserialize(deserializer)?)
    }
}

impl JsonTextSeed<'_> {
    /// Converts an unparsed JSON value to text, or to `None` if it is null. `value` must be a slice of the request body.
    pub(crate) fn of<E: Error>(self, value: &RawValue) -> Result<Option<JsonText>, E> {
        let written = value.get();
        let text = match written.as_bytes()[0] {
            b'n' => return Ok(None),
            b'"' => unquoted(written).map_err(Error::custom)?,
            b'{' | b'[' => compact(written, self.depth)?,
            _ => Cow::Borrowed(written),
        };
        let text = match text {
            Cow::Borrowed(text) => text_in_body(self.body, text),
            Cow::Owned(text) => text.into(),
        };
        Ok(Some(JsonText { text, is_string: written.starts_with('"') }))
    }
}

/// Removes the quotes from a JSON string and unescapes it.
fn unquoted(string: &str) -> serde_json::Result<Cow<'_, str>> {
    if memchr::memchr(b'\\', string.as_bytes()).is_none() {
        return Ok(Cow::Borrowed(&string[1..string.len() - 1]));
    }
    serde_json::from_str(string).map(Cow::Owned)
}

/// Removes whitespace and unnecessary escapes from an array or object.
fn compact<E: Error>(written: &str, mut depth: usize) -> Result<Cow<'_, str>, E> {
    let bytes = written.as_bytes();
    // Fast path: most values are flat and have no whitespace.
    let is_flat = bytes[1..].iter().fold(true, |flat, byte| flat & !matches!(byte, 0..=b' ' | b'\\' | b'{' | b'['));
    if is_flat && depth < JSON_DEPTH_MAX {
        return Ok(Cow::Borrowed(written));
    }
    let (mut json, mut kept, mut at) = (String::new(), 0, 0);
    while at < bytes.len() {
        let end = match bytes[at] {
            b'"' => at + string_length(&bytes[at..]),
            _ => at + 1,
        };
        match bytes[at] {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b'"' if memchr::memchr(b'\\', &bytes[at..end]).is_some() => {
                let text = unquoted(&written[at..end]).map_err(E::custom)?;
                json.push_str(&written[kept..at]);
                json.push_str(&serde_json::Value::from(text).to_string());
                kept = end;
            }
            b' ' | b'\t' | b'\n' | b'\r' => {
                json.push_str(&written[kept..at]);
                kept = end;
            }
            _ => {}
        }
        if depth > JSON_DEPTH_MAX {
            return Err(too_deep());
        }
        at = end;
    }
    if kept == 0 {
        return Ok(Cow::Borrowed(written));
    }
    json.push_str(&written[kept..]);
    Ok(Cow::Owned(json))
}

/// Returns the length of the JSON string at the start of `bytes`, including its quotes.
fn string_length(bytes: &[u8]) -> usize {
    let mut at = 1;
    while let Some(next) = bytes.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        at += next + 1;
        if bytes[at - 1] == b'"' {
            return at;
        }
        at += 1;
    }
    bytes.len()
}
