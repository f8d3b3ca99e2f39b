//! Files and bodies as people have them: text, JSON, what container runtimes write, in several encodings, and damaged. They are read
//! alike however they are cut into pieces. Every line of text is a record or refused, and a good object loses no field.

use bytes::Bytes;
use millpond::limits::{LINE_BYTES_MAX, READ_BYTES_MAX};
use millpond::reader::{Entry, Manner, Reader, Refused, SNIFFED_BYTES};
use millpond::time::Moment;

use super::pen::Pen;
use super::{Note, Outcome};

const NOW: i64 = 1_797_886_800_000_000_000;
const MANNERS: [Manner; 4] = [Manner::Any, Manner::First, Manner::Text, Manner::Json];

const WORDS: &[&[u8]] = &[
    b"{",
    b"}",
    b"[",
    b"]",
    b"\"",
    b"\\",
    b":",
    b",",
    b"\n",
    b"\r\n",
    b"\r",
    b"\0",
    b"\x1b[31m",
    b"\xff\xfe",
    b"\xef\xbb\xbf",
    b"\\ud83d",
    b"\xc3",
    b"\xe9",
    b" stdout P ",
    b" stderr F ",
    b"<165>1 ",
    b"2026-12-21T20:00:00Z",
    b"{\"log\":\"",
    b"\"msg\":",
    b"{\"$date\":\"",
    b"1797883200",
];
const TIMES: &[&str] = &[
    "2026-12-21T20:00:00.123456789Z",
    "2026-12-21T20:00:00+01:00",
    "2026-12-21 20:00:00,123",
    "2026/12/21 20:00:00",
    "21/Dec/2026:20:00:00 +0100",
    "Mon, 21 Dec 2026 20:00:00 GMT",
    "Dec 21 20:00:00",
    "1797883200",
    "1797883200.5",
    "1797883200123",
    "12/21/2026 8:00:00 PM",
    "01/02/2026 10:00:00",
    "yesterday",
    "I1221 20:00:00.123456       7 main.go:12]",
    "[21-Dec-2026 20:00:00 UTC]",
    "time=\"2026-12-21T20:00:00Z\" level=info",
    "",
];
const TEXTS: &[&str] = &[
    "GET / 200",
    "an error: no disk",
    "\tat app.Main(Main.java:7)",
    "caf\u{e9} \u{1f600}",
    "a=b c=\"d e\"",
    "{not json",
    "[info] x",
    "\u{1b}[31merror\u{1b}[0m",
    "",
];
const NAMES: &[&str] =
    &["msg", "message", "time", "ts", "level", "log", "stream", "labels", "a", "a b", "@timestamp", "body", "user.id"];
const VALUES: &[&str] =
    &["7", "-1.5e3", "true", "\"x\"", "\"\"", "{\"a\":[1,{}]}", "[]", "\"a\\nb\"", "\"\\ud83d\\ude00\""];

/// A text of lines, each with its time.
fn lines(pen: &mut Pen) -> String {
    let format = pen.pick(TIMES);
    let line = |pen: &mut Pen| {
        let time = if pen.one_in(4) { pen.pick(TIMES) } else { format };
        format!("{time} {}{}", pen.pick(TEXTS), pen.pick(&["\n", "\n", "\r\n", "\n\n"]))
    };
    (0..pen.below(8)).map(|_| line(pen)).collect()
}

/// An object and the number of its members.
fn object(pen: &mut Pen) -> (String, usize) {
    let count = 1 + pen.below(6);
    let member = |pen: &mut Pen| {
        let name = pen.pick(NAMES);
        let value = if name.contains("time") || name == "ts" {
            format!("{:?}", pen.pick(TIMES))
        } else {
            pen.pick(VALUES).to_owned()
        };
        format!("{name:?}:{value}")
    };
    let members: Vec<String> = (0..count).map(|_| member(pen)).collect();
    (format!("{{{}}}", members.join(",")), count)
}

fn objects(pen: &mut Pen, between: &str) -> String {
    (0..pen.below(6)).map(|_| object(pen).0).collect::<Vec<_>>().join(between)
}

fn containers(pen: &mut Pen) -> String {
    let line = |pen: &mut Pen| {
        let (output, text) = (pen.pick(&["stdout", "stderr"]), pen.pick(TEXTS));
        if pen.one_in(3) {
            let end = pen.pick(&["\\n", "\\n", ""]);
            let text = text.escape_default();
            return format!(
                "{{\"log\":\"{text}{end}\",\"stream\":\"{output}\",\"time\":\"2026-12-21T20:00:00.1Z\"}}\n"
            );
        }
        format!("2026-12-21T20:00:00.123456789Z {output} {} {text}\n", pen.pick(&["F", "F", "P"]))
    };
    (0..pen.below(8)).map(|_| line(pen)).collect()
}

