//! Alerts while nodes fail.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::path::Path;

use millpond_client::http::Client;
use millpond_core::time::parse_rfc3339;
use millpond_testbed::local::reserve_ports;
use tokio::process::{Child, Command};

use super::*;

/// A real Alertmanager on loopback, without clustering, that forwards every change to a webhook.
struct Alertmanager {
    url: String,
    _process: Child,
    _reserved: Vec<UdpSocket>,
}

impl Alertmanager {
    async fn start(dir: &Path, webhook: &str) -> Self {
        let config = json!({
            "route": {"receiver": "test", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s"},
            "receivers": [{"name": "test", "webhook_configs": [{"url": webhook, "send_resolved": true}]}],
        });
        fs::write(dir.join("alertmanager.yml"), config.to_string()).unwrap();
        let (ports, _reserved) = reserve_ports(1).unwrap();
        let (address, log) = (format!("127.0.0.1:{}", ports[0]), dir.join("alertmanager.log"));
        let _process = Command::new("prometheus-alertmanager")
            .args(["--config.file=alertmanager.yml", "--storage.path=alertmanager", "--cluster.listen-address="])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(dir)
            .stderr(fs::File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .expect("install the Debian package prometheus-alertmanager");
        let (url, client) = (format!("http://{address}"), Client::new(WAIT_TIMEOUT));
        wait_until("Alertmanager is ready", WAIT_TIMEOUT, async || {
            let is_ready = client.get(&format!("{url}/-/ready")).await.is_ok_and(|response| response.status == 200);
            if is_ready { Ok(()) } else { Err(fs::read_to_string(&log).unwrap()) }
        })
        .await;
        Self { url, _process, _reserved }
    }
}

/// The rules of the failover test, each with its service.
const RULES: [(&str, &str); 2] = [("Firing", "db"), ("Pending", "web")];
const PENDING_SECONDS: i64 = 8;

fn all_have(requests: &[Received], status: &str) -> bool {
    RULES.iter().all(|(rule, _)| statuses(requests, rule).iter().any(|seen| seen == status))
}

/// Checks that each rule's first notification has its line and link, and that the pending alert fired on time.
fn check_first_notifications(requests: &[Received], fires_at: i64) {
    for (rule, service) in RULES {
        let alert = requests.iter().flat_map(Received::alerts).find(|alert| alert["labels"]["alertname"] == rule);
        let alert = alert.unwrap();
        let (lines, link) = (alert["annotations"]["lines"].as_str().unwrap(), alert["generatorURL"].as_str().unwrap());
        assert!(lines.ends_with(&format!(" {service} failed")), "{alert}");
        assert!(link.starts_with("https://logs.example/?q=") && link.contains(service), "{alert}");
        assert_eq!(alert["annotations"]["link"], link);
        assert_eq!(parse_rfc3339(alert["startsAt"].as_str().unwrap()) == Some(fires_at), rule == "Pending", "{alert}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Debian package prometheus-alertmanager"]
async fn a_pending_and_a_firing_alert_reach_alertmanager_once_although_the_evaluator_is_killed() {
    let (receivers, mut world) = (Receivers::start().await, TestCluster::prepare_shards(3, 3, "", ""));
    let alertmanager = Alertmanager::start(world.dir.path(), &receivers.url("forwarded")).await;
    let settings = format!(
        "[alerts]\nexternal_url = 'https://logs.example'\n{}\
         [[alerts.receivers]]\nname = 'alertmanager'\nkind = 'alertmanager'\nurl = '{}'\n",
        receivers.table("plain", "webhook"),
        alertmanager.url
    );
    world.cluster.set_cluster_settings(&settings).unwrap();
    world.start_all().await;
    receivers.set_reply("plain", Reply::Hold);
    let mut rules = RULES.map(|(rule, service)| failure_rule(rule, service));
    rules[1]["for"] = json!(format!("{PENDING_SECONDS}s"));
    world.put_group(1, &group("services", &rules)).await;

    log(&world, 1, "db", "db failed").await;
    receivers.wait_for_text("forwarded", "Firing").await;
    let held = receivers.wait_for("plain", |requests| !requests.is_empty()).await.remove(0);
    log(&world, 1, "web", "web failed").await;
    let active_at = world.wait_for_state(1, "Pending", AlertState::Pending).await.alerts.remove(0).active_at;
    let evaluator = world.evaluator().await;
    world.cluster.node(evaluator).kill().unwrap();
    assert!(statuses(&receivers.requests("plain"), "Pending").is_empty(), "it must be pending at the kill");
    receivers.set_reply("plain", Reply::Accept);

    let survivor = evaluator % 3 + 1;
    assert_eq!(world.wait_for_state(survivor, "Pending", AlertState::Firing).await.alerts[0].active_at, active_at);
    let repeated = receivers.wait_for_text("plain", "Firing").await;
    assert!(!held.key.is_empty() && repeated.key == held.key, "{held:?} {repeated:?}");
    for name in ["forwarded", "plain"] {
        let requests = receivers.wait_for(name, |requests| all_have(requests, "firing")).await;
        assert!(!requests.iter().any(|request| request.contains("resolved")), "{name}: {requests:#?}");
        check_first_notifications(&requests, parse_rfc3339(&active_at).unwrap() + PENDING_SECONDS * SECOND);
    }

    for (_, service) in RULES {
        log(&world, survivor, service, "recovered").await;
    }
    let forwarded = receivers.wait_for("forwarded", |requests| all_have(requests, "resolved")).await;
    let mut plain = receivers.wait_for("plain", |requests| all_have(requests, "resolved")).await;
    let mut keys = BTreeSet::new();
    plain.retain(|request| keys.insert(request.key.clone()));
    for (rule, _) in RULES {
        assert_eq!(statuses(&forwarded, rule), ["firing", "resolved"], "{forwarded:#?}");
        assert_eq!(statuses(&plain, rule), ["firing", "resolved"], "{plain:#?}");
    }
    assert_eq!(world.wait_for_history(survivor, "Firing", "resolved").await, ["firing", "resolved"]);
    assert_eq!(world.wait_for_history(survivor, "Pending", "resolved").await, ["pending", "firing", "resolved"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_shard_fails_a_rule_and_resolves_nothing() {
    let receivers = Receivers::start().await;
    let mut world = TestCluster::prepare_shards(3, 3, "", &receivers.table("hook", "webhook"));
    let file = world.dir.path().join("cluster.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("replication = 3", "replication = 1")).unwrap();
    world.start_all().await;
    let (mut shards, mut records) = (BTreeSet::new(), 0);
    while shards.len() < 3 {
        shards.extend(world.store(1, &format!("{{service_name=\"db\",copy=\"{records}\"}}"), &["up".to_owned()]).await);
        records += 1;
    }
    // The rule is true only with the records of every shard.
    let expr = format!("sum(count_over_time({{service_name=`db`}}[1h])) >= {records}");
    world.put_group(1, &group("db", &[json!({"alert": "All", "expr": expr})])).await;
    world.wait_for_history(1, "All", "firing").await;

    let evaluator = world.evaluator().await;
    let victim = evaluator % 3 + 1;
    world.cluster.node(victim).kill().unwrap();
    let failed = world.wait_for_rule(evaluator, "All", |rule| rule.health == RuleHealth::Err).await;
    assert!(failed.last_error.contains("shard"), "{failed:?}");
    assert_eq!(failed.alerting.unwrap().state, AlertState::Firing);
    assert_eq!(metric(&world, evaluator, "millpond_rules_failing").await, 1);

    world.start_node(victim).await;
    world.wait_for_rule(evaluator, "All", |rule| rule.health == RuleHealth::Ok).await;
    assert_eq!(world.wait_for_history(evaluator, "All", "firing").await, ["firing"]);
    let requests = receivers.wait_for("hook", |requests| !requests.is_empty()).await;
    assert!(!requests.iter().any(|request| request.contains("resolved")), "{requests:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Debian package prometheus-alertmanager"]
async fn a_silence_from_the_labels_of_a_match_covers_later_ones_and_only_of_its_service() {
    let (receivers, dir) = (Receivers::start().await, tempfile::tempdir().unwrap());
    let manager = Alertmanager::start(dir.path(), &receivers.url("hook")).await;
    let world = single_node(&format!(
        "[[alerts.receivers]]\nname = 'manager'\nkind = 'alertmanager'\nurl = '{}'\n",
        manager.url
    ))
    .await;
    world.put_group(1, &group("g", &[json!({"alert": "Panic", "search": "panic"})])).await;
    log(&world, 1, "db", "panic 1").await;
    receivers.wait_for_text("hook", "panic 1").await;
    log(&world, 1, "db", "panic 2").await;
    let second = receivers.wait_for_text("hook", "panic 2").await;
    let labels = &second.alerts().iter().find(|alert| alert.to_string().contains("panic 2")).unwrap()["labels"];
    let matchers =
        labels.as_object().unwrap().iter().map(|(name, value)| json!({"name": name, "value": value, "isRegex": false}));
    let silence = json!({
        "matchers": Vec::from_iter(matchers), "createdBy": "test", "comment": "known",
        "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z",
    });
    let (url, headers) = (format!("{}/api/v2/silences", manager.url), [("content-type", "application/json")]);
    let response = Client::new(WAIT_TIMEOUT).request(Method::POST, &url, &headers, silence.to_string().into()).await;
    assert_eq!(response.unwrap().status, 200);
    log(&world, 1, "db", "panic 3").await;
    log(&world, 1, "web", "panic 4").await;
    assert!(!receivers.wait_for_text("hook", "panic 4").await.contains("panic 3"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_rule_does_not_resolve_the_alert_of_its_copy_in_alertmanager() {
    let (receivers, path) = (Receivers::start().await, "alertmanager/api/v2/alerts");
    let world = single_node(&receivers.table("alertmanager", "alertmanager")).await;
    let series = |name: &str| format!(r#"label_replace(vector(1), "series", "{name}", "", "")"#);
    let rule = |other: &str| json!({"alert": "Down", "expr": format!("{} or {}", series("shared"), series(other))});
    for name in ["old", "new"] {
        world.put_group(1, &group(name, &[rule(name)])).await;
        receivers.wait_for_text(path, &format!(r#""series":"{name}""#)).await;
    }
    world.put_group(1, &group("old", &[json!({"alert": "Other", "expr": "vector(0) > 1"})])).await;
    let requests = receivers.wait_for(path, |all| all.len() > 2).await;
    assert!(requests[2].contains(r#""series":"old""#) && !requests[2].contains("shared"), "{:?}", requests[2]);
}
