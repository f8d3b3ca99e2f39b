//! Fuzzes pipeline files, and runs the accepted ones on mutated lines. An error must name a line of the text. A record's result must not
//! depend on its neighbours, must be storable, and must lack the secret that the last stage redacts.

use millpond_core::backup::replay;
use millpond_core::block::l0::BatchEncoder;
use millpond_core::label::{Labels, is_label_name};
use millpond_core::limits;
use millpond_core::pipelines::Pipeline;
use millpond_core::protocol::TimestampBounds;
use millpond_core::record::{Record, StreamRecords};
use serde_json::json;

use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, queries};
use crate::environment::EPOCH;

const BOUNDS: TimestampBounds = TimestampBounds { now: EPOCH, latest: EPOCH, oldest: None };
const SECRET: &str = "zebrasecret";
/// Ends every generated file.
const REDACTION: &str = "[[stages]]\nkind = 'redact'\npatterns = ['zebrasecret']\n";
const STAGES: [&str; 16] = [
    "kind = 'logql'\nquery = '| json'",
    "kind = 'logql'\nquery = '| json app, user=\"user.name\" | __error__ = \"\"'",
    "kind = 'logql'\nquery = '| logfmt | status != 404 | drop note'",
    "kind = 'logql'\nquery = '| unpack | decolorize | keep app, user'",
    "kind = 'logql'\nquery = '| pattern \"<first> <_> <rest>\" | label_format app=rest'",
    "kind = 'logql'\nquery = '| regexp \"(?P<word>\\\\w+)$\" | line_format \"{{.word}} {{__line__}}\"'",
    "kind = 'logql'\nquery = '| label_format copy=\"{{ repeat 900 __line__ }}\" | line_format \"{{.copy}}{{.copy}}\"'",
    "kind = 'labels'\nnames = ['user', 'app', 'copy', 'level']",
    "kind = 'labels'\nmatch = '{app=\"a\"}'\nset = { team = 'x', app = '' }\nremove = ['owner']",
    "kind = 'time'\nfield = 'ts'",
    "kind = 'time'\nfield = 'ts'\nzone = 'Europe/Berlin'",
    "kind = 'redact'\nbuiltin = ['card', 'email', 'token']",
    "kind = 'redact'\nfields = ['password', 'user.name']\nwith = ''",
    "kind = 'redact'\npatterns = ['pw=(?P<secret>\\S+)', '(?i)\u{e9}+', '\\d{4}']\nwith = '***'",
    "kind = 'drop'\nmatch = '{app=~\"a|b\"} |= \"health\"'",
    "kind = 'sample'\nkeep = 0.7\nby = 'user'",
];
const FILE_TOKENS: [&str; 14] =
    ["\n", "\r\n", "[[stages]]\n", "[", "]", "{", "}", "'", "\"", "'''", "\\", " | ", "match = ", "nan"];
const LINES: [&str; 7] = [
    r#"{"message":"{\"app\":\"\ud83d\ude00\"} status=404 zebrasecret","user":{"name":"é\u00e9"},"password":"é\/x1","note":1}"#,
    r#"{"ts":"2026-01-15T10:30:00Z","level":"warn","app":"x","user":{"name":"zebrasecret"},"password":"a\"b","n":[1,{}]}"#,
    r#"{"_entry":"to \u003cann\u0040example.com\u003e","user":"\u007aebrasecret","zebrasecret":1}"#,
    "ts=1700000000.5 user=zebrasecret status=200 password=\"two words\" pw=\u{e9}\u{e9} note=",
    "paid with 4111 1111 1111 1111 by ren\u{e9}@example.co.uk?card=%204111111111111111",
    "\x1b[31mGET\x1b[0m /health Authorization: Bearer abcdefghijklmnopqrstuvwxyz012345",
    "",
];
const LINE_TOKENS: [&str; 14] =
    ["@", "%40", "\\", "\\u", "\"", "=", ":", " ", ".", "-", "\u{e9}", "\u{1f600}", "4111111111111111", SECRET];

/// Returns a generated stage, whose query is a random log query without its selector.
fn random_query_stage(mutator: &mut Mutator) -> String {
    let query = queries::generate(mutator);
    format!("kind = 'logql'\nquery = {}", json!(query.split_once('}').map_or("", |(_, stages)| stages)))
}

