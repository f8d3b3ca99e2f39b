//! Converts a backed-up segment into restore requests, and decodes those requests on the receiving node.
//!
//! A request body is one batch (block kind 0) with records of one tenant, and each stream's records are in offset order. Each request's
//! idempotency key is derived from the backup, the segment and the request's number within it, so a repeated restore sends the same records
//! with the same keys. The records are not validated again: they are restored exactly as they were stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::{BackupError, BackupSegmentEntry};
use crate::block::l0::{BatchEncoder, EncodedBatch};
use crate::block::rows::{ColumnProjection, DecodedRows};
use crate::id::{IdempotencyKey, ShardId};
use crate::label::Labels;
use crate::limits::{BATCH_RAW_BYTES_MAX, BATCH_ROWS_MAX, RESTORE_REQUEST_RAW_BYTES};
use crate::record::{Record, SharedText, StreamRecords};

/// The bytes counted in addition to text: per record when filling a restore request, and per record, field and label when checking a
/// received record's size. Request splitting counts no more, so an accepted record always fits in a batch.
const OVERHEAD_BYTES: usize = 16;

/// A request that writes a batch of backed-up records to the cluster being restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRequest {
    pub key: IdempotencyKey,
    /// The encoded batch.
    pub body: Bytes,
    /// The number of records.
    pub records: usize,
}

/// Generates the requests that restore one segment, in the order in which they must be stored.
#[derive(Debug)]
pub struct RestoreRequestGenerator {
    rows: Vec<DecodedRows>,
    /// The block and row of each record, in offset order.
    order: Vec<(u32, u32)>,
    at: usize,
    number: u64,
    /// The bytes that identify the backup and segment. They are hashed with each request's number to form its idempotency key.
    seed: Vec<u8>,
}

impl RestoreRequestGenerator {
    /// Prepares the restore requests for a segment, given all of its decoded rows.
    #[must_use]
    pub fn new(backup: &str, shard: ShardId, entry: &BackupSegmentEntry, rows: Vec<DecodedRows>) -> Self {
        let number = |number: usize| u32::try_from(number).expect("bounded by the size of a segment and a block");
        let mut order: Vec<(u32, u32)> = (0..rows.len())
            .flat_map(|block| (0..rows[block].len()).map(move |row| (number(block), number(row))))
            .collect();
        order.sort_unstable_by_key(|(block, row)| rows[*block as usize].offset(*row as usize));
        let mut seed = b"millpond restore ".to_vec();
        seed.extend_from_slice(backup.as_bytes());
        seed.push(0);
        seed.extend_from_slice(&shard.0.to_le_bytes());
        for number in [entry.from, entry.to] {
            seed.extend_from_slice(&number.to_le_bytes());
        }
        seed.extend_from_slice(&entry.digest.to_le_bytes());
        Self { rows, order, at: 0, number: 0, seed }
    }

    /// Returns the number of records not yet included in a request.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.order.len() - self.at
    }

    /// Returns the next request, or `None` after the last record.
    pub fn next(&mut self, encoder: &mut BatchEncoder) -> Option<RestoreRequest> {
        let row_at = |at: usize| {
            let (block, row) = self.order[at];
            (&self.rows[block as usize], row as usize)
        };
        let (first, row) = self.order.get(self.at).map(|_| row_at(self.at))?;
        let tenant: Arc<str> = first.tenant(row).into();
        let mut streams: Vec<StreamRecords> = Vec::new();
        let mut known: BTreeMap<Labels, usize> = BTreeMap::new();
        let (mut bytes, mut records) = (0, 0);
        while self.at + records < self.order.len() && records < BATCH_ROWS_MAX && bytes < RESTORE_REQUEST_RAW_BYTES {
            let (rows, row) = row_at(self.at + records);
            if rows.tenant(row) != &*tenant {
                break;
            }
            let labels = rows.stream(row);
            let of_stream = *known.entry(labels.clone()).or_insert_with(|| {
                bytes += labels.raw_bytes();
                streams.push(StreamRecords { labels: labels.clone(), records: Vec::new() });
                streams.len() - 1
            });
            let record = record_of(rows, row);
            bytes += record.raw_bytes() + OVERHEAD_BYTES;
            records += 1;
            streams[of_stream].records.push(record);
        }
        let mut hash = Xxh3::new();
        hash.update(&self.seed);
        hash.update(&self.number.to_le_bytes());
        self.at += records;
        self.number += 1;
        Some(RestoreRequest { key: IdempotencyKey(hash.digest128()), body: encoder.encode(&tenant, &streams), records })
    }
}

fn record_of(rows: &DecodedRows, row: usize) -> Record {
    let metadata = rows.metadata(row).map(|(name, value)| (SharedText::from(name), SharedText::from(value)));
    Record { timestamp: rows.timestamp(row), line: rows.line(row).into(), metadata: metadata.collect() }
}

/// Decodes a request body into its tenant and records, preserving their order.
///
/// # Errors
/// Fails if the body is not a valid batch or a record is larger than any that could have been stored.
pub fn decode(body: Bytes) -> Result<(Arc<str>, Vec<StreamRecords>), BackupError> {
    let batch = EncodedBatch::open(body).map_err(|_| BackupError::InvalidRequest("it is not a complete batch"))?;
    let rows = batch.rows(0, ColumnProjection::ALL).map_err(|_| BackupError::InvalidRequest("its batch is damaged"))?;
    let mut streams: Vec<StreamRecords> = Vec::new();
    let mut last = None;
    for (row, stream) in rows.stream_indexes().iter().enumerate() {
        let (record, labels) = (record_of(&rows, row), rows.stream(row));
        let fields = 1 + record.metadata.len() + labels.len();
        if record.raw_bytes() + labels.raw_bytes() + fields * OVERHEAD_BYTES > BATCH_RAW_BYTES_MAX {
            return Err(BackupError::InvalidRequest("a record exceeds the maximum size"));
        }
        if last != Some(stream) {
            streams.push(StreamRecords { labels: labels.clone(), records: Vec::new() });
        }
        last = Some(stream);
        streams.last_mut().expect("a stream was pushed for the first row").records.push(record);
    }
    Ok((batch.tenant().into(), streams))
}
