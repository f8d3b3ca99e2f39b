mod others;

use bytes::Bytes;
use millpond_base::label::Labels;
use millpond_base::limits::{JSON_DEPTH_MAX, REQUEST_RECORDS_MAX, REQUEST_STREAMS_MAX};
use millpond_base::record::Record;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::normalize::SERVICE_NAME;

/// Loki's push messages, encoded by an independent protobuf implementation.
mod push {
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct ProtoPushRequest {
        #[prost(message, repeated, tag = "1")]
        pub(super) streams: Vec<Stream>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Stream {
        #[prost(string, tag = "1")]
        pub(super) labels: String,
        #[prost(message, repeated, tag = "2")]
        pub(super) entries: Vec<ProtoPushEntry>,
        #[prost(uint64, tag = "3")]
        pub(super) hash: u64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct ProtoPushEntry {
        #[prost(message, optional, tag = "1")]
        pub(super) timestamp: Option<Timestamp>,
        #[prost(string, tag = "2")]
        pub(super) line: String,
        #[prost(message, repeated, tag = "3")]
        pub(super) metadata: Vec<ProtoLabelPair>,
    }

    #[derive(Clone, Copy, PartialEq, prost::Message)]
    pub(super) struct Timestamp {
        #[prost(int64, tag = "1")]
        pub(super) seconds: i64,
        #[prost(int32, tag = "2")]
        pub(super) nanos: i32,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct ProtoLabelPair {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(string, tag = "2")]
        pub(super) value: String,
    }
}

const NOW: i64 = 1_795_046_400_000_000_000;
const ACCEPTANCE: TimestampBounds = TimestampBounds { now: NOW, latest: NOW, oldest: None };
const KINDS: [RequestBodyFormat; 3] =
    [RequestBodyFormat::LokiProtobuf, RequestBodyFormat::LokiJson, RequestBodyFormat::Json];

fn decode(kind: RequestBodyFormat, body: impl Into<Vec<u8>>) -> Result<DecodedRequest, ProtocolError> {
    super::decode(kind, &Bytes::from(body.into()), &ACCEPTANCE, &Default::default())
}

/// Returns an entry with the current time.
fn entry(line: &str) -> push::ProtoPushEntry {
    push::ProtoPushEntry { timestamp: Some(stamp(NOW)), line: line.to_string(), metadata: Vec::new() }
}

/// The year 2000. Much smaller timestamps would be mistaken for another unit.
const MILLENNIUM: i64 = 946_684_800_000_000_000;

fn stamp(timestamp: i64) -> push::Timestamp {
    let nanos = i32::try_from(timestamp.rem_euclid(1_000_000_000)).unwrap();
    push::Timestamp { seconds: timestamp.div_euclid(1_000_000_000), nanos }
}

fn stream(labels: &str, entries: Vec<push::ProtoPushEntry>) -> push::Stream {
    push::Stream { labels: labels.to_string(), entries, hash: 7 }
}

fn protobuf(streams: Vec<push::Stream>) -> Result<DecodedRequest, ProtocolError> {
    decode(RequestBodyFormat::LokiProtobuf, push::ProtoPushRequest { streams }.encode_to_vec())
}

/// Decodes a push with one entry and valid labels.
fn decode_entry(entry: push::ProtoPushEntry) -> DecodedRequest {
    protobuf(vec![stream("{app=\"x\"}", vec![entry])]).unwrap()
}

fn reasons(request: &DecodedRequest) -> Vec<RejectionReason> {
    request.refusals.counts.keys().copied().collect()
}

fn records(request: &DecodedRequest) -> Vec<&Record> {
    request.streams.iter().flat_map(|stream| &stream.records).collect()
}

fn field<'a>(record: &'a Record, name: &str) -> Option<&'a str> {
    record.metadata.iter().find(|(known, _)| known.as_str() == name).map(|(_, value)| value.as_str())
}

type GeneratedPush = Vec<(Labels, Vec<(i64, String, Vec<(String, String)>)>)>;

