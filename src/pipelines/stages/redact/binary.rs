//! Searches a raw Kafka value that is not plain text. Nothing says how it is encoded, so the detectors get several readings of it.

use std::ops::Range;

use millpond_decode::protocol::kafka::{SentAs, StandIns};

use super::escapes::find_in_translation;
use super::framing::{Layout, has_framing, is_text};
use super::keys::SecretKeys;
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
    /// Set if the value is in a binary format. It may be valid UTF-8 as a whole too.
    layout: Option<Layout>,
    /// Where each byte of the message and its end are in the text.
    starts: Vec<usize>,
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
        let layout = Layout::of(&bytes).map(|mut layout| {
            let is_searched =
                |string: &Range<usize>| string.len() >= STRING_BYTES_MIN && is_text(&bytes[string.clone()]);
            layout.strings.retain(is_searched);
            layout.strings.sort_by_key(|string| string.start);
            layout.guesses.retain(is_searched);
            layout
        });
        Self { stand_ins, layout, starts }
    }

    /// Returns true if a span starts before a string and has all of it. A secret in that string is found there.
    fn joins_strings(&self, span: &Range<usize>) -> bool {
        let strings = self.layout.as_ref().map_or(&[][..], |layout| &layout.strings);
        let next = strings.get(strings.partition_point(|string| self.starts[string.start] <= span.start));
        next.is_some_and(|string| self.starts[string.end] <= span.end)
    }

    fn in_text(&self, bytes: &Range<usize>) -> Range<usize> {
        self.starts[bytes.start]..self.starts[bytes.end]
    }

    /// Searches each string apart from its neighbours. `^` and `$` still mean the ends of the value.
    fn find_in_strings(
        &self,
        text: &[u8],
        spans: &mut Vec<Range<usize>>,
        find: impl Fn(&[u8], &mut Vec<Range<usize>>),
    ) {
        let Some(Layout { strings, guesses, .. }) = &self.layout else { return };
        let (mut line, mut found) = (Vec::new(), Vec::new());
        for (at, string) in strings.iter().chain(guesses).map(|string| self.in_text(string)).enumerate() {
            line.clear();
            line.extend([b"\n", &text[string.clone()], b"\n"].into_iter().flatten());
            find(&line, &mut found);
            let place = |at: usize| (string.start + at).saturating_sub(1).clamp(string.start, string.end);
            // Only a secret of exactly the guessed length shows that the guess was right.
            let counts = |span: &Range<usize>| if at < strings.len() { !span.is_empty() } else { *span == string };
            spans.extend(found.drain(..).map(|span| place(span.start)..place(span.end)).filter(counts));
        }
    }

    /// Finds the strings under the secret keys of maps.
    fn find_in_maps(&self, keys: &SecretKeys, spans: &mut Vec<Range<usize>>) {
        let Some(Layout { json, places, .. }) = &self.layout else { return };
        let mut found = Vec::new();
        keys.find(json, &mut found);
        for span in found {
            let first = places.partition_point(|(at, string)| at + string.len() <= span.start);
            for (at, string) in places[first..].iter().take_while(|(at, _)| *at < span.end) {
                let place = |in_json: usize| string.start + in_json.saturating_sub(*at).min(string.len());
                spans.extend(Some(self.in_text(&(place(span.start)..place(span.end)))).filter(|it| !it.is_empty()));
            }
        }
    }

    fn count_bytes(&self, text: &[u8], span: Range<usize>) -> usize {
        self.stand_ins.map_or(0, |stand_ins| span.filter(|at| first_byte(stand_ins, &text[*at..]).is_some()).count())
    }

    /// Returns true if numbers may have made a span by chance. That takes an unusual spelling, and little text or a binary top-level domain.
    fn is_doubtful(&self, text: &[u8], span: &Range<usize>) -> bool {
        let is_plain = |byte: &&u8| (b' '..=b'~').contains(*byte);
        let before = text[..span.start].iter().rev().take(CERTAIN_TEXT_BYTES_MIN).take_while(is_plain).count();
        let after = text[span.end..].iter().take(CERTAIN_TEXT_BYTES_MIN).take_while(is_plain).count();
        let own = span.len().saturating_sub(self.count_bytes(text, span.clone()) * STAND_IN_BYTES);
        let top = span.clone().rfind(|at| text[*at] == b'.').unwrap_or(span.start)..span.end;
        self.layout.is_some()
            && self.stand_ins.is_some()
            && !has_usual_domain(&text[span.clone()])
            && (before + own + after < CERTAIN_TEXT_BYTES_MIN || self.count_bytes(text, top) > 0)
    }
}

/// Returns true if `@` is followed by a label of at least two characters, a dot and two more letters, all in ASCII and in one case.
fn has_usual_domain(address: &[u8]) -> bool {
    let domain = address.rsplit(|byte| *byte == b'@').next().unwrap_or_default();
    [u8::is_ascii_lowercase, u8::is_ascii_uppercase].iter().any(|is_letter| {
        let label = domain.iter().take_while(|it| is_letter(it) || it.is_ascii_digit() || **it == b'-').count();
        label >= 2 && matches!(&domain[label..], [b'.', first, second, ..] if is_letter(first) && is_letter(second))
    })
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
            self.patterns.split_at(if content.layout.is_some() { self.own_patterns } else { self.patterns.len() });
        let find = |text: &[u8], spans: &mut _| self.find_patterns(patterns, text, spans, pace);
        find(text, spans);
        if !tokens.is_empty() {
            let mut found = Vec::new();
            self.find_patterns(tokens, text, &mut found, pace);
            spans.extend(
                found
                    .into_iter()
                    .filter(|span| content.count_bytes(text, span.clone()) == 0 && !content.joins_strings(span)),
            );
        }
        if let Some(stand_ins) = content.stand_ins.filter(|_| self.follows_secrets()) {
            find_in_translation(text, spans, |rest| as_utf8(stand_ins, rest), find);
            find_in_translation(text, spans, |rest| as_latin1(stand_ins, rest), find);
        }
        self.keys.iter().for_each(|keys| content.find_in_maps(keys, spans));
        content
            .find_in_strings(text, spans, |text, spans| self.patterns.iter().for_each(|it| it.find(text, spans, pace)));
    }

    /// Like [`Self::find_builtins`], in each reading.
    pub(super) fn find_builtins_in(&self, text: &[u8], content: &Content, spans: &mut Vec<Range<usize>>) {
        let find = |text: &[u8], spans: &mut _| self.find_builtins(text, spans);
        content.find_in_strings(text, spans, find);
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
                    legacy_addresses(stand_ins, text).into_iter().filter(|it| content.layout.is_none() || is_word(it)),
                );
            }
        }
        spans.extend(found.into_iter().filter(|span| !content.is_doubtful(text, span) && !content.joins_strings(span)));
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
