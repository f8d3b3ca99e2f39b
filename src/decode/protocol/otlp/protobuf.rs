//! Decodes an `ExportLogsServiceRequest` in protobuf. It is parsed in place, because generated types would allocate the whole body before
//! any limit is checked.
//!
//! ```text
//!   Request       1 resource_logs*
//!   ResourceLogs  1 resource {1 attributes*}   2 scope_logs*
//!   ScopeLogs     1 scope {1 name, 2 version, 3 attributes*}   2 log_records*
//!   LogRecord     1 time   11 observed time   2 severity number   3 severity text   5 body   6 attributes*   8 flags
//!                 9 trace   10 span   12 event
//!   KeyValue      1 key   2 value
//!   AnyValue      1 string   2 bool   3 int   4 double   5 array {1 values*}   6 kvlist {1 values*}   7 bytes
//! ```

use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use millpond_base::limits::JSON_DEPTH_MAX;
use millpond_base::record::SharedText;

use super::OtlpLogRecord;
use crate::json::JsonText;
use crate::json::{JsonBuilder, JsonObjectMembers};
use crate::normalize::RawRecord;
use crate::protocol::ProtocolError;
use crate::protocol::collector::RecordCollector;
use crate::protocol::validate;
use crate::protocol::wire::{ProtobufFields, WireValue, bytes, fixed, malformed, number};

type OtlpProtobufResult<T> = Result<T, ProtocolError>;

/// The length of a trace ID. A span ID is half as long.
const ID_BYTES_MAX: usize = 16;

/// A protobuf message, as a byte range of the request body.
#[derive(Clone)]
struct ProtobufMessage<'b> {
    body: &'b Bytes,
    range: Range<usize>,
}

impl<'b> ProtobufMessage<'b> {
    fn fields(&self) -> ProtobufFields<'b> {
        ProtobufFields::new(self.body, self.range.clone())
    }

    fn inner(&self, value: WireValue) -> OtlpProtobufResult<Self> {
        Ok(Self { body: self.body, range: bytes(value, &self.range)? })
    }

    fn text(&self, value: WireValue) -> OtlpProtobufResult<SharedText> {
        Ok(validate::text(self.body, bytes(value, &self.range)?))
    }

    /// Calls `take` for each message in the field numbered `wanted`.
    fn each(&self, wanted: u32, mut take: impl FnMut(Self) -> OtlpProtobufResult<()>) -> OtlpProtobufResult<()> {
        self.fields().try_for_each(|field| {
            let (number, value) = field?;
            if number == wanted { take(self.inner(value)?) } else { Ok(()) }
        })
    }

    fn id(&self, value: WireValue) -> OtlpProtobufResult<SharedText> {
        let id = &self.body[bytes(value, &self.range)?];
        if id.len() > 2 * ID_BYTES_MAX {
            return Err(malformed(self.range.start, "a trace ID or span ID is too long"));
        }
        let digits = id.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        Ok(digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect::<String>().into())
    }

    fn any(&self, depth: usize) -> OtlpProtobufResult<Option<JsonText>> {
        if depth > JSON_DEPTH_MAX {
            return Err(malformed(self.range.start, "values are nested too deeply"));
        }
        let mut any = None;
        for field in self.fields() {
            any = Some(match field? {
                (1, value) => JsonText::string(self.text(value)?),
                (2, value) => JsonText::json(number(value, &self.range)? != 0),
                (3, value) => JsonText::json(number(value, &self.range)?.cast_signed()),
                (4, value) => JsonText::number(f64::from_bits(fixed(&value, &self.range)?)),
                (5, value) => {
                    let mut list = JsonBuilder::list();
                    self.inner(value)?
                        .each(1, |item| item.any(depth + 1).map(|item| list.push(None, item.as_ref())))?;
                    list.finish()
                }
                (6, value) => {
                    let mut object = JsonBuilder::object();
                    let mut push =
                        |(name, value): (SharedText, Option<JsonText>)| object.push(Some(&name), value.as_ref());
                    self.inner(value)?.each(1, |pair| pair.pair(depth + 1).map(&mut push))?;
                    object.finish()
                }
                (7, value) => JsonText::string(STANDARD.encode(&self.body[bytes(value, &self.range)?]).into()),
                _ => continue,
            });
        }
        Ok(any)
    }

    fn pair(&self, depth: usize) -> OtlpProtobufResult<(SharedText, Option<JsonText>)> {
        let mut pair = (SharedText::default(), None);
        for field in self.fields() {
            match field? {
                (1, value) => pair.0 = self.text(value)?,
                (2, value) => pair.1 = self.inner(value)?.any(depth)?,
                _ => {}
            }
        }
        Ok(pair)
    }

    fn attribute(&self, into: &mut JsonObjectMembers) -> OtlpProtobufResult<()> {
        self.pair(1).map(|(name, value)| into.push(name, value))
    }

    fn scope(&self) -> OtlpProtobufResult<RawRecord> {
        let (mut name, mut version, mut attributes) = (None, None, JsonObjectMembers::default());
        for field in self.fields() {
            match field? {
                (1, value) => name = Some(self.text(value)?),
                (2, value) => version = Some(self.text(value)?),
                (3, value) => self.inner(value)?.attribute(&mut attributes)?,
                _ => {}
            }
        }
        Ok(super::scope(name, version, attributes))
    }

    fn log(&self) -> OtlpProtobufResult<OtlpLogRecord> {
        let mut log = OtlpLogRecord::default();
        for field in self.fields() {
            match field? {
                (1, value) => log.time = fixed(&value, &self.range)?,
                (2, value) => log.severity_number = number(value, &self.range)?,
                (3, value) => log.severity_text = Some(self.text(value)?),
                (5, value) => log.body = self.inner(value)?.any(1)?,
                (6, value) => self.inner(value)?.attribute(&mut log.attributes)?,
                (8, value) => log.flags = fixed(&value, &self.range)?,
                (9, value) => log.trace = Some(self.id(value)?),
                (10, value) => log.span = Some(self.id(value)?),
                (11, value) => log.observed = fixed(&value, &self.range)?,
                (12, value) => log.event = Some(self.text(value)?),
                _ => {}
            }
        }
        Ok(log)
    }
}

/// Reads each resource and scope in a separate first pass, because they may come after their records.
pub(in crate::protocol) fn decode(body: &Bytes, collector: &mut RecordCollector<'_>) -> OtlpProtobufResult<()> {
    ProtobufMessage { body, range: 0..body.len() }.each(1, |of_resource| {
        let mut attributes = JsonObjectMembers::default();
        of_resource.each(1, |resource| resource.each(1, |pair| pair.attribute(&mut attributes)))?;
        let resource = super::resource(attributes);
        of_resource.each(2, |of_scope| {
            let mut scope = RawRecord::default();
            of_scope.each(1, |message| message.scope().map(|read| scope = read))?;
            of_scope.each(2, |log| log.log()?.take(collector, &resource, &scope))
        })
    })
}
