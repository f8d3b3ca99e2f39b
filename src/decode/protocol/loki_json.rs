//! A streaming decoder for Loki pushes in JSON. It builds no value tree, and does not copy lines without escapes.
//!
//! ```text
//!   {"streams": [{"stream": {"name": "value", ..}, "values": [["<ns>", "line"], ["<ns>", "line", {"name": "value"}], ..]}]}
//!   {"streams": [{"labels": "{name=\"value\"}", "entries": [{"ts": "<RFC 3339>", "line": "line"}, ..]}]}
//! ```
//!
//! The second form is the legacy API. Unknown fields are skipped, but a body that has no records because of misnamed fields is rejected.
//! Nanoseconds must be a string, because many languages lose precision with such large numbers. Other values are converted to text where
//! text is expected, and invalid Unicode becomes U+FFFD. Go clients write `null` for an empty list, so `null` in place of a list, stream or
//! entry is skipped.

use std::fmt;

use bytes::Bytes;
use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::record::{Record, SharedText};
use millpond_base::time::parse_rfc3339;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::validate::{self, MetadataBuilder, RecordValidator, SentTimestamp};
use super::{BodyPosition, DecodedRequest, ProtocolError, RejectionReason, TimestampBounds};
use crate::json::sanitized;
use crate::json::{BorrowedJsonString, BorrowedTextSeed, JsonTextSeed, SkipValue};

pub(super) fn decode(
    body: &Bytes,
    acceptance: &TimestampBounds,
    lenient: bool,
) -> Result<DecodedRequest, ProtocolError> {
    match read(body, RecordValidator::new(acceptance, lenient)) {
        Err(error @ ProtocolError::Json { .. }) => match sanitized(body) {
            Some(sanitized) => read(&sanitized, RecordValidator::new(acceptance, lenient)),
            None => Err(error),
        },
        read => read,
    }
}

fn read(body: &Bytes, validator: RecordValidator<'_>) -> Result<DecodedRequest, ProtocolError> {
    let mut decoder = PushDecoder { validator, body, stopped: None };
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let read = PushVisitor(&mut decoder).deserialize(&mut deserializer).and_then(|()| deserializer.end());
    match (decoder.stopped, read) {
        (Some(stopped), _) => Err(stopped),
        (None, Err(error)) => Err(ProtocolError::Json { what: error.to_string() }),
        (None, Ok(())) => Ok(decoder.validator.finish()),
    }
}

struct PushDecoder<'a> {
    validator: RecordValidator<'a>,
    body: &'a Bytes,
    /// The error that stopped decoding, if it was not a JSON error.
    stopped: Option<ProtocolError>,
}

impl PushDecoder<'_> {
    /// Saves a [`ProtocolError`] and converts it to a serde error, which cannot carry it.
    fn stop<T, E: Error>(&mut self, result: Result<T, ProtocolError>) -> Result<T, E> {
        result.map_err(|error| {
            let message = E::custom(&error);
            self.stopped = Some(error);
            message
        })
    }

    /// Returns a serde `DeserializeSeed` that reads any JSON value as text, at this nesting depth.
    fn text(&self, depth: usize) -> JsonTextSeed<'_> {
        JsonTextSeed { body: self.body, depth }
    }
}

/// Implements `DeserializeSeed` for a visitor by calling the given `Deserializer` method.
macro_rules! seed {
    ($visitor:ty, $value:ty, $method:ident) => {
        impl<'de> DeserializeSeed<'de> for $visitor {
            type Value = $value;

            fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<$value, D::Error> {
                deserializer.$method(self)
            }
        }
    };
}

/// Wraps a serde `DeserializeSeed` to yield `None` for JSON `null`.
struct NullableSeed<S>(S);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for NullableSeed<S> {
    type Value = Option<S::Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de, S: DeserializeSeed<'de>> Visitor<'de> for NullableSeed<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value or null")
    }

    fn visit_none<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(deserializer).map(Some)
    }
}

/// A serde visitor for the top-level object of a Loki JSON push.
struct PushVisitor<'r, 'a>(&'r mut PushDecoder<'a>);

seed!(PushVisitor<'_, '_>, (), deserialize_map);

impl<'de> Visitor<'de> for PushVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with \"streams\"")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut has_streams = false;
        while let Some(name) = fields.next_key::<BorrowedJsonString<'_>>()? {
            if name.0 == "streams" {
                has_streams = true;
                fields.next_value_seed(NullableSeed(StreamsVisitor(self.0)))?;
            } else {
                fields.next_value_seed(SkipValue { depth: 1 })?;
            }
        }
        if has_streams { Ok(()) } else { Err(Error::missing_field("streams")) }
    }
}

struct StreamsVisitor<'r, 'a>(&'r mut PushDecoder<'a>);

seed!(StreamsVisitor<'_, '_>, (), deserialize_seq);

