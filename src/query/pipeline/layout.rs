//! Finds where `| json` or `| logfmt` takes labels from in all lines of a template, so that they can be read from the template's variables
//! without parsing any line.
//!
//! The parser runs once, on a sample line in which each variable is replaced by its number. The constant text of a template has no digits,
//! so the digits in an extracted value name the variables that it consists of. This holds for every line of the template if no variable can
//! change how the line is parsed. A [`TemplateLayout`] lists the conditions for that, which are checked against each block's values.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_base::limits::{SCAN_LAYOUT_BYTES_CACHED, TEMPLATE_VARIABLES_MAX};
use millpond_block::{BlockError, CharClass, LinePiece, QUOTED, StoredTemplate, WORD};
use xxhash_rust::xxh3::xxh3_64;

use super::extract::is_json;
use super::fields::PipelineErrorKind;
use super::logfmt::LogfmtParser;
use super::projection::{Projection, ProjectionOutcome};
use super::{LineParser, StructuredParser};

// A variable's number in a sample line has up to three digits.
const _: () = assert!(TEMPLATE_VARIABLES_MAX < 1_000);

/// The role of a variable in a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VariableRole {
    /// Part of a key.
    Key,
    /// Part of a string or of a logfmt value.
    Text,
    /// Outside JSON strings, where it must consist of these characters.
    Digits(CharClass),
}

/// What must hold for the values of a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Condition {
    /// The variable is this constant.
    Constant(Box<[u8]>),
    /// The word consists of these characters.
    Word(CharClass),
    /// The quoted string consists of these characters, except in lines with a backslash.
    Quoted(CharClass),
}

/// The lines of a template for which a layout holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LayoutScope {
    NoLines,
    LinesWithoutBackslash,
    AllLines,
}

/// How the parser treats the lines of one template.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TemplateLayout {
    /// Pairs of a variable's position and a condition.
    conditions: Vec<(usize, Condition)>,
    /// For each wanted label, the pieces of its value, or `None` if it is not extracted.
    pub(super) labels: Vec<Option<Vec<LinePiece>>>,
    pub(super) error: Option<PipelineErrorKind>,
}

/// The layouts of the templates that a scan has met. Most templates recur in every block of a stream.
#[derive(Debug, Default)]
pub(super) struct LayoutCache {
    /// Templates by hash.
    known: BTreeMap<u64, KnownTemplate>,
    pub(super) bytes: usize,
}

/// A template's text, and its layout if it has one.
type KnownTemplate = (Box<[u8]>, Option<Arc<TemplateLayout>>);

impl LayoutCache {
    /// Returns a template's layout and the lines for which it holds. All calls must pass the same projection.
    pub(super) fn layout(
        &mut self,
        projection: &Projection<'_>,
        template: StoredTemplate<'_>,
    ) -> Result<Option<(Arc<TemplateLayout>, LayoutScope)>, BlockError> {
        let (text, hash) = (template.text(), xxh3_64(template.text()));
        if let Some((_, layout)) = self.known.get(&hash).filter(|(known, _)| **known == *text) {
            let Some(layout) = layout else { return Ok(None) };
            let scope = layout.scope(template)?;
            // Another block may have other keys in the same template, which need another layout.
            if scope > LayoutScope::NoLines {
                return Ok(Some((Arc::clone(layout), scope)));
            }
        }
        let layout = match roles(projection.parser, text) {
            None => None,
            Some(roles) => {
                // A key that varies rules out this block only, so that is not cached.
                let Some(keys) = constant_keys(projection, template, &roles)? else { return Ok(None) };
                TemplateLayout::new(projection, text, &roles, keys).map(Arc::new)
            }
        };
        // The conditions and pieces take about as much memory as the template.
        self.bytes += 2 * text.len() + size_of::<TemplateLayout>() + size_of_val(projection.names);
        if self.bytes > SCAN_LAYOUT_BYTES_CACHED {
            *self = Self::default();
        }
        self.known.insert(hash, (text.into(), layout.clone()));
        let Some(layout) = layout else { return Ok(None) };
        let scope = layout.scope(template)?;
        Ok((scope > LayoutScope::NoLines).then_some((layout, scope)))
    }
}

