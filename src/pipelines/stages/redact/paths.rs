//! Finds the members of nested objects whose path is a secret name, such as `{"card":{"cvc":123}}` for `card.cvc`.
//!
//! It reads only quotes and brackets, so the objects may be in lists or in other text, cut, or not quite JSON.

use std::ops::Range;

use super::keys::FILLER_BYTES_MAX;
use super::values::{end_of_quoted, start_of_name};

/// Only the end of a longer path is tested, because that is done for each member.
const PATH_BYTES_MAX: usize = 4 * FILLER_BYTES_MAX;

pub(super) struct SecretPaths {
    /// The words of the secret names that another word follows, in lower case.
    parents: Vec<String>,
}

impl SecretPaths {
    pub(super) fn new<'k>(keys: impl Iterator<Item = &'k String>) -> Self {
        let parents = keys.flat_map(|key| key.rsplit(['-', '_', '.']).filter(|word| !word.is_empty()).skip(1));
        Self { parents: parents.map(str::to_lowercase).collect() }
    }

    /// Returns the keys of those members, in order.
    pub(super) fn keys(&self, text: &[u8], is_secret: impl Fn(&[u8]) -> bool) -> Vec<Range<usize>> {
        let (mut keys, mut end) = (Vec::new(), 0);
        for bracket in memchr::memchr2_iter(b'{', b'[', text).take_while(|_| !self.parents.is_empty()) {
            if let Some(name) = (bracket >= end).then(|| self.parent(key_before(&text[..bracket])?)).flatten() {
                end = walk(text, bracket + 1, name, &is_secret, &mut keys);
            }
        }
        keys
    }

    /// Like [`Self::keys`], for the paths that begin in the name of a field.
    pub(super) fn keys_of_field(
        &self,
        name: &[u8],
        value: &[u8],
        is_secret: impl Fn(&[u8]) -> bool,
    ) -> Vec<Range<usize>> {
        let mut keys = Vec::new();
        if matches!(value, [b'{' | b'[', ..]) && self.parent(name).is_some() {
            walk(value, 1, name, is_secret, &mut keys);
        }
        keys
    }

    /// Returns the name that ends the text, if a secret path may go on after it.
    fn parent<'t>(&self, text: &'t [u8]) -> Option<&'t [u8]> {
        let is_last = |word: &&String| {
            let last = &text[text.len().saturating_sub(word.len())..];
            last.eq_ignore_ascii_case(word.as_bytes())
                || !word.is_ascii() && str::from_utf8(last).is_ok_and(|last| last.to_lowercase() == **word)
        };
        let word = self.parents.iter().filter(is_last).map(String::len).max()?;
        Some(&text[start_of_name(text, text.len().saturating_sub(word))..])
    }
}

/// Returns the text up to the end of the quoted key whose value follows it.
fn key_before(text: &[u8]) -> Option<&[u8]> {
    let [escaped @ .., b'"' | b'\''] = text.trim_ascii_end().strip_suffix(b":")?.trim_ascii_end() else { return None };
    Some(without_backslashes(escaped))
}

fn without_backslashes(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|byte| *byte != b'\\').map_or(0, |last| last + 1)]
}

/// Adds the keys with a secret path in the object or list `name`, whose content starts at `at`. Returns its end.
fn walk(
    text: &[u8],
    mut at: usize,
    name: &[u8],
    is_secret: impl Fn(&[u8]) -> bool,
    keys: &mut Vec<Range<usize>>,
) -> usize {
    let (mut path, mut parents) = (name.to_vec(), vec![name.len()]);
    while let Some((&parent, &byte)) = parents.last().zip(text.get(at)) {
        at += 1;
        match byte {
            b'{' | b'[' => parents.push(path.len()),
            b'}' | b']' => {
                parents.pop();
                path.truncate(parents.last().copied().unwrap_or(0));
            }
            b'"' | b'\'' => {
                let quote = &text[without_backslashes(&text[..at - 1]).len()..at];
                let string = at..end_of_quoted(text, at, quote).min(text.len());
                at = (string.end + quote.len()).min(text.len());
                if text[at..].trim_ascii_start().starts_with(b":") {
                    path.truncate(parent);
                    path.push(b'.');
                    path.extend(&text[string.clone()]);
                    keys.extend(is_secret(&path[path.len().saturating_sub(PATH_BYTES_MAX)..]).then_some(string));
                }
            }
            _ => {}
        }
    }
    at
}
