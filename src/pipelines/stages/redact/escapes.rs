//! Reads single characters that are in UTF-8 or escaped.

use std::ops::Range;

use serde::de::IgnoredAny;

use super::values::end_of_quoted;

const ESCAPE_BYTES: usize = br"\u0000".len();
/// Each string that holds JSON doubles the backslashes of its escapes.
const BACKSLASHES_MAX: usize = 8;
const CODE_POINT_DIGITS_MAX: usize = 6;
const NESTED_DOCUMENTS_MAX: usize = 4;

type Detector<'a> = &'a dyn Fn(&[u8], &mut Vec<Range<usize>>);

/// Returns the ASCII character of a full-width form from the hyphen on.
pub(super) fn half_width(wide: char) -> char {
    char::from(b'-' + (wide as u32 - '－' as u32) as u8)
}

/// Returns the first character and the length of its spelling.
pub(super) fn first_character(text: &[u8]) -> Option<(char, usize)> {
    let start = text[..text.len().min(ESCAPE_BYTES)].utf8_chunks().next()?.valid();
    match start.strip_prefix(r"\u").filter(|_| start.len() == ESCAPE_BYTES) {
        Some(digits) => Some((char::from_u32(u32::from_str_radix(digits, 16).ok()?)?, ESCAPE_BYTES)),
        None => start.chars().next().map(|character| (character, character.len_utf8())),
    }
}

/// Returns the last character and the position of its spelling.
pub(super) fn last_character(text: &[u8]) -> Option<(char, usize)> {
    (text.len().saturating_sub(ESCAPE_BYTES)..text.len()).find_map(|at| {
        let (character, length) = first_character(&text[at..])?;
        let is_literal = length == ESCAPE_BYTES && text[..at].ends_with(b"\\");
        (at + length == text.len() && !is_literal).then_some((character, at))
    })
}

/// Returns the character whose JSON escape starts the text, and the length of that escape. Quotes, backslashes and control characters
/// stay escaped, because they would change where a string ends. Java's properties also escape `:` and `=`, and Perl has `\@` and `\x{5bc6}`.
pub(super) fn json_character(text: &[u8]) -> Option<(char, usize)> {
    let outer = text.iter().take(BACKSLASHES_MAX).take_while(|byte| **byte == b'\\').count().checked_sub(1)?;
    let (character, length) = match &text[outer..] {
        [_, own @ (b'/' | b':' | b'=' | b'@'), ..] => (char::from(*own), 2),
        [_, b'x', b'{', rest @ ..] => {
            let digits = &rest[..rest.iter().take(CODE_POINT_DIGITS_MAX + 1).position(|byte| *byte == b'}')?];
            let number = u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
            (char::from_u32(number)?, br"\x{}".len() + digits.len())
        }
        escape => first_character(escape)?,
    };
    (!character.is_ascii_control() && !matches!(character, '"' | '\\')).then_some((character, outer + length))
}

pub(super) fn has_json_character(text: &[u8]) -> bool {
    memchr::memchr_iter(b'\\', text).any(|at| json_character(&text[at..]).is_some())
}

/// Returns the character outside ASCII whose escape starts the text, as in a URL or nginx's log, or else a [`json_character`].
pub(super) fn escaped_character(text: &[u8]) -> Option<(char, usize)> {
    let mark: &[u8] = match text {
        [b'\\', b'x', next, ..] if *next != b'{' => br"\x",
        [b'%', ..] => b"%",
        _ => return json_character(text),
    };
    let byte = |escape: &[u8]| u8::from_str_radix(std::str::from_utf8(escape.strip_prefix(mark)?).ok()?, 16).ok();
    let bytes: Vec<u8> = text.chunks_exact(mark.len() + 2).take(4).map_while(byte).collect();
    let character = bytes.utf8_chunks().next()?.valid().chars().next().filter(|character| !character.is_ascii())?;
    Some((character, character.len_utf8() * (mark.len() + 2)))
}

/// Searches a copy of the text that has the characters of `translate` in place of their spellings, and adds the spans in the original.
pub(super) fn find_in_translation(
    text: &[u8],
    spans: &mut Vec<Range<usize>>,
    translate: impl Fn(&[u8]) -> Option<(char, usize)>,
    find: impl FnOnce(&[u8], &mut Vec<Range<usize>>),
) {
    let (mut copy, mut starts, mut at) = (Vec::new(), Vec::new(), 0);
    while at < text.len() {
        let translated = translate(&text[at..]);
        match translated {
            Some((character, _)) => copy.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            None => copy.push(text[at]),
        }
        starts.resize(copy.len(), at);
        at += translated.map_or(1, |(_, length)| length);
    }
    starts.push(at);
    let known = spans.len();
    find(&copy, spans);
    for span in &mut spans[known..] {
        // A part of a run of backslashes would escape what replaces the span.
        let (start, is_backslash) = (starts[span.start], |byte: &&u8| **byte == b'\\');
        let run = text[..text.len().min(start + 1)].iter().rev().take_while(is_backslash).count();
        *span = start - run.saturating_sub(1)..starts[span.end];
    }
}

