//! Tests the ingest protocols other than Loki's against real nodes: their responses, the stored records, and leader failover.
//!
//! Each file in `tests/golden/protocols` has a request, a `---` line, and then the response and the stored records. A request starts with a
//! method and a path, or with the protocol of a listener. `\xHH` is a raw byte. The file name selects the scenario:
//!
//! - `secured`: the node requires a token.
//! - `limited`: the tenant is over its rate limit.
//! - `alone`: the node has no quorum.
//!
//! `GOLDEN=write` regenerates the responses. Review the diff before you commit it.

mod encodings;
mod heartbeat;
mod languages;
mod normalization;
mod record_loss;
mod rejections;
mod routes;
mod tenants;

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::Duration;

use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_until};
use futures_util::future::join_all;
use millpond_core::config::ListenerProtocol::{self, Forward, Gelf, GelfUdp, JsonLines, Syslog, SyslogUdp};
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use millpond_testbed::observe::ReadSource;
use millpond_testbed::ports::{IngestAddresses, exchange};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

const STREAMS: [ListenerProtocol; 4] = [Syslog, Forward, Gelf, JsonLines];
const HEADERS: [&str; 6] =
    ["content-type", "retry-after", "grpc-status", "grpc-message", "grpc-status-details-bin", "x-elastic-product"];

/// Prepares a single-shard cluster with listeners for these protocols, without starting it.
fn prepare_with_listeners(
    nodes: u64,
    settings: &str,
    protocols: &[ListenerProtocol],
) -> (TestCluster, IngestAddresses) {
    let mut world = TestCluster::prepare_shards(nodes, 1, "", "");
    let ports = IngestAddresses::of(&world.cluster);
    let listeners: String = protocols.iter().map(|protocol| ports.listener(*protocol)).collect();
    world.cluster.set_settings(&format!("{settings}\n{listeners}")).unwrap();
    for node in &mut world.cluster.nodes {
        node.wrapper = vec!["env".into(), "TZ=CET-1".into()];
    }
    (world, ports)
}

fn unescaped(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let first = parts.next().unwrap().bytes();
    first
        .chain(
            parts.flat_map(|part| [u8::from_str_radix(&part[..2], 16).unwrap()].into_iter().chain(part[2..].bytes())),
        )
        .collect()
}

fn escaped(bytes: &[u8]) -> String {
    let one = |byte: &u8| {
        if (b' '..=b'~').contains(byte) || *byte == b'\n' { char::from(*byte).into() } else { format!("\\x{byte:02x}") }
    };
    bytes.iter().map(one).collect()
}

/// Sends a golden request, and returns the formatted response.
async fn send_golden_request(world: &TestCluster, ports: &IngestAddresses, request: &str) -> String {
    let (header, body) = request.split_once("\n\n").unwrap_or((request, ""));
    let (mut lines, body) = (header.lines(), unescaped(body));
    let first = lines.next().unwrap();
    let Some((method, path)) = first.split_once(' ') else {
        let protocol = STREAMS.into_iter().find(|protocol| protocol.name() == first).unwrap();
        // If the node closes a connection with unread data, the connection is reset.
        let answer = exchange(&ports.address(protocol, 1), &body).await.unwrap_or_default();
        return format!("closed after \"{}\"\n", escaped(&answer));
    };
    let headers: Vec<(&str, &str)> = lines.map(|line| line.split_once(": ").unwrap()).collect();
    let answer =
        world.client.request(method.parse().unwrap(), &(world.url(1) + path), &headers, body.into()).await.unwrap();
    let shown =
        HEADERS.iter().filter_map(|name| Some(format!("{name}: {}\n", answer.headers.get(*name)?.to_str().unwrap())));
    format!("{}\n{}\n{}\n", answer.status.as_u16(), shown.collect::<String>(), escaped(&answer.body).trim_end())
}

