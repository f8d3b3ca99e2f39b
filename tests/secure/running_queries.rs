//! Listing and cancelling running queries through another node, and the slow query log.

use futures_util::StreamExt as _;
use millpond_api::queries::{QUERY_CANCELLED, QueriesReport, QueryState, RunningQueryReport};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio_tungstenite::tungstenite::Message;

use super::*;
use crate::harness::metric;

const QUERY: &str = "query=%7Bteam%3D%22a%22%7D%21%3D%22hunter2%22";

/// A client with a token of its own. The nodes use no TLS, so that the test can also write a raw request.
struct Caller {
    token: String,
    client: Client,
}

async fn caller(world: &TestCluster, grant: Value) -> Caller {
    let response = world.post(1, "/api/v1/tokens", JSON, grant.to_string()).await;
    let token = serde_json::from_slice::<Value>(&response.body).unwrap()["token"].as_str().unwrap().to_owned();
    Caller { client: Client::with_credentials(WAIT_TIMEOUT, Credentials::default().token(&token).unwrap()), token }
}

impl Caller {
    async fn list(&self, world: &TestCluster) -> QueriesReport {
        wait_until("node 1 lists the queries", WAIT_TIMEOUT, async || {
            let response = self.client.get(&(world.url(1) + "/api/v1/queries")).await.unwrap();
            serde_json::from_slice(&response.body).map_err(|_| response.text())
        })
        .await
    }

    async fn find(&self, world: &TestCluster, wanted: impl Fn(&RunningQueryReport) -> bool) -> RunningQueryReport {
        wait_until("the query is listed", WAIT_TIMEOUT, async || {
            let report = self.list(world).await;
            report.queries.iter().find(|query| wanted(query)).cloned().ok_or(format!("{report:?}"))
        })
        .await
    }

    async fn cancel(&self, world: &TestCluster, id: &str) -> u16 {
        let url = format!("{}/api/v1/queries/{id}", world.url(1));
        self.client.request(Method::DELETE, &url, &[], "".into()).await.unwrap().status.as_u16()
    }
}

