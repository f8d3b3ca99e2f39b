//! Stages that rewrite the line or labels: `line_format`, `label_format`, `keep`, `drop` and `decolorize`.

use std::borrow::Cow;

use memchr::{memchr2_iter, memmem};
use millpond_base::deletion::Dialect;

use super::ProcessedRecord;
use super::fields::{ERROR, ERROR_DETAILS, LabelOrigin, PipelineErrorKind, RecordLabels};
use crate::ast::{DropKeepSelector, LabelAssignmentValue, LabelFormat};
use crate::error::QueryError;
use crate::filters::{CompiledLabelMatcher, invalid_argument};
use crate::template::{GoTemplate, TemplateContext};

fn template(text: &str, dialect: Dialect) -> Result<GoTemplate, QueryError> {
    GoTemplate::in_dialect(text, dialect).map_err(|why| invalid_argument("template", text, why))
}

/// Renders a template for a record. On failure, sets the error labels and returns `None`.
fn rendered(template: &GoTemplate, timestamp: i64, record: &mut ProcessedRecord<'_>) -> Option<String> {
    let lookup = |name: &str| record.fields.get(name);
    let text = template.render(&TemplateContext {
        line: &record.line,
        timestamp,
        lookup: &lookup,
        has_bytes: record.has_bytes(),
    });
    match text {
        Ok(text) => Some(text),
        Err(why) => {
            record.is_too_slow |= why.is_slow_regex();
            record.fields.set_error(PipelineErrorKind::Template, why.to_string());
            None
        }
    }
}

/// The `| line_format` stage. If the template fails, the line is unchanged.
pub(super) struct LineFormatter(GoTemplate);

impl LineFormatter {
    /// Compiles a `line_format` stage. Returns a parse error if the template is invalid.
    pub(super) fn new(text: &str, dialect: Dialect) -> Result<Self, QueryError> {
        template(text, dialect).map(Self)
    }

    pub(super) fn regexes(&self) -> usize {
        self.0.regex_count()
    }

    pub(super) fn write(&self, timestamp: i64, record: &mut ProcessedRecord<'_>) {
        if let Some(line) = rendered(&self.0, timestamp, record) {
            record.line = Cow::Owned(line);
        }
    }
}

enum CompiledLabelAssignmentValue {
    /// Renames the given label.
    Rename(String),
    Template(GoTemplate),
}

/// The `| label_format` stage. Assignments run from left to right and see the results of earlier ones. If a template fails, its label is
/// unchanged.
pub(super) struct LabelFormatter(Vec<(String, CompiledLabelAssignmentValue)>);

impl LabelFormatter {
    /// Compiles a `label_format` stage. Returns a parse error if a template is invalid.
    pub(super) fn new(formats: &[LabelFormat], dialect: Dialect) -> Result<Self, QueryError> {
        let writer = |format: &LabelFormat| {
            let source = match &format.source {
                LabelAssignmentValue::Rename(from) => CompiledLabelAssignmentValue::Rename(from.clone()),
                LabelAssignmentValue::Template(text) => {
                    CompiledLabelAssignmentValue::Template(template(text, dialect)?)
                }
            };
            Ok((format.label.clone(), source))
        };
        formats.iter().map(writer).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn regexes(&self) -> usize {
        let regexes = |(_, source): &(String, CompiledLabelAssignmentValue)| match source {
            CompiledLabelAssignmentValue::Rename(_) => 0,
            CompiledLabelAssignmentValue::Template(template) => template.regex_count(),
        };
        self.0.iter().map(regexes).sum()
    }

    pub(super) fn write<'a>(&'a self, timestamp: i64, record: &mut ProcessedRecord<'a>) {
        for (label, source) in &self.0 {
            match source {
                CompiledLabelAssignmentValue::Rename(from) => {
                    if let Some((value, _)) = record.fields.remove(from) {
                        record.fields.set(label, value, LabelOrigin::Parsed);
                    }
                }
                CompiledLabelAssignmentValue::Template(template) => {
                    let Some(value) = rendered(template, timestamp, record) else { continue };
                    match record.fields.check_limits(label, &value) {
                        Ok(()) => record.fields.set(label, value, LabelOrigin::Parsed),
                        Err(full) => record.fields.set_error(PipelineErrorKind::Limit, full.to_string()),
                    }
                }
            }
        }
    }
}

