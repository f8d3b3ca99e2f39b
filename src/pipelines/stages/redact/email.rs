//! Finds e-mail addresses, also with the `@` encoded as in a URL or in JSON.

use std::ops::Range;

use millpond_base::words::{is_inside_word, is_word_byte};

/// Endings of systemd units and of files, whose names may contain `@`.
const NOT_DOMAINS: [&[u8]; 12] =
    [b"service", b"socket", b"slice", b"scope", b"timer", b"mount", b"png", b"jpg", b"svg", b"tgz", b"gz", b"js"];
/// More than an address may have on either side of the `@`.
const SIDE_BYTES_MAX: usize = 256;

pub(super) fn find(text: &[u8], spans: &mut Vec<Range<usize>>) {
    for at in memchr::memchr3_iter(b'@', b'%', b'\\', text) {
        let Some(sign) = [&b"@"[..], b"%40", b"\\u0040"].into_iter().find(|sign| text[at..].starts_with(sign)) else {
            continue;
        };
        let (start, domain) = (start_of_name(text, at), at + sign.len());
        if start < at && &text[start..at] != b"git" {
            spans.extend(domain_length(&text[domain..]).map(|length| start..domain + length));
        }
    }
}

/// Returns true if one word ends and another begins at `at`, as where an address meets Chinese text.
fn is_change_of_script(text: &[u8], at: usize) -> bool {
    at > 0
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
        [b'u', a, b, c, d, _, ..] if [a, b, c, d].iter().all(u8::is_ascii_hexdigit) => 5,
        [b'n' | b'r' | b't' | b'b' | b'f', _, ..] => 1,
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
