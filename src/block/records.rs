//! Lazy access to the records of a batch or a sealed block. Each column is decoded on first use, and most searches need only a few.

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;

use memchr::memmem::Finder;

use super::bloom::{BloomFilters, TenantSalt};
use super::column;
use super::fields::FieldsReader;
use super::frame::{BlockContainer, Column};
use super::ids::IdBloomKeys;
use super::minutes;
use super::rows::{ColumnProjection, DecodedRows, RowMetadata, Stream};
use super::selection::RowSelection;
use super::text::{
    LinePredicate, LineTemplates, SearchStrings, SimilarLinesVisitor, SubstringSearch, TemplatedText, mark_pieces,
};
use super::value_keys::{ValueFilterBuilder, has_escaped_alphanumeric};
use super::values::ValueMapper;
use super::{BlockError, get_or_try_init};

/// A batch's lines are searched individually if fewer than one in this many rows is selected.
const FEW_ROWS: usize = 4;

/// Receives an index into [`RecordReader::runs`], a field's name and value if the rows have it, and a row count.
pub type ValueCountSink<'a> = &'a mut dyn FnMut(usize, Option<(&str, &str)>, u32);

/// A substring search in the values of all fields.
pub struct FieldSearch<'a> {
    pub needles: &'a SearchStrings,
    /// Returns false if it is known that no value equals a search string. Columns of IDs of that length are then not read.
    pub may_be_whole: &'a mut dyn FnMut() -> bool,
    /// The name and value of a field that never matches.
    pub ignored: (&'a str, &'a str),
}

impl FieldSearch<'_> {
    fn matches(&self, name: &str, value: &str) -> bool {
        self.needles.is_match(value.as_bytes()) && (name, value) != self.ignored
    }
}

/// A lazy reader of the records in a batch or sealed block.
#[derive(Debug)]
pub struct RecordReader {
    block: BlockContainer,
    streams: Arc<[Stream]>,
    /// The offset of a batch's first record. `None` for a sealed block, which stores absolute offsets.
    base: Option<u64>,
    runs: Vec<(u32, Range<u32>)>,
    times: OnceCell<Vec<i64>>,
    offsets: OnceCell<Vec<u64>>,
    lines: OnceCell<LineColumns>,
    metadata: OnceCell<MetadataColumns>,
}

#[derive(Debug)]
enum LineColumns {
    /// Each line's end offset, and the concatenated lines.
    Whole(Vec<u32>, String),
    Templates(Box<TemplatedText>),
}

#[derive(Debug)]
enum MetadataColumns {
    Rows(RowMetadata),
    Schemas(Box<FieldsReader>),
    None,
}

impl RecordReader {
    /// Opens a reader, decoding only which rows belong to which stream. Other columns are decoded on first use.
    pub(super) fn open(block: &BlockContainer, streams: &Arc<[Stream]>, base: Option<u64>) -> Result<Self, BlockError> {
        Ok(Self {
            block: block.clone(),
            streams: Arc::clone(streams),
            base,
            runs: column::runs(block)?,
            times: OnceCell::new(),
            offsets: OnceCell::new(),
            lines: OnceCell::new(),
            metadata: OnceCell::new(),
        })
    }

    pub fn len(&self) -> usize {
        self.block.header.rows as usize
    }

    /// Always false: a block has at least one record.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the distinct streams, which [`RecordReader::runs`] indexes.
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Replaces each stream with the result of `replace`.
    #[must_use]
    pub fn map_streams(self, replace: impl FnMut(&Stream) -> Stream) -> Self {
        Self { streams: self.streams.iter().map(replace).collect(), ..self }
    }

    /// Returns pairs of stream index and row range, in row order.
    pub fn runs(&self) -> &[(u32, Range<u32>)] {
        &self.runs
    }

    /// Returns true if timestamps are sorted within each stream, as they are in a sealed block.
    pub fn is_time_sorted(&self) -> bool {
        self.base.is_none()
    }