impl TemplateLayout {
    /// Derives the layout from a sample line. `keys` holds the values of the variables in keys.
    fn new(
        projection: &Projection<'_>,
        template: &[u8],
        roles: &[VariableRole],
        keys: BTreeMap<usize, &[u8]>,
    ) -> Option<Self> {
        let (line, mut labels) = (sample(template, &keys)?, vec![None; projection.names.len()]);
        let mut is_ambiguous = false;
        let outcome = projection.parse(&line, &mut |label, value| {
            // A JSON path may select a whole object, in which the digits of a key would be mistaken for a variable's number.
            is_ambiguous |= !keys.is_empty() && value.contains('"');
            labels[label] = Some(pieces(value));
        });
        let ProjectionOutcome::Parsed(error) = outcome else { return None };
        let is_read = |at: usize| labels.iter().flatten().flatten().any(|piece| *piece == LinePiece::Variable(at));
        let condition = |(at, (role, kind)): (usize, (&VariableRole, u8))| {
            let condition = match (role, keys.get(&at)) {
                (_, Some(key)) => Condition::Constant((*key).into()),
                (VariableRole::Digits(class), None) => Condition::Word(*class),
                (VariableRole::Key | VariableRole::Text, None) if kind == WORD => return None,
                // A value that is read must need no unescaping. Any other must only be valid.
                (VariableRole::Key | VariableRole::Text, None) if is_read(at) => Condition::Quoted(CharClass::Plain),
                (VariableRole::Key | VariableRole::Text, None) => Condition::Quoted(CharClass::Quoted),
            };
            Some((at, condition))
        };
        let conditions = roles.iter().zip(variables(template)).enumerate().filter_map(condition).collect();
        (!is_ambiguous).then_some(Self { conditions, labels, error })
    }

    /// Checks the conditions against the values of a block.
    fn scope(&self, template: StoredTemplate<'_>) -> Result<LayoutScope, BlockError> {
        let mut scope = LayoutScope::AllLines;
        for (at, condition) in &self.conditions {
            match condition {
                Condition::Constant(value) if template.constant(*at)? == Some(value) => {}
                Condition::Word(class) if template.char_class(*at, false)? <= *class => {}
                Condition::Constant(_) | Condition::Word(_) => return Ok(LayoutScope::NoLines),
                Condition::Quoted(class) => match template.char_class(*at, true)? {
                    found if found <= *class => {}
                    found if found <= CharClass::Escaped => scope = LayoutScope::LinesWithoutBackslash,
                    _ => return Ok(LayoutScope::NoLines),
                },
            }
        }
        Ok(scope)
    }
}

/// Returns the placeholder byte of each variable.
fn variables(template: &[u8]) -> impl Iterator<Item = u8> {
    memchr::memchr2_iter(WORD, QUOTED, template).map(|at| template[at])
}

/// Returns the values of the variables in keys that could be a wanted label's, or `None` if one is not constant.
fn constant_keys<'a>(
    projection: &Projection<'_>,
    template: StoredTemplate<'a>,
    roles: &[VariableRole],
) -> Result<Option<BTreeMap<usize, &'a [u8]>>, BlockError> {
    let mut keys = BTreeMap::new();
    for (at, (role, kind)) in roles.iter().zip(variables(template.text())).enumerate() {
        // A word variable contains a digit, so its key can only be wanted if a wanted key does.
        if *role == VariableRole::Key && (kind == QUOTED || projection.has_key_with_digit()) {
            let Some(value) = template.constant(at)? else { return Ok(None) };
            keys.insert(at, value);
        }
    }
    Ok(Some(keys))
}

/// Returns the template with each variable replaced by its value in `keys`, or else by its position plus one.
fn sample(template: &[u8], keys: &BTreeMap<usize, &[u8]>) -> Option<String> {
    let (mut line, mut start) = (Vec::with_capacity(template.len() * 2), 0);
    for (position, at) in memchr::memchr2_iter(WORD, QUOTED, template).enumerate() {
        line.extend_from_slice(&template[std::mem::replace(&mut start, at + 1)..at]);
        let number = position + 1;
        let digits = [number / 100, number / 10, number].map(|digit| b'0' + (digit % 10) as u8);
        match keys.get(&position) {
            Some(key) => line.extend_from_slice(key),
            None => line.extend(digits.into_iter().skip(usize::from(number < 100) + usize::from(number < 10))),
        }
    }
    line.extend_from_slice(&template[start..]);
    String::from_utf8(line).ok()
}

