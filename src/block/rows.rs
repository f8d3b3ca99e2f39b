//! Decoded records in columnar form, from either a batch or a sealed block.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

pub use millpond_base::record::{RecordsSummary, Stream};

use super::BlockError;
use super::digest::digest;
use super::values::ValueMapper;
use millpond_base::label::Labels;

/// The columns to decode in addition to streams, offsets and timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ColumnProjection {
    pub lines: bool,
    pub metadata: bool,
}

impl ColumnProjection {
    pub const ALL: Self = Self { lines: true, metadata: true };
}

/// Decoded records, by column. Rows of a batch are in the order they were sent. Rows of a sealed block are sorted by stream, timestamp and
/// offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodedRows {
    pub(super) streams: Arc<[Stream]>,
    pub(super) stream: Vec<u32>,
    pub(super) offset: Vec<u64>,
    pub(super) timestamp: Vec<i64>,
    /// Each line's end offset, and the concatenated lines.
    pub(super) lines: Option<(Vec<u32>, String)>,
    pub(super) metadata: Option<RowMetadata>,
}

/// The metadata fields of all rows. If `ends` is empty, no row has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RowMetadata {
    pub(super) names: Vec<Box<str>>,
    /// For each row, the end of its fields in `fields`.
    pub(super) ends: Vec<u32>,
    /// For each field, its name index and the end of its value in `values`.
    pub(super) fields: Vec<(u32, u32)>,
    pub(super) values: String,
}

impl RowMetadata {
    /// Returns the name index and value of each field in a row.
    pub(super) fn fields(&self, row: usize) -> impl ExactSizeIterator<Item = (u32, &str)> + Clone {
        self.range(row).map(move |at| self.field(at))
    }

    /// Returns the range of `fields` that belongs to a row.
    #[inline]
    fn range(&self, row: usize) -> Range<usize> {
        let end = self.ends.get(row).map_or(0, |end| *end as usize);
        let start = if row == 0 { 0 } else { self.ends.get(row - 1).map_or(0, |end| *end as usize) };
        start..end
    }

    #[inline]
    fn field(&self, at: usize) -> (u32, &str) {
        let (name, end) = self.fields[at];
        let start = if at == 0 { 0 } else { self.fields[at - 1].1 };
        (name, &self.values[start as usize..end as usize])
    }

    /// Maps the last field for which `is_wanted` is true in each of `rows`, and stores each result at the row's position in `out`.
    pub(super) fn map<M: ValueMapper>(
        &self,
        rows: &[u32],
        is_wanted: &dyn Fn(&str) -> bool,
        mapper: &mut M,
        out: &mut [M::Output],
    ) {
        let wanted: Vec<bool> = self.names.iter().map(|name| is_wanted(name)).collect();
        if !wanted.contains(&true) {
            return;
        }
        let mut last: Option<(&str, M::Output)> = None;
        for (row, out) in rows.iter().zip(out) {
            let Some(at) = self.range(*row as usize).rfind(|at| wanted[self.fields[*at].0 as usize]) else { continue };
            let value = self.field(at).1;
            *out = last.filter(|(known, _)| *known == value).map_or_else(|| mapper.text(value), |(_, result)| result);
            last = Some((value, *out));
        }
    }

    /// Returns the metadata of `rows`, in the given order.
    pub(super) fn pick(&self, rows: impl Iterator<Item = usize>) -> Self {
        let mut picked = Self { names: self.names.clone(), ..Self::default() };
        for row in rows.filter(|_| !self.ends.is_empty()) {
            for (name, value) in self.fields(row) {
                picked.values.push_str(value);
                picked.fields.push((name, end(picked.values.len())));
            }
            picked.ends.push(end(picked.fields.len()));
        }
        picked
    }
}

impl DecodedRows {
    pub fn len(&self) -> usize {
        self.timestamp.len()
    }

    pub fn is_empty(&self) -> bool {
        self.timestamp.is_empty()
    }