    /// Returns each row's timestamp, in nanoseconds since the Unix epoch.
    pub fn timestamps(&self) -> Result<&[i64], BlockError> {
        let times = get_or_try_init(&self.times, || {
            let times = match self.base {
                None => column::read_times(&self.block, &self.runs)?,
                Some(_) => self.deltas(Column::Times, "times")?,
            };
            column::check_times(&self.block.header, &times, &self.runs, self.is_time_sorted())?;
            Ok(times)
        });
        times.map(Vec::as_slice)
    }

    /// Returns each row's offset in the shard.
    pub fn offsets(&self) -> Result<&[u64], BlockError> {
        let malformed = BlockError::Malformed { part: "offsets" };
        let offsets = get_or_try_init(&self.offsets, || match self.base {
            Some(base) => {
                base.checked_add(self.len() as u64).ok_or(malformed)?;
                Ok((base..).take(self.len()).collect())
            }
            None => {
                let offsets: Vec<u64> =
                    self.deltas(Column::Offsets, "offsets")?.into_iter().map(i64::cast_unsigned).collect();
                let header = &self.block.header;
                let span = offsets.iter().fold((u64::MAX, 0), |(low, high), at| (low.min(*at), high.max(*at)));
                if span == (header.first_offset, header.last_offset) { Ok(offsets) } else { Err(malformed) }
            }
        });
        offsets.map(Vec::as_slice)
    }

    fn deltas(&self, of: Column, part: &'static str) -> Result<Vec<i64>, BlockError> {
        column::read_deltas(&self.block.column(of)?, self.len()).ok_or(BlockError::Malformed { part })
    }

    fn lines(&self) -> Result<&LineColumns, BlockError> {
        get_or_try_init(&self.lines, || match self.base {
            None => TemplatedText::of_lines(&self.block).map(|text| LineColumns::Templates(Box::new(text))),
            Some(_) => column::read_lines(&self.block).map(|(ends, lines)| LineColumns::Whole(ends, lines)),
        })
    }

    fn metadata(&self) -> Result<&MetadataColumns, BlockError> {
        get_or_try_init(&self.metadata, || match self.base {
            None => Ok(FieldsReader::open(&self.block)?
                .map_or(MetadataColumns::None, |fields| MetadataColumns::Schemas(Box::new(fields)))),
            Some(_) => column::read_metadata(&self.block).map(MetadataColumns::Rows),
        })
    }

    /// Keeps the rows whose line contains `text`, or, if `holds` is false, those whose line does not.
    pub fn retain(&self, text: &Finder<'_>, holds: bool, rows: &mut RowSelection) -> Result<(), BlockError> {
        if text.needle().is_empty() {
            if !holds {
                rows.clear();
            }
            return Ok(());
        }
        match self.lines()? {
            LineColumns::Templates(lines) => lines.retain(text, holds, rows)?,
            LineColumns::Whole(ends, lines) => retain_lines((ends, lines), text, holds, rows),
        }
        Ok(())
    }

    /// Keeps the rows whose line contains any of `needles`.
    pub fn retain_any(&self, needles: &SearchStrings, rows: &mut RowSelection) -> Result<(), BlockError> {
        match self.lines()? {
            LineColumns::Templates(lines) => lines.retain_any(needles, true, rows)?,
            LineColumns::Whole(ends, lines) => retain_lines((ends, lines), needles, true, rows),
        }
        Ok(())
    }

    /// Keeps the rows with a field that matches the search.
    pub fn retain_by_fields(&self, search: FieldSearch<'_>, rows: &mut RowSelection) -> Result<(), BlockError> {
        match self.metadata()? {
            MetadataColumns::Schemas(fields) => fields.retain(search, rows)?,
            MetadataColumns::Rows(all) if search.needles.is_match(all.values.as_bytes()) => {
                rows.retain(|row| {
                    all.fields(row).any(|(name, value)| search.matches(&all.names[name as usize], value))
                });
            }
            MetadataColumns::Rows(_) | MetadataColumns::None => rows.clear(),
        }
        Ok(())
    }

