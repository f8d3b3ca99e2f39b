//! The example `cluster-config/nginx.conf`, tested with a real nginx in front of three nodes.

use std::fs;
use std::net::UdpSocket;
use std::process::Stdio;

use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::Method;
use millpond_client::http::HttpResponse;
use millpond_core::limits::REQUEST_BYTES_MAX;
use millpond_testbed::local::reserve_ports;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async};

use crate::harness::{TestCluster, WAIT_TIMEOUT, now, repository, wait_until};

const NGINX: &str = "/usr/sbin/nginx";
/// Runs in one foreground process, so that killing it leaves no workers, and writes only to its prefix directory.
const MAIN_CONFIG: &str = "daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    include millpond.conf;
}";
const HOST_WITH_PORT: &str = "proxy_set_header Host $http_host;";
const HOST_WITHOUT_PORT: &str = "proxy_set_header Host $host;";
const TAIL: &str = "/loki/api/v1/tail?query=%7Bservice_name%3D%22tailed%22%7D";
/// The origin of a page on another port of the proxy's host.
const NEIGHBOUR: &str = "http://127.0.0.1:1";

type WebSocket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// A running nginx with the example configuration.
struct Nginx<'a> {
    world: &'a TestCluster,
    url: String,
    _process: Child,
    _dir: TempDir,
    _port_reservation: Vec<UdpSocket>,
}

