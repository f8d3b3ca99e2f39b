//! Parses request bodies that contain several JSON documents.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use millpond_base::time::TimestampDefaults;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error as _, SeqAccess, Visitor};

use super::{ProtocolError, RejectionReason};
use crate::json::{JsonObjectMembers, members, quote_non_finite};
use crate::normalize::time_of_value;

/// Parses `bytes` as a single object.
pub(super) fn read(bytes: &Bytes) -> Result<JsonObjectMembers, RejectionReason> {
    JsonObjectMembers::read(bytes).ok_or(RejectionReason::Malformed)
}

/// Removes the member `name` from the JSON object that wraps an event, and returns it as a timestamp in nanoseconds. If it is not a usable
/// timestamp, it is left in place.
pub(super) fn take_time(envelope: &mut JsonObjectMembers, name: &str, time_context: &TimestampDefaults) -> Option<i64> {
    let at = envelope.position(name)?;
    let time = time_of_value(envelope.0[at].1.text.as_str(), time_context);
    let nanos = time.in_order(time.likely_order())?;
    envelope.0.remove(at);
    Some(nanos)
}

impl From<serde_json::Error> for ProtocolError {
    fn from(error: serde_json::Error) -> Self {
        // serde includes the offending input in its message, however long it is.
        Self::Json { what: error.to_string().chars().take(256).collect() }
    }
}

/// Passes the items of a JSON array to `take` one at a time, without buffering the array. The first error from `take` is saved in `failed`.
pub(super) struct ForEachItem<'t, T> {
    pub(super) take: &'t mut dyn FnMut(T) -> Result<(), ProtocolError>,
    pub(super) failed: &'t mut Option<ProtocolError>,
}

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for &mut ForEachItem<'_, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for &mut ForEachItem<'_, T> {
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

/// Calls `take` for each item of a JSON array.
pub(super) fn each<'j, T: Deserialize<'j>>(
    list: &'j str,
    mut take: impl FnMut(T) -> Result<(), ProtocolError>,
) -> Result<(), ProtocolError> {
    let (mut json, mut failed) = (serde_json::Deserializer::from_str(list), None);
    let read =
        (&mut ForEachItem { take: &mut take, failed: &mut failed }).deserialize(&mut json).and_then(|()| json.end());
    read.map_err(|error| failed.unwrap_or_else(|| error.into()))
}

/// Calls `take` for each document in a body. The body is an array of documents or a sequence of them, optionally separated by whitespace.
pub(super) fn each_document(
    body: &Bytes,
    mut take: impl FnMut(Result<JsonObjectMembers, RejectionReason>) -> Result<(), ProtocolError>,
) -> Result<(), ProtocolError> {
    let body = super::validate::text(body, 0..body.len());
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
    // The fast parser failed on an item that is not an object or is invalid JSON. Reparse from the start with serde, so that errors have
    // the right line and column.
    let body = quote_non_finite(json).map_or_else(|| body.clone(), Into::into);
    let json = body.as_str().trim_start_matches('\u{feff}');
    let mut known = 0..taken;
    let mut one = |raw: &serde_json::value::RawValue| match known.next() {
        Some(_) => Ok(()),
        None => take(read(&body.buffer().slice_ref(raw.get().as_bytes()))),
    };
    if list.is_some() {
        return each(json, one);
    }
    serde_json::Deserializer::from_str(json).into_iter().try_for_each(|raw| one(raw?))
}