/// The `| keep` and `| drop` stages. `keep` never removes `__error__` or `__error_details__`.
pub(super) struct KeepOrDropStage {
    choices: Vec<(String, Option<CompiledLabelMatcher>)>,
    is_keep: bool,
}

impl KeepOrDropStage {
    /// Compiles `| keep` if `is_keep` is true, and `| drop` otherwise. Returns a parse error if a regex is invalid.
    pub(super) fn new(choices: &[DropKeepSelector], is_keep: bool) -> Result<Self, QueryError> {
        let choice = |choice: &DropKeepSelector| match choice {
            DropKeepSelector::Name(name) => Ok((name.clone(), None)),
            DropKeepSelector::Where(matcher) => Ok((matcher.name.clone(), Some(CompiledLabelMatcher::new(matcher)?))),
        };
        Ok(Self { choices: choices.iter().map(choice).collect::<Result<_, _>>()?, is_keep })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.choices.iter().map(|(name, _)| name)
    }

    pub(super) fn apply(&self, fields: &mut RecordLabels<'_>) {
        let chosen = |name: &str, ascii: Option<&str>, value: &str| {
            let fits =
                |pattern: &Option<CompiledLabelMatcher>| pattern.as_ref().is_none_or(|pattern| pattern.matches(value));
            self.choices
                .iter()
                .any(|(chosen, pattern)| (chosen == name || Some(chosen.as_str()) == ascii) && fits(pattern))
        };
        fields.retain(self.is_keep, |name, ascii, value| {
            let stays = self.is_keep && (name == ERROR || name == ERROR_DETAILS);
            stays || chosen(name, ascii, value) == self.is_keep
        });
    }
}

/// The `| decolorize` stage, which removes ANSI escape sequences.
pub(super) fn decolorize(record: &mut ProcessedRecord<'_>) {
    if let Some(plain) = without_sequences(&record.line, record.has_bytes()) {
        record.line = Cow::Owned(plain);
    }
}

const ESCAPE: u8 = 0x1b;
/// The UTF-8 encoding of U+009B, the single-character form of `ESC [`.
const CONTROL: &[u8] = b"\xc2\x9b";

/// Removes ECMA-48 control sequences. Returns `None` if the line has none.
pub fn decolorized(line: &str) -> Option<String> {
    without_sequences(line, false)
}

fn without_sequences(line: &str, keeps_control: bool) -> Option<String> {
    if !line.as_bytes().contains(&ESCAPE) && memmem::find(line.as_bytes(), CONTROL).is_none() {
        return None;
    }
    let mut plain = String::with_capacity(line.len());
    let (mut kept, mut at) = (0, 0);
    // False once an ANSI control string, such as `ESC ]`, turned out to have no terminator. No later one has one either, so the search can
    // stop.
    let mut ends = true;
    while at < line.len() {
        match sequence(&line.as_bytes()[at..], &mut ends, keeps_control) {
            Some(length) => {
                plain.push_str(&line[kept..at]);
                at += length;
                kept = at;
            }
            None => at += 1,
        }
    }
    plain.push_str(&line[kept..]);
    Some(plain)
}

/// Returns the length of the control sequence at the start of `text`, if any.
fn sequence(text: &[u8], ends: &mut bool, keeps_control: bool) -> Option<usize> {
    let run = |from: usize, low: u8, high: u8| {
        from + text[from..].iter().take_while(|byte| (low..=high).contains(byte)).count()
    };
    let finish = |at: usize, low: u8| text.get(at).filter(|byte| (low..=0x7e).contains(*byte)).map(|_| at + 1);
    let parameters = match text {
        [ESCAPE, b'[', ..] => 2,
        [0xc2, 0x9b, ..] if !keeps_control => CONTROL.len(),
        [ESCAPE, b']' | b'P' | b'X' | b'^' | b'_', rest @ ..] => {
            if !*ends {
                return None;
            }
            let mut stops = memchr2_iter(0x07, ESCAPE, rest).map(|at| (at, &rest[at..]));
            let end = stops.find_map(|(at, stop)| match stop {
                [0x07, ..] => Some(at + 1),
                [_, b'\\', ..] => Some(at + 2),
                _ => None,
            });
            *ends = end.is_some();
            return end.map(|end| end + 2);
        }
        [ESCAPE, ..] => return finish(run(1, 0x20, 0x2f), 0x30),
        _ => return None,
    };
    finish(run(run(parameters, 0x30, 0x3f), 0x20, 0x2f), 0x40)
}
