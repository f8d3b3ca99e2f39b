//! Splits a line into a template and variables.
//!
//! A *word* is a maximal run of letters and digits, where bytes from 0x80 up count as letters. A word that contains a digit is a variable.
//! So is a double-quoted string that contains a space or a slash, such as a path, user agent or message. In a template, each variable is
//! replaced by one byte, [`WORD`] or [`QUOTED`].
//!
//! Readers must not assume how quotes are paired: in stored blocks, a closing quote may also open a variable.

use std::ops::Range;

use millpond_base::limits::TEMPLATE_VARIABLES_MAX;

use super::super::masks::{WINDOW, ascii_letters, is, mask, within};
use super::super::values::overwrite;

/// The byte that replaces a word containing a digit in a line template.
pub const WORD: u8 = 0;
/// The byte that replaces the contents of a double-quoted string in a line template.
pub const QUOTED: u8 = 1;

/// Counts the variables in a template.
pub(super) fn variables(template: &[u8]) -> usize {
    // Count in a `u8`, so that the compiler can process 16 bytes per SIMD instruction.
    let count = |part: &[u8]| part.iter().map(|byte| u8::from(*byte <= QUOTED)).sum::<u8>();
    template.chunks(128).map(|part| usize::from(count(part))).sum()
}

/// Returns true if the byte can be part of a word.
pub(super) fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii()
}

#[inline]
fn window(padded: &[u8], at: usize) -> &[u8; WINDOW] {
    padded[at..].first_chunk().expect("the line is padded with a window of spaces")
}

/// Finds the closing quote of the string whose contents start at `at`. Also returns whether the string contains a space or a slash, which
/// makes it a template variable.
#[inline]
fn quoted_end(padded: &[u8], mut at: usize) -> (usize, bool) {
    let mut varies = false;
    while at + WINDOW < padded.len() {
        let window = window(padded, at);
        let stop = mask(window, |bytes| is(bytes, b'"') | is(bytes, b'\\')).trailing_zeros();
        varies |= mask(window, |bytes| is(bytes, b' ') | is(bytes, b'/')).trailing_zeros() < stop;
        at += stop as usize;
        match padded[at] {
            b'"' => return (at, varies),
            b'\\' => at += 2,
            _ => {}
        }
    }
    (at, false)
}

/// Calls `visit` for each template variable that starts in the 64 bytes at `at`, which must not be inside a word. Quotes before `paired`
/// are already matched. Returns the position to continue from, or `None` if the line contains byte 0 or 1, which templates reserve.
#[inline(always)]
fn tokenize_window(
    padded: &[u8],
    at: usize,
    paired: &mut usize,
    mut visit: impl FnMut(u8, Range<usize>),
) -> Option<usize> {
    let window = window(padded, at);
    let digits = mask(window, |bytes| within(bytes, b'0', b'9'));
    let characters = mask(window, |bytes| ascii_letters(bytes) | within(bytes, 0x80, 0xff));
    let (words, mut stops) = (digits | characters, mask(window, |bytes| is(bytes, b'"') | within(bytes, WORD, QUOTED)));
    // Adding the digit mask to the word mask carries into the bit just after each word that has a digit.
    let mut ends = words.wrapping_add(digits) & !words;
    let (mut next, mut quoted) = (at + WINDOW - words.leading_ones() as usize, None);
    while stops != 0 && quoted.is_none() {
        let stop = at + stops.trailing_zeros() as usize;
        if padded[stop] != b'"' {
            return None;
        }
        if stop >= *paired {
            let (end, varies) = quoted_end(padded, stop + 1);
            *paired = end + 1;
            if varies {
                (next, quoted) = (end + 1, Some(stop + 1..end));
                ends &= stops ^ (stops - 1);
            }
        }
        stops &= stops - 1;
    }
    // Adding the bit-reversed digit and word masks finds the start of each word that has a digit.
    let before = (words.reverse_bits().wrapping_add(digits.reverse_bits())).reverse_bits();
    let mut starts = (before & !words) << 1 | u64::from(digits.trailing_zeros() < words.trailing_ones());
    while ends != 0 {
        visit(WORD, at + starts.trailing_zeros() as usize..at + ends.trailing_zeros() as usize);
        (starts, ends) = (starts & (starts - 1), ends & (ends - 1));
    }
    if let Some(quoted) = quoted {
        visit(QUOTED, quoted);
    } else if next == at {
        // One word fills all 64 bytes, so scan on to find its end.
        next += padded[at..].iter().take_while(|byte| is_word(**byte)).count();
        if padded[at..next].iter().any(u8::is_ascii_digit) {
            visit(WORD, at..next);
        }
    }
    Some(next)
}

/// Splits lines into templates and variables, reusing its buffers.
#[derive(Debug, Default)]
pub(super) struct LineTokenizer {
    /// The line followed by 64 spaces, so that SIMD loads can read past its end.
    padded: Vec<u8>,
    template: Vec<u8>,
}