/// Checks who sees and cancels a tail, which runs for as long as the test needs it.
async fn check_access(world: &TestCluster, reader: &Caller, operator: &Caller) {
    let url = format!("{}/loki/api/v1/tail?{QUERY}", world.url(2).replacen("http", "ws", 1));
    let open = async || Credentials::default().token(&reader.token).unwrap().open_websocket(&url).await;
    let (mut socket, _) =
        wait_until("the tail opens", WAIT_TIMEOUT, async || open().await.map_err(|error| error.to_string())).await;
    let tail = operator.find(world, |query| query.kind == "tail").await;
    assert_eq!((tail.node.0, tail.principal.as_str(), tail.query.as_str()), (2, "reader", r#"{team="a"}!="hunter2""#));
    for grant in [
        json!({"name": "other-tenant", "roles": ["admin"], "tenants": ["globex"]}),
        json!({"name": "narrower", "roles": ["operate", "read"], "select": "{team=\"a\"}"}),
    ] {
        let outsider = caller(world, grant).await;
        assert!(outsider.list(world).await.queries.is_empty());
        assert_eq!(outsider.cancel(world, &tail.id).await, 404);
    }
    assert_eq!(reader.cancel(world, &tail.id).await, 403);
    let blind = caller(world, json!({"name": "blind", "roles": ["operate"], "tenants": ["fake"]})).await;
    assert_eq!(blind.find(world, |_| true).await.query, r#"{team="?"}!="?""#);
    assert_eq!((blind.cancel(world, &tail.id).await, blind.cancel(world, &tail.id).await), (200, 404));
    let closed = socket.by_ref().filter_map(async |message| match message.unwrap() {
        Message::Close(frame) => frame,
        Message::Text(_) | Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => None,
    });
    let close = std::pin::pin!(closed).next().await.unwrap();
    assert_eq!((u16::from(close.code), close.reason.as_str()), (4422, QUERY_CANCELLED));
}

/// A query may finish before it is cancelled, so this repeats until one was cancelled.
async fn check_a_cancelled_query_fails(world: &TestCluster, reader: &Caller, operator: &Caller) {
    let url = format!("{}/loki/api/v1/query_range?{QUERY}%7C~%22(ab.)%2Bc%22", world.url(2));
    wait_until("a query is cancelled", WAIT_TIMEOUT, async || {
        let cancel = async {
            let query = operator.list(world).await.queries.pop()?;
            (operator.cancel(world, &query.id).await == 200).then_some(query)
        };
        let (response, cancelled) = tokio::join!(reader.client.get(&url), cancel);
        let response = response.unwrap();
        cancelled.ok_or(format!("it finished first, with {}", response.status))?;
        assert_eq!((response.status.as_u16(), response.text().as_str()), (422, QUERY_CANCELLED));
        assert_eq!(response.headers["x-millpond-error"], "query_cancelled");
        Ok(())
    })
    .await;
}

async fn check_a_cancelled_export_is_freed_and_never_looks_complete(
    world: &TestCluster,
    reader: &Caller,
    operator: &Caller,
) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(world.url(2).trim_start_matches("http://").parse().unwrap()).await.unwrap();
    let request =
        format!("GET /api/v1/search/export?{QUERY} HTTP/1.1\r\nauthorization: Bearer {}\r\n\r\n", reader.token);
    stream.write_all(request.as_bytes()).await.unwrap();
    let export = operator.find(world, |query| query.state == QueryState::Sending).await;
    assert!(export.kind == "export" && export.bytes > Some(0) && export.start.is_some(), "{export:?}");
    assert_eq!(operator.cancel(world, &export.id).await, 200);
    // The event is logged when the query is freed, which must not wait for the client.
    let event = wait_until("the export is logged", WAIT_TIMEOUT, async || {
        let log = fs::read_to_string(&world.cluster.nodes[1].log_file).unwrap();
        assert!(!log.contains("hunter2"), "{log}");
        let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.into_iter().find(|event| event["id"] == export.id.as_str()).ok_or(log.clone())
    })
    .await;
    let fields = ["message", "tenant", "principal", "query", "outcome"].map(|field| event[field].as_str().unwrap());
    assert_eq!(fields, ["slow query", "fake", "reader", r#"{team="?"}!="?""#, "cancelled"]);
    assert!(event["bytes"].as_u64() > Some(0) && event["seconds"].is_f64() && event["end"].is_string(), "{event}");
    let mut received = Vec::new();
    let is_closed_cleanly = stream.read_to_end(&mut received).await.is_ok();
    assert!(received.starts_with(b"HTTP/1.1 200") && !(is_closed_cleanly && received.ends_with(b"\r\n0\r\n\r\n")));
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_are_listed_cancelled_and_logged_within_the_callers_access() {
    let mut world = TestCluster::prepare_shards(3, 1, "authentication = true\nslow_query = \"1ms\"\n", "");
    world.start_all().await;
    let key = fs::read_to_string(world.cluster.nodes[0].data.join("admin.key")).unwrap();
    world.client = Client::with_credentials(ATTEMPT_TIMEOUT, Credentials::default().token(key.trim()).unwrap());
    let reader = caller(&world, json!({"name": "reader", "roles": ["read"], "tenants": ["fake"]})).await;
    let operator = caller(&world, json!({"name": "operator", "roles": ["admin"]})).await;
    world.client = operator.client.clone();
    check_access(&world, &reader, &operator).await;

    // The export must be larger than the socket buffers.
    for batch in 0..8 {
        let lines: Vec<String> = (0..500).map(|line| format!("{batch} {line} {}", "ab ".repeat(1_000))).collect();
        world.store(1, r#"{team="a"}"#, &lines).await;
    }
    check_a_cancelled_query_fails(&world, &reader, &operator).await;
    check_a_cancelled_export_is_freed_and_never_looks_complete(&world, &reader, &operator).await;
    assert_eq!(metric(&world, 2, "millpond_cancelled_queries_total").await, 3);
    assert!(metric(&world, 2, "millpond_slow_queries_total").await > 0);
    let audit = Client::with_credentials(
        WAIT_TIMEOUT,
        Credentials::default().token(&operator.token).unwrap().tenant("audit").unwrap(),
    );
    wait_until("the cancellations are audited", WAIT_TIMEOUT, async || {
        let log = audit.get(&(world.url(1) + "/api/v1/search")).await.unwrap().text();
        assert!(!log.contains("hunter2"), "{log}");
        let texts =
            ["cancel tail query 2-", "cancel range query 2-", "cancel export query 2-", "of reader on tenant fake"];
        if texts.iter().all(|text| log.contains(text)) { Ok(()) } else { Err(log) }
    })
    .await;

    world.cluster.node(3).kill().unwrap();
    let token_file = world.dir.path().join("token");
    fs::write(&token_file, &operator.token).unwrap();
    let access = ["--node", &world.url(1), "--token-file", token_file.to_str().unwrap()];
    for (command, expected) in [
        (&["queries", "list"][..], "the list lacks queries of node 3"),
        (&["queries", "cancel", "3-0-1"], "node 3 did not confirm the cancellation"),
        (&["doctor"], "error [reachability] node 3: it is down"),
    ] {
        wait_until("the command names the dead node", WAIT_TIMEOUT, async || {
            let output = world.command(&[command, &access].concat()).await;
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            if output.status.code() == Some(1) && text.contains(expected) { Ok(()) } else { Err(text) }
        })
        .await;
    }
}
