//! Splits lines into templates and values, and encodes their columns.

use std::ops::Range;

use millpond_base::limits::{TEMPLATE_ROWS_MIN, TEMPLATES_MAX};
use xxhash_rust::xxh3::xxh3_64;

use super::super::column::put;
use super::super::frame::{BlockFormat, Column};
use super::super::grouping;
use super::super::intern_table::InternTable;
use super::super::value_keys::{escapes_alphanumeric, has_escaped_alphanumeric};
use super::super::values::{PackedValue, ValueInterner, ValuesEncoder};
use super::tokenize::{LineTokenizer, QUOTED};
use super::{LineInput, TemplateColumnIds};

/// The pseudo-template for a line that cannot be tokenized: the whole line is one value. Never stored.
const WHOLE_LINE_TEMPLATE: &[u8] = &[QUOTED];

/// A distinct template and its row count.
#[derive(Clone, Copy, Debug)]
struct TemplateWithRowCount {
    /// The start of the template's text in `TemplateInterner::bytes`. It ends at `to`.
    from: usize,
    to: usize,
    rows: u32,
}

#[derive(Clone, Copy, Debug)]
struct TokenizedRow {
    /// The row's line template, as an index into `TemplateInterner::seen`.
    template: u32,
    /// The index of the row's first variable value in the encoder's list of values.
    values: u32,
}

/// The distinct templates of the lines added so far.
#[derive(Debug, Default)]
struct TemplateInterner {
    bytes: Vec<u8>,
    seen: Vec<TemplateWithRowCount>,
    known: InternTable,
    has_backslash: bool,
}

impl TemplateInterner {
    /// Counts one line for `template` and returns the template's number.
    fn add(&mut self, template: &[u8]) -> u32 {
        let Self { bytes, seen, known, has_backslash } = self;
        let is = |number: u32| bytes[seen[number as usize].from..seen[number as usize].to] == *template;
        let (number, is_new) = known.intern(xxh3_64(template), is);
        if is_new {
            seen.push(TemplateWithRowCount { from: bytes.len(), to: bytes.len() + template.len(), rows: 0 });
            bytes.extend_from_slice(template);
            *has_backslash |= template.contains(&b'\\');
        }
        seen[number as usize].rows += 1;
        number
    }

    fn get(&self, number: usize) -> &[u8] {
        &self.bytes[self.seen[number].from..self.seen[number].to]
    }

    /// Returns the numbers of the templates that enough lines share to be worth storing.
    fn chosen(&self) -> Vec<usize> {
        let is_stored = |at: &usize| self.seen[*at].rows >= TEMPLATE_ROWS_MIN && self.get(*at) != WHOLE_LINE_TEMPLATE;
        (0..self.seen.len()).filter(is_stored).take(TEMPLATES_MAX).collect()
    }

    fn clear(&mut self) {
        self.known.reset(self.seen.len());
        self.bytes.clear();
        self.seen.clear();
        self.has_backslash = false;
    }
}

/// Encodes lines as templates and values. Its buffers are reused across blocks.
#[derive(Debug)]
pub(in super::super) struct TextEncoder {
    tokenizer: LineTokenizer,
    rows: Vec<TokenizedRow>,
    /// The variable values of all lines: those of the first line, then those of the second, and so on.
    values: Vec<PackedValue>,
    interner: ValueInterner,
    templates: TemplateInterner,
    written: EncodedTextColumns,
}

/// The output buffers for the encoded columns.
#[derive(Debug)]
struct EncodedTextColumns {
    columns: &'static TemplateColumnIds,
    templates: Vec<u8>,
    row_templates: Vec<u8>,
    raw: Vec<u8>,
    raw_lengths: Vec<u8>,
    values: ValuesEncoder,
}

impl TextEncoder {
    pub(in super::super) fn new(columns: &'static TemplateColumnIds, format: BlockFormat) -> Self {
        let values = ValuesEncoder::new(&columns.values, format);
        let [templates, row_templates, raw, raw_lengths] = [const { Vec::new() }; 4];
        Self {
            tokenizer: LineTokenizer::default(),
            rows: Vec::new(),
            values: Vec::new(),
            interner: ValueInterner::default(),
            templates: TemplateInterner::default(),
            written: EncodedTextColumns { columns, templates, row_templates, raw, raw_lengths, values },
        }
    }

