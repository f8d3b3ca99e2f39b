//! Groups log lines by only a few of their variable parts. A *class* is a number that the caller assigns to lines it treats alike.
//!
//! The caller inspects one sample line per template and names the variables that can affect the class. For example, to extract a number
//! from a JSON line, the other variables are irrelevant if the line is valid JSON for any of their values.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;

use memchr::memmem::Finder;

use super::super::classes::RowRangeMerger;
use super::super::selection::RowSelection;
use super::super::values::VariableValues;
use super::super::{BlockError, get_or_try_init};
use super::groups::SimilarLinesVisitor;
use super::read::TemplatedText;
use super::tokenize::QUOTED;

/// The characters that can occur in the values of one variable part of a line template. From `Plain` on, each variant includes the ones
/// before it.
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

/// A part of a sample line that differs between the lines sharing its template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TemplateVariableSpan {
    /// The variable's byte range in the sample line.
    pub span: Range<usize>,
    /// The characters that can occur in the variable's values.
    pub kind: CharClass,
}

/// Groups log lines by their text. Each group is identified by a number of the implementor's choice, called its class.
pub trait GroupByLine {
    /// Given a sample line and its variable parts in `varying`, returns the indexes of the parts that determine which group such a line
    /// belongs to, or `None` if that is unknown.
    fn relevant_variables(&mut self, line: &str, varying: &[TemplateVariableSpan]) -> Option<Vec<usize>>;

    /// Returns the class (group number) of a line in the given stream, or `None` to skip the line.
    fn class(&mut self, stream: u32, line: &str) -> Option<u32>;

    /// Returns a visitor if the caller wants whole groups of lines with a common pattern, instead of a class per line. The other methods
    /// are then not called.
    fn group_visitor(&mut self) -> Option<&mut dyn SimilarLinesVisitor> {
        None
    }
}

/// The most combinations of a line template's dictionary-encoded variable values for which the lines' group numbers are cached in an array.
const COMBINATIONS_MAX: usize = 1 << 10;

/// How lines that share a template and a stream are assigned to groups: by a few variables, or line by line.
enum LineGroupingStrategy<'a> {
    ByVariables(GroupByVariablesCache<'a>),
    /// Each line is reconstructed and classified separately.
    PerLine,
}

/// Assigns a template's lines to groups by only the variables that affect the group, caching the result per combination of values.
struct GroupByVariablesCache<'a> {
    /// One line with this template. Other lines are approximated by substituting their variable values into it.
    line: String,
    /// For each variable that affects the group, its span in the sample line and its values.
    variables: Vec<(Range<usize>, VariableValues<'a>)>,
    /// If set, a line that contains a backslash bypasses the cache, and its group is determined from its full text.
    unless_escaped: bool,
    /// Cached group numbers, indexed by the combination of the variables' dictionary indexes. Empty unless all have small dictionaries.
    by_codes: Vec<Option<Option<u32>>>,
    /// Cached group numbers for when `by_codes` is empty. The key is the variables' values, each terminated by 0xff, which cannot occur in
    /// UTF-8.
    by_values: BTreeMap<Vec<u8>, Option<u32>>,
}

impl GroupByVariablesCache<'_> {
    /// Returns the class (group number) of a line, calling `ask` on a cache miss. `rank` is the line's position among its template's lines.
    fn class(
        &mut self,
        rank: usize,
        mut ask: impl FnMut(&[u8]) -> Result<Option<u32>, BlockError>,
    ) -> Result<Option<u32>, BlockError> {
        if !self.by_codes.is_empty() {
            let word = |all, (_, values): &(_, VariableValues<'_>)| {
                all * values.dictionary_len().unwrap_or(1) + values.code(rank)
            };
            let combination = self.variables.iter().fold(0, word);
            if let Some(known) = self.by_codes[combination] {
                return Ok(known);
            }
            let class = ask(&self.line_of(rank)?)?;
            self.by_codes[combination] = Some(class);
            return Ok(class);
        }
        let mut key = Vec::new();
        for (_, values) in &self.variables {
            values.write(rank, &mut key)?;
            key.push(0xff);
        }
        if let Some(known) = self.by_values.get(&key) {
            return Ok(*known);
        }
        let class = ask(&self.line_of(rank)?)?;
        self.by_values.insert(key, class);
        Ok(class)
    }

    /// Returns the sample line, with the variables that affect grouping replaced by their values in the template's `rank`th line.
    fn line_of(&self, rank: usize) -> Result<Vec<u8>, BlockError> {
        let (mut line, mut from) = (Vec::with_capacity(self.line.len()), 0);
        for (span, values) in &self.variables {
            line.extend_from_slice(&self.line.as_bytes()[from..span.start]);
            values.write(rank, &mut line)?;
            from = span.end;
        }
        line.extend_from_slice(&self.line.as_bytes()[from..]);
        Ok(line)
    }
}

