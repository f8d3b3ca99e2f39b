//! Where words end outside ASCII: at punctuation, and where a script that puts spaces between words meets one that does not.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Script {
    /// Latin, Cyrillic, Arabic and most others, and digits.
    Spaced,
    /// Chinese, Japanese and the scripts of South-East Asia. Also Korean, whose particles follow a foreign word directly.
    Unspaced,
}

/// Returns `None` for a character that separates words.
pub fn script(character: char) -> Option<Script> {
    match u32::from(character) {
        ..0x80 => character.is_ascii_alphanumeric().then_some(Script::Spaced),
        // The `µ` of units, joiners, and the apostrophe of typeset text.
        0xb5 | 0x200c | 0x200d | 0x2019 => Some(Script::Spaced),
        // Phonetic signs, which also stand for bytes in binary Kafka messages.
        0x2d2..=0x2df | 0x2ed | 0x2ef..=0x2ff => None,
        0x80..=0xbf | 0x60c | 0x61b | 0x61f | 0x964 | 0x2000..=0x2bff => None,
        0x3000..=0x3004 | 0x3008..=0x3020 | 0x30fb | 0xfe10..=0xfe6f => None,
        0xff00..=0xff0f | 0xff1a..=0xff20 | 0xff3b..=0xff40 | 0xff5b..=0xff65 => None,
        0xe00..=0x109f | 0x1100..=0x11ff | 0x1780..=0x17ff | 0x2e80..=0x9fff => Some(Script::Unspaced),
        0xac00..=0xd7ff | 0xf900..=0xfaff | 0xff66..=0xffdc | 0x2_0000..=0x3_ffff => Some(Script::Unspaced),
        _ => Some(Script::Spaced),
    }
}

/// Returns true if a word of the UTF-8 text continues across the byte offset `at`.
pub fn is_inside_word(text: &[u8], at: usize) -> bool {
    let is_start = |at: &usize| text.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let script_at = |at: usize| script(text[at..text.len().min(at + 4)].utf8_chunks().next()?.valid().chars().next()?);
    let before = (0..at).rev().take(4).find(is_start).and_then(script_at);
    before.is_some() && (!is_start(&at) || before == script_at(at))
}

/// Returns true if the byte at `at` belongs to a word.
#[inline]
pub fn is_word_byte(text: &[u8], at: usize) -> bool {
    match text[at] {
        byte @ ..0x80 => byte.is_ascii_alphanumeric(),
        byte => is_inside_word(text, at + usize::from(byte >= 0xc0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_and_a_change_of_script_separate_words() {
        let text = "订单88123支付，Größe2 «заказ» ユーザーann님 خطأ،x".as_bytes();
        let starts = (0..text.len()).filter(|at| is_word_byte(text, *at) && !is_inside_word(text, *at));
        let word = |start: usize| &text[start..(start + 1..).find(|at| !is_inside_word(text, *at)).unwrap()];
        let words: Vec<_> = starts.map(|start| std::str::from_utf8(word(start)).unwrap()).collect();
        assert_eq!(words, ["订单", "88123", "支付", "Größe2", "заказ", "ユーザー", "ann", "님", "خطأ", "x"]);
    }
}
