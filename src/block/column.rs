//! Encodes rows into the columns of a block and decodes them again. Row order and framing are handled elsewhere.
//!
//! Varints are LEB128. Signed varints are zigzag-encoded first. Both formats have these columns:
//!
//! ```text
//!   streams  each stream, as encoded by millpond_base::record::Stream
//!   runs     pairs of varints, in row order: stream index, number of consecutive rows
//! ```
//!
//! A batch adds these. It omits names, fields and values if no row has metadata.
//!
//! ```text
//!   times    per row: signed varint, wrapping delta from the previous row (from 0 for the first)
//!   lengths  per row: varint line length in bytes
//!   names    per distinct metadata name: varint length, bytes
//!   fields   per row: varint field count, then two varints per field: name index, value length
//!   values   the concatenated metadata values
//!   lines    the concatenated lines
//! ```
//!
//! A sealed block adds these instead, plus the metadata columns of [`super::fields`] and the line columns of [`super::text`]:
//!
//! ```text
//!   times    varint unit in nanoseconds, which divides every delta; u8 plane count; u8 mask of the incompressible planes;
//!            per run, its first timestamp as a signed varint; then the byte planes of each row's delta from the previous row,
//!            in units (0 for the first row of a run). Incompressible planes have their own column, see super::planes
//!   offsets  per row: signed varint, wrapping delta from the previous row (from 0 for the first)
//!   minutes  row counts per minute, see super::minutes; omitted if there are too few rows per minute
//!   filters  Bloom filters of the field values (from format 4) and of the IDs in the lines, see super::bloom; always last
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_base::limits::{BLOCK_ROWS_MAX, BLOCK_VALUES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::Stream;

use super::BlockError;
use super::bloom::TenantSalt;
use super::fields::{FieldsEncoder, read_names};
use super::frame::{BlockContainer, BlockFormat, BlockHeader, BlockWriter, Column};
use super::ids::IdBloomKeys;
use super::intern_table::is_same;
use super::planes::{BytePlaneLayout, BytePlanes};
use super::rows::RowMetadata;
use super::text::{self, LineInput, TextEncoder};
use super::value_keys::ValueFilterBuilder;
use super::{grouping, minutes};

/// Accumulates a block's header statistics (row count, time and offset range, size) and its runs of consecutive rows from one stream.
#[derive(Debug, Default)]
struct BlockHeaderBuilder {
    /// Pairs of stream index and row count, in row order.
    runs: Vec<(u32, u32)>,
    streams_used: u32,
    span: Option<(i64, i64, u64, u64)>,
    rows: u32,
    raw: u64,
}

impl BlockHeaderBuilder {
    fn push(&mut self, stream: u32, offset: u64, timestamp: i64) {
        match self.runs.last_mut() {
            Some((current, rows)) if *current == stream => *rows += 1,
            Some(_) | None => self.runs.push((stream, 1)),
        }
        self.streams_used = self.streams_used.max(stream + 1);
        self.span = Some(match self.span {
            None => (timestamp, timestamp, offset, offset),
            Some((early, late, low, high)) => {
                (early.min(timestamp), late.max(timestamp), low.min(offset), high.max(offset))
            }
        });
        self.rows += 1;
    }

    /// Returns the header and the encoded streams and runs columns, and resets the builder.
    fn finish(&mut self, format: BlockFormat, kind: u8, streams: &[Stream]) -> (BlockHeader, Vec<u8>, Vec<u8>) {
        let Self { runs, streams_used, span, rows, raw } = std::mem::take(self);
        assert!(rows as usize <= BLOCK_ROWS_MAX, "a block of {rows} rows exceeds the row limit");
        assert!(streams_used as usize <= streams.len(), "a row refers to a stream that is not in the block");
        let (min_timestamp, max_timestamp, first_offset, last_offset) = span.expect("a block has at least one row");
        let (mut stream_bytes, mut run_bytes) = (Vec::new(), Vec::new());
        streams.iter().for_each(|stream| stream.encode_to(&mut stream_bytes));
        for (stream, rows) in &runs {
            put(&mut run_bytes, u64::from(*stream));
            put(&mut run_bytes, u64::from(*rows));
        }
        let streams = u32::try_from(streams.len()).expect("no more streams than rows");
        let raw_bytes = raw;
        let header = BlockHeader {
            format,
            kind,
            rows,
            streams,
            first_offset,
            last_offset,
            min_timestamp,
            max_timestamp,
            raw_bytes,
        };
        (header, stream_bytes, run_bytes)
    }
}

/// Builds the columns of a batch. Reused across batches.
#[derive(Debug, Default)]
pub(super) struct BatchColumnsBuilder {
    spans: BlockHeaderBuilder,
    times: Vec<u8>,
    lengths: Vec<u8>,
    fields: Vec<u8>,
    values: Vec<u8>,
    lines: Vec<u8>,
    /// The number of each name, and its place in `name_bytes`.
    names: BTreeMap<Box<[u8]>, (u64, Range<usize>)>,
    /// The last name at each position of a row, which the next row mostly repeats.
    recent_names: Vec<(u64, Range<usize>)>,
    name_bytes: Vec<u8>,
    last: i64,
}

impl BatchColumnsBuilder {
    /// Adds a row to the batch. `stream` is an index into the batch's list of streams.
    pub(super) fn push<'a>(
        &mut self,
        stream: u32,
        offset: u64,
        timestamp: i64,
        line: &[u8],
        metadata: impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        self.spans.push(stream, offset, timestamp);
        put(&mut self.times, zigzag(timestamp.wrapping_sub(std::mem::replace(&mut self.last, timestamp))));
        put(&mut self.lengths, line.len() as u64);
        self.lines.extend_from_slice(line);
        self.spans.raw += line.len() as u64;
        put(&mut self.fields, metadata.len() as u64);
        for (at, (name, value)) in metadata.enumerate() {
            self.push_field(at, name, value);
        }
    }

    fn intern_name(&mut self, name: &[u8]) -> (u64, Range<usize>) {
        self.names.get(name).cloned().unwrap_or_else(|| {
            put(&mut self.name_bytes, name.len() as u64);
            let new = (self.names.len() as u64, self.name_bytes.len()..self.name_bytes.len() + name.len());
            self.name_bytes.extend_from_slice(name);
            self.names.insert(name.into(), new.clone());
            new
        })
    }

    fn push_field(&mut self, at: usize, name: &[u8], value: &[u8]) {
        if self.recent_names.get(at).is_none_or(|(_, place)| !is_same(&self.name_bytes[place.clone()], name)) {
            self.recent_names.resize(self.recent_names.len().max(at + 1), Default::default());
            self.recent_names[at] = self.intern_name(name);
        }
        put(&mut self.fields, self.recent_names[at].0);
        put(&mut self.fields, value.len() as u64);
        self.values.extend_from_slice(value);
        self.spans.raw += (name.len() + value.len()) as u64;
    }

    /// Encodes the batch and clears the columns.
    ///
    /// # Panics
    /// If there are no rows or more than `BLOCK_ROWS_MAX`, or if a stream index is out of range.
    pub(super) fn finish(&mut self, kind: u8, streams: &[Stream], compressor: &mut BlockWriter) -> Vec<u8> {
        let (header, stream_bytes, runs) = self.spans.finish(BlockFormat::V3, kind, streams);
        let mut columns: Vec<(Column, &[u8])> =
            vec![(Column::Streams, &stream_bytes), (Column::Runs, &runs), (Column::Times, &self.times)];
        if !self.names.is_empty() {
            columns.push((Column::Names, &self.name_bytes));
            columns.push((Column::Fields, &self.fields));
            columns.push((Column::Values, &self.values));
        }
        columns.extend([(Column::Lengths, self.lengths.as_slice()), (Column::Lines, &self.lines)]);
        let block = compressor.block(&header, &columns);
        self.clear();
        block
    }

    fn clear(&mut self) {
        let Self { times, lengths, fields, values, lines, name_bytes, .. } = self;
        [times, lengths, fields, values, lines, name_bytes].into_iter().for_each(Vec::clear);
        self.names.clear();
        self.recent_names.clear();
        self.last = 0;
    }
}

