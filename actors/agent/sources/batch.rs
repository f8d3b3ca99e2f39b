//! Collects records into a push body.

use std::collections::HashMap;

use bytes::Bytes;
use millpond_client::http::{self, PushStreamEncoder};
use millpond_decode::normalize::RawRecord;

use super::limits::{BATCH_BYTES, BATCH_INPUT_BYTES_MAX};

/// Records, and the positions that hold once they are durable. The two must be saved atomically, and batches in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// A Loki push request as protobuf, compressed with Snappy. Empty if there are no records.
    pub body: Bytes,
    pub records: usize,
    /// The size of the lines, without labels or fields.
    pub line_bytes: usize,
    /// The size of the input that was read.
    pub read_bytes: u64,
    /// The positions to set, or with `None` to remove.
    pub positions: Vec<(String, Option<Vec<u8>>)>,
}

#[derive(Default)]
pub(super) struct BatchBuilder {
    streams: Vec<(String, PushStreamEncoder)>,
    /// The index of each stream by its selector, and that of the last record.
    indexes: HashMap<String, usize>,
    current: usize,
    encoded_bytes: usize,
    pub(super) read_bytes: u64,
    pub(super) positions: Vec<(String, Option<Vec<u8>>)>,
    /// Whether the work that is allowed for one call is done, although the batch is not full.
    pub(super) is_out_of_time: bool,
    /// The last timestamp given to a record that had none.
    last_time: i64,
}

impl BatchBuilder {
    pub(super) fn push(&mut self, selector: &str, record: &RawRecord, now: i64) {
        if self.streams.get(self.current).is_none_or(|(current, _)| current != selector) {
            self.current = self.indexes.get(selector).copied().unwrap_or_else(|| {
                self.indexes.insert(selector.to_owned(), self.streams.len());
                self.streams.push((selector.to_owned(), PushStreamEncoder::new(selector)));
                self.encoded_bytes += selector.len();
                self.streams.len() - 1
            });
        }
        // Lines without a timestamp get strictly increasing ones, which preserves their order.
        let time = record.time.nanos().unwrap_or_else(|| {
            self.last_time = now.max(self.last_time + 1);
            self.last_time
        });
        let (_, stream) = &mut self.streams[self.current];
        let before = stream.encoded_bytes();
        stream.push_split(
            time,
            record.text.as_str(),
            record.message_key.as_ref().map(|key| key.as_str()),
            record.fields.iter().map(|(name, value)| (name.as_str(), value.as_str())),
        );
        self.encoded_bytes += stream.encoded_bytes() - before;
    }

    pub(super) fn is_full(&self) -> bool {
        self.encoded_bytes >= BATCH_BYTES || self.read_bytes >= BATCH_INPUT_BYTES_MAX || self.is_out_of_time
    }

    /// Returns the batch and starts a new one, or returns `None` if nothing has happened.
    pub(super) fn finish(&mut self) -> Option<Batch> {
        let is_empty =
            self.streams.is_empty() && self.positions.is_empty() && self.read_bytes == 0 && !self.is_out_of_time;
        // A clock that was wrong and has been corrected must not leave its mark on later records.
        let last_time = if is_empty { 0 } else { self.last_time };
        let Self { streams, read_bytes, positions, .. } =
            std::mem::replace(self, Self { last_time, ..Self::default() });
        let encoders = || streams.iter().map(|(_, stream)| stream);
        (!is_empty).then(|| Batch {
            body: if streams.is_empty() { Bytes::new() } else { http::encode(encoders()) },
            records: encoders().map(PushStreamEncoder::records).sum(),
            line_bytes: encoders().map(PushStreamEncoder::line_bytes).sum(),
            read_bytes,
            positions,
        })
    }
}
