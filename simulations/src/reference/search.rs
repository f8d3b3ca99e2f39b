//! Evaluates a plain search on one record, as docs/SEARCH.md describes it.

use millpond_core::query::search::ast::{Quantity, SearchExpr, ValueTest};

use super::ReferenceRecord;
use super::parsers::line_keys;
use super::pipeline::{comparison_holds, sanitize_label_name};
use super::texts::{bytes, duration, number};

pub(super) fn matches(search: &SearchExpr, record: &ReferenceRecord) -> bool {
    match search {
        SearchExpr::All(items) => items.iter().all(|item| matches(item, record)),
        SearchExpr::Any(items) => items.iter().any(|item| matches(item, record)),
        SearchExpr::Not(item) => !matches(item, record),
        SearchExpr::Text(parts) => has_text(record, parts),
        SearchExpr::Pattern(pattern) => fits_pattern(&record.line, pattern),
        SearchExpr::Value { name, test, or_text } => match value(record, name) {
            Some(value) => satisfies(&value, test),
            None => or_text.as_ref().is_some_and(|text| has_text(record, std::slice::from_ref(text))),
        },
    }
}

fn has_text(record: &ReferenceRecord, parts: &[String]) -> bool {
    let decoded = without_escapes(&record.line);
    searched_texts(record).chain([decoded.as_str()]).any(|text| contains_in_order(&fold(text), parts))
}

/// Decodes the JSON escapes of non-ASCII characters, `<`, `>` and `&`.
fn without_escapes(line: &str) -> String {
    let (mut text, mut rest) = (String::new(), line);
    while let Some(first) = rest.chars().next() {
        let escape = |len: usize| {
            let source = rest.get(..len).filter(|source| source.starts_with("\\u"))?;
            let decoded: char = serde_json::from_str(&format!("\"{source}\"")).ok()?;
            (!decoded.is_ascii() || "<>&".contains(decoded)).then_some((decoded, len))
        };
        let (character, len) = escape(6).or_else(|| escape(12)).unwrap_or((first, first.len_utf8()));
        text.push(character);
        rest = &rest[len..];
    }
    text
}

/// Returns the word that starts at `at`. A colon belongs to it, unless it is next to a separator.
pub(super) fn word_at(line: &str, at: usize) -> &str {
    let separates =
        |at: usize| line.as_bytes().get(at).is_some_and(|byte| b" \t\n\r\x0c=,;|\"'`()[]{}\\".contains(byte));
    let ends = |at: &usize| {
        separates(*at) || line.as_bytes()[*at] == b':' && (separates(at.wrapping_sub(1)) || separates(at + 1))
    };
    &line[at..(at..line.len()).find(ends).unwrap_or(line.len())]
}

fn fits_pattern(line: &str, mut pattern: &str) -> bool {
    let mut at = 0;
    while let Some(first) = pattern.chars().next() {
        let varies = |word: &&str| word.len() > 64 || word.contains(|one: char| one.is_ascii_digit() || one == '<');
        let (taken, used) = match pattern.get(..3) {
            Some("<_>") => (word_at(line, at), 3),
            Some("<#>") => (Some(word_at(line, at)).filter(varies).unwrap_or(""), 3),
            Some("<*>") => (&line[at..], 3),
            _ if line[at..].starts_with(first) => (&pattern[..first.len_utf8()], first.len_utf8()),
            _ => return false,
        };
        if taken.is_empty() {
            return false;
        }
        (at, pattern) = (at + taken.len(), &pattern[used..]);
    }
    at == line.len()
}

/// Returns the texts in which a word is looked for.
pub(super) fn searched_texts(record: &ReferenceRecord) -> impl Iterator<Item = &str> {
    let labels = record.labels.iter().filter(|(name, _)| *name != "__tenant_id__").map(|(_, value)| value.as_str());
    let fields = record.metadata.iter().filter(|(name, value)| name != "detected_level" || value != "unknown");
    labels.chain(fields.map(|(_, value)| value.as_str())).chain([record.line.as_str()])
}

/// Returns the value of a name: that of a stream label, a field or a key in the line. `x_extracted` first means what a label `x` hides.
pub(super) fn value(record: &ReferenceRecord, name: &str) -> Option<String> {
    let label = record.labels.get(name).filter(|value| !value.is_empty()).cloned();
    let hidden = name.strip_suffix("_extracted").filter(|hidden| record.labels.contains_key(*hidden));
    label.or_else(|| hidden.into_iter().chain([name]).find_map(|name| field_or_key(record, name)))
}

fn field_or_key(record: &ReferenceRecord, name: &str) -> Option<String> {
    let has_name = |(own, _): &&(String, String)| sanitize_label_name(own) == name;
    let non_empty = |(_, value): &(String, String)| Some(value.clone()).filter(|value| !value.is_empty());
    let field = record.metadata.iter().rfind(has_name).and_then(non_empty);
    field.or_else(|| line_keys(&record.line).iter().find(has_name).and_then(non_empty))
}

fn satisfies(value: &str, test: &ValueTest) -> bool {
    match test {
        ValueTest::Fits(parts) => fits(&fold(value), parts),
        ValueTest::OneOf(values) => values.iter().any(|one| one == value),
        ValueTest::Compare(op, quantity) => {
            let order = match quantity {
                Quantity::Number(with) => number(value).map(|value| value.partial_cmp(with)),
                Quantity::Duration(with) => duration(value).map(|value| value.partial_cmp(with)),
                Quantity::Bytes(with) => bytes(value).map(|value| value.partial_cmp(with)),
            };
            order.is_some_and(|order| comparison_holds(*op, order))
        }
    }
}

/// Returns true if a folded text starts with the first part, ends with the last, and has the others in between.
fn fits(text: &str, parts: &[String]) -> bool {
    match parts {
        [] => false,
        [whole] => text == fold(whole),
        [first, inner @ .., last] => {
            let between = text.strip_prefix(&fold(first)).and_then(|rest| rest.strip_suffix(&fold(last)));
            between.is_some_and(|between| contains_in_order(between, inner))
        }
    }
}

fn contains_in_order(folded: &str, parts: &[String]) -> bool {
    parts.iter().try_fold(folded, |rest, part| Some(rest.split_once(&fold(part))?.1)).is_some()
}

/// Removes differences of case. The generated data has no cased scripts other than Latin, Greek and Cyrillic.
///
/// Undocumented: one letter never equals two, so `ß` is not `ss`, and no other letter equals an ASCII one, so the Kelvin sign is not `k`.
fn fold(text: &str) -> String {
    let fold_letter = |letter: char| {
        let mut folded = letter.to_uppercase().flat_map(char::to_lowercase);
        match (folded.next(), folded.next()) {
            (Some(one), None) if one.is_ascii() == letter.is_ascii() => one,
            (Some(_) | None, Some(_) | None) => letter,
        }
    };
    if text.is_ascii() { text.to_ascii_lowercase() } else { text.chars().map(fold_letter).collect() }
}
