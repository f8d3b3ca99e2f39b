//! The sealed block format, used in segments: records sorted by tenant, stream, timestamp and offset.
//!
//! It is kind 1 of the container in `frame.rs`, with the columns of `column.rs`.

use std::sync::Arc;

use bytes::Bytes;
use millpond_base::limits::{BLOCK_DECOMPRESSED_BYTES_MAX, BLOCK_RAW_BYTES, BLOCK_ROWS_MAX};

use super::BlockError;
use super::column::{self, SealedBlockColumnsBuilder};
use super::digest::digest;
use super::fields::FieldsReader;
use super::frame::{BlockContainer, BlockFormat, BlockReadAt, BlockWriter};
use super::records::RecordReader;
use super::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use super::text::{LineInput, TemplatedText, TokenizedLines};

const KIND: u8 = 1;
/// The zstd level. On real logs sorted by stream, level 3 saves 4% over level 1.
const COMPRESSION_LEVEL: i32 = 3;
/// The minimum zstd match length. On real logs, shorter matches save nothing and make dictionary-encoded columns take 50% longer to read.
const MIN_MATCH_LEN: u32 = 6;

/// Encodes sealed blocks row by row, reusing its buffers and zstd context.
pub struct BlockEncoder {
    columns: SealedBlockColumnsBuilder,
    streams: Vec<Stream>,
    /// The total size of the block's stream labels, which can exceed that of its lines if each row has its own stream.
    label_bytes: usize,
    writer: BlockWriter,
}

impl BlockEncoder {
    pub fn new(format: BlockFormat) -> Self {
        Self {
            columns: SealedBlockColumnsBuilder::new(format),
            streams: Vec::new(),
            label_bytes: 0,
            writer: BlockWriter::new(COMPRESSION_LEVEL, MIN_MATCH_LEN),
        }
    }

    /// Adds a row. The caller must add rows sorted by stream, timestamp and offset.
    pub fn push<'a>(
        &mut self,
        stream: &Stream,
        offset: u64,
        timestamp: i64,
        line: &[u8],
        metadata: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        let stream = self.index(stream);
        self.columns.push(stream, offset, timestamp, LineInput::Whole(line), metadata);
    }

    /// Adds a row from another sealed block during compaction. Its line is already split into template and values, so it is not tokenized
    /// again.
    pub fn push_tokenized(&mut self, stream: &Stream, TokenizedRows { rows, lines }: &TokenizedRows, row: usize) {
        let stream = self.index(stream);
        self.columns.push(stream, rows.offset(row), rows.timestamp(row), lines.get(row), rows.metadata_bytes(row));
    }

    fn index(&mut self, stream: &Stream) -> u32 {
        if self.streams.last().is_none_or(|last| last.address() != stream.address() && last != stream) {
            self.streams.push(stream.clone());
            self.label_bytes += stream.labels.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>();
        }
        u32::try_from(self.streams.len() - 1).expect("no more streams than rows")
    }

    /// Returns true if the block has reached its target size and should be finished before the next row.
    pub fn is_full(&self) -> bool {
        self.columns.raw_bytes() + self.label_bytes as u64 >= BLOCK_RAW_BYTES as u64
            || self.columns.rows() >= BLOCK_ROWS_MAX
            || self.columns.has_most_schemas()
    }

    pub fn is_empty(&self) -> bool {
        self.columns.rows() == 0
    }

    /// Encodes the block and resets the encoder. The output is deterministic.
    ///
    /// # Panics
    /// If there are no rows.
    pub fn finish(&mut self) -> Bytes {
        let block = self.columns.finish(KIND, &self.streams, &mut self.writer);
        self.streams.clear();
        self.label_bytes = 0;
        block.into()
    }
}

/// The rows of a sealed block, ready for compaction into another. Lines stay split into templates and values.
#[derive(Debug)]
pub struct TokenizedRows {
    rows: DecodedRows,
    lines: TokenizedLines,
}

