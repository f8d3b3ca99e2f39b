//! Generates realistic records for the block fuzzers: many lines from a few templates, with values of every type that blocks encode
//! specially, and some unusual ones.

use bytes::Bytes;
use millpond_core::block::BlockFormat;
use millpond_core::block::l1;
use millpond_core::label::Labels;
use millpond_core::record::{Record, SharedText, Stream, StreamRecords};

use super::mutator::Mutator;

pub(super) const TENANT: &str = "t";
const ROWS_MAX: usize = 260;

/// Constant text between two values of a template.
const CONSTANTS: &[&str] = &[
    " ",
    " took ",
    "ms ",
    "=",
    " status=",
    "\"",
    "\" ",
    " \"",
    ": ",
    ".",
    "/",
    "-",
    "_",
    " error while reading ",
    " msg=\"",
    "{\"a\":",
    ",\"b\":\"",
    "\"}",
    "caf\u{e9} ",
    "\\",
    "\\\"",
    "(",
    ") ",
    "\n",
];
const WORDS: &[&str] = &["GET", "POST", "alice", "v1", "200", "404", "x", "", "a b", "/a/b", "10.0.0.1", "\u{e9}4"];
const ODD: &[&str] = &["\0", "\u{1}", "\"", "\\", "\u{10ffff}", "\u{663}", " \" ", "a\0b", "\u{1}7", "\t", "\\\" /"];

/// A type of value in a line.
#[derive(Clone, Copy, Debug)]
enum ValueKind {
    Small,
    Steps,
    Long,
    Padded,
    Decimal,
    Hex,
    Id,
    Word,
    /// Often one of a few repeated values, otherwise a random one.
    Common,
    /// A quoted string that contains a space or a slash.
    Quoted,
    Odd,
}

const VALUE_KINDS: [ValueKind; 11] = [
    ValueKind::Small,
    ValueKind::Steps,
    ValueKind::Long,
    ValueKind::Padded,
    ValueKind::Decimal,
    ValueKind::Hex,
    ValueKind::Id,
    ValueKind::Word,
    ValueKind::Common,
    ValueKind::Quoted,
    ValueKind::Odd,
];

fn random_chars(mutator: &mut Mutator, from: &[u8], count: usize) -> String {
    (0..count).map(|_| char::from(from[mutator.below(from.len())])).collect()
}

fn value(mutator: &mut Mutator, sort: ValueKind, row: usize) -> String {
    match sort {
        ValueKind::Small => mutator.below(300).to_string(),
        ValueKind::Steps => (1_700_000_000 + 7 * row + mutator.below(3)).to_string(),
        ValueKind::Long => {
            let digits = 17 + mutator.below(5);
            random_chars(mutator, b"123456789", digits)
        }
        ValueKind::Padded => format!("{:04}", mutator.below(600)),
        ValueKind::Decimal => ((mutator.below(90_000) as f64 - 900.0) / 1_000.0).to_string(),
        ValueKind::Hex => random_chars(mutator, b"0123456789abcdef", 15),
        ValueKind::Id => {
            let more = mutator.below(14);
            format!("{}7{}", random_chars(mutator, b"abcXYZ019", 4), random_chars(mutator, b"abc0123456789", 5 + more))
        }
        ValueKind::Word => mutator.pick(WORDS).to_owned(),
        ValueKind::Common if mutator.one_in(2) => mutator.pick(&["web1", "web2", "db7"]).to_owned(),
        ValueKind::Common => format!("host{}", random_chars(mutator, b"0123456789", 5)),
        ValueKind::Quoted => {
            let (word, number) = (mutator.pick(WORDS), mutator.below(40));
            let end = if mutator.one_in(8) { "\\\" x" } else { "" };
            format!("\"{word} /a/{number}{end}\"")
        }
        ValueKind::Odd => mutator.pick(ODD).to_owned(),
    }
}

/// Generates a line template: constants, each followed by a value type.
fn random_template(mutator: &mut Mutator) -> Vec<(&'static str, ValueKind)> {
    let parts = 1 + mutator.below(6);
    // Unusual values make the encoder split one line template into many, so only a quarter of the templates may have them.
    let sorts = if mutator.one_in(4) { VALUE_KINDS.len() } else { VALUE_KINDS.len() - 1 };
    let constants: Vec<&str> = match mutator.below(6) {
        // JSON ignores what follows the object.
        0 => vec!["{\"status\":", ",\"msg\":\"", "\"} "],
        1 => vec!["a=", " user=", " msg="],
        _ => (0..parts).map(|_| mutator.pick(CONSTANTS)).collect(),
    };
    constants.into_iter().map(|constant| (constant, VALUE_KINDS[mutator.below(sorts)])).collect()
}