impl<'de> Visitor<'de> for StreamsVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of streams")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut streams: A) -> Result<(), A::Error> {
        while let Some(stream) = streams.next_element_seed(NullableSeed(StreamVisitor(&mut *self.0)))? {
            if stream.is_none() {
                // A null stream still gets a number, so that errors refer to later streams by their position in the body.
                let numbered = self.0.validator.stream();
                self.0.stop::<_, A::Error>(numbered)?;
            }
        }
        Ok(())
    }
}

struct StreamVisitor<'r, 'a>(&'r mut PushDecoder<'a>);

seed!(StreamVisitor<'_, '_>, (), deserialize_map);

impl<'de> Visitor<'de> for StreamVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a stream: an object with \"stream\" and \"values\"")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let decoder = self.0;
        let numbered = decoder.validator.stream();
        let stream = decoder.stop(numbered)?;
        let (mut labels, mut has_values) =
            (validate::labels::<&str, &str>(&[]).map_err(|reason| (reason, None)), false);
        let mut records = PendingRecords { stream, read: 0, accepted: Vec::new() };
        while let Some(name) = fields.next_key::<BorrowedJsonString<'_>>()? {
            match &*name.0 {
                "stream" => {
                    let pairs = fields.next_value_seed(FieldsVisitor { body: decoder.body, depth: 3 })?;
                    labels = validate::labels(&pairs).map_err(|reason| (reason, None));
                }
                "labels" => {
                    if let Some(BorrowedJsonString(text)) = fields.next_value()? {
                        labels = validate::labels_of_text(&text);
                    }
                }
                name @ ("values" | "entries") => {
                    has_values = true;
                    let tuples = name == "values";
                    fields.next_value_seed(NullableSeed(EntriesVisitor { decoder, records: &mut records, tuples }))?;
                }
                _ => fields.next_value_seed(SkipValue { depth: 3 })?,
            }
        }
        if !has_values {
            return Err(Error::missing_field("values"));
        }
        decoder.validator.finish_stream(stream, labels, records.accepted);
        Ok(())
    }
}

/// The records decoded so far from the current stream of a Loki push.
struct PendingRecords {
    stream: usize,
    read: usize,
    accepted: Vec<Record>,
}

/// A serde visitor for a Loki stream's `values` or `entries` array.
struct EntriesVisitor<'r, 'a, 's> {
    decoder: &'r mut PushDecoder<'a>,
    records: &'s mut PendingRecords,
    tuples: bool,
}

seed!(EntriesVisitor<'_, '_, '_>, (), deserialize_seq);

impl<'de> Visitor<'de> for EntriesVisitor<'_, '_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Self { decoder, records, tuples } = self;
        loop {
            let found = if tuples {
                entries.next_element_seed(NullableSeed(LokiEntryTupleVisitor(&mut *decoder)))?
            } else {
                entries.next_element_seed(NullableSeed(EntryVisitor(&mut *decoder)))?
            };
            let Some(entry) = found else { return Ok(()) };
            records.read += 1;
            let Some((stamp, line, metadata)) = entry else { continue };
            let at = BodyPosition::Entry { stream: records.stream, entry: records.read };
            let validated = decoder.validator.record(at, stamp, line, metadata);
            records.accepted.extend(decoder.stop(validated)?);
        }
    }
}

type ParsedEntry = (SentTimestamp, SharedText, MetadataBuilder);

/// A serde visitor for a Loki entry `["<ns>", "line"]`, with an optional metadata object as the third item.
struct LokiEntryTupleVisitor<'r, 'a>(&'r mut PushDecoder<'a>);

seed!(LokiEntryTupleVisitor<'_, '_>, ParsedEntry, deserialize_seq);

impl<'de> Visitor<'de> for LokiEntryTupleVisitor<'_, '_> {
    type Value = ParsedEntry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an entry: [\"<nanoseconds>\", \"line\"] or [\"<nanoseconds>\", \"line\", {metadata}]")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<ParsedEntry, A::Error> {
        let nanos = items.next_element_seed(NanosTimestampVisitor)?.ok_or_else(|| Error::invalid_length(0, &self))?;
        let line = items.next_element_seed(self.0.text(5))?;
        let line =
            line.ok_or_else(|| Error::invalid_length(1, &self))?.map_or_else(SharedText::default, |line| line.text);
        let metadata = items.next_element_seed(FieldsVisitor { body: self.0.body, depth: 5 })?.unwrap_or_default();
        if items.next_element_seed(SkipValue { depth: 6 })?.is_some() {
            return Err(Error::invalid_length(4, &self));
        }
        Ok((nanos, line, metadata_of(metadata)))
    }
}

/// Visits a string of integer nanoseconds. Any other scalar rejects only its own record.
struct NanosTimestampVisitor;

seed!(NanosTimestampVisitor, SentTimestamp, deserialize_any);

