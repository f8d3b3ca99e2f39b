//! The structured metadata of a sealed block.
//!
//! A row's *schema* (`FieldSchema`) is its ordered list of field names. Each field of each schema is stored as a column of values, so a
//! filter on a field examines each distinct value only once.
//!
//! In addition to the value columns, a block has these. All are omitted if no row has metadata.
//!
//! ```text
//!   names          per distinct name: varint length, bytes
//!   schemas        per schema: varint row count, varint field count, and a varint name index per field
//!   row schemas    each row's schema number, see super::grouping
//!   value counts   the number of rows per stream and value, see super::value_counts
//! ```
//!
//! Values are ordered by schema, then field, then row, and encoded as described in [`super::values`]. In format 4, strings are split into
//! templates and variables like those in lines, and decimals are stored as numbers.

use std::cell::OnceCell;
use std::ops::Range;

use millpond_base::limits::{BLOCK_DECOMPRESSED_BYTES_MAX, BLOCK_FIELDS_MAX};
use xxhash_rust::xxh3::xxh3_64;

use super::column::{ColumnByteCursor, put};
use super::frame::{BlockContainer, BlockFormat, Column};
use super::grouping::{self, RowToGroupMap};
use super::intern_table::{InternTable, is_same};
use super::records::{FieldSearch, ValueCountSink};
use super::rows::RowMetadata;
use super::selection::RowSelection;
use super::text;
use super::value_counts::{self, FieldValueCounts};
use super::values::{
    ColumnMapper, EncodingCursor, FEW_VALUES, PackedValue, StringStorage, ValueColumnIds, ValueEncoding, ValueInterner,
    ValueMapper, ValueSearchHint, ValuesEncoder, ValuesReader, VariableValues,
};
use super::{BlockError, get_or_try_init};

const VALUE_COLUMNS: [Column; 5] =
    [Column::FieldEncodings, Column::FieldNumbers, Column::FieldIncompressible, Column::FieldIndexes, Column::FieldHex];

static VALUES_V3: ValueColumnIds = ValueColumnIds {
    of: VALUE_COLUMNS,
    texts: StringStorage::Whole(Column::FieldLengths, Column::FieldTexts),
    has_decimals: false,
};

static VALUES_V4: ValueColumnIds =
    ValueColumnIds { of: VALUE_COLUMNS, texts: StringStorage::Lines(&text::FIELD_TEXTS), has_decimals: true };

/// Returns the columns that hold field values.
fn value_columns(format: BlockFormat) -> &'static ValueColumnIds {
    match format {
        BlockFormat::V3 => &VALUES_V3,
        BlockFormat::V4 => &VALUES_V4,
    }
}

/// Encodes the metadata of a sealed block. Its buffers are reused across blocks.
#[derive(Debug)]
pub(super) struct FieldsEncoder {
    names: Vec<Box<[u8]>>,
    known_names: InternTable,
    /// For each schema (distinct list of field names), the indexes of its names and the rows that use it.
    schemas: Vec<(Vec<u32>, Vec<u32>)>,
    known_schemas: InternTable,
    /// For each row, the index in `schemas` of its list of field names.
    row_schemas: Vec<u32>,
    /// The index in `values` of each row's first field.
    firsts: Vec<u32>,
    values: Vec<PackedValue>,
    interner: ValueInterner,
    row: Vec<u32>,
    written: EncodedFieldColumns,
}

#[derive(Debug)]
struct EncodedFieldColumns {
    names: Vec<u8>,
    schemas: Vec<u8>,
    row_schemas: Vec<u8>,
    values: ValuesEncoder,
    value_counts: value_counts::ValueCountsEncoder,
}

impl FieldsEncoder {
    pub(super) fn new(format: BlockFormat) -> Self {
        let [names, schemas, row_schemas] = [const { Vec::new() }; 3];
        let (values, value_counts) = (ValuesEncoder::new(value_columns(format), format), Default::default());
        Self {
            names: Vec::new(),
            known_names: InternTable::default(),
            schemas: Vec::new(),
            known_schemas: InternTable::default(),
            row_schemas: Vec::new(),
            firsts: Vec::new(),
            values: Vec::new(),
            interner: ValueInterner::default(),
            row: Vec::new(),
            written: EncodedFieldColumns { names, schemas, row_schemas, values, value_counts },
        }
    }

