//! Decodes ingest requests into records. `decompress_body` decompresses a body, and `decode` parses it and validates each record against `limits`.
//!
//! An unreadable body is a [`ProtocolError`]. In a Loki push or on the native route, a record that exceeds a limit is rejected with a
//! [`RecordRejection`], and the other records are accepted. Senders of other protocols cannot handle rejections, so their records get a [`RecordRepair`].
//! Routing records and encoding responses are handled elsewhere.

mod chunk;
mod collector;
mod datadog;
mod decompress;
mod docker;
mod document;
mod elasticsearch;
pub mod forward;
mod framing;
mod gelf;
mod journal;
mod json_lines;
pub mod kafka;
mod label_text;
mod loki_json;
mod loki_protobuf;
mod msgpack;
mod options;
mod otlp;
mod records;
mod splunk;
mod streams;
pub mod syslog;
mod validate;
mod wire;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

pub use self::chunk::{FluentChunkReader, FluentMessageScanner};
use self::collector::RecordCollector;
pub use self::decompress::{ContentEncoding, MemoryReservationCallback, decompress_body};
pub use self::docker::UnfinishedDockerLines;
pub use self::elasticsearch::{BulkAction, BulkItem, BulkOutcome};
pub use self::framing::{MessageFramer, MessageFraming};
pub use self::gelf::GelfReassembler;
pub use self::label_text::{LabelTextError, parse_labels};
use self::options::MessageTranscoder;
pub use self::options::{DecodeOptions, ListenerTimestampSettings};
pub use self::otlp::json::records_of_line as records_of_otlp_line;
use crate::normalize::RecordRepair;
use crate::reader::InputFormat;
use millpond_base::class::ErrorClass;
use millpond_base::limits::{
    LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX,
    REFUSALS_LISTED_MAX, TIMESTAMP_AHEAD_MAX,
};
use millpond_base::record::StreamRecords;

/// The response header with a comma-separated list of the shards that a push wrote to.
pub const SHARDS_HEADER: &str = "x-millpond-shards";

/// The request header that makes the Loki push endpoint repair records, as other protocols do. See [`DecodeOptions::lenient`].
pub const LENIENT_HEADER: &str = "x-millpond-lenient";

/// The request header which says that an import has split its documents into a line and fields, as a bulk request would.
pub const SPLIT_HEADER: &str = "x-millpond-split";

/// The version of the decoding rules, which is mixed into a request's idempotency key. Increment it whenever a body decodes to different
/// records than in the previous release. A request is written in parts, which shards deduplicate by key and part number only, so a retry
/// after an upgrade would otherwise be skipped even though its parts hold different records.
pub const DECODING_VERSION: u64 = 3;
/// The last decoding version that changed which records a body has, or their labels. A request of one part depends on nothing else.
const GROUPING_VERSION: u64 = 2;

/// The protocol and format of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestBodyFormat {
    /// A snappy-compressed Loki `PushRequest` in protobuf.
    LokiProtobuf,
    /// A Loki push in JSON.
    LokiJson,
    /// JSON objects in Millpond's own record format (`/api/v1/records`).
    Json,
    /// JSON objects or text lines, detected from the first record.
    Records,
    /// OpenTelemetry logs in protobuf.
    OtlpProtobuf,
    /// OpenTelemetry logs in a gRPC message.
    OtlpGrpc,
    /// OpenTelemetry logs in JSON.
    OtlpJson,
    /// An Elasticsearch bulk request.
    Bulk,
    /// A single Elasticsearch document.
    Document,
    /// Splunk HTTP Event Collector (HEC) events.
    Splunk,
    /// Raw text for the Splunk HEC.
    SplunkRaw,
    /// Datadog logs.
    Datadog,
    /// GELF messages.
    Gelf,
    /// The journald export format.
    Journal,
    /// Syslog messages.
    Syslog,
    /// Fluent forward messages.
    Forward,
    /// Newline-delimited JSON objects from a TCP listener.
    JsonLines,
}

impl RequestBodyFormat {
    /// Selects the format of an OTLP/HTTP request by its `Content-Type`, which must be JSON or protobuf.
    pub fn of_otlp(content_type: Option<&str>) -> Result<Self, ProtocolError> {
        match media_type(content_type)?.to_ascii_lowercase().as_str() {
            "application/json" => Ok(Self::OtlpJson),
            "application/x-protobuf" | "application/protobuf" => Ok(Self::OtlpProtobuf),
            other => Err(ProtocolError::UnknownContentType { name: other.chars().take(64).collect() }),
        }
    }

