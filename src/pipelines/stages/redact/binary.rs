//! Searches a raw Kafka value that is not plain text. Nothing says how it is encoded, so the detectors get several readings of it.

use std::ops::Range;

use millpond_decode::protocol::kafka::{SentAs, StandIns};

use super::escapes::find_in_translation;
use super::framing::{self, Strings, has_framing, is_in_text};
use super::{RedactStage, card, email};
use crate::Pace;
use crate::stages::Stage as _;

/// The size of a character that stands for a byte.
const STAND_IN_BYTES: usize = 2;
/// Binary numbers often read as an address with less text, because most floating-point numbers have the byte of `@`.
const CERTAIN_TEXT_BYTES_MIN: usize = 14;
/// The length of `a@b.cd`.
const STRING_BYTES_MIN: usize = 6;

/// What a value seems to be. The default is plain text.
#[derive(Default)]
pub(super) struct Content {
    stand_ins: Option<StandIns>,
    /// The UTF-8 strings, if the value is in a binary format. It may be valid UTF-8 as a whole too.
    strings: Option<Strings>,
}

impl Content {
    /// `sent_as` is `None` unless the value is from a raw Kafka message.
    pub(super) fn of(text: &[u8], sent_as: Option<SentAs>) -> Self {
        let stand_ins = match sent_as {
            Some(SentAs::Binary(stand_ins)) => Some(stand_ins),
            Some(SentAs::Text) if has_framing(text) => None,
            _ => return Self::default(),
        };
        let (bytes, starts) = sent_bytes(stand_ins, text);
        let is_text = |string: &&Range<usize>| {
            let string = &bytes[string.start..string.end];
            string.iter().all(|byte| is_in_text(*byte)) && str::from_utf8(string).is_ok()
        };
        // Before the upgrade is finished, some UTF-8 is stored as stand-ins.
        let is_as_sent = |string: &Range<usize>| starts[string.end] - starts[string.start] == string.len();
        let strings = framing::strings(&bytes).map(|Strings { ranges, are_all }| {
            let texts = ranges.iter().filter(|string| !string.is_empty()).filter(is_text);
            let is_searched =
                |string: &Range<usize>| string.len() < STRING_BYTES_MIN || is_text(&string) && is_as_sent(string);
            Strings {
                ranges: texts.map(|string| starts[string.start]..starts[string.end]).collect(),
                are_all: are_all && ranges.iter().all(is_searched),
            }
        });
        Self { stand_ins, strings }
    }

    /// Searches each string apart from its neighbours. `^` and `$` still mean the ends of the value.
    fn find_in_strings(
        &self,
        text: &[u8],
        spans: &mut Vec<Range<usize>>,
        find: impl Fn(&[u8], &mut Vec<Range<usize>>),
    ) {
        let (mut line, mut found) = (Vec::new(), Vec::new());
        for string in self.strings().iter().filter(|string| string.len() >= STRING_BYTES_MIN) {
            line.clear();
            line.extend([b"\n", &text[string.clone()], b"\n"].into_iter().flatten());
            find(&line, &mut found);
            let place = |at: usize| (string.start + at).saturating_sub(1).clamp(string.start, string.end);
            spans
                .extend(found.drain(..).map(|span| place(span.start)..place(span.end)).filter(|span| !span.is_empty()));
        }
    }

    fn strings(&self) -> &[Range<usize>] {
        self.strings.as_ref().map_or(&[], |strings| &strings.ranges)
    }

    /// Returns the strings that directly follow one that `is_key` accepts, as in a map.
    fn values_of(&self, text: &[u8], is_key: impl Fn(&[u8]) -> bool) -> Vec<Range<usize>> {
        let value = |(at, key): (usize, &Range<usize>)| {
            // A word in a sentence is no key, and neither is a sentence.
            let name = &text[key.clone()];
            (!name.contains(&b' ') && text.get(key.start.wrapping_sub(1)) != Some(&b' ') && is_key(name))
                .then_some(())?;
            let next = self.strings()[at..].iter().find(|next| next.start > key.end)?;
            let (between, _) = sent_bytes(self.stand_ins, &text[key.end..next.start]);
            framing::is_head(&between, next.len()).then(|| next.clone())
        };
        self.strings().iter().enumerate().filter_map(value).collect()
    }

    fn count_bytes(&self, text: &[u8], span: Range<usize>) -> usize {
        self.stand_ins.map_or(0, |stand_ins| span.filter(|at| first_byte(stand_ins, &text[*at..]).is_some()).count())
    }