    /// Keeps the rows whose line passes the filter.
    pub fn filter_lines(&self, check: &dyn LinePredicate, rows: &mut RowSelection) -> Result<(), BlockError> {
        match self.lines()? {
            LineColumns::Templates(lines) => lines.filter_lines(check, rows)?,
            LineColumns::Whole(ends, lines) => {
                if let Some(text) = check.required_literal() {
                    self.retain(text, true, rows)?;
                }
                rows.retain(|row| check.matches_line(line(ends, lines, row).as_bytes()));
            }
        }
        Ok(())
    }

    /// Builds a Bloom filter of the IDs, such as trace IDs, in all lines of a batch. A sealed block already stores one.
    pub fn ids(&self) -> Result<BloomFilters, BlockError> {
        let (mut ids, all) = (IdBloomKeys::default(), RowSelection::all(self.block.header.rows));
        let (ends, lines) = self.read_lines(&all)?;
        for (salt, rows) in self.salted_runs() {
            rows.for_each(|row| ids.add_salted(line(&ends, &lines, row).as_bytes(), salt));
        }
        Ok(ids.into_filter())
    }

    /// Builds a Bloom filter of all field values of a batch. A sealed block of format 4 already stores one.
    pub fn value_filter(&self) -> Result<BloomFilters, BlockError> {
        let (mut filter, all) = (ValueFilterBuilder::default(), RowSelection::all(self.block.header.rows));
        let (metadata, (ends, lines)) = (self.read_metadata(&all)?, self.read_lines(&all)?);
        let has_escapes = has_escaped_alphanumeric(lines.as_bytes());
        for (salt, rows) in self.salted_runs() {
            if has_escapes && rows.clone().any(|row| has_escaped_alphanumeric(line(&ends, &lines, row).as_bytes())) {
                filter.add_escapes(salt);
            }
            let mut previous = metadata.fields(self.len());
            for fields in rows.map(|row| metadata.fields(row)) {
                // Most values repeat the row before, and comparing is cheaper than hashing.
                let changed = fields.clone().filter(|field| previous.next() != Some(*field));
                changed.for_each(|(_, value)| filter.add(value.as_bytes(), salt));
                previous = fields;
            }
        }
        Ok(filter.into_filter())
    }

    /// Returns the rows of each run, with the salt of their tenant.
    fn salted_runs(&self) -> impl Iterator<Item = (TenantSalt, Range<usize>)> {
        let salt = |stream: u32| TenantSalt::of(&self.streams[stream as usize].tenant);
        self.runs.iter().map(move |(stream, run)| (salt(*stream), run.start as usize..run.end as usize))
    }

    /// Calls `visit` with a stream index, the end of a minute in nanoseconds since the Unix epoch, and the number of rows in that minute. A
    /// minute includes its end and excludes its start. Returns false, without calling `visit`, if the block does not store these counts.
    pub fn minutes(&self, visit: &mut dyn FnMut(u32, i64, u32)) -> Result<bool, BlockError> {
        let minutes = self.block.column(Column::Minutes)?;
        let malformed = BlockError::Malformed { part: "minutes" };
        Ok(!minutes.is_empty() && minutes::read(&minutes, &self.runs, visit).map(|()| true).ok_or(malformed)?)
    }

    /// Splits the selection into ranges by stream, in row order.
    pub fn by_stream<'a>(&'a self, rows: &'a RowSelection) -> impl Iterator<Item = (u32, Range<u32>)> + 'a {
        let (mut runs, mut picked) = (self.runs.as_slice(), rows.runs());
        std::iter::from_fn(move || {
            loop {
                let ((stream, run), rows) = runs.first().zip(picked.first())?;
                if run.end > rows.end {
                    picked = &picked[1..]
                } else {
                    runs = &runs[1..]
                }
                let part = rows.start.max(run.start)..rows.end.min(run.end);
                if !part.is_empty() {
                    return Some((*stream, part));
                }
            }
        })
    }

