//! Tests every protocol against every reason to reject a record. In each combination, the record is stored or its sender gets an error. The
//! only exceptions are documented, and must appear in `status`.

use bytes::Bytes;
use hyper::Method;
use millpond_core::limits::LINE_BYTES_MAX;
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use millpond_testbed::ports::{IngestAddresses, exchange};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::{Forward, Gelf, GelfUdp, ListenerProtocol, Syslog, SyslogUdp, prepare_with_listeners};
use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

const HOUR: i64 = 3_600_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Sender {
    Http(IngestWireFormat),
    Records,
    Port(ListenerProtocol),
    Send,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LimitViolation {
    ClockAhead,
    LongLine,
    LargeField,
    ManyFields,
    LongFieldName,
    TooOld,
    TooManyStreams,
}

#[derive(Debug, PartialEq)]
enum DeliveryOutcome {
    Stored,
    /// The sender got an error.
    Error,
    /// The record was dropped without an error, and `status` reports it.
    Reported,
}

fn expected(sender: Sender, reason: LimitViolation) -> DeliveryOutcome {
    match (sender, reason) {
        (Sender::Http(IngestWireFormat::Loki) | Sender::Records, _) => DeliveryOutcome::Error,
        // Records that are too old are dropped without an error, because these senders would retry them forever.
        (Sender::Http(IngestWireFormat::Journald) | Sender::Port(_), LimitViolation::TooOld) => {
            DeliveryOutcome::Reported
        }
        (Sender::Port(port), LimitViolation::TooManyStreams) if port != Forward => DeliveryOutcome::Reported,
        (_, LimitViolation::TooOld | LimitViolation::TooManyStreams) => DeliveryOutcome::Error,
        _ => DeliveryOutcome::Stored,
    }
}

fn as_json(sample: &SampleRecord<'_>) -> String {
    let mut record = json!({ "ts": sample.time, "service": sample.service, "message": sample.text });
    sample.fields.iter().for_each(|(name, value)| record[*name] = json!(value));
    format!("{record}\n")
}

/// Sends one record, and returns whether the sender got an error.
async fn fails(world: &TestCluster, ports: &IngestAddresses, sender: Sender, sample: SampleRecord<'_>) -> bool {
    let encoded = |wire_protocol: IngestWireFormat| wire_protocol.encode(std::slice::from_ref(&sample));
    match sender {
        Sender::Http(wire_protocol) => {
            let (path, media) = wire_protocol.route().unwrap();
            let url = world.url(1) + path;
            let answer = world
                .client
                .request(Method::POST, &url, &[("content-type", media)], encoded(wire_protocol))
                .await
                .unwrap();
            if wire_protocol == IngestWireFormat::Journald {
                // The journal uploader checks only the status code.
                return !answer.status.is_success();
            }
            // A successful status can still report rejected records: OTLP with "refused", and Elasticsearch bulk with `"errors":true`.
            !answer.status.is_success()
                || ["refused", r#""errors":true"#].iter().any(|sign| answer.text().contains(sign))
        }
        Sender::Records => world.post(1, "/api/v1/records", "application/json", as_json(&sample)).await.status != 200,
        Sender::Port(Forward) => {
            exchange(&ports.address(Forward, 1), &encoded(IngestWireFormat::Forward)).await.unwrap().is_empty()
        }
        Sender::Port(port) => {
            let body: Bytes = encoded(if matches!(port, Syslog | SyslogUdp) {
                IngestWireFormat::Syslog
            } else {
                IngestWireFormat::Gelf
            });
            if port.is_udp() {
                UdpSocket::bind("127.0.0.1:0").await.unwrap().send_to(&body, ports.address(port, 1)).await.unwrap();
            } else {
                exchange(&ports.address(port, 1), &body).await.unwrap();
            }
            false
        }
        Sender::Send => {
            let file = world.dir.path().join("app.json");
            std::fs::write(&file, as_json(&sample)).unwrap();
            !world.command(&["send", file.to_str().unwrap(), "--node", &world.url(1)]).await.status.success()
        }
    }
}

async fn refused_record_count(world: &TestCluster) -> u64 {
    let status: Value = world.get_decoded(1, "/api/v1/status").await;
    status["refused"]
        .as_array()
        .unwrap()
        .iter()
        .map(|refused_record_count| refused_record_count["records"].as_u64().unwrap())
        .sum()
}

/// Returns the first stored record of a service at or after offset `from`.
async fn record_of(world: &TestCluster, service: &str, from: usize) -> Option<Value> {
    let records = world.get(1, &format!("/api/v1/shards/0/records?from={from}")).await.text();
    records
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .find(|record| record.to_string().contains(service))
}

/// Checks that a record which ingest adjusted to fit a limit lost no data, or is marked as changed.
fn check_repair(record: &Value, reason: LimitViolation, case: &str) {
    let (whole, has) = (record.to_string(), |name: &str| record["metadata"].get(name).is_some());
    let time: i64 = record["timestamp"].to_string().trim_matches('"').parse().unwrap();
    assert!(now().abs_diff(time) < HOUR as u64 / 2, "{case}: {time}");
    assert_eq!(has("original_timestamp"), reason == LimitViolation::ClockAhead, "{case}");
    assert_eq!(has("truncated"), reason == LimitViolation::LongLine, "{case}");
    assert!(reason == LimitViolation::LongLine || whole.contains("the-end"), "{case}");
}

/// Returns true if the protocol cannot carry a record that breaks this limit.
fn is_impossible(sender: Sender, reason: LimitViolation) -> bool {
    match reason {
        LimitViolation::LongLine | LimitViolation::LargeField => {
            matches!(sender, Sender::Port(port) if port.is_udp())
        }
        // The journal format does not allow such long names.
        LimitViolation::LongFieldName => sender == Sender::Http(IngestWireFormat::Journald),
        LimitViolation::ClockAhead
        | LimitViolation::ManyFields
        | LimitViolation::TooOld
        | LimitViolation::TooManyStreams => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_every_protocol_a_record_over_a_limit_is_stored_or_reported() {
    let ports = [Syslog, SyslogUdp, Gelf, GelfUdp, Forward];
    let http = IngestWireFormat::all()
        .iter()
        .filter(|wire_protocol| wire_protocol.route().is_some())
        .map(|wire_protocol| Sender::Http(*wire_protocol));
    let senders: Vec<Sender> = http.chain(ports.map(Sender::Port)).chain([Sender::Records, Sender::Send]).collect();
    let (mut world, ports) = prepare_with_listeners(1, "", &ports);
    world.start_all().await;
    let (long, large) = ("x".repeat(LINE_BYTES_MAX + 1), "y".repeat(70_000) + "the-end");
    let (names, long_name) = ((0..140).map(|at| format!("f{at}")).collect::<Vec<_>>(), "n".repeat(1_100));
    let (mut stored, url) = (0, world.url(1));
    for reason in [
        LimitViolation::ClockAhead,
        LimitViolation::LongLine,
        LimitViolation::LargeField,
        LimitViolation::ManyFields,
        LimitViolation::LongFieldName,
        LimitViolation::TooOld,
        LimitViolation::TooManyStreams,
    ] {
        if reason == LimitViolation::TooOld {
            world.run(&["tenant", "set", "fake", "--retention", "1d", "--streams", "1", "--node", &url]).await;
        }
        for (number, sender) in senders.iter().copied().enumerate() {
            if is_impossible(sender, reason) {
                continue;
            }
            let (case, service) = (format!("{sender:?}, {reason:?}"), format!("{reason:?}-{number}-"));
            let mut sample = SampleRecord { time: now(), service: &service, text: "the-end", fields: Vec::new() };
            match reason {
                LimitViolation::ClockAhead => sample.time += HOUR,
                LimitViolation::LongLine => sample.text = &long,
                LimitViolation::LargeField => (sample.text, sample.fields) = ("text", vec![("stack", large.as_str())]),
                LimitViolation::ManyFields => {
                    sample.fields =
                        names.iter().map(|name| (name.as_str(), "1")).chain([("last", "the-end")]).collect();
                    sample.text = "text";
                }
                LimitViolation::LongFieldName => {
                    (sample.text, sample.fields) = ("text", vec![(long_name.as_str(), "the-end")])
                }
                LimitViolation::TooOld => sample.time -= 48 * HOUR,
                LimitViolation::TooManyStreams => {}
            }
            let before = refused_record_count(&world).await;
            let has_failed = fails(&world, &ports, sender, sample).await;
            let record = wait_until(&case, WAIT_TIMEOUT, || async {
                let record = record_of(&world, &service, stored).await;
                let is_settled = record.is_some() || has_failed || refused_record_count(&world).await > before;
                if is_settled { Ok(record) } else { Err("neither stored nor reported".to_owned()) }
            })
            .await;
            let outcome = match &record {
                Some(record) => {
                    check_repair(record, reason, &case);
                    // `send` fails if it truncates a line.
                    assert_eq!(has_failed, (sender, reason) == (Sender::Send, LimitViolation::LongLine), "{case}");
                    stored += 1;
                    DeliveryOutcome::Stored
                }
                None if has_failed => DeliveryOutcome::Error,
                None => DeliveryOutcome::Reported,
            };
            assert_eq!(outcome, expected(sender, reason), "{case}");
        }
    }
    let repaired = r#"millpond_ingest_repaired_records_total{protocol="forward",reason="timestamp_too_new"}"#;
    let lost = r#"millpond_ingest_refused_records_total{protocol="syslog",reason="too_many_streams"}"#;
    assert_eq!((metric(&world, 1, repaired).await, metric(&world, 1, lost).await), (1, 2));
    assert!(world.run(&["status", "--node", &url]).await.contains("2 records sent via syslog not stored"));
    assert!(world.cluster.node(1).log_tail().contains("failed to store records"));
}
