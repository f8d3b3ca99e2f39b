//! The structured metadata of a sealed block.
//!
//! A row's *schema* (`Form`) is its ordered list of field names. Each field of each schema is stored as a column of values, so a filter on
//! a field examines each distinct value only once.
//!
//! In addition to the value columns, a block has these. All are omitted if no row has metadata.
//!
//! ```text
//!   names          per distinct name: varint length, bytes
//!   schemas        per schema: varint row count, varint field count, and a varint name index per field
//!   row schemas    each row's schema number, see super::kinds
//!   value counts   the number of rows per stream and value, see super::tallies
//! ```
//!
//! Values are ordered by schema, then field, then row, and encoded as described in [`super::values`].

use std::cell::OnceCell;
use std::ops::Range;

use millpond_base::limits::{BLOCK_FIELDS_MAX, BLOCK_INFLATED_BYTES_MAX};
use xxhash_rust::xxh3::xxh3_64;

use super::column::{Reader, put};
use super::frame::{Column, Container};
use super::kinds::{self, Kinds};
use super::numbering::Numbering;
use super::picked::Picked;
use super::rows::Metadata;
use super::tallies::{self, Tallies};
use super::values::{self, Cursor, FEW_VALUES, Interner, Shape, Stored, Stores, TextsIn, Value, Values};
use super::{BlockError, once};

/// The columns that hold field values.
static VALUES: values::Columns = values::Columns {
    of: [Column::FieldShapes, Column::FieldNumbers, Column::FieldNoise, Column::FieldIndexes, Column::FieldHex],
    texts: TextsIn::Whole(Column::FieldLengths, Column::FieldTexts),
};

/// Encodes the metadata of a sealed block. Its buffers are reused across blocks.
#[derive(Debug, Default)]
pub(super) struct FieldsEncoder {
    names: Vec<Box<[u8]>>,
    known_names: Numbering,
    /// For each schema, its field name indexes and its rows.
    forms: Vec<(Vec<u32>, Vec<u32>)>,
    known_forms: Numbering,
    /// Each row's schema number.
    of: Vec<u32>,
    /// The index in `values` of each row's first field.
    firsts: Vec<u32>,
    values: Vec<Value>,
    interner: Interner,
    row: Vec<u32>,
    written: Written,
}

#[derive(Debug)]
struct Written {
    names: Vec<u8>,
    forms: Vec<u8>,
    kinds: Vec<u8>,
    values: Stores,
    tallies: tallies::Encoder,
}

impl Default for Written {
    fn default() -> Self {
        let [names, forms, kinds] = [const { Vec::new() }; 3];
        Self { names, forms, kinds, values: Stores::new(&VALUES), tallies: tallies::Encoder::default() }
    }
}

