//! Rules with authentication: tenants, selectors, receivers that are limited to tenants, and the audit log.

use millpond_api::rules::{ALERTS_PATH, BACKTEST_PATH, HISTORY_PATH, RECEIVERS_PATH, RULER_PATH, RULES_PATH};
use millpond_testbed::local::LocalClusterSpec;

use super::audit::wait_for_audit_records;
use super::*;
use crate::harness::MILLPOND;
use crate::harness::alerts::Receivers;

/// Every record of `millpond-metrics` and `millpond-alerts`.
const DERIVED: &str = "/loki/api/v1/query_range?limit=5000&query=%7Bservice_name%3D~%22millpond-.%2B%22%7D";

/// Returns a group with each kind of rule over all teams. Their names start with `owner`.
fn group(owner: &str) -> String {
    let count = "sum by (app) (count_over_time({team=~`.+`}[1h]))";
    let rules = json!([
        {"record": format!("{owner}_samples"), "expr": count},
        {"alert": format!("{owner}_count"), "expr": count},
        {"alert": format!("{owner}_each"), "search": "line"},
    ]);
    json!({"name": format!("{owner}_group"), "interval": "1s", "rules": rules}).to_string()
}

async fn read(world: &TestCluster, credentials: &Credentials, path: &str) -> String {
    send_request(world, credentials.clone(), Method::GET, path, "").await.1
}