fn push_strategy() -> impl Strategy<Value = GeneratedPush> {
    let name = "[a-z_][a-z0-9_]{0,6}";
    let labels = proptest::collection::btree_map(name, "(?s).{1,8}", 1..4).prop_map(Labels::new);
    let metadata = proptest::collection::btree_map(name, "(?s).{0,8}", 0..3).prop_map(|m| m.into_iter().collect());
    let entry = (MILLENNIUM..NOW, "(?s).{0,40}", metadata);
    proptest::collection::vec((labels, proptest::collection::vec(entry, 1..6)), 0..5)
}

fn sent_as_protobuf(sent: &GeneratedPush) -> Vec<u8> {
    let entry = |(timestamp, line, metadata): &(i64, String, Vec<(String, String)>)| push::ProtoPushEntry {
        timestamp: Some(stamp(*timestamp)),
        line: line.clone(),
        metadata: metadata.iter().map(|(n, v)| push::ProtoLabelPair { name: n.clone(), value: v.clone() }).collect(),
    };
    let streams = sent.iter().map(|(l, entries)| stream(&l.to_string(), entries.iter().map(entry).collect()));
    push::ProtoPushRequest { streams: streams.collect() }.encode_to_vec()
}

fn object<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> serde_json::Value {
    serde_json::Value::Object(pairs.map(|(name, value)| (name.to_string(), value.into())).collect())
}

fn sent_as_json(sent: &GeneratedPush) -> Vec<u8> {
    let entry = |(timestamp, line, metadata): &(i64, String, Vec<(String, String)>)| {
        let fields = object(metadata.iter().map(|(n, v)| (n.as_str(), v.as_str())));
        serde_json::json!([timestamp.to_string(), line, fields])
    };
    let stream = |(labels, entries): &(Labels, Vec<_>)| {
        let values: Vec<_> = entries.iter().map(entry).collect();
        serde_json::json!({"stream": object(labels.iter()), "values": values})
    };
    serde_json::json!({"streams": sent.iter().map(stream).collect::<Vec<_>>()}).to_string().into_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn arbitrary_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..256)) {
        for kind in KINDS {
            let _ = decode(kind, body.clone());
        }
    }

    #[test]
    fn corrupted_push_never_panics(sent in push_strategy(), at: prop::sample::Index, byte: u8, json: bool) {
        let (kind, mut body) = if json {
            (RequestBodyFormat::LokiJson, sent_as_json(&sent))
        } else {
            (RequestBodyFormat::LokiProtobuf, sent_as_protobuf(&sent))
        };
        if !body.is_empty() {
            let at = at.index(body.len());
            body[at] = byte;
        }
        let _ = decode(kind, body.clone());
        let _ = decode(RequestBodyFormat::Json, body);
    }

    #[test]
    fn protobuf_and_json_pushes_decode_identically(sent in push_strategy()) {
        let request = decode(RequestBodyFormat::LokiProtobuf, sent_as_protobuf(&sent)).unwrap();
        prop_assert_eq!(&decode(RequestBodyFormat::LokiJson, sent_as_json(&sent)).unwrap(), &request);
        prop_assert!(request.refusals.is_empty() && request.every_record_timed);
        let want: Vec<_> = sent.iter().flat_map(|(_, entries)| entries).collect();
        let found = records(&request);
        prop_assert_eq!((found.len(), request.accepted), (want.len(), want.len()));
        for (record, (timestamp, line, metadata)) in found.into_iter().zip(want) {
            prop_assert_eq!((record.timestamp, record.line.as_str()), (*timestamp, line.as_str()));
            let kept = record.metadata.iter().map(|(n, v)| (n.as_str().to_string(), v.as_str().to_string()));
            prop_assert!(kept.take(metadata.len()).eq(metadata.iter().cloned()));
            prop_assert!(field(record, "detected_level").is_some());
        }
        for stream in &request.streams {
            prop_assert!(stream.labels.get(SERVICE_NAME).is_some());
        }
    }

    #[test]
    fn ndjson_line_keeps_its_timestamp_message_labels_and_fields(
        timestamp in 0..NOW - MILLENNIUM, message in "(?s).{0,40}", extra in "(?s).{0,20}", number: i32, app in "[a-z]{1,8}",
    ) {
        let line = serde_json::json!({
            "ts": timestamp + MILLENNIUM, "msg": message, "extra": extra, "number": number, "labels": {"app": app},
        });
        let (request, number) = (decode(RequestBodyFormat::Json, format!("\n{line}\r\n{line}")).unwrap(), number.to_string());
        prop_assert_eq!((request.accepted, request.streams.len()), (2, 1));
        prop_assert_eq!(request.streams[0].labels.get("app"), Some(app.as_str()));
        for record in records(&request) {
            prop_assert_eq!((record.timestamp, record.line.as_str()), (timestamp + MILLENNIUM, message.as_str()));
            prop_assert_eq!(field(record, "extra"), Some(extra.as_str()));
            prop_assert_eq!(field(record, "number"), Some(number.as_str()));
        }
    }
}

