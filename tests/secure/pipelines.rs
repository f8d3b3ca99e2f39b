//! Pipelines with authentication: roles, selectors, tenants and the audit log.

use millpond_api::pipelines::{PIPELINE_PATH, PIPELINES_PATH};

use super::audit::wait_for_audit_records;
use super::*;

const SOURCE: &str = "[[stages]]\nkind = 'redact'\npatterns = ['zebrasecret']\n";

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_of_the_whole_tenant_sees_and_changes_its_pipeline() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    let admin = world.cluster.credentials().unwrap();
    let send = async |credentials: &Credentials, method: Method, path: &str, body: &str| {
        send_request(&world, credentials.clone(), method, path, body).await
    };
    let holder = async |name: &str, roles: &[&str], tenant: &str, select: Option<&str>| {
        let grant = json!({"name": name, "roles": roles, "tenants": [tenant], "select": select});
        token_credentials(&world, grant).await.tenant("acme").unwrap()
    };
    let owner = holder("owner", &["admin"], "acme", None).await;
    assert_eq!(send(&owner, Method::PUT, PIPELINE_PATH, SOURCE).await.0, 200);

    for credentials in [
        holder("user", &["read", "write", "delete", "rules"], "acme", None).await,
        holder("narrow", &["read", "rules"], "acme", Some(r#"{team="a"}"#)).await,
        holder("stranger", &["admin"], "other", None).await,
    ] {
        for method in [Method::GET, Method::PUT, Method::DELETE] {
            let (status, text) = send(&credentials, method.clone(), PIPELINE_PATH, SOURCE).await;
            assert_eq!(status, 403, "{method}: {text}");
        }
        assert!(!send(&credentials, Method::GET, PIPELINES_PATH, "").await.1.contains("zebrasecret"));
    }
    for credentials in [&owner, &admin] {
        assert!(send(credentials, Method::GET, PIPELINES_PATH, "").await.1.contains("zebrasecret"));
    }
    for (tenant, status) in [("audit", 403), ("acme|other", 400)] {
        assert_eq!(send(&admin.clone().tenant(tenant).unwrap(), Method::PUT, PIPELINE_PATH, SOURCE).await.0, status);
    }

    for (tenant, line) in [("acme", "seen [REDACTED]"), ("other", "seen zebrasecret")] {
        let credentials = admin.clone().tenant(tenant).unwrap();
        assert_eq!(send(&credentials, Method::POST, PUSH, &push(&[("a", "web", "seen zebrasecret")])).await.0, 204);
        let (_, found) = send(&credentials, Method::GET, "/api/v1/search?q=seen", "").await;
        assert!(found.contains(line), "{tenant}: {found}");
    }

    assert_eq!(send(&owner, Method::DELETE, PIPELINE_PATH, "").await.0, 200);
    let texts = [
        "was done: apply the pipeline of tenant acme: redact",
        "was done: delete the pipeline of tenant acme",
        "`stranger` has no access to tenant `acme`",
    ];
    let log = wait_for_audit_records(&world, &texts).await;
    assert!(!log.contains("zebrasecret"), "a pattern may be the secret itself: {log}");
}
