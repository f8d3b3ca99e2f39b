//! Generates realistic records for the block fuzzers: many lines from a few templates, with values of every type that blocks encode
//! specially, and some unusual ones.

use bytes::Bytes;
use millpond::block::l1;
use millpond::label::Labels;
use millpond::record::{Record, Stream, StreamRecords, Text};

use super::pen::Pen;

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
enum Sort {
    Small,
    Steps,
    Long,
    Padded,
    Hex,
    Id,
    Word,
    /// Often one of a few repeated values, otherwise a random one.
    Common,
    /// A quoted string that contains a space or a slash.
    Quoted,
    Odd,
}

const SORTS: [Sort; 10] = [
    Sort::Small,
    Sort::Steps,
    Sort::Long,
    Sort::Padded,
    Sort::Hex,
    Sort::Id,
    Sort::Word,
    Sort::Common,
    Sort::Quoted,
    Sort::Odd,
];

fn letters(pen: &mut Pen, from: &[u8], count: usize) -> String {
    (0..count).map(|_| char::from(from[pen.below(from.len())])).collect()
}

fn value(pen: &mut Pen, sort: Sort, row: usize) -> String {
    match sort {
        Sort::Small => pen.below(300).to_string(),
        Sort::Steps => (1_700_000_000 + 7 * row + pen.below(3)).to_string(),
        Sort::Long => {
            let digits = 17 + pen.below(5);
            letters(pen, b"123456789", digits)
        }
        Sort::Padded => format!("{:04}", pen.below(600)),
        Sort::Hex => letters(pen, b"0123456789abcdef", 15),
        Sort::Id => {
            let more = pen.below(14);
            format!("{}7{}", letters(pen, b"abcXYZ019", 4), letters(pen, b"abc0123456789", 5 + more))
        }
        Sort::Word => pen.pick(WORDS).to_owned(),
        Sort::Common if pen.one_in(2) => pen.pick(&["web1", "web2", "db7"]).to_owned(),
        Sort::Common => format!("host{}", letters(pen, b"0123456789", 5)),
        Sort::Quoted => {
            let (word, number) = (pen.pick(WORDS), pen.below(40));
            let end = if pen.one_in(8) { "\\\" x" } else { "" };
            format!("\"{word} /a/{number}{end}\"")
        }
        Sort::Odd => pen.pick(ODD).to_owned(),
    }
}

/// Generates a line template: constants, each followed by a value type.
fn kind(pen: &mut Pen) -> Vec<(&'static str, Sort)> {
    let parts = 1 + pen.below(6);
    // Unusual values split a template into many, so use them in few templates.
    let sorts = if pen.one_in(4) { SORTS.len() } else { SORTS.len() - 1 };
    (0..parts).map(|_| (pen.pick(CONSTANTS), SORTS[pen.below(sorts)])).collect()
}

/// Generates structured metadata with one of a few field schemas.
fn metadata(pen: &mut Pen, form: usize) -> Vec<(Text, Text)> {
    let names: &[&str] = [&[][..], &["trace"], &["trace", "level"], &["level", "trace", "trace"], &["n"]][form];
    let value = |pen: &mut Pen, name: &str| match name {
        "trace" => letters(pen, b"0123456789abcdef", 4),
        "n" => pen.below(400).to_string(),
        _ => pen.pick(&["info", "error", "", "\u{e9}"]).to_owned(),
    };
    names.iter().map(|name| ((*name).into(), value(pen, name).as_str().into())).collect()
}

/// Generates records for a few streams.
pub(super) fn sent(pen: &mut Pen) -> Vec<StreamRecords> {
    let (kinds, forms) = (1 + pen.below(3), 1 + pen.below(5));
    let kinds: Vec<_> = (0..kinds).map(|_| kind(pen)).collect();
    let most = if pen.one_in(3) { 40 } else { ROWS_MAX };
    let rows = 1 + pen.below(most);
    let streams = 1 + pen.below(3);
    let mut sent: Vec<StreamRecords> = (0..streams)
        .map(|stream| StreamRecords { labels: Labels::new([("app", ["a", "b", "c"][stream])]), records: Vec::new() })
        .collect();
    for row in 0..rows {
        let mut line = String::new();
        for (constant, sort) in &kinds[pen.below(kinds.len())] {
            line.push_str(constant);
            line.push_str(&value(pen, *sort, row));
        }
        let timestamp = 1_000 * (row as i64 + pen.below(3) as i64);
        let form = pen.below(forms);
        let record = Record { timestamp, line: line.as_str().into(), metadata: metadata(pen, form) };
        sent[pen.below(streams)].records.push(record);
    }
    sent.retain(|stream| !stream.records.is_empty());
    sent
}

/// A record with its stream and offset.
pub(super) type Row = (Stream, u64, Record);

/// Assigns offsets to the records, in send order.
pub(super) fn rows(sent: &[StreamRecords]) -> Vec<Row> {
    let stream = |sent: &StreamRecords| Stream { tenant: TENANT.into(), labels: sent.labels.clone() };
    let records = sent.iter().flat_map(|sent| sent.records.iter().map(move |record| (stream(sent), record.clone())));
    records.zip(0..).map(|((stream, record), offset)| (stream, offset, record)).collect()
}

/// Sorts the rows into sealed order and encodes them as a block.
pub(super) fn seal(rows: &mut [Row]) -> Bytes {
    rows.sort_by(|a, b| (&a.0, a.2.timestamp, a.1).cmp(&(&b.0, b.2.timestamp, b.1)));
    let mut encoder = l1::Encoder::new();
    for (stream, offset, record) in rows {
        let metadata = record.metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        encoder.push(stream, *offset, record.timestamp, record.line.as_bytes(), metadata);
    }
    encoder.finish()
}

/// Returns a random, usually short substring of one of the lines.
pub(super) fn cut(pen: &mut Pen, rows: &[Row]) -> String {
    let line: Vec<char> = rows[pen.below(rows.len())].2.line.as_str().chars().collect();
    let from = pen.below(line.len() + 1);
    let most = if pen.one_in(3) { 40 } else { 12 };
    line[from..].iter().take(pen.below(most)).collect()
}