/// Builds the columns of a sealed block. Reused across blocks.
#[derive(Debug)]
pub(super) struct SealedBlockColumnsBuilder {
    format: BlockFormat,
    spans: BlockHeaderBuilder,
    times: Vec<i64>,
    offsets: Vec<u8>,
    last_offset: u64,
    fields: FieldsEncoder,
    value_filter: ValueFilterBuilder,
    ids: IdBloomKeys,
    text: TextEncoder,
}

impl SealedBlockColumnsBuilder {
    pub(super) fn new(format: BlockFormat) -> Self {
        Self {
            format,
            spans: BlockHeaderBuilder::default(),
            times: Vec::new(),
            offsets: Vec::new(),
            last_offset: 0,
            fields: FieldsEncoder::new(format),
            value_filter: ValueFilterBuilder::default(),
            ids: IdBloomKeys::default(),
            text: TextEncoder::new(&text::LINES, format),
        }
    }

    /// Adds a row to the block. `stream` is an index into the block's list of streams. Timestamps within a stream must be ascending.
    pub(super) fn push<'a>(
        &mut self,
        stream: u32,
        offset: u64,
        timestamp: i64,
        line: LineInput<'_>,
        metadata: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        self.spans.push(stream, offset, timestamp);
        self.times.push(timestamp);
        let step = offset.wrapping_sub(std::mem::replace(&mut self.last_offset, offset));
        put(&mut self.offsets, zigzag(step.cast_signed()));
        self.spans.raw += (line.len() + self.fields.push(metadata)) as u64;
        self.text.push(line);
    }

    pub(super) fn rows(&self) -> usize {
        self.spans.rows as usize
    }

    /// Returns true if another row could need a schema number that the block cannot store.
    pub(super) fn has_most_schemas(&self) -> bool {
        self.fields.schemas() >= grouping::GROUPS_MAX
    }

    /// Returns the uncompressed size of the lines and metadata added so far.
    pub(super) fn raw_bytes(&self) -> u64 {
        self.spans.raw
    }

    /// Encodes the block and clears the columns. Small, frequently read columns are written first.
    ///
    /// # Panics
    /// If there are no rows or more than `BLOCK_ROWS_MAX`, or if a stream index is out of range.
    pub(super) fn finish(&mut self, kind: u8, streams: &[Stream], compressor: &mut BlockWriter) -> Vec<u8> {
        let (times, noise) = put_times(&self.times, &self.spans.runs);
        let minutes = minutes::write(&self.times, &self.spans.runs);
        let tenants = tenant_rows(&self.spans.runs, streams);
        let is_filtered = self.format >= BlockFormat::V4;
        self.ids.clear();
        for (salt, rows) in &tenants {
            for text in self.text.long_values(rows.clone()) {
                if is_filtered { self.ids.add_salted(text, *salt) } else { self.ids.add(text) }
            }
            if is_filtered && self.text.may_have_escapes(rows.clone()) {
                self.value_filter.add_escapes(*salt);
            }
            if is_filtered && tenants.len() > 1 {
                self.fields.values_of(rows.clone()).for_each(|value| self.value_filter.add(value, *salt));
            }
        }
        // With one tenant, only the distinct values of each field need keys.
        let only_salt = tenants.first().filter(|_| is_filtered && tenants.len() == 1).map(|(salt, _)| *salt);
        let fields = self.fields.write(&self.spans.runs, &mut |value| {
            only_salt.into_iter().for_each(|salt| self.value_filter.add(value, salt));
        });
        let values = if is_filtered { self.value_filter.finish() } else { Vec::new() };
        let ids = self.ids.filter(&values);
        let (header, stream_bytes, runs) = self.spans.finish(self.format, kind, streams);
        let mut columns: Vec<(Column, &[u8])> = vec![(Column::Streams, &stream_bytes), (Column::Runs, &runs)];
        columns.extend(fields);
        columns.extend(self.text.write());
        columns.extend([
            (Column::Times, times.as_slice()),
            (Column::TimesIncompressible, &noise),
            (Column::Offsets, &self.offsets),
            (Column::Minutes, &minutes),
        ]);
        // Put short columns first, so that a single read fetches most of what every search needs.
        columns.sort_by_key(|(_, bytes)| bytes.len() > SHORT_COLUMN_BYTES);
        columns.extend([(Column::ValueFilter, values.as_slice()), (Column::Ids, &ids)]);
        let block = compressor.block(&header, &columns);
        self.times.clear();
        self.offsets.clear();
        self.last_offset = 0;
        self.fields.clear();
        self.text.clear();
        block
    }
}

