//! A record that is a JSON object or a map like it. `crate::reader` says which member is its text and which its time.
//!
//! Members of inner objects become fields with dotted names. A document without a text, or with more than a record has room for in its
//! fields, is stored whole as the text. So no member is lost, unless that text would be too long as well: see `repair.rs`.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error as _, SeqAccess, Visitor};

use super::gather::{Found, Pairs};
use super::{ProtocolError, RefusalReason, members};
use crate::limits::{
    DOCUMENT_MEMBERS_MAX, DOCUMENT_MEMBERS_SPARE, LABEL_NAME_BYTES_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX,
    METADATA_FIELDS_MAX,
};
use crate::reader::json::Any;
use crate::reader::{is_time_name, mended, text_and_time};
use crate::record::Text;
use crate::time::Moment;

/// Fields of a document, and their bytes. Its protocol adds a few more.
const FIELDS_MAX: usize = METADATA_FIELDS_MAX - 8;
const BYTES_MAX: usize = METADATA_BYTES_MAX - (4 << 10);

/// A smaller number under `time` is how long something took, and no day before 1974.
const EARLIEST: i64 = 100_000_000 * 1_000_000_000;

/// Members in the order they were sent; null is absent.
#[derive(Debug, Default)]
pub(super) struct Document(pub(super) Vec<(Text, Any)>);

impl Any {
    pub(super) fn string(text: Text) -> Self {
        Self { text, is_string: true }
    }

    /// A value that is written as JSON.
    pub(super) fn json(written: impl ToString) -> Self {
        Self { text: written.to_string().into(), is_string: false }
    }

    /// JSON has no word for a number that is not finite.
    pub(super) fn number(number: f64) -> Self {
        Self { text: format!("{number:?}").into(), is_string: !number.is_finite() }
    }

    /// Its members, where it is an object.
    pub(super) fn members(&self) -> Option<Document> {
        let is_object = !self.is_string && self.text.as_bytes().starts_with(b"{");
        is_object.then(|| Document::read(self.text.buffer()).ok()).flatten()
    }
}

/// A JSON list or object that is being written.
pub(super) struct Nested(Vec<u8>);

impl Nested {
    pub(super) fn list() -> Self {
        Self(vec![b'['])
    }

    pub(super) fn object() -> Self {
        Self(vec![b'{'])
    }

    /// Adds an item, or with a name a member. One that no record could hold is cut, and its record is marked as truncated.
    pub(super) fn push(&mut self, name: Option<&Text>, value: Option<&Any>) {
        let json = &mut self.0;
        if json.len() > LINE_BYTES_MAX {
            return;
        }
        let quote = |json: &mut Vec<u8>, text: &Text| {
            let text = text.as_str();
            let text = &text[..text.ceil_char_boundary(LINE_BYTES_MAX)];
            serde_json::to_writer(json, text).expect("memory takes every write");
        };
        if json.len() > 1 {
            json.push(b',');
        }
        if let Some(name) = name {
            quote(json, name);
            json.push(b':');
        }
        match value {
            Some(Any { text, is_string: true }) => quote(json, text),
            Some(Any { text, .. }) => json.extend_from_slice(text.as_bytes()),
            None => json.extend_from_slice(b"null"),
        }
    }

    pub(super) fn finish(mut self) -> Any {
        self.0.push(if self.0[0] == b'[' { b']' } else { b'}' });
        Any { text: Text::from_utf8(self.0.into()).expect("made of texts"), is_string: false }
    }
}

/// Adds a field, or the members of an object as long as they fit beside `later` other fields.
fn flatten(fields: &mut Pairs, name: Text, value: Any, later: usize) {
    let fits = |inner: &Document| {
        let named = inner.0.iter().all(|(member, _)| name.len() + member.len() < LABEL_NAME_BYTES_MAX);
        named && !inner.0.is_empty() && fields.len() + inner.0.len() + later <= FIELDS_MAX
    };
    let inner = (value.text.len() <= BYTES_MAX).then(|| value.members()).flatten();
    let Some(inner) = inner.filter(fits) else { return fields.push((name, value.text)) };
    for (left, (member, value)) in (0..inner.0.len()).rev().zip(inner.0) {
        flatten(fields, [name.as_str(), ".", member.as_str()].concat().into(), value, later + left);
    }
}

impl Document {
    /// Reads an object that takes all of these bytes. What is no Unicode in it is replaced.
    pub(super) fn read(bytes: &Bytes) -> Result<Self, RefusalReason> {
        let parse = |bytes: &Bytes| {
            let (document, rest) = members::read(bytes, std::str::from_utf8(bytes).ok()?)?;
            rest.is_empty().then_some(document)
        };
        parse(bytes).or_else(|| parse(&mended(bytes)?)).ok_or(RefusalReason::Malformed)
    }

    /// Adds a member. Those past the bound are left out, and a record with that many is marked as truncated.
    #[inline]
    pub(super) fn push(&mut self, name: Text, value: Option<Any>) {
        if let Some(value) = value
            && self.0.len() < DOCUMENT_MEMBERS_MAX + DOCUMENT_MEMBERS_SPARE
        {
            self.0.push((name, value));
        }
    }

    fn position(&self, wanted: &str) -> Option<usize> {
        self.0.iter().position(|(name, _)| name.as_bytes() == wanted.as_bytes())
    }

    /// Takes a member away.
    pub(super) fn take(&mut self, wanted: &str) -> Option<Any> {
        Some(self.0.remove(self.position(wanted)?).1)
    }

    pub(super) fn take_text(&mut self, wanted: &str) -> Option<Text> {
        self.take(wanted).map(|value| value.text)
    }

