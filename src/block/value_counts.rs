//! Precomputed row counts per stream and value for low-cardinality fields, so that counting by such a field need not read per-row values.
//!
//! A run is the rows of one stream. For each field schema (see [`super::fields`]), the column holds:
//!
//! ```text
//!   varints  per run: the number of its rows with this schema; omitted if there is only one schema
//!   varints  per field with 2 to 16 dictionary entries, in field order, and per run that has rows with this schema:
//!            the row count for each dictionary entry except the last
//! ```
//!
//! The column is omitted if it would take more than one byte per [`MIN_ROWS_PER_COUNT_BYTE`] rows. Queries then count the rows.

use std::ops::Range;

use super::BlockError;
use super::column::{ColumnByteCursor, MIN_ROWS_PER_COUNT_BYTE, put};
use super::fields::{FieldSchema, malformed};
use super::frame::{BlockContainer, Column};
use super::values::{ValueEncoding, ValuesReader};

/// Row counts per value are stored only for fields whose number of distinct values is in this range.
const COUNTED_DICTIONARY_SIZES: std::ops::RangeInclusive<usize> = 2..=16;
/// Counts that are not stored are computed if there are this many rows for each.
const ROWS_PER_COMPUTED_COUNT: usize = 128;

/// Returns true if the column has counts for a field with this encoding.
fn is_counted(encoding: &ValueEncoding) -> bool {
    encoding.dictionary_len().is_some_and(|len| COUNTED_DICTIONARY_SIZES.contains(&len))
}

/// Builds a block's column of row counts per stream and field value, while its metadata fields are encoded.
#[derive(Debug, Default)]
pub(super) struct ValueCountsEncoder {
    bytes: Vec<u8>,
    /// The column is omitted from the block if it grows beyond this many bytes.
    max_bytes: usize,
    /// For each stream that has rows with the current schema, the range of their positions among that schema's rows.
    ranks: Vec<Range<usize>>,
}

impl ValueCountsEncoder {
    /// Resets the encoder for a block with `rows` rows.
    pub(super) fn begin(&mut self, rows: usize) {
        self.bytes.clear();
        self.max_bytes = rows / MIN_ROWS_PER_COUNT_BYTE;
    }

    fn is_too_long(&self) -> bool {
        self.bytes.len() > self.max_bytes
    }

    /// Starts counting the next schema (list of field names), which the row numbers in `rows` use. `runs` gives each stream's row count.
    pub(super) fn start_schema(&mut self, rows: &[u32], runs: &[(u32, u32)], is_only: bool) {
        self.ranks.clear();
        if self.is_too_long() {
            return;
        }
        let (mut end, mut rank) = (0, 0);
        for (_, run) in runs {
            end += run;
            let of_run = rows[rank..].partition_point(|row| *row < end);
            if !is_only {
                put(&mut self.bytes, of_run as u64);
            }
            if of_run > 0 {
                self.ranks.push(rank..rank + of_run);
                rank += of_run;
            }
        }
    }

    /// Stores how often each value of one field occurs in each stream. `of` holds each row's index into a dictionary of `dictionary_len`
    /// values.
    pub(super) fn field(&mut self, of: &[u32], dictionary_len: usize) {
        if self.is_too_long() || !COUNTED_DICTIONARY_SIZES.contains(&dictionary_len) {
            return;
        }
        for ranks in &self.ranks {
            let mut counts = [0_u64; *COUNTED_DICTIONARY_SIZES.end()];
            of[ranks.clone()].iter().for_each(|word| counts[*word as usize] += 1);
            counts[..dictionary_len - 1].iter().for_each(|count| put(&mut self.bytes, *count));
        }
    }

    /// Returns the encoded counts, or no bytes if they are too large to be worth storing.
    pub(super) fn bytes(&self) -> &[u8] {
        if self.is_too_long() { &[] } else { &self.bytes }
    }
}

/// Precomputed row counts per stream and field value, for one selected field of each schema (list of field names).
#[derive(Debug)]
pub(super) struct FieldValueCounts(Vec<SchemaValueCounts>);

