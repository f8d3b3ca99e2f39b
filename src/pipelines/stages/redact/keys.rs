//! Finds the values of named keys in text: in JSON, logfmt, URLs, headers, XML and command lines, however their quotes are escaped.
//!
//! Where the end of a value is unclear, it takes more rather than less.

use std::collections::BTreeSet;
use std::ops::Range;

use memchr::memmem;
use millpond_base::label::{NUMBER_MARK, field_name, label_name};
use millpond_base::words::is_inside_word;
use millpond_query::filters::line_regex;
use regex_automata::meta::Regex;

use super::escapes::first_character;
use super::xml::SecretElements;
use crate::stages::query::reason;

/// The spellings of a quote: escaped twice or once as in JSON, in XML, by nginx, in a URL, and plain.
pub(super) const QUOTES: [&[u8]; 15] = [
    br#"\\\""#,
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
const SEPARATORS: [&[u8]; 8] = [b"=>", b"=", b":", b"%3D", b"%3A", "：".as_bytes(), "＝".as_bytes(), br"\uff1a"];
/// What Python and Rust print before the quote of a value.
const WRAPPERS: [&[u8]; 4] = [b"Some(", b"String(", b"b", b"u"];
/// The opening and closing marks of quotes that have no escapes, of Python's tuples and of Node's buffers.
const PAIRED_QUOTES: [(&str, &str); 7] =
    [("`", "`"), ("('", "')"), ("<Buffer ", ">"), ("“", "”"), ("‘", "’"), ("「", "」"), ("【", "】")];
/// Chinese for "is", as in `密码为：`.
const COPULAS: [&[u8]; 2] = ["为".as_bytes(), "是".as_bytes()];
/// A shorter word after a copula is part of the sentence, as in `密码为8位`.
const SAID_BYTES_MIN: usize = 4;
/// A quote inside a cell of CSV.
pub(super) const DOUBLED_QUOTE: &[u8] = b"\"\"";
/// These end a value in text without spaces.
const CLAUSE_ENDS: [&str; 3] = ["，", "；", "。"];
/// The longest list after a key without quotes, and the longest value in paired quotes.
const LIST_BYTES_MAX: usize = 256;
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
}

/// Returns the length of the first of `options` that `text` starts with, in any case.
pub(super) fn prefix_length(text: &[u8], options: &[&[u8]]) -> Option<usize> {
    let is_prefix = |option: &&&[u8]| text.get(..option.len()).is_some_and(|start| start.eq_ignore_ascii_case(option));
    options.iter().find(is_prefix).map(|option| option.len())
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

/// Returns a regular expression for a word whose characters outside ASCII may be escaped as in JSON, a URL or nginx's log.
fn spellings(word: &str) -> String {
    let spelling = |character: char| {
        let plain = regex_syntax::escape(character.encode_utf8(&mut [0; 4]));
        let cases = character.to_lowercase().chain(character.to_uppercase()).chain([character]);
        let cases: BTreeSet<_> = cases.filter(|case| !case.is_ascii()).collect();
        let escape = |case: char| -> String {
            let in_json: String =
                case.encode_utf16(&mut [0; 2]).iter().map(|unit| format!(r"(?:\\{{1,2}}|\\x5c)u{unit:04x}")).collect();
            let by_byte: String =
                case.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!(r"(?:%|\\{{1,2}}x){byte:02x}")).collect();
            format!("{in_json}|{by_byte}")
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
        let escaped =
            || Regex::builder().configure(unlimited).build(&pattern(spellings)).map_err(|why| why.to_string());
        let label_names = keys
            .iter()
            .filter(|key| !key.is_ascii() && key.bytes().any(|byte| byte.is_ascii_alphabetic()))
            .map(|key| label_name(key).into_owned())
            .collect();
        Ok(Self { plain, label_names, escaped: keys.iter().any(|key| !key.is_ascii()).then(escaped).transpose()? })
    }

    /// Returns the places where a key is a word of a name, as in `db_password`, `dbPassword`, `PGPASSWORD` and `password1`.
    fn words<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = Range<usize>> + 't {
        let escaped = self.escaped.as_ref().filter(|_| memchr::memchr2(b'\\', b'%', text).is_some());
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

    pub(super) fn find(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        let (mut covered, mut elements) = (0, SecretElements::default());
        for key in self.words(text) {
            elements.find(text, &key, spans);
            // A value may end with the next key, as in `secret: {"secret": "x"}`.
            if let Some(value) =
                (key.end + run_length(&text[key.end..], |byte| is_in_name(byte) || b"\\\"':".contains(byte)) >= covered)
                    .then(|| value_after(text, key))
                    .flatten()
                    .filter(|value| !value.is_empty() && value.start >= covered)
            {
                covered = value.end;
                spans.push(value);
            }
        }
    }
}

/// How a value without quotes ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BareValue {
    /// At a space, or before the next `&key=`.
    Word,
    /// Like `Word`, or at the end of a clause in a script without spaces.
    Clause,
    /// Like `Word`, or where the sentence goes on in another script.
    Ascii,
    /// At the end of the line, as in a header.
    Line,
    /// A JSON number or constant.
    Json,
    /// At the next `%26`, inside an encoded URL.
    Encoded,
}