impl Visitor<'_> for NanosTimestampVisitor {
    type Value = SentTimestamp;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the timestamp, nanoseconds in a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<SentTimestamp, E> {
        Ok(text.parse().map_or(SentTimestamp::Bad(RejectionReason::InvalidTimestamp), SentTimestamp::Nanos))
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<SentTimestamp, E> {
        Ok(SentTimestamp::Bad(RejectionReason::InvalidTimestamp))
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<SentTimestamp, E> {
        Ok(SentTimestamp::Bad(RejectionReason::InvalidTimestamp))
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<SentTimestamp, E> {
        Ok(SentTimestamp::Bad(RejectionReason::InvalidTimestamp))
    }

    fn visit_unit<E: Error>(self) -> Result<SentTimestamp, E> {
        Ok(SentTimestamp::Bad(RejectionReason::MissingTimestamp))
    }
}

fn metadata_of(fields: Vec<(SharedText, SharedText)>) -> MetadataBuilder {
    let mut metadata = MetadataBuilder::default();
    fields.into_iter().for_each(|(name, value)| metadata.push(name, value));
    metadata
}

/// Visits an object of labels or metadata, preserving order. Null values are omitted.
struct FieldsVisitor<'a> {
    body: &'a Bytes,
    depth: usize,
}

seed!(FieldsVisitor<'_>, Vec<(SharedText, SharedText)>, deserialize_any);

impl<'de> Visitor<'de> for FieldsVisitor<'_> {
    type Value = Vec<(SharedText, SharedText)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of names and values")
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut found = Vec::new();
        let (name_in, any) = (
            BorrowedTextSeed { body: self.body, expected: "a name" },
            JsonTextSeed { body: self.body, depth: self.depth },
        );
        while let Some(name) = fields.next_key_seed(name_in)? {
            // Keep only one field more than the limit, which is enough for validation to reject the set.
            if let Some(value) = fields.next_value_seed(any)?.filter(|_| found.len() <= METADATA_FIELDS_MAX) {
                found.push((name, value.text));
            }
        }
        Ok(found)
    }
}

/// Visits `{"ts": "<RFC 3339>", "line": "line"}`.
struct EntryVisitor<'r, 'a>(&'r mut PushDecoder<'a>);

seed!(EntryVisitor<'_, '_>, ParsedEntry, deserialize_map);

impl<'de> Visitor<'de> for EntryVisitor<'_, '_> {
    type Value = ParsedEntry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an entry: {\"ts\": \"<RFC 3339>\", \"line\": \"line\"}")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<ParsedEntry, A::Error> {
        let mut stamp = SentTimestamp::Bad(RejectionReason::MissingTimestamp);
        let mut line = SharedText::default();
        let mut metadata = MetadataBuilder::default();
        while let Some(name) = fields.next_key::<BorrowedJsonString<'_>>()? {
            match &*name.0 {
                "ts" | "timestamp" => {
                    if let Some(BorrowedJsonString(text)) = fields.next_value()? {
                        stamp = parse_rfc3339(&text)
                            .map_or(SentTimestamp::Bad(RejectionReason::InvalidTimestamp), SentTimestamp::At);
                    }
                }
                "line" => {
                    line = fields.next_value_seed(self.0.text(5))?.map_or_else(SharedText::default, |line| line.text)
                }
                "structuredMetadata" => {
                    metadata = metadata_of(fields.next_value_seed(FieldsVisitor { body: self.0.body, depth: 5 })?);
                }
                _ => fields.next_value_seed(SkipValue { depth: 5 })?,
            }
        }
        Ok((stamp, line, metadata))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(body: &'static str) -> DecodedRequest {
        decode(&body.into(), &TimestampBounds { now: 0, latest: 0, oldest: None }, false).unwrap()
    }

    #[test]
    fn null_in_place_of_a_list_a_stream_or_an_entry_is_skipped() {
        for (body, accepted) in [
            (r#"{"streams":null}"#, 0),
            (r#"{"streams":[null,{"stream":null,"values":[["1","x",null]]},null]}"#, 1),
            (r#"{"streams":[{"stream":{"a":"idle"},"values":null},{"stream":{"a":"b"},"values":[["1","x"]]}]}"#, 1),
            (r#"{"streams":[{"stream":{"a":"b"},"values":[null,["1","x"],null,["2","y"],null]}]}"#, 2),
            (r#"{"streams":[{"labels":"{a=\"b\"}","entries":null}]}"#, 0),
            (
                r#"{"streams":[{"labels":null,"entries":[null,{"ts":"1970-01-01T00:00:01Z","structuredMetadata":null}]}]}"#,
                1,
            ),
        ] {
            let request = decoded(body);
            assert_eq!((request.accepted, request.refusals.total()), (accepted, 0), "{body}");
        }
    }

    #[test]
    fn null_timestamp_rejects_its_record_and_reports_its_position() {
        let request = decoded(r#"{"streams":[null,{"labels":"{a=\"b\"}","entries":[null,{"ts":null,"line":"x"}]}]}"#);
        let refusal = &request.refusals.listed[0];
        assert_eq!(refusal.at, BodyPosition::Entry { stream: 2, entry: 2 });
        assert_eq!(refusal.reason, RejectionReason::MissingTimestamp);
    }
}
