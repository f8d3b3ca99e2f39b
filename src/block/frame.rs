//! The container format of batches and sealed blocks: a header, a directory, and frames. Each frame has its own checksum, so a reader reads
//! and decompresses only the columns it needs.
//!
//! All integers are little-endian. The header has 64 bytes:
//!
//! ```text
//!    0 u32 magic "MPBK"      4 u8  version, 3         5 u8  kind: 0 batch, 1 sealed block
//!    6 u16 frames            8 u32 rows              12 u32 streams
//!   16 u64 lowest offset    24 u64 highest offset (batch: 0 and rows - 1, relative)
//!   32 i64 earliest time    40 i64 latest time       48 u64 uncompressed bytes of lines and metadata
//!   56 u32 length of the whole block                 60 u32 crc32c of bytes 0..60 and the directory
//! ```
//!
//! The directory has a 16-byte entry per frame. The frames follow it in the same order, without gaps.
//!
//! ```text
//!    0 u8  column            1 u8  codec: 0 none, 1 zstd               2 u16 zero
//!    4 u32 stored bytes      8 u32 uncompressed bytes (at most 1 MiB) 12 u32 crc32c of the stored bytes
//! ```
//!
//! A column is the concatenation of its frames and may be split at any byte. [`super::column`] describes the contents.

use std::cell::{OnceCell, RefCell};
use std::fmt;
use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::limits::{
    BATCH_RAW_BYTES_MAX, BLOCK_FRAME_RAW_BYTES_MAX, BLOCK_FRONT_BYTES, BLOCK_INFLATED_BYTES_MAX, BLOCK_ROWS_MAX,
};
use millpond_base::mutant;
use zstd::zstd_safe::CParameter;

use super::{BlockError, once};

const MAGIC: u32 = u32::from_le_bytes(*b"MPBK");
const VERSION: u8 = 3;
const HEAD: usize = 64;
const ENTRY: usize = 16;
/// The offset of the header checksum.
const SUM: usize = 60;
/// The minimum frame size to compress. Below this, the zstd header outweighs the savings.
const COMPRESS_FROM: usize = 64;
/// The minimum block size to compress. For a single-record request, compression would cost more than all other processing. If many such
/// batches arrive, they are joined and compressed then.
const PACK_FROM: usize = 1 << 10;
const AS_IS: u8 = 0;
const ZSTD: u8 = 1;

/// Identifies the column that a frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Column {
    Streams = 1,
    Runs = 2,
    Times = 3,
    Lengths = 4,
    Names = 5,
    Fields = 6,
    Values = 7,
    Lines = 8,
    TimesNoise = 9,
    Offsets = 10,
    Forms = 11,
    FormOf = 12,
    FieldShapes = 13,
    FieldNumbers = 14,
    FieldNoise = 15,
    FieldIndexes = 16,
    FieldHex = 17,
    FieldLengths = 18,
    FieldTexts = 19,
    Templates = 20,
    TemplateOf = 21,
    RawLengths = 22,
    Raw = 23,
    Shapes = 24,
    Numbers = 25,
    Noise = 26,
    Indexes = 27,
    Hex = 28,
    TextTemplates = 29,
    TextTemplateOf = 30,
    TextRawLengths = 31,
    TextRaw = 32,
    TextShapes = 33,
    TextNumbers = 34,
    TextNoise = 35,
    TextIndexes = 36,
    TextHex = 37,
    WordLengths = 38,
    Words = 39,
    Ids = 40,
    Minutes = 41,
    Tallies = 42,
}