/// Letters outside ASCII continue a name only up to a quote or `=`. Before a colon they may be a sentence, as in `密码错误：`.
fn end_of_name(text: &[u8], key_end: usize) -> usize {
    // This quote opens a value.
    if prefix_length(&text[key_end..], &COPULAS)
        .is_some_and(|length| matches!(text[key_end + length..], [b'"' | b'\'', next, ..] if next != b':'))
    {
        return key_end;
    }
    let next = |at: &usize| {
        let (character, length) = first_character(&text[*at..])?;
        (character.is_alphanumeric() || is_in_name(&text[*at])).then_some(at + length)
    };
    let end = std::iter::successors(Some(key_end), next).take(FILLER_BYTES_MAX).last();
    end.filter(|end| text.get(*end) == Some(&b'=') || prefix_length(&text[*end..], &QUOTES).is_some())
        .unwrap_or_else(|| key_end + run_length(&text[key_end..], is_in_name))
}

fn value_after(text: &[u8], key: Range<usize>) -> Option<Range<usize>> {
    let name_start =
        key.start - text[..key.start].iter().rev().take(FILLER_BYTES_MAX).take_while(|byte| is_in_name(byte)).count();
    let name_end = end_of_name(text, key.end);
    let (before, name) = (text[..name_start].last(), text[name_start..name_end].to_ascii_lowercase());
    let closed = skip(text, skip(text, name_end, &QUOTES), &[b"]", b"%5D"]);
    let said = skip(text, closed, &COPULAS);
    let spaced = skip(text, said, &[b" "]);
    let is_option =
        name.starts_with(b"--") || name.starts_with(b"-") && before.is_some_and(|byte| b" \"'[".contains(byte));
    if text.get(closed) == Some(&b',') {
        let starts_pair = [&b"('"[..], b"(b'", b"(\""].iter().any(|start| text[..name_start].ends_with(start));
        let ends_pair = |value: &Range<usize>| starts_pair && text.get(value.end + 1) == Some(&b')');
        return (is_option || starts_pair)
            .then(|| next_element(text, closed + 1))?
            .filter(|value| is_option || ends_pair(value));
    }
    // Without a separator, only ASCII stands out from the sentence, as in `密码是123456` and `密码【123456】`.
    let quoted =
        in_paired_quotes(text, spaced).filter(|value| !text[spaced].is_ascii() && text[value.clone()].is_ascii());
    if quoted.is_some() {
        return quoted;
    }
    let word = &text[spaced..spaced + run_length(&text[spaced..], u8::is_ascii_graphic)];
    let is_said = said > closed && word.len() >= SAID_BYTES_MIN;
    // Some loggers put one dash before a message, as in `Auth -token refresh failed`.
    let is_argument = name.starts_with(b"--") || !word.iter().all(u8::is_ascii_alphabetic);
    let is_flag = is_option && is_argument && spaced > closed && !word.starts_with(b"-");
    let separator =
        &text[spaced..spaced + prefix_length(&text[spaced..], &SEPARATORS).or((is_flag || is_said).then_some(0))?];
    let is_quoted = prefix_length(&text[name_end..], &QUOTES).is_some();
    // A path or a source location, as in `/reset-password: 200` and `secret.go:42`.
    if separator == b":"
        && !is_quoted
        && (before == Some(&b'/') || name.contains(&b'.') && text.get(spaced + 1)?.is_ascii_digit())
    {
        return None;
    }
    // In `password= next=1` the value is empty.
    let spaces: &[&[u8]] = if separator == b"=" && spaced == closed { &[] } else { &[b" ", b"\t"] };
    let start = skip(text, spaced + separator.len(), spaces);
    let start = after_wrapper(text, start);
    if let Some(value) = in_paired_quotes(text, start).or_else(|| in_doubled_quotes(text, name_end, start)) {
        return Some(value);
    }
    if let Some(length) = prefix_length(&text[start..], &QUOTES) {
        // The quote may instead close a JSON string that ends with the key.
        let closes = !is_quoted && length == 1 && matches!(text[start + 1..], [] | [b'}'] | [b',', b'"', ..]);
        return (!closes).then(|| start + length..end_of_quoted(text, start + length, &text[start..start + length]));
    }
    if is_quoted && matches!(text.get(start), Some(b'[' | b'{')) {
        return Some(start..end_of_brackets(text, start));
    }
    let kind = match separator {
        [b'%', ..] => BareValue::Encoded,
        b":" if is_quoted => BareValue::Json,
        _ if name.ends_with(b"authorization") || name.ends_with(b"cookie") => BareValue::Line,
        [] if is_said => BareValue::Ascii,
        _ if !separator.is_ascii() => BareValue::Clause,
        _ => BareValue::Word,
    };
    // An unclosed bracket must not be searched to the end of the line for each key.
    let near = &text[..text.len().min(start + LIST_BYTES_MAX)];
    let list =
        (text.get(start) == Some(&b'[')).then(|| end_of_brackets(near, start)).filter(|end| text[end - 1] == b']');
    Some(start..end_of_bare(text, start, kind).max(list.unwrap_or(0)))
}