/// Searches the strings of a JSON document without their escapes, so that it gives the same result as its members. In the document as it
/// is written, `find` then only decides about whole strings. Other text may surround the document.
#[inline]
pub(super) fn find_in_strings(text: &[u8], spans: &mut Vec<Range<usize>>, find: Detector<'_>) {
    find_in_nested(text, spans, find, NESTED_DOCUMENTS_MAX);
}

fn find_in_nested(text: &[u8], spans: &mut Vec<Range<usize>>, find: Detector<'_>, levels: usize) {
    match memchr::memchr_iter(b'{', text).find(|at| levels > 0 && text.get(at + 1) == Some(&b'"')) {
        Some(0) if memchr::memchr(b'\\', text).is_some() => find_in_document(text, spans, find, levels),
        Some(0) | None => find(text, spans),
        Some(start) => {
            // Go, Ruby and others print objects that only begin like JSON.
            let mut documents = serde_json::Deserializer::from_slice(&text[start..]).into_iter::<IgnoredAny>();
            let Some(Ok(_)) = documents.next() else { return find(text, spans) };
            let (end, mut found) = (start + documents.byte_offset(), Vec::new());
            find(text, &mut found);
            spans.extend(found.drain(..).filter(|span| span.start <= start || span.start >= end));
            // A value in the document may have run on over the keys after it.
            for (part, levels) in [(start..end, levels), (end..text.len(), levels - 1)] {
                find_in_nested(&text[part.clone()], &mut found, find, levels);
                spans.extend(found.drain(..).map(|span| part.start + span.start..part.start + span.end));
            }
        }
    }
}

fn find_in_document(text: &[u8], spans: &mut Vec<Range<usize>>, find: Detector<'_>, levels: usize) {
    let after = |at: usize| {
        let start = at + memchr::memchr(b'"', text.get(at..)?)? + 1;
        Some(start..end_of_quoted(text, start, b"\"").min(text.len()))
    };
    // In a document that is not valid, the quotes may pair up otherwise.
    let is_member = |string: &Range<usize>| {
        matches!(text[..string.start - 1].trim_ascii_end(), [.., b':' | b',' | b'['])
            && matches!(text[string.end..], [b'"', b',' | b'}' | b']', ..])
    };
    let strings = std::iter::successors(after(0), |string| after(string.end + 1));
    let strings = Vec::from_iter(strings.filter(|string| text[string.clone()].contains(&b'\\') && is_member(string)));
    let mut found = Vec::new();
    find(text, &mut found);
    spans.extend(found.drain(..).filter(|span| {
        let before = strings.partition_point(|string| string.start < span.start);
        before.checked_sub(1).is_none_or(|last| strings[last].end < span.end)
    }));
    for string in strings {
        let find = |text: &[u8], spans: &mut _| find_in_nested(text, spans, find, levels - 1);
        find_in_translation(&text[string.clone()], &mut found, in_string, find);
        spans.extend(found.drain(..).map(|span| string.start + span.start..string.start + span.end));
    }
}

/// Returns the character whose escape starts the text inside a JSON string, and the length of that escape.
fn in_string(text: &[u8]) -> Option<(char, usize)> {
    match text {
        [b'\\', b'u', ..] => {
            first_character(text).filter(|(_, length)| *length == ESCAPE_BYTES).or_else(|| surrogate_pair(text))
        }
        [b'\\', b'n', ..] => Some(('\n', 2)),
        [b'\\', b'r', ..] => Some(('\r', 2)),
        [b'\\', b't', ..] => Some(('\t', 2)),
        [b'\\', b'b', ..] => Some(('\x08', 2)),
        [b'\\', b'f', ..] => Some(('\x0c', 2)),
        [b'\\', own @ (b'"' | b'\\' | b'/'), ..] => Some((char::from(*own), 2)),
        _ => None,
    }
}

fn surrogate_pair(text: &[u8]) -> Option<(char, usize)> {
    let unit = |escape: &[u8]| u16::from_str_radix(std::str::from_utf8(escape.strip_prefix(br"\u")?).ok()?, 16).ok();
    let units = text.get(..2 * ESCAPE_BYTES)?.chunks(ESCAPE_BYTES).map_while(unit);
    Some((char::decode_utf16(units).next()?.ok()?, 2 * ESCAPE_BYTES))
}

/// Finds the values that a parser has decoded from a text, where that spells them with escapes.
pub(super) fn find_escaped(text: &[u8], values: &[&[u8]], spans: &mut Vec<Range<usize>>) {
    find_escaped_in_nested(text, values, spans, NESTED_DOCUMENTS_MAX);
}

fn find_escaped_in_nested(text: &[u8], values: &[&[u8]], spans: &mut Vec<Range<usize>>, levels: usize) {
    if levels == 0 || values.is_empty() || memchr::memchr(b'\\', text).is_none() {
        return;
    }
    let mut found = Vec::new();
    find_in_translation(text, &mut found, in_string, |text, spans| {
        spans.extend(values.iter().flat_map(|value| super::repetitions(text, value)));
        find_escaped_in_nested(text, values, spans, levels - 1);
    });
    spans.extend(found.into_iter().filter(|span| text[span.clone()].contains(&b'\\')));
}