    /// Returns the distinct streams, which [`DecodedRows::stream_indexes`] indexes.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Returns each row's index into [`DecodedRows::streams`].
    pub fn stream_indexes(&self) -> &[u32] {
        &self.stream
    }

    /// Returns each row's offset in the shard.
    pub fn offsets(&self) -> &[u64] {
        &self.offset
    }

    /// Returns each row's timestamp, in nanoseconds since the Unix epoch.
    pub fn timestamps(&self) -> &[i64] {
        &self.timestamp
    }

    /// Returns the labels of a row's stream.
    pub fn stream(&self, row: usize) -> &Labels {
        &self.streams[self.stream[row] as usize].labels
    }

    pub fn tenant(&self, row: usize) -> &str {
        &self.streams[self.stream[row] as usize].tenant
    }

    pub fn offset(&self, row: usize) -> u64 {
        self.offset[row]
    }

    /// Returns a row's timestamp, in nanoseconds since the Unix epoch.
    pub fn timestamp(&self, row: usize) -> i64 {
        self.timestamp[row]
    }

    /// Returns a row's line.
    ///
    /// # Panics
    /// If lines were not in the projection.
    pub fn line(&self, row: usize) -> &str {
        let (ends, text) = self.lines.as_ref().expect("lines are in the projection");
        let start = if row == 0 { 0 } else { ends[row - 1] };
        &text[start as usize..ends[row] as usize]
    }

    /// Returns a row's structured metadata as names and values, in the order they were sent.
    ///
    /// # Panics
    /// If metadata was not in the projection.
    pub fn metadata(&self, row: usize) -> impl ExactSizeIterator<Item = (&str, &str)> + Clone {
        let metadata = self.metadata.as_ref().expect("metadata is in the projection");
        metadata.fields(row).map(|(name, value)| (&*metadata.names[name as usize], value))
    }

    /// Like [`DecodedRows::metadata`], but as bytes.
    pub fn metadata_bytes(&self, row: usize) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        self.metadata(row).map(|(name, value)| (name.as_bytes(), value.as_bytes()))
    }

    /// Checks that the metadata plus `lines` bytes equal the size declared in the header, so that re-encoding the rows stays within the
    /// size limits. Does nothing if the metadata was not decoded.
    pub(super) fn check_raw_bytes(&self, lines: usize, declared: u64) -> Result<(), BlockError> {
        let Some(metadata) = &self.metadata else { return Ok(()) };
        let names = metadata.fields.iter().map(|(name, _)| metadata.names[*name as usize].len()).sum::<usize>();
        let matches_header = (lines + names + metadata.values.len()) as u64 == declared;
        if matches_header { Ok(()) } else { Err(BlockError::Malformed { part: "raw bytes" }) }
    }

    /// Returns the rows in `picked`, in the given order.
    pub fn pick(&self, picked: &[usize]) -> Self {
        let lines = self.lines.as_ref().map(|_| {
            let mut text = String::with_capacity(picked.iter().map(|row| self.line(*row).len()).sum());
            let ends = picked.iter().map(|row| {
                text.push_str(self.line(*row));
                end(text.len())
            });
            (ends.collect(), text)
        });
        Self {
            streams: self.streams.clone(),
            stream: picked.iter().map(|row| self.stream[*row]).collect(),
            offset: picked.iter().map(|row| self.offset[*row]).collect(),
            timestamp: picked.iter().map(|row| self.timestamp[*row]).collect(),
            lines,
            metadata: self.metadata.as_ref().map(|metadata| metadata.pick(picked.iter().copied())),
        }
    }

    /// Returns the order-independent digest used to verify records, as defined in `digest.rs`.
    ///
    /// # Panics
    /// If lines or metadata were not in the projection.
    pub fn digest(&self) -> u128 {
        let Ok(digest) = digest::<Infallible>(self, |row, out| {
            out.extend_from_slice(self.line(row).as_bytes());
            Ok(())
        });
        digest
    }
}

fn end(len: usize) -> u32 {
    u32::try_from(len).expect("a block is smaller than BLOCK_DECOMPRESSED_BYTES_MAX")
}