/// Returns the salt and the rows of each tenant. `runs` holds pairs of stream index and row count.
fn tenant_rows(runs: &[(u32, u32)], streams: &[Stream]) -> Vec<(TenantSalt, Range<usize>)> {
    let (tenant, mut end) = (|run: &(u32, u32)| &*streams[run.0 as usize].tenant, 0);
    let of_tenant = |runs: &[(u32, u32)]| {
        let start = end;
        end += runs.iter().map(|(_, rows)| *rows as usize).sum::<usize>();
        (TenantSalt::of(tenant(&runs[0])), start..end)
    };
    runs.chunk_by(|a, b| tenant(a) == tenant(b)).map(of_tenant).collect()
}

/// A column of precomputed counts is omitted if it would take more than one byte per this many rows.
pub(super) const MIN_ROWS_PER_COUNT_BYTE: usize = 4;

/// Columns up to this uncompressed size are written at the start of a block, where one read fetches them all. Every piece of a split column
/// is longer than this, so that the stable sort keeps the pieces in order.
pub(super) const SHORT_COLUMN_BYTES: usize = 4 << 10;

fn greatest_common_divisor(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// Encodes a block's timestamps as deltas. Returns two columns: the bytes worth compressing, and the random-looking bytes that are stored
/// uncompressed. `runs` gives each stream's row count.
fn put_times(times: &[i64], runs: &[(u32, u32)]) -> (Vec<u8>, Vec<u8>) {
    let (mut deltas, mut firsts, mut row) = (Vec::with_capacity(times.len()), Vec::new(), 0);
    for (_, rows) in runs {
        let run = &times[row..row + *rows as usize];
        put(&mut firsts, zigzag(run[0]));
        deltas.push(0);
        deltas.extend(run.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]).cast_unsigned()));
        row += run.len();
    }
    let unit =
        deltas.iter().fold(0, |unit, step| if unit == 1 { 1 } else { greatest_common_divisor(unit, *step) }).max(1);
    if unit > 1 {
        deltas.iter_mut().for_each(|step| *step /= unit);
    }
    let mut planes = BytePlanes::default();
    let layout = planes.put(&deltas);
    let mut out = Vec::with_capacity(planes.compressible.len() + 16);
    put(&mut out, unit);
    out.extend([layout.bytes, layout.incompressible_mask]);
    out.append(&mut firsts);
    out.append(&mut planes.compressible);
    (out, planes.incompressible)
}

