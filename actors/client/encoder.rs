//! Encodes Loki push bodies. It is written by hand so that it shares no code with the node's decoder, which it tests.
//!
//! A push body is this protobuf message, compressed as a snappy block:
//!
//! ```text
//! PushRequest { 1 streams*: { 1 labels: string, 2 entries*: {
//!     1 timestamp: { 1 seconds: int64, 2 nanos: int32 }, 2 line: string, 3 metadata*: { 1 name: string, 2 value: string } } } }
//! ```
//!
//! Millpond adds `1000 message_key: string` to an entry. Loki and earlier releases skip it.

use bytes::Bytes;

/// One stream of a push body, encoded incrementally.
#[derive(Clone, Debug)]
pub struct PushStreamEncoder {
    labels: String,
    entries: Vec<u8>,
    scratch: Vec<u8>,
    records: usize,
    line_bytes: usize,
}

impl PushStreamEncoder {
    /// Creates an empty stream. `labels` uses LogQL syntax, such as `{a="b"}`.
    pub fn new(labels: impl Into<String>) -> Self {
        Self { labels: labels.into(), entries: Vec::new(), scratch: Vec::new(), records: 0, line_bytes: 0 }
    }

    /// Adds a record. `timestamp` is in nanoseconds since the Unix epoch.
    pub fn push<'a>(&mut self, timestamp: i64, line: &str, metadata: impl IntoIterator<Item = (&'a str, &'a str)>) {
        self.push_split(timestamp, line, None, metadata);
    }

    /// Like [`Self::push`], for a record from a JSON document. `message_key` tells the tenant's pipeline which member the line was, and is
    /// empty if the line is the whole document. It is not stored.
    pub fn push_split<'a>(
        &mut self,
        timestamp: i64,
        line: &str,
        message_key: Option<&str>,
        metadata: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) {
        self.scratch.clear();
        let mut time = Vec::with_capacity(16);
        put_varint(&mut time, 1 << 3);
        put_varint(&mut time, timestamp.div_euclid(1_000_000_000).cast_unsigned());
        put_varint(&mut time, 2 << 3);
        put_varint(&mut time, timestamp.rem_euclid(1_000_000_000).cast_unsigned());
        put_bytes(&mut self.scratch, 1, &time);
        put_bytes(&mut self.scratch, 2, line.as_bytes());
        for (name, value) in metadata {
            let mut pair = Vec::with_capacity(name.len() + value.len() + 8);
            put_bytes(&mut pair, 1, name.as_bytes());
            put_bytes(&mut pair, 2, value.as_bytes());
            put_bytes(&mut self.scratch, 3, &pair);
        }
        if let Some(key) = message_key {
            put_bytes(&mut self.scratch, 1000, key.as_bytes());
        }
        put_bytes(&mut self.entries, 2, &self.scratch);
        self.records += 1;
        self.line_bytes += line.len();
    }

    /// Returns the number of records.
    pub fn records(&self) -> usize {
        self.records
    }

    /// Returns the size of the lines, without labels or metadata.
    pub fn line_bytes(&self) -> usize {
        self.line_bytes
    }

    /// Returns the encoded size before compression.
    pub fn encoded_bytes(&self) -> usize {
        self.entries.len() + self.labels.len()
    }
}

/// Encodes and compresses a push body.
pub fn encode<'a>(streams: impl IntoIterator<Item = &'a PushStreamEncoder>) -> Bytes {
    let mut request = Vec::new();
    for stream in streams {
        let mut part = Vec::with_capacity(stream.encoded_bytes() + 16);
        put_bytes(&mut part, 1, stream.labels.as_bytes());
        part.extend_from_slice(&stream.entries);
        put_bytes(&mut request, 1, &part);
    }
    snap::raw::Encoder::new().compress_vec(&request).expect("a body is far below snappy's limit of 4 GiB").into()
}

fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

fn put_bytes(into: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_varint(into, field << 3 | 2);
    put_varint(into, bytes.len() as u64);
    into.extend_from_slice(bytes);
}
