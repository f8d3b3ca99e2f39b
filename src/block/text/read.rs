//! Reconstructs lines from templates and variables. Malformed input results in an error, never a panic.

use std::cell::OnceCell;
use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::{
    BLOCK_DECOMPRESSED_BYTES_MAX, BLOCK_RAW_BYTES, BLOCK_VALUES_MAX, TEMPLATE_VARIABLES_MAX, TEMPLATES_MAX,
};

use super::super::column::{ColumnByteCursor, read_lengths};
use super::super::frame::BlockContainer;
use super::super::grouping::RowToGroupMap;
use super::super::selection::RowSelection;
use super::super::values::{self, EncodingIndex, FEW_VALUES, SLACK, ValuesReader, VariableValues};
use super::super::{BlockError, get_or_try_init};
use super::TemplateColumnIds;
use super::decoded::DecodedTemplate;
use super::tokenize::{self, QUOTED, WORD};

/// A line template (the constant text that several lines share), located by its byte range in the templates column.
#[derive(Clone, Copy, Debug)]
pub(super) struct LineTemplate {
    pub(super) from: u32,
    pub(super) to: u32,
    /// The number of lines that use this template.
    pub(super) rows: u32,
    /// The number of the template's first variable. Variables are numbered consecutively across all templates of a block.
    pub(super) first: u32,
    pub(super) variables: u32,
}

/// Reads the templated lines of a block. Templates are loaded eagerly and variables on demand.
#[derive(Debug)]
pub(in super::super) struct TemplatedText {
    block: BlockContainer,
    columns: &'static TemplateColumnIds,
    rows: u32,
    /// The decompressed templates column, which holds the text of every template.
    pub(super) texts: Bytes,
    pub(super) templates: Vec<LineTemplate>,
    pub(super) values: ValuesReader,
    /// The number of lines without a template.
    pub(super) raw_rows: usize,
    raw: OnceCell<(Vec<u32>, Bytes)>,
    encodings: OnceCell<EncodingIndex>,
    grouping: OnceCell<RowToGroupMap>,
}

fn malformed(part: &'static str) -> BlockError {
    BlockError::Malformed { part }
}