impl<'a> Nginx<'a> {
    /// Starts nginx with the example's addresses replaced by those of the test, and with each `(old, new)` edit applied.
    async fn start(world: &'a TestCluster, edits: &[(&str, &str)]) -> Self {
        let (ports, reservation) = reserve_ports(1).unwrap();
        let address = format!("127.0.0.1:{}", ports[0]);
        let mut config = fs::read_to_string(repository().join("cluster-config/nginx.conf")).unwrap();
        let mut replace = |old: &str, new: &str| {
            assert!(config.contains(old), "the example has no `{old}`");
            config = config.replace(old, new);
        };
        replace("127.0.0.1:8080;", &format!("{address};"));
        for (id, url) in (1..=3).zip(world.cluster.urls().iter().cycle()) {
            replace(&format!("127.0.0.1:310{id};"), &format!("{};", url.trim_start_matches("http://")));
        }
        edits.iter().for_each(|(old, new)| replace(old, new));
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("millpond.conf"), config).unwrap();
        fs::write(dir.path().join("nginx.conf"), MAIN_CONFIG).unwrap();
        let mut command = Command::new(NGINX);
        command.arg("-p").arg(dir.path()).args(["-c", "nginx.conf", "-e", "error.log"]);
        let process = command.stdin(Stdio::null()).kill_on_drop(true).spawn().expect("nginx-light is installed");
        let log = || fs::read_to_string(dir.path().join("error.log")).unwrap_or_default();
        wait_until("nginx listens", WAIT_TIMEOUT, || async { TcpStream::connect(&address).await.map_err(|_| log()) })
            .await;
        Self { world, url: format!("http://{address}"), _process: process, _dir: dir, _port_reservation: reservation }
    }

    async fn get(&self, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
        self.world.client.request(Method::GET, &format!("{}{path}", self.url), headers, Bytes::new()).await.unwrap()
    }

    /// Pushes lines as a page from `origin` would.
    async fn push(&self, prefix: &str, origin: &str, service: &str, lines: &[String]) -> HttpResponse {
        let values: Vec<_> = lines.iter().map(|line| [now().to_string(), line.clone()]).collect();
        let body = json!({"streams": [{"stream": {"service_name": service}, "values": values}]}).to_string();
        let url = format!("{}{prefix}/loki/api/v1/push", self.url);
        let headers = [("content-type", "application/json"), ("origin", origin)];
        self.world.client.request(Method::POST, &url, &headers, body.into()).await.unwrap()
    }

    /// Opens a tail as a page from `origin` would. Returns the status of a rejected handshake.
    async fn tail(&self, prefix: &str, origin: &str) -> Result<WebSocket, u16> {
        let mut request = format!("{}{prefix}{TAIL}", self.url.replace("http", "ws")).into_client_request().unwrap();
        request.headers_mut().insert("origin", origin.parse().unwrap());
        connect_async(request).await.map(|(socket, _)| socket).map_err(|error| {
            let SocketError::Http(response) = error else { panic!("{error}") };
            response.status().as_u16()
        })
    }

    /// Asserts that the node's own page can push a line and receive it from a tail, and that other pages can do neither.
    async fn assert_only_the_own_page_is_served(&self, prefix: &str) {
        let line = [format!("sent at {}", now())];
        let mut socket = self.tail(prefix, &self.url).await.unwrap();
        let pushed = self.push(prefix, &self.url, "tailed", &line).await;
        assert_eq!(pushed.status, 204, "{}", pushed.text());
        let has_line = |message: Message| message.to_text().is_ok_and(|text| text.contains(&line[0]));
        let received = async { while !has_line(socket.next().await.unwrap().unwrap()) {} };
        timeout(WAIT_TIMEOUT, received).await.expect("the tail delivers the line");
        for origin in [NEIGHBOUR, "http://127.0.0.1"] {
            assert_eq!(self.tail(prefix, origin).await.err(), Some(403), "{origin}");
            assert_eq!(self.push(prefix, origin, "tailed", &line).await.status, 403, "{origin}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, from the Debian package nginx-light"]
async fn the_example_serves_pushes_queries_exports_tails_and_the_page_with_and_without_a_prefix() {
    let world = TestCluster::start(3, "").await;
    let nginx = Nginx::start(&world, &[]).await;
    // More than nginx's default limit of 1 MiB, and more than one page of an export.
    let lines: Vec<String> = (0..6_000).map(|number| format!("{number} {}", "x".repeat(300))).collect();
    assert_eq!(nginx.push("", &nginx.url, "bulk", &lines).await.status, 204);
    for prefix in ["", "/logs"] {
        nginx.assert_only_the_own_page_is_served(prefix).await;
        // Longer than nginx's default limit of 8 KiB for a URL.
        let query = format!("%7Bservice_name%3D%22bulk%22%7D!%3D%22{}%22", "%79".repeat(3_000));
        let found = nginx.get(&format!("{prefix}/loki/api/v1/query_range?limit=1&query={query}"), &[]).await;
        assert!(found.text().contains("5999 x"), "{}", found.text());
        let export = format!("{prefix}/api/v1/search/export?q=service:bulk&format=text&direction=forward");
        let exported = nginx.get(&export, &[]).await;
        assert!(exported.text().lines().eq(&lines), "{}: {} bytes", exported.status, exported.body.len());
        let page = nginx.get(&format!("{prefix}/"), &[("accept", "text/html")]).await.text();
        assert!(page.contains(r#"src="./web/page.js""#), "{page}");
        assert_eq!(nginx.get(&format!("{prefix}/web/page.js"), &[]).await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, from the Debian package nginx-light"]
async fn the_example_passes_on_a_push_of_the_largest_size_that_a_node_accepts() {
    let world = TestCluster::start(1, "").await;
    let nginx = Nginx::start(&world, &[]).await;
    let mut body = json!({"streams": [{"stream": {"app": "a"}, "values": [[now().to_string(), "x"]]}]}).to_string();
    body.push_str(&" ".repeat(REQUEST_BYTES_MAX - body.len()));
    let (url, headers) = (format!("{}/loki/api/v1/push", nginx.url), [("content-type", "application/json")]);
    let pushed = world.client.request(Method::POST, &url, &headers, body.into()).await.unwrap();
    assert_eq!(pushed.status, 204, "{}", pushed.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, from the Debian package nginx-light"]
async fn the_example_avoids_a_node_that_is_down() {
    let mut world = TestCluster::start(3, "").await;
    world.cluster.node(1).terminate(WAIT_TIMEOUT).await.unwrap();
    world.wait_for_leaders().await;
    // A new nginx tries the first node first, so its first request, a push, must be passed to the next one.
    let nginx = Nginx::start(&world, &[]).await;
    for round in 0..3 {
        let pushed = nginx.push("", &nginx.url, "kept", &[format!("round {round}")]).await;
        assert_eq!(pushed.status, 204, "{}", pushed.text());
        let exported = nginx.get("/api/v1/search/export?q=service:kept&format=text", &[]).await.text();
        assert_eq!(exported.lines().count(), round + 1, "{exported}");
    }
    nginx.assert_only_the_own_page_is_served("").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, from the Debian package nginx-light"]
async fn a_host_header_without_a_port_needs_a_forwarded_port_and_the_rejection_names_the_fix() {
    let world = TestCluster::start(1, "").await;
    for header in ["X-Forwarded-Port $server_port", "X-Forwarded-Host $http_host"] {
        let headers = format!("{HOST_WITHOUT_PORT} proxy_set_header {header};");
        Nginx::start(&world, &[(HOST_WITH_PORT, &headers)]).await.assert_only_the_own_page_is_served("").await;
    }
    let nginx = Nginx::start(&world, &[(HOST_WITH_PORT, HOST_WITHOUT_PORT)]).await;
    assert_eq!(nginx.tail("", &nginx.url).await.err(), Some(403));
    let pushed = nginx.push("", &nginx.url, "lost", &["x".to_owned()]).await;
    let diagnosed = nginx.get(TAIL, &[("x-millpond-websocket-origin", &nginx.url)]).await;
    for response in [pushed, diagnosed] {
        let text = response.text();
        assert!(response.status == 403 && text.contains("has no port") && text.contains(HOST_WITH_PORT), "{text}");
    }
}
