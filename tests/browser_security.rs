//! CORS, CSRF and DNS rebinding protection, tested over raw sockets with the headers that browsers send.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{TestCluster, now};

const JSON: &str = "content-type: application/json";
const FORM: &str = "content-type: application/x-www-form-urlencoded";
const TEXT: &str = "content-type: text/plain;charset=UTF-8";
const FOREIGN: [&str; 4] =
    ["origin: http://127.0.0.1:8000", "origin: https://evil.example", "origin: null", "origin: http://localhost"];
const HANDSHAKE: [&str; 4] = [
    "connection: upgrade",
    "upgrade: websocket",
    "sec-websocket-version: 13",
    "sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==",
];
const TAIL: &str = "GET /loki/api/v1/tail?query=%7Ba%3D%22b%22%7D";
const PUSH: &str = "POST /loki/api/v1/push";
const RECORDS: &str = "POST /api/v1/records";
const CRASH: &str = "POST /api/v1/tree/placer/crash";

/// A raw response, in lower case because header names are case-insensitive.
struct LowercaseResponse(String);

impl LowercaseResponse {
    fn status(&self) -> u16 {
        let code = self.0.strip_prefix("http/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
        code.unwrap_or_else(|| panic!("no status in {:?}", self.0))
    }

    fn contains(&self, words: &str) -> bool {
        self.0.contains(words)
    }
}

/// Sends one request with only these headers and `content-length`.
async fn send_request(world: &TestCluster, line: &str, headers: &[&str], body: &str) -> LowercaseResponse {
    let mut socket = TcpStream::connect(world.url(1).replace("http://", "")).await.unwrap();
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let request = format!("{line} HTTP/1.1\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let whole = async {
        while !is_complete(&answer) {
            assert_ne!(socket.read_buf(&mut answer).await.unwrap(), 0, "{line}: {}", String::from_utf8_lossy(&answer));
        }
    };
    timeout(Duration::from_secs(20), whole).await.unwrap_or_else(|_| panic!("{line}: no response"));
    LowercaseResponse(String::from_utf8_lossy(&answer).to_lowercase())
}

/// Returns whether a response includes its whole body, according to `content-length`.
fn is_complete(answer: &[u8]) -> bool {
    let text = String::from_utf8_lossy(answer).to_lowercase();
    let Some((header, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = header.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    body.len() >= length.unwrap_or(0)
}

fn host(world: &TestCluster) -> String {
    world.url(1).replace("http://", "host: ")
}

fn record(app: &str) -> String {
    format!(r#"{{"timestamp":{},"line":"x","labels":{{"service_name":"{app}"}}}}"#, now())
}

fn push(app: &str) -> String {
    format!(r#"{{"streams":[{{"stream":{{"service_name":"{app}"}},"values":[["{}","x"]]}}]}}"#, now())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cross_origin_page_cannot_change_state_or_open_a_tail() {
    let world = TestCluster::start(1, "fault_injection = true\n").await;
    let (host, backup_target) = (host(&world), world.dir.path().join("kept"));
    let backup = format!(r#"{{"url":"file://{}"}}"#, backup_target.display());
    for origin in FOREIGN {
        for (line, kind, body) in [
            (PUSH, JSON, push("page")),
            (RECORDS, TEXT, record("page")),
            (CRASH, TEXT, String::new()),
            ("POST /api/v1/backup", TEXT, backup.clone()),
            ("POST /api/v1/backup", JSON, backup.clone()),
            ("POST /api/v1/nodes/1/drain", JSON, String::new()),
        ] {
            let response = send_request(&world, line, &[&host, origin, kind], &body).await;
            assert_eq!(response.status(), 403, "{line}, {origin}: {}", response.0);
        }
        let tail = send_request(&world, TAIL, &[&[host.as_str(), origin], &HANDSHAKE[..]].concat(), "").await;
        assert_eq!(tail.status(), 403, "{origin}: {}", tail.0);
        let read = send_request(&world, "GET /api/v1/tree", &[&host, origin], "").await;
        assert!(
            read.status() == 200 && !read.contains("access-control-"),
            "the response must not have CORS headers: {}",
            read.0
        );
        let preflight_headers = ["access-control-request-method: POST", "access-control-request-headers: content-type"];
        let preflight = send_request(
            &world,
            "OPTIONS /loki/api/v1/push",
            &[&[host.as_str(), origin], &preflight_headers[..]].concat(),
            "",
        )
        .await;
        assert!(!preflight.contains("access-control-"), "{origin}: {}", preflight.0);
    }
    assert_eq!(world.query(1, r#"{service_name="page"}"#).await, Vec::<String>::new());
    assert!(!backup_target.exists(), "no backup may be created");
    assert!(world.get(1, "/metrics").await.text().contains("millpond_actor_restarts_total{actor=\"placer\"} 0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_origin_pages_and_non_browser_clients_are_allowed() {
    let world = TestCluster::start(1, "fault_injection = true\n").await;
    let host = host(&world);
    let own = world.url(1).replace("http://", "origin: http://");
    let backup_target = |name: &str| format!(r#"{{"url":"file://{}/{name}"}}"#, world.dir.path().display());
    // Behind a TLS proxy the origin has a different scheme, and neither the `Origin` nor the `Host` header has a port.
    for (host, origin) in [(host.as_str(), own.as_str()), ("host: localhost", "origin: https://localhost")] {
        let request_headers = [host, origin, JSON];
        assert_eq!(send_request(&world, PUSH, &request_headers, &push("own")).await.status(), 204);
        assert_eq!(send_request(&world, RECORDS, &request_headers, &record("own")).await.status(), 200);
        assert_eq!(
            send_request(&world, TAIL, &[&request_headers[..2], &HANDSHAKE[..]].concat(), "").await.status(),
            101
        );
        let untyped = send_request(&world, RECORDS, &[host, origin, TEXT], &record("own")).await;
        assert!(untyped.status() == 415 && untyped.contains("application/json"), "{}", untyped.0);
        assert_eq!(send_request(&world, CRASH, &request_headers[..2], "").await.status(), 415);
    }
    // The content types that `curl` and scripts send, including their defaults.
    for kind in [JSON, FORM, "x-no: type"] {
        assert_eq!(send_request(&world, RECORDS, &[&host, kind], &record("program")).await.status(), 200, "{kind}");
        let crashed = send_request(&world, CRASH, &[&host, kind], "").await.status();
        assert!([202, 409].contains(&crashed), "{kind}: {crashed}");
        let begun = send_request(&world, "POST /api/v1/backup", &[&host, kind], &backup_target("a")).await.status();
        assert!([202, 409].contains(&begun), "{kind}: {begun}");
    }
    assert_eq!(send_request(&world, "POST /api/v1/backup", &[&host, TEXT], &backup_target("b")).await.status(), 415);
    assert_eq!(send_request(&world, TAIL, &[&[host.as_str()], &HANDSHAKE[..]].concat(), "").await.status(), 101);
    assert_eq!(world.query(1, r#"{service_name="program"}"#).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_allowed_origin_can_only_send_records() {
    let world = TestCluster::start(1, "allowed_origins = [\"https://shop.example\"]\nfault_injection = true\n").await;
    let host = host(&world);
    let page = [host.as_str(), "origin: https://shop.example"];
    let preflight_headers =
        ["access-control-request-method: POST", "access-control-request-headers: content-type,traceparent"];
    let preflight =
        send_request(&world, "OPTIONS /loki/api/v1/push", &[&page[..], &preflight_headers[..]].concat(), "").await;
    assert_eq!(preflight.status(), 204, "{}", preflight.0);
    for header in [
        "access-control-allow-origin: https://shop.example\r\n",
        "access-control-allow-methods: post\r\n",
        "access-control-allow-headers: content-type,traceparent\r\n",
        "access-control-allow-credentials: true\r\n",
        "vary: origin\r\n",
    ] {
        assert!(preflight.contains(header), "{header}: {}", preflight.0);
    }
    let readable = "access-control-allow-origin: https://shop.example\r\n";
    for (line, kind, body, status) in [
        (PUSH, JSON, push("shop"), 204),
        (RECORDS, JSON, record("shop"), 200),
        (PUSH, JSON, "{".to_owned(), 400),
        (RECORDS, TEXT, record("shop"), 415),
    ] {
        let response = send_request(&world, line, &[&page[..], &[kind]].concat(), &body).await;
        assert!(response.status() == status && response.contains(readable), "{line}, {status}: {}", response.0);
    }
    assert_eq!(world.query(1, r#"{service_name="shop"}"#).await.len(), 2);
    assert_eq!(send_request(&world, CRASH, &[&page[..], &[JSON]].concat(), "").await.status(), 403);
    assert_eq!(send_request(&world, TAIL, &[&page[..], &HANDSHAKE[..]].concat(), "").await.status(), 403);
    let read = send_request(&world, "GET /loki/api/v1/labels", &page, "").await;
    assert!(!read.contains("access-control-"), "the origin may write but not read: {}", read.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_only_its_own_host_names() {
    let world = TestCluster::start(1, "hosts = [\"logs.example.com\"]\n").await;
    let labels = "GET /loki/api/v1/labels";
    for host in
        ["127.0.0.1", "10.1.2.3:80", "[::1]:3100", "LOCALHOST:1", "a.localhost", "node-1", "Logs.Example.com.:3100", ""]
    {
        assert_eq!(send_request(&world, labels, &[&format!("host: {host}")], "").await.status(), 200, "{host}");
    }
    assert_eq!(
        send_request(&world, "GET /ready", &[], "").await.status(),
        200,
        "a health check may omit the Host header"
    );
    for host in
        ["rebound.example:3100", "example.com", "logs.example.com.evil.example", "x", "127.0.0.1.evil.example", "a b"]
    {
        for (line, kind, body) in [(labels, "accept: */*", String::new()), (PUSH, JSON, push("rebound"))] {
            let response = send_request(&world, line, &[&format!("host: {host}"), kind], &body).await;
            assert!(response.status() == 421 && response.contains("add the name to `hosts`"), "{host}: {}", response.0);
        }
    }
    assert_eq!(send_request(&world, labels, &["host: localhost", "host: x"], "").await.status(), 400);
    assert_eq!(world.query(1, r#"{service_name="rebound"}"#).await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_port_completes_a_host_header_without_one_and_nothing_else() {
    let world = TestCluster::start(1, "").await;
    for (host, forwarded, origin, status) in [
        ("localhost", "x-forwarded-port: 8080", "http://localhost:8080", 101),
        ("localhost", "x-forwarded-port: 8080, 81", "http://localhost:8080", 101),
        ("localhost", "x-forwarded-host: localhost:8443", "https://localhost:8443", 101),
        // A load balancer terminates TLS in front of the proxy.
        ("localhost", "x-forwarded-port: 80", "https://localhost", 101),
        ("localhost", "x-forwarded-port: none", "http://localhost", 101),
        ("localhost", "accept: */*", "http://localhost:8080", 403),
        ("localhost", "x-forwarded-port: 8080", "http://localhost:9090", 403),
        ("localhost", "x-forwarded-port: 8080", "http://localhost", 403),
        ("localhost", "x-forwarded-port: 8080", "http://evil.example:8080", 403),
        ("localhost", "x-forwarded-host: evil.example:8080", "http://evil.example:8080", 403),
        ("localhost", "x-forwarded-host: evil.example:8080", "http://localhost:8080", 403),
        ("localhost:3100", "x-forwarded-port: 8080", "http://localhost:8080", 403),
    ] {
        let (host, origin) = (format!("host: {host}"), format!("origin: {origin}"));
        let response = send_request(&world, TAIL, &[&[&host, &origin, forwarded], &HANDSHAKE[..]].concat(), "").await;
        assert_eq!(response.status(), status, "{host}, {forwarded}, {origin}: {}", response.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_can_fetch_the_reason_why_its_websocket_is_rejected() {
    let world = TestCluster::start(1, "").await;
    let page = "x-millpond-websocket-origin: http://localhost:8080";
    for (headers, cause) in [
        (["host: localhost", "accept: */*"], "`localhost` has no port. if the page"),
        (["host: localhost", "x-forwarded-port: 81"], "the proxy reports port 81"),
        (["host: 127.0.0.1:3100", "accept: */*"], "header is `127.0.0.1:3100`"),
    ] {
        for line in [TAIL, "GET /api/v1/live"] {
            let response = send_request(&world, line, &[&headers[..], &[page]].concat(), "").await;
            assert!(response.status() == 403 && response.contains(cause), "{line}: {}", response.0);
        }
    }
    let host = "host: localhost:8080";
    assert_eq!(send_request(&world, "GET /api/v1/live", &[host, page], "").await.status(), 200);
    let foreign = send_request(&world, PUSH, &[host, page, FOREIGN[1], JSON], &push("page")).await;
    assert_eq!(foreign.status(), 403, "the header must not override `Origin`");
    let stripped = send_request(&world, TAIL, &[&[host], &HANDSHAKE[2..]].concat(), "").await;
    assert!(stripped.status() == 400 && stripped.contains("a proxy must forward the `upgrade`"), "{}", stripped.0);
}
