//! Tests every protocol against every reason to reject a record. In each combination, the record is stored or its sender gets an error. The
//! only exceptions are documented, and must appear in `status`.

use bytes::Bytes;
use hyper::Method;
use millpond::limits::LINE_BYTES_MAX;
use millpond_actors::testbed::dialect::{Dialect, Sample};
use millpond_actors::testbed::ports::{Ports, exchange};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::{Forward, Gelf, GelfUdp, ListenerProtocol, Syslog, SyslogUdp, listening};
use crate::harness::{SOON, World, metric, now, wait_until};

const HOUR: i64 = 3_600_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Sender {
    Http(Dialect),
    Records,
    Port(ListenerProtocol),
    Send,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reason {
    ClockAhead,
    LongLine,
    LargeField,
    ManyFields,
    LongFieldName,
    TooOld,
    TooManyStreams,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Found,
    /// The sender got an error.
    Error,
    /// The record was dropped without an error, and `status` reports it.
    Reported,
}

fn expected(sender: Sender, reason: Reason) -> Outcome {
    match (sender, reason) {
        (Sender::Http(Dialect::Loki) | Sender::Records, _) => Outcome::Error,
        // A sender that retries would be stuck forever on a record that retention would remove anyway.
        (Sender::Http(Dialect::Journald) | Sender::Port(_), Reason::TooOld) => Outcome::Reported,
        (Sender::Port(port), Reason::TooManyStreams) if port != Forward => Outcome::Reported,
        (_, Reason::TooOld | Reason::TooManyStreams) => Outcome::Error,
        _ => Outcome::Found,
    }
}

fn as_json(sample: &Sample<'_>) -> String {
    let mut record = json!({ "ts": sample.time, "service": sample.service, "message": sample.text });
    sample.fields.iter().for_each(|(name, value)| record[*name] = json!(value));
    format!("{record}\n")
}

/// Sends one record, and returns whether the sender got an error.
async fn fails(world: &World, ports: &Ports, sender: Sender, sample: Sample<'_>) -> bool {
    let encoded = |dialect: Dialect| dialect.encode(std::slice::from_ref(&sample));
    match sender {
        Sender::Http(dialect) => {
            let (path, media) = dialect.route().unwrap();
            let url = world.url(1) + path;
            let answer =
                world.client.request(Method::POST, &url, &[("content-type", media)], encoded(dialect)).await.unwrap();
            if dialect == Dialect::Journald {
                // The journal uploader checks only the status code.
                return !answer.status.is_success();
            }
            // An OTLP partial success contains this text, and a bulk response contains the flag.
            !answer.status.is_success()
                || ["refused", r#""errors":true"#].iter().any(|sign| answer.text().contains(sign))
        }
        Sender::Records => world.post(1, "/api/v1/records", "application/json", as_json(&sample)).await.status != 200,
        Sender::Port(Forward) => {
            exchange(&ports.address(Forward, 1), &encoded(Dialect::Forward)).await.unwrap().is_empty()
        }
        Sender::Port(port) => {
            let body: Bytes = encoded(if matches!(port, Syslog | SyslogUdp) { Dialect::Syslog } else { Dialect::Gelf });
            if port.is_udp() {
                UdpSocket::bind("127.0.0.1:0").await.unwrap().send_to(&body, ports.address(port, 1)).await.unwrap();
            } else {
                exchange(&ports.address(port, 1), &body).await.unwrap();
            }
            false
        }
        Sender::Send => {
            let file = world.folder.path().join("app.json");
            std::fs::write(&file, as_json(&sample)).unwrap();
            !world.command(&["send", file.to_str().unwrap(), "--node", &world.url(1)]).await.status.success()
        }
    }
}

async fn refused(world: &World) -> u64 {
    let status: Value = serde_json::from_slice(&world.get(1, "/api/v1/status").await.body).unwrap();
    status["refused"].as_array().unwrap().iter().map(|refused| refused["records"].as_u64().unwrap()).sum()
}

/// Returns the first stored record of a service at or after offset `from`.
async fn record_of(world: &World, service: &str, from: usize) -> Option<Value> {
    let records = world.get(1, &format!("/api/v1/shards/0/records?from={from}")).await.text();
    records
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .find(|record| record.to_string().contains(service))
}

/// Checks that a repaired record lost no data, or is marked as changed.
fn check_repair(record: &Value, reason: Reason, cell: &str) {
    let (whole, has) = (record.to_string(), |name: &str| record["metadata"].get(name).is_some());
    let time: i64 = record["timestamp"].to_string().trim_matches('"').parse().unwrap();
    assert!(now().abs_diff(time) < HOUR as u64 / 2, "{cell}: {time}");
    assert_eq!(has("original_timestamp"), reason == Reason::ClockAhead, "{cell}");
    assert_eq!(has("truncated"), reason == Reason::LongLine, "{cell}");
    assert!(reason == Reason::LongLine || whole.contains("the-end"), "{cell}");
}

#[tokio::test(flavor = "multi_thread")]
async fn on_every_protocol_a_record_over_a_limit_is_stored_or_reported() {
    let ports = [Syslog, SyslogUdp, Gelf, GelfUdp, Forward];
    let http = Dialect::all().iter().filter(|dialect| dialect.route().is_some()).map(|dialect| Sender::Http(*dialect));
    let senders: Vec<Sender> = http.chain(ports.map(Sender::Port)).chain([Sender::Records, Sender::Send]).collect();
    let (mut world, ports) = listening(1, "", &ports);
    world.start_all().await;
    let (long, large) = ("x".repeat(LINE_BYTES_MAX + 1), "y".repeat(70_000) + "the-end");
    let (names, long_name) = ((0..140).map(|at| format!("f{at}")).collect::<Vec<_>>(), "n".repeat(1_100));
    let (mut stored, url) = (0, world.url(1));
    for reason in [
        Reason::ClockAhead,
        Reason::LongLine,
        Reason::LargeField,
        Reason::ManyFields,
        Reason::LongFieldName,
        Reason::TooOld,
        Reason::TooManyStreams,
    ] {
        if reason == Reason::TooOld {
            world.run(&["tenant", "set", "fake", "--retention", "1d", "--streams", "1", "--node", &url]).await;
        }
        for (number, sender) in senders.iter().copied().enumerate() {
            let is_impossible = match reason {
                Reason::LongLine | Reason::LargeField => matches!(sender, Sender::Port(port) if port.is_udp()),
                // The journal format does not allow such long names.
                Reason::LongFieldName => sender == Sender::Http(Dialect::Journald),
                Reason::ClockAhead | Reason::ManyFields | Reason::TooOld | Reason::TooManyStreams => false,
            };
            if is_impossible {
                continue;
            }
            let (cell, service) = (format!("{sender:?}, {reason:?}"), format!("{reason:?}-{number}-"));
            let mut sample = Sample { time: now(), service: &service, text: "the-end", fields: Vec::new() };
            match reason {
                Reason::ClockAhead => sample.time += HOUR,
                Reason::LongLine => sample.text = &long,
                Reason::LargeField => (sample.text, sample.fields) = ("text", vec![("stack", large.as_str())]),
                Reason::ManyFields => {
                    sample.fields =
                        names.iter().map(|name| (name.as_str(), "1")).chain([("last", "the-end")]).collect();
                    sample.text = "text";
                }
                Reason::LongFieldName => (sample.text, sample.fields) = ("text", vec![(long_name.as_str(), "the-end")]),
                Reason::TooOld => sample.time -= 48 * HOUR,
                Reason::TooManyStreams => {}
            }
            let before = refused(&world).await;
            let has_failed = fails(&world, &ports, sender, sample).await;
            let record = wait_until(&cell, SOON, || async {
                let record = record_of(&world, &service, stored).await;
                let is_settled = record.is_some() || has_failed || refused(&world).await > before;
                if is_settled { Ok(record) } else { Err("neither stored nor reported".to_owned()) }
            })
            .await;
            let outcome = match &record {
                Some(record) => {
                    check_repair(record, reason, &cell);
                    // `send` fails if it truncates a line.
                    assert_eq!(has_failed, (sender, reason) == (Sender::Send, Reason::LongLine), "{cell}");
                    stored += 1;
                    Outcome::Found
                }
                None if has_failed => Outcome::Error,
                None => Outcome::Reported,
            };
            assert_eq!(outcome, expected(sender, reason), "{cell}");
        }
    }
    let repaired = r#"millpond_ingest_repaired_records_total{protocol="forward",reason="timestamp_too_new"}"#;
    let lost = r#"millpond_ingest_refused_records_total{protocol="syslog",reason="too_many_streams"}"#;
    assert_eq!((metric(&world, 1, repaired).await, metric(&world, 1, lost).await), (1, 2));
    assert!(world.run(&["status", "--node", &url]).await.contains("2 records sent via syslog not stored"));
    assert!(world.cluster.node(1).log_tail().contains("failed to store records"));
}