/// Decodes the timestamps of a sealed block.
pub(super) fn read_times(block: &BlockContainer, runs: &[(u32, Range<u32>)]) -> Result<Vec<i64>, BlockError> {
    let malformed = || BlockError::Malformed { part: "times" };
    let bytes = block.column(Column::Times)?;
    let mut reader = ColumnByteCursor(&bytes);
    let unit = reader.varint().ok_or_else(malformed)?;
    let layout = reader.byte().zip(reader.byte()).and_then(|(bytes, noise)| BytePlaneLayout::new(bytes, noise));
    let layout = layout.ok_or_else(malformed)?;
    let firsts = runs.iter().map(|_| reader.signed()).collect::<Option<Vec<i64>>>().ok_or_else(malformed)?;
    let noise = block.column(Column::TimesIncompressible)?;
    let rows = block.header.rows as usize;
    let deltas = layout.read(reader.0, &noise, rows).ok_or_else(malformed)?;
    let mut times = Vec::with_capacity(rows);
    for ((_, run), first) in runs.iter().zip(firsts) {
        let mut time = first;
        let mut ascend = true;
        deltas.each(run.start as usize..run.end as usize, |step| {
            let next = time.wrapping_add(step.wrapping_mul(unit).cast_signed());
            ascend &= next >= time;
            time = next;
            times.push(next);
        });
        // Readers rely on sorted timestamps to find a time range.
        if !ascend {
            return Err(malformed());
        }
    }
    Ok(times)
}

