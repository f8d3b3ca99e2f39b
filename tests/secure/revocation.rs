//! Revoking a token ends its open requests and streams. A node that cannot tell whether a token is valid returns 503.

use futures_util::StreamExt as _;
use millpond_client::http::HttpResponse;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;

/// Starts nodes that authenticate clients without TLS, so that a test can write raw requests. The test's client is an admin of node 1.
async fn without_tls(nodes: u64) -> TestCluster {
    let mut world = TestCluster::prepare_shards(nodes, 1, "authentication = true\n", "");
    world.start_all().await;
    let key = fs::read_to_string(world.cluster.nodes[0].data.join("admin.key")).unwrap();
    world.client = Client::with_credentials(ATTEMPT_TIMEOUT, Credentials::default().token(key.trim()).unwrap());
    world
}

async fn create(world: &TestCluster, name: &str) -> String {
    let request = json!({"name": name, "roles": ["write", "read", "operate"]}).to_string();
    let response = world.post(1, "/api/v1/tokens", JSON, request).await;
    serde_json::from_slice::<Value>(&response.body).unwrap()["token"].as_str().unwrap().to_owned()
}

async fn send(world: &TestCluster, node: u64, token: &str, path: &str) -> HttpResponse {
    let client = Client::with_credentials(ATTEMPT_TIMEOUT, Credentials::default().token(token).unwrap());
    let body = push(&[("a", "web", "sent")]).into();
    client.request(Method::POST, &(world.url(node) + path), &[("content-type", JSON)], body).await.unwrap()
}

async fn until_status(world: &TestCluster, node: u64, token: &str, status: u16) {
    wait_until(&format!("node {node} returns {status}"), WAIT_TIMEOUT, async || {
        let response = send(world, node, token, PUSH).await;
        assert_ne!(response.status, 401, "a valid token must never be reported as unknown");
        if response.status == status { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Starts a chunked request to node 1, and leaves its body unfinished.
async fn begin(world: &TestCluster, token: &str, path: &str, content_type: &str, start: &str) -> TcpStream {
    let mut stream = TcpStream::connect(world.url(1).trim_start_matches("http://")).await.unwrap();
    let header = format!("POST {path} HTTP/1.1\r\nauthorization: Bearer {token}\r\ncontent-type: {content_type}\r\n");
    let body = format!("{:x}\r\n{start}\r\n", start.len());
    stream.write_all(format!("{header}transfer-encoding: chunked\r\n\r\n{body}").as_bytes()).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_uploads_slow_bodies_tails_and_live_updates() {
    let world = without_tls(1).await;
    let token = create(&world, "leaver").await;
    let credentials = Credentials::default().token(&token).unwrap();
    let mut sockets = Vec::new();
    for path in ["/loki/api/v1/tail?query=%7Bapp%3D%22web%22%7D", "/api/v1/live"] {
        sockets.push(credentials.open_websocket(&(world.url(1).replace("http", "ws") + path)).await.unwrap().0);
    }
    let mut slow = begin(&world, &token, "/api/v1/records", JSON, r#"{"msg":"after"}"#).await;
    let mut change = begin(&world, &token, "/api/v1/replication", JSON, "{").await;
    let mut upload = begin(&world, &token, "/upload", "application/vnd.fdo.journal", "MESSAGE=before\n\n").await;
    let stored = async || {
        let response = world.get(1, "/api/v1/shards/0/records").await.text();
        if response.contains("before") { Ok(response) } else { Err(response) }
    };
    wait_until("the start of the upload is stored", WAIT_TIMEOUT, stored).await;

    assert_eq!(world.post(1, "/api/v1/tokens/leaver/revoke", JSON, "").await.status, 200);
    slow.write_all(b"0\r\n\r\n").await.unwrap();
    upload.write_all(b"f\r\nMESSAGE=after\n\n\r\n").await.unwrap();
    for stream in [&mut slow, &mut change, &mut upload] {
        let mut status = [0; 12];
        timeout(WAIT_TIMEOUT, stream.read_exact(&mut status)).await.unwrap().unwrap();
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 401");
    }
    for socket in sockets {
        let last = socket.filter_map(async |message| message.ok()).fold(None, async |_, message| Some(message));
        let last = timeout(WAIT_TIMEOUT, last).await.unwrap().unwrap();
        assert!(last.is_close() && last.to_string().contains("revoked"), "{last:?}");
    }
    assert!(!stored().await.unwrap().contains("after"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_or_cluster_state_returns_a_retryable_error() {
    let mut world = without_tls(3).await;
    let token = create(&world, "shipper").await;
    until_status(&world, 3, &token, 204).await;
    assert_eq!(send(&world, 3, "mpt_wrong", PUSH).await.status, 401);

    // `whoami` needs no quorum, so it fails only once the isolated node stops trusting its local copy of the tokens.
    let holder = Client::with_credentials(ATTEMPT_TIMEOUT, Credentials::default().token(&token).unwrap());
    world.kill_nodes([1, 2]);
    wait_until("node 3 stops accepting the token", WAIT_TIMEOUT, async || {
        let response = holder.get(&(world.url(3) + "/api/v1/whoami")).await.unwrap();
        if response.status == 503 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    for id in [1, 2] {
        world.cluster.node(id).start().unwrap();
    }
    until_status(&world, 3, &token, 204).await;

    world.cluster.node(3).kill().unwrap();
    fs::remove_dir_all(&world.cluster.node(3).data).unwrap();
    world.cluster.node(3).start().unwrap();
    let live = world.url(3) + "/livez";
    wait_until("node 3 listens", WAIT_TIMEOUT, async || holder.get(&live).await.map_err(|error| error.to_string()))
        .await;
    let export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
    let paths = [export, PUSH, "/v1/logs", "/_bulk", "/services/collector", "/api/v2/logs", "/upload", "/gelf"];
    let responses = futures_util::future::join_all(paths.map(|path| send(&world, 3, &token, path))).await;
    assert_eq!(responses[0].headers["grpc-status"], "14");
    for response in &responses[1..] {
        assert!(response.status == 503 && response.headers.contains_key("retry-after"), "{}", response.text());
    }
}