impl Column {
    /// Ordered by column number.
    const ALL: [Self; 42] = [
        Self::Streams,
        Self::Runs,
        Self::Times,
        Self::Lengths,
        Self::Names,
        Self::Fields,
        Self::Values,
        Self::Lines,
        Self::TimesNoise,
        Self::Offsets,
        Self::Forms,
        Self::FormOf,
        Self::FieldShapes,
        Self::FieldNumbers,
        Self::FieldNoise,
        Self::FieldIndexes,
        Self::FieldHex,
        Self::FieldLengths,
        Self::FieldTexts,
        Self::Templates,
        Self::TemplateOf,
        Self::RawLengths,
        Self::Raw,
        Self::Shapes,
        Self::Numbers,
        Self::Noise,
        Self::Indexes,
        Self::Hex,
        Self::TextTemplates,
        Self::TextTemplateOf,
        Self::TextRawLengths,
        Self::TextRaw,
        Self::TextShapes,
        Self::TextNumbers,
        Self::TextNoise,
        Self::TextIndexes,
        Self::TextHex,
        Self::WordLengths,
        Self::Words,
        Self::Ids,
        Self::Minutes,
        Self::Tallies,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Streams => "streams",
            Self::Runs => "runs",
            Self::Times => "times",
            Self::Lengths => "lengths",
            Self::Names => "names",
            Self::Fields => "fields",
            Self::Values => "values",
            Self::Lines => "lines",
            Self::TimesNoise => "incompressible times",
            Self::Offsets => "offsets",
            Self::Forms => "field schemas",
            Self::FormOf => "schema of each row",
            Self::FieldShapes => "field encodings",
            Self::FieldNumbers => "field numbers",
            Self::FieldNoise => "incompressible field bytes",
            Self::FieldIndexes => "field indexes",
            Self::FieldHex => "field hex",
            Self::FieldLengths => "field lengths",
            Self::FieldTexts => "field strings",
            Self::Templates => "templates",
            Self::TemplateOf => "template of each row",
            Self::RawLengths => "raw lengths",
            Self::Raw => "raw",
            Self::Shapes => "encodings",
            Self::Numbers => "numbers",
            Self::Noise => "incompressible bytes",
            Self::Indexes => "indexes",
            Self::Hex => "hex",
            Self::TextTemplates => "string templates",
            Self::TextTemplateOf => "template of each string",
            Self::TextRawLengths => "raw string lengths",
            Self::TextRaw => "raw strings",
            Self::TextShapes => "string encodings",
            Self::TextNumbers => "string numbers",
            Self::TextNoise => "incompressible string bytes",
            Self::TextIndexes => "string indexes",
            Self::TextHex => "string hex",
            Self::WordLengths => "word lengths",
            Self::Words => "words",
            Self::Ids => "ids",
            Self::Minutes => "minutes",
            Self::Tallies => "value counts",
        }
    }

    /// Returns true if the column holds random-looking bytes that are not worth compressing.
    fn is_noise(self) -> bool {
        matches!(self, Self::TimesNoise | Self::FieldNoise | Self::Noise | Self::TextNoise | Self::Ids)
    }
}

/// The decoded block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) kind: u8,
    pub(super) rows: u32,
    pub(super) streams: u32,
    pub(super) first_offset: u64,
    pub(super) last_offset: u64,
    pub(super) min_timestamp: i64,
    pub(super) max_timestamp: i64,
    pub(super) raw_bytes: u64,
}

#[derive(Clone, Debug)]
struct Frame {
    column: Column,
    codec: u8,
    at: usize,
    stored: usize,
    raw: usize,
    sum: u32,
}

/// Random access to a block that is not held in memory.
pub trait BlockBytes: Send + Sync + fmt::Debug {
    /// Fills `into` with the bytes at offset `at` of the block.
    ///
    /// # Errors
    /// `BlockError::Cut` if the range extends past the block, and `BlockError::Storage` if the disk read fails.
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError>;
}

/// The bytes of a block: a prefix in memory, and a reader for the rest unless the prefix is the whole block.
#[derive(Clone, Debug)]
struct Source {
    front: Bytes,
    rest: Option<Arc<dyn BlockBytes>>,
}