/// Generates structured metadata with one of a few field schemas. The field `n` has values of type `sort`.
fn metadata(mutator: &mut Mutator, form: usize, (sort, row): (ValueKind, usize)) -> Vec<(SharedText, SharedText)> {
    let names: &[&str] = [&[][..], &["trace", "n"], &["trace", "level"], &["level", "trace", "trace"], &["n"]][form];
    let field = |mutator: &mut Mutator, name: &str| match name {
        "trace" => random_chars(mutator, b"0123456789abcdef", 4),
        "n" => value(mutator, sort, row),
        _ => mutator.pick(&["info", "error", "", "\u{e9}"]).to_owned(),
    };
    names.iter().map(|name| ((*name).into(), field(mutator, name).as_str().into())).collect()
}

/// Generates records for a few streams.
pub(super) fn sent(mutator: &mut Mutator) -> Vec<StreamRecords> {
    let (kinds, forms) = (1 + mutator.below(3), 1 + mutator.below(5));
    let kinds: Vec<_> = (0..kinds).map(|_| random_template(mutator)).collect();
    let most = if mutator.one_in(3) { 40 } else { ROWS_MAX };
    let rows = 1 + mutator.below(most);
    let (streams, field_sort) = (1 + mutator.below(3), VALUE_KINDS[mutator.below(VALUE_KINDS.len())]);
    let mut sent: Vec<StreamRecords> = (0..streams)
        .map(|stream| StreamRecords { labels: Labels::new([("app", ["a", "b", "c"][stream])]), records: Vec::new() })
        .collect();
    for row in 0..rows {
        let mut line = String::new();
        for (constant, sort) in &kinds[mutator.below(kinds.len())] {
            line.push_str(constant);
            line.push_str(&value(mutator, *sort, row));
        }
        let timestamp = 1_000 * (row as i64 + mutator.below(3) as i64);
        let form = mutator.below(forms);
        let record =
            Record { timestamp, line: line.as_str().into(), metadata: metadata(mutator, form, (field_sort, row)) };
        sent[mutator.below(streams)].records.push(record);
    }
    sent.retain(|stream| !stream.records.is_empty());
    sent
}

/// A record with its stream and offset.
pub(super) type PositionedRecord = (Stream, u64, Record);

/// Assigns offsets to the records, in send order.
pub(super) fn rows(sent: &[StreamRecords]) -> Vec<PositionedRecord> {
    let stream = |sent: &StreamRecords| Stream { tenant: TENANT.into(), labels: sent.labels.clone() };
    let records = sent.iter().flat_map(|sent| sent.records.iter().map(move |record| (stream(sent), record.clone())));
    records.zip(0..).map(|((stream, record), offset)| (stream, offset, record)).collect()
}

/// Sorts the rows by stream, timestamp and offset, as sealing does, and encodes them as a block.
pub(super) fn seal(rows: &mut [PositionedRecord]) -> Bytes {
    rows.sort_by(|a, b| (&a.0, a.2.timestamp, a.1).cmp(&(&b.0, b.2.timestamp, b.1)));
    // Stored blocks of the older format stay in use, so they get a share of the inputs.
    let format = if rows.len().is_multiple_of(4) { BlockFormat::V3 } else { BlockFormat::NEWEST };
    let mut encoder = l1::BlockEncoder::new(format);
    for (stream, offset, record) in rows {
        let metadata = record.metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        encoder.push(stream, *offset, record.timestamp, record.line.as_bytes(), metadata);
    }
    encoder.finish()
}

/// Returns a random, usually short substring of one of the lines.
pub(super) fn random_substring(mutator: &mut Mutator, rows: &[PositionedRecord]) -> String {
    let line: Vec<char> = rows[mutator.below(rows.len())].2.line.as_str().chars().collect();
    let from = mutator.below(line.len() + 1);
    let most = if mutator.one_in(3) { 40 } else { 12 };
    line[from..].iter().take(mutator.below(most)).collect()
}
