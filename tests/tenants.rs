//! One tenant takes each kind of stored object to its limits, and another does not notice.

use futures_util::future::join_all;
use hyper::Method;
use millpond_api::access::{QUOTA_PATH, QuotaReport};
use millpond_api::rules::{ALERTS_PATH, RULER_PATH, RULES_PATH};
use millpond_client::http::Client;
use millpond_core::kafka::api::groups::{Caller, MemberName};
use millpond_core::kafka::error::ErrorCode;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_128;

use crate::harness::alerts::{Receivers, Reply};
use crate::harness::kafka::KafkaListener;
use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

const MEMORY_MIB: u64 = 256;
/// What a debug build maps of its own code beyond a release build, for which the memory is planned.
const DEBUG_CODE_MIB: u64 = if cfg!(debug_assertions) { 40 } else { 0 };
const NOISY: &str = "noisy";
/// It compiles to over half a MiB.
const COSTLY: &str = "^(.{200}).*";
const DELETE_PATH: &str = "/loki/api/v1/delete";

type Request = (Method, String, String);

async fn send(world: &TestCluster, tenant: &str, (method, path, body): Request) -> (u16, String) {
    let kind = if path == DELETE_PATH { "application/x-www-form-urlencoded" } else { "application/json" };
    let (url, headers) = (format!("{}{path}", world.url(1)), [("x-scope-orgid", tenant), ("content-type", kind)]);
    // A tenant's parallel requests take turns, behind its own rules, so only the other tenant can expect a prompt response.
    let client = if tenant == NOISY { &Client::new(WAIT_TIMEOUT) } else { &world.client };
    let response = client.request(method, &url, &headers, body.into()).await.unwrap();
    (response.status.as_u16(), response.text())
}

fn get(path: &str) -> Request {
    (Method::GET, path.to_owned(), String::new())
}

fn push(lines: &[String]) -> Request {
    let values: Vec<_> = (now()..).zip(lines).map(|(at, line)| json!([at.to_string(), line])).collect();
    let body = json!({"streams": [{"stream": {"service_name": "api"}, "values": values}]});
    (Method::POST, "/loki/api/v1/push".to_owned(), body.to_string())
}

fn search(text: &str) -> Request {
    get(&format!("/api/v1/search?q={text}"))
}

fn group(number: usize, rules: impl IntoIterator<Item = Value>, interval: &str) -> Request {
    let group = json!({"name": format!("group-{number}"), "interval": interval, "rules": Vec::from_iter(rules)});
    (Method::POST, format!("{RULER_PATH}/tests"), group.to_string())
}

fn annotated(summary: &str) -> Value {
    json!({"alert": "Any", "expr": "vector(0) > 1", "annotations": {"summary": summary}})
}

fn delete(query: &str) -> Request {
    let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
    (Method::POST, DELETE_PATH.to_owned(), format!("start=0000000000&query={query}"))
}

fn pipeline(patterns: &[&str]) -> Request {
    (Method::PUT, "/api/v1/pipeline".to_owned(), format!("[[stages]]\nkind = 'redact'\npatterns = {}", json!(patterns)))
}

fn feed(number: usize, text: &str) -> Request {
    (
        Method::PUT,
        format!("/api/v1/feeds/feed-{number}"),
        json!({"query": format!("{{a=`b`}} |= `{text}`")}).to_string(),
    )
}

fn saved_search(number: usize, text: &str) -> Request {
    (
        Method::POST,
        "/api/v1/searches".to_owned(),
        json!({"name": format!("s{number}"), "view": {"q": text}}).to_string(),
    )
}

/// Returns text that does not compress beyond its encoding.
fn noise(seed: usize, bytes: usize) -> String {
    (0..bytes / 32).map(|at| format!("{:032x}", xxh3_128(format!("{seed} {at}").as_bytes()))).collect()
}

/// A kind of object with its most expensive content, and a part of the error that ends it.
type Expense = (&'static str, fn(usize) -> Request, &'static str);

