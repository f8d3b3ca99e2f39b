//! The batch: records of one tenant in the order they were sent, as they travel, are logged and wait in the head.
//! Kind 0 of the container in `frame.rs`, with the columns of `column.rs`. Its offsets are relative: the shard
//! gives its first record an offset when it is applied. It does not know shard, entry or key.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::BlockError;
use super::column::{self, BatchColumns};
use super::frame::{self, Container, Deflate};
use super::records::Records;
use super::rows::{Projection, Rows, Stream, Summary};
use crate::limits::BATCH_ROWS_MAX;
use crate::record::StreamRecords;

const KIND: u8 = 0;
/// Levels above cost more than the log gains; those below 1 lose a fifth and more of the size.
const LEVEL: i32 = 1;

/// Encodes batches; keeps its buffers and its zstd context between them.
pub struct Encoder {
    columns: BatchColumns,
    deflate: Deflate,
}

impl Default for Encoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Encoder {
    /// An encoder.
    pub fn new() -> Self {
        Self { columns: BatchColumns::default(), deflate: Deflate::new(LEVEL, 0) }
    }

    /// Encodes the records in their order. The same records give the same bytes.
    ///
    /// # Panics
    /// Where there is no record, or more than `BATCH_ROWS_MAX`.
    pub fn encode(&mut self, tenant: &str, streams: &[StreamRecords]) -> Bytes {
        let rows: usize = streams.iter().map(|stream| stream.records.len()).sum();
        assert!((1..=BATCH_ROWS_MAX).contains(&rows), "a batch of {rows} rows");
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
        self.columns.finish(KIND, &distinct, &mut self.deflate).into()
    }

    /// One batch of the records of several whose streams are kept, in their order; `keeps` is asked with the index of a stream in its
    /// batch.
    fn write(&mut self, batches: &[Rows], keeps: impl Fn(u32) -> bool, packs: bool) -> Result<L0, BlockError> {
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
        self.deflate.packs = packs;
        let block = self.columns.finish(KIND, &distinct, &mut self.deflate);
        self.deflate.packs = true;
        let block = Container::open(block.into(), KIND)?;
        Ok(L0 { block, streams: distinct.into() })
    }
}

thread_local! {
    /// Keeps its buffers and its zstd context from one join to the next.
    static JOINER: RefCell<Encoder> = RefCell::new(Encoder::new());
}

/// One batch of the records of several, one after the other; `packs` says whether it is worth to make it small. It may hold streams
/// of several tenants, and so is none that may travel or be logged.
///
/// # Errors
/// Where one of them is damaged.
///
/// # Panics
/// Where they are none, or have more than `BATCH_ROWS_MAX` records.
pub fn join(batches: &[&L0], packs: bool) -> Result<L0, BlockError> {
    let rows: u32 = batches.iter().map(|batch| batch.len()).sum();
    assert!((1..=BATCH_ROWS_MAX).contains(&(rows as usize)), "a batch of {rows} rows");
    // All are read before the first is written: where one is damaged nothing is left behind.
    let read = batches.iter().map(|batch| batch.rows(0, Projection::ALL)).collect::<Result<Vec<Rows>, _>>()?;
    JOINER.with_borrow_mut(|encoder| encoder.write(&read, |_| true, packs))
}

/// Raw bytes of lines and metadata that a batch says it holds, before it is opened; 0 where it is none.
pub fn raw_bytes(batch: &[u8]) -> u64 {
    frame::raw_bytes(batch)
}

/// A batch whose header, directory and streams are known to be right; cheap to clone.
#[derive(Clone, Debug)]
pub struct L0 {
    block: Container,
    streams: Arc<[Stream]>,
}

impl L0 {
    /// Checks header, directory and streams; inflates nothing else.
    pub fn open(bytes: Bytes) -> Result<Self, BlockError> {
        let block = Container::open(bytes, KIND)?;
        let head = &block.head;
        if head.rows as usize > BATCH_ROWS_MAX || head.first_offset != 0 || head.last_offset != u64::from(head.rows) - 1
        {
            return Err(BlockError::Malformed { part: "rows" });
        }
        let streams = column::streams(&block)?;
        if streams.iter().any(|stream| stream.tenant != streams[0].tenant) {
            return Err(BlockError::Malformed { part: "tenant" });
        }
        Ok(Self { block, streams: streams.into() })
    }

    /// How many records it holds.
    pub fn len(&self) -> u32 {
        self.block.head.rows
    }

    /// Whether it holds none; it never does.
    pub fn is_empty(&self) -> bool {
        self.block.head.rows == 0
    }

    /// What it spans once its first record has the offset `base`.
    pub fn summary(&self, base: u64) -> Summary {
        let head = &self.block.head;
        Summary {
            first_offset: base,
            last_offset: base.saturating_add(head.last_offset),
            rows: u64::from(head.rows),
            min_timestamp: head.min_timestamp,
            max_timestamp: head.max_timestamp,
            raw_bytes: head.raw_bytes,
        }
    }

    /// Its distinct streams, all of one tenant.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// The same batch with streams that compare equal to its own: labels that are known elsewhere are then held once.
    ///
    /// # Panics
    /// Where a stream is not equal to the batch's own.
    pub fn share_streams(mut self, same: Vec<Stream>) -> Self {
        assert!(*self.streams == same, "a batch keeps its streams");
        self.streams = same.into();
        self
    }

    /// The same without the records of some streams; `keep` says of each stream whether they stay.
    ///
    /// # Errors
    /// Where it is damaged.
    ///
    /// # Panics
    /// Where nothing would stay.
    pub fn only(&self, keep: &[bool]) -> Result<Self, BlockError> {
        let rows = self.rows(0, Projection::ALL)?;
        JOINER.with_borrow_mut(|encoder| encoder.write(&[rows], |stream| keep[stream as usize], true))
    }

    /// What it takes in memory, labels that are shared not counted.
    pub fn memory(&self) -> u64 {
        let streams = self.streams.len() * size_of::<Stream>();
        (size_of::<Self>() + self.block.memory() + streams) as u64
    }

    /// The tenant of all its records.
    pub fn tenant(&self) -> &str {
        &self.streams[0].tenant
    }

    /// The batch as it was encoded.
    pub fn bytes(&self) -> &Bytes {
        self.block.bytes()
    }

    /// Its records, of which each column is read when it is first needed; the first has the offset `base`.
    pub fn records(&self, base: u64) -> Result<Records, BlockError> {
        Records::open(&self.block, &self.streams, Some(base))
    }

    /// Decodes its records, in the order they were sent; verifies the checksum of everything it reads.
    pub fn rows(&self, base: u64, projection: Projection) -> Result<Rows, BlockError> {
        self.records(base)?.into_rows(projection)
    }
}