/// Formats the records from offset `from` onward, and advances `from` past them. A timestamp assigned at ingest is shown as `now`.
async fn stored(world: &TestCluster, from: &mut usize) -> String {
    let mut shown = String::new();
    for line in world.get(1, &format!("/api/v1/shards/0/records?from={from}")).await.text().lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        let time: i64 = record["timestamp"].to_string().trim_matches('"').parse().unwrap();
        let time =
            if crate::harness::now().abs_diff(time) < 600_000_000_000 { "now".to_owned() } else { time.to_string() };
        writeln!(shown, "\nstored {time} {}\n  {}\n  {}", record["line"], record["labels"], record["metadata"])
            .unwrap();
        *from += 1;
    }
    shown
}

async fn check_golden_files(world: &TestCluster, ports: &IngestAddresses, scenario: &str) {
    let mut files = crate::harness::files(&crate::harness::repository().join("tests/golden/protocols"), "txt");
    let scenario_of =
        |name: &str| ["secured", "limited", "alone"].into_iter().find(|word| name.contains(word)).unwrap_or_default();
    files.retain(|file| scenario_of(file.file_name().unwrap().to_str().unwrap()) == scenario);
    files.sort();
    assert!(files.len() >= 6, "golden files are missing");
    let mut offset = 0;
    let wait = regex::Regex::new(r"(retry-after: |request in |details-bin: )[\w+/]+").unwrap();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let (request, expected) = text.split_once("\n---\n").unwrap();
        let mut answer = send_golden_request(world, ports, request).await;
        if scenario.is_empty() {
            answer += &stored(world, &mut offset).await;
        } else if scenario == "limited" {
            // Mask the retry delay in the rate limit response, because it varies between runs.
            answer = wait.replace_all(&answer, "${1}N").into_owned();
        }
        if std::env::var("GOLDEN").is_ok_and(|value| value == "write") {
            std::fs::write(&file, format!("{request}\n---\n{answer}")).unwrap();
        } else {
            assert_eq!(answer, expected, "{}", file.display());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_gets_its_golden_response_and_stores_its_golden_records() {
    let (mut world, ports) = prepare_with_listeners(1, "", &STREAMS);
    world.start_all().await;
    // The partial success cases need a tenant whose records are rejected.
    world.run(&["tenant", "set", "full", "--streams", "0", "--node", &world.url(1)]).await;
    check_golden_files(&world, &ports, "").await;
    world.run(&["tenant", "set", "slow", "--rate", "10B", "--node", &world.url(1)]).await;
    wait_until("the tenant is over its rate limit", WAIT_TIMEOUT, || async {
        let answer = world.post_with(1, "/api/v1/records", &[("x-scope-orgid", "slow")], "x".repeat(100_000)).await;
        (answer.status == 429).then_some(()).ok_or(answer.text())
    })
    .await;
    check_golden_files(&world, &ports, "limited").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_listeners_do_not_delay_shutdown() {
    let (mut world, _) = prepare_with_listeners(1, "", &STREAMS);
    world.start_all().await;
    world.stop_node(1).await;
    let log = world.cluster.node(1).log_tail();
    assert!(!log.contains("did not finish in time"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_returns_a_retryable_error_on_each_protocol() {
    let (mut world, ports) = prepare_with_listeners(3, "", &[]);
    world.cluster.node(1).start().unwrap();
    wait_until("the node listens", WAIT_TIMEOUT, || world.node_report(1)).await;
    check_golden_files(&world, &ports, "alone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_requires_authentication_stores_nothing_from_unauthenticated_senders() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[]);
    let key = world.cluster.nodes[0].data.with_extension("key");
    std::fs::write(&key, "right").unwrap();
    let listeners = [Syslog, Gelf, Forward].map(|protocol| ports.listener(protocol)).concat();
    world.cluster.set_settings(&format!("authentication = true\n{listeners}shared_key_file = {key:?}\n")).unwrap();
    world.start_all().await;
    check_golden_files(&world, &ports, "secured").await;
    let record = rmp_serde::to_vec(&json!(["tag", 0, { "log": "stranger" }])).unwrap();
    let ping = rmp_serde::to_vec(&["PING", "web-1", "salt", "wrong", "", ""]).unwrap();
    let forward = ports.address(Forward, 1);
    assert!(escaped(&exchange(&forward, &ping).await.unwrap()).contains("PONG\\xc2\\xb7the shared key is wrong"));
    drop(exchange(&forward, &[&record[..], &record].concat()).await);
    let (admin, url) = (world.cluster.nodes[0].data.join("admin.key"), world.url(1));
    let all = wait_until("the audit log records the rejections", WAIT_TIMEOUT, || async {
        let (query, admin) = ("{service_name=~\".+\"}", admin.to_str().unwrap());
        let all = world.run(&["query", query, "--tenant", "audit|fake", "--node", &url, "--token-file", admin]).await;
        if all.contains("no PING") && all.contains("presented no certificate") { Ok(all) } else { Err(all) }
    })
    .await;
    assert!(!all.contains("stranger"), "{all}");
}

fn body(wire_protocol: IngestWireFormat, texts: &[String]) -> bytes::Bytes {
    let sample = |text| SampleRecord { time: crate::harness::now(), service: "api", text, fields: Vec::new() };
    wire_protocol.encode(&texts.iter().map(String::as_str).map(sample).collect::<Vec<_>>())
}

/// Sends requests round-robin to `nodes` until `ends` is set, and retries each until it succeeds. Returns all lines that were sent.
async fn run_sender(
    world: &(IngestAddresses, millpond_client::http::Client),
    wire_protocol: IngestWireFormat,
    nodes: &[usize],
    (answered, ends): (&Cell<u64>, &Cell<bool>),
) -> Vec<String> {
    let (mut all, mut nodes) = (Vec::new(), nodes.iter().cycle());
    while !ends.get() {
        let texts: Vec<String> = (all.len()..all.len() + 10).map(|at| format!("{wire_protocol:?} {at}")).collect();
        let body = body(wire_protocol, &texts);
        // Send each request twice, as a client would after a lost response. Syslog has no responses, so it is sent once.
        for _ in 0..if wire_protocol == IngestWireFormat::Syslog { 1 } else { 2 } {
            wait_until("the request is stored", WAIT_TIMEOUT, || {
                let sent = world.0.send(&world.1, wire_protocol, *nodes.next().unwrap(), body.clone());
                async { sent.await.map_err(|error| error.to_string()) }
            })
            .await;
        }
        all.extend(texts);
        answered.set(answered.get() + 1);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_stores_each_record_once_across_a_leader_failure() {
    let (mut world, ports) = prepare_with_listeners(3, "", &[Syslog, Forward, Gelf, SyslogUdp, GelfUdp]);
    world.start_all().await;
    let leader = world.wait_for_leaders().await[0].leader.unwrap();
    let (survivor, way, ends) = (leader % 3 + 1, (ports.clone(), world.client.clone()), Cell::new(false));
    let (answered, surviving) = (vec![Cell::new(0); IngestWireFormat::all().len()], [survivor as usize]);
    let senders = IngestWireFormat::all().iter().zip(&answered).map(|(wire_protocol, answered)| {
        run_sender(
            &way,
            *wire_protocol,
            if *wire_protocol == IngestWireFormat::Syslog { &surviving } else { &[1, 2, 3] },
            (answered, &ends),
        )
    });
    let wait_for_progress = async || {
        answered.iter().for_each(|count| count.set(0));
        wait_until("every sender makes progress", WAIT_TIMEOUT, || async {
            answered.iter().all(|count| count.get() > 3).then_some(()).ok_or(format!("{answered:?}"))
        })
        .await;
    };
    let unanswered = ["in a syslog datagram", "in a GELF datagram", "in a GELF stream"].map(str::to_owned);
    let failover = async {
        wait_for_progress().await;
        let create = async |world: &TestCluster| {
            world.post(survivor, "/logs/_create/7", "application/json", r#"{"message":"with an id"}"#).await.status
        };
        assert_eq!(create(&world).await, 201);
        world.cluster.node(leader).kill().unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket
            .send_to(&body(IngestWireFormat::Syslog, &unanswered[..1]), ports.address(SyslogUdp, survivor))
            .await
            .unwrap();
        socket
            .send_to(&body(IngestWireFormat::Gelf, &unanswered[1..2]), ports.address(GelfUdp, survivor))
            .await
            .unwrap();
        exchange(&ports.address(Gelf, survivor), &body(IngestWireFormat::Gelf, &unanswered[2..])).await.unwrap();
        wait_for_progress().await;
        assert_eq!(create(&world).await, 409);
        ends.set(true);
    };
    let mut sent = tokio::join!(join_all(senders), failover).0.concat();
    sent.extend(unanswered);
    sent.push("with an id".to_owned());
    sent.sort();
    wait_until("each record is stored once", WAIT_TIMEOUT, || async {
        let mut found = world.shard_lines(survivor, 0, ReadSource::Leader).await.map_err(|error| error.to_string())?;
        found.sort();
        (found == sent).then_some(()).ok_or(format!("{} of {}", found.len(), sent.len()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_syslog_gets_backpressure_and_fluent_acknowledgements_are_delayed() {
    let (mut world, ports) = prepare_with_listeners(3, "", &STREAMS);
    world.start_all().await;
    [2, 3].into_iter().for_each(|id| world.cluster.node(id).kill().unwrap());
    let connect = async |protocol| TcpStream::connect(ports.address(protocol, 1)).await.unwrap();
    let (mut syslog, mut fluent) = (connect(Syslog).await, connect(Forward).await);
    fluent.write_all(&body(IngestWireFormat::Forward, &["fluent".to_owned()])).await.unwrap();
    let (line, mut written) = (format!("<14>{}\n", "the same text ".repeat(700)), 0);
    while let Ok(bytes) =
        tokio::time::timeout(Duration::from_secs(3), syslog.write(&line.as_bytes()[written % line.len()..])).await
    {
        written += bytes.unwrap();
        assert!(written < 48 << 20, "the node keeps reading data that it cannot store");
    }
    assert!(
        fluent.try_read(&mut [0]).is_err(),
        "the chunk must not be acknowledged, and the connection must stay open"
    );
    world.start_all().await;
    assert_eq!(fluent.read_u8().await.unwrap(), 0x81);
    syslog.write_all(&line.as_bytes()[written % line.len()..]).await.unwrap();
    syslog.shutdown().await.unwrap();
    syslog.read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(world.leader_lines(1, 0).await.len(), written / line.len() + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journal_over_the_request_limit_is_stored_once_after_an_interrupted_upload() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[]);
    world.start_all().await;
    let texts: Vec<String> = (0..2_000).map(|at| format!("{at} {}", "history ".repeat(1_200))).collect();
    let journal = body(IngestWireFormat::Journald, &texts);
    assert!(journal.len() > millpond_core::limits::REQUEST_BYTES_MAX);
    let header = format!(
        "POST /upload HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/vnd.fdo.journal\r\ncontent-length: {}\r\n\r\n",
        journal.len()
    );
    drop(
        exchange(world.url(1).trim_start_matches("http://"), &[header.as_bytes(), &journal[..5_000_000]].concat())
            .await,
    );
    assert!(!world.leader_lines(1, 0).await.is_empty(), "the upload must be stored incrementally");
    ports.send(&world.client, IngestWireFormat::Journald, 1, journal.clone()).await.unwrap();
    assert!(world.leader_lines(1, 0).await == texts);
    assert_eq!(world.post(1, "/_bulk", "application/json", journal).await.status, 413);
}