impl Source {
    fn read(&self, at: usize, len: usize) -> Result<Bytes, BlockError> {
        match &self.rest {
            Some(place) if at + len > self.front.len() => {
                let mut bytes = vec![0; len];
                place.read_at(at, &mut bytes)?;
                Ok(bytes.into())
            }
            Some(_) | None => Ok(self.front.slice(at..at + len)),
        }
    }
}

/// Returns the uncompressed size from a block's header without validating it, or 0 if the header is incomplete.
pub(super) fn raw_bytes(block: &[u8]) -> u64 {
    block.first_chunk::<HEAD>().map_or(0, |head| u64_at(head, 48))
}

/// A block with a validated header and directory.
#[derive(Clone, Debug)]
pub(super) struct Container {
    source: Source,
    pub(super) head: Head,
    frames: Arc<[Frame]>,
}

impl Container {
    /// Opens an in-memory block, validating its header and directory but no frames.
    pub(super) fn open(bytes: Bytes, kind: u8) -> Result<Self, BlockError> {
        let len = bytes.len();
        Self::read(Source { front: bytes, rest: None }, len, kind)
    }

    /// Like `open`, for an external block of `len` bytes. Reads the first `BLOCK_FRONT_BYTES` eagerly.
    pub(super) fn open_at(place: Arc<dyn BlockBytes>, len: usize, kind: u8) -> Result<Self, BlockError> {
        let mut front = vec![0; len.min(BLOCK_FRONT_BYTES)];
        place.read_at(0, &mut front)?;
        Self::read(Source { front: front.into(), rest: Some(place) }, len, kind)
    }

    fn read(source: Source, have: usize, kind: u8) -> Result<Self, BlockError> {
        let cut = |need| BlockError::Cut { have, need };
        let fixed: [u8; HEAD] = *source.front.first_chunk().ok_or(cut(HEAD))?;
        if u32_at(&fixed, 0) != MAGIC {
            return Err(BlockError::NotABlock { kind });
        }
        let data = HEAD + usize::from(u16::from_le_bytes([fixed[6], fixed[7]])) * ENTRY;
        if data > have {
            return Err(cut(data));
        }
        let directory = source.read(HEAD, data - HEAD)?;
        if crc32c::crc32c_append(crc32c::crc32c(&fixed[..SUM]), &directory) != u32_at(&fixed, SUM) {
            return Err(BlockError::Checksum { part: "header" });
        }
        if fixed[4] != VERSION {
            return Err(BlockError::Version { found: fixed[4], known: VERSION });
        }
        if fixed[5] != kind {
            return Err(BlockError::NotABlock { kind });
        }
        let len = usize::try_from(u32_at(&fixed, 56)).map_err(|_| cut(usize::MAX))?;
        if len > have {
            return Err(cut(len));
        }
        let head = read_head(&fixed)?;
        if len != have {
            return Err(BlockError::Malformed { part: "length" });
        }
        let frames = read_directory(&directory, data, len)?.into();
        Ok(Self { source, head, frames })
    }

    /// Returns a decompressed column, or empty bytes if the block does not have it.
    pub(super) fn column(&self, column: Column) -> Result<Bytes, BlockError> {
        let mut frames = self.frames.iter().filter(|frame| frame.column == column);
        let Some(first) = frames.next() else { return Ok(Bytes::new()) };
        let piece = self.frame(first)?;
        let mut frames = frames.peekable();
        if frames.peek().is_none() {
            return Ok(piece);
        }
        let mut whole = piece.to_vec();
        for frame in frames {
            whole.extend_from_slice(&self.frame(frame)?);
        }
        Ok(whole.into())
    }

    /// Returns a reader that loads a column's frames on demand.
    pub(super) fn frames(&self, column: Column) -> Frames {
        let mut end = 0;
        let of_column = self.frames.iter().enumerate().filter(|(_, frame)| frame.column == column);
        let parts = of_column.map(|(at, frame)| {
            end += frame.raw;
            FrameOfColumn { at, end, bytes: OnceCell::new() }
        });
        Frames { parts: parts.collect(), whole: OnceCell::new(), column, block: self.clone() }
    }

