//! Decodes an `ExportLogsServiceRequest` in JSON. IDs are hex strings, numbers may be quoted, and unknown fields are skipped.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use millpond_base::limits::{DOCUMENT_MEMBERS_MAX, JSON_DEPTH_MAX, REQUEST_EXPANDED_BYTES_MAX};
use millpond_base::record::SharedText;
use millpond_base::time::TimestampDefaults;
use serde::Deserialize;
use serde::de::{DeserializeSeed as _, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::OtlpLogRecord;
use crate::json::sanitized;
use crate::json::{BorrowedJsonString, JsonBuilder, JsonObjectMembers};
use crate::json::{JsonText, text_in_body};
use crate::normalize::RawRecord;
use crate::protocol::ProtocolError;
use crate::protocol::collector::RecordCollector;
use crate::protocol::document::{ForEachItem, each};

type OtlpJsonResult<T> = Result<T, ProtocolError>;
type RecordSink<'s> = &'s mut dyn FnMut(RawRecord) -> OtlpJsonResult<()>;
/// A value whose parsing is deferred, so that arrays can be processed one item at a time.
type UnparsedJson<'j> = Option<&'j RawValue>;

/// A JSON array that fails to deserialize if it exceeds a length limit. Used only for items whose own nested arrays are left unparsed.
struct BoundedVec<T>(Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for BoundedVec<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut items = Vec::new();
        let mut take = |item| {
            items.push(item);
            let error = ProtocolError::TooLarge { what: "items in a list", bound: DOCUMENT_MEMBERS_MAX };
            if items.len() > DOCUMENT_MEMBERS_MAX { Err(error) } else { Ok(()) }
        };
        (&mut ForEachItem { take: &mut take, failed: &mut None }).deserialize(deserializer)?;
        Ok(Self(items))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ResourceLogs<'j> {
    #[serde(borrow)]
    resource: UnparsedJson<'j>,
    #[serde(alias = "scope_logs", alias = "instrumentationLibraryLogs")]
    scope_logs: Option<BoundedVec<ScopeLogs<'j>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ScopeLogs<'j> {
    #[serde(borrow)]
    scope: UnparsedJson<'j>,
    #[serde(alias = "log_records")]
    log_records: UnparsedJson<'j>,
}

/// An OpenTelemetry resource or instrumentation scope, which share one JSON structure.
#[derive(Deserialize)]
struct ResourceOrScope<'j> {
    #[serde(borrow)]
    name: Option<BorrowedJsonString<'j>>,
    version: Option<BorrowedJsonString<'j>>,
    attributes: Option<BoundedVec<OtlpKeyValue<'j>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogRecord<'j> {
    #[serde(borrow, alias = "time_unix_nano")]
    time_unix_nano: UnparsedJson<'j>,
    #[serde(alias = "observed_time_unix_nano")]
    observed_time_unix_nano: UnparsedJson<'j>,
    #[serde(alias = "severity_number")]
    severity_number: UnparsedJson<'j>,
    #[serde(alias = "severity_text")]
    severity_text: Option<BorrowedJsonString<'j>>,
    body: Option<AnyValue<'j>>,
    attributes: Option<BoundedVec<OtlpKeyValue<'j>>>,
    flags: UnparsedJson<'j>,
    #[serde(alias = "trace_id")]
    trace_id: Option<BorrowedJsonString<'j>>,
    #[serde(alias = "span_id")]
    span_id: Option<BorrowedJsonString<'j>>,
    #[serde(alias = "event_name")]
    event_name: Option<BorrowedJsonString<'j>>,
}

#[derive(Deserialize)]
struct OtlpKeyValue<'j> {
    #[serde(borrow)]
    key: Option<BorrowedJsonString<'j>>,
    value: Option<AnyValue<'j>>,
}

#[derive(Deserialize)]
struct AnyValue<'j> {
    #[serde(borrow, rename = "stringValue", alias = "string_value", alias = "bytesValue", alias = "bytes_value")]
    text: Option<BorrowedJsonString<'j>>,
    #[serde(rename = "boolValue", alias = "bool_value")]
    truth: Option<bool>,
    #[serde(rename = "intValue", alias = "int_value", alias = "doubleValue", alias = "double_value")]
    number: UnparsedJson<'j>,
    #[serde(rename = "arrayValue", alias = "array_value")]
    list: Option<OtlpValueList<'j>>,
    #[serde(rename = "kvlistValue", alias = "kvlist_value")]
    object: Option<OtlpValueList<'j>>,
}

#[derive(Deserialize)]
struct OtlpValueList<'j> {
    #[serde(borrow)]
    values: UnparsedJson<'j>,
}