fn encoded(pen: &mut Pen, text: &str) -> (&'static str, Vec<u8>) {
    match pen.below(8) {
        0 => ("utf-16", text.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        1 => ("utf-16", [0xfe, 0xff].into_iter().chain(text.encode_utf16().flat_map(u16::to_be_bytes)).collect()),
        2 => ("single bytes", text.chars().map(|letter| u8::try_from(letter).unwrap_or(b'?')).collect()),
        _ => ("", text.as_bytes().to_vec()),
    }
}

type Found = Vec<Result<Entry, Refused>>;

fn read(manner: Manner, bytes: &Bytes, mut cut: impl FnMut(usize) -> usize) -> Found {
    let mut reader = Reader::new(manner, Moment::utc(NOW));
    let (mut found, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        let end = at + cut(bytes.len() - at);
        reader.feed(bytes.slice(at..end));
        found.extend(std::iter::from_fn(|| reader.next_entry()));
        at = end;
    }
    reader.end();
    found.extend(std::iter::from_fn(|| reader.next_entry()));
    found
}

/// What holds of every answer.
fn judge(manner: Manner, bytes: &[u8], found: &Found) -> Result<(), String> {
    let entries = || found.iter().flatten();
    if let Some(long) = entries().find(|entry| entry.text.len() > 3 * READ_BYTES_MAX + LINE_BYTES_MAX) {
        return Err(format!("a text of {} bytes in line {}", long.text.len(), long.line));
    }
    let is_text = manner == Manner::Text && std::str::from_utf8(bytes).is_ok() && !bytes.contains(&0);
    let joins = entries().any(|entry| entry.fields.iter().any(|(name, _)| name.as_str() == "stream"));
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty()).count();
    if is_text && !joins && lines != found.len() && !bytes.starts_with(b"\xef\xbb\xbf") {
        return Err(format!("{lines} lines are {} records", found.len()));
    }
    Ok(())
}

/// A good object: each of its members is the time, the text, a label or a field, unless all of it is the text.
fn keeps_members(pen: &mut Pen, note: &mut Note) -> Result<(), String> {
    let (text, count) = object(pen);
    note.input("a good object", text.as_bytes());
    let found = read(Manner::Json, &Bytes::from(text.clone()), |left| left);
    let [Ok(entry)] = &found[..] else { return Err(format!("{text} is {found:?}")) };
    let kept = entry.fields.len() + entry.labels.len() + usize::from(entry.time.is_some()) + 1;
    if entry.text.as_str() == text || kept == count { Ok(()) } else { Err(format!("{text} is {entry:?}")) }
}

pub(super) fn run(pen: &mut Pen, corpus: &[Vec<u8>], note: &mut Note) -> Outcome {
    keeps_members(pen, note)?;
    let (kind, text) = match pen.below(5) {
        0 | 1 => ("lines", lines(pen)),
        2 => ("objects", objects(pen, "\n")),
        3 => ("a list", format!("[{}]", objects(pen, ",\n "))),
        _ => ("containers", containers(pen)),
    };
    let (encoding, mut bytes) = encoded(pen, &text);
    if !corpus.is_empty() && pen.one_in(3) {
        bytes.clone_from(&corpus[pen.below(corpus.len())]);
    }
    if !pen.one_in(4) {
        let others: Vec<&[u8]> = corpus.iter().map(Vec::as_slice).collect();
        pen.damage(&mut bytes, WORDS, &others);
    }
    note.input(if encoding.is_empty() { kind } else { encoding }, &bytes);
    let bytes = Bytes::from(bytes);
    let mut taken = false;
    for manner in MANNERS {
        let whole = read(manner, &bytes, |left| left);
        let most = if pen.one_in(2) { 8 } else { 4_096 };
        let in_pieces = read(manner, &bytes, |left| {
            let is_first = left == bytes.len();
            if is_first { left.min(SNIFFED_BYTES) } else { 1 + pen.below(most.min(left)) }
        });
        if whole != in_pieces {
            return Err(format!("{manner:?}: whole {whole:?}, in pieces {in_pieces:?}"));
        }
        judge(manner, &bytes, &whole)?;
        taken |= whole.iter().any(Result::is_ok);
    }
    Ok(taken)
}
