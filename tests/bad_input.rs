//! Malformed, oversized and slow requests, some over raw sockets. Each gets the right status, and the node keeps serving.

use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use millpond_client::http::{HttpResponse, PushStreamEncoder, encode};
use millpond_core::limits::HEADER_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{TestCluster, now};

const PUSH: &str = "/loki/api/v1/push";
const RECORDS: &str = "/api/v1/records";
const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";
const NDJSON: &str = "application/x-ndjson";

/// Sends raw bytes, and returns everything that the node sends before it closes the connection.
async fn send_raw(world: &TestCluster, bytes: &[u8], within: Duration) -> String {
    let address = world.url(1).replace("http://", "");
    let mut socket = TcpStream::connect(address).await.unwrap();
    // The node may respond and close the connection before it has read the whole request.
    let _ = socket.write_all(bytes).await;
    let mut answer = Vec::new();
    let read = timeout(within, socket.read_to_end(&mut answer)).await;
    assert!(
        read.is_ok(),
        "the connection was not closed within {within:?}; got {:?}",
        String::from_utf8_lossy(&answer)
    );
    String::from_utf8_lossy(&answer).into_owned()
}

fn status_of(answer: &str) -> u16 {
    let code = answer.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
    code.unwrap_or_else(|| panic!("no status in {answer:?}"))
}

