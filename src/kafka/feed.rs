//! Gives the binary and null values of a Kafka message back to the consumer of a feed, wherever its stages have put them.
//!
//! Stages see only text, and their output does not say where a character came from. So they run again on a copy of the record in which the
//! stored bytes differ. The characters that then differ in the output stand for bytes.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::BTreeMap;

use millpond_base::label::{Labels, sent_name};
use millpond_decode::protocol::kafka::{Message, SentAs, StandIns, encode_with_bytes, sent_as};
use millpond_query::partial::{NameValuePairs, PartialRecord, lists_kafka_exceptions};
use millpond_query::pipeline::{LabelOrigin, LogPipeline, PipelineInput};

/// Takes the place of a null in the copy that finds those.
const NULL: &str = "\0";

/// A record after a feed's stages.
struct Output {
    labels: Labels,
    line: String,
    fields: NameValuePairs,
}

/// Returns true if the record may need [`with_message`].
pub(crate) fn has_exceptions(record: &PartialRecord) -> bool {
    record.metadata.iter().any(|(name, value)| lists_kafka_exceptions(name, value))
}

/// Runs the stages on a stored record, and passes the resulting message to `read`.
pub(crate) fn with_message<T>(
    stages: &LogPipeline,
    labels: &Labels,
    PartialRecord { timestamp, line, metadata, .. }: &PartialRecord,
    read: impl FnOnce(&Message<'_>) -> T,
) -> T {
    let run = |(line, fields): (String, NameValuePairs)| {
        if stages.has_only_leading_filters() {
            return Output { labels: labels.clone(), line, fields };
        }
        let metadata = Vec::from_iter(fields.iter().map(|(name, value)| (&**name, &**value)));
        let record = stages.rewrite(&PipelineInput { timestamp: *timestamp, line: &line, labels, metadata: &metadata });
        let parsed = record.fields.with_origin(LabelOrigin::Parsed).map(|(name, value)| (name.into(), value.into()));
        Output {
            labels: record.fields.stream().unwrap_or_else(|| labels.clone()),
            line: record.line.to_string(),
            fields: record.fields.metadata().into_iter().chain(parsed).collect(),
        }
    };
    let output = run((line.clone(), metadata.clone()));
    let forms = LazyCell::new(|| sent_as(line, metadata));
    let run_copy = |replace: fn(&str, SentAs) -> String| {
        let fields = metadata.iter().zip(&forms.1).map(|((name, text), form)| (name.clone(), replace(text, *form)));
        run((replace(line, forms.0), fields.collect()))
    };
    let with_other_bytes = LazyCell::new(|| run_copy(other_bytes));
    let without_nulls =
        LazyCell::new(|| run_copy(|text, form| if form == SentAs::Null { NULL } else { text }.to_owned()));
    let stored_bytes = LazyCell::new(|| {
        let values = metadata.iter().map(|(_, text)| text).zip(&forms.1).chain([(line, &forms.0)]);
        let characters = values.flat_map(|(text, form)| text.chars().filter_map(|it| Some((it, byte_of(it, *form)?))));
        let mut bytes = BTreeMap::new();
        bytes.extend(characters);
        bytes
    });
    let sent = |name: Option<&str>, text| {
        if str::is_empty(text) && without_nulls.values(name).any(|copy| copy == NULL) {
            return None;
        }
        if text.is_ascii() {
            return Some(Cow::from(text.as_bytes()));
        }
        let bytes = with_other_bytes.values(name).find_map(|copy| bytes_of(text, copy));
        // A pattern or function may treat the copy differently, and then only the stored values tell.
        Some(bytes.unwrap_or_else(|| encode_with_bytes(text, |it| stored_bytes.get(&it).copied())).into())
    };
    let values = Vec::from_iter(output.fields.iter().map(|(name, value)| sent(Some(name), value)));
    let names = output.fields.iter().map(|(name, _)| sent_name(name).as_bytes());
    let headers = Vec::from_iter(names.zip(values.iter().map(Option::as_deref)));
    let (key, value) = (output.labels.to_string(), sent(None, &output.line));
    let timestamp = timestamp.div_euclid(1_000_000);
    read(&Message { timestamp, key: Some(key.as_bytes()), value: value.as_deref(), headers: &headers })
}

impl Output {
    /// Returns the values of a field, or without a name the line.
    fn values<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = &'a str> {
        let is_named = move |own: &str| name.is_some_and(|name| is_spelling_of(name, own));
        let fields = self.fields.iter().filter(move |(own, _)| is_named(own)).map(|(_, value)| &**value);
        fields.chain(name.is_none().then_some(&*self.line))
    }
}