impl FieldsEncoder {
    /// Adds a row's metadata and returns the total size of its names and values.
    pub(super) fn push<'a>(&mut self, metadata: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> usize {
        let mut bytes = 0;
        self.firsts.push(self.values.len() as u32);
        self.row.clear();
        for (name, value) in metadata {
            bytes += name.len() + value.len();
            let name = self.name(name);
            self.row.push(name);
            self.values.push(self.interner.value(value, value.len()));
        }
        let form = self.form();
        self.forms[form as usize].1.push(self.of.len() as u32);
        self.of.push(form);
        bytes
    }

    /// Interns a field name. Tries the previous row's field at the same position first, which usually matches.
    fn name(&mut self, name: &[u8]) -> u32 {
        let last = self.of.last().and_then(|form| self.forms[*form as usize].0.get(self.row.len()).copied());
        if let Some(last) = last.filter(|last| *self.names[*last as usize] == *name) {
            return last;
        }
        let Self { names, known_names, .. } = self;
        let (number, new) = known_names.number(xxh3_64(name), |number| *names[number as usize] == *name);
        if new {
            names.push(name.into());
        }
        number
    }

    /// Interns the schema in `self.row` and returns its number.
    fn form(&mut self) -> u32 {
        let Self { forms, known_forms, of, row, .. } = self;
        if let Some(last) = of.last().filter(|last| forms[**last as usize].0.iter().eq(&*row)) {
            return *last;
        }
        let bytes: Vec<u8> = row.iter().flat_map(|name| name.to_le_bytes()).collect();
        let (number, new) = known_forms.number(xxh3_64(&bytes), |number| forms[number as usize].0 == *row);
        if new {
            forms.push((row.clone(), Vec::new()));
        }
        number
    }

    /// Encodes the metadata columns. `runs` gives each stream's row count.
    pub(super) fn write(&mut self, runs: &[(u32, u32)]) -> Vec<(Column, &[u8])> {
        let Self { names, forms, of, firsts, values, interner, written, .. } = self;
        if names.is_empty() {
            return Vec::new();
        }
        for name in names {
            put(&mut written.names, name.len() as u64);
            written.names.extend_from_slice(name);
        }
        kinds::put(&mut written.kinds, of, forms.len());
        written.tallies.begin(of.len());
        let is_only = forms.len() == 1;
        let mut column = Vec::new();
        for (names, rows) in forms {
            put(&mut written.forms, rows.len() as u64);
            put(&mut written.forms, names.len() as u64);
            names.iter().for_each(|name| put(&mut written.forms, u64::from(*name)));
            written.tallies.form(rows, runs, is_only);
            for field in 0..names.len() {
                column.clear();
                column.extend(rows.iter().map(|row| values[firsts[*row as usize] as usize + field]));
                if let Some((of, words)) = written.values.put(&column, interner.pool()) {
                    written.tallies.field(of, words);
                }
            }
        }
        let Written { names, forms, kinds, values, tallies } = written;
        let mut columns = values.write();
        columns.extend([(Column::Names, names.as_slice()), (Column::Forms, forms), (Column::FormOf, kinds)]);
        columns.push((Column::Tallies, tallies.bytes()));
        columns
    }

    pub(super) fn clear(&mut self) {
        let Self { names, known_names, forms, known_forms, of, firsts, values, interner, row, written } = self;
        names.clear();
        forms.clear();
        [known_names, known_forms].into_iter().for_each(|known| known.begin(0));
        [of, firsts, row].into_iter().for_each(Vec::clear);
        values.clear();
        interner.clear();
        let Written { names, forms, kinds, values, tallies: _ } = written;
        [names, forms, kinds].into_iter().for_each(Vec::clear);
        values.clear();
    }
}

/// An ordered list of field names, shared by a group of rows.
#[derive(Debug)]
pub(super) struct Form {
    /// Name indexes, in the order the fields were sent.
    pub(super) names: Vec<u32>,
    pub(super) rows: usize,
    pub(super) shapes: Vec<Shape>,
}

/// Reads the metadata of a sealed block. Values are decoded lazily.
#[derive(Debug)]
pub(super) struct Fields {
    block: Container,
    names: Vec<Box<str>>,
    pub(super) forms: Vec<Form>,
    pub(super) values: Stored,
    kinds: OnceCell<Kinds>,
}

/// The values of one field of a schema, either still encoded or fully decoded.
enum Field<'a> {
    Stored(Values<'a>),
    Unpacked(Vec<Value>),
}

pub(super) fn malformed() -> BlockError {
    BlockError::Malformed { part: "fields" }
}

/// Decodes the names column.
pub(super) fn read_names(bytes: &[u8]) -> Option<Vec<Box<str>>> {
    let mut reader = Reader(bytes);
    let mut names = Vec::new();
    while !reader.0.is_empty() {
        let len = usize::try_from(reader.varint()?).ok()?;
        names.push(std::str::from_utf8(reader.take(len)?).ok()?.into());
    }
    Some(names)
}

fn read_forms(bytes: &[u8], names: usize) -> Option<Vec<Form>> {
    let mut reader = Reader(bytes);
    let mut forms = Vec::new();
    while !reader.0.is_empty() {
        let rows = u32::try_from(reader.varint()?).ok()? as usize;
        let fields = usize::try_from(reader.varint()?).ok().filter(|fields| *fields <= reader.0.len())?;
        let name = |_| u32::try_from(reader.varint()?).ok().filter(|name| (*name as usize) < names);
        forms.push(Form { names: (0..fields).map(name).collect::<Option<_>>()?, rows, shapes: Vec::new() });
    }
    Some(forms)
}

