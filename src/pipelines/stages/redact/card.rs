//! Finds payment card numbers: 13 to 19 digits, optionally in groups, with an issuer's prefix and a valid Luhn check digit.
//!
//! The prefix keeps timestamps, which start with 1 or 20. Digits inside a hexadecimal id or after a decimal point are not a card number.
//! Nor is a number that its name shows to be an id.

use std::ops::{Range, RangeInclusive};

use super::escapes::{find_in_translation, first_character, half_width};

pub(super) const DIGITS: RangeInclusive<usize> = 13..=19;
/// The length of the first group of a number that is written in groups.
const FIRST_GROUP: usize = 4;

/// The endings of the names of long decimal ids, without punctuation.
const ID_NAMES: [&str; 6] = ["blk", "blockid", "traceid", "spanid", "parentid", "requestid"];
const ID_NAME_BYTES_MAX: usize = 24;

/// Returns true if `text` ends with the name of an id, as in `blk_-` and `"dd.trace_id": "`.
pub(super) fn names_an_id(text: &[u8]) -> bool {
    let letters =
        text.iter().rev().take(ID_NAME_BYTES_MAX).filter(|byte| !" \"'\\=:_-.>[(：".as_bytes().contains(byte));
    ID_NAMES.iter().any(|name| letters.clone().take(name.len()).map(u8::to_ascii_lowercase).eq(name.bytes().rev()))
}

/// Whether a byte may be part of a number that is written in groups.
fn is_in_number(byte: &u8) -> bool {
    matches!(byte, b'0'..=b'9' | b' ' | b'-' | b'+' | b'%')
}

#[inline]
pub(super) fn find(text: &[u8], spans: &mut Vec<Range<usize>>) {
    if memchr::memchr3(0xef, 0xc2, b'\\', text).is_none() {
        find_ascii(text, spans)
    } else {
        find_any_width(text, spans)
    }
}

/// Also reads the full-width digits, space and hyphen of East Asian keyboards, the no-break space, and their JSON escapes.
fn find_any_width(text: &[u8], spans: &mut Vec<Range<usize>>) {
    let is_wide = |start: &[u8]| matches!(start, [0xef, 0xbc, 0x90..=0x99] | [b'\\', b'u', b'f' | b'F']);
    let has_space = |start: &[u8]| matches!(start, [b'0'..=b'9', 0xc2, 0xa0] | [b'0'..=b'9', b'\\', b'u']);
    if !text.windows(3).any(|start| is_wide(start) || has_space(start)) {
        return find_ascii(text, spans);
    }
    let narrow = |rest: &[u8]| match first_character(rest)? {
        (wide @ ('－' | '０'..='９'), length) => Some((half_width(wide), length)),
        ('\u{3000}' | '\u{a0}', length) => Some((' ', length)),
        _ => None,
    };
    find_in_translation(text, spans, narrow, find_ascii);
}

#[inline]
fn find_ascii(text: &[u8], spans: &mut Vec<Range<usize>>) {
    runs(text).for_each(|run| find_in_run(text, run, spans));
}

/// Returns the runs of digits and separators that are long enough for a number.
#[inline]
pub(super) fn runs(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    // Every such run contains one of the words, and one comparison rules out a word with a letter.
    const STEP: usize = *DIGITS.start() - size_of::<u64>() + 1;
    let lacks_letters = |word| u64::from_ne_bytes(word) & 0xe0e0_e0e0_e0e0_e0e0 == 0x2020_2020_2020_2020;
    let mut at = 0;
    std::iter::from_fn(move || {
        while let Some(word) = text[at..].first_chunk() {
            if !lacks_letters(*word) || !word.iter().all(is_in_number) {
                at += STEP;
                continue;
            }
            let start = at - text[..at].iter().rev().take_while(|byte| is_in_number(byte)).count();
            at += text[at..].iter().take_while(|byte| is_in_number(byte)).count();
            if at - start >= *DIGITS.start() {
                return Some(start..at);
            }
        }
        None
    })
}