fn list(later: UnparsedJson<'_>) -> &str {
    later.map_or("[]", RawValue::get)
}

fn unquoted(value: &RawValue) -> &str {
    value.get().trim_matches('"')
}

fn parse_integer(value: UnparsedJson<'_>, name: &str) -> OtlpJsonResult<u64> {
    let wrong = |_| ProtocolError::Json { what: format!("`{name}` is not an integer") };
    value.map_or(Ok(0), |value| unquoted(value).parse().map_err(wrong))
}

/// Decodes OpenTelemetry JSON. It holds the request body, which strings are borrowed from.
struct OtlpJsonDecoder<'j>(&'j Bytes);

impl<'j> OtlpJsonDecoder<'j> {
    fn text(&self, text: Option<BorrowedJsonString<'_>>) -> Option<SharedText> {
        text.map(|BorrowedJsonString(text)| match text {
            Cow::Borrowed(text) => text_in_body(self.0, text),
            Cow::Owned(text) => text.into(),
        })
    }

    fn any(&self, value: Option<AnyValue<'_>>, depth: usize) -> OtlpJsonResult<Option<JsonText>> {
        let Some(value) = value else { return Ok(None) };
        if depth > JSON_DEPTH_MAX {
            return Err(ProtocolError::Json { what: "values are nested too deeply".to_owned() });
        }
        if let Some(OtlpValueList { values }) = value.list {
            let mut items = JsonBuilder::list();
            each(list(values), |item| self.any(item, depth + 1).map(|item| items.push(None, item.as_ref())))?;
            return Ok(Some(items.finish()));
        }
        if let Some(OtlpValueList { values }) = value.object {
            let mut object = JsonBuilder::object();
            each(list(values), |OtlpKeyValue { key, value }| {
                object.push(Some(&self.text(key).unwrap_or_default()), self.any(value, depth + 1)?.as_ref());
                Ok(())
            })?;
            return Ok(Some(object.finish()));
        }
        let number = value.number.map(unquoted).map(|digits| JsonText {
            text: text_in_body(self.0, digits),
            is_string: digits.parse::<serde_json::Number>().is_err(),
        });
        Ok(self.text(value.text).map(JsonText::string).or(number).or_else(|| value.truth.map(JsonText::json)))
    }

    fn attributes(&self, pairs: Option<BoundedVec<OtlpKeyValue<'_>>>) -> OtlpJsonResult<JsonObjectMembers> {
        let mut document = JsonObjectMembers::default();
        for OtlpKeyValue { key, value } in pairs.into_iter().flat_map(|pairs| pairs.0) {
            document.push(self.text(key).unwrap_or_default(), self.any(value, 1)?);
        }
        Ok(document)
    }

    fn log(&self, record: LogRecord<'_>) -> OtlpJsonResult<OtlpLogRecord> {
        // OTLP requires `severityNumber` to be an integer, but generic protobuf JSON encoders write the enum name, such as
        // `SEVERITY_NUMBER_INFO`.
        let named = record.severity_number.and_then(|value| unquoted(value).strip_prefix("SEVERITY_NUMBER_"));
        let id = |id: Option<BorrowedJsonString<'_>>| id.map(|BorrowedJsonString(id)| id.to_ascii_lowercase().into());
        Ok(OtlpLogRecord {
            time: parse_integer(record.time_unix_nano, "timeUnixNano")?,
            observed: parse_integer(record.observed_time_unix_nano, "observedTimeUnixNano")?,
            severity_number: parse_integer(record.severity_number.filter(|_| named.is_none()), "severityNumber")?,
            severity_text: self.text(record.severity_text).or_else(|| named.map(SharedText::from)),
            body: self.any(record.body, 1)?,
            attributes: self.attributes(record.attributes)?,
            flags: parse_integer(record.flags, "flags")?,
            trace: id(record.trace_id),
            span: id(record.span_id),
            event: self.text(record.event_name),
        })
    }

    fn resource(
        &self,
        logs: ResourceLogs<'j>,
        time_context: &TimestampDefaults,
        add: RecordSink<'_>,
    ) -> OtlpJsonResult<()> {
        let described =
            |later: UnparsedJson<'j>| serde_json::from_str::<ResourceOrScope<'j>>(later.map_or("{}", RawValue::get));
        let resource = super::resource(self.attributes(described(logs.resource)?.attributes)?);
        for ScopeLogs { scope, log_records } in logs.scope_logs.into_iter().flat_map(|scopes| scopes.0) {
            let ResourceOrScope { name, version, attributes } = described(scope)?;
            let scope = super::scope(self.text(name), self.text(version), self.attributes(attributes)?);
            each(list(log_records), |record| add(self.log(record)?.raw_record(&resource, &scope, time_context)))?;
        }
        Ok(())
    }
}

