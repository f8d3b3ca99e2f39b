//! The native form, as `crate::reader` reads it: JSON objects or lines of text.
//!
//! ```text
//! {"ts": "2026-11-19T00:00:00.000000001Z", "message": "text", "labels": {"app": "api"}, "trace": "abc", "n": 3}
//! ```
//!
//! - Time: without one that is understood, the record gets the time of intake.
//! - Labels: the object `labels`. `service_name` is taken from them, and from the fields `service_name`, `service`, `app`,
//!   `application` and `app_name` where they name no service.
//! - Every other field is metadata: text as it is, numbers and booleans as text, arrays and objects as JSON. Null is absent.
//!
//! Records are judged one by one; whether one that is bad spoils the rest is the caller's choice.

use bytes::Bytes;

use super::judge::{Judge, Metadata, SERVICE_LABELS, Stamp};
use super::streams::Streams;
use super::{Acceptance, BodyPosition, Intake, ProtocolError, Refusal, RefusalReason};
use crate::limits::{LABEL_VALUE_BYTES_MAX, LINE_BYTES_MAX};
use crate::reader::{Entry, Manner, Reader, Refused, Why};
use crate::record::Text;
use crate::time::Moment;

pub(super) fn decode(manner: Manner, body: &Bytes, acceptance: &Acceptance) -> Result<Intake, ProtocolError> {
    let mut judge = Judge::new(acceptance, false);
    let mut streams = Streams::default();
    let mut reader = Reader::new(manner, Moment::utc(acceptance.now));
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        match read {
            Ok(entry) => take(&mut judge, &mut streams, entry)?,
            Err(Refused { line, column, why }) => {
                judge.unreadable(Refusal { at: BodyPosition::Line(line), column, reason: why.into() })?;
            }
        }
    }
    if reader.has_recovered() {
        judge.depends_on_version();
    }
    Ok(streams.close(judge))
}

impl From<Why> for RefusalReason {
    fn from(why: Why) -> Self {
        match why {
            Why::Malformed => Self::Malformed,
            Why::TooLong => Self::LineTooLong,
        }
    }
}

fn take(judge: &mut Judge<'_>, streams: &mut Streams, entry: Entry) -> Result<(), ProtocolError> {
    let Entry { line, time, has_strange_time, text, labels, fields } = entry;
    let at = BodyPosition::Line(line);
    if text.len() > LINE_BYTES_MAX {
        return judge.unreadable(Refusal { at, column: None, reason: RefusalReason::LineTooLong });
    }
    let stream = match streams.find(judge, &labels, service(&fields).as_ref())? {
        Ok(stream) => stream,
        Err(reason) => return judge.unreadable(Refusal { at, column: None, reason }),
    };
    let stamp = time.map_or(Stamp::Intake { is_strange: has_strange_time }, Stamp::At);
    streams.list[stream].records.extend(judge.record(at, stamp, text, Metadata::of(fields))?);
    Ok(())
}

/// The field that names the service best.
fn service(fields: &[(Text, Text)]) -> Option<Text> {
    let rank = |name: &Text| SERVICE_LABELS[..SERVICE_FIELDS].iter().position(|known| *known == name.as_str());
    let named = fields.iter().filter(|(_, value)| !value.is_empty() && value.len() <= LABEL_VALUE_BYTES_MAX);
    let named = named.filter_map(|(name, value)| Some((rank(name)?, value)));
    named.min_by_key(|(rank, _)| *rank).map(|(_, value)| value.clone())
}

/// Of `SERVICE_LABELS`, how many also count as fields. The others, such as `name`, hold too many values to make streams.
const SERVICE_FIELDS: usize = 5;
