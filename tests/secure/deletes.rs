//! Delete requests with authentication: tenants, selectors, the audit log, and the secrecy of the query.

use millpond_api::deletes::DeletesReport;
use millpond_testbed::local::LocalClusterSpec;

use super::audit::wait_for_audit_records;
use super::*;
use crate::harness::MILLPOND;

const DELETE: &str = "/loki/api/v1/delete";
/// `{app="web"} |= "hunter"`.
const PARAMETERS: &str = "start=0000000000&query=%7Bapp%3D%22web%22%7D%7C%3D%22hunter%22";

async fn listed(world: &TestCluster, credentials: &Credentials) -> Vec<String> {
    let (status, text) = send_request(world, credentials.clone(), Method::GET, "/api/v1/deletes", "").await;
    assert_eq!(status, 200, "{text}");
    let report: DeletesReport = serde_json::from_str(&text).unwrap();
    report.requests.into_iter().map(|request| request.id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_deletes_and_cancels_only_within_its_tenant_and_selector_and_the_audit_log_omits_the_query() {
    let spec = LocalClusterSpec::three(MILLPOND.into(), "".into());
    let mut world = TestCluster::from_spec(LocalClusterSpec { nodes: 1, shards: 1, secure: true, ..spec });
    world.start_all().await;
    let admin = world.cluster.credentials().unwrap();
    let of = |tenant: &str| admin.clone().tenant(tenant).unwrap();
    let send = async |credentials: &Credentials, method: Method, parameters: &str| {
        send_request(&world, credentials.clone(), method, &format!("{DELETE}?{parameters}"), "").await
    };
    let visible = async |tenant: &str| {
        let text = send_request(&world, of(tenant), Method::GET, "/api/v1/search?format=text", "").await.1;
        ["hunter of a", "hunter of b"].map(|line| text.contains(line))
    };
    for tenant in ["acme", "other"] {
        let body = push(&[("a", "web", "hunter of a"), ("b", "web", "hunter of b")]);
        assert_eq!(send_request(&world, of(tenant), Method::POST, PUSH, &body).await.0, 204);
    }
    let grant = |name: &str, tenant: &str, select: Option<&str>| json!({"name": name, "roles": ["delete"], "tenants": [tenant], "select": select});
    let team_a = token_credentials(&world, grant("team-a", "acme", Some(r#"{team="a"}"#))).await;
    let stranger = token_credentials(&world, grant("stranger", "other", None)).await;
    let acme = token(&world, grant("acme", "acme", None)).await;

    assert_eq!(send(&team_a, Method::PUT, PARAMETERS).await, (204, String::new()));
    assert_eq!([visible("acme").await, visible("other").await], [[false, true], [true, true]]);
    assert_eq!(send(&stranger.clone().tenant("acme").unwrap(), Method::POST, PARAMETERS).await.0, 403);
    assert_eq!(send(&of("audit"), Method::POST, PARAMETERS).await.0, 403);
    assert_eq!(send(&of("acme|other"), Method::POST, PARAMETERS).await.0, 400);
    assert_eq!(send(&team_a, Method::POST, &format!("{PARAMETERS}%20hunter")).await.0, 400);

    let output = tokio::process::Command::new(MILLPOND)
        .args(["delete", r#"{app="web"} |= "hunter""#, "--since", "1h", "--yes", "--node", &world.url(1)])
        .env("MILLPOND_TOKEN", &acme)
        .env("MILLPOND_AUTHORITY", world.dir.path().join("tls/authority.pem"))
        .output()
        .await
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stderr.contains("nothing was counted"), "{stderr}");
    assert_eq!(visible("acme").await, [false, false]);

    let acme = world.cluster.token_credentials(&acme).unwrap();
    let [narrow, wide] = <[String; 2]>::try_from(listed(&world, &acme).await).unwrap();
    assert_eq!(listed(&world, &team_a).await, [&*narrow]);
    assert!(listed(&world, &stranger).await.is_empty());
    assert_eq!(send(&stranger, Method::GET, "").await, (200, "[]".to_owned()));
    for (credentials, status) in [(&stranger, 404), (&team_a, 404), (&acme, 204)] {
        assert_eq!(send(credentials, Method::DELETE, &format!("request_id={wide}")).await.0, status);
    }
    assert_eq!(visible("acme").await, [false, true]);

    let texts = [
        &*format!(
            "PUT {DELETE} was done: create delete request {narrow} for tenant acme from 1970-01-01T00:00:00Z to "
        ),
        &format!("DELETE {DELETE} was done: cancel delete request {wide} for tenant acme from "),
        &format!("POST {DELETE} was refused: invalid query for tenant acme"),
        "`stranger` has no access to tenant `acme`",
    ];
    let audit = wait_for_audit_records(&world, &texts).await;
    let (metrics, log) = (world.get(1, "/metrics").await.text(), &world.cluster.nodes[0].log_file);
    for text in [audit, metrics, fs::read_to_string(log).unwrap()] {
        assert!(!text.contains("hunter"), "{text}");
    }
}
