//! Splits lines into words for pattern mining, and tests whether a line fits a mined pattern word by word.

use millpond_base::limits::{PATTERN_LINE_BYTES_MAX, PATTERN_WORDS_MAX};

/// The placeholder for any one word.
pub(super) const ANY: &str = "<_>";
/// The placeholder for one word that is not [`WordKind::Fixed`], which mostly means that it has a digit.
pub(super) const VARYING: &str = "<#>";
/// The placeholder for the rest of a line.
pub(super) const REST: &str = "<*>";
/// A word with at least this many digits is treated as a timestamp or id, and its value is never shown.
const ID_DIGITS: usize = 8;
/// Words with more bytes than this are always shown as `<_>` in a pattern.
const SHOWN_WORD_BYTES_MAX: usize = 64;

/// The byte range and kind of a word in a line.
#[derive(Clone, Copy, Debug)]
pub(super) struct WordSpan {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) kind: WordKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WordKind {
    Fixed,
    /// A word with a few digits. It is treated as a variable, but its value is shown if it is the same in all lines.
    Short,
    /// An ID, a timestamp or another word that is never shown.
    Hidden,
    /// The rest of a long line.
    Rest,
}

/// A lookup table of the bytes that separate words.
static SEPARATORS: [bool; 256] = {
    let (mut table, bytes, mut at) = ([false; 256], b" \t\n\r\x0c=,;|\"'`()[]{}\\", 0);
    while at < bytes.len() {
        table[bytes[at] as usize] = true;
        at += 1;
    }
    table
};

fn is_separator_byte(byte: u8) -> bool {
    SEPARATORS[usize::from(byte)]
}

/// Returns true if the byte at `at` is a separator.
pub(super) fn is_separator_at(line: &[u8], at: usize) -> bool {
    let beside = |at: Option<usize>| at.and_then(|at| line.get(at)).is_some_and(|byte| is_separator_byte(*byte));
    is_separator_byte(line[at]) || (line[at] == b':' && (beside(at.checked_sub(1)) || beside(at.checked_add(1))))
}

pub(super) fn kind(word: &[u8]) -> WordKind {
    let digits = word.iter().filter(|byte| byte.is_ascii_digit()).count();
    // `<name>` is pattern syntax, so a word that contains `<` cannot be a literal.
    if digits >= ID_DIGITS || word.contains(&b'<') || word.len() > SHOWN_WORD_BYTES_MAX {
        WordKind::Hidden
    } else if digits > 0 {
        WordKind::Short
    } else {
        WordKind::Fixed
    }
}

/// Returns the length of the word that starts at `from`.
fn length(line: &[u8], from: usize) -> usize {
    let mut at = from;
    loop {
        at += line[at..].iter().take_while(|byte| !is_separator_byte(**byte) && **byte != b':').count();
        if at == line.len() || is_separator_at(line, at) {
            return at - from;
        }
        at += 1;
    }
}

/// Splits a line into words. Text beyond `PATTERN_WORDS_MAX` words or `PATTERN_LINE_BYTES_MAX` bytes becomes one final word.
pub(super) fn split_words(line: &str, words: &mut Vec<WordSpan>) {
    words.clear();
    let bytes = line.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        if is_separator_at(bytes, at) {
            at += 1;
            continue;
        }
        let length = length(bytes, at);
        if words.len() + 1 >= PATTERN_WORDS_MAX || at + length > PATTERN_LINE_BYTES_MAX {
            return words.push(WordSpan { start: at, end: bytes.len(), kind: WordKind::Rest });
        }
        words.push(WordSpan { start: at, end: at + length, kind: kind(&bytes[at..at + length]) });
        at += length;
    }
}

/// A pattern with the placeholders `<_>`, `<#>` and `<*>`. Unlike with `|>`, a placeholder stands for exactly one word, so that a mined
/// pattern selects the lines that it counted and not those of longer ones.
pub struct WordPattern {
    /// The text before each placeholder, and that placeholder.
    pieces: Vec<(String, &'static str)>,
    end: String,
}

impl WordPattern {
    pub fn new(text: &str) -> Self {
        let (mut pieces, mut start) = (Vec::new(), 0);
        for (at, _) in text.match_indices('<') {
            if let Some(placeholder) = [ANY, VARYING, REST].into_iter().find(|one| text[at..].starts_with(one)) {
                pieces.push((text[start..at].to_owned(), placeholder));
                start = at + placeholder.len();
            }
        }
        Self { pieces, end: text[start..].to_owned() }
    }

    /// Returns the longest text that every fitting line contains.
    pub fn longest_literal(&self) -> &str {
        self.pieces.iter().map(|(text, _)| text).fold(&self.end, |a, b| if b.len() > a.len() { b } else { a })
    }

    /// Returns true if the whole line fits.
    pub fn fits(&self, line: &str) -> bool {
        let (line, mut at) = (line.as_bytes(), 0);
        for (text, placeholder) in &self.pieces {
            if !line[at..].starts_with(text.as_bytes()) {
                return false;
            }
            at += text.len();
            let word = &line[at..if *placeholder == REST { line.len() } else { at + length(line, at) }];
            if word.is_empty() || *placeholder == VARYING && kind(word) == WordKind::Fixed {
                return false;
            }
            at += word.len();
        }
        line[at..] == *self.end.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_stands_for_one_word_of_its_kind() {
        let pattern = WordPattern::new("user <_> from [<#>]: <*>");
        assert!(pattern.fits("user ann from [10.0.0.1:80]: a b"));
        for other in
            ["user ann lee from [1]: a", "user ann from [web]: a", "user ann from [1]: ", "a user ann from [1]: a"]
        {
            assert!(!pattern.fits(other), "{other}");
        }
    }
}
