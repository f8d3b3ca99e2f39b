//! Finds the values of named keys in text: in JSON, logfmt, URLs, headers, XML and command lines, however their quotes are escaped.

use std::collections::BTreeSet;
use std::ops::Range;

use encoding_rs::{EUC_KR, GBK, SHIFT_JIS};
use millpond_base::label::{NUMBER_MARK, field_name, label_name};
use millpond_base::record::SharedText;
use millpond_base::words::is_inside_word;
use millpond_query::filters::line_regex;
use regex_automata::meta::Regex;

use super::escapes::{find_in_strings, find_in_translation, has_json_character, json_character};
use super::pairs::{self, SecretPairs};
use super::paths::SecretPaths;
use super::values::named_values;
use super::xml::SecretElements;
use crate::stages::query::reason;

/// The spellings of a quote: escaped twice or once as in JSON or by Python, in XML, by nginx, in a URL, and plain.
pub(super) const QUOTES: [&[u8]; 17] = [
    br#"\\\""#,
    br"\\'",
    br"\'",
    br"\u0022",
    br"\u0027",
    b"&quot;",
    b"&apos;",
    b"&#34;",
    b"&#39;",
    b"&#x27;",
    b"&amp;quot;",
    br"\u0026quot;",
    b"\\\"",
    b"\\x22",
    b"%22",
    b"\"",
    b"'",
];
/// A shorter key must start a word, so that `pin` is not found in `spin`.
const DISTINCT_KEY_BYTES: usize = 6;
/// The longest continuation of a name after the key, and the longest run of other filler.
pub(super) const FILLER_BYTES_MAX: usize = 64;

pub(super) struct SecretKeys {
    plain: Regex,
    /// Also finds the keys with escapes. `None` if they are all ASCII.
    escaped: Option<Regex>,
    /// The label names of the keys outside ASCII, such as `gr__e`. One without letters, such as `__`, could be any field.
    label_names: Vec<String>,
    paths: SecretPaths,
}

/// Returns the length of the first of `options` that `text` starts with, in any case.
pub(super) fn prefix_length(text: &[u8], options: &[&[u8]]) -> Option<usize> {
    let is_prefix = |option: &&&[u8]| text.get(..option.len()).is_some_and(|start| start.eq_ignore_ascii_case(option));
    options.iter().find(is_prefix).map(|option| option.len())
}

pub(super) fn has_suffix(text: &[u8], suffix: &[u8]) -> bool {
    text[text.len().saturating_sub(suffix.len())..].eq_ignore_ascii_case(suffix)
}

pub(super) fn run_length(text: &[u8], is_part: impl Fn(&u8) -> bool) -> usize {
    text.iter().take(FILLER_BYTES_MAX).take_while(|byte| is_part(byte)).count()
}

pub(super) fn is_in_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-.".contains(byte)
}

/// Returns the length of the terminal colour code that `text` starts with.
fn colour_length(text: &[u8]) -> Option<usize> {
    let start = prefix_length(text, &[b"\x1b[", b"\\u001b["])?;
    let end = start + run_length(&text[start..], |byte| byte.is_ascii_digit() || *byte == b';');
    (text.get(end) == Some(&b'm')).then_some(end + 1)
}

/// Returns the position after the colour codes and `tokens` that start at `at`.
pub(super) fn skip(text: &[u8], mut at: usize, tokens: &[&[u8]]) -> usize {
    for _ in 0..FILLER_BYTES_MAX {
        let Some(length) = colour_length(&text[at..]).or_else(|| prefix_length(&text[at..], tokens)) else { break };
        at += length;
    }
    at
}

/// Returns a regular expression for a word whose characters outside ASCII may be escaped as in JSON, XML, a URL or nginx's log.
fn spellings(word: &str) -> String {
    let spelling = |character: char| {
        let plain = regex_syntax::escape(character.encode_utf8(&mut [0; 4]));
        let cases = character.to_lowercase().chain(character.to_uppercase()).chain([character]);
        let cases: BTreeSet<_> = cases.filter(|case| !case.is_ascii()).collect();
        let escape = |case: char| -> String {
            let in_json: String =
                case.encode_utf16(&mut [0; 2]).iter().map(|unit| format!(r"(?:\\{{1,2}}|\\x5c)u{unit:04x}")).collect();
            let by_byte = |bytes: &[u8]| -> String {
                let spell = |byte: &u8| {
                    let plain = if byte.is_ascii() { format!(r"|\x{byte:02x}") } else { String::new() };
                    format!(r"(?:(?:%|%25|\\{{1,2}}x){byte:02x}{plain})")
                };
                bytes.iter().map(spell).collect()
            };
            let (text, number) = (case.to_string(), u32::from(case));
            // Older programs escape the bytes of a local encoding.
            let local = [GBK, SHIFT_JIS, EUC_KR].map(|encoding| encoding.encode(&text));
            let local = local.iter().filter(|(bytes, _, has_errors)| !has_errors && bytes.len() > 1);
            let local: String = local.map(|(bytes, ..)| format!("|{}", by_byte(bytes))).collect();
            format!("{in_json}|{}|&(?:amp;)?#(?:{number}|x0*{number:x});{local}", by_byte(text.as_bytes()))
        };
        let escaped: String = cases.into_iter().map(|case| format!("|{}", escape(case))).collect();
        format!("(?:{plain}{escaped})")
    };
    word.chars().map(spelling).collect()
}