impl TokenizedRows {
    /// Returns the rows without their lines.
    pub fn rows(&self) -> &DecodedRows {
        &self.rows
    }
}

/// A sealed block with a validated header, directory and stream list. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SealedBlockReader {
    block: BlockContainer,
    streams: Arc<[Stream]>,
}

impl SealedBlockReader {
    /// Opens an in-memory block. Validates the header, directory and streams, without decompressing other columns.
    pub fn open(bytes: Bytes) -> Result<Self, BlockError> {
        let block = BlockContainer::open(bytes, KIND)?;
        let streams = column::streams(&block)?.into();
        Self::with(block, streams)
    }

    /// Opens a block of `len` bytes that is not in memory, reading its columns on demand. The caller supplies the block's streams, because
    /// decoding them takes longer than most searches.
    pub fn open_at(reader: Arc<dyn BlockReadAt>, len: usize, streams: Arc<[Stream]>) -> Result<Self, BlockError> {
        Self::with(BlockContainer::open_at(reader, len, KIND)?, streams)
    }

    fn with(block: BlockContainer, streams: Arc<[Stream]>) -> Result<Self, BlockError> {
        if streams.len() != block.header.streams as usize || !streams.is_sorted_by(|a, b| a < b) {
            return Err(BlockError::Malformed { part: "order of streams" });
        }
        Ok(Self { block, streams })
    }

    pub fn format(&self) -> BlockFormat {
        self.block.header.format
    }

    /// Returns the block's offset range, time range and size.
    pub fn summary(&self) -> RecordsSummary {
        self.block.header.summary()
    }

    /// Returns the distinct streams, sorted.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Returns the column name, stored size and uncompressed size of each frame.
    pub fn sizes(&self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        self.block.sizes()
    }

    /// Returns the length from which a field value that contains a hexadecimal ID, in any case, is that ID and no more.
    pub fn whole_hex_ids_from(&self) -> Result<usize, BlockError> {
        FieldsReader::open(&self.block)?.map_or(Ok(0), |fields| fields.whole_hex_ids_from())
    }

    /// Returns a lazy reader of the records.
    pub fn records(&self) -> Result<RecordReader, BlockError> {
        RecordReader::open(&self.block, &self.streams, None)
    }

    /// Decodes the rows for compaction, leaving each line split into template and values. See [`BlockEncoder::push_tokenized`].
    pub fn tokenized_rows(&self) -> Result<TokenizedRows, BlockError> {
        let rows = self.rows(ColumnProjection { lines: false, metadata: true })?;
        let lines = TokenizedLines::new(&TemplatedText::of_lines(&self.block)?)?;
        let bytes: usize = (0..rows.len()).map(|row| lines.get(row).len()).sum();
        rows.check_raw_bytes(bytes, self.block.header.raw_bytes)?;
        Ok(TokenizedRows { rows, lines })
    }

    /// Computes the order-independent hash of the block's records, like [`DecodedRows::digest`], but hashes each line as it is reconstructed.
    /// Skips UTF-8 validation, which a matching digest makes redundant.
    pub fn digest(&self) -> Result<u128, BlockError> {
        let (rows, text) =
            (self.rows(ColumnProjection { lines: false, metadata: true })?, TemplatedText::of_lines(&self.block)?);
        let (mut lines, mut bytes) = (text.all_lines()?, 0);
        let digest = digest(&rows, |row, out| {
            let start = out.len();
            lines.write(row, true, out)?;
            bytes += out.len() - start;
            if bytes <= BLOCK_DECOMPRESSED_BYTES_MAX { Ok(()) } else { Err(BlockError::Malformed { part: "lines" }) }
        })?;
        rows.check_raw_bytes(bytes, self.block.header.raw_bytes)?;
        Ok(digest)
    }

    /// Decodes the records, sorted by stream, timestamp and offset. Verifies the checksum of every frame read.
    pub fn rows(&self, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        self.records()?.into_rows(projection)
    }
}