/// Decodes the streams column.
pub(super) fn streams(block: &BlockContainer) -> Result<Vec<Stream>, BlockError> {
    let bytes = block.column(Column::Streams)?;
    let mut rest = &*bytes;
    let malformed = || BlockError::Malformed { part: "streams" };
    let mut streams = Vec::new();
    for _ in 0..block.header.streams {
        streams.push(Stream::decode_from(&mut rest).ok_or_else(malformed)?);
    }
    if rest.is_empty() { Ok(streams) } else { Err(malformed()) }
}

/// Decodes the lines of a batch. Returns each line's end offset and the concatenated text.
pub(super) fn read_lines(block: &BlockContainer) -> Result<(Vec<u32>, String), BlockError> {
    let malformed = |part| BlockError::Malformed { part };
    let lengths = block.column(Column::Lengths)?;
    let text = String::from_utf8(Vec::from(block.column(Column::Lines)?)).map_err(|_| malformed("lines"))?;
    let ends = read_ends(&lengths, block.header.rows as usize, &text).ok_or(malformed("lengths"))?;
    Ok((ends, text))
}

/// Checks the timestamps against the header's time range, which readers use to skip blocks. Set `ascend` if each stream's rows are sorted
/// by time, so that only its first and last row need checking.
pub(super) fn check_times(
    header: &BlockHeader,
    times: &[i64],
    runs: &[(u32, Range<u32>)],
    ascend: bool,
) -> Result<(), BlockError> {
    let span = if ascend {
        let first = runs.iter().map(|(_, run)| &times[run.start as usize]).min();
        first.zip(runs.iter().map(|(_, run)| &times[run.end as usize - 1]).max())
    } else {
        times.iter().min().zip(times.iter().max())
    };
    if span == Some((&header.min_timestamp, &header.max_timestamp)) {
        Ok(())
    } else {
        Err(BlockError::Malformed { part: "times" })
    }
}

/// Decodes which rows belong to which stream, as pairs of stream index and row range in row order.
pub(super) fn runs(block: &BlockContainer) -> Result<Vec<(u32, Range<u32>)>, BlockError> {
    read_runs(&block.column(Column::Runs)?, &block.header).ok_or(BlockError::Malformed { part: "runs" })
}

fn read_runs(bytes: &[u8], header: &BlockHeader) -> Option<Vec<(u32, Range<u32>)>> {
    let mut reader = ColumnByteCursor(bytes);
    let (mut runs, mut end) = (Vec::new(), 0);
    while !reader.0.is_empty() {
        let stream = u32::try_from(reader.varint()?).ok().filter(|stream| *stream < header.streams)?;
        let rows = u32::try_from(reader.varint()?).ok().filter(|rows| *rows > 0 && *rows <= header.rows - end)?;
        runs.push((stream, end..end + rows));
        end += rows;
    }
    (end == header.rows).then_some(runs)
}

/// Decodes a column of signed deltas.
pub(super) fn read_deltas(bytes: &[u8], rows: usize) -> Option<Vec<i64>> {
    let mut reader = ColumnByteCursor(bytes);
    let mut out = Vec::with_capacity(rows);
    let mut last = 0_i64;
    while out.len() < rows {
        // Most deltas take one byte.
        if let Some((small, rest)) = reader.0.split_first_chunk::<16>().filter(|(small, _)| small.is_ascii())
            && out.len() + small.len() <= rows
        {
            out.extend(small.map(|delta| {
                last = last.wrapping_add(unzigzag(delta.into()));
                last
            }));
            reader.0 = rest;
            continue;
        }
        last = last.wrapping_add(reader.signed()?);
        out.push(last);
    }
    reader.0.is_empty().then_some(out)
}

