use std::io::Write as _;

use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::record::Record;
use millpond_base::routing::record_cost;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::protocol::RejectionReason;

const NOW_MS: i64 = 1_800_000_000_000;
const BOUNDS: TimestampBounds =
    TimestampBounds { now: NOW_MS * 1_000_000, latest: NOW_MS * 1_000_000, oldest: Some(NOW_MS * 500_000) };
const ORDERS: (&str, TopicFormat) = ("orders", TopicFormat::Raw);
const PRODUCER: Option<Producer> = Some(Producer { id: 7, epoch: 1, sequence: 40 });

fn batch(messages: &[Message<'_>]) -> Bytes {
    let mut writer = BatchWriter::new(PRODUCER, 0);
    (0..).zip(messages).for_each(|(offset, message)| assert!(writer.push(offset, message, usize::MAX)));
    writer.finish().into()
}

fn decoded(messages: &[Message<'_>]) -> DecodedBatch {
    let (header, messages) = BatchHeader::read(&batch(messages)).unwrap();
    decode(ORDERS, &header, messages, &BOUNDS, ClusterVersion::NEWEST, &mut |_| true).unwrap()
}

fn record(message: Message<'_>) -> Record {
    decoded(&[message]).request.streams.remove(0).records.remove(0)
}

fn fields(record: &Record) -> Vec<(String, String)> {
    record.metadata.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect()
}

fn text(value: &str) -> Message<'_> {
    Message { timestamp: NOW_MS, value: Some(value.as_bytes()), ..Message::default() }
}

#[test]
fn a_message_becomes_a_line_with_its_key_headers_and_level_as_fields() {
    let headers: [Header<'_>; 4] =
        [(b"a-b", Some(b"1")), (b"a.b", None), (b"level", Some(b"warn")), (b"x", Some(b"\xffok"))];
    let message = Message { key: Some(b"k"), headers: &headers, ..text("disk full") };
    let stream = decoded(&[message]).request.streams.remove(0);
    assert_eq!(stream.labels.to_string(), r#"{kafka_topic="orders", service_name="orders"}"#);
    let expected = [
        ("kafka_key", "k"),
        ("header_a-b_2", "1"),
        ("header_a.b", ""),
        ("header_level", "warn"),
        ("header_x", "ÿok"),
        ("detected_level", "warn"),
        ("kafka_encoding", "0=numbered,1=null,3=binary"),
    ];
    assert_eq!(fields(&stream.records[0]), expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    assert_eq!((stream.records[0].line.as_str(), stream.records[0].timestamp), ("disk full", BOUNDS.now));
}

#[test]
fn headers_that_differ_only_beyond_ascii_keep_their_spelling_at_the_cost_of_numbered_ones() {
    let headers: [Header<'_>; 3] = ["用户", "用户", "城市"].map(|name| (name.as_bytes(), None));
    let sent = Message { headers: &headers, ..text("a") };
    let (header, messages) = BatchHeader::read(&batch(&[sent])).unwrap();
    let records = [ClusterVersion::KAFKA, ClusterVersion::RECOVERY].map(|version| {
        let batch = decode(ORDERS, &header, messages.clone(), &BOUNDS, version, &mut |_| true).unwrap();
        batch.request.streams[0].records[0].clone()
    });
    let names = records
        .each_ref()
        .map(|record| [0, 1, 2].map(|at| Spelling::Unicode.name_of(record.metadata[at].0.as_str())).join(" "));
    assert_eq!(names, ["header_用户_3 header_用户_2 header_城市", "header_用户_3 header_用户 header_城市"]);
    assert_eq!(stable_cost(&records[0]), stable_cost(&records[1]));
    for record in &records {
        StoredMessage::new(record.timestamp, "a", &fields(record)).with_message(|restored| assert_eq!(*restored, sent));
    }
}

#[test]
fn a_message_has_another_hash_after_the_upgrade_exactly_if_it_was_rejected_before() {
    let max = LINE_BYTES_MAX;
    for (byte, length) in [(b'a', max), (b'a', max + 1), (0xff, max / 2), (0xff, max / 2 + 1)] {
        let value = vec![byte; length];
        let (header, messages) = BatchHeader::read(&batch(&[Message { value: Some(&value), ..text("") }])).unwrap();
        let [before, after] = [ClusterVersion::KAFKA, ClusterVersion::RECOVERY]
            .map(|version| decode(ORDERS, &header, messages.clone(), &BOUNDS, version, &mut |_| true).unwrap());
        assert_eq!(before.content_hash != after.content_hash, before.request.accepted == 0, "{length} times {byte}");
    }
}

#[test]
fn a_retry_with_other_timestamps_has_the_same_hash_and_cost() {
    let (first, retry) = (text("a"), Message { timestamp: i64::MIN, ..text("a") });
    assert_eq!(decoded(&[first]).content_hash, decoded(&[retry]).content_hash);
    assert_ne!(decoded(&[first]).content_hash, decoded(&[text("b")]).content_hash);
    assert_eq!(stable_cost(&record(first)), stable_cost(&record(retry)));
    assert!(stable_cost(&record(retry)) >= record_cost(&record(retry)));
}

#[test]
fn a_message_beyond_the_limits_of_a_record_is_rejected_and_not_shortened() {
    let (long, binary) = ("x".repeat(KAFKA_LINE_BYTES_MAX + 1), vec![0xff; KAFKA_LINE_BYTES_MAX / 2 + 1]);
    let headers: Vec<Header<'_>> = vec![(b"h", None); 10 * METADATA_FIELDS_MAX];
    for (message, reason) in [
        (text(&long), RejectionReason::LineTooLong),
        (Message { value: Some(&binary), ..text("") }, RejectionReason::LineTooLong),
        (Message { key: Some(&binary), ..text("") }, RejectionReason::MetadataTooLarge),
        (Message { headers: &headers, ..text("") }, RejectionReason::TooManyFields),
    ] {
        assert_eq!(decoded(&[message]).request.refusals.listed[0].reason, reason);
    }
}

#[test]
fn every_codec_is_decompressed() {
    let (header, plain) = BatchHeader::read(&batch(&[text("one"), text("two")])).unwrap();
    let block = |part: &[u8]| snap::raw::Encoder::new().compress_vec(part).unwrap();
    let mut xerial = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in plain.chunks(9).map(block) {
        xerial.extend([&(block.len() as u32).to_be_bytes()[..], &block].concat());
    }
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    gzip.write_all(&plain).unwrap();
    lz4.write_all(&plain).unwrap();
    for (compression, body) in [
        (Compression::Gzip, gzip.finish().unwrap()),
        (Compression::Snappy, block(&plain)),
        (Compression::Snappy, xerial),
        (Compression::Lz4, lz4.finish().unwrap()),
        (Compression::Zstd, zstd::encode_all(&*plain, 1).unwrap()),
    ] {
        let (header, body) = (BatchHeader { compression, ..header }, Bytes::from(body));
        let read = |grants| decode(ORDERS, &header, body.clone(), &BOUNDS, ClusterVersion::NEWEST, &mut |_| grants);
        assert_eq!(read(true), Ok(decoded(&[text("one"), text("two")])), "{compression:?}");
        assert_eq!(read(false), Err(ProtocolError::OutOfMemory), "{compression:?}");
    }
}

#[test]
fn a_wrong_count_is_an_error_before_memory_is_reserved_for_it() {
    let (header, messages) = BatchHeader::read(&batch(&[text("one"), text("two")])).unwrap();
    for count in [1, 3, 100_000] {
        let mut reserved = 0;
        let mut reserve = |bytes| {
            reserved += bytes;
            true
        };
        let outcome = decode(
            ORDERS,
            &BatchHeader { count, ..header },
            messages.clone(),
            &BOUNDS,
            ClusterVersion::NEWEST,
            &mut reserve,
        );
        assert!(matches!(outcome, Err(ProtocolError::Corrupt { .. })) && reserved < 1_000, "{count}");
    }
}

#[test]
fn an_invalid_header_is_refused_with_its_cause() {
    let good = batch(&[text("a")]);
    let changed = |at: usize, byte| {
        let mut batch = good.to_vec();
        batch[at] = byte;
        BatchHeader::read(&batch.into()).unwrap_err()
    };
    assert_eq!(BatchHeader::read(&good).unwrap().0.producer, PRODUCER);
    assert_eq!([changed(16, 1), changed(62, 9)], [BatchError::OldFormat, BatchError::Checksum]);
    assert!(matches!(BatchHeader::read(&[&good[..], &good].concat().into()), Err(BatchError::Malformed(_))));
    let mut control = BatchWriter::default();
    control.skip_to(1, 0);
    let control = Bytes::from(control.finish());
    assert_eq!((control.len(), BatchHeader::read(&control)), (BatchWriter::SKIP_BYTES, Err(BatchError::Transactional)));
}

fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
    let part = prop_oneof![
        "[a_.2éʼɼ˜«\u{85}頻中]{0,3}".prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), 0..4)
    ];
    prop::collection::vec(part, 1..3).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_message_is_restored_byte_for_byte(
        timestamp in prop_oneof![Just(-1), Just(NOW_MS - 5), any::<i64>()],
        key in prop::option::of(any_bytes()),
        value in prop::option::of(any_bytes()),
        headers in prop::collection::vec((any_bytes(), prop::option::of(any_bytes())), 0..8),
        version in prop::sample::select(&[ClusterVersion::KAFKA, ClusterVersion::NEWEST][..]),
    ) {
        let headers: Vec<Header<'_>> = headers.iter().map(|(name, value)| (&**name, value.as_deref())).collect();
        let sent = Message { timestamp, key: key.as_deref(), value: value.as_deref(), headers: &headers };
        let mut record = record(sent);
        let cost = record_cost(&record);
        reveal_text(&mut record, version);
        assert!(record_cost(&record) <= cost);
        let fields = fields(&record);
        StoredMessage::new(record.timestamp, record.line.as_str(), &fields).with_message(|restored| assert_eq!(*restored, sent));
    }
}

#[test]
fn text_inside_a_binary_value_is_stored_as_text_as_far_as_all_nodes_can_restore_it() {
    let (old, new) = (ClusterVersion::KAFKA, ClusterVersion::RECOVERY);
    for (value, version, line, encoding) in [
        (&b"M\xfcller"[..], new, "Müller", "value=binary"),
        (b"\xab\xa0Andr\xe9\xa0\xbb Wei\xdf\x93", new, "«\u{a0}André\u{a0}» Weiß\u{93}", "value=binary"),
        (b"\x03\xe9\xa0\xbb\xff", new, "\x03頻ÿ", "value=binary"),
        (b"\xc3\xa9\xca\xbc\xbc", new, "éʼ\u{2fc}", "value=hybrid"),
        (b"\xe5\xaf\x86=1 \xe4", old, "密=1 ä", "value=binary"),
        (b"M\xc3\xbcller \xe4", new, "Müller \u{29f}", "value=hybrid"),
        (b"M\xc3\xbcller \xe4", old, "MÃ¼ller ä", "value=binary"),
    ] {
        let mut record = record(Message { value: Some(value), ..text("") });
        reveal_text(&mut record, version);
        assert_eq!(record.line.as_str(), line);
        assert!(fields(&record).contains(&("kafka_encoding".into(), encoding.into())));
    }
}

#[test]
fn a_large_message_needs_the_cluster_version_whose_nodes_can_read_it() {
    let (header, messages) = BatchHeader::read(&batch(&[text(&"x".repeat(LINE_BYTES_MAX + 1))])).unwrap();
    let accepted = [ClusterVersion::KAFKA, ClusterVersion::RECOVERY].map(|version| {
        decode(ORDERS, &header, messages.clone(), &BOUNDS, version, &mut |_| true).unwrap().request.accepted
    });
    assert_eq!(accepted, [0, 1]);
}

const OTLP: &str = r#"{"resourceLogs":[{"resource":{"attributes":[{"key":"cloud.availability_zone","value":{"stringValue":"a"}},
    {"key":"service.name","value":{"stringValue":"shop"}}]},"scopeLogs":[{"logRecords":[{"attributes":[{"key":"用户.id","value":{"stringValue":"7"}}],
    "body":{"stringValue":"paid"},"flags":1,"severityNumber":17,"severityText":"ERROR","spanId":"00ad6b7169203331",
    "timeUnixNano":"1800000000000000000","traceId":"0af7651916cd43dd8448eb211c80319c"}],"scope":{"name":"http"}}]}]}"#;
