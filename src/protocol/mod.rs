//! From bytes that clients send to records: `inflate` undoes encodings, `decode` reads a body, each record judged by
//! itself against the bounds of `limits`.
//!
//! A body that cannot be read is a [`ProtocolError`]. On Loki's push and the native route, a record that breaks a bound is a
//! [`Refusal`], and the rest of the body stands. Senders of other protocols cannot act on that, so their records get a [`Repair`].
//! This room does not know where records go, nor what an answer looks like on the wire.

mod chunk;
mod datadog;
mod docker;
mod document;
mod elasticsearch;
pub mod forward;
mod framing;
mod gather;
mod gelf;
mod inflate;
mod journal;
mod json_lines;
mod judge;
mod label_text;
mod loki_json;
mod loki_protobuf;
mod msgpack;
mod otlp;
mod preset;
mod records;
mod splunk;
mod streams;
pub mod syslog;
mod wire;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

pub use self::chunk::{Chunk, Outline};
pub use self::docker::OpenLines;
pub use self::elasticsearch::{Action, Fate, Item};
pub use self::framing::{Framer, Framing};
use self::gather::Gather;
pub use self::gelf::GelfDatagrams;
pub use self::inflate::{Encoding, Room, inflate};
use self::judge::Judge;
pub use self::label_text::{LabelTextError, parse_labels};
pub use self::preset::{Preset, TimeSettings};
use crate::class::Class;
use crate::limits::{
    LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX,
    REFUSALS_NAMED_MAX, TIMESTAMP_AHEAD_MAX,
};
use crate::normalize::Repair;
use crate::reader::Manner;
use crate::record::StreamRecords;

/// The answer header that names the shards a push touched, separated by commas.
pub const SHARDS_HEADER: &str = "x-millpond-shards";

/// The request header that asks Loki's push to treat a sender like those of other protocols: see [`Preset::lenient`].
pub const LENIENT_HEADER: &str = "x-millpond-lenient";

/// Raise this whenever a body decodes to other records than before. A shard knows a part by key and number only, so a retry across an
/// upgrade would be skipped although its parts differ. With the version in the key it is stored again.
pub const DECODING_VERSION: u64 = 2;

/// What a body holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyKind {
    /// A Loki `PushRequest`, a snappy block of protobuf.
    LokiProtobuf,
    /// A Loki push in JSON.
    LokiJson,
    /// JSON objects, the native form.
    Json,
    /// Whatever its first record looks like: JSON objects, or lines of text.
    Records,
    /// OpenTelemetry logs in protobuf.
    OtlpProtobuf,
    /// The same as the message of a gRPC call.
    OtlpGrpc,
    /// OpenTelemetry logs in JSON.
    OtlpJson,
    /// A bulk request of Elasticsearch.
    Bulk,
    /// One document of Elasticsearch.
    Document,
    /// Events for Splunk's collector.
    Splunk,
    /// Raw text for it.
    SplunkRaw,
    /// Datadog's logs.
    Datadog,
    /// GELF messages.
    Gelf,
    /// Entries of journald.
    Journal,
    /// Syslog messages.
    Syslog,
    /// Fluent forward messages.
    Forward,
    /// JSON objects from a port, one on each line.
    JsonLines,
}

impl BodyKind {
    /// That of an OTLP request over HTTP, by its `Content-Type`.
    ///
    /// # Errors
    /// It is neither of the two.
    pub fn of_otlp(content_type: Option<&str>) -> Result<Self, ProtocolError> {
        match media_type(content_type)?.to_ascii_lowercase().as_str() {
            "application/json" => Ok(Self::OtlpJson),
            "application/x-protobuf" | "application/protobuf" => Ok(Self::OtlpProtobuf),
            other => Err(ProtocolError::UnknownContentType { name: other.chars().take(64).collect() }),
        }
    }

    /// What a Loki push holds, by its `Content-Type`: JSON, or protobuf for every other type that parses.
    pub fn of_push(content_type: Option<&str>) -> Result<Self, ProtocolError> {
        let media = media_type(content_type)?;
        if media.eq_ignore_ascii_case("application/json") { Ok(Self::LokiJson) } else { Ok(Self::LokiProtobuf) }
    }

    /// What the native endpoint was sent: JSON under one of its names, else what its content says.
    pub fn of_records(content_type: Option<&str>) -> Result<Self, ProtocolError> {
        const JSON: [&str; 5] = [
            "application/x-ndjson",
            "application/ndjson",
            "application/jsonl",
            "application/x-jsonlines",
            "application/json",
        ];
        const ANY: [&str; 3] = [
            "application/octet-stream",
            "application/x-www-form-urlencoded", // what curl --data-binary says of any body
            "text/plain",
        ];
        if content_type.is_none() {
            return Ok(Self::Records);
        }
        let media = media_type(content_type)?;
        let is_one = |names: &[&str]| names.iter().any(|name| media.eq_ignore_ascii_case(name));
        if is_one(&JSON) {
            return Ok(Self::Json);
        }
        if is_one(&ANY) {
            return Ok(Self::Records);
        }
        Err(ProtocolError::UnknownContentType { name: media.chars().take(64).collect() })
    }
}

