//! Finds e-mail addresses, also if they are escaped as in a URL or in JSON.

use std::ops::Range;

use millpond_base::words::{is_inside_word, is_word_byte};

use super::escapes::{escaped_character, find_in_translation, first_character, half_width, last_character};

/// The first bytes of the spellings of `@`.
pub(super) const SIGN_INITIALS: [u8; 3] = *b"@%\\";
/// The `@` of East Asian keyboards.
const WIDE_SIGN: &str = "＠";
/// Endings of systemd units and of files, whose names may contain `@`.
const NOT_DOMAINS: [&[u8]; 12] =
    [b"service", b"socket", b"slice", b"scope", b"timer", b"mount", b"png", b"jpg", b"svg", b"tgz", b"gz", b"js"];
/// More than an address may have on either side of the `@`.
const SIDE_BYTES_MAX: usize = 256;
/// The longest Chinese, Japanese or Korean personal name, with few exceptions.
const PERSON_CHARACTERS_MAX: usize = 4;
/// A longer number may be a mailbox by itself, such as an account or phone number.
const SUFFIX_DIGITS_MAX: usize = 4;

pub(super) fn find(text: &[u8], spans: &mut Vec<Range<usize>>) {
    if !text.is_ascii() && memchr::memmem::find(text, WIDE_SIGN.as_bytes()).is_some() {
        let narrow = |rest: &[u8]| match first_character(rest)? {
            (wide @ ('＠' | '．' | '－' | '＿' | '０'..='９' | 'Ａ'..='Ｚ' | 'ａ'..='ｚ'), length) => {
                Some((half_width(wide), length))
            }
            _ => None,
        };
        return find_in_translation(text, spans, narrow, find);
    }
    if signs(text).next().is_none() {
        return;
    }
    if memchr::memchr2_iter(b'%', b'\\', text).any(|at| escaped_character(&text[at..]).is_some()) {
        find_in_translation(text, spans, escaped_character, find_unescaped);
    } else {
        find_unescaped(text, spans);
    }
}

/// Returns the place of each `@`, in any spelling.
fn signs(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let [plain, in_url, in_json] = SIGN_INITIALS;
    memchr::memchr3_iter(plain, in_url, in_json, text).filter_map(|at| {
        [&b"@"[..], b"%40", b"%2540", b"\\u0040"]
            .into_iter()
            .find(|sign| text[at..].starts_with(sign))
            .map(|sign| at..at + sign.len())
    })
}

fn find_unescaped(text: &[u8], spans: &mut Vec<Range<usize>>) {
    for Range { start: at, end: domain } in signs(text) {
        let Some(end) = domain_length(&text[domain..]).map(|length| domain + length) else { continue };
        let start = start_of_name(text, at);
        // In `taro山田@example.com`, the name changes its script.
        let is_mixed = start > 0 && !text[start].is_ascii() && text[start - 1].is_ascii_alphanumeric();
        let start = if is_mixed { start_of_name(&text[..start], start) } else { start };
        let start = start_of_person(text, start..at, end).unwrap_or(start);
        spans.extend((start < at && &text[start..at] != b"git").then_some(start..end));
    }
}

/// Returns the start of the letters outside ASCII that precede `name`, if they belong to the address.
///
/// They are usually the sentence, as in `发送给ann@example.com`. They belong to the address if it has no other name or is in angle brackets.
/// They also do in `张三123@example.com`: a short word with a short number, after which no sentence continues.
fn start_of_person(text: &[u8], name: Range<usize>, end: usize) -> Option<usize> {
    let is_letter = |(character, _): &(char, usize)| !character.is_ascii() && character.is_alphabetic();
    let previous = |at: &usize| Some(last_character(&text[..*at]).filter(is_letter)?.1);
    let (start, letters) = std::iter::successors(previous(&name.start), previous).zip(1..SIDE_BYTES_MAX).last()?;
    let (before, after) = (last_character(&text[..start]), first_character(&text[end..]));
    let is_numbered = letters <= PERSON_CHARACTERS_MAX
        && name.len() <= SUFFIX_DIGITS_MAX
        && text[name.clone()].iter().all(u8::is_ascii_digit)
        && !after.as_ref().is_some_and(is_letter);
    let is_enclosed = matches!((before, after), (Some(('<', _)), Some(('>', _))));
    (name.is_empty() || is_numbered || is_enclosed).then(|| start_of_name(text, start))
}

/// Returns true if one word ends and another begins at `at`, as where an address meets Chinese text.
fn is_change_of_script(text: &[u8], at: usize) -> bool {
    (1..text.len()).contains(&at)
        && !text[at - 1..=at].is_ascii()
        && is_word_byte(text, at - 1)
        && is_word_byte(text, at)
        && !is_inside_word(text, at)
}

fn start_of_name(text: &[u8], end: usize) -> usize {
    let is_in_name = |at: &usize| {
        is_word_byte(text, *at) && !is_change_of_script(text, at + 1)
            || b"._%+-".contains(&text[*at])
            || text[*at] == b'\'' && *at > 0 && is_word_byte(text, at - 1)
    };
    let start = (0..end).rev().take(SIDE_BYTES_MAX).take_while(is_in_name).last().unwrap_or(end);
    // The letters of an escape, as in `\n` or `\u003c`, stay with their backslash, and those of a colour code with that.
    let backslashes = text[..start].iter().rev().take(SIDE_BYTES_MAX).take_while(|byte| **byte == b'\\').count();
    let code = text[..start]
        .iter()
        .rev()
        .take(SIDE_BYTES_MAX)
        .take_while(|byte| byte.is_ascii_digit() || **byte == b';')
        .count();
    let is_coloured = [&b"\x1b["[..], b"\\u001b["].iter().any(|opening| text[..start - code].ends_with(opening));
    let escape = match text[start..end] {
        _ if is_coloured => text[start..end].iter().position(|byte| *byte == b'm').map_or(0, |last| last + 1),
        _ if backslashes % 2 == 0 => 0,
        [b'x', a, b, _, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit() => 3,
        [b'u', a, b, c, d, ..] if [a, b, c, d].iter().all(u8::is_ascii_hexdigit) => 5,
        [b'n' | b'r' | b't' | b'b' | b'f', ..] => 1,
        _ => 0,
    };
    start + escape
}

fn domain_length(text: &[u8]) -> Option<usize> {
    let is_in_label = |at: &usize| is_word_byte(text, *at) && !is_change_of_script(text, *at);
    // Before the first dot, a change of script cannot be the end.
    let first =
        (0..text.len()).take(SIDE_BYTES_MAX).take_while(|at| is_word_byte(text, *at) || text[*at] == b'-').count();
    let length = first
        + (first..text.len().min(SIDE_BYTES_MAX))
            .take_while(|at| is_in_label(at) || b".-".contains(&text[*at]))
            .count();
    // The top-level domain is the last label that starts with two letters.
    let is_letter = |at: usize| is_word_byte(text, at) && !text[at].is_ascii_digit();
    let dot = (1..length.saturating_sub(2)).rev().find(|at| text[*at] == b'.' && (at + 1..at + 3).all(is_letter))?;
    let top = (dot + 1..length).take_while(is_in_label).count();
    (!NOT_DOMAINS.contains(&&text[dot + 1..dot + 1 + top])).then_some(dot + 1 + top)
}