    /// The value of a member, as text.
    pub(super) fn get(&self, wanted: &str) -> Option<&Text> {
        Some(&self.0[self.position(wanted)?].1.text)
    }

    /// Takes a time away. One that is not understood stays.
    pub(super) fn take_time(&mut self, wanted: &str, moment: &Moment) -> Option<i64> {
        let at = self.position(wanted)?;
        let written = self.0[at].1.text.as_str();
        // Java writes 1.7E9.
        let time = moment.read(written).or_else(|| moment.read(&written.parse::<f64>().ok()?.to_string()))?;
        self.0.remove(at);
        Some(time)
    }

    /// Adds all members to the fields of a record.
    pub(super) fn flatten_into(self, fields: &mut Pairs) {
        // The level comes on top.
        fields.reserve_exact(self.0.len() + 1);
        for (later, (name, value)) in (0..self.0.len()).rev().zip(self.0) {
            flatten(fields, name, value, later);
        }
    }

    /// As a record. `time` is what its protocol says beside it; a time within it then stays a field.
    pub(super) fn found(mut self, time: Option<i64>, moment: &Moment) -> Found {
        let (text, own) = text_and_time(&mut self.0, moment);
        let own = own.filter(|(own, _)| time.is_none() && *own >= EARLIEST);
        let time = time.or(own.map(|(time, _)| time));
        let has_invalid_time = time.is_none() && self.0.iter().any(|(name, _)| is_time_name(name));
        Found { time, has_invalid_time, ..self.with_text_at(text, own.map(|(_, at)| at)) }
    }

    /// As a record whose text is the member of this name.
    pub(super) fn with_text(self, name: &str) -> Found {
        let at = self.position(name);
        self.with_text_at(at, None)
    }

    fn with_text_at(mut self, text: Option<usize>, time: Option<usize>) -> Found {
        let mut found = Found::default();
        let others = || self.0.iter().enumerate().filter(|(at, _)| Some(*at) != text).map(|(_, member)| member);
        let fits = self.0.len() <= FIELDS_MAX
            && others().all(|(name, _)| (1..=LABEL_NAME_BYTES_MAX).contains(&name.len()))
            && others().map(|(name, value)| name.len() + value.text.len()).sum::<usize>() <= BYTES_MAX;
        if text.is_none() || !fits {
            let mut whole = Nested::object();
            self.0.iter().for_each(|(name, value)| whole.push(Some(name), Some(value)));
            found.text = whole.finish().text;
            let is_complete = self.0.len() <= DOCUMENT_MEMBERS_MAX;
            if is_complete && (text.is_none() || found.text.len() <= LINE_BYTES_MAX) {
                self.flatten_into(&mut found.in_text);
                return found;
            }
        }
        let mut taken = [text, time];
        taken.sort_unstable();
        for at in taken.into_iter().rev().flatten() {
            let (_, value) = self.0.remove(at);
            if Some(at) == text {
                found.text = value.text;
            }
        }
        self.flatten_into(&mut found.fields);
        found
    }
}

impl From<serde_json::Error> for ProtocolError {
    fn from(error: serde_json::Error) -> Self {
        // serde quotes what it found, however long.
        Self::Json { what: error.to_string().chars().take(256).collect() }
    }
}

/// Hands the items of a JSON list on one by one, so that a long list takes no memory. The first error of `take` is kept in `failed`.
pub(super) struct Each<'t, T> {
    pub(super) take: &'t mut dyn FnMut(T) -> Result<(), ProtocolError>,
    pub(super) failed: &'t mut Option<ProtocolError>,
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for &mut Each<'_, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for &mut Each<'_, T> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element_seed(PhantomData)? {
            (self.take)(item).map_err(|error| A::Error::custom(self.failed.insert(error)))?;
        }
        Ok(())
    }
}

/// Takes each item of the list that a text is.
pub(super) fn each<'j, T: Deserialize<'j>>(
    list: &'j str,
    mut take: impl FnMut(T) -> Result<(), ProtocolError>,
) -> Result<(), ProtocolError> {
    let (mut json, mut failed) = (serde_json::Deserializer::from_str(list), None);
    let read = (&mut Each { take: &mut take, failed: &mut failed }).deserialize(&mut json).and_then(|()| json.end());
    read.map_err(|error| failed.unwrap_or_else(|| error.into()))
}

/// Takes each document of a body: a list of them, or one after the other with or without white space between.
pub(super) fn each_document(
    body: &Bytes,
    mut take: impl FnMut(Result<Document, RefusalReason>) -> Result<(), ProtocolError>,
) -> Result<(), ProtocolError> {
    let body = super::judge::text(body, 0..body.len());
    let json = body.as_str().trim_start_matches('\u{feff}');
    let list = members::trimmed(json).strip_prefix('[');
    let (between, end) = if list.is_some() { (",", "]") } else { ("", "") };
    let (mut next, mut taken) = (list.or(Some(json)), 0_usize);
    while let Some((document, rest)) = next.and_then(|json| members::read(body.buffer(), json)) {
        take(Ok(document))?;
        if rest.strip_prefix(end).is_some_and(|after| members::trimmed(after).is_empty()) {
            return Ok(());
        }
        (next, taken) = (rest.strip_prefix(between), taken + 1);
    }
    // Something is no object, or must be mended. serde reads from the start, so that its error names line and column of the body.
    let mut known = 0..taken;
    let mut one = |raw: &serde_json::value::RawValue| match known.next() {
        Some(_) => Ok(()),
        None => take(Document::read(&body.buffer().slice_ref(raw.get().as_bytes()))),
    };
    if list.is_some() {
        return each(json, one);
    }
    serde_json::Deserializer::from_str(json).into_iter().try_for_each(|raw| one(raw?))
}
