//! Reads lines back from their templates and variables. Whatever the bytes say, it ends with lines or with an error.

use std::cell::OnceCell;

use bytes::Bytes;

use super::super::column::{Reader, read_lengths};
use super::super::frame::Container;
use super::super::kinds::Kinds;
use super::super::picked::Picked;
use super::super::values::{FEW_VALUES, SLACK, Shapes, Stored, Values};
use super::super::{BlockError, once};
use super::Columns;
use super::cut::{self, QUOTED, WORD};
use super::unpacked::Unpacked;
use crate::limits::{
    BLOCK_INFLATED_BYTES_MAX, BLOCK_RAW_BYTES, BLOCK_VALUES_MAX, TEMPLATE_VARIABLES_MAX, TEMPLATES_MAX,
};

/// One template: a range of the column of templates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Template {
    pub(super) from: u32,
    pub(super) to: u32,
    /// How many rows have it.
    pub(super) rows: u32,
    /// Variables of the templates before it.
    pub(super) first: u32,
    pub(super) variables: u32,
}

/// The lines of a block: what is constant in them, and the way to the rest.
#[derive(Debug)]
pub(in super::super) struct Text {
    block: Container,
    columns: &'static Columns,
    rows: u32,
    /// The column of templates.
    pub(super) texts: Bytes,
    pub(super) templates: Vec<Template>,
    pub(super) values: Stored,
    /// How many lines have no template.
    pub(super) raw_rows: usize,
    raw: OnceCell<(Vec<u32>, Bytes)>,
    shapes: OnceCell<Shapes>,
    kinds: OnceCell<Kinds>,
}

fn malformed(part: &'static str) -> BlockError {
    BlockError::Malformed { part }
}

impl Text {
    /// Reads the templates.
    pub(in super::super) fn open(block: &Container, columns: &'static Columns) -> Result<Self, BlockError> {
        let texts = block.column(columns.templates)?;
        let (rows, templates) = read_templates(&texts).ok_or(malformed("templates"))?;
        let with: usize = templates.iter().map(|template| template.rows as usize).sum();
        let raw_rows = (rows as usize).checked_sub(with).ok_or(malformed("templates"))?;
        // A column of few bytes can stand for many values.
        let values = templates.iter().map(|template| template.rows as usize * template.variables as usize);
        if values.sum::<usize>() > BLOCK_VALUES_MAX {
            return Err(malformed("templates"));
        }
        Ok(Self {
            block: block.clone(),
            columns,
            rows,
            texts,
            templates,
            values: Stored::new(block, &columns.values),
            raw_rows,
            raw: OnceCell::new(),
            shapes: OnceCell::new(),
            kinds: OnceCell::new(),
        })
    }

    /// The same of the lines of a block.
    pub(in super::super) fn of_lines(block: &Container) -> Result<Self, BlockError> {
        Some(Self::open(block, &super::LINES)?).filter(|text| text.rows == block.head.rows).ok_or(malformed("lines"))
    }

    /// How many lines there are.
    pub(in super::super) fn rows(&self) -> u32 {
        self.rows
    }

    /// How many templates there are.
    pub(in super::super) fn templates(&self) -> usize {
        self.templates.len()
    }

    /// Where the values of every variable lie, in the order of the templates.
    pub(super) fn shapes(&self) -> Result<&Shapes, BlockError> {
        let counts = self.templates.iter().map(|template| (template.variables, template.rows));
        once(&self.shapes, || Shapes::read(&self.values, counts))
    }

    /// The values of one variable, by its number among those of all templates.
    pub(super) fn open_values(&self, variable: u32) -> Result<Values<'_>, BlockError> {
        let (shape, count) = self.shapes()?.get(variable)?;
        shape.open(&self.values, count)
    }

    /// The template that has a variable.
    pub(super) fn template_of(&self, variable: u32) -> usize {
        self.templates.partition_point(|template| template.first + template.variables <= variable)
    }

    /// The template of each row, counted from 1; 0: it has none.
    pub(super) fn kinds(&self) -> Result<&Kinds, BlockError> {
        once(&self.kinds, || {
            let raw = u32::try_from(self.raw_rows).expect("bounded by BLOCK_ROWS_MAX");
            let counts: Vec<u32> =
                std::iter::once(raw).chain(self.templates.iter().map(|template| template.rows)).collect();
            Kinds::read(self.block.column(self.columns.template_of)?, self.rows as usize, &counts)
        })
    }

    /// The lines without a template: the end of each, and their bytes.
    pub(super) fn raw(&self) -> Result<&(Vec<u32>, Bytes), BlockError> {
        once(&self.raw, || {
            let lengths = self.block.column(self.columns.raw_lengths)?;
            let ends = read_lengths(&lengths, self.raw_rows).ok_or(malformed("raw lengths"))?;
            let raw = self.block.column(self.columns.raw)?;
            let fits = ends.last().map_or(0, |end| *end as usize) == raw.len();
            if fits { Ok((ends, raw)) } else { Err(malformed("raw")) }
        })
    }

    /// The bytes of a template, with those that stand for variables.
    pub(super) fn template(&self, template: &Template) -> &[u8] {
        &self.texts[template.from as usize..template.to as usize]
    }

    /// The line of this rank among those without a template.
    pub(super) fn raw_line(&self, rank: usize) -> Result<&[u8], BlockError> {
        let (ends, raw) = self.raw()?;
        let from = if rank == 0 { 0 } else { ends[rank - 1] };
        Ok(&raw[from as usize..ends[rank] as usize])
    }

    /// Its lines, to be rebuilt one by one.
    pub(in super::super) fn lines(&self) -> Result<Lines<'_>, BlockError> {
        let open = self.templates.iter().map(|_| None).collect();
        Ok(Lines { text: self, kinds: self.kinds()?, open, pool: Vec::new() })
    }

    /// The same for one who rebuilds them all.
    pub(in super::super) fn all_lines(&self) -> Result<Lines<'_>, BlockError> {
        self.values.read_texts()?;
        self.lines()
    }

    /// The lines of some rows one after the other, and the end of each.
    pub(in super::super) fn read(&self, rows: &Picked) -> Result<(Vec<u32>, String), BlockError> {
        let malformed = || malformed("lines");
        let are_many = rows.len() * FEW_VALUES >= self.rows as usize;
        let mut lines = if rows.len() == self.rows as usize { self.all_lines()? } else { self.lines()? };
        let (mut out, mut ends) = (Vec::new(), Vec::with_capacity(rows.len()));
        if rows.len() == self.block.head.rows as usize {
            out.reserve(self.block.head.raw_bytes.min(2 * BLOCK_RAW_BYTES as u64) as usize + SLACK);
        }
        for row in rows.iter() {
            lines.write(row, are_many, &mut out)?;
            let end = u32::try_from(out.len()).ok().filter(|end| *end as usize <= BLOCK_INFLATED_BYTES_MAX);
            ends.push(end.ok_or_else(malformed)?);
        }
        let text = String::from_utf8(out).map_err(|_| malformed())?;
        if ends.iter().all(|end| text.is_char_boundary(*end as usize)) { Ok((ends, text)) } else { Err(malformed()) }
    }
}

