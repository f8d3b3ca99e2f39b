//! The batch format: one tenant's records in the order they were sent. Used between nodes, in the Raft log and in the head.
//!
//! It is kind 0 of the container in `frame.rs`, with the columns of `column.rs`. Offsets are relative: the shard assigns the base offset
//! when it applies the batch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::limits::BATCH_ROWS_MAX;
use millpond_base::record::StreamRecords;

use super::BlockError;
use super::column::{self, BatchColumnsBuilder};
use super::frame::{self, BlockContainer, BlockWriter};
use super::records::RecordReader;
use super::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};

const KIND: u8 = 0;
/// The zstd level. Higher levels cost more than they save in the Raft log, and levels below 1 compress at least 20% worse.
const COMPRESSION_LEVEL: i32 = 1;

/// Encodes batches, reusing its buffers and zstd context.
pub struct BatchEncoder {
    columns: BatchColumnsBuilder,
    writer: BlockWriter,
}

impl Default for BatchEncoder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchEncoder {
    pub fn new() -> Self {
        Self { columns: BatchColumnsBuilder::default(), writer: BlockWriter::new(COMPRESSION_LEVEL, 0) }
    }

    /// Encodes the records in order. The output is deterministic.
    ///
    /// # Panics
    /// If there are no records or more than `BATCH_ROWS_MAX`.
    pub fn encode(&mut self, tenant: &str, streams: &[StreamRecords]) -> Bytes {
        let rows: usize = streams.iter().map(|stream| stream.records.len()).sum();
        assert!((1..=BATCH_ROWS_MAX).contains(&rows), "invalid batch size: {rows} rows");
        let tenant: Arc<str> = tenant.into();
        let mut distinct: Vec<Stream> = Vec::with_capacity(streams.len());
        let mut offset = 0;
        let mut seen = BTreeMap::new();
        for stream in streams.iter().filter(|stream| !stream.records.is_empty()) {
            let index = *seen.entry(&stream.labels).or_insert_with(|| {
                distinct.push(Stream { tenant: tenant.clone(), labels: stream.labels.clone() });
                u32::try_from(distinct.len() - 1).expect("no more streams than rows")
            });
            for record in &stream.records {
                let metadata = record.metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
                self.columns.push(index, offset, record.timestamp, record.line.as_bytes(), metadata);
                offset += 1;
            }
        }
        self.columns.finish(KIND, &distinct, &mut self.writer).into()
    }

    /// Concatenates `batches` into one, including only the streams for which `keeps` returns true. `keeps` receives a stream's index within
    /// its own batch.
    fn write(
        &mut self,
        batches: &[DecodedRows],
        keeps: impl Fn(u32) -> bool,
        compress: bool,
    ) -> Result<EncodedBatch, BlockError> {
        let (mut distinct, mut seen, mut offset) = (Vec::new(), BTreeMap::new(), 0);
        for rows in batches {
            let mut indexes = Vec::with_capacity(rows.streams().len());
            for (at, stream) in (0..).zip(rows.streams()) {
                let next = u32::try_from(distinct.len()).expect("no more streams than rows");
                let index = if keeps(at) { *seen.entry(stream).or_insert(next) } else { next };
                if index == next && keeps(at) {
                    distinct.push(stream.clone());
                }
                indexes.push(index);
            }
            for (row, stream) in rows.stream_indexes().iter().enumerate().filter(|(_, stream)| keeps(**stream)) {
                let metadata = rows.metadata_bytes(row);
                let (stream, line) = (indexes[*stream as usize], rows.line(row).as_bytes());
                self.columns.push(stream, offset, rows.timestamp(row), line, metadata);
                offset += 1;
            }
        }
        self.writer.compress = compress;
        let block = self.columns.finish(KIND, &distinct, &mut self.writer);
        self.writer.compress = true;
        let block = BlockContainer::open(block.into(), KIND)?;
        Ok(EncodedBatch { block, streams: distinct.into() })
    }
}

thread_local! {
    /// The encoder for joining and filtering batches, kept to reuse its buffers and zstd context.
    static JOINER: RefCell<BatchEncoder> = RefCell::new(BatchEncoder::new());
}