/// Splits text of a sample line into constant text and variables.
fn pieces(text: &str) -> Vec<LinePiece> {
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|next: char| next.is_ascii_digit() != first.is_ascii_digit()).unwrap_or(rest.len());
        let (piece, after) = rest.split_at(end);
        let number = piece.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        pieces.push(number.map_or_else(|| LinePiece::Text(piece.into()), LinePiece::Variable));
        rest = after;
    }
    pieces
}

/// Returns the role of each variable that the parser can reach, or `None` if a variable could change how the line is parsed.
fn roles(parser: StructuredParser<'_>, template: &[u8]) -> Option<Vec<VariableRole>> {
    // The numbers in a sample line must be its only digits, and must not touch each other or continue an escape sequence.
    let is_variable = |byte: u8| matches!(byte, WORD | QUOTED);
    let touches = |a: u8, b: u8| is_variable(b) & (is_variable(a) | (a == b'\\'));
    // Without early exits, so that the checks are vectorized.
    let has_digit = template.iter().fold(false, |any, byte| any | byte.is_ascii_digit());
    let any_touches = template.iter().zip(template.iter().skip(1)).fold(false, |any, (a, b)| any | touches(*a, *b));
    if has_digit || any_touches || has_unicode_escape(template) {
        return None;
    }
    match parser {
        StructuredParser::Json(_) => json_roles(template),
        StructuredParser::Keys(_) if is_json(template) => json_roles(template),
        StructuredParser::Keys(_) => logfmt_roles(template, true),
        StructuredParser::Logfmt(_) => logfmt_roles(template, false),
    }
}

/// Returns true if the constant text has a `\u` escape, which could produce a digit or reach into a variable.
fn has_unicode_escape(template: &[u8]) -> bool {
    memchr::memchr_iter(b'\\', template).any(|at| template.get(at + 1) == Some(&b'u'))
}

fn json_roles(template: &[u8]) -> Option<Vec<VariableRole>> {
    // The parser rejects other lines at their first character, before it reaches a variable.
    if !matches!(template.trim_ascii_start().first(), Some(b'{' | b'[')) {
        return Some(Vec::new());
    }
    let (mut roles, mut string_start, mut at) = (Vec::new(), None, 0);
    while let Some(byte) = template.get(at) {
        match (*byte, string_start) {
            (WORD | QUOTED, Some(_)) => roles.push(VariableRole::Text),
            (WORD, None) if template[at - 1] == b'.' => roles.push(VariableRole::Digits(CharClass::Digits)),
            (WORD, None) => roles.push(VariableRole::Digits(CharClass::Number)),
            (QUOTED, None) => return None,
            (b'\\', Some(_)) => at += 1,
            (b'"', None) => string_start = Some(roles.len()),
            (b'"', Some(first)) => {
                if template[at + 1..].trim_ascii_start().first() == Some(&b':') {
                    roles[first..].fill(VariableRole::Key);
                }
                string_start = None;
            }
            _ => {}
        }
        at += 1;
    }
    Some(roles)
}

fn logfmt_roles(template: &[u8], allows_equals: bool) -> Option<Vec<VariableRole>> {
    // After a malformed pair the parser skips to the next whitespace, which may be inside a quoted variable. So with those, the line must
    // be well-formed. A word has no character that is special in logfmt.
    let has_quoted = template.contains(&QUOTED);
    let (line, parser) = (sample(template, &BTreeMap::new())?, LogfmtParser::for_all_pairs(has_quoted, allows_equals));
    let mut roles = vec![VariableRole::Text; variables(template).count()];
    let parsed = parser.parse(&line, &mut |key, _| {
        if key.bytes().any(|byte| byte.is_ascii_digit()) {
            for piece in pieces(&key) {
                if let LinePiece::Variable(at) = piece {
                    roles[at] = VariableRole::Key;
                }
            }
        }
        Ok(())
    });
    // A quoted variable must be all that is between its quotes, so that it is inside a quoted value.
    let is_enclosed = |at: usize| at >= 2 && template[at - 2..at] == *b"=\"" && template.get(at + 1) == Some(&b'"');
    (parsed.is_ok() && memchr::memchr_iter(QUOTED, template).all(is_enclosed)).then_some(roles)
}