    fn frame(&self, frame: &Frame) -> Result<Bytes, BlockError> {
        let part = frame.column.name();
        let stored = self.source.read(frame.at, frame.stored)?;
        if crc32c::crc32c(&stored) != frame.sum && !mutant!(DamageServed) {
            return Err(BlockError::Checksum { part });
        }
        inflate(frame.codec, stored, frame.raw).ok_or(BlockError::Malformed { part })
    }

    /// Returns the column name, stored size and uncompressed size of each frame.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        self.frames.iter().map(|frame| (frame.column.name(), frame.stored as u64, frame.raw as u64))
    }

    /// Returns the heap memory used, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.source.front.len() + self.frames.len() * size_of::<Frame>()
    }

    /// Returns the encoded block. Complete only for an in-memory block.
    pub(super) fn bytes(&self) -> &Bytes {
        &self.source.front
    }
}

/// A column whose frames are loaded on first use.
#[derive(Debug)]
pub(super) struct Frames {
    block: Container,
    column: Column,
    parts: Box<[FrameOfColumn]>,
    /// The whole column, loaded if a read spans several frames.
    whole: OnceCell<Bytes>,
}

#[derive(Debug)]
struct FrameOfColumn {
    /// The frame's index in the directory.
    at: usize,
    /// The frame's end offset in the column.
    end: usize,
    bytes: OnceCell<Bytes>,
}

impl Frames {
    /// Returns the uncompressed length.
    pub(super) fn len(&self) -> usize {
        self.parts.last().map_or(0, |part| part.end)
    }

    /// Returns `len` bytes at offset `from`. An empty read loads no frame.
    pub(super) fn read(&self, from: usize, len: usize) -> Result<&[u8], BlockError> {
        if len == 0 {
            return Ok(&[]);
        }
        let malformed = BlockError::Malformed { part: self.column.name() };
        let part = self.parts.partition_point(|part| part.end <= from);
        let Some(part) = self.parts.get(part).filter(|_| len <= self.len() - from) else { return Err(malformed) };
        let frame = &self.block.frames[part.at];
        let start = part.end - frame.raw;
        let (bytes, from) = if from + len <= part.end {
            (once(&part.bytes, || self.block.frame(frame))?, from - start)
        } else {
            (once(&self.whole, || self.block.column(self.column))?, from)
        };
        Ok(&bytes[from..from + len])
    }
}

fn read_head(fixed: &[u8; HEAD]) -> Result<Head, BlockError> {
    let head = Head {
        kind: fixed[5],
        rows: u32_at(fixed, 8),
        streams: u32_at(fixed, 12),
        first_offset: u64_at(fixed, 16),
        last_offset: u64_at(fixed, 24),
        min_timestamp: u64_at(fixed, 32).cast_signed(),
        max_timestamp: u64_at(fixed, 40).cast_signed(),
        raw_bytes: u64_at(fixed, 48),
    };
    let malformed = |part| BlockError::Malformed { part };
    if head.rows == 0 || head.rows as usize > BLOCK_ROWS_MAX || head.streams == 0 || head.streams > head.rows {
        return Err(malformed("rows and streams"));
    }
    if head.first_offset > head.last_offset || head.min_timestamp > head.max_timestamp {
        return Err(malformed("ranges"));
    }
    // This size is only informational, but heads and segments sum it, so it must be bounded.
    if head.raw_bytes > u64::from(head.rows) * BATCH_RAW_BYTES_MAX as u64 {
        return Err(malformed("raw bytes"));
    }
    Ok(head)
}

