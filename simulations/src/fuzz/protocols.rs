//! Fuzzes the ingest protocols other than Loki's. An unmodified body must decode to the records that were encoded. Records accepted from a
//! mutated body must respect the limits and be stored unchanged. Stream framing must not depend on chunk boundaries.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use millpond_core::protocol::{
    ContentEncoding, DecodeOptions, FluentChunkReader, FluentMessageScanner, GelfReassembler, MessageFramer,
    MessageFraming, RequestBodyFormat, TimestampBounds, decode, decompress_body, forward, syslog,
};
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};

use super::mutator::Mutator;
use super::push::{self, NOW};
use super::{CurrentFuzzInput, FuzzTargetResult};

const ACCEPTANCE: TimestampBounds = TimestampBounds { now: NOW, latest: NOW, oldest: None };
const TEXTS: &[&str] = &[
    "GET / 200",
    "",
    "a\n\tat b",
    "{\"level\":\"warn\"}",
    "caf\u{e9} \u{1f600}",
    "\"q\\\" ] [x]",
    "a\0b",
    " 12 <3>",
    "-",
];
const TOKENS: &[&[u8]] = &[
    b"{",
    b"}",
    b"[",
    b"]",
    b"\"",
    b":",
    b",",
    b"\\",
    b"\\ud800",
    b"null",
    b"1e999",
    b"\n",
    b"\0",
    b" ",
    b"=",
    b"<",
    b">",
    b"-",
    b"\xff",
    b"\xc3\xa9",
    b"{\"a\":",
    b"\x91",
    b"\x81\xa1a",
    b"\x81",
    b"\xdd\xff\xff\xff\xff",
    b"\xc0",
    b"\x2a\x02\x0a\x00",
    b"\xef\xbb\xbf",
    b"12 <",
    b"\"\":1,",
    b"{\"arrayValue\":{\"values\":[",
];

