//! The audit log: its content, its write and read permissions, and the redaction of credentials.

use super::*;

const AUDIT: &str = "query=%7Bservice_name%3D%22millpond-audit%22%7D";

/// Waits until the audit log contains all of `texts`, and returns it.
pub(super) async fn wait_for_audit_records(world: &TestCluster, texts: &[&str]) -> String {
    wait_until("the audit log has the records", WAIT_TIMEOUT, async || {
        let admin = world.cluster.credentials().unwrap().tenant("audit").unwrap();
        let (_, log) =
            send_request(world, admin, Method::GET, &format!("/loki/api/v1/query_range?{AUDIT}&limit=1000"), "").await;
        if texts.iter().all(|text| log.contains(text)) { Ok(log) } else { Err(log) }
    })
    .await
}

async fn check_changes_and_refusals_are_recorded(world: &TestCluster) {
    let ci = token_credentials(world, json!({"name": "ci", "roles": ["write", "read"], "tenants": ["acme"]})).await;
    assert_eq!(send_request(world, anonymous(world), Method::GET, "/api/v1/nodes", "").await.0, 401);
    let elsewhere = ci.tenant("globex").unwrap();
    assert_eq!(send_request(world, elsewhere.clone(), Method::POST, PUSH, &push(&[("a", "web", "x")])).await.0, 403);
    assert_eq!(send_request(world, elsewhere, Method::GET, "/loki/api/v1/labels", "").await.0, 403);
    let texts = [
        "POST /api/v1/tokens was done: create token ci with roles write, read",
        "GET /api/v1/nodes was refused",
        "POST /loki/api/v1/push was refused: `ci` has no access to tenant `globex`",
        "GET /loki/api/v1/labels was refused: `ci` has no access to tenant `globex`",
    ];
    wait_for_audit_records(world, &texts).await;
}

async fn check_clients_cannot_write(world: &TestCluster) {
    let admin = world.cluster.credentials().unwrap().tenant("audit").unwrap();
    let bound = token_credentials(world, json!({"name": "forger", "roles": ["write"], "tenants": ["audit"]})).await;
    let export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
    let paths =
        [PUSH, "/api/v1/records", "/v1/logs", "/_bulk", "/services/collector", "/api/v2/logs", "/upload", "/gelf"];
    for credentials in [admin, bound] {
        for path in paths {
            let (status, text) = send_request(world, credentials.clone(), Method::POST, path, "{}").await;
            assert!(status == 403 && text.contains("only nodes write"), "{path}: {status} {text}");
        }
        let (client, url) = (Client::with_credentials(ATTEMPT_TIMEOUT, credentials), world.url(1) + export);
        let response = client.request(Method::POST, &url, &[], "".into()).await.unwrap();
        assert_eq!(response.headers["grpc-status"], "7");
    }
}

async fn check_read_access(world: &TestCluster) {
    let reader = token_credentials(world, json!({"name": "reader", "roles": ["read"]})).await;
    let auditor =
        token_credentials(world, json!({"name": "auditor", "roles": ["read"], "tenants": ["acme", "audit"]})).await;
    let operator = token_credentials(world, json!({"name": "operator", "roles": ["read", "operate"]})).await;
    let named = |credentials: &Credentials| credentials.clone().tenant("audit").unwrap();
    let searches = ["query_range", "label/service_name/values", "series", "index/volume"];
    let searches = searches.map(|route| vec![format!("/loki/api/v1/{route}?{AUDIT}")]);
    let shards = (0..16).map(|shard| format!("/api/v1/shards/{shard}/records")).collect();
    for paths in searches.into_iter().chain([shards]) {
        let finds = async |credentials: Credentials| {
            let mut found = false;
            let client = Client::with_credentials(ATTEMPT_TIMEOUT, credentials);
            for path in &paths {
                let response = client.get(&(world.url(1) + path)).await.unwrap();
                assert_eq!(response.status, 200, "{path}: {}", response.text());
                found |= response.text().contains("millpond-audit");
            }
            found
        };
        assert!(finds(named(&auditor)).await && finds(named(&operator)).await, "{paths:?}");
        for credentials in [&reader, &auditor, &operator, &world.cluster.credentials().unwrap()] {
            assert!(!finds(credentials.clone()).await, "{paths:?}");
        }
        assert_eq!(send_request(world, named(&reader), Method::GET, &paths[0], "").await.0, 403);
    }
    let stats = send_request(world, reader, Method::GET, &format!("/loki/api/v1/index/stats?{AUDIT}"), "").await.1;
    assert_eq!(serde_json::from_str::<Value>(&stats).unwrap()["entries"], 0, "{stats}");
}

async fn check_tokens_are_redacted(world: &TestCluster) {
    let secret = token(world, json!({"name": "leaky", "roles": ["admin"], "tenants": ["acme"]})).await;
    let (leaky, admin) = (world.cluster.token_credentials(&secret).unwrap(), world.cluster.credentials().unwrap());
    let mut seen = String::new();
    for (credentials, method, path) in [
        (anonymous(world), Method::POST, format!("/v1/input/{secret}/more")),
        (anonymous(world), Method::POST, format!("/services/collector?token={secret}")),
        (anonymous(world), secret.parse().unwrap(), "/api/v1/status".to_owned()),
        (admin.clone(), Method::POST, format!("/api/v1/tokens/{secret}/revoke")),
        (admin.clone(), Method::POST, format!("/api/v1/tree/{}/crash", secret.replace('_', "%5F"))),
        (admin.clone(), Method::GET, format!("/loki/api/v1/query_range?{AUDIT}&limit={secret}")),
        (admin.tenant(&secret).unwrap(), Method::POST, PUSH.to_owned()),
        (leaky.clone().tenant(&secret).unwrap(), Method::GET, "/loki/api/v1/labels".to_owned()),
        (leaky, Method::POST, "/last".to_owned()),
    ] {
        let (status, text) = send_request(world, credentials, method, &path, "").await;
        assert!((400..500).contains(&status), "{path}: {status} {text}");
        seen += &text;
    }
    seen += &wait_for_audit_records(world, &["POST /v1/(hidden) was refused", "POST /last was refused"]).await;
    seen += &fs::read_to_string(world.dir.path().join("node-1.log")).unwrap();
    assert!(!seen.contains(&secret[4..20]), "{seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_is_written_only_by_nodes_read_only_on_request_and_free_of_tokens() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    check_changes_and_refusals_are_recorded(&world).await;
    check_clients_cannot_write(&world).await;
    check_read_access(&world).await;
    check_tokens_are_redacted(&world).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_clock_is_ahead_loses_no_audit_record() {
    let mut world = TestCluster::prepare_secure(3);
    world.shift_clock(1, 2 * 3_600);
    world.start_all().await;
    wait_until("node 1 knows that its clock is wrong", WAIT_TIMEOUT, async || {
        let member = world.member(1, 1).await?;
        member.clock_skew_warning().map(drop).ok_or_else(|| format!("{member:?}"))
    })
    .await;
    check_changes_and_refusals_are_recorded(&world).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_listener_for_the_audit_tenant_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let listener = "listeners = [{ protocol = 'syslog-udp', address = '127.0.0.1:0', tenant = 'audit' }]";
    let file = dir.path().join("node.toml");
    fs::write(&file, format!("data = 'data'\nhttp = '127.0.0.1:0'\n{listener}")).unwrap();
    let output = TestCluster::prepare(1, "").command(&["serve", "--config", file.to_str().unwrap()]).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("only nodes write to the tenant `audit`"), "{stderr}");
}
