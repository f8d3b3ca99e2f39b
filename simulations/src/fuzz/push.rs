//! Fuzzes push bodies and their content encodings.
//!
//! Decompression must respect the size limit and round-trip. Decoding must be deterministic. Accepted records must respect `limits`, be
//! counted correctly, and round-trip through a batch.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use millpond_core::backup::replay;
use millpond_core::block::l0::{BatchEncoder, EncodedBatch};
use millpond_core::block::rows::ColumnProjection;
use millpond_core::limits::{
    BATCH_ROWS_MAX, LABELS_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX, REFUSALS_LISTED_MAX,
    REQUEST_DECOMPRESSED_BYTES_MAX, TIMESTAMP_AHEAD_MAX,
};
use millpond_core::protocol::{
    ContentEncoding, DecodeOptions, DecodedRequest, RequestBodyFormat, TimestampBounds, decode, decompress_body,
    parse_labels,
};

use super::mutator::{Mutator, varint};
use super::{CurrentFuzzInput, FuzzTargetResult};

/// The current time during fuzzing.
pub(super) const NOW: i64 = 1_700_000_000_000_000_000;

const TOKENS: &[&[u8]] = &[
    b"{",
    b"}",
    b"[",
    b"]",
    b"\"",
    b":",
    b",",
    b"\\",
    b"\\u0000",
    b"\\ud800",
    b"\\udc00\\ud800",
    b"null",
    b"true",
    b"1e999",
    b"-0",
    b"NaN",
    b"\"streams\":",
    b"\"stream\":",
    b"\"values\":",
    b"\"labels\":",
    b"\"entries\":",
    b"\"ts\":",
    b"\"line\":",
    b"\"msg\":",
    b"\"_time\":",
    b"{a=\"b\"}",
    b"=",
    b"`",
    b"\n",
    b"\r\n",
    b"\xff",
    b"\xc3\x28",
    b"\xed\xa0\x80",
    b"\xf4\x90\x80\x80",
    b"\x0a",
    b"\x12",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\x80",
    b"\0",
    b"\xef\xbb\xbf",
];

const NAMES: &[&str] = &[
    "app",
    "service_name",
    "level",
    "detected_level",
    "job",
    "a",
    "_x",
    "9a",
    "a-b",
    "caf\u{e9}",
    "",
    "severity",
    "a.b",
    "A",
];
const VALUES: &[&str] = &["web", "", "x y", "a\"b", "\\", "caf\u{e9}", "\u{0}", "ERROR", "\u{2028}", "7"];
const TIMES: &[&str] = &[
    "1700000000000000000",
    "1699999999999999999",
    "1700000600000000000",
    "1700000600000000001",
    "-9223372036854775808",
    "9223372036854775807",
    "9223372036854775808",
    "0",
    "-1",
    "1e18",
    "2023-11-14T22:13:20Z",
    "2023-11-14T22:13:20.123456789123+01:00",
    "2262-04-11T23:47:16.854775807Z",
    "1677-09-21T00:12:43.145224192Z",
    "2023-02-30T00:00:00Z",
    "",
];
const LINES: &[&str] = &[
    "GET / 200",
    "",
    "level=error msg=\"x\"",
    "{\"level\":\"warn\",\"a\":{\"b\":[1,2]}}",
    "[ERROR] no",
    "caf\u{e9} \u{202e}",
    "a\tb\u{0}c",
    "\"quoted\\\"",
    "WARN: x=y severity=fatal",
    "\u{feff}line",
];

/// Encodes a JSON string, sometimes with every character escaped.
fn quoted(mutator: &mut Mutator, text: &str) -> String {
    if mutator.one_in(8) {
        let escapes: String = text.chars().map(|c| format!("\\u{:04x}", (c as u32).min(0xffff))).collect();
        return format!("\"{escapes}\"");
    }
    serde_json::to_string(text).expect("a string serializes to JSON")
}

fn line(mutator: &mut Mutator) -> String {
    let line = mutator.pick(LINES).to_owned();
    match mutator.below(400) {
        0 => "x".repeat(LINE_BYTES_MAX + mutator.below(2)),
        1..=20 => line.repeat(1 + mutator.below(100)),
        _ => line,
    }
}