    /// Selects the format of a Loki push by its `Content-Type`. Every well-formed type other than JSON means protobuf.
    pub fn of_push(content_type: Option<&str>) -> Result<Self, ProtocolError> {
        let media = media_type(content_type)?;
        if media.eq_ignore_ascii_case("application/json") { Ok(Self::LokiJson) } else { Ok(Self::LokiProtobuf) }
    }

    /// Selects the format for the native endpoint: JSON for the JSON media types, and content detection for generic or missing ones.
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
            "application/x-www-form-urlencoded", // the default of curl --data-binary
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

/// Returns the media type without its parameters.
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

/// The current time and the range of timestamps that ingest accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampBounds {
    /// The timestamp for records that have none, in nanoseconds since the Unix epoch.
    pub now: i64,
    /// The latest time that any correct node clock could show now, in Unix nanoseconds. Record timestamps are accepted up to a small margin
    /// beyond it.
    pub latest: i64,
    /// The oldest timestamp within retention. `None` if retention is unlimited.
    pub oldest: Option<i64>,
}

/// The result of decoding a request body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodedRequest {
    /// The accepted records, by stream, in the order they were sent.
    pub streams: Vec<StreamRecords>,
    /// The rejected records.
    pub refusals: RecordRejections,
    /// The number of accepted records.
    pub accepted: usize,
    /// The total bytes of the accepted log lines and of the metadata fields that they were sent with.
    pub bytes_accepted: usize,
    /// Whether every accepted record had its own timestamp. Only then can an identical body be treated as a retry.
    pub every_record_timed: bool,
    /// A hash of the inputs other than the body that affected the result: the decoding version, and which timestamps were rejected or
    /// replaced. A retry with a different hash counts as a new request. It is 0 if no such input affected the result, in which case the
    /// first release decodes the body to the same records.
    pub decisions_hash: u64,
    /// Records with their own deduplication key. They count as accepted but are not in `streams`.
    pub keyed: Vec<RecordWithDedupKey>,
    /// The per-item results, for protocols whose response lists every item.
    pub items: Vec<BulkItem>,
}

/// A record that is deduplicated by its own key, across requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordWithDedupKey {
    /// The index of the record's bulk item in `DecodedRequest::items`.
    pub item: usize,
    pub key: String,
    /// The record's stream labels, together with only this record.
    pub stream: StreamRecords,
}

/// The rejected and repaired records of one body, counted by reason, with details for the first few rejections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordRejections {
    /// Details of the first rejected records, up to a fixed limit.
    pub listed: Vec<RecordRejection>,
    /// The number of rejected records, by reason.
    pub counts: BTreeMap<RejectionReason, usize>,
    /// The number of accepted records with an unparseable timestamp. They get the arrival time and keep the original as a field.
    pub invalid_timestamps: usize,
    /// The number of messages of a text listener that were not valid in its encoding.
    pub invalid_encodings: usize,
    /// The number of repaired records, by reason.
    pub repairs: BTreeMap<RecordRepair, usize>,
}

impl RecordRejections {
    /// Returns the number of rejected records.
    pub fn total(&self) -> usize {
        self.counts.values().sum()
    }

    /// Returns true if no record was rejected.
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Merges the rejections from a later part of the same request. `records` is the number of records before that part.
    pub fn append(&mut self, later: Self, records: usize) {
        later.counts.into_iter().for_each(|(reason, count)| *self.counts.entry(reason).or_default() += count);
        for mut refusal in later.listed {
            if let BodyPosition::Record(number) = &mut refusal.at {
                *number += records;
            }
            self.add(refusal, 0);
        }
    }

    fn add(&mut self, refusal: RecordRejection, records: usize) {
        *self.counts.entry(refusal.reason).or_default() += records;
        if self.listed.len() < REFUSALS_LISTED_MAX {
            self.listed.push(refusal);
        }
    }
}

impl fmt::Display for RecordRejections {
    /// Writes one line per listed rejection, and a note if there may be more.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} records refused:", self.total())?;
        for refusal in &self.listed {
            writeln!(f, "{refusal}")?;
        }
        if self.listed.len() >= REFUSALS_LISTED_MAX {
            writeln!(f, "only the first {REFUSALS_LISTED_MAX} are listed")?;
        }
        Ok(())
    }
}

/// The position of a rejected item in a body. All numbers start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BodyPosition {
    /// A whole stream in a Loki push.
    Stream(usize),
    /// One entry in a Loki push.
    Entry { stream: usize, entry: usize },
    /// A line of NDJSON.
    Line(usize),
    /// A record in any other protocol.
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