    /// Returns the field values of `rows`, without most of those that repeat the row before.
    pub(super) fn values_of(&self, rows: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let first = |row: usize| self.firsts.get(row).map_or(self.values.len(), |first| *first as usize);
        let (values, width) =
            (&self.values[first(rows.start)..first(rows.end)], first(rows.start + 1) - first(rows.start));
        let is_new =
            move |at: &usize| width == 0 || at.checked_sub(width).is_none_or(|before| values[before] != values[*at]);
        (0..values.len()).filter(is_new).map(|at| values[at].text(self.interner.pool()))
    }

    /// Returns the number of distinct schemas so far.
    pub(super) fn schemas(&self) -> usize {
        self.schemas.len()
    }

    /// Adds a row's metadata and returns the total size of its names and values.
    pub(super) fn push<'a>(&mut self, metadata: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> usize {
        let mut bytes = 0;
        self.firsts.push(self.values.len() as u32);
        self.row.clear();
        for (name, value) in metadata {
            bytes += name.len() + value.len();
            let name = self.intern_name(name);
            self.row.push(name);
            self.values.push(self.interner.value(value, value.len()));
        }
        let form = self.intern_schema();
        self.schemas[form as usize].1.push(self.row_schemas.len() as u32);
        self.row_schemas.push(form);
        bytes
    }

    /// Interns a field name. Tries the previous row's field at the same position first, which usually matches.
    fn intern_name(&mut self, name: &[u8]) -> u32 {
        let last = self.row_schemas.last().and_then(|form| self.schemas[*form as usize].0.get(self.row.len()).copied());
        if let Some(last) = last.filter(|last| is_same(&self.names[*last as usize], name)) {
            return last;
        }
        let Self { names, known_names, .. } = self;
        let (number, new) = known_names.intern(xxh3_64(name), |number| *names[number as usize] == *name);
        if new {
            names.push(name.into());
        }
        number
    }

    /// Returns the number of the schema (list of field names) in `self.row`, adding the schema if it is new.
    fn intern_schema(&mut self) -> u32 {
        let Self { schemas, known_schemas, row_schemas, row, .. } = self;
        if let Some(last) = row_schemas.last().filter(|last| schemas[**last as usize].0.iter().eq(&*row)) {
            return *last;
        }
        let bytes: Vec<u8> = row.iter().flat_map(|name| name.to_le_bytes()).collect();
        let (number, new) = known_schemas.intern(xxh3_64(&bytes), |number| schemas[number as usize].0 == *row);
        if new {
            schemas.push((row.clone(), Vec::new()));
        }
        number
    }

    /// Encodes the metadata columns. `runs` gives each stream's row count. Calls `distinct` with each column's distinct values.
    pub(super) fn write(&mut self, runs: &[(u32, u32)], distinct: &mut dyn FnMut(&[u8])) -> Vec<(Column, &[u8])> {
        let Self { names, schemas, row_schemas: of, firsts, values, interner, written, .. } = self;
        if names.is_empty() {
            return Vec::new();
        }
        for name in names {
            put(&mut written.names, name.len() as u64);
            written.names.extend_from_slice(name);
        }
        grouping::put(&mut written.row_schemas, of, schemas.len());
        written.value_counts.begin(of.len());
        let is_only = schemas.len() == 1;
        let mut column = Vec::new();
        for (names, rows) in schemas {
            put(&mut written.schemas, rows.len() as u64);
            put(&mut written.schemas, names.len() as u64);
            names.iter().for_each(|name| put(&mut written.schemas, u64::from(*name)));
            written.value_counts.start_schema(rows, runs, is_only);
            for field in 0..names.len() {
                column.clear();
                column.extend(rows.iter().map(|row| values[firsts[*row as usize] as usize + field]));
                if let Some((of, words)) = written.values.put(&column, interner.pool()) {
                    written.value_counts.field(of, words);
                }
                written.values.distinct().for_each(|value| distinct(value.text(interner.pool())));
            }
        }
        let EncodedFieldColumns { names, schemas, row_schemas, values, value_counts } = written;
        let mut columns = values.write();
        columns.extend([
            (Column::Names, names.as_slice()),
            (Column::Schemas, schemas),
            (Column::SchemaOf, row_schemas),
        ]);
        columns.push((Column::ValueCounts, value_counts.bytes()));
        columns
    }

    pub(super) fn clear(&mut self) {
        let Self {
            names,
            known_names,
            schemas,
            known_schemas,
            row_schemas: of,
            firsts,
            values,
            interner,
            row,
            written,
        } = self;
        names.clear();
        schemas.clear();
        [known_names, known_schemas].into_iter().for_each(|known| known.reset(0));
        [of, firsts, row].into_iter().for_each(Vec::clear);
        values.clear();
        interner.clear();
        let EncodedFieldColumns { names, schemas, row_schemas, values, value_counts: _ } = written;
        [names, schemas, row_schemas].into_iter().for_each(Vec::clear);
        values.clear();
    }
}

