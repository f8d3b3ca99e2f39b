//! Searches a Kafka value that is not UTF-8. Nothing says how its text is encoded, so the detectors get several readings of it.

use std::ops::Range;

use millpond_decode::protocol::kafka::{SentAs, StandIns};

use super::escapes::find_in_translation;
use super::{RedactStage, card, email};
use crate::Pace;

/// The size of a character that stands for a byte.
const STAND_IN_BYTES: usize = 2;

impl RedactStage {
    /// Adds the spans that the stored text alone does not show.
    pub(super) fn find_in_bytes(&self, text: &[u8], sent_as: SentAs, spans: &mut Vec<Range<usize>>, pace: &Pace<'_>) {
        let SentAs::Binary(stand_ins) = sent_as else { return };
        find_in_translation(
            text,
            spans,
            |rest| as_utf8(stand_ins, rest),
            |text, spans| {
                self.find_patterns(text, spans, pace);
                self.find_builtins(text, spans);
            },
        );
        // An address would take in the first byte of the UTF-8 that follows it.
        find_in_translation(
            text,
            spans,
            |rest| as_latin1(stand_ins, rest),
            |text, spans| {
                self.find_patterns(text, spans, pace);
                if self.cards {
                    card::find(text, spans);
                }
            },
        );
        if self.emails && is_legacy_text(stand_ins, text) {
            // In some encoding, any byte is a letter. The other readings know better where an address in UTF-8 begins.
            let as_letter = |rest: &[u8]| as_latin1(stand_ins, rest).map(|(_, length)| ('ä', length));
            let mut found = Vec::new();
            find_in_translation(text, &mut found, as_letter, email::find);
            found.retain(|span| span.clone().any(|at| first_byte(stand_ins, &text[at..]).is_some()));
            spans.append(&mut found);
        }
    }
}

/// Returns false for a binary format, which has control bytes or a marker and no space, and for UTF-8 whose last character is cut.
fn is_legacy_text(stand_ins: StandIns, text: &[u8]) -> bool {
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace() && *byte != b'\x1b';
    let uncut = text.len().saturating_sub((char::MAX_LEN_UTF8 - 1) * STAND_IN_BYTES);
    !text.iter().any(is_control)
        && (first_byte(stand_ins, text).is_none_or(|byte| byte >= 0xa0) || text.contains(&b' '))
        && (0..uncut).any(|at| first_byte(stand_ins, &text[at..]).is_some())
}

/// Returns the byte whose stand-in starts the text.
fn first_byte(stand_ins: StandIns, text: &[u8]) -> Option<u8> {
    let start = text.get(..STAND_IN_BYTES).filter(|start| !start[0].is_ascii())?;
    stand_ins.byte(str::from_utf8(start).ok()?.chars().next()?)
}

/// Reads each byte above 127 as a character.
fn as_latin1(stand_ins: StandIns, text: &[u8]) -> Option<(char, usize)> {
    let (byte, length) = first_byte(stand_ins, text).map_or((text[0], 1), |byte| (byte, STAND_IN_BYTES));
    (!byte.is_ascii()).then_some((byte.into(), length))
}

/// Reads the UTF-8 that is stored as stand-ins.
fn as_utf8(stand_ins: StandIns, text: &[u8]) -> Option<(char, usize)> {
    let mut bytes = [0; char::MAX_LEN_UTF8];
    let sent = text.chunks(STAND_IN_BYTES).map_while(|stand_in| first_byte(stand_ins, stand_in));
    bytes.iter_mut().zip(sent).for_each(|(place, byte)| *place = byte);
    let character = bytes.utf8_chunks().next()?.valid().chars().next().filter(|character| !character.is_ascii())?;
    Some((character, character.len_utf8() * STAND_IN_BYTES))
}