/// The media type without its parameters.
fn media_type(content_type: Option<&str>) -> Result<&str, ProtocolError> {
    let whole = content_type.ok_or(ProtocolError::NoContentType)?;
    let media = whole.split(';').next().unwrap_or_default().trim();
    let token = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
    };
    if media.split_once('/').is_some_and(|(class, name)| token(class) && token(name)) {
        return Ok(media);
    }
    Err(ProtocolError::UnknownContentType { name: whole.chars().take(64).collect() })
}

/// Against what timestamps are judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acceptance {
    /// The time of a record that came without one, in nanoseconds since the Unix epoch.
    pub now: i64,
    /// No clock that can be right shows more. A record may lie a little ahead of it.
    pub latest: i64,
    /// The oldest timestamp that retention leaves; `None` where nothing expires.
    pub oldest: Option<i64>,
}

/// What a body came to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intake {
    /// The accepted records, by stream, in the order they were sent.
    pub streams: Vec<StreamRecords>,
    /// The others.
    pub refusals: Refusals,
    /// How many records were accepted.
    pub accepted: usize,
    /// Bytes of their lines and of the metadata they were sent with.
    pub bytes_accepted: usize,
    /// Whether every accepted record was sent with its timestamp; only then may a body's hash stand for a retry.
    pub every_record_timed: bool,
    /// A digest of what else decided these records, beside the body: the decoding version, and which timestamps were refused or
    /// replaced. A retry with another digest is another request. It is 0 if the first release decodes the body to the same records.
    pub decisions: u64,
    /// Records that have keys of their own. They count as accepted and are not in `streams`.
    pub keyed: Vec<Keyed>,
    /// Every record of a request that is answered item by item.
    pub items: Vec<Item>,
}

/// A record that is stored once under its key, whichever requests bring it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyed {
    /// Its place among the items.
    pub item: usize,
    /// Its key.
    pub key: String,
    /// Its stream, with this record alone.
    pub stream: StreamRecords,
}

/// The refused records of one body: counted by reason, the first few named.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// The first `REFUSALS_NAMED_MAX`.
    pub named: Vec<Refusal>,
    /// Records refused, by reason.
    pub counts: BTreeMap<RefusalReason, usize>,
    /// Records that were accepted, but not their times, which nobody understands: they are fields, and the records have the time of intake.
    pub strange_times: usize,
    /// Records that were changed so that they could be accepted, by reason.
    pub repairs: BTreeMap<Repair, usize>,
}

impl Refusals {
    /// All refused records.
    pub fn total(&self) -> usize {
        self.counts.values().sum()
    }

    /// Whether nothing was refused.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Adds those of a later piece of the same request, before which there were so many records.
    pub fn append(&mut self, later: Self, records: usize) {
        later.counts.into_iter().for_each(|(reason, count)| *self.counts.entry(reason).or_default() += count);
        for mut refusal in later.named {
            if let BodyPosition::Record(number) = &mut refusal.at {
                *number += records;
            }
            self.add(refusal, 0);
        }
    }

    fn add(&mut self, refusal: Refusal, records: usize) {
        *self.counts.entry(refusal.reason).or_default() += records;
        if self.named.len() < REFUSALS_NAMED_MAX {
            self.named.push(refusal);
        }
    }
}

impl fmt::Display for Refusals {
    /// A line for each one named, and one for those that are not.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} records refused:", self.total())?;
        for refusal in &self.named {
            writeln!(f, "{refusal}")?;
        }
        if self.named.len() >= REFUSALS_NAMED_MAX {
            writeln!(f, "only the first {REFUSALS_NAMED_MAX} are named")?;
        }
        Ok(())
    }
}

/// Where in a body something was refused. Everything counts from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BodyPosition {
    /// A whole stream of a push.
    Stream(usize),
    /// One entry of a stream of a push.
    Entry {
        /// The stream.
        stream: usize,
        /// The entry in it.
        entry: usize,
    },
    /// A line of NDJSON.
    Line(usize),
    /// A record, from 1.
    Record(usize),
}

impl fmt::Display for BodyPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stream(stream) => write!(f, "stream {stream}"),
            Self::Entry { stream, entry } => write!(f, "stream {stream}, entry {entry}"),
            Self::Line(line) => write!(f, "line {line}"),
            Self::Record(record) => write!(f, "record {record}"),
        }
    }
}