impl SecretKeys {
    pub(super) fn new(keys: &[String]) -> Result<Self, String> {
        if keys.iter().any(|key| !key.chars().any(char::is_alphanumeric)) {
            return Err("each name in `fields` needs a letter or a digit".to_owned());
        }
        let mut keys: Vec<_> = keys.iter().collect();
        keys.sort_by_key(|key| std::cmp::Reverse(key.len()));
        let pattern = |spell: fn(&str) -> String| {
            let words = |key: &&String| key.split(['-', '_', '.']).map(spell).collect::<Vec<_>>().join("[-_.]?");
            format!("(?i:{})s?", keys.iter().map(words).collect::<Vec<_>>().join("|"))
        };
        // Every release must accept the same keys, so only their plain form has a size limit. The other is larger by a constant factor.
        let plain = line_regex(&pattern(regex_syntax::escape)).map_err(reason)?;
        let unlimited = Regex::config().dfa(false).nfa_size_limit(None);
        let escaped = || {
            let regex =
                Regex::builder().configure(unlimited).build(&pattern(spellings)).map_err(|why| why.to_string())?;
            millpond_query::budget::spend_on(regex).map_err(|why| why.to_string())
        };
        let label_names = keys
            .iter()
            .filter(|key| !key.is_ascii() && key.bytes().any(|byte| byte.is_ascii_alphabetic()))
            .map(|key| label_name(key).into_owned())
            .collect();
        let escaped = keys.iter().any(|key| !key.is_ascii()).then(escaped).transpose()?;
        Ok(Self { plain, label_names, escaped, paths: SecretPaths::new(keys.into_iter()) })
    }

    /// Returns the places where a key is a word of a name, as in `db_password`, `dbPassword`, `PGPASSWORD` and `password1`.
    fn words<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = Range<usize>> + 't {
        let escaped = self.escaped.as_ref().filter(|_| memchr::memchr3(b'\\', b'%', b'#', text).is_some());
        escaped.unwrap_or(&self.plain).find_iter(text).map(|found| found.range()).filter(|key| {
            let follows_a_word = match text[..key.start] {
                [.., b'\\', _] | [.., b'%', _, _] | [.., b'[', _, b'm'] => false,
                [.., b'\\', b'x', _, _] | [.., b'\\', b'u', b'0', b'0', b'3', _] => false,
                [.., before] => {
                    before.is_ascii_alphabetic() && before.is_ascii_uppercase() >= text[key.start].is_ascii_uppercase()
                }
                [] => false,
            };
            (key.len() >= DISTINCT_KEY_BYTES || !follows_a_word)
                && !(text.get(key.end).is_some_and(u8::is_ascii_lowercase)
                    && (text[key.end - 1].is_ascii() || is_inside_word(text, key.end)))
        })
    }

    /// The key or the name may have the spelling of a label, such as `gr__e` for `größe`.
    pub(super) fn is_in_name(&self, name: &[u8]) -> bool {
        let has_key = |name: &[u8]| self.words(name).next().is_some();
        if name.is_ascii() {
            return has_key(name) || self.label_names.iter().any(|label| label.as_bytes().eq_ignore_ascii_case(name));
        }
        let name = String::from_utf8_lossy(name).replace(NUMBER_MARK, "_");
        [&*name, &field_name(&name), &label_name(&name)].iter().any(|name| has_key(name.as_bytes()))
    }

    /// Returns true if the last word of `text` is a key.
    pub(super) fn ends(&self, text: &[u8]) -> bool {
        let text = &text[text.len().saturating_sub(FILLER_BYTES_MAX)..];
        self.words(text).last().is_some_and(|key| text[key.end..].iter().all(|byte| b"\\\"':= ".contains(byte)))
    }

    /// Returns the fields with a value whose secret name is in another field, such as `header.value` beside `header.name`.
    pub(super) fn paired_fields(&self, fields: &[(SharedText, SharedText)]) -> Vec<SharedText> {
        let is_naming = |(member, name): &&(SharedText, SharedText)| {
            pairs::is_naming(member.as_bytes(), name.as_bytes()) && self.is_in_name(name.as_bytes())
        };
        let naming: Vec<_> = fields.iter().filter(is_naming).collect();
        let is_paired = |field: &&SharedText| {
            naming.iter().any(|(member, _)| pairs::is_value_beside(member.as_bytes(), field.as_bytes()))
        };
        fields.iter().map(|(field, _)| field).filter(is_paired).cloned().collect()
    }

    /// Adds what only its name tells about the value of a field.
    pub(super) fn find_by_name(&self, name: &[u8], value: &[u8], spans: &mut Vec<Range<usize>>) {
        if has_suffix(name, pairs::RAW_HEADERS) {
            let mut pairs = SecretPairs::of_raw_headers();
            self.words(value).for_each(|key| pairs.find(value, &key, spans));
        }
        let nested = self.paths.keys_of_field(name, value, |path| self.is_in_name(path));
        spans.extend(named_values(value, nested.into_iter()).map(|(_, value)| value));
    }

    pub(super) fn find(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        find_in_strings(text, spans, &|text, spans| {
            if has_json_character(text) {
                find_in_translation(text, spans, json_character, |text, spans| self.find_as_written(text, spans));
            } else {
                self.find_as_written(text, spans);
            }
        });
    }

    fn find_as_written(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        let (mut elements, mut pairs, mut others) = (SecretElements::default(), SecretPairs::default(), Vec::new());
        let keys = self.words(text).inspect(|key| {
            elements.find(text, key, &mut others);
            pairs.find(text, key, &mut others);
        });
        spans.extend(named_values(text, keys).map(|(_, value)| value));
        spans.append(&mut others);
        let nested = self.paths.keys(text, |path| self.is_in_name(path));
        spans.extend(named_values(text, nested.into_iter()).map(|(_, value)| value));
    }
}