impl TemplatedText {
    /// Calls `each`, in row order, with every range of consecutive rows whose lines share a class (group number). `runs` holds pairs of
    /// stream index and row range.
    pub(in super::super) fn classify(
        &self,
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        classifier: &mut dyn GroupByLine,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        if let Some(gatherer) = classifier.group_visitor() {
            return self.group_lines(runs.map(|(_, run)| run), gatherer);
        }
        let (kinds, mut lines, mut line, escaped) = (self.grouping()?, self.lines()?, Vec::new(), OnceCell::new());
        let (mut alike, mut last): (BTreeMap<usize, LineGroupingStrategy<'_>>, _) = (BTreeMap::new(), None);
        for (stream, run) in runs {
            if last.replace(stream) != Some(stream) {
                alike.clear();
            }
            let mut neighbours = RowRangeMerger::new(run.start, each);
            for row in run.clone() {
                let at = row as usize;
                let kind = kinds.group(at);
                let held = match alike.get_mut(&kind) {
                    Some(held) => held,
                    None => alike.entry(kind).or_insert(self.classify_strategy(kind, kinds.rank(at), classifier)?),
                };
                let mut ask = |line: &[u8]| {
                    let line = std::str::from_utf8(line).map_err(|_| BlockError::Malformed { part: "lines" })?;
                    Ok(classifier.class(stream, line))
                };
                let class = match held {
                    LineGroupingStrategy::ByVariables(relevant)
                        if !(relevant.unless_escaped && get_or_try_init(&escaped, || self.escaped())?[at]) =>
                    {
                        relevant.class(kinds.rank(at), ask)?
                    }
                    LineGroupingStrategy::ByVariables(_) | LineGroupingStrategy::PerLine => {
                        line.clear();
                        lines.write(at, false, &mut line)?;
                        ask(&line)?
                    }
                };
                neighbours.add(row, class);
            }
            neighbours.end(run.end);
        }
        Ok(())
    }

    /// Returns, for each row, whether its line contains a backslash.
    fn escaped(&self) -> Result<Vec<bool>, BlockError> {
        let (mut rows, mut escaped) = (RowSelection::all(self.rows()), vec![false; self.rows() as usize]);
        self.retain(&Finder::new(b"\\"), true, &mut rows)?;
        rows.iter().for_each(|row| escaped[row] = true);
        Ok(escaped)
    }

    /// Decides whether the lines of template number `kind` can be grouped by a few variables, using its `rank`th line as the sample.
    fn classify_strategy(
        &self,
        kind: usize,
        rank: usize,
        classifier: &mut dyn GroupByLine,
    ) -> Result<LineGroupingStrategy<'_>, BlockError> {
        let Some(template) = kind.checked_sub(1).map(|number| &self.templates[number]) else {
            return Ok(LineGroupingStrategy::PerLine);
        };
        let (mut line, mut varying, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
        let (mut variable, mut unless_escaped) = (template.first, false);
        for byte in self.template(template) {
            if *byte > QUOTED {
                line.push(*byte);
                continue;
            }
            let (start, shape) = (line.len(), self.encodings()?.get(variable)?.0);
            let mut kind = shape.char_class(&self.values, *byte == QUOTED)?;
            if matches!(kind, CharClass::Quoted | CharClass::Escaped) && !shape.is_constant() {
                unless_escaped |= kind == CharClass::Escaped;
                kind = CharClass::Plain;
            }
            if kind == CharClass::Plain && !shape.is_constant() {
                // In the sample line, any text without special characters can stand in for this variable, which avoids reading its real
                // value.
                line.push(b'x');
            } else {
                self.open_values(variable)?.write(rank, &mut line)?;
            }
            if !shape.is_constant() {
                varying.push(TemplateVariableSpan { span: start..line.len(), kind });
                numbers.push(variable);
            }
            variable += 1;
        }
        let line = String::from_utf8(line).map_err(|_| BlockError::Malformed { part: "lines" })?;
        let Some(telling) = classifier.relevant_variables(&line, &varying) else {
            return Ok(LineGroupingStrategy::PerLine);
        };
        let open = |at: usize| Ok((varying[at].span.clone(), self.open_values(numbers[at])?));
        let variables = telling.into_iter().map(open).collect::<Result<Vec<_>, BlockError>>()?;
        let combinations = variables.iter().try_fold(1, |all, (_, values)| {
            values.dictionary_len().and_then(|words| words.checked_mul(all)).filter(|all| *all <= COMBINATIONS_MAX)
        });
        let (by_codes, by_values) = (vec![None; combinations.unwrap_or(0)], BTreeMap::new());
        Ok(LineGroupingStrategy::ByVariables(GroupByVariablesCache {
            line,
            variables,
            unless_escaped,
            by_codes,
            by_values,
        }))
    }
}
