//! Stores bytes that are not UTF-8 as characters.

/// The phonetic stand-ins for the bytes from 0xA0 to 0xBF.
const SIGNS: &str = "˒˓˔˕˖˗˘˙˚˛˜˝˞˟˭˯˰˱˲˳˴˵˶˷˸˹˺˻˼˽˾˿";
/// Plus a byte from 0xC0 on, this gives a letter from U+027B to U+02BA.
const LETTERS_OFFSET: u32 = 0x27b - 0xc0;
/// What follows the last letter of a word in Windows-1252: an ellipsis, a quotation mark or a no-break space.
const WORD_ENDS: &[u8] = b"\x85\x91\x92\x93\x94\xa0\xab\xbb";

/// The 128 characters that stand for the bytes above 127 in a binary value. Each takes two bytes, and the other characters are UTF-8 text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandIns {
    /// U+0080 to U+00FF, which leaves text in Latin-1 readable.
    Latin1,
    /// Control characters, phonetic signs and phonetic letters, which text rarely has. They serve a value whose UTF-8 text has characters
    /// of Latin-1. The same bytes separate words as there, so that a search finds the same ASCII text.
    Phonetic,
}

impl StandIns {
    /// Returns the stand-ins that hide the least of a value's text, and that text.
    pub(super) fn readable(bytes: &[u8], may_be_phonetic: bool) -> (Self, String) {
        if is_latin1_text(bytes) {
            return (Self::Latin1, latin1(bytes));
        }
        let needs_latin1 = || bytes.array_windows().any(|pair| matches!(pair, [0xc2 | 0xc3, 0x80..=0xbf]));
        let stand_ins = if may_be_phonetic && needs_latin1() { Self::Phonetic } else { Self::Latin1 };
        (stand_ins, stand_ins.text(bytes))
    }

    /// Returns the byte above 127 that a character stands for.
    pub fn byte(self, character: char) -> Option<u8> {
        match (self, character) {
            (Self::Latin1, '\u{80}'..='\u{ff}') | (Self::Phonetic, '\u{80}'..='\u{9f}') => u8::try_from(character).ok(),
            (Self::Phonetic, '\u{27b}'..='\u{2ba}') => u8::try_from(u32::from(character) - LETTERS_OFFSET).ok(),
            (Self::Phonetic, '\u{2d2}'..='\u{2ff}') => u8::try_from(0xa0 + SIGNS.find(character)? / 2).ok(),
            _ => None,
        }
    }

    fn character(self, byte: u8) -> char {
        let character = match (self, byte) {
            (Self::Latin1, _) | (Self::Phonetic, ..0xa0) => Some(byte.into()),
            (Self::Phonetic, 0xa0..0xc0) => SIGNS[2 * usize::from(byte - 0xa0)..].chars().next(),
            (Self::Phonetic, 0xc0..) => char::from_u32(LETTERS_OFFSET + u32::from(byte)),
        };
        character.expect("each byte has a stand-in")
    }

    /// Keeps what is UTF-8, unless it could be taken for a stand-in. The result is no longer than in Latin-1.
    fn text(self, bytes: &[u8]) -> String {
        let mut text = String::with_capacity(latin1_len(bytes));
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                if self.byte(character).is_some() {
                    text.extend(character.encode_utf8(&mut [0; 4]).bytes().map(|byte| self.character(byte)));
                } else {
                    text.push(character);
                }
            }
            text.extend(chunk.invalid().iter().map(|byte| self.character(*byte)));
        }
        text
    }

    /// The inverse of [`Self::text`] and [`latin1`].
    pub(super) fn bytes(self, text: &str) -> Vec<u8> {
        encode_with_bytes(text, |character| self.byte(character))
    }
}

/// Returns true if all that looks like UTF-8 is more likely the end of a word in Latin-1, as in `„Weiß“`.
fn is_latin1_text(bytes: &[u8]) -> bool {
    let is_letter = |byte: &u8| byte.is_ascii_alphabetic() || *byte >= 0xc0;
    let mut end = 0;
    bytes.utf8_chunks().all(|chunk| {
        let start = end;
        end += chunk.valid().len() + chunk.invalid().len();
        (start..start + chunk.valid().len()).all(|at| match bytes[at] {
            ..0x80 => true,
            0xdf.. => bytes[..at].last().is_some_and(is_letter),
            byte => WORD_ENDS.contains(&byte),
        })
    })
}

/// Encodes text as UTF-8, except for the characters beyond ASCII for which `byte` returns one.
pub fn encode_with_bytes(text: &str, mut byte: impl FnMut(char) -> Option<u8>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match u8::try_from(character).ok().filter(u8::is_ascii).or_else(|| byte(character)) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

pub(super) fn latin1_len(bytes: &[u8]) -> usize {
    bytes.iter().map(|byte| char::from(*byte).len_utf8()).sum()
}

pub(super) fn latin1(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(latin1_len(bytes));
    text.extend(bytes.iter().map(|byte| char::from(*byte)));
    text
}

#[cfg(test)]
mod tests {
    use millpond_base::words::script;

    use super::*;

    #[test]
    fn a_byte_that_separates_words_in_latin_1_does_so_as_a_phonetic_stand_in() {
        for byte in 0x80..=0xff {
            let (latin1, phonetic) = (char::from(byte), StandIns::Phonetic.character(byte));
            assert_eq!((StandIns::Phonetic.byte(phonetic), phonetic.len_utf8()), (Some(byte), 2));
            assert!(script(latin1).is_some() || script(phonetic).is_none() && !phonetic.is_alphanumeric(), "{byte:x}");
        }
    }
}