#[test]
fn lines_are_slices_of_the_body() {
    let inside = |kind, body: Vec<u8>| {
        let body = Bytes::from(body);
        let request = super::decode(kind, &body, &ACCEPTANCE, &Default::default()).unwrap();
        let line = records(&request)[0].line.clone();
        assert_eq!(line.as_str(), "no escapes here");
        assert!(body.as_ptr_range().contains(&line.as_bytes().as_ptr()), "{kind:?}");
    };
    let sent = push::ProtoPushRequest { streams: vec![stream("{a=\"b\"}", vec![entry("no escapes here")])] };
    inside(RequestBodyFormat::LokiProtobuf, sent.encode_to_vec());
    let json = br#"{"streams":[{"stream":{"a":"b"},"values":[["1","no escapes here"]]}]}"#;
    inside(RequestBodyFormat::LokiJson, json.to_vec());
    inside(RequestBodyFormat::Json, br#"{"ts":1,"msg":"no escapes here"}"#.to_vec());
}

#[test]
fn records_are_validated_individually() {
    let mut late = entry("late");
    late.timestamp = Some(stamp(NOW + 601_000_000_000));
    let long = entry(&"x".repeat(LINE_BYTES_MAX + 1));
    let request = protobuf(vec![stream("{app=\"x\"}", vec![entry("one"), late, long, entry("two")])]).unwrap();
    let lines: Vec<_> = records(&request).iter().map(|record| record.line.as_str()).collect();
    assert_eq!(lines, ["one", "two"]);
    assert_eq!(request.bytes_accepted, 6);
    assert_eq!(request.refusals.total(), 2);
    assert_eq!(request.refusals.listed[0].at, BodyPosition::Entry { stream: 1, entry: 2 });
    assert_eq!(reasons(&request), [RejectionReason::TimestampTooNew, RejectionReason::LineTooLong]);
    assert_ne!(request.decisions_hash, 0);
}

#[test]
fn timestamps_are_bounded_on_both_sides() {
    let mut at = entry("x");
    let mut reasons_at = |timestamp, oldest| {
        at.timestamp = Some(stamp(timestamp));
        let body = push::ProtoPushRequest { streams: vec![stream("{app=\"x\"}", vec![at.clone()])] }.encode_to_vec();
        let acceptance = TimestampBounds { now: NOW, latest: NOW, oldest };
        reasons(
            &super::decode(RequestBodyFormat::LokiProtobuf, &body.into(), &acceptance, &Default::default()).unwrap(),
        )
    };
    assert_eq!(reasons_at(NOW + 600_000_000_000, None), []);
    assert_eq!(reasons_at(NOW + 600_000_000_001, None), [RejectionReason::TimestampTooNew]);
    assert_eq!(reasons_at(-5, None), []);
    assert_eq!(reasons_at(NOW - 2, Some(NOW - 1)), [RejectionReason::TimestampTooOld]);
    assert_eq!(reasons_at(NOW - 1, Some(NOW - 1)), []);
}

#[test]
fn missing_or_invalid_timestamp_is_rejected() {
    let mut bad = entry("x");
    bad.timestamp = None;
    assert_eq!(reasons(&decode_entry(bad.clone())), [RejectionReason::MissingTimestamp]);
    for (seconds, nanos) in [(0, -1), (0, 1_000_000_000), (i64::MAX, 0), (i64::MIN, 0), (9_223_372_037, 0)] {
        bad.timestamp = Some(push::Timestamp { seconds, nanos });
        assert_eq!(reasons(&decode_entry(bad.clone())), [RejectionReason::InvalidTimestamp], "{seconds} {nanos}");
    }
}

#[test]
fn oversized_line_is_rejected() {
    assert_eq!(reasons(&decode_entry(entry(&"x".repeat(LINE_BYTES_MAX)))), []);
    assert_eq!(reasons(&decode_entry(entry(&"x".repeat(LINE_BYTES_MAX + 1)))), [RejectionReason::LineTooLong]);
}

#[test]
fn all_metadata_limits_are_enforced() {
    let with = |pairs: Vec<(String, String)>| {
        let metadata = pairs.into_iter().map(|(name, value)| push::ProtoLabelPair { name, value }).collect();
        reasons(&decode_entry(push::ProtoPushEntry { metadata, ..entry("x") }))
    };
    let many = |count: usize, bytes: usize| (0..count).map(|n| (format!("n{n}"), "v".repeat(bytes))).collect();
    assert_eq!(with(many(METADATA_FIELDS_MAX, 1)), []);
    assert_eq!(with(many(METADATA_FIELDS_MAX + 1, 1)), [RejectionReason::TooManyFields]);
    assert_eq!(with(many(40, 2_000)), [RejectionReason::MetadataTooLarge]);
    assert_eq!(with(many(1, LABEL_VALUE_BYTES_MAX + 1)), [], "only the total size is limited");
    assert_eq!(with(vec![("n".repeat(LABEL_NAME_BYTES_MAX + 1), String::new())]), [RejectionReason::NameTooLong]);
    assert_eq!(with(vec![(String::new(), "v".to_string())]), [RejectionReason::EmptyName]);
}

#[test]
fn all_label_limits_are_enforced() {
    let of = |labels: &str| {
        let request =
            protobuf(vec![stream(labels, vec![entry("x"), entry("y")]), stream("{a=\"b\"}", vec![entry("z")])]);
        let request = request.unwrap();
        let refused = request.refusals.total();
        assert_eq!((request.accepted, refused), if refused == 0 { (3, 0) } else { (1, 2) });
        reasons(&request)
    };
    let many = |count: usize| format!("{{{}}}", (0..count).map(|n| format!("l{n}=\"v\",")).collect::<String>());
    assert_eq!(of(&many(LABELS_MAX)), []);
    assert_eq!(of(&many(LABELS_MAX + 1)), [RejectionReason::TooManyLabels]);
    assert_eq!((of("{}"), of("{a=\"\"}"), of("")), (vec![], vec![], vec![]));
    assert_eq!(of("a=b"), [RejectionReason::InvalidLabels]);
    assert_eq!(of("{a=\"1\",a=\"2\"}"), [RejectionReason::DuplicateLabel]);
    assert_eq!(of(&format!("{{{}=\"v\"}}", "n".repeat(LABEL_NAME_BYTES_MAX + 1))), [RejectionReason::NameTooLong]);
    assert_eq!(of(&format!("{{n=\"{}\"}}", "v".repeat(LABEL_VALUE_BYTES_MAX + 1))), [RejectionReason::ValueTooLong]);
}

#[test]
fn invalid_unicode_does_not_reject_a_record() {
    let mut body = push::ProtoPushRequest { streams: vec![stream("{a=\"b\"}", vec![entry("good"), entry("b@d")])] }
        .encode_to_vec();
    let at = body.iter().position(|byte| *byte == b'@').unwrap();
    body[at] = 0xff;
    let lines = |kind, body: Vec<u8>| -> Vec<String> {
        let request = decode(kind, body).unwrap();
        assert!(request.refusals.is_empty(), "{}", request.refusals);
        records(&request).iter().map(|record| record.line.as_str().to_owned()).collect()
    };
    assert_eq!(lines(RequestBodyFormat::LokiProtobuf, body), ["good", "b\u{fffd}d"]);
    let json = |line: &[u8]| {
        let values =
            [&b"{\"streams\":[{\"stream\":{\"a\":\"b\"},\"values\":[[\"1\",\"good\"],[\"1\",\""[..], line, b"\"]]}]}"];
        lines(RequestBodyFormat::LokiJson, values.concat())
    };
    assert_eq!(json(b"cut \\ud83d"), ["good", "cut \u{fffd}"]);
    assert_eq!(json("ö\\ud83d\\ude00 \\\\ud83d".as_bytes()), ["good", "ö\u{1f600} \\ud83d"]);
    assert_eq!(json("ö\u{fffd}".as_bytes()), json(&["ö".as_bytes(), b"\xff"].concat()));
    assert_eq!(lines(RequestBodyFormat::Json, b"{\"msg\":\"\xe9\"}\n{\"msg\":\"good\"}".to_vec()), ["é", "good"]);
}

#[test]
fn non_string_values_become_text_and_nulls_are_omitted() {
    let body = r#"{"streams":[{"stream":{"e":5,"no":null},"values":[["1","x",{"a":1,"b":null}],["2",7],["3",null],["4",{"c":2}]]}]}"#;
    let request = decode(RequestBodyFormat::LokiJson, body).unwrap();
    assert_eq!(request.streams[0].labels.to_string(), "{e=\"5\", service_name=\"unknown_service\"}");
    let lines: Vec<_> = records(&request).iter().map(|record| record.line.as_str().to_owned()).collect();
    assert_eq!(lines, ["x", "7", "", "{\"c\":2}"]);
    assert_eq!((field(records(&request)[0], "a"), field(records(&request)[0], "b")), (Some("1"), None));
}

#[test]
fn timestamp_in_the_wrong_unit_is_rejected_and_the_unit_is_named() {
    for (divisor, unit) in [(1_000_000_000, "seconds"), (1_000_000, "milliseconds"), (1_000, "microseconds")] {
        let body = format!("{{\"streams\":[{{\"stream\":{{}},\"values\":[[\"{}\",\"x\"]]}}]}}", NOW / divisor);
        let request = decode(RequestBodyFormat::LokiJson, body).unwrap();
        assert_eq!(reasons(&request), [RejectionReason::TimestampUnit(unit)]);
        assert!(request.refusals.to_string().contains(unit), "{}", request.refusals);
    }
}

#[test]
fn a_request_has_a_bounded_number_of_records_and_streams() {
    let empty_entries = |count: usize| {
        let mut body = vec![0x0a];
        prost::encoding::encode_varint(count as u64 * 2, &mut body);
        body.extend([0x12, 0x00].repeat(count));
        decode(RequestBodyFormat::LokiProtobuf, body)
    };
    assert_eq!(empty_entries(1_000).unwrap().refusals.total(), 1_000);
    let refused = empty_entries(REQUEST_RECORDS_MAX + 1).unwrap_err();
    assert_eq!(refused.status(), ProtocolErrorStatus::TooLarge);
    let refused = decode(RequestBodyFormat::LokiProtobuf, [0x0a, 0x00].repeat(REQUEST_STREAMS_MAX + 1)).unwrap_err();
    assert_eq!(refused.status(), ProtocolErrorStatus::TooLarge);
    let streams = vec!["{\"values\":[]}"; REQUEST_STREAMS_MAX + 1].join(",");
    let streams = format!("{{\"streams\":[{streams}]}}");
    assert_eq!(decode(RequestBodyFormat::LokiJson, streams).unwrap_err().status(), ProtocolErrorStatus::TooLarge);
}

#[test]
fn only_the_first_rejections_are_listed() {
    let late = push::ProtoPushEntry { timestamp: None, ..entry("x") };
    let request = protobuf(vec![stream("{a=\"b\"}", vec![late; 50])]).unwrap();
    assert_eq!((request.refusals.listed.len(), request.refusals.total()), (REFUSALS_LISTED_MAX, 50));
    assert_eq!(request.refusals.to_string().lines().count(), REFUSALS_LISTED_MAX + 2);
}

#[test]
fn consecutive_streams_with_equal_labels_are_merged() {
    let request = protobuf(vec![
        stream("{a=\"b\", c=\"d\"}", vec![entry("1")]),
        stream("{c=\"d\",a=\"b\"}", vec![entry("2")]),
        stream("{a=\"x\"}", vec![]),
    ]);
    let request = request.unwrap();
    assert_eq!(request.streams.len(), 1);
    assert_eq!(request.streams[0].records.len(), 2);
}

#[test]
fn service_name_is_derived_from_labels() {
    let name = |labels: &str| {
        let request = protobuf(vec![stream(labels, vec![entry("x")])]).unwrap();
        request.streams[0].labels.get(SERVICE_NAME).unwrap().to_string()
    };
    assert_eq!(name("{job=\"j\", app=\"a\"}"), "a");
    assert_eq!(name("{service_name=\"s\", app=\"a\"}"), "s");
    assert_eq!(name("{service_name=\"\", app=\"a\"}"), "a");
    assert_eq!(name("{x=\"y\"}"), "unknown_service");
}

#[test]
fn detected_level_is_added_to_each_record() {
    let level = |labels: &str, metadata: &[(&str, &str)], line: &str| {
        let pair =
            |(name, value): &(&str, &str)| push::ProtoLabelPair { name: name.to_string(), value: value.to_string() };
        let sent = push::ProtoPushEntry { metadata: metadata.iter().map(pair).collect(), ..entry(line) };
        let request = protobuf(vec![stream(labels, vec![sent])]).unwrap();
        let record = records(&request)[0].clone();
        assert_eq!(record.metadata.iter().filter(|(name, _)| name.as_str() == "detected_level").count(), 1);
        field(&record, "detected_level").unwrap().to_string()
    };
    assert_eq!(level("{a=\"b\"}", &[], "ERROR no disk"), "error");
    assert_eq!(level("{level=\"WARN\"}", &[], "ERROR no disk"), "warn");
    assert_eq!(level("{level=\"warn\"}", &[("severity", "Debug")], "ERROR no disk"), "debug");
    assert_eq!(level("{level=\"warn\"}", &[("detected_level", "mine")], "ERROR no disk"), "mine");
    assert_eq!(level("{level=\"warn\"}", &[("detected_level", "ERR")], "x"), "error");
    assert_eq!(level("{a=\"b\"}", &[], "nothing"), "unknown");
}

#[test]
fn malformed_protobuf_is_rejected() {
    for body in [
        &[0x0a][..],                                                               // no length
        &[0x0a, 0x05, 0x00],                                                       // longer than the body
        &[0x08, 0x01],                                                             // streams as a number
        &[0x0b],                                                                   // a group
        &[0x00],                                                                   // field 0
        &[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff], // varint overflow
        &[0x0a, 0x04, 0x12, 0x02, 0x0a, 0x7f],                                     // truncated nested field
    ] {
        let refused = decode(RequestBodyFormat::LokiProtobuf, body).unwrap_err();
        assert!(matches!(refused, ProtocolError::Protobuf { .. }), "{body:?}: {refused}");
        assert!(push::ProtoPushRequest::decode(body).is_err(), "{body:?}");
    }
}

#[test]
fn labels_may_come_after_the_entries() {
    let mut stream = vec![0x12];
    stream.extend(entry("x").encode_length_delimited_to_vec());
    stream.extend(b"\x0a\x07{a=\"b\"}");
    let mut body = vec![0x0a];
    prost::encoding::encode_varint(stream.len() as u64, &mut body);
    body.extend(stream);
    assert_eq!(decode(RequestBodyFormat::LokiProtobuf, body).unwrap().accepted, 1);
    let json = br#"{"x":[{}],"streams":[{"values":[["1","x"]],"more":{"a":[1]},"stream":{"a":"b"}}]}"#;
    assert_eq!(decode(RequestBodyFormat::LokiJson, &json[..]).unwrap().accepted, 1);
}

#[test]
fn legacy_json_format_is_decoded() {
    let json =
        br#"{"streams":[{"labels":"{a=\"b\"}","entries":[{"ts":"2026-11-19T00:00:00.5Z","line":"x"},{"line":"y"}]}]}"#;
    let request = decode(RequestBodyFormat::LokiJson, &json[..]).unwrap();
    assert_eq!(records(&request)[0].timestamp, NOW + 500_000_000);
    assert_eq!(reasons(&request), [RejectionReason::MissingTimestamp]);
}

#[test]
fn json_with_the_wrong_structure_is_rejected_with_a_reason() {
    let value = |value: &str| format!("{{\"streams\":[{{\"stream\":{{\"a\":\"b\"}},\"values\":[{value}]}}]}}");
    for (body, expected) in [
        (value("[[],\"x\"]"), "nanoseconds in a string"),
        (value("[\"1\"]"), "invalid length 1"),
        (value("[]"), "invalid length 0"),
        (value("[\"1\",\"x\",{},{}]"), "invalid length 4"),
        (value("[\"1\",\"x\",5]"), "an object of names and values"),
        // A push with misnamed fields must be rejected, because accepting it would silently store nothing.
        ("{\"streams\":[{\"stream\":{\"a\":1},\"value\":[]}]}".to_string(), "missing field `values`"),
        ("{\"stream\":{\"a\":1}}".to_string(), "missing field `streams`"),
        ("{\"streams\":{}}".to_string(), "an array of streams"),
        ("{\"streams\":[]} x".to_string(), "trailing"),
        ("[]".to_string(), "an object with"),
        ("{\"streams\":[".to_string(), "EOF"),
        (String::new(), "EOF"),
    ] {
        let refused = decode(RequestBodyFormat::LokiJson, body.clone()).unwrap_err();
        assert_eq!(refused.status(), ProtocolErrorStatus::Malformed);
        assert!(refused.to_string().contains(expected), "{body}: {refused}");
        assert!(refused.to_string().contains("column"), "{body}: {refused}");
    }
    let request = decode(RequestBodyFormat::LokiJson, value("[\"1.5\",\"x\"],[\"-2\",\"y\"]")).unwrap();
    assert_eq!((request.accepted, reasons(&request)), (1, vec![RejectionReason::InvalidTimestamp]));
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth: usize| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
    let push = |depth| decode(RequestBodyFormat::LokiJson, format!("{{\"streams\":[],\"other\":{}}}", nested(depth)));
    assert!(push(JSON_DEPTH_MAX - 1).is_ok());
    for depth in [JSON_DEPTH_MAX, 100, 100_000] {
        assert_eq!(push(depth).unwrap_err().status(), ProtocolErrorStatus::Malformed);
    }
    let line =
        |depth| decode(RequestBodyFormat::Json, format!("{{\"msg\":\"x\",\"other\":{}}}", nested(depth))).unwrap();
    assert_eq!(field(records(&line(3))[0], "other"), Some("[[[1]]]"));
    assert!(line(JSON_DEPTH_MAX - 1).refusals.is_empty());
    for depth in [JSON_DEPTH_MAX, 100, 100_000] {
        assert_eq!(reasons(&line(depth)), [RejectionReason::Malformed]);
    }
}

#[test]
fn ndjson_rejections_report_line_and_column() {
    let body =
        "{\"msg\":\"good\"}\n\n{\"msg\": bad}\n[]\n{\"msg\":\"x\",\"ts\":\"never\"}\n{\"labels\":{\"a-b\":\"c\"}}";
    let request = decode(RequestBodyFormat::Json, body).unwrap();
    assert_eq!((request.accepted, request.refusals.invalid_timestamps), (3, 1));
    let named: Vec<_> =
        request.refusals.listed.iter().map(|refusal| (refusal.at, refusal.column, refusal.reason)).collect();
    assert_eq!(
        named,
        [
            (BodyPosition::Line(3), Some(9), RejectionReason::Malformed),
            (BodyPosition::Line(4), Some(1), RejectionReason::Malformed),
        ]
    );
    assert!(request.refusals.to_string().contains("line 3, column 9: "));
}

#[test]
fn format_is_detected_from_the_first_record_without_a_content_type() {
    let lines = |body: &'static str| {
        let request = decode(RequestBodyFormat::Records, body).unwrap();
        let lines = records(&request).iter().map(|record| record.line.as_str().to_owned()).collect::<Vec<_>>();
        (lines, request.refusals.total())
    };
    assert_eq!(lines("one {\ntwo"), (vec!["one {".to_owned(), "two".to_owned()], 0));
    assert_eq!(lines("{\"msg\":\"x\"}\ntwo"), (vec!["x".to_owned()], 1));
}

