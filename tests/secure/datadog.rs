//! Datadog API keys in the request path.

use millpond_actors::security::tls::client_config;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_key_in_the_path_authenticates_and_is_never_logged() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    let writer = token(&world, json!({"name": "writer", "roles": ["write"], "tenants": ["acme"]})).await;
    let reader = token(&world, json!({"name": "reader", "roles": ["read"]})).await;
    // This key is short and has no prefix, so redaction would not recognize it as a secret.
    let foreign = "c0ffee11";
    let no_header = Credentials::new(client_config(Some(&world.dir.path().join("tls/authority.pem")), None).unwrap());
    let mut seen = String::new();
    for (method, path, expected) in [
        (Method::POST, format!("/v1/input/{writer}?service=shop"), 202),
        (Method::POST, format!("/v1/input/{writer}/"), 202),
        (Method::GET, format!("/v1/input/{writer}"), 405),
        (Method::POST, format!("/v1/input/{reader}"), 403),
        (Method::POST, format!("/v1/input/{foreign}"), 401),
        (Method::POST, format!("/v1/input/{foreign}//"), 401),
        (Method::POST, format!("/api/v2/logs/{foreign}"), 401),
        (Method::POST, "/last".to_owned(), 401),
    ] {
        let (status, text) = send_request(&world, no_header.clone(), method, &path, r#"[{"message":"by path"}]"#).await;
        assert_eq!(status, expected, "{path}: {text}");
        seen += &text;
    }
    let acme = world.cluster.credentials().unwrap().tenant("acme").unwrap();
    let search = "/loki/api/v1/query_range?query=%7Bservice_name%3D%22shop%22%7D";
    assert!(send_request(&world, acme, Method::GET, search, "").await.1.contains("by path"));

    seen += &audit::wait_for_audit_records(&world, &["POST /v1/input was refused", "POST /last was refused"]).await;
    seen += &world.get(1, "/metrics").await.text();
    seen += &fs::read_to_string(world.dir.path().join("node-1.log")).unwrap();
    for key in [&writer[4..20], &reader[4..20], foreign] {
        assert!(!seen.contains(key), "{key}: {seen}");
    }
}