/// Checks that a caller sees the rules, alerts, history and samples of exactly these owners.
async fn check_sees(world: &TestCluster, credentials: &Credentials, visible: &[&str]) {
    let places = [RULER_PATH, RULES_PATH, ALERTS_PATH, HISTORY_PATH, DERIVED].map(|path| (path, "count"));
    for (path, rule) in places.into_iter().chain([(DERIVED, "samples")]) {
        let text = wait_until(&format!("{path} shows {visible:?}"), WAIT_TIMEOUT, async || {
            let text = read(world, credentials, path).await;
            if visible.iter().all(|owner| text.contains(&format!("{owner}_{rule}"))) { Ok(text) } else { Err(text) }
        })
        .await;
        for owner in ["wide", "positive", "negative", "stranger"].iter().filter(|owner| !visible.contains(owner)) {
            let shown = ["group", "samples", "count", "each"].map(|part| format!("{owner}_{part}"));
            assert!(!shown.iter().any(|name| text.contains(name)), "{path} shows {owner} to {visible:?}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_and_all_that_they_produce_stay_within_the_tenant_and_the_selector_of_their_author() {
    let receivers = Receivers::start().await;
    let table =
        |tenant: &str| format!("{}tenants = ['{tenant}']\n", receivers.table(&format!("to-{tenant}"), "webhook"));
    let (cluster_settings, spec) =
        (table("acme") + &table("other"), LocalClusterSpec::three(MILLPOND.into(), "".into()));
    let mut world =
        TestCluster::from_spec(LocalClusterSpec { nodes: 1, shards: 1, secure: true, cluster_settings, ..spec });
    world.start_all().await;
    let (admin, namespace) = (world.cluster.credentials().unwrap(), format!("{RULER_PATH}/team"));
    let send = async |credentials: &Credentials, method: Method, path: &str, body: &str| {
        send_request(&world, credentials.clone(), method, path, body).await
    };
    let author = async |name: &str, tenant: &str, select: Option<&str>| {
        let grant = json!({"name": name, "roles": ["rules"], "tenants": [tenant], "select": select});
        let credentials = token_credentials(&world, grant).await;
        let (status, text) = send(&credentials, Method::POST, &namespace, &group(name)).await;
        assert_eq!(status, 202, "{text}");
        credentials
    };
    let wide = author("wide", "acme", None).await;
    let positive = author("positive", "acme", Some(r#"{team="a"}"#)).await;
    let negative = author("negative", "acme", Some(r#"{team!="b"}"#)).await;
    let stranger = author("stranger", "other", None).await;
    for (tenant, streams) in [
        ("acme", &[("a", "web", "open line"), ("b", "payroll", "payroll line")][..]),
        ("other", &[("a", "foreign", "foreign line")]),
    ] {
        assert_eq!(send(&admin.clone().tenant(tenant).unwrap(), Method::POST, PUSH, &push(streams)).await.0, 204);
    }

    for (owner, tenant, line) in [
        ("wide", "acme", "payroll line"),
        ("positive", "acme", "open line"),
        ("negative", "acme", "open line"),
        ("stranger", "other", "foreign line"),
    ] {
        for rule in ["count", "each"] {
            let sent = receivers.wait_for_text(&format!("to-{tenant}"), &format!("\"{owner}_{rule}")).await;
            assert!(sent.contains(line) && sent.body["commonLabels"]["millpond_tenant"] == tenant, "{sent:?}");
            assert_eq!([sent.contains("payroll"), sent.contains("foreign")], [owner == "wide", owner == "stranger"]);
        }
    }
    assert!(receivers.requests("to-other").iter().all(|request| request.contains("stranger_")));
    assert!(!receivers.requests("to-acme").iter().any(|request| request.contains("stranger_")));
    check_sees(&world, &wide, &["wide", "positive", "negative"]).await;
    check_sees(&world, &stranger, &["stranger"]).await;
    for (credentials, owner) in [(&positive, "positive"), (&negative, "negative")] {
        check_sees(&world, credentials, &[owner]).await;
        assert!(!read(&world, credentials, DERIVED).await.contains("payroll"));
        let (_, backtest) = send(credentials, Method::POST, &format!("{BACKTEST_PATH}?since=1m"), &group(owner)).await;
        assert!(
            backtest.contains("web") && !backtest.contains("payroll") && !backtest.contains("foreign"),
            "{backtest}"
        );
        assert_eq!(send(credentials, Method::POST, &namespace, &group("wide")).await.0, 409);
        assert_eq!(send(credentials, Method::DELETE, &format!("{namespace}/wide_group"), "").await.0, 404);
    }

    let listed = read(&world, &stranger, RECEIVERS_PATH).await;
    assert!(listed.contains("to-other") && !listed.contains("to-acme") && !listed.contains("http"), "{listed}");
    let (status, text) = send(&stranger, Method::POST, &namespace, "{name: g, receivers: [to-acme], rules: []}").await;
    assert!(status == 400 && text.contains("not one of this tenant's receivers"), "{text}");
    assert_eq!(send(&stranger.clone().tenant("acme").unwrap(), Method::DELETE, &namespace, "").await.0, 403);
    assert_eq!(send(&admin.tenant("audit").unwrap(), Method::POST, &namespace, &group("wide")).await.0, 403);
    assert_eq!(send(&positive, Method::DELETE, &namespace, "").await.0, 202);
    let left = read(&world, &wide, RULER_PATH).await;
    assert_eq!(left.matches("_group").count(), 2, "only the caller's own group is deleted: {left}");
    let texts = [
        "was done: store rule group team/wide_group of tenant acme with 3 rules",
        "was done: delete rule group team/positive_group of tenant acme",
        "`stranger` has no access to tenant `acme`",
    ];
    wait_for_audit_records(&world, &texts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_deletes_the_derived_records_that_it_can_read_and_no_others() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    let namespace = format!("{RULER_PATH}/team");
    let send = async |credentials: &Credentials, path: &str, body: &str| {
        let (status, text) = send_request(&world, credentials.clone(), Method::POST, path, body).await;
        assert!(status < 300, "{text}");
    };
    let holder = async |name: &str, select: Option<&str>| {
        let grant = json!({"name": name, "roles": ["write", "rules", "delete"], "tenants": ["acme"], "select": select});
        let credentials = token_credentials(&world, grant).await;
        send(&credentials, &namespace, &group(name)).await;
        credentials
    };
    let wide = holder("wide", None).await;
    let holders = [holder("negative", Some(r#"{team!="b"}"#)).await, holder("positive", Some(r#"{team="a"}"#)).await];
    send(&wide, PUSH, &push(&[("a", "web", "open line")])).await;
    check_sees(&world, &wide, &["wide", "positive", "negative"]).await;
    let history = "/loki/api/v1/delete?start=0000000000&query=%7Bservice_name%3D%22millpond-alerts%22%7D";
    for (credentials, gone) in holders.iter().zip(["negative_count", "positive_count"]) {
        send(credentials, history, "").await;
        let left = read(&world, &wide, HISTORY_PATH).await;
        assert!(left.contains("wide_count") && !left.contains(gone), "{left}");
    }

    // Only an edit that sets a selector changes it. The alerts of the old one stay out of the new one's sight.
    let selectors =
        [(Method::POST, "", r#"{team=\"a\"}"#), (Method::PUT, "?select=%7Bteam%3D%22c%22%7D", r#"{team=\"c\"}"#)];
    for (method, query, selector) in selectors {
        let edited =
            send_request(&world, wide.clone(), method, &format!("{namespace}{query}"), &group("positive")).await;
        assert_eq!(edited.0, 202, "{edited:?}");
        let listed = read(&world, &wide, &format!("{RULES_PATH}?rule_group=positive_group")).await;
        assert!(listed.contains(&format!(r#""selector":"{selector}""#)), "{listed}");
        assert_eq!(listed.contains("web"), query.is_empty(), "{listed}");
    }
}
