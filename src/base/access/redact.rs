//! Finds and redacts tokens in text, so that a misplaced token does not leak into errors, the server log or the audit log.

use std::ops::Range;

/// The prefix of every token that a cluster creates, so that people and secret scanners can recognize it.
pub const TOKEN_PREFIX: &str = "mpt_";
/// The replacement text for a token.
pub const REDACTED: &str = "(hidden)";
/// `{"` in Base64: the start of the header of a JWT.
const JWT_PREFIX: &str = "eyJ";
/// The minimum number of hex digits after `mpt_` for text to be redacted as a token. The minimum is low because an error may quote only the
/// start of a token.
const TOKEN_DIGITS_MIN: usize = 8;

/// Returns the byte range of the first token in the text.
fn find(text: &str) -> Option<Range<usize>> {
    let bytes = text.as_bytes();
    let run = |from: usize, fits: fn(&u8) -> bool| bytes[from..].iter().take_while(|byte| fits(byte)).count();
    // The position after the last text that started like a JWT but was not one. Not looking for a JWT before it keeps the search linear.
    let mut no_jwt_before = 0;
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(TOKEN_PREFIX.as_bytes()) {
            let digits = run(at + TOKEN_PREFIX.len(), u8::is_ascii_hexdigit);
            if digits >= TOKEN_DIGITS_MIN {
                return Some(at..at + TOKEN_PREFIX.len() + digits);
            }
        } else if at >= no_jwt_before && bytes[at..].starts_with(JWT_PREFIX.as_bytes()) {
            let end = at + run(at, |byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
            if text[at..end].matches('.').count() >= 2 {
                return Some(at..end);
            }
            no_jwt_before = end;
        }
    }
    None
}

/// Returns whether the text contains a cluster token or a JWT.
pub fn contains_token(text: &str) -> bool {
    find(text).is_some()
}

/// Replaces every token in the text with [`REDACTED`].
pub fn redact(mut text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    while let Some(token) = find(text) {
        redacted.extend([&text[..token.start], REDACTED]);
        text = &text[token.end..];
    }
    redacted + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_jwts_are_replaced_and_names_are_kept() {
        let token = format!("mpt_{}", "0f".repeat(32));
        assert_eq!(redact(&format!("`{token}` ä {}…", &token[..20])), "`(hidden)` ä (hidden)…");
        assert_eq!(redact("limit=eyJhbGci.eyJzdWIi.c2ln-_&x"), "limit=(hidden)&x");
        assert_eq!(redact(&format!("eyJ{token}")), "eyJ(hidden)");
        for plain in ["", "mpt_", "mpt_ci", "attempt_1234", "eyJ0ZW5hbnQi", "keyJ.x"] {
            assert!(!contains_token(plain) && redact(plain) == plain, "{plain}");
        }
    }
}
