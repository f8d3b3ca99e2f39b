//! The audit log: its content, its write and read permissions, and the redaction of credentials.

use super::*;

const AUDIT: &str = "query=%7Bservice_name%3D%22millpond-audit%22%7D";

/// Waits until the audit log contains all of `texts`, and returns it.
pub(super) async fn audited(world: &World, texts: &[&str]) -> String {
    wait_until("the audit log has the records", SOON, async || {
        let admin = world.cluster.credentials().unwrap().tenant("audit").unwrap();
        let (_, log) =
            ask(world, admin, Method::GET, &format!("/loki/api/v1/query_range?{AUDIT}&limit=1000"), "").await;
        if texts.iter().all(|text| log.contains(text)) { Ok(log) } else { Err(log) }
    })
    .await
}

async fn changes_and_refusals_are_recorded(world: &World) {
    let ci = holder(world, json!({"name": "ci", "roles": ["write", "read"], "tenants": ["acme"]})).await;
    assert_eq!(ask(world, nobody(world), Method::GET, "/api/v1/nodes", "").await.0, 401);
    let elsewhere = ci.tenant("globex").unwrap();
    assert_eq!(ask(world, elsewhere.clone(), Method::POST, PUSH, &push(&[("a", "web", "x")])).await.0, 403);
    assert_eq!(ask(world, elsewhere, Method::GET, "/loki/api/v1/labels", "").await.0, 403);
    let texts = [
        "POST /api/v1/tokens was done: create token ci with roles write, read",
        "GET /api/v1/nodes was refused",
        "POST /loki/api/v1/push was refused: `ci` has no access to tenant `globex`",
        "GET /loki/api/v1/labels was refused: `ci` has no access to tenant `globex`",
    ];
    audited(world, &texts).await;
}

async fn no_client_writes_it(world: &World) {
    let admin = world.cluster.credentials().unwrap().tenant("audit").unwrap();
    let bound = holder(world, json!({"name": "forger", "roles": ["write"], "tenants": ["audit"]})).await;
    let export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
    let paths =
        [PUSH, "/api/v1/records", "/v1/logs", "/_bulk", "/services/collector", "/api/v2/logs", "/upload", "/gelf"];
    for who in [admin, bound] {
        for path in paths {
            let (status, text) = ask(world, who.clone(), Method::POST, path, "{}").await;
            assert!(status == 403 && text.contains("only nodes write"), "{path}: {status} {text}");
        }
        let (client, url) = (Client::with(ATTEMPT, who), world.url(1) + export);
        let response = client.request(Method::POST, &url, &[], "".into()).await.unwrap();
        assert_eq!(response.headers["grpc-status"], "7");
    }
}

async fn only_a_search_that_names_it_and_may_read_it_finds_it(world: &World) {
    let reader = holder(world, json!({"name": "reader", "roles": ["read"]})).await;
    let auditor = holder(world, json!({"name": "auditor", "roles": ["read"], "tenants": ["acme", "audit"]})).await;
    let operator = holder(world, json!({"name": "operator", "roles": ["read", "operate"]})).await;
    let named = |who: &Credentials| who.clone().tenant("audit").unwrap();
    let searches = ["query_range", "label/service_name/values", "series", "index/volume"];
    let searches = searches.map(|route| vec![format!("/loki/api/v1/{route}?{AUDIT}")]);
    let shards = (0..16).map(|shard| format!("/api/v1/shards/{shard}/records")).collect();
    for paths in searches.into_iter().chain([shards]) {
        let finds = async |who: Credentials| {
            let mut found = false;
            let client = Client::with(ATTEMPT, who);
            for path in &paths {
                let response = client.get(&(world.url(1) + path)).await.unwrap();
                assert_eq!(response.status, 200, "{path}: {}", response.text());
                found |= response.text().contains("millpond-audit");
            }
            found
        };
        assert!(finds(named(&auditor)).await && finds(named(&operator)).await, "{paths:?}");
        for who in [&reader, &auditor, &operator, &world.cluster.credentials().unwrap()] {
            assert!(!finds(who.clone()).await, "{paths:?}");
        }
        assert_eq!(ask(world, named(&reader), Method::GET, &paths[0], "").await.0, 403);
    }
    let stats = ask(world, reader, Method::GET, &format!("/loki/api/v1/index/stats?{AUDIT}"), "").await.1;
    assert_eq!(serde_json::from_str::<Value>(&stats).unwrap()["entries"], 0, "{stats}");
}

async fn no_token_reaches_it_or_an_error_or_the_log(world: &World) {
    let secret = token(world, json!({"name": "leaky", "roles": ["admin"], "tenants": ["acme"]})).await;
    let (leaky, admin) = (world.cluster.credentials_of(&secret).unwrap(), world.cluster.credentials().unwrap());
    let mut seen = String::new();
    for (who, method, path) in [
        (nobody(world), Method::POST, format!("/v1/input/{secret}/more")),
        (nobody(world), Method::POST, format!("/services/collector?token={secret}")),
        (nobody(world), secret.parse().unwrap(), "/api/v1/status".to_owned()),
        (admin.clone(), Method::POST, format!("/api/v1/tokens/{secret}/revoke")),
        (admin.clone(), Method::POST, format!("/api/v1/tree/{}/crash", secret.replace('_', "%5F"))),
        (admin.clone(), Method::GET, format!("/loki/api/v1/query_range?{AUDIT}&limit={secret}")),
        (admin.tenant(&secret).unwrap(), Method::POST, PUSH.to_owned()),
        (leaky.clone().tenant(&secret).unwrap(), Method::GET, "/loki/api/v1/labels".to_owned()),
        (leaky, Method::POST, "/last".to_owned()),
    ] {
        let (status, text) = ask(world, who, method, &path, "").await;
        assert!((400..500).contains(&status), "{path}: {status} {text}");
        seen += &text;
    }
    seen += &audited(world, &["POST /v1/(hidden) was refused", "POST /last was refused"]).await;
    seen += &fs::read_to_string(world.folder.path().join("node-1.log")).unwrap();
    assert!(!seen.contains(&secret[4..20]), "{seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_is_written_only_by_nodes_read_only_on_request_and_free_of_tokens() {
    let mut world = World::secure(1);
    world.start_all().await;
    changes_and_refusals_are_recorded(&world).await;
    no_client_writes_it(&world).await;
    only_a_search_that_names_it_and_may_read_it_finds_it(&world).await;
    no_token_reaches_it_or_an_error_or_the_log(&world).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_listener_for_the_audit_tenant_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let listener = "listeners = [{ protocol = 'syslog-udp', address = '127.0.0.1:0', tenant = 'audit' }]";
    let file = folder.path().join("node.toml");
    fs::write(&file, format!("data = 'data'\nhttp = '127.0.0.1:0'\n{listener}")).unwrap();
    let output = World::prepare(1, "").command(&["serve", "--config", file.to_str().unwrap()]).await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("only nodes write to the tenant `audit`"), "{said}");
}
