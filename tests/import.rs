//! `millpond import` from mock Loki and Elasticsearch servers into real nodes.

mod elasticsearch;
mod loki;
mod server;

use std::fs;
use std::process::Stdio;
use std::time::Instant;

use hyper::Method;
use serde_json::{Value, json};
use tokio::process::Command;

use self::elasticsearch::{Document, Fault, MockElasticsearch};
use self::loki::Entry;
use self::server::{Stall, StallingProxy};
use crate::harness::alerts::Receivers;
use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, files, now, wait_until};

const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3_600 * SECOND;
const DAY: i64 = 24 * HOUR;
const SHARDS: u32 = 2;

fn days_ago(days: i64) -> i64 {
    (now() / DAY - days) * DAY
}

fn pairs(name: &str, value: impl ToString) -> Vec<(String, String)> {
    vec![(name.to_owned(), value.to_string())]
}

fn pod_entry(time: i64, pod: usize, line: impl ToString) -> Entry {
    Entry { time, line: line.to_string(), labels: pairs("pod", format!("api-{pod}")), metadata: Vec::new() }
}

async fn cluster(nodes: u64, cluster_settings: &str) -> TestCluster {
    let mut world = TestCluster::prepare_shards(nodes, SHARDS, "", cluster_settings);
    world.start_all().await;
    world
}

/// Sets the stream limit of the tenant `acme`, and waits until node 1 has it.
async fn limit_streams(world: &TestCluster, streams: u64) {
    world.run(&["tenant", "set", "acme", "--streams", &streams.to_string(), "--node", &world.url(1)]).await;
    wait_until("the limit applies", WAIT_TIMEOUT, || async {
        let tenants: Value = world.get_decoded(1, "/api/v1/tenants").await;
        if tenants["acme"]["streams"] == streams { Ok(()) } else { Err(tenants.to_string()) }
    })
    .await;
}

async fn stored_lines(world: &TestCluster) -> Vec<String> {
    let mut lines = Vec::new();
    for shard in 0..SHARDS {
        lines.extend(world.leader_lines(1, shard).await);
    }
    lines.sort();
    lines
}

fn sorted_lines(entries: &[Entry]) -> Vec<String> {
    let mut lines: Vec<String> = entries.iter().map(|entry| entry.line.clone()).collect();
    lines.sort();
    lines
}

/// The command line of one import into the tenant `acme`.
#[derive(Clone)]
struct Import(Vec<String>);

impl Import {
    fn new(world: &TestCluster, node: &str, from: i64, secret: (&str, &str)) -> Self {
        let [state, file] = ["state", "secret"].map(|name| world.dir.path().join(name).display().to_string());
        fs::write(&file, format!("{}\n", secret.1)).unwrap();
        let from = from.to_string();
        Self(Vec::new())
            .with(&["--node", node, "--tenant", "acme", "--from", &from, "--state", &state, secret.0, &file])
    }

    fn loki(world: &TestCluster, node: &str, url: &str, from: i64) -> Self {
        let common = Self::new(world, node, from, ("--source-token-file", loki::TOKEN));
        let own = ["loki", url, "--selector", loki::SELECTOR, "--source-tenant", loki::TENANT];
        Self(own.map(str::to_owned).into_iter().chain(common.0).collect())
    }

    fn elasticsearch(world: &TestCluster, url: &str, from: i64) -> Self {
        let common = Self::new(world, &world.url(1), from, ("--source-password-file", elasticsearch::PASSWORD));
        let own =
            ["elasticsearch", url, "--index", "logs-*", "--page-size", "20", "--source-user", elasticsearch::USER];
        Self(own.map(str::to_owned).into_iter().chain(common.0).collect())
    }

    fn with(&self, more: &[&str]) -> Self {
        Self(self.0.iter().cloned().chain(more.iter().map(|&argument| argument.to_owned())).collect())
    }

    fn replacing(&self, old: &str, new: &str) -> Self {
        Self(self.0.iter().map(|argument| if argument == old { new } else { argument }.to_owned()).collect())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(MILLPOND);
        command.arg("import").args(&self.0).kill_on_drop(true);
        command
    }