impl TemplatedText {
    /// Reads the templates from the given set of columns.
    pub(in super::super) fn open(
        block: &BlockContainer,
        columns: &'static TemplateColumnIds,
    ) -> Result<Self, BlockError> {
        let texts = block.column(columns.templates)?;
        let (rows, templates) = read_templates(&texts).ok_or(malformed("templates"))?;
        let with: usize = templates.iter().map(|template| template.rows as usize).sum();
        let raw_rows = (rows as usize).checked_sub(with).ok_or(malformed("templates"))?;
        // Limit the decoded size, because a tiny column can encode a huge number of values.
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
            values: ValuesReader::new(block, &columns.values),
            raw_rows,
            raw: OnceCell::new(),
            encodings: OnceCell::new(),
            grouping: OnceCell::new(),
        })
    }

    /// Opens the block's log lines and checks their count against the header.
    pub(in super::super) fn of_lines(block: &BlockContainer) -> Result<Self, BlockError> {
        Some(Self::open(block, &super::LINES)?).filter(|text| text.rows == block.header.rows).ok_or(malformed("lines"))
    }

    pub(in super::super) fn rows(&self) -> u32 {
        self.rows
    }

    /// Returns the number of templates.
    pub(in super::super) fn templates(&self) -> usize {
        self.templates.len()
    }

    /// Returns the encodings of all variables, in template order.
    pub(super) fn encodings(&self) -> Result<&EncodingIndex, BlockError> {
        let counts = self.templates.iter().map(|template| (template.variables, template.rows));
        get_or_try_init(&self.encodings, || EncodingIndex::read(&self.values, counts))
    }

    /// Opens the values of one variable, which is a placeholder in a line template. Variables are numbered across all templates of the
    /// block.
    pub(super) fn open_values(&self, variable: u32) -> Result<VariableValues<'_>, BlockError> {
        let (shape, count) = self.encodings()?.get(variable)?;
        shape.open(&self.values, count)
    }

    /// Returns the index of the template that a variable belongs to.
    pub(super) fn template_of(&self, variable: u32) -> usize {
        self.templates.partition_point(|template| template.first + template.variables <= variable)
    }

    /// Returns each row's template number, starting at 1. Rows without a template have 0.
    pub(super) fn grouping(&self) -> Result<&RowToGroupMap, BlockError> {
        get_or_try_init(&self.grouping, || {
            let raw = u32::try_from(self.raw_rows).expect("bounded by BLOCK_ROWS_MAX");
            let counts: Vec<u32> =
                std::iter::once(raw).chain(self.templates.iter().map(|template| template.rows)).collect();
            RowToGroupMap::read(self.block.column(self.columns.template_of)?, self.rows as usize, &counts)
        })
    }

    /// Returns the undecoded column of each row's template number, unless [`TemplatedText::grouping`] has decoded it already.
    pub(super) fn undecoded_grouping(&self) -> Result<Option<Bytes>, BlockError> {
        self.grouping.get().is_none().then(|| self.block.column(self.columns.template_of)).transpose()
    }

    /// Returns the end offsets and concatenated bytes of the lines without a template.
    pub(super) fn raw(&self) -> Result<&(Vec<u32>, Bytes), BlockError> {
        get_or_try_init(&self.raw, || {
            let lengths = self.block.column(self.columns.raw_lengths)?;
            let ends = read_lengths(&lengths, self.raw_rows).ok_or(malformed("raw lengths"))?;
            let raw = self.block.column(self.columns.raw)?;
            let fits = ends.last().map_or(0, |end| *end as usize) == raw.len();
            if fits { Ok((ends, raw)) } else { Err(malformed("raw")) }
        })
    }

    /// Returns an upper bound on the runs of hexadecimal digits that contain a decimal one. Each is within a variable or a raw line.
    pub(in super::super) fn longest_hex_run(&self) -> Result<usize, BlockError> {
        let ((ends, raw), encodings) = (self.raw()?, self.encodings()?);
        let longest = values::longest_hex_run(raw, ends).max(self.values.longest_hex_run()?);
        let mut variables = 0..self.templates.last().map_or(0, |last| last.first + last.variables);
        variables.try_fold(longest, |longest, variable| Ok(longest.max(encodings.get(variable)?.0.hex_digits())))
    }

    /// Returns a template's bytes, including the variable placeholders.
    pub(super) fn template(&self, template: &LineTemplate) -> &[u8] {
        &self.texts[template.from as usize..template.to as usize]
    }

    /// Returns the `rank`th of the lines that are stored verbatim, without a template.
    pub(in super::super) fn raw_line(&self, rank: usize) -> Result<&[u8], BlockError> {
        let (ends, raw) = self.raw()?;
        let from = if rank == 0 { 0 } else { ends[rank - 1] };
        Ok(&raw[from as usize..ends[rank] as usize])
    }

    /// If none of `rows` has a template, returns the rank of the first. For a few rows, this is faster than [`Self::grouping`].
    pub(in super::super) fn raw_rank(&self, rows: Range<usize>) -> Result<Option<usize>, BlockError> {
        let column = self.undecoded_grouping()?.filter(|column| column.len() == self.rows as usize);
        let are_raw = |column: &Bytes| column.get(rows.clone()).is_some_and(|of| of.iter().all(|group| *group == 0));
        let rank = column.filter(are_raw).map(|column| memchr::memchr_iter(0, &column[..rows.start]).count());
        Ok(rank.filter(|rank| rank + rows.len() <= self.raw_rows))
    }

    /// Returns a decoder that reconstructs individual lines.
    pub(in super::super) fn lines(&self) -> Result<LineDecoder<'_>, BlockError> {
        let open = self.templates.iter().map(|_| None).collect();
        Ok(LineDecoder { text: self, kinds: self.grouping()?, open, pool: Vec::new() })
    }

    /// Returns a line decoder with all string values preloaded, for callers that will read every line.
    pub(in super::super) fn all_lines(&self) -> Result<LineDecoder<'_>, BlockError> {
        self.values.read_texts()?;
        self.lines()
    }

    /// Reconstructs the selected lines. Returns their end offsets and the concatenated text.
    pub(in super::super) fn read(&self, rows: &RowSelection) -> Result<(Vec<u32>, String), BlockError> {
        let malformed = || malformed("lines");
        let are_many = rows.len() * FEW_VALUES >= self.rows as usize;
        let mut lines = if rows.len() == self.rows as usize { self.all_lines()? } else { self.lines()? };
        let (mut out, mut ends) = (Vec::new(), Vec::with_capacity(rows.len()));
        if rows.len() == self.block.header.rows as usize {
            out.reserve(self.block.header.raw_bytes.min(2 * BLOCK_RAW_BYTES as u64) as usize + SLACK);
        }
        for row in rows.iter() {
            lines.write(row, are_many, &mut out)?;
            let end = u32::try_from(out.len()).ok().filter(|end| *end as usize <= BLOCK_DECOMPRESSED_BYTES_MAX);
            ends.push(end.ok_or_else(malformed)?);
        }
        let text = String::from_utf8(out).map_err(|_| malformed())?;
        if ends.iter().all(|end| text.is_char_boundary(*end as usize)) { Ok((ends, text)) } else { Err(malformed()) }
    }
}

/// Reconstructs lines. A template's values are opened when its first line is requested.
#[derive(Debug)]
pub(in super::super) struct LineDecoder<'a> {
    text: &'a TemplatedText,
    kinds: &'a RowToGroupMap,
    open: Vec<Option<Box<TemplateDecoder<'a>>>>,
    /// The buffer that holds decoded variable values too long to store inline.
    pool: Vec<u8>,
}