fn byte_of(character: char, form: SentAs) -> Option<u8> {
    if let SentAs::Binary(stand_ins) = form { stand_ins.byte(character) } else { None }
}

/// Returns the byte that a character stands for if it is from a binary value.
fn possible_byte(character: char) -> Option<u8> {
    StandIns::Latin1.byte(character).or(StandIns::Phonetic.byte(character))
}

/// Returns a character of the same length and kind as a stand-in: another control character, or a Cyrillic letter, which no stage removes.
fn other_byte(character: char) -> char {
    let Some(byte) = possible_byte(character) else { return character };
    let letter = || char::from_u32(0x380 + u32::from(byte)).expect("it is below the surrogates");
    if character.is_control() { char::from(byte ^ 1) } else { letter() }
}

fn other_bytes(text: &str, form: SentAs) -> String {
    text.chars().map(|it| if byte_of(it, form).is_some() { other_byte(it) } else { it }).collect()
}

/// Returns true if a copy has a field under the name `other`. A parser may have taken it from bytes, of which some become underscores.
fn is_spelling_of(name: &str, other: &str) -> bool {
    let is_same =
        |(own, other): (char, char)| own == other || other_byte(own) == other || own == '_' && !other.is_ascii();
    name.chars().zip(other.chars()).all(is_same) && name.chars().count() == other.chars().count()
}

fn beyond_ascii(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|character| !character.is_ascii())
}

/// Returns `text` with a byte for each character beyond ASCII that differs in `copy`. The others may differ anyway, as after `b64enc`.
fn bytes_of(text: &str, copy: &str) -> Option<Vec<u8>> {
    let mut others = beyond_ascii(copy);
    let is_aligned = beyond_ascii(text).count() == beyond_ascii(copy).count();
    is_aligned.then(|| encode_with_bytes(text, |own| (others.next() != Some(own)).then(|| possible_byte(own))?))
}

#[cfg(test)]
mod tests {
    use millpond_query::ast::PipelineStage;

    use super::*;

    fn record(line: &str, encoding: &str) -> PartialRecord {
        let metadata = vec![("kafka_encoding".into(), encoding.into())];
        PartialRecord { stream: 0, offset: 0, timestamp: 0, line: line.into(), metadata, parsed: Vec::new() }
    }

    #[test]
    fn a_binary_value_with_an_escape_keeps_its_bytes_under_a_binary_key() {
        let record = record("{\"größe\u{9f}\":\"Müller\\n\"}", "value=binary");
        let stages = LogPipeline::new(&[PipelineStage::Unicode, PipelineStage::Json(Vec::new())]).unwrap();
        with_message(&stages, &Labels::new([("app", "a")]), &record, |message| {
            assert_eq!(message.headers.last().unwrap().1, Some(&b"M\xfcller\n"[..]));
        });
    }

    fn value(stages: &[PipelineStage], record: &PartialRecord) -> Vec<u8> {
        let value = |message: &Message<'_>| message.value.unwrap().to_vec();
        with_message(&LogPipeline::new(stages).unwrap(), &Labels::new([("app", "a")]), record, value)
    }

    #[test]
    fn no_byte_of_a_binary_value_is_removed_as_white_space_or_a_control_character() {
        let stages = [PipelineStage::Decolorize, PipelineStage::LineFormat("{{ __line__ | trim }}".into())];
        let latin1 = (0x80..=0xff).map(|byte| (byte, "value=binary"));
        for (byte, encoding) in latin1.chain([0x85, 0x9b].map(|byte| (byte, "value=hybrid"))) {
            let line = format!(" {0}m\x1b[31m{0}\n", char::from(byte));
            assert_eq!(value(&stages, &record(&line, encoding)), [byte, b'm', byte]);
        }
        assert_eq!(value(&stages, &record("\u{a0}\u{9b}31mé\u{85}", "key=null")), "é".as_bytes());
    }

    #[test]
    fn a_value_keeps_its_bytes_and_its_text_beside_a_converted_key() {
        let stages = [PipelineStage::LineFormat("{{ printf `%q` .kafka_key }} {{ __line__ }}".into())];
        for (line, encoding, sent) in [
            ("Müller 中", "key=binary,value=binary", &b"M\xfcller \xe4\xb8\xad"[..]),
            ("Müller\u{2b7}", "key=binary,value=hybrid", b"M\xc3\xbcller\xfc"),
            ("Müller", "key=binary", b"M\xc3\xbcller"),
        ] {
            let mut record = record(line, encoding);
            record.metadata.push(("kafka_key".into(), "\u{90}ü".into()));
            assert_eq!(value(&stages, &record), [b"\"\\u0090\xfc\" ", sent].concat());
        }
    }
}