    /// Returns false if numbers may have made a span by chance: it has little text in and around it, or its top-level domain is not text.
    fn is_certain(&self, text: &[u8], span: &Range<usize>) -> bool {
        let is_plain = |byte: &&u8| (b' '..=b'~').contains(*byte);
        let before = text[..span.start].iter().rev().take(CERTAIN_TEXT_BYTES_MIN).take_while(is_plain).count();
        let after = text[span.end..].iter().take(CERTAIN_TEXT_BYTES_MIN).take_while(is_plain).count();
        let own = span.len().saturating_sub(self.count_bytes(text, span.clone()) * STAND_IN_BYTES);
        let top = span.clone().rfind(|at| text[*at] == b'.').unwrap_or(span.start)..span.end;
        self.strings.is_none()
            || self.stand_ins.is_none()
            || before + own + after >= CERTAIN_TEXT_BYTES_MIN && self.count_bytes(text, top) == 0
    }
}

/// Returns the bytes of a value, and where each of them and their end are in its text.
fn sent_bytes(stand_ins: Option<StandIns>, text: &[u8]) -> (Vec<u8>, Vec<usize>) {
    let (mut bytes, mut starts, mut at) = (Vec::new(), Vec::new(), 0);
    while at < text.len() {
        let byte = stand_ins.and_then(|stand_ins| first_byte(stand_ins, &text[at..]));
        bytes.push(byte.unwrap_or(text[at]));
        starts.push(at);
        at += byte.map_or(1, |_| STAND_IN_BYTES);
    }
    starts.push(at);
    (bytes, starts)
}

impl RedactStage {
    /// Like [`Self::find_patterns`], in each reading.
    pub(super) fn find_patterns_in(
        &self,
        text: &[u8],
        content: &Content,
        spans: &mut Vec<Range<usize>>,
        pace: &Pace<'_>,
    ) {
        let (patterns, tokens) =
            self.patterns.split_at(if content.strings.is_some() { self.own_patterns } else { self.patterns.len() });
        let find = |text: &[u8], spans: &mut _| self.find_patterns(patterns, text, spans, pace);
        find(text, spans);
        if !tokens.is_empty() {
            let mut found = Vec::new();
            self.find_patterns(tokens, text, &mut found, pace);
            spans.extend(found.into_iter().filter(|span| content.count_bytes(text, span.clone()) == 0));
        }
        if let Some(stand_ins) = content.stand_ins.filter(|_| self.follows_secrets()) {
            find_in_translation(text, spans, |rest| as_utf8(stand_ins, rest), find);
            find_in_translation(text, spans, |rest| as_latin1(stand_ins, rest), find);
        }
        spans.extend(self.keys.iter().flat_map(|keys| content.values_of(text, |name| keys.ends(name))));
        content
            .find_in_strings(text, spans, |text, spans| self.patterns.iter().for_each(|it| it.find(text, spans, pace)));
    }

    /// Like [`Self::find_builtins`], in each reading.
    pub(super) fn find_builtins_in(&self, text: &[u8], content: &Content, spans: &mut Vec<Range<usize>>) {
        let find = |text: &[u8], spans: &mut _| self.find_builtins(text, spans);
        content.find_in_strings(text, spans, find);
        if content.strings.as_ref().is_some_and(|strings| strings.are_all) {
            return;
        }
        let mut found = Vec::new();
        find(text, &mut found);
        if let Some(stand_ins) = content.stand_ins.filter(|_| self.cards || self.emails) {
            find_in_translation(text, &mut found, |rest| as_utf8(stand_ins, rest), find);
            // An address would take in the first byte of the UTF-8 that follows it.
            if self.cards {
                find_in_translation(text, &mut found, |rest| as_latin1(stand_ins, rest), card::find);
            }
            if self.emails {
                // Text in a legacy encoding may have a control character too.
                let is_word =
                    |span: &Range<usize>| text[..span.start].ends_with(b" ") || text[span.end..].starts_with(b" ");
                found.extend(
                    legacy_addresses(stand_ins, text).into_iter().filter(|it| content.strings.is_none() || is_word(it)),
                );
            }
        }
        spans.extend(found.into_iter().filter(|span| content.is_certain(text, span)));
    }
}

/// In some encoding, any byte is a letter. The other readings know better where an address in UTF-8 begins, also if its line is cut.
fn legacy_addresses(stand_ins: StandIns, text: &[u8]) -> Vec<Range<usize>> {
    let has_byte = |mut span: Range<usize>| span.any(|at| first_byte(stand_ins, &text[at..]).is_some());
    if !has_byte(0..text.len().saturating_sub((char::MAX_LEN_UTF8 - 1) * STAND_IN_BYTES)) {
        return Vec::new();
    }
    let as_letter = |rest: &[u8]| {
        let (byte, length) = as_latin1(stand_ins, rest)?;
        // In Shift-JIS, the second byte of a letter may be ASCII's punctuation.
        let is_pair = byte < '\u{a0}' && rest.get(length).is_some_and(|next| br"[\]^`{|}~".contains(next));
        Some(('ä', length + usize::from(is_pair)))
    };
    let mut found = Vec::new();
    find_in_translation(text, &mut found, as_letter, email::find);
    found.retain(|span| has_byte(span.clone()));
    found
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
