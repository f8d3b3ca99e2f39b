//! Smoke tests of the commands that a new user tries first.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use hyper::StatusCode;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use serde_json::Value;

use crate::harness::{MILLPOND, TestCluster, now, wait_until};

/// Compares the records of a sent file with `expected.json`: text, time, level, fields, and a substring of a field. Returns the first
/// mismatch.
fn first_mismatch(found: &Value, wanted: &[Value], began: i64) -> Option<String> {
    let mut records: Vec<(i64, &str, &Value)> = Vec::new();
    for stream in found["data"]["result"].as_array().unwrap() {
        let values = stream["values"].as_array().unwrap().iter();
        records.extend(
            values.map(|value| {
                (value[0].as_str().unwrap().parse().unwrap(), value[1].as_str().unwrap(), &stream["stream"])
            }),
        );
    }
    if records.len() != wanted.len() {
        return Some(format!("{} records: {records:?}", records.len()));
    }
    wanted.iter().find_map(|want| {
        let text = want["text"].as_str().unwrap();
        let Some((at, _, labels)) = records.iter().find(|(_, line, _)| *line == text) else {
            return Some(format!("no {text:?} among {records:?}"));
        };
        let is_time = want["time"].as_i64().map_or(*at >= began, |time| time == *at);
        let level = want["level"].as_str().is_none_or(|level| labels["detected_level"] == level);
        let holds =
            |part: &str| labels.as_object().unwrap().values().any(|value| value.as_str().unwrap().contains(part));
        let mut fields = want["fields"].as_object().into_iter().flatten();
        let field = want["field"].as_str().is_none_or(holds) && fields.all(|(name, value)| labels[name] == *value);
        (!is_time || !level || !field).then(|| format!("{text:?} at {at} with {labels}, not {want}"))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordinary_files_are_parsed_correctly_or_rejected_by_name() {
    check_golden_files("files").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn common_log_formats_get_their_time_level_and_fields() {
    check_golden_files("formats").await;
}

async fn check_golden_files(directory: &str) {
    let world = TestCluster::start(1, "").await;
    let dir = crate::harness::repository().join("tests/golden").join(directory);
    let expected: Value = serde_json::from_slice(&fs::read(dir.join("expected.json")).unwrap()).unwrap();
    let (mut wrong, began) = (String::new(), now());
    for (name, wanted) in expected.as_object().unwrap() {
        let (path, label) = (dir.join(name), format!("sent={name}"));
        let (url, flags) = (world.url(1), wanted["args"].as_array().into_iter().flatten().filter_map(Value::as_str));
        let arguments = ["send", path.to_str().unwrap(), "--label", &label, "--node", &url].into_iter().chain(flags);
        // Timestamps without a time zone use the host's zone.
        let sent = tokio::process::Command::new(MILLPOND).args(arguments).env("TZ", "UTC").output().await.unwrap();
        let stderr = String::from_utf8_lossy(&sent.stderr);
        let query = format!("query=%7Bsent%3D%22{name}%22%7D&start=1&end={}&limit=100", now() + 1);
        let answer = world.get(1, &format!("/loki/api/v1/query_range?{query}")).await;
        let found: Value = serde_json::from_slice(&answer.body).unwrap();
        let is_refused = wanted["refuse"] == true;
        let nothing = Vec::new();
        let mismatch = first_mismatch(&found, wanted["records"].as_array().unwrap_or(&nothing), began);
        let mismatch = mismatch.or_else(|| (sent.status.success() == is_refused).then(|| sent.status.to_string()));
        let mismatch = mismatch
            .or_else(|| (is_refused && !stderr.contains(name)).then(|| "the error does not name the file".to_owned()));
        if let Some(mismatch) = mismatch {
            wrong += &format!("{name}: {mismatch}\n{stderr}\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sent_records_can_be_searched_tailed_and_counted() {
    let world = TestCluster::start(1, "").await;
    let url = world.url(1);
    let mut tail = tokio::process::Command::new(MILLPOND)
        .args(["tail", r#"{service_name="app"}"#, "--raw", "--since", "10m", "--node", &url])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let file = world.dir.path().join("app.log");
    fs::write(&file, "first line\nsecond error\nthird line\n").unwrap();
    let sent = world.command(&["send", file.to_str().unwrap(), "--label", "env=test", "--node", &url]).await;
    assert!(sent.status.success(), "{}", String::from_utf8_lossy(&sent.stderr));

    let all = world.query(1, r#"{service_name="app"}"#).await;
    assert_eq!(all, ["first line", "second error", "third line"]);
    assert_eq!(world.query(1, r#"{env="test"} |= "error""#).await, ["second error"]);
    assert_eq!(world.query(1, r#"{service_name="app",env!="test"}"#).await, Vec::<String>::new());

    let mut tailed = BufReader::new(tail.stdout.take().unwrap()).lines();
    for expected in ["first line", "second error", "third line"] {
        let line =
            tokio::time::timeout(Duration::from_secs(30), tailed.next_line()).await.expect("a tailed line").unwrap();
        assert_eq!(line.as_deref(), Some(expected));
    }

    let count = world
        .command(&["query", r#"sum(count_over_time({service_name="app"}[1h]))"#, "--instant", "--node", &url])
        .await;
    let table = String::from_utf8(count.stdout).unwrap();
    assert_eq!(table.lines().last().and_then(|row| row.split_whitespace().last()), Some("3"), "{table}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn label_series_health_and_metrics_endpoints_respond() {
    let world = TestCluster::start(1, "").await;
    world.store(1, r#"{service_name="api",env="a"}"#, &["x".to_owned()]).await;
    world.store(1, r#"{service_name="api",env="b"}"#, &["y".to_owned()]).await;
    let json = |body: &[u8]| serde_json::from_slice::<Value>(body).unwrap();
    let labels = world.get(1, "/loki/api/v1/labels").await;
    let names = json(&labels.body)["data"].clone();
    assert!(names.as_array().unwrap().contains(&"env".into()), "{names}");
    let values = world.get(1, "/loki/api/v1/label/env/values").await;
    assert_eq!(json(&values.body)["data"], serde_json::json!(["a", "b"]));
    let series = world.get(1, "/loki/api/v1/series?match%5B%5D=%7Benv%3D%22a%22%7D").await;
    assert_eq!(json(&series.body)["data"].as_array().unwrap().len(), 1);
    for path in ["/ready", "/livez", "/config", "/api/v1/status", "/api/v1/tree", "/api/v1/shards"] {
        let answer = world.get(1, path).await;
        assert_eq!(answer.status, StatusCode::OK, "{path}: {}", answer.text());
    }
    let metrics = world.get(1, "/metrics").await.text();
    assert!(metrics.lines().any(|line| line.starts_with("# TYPE ")), "{metrics}");
    let two = json(&world.get(1, "/loki/api/v1/query?query=vector%281%29%2Bvector%281%29").await.body);
    assert_eq!(two["data"]["result"][0]["value"][1], "2", "{two}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tree_and_the_status_are_shown() {
    let world = TestCluster::start(1, "").await;
    let url = world.url(1);
    let tree = String::from_utf8(world.command(&["tree", "--full", "--node", &url]).await.stdout).unwrap();
    for actor in ["node", "log-writer", "shards", "replica", "ingest", "query", "kafka", "listeners"] {
        assert!(tree.contains(actor), "{actor}:\n{tree}");
    }
    assert!(!tree.contains('\x1b'), "piped output must not have colors");
    let status = world.command(&["status", "--node", &url]).await;
    assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stderr));
    assert_eq!(world.command(&["crash", "log-writer", "--node", &url]).await.status.code(), Some(1), "off by default");
    assert_eq!(world.command(&["query"]).await.status.code(), Some(2), "wrong usage");
    let broken = world.command(&["query", "{", "--node", &url]).await;
    assert_eq!(broken.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&broken.stderr).contains("line 1"), "the error must give the position");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_followed_file_is_sent_as_it_grows_and_after_rotation() {
    let world = TestCluster::start(1, "").await;
    let file = world.dir.path().join("grow.log");
    fs::write(&file, "one\n").unwrap();
    let _send = tokio::process::Command::new(MILLPOND)
        .args(["send", "--follow", file.to_str().unwrap(), "--node", &world.url(1)])
        .kill_on_drop(true)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let stored = |expected: &'static [&'static str]| {
        let world = &world;
        wait_until("the lines are stored", Duration::from_secs(30), move || async move {
            let found = world.query(1, r#"{service_name="grow"}"#).await;
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        })
    };
    stored(&["one"]).await;
    fs::OpenOptions::new().append(true).open(&file).unwrap().write_all(b"two\n").unwrap();
    stored(&["one", "two"]).await;
    fs::rename(&file, world.dir.path().join("grow.log.1")).unwrap();
    fs::write(&file, "three\n").unwrap();
    stored(&["one", "two", "three"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_store_and_query_shards_with_three_replicas() {
    let world = TestCluster::start(5, "").await;
    let selector = |id: u64| format!(r#"{{service_name="from-{id}"}}"#);
    let lines: Vec<String> = (0..10).map(|number| format!("record {number}")).collect();
    for id in 1..=5 {
        world.store(id, &selector(id), &lines).await;
    }
    for id in 1..=5 {
        for from in 1..=5 {
            assert_eq!(world.query(id, &selector(from)).await.len(), lines.len(), "node {id}, stored by {from}");
        }
    }
}
