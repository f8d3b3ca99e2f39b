//! Finds the values of named keys in text: in JSON, logfmt, URLs, headers, XML and command lines, however their quotes are escaped.
//!
//! Where the end of a value is unclear, it takes more rather than less.

use std::ops::Range;

use millpond_query::filters::line_regex;
use regex_automata::meta::Regex;

use crate::stages::query::reason;

/// The spellings of a quote: escaped twice or once as in JSON, in XML, by nginx, in a URL, and plain.
const QUOTES: [&[u8]; 8] = [br#"\\\""#, br"\u0022", b"&quot;", b"\\\"", b"\\x22", b"%22", b"\"", b"'"];
const SEPARATORS: [&[u8]; 8] = [b"=>", b"=", b":", b"%3D", b"%3A", "：".as_bytes(), "＝".as_bytes(), br"\uff1a"];
/// These end a value in text without spaces.
const CLAUSE_ENDS: [&str; 3] = ["，", "；", "。"];
/// A shorter key must start a word, so that `pin` is not found in `spin`.
const DISTINCT_KEY_BYTES: usize = 6;
/// The longest continuation of a name after the key, and the longest run of other filler.
const FILLER_BYTES_MAX: usize = 64;

pub(super) struct SecretKeys(Regex);

/// Returns the length of the first of `options` that `text` starts with, in any case.
fn prefix_length(text: &[u8], options: &[&[u8]]) -> Option<usize> {
    let is_prefix = |option: &&&[u8]| text.get(..option.len()).is_some_and(|start| start.eq_ignore_ascii_case(option));
    options.iter().find(is_prefix).map(|option| option.len())
}

fn run_length(text: &[u8], is_part: impl Fn(&u8) -> bool) -> usize {
    text.iter().take(FILLER_BYTES_MAX).take_while(|byte| is_part(byte)).count()
}

fn is_in_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-.".contains(byte)
}

/// Returns the length of the terminal colour code that `text` starts with.
fn colour_length(text: &[u8]) -> Option<usize> {
    let start = prefix_length(text, &[b"\x1b[", b"\\u001b["])?;
    let end = start + run_length(&text[start..], |byte| byte.is_ascii_digit() || *byte == b';');
    (text.get(end) == Some(&b'm')).then_some(end + 1)
}

/// Returns the position after the colour codes and `tokens` that start at `at`.
fn skip(text: &[u8], mut at: usize, tokens: &[&[u8]]) -> usize {
    for _ in 0..FILLER_BYTES_MAX {
        let Some(length) = colour_length(&text[at..]).or_else(|| prefix_length(&text[at..], tokens)) else { break };
        at += length;
    }
    at
}

/// Returns a regular expression for a word whose characters outside ASCII may be escaped as in JSON.
fn spellings(word: &str) -> String {
    let spelling = |character: char| {
        let plain = regex_syntax::escape(character.encode_utf8(&mut [0; 4]));
        let cases = character.to_lowercase().chain(character.to_uppercase()).filter(|_| !character.is_ascii());
        let escaped: String = cases.map(|case| format!(r"|\\{{1,2}}u{:04x}", u32::from(case))).collect();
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
        let words = |key: &String| key.split(['-', '_', '.']).map(spellings).collect::<Vec<_>>().join("[-_.]?");
        let keys: Vec<_> = keys.into_iter().map(words).collect();
        line_regex(&format!("(?i:{})s?", keys.join("|"))).map(Self).map_err(reason)
    }

    /// Returns the places where a key is a word of a name, as in `db_password`, `dbPassword`, `PGPASSWORD` and `password1`.
    fn words<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = Range<usize>> + 't {
        self.0.find_iter(text).map(|found| found.range()).filter(|key| {
            let follows_a_word = match text[..key.start] {
                [.., b'\\', _] | [.., b'%', _, _] | [.., b'[', _, b'm'] => false,
                [.., before] => {
                    before.is_ascii_alphabetic() && before.is_ascii_uppercase() >= text[key.start].is_ascii_uppercase()
                }
                [] => false,
            };
            (key.len() >= DISTINCT_KEY_BYTES || !follows_a_word)
                && !text.get(key.end).is_some_and(u8::is_ascii_lowercase)
        })
    }

    pub(super) fn is_in_name(&self, name: &[u8]) -> bool {
        self.words(name).next().is_some()
    }

    pub(super) fn find(&self, text: &[u8], spans: &mut Vec<Range<usize>>) {
        // The attributes of an element come before its content, and may have keys too.
        let (mut covered, mut content_end) = (0, 0);
        for key in self.words(text) {
            if let Some(content) = (key.start >= content_end).then(|| element_content(text, &key)).flatten() {
                content_end = content.end;
                spans.extend(Some(content).filter(|content| !text[content.clone()].trim_ascii().is_empty()));
            }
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
    /// At the end of the line, as in a header.
    Line,
    /// A JSON number or constant.
    Json,
    /// At the next `%26`, inside an encoded URL.
    Encoded,
}

/// Returns the text of the XML element whose name has this key. It may have a namespace and attributes.
fn element_content(text: &[u8], key: &Range<usize>) -> Option<Range<usize>> {
    let name = key.start..key.end + run_length(&text[key.end..], is_in_name);
    let prefix = text[..name.start]
        .iter()
        .rev()
        .take(FILLER_BYTES_MAX)
        .take_while(|byte| is_in_name(byte) || **byte == b':' || !byte.is_ascii());
    let is_tag = text[..name.start - prefix.count()].ends_with(b"<");
    text.get(name.end).filter(|next| is_tag && (**next == b'>' || next.is_ascii_whitespace()))?;
    let start = name.end + memchr::memchr2(b'<', b'>', &text[name.end..])? + 1;
    if text[start - 1] == b'<' || text[start - 2] == b'/' {
        return None;
    }
    let end = start + memchr::memchr(b'<', &text[start..])?;
    if let Some(data) = text[end..].strip_prefix(b"<![CDATA[") {
        let start = text.len() - data.len();
        return Some(start..start + memchr::memmem::find(data, b"]]>").unwrap_or(data.len()));
    }
    prefix_length(&text[end..], &[b"</", br"<\/"]).map(|_| start..end)
}

fn value_after(text: &[u8], key: Range<usize>) -> Option<Range<usize>> {
    let name_start =
        key.start - text[..key.start].iter().rev().take(FILLER_BYTES_MAX).take_while(|byte| is_in_name(byte)).count();
    let name_end = key.end + run_length(&text[key.end..], is_in_name);
    let (before, name) = (text[..name_start].last(), text[name_start..name_end].to_ascii_lowercase());
    let closed = skip(text, skip(text, name_end, &QUOTES), &[b"]", b"%5D"]);
    let spaced = skip(text, closed, &[b" "]);
    let is_flag = name.starts_with(b"--") && spaced > closed && text.get(spaced) != Some(&b'-');
    let separator = &text[spaced..spaced + prefix_length(&text[spaced..], &SEPARATORS).or(is_flag.then_some(0))?];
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
        _ if !separator.is_ascii() => BareValue::Clause,
        _ => BareValue::Word,
    };
    Some(start..end_of_bare(text, start, kind))
}

fn end_of_quoted(text: &[u8], mut at: usize, quote: &[u8]) -> usize {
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
            [b'&' | b';' | b',', rest @ ..] if starts_a_pair(rest) => return at,
            [b',' | b'}' | b']' | b'\\', ..] if kind == BareValue::Json => return at,
            [b'%', b'2', b'6', ..] if kind == BareValue::Encoded => return at,
            [b'\\', _, ..] => 2,
            _ => 1,
        };
    }
}
