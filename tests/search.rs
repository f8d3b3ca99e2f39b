//! The search routes on real nodes.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use millpond_client::http::{PushStreamEncoder, RetryingPushClient, encode};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};
use crate::search_cli::run;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

async fn search(world: &TestCluster, parameters: &str) -> Value {
    let answer = world.get(1, &format!("/api/v1/search?{parameters}")).await;
    serde_json::from_slice(&answer.body).unwrap_or_else(|_| panic!("{parameters}: {}", answer.text()))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_id_is_found_in_any_case_in_lines_fields_and_labels_and_other_blocks_are_skipped() {
    let mut world = TestCluster::prepare_shards(1, 1, "\n[limits]\nhead_bytes_max = \"1 MiB\"\n", "");
    world.start_all().await;
    let mut pusher = RetryingPushClient::new(world.client.clone(), world.running_urls(), 0, WAIT_TIMEOUT);
    let (mut api, mut job) =
        (PushStreamEncoder::new(r#"{app="api"}"#), PushStreamEncoder::new(format!(r#"{{run="{TRACE}"}}"#)));
    api.push(now(), &format!("in the line: {}", TRACE.to_uppercase()), []);
    api.push(now(), "a whole field", [("trace_id", TRACE)]);
    api.push(now(), "part of a field", [("traceparent", format!("00-{TRACE}-00f067aa0ba902b7-01").as_str())]);
    job.push(now(), "a label", []);
    pusher.push(&encode([&api, &job])).await.unwrap();
    let count = async |text: &str| search(&world, &format!("q={text}")).await["records"].as_array().unwrap().len();
    assert_eq!(count(TRACE).await, 4);

    let mut filler = PushStreamEncoder::new(r#"{app="api"}"#);
    (0..9_000_u128)
        .for_each(|at| filler.push(now(), &"x".repeat(150), [("trace_id", format!("{:032x}", !at).as_str())]));
    pusher.push(&encode([&filler])).await.unwrap();
    wait_until("the records are sealed", WAIT_TIMEOUT, || async {
        let head = metric(&world, 1, "millpond_head_bytes{shard=\"0\"}").await;
        if head < 1 << 20 { Ok(()) } else { Err(format!("{head} bytes in the head")) }
    })
    .await;
    assert_eq!((count(TRACE).await, count(&TRACE[4..20].to_uppercase()).await), (4, 4));
    assert_eq!(count(&format!("trace_id:{}", TRACE.to_uppercase())).await, 1);
    let absent = search(&world, "q=trace_id:=0af7651916cd43dd8448eb211c80319c&explain=true").await;
    assert_eq!(absent["explain"]["total"]["read"]["blocks"], 0, "{absent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pasted_line_finds_its_record() {
    let world = TestCluster::start(1, "").await;
    let lines = [
        "INFO nova.compute [req-3ea4052c - - - - -] VM Paused",
        "Times: total = 41, boot = -107, init = 148",
        "java -Xmx2g -XX:+UseG1GC -Dmode=fast; ls -la /tmp failed (code 2)",
        r#"level=info host=db-1 retry=1 retry=2 from=a, url=/x?a=b msg="said \"hi\"\nbye""#,
        "404 NOT FOUND for https://a.example/x?y=1 at 2026-12-24T21:30:00Z via redis:6379",
        r#"{"msg": "\u041e\u0448\u0438\u0431\u043a\u0430 \ud83d\ude00 \u003cb\u003e", "n": 1}"#,
    ];
    world.store(1, r#"{host="web-1"}"#, &lines.map(str::to_owned)).await;
    let pasted = lines.iter().map(|line| (*line, *line));
    for (text, line) in pasted.chain([("from=a", lines[3]), ("url:/x*b", lines[3]), ("ошибка 😀 <b>", lines[5])])
    {
        let encoded: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        assert_eq!(world.get(1, &format!("/api/v1/search?format=text&q={encoded}")).await.text(), line);
    }
}

const RECORDS: usize = 24_000;

async fn push_large_export(world: &TestCluster) {
    let (mut pusher, at) =
        (RetryingPushClient::new(world.client.clone(), world.running_urls(), 0, WAIT_TIMEOUT), now());
    for app in 0..12 {
        let mut stream = PushStreamEncoder::new(format!(r#"{{app="{app}"}}"#));
        // The export must not fit in the sockets' buffers.
        (0..RECORDS / 12).for_each(|line| stream.push(at, &format!("{app} {line:<1000}"), []));
        pusher.push(&encode([&stream])).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_over_http_1_0_ends_normally_only_if_it_is_complete() {
    let mut world = TestCluster::start(1, "").await;
    push_large_export(&world).await;
    let url = world.url(1);
    let start = async || {
        let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
        stream.write_all(b"GET /api/v1/search/export?format=text HTTP/1.0\r\n\r\n").await.unwrap();
        stream.read_u8().await.unwrap();
        stream
    };
    let finish = async |mut stream: TcpStream| {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.map_err(|error| error.kind())?;
        Ok(text.split_once("\r\n\r\n").unwrap().1.lines().count())
    };
    assert_eq!(finish(start().await).await, Ok(RECORDS));

    let cancelled = start().await;
    let listed: Value = serde_json::from_str(&run(&url, "queries list --json").await.out).unwrap();
    assert_eq!(run(&url, &format!("queries cancel {}", listed["queries"][0]["id"].as_str().unwrap())).await.code, 0);
    assert_eq!(finish(cancelled).await, Err(ErrorKind::ConnectionReset));

    let orphaned = start().await;
    world.cluster.node(1).kill().unwrap();
    assert_eq!(finish(orphaned).await, Err(ErrorKind::ConnectionReset));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_of_records_with_one_timestamp_survives_the_loss_of_another_node() {
    let mut world = TestCluster::start(3, "").await;
    push_large_export(&world).await;
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let response =
        client.get(format!("{}/api/v1/search/export?format=text", world.url(1)).parse().unwrap()).await.unwrap();
    world.cluster.node(2).kill().unwrap();
    let text = String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap();
    assert_eq!((text.lines().count(), text.lines().collect::<BTreeSet<_>>().len()), (RECORDS, RECORDS));

    let first = world.get(1, "/api/v1/search/export?format=csv&limit=5001&columns=app").await.text();
    assert_eq!((first.lines().count(), first.matches("time,tenant,service,level,line,app").count()), (5_002, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_search_request_is_refused_with_its_cause() {
    let world = TestCluster::start(1, "").await;
    for (path, cause) in [
        ("?q=a+%22b", "line 1, col 3"),
        ("?q=a&query=b", "not both"),
        ("?query=vector(1)", "not a metric query"),
        ("?cursor=x", "invalid cursor"),
        ("?start=2&end=1", "at or after start"),
        ("/export?partial=true", "need format=json"),
        ("/export?format=json", "ndjson, csv or text"),
        ("/patterns?step=1ms", "maximum resolution"),
        ("/fields?limit=501", "from 1 to 500"),
    ] {
        let answer = world.get(1, &format!("/api/v1/search{path}")).await;
        assert!(answer.status == 400 && answer.text().contains(cause), "{path}: {}", answer.text());
    }
}