/// Concatenates batches into one, compressing it if `compress` is set. The result may mix tenants, so it must not be sent to other nodes or
/// written to the Raft log.
///
/// # Errors
/// If a batch is corrupt.
///
/// # Panics
/// If `batches` is empty or has more than `BATCH_ROWS_MAX` records in total.
pub fn join(batches: &[&EncodedBatch], compress: bool) -> Result<EncodedBatch, BlockError> {
    let rows: u32 = batches.iter().map(|batch| batch.len()).sum();
    assert!((1..=BATCH_ROWS_MAX).contains(&(rows as usize)), "invalid batch size: {rows} rows");
    // Decode all batches first, so that a corrupt one leaves no partial state in the shared encoder.
    let read =
        batches.iter().map(|batch| batch.rows(0, ColumnProjection::ALL)).collect::<Result<Vec<DecodedRows>, _>>()?;
    JOINER.with_borrow_mut(|encoder| encoder.write(&read, |_| true, compress))
}

/// Returns the uncompressed size from a batch's header without validating it, or 0 if the header is incomplete.
pub fn raw_bytes(batch: &[u8]) -> u64 {
    frame::raw_bytes(batch)
}

/// A batch with a validated header, directory and stream list. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EncodedBatch {
    block: BlockContainer,
    streams: Arc<[Stream]>,
}

impl EncodedBatch {
    /// Validates the header, directory and streams, without decompressing other columns.
    pub fn open(bytes: Bytes) -> Result<Self, BlockError> {
        let block = BlockContainer::open(bytes, KIND)?;
        let header = &block.header;
        if header.rows as usize > BATCH_ROWS_MAX
            || header.first_offset != 0
            || header.last_offset != u64::from(header.rows) - 1
        {
            return Err(BlockError::Malformed { part: "rows" });
        }
        let streams = column::streams(&block)?;
        if streams.iter().any(|stream| stream.tenant != streams[0].tenant) {
            return Err(BlockError::Malformed { part: "tenant" });
        }
        Ok(Self { block, streams: streams.into() })
    }

    /// Returns the number of records.
    pub fn len(&self) -> u32 {
        self.block.header.rows
    }

    /// Always false: a batch has at least one record.
    pub fn is_empty(&self) -> bool {
        self.block.header.rows == 0
    }

    /// Returns the batch's offset range, time range and size, given that its first record has offset `base`.
    pub fn summary(&self, base: u64) -> RecordsSummary {
        let own = self.block.header.summary();
        RecordsSummary { first_offset: base, last_offset: base.saturating_add(own.last_offset), ..own }
    }

    /// Returns the batch's distinct streams. They all belong to one tenant, unless the batch was made by `join`.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Replaces the streams with equal ones, to share label allocations with the caller.
    ///
    /// # Panics
    /// If `same` differs from the batch's streams.
    pub fn share_streams(mut self, same: Vec<Stream>) -> Self {
        assert!(*self.streams == same, "the replacement streams must equal the batch's streams");
        self.streams = same.into();
        self
    }

    /// Returns a batch with only the streams whose entry in `keep` is true.
    ///
    /// # Errors
    /// If the batch is corrupt.
    ///
    /// # Panics
    /// If no record would remain.
    pub fn filter_streams(&self, keep: &[bool]) -> Result<Self, BlockError> {
        let rows = self.rows(0, ColumnProjection::ALL)?;
        JOINER.with_borrow_mut(|encoder| encoder.write(&[rows], |stream| keep[stream as usize], true))
    }

    /// Returns the memory used in bytes, excluding shared labels.
    pub fn memory(&self) -> u64 {
        let streams = self.streams.len() * size_of::<Stream>();
        (size_of::<Self>() + self.block.memory() + streams) as u64
    }

    pub fn tenant(&self) -> &str {
        &self.streams[0].tenant
    }

    /// Returns the encoded batch.
    pub fn bytes(&self) -> &Bytes {
        self.block.bytes()
    }

    /// Returns a lazy reader of the batch's records. `base` is the shard offset of the first record.
    pub fn records(&self, base: u64) -> Result<RecordReader, BlockError> {
        RecordReader::open(&self.block, &self.streams, Some(base))
    }

    /// Decodes the records in the order they were sent, verifying the checksum of every frame read.
    pub fn rows(&self, base: u64, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        self.records(base)?.into_rows(projection)
    }
}
