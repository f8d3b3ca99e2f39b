//! The `__tenant_id__` label combined with token selectors.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_selector_hides_the_same_streams_in_a_multi_tenant_query() {
    let mut world = TestCluster::prepare_secure(1);
    world.start_all().await;
    for tenant in ["acme", "globex"] {
        let values = |line: &str| json!([[crate::harness::now().to_string(), format!("{line} of {tenant}")]]);
        let streams = json!({"streams": [
            {"stream": {"team": "a"}, "values": values("shown")},
            {"stream": {"team": "b", "__tenant_id__": "secret"}, "values": values("hidden")},
        ]});
        let sender = world.cluster.credentials().unwrap().tenant(tenant).unwrap();
        assert_eq!(send_request(&world, sender, Method::POST, PUSH, &streams.to_string()).await.0, 204);
    }
    let by_label = json!({"name": "t", "roles": ["read"], "select": r#"{team="a", __tenant_id__!="globex"}"#});
    let admin = world.cluster.credentials().unwrap();
    let (status, body) = send_request(&world, admin, Method::POST, "/api/v1/tokens", &by_label.to_string()).await;
    assert!(status == 400 && body.contains("set the token's tenants"), "{body}");
    for (name, select) in [("team", r#"{team="a"}"#), ("other", r#"{team=~".+", team!="b"}"#)] {
        let grant = json!({"name": name, "roles": ["read"], "tenants": ["acme", "globex"], "select": select});
        let reader = token_credentials(&world, grant).await;
        for route in ["query_range", "series", "label/__tenant_id__/values"] {
            let path = format!("/loki/api/v1/{route}?query=%7B__tenant_id__%3D%7E%22.%2B%22%7D");
            let (_, text) = send_request(&world, reader.clone(), Method::GET, &path, "").await;
            assert!(text.contains("acme") && text.contains("globex"), "{name} {route}: {text}");
            assert!(!text.contains("hidden") && !text.contains("secret"), "{name} {route}: {text}");
        }
    }
}
