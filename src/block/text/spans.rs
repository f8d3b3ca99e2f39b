//! Reads one part of many lines, such as the value of a JSON key, from the variables of their templates. No line is reconstructed.
//!
//! The caller inspects a template and describes the part as a sequence of [`LinePiece`]s, which then holds for all lines of that template.

use super::super::BlockError;
use super::super::values::{ColumnMapper, ValueMapper, VariableValues};
use super::read::TemplatedText;

/// The characters that can occur in the values of a template variable. From `Plain` on, each variant includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CharClass {
    /// Digits without a leading zero, or "0".
    Number,
    /// Any digits.
    Digits,
    /// ASCII letters, digits, and bytes from 0x80 up.
    Word,
    /// Text without control characters, quotes or backslashes.
    Plain,
    /// Text without control characters, in which every quote and backslash is part of a JSON escape (RFC 8259, section 7) other than `\u`.
    Quoted,
    /// Text without control characters, in which every quote is preceded by a backslash.
    Escaped,
    /// Any text that can appear between double quotes without ending the string.
    Text,
}

/// A piece of a part of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinePiece {
    Text(Box<str>),
    /// The variable with this position in its template.
    Variable(usize),
}

/// The line templates of a sealed block.
#[derive(Clone, Copy, Debug)]
pub struct LineTemplates<'a>(pub(in super::super) &'a TemplatedText);

/// One line template of a sealed block.
#[derive(Clone, Copy, Debug)]
pub struct StoredTemplate<'a> {
    lines: &'a TemplatedText,
    number: usize,
}

impl<'a> StoredTemplate<'a> {
    /// Returns the template's text. Each variable is one byte: [`super::WORD`] or [`super::QUOTED`].
    pub fn text(self) -> &'a [u8] {
        self.lines.template(&self.lines.templates[self.number])
    }

    /// Returns the block-wide number of the variable at a position in this template.
    fn variable(self, position: usize) -> u32 {
        let template = &self.lines.templates[self.number];
        assert!(position < template.variables as usize, "the template has no variable {position}");
        template.first + position as u32
    }

    /// Returns which characters can occur in a variable. Set `is_quoted` if it is a quoted string.
    pub fn char_class(self, position: usize, is_quoted: bool) -> Result<CharClass, BlockError> {
        self.lines.encodings()?.get(self.variable(position))?.0.char_class(&self.lines.values, is_quoted)
    }

    /// Returns a variable's value if it is the same in all lines.
    pub fn constant(self, position: usize) -> Result<Option<&'a [u8]>, BlockError> {
        if !self.lines.encodings()?.is_constant(self.variable(position)) {
            return Ok(None);
        }
        let values = self.lines.open_values(self.variable(position))?;
        Ok(if let VariableValues::Constant(value, _) = values { Some(value) } else { None })
    }

    /// Appends the result for the part made of `pieces` in each of the template's lines at `ranks`.
    fn map<M: ValueMapper>(
        self,
        columns: &mut ColumnMapper<'_>,
        pieces: &[LinePiece],
        ranks: &[u32],
        mapper: &mut M,
        out: &mut Vec<M::Output>,
    ) -> Result<(), BlockError> {
        if let [LinePiece::Variable(position)] = pieces {
            return columns.map(&self.lines.open_values(self.variable(*position))?, ranks, mapper, out);
        }
        let open = |piece: &'_ LinePiece| match piece {
            LinePiece::Text(_) => Ok(None),
            LinePiece::Variable(position) => self.lines.open_values(self.variable(*position)).map(Some),
        };
        let variables = pieces.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let mut map_line = |rank: u32| {
            for (piece, values) in pieces.iter().zip(&variables) {
                match (piece, values) {
                    (_, Some(values)) => columns.append(values, rank as usize)?,
                    (LinePiece::Text(text), None) => columns.append_text(text.as_bytes()),
                    (LinePiece::Variable(_), None) => unreachable!("every variable was opened"),
                }
            }
            columns.map_appended(mapper)
        };
        if variables.iter().flatten().all(|values| matches!(values, VariableValues::Constant(..))) {
            out.extend(std::iter::repeat_n(map_line(0)?, ranks.len()));
            return Ok(());
        }
        ranks.iter().try_for_each(|rank| map_line(*rank).map(|result| out.push(result)))
    }
}

impl<'a> LineTemplates<'a> {
    /// Returns the number of templates.
    pub fn count(self) -> usize {
        self.0.templates.len()
    }

    /// Returns the template with this number, which must be below [`LineTemplates::count`].
    pub fn get(self, number: usize) -> StoredTemplate<'a> {
        StoredTemplate { lines: self.0, number }
    }

    /// Returns a function that gives a row's template number, or `None` if its line is stored without a template.
    pub fn numbers(self) -> Result<impl Fn(u32) -> Option<usize> + 'a, BlockError> {
        let groups = self.0.grouping()?;
        Ok(move |row: u32| groups.group(row as usize).checked_sub(1))
    }

    /// Maps one part of the lines in `rows`, which must ascend, and stores each result at the row's position in `out`. `pieces` describes
    /// the part for a template number. If it returns `None`, or a line has no template, `out` is left unchanged for that row.
    pub fn map<'p, M: ValueMapper>(
        self,
        rows: &[u32],
        pieces: &dyn Fn(usize) -> Option<&'p [LinePiece]>,
        mapper: &mut M,
        out: &mut [M::Output],
    ) -> Result<(), BlockError> {
        let mut columns = ColumnMapper::new(&self.0.values);
        self.0.grouping()?.partition(rows, self.count() + 1).scatter(out, |group, ranks, results| {
            let Some((number, pieces)) = group.checked_sub(1).and_then(|number| Some((number, pieces(number)?))) else {
                return Ok(());
            };
            self.get(number).map(&mut columns, pieces, ranks, mapper, results)
        })
    }
}
