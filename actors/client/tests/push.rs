//! Pushes: their bodies, retries, failover and credentials.

use std::fs;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use millpond_client::http::{self, PushError, PushOutcome, RetryingPushClient};
use millpond_client::{BreakerState, Client, Error, ErrorCode, Record};

use crate::mock::{MockNode, Reply, Timestamp, WAIT, status, wait_until};

fn one() -> [Record; 1] {
    [Record::new("line")]
}

#[tokio::test]
async fn records_are_grouped_into_the_streams_of_a_loki_push() {
    let node = MockNode::healthy().await;
    let client = node.builder().token("hunter2\n").tenant("acme").build().unwrap();
    let records = [
        Record::new("first").label("a", "b").at(UNIX_EPOCH + Duration::new(1_700_000_000, 7)),
        Record::new("other").label("z", "\"\\\n"),
        Record::new("x".repeat(300)).label("a", "b").field("trace", 42).at(UNIX_EPOCH - Duration::from_nanos(1)),
    ];
    let report = client.push(&records).await.unwrap();
    assert_eq!((report.attempts, report.shards), (1, vec![3, 7]));
    client.push(&[]).await.unwrap();

    let [push] = &node.pushes()[..] else { panic!("one push") };
    assert_eq!([push.header("authorization"), push.header("x-scope-orgid")], ["Bearer hunter2", "acme"]);
    let [ab, z] = &push.streams()[..] else { panic!("two streams") };
    assert_eq!([&ab.labels, &z.labels], [r#"{a="b"}"#, r#"{z="\"\\\n"}"#]);
    assert_eq!(ab.entries[0].timestamp, Timestamp { seconds: 1_700_000_000, nanos: 7 });
    assert_eq!(ab.entries[1].timestamp, Timestamp { seconds: -1, nanos: 999_999_999 });
    assert_eq!((ab.entries[1].line.len(), ab.entries[1].fields()), (300, vec![("trace", "42")]));
    assert!(!format!("{client:?}").contains("hunter2"));
}

#[tokio::test]
async fn all_attempts_of_a_push_have_the_same_key_and_body_and_the_next_push_has_another_key() {
    let node = MockNode::replying([Reply::HangUp, status(504, "timed out")]).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let observed = Arc::clone(&seen);
    let client = node.builder().on_retry(move |failed| observed.lock().unwrap().push(failed.status)).build().unwrap();
    let records = one();
    assert_eq!(client.push(&records).await.unwrap().attempts, 3);
    client.push(&records).await.unwrap();

    let pushes = node.pushes();
    let keys: Vec<&str> = pushes.iter().map(|push| push.header("idempotency-key")).collect();
    assert!(!keys[0].is_empty() && keys[..3] == [keys[0]; 3] && keys[3] != keys[0], "{keys:?}");
    assert!(pushes.iter().all(|push| push.body == pushes[0].body));
    assert_eq!(*seen.lock().unwrap(), [None, Some(504)]);
}

#[tokio::test]
async fn a_failing_node_gets_three_pushes_and_no_more_until_it_is_ready() {
    let (failing, healthy) = (MockNode::start(|_| status(503, "no quorum")).await, MockNode::healthy().await);
    let client = Client::builder([&failing.url, &healthy.url]).build().unwrap();
    for _ in 0..10 {
        client.push(&one()).await.unwrap();
    }
    assert_eq!([failing.pushes().len(), healthy.pushes().len()], [3, 10]);
    assert!(client.nodes()[0].breaker != BreakerState::Closed && client.nodes()[0].failures == 3);

    failing.recover();
    wait_until("the node is used again", async || client.push(&one()).await.is_ok() && failing.pushes().len() > 3)
        .await;
    let paths: Vec<String> = failing.requests().into_iter().map(|request| request.path).collect();
    assert_eq!(paths[paths.len() - 2], "/ready");
}

#[tokio::test]
async fn a_silent_node_ends_in_unavailable_and_a_cancelled_push_is_not_left_in_flight() {
    let node = MockNode::start(|_| Reply::Silence).await;
    let (client, records) = (node.builder().build().unwrap(), one());
    tokio::select! {
        pushed = client.push(&records) => panic!("{pushed:?}"),
        () = wait_until("the push is in flight", async || client.nodes()[0].in_flight == 1) => {}
    }
    assert_eq!((client.nodes()[0].in_flight, client.nodes()[0].failures), (0, 0));

    let client = node.builder().request_timeout(Duration::from_millis(20)).retry_for(Duration::ZERO).build().unwrap();
    let error = client.push(&records).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { last, .. } if last.node == node.url), "{error}");
    assert_eq!(client.nodes()[0].breaker, BreakerState::Open);
}