    /// Maps the last field for which `is_wanted` is true in each of `rows`, which must ascend. `out` has one item per row, and is left
    /// unchanged for rows without such a field. If it is empty, those get the result for the empty value.
    pub fn map_field<M: ValueMapper>(
        &self,
        rows: &[u32],
        is_wanted: &dyn Fn(&str) -> bool,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        assert!(out.is_empty() || out.len() == rows.len(), "every row has a result");
        let fill = |mapper: &mut M, out: &mut Vec<M::Output>| {
            if out.is_empty() {
                out.resize(rows.len(), mapper.text(""));
            }
        };
        let metadata = self.metadata()?;
        // With one schema, either all results are replaced or none.
        if !matches!(metadata, MetadataColumns::Schemas(fields) if fields.has_one_schema()) {
            fill(mapper, out);
        }
        match metadata {
            MetadataColumns::None => {}
            MetadataColumns::Schemas(fields) => fields.map(rows, is_wanted, mapper, out)?,
            MetadataColumns::Rows(metadata) => metadata.map(rows, is_wanted, mapper, out),
        }
        fill(mapper, out);
        Ok(())
    }

    /// Counts the rows of each run by the field for which `is_wanted` is true, without decoding the rows' values. Returns false without
    /// calling `each` if that is not possible.
    pub fn value_counts(&self, is_wanted: &dyn Fn(&str) -> bool, each: ValueCountSink<'_>) -> Result<bool, BlockError> {
        match self.metadata()? {
            MetadataColumns::Schemas(fields) => fields.value_counts(&self.runs, is_wanted, each),
            MetadataColumns::None | MetadataColumns::Rows(_) => Ok(false),
        }
    }

    /// Returns the distinct names of the metadata fields.
    pub fn field_names(&self) -> Result<&[Box<str>], BlockError> {
        Ok(match self.metadata()? {
            MetadataColumns::None => &[],
            MetadataColumns::Schemas(fields) => &fields.names,
            MetadataColumns::Rows(metadata) => &metadata.names,
        })
    }

    /// Returns true if `is_wanted` accepts the name of any metadata field.
    pub fn has_field(&self, is_wanted: &dyn Fn(&str) -> bool) -> Result<bool, BlockError> {
        Ok(self.field_names()?.iter().any(|name| is_wanted(name)))
    }