    /// Runs the import, checks its exit code, and returns its output with single spaces.
    async fn exits_with(&self, code: i32) -> String {
        let output = self.command().output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Runs the import until the proxy stalls it, and kills it.
    async fn kill_after(&self, proxy: &StallingProxy, batches: usize, stall: Stall) {
        proxy.stall_after(batches, stall);
        let mut child = self.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        tokio::select! {
            () = proxy.stalled.notified() => {}
            status = child.wait() => panic!("the import ended early: {status:?}"),
        }
        let second = self.exits_with(1).await;
        assert!(second.contains("another process is running this import"), "{second}");
        child.kill().await.unwrap();
    }
}

#[track_caller]
fn assert_has(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "`{wanted}` is not in: {text}");
}

/// `MILLPOND_IMPORT_RECORDS` sets the size. With a million, this imports a year with 100,000 pods into three nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_is_killed_three_times_stores_each_record_once() {
    let records: usize = std::env::var("MILLPOND_IMPORT_RECORDS").map_or(16_000, |text| text.parse().unwrap());
    let (days, is_large) = ((records / 2_000).clamp(8, 365), records >= 100_000);
    let (start, step) = (days_ago(days as i64 + 1), days as i64 * DAY / records as i64);
    // Each line appears twice with the same timestamp and stream. The first records share one timestamp, and fill several batches.
    let tied = (records / 40).max(6_000);
    let entry = |number: usize| {
        let time = start + if number < tied { 0 } else { (number / 2 * 2) as i64 * step };
        let line = format!("GET /orders/{} status=200 {}", number / 2, "x".repeat(80));
        Entry { metadata: pairs("trace_id", number / 2), ..pod_entry(time, number / 10, line) }
    };
    let entries: Vec<Entry> = (0..records).map(entry).collect();
    let (expected, url) = (sorted_lines(&entries), loki::start(entries, if is_large { 5_000 } else { 1_500 }).await);
    let world = cluster(if is_large { 3 } else { 1 }, "").await;
    limit_streams(&world, 10).await;
    let (proxy, node) = StallingProxy::start(world.url(1)).await;

    let (import, began) = (Import::loki(&world, &node, &url, start), Instant::now());
    import.kill_after(&proxy, 1, Stall::AfterStoring).await;
    import.kill_after(&proxy, days / 3, Stall::BeforeStoring).await;
    import.kill_after(&proxy, days / 3, Stall::AfterStoring).await;
    let output = import.exits_with(0).await;
    println!("{records} records, {} streams, {tied} tied, in {:.1?}: {output}", records / 10, began.elapsed());
    assert_has(&output, &format!("imported {records} records; the counts match"));
    assert_has(&import.exits_with(0).await, "the counts match");
    assert!(stored_lines(&world).await == expected, "the stored lines differ");

    let (query, since) = (r#"{pod="api-7"} | trace_id="36""#, start.to_string());
    let found = world.run(&["query", query, "--from", &since, "--tenant", "acme", "--node", &world.url(1)]).await;
    assert_eq!(found.matches("GET /orders/36 ").count(), 2, "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ends_of_chunks_and_a_stretch_of_long_lines_are_imported_once() {
    let (world, hour) = (cluster(1, "").await, days_ago(1) + HOUR);
    // 600 jobs end on the hour, where one more goes on. The others end in each of the following seconds.
    let job = |job: usize| {
        let end = hour + job.saturating_sub(599) as i64 * SECOND;
        [end - SECOND, end, end]
            .map(|time| Entry { metadata: pairs("run", job), ..pod_entry(time, job, format!("{job} {time}")) })
    };
    let long = (0..300).map(|at| pod_entry(hour + HOUR + at, 0xffff, format!("{at} {}", "x".repeat(20_000))));
    let entries = Vec::from_iter((0..1_500).flat_map(job).chain([pod_entry(hour, 0xffff, "on the hour")]).chain(long));
    let (expected, url) = (sorted_lines(&entries), loki::start(entries, 5_000).await);
    Import::loki(&world, &world.url(1), &url, days_ago(1)).with(&["--page-size", "400"]).exits_with(0).await;
    assert!(stored_lines(&world).await == expected, "the stored lines differ");
    let found = world
        .run(&["query", r#"{pod="api-7",run=""} | run="7""#, "--since", "3d", "--raw", "--node", &world.url(1)])
        .await;
    assert_eq!(found.lines().count(), 3, "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_records_keep_sixteen_labels_pass_the_pipeline_and_reach_no_match_rule() {
    let (receivers, start) = (Receivers::start().await, days_ago(2));
    let world = cluster(1, &receivers.table("hook", "webhook")).await;
    let send = async |method, path: &str, body: String| {
        let (url, headers) =
            (format!("{}{path}", world.url(1)), [("x-scope-orgid", "acme"), ("content-type", "application/json")]);
        let response = world.client.request(method, &url, &headers, body.into()).await.unwrap();
        assert!(response.status.is_success(), "{}", response.text());
    };
    let group = json!({"name": "g", "interval": "1s", "rules": [{"alert": "Panic", "search": "panic"}]});
    send(Method::POST, "/loki/api/v1/rules/n", group.to_string()).await;
    let pipeline = world.dir.path().join("pipeline.toml");
    fs::write(&pipeline, "stages = [{ kind = 'logql', query = '!= `noise`' }]").unwrap();
    world
        .run(&["pipeline", "apply", &pipeline.display().to_string(), "--tenant", "acme", "--node", &world.url(1)])
        .await;
    let labels = (0..14).map(|at| (format!("z{at}"), "x".to_owned())).chain(pairs("service_name", "shop")).collect();
    let entries = vec![Entry { labels, ..pod_entry(start, 0, "old panic") }, pod_entry(start, 0, "noise")];
    let output = Import::loki(&world, &world.url(1), &loki::start(entries, 5_000).await, start).exits_with(0).await;
    for wanted in ["kept from 1 match rule", "pipeline dropped 1 record", "imported 1 record;"] {
        assert_has(&output, wanted);
    }
    assert!(!output.contains("became fields"), "{output}");
    let new = json!({"streams": [{"stream": {"job": "api"}, "values": [[now().to_string(), "new panic"]]}]});
    send(Method::POST, "/loki/api/v1/push", new.to_string()).await;
    receivers.wait_for_text("hook", "new panic").await;
    assert!(!receivers.requests("hook").iter().any(|request| request.contains("old panic")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_keeps_the_same_lines_of_an_import_whatever_their_age() {
    let (world, start) = (cluster(1, "").await, days_ago(2));
    let file = world.path_of("pipeline.toml");
    fs::write(&file, "stages = [{ kind = 'logql', query = '| json | msg !~ `.*health.*`' }]").unwrap();
    world.run(&["pipeline", "apply", &file, "--tenant", "acme", "--node", &world.url(1)]).await;
    let entries = [start, now() - DAY / 48].map(|at| pod_entry(at, 0, "GET /health failed")).into();
    let output = Import::loki(&world, &world.url(1), &loki::start(entries, 5_000).await, start).exits_with(0).await;
    assert_has(&output, "imported 2 records;");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_sees_the_members_of_imported_documents() {
    let (world, start) = (cluster(1, "").await, days_ago(2));
    let file = world.path_of("pipeline.toml");
    let stages = "{ kind = 'logql', query = '| json | __error__ = `` | status = 401' }, { kind = 'redact', fields = ['message'] }";
    fs::write(&file, format!("stages = [{stages}]")).unwrap();
    world.run(&["pipeline", "apply", &file, "--tenant", "acme", "--node", &world.url(1)]).await;
    let time = start / 1_000_000;
    let document = |status| Document {
        time: Some(time),
        source: json!({"@timestamp": time, "message": "secret", "status": status}),
    };
    let mock = MockElasticsearch { documents: [200, 401].map(document).into(), ..Default::default() };
    Import::elasticsearch(&world, &elasticsearch::start(mock).await.1, start).exits_with(0).await;
    let found = world.run(&["query", r#"{index=~".+"}"#, "--since", "3d", "--raw", "--node", &world.url(1)]).await;
    assert_eq!(found.trim(), "[REDACTED]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_stops_before_a_pipeline_takes_a_record_out_of_its_selector_or_range() {
    let (world, start) = (cluster(1, "").await, days_ago(2));
    let (file, url) = (
        world.path_of("pipeline.toml"),
        loki::start(vec![pod_entry(start, 0, "at=2026-01-01T00:00:00Z")], 5_000).await,
    );
    for (stage, code, wanted) in [
        (
            r#"kind = 'labels', match = '{service_name="api"}', set = { job = 'other' }"#,
            1,
            "or removes the label `job`",
        ),
        ("kind = 'time', field = 'at'", 1, "dates a record outside"),
        ("kind = 'labels', set = { team = 'other' }", 0, "imported 1 record;"),
    ] {
        fs::write(&file, format!("stages = [{{ kind = 'logql', query = '| logfmt' }}, {{ {stage} }}]")).unwrap();
        world.run(&["pipeline", "apply", &file, "--tenant", "acme", "--node", &world.url(1)]).await;
        assert_has(&Import::loki(&world, &world.url(1), &url, start).exits_with(code).await, wanted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_whose_key_has_expired_is_resent_only_if_the_target_lacks_it() {
    let (world, start) = (cluster(1, "").await, days_ago(5));
    let entries: Vec<Entry> = (0..40).map(|at| pod_entry(start + at as i64 / 10 * DAY, at, at)).collect();
    let (expected, url) = (sorted_lines(&entries), loki::start(entries, 5_000).await);
    let (proxy, node) = StallingProxy::start(world.url(1)).await;
    let import = Import::loki(&world, &node, &url, start);
    // Another id gives the batch a key that no shard knows, as if its own had expired.
    let expire = || {
        let path = &files(&world.dir.path().join("state"), "checkpoint")[0];
        let bytes = fs::read(path).unwrap();
        let (state, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').unwrap());
        let mut state: Value = serde_json::from_slice(state).unwrap();
        (state["id"], state["pending"]["saved"]) = (now().into(), (now() - 2 * DAY).into());
        fs::write(path, [state.to_string().as_bytes(), body].concat()).unwrap();
    };
    for stall in [Stall::AfterStoring, Stall::BeforeStoring] {
        import.kill_after(&proxy, 0, stall).await;
        expire();
    }
    import.kill_after(&proxy, 1, Stall::BeforeStoring).await;
    assert_eq!(stored_lines(&world).await.len(), 20);

    expire();
    let other = json!({"streams": [{"stream": {"job": "api"}, "values": [[(start + 2 * DAY).to_string(), "other"]]}]});
    let headers = [("content-type", "application/json"), ("x-scope-orgid", "acme")];
    assert!(world.post_with(1, "/loki/api/v1/push", &headers, other.to_string()).await.status.is_success());
    assert_has(&import.exits_with(1).await, "the counts do not show whether it was stored");
    assert_has(&import.with(&["--pending", "send"]).exits_with(1).await, " 10 11 +1 10 0 0 ");
    assert_eq!(stored_lines(&world).await, [expected, vec!["other".to_owned()]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_reports_what_it_cannot_store_unchanged() {
    let (world, start) = (cluster(1, "[retention]\nage = \"4d\"\n").await, days_ago(6));
    let wide = (0..20).map(|at| (format!("a{at}"), "x".to_owned())).collect();
    let entries = vec![
        pod_entry(start, 0, "expired"),
        pod_entry(start + 4 * DAY, 0, "x".repeat(300_000)),
        Entry { labels: wide, ..pod_entry(start + 5 * DAY, 0, "wide") },
    ];
    let url = loki::start(entries, 5_000).await;
    let output = Import::loki(&world, &world.url(1), &url, start).exits_with(1).await;
    for wanted in [
        " 1 0 -1 1 1 0 ",
        " 1 1 +0 1 0 1 ",
        "retention",
        "incomplete on 2 of",
        "labels became fields",
        "a8, a9",
        "a new --state",
    ] {
        assert_has(&output, wanted);
    }

    let again = Import::loki(&world, &world.url(1), &url, start + 5 * DAY);
    assert_has(&again.exits_with(1).await, "the target already has 1 record");
    assert_has(&again.with(&["--label", "from=again"]).exits_with(1).await, "the target already has 1 record");
    assert_has(&again.with(&["--append"]).exits_with(0).await, "imported 1 record; apart from 1 earlier record");

    let refused = again.replacing(loki::TENANT, "other").with(&["--append"]).exits_with(1).await;
    assert_has(&refused, "no access with Bearer [secret]");
    let refused = again.replacing(&url, &url.replace("://", "://user:hunter2@")).exits_with(1).await;
    assert!(refused.contains("must not contain credentials") && !refused.contains("hunter2"), "{refused}");

    let url = loki::start(vec![pod_entry(start + 3 * DAY, 0, "same"); 10], 10).await;
    let alike = Import::loki(&world, &world.url(1), &url, start).with(&["--label", "from=loki", "--append"]);
    assert_has(&alike.exits_with(1).await, "that no filter tells apart");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_records_obey_the_stream_limit_and_are_added_once_it_is_raised() {
    let (world, start) = (cluster(1, "").await, now() - 60 * SECOND);
    let entries: Vec<Entry> = (0..30).map(|pod| pod_entry(start, pod, pod)).collect();
    let (expected, url) = (sorted_lines(&entries), loki::start(entries, 5_000).await);
    limit_streams(&world, 3).await;
    let import = Import::loki(&world, &world.url(1), &url, start).with(&["--rate", "1000"]);
    assert_has(&import.exits_with(1).await, "count against the stream limit");
    assert_eq!(stored_lines(&world).await.len(), 3 * SHARDS as usize);
    limit_streams(&world, 30).await;
    import.exits_with(0).await;
    assert_eq!(stored_lines(&world).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_imported_once_despite_partial_results_and_lost_search_contexts() {
    let (world, start) = (cluster(1, "").await, days_ago(3));
    // 100 documents share each timestamp, and ten each message.
    let document = |number: i64| {
        let time = (start + number / 100 * DAY) / 1_000_000;
        Document { time: Some(time), source: json!({"@timestamp": time, "message": format!("line {}", number / 10)}) }
    };
    let documents: Vec<Document> = (0..200).map(document).collect();
    for (is_opensearch, label) in [(false, "from=elasticsearch"), (true, "from=opensearch")] {
        let faults = [Fault::ContextExpired, Fault::ShardFailed, Fault::ResponseLost, Fault::TimedOut];
        let faults = faults.into_iter().flat_map(|fault| [Fault::None, Fault::None, fault]).collect();
        let mock = MockElasticsearch { is_opensearch, documents: documents.clone(), faults, ..Default::default() };
        let (mock, url) = elasticsearch::start(mock).await;
        let import = Import::elasticsearch(&world, &url, start).with(&["--label", label, "--append"]);
        assert_has(&import.exits_with(0).await, "imported 200 records");
        assert!(mock.lock().unwrap().contexts.is_empty() && mock.lock().unwrap().opened == 5);

        let selector = format!(r#"{{{}",index="logs-2026.01.01",service_name="logs"}}"#, label.replace('=', "=\""));
        let query = format!(r#"{selector} | line_format "{{{{._id}}}}""#);
        let arguments = ["--from", &start.to_string(), "--limit", "1000", "--raw", "--node", &world.url(1)];
        let found = world.run(&[&["query", query.as_str()], &arguments[..]].concat()).await;
        let mut ids: Vec<u32> = found.lines().map(|id| id.strip_prefix("id").unwrap().parse().unwrap()).collect();
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(0..200));
    }

    let faults = [Fault::ShardFailed; 10].into();
    let (mock, url) = elasticsearch::start(MockElasticsearch { documents, faults, ..Default::default() }).await;
    let import = Import::elasticsearch(&world, &url, start).with(&["--label", "from=failing", "--append"]);
    assert_has(&import.with(&["--patience", "1ms"]).exits_with(1).await, "only 1 of 2 shards answered");
    mock.lock().unwrap().faults.clear();
    import.exits_with(0).await;
    mock.lock().unwrap().documents.extend([document(0), Document { time: None, source: json!({}) }]);
    let output = import.exits_with(1).await;
    assert_has(&output, " 101 100 -1 100 0 0 ");
    assert_has(&output, "left out 1 document without the time field");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_does_not_start_if_it_would_leave_out_indices_or_documents() {
    let (world, start) = (cluster(1, "").await, days_ago(1));
    let documents = vec![Document { time: None, source: json!({}) }];
    let (mock, url) = elasticsearch::start(MockElasticsearch { documents, ..Default::default() }).await;
    let import = Import::elasticsearch(&world, &url, start);
    assert_has(&import.exits_with(1).await, "1 document without the time field, so nothing was imported");
    mock.lock().unwrap().documents.clear();
    for attribute in ["closed", "hidden"] {
        mock.lock().unwrap().unsearched = Some(attribute);
        let output = import.exits_with(1).await;
        assert_has(&output, &format!("matches {attribute} indices"));
        assert_has(&output, "logs-old");
    }
    mock.lock().unwrap().unsearched = None;
    assert_has(&import.replacing("20", "101").exits_with(1).await, "--page-size 101 exceeds");
    let output = import.exits_with(0).await;
    assert_has(&output, "importing from ");
    assert_has(&output, "the source has no matching records");
    assert!(!output.contains("the counts match"), "{output}");
}