/// It is short, but a search of [`bits`] meets a new state at almost every byte.
const MANY_STATES: &str = "[ab]*a[ab]{16}[^ab]";

fn bits(seed: usize) -> String {
    noise(seed, 4_000).bytes().map(|digit| char::from(b'a' + digit % 2)).collect()
}

const EXPENSES: [Expense; 9] = [
    (
        "rules with patterns",
        |n| group(n, [annotated(&format!("{{{{ reReplaceAll `{COSTLY}` `` `` }}}}"))], "30d"),
        "memory",
    ),
    ("rules with text", |n| group(100 + n, vec![annotated(&"x".repeat(1_000)); 100], "30d"), "memory"),
    ("pipelines", |n| pipeline(&vec!["a(.{200})"; n + 1]), "memory"),
    (
        "deletes with patterns",
        |n| delete(&format!("{{service_name=`api`}} |~ `{}`", if n < 160 { MANY_STATES } else { COSTLY })),
        "memory",
    ),
    ("deletes with text", |n| delete(&format!("{{a=`b`}} |= `{}`", noise(n, 16_000))), "memory"),
    ("feeds", |n| feed(n, &noise(n, 16_000)), "quota"),
    (
        "topics",
        |n| (Method::PUT, format!("/api/v1/topics/{}", noise(n, 224)), r#"{"format":"beats"}"#.to_owned()),
        "quota",
    ),
    ("saved searches", |n| saved_search(n, &noise(n, 16_000)), "quota"),
    (
        "tokens",
        |n| {
            let select = format!("{{a=`{}`}}", noise(n, 3_800));
            let token = json!({"name": format!("t{n}"), "roles": ["read"], "tenants": [NOISY], "select": select});
            (Method::POST, "/api/v1/tokens".to_owned(), token.to_string())
        },
        "quota",
    ),
];

async fn start(cluster_settings: &str) -> TestCluster {
    let mut world =
        TestCluster::prepare_shards(1, 1, &format!("memory_bytes = '{MEMORY_MIB} MiB'\n"), cluster_settings);
    world.start_all().await;
    world
}

async fn expect_ok(world: &TestCluster, tenant: &str, request: Request) -> String {
    let (what, (status, text)) = (request.1.clone(), send(world, tenant, request).await);
    assert!(status < 300, "{what}: {status} {text}");
    text
}

async fn check_serves_another_tenant(world: &TestCluster, round: usize) {
    let line = format!("round{round}");
    let objects =
        [group(round, [annotated("fine")], "30d"), pipeline(&["secret"]), feed(round, "a"), delete("{a=`b`}")];
    for request in objects.into_iter().chain([push(std::slice::from_ref(&line))]) {
        expect_ok(world, "quiet", request).await;
    }
    assert!(expect_ok(world, "quiet", search(&line)).await.contains(&line));
    let (_, peak) = world.cluster.nodes[0].resident_bytes().unwrap();
    assert!(peak < (MEMORY_MIB + DEBUG_CODE_MIB) << 20, "in round {round}, the node has taken {} MiB", peak >> 20);
}

/// Raises alerts with long labels, whose notifications wait, until the quota refuses a rule's state.
async fn fill_rule_states(world: &TestCluster) {
    let expr = "sum by (session) (count_over_time({service_name=`api`} |= `session` | logfmt [1h]))";
    let lines = Vec::from_iter((0..40).map(|at| format!("session={}", noise(at, 4_000))));
    expect_ok(world, NOISY, push(&lines)).await;
    expect_ok(world, NOISY, group(10_000, vec![json!({"alert": "Each", "expr": expr}); 64], "1s")).await;
    wait_until("the quota refuses an alert", WAIT_TIMEOUT, async || {
        let rules = expect_ok(world, NOISY, get(&format!("{RULES_PATH}?exclude_alerts=true"))).await;
        if rules.contains("quota") { Ok(()) } else { Err(rules) }
    })
    .await;
}

/// Commits offsets for groups and topics with long names, until the quota refuses one. Kafka's clients belong to the default tenant.
async fn fill_consumer_groups(kafka: &KafkaListener) {
    let commit = async |client: usize| {
        let (mut connection, caller) =
            (kafka.connect().await, Caller { member: MemberName::default(), generation: -1 });
        for number in 0..100 {
            let (group, topic) = (noise(100 * client + number, 224), noise(number, 224));
            if let Err(code) = connection.commit(&group, &caller, &topic, 0, 1).await.unwrap() {
                return Some(code);
            }
        }
        None
    };
    let refusals = join_all((0..64).map(commit)).await;
    assert!(refusals.contains(&Some(ErrorCode::InvalidCommitOffsetSize as i16)), "{refusals:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_tenant_fills_every_kind_of_object_stays_within_its_memory_restarts_and_serves_another() {
    let receivers = Receivers::start().await;
    receivers.set_reply(NOISY, Reply::Status(503));
    let table = format!("{}tenants = ['{NOISY}']\n", receivers.table(NOISY, "webhook"));
    let mut world = TestCluster::prepare_shards(1, 1, &format!("memory_bytes = '{MEMORY_MIB} MiB'\n"), &table);
    let kafka = world.add_kafka_listener(1);
    world.start_all().await;
    expect_ok(&world, NOISY, push(&Vec::from_iter((0..4).map(bits)))).await;
    fill_rule_states(&world).await;
    fill_consumer_groups(&kafka).await;
    for (round, (what, request, limit)) in EXPENSES.into_iter().enumerate() {
        let (mut stored, mut refusals) = (0, Vec::new());
        while refusals.is_empty() {
            let responses = join_all((stored..stored + 16).map(|number| send(&world, NOISY, request(number)))).await;
            refusals.extend(responses.into_iter().filter(|(status, _)| *status >= 300));
            stored += 16;
        }
        assert!(stored > refusals.len() || round > 0, "{what}: {refusals:?}");
        let is_expected = |(status, text): &(u16, String)| *status < 500 && text.contains(limit);
        assert!(refusals.iter().any(is_expected), "{what}: {refusals:?}");
        expect_ok(&world, NOISY, search("ab")).await;
        check_serves_another_tenant(&world, round).await;
    }
    let report: QuotaReport = serde_json::from_str(&expect_ok(&world, NOISY, get(QUOTA_PATH)).await).unwrap();
    assert!(report.kinds.iter().all(|it| it.used.bytes <= it.quota.bytes && it.used.objects <= it.quota.objects));
    let shown = world.run(&["tenant", "usage", NOISY, "--node", &world.url(1)]).await;
    assert!(shown.lines().any(|line| line.starts_with("feed ") && line.contains("256")), "{shown}");

    world.kill_all();
    world.start_all().await;
    // How many alerts the quota admits depends on timing, and all of them may exceed the memory for one list.
    let (status, text) = send(&world, NOISY, get(RULES_PATH)).await;
    assert!(status == 200 || status == 400 && text.contains("add `exclude_alerts=true`"), "{status} {text}");
    for request in [get(&format!("{RULES_PATH}?exclude_alerts=true")), push(&["line".to_owned()]), search("line")] {
        assert!(!expect_ok(&world, NOISY, request).await.contains("not evaluated"));
    }
    check_serves_another_tenant(&world, EXPENSES.len()).await;
    assert_eq!(metric(&world, 1, "millpond_stored_objects_unusable").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_objects_that_no_longer_fit_fail_only_for_their_tenant_and_can_be_removed() {
    let receivers = Receivers::start().await;
    let mut world = TestCluster::prepare_shards(1, 1, "memory_bytes = '4 GiB'\n", &receivers.table("chat", "webhook"));
    world.start_all().await;
    let summary = format!("{{{{ reReplaceAll `{COSTLY}` `` `` }}}}");
    let costly = format!("{{a=`b`}}{}", format!(" |~ `{COSTLY}`").repeat(16));
    for request in [group(0, vec![annotated(&summary); 50], "30d"), pipeline(&["a(.{200})"; 50])]
        .into_iter()
        .chain(vec![delete(&costly); 8])
    {
        expect_ok(&world, NOISY, request).await;
    }
    world.kill_all();
    world.cluster.set_settings(&format!("memory_bytes = '{MEMORY_MIB} MiB'\n")).unwrap();
    world.start_all().await;
    check_serves_another_tenant(&world, 0).await;
    assert!(expect_ok(&world, NOISY, get(RULES_PATH)).await.contains("tests/group-0 is not evaluated"));
    assert!(expect_ok(&world, NOISY, get(RULER_PATH)).await.contains("reReplaceAll"));
    // A debug build on a busy host compiles the requests for longer than a client waits.
    let url = format!("{}/api/v1/search?q=line", world.url(1));
    wait_until("a search is answered", 2 * WAIT_TIMEOUT, async || {
        let response = world.client.request(Method::GET, &url, &[("x-scope-orgid", NOISY)], "".into()).await;
        response.map_err(|error| error.to_string())
    })
    .await;
    for (request, why) in [(push(&["line".to_owned()]), "pipeline"), (search("line"), "delete request")] {
        let (status, text) = send(&world, NOISY, request).await;
        assert!(status == 503 && text.contains(why), "{status} {text}");
    }
    expect_ok(&world, "quiet", group(1, [json!({"alert": "Panic", "search": "panic"})], "1s")).await;
    expect_ok(&world, "quiet", push(&["panic: disk is gone".to_owned()])).await;
    receivers.wait_for_text("chat", "disk is gone").await;
    let listed: Value = serde_json::from_str(&expect_ok(&world, NOISY, get(DELETE_PATH)).await).unwrap();
    let cancel = |request: &Value| format!("{DELETE_PATH}?request_id={}", request["request_id"].as_str().unwrap());
    let others = ["/api/v1/pipeline".to_owned(), format!("{RULER_PATH}/tests")];
    for path in listed.as_array().unwrap().iter().map(cancel).chain(others) {
        expect_ok(&world, NOISY, (Method::DELETE, path, String::new())).await;
    }
    expect_ok(&world, NOISY, push(&["again".to_owned()])).await;
    assert!(expect_ok(&world, NOISY, search("again")).await.contains("again"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_its_pipeline_takes_too_long_for_is_refused_and_stores_nothing() {
    let world = start("").await;
    expect_ok(&world, NOISY, pipeline(&[r"\S+@\S+|\d{4}"])).await;
    let slow = || send(&world, NOISY, push(&vec!["1234,".repeat(50_000); 3]));
    let ((status, text), _, ()) = tokio::join!(slow(), slow(), check_serves_another_tenant(&world, 0));
    // On a busy host, the request's deadline may come first.
    assert!(status == 413 && text.contains("pipeline") || status == 504, "{status} {text}");
    assert!(!expect_ok(&world, NOISY, search("")).await.contains("REDACTED"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_that_is_down_costs_only_its_own_notifications() {
    let receivers = Receivers::start().await;
    receivers.set_reply(NOISY, Reply::Status(503));
    let table = |tenant: &str| format!("{}tenants = ['{tenant}']\n", receivers.table(tenant, "webhook"));
    let world = start(&(table(NOISY) + &table("quiet"))).await;
    world.run(&["tenant", "set", NOISY, "--quota-bytes", "200kB", "--node", &world.url(1)]).await;
    let by_session =
        json!({"alert": "Denied", "expr": "{service_name=`api`} |= `session` | logfmt", "by": ["session"]});
    let panic = || json!({"alert": "Panic", "search": "panic"});
    expect_ok(&world, NOISY, group(0, [by_session, panic()], "1s")).await;
    expect_ok(&world, "quiet", group(0, [panic()], "1s")).await;
    let dropped = format!("notifications_total{{receiver=\"{NOISY}\",outcome=\"dropped\"}}");
    wait_until("notifications are dropped", WAIT_TIMEOUT, async || {
        let lines: Vec<_> = (0..50).map(|at| format!("session={}", noise(now() as usize + at, 1_500))).collect();
        expect_ok(&world, NOISY, push(&lines)).await;
        (world.metrics(1).await.sum(&dropped) > 0.0).then_some(()).ok_or_else(String::new)
    })
    .await;
    for tenant in [NOISY, "quiet"] {
        expect_ok(&world, tenant, push(&["panic: disk is gone".to_owned()])).await;
    }
    receivers.wait_for_text("quiet", "disk is gone").await;
    receivers.set_reply(NOISY, Reply::Accept);
    receivers.wait_for_text(NOISY, "disk is gone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_take_turns_at_a_receiver_that_they_share() {
    const RULES: usize = 60;
    let receivers = Receivers::start().await;
    let world = start(&receivers.table("chat", "slack")).await;
    let rules = (0..RULES).map(|at| json!({"alert": format!("Panic{at}"), "search": "panic"}));
    expect_ok(&world, NOISY, group(0, rules, "1s")).await;
    expect_ok(&world, "quiet", group(0, [json!({"alert": "Quiet", "search": "panic"})], "1s")).await;
    expect_ok(&world, NOISY, push(&["panic".to_owned()])).await;
    receivers.wait_for("chat", |requests| requests.len() >= 2).await;
    expect_ok(&world, "quiet", push(&["panic".to_owned()])).await;
    receivers.wait_for_text("chat", "Quiet").await;
    assert!(receivers.requests("chat").len() < RULES);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_value_leaves_alerts_and_waiting_notifications_and_is_not_stored_again() {
    tokio::join!(erase_ann("| search `ann`"), erase_ann("|~ `user=(ann|cy)`"), erase_ann(r#"| search `"user=ann"`"#));
}

async fn erase_ann(filter: &str) {
    let receivers = Receivers::start().await;
    receivers.set_reply("chat", Reply::Status(503));
    let world = start(&format!("[deletes]\ngrace = '1s'\n{}", receivers.table("chat", "webhook"))).await;
    let expr = "sum by (user) (count_over_time({service_name=`api`} | logfmt [5m]))";
    let rules =
        [json!({"alert": "Resolving", "expr": expr}), json!({"alert": "Kept", "expr": expr, "keep_firing_for": "1h"})];
    expect_ok(&world, "acme", group(0, rules, "1s")).await;
    expect_ok(&world, "acme", push(&["user=ann".to_owned(), "user=bob".to_owned()])).await;
    let wait_for = async |path: &str, text: &str, count: usize| {
        wait_until(&format!("{path} shows {text}"), WAIT_TIMEOUT, async || {
            let found = expect_ok(&world, "acme", get(path)).await;
            if found.matches(text).count() == count { Ok(found) } else { Err(found) }
        })
        .await
    };
    wait_for("/api/v1/alerts/history", r#""user":"ann""#, 2).await;
    expect_ok(&world, "acme", delete(&format!("{{service_name=~`.+`}} {filter}"))).await;
    wait_for(DELETE_PATH, "processed", 1).await;
    let alerts = expect_ok(&world, "acme", get(ALERTS_PATH)).await;
    assert!(alerts.matches(r#""user":"bob""#).count() == 2 && !alerts.contains(r#""ann""#), "{alerts}");
    // Had bob's alerts been erased too, they would have begun again.
    wait_for("/api/v1/alerts/history", r#""user":"bob""#, 2).await;
    let known = receivers.requests("chat").len();
    receivers.set_reply("chat", Reply::Accept);
    receivers.wait_for_text("chat", "bob").await;
    assert!(!receivers.requests("chat")[known..].iter().any(|request| request.contains(r#""ann""#)));
    assert!(!expect_ok(&world, "acme", search("ann")).await.contains("user"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_that_begins_after_a_delete_of_everything_is_notified() {
    let receivers = Receivers::start().await;
    receivers.set_reply("chat", Reply::Status(503));
    let world = start(&format!("[deletes]\ngrace = '1s'\n{}", receivers.table("chat", "webhook"))).await;
    let late = json!({"alert": "Late", "expr": "sum(count_over_time({service_name=`api`}[1h] offset 10s))"});
    expect_ok(&world, "acme", group(0, [late], "1s")).await;
    expect_ok(&world, "acme", delete("{service_name=~`.+`}")).await;
    expect_ok(&world, "acme", push(&["new".to_owned()])).await;
    let read = async |path: &str, text: &str| {
        wait_until(&format!("{path} shows {text}"), WAIT_TIMEOUT, async || {
            let found = expect_ok(&world, "acme", get(path)).await;
            if found.contains(text) { Ok(serde_json::from_str::<Value>(&found).unwrap()) } else { Err(found) }
        })
        .await
    };
    let before = read(ALERTS_PATH, "firing").await;
    read(DELETE_PATH, "processed").await;
    assert_eq!(read(ALERTS_PATH, "firing").await, before);
    receivers.set_reply("chat", Reply::Accept);
    receivers.wait_for_text("chat", "Late").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_match_rule_notifies_the_records_of_a_delete_that_was_cancelled_before_they_were_due() {
    let receivers = Receivers::start().await;
    let world = start(&receivers.table("chat", "webhook")).await;
    let rules = [json!({"alert": "Each", "expr": "{service_name=`api`}"})];
    expect_ok(&world, "acme", group(0, rules, "20s")).await;
    expect_ok(&world, "acme", push(&["first".to_owned()])).await;
    receivers.wait_for_text("chat", "first").await;
    expect_ok(&world, "acme", push(&["restored".to_owned()])).await;
    expect_ok(&world, "acme", delete("{service_name=`api`}")).await;
    // This rule's notification shows that the rules have read the shard while the record was hidden.
    expect_ok(&world, "acme", group(1, [json!({"alert": "Probe", "search": "probe"})], "1s")).await;
    expect_ok(&world, "acme", push(&["probe".to_owned()])).await;
    receivers.wait_for_text("chat", "Probe").await;
    let listed: Value = serde_json::from_str(&expect_ok(&world, "acme", get(DELETE_PATH)).await).unwrap();
    let cancel = format!("{DELETE_PATH}?request_id={}", listed[0]["request_id"].as_str().unwrap());
    expect_ok(&world, "acme", (Method::DELETE, cancel, String::new())).await;
    receivers.wait_for_text("chat", "restored").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_tenant_above_its_quota_is_restored_whole() {
    let (source, target) = tokio::join!(start(""), start(""));
    for request in
        [feed(0, "a"), feed(1, "b"), saved_search(0, "a"), pipeline(&["secret"]), group(0, [annotated("a")], "30d")]
    {
        expect_ok(&source, NOISY, request).await;
    }
    source.run(&["tenant", "set", NOISY, "--quota-bytes", "1", "--node", &source.url(1)]).await;
    assert_eq!(send(&source, NOISY, feed(2, "c")).await.0, 400);
    let store = format!("file://{}", source.path_of("backups"));
    source.run(&["backup", "run", &store, "--node", &source.url(1)]).await;
    target.run(&["restore", "--from", &store, "--to", &target.url(1)]).await;
    let usage = async |world| {
        let report: QuotaReport = serde_json::from_str(&expect_ok(world, NOISY, get(QUOTA_PATH)).await).unwrap();
        report.kinds.iter().map(|it| (it.used.objects, it.quota.bytes)).collect::<Vec<_>>()
    };
    assert_eq!(usage(&target).await, usage(&source).await);
}
