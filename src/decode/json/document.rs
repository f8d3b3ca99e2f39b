//! The top-level members of a JSON object, or of a map in another encoding.

use bytes::Bytes;
use millpond_base::limits::{DOCUMENT_MEMBERS_MAX, DOCUMENT_MEMBERS_SPARE, LINE_BYTES_MAX};
use millpond_base::record::SharedText;

use super::{JsonText, members, sanitized};

/// An object's members in the order they were sent. Null members are omitted.
#[derive(Debug, Default)]
pub(crate) struct JsonObjectMembers(pub(crate) Vec<(SharedText, JsonText)>);

impl JsonText {
    pub(crate) fn string(text: SharedText) -> Self {
        Self { text, is_string: true }
    }

    /// Wraps a value whose string form is valid JSON.
    pub(crate) fn json(written: impl ToString) -> Self {
        Self { text: written.to_string().into(), is_string: false }
    }

    /// Wraps a float. Non-finite values become strings, because JSON cannot represent them.
    pub(crate) fn number(number: f64) -> Self {
        Self { text: format!("{number:?}").into(), is_string: !number.is_finite() }
    }

    pub(crate) fn is_object(&self) -> bool {
        !self.is_string && self.text.as_bytes().starts_with(b"{")
    }

    /// Parses the members, if the value is an object.
    pub(crate) fn members(&self) -> Option<JsonObjectMembers> {
        self.is_object().then(|| JsonObjectMembers::read(self.text.buffer())).flatten()
    }
}

/// Builds a JSON array or object.
pub(crate) struct JsonBuilder(Vec<u8>);

impl JsonBuilder {
    pub(crate) fn list() -> Self {
        Self(vec![b'['])
    }

    pub(crate) fn object() -> Self {
        Self(vec![b'{'])
    }

    /// Appends an array item, or an object member if `name` is given. Content beyond the line size limit is dropped, and the record is
    /// later marked as truncated.
    pub(crate) fn push(&mut self, name: Option<&SharedText>, value: Option<&JsonText>) {
        let json = &mut self.0;
        if json.len() > LINE_BYTES_MAX {
            return;
        }
        let quote = |json: &mut Vec<u8>, text: &SharedText| {
            let text = text.as_str();
            let text = &text[..text.ceil_char_boundary(LINE_BYTES_MAX)];
            serde_json::to_writer(json, text).expect("writing to a Vec cannot fail");
        };
        if json.len() > 1 {
            json.push(b',');
        }
        if let Some(name) = name {
            quote(json, name);
            json.push(b':');
        }
        match value {
            Some(JsonText { text, is_string: true }) => quote(json, text),
            Some(JsonText { text, .. }) => json.extend_from_slice(text.as_bytes()),
            None => json.extend_from_slice(b"null"),
        }
    }

    pub(crate) fn finish(mut self) -> JsonText {
        self.0.push(if self.0[0] == b'[' { b']' } else { b'}' });
        JsonText { text: SharedText::from_utf8(self.0.into()).expect("built from valid UTF-8"), is_string: false }
    }
}

impl JsonObjectMembers {
    /// Parses `bytes` as a single JSON object, repairing invalid UTF-8, lone surrogates and non-finite numbers if necessary.
    pub(crate) fn read(bytes: &Bytes) -> Option<Self> {
        Self::read_exactly(bytes).or_else(|| Self::read_exactly(&sanitized(bytes)?))
    }

    /// Parses `bytes` as a single JSON object, without repairing invalid JSON.
    pub(crate) fn read_exactly(bytes: &Bytes) -> Option<Self> {
        let (document, rest) = members::read(bytes, std::str::from_utf8(bytes).ok()?)?;
        rest.is_empty().then_some(document)
    }

    /// Adds a member. Members beyond the limit are dropped, and the record is later marked as truncated.
    #[inline]
    pub(crate) fn push(&mut self, name: SharedText, value: Option<JsonText>) {
        if let Some(value) = value
            && self.0.len() < DOCUMENT_MEMBERS_MAX + DOCUMENT_MEMBERS_SPARE
        {
            self.0.push((name, value));
        }
    }

    pub(crate) fn position(&self, wanted: &str) -> Option<usize> {
        self.0.iter().position(|(name, _)| name.as_bytes() == wanted.as_bytes())
    }

    /// Removes and returns a member.
    pub(crate) fn take(&mut self, wanted: &str) -> Option<JsonText> {
        Some(self.0.remove(self.position(wanted)?).1)
    }

    pub(crate) fn take_text(&mut self, wanted: &str) -> Option<SharedText> {
        self.take(wanted).map(|value| value.text)
    }

    /// Serializes the object as compact JSON.
    pub(crate) fn to_json(&self) -> SharedText {
        let mut whole = JsonBuilder::object();
        self.0.iter().for_each(|(name, value)| whole.push(Some(name), Some(value)));
        whole.finish().text
    }

    /// Returns a member's value as text.
    pub(crate) fn get(&self, wanted: &str) -> Option<&SharedText> {
        Some(&self.0[self.position(wanted)?].1.text)
    }
}