fn file(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> (&'static str, String) {
    let (count, has_query) = (1 + mutator.below(5), mutator.one_in(4));
    let mut stages: Vec<String> = (0..count).map(|_| mutator.pick(&STAGES).to_owned()).collect();
    if has_query {
        stages[mutator.below(count)] = random_query_stage(mutator);
    }
    let text: String = stages.iter().map(|stage| format!("[[stages]]\n{stage}\n")).collect();
    if mutator.one_in(2) {
        return (if has_query { "random query" } else { "generated" }, text + REDACTION);
    }
    let others: Vec<&[u8]> =
        STAGES.iter().map(|stage| stage.as_bytes()).chain(corpus.iter().map(Vec::as_slice)).collect();
    let mut bytes = text.into_bytes();
    mutator.mutate(&mut bytes, &FILE_TOKENS.map(str::as_bytes), &others);
    ("mutated", String::from_utf8_lossy(&bytes).into_owned())
}

fn streams(mutator: &mut Mutator) -> Vec<StreamRecords> {
    let mut record = |number: i64| {
        let mut line = mutator.pick(&LINES).as_bytes().to_vec();
        if !mutator.one_in(3) {
            mutator.mutate(&mut line, &LINE_TOKENS.map(str::as_bytes), &LINES.map(str::as_bytes));
        }
        let metadata = [("note", mutator.pick(&LINES)), ("user.name", SECRET), ("detected_level", "unknown")];
        // The empty name with an empty value marks a document that its sender has not split.
        let mark = mutator.one_in(3).then_some(&("", ""));
        let metadata =
            metadata[mutator.below(3)..].iter().chain(mark).map(|(name, value)| ((*name).into(), (*value).into()));
        Record {
            timestamp: EPOCH - number,
            line: (*String::from_utf8_lossy(&line)).into(),
            metadata: metadata.collect(),
        }
    };
    let stream = |(app, owner)| StreamRecords {
        labels: Labels::new([("service_name", "fuzz"), ("app", app), ("owner", owner)]),
        records: (0..3).map(&mut record).collect(),
    };
    [("a", "ann@example.com"), ("c", SECRET)].map(stream).into()
}

pub(super) fn run(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let (kind, text) = file(mutator, corpus);
    current_input.input(kind, text.as_bytes());
    match Pipeline::parse(&text) {
        Ok(pipeline) => check(&pipeline, &streams(mutator), text.ends_with(REDACTION)).map(|()| true),
        Err(error) if (1..=text.split('\n').count()).contains(&error.line) => Ok(false),
        Err(error) => Err(format!("the error position is outside the text: {error}")),
    }
}

fn flattened(streams: &[StreamRecords]) -> impl Iterator<Item = (&Labels, &Record)> {
    streams.iter().flat_map(|stream| stream.records.iter().map(|record| (&stream.labels, record)))
}

fn check(pipeline: &Pipeline, sent: &[StreamRecords], redacts: bool) -> Result<(), String> {
    let Ok((together, counts)) = pipeline.apply(sent, &BOUNDS) else { return Ok(()) };
    let mut left: Vec<_> = flattened(&together).collect();
    if (counts.processed, counts.processed - counts.dropped) != (flattened(sent).count() as u64, left.len() as u64) {
        return Err(format!("{counts:?} for {} kept records", left.len()));
    }
    for (labels, record) in flattened(sent) {
        let input = [StreamRecords { labels: labels.clone(), records: vec![record.clone()] }];
        let (alone, _) = pipeline.apply(&input, &BOUNDS).map_err(|error| format!("{input:?}: {error}"))?;
        let Some(output) = flattened(&alone).next() else { continue };
        let Some(at) = left.iter().position(|other| *other == output) else {
            return Err(format!("{input:?} becomes {alone:?} alone, but not among other records"));
        };
        left.swap_remove(at);
        check_output(&alone, redacts).map_err(|why| format!("{input:?} becomes {alone:?}: {why}"))?;
    }
    left.first().map_or(Ok(()), |extra| Err(format!("{extra:?} is kept only among other records")))
}

/// Checks a stream with one record.
fn check_output(output: &[StreamRecords], redacts: bool) -> Result<(), String> {
    let (labels, record) = (&output[0].labels, &output[0].records[0]);
    let is_valid =
        |(name, value): (&str, &str)| is_label_name(name) && (1..=limits::LABEL_VALUE_BYTES_MAX).contains(&value.len());
    if !labels.iter().all(is_valid) || record.line.len() > limits::LINE_BYTES_MAX {
        return Err("a label or the line is outside the limits".to_owned());
    }
    let values = record.metadata.iter().map(|(_, value)| value.as_str()).chain(labels.iter().map(|(_, value)| value));
    if redacts && values.chain([record.line.as_str()]).any(|text| text.contains(SECRET)) {
        return Err("the secret is not redacted".to_owned());
    }
    let (_, decoded) = replay::decode(BatchEncoder::new().encode("fuzz", output)).map_err(|error| error.to_string())?;
    if decoded == output { Ok(()) } else { Err(format!("it is read back as {decoded:?}")) }
}