fn after_wrapper(text: &[u8], start: usize) -> usize {
    let is_wrapper = |length: &usize| {
        prefix_length(&text[start + length..], &QUOTES).is_some() && (*length > 1 || text[start + 1] == b'\'')
    };
    start + prefix_length(&text[start..], &WRAPPERS).filter(is_wrapper).unwrap_or(0)
}

/// Unless the key has them too, two quotes are an empty value if no others close them or a separator follows.
fn in_doubled_quotes(text: &[u8], name_end: usize, at: usize) -> Option<Range<usize>> {
    let (rest, start) = (text[at..].strip_prefix(DOUBLED_QUOTE)?, at + DOUBLED_QUOTE.len());
    let is_closed = || memchr::memchr2(b'"', b'\n', rest).is_some_and(|end| rest[end..].starts_with(DOUBLED_QUOTE));
    (text[name_end..].starts_with(DOUBLED_QUOTE) || is_closed() && !b" \t,;&/>)]}|\\\"'".contains(&rest[0]))
        .then(|| start..end_of_quoted(text, start, DOUBLED_QUOTE))
}

/// Returns the element after a comma in a list, unless it is the next flag or the key of an object.
fn next_element(text: &[u8], at: usize) -> Option<Range<usize>> {
    let quote = after_wrapper(text, skip(text, at, &[b" "]));
    let length = prefix_length(&text[quote..], &[DOUBLED_QUOTE]).or_else(|| prefix_length(&text[quote..], &QUOTES));
    let start = Some(quote + length.unwrap_or(0)).filter(|start| !text[*start..].starts_with(b"--"))?;
    if start == quote {
        // Java prints a list without quotes.
        let is_end = |at: &usize| matches!(text[*at..], [b',', b' ', ..] | [b']' | b' ' | b'"', ..]);
        let end = (start..text.len().min(start + LIST_BYTES_MAX)).find(is_end)?;
        return b",]".contains(&text[end]).then_some(start..end);
    }
    let end = end_of_quoted(text, start, &text[quote..start]);
    (end < text.len() && text.get(end + start - quote) != Some(&b':')).then_some(start..end)
}

