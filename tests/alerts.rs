//! Rules and alerts: the ruler's routes, the life of a metric rule's alerts, recording rules, receivers and backups.

mod cli;
mod failover;
mod incidents;
mod matches;
mod prometheus;
mod receivers;
mod remote_write;

use hyper::Method;
use millpond_api::rules::{AlertState, RULER_PATH, RULES_PATH, RuleHealth};
use serde_json::{Value, json};

use crate::harness::alerts::{Received, Receivers, Reply};
use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

const SECOND: i64 = 1_000_000_000;

async fn single_node(cluster_settings: &str) -> TestCluster {
    let mut world = TestCluster::prepare_shards(1, 1, "", cluster_settings);
    world.start_all().await;
    world
}

fn group(name: &str, rules: &[Value]) -> Value {
    json!({"name": name, "interval": "1s", "rules": rules})
}

/// Returns a rule that is active from a service's first line with `failed` until its first line with `recovered`.
fn failure_rule(name: &str, service: &str) -> Value {
    let count =
        |word| format!("sum by (service_name) (count_over_time({{service_name=`{service}`}} |= `{word}` [1h]))");
    json!({"alert": name, "expr": format!("{} unless {}", count("failed"), count("recovered"))})
}

async fn log(world: &TestCluster, id: u64, service: &str, line: &str) {
    world.store(id, &format!("{{service_name=\"{service}\"}}"), &[line.to_owned()]).await;
}

/// Returns the statuses with which a webhook was told of a rule's alerts.
fn statuses(requests: &[Received], rule: &str) -> Vec<String> {
    let alerts = requests.iter().flat_map(Received::alerts).filter(|alert| alert["labels"]["alertname"] == rule);
    alerts.map(|alert| alert["status"].as_str().unwrap().to_owned()).collect()
}

