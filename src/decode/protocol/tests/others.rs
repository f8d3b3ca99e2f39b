//! Tests of non-Loki protocols that need a fixed clock or a large body. Ordinary requests are covered by `tests/golden/protocols`.

use std::net::IpAddr;
use std::time::Duration;

use millpond_base::limits::{BULK_ITEMS_MAX, GELF_CHUNKS_BYTES, LINE_BYTES_MAX};
use millpond_base::record::Record;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{NOW, decode};
use crate::protocol::{
    DecodeOptions, GelfReassembler, MessageFramer, MessageFraming, ProtocolErrorStatus, RequestBodyFormat,
    TimestampBounds,
};

const HOUR: i64 = 3_600_000_000_000;

/// Decodes a body with exactly one record. Returns its labels and the record.
fn only(kind: RequestBodyFormat, body: impl Into<Vec<u8>>) -> (String, Record) {
    let request = decode(kind, body).unwrap();
    assert_eq!((request.accepted, request.refusals.total()), (1, 0), "{}", request.refusals);
    (request.streams[0].labels.to_string(), request.streams[0].records[0].clone())
}

fn has(record: &Record, name: &str, value: &str) -> bool {
    record.metadata.contains(&(name.into(), value.into()))
}

#[test]
fn rfc3164_timestamp_is_within_the_last_year_for_any_host_name() {
    for host in ["web-1", "pm", "UTC", "10.0.0.1", "2001:db8::1", "CET-1"] {
        for (time, hours_ago) in [("Nov 18 23:00:00", 1), ("Nov  9 00:00:00", 240), ("Dec 19 00:00:00", 335 * 24)] {
            let (labels, record) = only(RequestBodyFormat::Syslog, format!("<38>{time} {host} sshd[9]: text"));
            assert_eq!(labels, format!("{{host=\"{host}\", service_name=\"sshd\"}}"));
            assert_eq!((record.line.as_str(), record.timestamp), ("text", NOW - hours_ago * HOUR), "{time} {host}");
        }
    }
    let (labels, ahead) = only(RequestBodyFormat::Syslog, "<38>Nov 19 09:00:00 sshd: text");
    assert_eq!((labels.as_str(), ahead.timestamp), ("{service_name=\"sshd\"}", NOW));
    assert!(has(&ahead, "timestamp", "Nov 19 09:00:00"));
}

#[test]
fn syslog_timestamp_is_kept_if_only_the_local_clock_is_behind() {
    let read = |latest| {
        let (body, acceptance) =
            ("<14>1 2026-11-19T06:00:00Z - - - - - text".into(), TimestampBounds { now: NOW, latest, oldest: None });
        let request =
            crate::protocol::decode(RequestBodyFormat::Syslog, &body, &acceptance, &DecodeOptions::default()).unwrap();
        (request.streams[0].records[0].timestamp, request.refusals.repairs.len() == 1)
    };
    assert_eq!([read(NOW + 6 * HOUR), read(NOW)], [(NOW + 6 * HOUR, false), (NOW, true)]);
}