/// Returns each line's end offset, checking that the lines cover `text` and end on character boundaries.
fn read_ends(bytes: &[u8], rows: usize, text: &str) -> Option<Vec<u32>> {
    let ends = read_lengths(bytes, rows)?;
    let fits = ends.iter().all(|end| text.is_char_boundary(*end as usize));
    (fits && ends.last().map_or(0, |end| *end as usize) == text.len()).then_some(ends)
}

/// Decodes `count` varint lengths into cumulative end offsets.
pub(super) fn read_lengths(bytes: &[u8], count: usize) -> Option<Vec<u32>> {
    let mut reader = ColumnByteCursor(bytes);
    let mut end = 0_u32;
    // Most columns have only lengths of one byte.
    if bytes.len() == count && count <= BLOCK_VALUES_MAX && bytes.is_ascii() {
        let add = move |len: &u8| {
            end += u32::from(*len);
            end
        };
        return Some(bytes.iter().map(add).collect());
    }
    let mut ends = Vec::with_capacity(count);
    for _ in 0..count {
        end = end.checked_add(u32::try_from(reader.varint()?).ok()?)?;
        ends.push(end);
    }
    reader.0.is_empty().then_some(ends)
}

/// Decodes the metadata of a batch.
pub(super) fn read_metadata(block: &BlockContainer) -> Result<RowMetadata, BlockError> {
    let malformed = |part| BlockError::Malformed { part };
    let (names, fields) = (block.column(Column::Names)?, block.column(Column::Fields)?);
    let values = String::from_utf8(Vec::from(block.column(Column::Values)?)).map_err(|_| malformed("values"))?;
    if fields.is_empty() && names.is_empty() && values.is_empty() {
        return Ok(RowMetadata::default());
    }
    read_fields(&names, &fields, values, block.header.rows as usize).ok_or(malformed("fields"))
}

fn read_fields(names: &[u8], fields: &[u8], values: String, rows: usize) -> Option<RowMetadata> {
    let mut out = RowMetadata { names: read_names(names)?, values, ..RowMetadata::default() };
    let mut reader = ColumnByteCursor(fields);
    let mut end = 0_u32;
    out.ends.reserve(rows);
    for _ in 0..rows {
        for _ in 0..reader.varint()? {
            let name = u32::try_from(reader.varint()?).ok().filter(|name| (*name as usize) < out.names.len())?;
            end = end.checked_add(u32::try_from(reader.varint()?).ok()?)?;
            if !out.values.is_char_boundary(end as usize) {
                return None;
            }
            out.fields.push((name, end));
        }
        out.ends.push(u32::try_from(out.fields.len()).ok()?);
    }
    (reader.0.is_empty() && end as usize == out.values.len()).then_some(out)
}

pub(super) fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

pub(super) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

pub(super) fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}

pub(super) struct ColumnByteCursor<'a>(pub(super) &'a [u8]);

impl<'a> ColumnByteCursor<'a> {
    pub(super) fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(super) fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.0.split_off(..bytes)
    }

    #[inline]
    pub(super) fn varint(&mut self) -> Option<u64> {
        // Most lengths, run sizes and timestamp deltas fit in one byte.
        match self.0 {
            [byte, rest @ ..] if *byte < 0x80 => {
                self.0 = rest;
                Some(u64::from(*byte))
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for (at, byte) in self.0.iter().enumerate().take(10) {
            let bits = u64::from(byte & 0x7f);
            if at == 9 && bits > 1 {
                return None;
            }
            value |= bits << (7 * at);
            if byte & 0x80 == 0 {
                self.0 = &self.0[at + 1..];
                return Some(value);
            }
        }
        None
    }

    /// Counts the complete varints in the remaining bytes.
    pub(super) fn varints(self) -> usize {
        if self.0.is_ascii() { self.0.len() } else { self.0.iter().filter(|byte| **byte < 0x80).count() }
    }

    pub(super) fn signed(&mut self) -> Option<i64> {
        self.varint().map(unzigzag)
    }
}

const _: () = assert!(METADATA_FIELDS_MAX * BLOCK_ROWS_MAX < u32::MAX as usize);