/// Row counts per stream and field value, for the rows that share one schema (list of field names).
#[derive(Debug)]
struct SchemaValueCounts {
    /// For each stream, the end of its entries in `counts`.
    ends: Vec<usize>,
    counts: Vec<u32>,
}

impl FieldValueCounts {
    /// Returns the stored counts, or else counts the dictionary indexes if that is cheap. See [`Self::read`] for `selected`.
    pub(super) fn find(
        block: &BlockContainer,
        values: &ValuesReader,
        runs: &[(u32, Range<u32>)],
        schemas: &[FieldSchema],
        selected: &[Option<usize>],
    ) -> Result<Option<Self>, BlockError> {
        let fields = schemas.iter().zip(selected).map(|(schema, at)| (schema.rows, at.map(|at| &schema.encodings[at])));
        if fields.clone().all(|(_, field)| field.is_none_or(is_counted)) && selected != [None] {
            let bytes = block.column(Column::ValueCounts)?;
            if !bytes.is_empty() {
                return Self::read(&bytes, runs, schemas, selected).map(Some).ok_or_else(malformed);
            }
        }
        // With several of both, the rows of a run within a schema are not known.
        if runs.len() > 1 && schemas.len() > 1 {
            return Ok(None);
        }
        let sizes = fields.clone().filter_map(|(_, field)| Some(field?.dictionary_len()));
        let rows_needed = sizes.sum::<Option<usize>>().map(|size| size * runs.len() * ROWS_PER_COMPUTED_COUNT);
        if rows_needed.is_none_or(|rows| rows > block.header.rows as usize) {
            return Ok(None);
        }
        let all = fields.map(|(rows, field)| SchemaValueCounts::compute(values, runs, rows, field));
        Ok(all.collect::<Result<Option<_>, _>>()?.map(Self))
    }

    /// Decodes the row counts per stream and field value. `selected` holds, for each schema in `forms`, the field to count by, or `None` to
    /// count all its rows. There must be at least one schema.
    ///
    /// Returns `None` if the column does not match `runs` and `forms`, or a selected field has no counts.
    fn read(
        bytes: &[u8],
        runs: &[(u32, Range<u32>)],
        forms: &[FieldSchema],
        selected: &[Option<usize>],
    ) -> Option<Self> {
        let (mut reader, mut all) = (ColumnByteCursor(bytes), Vec::with_capacity(forms.len()));
        let mut rest: Vec<u32> = runs.iter().map(|(_, run)| run.end - run.start).collect();
        for (form, selected) in forms.iter().zip(selected) {
            let rows = if forms.len() == 1 { std::mem::take(&mut rest) } else { read_rows(&mut reader, &mut rest)? };
            if rows.iter().map(|rows| *rows as usize).sum::<usize>() != form.rows {
                return None;
            }
            all.push(SchemaValueCounts::read(&mut reader, &rows, form, *selected)?);
        }
        let is_whole = reader.0.is_empty() && rest.iter().all(|rest| *rest == 0);
        is_whole.then_some(Self(all))
    }

    /// Returns the number of rows per value of the field being counted, for the `form`th schema (list of field names) and the block's
    /// `run`th stream. Empty if that stream has no rows with that schema.
    pub(super) fn of(&self, form: usize, run: usize) -> &[u32] {
        let SchemaValueCounts { ends, counts } = &self.0[form];
        let start = if run == 0 { 0 } else { ends[run - 1] };
        &counts[start..ends[run]]
    }
}

/// Reads how many rows of each stream have one schema, and subtracts that from `rest`, each stream's rows not yet accounted for.
fn read_rows(reader: &mut ColumnByteCursor<'_>, rest: &mut [u32]) -> Option<Vec<u32>> {
    let take = |rest: &mut u32| {
        let rows = u32::try_from(reader.varint()?).ok()?;
        *rest = rest.checked_sub(rows)?;
        Some(rows)
    };
    rest.iter_mut().map(take).collect()
}