    pub(in super::super) fn push(&mut self, line: LineInput<'_>) {
        let Self { tokenizer, rows, values, interner, templates, .. } = self;
        let first = values.len();
        let template = match line {
            LineInput::Tokenized { template, values: own, pool, .. } => {
                values.extend(own.iter().map(|value| interner.adopt(*value, pool)));
                template
            }
            LineInput::Whole(line) => {
                let cut = tokenizer.tokenize(line, |padded, span| {
                    values.push(interner.value(&padded[span.start..], span.end - span.start))
                });
                let Some(template) = cut else {
                    values.truncate(first);
                    return self.push_raw(line);
                };
                template
            }
        };
        rows.push(TokenizedRow { template: templates.add(template), values: first as u32 });
    }

    /// Adds a line without a template, so that reading it needs no variables.
    pub(in super::super) fn push_raw(&mut self, line: &[u8]) {
        self.rows
            .push(TokenizedRow { template: self.templates.add(WHOLE_LINE_TEMPLATE), values: self.values.len() as u32 });
        self.values.push(self.interner.value(line, line.len()));
    }

    /// Encodes the lines and returns their columns.
    pub(in super::super) fn write(&mut self) -> Vec<(Column, &[u8])> {
        let Self { rows, values, interner, templates, written, .. } = self;
        let (chosen, mut kind_of) = (templates.chosen(), vec![0; templates.seen.len()]);
        (1..).zip(&chosen).for_each(|(kind, number)| kind_of[*number] = kind);
        let kinds: Vec<u32> = rows.iter().map(|row| kind_of[row.template as usize]).collect();
        grouping::put(&mut written.row_templates, &kinds, chosen.len() + 1);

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

    /// Returns texts that hold all IDs in the lines of `rows`. An ID has a digit, so it is in a variable, and is too long
    /// to be stored inline.
    pub(in super::super) fn long_values(&self, rows: Range<usize>) -> Vec<&[u8]> {
        let pool = self.interner.pool();
        if rows.len() == self.rows.len() {
            return vec![pool];
        }
        self.values_of(rows).iter().filter(|value| value.is_long()).map(|value| value.text(pool)).collect()
    }

    fn values_of(&self, rows: Range<usize>) -> &[PackedValue] {
        let first = |row: usize| self.rows.get(row).map_or(self.values.len(), |row| row.values as usize);
        &self.values[first(rows.start)..first(rows.end)]
    }

    /// Returns false if no ID in the lines of `rows` can have a letter or digit that is spelled as a `\u` escape. Such an escape is either in
    /// a long quoted variable, or its backslash precedes a word variable.
    pub(in super::super) fn may_have_escapes(&self, rows: Range<usize>) -> bool {
        let starts_escape = |value: &PackedValue| escapes_alphanumeric(value.text(self.interner.pool()));
        self.long_values(rows.clone()).into_iter().any(has_escaped_alphanumeric)
            || self.templates.has_backslash && self.values_of(rows).iter().any(starts_escape)
    }

    pub(in super::super) fn clear(&mut self) {
        self.rows.clear();
        self.values.clear();
        self.interner.clear();
        self.templates.clear();
        self.written.clear();
    }
}

impl EncodedTextColumns {
    /// Writes a line verbatim, because its template is not stored.
    fn put_raw(&mut self, template: &[u8], values: &[PackedValue], pool: &[u8]) {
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
    fn put_template(&mut self, template: &[u8], firsts: &[u32], values: &[PackedValue], pool: &[u8]) {
        put(&mut self.templates, firsts.len() as u64);
        put(&mut self.templates, template.len() as u64);
        self.templates.extend_from_slice(template);
        let mut column = Vec::with_capacity(firsts.len());
        for variable in 0..super::tokenize::variables(template) {
            column.clear();
            column.extend(firsts.iter().map(|first| values[*first as usize + variable]));
            self.values.put(&column, pool);
        }
    }

    fn columns(&mut self) -> Vec<(Column, &[u8])> {
        let Self { columns, templates, row_templates, raw, raw_lengths, values } = self;
        let mut all = values.write();
        all.extend([
            (columns.templates, templates.as_slice()),
            (columns.template_of, row_templates),
            (columns.raw_lengths, raw_lengths),
            (columns.raw, raw),
        ]);
        all
    }

    fn clear(&mut self) {
        let Self { templates, row_templates, raw, raw_lengths, values, .. } = self;
        [templates, row_templates, raw, raw_lengths].into_iter().for_each(Vec::clear);
        values.clear();
    }
}