/// One record, or one stream of records, that was not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Where it was.
    pub at: BodyPosition,
    /// The byte of the line, or of the stream's label text, counted from 1, where that is known.
    pub column: Option<usize>,
    /// What it broke.
    pub reason: RefusalReason,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.column {
            Some(column) => write!(f, "{}, column {column}: {}", self.at, self.reason),
            None => write!(f, "{}: {}", self.at, self.reason),
        }
    }
}

/// What a refused record broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalReason {
    /// A record that is no JSON object where it must be one, or nests too deep.
    Malformed,
    /// No timestamp where the protocol demands one.
    MissingTimestamp,
    /// A timestamp that is no time, or lies outside the years 1677 to 2262.
    InvalidTimestamp,
    /// A timestamp that is half a century off, and right in this unit.
    TimestampUnit(&'static str),
    /// A timestamp too far ahead of the nodes' clocks.
    TimestampTooNew,
    /// A timestamp older than the retention.
    TimestampTooOld,
    /// A line over its bound.
    LineTooLong,
    /// Labels that do not parse, or a name that no label may have.
    InvalidLabels,
    /// A label name that comes twice.
    DuplicateLabel,
    /// More labels than a stream may have.
    TooManyLabels,
    /// A label's or metadata field's name over its bound.
    NameTooLong,
    /// A label's or metadata field's value over its bound.
    ValueTooLong,
    /// A metadata field without a name.
    EmptyName,
    /// More metadata fields than a record may have.
    TooManyFields,
    /// More bytes of metadata than a record may have.
    MetadataTooLarge,
    /// It lacks the field that holds its text.
    Missing(&'static str),
    /// It does not have the form of its protocol.
    Unreadable(&'static str),
    /// It would change or remove another record.
    AppendOnly,
    /// Its stream is one too many for its tenant.
    TooManyStreams,
}

impl RefusalReason {
    /// Its value of the label `reason` in metrics.
    pub fn metric(self) -> &'static str {
        match self {
            Self::Malformed | Self::Missing(_) | Self::Unreadable(_) => "malformed",
            Self::AppendOnly => "append_only",
            Self::TooManyStreams => "too_many_streams",
            Self::MissingTimestamp => "missing_timestamp",
            Self::InvalidTimestamp => "invalid_timestamp",
            Self::TimestampUnit(_) => "timestamp_unit",
            Self::TimestampTooNew => "timestamp_too_new",
            Self::TimestampTooOld => "timestamp_too_old",
            Self::LineTooLong => "line_too_long",
            Self::InvalidLabels => "invalid_labels",
            Self::DuplicateLabel => "duplicate_label",
            Self::TooManyLabels => "too_many_labels",
            Self::NameTooLong => "label_name_too_long",
            Self::ValueTooLong => "label_value_too_long",
            Self::EmptyName => "empty_field_name",
            Self::TooManyFields => "too_many_fields",
            Self::MetadataTooLarge => "metadata_too_large",
        }
    }
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => f.write_str("no JSON object that can be read"),
            Self::Missing(name) => write!(f, "it has no `{name}`"),
            Self::Unreadable(why) => f.write_str(why),
            Self::AppendOnly => f.write_str("records are never changed or deleted: send them with `create` or `index`"),
            Self::TooManyStreams => {
                f.write_str("the tenant would have too many streams in a shard; use fewer label values")
            }
            Self::MissingTimestamp => f.write_str("no timestamp"),
            Self::InvalidTimestamp => {
                f.write_str("the timestamp is neither RFC 3339 nor whole nanoseconds in a string")
            }
            Self::TimestampUnit(unit) => write!(f, "the timestamp looks like {unit}; nanoseconds are expected"),
            Self::TimestampTooNew => {
                write!(f, "the timestamp is more than {} s ahead of the nodes' clocks", TIMESTAMP_AHEAD_MAX.as_secs())
            }
            Self::TimestampTooOld => f.write_str("the timestamp is older than the retention"),
            Self::LineTooLong => write!(f, "the line has more than {LINE_BYTES_MAX} bytes"),
            Self::InvalidLabels => f.write_str("labels are written {name=\"value\"}, names [a-zA-Z_][a-zA-Z0-9_]*"),
            Self::DuplicateLabel => f.write_str("a label name comes twice"),
            Self::TooManyLabels => write!(f, "a stream has more than {LABELS_MAX} labels"),
            Self::NameTooLong => write!(f, "a name has more than {LABEL_NAME_BYTES_MAX} bytes"),
            Self::ValueTooLong => write!(f, "a value has more than {LABEL_VALUE_BYTES_MAX} bytes"),
            Self::EmptyName => f.write_str("a metadata field has no name"),
            Self::TooManyFields => write!(f, "a record has more than {METADATA_FIELDS_MAX} metadata fields"),
            Self::MetadataTooLarge => write!(f, "a record has more than {METADATA_BYTES_MAX} bytes of metadata"),
        }
    }
}

