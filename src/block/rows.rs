//! Decoded records as columns, the same from a batch and from a sealed block. It does not know which it came from.

use std::convert::Infallible;
use std::sync::Arc;

pub use crate::record::{Stream, Summary};

use super::BlockError;
use super::digest::digest;
use crate::label::Labels;

/// Which columns to decode beside streams, offsets and timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Projection {
    /// The lines.
    pub lines: bool,
    /// The structured metadata.
    pub metadata: bool,
}

impl Projection {
    /// Every column.
    pub const ALL: Self = Self { lines: true, metadata: true };
}

/// Records as columns. A batch's rows are in the order they were sent, a sealed block's by stream, time and offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    pub(super) streams: Arc<[Stream]>,
    pub(super) stream: Vec<u32>,
    pub(super) offset: Vec<u64>,
    pub(super) timestamp: Vec<i64>,
    /// The end of each line, and the lines one after the other.
    pub(super) lines: Option<(Vec<u32>, String)>,
    pub(super) metadata: Option<Metadata>,
}

/// All fields of all rows; without `ends` no row has a field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) names: Vec<Box<str>>,
    /// Per row: the end of its fields in `fields`.
    pub(super) ends: Vec<u32>,
    /// Per field: index of its name, end of its value in `values`.
    pub(super) fields: Vec<(u32, u32)>,
    pub(super) values: String,
}

impl Metadata {
    /// The index of the name and the value of each field of a row.
    pub(super) fn fields(&self, row: usize) -> impl ExactSizeIterator<Item = (u32, &str)> + Clone {
        let end = self.ends.get(row).map_or(0, |end| *end as usize);
        let start = if row == 0 { 0 } else { self.ends.get(row - 1).map_or(0, |end| *end as usize) };
        (start..end).map(move |at| {
            let (name, end) = self.fields[at];
            let start = if at == 0 { 0 } else { self.fields[at - 1].1 };
            (name, &self.values[start as usize..end as usize])
        })
    }

    /// That of these rows, in this order.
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

impl Rows {
    /// How many records there are.
    pub fn len(&self) -> usize {
        self.timestamp.len()
    }

    /// Whether there is none; a block never has none.
    pub fn is_empty(&self) -> bool {
        self.timestamp.is_empty()
    }

    /// The distinct streams; [`Rows::stream_indexes`] points into them.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Per row the index of its stream in [`Rows::streams`].
    pub fn stream_indexes(&self) -> &[u32] {
        &self.stream
    }

    /// Per row its offset in the shard.
    pub fn offsets(&self) -> &[u64] {
        &self.offset
    }

    /// Per row its timestamp, in nanoseconds since the Unix epoch.
    pub fn timestamps(&self) -> &[i64] {
        &self.timestamp
    }

    /// The labels of a row's stream.
    pub fn stream(&self, row: usize) -> &Labels {
        &self.streams[self.stream[row] as usize].labels
    }

    /// The tenant of a row.
    pub fn tenant(&self, row: usize) -> &str {
        &self.streams[self.stream[row] as usize].tenant
    }

    /// The offset of a row.
    pub fn offset(&self, row: usize) -> u64 {
        self.offset[row]
    }

    /// The timestamp of a row, in nanoseconds since the Unix epoch.
    pub fn timestamp(&self, row: usize) -> i64 {
        self.timestamp[row]
    }

    /// The line of a row.
    ///
    /// # Panics
    /// Where lines were not in the projection.
    pub fn line(&self, row: usize) -> &str {
        let (ends, text) = self.lines.as_ref().expect("lines are in the projection");
        let start = if row == 0 { 0 } else { ends[row - 1] };
        &text[start as usize..ends[row] as usize]
    }

    /// The structured metadata of a row: name and value, in the order they were sent.
    ///
    /// # Panics
    /// Where metadata was not in the projection.
    pub fn metadata(&self, row: usize) -> impl ExactSizeIterator<Item = (&str, &str)> + Clone {
        let metadata = self.metadata.as_ref().expect("metadata is in the projection");
        metadata.fields(row).map(|(name, value)| (&*metadata.names[name as usize], value))
    }

    /// The same as bytes.
    pub fn metadata_bytes(&self, row: usize) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        self.metadata(row).map(|(name, value)| (name.as_bytes(), value.as_bytes()))
    }

    /// Holds the metadata and so many bytes of lines to the raw bytes that a header tells: what is written again must be within the
    /// same bounds. Without the metadata nothing can be said.
    pub(super) fn check_raw_bytes(&self, lines: usize, told: u64) -> Result<(), BlockError> {
        let Some(metadata) = &self.metadata else { return Ok(()) };
        let names = metadata.fields.iter().map(|(name, _)| metadata.names[*name as usize].len()).sum::<usize>();
        let is_told = (lines + names + metadata.values.len()) as u64 == told;
        if is_told { Ok(()) } else { Err(BlockError::Malformed { part: "raw bytes" }) }
    }

    /// Only these rows, in this order.
    pub(crate) fn pick(&self, picked: &[usize]) -> Self {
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

    /// What proves them, whatever their order: `digest.rs` says how it is made.
    ///
    /// # Panics
    /// Where lines or metadata were not in the projection.
    pub fn digest(&self) -> u128 {
        let Ok(digest) = digest::<Infallible>(self, |row, out| {
            out.extend_from_slice(self.line(row).as_bytes());
            Ok(())
        });
        digest
    }
}

fn end(len: usize) -> u32 {
    u32::try_from(len).expect("bounded by BLOCK_INFLATED_BYTES_MAX")
}
