//! The container of both encodings: a header, a directory and frames, each with its own checksum, so that a reader
//! reads and inflates only the columns it needs. It does not know what the columns mean.
//!
//! All numbers little-endian. Header, 64 bytes:
//!
//! ```text
//!  0 u32 magic "MPBK"      4 u8  version, 3         5 u8  kind: 0 batch, 1 sealed block
//!  6 u16 frames            8 u32 rows              12 u32 streams
//! 16 u64 lowest offset    24 u64 highest offset (batch: 0 and rows - 1, relative)
//! 32 i64 earliest time    40 i64 latest time       48 u64 raw bytes of lines and metadata
//! 56 u32 length of the whole block                 60 u32 crc32c of bytes 0..60 and the directory
//! ```
//!
//! Directory, 16 bytes a frame, in the order of the frames, which follow it without a gap:
//!
//! ```text
//!  0 u8  column            1 u8  codec: 0 as is, 1 zstd     2 u16 zero
//!  4 u32 stored bytes      8 u32 raw bytes (at most 1 MiB) 12 u32 crc32c of the stored bytes
//! ```
//!
//! A column is the concatenation of its frames, cut at any byte; [`super::column`] describes what is in each.

use std::cell::{OnceCell, RefCell};
use std::fmt;
use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use zstd::zstd_safe::CParameter;

use super::{BlockError, once};
use crate::limits::{
    BATCH_RAW_BYTES_MAX, BLOCK_FRAME_RAW_BYTES_MAX, BLOCK_FRONT_BYTES, BLOCK_INFLATED_BYTES_MAX, BLOCK_ROWS_MAX,
};

const MAGIC: u32 = u32::from_le_bytes(*b"MPBK");
const VERSION: u8 = 3;
const HEAD: usize = 64;
const ENTRY: usize = 16;
/// Where the header's checksum lies.
const SUM: usize = 60;
/// Below this zstd's own header eats what it saves.
const COMPRESS_FROM: usize = 64;
/// A block of fewer bytes is stored as it is: to pack it takes longer than all else that is done for a request of one record, and where
/// many such come they are joined and packed then.
const PACK_FROM: usize = 1 << 10;
const AS_IS: u8 = 0;
const ZSTD: u8 = 1;

/// What a frame is part of.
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
    /// In the order of their numbers.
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
            Self::TimesNoise => "noise of times",
            Self::Offsets => "offsets",
            Self::Forms => "forms",
            Self::FormOf => "form of each row",
            Self::FieldShapes => "shapes of fields",
            Self::FieldNumbers => "numbers of fields",
            Self::FieldNoise => "noise of fields",
            Self::FieldIndexes => "indexes of fields",
            Self::FieldHex => "hex of fields",
            Self::FieldLengths => "lengths of fields",
            Self::FieldTexts => "texts of fields",
            Self::Templates => "templates",
            Self::TemplateOf => "template of each row",
            Self::RawLengths => "raw lengths",
            Self::Raw => "raw",
            Self::Shapes => "shapes",
            Self::Numbers => "numbers",
            Self::Noise => "noise",
            Self::Indexes => "indexes",
            Self::Hex => "hex",
            Self::TextTemplates => "templates of texts",
            Self::TextTemplateOf => "template of each text",
            Self::TextRawLengths => "raw lengths of texts",
            Self::TextRaw => "raw texts",
            Self::TextShapes => "shapes of texts",
            Self::TextNumbers => "numbers of texts",
            Self::TextNoise => "noise of texts",
            Self::TextIndexes => "indexes of texts",
            Self::TextHex => "hex of texts",
            Self::WordLengths => "lengths of words",
            Self::Words => "words",
            Self::Ids => "ids",
            Self::Minutes => "minutes",
            Self::Tallies => "tallies",
        }
    }

    /// Whether its bytes look drawn at random, so that packing them is in vain.
    fn is_noise(self) -> bool {
        matches!(self, Self::TimesNoise | Self::FieldNoise | Self::Noise | Self::TextNoise | Self::Ids)
    }
}

/// The header's content.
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

/// Where a block lies that is not in memory.
pub trait BlockBytes: Send + Sync + fmt::Debug {
    /// Fills `into` from a position in the block.
    ///
    /// # Errors
    /// `BlockError::Cut` where the block ends before; `BlockError::Storage` where the disk refuses.
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError>;
}

/// The bytes of a block: the first of them, and where the others lie unless these are all.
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

/// What a block says that its lines and metadata take, raw; 0 where it is none. Nothing of it is checked.
pub(super) fn raw_bytes(block: &[u8]) -> u64 {
    block.first_chunk::<HEAD>().map_or(0, |head| u64_at(head, 48))
}

/// A block whose header and directory are known to be right.
#[derive(Clone, Debug)]
pub(super) struct Container {
    source: Source,
    pub(super) head: Head,
    frames: Arc<[Frame]>,
}

impl Container {
    /// Checks header and directory of a block in memory; looks at no frame.
    pub(super) fn open(bytes: Bytes, kind: u8) -> Result<Self, BlockError> {
        let len = bytes.len();
        Self::read(Source { front: bytes, rest: None }, len, kind)
    }

    /// The same of a block of `len` bytes that lies elsewhere: reads its first `BLOCK_FRONT_BYTES`.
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

