//! Receivers with a template or a limit on length.

use super::*;

const EXAMPLES: &str = include_str!("../../cluster-config/receivers/examples.toml");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_templates_keep_log_text_as_text_and_an_error_under_status_200_is_retried() {
    let (receivers, mut settings) = (Receivers::start().await, EXAMPLES.to_owned());
    let texts = [
        ("teams", "/attachments/0/content/body/1/inlines/0/text"),
        ("discord", "/embeds/0/footer/text"),
        ("pagerduty", "/payload/custom_details/text"),
        ("dingtalk", "/text/content"),
        ("feishu", "/card/body/elements/0/text/content"),
    ];
    for (name, _) in texts {
        let own = format!("url = '{}'\nheaders = {{ Authorization = 'Key sesame' }}", receivers.url(name));
        settings = settings.replace(&format!("url_file = \"{name}-url\""), &own);
    }
    receivers.set_reply("dingtalk", Reply::Body(r#"{"errcode":410100,"errmsg":"send too fast"}"#));
    receivers.set_reply("feishu", Reply::Body(r#"{"code":0}"#));
    let (world, line) = (single_node(&settings).await, r#"failed "}, "at": {"isAtAll": true} \ 用户 {{ .Link }}"#);
    log(&world, 1, "db", line).await;
    world.put_group(1, &group("db", &[failure_rule("Failed", "db")])).await;
    for (name, place) in texts {
        let sent = receivers.wait_for(name, |all| !all.is_empty()).await.remove(0);
        assert!(sent.body.pointer(place).unwrap().as_str().unwrap().ends_with(line), "{sent:?}");
        assert_eq!(sent.authorization, "Key sesame");
    }
    world.wait_for_rule(1, "Failed", |rule| format!("{rule:?}").contains("errcode 410100")).await;
    receivers.set_reply("dingtalk", Reply::Body(r#"{"errcode":0}"#));
    world
        .wait_for_rule(1, "Failed", |rule| rule.alerting.as_ref().unwrap().receivers.iter().all(|it| it.waiting == 0))
        .await;
    assert_eq!(receivers.requests("dingtalk").last().unwrap().reply, Reply::Body(r#"{"errcode":0}"#));
    let shown = world.get(1, "/config").await.text();
    assert!(!shown.contains("sesame") && !shown.contains("YOUR-INTEGRATION-KEY"), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_notification_that_is_too_long_is_sent_again_in_a_shorter_form() {
    let receivers = Receivers::start().await;
    receivers.set_reply("chat", Reply::AcceptUpTo(2_000));
    let world = single_node(&receivers.table("chat", "slack")).await;
    for pod in 0..10 {
        world.store(1, &format!(r#"{{service_name="db",pod="{pod}"}}"#), &["detail ".repeat(50)]).await;
    }
    let expr = "sum by (pod) (count_over_time({service_name=`db`}[1h]))";
    world.put_group(1, &group("db", &[json!({"alert": "Errors", "expr": expr})])).await;
    assert!(receivers.wait_for_text("chat", "Errors").await.contains("9 more"));
    assert_eq!(receivers.requests("chat").len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_fails_for_some_alerts_sends_its_error_and_holds_up_no_others() {
    let receivers = Receivers::start().await;
    let body = r#"body = '{"text": "{{ .Text }}", "shards": [0{{ range .Alerts }}{{ with .Labels.shard }}, {{ . }}{{ end }}{{ end }}]}'"#;
    let world = single_node(&(receivers.table("hook", "webhook") + body)).await;
    world.put_group(1, &group("g", &[json!({"alert": "Panic", "search": "panic", "by": ["shard"]})])).await;
    world.store(1, r#"{shard="one"}"#, &["panic".to_owned()]).await;
    assert!(receivers.wait_for_text("hook", "template failed").await.contains("not JSON"));
    world.store(1, r#"{shard="2"}"#, &["panic".to_owned()]).await;
    receivers.wait_for_text("hook", "[0,2]").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrected_receiver_gets_the_whole_notification_that_it_had_refused() {
    let receivers = Receivers::start().await;
    receivers.set_reply("hook", Reply::Body(r#"{"code":1}"#));
    let mut world = single_node(&(receivers.table("hook", "webhook") + "error_key = 'code'")).await;
    log(&world, 1, "db", "write failed").await;
    world.put_group(1, &group("db", &[failure_rule("Failed", "db")])).await;
    receivers.wait_for("hook", |all| all.iter().any(|request| !request.contains("write failed"))).await;
    world.cluster.set_cluster_settings(&receivers.table("hook", "webhook").replace("/hook", "/moved")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    assert!(receivers.wait_for_text("moved", "Failed").await.contains("write failed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_receiver_takes_the_place_of_one_that_is_removed() {
    let receivers = Receivers::start().await;
    receivers.set_reply("old", Reply::Status(503));
    let mut world = single_node(&receivers.table("old", "webhook")).await;
    let mut named = failure_rule("Failed", "db");
    named["receivers"] = json!(["old"]);
    world.put_group(1, &group("g", &[named, json!({"alert": "Panic", "search": "panic"})])).await;
    log(&world, 1, "db", "panic").await;
    receivers.wait_for("old", |all| !all.is_empty()).await;
    world.cluster.set_cluster_settings(&receivers.table("new", "webhook")).unwrap();
    let reload = world.command(&["config", "reload", "--node", &world.url(1)]).await;
    assert!(reload.status.success() && format!("{reload:?}").contains("not configured (old)"), "{reload:?}");
    assert!(world.get(1, RULES_PATH).await.text().contains("not configured (old)"));
    receivers.wait_for_text("new", "Panic").await;
    log(&world, 1, "db", "failed").await;
    receivers.wait_for_text("new", "Failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_that_wait_for_their_turn_go_to_the_address_of_a_reload() {
    let receivers = Receivers::start().await;
    receivers.set_reply("hook", Reply::RetryAfter(600));
    let table = receivers.table("hook", "webhook") + "pause = '10ms'";
    let mut world = single_node(&table).await;
    world.put_group(1, &group("g", &["A", "B"].map(|name| json!({"alert": name, "expr": "vector(1)"})))).await;
    receivers.wait_for("hook", |all| !all.is_empty()).await;
    world.wait_for_state(1, "B", AlertState::Firing).await;
    world.cluster.set_cluster_settings(&table.replace("/hook", "/moved")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    receivers.wait_for("moved", |all| all.len() == 2).await;
    assert_eq!(receivers.requests("hook").len(), 1);
}
