//! Rules when something else is wrong: an outage, a large incident, a rule that fails.

use millpond_core::time::parse_rfc3339;

use super::*;

async fn push(world: &TestCluster, records: impl Iterator<Item = (String, i64)>) {
    let stream = |(service, at): (String, i64)| json!({"stream": {"service_name": service, "env": "prod"}, "values": [[at.to_string(), "up"]]});
    let body = json!({"streams": Vec::from_iter(records.map(stream))});
    assert_eq!(world.post(1, "/loki/api/v1/push", "application/json", body.to_string()).await.status, 204);
}

async fn wait_for_time(time: i64) {
    wait_until("the time has come", WAIT_TIMEOUT, async || (now() >= time).then_some(()).ok_or_else(String::new)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_outage_rules_wait_for_a_sender_that_has_buffered_and_then_notice_a_dead_one() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    let beats = |service: &'static str, from: i64, to: i64| {
        (from..to).step_by(SECOND as usize).map(move |at| (service.to_owned(), at))
    };
    let (start, stop) = (now() - 5 * SECOND, now() + 10 * SECOND);
    push(&world, ["buffering", "dead", "edited", "moved"].into_iter().flat_map(|service| beats(service, start, stop)))
        .await;
    let absent =
        |name: &str| json!({"alert": name, "expr": format!("absent_over_time({{service_name=`{name}`}}[2s])")});
    world
        .put_group(1, &group("heartbeats", &[absent("buffering"), absent("dead"), absent("edited"), absent("moved")]))
        .await;
    world.cluster.node(1).kill().unwrap();
    wait_for_time(stop + 3 * SECOND).await;
    world.start_node(1).await;
    wait_until("the rules wait", WAIT_TIMEOUT, async || {
        let report = world.get(1, RULES_PATH).await.text();
        report.contains("wait for buffered records").then_some(()).ok_or(report)
    })
    .await;
    push(&world, beats("buffering", stop, stop + 200 * SECOND)).await;
    wait_for_time(now() + 2 * SECOND).await;
    push(&world, beats("new", now() - SECOND, stop + 200 * SECOND)).await;
    let mut edited = absent("edited");
    edited["labels"] = json!({"severity": "page"});
    world.put_group(1, &group("heartbeats", &[absent("buffering"), absent("dead"), edited])).await;
    world.put_group(1, &group("other", &[absent("moved"), absent("new")])).await;
    world
        .cluster
        .set_cluster_settings(&format!("[alerts]\nsender_wait = '0s'\n{}", receivers.table("hook", "webhook")))
        .unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    for name in ["dead", "edited", "moved"] {
        let fired = receivers.wait_for_text("hook", name).await;
        assert!(parse_rfc3339(fired.alerts()[0]["startsAt"].as_str().unwrap()) < Some(stop + 3 * SECOND), "{fired:?}");
    }
    assert_eq!(["buffering", "new"].map(|name| statuses(&receivers.requests("hook"), name).len()), [0, 0]);

    // Another move does not make up for the outage again.
    let moved_at = now();
    world.put_group(1, &group("third", &[json!({"alert": "again", "expr": absent("moved")["expr"]})])).await;
    let fired = receivers.wait_for_text("hook", "again").await;
    assert!(parse_rfc3339(fired.alerts()[0]["startsAt"].as_str().unwrap()) > Some(moved_at - 2 * SECOND), "{fired:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_is_deleted_and_added_again_during_the_wait_pages_although_the_evaluator_restarts() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    let rule = |name: &str| json!({"alert": name, "expr": format!("count_over_time({{service_name=`{name}`}}[2s])")});
    let (names, spike) = (["before", "after"], now() + 4 * SECOND);
    world.put_group(1, &group("old", &names.map(rule))).await;
    world.cluster.node(1).kill().unwrap();
    wait_for_time(spike + 4 * SECOND).await;
    world.start_node(1).await;
    push(&world, names.map(|name| (name.to_owned(), spike)).into_iter()).await;
    world.run(&["rules", "delete", "tests", "--node", &world.url(1)]).await;
    // This one needs no senders, so it takes the checkpoint past the outage.
    world.put_group(1, &group("constant", &[json!({"alert": "constant", "expr": "vector(1)"})])).await;
    receivers.wait_for_text("hook", "constant").await;
    world.put_group(1, &group("before", &[rule("before")])).await;
    world.cluster.node(1).kill().unwrap();
    let settings = format!("[alerts]\nsender_wait = '0s'\n{}", receivers.table("hook", "webhook"));
    world.cluster.set_cluster_settings(&settings).unwrap();
    world.start_node(1).await;
    receivers.wait_for_text("hook", "before").await;
    world.put_group(1, &group("after", &[rule("after")])).await;
    receivers.wait_for_text("hook", "after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_after_an_edit_does_not_evaluate_the_past_with_the_new_rule_even_while_others_wait() {
    let rule = |name: &str, most: u8| json!({"alert": name, "expr": format!("count_over_time({{service_name=`{name}`}}[2s]) > {most}")});
    let run = async |others_wait: bool| {
        let receivers = Receivers::start().await;
        let mut world = single_node(&receivers.table("hook", "webhook")).await;
        if others_wait {
            world.put_group(1, &group("old", &[rule("waiting", 0)])).await;
            wait_for_time(now() + 3 * SECOND).await;
            world.cluster.node(1).kill().unwrap();
            world.start_node(1).await;
        }
        world.put_group(1, &group("g", &[rule("earlier", 5), rule("later", 0)])).await;
        push(&world, [("earlier".to_owned(), now())].into_iter()).await;
        wait_for_time(now() + 5 * SECOND).await;
        world.put_group(1, &group("g", &[rule("earlier", 0), rule("later", 0)])).await;
        wait_for_time(now() + 3 * SECOND).await;
        world.cluster.node(1).kill().unwrap();
        world
            .cluster
            .set_cluster_settings(&format!("[alerts]\nsender_wait = '0s'\n{}", receivers.table("hook", "webhook")))
            .unwrap();
        world.start_node(1).await;
        push(&world, [("later".to_owned(), now() + 2 * SECOND)].into_iter()).await;
        receivers.wait_for_text("hook", "later").await;
        assert_eq!(statuses(&receivers.requests("hook"), "earlier"), [""; 0], "{others_wait}");
    };
    tokio::join!(run(false), run(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_rule_whose_receiver_is_down_is_not_late() {
    let receivers = Receivers::start().await;
    receivers.set_reply("hook", Reply::Status(500));
    let world = single_node(&receivers.table("hook", "webhook")).await;
    world.put_group(1, &group("g", &[json!({"alert": "Always", "expr": "vector(1)"})])).await;
    receivers.wait_for("hook", |all| !all.is_empty()).await;
    world.run(&["rules", "delete", "tests", "--node", &world.url(1)]).await;
    wait_for_time(now() + 3 * SECOND).await;
    let metrics = world.metrics(1).await;
    assert!(metrics.sum("notifications_waiting") > 0.0);
    assert_eq!(metrics.value::<u64>("millpond_rule_evaluation_lag_seconds").unwrap(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_restart_is_not_taken_for_an_outage_since_the_last_checkpoint() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&receivers.table("hook", "webhook")).await;
    world.put_group(1, &group("g", &[failure_rule("Failed", "db")])).await;
    // Rules would wait for twice this time, which is longer than the test does.
    wait_for_time(now() + 25 * SECOND).await;
    world.cluster.node(1).kill().unwrap();
    world.start_node(1).await;
    log(&world, 1, "db", "failed").await;
    receivers.wait_for_text("hook", "Failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_with_too_many_series_alerts_on_some_and_counts_the_others() {
    let receivers = Receivers::start().await;
    let world = single_node(&format!("{}lines = false\n", receivers.table("hook", "webhook"))).await;
    push(&world, (0..600).map(|number| (format!("s{number}"), now()))).await;
    let rule = json!({"alert": "Many", "expr": "sum by (service_name) (count_over_time({env=`prod`}[1h]))", "annotations": {"count": "{{ $value }}"}});
    world.put_group(1, &group("many", &[rule])).await;
    let sent = receivers.wait_for_text("hook", "Many").await;
    let overflow = sent.alerts().iter().find(|alert| alert["labels"]["millpond_overflow"] == "true").unwrap();
    assert_eq!((sent.alerts().len(), &overflow["annotations"]["count"]), (501, &json!("100")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_keeps_failing_tells_its_receiver_and_then_that_it_works_again() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    push(&world, ["a", "b"].into_iter().map(|service| (service.to_owned(), now()))).await;
    let expr = "sum by (service_name) (count_over_time({env=`prod`}[1h]))";
    let rules = [
        json!({"alert": "Limited", "expr": expr, "labels": {"severity": "page"}}),
        json!({"record": "limited", "expr": expr}),
    ];
    world.put_group(1, &json!({"name": "g", "interval": "1s", "limit": 1, "rules": rules})).await;
    let requests = receivers.wait_for("hook", |all| statuses(all, "MillpondRuleFailing") == ["firing"; 2]).await;
    let of_rule =
        requests.iter().flat_map(Received::alerts).find(|alert| alert["labels"]["millpond_rule"] == "Limited");
    assert_eq!(of_rule.unwrap()["labels"]["severity"], "page");
    world.put_group(1, &group("g", &rules)).await;
    receivers.wait_for("hook", |all| statuses(all, "MillpondRuleFailing")[2..] == ["resolved"; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silenced_rule_reports_only_the_end_of_earlier_alerts_and_afterwards_those_that_fire() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    let (node, rules) = (world.url(1), [failure_rule("Early", "db"), failure_rule("Late", "web")]);
    world.put_group(1, &group("g", &rules)).await;
    log(&world, 1, "db", "failed").await;
    receivers.wait_for_text("hook", "Early").await;
    for rule in ["Early", "Late"] {
        world.run(&["rules", "silence", "tests", "g", rule, "--for", "1h", "--node", &node]).await;
    }
    assert!(
        world
            .run_failing(&["rules", "silence", "tests", "g", "Typo", "--end", "--node", &node])
            .await
            .contains("no such")
    );
    world.put_group(1, &json!({"name": "g", "interval": "1s", "limit": 9, "rules": rules})).await;
    log(&world, 1, "web", "failed").await;
    log(&world, 1, "db", "recovered").await;
    assert!(world.wait_for_state(1, "Late", AlertState::Firing).await.silenced_until.is_some());
    receivers.wait_for("hook", |all| statuses(all, "Early") == ["firing", "resolved"]).await;
    world.wait_for_rule(1, "Late", |rule| rule.alerting.as_ref().unwrap().receivers[0].waiting == 0).await;
    assert_eq!(statuses(&receivers.requests("hook"), "Late"), [""; 0]);
    world.run(&["rules", "silence", "tests", "g", "Late", "--end", "--node", &node]).await;
    receivers.wait_for("hook", |all| statuses(all, "Late") == ["firing"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_receiver_of_a_rule_learns_of_its_firing_alert_and_the_former_one_of_its_end() {
    let receivers = Receivers::start().await;
    let world = single_node(&(receivers.table("old", "webhook") + &receivers.table("new", "webhook"))).await;
    let mut rule = failure_rule("Down", "db");
    log(&world, 1, "db", "failed").await;
    for (name, interval) in [("old", "1s"), ("new", "1d"), ("new", "1s")] {
        rule["receivers"] = json!([name]);
        world.put_group(1, &json!({"name": "g", "interval": interval, "rules": [rule]})).await;
        receivers.wait_for_text(name, "Down").await;
    }
    log(&world, 1, "db", "recovered").await;
    for name in ["old", "new"] {
        receivers.wait_for(name, |all| statuses(all, "Down") == ["firing", "resolved"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_default_receiver_learns_of_an_alert_that_fired_before_it_was_configured() {
    let (receivers, mut world) = (Receivers::start().await, single_node("").await);
    world.put_group(1, &group("g", &[json!({"alert": "Down", "expr": "vector(1)"})])).await;
    wait_until("the alert fires", WAIT_TIMEOUT, async || {
        let report = world.get(1, RULES_PATH).await.text();
        report.contains("\"firing\"").then_some(()).ok_or(report)
    })
    .await;
    world.cluster.set_cluster_settings(&receivers.table("chat", "slack")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    receivers.wait_for_text("chat", "Down").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_that_read_each_others_samples_go_on_after_more_downtime_than_they_make_up_for() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&format!("[alerts]\nsender_wait = '0s'\n{}", receivers.table("hook", "webhook"))).await;
    let samples =
        |metric: &str| format!("sum(count_over_time({{service_name=`millpond-metrics`, metric=`{metric}`}}[1h]))");
    for (own, other) in [("a", "b"), ("b", "a")] {
        let rules = [json!({"record": own, "expr": format!("{} or vector(1)", samples(other))})];
        world.put_group(1, &json!({"name": own, "interval": "10m", "rules": rules})).await;
    }
    let alert = json!({"alert": "Recorded", "expr": format!("{} > 3", samples("a"))});
    world.put_group(1, &json!({"name": "alert", "interval": "10m", "rules": [alert]})).await;
    world.cluster.node(1).kill().unwrap();
    world.shift_clock(1, 2 * 3600);
    world.start_node(1).await;
    receivers.wait_for_text("hook", "Recorded").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_outage_a_rule_does_not_overtake_the_one_that_records_its_samples() {
    let receivers = Receivers::start().await;
    let mut world = single_node(&format!("[alerts]\nsender_wait = '0s'\n{}", receivers.table("hook", "webhook"))).await;
    let (spike, samples) = (now() + 12 * SECOND, r#"{service_name="millpond-metrics", metric="m"}"#);
    push(&world, [("db".to_owned(), spike)].into_iter()).await;
    let fillers = (0..10).map(|number| json!({"record": format!("filler{number}"), "expr": "vector(1)"}));
    let rules =
        Vec::from_iter(fillers.chain([json!({"record": "m", "expr": "sum(count_over_time({env=`prod`}[2s]))"})]));
    let alert = |name: &str| json!({"alert": name, "expr": format!("sum(count_over_time({samples}[3s]))")});
    world.put_group(1, &group("record", &[vec![alert("Earlier")], rules].concat())).await;
    world.put_group(1, &group("alert", &[alert("Spike")])).await;
    world.cluster.node(1).kill().unwrap();
    wait_for_time(spike + 8 * SECOND).await;
    world.start_node(1).await;
    receivers.wait_for_text("hook", "Spike").await;
    receivers.wait_for_text("hook", "Earlier").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_gets_a_shorter_offset_before_the_one_that_records_its_samples_does_not_overtake_it() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    push(&world, [("db".to_owned(), now() - 60 * SECOND)].into_iter()).await;
    let recorder = json!({"record": "m", "expr": "sum(count_over_time({env=`prod`}[2s]))"});
    let reader =
        json!({"alert": "Spike", "expr": "sum(count_over_time({service_name=`millpond-metrics`, metric=`m`}[3s]))"});
    let witness = json!({"alert": "Witness", "expr": recorder["expr"]});
    let put = async |name, offset, rules: &[&Value]| {
        world.put_group(1, &json!({"name": name, "interval": "1s", "query_offset": offset, "rules": rules})).await;
    };
    put("record", "2m", &[&recorder]).await;
    put("alert", "2m", &[&reader, &witness]).await;
    put("alert", "0s", &[&reader, &witness]).await;
    receivers.wait_for_text("hook", "Witness").await;
    put("record", "0s", &[&recorder]).await;
    receivers.wait_for_text("hook", "Spike").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_that_moves_keeps_its_alert_its_incident_and_its_silence() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    let (node, mut rule) = (world.url(1), failure_rule("Failed", "db"));
    let delete = async |name| {
        assert_eq!(world.exchange(1, Method::DELETE, &format!("{RULER_PATH}/tests/{name}"), "").await.0, 202);
    };
    log(&world, 1, "db", "failed").await;
    world.put_group(1, &group("first", &[rule.clone()])).await;
    receivers.wait_for_text("hook", "Failed").await;
    // An alert that began anew would stay pending.
    rule["for"] = "1h".into();
    rule["expr"] = format!("({}) > 0", rule["expr"].as_str().unwrap()).into();
    world.put_group(1, &group("second", &[rule.clone()])).await;
    delete("first").await;
    world.wait_for_state(1, "Failed", AlertState::Firing).await;
    world.run(&["rules", "silence", "tests", "second", "Failed", "--for", "1h", "--node", &node]).await;
    delete("second").await;
    world.put_group(1, &group("third", &[rule.clone()])).await;
    world.wait_for_state(1, "Failed", AlertState::Firing).await;
    world.put_group(1, &group("first", &[rule])).await;
    delete("third").await;
    assert!(world.wait_for_state(1, "Failed", AlertState::Firing).await.silenced_until.is_some());

    log(&world, 1, "db", "recovered").await;
    let requests = receivers.wait_for("hook", |all| all.len() > 1).await;
    assert_eq!(statuses(&requests, "Failed"), ["firing", "resolved"]);
    assert_eq!(requests[0].body["groupKey"], requests[1].body["groupKey"]);
    assert_eq!(world.wait_for_history(1, "Failed", "resolved").await, ["firing", "resolved"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alert_that_ends_during_a_move_does_not_page_again() {
    let receivers = Receivers::start().await;
    let world = single_node(&receivers.table("hook", "webhook")).await;
    let rules = [failure_rule("Failed", "db"), json!({"alert": "Last", "expr": failure_rule("", "web")["expr"]})];
    log(&world, 1, "db", "failed").await;
    world.put_group(1, &group("old", &rules[..1])).await;
    receivers.wait_for_text("hook", "Failed").await;
    world.put_group(1, &group("new", &rules)).await;
    wait_for_time(now() + 2 * SECOND).await;
    log(&world, 1, "db", "recovered").await;
    receivers.wait_for_text("hook", "resolved").await;
    assert_eq!(world.exchange(1, Method::DELETE, &format!("{RULER_PATH}/tests/old"), "").await.0, 202);
    world.wait_for_rule(1, "Failed", |rule| rule.health == RuleHealth::Ok).await;
    log(&world, 1, "web", "failed").await;
    receivers.wait_for_text("hook", "Last").await;
    assert_eq!(statuses(&receivers.requests("hook"), "Failed"), ["firing", "resolved"]);
}