    /// The bytes of a column, inflated; empty where the block has none.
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

    /// A column whose frames are read one by one.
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

    /// Name, stored bytes and raw bytes of each column that there is.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        self.frames.iter().map(|frame| (frame.column.name(), frame.stored as u64, frame.raw as u64))
    }

    /// What a block in memory takes there, beside this structure.
    pub(super) fn memory(&self) -> usize {
        self.source.front.len() + self.frames.len() * size_of::<Frame>()
    }

    /// The block as it was written, where it is in memory.
    pub(super) fn bytes(&self) -> &Bytes {
        &self.source.front
    }
}

/// A column of which each frame is read when it is first needed.
#[derive(Debug)]
pub(super) struct Frames {
    block: Container,
    column: Column,
    parts: Box<[FrameOfColumn]>,
    /// All of them one after the other, once bytes were asked for that lie in several.
    whole: OnceCell<Bytes>,
}

#[derive(Debug)]
struct FrameOfColumn {
    /// Its frame's place in the directory.
    at: usize,
    /// Where it ends in the column.
    end: usize,
    bytes: OnceCell<Bytes>,
}

impl Frames {
    /// How many bytes the column has.
    pub(super) fn len(&self) -> usize {
        self.parts.last().map_or(0, |part| part.end)
    }

    /// So many bytes from a position on. To read none, no frame is looked at.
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
    // It is only told, but heads and segments add it up.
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
    /// A zstd context for reading. To make one costs more than to read a short frame, and every batch has short frames;
    /// nothing of one frame is left for the next.
    static INFLATE: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
}

/// The `raw` bytes that a stored frame holds; `None` where it does not hold so many.
fn inflate(codec: u8, stored: Bytes, raw: usize) -> Option<Bytes> {
    match codec {
        AS_IS => (stored.len() == raw).then_some(stored),
        ZSTD => INFLATE.with_borrow_mut(|kept| {
            let mut context = match kept.take() {
                Some(context) => context,
                None => zstd::bulk::Decompressor::new().ok()?,
            };
            // The capacity bounds what is written.
            let mut out = Vec::with_capacity(raw);
            let read = context.decompress_to_buffer(&stored, &mut out).ok()?;
            *kept = Some(context);
            (read == raw).then_some(out.into())
        }),
        _ => None,
    }
}

/// A zstd context for writing, used again for every block.
pub(super) struct Deflate {
    context: zstd::bulk::Compressor<'static>,
    /// Whether anything is packed at all.
    pub(super) packs: bool,
}

impl Deflate {
    /// A context of one compression level, which looks for no repetition of fewer bytes than `match_least`; 0: as the level has it.
    pub(super) fn new(level: i32, match_least: u32) -> Self {
        let mut context = zstd::bulk::Compressor::new(level).expect("a zstd context is only memory");
        context.set_parameter(CParameter::MinMatch(match_least)).expect("within the bounds of zstd");
        Self { context, packs: true }
    }

    /// Writes a block of these columns; empty columns are left out.
    ///
    /// # Panics
    /// Where the columns exceed `BLOCK_INFLATED_BYTES_MAX`, which the caller bounds.
    pub(super) fn block(&mut self, head: &Head, columns: &[(Column, &[u8])]) -> Vec<u8> {
        let inflated: usize = columns.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(inflated <= BLOCK_INFLATED_BYTES_MAX, "a block of {inflated} bytes is beyond its bound");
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
            let stored = self.context.compress_to_buffer(piece, &mut behind).expect("the buffer holds the worst case");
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
    let frames = u16::try_from(frames).expect("64 MiB are far below 65,536 frames");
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

/// The block with another content of one column, under right checksums.
#[cfg(test)]
pub(super) fn replace_column(bytes: Bytes, kind: u8, column: usize, content: &[u8]) -> Bytes {
    let block = Container::open(bytes, kind).expect("a good block");
    let columns = Column::ALL.map(|column| block.column(column).expect("a good column"));
    let mut columns: Vec<(Column, &[u8])> = Column::ALL.into_iter().zip(columns.iter().map(|bytes| &**bytes)).collect();
    columns[column].1 = content;
    Deflate::new(1, 0).block(&block.head, &columns).into()
}

/// The place of the shapes among them.
#[cfg(test)]
pub(super) const SHAPES: usize = Column::Shapes as usize - 1;

/// The same of the fields.
#[cfg(test)]
pub(super) const SHAPES_OF_FIELDS: usize = Column::FieldShapes as usize - 1;

/// The columns that say which row has which field, and which value.
#[cfg(test)]
pub(super) const ROWS_OF_FIELDS: [usize; 2] = [Column::FormOf as usize - 1, Column::FieldIndexes as usize - 1];

/// How many kinds of columns there are.
#[cfg(test)]
pub(super) const COLUMNS: usize = Column::ALL.len();

/// The block with other bytes in its header, under a right checksum.
#[cfg(test)]
pub(super) fn with_head(bytes: Bytes, at: usize, head: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[at..at + head.len()].copy_from_slice(head);
    let end = HEAD + usize::from(u16::from_le_bytes([bytes[6], bytes[7]])) * ENTRY;
    let sum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..SUM]), &bytes[HEAD..end]);
    bytes[SUM..HEAD].copy_from_slice(&sum.to_le_bytes());
    bytes.into()
}