const BEAT: &str = r#"{"@timestamp":"2027-01-15T08:00:00Z","@metadata":{"beat":"filebeat"},"message":"paid","tags":["a","b"],
    "host":{"name":"web-1"},"log":{"level":"error","file":{"path":"/a.log"}},"service":{"name":"shop"}}"#;

type LabelledRecord = (Vec<(String, String)>, Record);

fn payloads(format: TopicFormat, values: &[&[u8]]) -> Result<Vec<LabelledRecord>, ProtocolError> {
    let messages = Vec::from_iter(values.iter().map(|value| Message { value: Some(value), ..text("") }));
    let (header, messages) = BatchHeader::read(&batch(&messages)).unwrap();
    let streams =
        decode(("logs", format), &header, messages, &BOUNDS, ClusterVersion::NEWEST, &mut |_| true)?.request.streams;
    let records = streams.iter().flat_map(|stream| stream.records.iter().map(move |record| (stream, record.clone())));
    let owned = records.map(|(stream, mut record)| {
        crate::normalize::take_message_key(&mut record);
        (stream.labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), record)
    });
    Ok(owned.collect())
}

fn consumed(payload: Payload, (labels, record): &LabelledRecord) -> Vec<u8> {
    payload.encode(&StoredRecord {
        timestamp: record.timestamp,
        labels,
        line: record.line.as_str(),
        fields: &fields(record),
    })
}

