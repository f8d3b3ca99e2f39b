//! Reads one part of many lines, such as the value of a JSON key, from the variables of their templates. No line is reconstructed.
//!
//! The caller inspects a template and describes the part as a sequence of [`LinePiece`]s, which then holds for all lines of that template.

use std::iter::repeat_n;

use super::super::BlockError;
use super::super::values::{ColumnMapper, EXACT_FLOAT_MAX, ValueMapper, VariableValues};
use super::read::TemplatedText;

/// The most constant text that is added to each value of a variable without counting it against the limit on decoded bytes.
const AFFIX_BYTES_MAX: usize = 256;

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
        // The constant text before, between and after the variables that vary.
        let (mut texts, mut variables) = (vec![String::new()], Vec::new());
        for piece in pieces {
            let text = match piece {
                LinePiece::Text(text) => text,
                LinePiece::Variable(position) => {
                    let values = self.lines.open_values(self.variable(*position))?;
                    let VariableValues::Constant(value, _) = values else {
                        variables.push(values);
                        texts.push(String::new());
                        continue;
                    };
                    std::str::from_utf8(value).map_err(|_| malformed())?
                }
            };
            texts[variables.len()].push_str(text);
        }
        match (texts.as_slice(), variables.as_slice()) {
            ([before, after], [values]) if before.is_empty() && after.is_empty() => {
                columns.map(values, ranks, mapper, out)
            }
            ([before, after], [values]) if before.len() + after.len() <= AFFIX_BYTES_MAX => {
                columns.map(values, ranks, &mut Affixed::new(mapper, before, after), out)
            }
            ([_], []) => {
                map_joined(columns, &texts, &[], 0, mapper).map(|result| out.extend(repeat_n(result, ranks.len())))
            }
            ([before, point, after], [whole, fraction])
                if before.is_empty() && point == "." && after.is_empty() && mapper.number(0.0).is_some() =>
            {
                let (mut wholes, mut fractions) = (Vec::with_capacity(ranks.len()), Vec::with_capacity(ranks.len()));
                columns.map(whole, ranks, &mut DigitsMapper { is_fraction: false }, &mut wholes)?;
                columns.map(fraction, ranks, &mut DigitsMapper { is_fraction: true }, &mut fractions)?;
                out.reserve(ranks.len());
                for ((rank, (whole, _)), (fraction, unit)) in ranks.iter().zip(wholes).zip(fractions) {
                    // Below the limit, all operands are exact, so the division is rounded as parsing the text would be.
                    let number = Some(whole * unit + fraction).filter(|scaled| *scaled < EXACT_FLOAT_MAX as f64);
                    out.push(match number.and_then(|scaled| mapper.number(scaled / unit)) {
                        Some(result) => result,
                        None => map_joined(columns, &texts, &variables, *rank, mapper)?,
                    });
                }
                Ok(())
            }
            _ => ranks.iter().try_for_each(|rank| {
                map_joined(columns, &texts, &variables, *rank, mapper).map(|result| out.push(result))
            }),
        }
    }
}

fn malformed() -> BlockError {
    BlockError::Malformed { part: "lines" }
}

/// Maps the values of `variables` at `rank`, with `texts` before, between and after them.
fn map_joined<M: ValueMapper>(
    columns: &mut ColumnMapper<'_>,
    texts: &[String],
    variables: &[VariableValues<'_>],
    rank: u32,
    mapper: &mut M,
) -> Result<M::Output, BlockError> {
    columns.append_text(texts[0].as_bytes());
    for (values, text) in variables.iter().zip(&texts[1..]) {
        columns.append(values, rank as usize)?;
        columns.append_text(text.as_bytes());
    }
    columns.map_appended(mapper)
}

/// Maps a value with constant text before and after it.
struct Affixed<'a, M: ValueMapper> {
    mapper: &'a mut M,
    /// The text before the value, followed by scratch space.
    text: String,
    before_len: usize,
    after: &'a str,
    /// The mapper's exceptions without that text.
    exceptions: Option<(Vec<String>, M::Output)>,
}

impl<'a, M: ValueMapper> Affixed<'a, M> {
    fn new(mapper: &'a mut M, before: &str, after: &'a str) -> Self {
        let strip = |value: &String| Some(value.strip_prefix(before)?.strip_suffix(after)?.to_owned());
        let exceptions = mapper.exceptions().map(|(values, usual)| (values.iter().filter_map(strip).collect(), usual));
        Self { mapper, text: before.to_owned(), before_len: before.len(), after, exceptions }
    }
}

impl<M: ValueMapper> ValueMapper for Affixed<'_, M> {
    type Output = M::Output;

    fn text(&mut self, value: &str) -> M::Output {
        self.text.truncate(self.before_len);
        self.text.push_str(value);
        self.text.push_str(self.after);
        self.mapper.text(&self.text)
    }

    fn exceptions(&self) -> Option<(&[String], M::Output)> {
        self.exceptions.as_ref().map(|(values, usual)| (values.as_slice(), *usual))
    }
}

/// Maps one side of a decimal point to its digits as a number and, for a fraction, ten to the power of their count. The number is NaN for
/// other text.
struct DigitsMapper {
    is_fraction: bool,
}

impl ValueMapper for DigitsMapper {
    type Output = (f64, f64);

    fn text(&mut self, value: &str) -> (f64, f64) {
        let is_digits =
            (1..=f64::DIGITS as usize).contains(&value.len()) && value.bytes().all(|byte| byte.is_ascii_digit());
        let digit = |(number, unit): (f64, f64), byte: u8| (number * 10.0 + f64::from(byte - b'0'), unit * 10.0);
        if is_digits { value.bytes().fold((0.0, 1.0), digit) } else { (f64::NAN, 1.0) }
    }

    #[inline]
    fn number(&mut self, value: f64) -> Option<(f64, f64)> {
        (!self.is_fraction).then_some((value, 1.0))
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
        self.0.grouping()?.partition(rows).scatter(out, |group, ranks, results| {
            let Some((number, pieces)) = group.checked_sub(1).and_then(|number| Some((number, pieces(number)?))) else {
                return Ok(());
            };
            self.get(number).map(&mut columns, pieces, ranks, mapper, results)
        })
    }
}