fn read_directory(directory: &[u8], data: usize, len: usize) -> Result<Vec<Frame>, BlockError> {
    let malformed = BlockError::Malformed { part: "directory" };
    let (mut at, mut inflated) = (data, 0);
    let mut frames = Vec::with_capacity(directory.len() / ENTRY);
    for entry in directory.chunks_exact(ENTRY) {
        let column = *Column::ALL.get(usize::from(entry[0].wrapping_sub(1))).ok_or_else(|| malformed.clone())?;
        let (stored, raw) = (u32_at(entry, 4) as usize, u32_at(entry, 8) as usize);
        inflated += raw;
        if raw > BLOCK_FRAME_RAW_BYTES_MAX || inflated > BLOCK_INFLATED_BYTES_MAX || stored > len - at {
            return Err(malformed);
        }
        frames.push(Frame { column, codec: entry[1], at, stored, raw, sum: u32_at(entry, 12) });
        at += stored;
    }
    if at == len { Ok(frames) } else { Err(malformed) }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

thread_local! {
    /// A reusable zstd context. Creating one costs more than decompressing a short frame, and every batch has short frames. No state
    /// carries over between frames.
    static INFLATE: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Decompresses a frame. Returns `None` unless the result is exactly `raw` bytes long.
fn inflate(codec: u8, stored: Bytes, raw: usize) -> Option<Bytes> {
    match codec {
        AS_IS => (stored.len() == raw).then_some(stored),
        ZSTD => INFLATE.with_borrow_mut(|kept| {
            let mut context = match kept.take() {
                Some(context) => context,
                None => zstd::bulk::Decompressor::new().ok()?,
            };
            // The capacity limits the output size.
            let mut out = Vec::with_capacity(raw);
            let read = context.decompress_to_buffer(&stored, &mut out).ok()?;
            *kept = Some(context);
            (read == raw).then_some(out.into())
        }),
        _ => None,
    }
}

/// Writes blocks, reusing one zstd context.
pub(super) struct Deflate {
    context: zstd::bulk::Compressor<'static>,
    /// Whether compression is enabled.
    pub(super) packs: bool,
}

impl Deflate {
    /// Creates a writer with a zstd compression level and minimum match length. A `match_least` of 0 uses the level's default.
    pub(super) fn new(level: i32, match_least: u32) -> Self {
        let mut context = zstd::bulk::Compressor::new(level).expect("creating a zstd context only allocates memory");
        context.set_parameter(CParameter::MinMatch(match_least)).expect("the minimum match length is valid for zstd");
        Self { context, packs: true }
    }

    /// Encodes a block from these columns, omitting empty ones.
    ///
    /// # Panics
    /// If the columns total more than `BLOCK_INFLATED_BYTES_MAX`.
    pub(super) fn block(&mut self, head: &Head, columns: &[(Column, &[u8])]) -> Vec<u8> {
        let inflated: usize = columns.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(inflated <= BLOCK_INFLATED_BYTES_MAX, "a block of {inflated} bytes exceeds the size limit");
        let frames: usize = columns.iter().map(|(_, bytes)| bytes.len().div_ceil(BLOCK_FRAME_RAW_BYTES_MAX)).sum();
        let mut out = Vec::with_capacity(HEAD + frames * ENTRY + inflated / 2);
        out.resize(HEAD + frames * ENTRY, 0);
        let pieces = columns
            .iter()
            .flat_map(|(column, bytes)| bytes.chunks(BLOCK_FRAME_RAW_BYTES_MAX).map(move |piece| (*column, piece)));
        for (at, (column, piece)) in pieces.enumerate() {
            let start = out.len();
            let packs = self.packs && inflated >= PACK_FROM && !column.is_noise();
            let codec = if packs { self.append(piece, &mut out) } else { as_is(piece, &mut out) };
            let entry = &mut out[HEAD + at * ENTRY..];
            entry[0] = column as u8;
            entry[1] = codec;
            entry[8..12].copy_from_slice(&size(piece.len()));
            let (stored, sum) = (out.len() - start, crc32c::crc32c(&out[start..]));
            let entry = &mut out[HEAD + at * ENTRY..];
            entry[4..8].copy_from_slice(&size(stored));
            entry[12..16].copy_from_slice(&sum.to_le_bytes());
        }
        write_head(head, frames, &mut out);
        out
    }

    fn append(&mut self, piece: &[u8], out: &mut Vec<u8>) -> u8 {
        let start = out.len();
        if piece.len() >= COMPRESS_FROM {
            out.reserve(zstd::zstd_safe::compress_bound(piece.len()));
            let mut behind = Cursor::new(&mut *out);
            behind.set_position(start as u64);
            let stored =
                self.context.compress_to_buffer(piece, &mut behind).expect("the buffer is sized for the worst case");
            if stored < piece.len() - piece.len() / 16 {
                return ZSTD;
            }
            out.truncate(start);
        }
        as_is(piece, out)
    }
}

fn as_is(piece: &[u8], out: &mut Vec<u8>) -> u8 {
    out.extend_from_slice(piece);
    AS_IS
}

fn write_head(head: &Head, frames: usize, out: &mut [u8]) {
    let len = size(out.len());
    out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    out[4] = VERSION;
    out[5] = head.kind;
    let frames = u16::try_from(frames).expect("a 64 MiB block has far fewer than 65,536 frames");
    out[6..8].copy_from_slice(&frames.to_le_bytes());
    out[8..12].copy_from_slice(&head.rows.to_le_bytes());
    out[12..16].copy_from_slice(&head.streams.to_le_bytes());
    out[16..24].copy_from_slice(&head.first_offset.to_le_bytes());
    out[24..32].copy_from_slice(&head.last_offset.to_le_bytes());
    out[32..40].copy_from_slice(&head.min_timestamp.to_le_bytes());
    out[40..48].copy_from_slice(&head.max_timestamp.to_le_bytes());
    out[48..56].copy_from_slice(&head.raw_bytes.to_le_bytes());
    out[56..60].copy_from_slice(&len);
    let directory = &out[HEAD..HEAD + usize::from(frames) * ENTRY];
    let sum = crc32c::crc32c_append(crc32c::crc32c(&out[..SUM]), directory);
    out[SUM..HEAD].copy_from_slice(&sum.to_le_bytes());
}

fn size(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("bounded by BLOCK_INFLATED_BYTES_MAX").to_le_bytes()
}

/// Returns the block with one column replaced and valid checksums.
#[cfg(test)]
pub(super) fn replace_column(bytes: Bytes, kind: u8, column: usize, content: &[u8]) -> Bytes {
    let block = Container::open(bytes, kind).expect("the block is valid");
    let columns = Column::ALL.map(|column| block.column(column).expect("the column is valid"));
    let mut columns: Vec<(Column, &[u8])> = Column::ALL.into_iter().zip(columns.iter().map(|bytes| &**bytes)).collect();
    columns[column].1 = content;
    Deflate::new(1, 0).block(&block.head, &columns).into()
}

/// The index of the line variables' encodings column in `Column::ALL`.
#[cfg(test)]
pub(super) const SHAPES: usize = Column::Shapes as usize - 1;

/// The index of the fields' encodings column in `Column::ALL`.
#[cfg(test)]
pub(super) const SHAPES_OF_FIELDS: usize = Column::FieldShapes as usize - 1;

/// The indexes of the per-row metadata columns: schema numbers and dictionary codes.
#[cfg(test)]
pub(super) const ROWS_OF_FIELDS: [usize; 2] = [Column::FormOf as usize - 1, Column::FieldIndexes as usize - 1];

#[cfg(test)]
pub(super) const COLUMNS: usize = Column::ALL.len();

/// Returns the block with header bytes overwritten and a valid checksum.
#[cfg(test)]
pub(super) fn with_head(bytes: Bytes, at: usize, head: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[at..at + head.len()].copy_from_slice(head);
    let end = HEAD + usize::from(u16::from_le_bytes([bytes[6], bytes[7]])) * ENTRY;
    let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..SUM]), &bytes[HEAD..end]);
    bytes[SUM..HEAD].copy_from_slice(&sum.to_le_bytes());
    bytes.into()
}