#[test]
fn a_consumer_gets_a_decoded_record_as_the_document_that_was_sent() {
    let json = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    let whole = r#"{"@timestamp":"2027-01-15T08:00:00Z","system":{"load":0.5}}"#;
    for (format, payload, sent) in [
        (TopicFormat::Otlp, Payload::OtlpJson, OTLP),
        (TopicFormat::Beats, Payload::Beats, BEAT),
        (TopicFormat::Beats, Payload::Beats, whole),
    ] {
        let stored = payloads(format, &[sent.as_bytes()]).unwrap().remove(0);
        assert_eq!(Payload::of_fields(&stored.1.metadata), Some(payload));
        assert_eq!(json(&consumed(payload, &stored)), json(sent.as_bytes()));
    }
    let stored = payloads(TopicFormat::Otlp, &[OTLP.as_bytes()]).unwrap().remove(0);
    let again = payloads(TopicFormat::Otlp, &[&consumed(Payload::OtlpProtobuf, &stored)]).unwrap().remove(0);
    assert_eq!(Payload::of_fields(&again.1.metadata), Some(Payload::OtlpProtobuf));
    assert_eq!(json(&consumed(Payload::OtlpJson, &again)), json(OTLP.as_bytes()));
}

#[test]
fn other_text_in_a_decoded_topic_is_kept_and_other_bytes_are_refused() {
    for (format, texts) in [
        (TopicFormat::Otlp, &["plain", r#"{"msg":"resourceLogs"}"#, "\nplain"][..]),
        (TopicFormat::Beats, &["plain", "[1]"]),
    ] {
        let stored = payloads(format, &Vec::from_iter(texts.iter().map(|text| text.as_bytes()))).unwrap();
        assert_eq!(Vec::from_iter(stored.iter().map(|(_, record)| record.line.as_str())), texts);
        assert!(payloads(format, &[b"\x0a\xff\xff"]).unwrap_err().to_string().contains("topic set logs --format raw"));
        assert!(payloads(format, &[b"\x0a\x7f\x12\x08password"]).is_err(), "cut protobuf may be valid UTF-8");
        assert_eq!(payloads(format, &[b""]), Ok(Vec::new()));
    }
    let [plain, indented] = ["", "\n"].map(|start| payloads(TopicFormat::Otlp, &[[start, OTLP].concat().as_bytes()]));
    assert_eq!(plain, indented);
}

#[test]
fn a_decoded_record_past_retention_gets_the_time_of_arrival() {
    let (_, record) = payloads(TopicFormat::Beats, &[BEAT.replace("2027", "1990").as_bytes()]).unwrap().remove(0);
    assert_eq!((record.timestamp, &*fields(&record)[1].1), (BOUNDS.now, "1990-01-15T08:00:00Z"));
}

#[test]
fn a_consumer_can_tell_an_event_without_a_message_from_a_message_that_is_json() {
    let sent = [
        r#"{"@timestamp":"2027-01-15T08:00:00Z","message":"{\"a\":1}"}"#,
        r#"{"@timestamp":"2127-01-15T08:00:00Z","a":1}"#,
    ];
    let stored = payloads(TopicFormat::Beats, &sent.map(str::as_bytes)).unwrap();
    let event =
        |at: usize| serde_json::from_slice::<serde_json::Value>(&consumed(Payload::Beats, &stored[at])).unwrap();
    assert_eq!((&event(0)["message"], &event(1)["a"]), (&r#"{"a":1}"#.into(), &1.into()));
}

#[test]
fn a_list_stays_text_if_a_number_in_it_would_be_rounded() {
    let sent = br#"{"message":"paid","ids":[89014103211118510720],"sizes":[18446744073709551615,0.5]}"#;
    let stored = payloads(TopicFormat::Beats, &[sent]).unwrap().remove(0);
    let event = String::from_utf8(consumed(Payload::Beats, &stored)).unwrap();
    assert!(event.contains(r#""[89014103211118510720]""#) && event.contains(":[18446744073709551615,0.5]"), "{event}");
}

#[test]
fn neither_a_name_nor_a_list_nests_an_event_beyond_what_can_be_read() {
    let (name, list) = (".".repeat(40), "[".repeat(40) + &"]".repeat(40));
    let sent = format!(r#"{{"message":"paid","a{name}b":"{list}"}}"#);
    let stored = payloads(TopicFormat::Beats, &[sent.as_bytes()]).unwrap().remove(0);
    let (_, again) = payloads(TopicFormat::Beats, &[&consumed(Payload::Beats, &stored)]).unwrap().remove(0);
    assert_eq!(again.line.as_str(), "paid");
}

#[test]
fn a_wide_event_has_the_service_of_its_beat_and_its_consumer_gets_the_fields_that_it_has_gained() {
    let members = String::from_iter((0..150).map(|at| format!(r#""m{at}":1,"#)));
    let event =
        format!(r#"{{{members}"@timestamp":"2027-01-15T08:00:00Z","@metadata":{{"beat":"b"}},"user":{{"id":null}}}}"#);
    let mut stored = payloads(TopicFormat::Beats, &[event.as_bytes()]).unwrap().remove(0);
    assert!(stored.0.contains(&("service_name".to_owned(), "b".to_owned())), "{:?}", stored.0);
    stored.1.metadata.extend([("_metadata_beat", "b"), ("m7", "1"), ("uid", "7")].map(|(a, b)| (a.into(), b.into())));
    assert_eq!(
        String::from_utf8(consumed(Payload::Beats, &stored)).unwrap(),
        event.replace("null}", r#"null},"uid":"7""#)
    );
}