fn in_paired_quotes(text: &[u8], at: usize) -> Option<Range<usize>> {
    let (open, close) = PAIRED_QUOTES.iter().find(|(open, _)| text[at..].starts_with(open.as_bytes()))?;
    let start = at + open.len();
    let length = memmem::find(&text[start..text.len().min(start + LIST_BYTES_MAX)], close.as_bytes())?;
    // The marks may be characters of a value without quotes.
    let end = start + length + close.len();
    let is_end =
        |next: &u8| if open.is_ascii() { b" ,;})]\r\n\\\"".contains(next) } else { !next.is_ascii_alphanumeric() };
    text.get(end).is_none_or(is_end).then_some(start..start + length)
}

pub(super) fn end_of_quoted(text: &[u8], mut at: usize, quote: &[u8]) -> usize {
    while at < text.len() && !text[at..].starts_with(quote) {
        // Inside a JSON string, the value's own escapes are escaped once more.
        at += match text[at..] {
            [b'"', ..] if quote == b"\\\"" => break,
            [b'\\', b'\\', b'\\', _, ..] if quote == b"\\\"" => 4,
            [b'\\', _, ..] => 2,
            _ => 1,
        };
    }
    at
}

fn end_of_brackets(text: &[u8], mut at: usize) -> usize {
    let mut depth = 0_usize;
    while at < text.len() {
        match text[at] {
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth == 1 => return at + 1,
            b']' | b'}' => depth -= 1,
            b'\\' => at += 1,
            b'"' => at = end_of_quoted(text, at + 1, b"\""),
            _ => {}
        }
        at += 1;
    }
    text.len()
}

fn end_of_bare(text: &[u8], mut at: usize, kind: BareValue) -> usize {
    let starts_a_pair = |rest: &[u8]| {
        let name = run_length(rest, |byte| is_in_name(byte) || b"%[]".contains(byte));
        name > 0 && rest.get(name) == Some(&b'=')
    };
    loop {
        at += match &text[at..] {
            [] | [b'\n' | b'\r' | b'\x1b', ..] | [b'\\', b'n' | b'r', ..] => return at,
            // The end of the string that holds the pair.
            [b'"'] | [b'"', b',' | b'}' | b']' | b' ' | b':', ..] if kind != BareValue::Line => return at,
            [b'"', ..] if text.starts_with(b"{") => return at,
            [b'\\', _, ..] if kind == BareValue::Line => 2,
            _ if kind == BareValue::Line => 1,
            [b' ' | b'\t', ..] | [b'\\', b't', ..] => return at,
            rest if kind == BareValue::Clause && CLAUSE_ENDS.iter().any(|end| rest.starts_with(end.as_bytes())) => {
                return at;
            }
            [0x80..=0xff, ..] if kind == BareValue::Ascii => return at,
            [b'&' | b';' | b',', rest @ ..] if starts_a_pair(rest) => return at,
            [b',' | b'}' | b']' | b'\\', ..] if kind == BareValue::Json => return at,
            [b'%', b'2', b'6', ..] if kind == BareValue::Encoded => return at,
            [b'\\', _, ..] => 2,
            _ => 1,
        };
    }
}