fn find_in_run(text: &[u8], run: Range<usize>, spans: &mut Vec<Range<usize>>) {
    // Every number starts with at least `FIRST_GROUP` digits, so a step of that length cannot miss one.
    let mut probe = run.start + FIRST_GROUP - 1;
    while probe < run.end {
        if text[probe].is_ascii_digit() {
            let start = probe - text[..probe].iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
            probe = end_of_digits(text, probe);
            // The last digits of an escape, as in `%20` or `\u0020`, are not part of the number.
            let start = start + escaped_digits(&text[..start], probe - start);
            if probe - start >= FIRST_GROUP && starts_a_number(&text[..start]) {
                // An id is not written in groups, and in `trace_id= 4111…` it is empty.
                let is_id = |end: &usize| {
                    *end == probe && names_an_id(&text[..start]) && !ends_with_empty_value(&text[..start])
                };
                spans.extend(end_of_card(text, start).filter(|end| !is_id(end)).map(|end| start..end));
            }
        }
        probe += FIRST_GROUP;
    }
}

fn ends_with_empty_value(text: &[u8]) -> bool {
    matches!(text, [.., b'=' | b'"' | b'\'' | b'-' | b' ', b' '])
}

fn end_of_digits(text: &[u8], from: usize) -> usize {
    from + text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Returns how many of the next digits complete an escape that `before` ends within.
fn escaped_digits(before: &[u8], digits: usize) -> usize {
    let written = before.iter().rev().take(3).take_while(|byte| byte.is_ascii_hexdigit()).count();
    let width: usize = match before[..before.len() - written] {
        [.., b'%'] | [.., b'\\', b'x'] => 2,
        [.., b'\\', b'u'] => 4,
        _ => 0,
    };
    width.saturating_sub(written).min(digits)
}

fn starts_a_number(before: &[u8]) -> bool {
    match before {
        [.., digit, b'.'] => !digit.is_ascii_digit(),
        [.., b'%', _, _] | [.., b'\\', b'x', _, _] | [.., b'\\', b'u', _, _, _, _] => true,
        // `card4111…` ends in a hexadecimal digit, but is not an id.
        [.., last] if last.is_ascii_hexdigit() => before
            .iter()
            .rev()
            .take(4)
            .find(|byte| !byte.is_ascii_hexdigit())
            .is_some_and(|byte| byte.is_ascii_alphabetic() && *byte != b'x'),
        _ => true,
    }
}

/// Returns the end of the longest card number that starts at `start`.
fn end_of_card(text: &[u8], start: usize) -> Option<usize> {
    let (mut digits, mut count, mut at, mut longest) = ([0; *DIGITS.end()], 0, start, None);
    loop {
        let end = end_of_digits(text, at);
        let Some(group) =
            digits.get_mut(count..count + end - at).filter(|_| count == 0 || (1..=6).contains(&(end - at)))
        else {
            return longest;
        };
        group.copy_from_slice(&text[at..end]);
        count += end - at;
        let continues = match text[end..] {
            [b'.', next, ..] => next.is_ascii_digit(),
            [next, ..] => next.is_ascii_hexdigit(),
            [] => false,
        };
        if !continues && is_card(&digits[..count]) {
            longest = Some(end);
        }
        if at == start && count != FIRST_GROUP
            || !matches!(text[end..], [b' ' | b'-' | b'+', ..] | [b'%', b'2', b'0', ..])
        {
            return longest;
        }
        at = end + if text[end] == b'%' { 3 } else { 1 };
    }
}

fn is_card(digits: &[u8]) -> bool {
    let is_issued = match digits {
        [b'4', ..] => matches!(digits.len(), 13 | 16 | 19),
        [b'3', b'4' | b'7', ..] => digits.len() == 15,
        [b'3', b'0' | b'5' | b'6' | b'8' | b'9', ..] => matches!(digits.len(), 14..=19),
        [b'2', b'2'..=b'7', ..] => digits.len() == 16,
        [b'5' | b'6', ..] => matches!(digits.len(), 16..=19),
        _ => false,
    };
    let weighted = |(at, digit): (usize, &u8)| {
        let value = u32::from(digit - b'0') << (at % 2);
        value / 10 + value % 10
    };
    is_issued && digits.iter().rev().enumerate().map(weighted).sum::<u32>() % 10 == 0
}