/// An ordered list of field names, shared by a group of rows.
#[derive(Debug)]
pub(super) struct FieldSchema {
    /// The field names as indexes into the block's name table, in the order the fields were sent.
    pub(super) names: Vec<u32>,
    pub(super) rows: usize,
    pub(super) encodings: Vec<ValueEncoding>,
}

/// Reads the metadata of a sealed block. Values are decoded lazily.
#[derive(Debug)]
pub(super) struct FieldsReader {
    block: BlockContainer,
    pub(super) names: Vec<Box<str>>,
    schemas: Vec<FieldSchema>,
    values: ValuesReader,
    grouping: OnceCell<RowToGroupMap>,
}

/// The values of one metadata field, either still encoded or fully decoded.
enum FieldValues<'a> {
    Encoded(VariableValues<'a>),
    Decoded(Vec<PackedValue>),
}

/// Maps each value to its place in one string.
#[derive(Default)]
struct JoinedTexts(String);

impl ValueMapper for JoinedTexts {
    type Output = (usize, usize);

    fn text(&mut self, value: &str) -> Self::Output {
        self.0.push_str(value);
        (self.0.len() - value.len(), self.0.len())
    }
}

pub(super) fn malformed() -> BlockError {
    BlockError::Malformed { part: "fields" }
}

/// Decodes a block's table of distinct metadata field names.
pub(super) fn read_names(bytes: &[u8]) -> Option<Vec<Box<str>>> {
    let mut reader = ColumnByteCursor(bytes);
    let mut names = Vec::new();
    while !reader.0.is_empty() {
        let len = usize::try_from(reader.varint()?).ok()?;
        names.push(std::str::from_utf8(reader.take(len)?).ok()?.into());
    }
    Some(names)
}

fn read_schemas(bytes: &[u8], names: usize) -> Option<Vec<FieldSchema>> {
    let mut reader = ColumnByteCursor(bytes);
    let mut forms = Vec::new();
    while !reader.0.is_empty() {
        let rows = u32::try_from(reader.varint()?).ok()? as usize;
        let fields = usize::try_from(reader.varint()?).ok().filter(|fields| *fields <= reader.0.len())?;
        let name = |_| u32::try_from(reader.varint()?).ok().filter(|name| (*name as usize) < names);
        forms.push(FieldSchema { names: (0..fields).map(name).collect::<Option<_>>()?, rows, encodings: Vec::new() });
    }
    Some(forms)
}