/// A rejected record or stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRejection {
    pub at: BodyPosition,
    /// The byte position in the line or label string, starting at 1, if known.
    pub column: Option<usize>,
    pub reason: RejectionReason,
}

impl fmt::Display for RecordRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.column {
            Some(column) => write!(f, "{}, column {column}: {}", self.at, self.reason),
            None => write!(f, "{}: {}", self.at, self.reason),
        }
    }
}

/// The reason a record was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum RejectionReason {
    /// The record is not a valid JSON object, or is nested too deeply.
    #[error("no JSON object that can be read")]
    Malformed,
    /// The protocol requires a timestamp, and there is none.
    #[error("no timestamp")]
    MissingTimestamp,
    /// The timestamp is unparseable or outside the years 1677 to 2262.
    #[error("the timestamp must be a string with RFC 3339 or integer nanoseconds")]
    InvalidTimestamp,
    /// The timestamp is over 50 years off, but would be plausible in the unit named here, such as milliseconds.
    #[error("the timestamp looks like {0}; nanoseconds are expected")]
    TimestampUnit(&'static str),
    /// The timestamp is too far ahead of the nodes' clocks.
    #[error("the timestamp is more than {} s ahead of the nodes' clocks", TIMESTAMP_AHEAD_MAX.as_secs())]
    TimestampTooNew,
    /// The timestamp is older than the retention period.
    #[error("the timestamp is older than the retention period")]
    TimestampTooOld,
    #[error("the line has more than {LINE_BYTES_MAX} bytes")]
    LineTooLong,
    /// The labels do not parse, or a label name is invalid.
    #[error("invalid labels: expected {{name=\"value\"}} with names matching [a-zA-Z_][a-zA-Z0-9_]*")]
    InvalidLabels,
    #[error("duplicate label name")]
    DuplicateLabel,
    #[error("a stream has more than {LABELS_MAX} labels")]
    TooManyLabels,
    /// A label or metadata field name is too long.
    #[error("a name has more than {LABEL_NAME_BYTES_MAX} bytes")]
    NameTooLong,
    /// A label value is too long.
    #[error("a value has more than {LABEL_VALUE_BYTES_MAX} bytes")]
    ValueTooLong,
    /// A metadata field has an empty name.
    #[error("a metadata field has no name")]
    EmptyName,
    #[error("a record has more than {METADATA_FIELDS_MAX} metadata fields")]
    TooManyFields,
    #[error("a record has more than {METADATA_BYTES_MAX} bytes of metadata")]
    MetadataTooLarge,
    /// The named field, which holds the log line, is missing.
    #[error("it has no `{0}`")]
    Missing(&'static str),
    /// The record is not valid in its protocol.
    #[error("{0}")]
    Unreadable(&'static str),
    /// The item would update or delete an existing record.
    #[error("records cannot be updated or deleted: use the `create` or `index` action")]
    AppendOnly,
    /// The record's stream would exceed the tenant's stream limit.
    #[error("the tenant would have too many streams in a shard; use fewer label values")]
    TooManyStreams,
}

impl RejectionReason {
    /// Returns the value for the `reason` metric label.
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

/// An error that rejects a whole request body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The compression or framing is corrupt.
    #[error("the body is not valid {encoding}: {what}")]
    Corrupt {
        encoding: &'static str,
        /// The decompressor's error message.
        what: String,
    },
    /// The protobuf message is malformed.
    #[error("malformed protobuf at byte {at}: {what}")]
    Protobuf {
        /// The zero-based offset in the decompressed body.
        at: usize,
        what: &'static str,
    },
    /// The JSON is invalid or does not have the expected structure.
    #[error("malformed JSON: {what}")]
    Json {
        /// The parser's message, with line and column.
        what: String,
    },
    /// The body exceeds a size limit.
    #[error("the request is too large: more than {bound} {what}")]
    TooLarge {
        /// What the size limit counts, such as "records".
        what: &'static str,
        bound: usize,
    },
    /// A redaction of the tenant has `refuse_binary`.
    #[error(
        "a value, key or header is not plain text, so it could escape redaction; send text, or ask for a change to `refuse_binary` in the \
         tenant's pipeline"
    )]
    BinaryRefused,
    /// The tenant exceeded its rate limit.
    #[error("tenant rate limit exceeded: resend the whole request in {seconds} s")]
    RateLimited {
        /// The seconds until the tenant's rate limit would allow the request.
        seconds: u64,
    },
    /// The node lacks the memory to decompress the body.
    #[error("the node does not have enough free memory for this request: resend the whole request later")]
    OutOfMemory,
    /// The required `Content-Type` header is missing.
    #[error("a push needs a Content-Type: application/json or application/x-protobuf")]
    NoContentType,
    /// The endpoint does not support this `Content-Type`.
    #[error("Content-Type {name:?} is not supported by this endpoint")]
    UnknownContentType {
        /// The rejected value, truncated to 64 characters.
        name: String,
    },
    /// The `Content-Encoding` is not supported.
    #[error("Content-Encoding {name:?} is not one of gzip, deflate, zstd, snappy")]
    UnknownEncoding {
        /// The rejected value, truncated to 64 characters.
        name: String,
    },
}