#[tokio::test]
async fn status_429_opens_no_breaker_and_holds_back_other_pushes_but_not_queries() {
    let node = MockNode::replying([0, 0, 0, 0, 30].map(Reply::Throttled)).await;
    let (retried, mut retries) = tokio::sync::mpsc::unbounded_channel();
    let client = node.builder().retry_for(Duration::MAX).on_retry(move |_| retried.send(()).unwrap()).build().unwrap();
    let (records, other) = (one(), client.clone());
    tokio::select! {
        pushed = client.push(&records) => panic!("{pushed:?}"),
        () = async { for _ in 0..5 { retries.recv().await; } } => {}
    }
    tokio::select! {
        biased;
        pushed = other.push(&records) => panic!("{pushed:?}"),
        _ = client.query_instant("1", UNIX_EPOCH) => assert_eq!(client.nodes()[0].in_flight, 0),
    }
    assert_eq!((node.pushes().len(), node.requests().len()), (5, 6));
    assert_eq!((client.nodes()[0].breaker, client.nodes()[0].failures), (BreakerState::Closed, 0));
}

#[tokio::test]
async fn status_401_is_final_unless_the_token_file_has_changed_or_the_client_waits_for_that() {
    let node = MockNode::start(|request| match request.header("authorization") {
        "Bearer new" => status(204, ""),
        _ => status(401, "unknown token"),
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    fs::write(&path, "old\n").unwrap();
    let build = |waits| node.builder().tenant("acme").token_file(&path).retry_unauthorized(waits).build().unwrap();
    let (client, waiting, records) = (build(false), build(true), one());
    fs::write(&path, "").unwrap();
    assert!(matches!(client.push(&records).await, Err(Error::Refused { status: 401, .. })));
    assert_eq!(node.pushes().len(), 1);

    let replace = async {
        wait_until("the old token has been retried", async || node.pushes().len() > 4).await;
        fs::write(&path, "new\n").unwrap();
    };
    tokio::join!(waiting.push(&records), replace).0.unwrap();
    client.push(&records).await.unwrap();
    assert_eq!(waiting.nodes()[0].failures, 0);
}

#[tokio::test]
async fn rejected_records_are_an_error_that_is_not_retried() {
    let over_limit =
        "0 records stored, 1 records of 1 new streams refused: the tenant would exceed its limit of streams per shard";
    let replies = [(400, "2 records stored, 1 records refused:\ntoo old"), (400, over_limit), (413, "too large")];
    let node = MockNode::replying(replies.map(|(code, text)| status(code, text))).await;
    let client = node.builder().build().unwrap();
    for expected in [(2, false), (0, true)] {
        let Err(Error::Rejected(rejection)) = client.push(&one()).await else { panic!("a rejection") };
        assert_eq!((rejection.stored, rejection.is_stream_limit), expected);
        let code = if expected.1 { ErrorCode::StreamLimit } else { ErrorCode::RecordsRejected };
        assert_eq!(Error::Rejected(rejection).code(), Some(code));
    }
    assert_eq!(client.push(&one()).await.unwrap_err().to_string(), "refused with status 413: too large");
    assert_eq!(node.pushes().len(), 3);
}

#[tokio::test]
async fn invalid_settings_and_arguments_are_errors_before_anything_is_sent() {
    let (node, dir) = (MockNode::healthy().await, tempfile::tempdir().unwrap());
    let (empty, secure) = (dir.path().join("empty"), node.url.replace("http", "https"));
    fs::write(&empty, "").unwrap();
    for (builder, message) in [
        (Client::builder([""; 0]), "at least one node"),
        (Client::builder([node.url.replace("http://", "")]), "not a node's URL"),
        (Client::builder([node.url.replace("//", "//me:secret@")]), "must not contain credentials"),
        (node.builder().token("a\nb"), "invalid characters"),
        (node.builder().token_file(&empty), "is empty"),
        (node.builder().token_file(dir.path().join("missing")), "cannot read the token file"),
        (node.builder().ca_file(&empty), "use https://"),
        (Client::builder([&secure]).ca_file(&empty), "no PEM certificate"),
    ] {
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains(message) && !error.contains("secret"), "{error}");
    }
    let client = node.builder().build().unwrap();
    assert!(matches!(client.push(&[Record::new("x").label("a=\"b\",c", "d")]).await, Err(Error::Invalid(_))));
    for key in ["", "a\nb"] {
        assert!(matches!(client.push_with_key(key, &one()).await, Err(Error::Invalid(_))));
    }
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn the_clis_pusher_stays_with_a_node_until_it_fails() {
    let (first, second) = (MockNode::replying([status(204, ""), Reply::HangUp]).await, MockNode::healthy().await);
    let nodes = vec![second.url.clone(), first.url.clone()];
    let mut pusher = RetryingPushClient::new(http::Client::new(WAIT), nodes, 1, WAIT);
    for attempts in [1, 2, 1] {
        assert_eq!(pusher.push(&Bytes::new()).await.unwrap().attempts, attempts);
    }
    assert_eq!([first.pushes().len(), second.pushes().len()], [2, 2]);

    let node = MockNode::replying([status(400, "why\n"), Reply::Throttled(2)]).await;
    let mut pusher = RetryingPushClient::new(http::Client::new(WAIT), vec![node.url.clone()], 0, WAIT);
    assert!(matches!(pusher.push(&Bytes::new()).await, Err(PushError::Refused { text, .. }) if text == "why"));
    let outcome = http::Client::new(WAIT).push(&node.url, Bytes::new()).await;
    assert!(matches!(outcome, PushOutcome::Retry { after: Some(after), .. } if after.as_secs() == 2), "{outcome:?}");
}