impl Fields {
    /// Reads the names, schemas and value encodings. Returns `None` if no row has metadata.
    pub(super) fn open(block: &Container) -> Result<Option<Self>, BlockError> {
        let names = read_names(&block.column(Column::Names)?).ok_or_else(malformed)?;
        let forms = block.column(Column::Forms)?;
        if names.is_empty() && forms.is_empty() {
            return Ok(None);
        }
        let mut forms = read_forms(&forms, names.len()).ok_or_else(malformed)?;
        let values = Stored::new(block, &VALUES);
        let mut cursor = Cursor::new(&values)?;
        let (mut rows, mut fields) = (0, 0);
        for form in &mut forms {
            rows += form.rows;
            fields += form.rows * form.names.len();
            // Limit the decoded size, because a tiny column can encode a huge number of values.
            if rows > block.head.rows as usize || fields > BLOCK_FIELDS_MAX {
                return Err(malformed());
            }
            form.shapes = form.names.iter().map(|_| cursor.shape(form.rows)).collect::<Result<_, _>>()?;
        }
        if rows != block.head.rows as usize || !cursor.is_at_end() {
            return Err(malformed());
        }
        Ok(Some(Self { block: block.clone(), names, forms, values, kinds: OnceCell::new() }))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| &**name)
    }

    pub(super) fn name(&self, form: &Form, field: usize) -> &str {
        &self.names[form.names[field] as usize]
    }

    pub(super) fn rows(&self) -> usize {
        self.block.head.rows as usize
    }

    /// Returns each row's schema and its rank within that schema.
    pub(super) fn kinds(&self) -> Result<&Kinds, BlockError> {
        once(&self.kinds, || {
            let counts: Vec<u32> = self.forms.iter().map(|form| form.rows as u32).collect();
            Kinds::read(self.block.column(Column::FormOf)?, self.rows(), &counts)
        })
    }

    /// Returns the precomputed value counts per stream run. `told` selects one field per schema, or `None` for that schema's plain row
    /// count. Returns `None` if the block does not store these counts.
    pub(super) fn tallies(
        &self,
        runs: &[(u32, Range<u32>)],
        told: &[Option<usize>],
    ) -> Result<Option<Tallies>, BlockError> {
        let bytes = self.block.column(Column::Tallies)?;
        if bytes.is_empty() { Ok(None) } else { Tallies::read(&bytes, runs, &self.forms, told).ok_or_else(malformed) }
    }

    /// Decodes the metadata of the selected rows.
    pub(super) fn read(&self, rows: &Picked) -> Result<Metadata, BlockError> {
        let kinds = self.kinds()?;
        let mut open: Vec<Option<Vec<Field<'_>>>> = self.forms.iter().map(|_| None).collect();
        let (mut out, mut values) = (Metadata { names: self.names.clone(), ..Metadata::default() }, Vec::new());
        let (are_many, mut pool) = (rows.len() * FEW_VALUES >= self.rows(), Vec::new());
        out.ends.reserve(rows.len());
        out.fields.reserve(rows.len() * self.forms.iter().map(|form| form.names.len()).min().unwrap_or(0));
        for row in rows.iter() {
            let (number, rank) = (kinds.of(row), kinds.rank(row));
            let form = &self.forms[number];
            let fields = match &mut open[number] {
                Some(fields) => fields,
                fields => {
                    let open = |shape: &Shape| {
                        let values = shape.open(&self.values, form.rows)?;
                        if !are_many {
                            return Ok(Field::Stored(values));
                        }
                        let mut all = Vec::with_capacity(form.rows);
                        values.unpack(&mut pool, &mut all).map(|()| Field::Unpacked(all))
                    };
                    fields.insert(form.shapes.iter().map(open).collect::<Result<_, _>>()?)
                }
            };
            for (name, field) in form.names.iter().zip(fields) {
                match field {
                    Field::Stored(field) => field.write(rank, &mut values)?,
                    Field::Unpacked(field) => field[rank].write(&pool, &mut values),
                }
                // Limit the decoded size, which can be far larger than the encoded size.
                let end = u32::try_from(values.len()).ok().filter(|end| *end as usize <= BLOCK_INFLATED_BYTES_MAX);
                out.fields.push((*name, end.ok_or_else(malformed)?));
            }
            out.ends.push(out.fields.len() as u32);
        }
        out.values = String::from_utf8(values).map_err(|_| malformed())?;
        let fits = out.fields.iter().all(|(_, end)| out.values.is_char_boundary(*end as usize));
        if fits { Ok(out) } else { Err(malformed()) }
    }
}