/// The HTTP status for a [`ProtocolError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolErrorStatus {
    /// 400 Bad Request.
    Malformed,
    /// 413 Content Too Large.
    TooLarge,
    /// 415 Unsupported Media Type.
    UnsupportedType,
    /// 429 Too Many Requests.
    RateLimited,
    /// 503 Service Unavailable.
    OutOfMemory,
}

impl ProtocolError {
    /// Returns the HTTP status to respond with.
    pub fn status(&self) -> ProtocolErrorStatus {
        match self {
            Self::Corrupt { .. }
            | Self::Protobuf { .. }
            | Self::Json { .. }
            | Self::BinaryRefused
            | Self::NoContentType => ProtocolErrorStatus::Malformed,
            Self::TooLarge { .. } => ProtocolErrorStatus::TooLarge,
            Self::RateLimited { .. } => ProtocolErrorStatus::RateLimited,
            Self::OutOfMemory => ProtocolErrorStatus::OutOfMemory,
            Self::UnknownContentType { .. } | Self::UnknownEncoding { .. } => ProtocolErrorStatus::UnsupportedType,
        }
    }

    /// Only memory and rate limit errors are retryable.
    pub fn class(&self) -> ErrorClass {
        if matches!(self, Self::OutOfMemory | Self::RateLimited { .. }) {
            ErrorClass::Retry
        } else {
            ErrorClass::Refuse
        }
    }
}

/// Decodes a body returned by [`decompress_body`]. Lines that need no unescaping are slices of the body.
pub fn decode(
    kind: RequestBodyFormat,
    body: &Bytes,
    bounds: &TimestampBounds,
    options: &DecodeOptions,
) -> Result<DecodedRequest, ProtocolError> {
    let (mut collector, mut items) = (RecordCollector::new(bounds, options), Vec::new());
    let mut transcoder = MessageTranscoder { encoding: options.encoding, invalid: 0 };
    match kind {
        RequestBodyFormat::LokiProtobuf => return loki_protobuf::decode(body, bounds, options),
        RequestBodyFormat::LokiJson => return loki_json::decode(body, bounds, options.lenient),
        RequestBodyFormat::Json => return records::decode(InputFormat::Json, body, bounds, options),
        RequestBodyFormat::Records => return records::decode(InputFormat::FromFirstRecord, body, bounds, options),
        RequestBodyFormat::OtlpProtobuf | RequestBodyFormat::OtlpGrpc => otlp::protobuf::decode(body, &mut collector)?,
        RequestBodyFormat::OtlpJson => otlp::json::decode(body, &mut collector)?,
        RequestBodyFormat::Bulk => items = elasticsearch::bulk(body, &mut collector)?,
        RequestBodyFormat::Document => items = elasticsearch::single(body, &mut collector)?,
        RequestBodyFormat::Splunk => splunk::events(body, &mut collector)?,
        RequestBodyFormat::SplunkRaw => splunk::raw(body, &mut collector)?,
        RequestBodyFormat::Datadog => datadog::decode(body, &mut collector)?,
        RequestBodyFormat::Gelf => gelf::decode(body, &mut transcoder, &mut collector)?,
        RequestBodyFormat::Journal => journal::decode(body, &mut collector)?,
        RequestBodyFormat::Syslog => syslog::decode(body, &mut transcoder, &mut collector)?,
        RequestBodyFormat::Forward => forward::decode(body, &mut collector)?,
        RequestBodyFormat::JsonLines => json_lines::decode(body, &mut transcoder, &mut collector)?,
    }
    let mut decoded = DecodedRequest { items, ..collector.finish() };
    decoded.refusals.invalid_encodings = transcoder.invalid;
    Ok(decoded)
}

#[cfg(test)]
mod tests;