#[test]
fn ndjson_takes_time_line_labels_and_metadata_from_their_fields() {
    let body = concat!(
        r#"{"@timestamp":"2026-11-19T00:00:00Z","service":"api","level":"warn","_msg":"hi","n":1.5,"b":true,"z":null}"#,
        "\n",
        r#"{"time":"1795046400000000005","message":"yo","labels":{"app":"x","n":3},"nested":{"a":["q\"",{}],"b":{}}}"#,
        "\n",
        r#"{"status":500,"path":"/"}"#,
    );
    let request = decode(RequestBodyFormat::Json, body).unwrap();
    assert_eq!(request.accepted, 3);
    assert!(!request.every_record_timed);
    let labels: Vec<_> = request.streams.iter().map(|stream| stream.labels.to_string()).collect();
    let unknown = "{service_name=\"unknown_service\"}";
    assert_eq!(labels, ["{service_name=\"api\"}", "{app=\"x\", n=\"3\", service_name=\"x\"}", unknown]);
    let records = records(&request);
    assert_eq!((records[0].timestamp, records[0].line.as_str()), (NOW, "hi"));
    let fields: Vec<_> = records[0].metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let want = [("service", "api"), ("level", "warn"), ("n", "1.5"), ("b", "true"), ("detected_level", "warn")];
    assert_eq!(fields, want);
    assert_eq!((records[1].timestamp, field(records[1], "nested")), (NOW + 5, Some(r#"{"a":["q\"",{}],"b":{}}"#)));
    assert_eq!((records[2].timestamp, records[2].line.as_str()), (NOW, r#"{"status":500,"path":"/"}"#));
    assert_eq!(records[2].metadata.len(), 1);
}

#[test]
fn ndjson_groups_records_by_stream() {
    let line = |app: &str, n: usize| format!("{{\"ts\":{n},\"msg\":\"{n}\",\"labels\":{{\"app\":\"{app}\"}}}}\n");
    let body: String = (0..10).map(|n| line(if n % 2 == 0 { "even" } else { "odd" }, n)).collect();
    let request = decode(RequestBodyFormat::Json, body).unwrap();
    let seconds = |seconds: i64| seconds * 1_000_000_000;
    let times = |at: usize| request.streams[at].records.iter().map(|record| record.timestamp).collect::<Vec<_>>();
    assert_eq!((times(0), times(1)), ([0, 2, 4, 6, 8].map(seconds).to_vec(), [1, 3, 5, 7, 9].map(seconds).to_vec()));
    assert!(request.every_record_timed);
}

#[test]
fn service_field_becomes_a_label() {
    let body = r#"{"msg":"x","app":"second","service":"first","name":"no","labels":{"zone":"a"}}"#;
    let request = decode(RequestBodyFormat::Json, body).unwrap();
    assert_eq!(request.streams[0].labels.to_string(), "{service_name=\"first\", zone=\"a\"}");
}

#[test]
fn content_types_choose_the_decoder() {
    assert_eq!(RequestBodyFormat::of_push(Some("application/json; charset=utf-8")), Ok(RequestBodyFormat::LokiJson));
    assert_eq!(RequestBodyFormat::of_push(Some("application/x-protobuf")), Ok(RequestBodyFormat::LokiProtobuf));
    assert_eq!(RequestBodyFormat::of_push(Some("text/whatever")), Ok(RequestBodyFormat::LokiProtobuf));
    assert_eq!(RequestBodyFormat::of_push(None).unwrap_err().status(), ProtocolErrorStatus::Malformed);
    assert_eq!(RequestBodyFormat::of_push(Some("json")).unwrap_err().status(), ProtocolErrorStatus::UnsupportedType);
    assert_eq!(RequestBodyFormat::of_records(None), Ok(RequestBodyFormat::Records));
    assert_eq!(RequestBodyFormat::of_records(Some("application/x-ndjson")), Ok(RequestBodyFormat::Json));
    assert_eq!(
        RequestBodyFormat::of_records(Some("image/png")).unwrap_err().status(),
        ProtocolErrorStatus::UnsupportedType
    );
}
