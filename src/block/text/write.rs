//! Splits lines into templates and values, and encodes their columns.

use millpond_base::limits::{TEMPLATE_ROWS_LEAST, TEMPLATES_MAX};
use xxhash_rust::xxh3::xxh3_64;

use super::super::column::put;
use super::super::frame::Column;
use super::super::ids::Ids;
use super::super::kinds;
use super::super::numbering::Numbering;
use super::super::values::{Interner, Stores, Value};
use super::cut::{Cutter, QUOTED};
use super::{Columns, Line};

/// The pseudo-template for a line that cannot be tokenized: the whole line is one value. Never stored.
const UNCUT: &[u8] = &[QUOTED];

/// A distinct template and its row count.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// Its byte range in the template buffer.
    from: usize,
    to: usize,
    rows: u32,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    /// An index into `Templates::seen`.
    template: u32,
    /// The index of the row's first value.
    values: u32,
}

/// The distinct templates of the lines added so far.
#[derive(Debug, Default)]
struct Templates {
    bytes: Vec<u8>,
    seen: Vec<Seen>,
    known: Numbering,
}

impl Templates {
    /// Counts one line for `template` and returns the template's number.
    fn add(&mut self, template: &[u8]) -> u32 {
        let Self { bytes, seen, known } = self;
        let is = |number: u32| bytes[seen[number as usize].from..seen[number as usize].to] == *template;
        let (number, is_new) = known.number(xxh3_64(template), is);
        if is_new {
            seen.push(Seen { from: bytes.len(), to: bytes.len() + template.len(), rows: 0 });
            bytes.extend_from_slice(template);
        }
        seen[number as usize].rows += 1;
        number
    }

    fn get(&self, number: usize) -> &[u8] {
        &self.bytes[self.seen[number].from..self.seen[number].to]
    }

    /// Returns the numbers of the templates that will be stored.
    fn chosen(&self) -> Vec<usize> {
        let is_stored = |at: &usize| self.seen[*at].rows >= TEMPLATE_ROWS_LEAST && self.get(*at) != UNCUT;
        (0..self.seen.len()).filter(is_stored).take(TEMPLATES_MAX).collect()
    }

    fn clear(&mut self) {
        self.known.begin(self.seen.len());
        self.bytes.clear();
        self.seen.clear();
    }
}

/// Encodes lines as templates and values. Its buffers are reused across blocks.
#[derive(Debug)]
pub(in super::super) struct TextEncoder {
    cutter: Cutter,
    rows: Vec<Row>,
    /// The values in row-major order.
    values: Vec<Value>,
    interner: Interner,
    templates: Templates,
    ids: Ids,
    written: Written,
}

/// The output buffers for the encoded columns.
#[derive(Debug)]
struct Written {
    columns: &'static Columns,
    templates: Vec<u8>,
    kinds: Vec<u8>,
    raw: Vec<u8>,
    raw_lengths: Vec<u8>,
    values: Stores,
}

impl TextEncoder {
    pub(in super::super) fn new(columns: &'static Columns) -> Self {
        let values = Stores::new(&columns.values);
        let [templates, kinds, raw, raw_lengths] = [const { Vec::new() }; 4];
        Self {
            cutter: Cutter::default(),
            rows: Vec::new(),
            values: Vec::new(),
            interner: Interner::default(),
            templates: Templates::default(),
            ids: Ids::default(),
            written: Written { columns, templates, kinds, raw, raw_lengths, values },
        }
    }

    pub(in super::super) fn push(&mut self, line: Line<'_>) {
        let Self { cutter, rows, values, interner, templates, .. } = self;
        let first = values.len();
        let template = match line {
            Line::Cut { template, values: own, pool, .. } => {
                values.extend(own.iter().map(|value| interner.adopt(*value, pool)));
                template
            }
            Line::Whole(line) => {
                let cut = cutter.cut(line, |padded, span| {
                    values.push(interner.value(&padded[span.start..], span.end - span.start))
                });
                cut.unwrap_or_else(|| {
                    values.truncate(first);
                    values.push(interner.value(line, line.len()));
                    UNCUT
                })
            }
        };
        rows.push(Row { template: templates.add(template), values: first as u32 });
    }

    /// Encodes the lines and returns their columns.
    pub(in super::super) fn write(&mut self) -> Vec<(Column, &[u8])> {
        let Self { rows, values, interner, templates, written, .. } = self;
        let (chosen, mut kind_of) = (templates.chosen(), vec![0; templates.seen.len()]);
        (1..).zip(&chosen).for_each(|(kind, number)| kind_of[*number] = kind);
        let kinds: Vec<u32> = rows.iter().map(|row| kind_of[row.template as usize]).collect();
        kinds::put(&mut written.kinds, &kinds, chosen.len() + 1);

        // For each stored template, the index of each row's first value.
        let mut firsts: Vec<Vec<u32>> =
            chosen.iter().map(|number| Vec::with_capacity(templates.seen[*number].rows as usize)).collect();
        for (row, kind) in rows.iter().zip(kinds) {
            match kind.checked_sub(1) {
                Some(stored) => firsts[stored as usize].push(row.values),
                None => {
                    let template = templates.get(row.template as usize);
                    written.put_raw(template, &values[row.values as usize..], interner.pool());
                }
            }
        }
        put(&mut written.templates, rows.len() as u64);
        for (number, firsts) in chosen.into_iter().zip(firsts) {
            written.put_template(templates.get(number), &firsts, values, interner.pool());
        }
        written.columns()
    }

    /// Builds the ID filter. An ID has a digit and at least ten bytes, so every ID is in the pool of long values.
    pub(in super::super) fn ids(&mut self) -> Vec<u8> {
        self.ids.clear();
        self.ids.add(self.interner.pool());
        self.ids.filter()
    }

    pub(in super::super) fn clear(&mut self) {
        self.rows.clear();
        self.values.clear();
        self.interner.clear();
        self.templates.clear();
        self.written.clear();
    }
}

impl Written {
    /// Writes a line verbatim, because its template is not stored.
    fn put_raw(&mut self, template: &[u8], values: &[Value], pool: &[u8]) {
        let start = self.raw.len();
        for (variables, constant) in template.split(|byte| *byte <= QUOTED).enumerate() {
            if variables > 0 {
                values[variables - 1].write(pool, &mut self.raw);
            }
            self.raw.extend_from_slice(constant);
        }
        put(&mut self.raw_lengths, (self.raw.len() - start) as u64);
    }

    /// Writes a template and its values. `firsts` holds the index of each row's first value.
    fn put_template(&mut self, template: &[u8], firsts: &[u32], values: &[Value], pool: &[u8]) {
        put(&mut self.templates, firsts.len() as u64);
        put(&mut self.templates, template.len() as u64);
        self.templates.extend_from_slice(template);
        let mut column = Vec::with_capacity(firsts.len());
        for variable in 0..super::cut::variables(template) {
            column.clear();
            column.extend(firsts.iter().map(|first| values[*first as usize + variable]));
            self.values.put(&column, pool);
        }
    }

    fn columns(&mut self) -> Vec<(Column, &[u8])> {
        let Self { columns, templates, kinds, raw, raw_lengths, values } = self;
        let mut all = values.write();
        all.extend([
            (columns.templates, templates.as_slice()),
            (columns.template_of, kinds),
            (columns.raw_lengths, raw_lengths),
            (columns.raw, raw),
        ]);
        all
    }

    fn clear(&mut self) {
        let Self { templates, kinds, raw, raw_lengths, values, .. } = self;
        [templates, kinds, raw, raw_lengths].into_iter().for_each(Vec::clear);
        values.clear();
    }
}
