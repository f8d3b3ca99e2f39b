//! Decodes all values of a template column by column, which is faster than decoding them line by line.

use std::ops::Range;

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::mutant;

use super::super::BlockError;
use super::super::grouping::RowToGroupMap;
use super::super::values::{PackedValue, SLACK, overwrite};
use super::read::{LineTemplate, TemplatedText};
use super::tokenize::{LineTokenizer, QUOTED};

/// The fully decoded lines of one line template. Variable values too long to store inline are in a buffer owned by the caller.
#[derive(Debug)]
pub(super) struct DecodedTemplate {
    /// The template text, followed by [`SLACK`] bytes of padding so that fixed-size copies can read past its end.
    padded: Vec<u8>,
    /// The position of each variable in the template.
    positions: Vec<usize>,
    /// The length of each line.
    lengths: Vec<usize>,
    /// The variable values of all lines: those of the first line, then those of the second, and so on.
    values: Vec<PackedValue>,
}

impl DecodedTemplate {
    pub(super) fn new(text: &TemplatedText, template: &LineTemplate, pool: &mut Vec<u8>) -> Result<Self, BlockError> {
        let (bytes, rows, variables) = (text.template(template), template.rows as usize, template.variables as usize);
        let (mut values, mut column) = (vec![PackedValue::default(); rows * variables], Vec::with_capacity(rows));
        let mut lengths = vec![bytes.len() - variables; rows];
        for variable in 0..variables {
            column.clear();
            text.open_values(template.first + variable as u32)?.decode_all(pool, &mut column)?;
            for ((line, length), value) in values.chunks_exact_mut(variables).zip(&mut lengths).zip(&column) {
                line[variable] = *value;
                *length += value.len();
            }
        }
        // Limit the decoded size, because a few bytes can encode many long values.
        if lengths.iter().sum::<usize>() > BLOCK_DECOMPRESSED_BYTES_MAX {
            return Err(BlockError::Malformed { part: "lines" });
        }
        let mut positions = Vec::with_capacity(variables);
        positions.extend((0..bytes.len()).filter(|at| bytes[*at] <= QUOTED));
        Ok(Self { padded: [bytes, &[0; SLACK]].concat(), positions, lengths, values })
    }

    fn template(&self) -> &[u8] {
        &self.padded[..self.padded.len() - SLACK]
    }

    /// Returns the variable values of the template's `rank`th line.
    fn values(&self, rank: usize) -> &[PackedValue] {
        &self.values[rank * self.positions.len()..][..self.positions.len()]
    }

    /// Reconstructs the template's `rank`th line and appends it to `out`.
    #[inline(never)]
    pub(super) fn write(&self, rank: usize, pool: &[u8], out: &mut Vec<u8>) {
        let (start, end) = (out.len(), out.len() + self.lengths[rank]);
        out.resize(end + SLACK, 0);
        self.overwrite(rank, pool, &mut out[start..]);
        out.truncate(end);
    }

    /// Like [`Self::write`] for several lines, whose ends in `out` it appends to `ends`.
    pub(super) fn write_all(&self, ranks: Range<usize>, pool: &[u8], out: &mut Vec<u8>, ends: &mut Vec<usize>) {
        let (start, mut end) = (out.len(), out.len());
        ends.extend(self.lengths[ranks.clone()].iter().map(|len| {
            end += len;
            end
        }));
        out.resize(end + SLACK, 0);
        ranks.fold(&mut out[start..], |free, rank| self.overwrite(rank, pool, free));
        out.truncate(end);
    }

    #[inline(always)]
    fn overwrite<'o>(&self, rank: usize, pool: &[u8], mut free: &'o mut [u8]) -> &'o mut [u8] {
        let mut from = 0;
        for (position, value) in self.positions.iter().zip(self.values(rank)) {
            free = value.overwrite(pool, overwrite(&self.padded[from..], position - from, free));
            from = position + 1;
        }
        overwrite(&self.padded[from..], self.template().len() - from, free)
    }
}

/// A line to be added to a sealed block.
#[derive(Clone, Copy, Debug)]
pub(in super::super) enum LineInput<'a> {
    Whole(&'a [u8]),
    /// A line from another block, already split into template and values.
    Tokenized {
        len: usize,
        template: &'a [u8],
        values: &'a [PackedValue],
        pool: &'a [u8],
    },
}

impl LineInput<'_> {
    pub(in super::super) fn len(&self) -> usize {
        match self {
            Self::Whole(line) => line.len(),
            Self::Tokenized { len, .. } => *len,
        }
    }
}

/// All lines of a block, mostly as templates and values.
#[derive(Debug)]
pub(in super::super) struct TokenizedLines {
    kinds: RowToGroupMap,
    /// Entry 0 holds the lines stored without a template. Each later entry holds the lines of one template.
    lines: Vec<TemplateLines>,
    pool: Vec<u8>,
}

#[derive(Debug)]
enum TemplateLines {
    Whole(Vec<Vec<u8>>),
    Tokenized(DecodedTemplate),
}

impl TokenizedLines {
    pub(in super::super) fn new(text: &TemplatedText) -> Result<Self, BlockError> {
        let (kinds, mut pool, mut cutter, mut bytes) =
            (text.grouping()?.clone(), Vec::new(), LineTokenizer::default(), 0);
        text.values.read_texts()?;
        let raw = (0..text.raw_rows).map(|rank| text.raw_line(rank).map(Vec::from));
        let mut lines = vec![TemplateLines::Whole(raw.collect::<Result<_, _>>()?)];
        for template in &text.templates {
            let unpacked = DecodedTemplate::new(text, template, &mut pool)?;
            bytes += unpacked.lengths.iter().sum::<usize>();
            if bytes > BLOCK_DECOMPRESSED_BYTES_MAX {
                return Err(BlockError::Malformed { part: "lines" });
            }
            let whole = (0..template.rows as usize).map(|rank| {
                let mut line = Vec::new();
                unpacked.write(rank, &pool, &mut line);
                line
            });
            // Re-tokenize lines that an older build split by different rules.
            let is_current =
                whole.clone().take(1).all(|line| cutter.tokenize(&line, |_, _| {}) == Some(unpacked.template()));
            lines.push(if is_current {
                TemplateLines::Tokenized(unpacked)
            } else {
                TemplateLines::Whole(whole.collect())
            });
        }
        Ok(Self { kinds, lines, pool })
    }

    #[inline]
    pub(in super::super) fn get(&self, row: usize) -> LineInput<'_> {
        let rank = self.kinds.rank(row);
        match &self.lines[self.kinds.group(row)] {
            TemplateLines::Whole(lines) => LineInput::Whole(&lines[rank]),
            TemplateLines::Tokenized(of) => {
                let values = of.values(if mutant!(MergeRepeatsValues) { 0 } else { rank });
                LineInput::Tokenized { len: of.lengths[rank], template: of.template(), values, pool: &self.pool }
            }
        }
    }
}