fn pairs(mutator: &mut Mutator, between: &str) -> String {
    let most = if mutator.one_in(60) { METADATA_FIELDS_MAX + 2 } else { 4 };
    let count = mutator.below(most);
    let pair = |mutator: &mut Mutator| {
        let (name, value) = (mutator.pick(NAMES), mutator.pick(VALUES));
        let name = if between == ":" { quoted(mutator, name) } else { name.to_owned() };
        let value = if mutator.one_in(10) {
            mutator.pick(&["7", "true", "null", "1.5", "[1]", "{}", "1e400"]).to_owned()
        } else {
            quoted(mutator, value)
        };
        format!("{name}{between}{value}")
    };
    let pairs: Vec<String> = (0..count).map(|_| pair(mutator)).collect();
    pairs.join(",")
}

fn loki_json(mutator: &mut Mutator) -> Vec<u8> {
    let stream = |mutator: &mut Mutator| {
        let legacy = mutator.one_in(4);
        let value = |mutator: &mut Mutator| {
            let (time, line) = (mutator.pick(TIMES), line(mutator));
            let (time, line) = (quoted(mutator, time), quoted(mutator, &line));
            match (legacy, mutator.below(4)) {
                (true, _) => format!("{{\"ts\":{time},\"line\":{line}}}"),
                (false, 0) => format!("[{time},{line},{{{}}}]", pairs(mutator, ":")),
                (false, _) => format!("[{time},{line}]"),
            }
        };
        let values: Vec<String> = (0..mutator.below(5)).map(|_| value(mutator)).collect();
        let values = values.join(",");
        if legacy {
            let labels = format!("{{{}}}", pairs(mutator, "="));
            format!("{{\"labels\":{},\"entries\":[{values}]}}", quoted(mutator, &labels))
        } else {
            format!("{{\"stream\":{{{}}},\"values\":[{values}]}}", pairs(mutator, ":"))
        }
    };
    let streams: Vec<String> = (0..mutator.below(4)).map(|_| stream(mutator)).collect();
    format!("{{\"streams\":[{}]}}", streams.join(",")).into_bytes()
}

fn ndjson(mutator: &mut Mutator) -> Vec<u8> {
    let mut body = String::new();
    for _ in 0..mutator.below(6) {
        let (name, time) =
            (mutator.pick(&["ts", "timestamp", "time", "_time", "@timestamp", "t"]), mutator.pick(TIMES));
        let time = if mutator.one_in(3) && !time.is_empty() { time.to_owned() } else { quoted(mutator, time) };
        let (of_line, line) = (mutator.pick(&["msg", "message", "line", "_msg", "text"]), line(mutator));
        let (line, labels, rest) = (quoted(mutator, &line), pairs(mutator, ":"), pairs(mutator, ":"));
        let comma = if rest.is_empty() { "" } else { "," };
        body.push_str(&format!("{{\"{name}\":{time},\"{of_line}\":{line},\"labels\":{{{labels}}}{comma}{rest}}}"));
        body.push_str(mutator.pick(&["\n", "\r\n", "\n\n", "\n"]));
    }
    body.into_bytes()
}

/// Encodes a length-delimited protobuf field.
fn field(number: u64, bytes: &[u8]) -> Vec<u8> {
    [varint(number << 3 | 2), varint(bytes.len() as u64), bytes.to_vec()].concat()
}

fn protobuf(mutator: &mut Mutator) -> Vec<u8> {
    let mut body = Vec::new();
    for _ in 0..mutator.below(4) {
        let labels = format!("{{{}}}", pairs(mutator, "="));
        let mut stream = field(1, labels.as_bytes());
        for _ in 0..mutator.below(5) {
            let seconds = if mutator.one_in(6) { mutator.number() } else { 1_700_000_000 };
            let nanos = if mutator.one_in(6) { mutator.number() } else { mutator.below(1_000_000_000) as u64 };
            let stamp = [varint(1 << 3), varint(seconds), varint(2 << 3), varint(nanos)].concat();
            let mut entry = [field(1, &stamp), field(2, line(mutator).as_bytes())].concat();
            for _ in 0..mutator.below(3) {
                let (name, value) = (mutator.pick(NAMES), mutator.pick(VALUES));
                entry.extend(field(3, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat()));
            }
            if mutator.one_in(10) {
                entry.extend([varint(mutator.number()), varint(mutator.number())].concat());
            }
            stream.extend(field(2, &entry));
        }
        stream.extend([varint(3 << 3), varint(mutator.number())].concat());
        body.extend(field(1, &stream));
    }
    body
}

