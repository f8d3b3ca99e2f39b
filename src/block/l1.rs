//! The sealed block: records in the order of tenant, stream, time and offset, as segments keep them. Kind 1 of the
//! container in `frame.rs`, with the columns of `column.rs`. It does not know segment or shard.

use std::sync::Arc;

use bytes::Bytes;

use super::BlockError;
use super::column::{self, SealedColumns};
use super::digest::digest;
use super::frame::{BlockBytes, Container, Deflate};
use super::records::Records;
use super::rows::{Projection, Rows, Stream, Summary};
use super::text::{CutLines, Line, Text};
use crate::limits::{BLOCK_INFLATED_BYTES_MAX, BLOCK_RAW_BYTES, BLOCK_ROWS_MAX};

const KIND: u8 = 1;
/// Measured on real logs sorted by stream: level 3 saves 4 % over level 1.
const LEVEL: i32 = 3;
/// Measured on the same: shorter repetitions save nothing, and the indexes take half as long again to read.
const MATCH_LEAST: u32 = 6;

/// Encodes sealed blocks row by row; keeps its buffers and its zstd context between them.
pub struct Encoder {
    columns: SealedColumns,
    streams: Vec<Stream>,
    /// What the labels take: a stream per row may outgrow the lines.
    label_bytes: usize,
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
        Self {
            columns: SealedColumns::new(),
            streams: Vec::new(),
            label_bytes: 0,
            deflate: Deflate::new(LEVEL, MATCH_LEAST),
        }
    }

    /// Adds a row. Rows come in the order of stream, time and offset; the caller sorts.
    pub fn push<'a>(
        &mut self,
        stream: &Stream,
        offset: u64,
        timestamp: i64,
        line: &[u8],
        metadata: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        let stream = self.index(stream);
        self.columns.push(stream, offset, timestamp, Line::Whole(line), metadata);
    }

    /// The same for a row of another sealed block, whose line need not be cut again.
    pub fn push_cut(&mut self, stream: &Stream, CutRows { rows, lines }: &CutRows, row: usize) {
        let stream = self.index(stream);
        self.columns.push(stream, rows.offset(row), rows.timestamp(row), lines.get(row), rows.metadata_bytes(row));
    }

    fn index(&mut self, stream: &Stream) -> u32 {
        if self.streams.last().is_none_or(|last| last.place() != stream.place() && last != stream) {
            self.streams.push(stream.clone());
            self.label_bytes += stream.labels.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>();
        }
        u32::try_from(self.streams.len() - 1).expect("no more streams than rows")
    }

    /// Whether the block has its size and should be finished before the next row.
    pub fn is_full(&self) -> bool {
        self.columns.raw_bytes() + self.label_bytes as u64 >= BLOCK_RAW_BYTES as u64
            || self.columns.rows() >= BLOCK_ROWS_MAX
    }

    /// Whether it has no row.
    pub fn is_empty(&self) -> bool {
        self.columns.rows() == 0
    }

    /// Writes the block and starts the next. The same rows give the same bytes.
    ///
    /// # Panics
    /// Where it has no row.
    pub fn finish(&mut self) -> Bytes {
        let block = self.columns.finish(KIND, &self.streams, &mut self.deflate);
        self.streams.clear();
        self.label_bytes = 0;
        block.into()
    }
}

/// The records of a sealed block on their way into another. Their lines stay templates and values.
#[derive(Debug)]
pub struct CutRows {
    rows: Rows,
    lines: CutLines,
}

impl CutRows {
    /// All of them but the lines.
    pub fn rows(&self) -> &Rows {
        &self.rows
    }
}

/// A sealed block whose header, directory and streams are known to be right; cheap to clone.
#[derive(Clone, Debug)]
pub struct L1 {
    block: Container,
    streams: Arc<[Stream]>,
}

impl L1 {
    /// Checks header, directory and streams of a block in memory; inflates nothing else.
    pub fn open(bytes: Bytes) -> Result<Self, BlockError> {
        let block = Container::open(bytes, KIND)?;
        let streams = column::streams(&block)?.into();
        Self::with(block, streams)
    }

    /// The same of a block of `len` bytes that lies elsewhere, whose streams are known there: to read them from the block takes
    /// longer than most searches of it. Of the rest only the columns are read that are needed.
    pub fn open_at(place: Arc<dyn BlockBytes>, len: usize, streams: Arc<[Stream]>) -> Result<Self, BlockError> {
        Self::with(Container::open_at(place, len, KIND)?, streams)
    }

    fn with(block: Container, streams: Arc<[Stream]>) -> Result<Self, BlockError> {
        if streams.len() != block.head.streams as usize || !streams.is_sorted_by(|a, b| a < b) {
            return Err(BlockError::Malformed { part: "order of streams" });
        }
        Ok(Self { block, streams })
    }

    /// What it spans.
    pub fn summary(&self) -> Summary {
        let head = &self.block.head;
        Summary {
            first_offset: head.first_offset,
            last_offset: head.last_offset,
            rows: u64::from(head.rows),
            min_timestamp: head.min_timestamp,
            max_timestamp: head.max_timestamp,
            raw_bytes: head.raw_bytes,
        }
    }

    /// Its distinct streams, sorted.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Name, stored bytes and raw bytes of each column.
    pub fn sizes(&self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        self.block.sizes()
    }

    /// Its records, of which each column is read when it is first needed.
    pub fn records(&self) -> Result<Records, BlockError> {
        Records::open(&self.block, &self.streams, None)
    }

    /// Its records for [`Encoder::push_cut`].
    pub fn cut_rows(&self) -> Result<CutRows, BlockError> {
        let rows = self.rows(Projection { lines: false, metadata: true })?;
        let lines = CutLines::new(&Text::of_lines(&self.block)?)?;
        let bytes: usize = (0..rows.len()).map(|row| lines.get(row).len()).sum();
        rows.check_raw_bytes(bytes, self.block.head.raw_bytes)?;
        Ok(CutRows { rows, lines })
    }

    /// What [`Rows::digest`] makes of its records. Each line is hashed as it is rebuilt, and is not checked for UTF-8: an equal digest
    /// proves that.
    pub fn digest(&self) -> Result<u128, BlockError> {
        let (rows, text) = (self.rows(Projection { lines: false, metadata: true })?, Text::of_lines(&self.block)?);
        let (mut lines, mut bytes) = (text.all_lines()?, 0);
        let digest = digest(&rows, |row, out| {
            let start = out.len();
            lines.write(row, true, out)?;
            bytes += out.len() - start;
            if bytes <= BLOCK_INFLATED_BYTES_MAX { Ok(()) } else { Err(BlockError::Malformed { part: "lines" }) }
        })?;
        rows.check_raw_bytes(bytes, self.block.head.raw_bytes)?;
        Ok(digest)
    }

    /// Decodes its records, in the order of stream, time and offset; verifies the checksum of everything it reads.
    pub fn rows(&self, projection: Projection) -> Result<Rows, BlockError> {
        self.records()?.into_rows(projection)
    }
}
