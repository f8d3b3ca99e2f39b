//! Queries and tails.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::SinkExt as _;
use millpond_client::{Client, Error, Record, Sample};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_tungstenite::accept_hdr_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{Request, Response};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::mock::{MockNode, Reply, status};

fn ok(body: &Value) -> Reply {
    status(200, &body.to_string())
}

fn record(line: &str) -> Record {
    Record::new(line).at(UNIX_EPOCH + Duration::from_nanos(5)).label("a", "b").field("k", "v")
}

#[tokio::test]
async fn a_log_query_reads_every_page_and_continues_after_an_error() {
    let page = |line: &str, next: Option<&str>| {
        let record = json!({"timestamp": "5", "line": line, "labels": {"a": "b"}, "fields": {"k": "v"}});
        ok(&json!({"records": [record], "next": next}))
    };
    let replies =
        [page("one", Some("c1")), Reply::HangUp, status(200, "<html>"), page("two", Some("c2")), page("three", None)];
    let node = MockNode::replying(replies).await;
    let client = node.builder().build().unwrap();
    let mut query = client.query(r#"{a="b&c"}"#, UNIX_EPOCH..UNIX_EPOCH + Duration::from_secs(1)).newest_first();
    assert_eq!(query.next().await.unwrap(), Some(record("one")));
    assert!(matches!(query.next().await, Err(Error::Response(_))));
    assert_eq!(query.all().await.unwrap(), [record("two"), record("three")]);

    let forms: Vec<_> = node.requests().iter().map(|request| request.form()).collect();
    let cursors: Vec<&str> = forms.iter().map(|form| form.get("cursor").map_or("", String::as_str)).collect();
    assert_eq!(cursors, ["", "c1", "c1", "c1", "c2"]);
    assert_eq!([&forms[4]["query"], &forms[4]["direction"]], [r#"{a="b&c"}"#, "backward"]);
}

#[tokio::test]
async fn metric_results_become_series_and_records_are_an_error() {
    let result = |kind: &str, result: Value| ok(&json!({"data": {"result": result, "resultType": kind, "stats": {}}}));
    let node = MockNode::replying([
        result("matrix", json!([{"metric": {"a": "b"}, "values": [[1.5, "1"], [2, "+Inf"]]}])),
        result("scalar", json!([3, "2"])),
        result("streams", json!([{"stream": {}, "values": []}])),
    ])
    .await;
    let client = node.builder().build().unwrap();
    let sample = |millis, value| Sample { time: UNIX_EPOCH + Duration::from_millis(millis), value };
    let series = client.query_range("q", UNIX_EPOCH..UNIX_EPOCH, Duration::from_millis(500)).await.unwrap();
    assert_eq!(series[0].labels["a"], "b");
    assert_eq!(series[0].samples, [sample(1_500, 1.0), sample(2_000, f64::INFINITY)]);
    assert_eq!(client.query_instant("q", UNIX_EPOCH).await.unwrap()[0].samples, [sample(3_000, 2.0)]);
    let error = client.query_instant("q", UNIX_EPOCH).await.unwrap_err();
    assert!(error.to_string().contains("this is a log query"), "{error}");
}

fn frame(position: &str, lines: &[&str]) -> Message {
    let values: Vec<Value> = lines.iter().map(|line| json!(["5", line, {"structuredMetadata": {"k": "v"}}])).collect();
    Message::text(json!({"position": position, "streams": [{"stream": {"a": "b"}, "values": values}]}).to_string())
}

fn close(reason: &str) -> Message {
    Message::Close(Some(CloseFrame { code: 1011.into(), reason: reason.into() }))
}

/// Sends each list of messages on one connection, and drops that. The task returns the connections' query strings.
#[allow(clippy::result_large_err, reason = "the library defines the callback's result")]
async fn tail_node(connections: Vec<Vec<Message>>) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve = async move {
        let mut queries = Vec::new();
        for messages in connections {
            let note = |request: &Request, response: Response| {
                queries.push(request.uri().query().unwrap().to_owned());
                Ok(response)
            };
            let mut socket = accept_hdr_async(listener.accept().await.unwrap().0, note).await.unwrap();
            for message in messages {
                socket.send(message).await.unwrap();
            }
        }
        queries
    };
    (url, tokio::spawn(serve))
}

#[tokio::test]
async fn a_tail_skips_existing_records_resumes_at_its_position_and_ends_when_it_is_cancelled() {
    let (url, node) = tail_node(vec![
        vec![frame("1,0", &["existing"]), frame("3,0", &["one", "two"])],
        vec![frame("3,0", &[]), frame("3,9", &[]), close("the node is not ready")],
        vec![frame("3,9", &[]), frame("4,9", &["three"]), close("the query was cancelled by an operator")],
    ])
    .await;
    let mut tail = Client::builder([url]).build().unwrap().tail("q").await.unwrap();
    for line in ["one", "two", "three"] {
        assert_eq!(tail.next().await.unwrap(), record(line));
    }
    assert!(matches!(tail.next().await, Err(Error::Refused { status: 422, .. })));
    assert_eq!(node.await.unwrap()[1..], ["query=q&after=3%2C0", "query=q&after=3%2C9"]);
}

#[tokio::test]
async fn a_tail_fails_if_it_is_refused_or_always_closed() {
    let node = MockNode::replying([status(503, "starting"), status(400, "parse error")]).await;
    let error = node.builder().build().unwrap().tail("q").await.unwrap_err();
    assert!(matches!(error, Error::Refused { status: 400, .. }), "{error}");

    let (url, _node) = tail_node(vec![vec![frame("0", &[]), close("out of memory")]; 100]).await;
    let client = Client::builder([url]).retry_for(Duration::from_millis(100)).build().unwrap();
    let error = client.tail("q").await.unwrap().next().await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { last, .. } if last.reason.contains("out of memory")), "{error}");
}
