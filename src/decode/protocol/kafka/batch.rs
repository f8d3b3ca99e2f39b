//! Reads and writes Kafka's record batch, version 2. Fixed-size numbers are big-endian.
//!
//! ```text
//!    0 i64 first offset     8 i32 length of the rest   12 i32 leader epoch      16 i8 version
//!   17 u32 crc32c of 21..  21 i16 attributes           23 i32 last offset delta 27 i64 first timestamp, in milliseconds
//!   35 i64 max timestamp   43 i64 producer id          51 i16 producer epoch    53 i32 first sequence number
//!   57 i32 message count   61 the messages, possibly compressed
//! ```
//!
//! A message is its length, one unused byte, a timestamp delta, an offset delta, the key, the value, a header count, and each header's name
//! and value. Those numbers are zigzag varints. Bytes follow their length, which is -1 for null.

use bytes::Bytes;
use millpond_base::limits::METADATA_FIELDS_MAX;

use super::Compression;
use crate::protocol::ProtocolError;
use crate::protocol::decompress::damaged;

const HEADER_BYTES: usize = 61;
const LENGTH_END: usize = 12;
const VERSION_AT: usize = 16;
const CHECKED_FROM: usize = 21;
const VERSION: u8 = 2;
const CODEC_BITS: i16 = 0x07;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;
/// The size of a message with no key, value or header.
const MESSAGE_BYTES_MIN: usize = 7;
/// The key of a control message that commits a transaction: version 0, type 1. Its value is version 0 and coordinator epoch 0.
const COMMIT_MARKER: (&[u8], &[u8]) = (&[0, 0, 0, 1], &[0; 6]);

/// A header's name and value.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message<'a> {
    /// Milliseconds since the Unix epoch, or -1 for none.
    pub timestamp: i64,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: &'a [Header<'a>],
}

/// The idempotent producer of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub id: i64,
    pub epoch: i16,
    /// The number of the batch's first message. It has 31 bits and wraps around.
    pub sequence: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    pub compression: Compression,
    pub first_timestamp: i64,
    pub producer: Option<Producer>,
    /// The number of messages, which is not checked against their size yet.
    pub count: u32,
}

/// The reason why a producer's batch is refused before its messages are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error(
        "the message format is older than Kafka 0.11; upgrade the client, or raise the broker version in its settings"
    )]
    OldFormat,
    #[error("the checksum of the batch is wrong")]
    Checksum,
    #[error("the batch has an unknown compression codec; use gzip, snappy, lz4 or zstd")]
    Codec,
    #[error("transactions are not supported; remove `transactional.id`")]
    Transactional,
    #[error("invalid record batch: {0}")]
    Malformed(&'static str),
}

fn field<const N: usize>(header: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    header[at..at + N].try_into().expect("the field is within the header")
}

impl BatchHeader {
    /// Verifies the one batch that a producer has sent for a partition, and returns its header and its messages.
    pub fn read(batch: &Bytes) -> Result<(Self, Bytes), BatchError> {
        if batch.get(VERSION_AT).is_some_and(|version| *version < VERSION) {
            return Err(BatchError::OldFormat);
        }
        let header = batch.first_chunk().filter(|header| header[VERSION_AT] == VERSION);
        let header = header.ok_or(BatchError::Malformed("expected a header of version 2"))?;
        if u32::from_be_bytes(field(header, 8)) as usize != batch.len() - LENGTH_END {
            return Err(BatchError::Malformed("expected exactly one batch for each partition"));
        }
        if u32::from_be_bytes(field(header, 17)) != crc32c::crc32c(&batch[CHECKED_FROM..]) {
            return Err(BatchError::Checksum);
        }
        let attributes = i16::from_be_bytes(field(header, 21));
        if attributes & (TRANSACTIONAL | CONTROL) != 0 {
            return Err(BatchError::Transactional);
        }
        let compression = Compression::ALL.into_iter().find(|codec| *codec as i16 == attributes & CODEC_BITS);
        let count = u32::try_from(i32::from_be_bytes(field(header, 57))).ok().filter(|count| *count > 0);
        let (id, epoch) = (i64::from_be_bytes(field(header, 43)), i16::from_be_bytes(field(header, 51)));
        let sequence = u32::try_from(i32::from_be_bytes(field(header, 53))).ok().filter(|_| id >= 0);
        let header = Self {
            compression: compression.ok_or(BatchError::Codec)?,
            first_timestamp: i64::from_be_bytes(field(header, 27)),
            producer: sequence.map(|sequence| Producer { id, epoch, sequence }),
            count: count.ok_or(BatchError::Malformed("it has no messages"))?,
        };
        Ok((header, batch.slice(HEADER_BYTES..)))
    }
}

