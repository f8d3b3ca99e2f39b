//! Kafka's record batches, and how their messages are stored as records. `millpond-kafka` has the requests that carry them.

mod batch;
mod compression;
mod message;
mod payload;
mod stand_ins;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use millpond_base::id::ClusterVersion;
use millpond_base::label::{SERVICE_LABEL, Spelling};
use millpond_base::limits::{KAFKA_LINE_BYTES_MAX, LINE_BYTES_MAX, RECORD_OVERHEAD_BYTES, REQUEST_RECORDS_MAX};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::batch::MessageReader;
pub use self::batch::{BatchError, BatchHeader, BatchWriter, Header, Message, Producer};
pub use self::compression::Compression;
use self::message::RecordBuilder;
pub use self::message::{
    SentAs, StoredMessage, describes_encoding, keep_header_prefix, reveal_text, sent_as, stable_cost,
};
pub use self::payload::{Payload, StoredRecord};
use self::stand_ins::latin1_len;
pub use self::stand_ins::{StandIns, encode_with_bytes};
use super::validate::{self, MetadataBuilder, RecordValidator, SentTimestamp};
use super::{BodyPosition, DecodedRequest, MemoryReservationCallback, ProtocolError, TimestampBounds};
use crate::normalize::RecordRepair;
pub use millpond_base::consumer::TopicFormat;

/// The label that names the topic of a record.
pub const TOPIC_LABEL: &str = "kafka_topic";

/// The records of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodedBatch {
    pub request: DecodedRequest,
    /// A hash of the keys, values and headers. It leaves out the timestamps, which some producers renew in a retry.
    pub content_hash: u64,
}

/// Returns the size of the largest line that a message can have. Older nodes would take a block with a larger one for corrupt.
pub fn line_bytes_max(version: ClusterVersion) -> usize {
    if version < ClusterVersion::RECOVERY { LINE_BYTES_MAX } else { KAFKA_LINE_BYTES_MAX }
}

/// Returns true if a raw message needs [`ClusterVersion::RECOVERY`]. A binary one is measured as Latin-1.
fn was_too_large(message: &Message<'_>) -> bool {
    let value = message.value.unwrap_or_default();
    value.len() > LINE_BYTES_MAX
        || value.len() > LINE_BYTES_MAX / 2 && str::from_utf8(value).is_err() && latin1_len(value) > LINE_BYTES_MAX
}

/// Decompresses and decodes the messages that follow `header`. Reserves memory through `reserve` before allocating it.
pub fn decode(
    (topic, format): (&str, TopicFormat),
    header: &BatchHeader,
    messages: Bytes,
    bounds: &TimestampBounds,
    version: ClusterVersion,
    reserve: MemoryReservationCallback<'_>,
) -> Result<DecodedBatch, ProtocolError> {
    if header.count as usize > REQUEST_RECORDS_MAX {
        return Err(ProtocolError::TooLarge { what: "records", bound: REQUEST_RECORDS_MAX });
    }
    let messages = header.compression.decompress(messages, reserve)?;
    let mut reader = MessageReader::new(header, &messages)?;
    // Before the upgrade, a single message that is too large is stored as an empty part. Its retry must not be taken for that.
    let hash = |message: &Message<'_>, content, earlier| {
        let is_new = header.count == 1 && version >= ClusterVersion::RECOVERY && was_too_large(message);
        xxh3_64_with_seed(content, earlier + u64::from(is_new))
    };
    if format != TopicFormat::Raw {
        let (mut unread, mut content_hash) = (0..header.count, 0);
        let mut next = || {
            let (message, content) = reader.next()?;
            content_hash = hash(&message, content, content_hash);
            Ok(messages.slice_ref(message.value.unwrap_or_default()))
        };
        let request = payload::decode(topic, format, bounds, || unread.next().map(|_| next()).transpose())?;
        reader.finish()?;
        let has_memory = reserve(request.accepted * RECORD_OVERHEAD_BYTES);
        return has_memory.then_some(DecodedBatch { request, content_hash }).ok_or(ProtocolError::OutOfMemory);
    }
    if !reserve(header.count as usize * RECORD_OVERHEAD_BYTES) {
        return Err(ProtocolError::OutOfMemory);
    }
    // Older nodes would give consumers the wrong names for headers that are numbered in the other spelling.
    let spelling = if version < ClusterVersion::RECOVERY { Spelling::Ascii } else { Spelling::Unicode };
    let (mut validator, mut builder) = (RecordValidator::new(bounds, false), RecordBuilder::new(&messages, spelling));
    validator.line_bytes_max = line_bytes_max(version);
    let (mut records, mut content_hash) = (Vec::with_capacity(header.count as usize), 0);
    for number in 1..=header.count as usize {
        let (message, content) = reader.next()?;
        if header.producer.is_some() {
            content_hash = hash(&message, content, content_hash);
        }
        let time = message.timestamp.checked_mul(1_000_000).filter(|time| *time >= 0 && bounds.contains(*time));
        let (line, fields) = builder.build(&message, time.is_none(), reserve)?;
        if time.is_none() {
            validator.repaired(RecordRepair::InvalidTimestamp);
        }
        let stamp = time.map_or(SentTimestamp::Arrival { is_unparseable: false }, SentTimestamp::At);
        records.extend(validator.record(BodyPosition::Record(number), stamp, line, MetadataBuilder::of(fields))?);
    }
    reader.finish()?;
    let labels = validate::labels(&[(TOPIC_LABEL, topic), (SERVICE_LABEL, topic)]);
    validator.finish_stream(1, labels.map_err(|reason| (reason, None)), records);
    Ok(DecodedBatch { request: validator.finish(), content_hash })
}