impl LineTokenizer {
    /// Returns the line's template, calling `visit` with the padded line and the span of each variable. Returns `None` if the line cannot
    /// have a template; the caller must then discard the reported spans.
    #[inline]
    pub(super) fn tokenize(&mut self, line: &[u8], mut visit: impl FnMut(&[u8], Range<usize>)) -> Option<&[u8]> {
        let Self { padded, template } = self;
        padded.clear();
        padded.extend_from_slice(line);
        padded.extend_from_slice(&[b' '; WINDOW]);
        // A template is never longer than its line.
        template.resize(template.len().max(padded.len()), 0);
        let mut free = template.as_mut_slice();
        let (padded, mut at, mut constant, mut variables, mut paired) = (padded.as_slice(), 0, 0, 0, 0);
        while at < line.len() {
            at = tokenize_window(
                padded,
                at,
                &mut paired,
                #[inline(always)]
                |kind, span: Range<usize>| {
                    let rest = overwrite(&padded[constant..], span.start - constant, std::mem::take(&mut free));
                    rest[0] = kind;
                    free = &mut rest[1..];
                    constant = span.end;
                    variables += 1;
                    visit(padded, span);
                },
            )?;
            if variables > TEMPLATE_VARIABLES_MAX {
                return None;
            }
        }
        let free = overwrite(&padded[constant..], line.len() - constant, free).len();
        Some(&template[..template.len() - free])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type TemplateAndSpans = Option<(Vec<u8>, Vec<Range<usize>>)>;

    fn tokenize(line: &[u8]) -> TemplateAndSpans {
        let mut spans = Vec::new();
        Some((LineTokenizer::default().tokenize(line, |_, span| spans.push(span))?.to_vec(), spans))
    }

    /// A scalar reference implementation of the tokenizer. Searches of stored blocks depend on its rules.
    fn tokenize_scalar(line: &[u8]) -> TemplateAndSpans {
        let quoted_end = |mut at: usize| {
            let mut varies = false;
            while line.get(at).is_some_and(|byte| *byte != b'"') {
                varies |= matches!(line[at], b' ' | b'/');
                at += if line[at] == b'\\' { 2 } else { 1 };
            }
            (at, varies && at < line.len())
        };
        let (mut template, mut spans, mut at, mut paired) = (Vec::new(), Vec::new(), 0, 0);
        while at < line.len() {
            let mut next = at + line[at..].iter().take_while(|byte| is_word(**byte)).count().max(1);
            let quoted = (line[at] == b'"' && at >= paired).then(|| quoted_end(next));
            paired = quoted.map_or(paired, |(end, _)| end + 1);
            if line[at] <= QUOTED {
                return None;
            } else if line[at..next].iter().any(u8::is_ascii_digit) {
                template.push(WORD);
                spans.push(at..next);
            } else if let Some((end, true)) = quoted {
                template.extend([b'"', QUOTED, b'"']);
                spans.push(next..end);
                next = end + 1;
            } else {
                template.extend(&line[at..next]);
            }
            at = next;
        }
        (spans.len() <= TEMPLATE_VARIABLES_MAX).then_some((template, spans))
    }

    fn template(line: &str) -> (String, Vec<&str>) {
        let (template, spans) = tokenize(line.as_bytes()).unwrap();
        let text = String::from_utf8(template).unwrap().replace('\0', "#").replace('\u{1}', "@");
        (text, spans.into_iter().map(|span| &line[span]).collect())
    }

    proptest! {
        #[test]
        fn simd_tokenizer_matches_the_reference_at_every_window_alignment(
            line in r#"(["\\ /]|"|[ -~]{1,9}|[azAZé]{0,70}[09]?|[@`\[{:]|(1,){0,60}|" \x01"){0,24}"#,
        ) {
            for line in (0..line.len().min(WINDOW)).map(|from| &line.as_bytes()[from..]) {
                prop_assert_eq!(tokenize(line), tokenize_scalar(line));
            }
        }
    }

    #[test]
    fn words_with_digits_and_quoted_strings_are_variables() {
        for (line, text, variables) in [
            ("", "", vec![]),
            ("took 17ms, rc=0x1f", "took #, rc=#", vec!["17ms", "0x1f"]),
            ("10.0.0.1 - \"GET /a?b=1\" 200", "#.#.#.# - \"@\" #", vec!["10", "0", "0", "1", "GET /a?b=1", "200"]),
            (r#"{"n":1,"a":"b","c":"d e"}"#, r##"{"n":#,"a":"b","c":"@"}"##, vec!["1", "d e"]),
            (r#"{"n": 1, "c": "d e"}"#, r##"{"n": #, "c": "@"}"##, vec!["1", "d e"]),
            (r#""-" "curl/8""#, r#""-" "@""#, vec!["curl/8"]),
            (r#"say "one \" two" now"#, r#"say "@" now"#, vec![r#"one \" two"#]),
            ("an open \"quote / 1", "an open \"quote / #", vec!["1"]),
            ("café 4é", "café #", vec!["4é"]),
        ] {
            assert_eq!(template(line), (text.to_owned(), variables), "{line}");
        }
    }

    #[test]
    fn line_with_placeholder_bytes_has_no_template() {
        assert_eq!(tokenize(b"a\0b"), None);
        assert_eq!(tokenize(b"a\x01b"), None);
    }
}