#[test]
fn request_key_matches_the_first_release_only_if_decoding_is_unchanged() {
    let has_new_key = |kind, body: &str| decode(kind, body).unwrap().decisions_hash != 0;
    let record = |members: &str| has_new_key(RequestBodyFormat::Json, &format!(r#"{{"ts":1,"msg":"x",{members}}}"#));
    assert!(!record(r#""app":"a","level":"warn","ids":[1]"#));
    for members in [r#""host":"h""#, r#""user":{"id":7},"service":{"name":"a"}"#, r#""a.b":1,"a_b":2"#, r#""n":NaN"#] {
        assert!(record(members), "{members}");
    }
    let push = |label: &str, fields: &str| {
        let stream = format!(r#"{{"stream":{{"{label}":"a"}},"values":[["{NOW}","x",{{{fields}}}]]}}"#);
        has_new_key(RequestBodyFormat::LokiJson, &format!(r#"{{"streams":[{stream}]}}"#))
    };
    assert_eq!(
        [push("app", ""), push("k8s_container_name", ""), push("app", r#""a.b":"1","a_b":"2""#)],
        [false, true, true]
    );
}

#[test]
fn documents_around_a_non_object_item_are_accepted_once() {
    for body in [r#"[{"message":"a"}, 7, {"message":"b"}]"#, r#"{"message":"a"} 7 {"message":"b"}"#] {
        let request = decode(RequestBodyFormat::Datadog, body).unwrap();
        assert_eq!((request.accepted, request.refusals.total()), (2, 1), "{body}");
    }
    for body in ["[{}", "[{},]", "[{}{}]", "[{}]x", "{},{}"] {
        assert!(decode(RequestBodyFormat::Datadog, body).is_err(), "{body}");
    }
}

/// Regression test for a stack overflow found by the `forward` fuzz target.
#[test]
fn deeply_nested_fluent_values_and_keys_are_stored_as_text() {
    for (open, close) in [(&b"\x81"[..], &b"\x01"[..]), (b"\x81\x01", b""), (b"\x81\x91", b"\x01")] {
        let body = [&b"\x93\xa1t\x00"[..], &open.repeat(100_000), b"\x01", &close.repeat(100_000)].concat();
        assert!(has(&only(RequestBodyFormat::Forward, body).1, "unreadable", "an entry must be a time and a map"));
    }
}

#[test]
fn oversized_syslog_message_is_truncated_and_flagged() {
    let (_, record) = only(RequestBodyFormat::Syslog, format!("<38>x{}", "ü".repeat(LINE_BYTES_MAX)));
    assert!(record.line.len() == LINE_BYTES_MAX - 1 && has(&record, "syslog_error", "the text was cut"));
}

#[test]
fn document_that_exceeds_the_field_limits_loses_no_data() {
    let many: String = (0..300).map(|at| format!("\"f{at}\":{at},")).collect();
    for members in [many.clone(), format!("\"stack\":\"{}\",", "x".repeat(100_000))] {
        let document = format!("{{{members}\"message\":\"text\",\"level\":\"warn\"}}");
        let (_, record) = only(RequestBodyFormat::Document, document.clone());
        assert!(record.line.as_str() == document && has(&record, "detected_level", "warn"));
    }
    let inner = format!("{{{many}\"last\":0}}");
    assert!(has(
        &only(RequestBodyFormat::Document, format!("{{\"message\":\"text\",\"inner\":{inner}}}")).1,
        "inner",
        &inner
    ));
}

#[test]
fn small_body_that_expands_too_much_is_rejected() {
    let attribute = format!(r#"{{"key":"k","value":{{"stringValue":"{}"}}}}"#, "x".repeat(60_000));
    let records = ["{}"; 3_000].join(",");
    let otlp = format!(
        r#"{{"resourceLogs":[{{"resource":{{"attributes":[{attribute}]}},"scopeLogs":[{{"logRecords":[{records}]}}]}}]}}"#
    );
    assert_eq!(decode(RequestBodyFormat::OtlpJson, otlp).unwrap_err().status(), ProtocolErrorStatus::TooLarge);
    assert_eq!(
        decode(RequestBodyFormat::Bulk, "{\"delete\":{}}\n".repeat(BULK_ITEMS_MAX + 1)).unwrap_err().status(),
        ProtocolErrorStatus::TooLarge
    );
    let nested = [&b"\x93\xa1t\x01\x81\xa1k"[..], &[0x91; 100_000], b"\x01"].concat();
    assert!(only(RequestBodyFormat::Forward, nested).1.line.len() <= LINE_BYTES_MAX);
}

#[test]
fn pending_gelf_chunks_are_limited_in_time_and_memory() {
    let (mut datagrams, from) = (GelfReassembler::default(), IpAddr::from([127, 0, 0, 1]));
    let mut take = |seconds, id: u64, number, data: &[u8]| {
        let chunk = [&b"\x1e\x0f"[..], &id.to_be_bytes(), &[number, 2], data].concat();
        (datagrams.take(Duration::from_secs(seconds), from, &chunk).unwrap(), datagrams.lost())
    };
    assert_eq!([take(0, 1, 1, b"}"), take(0, 1, 1, b"}"), take(0, 2, 0, b"{")], [(None, 0), (None, 0), (None, 0)]);
    assert_eq!(take(4, 1, 0, b"{"), (Some(b"{}\0".to_vec()), 0));
    assert_eq!(take(6, 2, 1, b"}"), (None, 1));
    let flood = 2 * GELF_CHUNKS_BYTES as u64 / 8_192;
    assert!((0..flood).map(|id| take(6, 10 + id, 0, &[b' '; 8_192]).1).sum::<u64>() >= flood / 2);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_are_rejected_or_counted_correctly(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
        use RequestBodyFormat::{Bulk, Datadog, Document, Forward, Gelf, Journal, OtlpJson, OtlpProtobuf, Splunk, SplunkRaw, Syslog};
        for kind in [OtlpProtobuf, OtlpJson, Bulk, Document, Splunk, SplunkRaw, Datadog, Gelf, Journal, Syslog, Forward] {
            if let Ok(request) = decode(kind, bytes.clone()) {
                let records: usize = request.streams.iter().map(|stream| stream.records.len()).sum();
                prop_assert_eq!(records + request.keyed.len(), request.accepted);
            }
        }
        for framing in [MessageFraming::Syslog, MessageFraming::Gelf, MessageFraming::Forward, MessageFraming::Journal] {
            if let Ok(Some(length)) = MessageFramer::new(framing).next(&bytes) {
                prop_assert!((1..=bytes.len()).contains(&length));
            }
        }
    }
}