impl FieldsReader {
    /// Reads the names, schemas and value encodings. Returns `None` if no row has metadata.
    pub(super) fn open(block: &BlockContainer) -> Result<Option<Self>, BlockError> {
        let names = read_names(&block.column(Column::Names)?).ok_or_else(malformed)?;
        let forms = block.column(Column::Schemas)?;
        if names.is_empty() && forms.is_empty() {
            return Ok(None);
        }
        let mut schemas = read_schemas(&forms, names.len()).ok_or_else(malformed)?;
        let values = ValuesReader::new(block, value_columns(block.header.format));
        let mut cursor = EncodingCursor::new(&values)?;
        let (mut rows, mut fields) = (0, 0);
        for form in &mut schemas {
            rows += form.rows;
            fields += form.rows * form.names.len();
            // Limit the decoded size, because a tiny column can encode a huge number of values.
            if rows > block.header.rows as usize || fields > BLOCK_FIELDS_MAX {
                return Err(malformed());
            }
            form.encodings = form.names.iter().map(|_| cursor.next_encoding(form.rows)).collect::<Result<_, _>>()?;
        }
        if rows != block.header.rows as usize || !cursor.is_at_end() {
            return Err(malformed());
        }
        Ok(Some(Self { block: block.clone(), names, schemas, values, grouping: OnceCell::new() }))
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| &**name)
    }

    pub(super) fn rows(&self) -> usize {
        self.block.header.rows as usize
    }

    pub(super) fn has_one_schema(&self) -> bool {
        self.schemas.len() == 1
    }

    /// Returns each row's schema (list of field names) and its position among the rows with that schema.
    pub(super) fn grouping(&self) -> Result<&RowToGroupMap, BlockError> {
        get_or_try_init(&self.grouping, || {
            let counts: Vec<u32> = self.schemas.iter().map(|form| form.rows as u32).collect();
            RowToGroupMap::read(self.block.column(Column::SchemaOf)?, self.rows(), &counts)
        })
    }

    /// Maps the last field for which `is_wanted` is true in each of `rows`, which must ascend. Stores each result at the row's position in
    /// `out`, and leaves it unchanged for rows without such a field.
    pub(super) fn map<M: ValueMapper>(
        &self,
        rows: &[u32],
        is_wanted: &dyn Fn(&str) -> bool,
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        let wanted: Vec<bool> = self.names().map(is_wanted).collect();
        if !wanted.contains(&true) {
            return Ok(());
        }
        let mut columns = ColumnMapper::new(&self.values);
        let mut map = |schema: usize, ranks: &[u32], results: &mut Vec<M::Output>| {
            let schema = &self.schemas[schema];
            let Some(field) = schema.names.iter().rposition(|name| wanted[*name as usize]) else { return Ok(()) };
            results.clear();
            columns.map(&schema.encodings[field].open(&self.values, schema.rows)?, ranks, mapper, results)
        };
        if self.has_one_schema() {
            return map(0, rows, out);
        }
        self.grouping()?.partition(rows).scatter(out, map)
    }

    /// See [`super::l1::SealedBlockReader::whole_hex_ids_from`].
    pub(super) fn whole_hex_ids_from(&self) -> Result<usize, BlockError> {
        let encodings = self.schemas.iter().flat_map(|schema| &schema.encodings);
        Ok(encodings.map(ValueEncoding::hex_digits).fold(self.values.longest_hex_run()? + 1, usize::max))
    }

    /// Keeps the rows with a field that matches the search.
    pub(super) fn retain(&self, search: FieldSearch<'_>, rows: &mut RowSelection) -> Result<(), BlockError> {
        let FieldSearch { needles, may_be_whole, ignored: (ignored_name, ignored_value) } = search;
        let texts = self.values.texts_with(needles)?;
        let has_hex =
            || self.schemas.iter().flat_map(|schema| &schema.encodings).any(|encoding| encoding.hex_digits() > 0);
        // A search string that is no whole value can only be in a longer one.
        let hex = needles.digits.hex.map(|len| len + usize::from(has_hex() && !may_be_whole()));
        let hint = ValueSearchHint::Contains(text::NumericSearchHints { hex, ..needles.digits });
        let could_match_ignored = needles.is_match(ignored_value.as_bytes());
        let mut hits: Vec<Vec<bool>> = vec![Vec::new(); self.schemas.len()];
        for (schema, hits) in self.schemas.iter().zip(&mut hits) {
            for (name, encoding) in schema.names.iter().zip(&schema.encodings) {
                let has_ignored = could_match_ignored && *self.names[*name as usize] == *ignored_name;
                let is_hit =
                    |value: &[u8]| needles.is_match(value) && !(has_ignored && value == ignored_value.as_bytes());
                let known = (!has_ignored).then_some(texts.as_slice());
                for (rank, _) in
                    encoding.find_hits(&self.values, schema.rows, known, hint, &|value| is_hit(value).into())?
                {
                    hits.resize(schema.rows, false);
                    *hits.get_mut(rank).ok_or_else(malformed)? = true;
                }
            }
        }
        if hits.iter().all(Vec::is_empty) {
            rows.clear();
            return Ok(());
        }
        let schemas = self.grouping()?;
        rows.retain(|row| hits[schemas.group(row)].get(schemas.rank(row)) == Some(&true));
        Ok(())
    }

    /// Calls `each` with the index of a run, the name and value of the field for which `is_wanted` is true, and the number of the run's rows
    /// that have them. Returns false without calling it if the field has too many values for that, or a row has several such fields.
    pub(super) fn value_counts(
        &self,
        runs: &[(u32, Range<u32>)],
        is_wanted: &dyn Fn(&str) -> bool,
        each: ValueCountSink<'_>,
    ) -> Result<bool, BlockError> {
        let wanted: Vec<bool> = self.names().map(is_wanted).collect();
        let (mut fields, mut counted) = (Vec::new(), Vec::new());
        for schema in &self.schemas {
            let mut found = (0..schema.names.len()).filter(|at| wanted[schema.names[*at] as usize]);
            let field = found.next();
            let varying = field.filter(|at| !schema.encodings[*at].is_constant());
            if found.next().is_some() {
                return Ok(false);
            }
            fields.push(field);
            counted.push(varying);
        }
        let Some(counts) = FieldValueCounts::find(&self.block, &self.values, runs, &self.schemas, &counted)? else {
            return Ok(false);
        };
        let mut columns = ColumnMapper::new(&self.values);
        for (number, (schema, field)) in self.schemas.iter().zip(fields).enumerate() {
            let entries =
                field.map(|at| schema.encodings[at].dictionary(&self.values, schema.rows)).transpose()?.flatten();
            let name = field.map(|at| &*self.names[schema.names[at] as usize]);
            let mut texts = JoinedTexts::default();
            let places =
                entries.map_or(Ok(vec![(0, 0)]), |(entries, count)| columns.map_all(&entries, count, &mut texts))?;
            for (code, (start, end)) in places.into_iter().enumerate() {
                let field = name.map(|name| (name, &texts.0[start..end]));
                let rows = (0..runs.len()).filter_map(|run| Some((run, *counts.of(number, run).get(code)?)));
                rows.filter(|(_, rows)| *rows > 0).for_each(|(run, rows)| each(run, field, rows));
            }
        }
        Ok(true)
    }

    /// Decodes the metadata of the selected rows.
    pub(super) fn read(&self, rows: &RowSelection) -> Result<RowMetadata, BlockError> {
        let kinds = (!self.has_one_schema()).then(|| self.grouping()).transpose()?;
        let mut open: Vec<Option<Vec<FieldValues<'_>>>> = self.schemas.iter().map(|_| None).collect();
        let (mut out, mut values) = (RowMetadata { names: self.names.clone(), ..RowMetadata::default() }, Vec::new());
        let (are_many, mut pool) = (rows.len() * FEW_VALUES >= self.rows(), Vec::new());
        if rows.len() == self.rows() {
            self.values.read_texts()?;
        }
        out.ends.reserve(rows.len());
        out.fields.reserve(rows.len() * self.schemas.iter().map(|form| form.names.len()).min().unwrap_or(0));
        for row in rows.iter() {
            let (number, rank) = kinds.map_or((0, row), |kinds| (kinds.group(row), kinds.rank(row)));
            let form = &self.schemas[number];
            let fields = match &mut open[number] {
                Some(fields) => fields,
                fields => {
                    let open = |shape: &ValueEncoding| {
                        let values = shape.open(&self.values, form.rows)?;
                        if !are_many {
                            return Ok(FieldValues::Encoded(values));
                        }
                        let mut all = Vec::with_capacity(form.rows);
                        values.decode_all(&mut pool, &mut all).map(|()| FieldValues::Decoded(all))
                    };
                    fields.insert(form.encodings.iter().map(open).collect::<Result<_, _>>()?)
                }
            };
            for (name, field) in form.names.iter().zip(fields) {
                match field {
                    FieldValues::Encoded(field) => field.write(rank, &mut values)?,
                    FieldValues::Decoded(field) => field[rank].write(&pool, &mut values),
                }
                // Limit the decoded size, which can be far larger than the encoded size.
                let end = u32::try_from(values.len()).ok().filter(|end| *end as usize <= BLOCK_DECOMPRESSED_BYTES_MAX);
                out.fields.push((*name, end.ok_or_else(malformed)?));
            }
            out.ends.push(out.fields.len() as u32);
        }
        out.values = String::from_utf8(values).map_err(|_| malformed())?;
        let fits = out.fields.iter().all(|(_, end)| out.values.is_char_boundary(*end as usize));
        if fits { Ok(out) } else { Err(malformed()) }
    }
}
