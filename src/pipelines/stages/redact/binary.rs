//! Searches a raw Kafka value that is not plain text. Nothing says how it is encoded, so the detectors get several readings of it.

use std::ops::Range;

use millpond_base::limits::REDACTION_SEARCHED_SECRETS_MAX;
use millpond_decode::protocol::kafka::{SentAs, StandIns};

use super::escapes::find_in_translation;
use super::framing::{Document, has_framing};
use super::{RedactStage, card, email, occurrences};
use crate::Pace;
use crate::record::PipelineRecord;
use crate::stages::Stage as _;

/// The size of a character that stands for a byte.
const STAND_IN_BYTES: usize = 2;
/// The length of `a@b.cd`.
const ADDRESS_BYTES_MIN: usize = 6;

/// What a value seems to be. The default is plain text.
#[derive(Default)]
pub(super) struct Content {
    stand_ins: Option<StandIns>,
    /// Set for a binary format, which may be valid UTF-8 too.
    is_binary: bool,
    document: Option<Document>,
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
        let document = Document::of(&bytes);
        Self { stand_ins, is_binary: document.is_some() || has_framing(text), document, starts }
    }

    fn find_in_document(&self, spans: &mut Vec<Range<usize>>, find: impl FnOnce(&[u8], &mut Vec<Range<usize>>)) {
        let Some(document) = &self.document else { return };
        let mut found = Vec::new();
        find(&document.json, &mut found);
        let parts = found.into_iter().flat_map(|span| document.in_message(span));
        spans.extend(parts.map(|part| self.starts[part.start]..self.starts[part.end]));
    }

    /// Returns true for a span of a binary format with too little UTF-8 in a row for an address. Most floating-point numbers have an `@`.
    fn is_noise(&self, text: &[u8], span: &Range<usize>) -> bool {
        let Some(stand_ins) = self.stand_ins.filter(|_| self.is_binary) else { return false };
        let is_byte = |at: usize| (at.saturating_sub(1)..=at).any(|at| first_byte(stand_ins, &text[at..]).is_some());
        let are_bytes = Vec::from_iter(span.clone().map(is_byte));
        are_bytes.split(|is_byte| *is_byte).all(|run| run.len() < ADDRESS_BYTES_MIN)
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
    /// Returns true for a raw Kafka message with a value that is not plain text, and in which no reading is certain to find every secret.
    pub(super) fn has_binary(&self, PipelineRecord { record, sent_as, .. }: &PipelineRecord) -> bool {
        let is_binary = |at: usize, text: &[u8]| {
            sent_as.get(at).is_some_and(|form| matches!(form, SentAs::Binary(_)) || has_framing(text))
        };
        let mut fields = record.metadata.iter().zip(1..);
        sent_as.get(0).is_some()
            && (is_binary(0, record.line.as_bytes())
                || fields
                    .any(|((name, value), at)| is_binary(at, value.as_bytes()) && !self.is_exempt(name.as_bytes())))
    }

    /// Like [`Self::find_patterns`], in each reading.
    pub(super) fn find_patterns_in(
        &self,
        text: &[u8],
        content: &Content,
        spans: &mut Vec<Range<usize>>,
        pace: &Pace<'_>,
    ) {
        let find = |text: &[u8], spans: &mut _| self.find_patterns(text, spans, pace);
        find(text, spans);
        if let Some(stand_ins) = content.stand_ins.filter(|_| self.follows_secrets()) {
            find_in_translation(text, spans, |rest| as_utf8(stand_ins, rest), find);
            find_in_translation(text, spans, |rest| as_latin1(stand_ins, rest), find);
        }
        content.find_in_document(spans, |json, spans| {
            find(json, spans);
            let credentials = self.credentials_in(json).take(REDACTION_SEARCHED_SECRETS_MAX);
            spans.extend(credentials.flat_map(|secret| occurrences(json, secret)));
        });
    }

    /// Like [`Self::find_builtins`], in each reading.
    pub(super) fn find_builtins_in(&self, text: &[u8], content: &Content, spans: &mut Vec<Range<usize>>) {
        let find = |text: &[u8], spans: &mut _| self.find_builtins(text, spans);
        content.find_in_document(spans, find);
        let Some(stand_ins) = content.stand_ins else { return find(text, spans) };
        let mut found = Vec::new();
        find(text, &mut found);
        find_in_translation(text, &mut found, |rest| as_utf8(stand_ins, rest), find);
        spans.extend(found.into_iter().filter(|span| !content.is_noise(text, span)));
        if self.cards {
            // An address would take in the first byte of the UTF-8 that follows it.
            find_in_translation(text, spans, |rest| as_latin1(stand_ins, rest), card::find);
        }
        if self.emails && content.document.as_ref().is_none_or(|document| document.is_partial) {
            // Text in a legacy encoding may have a control character too.
            let is_word =
                |span: &Range<usize>| text[..span.start].ends_with(b" ") || text[span.end..].starts_with(b" ");
            spans.extend(legacy_addresses(stand_ins, text).into_iter().filter(|it| !content.is_binary || is_word(it)));
        }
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