/// Lines that are being rebuilt. Values are read where the first line of their template is.
#[derive(Debug)]
pub(in super::super) struct Lines<'a> {
    text: &'a Text,
    kinds: &'a Kinds,
    open: Vec<Option<Box<Open<'a>>>>,
    /// The long values of the unpacked templates.
    pool: Vec<u8>,
}

/// A template of which lines were asked for.
#[derive(Debug)]
enum Open<'a> {
    /// What is constant before the first variable, and each variable with what is constant behind it. After `left` more lines it
    /// is unpacked.
    Few {
        before: &'a [u8],
        variables: Vec<(Values<'a>, &'a [u8])>,
        left: usize,
    },
    Many(Unpacked),
}

impl Lines<'_> {
    /// Appends the line of a row. `are_many`: many lines of its template are going to be asked for.
    #[inline]
    pub(in super::super) fn write(&mut self, row: usize, are_many: bool, out: &mut Vec<u8>) -> Result<(), BlockError> {
        let (text, at) = (self.text, self.kinds.rank(row));
        let Some(number) = self.kinds.of(row).checked_sub(1) else {
            out.extend_from_slice(text.raw_line(at)?);
            return Ok(());
        };
        let template = &text.templates[number];
        let mut unpack = || Unpacked::new(text, template, &mut self.pool).map(Open::Many);
        let open = match &mut self.open[number] {
            Some(open) if !matches!(**open, Open::Few { left: 0, .. }) => open,
            open @ None if !are_many => open.insert(Box::new(open_template(text, template)?)),
            open => open.insert(Box::new(unpack()?)),
        };
        match &mut **open {
            Open::Many(unpacked) => unpacked.write(at, &self.pool, out),
            Open::Few { before, variables, left } => {
                *left -= 1;
                let start = out.len();
                out.extend_from_slice(before);
                for (values, behind) in variables {
                    values.write(at, out)?;
                    // What is stored of a line says little of how long it is.
                    if out.len() - start > BLOCK_INFLATED_BYTES_MAX {
                        return Err(malformed("lines"));
                    }
                    out.extend_from_slice(behind);
                }
            }
        }
        Ok(())
    }
}

fn open_template<'a>(text: &'a Text, template: &Template) -> Result<Open<'a>, BlockError> {
    let mut parts = text.template(template).split(|byte| matches!(*byte, WORD | QUOTED));
    let before = parts.next().expect("even nothing has a first part");
    let mut variables = Vec::with_capacity(template.variables as usize);
    for (variable, behind) in (template.first..).zip(parts) {
        variables.push((text.open_values(variable)?, behind));
    }
    Ok(Open::Few { before, variables, left: (template.rows as usize / FEW_VALUES).max(FEW_VALUES) })
}

/// How many lines there are, and the templates of most of them.
fn read_templates(bytes: &[u8]) -> Option<(u32, Vec<Template>)> {
    let mut reader = Reader(bytes);
    let lines = if bytes.is_empty() { 0 } else { u32::try_from(reader.varint()?).ok()? };
    if lines as usize > BLOCK_VALUES_MAX {
        return None;
    }
    let (mut templates, mut first) = (Vec::new(), 0);
    while !reader.0.is_empty() {
        let rows = u32::try_from(reader.varint()?).ok()?;
        let len = usize::try_from(reader.varint()?).ok()?;
        let from = u32::try_from(bytes.len() - reader.0.len()).ok()?;
        let variables = cut::variables(reader.take(len)?);
        if variables > TEMPLATE_VARIABLES_MAX || templates.len() == TEMPLATES_MAX {
            return None;
        }
        let variables = variables as u32;
        templates.push(Template { from, to: from + len as u32, rows, first, variables });
        first += variables;
    }
    Some((lines, templates))
}
