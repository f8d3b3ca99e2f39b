//! The metadata of a sealed block: which fields rows have, in which order, is their *form*, and each field of each form is a
//! variable whose values lie together. So a condition on a field looks at each distinct value once. It does not know labels.
//!
//! Columns of a block, beside those of the values, all left out where no row has metadata:
//!
//! ```text
//! names          per distinct name: varint length and bytes
//! forms          per form: varint number of rows, varint number of fields, and of each the varint index of its name
//! form of a row  the number of its form, as [`super::kinds`] describes
//! tallies        how many rows of each stream have which value, as [`super::tallies`] describes
//! ```
//!
//! The values come per form, and per field of it, of all rows of the form, as [`super::values`] describes.

use std::cell::OnceCell;
use std::ops::Range;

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
use crate::limits::{BLOCK_FIELDS_MAX, BLOCK_INFLATED_BYTES_MAX};

/// The columns of the fields' values.
static VALUES: values::Columns = values::Columns {
    of: [Column::FieldShapes, Column::FieldNumbers, Column::FieldNoise, Column::FieldIndexes, Column::FieldHex],
    texts: TextsIn::Whole(Column::FieldLengths, Column::FieldTexts),
};

/// Metadata that is being collected; its buffers are used again for every block.
#[derive(Debug, Default)]
pub(super) struct FieldsEncoder {
    names: Vec<Box<[u8]>>,
    known_names: Numbering,
    /// Per form the names of its fields, and its rows.
    forms: Vec<(Vec<u32>, Vec<u32>)>,
    known_forms: Numbering,
    /// Per row its form.
    of: Vec<u32>,
    /// Per row where its fields begin in `values`.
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
    /// Adds the metadata of a row; answers the bytes of its names and values.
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

    /// The number of a name; most rows have the fields of the row before in their places.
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

    /// The number of the form that the names in `row` are.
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

    /// Writes the columns of the metadata; `runs` are the rows of each stream.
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

    /// Forgets the metadata.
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

/// Rows whose fields have the same names in the same order.
#[derive(Debug)]
pub(super) struct Form {
    /// Indexes of names, in the order in which the fields were sent.
    pub(super) names: Vec<u32>,
    pub(super) rows: usize,
    pub(super) shapes: Vec<Shape>,
}

/// The metadata of a sealed block: its names and forms, and the way to the values.
#[derive(Debug)]
pub(super) struct Fields {
    block: Container,
    names: Vec<Box<str>>,
    pub(super) forms: Vec<Form>,
    pub(super) values: Stored,
    kinds: OnceCell<Kinds>,
}

/// The values of one field of a form.
enum Field<'a> {
    Stored(Values<'a>),
    Unpacked(Vec<Value>),
}

pub(super) fn malformed() -> BlockError {
    BlockError::Malformed { part: "fields" }
}

/// The names of the column of names.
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
    /// Reads the names, the forms and the shapes of their values; `None` where no row has metadata.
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
            // A column of few bytes can stand for many values.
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

    /// The names of all fields.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| &**name)
    }

    /// The name of a field of a form.
    pub(super) fn name(&self, form: &Form, field: usize) -> &str {
        &self.names[form.names[field] as usize]
    }

    pub(super) fn rows(&self) -> usize {
        self.block.head.rows as usize
    }

    /// The form of each row.
    pub(super) fn kinds(&self) -> Result<&Kinds, BlockError> {
        once(&self.kinds, || {
            let counts: Vec<u32> = self.forms.iter().map(|form| form.rows as u32).collect();
            Kinds::read(self.block.column(Column::FormOf)?, self.rows(), &counts)
        })
    }

    /// Per run of a stream how many rows have each value of one field of each form, or where none is `told` how many there are;
    /// `None` where it is not known.
    pub(super) fn tallies(
        &self,
        runs: &[(u32, Range<u32>)],
        told: &[Option<usize>],
    ) -> Result<Option<Tallies>, BlockError> {
        let bytes = self.block.column(Column::Tallies)?;
        if bytes.is_empty() { Ok(None) } else { Tallies::read(&bytes, runs, &self.forms, told).ok_or_else(malformed) }
    }

    /// The metadata of some rows.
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
                // What is stored of a value says little of how long it is.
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
