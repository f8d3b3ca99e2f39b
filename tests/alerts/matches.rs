//! Match rules, which alert on single records, and what receivers get of their lines.

use std::collections::BTreeSet;

use super::*;

/// Stores records in one request. Each has a service, an age in hours and a line.
async fn push(world: &TestCluster, records: &[(&str, i64, &str)]) {
    let stream = |(service, hours, line): &(&str, i64, &str)| {
        let at = now() - hours * 3_600 * SECOND;
        json!({"stream": {"service_name": service, "env": "prod"}, "values": [[at.to_string(), line]]})
    };
    let body = json!({"streams": records.iter().map(stream).collect::<Vec<_>>()});
    assert_eq!(world.post(1, "/loki/api/v1/push", "application/json", body.to_string()).await.status, 204);
}

/// Returns the service and the line of each record that a rule has notified, sorted. Repeats of a request are left out.
fn notified(requests: &[Received], rule: &str) -> Vec<String> {
    let (mut keys, mut all) = (BTreeSet::new(), Vec::new());
    let alerts = requests.iter().filter(|request| keys.insert(&request.key)).flat_map(Received::alerts);
    for alert in alerts.filter(|alert| alert["labels"]["alertname"] == rule) {
        let lines: Vec<_> = alert["annotations"]["lines"].as_str().unwrap().lines().collect();
        assert_eq!(alert["annotations"]["records"], lines.len().to_string(), "{alert}");
        let service = alert["labels"]["service_name"].as_str().unwrap();
        all.extend(lines.iter().map(|line| format!("{service}: {}", line.split_once(' ').unwrap().1)));
    }
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_matching_record_is_notified_once_across_a_crash_grouped_and_at_a_limited_rate() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    push(&world, &[("db", 0, "panic before the rule")]).await;
    let query = |name: &str| json!({"alert": name, "expr": "{env=`prod`} |= `panic`"});
    world.put_group(1, &group("fast", &[query("Query"), json!({"alert": "Search", "search": "panic"})])).await;
    world.put_group(1, &json!({"name": "slow", "interval": "1h", "rules": [query("Hourly")]})).await;

    push(&world, &[("db", 0, "panic 1"), ("db", 72, "panic 2"), ("web", 0, "panic 3"), ("web", 0, "calm")]).await;
    let first = ["db: panic 1", "db: panic 2", "web: panic 3"];
    let hourly = receivers.wait_for_text("hook", "Hourly").await;
    assert_eq!(hourly.alerts().len(), 2, "one alert per service: {hourly:?}");
    receivers
        .wait_for("hook", |requests| ["Query", "Search"].iter().all(|rule| notified(requests, rule) == first))
        .await;

    push(&world, &[("web", 48, "panic 4")]).await;
    world.cluster.node(1).kill().unwrap();
    world.start_node(1).await;
    push(&world, &[("web", 24, "panic 5")]).await;
    let has_last = |requests: &[Received], rule: &str| notified(requests, rule).contains(&"web: panic 5".to_owned());
    let requests = receivers.wait_for("hook", |all| has_last(all, "Query") && has_last(all, "Search")).await;
    for rule in ["Query", "Search"] {
        assert_eq!(notified(&requests, rule), [&first[..], &["web: panic 4", "web: panic 5"]].concat(), "{rule}");
    }
    assert_eq!(notified(&requests, "Hourly"), first);

    // The records that the limit held back are not lost.
    world.put_group(1, &group("slow", &[query("Hourly")])).await;
    let requests = receivers.wait_for("hook", |requests| has_last(requests, "Hourly")).await;
    assert_eq!(notified(&requests, "Hourly"), notified(&requests, "Query"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_text_stays_text_and_a_rejected_notification_is_retried_until_it_holds_up_another() {
    const HOSTILE: &str = "``` <!channel> <https://evil.example|click> & {{ $value }} \"}],\"status\":\"resolved";
    let receivers = Receivers::start().await;
    let kinds = [("slack", "slack"), ("limited", "slack"), ("down", "slack"), ("strict", "webhook")];
    let world = single_node(&kinds.map(|(name, kind)| receivers.table(name, kind)).concat()).await;
    receivers.set_reply("limited", Reply::RetryAfter(600));
    receivers.set_reply("down", Reply::Status(429));
    receivers.set_reply("strict", Reply::Status(400));
    let annotations = json!({"first": "{{ index $lines 0 }}"});
    world.put_group(1, &group("all", &[json!({"alert": "Any", "search": "click", "annotations": annotations})])).await;
    push(&world, &[("<!here>", 0, HOSTILE)]).await;

    let message = receivers.wait_for_text("slack", "MATCHED 1").await;
    let text = message.body["text"].as_str().unwrap();
    let [title, block, "\n"] = text.split("```").collect::<Vec<_>>()[..] else { panic!("one code block: {text}") };
    assert!(title.contains(&format!("<{}/?q=", world.url(1))) && title.matches('<').count() == 1, "{text}");
    assert!(!block.contains(['<', '>']) && block.contains("&lt;!here&gt;"), "{text}");
    assert_eq!(block.matches("&lt;!channel&gt; &lt;https://evil.example|click&gt; &amp; {{ $value }}").count(), 2);

    receivers.wait_for("down", |requests| requests.len() >= 3).await;
    assert_eq!(receivers.requests("limited").len(), 1, "it asked for a pause of ten minutes");
    let refused = receivers.wait_for("strict", |requests| requests.len() > 3).await.remove(0);
    push(&world, &[("db", 0, "click")]).await;
    wait_until("the refused notification is dropped", WAIT_TIMEOUT, async || {
        let (_, metrics) = world.exchange(1, Method::GET, "/metrics", "").await;
        let dropped = r#"millpond_notifications_total{receiver="strict",outcome="dropped"} 1"#;
        metrics.contains(dropped).then_some(()).ok_or(metrics)
    })
    .await;
    assert_eq!(refused.body["status"], "firing");
    assert_eq!(refused.alerts()[0]["annotations"]["first"], HOSTILE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_line_that_is_deleted_while_its_notification_waits_is_not_sent() {
    let receivers = Receivers::start().await;
    receivers.set_reply("hook", Reply::Status(503));
    let world = single_node(&receivers.table("hook", "webhook")).await;
    let each = json!({"alert": "Each", "expr": "{service_name=`db`}"});
    world.put_group(1, &group("db", &[each, failure_rule("Failed", "db")])).await;
    push(&world, &[("db", 0, "login failed for hunter2"), ("db", 0, "write failed")]).await;
    let tried = |requests: &[Received], has_secret: bool| {
        let is_attempt = |rule, request: &Received| request.contains(rule) && request.contains("hunter2") == has_secret;
        ["Each", "Failed"].iter().all(|rule| requests.iter().any(|request| is_attempt(*rule, request)))
    };
    receivers.wait_for("hook", |requests| tried(requests, true)).await;

    let delete = "delete {service_name=`db`}|=`hunter2` --since 1h --yes";
    let errors = crate::search_cli::run(&world.url(1), delete).await.errors;
    assert!(errors.contains("alerts, their history and recorded samples keep the values"), "{errors}");
    // A request that was prepared before the deletion may still be on its way.
    receivers.wait_for("hook", |requests| tried(requests, false)).await;
    receivers.set_reply("hook", Reply::Accept);
    for rule in ["Each", "Failed"] {
        let sent = receivers.wait_for_text("hook", rule).await;
        assert!(sent.contains("write failed") && !sent.contains("hunter2"), "{sent:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_is_split_renamed_or_deleted_notifies_of_the_matches_that_it_has_collected() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    let hourly = |rules: &[(&str, &str)]| {
        let rule = |(name, word): &(&str, &str)| json!({"alert": name, "expr": format!("{{env=`prod`}} |~ `{word}`")});
        json!({"name": "g", "interval": "1h", "rules": Vec::from_iter(rules.iter().map(rule))})
    };
    let expect = async |name: &str, lines: &[&str]| {
        let requests = receivers.wait_for("hook", |all| notified(all, name).len() >= lines.len()).await;
        assert_eq!(notified(&requests, name), Vec::from_iter(lines.iter().map(|line| format!("db: {line}"))));
    };
    world.put_group(1, &hourly(&[("Crash", "panic|fatal")])).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    expect("Crash", &["panic 1"]).await;

    push(&world, &[("db", 0, "panic 2")]).await;
    world.put_group(1, &hourly(&[("Crash", "fatal"), ("Panic", "panic")])).await;
    world.cluster.node(1).kill().unwrap();
    world.start_node(1).await;
    expect("Crash", &["panic 1", "panic 2"]).await;
    push(&world, &[("db", 0, "panic 3")]).await;
    expect("Panic", &["panic 3"]).await;

    push(&world, &[("db", 0, "panic 4")]).await;
    world.run(&["rules", "delete", "tests", "--node", &world.url(1)]).await;
    push(&world, &[("db", 0, "panic 5")]).await;
    world.put_group(1, &hourly(&[("Renamed", "panic")])).await;
    expect("Panic", &["panic 3", "panic 4"]).await;
    expect("Renamed", &["panic 5"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_does_not_hide_the_matches_that_were_collected_before_it() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    let rule = json!({"alert": "Panic", "search": "panic"});
    world.put_group(1, &json!({"name": "g", "interval": "1h", "rules": [rule]})).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    receivers.wait_for_text("hook", "panic 1").await;
    push(&world, &[("db", 1, "panic 2")]).await;
    let notice = json!({"selector": "{env=`prod`}", "before": now().to_string()});
    let (url, headers) = (format!("{}/api/v1/alerts/import", world.url(1)), [("content-type", "application/json")]);
    assert_eq!(world.client.request(Method::PUT, &url, &headers, notice.to_string().into()).await.unwrap().status, 200);
    push(&world, &[("db", 1, "panic imported")]).await;
    world.put_group(1, &group("g", &[rule])).await;
    receivers.wait_for_text("hook", "panic 2").await;
    assert_eq!(notified(&receivers.requests("hook"), "Panic"), ["db: panic 1", "db: panic 2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_match_has_a_batch_label_for_alertmanager_if_another_rule_has_its_name_or_has_just_had_it() {
    let (receivers, path) = (Receivers::start().await, "alertmanager/api/v2/alerts");
    let world = single_node(&receivers.table("alertmanager", "alertmanager")).await;
    let put = async |word: &str| world.put_group(1, &group(word, &[json!({"alert": "Crash", "search": word})])).await;
    let has_label = async |word: &str| {
        push(&world, &[("db", 0, word)]).await;
        let request = receivers.wait_for_text(path, word).await;
        assert_eq!(request.body[0]["labels"]["millpond_match"], "true");
        request.contains("millpond_batch")
    };
    put("panic").await;
    assert!(!has_label("panic").await);
    put("fatal").await;
    assert!(has_label("fatal").await);
    world.run(&["rules", "delete", "tests", "--node", &world.url(1)]).await;
    put("abort").await;
    assert!(has_label("abort").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silence_does_not_swallow_the_matches_that_arrived_before_it_whatever_their_timestamps() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    world.put_group(1, &json!({"name": "g", "interval": "1h", "rules": [{"alert": "Panic", "search": "panic"}]})).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    receivers.wait_for_text("hook", "panic 1").await;
    let ahead = json!({"stream": {"service_name": "db"}, "values": [[(now() + 60 * SECOND).to_string(), "panic 2"]]});
    let body = json!({"streams": [ahead]}).to_string();
    assert_eq!(world.post(1, "/loki/api/v1/push", "application/json", body).await.status, 204);
    world.run(&["rules", "silence", "tests", "g", "Panic", "--for", "2h", "--node", &world.url(1)]).await;
    push(&world, &[("db", 1, "panic late")]).await;
    receivers.wait_for("hook", |all| notified(all, "Panic") == ["db: panic 1", "db: panic 2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silenced_match_does_not_delay_the_first_one_after_the_silence() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    world.put_group(1, &json!({"name": "g", "interval": "1h", "rules": [{"alert": "Panic", "search": "panic"}]})).await;
    world.run(&["rules", "silence", "tests", "g", "Panic", "--for", "2h", "--node", &world.url(1)]).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    world.wait_for_state(1, "Panic", AlertState::Firing).await;
    world.run(&["rules", "silence", "tests", "g", "Panic", "--end", "--node", &world.url(1)]).await;
    push(&world, &[("db", 0, "panic 2")]).await;
    receivers.wait_for_text("hook", "panic 2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_waiting_matches_of_a_rule_that_moves_reach_its_new_receiver_with_their_lines() {
    let receivers = Receivers::start().await;
    receivers.set_reply("old", Reply::Status(503));
    receivers.set_reply("down", Reply::RetryAfter(600));
    let world = single_node(&["old", "down", "new"].map(|name| receivers.table(name, "webhook")).concat()).await;
    let named = |name: &str| group(name, &[json!({"alert": "Panic", "search": "panic", "receivers": [name]})]);
    world.put_group(1, &named("old")).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    receivers.wait_for("old", |all| !all.is_empty()).await;
    for (from, to) in [("old", "down"), ("down", "new")] {
        assert_eq!(world.exchange(1, Method::DELETE, &format!("{RULER_PATH}/tests/{from}"), "").await.0, 202);
        world.put_group(1, &named(to)).await;
    }
    receivers.wait_for_text("new", "panic 1").await;
    receivers.set_reply("old", Reply::Accept);
    receivers.wait_for_text("old", "panic 1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_match_keeps_its_receiver_and_gets_no_text_of_the_rule_that_replaces_its_own() {
    let receivers = Receivers::start().await;
    receivers.set_reply("pager", Reply::Status(503));
    let world = single_node(&["pager", "chat"].map(|name| receivers.table(name, "webhook")).concat()).await;
    world.put_group(1, &group("g", &[json!({"alert": "Panic", "search": "panic", "receivers": ["pager"]})])).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    receivers.wait_for("pager", |all| !all.is_empty()).await;
    let other =
        json!({"alert": "Login", "search": "login", "receivers": ["chat"], "annotations": {"summary": "logged in"}});
    world.put_group(1, &group("g", &[other])).await;
    receivers.wait_for_text("chat", "Panic").await;
    receivers.set_reply("pager", Reply::Accept);
    assert!(!receivers.wait_for_text("pager", "panic 1").await.contains("logged in"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_moves_with_another_query_and_receiver_passes_on_its_matches_and_the_list_names_the_old_receiver() {
    let receivers = Receivers::start().await;
    receivers.set_reply("old", Reply::Status(503));
    let world = single_node(&["old", "new"].map(|name| receivers.table(name, "webhook")).concat()).await;
    let named = |name: &str, word: &str| group(name, &[json!({"alert": "Crash", "search": word, "receivers": [name]})]);
    world.put_group(1, &named("old", "panic")).await;
    push(&world, &[("db", 0, "panic 1")]).await;
    world.put_group(1, &named("new", "fatal")).await;
    assert_eq!(world.exchange(1, Method::DELETE, &format!("{RULER_PATH}/tests/old"), "").await.0, 202);
    receivers.wait_for_text("new", "panic 1").await;
    let (_, list) = world.exchange(1, Method::GET, "/prometheus/api/v1/rules", "").await;
    assert!(list.contains("cannot send to old for a rule that was replaced"), "{list}");
}