/// Valid bodies with protocol features that the test encoder (`IngestWireFormat`) does not produce.
const RICH: &[(RequestBodyFormat, &[u8])] = &[
    (RequestBodyFormat::OtlpProtobuf, b"\x0a\x3b\x12\x39\x0a\x03\x0a\x01s\x12\x32\x10\x0d\x4a\x02\xab\xcd\x45\x01\0\0\0\x2a\x11\x2a\x0f\x0a\x02\x10\x01\x0a\x09\x21\0\0\0\0\0\0\xf8\x3f\x32\x12\x0a\x01k\x12\x0d\x32\x0b\x0a\x09\x0a\x01a\x12\x04\x3a\x02\xff\x00"),
    (RequestBodyFormat::OtlpJson, br#"{"resourceLogs":[{"scopeLogs":[{"scope":{"name":"s"},"logRecords":[{"severityNumber":9,"traceId":"AB","body":{"arrayValue":{"values":[{"intValue":"1"},{}]}},"attributes":[{"key":"k","value":{"kvlistValue":{"values":[{"key":"a","value":{"doubleValue":"NaN"}}]}}}]}]}]}]}"#),
    (RequestBodyFormat::Bulk, b"{\"create\":{\"_index\":\"a-2023.11.14\",\"_id\":1}}\n{\"msg\":\"x\",\"host\":{\"name\":\"h\"}}\n{\"delete\":{}}\n{\"update\":{\"_id\":\"2\"}}\n{\"doc\":{\"a\":{\"b\":[1]}},\"doc_as_upsert\":true}\n"),
    (RequestBodyFormat::Splunk, br#"{"event":{"line":"x","a":{"b":1}},"time":"1.7E9","host":"h","fields":[1]} {"event":7,"index":"i"}"#),
    (RequestBodyFormat::Datadog, br#"{"message":"x","status":"notice","ddtags":"a:b,a:c,d,:e","hostname":"h","u":{"v":null}}"#),
    (RequestBodyFormat::Gelf, br#"{"short_message":"x","full_message":"y","level":3,"_level":1,"_":2,"facility":"f","host":"h"}"#),
    (RequestBodyFormat::Journal, b"__CURSOR=s\n_HOSTNAME=h\n_COMM=c\nPRIORITY=3\nMESSAGE\n\x03\0\0\0\0\0\0\0a\n\xff\n\nA=1\n"),
    (RequestBodyFormat::Syslog, b"<38>Nov  4 20:00:00 h sshd[9]: x\n<189>52: r1: *Nov 14 2023 20:00:00.1 UTC: %A-5-B: y\0<1>2023-11-14T20:00:00+01:00 am a: z\r\n<1>1 - h a 1 2 [a b=\"c\\]\"][d b=\"\"] x\n"),
    (RequestBodyFormat::Syslog, b"<189>7: pe1 RP/0/RP0/CPU0:Nov 14 19:59:58 : cfg[6]: %A-B-6-C : x\n<187>: 2023 Nov 14 19:59:58 CST: %A-3-B: y\n<1>1 - h a - - [a@1][b] z\n"),
    (RequestBodyFormat::Journal, b"CONTAINER_PARTIAL_ID=a\nCONTAINER_PARTIAL_LAST=false\nMESSAGE=x\n\nCONTAINER_PARTIAL_ID=a\nCONTAINER_PARTIAL_LAST=true\nMESSAGE=y\n\n"),
    (RequestBodyFormat::Gelf, b"{\"short_message\":\"x\",\"_file\":\"/var/log/pods/n_p_u/c/0.log\",\"_a.b\":1,\"_a_b\":NaN}\n{\n\"short_message\":\"[ERR] y\"\n}\n"),
    (RequestBodyFormat::Forward, b"\x94\xa1t\xce\x65\0\0\0\x82\xa3log\xa1x\xa1k\x81\x01\x93\xca\x3f\xc0\0\0\xd0\xff\xd4\x01\x02\x81\xa5chunk\xa1c\xc0\x92\xa1t\x91\x92\x92\xd7\0\x65\0\0\0\0\0\0\x01\x80\x80\x96\xa4PING\xa1h\xa1s\xa1d\xa0\xa0"),
];

fn samples(mutator: &mut Mutator) -> Vec<SampleRecord<'static>> {
    let count = 1 + mutator.below(5);
    let sample = |at: i64| {
        let fields =
            ["a", "b", "c"].into_iter().take(mutator.below(4)).map(|name| (name, mutator.pick(TEXTS))).collect();
        SampleRecord {
            time: NOW + at * 1_001_000,
            service: mutator.pick(&["api", "db-1"]),
            text: mutator.pick(TEXTS),
            fields,
        }
    };
    (0..).take(count).map(sample).collect()
}

fn check_round_trip(kind: RequestBodyFormat, body: &Bytes, samples: &[SampleRecord<'_>]) -> Result<(), String> {
    let decoded = decode(kind, body, &ACCEPTANCE, &DecodeOptions::default()).map_err(|error| error.to_string())?;
    let is_there = |sample: &SampleRecord<'_>| {
        let streams = decoded.streams.iter().filter(|stream| stream.labels.get("service_name") == Some(sample.service));
        streams.flat_map(|stream| &stream.records).any(|record| {
            let has = |(name, value): &(&str, &str)| record.metadata.contains(&((*name).into(), (*value).into()));
            record.timestamp == sample.time && record.line.as_str() == sample.text && sample.fields.iter().all(has)
        })
    };
    if decoded.accepted == samples.len() && samples.iter().all(is_there) {
        Ok(())
    } else {
        Err(format!("{samples:?} decoded as {decoded:?}"))
    }
}

/// Feeds a stream in chunks of `piece` bytes. Returns the message end offsets, and whether framing failed after them.
fn ends(framing: MessageFraming, stream: &[u8], piece: usize) -> (Vec<usize>, bool) {
    let (mut framer, mut ends, mut at, mut come) = (MessageFramer::new(framing), Vec::new(), 0, 0);
    loop {
        match framer.next(&stream[at..come]) {
            Ok(Some(length)) => {
                at += length;
                ends.push(at);
            }
            Ok(None) if come < stream.len() => come = stream.len().min(come + piece),
            other => return (ends, other.is_err()),
        }
    }
}

fn check_framing(mutator: &mut Mutator, framing: MessageFraming, body: &Bytes) -> Result<(), String> {
    let (cut, whole) = (ends(framing, body, 1 + mutator.below(40)), ends(framing, body, body.len()));
    if cut != whole {
        return Err(format!("the messages end at {whole:?}, but at {cut:?} when fed in chunks"));
    }
    match framing {
        MessageFraming::Syslog => {
            let framed = syslog::framed(body);
            (ends(framing, &framed, framed.len()).0 == [framed.len()])
                .then_some(())
                .ok_or("the datagram was not framed as exactly one message")?;
        }
        MessageFraming::Gelf => check_gelf_chunks(mutator, body)?,
        MessageFraming::Forward => {
            for start in [0].into_iter().chain(whole.0).take(8) {
                drop((forward::handling(&body[start..]), forward::FluentHandshakePing::read(&body.slice(start..))));
                check_fluent_chunk(mutator, &body.slice(start..))?;
            }
        }
        MessageFraming::Journal | MessageFraming::JsonLines => {}
    }
    Ok(())
}

/// Checks that scanning a Fluent message a few bytes at a time finds the same end as `MessageFramer`, and that its pieces can be decoded.
fn check_fluent_chunk(mutator: &mut Mutator, stream: &Bytes) -> Result<(), String> {
    let (mut outline, mut at, mut come, step) = (FluentMessageScanner::default(), 0, 0, 1 + mutator.below(40));
    while !outline.is_complete() && come < stream.len() {
        come = stream.len().min(come + step);
        let Ok(consumed) = outline.feed(&stream[at..come]) else { return Ok(()) };
        at += consumed;
    }
    let framed = MessageFramer::new(MessageFraming::Forward).next(stream).ok().flatten();
    if outline.is_complete().then_some(at) != framed {
        return Err(format!("the outline ends at {at}, but the frame ends at {framed:?}"));
    }
    let source = |range: std::ops::Range<u64>| -> Box<dyn std::io::Read + Send> {
        Box::new(std::io::Cursor::new(stream.slice(range.start as usize..range.end as usize)))
    };
    let Ok(mut chunk) = FluentChunkReader::open(&outline, &source) else { return Ok(()) };
    while let Ok(Some((piece, _))) = chunk.next_piece() {
        push::read(RequestBodyFormat::Forward, &piece, &ACCEPTANCE, &DecodeOptions::default())?;
    }
    Ok(())
}

/// Checks that GELF chunks reassemble to the original datagram in any order, even when interleaved with another sender's chunks.
fn check_gelf_chunks(mutator: &mut Mutator, body: &[u8]) -> Result<(), String> {
    let (mut datagrams, from, other) =
        (GelfReassembler::default(), IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2]));
    let mut chunks: Vec<(u8, &[u8])> = (0..).zip(body.chunks(body.len() / (1 + mutator.below(5)) + 1)).collect();
    let (count, mut joined) = (u8::try_from(chunks.len()).expect("a few"), Ok(None));
    while !chunks.is_empty() {
        let (number, data) = chunks.swap_remove(mutator.below(chunks.len()));
        let mut chunk = [&b"\x1e\x0f12345678"[..], &[number, count], data].concat();
        joined = datagrams.take(Duration::ZERO, from, &chunk);
        chunk.truncate(16);
        mutator.mutate(&mut chunk, TOKENS, &[b"\x1f\x8b"]);
        drop(datagrams.take(Duration::ZERO, other, &chunk));
    }
    let is_same =
        count == 0 || body.starts_with(b"\x1e\x0f") || joined == datagrams.take(Duration::from_secs(9), from, body);
    if is_same { Ok(()) } else { Err(format!("the chunks reassembled to {joined:?}")) }
}

pub(super) fn run(
    mutator: &mut Mutator,
    dialect: IngestWireFormat,
    corpus: &[Vec<u8>],
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let dialect = if dialect == IngestWireFormat::Otlp {
        [dialect, IngestWireFormat::OtlpJson, IngestWireFormat::OtlpJson, dialect, IngestWireFormat::OtlpGrpc]
            [mutator.below(5)]
    } else {
        dialect
    };
    let (mut kind, samples) = (dialect.kind(), samples(mutator));
    let written = dialect.encode(&samples);
    let rich = RICH.iter().filter(|(of, _)| *of == kind).map(|(_, body)| *body);
    let good: Vec<&[u8]> = rich.chain([&written[..]]).chain(corpus.iter().map(Vec::as_slice)).collect();
    let (is_whole, mut body) = (mutator.one_in(10), written.to_vec());
    if !is_whole {
        body = mutator.pick(&good).to_vec();
        mutator.mutate(&mut body, TOKENS, &good);
        let siblings = [
            (RequestBodyFormat::Bulk, RequestBodyFormat::Document),
            (RequestBodyFormat::Splunk, RequestBodyFormat::SplunkRaw),
            (RequestBodyFormat::Gelf, RequestBodyFormat::JsonLines),
        ];
        kind = siblings.iter().find(|(of, _)| *of == kind && mutator.one_in(10)).map_or(kind, |(_, sibling)| *sibling);
    }
    current_input.input(if is_whole { "unmodified" } else { "mutated" }, &body);
    let Ok(body) = decompress_body(kind, ContentEncoding::Identity, body.into(), &mut |_| true) else {
        return Ok(false);
    };
    if is_whole {
        check_round_trip(kind, &body, &samples)?;
    }
    if let Some(framing) = [
        MessageFraming::Syslog,
        MessageFraming::Gelf,
        MessageFraming::Forward,
        MessageFraming::Journal,
        MessageFraming::JsonLines,
    ]
    .into_iter()
    .find(|framing| framing.kind() == kind)
    {
        check_framing(mutator, framing, &body)?;
    }
    let labels = if mutator.one_in(3) { vec!["a".to_owned(), "k.a".to_owned()] } else { Vec::new() };
    push::read(
        kind,
        &body,
        &ACCEPTANCE,
        &DecodeOptions { labels, lenient: mutator.one_in(2), ..DecodeOptions::default() },
    )
}