/// Reads the decompressed messages of a batch.
pub(super) struct MessageReader<'a> {
    rest: &'a [u8],
    first_timestamp: i64,
    headers: Vec<Header<'a>>,
}

fn malformed(what: &str) -> ProtocolError {
    damaged("Kafka messages", what)
}

impl<'a> MessageReader<'a> {
    /// Fails if the header's count cannot be right, so that memory may be allocated for it afterwards.
    pub(super) fn new(header: &BatchHeader, messages: &'a [u8]) -> Result<Self, ProtocolError> {
        if header.count as usize > messages.len() / MESSAGE_BYTES_MIN {
            return Err(malformed("the batch has fewer messages than it declares"));
        }
        Ok(Self { rest: messages, first_timestamp: header.first_timestamp, headers: Vec::new() })
    }

    /// Returns the next message, and the bytes of its key, value and headers. Of too many headers, it keeps just enough to be refused.
    pub(super) fn next(&mut self) -> Result<(Message<'_>, &'a [u8]), ProtocolError> {
        self.read().ok_or_else(|| malformed("a message does not match its length"))
    }

    fn read(&mut self) -> Option<(Message<'_>, &'a [u8])> {
        let mut rest = take_bytes(&mut self.rest)??.get(1..)?;
        let timestamp = self.first_timestamp.wrapping_add(take_varint(&mut rest)?);
        take_varint(&mut rest)?;
        let content = rest;
        let (key, value) = (take_bytes(&mut rest)?, take_bytes(&mut rest)?);
        self.headers.clear();
        for _ in 0..u32::try_from(take_varint(&mut rest)?).ok()? {
            let header = (take_bytes(&mut rest)??, take_bytes(&mut rest)?);
            if self.headers.len() <= METADATA_FIELDS_MAX {
                self.headers.push(header);
            }
        }
        rest.is_empty().then_some((Message { timestamp, key, value, headers: &self.headers }, content))
    }

