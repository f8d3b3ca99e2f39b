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
