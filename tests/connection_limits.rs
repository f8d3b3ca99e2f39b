//! Connection limits. A node serves at most the configured number of clients, and always serves operators.

use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::StatusCode;
use millpond_actors::runtime::host::descriptors;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_until};

async fn connect(world: &TestCluster) -> TcpStream {
    TcpStream::connect(world.url(1).replace("http://", "")).await.unwrap()
}

/// Sends a keep-alive request to `/livez`, and returns the first bytes of the response.
async fn request_livez(socket: &mut TcpStream) -> String {
    let mut answer = vec![0; 1_024];
    socket.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    let read = timeout(WAIT_TIMEOUT, socket.read(&mut answer)).await.expect("a response before the timeout").unwrap();
    String::from_utf8_lossy(&answer[..read]).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_over_the_connection_limit_get_503_with_the_reason() {
    let world = TestCluster::start(1, "[limits]\nconnections_max = 32\n").await;
    let (mut served, mut open) = (0, Vec::new());
    for _ in 0..60 {
        let mut socket = connect(&world).await;
        let response = request_livez(&mut socket).await;
        let refused = response.starts_with("HTTP/1.1 503") && response.contains("limits.connections_max");
        assert!(refused || response.starts_with("HTTP/1.1 200"), "{response:?}");
        served += usize::from(!refused);
        open.push(socket);
    }
    // Allow a few clients fewer than the limit, because the harness's readiness checks may still hold connections.
    assert!((28..=32).contains(&served), "{served} clients were served concurrently");
    drop(open);
    wait_until("connection slots are free again", WAIT_TIMEOUT, || async {
        let response = request_livez(&mut connect(&world).await).await;
        if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_are_served_despite_any_number_of_idle_connections() {
    let world = TestCluster::start(1, "[limits]\nconnections_max = 32\n").await;
    let silent = join_all((0..200).map(|_| connect(&world))).await;
    wait_until("ordinary clients are rejected", WAIT_TIMEOUT, || async {
        let mut socket = connect(&world).await;
        socket.write_all(b"GET /loki/api/v1/labels HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        let _ = timeout(WAIT_TIMEOUT, socket.read_to_string(&mut answer)).await;
        let rejected = answer.starts_with("HTTP/1.1 503") && answer.to_lowercase().contains("retry-after: 1");
        if rejected { Ok(()) } else { Err(answer) }
    })
    .await;
    let url = world.url(1);
    for command in [["tree", "--node", &url].as_slice(), &["status", "--node", &url], &["node", "list", "--node", &url]]
    {
        world.run(command).await;
    }
    for path in ["/livez", "/ready", "/metrics"] {
        let answer = millpond_client::http::Client::new(WAIT_TIMEOUT).get(&format!("{url}{path}")).await.unwrap();
        assert_eq!(answer.status, StatusCode::OK, "{path}: {}", answer.text());
    }
    drop(silent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_arrive_while_a_node_is_frozen_are_served_afterwards() {
    assert!(descriptors::raise() > 2_000, "the test needs a file descriptor limit above 2,000");
    let mut world = TestCluster::start(1, "").await;
    let system: usize = fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    world.cluster.node(1).freeze().unwrap();
    // The kernel completes as many connections as fit in the listen backlog. Any more would wait for the node.
    let connections = join_all((0..system.min(1_500)).map(|_| connect(&world)));
    let mut connections =
        timeout(Duration::from_secs(30), connections).await.expect("the listen backlog holds all connections");
    world.cluster.node(1).thaw().unwrap();
    let response = join_all(connections.iter_mut().map(request_livez)).await;
    assert_eq!(response.iter().filter(|response| response.starts_with("HTTP/1.1 200")).count(), response.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_low_file_limit_warns_and_still_serves_operators() {
    let mut world = TestCluster::prepare(1, "");
    let few = "ulimit -Sn 300 && ulimit -Hn 1000 && exec \"$@\"";
    world.cluster.node(1).wrapper = ["sh", "-c", few, "sh"].map(Into::into).into();
    world.start_all().await;
    let silent = join_all((0..700).map(|_| connect(&world))).await;
    let answer = world.get(1, "/ready").await;
    assert_eq!(answer.status, StatusCode::OK, "{}", answer.text());
    let log = fs::read_to_string(&world.cluster.node(1).log_file).unwrap();
    assert!(log.contains("raise `ulimit -n`"), "the log must suggest a fix: {log}");
    drop(silent);
}