/// Compresses a body with the given content encoding, using the same encoders as clients.
fn encoded(encoding: ContentEncoding, body: &[u8]) -> Vec<u8> {
    const MEMORY: &str = "writing to memory cannot fail";
    match encoding {
        ContentEncoding::Identity => body.to_vec(),
        ContentEncoding::Gzip => {
            let mut writer = flate2::write::GzEncoder::new(Vec::new(), Compression::fast());
            writer.write_all(body).expect(MEMORY);
            writer.finish().expect(MEMORY)
        }
        ContentEncoding::Deflate => {
            let mut writer = flate2::write::ZlibEncoder::new(Vec::new(), Compression::fast());
            writer.write_all(body).expect(MEMORY);
            writer.finish().expect(MEMORY)
        }
        ContentEncoding::Zstd => zstd::stream::encode_all(body, 1).expect(MEMORY),
        ContentEncoding::Snappy => snap::raw::Encoder::new().compress_vec(body).expect(MEMORY),
    }
}

/// Returns a decompression bomb.
fn bomb(mutator: &mut Mutator, encoding: ContentEncoding) -> Vec<u8> {
    let decompressed = vec![b' '; 1 << (10 + mutator.below(14))];
    encoded(encoding, &decompressed)
}

pub(super) fn run(mutator: &mut Mutator, corpus: &[Vec<u8>], current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    if mutator.one_in(12) {
        return label_text(mutator, current_input);
    }
    let (kind, name, mut body) = match mutator.below(if corpus.is_empty() { 3 } else { 4 }) {
        0 => (RequestBodyFormat::LokiJson, "json", loki_json(mutator)),
        1 => (RequestBodyFormat::Json, "ndjson", ndjson(mutator)),
        2 => (RequestBodyFormat::LokiProtobuf, "protobuf", protobuf(mutator)),
        _ => (RequestBodyFormat::LokiJson, "json", corpus[mutator.below(corpus.len())].clone()),
    };
    let others: &[&[u8]] =
        &[br#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]]}]}"#, b"\x0a\x09\x0a\x07{a=\"b\"}"];
    if !mutator.one_in(4) {
        mutator.mutate(&mut body, TOKENS, others);
    }
    let encoding = match mutator.below(8) {
        0 => ContentEncoding::Gzip,
        1 => ContentEncoding::Deflate,
        2 => ContentEncoding::Zstd,
        // Skip Snappy for protobuf: a mutated body that is compressed twice can be indistinguishable from one compressed once.
        3 if kind != RequestBodyFormat::LokiProtobuf => ContentEncoding::Snappy,
        _ => ContentEncoding::Identity,
    };
    let block =
        if kind == RequestBodyFormat::LokiProtobuf { snap::raw::Encoder::new().compress_vec(&body).ok() } else { None };
    let mut sent = encoded(encoding, block.as_deref().unwrap_or(&body));
    if mutator.one_in(200) {
        sent = bomb(mutator, encoding);
        current_input.input("bomb", &sent);
    } else if mutator.one_in(6) {
        mutator.mutate(&mut sent, &[], others);
        current_input.input("mutated encoding", &sent);
    } else {
        current_input.input(name, &sent);
        let read = decompress_body(kind, encoding, sent.clone().into(), &mut |_| true);
        if read.as_ref().is_ok_and(|read| *read != body) || (read.is_err() && !body.is_empty()) {
            return Err(format!("the body decompressed to {read:?}, expected {:?}", body.escape_ascii().to_string()));
        }
    }
    let Ok(decompressed) = decompress_body(kind, encoding, sent.clone().into(), &mut |_| true) else {
        return Ok(false);
    };
    if decompressed.len() > REQUEST_DECOMPRESSED_BYTES_MAX {
        return Err(format!("{} bytes decompressed to {}, which exceeds the limit", sent.len(), decompressed.len()));
    }
    let acceptance = TimestampBounds {
        now: NOW,
        latest: NOW,
        oldest: if mutator.one_in(2) { None } else { Some(NOW - 3_600_000_000_000) },
    };
    read(kind, &decompressed, &acceptance, &DecodeOptions::default())
}

pub(super) fn read(
    kind: RequestBodyFormat,
    body: &Bytes,
    acceptance: &TimestampBounds,
    preset: &DecodeOptions,
) -> FuzzTargetResult {
    let Ok(mut decoded) = decode(kind, body, acceptance, preset) else { return Ok(false) };
    if decode(kind, body, acceptance, preset).as_ref() != Ok(&decoded) {
        return Err("decoding the same body twice gave different results".to_owned());
    }
    decoded.streams.extend(decoded.keyed.drain(..).map(|keyed| keyed.stream));
    check_counts(&decoded)?;
    for stream in &decoded.streams {
        // Allow one label over the limit, because ingest may add `service_name`.
        if stream.labels.is_empty() || stream.labels.len() > LABELS_MAX + 1 {
            return Err(format!("a stream has {} labels", stream.labels.len()));
        }
        for record in &stream.records {
            let ahead = i64::try_from(TIMESTAMP_AHEAD_MAX.as_nanos()).expect("minutes");
            if record.timestamp > NOW + ahead || acceptance.oldest.is_some_and(|oldest| record.timestamp < oldest) {
                return Err(format!("a record with timestamp {} was accepted at {NOW}", record.timestamp));
            }
            let bytes: usize = record.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
            // Allow one field over the limit, because ingest may add `detected_level`.
            let sound = record.line.len() <= LINE_BYTES_MAX
                && record.metadata.len() <= METADATA_FIELDS_MAX + 1
                && bytes <= METADATA_BYTES_MAX + 64;
            if !sound {
                return Err(format!("a record that exceeds the limits was accepted: {record:?}"));
            }
        }
    }
    check_batch_round_trip(decoded)
}

fn check_counts(decoded: &DecodedRequest) -> Result<(), String> {
    let records: usize = decoded.streams.iter().map(|stream| stream.records.len()).sum();
    let refusals = &decoded.refusals;
    let named = refusals.total().min(REFUSALS_LISTED_MAX);
    if records != decoded.accepted
        || refusals.listed.len() > REFUSALS_LISTED_MAX
        || (refusals.listed.is_empty() && named > 0)
    {
        return Err(format!("the counts do not match the {records} decoded records: {decoded:?}"));
    }
    let _ = refusals.to_string();
    Ok(())
}

/// Checks that the records accepted from a push request are unchanged after being encoded as a batch and decoded again.
fn check_batch_round_trip(decoded: DecodedRequest) -> FuzzTargetResult {
    let streams: Vec<_> = decoded.streams.into_iter().filter(|stream| !stream.records.is_empty()).collect();
    if !(1..=BATCH_ROWS_MAX).contains(&decoded.accepted) {
        return Ok(decoded.accepted > 0);
    }
    let bytes = BatchEncoder::new().encode("t", &streams);
    let batch =
        EncodedBatch::open(bytes.clone()).map_err(|error| format!("the encoded batch does not open: {error}"))?;
    let rows = batch
        .rows(0, ColumnProjection::ALL)
        .map_err(|error| format!("the rows of the encoded batch do not decode: {error}"))?;
    let mut row = 0;
    for stream in &streams {
        for record in &stream.records {
            let metadata = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let same = *rows.stream(row) == stream.labels
                && rows.timestamp(row) == record.timestamp
                && rows.line(row) == record.line.as_str()
                && rows.metadata(row).eq(metadata);
            if !same {
                return Err(format!("row {row} of the batch differs from {record:?}"));
            }
            row += 1;
        }
    }
    if row != rows.len() {
        return Err(format!("{row} records became {} rows", rows.len()));
    }
    replay::decode(bytes).map_err(|error| format!("restore cannot decode the batch: {error}"))?;
    Ok(true)
}

/// Fuzzes the label set parser. Parsed labels must round-trip through printing.
fn label_text(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let mut text = format!("{{{}}}", pairs(mutator, "=")).into_bytes();
    if !mutator.one_in(4) {
        mutator.mutate(&mut text, TOKENS, &[b"{a=`b`, c=\"\\x41\\u00e9\\U0001f600\\101\"}"]);
    }
    let text = String::from_utf8_lossy(&text).into_owned();
    current_input.input("labels", text.as_bytes());
    let pairs = match parse_labels(&text) {
        Ok(pairs) => pairs,
        Err(error) if error.at <= text.len() && text.is_char_boundary(error.at) => return Ok(false),
        Err(error) => return Err(format!("the error position is outside the text: {error}")),
    };
    let labels = millpond_core::label::Labels::new(pairs.iter().map(|(name, value)| (*name, value.as_ref())));
    let printed = labels.to_string();
    match parse_labels(&printed) {
        Ok(again)
            if millpond_core::label::Labels::new(again.iter().map(|(name, value)| (*name, value.as_ref())))
                == labels =>
        {
            Ok(true)
        }
        other => Err(format!("the labels print as {printed:?}, which parses as {other:?}")),
    }
}