struct OtlpRequestVisitor<'t, 'j>(ForEachItem<'t, ResourceLogs<'j>>);

impl<'j> Visitor<'j> for OtlpRequestVisitor<'_, 'j> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with `resourceLogs`")
    }

    fn visit_map<A: MapAccess<'j>>(mut self, mut members: A) -> Result<(), A::Error> {
        let (mut has_logs, mut has_others) = (false, false);
        while let Some(BorrowedJsonString(name)) = members.next_key()? {
            if name == "resourceLogs" || name == "resource_logs" {
                has_logs = true;
                members.next_value_seed(&mut self.0)?;
            } else {
                has_others = true;
                members.next_value::<IgnoredAny>()?;
            }
        }
        // An empty request is valid. One with only unknown fields is rejected, because it would otherwise be reported as stored.
        if has_others && !has_logs { Err(A::Error::missing_field("resourceLogs")) } else { Ok(()) }
    }
}

pub(in crate::protocol) fn decode(body: &Bytes, collector: &mut RecordCollector<'_>) -> OtlpJsonResult<()> {
    read(body, &collector.time_context().clone(), &mut |record| collector.add(Ok(record)).map(drop))
}

/// Returns the records in a line that the Collector's file exporter wrote, or `None` for any other line.
pub fn records_of_line(line: &Bytes, time_context: &TimestampDefaults) -> Option<Vec<RawRecord>> {
    line.starts_with(br#"{"resourceLogs":"#).then_some(())?;
    let (mut records, mut bytes) = (Vec::new(), 0);
    let mut add = |record: RawRecord| {
        bytes += record.bytes() + size_of_val(&record) + size_of_val(&*record.fields);
        records.push(record);
        let error = ProtocolError::TooLarge { what: "bytes of records", bound: REQUEST_EXPANDED_BYTES_MAX };
        if bytes > REQUEST_EXPANDED_BYTES_MAX { Err(error) } else { Ok(()) }
    };
    read(line, time_context, &mut add).ok()?;
    (!records.is_empty()).then_some(records)
}

fn read(body: &Bytes, time_context: &TimestampDefaults, add: RecordSink<'_>) -> OtlpJsonResult<()> {
    let may_have_surrogates = [b"\\ud", b"\\uD"].iter().any(|half| memchr::memmem::find(body, *half).is_some());
    let body = may_have_surrogates.then(|| sanitized(body)).flatten().unwrap_or_else(|| body.clone());
    let body = crate::protocol::validate::text(&body, 0..body.len());
    if body.is_empty() {
        return Ok(());
    }
    let (mut json, mut failed) =
        (serde_json::Deserializer::from_str(body.as_str().trim_start_matches('\u{feff}')), None);
    let mut take = |logs| OtlpJsonDecoder(body.buffer()).resource(logs, time_context, add);
    let read = json
        .deserialize_map(OtlpRequestVisitor(ForEachItem { take: &mut take, failed: &mut failed }))
        .and_then(|()| json.end());
    read.map_err(|error| failed.unwrap_or_else(|| error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::{InputFormat, LogFileOptions, LogReader};

    #[test]
    fn a_line_of_the_collectors_file_exporter_gives_its_records() {
        const AT: i64 = 1_797_883_200_000_000_000;
        let record = |body| format!(r#"{{"timeUnixNano":"{AT}","body":{{"stringValue":"{body}"}}}}"#);
        let resource = r#"{"attributes":[{"key":"service.name","value":{"stringValue":"shop"}}]}"#;
        let (scopes, other) =
            (format!(r#"[{{"logRecords":[{},{}]}}]"#, record("a"), record("b")), r#"{"resourceLogs":7}"#);
        let reader = LogReader::of_file(InputFormat::Auto, TimestampDefaults::utc(AT), LogFileOptions::default());
        let mut reader = reader.with_batches(records_of_line);
        reader
            .feed(format!("{{\"resourceLogs\":[{{\"resource\":{resource},\"scopeLogs\":{scopes}}}]}}\n{other}").into());
        reader.end();
        let found: Vec<_> = std::iter::from_fn(|| reader.next_entry()).map(|entry| entry.unwrap().record).collect();
        let found: Vec<_> = found.iter().map(|it| (it.text.as_str(), it.time.nanos(), it.labels.len())).collect();
        assert_eq!(found, [("a", Some(AT), 1), ("b", Some(AT), 1), (other, None, 0)]);
    }
}