    pub(super) fn finish(self) -> Result<(), ProtocolError> {
        self.rest.is_empty().then_some(()).ok_or_else(|| malformed("the batch has more messages than it declares"))
    }
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0_u64;
    for (at, byte) in bytes.iter().take(10).enumerate() {
        zigzag |= u64::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            *bytes = &bytes[at + 1..];
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}

/// The outer `None` means malformed, and the inner one null.
#[inline]
fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_varint(bytes)? {
        -1 => Some(None),
        length => bytes.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn put_varint(out: &mut Vec<u8>, number: i64) {
    let mut rest = zigzag(number);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn varint_size(number: i64) -> usize {
    (zigzag(number) | 1).ilog2() as usize / 7 + 1
}

fn length(bytes: Option<&[u8]>) -> i64 {
    bytes.map_or(-1, |bytes| bytes.len() as i64)
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, length(bytes));
    out.extend_from_slice(bytes.unwrap_or_default());
}

fn bytes_size(bytes: Option<&[u8]>) -> usize {
    varint_size(length(bytes)) + bytes.map_or(0, <[u8]>::len)
}

/// Writes uncompressed batches. Offsets must ascend, and may have gaps.
#[derive(Debug, Default)]
pub struct BatchWriter {
    out: Vec<u8>,
    producer: Option<Producer>,
    open: Option<OpenBatch>,
}

#[derive(Clone, Copy, Debug)]
struct OpenBatch {
    /// The position of its header in the output.
    start: usize,
    attributes: i16,
    offsets: (u64, u64),
    first_timestamp: i64,
    max_timestamp: i64,
    count: i32,
}

impl BatchWriter {
    /// The size of the batch that [`Self::skip_to`] writes.
    pub const SKIP_BYTES: usize = HEADER_BYTES + MESSAGE_BYTES_MIN + COMMIT_MARKER.0.len() + COMMIT_MARKER.1.len();

    pub fn new(producer: Option<Producer>, capacity: usize) -> Self {
        Self { out: Vec::with_capacity(capacity), producer, open: None }
    }

    /// Appends a message, unless the output would grow beyond `bytes_max`. Returns whether it did.
    pub fn push(&mut self, offset: u64, message: &Message<'_>, bytes_max: usize) -> bool {
        let deltas = self.open.and_then(|open| {
            let offset = i32::try_from(offset - open.offsets.0).ok()?;
            Some((message.timestamp.checked_sub(open.first_timestamp)?, i64::from(offset)))
        });
        let (time_delta, offset_delta) = deltas.unwrap_or_default();
        let headers = message.headers.iter().map(|(name, value)| bytes_size(Some(name)) + bytes_size(*value));
        let numbers = [time_delta, offset_delta, message.headers.len() as i64].map(varint_size);
        let size = 1 + bytes_size(message.key) + bytes_size(message.value) + headers.chain(numbers).sum::<usize>();
        let header = if deltas.is_some() { 0 } else { HEADER_BYTES };
        if self.out.len() + header + varint_size(size as i64) + size > bytes_max {
            return false;
        }
        if deltas.is_none() {
            self.begin(offset, message.timestamp);
        }
        let out = &mut self.out;
        put_varint(out, size as i64);
        out.push(0);
        put_varint(out, time_delta);
        put_varint(out, offset_delta);
        put_bytes(out, message.key);
        put_bytes(out, message.value);
        put_varint(out, message.headers.len() as i64);
        for (name, value) in message.headers {
            put_bytes(out, Some(name));
            put_bytes(out, *value);
        }
        let open = self.open.as_mut().expect("a batch was begun");
        (open.offsets.1, open.count) = (offset, open.count + 1);
        open.max_timestamp = open.max_timestamp.max(message.timestamp);
        true
    }

    /// Moves a consumer to offset `next` with a control batch, which clients do not show. Several of them fail on an empty batch.
    pub fn skip_to(&mut self, next: u64, timestamp: i64) {
        self.close();
        let marker = Message { timestamp, key: Some(COMMIT_MARKER.0), value: Some(COMMIT_MARKER.1), headers: &[] };
        self.push(next - 1, &marker, usize::MAX);
        self.open = self.open.map(|open| OpenBatch { attributes: CONTROL, ..open });
        self.close();
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.close();
        self.out
    }

    fn begin(&mut self, offset: u64, time: i64) {
        self.close();
        let (start, offsets) = (self.out.len(), (offset, offset));
        self.open =
            Some(OpenBatch { start, attributes: 0, offsets, first_timestamp: time, max_timestamp: time, count: 0 });
        self.out.resize(start + HEADER_BYTES, 0);
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        let batch = &mut self.out[open.start..];
        let length = i32::try_from(batch.len() - LENGTH_END).expect("a batch is far below 2 GiB");
        let last_delta = i32::try_from(open.offsets.1 - open.offsets.0).expect("a larger delta begins a batch");
        let (id, epoch, sequence) = self.producer.map_or((-1, -1, u32::MAX), |own| (own.id, own.epoch, own.sequence));
        let header: [&[u8]; 13] = [
            &open.offsets.0.to_be_bytes(),
            &length.to_be_bytes(),
            &(-1_i32).to_be_bytes(),
            &[VERSION],
            &[0; 4],
            &open.attributes.to_be_bytes(),
            &last_delta.to_be_bytes(),
            &open.first_timestamp.to_be_bytes(),
            &open.max_timestamp.to_be_bytes(),
            &i64::to_be_bytes(id),
            &i16::to_be_bytes(epoch),
            &sequence.to_be_bytes(),
            &open.count.to_be_bytes(),
        ];
        batch[..HEADER_BYTES].copy_from_slice(&header.concat());
        let checksum = crc32c::crc32c(&batch[CHECKED_FROM..]);
        batch[VERSION_AT + 1..CHECKED_FROM].copy_from_slice(&checksum.to_be_bytes());
    }
}