fn assert_status(name: &str, answer: &HttpResponse, status: u16) {
    assert_eq!(answer.status.as_u16(), status, "{name}: {}", answer.text());
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn json_push(line: &str, timestamp: i64) -> String {
    serde_json::json!({"streams": [{"stream": {"service_name": "bad"}, "values": [[timestamp.to_string(), line]]}]})
        .to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_bodies_get_400_and_store_nothing() {
    let world = TestCluster::start(1, "").await;
    let deep = format!("{}1{}", "[".repeat(100_000), "]".repeat(100_000));
    let cases: [(&str, &str, &str, Bytes); 9] = [
        ("json cut off", JSON, "", r#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]"#.into()),
        ("json of another shape", JSON, "", r#"{"streams":[{"stream":{"a":"b"},"values":[["1"]]}]}"#.into()),
        ("numeric timestamp", JSON, "", r#"{"streams":[{"stream":{"a":"b"},"values":[[1,"x"]]}]}"#.into()),
        ("nesting bomb", JSON, "", deep.into()),
        ("bad snappy", PROTOBUF, "", Bytes::from_static(&[0xff; 64])),
        ("bad protobuf", PROTOBUF, "", snap::raw::Encoder::new().compress_vec(&[0xff; 64]).unwrap().into()),
        ("bad gzip", JSON, "gzip", "not gzip".into()),
        ("bad deflate", JSON, "deflate", Bytes::from_static(&[0xff; 64])),
        ("bad zstd", JSON, "zstd", "not zstd".into()),
    ];
    for (name, content_type, encoding, body) in cases {
        let mut headers = vec![("content-type", content_type)];
        if !encoding.is_empty() {
            headers.push(("content-encoding", encoding));
        }
        let answer = world.post_with(1, PUSH, &headers, body).await;
        assert_status(name, &answer, 400);
        assert!(!answer.text().is_empty(), "{name}: the response must explain the error");
    }
    assert_eq!(world.query(1, r#"{service_name=~".+"}"#).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_bodies_get_413_before_and_after_decompression() {
    let world = TestCluster::start(1, "").await;
    let header = format!("POST {PUSH} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {JSON}\r\nconnection: close\r\n");
    let declared =
        send_raw(&world, format!("{header}content-length: {}\r\n\r\n", 17 << 20).as_bytes(), Duration::from_secs(20))
            .await;
    assert_eq!(status_of(&declared), 413, "declared: {declared}");
    let mut chunked = format!("{header}transfer-encoding: chunked\r\n\r\n").into_bytes();
    for _ in 0..17 {
        chunked.extend_from_slice(b"100000\r\n");
        chunked.resize(chunked.len() + (1 << 20), b'x');
        chunked.extend_from_slice(b"\r\n");
    }
    chunked.extend_from_slice(b"0\r\n\r\n");
    let grown = send_raw(&world, &chunked, Duration::from_secs(20)).await;
    assert_eq!(status_of(&grown), 413, "chunked: {grown}");

    let bomb = gzip(&vec![b' '; 80 << 20]);
    let headers = [("content-type", JSON), ("content-encoding", "gzip")];
    assert_status("gzip bomb", &world.post_with(1, PUSH, &headers, bomb).await, 413);
    let bomb = zstd::encode_all(&vec![b' '; 80 << 20][..], 3).unwrap();
    let headers = [("content-type", JSON), ("content-encoding", "zstd")];
    assert_status("zstd bomb", &world.post_with(1, PUSH, &headers, bomb).await, 413);
    // A Snappy block that declares a length over the limit and has no data.
    let promise = [0xff, 0xff, 0xff, 0xff, 0x0f];
    let status = world.post(1, PUSH, PROTOBUF, promise.to_vec()).await.status;
    assert!([StatusCode::PAYLOAD_TOO_LARGE, StatusCode::BAD_REQUEST].contains(&status), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_request_lines_and_headers_get_the_right_status() {
    let world = TestCluster::start(1, "").await;
    let body = json_push("x", now());
    assert_status("unknown path", &world.get(1, "/loki/api/v2/nothing").await, 404);
    assert_status("wrong method", &world.get(1, PUSH).await, 405);
    let answer = world.post_with(1, PUSH, &[("content-type", JSON), ("content-encoding", "br")], body.clone()).await;
    assert_status("unknown encoding", &answer, 415);
    assert_status("wrong content type", &world.post(1, RECORDS, "image/png", "{}").await, 415);
    assert_status("no content type", &world.post_with(1, PUSH, &[], body).await, 400);
    let within = Duration::from_secs(20);
    let uri = format!("GET /{} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n", "x".repeat(40 << 10));
    assert_eq!(status_of(&send_raw(&world, uri.as_bytes(), within).await), 414);
    let header = format!(
        "GET /ready HTTP/1.1\r\nhost: localhost\r\nx-much: {}\r\nconnection: close\r\n\r\n",
        "x".repeat(80 << 10)
    );
    assert_eq!(status_of(&send_raw(&world, header.as_bytes(), within).await), 431);
    assert_eq!(status_of(&send_raw(&world, b"NONSENSE\r\n\r\n", within).await), 400);
    assert!(world.get(1, "/ready").await.status.is_success());
}

/// Sends two requests over one connection, and idles past the header timeout after each. The node must neither send anything nor close the
/// connection meanwhile.
async fn request_twice_with_idle_gap(world: &TestCluster) {
    let mut socket = TcpStream::connect(world.url(1).replace("http://", "")).await.unwrap();
    let mut answer = vec![0; 4_096];
    for _ in 0..2 {
        socket.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let read = socket.read(&mut answer).await.unwrap();
        assert_eq!(status_of(&String::from_utf8_lossy(&answer[..read])), 200);
        let unasked = timeout(HEADER_TIMEOUT + Duration::from_secs(2), socket.read(&mut answer)).await;
        assert!(unasked.is_err(), "{unasked:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_headers_and_bodies_get_408_but_idle_connections_stay_open() {
    let world = TestCluster::start(1, "").await;
    let body =
        format!("POST {PUSH} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {JSON}\r\ncontent-length: 100\r\n\r\n{{");
    let (headers, body, ()) = tokio::join!(
        send_raw(&world, b"POST /loki/api/v1/push HTTP/1.1\r\nhost: localhost\r\n", Duration::from_secs(25)),
        send_raw(&world, body.as_bytes(), Duration::from_secs(60)),
        request_twice_with_idle_gap(&world),
    );
    assert_eq!(status_of(&headers), 408, "headers: {headers}");
    assert_eq!(status_of(&body), 408, "body: {body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partly_invalid_push_gets_400_and_stores_the_valid_records() {
    let world = TestCluster::start(1, "").await;
    let mut stream = PushStreamEncoder::new(r#"{service_name="partly"}"#);
    stream.push(now(), "good before", []);
    stream.push(now(), &"x".repeat((256 << 10) + 1), []);
    stream.push(now() + 3_600_000_000_000, "an hour ahead", []);
    stream.push(now(), "good after", []);
    let labels: Vec<String> = (0..16).map(|at| format!("l{at}=\"v\"")).collect();
    let mut many = PushStreamEncoder::new(format!("{{{}}}", labels.join(",")));
    many.push(now(), "too many labels", []);
    let mut long = PushStreamEncoder::new(format!(r#"{{service_name="{}"}}"#, "x".repeat(3_000)));
    long.push(now(), "too long a label", []);
    let answer = world.post(1, PUSH, PROTOBUF, encode([&stream, &many, &long])).await;
    assert_status("partly invalid", &answer, 400);
    assert_eq!(world.query(1, r#"{service_name="partly"}"#).await, ["good before", "good after"]);
    assert_eq!(world.query(1, r#"{l0="v"}"#).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_native_batch_is_atomic_unless_partial_is_set() {
    let world = TestCluster::start(1, "").await;
    let line =
        |text: &str| format!(r#"{{"timestamp":{},"line":"{text}","labels":{{"service_name":"native"}}}}"#, now());
    let body = format!("{}\n{{\"timestamp\":\n{}\n", line("one"), line("two"));
    let answer = world.post(1, RECORDS, NDJSON, body.clone()).await;
    assert_status("a bad line", &answer, 400);
    let refused: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
    assert_eq!(refused["refused"][0]["line"], 2, "{refused}");
    assert!(refused["refused"][0]["column"].is_u64(), "{refused}");
    assert_eq!(world.query(1, r#"{service_name="native"}"#).await, Vec::<String>::new());
    world.post(1, &format!("{RECORDS}?partial=true"), NDJSON, body).await;
    assert_eq!(world.query(1, r#"{service_name="native"}"#).await, ["one", "two"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_deduplicates_retries_and_rejects_a_different_body() {
    let world = TestCluster::start(1, "").await;
    let body = |text: &str| {
        format!(r#"{{"timestamp":5,"line":"{text}","labels":{{"service_name":"keyed"}}}}"#)
            .replace('5', &now().to_string())
    };
    let (first, other) = (body("one"), body("two"));
    let headers = [("content-type", NDJSON), ("idempotency-key", "key-1")];
    for _ in 0..3 {
        let answer = world.post_with(1, RECORDS, &headers, first.clone()).await;
        assert!(answer.status.is_success(), "{}: {}", answer.status, answer.text());
    }
    assert_status("another body", &world.post_with(1, RECORDS, &headers, other).await, 422);
    assert_eq!(world.query(1, r#"{service_name="keyed"}"#).await, ["one"]);
    // An identical push is a retry, but a repeated line within one push is not.
    let mut stream = PushStreamEncoder::new(r#"{service_name="again"}"#);
    stream.push(now(), "repeated", []);
    stream.push(now(), "repeated", []);
    let push = encode([&stream]);
    for _ in 0..3 {
        assert_status("a retry", &world.post(1, PUSH, PROTOBUF, push.clone()).await, 204);
    }
    assert_eq!(world.query(1, r#"{service_name="again"}"#).await, ["repeated", "repeated"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_queries_get_400_with_an_explanation() {
    let world = TestCluster::start(1, "").await;
    let query = |query: &str, rest: &str| format!("/loki/api/v1/query_range?query={query}{rest}");
    let cases = [
        ("syntax", query("%7Ba%3D", "")),
        ("empty selector", query("%7B%7D", "")),
        ("bad regex", query("%7Ba%3D~%22%28%22%7D", "")),
        ("limit", query("%7Ba%3D%22b%22%7D", "&limit=5001")),
        ("points", query("rate%28%7Ba%3D%22b%22%7D%5B1m%5D%29", "&start=0&end=1000000&step=1s")),
        ("range", query("%7Ba%3D%22b%22%7D", "&start=2000&end=1000")),
        ("an instant log query", "/loki/api/v1/query?query=%7Ba%3D%22b%22%7D".to_owned()),
        ("too long", query(&"x".repeat(17 << 10), "")),
    ];
    for (name, path) in cases {
        let answer = world.get(1, &path).await;
        assert_status(name, &answer, 400);
        assert!(!answer.text().is_empty(), "{name}");
    }
    let answer = world.get(1, &query("%7Ba%3D", "")).await;
    assert!(answer.text().contains("line 1, col "), "{}", answer.text());
    assert!(answer.headers["content-type"].to_str().unwrap().starts_with("text/plain"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_returns_503_and_retries_store_no_duplicates() {
    let mut world = TestCluster::start(3, "").await;
    world.store(1, r#"{service_name="minority"}"#, &["before".to_owned()]).await;
    world.cluster.node(2).kill().unwrap();
    world.cluster.node(3).kill().unwrap();
    // The outcome of a write is unknown until the leader notices the lost quorum. After that, writes are rejected immediately.
    let body = json_push("maybe", now());
    crate::harness::wait_until("the push gets 503", Duration::from_secs(30), || async {
        let answer = world.post(1, PUSH, JSON, body.clone()).await;
        let wait = answer.headers.contains_key("retry-after");
        let good = answer.status == StatusCode::SERVICE_UNAVAILABLE && wait;
        if good { Ok(()) } else { Err(format!("{}, Retry-After: {wait}", answer.status)) }
    })
    .await;
    world.start_all().await;
    let stored = crate::harness::wait_until("the same push is stored", Duration::from_secs(30), || async {
        let answer = world.post(1, PUSH, JSON, body.clone()).await;
        if answer.status == StatusCode::NO_CONTENT { Ok(answer) } else { Err(answer.text()) }
    })
    .await;
    drop(stored);
    assert_eq!(world.query(1, r#"{service_name="bad"}"#).await, ["maybe"]);
    let shards = world.store(1, r#"{service_name="minority"}"#, &["after".to_owned()]).await;
    let lines = world.leader_lines(1, shards[0]).await;
    assert_eq!(lines.iter().filter(|line| *line == "before" || *line == "after").count(), 2);
}