/// Why a whole body was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The encoding's own bytes are damaged.
    #[error("the body is not valid {encoding}: {what}")]
    Damaged {
        /// Which encoding.
        encoding: &'static str,
        /// What its decoder said.
        what: String,
    },
    /// The protobuf message is malformed.
    #[error("malformed protobuf at byte {at}: {what}")]
    Protobuf {
        /// The byte of the decompressed body, from 0.
        at: usize,
        /// What was wrong.
        what: &'static str,
    },
    /// The JSON text is malformed or not of the form that a push has.
    #[error("malformed JSON: {what}")]
    Json {
        /// What was wrong, with line and column.
        what: String,
    },
    /// The body breaks a bound on its size.
    #[error("the request is too large: more than {bound} {what}")]
    TooLarge {
        /// What there was too much of.
        what: &'static str,
        /// The bound.
        bound: usize,
    },
    /// The tenant sends more than it may.
    #[error("this tenant sends more than it may: send it again in {seconds} s, whole")]
    TooFast {
        /// When there is room for it.
        seconds: u64,
    },
    /// The node has no memory left for what the body inflates to.
    #[error("the node has no memory for this request now; send it again, whole")]
    NoRoom,
    /// No `Content-Type` where one is needed.
    #[error("a push needs a Content-Type: application/json or application/x-protobuf")]
    NoContentType,
    /// A `Content-Type` that the endpoint does not take.
    #[error("Content-Type {name:?} is not taken here")]
    UnknownContentType {
        /// As it was sent, at most 64 characters.
        name: String,
    },
    /// A `Content-Encoding` that nobody here undoes.
    #[error("Content-Encoding {name:?} is not one of gzip, deflate, zstd, snappy")]
    UnknownEncoding {
        /// As it was sent, at most 64 characters.
        name: String,
    },
}

/// How an answer should put a [`ProtocolError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// 400.
    Malformed,
    /// 413.
    TooLarge,
    /// 415.
    UnsupportedType,
    /// 429.
    TooFast,
    /// 503.
    NoRoom,
}

impl ProtocolError {
    /// How an answer should put it.
    pub fn verdict(&self) -> Verdict {
        match self {
            Self::Damaged { .. } | Self::Protobuf { .. } | Self::Json { .. } | Self::NoContentType => {
                Verdict::Malformed
            }
            Self::TooLarge { .. } => Verdict::TooLarge,
            Self::TooFast { .. } => Verdict::TooFast,
            Self::NoRoom => Verdict::NoRoom,
            Self::UnknownContentType { .. } | Self::UnknownEncoding { .. } => Verdict::UnsupportedType,
        }
    }

    /// What its caller can do: nothing but send something else, unless only room or time was missing.
    pub fn class(&self) -> Class {
        if matches!(self, Self::NoRoom | Self::TooFast { .. }) { Class::Retry } else { Class::Refuse }
    }
}

/// Reads a body that [`inflate`] returned. Lines are slices of it where they need no unescaping.
pub fn decode(kind: BodyKind, body: &Bytes, acceptance: &Acceptance, preset: &Preset) -> Result<Intake, ProtocolError> {
    let (mut gather, mut items) = (Gather::new(acceptance, preset), Vec::new());
    match kind {
        BodyKind::LokiProtobuf => return loki_protobuf::decode(body, Judge::new(acceptance, preset.lenient)),
        BodyKind::LokiJson => return loki_json::decode(body, acceptance, preset.lenient),
        BodyKind::Json => return records::decode(Manner::Json, body, acceptance, preset),
        BodyKind::Records => return records::decode(Manner::First, body, acceptance, preset),
        BodyKind::OtlpProtobuf | BodyKind::OtlpGrpc => otlp::protobuf::decode(body, &mut gather)?,
        BodyKind::OtlpJson => otlp::json::decode(body, &mut gather)?,
        BodyKind::Bulk => items = elasticsearch::bulk(body, &mut gather)?,
        BodyKind::Document => items = elasticsearch::single(body, &mut gather)?,
        BodyKind::Splunk => splunk::events(body, &mut gather)?,
        BodyKind::SplunkRaw => splunk::raw(body, &mut gather)?,
        BodyKind::Datadog => datadog::decode(body, &mut gather)?,
        BodyKind::Gelf => gelf::decode(body, &mut gather)?,
        BodyKind::Journal => journal::decode(body, &mut gather)?,
        BodyKind::Syslog => syslog::decode(body, &mut gather)?,
        BodyKind::Forward => forward::decode(body, &mut gather)?,
        BodyKind::JsonLines => json_lines::decode(body, &mut gather)?,
    }
    Ok(Intake { items, ..gather.finish() })
}

#[cfg(test)]
mod tests;
