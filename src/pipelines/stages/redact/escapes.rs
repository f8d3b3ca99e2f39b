//! Reads single characters that are in UTF-8 or escaped as in JSON.

const ESCAPE_BYTES: usize = br"\u0000".len();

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