const LOKI_GROUP: &str = r#"
name: api/errors 100%
interval: 90s
limit: 10
query_offset: 1m
rules:
  - alert: HighErrorRate
    expr: |
      sum by (job) (rate({app="api"} |= "error" [5m]))
        > 0.05
    for: 10m
    keep_firing_for: 1h30m
    labels: {severity: page, paged: "true"}
    annotations:
      summary: "{{ $labels.job }}: {{ $value | humanize }} # per second"
  - record: job:lines:rate5m
    expr: sum by (job) (rate({app="api"}[5m]))
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ruler_routes_behave_as_grafana_and_lokitool_expect() {
    let world = single_node("").await;
    let spec = millpond_core::rules::file::parse_group(LOKI_GROUP).unwrap();
    for root in [RULER_PATH, "/api/prom/rules"] {
        let namespace = format!("{root}/team%2Fa%20b");
        let group = format!("{namespace}/api%2Ferrors%20100%25");
        let send = async |method, path: &str, body: &str| world.exchange(1, method, path, body).await;
        let none = "no rule groups found";
        for (path, words) in [(root, none), (&namespace, none), (&group, "group does not exist")] {
            let (status, text) = send(Method::GET, path, "").await;
            assert_eq!((status, text.trim()), (404, words), "{path}");
        }
        let (status, text) = send(Method::POST, &namespace, LOKI_GROUP).await;
        assert!(status == 202 && text.contains(r#""status":"success""#) && text.contains("notify nobody"), "{text}");

        let (status, yaml) = send(Method::GET, &group, "").await;
        assert_eq!((status, millpond_core::rules::file::parse_group(&yaml)), (200, Ok(spec.clone())), "{yaml}");
        assert_eq!(send(Method::POST, &namespace, &yaml).await.0, 202);
        assert_eq!(send(Method::GET, &group, "").await.1, yaml);
        let (_, all) = send(Method::GET, root, "").await;
        assert!(all.lines().next().unwrap().contains("team/a b") && all.contains("api/errors 100%"), "{all}");
        assert_eq!(send(Method::GET, &namespace, "").await.1, all);

        let other = LOKI_GROUP.replace("90s", "30s");
        assert_eq!(world.post_with(1, &namespace, &[("if-none-match", "*")], other).await.status, 412);
        let (status, text) = send(Method::POST, &namespace, &LOKI_GROUP.replace("10m", "soon")).await;
        assert!(status == 400 && text.starts_with("line 11: `for`"), "{text}");
        let deep = format!("name: deep\nrules: {}", "[".repeat(100_000));
        assert_eq!(send(Method::POST, &namespace, &deep).await.0, 400);
        assert_eq!(send(Method::GET, &group, "").await.1, yaml);

        let path = format!("{RULES_PATH}?type=alert&file%5B%5D=team%2Fa%20b");
        let report: Value = serde_json::from_str(&send(Method::GET, &path, "").await.1).unwrap();
        let listed = &report["data"]["groups"][0];
        assert_eq!((&listed["file"], listed["interval"].as_f64()), (&json!("team/a b"), Some(90.0)), "{report}");
        let [rule] = &listed["rules"].as_array().unwrap()[..] else { panic!("{report}") };
        assert_eq!(json!([rule["type"], rule["state"], rule["duration"]]), json!(["alerting", "inactive", 600.0]));

        let deleted = if root == RULER_PATH { &group } else { &namespace };
        assert_eq!([send(Method::DELETE, deleted, "").await.0, send(Method::DELETE, deleted, "").await.0], [202, 404]);
    }
    let as_yaml = world.post(1, "/api/prom/rules/grafana", "application/yaml", LOKI_GROUP).await;
    assert_eq!(as_yaml.status, 202, "{}", as_yaml.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alert_on_recorded_samples_fires_and_resolves_when_its_rule_is_deleted() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    world.store(1, r#"{service_name="db",zone="a"}"#, &["one", "two", "three"].map(str::to_owned)).await;
    let recording = json!({"record": "zone:lines", "expr": "sum by (zone) (count_over_time({service_name=`db`}[1h]))"});
    let samples =
        "max by (zone) (max_over_time({service_name=`millpond-metrics`, metric=`zone:lines`} | unwrap value [1h]))";
    let annotations = json!({"summary": "{{ $value }} lines in {{ $labels.zone }}"});
    let alert = json!({"alert": "Busy", "expr": format!("{samples} > 2"), "annotations": annotations});
    world.put_group(1, &group("zones", &[recording, alert])).await;
    let firing = receivers.wait_for_text("hook", "firing").await;
    assert_eq!(firing.alerts()[0]["annotations"]["summary"], "3 lines in a");

    assert_eq!(world.exchange(1, Method::DELETE, &format!("{RULER_PATH}/tests/zones"), "").await.0, 202);
    let resolved = receivers.wait_for_text("hook", "resolved").await;
    assert_eq!(resolved.alerts()[0]["fingerprint"], firing.alerts()[0]["fingerprint"]);
    assert_eq!(world.wait_for_history(1, "Busy", "resolved").await, ["firing", "resolved"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_repairs_a_receiver_and_its_waiting_notification_is_delivered() {
    let receivers = Receivers::start().await;
    receivers.set_reply("hook", Reply::Status(404));
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    log(&world, 1, "db", "write failed").await;
    world.put_group(1, &group("db", &[failure_rule("Failed", "db")])).await;
    let waiting = world.wait_for_rule(1, "Failed", |rule| format!("{rule:?}").contains("status 404")).await;
    assert_eq!(waiting.alerting.unwrap().receivers[0].waiting, 1);

    let token = world.dir.path().join("hook.token");
    let table = receivers.table("hook", "webhook").replace("/hook", "/moved");
    let settings = format!("{table}token_file = '{}'\nlines = false\n", token.display());
    world.cluster.set_cluster_settings(&settings).unwrap();
    let reload = ["config", "reload", "--node", &world.url(1)];
    assert_eq!(world.command(&reload).await.status.code(), Some(1), "the token file is missing");
    std::fs::write(&token, "secret\n").unwrap();
    let applied = world.run(&reload).await;
    assert!(applied.contains("alerts.receivers"), "{applied}");
    let delivered = receivers.wait_for_text("moved", "Failed").await;
    assert_eq!((&delivered.key, &*delivered.authorization), (&receivers.requests("hook")[0].key, "Bearer secret"));
    assert!(!delivered.contains("write failed"), "{delivered:?}");
    assert!(!world.get(1, "/config").await.text().contains("/moved"), "the path of a URL may be a secret");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_are_restored_after_the_records_unless_they_are_left_out() {
    let receivers = Receivers::start().await;
    let source = single_node("").await;
    let each = json!({"alert": "Each", "expr": "{service_name=`db`}"});
    source.put_group(1, &group("db", &[failure_rule("Failed", "db"), each])).await;
    log(&source, 1, "db", "write failed").await;
    let store = format!("file://{}", source.dir.path().join("backup").display());
    source.run(&["backup", "run", &store, "--node", &source.url(1)]).await;

    let target = single_node(&receivers.table("hook", "webhook")).await;
    let restore = ["restore", "--from", &store, "--to", &target.url(1), "--no-rules"];
    let printed = target.run(&restore).await;
    assert!(printed.contains("skipped 1 rule group"), "{printed}");
    assert_eq!(target.get(1, RULER_PATH).await.status, 404);
    let printed = target.run(&restore[..5]).await;
    assert!(printed.contains("restored 1 rule group"), "{printed}");
    assert_eq!(target.get(1, RULER_PATH).await.text(), source.get(1, RULER_PATH).await.text());

    assert!(receivers.wait_for_text("hook", "Failed").await.contains("write failed"));
    log(&target, 1, "db", "after the restore").await;
    let matched = receivers.wait_for_text("hook", "Each").await;
    assert!(matched.contains("after the restore") && !matched.contains("write failed"), "{matched:?}");
}