impl SchemaValueCounts {
    /// Counts the `rows` rows of a schema, which is the block's only one unless there is only one run.
    fn compute(
        values: &ValuesReader,
        runs: &[(u32, Range<u32>)],
        rows: usize,
        field: Option<&ValueEncoding>,
    ) -> Result<Option<Self>, BlockError> {
        let size = field.and_then(ValueEncoding::dictionary_len).unwrap_or(1);
        let (codes, mut counts) = (field.map(|field| field.codes(values, rows)).transpose()?, Vec::new());
        for ranks in runs.iter().map(|(_, run)| run.start as usize..rows.min(run.end as usize)) {
            let Some(codes) = &codes else {
                counts.push(ranks.len() as u32);
                continue;
            };
            let Some(codes) = codes.bytes().filter(|_| size <= 256) else { return Ok(None) };
            // With a table per lane, equal neighbours do not wait for each other.
            let (mut tables, (groups, rest)) = ([[0; 256]; 4], codes[ranks].as_chunks::<4>());
            let mut add =
                |codes: &[u8]| tables.iter_mut().zip(codes).for_each(|(table, code)| table[usize::from(*code)] += 1);
            groups.iter().for_each(|group| add(group));
            add(rest);
            counts.extend((0..size).map(|code| tables.iter().map(|table| table[code]).sum::<u32>()));
        }
        Ok(Some(Self { ends: (1..=runs.len()).map(|runs| runs * size).collect(), counts }))
    }

    fn read(
        reader: &mut ColumnByteCursor<'_>,
        rows: &[u32],
        form: &FieldSchema,
        selected: Option<usize>,
    ) -> Option<Self> {
        // Skip streams without rows of this schema. Each iteration then consumes a byte, which bounds the decoding time by the input size.
        let used: Vec<u32> = rows.iter().copied().filter(|rows| *rows > 0).collect();
        let mut found = selected.is_none().then(|| (1, used.clone()));
        for (at, shape) in form.encodings.iter().enumerate().take_while(|_| !used.is_empty()) {
            if let Some(dictionary_len) =
                shape.dictionary_len().filter(|dictionary_len| COUNTED_DICTIONARY_SIZES.contains(dictionary_len))
            {
                let counts = read_counts(reader, &used, dictionary_len)?;
                if selected == Some(at) {
                    found = Some((dictionary_len, counts));
                }
            }
        }
        found.map(|(dictionary_len, counts)| {
            let mut end = 0;
            let ends = rows.iter().map(|rows| {
                end += if *rows > 0 { dictionary_len } else { 0 };
                end
            });
            Self { ends: ends.collect(), counts }
        })
    }
}

/// Reads, for each stream, how many rows have each of a field's `dictionary_len` values. `runs` holds each stream's total, from which the
/// last count is derived.
fn read_counts(reader: &mut ColumnByteCursor<'_>, runs: &[u32], dictionary_len: usize) -> Option<Vec<u32>> {
    let mut counts = Vec::with_capacity(runs.len() * dictionary_len);
    for rows in runs {
        let mut rest = *rows;
        for _ in 1..dictionary_len {
            let count = u32::try_from(reader.varint()?).ok()?;
            rest = rest.checked_sub(count)?;
            counts.push(count);
        }
        counts.push(rest);
    }
    Some(counts)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_match_the_row_counts(
            bytes in prop::collection::vec(prop_oneof![0_u8..4, any::<u8>()], 0..40),
            rows in prop::collection::vec(1_u32..5, 1..4),
            split in any::<prop::sample::Index>(),
            several in any::<bool>(),
        ) {
            let mut end = 0;
            let runs: Vec<(u32, Range<u32>)> = (0..).zip(&rows).map(|(stream, rows)| {
                end += rows;
                (stream, end - rows..end)
            }).collect();
            let first = if several { split.index(end as usize + 1) } else { end as usize };
            let form = |rows| FieldSchema { names: Vec::new(), rows, encodings: Vec::new() };
            let forms: Vec<FieldSchema> = [first, end as usize - first].into_iter().take(1 + usize::from(several)).map(form).collect();
            if let Some(tallies) = FieldValueCounts::read(&bytes, &runs, &forms, &vec![None; forms.len()]) {
                for (run, rows) in rows.iter().enumerate() {
                    let counted: u32 = (0..forms.len()).flat_map(|form| tallies.of(form, run)).sum();
                    prop_assert_eq!(counted, *rows);
                }
            }
        }
    }
}