/// Decodes the lines of one template: one line at a time at first, and all at once when many are requested.
#[derive(Debug)]
enum TemplateDecoder<'a> {
    /// Values are decoded per line. Holds the template's leading text, then each variable with the constant text after it. After `left`
    /// more lines are requested, all lines of the template are decoded at once.
    PerLine {
        before: &'a [u8],
        variables: Vec<(VariableValues<'a>, &'a [u8])>,
        left: usize,
    },
    Decoded(DecodedTemplate),
}

impl LineDecoder<'_> {
    /// Appends the lines of consecutive rows to `out`, and their ends there to `ends`.
    pub(in super::super) fn write_all(
        &mut self,
        mut rows: Range<usize>,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> Result<(), BlockError> {
        while let Some(row) = rows.next() {
            self.write(row, true, out)?;
            ends.push(out.len());
            let (group, next) = (self.kinds.group(row), self.kinds.rank(row) + 1);
            let open = group.checked_sub(1).and_then(|number| self.open[number].as_deref());
            if let Some(TemplateDecoder::Decoded(template)) = open
                && let run @ 1.. = self.kinds.each(rows.clone()).take_while(|(other, _)| *other == group).count()
            {
                template.write_all(next..next + run, &self.pool, out, ends);
                rows.start += run;
            }
            if out.len() > BLOCK_DECOMPRESSED_BYTES_MAX {
                return Err(malformed("lines"));
            }
        }
        Ok(())
    }

    /// Appends a row's line. Set `are_many` if many lines of the same template will be requested.
    #[inline]
    pub(in super::super) fn write(&mut self, row: usize, are_many: bool, out: &mut Vec<u8>) -> Result<(), BlockError> {
        let (text, at) = (self.text, self.kinds.rank(row));
        let Some(number) = self.kinds.group(row).checked_sub(1) else {
            out.extend_from_slice(text.raw_line(at)?);
            return Ok(());
        };
        let template = &text.templates[number];
        let mut unpack = || DecodedTemplate::new(text, template, &mut self.pool).map(TemplateDecoder::Decoded);
        let open = match &mut self.open[number] {
            Some(open) if !matches!(**open, TemplateDecoder::PerLine { left, .. } if are_many || left == 0) => open,
            open @ None if !are_many => open.insert(Box::new(open_template(text, template)?)),
            open => open.insert(Box::new(unpack()?)),
        };
        match &mut **open {
            TemplateDecoder::Decoded(unpacked) => unpacked.write(at, &self.pool, out),
            TemplateDecoder::PerLine { before, variables, left } => {
                *left -= 1;
                let start = out.len();
                out.extend_from_slice(before);
                for (values, behind) in variables {
                    values.write(at, out)?;
                    // Limit the decoded size, which can be far larger than the encoded size.
                    if out.len() - start > BLOCK_DECOMPRESSED_BYTES_MAX {
                        return Err(malformed("lines"));
                    }
                    out.extend_from_slice(behind);
                }
            }
        }
        Ok(())
    }
}

fn open_template<'a>(text: &'a TemplatedText, template: &LineTemplate) -> Result<TemplateDecoder<'a>, BlockError> {
    let mut parts = text.template(template).split(|byte| matches!(*byte, WORD | QUOTED));
    let before = parts.next().expect("split yields at least one part");
    let mut variables = Vec::with_capacity(template.variables as usize);
    for (variable, behind) in (template.first..).zip(parts) {
        variables.push((text.open_values(variable)?, behind));
    }
    Ok(TemplateDecoder::PerLine { before, variables, left: (template.rows as usize / FEW_VALUES).max(FEW_VALUES) })
}

/// Decodes the templates column into the total line count and the templates.
fn read_templates(bytes: &[u8]) -> Option<(u32, Vec<LineTemplate>)> {
    let mut reader = ColumnByteCursor(bytes);
    let lines = if bytes.is_empty() { 0 } else { u32::try_from(reader.varint()?).ok()? };
    if lines as usize > BLOCK_VALUES_MAX {
        return None;
    }
    let (mut templates, mut first) = (Vec::new(), 0);
    while !reader.0.is_empty() {
        let rows = u32::try_from(reader.varint()?).ok()?;
        let len = usize::try_from(reader.varint()?).ok()?;
        let from = u32::try_from(bytes.len() - reader.0.len()).ok()?;
        let variables = tokenize::variables(reader.take(len)?);
        if variables > TEMPLATE_VARIABLES_MAX || templates.len() == TEMPLATES_MAX {
            return None;
        }
        let variables = variables as u32;
        templates.push(LineTemplate { from, to: from + len as u32, rows, first, variables });
        first += variables;
    }
    Some((lines, templates))
}