    /// Returns the line templates, or `None` for a batch, which has none.
    pub fn templates(&self) -> Result<Option<LineTemplates<'_>>, BlockError> {
        Ok(match self.lines()? {
            LineColumns::Templates(lines) => Some(LineTemplates(lines)),
            LineColumns::Whole(..) => None,
        })
    }

    /// Groups the selected rows whose lines differ only in words that contain a digit, and passes each group to `visitor`. Returns false
    /// for a batch, which has no line templates; the caller should read its lines instead.
    pub fn group_lines(&self, rows: &RowSelection, visitor: &mut dyn SimilarLinesVisitor) -> Result<bool, BlockError> {
        let LineColumns::Templates(lines) = self.lines()? else { return Ok(false) };
        lines.group_lines(rows, visitor).map(|()| true)
    }

    /// Calls `visit` with each selected row and its line.
    pub fn visit_lines(&self, rows: &RowSelection, visit: &mut dyn FnMut(usize, &str)) -> Result<(), BlockError> {
        match self.lines()? {
            LineColumns::Whole(ends, lines) => rows.iter().for_each(|row| visit(row, line(ends, lines, row))),
            LineColumns::Templates(lines) => {
                let (ends, lines) = lines.read(rows)?;
                rows.iter().enumerate().for_each(|(at, row)| visit(row, line(&ends, &lines, at)));
            }
        }
        Ok(())
    }

    /// Decodes the selected rows.
    pub fn read(&self, rows: &RowSelection, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        let mut stream = Vec::with_capacity(rows.len());
        for (of, run) in self.by_stream(rows) {
            stream.resize(stream.len() + run.len(), of);
        }
        Ok(DecodedRows {
            streams: Arc::clone(&self.streams),
            stream,
            offset: select(self.offsets()?, rows),
            timestamp: select(self.timestamps()?, rows),
            lines: if projection.lines { Some(self.read_lines(rows)?) } else { None },
            metadata: if projection.metadata { Some(self.read_metadata(rows)?) } else { None },
        })
    }

    /// Decodes all rows. Moves the columns of an unsealed batch; copies those of a sealed block.
    pub fn into_rows(self, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        let declared = self.block.header.raw_bytes;
        let rows = self.take_rows(projection)?;
        if let Some((_, lines)) = &rows.lines {
            rows.check_raw_bytes(lines.len(), declared)?;
        }
        Ok(rows)
    }

    fn take_rows(mut self, projection: ColumnProjection) -> Result<DecodedRows, BlockError> {
        let all = RowSelection::all(self.block.header.rows);
        if self.base.is_none() {
            return self.read(&all, projection);
        }
        let DecodedRows { mut lines, mut metadata, .. } =
            self.read(&RowSelection::default(), ColumnProjection::default())?;
        if projection.lines {
            self.lines()?;
            lines = match self.lines.take() {
                Some(LineColumns::Whole(ends, text)) => Some((ends, text)),
                Some(LineColumns::Templates(_)) | None => unreachable!("a batch stores whole lines"),
            };
        }
        if projection.metadata {
            self.metadata()?;
            metadata = match self.metadata.take() {
                Some(MetadataColumns::Rows(metadata)) => Some(metadata),
                Some(MetadataColumns::Schemas(_) | MetadataColumns::None) | None => {
                    unreachable!("a batch stores metadata by row")
                }
            };
        }
        let mut stream = Vec::with_capacity(self.len());
        for (of, run) in &self.runs {
            stream.resize(run.end as usize, *of);
        }
        let offset = self.offsets.take().expect("offsets were decoded above");
        let timestamp = self.times.take().expect("timestamps were decoded above");
        Ok(DecodedRows { streams: self.streams, stream, offset, timestamp, lines, metadata })
    }

    fn read_lines(&self, rows: &RowSelection) -> Result<(Vec<u32>, String), BlockError> {
        match self.lines()? {
            LineColumns::Templates(lines) => lines.read(rows),
            LineColumns::Whole(ends, lines) if rows.len() == ends.len() => Ok((ends.clone(), lines.clone())),
            LineColumns::Whole(ends, lines) => {
                let (mut text, mut kept) = (String::new(), Vec::with_capacity(rows.len()));
                for row in rows.iter() {
                    text.push_str(line(ends, lines, row));
                    kept.push(text.len() as u32);
                }
                Ok((kept, text))
            }
        }
    }

    fn read_metadata(&self, rows: &RowSelection) -> Result<RowMetadata, BlockError> {
        match self.metadata()? {
            MetadataColumns::None => Ok(RowMetadata::default()),
            MetadataColumns::Schemas(fields) => fields.read(rows),
            MetadataColumns::Rows(metadata) if rows.len() == self.len() => Ok(metadata.clone()),
            MetadataColumns::Rows(metadata) => Ok(metadata.pick(rows.iter())),
        }
    }
}

/// Keeps the rows of a batch whose line contains a search string, or, if `holds` is false, those whose line contains none.
fn retain_lines((ends, lines): (&[u32], &str), needles: &impl SubstringSearch, holds: bool, rows: &mut RowSelection) {
    if rows.len() * FEW_ROWS < ends.len() {
        return rows.retain(|row| needles.first(line(ends, lines, row).as_bytes()).is_some() == holds);
    }
    let mut held = vec![false; ends.len()];
    mark_pieces(needles, lines.as_bytes(), ends, |row| held[row] = true);
    rows.retain(|row| held[row] == holds);
}

fn line<'a>(ends: &[u32], lines: &'a str, row: usize) -> &'a str {
    let start = if row == 0 { 0 } else { ends[row - 1] };
    &lines[start as usize..ends[row] as usize]
}

fn select<T: Copy>(of: &[T], rows: &RowSelection) -> Vec<T> {
    let mut out = Vec::with_capacity(rows.len());
    rows.runs().iter().for_each(|run| out.extend_from_slice(&of[run.start as usize..run.end as usize]));
    out
}
