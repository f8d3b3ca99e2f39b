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
            if let Some((name, quote)) = (bracket >= end).then(|| self.parent(&text[..bracket])).flatten() {
                end = walk(text, bracket + 1, (name, quote), |path, key| {
                    keys.extend(is_secret(&path[path.len().saturating_sub(PATH_BYTES_MAX)..]).then_some(key));
                });
            }
        }
        keys
    }

    /// Returns the key that ends the text and the spelling of its quote, if a secret path may begin with it.
    fn parent<'t>(&self, text: &'t [u8]) -> Option<(&'t [u8], &'t [u8])> {
        let quoted = text.trim_ascii_end().strip_suffix(b":")?.trim_ascii_end();
        let escaped = quoted.strip_suffix(b"\"").or_else(|| quoted.strip_suffix(b"'"))?;
        let end = escaped.iter().rposition(|byte| *byte != b'\\')? + 1;
        let is_last = |word: &&String| {
            let last = &text[end.saturating_sub(word.len())..end];
            last.eq_ignore_ascii_case(word.as_bytes())
                || !word.is_ascii() && str::from_utf8(last).is_ok_and(|last| last.to_lowercase() == **word)
        };
        let word = self.parents.iter().filter(is_last).map(String::len).max()?.min(end);
        Some((&text[start_of_name(text, end - word)..end], &quoted[end..]))
    }
}

/// Visits the path and the key of each member in the object or list whose content starts at `at`. Returns its end.
fn walk(
    text: &[u8],
    mut at: usize,
    (name, quote): (&[u8], &[u8]),
    mut visit: impl FnMut(&[u8], Range<usize>),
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
            _ if text[..at].ends_with(quote) => {
                let string = at..end_of_quoted(text, at, quote).min(text.len());
                at = (string.end + quote.len()).min(text.len());
                if text[at..].trim_ascii_start().starts_with(b":") {
                    path.truncate(parent);
                    path.push(b'.');
                    path.extend(&text[string.clone()]);
                    visit(&path, string);
                }
            }
            _ => {}
        }
    }
    at
}
